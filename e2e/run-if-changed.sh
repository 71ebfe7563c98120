#!/usr/bin/env bash
# Cargo runner for `make check`. It skips a test binary that has passed before if none of its inputs
# has changed. Cargo passes the binary and its arguments.
set -euo pipefail
program=$1
root=$(cd "$(dirname "$0")/.." && pwd)

# The fingerprint covers the arguments, the settings, and the size and time of each file. Rust
# sources are already compiled into the binary, but the repository tests also read them.
state() {
    printf '%s\n' "$@"
    env | grep '^PYRAMID_' | sort || true
    local started="${program%/*/*}/${CARGO_PKG_NAME:-}" names=(! -name '*.rs')
    [[ ${program##*/} != repo-* ]] || names=()
    find "$program" "$started" -maxdepth 0 -type f -printf '%p %s %T@\n' 2>/dev/null || true
    find "$root" \( -name .git -o -name .tools -o -name .demo -o -name .pyramid -o -name .cluster \
        -o -name target \) -prune -o -type f "${names[@]}" -printf '%p %s %T@\n' | sort
}

# The fingerprint is taken before the run, so changes during the run are tested next time.
now=$(state "$@" | cksum)
if [ "$now" = "$(cat "$program.passed" 2>/dev/null)" ]; then
    echo "unchanged since it passed"
    exit
fi
"$@"
echo "$now" >"$program.passed"
