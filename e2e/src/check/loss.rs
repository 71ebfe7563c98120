//! Adjusts a history for a recovery with data loss.
//!
//! Records that were not shipped are lost with the volume, and new records reuse their offsets.
//! [`AllowedLoss::remove_lost_records`] rewrites the history as if no response had mentioned them.
//! The usual rules apply to the result, so nothing else may be missing.

use std::collections::{BTreeMap, HashMap};

use crate::history::{HistoryEvent, HistoryLine, Invocation, OperationResult, RecordRun};

/// The records that a recovery is allowed to lose.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AllowedLoss {
    /// The number of history lines before the recovery. Operations that started in these lines may
    /// have observed lost records.
    pub lines: usize,
    /// The offset at which the recovery truncated each stream.
    pub truncation_offsets: BTreeMap<String, u64>,
}

impl AllowedLoss {
    /// Returns the history without the lost records.
    #[must_use]
    pub fn remove_lost_records(&self, lines: &[HistoryLine]) -> Vec<HistoryLine> {
        // This maps each operation that started before the recovery to the truncation offset of its
        // stream.
        let mut cuts: HashMap<u64, u64> = HashMap::new();
        let forget = |(index, line): (usize, &HistoryLine)| {
            let mut line = line.clone();
            line.event = match line.event {
                HistoryEvent::Invoke { op, call } if index < self.lines => {
                    let cut =
                        target_stream(&call).and_then(|stream| self.truncation_offsets.get(stream));
                    cuts.extend(cut.map(|cut| (op, *cut)));
                    let call = match cut {
                        Some(cut) => truncate_call(call, *cut),
                        None => call,
                    };
                    HistoryEvent::Invoke { op, call }
                }
                HistoryEvent::Ok { op, result } => match cuts.get(&op) {
                    Some(cut) => truncate_outcome(op, result, *cut),
                    None => HistoryEvent::Ok { op, result },
                },
                HistoryEvent::Fail { op, reason, next } => {
                    let cut = cuts.get(&op).copied().unwrap_or(u64::MAX);
                    HistoryEvent::Fail {
                        op,
                        reason,
                        next: next.filter(|next| *next <= cut),
                    }
                }
                event @ (HistoryEvent::Invoke { .. }
                | HistoryEvent::Unknown { .. }
                | HistoryEvent::Fault { .. }) => event,
            };
            line
        };
        lines.iter().enumerate().map(forget).collect()
    }
}

fn target_stream(call: &Invocation) -> Option<&str> {
    match call {
        Invocation::Append { stream, .. }
        | Invocation::Read { stream, .. }
        | Invocation::Tail { stream, .. }
        | Invocation::Push { stream, .. }
        | Invocation::Effects { stream, .. } => Some(stream),
        Invocation::InitProducer { .. } | Invocation::Chunks { .. } => None,
    }
}

fn truncate_call(call: Invocation, cut: u64) -> Invocation {
    match call {
        Invocation::Read {
            stream,
            session,
            from,
            path,
            complete,
        } => Invocation::Read {
            stream,
            session,
            from: from.min(cut),
            path,
            complete,
        },
        Invocation::Push {
            subscription,
            stream,
            base,
            next,
            mut records,
        } => {
            let base = base.map(|base| base.min(cut));
            let next = next.min(cut);
            let count = next.saturating_sub(base.unwrap_or(next));
            records.truncate(usize::try_from(count).unwrap_or(usize::MAX));
            Invocation::Push {
                subscription,
                stream,
                base,
                next,
                records,
            }
        }
        call @ (Invocation::Append { .. }
        | Invocation::Tail { .. }
        | Invocation::InitProducer { .. }
        | Invocation::Effects { .. }
        | Invocation::Chunks { .. }) => call,
    }
}

fn truncate_outcome(op: u64, result: OperationResult, cut: u64) -> HistoryEvent {
    let result = match result {
        OperationResult::Appended {
            next: Some(next), ..
        }
        | OperationResult::Tail { next }
            if next > cut =>
        {
            return HistoryEvent::Unknown {
                op,
                reason: "lost by a recovery".to_owned(),
            };
        }
        OperationResult::Read { pieces, caught_up } => OperationResult::Read {
            pieces: pieces
                .into_iter()
                .filter_map(|piece| truncate_run(piece, cut))
                .collect(),
            caught_up: caught_up.filter(|end| *end <= cut),
        },
        OperationResult::Accepted { next } => OperationResult::Accepted {
            next: next.min(cut),
        },
        OperationResult::Effects { mut rows, position } => {
            rows.retain(|(offset, _)| *offset < cut);
            OperationResult::Effects {
                rows,
                position: position.map(|position| position.min(cut)),
            }
        }
        result @ (OperationResult::Appended { .. }
        | OperationResult::Tail { .. }
        | OperationResult::InitProducer { .. }
        | OperationResult::Chunks { .. }) => result,
    };
    HistoryEvent::Ok { op, result }
}

/// Returns the records of a run that precede the truncation offset.
fn truncate_run(mut piece: RecordRun, cut: u64) -> Option<RecordRun> {
    let count = cut.checked_sub(piece.first).filter(|count| *count > 0)?;
    piece
        .records
        .truncate(usize::try_from(count).unwrap_or(usize::MAX));
    Some(piece)
}
