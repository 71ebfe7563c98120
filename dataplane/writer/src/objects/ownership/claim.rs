//! The state machine with which a new leader claims the objects. Its inputs are the owner file,
//! the log, and the earlier steps of this leader.
//!
//! Each step depends only on the latest read, so an earlier leader may have crashed at any point.

use std::time::Duration;

use pyramid_runtime::Entropy;
use pyramid_state::{INCARNATION_LEN, Incarnation, generation};
use pyramid_storage::owner_file::{Holder, OwnerFile};
use tokio::time::Instant;

use super::CHECK_INTERVAL;

/// A random value that identifies an incarnation or a challenge.
pub(crate) type RandomId = [u8; INCARNATION_LEN];

/// How long the holder has to respond to a challenge. It checks for one every
/// [`CHECK_INTERVAL`].
pub(crate) const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(20);

/// The generation of the incarnation that a copy logs when the holder has responded. No claim
/// has it.
pub(super) const REFUSED_GENERATION: u64 = 0;

/// What the first incarnation of a log replaces until it is confirmed. Any other incarnation proves
/// that the owner file once existed.
pub(super) const NO_FILE: RandomId = [0; INCARNATION_LEN];

/// The holder in a restored file. A Writer with the same incarnation may still be running, so the
/// claim continues with a challenge.
pub(super) const UNKNOWN_HOLDER: Holder = Holder {
    place: [0; 32],
    running: true,
    term: None,
};

/// The first bytes of the challenge of a recovery or a survivor.
const RECOVERY_PREFIX: &[u8] = b"recovery";

/// The inputs of the next step, other than the owner file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClaimState {
    /// The hash that identifies this process's data directory and machine.
    pub(crate) place: [u8; 32],
    /// Whether an administrator has confirmed that a missing owner file was lost.
    pub(crate) restores_file: bool,
    /// Whether a recovery or a survivor claims the objects, as opposed to a leader.
    pub(crate) is_recovery: bool,
    /// The incarnation in the log.
    pub(crate) own: Option<Incarnation>,
    /// Whether the log refers to objects.
    pub(crate) has_objects: bool,
    /// The incarnation that this process has generated.
    pub(crate) generated: Option<RandomId>,
    /// The first term whose leader this process was in contact with, and the term that it leads
    /// now. This is `None` for a recovery.
    pub(crate) live_terms: Option<(u64, u64)>,
    /// The holder's place, if the process that runs there now follows this leader.
    pub(crate) follower_place: Option<[u8; 32]>,
    /// The challenge that this process has written or found, and how long it had been pending when
    /// the owner file was read.
    pub(crate) challenge: Option<(RandomId, Duration)>,
}

/// Measures how long the challenge in the owner file has been without a response. It follows all
/// reads of a process, so a follower that becomes the leader waits only for the remaining time.
#[derive(Debug, Default)]
pub(super) struct ChallengeTimer {
    /// The challenge in the last file, and when it was first seen.
    pending: Option<(RandomId, Instant)>,
    /// When the first read after the last successful one started.
    unread_since: Option<Instant>,
}

impl ChallengeTimer {
    pub(super) fn start_read(&mut self, started: Instant) {
        self.unread_since.get_or_insert(started);
    }

    /// Records the success of the read that started at `started`.
    ///
    /// While this process could not read the file, the holder may have been unable to respond, so
    /// the timer restarts. After a shorter outage, the holder has seen the challenge at its next
    /// check.
    pub(super) fn finish_read(&mut self, started: Instant) {
        let unread_since = self.unread_since.take().unwrap_or(started);
        if started.saturating_duration_since(unread_since) > CHECK_INTERVAL {
            self.pending = None;
        }
    }

    /// Records the challenge in a file that was read or written.
    pub(super) fn record(&mut self, challenge: Option<RandomId>, now: Instant) {
        if self.pending.map(|(id, _)| id) != challenge {
            self.pending = challenge.map(|id| (id, now));
        }
    }

    /// Returns how long the challenge had been pending when a read started at `read_at`.
    pub(super) fn waited(&self, challenge: RandomId, read_at: Instant) -> Duration {
        let pending = self.pending.filter(|(id, _)| *id == challenge);
        pending.map_or(Duration::ZERO, |(_, since)| {
            read_at.saturating_duration_since(since)
        })
    }
}

/// The next step of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClaimStep {
    /// Write a challenge to find out whether the holder is still running.
    Challenge,
    /// Wait for the response to this challenge.
    Wait(RandomId),
    /// Generate a new incarnation and commit it to the log.
    Generate {
        /// The incarnation to replace, or `None` if the owner file is missing.
        before: Option<RandomId>,
    },
    /// Write this incarnation, which is already in the log, to the owner file.
    Write(RandomId),
    /// Write the lost owner file again with this incarnation and [`UNKNOWN_HOLDER`].
    Restore(RandomId),
    /// Log that the owner file has the incarnation.
    Confirm(Incarnation),
    /// The claim is complete: this process owns the objects.
    Done,
}

/// The reason why this Writer does not own the objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClaimConflict {
    /// The owner file is missing, and the log refers to objects or knows that the file existed.
    NoFile,
    /// Another Writer has used the objects since this log did, and may still be running.
    InUse,
    /// Another Writer has used the objects since this log did, and has stopped.
    Superseded,
    /// The holder has responded to the challenge. The log must record this, because the holder
    /// cannot respond again while it is stopped.
    HolderResponded,
}

/// Returns a new incarnation of this generation.
pub(crate) fn new_incarnation(generation: u64, entropy: &dyn Entropy) -> RandomId {
    (u128::from(generation) << 64 | u128::from(entropy.u64())).to_be_bytes()
}

/// Marks a random id as the challenge of a recovery or a survivor.
pub(crate) fn recovery_challenge(mut id: RandomId) -> RandomId {
    id.iter_mut()
        .zip(RECOVERY_PREFIX)
        .for_each(|(byte, prefix)| *byte = *prefix);
    id
}

pub(crate) fn is_recovery_challenge(id: RandomId) -> bool {
    id.starts_with(RECOVERY_PREFIX)
}

/// Who wrote an owner file, as far as a log can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileOwner {
    /// This log did.
    Own,
    /// The file is older than one that this log has written, so the store is a copy or was rolled
    /// back. That proves nothing about the original store.
    Outdated,
    /// A recovery or a survivor has started this later epoch.
    Recovery(u64),
    /// Another Writer did, or a leader whose entries this log does not have yet.
    Other,
}

impl FileOwner {
    pub(crate) fn of(file: &OwnerFile, epoch: u64, own: Incarnation) -> Self {
        if let Some(successor) = file.successor.filter(|_| file.epoch == epoch) {
            Self::Recovery(successor.epoch)
        } else if file.epoch == epoch && own.accepts(file.incarnation) {
            Self::Own
        } else if generation(file.incarnation) < own.confirmed_generation() {
            Self::Outdated
        } else {
            Self::Other
        }
    }
}

/// Returns whether the holder may be running somewhere other than `place`.
pub(crate) fn is_running_elsewhere(holder: Holder, place: [u8; 32]) -> bool {
    holder.running && holder.place != place
}

impl ClaimState {
    /// Returns whether a holder whose incarnation is in the log is an earlier leader that was
    /// deposed while this process ran, or whose data directory a follower has locked. Copied volumes
    /// start in a later term than the holder's, and in other places.
    fn is_predecessor(&self, holder: Holder) -> bool {
        let terms = self.live_terms.zip(holder.term);
        terms.is_some_and(|((first, own), term)| (first..own).contains(&term))
            || self.follower_place == Some(holder.place)
    }

    pub(crate) fn next_step(&self, file: Option<&OwnerFile>) -> Result<ClaimStep, ClaimConflict> {
        let Self {
            place,
            restores_file,
            own,
            has_objects,
            generated,
            challenge,
            ..
        } = *self;
        let is_generated = own.is_some_and(|own| generated == Some(own.current));
        let Some(file) = file else {
            let has_existed = has_objects || own.is_some_and(|own| own.before != Some(NO_FILE));
            if has_existed && !restores_file {
                return Err(ClaimConflict::NoFile);
            }
            return match own.map(|own| own.current) {
                None => Ok(ClaimStep::Generate { before: None }),
                Some(current) if !has_existed => Ok(ClaimStep::Write(current)),
                // A refused copy stays refused.
                Some(current) if generation(current) == REFUSED_GENERATION => {
                    Err(ClaimConflict::InUse)
                }
                Some(current) => Ok(ClaimStep::Restore(current)),
            };
        };
        let found = file.incarnation;
        let holder = file.holder;
        let is_known = match own {
            Some(own) => found == own.current || own.before == Some(found),
            // This log has no incarnation yet, so the file is from an earlier bootstrap. It may be
            // replaced only if there are no objects.
            None => !has_objects,
        };
        if !is_known {
            let is_running = is_running_elsewhere(holder, place);
            return Err(if is_running {
                ClaimConflict::InUse
            } else {
                ClaimConflict::Superseded
            });
        }
        if holder.place != place && !self.is_predecessor(holder) {
            match (challenge, file.challenger) {
                // A clean shutdown leaves the challenge in place, so its removal is a response.
                (Some((open, _)), found) if found != Some(open) => {
                    return Err(ClaimConflict::HolderResponded);
                }
                (Some((open, waited)), _) if waited < CHALLENGE_TIMEOUT => {
                    return Ok(ClaimStep::Wait(open));
                }
                // The holder is dead, or it stopped before the challenge.
                (Some(_), _) => {}
                (None, _) if !holder.running => {}
                (None, Some(open)) if is_recovery_challenge(open) == self.is_recovery => {
                    return Ok(ClaimStep::Wait(open));
                }
                // A leader acknowledges appends while it waits, so a recovery must not outwait it.
                // Each replaces the other's challenge, and the recovery takes that for a response.
                (None, _) => return Ok(ClaimStep::Challenge),
            }
        }
        Ok(match own {
            Some(own) if own.before == Some(found) => ClaimStep::Write(own.current),
            Some(own) if own.current == found && own.before.is_some() => {
                ClaimStep::Confirm(own.confirmed())
            }
            Some(own) if own.current == found && is_generated => ClaimStep::Done,
            Some(_) | None => ClaimStep::Generate {
                before: Some(found),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use pyramid_storage::ClusterId;

    use super::*;

    const LOCAL_PLACE: [u8; 32] = [1; 32];
    const REMOTE_PLACE: [u8; 32] = [2; 32];

    fn id(byte: u8) -> RandomId {
        [byte; INCARNATION_LEN]
    }

    fn own_incarnation(current: u8, before: Option<u8>) -> Option<Incarnation> {
        Some(Incarnation {
            current: id(current),
            before: before.map(id),
        })
    }

    fn first_incarnation() -> Incarnation {
        Incarnation {
            current: id(1),
            before: Some(NO_FILE),
        }
    }

    /// Returns the claim state of a process that has just started.
    fn initial_state(own: Option<Incarnation>, has_objects: bool) -> ClaimState {
        let place = LOCAL_PLACE;
        let generated = None;
        let live_terms = None;
        let challenge = None;
        ClaimState {
            place,
            restores_file: false,
            is_recovery: false,
            own,
            has_objects,
            generated,
            live_terms,
            follower_place: None,
            challenge,
        }
    }

    /// Returns a file whose holder crashed on this machine.
    fn file(incarnation: u8) -> OwnerFile {
        OwnerFile {
            cluster_id: ClusterId::new([7; 16]),
            epoch: 0,
            predecessors: [].into(),
            incarnation: id(incarnation),
            holder: Holder {
                place: LOCAL_PLACE,
                running: true,
                term: None,
            },
            tags: Vec::new(),
            challenger: None,
            successor: None,
        }
    }

    /// Returns a file whose holder may be running elsewhere.
    fn file_with_remote_holder(incarnation: u8) -> OwnerFile {
        let holder = Holder {
            place: REMOTE_PLACE,
            running: true,
            term: None,
        };
        OwnerFile {
            holder,
            ..file(incarnation)
        }
    }

    fn generate(before: Option<u8>) -> Result<ClaimStep, ClaimConflict> {
        Ok(ClaimStep::Generate {
            before: before.map(id),
        })
    }

    #[test]
    fn new_cluster_logs_incarnation_before_writing_it() {
        let new = initial_state(None, false);
        assert_eq!(new.next_step(None), generate(None));
        let generated = ClaimState {
            own: Some(first_incarnation()),
            generated: Some(id(1)),
            ..new
        };
        assert_eq!(generated.next_step(None), Ok(ClaimStep::Write(id(1))));
        let own = first_incarnation().confirmed();
        assert_eq!(
            generated.next_step(Some(&file(1))),
            Ok(ClaimStep::Confirm(own))
        );
        let confirmed = ClaimState {
            own: Some(own),
            ..generated
        };
        assert_eq!(confirmed.next_step(Some(&file(1))), Ok(ClaimStep::Done));
    }

    #[test]
    fn each_start_replaces_the_last_incarnation() {
        let again = initial_state(own_incarnation(1, None), true);
        assert_eq!(again.next_step(Some(&file(1))), generate(Some(1)));
        let generated = ClaimState {
            own: own_incarnation(2, Some(1)),
            generated: Some(id(2)),
            ..again
        };
        assert_eq!(
            generated.next_step(Some(&file(1))),
            Ok(ClaimStep::Write(id(2)))
        );
        let confirmed = own_incarnation(2, None).unwrap();
        assert_eq!(
            generated.next_step(Some(&file(2))),
            Ok(ClaimStep::Confirm(confirmed))
        );
        let confirmed = ClaimState {
            own: Some(confirmed),
            ..generated
        };
        assert_eq!(confirmed.next_step(Some(&file(2))), Ok(ClaimStep::Done));
    }

    #[test]
    fn interrupted_claim_is_completed_first() {
        let logged = initial_state(own_incarnation(2, Some(1)), true);
        assert_eq!(
            logged.next_step(Some(&file(1))),
            Ok(ClaimStep::Write(id(2)))
        );
        let confirmed = own_incarnation(2, None).unwrap();
        assert_eq!(
            logged.next_step(Some(&file(2))),
            Ok(ClaimStep::Confirm(confirmed))
        );
        // The process was killed after the first entry of a new cluster.
        assert_eq!(
            initial_state(Some(first_incarnation()), false).next_step(None),
            Ok(ClaimStep::Write(id(1)))
        );
    }

    #[test]
    fn unknown_incarnation_belongs_to_another_writer() {
        for own in [None, own_incarnation(2, None), own_incarnation(2, Some(1))] {
            let copy = initial_state(own, true);
            assert_eq!(
                copy.next_step(Some(&file(3))),
                Err(ClaimConflict::Superseded)
            );
            assert_eq!(
                copy.next_step(Some(&file_with_remote_holder(3))),
                Err(ClaimConflict::InUse)
            );
        }
    }

    #[test]
    fn missing_owner_file_conflicts_with_known_objects() {
        for own in [None, own_incarnation(1, None), own_incarnation(2, Some(1))] {
            assert_eq!(
                initial_state(own, true).next_step(None),
                Err(ClaimConflict::NoFile)
            );
        }
    }

    #[test]
    fn file_that_once_existed_is_not_written_again() {
        for own in [own_incarnation(1, None), own_incarnation(2, Some(1))] {
            assert_eq!(
                initial_state(own, false).next_step(None),
                Err(ClaimConflict::NoFile)
            );
        }
    }

    #[test]
    fn remote_holder_is_challenged_and_its_response_wins() {
        let copy = initial_state(own_incarnation(1, None), true);
        let holder = file_with_remote_holder(1);
        assert_eq!(copy.next_step(Some(&holder)), Ok(ClaimStep::Challenge));
        // The compiler cannot handle a closure with `..copy` here.
        fn with_challenge(copy: ClaimState, waited: Duration) -> ClaimState {
            ClaimState {
                challenge: Some((id(8), waited)),
                ..copy
            }
        }
        let open = OwnerFile {
            challenger: Some(id(8)),
            ..holder.clone()
        };
        let almost = CHALLENGE_TIMEOUT.saturating_sub(Duration::from_millis(1));
        assert_eq!(
            with_challenge(copy, almost).next_step(Some(&open)),
            Ok(ClaimStep::Wait(id(8)))
        );
        assert_eq!(
            with_challenge(copy, CHALLENGE_TIMEOUT).next_step(Some(&open)),
            generate(Some(1))
        );
        // The holder has removed the challenge. Since then a third Writer may have written its own,
        // or the holder may have stopped.
        let other = OwnerFile {
            challenger: Some(id(9)),
            ..holder.clone()
        };
        let stopped = Holder {
            place: REMOTE_PLACE,
            running: false,
            term: None,
        };
        let stopped = OwnerFile {
            holder: stopped,
            ..holder.clone()
        };
        for responded in [holder, other, stopped] {
            let late = with_challenge(copy, CHALLENGE_TIMEOUT);
            assert_eq!(
                late.next_step(Some(&responded)),
                Err(ClaimConflict::HolderResponded)
            );
        }
    }

    #[test]
    fn pending_challenge_is_awaited() {
        let open = OwnerFile {
            challenger: Some(id(8)),
            ..file_with_remote_holder(1)
        };
        let copy = initial_state(own_incarnation(1, None), true);
        assert_eq!(copy.next_step(Some(&open)), Ok(ClaimStep::Wait(id(8))));
    }

    #[test]
    fn leader_and_recovery_replace_each_others_challenge() {
        let step = |is_recovery, open| {
            let file = OwnerFile {
                challenger: Some(open),
                ..file_with_remote_holder(1)
            };
            ClaimState {
                is_recovery,
                ..initial_state(None, false)
            }
            .next_step(Some(&file))
        };
        let marked = recovery_challenge(id(8));
        assert_eq!(
            [step(false, marked), step(true, id(8))],
            [Ok(ClaimStep::Challenge); 2]
        );
        assert_eq!(step(true, marked), Ok(ClaimStep::Wait(marked)));
    }

    #[test]
    fn timer_restarts_only_for_another_challenge_or_an_outage() {
        let start = Instant::now();
        let mut timer = ChallengeTimer::default();
        let mut read = |failed_ms: u64, at_ms: u64, challenge: Option<u8>| {
            let at = start + Duration::from_millis(at_ms);
            timer.start_read(start + Duration::from_millis(failed_ms));
            timer.start_read(at);
            timer.finish_read(at);
            timer.record(challenge.map(id), at);
            timer.waited(id(8), at).as_millis()
        };
        assert_eq!(
            [read(0, 0, Some(8)), read(6_000, 6_000, Some(8))],
            [0, 6_000]
        );
        assert_eq!(
            [read(7_000, 12_000, Some(8)), read(13_000, 18_001, Some(8))],
            [12_000, 0]
        );
        for (at_ms, other) in [(20_000, None), (30_000, Some(9))] {
            assert_eq!(read(at_ms, at_ms, other), 0);
            assert_eq!(read(at_ms + 1, at_ms + 1, Some(8)), 0);
        }
    }

    #[test]
    fn stopped_or_local_holder_is_not_challenged() {
        let stopped = Holder {
            place: REMOTE_PLACE,
            running: false,
            term: None,
        };
        let open = OwnerFile {
            challenger: Some(id(8)),
            ..file(1)
        };
        for file in [
            OwnerFile {
                holder: stopped,
                ..file(1)
            },
            file(1),
            open,
        ] {
            assert_eq!(
                initial_state(own_incarnation(1, None), true).next_step(Some(&file)),
                generate(Some(1))
            );
        }
    }

    #[test]
    fn only_a_leader_that_was_in_contact_is_not_challenged() {
        let leader = ClaimState {
            live_terms: Some((4, 7)),
            ..initial_state(own_incarnation(1, None), true)
        };
        let step = |incarnation, term| {
            let holder = Holder {
                place: REMOTE_PLACE,
                running: true,
                term,
            };
            leader.next_step(Some(&OwnerFile {
                holder,
                ..file(incarnation)
            }))
        };
        assert_eq!(
            [4, 6].map(|term| step(1, Some(term))),
            [generate(Some(1)); 2]
        );
        let unknown = [None, Some(3), Some(7), Some(8)];
        assert_eq!(
            unknown.map(|term| step(1, term)),
            [Ok(ClaimStep::Challenge); 4]
        );
        assert_eq!(
            step(2, Some(5)),
            Err(ClaimConflict::InUse),
            "a copy counts its own terms"
        );
    }

    #[test]
    fn restoring_the_file_overrides_no_other_check() {
        let state = ClaimState {
            restores_file: true,
            ..initial_state(own_incarnation(1, None), true)
        };
        assert_eq!(state.next_step(None), Ok(ClaimStep::Restore(id(1))));
        let restored = OwnerFile {
            holder: UNKNOWN_HOLDER,
            ..file(1)
        };
        assert_eq!(state.next_step(Some(&restored)), Ok(ClaimStep::Challenge));
        let refused = ClaimState {
            own: own_incarnation(0, None),
            ..state
        };
        assert_eq!(refused.next_step(None), Err(ClaimConflict::InUse));
        assert_eq!(state.next_step(Some(&file(1))), generate(Some(1)));
        assert_eq!(
            state.next_step(Some(&file(5))),
            Err(ClaimConflict::Superseded)
        );
        assert_eq!(
            state.next_step(Some(&file_with_remote_holder(5))),
            Err(ClaimConflict::InUse)
        );
        assert_eq!(
            state.next_step(Some(&file_with_remote_holder(1))),
            Ok(ClaimStep::Challenge)
        );
    }
}
