//! The outcomes of an entry in the [archive](crate::objects::archive): whether each append, or the
//! command, took effect.
//!
//! Together with the record counts, they determine all offsets. Every replay of the archive compares
//! them with its own, so that a changed rule of `State::apply` never moves a record.

use pyramid_protocol::StreamId;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{self as stored, ArchivedOutcome};
use pyramid_state::entry::Entry;
use pyramid_state::{AppendOutcome, ApplyResult, State};

/// A replay has decided an append or a command differently. The State that it has produced is wrong.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{subject} at log index {index} {archived} according to the archive, but this version {replayed}"
)]
pub(crate) struct OutcomeMismatch {
    index: u64,
    /// The append or the command, and its stream.
    subject: String,
    archived: &'static str,
    replayed: String,
}

fn effect_text(took_effect: bool) -> &'static str {
    if took_effect {
        "took effect"
    } else {
        "had no effect"
    }
}

/// Returns the number of outcomes that an entry has.
fn count(entry: &Entry) -> usize {
    match entry {
        Entry::Batch { ops, .. } => ops.len(),
        Entry::Control { .. } => 1,
        Entry::Blank | Entry::Membership(_) => 0,
    }
}

/// Encodes the outcomes of an entry. `without_effect` is as in [`ApplyResult::without_effect`].
pub(super) fn encode(entry: &Entry, without_effect: &[usize]) -> Vec<i32> {
    let outcome = |position: usize| match without_effect.binary_search(&position) {
        Ok(_) => ArchivedOutcome::NoEffect,
        Err(_) => ArchivedOutcome::TookEffect,
    };
    (0..count(entry)).map(outcome).map(i32::from).collect()
}

/// Returns whether each append, or the command, took effect. Returns `None` if a value is unknown, or
/// if their number does not match the entry.
pub(in crate::objects) fn decode(entry: &Entry, outcomes: &[i32]) -> Option<Vec<bool>> {
    if outcomes.len() != count(entry) {
        return None;
    }
    let took_effect = |outcome: &i32| match ArchivedOutcome::try_from(*outcome).ok()? {
        ArchivedOutcome::TookEffect => Some(true),
        ArchivedOutcome::NoEffect => Some(false),
        ArchivedOutcome::Unspecified => None,
    };
    outcomes.iter().map(took_effect).collect()
}

/// Compares the `archived` outcomes of `entry` with those of applying it to `state`. If `state` has
/// `only` one of the streams, just the appends to that stream are compared.
pub(in crate::objects) fn compare(
    (entry, archived): (&Entry, &[bool]),
    (state, applied): (&State, &ApplyResult),
    only: Option<StreamId>,
) -> Result<(), OutcomeMismatch> {
    let index = applied.at.index;
    if let Entry::Batch { ops, .. } = entry {
        let appends = ops.iter().zip(archived).zip(&applied.outcomes);
        for (position, ((op, &took_effect), outcome)) in appends.enumerate() {
            if took_effect != outcome.took_effect() && only.is_none_or(|id| id == op.stream_id) {
                let subject = format!("append {position} to {}", stream_text(state, op.stream_id));
                let replayed = match outcome {
                    AppendOutcome::Appended(_) => "writes it".to_owned(),
                    AppendOutcome::Duplicate(_) => "treats it as a duplicate".to_owned(),
                    AppendOutcome::Refused(refusal) => format!("refuses it ({refusal:?})"),
                };
                let archived = effect_text(took_effect);
                return Err(OutcomeMismatch {
                    index,
                    subject,
                    archived,
                    replayed,
                });
            }
        }
    }
    if let (Entry::Control { command, .. }, &[took_effect], None) = (entry, archived, only)
        && took_effect != applied.command_result().is_ok()
    {
        let replayed = match applied.command_result() {
            Ok(()) => "accepts it".to_owned(),
            Err(refusal) => format!("refuses it ({refusal:?})"),
        };
        let subject = command_text(state, command);
        let archived = effect_text(took_effect);
        return Err(OutcomeMismatch {
            index,
            subject,
            archived,
            replayed,
        });
    }
    Ok(())
}

fn stream_text(state: &State, id: StreamId) -> String {
    match state.stream(id) {
        Some(stream) => format!("stream {}", stream.name),
        None => format!("the stream with id {id}"),
    }
}

/// Names a command, and the stream whose records it affects. Its fields may be large, or hold keys.
fn command_text(state: &State, command: &Command) -> String {
    let kind: String = format!("{command:?}")
        .chars()
        .take_while(|it| *it != '(')
        .collect();
    match affected_stream(command) {
        Some(id) => format!("the command {kind} for {}", stream_text(state, id)),
        None => format!("the command {kind}"),
    }
}

fn affected_stream(command: &Command) -> Option<StreamId> {
    let (Command::CreateStream(stored::CreateStream { stream_id, .. })
    | Command::PutStream(stored::PutStream { stream_id, .. })
    | Command::DeleteStream(stored::DeleteStream { stream_id, .. })
    | Command::SetClosed(stored::SetClosed { stream_id, .. })
    | Command::Trim(stored::Trim { stream_id, .. })
    | Command::Retain(stored::Retain { stream_id, .. })
    | Command::Seal(stored::Seal { stream_id, .. })
    | Command::ChunkCommitted(stored::ChunkCommitted { stream_id, .. })
    | Command::InitProducer(stored::InitProducer { stream_id, .. })) = command
    else {
        return None;
    };
    StreamId::new(*stream_id)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use pyramid_state::fixture::{ORDERS, TestLog, id, op, trim};

    use super::*;

    /// Returns an entry with an append to `orders`, and one to a stream that does not exist.
    fn batch(log: &TestLog) -> Entry {
        let stamp = log.next_stamp();
        let ops = vec![op(ORDERS, 1), op(99, 1)];
        Entry::Batch {
            stamp,
            ops,
            cursors: Vec::new(),
            data: Bytes::new(),
        }
    }

    #[test]
    fn entry_needs_exactly_its_number_of_known_outcomes() {
        let log = TestLog::with_orders(0);
        let batch = batch(&log);
        let command = Entry::Control {
            stamp: log.next_stamp(),
            command: trim(ORDERS, 0),
        };
        assert_eq!(
            (encode(&batch, &[1]), encode(&command, &[])),
            (vec![1, 2], vec![1])
        );
        assert_eq!(decode(&batch, &[1, 2]), Some(vec![true, false]));
        assert_eq!(decode(&command, &[2]), Some(vec![false]));
        assert_eq!(decode(&Entry::Blank, &[]), Some(vec![]));
        for invalid in [vec![1], vec![1, 2, 1], vec![1, 0], vec![1, 3]] {
            assert_eq!(decode(&batch, &invalid), None, "{invalid:?}");
        }
        assert_eq!(
            (decode(&command, &[]), decode(&Entry::Blank, &[1])),
            (None, None)
        );
    }

    #[test]
    fn mismatch_names_the_entry_and_both_outcomes() {
        let mut log = TestLog::with_orders(0);
        let batch = batch(&log);
        let appended = log.apply(&batch);
        let command = Entry::Control {
            stamp: log.next_stamp(),
            command: trim(ORDERS, 1),
        };
        let trimmed = log.apply(&command);
        let text = |entry: &Entry, archived: &[bool], applied: &ApplyResult, only| {
            compare((entry, archived), (&log.state, applied), only)
                .err()
                .map(|it| it.to_string())
        };
        assert_eq!(text(&batch, &[true, false], &appended, None), None);
        assert_eq!(text(&command, &[true], &trimmed, None), None);
        assert_eq!(
            text(&batch, &[true, true], &appended, None).unwrap(),
            "append 1 to the stream with id 99 at log index 3 took effect according to the archive, \
             but this version refuses it (NoStream)"
        );
        assert_eq!(
            text(&command, &[false], &trimmed, None).unwrap(),
            "the command Trim for stream orders at log index 4 had no effect according to the \
             archive, but this version accepts it"
        );
        let only = Some(id(ORDERS));
        assert_eq!(text(&batch, &[true, true], &appended, only), None);
        assert_eq!(text(&command, &[false], &trimmed, only), None);
        assert!(text(&batch, &[false, false], &appended, only).is_some());
    }
}
