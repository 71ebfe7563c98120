use std::collections::{BTreeMap, BTreeSet};

use super::operations::{Append, End, FinalLog, FinalLogs, Operation, Operations};
use super::report::{Report, Rule};
use crate::history::{Call, Outcome, Producer};

/// C2, C3 and C5: what was appended against what is in the log.
pub(super) fn check_appends(
    operations: &Operations<'_>,
    logs: &FinalLogs<'_>,
    report: &mut Report,
) {
    for append in &operations.appends {
        let Some(log) = logs.of(append.stream) else { continue };
        count(append, log, report);
        acknowledged(append, log, report);
        together(append, log, report);
    }
    for (stream, log) in &logs.0 {
        not_more(stream, log, operations, report);
    }
}

fn count(append: &Append<'_>, log: &FinalLog, report: &mut Report) {
    let counts = &mut report.counts;
    if append.attempts.len() > 1 {
        counts.retried += append.len();
    }
    if append.acknowledged() {
        counts.acknowledged += append.len();
    } else if append.refused() {
        counts.refused += append.len();
    } else {
        for record in append.records {
            if log.places_of(*record).is_empty() {
                counts.unknown_not_found += 1;
            } else {
                counts.unknown_found += 1;
            }
        }
    }
}

/// C2. Each acknowledged append is in the log exactly once, at its acknowledged offset.
/// Copies are found by [`not_more`].
fn acknowledged(append: &Append<'_>, log: &FinalLog, report: &mut Report) {
    if !append.acknowledged() {
        return;
    }
    for record in append.records {
        if log.places_of(*record).is_empty() {
            report.counts.lost += 1;
            let place = append.acknowledgements().find_map(|(_, first, _, _)| first);
            report.violate(
                Rule::Acknowledged,
                append.stream,
                format!(
                    "record {record} is lost: acknowledged from offset {place:?} on, the log ends \
                     at {}",
                    log.len()
                ),
            );
        }
    }
    for (attempt, first, next, duplicate) in append.acknowledgements() {
        let (Some(first), Some(next)) = (first, next) else {
            if !duplicate || first.is_some() || next.is_some() {
                let detail = format!("operation {}: an offset is missing", attempt.op);
                report.violate(Rule::Acknowledged, append.stream, detail);
            }
            continue;
        };
        if first.checked_add(append.len()) != Some(next) {
            report.violate(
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
            let places = log.places_of(*record);
            if !places.is_empty() && !places.contains(&offset) {
                report.counts.reordered += 1;
                report.violate(
                    Rule::Acknowledged,
                    append.stream,
                    format!("record {record} was acknowledged at {offset} and is at {places:?}"),
                );
            }
        }
    }
}

/// C3. Each record of the log was asked for, was not refused for certain, and is there once.
fn not_more(stream: &str, log: &FinalLog, operations: &Operations<'_>, report: &mut Report) {
    for (offset, record) in (0_u64..).zip(&log.records) {
        let detail = match operations.owner_of(*record) {
            None => format!("record {record} at {offset} was never sent"),
            Some(append) if append.stream != stream => {
                format!("record {record} at {offset} was sent to stream {}", append.stream)
            }
            Some(append) if append.refused() => {
                format!("record {record} at {offset} was refused for certain")
            }
            Some(_) => {
                let places = log.places_of(*record);
                if places.first() != Some(&offset) {
                    report.counts.duplicated += 1;
                    let detail = format!("record {record} is at {places:?}");
                    report.violate(Rule::NotMore, stream, detail);
                }
                continue;
            }
        };
        report.counts.invented += 1;
        report.violate(Rule::NotMore, stream, detail);
    }
}

/// C5. The records of one append stand together in their order, or none is there.
fn together(append: &Append<'_>, log: &FinalLog, report: &mut Report) {
    let found = append.records.iter().filter_map(|record| log.places_of(*record).first());
    let Some(first) = found.min() else { return };
    let there = log.cut(*first, append.records.len());
    if there != append.records {
        report.violate(
            Rule::Batch,
            append.stream,
            format!("from offset {first} on stand {there:?} in place of {:?}", append.records),
        );
    }
}

/// C4: every read ever made is a cut of the final log, and nothing is read before it is sent.
pub(super) fn check_reads(operations: &Operations<'_>, logs: &FinalLogs<'_>, report: &mut Report) {
    for operation in &operations.all {
        read(operation, operations, logs, report);
    }
    report.counts.sealed_chunks = newest_chunk_counts(operations);
}

fn read(
    operation: &Operation<'_>,
    operations: &Operations<'_>,
    logs: &FinalLogs<'_>,
    report: &mut Report,
) {
    let (Call::Read { stream, from, .. }, End::Ok(Outcome::Read { pieces, caught_up })) =
        (operation.call, operation.end)
    else {
        return;
    };
    let mut due = *from;
    for piece in pieces {
        if piece.first != due {
            report.violate(
                Rule::Prefix,
                stream,
                format!("operation {}: offset {due} was due, {} came", operation.op, piece.first),
            );
        }
        due = piece.first.saturating_add(piece.records.len() as u64);
        report.counts.read += piece.records.len() as u64;
        let there =
            logs.of(stream).map_or(&[][..], |log| log.cut(piece.first, piece.records.len()));
        if there != piece.records {
            let same = there.iter().zip(&piece.records).take_while(|(a, b)| a == b).count() as u64;
            report.violate(
                Rule::Prefix,
                stream,
                format!(
                    "operation {}: what was read from offset {} on is not in the final log",
                    operation.op,
                    piece.first.saturating_add(same)
                ),
            );
        }
        for record in &piece.records {
            let sent = operations.owner_of(*record).map_or(0, |append| append.first_invoked());
            if sent > operation.ended {
                report.violate(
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
        && *caught_up != due
    {
        report.violate(
            Rule::Prefix,
            stream,
            format!("operation {}: the read ended at {due} and said {caught_up}", operation.op),
        );
    }
}

/// The last count of each stream, summed.
fn newest_chunk_counts(operations: &Operations<'_>) -> u64 {
    let mut newest = BTreeMap::new();
    for operation in &operations.all {
        if let (Call::Chunks { stream }, End::Ok(Outcome::Chunks { count })) =
            (operation.call, operation.end)
        {
            newest.insert(stream, *count);
        }
    }
    newest.values().sum()
}

/// Where an operation stands in the order of its stream.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    /// Where the stream ends then.
    end: u64,
    /// It was only told that end. Behind the append that made it; among themselves in any order.
    is_told: bool,
}

/// An operation that took effect at its place, some time between two lines.
struct Placed {
    op: u64,
    place: Place,
    asked: usize,
    /// `usize::MAX` if no answer tells that it has taken effect.
    answered: usize,
}

/// C6: appends, conditional appends and questions for the end are linearizable.
///
/// They behave as if they were done one at a time, each between its request and its answer. The
/// final log tells in which order: an append stands where its records end, and whoever was told an
/// end stands behind the append that ends there. So it is enough that each place is possible, and
/// that nothing stands before what was answered before it was asked: one sort and one sweep.
pub(super) fn check_real_time(
    operations: &Operations<'_>,
    logs: &FinalLogs<'_>,
    report: &mut Report,
) {
    let mut streams: BTreeMap<&str, Vec<Placed>> = BTreeMap::new();
    for append in &operations.appends {
        let Some(log) = logs.of(append.stream) else { continue };
        if let Some(placed) = written(append, log, report) {
            streams.entry(append.stream).or_default().push(placed);
        }
    }
    for operation in &operations.all {
        let Some((stream, end)) = told(operation) else { continue };
        let Some(log) = logs.of(stream) else { continue };
        report.counts.ends_told += 1;
        if let Some(wrong) = impossible(operation, end, log, operations) {
            let detail = format!("operation {} was told an end of {end}, {wrong}", operation.op);
            report.violate(Rule::RealTime, stream, detail);
            continue;
        }
        streams.entry(stream).or_default().push(Placed {
            op: operation.op,
            place: Place { end, is_told: true },
            asked: operation.invoked,
            answered: operation.ended,
        });
    }
    for (stream, placed) in streams {
        check_order(stream, placed, report);
    }
}

/// The place of an append that is in the log. What is wrong with the log itself, others tell.
fn written(append: &Append<'_>, log: &FinalLog, report: &mut Report) -> Option<Placed> {
    let first = *log.places_of(*append.records.first()?).first()?;
    if append.refused() {
        return None;
    }
    // The attempt that was told so has written it; else the first one that can have.
    let writer = append.acknowledgements().find(|(_, _, _, duplicate)| !duplicate);
    let writer = writer.map(|(attempt, ..)| attempt.op);
    let can_have_written = |attempt: &&Operation<'_>| {
        !matches!(attempt.end, End::Fail { .. })
            && writer.is_none_or(|writer| writer == attempt.op)
            && expected(attempt).is_none_or(|expected| expected == first)
    };
    let Some(attempt) = append.attempts.iter().find(can_have_written) else {
        let ops: Vec<u64> = append.attempts.iter().map(|attempt| attempt.op).collect();
        let detail = format!("operations {ops:?}: written at {first}, where it was not expected");
        report.violate(Rule::RealTime, append.stream, detail);
        return None;
    };
    let answers = append.acknowledgements().map(|(attempt, ..)| attempt.ended);
    Some(Placed {
        op: attempt.op,
        place: Place { end: first.saturating_add(append.len()), is_told: false },
        asked: attempt.invoked,
        answered: answers.min().unwrap_or(usize::MAX),
    })
}

/// Where the stream must end for this append.
fn expected(operation: &Operation<'_>) -> Option<u64> {
    let Call::Append { expected, .. } = operation.call else { return None };
    *expected
}

/// The stream whose end an operation was told, because it had asked or was refused for it.
fn told<'h>(operation: &Operation<'h>) -> Option<(&'h str, u64)> {
    match (operation.call, operation.end) {
        (Call::Tail { stream, .. }, End::Ok(Outcome::Tail { next })) => Some((stream, *next)),
        (Call::Append { stream, .. }, End::Fail { next }) => Some((stream, next?)),
        _ => None,
    }
}

/// Why this end can never have been told, whenever it was asked. An end of 0 always can.
fn impossible(
    operation: &Operation<'_>,
    end: u64,
    log: &FinalLog,
    operations: &Operations<'_>,
) -> Option<&'static str> {
    if expected(operation) == Some(end) {
        return Some("which it had expected");
    }
    match log.cut(end.checked_sub(1)?, 2) {
        [] => Some("beyond the final log"),
        [below, above] if operations.owner.get(below) == operations.owner.get(above) => {
            Some("in the middle of an append")
        }
        _ => None,
    }
}

/// Nothing stands before what was answered before it was asked.
fn check_order(stream: &str, mut placed: Vec<Placed>, report: &mut Report) {
    placed.sort_by_key(|one| one.asked);
    let mut answered: Vec<&Placed> = placed.iter().collect();
    answered.sort_by_key(|one| one.answered);
    let mut answered = answered.into_iter().peekable();
    let mut last: Option<&Placed> = None;
    for one in &placed {
        while let Some(earlier) = answered.next_if(|earlier| earlier.answered < one.asked) {
            if last.is_none_or(|last| last.place < earlier.place) {
                last = Some(earlier);
            }
        }
        if let Some(last) = last
            && one.place < last.place
        {
            let detail = format!("{}; before that was asked, {}", one.deed(), last.deed());
            report.violate(Rule::RealTime, stream, detail);
        }
    }
}

impl Placed {
    fn deed(&self) -> String {
        let Place { end, is_told } = self.place;
        let what = if is_told { "was told an end of" } else { "wrote up to" };
        format!("operation {} {what} {end}", self.op)
    }
}

/// One observation of a session: when it was asked, when it came, how far the stream reached.
struct Seen<'h> {
    operation: Operation<'h>,
    /// The stream reaches at least this far.
    reach: u64,
    /// Where the answer says that the stream ends or ended, if it says so. A new append is put at
    /// the end, so it must lie at or above all that was seen.
    end: Option<u64>,
}

/// C7: a session never goes back, and it sees its own appends.
///
/// Every answer that a session gets puts a bound under all that it asks afterwards: the stream
/// reaches at least that far. Only what was asked after the answer came is bound by it.
pub(super) fn check_sessions(operations: &Operations<'_>, report: &mut Report) {
    let mut sessions: BTreeMap<(&str, u64, &str), Vec<Seen<'_>>> = BTreeMap::new();
    for operation in &operations.all {
        let End::Ok(result) = operation.end else { continue };
        let (Call::Append { stream, session, .. }
        | Call::Read { stream, session, .. }
        | Call::Tail { stream, session }) = operation.call
        else {
            continue;
        };
        if let Some((reach, end)) = observed(operation.call, result) {
            let seen = Seen { operation: *operation, reach, end };
            sessions.entry((operation.process, *session, stream)).or_default().push(seen);
        }
    }
    for ((process, session, stream), seen) in sessions {
        check_one(process, session, stream, &seen, report);
    }
}

/// How far the stream reaches, and its end where the answer names it.
fn observed(call: &Call, result: &Outcome) -> Option<(u64, Option<u64>)> {
    match (call, result) {
        (Call::Append { .. }, Outcome::Appended { first, next, duplicate }) => {
            // A duplicate tells of an end of long ago.
            let end = if *duplicate { None } else { *first };
            Some(((*next)?, end))
        }
        (Call::Read { from, .. }, Outcome::Read { pieces, caught_up }) => {
            let came =
                pieces.iter().map(|piece| piece.first.saturating_add(piece.records.len() as u64));
            let reach = came.max().unwrap_or(*from);
            Some((caught_up.map_or(reach, |end| end.max(reach)), *caught_up))
        }
        (Call::Tail { .. }, Outcome::Tail { next }) => Some((*next, Some(*next))),
        _ => None,
    }
}

fn check_one(process: &str, session: u64, stream: &str, seen: &[Seen<'_>], report: &mut Report) {
    // One sweep: `seen` is in the order of the begins; `ended` gives the bounds that hold by then.
    let mut ended: Vec<&Seen<'_>> = seen.iter().collect();
    ended.sort_by_key(|seen| seen.operation.ended);
    let mut ended = ended.into_iter().peekable();
    let mut bound = 0;
    for Seen { operation, end, .. } in seen {
        while let Some(earlier) = ended.next_if(|e| e.operation.ended < operation.invoked) {
            bound = bound.max(earlier.reach);
        }
        if let Some(end) = end
            && *end < bound
        {
            report.violate(
                Rule::Session,
                stream,
                format!(
                    "{process}, session {session}: operation {} met an end of {end} after {bound} \
                     had been seen",
                    operation.op
                ),
            );
        }
    }
}

/// An append of one producer that is in the log.
struct Written<'a, 'h> {
    append: &'a Append<'h>,
    sequence: u64,
    first: u64,
    /// Of the attempts; the smallest may have written it.
    epochs: BTreeSet<u32>,
}

/// C8: a producer writes each sequence once, in order, and an older epoch writes no more.
pub(super) fn check_producers(
    operations: &Operations<'_>,
    logs: &FinalLogs<'_>,
    report: &mut Report,
) {
    let mut producers: BTreeMap<(&str, u64), Vec<&Append<'_>>> = BTreeMap::new();
    for append in &operations.appends {
        same_offsets(append, report);
        let mut named: BTreeSet<(u64, u64)> = BTreeSet::new();
        for producer in append.attempts.iter().filter_map(producer_of) {
            named.insert((producer.id, producer.sequence));
        }
        if named.len() > 1 {
            let detail = format!("one append was sent as {named:?}: the history is not usable");
            report.violate(Rule::Producer, append.stream, detail);
            continue;
        }
        for (id, _) in &named {
            producers.entry((append.stream, *id)).or_default().push(append);
        }
    }
    for ((stream, id), appends) in producers {
        if let Some(log) = logs.of(stream) {
            in_order(stream, id, &appends, log, report);
        }
    }
    fenced(operations, report);
}

fn producer_of(operation: &Operation<'_>) -> Option<Producer> {
    let Call::Append { producer, .. } = operation.call else { return None };
    *producer
}

/// A retry returns the offsets of the first try.
fn same_offsets(append: &Append<'_>, report: &mut Report) {
    let offsets: BTreeSet<u64> =
        append.acknowledgements().filter_map(|(_, first, _, _)| first).collect();
    if offsets.len() > 1 {
        report.violate(
            Rule::Producer,
            append.stream,
            format!("record {:?} was acknowledged at {offsets:?}", append.records.first()),
        );
    }
}

/// Sequence order is offset order and epoch order, and below what was acknowledged nothing lacks.
fn in_order(stream: &str, id: u64, appends: &[&Append<'_>], log: &FinalLog, report: &mut Report) {
    let mut written: Vec<Written<'_, '_>> = appends
        .iter()
        .filter_map(|append| {
            let first = *log.places_of(*append.records.first()?).first()?;
            let producers = append.attempts.iter().filter_map(producer_of);
            let epochs: BTreeSet<u32> = producers.clone().map(|producer| producer.epoch).collect();
            let sequence = producers.map(|producer| producer.sequence).min()?;
            Some(Written { append, sequence, first, epochs })
        })
        .collect();
    written.sort_by_key(|written| written.sequence);
    // A gap counts only below an acknowledged append: what follows the last one may be cut anywhere.
    let acknowledged = written.iter().rposition(|written| written.append.acknowledged());
    let mut before: Option<&Written<'_, '_>> = None;
    let mut due = 0;
    let mut least_epoch = 0;
    for (place, now) in written.iter().enumerate() {
        if now.sequence != due && Some(place) <= acknowledged {
            report.violate(
                Rule::Producer,
                stream,
                format!("producer {id}: sequence {due} was due, {} is in the log", now.sequence),
            );
        }
        if let Some(before) = before
            && before.first >= now.first
        {
            report.violate(
                Rule::Producer,
                stream,
                format!(
                    "producer {id}: sequence {} is at offset {} and {} is at {}",
                    before.sequence, before.first, now.sequence, now.first
                ),
            );
        }
        let newest = now.epochs.last().copied().unwrap_or(0);
        if newest < least_epoch {
            report.violate(
                Rule::Producer,
                stream,
                format!(
                    "producer {id}: sequence {} of epoch {newest} follows epoch {least_epoch}",
                    now.sequence
                ),
            );
        }
        least_epoch = least_epoch.max(now.epochs.first().copied().unwrap_or(0));
        due = now.sequence.saturating_add(now.append.len());
        before = Some(now);
    }
}

/// What was sent in an older epoch after a newer one was acknowledged is never newly written.
fn fenced(operations: &Operations<'_>, report: &mut Report) {
    // When each epoch was first known: the end of its InitProducer or of its first append.
    let mut known: BTreeMap<(u64, u32), usize> = BTreeMap::new();
    for operation in &operations.all {
        let End::Ok(result) = operation.end else { continue };
        let epoch = match (operation.call, result) {
            (Call::InitProducer { .. }, Outcome::InitProducer { id, epoch, .. }) => (*id, *epoch),
            _ => match producer_of(operation) {
                Some(producer) => (producer.id, producer.epoch),
                None => continue,
            },
        };
        let since = known.entry(epoch).or_insert(usize::MAX);
        *since = operation.ended.min(*since);
    }
    // The earliest end of this or any newer epoch.
    let mut newest: Option<(u64, usize)> = None;
    for ((id, _), since) in known.iter_mut().rev() {
        if let Some((newer, least)) = newest
            && newer == *id
        {
            *since = least.min(*since);
        }
        newest = Some((*id, *since));
    }
    for append in &operations.appends {
        for (attempt, _, _, duplicate) in append.acknowledgements() {
            let Some(producer) = producer_of(attempt) else { continue };
            let newer = (producer.id, producer.epoch.saturating_add(1))..=(producer.id, u32::MAX);
            let Some((_, since)) = known.range(newer).next() else { continue };
            if !duplicate && *since < attempt.invoked {
                report.violate(
                    Rule::Producer,
                    append.stream,
                    format!(
                        "producer {}: operation {} of epoch {} was written after a newer epoch \
                         was known",
                        producer.id, attempt.op, producer.epoch
                    ),
                );
            }
        }
    }
}

/// C9: the pushes that an application accepted follow each other without gap or repeat.
///
/// A push without a base that is accepted begins a new chain: the application had no position.
///
/// They follow each other in the order in which they were accepted. A slow application may still work on
/// a push that the pusher has given up and repeated.
pub(super) fn check_pushes(operations: &Operations<'_>, logs: &FinalLogs<'_>, report: &mut Report) {
    // What each application stored last.
    let mut stored: BTreeMap<(&str, &str, &str), u64> = BTreeMap::new();
    let mut ended: Vec<_> = operations.all.iter().collect();
    ended.sort_by_key(|operation| operation.ended);
    for operation in ended {
        let (
            Call::Push { subscription, stream, base, next, records },
            End::Ok(Outcome::Accepted { next: accepted }),
        ) = (operation.call, operation.end)
        else {
            continue;
        };
        report.counts.pushed += records.len() as u64;
        let application = (operation.process, subscription.as_str(), stream.as_str());
        let before = stored.insert(application, *accepted);
        let begin = base.unwrap_or(*next);
        let op = operation.op;
        if base.is_some() && before != *base {
            let detail = format!("operation {op}: base {base:?} was accepted at {before:?}");
            report.violate(Rule::Push, stream, detail);
        }
        if begin.checked_add(records.len() as u64) != Some(*next) {
            let detail = format!("operation {op}: {} records for {begin} to {next}", records.len());
            report.violate(Rule::Push, stream, detail);
        }
        if *accepted < begin || *accepted > *next {
            let detail = format!("operation {op}: {accepted} was accepted of {begin} to {next}");
            report.violate(Rule::Push, stream, detail);
        }
        if logs.of(stream).map_or(&[][..], |log| log.cut(begin, records.len())) != records {
            let detail = format!("operation {op}: what was pushed at {begin} is not in the log");
            report.violate(Rule::Push, stream, detail);
        }
    }
}

/// C10: what an application stored is the log up to its position, each record once.
pub(super) fn check_effects(
    operations: &Operations<'_>,
    logs: &FinalLogs<'_>,
    report: &mut Report,
) {
    let none = FinalLog::default();
    for operation in &operations.all {
        let (
            Call::Effects { application, stream, complete },
            End::Ok(Outcome::Effects { rows, position }),
        ) = (operation.call, operation.end)
        else {
            continue;
        };
        let log = logs.of(stream).unwrap_or(&none);
        if *complete {
            report.counts.effects += rows.len() as u64;
        }
        stored(application, stream, log, rows, *position, report);
        if *complete && *position != Some(log.len()) {
            let detail =
                format!("{application} is at {position:?} at the end, the log at {}", log.len());
            report.violate(Rule::Effects, stream, detail);
        }
    }
}

/// Compares the table with the log up to the stored position.
fn stored(
    application: &str,
    stream: &str,
    log: &FinalLog,
    rows: &[(u64, u64)],
    position: Option<u64>,
    report: &mut Report,
) {
    let position = position.unwrap_or(0);
    if position > log.len() {
        let detail = format!("{application} stored {position}, the log ends at {}", log.len());
        report.violate(Rule::Effects, stream, detail);
    }
    let mut records = BTreeSet::new();
    for (offset, record) in rows {
        if !records.insert(*record) {
            report.counts.effects_duplicated += 1;
            let detail = format!("{application} has record {record} twice, again at {offset}");
            report.violate(Rule::Effects, stream, detail);
        } else if log.cut(*offset, 1) != [*record] {
            report.counts.effects_reordered += 1;
            let places = log.places_of(*record);
            let detail =
                format!("{application} has record {record} at {offset}, it is at {places:?}");
            report.violate(Rule::Effects, stream, detail);
        }
        if *offset >= position {
            let detail = format!("{application} has a row at {offset} and stored {position}");
            report.violate(Rule::Effects, stream, detail);
        }
    }
    let due = log.cut(0, usize::try_from(position).unwrap_or(usize::MAX));
    for (offset, record) in (0_u64..).zip(due) {
        if !records.contains(record) {
            report.counts.effects_lost += 1;
            let detail = format!("{application} lacks record {record} of offset {offset}");
            report.violate(Rule::Effects, stream, detail);
        }
    }
}
