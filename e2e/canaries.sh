#!/usr/bin/env bash
# Injects each canary bug in turn and prints the test that detects it. Fails if a bug is missed.
# Usage: canaries.sh LOGS, where LOGS is the directory for the test output.
set -euo pipefail
cargo=${CARGO:-cargo}
mkdir -p "$1"
logs=$(cd "$1" && pwd)
cd "$(dirname "$0")/.."

# run NUMBER TESTS...: runs the tests with this bug injected, or with none for 0.
run() {
    PYRAMID_CANARY=$1 $cargo test --workspace --locked --features pyramid-protocol/canary \
        --lib --test it --test sim -- "${@:2}" </dev/null >"$logs/$1.log" 2>&1
}

# Prints the tests that must detect a bug.
tests_for() {
    case $1 in
        AcknowledgesBeforeFlush) echo survives_power_cut ;;
        CutsDamagedData) echo damage:: ;;
        PurgesBeforeCommit) echo checkpointer:: ;;
        CheckpointsBeforeFlush) echo scripted::checkpoint_is_never_ahead ;;
        CommitsOutOfOrder) echo tests::shipping:: ;;
        ForgetsProducers) echo tests::images:: ;;
        IgnoresStreamId | SkipsAtFirstPush) echo negotiation::tests ;;
        AcknowledgesForOtherNode) echo scripted::replica_at_a_wrong_address ;;
        StaleLeaderDeletes) echo replicas::objects:: ;;
        VotesBeforeFlush) echo scripted::vote_that_is_not_durable ;;
        TrustsLeaderClock) echo scripted::fast_clock ;;
        InstallsBeforeTruncation) echo install::staged_snapshot_never ;;
        InstallKeepsOldCheckpoints) echo install::replica_too_far_behind_heals ;;
        InstallWakesNoWatcher) echo view::tests::installed_snapshot ;;
        RefusesUnknownLeader) echo members::replica_follows_a_leader_that_joined ;;
        CountsLearners) echo members::tests::quorum_needs ;;
        PromotesAnyLearner) echo members::learners_that_have_just_died ;;
        LeavesJointMembership) echo members::next_leader_completes ;;
        ReusesNodeId) echo members::lost_disk_is_replaced ;;
        StaysSingleAfterGrowth) echo members::grown_replica_serves_nothing ;;
        RaisesLevelWithoutMember) echo upgrade::level_rises_only ;;
        ForgetsFence) echo defects::fence_outlasts_restarts ;;
        ComparesKeysByName) echo defects::key_with_the_same_id ;;
        AppliesRuleBelowLevel) echo control::new_rule_applies ;;
        PurgesBeforeArchive) echo archive::snapshot_waits ;;
        ArchivesPastGap) echo uploads::no_snapshot_and_no_purge ;;
        IgnoresUnreadablePage) echo object_store_has_exactly ;;
        DeletesSourcesEarly) echo history::merge_keeps_the_records ;;
        DeletesWithinWindow) echo lagging_copies_and_earlier_times ;;
        SplitsWithoutSeal | ShardStartsAtZero) echo shards_apply_each_key_once ;;
        KeyTableStartsAtZero | IgnoresKeysInFlight | ArchivesWithoutCursor)
            echo conditions_hold_across_failovers
            ;;
        ServesBeforeComparing | RestartsChallengeTimer)
            echo every_seed_upholds_all_guarantees_with_replicas
            ;;
        *)
            echo "no test is listed for the bug $1" >&2
            return 1
            ;;
    esac
}

bugs=$(sed -n 's/^    \([A-Za-z]*\) = \([0-9]*\),$/\2 \1/p' dataplane/protocol/src/canary.rs)
all_tests=()
while read -r _ bug; do
    all_tests+=("$(tests_for "$bug")")
done <<<"$bugs"

if ! run 0 "${all_tests[@]}"; then
    tail -n 50 "$logs/0.log" >&2
    echo "the tests fail even without an injected bug" >&2
    exit 1
fi
echo "all tests pass without an injected bug"

unnoticed=0
while read -r number bug; do
    tests=$(tests_for "$bug")
    run "$number" "$tests" || true
    log=$logs/$number.log
    # A build failure does not count as a detection.
    test=$(sed -n 's/^---- \(.*\) stdout ----$/\1/p' "$log" | head -n 1)
    if [ -z "$test" ] && grep -q "process didn't exit successfully" "$log"; then
        # A panic aborted the test binary, so no test is named.
        test="panic at $(sed -n 's/^thread .* panicked at \(.*\):$/\1/p' "$log" | head -n 1)"
    fi
    suite=$(sed -n 's/^ *Running .*deps.\(.*\)-[0-9a-f]*)$/\1/p' "$log" | tail -n 1)
    if [ -z "$test" ]; then
        unnoticed=$((unnoticed + 1))
        suite=none
    fi
    printf '%2s  %-24s %-16s %s\n' "$number" "$bug" "$suite" "$test"
done <<<"$bugs"

if [ "$unnoticed" -gt 0 ]; then
    echo "$unnoticed injected bugs were not detected; see $logs" >&2
    exit 1
fi
