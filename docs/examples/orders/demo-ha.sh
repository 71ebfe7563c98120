#!/usr/bin/env bash
# Sends a steady flow of orders through three replicas into an application's table, and kills the
# leader with SIGKILL five times. Then it wipes the leader's disk. The producer and the application
# are never restarted.
# `make demo-ha` builds both programs first. Exits with 0 only if the table matches the file.
source "$(dirname "${BASH_SOURCE[0]}")/demo-setup.sh"

kills=5 orders_per_step=5
lines=()
while IFS= read -r line; do lines+=("$line"); done <"$file"
sent=0 longest_pause=0

# send COUNT: passes the next orders to the producer, starting over at the end of the file.
send() {
    kill -0 "$producer" 2>/dev/null || fail "the producer exited"
    local end=$((sent + $1))
    for (( ; sent < end; sent++)); do printf '%s\n' "${lines[sent % ${#lines[@]}]}" >&3; done
}
# send_until WHAT COMMAND...: keeps orders flowing until the command succeeds.
send_until() {
    local what="$1" end=$((SECONDS + wait_seconds))
    shift
    until "$@"; do
        ((SECONDS < end)) || fail "$what took more than $wait_seconds s"
        send "$orders_per_step"
        sleep 0.02
    done
}
has_more_than() { (($(rows) > $1)); }
# Succeeds if there is a leader, and both followers have its log up to a few entries.
is_healthy() {
    "$pyramid" replica list --output json >replicas.json 2>>list.log &&
        (($(grep -cE '"role":"(leader|follower)".*"lag_entries":[0-9],' replicas.json) == 3))
}
leader() { grep '"role":"leader"' replicas.json | number "$1"; }

step "1. Start an application with an empty SQLite table, three replicas and a pusher"
start_pyramid --replicas 3
mkfifo input
"$pyramid" stream append orders --format jsonl --producer shop <input >producer.out 2>producer.log &
producer=$!
exec 3>input
send_until "delivering the first order" has_more_than 0
send_until "replication" is_healthy
"$pyramid" replica list

step "2. Keep appending orders, and kill -9 the leader $kills times"
for ((round = 1; round <= kills; round++)); do
    killed=$(leader id)
    kill -9 "$(leader pid)"
    # The pause ends when the table has an order that was sent after the kill.
    timed send_until "the failover" has_more_than "$sent"
    pause=$took
    ((pause < longest_pause)) || longest_pause=$pause
    send_until "the return of replica $killed" is_healthy
    echo "killed replica $killed: new orders reached the table after $pause ms;" \
        "replica $(leader id) leads in term $(leader term)"
done

step "3. Wipe the leader's disk, and wait for its replacement"
lost=$(leader id) pid=$(leader pid)
pid_file=$(grep -lx "$pid" "$PYRAMID_DATA_DIR"/replica-*/pid)
kill -STOP "$pid"
rm -rf "${pid_file%/pid}"
kill -9 "$pid"
is_replaced() { is_healthy && ! grep -q "\"id\":$lost," replicas.json; }
timed send_until "the replacement of replica $lost" is_replaced
echo "replica $lost was replaced after $took ms"

step "4. Append the rest of the file"
send $((${#lines[@]} - sent % ${#lines[@]}))
exec 3>&-
wait "$producer" || fail "the producer failed"
producer='' total=$sent
cat producer.out
until_true "delivering all orders" has_all
"$pyramid" replica list

step "5. Compare the table with the file"
for ((n = 0; n < total / ${#lines[@]}; n++)); do cat "$file"; done >expected
compare_table
echo "equal: $(rows) orders, each exactly once and in order"
echo "longest pause: $longest_pause ms"
