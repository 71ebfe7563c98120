#!/usr/bin/env bash
# Cargo runner for `make check`. It gives a test binary the same environment on every machine. Unless CI
# is set, it skips a binary that has passed before if none of its inputs has changed. Cargo passes the
# binary and its arguments.
set -euo pipefail
program=$1
root=$(cd "$(dirname "$0")/../.." && pwd)
# Tests run in parallel, and macOS allows a process only 256 open files by default.
ulimit -Sn 4096 2>/dev/null || true
umask 022

# The code under test reads proxy variables, PYRAMID_* and cloud credentials, and files such as
# ~/.kube/config. Only the settings of the toolchain and of the tests themselves are passed on.
export CARGO_HOME=${CARGO_HOME:-${HOME:-}/.cargo} RUSTUP_HOME=${RUSTUP_HOME:-${HOME:-}/.rustup}
export HOME=/nonexistent
for name in $(compgen -e); do
    case $name in
    CI | HOME | PATH | TMPDIR | *LIBRARY_PATH | CARGO* | RUST*) ;;
    PROPTEST_RNG_SEED | PYRAMID_HISTORIES | PYRAMID_WORKLOADS | PYRAMID_WRITE_DOCS | UPDATE_GENERATED) ;;
    *) export -n "${name?}" ;;
    esac
done
[ -z "${CI:-}" ] || exec "$@"

# The fingerprint covers the arguments, the settings, the size and time of the binaries, and the
# content of the files that a test may read. Only the repository tests read all Rust sources and
# the documentation. Another test reads only the pages whose relative paths are in its binary.
state() {
    printf '%s\n' "$@"
    env | grep -E '^(PROPTEST|PYRAMID|UPDATE)_' | sort || true
    local file unread=(! -name '*.rs' ! -path "$root/docs/*.md" ! -path "$root/README.md"
        ! -path "$root/CONTRIBUTING.md")
    [[ ${program##*/} != repo-* ]] || unread=(-name '*')
    for file in "$program" "${program%/*/*}/${CARGO_PKG_NAME:-}"; do
        # The second form is that of macOS and the BSDs.
        [ ! -f "$file" ] || stat -c '%s %y' "$file" 2>/dev/null || stat -f '%z %Fm' "$file"
    done
    { LC_ALL=C grep -aoE '\.\./docs/[a-z0-9/-]+\.md' "$program" || true; } | while read -r file; do
        cksum "$root/${file#../}"
    done
    find "$root" \( -name .git -o -name .tools -o -name .pyramid -o -name .cluster -o -name target \
        -o -name node_modules -o -name venv \) -prune -o -type l -print -o -type f "${unread[@]}" -exec cksum {} + | sort
}

# The fingerprint is taken before the run, so changes during the run are tested next time.
# If it cannot be taken, the test runs.
now=$(state "$@" 2>/dev/null | cksum) || exec "$@"
if [ "$now" = "$(cat "$program.passed" 2>/dev/null)" ]; then
    echo "unchanged since it passed"
    exit
fi
"$@"
echo "$now" >"$program.passed"
