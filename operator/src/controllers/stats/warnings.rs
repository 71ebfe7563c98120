//! Decides when a Subscription that receives nothing gets a warning event.

use std::collections::HashMap;
use std::mem;
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use kube::runtime::events::EventType;
use kube::{Resource, ResourceExt};
use pyramid_crds::Subscription;
use pyramid_crds::condition::{find, reasons, types};
use tokio::time::Instant;

use super::delivery::DeliverySummary;
use crate::context::Context;

/// A deploy or a retry can interrupt delivery for this long without a warning.
const WARNING_DELAY: Duration = Duration::from_secs(60);
/// Further warnings wait for a later round, so that a common cause does not flood the API server.
const WARNINGS_PER_ROUND_MAX: usize = 10;

/// The interruptions of all Subscriptions. Each is reported once per reason. They are only kept in
/// memory, so a new leader reports those that persist once more.
#[derive(Default)]
pub(super) struct DeliveryWarnings {
    /// The interruptions of the previous round and of the current one, by UID.
    previous: HashMap<String, Interruption>,
    current: HashMap<String, Interruption>,
    due: Vec<Warning>,
}

/// A period without delivery. It continues if the reason changes, as it does in a crash loop.
struct Interruption {
    since: Instant,
    reported_reasons: Vec<String>,
}

/// A warning event that is due.
pub(super) struct Warning {
    object: ObjectReference,
    reason: String,
    note: String,
}

impl Warning {
    pub(super) async fn publish(&self, context: &Context) {
        context
            .publish_distinct_event(&self.object, EventType::Warning, &self.reason, &self.note)
            .await;
    }
}

impl DeliveryWarnings {
    /// Records the state of a Subscription in the current round.
    pub(super) fn observe(&mut self, subscription: &Subscription, summary: &DeliverySummary) {
        let Some((reason, note)) = problem(subscription, summary) else {
            return;
        };
        let uid = subscription.uid().unwrap_or_default();
        let mut interruption = self.previous.remove(&uid).unwrap_or_else(|| Interruption {
            since: Instant::now(),
            reported_reasons: Vec::new(),
        });
        let is_lasting = reason == reasons::HALTED || interruption.since.elapsed() >= WARNING_DELAY;
        let is_reported = interruption.reported_reasons.iter().any(|it| it == reason);
        if is_lasting && !is_reported && self.due.len() < WARNINGS_PER_ROUND_MAX {
            interruption.reported_reasons.push(reason.to_owned());
            self.due.push(Warning {
                object: subscription.object_ref(&()),
                reason: reason.to_owned(),
                note: note.to_owned(),
            });
        }
        self.current.insert(uid, interruption);
    }

    /// Forgets the interruptions that have ended, and returns the warnings to publish.
    pub(super) fn finish_round(&mut self) -> Vec<Warning> {
        self.previous = mem::take(&mut self.current);
        mem::take(&mut self.due)
    }
}

/// Returns the reason and the message if the application misses records. A Writer that does not
/// respond is left out, because it has its own events.
fn problem<'a>(
    subscription: &'a Subscription,
    summary: &'a DeliverySummary,
) -> Option<(&'a str, &'a str)> {
    let (reason, message) = summary.delivering();
    match reason {
        reasons::HALTED
        | reasons::RETRYING
        | reasons::REPORTS_STALE
        | reasons::REF_NOT_PERMITTED
        | reasons::STREAM_NOT_FOUND
        | reasons::INVALID_SPEC => Some((reason, message)),
        // A consumer may scale to zero while it has nothing to read.
        reasons::NO_PUSHERS if summary.may_lag() => Some((reason, message)),
        reasons::PENDING => {
            let ready = find(&subscription.status.as_ref()?.conditions, types::READY)?;
            (ready.status == "False").then_some((ready.reason.as_str(), ready.message.as_str()))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::v1::SubscriptionStats as Stats;
    use serde_json::json;
    use tokio::time::advance;

    use super::*;
    use crate::controllers::fixture::object;
    use crate::controllers::stats::delivery::tests::{halted, idle, lagging};

    const NONE: [&str; 0] = [];

    fn subscription(name: &str, ready: &str) -> Subscription {
        let spec = json!({"streams": [{"name": "orders"}]});
        let mut object = object("Subscription", name, &spec);
        object["status"] = json!({"conditions": [{"type": "Ready", "status": ready,
            "reason": "StreamNotFound", "message": "",
            "lastTransitionTime": "2030-01-01T00:00:00Z"}]});
        serde_json::from_value(object).unwrap()
    }

    fn changed(mut stats: Stats, change: impl FnOnce(&mut Stats)) -> DeliverySummary {
        change(&mut stats);
        DeliverySummary::new(&stats)
    }

    /// Runs a round with one Subscription, and returns the reasons of the warnings.
    fn round(warnings: &mut DeliveryWarnings, summary: &DeliverySummary) -> Vec<String> {
        warnings.observe(&subscription("s", "True"), summary);
        let due = warnings.finish_round();
        due.into_iter().map(|it| it.reason).collect()
    }

    #[test]
    fn only_missed_records_are_a_problem() {
        let behind = || lagging(5, 90_000);
        let unknown = Stats {
            lag_records: None,
            ..idle()
        };
        let ready = subscription("s", "True");
        for (summary, expected) in [
            (DeliverySummary::new(&behind()), None),
            (changed(behind(), |it| it.paused = true), None),
            (changed(idle(), |it| it.pusher_count = 0), None),
            (
                changed(behind(), |it| it.pusher_count = 0),
                Some("NoPushers"),
            ),
            (
                changed(unknown, |it| it.pusher_count = 0),
                Some("NoPushers"),
            ),
            (
                changed(idle(), |it| it.stale_streams = 1),
                Some("ReportsStale"),
            ),
            (DeliverySummary::unreachable(), None),
            (DeliverySummary::pending(), None),
        ] {
            let reason = problem(&ready, &summary).map(|it| it.0);
            assert_eq!(reason, expected, "{summary:?}");
        }
        assert_eq!(
            problem(&subscription("s", "False"), &DeliverySummary::pending()),
            Some(("StreamNotFound", ""))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn lasting_interruption_is_reported_once_per_reason() {
        let retrying = changed(idle(), |it| it.retrying_streams = 1);
        let detached = changed(lagging(1, 1), |it| it.pusher_count = 0);
        let mut warnings = DeliveryWarnings::default();
        // The second interruption gets its own delay and warnings.
        for _ in 0..2 {
            assert_eq!(round(&mut warnings, &detached), NONE);
            advance(WARNING_DELAY.saturating_sub(Duration::from_millis(1))).await;
            assert_eq!(round(&mut warnings, &retrying), NONE);
            advance(Duration::from_millis(1)).await;
            assert_eq!(round(&mut warnings, &retrying), ["Retrying"]);
            assert_eq!(round(&mut warnings, &detached), ["NoPushers"]);
            assert_eq!(round(&mut warnings, &retrying), NONE);
            assert_eq!(round(&mut warnings, &DeliverySummary::new(&idle())), NONE);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn halts_are_reported_at_once_up_to_the_limit() {
        let halt = DeliverySummary::new(&halted());
        let mut warnings = DeliveryWarnings::default();
        for expected in [WARNINGS_PER_ROUND_MAX, 1, 0] {
            for index in 0..=WARNINGS_PER_ROUND_MAX {
                warnings.observe(&subscription(&format!("s{index}"), "False"), &halt);
            }
            assert_eq!(warnings.finish_round().len(), expected);
        }
    }
}
