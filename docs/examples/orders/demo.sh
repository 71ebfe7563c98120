#!/usr/bin/env bash
# Follows a file of orders through Pyramid: it is appended, sealed and encrypted into the object
# store, pushed into an application's table exactly once, and replayed after the table is lost.
# `make demo` builds both programs first. Exits with 0 only if the table matches the file.
source "$(dirname "${BASH_SOURCE[0]}")/demo-setup.sh"

marker="jasmine tea" repeat=10
next_offset() { "$pyramid" stream info orders --output json | number next_offset; }
kill_application() {
    kill -9 "$application"
    wait "$application" 2>/dev/null || true
    application=''
}

for ((n = 0; n < repeat; n++)); do cat "$file"; done >expected
total=$(count -l <expected)

step "1. Start an application with an empty SQLite table, a Writer and a pusher"
start_pyramid --chunk-bytes 1048576
sed -n '3,8p' dev.out

step "2. Append $total orders, and kill -9 the application while pushes are in flight"
for ((n = 0; n < repeat; n++)); do
    # Pause the application, so that a push is guaranteed to be in flight when it is killed.
    ((n != repeat / 2)) || kill -STOP "$application"
    "$pyramid" stream append orders --file "$file" --format jsonl
    if ((n == repeat / 2)); then
        appended=$(next_offset)
        kill_application
        (($(rows) < appended)) || fail "no push was in flight when the application was killed"
        echo "killed the application: $appended orders appended, $(rows) in its table; restarting it"
        start_application "$address"
    fi
done
timed until_true "delivering all orders" has_all
echo "the table has all $(rows) orders, $took ms after the last append"
compare_table

step "3. Seal the remaining records, and check that the object store holds only encrypted chunks"
"$pyramid" stream seal orders --wait
chunks=()
while read -r chunk; do chunks+=("$chunk"); done < <(find data/objects -name '*.chunk')
info="$("$pyramid" stream info orders --output json)"
[[ "$(number unshipped_bytes <<<"$info")" -eq 0 && "$(number chunk_count <<<"$info")" -eq ${#chunks[@]} ]] ||
    fail "some records are not in chunks: $info"
plain=$(count -c <expected) stored=$(number shipped_bytes <<<"$info")
echo "${#chunks[@]} chunks, $stored bytes for $plain bytes of orders"
echo "\"$marker\": $(grep -c "$marker" expected) lines of the file," \
    "$(grep -rla "$marker" data/objects | count -l) objects in the store"
! grep -rqa "$marker" data/objects || fail "the object store contains an unencrypted record"
"$pyramid" chunk inspect "${chunks[0]}" --kek-file data/kek | tail -n 1

step "4. Kill the application, delete its database, and restart it"
kill_application
rm -f orders.db*
start_application "$address"
timed until_true "replaying the chunks" has_all
echo "caught up from the chunks: $total orders in $took ms"

step "5. Compare the table with the file"
compare_table
echo "equal: $(rows) orders, $plain bytes, each exactly once and in order"
