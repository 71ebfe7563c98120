//! Shows the worst outbox of each Stream in its status. The Writer judges the outboxes, and no other
//! condition depends on this one.

use std::collections::BTreeMap;
use std::sync::Arc;

use kube::runtime::events::EventType;
use kube::{Api, ResourceExt};
use pyramid_crds::Stream;
use pyramid_crds::condition::ConditionStatus::{False, True, Unknown};
use pyramid_crds::condition::{find, reasons, types};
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
use crate::controllers::status::{self, CurrentStatus, DesiredCondition, StatusUpdate};
use crate::kubernetes::OUTBOX_MANAGER;

/// The number of Streams per round of which only the texts are updated. More would delay the news of
/// the next round.
const DETAILS_PER_ROUND_MAX: usize = 50;

/// The column and the condition of a Stream that has an outbox.
type OutboxView = (String, DesiredCondition);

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
            let has_report =
                (view.as_ref()).is_some_and(|it| it.1.reason != reasons::ADMIN_UNREACHABLE);
            if has_report || shown_reason(stream) != Some(reasons::NEVER_REPORTED) {
                write(cache, &mut throttle, &mut details_left, stream, view).await;
            }
        }
        sleep(pause).await;
    }
}

/// Shows that a Pod has started with an outbox for a Stream, unless the Stream already shows one. The
/// condition stays until the Writer knows an outbox of the Stream.
pub(crate) async fn expect_outbox_report(
    client: &kube::Client,
    namespace: &str,
    name: &str,
    pod: &str,
) -> Result<(), kube::Error> {
    let streams = Api::<Stream>::namespaced(client.clone(), namespace);
    let stream = streams.get_opt(name).await?;
    let Some(stream) = stream.filter(|it| shown_reason(it).is_none()) else {
        return Ok(());
    };
    let text = format!(
        "Pod {pod} has started with an outbox, but no pusher has reported to the Writer, so rows may \
         be waiting. If that Pod has ended, start a Pod whose outbox lists this stream"
    );
    let reason = reasons::NEVER_REPORTED;
    let update = StatusUpdate {
        manager: OUTBOX_MANAGER,
        fields: vec![("outbox", json!("no sender"))],
        types: &[types::OUTBOX_SENDING],
        desired: &[DesiredCondition::new(
            types::OUTBOX_SENDING,
            Unknown,
            reason,
            text,
        )],
    };
    status::write(client, &current_status(&stream), &update)
        .await
        .map(drop)
}

fn current_status(stream: &Stream) -> CurrentStatus<'_, Stream> {
    let conditions = stream.status.as_ref().map(|it| &*it.conditions);
    CurrentStatus {
        object: stream,
        status: json!(stream.status),
        conditions: conditions.unwrap_or_default(),
    }
}

/// Returns the reason of `OutboxSending`.
fn shown_reason(stream: &Stream) -> Option<&str> {
    let conditions = &stream.status.as_ref()?.conditions;
    find(conditions, types::OUTBOX_SENDING).map(|it| it.reason.as_str())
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
        cache
            .publish_event(stream, EventType::Warning, problem.reason, &problem.message)
            .await;
    }
}
