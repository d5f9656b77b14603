// The tests of `make test-long`, and how long each of them searches.

/** @typedef {Record<string, number>} Lengths environment variables, without the prefix `PROGLOG_` */

/**
 * The randomized Rust tests. A pattern matches `PROGRAM::TEST`. They start in this order, so put the longest first.
 *
 * @type {[RegExp, Lengths][]}
 */
export const LONG_RUST = [
  [/^subjects::(garbage|random_scripts)::/, { WORKLOAD_ROUNDS: 300 }],
  [/^cluster::history::/, { HISTORY_FAULTS: 8 }],
  [/^cluster::faults::every_acknowledged_append/, { NATS_KILLS: 3, NATS_APPENDS: 100_000 }],
  [/^cluster::joined::compared::/, { SERVERS_ROUNDS: 30, REWRITES_ROUNDS: 10 }],
  [/^cluster::mirror::(random|many_records)/, { MIRROR_ROUNDS: 5, MIRROR_RECORDS: 1_000_000 }],
  [/^cluster::(engine|jet_stream)::/, {}],
  [/^proglog_server::simulator::(the_server_follows|joined::(joined_servers_follow|a_follower_of_changes_ends)|checks::a_refused_record)/, { SIMULATOR_STEPS: 200_000 }],
  [/^crash::(.*seeded_|workloads_)/, { CRASH_ROUNDS: 2 }],
  [/^failing_disk::/, { FAILING_DISK_ROUNDS: 25 }],
  [/^log::/, { REST_ROUNDS: 8000, BURST_ROUNDS: 5000 }],
  [/^restores::/, { RESTORE_ROUNDS: 3000, RESTORE_FAULT_ROUNDS: 10 }],
  [/^races::/, { RACES_SECONDS: 5 }],
  [/^opfs::/, {}],
  [/^proglog::/, { AWAITED_ROUNDS: 3000 }],
  [/^proglog_sandbox::tests::concurrent::/, {}],
  [/^proglog_follow::model::/, { FOLLOW_MODEL_ROUNDS: 1000 }],
  [/^suites::(copies|repair|times|protobuf)::/, { COPIES_ROUNDS: 2000, REPAIR_ROUNDS: 4000, TIMES_ROUNDS: 500 }],
  [/^suites::either_import::/, { IMPORTS_ROUNDS: 300, CONSUMERS_ROUNDS: 100 }],
  [/^suites::(following|kill|readers|retries)::/, { FOLLOWING_SECONDS: 10, KILL_ROUNDS: 100, READERS_SECONDS: 10, RETRIES_RECORDS: 5000 }],
  [/^processes::(appends_of_threads_are_killed|.*_readers_beside_)/, { KILL_THREADS_ROUNDS: 50, TRUNCATED_SECONDS: 5 }],
  [/^processes::a_consumer_is_killed/, { KILL_CONSUMER_ROUNDS: 1000 }],
  [/^cli::(append_and_read|append_files|exchange|journal_kills|serve_kills)::/, { FOLLOW_KILLS: 30, KILL_ROUNDS: 15 }],
];

/**
 * The files of `www/test` with randomized tests.
 *
 * @type {[string, Lengths][]}
 */
export const LONG_NODE = [
  ["search", { SEEDS: 20, POSTGRES_SEEDS: 5 }],
  ["turns-search", { SEEDS: 20 }],
  ["package", { KILL_ROUNDS: 100 }],
  ["adapters", { SEEDS: 20 }],
  ["order", { SEEDS: 200 }],
  ["pushing", { SEEDS: 10_000 }],
  ["changes", {}],
  ["consumers", {}],
];

/**
 * Returns the variables for a search. One that is set already keeps its value.
 *
 * @param {Lengths} lengths
 */
export function variablesOf(lengths) {
  return Object.fromEntries(Object.entries(lengths).map(([name, value]) => [`PROGLOG_${name}`, process.env[`PROGLOG_${name}`] ?? `${value}`]));
}
