//! The invariants C2 to C10, each checked against the final logs.

use std::collections::{BTreeMap, BTreeSet};

use super::operations::{AppendGroup, Completion, FinalLog, FinalLogs, Operation, OperationIndex};
use super::report::{Report, Rule};
use crate::history::{Invocation, OperationResult, Producer};

/// C2, C3 and C5: compares the appends with the final log.
pub(super) fn check_appends(
    operations: &OperationIndex<'_>,
    logs: &FinalLogs<'_>,
    report: &mut Report,
) {
    for append in &operations.appends {
        let Some(log) = logs.get(append.stream) else {
            continue;
        };
        count_append(append, log, report);
        check_acknowledged(append, log, report);
        check_contiguous(append, log, report);
    }
    for (stream, log) in &logs.0 {
        check_no_extra_records(stream, log, operations, report);
    }
}

fn count_append(append: &AppendGroup<'_>, log: &FinalLog, report: &mut Report) {
    let counts = &mut report.counts;
    if append.attempts.len() > 1 {
        counts.retried += append.len();
    }
    if append.is_acknowledged() {
        counts.acknowledged += append.len();
    } else if append.is_refused() {
        counts.refused += append.len();
    } else {
        for record in append.records {
            if log.offsets_of(*record).is_empty() {
                counts.unknown_not_found += 1;
            } else {
                counts.unknown_found += 1;
            }
        }
    }
}

/// C2: each acknowledged append is in the log at its acknowledged offset.
/// [`check_no_extra_records`] detects duplicates.
fn check_acknowledged(append: &AppendGroup<'_>, log: &FinalLog, report: &mut Report) {
    if !append.is_acknowledged() {
        return;
    }
    for record in append.records {
        if log.offsets_of(*record).is_empty() {
            report.counts.lost += 1;
            let position = append.acknowledgements().find_map(|(_, first, _, _)| first);
            report.add_violation(
                Rule::Acknowledged,
                append.stream,
                format!(
                    "record {record} is lost: acknowledged at offset {position:?}, but the log \
                     ends at {}",
                    log.len()
                ),
            );
        }
    }
    for (attempt, first, next, _) in append.acknowledgements() {
        let (Some(first), Some(next)) = (first, next) else {
            let detail = format!("operation {}: an offset is missing", attempt.op);
            report.add_violation(Rule::Acknowledged, append.stream, detail);
            continue;
        };
        if first.checked_add(append.len()) != Some(next) {
            report.add_violation(
                Rule::Acknowledged,
                append.stream,
                format!(
                    "operation {}: {} records were acknowledged as {first} to {next}",
                    attempt.op,
                    append.len()
                ),
            );
        }
        for (offset, record) in (first..).zip(append.records) {
            let offsets = log.offsets_of(*record);
            if !offsets.is_empty() && !offsets.contains(&offset) {
                report.counts.reordered += 1;
                report.add_violation(
                    Rule::Acknowledged,
                    append.stream,
                    format!("record {record} was acknowledged at {offset} and is at {offsets:?}"),
                );
            }
        }
    }
}

/// C3: each record in the log was sent, was not definitely refused, and appears once.
fn check_no_extra_records(
    stream: &str,
    log: &FinalLog,
    operations: &OperationIndex<'_>,
    report: &mut Report,
) {
    for (offset, record) in (0_u64..).zip(&log.records) {
        let detail = match operations.find_append(*record) {
            None => format!("record {record} at {offset} was never sent"),
            Some(append) if append.stream != stream => {
                format!(
                    "record {record} at {offset} was sent to stream {}",
                    append.stream
                )
            }
            Some(append) if append.is_refused() => {
                format!("record {record} at {offset} was refused")
            }
            Some(_) => {
                let offsets = log.offsets_of(*record);
                if offsets.first() != Some(&offset) {
                    report.counts.duplicated += 1;
                    let detail = format!("record {record} is at {offsets:?}");
                    report.add_violation(Rule::NoExtraRecords, stream, detail);
                }
                continue;
            }
        };
        report.counts.phantom += 1;
        report.add_violation(Rule::NoExtraRecords, stream, detail);
    }
}

/// C5: the records of an append are contiguous and in order, or none of them is in the log.
fn check_contiguous(append: &AppendGroup<'_>, log: &FinalLog, report: &mut Report) {
    let found = append
        .records
        .iter()
        .filter_map(|record| log.offsets_of(*record).first());
    let Some(first) = found.min() else { return };
    let actual = log.slice(*first, append.records.len());
    if actual != append.records {
        report.add_violation(
            Rule::Batch,
            append.stream,
            format!(
                "expected {:?} at offset {first}, found {actual:?}",
                append.records
            ),
        );
    }
}

/// C4: every read returns a slice of the final log, and no record is read before it is sent.
pub(super) fn check_reads(
    operations: &OperationIndex<'_>,
    logs: &FinalLogs<'_>,
    report: &mut Report,
) {
    for operation in &operations.all {
        check_read(operation, operations, logs, report);
    }
    report.counts.sealed_chunks = newest_chunk_counts(operations);
}

fn check_read(
    operation: &Operation<'_>,
    operations: &OperationIndex<'_>,
    logs: &FinalLogs<'_>,
    report: &mut Report,
) {
    let (
        Invocation::Read { stream, from, .. },
        Completion::Ok(OperationResult::Read { pieces, caught_up }),
    ) = (operation.call, operation.end)
    else {
        return;
    };
    let mut expected_next = *from;
    for piece in pieces {
        if piece.first != expected_next {
            report.add_violation(
                Rule::Prefix,
                stream,
                format!(
                    "operation {}: expected offset {expected_next}, got {}",
                    operation.op, piece.first
                ),
            );
        }
        expected_next = piece.first.saturating_add(piece.records.len() as u64);
        report.counts.read += piece.records.len() as u64;
        let actual = logs
            .get(stream)
            .map_or(&[][..], |log| log.slice(piece.first, piece.records.len()));
        if actual != piece.records {
            let same = actual
                .iter()
                .zip(&piece.records)
                .take_while(|(a, b)| a == b)
                .count() as u64;
            report.add_violation(
                Rule::Prefix,
                stream,
                format!(
                    "operation {}: read diverges from the final log at offset {}",
                    operation.op,
                    piece.first.saturating_add(same)
                ),
            );
        }
        for record in &piece.records {
            let sent = operations
                .find_append(*record)
                .map_or(0, |append| append.first_invoked());
            if sent > operation.completed_at {
                report.add_violation(
                    Rule::Prefix,
                    stream,
                    format!(
                        "operation {}: record {record} was read before it was sent",
                        operation.op
                    ),
                );
            }
        }
    }
    if let Some(caught_up) = caught_up
        && *caught_up != expected_next
    {
        report.add_violation(
            Rule::Prefix,
            stream,
            format!(
                "operation {}: read ended at {expected_next} but reported {caught_up}",
                operation.op
            ),
        );
    }
}

/// Sums the most recent chunk count of each stream.
fn newest_chunk_counts(operations: &OperationIndex<'_>) -> u64 {
    let mut newest = BTreeMap::new();
    for operation in &operations.all {
        if let (Invocation::Chunks { stream }, Completion::Ok(OperationResult::Chunks { count })) =
            (operation.call, operation.end)
        {
            newest.insert(stream, *count);
        }
    }
    newest.values().sum()
}

/// The position of an operation in the linearization order of its stream.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LinearizationPoint {
    /// The stream's next offset after the operation.
    end: u64,
    /// Whether the operation only observed that offset. Observers sort after the append that
    /// produced the offset, and in any order among themselves.
    is_observer: bool,
}

/// An operation that took effect at `position`, between its invocation and its response.
struct PositionedOperation {
    op: u64,
    position: LinearizationPoint,
    invoked_at: usize,
    /// The line of the response, or `usize::MAX` if no response confirms the effect.
    responded_at: usize,
}

/// C6: appends, conditional appends and tail queries are linearizable.
///
/// The final log determines the order: an append is placed where its records end, and an operation
/// that observed a tail is placed after the append that ends there. It is therefore enough to check
/// that each position is possible, and that no operation is ordered before one that completed
/// before it was invoked. That takes one sort and one sweep.
pub(super) fn check_real_time(
    operations: &OperationIndex<'_>,
    logs: &FinalLogs<'_>,
    report: &mut Report,
) {
    let mut streams: BTreeMap<&str, Vec<PositionedOperation>> = BTreeMap::new();
    for append in &operations.appends {
        let Some(log) = logs.get(append.stream) else {
            continue;
        };
        if let Some(positioned) = position_of_append(append, log, report) {
            streams.entry(append.stream).or_default().push(positioned);
        }
    }
    for operation in &operations.all {
        let Some((stream, end)) = observed_tail(operation) else {
            continue;
        };
        let Some(log) = logs.get(stream) else {
            continue;
        };
        report.counts.tails_observed += 1;
        if let Some(wrong) = explain_impossible_tail(operation, end, log, operations) {
            let detail = format!("operation {} observed tail {end}, {wrong}", operation.op);
            report.add_violation(Rule::RealTime, stream, detail);
            continue;
        }
        streams
            .entry(stream)
            .or_default()
            .push(PositionedOperation {
                op: operation.op,
                position: LinearizationPoint {
                    end,
                    is_observer: true,
                },
                invoked_at: operation.invoked_at,
                responded_at: operation.completed_at,
            });
    }
    for (stream, positioned) in streams {
        check_order(stream, positioned, report);
    }
}

/// Positions an append that is in the log. Other rules report defects of the log itself.
fn position_of_append(
    append: &AppendGroup<'_>,
    log: &FinalLog,
    report: &mut Report,
) -> Option<PositionedOperation> {
    let first = *log.offsets_of(*append.records.first()?).first()?;
    if append.is_refused() {
        return None;
    }
    // The attempt that was not acknowledged as a duplicate wrote the records. Without such an
    // attempt, assume the earliest one that could have.
    let writer = append
        .acknowledgements()
        .find(|(_, _, _, duplicate)| !duplicate);
    let writer = writer.map(|(attempt, ..)| attempt.op);
    let can_have_written = |attempt: &&Operation<'_>| {
        !matches!(attempt.end, Completion::Fail { .. })
            && writer.is_none_or(|writer| writer == attempt.op)
            && expected_offset(attempt).is_none_or(|expected| expected == first)
    };
    let Some(attempt) = append.attempts.iter().find(can_have_written) else {
        let ops: Vec<u64> = append.attempts.iter().map(|attempt| attempt.op).collect();
        let detail = format!("operations {ops:?}: written at {first}, not at the expected offset");
        report.add_violation(Rule::RealTime, append.stream, detail);
        return None;
    };
    let responses = append
        .acknowledgements()
        .map(|(attempt, ..)| attempt.completed_at);
    Some(PositionedOperation {
        op: attempt.op,
        position: LinearizationPoint {
            end: first.saturating_add(append.len()),
            is_observer: false,
        },
        invoked_at: attempt.invoked_at,
        responded_at: responses.min().unwrap_or(usize::MAX),
    })
}

/// Returns the next offset that a conditional append expects.
fn expected_offset(operation: &Operation<'_>) -> Option<u64> {
    let Invocation::Append { expected, .. } = operation.call else {
        return None;
    };
    *expected
}

/// Returns the stream and tail that a tail query or a refused conditional append observed.
fn observed_tail<'h>(operation: &Operation<'h>) -> Option<(&'h str, u64)> {
    match (operation.call, operation.end) {
        (Invocation::Tail { stream, .. }, Completion::Ok(OperationResult::Tail { next })) => {
            Some((stream, *next))
        }
        (Invocation::Append { stream, .. }, Completion::Fail { next }) => Some((stream, next?)),
        _ => None,
    }
}

/// Explains why this tail could never have been observed. A tail of 0 is always possible.
fn explain_impossible_tail(
    operation: &Operation<'_>,
    end: u64,
    log: &FinalLog,
    operations: &OperationIndex<'_>,
) -> Option<&'static str> {
    if expected_offset(operation) == Some(end) {
        return Some("which it had expected");
    }
    match log.slice(end.checked_sub(1)?, 2) {
        [] => Some("beyond the final log"),
        [below, above] if operations.owner.get(below) == operations.owner.get(above) => {
            Some("in the middle of an append")
        }
        _ => None,
    }
}

/// Checks that no operation is ordered before one that completed before it was invoked.
fn check_order(stream: &str, mut positioned: Vec<PositionedOperation>, report: &mut Report) {
    positioned.sort_by_key(|one| one.invoked_at);
    let mut responded: Vec<&PositionedOperation> = positioned.iter().collect();
    responded.sort_by_key(|one| one.responded_at);
    let mut responded = responded.into_iter().peekable();
    let mut last: Option<&PositionedOperation> = None;
    for one in &positioned {
        while let Some(earlier) = responded.next_if(|earlier| earlier.responded_at < one.invoked_at)
        {
            if last.is_none_or(|last| last.position < earlier.position) {
                last = Some(earlier);
            }
        }
        if let Some(last) = last
            && one.position < last.position
        {
            let detail = format!(
                "{}, but before it was invoked {}",
                one.describe(),
                last.describe()
            );
            report.add_violation(Rule::RealTime, stream, detail);
        }
    }
}

impl PositionedOperation {
    fn describe(&self) -> String {
        let LinearizationPoint { end, is_observer } = self.position;
        let what = if is_observer {
            "observed tail"
        } else {
            "wrote up to"
        };
        format!("operation {} {what} {end}", self.op)
    }
}

/// The bounds on a stream's length that one operation of a session observed.
struct LengthObservation<'h> {
    operation: Operation<'h>,
    /// A lower bound on the length of the stream.
    length_min: u64,
    /// The tail that the response reports, if any. A new append is written at the tail, so its
    /// first offset must not be below anything observed earlier.
    end: Option<u64>,
}

/// C7: a session has monotonic reads and reads its own writes.
///
/// Each response sets a lower bound on the length of the stream. The bound applies only to
/// operations that the session invokes after that response arrived.
pub(super) fn check_sessions(operations: &OperationIndex<'_>, report: &mut Report) {
    let mut sessions: BTreeMap<(&str, u64, &str), Vec<LengthObservation<'_>>> = BTreeMap::new();
    for operation in &operations.all {
        let Completion::Ok(result) = operation.end else {
            continue;
        };
        let (Invocation::Append {
            stream, session, ..
        }
        | Invocation::Read {
            stream, session, ..
        }
        | Invocation::Tail { stream, session }) = operation.call
        else {
            continue;
        };
        if let Some((reach, end)) = observed_length(operation.call, result) {
            let observations = LengthObservation {
                operation: *operation,
                length_min: reach,
                end,
            };
            sessions
                .entry((operation.process, *session, stream))
                .or_default()
                .push(observations);
        }
    }
    for ((process, session, stream), observations) in sessions {
        check_session(process, session, stream, &observations, report);
    }
}

/// Returns a lower bound on the stream's length, and the tail if the response reports it.
fn observed_length(call: &Invocation, result: &OperationResult) -> Option<(u64, Option<u64>)> {
    match (call, result) {
        (
            Invocation::Append { .. },
            OperationResult::Appended {
                first,
                next,
                duplicate,
            },
        ) => {
            // A duplicate reports an old offset, not the current tail.
            let end = if *duplicate { None } else { *first };
            Some(((*next)?, end))
        }
        (Invocation::Read { from, .. }, OperationResult::Read { pieces, caught_up }) => {
            let ends = pieces
                .iter()
                .map(|piece| piece.first.saturating_add(piece.records.len() as u64));
            let reach = ends.max().unwrap_or(*from);
            Some((caught_up.map_or(reach, |end| end.max(reach)), *caught_up))
        }
        (Invocation::Tail { .. }, OperationResult::Tail { next }) => Some((*next, Some(*next))),
        _ => None,
    }
}

fn check_session(
    process: &str,
    session: u64,
    stream: &str,
    observations: &[LengthObservation<'_>],
    report: &mut Report,
) {
    // `observations` is in invocation order, and `ended` supplies the bounds that apply by then.
    let mut ended: Vec<&LengthObservation<'_>> = observations.iter().collect();
    ended.sort_by_key(|observations| observations.operation.completed_at);
    let mut ended = ended.into_iter().peekable();
    let mut bound = 0;
    for LengthObservation { operation, end, .. } in observations {
        while let Some(earlier) = ended.next_if(|e| e.operation.completed_at < operation.invoked_at)
        {
            bound = bound.max(earlier.length_min);
        }
        if let Some(end) = end
            && *end < bound
        {
            report.add_violation(
                Rule::Session,
                stream,
                format!(
                    "{process}, session {session}: operation {} observed tail {end} after the \
                     session had observed {bound}",
                    operation.op
                ),
            );
        }
    }
}

/// An append of one producer that is in the log.
struct WrittenAppend<'a, 'h> {
    append: &'a AppendGroup<'h>,
    sequence: u64,
    first: u64,
    /// The instances of all attempts. The oldest one may have written the append.
    instances: BTreeSet<u32>,
}

/// C8: a producer writes each sequence once and in order, and older instances are fenced.
pub(super) fn check_producers(
    operations: &OperationIndex<'_>,
    logs: &FinalLogs<'_>,
    report: &mut Report,
) {
    let mut producers: BTreeMap<(&str, u64), Vec<&AppendGroup<'_>>> = BTreeMap::new();
    for append in &operations.appends {
        check_retry_offsets(append, report);
        let mut named: BTreeSet<(u64, u64)> = BTreeSet::new();
        for producer in append.attempts.iter().filter_map(producer_of) {
            named.insert((producer.id, producer.sequence));
        }
        if named.len() > 1 {
            let detail = format!("invalid history: one append was sent as {named:?}");
            report.add_violation(Rule::Producer, append.stream, detail);
            continue;
        }
        for (id, _) in &named {
            producers
                .entry((append.stream, *id))
                .or_default()
                .push(append);
        }
    }
    for ((stream, id), appends) in producers {
        if let Some(log) = logs.get(stream) {
            check_sequence_order(stream, id, &appends, log, report);
        }
    }
    check_fencing(operations, report);
}

fn producer_of(operation: &Operation<'_>) -> Option<Producer> {
    let Invocation::Append { producer, .. } = operation.call else {
        return None;
    };
    *producer
}

/// Checks that a retry returns the offsets of the first attempt.
fn check_retry_offsets(append: &AppendGroup<'_>, report: &mut Report) {
    let offsets: BTreeSet<u64> = append
        .acknowledgements()
        .filter_map(|(_, first, _, _)| first)
        .collect();
    if offsets.len() > 1 {
        report.add_violation(
            Rule::Producer,
            append.stream,
            format!(
                "record {:?} was acknowledged at {offsets:?}",
                append.records.first()
            ),
        );
    }
}

/// Checks that sequence, offset and instance order agree, with no gap below an acknowledged append.
fn check_sequence_order(
    stream: &str,
    id: u64,
    appends: &[&AppendGroup<'_>],
    log: &FinalLog,
    report: &mut Report,
) {
    let mut written: Vec<WrittenAppend<'_, '_>> = appends
        .iter()
        .filter_map(|append| {
            let first = *log.offsets_of(*append.records.first()?).first()?;
            let producers = append.attempts.iter().filter_map(producer_of);
            let instances: BTreeSet<u32> = producers
                .clone()
                .map(|producer| producer.instance)
                .collect();
            let sequence = producers.map(|producer| producer.sequence).min()?;
            Some(WrittenAppend {
                append,
                sequence,
                first,
                instances,
            })
        })
        .collect();
    written.sort_by_key(|written| written.sequence);
    // Only gaps below an acknowledged append count, because any later append may be lost.
    let acknowledged = written
        .iter()
        .rposition(|written| written.append.is_acknowledged());
    let mut before: Option<&WrittenAppend<'_, '_>> = None;
    let mut expected_next = 0;
    let mut min_instance = 0;
    for (position, now) in written.iter().enumerate() {
        if now.sequence != expected_next && Some(position) <= acknowledged {
            report.add_violation(
                Rule::Producer,
                stream,
                format!(
                    "producer {id}: expected sequence {expected_next}, found {}",
                    now.sequence
                ),
            );
        }
        if let Some(before) = before
            && before.first >= now.first
        {
            report.add_violation(
                Rule::Producer,
                stream,
                format!(
                    "producer {id}: sequence {} is at offset {} and {} is at {}",
                    before.sequence, before.first, now.sequence, now.first
                ),
            );
        }
        let newest = now.instances.last().copied().unwrap_or(0);
        if newest < min_instance {
            report.add_violation(
                Rule::Producer,
                stream,
                format!(
                    "producer {id}: sequence {} of instance {newest} follows instance {min_instance}",
                    now.sequence
                ),
            );
        }
        min_instance = min_instance.max(now.instances.first().copied().unwrap_or(0));
        expected_next = now.sequence.saturating_add(now.append.len());
        before = Some(now);
    }
}

/// Checks that an append sent with an old instance is not written once a newer one is acknowledged.
fn check_fencing(operations: &OperationIndex<'_>, report: &mut Report) {
    // An instance is known once its `InitProducer` or its first append has completed.
    let mut known: BTreeMap<(u64, u32), usize> = BTreeMap::new();
    for operation in &operations.all {
        let Completion::Ok(result) = operation.end else {
            continue;
        };
        let instance = match (operation.call, result) {
            (
                Invocation::InitProducer { .. },
                OperationResult::InitProducer { id, instance, .. },
            ) => (*id, *instance),
            _ => match producer_of(operation) {
                Some(producer) => (producer.id, producer.instance),
                None => continue,
            },
        };
        let since = known.entry(instance).or_insert(usize::MAX);
        *since = operation.completed_at.min(*since);
    }
    // Replace each entry with the earliest line at which this or any newer instance was known.
    let mut newest: Option<(u64, usize)> = None;
    for ((id, _), since) in known.iter_mut().rev() {
        if let Some((newer, earliest)) = newest
            && newer == *id
        {
            *since = earliest.min(*since);
        }
        newest = Some((*id, *since));
    }
    for append in &operations.appends {
        for (attempt, _, _, duplicate) in append.acknowledgements() {
            let Some(producer) = producer_of(attempt) else {
                continue;
            };
            let newer =
                (producer.id, producer.instance.saturating_add(1))..=(producer.id, u32::MAX);
            let Some((_, since)) = known.range(newer).next() else {
                continue;
            };
            if !duplicate && *since < attempt.invoked_at {
                report.add_violation(
                    Rule::Producer,
                    append.stream,
                    format!(
                        "producer {}: operation {} of instance {} was written after a newer instance \
                         was known",
                        producer.id, attempt.op, producer.instance
                    ),
                );
            }
        }
    }
}

/// C9: the pushes that an application accepted follow each other without gaps or repeats.
///
/// An accepted push without a base starts a new chain, because the application had no position.
///
/// Pushes are checked in the order of their acceptance. A slow application may still be processing
/// a push that the pusher has abandoned and repeated.
pub(super) fn check_pushes(
    operations: &OperationIndex<'_>,
    logs: &FinalLogs<'_>,
    report: &mut Report,
) {
    // This map holds the position that each application stored last.
    let mut stored: BTreeMap<(&str, &str, &str), u64> = BTreeMap::new();
    let mut ended: Vec<_> = operations.all.iter().collect();
    ended.sort_by_key(|operation| operation.completed_at);
    for operation in ended {
        let (
            Invocation::Push {
                subscription,
                stream,
                base,
                next,
                records,
            },
            Completion::Ok(OperationResult::Accepted { next: accepted }),
        ) = (operation.call, operation.end)
        else {
            continue;
        };
        report.counts.pushed += records.len() as u64;
        let application = (operation.process, subscription.as_str(), stream.as_str());
        let before = stored.insert(application, *accepted);
        let start = base.unwrap_or(*next);
        let op = operation.op;
        if base.is_some() && before != *base {
            let detail = format!("operation {op}: base {base:?} was accepted at {before:?}");
            report.add_violation(Rule::Push, stream, detail);
        }
        if start.checked_add(records.len() as u64) != Some(*next) {
            let detail = format!(
                "operation {op}: {} records for {start} to {next}",
                records.len()
            );
            report.add_violation(Rule::Push, stream, detail);
        }
        if *accepted < start || *accepted > *next {
            let detail =
                format!("operation {op}: accepted offset {accepted} is outside {start} to {next}");
            report.add_violation(Rule::Push, stream, detail);
        }
        if logs
            .get(stream)
            .map_or(&[][..], |log| log.slice(start, records.len()))
            != records
        {
            let detail = format!("operation {op}: records pushed at {start} are not in the log");
            report.add_violation(Rule::Push, stream, detail);
        }
    }
}

/// C10: an application has stored exactly the log up to its position, each record once.
pub(super) fn check_effects(
    operations: &OperationIndex<'_>,
    logs: &FinalLogs<'_>,
    report: &mut Report,
) {
    let none = FinalLog::default();
    for operation in &operations.all {
        let (
            Invocation::Effects {
                application,
                stream,
                complete,
            },
            Completion::Ok(OperationResult::Effects { rows, position }),
        ) = (operation.call, operation.end)
        else {
            continue;
        };
        let log = logs.get(stream).unwrap_or(&none);
        if *complete {
            report.counts.effects += rows.len() as u64;
        }
        check_table(application, stream, log, rows, *position, report);
        if *complete && *position != Some(log.len()) {
            let detail = format!(
                "{application} finished at {position:?}, but the log ends at {}",
                log.len()
            );
            report.add_violation(Rule::Effects, stream, detail);
        }
    }
}

/// Compares the table with the log up to the stored position.
fn check_table(
    application: &str,
    stream: &str,
    log: &FinalLog,
    rows: &[(u64, u64)],
    position: Option<u64>,
    report: &mut Report,
) {
    let position = position.unwrap_or(0);
    if position > log.len() {
        let detail = format!(
            "{application} stored {position}, the log ends at {}",
            log.len()
        );
        report.add_violation(Rule::Effects, stream, detail);
    }
    let mut records = BTreeSet::new();
    for (offset, record) in rows {
        if !records.insert(*record) {
            report.counts.effects_duplicated += 1;
            let detail = format!("{application} has record {record} twice, again at {offset}");
            report.add_violation(Rule::Effects, stream, detail);
        } else if log.slice(*offset, 1) != [*record] {
            report.counts.effects_reordered += 1;
            let offsets = log.offsets_of(*record);
            let detail =
                format!("{application} has record {record} at {offset}, the log at {offsets:?}");
            report.add_violation(Rule::Effects, stream, detail);
        }
        if *offset >= position {
            let detail = format!("{application} has a row at {offset} and stored {position}");
            report.add_violation(Rule::Effects, stream, detail);
        }
    }
    let expected_next = log.slice(0, usize::try_from(position).unwrap_or(usize::MAX));
    for (offset, record) in (0_u64..).zip(expected_next) {
        if !records.contains(record) {
            report.counts.effects_lost += 1;
            let detail = format!("{application} lacks record {record} of offset {offset}");
            report.add_violation(Rule::Effects, stream, detail);
        }
    }
}
