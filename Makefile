# Run `make help` for the list of targets. Each recipe also works as a plain shell command.

CARGO ?= cargo
TARGET := $(or $(CARGO_TARGET_DIR),target)
# Only tests enable this feature. A tool that is built without it compiles most dependencies again.
SHARE_TEST_BUILD := --features tokio/test-util
# The targets that have unit tests. `--bins` would also link a test program for each other program.
UNIT_TESTS := --lib --bin orders --bin pyramid --bin pyramid-pusher
TEST := $(CARGO) test --workspace --locked --no-fail-fast
CRATE_TEST := $(TEST) --config 'target."cfg(unix)".runner=["$(CURDIR)/e2e/tools/run-if-changed.sh"]'
SLOW_TESTS = $(shell grep '^[a-z]' e2e/tests/slow.txt)

# Published programs are static, so that an image needs nothing else. ARCH is amd64 or arm64.
HOST_ARCH := $(if $(filter aarch64 arm64,$(shell uname -m)),arm64,amd64)
ARCH := $(HOST_ARCH)
PROFILE := dist
CPU_amd64 := x86_64
CPU_arm64 := aarch64
CPU := $(or $(CPU_$(ARCH)),$(error ARCH must be amd64 or arm64))
PLATFORM := $(CPU)-unknown-linux-musl
PROGRAMS := pyramid-operator pyramid-writer pyramid-pusher pyramid orders
IMAGES := pyramid-operator pyramid-writer pyramid-pusher pyramid pyramid-orders
PROFILE_DIR := $(if $(filter dev,$(PROFILE)),debug,$(PROFILE))
DIST := $(TARGET)/$(PLATFORM)/$(PROFILE_DIR)
add_target = @rustup target list --installed 2>/dev/null | grep -qx $(1) || rustup target add $(1)

include e2e/tools/tools.mk
include e2e/tools/release/release.mk
include e2e/tests/databases/released.mk

.DEFAULT_GOAL := help
.PHONY: help demo-programs build-with-demo demo demo-ha check fmt lint lint-scripts rustdoc audit docs reference build programs images test-images \
	examples examples-all generate test test-slow test-sim test-smoke test-sql test-crates test-servers test-cli test-processes \
	sim torture fuzz canaries golden monitoring-test stores-test clients-test kafka-test databases-test \
	cluster-up cluster-down cluster-smoke cluster-test cluster-test-ipv6 upgrade-test \
	valgrind bench-load bench bench-publish bench-instructions bench-kafka-port bench-backfill bench-features bench-failover bench-handover bench-history bench-soak bench-operator

help:
	@awk -F ':.*## ' '/^##@/ { print "\n" substr($$0, 5) } /^[a-z0-9-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' \
		$(MAKEFILE_LIST)

##@ Start here (docs/internals/testing.md says what each needs)

demo: demo-programs ## see the product: send 40,000 orders to a sample application, and check the result
	docs/examples/orders/demo.sh
	@printf '%s\n' '' 'Next, try it yourself:' '' \
		'  export PATH=$(abspath $(TARGET))/debug:$$PATH' \
		'  pyramid dev' '' \
		'Leave that Writer running. In a second terminal, in the same directory and with the same PATH:' '' \
		'  pyramid stream create orders' \
		'  echo hello | pyramid stream append orders' \
		'  pyramid stream read orders' '' \
		'`make demo-ha` shows a failover, and docs/start/tutorial.md adds your own consumer.'

# The first five groups need SeaweedFS, root, /proc or a short TMPDIR. `make test` runs more WAL workloads.
check: SKIPPED = seaweed:: fault_proxy:: volume:: cluster::layout:: cluster::unit:: $(if $(TESTS),,$(SLOW_TESTS))
check: ## after each change: check the format, and run the affected unit and crate tests; TESTS=NAME selects some, also slow ones
	@code=0 format=; \
	$(CARGO) fmt --all --check || { code=1; format='run `make fmt` to fix the format'; }; \
	PYRAMID_WORKLOADS=10 $(CRATE_TEST) $(UNIT_TESTS) --test it --test repo -- $(SKIPPED:%=--skip %) $(TESTS) || code=1; \
	[ -z "$$format" ] || echo "$$format" >&2; \
	exit $$code

# The check of compatibility reads the SQL that the built CLI prints.
lint: tools docs lint-scripts build $(PYTHON) ## before you push: run the linters, and check compatibility, documentation, workflows and dependencies
	.tools/buf lint dataplane/protocol/proto
	$(PYTHON)/bin/python -B e2e/tools/compatibility/check.py
	$(PYTHON)/bin/python -B e2e/tools/compatibility/test_check.py
	$(PYTHON)/bin/python -B e2e/tools/compatibility/counts.py
	$(PYTHON)/bin/python -B e2e/tools/cycles/check.py
	$(PYTHON)/bin/python -B e2e/tools/cycles/test_check.py
	$(PYTHON)/bin/python -B e2e/tools/mirror/test_mirror.py
	$(PYTHON)/bin/python -B e2e/tools/release/test_release.py
	e2e/bench/table.py --check
	$(FEATURES) --check
	e2e/tools/canaries/canaries.py check
	.tools/actionlint -shellcheck .tools/shellcheck .github/workflows/*.yml
	@! grep -n 'uses: [^.]' .github/workflows/*.yml | grep -Ev '@[0-9a-f]{40} ' || \
		{ echo "pin these actions to a commit, with its tag in a comment" >&2; exit 1; }
	.tools/shellcheck .ci/run e2e/tools/*.sh e2e/tools/*/*.sh e2e/tools/cluster/kind-stand-ins/* docs/start/*.sh \
		docs/examples/two-services/*.sh \
		e2e/tests/cluster/scenarios/*.sh
	.tools/cargo-deny --locked check --deny warnings bans licenses sources
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --lib --bins --tests --locked -- -D warnings
	$(CARGO) clippy --workspace --test cluster --locked -- -D warnings

# The suites that mostly wait for servers run beside those that only compute. The CLI's tests and the
# crash tests need real time and much CPU, so they run alone.
test: build-with-demo examples generate api-tools ## before you close an issue: run the main suites, without a cluster
	code=0; \
	$(REFERENCE) --check || code=1; \
	$(MAKE) --no-print-directory rustdoc || code=1; \
	$(MAKE) --no-print-directory --keep-going --jobs=2 --output-sync test-crates test-servers || code=1; \
	$(MAKE) --no-print-directory --keep-going --jobs=1 test-cli test-processes || code=1; \
	docs/examples/orders/demo-ha.sh || code=1; \
	exit $$code

cluster-test: cluster-tools test-images $(PYTHON) ## after a change to the operator or the chart: run the cluster scenarios; SCENARIOS="mesh:: broadcast" selects some
	@ln -sfn $(PYTHON) .tools/python
	PYRAMID_SCENARIOS="$(SCENARIOS)" $(CARGO) test --workspace --locked --test cluster \
		$(if $(SCENARIOS),scenarios::) -- --test-threads=1

##@ Code

fmt: ## format the code
	$(CARGO) fmt --all

# conda-forge's tsc finds its files through CONDA_PREFIX.
lint-scripts: WITH_LINTERS = CONDA_PREFIX=$(LINTERS) PATH="$(LINTERS)/bin:$(CONDA)/bin:$$PATH" $(PYTHON)/bin/python -B
lint-scripts: tools $(LINTERS)/installed $(PYTHON) ## the part of `make lint` that runs ruff, mypy, go vet, biome and tsc
	$(require_go)
	$(WITH_LINTERS) e2e/tools/lint/check.py
	$(WITH_LINTERS) e2e/tools/lint/test_check.py

rustdoc: ## check the API documentation, including that of private items
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --workspace --no-deps --document-private-items --locked $(SHARE_TEST_BUILD)

audit: tools ## check the dependencies for security advisories; needs the internet
	.tools/cargo-deny --locked check advisories

# Links to source files point into this checkout, or to SOURCE_URL.
docs: $(DOCS_TOOLS)/installed ## build the documentation site in target/book/site, and check all links and anchors
	PATH="$(DOCS_TOOLS)/bin:$$PATH" docs/site/build.py $(TARGET)/book $(SOURCE_URL:%=--source-url %)

REFERENCE = $(PYTHON)/bin/python -B e2e/tools/reference/generate.py $(TARGET)/debug

# The tests of each server write its section of the metrics page. `make test` checks all pages.
reference: build tools $(PYTHON) ## regenerate the reference pages of the CLI, CRDs, chart, APIs and metrics
	$(REFERENCE)
	PYRAMID_WRITE_DOCS=1 $(CARGO) test --workspace --locked --lib --test it metrics_reference_is_current

##@ Build

# The demos leave out the cloud stores, Kubernetes, Kafka and Pyramid's test support, which halves their
# build time. So they have their own build of these crates, which is faster if it is not incremental.
# `make check` reuses all others, because they get the features of the tests.
DEMO_CRATES := pyramid pyramid-client pyramid-pusher pyramid-state pyramid-storage pyramid-wal pyramid-writer
DEMO_SELECTION := --no-default-features -p pyramid -p orders -p pyramid-test-features --features tokio/test-util

demo-programs:
	@echo "Compiling two programs: 3 to 10 minutes on two cores the first time. The demo then takes seconds."
	$(CARGO) build --locked --bins $(DEMO_SELECTION) $(DEMO_CRATES:%=--config profile.dev.package.%.incremental=false)

# The complete build replaces the demo's programs, so the tests of the first pages get a copy.
build-with-demo: demo-programs
	mkdir -p $(TARGET)/demo && cp -f $(TARGET)/debug/pyramid $(TARGET)/debug/orders $(TARGET)/demo
	$(MAKE) --no-print-directory build

# Tests start the programs of the same build, so that each crate is compiled once.
build: ## build every program and every test, with debug checks
	$(CARGO) build --workspace --locked --bins --tests
	$(CARGO) build --workspace --locked --test cluster

programs: $(if $(filter $(HOST_ARCH),$(ARCH)),,$(ZIGBUILD)) ## build the static, fully optimised programs for ARCH; takes about 45 minutes on two slow cores
	$(call add_target,$(PLATFORM))
ifeq ($(ARCH),$(HOST_ARCH))
	@command -v musl-gcc >/dev/null || { \
		echo "a C compiler for static programs is missing (on Debian: apt-get install musl-tools)" >&2; exit 1; }
	$(CARGO) build --profile $(PROFILE) --locked --workspace $(PROGRAMS:%=--bin %) --target $(PLATFORM)
else
	$(cross_build) --profile $(PROFILE) --locked --workspace $(PROGRAMS:%=--bin %) --target $(PLATFORM)
endif

images: programs ## build the images for ARCH, as archives in target/images
	PROFILE=$(PROFILE) e2e/tools/cluster/images.sh $(DIST) target/images $(IMAGES)

test-images: build tools ## build images of the programs that tests use
	e2e/tools/cluster/images.sh $(TARGET)/debug target/test-images

examples: tools $(PYTHON) ## build the sample application and the producer in Python and Go
	$(require_go)
	@ln -sfn $(PYTHON) .tools/python
	cd docs/examples/orders-python && $(PYTHON)/bin/python -m grpc_tools.protoc \
		-I $(CURDIR)/dataplane/protocol/proto --python_out=. --grpc_python_out=. \
		pyramid/v1/types.proto pyramid/v1/push.proto pyramid/v1/writer.proto
	cd docs/examples/orders-go && PATH="$(CONDA)/bin:$$PATH" go generate && \
		CGO_ENABLED=0 go build -o $(CURDIR)/.tools/orders-go && \
		CGO_ENABLED=0 go build -o $(CURDIR)/.tools/orders-go-produce ./produce
	CGO_ENABLED=0 go build -C docs/examples/receivers -o $(CURDIR)/.tools/receiver-go

examples-all: examples $(NODEJS)/installed ## also build the TypeScript and Java samples; needs Maven
	$(require_maven)
	@ln -sfn $(NODEJS)/bin .tools/nodejs
	cd docs/examples/orders-typescript && PATH="$(NODEJS)/bin:$$PATH" npm install --no-audit --no-fund
	cd docs/examples/orders-java && mvn --quiet --batch-mode package

# Each generator runs with its defaults, so every option must be in the .proto files.
generate: GENERATED := $(abspath $(TARGET))/generated
generate: tools $(TS_PROTO) ## generate code with protoc and with buf for Python, Go, TypeScript, Java and C#
	$(require_go)
	rm -rf $(GENERATED)
	cd docs/examples/orders-go && GOBIN=$(GENERATED)/bin go install \
		google.golang.org/protobuf/cmd/protoc-gen-go google.golang.org/grpc/cmd/protoc-gen-go-grpc
	cd dataplane/protocol/proto && PATH="$(GENERATED)/bin:$(TS_PROTO)/node_modules/.bin:$(CONDA)/bin:$$PATH" && \
	for generator in python go go-grpc ts_proto java csharp; do \
		mkdir -p $(GENERATED)/$$generator && \
		protoc --$${generator}_out=$(GENERATED)/$$generator $$(find pyramid -name '*.proto') && \
		buf generate --output $(GENERATED)/buf \
			--template "{version: v1, plugins: [{plugin: $$generator, out: $$generator}]}" || exit 1; \
	done

##@ More tests

demo-ha: demo-programs ## send orders through three replicas while leaders are killed and a disk is wiped, and check the result
	docs/examples/orders/demo-ha.sh

test-slow: ## run the Writer's slow tests, which `make check` leaves out
	@$(CRATE_TEST) --test it -- $(SLOW_TESTS)

# SIM_PRIORITY is a command such as `nice`, with which the gate runs this beside other tests.
test-sim: ## run the simulation of `make test`, with a quarter of its ordinary seeds
	SEEDS=10 $(SIM_PRIORITY) $(TEST) --test sim

test-smoke: build-with-demo examples api-tools ## check the reference pages, and run the tests with real processes in e2e/tests/smoke.txt
	$(REFERENCE) --check
	e2e/tools/run-listed.sh e2e/tests/smoke.txt $(TEST) --test api --test command --test process --test s3

test-sql: build examples ## run the tests on real databases, except those in e2e/tests/databases/slow.txt; TESTS=NAME selects some
	$(DATABASE_TESTS) --skip-slow $(TESTS)

test-crates:
	$(TEST) $(UNIT_TESTS) --test it --test repo --test sim
	$(TEST) --doc
	$(CARGO) test --locked -p pyramid-storage --no-default-features --lib object_store::settings

test-servers:
	$(TEST) --test api --test s3 -- --test-threads=6

test-cli:
	$(TEST) --test command -- --test-threads=4

test-processes:
	$(TEST) --test process -- --test-threads=3

# SEEDS is the number of ordinary seeds with one replica, and the other simulations grow in proportion.
# With TESTS, it is the number for each selected test, and SEEDS=1 prints the logs of all components.
# The tests run one at a time, because each of them uses all cores.
sim: ## simulate the whole system with SEEDS seeds, starting at FROM; TESTS=NAME selects simulations
	SEEDS=$(or $(SEEDS),1000) FROM=$(or $(FROM),1) \
		$(CARGO) test --workspace --locked --test sim -- --nocapture --test-threads=1 $(TESTS)

torture: build tools ## run the crash tests with their full numbers, such as 100 kills and 50 power cuts
	PYRAMID_WORKLOADS=500 PYRAMID_HISTORIES=2000 PYRAMID_KILL_ROUNDS=20 PYRAMID_KILLS=100 PYRAMID_POWER_CUTS=50 \
		PYRAMID_REPLAY_BYTES=1073741824 PYRAMID_PUSHERS=300 PYRAMID_REPLICA_ROUNDS=5 PYRAMID_PAUSE_SECONDS=30 \
		$(CARGO) test --workspace --locked --no-fail-fast --lib --test it --test process --test s3 -- \
		crash:: damage:: full:: model:: kill:: crash_points:: disk:: overload:: trims:: replay:: three_replicas_survive

# Only the workspace crates are instrumented. Dependencies are shared with other builds.
fuzz: ## fuzz each decoder for SECONDS; TARGETS="records wal" selects decoders
	RUSTC_WORKSPACE_WRAPPER=$(CURDIR)/e2e/fuzz/rustc.sh \
		$(CARGO) build --workspace --locked $(SHARE_TEST_BUILD) --features pyramid-fuzz/engine --bin pyramid-fuzz
	e2e/fuzz/run.sh $(TARGET)/debug/pyramid-fuzz $(TARGET)/fuzz $(or $(SECONDS),60) $(TARGETS)

golden: ## record the buckets and data directories of a new version or feature level, and test all; REPLACE=1 records the level again
	$(if $(REPLACE),PYRAMID_REPLACE_GOLDEN=1) $(TEST) --test it -- --ignored --exact golden::generate::write_golden_data
	$(TEST) --test it golden::

canaries: ## plant bugs in a copy of the code, and show which test catches each; BUGS=forgets-fence selects some
	CARGO="$(CARGO)" e2e/tools/canaries/canaries.py run $(BUGS)

monitoring-test: build monitoring-tools ## test alerts, and every query of the dashboard on real metrics
	e2e/tests/monitoring/alerts.sh
	e2e/tests/monitoring/queries.py $(TARGET)/debug

# Each STORE_ variable stands for the Writer's flag of that name. Tests do not run in this directory.
stores-test: $(if $(STORE),,build stores-tools) ## test your own bucket with STORE=s3://BUCKET/PREFIX, or else MinIO, Garage and emulators of Azure and Google Cloud
ifdef STORE
	$(CARGO) build --workspace --locked --bins --test s3
	PYRAMID_TEST_STORE='$(STORE)' \
		$(STORE_ENDPOINT:%=PYRAMID_STORE_ENDPOINT='%') $(STORE_REGION:%=PYRAMID_STORE_REGION='%') \
		$(if $(STORE_CA),PYRAMID_STORE_CA='$(abspath $(STORE_CA))') \
		$(if $(STORE_CREDENTIALS),PYRAMID_STORE_CREDENTIALS='$(abspath $(STORE_CREDENTIALS))') \
		$(CARGO) test --workspace --locked --test s3 -- --ignored account::
else
	$(CARGO) test --workspace --locked --test s3 -- --ignored stores::
endif

# The tests use the ports of the documentation, so they run in a private network.
clients-test: build $(PYTHON_CLIENTS) $(NODE_CLIENTS) $(CLOUDEVENTS_CONFORMANCE) $(BENTHOS) ## test the HTTP API with well-known clients for Python, Go and JavaScript, and batches with ClickHouse and Benthos
	$(require_go)
	CGO_ENABLED=0 go build -C e2e/tests/clients/go -o $(abspath $(TARGET))/go-client .
	cd e2e/tests/clients && PATH="$(abspath $(TARGET))/debug:$$PATH" PYTHONPATH=../http NO_PROXY='*' no_proxy='*' \
		GO_CLIENT=$(abspath $(TARGET))/go-client NODE_PATH=$(NODE_CLIENTS)/node_modules \
		CLOUDEVENTS_CONFORMANCE=$(CLOUDEVENTS_CONFORMANCE) BENTHOS=$(BENTHOS) \
		unshare --map-root-user --net sh -c 'ip link set lo up && $(PYTHON_CLIENTS)/bin/python -B -m unittest $(TESTS)'

# BIN=DIRECTORY tests the programs in that directory, and builds none.
kafka-test: $(if $(BIN),,build) $(PYTHON) $(KAFKA) $(KAFKA_TOOLS) $(DEBEZIUM) $(KAFKAJS) ## test Kafka's clients, Debezium and the import; TESTS=Kills and CLIENTS="java kcat" select some
	$(require_go)
	$(call require,kcat,on Debian: apt-get install kcat)
	CGO_ENABLED=0 go build -C e2e/tests/kafka/drivers -buildvcs=false $(GO_FLAGS) -o $(abspath $(TARGET))/kafka-go-driver .
	cd e2e/tests/kafka && PATH="$(abspath $(or $(BIN),$(TARGET)/debug)):$$PATH" PYTHONPATH=../http NO_PROXY='*' no_proxy='*' \
		KAFKA=$(KAFKA) KAFKA_TOOLS=$(KAFKA_TOOLS) DEBEZIUM=$(DEBEZIUM) NODE_PATH=$(KAFKAJS)/node_modules \
		GO_DRIVER=$(abspath $(TARGET))/kafka-go-driver CLIENTS="$(CLIENTS)" unshare --map-root-user --net sh -c \
		'ip link set lo up && $(PYTHON)/bin/python -B -m unittest -v $(TESTS:%=-k %) test_producers test_debezium test_kafka test_round_trips'

# MYSQL=DIRECTORY uses the installation of MySQL in that directory instead of MariaDB.
DATABASE_TESTS = PATH="$(abspath $(TARGET))/debug:$$PATH" PYTHONPATH=$(CURDIR)/e2e/tests/http MYSQL=$(abspath $(MYSQL)) \
	$(PYTHON)/bin/python -B e2e/tests/databases/run.py
# PG_BIN=DIRECTORY uses the programs of PostgreSQL in that directory instead of those from conda-forge.
databases-test: build examples-all migration-tools $(if $(PG_BIN),,$(POSTGRESQL:%=%/installed)) ## run all tests on real databases, with the oldest and the newest PostgreSQL; TESTS="java outbox" and POSTGRESQL_VERSIONS=16 select
	PG_BIN=$(or $(PG_BIN),$(subst $(space),:,$(POSTGRESQL:%=%/bin))) $(DATABASE_TESTS) $(TESTS)

##@ Kubernetes on this machine (needs Linux and root)

cluster-up: cluster-tools test-images ## start three Kubernetes nodes, or load new images into running ones
	@$(TARGET)/debug/pyramid-cluster up

cluster-down: build ## stop the nodes and remove their data
	@$(TARGET)/debug/pyramid-cluster down

cluster-smoke: ## run the quickstart, and kill its leader
	PYRAMID_SKIP_UPTIME=1 $(MAKE) cluster-test SCENARIOS=quickstart::

cluster-test-ipv6: ## run some scenarios on an IPv6-only cluster
	PYRAMID_IPV6_ONLY=1 $(MAKE) cluster-test SCENARIOS="$(or $(SCENARIOS),delivery:: shop::)"

FROM_COMMIT = $(shell git rev-parse --verify --quiet '$(FROM)^{commit}')
FROM_BUILD = $(abspath $(TARGET))/upgrade-test/$(FROM_COMMIT)

# The builds are not prerequisites, so that a wrong FROM is reported before them.
upgrade-test: ## upgrade from the revision FROM to the checkout under load, roll back, and upgrade again
	$(if $(FROM),,$(error FROM is missing; name the revision to upgrade from, as in `make upgrade-test FROM=v0.1.0`))
	$(if $(FROM_COMMIT),,$(error revision $(FROM) not found; check its name, or run `git fetch --tags`))
	$(MAKE) cluster-tools $(PYTHON)
	@ln -sfn $(PYTHON) .tools/python
	$(CARGO) build --workspace --locked --bins --test cluster
	e2e/tools/cluster/images.sh $(TARGET)/debug target/test-images
	CARGO="$(CARGO)" e2e/tools/cluster/revision.sh $(FROM_COMMIT) $(TARGET) $(FROM_BUILD)
	PYRAMID_REVISION=$(FROM_BUILD) \
		$(CARGO) test --workspace --locked --test cluster -- --ignored --nocapture earlier_revision_is_upgraded

##@ Benchmarks (see e2e/bench/README.md)

BENCH = $(abspath $(TARGET))/bench
FEATURES = PYTHONPATH=e2e/bench $(PYTHON)/bin/python -B -m features
# PEERS= leaves out Debezium, Kafka and NATS.
PEERS := yes

valgrind:
	$(call require,valgrind,on Debian: apt-get install valgrind)

bench-load:
	$(require_go)
	CGO_ENABLED=0 go test -C e2e/bench/load $(GO_FLAGS) .
	CGO_ENABLED=0 go build -C e2e/bench/load -buildvcs=false $(GO_FLAGS) -o $(BENCH)/pyramid-load .

bench: PROGRAMS := pyramid pyramid-writer pyramid-pusher pyramid-pods
bench: programs $(PYTHON) $(if $(PEERS),$(KAFKA) $(KAFKA_TOOLS) $(DEBEZIUM) $(NATS_SERVER)) bench-load ## compare with Debezium, Kafka and NATS JetStream, and with BASELINE=DIR; ROWS="one batches" selects rows
	$(CC) -O2 -Wall -o $(BENCH)/slow-sync e2e/bench/slow_sync.c
	e2e/bench/measure.py --programs $(DIST) --load $(BENCH)/pyramid-load --slow-sync $(BENCH)/slow-sync \
		--json $(TARGET)/performance.json --profile $(PROFILE) $(BASELINE:%=--baseline %) $(BENCH_FLAGS) \
		--python $(PYTHON)/bin/python \
		$(if $(PEERS),--kafka $(KAFKA) --kafka-tools $(KAFKA_TOOLS) --debezium $(DEBEZIUM) --nats $(NATS_SERVER)) $(ROWS)

bench-publish: bench ## run `make bench`, and write the results into the documentation
	e2e/bench/table.py $(TARGET)/performance.json

bench-instructions: PROGRAMS := pyramid pyramid-writer pyramid-pusher
bench-instructions: valgrind programs bench-load ## count the instructions of appends under Valgrind, and compare them with the baseline; UPDATE=1 replaces it
	e2e/bench/instructions.py --programs $(DIST) --load $(BENCH)/pyramid-load $(if $(UPDATE),--update)

bench-kafka-port: PROGRAMS := pyramid pyramid-writer pyramid-pusher
bench-kafka-port: $(if $(BIN),,programs) $(KAFKA) $(KAFKA_TOOLS) ## run kafka-producer-perf-test against the port for Kafka producers, and against synced Kafka
	mkdir -p $(BENCH)
	$(CC) -O2 -Wall -o $(BENCH)/slow-sync e2e/bench/slow_sync.c
	e2e/bench/kafka_port.py --programs $(or $(BIN),$(DIST)) --slow-sync $(BENCH)/slow-sync \
		--kafka $(KAFKA) --kafka-tools $(KAFKA_TOOLS) $(BENCH_FLAGS)

bench-backfill: PROGRAMS := pyramid pyramid-writer pyramid-pusher
bench-backfill: $(if $(BIN),,programs) $(KAFKA) $(KAFKA_TOOLS) $(DEBEZIUM) ## compare the backfill of a captured table with Debezium's incremental snapshot
	mkdir -p $(BENCH)
	$(CC) -O2 -Wall -o $(BENCH)/slow-sync e2e/bench/slow_sync.c
	e2e/bench/backfill.py --programs $(or $(BIN),$(DIST)) --slow-sync $(BENCH)/slow-sync \
		--kafka $(KAFKA) --kafka-tools $(KAFKA_TOOLS) --debezium $(DEBEZIUM) $(BENCH_FLAGS)

bench-features: PROGRAMS := pyramid pyramid-writer pyramid-pusher
bench-features: $(if $(BIN),,programs) $(PYTHON) ## time each feature through each interface; CASES="append/http everyday" selects, and PUBLISH=1 updates the documentation
	$(FEATURES) --programs $(or $(BIN),$(DIST)) --json $(TARGET)/features.json $(if $(PUBLISH),--publish) $(BENCH_FLAGS) $(CASES)

bench-failover: programs ## measure the pause after 50 kills of the leader, leadership transfers, and the catch-up of a follower
	e2e/bench/failover.py --programs $(DIST)

bench-handover: programs build cluster-tools ## measure the pause of 20 planned handovers on a local cluster; needs root
	PROFILE=$(PROFILE) e2e/tools/cluster/images.sh $(DIST) $(TARGET)/bench-images pause $(IMAGES)
	PYRAMID_IMAGES=$(abspath $(TARGET))/bench-images \
		$(CARGO) test --workspace --locked --test cluster -- --ignored --nocapture planned_handovers

bench-history: programs $(PYTHON) ## measure memory, objects and replay with a long history, and redraw the plots
	$(PYTHON)/bin/python e2e/bench/history.py $(DIST) --plots docs/images

bench-soak: programs ## load three replicas for MINUTES (default 70), and plot memory, open files, disk and latency
	e2e/bench/soak.py $(DIST) --minutes $(or $(MINUTES),70) --plot $(TARGET)/soak.svg

# The Go settings let the API server trade memory for CPU time, of which it needs the most.
bench-operator: programs api-tools ## measure the operator with STREAMS Streams on a real API server
	PYRAMID_PROGRAMS=$(abspath $(DIST)) PYRAMID_STREAMS=$(or $(STREAMS),2000) \
		GOGC=300 GOMEMLIMIT=14GiB $(CARGO) test --workspace --locked --test api -- --ignored scale::many
	PYRAMID_PROGRAMS=$(abspath $(DIST)) $(CARGO) test --workspace --locked --test api -- --ignored scale::large
	PYRAMID_PODS=2500 $(CARGO) test --workspace --locked --test api -- --nocapture renewal::
