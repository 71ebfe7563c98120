//! Computes the status of a Writer from the observed state.

mod events;
mod members;
mod stall;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::SignedDuration;
use kube::ResourceExt;
use pyramid_crds::condition::ConditionStatus::{self, False, True, Unknown};
use pyramid_crds::condition::{ConditionContext, find, reasons, types};
use pyramid_crds::writer::{
    KeyStatus, Member, Outage, RecoveredStream, RecoverySummary, Role, TenantStatus, WriterStatus,
};
use pyramid_crds::{Writer, annotation};
use pyramid_protocol::DrainToken;
use pyramid_protocol::pb::v1 as pb;
use pyramid_runtime::text::truncate;

pub(crate) use self::events::{StatusEvent, status_events};
use super::children::{self, ParentWriter, count};
use super::keys::in_secret;
use super::observe::{InputKind, LiveObjects, Zones};
use super::plan::{StallReason, WaitReason, WriterAction};
use super::state::{DataStatus, ObservedState, PodFailure, SizeState, Slot};
use crate::controllers::pause;
use crate::settings::Settings;
use crate::status::log_time;

/// The id of a member that was adopted with its volume, until a leader reports the real one.
pub(crate) const UNKNOWN_ID: &str = "0";

/// The maximum length of external text that is quoted in a condition message.
const DETAIL_BYTES_MAX: usize = 512;

/// The maximum number of keys in the status.
const KEYS_MAX: usize = 16;
/// How far the estimate of a key's retirement may move before the status follows it. The estimate
/// differs in every response, and each new status triggers a reconciliation.
const ESTIMATE_DRIFT_MAX: SignedDuration = SignedDuration::from_mins(5);

/// The maximum number of tenants' shares in the status, and the length of a tenant's name.
const TENANTS_MAX: usize = 16;
const TENANT_NAME_BYTES_MAX: usize = 63;
/// The pools that the status reports. The usage of the others differs in every response.
const STEADY_POOLS: [&str; 6] = [
    "connections",
    "calls",
    "attachments",
    "reads",
    "metadata",
    "wal",
];
/// The pools that limit the number of Pods.
const POD_POOLS: [&str; 4] = ["connections", "calls", "attachments", "reads"];
/// The usage of one of them at which `NearPodLimit` is set, and the usage below which it is cleared.
const POD_WARNING_PERCENT: u32 = 75;
const POD_WARNING_END_PERCENT: u32 = 70;
/// The usage from which a share is listed, and how far it must move before the status follows it.
const TENANT_PERCENT_MIN: i64 = 50;
const TENANT_PERCENT_DRIFT: i64 = 10;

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
        let context = ConditionContext {
            previous: &previous.conditions,
            generation,
            now: now.clone(),
        };
        let leader = self.observed.leader();
        let members = self.members(&previous.members);
        let is_due = self.observed.is_bootstrapped()
            || previous.outage.is_some()
            || self.step == &WriterAction::Stall(StallReason::PrefixInUse);
        let outage = (leader.is_none() && is_due).then(|| {
            let token = new_outage_token(writer);
            let new = Outage {
                start_time: now.clone(),
                token,
                recovery_error: None,
            };
            Outage {
                recovery_error: self.recovery_error(),
                ..previous.outage.clone().unwrap_or(new)
            }
        });
        let token = outage.as_ref().map_or("", |outage| &outage.token);
        WriterStatus {
            observed_generation: Some(generation),
            replicas: Some(count(
                self.observed
                    .slots
                    .iter()
                    .filter(|it| it.pod.is_some())
                    .count(),
            )),
            ready_replicas: Some(count(self.healthy_count())),
            selector: Some(children::selector_text(self.parent.name)),
            leader: leader.as_ref().map(|leader| leader.slot.pod_name.clone()),
            stream_count: Some(count(self.live.streams)),
            keys: leader
                .as_ref()
                .map(|it| keys(&it.info.keks, &previous.keys))
                .unwrap_or_default(),
            tenants: leader
                .as_ref()
                .map(|it| tenants(&it.info.tenant_shares, &previous.tenants))
                .unwrap_or_default(),
            recovery_window_token: leader
                .as_ref()
                .map(|leader| self.observed.recovery_window_token(leader)),
            drain_token: self.drain_token(),
            conditions: self.conditions(&context, &members, token),
            feature_level_raise_time: self.feature_level_raise_time(&previous, now),
            feature_level: leader
                .as_ref()
                .map(|it| it.info.feature_level.into())
                .or(previous.feature_level),
            epoch: leader
                .and_then(|leader| leader.info.epoch.try_into().ok())
                .or(previous.epoch),
            cluster_id: previous.cluster_id,
            members,
            outage,
            observed_settings: self.settings.checksum.clone(),
            recovery_point_time: previous.recovery_point_time,
            recovery: self.recovery_result().or(previous.recovery),
        }
    }

    fn drain_token(&self) -> Option<String> {
        let token: DrainToken = self.observed.leader()?.info.drain_token.parse().ok()?;
        Some(token.to_string())
    }

    /// Returns why the last recovery failed. The status keeps it when the replica restarts.
    fn recovery_error(&self) -> Option<String> {
        let mut failed = self
            .observed
            .slots
            .iter()
            .filter(|it| it.data() == DataStatus::RecoveryFailed);
        let reported = failed.find_map(|slot| slot.info.as_ref()?.recovery.as_ref());
        let recorded = || {
            self.parent
                .writer
                .status
                .as_ref()?
                .outage
                .as_ref()?
                .recovery_error
                .clone()
        };
        reported
            .map(|it| truncate_detail(&it.error).to_string())
            .or_else(recorded)
    }

    fn healthy_count(&self) -> usize {
        self.observed
            .leader()
            .map_or(0, |it| it.voters().filter(|it| it.is_healthy()).count())
    }

    /// Returns when the feature level rises. The delay starts once an update has finished, and again
    /// after the next one. New chart values restart it too, because they may set another delay.
    fn feature_level_raise_time(&self, previous: &WriterStatus, now: &Time) -> Option<Time> {
        let has_same_settings = previous.observed_settings == self.settings.checksum;
        let planned = previous
            .feature_level_raise_time
            .clone()
            .filter(|_| has_same_settings);
        match self
            .observed
            .leader()
            .map(|leader| leader.next_feature_level())
        {
            Some(None) => None,
            _ if self.is_rolling() => None,
            Some(Some(_)) if planned.is_none() && self.step == &WriterAction::Stable => {
                let delay =
                    SignedDuration::from_secs(self.settings.waits.feature_level_seconds.into());
                now.0.checked_add(delay).ok().map(Time)
            }
            Some(Some(_)) | None => planned,
        }
    }

    /// Returns the result of the leader's finished recovery. The replica forgets it on restart.
    fn recovery_result(&self) -> Option<RecoverySummary> {
        let finished =
            |recovery: &&pb::Recovery| recovery.step.is_empty() && recovery.error.is_empty();
        let recovery = self
            .observed
            .leader()?
            .info
            .recovery
            .as_ref()
            .filter(finished)?;
        let offset = |offset: u64| i64::try_from(offset).unwrap_or(i64::MAX);
        let streams = recovery.streams.iter().map(|stream| RecoveredStream {
            name: stream.name.clone(),
            next_offset: offset(stream.next_offset),
            newest_time: log_time(stream.newest_ms),
            loss: Some(stream.loss.clone()).filter(|loss| !loss.is_empty()),
        });
        let stream_count = i32::try_from(recovery.stream_count).unwrap_or(i32::MAX);
        Some(RecoverySummary {
            ended_at_drain: recovery.ended_at_drain,
            stream_count,
            streams: streams.collect(),
        })
    }

    /// Returns whether Pods are being updated. That lasts until the Writer is stable again.
    fn is_rolling(&self) -> bool {
        let latest = self
            .observed
            .set
            .as_ref()
            .and_then(|set| set.update_revision.as_ref());
        let mut pods = self
            .observed
            .slots
            .iter()
            .filter_map(|slot| slot.pod.as_ref());
        let has_old_pod = latest.is_some() && pods.any(|pod| pod.revision.as_ref() != latest);
        let conditions = self
            .parent
            .writer
            .status
            .as_ref()
            .map(|status| &*status.conditions);
        let progressing = find(conditions.unwrap_or_default(), types::PROGRESSING);
        let was_rolling = progressing.is_some_and(|it| it.reason == reasons::ROLLING_UPDATE);
        has_old_pod || (was_rolling && self.step != &WriterAction::Stable)
    }

    fn conditions(
        &self,
        context: &ConditionContext<'_>,
        members: &[Member],
        token: &str,
    ) -> Vec<Condition> {
        let stall = if let WriterAction::Stall(stall) = self.step {
            Some(stall)
        } else {
            None
        };
        let stall = stall.map(|stall| self.describe_stall(stall, token));
        let paused = || (True, reasons::PAUSED, pause::MESSAGE.to_owned());
        let summary = [
            (
                types::READY,
                Some(self.ready_condition(members, stall.clone())),
            ),
            (types::DEGRADED, Some(self.degraded_condition())),
            (
                types::PROGRESSING,
                Some(self.progressing_condition(members)),
            ),
            (
                types::STORAGE_READY,
                Some(self.storage_condition(stall.clone())),
            ),
            (
                types::OBJECT_STORE_READY,
                Some(self.object_store_condition()),
            ),
            (
                types::REPLICAS_SPREAD,
                spread_condition(members, &self.live.zones),
            ),
            (types::KEY_BACKED_UP, self.backup_condition()),
            (
                types::NEAR_POD_LIMIT,
                pod_limit_condition(
                    self.observed.leader().map(|it| &*it.info.tenant_shares),
                    find(context.previous, types::NEAR_POD_LIMIT),
                ),
            ),
            (types::DRAINED, self.drained_condition()),
            (types::PAUSED, self.observed.is_paused.then(paused)),
            (
                types::STALLED,
                stall.map(|(reason, message)| (True, reason, message)),
            ),
            (types::DELETING, self.deleting_condition()),
        ];
        summary
            .into_iter()
            .filter_map(|(r#type, value)| {
                let (status, reason, message) = value?;
                Some(context.condition(r#type, status, reason, message))
            })
            .collect()
    }

    fn ready_condition(
        &self,
        members: &[Member],
        stall: Option<(&'static str, String)>,
    ) -> ConditionValue {
        let no = |reason, summary: &str| (False, reason, self.with_problems(summary));
        if self.observed.is_serving() && !members.is_empty() {
            return (
                True,
                reasons::READY,
                "The Writer accepts appends".to_owned(),
            );
        }
        let refusal = self
            .observed
            .leader()
            .map_or("", |leader| &*leader.info.append_refusal);
        if !refusal.is_empty() && !members.is_empty() {
            let summary = format!("The leader refuses appends: {}", truncate_detail(refusal));
            return no(reasons::APPENDS_REFUSED, &summary);
        }
        if let Some((reason, message)) = stall {
            return (False, reason, message);
        }
        if let Some(slot) = self.observed.recovering_slot() {
            return (False, reasons::RECOVERING, recovery_progress(slot));
        }
        if matches!(
            self.step,
            WriterAction::Wait(WaitReason::PreviousWriter | WaitReason::PreviousClaim)
        ) {
            let message =
                "Waiting for the objects of a previous Writer with the same name to be deleted";
            return (False, reasons::PENDING, message.to_owned());
        }
        if self.step == &WriterAction::Wait(WaitReason::MissingInput) {
            return (
                False,
                reasons::INPUT_MISSING,
                format!("Missing {}", self.describe_missing_inputs()),
            );
        }
        if members.is_empty() {
            if let WriterAction::Wait(WaitReason::Retry(refusal)) = self.step {
                let message = format!("Cannot found the Writer: {}", truncate_detail(refusal));
                return (False, reasons::STARTING, message);
            }
            return no(reasons::STARTING, "Waiting for the replicas");
        }
        if is_adopting(members) {
            return no(
                reasons::STARTING,
                "Adopted the volumes of a previous Writer",
            );
        }
        if let Some(message) = self.hidden_replica() {
            return (Unknown, reasons::ADMIN_UNREACHABLE, message);
        }
        match self.observed.leader() {
            Some(_) => no(reasons::STARTING, "No replica is ready yet"),
            None => no(reasons::NO_LEADER, "No replica is the leader"),
        }
    }

    /// Describes a ready replica that the operator cannot reach, if that one may be the leader.
    fn hidden_replica(&self) -> Option<String> {
        let mut slots = self.observed.slots.iter().zip(&self.live.slots);
        let hidden = slots.find_map(|(slot, live)| {
            let error = live
                .response
                .as_ref()?
                .as_ref()
                .err()
                .filter(|_| slot.is_pod_ready() && slot.live_pod().is_some())?;
            Some(format!(
                "{} is ready, but the operator cannot reach it: {error}",
                slot.pod_name
            ))
        });
        hidden.filter(|_| self.observed.leader().is_none())
    }

    fn degraded_condition(&self) -> ConditionValue {
        let healthy = self.healthy_count();
        let wanted = self.observed.replicas;
        let summary = format!("{healthy} of {wanted} replicas are healthy");
        match self.hidden_replica() {
            Some(message) => (Unknown, reasons::ADMIN_UNREACHABLE, message),
            None if healthy >= wanted => (False, reasons::REPLICAS_HEALTHY, summary),
            None => {
                let message = self.with_problems(&summary) + &self.replacement_advice();
                (True, reasons::REPLICAS_UNHEALTHY, message)
            }
        }
    }

    fn backup_condition(&self) -> Option<ConditionValue> {
        let all = in_secret(self.live.kek.as_ref());
        let confirmed = &self.observed.backed_up_keys;
        let Some(key) = all.iter().find(|key| !confirmed.contains(&key.fingerprint)) else {
            return (!all.is_empty()).then(|| (True, reasons::AS_EXPECTED, String::new()));
        };
        if self.step == &WriterAction::Stall(StallReason::PrefixInUse) {
            // The key may have just been generated, under the name and number of the lost one.
            let message = "Do not overwrite a backup with this Secret, because the data in the \
                           bucket may need another key; see the Stalled condition first";
            return Some((False, reasons::BACKUP_UNCONFIRMED, message.to_owned()));
        }
        let fingerprints: Vec<&str> = all.iter().map(|key| key.fingerprint.as_str()).collect();
        let message = format!(
            "The backup of key {} is not confirmed; the bucket is unreadable without its keys, and \
             a new key is not used until then; copy Secret {}/{} to a place outside the cluster, \
             and then run: `{}`",
            key.id,
            self.parent.namespace,
            self.parent.kek_secret_name(),
            self.annotate_command(annotation::BACKED_UP_KEYS, &fingerprints.join(","))
        );
        Some((False, reasons::BACKUP_UNCONFIRMED, message))
    }

    fn drained_condition(&self) -> Option<ConditionValue> {
        let info = self.observed.leader().map(|leader| leader.info);
        match info.map(pb::GetInfoResponse::drain_state) {
            Some(pb::DrainState::Drained) => {
                let message = "Appends are refused, and all acknowledged ones are archived";
                Some((True, reasons::AS_EXPECTED, message.to_owned()))
            }
            Some(pb::DrainState::RecordsLost) => {
                let error = info.map_or("", |info| &info.drain_error);
                Some((
                    False,
                    reasons::RECORDS_LOST,
                    truncate_detail(error).to_owned(),
                ))
            }
            Some(pb::DrainState::Unspecified) | None if !self.observed.wants_drain => None,
            None => Some((
                Unknown,
                reasons::NO_LEADER,
                "No replica is the leader".to_owned(),
            )),
            Some(_) => {
                let error = info.map_or("", |info| &info.shipping_error);
                Some((False, reasons::DRAINING, truncate_detail(error).to_string()))
            }
        }
    }

    fn progressing_condition(&self, members: &[Member]) -> ConditionValue {
        let yes = |reason, message: &str| (True, reason, message.to_owned());
        let wait = if let WriterAction::Wait(wait) = self.step {
            Some(wait)
        } else {
            None
        };
        match (self.step, wait) {
            (WriterAction::Stall(_), _) => {
                let message = "User action is required; see the Stalled condition";
                (False, reasons::STALLED, message.to_owned())
            }
            (WriterAction::Stable | WriterAction::Deleted, _) => {
                (False, reasons::STABLE, String::new())
            }
            _ if self.observed.deletion.is_some() => {
                yes(reasons::DELETING, "The Writer is being deleted")
            }
            (_, Some(WaitReason::Resume)) => (Unknown, reasons::PAUSED, pause::MESSAGE.to_owned()),
            (_, Some(WaitReason::Expansion)) => {
                yes(reasons::RECONFIGURING, "Expanding the volumes")
            }
            (_, Some(WaitReason::Recovery)) if self.observed.recovering_slot().is_none() => yes(
                reasons::RECOVERING,
                "The approved recovery waits for a Pod with an empty volume",
            ),
            (_, Some(WaitReason::Recovery)) => {
                yes(reasons::RECOVERING, "A replica is recovering the Writer")
            }
            (_, Some(WaitReason::MissingInput)) if self.observed.is_serving() => {
                let message = format!(
                    "Missing {}; Pods will be replaced once all required objects exist",
                    self.describe_missing_inputs()
                );
                (True, reasons::INPUT_MISSING, message)
            }
            _ => {
                let (reason, summary) = match wait {
                    _ if members.is_empty() => (reasons::STARTING, "Founding the Writer"),
                    _ if is_adopting(members) => {
                        (reasons::STARTING, "Starting on retained volumes")
                    }
                    Some(WaitReason::Members(_)) => {
                        (reasons::RECONFIGURING, "Changing the members")
                    }
                    _ if self.is_rolling() => (
                        reasons::ROLLING_UPDATE,
                        "Replacing one Pod at a time, while all others are healthy",
                    ),
                    Some(WaitReason::Retry(_)) => (reasons::RECONFIGURING, "Changing the members"),
                    _ => (reasons::STARTING, "Waiting for replicas to become healthy"),
                };
                match wait {
                    Some(WaitReason::Members(detail) | WaitReason::Retry(detail)) => (
                        True,
                        reason,
                        format!("{summary}: {}", truncate_detail(detail)),
                    ),
                    _ => yes(reason, summary),
                }
            }
        }
    }

    fn storage_condition(&self, stall: Option<(&'static str, String)>) -> ConditionValue {
        let of_volumes = [reasons::VOLUME_UNUSABLE, reasons::FOREIGN_VOLUME];
        if let Some((reason, message)) = stall.filter(|(reason, _)| of_volumes.contains(reason)) {
            return (False, reason, message);
        }
        // A new PersistentVolumeClaim that stays pending explains why the other claims are not
        // replaced.
        let last = [
            reasons::VOLUME_REPLACEMENT_PENDING,
            reasons::EXPANSION_UNSUPPORTED,
        ];
        let problems = self
            .observed
            .wanted_slots()
            .iter()
            .filter_map(|it| self.volume_problem(it));
        match problems.min_by_key(|(reason, _)| last.iter().position(|it| it == reason)) {
            Some((reason, message)) => (False, reason, message),
            None if self.observed.slots.is_empty() => (Unknown, reasons::PENDING, String::new()),
            None => (True, reasons::AS_EXPECTED, String::new()),
        }
    }

    fn volume_problem(&self, slot: &Slot) -> Option<(&'static str, String)> {
        let name = self.parent.names().claim(slot.ordinal);
        let describe =
            |reason, text: &str| Some((reason, format!("PersistentVolumeClaim {name} {text}")));
        let writer = self.parent.writer;
        let moves = self
            .live
            .slots
            .get(slot.ordinal)
            .is_some_and(|it| it.has_other_class(writer));
        let class = writer
            .spec
            .storage
            .storage_class_name
            .as_deref()
            .unwrap_or_default();
        if moves && self.live.is_class_missing {
            let text = format!("is not replaced, because StorageClass {class} does not exist");
            return describe(reasons::INPUT_MISSING, &text);
        }
        let Some(claim) = slot.claim.as_ref().filter(|claim| claim.is_bound) else {
            let problem = self
                .replica_problem(slot)
                .map(|it| format!(": {it}"))
                .unwrap_or_default();
            return describe(reasons::VOLUMES_PENDING, &format!("is not bound{problem}"));
        };
        match slot.failure() {
            Some(PodFailure::Damaged) => describe(reasons::VOLUME_UNUSABLE, "is damaged"),
            Some(PodFailure::Stranded) => describe(
                reasons::VOLUME_STRANDED,
                "is on a node that is unavailable; see the Degraded condition",
            ),
            _ if moves && !claim.is_terminating && self.observed.replicas == 1 => describe(
                reasons::VOLUME_REPLACEMENT_PENDING,
                &format!(
                    "holds the only replica; to move it to StorageClass {class}, set spec.replicas \
                     to 3 until it is replaced"
                ),
            ),
            _ if slot.is_marked_for_replacement() && self.observed.replicas == 1 => describe(
                reasons::VOLUME_REPLACEMENT_PENDING,
                "is to be deleted, but holds the only replica; do not delete the Pod, and set \
                 spec.replicas to 3 to move the log to new volumes",
            ),
            _ if slot.is_marked_for_replacement() => describe(
                reasons::VOLUME_REPLACEMENT_PENDING,
                "is to be deleted; do not delete the Pod, because the operator replaces one volume \
                 at a time",
            ),
            _ if claim.size == SizeState::NotExpandable => {
                let size = &self.parent.writer.spec.storage.size;
                let text = format!(
                    "is smaller than storage.size {size}, and its StorageClass does not allow \
                     expansion; the Writer keeps running with the current size, so set \
                     storage.size back, or name another class"
                );
                describe(reasons::EXPANSION_UNSUPPORTED, &text)
            }
            Some(PodFailure::Fenced) | None => None,
        }
    }

    fn object_store_condition(&self) -> ConditionValue {
        let inputs = [InputKind::Credentials, InputKind::CaBundle];
        let missing = self
            .live
            .missing_inputs
            .iter()
            .find(|missing| inputs.contains(&missing.input));
        if let Some(missing) = missing {
            let reason = match missing.input {
                InputKind::Credentials => reasons::CREDENTIALS_MISSING,
                InputKind::Key | InputKind::CaBundle | InputKind::Variable => {
                    reasons::INPUT_MISSING
                }
            };
            return (False, reason, format!("Missing {}", missing.text));
        }
        match self
            .observed
            .leader()
            .map(|leader| &*leader.info.shipping_error)
        {
            None => (
                Unknown,
                reasons::PENDING,
                "No replica is the leader".to_owned(),
            ),
            Some("") => (True, reasons::AS_EXPECTED, String::new()),
            Some(error) => {
                let error = truncate_detail(error);
                let message = format!("Uploads are failing and will be retried: {error}");
                (False, reasons::UPLOADS_FAILING, message)
            }
        }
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
        Some((
            True,
            reasons::DELETING,
            "Deleting replicas and volumes".to_owned(),
        ))
    }

    fn describe_missing_inputs(&self) -> String {
        self.observed.missing_inputs.join(", and ")
    }
}

/// Returns a token that no Writer has had. A cluster that is rebuilt from Git repeats resource
/// versions, and may apply the annotations of the lost one.
pub(crate) fn new_outage_token(writer: &Writer) -> String {
    let uid = writer.uid();
    let version = writer.resource_version();
    format!(
        "{}.{}",
        uid.unwrap_or_default(),
        version.unwrap_or_default()
    )
}

/// Returns the shares that are at least half full. Small changes keep the previous status, because each
/// new one triggers a reconciliation.
fn tenants(shares: &[pb::TenantShare], previous: &[TenantStatus]) -> Vec<TenantStatus> {
    let steady = shares
        .iter()
        .filter(|it| STEADY_POOLS.contains(&it.pool.as_str()));
    let listed = steady.filter_map(|share| {
        let name = truncate(&share.tenant, TENANT_NAME_BYTES_MAX).to_owned();
        let used_percent = i64::from(share.used_percent);
        let before = previous
            .iter()
            .find(|it| it.name == name && it.pool == share.pool);
        let kept =
            before.filter(|it| (it.used_percent - used_percent).abs() < TENANT_PERCENT_DRIFT);
        let new = TenantStatus {
            name,
            pool: share.pool.clone(),
            used_percent,
        };
        kept.cloned()
            .or((used_percent >= TENANT_PERCENT_MIN).then_some(new))
    });
    let mut tenants: Vec<_> = listed.take(TENANTS_MAX).collect();
    tenants.sort();
    tenants
}

/// Warns before the Writer refuses new Pods. Without the `shares` of a leader, a warning remains.
fn pod_limit_condition(
    shares: Option<&[pb::TenantShare]>,
    previous: Option<&Condition>,
) -> Option<ConditionValue> {
    let Some(shares) = shares else {
        return previous.map(|it| (True, reasons::SHARE_FILLING, it.message.clone()));
    };
    let percent_min = previous.map_or(POD_WARNING_PERCENT, |_| POD_WARNING_END_PERCENT);
    let filling = shares
        .iter()
        .filter(|it| POD_POOLS.contains(&it.pool.as_str()) && it.used_percent >= percent_min);
    // Unlike the fullest tenant, the first name does not change with every response.
    let tenant = truncate(filling.map(|it| &it.tenant).min()?, TENANT_NAME_BYTES_MAX);
    let message = format!(
        "Namespace {tenant} is near or at the limit beyond which its new Pods are refused; raise \
         spec.resources.limits.memory, or the namespace's quota if it has one; status.tenants shows \
         the usage"
    );
    Some((True, reasons::SHARE_FILLING, message))
}

/// Returns the status of the newest keys.
fn keys(keks: &[pb::KekInfo], previous: &[KeyStatus]) -> Vec<KeyStatus> {
    let status = |key: &pb::KekInfo| {
        let id = truncate_detail(&key.id).to_owned();
        let shown = previous
            .iter()
            .find(|it| it.id == id)
            .and_then(|it| it.needed_until_time.clone());
        let needed_until_time = key.needed_until_ms.and_then(log_time).map(|estimate| {
            let is_close = |it: &Time| it.0.duration_since(estimate.0).abs() <= ESTIMATE_DRIFT_MAX;
            shown.filter(is_close).unwrap_or(estimate)
        });
        KeyStatus {
            id,
            active: key.active,
            unused: key.unused,
            stream_count: i64::try_from(key.stream_count).unwrap_or(i64::MAX),
            message: Some(truncate_detail(&key.waiting).to_owned()).filter(|it| !it.is_empty()),
            needed_until_time,
        }
    };
    keks.iter()
        .skip(keks.len().saturating_sub(KEYS_MAX))
        .map(status)
        .collect()
}

fn is_adopting(members: &[Member]) -> bool {
    members.iter().any(|member| member.id == UNKNOWN_ID)
}

/// Describes the progress of a recovery and its last error.
fn recovery_progress(slot: &Slot) -> String {
    let recovery = slot.info.as_ref().and_then(|info| info.recovery.clone());
    let pb::Recovery { step, error, .. } = recovery.unwrap_or_default();
    let failed = if error.is_empty() {
        error
    } else {
        format!("; last error: {error}")
    };
    let progress = format!("{step}{failed}");
    format!(
        "{} is recovering the Writer: {}",
        slot.pod_name,
        truncate_detail(&progress)
    )
}

/// Warns if the failure of one node or zone would stop a Writer that has several replicas.
fn spread_condition(members: &[Member], zones: &Zones) -> Option<ConditionValue> {
    let voters = members.iter().filter(|member| member.role != Role::Learner);
    let nodes: Vec<Option<&str>> = voters.map(|voter| voter.node_name.as_deref()).collect();
    if nodes.len() < 3 {
        return None;
    }
    let count_on = |node: &str| nodes.iter().filter(|other| **other == Some(node)).count();
    let crowded = nodes
        .iter()
        .flatten()
        .find(|node| 2 * count_on(node) > nodes.len());
    Some(match crowded {
        Some(node) => {
            let message = format!(
                "Node {node} runs {} of {} replicas, so appends stop if it fails; once another node \
                 has room, delete the PersistentVolumeClaim of one of them to move it",
                count_on(node),
                nodes.len()
            );
            (False, reasons::MAJORITY_COLOCATED, message)
        }
        None if nodes.contains(&None) => (
            Unknown,
            reasons::PENDING,
            "A replica has no node".to_owned(),
        ),
        None if zones.is_unknown => (
            Unknown,
            reasons::PENDING,
            "The operator cannot read the nodes".to_owned(),
        ),
        None => match crowded_zone(&nodes, zones) {
            Some((zone, count)) => {
                let message = format!(
                    "Zone {zone} runs {count} of {} replicas, so appends stop if it fails; once \
                     another zone has room, delete the PersistentVolumeClaim of one of them to move it",
                    nodes.len()
                );
                (False, reasons::MAJORITY_COLOCATED, message)
            }
            None => (True, reasons::AS_EXPECTED, String::new()),
        },
    })
}

/// Returns the zone with a majority of the voters' `nodes`, and their number, if moving one of them
/// would spread them better. With only two zones, one always has a majority.
fn crowded_zone<'a>(nodes: &[Option<&str>], zones: &'a Zones) -> Option<(&'a str, usize)> {
    let used: Vec<&String> = nodes
        .iter()
        .filter_map(|node| zones.by_node.get((*node)?))
        .collect();
    let count_in = |zone: &str| used.iter().filter(|other| other.as_str() == zone).count();
    let zone = used
        .iter()
        .copied()
        .find(|zone| 2 * count_in(zone) > nodes.len())?;
    let count = count_in(zone);
    let can_improve = zones.has_unused || used.iter().any(|other| count_in(other) + 1 < count);
    can_improve.then_some((zone.as_str(), count))
}

fn truncate_detail(text: &str) -> &str {
    truncate(text, DETAIL_BYTES_MAX)
}

#[cfg(test)]
mod tests;
