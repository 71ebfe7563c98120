//! The next step of a Writer that claims the objects at its start, from `cluster.json`, its log,
//! and what the process has done before.
//!
//! Each step is decided from what was read last, so it does not matter where an earlier process
//! ended.

use std::time::Duration;

use pyramid_storage::cluster_file::{ClusterFile, Holder};

use super::Id;
use crate::state::Incarnation;

/// How long the holder has to answer a challenge. It checks for one every
/// [`CHECK_EVERY`](super::CHECK_EVERY).
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(20);

/// What decides the next step besides `cluster.json`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Situation {
    /// Where this process runs.
    pub(crate) place: [u8; 32],
    /// Whether an operator gave the objects to this Writer, with `--take-over`.
    pub(crate) take_over: bool,
    /// What the log says.
    pub(crate) own: Option<Incarnation>,
    /// Whether the log refers to objects.
    pub(crate) has_objects: bool,
    /// The incarnation that this process has drawn.
    pub(crate) drawn: Option<Id>,
    /// The challenge that this process has written or found, and for how long it was open when
    /// `cluster.json` was read.
    pub(crate) challenge: Option<(Id, Duration)>,
}

/// The next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Ask the holder whether it still runs: write a challenge.
    Challenge,
    /// Wait for the answer to this challenge.
    Wait(Id),
    /// Draw an incarnation that takes the place of this one, and log it.
    Draw {
        /// `None`: there is no `cluster.json`.
        before: Option<Id>,
        /// Whether the log accepts it only because of `--take-over`.
        take_over: bool,
    },
    /// Write this incarnation, which is in the log, to `cluster.json`.
    Write(Id),
    /// Log that `cluster.json` has the incarnation.
    Confirm(Incarnation),
    /// Nothing is left to do: the objects belong to this process.
    Done,
}

/// Why the objects do not belong to this Writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Conflict {
    /// `cluster.json` is missing, and the log refers to objects.
    NoFile,
    /// Another Writer has used the objects since this log did, and may run.
    InUse,
    /// Another Writer has used the objects since this log did, and does not run.
    Superseded,
    /// The holder has answered the challenge. The log must remember that, because the holder cannot
    /// answer again while it is stopped.
    Answered,
}

/// Whether the holder may run in another place than this process.
pub(crate) fn runs_elsewhere(holder: Holder, place: [u8; 32]) -> bool {
    holder.running && holder.place != place
}

impl Situation {
    pub(crate) fn next_step(&self, file: Option<&ClusterFile>) -> Result<Step, Conflict> {
        let Self { place, take_over, own, has_objects, drawn, challenge } = *self;
        let is_drawn = own.is_some_and(|own| drawn == Some(own.current));
        let Some(file) = file else {
            if has_objects && !take_over {
                return Err(Conflict::NoFile);
            }
            return Ok(match own {
                // An earlier process may have logged it and written nothing.
                Some(own) if is_drawn || !has_objects => Step::Write(own.current),
                Some(_) | None => Step::Draw { before: None, take_over },
            });
        };
        let (found, holder) = (file.incarnation, file.holder);
        let is_known = match own {
            Some(own) => found == own.current || own.before == Some(found),
            // The cluster was founded before, and nothing else was stored.
            None => !has_objects,
        };
        // A take-over is for one incarnation: of two Writers that do it at once, one stays.
        if !is_known && (!take_over || is_drawn) {
            let is_running = runs_elsewhere(holder, place);
            return Err(if is_running { Conflict::InUse } else { Conflict::Superseded });
        }
        if holder.place != place && !take_over {
            match (challenge, file.challenger) {
                // An orderly stop leaves the challenge.
                (Some((open, _)), found) if found != Some(open) => return Err(Conflict::Answered),
                (Some((open, waited)), _) if waited < ANSWER_WITHIN => return Ok(Step::Wait(open)),
                // The holder is dead, or has stopped before it was asked.
                (Some(_), _) => {}
                (None, _) if !holder.running => {}
                (None, None) => return Ok(Step::Challenge),
                (None, Some(open)) => return Ok(Step::Wait(open)),
            }
        }
        Ok(match own {
            Some(own) if own.before == Some(found) => Step::Write(own.current),
            Some(own) if own.current == found && own.before.is_some() => {
                Step::Confirm(own.confirmed())
            }
            Some(own) if own.current == found && is_drawn => Step::Done,
            Some(_) | None => Step::Draw { before: Some(found), take_over: !is_known },
        })
    }
}

#[cfg(test)]
mod tests {
    use pyramid_storage::ClusterId;

    use super::*;
    use crate::state::INCARNATION_LEN;

    const HERE: [u8; 32] = [1; 32];
    const ELSEWHERE: [u8; 32] = [2; 32];

    fn id(byte: u8) -> Id {
        [byte; INCARNATION_LEN]
    }

    fn own(current: u8, before: Option<u8>) -> Option<Incarnation> {
        Some(Incarnation { current: id(current), before: before.map(id) })
    }

    /// A process that has just started.
    fn started(own: Option<Incarnation>, has_objects: bool) -> Situation {
        let (drawn, challenge) = (None, None);
        Situation { place: HERE, take_over: false, own, has_objects, drawn, challenge }
    }

    /// A file whose holder ended here.
    fn file(incarnation: u8) -> ClusterFile {
        ClusterFile {
            cluster_id: ClusterId::new([7; 16]),
            epoch: 0,
            incarnation: id(incarnation),
            holder: Holder { place: HERE, running: true },
            challenger: None,
        }
    }

    /// A file whose holder may run elsewhere.
    fn held_elsewhere(incarnation: u8) -> ClusterFile {
        let holder = Holder { place: ELSEWHERE, running: true };
        ClusterFile { holder, ..file(incarnation) }
    }

    fn draw(before: Option<u8>) -> Result<Step, Conflict> {
        Ok(Step::Draw { before: before.map(id), take_over: false })
    }

    #[test]
    fn a_new_cluster_logs_its_incarnation_before_it_writes_it() {
        let new = started(None, false);
        assert_eq!(new.next_step(None), draw(None));
        let drawn = Situation { own: own(1, None), drawn: Some(id(1)), ..new };
        assert_eq!(drawn.next_step(None), Ok(Step::Write(id(1))));
        assert_eq!(drawn.next_step(Some(&file(1))), Ok(Step::Done));
    }

    #[test]
    fn each_start_takes_the_place_of_the_last_incarnation() {
        let again = started(own(1, None), true);
        assert_eq!(again.next_step(Some(&file(1))), draw(Some(1)));
        let drawn = Situation { own: own(2, Some(1)), drawn: Some(id(2)), ..again };
        assert_eq!(drawn.next_step(Some(&file(1))), Ok(Step::Write(id(2))));
        let confirmed = own(2, None).unwrap();
        assert_eq!(drawn.next_step(Some(&file(2))), Ok(Step::Confirm(confirmed)));
        let confirmed = Situation { own: Some(confirmed), ..drawn };
        assert_eq!(confirmed.next_step(Some(&file(2))), Ok(Step::Done));
    }

    #[test]
    fn what_an_earlier_process_left_half_done_is_settled_first() {
        let logged = started(own(2, Some(1)), true);
        assert_eq!(logged.next_step(Some(&file(1))), Ok(Step::Write(id(2))));
        let confirmed = own(2, None).unwrap();
        assert_eq!(logged.next_step(Some(&file(2))), Ok(Step::Confirm(confirmed)));
        // Killed after the first entry of a new cluster.
        assert_eq!(started(own(1, None), false).next_step(None), Ok(Step::Write(id(1))));
    }

    #[test]
    fn an_incarnation_that_the_log_does_not_know_belongs_to_another_writer() {
        for own in [None, own(2, None), own(2, Some(1))] {
            let copy = started(own, true);
            assert_eq!(copy.next_step(Some(&file(3))), Err(Conflict::Superseded));
            assert_eq!(copy.next_step(Some(&held_elsewhere(3))), Err(Conflict::InUse));
        }
    }

    #[test]
    fn a_store_without_the_objects_of_the_log_is_another_one() {
        for own in [None, own(1, None), own(2, Some(1))] {
            assert_eq!(started(own, true).next_step(None), Err(Conflict::NoFile));
        }
    }

    #[test]
    fn a_holder_elsewhere_is_asked_and_its_answer_counts() {
        let copy = started(own(1, None), true);
        let holder = held_elsewhere(1);
        assert_eq!(copy.next_step(Some(&holder)), Ok(Step::Challenge));
        // A closure with `..copy` is more than the compiler can take.
        fn asked(copy: Situation, waited: Duration) -> Situation {
            Situation { challenge: Some((id(8), waited)), ..copy }
        }
        let open = ClusterFile { challenger: Some(id(8)), ..holder.clone() };
        let almost = ANSWER_WITHIN.saturating_sub(Duration::from_millis(1));
        assert_eq!(asked(copy, almost).next_step(Some(&open)), Ok(Step::Wait(id(8))));
        assert_eq!(asked(copy, ANSWER_WITHIN).next_step(Some(&open)), draw(Some(1)));
        // The holder has removed the challenge. Since then a third Writer may have written its own, or
        // the holder may have stopped.
        let other = ClusterFile { challenger: Some(id(9)), ..holder.clone() };
        let stopped = Holder { place: ELSEWHERE, running: false };
        let stopped = ClusterFile { holder: stopped, ..holder.clone() };
        for answered in [holder, other, stopped] {
            let late = asked(copy, ANSWER_WITHIN);
            assert_eq!(late.next_step(Some(&answered)), Err(Conflict::Answered));
        }
    }

    #[test]
    fn a_challenge_that_is_open_already_is_waited_for() {
        let open = ClusterFile { challenger: Some(id(8)), ..held_elsewhere(1) };
        let copy = started(own(1, None), true);
        assert_eq!(copy.next_step(Some(&open)), Ok(Step::Wait(id(8))));
    }

    #[test]
    fn a_holder_that_has_stopped_or_ran_here_is_not_asked() {
        let stopped = Holder { place: ELSEWHERE, running: false };
        let open = ClusterFile { challenger: Some(id(8)), ..file(1) };
        for file in [ClusterFile { holder: stopped, ..file(1) }, file(1), open] {
            assert_eq!(started(own(1, None), true).next_step(Some(&file)), draw(Some(1)));
        }
    }

    #[test]
    fn a_take_over_replaces_a_foreign_or_missing_file_once() {
        let copy = Situation { take_over: true, ..started(own(1, None), true) };
        for (file, before) in [(None, None), (Some(held_elsewhere(5)), Some(id(5)))] {
            let step = copy.next_step(file.as_ref());
            assert_eq!(step, Ok(Step::Draw { before, take_over: true }));
            let own = Some(Incarnation { current: id(6), before });
            let drawn = Situation { own, drawn: Some(id(6)), ..copy };
            assert_eq!(drawn.next_step(file.as_ref()), Ok(Step::Write(id(6))));
            // Another Writer was faster.
            let other = held_elsewhere(7);
            assert_eq!(drawn.next_step(Some(&other)), Err(Conflict::InUse));
        }
        assert_eq!(copy.next_step(Some(&held_elsewhere(1))), draw(Some(1)), "without a question");
    }
}
