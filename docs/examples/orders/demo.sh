#!/usr/bin/env bash
# Follows a file of orders through Pyramid: it is appended, sealed and encrypted into the object
# store, pushed into an application's table exactly once, and replayed after the table is lost.
# `make demo` builds both programs first. Exits with 0 only if the table matches the file.
set -euo pipefail

here="$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)"
programs="${PROGRAMS:-${CARGO_TARGET_DIR:-$here/../../../target}/debug}"
for program in pyramid orders; do
    [[ -x "$programs/$program" ]] || { echo "build $program first: make demo" >&2; exit 1; }
done
pyramid="$(cd "$programs" && pwd)/pyramid" orders="$(cd "$programs" && pwd)/orders"
file="$here/orders.jsonl" marker="jasmine tea" repeat=10 wait_seconds=600

work="$(mktemp -d)"
application='' dev=''
stop() {
    trap - EXIT INT TERM
    [[ -z "$application" ]] || kill -9 "$application" 2>/dev/null || true
    [[ -z "$dev" ]] || { kill "$dev" && wait "$dev"; } 2>/dev/null || true
    rm -rf "$work"
}
trap stop EXIT
trap 'exit 130' INT TERM
cd "$work"
# Ignore the caller's settings, so that commands only reach the processes started here.
unset "${!PYRAMID_@}"
export PYRAMID_DATA_DIR="$work/data"

bold='' plain_text=''
[[ ! -t 1 ]] || bold=$'\033[1m' plain_text=$'\033[0m'
step() { printf '\n%s%s%s\n' "$bold" "$*" "$plain_text"; }
fail() { printf '\nthe demo failed: %s\n' "$*" >&2; cat "$work"/*.log >&2; exit 1; }
milliseconds() { local now=${EPOCHREALTIME/[.,]/}; echo $((now / 1000)); }
# Prints the first numeric field with this name in a line of JSON.
number() { grep -o "\"$1\":[0-9]*" | head -n 1 | cut -d : -f 2; }
rows() { "$orders" --database orders.db --print | wc -l; }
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
next_offset() { "$pyramid" stream info orders --output json | number next_offset; }
start_application() { # LISTEN
    "$orders" --listen "$1" --database orders.db >application.out 2>>application.log &
    application=$!
    until_true "starting the application" grep -qs listening application.out
}
kill_application() {
    kill -9 "$application"
    wait "$application" 2>/dev/null || true
    application=''
}

for ((n = 0; n < repeat; n++)); do cat "$file"; done >expected
total=$(wc -l <expected)

step "1. Start an application with an empty SQLite table, a Writer and a pusher"
start_application 127.0.0.1:0
address="$(sed -n 's/listening on //p' application.out)"
"$pyramid" dev --listen 127.0.0.1:0 --admin-listen 127.0.0.1:0 --local-listen 127.0.0.1:0 \
    --subscribe "orders=${address##*:}" --chunk-bytes 1048576 >dev.out 2>dev.log &
dev=$!
until_true "starting pyramid dev" grep -qs ready dev.out
sed -n '3,8p' dev.out

step "2. Append $total orders, and kill -9 the application while pushes are in flight"
for ((n = 0; n < repeat; n++)); do
    # Pause the application, so that a push is guaranteed to be in flight when it is killed.
    ((n != repeat / 2)) || kill -STOP "$application"
    "$pyramid" stream append orders --file "$file" --jsonl
    if ((n == repeat / 2)); then
        appended=$(next_offset)
        kill_application
        (($(rows) < appended)) || fail "no push was in flight when the application was killed"
        echo "killed the application: $appended orders appended, $(rows) in its table; restarting it"
        start_application "$address"
    fi
done
start=$(milliseconds)
until_true "delivering all orders" has_all
echo "the table has all $(rows) orders, $(($(milliseconds) - start)) ms after the last append"
cmp expected <("$orders" --database orders.db --print) || fail "the table differs from the file"

step "3. Seal the remaining records, and check that the object store holds only encrypted chunks"
"$pyramid" stream seal orders --wait
mapfile -t chunks < <(find data/objects -name '*.pyc')
info="$("$pyramid" stream info orders --output json)"
[[ "$(number live_bytes <<<"$info")" -eq 0 && "$(number chunk_count <<<"$info")" -eq ${#chunks[@]} ]] ||
    fail "some records are not in chunks: $info"
plain=$(wc -c <expected) stored=$(number chunk_bytes <<<"$info")
echo "${#chunks[@]} chunks, $stored bytes for $plain bytes of orders"
echo "\"$marker\": $(grep -c "$marker" expected) lines of the file," \
    "$(grep -rla "$marker" data/objects | wc -l) objects in the store"
! grep -rqa "$marker" data/objects || fail "the object store contains an unencrypted record"
"$pyramid" chunk inspect "${chunks[0]}" --kek-file data/kek | tail -n 1

step "4. Kill the application, delete its database, and restart it"
kill_application
rm -f orders.db*
start=$(milliseconds)
start_application "$address"
until_true "replaying the chunks" has_all
took=$(($(milliseconds) - start))
echo "caught up from the chunks: $total orders in $took ms, $((total * 1000 / took)) orders/s"

step "5. Compare the table with the file"
cmp expected <("$orders" --database orders.db --print) || fail "the table differs from the file"
echo "equal: $(rows) orders, $plain bytes, each exactly once and in order"
