//! The transactional in-memory database of the simulated application, and the handler's rule.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, ensure};
use parking_lot::Mutex;
use pyramid_e2e::history::record_key;
use pyramid_e2e::readers::decode_run;
use pyramid_protocol::pb::v1::{Position, PushRequest};
use pyramid_protocol::{Batch, ShardCount};

/// A push that is ready to be committed.
#[derive(Clone, Debug)]
pub(super) struct Transaction {
    pub(super) stream: String,
    pub(super) cursor: String,
    pub(super) base: Option<Position>,
    pub(super) next: Position,
    pub(super) positions: BTreeMap<String, Position>,
    /// The offset and the number of each record.
    pub(super) records: Vec<(u64, u64)>,
}

impl Transaction {
    pub(super) fn parse(push: PushRequest) -> anyhow::Result<Self> {
        let PushRequest {
            stream,
            cursor,
            base,
            next,
            positions,
            batches,
            ..
        } = push;
        let mut records = Vec::new();
        for batch in batches {
            let run = decode_run(&Batch::decode(batch)?)?;
            records.extend((run.first..).zip(run.records));
        }
        let next = next.context("push has no next position")?;
        Ok(Self {
            stream,
            cursor,
            base,
            next,
            positions,
            records,
        })
    }

    /// Makes this a partial acceptance without the last `count` records. At least one must remain.
    pub(super) fn leave_out(&mut self, count: usize) {
        if count > 0 {
            self.records.truncate(self.records.len() - count);
            self.next.offset = self.records[self.records.len() - 1].0 + 1;
            self.positions = BTreeMap::from([(self.cursor.clone(), self.next)]);
        }
    }
}

/// The records of one key, in the order in which they were applied.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyRows {
    pub(super) offsets: Vec<u64>,
    pub(super) numbers: Vec<u64>,
}

/// The content of the database. A clone is a backup.
#[derive(Clone, Debug, Default)]
pub(super) struct Tables {
    /// The positions and split markers, by cursor.
    pub(super) positions: BTreeMap<String, Position>,
    /// The records, by stream and key.
    pub(super) rows: BTreeMap<String, BTreeMap<&'static str, KeyRows>>,
    /// The highest epoch in which a record was applied.
    pub(super) applied_epoch: u64,
}

impl Tables {
    /// Follows the handler's rule. If the stored position is not `base`, it is the error.
    pub(super) fn commit(&mut self, push: &Transaction) -> Result<(), Option<Position>> {
        let stored = self.positions.get(&push.cursor).copied();
        if stored != push.base {
            return Err(stored);
        }
        let by_key = self.rows.entry(push.stream.clone()).or_default();
        for &(offset, number) in &push.records {
            let rows = by_key.entry(record_key(number)).or_default();
            rows.offsets.push(offset);
            rows.numbers.push(number);
            self.applied_epoch = self.applied_epoch.max(push.next.epoch);
        }
        self.positions.extend(push.positions.clone());
        Ok(())
    }

    /// Returns the positions that are not split markers.
    pub(super) fn open_positions(&self) -> impl Iterator<Item = Position> {
        self.positions
            .values()
            .copied()
            .filter(|position| !is_split_marker(*position))
    }

    /// Returns the offset and the number of each record of a stream, sorted by offset.
    pub(super) fn sorted_rows(&self, stream: &str) -> Vec<(u64, u64)> {
        let by_key = self.rows.get(stream).into_iter().flat_map(BTreeMap::values);
        let mut rows: Vec<_> = by_key
            .flat_map(|rows| {
                rows.offsets
                    .iter()
                    .copied()
                    .zip(rows.numbers.iter().copied())
            })
            .collect();
        rows.sort_unstable();
        rows
    }
}

pub(super) fn is_split_marker(position: Position) -> bool {
    position
        .try_into()
        .ok()
        .and_then(ShardCount::of_split_marker)
        .is_some()
}

/// An invariant that is checked after every commit.
pub(super) type Invariant = Box<dyn Fn(&Tables) -> anyhow::Result<()> + Send>;

/// A shared handle to the database.
#[derive(Clone, Default)]
pub(super) struct SimDatabase(Arc<Mutex<DatabaseState>>);

#[derive(Default)]
struct DatabaseState {
    tables: Tables,
    invariant: Option<Invariant>,
    counts: CommitCounts,
    /// The first error from an invalid push, the handler or the invariant, which fails the run.
    error: Option<String>,
}

/// The counts that show what the shards of a run have gone through.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CommitCounts {
    pub(super) splits: u64,
    /// The pushes that were refused because their cursor was split.
    pub(super) refused_by_marker: u64,
}

impl SimDatabase {
    pub(super) fn set_invariant(&self, invariant: Invariant) {
        self.0.lock().invariant = Some(invariant);
    }

    /// Works like [`Tables::commit`], and checks the invariant.
    pub(super) fn commit(&self, push: &Transaction) -> Result<(), Option<Position>> {
        let DatabaseState {
            tables,
            invariant,
            counts,
            error,
        } = &mut *self.0.lock();
        tables.commit(push).inspect_err(|stored| {
            counts.refused_by_marker += u64::from(stored.is_some_and(is_split_marker));
        })?;
        counts.splits += u64::from(push.positions.len() > 1);
        if let Some(Err(violation)) = invariant.as_ref().map(|check| check(tables)) {
            error.get_or_insert_with(|| format!("{violation:#}, after {push:?}"));
        }
        Ok(())
    }

    /// Makes every later read fail, and with it the run.
    pub(super) fn fail(&self, error: String) {
        self.0.lock().error.get_or_insert(error);
    }

    /// Reads the tables. Fails if the application has failed at any push.
    pub(super) fn read<T>(&self, read: impl FnOnce(&Tables) -> T) -> anyhow::Result<T> {
        let inner = self.0.lock();
        ensure!(
            inner.error.is_none(),
            "the application failed at a push: {:?}",
            inner.error
        );
        Ok(read(&inner.tables))
    }

    /// Returns the position or the split marker of a cursor.
    pub(super) fn stored(&self, cursor: &str) -> Option<Position> {
        self.0.lock().tables.positions.get(cursor).copied()
    }

    pub(super) fn counts(&self) -> CommitCounts {
        self.0.lock().counts
    }

    /// Replaces the tables with a backup, while the application keeps running.
    pub(super) fn restore(&self, backup: Tables) {
        self.0.lock().tables = backup;
    }

    /// Deletes the records from this offset on, and leaves the positions as they are.
    pub(super) fn undo(&self, stream: &str, offset: u64) {
        let mut inner = self.0.lock();
        for rows in inner
            .tables
            .rows
            .get_mut(stream)
            .into_iter()
            .flat_map(BTreeMap::values_mut)
        {
            let kept = rows.offsets.partition_point(|row| *row < offset);
            rows.offsets.truncate(kept);
            rows.numbers.truncate(kept);
        }
    }

    /// Rolls a stream without shards back to this offset, as an administrator would after applied
    /// records are lost.
    pub(super) fn roll_back(&self, stream: &str, offset: u64) {
        self.undo(stream, offset);
        if let Some(position) = self.0.lock().tables.positions.get_mut(stream) {
            position.offset = position.offset.min(offset);
        }
    }

    /// Returns the stored record numbers of a stream, in the order of their offsets.
    pub(super) fn records(&self, stream: &str) -> anyhow::Result<Vec<u64>> {
        self.read(|tables| {
            tables
                .sorted_rows(stream)
                .into_iter()
                .map(|(_, it)| it)
                .collect()
        })
    }

    /// Returns the stored offset of a stream without shards.
    pub(super) fn position(&self, stream: &str) -> anyhow::Result<Option<u64>> {
        self.read(|tables| tables.positions.get(stream).map(|position| position.offset))
    }
}
