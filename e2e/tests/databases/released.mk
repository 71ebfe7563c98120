# Tests with the programs of version 0.1.0, and the recordings of the SQL. The top-level Makefile includes
# this file, and docs/internals/compatibility-checks.md describes the tests.

RELEASED_COMMIT := 6876a893
RELEASED_BUILD := $(abspath $(TARGET))/released
# A directory with `pyramid` and `pyramid-pusher` of that commit replaces its build.
RELEASED_BIN ?= $(RELEASED_BUILD)/bin
RELEASED_TESTS = RELEASED_BIN="$(abspath $(RELEASED_BIN))" $(DATABASE_TESTS)
# The oldest version with captures, so that every later version can load its dumps.
RECORDING_POSTGRESQL := $(PYRAMID_TOOLS)/postgresql-14

.PHONY: released-test released-recording golden-sql

##@ Compatibility (needs Linux and root)

released-test: build $(PYTHON) $(RELEASED_BIN)/pyramid-pusher ## upgrade and roll back under load, with the released programs; RELEASED_BIN=DIR replaces their build
	$(RELEASED_TESTS) WithReleasedPrograms

released-recording: $(PYTHON) $(RELEASED_BIN)/pyramid-pusher ## record what the released programs store, in target/recording
	RECORDING="$(abspath $(TARGET))/recording" $(RELEASED_TESTS) RecordingWithReleasedPrograms

golden-sql: build $(PYTHON) $(RECORDING_POSTGRESQL)/installed ## record this revision of the SQL as final, and test all recorded revisions; REPLACE=1 records it again
	GOLDEN_SQL=$(if $(REPLACE),replace,write) PG_BIN=$(RECORDING_POSTGRESQL)/bin $(DATABASE_TESTS) test_revision_recording
	$(DATABASE_TESTS) test_revisions

# The source must be outside of the checkout, or cargo would merge the configurations of both.
$(RELEASED_BUILD)/bin/pyramid-pusher:
	@git cat-file -e '$(RELEASED_COMMIT)^{commit}' || { echo 'this clone lacks the released commit; run `git fetch --unshallow`' >&2; exit 1; }
	source=$$(mktemp -d) && trap 'rm -rf "$$source"' EXIT && \
	git archive $(RELEASED_COMMIT) | tar --extract --directory "$$source" && cd "$$source" && \
	CARGO_TARGET_DIR=$(RELEASED_BUILD)/target CARGO_BUILD_BUILD_DIR=$(RELEASED_BUILD)/target CARGO_INCREMENTAL=0 \
		$(CARGO) build --workspace --locked --bin pyramid --bin pyramid-pusher
	mkdir -p $(@D)
	mv $(RELEASED_BUILD)/target/debug/pyramid $(RELEASED_BUILD)/target/debug/pyramid-pusher $(@D)
	rm -rf $(RELEASED_BUILD)/target
