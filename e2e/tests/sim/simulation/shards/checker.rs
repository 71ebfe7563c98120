//! The invariants of a database with shards, which hold after every commit.
//!
//! - Each key has exactly one position that is not a split marker, and it is after the key's last record.
//! - The records of each key are a prefix of its records in the log of some epoch, with gaps
//!   only where a skip covers the record.
//! - No record is applied if every pusher had its skip before it could read the record.
//! - No record is applied in a new epoch while a position is past the safe offset of an older one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{bail, ensure};
use pyramid_e2e::history::{RECORD_KEYS, record_key};
use pyramid_protocol::limits::SHARDS_MAX;
use pyramid_protocol::pb::v1::{Position, Skip};
use pyramid_protocol::shard::cursor_name;
use pyramid_protocol::{KeyHash, ShardCount};

use super::ShardEvent;
use crate::simulation::admin::ORDERS;
use crate::simulation::database::{Tables, is_split_marker};

/// The record numbers of each key, in the order of the log.
type LogByKey = BTreeMap<&'static str, Vec<u64>>;

/// Knows what was appended to [`ORDERS`], what is skipped, and what each recovery has lost.
pub(super) struct ShardChecker {
    /// The cursors that may have each key, one for each number of shards.
    cursors: BTreeMap<&'static str, Vec<String>>,
    /// The record numbers of the current epoch, by offset.
    log: Vec<u64>,
    current: LogByKey,
    /// The logs of earlier epochs, with their lost records.
    earlier: Vec<LogByKey>,
    /// The safe offset of each earlier epoch.
    safe_offsets: BTreeMap<u64, u64>,
    /// The skips of the current epoch. Every pusher has the first `known_skips` of them.
    skips: Vec<Skip>,
    known_skips: usize,
    /// The numbers of the records that may be left out, each with the kind of its first skip.
    covered: BTreeMap<u64, ShardEvent>,
    /// The numbers of the records that must be left out.
    forbidden: BTreeSet<u64>,
}

impl ShardChecker {
    pub(super) fn new() -> Self {
        let cursors_of = |key: &'static str| {
            let hash = KeyHash::of(key.as_bytes());
            let counts = (1..=SHARDS_MAX).filter_map(|count| ShardCount::new(count).ok());
            let names = counts.map(|count| cursor_name(ORDERS, count.shard_of(hash).to_field()));
            (key, names.collect::<Vec<_>>())
        };
        let (log, current, earlier, safe_offsets) = Default::default();
        let (skips, known_skips, covered, forbidden) = Default::default();
        let cursors = RECORD_KEYS.into_iter().map(cursors_of).collect();
        Self {
            cursors,
            log,
            current,
            earlier,
            safe_offsets,
            skips,
            known_skips,
            covered,
            forbidden,
        }
    }

    /// Adds records to the log, and returns its next offset.
    pub(super) fn append(&mut self, numbers: Range<u64>) -> u64 {
        for number in numbers {
            let offset = self.next_offset();
            if let Some(index) = self
                .skips
                .iter()
                .position(|skip| covers(skip, offset, number))
            {
                self.covered.insert(number, kind_of(&self.skips[index]));
                self.forbidden
                    .extend((index < self.known_skips).then_some(number));
            }
            self.push(number);
        }
        self.next_offset()
    }

    pub(super) fn next_offset(&self) -> u64 {
        self.log.len() as u64
    }

    /// Adds a skip of the current epoch. A pusher that lacks it may still apply its records.
    pub(super) fn add_skip(&mut self, skip: Skip) {
        for (offset, &number) in (0..).zip(&self.log) {
            if covers(&skip, offset, number) {
                self.covered.entry(number).or_insert(kind_of(&skip));
            }
        }
        self.skips.push(skip);
    }

    pub(super) fn has_unconfirmed_skips(&self) -> bool {
        self.known_skips < self.skips.len()
    }

    /// Notes that every pusher has the skips, so that they are binding for later appends.
    pub(super) fn confirm_skips(&mut self) {
        self.known_skips = self.skips.len();
    }

    /// Makes every skip binding, for a replay into an empty database.
    pub(super) fn forbid_covered(&mut self) {
        self.forbidden.extend(self.covered.keys());
    }

    /// Returns the kind of skip of each record of the current log that must be left out.
    pub(super) fn binding_skips(&self) -> Vec<ShardEvent> {
        let forbidden = self
            .log
            .iter()
            .filter(|number| self.forbidden.contains(*number));
        forbidden.map(|number| self.covered[number]).collect()
    }

    fn push(&mut self, number: u64) {
        self.log.push(number);
        self.current
            .entry(record_key(number))
            .or_default()
            .push(number);
    }

    /// Ends an epoch, of which only the records before `safe_offset` have survived.
    pub(super) fn end_epoch(&mut self, epoch: u64, safe_offset: u64) {
        self.safe_offsets
            .values_mut()
            .for_each(|safe| *safe = safe_offset.min(*safe));
        self.safe_offsets.insert(epoch, safe_offset);
        // No skip covers a record that replaces a lost one.
        self.skips = Vec::new();
        self.known_skips = 0;
        self.earlier.push(std::mem::take(&mut self.current));
        let survivors = (0..safe_offset).zip(std::mem::take(&mut self.log));
        survivors.for_each(|(_, number)| self.push(number));
    }

    /// Returns the positions that are past the safe offset of their epoch.
    pub(super) fn unsafe_positions(&self, tables: &Tables) -> Vec<Position> {
        let is_past = |position: &Position| {
            self.safe_offsets
                .get(&position.epoch)
                .is_some_and(|safe| position.offset > *safe)
        };
        tables.open_positions().filter(is_past).collect()
    }

    /// Returns whether the tables have the current log, and have passed its skipped records.
    pub(super) fn is_complete(&self, tables: &Tables) -> bool {
        let has_records = |key: &str| {
            self.remaining(logged(&self.current, key), applied(tables, key))
                .is_some_and(|rest| rest.iter().all(|number| self.covered.contains_key(number)))
        };
        let is_passed = |(offset, number): (u64, &u64)| {
            let cursors = self.cursors[record_key(*number)].iter();
            let mut stored = cursors.filter_map(|cursor| tables.positions.get(cursor));
            stored.any(|position| !is_split_marker(*position) && offset < position.offset)
        };
        let mut skipped = (0_u64..)
            .zip(&self.log)
            .filter(|(_, it)| self.covered.contains_key(*it));
        RECORD_KEYS.into_iter().all(has_records) && skipped.all(is_passed)
    }

    /// Returns the part of `log` after `numbers`, if they are a prefix of it apart from skips.
    fn remaining<'a>(&self, mut log: &'a [u64], numbers: &[u64]) -> Option<&'a [u64]> {
        for number in numbers {
            let next = log
                .iter()
                .position(|it| it == number || !self.covered.contains_key(it))?;
            log = log[next..].strip_prefix(&[*number])?;
        }
        Some(log)
    }

    pub(super) fn check(&self, tables: &Tables) -> anyhow::Result<()> {
        for (&key, cursors) in &self.cursors {
            let stored = cursors
                .iter()
                .filter_map(|cursor| tables.positions.get(cursor));
            let open: Vec<_> = stored
                .filter(|position| !is_split_marker(**position))
                .collect();
            let [position] = open[..] else {
                bail!("key {key:?} has the positions {open:?}")
            };
            let last = tables
                .rows
                .get(ORDERS)
                .and_then(|rows| rows.get(key)?.offsets.last());
            ensure!(
                last.is_none_or(|last| *last < position.offset),
                "key {key:?} has a record at {last:?}, but the position {position:?}"
            );
            let numbers = applied(tables, key);
            let mut logs = std::iter::once(&self.current).chain(&self.earlier);
            ensure!(
                logs.any(|log| self.remaining(logged(log, key), numbers).is_some()),
                "key {key:?} has the records {numbers:?} instead of {:?}",
                logged(&self.current, key)
            );
        }
        for number in &self.forbidden {
            let is_applied = applied(tables, record_key(*number)).contains(number);
            ensure!(!is_applied, "the skipped record {number} is applied");
        }
        let mut past = self.unsafe_positions(tables);
        past.retain(|position| position.epoch < tables.applied_epoch);
        ensure!(
            past.is_empty(),
            "a record of a new epoch is applied beside {past:?}"
        );
        Ok(())
    }
}

fn covers(skip: &Skip, offset: u64, number: u64) -> bool {
    skip.at
        .is_some_and(|at| (at.offset..skip.end_offset()).contains(&offset))
        && (skip.key.is_empty() || skip.key == record_key(number).as_bytes())
}

fn kind_of(skip: &Skip) -> ShardEvent {
    if !skip.key.is_empty() {
        ShardEvent::SkippedKey
    } else if skip.to_offset == 0 {
        ShardEvent::SkippedRecord
    } else {
        ShardEvent::SkippedRange
    }
}

fn applied<'a>(tables: &'a Tables, key: &str) -> &'a [u64] {
    let rows = tables.rows.get(ORDERS).and_then(|rows| rows.get(key));
    rows.map(|rows| rows.numbers.as_slice()).unwrap_or_default()
}

fn logged<'a>(log: &'a LogByKey, key: &str) -> &'a [u64] {
    log.get(key).map(Vec::as_slice).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulation::database::Transaction;

    /// The cursors of two shards. Record 1 has the key `a`, like 18 and 35, and belongs to the first.
    const FIRST: &str = "orders#0/2";
    const SECOND: &str = "orders#1/2";

    fn at(epoch: u64, offset: u64) -> Position {
        Position {
            stream_id: 1,
            epoch,
            offset,
        }
    }

    fn marker() -> Position {
        ShardCount::new(2)
            .unwrap()
            .split_marker(at(0, 0).try_into().unwrap())
            .into()
    }

    /// Checks a database with these positions and record numbers. The log had the records 0 to 39,
    /// and has lost those from 30 on. Epoch 1 continues with 52, which also has the key `a`.
    fn check(positions: &[(&str, Position)], numbers: &[u64], epoch: u64) -> Result<(), String> {
        check_after(ShardChecker::new(), positions, numbers, epoch)
    }

    /// Works like [`check`], with a checker that may have skips and the first of those records.
    fn check_after(
        mut checker: ShardChecker,
        positions: &[(&str, Position)],
        numbers: &[u64],
        epoch: u64,
    ) -> Result<(), String> {
        let mut tables = Tables::default();
        checker.append(checker.next_offset()..40);
        checker.end_epoch(0, 30);
        checker.append(52..53);
        let offset_of = |number: u64| if number == 52 { 30 } else { number };
        let push = Transaction {
            stream: ORDERS.to_owned(),
            cursor: ORDERS.to_owned(),
            base: None,
            next: at(epoch, 0),
            positions: positions
                .iter()
                .map(|&(cursor, it)| (cursor.to_owned(), it))
                .collect(),
            records: numbers
                .iter()
                .map(|&number| (offset_of(number), number))
                .collect(),
        };
        tables.commit(&push).unwrap();
        checker.check(&tables).map_err(|error| error.to_string())
    }

    fn split(first: Position, second: Position) -> [(&'static str, Position); 3] {
        [(ORDERS, marker()), (FIRST, first), (SECOND, second)]
    }

    #[test]
    fn each_key_has_one_position_after_its_records() {
        assert_eq!(check(&split(at(0, 2), at(0, 0)), &[1], 0), Ok(()));
        let behind = check(&split(at(0, 1), at(0, 2)), &[1], 0);
        assert!(behind.unwrap_err().contains("but the position"));
        let unmarked = [(ORDERS, at(0, 2)), (FIRST, at(0, 2)), (SECOND, at(0, 2))];
        for positions in [&unmarked[..], &[(ORDERS, marker()), (FIRST, at(0, 2))]] {
            assert!(
                check(positions, &[], 0)
                    .unwrap_err()
                    .contains("has the positions")
            );
        }
    }

    #[test]
    fn records_of_a_key_are_a_prefix_of_one_log() {
        let positions = [(ORDERS, at(1, 40))];
        for numbers in [[1, 18, 35], [1, 18, 52]] {
            assert_eq!(check(&positions, &numbers, 1), Ok(()));
        }
        let wrong: [&[u64]; 4] = [&[18], &[1, 1], &[18, 1], &[1, 18, 35, 52]];
        for numbers in wrong {
            assert!(
                check(&positions, numbers, 1)
                    .unwrap_err()
                    .contains("instead of")
            );
        }
    }

    #[test]
    fn skip_allows_a_gap_and_demands_it_once_confirmed() {
        let check = |numbers: &[u64]| {
            let mut checker = ShardChecker::new();
            checker.append(0..10);
            let at_start = Some(at(0, 0));
            let key = "a".into();
            checker.add_skip(Skip {
                at: at_start,
                to_offset: 40,
                key,
                ..Skip::default()
            });
            checker.confirm_skips();
            check_after(checker, &[(ORDERS, at(1, 40))], numbers, 1)
        };
        assert_eq!([check(&[1, 52]), check(&[52])], [Ok(()), Ok(())]);
        assert!(check(&[1, 18]).unwrap_err().contains("skipped record 18"));
        // Record 19 follows record 2, whose key is not skipped.
        for numbers in [&[19][..], &[1, 1], &[52, 1]] {
            assert!(check(numbers).unwrap_err().contains("instead of"));
        }
    }

    #[test]
    fn new_epoch_waits_for_shards_past_the_safe_offset() {
        assert_eq!(check(&split(at(1, 2), at(0, 30)), &[1], 1), Ok(()));
        assert_eq!(check(&split(at(0, 2), at(0, 31)), &[1], 0), Ok(()));
        assert!(
            check(&split(at(1, 2), at(0, 31)), &[1], 1)
                .unwrap_err()
                .contains("new epoch")
        );
    }
}
