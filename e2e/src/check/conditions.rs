//! Checks appends with `unchanged_since` or a cursor on one stream, through any number of recoveries.
//!
//! A recovery takes records and cursors back, but a condition must also have held for the records
//! that it loses. This history is therefore divided into [`Epoch`]s, each with a complete read at its
//! start and at its end.
//!
//! The log determines the order of the records. Each move of a cursor stores a unique value, so the
//! stored value leads back through all moves that took effect, including those without records.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use pyramid_protocol::pb::v1::{CursorUpdate, Position};

use super::report::{Report, Rule};
use crate::history::record_key;

/// The contents of the stream while no append is on its way.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamContents {
    /// The record numbers from offset 0 on.
    pub log: Vec<u64>,
    /// The value of each cursor.
    pub cursors: BTreeMap<String, String>,
}

/// The history of the stream between two recoveries.
#[derive(Clone, Debug, Default)]
pub struct Epoch {
    pub number: u64,
    pub start: StreamContents,
    pub appends: Vec<Append>,
    pub end: StreamContents,
}

/// A request, and each time that it was sent.
#[derive(Clone, Debug, Default)]
pub struct Append {
    /// The record numbers, which determine the keys. No other append uses them.
    pub records: Vec<u64>,
    pub unchanged_since: Option<Position>,
    /// No other move has the same `next`. Only the moves of one cursor may set each of `others`.
    pub cursor: Option<CursorUpdate>,
    pub attempts: Vec<Attempt>,
}

/// One transmission of an append. Its times count the events of the history, so they have no ties.
#[derive(Clone, Debug)]
pub struct Attempt {
    pub sent_at: u64,
    /// The time of the outcome, or `u64::MAX` if there was none.
    pub ended_at: u64,
    pub outcome: Outcome,
}

/// How an attempt ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The append was acknowledged at this offset, which is the stream's end if it has no records.
    Appended(u64),
    /// It was refused with this offset in `wait_for`.
    KeyChanged(u64),
    /// It was refused with this stored value.
    WrongCursor(String),
    /// It was refused because a recovery has lost its position, or that is from another history.
    EpochChanged,
    /// It was refused without effect for another reason.
    Refused,
    Unknown,
}

impl Append {
    /// Returns the offset in each acknowledgement.
    fn acknowledgements(&self) -> impl Iterator<Item = u64> {
        self.attempts.iter().filter_map(|attempt| {
            let Outcome::Appended(offset) = attempt.outcome else {
                return None;
            };
            Some(offset)
        })
    }

    fn is_refused(&self) -> bool {
        !self
            .attempts
            .iter()
            .any(|it| matches!(it.outcome, Outcome::Appended(_) | Outcome::Unknown))
    }

    /// Returns the cursor update, unless it is only a check.
    fn cursor_move(&self) -> Option<&CursorUpdate> {
        self.cursor
            .as_ref()
            .filter(|update| update.next != update.base)
    }
}

/// Checks the epochs of a stream along one line of descent, oldest first.
#[must_use]
pub fn check(stream: &str, epochs: &[Epoch]) -> Report {
    let mut report = Report::default();
    for (index, epoch) in epochs.iter().enumerate() {
        let numbered = epoch.end.log.iter().copied().zip(0_u64..);
        let offsets = numbered.skip(epoch.start.log.len()).collect();
        let mut checker = EpochChecker {
            stream,
            epoch,
            offsets,
            report: &mut report,
        };
        checker.check_log();
        for append in &epoch.appends {
            checker.check_records(append);
            checker.check_condition(append, epochs);
        }
        checker.check_single_moves();
        for (name, moves) in checker.check_cursors(&epoch.end, false) {
            checker.check_responses(name, &moves);
        }
        if let Some(next) = epochs.get(index + 1) {
            checker.check_recovery(&next.start);
        }
    }
    report
}

/// A move of a cursor, with its append.
type CursorMove<'h> = (&'h Append, &'h CursorUpdate);

struct EpochChecker<'h, 'r> {
    stream: &'h str,
    epoch: &'h Epoch,
    /// The offset of each record that was written in this epoch.
    offsets: BTreeMap<u64, u64>,
    report: &'r mut Report,
}

impl<'h> EpochChecker<'h, '_> {
    fn violate(&mut self, rule: Rule, detail: &str) {
        let detail = format!("epoch {}: {detail}", self.epoch.number);
        self.report.add_violation(rule, self.stream, detail);
    }

    /// Returns the offset of an append's first record at the end of the epoch.
    fn offset_of(&self, append: &Append) -> Option<u64> {
        append
            .records
            .iter()
            .find_map(|number| self.offsets.get(number))
            .copied()
    }

    fn moves(&self) -> Vec<CursorMove<'h>> {
        let epoch = self.epoch;
        epoch
            .appends
            .iter()
            .filter_map(|append| Some((append, append.cursor_move()?)))
            .collect()
    }

    /// Checks that the epoch has only added records that were sent, and each of them once.
    fn check_log(&mut self) {
        let Epoch {
            start,
            appends,
            end,
            ..
        } = self.epoch;
        if !end.log.starts_with(&start.log) {
            self.violate(Rule::Complete, "the records of earlier epochs have changed");
        }
        let sent: BTreeSet<_> = appends.iter().flat_map(|append| &append.records).collect();
        let mut written = BTreeSet::new();
        for number in end.log.iter().skip(start.log.len()) {
            if !sent.contains(number) {
                self.violate(
                    Rule::NoExtraRecords,
                    &format!("record {number} was never sent"),
                );
            }
            if !written.insert(number) {
                self.violate(
                    Rule::Acknowledged,
                    &format!("record {number} was written twice"),
                );
            }
        }
    }

    /// Compares the outcomes of an append with its records in the log.
    fn check_records(&mut self, append: &Append) {
        if append.records.is_empty() {
            return;
        }
        let offset = self.offset_of(append);
        let count = append.records.len() as u64;
        if append
            .acknowledgements()
            .any(|acknowledged| Some(acknowledged) != offset)
        {
            self.violate(Rule::Acknowledged, &format!("{append:?} is at {offset:?}"));
        }
        let Some(offset) = offset else { return };
        if append
            .records
            .iter()
            .zip(offset..)
            .any(|(it, at)| self.offsets.get(it) != Some(&at))
        {
            self.violate(
                Rule::Batch,
                &format!("{append:?} is not contiguous from {offset}"),
            );
        }
        if append.is_refused() {
            self.violate(
                Rule::NoExtraRecords,
                &format!("the refused {append:?} is at {offset}"),
            );
        } else if append.acknowledgements().next().is_some() {
            self.report.counts.acknowledged += count;
        } else {
            self.report.counts.unknown_found += count;
        }
    }

    /// Checks `unchanged_since`. A needless refusal is allowed.
    fn check_condition(&mut self, append: &Append, epochs: &[Epoch]) {
        let Some(since) = append.unchanged_since else {
            return;
        };
        let epoch = self.epoch;
        for attempt in &append.attempts {
            if let Outcome::KeyChanged(wait_for) = attempt.outcome
                && (wait_for <= since.offset || wait_for > epoch.end.log.len() as u64)
            {
                self.violate(
                    Rule::Condition,
                    &format!("{append:?} must wait for {wait_for}"),
                );
            }
        }
        let Some(offset) = self.offset_of(append) else {
            return;
        };
        if since.epoch > epoch.number || epochs.iter().all(|it| it.number != since.epoch) {
            let detail = format!("{append:?} is written with a position of another history");
            self.violate(Rule::Condition, &detail);
        }
        let later = epochs
            .iter()
            .filter(|it| it.number > since.epoch && it.number <= epoch.number);
        let safe_offset = later
            .map(|it| it.start.log.len() as u64)
            .fold(offset, u64::min);
        if since.offset > safe_offset {
            let detail = format!("{append:?} is written with a position above {safe_offset}");
            self.violate(Rule::Condition, &detail);
        }
        let keys: BTreeSet<_> = append
            .records
            .iter()
            .map(|number| record_key(*number))
            .collect();
        let conflict = epoch
            .end
            .log
            .iter()
            .zip(0..offset)
            .find_map(|(number, at)| {
                (at >= since.offset && keys.contains(record_key(*number))).then_some(at)
            });
        if let Some(at) = conflict {
            let detail = format!("{append:?} is at {offset}, but record {at} has one of its keys");
            self.violate(Rule::Condition, &detail);
        }
    }

    /// Checks that no cursor was moved twice from one value, by two appends or by a resend.
    fn check_single_moves(&mut self) {
        let mut counts = BTreeMap::<_, usize>::new();
        for (append, update) in self.moves() {
            let is_written = self.offset_of(append).is_some();
            let count = append
                .acknowledgements()
                .count()
                .max(usize::from(is_written));
            *counts.entry((&update.name, &update.base)).or_default() += count;
        }
        for ((name, base), count) in counts.into_iter().filter(|(_, count)| *count > 1) {
            self.violate(
                Rule::Cursor,
                &format!("{name} was moved {count} times from {base:?}"),
            );
        }
    }

    /// Checks that a recovery has gone back to one moment, with both records and cursors.
    fn check_recovery(&mut self, recovered: &StreamContents) {
        if !self.epoch.end.log.starts_with(&recovered.log) {
            self.violate(
                Rule::Prefix,
                "the recovered records are not a prefix of the log",
            );
        }
        self.check_cursors(recovered, true);
    }

    /// Checks that exactly the moves that belong to the records of `contents` have produced its
    /// cursors. Returns these moves in their order, by cursor.
    fn check_cursors(
        &mut self,
        contents: &StreamContents,
        is_recovered: bool,
    ) -> BTreeMap<&'h str, Vec<CursorMove<'h>>> {
        let epoch = self.epoch;
        let end = contents.log.len() as u64;
        let when = if is_recovered {
            "after the recovery"
        } else {
            "in the end"
        };
        let updates = epoch
            .appends
            .iter()
            .filter_map(|append| append.cursor.as_ref());
        let names: BTreeSet<_> = updates.map(|update| update.name.as_str()).collect();
        let chains: BTreeMap<_, _> = names
            .into_iter()
            .map(|name| (name, self.chain(name, contents)))
            .collect();

        let mut expected = epoch.start.cursors.clone();
        let mut stored_values = BTreeSet::new();
        for (_, update) in chains.values().flatten() {
            expected.insert(update.name.clone(), update.next.clone());
            expected.extend(update.others.clone());
            stored_values.insert(update.next.clone());
        }
        if contents.cursors != expected {
            let detail = format!(
                "{when}, the cursors are {:?}, not {expected:?}",
                contents.cursors
            );
            self.violate(Rule::Cursor, &detail);
        }
        for (append, update) in self.moves() {
            let must_be_stored = if append.is_refused() {
                Some(false)
            } else if append.records.is_empty() {
                // A recovery may or may not keep the moves that follow its last record.
                let offset = append.acknowledgements().next();
                offset
                    .filter(|it| !is_recovered || *it != end)
                    .map(|it| it <= end)
            } else {
                Some(self.offset_of(append).is_some_and(|offset| offset < end))
            };
            let is_stored = stored_values.contains(&update.next);
            if must_be_stored == Some(!is_stored) {
                let verb = if is_stored { "includes" } else { "lacks" };
                let detail = format!("{when}, the log ends at {end}, and the cursor {verb}");
                self.violate(Rule::Cursor, &format!("{detail} {append:?}"));
            }
        }
        chains
    }

    /// Returns the moves of this epoch that lead to a cursor's value in `contents`, oldest first.
    fn chain(&self, name: &str, contents: &StreamContents) -> Vec<CursorMove<'h>> {
        let moves = self
            .moves()
            .into_iter()
            .filter(|(_, update)| update.name == name);
        let mut by_next: BTreeMap<_, _> = moves.map(|it| (it.1.next.clone(), it)).collect();
        let mut value = cursor_value(contents, name).to_owned();
        let mut chain = Vec::new();
        while let Some((append, update)) = by_next.remove(&value) {
            chain.push((append, update));
            value.clone_from(&update.base);
        }
        // A chain from another value than the first one explains nothing.
        if value != cursor_value(&self.epoch.start, name) {
            chain.clear();
        }
        chain.reverse();
        chain
    }

    /// Checks that each response shows a value that the cursor had during its request.
    fn check_responses(&mut self, name: &str, chain: &[CursorMove<'_>]) {
        let epoch = self.epoch;
        let first_value = (cursor_value(&epoch.start, name), 0);
        let later_values = chain.iter().map(|(append, update)| {
            (
                update.next.as_str(),
                append.attempts.first().map_or(u64::MAX, |it| it.sent_at),
            )
        });
        // Each value in its order, with the earliest time at which it can have been stored.
        let values: Vec<_> = std::iter::once(first_value).chain(later_values).collect();
        let mut responses = Vec::new();
        for append in &epoch.appends {
            let Some(update) = append.cursor.as_ref().filter(|it| it.name == name) else {
                continue;
            };
            for attempt in &append.attempts {
                let value = match &attempt.outcome {
                    Outcome::Appended(_) => &update.next,
                    Outcome::WrongCursor(value) if *value == update.base => {
                        self.violate(Rule::Cursor, &format!("{append:?} has the right base"));
                        continue;
                    }
                    Outcome::WrongCursor(value) => value,
                    Outcome::KeyChanged(_)
                    | Outcome::EpochChanged
                    | Outcome::Refused
                    | Outcome::Unknown => continue,
                };
                let is_shown = |it: &(&str, u64)| it.0 == value.as_str() && it.1 < attempt.ended_at;
                if let Some(rank) = values.iter().position(is_shown) {
                    responses.push((rank, attempt, append));
                } else {
                    self.violate(
                        Rule::Cursor,
                        &format!("{value:?} was not stored: {append:?}"),
                    );
                }
            }
        }
        for (rank, attempt, append) in &responses {
            let newer = responses
                .iter()
                .find(|it| it.0 > *rank && it.1.ended_at < attempt.sent_at);
            if let Some((_, _, newer)) = newer {
                let detail = format!("the response to {append:?} is stale after {newer:?}");
                self.violate(Rule::Cursor, &detail);
            }
        }
    }
}

/// Returns the value of a cursor, which is empty if it does not exist.
fn cursor_value<'c>(contents: &'c StreamContents, name: &str) -> &'c str {
    contents.cursors.get(name).map_or("", String::as_str)
}
