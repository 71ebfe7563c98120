//! [`plan`]: what to do next about one Writer. Pure; the rest of the controller reads and acts.
//!
//! One step at a time, decided from what is there and from nothing else: a crash between two
//! steps is the same as a long pause. The order of the steps is the safety:
//!
//! * The cluster id is written down before there is a replica that could be founded under it.
//! * A replica is founded only while nothing says that one was: no member in the status, no mark on
//!   the volume. Afterwards an empty volume is a lost one, and it gets the data of the bucket only if
//!   a person approves: this gives up what was not shipped.
//! * Volumes go only under a finalizer of a Writer that is being deleted, after its `StatefulSet`.

#[cfg(test)]
mod model;

use std::fmt;
use std::str::FromStr;

use pyramid_crds::writer::Fate;

use crate::controllers::cache::writers::WriterName;

/// All that decides about the next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Observed {
    /// As the spec asks for.
    pub(crate) replicas: i32,
    pub(crate) when_deleted: Fate,
    /// Set if the Writer is being deleted.
    pub(crate) deletion: Option<Deletion>,
    /// The spec says a size from which that of the log follows.
    pub(crate) is_size_readable: bool,
    /// Ours, which protects the volumes.
    pub(crate) has_finalizer: bool,
    /// The operator may work in this namespace. If not, nothing below is known.
    pub(crate) is_enabled: bool,
    /// Of the status.
    pub(crate) cluster_id: Option<ClusterId>,
    /// Of the status. With it, the Writer is founded.
    pub(crate) member: Option<MemberSeen>,
    /// Of the spec: the lost cluster whose data the Writer gets when it is founded.
    pub(crate) recover_from: Option<ClusterId>,
    /// By annotation: an empty volume gets the data of the bucket.
    pub(crate) is_recovery_approved: bool,
    /// A child with the right name and another owner; the first that was found.
    pub(crate) foreign: Option<ForeignChild>,
    pub(crate) kek: KekSeen,
    /// What the spec names and is not there, such as a Secret; in words.
    pub(crate) missing: Vec<String>,
    /// This pass has applied the children.
    pub(crate) are_children_applied: bool,
    /// This pass has looked after the certificate.
    pub(crate) is_tls_applied: bool,
    pub(crate) set: Option<SetSeen>,
    pub(crate) pod: Option<PodSeen>,
    pub(crate) claim: Option<ClaimSeen>,
    pub(crate) data: DataSeen,
}

impl Observed {
    /// It is founded, and its replica takes appends.
    pub(crate) fn serves(&self) -> bool {
        let is_pod_ready = self.pod.as_ref().is_some_and(|pod| pod.is_ready);
        let leads = matches!(self.data, DataSeen::Member { leads: true, .. });
        self.member.is_some() && leads && is_pod_ready
    }
}

/// A Writer that is being deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Deletion {
    pub(crate) is_namespace_terminating: bool,
    /// By annotation: leave the volumes and go.
    pub(crate) is_forced: bool,
    /// How many Streams name the Writer.
    pub(crate) streams: usize,
}

/// The member in the status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberSeen {
    /// [`UNKNOWN_NODE`] until the replica has told it.
    pub(crate) node_id: u64,
    pub(crate) volume_uid: Option<String>,
}

/// Node id of a member that was taken over with its volume and was not asked yet.
pub(crate) const UNKNOWN_NODE: u64 = 0;

/// A child that is not ours.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ForeignChild {
    /// Kind and name.
    pub(crate) child: String,
    /// Kind and name of its owner, or that it has none.
    pub(crate) owner: String,
    /// Of an earlier Writer of this name: it is about to be collected.
    pub(crate) is_of_earlier: bool,
}

/// The key-encryption key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KekSeen {
    /// The Secret that the operator makes is not there.
    Absent,
    /// It is there.
    Present,
    /// The user's own.
    OfUser,
    /// The user's own is not there; it is named in [`Observed::missing`].
    OfUserAbsent,
}

/// The `StatefulSet`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SetSeen {
    pub(crate) uid: String,
    /// Its owner is this Writer.
    pub(crate) is_ours: bool,
    pub(crate) is_terminating: bool,
    /// The hash that its newest template gives to Pods. `None` as long as its controller has not
    /// seen that template.
    pub(crate) update_revision: Option<String>,
}

/// The Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PodSeen {
    pub(crate) uid: String,
    /// The `StatefulSet` that is there now has made it.
    pub(crate) is_of_set: bool,
    pub(crate) revision: Option<String>,
    pub(crate) is_ready: bool,
    pub(crate) is_terminating: bool,
}

/// The volume claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClaimSeen {
    pub(crate) uid: String,
    /// The mark that says whose data it holds.
    pub(crate) stamp: Option<String>,
    pub(crate) is_bound: bool,
    pub(crate) is_terminating: bool,
    pub(crate) size: SizeSeen,
}

/// How the size of a volume compares with the one that is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SizeSeen {
    /// Large enough.
    Enough,
    /// Asked to grow, and does.
    Growing,
    /// It has grown, and its file system does so when the Pod starts again.
    GrowsAtStart,
    /// Too small, and its class can grow it.
    Small,
    /// Too small, and its class cannot grow it.
    Fixed,
}

/// What the replica says about its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataSeen {
    /// It does not answer.
    Unknown,
    Empty,
    /// It is empty, and gets its data from the bucket.
    Recovering,
    /// It is empty, and could not get them.
    NotRecovered,
    Member {
        cluster_id: ClusterId,
        node_id: u64,
        leads: bool,
    },
    /// Of a form or a disk that it does not take.
    Foreign,
    /// Not to be read.
    Damaged,
}

/// What to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Nothing, and only a person can change that.
    Stop(Stop),
    /// Nothing now: something else has to happen first.
    Wait(Wait),
    /// Nothing: all is as it should be.
    Stable,
    /// Nothing: the Writer goes, and holds nobody up.
    Gone,
    /// Add the finalizer that protects the volumes.
    AddFinalizer,
    /// Remove the finalizer that protects the volumes.
    RemoveFinalizer,
    /// Write a cluster id into the status: that of a lost cluster, or one that is drawn.
    NameCluster { recover_from: Option<ClusterId> },
    /// Write the cluster id of a kept volume into the status, and the volume as its member.
    AdoptCluster { cluster_id: ClusterId, volume_uid: String },
    /// Create the Secret with the key-encryption key.
    CreateKek,
    /// The Secret of the certificate only.
    ApplyTls,
    /// Account, certificate, Services, and then the `StatefulSet`.
    ApplyChildren,
    /// Bootstrap the Raft cluster on the empty replica.
    Bootstrap { cluster_id: ClusterId },
    /// Have the replica get the data of the cluster from the bucket.
    Recover {
        cluster_id: ClusterId,
        /// The Kubernetes objects that have declared its streams are still there.
        is_in_place: bool,
    },
    /// Remove the approval, which is for one loss.
    EndRecovery,
    /// Write the member into the status. From then on the Writer is founded.
    RecordMember { node_id: u64, volume_uid: String },
    /// Mark the volume with the cluster id.
    StampClaim { uid: String, cluster_id: ClusterId },
    /// Request the size from the spec for the volume claim.
    GrowClaim { uid: String },
    /// Evict the Pod, so that the `StatefulSet` replaces it.
    EvictPod { uid: String },
    /// Delete the `StatefulSet`.
    DeleteSet { uid: String },
    /// Delete the volume claim.
    DeleteClaim { uid: String },
}

/// Why a person has to act.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    NamespaceNotEnabled,
    ReplicasNotSupported,
    /// The size of the volumes is no number of bytes that the operator can reckon with.
    SizeUnreadable,
    /// The API server refuses what was to be done, and will again; in its words.
    Refused(String),
    ForeignChild(ForeignChild),
    /// The Writer is founded, and the Secret with its key is gone.
    KekLost,
    /// The Writer is founded, and its volume is empty.
    VolumeLost,
    /// The replica could not get its data from the bucket, and says why.
    NotRecovered,
    /// The volume holds data that is not this Writer's; in words.
    ForeignVolume(String),
}

impl Stop {
    /// Whether a replica that serves goes on to, and is said to: only what is new in the spec does
    /// not count.
    pub(crate) fn leaves_it_serving(&self) -> bool {
        match self {
            Self::SizeUnreadable | Self::Refused(_) => true,
            Self::NamespaceNotEnabled
            | Self::ReplicasNotSupported
            | Self::ForeignChild(_)
            | Self::KekLost
            | Self::VolumeLost
            | Self::NotRecovered
            | Self::ForeignVolume(_) => false,
        }
    }
}

/// What has to happen first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// The garbage collector removes what an earlier Writer of this name has left.
    EarlierWriter,
    /// The claim of an earlier Writer goes.
    EarlierClaim,
    /// Somebody makes what the spec names.
    Missing,
    /// The `StatefulSet` goes, or its controller has not seen its newest form.
    StatefulSet,
    /// The Pod comes up.
    Pod,
    /// Another Writer whose Pod was replaced is stable again.
    Rollout { writer: WriterName },
    /// The volume is bound, and the replica says that it is empty.
    Empty,
    /// The replica answers.
    Answer,
    /// The replica has its data from the bucket.
    Recovery,
    /// The replica leads and is ready.
    Leader,
    /// The volume grows.
    Growth,
    /// Streams are bound to the Writer that is being deleted.
    Streams,
    /// What is being deleted goes.
    Deletion,
}

/// The next step.
pub(crate) fn plan(seen: &Observed) -> Step {
    if let Some(deletion) = seen.deletion {
        return plan_deletion(seen, deletion);
    }
    if !seen.is_enabled {
        return Step::Stop(Stop::NamespaceNotEnabled);
    }
    if seen.replicas != 1 {
        return certificate_and(seen, Step::Stop(Stop::ReplicasNotSupported));
    }
    if !seen.is_size_readable {
        return certificate_and(seen, Step::Stop(Stop::SizeUnreadable));
    }
    if let Some(foreign) = &seen.foreign {
        return if foreign.is_of_earlier {
            Step::Wait(Wait::EarlierWriter)
        } else {
            Step::Stop(Stop::ForeignChild(foreign.clone()))
        };
    }
    match (seen.when_deleted, seen.has_finalizer) {
        (Fate::Delete, false) => return Step::AddFinalizer,
        (Fate::Retain, true) => return Step::RemoveFinalizer,
        (Fate::Delete, true) | (Fate::Retain, false) => {}
    }
    // The id of a lost cluster can be corrected until the Writer is founded.
    let is_wrong = |id: ClusterId| seen.recover_from.is_some_and(|lost| lost != id);
    match seen.cluster_id {
        Some(cluster_id) if seen.member.is_some() || !is_wrong(cluster_id) => {
            plan_cluster(seen, cluster_id)
        }
        Some(_) | None => plan_identity(seen),
    }
}

/// A Writer without a cluster id takes that of a lost cluster, that of a volume that was kept, or a new one.
fn plan_identity(seen: &Observed) -> Step {
    let recover_from = seen.recover_from;
    let Some(claim) = &seen.claim else {
        return Step::NameCluster { recover_from };
    };
    if claim.is_terminating {
        return Step::Wait(Wait::EarlierClaim);
    }
    let Some(stamp) = claim.stamp.as_ref().filter(|_| recover_from.is_none()) else {
        return Step::NameCluster { recover_from };
    };
    match stamp.parse() {
        Ok(cluster_id) => Step::AdoptCluster { cluster_id, volume_uid: claim.uid.clone() },
        Err(error) => Step::Stop(Stop::ForeignVolume(format!("its mark is {stamp:?}: {error}"))),
    }
}

fn plan_cluster(seen: &Observed, cluster_id: ClusterId) -> Step {
    let stamp = seen.claim.as_ref().and_then(|claim| claim.stamp.as_deref());
    let is_stamped = stamp == Some(&*cluster_id.to_string());
    if let Some(stamp) = stamp
        && !is_stamped
    {
        let words = format!("it is marked as that of cluster {stamp}");
        return certificate_and(seen, Step::Stop(Stop::ForeignVolume(words)));
    }
    let is_founded = seen.member.is_some() || is_stamped;
    match seen.kek {
        // A second key would not open what the first has closed.
        KekSeen::Absent | KekSeen::OfUserAbsent if is_founded || seen.recover_from.is_some() => {
            return certificate_and(seen, Step::Stop(Stop::KekLost));
        }
        KekSeen::Absent => return Step::CreateKek,
        KekSeen::Present | KekSeen::OfUser | KekSeen::OfUserAbsent => {}
    }
    if !seen.missing.is_empty() && seen.set.is_none() {
        // A volume that was missing once is tried again only after a while.
        return Step::Wait(Wait::Missing);
    }
    if !seen.are_children_applied {
        return Step::ApplyChildren;
    }
    let set = seen.set.as_ref().filter(|set| set.is_ours && !set.is_terminating);
    let Some(set) = set else {
        return Step::Wait(Wait::StatefulSet);
    };
    let pod = seen.pod.as_ref().filter(|pod| pod.is_of_set && !pod.is_terminating);
    if let Some(step) = plan_kept_volume(seen, cluster_id, pod.is_some(), is_founded) {
        return step;
    }
    let is_lost = is_founded && !seen.is_recovery_approved;
    if let Some(stop) = broken_data(seen.data, cluster_id, is_lost) {
        return Step::Stop(stop);
    }
    plan_replica(seen, cluster_id, set, pod, is_founded)
}

/// A Writer that was never founded takes the volume of its name as it is, also if the earlier
/// Writer had no time to mark it; unless it is to get the data of a lost one.
fn plan_kept_volume(
    seen: &Observed,
    named: ClusterId,
    has_pod: bool,
    is_founded: bool,
) -> Option<Step> {
    let claim = seen.claim.as_ref().filter(|claim| claim.is_bound && !claim.is_terminating)?;
    let takes_any = has_pod && !is_founded && seen.recover_from.is_none();
    match seen.data {
        DataSeen::Member { cluster_id, .. } if cluster_id != named && takes_any => {
            Some(Step::AdoptCluster { cluster_id, volume_uid: claim.uid.clone() })
        }
        DataSeen::Member { .. }
        | DataSeen::Unknown
        | DataSeen::Empty
        | DataSeen::Recovering
        | DataSeen::NotRecovered
        | DataSeen::Foreign
        | DataSeen::Damaged => None,
    }
}

/// A volume that is not the one that it should be. If it is empty, its data may be lost.
fn broken_data(data: DataSeen, cluster_id: ClusterId, is_lost: bool) -> Option<Stop> {
    let foreign = |words: String| Some(Stop::ForeignVolume(words));
    match data {
        DataSeen::Empty if is_lost => Some(Stop::VolumeLost),
        DataSeen::NotRecovered => Some(Stop::NotRecovered),
        DataSeen::Member { cluster_id: found, .. } if found != cluster_id => {
            foreign(format!("it holds data of cluster {found}"))
        }
        DataSeen::Foreign => foreign("it holds data that this replica does not take".to_owned()),
        DataSeen::Damaged => foreign("its data cannot be read".to_owned()),
        DataSeen::Unknown | DataSeen::Empty | DataSeen::Recovering | DataSeen::Member { .. } => {
            None
        }
    }
}

fn plan_replica(
    seen: &Observed,
    cluster_id: ClusterId,
    set: &SetSeen,
    pod: Option<&PodSeen>,
    is_founded: bool,
) -> Step {
    let claim = seen.claim.as_ref().filter(|claim| claim.is_bound && !claim.is_terminating);
    if let (DataSeen::Member { node_id, .. }, Some(claim)) = (seen.data, claim) {
        // Marked first: a volume without a mark never held anything under a key that may be lost.
        if claim.stamp.is_none() {
            return Step::StampClaim { uid: claim.uid.clone(), cluster_id };
        }
        let volume_uid = &claim.uid;
        let is_recorded = seen.member.as_ref().is_some_and(|member| {
            member.node_id == node_id && member.volume_uid.as_ref() == Some(volume_uid)
        });
        if !is_recorded {
            return Step::RecordMember { node_id, volume_uid: volume_uid.clone() };
        }
        if seen.is_recovery_approved {
            return Step::EndRecovery;
        }
    }
    let Some(revision) = &set.update_revision else {
        return Step::Wait(Wait::StatefulSet);
    };
    let Some(pod) = pod else {
        return Step::Wait(Wait::Pod);
    };
    let grows_at_start = claim.is_some_and(|claim| claim.size == SizeSeen::GrowsAtStart);
    // Also one that is not ready: it may never become so with its old template.
    if pod.revision.as_ref() != Some(revision) || grows_at_start {
        // The next one could not even start.
        if pod.is_ready && !seen.missing.is_empty() {
            return Step::Wait(Wait::Missing);
        }
        return Step::EvictPod { uid: pod.uid.clone() };
    }
    let Some(claim) = claim else {
        return Step::Wait(if is_founded { Wait::Pod } else { Wait::Empty });
    };
    match claim.size {
        SizeSeen::Small => return Step::GrowClaim { uid: claim.uid.clone() },
        SizeSeen::Enough | SizeSeen::Growing | SizeSeen::GrowsAtStart | SizeSeen::Fixed => {}
    }
    match seen.data {
        DataSeen::Empty if is_founded || seen.recover_from.is_some() => {
            Step::Recover { cluster_id, is_in_place: is_founded }
        }
        DataSeen::Empty => Step::Bootstrap { cluster_id },
        DataSeen::Recovering => Step::Wait(Wait::Recovery),
        DataSeen::Member { leads: true, .. } if pod.is_ready => match claim.size {
            SizeSeen::Growing | SizeSeen::GrowsAtStart => Step::Wait(Wait::Growth),
            SizeSeen::Enough | SizeSeen::Small | SizeSeen::Fixed => Step::Stable,
        },
        DataSeen::Member { .. } => Step::Wait(Wait::Leader),
        DataSeen::Unknown | DataSeen::NotRecovered | DataSeen::Foreign | DataSeen::Damaged => {
            Step::Wait(Wait::Answer)
        }
    }
}

/// Looks after the certificate of a Writer that runs, and then does no more: whatever else is the
/// matter, it must be able to prove who it is.
fn certificate_and(seen: &Observed, last: Step) -> Step {
    let runs = seen.set.as_ref().is_some_and(|set| set.is_ours);
    if runs && !seen.is_tls_applied && seen.foreign.is_none() { Step::ApplyTls } else { last }
}

fn plan_deletion(seen: &Observed, deletion: Deletion) -> Step {
    if !seen.has_finalizer {
        // What has an owner is collected with it.
        return Step::Gone;
    }
    let Deletion { is_namespace_terminating, is_forced, streams } = deletion;
    if is_namespace_terminating || is_forced || seen.when_deleted == Fate::Retain {
        return Step::RemoveFinalizer;
    }
    if !seen.is_enabled {
        return Step::Stop(Stop::NamespaceNotEnabled);
    }
    if streams > 0 {
        return certificate_and(seen, Step::Wait(Wait::Streams));
    }
    let Some(cluster_id) = seen.cluster_id else {
        // It never had a volume.
        return Step::RemoveFinalizer;
    };
    match &seen.set {
        Some(set) if !set.is_ours => return Step::RemoveFinalizer,
        Some(set) if set.is_terminating => return Step::Wait(Wait::Deletion),
        Some(set) => return Step::DeleteSet { uid: set.uid.clone() },
        None => {}
    }
    if seen.pod.is_some() {
        return Step::Wait(Wait::Deletion);
    }
    let is_of_cluster = |stamp: &str| stamp == cluster_id.to_string();
    match &seen.claim {
        None => Step::RemoveFinalizer,
        Some(claim) if claim.stamp.as_deref().is_some_and(|stamp| !is_of_cluster(stamp)) => {
            Step::RemoveFinalizer
        }
        Some(claim) if claim.is_terminating => Step::Wait(Wait::Deletion),
        Some(claim) => Step::DeleteClaim { uid: claim.uid.clone() },
    }
}

/// Identity of a Writer's data. In text: 32 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ClusterId(pub(crate) [u8; 16]);

/// The text is no cluster id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a cluster id is 32 hexadecimal digits in lower case")]
pub(crate) struct ParseClusterIdError;

impl FromStr for ClusterId {
    type Err = ParseClusterIdError;

    fn from_str(text: &str) -> Result<Self, ParseClusterIdError> {
        let is_hex = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        if text.len() != 32 || !text.bytes().all(is_hex) {
            return Err(ParseClusterIdError);
        }
        let number = u128::from_str_radix(text, 16).map_err(|_overflow| ParseClusterIdError)?;
        Ok(Self(number.to_be_bytes()))
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId([7; 16]);
    const OTHER: ClusterId = ClusterId([8; 16]);

    /// A Writer at rest.
    fn stable() -> Observed {
        Observed {
            replicas: 1,
            when_deleted: Fate::Retain,
            deletion: None,
            is_size_readable: true,
            has_finalizer: false,
            is_enabled: true,
            cluster_id: Some(CLUSTER),
            member: Some(MemberSeen { node_id: 1, volume_uid: Some("c1".to_owned()) }),
            recover_from: None,
            is_recovery_approved: false,
            foreign: None,
            kek: KekSeen::Present,
            missing: vec![],
            are_children_applied: true,
            is_tls_applied: true,
            set: Some(SetSeen {
                uid: "s1".to_owned(),
                is_ours: true,
                is_terminating: false,
                update_revision: Some("r1".to_owned()),
            }),
            pod: Some(PodSeen {
                uid: "p1".to_owned(),
                is_of_set: true,
                revision: Some("r1".to_owned()),
                is_ready: true,
                is_terminating: false,
            }),
            claim: Some(ClaimSeen {
                uid: "c1".to_owned(),
                stamp: Some(CLUSTER.to_string()),
                is_bound: true,
                is_terminating: false,
                size: SizeSeen::Enough,
            }),
            data: member_of(CLUSTER),
        }
    }

    fn member_of(cluster_id: ClusterId) -> DataSeen {
        DataSeen::Member { cluster_id, node_id: 1, leads: true }
    }

    fn claim(seen: &mut Observed) -> &mut ClaimSeen {
        seen.claim.as_mut().unwrap()
    }

    fn pod(seen: &mut Observed) -> &mut PodSeen {
        seen.pod.as_mut().unwrap()
    }

    /// The plan of a Writer at rest in which one thing is different.
    fn with(change: impl FnOnce(&mut Observed)) -> Step {
        let mut seen = stable();
        change(&mut seen);
        plan(&seen)
    }

    /// A Writer whose replica waits to be founded, with one thing different.
    fn unfounded(change: impl FnOnce(&mut Observed)) -> Step {
        with(|seen| {
            seen.member = None;
            claim(seen).stamp = None;
            seen.data = DataSeen::Empty;
            change(seen);
        })
    }

    #[test]
    fn a_writer_at_rest_is_stable() {
        assert_eq!(with(|_| {}), Step::Stable);
    }

    #[test]
    fn cluster_ids_have_one_text() {
        let text = "00112233445566778899aabbccddeeff";
        assert_eq!(text.parse::<ClusterId>().unwrap().to_string(), text);
        assert_eq!(ClusterId([0; 16]).to_string(), "0".repeat(32));
        for wrong in [
            "",
            &text[1..],
            &text.to_uppercase(),
            &text.replace('0', "g"),
            &format!("+{}", &text[1..]),
        ] {
            assert_eq!(wrong.parse::<ClusterId>(), Err(ParseClusterIdError), "{wrong}");
        }
    }

    #[test]
    fn an_empty_replica_is_founded_only_if_nothing_says_that_it_was() {
        assert_eq!(unfounded(|_| {}), Step::Bootstrap { cluster_id: CLUSTER });
        let lost = Step::Stop(Stop::VolumeLost);
        let member = MemberSeen { node_id: 1, volume_uid: None };
        assert_eq!(unfounded(|seen| seen.member = Some(member)), lost);
        assert_eq!(unfounded(|seen| claim(seen).stamp = Some(CLUSTER.to_string())), lost);
        assert_eq!(unfounded(|seen| seen.pod = None), Step::Wait(Wait::Pod));
        assert_eq!(unfounded(|seen| pod(seen).is_of_set = false), Step::Wait(Wait::Pod));
        assert_eq!(unfounded(|seen| pod(seen).is_terminating = true), Step::Wait(Wait::Pod));
        assert_eq!(unfounded(|seen| claim(seen).is_bound = false), Step::Wait(Wait::Empty));
        assert_eq!(unfounded(|seen| claim(seen).is_terminating = true), Step::Wait(Wait::Empty));
        assert_eq!(unfounded(|seen| seen.data = DataSeen::Unknown), Step::Wait(Wait::Answer));
    }

    #[test]
    fn a_founded_volume_is_marked_and_then_recorded() {
        let stamp = Step::StampClaim { uid: "c1".to_owned(), cluster_id: CLUSTER };
        assert_eq!(unfounded(|seen| seen.data = member_of(CLUSTER)), stamp);
        assert_eq!(with(|seen| claim(seen).stamp = None), stamp);
        let record = Step::RecordMember { node_id: 1, volume_uid: "c1".to_owned() };
        assert_eq!(with(|seen| seen.member = None), record);
        let other = MemberSeen { node_id: UNKNOWN_NODE, volume_uid: Some("c1".to_owned()) };
        assert_eq!(with(|seen| seen.member = Some(other)), record);
        let other = MemberSeen { node_id: 1, volume_uid: Some("c0".to_owned()) };
        assert_eq!(with(|seen| seen.member = Some(other)), record);
    }

    #[test]
    fn data_of_another_cluster_stops_a_writer_that_was_founded() {
        let stops = |step: Step| matches!(step, Step::Stop(Stop::ForeignVolume(_)));
        assert!(stops(with(|seen| seen.data = member_of(OTHER))));
        assert!(stops(with(|seen| seen.data = DataSeen::Foreign)));
        assert!(stops(with(|seen| seen.data = DataSeen::Damaged)));
        assert!(stops(with(|seen| claim(seen).stamp = Some(OTHER.to_string()))));
        // One that was not takes the volume of its name.
        let adopt = Step::AdoptCluster { cluster_id: OTHER, volume_uid: "c1".to_owned() };
        assert_eq!(unfounded(|seen| seen.data = member_of(OTHER)), adopt);
    }

    #[test]
    fn a_new_writer_takes_the_cluster_of_a_kept_volume() {
        let new = |change: fn(&mut Observed)| {
            with(|seen| {
                seen.cluster_id = None;
                seen.member = None;
                change(seen);
            })
        };
        let adopt = Step::AdoptCluster { cluster_id: CLUSTER, volume_uid: "c1".to_owned() };
        assert_eq!(new(|_| {}), adopt);
        let draw = Step::NameCluster { recover_from: None };
        assert_eq!(new(|seen| claim(seen).stamp = None), draw);
        assert_eq!(new(|seen| seen.claim = None), draw);
        assert_eq!(new(|seen| claim(seen).is_terminating = true), Step::Wait(Wait::EarlierClaim));
        let odd = new(|seen| claim(seen).stamp = Some("odd".to_owned()));
        assert!(matches!(odd, Step::Stop(Stop::ForeignVolume(_))), "{odd:?}");
    }

    #[test]
    fn a_writer_that_recovers_gets_the_id_and_the_data_of_the_lost_one() {
        let new = |change: fn(&mut Observed)| {
            unfounded(|seen| {
                seen.recover_from = Some(CLUSTER);
                change(seen);
            })
        };
        assert_eq!(new(|_| {}), Step::Recover { cluster_id: CLUSTER, is_in_place: false });
        let name = Step::NameCluster { recover_from: Some(CLUSTER) };
        assert_eq!(new(|seen| seen.cluster_id = None), name);
        assert_eq!(new(|seen| seen.cluster_id = Some(OTHER)), name, "the id was corrected");
        assert_eq!(new(|seen| seen.kek = KekSeen::Absent), Step::Stop(Stop::KekLost));
        assert_eq!(new(|seen| seen.data = DataSeen::Recovering), Step::Wait(Wait::Recovery));
        assert_eq!(new(|seen| seen.data = DataSeen::NotRecovered), Step::Stop(Stop::NotRecovered));
        // No other volume is taken in the place of the lost one.
        let others: [fn(&mut Observed); 2] = [
            |seen| seen.data = member_of(OTHER),
            |seen| claim(seen).stamp = Some(OTHER.to_string()),
        ];
        for other in others {
            let step = new(other);
            assert!(matches!(step, Step::Stop(Stop::ForeignVolume(_))), "{step:?}");
        }
        assert_eq!(with(|seen| seen.recover_from = Some(OTHER)), Step::Stable, "it is founded");
    }

    #[test]
    fn a_lost_volume_gets_its_data_back_only_with_approval_for_this_loss() {
        let lost = |is_approved| {
            with(|seen| (seen.data, seen.is_recovery_approved) = (DataSeen::Empty, is_approved))
        };
        assert_eq!(lost(false), Step::Stop(Stop::VolumeLost));
        assert_eq!(lost(true), Step::Recover { cluster_id: CLUSTER, is_in_place: true });
        assert_eq!(with(|seen| seen.is_recovery_approved = true), Step::EndRecovery);
    }

    #[test]
    fn a_key_is_made_once_and_never_for_data_that_is_there() {
        assert_eq!(unfounded(|seen| seen.kek = KekSeen::Absent), Step::CreateKek);
        assert_eq!(with(|seen| seen.kek = KekSeen::Absent), Step::Stop(Stop::KekLost));
        assert_eq!(with(|seen| seen.kek = KekSeen::OfUser), Step::Stable);
        assert_eq!(with(|seen| seen.kek = KekSeen::OfUserAbsent), Step::Stop(Stop::KekLost));
        let unfounded = unfounded(|seen| seen.kek = KekSeen::OfUserAbsent);
        assert_eq!(unfounded, Step::Bootstrap { cluster_id: CLUSTER });
    }

    #[test]
    fn three_replicas_change_nothing_but_keep_the_certificate() {
        let stop = Step::Stop(Stop::ReplicasNotSupported);
        assert_eq!(with(|seen| seen.replicas = 3), stop);
        let old = |seen: &mut Observed| (seen.replicas, seen.is_tls_applied) = (3, false);
        assert_eq!(with(old), Step::ApplyTls);
        let new = with(|seen| {
            old(seen);
            (seen.set, seen.cluster_id) = (None, None);
        });
        assert_eq!(new, stop);
    }

    #[test]
    fn a_size_that_cannot_be_read_changes_nothing_but_keeps_the_certificate() {
        let stop = Step::Stop(Stop::SizeUnreadable);
        assert_eq!(with(|seen| seen.is_size_readable = false), stop);
        let old = |seen: &mut Observed| {
            (seen.is_size_readable, seen.are_children_applied, seen.is_tls_applied) =
                (false, false, false);
        };
        assert_eq!(with(old), Step::ApplyTls);
        let deletion = Deletion { is_namespace_terminating: false, is_forced: false, streams: 0 };
        let deleted = with(|seen| (seen.is_size_readable, seen.deletion) = (false, Some(deletion)));
        assert_eq!(deleted, Step::Gone);
    }

    #[test]
    fn a_foreign_child_is_never_taken_over() {
        let foreign = ForeignChild {
            child: "Service billing-writer".to_owned(),
            owner: "nobody".to_owned(),
            is_of_earlier: false,
        };
        let stop = Step::Stop(Stop::ForeignChild(foreign.clone()));
        assert_eq!(with(|seen| seen.foreign = Some(foreign.clone())), stop);
        let earlier = ForeignChild { is_of_earlier: true, ..foreign };
        assert_eq!(with(|seen| seen.foreign = Some(earlier)), Step::Wait(Wait::EarlierWriter));
    }

    #[test]
    fn a_namespace_that_is_not_enabled_stops_everything() {
        assert_eq!(with(|seen| seen.is_enabled = false), Step::Stop(Stop::NamespaceNotEnabled));
    }

    #[test]
    fn a_new_set_waits_for_what_the_spec_names_and_one_that_is_there_does_not() {
        let missing = || vec!["Secret shop/acme-s3".to_owned()];
        assert_eq!(with(|seen| seen.missing = missing()), Step::Stable);
        let new = with(|seen| (seen.missing, seen.set) = (missing(), None));
        assert_eq!(new, Step::Wait(Wait::Missing));
    }

    #[test]
    fn a_pod_that_serves_stays_until_the_next_one_has_all_that_it_needs() {
        let old = |seen: &mut Observed| {
            seen.missing = vec!["Secret shop/acme-s3".to_owned()];
            pod(seen).revision = Some("r0".to_owned());
        };
        assert_eq!(with(old), Step::Wait(Wait::Missing));
        let broken = |seen: &mut Observed| {
            old(seen);
            pod(seen).is_ready = false;
        };
        assert_eq!(with(broken), Step::EvictPod { uid: "p1".to_owned() });
    }

    #[test]
    fn an_outdated_pod_is_evicted_whether_it_is_ready_or_not() {
        let evict = Step::EvictPod { uid: "p1".to_owned() };
        let old = |seen: &mut Observed| pod(seen).revision = Some("r0".to_owned());
        assert_eq!(with(old), evict);
        let broken = |seen: &mut Observed| {
            old(seen);
            pod(seen).is_ready = false;
            seen.data = DataSeen::Unknown;
        };
        assert_eq!(with(broken), evict);
        // Not before the controller has seen the newest template.
        let unseen = with(|seen| {
            old(seen);
            seen.set.as_mut().unwrap().update_revision = None;
        });
        assert_eq!(unseen, Step::Wait(Wait::StatefulSet));
        assert_eq!(with(|seen| pod(seen).is_terminating = true), Step::Wait(Wait::Pod));
    }

    #[test]
    fn a_volume_grows_if_it_can() {
        let size = |size| with(|seen| claim(seen).size = size);
        assert_eq!(size(SizeSeen::Small), Step::GrowClaim { uid: "c1".to_owned() });
        assert_eq!(size(SizeSeen::Growing), Step::Wait(Wait::Growth));
        assert_eq!(size(SizeSeen::Fixed), Step::Stable);
        assert_eq!(size(SizeSeen::GrowsAtStart), Step::EvictPod { uid: "p1".to_owned() });
    }

    #[test]
    fn a_replica_that_does_not_lead_or_is_not_ready_is_waited_for() {
        let follows = DataSeen::Member { cluster_id: CLUSTER, node_id: 1, leads: false };
        assert_eq!(with(|seen| seen.data = follows), Step::Wait(Wait::Leader));
        assert_eq!(with(|seen| pod(seen).is_ready = false), Step::Wait(Wait::Leader));
    }

    #[test]
    fn the_finalizer_is_there_exactly_if_volumes_go_with_the_writer() {
        assert_eq!(with(|seen| seen.when_deleted = Fate::Delete), Step::AddFinalizer);
        assert_eq!(with(|seen| seen.has_finalizer = true), Step::RemoveFinalizer);
    }

    #[test]
    fn volumes_go_after_streams_set_and_pod_and_only_under_the_finalizer() {
        let deletion = Deletion { is_namespace_terminating: false, is_forced: false, streams: 0 };
        let deleting = |deletion: Deletion, change: fn(&mut Observed)| {
            with(|seen| {
                seen.when_deleted = Fate::Delete;
                seen.has_finalizer = true;
                seen.deletion = Some(deletion);
                change(seen);
            })
        };
        let keep = |_: &mut Observed| {};
        assert_eq!(deleting(deletion, |seen| seen.has_finalizer = false), Step::Gone);
        assert_eq!(
            deleting(deletion, |seen| seen.when_deleted = Fate::Retain),
            Step::RemoveFinalizer
        );
        assert_eq!(deleting(Deletion { is_forced: true, ..deletion }, keep), Step::RemoveFinalizer);
        let terminating = Deletion { is_namespace_terminating: true, ..deletion };
        assert_eq!(deleting(terminating, keep), Step::RemoveFinalizer);
        assert_eq!(deleting(Deletion { streams: 1, ..deletion }, keep), Step::Wait(Wait::Streams));
        assert_eq!(deleting(deletion, keep), Step::DeleteSet { uid: "s1".to_owned() });
        assert_eq!(deleting(deletion, |seen| seen.set = None), Step::Wait(Wait::Deletion));
        let claim_only = |seen: &mut Observed| (seen.set, seen.pod) = (None, None);
        assert_eq!(deleting(deletion, claim_only), Step::DeleteClaim { uid: "c1".to_owned() });
        let going = deleting(deletion, |seen| {
            (seen.set, seen.pod) = (None, None);
            claim(seen).is_terminating = true;
        });
        assert_eq!(going, Step::Wait(Wait::Deletion));
        let foreign = deleting(deletion, |seen| {
            (seen.set, seen.pod) = (None, None);
            claim(seen).stamp = Some(OTHER.to_string());
        });
        assert_eq!(foreign, Step::RemoveFinalizer);
        let gone = deleting(deletion, |seen| (seen.set, seen.pod, seen.claim) = (None, None, None));
        assert_eq!(gone, Step::RemoveFinalizer);
    }
}
