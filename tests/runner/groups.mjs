// The groups of `make test-slow`. `make test` runs all tests that are not listed here, and shortened searches.

/**
 * @typedef {object} Group
 * @property {string[]} [tools] what `.ci/setup` installs for it
 * @property {string[]} [programs] whole programs of Rust tests
 * @property {Record<string, RegExp>} [tests] some tests of other programs
 * @property {Record<string, RegExp>} [shortened] like `tests`, but `make test` runs them too, with `SHORT_SEARCHES`
 *   and without the optional features
 * @property {string[]} [doctests] directories whose doctests it runs
 * @property {string[]} [files] files of `www/test`
 * @property {string[]} [firefox] files of `www/test` that run in Firefox, too
 * @property {string[]} [checks] targets of make
 * @property {string[]} [afterChecks] files of `www/test` that need what the checks build
 * @property {string[]} [served] targets of make that test a server, with deadlines
 * @property {string[]} [alone] targets of make that read files that other tests write
 * @property {string[]} [protocol] files of `www/test` that run the protocol's suite
 */

/** @type {Record<string, Group>} */
export const GROUPS = {
  firefox: {
    tools: ["firefox", "proxies", "openssl"],
    firefox: ["package", "replica_tabs", "offline", "ship", "tabs", "order", "private", "consumers", "editing"],
  },
  chromium: {
    tools: ["chromium"],
    files: [
      ...["page", "page_front", "page_demo", "page_streams", "page_clicks", "page_messages", "phone"],
      ...["package", "tabs", "replica_tabs", "storage", "consumers", "editing", "moments", "failures", "ship", "bench"],
    ],
  },
  webkit: { tools: ["webkit"], files: ["webkit"] },
  apps: {
    tools: ["chromium", "proxies", "openssl", "python", "nats", "postgres"],
    files: ["offline", "chat", "proxies", "checks", "users", "providers", "turns", "keep", "device"],
  },
  packaging: { tools: ["chromium", "ps", "python", "strace", "zip"], files: ["pack", "dist"], checks: ["host-examples"], afterChecks: ["hosts", "own_wasm"] },
  clusters: {
    tools: ["nats", "postgres", "proxies", "openssl"],
    programs: ["cluster", "proglog_nats", "proglog_postgres"],
    doctests: ["host/nats/", "host/postgres/"],
    protocol: ["streams_stored"],
  },
  disks: { tools: ["faketime", "xfs"], programs: ["failing_disk", "full_disk", "mounts", "outages"] },
  searches: {
    tools: ["postgres", "strace"],
    programs: ["processes", "paused_roll", "many_maps", "subscribe_costs"],
    tests: {
      suites: /^(?!book::|exports::)/,
      crash: /^(workloads_of_three_steps|other_seeded_workloads|compressing_workloads|the_search_finds)/,
      proglog_server: /^simulator::/,
    },
    shortened: {
      crash: /^(short_|seeded_|)workloads_survive_every_stop/,
      log: /^gap_frames::every_flipped_bit_is_seen$/,
      restores: /^every_snapshot_restores/,
      subjects: /^garbage::/,
    },
    files: ["search"],
    checks: ["shuttle"],
  },
  program: {
    tools: ["groff", "python", "tars"],
    tests: {
      cli: /\bnative::|::(abandoned_searches|a_tail_follows_through_silence|every_tar_unpacks|groff_has_no_warning|memory_does_not_grow_with_the_log$)/,
      http: /\bnative::/,
      proglog_server: /^(?!simulator::)/,
    },
    // These check more if gRPC, NATS and PostgreSQL are built.
    shortened: {
      cli: /^(serve_tokens::(a_token_is_needed|the_right_to_summarize)|serve_jwt::(a_jwt_has|an_invalid_jwt)|interrupted::no_verb_succeeds_when_it_is_interrupted|failures::too_few_descriptors)/,
      http: /^debug::settings_show_no_secrets$/,
    },
    doctests: ["host/server/"],
  },
  checks: {
    tools: ["ruff", "schemathesis", "generators", "site"],
    programs: ["public_api"],
    checks: ["clippy", "types", "doc", "lint", "check-benchmarks", "instructions PROFILE=dev"],
    // `check-docs` copies target/doc, to which `public_api` writes.
    alone: ["check-docs"],
    served: ["openapi EXAMPLES=5"],
  },
};

/** The settings with which `make test` runs the tests that are listed as `shortened`. */
export const SHORT_SEARCHES = { PROGLOG_GARBAGE_ROUNDS: "20", PROGLOG_SEARCH_STRIDE: "7" };

/** The files of `www/test` that are for Firefox, `make test-long` or `make test-platforms` alone. */
export const OTHER_FILES = ["private", "balanced", "platform"];

/**
 * Returns whether a group has a Rust test.
 *
 * @param {Group} group
 * @param {string} path `PROGRAM::TEST`
 */
export function hasTest({ programs, tests, shortened }, path) {
  const [program = "", ...names] = path.split("::");
  return programs?.includes(program) || [tests, shortened].some((patterns) => patterns?.[program]?.test(names.join("::")));
}

/**
 * Returns the tests of a Rust program that `make test` runs in a short form, as `PROGRAM::TEST`.
 *
 * @param {{ name: string, tests: string[] }} program
 */
export function shortenedTests({ name, tests }) {
  const patterns = Object.values(GROUPS).flatMap((group) => group.shortened?.[name] ?? []);
  return patterns.flatMap((pattern) => {
    const found = tests.filter((test) => pattern.test(test));
    if (found.length === 0) throw new Error(`no test matches ${pattern}; correct tests/runner/groups.mjs`);
    return found.map((test) => `${name}::${test}`);
  });
}
