//! [`Comparison`]: pairs withheld rows with the records of their stream. It keeps only hashes, and sorts
//! them in temporary files, so its memory does not grow with the rows.
//!
//! A row with a cause is paired by its key, its value and the application's headers, and only with
//! records that were published for the same input records. Any other row is paired by its mark.

#[cfg(test)]
mod tests;

use std::io;

use pyramid_protocol::pb::v1::Record;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::coverage::{Coverage, Relation};
use super::plan::{Plan, PlannedRow, Stop};
use super::sort::Sorter;
use crate::batch::{self, OwnHeaders};
use crate::cause::{Cause, Reason};
use crate::watermark::{Verdict, Watermarks};
use crate::withheld::{Finding, Hash, Note, WithheldRow};

/// The headers that differ each time that a handler runs.
const TRACE_HEADERS: [&str; 3] = ["traceparent", "tracestate", "baggage"];

/// The size of the filter that spares sorting the records of other keys.
const KEY_FILTER_WORDS: usize = 1 << 20;

/// What decides the finding of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Basis {
    Content {
        is_unsure: bool,
    },
    Mark {
        time_ms: i64,
    },
    /// An earlier review has compared the row with the records before this offset.
    Note {
        offset: u64,
    },
    /// The row is to be published again, whatever the stream has.
    Again,
}

/// The records of a content come before its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Item {
    Record(Relation, u64, i64),
    Row(PlannedRow, Basis),
}

/// The hash of a key, the hash of a content or a mark, and a record or a row with both.
type Entry = (u64, u128, Item);

/// What the stream has for one key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct KeySummary {
    next_offset: u64,
    last_time_ms: Option<i64>,
    /// Whether it has a record that came after those for the withheld rows' input.
    has_newer_record: bool,
    /// The id of the last row that a record equals.
    last_identical_id: u64,
    /// The records that no row equals: those that surely are for the same input, and those that may be.
    unpaired_records: u64,
    unpaired_partial_records: u64,
    unpaired_rows: u64,
    /// Those of the rows whose input surely was handled before.
    unpaired_repeats: u64,
}

impl KeySummary {
    /// Returns whether only some of the repeats have a record, so that it is open which ones do.
    fn is_ambiguous(&self) -> bool {
        (1..self.unpaired_repeats)
            .contains(&(self.unpaired_records + self.unpaired_partial_records))
    }
}

/// The summary of a key comes before its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Unpaired {
    Summary(KeySummary),
    Row(PlannedRow, Basis),
}

/// The records of one content that no row has taken yet.
#[derive(Debug, Default)]
struct Supply {
    repeated: u64,
    unsure: u64,
    partial: u64,
    total: u64,
    next_offset: u64,
}

impl Supply {
    /// Takes a record for a row. A record of a partly overlapping push may be for another input record,
    /// so a row that may be new takes such a record only if its content is unique.
    fn take(&mut self, is_unsure: bool) -> bool {
        let counts = match is_unsure {
            false => vec![&mut self.repeated, &mut self.partial, &mut self.unsure],
            true if self.total == 1 => vec![&mut self.unsure, &mut self.partial],
            true => vec![&mut self.unsure],
        };
        let count = counts.into_iter().find(|it| **it > 0);
        count.map(|it| *it -= 1).is_some()
    }
}

/// Takes the withheld rows from the last one backwards, and then the records in their order.
pub(super) struct Comparison<'a> {
    watermarks: &'a Watermarks,
    identity: &'a str,
    again: Option<&'a str>,
    coverage: Coverage,
    key_filter: Vec<u64>,
    entries: Sorter<Entry>,
    plan: Plan,
    /// The offset from which rows need all records, whatever their causes are.
    needed_offset: u64,
    has_marks: bool,
    has_gap: bool,
    /// Whether the records before the first one of a covered input count, once that one was seen.
    counts_early: Option<bool>,
    first_related_offset: Option<u64>,
    offset_after_older: u64,
}

impl<'a> Comparison<'a> {
    /// `again` is a subscription whose rows are to be published again.
    pub(super) fn new(
        watermarks: &'a Watermarks,
        identity: &'a str,
        again: Option<&'a str>,
    ) -> Self {
        Self {
            watermarks,
            identity,
            again,
            coverage: Coverage::default(),
            key_filter: vec![0; KEY_FILTER_WORDS],
            entries: Sorter::default(),
            plan: Plan::default(),
            needed_offset: u64::MAX,
            has_marks: false,
            has_gap: false,
            counts_early: None,
            first_related_offset: None,
            offset_after_older: 0,
        }
    }

    pub(super) fn add_row(&mut self, row: &WithheldRow) {
        let is_of_handler = matches!(row.reason, Reason::Repeat | Reason::Unsure);
        let judge = |it: &Cause| self.watermarks.verdict(self.identity, it);
        let verdict = row.cause.as_ref().map_or(Verdict::New, judge);
        let cause = row
            .cause
            .as_ref()
            .filter(|_| is_of_handler || (verdict != Verdict::New && row.reason != Reason::Erased));
        let is_superseded = cause.is_some_and(|it| {
            self.coverage
                .is_superseded(it, row.reason == Reason::Repeat)
        });
        let mut planned = PlannedRow {
            id: row.id,
            mark: row.mark,
            key: key_id(&row.key_hash),
            finding: match row.reason {
                Reason::Doubtful => Finding::Unknown,
                Reason::Erased => Finding::Erased,
                Reason::Copy | Reason::Repeat | Reason::Unsure => Finding::New,
            },
            may_be_erased: row.may_be_erased,
            is_overtaken: false,
            stop: match (row.reason, verdict) {
                (Reason::Unsure, Verdict::Unsure | Verdict::OtherDatabase) => Stop::Cause,
                (Reason::Unsure, Verdict::New | Verdict::Repeat) => Stop::Behind,
                (Reason::Copy | Reason::Doubtful | Reason::Erased | Reason::Repeat, _) => {
                    Stop::None
                }
            },
        };
        if let Some(cause) = cause.filter(|_| verdict == Verdict::OtherDatabase) {
            self.plan.add_question(cause);
        }
        let (content, basis) = match (cause, row.note) {
            _ if is_superseded => return self.plan.add(planned.found(Finding::Superseded)),
            _ if row.reason == Reason::Unsure && verdict == Verdict::New => {
                return self.plan.add(planned.found(Finding::Behind));
            }
            (Some(cause), _) if self.again == Some(cause.span.subscription()) => {
                self.coverage.add(cause, false);
                (0, Basis::Again)
            }
            (
                Some(_),
                Some(Note {
                    finding,
                    is_overtaken,
                    offset,
                }),
            ) => {
                planned.finding = finding;
                planned.is_overtaken = is_overtaken;
                self.needed_offset = self.needed_offset.min(offset);
                (0, Basis::Note { offset })
            }
            (Some(cause), None) => {
                let is_unsure = row.reason == Reason::Unsure && verdict != Verdict::Repeat;
                self.coverage.add(cause, is_unsure);
                let headers = row
                    .headers
                    .iter()
                    .map(|(name, it)| (name.as_str(), it.as_bytes()));
                (
                    content_id(&row.value_hash, headers),
                    Basis::Content { is_unsure },
                )
            }
            (None, _) => {
                self.has_marks = true;
                self.needed_offset = 0;
                let time_ms = row.time_ms;
                (row.mark, Basis::Mark { time_ms })
            }
        };
        let (word, bit) = filter_place(planned.key);
        self.key_filter
            .get_mut(word)
            .into_iter()
            .for_each(|it| *it |= bit);
        self.entries
            .push((planned.key, content, Item::Row(planned, basis)));
    }

    /// Returns whether a read from `offset` on finds all records that matter, given the records from
    /// there on that [`Self::pass`] has seen.
    pub(super) fn can_start_at(&self, offset: u64) -> bool {
        offset <= self.needed_offset && self.coverage.is_bounded()
    }

    pub(super) fn pass(&mut self, record: &Record) {
        if let Some(span) = OwnHeaders::of(record).cause {
            self.coverage.pass(&span);
        }
    }

    /// Notes that records which matter may be trimmed.
    pub(super) fn add_gap(&mut self) {
        self.has_gap = true;
    }

    pub(super) fn add_record(&mut self, offset: u64, record: &Record) {
        if record.erased {
            return self.add_gap();
        }
        let own = OwnHeaders::of(record);
        let related = own
            .cause
            .as_ref()
            .and_then(|it| Some((it, self.coverage.relation(it)?)));
        let relation = match related {
            Some((span, relation)) => {
                self.counts_early
                    .get_or_insert_with(|| self.coverage.starts_before(span));
                relation
            }
            None if own.cause.is_none() && self.counts_early.is_none() => Relation::Early,
            None => Relation::Unrelated,
        };
        match relation {
            Relation::Older => self.offset_after_older = offset + 1,
            Relation::Unrelated | Relation::Early => {}
            Relation::Repeated | Relation::Unsure | Relation::Partial => {
                self.first_related_offset.get_or_insert(offset);
            }
        }
        let key = key_id_of(record);
        let (word, bit) = filter_place(key);
        if self.key_filter.get(word).is_some_and(|it| it & bit == 0) {
            return;
        }
        if !matches!(
            relation,
            Relation::Older | Relation::Unrelated | Relation::Early
        ) {
            self.plan.compared_offset = offset + 1;
        }
        // The time of a record from another producer cannot be compared with that of a row.
        let time_ms = own.time_ms.unwrap_or(i64::MAX);
        let headers = record
            .headers
            .iter()
            .map(|it| (it.name.as_str(), it.value.as_ref()));
        let content = content_id(&Sha256::digest(&record.value).into(), headers);
        self.entries
            .push((key, content, Item::Record(relation, offset, time_ms)));
        if let Some(mark) = own
            .mark
            .filter(|_| self.has_marks)
            .and_then(batch::parse_mark)
        {
            self.entries
                .push((key, mark, Item::Record(Relation::Older, offset, time_ms)));
        }
    }

    /// Returns the plan, once all records before `next_offset` are added.
    pub(super) fn finish(mut self, next_offset: u64) -> io::Result<Plan> {
        self.plan.next_offset = next_offset;
        let mut unpaired = self.pair()?;
        let mut summary = KeySummary::default();
        // The unpaired records of the current key that no row has taken yet.
        let mut sure_count = 0;
        let mut partial_count = 0;
        for entry in unpaired.sorted()? {
            let (mut row, basis) = match entry?.1 {
                Unpaired::Summary(it) => {
                    summary = it;
                    sure_count = it.unpaired_records;
                    partial_count = it.unpaired_partial_records;
                    continue;
                }
                Unpaired::Row(row, basis) => (row, basis),
            };
            let is_overtaken = match basis {
                Basis::Content { is_unsure } => {
                    if !is_unsure && summary.is_ambiguous() {
                        row.finding = Finding::Unknown;
                    } else if sure_count > 0 {
                        row.finding = Finding::Different;
                        sure_count -= 1;
                    } else if partial_count > 0 {
                        row.finding = Finding::Unknown;
                        partial_count -= 1;
                    }
                    summary.has_newer_record
                        || summary.unpaired_records > summary.unpaired_rows
                        || summary.unpaired_partial_records > 0
                        || summary.last_identical_id > row.id
                }
                Basis::Mark { time_ms } => summary.last_time_ms > Some(time_ms),
                Basis::Note { offset } => row.is_overtaken || summary.next_offset > offset,
                Basis::Again => {
                    row.finding = Finding::Again;
                    summary.has_newer_record
                }
            };
            if row.finding == Finding::New && self.has_gap {
                row.finding = Finding::Unknown;
            }
            // No choice for other rows may bring an erased record back.
            if row.may_be_erased {
                row.finding = Finding::Erased;
            }
            // Records without a key have no order to keep.
            row.is_overtaken = is_overtaken && row.key != key_id_of(&Record::default());
            self.plan.add(row);
        }
        Ok(self.plan)
    }

    /// Adds the rows that a record equals to the plan, and returns the other rows.
    fn pair(&mut self) -> io::Result<Sorter<(u64, Unpaired)>> {
        let counts_early = self.counts_early.unwrap_or(true);
        let newer_from = self.first_related_offset.unwrap_or(self.offset_after_older);
        let mut unpaired = Sorter::default();
        let mut summary = KeySummary::default();
        let mut supply = Supply::default();
        let mut entries = self.entries.sorted()?.peekable();
        while let Some(entry) = entries.next() {
            let (key, content, item) = entry?;
            match item {
                Item::Record(relation, offset, time_ms) => {
                    summary.next_offset = summary.next_offset.max(offset + 1);
                    summary.last_time_ms = summary.last_time_ms.max(Some(time_ms));
                    supply.total += 1;
                    supply.next_offset = supply.next_offset.max(offset + 1);
                    match relation {
                        Relation::Older => {}
                        Relation::Unrelated => summary.has_newer_record |= offset >= newer_from,
                        Relation::Repeated => supply.repeated += 1,
                        Relation::Unsure => supply.unsure += 1,
                        Relation::Partial => supply.partial += 1,
                        Relation::Early => supply.partial += u64::from(counts_early),
                    }
                }
                Item::Row(row, Basis::Mark { .. }) if supply.total > 0 => {
                    self.plan.compared_offset = self.plan.compared_offset.max(supply.next_offset);
                    self.plan.add(row.found(Finding::Identical));
                }
                Item::Row(row, Basis::Content { is_unsure }) if supply.take(is_unsure) => {
                    self.plan.compared_offset = self.plan.compared_offset.max(supply.next_offset);
                    summary.last_identical_id = summary.last_identical_id.max(row.id);
                    self.plan.add(row.found(Finding::Identical));
                }
                Item::Row(row, basis) => {
                    if let Basis::Content { is_unsure } = basis {
                        summary.unpaired_rows += 1;
                        summary.unpaired_repeats += u64::from(!is_unsure);
                    }
                    unpaired.push((key, Unpaired::Row(row, basis)));
                }
            }
            let next = entries.peek().and_then(|it| it.as_ref().ok());
            if next.is_none_or(|it| (it.0, it.1) != (key, content)) {
                let supply = std::mem::take(&mut supply);
                summary.unpaired_records += supply.repeated + supply.unsure;
                summary.unpaired_partial_records += supply.partial;
            }
            if next.is_none_or(|it| it.0 != key) {
                unpaired.push((key, Unpaired::Summary(std::mem::take(&mut summary))));
            }
        }
        Ok(unpaired)
    }
}

pub(super) fn key_id_of(record: &Record) -> u64 {
    key_id(&Sha256::digest(&record.key).into())
}

fn key_id(hash: &Hash) -> u64 {
    u64::from_be_bytes(hash.first_chunk().copied().unwrap_or_default())
}

fn content_id<'a>(value_hash: &Hash, headers: impl Iterator<Item = (&'a str, &'a [u8])>) -> u128 {
    let is_content = |name: &str| !batch::is_own_header(name) && !TRACE_HEADERS.contains(&name);
    let mut headers: Vec<_> = headers.filter(|(name, _)| is_content(name)).collect();
    headers.sort_unstable();
    let mut hasher = Sha256::new_with_prefix(value_hash);
    for part in headers
        .into_iter()
        .flat_map(|(name, value)| [name.as_bytes(), value])
    {
        hasher.update(part.len().to_be_bytes());
        hasher.update(part);
    }
    let hash: Hash = hasher.finalize().into();
    u128::from_be_bytes(hash.first_chunk().copied().unwrap_or_default())
}

/// Returns the word and the bit of a key in the filter.
fn filter_place(key: u64) -> (usize, u64) {
    let word = usize::try_from(key >> 40).unwrap_or_default();
    (word % KEY_FILTER_WORDS, 1 << (key % 64))
}
