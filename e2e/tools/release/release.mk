# Builds and publishes a release. The top-level Makefile includes this file, and docs/internals/releasing.md
# describes the variables.

ARCHS := amd64 arm64
OUT := target/publish
RELEASE = OUT="$(OUT)" REGISTRY="$(REGISTRY)" PLAIN_HTTP="$(PLAIN_HTTP)" TAG="$(TAG)" \
	DOWNLOAD_URL="$(DOWNLOAD_URL)" e2e/tools/release/release.sh

.PHONY: freeze release release-check release-linux release-macos release-files release-push release-docs release-test install-test demo-arm64

##@ Release (see docs/internals/releasing.md)

# The checks come first, because the build takes up to an hour.
release: release-check tools $(SYFT)/installed ## build the images for ARCHS and the chart, and push them to REGISTRY
	$(call require,buildah,on Debian: apt-get install buildah)
	rm -rf $(OUT)/images $(OUT)/files
	for arch in $(ARCHS); do $(MAKE) release-linux ARCH=$$arch || exit 1; done
	$(MAKE) release-files
	$(MAKE) release-push

freeze: build tools $(PYTHON) ## record this version's interfaces, which `make lint` then protects from breaking changes
	$(PYTHON)/bin/python -B e2e/tools/compatibility/check.py --freeze

release-check: ## check REGISTRY, and that TAG is the version of Cargo.toml and the chart, or a candidate for it
	@$(RELEASE) check

release-linux: ## build the images and the CLI archive for ARCH, and start their programs if this machine can
	$(if $(PREBUILT),,$(RELEASE) with_version $(MAKE) programs)
	PROFILE=$(PROFILE) e2e/tools/cluster/images.sh $(or $(PREBUILT),$(DIST)) $(OUT)/images/$(ARCH) $(IMAGES)
	$(RELEASE) cli $(or $(PREBUILT),$(DIST)) linux-$(ARCH)
	$(if $(filter $(HOST_ARCH),$(ARCH)),$(RELEASE) start $(ARCH) $(if $(PREBUILT),prebuilt))

release-macos: ## build the CLI archive for ARCH; needs macOS
	$(call add_target,$(CPU)-apple-darwin)
	$(RELEASE) with_version $(CARGO) build --profile $(PROFILE) --locked -p pyramid --target $(CPU)-apple-darwin
	$(RELEASE) cli $(TARGET)/$(CPU)-apple-darwin/$(PROFILE_DIR) darwin-$(ARCH)

release-files: tools $(SYFT)/installed ## package the chart for REGISTRY, and write the CRDs, the SBOM, the quickstart and the checksums
	$(RELEASE) chart
	$(RELEASE) crds
	$(RELEASE) sbom $(SYFT)/bin/syft
	$(if $(DOWNLOAD_URL),$(RELEASE) quickstart)
	$(RELEASE) checksums

release-push: tools ## push the images for ARCHS and the chart to REGISTRY
	$(RELEASE) push "$(ARCHS)" "$(IMAGES)"

release-docs: ## make the README and the guides install TAG from REGISTRY and DOWNLOAD_URL
	$(RELEASE) docs

# The builds are not prerequisites, so that a missing tool is reported before them. The launcher of the
# cluster always comes from the debug build.
release-test: cluster-tools ## release the optimised programs, or those in PREBUILT, as a candidate to a local registry, and run its quickstart on the local cluster
	$(call require,docker-registry,on Debian: apt-get install docker-registry)
	$(MAKE) $(if $(PREBUILT),,programs) build
	MAKE="$(MAKE)" e2e/tools/release/install-test.sh $(or $(PREBUILT),$(DIST)) $(HOST_ARCH) $(TARGET)/debug/pyramid-cluster

# INSTALL_FLAGS=--debug shortens the build of `cargo install`.
install-test: PROGRAMS := pyramid
install-test: $(if $(PREBUILT),,programs) build examples ## install the CLI with `cargo install --git` and from a release's archive, and run the tutorial with each
	CARGO="$(CARGO)" e2e/tools/release/install-cli.sh $(abspath $(TARGET))/installed $(or $(PREBUILT),$(DIST)) $(INSTALL_FLAGS)
	$(CARGO) test --workspace --locked --test process -- --ignored installed_cli_runs_the_tutorial

demo-arm64: $(ZIGBUILD) ## build the demo for arm64, and run it under qemu
	$(call require,qemu-aarch64,on Debian: apt-get install qemu-user)
	$(call add_target,aarch64-unknown-linux-musl)
	CARGO_PROFILE_DEV_DEBUG=false $(cross_build) --locked -p pyramid -p orders --no-default-features \
		--target aarch64-unknown-linux-musl
	e2e/tools/release/qemu-demo.sh $(TARGET)/aarch64-unknown-linux-musl/debug
