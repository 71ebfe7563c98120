#!/usr/bin/env bash
# Builds a commit for `make upgrade-test`, unless an earlier run has built it. OUTPUT gets its debug
# images, its CLI, its chart and its Kubernetes examples.
# Usage: revision.sh COMMIT TARGET OUTPUT, in the root of the checkout. TARGET is the checkout's target
# directory, which is only read.
set -euo pipefail
commit=$1
target=$2
output=$3
cargo=${CARGO:-cargo}

if [ -d "$output" ]; then
    echo "$commit is already built; remove $output to build it again"
    exit
fi

# The source must be outside of the checkout. Below it, cargo would merge the configurations of both,
# and compile all dependencies again with doubled flags.
source_dir=$(mktemp -d)
mkdir -p "$(dirname "$output")"
scratch=$(realpath "$(mktemp -d "$output.XXXXXX")")
trap 'rm -rf "$source_dir" "$scratch"' EXIT
git archive "$commit" | tar --extract --touch --directory "$source_dir"

# In a shared target directory, the workspace crates of both builds would have the same names, and cargo
# would tell them apart only by time. The commit therefore gets its own, with a copy of the dependencies.
mkdir -p "$scratch/target/debug" "$scratch/output"
(
    cd "$target/debug"
    find .fingerprint build deps -mindepth 1 -maxdepth 1 \( ! -path 'deps/*' -o -name 'lib*' \) \
        ! -name 'pyramid*' ! -name 'libpyramid*' ! -name 'orders*' ! -name 'liborders*' \
        -exec cp --archive --parents --target-directory "$scratch/target/debug" {} +
)

(
    cd "$source_dir"
    # `--examples` builds nothing more. It enables the features that tests enable in `make build`, so that
    # the copied dependencies match.
    CARGO_TARGET_DIR=$scratch/target CARGO_BUILD_BUILD_DIR=$scratch/target CARGO_INCREMENTAL=0 \
        $cargo build --workspace --locked --examples \
        --bin pyramid-operator --bin pyramid-writer --bin pyramid-pusher --bin pyramid --bin orders
    e2e/tools/cluster/images.sh "$scratch/target/debug" "$scratch/output/images" \
        pyramid-operator pyramid-writer pyramid-pusher pyramid-orders
    mv "$scratch/target/debug/pyramid" "$scratch/output/pyramid"
    mv helm/pyramid "$scratch/output/chart"
    mv docs/examples/kubernetes "$scratch/output/examples"
)
mv --no-target-directory "$scratch/output" "$output"
