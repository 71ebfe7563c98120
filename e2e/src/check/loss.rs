//! Adjusts a history for a recovery with data loss.
//!
//! Records that were not shipped are lost with the volume, and new records reuse their offsets.
//! [`Loss::forget`] rewrites the history as if no response had mentioned them. The usual rules
//! apply to the result, so nothing else may be missing.

use std::collections::{BTreeMap, HashMap};

use crate::history::{Call, Event, Line, Outcome, Piece};

/// The records that a recovery is allowed to lose.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    /// The number of history lines before the recovery. Operations that started in these lines may
    /// have observed lost records.
    pub lines: usize,
    /// The offset at which the recovery truncated each stream.
    pub cuts: BTreeMap<String, u64>,
}

impl Loss {
    /// Returns the history without the lost records.
    #[must_use]
    pub fn forget(&self, lines: &[Line]) -> Vec<Line> {
        // Maps each operation that started before the recovery to the cut of its stream.
        let mut cuts: HashMap<u64, u64> = HashMap::new();
        let forget = |(index, line): (usize, &Line)| {
            let mut line = line.clone();
            line.event = match line.event {
                Event::Invoke { op, call } if index < self.lines => {
                    let cut = stream_of(&call).and_then(|stream| self.cuts.get(stream));
                    cuts.extend(cut.map(|cut| (op, *cut)));
                    let call = match cut {
                        Some(cut) => truncate_call(call, *cut),
                        None => call,
                    };
                    Event::Invoke { op, call }
                }
                Event::Ok { op, result } => match cuts.get(&op) {
                    Some(cut) => truncate_outcome(op, result, *cut),
                    None => Event::Ok { op, result },
                },
                Event::Fail { op, reason, next } => {
                    let cut = cuts.get(&op).copied().unwrap_or(u64::MAX);
                    Event::Fail { op, reason, next: next.filter(|next| *next <= cut) }
                }
                event @ (Event::Invoke { .. } | Event::Unknown { .. } | Event::Fault { .. }) => {
                    event
                }
            };
            line
        };
        lines.iter().enumerate().map(forget).collect()
    }
}

fn stream_of(call: &Call) -> Option<&str> {
    match call {
        Call::Append { stream, .. }
        | Call::Read { stream, .. }
        | Call::Tail { stream, .. }
        | Call::Push { stream, .. }
        | Call::Effects { stream, .. } => Some(stream),
        Call::InitProducer { .. } | Call::Chunks { .. } => None,
    }
}

fn truncate_call(call: Call, cut: u64) -> Call {
    match call {
        Call::Read { stream, session, from, path, complete } => {
            Call::Read { stream, session, from: from.min(cut), path, complete }
        }
        Call::Push { subscription, stream, base, next, mut records } => {
            let (base, next) = (base.map(|base| base.min(cut)), next.min(cut));
            let count = next.saturating_sub(base.unwrap_or(next));
            records.truncate(usize::try_from(count).unwrap_or(usize::MAX));
            Call::Push { subscription, stream, base, next, records }
        }
        call @ (Call::Append { .. }
        | Call::Tail { .. }
        | Call::InitProducer { .. }
        | Call::Effects { .. }
        | Call::Chunks { .. }) => call,
    }
}

fn truncate_outcome(op: u64, result: Outcome, cut: u64) -> Event {
    let result = match result {
        Outcome::Appended { next: Some(next), .. } | Outcome::Tail { next } if next > cut => {
            return Event::Unknown { op, reason: "lost by a recovery".to_owned() };
        }
        Outcome::Read { pieces, caught_up } => Outcome::Read {
            pieces: pieces.into_iter().filter_map(|piece| truncate_piece(piece, cut)).collect(),
            caught_up: caught_up.filter(|end| *end <= cut),
        },
        Outcome::Accepted { next } => Outcome::Accepted { next: next.min(cut) },
        Outcome::Effects { mut rows, position } => {
            rows.retain(|(offset, _)| *offset < cut);
            Outcome::Effects { rows, position: position.map(|position| position.min(cut)) }
        }
        result @ (Outcome::Appended { .. }
        | Outcome::Tail { .. }
        | Outcome::InitProducer { .. }
        | Outcome::Chunks { .. }) => result,
    };
    Event::Ok { op, result }
}

/// Returns the part of a piece that survived the cut.
fn truncate_piece(mut piece: Piece, cut: u64) -> Option<Piece> {
    let count = cut.checked_sub(piece.first).filter(|count| *count > 0)?;
    piece.records.truncate(usize::try_from(count).unwrap_or(usize::MAX));
    Some(piece)
}
