//! Notes the outbox of a Job in its Streams, when the Job's pusher fetches its certificate.
//!
//! A Writer knows an outbox from a report or a cursor. If a Job's first run ends while the Writer is
//! down, there is neither, and only the operator has seen that rows may be waiting.

use futures::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::Pod;
use kube::{Client, ResourceExt as _};
use pyramid_crds::annotation;
use tokio::time::timeout;

use super::API_TIMEOUT;
use crate::kubernetes::{error_message, is_object_name};
use crate::status::outbox::expect_outbox_report;

/// The number of Streams that are updated concurrently.
const CONCURRENCY: usize = 4;
/// The webhook's limit, which does not apply to an annotation that is changed afterwards.
const STREAMS_MAX: usize = 256;

/// Makes each Stream of a Job's outbox expect a report. A failure is only logged, because the pusher
/// needs its certificate to send the rows.
pub(super) async fn expect_reports(client: &Client, pod: &Pod) {
    let namespace = &pod.namespace().unwrap_or_default();
    let pod_name = &pod.name_any();
    let expect = |stream: String| async move {
        if let Err(error) = expect_outbox_report(client, namespace, &stream, pod_name).await {
            let error = error_message(&error);
            tracing::warn!(
                namespace,
                stream,
                error,
                "failed to note the outbox of a Job"
            );
        }
    };
    let all = stream::iter(outbox_streams(pod)).for_each_concurrent(CONCURRENCY, expect);
    if timeout(API_TIMEOUT, all).await.is_err() {
        tracing::warn!(
            namespace,
            pod = pod_name,
            "noting the outbox of a Job timed out"
        );
    }
}

/// Returns the Streams of the outbox of a Pod that runs to completion. Any other Pod reports once the
/// Writer is back. The Streams of other namespaces are left out, so that no tenant can raise the
/// alerts of another.
fn outbox_streams(pod: &Pod) -> Vec<String> {
    let policy = pod
        .spec
        .as_ref()
        .and_then(|it| it.restart_policy.as_deref());
    let listed = pod.annotations().get(annotation::OUTBOX);
    let listed = listed.filter(|_| matches!(policy, Some("Never" | "OnFailure")));
    let prefix = format!("{}/", pod.namespace().unwrap_or_default());
    let names = listed
        .into_iter()
        .flat_map(|it| it.split(','))
        .map(str::trim);
    names
        .map(|name| name.strip_prefix(&prefix).unwrap_or(name))
        .filter(|name| is_object_name(name))
        .take(STREAMS_MAX)
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_own_streams_of_a_job_expect_a_report() {
        let streams = |policy: &str| {
            let annotations = json!({"pyramid.dev/outbox": "a, shop/b,bank/c,../d,"});
            let pod = json!({
                "metadata": {"namespace": "shop", "annotations": annotations},
                "spec": {"restartPolicy": policy, "containers": []},
            });
            outbox_streams(&serde_json::from_value(pod).unwrap())
        };
        assert_eq!(streams("Never"), ["a", "b"]);
        assert_eq!(streams("OnFailure"), ["a", "b"]);
        assert_eq!(streams("Always"), [""; 0]);
    }
}
