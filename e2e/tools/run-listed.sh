#!/usr/bin/env bash
# Runs the tests that a file lists by their full names.
# Usage: run-listed.sh FILE cargo test ARGUMENT...
set -euo pipefail
file=$1
shift
mapfile -t names < <(grep -vE '^(#|$)' "$file")

# Cargo would succeed without running a test that was renamed or removed.
known=$("$@" --quiet -- --list)
for name in "${names[@]}"; do
    if ! grep -qxF "$name: test" <<<"$known"; then
        echo "no test is named $name; update $file" >&2
        exit 1
    fi
done
exec "$@" -- --exact --include-ignored --test-threads=3 "${names[@]}"
