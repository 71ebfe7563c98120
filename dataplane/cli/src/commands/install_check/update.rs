//! `--wait`: waits until the Writers run their current spec with the current chart values.
//!
//! The conditions alone cannot tell. New chart values do not change a Writer's generation, so its
//! status stays `Stable` until the new operator leads. The status therefore names the values that
//! it describes.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};
use pyramid_crds::Writer;
use pyramid_crds::condition::{find, reasons, types};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{CheckFinding, OPERATOR_DEPLOYMENT};
use crate::cluster::streams::format_condition;
use crate::cluster::{Cluster, api_error_text};
use crate::output::print_notice;

const CHECK_NAME: &str = "update";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The place of the chart's checksum in the operator's Deployment.
const CHECKSUM_POINTER: &str = "/spec/template/metadata/annotations/checksum~1settings";

/// A reason why the update has not finished.
#[derive(Debug)]
struct UpdateProblem {
    /// Whether only the user can resolve it, so that waiting is pointless.
    is_final: bool,
    finding: CheckFinding,
}

/// Waits for the Writers of the selected namespace and of the operator's namespace `system`.
pub(super) async fn wait(cluster: &Cluster, system: &str, timeout: Duration) -> CheckFinding {
    let start = Instant::now();
    let mut last_notice = String::new();
    loop {
        let UpdateProblem { is_final, finding } = match poll(cluster, system).await {
            Ok(None) => return CheckFinding::ok(CHECK_NAME, "the Writers are up to date"),
            Ok(Some(problem)) => problem,
            Err(error) => api_problem(cluster, system, &error),
        };
        if is_final || start.elapsed() >= timeout {
            return finding;
        }
        if finding.message != last_notice {
            print_notice(&format!("waiting: {}", finding.message));
            last_notice = finding.message;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn poll(cluster: &Cluster, system: &str) -> kube::Result<Option<UpdateProblem>> {
    let deployment = cluster
        .untyped_api::<Deployment>(system)
        .get(OPERATOR_DEPLOYMENT)
        .await?;
    let checksum = deployment
        .data
        .pointer(CHECKSUM_POINTER)
        .and_then(Value::as_str);
    let mut problems = Vec::new();
    for namespace in BTreeSet::from([system, cluster.namespace.as_str()]) {
        let api = Api::<Writer>::namespaced(cluster.client.clone(), namespace);
        let writers = api.list(&ListParams::default()).await?.items;
        problems.extend(
            writers
                .iter()
                .filter_map(|writer| writer_problem(writer, checksum)),
        );
    }
    Ok(problems.into_iter().max_by_key(|problem| problem.is_final))
}

/// A Writer that cannot be read is not known to be up to date.
fn api_problem(cluster: &Cluster, system: &str, error: &kube::Error) -> UpdateProblem {
    let is_final = matches!(error, kube::Error::Api(status) if status.is_forbidden());
    let fix = format!("kubectl get deployments,pwr --namespace {system}");
    let finding = CheckFinding::failed(CHECK_NAME, api_error_text(cluster, error), fix);
    UpdateProblem { is_final, finding }
}

/// Returns `None` if the Writer is stable with its spec and the chart values of `checksum`.
fn writer_problem(writer: &Writer, checksum: Option<&str>) -> Option<UpdateProblem> {
    if writer.metadata.deletion_timestamp.is_some() {
        return None;
    }
    // An older status proves nothing, even a stall: the update may be its fix.
    let status = writer.status.as_ref().filter(|status| {
        status.observed_generation == writer.metadata.generation
            && status.observed_settings.as_deref() == checksum
    });
    let conditions = status.map_or(&[][..], |status| &status.conditions);
    let stalled = find(conditions, types::STALLED).filter(|it| it.status == "True");
    let (is_final, cause) = match (stalled, find(conditions, types::PROGRESSING)) {
        (Some(stalled), _) => (true, format_condition(stalled)),
        (None, Some(progress)) if progress.reason == reasons::STABLE => return None,
        (None, Some(progress)) => (progress.status != "True", format_condition(progress)),
        (None, None) => (
            false,
            "the operator has not seen the latest change".to_owned(),
        ),
    };
    let namespace = writer.namespace().unwrap_or_default();
    let name = writer.name_any();
    let fix = format!("kubectl describe pwr {name} --namespace {namespace}");
    let finding = CheckFinding::failed(CHECK_NAME, format!("{namespace}/{name}: {cause}"), fix);
    Some(UpdateProblem { is_final, finding })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the verdict on a Writer of generation 2, for the chart values `new`.
    fn verdict(generation: i64, settings: &str, condition: [&str; 3]) -> &'static str {
        let [kind, status, reason] = condition;
        let writer: Writer = serde_json::from_value(json!({
            "metadata": {"namespace": "sys", "name": "default", "generation": 2},
            "spec": {"objectStore": {"bucket": "abc"}},
            "status": {"observedGeneration": generation, "observedSettings": settings, "conditions": [{
                "type": kind, "status": status, "reason": reason, "message": "",
                "lastTransitionTime": "2030-01-01T00:00:00Z",
            }]},
        }))
        .unwrap();
        match writer_problem(&writer, Some("new")).map(|problem| problem.is_final) {
            None => "done",
            Some(false) => "wait",
            Some(true) => "fail",
        }
    }

    #[test]
    fn only_a_current_status_ends_the_wait() {
        for (condition, expected) in [
            (["Progressing", "False", "Stable"], "done"),
            (["Progressing", "True", "RollingUpdate"], "wait"),
            (["Progressing", "False", "Stalled"], "fail"),
            (["Progressing", "Unknown", "Paused"], "fail"),
            (["Stalled", "True", "KeyLost"], "fail"),
        ] {
            assert_eq!(verdict(2, "new", condition), expected, "{condition:?}");
            assert_eq!(verdict(1, "new", condition), "wait", "{condition:?}");
            assert_eq!(verdict(2, "old", condition), "wait", "{condition:?}");
        }
    }
}
