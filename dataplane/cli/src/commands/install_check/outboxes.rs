//! Checks that the outboxes of the namespace's Streams and Pods send their rows.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt as _;
use pyramid_crds::Stream;
use pyramid_crds::condition::{find, reasons, types};
use pyramid_protocol::pb::v1::{self as pb, OutboxState};
use pyramid_runtime::{Clock as _, SystemClock};
use tokio::time::timeout;

use super::pushers::{RunningPusher, is_settled};
use super::{CheckFinding, CheckStatus, PUSHER_CONTAINER};
use crate::cluster::{Cluster, streams};

const CHECK_NAME: &str = "outboxes";
const WRITER_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks the namespace's `streams`, and the Streams of other namespaces to which its Pods publish.
/// Reports nothing if no Stream has an outbox.
pub(super) async fn check(
    cluster: &Cluster,
    mut streams: Vec<Stream>,
    pushers: &[RunningPusher],
) -> Vec<CheckFinding> {
    let mut findings = Vec::new();
    let listed = pushers.iter().flat_map(|it| &it.outbox_streams);
    let listed: BTreeSet<_> = listed.filter_map(|it| it.split_once('/')).collect();
    for (namespace, name) in listed.into_iter().filter(|it| it.0 != cluster.namespace) {
        match streams::list(cluster, namespace).await {
            Ok(found) => streams.extend(found.into_iter().filter(|it| it.name_any() == name)),
            Err(error) => {
                let message = format!("{namespace}/{name}: {error:#}");
                findings.push(CheckFinding::skipped(CHECK_NAME, message));
            }
        }
    }
    for stream in &streams {
        let mut finding = of_condition(stream);
        if let Some(pod) = silent_pod(stream, pushers, SystemClock.wall_ms()) {
            // The condition shows only the worst outbox, which can be that of another database. If
            // the Writer cannot be asked for the other outboxes, the condition decides.
            let outboxes = timeout(WRITER_TIMEOUT, Box::pin(fetch_outboxes(cluster, stream))).await;
            if !matches!(outboxes, Ok(Ok(outboxes)) if has_sender_among(&outboxes, pushers)) {
                finding = Some(of_silent_pod(stream, &cluster.namespace, pod));
            }
        }
        findings.extend(finding);
    }
    let count = streams.iter().filter_map(condition).count();
    if findings.is_empty() && count > 0 {
        let message = format!("{count} of the streams have an outbox, and no row is late");
        findings.push(CheckFinding::ok(CHECK_NAME, message));
    }
    findings
}

async fn fetch_outboxes(
    cluster: &Cluster,
    stream: &Stream,
) -> anyhow::Result<Vec<pb::OutboxStatus>> {
    let (target, name) = cluster.resolve_stream(&full_name(stream).parse()?).await?;
    let request = pb::GetStreamRequest {
        stream: name.to_string(),
    };
    Ok(target.client().await?.get_stream(request).await?.outboxes)
}

fn full_name(stream: &Stream) -> String {
    let namespace = stream.namespace().unwrap_or_default();
    format!("{namespace}/{}", stream.name_any())
}

fn condition(stream: &Stream) -> Option<&Condition> {
    find(&stream.status.as_ref()?.conditions, types::OUTBOX_SENDING)
}

/// Only a known fault fails the check, because a pause, a replay and a Deployment that is scaled to zero
/// can be intended.
fn of_condition(stream: &Stream) -> Option<CheckFinding> {
    let sending = condition(stream)?;
    let may_be_intended =
        [reasons::PAUSED, reasons::ROWS_WITHHELD].contains(&sending.reason.as_str());
    let state = match sending.status.as_str() {
        "True" => return None,
        "False" if !may_be_intended => CheckStatus::Failed,
        _ => CheckStatus::Info,
    };
    let namespace = stream.namespace().unwrap_or_default();
    let name = stream.name_any();
    Some(CheckFinding {
        check: CHECK_NAME,
        state,
        message: format!("{namespace}/{name}: {}", sending.message),
        fix: Some(format!(
            "pyramid stream info {name} --namespace {namespace}"
        )),
    })
}

/// Returns a Pod that should have reported on the Stream by now, if the Stream shows no sender. The
/// Stream gets time too, because a new Stream and a new leader of the Writer have no reports yet.
fn silent_pod<'a>(stream: &Stream, pushers: &'a [RunningPusher], now_ms: u64) -> Option<&'a str> {
    let since = match condition(stream) {
        Some(it) if it.reason == reasons::NO_PUSHERS => &it.last_transition_time,
        Some(_) => return None,
        None => stream.metadata.creation_timestamp.as_ref()?,
    };
    let name = full_name(stream);
    let is_expected = |it: &&RunningPusher| it.is_settled && it.outbox_streams.contains(&name);
    let pusher = pushers.iter().find(is_expected)?;
    is_settled(since, now_ms).then_some(&pusher.pod)
}

fn has_sender_among(outboxes: &[pb::OutboxStatus], pushers: &[RunningPusher]) -> bool {
    let mut reported = outboxes
        .iter()
        .filter(|it| it.state() != OutboxState::NoSender);
    reported.any(|outbox| pushers.iter().any(|it| it.pod == outbox.pod))
}

fn of_silent_pod(stream: &Stream, namespace: &str, pod: &str) -> CheckFinding {
    let message = format!(
        "{}: Pod {pod} is running, but the Writer gets no report on its outbox; check the network \
         policies, the pusher's certificate and the Stream's appenders",
        full_name(stream)
    );
    let fix = format!("kubectl logs {pod} --container {PUSHER_CONTAINER} --namespace {namespace}");
    CheckFinding::failed(CHECK_NAME, message, fix)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const EPOCH: &str = "1970-01-01T00:00:00Z";
    const TWO_MINUTES_MS: u64 = 120_000;

    /// Returns the Stream `shop/orders`. `sending` has the form `STATUS/REASON`, or is empty.
    fn stream(sending: &str) -> Stream {
        let condition = sending.split_once('/').map(|(status, reason)| {
            json!({"type": "OutboxSending", "status": status, "reason": reason, "message": "why",
                "lastTransitionTime": EPOCH})
        });
        serde_json::from_value(json!({
            "metadata": {"namespace": "shop", "name": "orders", "creationTimestamp": EPOCH},
            "spec": {},
            "status": {"conditions": condition.as_slice()},
        }))
        .unwrap()
    }

    fn checkout(stream: &str, is_settled: bool) -> [RunningPusher; 1] {
        [RunningPusher {
            pod: "checkout".to_owned(),
            is_settled,
            outbox_streams: vec![stream.to_owned()],
        }]
    }

    #[test]
    fn only_a_known_fault_fails_the_check() {
        for (sending, expected) in [
            ("", None),
            ("True/AsExpected", None),
            ("False/OutboxFailing", Some(CheckStatus::Failed)),
            ("False/RowsWaiting", Some(CheckStatus::Failed)),
            ("False/LostTransactions", Some(CheckStatus::Failed)),
            ("False/Paused", Some(CheckStatus::Info)),
            ("False/RowsWithheld", Some(CheckStatus::Info)),
            ("Unknown/NoPushers", Some(CheckStatus::Info)),
            ("Unknown/RowsUnknown", Some(CheckStatus::Info)),
        ] {
            let found = of_condition(&stream(sending)).map(|it| it.state);
            assert_eq!(found, expected, "{sending}");
        }
    }

    #[test]
    fn running_pod_must_report_once_it_has_had_time() {
        let settled = checkout("shop/orders", true);
        for sending in ["", "Unknown/NoPushers"] {
            let stream = stream(sending);
            let pod = silent_pod(&stream, &settled, TWO_MINUTES_MS);
            assert_eq!(pod, Some("checkout"));
            assert_eq!(silent_pod(&stream, &settled, TWO_MINUTES_MS - 1), None);
            for other in [checkout("shop/orders", false), checkout("web/orders", true)] {
                assert_eq!(silent_pod(&stream, &other, TWO_MINUTES_MS), None);
            }
        }
        for sending in ["True/AsExpected", "Unknown/AdminUnreachable"] {
            assert_eq!(silent_pod(&stream(sending), &settled, TWO_MINUTES_MS), None);
        }
    }

    #[test]
    fn only_a_current_report_of_these_pods_counts() {
        for (state, pod, expected) in [
            (OutboxState::Sending, "checkout", true),
            (OutboxState::Sending, "guest", false),
            (OutboxState::NoSender, "checkout", false),
        ] {
            let outbox = pb::OutboxStatus {
                state: state.into(),
                pod: pod.to_owned(),
                ..pb::OutboxStatus::default()
            };
            let found = has_sender_among(&[outbox], &checkout("shop/orders", false));
            assert_eq!(found, expected, "{state:?} {pod}");
        }
    }
}
