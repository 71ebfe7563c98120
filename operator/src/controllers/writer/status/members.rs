//! Describes each member, and why it is not healthy.

use pyramid_crds::writer::{Member, Role, pod_ordinal};

use super::{StatusInputs, truncate_detail};
use crate::controllers::writer::observe::LiveSlot;
use crate::controllers::writer::state::{self, Leader, PodFailure, Slot};

impl StatusInputs<'_> {
    /// Returns the leader's members, or else the `previous` ones. A new Writer lists none until it
    /// has its voters, so that no Stream is accepted with less durability than the spec requests.
    pub(super) fn members(&self, previous: &[Member]) -> Vec<Member> {
        let Some(leader) = self.observed.leader() else {
            return previous
                .iter()
                .map(|member| self.member_without_leader(member))
                .collect();
        };
        if previous.is_empty() && leader.voters().count() < self.observed.replicas {
            return Vec::new();
        }
        let members = leader
            .members
            .iter()
            .map(|member| self.member(&leader, member));
        let mut members: Vec<_> = members.collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }

    fn member(&self, leader: &Leader<'_>, member: &state::Member<'_>) -> Member {
        let role = match (member.is_leader(), member.is_voter) {
            (true, _) => Role::Leader,
            (false, true) => Role::Follower,
            (false, false) => Role::Learner,
        };
        // An exact number would change the status, and so start a reconciliation, with each append.
        let lag = match member
            .peer
            .filter(|peer| !(peer.caught_up && peer.can_acknowledge))
        {
            None => Some(0),
            Some(peer) => peer
                .matched_index
                .map(|at| round_down(leader.info.committed_index.saturating_sub(at))),
        };
        let own = member.slot.filter(|slot| {
            leader
                .member_in(slot)
                .is_some_and(|it| it.node_id == member.node_id)
        });
        let (node_name, image) = self.placement(own);
        Member {
            name: member
                .slot
                .map(|slot| slot.pod_name.clone())
                .unwrap_or_default(),
            id: member.node_id.to_string(),
            volume_uid: own.and_then(|slot| Some(slot.claim.as_ref()?.uid.clone())),
            role,
            node_name,
            image,
            lag_entries: lag.and_then(|lag| i64::try_from(lag).ok()),
            message: (!member.is_healthy()).then(|| self.member_problem(member, own)),
        }
    }

    fn member_without_leader(&self, previous: &Member) -> Member {
        let slot = pod_ordinal(&previous.name).and_then(|at| self.observed.slots.get(at));
        let (node_name, image) = self.placement(slot);
        let problem = slot.and_then(|slot| self.replica_problem(slot));
        let role = if previous.role == Role::Leader {
            Role::Follower
        } else {
            previous.role
        };
        let message = Some(problem.unwrap_or_else(|| "it has no leader".to_owned()));
        Member {
            role,
            node_name,
            image,
            lag_entries: None,
            message,
            ..previous.clone()
        }
    }

    /// Returns the node and the image of a slot's Pod.
    fn placement(&self, slot: Option<&Slot>) -> (Option<String>, Option<String>) {
        let pod = slot.and_then(|slot| self.live.slots.get(slot.ordinal)?.pod.as_ref());
        let Some(spec) = pod.and_then(|pod| pod.spec.as_ref()) else {
            return (None, None);
        };
        let writer = spec
            .containers
            .iter()
            .find(|container| container.name == "writer");
        let image = writer.and_then(|container| container.image.as_deref());
        (
            spec.node_name.clone(),
            image.map(|image| truncate_detail(image).to_owned()),
        )
    }

    /// Returns why a member is not healthy. `own` is the slot with its volume.
    fn member_problem(&self, member: &state::Member<'_>, own: Option<&Slot>) -> String {
        let Some(slot) = own else {
            return "its volume is gone, and is being replaced".to_owned();
        };
        self.replica_problem(slot).unwrap_or_else(|| {
            let text = match member.peer {
                Some(peer) if peer.too_far_behind => "it is installing a snapshot",
                Some(peer) if !peer.error.is_empty() => truncate_detail(&peer.error),
                _ if !member.is_voter => "it is catching up",
                _ if !member.can_acknowledge() => "it does not acknowledge appends",
                _ => "its Pod is not ready",
            };
            text.to_owned()
        })
    }

    /// Returns what Kubernetes or the replica itself reports as wrong in a slot.
    pub(super) fn replica_problem(&self, slot: &Slot) -> Option<String> {
        let live = self.live.slots.get(slot.ordinal)?;
        let Some(pod) = &slot.pod else {
            return Some(match &self.observed.pod_refusal {
                Some(refusal) => format!("its Pod is refused: {}", truncate_detail(refusal)),
                None => "its Pod does not exist".to_owned(),
            });
        };
        let problem = match (&slot.info, slot.failure()) {
            (_, Some(PodFailure::Stranded)) => match self.placement(Some(slot)).0 {
                Some(node) => format!("its node {node} does not respond"),
                None => format!("no node can run it with its volume: {}", pod_problem(live)?),
            },
            (_, Some(PodFailure::Damaged)) => {
                // The rest of the replica's message is advice for a Writer outside Kubernetes.
                pod_problem(live)?.split(';').next()?.to_owned()
            }
            _ if pod.is_terminating => "its Pod is terminating".to_owned(),
            (Some(info), None) => {
                let recovery = info.recovery.iter().map(|recovery| &recovery.error);
                let faults = info.faults.iter().map(|fault| &fault.message);
                match recovery
                    .chain([&info.fence])
                    .chain(faults)
                    .find(|text| !text.is_empty())
                {
                    Some(text) => text.clone(),
                    None if slot.is_empty() => "its volume is empty".to_owned(),
                    None => info.starting.then(|| "it is starting".to_owned())?,
                }
            }
            _ if !pod.is_running && !self.observed.missing_inputs.is_empty() => {
                format!("missing {}", self.describe_missing_inputs())
            }
            _ if live.lacks_class() && slot.live_claim().is_none() => {
                "its claim has no StorageClass; set spec.storage.storageClassName, or create a \
                 default StorageClass"
                    .to_owned()
            }
            _ => pod_problem(live).unwrap_or_else(|| "it does not respond".to_owned()),
        };
        Some(truncate_detail(&problem).to_owned())
    }

    /// Appends the problem of each wanted replica to `summary`.
    pub(super) fn with_problems(&self, summary: &str) -> String {
        let leader = self.observed.leader();
        let problems = self.observed.wanted_slots().iter().filter_map(|slot| {
            let member = leader.as_ref().and_then(|leader| leader.member_in(slot));
            let problem = match member.filter(|member| !member.is_healthy()) {
                Some(member) => self.member_problem(member, Some(slot)),
                None => self.replica_problem(slot)?,
            };
            Some(format!("; {}: {problem}", slot.pod_name))
        });
        problems.fold(summary.to_owned(), |text, problem| text + &problem)
    }
}

/// Rounds down to one significant digit.
pub(super) fn round_down(number: u64) -> u64 {
    let unit = 10_u64.pow(number.checked_ilog10().unwrap_or(0));
    number / unit * unit
}

/// Returns why a Pod is not ready, as reported by Kubernetes.
pub(super) fn pod_problem(slot: &LiveSlot) -> Option<String> {
    if slot
        .pod_condition("Ready")
        .is_some_and(|ready| ready.status == "True")
    {
        return None;
    }
    if let Some(condition) = slot
        .pod_condition("PodScheduled")
        .filter(|it| it.status == "False")
    {
        return condition.message.clone();
    }
    // The last log line is more useful than `CrashLoopBackOff`.
    if let Some(exit) = slot.last_exit() {
        let text = last_log_message(exit.message.as_deref().unwrap_or_default());
        return Some(format!(
            "the container exited with code {}: {text}",
            exit.exit_code
        ));
    }
    let waiting = slot.container()?.state.as_ref()?.waiting.as_ref()?;
    let reason = waiting.reason.as_deref().unwrap_or_default();
    let message = waiting.message.as_deref().unwrap_or_default();
    let text = [reason, message]
        .into_iter()
        .filter(|text| !text.is_empty());
    Some(text.collect::<Vec<_>>().join(": "))
}

/// Returns the last line of a log. For a JSON line, returns its message and error fields.
pub(super) fn last_log_message(log: &str) -> String {
    let last = log
        .lines()
        .map(str::trim)
        .rfind(|line| !line.is_empty())
        .unwrap_or_default();
    let line: serde_json::Value = serde_json::from_str(last).unwrap_or_default();
    let fields = ["message", "error"].map(|name| line.get(name).and_then(|value| value.as_str()));
    let detail: Vec<&str> = fields.into_iter().flatten().collect();
    if detail.is_empty() {
        last.to_owned()
    } else {
        detail.join(": ")
    }
}
