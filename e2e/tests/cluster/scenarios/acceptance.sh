#!/usr/bin/env bash
# Runs one case of the scenario in acceptance.rs, and prints the report. The cluster needs a healthy
# default Writer with three replicas.
set -euo pipefail
# With job control, the script has a process group and receives SIGINT, as in a terminal.
set -m

dir=$(mktemp -d)
touch "$dir/log" "$dir/report"
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -r "$dir"' EXIT

fail() {
    cat "$dir/log" "$dir/report" >&2
    echo "error: $*" >&2
    exit 1
}

# Waits for a condition for as long as the script runs, which has deadlines of its own.
wait_until() {
    until "$@"; do
        kill -0 "$script" 2>/dev/null || fail "the script ended before: $*"
        sleep 1
    done
}

own() { kubectl --namespace "$namespace" "$@"; }
reports() { grep -Eq "$1" "$dir/report" || fail "the report lacks /$1/"; }
replica_uids() { kubectl get pods --namespace pyramid-system --selector pyramid.dev/writer=default --output 'jsonpath={range .items[*]}{.metadata.uid}{"\n"}{end}'; }

start() {
    replica_uids >"$dir/replicas"
    # A test that runs in the background inherits an ignored SIGINT.
    env --default-signal=INT docs/start/acceptance.sh "$@" >"$dir/report" 2>"$dir/log" &
    script=$!
    wait_until grep -q 'Starting the consumer' "$dir/log"
    namespace=$(grep -o -m1 'pyramid-acceptance-[0-9a-f]*' "$dir/log")
}

# Checks the exit code, the number of replaced replicas, and that nothing is left or revealed.
ends_with() {
    local code=0 replaced left volume
    wait "$script" || code=$?
    ((code == $1)) || fail "the exit code is $code, expected $1"
    replaced=$(replica_uids | grep -cvFf "$dir/replicas") || true
    ((replaced == $2)) || fail "$replaced replicas were replaced, expected $2"
    left=$(kubectl get namespace "$namespace" --ignore-not-found --output name)
    [ -z "$left" ] || fail "$left still exists"
    if grep -E "$namespace|pyramid-system|default|localhost|node-|://|$S3_BUCKET|$S3_SECRET_KEY|([0-9]+\.){3}[0-9]" "$dir/report"; then
        fail "the report has a name, an address or a secret"
    fi
    # The test cluster has few volumes, and no provisioner that recycles them.
    volume=$(sed -n "s/.*retains the consumer's volume \([^,]*\),.*/\1/p" "$dir/log")
    if [ -n "$volume" ]; then
        rm -f "$(kubectl get "pv/$volume" --output 'jsonpath={.spec.local.path}')"/orders.db*
        kubectl patch "pv/$volume" --type merge --patch '{"spec": {"claimRef": null}}' >/dev/null
    fi
}

case $1 in
eviction)
    start --minutes 2 --evict-leader
    ends_with 0 1
    reports '^Pyramid acceptance test: PASS$'
    reports ' 6000 checked'
    reports 'consumer restarts: 1, producer Pods: 2, leader evictions: 1$'
    reports '^Longest pause, leader eviction +[0-9.]+ ms +[0-9.]+ ms$'
    ! grep unknown "$dir/report" || fail "a value is unknown"
    ;;
loss)
    # The last record of the first step is skipped, which leaves no gap in the consumer's table.
    start --minutes 1
    id=$(own get pstr/orders --output 'jsonpath={.status.streamID}')
    epoch=$(kubectl get pwr/default --namespace pyramid-system --output 'jsonpath={.status.epoch}')
    own patch psub/orders --type merge --patch \
        "{\"spec\": {\"skips\": [{\"stream\": \"orders\", \"streamID\": $id, \"epoch\": $epoch, \"offset\": 1499, \"reason\": \"test\"}]}}" >/dev/null
    ends_with 1 0
    reports '^Pyramid acceptance test: FAIL$'
    reports '1500 records of round 1 were acknowledged, but the consumer has 1499$'
    ;;
interrupt)
    start --minutes 4320
    wait_until grep -q '^Round 1 of 432' "$dir/log"
    kill -INT -- "-$script"
    ends_with 2 0
    reports '^Pyramid acceptance test: INCOMPLETE$'
    reports 'the test was interrupted$'
    reports '^Latency, median +unknown +unknown$'
    ;;
*) fail "unknown case $1" ;;
esac
cat "$dir/report"
