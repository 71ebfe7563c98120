//! Tells the user what to do about a Writer that cannot progress by itself.

use pyramid_crds::annotation;
use pyramid_crds::condition::reasons;
use pyramid_protocol::limits::FOUND_CLUSTERS_MAX;
use pyramid_protocol::pb::v1 as pb;

use super::{StatusInputs, truncate_detail};
use crate::controllers::writer::children::{ParentWriter, mounted_kek_secret};
use crate::controllers::writer::keys::defect;
use crate::controllers::writer::plan::StallReason;
use crate::controllers::writer::state::{Approval, ClusterId, PodFailure, PrefixApproval, Slot};
use crate::status::log_time;

impl StatusInputs<'_> {
    /// Returns the condition reason and a message with the required action. `token` is that of
    /// the current outage.
    pub(super) fn describe_stall(
        &self,
        stall: &StallReason,
        token: &str,
    ) -> (&'static str, String) {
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
            StallReason::SizeUnreadable => (
                reasons::INVALID_SPEC,
                format!(
                    "storage.size {} is not supported and was not applied; use a whole number of \
                     bytes with a suffix such as Gi",
                    self.parent.writer.spec.storage.size
                ),
            ),
            StallReason::Refused(detail) => (
                reasons::REFUSED_BY_API_SERVER,
                format!(
                    "The API server rejected a change, which will be retried; fix the spec or the \
                     policy that forbids it: {}",
                    truncate_detail(detail)
                ),
            ),
            StallReason::ForeignChild(foreign) => (
                reasons::FOREIGN_CHILD,
                format!(
                    "{} belongs to {} and was not modified; rename the Writer, or remove that \
                     object if it holds no data or key that is still needed",
                    foreign.child, foreign.owner
                ),
            ),
            StallReason::AccountNotAllowed(message) => {
                (reasons::SERVICE_ACCOUNT_NOT_ALLOWED, message.clone())
            }
            StallReason::KekLost => self.describe_lost_kek(),
            StallReason::KekMismatch => self.describe_kek_mismatch(),
            StallReason::RestartUnsafe(hazard) => self.describe_unsafe_restart(hazard),
            StallReason::PrefixInUse => self.describe_used_prefix(token),
            StallReason::QuorumLost => self.describe_lost_quorum(token),
            StallReason::VolumeDamaged { ordinal } => self.describe_damaged_volume(*ordinal),
            StallReason::KeptRecords => self.describe_kept_records(),
            StallReason::RecoveryFailed { .. } => {
                self.describe_failed_recovery(&self.describe_lost_quorum(token).1)
            }
            StallReason::ForeignVolume { ordinal, detail } => (
                reasons::FOREIGN_VOLUME,
                format!(
                    "PersistentVolumeClaim {namespace}/{} does not belong to this Writer: {}; \
                     restore the correct volume, or rename the Writer",
                    names.claim(*ordinal),
                    truncate_detail(detail)
                ),
            ),
        }
    }

    fn describe_damaged_volume(&self, ordinal: usize) -> (&'static str, String) {
        let problem = self
            .observed
            .slots
            .get(ordinal)
            .and_then(|it| self.replica_problem(it));
        let message = format!(
            "PersistentVolumeClaim {}/{} is damaged: {}{}",
            self.parent.namespace,
            self.parent.names().claim(ordinal),
            problem.unwrap_or_default(),
            self.replacement_advice()
        );
        (reasons::VOLUME_UNUSABLE, message)
    }

    /// Quotes each replica that could not hand in its records, and offers to give those up.
    fn describe_kept_records(&self) -> (&'static str, String) {
        let leader = self.observed.leader();
        let mut problems = Vec::new();
        let mut uids = Vec::new();
        for slot in leader.iter().flat_map(|it| self.observed.stuck_slots(it)) {
            let problem = self.replica_problem(slot).unwrap_or_default();
            problems.push(format!("{}: {problem}", slot.pod_name));
            uids.extend(slot.claim.as_ref().map(|claim| claim.uid.as_str()));
        }
        let message = format!(
            "Volumes of the replaced Writer may have records that are nowhere else, so they are not \
             deleted. Copy those records if you need them, and then give the volumes up: `{}`. {}",
            self.annotate_command(annotation::REPLACE_VOLUMES, &uids.join(",")),
            problems.join(". ")
        );
        (reasons::VOLUME_HAS_RECORDS, message)
    }

    /// Describes the last recovery, followed by the `ways` to continue.
    fn describe_failed_recovery(&self, ways: &str) -> (&'static str, String) {
        let error = self
            .recovery_error()
            .unwrap_or_else(|| "the attempt was interrupted".to_owned());
        let annotations = self.parent.writer.metadata.annotations.as_ref();
        let approval = annotations.and_then(|all| all.get(annotation::RECOVER));
        let is_used =
            |name: &str| approval.is_some_and(|it| it.split(',').any(|part| part == name));
        let mut unused = vec![
            annotation::ALLOW_LOSS,
            annotation::FROM_CHUNKS,
            annotation::TAKE_OVER,
        ];
        unused.retain(|name| !is_used(name));
        // A rebuild from chunks is a rescue tool, so it is offered only if the error names it.
        unused.retain(|name| *name != annotation::FROM_CHUNKS || error.contains(name));
        let mut remedies = vec!["Fix the cause".to_owned()];
        // The suggested command lacks the option, and would leave the move unchecked.
        let drain = format!(",{}=", annotation::DRAIN_TOKEN);
        if approval.is_some_and(|it| it.contains(&drain)) {
            remedies = vec![format!(
                "Fix the cause, and append {drain}DRAIN-TOKEN to the token again"
            )];
            unused.retain(|name| *name != annotation::FROM_CHUNKS);
        }
        if is_used(annotation::FROM_CHUNKS) {
            let name = annotation::FROM_CHUNKS;
            remedies.push(format!("try without ,{name} so that the archive is used"));
        }
        if !unused.is_empty() {
            let names = unused.join(" or ,");
            remedies.push(format!(
                "append ,{names} to the token for the flag of that name"
            ));
        }
        let message = format!(
            "Failed to recover from the bucket: {error}. {}, and approve another attempt. {ways}",
            remedies.join(", or ")
        );
        (reasons::RECOVERY_FAILED, message)
    }

    /// Lists the clusters that a new Writer has found, and offers to recover one or to start empty.
    fn describe_used_prefix(&self, token: &str) -> (&'static str, String) {
        let found = self
            .observed
            .slots
            .first()
            .map(Slot::found_clusters)
            .unwrap_or_default();
        let mut clusters: Vec<_> = found
            .iter()
            .map(|(id, it)| self.describe_cluster(*id, it))
            .collect();
        if found.len() == FOUND_CLUSTERS_MAX {
            clusters.push("possibly others".to_owned());
        }
        let (which, value) = if found.len() == 1 {
            ("it", token.to_owned())
        } else {
            ("one of them", format!("{token},CLUSTER_ID"))
        };
        let lacks_key = found.iter().any(|(_, it)| !it.missing_kek_id.is_empty());
        let pending = match self.observed.prefix_approval {
            Some(PrefixApproval::Recover {
                cluster_id: None, ..
            }) if found.len() > 1 => "The approved recovery names no cluster. ",
            Some(PrefixApproval::Recover { .. }) => {
                "The approved recovery starts once the restored key has reached the Pod, which takes \
                 a minute or two; to withdraw it, remove the annotation. "
            }
            Some(PrefixApproval::StartEmpty) | None => "",
        };
        let message = format!(
            "{pending}The Writer has no volume with data, but its prefix in the bucket holds {}. \
             Either {}recover {which}: `{}`; or start empty, without those records: `{}`",
            clusters.join(", and "),
            if lacks_key {
                "restore the key from your backup and "
            } else {
                ""
            },
            self.annotate_command(annotation::RECOVER, &value),
            self.annotate_command(annotation::START_EMPTY, token),
        );
        if pending.is_empty() && self.recovery_error().is_some() {
            return self.describe_failed_recovery(&message);
        }
        (reasons::PREFIX_IN_USE, message)
    }

    fn describe_cluster(&self, id: ClusterId, found: &pb::FoundCluster) -> String {
        let epoch = found
            .epoch
            .map_or_else(|| "unknown".to_owned(), |epoch| epoch.to_string());
        let archive = match (log_time(found.archived_ms), &*found.missing_kek_id) {
            (Some(time), _) => format!("last archived at {}", time.0),
            (None, "") => "no readable archive".to_owned(),
            (None, key) => format!(
                "its key {} is not in Secret {}/{}",
                truncate_detail(key),
                self.parent.namespace,
                self.parent.kek_secret_name()
            ),
        };
        format!("cluster {id} (epoch {epoch}, {archive})")
    }

    /// Lists the ways out, starting with the one that loses least.
    fn describe_lost_quorum(&self, token: &str) -> (&'static str, String) {
        let observed = self.observed;
        let only = match observed.known_voters()[..] {
            [slot] => slot,
            _ => None,
        };
        let (reason, summary) = match only.map(|slot| (slot.is_empty(), slot.failure())) {
            Some((true, _)) => (
                reasons::VOLUME_UNUSABLE,
                "The only replica has lost its log",
            ),
            Some((_, Some(PodFailure::Damaged))) => (
                reasons::VOLUME_UNUSABLE,
                "The volume of the only replica is damaged",
            ),
            Some(_) | None => (
                reasons::QUORUM_LOST,
                "Too few replicas are left to elect a leader",
            ),
        };
        if observed.is_majority_intact() {
            let advice = "A majority of the volumes show no fault, so fix what keeps their replicas \
                          from running, which loses nothing";
            return (reason, format!("{}. {advice}", self.with_problems(summary)));
        }
        let mut ways = Vec::new();
        let is_fenced = |slot: &Slot| slot.failure() == Some(PodFailure::Fenced);
        if observed.slots.iter().any(is_fenced) {
            let advice = "do nothing if the Writer now runs in another cluster, until you move it \
                          back (docs/guides/fail-over-to-another-region.md#fail-back)";
            ways.push(advice.to_owned());
        }
        ways.push("bring the replicas back with their volumes, which loses nothing".to_owned());
        let survivors = observed
            .replicas_with_data()
            .filter(|(_, it)| !it.starting && only.is_none());
        let survivor =
            survivors.max_by_key(|(_, it)| (it.epoch, it.last_log_term, it.last_log_index));
        if let Some((Slot { pod_name, .. }, _)) = survivor {
            let command =
                self.annotate_command(annotation::CONTINUE_FROM, &format!("{pod_name}@{token}"));
            ways.push(format!(
                "continue from {pod_name}, the most advanced survivor, which abandons the other \
                 volumes and the records that only they have: `{command}`"
            ));
        }
        let command = self.annotate_command(annotation::RECOVER, token);
        ways.push(format!(
            "recover from the bucket, which abandons all volumes and what is not archived: `{command}`"
        ));
        let ignored = match observed.approval {
            Some(Approval::ContinueFrom { ordinal }) => {
                let key = annotation::CONTINUE_FROM;
                let pod = self.parent.names().pod(ordinal);
                format!(
                    ". The annotation {key} waits for {pod}, which has no running replica with a log; correct or remove it"
                )
            }
            Some(Approval::Recover) | None => String::new(),
        };
        (
            reason,
            format!(
                "{}{ignored}. Either {}",
                self.with_problems(summary),
                ways.join("; or ")
            ),
        )
    }

    /// Returns how to replace the volumes on which no replica can run, starting with a semicolon, or
    /// an empty string if there are none or no quorum.
    pub(super) fn replacement_advice(&self) -> String {
        let slots = self
            .observed
            .wanted_slots()
            .iter()
            .filter(|it| !it.is_marked_for_replacement());
        let failed: Vec<_> = slots.filter(|slot| slot.failure().is_some()).collect();
        let uids: Vec<_> = failed
            .iter()
            .filter_map(|slot| Some(&*slot.claim.as_ref()?.uid))
            .collect();
        if uids.is_empty()
            || self
                .observed
                .leader()
                .is_none_or(|it| it.members.len() == 1)
        {
            return String::new();
        }
        let is_stranded = failed
            .iter()
            .any(|slot| slot.failure() == Some(PodFailure::Stranded));
        let alternative = if is_stranded {
            "bring the node back; or, if the volume can move to another node, delete the Node or \
             taint it out-of-service; or "
        } else {
            ""
        };
        let command = self.annotate_command(annotation::REPLACE_VOLUMES, &uids.join(","));
        format!(
            "; {alternative}replace the volume, since the other replicas have all records: `{command}`"
        )
    }

    pub(super) fn annotate_command(&self, key: &str, value: &str) -> String {
        let ParentWriter {
            name, namespace, ..
        } = self.parent;
        format!(
            "kubectl annotate writers.pyramid.dev {name} -n {namespace} --overwrite {key}={value}"
        )
    }

    fn describe_lost_kek(&self) -> (&'static str, String) {
        let message = format!(
            "Secret {}/{} with the encryption key for the bucket is missing; restore it from your \
             backup, and do not restart any Pod until then: a running Pod still holds the key, and \
             a new key cannot decrypt the existing data",
            self.parent.namespace,
            self.parent.kek_secret_name()
        );
        (reasons::KEY_LOST, message)
    }

    fn describe_kek_mismatch(&self) -> (&'static str, String) {
        let keys = self.observed.mismatched_keys.iter();
        let keys: Vec<_> = keys
            .map(|key| format!("{} ({})", key.id, key.fingerprint))
            .collect();
        let list = keys.join(", ");
        let secret = self.live.kek.as_ref();
        let list = truncate_detail(&list);
        let problem = match (secret, defect(secret)) {
            (None, _) => format!("does not exist; create it with the keys {list}"),
            (Some(_), Some(reason)) => format!("is malformed: {reason}; correct it"),
            (Some(_), None) => {
                format!("lacks these keys or has other values for them: {list}; copy them")
            }
        };
        let message = format!(
            "The Pods keep their Secret, because Secret {}/{} {problem}, or undo the change of \
             spec.encryption",
            self.parent.namespace,
            self.parent.kek_secret_name(),
        );
        (reasons::KEY_MISMATCH, message)
    }

    fn describe_unsafe_restart(&self, hazard: &str) -> (&'static str, String) {
        // The spec may name another Secret, which the Pods do not get until the hazard is gone.
        let mounted = self.live.stateful_set.as_ref().and_then(mounted_kek_secret);
        let message = format!(
            "Do not restart any Pod; {}. Restore the keys in Secret {}/{} under their original \
             numbers. Until then, updates and node drains wait",
            truncate_detail(hazard),
            self.parent.namespace,
            mounted.map_or_else(|| self.parent.kek_secret_name(), str::to_owned)
        );
        (reasons::RESTART_UNSAFE, message)
    }
}
