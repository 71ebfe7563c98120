# Publishes the version that a tag names. docs/internals/releasing.md lists the variables and secrets.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}

env:
  CARGO_TERM_COLOR: always
  REGISTRY: ${{ vars.REGISTRY }}

jobs:
  check:
    name: make release-check
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: make release-check TAG="$GITHUB_REF_NAME"

  suites:
    needs: check
    uses: ./.github/workflows/nightly.yml

  quickstart:
    needs: check
    uses: ./.github/workflows/quickstart.yml

  # The builds use no cache, so that no other run can influence what is published.
  build:
    name: make release-${{ matrix.system }} ARCH=${{ matrix.arch }}
    needs: check
    runs-on: ${{ matrix.system == 'macos' && 'macos-15' || 'ubuntu-24.04' }}
    timeout-minutes: 120
    # The images and the chart do not need the CLI for macOS.
    continue-on-error: ${{ matrix.system == 'macos' }}
    strategy:
      matrix:
        system: [linux, macos]
        arch: [amd64, arm64]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - name: Install buildah and the C compiler for static programs
        if: matrix.system == 'linux'
        run: sudo apt-get update && sudo apt-get install --yes buildah musl-tools
      - run: make release-${{ matrix.system }} ARCH=${{ matrix.arch }}
      - uses: actions/upload-artifact@v6
        with:
          name: release-${{ matrix.system }}-${{ matrix.arch }}
          path: target/publish
          if-no-files-found: error
          retention-days: 7

  publish:
    name: make release-files release-push
    needs: [build, suites, quickstart]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          pattern: release-*
          path: target/publish
          merge-multiple: true
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: sudo apt-get update && sudo apt-get install --yes buildah
      - run: make release-files
      # The token of the run is sent only to GitHub's own registry.
      - name: Log in to the registry
        env:
          USERNAME: ${{ vars.REGISTRY_USERNAME || github.actor }}
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD || (startsWith(vars.REGISTRY, 'ghcr.io/') && github.token) || '' }}
        run: |
          : "${PASSWORD:?set the secret REGISTRY_PASSWORD of the repository}"
          buildah login --username "$USERNAME" --password-stdin "${REGISTRY%%/*}" <<<"$PASSWORD"
          .tools/helm registry login --username "$USERNAME" --password-stdin "${REGISTRY%%/*}" <<<"$PASSWORD"
      - run: make release-push
      - name: Create the GitHub release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          gh release create "$GITHUB_REF_NAME" target/publish/files/* --verify-tag \
            --prerelease=${{ contains(github.ref_name, '-') }} \
            --notes "The chart is \`oci://$REGISTRY/charts/pyramid\`. See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/docs/reference/changelog.md)."
