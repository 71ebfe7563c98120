//! Pairs history lines into operations, groups appends by content, and builds the final logs.

use std::collections::{BTreeMap, HashMap};

use crate::history::{HistoryEvent, HistoryLine, Invocation, OperationResult, RecordRun};

use super::report::{Report, Rule};

/// The reason why a history is malformed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum MalformedHistory {
    #[error("line {line}: timestamp goes backwards")]
    ClockWentBack { line: usize },
    #[error("line {line}: operation {op} is invoked twice")]
    DuplicateInvoke { line: usize, op: u64 },
    #[error("line {line}: operation {op} completes without a pending invocation")]
    UnmatchedCompletion { line: usize, op: u64 },
    #[error("line {line}: result of operation {op} does not match its call")]
    WrongResult { line: usize, op: u64 },
    #[error("line {line}: append has no records")]
    EmptyAppend { line: usize },
    #[error("record {record} is sent by two different appends")]
    RecordOfTwoAppends { record: u64 },
}

/// How an operation completed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Completion<'h> {
    Ok(&'h OperationResult),
    Fail {
        /// The stream's next offset, if a conditional append was refused because of it.
        next: Option<u64>,
    },
    /// The outcome is unknown, or the operation never completed.
    Unknown,
}

/// A call and its completion. Times are line numbers, which follow the clock and have no ties.
#[derive(Clone, Copy, Debug)]
pub(super) struct Operation<'h> {
    pub op: u64,
    pub process: &'h str,
    pub call: &'h Invocation,
    pub invoked_at: usize,
    /// The line of the completion, or `usize::MAX` if the operation never completed.
    pub completed_at: usize,
    pub end: Completion<'h>,
}

/// All attempts to append the same records.
#[derive(Debug)]
pub(super) struct AppendGroup<'h> {
    pub stream: &'h str,
    pub records: &'h [u64],
    /// The attempts in invocation order. There is always at least one.
    pub attempts: Vec<Operation<'h>>,
}

impl<'h> AppendGroup<'h> {
    /// Returns each acknowledged attempt with its first offset, next offset and duplicate flag.
    pub(super) fn acknowledgements(
        &self,
    ) -> impl Iterator<Item = (&Operation<'h>, Option<u64>, Option<u64>, bool)> {
        self.attempts.iter().filter_map(|attempt| {
            let Completion::Ok(OperationResult::Appended {
                first,
                next,
                duplicate,
            }) = attempt.end
            else {
                return None;
            };
            Some((attempt, *first, *next, *duplicate))
        })
    }

    pub(super) fn is_acknowledged(&self) -> bool {
        self.acknowledgements().next().is_some()
    }

    pub(super) fn is_refused(&self) -> bool {
        self.attempts
            .iter()
            .all(|attempt| matches!(attempt.end, Completion::Fail { .. }))
    }

    /// Returns the line of the first attempt.
    pub(super) fn first_invoked(&self) -> usize {
        self.attempts
            .iter()
            .map(|attempt| attempt.invoked_at)
            .min()
            .unwrap_or(usize::MAX)
    }

    pub(super) fn len(&self) -> u64 {
        self.records.len() as u64
    }
}

/// A history, indexed for checking.
#[derive(Debug, Default)]
pub(super) struct OperationIndex<'h> {
    /// All operations in invocation order.
    pub all: Vec<Operation<'h>>,
    pub appends: Vec<AppendGroup<'h>>,
    /// Maps each record to the index of its append in `appends`.
    pub owner: HashMap<u64, usize>,
}

impl<'h> OperationIndex<'h> {
    pub(super) fn collect(lines: &'h [HistoryLine]) -> Result<Self, MalformedHistory> {
        let mut operations = Self {
            all: pair_operations(lines)?,
            ..Self::default()
        };
        for operation in operations.all.clone() {
            operations.group_append(operation)?;
        }
        Ok(operations)
    }

    /// Returns the append that a record belongs to.
    pub(super) fn find_append(&self, record: u64) -> Option<&AppendGroup<'h>> {
        self.appends.get(*self.owner.get(&record)?)
    }

    fn group_append(&mut self, operation: Operation<'h>) -> Result<(), MalformedHistory> {
        let Invocation::Append {
            stream, records, ..
        } = operation.call
        else {
            return Ok(());
        };
        let Some(first) = records.first() else {
            return Err(MalformedHistory::EmptyAppend {
                line: operation.invoked_at,
            });
        };
        if let Some(append) = self
            .owner
            .get(first)
            .and_then(|index| self.appends.get_mut(*index))
        {
            if append.stream != stream || append.records != records.as_slice() {
                return Err(MalformedHistory::RecordOfTwoAppends { record: *first });
            }
            append.attempts.push(operation);
            return Ok(());
        }
        for record in records {
            if self.owner.insert(*record, self.appends.len()).is_some() {
                return Err(MalformedHistory::RecordOfTwoAppends { record: *record });
            }
        }
        self.appends.push(AppendGroup {
            stream,
            records,
            attempts: vec![operation],
        });
        Ok(())
    }
}

fn pair_operations(lines: &[HistoryLine]) -> Result<Vec<Operation<'_>>, MalformedHistory> {
    let mut all: Vec<Operation<'_>> = Vec::new();
    let mut open: HashMap<u64, usize> = HashMap::new();
    let mut known: HashMap<u64, usize> = HashMap::new();
    let mut now = 0;
    for (
        line,
        HistoryLine {
            t_ns,
            process,
            event,
        },
    ) in lines.iter().enumerate()
    {
        if *t_ns < now {
            return Err(MalformedHistory::ClockWentBack { line });
        }
        now = *t_ns;
        let (op, end) = match event {
            HistoryEvent::Invoke { op, call } => {
                if known.insert(*op, line).is_some() {
                    return Err(MalformedHistory::DuplicateInvoke { line, op: *op });
                }
                open.insert(*op, all.len());
                let end = Completion::Unknown;
                let ended = usize::MAX;
                all.push(Operation {
                    op: *op,
                    process,
                    call,
                    invoked_at: line,
                    completed_at: ended,
                    end,
                });
                continue;
            }
            HistoryEvent::Ok { op, result } => (*op, Completion::Ok(result)),
            HistoryEvent::Fail { op, next, .. } => (*op, Completion::Fail { next: *next }),
            HistoryEvent::Unknown { op, .. } => (*op, Completion::Unknown),
            HistoryEvent::Fault { .. } => continue,
        };
        let Some(operation) = open.remove(&op).and_then(|index| all.get_mut(index)) else {
            return Err(MalformedHistory::UnmatchedCompletion { line, op });
        };
        if let Completion::Ok(result) = end
            && !matches_call(operation.call, result)
        {
            return Err(MalformedHistory::WrongResult { line, op });
        }
        operation.end = end;
        operation.completed_at = line;
    }
    Ok(all)
}

fn matches_call(call: &Invocation, result: &OperationResult) -> bool {
    match call {
        Invocation::Append { .. } => matches!(result, OperationResult::Appended { .. }),
        Invocation::Read { .. } => matches!(result, OperationResult::Read { .. }),
        Invocation::Tail { .. } => matches!(result, OperationResult::Tail { .. }),
        Invocation::InitProducer { .. } => matches!(result, OperationResult::InitProducer { .. }),
        Invocation::Push { .. } => matches!(result, OperationResult::Accepted { .. }),
        Invocation::Effects { .. } => matches!(result, OperationResult::Effects { .. }),
        Invocation::Chunks { .. } => matches!(result, OperationResult::Chunks { .. }),
    }
}

/// The final log of one stream.
#[derive(Debug, Default)]
pub(super) struct FinalLog {
    pub records: Vec<u64>,
    /// The offsets of each record, ascending. A correct log has exactly one per record.
    pub offsets: HashMap<u64, Vec<u64>>,
}

impl FinalLog {
    fn new(records: Vec<u64>) -> Self {
        let mut offsets: HashMap<u64, Vec<u64>> = HashMap::new();
        for (offset, record) in (0_u64..).zip(&records) {
            offsets.entry(*record).or_default().push(offset);
        }
        Self { records, offsets }
    }

    pub(super) fn len(&self) -> u64 {
        self.records.len() as u64
    }

    /// Returns up to `count` records starting at offset `first`.
    pub(super) fn slice(&self, first: u64, count: usize) -> &[u64] {
        let start = usize::try_from(first)
            .unwrap_or(usize::MAX)
            .min(self.records.len());
        let end = start.saturating_add(count).min(self.records.len());
        self.records.get(start..end).unwrap_or(&[])
    }

    /// Returns the offsets of a record, or an empty slice if it is not in the log.
    pub(super) fn offsets_of(&self, record: u64) -> &[u64] {
        self.offsets.get(&record).map_or(&[], Vec::as_slice)
    }
}

/// The final log of each stream that had a complete read.
#[derive(Debug, Default)]
pub(super) struct FinalLogs<'h>(pub BTreeMap<&'h str, FinalLog>);

impl<'h> FinalLogs<'h> {
    /// Uses the first complete read of each stream as its log and compares later ones with it.
    pub(super) fn collect(operations: &OperationIndex<'h>, report: &mut Report) -> Self {
        let mut logs = Self::default();
        for operation in &operations.all {
            let (
                Invocation::Read {
                    stream,
                    complete: true,
                    path,
                    ..
                },
                Completion::Ok(result),
            ) = (operation.call, operation.end)
            else {
                continue;
            };
            let OperationResult::Read { pieces, caught_up } = result else {
                continue;
            };
            let records = concatenate(stream, pieces, report);
            let end = records.len() as u64;
            if *caught_up != Some(end) {
                report.add_violation(
                    Rule::Complete,
                    stream,
                    format!("read via {path:?} returned {end} records and ended at {caught_up:?}"),
                );
            }
            match logs.0.get(stream.as_str()) {
                None => {
                    report.counts.logged += end;
                    logs.0.insert(stream, FinalLog::new(records));
                }
                Some(log) if log.records != records => {
                    let differs = log.records.iter().zip(&records).take_while(|(a, b)| a == b);
                    report.add_violation(
                        Rule::Complete,
                        stream,
                        format!(
                            "read via {path:?} returned {end} records, another read {}; they \
                             diverge at offset {}",
                            log.len(),
                            differs.count()
                        ),
                    );
                }
                Some(_) => {}
            }
        }
        for append in &operations.appends {
            if !logs.0.contains_key(append.stream) {
                report.add_violation(Rule::Complete, append.stream, "stream has no complete read");
                logs.0.insert(append.stream, FinalLog::default());
            }
        }
        logs
    }

    pub(super) fn get(&self, stream: &str) -> Option<&FinalLog> {
        self.0.get(stream)
    }
}

/// Concatenates the records of a complete read up to its first gap or overlap.
fn concatenate(stream: &str, pieces: &[RecordRun], report: &mut Report) -> Vec<u64> {
    let mut records = Vec::new();
    for piece in pieces {
        let next = records.len() as u64;
        if piece.first != next {
            report.add_violation(
                Rule::Complete,
                stream,
                format!("expected offset {next}, got {}", piece.first),
            );
            break;
        }
        records.extend_from_slice(&piece.records);
    }
    records
}
