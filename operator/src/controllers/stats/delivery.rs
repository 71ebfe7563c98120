//! Aggregates pusher reports into the status of a Subscription.

use std::collections::{BTreeMap, BTreeSet};

use pyramid_crds::condition::ConditionStatus::{False, True};
use pyramid_crds::condition::{reasons, types};
use pyramid_crds::subscription::{STATUS_STREAMS_MAX, StreamLag};
use pyramid_protocol::pb::v1::{self as pb, PushState};
use pyramid_protocol::text::truncate;

use crate::controllers::status::DesiredCondition;
use crate::kubernetes::DNS_SUBDOMAIN_LEN_MAX;
use crate::writer_client::REMOTE_TEXT_BYTES_MAX;

/// The aggregated reports of one Subscription's pushers.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct DeliverySummary {
    pub(super) connected_pushers: usize,
    /// The total lag, or `None` if no pusher has reported a position.
    pub(super) lag_records: Option<i64>,
    /// Up to ten streams, the worst first.
    pub(super) streams: Vec<StreamLag>,
    /// The `Delivering` condition.
    pub(super) delivering: DesiredCondition,
}

/// The worst report for one stream.
struct StreamReport<'a> {
    pod: &'a str,
    report: &'a pb::StreamReport,
    accepted: Option<u64>,
    lag: Option<u64>,
}

/// Aggregates the reports for `subscription`, which has the form `namespace/name`.
pub(super) fn summarize_delivery(
    subscription: &str,
    is_paused: bool,
    pushers: &[pb::AttachedPusher],
) -> DeliverySummary {
    let attached: Vec<(&pb::AttachHello, &[pb::AttachedStream])> = pushers
        .iter()
        .filter_map(|pusher| Some((pusher.hello.as_ref()?, &*pusher.streams)))
        .filter(|(hello, _)| hello.subscription == subscription)
        .collect();
    let pods: BTreeSet<&str> = attached.iter().map(|(hello, _)| hello.pod.as_str()).collect();
    let mut worst: BTreeMap<&str, StreamReport<'_>> = BTreeMap::new();
    for (hello, streams) in &attached {
        for stream in *streams {
            let Some(report) = &stream.report else { continue };
            // The active Pod reports the state of this stream.
            if report.state() == PushState::Standby {
                continue;
            }
            let accepted = report.accepted.as_ref().map(|position| position.offset);
            let lag = accepted.zip(stream.next_offset).map(|(at, next)| next.saturating_sub(at));
            let entry = StreamReport { pod: &hello.pod, report, accepted, lag };
            match worst.get(report.stream.as_str()) {
                Some(other) if severity(other) >= severity(&entry) => {}
                Some(_) | None => {
                    worst.insert(&report.stream, entry);
                }
            }
        }
    }
    let lags = || worst.values().filter_map(|report| report.lag);
    let sum = lags().fold(0_u64, u64::saturating_add);
    DeliverySummary {
        connected_pushers: pods.len(),
        lag_records: lags().next().map(|_| to_i64(sum)),
        streams: worst_streams(&worst),
        delivering: delivering_condition(is_paused, attached.is_empty(), &worst, sum),
    }
}

/// Orders reports by severity: halted first, then retrying, then by lag.
fn severity(entry: &StreamReport<'_>) -> (bool, bool, Option<u64>) {
    (
        halt_reason(entry.report.state()).is_some(),
        entry.report.state() == PushState::Retrying,
        entry.lag,
    )
}

fn worst_streams(worst: &BTreeMap<&str, StreamReport<'_>>) -> Vec<StreamLag> {
    let mut streams: Vec<(&str, &StreamReport<'_>)> =
        worst.iter().map(|(name, report)| (*name, report)).collect();
    streams.sort_by_key(|(_, entry)| std::cmp::Reverse(severity(entry)));
    let shown = streams.into_iter().take(STATUS_STREAMS_MAX).filter_map(|(full, report)| {
        let (namespace, name) = full.split_once('/')?;
        // A tenant's Writer or pusher chooses these texts, and the status is cached.
        let as_name = |text: &str| truncate(text, DNS_SUBDOMAIN_LEN_MAX).to_owned();
        let message = truncate(&report.report.message, REMOTE_TEXT_BYTES_MAX);
        Some(StreamLag {
            name: as_name(name),
            namespace: as_name(namespace),
            accepted_offset: report.accepted.map(to_i64),
            lag_records: report.lag.map(to_i64),
            active_pod: Some(as_name(report.pod)).filter(|pod| !pod.is_empty()),
            state: Some(report.report.state().as_str_name().to_owned()),
            message: Some(message.to_owned()).filter(|message| !message.is_empty()),
        })
    });
    shown.collect()
}

fn delivering_condition(
    is_paused: bool,
    has_no_pushers: bool,
    worst: &BTreeMap<&str, StreamReport<'_>>,
    lag: u64,
) -> DesiredCondition {
    let condition = |status, reason, text: String| {
        DesiredCondition::new(types::DELIVERING, status, reason, text)
    };
    if is_paused {
        return condition(False, reasons::PAUSED, "spec.state is Paused".to_owned());
    }
    if has_no_pushers {
        let text = "No pusher is connected; add the Subscription to the pyramid.dev/subscriptions \
             annotation of the Pods";
        return condition(False, reasons::NO_CONSUMERS, text.to_owned());
    }
    let describe = |name: &str, report: &StreamReport<'_>| {
        format!("Stream {name} in pod {}: {}", report.pod, report.report.message)
    };
    let halted = worst.iter().find_map(|(name, report)| {
        Some((halt_reason(report.report.state())?, describe(name, report)))
    });
    if let Some((reason, text)) = halted {
        return condition(False, reason, text);
    }
    let retrying = worst.iter().find(|(_, report)| report.report.state() == PushState::Retrying);
    if let Some((name, entry)) = retrying {
        return condition(False, reasons::CONSUMER_UNREACHABLE, describe(name, entry));
    }
    if worst.values().all(|report| report.report.state() == PushState::Waiting) && lag == 0 {
        return condition(True, reasons::IDLE, "All records have been accepted".to_owned());
    }
    condition(True, reasons::DELIVERING, "Records are being delivered".to_owned())
}

/// Returns the condition reason if `state` is a halt.
fn halt_reason(state: PushState) -> Option<&'static str> {
    match state {
        PushState::HaltedStreamReplaced => Some(reasons::STREAM_REPLACED),
        PushState::HaltedEpochChanged => Some(reasons::EPOCH_CHANGED),
        PushState::HaltedTrimmed => Some(reasons::TRIMMED),
        PushState::HaltedAheadOfStream => Some(reasons::AHEAD_OF_STREAM),
        PushState::HaltedRejected => Some(reasons::REJECTED),
        PushState::Unspecified
        | PushState::Asking
        | PushState::Pushing
        | PushState::Waiting
        | PushState::Retrying
        | PushState::Paused
        | PushState::Standby => None,
    }
}

/// Converts with saturation, because Kubernetes integers are signed.
pub(super) fn to_i64(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use pyramid_crds::condition::ConditionStatus;

    use super::*;

    /// Returns a pusher with the given accepted offsets. Each stream's next offset is 100.
    fn pusher(pod: &str, streams: &[(&str, u64, PushState)]) -> pb::AttachedPusher {
        let report = |(stream, offset, state): &(&str, u64, PushState)| pb::AttachedStream {
            report: Some(pb::StreamReport {
                stream: (*stream).into(),
                accepted: Some(pb::Position { stream_id: 1, epoch: 1, offset: *offset }),
                state: (*state).into(),
                message: "m".into(),
                ..pb::StreamReport::default()
            }),
            next_offset: Some(100),
        };
        let hello = pb::AttachHello {
            subscription: "shop/s".into(),
            pod: pod.into(),
            ..pb::AttachHello::default()
        };
        pb::AttachedPusher { hello: Some(hello), streams: streams.iter().map(report).collect() }
    }

    fn outcome(pushers: &[pb::AttachedPusher], is_paused: bool) -> (ConditionStatus, &'static str) {
        let condition = summarize_delivery("shop/s", is_paused, pushers).delivering;
        (condition.status, condition.reason)
    }

    #[test]
    fn lag_sums_the_slowest_pod_of_each_stream() {
        use PushState::{Pushing, Standby, Waiting};
        let pushers = [
            pusher("p0", &[("shop/a", 90, Pushing), ("shop/b", 100, Waiting)]),
            pusher("p1", &[("shop/a", 70, Pushing), ("shop/b", 10, Standby)]),
        ];
        let lag = |name: &str, at, lag, pod: &str, state: &str| StreamLag {
            name: name.into(),
            namespace: "shop".into(),
            accepted_offset: Some(at),
            lag_records: Some(lag),
            active_pod: Some(pod.into()),
            state: Some(state.into()),
            message: Some("m".into()),
        };
        let text = "Records are being delivered";
        let expected = DeliverySummary {
            connected_pushers: 2,
            lag_records: Some(30),
            streams: vec![lag("a", 70, 30, "p1", "PUSHING"), lag("b", 100, 0, "p0", "WAITING")],
            delivering: DesiredCondition::new("Delivering", True, "Delivering", text),
        };
        assert_eq!(summarize_delivery("shop/s", false, &pushers), expected);
        assert_eq!(summarize_delivery("shop/other", false, &pushers).connected_pushers, 0);
    }

    #[test]
    fn lag_is_unknown_without_a_position() {
        let mut starting = pusher("p", &[("shop/a", 0, PushState::Asking)]);
        starting.streams[0].report.as_mut().unwrap().accepted = None;
        let delivery = summarize_delivery("shop/s", false, &[starting]);
        assert_eq!((delivery.lag_records, delivery.streams[0].accepted_offset), (None, None));
    }

    #[test]
    fn delivering_reports_the_worst_state() {
        use PushState::{HaltedRejected, Pushing, Retrying, Waiting};
        let (yes, no) = (True, False);
        let single = |streams: &[(&str, u64, PushState)]| vec![pusher("p", streams)];
        let cases = [
            (Vec::new(), (no, "NoConsumers")),
            (single(&[]), (yes, "Idle")),
            (single(&[("shop/a", 100, Waiting)]), (yes, "Idle")),
            (single(&[("shop/a", 99, Waiting)]), (yes, "Delivering")),
            (single(&[("shop/a", 100, Waiting), ("shop/b", 1, Pushing)]), (yes, "Delivering")),
            (
                single(&[("shop/a", 1, Pushing), ("shop/b", 9, Retrying)]),
                (no, "ConsumerUnreachable"),
            ),
            (single(&[("shop/a", 1, Retrying), ("shop/b", 9, HaltedRejected)]), (no, "Rejected")),
        ];
        for (pushers, expected) in cases {
            assert_eq!(outcome(&pushers, false), expected, "{pushers:?}");
            assert_eq!(outcome(&pushers, true), (no, "Paused"));
        }
    }

    #[test]
    fn halted_pod_outranks_lagging_pod() {
        use PushState::{HaltedTrimmed, Pushing};
        let pushers = [
            pusher("p0", &[("shop/a", 99, HaltedTrimmed)]),
            pusher("p1", &[("shop/a", 0, Pushing)]),
        ];
        let delivery = summarize_delivery("shop/s", false, &pushers);
        assert_eq!(delivery.delivering.message, "Stream shop/a in pod p0: m");
        assert_eq!(delivery.streams[0].state.as_deref(), Some("HALTED_TRIMMED"));
    }

    #[test]
    fn retrying_stream_outranks_lagging_streams() {
        let names: Vec<String> = (0..10).map(|n| format!("shop/s{n}")).collect();
        let lagging = names.iter().map(|name| (name.as_str(), 0, PushState::Pushing));
        let streams: Vec<_> = lagging.chain([("shop/x", 99, PushState::Retrying)]).collect();
        let first = summarize_delivery("shop/s", false, &[pusher("p", &streams)]).streams.remove(0);
        let details =
            [&first.state, &first.message].map(|text| text.as_deref().unwrap_or_default());
        assert_eq!((&*first.name, details), ("x", ["RETRYING", "m"]));
    }

    #[test]
    fn status_lists_the_ten_worst_streams() {
        let names: Vec<String> = (0..12).map(|n| format!("shop/s{n}")).collect();
        let streams: Vec<(&str, u64, PushState)> = names
            .iter()
            .zip(0..)
            .map(|(name, at)| (name.as_str(), at, PushState::Pushing))
            .collect();
        let delivery = summarize_delivery("shop/s", false, &[pusher("p", &streams)]);
        let shown: Vec<&str> = delivery.streams.iter().map(|other| other.name.as_str()).collect();
        assert_eq!(shown, ["s0", "s1", "s2", "s3", "s4", "s5", "s6", "s7", "s8", "s9"]);
        assert_eq!(delivery.lag_records, Some((0..12).map(|at| 100 - at).sum()));
    }

    #[test]
    fn reported_texts_are_truncated_in_the_status() {
        for excess in [0, 1] {
            let name = "n".repeat(DNS_SUBDOMAIN_LEN_MAX + excess);
            let mut long = pusher(&name, &[(&format!("{name}/{name}"), 0, PushState::Retrying)]);
            let report = long.streams[0].report.as_mut().unwrap();
            report.message = "m".repeat(REMOTE_TEXT_BYTES_MAX + excess);
            let shown = summarize_delivery("shop/s", false, &[long]).streams.remove(0);
            let names = [shown.name, shown.namespace, shown.active_pod.unwrap()];
            assert_eq!(names.map(|name| name.len()), [DNS_SUBDOMAIN_LEN_MAX; 3]);
            assert_eq!(shown.message.unwrap().len(), REMOTE_TEXT_BYTES_MAX);
        }
    }
}
