#!/usr/bin/env bash
# Tests the installation of Pyramid in the current context of kubectl. See
# docs/guides/production-checklist.md#run-an-acceptance-test. It needs no other file, and must work
# with the bash 3.2 and the BSD tools of macOS.
#
# A run consists of rounds, and a round of two steps. In each step, a new producer Pod appends
# numbered orders, and `orders check` must then find exactly those in the consumer's database.
# Halfway through the first step the consumer is restarted, and through the second the leader may be
# evicted. The orders are pruned after each round, so nothing grows with the length of a run.
#
# Only the report goes to standard output. It contains numbers, versions and fixed texts.
# shellcheck disable=SC2329 # It cannot follow commands that are passed as arguments.
set -euo pipefail
export LC_ALL=C

orders_per_second=50
round_minutes_max=10
# How long anything may take beyond its planned time.
patience_seconds=600

minutes=10
should_evict=false
namespace=
# Any exit without a conclusion is no pass.
result=INCOMPLETE
reason="the script stopped unexpectedly"
versions=unknown
kubernetes_version=unknown
writer_summary=unknown
checked=0
producer_pods=0
consumer_restarts=0
evictions=0
# Lines of "pause KIND PHASE MICROSECONDS" and "latency KIND MICROSECONDS COUNT".
statistics=

say() { echo "$*" >&2; }

usage() {
    echo "usage: $0 [--minutes N] [--evict-leader]"
    echo "  --minutes N      how long to append records, from 1 to 99999; the default is 10"
    echo "  --evict-leader   also evict the leader of the default Writer, once per round"
}

refuse() { say "error: $*" && usage >&2 && exit 2; }

parse_arguments() {
    local number='^[1-9][0-9]{0,4}$'
    while (($# > 0)); do
        case $1 in
        --minutes) minutes=${2:-} && shift ;;
        --minutes=*) minutes=${1#*=} ;;
        --evict-leader) should_evict=true ;;
        --help) usage && exit 0 ;;
        *) refuse "unknown argument $1" ;;
        esac
        [[ $minutes =~ $number ]] || refuse "invalid number of minutes \"$minutes\""
        shift
    done
}

# The context is fixed, because the user may select another one during a long run.
cluster() { kubectl --context "$context" --request-timeout=30s "$@" 2>"$errors"; }
own() { cluster --namespace "$namespace" "$@"; }
apply() { own apply --filename - <<<"$1" >/dev/null; }
orders() { own exec consumer-0 --container orders -- /orders "$@" --database /data/orders.db; }

# Ends the run with a result and a reason. The reason is part of the report, so it has no names.
conclude() {
    result=$1
    reason=$2
    if [ "$result" != PASS ]; then
        cat "$errors" >&2
        [ -z "$namespace" ] || show_details >&2
    fi
    exit
}

show_details() {
    echo "These details contain names, and are not part of the report:"
    own get pstr,psub,pvc,pods --output wide || true
    own get pstr,psub --output 'jsonpath={range .items[*].status.conditions[*]}{.type}={.status} {.message}{"\n"}{end}' || true
    own get events --field-selector type=Warning | tail -n 10 || true
    own logs --selector app=producer --all-containers --prefix --tail=10 || true
    own logs consumer-0 --all-containers --prefix --tail=10 || true
}

# Repeats a command until it succeeds, for at most $1 seconds. Returns its last status.
poll() {
    local left=$1 before status
    shift
    while :; do
        before=$SECONDS
        "$@" && return 0
        status=$?
        ((left > 0)) || return $status
        sleep "$poll_seconds"
        # The time during which this machine was suspended does not count.
        left=$((left - (SECONDS - before > 60 ? 60 : SECONDS - before)))
    done
}

# Repeats a command that the test needs, and gives up with the reason $1.
must() {
    local problem=$1
    shift
    poll 60 "$@" && return
    say "Still waiting, because $problem. $(cat "$errors")"
    poll "$patience_seconds" "$@" || conclude INCOMPLETE "$problem"
}

# Waits $1 seconds for the claim $2. The command returns 1 if the claim is false, and 2 if that is
# unknown.
expect() {
    local seconds=$1 claim=$2 status=0
    shift 2
    poll "$seconds" "$@" || status=$?
    ((status != 1)) || conclude FAIL "after $seconds s, it was still not true that $claim"
    ((status == 0)) || conclude INCOMPLETE "it is unknown whether $claim"
}

# Stores the output of a command in `output`.
capture() { output=$("$@"); }

# Prints the version with which a text starts. The rest of a tag could name a company.
version() {
    local pattern='^v?([0-9]+\.[0-9]+\.[0-9]+(-rc\.[0-9]+)?)'
    if [[ $1 =~ $pattern ]]; then echo "${BASH_REMATCH[1]}"; else echo unknown; fi
}

# Prints the version in an image's tag. A digest has none, and the address of a registry can look like one.
image_version() {
    local name=${1%@*}
    name=${name##*/}
    version "${name#*:}"
}

inspect_cluster() {
    local operator secrets
    output=$(cluster get --raw /version) || conclude INCOMPLETE "the cluster does not respond"
    kubernetes_version=$(version "$(sed -n 's/.*"gitVersion": *"//p' <<<"$output")")
    output=$(cluster get deployments --all-namespaces --selector app.kubernetes.io/name=pyramid-operator --output \
        'jsonpath={range .items[*]}{.metadata.labels.app\.kubernetes\.io/version} {.spec.template.spec.containers[0].image} {.spec.template.spec.imagePullSecrets[*].name}{"\n"}{end}') ||
        conclude INCOMPLETE "the Deployments cannot be listed; run this as a cluster administrator"
    [ -n "$output" ] || conclude INCOMPLETE "Pyramid is not installed; select another context of kubectl"
    read -r chart_version operator secrets <<<"$output"
    [ -z "$secrets" ] || say "If the images need a pull Secret, create it in the test's namespace while the test waits."

    # The sample is published beside the operator.
    operator=${operator%@*}
    case ${operator##*/} in
    *:*) image=${operator%/*}/pyramid-orders:${operator##*:} ;;
    *) image=${operator%/*}/pyramid-orders:$chart_version ;;
    esac
    versions="chart $(version "$chart_version"), operator $(image_version "$operator")"

    # OpenShift refuses a fixed group, and assigns one itself.
    output=$(cluster get --raw /apis) || conclude INCOMPLETE "the cluster does not respond"
    fs_group=65532
    [[ $output != *'"security.openshift.io"'* ]] || fs_group=null
}

is_ready() { [ "$(own get "$1" --output 'jsonpath={.status.conditions[?(@.type=="Ready")].status}')" = True ]; }

create_stream() {
    # The name is chosen first, so that an interrupted creation is cleaned up too.
    namespace=pyramid-acceptance-$(od -An -N8 -tx1 /dev/urandom | tr -d ' \n')
    say "Testing the context $context for $minutes min, in the new namespace $namespace."
    cluster create namespace "$namespace" >/dev/null ||
        conclude INCOMPLETE "the namespace cannot be created; run this as a cluster administrator"
    must "the Stream and the Subscription cannot be created" apply "
apiVersion: pyramid.dev/v1
kind: Stream
metadata: {name: orders}
spec:
  deletionPolicy: Delete
  retention: {maxAgeSeconds: 3600, maxBytes: 64Mi}
---
apiVersion: pyramid.dev/v1
kind: Subscription
metadata: {name: orders}
spec:
  streams: [{name: orders}]"
    must "the Stream is not ready; it needs a default Writer that allows all namespaces" is_ready pstr/orders
    must "the Subscription is not ready" is_ready psub/orders
    must "the Stream cannot be read" capture own get pstr/orders --output \
        'jsonpath={.spec.writerRef.name} {.spec.writerRef.namespace}'
    read -r writer writer_namespace <<<"$output"
}

get_writer() { cluster --namespace "$writer_namespace" get "pwr/$writer" --output "jsonpath=$1"; }

# Also sets `replicas`, `leader` and `progress`.
is_writer_healthy() {
    local status ready conditions selector pods
    status=$(get_writer '{.spec.replicas}|{.status.readyReplicas}|{.status.leader}|{.status.conditions[?(@.type=="Progressing")].reason}|{.status.conditions[?(@.type=="Ready")].status} {.status.conditions[?(@.type=="ObjectStoreReady")].status}|{.status.selector}') ||
        return 2
    IFS='|' read -r replicas ready leader progress conditions selector <<<"$status"
    [[ $ready == "$replicas" && $conditions == "True True" && -n $leader && -n $selector ]] || return 1
    # The status can be older than the last fault.
    pods=$(cluster --namespace "$writer_namespace" get pods --selector "$selector" --output \
        'jsonpath={range .items[*]}{.status.conditions[?(@.type=="Ready")].status}{.metadata.deletionTimestamp}{"\n"}{end}') ||
        return 2
    [ "$(grep -cx True <<<"$pods")" = "$replicas" ]
}

inspect_writer() {
    local provider endpoint writer_image
    must "the Writer cannot be read" capture get_writer \
        '{.spec.replicas}|{.spec.objectStore.provider}|{.spec.objectStore.endpoint}|{.status.members[0].image}|{.spec.storage.storageClassName}'
    IFS='|' read -r replicas provider endpoint writer_image storage_class <<<"$output"
    versions="$versions, Writer $(image_version "$writer_image")"
    writer_summary="replicas: $replicas, object store: $provider${endpoint:+ with a custom endpoint}"
    if $should_evict && ((replicas < 3)); then
        conclude INCOMPLETE "--evict-leader needs a Writer with at least three replicas"
    fi
    must "the Writer or its object store was unhealthy before the test" is_writer_healthy

    # The Writer's class is only the second choice, because it may have no spare volume.
    must "the StorageClasses cannot be listed" capture cluster get storageclasses --output \
        'jsonpath={.items[*].metadata.annotations.storageclass\.kubernetes\.io/is-default-class}'
    if [[ $output == *true* || -z $storage_class ]]; then storage_class=null; else storage_class=\"$storage_class\"; fi
}

# Prints the start of a Pod's spec, with these arguments of the sample. It ends inside the container.
pod_spec() {
    echo "
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, fsGroup: $fs_group, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: orders
          image: $image
          args: [$1]
          resources: {requests: {cpu: 50m, memory: 32Mi}, limits: {memory: 128Mi}}
          securityContext:
            {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}"
}

start_consumer() {
    say "Starting the consumer from $image."
    must "the consumer cannot be created" apply "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: consumer}
spec:
  selector: {matchLabels: {app: consumer}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], storageClassName: $storage_class, resources: {requests: {storage: 1Gi}}}
  template:
    metadata:
      labels: {app: consumer}
      annotations: {pyramid.dev/subscriptions: orders, pyramid.dev/readiness: Connected}
    spec: $(pod_spec "--timed, --database, /data/orders.db")
          volumeMounts: [{name: data, mountPath: /data}]"
    must "the consumer did not start, or cannot reach the Writer" is_ready pod/consumer-0
    must "the consumer cannot be read" capture own get pod/consumer-0 --output \
        'jsonpath={.spec.initContainers[?(@.name=="pyramid-pusher")].image}'
    versions="$versions, pusher $(image_version "$output")"
}

# The producer ends by itself, so little is left running if this script is killed.
start_producer() {
    job=producer-$((producer_pods + 1))
    must "the producer cannot be created" apply "
apiVersion: batch/v1
kind: Job
metadata: {name: $job}
spec:
  template:
    metadata:
      labels: {app: producer}
      annotations: {pyramid.dev/append: orders}
    spec: $(pod_spec "produce, --timed, --producer=round-$round, --rate=$orders_per_second, --count=$count")
      restartPolicy: Never"
    producer_pods=$((producer_pods + 1))
}

is_producer_done() {
    local succeeded
    succeeded=$(own get "job/$job" --output 'jsonpath={.status.succeeded}') || return 2
    [ "$succeeded" = 1 ]
}

is_producer_running() {
    local status=0
    is_producer_done || status=$?
    ((status == 1))
}

# Adds lines of a producer's log to `acknowledgements`. If the Writer loses its last orders, a producer
# that replaces another one appends them again, and only their second acknowledgement shows the loss.
note_acknowledgements() {
    acknowledgements=$(printf '%s\n' "$acknowledgements" "$1" | awk '
        /^[0-9]+ [0-9]+ [0-9]+$/ { if (!($1 in line)) print; else if (line[$1] != $0) exit 1; line[$1] = $0 }') ||
        conclude FAIL "records of round $round were acknowledged, lost, and appended again"
}

# Tests whether the order with this number is acknowledged. The result is unknown while the producer
# does not run.
is_acknowledged() {
    local log
    is_producer_done && return 0
    log=$(own logs "job/$job" --container orders --tail=5) || return 2
    note_acknowledgements "$log"
    awk -v wanted="$1" '/^[0-9]+ / && $1 >= wanted { found = 1 } END { exit !found }' <<<"$log"
}

# Prints nothing if a drain has removed the Pod. The report then shows fewer timed records.
producer_log() {
    local pod
    pod=$(own get pods --selector "job-name=$job" --field-selector status.phase=Succeeded --output name) || return
    [ -z "$pod" ] || own logs "$pod" --container orders
}

# Waits until a producer reports all orders as acknowledged, and sets `log`. A Job can also succeed
# because a drain has stopped its Pod.
finish_producer() {
    local attempt
    for attempt in 1 2 3; do
        ((attempt == 1)) || start_producer
        # No order has this number, so this waits for the end of the Job.
        expect "$step_seconds_max" "every append is acknowledged" is_acknowledged "$count"
        must "the producer's log cannot be read" capture producer_log
        log=$output
        note_acknowledgements "$log"
        [[ $log != *"\"orders\":$count"[,\}]* ]] || return 0
    done
    conclude INCOMPLETE "three producers in a row were stopped early"
}

# A fault counts only if records were still flowing.
restart_consumer() {
    must "the consumer cannot be restarted" capture own delete pod/consumer-0 --wait=false --ignore-not-found
    phase=restart
    if is_producer_running; then consumer_restarts=$((consumer_restarts + 1)); fi
}

has_other_leader() {
    capture get_writer '{.status.leader}' && [[ -n $output && $output != "$leader" ]]
}

# An eviction, unlike a deletion, respects the Writer's disruption budget.
evict_leader() {
    if is_writer_healthy && [ "$progress" = Stable ] && ((replicas >= 3)) &&
        cluster create --raw "/api/v1/namespaces/$writer_namespace/pods/$leader/eviction" --filename - >/dev/null \
            <<<"{\"apiVersion\": \"policy/v1\", \"kind\": \"Eviction\", \"metadata\": {\"name\": \"$leader\"}}"; then
        phase=eviction
        if is_producer_running && poll "$patience_seconds" has_other_leader; then evictions=$((evictions + 1)); fi
    else
        say "The leader stays in this round, because the Writer is changing or the eviction was refused. $(cat "$errors")"
    fi
}

# Prints a value of the last output of `orders check`.
field() {
    local pattern="\"$1\":([a-z0-9]+)"
    if [[ $summary =~ $pattern ]]; then echo "${BASH_REMATCH[1]}"; fi
}

is_delivered() {
    local offset
    summary=$(orders check) || return 2
    offset=$(field offset)
    ((${offset:-0} >= first_offset + count))
}

# The expected values come from this script, so a loss at either end of the table is found too.
check_orders() {
    local name
    [ "$(field orders)" = "$count" ] ||
        conclude FAIL "$count records of round $round were acknowledged, but the consumer has $(field orders)"
    for name in distinct=$count numbered=$count first_offset=$first_offset gapless=true in_sequence=true; do
        [ "$(field "${name%=*}")" = "${name#*=}" ] ||
            conclude FAIL "records of round $round are repeated or out of order: expected $name, found $(field "${name%=*}")"
    done
    checked=$((first_offset + count))
}

# Adds the times of this step to `statistics`. A latency is rounded up to two digits, which bounds
# the number of lines. Orders after `halfway` belong to `phase`.
measure() {
    must "the consumer's times cannot be read" capture orders times
    statistics=$(printf '%s\n' "$statistics" "$log" "$output" |
        awk -v first="$first_offset" -v start=$((count - step_orders)) -v halfway="$halfway" -v fault="$phase" '
        function add(kind, number, time,    phase, key, took, unit) {
            phase = number > halfway ? fault : "calm"
            key = kind " " phase
            if ((kind in last) && time - last[kind] > pause[key] + 0) pause[key] = time - last[kind]
            last[kind] = time
            if (phase != "calm" || !(number in sent)) return
            took = time - sent[number]
            # The consumer rounds its times to milliseconds. Anything earlier is an error of a clock.
            if (took < 0) took = took < -1000 ? -1 : 0
            for (unit = 100; took > 100 * unit; unit *= 10) continue
            latency[kind " " sprintf("%.0f", took < 0 ? -1 : int((took + unit - 1) / unit) * unit)]++
        }
        $1 == "pause" { pause[$2 " " $3] = $4 }
        $1 == "latency" { latency[$2 " " $3] = $4 }
        $1 == "timed" { timed = $2 }
        /^[0-9]+ [0-9]+ [0-9]+$/ { timed++; sent[$1] = $2; add("append", $1 + 0, $3) }
        /^[0-9]+ [0-9]+$/ && $1 - first >= start { add("delivery", $1 - first, $2) }
        END {
            printf "timed %.0f\n", timed
            for (key in pause) printf "pause %s %.0f\n", key, pause[key]
            for (key in latency) printf "latency %s %.0f\n", key, latency[key]
        }')
}

# Appends until the round has $1 orders, and runs the command $2 halfway.
run_step() {
    count=$1
    halfway=$((count - step_orders / 2))
    phase=calm
    acknowledgements=
    start_producer
    expect "$step_seconds_max" "every append is acknowledged" is_acknowledged "$halfway"
    "$2"
    finish_producer
    # This precedes the next producer, which would append lost orders again.
    expect "$patience_seconds" "every acknowledged record is delivered" is_delivered
    check_orders
    measure
    must "the producer cannot be deleted" capture own delete jobs --all --wait=false
}

run_rounds() {
    local rounds=$(((minutes + round_minutes_max - 1) / round_minutes_max)) second_fault=true
    step_orders=$((minutes * 30 * orders_per_second / rounds))
    step_seconds_max=$((step_orders / orders_per_second + patience_seconds))
    poll_seconds=$((1 + step_orders / orders_per_second / 60))
    if $should_evict; then second_fault=evict_leader; fi
    for ((round = 1; round <= rounds; round++)); do
        say "Round $round of $rounds; $checked records are checked."
        first_offset=$checked
        run_step "$step_orders" restart_consumer
        run_step $((2 * step_orders)) "$second_fault"
        must "the consumer's table cannot be pruned" orders prune --before "$checked"
    done
    expect "$patience_seconds" "the Writer and its object store are healthy" is_writer_healthy
    ((consumer_restarts > 0)) || conclude INCOMPLETE "the consumer was never restarted while records flowed"
    if $should_evict && ((evictions == 0)); then
        conclude INCOMPLETE "the leader was never evicted while records flowed"
    fi
    conclude PASS "every acknowledged record was delivered once and in order"
}

print_statistics() {
    sort -k3,3n <<<"$statistics" | awk -v checked="$checked" -v restarts="$consumer_restarts" -v evictions="$evictions" '
        function ms(us) { return us == "" ? "unknown" : sprintf(us < 10000 ? "%.1f ms" : "%.0f ms", us / 1000) }
        function percentile(kind, share,    i, seen) {
            if (value[kind, 1] < 0) return ""
            for (i = 1; i <= size[kind]; i++)
                if ((seen += count[kind, i]) >= share * total[kind]) return value[kind, i]
            return ""
        }
        function row(name, append, delivery) { printf "%-32s %10s %10s\n", name, append, delivery }
        function latencies(name, share) { row(name, ms(percentile("append", share)), ms(percentile("delivery", share))) }
        function pauses(name, phase) { row(name, ms(pause["append", phase]), ms(pause["delivery", phase])) }
        $1 == "timed" { timed = $2 }
        $1 == "pause" { pause[$2, $3] = $4 + 0 }
        $1 == "latency" { i = ++size[$2]; value[$2, i] = $3 + 0; count[$2, i] = $4; total[$2] += $4 }
        END {
            printf "Records:     %.0f checked, %.0f timed\n\n", checked, timed
            row("Latency excludes the faults.", "append", "delivery")
            latencies("Latency, median", 0.5)
            latencies("Latency, 99th percentile", 0.99)
            latencies("Latency, maximum", 1)
            pauses("Longest pause, undisturbed", "calm")
            if (restarts > 0) pauses("Longest pause, consumer restart", "restart")
            if (evictions > 0) pauses("Longest pause, leader eviction", "eviction")
        }'
}

print_report() {
    echo "Pyramid acceptance test: $result"
    echo "Reason:      $reason"
    echo "Pyramid:     $versions"
    echo "Kubernetes:  $kubernetes_version"
    echo "Writer:      $writer_summary"
    echo "Duration:    $((SECONDS / 60)) min $((SECONDS % 60)) s, for $minutes min at $orders_per_second records per second"
    echo "Faults:      consumer restarts: $consumer_restarts, producer Pods: $producer_pods, leader evictions: $evictions"
    print_statistics
}

# Also succeeds once the user no longer wants to wait.
is_namespace_gone() {
    $is_impatient && return 0
    output=$(cluster get namespace "$namespace" --ignore-not-found --output name) || return
    [ -z "$output" ] && is_clean=true
}

# Deleting the namespace also erases the stream, because of its deletion policy.
clean_up() {
    local volume
    volume=$(own get pvc/data-consumer-0 --output 'jsonpath={.spec.volumeName}')
    if poll 60 capture cluster delete namespace "$namespace" --wait=false --ignore-not-found; then
        trap 'is_impatient=true' INT TERM
        say "Waiting until the namespace is deleted. Press Ctrl-C to skip this."
        poll "$patience_seconds" is_namespace_gone
    fi
    $is_clean || say "The namespace may still exist. Run: kubectl --context $context delete namespace $namespace"
    if [ -n "$volume" ] && [ "$(cluster get "pv/$volume" --output 'jsonpath={.spec.persistentVolumeReclaimPolicy}')" = Retain ]; then
        say "The StorageClass retains the consumer's volume $volume, which you can delete."
    fi
}

finish() {
    # Neither a second signal nor a closed terminal may prevent the deletion.
    trap '' INT TERM HUP PIPE
    set +e
    is_impatient=false
    is_clean=false
    poll_seconds=1
    [ -z "$namespace" ] || clean_up
    if [ "$result" = PASS ] && ! $is_clean; then
        result=INCOMPLETE
        reason="all records were correct, but the deletion of the Stream was not confirmed"
    fi
    rm -f "$errors"
    print_report
    case $result in
    PASS) exit 0 ;;
    FAIL) exit 1 ;;
    *) exit 2 ;;
    esac
}

main() {
    parse_arguments "$@"
    context=$(kubectl config current-context) || { say "error: this test needs kubectl with a current context" && exit 2; }
    errors=$(mktemp)
    poll_seconds=1
    trap finish EXIT
    trap 'reason="the test was interrupted"; exit' INT TERM HUP PIPE
    inspect_cluster
    create_stream
    inspect_writer
    start_consumer
    run_rounds
}

main "$@"
