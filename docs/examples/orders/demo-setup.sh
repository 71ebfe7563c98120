# shellcheck shell=bash
# Sourced by demo.sh and demo-ha.sh. Changes to a temporary directory, defines their shared
# functions, and stops their processes on exit. All three also run on macOS, with bash 3.2 and BSD tools.
set -euo pipefail
export LC_ALL=C

here="$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)"
programs="${PROGRAMS:-${CARGO_TARGET_DIR:-$here/../../../target}/debug}"
for program in pyramid orders; do
    [[ -x "$programs/$program" ]] || { echo "build $program first: make demo" >&2; exit 1; }
done
pyramid="$(cd "$programs" && pwd)/pyramid" orders="$(cd "$programs" && pwd)/orders"
file="$here/orders.jsonl" wait_seconds=600

work="$(mktemp -d)"
application='' dev='' producer=''
stop() {
    trap - EXIT INT TERM
    [[ -z "$application" ]] || kill -9 "$application" 2>/dev/null || true
    [[ -z "$producer" ]] || kill -9 "$producer" 2>/dev/null || true
    [[ -z "$dev" ]] || { kill "$dev" && wait "$dev"; } 2>/dev/null || true
    rm -rf "$work"
}
trap stop EXIT
trap 'exit 130' INT TERM
cd "$work"
# Ignore the caller's settings, so that commands only reach the processes started here.
for name in ${!PYRAMID_*}; do unset "$name"; done
export PYRAMID_DATA_DIR="$work/data"

bold='' plain_text=''
[[ ! -t 1 ]] || bold=$'\033[1m' plain_text=$'\033[0m'
step() { printf '\n%s%s%s\n' "$bold" "$*" "$plain_text"; }
fail() { printf '\nthe demo failed: %s\n' "$*" >&2; cat "$work"/*.log >&2; exit 1; }
# timed COMMAND...: runs the command, and sets `took` to its duration in milliseconds.
timed() {
    local TIMEFORMAT=%3R
    { time "$@" 2>&4; } 4>&2 2>duration
    took=$((10#$(tail -n 1 duration | tr -d .)))
}
# The wc of macOS pads its result with spaces.
count() { wc "$1" | tr -d ' '; }
# Prints the first numeric field with this name in a line of JSON.
number() { grep -o "\"$1\":[0-9]*" | head -n 1 | cut -d : -f 2; }
rows() { "$orders" --database orders.db --print | count -l; }
# until_true WHAT COMMAND...: waits for the command to succeed.
until_true() {
    local what="$1" end=$((SECONDS + wait_seconds))
    shift
    until "$@"; do
        ((SECONDS < end)) || fail "$what took more than $wait_seconds s"
        sleep 0.2
    done
}
has_all() { [[ "$(rows)" -eq "$total" ]]; }
start_application() { # LISTEN
    "$orders" --listen "$1" --database orders.db >application.out 2>>application.log &
    application=$!
    until_true "starting the application" grep -qs listening application.out
}
# start_pyramid FLAG...: starts the application, and `pyramid dev` with a subscription for it.
start_pyramid() {
    start_application 127.0.0.1:0
    address="$(sed -n 's/listening on //p' application.out)"
    "$pyramid" dev --listen 127.0.0.1:0 --admin-listen 127.0.0.1:0 --local-listen 127.0.0.1:0 \
        --subscribe "orders=${address##*:}" "$@" >dev.out 2>dev.log &
    dev=$!
    until_true "starting pyramid dev" is_ready
}
is_ready() {
    kill -0 "$dev" 2>/dev/null || fail "pyramid dev exited"
    grep -qs ready dev.out
}
compare_table() {
    cmp expected <("$orders" --database orders.db --print) || fail "the table differs from the file"
}
