//! Computes the status of a Writer from the observed state.

use k8s_openapi::api::core::v1::{ContainerState, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::runtime::events::EventType;
use pyramid_crds::annotation;
use pyramid_crds::condition::ConditionStatus::{self, False, True, Unknown};
use pyramid_crds::condition::{Observation, find, reasons, types};
use pyramid_crds::writer::{Recovered, RecoveredStream, WriterStatus};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::text::truncate;

use super::children::{self, Parent};
use super::observe::{self, InputKind, LiveObjects};
use super::plan::{DataStatus, Observed, SizeState, StallReason, Step, UNKNOWN_NODE, WaitFor};
use super::rollout;
use crate::controllers::status::log_time;
use crate::settings::Settings;

/// The maximum length of external text that is quoted in a condition message.
const DETAIL_BYTES_MAX: usize = 512;

/// The inputs from which the status is computed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StatusInputs<'a> {
    pub(crate) parent: Parent<'a>,
    pub(crate) settings: &'a Settings,
    pub(crate) live: &'a LiveObjects,
    pub(crate) observed: &'a Observed,
    /// The last step of the reconciliation.
    pub(crate) step: &'a Step,
}

/// The status, reason and message of a condition.
type ConditionValue = (ConditionStatus, &'static str, String);

impl StatusInputs<'_> {
    /// Returns the complete status. Unchanged conditions keep their transition time.
    pub(crate) fn status(&self, now: &Time) -> WriterStatus {
        let writer = self.parent.writer;
        let previous = writer.status.clone().unwrap_or_default();
        let generation = writer.metadata.generation.unwrap_or_default();
        let set = self.live.set.as_ref().and_then(|set| set.status.as_ref());
        let conditions = self.conditions(&Observation {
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
            leader: self.leads().then(|| self.parent.names().pod()),
            streams: Some(streams),
            cluster_id: previous.cluster_id,
            image: Some(self.image()),
            members: previous.members,
            recovery_point: previous.recovery_point,
            recovery: self.recovered().or(previous.recovery),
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

    fn leads(&self) -> bool {
        matches!(self.observed.data, DataStatus::Member { leads: true, .. })
    }

    /// Returns the replica's current or last recovery.
    fn recovery(&self) -> Option<&pb::Recovery> {
        self.live.response.as_ref()?.as_ref().ok()?.recovery.as_ref()
    }

    /// Returns the result of a finished recovery. The replica forgets it on restart.
    fn recovered(&self) -> Option<Recovered> {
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
        Some(Recovered { stream_count, streams: streams.collect() })
    }

    /// Describes the progress of a recovery and its last error.
    fn recovery_progress(&self) -> String {
        let recovery = self.recovery().cloned().unwrap_or_default();
        let pb::Recovery { step, error, .. } = recovery;
        let failed = if error.is_empty() { error } else { format!("; it failed before: {error}") };
        format!("gets its data from the bucket: {step}{}", truncated(&failed))
    }

    /// Returns whether a serving Pod is being replaced. The rollout lasts until the Writer is
    /// stable, even across several templates.
    fn is_rolling(&self) -> bool {
        let is_served = self.observed.pod.as_ref().is_some_and(|pod| pod.is_ready);
        (matches!(self.step, Step::EvictPod { .. }) && is_served)
            || rollout::is_rolling(self.parent.writer)
    }

    fn conditions(&self, observation: &Observation<'_>) -> Vec<Condition> {
        let verdicts = [
            (types::READY, Some(self.ready())),
            (types::PROGRESSING, Some(self.progressing())),
            (types::STORAGE_READY, Some(self.storage_ready())),
            (types::OBJECT_STORAGE_READY, Some(self.object_storage_ready())),
            (types::STALLED, self.stalled()),
            (types::DELETING, self.deleting()),
        ];
        verdicts
            .into_iter()
            .filter_map(|(r#type, verdict)| {
                let (status, reason, message) = verdict?;
                Some(observation.condition(r#type, status, reason, message))
            })
            .collect()
    }

    fn ready(&self) -> ConditionValue {
        if let Step::Stall(stop) = self.step
            && !(stop.keeps_serving() && self.observed.is_serving())
        {
            let (reason, message) = self.stop(stop);
            return (False, reason, message);
        }
        if self.observed.data == DataStatus::Recovering {
            return (False, reasons::RECOVERING, self.recovery_progress());
        }
        if self.step == &Step::Wait(WaitFor::PreviousWriter)
            || self.step == &Step::Wait(WaitFor::PreviousClaim)
        {
            let message = "waits until what an earlier Writer of this name has left is gone";
            return (False, reasons::PENDING, message.to_owned());
        }
        if self.step == &Step::Wait(WaitFor::MissingInput) && !self.observed.is_serving() {
            return (False, reasons::INPUT_MISSING, format!("make {}", self.missing()));
        }
        let Some(member) = &self.observed.member else {
            let message = format!("waits for the first replica{}", self.pod_problem());
            return (False, reasons::BOOTSTRAPPING, message);
        };
        if self.observed.is_serving() {
            return (True, reasons::READY, "takes appends".to_owned());
        }
        if member.node_id == UNKNOWN_NODE {
            let message = format!(
                "goes on with the volume of an earlier Writer; waits for the replica{}",
                self.pod_problem()
            );
            return (False, reasons::ADOPTING_VOLUMES, message);
        }
        let is_pod_ready = self.observed.pod.as_ref().is_some_and(|pod| pod.is_ready);
        if let (true, Some(Err(error))) = (is_pod_ready, &self.live.response) {
            let message = format!("the replica is ready, but the operator cannot ask it: {error}");
            return (Unknown, reasons::ADMIN_UNREACHABLE, message);
        }
        let message = format!("no replica leads{}", self.pod_problem());
        (False, reasons::NO_LEADER, message)
    }

    fn progressing(&self) -> ConditionValue {
        let yes = |reason, message: &str| (True, reason, message.to_owned());
        match self.step {
            // This reason prevents other Writers from being updated to the same template.
            Step::Stall(_) if self.is_rolling() => {
                let message = "the replica does not serve with the newest template; see Stalled";
                (False, reasons::ROLLING_UPDATE, message.to_owned())
            }
            Step::Wait(WaitFor::Rollout { writer }) => {
                let message = format!(
                    "the Pod is replaced once Writer {writer} is ready, whose Pod was replaced first; \
                     if that takes minutes, see the conditions of that Writer"
                );
                (False, reasons::ROLLOUT_BLOCKED, message)
            }
            Step::Stall(_) => {
                (False, reasons::STALLED, "stands still until somebody acts".to_owned())
            }
            Step::Stable | Step::Deleted => (False, reasons::STABLE, String::new()),
            Step::Wait(WaitFor::Expansion) | Step::GrowClaim { .. } => {
                yes(reasons::EXPANDING_VOLUMES, "the volume grows")
            }
            Step::Wait(WaitFor::Streams | WaitFor::Deletion)
            | Step::DeleteSet { .. }
            | Step::DeleteClaim { .. } => yes(reasons::DELETING, "the Writer is being deleted"),
            Step::Wait(WaitFor::Recovery) if !self.is_rolling() => {
                yes(reasons::RECOVERING, "the replica gets its data from the bucket")
            }
            Step::Wait(WaitFor::MissingInput) if self.observed.is_serving() => {
                let message = format!("make {}; then the Pod is replaced", self.missing());
                (True, reasons::INPUT_MISSING, message)
            }
            Step::Wait(_)
            | Step::AddFinalizer
            | Step::RemoveFinalizer
            | Step::AssignClusterId { .. }
            | Step::AdoptCluster { .. }
            | Step::CreateKek
            | Step::ApplyTls
            | Step::ApplyChildren
            | Step::Bootstrap { .. }
            | Step::Recover { .. }
            | Step::ClearRecoveryApproval
            | Step::RecordMember { .. }
            | Step::StampClaim { .. }
            | Step::EvictPod { .. } => match &self.observed.member {
                _ if self.is_rolling() => yes(
                    reasons::ROLLING_UPDATE,
                    "the Pod is replaced by one of the newest template",
                ),
                None => yes(reasons::BOOTSTRAPPING, "the first replica comes up"),
                Some(member) if member.node_id == UNKNOWN_NODE => {
                    yes(reasons::ADOPTING_VOLUMES, "the replica comes up on a kept volume")
                }
                Some(_) => yes(reasons::STARTING, "the replica starts"),
            },
        }
    }

    fn storage_ready(&self) -> ConditionValue {
        if let Step::Stall(stop @ (StallReason::VolumeLost | StallReason::ForeignVolume(_))) =
            self.step
        {
            let (reason, message) = self.stop(stop);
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
                     StorageClass does not let volumes grow; the Writer goes on with what it has"
                );
                (False, reasons::EXPANSION_UNSUPPORTED, message)
            }
            SizeState::Sufficient
            | SizeState::Growing
            | SizeState::NeedsRestart
            | SizeState::Expandable => (True, reasons::VOLUMES_BOUND, String::new()),
        }
    }

    fn object_storage_ready(&self) -> ConditionValue {
        let inputs = [InputKind::Credentials, InputKind::CaBundle];
        let missing = self.live.missing.iter().find(|missing| inputs.contains(&missing.input));
        if let Some(missing) = missing {
            let reason = match missing.input {
                InputKind::Credentials => reasons::CREDENTIALS_MISSING,
                InputKind::Key | InputKind::CaBundle => reasons::INPUT_MISSING,
            };
            return (False, reason, format!("make {}", missing.text));
        }
        match &self.live.response {
            Some(Ok(info)) if !info.shipping_error.is_empty() => {
                let message = format!(
                    "chunks wait in the Writer and are shipped later: {}",
                    truncated(&info.shipping_error)
                );
                (False, reasons::UNREACHABLE, message)
            }
            Some(Ok(_)) if self.leads() => (True, reasons::REACHABLE, String::new()),
            Some(_) | None => (Unknown, reasons::PENDING, "no replica leads".to_owned()),
        }
    }

    fn stalled(&self) -> Option<ConditionValue> {
        let Step::Stall(stop) = self.step else {
            return None;
        };
        let (reason, message) = self.stop(stop);
        Some((True, reason, message))
    }

    fn deleting(&self) -> Option<ConditionValue> {
        let deletion = self.observed.deletion?;
        if deletion.streams > 0 {
            let message = format!(
                "{} Streams are bound to this Writer and would lose their records; delete them first",
                deletion.streams
            );
            return Some((False, reasons::STREAMS_BOUND, message));
        }
        Some((True, reasons::DELETING, "replicas and volumes go".to_owned()))
    }

    /// Returns the condition reason and a message with the required action.
    fn stop(&self, stop: &StallReason) -> (&'static str, String) {
        let namespace = self.parent.namespace;
        let names = self.parent.names();
        match stop {
            StallReason::NamespaceNotEnabled => (
                reasons::NAMESPACE_NOT_ENABLED,
                format!(
                    "the operator may not run Writers in namespace {namespace}; add it to the \
                     chart's writerNamespaces"
                ),
            ),
            StallReason::ReplicasNotSupported => (
                reasons::REPLICAS_NOT_SUPPORTED,
                format!(
                    "this version runs Writers of one replica; nothing was changed for {} replicas, \
                     set spec.replicas to 1",
                    self.observed.replicas
                ),
            ),
            StallReason::SizeUnreadable => (
                reasons::INVALID_SPEC,
                format!(
                    "storage.size {} is no size that the operator can reckon with; nothing was \
                     changed, write it in whole bytes with a suffix such as Gi",
                    self.parent.writer.spec.storage.size
                ),
            ),
            StallReason::Refused(detail) => (
                reasons::REFUSED_BY_SERVER,
                format!(
                    "the API server refuses a step towards the spec, which is tried again; mend the \
                     spec, or what forbids it: {}",
                    truncated(detail)
                ),
            ),
            StallReason::ForeignChild(foreign) => (
                reasons::FOREIGN_CHILD,
                format!(
                    "{} belongs to {} and is left alone; remove it, or give the Writer another name",
                    foreign.child, foreign.owner
                ),
            ),
            StallReason::KekLost => (
                reasons::KEY_LOST,
                format!(
                    "Secret {namespace}/{} with the key of all data in the bucket is missing; restore \
                     it from your copy, and do not restart the Pod meanwhile: it still works with \
                     the key, and a new one cannot open what the old one has closed",
                    self.kek()
                ),
            ),
            StallReason::VolumeLost => (reasons::VOLUME_LOST, self.volume_loss()),
            StallReason::RecoveryFailed => (reasons::RECOVERY_FAILED, self.recovery_failure()),
            StallReason::ForeignVolume(detail) => (
                reasons::FOREIGN_VOLUME,
                format!(
                    "PersistentVolumeClaim {namespace}/{} is not this Writer's: {detail}; bring the \
                     right volume back, or give the Writer another name",
                    names.claim()
                ),
            ),
        }
    }

    fn cluster_id(&self) -> String {
        self.observed.cluster_id.map(|id| id.to_string()).unwrap_or_default()
    }

    fn volume_loss(&self) -> String {
        let Parent { name, namespace, .. } = self.parent;
        format!(
            "PersistentVolumeClaim {namespace}/{} is empty, but it held the log of this Writer; bring the \
             volume back, or give up what was not shipped and get the rest from the bucket: kubectl \
             annotate writers.pyramid.dev {name} -n {namespace} --overwrite {}={}",
            self.parent.names().claim(),
            annotation::RECOVER,
            self.cluster_id()
        )
    }

    fn recovery_failure(&self) -> String {
        let error = self.recovery().map(|recovery| &*recovery.error).unwrap_or_default();
        format!(
            "the data of cluster {} did not come back from the bucket: {}; remove the cause, then delete \
             the Pod {} to try again",
            self.cluster_id(),
            truncated(error),
            self.parent.names().pod()
        )
    }

    /// Returns the name of the KEK Secret.
    fn kek(&self) -> String {
        let encryption = self.parent.writer.spec.encryption.as_ref();
        encryption.map_or_else(|| self.parent.names().kek(), |of| of.key_secret_ref.name.clone())
    }

    fn missing(&self) -> String {
        self.observed.missing.join(", and ")
    }

    /// Returns why the Pod is not ready, prefixed with a colon, or an empty string if that is
    /// unknown.
    fn pod_problem(&self) -> String {
        if !self.observed.missing.is_empty() {
            return format!(": make {}", self.missing());
        }
        let pod_problem = self.live.pod.as_ref().and_then(pod_problem);
        pod_problem.map_or_else(String::new, |pod_problem| format!(": {}", truncated(&pod_problem)))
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
        .find(|condition| condition.type_ == "PodScheduled" && condition.status == "False");
    if let Some(condition) = unscheduled {
        return condition.message.clone();
    }
    let container = status.container_statuses.iter().flatten().next()?;
    let finished = container.last_state.as_ref().and_then(|state| state.terminated.as_ref());
    // The last log line is more useful than `CrashLoopBackOff`.
    if let Some(finished) = finished.filter(|finished| finished.exit_code != 0) {
        let text = last_log_message(finished.message.as_deref().unwrap_or_default());
        return Some(format!("it ended with code {}: {text}", finished.exit_code));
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

fn truncated(text: &str) -> &str {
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
    let recovered = recovered.map(|Recovered { stream_count, streams }| {
        let losses = streams.iter().filter(|stream| stream.loss.is_some()).count();
        StatusEvent {
            type_: if losses == 0 { EventType::Normal } else { EventType::Warning },
            reason: "Recovered".to_owned(),
            note: format!(
                "{stream_count} streams came back from the bucket, {losses} of them with a known loss; \
                 status.recovery has their ranges"
            ),
        }
    });
    stalled.into_iter().chain(ready).chain(recovered).collect()
}

#[cfg(test)]
mod tests {
    use pyramid_crds::Writer;
    use pyramid_protocol::pb::v1::DataState;
    use serde_json::json;

    use super::super::fixture::{CLUSTER, from, info, live, parent, settings, writer};
    use super::super::observe::{MissingInput, PassProgress};
    use super::super::plan::ForeignChild;
    use super::*;
    use crate::controllers::cache::writers::WriterName;
    use crate::writer_client::AdminError;

    const NOW: &str = "2026-03-01T00:00:00Z";

    fn status_of(writer: &Writer, live: &LiveObjects, step: &Step) -> WriterStatus {
        let parent = parent(writer);
        let observed = live.observed(parent, PassProgress::default()).unwrap();
        let inputs =
            StatusInputs { parent, settings: &settings(), live, observed: &observed, step };
        inputs.status(&from(json!(NOW)))
    }

    /// Returns the type, status and reason of each condition.
    fn verdicts(status: &WriterStatus) -> Vec<(&str, &str, &str)> {
        let conditions = status.conditions.iter();
        conditions.map(|of| (&*of.type_, &*of.status, &*of.reason)).collect()
    }

    fn message<'a>(status: &'a WriterStatus, r#type: &str) -> &'a str {
        &find(&status.conditions, r#type).unwrap().message
    }

    #[test]
    fn a_writer_that_serves_is_told_whole() {
        let status = status_of(&writer(), &live(), &Step::Stable);
        let condition = |r#type: &str, status: &str, reason: &str, message: &str| {
            json!({
                "type": r#type, "status": status, "reason": reason, "message": message,
                "observedGeneration": 3, "lastTransitionTime": NOW,
            })
        };
        let expected = json!({
            "observedGeneration": 3,
            "replicas": 1,
            "readyReplicas": 1,
            "selector": "app.kubernetes.io/instance=billing,app.kubernetes.io/name=pyramid-writer",
            "leader": "billing-writer-0",
            "streams": 2,
            "clusterID": CLUSTER,
            "image": "running:1",
            "members": [{"name": "billing-writer-0", "id": "1", "volumeUid": "c1"}],
            "conditions": [
                condition("Ready", "True", "Ready", "takes appends"),
                condition("Progressing", "False", "Stable", ""),
                condition("StorageReady", "True", "VolumesBound", ""),
                condition("ObjectStorageReady", "True", "Reachable", ""),
            ],
        });
        assert_eq!(serde_json::to_value(&status).unwrap(), expected);

        let mut later = writer();
        later.status = Some(status.clone());
        later.metadata.generation = Some(4);
        let requeue = status_of(&later, &live(), &Step::Stable);
        let times = |status: &WriterStatus| {
            status.conditions.iter().map(|of| of.last_transition_time.clone()).collect::<Vec<_>>()
        };
        assert_eq!(times(&requeue), times(&status));
        assert_eq!(requeue.conditions[0].observed_generation, Some(4));
    }

    #[test]
    fn a_new_writer_says_what_it_waits_for() {
        let mut writer = writer();
        writer.status = None;
        let mut live = LiveObjects { claim: None, response: None, ..live() };
        live.pod = Some(from(json!({
            "metadata": {"name": "billing-writer-0"},
            "status": {
                "containerStatuses": [{
                    "name": "writer", "image": "i", "imageID": "", "ready": false, "restartCount": 0,
                    "state": {"waiting": {"reason": "ImagePullBackOff", "message": "no such image"}},
                }],
            },
        })));
        let status = status_of(&writer, &live, &Step::Wait(WaitFor::Pod));
        assert_eq!(
            verdicts(&status),
            [
                ("Ready", "False", "Bootstrapping"),
                ("Progressing", "True", "Bootstrapping"),
                ("StorageReady", "False", "VolumesPending"),
                ("ObjectStorageReady", "Unknown", "Pending"),
            ]
        );
        assert_eq!(
            message(&status, "Ready"),
            "waits for the first replica: ImagePullBackOff: no such image"
        );
    }

    #[test]
    fn a_lost_volume_stalls_and_is_news_once() {
        let step = Step::Stall(StallReason::VolumeLost);
        let mut writer = writer();
        let status = status_of(&writer, &live(), &step);
        assert_eq!(
            verdicts(&status),
            [
                ("Ready", "False", "VolumeLost"),
                ("Progressing", "False", "Stalled"),
                ("StorageReady", "False", "VolumeLost"),
                ("ObjectStorageReady", "True", "Reachable"),
                ("Stalled", "True", "VolumeLost"),
            ]
        );
        let before = writer.status.clone().unwrap();
        let events = status_events(&before, &status);
        assert_eq!(events.len(), 1);
        assert_eq!((events[0].type_, &*events[0].reason), (EventType::Warning, "VolumeLost"));
        writer.status = Some(status.clone());
        assert_eq!(status_events(&status, &status_of(&writer, &live(), &step)), []);
        let healed = status_events(&status, &status_of(&writer, &live(), &Step::Stable));
        assert_eq!(healed.len(), 1);
        assert_eq!((healed[0].type_, &*healed[0].reason), (EventType::Normal, "Ready"));
    }

    #[test]
    fn each_stop_says_what_to_do() {
        let foreign = ForeignChild {
            child: "Service billing-writer".to_owned(),
            owner: "nobody".to_owned(),
            is_from_previous_writer: false,
        };
        for (stop, reason, advice) in [
            (StallReason::NamespaceNotEnabled, "NamespaceNotEnabled", "writerNamespaces"),
            (StallReason::ReplicasNotSupported, "ReplicasNotSupported", "set spec.replicas to 1"),
            (StallReason::SizeUnreadable, "InvalidSpec", "storage.size 10Gi is no size"),
            (
                StallReason::ForeignChild(foreign),
                "ForeignChild",
                "Service billing-writer belongs to nobody",
            ),
            (
                StallReason::KekLost,
                "KeyLost",
                "restore it from your copy, and do not restart the Pod meanwhile",
            ),
            (
                StallReason::VolumeLost,
                "VolumeLost",
                "billing -n shop --overwrite pyramid.dev/recover=00112233445566778899aabbccddeeff",
            ),
            (
                StallReason::RecoveryFailed,
                "RecoveryFailed",
                "delete the Pod billing-writer-0 to try again",
            ),
            (
                StallReason::ForeignVolume("odd".to_owned()),
                "ForeignVolume",
                "is not this Writer's: odd",
            ),
        ] {
            let silent = LiveObjects { response: None, ..live() };
            let status = status_of(&writer(), &silent, &Step::Stall(stop));
            for r#type in ["Ready", "Stalled"] {
                let condition = find(&status.conditions, r#type).unwrap();
                assert_eq!(condition.reason, reason, "{type}", type = r#type);
                assert!(condition.message.contains(advice), "{}", condition.message);
            }
        }
    }

    /// Returns the type and status of each condition, and the message of `Stalled`.
    fn stalled_conditions(
        live: &LiveObjects,
        stop: StallReason,
    ) -> (Vec<(String, String)>, String) {
        let status = status_of(&writer(), live, &Step::Stall(stop));
        assert_eq!(status.observed_generation, Some(3));
        let reported =
            verdicts(&status).into_iter().map(|(r#type, is, _)| (r#type.into(), is.into()));
        (reported.collect(), message(&status, "Stalled").to_owned())
    }

    #[test]
    fn what_the_server_refuses_stalls_and_leaves_a_replica_that_serves_ready() {
        let reported = |ready: &str, objects: &str| {
            [
                ("Ready", ready),
                ("Progressing", "False"),
                ("StorageReady", "True"),
                ("ObjectStorageReady", objects),
                ("Stalled", "True"),
            ]
            .map(|(r#type, is)| (r#type.to_owned(), is.to_owned()))
            .to_vec()
        };
        let refused = || StallReason::Refused("requests: must be less than the limit".to_owned());
        let (conditions, detail) = stalled_conditions(&live(), refused());
        assert_eq!(conditions, reported("True", "True"));
        assert!(detail.ends_with(": requests: must be less than the limit"), "{detail}");
        let silent = LiveObjects { response: None, ..live() };
        assert_eq!(stalled_conditions(&silent, refused()).0, reported("False", "Unknown"));
        assert_eq!(
            stalled_conditions(&live(), StallReason::SizeUnreadable).0,
            reported("True", "True")
        );
        assert_eq!(stalled_conditions(&live(), StallReason::KekLost).0, reported("False", "True"));
        let long = "x".repeat(2 * DETAIL_BYTES_MAX);
        assert!(
            stalled_conditions(&live(), StallReason::Refused(long)).1.len() < 2 * DETAIL_BYTES_MAX
        );
    }

    #[test]
    fn a_recovery_shows_its_steps_and_then_what_came_back() {
        let mut writer = writer();
        let response = |data: DataState, recovery: pb::Recovery| {
            let info = pb::GetInfoResponse {
                data_state: data.into(),
                recovery: Some(recovery),
                ..info("")
            };
            LiveObjects { response: Some(Ok(info)), ..live() }
        };
        let running = pb::Recovery {
            step: "lists the objects".to_owned(),
            error: "no answer".to_owned(),
            ..pb::Recovery::default()
        };
        let running = response(DataState::Empty, running);
        let status = status_of(&writer, &running, &Step::Wait(WaitFor::Recovery));
        assert_eq!(
            verdicts(&status)[..2],
            [("Ready", "False", "Recovering"), ("Progressing", "True", "Recovering")]
        );
        let detail =
            "gets its data from the bucket: lists the objects; it failed before: no answer";
        assert_eq!(message(&status, "Ready"), detail);
        assert_eq!(status.recovery, None);

        let stream = pb::RecoveredStream {
            name: "shop/orders".to_owned(),
            first_offset: 3,
            next_offset: 9,
            newest_ms: 1_893_456_000_999,
            loss: "offsets 4 to below 5 are missing".to_owned(),
        };
        let finished =
            pb::Recovery { stream_count: 2, streams: vec![stream], ..pb::Recovery::default() };
        let status = status_of(&writer, &response(DataState::Member, finished), &Step::Stable);
        let expected = json!({"streamCount": 2, "streams": [{
            "name": "shop/orders", "firstOffset": 3, "nextOffset": 9,
            "newestTime": "2030-01-01T00:00:00Z", "loss": "offsets 4 to below 5 are missing",
        }]});
        assert_eq!(serde_json::to_value(&status.recovery).unwrap(), expected);
        let before = writer.status.clone().unwrap();
        let events = status_events(&before, &status);
        let events: Vec<_> = events
            .iter()
            .map(|status_events| (status_events.type_, &*status_events.reason))
            .collect();
        assert_eq!(events, [(EventType::Normal, "Ready"), (EventType::Warning, "Recovered")]);
        // The status keeps the result after a restarted replica has forgotten it.
        writer.status = Some(status.clone());
        assert_eq!(status_of(&writer, &live(), &Step::Stable).recovery, status.recovery);
    }

    #[test]
    fn trouble_with_the_bucket_is_told_and_leaves_the_writer_ready() {
        let live = LiveObjects { response: Some(Ok(info("connection refused"))), ..live() };
        let status = status_of(&writer(), &live, &Step::Stable);
        assert_eq!(
            verdicts(&status)[..4],
            [
                ("Ready", "True", "Ready"),
                ("Progressing", "False", "Stable"),
                ("StorageReady", "True", "VolumesBound"),
                ("ObjectStorageReady", "False", "Unreachable"),
            ]
        );
        assert!(message(&status, "ObjectStorageReady").ends_with(": connection refused"));
    }

    #[test]
    fn missing_credentials_are_named() {
        let missing =
            MissingInput { input: InputKind::Credentials, text: "Secret shop/acme-s3".to_owned() };
        let live =
            LiveObjects { missing: vec![missing], set: None, pod: None, response: None, ..live() };
        let status = status_of(&writer(), &live, &Step::Wait(WaitFor::MissingInput));
        let [ready, _, _, objects] = verdicts(&status)[..] else { panic!("{status:?}") };
        assert_eq!(ready, ("Ready", "False", "InputMissing"));
        assert_eq!(objects, ("ObjectStorageReady", "False", "CredentialsMissing"));
        assert_eq!(message(&status, "Ready"), "make Secret shop/acme-s3");
    }

    #[test]
    fn a_replica_that_serves_is_ready_though_its_successor_would_miss_something() {
        let missing =
            MissingInput { input: InputKind::Credentials, text: "Secret shop/acme-s3".to_owned() };
        let live = LiveObjects { missing: vec![missing], ..live() };
        let status = status_of(&writer(), &live, &Step::Wait(WaitFor::MissingInput));
        let [ready, progressing, _, objects] = verdicts(&status)[..] else { panic!("{status:?}") };
        assert_eq!(ready, ("Ready", "True", "Ready"));
        assert_eq!(progressing, ("Progressing", "True", "InputMissing"));
        assert_eq!(objects, ("ObjectStorageReady", "False", "CredentialsMissing"));
    }

    #[test]
    fn a_replica_that_is_ready_but_not_to_be_asked_is_unknown() {
        let message = "timed out".to_owned();
        let address = "a:1".to_owned();
        let response = Some(Err(AdminError::Unreachable { address, message }));
        let mut live = LiveObjects { response, ..live() };
        let status = status_of(&writer(), &live, &Step::Wait(WaitFor::Response));
        assert_eq!(verdicts(&status)[0], ("Ready", "Unknown", "AdminUnreachable"));
        live.pod.as_mut().unwrap().status = None;
        let status = status_of(&writer(), &live, &Step::Wait(WaitFor::Response));
        assert_eq!(verdicts(&status)[0], ("Ready", "False", "NoLeader"));
        assert_eq!(verdicts(&status)[1], ("Progressing", "True", "Starting"));
    }

    #[test]
    fn a_pod_that_served_is_being_replaced_until_the_writer_is_stable() {
        let mut writer = writer();
        let mut progressing = |live: &LiveObjects, step: &Step| {
            let status = status_of(&writer, live, step);
            let (_, status_text, reason) = verdicts(&status)[1];
            let reported = format!("{status_text}/{reason}");
            writer.status = Some(status);
            reported
        };
        let evict = Step::EvictPod { uid: "p1".to_owned() };
        let mut starting = LiveObjects { response: None, ..live() };
        starting.pod.as_mut().unwrap().status = None;
        assert_eq!(progressing(&live(), &evict), "True/RollingUpdate");
        assert_eq!(progressing(&starting, &Step::Wait(WaitFor::Pod)), "True/RollingUpdate");
        assert_eq!(
            progressing(&starting, &Step::Stall(StallReason::VolumeLost)),
            "False/RollingUpdate"
        );
        assert_eq!(progressing(&starting, &Step::Wait(WaitFor::Recovery)), "True/RollingUpdate");
        // A Pod that never served is replaced with a later template, and the rollout continues.
        assert_eq!(progressing(&starting, &evict), "True/RollingUpdate");
        assert_eq!(progressing(&starting, &Step::Wait(WaitFor::Pod)), "True/RollingUpdate");
        assert_eq!(progressing(&live(), &Step::Stable), "False/Stable");
        // Evicting an unready Pod outside a rollout does not start one.
        assert_eq!(progressing(&starting, &evict), "True/Starting");
    }

    #[test]
    fn a_writer_that_waits_for_the_rollout_of_another_one_names_it_and_is_ready() {
        let first = WriterName { namespace: "bank".to_owned(), name: "main".to_owned() };
        let status = status_of(&writer(), &live(), &Step::Wait(WaitFor::Rollout { writer: first }));
        assert_eq!(
            verdicts(&status)[..2],
            [("Ready", "True", "Ready"), ("Progressing", "False", "RolloutBlocked")]
        );
        let message = message(&status, "Progressing");
        assert!(message.contains("once Writer bank/main is ready"), "{message}");
    }

    #[test]
    fn a_kept_volume_is_taken_over_until_its_replica_serves() {
        let mut writer = writer();
        writer.status.as_mut().unwrap().members[0].id = UNKNOWN_NODE.to_string();
        let live = LiveObjects { response: None, ..live() };
        let status = status_of(&writer, &live, &Step::Wait(WaitFor::Response));
        assert_eq!(
            verdicts(&status)[..2],
            [("Ready", "False", "AdoptingVolumes"), ("Progressing", "True", "AdoptingVolumes")]
        );
    }

    #[test]
    fn a_volume_that_cannot_grow_is_told_and_leaves_the_writer_ready() {
        let mut writer = writer();
        writer.spec.storage.size = "20Gi".to_owned();
        let status = status_of(&writer, &live(), &Step::Stable);
        assert_eq!(verdicts(&status)[0], ("Ready", "True", "Ready"));
        assert_eq!(verdicts(&status)[2], ("StorageReady", "False", "ExpansionUnsupported"));
    }

    #[test]
    fn a_deletion_tells_what_holds_it_up() {
        let mut writer = writer();
        writer.metadata.deletion_timestamp = Some(from(json!(NOW)));
        let mut live = live();
        let status = status_of(&writer, &live, &Step::Wait(WaitFor::Streams));
        let deleting = *verdicts(&status).last().unwrap();
        assert_eq!(deleting, ("Deleting", "False", "StreamsBound"));
        live.streams = 0;
        let status = status_of(&writer, &live, &Step::Wait(WaitFor::Deletion));
        assert_eq!(*verdicts(&status).last().unwrap(), ("Deleting", "True", "Deleting"));
    }

    #[test]
    fn why_a_pod_is_not_ready_is_told_in_the_words_of_the_cluster() {
        let pod = |status: serde_json::Value| {
            pod_problem(&from(json!({"metadata": {}, "status": status})))
        };
        let unscheduled = json!({
            "conditions": [{"type": "PodScheduled", "status": "False", "message": "0/3 nodes"}],
        });
        assert_eq!(pod(unscheduled).as_deref(), Some("0/3 nodes"));
        let crashed = json!({
            "containerStatuses": [{
                "name": "writer", "image": "i", "imageID": "", "ready": false, "restartCount": 3,
                "state": {"waiting": {"reason": "CrashLoopBackOff"}},
                "lastState": {"terminated": {"exitCode": 78, "message": "no such bucket\n"}},
            }],
        });
        assert_eq!(pod(crashed).as_deref(), Some("it ended with code 78: no such bucket"));
        let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        assert_eq!(pod(ready), None);
        assert_eq!(pod(json!({})), None);
    }

    #[test]
    fn of_a_log_the_last_line_is_told_and_of_json_its_message_and_error() {
        let warn = r#"{"timestamp":"t","level":"WARN","message":"slow","error":"e"}"#;
        for (log, expected) in [
            (
                format!("{warn}\n{warn}\npyramid-writer: no such bucket\n\n"),
                "pyramid-writer: no such bucket",
            ),
            (format!("starts\n{warn}\n"), "slow: e"),
            (r#"{"level":"ERROR","message":"panicked"}"#.to_owned(), "panicked"),
            (r#"{"level":"ERROR"}"#.to_owned(), r#"{"level":"ERROR"}"#),
            (r#"sage":"cut off"}"#.to_owned(), r#"sage":"cut off"}"#),
            (" \n".to_owned(), ""),
        ] {
            assert_eq!(last_log_message(&log), expected, "{log}");
        }
    }
}
