//! Shows the worst outbox of each Stream in its status. The Writer judges the outboxes, and no other
//! condition depends on this one.

use std::collections::BTreeMap;
use std::sync::Arc;

use kube::runtime::events::EventType;
use kube::{Resource as _, ResourceExt};
use pyramid_crds::Stream;
use pyramid_crds::condition::ConditionStatus::{False, True, Unknown};
use pyramid_crds::condition::{reasons, types};
use pyramid_protocol::pb::v1::OutboxState;
use pyramid_telemetry::commands;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::coop::consume_budget;
use tokio::time::sleep;

use super::{WriteThrottle, WriterReports, log_failure, new_throttle, writers_by_name};
use crate::controllers::cache::Cache;
use crate::controllers::cache::declarations::{ObjectKey, scan_pause};
use crate::controllers::cache::stream_stats::OutboxSummary;
use crate::controllers::cache::writers::{WriterName, WriterTarget};
use crate::kubernetes::OUTBOX_MANAGER;
use crate::status::outbox::{current_status, shown_reason};
use crate::status::{self, DesiredCondition, StatusUpdate};

/// The number of Streams per round of which only the texts are updated. More would delay the news of
/// the next round.
const DETAILS_PER_ROUND_MAX: usize = 50;

/// The column and the condition of a Stream that has an outbox.
type OutboxView = (String, DesiredCondition);

/// What becomes of the outbox that a Stream shows.
enum Update {
    Keep,
    Write(Option<OutboxView>),
}

/// Writes the changed reasons of each round at once, and changed texts as the throttle allows.
pub(super) async fn write_outboxes(
    cache: &Cache,
    mut receiver: watch::Receiver<Arc<WriterReports>>,
) {
    let mut throttle = new_throttle(cache);
    let mut is_listing = cache.is_listing_streams.subscribe();
    while receiver.changed().await.is_ok() {
        // This cannot fail, because the cache owns the sender.
        drop(is_listing.wait_for(|is_listing| !is_listing).await);
        throttle.prune();
        let writers = writers_by_name(cache);
        let streams = cache.stores.streams.state();
        let pause = scan_pause(streams.len());
        let mut details_left = DETAILS_PER_ROUND_MAX;
        for guarded in streams {
            consume_budget().await;
            let Ok(stream) = &guarded.0 else { continue };
            let view = view(cache, stream, &writers, &receiver.borrow());
            if let Update::Write(view) = update(shown_reason(stream), view) {
                write(cache, &mut throttle, &mut details_left, stream, view).await;
            }
        }
        sleep(pause).await;
    }
}

/// Keeps the outbox of a first Job in view until that outbox has worked. Without a cursor, the Writer
/// forgets the Job's report when its leader changes, and after a day.
fn update(shown: Option<&str>, mut view: Option<OutboxView>) -> Update {
    if matches!(shown, Some(reasons::NEVER_REPORTED | reasons::NEVER_SENT)) {
        let Some((_, condition)) = &mut view else {
            return Update::Keep;
        };
        match condition.reason {
            reasons::ADMIN_UNREACHABLE => return Update::Keep,
            reasons::OUTBOX_FAILING | reasons::ROWS_WAITING | reasons::ROWS_UNKNOWN => {
                condition.reason = reasons::NEVER_SENT;
            }
            _ => {}
        }
    }
    Update::Write(view)
}

fn view(
    cache: &Cache,
    stream: &Stream,
    writers: &BTreeMap<WriterName, WriterTarget>,
    reports: &WriterReports,
) -> Option<OutboxView> {
    let name = ObjectKey::stream(stream.metadata.namespace.as_deref()?, &stream.name_any());
    let uid = stream.metadata.uid.as_deref()?;
    let writer = WriterName::from_stream(stream)?;
    let is_responding = matches!(reports.get(&writer), Some(Some(it)) if it.is_recent());
    let writer = writers.get(&writer).filter(|_| is_responding);
    match writer.and_then(|it| cache.declarations.stream_stats(it, &name, uid)) {
        Some(stats) => stats.outbox.map(|it| describe(&it)),
        None => stream
            .status
            .as_ref()?
            .outbox
            .as_ref()
            .map(|_| unreachable()),
    }
}

fn describe(outbox: &OutboxSummary) -> OutboxView {
    let (status, reason) = match outbox.state {
        OutboxState::Failing => (False, reasons::OUTBOX_FAILING),
        OutboxState::LostTransactions => (False, reasons::LOST_TRANSACTIONS),
        OutboxState::RowsWaiting => (False, reasons::ROWS_WAITING),
        OutboxState::Paused => (False, reasons::PAUSED),
        OutboxState::RowsWithheld => (False, reasons::ROWS_WITHHELD),
        OutboxState::NoSender => (Unknown, reasons::NO_PUSHERS),
        OutboxState::RowsUnknown | OutboxState::Unspecified => (Unknown, reasons::ROWS_UNKNOWN),
        OutboxState::Backfilling => (True, reasons::BACKFILLING),
        OutboxState::Sending => (True, reasons::AS_EXPECTED),
    };
    let advice = commands::complete_with(&outbox.message, commands::add_namespace);
    let text = format!("Outbox: {}. {advice}", outbox.summary);
    let condition = DesiredCondition::new(types::OUTBOX_SENDING, status, reason, text.trim_end());
    (outbox.summary.clone(), condition)
}

fn unreachable() -> OutboxView {
    let reason = reasons::ADMIN_UNREACHABLE;
    let text = "The Writer is not responding, so rows may be waiting";
    let condition = DesiredCondition::new(types::OUTBOX_SENDING, Unknown, reason, text);
    ("unknown".to_owned(), condition)
}

async fn write(
    cache: &Cache,
    throttle: &mut WriteThrottle,
    details_left: &mut usize,
    stream: &Stream,
    view: Option<OutboxView>,
) {
    let shown = shown_reason(stream);
    if (shown.is_none() && view.is_none()) || stream.metadata.deletion_timestamp.is_some() {
        return;
    }
    let (column, condition) = view.unzip();
    let current = current_status(stream);
    let update = StatusUpdate {
        manager: OUTBOX_MANAGER,
        fields: vec![("outbox", json!(column))],
        types: &[types::OUTBOX_SENDING],
        desired: condition.as_slice(),
    };
    let uid = stream.uid().unwrap_or_default();
    let is_transition = shown != condition.as_ref().map(|it| it.reason);
    if !is_transition {
        if *details_left == 0 || !throttle.is_due(&uid) || !status::would_change(&current, &update)
        {
            return;
        }
        *details_left -= 1;
    }
    throttle.take(&uid).await;
    let written = status::write(&cache.context.client, &current, &update).await;
    log_failure(
        written,
        &stream.namespace().unwrap_or_default(),
        &stream.name_any(),
    );
    let is_problem = |it: &&DesiredCondition| it.status == False && it.reason != reasons::PAUSED;
    if let Some(problem) = condition
        .as_ref()
        .filter(|it| is_transition && is_problem(it))
    {
        // Two failures share a reason, but each has a cause of its own.
        let object = stream.object_ref(&());
        (cache.context)
            .publish_distinct_event(
                &object,
                EventType::Warning,
                problem.reason,
                &problem.message,
            )
            .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the reason that a Stream shows after each of these reasons of the Writer.
    fn shown_after(first: &'static str, reported: &[Option<&'static str>]) -> Vec<&'static str> {
        let mut shown = Some(first);
        let step = |reason: &Option<&'static str>| {
            let condition = |it| DesiredCondition::new(types::OUTBOX_SENDING, False, it, "");
            let view = reason.map(|it| (String::new(), condition(it)));
            if let Update::Write(view) = update(shown, view) {
                shown = view.map(|it| it.1.reason);
            }
            shown.unwrap_or("none")
        };
        reported.iter().map(step).collect()
    }

    #[test]
    fn first_job_is_shown_until_its_outbox_works() {
        let reported = [
            None,
            Some("OutboxFailing"),
            Some("AdminUnreachable"),
            None,
            Some("AsExpected"),
            None,
        ];
        assert_eq!(
            shown_after("NeverReported", &reported).join(" "),
            "NeverReported NeverSent NeverSent NeverSent AsExpected none"
        );
        assert_eq!(
            shown_after("AsExpected", &reported[1..]).join(" "),
            "OutboxFailing AdminUnreachable none AsExpected none"
        );
    }
}
