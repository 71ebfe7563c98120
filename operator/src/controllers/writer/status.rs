//! Computes the status of a Writer from the observed state.

use k8s_openapi::api::core::v1::{ContainerState, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::runtime::events::EventType;
use pyramid_crds::annotation;
use pyramid_crds::condition::ConditionStatus::{self, False, True, Unknown};
use pyramid_crds::condition::{ConditionContext, find, reasons, types};
use pyramid_crds::writer::{RecoveredStream, RecoverySummary, WriterStatus};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::text::truncate;

use super::children::{self, ParentWriter};
use super::observe::{self, InputKind, LiveObjects};
use super::plan::{
    DataStatus, ObservedState, SizeState, StallReason, UNKNOWN_NODE, WaitReason, WriterAction,
};
use super::rollout;
use crate::controllers::status::log_time;
use crate::settings::Settings;

/// The maximum length of external text that is quoted in a condition message.
const DETAIL_BYTES_MAX: usize = 512;

/// The inputs from which the status is computed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StatusInputs<'a> {
    pub(crate) parent: ParentWriter<'a>,
    pub(crate) settings: &'a Settings,
    pub(crate) live: &'a LiveObjects,
    pub(crate) observed: &'a ObservedState,
    /// The last step of the reconciliation.
    pub(crate) step: &'a WriterAction,
}

/// The status, reason and message of a condition.
type ConditionValue = (ConditionStatus, &'static str, String);

impl StatusInputs<'_> {
    /// Returns the complete status. Unchanged conditions keep their transition time.
    pub(crate) fn status(&self, now: &Time) -> WriterStatus {
        let writer = self.parent.writer;
        let previous = writer.status.clone().unwrap_or_default();
        let generation = writer.metadata.generation.unwrap_or_default();
        let set = self.live.stateful_set.as_ref().and_then(|set| set.status.as_ref());
        let conditions = self.conditions(&ConditionContext {
            previous: &previous.conditions,
            generation,
            now: now.clone(),
        });
        let streams = i32::try_from(self.live.streams).unwrap_or(i32::MAX);
        WriterStatus {
            observed_generation: Some(generation),
            replicas: Some(set.map_or(0, |set| set.replicas)),
            ready_replicas: Some(set.and_then(|set| set.ready_replicas).unwrap_or(0)),
            selector: Some(children::selector_text(self.parent.name)),
            leader: self.is_leader().then(|| self.parent.names().pod()),
            streams: Some(streams),
            cluster_id: previous.cluster_id,
            image: Some(self.image()),
            members: previous.members,
            recovery_point: previous.recovery_point,
            recovery: self.recovery_result().or(previous.recovery),
            conditions,
        }
    }

    fn image(&self) -> String {
        let running = self
            .live
            .pod
            .as_ref()
            .and_then(|pod| pod.spec.as_ref()?.containers.first()?.image.clone());
        running.unwrap_or_else(|| children::image(self.parent, self.settings).to_owned())
    }

    fn is_leader(&self) -> bool {
        matches!(self.observed.data, DataStatus::Member { leads: true, .. })
    }

    /// Returns the replica's current or last recovery.
    fn recovery(&self) -> Option<&pb::Recovery> {
        self.live.response.as_ref()?.as_ref().ok()?.recovery.as_ref()
    }

    /// Returns the result of a finished recovery. The replica forgets it on restart.
    fn recovery_result(&self) -> Option<RecoverySummary> {
        let finished =
            |recovery: &&pb::Recovery| recovery.step.is_empty() && recovery.error.is_empty();
        let recovery = self.recovery().filter(finished)?;
        let offset = |offset: u64| i64::try_from(offset).unwrap_or(i64::MAX);
        let streams = recovery.streams.iter().map(|stream| RecoveredStream {
            name: stream.name.clone(),
            first_offset: offset(stream.first_offset),
            next_offset: offset(stream.next_offset),
            newest_time: log_time(stream.newest_ms),
            loss: Some(stream.loss.clone()).filter(|loss| !loss.is_empty()),
        });
        let stream_count = i32::try_from(recovery.stream_count).unwrap_or(i32::MAX);
        Some(RecoverySummary { stream_count, streams: streams.collect() })
    }

    /// Describes the progress of a recovery and its last error.
    fn recovery_progress(&self) -> String {
        let recovery = self.recovery().cloned().unwrap_or_default();
        let pb::Recovery { step, error, .. } = recovery;
        let failed = if error.is_empty() { error } else { format!("; last error: {error}") };
        format!("Recovering from the bucket: {step}{}", truncate_detail(&failed))
    }

    /// Returns whether a serving Pod is being replaced. The rollout lasts until the Writer is
    /// stable, even across several templates.
    fn is_rolling(&self) -> bool {
        let is_served = self.observed.pod.as_ref().is_some_and(|pod| pod.is_ready);
        (matches!(self.step, WriterAction::EvictPod { .. }) && is_served)
            || rollout::is_rolling(self.parent.writer)
    }

    fn conditions(&self, observation: &ConditionContext<'_>) -> Vec<Condition> {
        let summary = [
            (types::READY, Some(self.ready_condition())),
            (types::PROGRESSING, Some(self.progressing_condition())),
            (types::STORAGE_READY, Some(self.storage_condition())),
            (types::OBJECT_STORAGE_READY, Some(self.object_storage_condition())),
            (types::STALLED, self.stalled_condition()),
            (types::DELETING, self.deleting_condition()),
        ];
        summary
            .into_iter()
            .filter_map(|(r#type, value)| {
                let (status, reason, message) = value?;
                Some(observation.condition(r#type, status, reason, message))
            })
            .collect()
    }

    fn ready_condition(&self) -> ConditionValue {
        if let WriterAction::Stall(stall) = self.step
            && !(stall.keeps_serving() && self.observed.is_serving())
        {
            let (reason, message) = self.describe_stall(stall);
            return (False, reason, message);
        }
        if self.observed.data == DataStatus::Recovering {
            return (False, reasons::RECOVERING, self.recovery_progress());
        }
        if self.step == &WriterAction::Wait(WaitReason::PreviousWriter)
            || self.step == &WriterAction::Wait(WaitReason::PreviousClaim)
        {
            let message =
                "Waiting for the objects of a previous Writer with the same name to be deleted";
            return (False, reasons::PENDING, message.to_owned());
        }
        if self.step == &WriterAction::Wait(WaitReason::MissingInput) && !self.observed.is_serving()
        {
            return (
                False,
                reasons::INPUT_MISSING,
                format!("Missing {}", self.describe_missing_inputs()),
            );
        }
        let Some(member) = &self.observed.member else {
            let message = format!("Waiting for the first replica{}", self.pod_problem());
            return (False, reasons::BOOTSTRAPPING, message);
        };
        if self.observed.is_serving() {
            return (True, reasons::READY, "The Writer accepts appends".to_owned());
        }
        if member.node_id == UNKNOWN_NODE {
            let message = format!(
                "Adopted the volume of a previous Writer; waiting for the replica{}",
                self.pod_problem()
            );
            return (False, reasons::ADOPTING_VOLUMES, message);
        }
        let is_pod_ready = self.observed.pod.as_ref().is_some_and(|pod| pod.is_ready);
        if let (true, Some(Err(error))) = (is_pod_ready, &self.live.response) {
            let message =
                format!("The replica is ready, but the operator cannot reach it: {error}");
            return (Unknown, reasons::ADMIN_UNREACHABLE, message);
        }
        let message = format!("No replica is the leader{}", self.pod_problem());
        (False, reasons::NO_LEADER, message)
    }

    fn progressing_condition(&self) -> ConditionValue {
        let yes = |reason, message: &str| (True, reason, message.to_owned());
        match self.step {
            // This reason prevents other Writers from being updated to the same template.
            WriterAction::Stall(_) if self.is_rolling() => {
                let message = "The replica is not serving with the latest template; see the Stalled \
                     condition";
                (False, reasons::ROLLING_UPDATE, message.to_owned())
            }
            WriterAction::Wait(WaitReason::Rollout { writer }) => {
                let message = format!(
                    "Writer {writer} is being updated first, and this Writer's Pod will be \
                     replaced once that Writer is ready; if this takes minutes, check the \
                     conditions of that Writer"
                );
                (False, reasons::ROLLOUT_BLOCKED, message)
            }
            WriterAction::Stall(_) => (
                False,
                reasons::STALLED,
                "User action is required; see the Stalled condition".to_owned(),
            ),
            WriterAction::Stable | WriterAction::Deleted => (False, reasons::STABLE, String::new()),
            WriterAction::Wait(WaitReason::Expansion) | WriterAction::ExpandClaim { .. } => {
                yes(reasons::EXPANDING_VOLUMES, "Expanding the volume")
            }
            WriterAction::Wait(WaitReason::Streams | WaitReason::Deletion)
            | WriterAction::DeleteStatefulSet { .. }
            | WriterAction::DeleteClaim { .. } => {
                yes(reasons::DELETING, "The Writer is being deleted")
            }
            WriterAction::Wait(WaitReason::Recovery) if !self.is_rolling() => {
                yes(reasons::RECOVERING, "The replica is recovering from the bucket")
            }
            WriterAction::Wait(WaitReason::MissingInput) if self.observed.is_serving() => {
                let message = format!(
                    "Missing {}; the Pod will be replaced once all required objects exist",
                    self.describe_missing_inputs()
                );
                (True, reasons::INPUT_MISSING, message)
            }
            WriterAction::Wait(_)
            | WriterAction::AddFinalizer
            | WriterAction::RemoveFinalizer
            | WriterAction::AssignClusterId { .. }
            | WriterAction::AdoptCluster { .. }
            | WriterAction::CreateKek
            | WriterAction::ApplyTls
            | WriterAction::ApplyChildren
            | WriterAction::Bootstrap { .. }
            | WriterAction::Recover { .. }
            | WriterAction::ClearRecoveryApproval
            | WriterAction::RecordMember { .. }
            | WriterAction::AnnotateClaim { .. }
            | WriterAction::EvictPod { .. } => match &self.observed.member {
                _ if self.is_rolling() => {
                    yes(reasons::ROLLING_UPDATE, "Replacing the Pod with the latest template")
                }
                None => yes(reasons::BOOTSTRAPPING, "The first replica is starting"),
                Some(member) if member.node_id == UNKNOWN_NODE => {
                    yes(reasons::ADOPTING_VOLUMES, "The replica is starting on a retained volume")
                }
                Some(_) => yes(reasons::STARTING, "The replica is starting"),
            },
        }
    }

    fn storage_condition(&self) -> ConditionValue {
        if let WriterAction::Stall(
            stall @ (StallReason::VolumeLost | StallReason::ForeignVolume(_)),
        ) = self.step
        {
            let (reason, message) = self.describe_stall(stall);
            return (False, reason, message);
        }
        let name = self.parent.names().claim();
        let Some(claim) = self.observed.claim.as_ref().filter(|claim| claim.is_bound) else {
            let message =
                format!("PersistentVolumeClaim {name} is not bound{}", self.pod_problem());
            return (False, reasons::VOLUMES_PENDING, message);
        };
        let size = &self.parent.writer.spec.storage.size;
        match claim.size {
            SizeState::NotExpandable => {
                let message = format!(
                    "PersistentVolumeClaim {name} is smaller than storage.size {size}, and its \
                     StorageClass does not allow expansion; the Writer keeps running with the \
                     current size"
                );
                (False, reasons::EXPANSION_UNSUPPORTED, message)
            }
            SizeState::Sufficient
            | SizeState::Expanding
            | SizeState::NeedsRestart
            | SizeState::Expandable => (True, reasons::VOLUMES_BOUND, String::new()),
        }
    }

    fn object_storage_condition(&self) -> ConditionValue {
        let inputs = [InputKind::Credentials, InputKind::CaBundle];
        let missing =
            self.live.missing_inputs.iter().find(|missing| inputs.contains(&missing.input));
        if let Some(missing) = missing {
            let reason = match missing.input {
                InputKind::Credentials => reasons::CREDENTIALS_MISSING,
                InputKind::Key | InputKind::CaBundle => reasons::INPUT_MISSING,
            };
            return (False, reason, format!("Missing {}", missing.text));
        }
        match &self.live.response {
            Some(Ok(info)) if !info.shipping_error.is_empty() => {
                let message = format!(
                    "Chunk uploads are failing and will be retried: {}",
                    truncate_detail(&info.shipping_error)
                );
                (False, reasons::UNREACHABLE, message)
            }
            Some(Ok(_)) if self.is_leader() => (True, reasons::REACHABLE, String::new()),
            Some(_) | None => (Unknown, reasons::PENDING, "No replica is the leader".to_owned()),
        }
    }

    fn stalled_condition(&self) -> Option<ConditionValue> {
        let WriterAction::Stall(stall) = self.step else {
            return None;
        };
        let (reason, message) = self.describe_stall(stall);
        Some((True, reason, message))
    }

    fn deleting_condition(&self) -> Option<ConditionValue> {
        let deletion = self.observed.deletion?;
        if deletion.streams > 0 {
            let message = format!(
                "{} Streams are bound to this Writer and would lose their records; \
                 delete them first",
                deletion.streams
            );
            return Some((False, reasons::STREAMS_BOUND, message));
        }
        Some((True, reasons::DELETING, "Deleting replicas and volumes".to_owned()))
    }

    /// Returns the condition reason and a message with the required action.
    fn describe_stall(&self, stall: &StallReason) -> (&'static str, String) {
        let namespace = self.parent.namespace;
        let names = self.parent.names();
        match stall {
            StallReason::NamespaceNotEnabled => (
                reasons::NAMESPACE_NOT_ENABLED,
                format!(
                    "The operator is not allowed to run Writers in namespace {namespace}; add it \
                     to the chart value writerNamespaces"
                ),
            ),
            StallReason::ReplicasNotSupported => (
                reasons::REPLICAS_NOT_SUPPORTED,
                format!(
                    "This version supports only one replica, so the request for {} replicas was \
                     not applied; set spec.replicas to 1",
                    self.observed.replicas
                ),
            ),
            StallReason::SizeUnreadable => (
                reasons::INVALID_SPEC,
                format!(
                    "storage.size {} is not supported and was not applied; use a whole number of \
                     bytes with a suffix such as Gi",
                    self.parent.writer.spec.storage.size
                ),
            ),
            StallReason::Refused(detail) => (
                reasons::REFUSED_BY_SERVER,
                format!(
                    "The API server rejected a change, which will be retried; fix the spec or the \
                     policy that forbids it: {}",
                    truncate_detail(detail)
                ),
            ),
            StallReason::ForeignChild(foreign) => (
                reasons::FOREIGN_CHILD,
                format!(
                    "{} belongs to {} and was not modified; delete it, or rename the Writer",
                    foreign.child, foreign.owner
                ),
            ),
            StallReason::KekLost => (
                reasons::KEY_LOST,
                format!(
                    "Secret {namespace}/{} with the encryption key for the bucket is missing; \
                     restore it from your backup, and do not restart the Pod until then: the \
                     running Pod still holds the key, and a new key cannot decrypt the existing \
                     data",
                    self.kek_secret_name()
                ),
            ),
            StallReason::VolumeLost => (reasons::VOLUME_LOST, self.volume_loss()),
            StallReason::RecoveryFailed => (reasons::RECOVERY_FAILED, self.recovery_failure()),
            StallReason::ForeignVolume(detail) => (
                reasons::FOREIGN_VOLUME,
                format!(
                    "PersistentVolumeClaim {namespace}/{} does not belong to this Writer: \
                     {detail}; restore the correct volume, or rename the Writer",
                    names.claim()
                ),
            ),
        }
    }

    fn cluster_id(&self) -> String {
        self.observed.cluster_id.map(|id| id.to_string()).unwrap_or_default()
    }

    fn volume_loss(&self) -> String {
        let ParentWriter { name, namespace, .. } = self.parent;
        format!(
            "PersistentVolumeClaim {namespace}/{} is empty, but it held the log of this Writer; \
             restore the volume, or abandon the unshipped records and recover the rest from the \
             bucket: kubectl annotate writers.pyramid.dev {name} -n {namespace} --overwrite {}={}",
            self.parent.names().claim(),
            annotation::RECOVER,
            self.cluster_id()
        )
    }

    fn recovery_failure(&self) -> String {
        let error = self.recovery().map(|recovery| &*recovery.error).unwrap_or_default();
        format!(
            "Failed to recover cluster {} from the bucket: {}; fix the cause, then delete the Pod \
             {} to try again",
            self.cluster_id(),
            truncate_detail(error),
            self.parent.names().pod()
        )
    }

    /// Returns the name of the KEK Secret.
    fn kek_secret_name(&self) -> String {
        let encryption = self.parent.writer.spec.encryption.as_ref();
        encryption.map_or_else(|| self.parent.names().kek(), |of| of.key_secret_ref.name.clone())
    }

    fn describe_missing_inputs(&self) -> String {
        self.observed.missing_inputs.join(", and ")
    }

    /// Returns why the Pod is not ready, prefixed with a colon, or an empty string if that is
    /// unknown.
    fn pod_problem(&self) -> String {
        if !self.observed.missing_inputs.is_empty() {
            return format!(": missing {}", self.describe_missing_inputs());
        }
        let pod_problem = self.live.pod.as_ref().and_then(pod_problem);
        pod_problem
            .map_or_else(String::new, |pod_problem| format!(": {}", truncate_detail(&pod_problem)))
    }
}

/// Returns why a Pod is not ready, as reported by Kubernetes.
fn pod_problem(pod: &Pod) -> Option<String> {
    if observe::is_pod_ready(pod) {
        return None;
    }
    let status = pod.status.as_ref()?;
    let unscheduled = status
        .conditions
        .iter()
        .flatten()
        .find(|c| c.type_ == "PodScheduled" && c.status == "False");
    if let Some(condition) = unscheduled {
        return condition.message.clone();
    }
    let container = status.container_statuses.iter().flatten().next()?;
    let finished = container.last_state.as_ref().and_then(|state| state.terminated.as_ref());
    // The last log line is more useful than `CrashLoopBackOff`.
    if let Some(finished) = finished.filter(|finished| finished.exit_code != 0) {
        let text = last_log_message(finished.message.as_deref().unwrap_or_default());
        return Some(format!("the container exited with code {}: {text}", finished.exit_code));
    }
    let ContainerState { waiting, .. } = container.state.as_ref()?;
    let waiting = waiting.as_ref()?;
    let reason = waiting.reason.as_deref().unwrap_or_default();
    let message = waiting.message.as_deref().unwrap_or_default();
    let text = [reason, message].into_iter().filter(|text| !text.is_empty());
    Some(text.collect::<Vec<_>>().join(": "))
}

/// Returns the last line of a log. For a JSON line, returns its message and error fields.
fn last_log_message(log: &str) -> String {
    let last = log.lines().map(str::trim).rfind(|line| !line.is_empty()).unwrap_or_default();
    let line: serde_json::Value = serde_json::from_str(last).unwrap_or_default();
    let fields = ["message", "error"].map(|name| line.get(name).and_then(|value| value.as_str()));
    let detail: Vec<&str> = fields.into_iter().flatten().collect();
    if detail.is_empty() { last.to_owned() } else { detail.join(": ") }
}

fn truncate_detail(text: &str) -> &str {
    truncate(text, DETAIL_BYTES_MAX)
}

/// A Kubernetes event for a status change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StatusEvent {
    pub(crate) type_: EventType,
    pub(crate) reason: String,
    pub(crate) note: String,
}

/// Returns the events for a Writer that has stalled, become ready, or finished a recovery.
pub(crate) fn status_events(before: &WriterStatus, after: &WriterStatus) -> Vec<StatusEvent> {
    let changed = |r#type: &str| {
        let condition = find(&after.conditions, r#type)?;
        let old = find(&before.conditions, r#type);
        let is_same =
            old.is_some_and(|old| old.status == condition.status && old.reason == condition.reason);
        (condition.status == True.as_str() && !is_same).then_some(condition)
    };
    let stalled = changed(types::STALLED).map(|condition| StatusEvent {
        type_: EventType::Warning,
        reason: condition.reason.clone(),
        note: condition.message.clone(),
    });
    let ready = changed(types::READY).map(|condition| StatusEvent {
        type_: EventType::Normal,
        reason: condition.reason.clone(),
        note: condition.message.clone(),
    });
    let recovered = after.recovery.as_ref().filter(|_| before.recovery != after.recovery);
    let recovered = recovered.map(|RecoverySummary { stream_count, streams }| {
        let losses = streams.iter().filter(|stream| stream.loss.is_some()).count();
        StatusEvent {
            type_: if losses == 0 { EventType::Normal } else { EventType::Warning },
            reason: "Recovered".to_owned(),
            note: format!(
                "Recovered {stream_count} streams from the bucket, {losses} of them with known \
                 data loss; see status.recovery for their ranges"
            ),
        }
    });
    stalled.into_iter().chain(ready).chain(recovered).collect()
}

#[cfg(test)]
mod tests;
