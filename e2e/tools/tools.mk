# Installs the programs that tests and benchmarks need. The top-level Makefile includes this file.
#
# Most programs come from conda-forge, and environment.yml pins them. The others come from their
# makers, in the versions below and in the Go modules beside this file:
#
#   etcd, CoreDNS, Prometheus  Go modules, because conda-forge has only old versions
#   kube-router                a Go module, which conda-forge lacks
#   NATS, ts-proto             a Go module and an npm package, which conda-forge lacks
#   fake-gcs-server, Azurite   a Go module and an npm package, which conda-forge lacks
#   Kafka, Debezium, kafkajs   Maven artifacts and an npm package, for benchmarks and `make kafka-test`
#   Flyway, goose, Prisma      Maven artifacts, a Go module and npm packages, for `make databases-test`
#   Spring Boot, Express       Maven artifacts and npm packages, for `make databases-test`
#   cargo-zigbuild, Zig        PyPI packages, which only cross builds need
#
# Each directory is named after its versions, so a new version is installed beside the old one.
# The suites find the programs through links in .tools.

PYRAMID_TOOLS ?= $(CURDIR)/.tools

# Later versions of Azurite need Node.js 22.
AZURITE_VERSION := 3.35.0
# A commit of the branch format-tests, which has the cases for JSON.
CLOUDEVENTS_CONFORMANCE_COMMIT := c5bcce28fa078aeef41e5b1998a7c01270d62d35
CLOUDEVENTS_CONFORMANCE_URL := https://github.com/cloudevents/conformance
DEBEZIUM_VERSION := 3.7.1.Final
EXPRESS_VERSION := 5.3.0
FAKE_GCS_VERSION := 1.56.1
FLYWAY_VERSION := 11.8.2
GOOSE_VERSION := 3.30.2
KAFKA_VERSION := 4.4.0
KAFKAJS_VERSION := 2.2.4
NATS_VERSION := 2.15.1
NODE_POSTGRES_VERSION := 8.23.1
# Later versions download their schema engine from Prisma's own server. This one has it as WebAssembly.
PRISMA_VERSION := 6.19.3
# The oldest and the newest version that the manual names. `make databases-test` runs with each.
POSTGRESQL_VERSIONS := 13 18
PROMETHEUS_MODULE_VERSION := 0.316.0
TS_PROTO_VERSION := 2.23.11
SYFT_VERSION := 1.44.0
ZIG_VERSION := 0.17.1
ZIGBUILD_VERSION := 0.24.0

checksum = $(firstword $(shell cat $(1) | cksum))
REQUIREMENTS := docs/examples/orders-python/requirements.txt docs/examples/chunk-reader/requirements.txt \
	docs/examples/recipes/requirements.txt e2e/tests/http/requirements.txt

CONDA := $(PYRAMID_TOOLS)/conda-$(call checksum,e2e/tools/environment.yml)
DOCS_TOOLS := $(PYRAMID_TOOLS)/docs-$(call checksum,e2e/tools/docs.yml)
HELM3 := $(PYRAMID_TOOLS)/helm3-$(call checksum,e2e/tools/helm3.yml)
LINTERS := $(PYRAMID_TOOLS)/linters-$(call checksum,e2e/tools/linters.yml)
POSTGRESQL := $(POSTGRESQL_VERSIONS:%=$(PYRAMID_TOOLS)/postgresql-%)
NODEJS := $(PYRAMID_TOOLS)/nodejs-$(call checksum,e2e/tools/nodejs.yml)
ETCD := $(PYRAMID_TOOLS)/etcd-$(call checksum,e2e/tools/etcd/*)/etcd
BENTHOS := $(PYRAMID_TOOLS)/benthos-$(call checksum,e2e/tools/benthos/*)/benthos
COREDNS := $(PYRAMID_TOOLS)/coredns-$(call checksum,e2e/tools/coredns/*)/coredns
KUBE_ROUTER := $(PYRAMID_TOOLS)/kube-router-$(call checksum,e2e/tools/kube-router/*)/kube-router
PYTHON := $(PYRAMID_TOOLS)/python-$(call checksum,$(REQUIREMENTS))
PYTHON_CLIENTS := $(PYRAMID_TOOLS)/python-clients-$(call checksum,e2e/tests/clients/requirements.txt)
PYTHON_ORMS := $(PYRAMID_TOOLS)/python-orms-$(call checksum,e2e/tests/databases/requirements.txt)
NODE_CLIENTS := $(PYRAMID_TOOLS)/node-clients-$(call checksum,e2e/tests/clients/package.json)
CLOUDEVENTS_CONFORMANCE := $(PYRAMID_TOOLS)/cloudevents-conformance-$(CLOUDEVENTS_CONFORMANCE_COMMIT)
KAFKA := $(PYRAMID_TOOLS)/kafka-$(KAFKA_VERSION)
KAFKA_TOOLS := $(PYRAMID_TOOLS)/kafka-tools-$(KAFKA_VERSION)
DEBEZIUM := $(PYRAMID_TOOLS)/debezium-$(DEBEZIUM_VERSION)
KAFKAJS := $(PYRAMID_TOOLS)/kafkajs-$(KAFKAJS_VERSION)
FLYWAY := $(PYRAMID_TOOLS)/flyway-$(FLYWAY_VERSION)
GOOSE := $(PYRAMID_TOOLS)/goose-$(GOOSE_VERSION)/goose
PRISMA := $(PYRAMID_TOOLS)/prisma-$(PRISMA_VERSION)
SPRING := $(PYRAMID_TOOLS)/spring-$(call checksum,e2e/tools/spring/pom.xml)
EXPRESS := $(PYRAMID_TOOLS)/express-$(EXPRESS_VERSION)-$(NODE_POSTGRES_VERSION)
NATS_SERVER := $(PYRAMID_TOOLS)/nats-$(NATS_VERSION)/nats-server
PROMETHEUS := $(PYRAMID_TOOLS)/prometheus-$(PROMETHEUS_MODULE_VERSION)
TS_PROTO := $(PYRAMID_TOOLS)/ts-proto-$(TS_PROTO_VERSION)
STORES := $(PYRAMID_TOOLS)/stores-$(call checksum,e2e/tools/stores.yml)
AZURITE := $(PYRAMID_TOOLS)/azurite-$(AZURITE_VERSION)
FAKE_GCS := $(PYRAMID_TOOLS)/fake-gcs-$(FAKE_GCS_VERSION)/fake-gcs-server
WEED := $(CONDA)/bin/weed
SYFT := $(PYRAMID_TOOLS)/syft-$(SYFT_VERSION)
ZIGBUILD := $(PYRAMID_TOOLS)/zigbuild-$(ZIGBUILD_VERSION)-$(ZIG_VERSION)

link = @mkdir -p .tools && ln -sfn $(1) .tools/
require = @command -v $(1) >/dev/null || { echo "$(1) is missing: $(2)" >&2; exit 1; }
require_go = $(call require,go,install Go 1.26 from https://go.dev/doc/install)
require_maven = $(call require,mvn,install Maven and Java 17 or later (on Debian: apt-get install maven))
cross_build = PATH="$(ZIGBUILD)/bin:$$PATH" $(CARGO) zigbuild
comma := ,
space := $() $()
GO_FLAGS := -trimpath -ldflags "-s -w"

.PHONY: tools api-tools cluster-tools cluster-packages migration-tools monitoring-tools stores-tools

##@ Tools (the targets above install what they need)

tools: $(CONDA)/installed ## install SeaweedFS, Kubernetes, helm and the linters from conda-forge
	$(call link,$(CONDA)/bin/*)

api-tools: tools $(ETCD) $(HELM3)/installed ## also install etcd and Helm 3, for tests with an API server
	$(call link,$(ETCD))
	@ln -sfn $(HELM3)/bin .tools/helm3

cluster-tools: cluster-packages api-tools $(COREDNS) $(KUBE_ROUTER) ## also build CoreDNS and kube-router, for the local cluster
	$(call link,$(COREDNS) $(KUBE_ROUTER))

migration-tools: $(PYTHON_ORMS) $(FLYWAY) $(GOOSE) $(PRISMA) $(SPRING) $(EXPRESS)
	$(call link,$(GOOSE))
	@ln -sfn $(PYTHON_ORMS) .tools/python-orms
	@ln -sfn $(FLYWAY) .tools/flyway
	@ln -sfn $(PRISMA) .tools/prisma
	@ln -sfn $(SPRING) .tools/spring
	@ln -sfn $(EXPRESS) .tools/express

monitoring-tools: api-tools $(PROMETHEUS)
	$(call link,$(PROMETHEUS)/*)

stores-tools: $(STORES)/installed $(AZURITE) $(FAKE_GCS)
	$(call link,$(STORES)/bin/minio $(STORES)/bin/garage $(AZURITE)/node_modules/.bin/azurite-blob $(FAKE_GCS))

cluster-packages:
	@missing=; for need in containerd runc ip=iproute2 iptables ipset conntrack buildah; do \
		command -v $${need%=*} >/dev/null || missing="$$missing $${need#*=}"; done; \
	[ -e /usr/lib/cni/bridge ] || [ -e /opt/cni/bin/bridge ] || \
		missing="$$missing containernetworking-plugins"; \
	[ -z "$$missing" ] || { \
		echo "programs are missing; on Debian: apt-get install --no-install-recommends$$missing" >&2; \
		exit 1; }

# An environment cannot be renamed, so a marker shows that it is complete. The other rules rename
# their result, so that an interrupted installation never looks complete.
$(CONDA)/installed: ENVIRONMENT := environment.yml
$(STORES)/installed: ENVIRONMENT := stores.yml
$(DOCS_TOOLS)/installed: ENVIRONMENT := docs.yml
$(HELM3)/installed: ENVIRONMENT := helm3.yml
$(LINTERS)/installed: ENVIRONMENT := linters.yml
$(NODEJS)/installed: ENVIRONMENT := nodejs.yml
$(CONDA)/installed $(STORES)/installed $(DOCS_TOOLS)/installed $(HELM3)/installed $(LINTERS)/installed $(NODEJS)/installed:
	$(call require,micromamba,the tools come from conda-forge. Install micromamba$(comma) a single program \
		(brew install micromamba$(comma) or see https://mamba.readthedocs.io). make demo and make check do not need it)
	rm -rf $(@D)
	micromamba create --yes --quiet --override-channels --channel conda-forge \
		--prefix $(@D) --file e2e/tools/$(ENVIRONMENT)
	touch $@

# Only a release needs syft, so it has its own environment.
$(SYFT)/installed:
	$(call require,micromamba,syft comes from conda-forge. See https://mamba.readthedocs.io)
	rm -rf $(SYFT)
	micromamba create --yes --quiet --override-channels --channel conda-forge --prefix $(SYFT) syft=$(SYFT_VERSION)
	touch $@

$(PYRAMID_TOOLS)/postgresql-%/installed:
	$(call require,micromamba,PostgreSQL comes from conda-forge. See https://mamba.readthedocs.io)
	rm -rf $(@D)
	micromamba create --yes --quiet --override-channels --channel conda-forge --prefix $(@D) postgresql=$*
	touch $@

$(ETCD): PACKAGE := go.etcd.io/etcd/server/v3
$(BENTHOS) $(COREDNS) $(KUBE_ROUTER): PACKAGE := .
$(BENTHOS) $(ETCD) $(COREDNS) $(KUBE_ROUTER):
	$(require_go)
	CGO_ENABLED=0 go build -C e2e/tools/$(@F) $(GO_FLAGS) -o $@.part $(PACKAGE)
	mv $@.part $@

$(NATS_SERVER):
	$(require_go)
	rm -rf $(@D) $(@D).part
	CGO_ENABLED=0 GOBIN=$(@D).part go install $(GO_FLAGS) github.com/nats-io/nats-server/v2@v$(NATS_VERSION)
	mv $(@D).part $(@D)

$(KAFKA): POM := pom.xml
$(KAFKA_TOOLS): POM := tools.xml
$(DEBEZIUM): POM := debezium.xml
$(KAFKA) $(KAFKA_TOOLS) $(DEBEZIUM):
	$(require_maven)
	rm -rf $@.part
	mvn --batch-mode --quiet --file e2e/tools/kafka/$(POM) -Dkafka.version=$(KAFKA_VERSION) -Ddebezium.version=$(DEBEZIUM_VERSION) \
		org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies -DoutputDirectory=$@.part
	mv $@.part $@

$(FLYWAY): PROJECT := --file e2e/tools/flyway/pom.xml -Dflyway.version=$(FLYWAY_VERSION)
$(SPRING): PROJECT := --file e2e/tools/spring/pom.xml
$(FLYWAY) $(SPRING):
	$(require_maven)
	rm -rf $@.part
	mvn --batch-mode --quiet $(PROJECT) \
		org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies -DoutputDirectory=$@.part
	mv $@.part $@

# The tags leave out the drivers of other databases.
$(GOOSE):
	$(require_go)
	rm -rf $(@D) $(@D).part
	CGO_ENABLED=0 GOBIN=$(@D).part go install $(GO_FLAGS) \
		-tags 'no_azuresql no_clickhouse no_libsql no_mssql no_mysql no_sqlite3 no_vertica no_ydb' \
		github.com/pressly/goose/v3/cmd/goose@v$(GOOSE_VERSION)
	mv $(@D).part $(@D)

$(FAKE_GCS):
	$(require_go)
	rm -rf $(@D) $(@D).part
	CGO_ENABLED=0 GOBIN=$(@D).part go install $(GO_FLAGS) github.com/fsouza/fake-gcs-server@v$(FAKE_GCS_VERSION)
	mv $(@D).part $(@D)

$(AZURITE): PACKAGE := azurite@$(AZURITE_VERSION)
$(KAFKAJS): PACKAGE := kafkajs@$(KAFKAJS_VERSION)
$(PRISMA): PACKAGE := prisma@$(PRISMA_VERSION) @prisma/adapter-pg@$(PRISMA_VERSION)
$(EXPRESS): PACKAGE := express@$(EXPRESS_VERSION) pg@$(NODE_POSTGRES_VERSION)
$(AZURITE) $(KAFKAJS) $(PRISMA) $(EXPRESS):
	$(call require,npm,install Node.js from https://nodejs.org)
	rm -rf $@.part
	npm install --silent --no-audit --no-fund --ignore-scripts --prefix $@.part $(PACKAGE)
	mv $@.part $@

# The tests need neither the web UI nor service discovery.
$(PROMETHEUS):
	$(require_go)
	rm -rf $@.part
	CGO_ENABLED=0 GOBIN=$@.part go install $(GO_FLAGS) -tags remove_all_sd \
		$(patsubst %,github.com/prometheus/prometheus/cmd/%@v$(PROMETHEUS_MODULE_VERSION),prometheus promtool)
	mv $@.part $@

$(TS_PROTO):
	$(call require,npm,install Node.js from https://nodejs.org)
	rm -rf $@.part
	npm install --silent --no-audit --no-fund --prefix $@.part ts-proto@$(TS_PROTO_VERSION)
	mv $@.part $@

$(NODE_CLIENTS):
	$(call require,npm,install Node.js from https://nodejs.org)
	rm -rf $@.part
	mkdir -p $@.part
	cp e2e/tests/clients/package.json $@.part
	npm install --silent --no-audit --no-fund --ignore-scripts --prefix $@.part
	mv $@.part $@

$(CLOUDEVENTS_CONFORMANCE):
	rm -rf $@.part
	git clone --quiet --no-checkout $(CLOUDEVENTS_CONFORMANCE_URL) $@.part
	git -C $@.part checkout --quiet $(CLOUDEVENTS_CONFORMANCE_COMMIT) -- format/json features
	mv $@.part $@

# The virtual environments of the Python examples, the HTTP clients, the ORMs and the cross compiler.
$(PYTHON): PIP_PACKAGES := $(REQUIREMENTS:%=--requirement %)
$(PYTHON_CLIENTS): PIP_PACKAGES := --requirement e2e/tests/clients/requirements.txt
$(PYTHON_ORMS): PIP_PACKAGES := --requirement e2e/tests/databases/requirements.txt
$(ZIGBUILD): PIP_PACKAGES := cargo-zigbuild==$(ZIGBUILD_VERSION) ziglang==$(ZIG_VERSION)
$(PYTHON) $(PYTHON_CLIENTS) $(PYTHON_ORMS) $(ZIGBUILD):
	@python3 -m pip --version >/dev/null 2>&1 || { \
		echo "python3 with pip is missing (on Debian: apt-get install python3-pip)" >&2; exit 1; }
	rm -rf $@.part
	python3 -m venv --without-pip $@.part
	PIP_PYTHON=$@.part/bin/python python3 -m pip install --quiet --disable-pip-version-check \
		--root-user-action ignore $(PIP_PACKAGES)
	mv $@.part $@
