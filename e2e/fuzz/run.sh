#!/usr/bin/env bash
# Fuzzes each decoder for TIME seconds and stops at the first crash.
# Usage: run.sh PROGRAM DIRECTORY TIME [TARGET...]. DIRECTORY keeps the corpus between runs.
set -euo pipefail
program=$(realpath "$1") time=$3
mkdir -p "$2"
dir=$(cd "$2" && pwd)
cd "$(dirname "$0")/../.."

# Each seed corpus is a directory named after its target, in the crate of its decoder.
for corpus in dataplane/*/tests/corpus/* {sidecar,sidecar/kafka,operator}/tests/corpus/*; do
    target=${corpus##*/}
    [[ $# -eq 3 || " ${*:4} " == *" $target "* ]] || continue
    mkdir -p "$dir/$target"
    log=$dir/$target.log
    if ! PYRAMID_FUZZ=$target "$program" "$dir/$target" "$corpus" -max_total_time="$time" \
            -max_len=4096 -timeout=10 -rss_limit_mb=2048 -print_final_stats=1 \
            -artifact_prefix="$dir/$target-" >"$log" 2>&1; then
        tail -n 40 "$log" >&2
        echo "$target crashed on the input named above; after the fix, add that file to $corpus" >&2
        exit 1
    fi
    runs=$(sed -n 's/^stat::number_of_executed_units: *//p' "$log")
    edges=$(sed -n 's/^#.* cov: \([0-9]*\) .*/\1/p' "$log" | tail -n 1)
    printf '%-12s %10s inputs, %6s edges covered\n' "$target" "$runs" "$edges"
done
