name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

# In a release, github.workflow would name the caller's group.
concurrency:
  group: nightly-${{ github.ref }}

env:
  CARGO_TERM_COLOR: always
  # By default, .ci/run keeps the tools outside of the checkout, where the cache would miss them.
  PYRAMID_TOOLS: ${{ github.workspace }}/.tools
  # Each run draws new cases for the generated tests, and a rerun repeats them.
  PROPTEST_RNG_SEED: ${{ github.run_id }}

jobs:
  suite:
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.minutes }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - {id: ci, command: .ci/run, minutes: 120, tools: true, root: true}
          - {id: test, command: make test, minutes: 120, tools: true, root: true}
          - {id: cluster, command: make cluster-test, minutes: 180, tools: true, root: true}
          - {id: upgrade, command: make upgrade-test, minutes: 120, tools: true, root: true}
          - {id: release, command: make release-test, minutes: 150, tools: true, root: true}
          - {id: install, command: make install-test, minutes: 150, tools: true, root: true}
          - {id: torture, command: make torture, minutes: 180, tools: true, root: true}
          - {id: monitoring, command: make monitoring-test, minutes: 60, tools: true}
          - {id: stores, command: make stores-test, minutes: 60, tools: true}
          - {id: clients, command: make clients-test, minutes: 60, tools: true, root: true}
          - {id: kafka, command: make kafka-test, minutes: 60, tools: true, root: true}
          - {id: databases, command: make databases-test, minutes: 180, tools: true, root: true}
          - {id: released, command: make released-test, minutes: 90, tools: true, root: true}
          # Each run has its own 10,000 seeds to choose from, and a rerun repeats them.
          - {id: sim, command: "make sim FROM=${{ github.run_number }}0001", minutes: 240}
          - {id: fuzz, command: make fuzz, minutes: 75}
          - {id: canaries, command: make canaries, minutes: 75}
          - {id: instructions, command: make bench-instructions, minutes: 90, tools: true}
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
          fetch-depth: ${{ (matrix.id == 'upgrade' || matrix.id == 'released') && '0' || '1' }}
      - name: Find the previous release that is not a candidate, or this commit if there is none
        if: matrix.id == 'upgrade'
        run: echo "FROM=$(git describe --tags --match 'v*' --exclude '*-rc.*' --exclude "$GITHUB_REF_NAME" --abbrev=0 --always)" >>"$GITHUB_ENV"
      - name: Free disk space for builds, images and volumes
        if: matrix.root
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: rustup toolchain install
      # The suites have almost the same dependencies, so one job saves them for all.
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
        with:
          shared-key: nightly
          save-if: ${{ matrix.id == 'test' }}
          cache-on-failure: true
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
        if: matrix.tools
        with:
          init-shell: none
      - uses: actions/setup-go@924ae3a1cded613372ab5595356fb5720e22ba16 # v6.5.0
        if: matrix.tools
        with:
          go-version: "1.26"
          # The programs that Go builds are cached with the other tools.
          cache: false
      - uses: actions/setup-node@249970729cb0ef3589644e2896645e5dc5ba9c38 # v6.5.0
        if: matrix.id == 'test' || matrix.id == 'stores'
        with:
          node-version: 24
      - uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        if: matrix.tools
        with:
          path: .tools
          key: tools-${{ matrix.id }}-${{ hashFiles('e2e/tools/tools.mk', 'e2e/tools/*.yml', 'e2e/tools/*/go.*', 'e2e/tools/*/*.go', 'docs/examples/*/requirements.txt') }}
      - name: Install faketime
        if: matrix.id == 'test' || matrix.id == 'sim' || matrix.id == 'canaries'
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends faketime
      - name: Install PostgreSQL
        if: matrix.id == 'test' || matrix.id == 'torture' || matrix.id == 'cluster' || matrix.id == 'upgrade' || matrix.id == 'released'
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends postgresql
      - name: Install kcat and PostgreSQL
        if: matrix.id == 'kafka'
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends kcat postgresql
      - name: Install ClickHouse
        if: matrix.id == 'clients'
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends clickhouse-server
      - name: Install PgBouncer, MariaDB, Rails and Laravel
        if: matrix.id == 'databases'
        run: >-
          sudo apt-get update && sudo apt-get install --yes --no-install-recommends
          pgbouncer mariadb-server-core mariadb-client iproute2 nftables openssl jq
          ruby-rails ruby-pg puma php-cli php-pgsql php-laravel-framework
      - name: Install Chromium, HAProxy and SQLite
        if: matrix.id == 'test'
        run: sudo apt-get install --yes --no-install-recommends chromium haproxy sqlite3
      - name: Install the packages of the local cluster
        if: matrix.id == 'cluster' || matrix.id == 'upgrade' || matrix.id == 'release'
        run: >-
          sudo apt-get update && sudo apt-get install --yes --no-install-recommends
          buildah containerd runc containernetworking-plugins iproute2 iptables ipset conntrack curl
      - name: Install the registry and the C compiler for static programs
        if: matrix.id == 'release' || matrix.id == 'install'
        run: sudo apt-get install --yes --no-install-recommends docker-registry musl-tools
      - name: Install Valgrind and the C compiler for static programs
        if: matrix.id == 'instructions'
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends valgrind musl-tools
      - name: Run the suite
        if: ${{ !matrix.root }}
        run: ${{ matrix.command }}
      # Root uses the toolchains of the runner's user.
      - name: Run the suite as root
        if: matrix.root
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" ${{ matrix.command }}
      - name: Make the files of root readable for the caches
        if: always() && matrix.root
        run: sudo chown --recursive "$USER" "$GITHUB_WORKSPACE" "$HOME/.cargo"
      - name: Keep the logs and crashing inputs
        if: failure() && (matrix.id == 'fuzz' || matrix.id == 'canaries')
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: ${{ matrix.id }}
          path: target/${{ matrix.id }}
          retention-days: 14

  audit:
    name: make audit
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
        with:
          init-shell: none
      - run: make audit
