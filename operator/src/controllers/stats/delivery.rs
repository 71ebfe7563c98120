//! Formats a Writer's statistics of a subscription as the status of the Subscription.
//!
//! The Writer computes all totals. The list of streams is truncated, so it only supplies details.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pyramid_crds::condition::ConditionStatus::{self, False, True, Unknown};
use pyramid_crds::condition::{reasons, types};
use pyramid_crds::subscription::{Divergence, STATUS_STREAMS_MAX, StreamLag, SubscriptionStatus};
use pyramid_protocol::pb::v1::{self as pb, PushState};
use pyramid_protocol::shard::cursor_name;
use pyramid_runtime::text::truncate;
use pyramid_telemetry::commands;
use serde_json::{Value, json};

use crate::kubernetes::DNS_SUBDOMAIN_LEN_MAX;
use crate::status::DesiredCondition;
use crate::writer_client::REMOTE_TEXT_BYTES_MAX;

/// The condition types that the statistics controller owns.
pub(crate) const DELIVERY_TYPES: [&str; 2] = [types::DELIVERING, types::CAUGHT_UP];

/// A busy stream always has records in flight, so an application is caught up while the oldest
/// record that it has not accepted is at most this old, plus any normal wait for the archive.
const CAUGHT_UP_LAG_MS_MAX: u64 = 5_000;

/// The number of entries in a status without shards, and of those with a message. It is small,
/// because the operator caches every status.
const DETAILED_STREAMS_MAX: usize = 10;

/// The status, reason and message of a condition.
type Verdict = (ConditionStatus, &'static str, String);

/// The statistics in the status of one Subscription. An unknown number is `None`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct DeliverySummary {
    pusher_count: Option<i32>,
    probe_error: Option<String>,
    unready_pod: Option<String>,
    append_error: Option<String>,
    warning: Option<String>,
    lag_records: Option<i64>,
    lag_seconds: Option<i64>,
    parked_records: Option<i64>,
    last_parked_time: Option<Time>,
    /// Some streams or shards, the worst first.
    streams: Vec<StreamLag>,
    divergences: Vec<Divergence>,
    divergences_omitted: u32,
    delivering: Verdict,
    caught_up: Verdict,
}

impl DeliverySummary {
    pub(super) fn new(stats: &pb::SubscriptionStats) -> Self {
        let has_parked = stats.parked_records > 0;
        let parked_time = Timestamp::from_second(to_seconds(stats.parked_time_ms)).ok();
        Self {
            pusher_count: Some(stats.pusher_count.try_into().unwrap_or(i32::MAX)),
            probe_error: optional_text(&stats.probe_error),
            unready_pod: optional_text(as_name(&stats.unready_pod)),
            append_error: optional_text(&stats.append_error),
            warning: optional_text(&stats.warning),
            lag_records: stats.lag_records.map(to_i64),
            lag_seconds: stats.lag_ms.map(to_seconds),
            parked_records: Some(to_i64(stats.parked_records)),
            last_parked_time: parked_time.filter(|_| has_parked).map(Time),
            streams: worst_streams(&stats.streams),
            divergences: stats
                .divergences
                .iter()
                .take(STATUS_STREAMS_MAX)
                .filter_map(divergence)
                .collect(),
            divergences_omitted: stats.divergences_omitted,
            delivering: delivering(stats),
            caught_up: caught_up(stats),
        }
    }

    /// Returns the summary of a Subscription that no Writer has reported.
    pub(crate) fn pending() -> Self {
        Self::unknown(
            reasons::PENDING,
            "Waiting for the Writer to report the Subscription",
        )
    }

    /// Returns the summary of a Subscription whose Writer does not respond.
    pub(super) fn unreachable() -> Self {
        Self::unknown(reasons::ADMIN_UNREACHABLE, "The Writer is not responding")
    }

    fn unknown(reason: &'static str, text: &str) -> Self {
        Self {
            pusher_count: None,
            probe_error: None,
            unready_pod: None,
            append_error: None,
            warning: None,
            lag_records: None,
            lag_seconds: None,
            parked_records: None,
            last_parked_time: None,
            streams: Vec::new(),
            divergences: Vec::new(),
            divergences_omitted: 0,
            delivering: (Unknown, reason, text.to_owned()),
            caught_up: (Unknown, reason, text.to_owned()),
        }
    }

    /// Withdraws the claims about all records, because the Writer's declaration is outdated or lacks
    /// a Stream. Failures remain visible.
    pub(super) fn outdated(mut self) -> Self {
        let text = "The Writer does not have the current spec with all of its Streams; see the \
             conditions ResolvedRefs and Programmed";
        let pending = || (Unknown, reasons::PENDING, text.to_owned());
        if self.delivering.1 == reasons::IDLE {
            self.delivering = pending();
        }
        if self.caught_up.0 == True {
            self.caught_up = pending();
        }
        self.lag_records = None;
        self.lag_seconds = None;
        self
    }

    /// Shows the cause in `resolved`, the failed condition `ResolvedRefs`, even if other Streams are
    /// delivered. Only a halt remains visible instead, because no other condition shows a halt.
    pub(super) fn unresolved(mut self, resolved: DesiredCondition) -> Self {
        if self.delivering.1 != reasons::HALTED {
            let text = "A Stream is not delivered; see the condition ResolvedRefs";
            self.caught_up = (False, resolved.reason, text.to_owned());
            self.delivering = (False, resolved.reason, resolved.message);
        }
        self.lag_records = None;
        self.lag_seconds = None;
        self
    }

    /// Returns a copy with those ages of `shown` that have since grown by less than a quarter. The
    /// age of a stuck Subscription grows forever, which alone must not cause constant updates.
    pub(super) fn with_ages_of(&self, shown: &SubscriptionStatus) -> Self {
        let keep = |now: &mut Option<i64>, shown: Option<i64>| {
            let is_close =
                |(now, old): (i64, i64)| (old..old.saturating_add(old / 4)).contains(&now);
            if now.zip(shown).is_some_and(is_close) {
                *now = shown;
            }
        };
        let mut copy = self.clone();
        keep(&mut copy.lag_seconds, shown.lag_seconds);
        for (stream, shown) in copy.streams.iter_mut().zip(&shown.streams) {
            keep(&mut stream.lag_seconds, shown.lag_seconds);
        }
        copy
    }

    /// Returns the fields of the status. `Null` removes a field.
    pub(super) fn fields(&self) -> Vec<(&'static str, Value)> {
        vec![
            ("pusherCount", json!(self.pusher_count)),
            ("probeError", json!(self.probe_error)),
            ("unreadyPod", json!(self.unready_pod)),
            ("appendError", json!(self.append_error)),
            ("warning", json!(self.warning)),
            ("lagRecords", json!(self.lag_records)),
            ("lagSeconds", json!(self.lag_seconds)),
            ("parkedRecords", json!(self.parked_records)),
            ("lastParkedTime", json!(self.last_parked_time)),
            (
                "streams",
                json!(Some(&self.streams).filter(|streams| !streams.is_empty())),
            ),
            (
                "divergences",
                json!(Some(&self.divergences).filter(|all| !all.is_empty())),
            ),
            (
                "divergencesOmitted",
                json!(Some(self.divergences_omitted).filter(|count| *count > 0)),
            ),
        ]
    }

    /// Returns the reason and the message of `Delivering`.
    pub(super) fn delivering(&self) -> (&'static str, &str) {
        (self.delivering.1, &self.delivering.2)
    }

    pub(super) fn unready_pod(&self) -> Option<&str> {
        self.unready_pod.as_deref()
    }

    /// Returns whether records are waiting, or the lag is unknown.
    pub(super) fn may_lag(&self) -> bool {
        self.lag_records != Some(0)
    }

    /// Returns `Delivering` and `CaughtUp`.
    pub(crate) fn conditions(&self) -> [DesiredCondition; 2] {
        [
            (types::DELIVERING, &self.delivering),
            (types::CAUGHT_UP, &self.caught_up),
        ]
        .map(|(r#type, (status, reason, text))| {
            DesiredCondition::new(r#type, *status, reason, text)
        })
    }
}

/// A tenant's Writer or pusher chooses all texts, and the status is cached.
fn as_name(text: &str) -> &str {
    truncate(text, DNS_SUBDOMAIN_LEN_MAX)
}

/// Returns the entries of the status. There are enough for all shards of one stream.
fn worst_streams(rows: &[pb::StreamProgress]) -> Vec<StreamLag> {
    let shards = rows.iter().filter_map(|row| row.report.as_ref()?.shard);
    let shard_count = shards.map(|shard| shard.count as usize).max().unwrap_or(1);
    let len = shard_count.clamp(DETAILED_STREAMS_MAX, STATUS_STREAMS_MAX);
    let mut streams: Vec<_> = rows.iter().take(len).filter_map(stream_lag).collect();
    for stream in streams.iter_mut().skip(DETAILED_STREAMS_MAX) {
        stream.message = None;
    }
    streams
}

fn stream_lag(progress: &pb::StreamProgress) -> Option<StreamLag> {
    let report = progress.report.as_ref()?;
    let (namespace, name) = report.stream.split_once('/')?;
    let unless_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let state = Some(report.state()).filter(|state| *state != PushState::Unspecified);
    Some(StreamLag {
        name: as_name(name).to_owned(),
        namespace: as_name(namespace).to_owned(),
        shard: report.shard.map(|it| format!("{}/{}", it.index, it.count)),
        stream_id: report.accepted.map(|it| to_i64(it.stream_id)),
        epoch: report.accepted.and_then(|it| it.epoch.try_into().ok()),
        accepted_offset: report.accepted.map(|it| to_i64(it.offset)),
        furthest_offset: progress.furthest_offset.map(to_i64),
        record_fails: report.record_fails.then_some(true),
        lag_records: progress.lag_records.map(to_i64),
        lag_seconds: progress.lag_ms.map(to_seconds),
        pod: unless_empty(as_name(&progress.pod)),
        state: state.map(|state| state.name().to_owned()),
        message: unless_empty(&message(report)),
    })
}

/// Returns a pusher's message, with commands that select the cluster if the status has room for that.
fn message(report: &pb::StreamReport) -> String {
    let completed = commands::complete_with(&report.message, commands::add_namespace);
    if completed.len() <= REMOTE_TEXT_BYTES_MAX {
        return completed;
    }
    truncate(&report.message, REMOTE_TEXT_BYTES_MAX).to_owned()
}

fn divergence(divergence: &pb::Divergence) -> Option<Divergence> {
    let (namespace, name) = divergence.stream.split_once('/')?;
    let accepted = divergence.accepted?;
    Some(Divergence {
        name: as_name(name).to_owned(),
        namespace: as_name(namespace).to_owned(),
        stream_id: to_i64(accepted.stream_id),
        epoch: to_i64(accepted.epoch),
        accepted_offset: to_i64(accepted.offset),
        safe_offset: divergence.safe_offset.map(to_i64),
        resume_epoch: divergence.resume_epoch.map(to_i64),
    })
}

fn delivering(stats: &pb::SubscriptionStats) -> Verdict {
    if stats.paused {
        return paused();
    }
    if stats.pusher_count == 0 {
        return no_pushers(False);
    }
    if let Some(failure) = failure(stats) {
        return failure;
    }
    if !is_fresh(stats) {
        stale()
    } else if stats.lag_records == Some(0) {
        (
            True,
            reasons::IDLE,
            "All records have been accepted".to_owned(),
        )
    } else {
        (
            True,
            reasons::DELIVERING,
            "Records are being delivered".to_owned(),
        )
    }
}

/// The messages contain no current numbers, which would change them in every round.
fn caught_up(stats: &pb::SubscriptionStats) -> Verdict {
    if stats.pusher_count == 0 {
        return no_pushers(Unknown);
    }
    if let Some((status, reason, _)) = failure(stats) {
        return (
            status,
            reason,
            "Delivery is failing; see the condition Delivering".to_owned(),
        );
    }
    if !is_fresh(stats) {
        return stale();
    }
    let lag_ms_max = CAUGHT_UP_LAG_MS_MAX.saturating_add(stats.archive_interval_ms());
    let seconds = to_seconds(lag_ms_max);
    let keeps_up = !stats.paused && stats.lag_ms.is_some_and(|ms| ms <= lag_ms_max);
    if stats.lag_records == Some(0) || keeps_up {
        let text = format!("The application has accepted all records older than {seconds} s");
        (True, reasons::AS_EXPECTED, text)
    } else if stats.paused {
        paused()
    } else {
        let text = "The application is behind; see status.lagRecords and status.lagSeconds";
        (False, reasons::LAGGING, text.to_owned())
    }
}

/// Returns whether the lag is known from a current report on every stream.
fn is_fresh(stats: &pb::SubscriptionStats) -> bool {
    stats.stream_count > 0 && stats.stale_streams == 0 && stats.lag_records.is_some()
}

fn paused() -> Verdict {
    (False, reasons::PAUSED, "spec.state is Paused".to_owned())
}

fn no_pushers(status: ConditionStatus) -> Verdict {
    let text = "No pusher is connected; check that the Pods run, and that the \
         pyramid.dev/subscriptions annotation of the Pod template names the Subscription";
    (status, reasons::NO_PUSHERS, text.to_owned())
}

fn stale() -> Verdict {
    let text = "A pusher has not reported a current position for every Stream; if this persists, \
         check the pushers' logs";
    (Unknown, reasons::REPORTS_STALE, text.to_owned())
}

/// Describes the worst stream if any is halted or retrying. The Writer lists it first.
fn failure(stats: &pb::SubscriptionStats) -> Option<Verdict> {
    if stats.halted_streams == 0 && stats.retrying_streams == 0 {
        return None;
    }
    let worst = stats
        .streams
        .first()
        .and_then(|it| Some((&it.pod, it.report.as_ref()?)));
    let Some((pod, report)) = worst else {
        let text = "The Writer reports a failing Stream without details";
        return Some((False, reasons::RETRYING, text.to_owned()));
    };
    let message = message(report);
    let cursor = cursor_name(as_name(&report.stream), report.shard);
    let subject = format!("Stream {cursor} in pod {}", as_name(pod));
    Some(if is_halt(report.state()) {
        let text = format!("{subject} is {}: {message}", report.state().name());
        (False, reasons::HALTED, text)
    } else {
        (False, reasons::RETRYING, format!("{subject}: {message}"))
    })
}

fn is_halt(state: PushState) -> bool {
    match state {
        PushState::HaltedStreamRecreated
        | PushState::HaltedEpochChanged
        | PushState::HaltedTrimmed
        | PushState::HaltedAheadOfStream
        | PushState::HaltedRecordsLost
        | PushState::HaltedShardMismatch
        | PushState::HaltedAmbiguousStart
        | PushState::HaltedMixedConnections
        | PushState::HaltedRejected => true,
        PushState::Unspecified
        | PushState::Asking
        | PushState::Pushing
        | PushState::Waiting
        | PushState::Retrying
        | PushState::Paused
        | PushState::Standby => false,
    }
}

fn to_seconds(ms: u64) -> i64 {
    to_i64(ms / 1_000)
}

/// Converts with saturation, because Kubernetes integers are signed.
pub(super) fn to_i64(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn optional_text(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| truncate(text, REMOTE_TEXT_BYTES_MAX).to_owned())
}

#[cfg(test)]
pub(super) mod tests {
    use pb::SubscriptionStats as Stats;

    use super::*;

    /// Returns the statistics of one stream, whose pusher reports `state` at offset 90.
    fn reported(state: PushState, lag_records: u64, lag_ms: u64) -> Stats {
        let lag_records = Some(lag_records);
        let lag_ms = Some(lag_ms);
        let report = pb::StreamReport {
            stream: "shop/orders".into(),
            accepted: Some(pb::Position {
                stream_id: 7,
                epoch: 1,
                offset: 90,
            }),
            state: state.into(),
            message: "m".into(),
            ..pb::StreamReport::default()
        };
        let stream = pb::StreamProgress {
            report: Some(report),
            pod: "p".into(),
            lag_records,
            lag_ms,
            ..pb::StreamProgress::default()
        };
        let streams = vec![stream];
        Stats {
            stream_count: 1,
            pusher_count: 1,
            lag_records,
            lag_ms,
            streams,
            ..Stats::default()
        }
    }

    pub(crate) fn idle() -> Stats {
        reported(PushState::Waiting, 0, 0)
    }

    pub(crate) fn lagging(records: u64, ms: u64) -> Stats {
        reported(PushState::Pushing, records, ms)
    }

    pub(crate) fn halted() -> Stats {
        Stats {
            halted_streams: 1,
            ..reported(PushState::HaltedRejected, 1, 1)
        }
    }

    fn states(summary: &DeliverySummary) -> String {
        summary
            .conditions()
            .map(|it| format!("{}/{}", it.status.as_str(), it.reason))
            .join(" ")
    }

    #[test]
    fn divergences_are_shown_up_to_the_limit() {
        let divergence = pb::Divergence {
            stream: "shop/orders".into(),
            accepted: Some(pb::Position {
                stream_id: 7,
                epoch: 1,
                offset: 90,
            }),
            safe_offset: Some(80),
            resume_epoch: Some(2),
        };
        let stats = Stats {
            divergences: vec![divergence; STATUS_STREAMS_MAX + 1],
            divergences_omitted: 3,
            ..halted()
        };
        let status: Value = DeliverySummary::new(&stats).fields().into_iter().collect();
        let expected = json!({
            "name": "orders", "namespace": "shop", "streamID": 7, "epoch": 1,
            "acceptedOffset": 90, "safeOffset": 80, "resumeEpoch": 2,
        });
        assert_eq!(
            status["divergences"],
            json!(vec![expected; STATUS_STREAMS_MAX])
        );
        assert_eq!(status["divergencesOmitted"], 3);
    }

    #[test]
    fn lag_is_shown_without_a_pusher() {
        let mut stats = Stats {
            pusher_count: 0,
            ..reported(PushState::Unspecified, 10, 61_900)
        };
        stats.streams[0].pod.clear();
        stats.streams[0].report.as_mut().unwrap().message.clear();
        let expected = json!({"pusherCount": 0, "lagRecords": 10, "lagSeconds": 61,
            "divergences": null, "divergencesOmitted": null,
            "probeError": null, "unreadyPod": null,
            "appendError": null, "warning": null, "parkedRecords": 0, "lastParkedTime": null,
            "streams": [{"name": "orders", "namespace": "shop", "streamID": 7, "epoch": 1,
                "acceptedOffset": 90, "lagRecords": 10, "lagSeconds": 61}]});
        assert_eq!(
            Value::from_iter(DeliverySummary::new(&stats).fields()),
            expected
        );
    }

    #[test]
    fn parked_records_and_a_failing_record_are_shown() {
        let mut stats = Stats {
            parked_records: 45,
            parked_time_ms: 61_900,
            ..idle()
        };
        stats.streams[0].furthest_offset = Some(95);
        stats.streams[0].report.as_mut().unwrap().record_fails = true;
        let status = Value::from_iter(DeliverySummary::new(&stats).fields());
        let stream = &status["streams"][0];
        assert_eq!(
            json!([status["parkedRecords"], status["lastParkedTime"]]),
            json!([45, "1970-01-01T00:01:01Z"])
        );
        assert_eq!(
            json!([stream["furthestOffset"], stream["recordFails"]]),
            json!([95, true])
        );
    }

    #[test]
    fn append_error_is_shown_within_its_limit() {
        let stats = Stats {
            append_error: "x".repeat(REMOTE_TEXT_BYTES_MAX + 1),
            ..idle()
        };
        let expected = ("appendError", json!("x".repeat(REMOTE_TEXT_BYTES_MAX)));
        assert!(DeliverySummary::new(&stats).fields().contains(&expected));
    }

    #[test]
    fn unknown_lag_is_absent() {
        let summary = DeliverySummary::new(&Stats {
            lag_records: None,
            lag_ms: None,
            ..idle()
        });
        assert_eq!((summary.lag_records, summary.lag_seconds), (None, None));
    }

    #[test]
    fn conditions_claim_only_what_the_totals_prove() {
        let stale = "Unknown/ReportsStale Unknown/ReportsStale";
        let retrying = Stats {
            retrying_streams: 1,
            ..reported(PushState::Retrying, 0, 0)
        };
        let failing = "False/Retrying False/Retrying";
        for (stats, expected) in [
            (idle(), "True/Idle True/AsExpected"),
            (
                lagging(900, CAUGHT_UP_LAG_MS_MAX),
                "True/Delivering True/AsExpected",
            ),
            (
                lagging(1, CAUGHT_UP_LAG_MS_MAX + 1),
                "True/Delivering False/Lagging",
            ),
            (
                Stats {
                    lag_ms: None,
                    ..lagging(1, 0)
                },
                "True/Delivering False/Lagging",
            ),
            (
                Stats {
                    stale_streams: 1,
                    ..idle()
                },
                stale,
            ),
            (
                Stats {
                    lag_records: None,
                    ..idle()
                },
                stale,
            ),
            (
                Stats {
                    stream_count: 0,
                    ..idle()
                },
                stale,
            ),
            (
                Stats {
                    pusher_count: 0,
                    ..idle()
                },
                "False/NoPushers Unknown/NoPushers",
            ),
            (
                Stats {
                    paused: true,
                    ..idle()
                },
                "False/Paused True/AsExpected",
            ),
            (
                Stats {
                    paused: true,
                    ..lagging(1, 0)
                },
                "False/Paused False/Paused",
            ),
            (retrying, failing),
            (halted(), "False/Halted False/Halted"),
            (
                Stats {
                    stale_streams: 1,
                    ..halted()
                },
                "False/Halted False/Halted",
            ),
            (
                Stats {
                    streams: Vec::new(),
                    ..halted()
                },
                failing,
            ),
        ] {
            assert_eq!(states(&DeliverySummary::new(&stats)), expected, "{stats:?}");
        }
    }

    #[test]
    fn archive_interval_does_not_count_against_caught_up() {
        let verdicts = [60_000, 60_001].map(|ms| {
            let stats = Stats {
                archive_interval_ms: Some(60_000),
                ..lagging(1, CAUGHT_UP_LAG_MS_MAX + ms)
            };
            caught_up(&stats).0
        });
        assert_eq!(verdicts, [True, False]);
    }

    #[test]
    fn every_halt_names_its_cause_in_the_message() {
        for (halt, cause) in [
            (PushState::HaltedStreamRecreated, "STREAM_RECREATED"),
            (PushState::HaltedEpochChanged, "EPOCH_CHANGED"),
            (PushState::HaltedTrimmed, "TRIMMED"),
            (PushState::HaltedAheadOfStream, "AHEAD_OF_STREAM"),
            (PushState::HaltedRecordsLost, "RECORDS_LOST"),
            (PushState::HaltedShardMismatch, "SHARD_MISMATCH"),
            (PushState::HaltedRejected, "REJECTED"),
        ] {
            let stats = Stats {
                halted_streams: 1,
                ..reported(halt, 1, 1)
            };
            let text = format!("Stream shop/orders in pod p is HALTED_{cause}: m");
            assert_eq!(delivering(&stats), (False, "Halted", text));
        }
    }

    #[test]
    fn halt_stays_visible_while_the_spec_changes() {
        let summary = DeliverySummary::new(&halted());
        assert_eq!(
            summary.delivering.2,
            "Stream shop/orders in pod p is HALTED_REJECTED: m"
        );
        let expected = DeliverySummary {
            lag_records: None,
            lag_seconds: None,
            ..summary.clone()
        };
        assert_eq!(summary.outdated(), expected);
    }

    #[test]
    fn status_lists_at_most_ten_streams() {
        let shown = |names: Vec<usize>| {
            let stream = |name| {
                let mut stream = idle().streams.remove(0);
                stream.report.as_mut().unwrap().stream = format!("shop/s{name}");
                stream
            };
            let streams = names.into_iter().map(stream).collect();
            DeliverySummary::new(&Stats { streams, ..idle() })
                .streams
                .len()
        };
        assert_eq!([(0..10).collect(), (0..11).collect()].map(shown), [10, 10]);
    }

    #[test]
    fn status_has_room_for_all_shards_of_a_stream() {
        let most = pyramid_protocol::limits::SHARDS_MAX;
        for (count, expected) in [(8, 10), (16, 16), (most, most), (most + 1, most)] {
            let mut row = halted().streams.remove(0);
            row.report.as_mut().unwrap().shard = Some(pb::Shard { index: 0, count });
            let shown = worst_streams(&vec![row; 100]);
            assert_eq!(shown.len(), expected as usize);
            assert_eq!(shown.iter().filter(|it| it.message.is_some()).count(), 10);
        }
    }

    #[test]
    fn rows_and_conditions_name_the_shard() {
        let row = |state, index| {
            let mut row = reported(state, 9, 9).streams.remove(0);
            row.report.as_mut().unwrap().shard = Some(pb::Shard { index, count: 32 });
            row
        };
        let streams = vec![
            row(PushState::HaltedShardMismatch, 5),
            row(PushState::Pushing, 0),
        ];
        let summary = DeliverySummary::new(&Stats {
            streams,
            ..halted()
        });
        let shards: Vec<_> = summary
            .streams
            .iter()
            .map(|it| it.shard.as_deref())
            .collect();
        assert_eq!(shards, [Some("5/32"), Some("0/32")]);
        let text = "Stream shop/orders#5/32 in pod p is HALTED_SHARD_MISMATCH: m".to_owned();
        assert_eq!(summary.delivering, (False, "Halted", text));
    }

    #[test]
    fn reported_texts_are_truncated_in_the_status() {
        let summaries = [0, 1].map(|excess| {
            let name = "n".repeat(DNS_SUBDOMAIN_LEN_MAX + excess);
            let mut stats = halted();
            let report = stats.streams[0].report.as_mut().unwrap();
            report.stream = format!("{name}/{name}");
            report.message = "m".repeat(REMOTE_TEXT_BYTES_MAX + excess);
            stats.streams[0].pod = name;
            DeliverySummary::new(&stats)
        });
        assert_eq!(summaries[0], summaries[1]);
        let shown = summaries[0].streams[0].clone();
        let names = [shown.name, shown.namespace, shown.pod.unwrap()];
        assert_eq!(names.map(|name| name.len()), [DNS_SUBDOMAIN_LEN_MAX; 3]);
        assert_eq!(shown.message.unwrap().len(), REMOTE_TEXT_BYTES_MAX);
    }
}
