# Start with `make run` or `make test`. Both install the tools that they need, or say how to install them.

# Settings of `make run` and `make dev`: the server's address, the log's directory, and the engine (wasm, native, nats or postgres).
LISTEN ?= 127.0.0.1:8080
DATA ?= ./data
ENGINE ?= wasm

# The first seed of all random tests. Without it, `make test-long` and `make fuzz` draw one, and the others begin with 0.
SEED =
ifneq ($(SEED),)
$(if $(shell echo '$(SEED)' | grep -Ex '0|[1-9][0-9]{0,9}'),,$(error give SEED as a number of at most ten digits))
export PROGLOG_SEED := $(SEED)
endif
# The one group that `make test-slow` runs. Not `?=`, because some shells set GROUP.
GROUP =

COMMA := ,
WASM_TARGETS := wasm32-wasip1 wasm32-unknown-unknown
# The crates that are compiled to wasm.
GUEST := --package proglog --package proglog-abi --package proglog-wasm
# All crates, without the wasm modules.
DEV := --workspace --features external-tests --config .cargo/dev.toml
# The crates that the manual uses. `proglog-tests` has no page: it selects the features of Clippy's build, which is then reused.
DOCUMENTED := --package proglog --package proglog-sandbox --package proglog-engine --package proglog-host --package proglog-tests
# The workspace of the examples that use wasmtime themselves.
EXAMPLES_MANIFEST := --manifest-path wasm/examples/wasmtime/Cargo.toml
EXAMPLES := $(EXAMPLES_MANIFEST) --package wasmtime-example --package example-guest --package example-host --package beside-sandbox
# The program of `make dist`, which the benchmarks measure.
FASTEST := --profile release-lto --package proglog-host --features grpc,nats,postgres

# With huge pages, rustc's allocator saves a seventh of the core's compile time. The benchmarks' peers must not get this setting.
ifeq ($(shell uname),Linux)
run dev check one test test-slow test-long: export MALLOC_CONF ?= thp:always,metadata_thp:always
endif

.PHONY: help run demo dist component dev check one test test-slow test-long test-platforms setup setup-rust setup-node fmt clippy lint types doc docs check-docs host-examples check-benchmarks bench bench-browser bench-server bench-nats bench-postgres \
	fuzz instructions instructions-update logrotate openapi public-api shuttle tsan
# Run one target at a time. They share cargo's target directory, and their output would get mixed up.
.NOTPARALLEL:

help: ## show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-20s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

# The options are those of `make test` in tests/runner/main.mjs, which then compiles only its tests.
run: FEATURES = proglog-host/external-tests$(if $(filter nats postgres,$(ENGINE)),$(COMMA)proglog-host/$(ENGINE))
run: setup-rust ## start the server on http://127.0.0.1:8080 with the log in ./data (LISTEN=, DATA=, ENGINE=)
	@echo '==> Building the server (some minutes at first), then serving $(DATA) on http://$(LISTEN) with the $(ENGINE) engine'
	@cargo build --profile local --features $(FEATURES) --bin proglog --example npm
	@exec "$$(.ci/target)/local/proglog" serve --dir '$(DATA)' --listen '$(LISTEN)' --engine '$(ENGINE)'

# Not `PORT`, because many shells set that for another program.
DEMO_PORT ?= 8090

demo: setup-rust setup-node ## build the browser demo as static files in target/demo, and serve it on http://127.0.0.1:8090 (DEMO_PORT=)
	@exec node www/demo.js target/demo '$(DEMO_PORT)'

# The systems to build for, separated by spaces: see packaging/dist. Not `?=`, because other tools set TARGET.
dist: TARGET =
dist: setup-rust setup-node ## write archives of the program and the npm package, with checksums, to target/dist (OUT=, TARGET=)
	@exec packaging/dist '$(or $(OUT),target/dist)' $(TARGET)

component: ## write the wasm32-wasip2 component, the plain module and the Python example to target/component (OUT=)
	@exec wasm/build-component '$(or $(OUT),target/component)'

# With an example, cargo chooses the same features as for the tests, and shares the compiled dependencies with them.
dev: ENGINE = native
dev: setup-rust ## start a debug server seconds after a change: native engine, no wasm modules (LISTEN=, DATA=)
	@cargo build $(DEV) --bin proglog --example npm
	@exec "$$(.ci/target)/debug/proglog" serve --dir '$(DATA)' --listen '$(LISTEN)' --engine '$(ENGINE)'

check: clippy types ## before a commit: format, Clippy, types, ESLint and unit tests
	@cargo test --workspace --features external-tests --config .cargo/check.toml --lib --bins -- --skip simulator

one: setup-rust ## run tests soon after a change, with a quickly built module: make one TEST=cli NAME=a_moved
	@cargo test --workspace --features external-tests --config .cargo/check.toml $(if $(TEST),--test '$(TEST)',--lib --bins) '$(or $(NAME),$(error give a part of the name of a test as NAME=))'

# The runner installs the other tools while cargo compiles.
test: setup-rust ## install missing tools, and test every part, the core first (SEED=; OPTIONAL=1 makes the build of test-slow)
	@.ci/setup node
	@exec node tests/runner/main.mjs quick $(if $(OPTIONAL),--optional)

test-slow: setup-rust ## all that `make test` leaves out: optional features, linters, long searches, disks, Firefox, WebKit, packaging, instruction counts (GROUP=, SEED=)
	@.ci/setup node
	@exec node tests/runner/main.mjs slow $(GROUP)

test-long: export PROGLOG_TEST_SECONDS_MAX ?= 1200
test-long: setup ## run the simulator, the random tests and the kills for longer, with new seeds (SEED=)
	@.ci/setup patroni
	@PROGLOG_SEED=$${PROGLOG_SEED:-$$(od -An -N4 -tu4 /dev/urandom | tr -d ' ')} exec node tests/runner/main.mjs long

test-platforms: ## test for Windows under Wine, for ARM under qemu, for Android, the static program and the image (STEPS=, ONLY=)
	@exec tests/platforms/run $(STEPS)

setup: setup-rust setup-node ## install the tools of all tests: also Firefox, WebKitGTK, nats-server, PostgreSQL, proxies, Python's packages
	@.ci/setup chromium firefox webkit nats postgres proxies python ruff schemathesis site curl faketime generators groff openssl ps strace tars xfs zip rust wasm32-wasip2

setup-rust:
	@.ci/setup rust $(WASM_TARGETS)

setup-node:
	@.ci/setup npm

fmt: setup-rust ## format the Rust code
	@echo '==> Formatting'
	@cargo fmt --all
	@cargo fmt $(EXAMPLES)

clippy: setup-rust ## check the format, and run Clippy for this system
	@echo '==> Checking the format'
	@cargo fmt --all --check
	@cargo fmt $(EXAMPLES) --check
	@echo '==> Clippy'
	@cargo clippy $(DEV) --all-targets -- -D warnings

lint: setup-rust ## run Ruff on the Python code, and Clippy for wasm, macOS and Windows
	@.ci/setup ruff rust wasm32-wasip2
	@echo '==> Ruff'
	@target/ruff/bin/ruff check --quiet && target/ruff/bin/ruff format --quiet --diff
	@for target in $(WASM_TARGETS) wasm32-wasip2; do \
		echo "==> Clippy for $$target" && \
		cargo clippy $(GUEST) --features shared-macros --target "$$target" -- -D warnings || exit; \
	done
	@echo '==> Clippy for the library without `internals`'
	@cargo clippy --package proglog -- -D warnings
	@.ci/elsewhere

types: setup-node ## check the JavaScript with tsc and ESLint
	@echo '==> Checking the types of www/'
	@cd www && npm run --silent check
	@echo '==> ESLint'
	@cd www && npm run --silent lint

doc: setup-rust ## build the Rust documentation of the crates that the manual uses
	@echo '==> Documentation'
	@RUSTDOCFLAGS='-D warnings' cargo doc $(DOCUMENTED) --features external-tests --config .cargo/dev.toml --no-deps

docs: setup-rust setup-node ## build the manual as a static site in target/site, with search, the reference and the demo (needs Python)
	@.ci/setup site
	@cargo build $(DEV) --bin proglog --example npm
	@node www/build.js
	@$(MAKE) --no-print-directory check-docs

check-docs: doc ## rebuild the site and check its links, with the program and npm package that `make docs` or the tests built
	@.ci/setup site
	@echo '==> Building the site'
	@built=$$(.ci/target) && PROGLOG_BIN="$${PROGLOG_BIN:-$$built/debug/proglog}" node packaging/site/build.js "$$built/doc"

# Clippy runs within the build, so that wasmtime is not compiled once more for it.
host-examples: BUILD = RUSTC_WORKSPACE_WRAPPER=clippy-driver cargo build --locked $(EXAMPLES_MANIFEST) --target-dir "$$(.ci/target)"
host-examples: component ## build the examples of hosts and guests that are not ours, which hosts.test.js and own_wasm.test.js in www/test run
	@$(BUILD) --workspace --exclude example-guest
	@$(BUILD) --package example-guest --bins --examples --target wasm32-wasip1

check-benchmarks: setup-rust ## check that the benchmarks, which are workspaces of their own, compile (ALL=1 adds the peers)
	@exec .ci/check-benchmarks $(if $(ALL),all)

PROFILE ?= release

instructions: setup-rust ## check that common operations take no more instructions and system calls than before (PROFILE=dev)
	@echo '==> Counting instructions'
	@exec .ci/instructions check '$(PROFILE)'

instructions-update: setup-rust ## write the new counts to core/benches/instructions.txt (PROFILE=dev)
	@exec .ci/instructions update '$(PROFILE)'

public-api: setup-rust ## update the lists of the public API, which a test checks
	@PROGLOG_UPDATE_PUBLIC_API=1 cargo test --workspace --features external-tests --test public_api

openapi: setup-rust ## ask the server's routes what its OpenAPI document allows and forbids (needs Python; EXAMPLES=, SEED=)
	@exec .ci/openapi

logrotate: setup-rust ## follow a file through the real logrotate with each of its options, and kills (SEED=)
	@.ci/setup logrotate
	@cargo build $(DEV) --bin proglog --example npm
	@tests/logrotate.py "$$(.ci/target)/debug/proglog"

# Clippy runs within the build. The build is not optimised, because the tests are short.
shuttle: setup-rust ## run the core's threads under many seeded schedules (SEED=, PROGLOG_SHUTTLE_ROUNDS=)
	@RUSTFLAGS='--cfg shuttle' RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings CARGO_PROFILE_DEV_OPT_LEVEL=0 \
		cargo test --package proglog --lib --target-dir "$$(.ci/target)/shuttle" log::interleavings

fuzz: setup-rust ## run the parsers under libFuzzer, ten minutes each (needs a C++ compiler; TARGETS=, FUZZ_SECONDS=)
	@exec .ci/fuzz $(TARGETS)

# Runs on stable Rust. Installs rustup's component rust-src if it is missing.
tsan: setup-rust ## look for data races with ThreadSanitizer (PROGLOG_RACES_SECONDS=)
	@exec .ci/tsan

# Settings of `make bench`:
# ROWS=scan,random_1 runs only these rows.
# QUICK=1 runs a short form of all rows.
# LONG= leaves out the rows that need a log of 5 to 10 GiB.
# ROUNDS=5 measures each row five times instead of three.
# PAIRED=180 instead lets the subjects of each row take turns for that many seconds, which shows a gain of a few percent.
# SUBJECTS='proglog;okaywal' measures only these.
# AGAINST=COMMIT compares only with the library of that commit (0.7.0 or later), in turns.
ROWS ?=
QUICK ?=
LONG ?= 1
ROUNDS ?=
PAIRED ?=
AGAINST ?=

bench-browser: setup-rust setup-node ## compare the log in Chromium with IndexedDB and SQLite, and the replica with its peers (ROWS=replica)
	@.ci/setup chromium
	@cargo build $(FASTEST)
	@npm --prefix www run --silent build
	@PROGLOG_BIN="$$(.ci/target)/release-lto/proglog" npm --prefix www run --silent bench -- $(if $(ROWS),--only '$(ROWS)')

# `make bench-server`, `make bench-nats` and `make bench-postgres` take ROWS and ROUNDS too, and:
# SUBJECTS=wasm,peer measures only these.
# PORT=18400 is the first port that they use. Each subject takes ten.
# PAIRED=180 and AGAINST=PROGRAM, for `make bench-server`: short turns, and the wasm engine of another build as `other`.
# STREAMS=50000 puts fewer than a million streams into PostgreSQL.
STREAMS ?= 1000000
SUBJECTS ?=
PORT ?=

# A thousand readers need more file descriptors than the usual soft limit.
bench-server: ## compare the server with its peer, Redis and NATS, and write a report to target/bench/server (ROWS=, SUBJECTS=, PAIRED=, AGAINST=)
bench-nats: ## measure the nats engine beside the native one and a bare NATS client (ROWS=, SUBJECTS=, ROUNDS=)
bench-postgres: ## measure the postgres engine beside a bare client, and with a million streams (ROWS=, ROUNDS=, STREAMS=)
bench-server: TOOLS = peer redis npm
bench-server: MODE = --output target/bench/server $(if $(PAIRED),--paired $(PAIRED)) $(if $(AGAINST),--against '$(AGAINST)')
bench-nats: MODE = --nats
bench-postgres: TOOLS = postgres
bench-postgres: MODE = --postgres $(STREAMS) --dir /var/tmp
bench-server bench-nats bench-postgres: setup-rust
	@.ci/setup nats $(TOOLS)
	@cargo build $(FASTEST)
	@ulimit -n "$$(ulimit -H -n)" && cargo run --release --manifest-path tests/bench-server/Cargo.toml -- \
		--proglog "$$(.ci/target)/release-lto/proglog" $(MODE) \
		$(if $(ROWS),--rows '$(ROWS)') $(if $(SUBJECTS),--subjects '$(SUBJECTS)') \
		$(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(PORT),--port $(PORT))

# Build the peers and the wasm engine only if they are measured. The feature `wasm` includes the two peers of its rows.
bench: CHOSEN = $(or $(subst $(COMMA), ,$(ROWS)),all)
bench: BUILD = --release --no-default-features $(if $(filter all engine_%,$(CHOSEN)),--features wasm) \
	$(if $(AGAINST),,$(if $(filter-out awaited engine_%,$(CHOSEN))$(filter engine_random% engine_written%,$(CHOSEN)),--features peers))
bench: export PROGLOG_THIS_PROCESSOR = 1
bench: setup-rust ## compare the log with other logs and databases, and write a report to target/bench/library (ROWS=, SUBJECTS=, PAIRED=, QUICK=1, AGAINST=)
	@echo '==> Benchmarks: built apart, for the peers are no part of a normal build'
	@$(if $(AGAINST),other=$$(tests/bench/build-with '$(AGAINST)' $(BUILD)) &&) \
		cargo run $(BUILD) --manifest-path tests/bench/Cargo.toml -- --output target/bench/library $(if $(AGAINST),--against "$$other") \
		$(if $(ROWS),--only '$(ROWS)') $(if $(SUBJECTS),--subjects '$(SUBJECTS)') \
		$(if $(ROUNDS),--rounds $(ROUNDS)) $(if $(PAIRED),--paired $(PAIRED)) $(if $(QUICK),--quick,$(if $(LONG),--long))
