//! The outbox in a Stream's status, which both the issuer and the statistics write.

use kube::Api;
use pyramid_crds::Stream;
use pyramid_crds::condition::ConditionStatus::Unknown;
use pyramid_crds::condition::{find, reasons, types};
use serde_json::json;

use super::{CurrentStatus, DesiredCondition, StatusUpdate, write};
use crate::kubernetes::OUTBOX_MANAGER;

/// Shows that a Pod has started with an outbox for a Stream, unless the Stream already shows one. The
/// condition stays until an outbox of the Stream works.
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
    write(client, &current_status(&stream), &update)
        .await
        .map(drop)
}

pub(crate) fn current_status(stream: &Stream) -> CurrentStatus<'_, Stream> {
    let conditions = stream.status.as_ref().map(|it| &*it.conditions);
    CurrentStatus {
        object: stream,
        status: json!(stream.status),
        conditions: conditions.unwrap_or_default(),
    }
}

/// Returns the reason of `OutboxSending`.
pub(crate) fn shown_reason(stream: &Stream) -> Option<&str> {
    let conditions = &stream.status.as_ref()?.conditions;
    find(conditions, types::OUTBOX_SENDING).map(|it| it.reason.as_str())
}
