#!/usr/bin/env bash
# Installs the CLI in the two ways that need no checkout: into DIR/git/bin from the last commit, and into
# DIR/archive/bin from the archive of a release.
# Usage: install-cli.sh DIR PROGRAMS [FLAG...], from the root of the checkout. The archive gets the CLI in
# PROGRAMS, and `cargo install` gets the flags. `make install-test` runs it.
set -euo pipefail
dir=$1
programs=$2
shift 2
repository=$PWD

rm -rf "$dir/git" "$dir/archive"
mkdir -p "$dir/archive/bin"
OUT=$dir/archive e2e/tools/release/release.sh cli "$programs" local
tar -xzf "$dir"/archive/files/pyramid-*-local.tar.gz -C "$dir/archive/bin"

# Cargo must not find the checkout's .cargo/config.toml. The build directory only saves time in the next run.
empty=$(mktemp -d)
trap 'rmdir "$empty"' EXIT
cd "$empty"
"${CARGO:-cargo}" install --locked --git "file://$repository" --root "$dir/git" --target-dir "$dir/build" "$@" pyramid
