//! [`Conditions`] decides whether the keys of an append are unchanged since a position.
//!
//! The leader keeps a [`KeyTable`] for each stream that uses conditions. A table gives an upper bound
//! for the last change of any key, so it may refuse needlessly, but never misses a conflict. Dropping
//! a key or a table is therefore always safe. See `docs/decisions/0039-conditions-on-keys.md`.
//!
//! The scheduler reports every append that it selects, and later its outcome, in the order of the
//! log. If it cannot, it calls [`Conditions::clear`], and checks nothing until no entry is in flight.

mod table;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use pyramid_protocol::{Offset, Position, StreamId};
use pyramid_state::Tenant;
use tokio::time::Instant;

use self::table::{KeyTable, hash_key};

/// The memory of all tables together, including the keys in flight.
const TABLES_BYTES_MAX: usize = 8 << 20;

/// The memory of a table without keys: its indexes, and the first node of each of its maps.
const TABLE_OVERHEAD_BYTES: usize = 2 << 10;

/// The memory of one key, which is in two B-trees whose nodes may be half empty.
const KEY_BYTES: usize = 96;

/// A table counts as at least this large. It is dropped instead of shrinking further.
const TABLE_BYTES_MIN: usize = 4 << 10;

/// A table that has seen no condition for this long is dropped.
const TABLE_IDLE: Duration = Duration::from_secs(600);

/// The interval between two searches for idle tables.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);

/// How often one append may wait for appends in flight. It waits again only if those have left its
/// keys unchanged or were not examined.
const WAITS_MAX: u32 = 16;

/// The requirement that no record with one of these keys lies at or after a position.
#[derive(Debug)]
pub(crate) struct Condition {
    since: Position,
    keys: Vec<u64>,
    wait_count: u32,
}

impl Condition {
    /// Creates a condition. `since` must be in the current epoch, and not beyond the stream's end.
    pub(crate) fn new<'a>(since: Position, keys: impl IntoIterator<Item = &'a [u8]>) -> Self {
        Self {
            since,
            keys: keys.into_iter().map(hash_key).collect(),
            wait_count: 0,
        }
    }
}

/// The result of checking a [`Condition`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The append may be proposed, before any other one.
    Passed,
    /// A record before `wait_for` conflicts, or may conflict unless `is_certain` is set.
    Refused {
        wait_for: Position,
        is_certain: bool,
    },
    /// The condition must be checked again once the append with this number is complete.
    Wait { number: u64 },
    /// The append has waited [`WAITS_MAX`] times. The client must resend it.
    Undecided,
}

/// Identifies a proposed append. Numbers start at 1, and rise in the order of the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProposedAppend {
    stream_id: StreamId,
    pub(super) number: u64,
}

struct StreamTable {
    keys: KeyTable,
    /// The tenant whose condition created the table.
    tenant: Tenant,
    checked_at: Instant,
}

/// Orders the tables of a tenant. The last is the largest, and among equals the least recently used.
type TableRank = (usize, Reverse<Instant>, StreamId);

impl StreamTable {
    fn rank(&self, stream_id: StreamId) -> TableRank {
        let bytes = TABLE_OVERHEAD_BYTES + self.keys.key_count() * KEY_BYTES;
        (
            bytes.max(TABLE_BYTES_MIN),
            Reverse(self.checked_at),
            stream_id,
        )
    }
}

#[derive(Default)]
struct TenantTables {
    bytes: usize,
    ranks: BTreeSet<TableRank>,
}

/// The tables of all streams, within one memory budget.
pub(super) struct Conditions {
    tables: BTreeMap<StreamId, Box<StreamTable>>,
    tenants: BTreeMap<Tenant, TenantTables>,
    bytes: usize,
    bytes_max: usize,
    /// The numbers of the newest append that was proposed, and of the newest that is complete.
    proposed: u64,
    completed: u64,
    next_expiry: Option<Instant>,
}

impl Conditions {
    pub(super) fn new() -> Self {
        Self {
            tables: BTreeMap::new(),
            tenants: BTreeMap::new(),
            bytes: 0,
            bytes_max: TABLES_BYTES_MAX,
            proposed: 0,
            completed: 0,
            next_expiry: None,
        }
    }

    /// Checks the condition of the next append of the log. `end` is the applied end of its stream.
    pub(super) fn check(
        &mut self,
        condition: &mut Condition,
        tenant: &Tenant,
        end: Offset,
        now: Instant,
    ) -> Verdict {
        let stream_id = condition.since.stream_id;
        let mut table = self.take(stream_id).unwrap_or_else(|| {
            let keys = KeyTable::new(end, self.proposed);
            Box::new(StreamTable {
                keys,
                tenant: tenant.clone(),
                checked_at: now,
            })
        });
        table.checked_at = now;
        let verdict = decide(&mut table.keys, condition, self.completed);
        self.put(stream_id, table);
        self.enforce_budget();
        verdict
    }

    /// Records the next append of the log. `keys` has the key of each record, and is only read if
    /// the stream has a table.
    pub(super) fn propose<'a>(
        &mut self,
        stream_id: StreamId,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> ProposedAppend {
        self.proposed += 1;
        if let Some(mut table) = self.take(stream_id) {
            table.keys.propose(self.proposed, keys);
            self.put(stream_id, table);
            self.enforce_budget();
        }
        ProposedAppend {
            stream_id,
            number: self.proposed,
        }
    }

    /// Records the outcome of the oldest append in flight: its offsets, if it was written.
    pub(super) fn complete(&mut self, append: ProposedAppend, written: Option<Range<Offset>>) {
        self.completed = append.number;
        // The keys only move within the table, so it does not grow.
        if let Some(mut table) = self.take(append.stream_id) {
            table.keys.complete(append.number, written);
            self.put(append.stream_id, table);
        }
    }

    /// Returns whether the append with this number is complete. The number 0 always is.
    pub(super) fn is_complete(&self, number: u64) -> bool {
        number <= self.completed
    }

    /// Returns whether [`Self::propose`] reads the keys of this stream.
    pub(super) fn has_table(&self, stream_id: StreamId) -> bool {
        self.tables.contains_key(&stream_id)
    }

    /// Drops the table of a deleted stream.
    pub(super) fn remove(&mut self, stream_id: StreamId) {
        self.take(stream_id);
    }

    /// Drops the idle tables, so that their streams no longer pay for them.
    pub(super) fn expire(&mut self, now: Instant) {
        if self.next_expiry.is_some_and(|next| now < next) {
            return;
        }
        self.next_expiry = Some(now + EXPIRY_INTERVAL);
        let idle = self
            .tables
            .iter()
            .filter(|(_, table)| table.checked_at + TABLE_IDLE <= now);
        let idle: Vec<StreamId> = idle.map(|(stream_id, _)| *stream_id).collect();
        for stream_id in idle {
            self.remove(stream_id);
        }
    }

    /// Drops all tables, and expects no outcome for the appends in flight.
    pub(super) fn clear(&mut self) {
        self.tables.clear();
        self.tenants.clear();
        self.bytes = 0;
        self.completed = self.proposed;
    }

    /// Shrinks the largest table of the tenant that uses the most, until all tables fit.
    fn enforce_budget(&mut self) {
        while self.bytes > self.bytes_max
            && let Some(tenant) = self.tenants.values().max_by_key(|tenant| tenant.bytes)
            && let Some(&(bytes, _, stream_id)) = tenant.ranks.last()
            && let Some(mut table) = self.take(stream_id)
        {
            if bytes > TABLE_BYTES_MIN {
                table.keys.shrink(self.proposed);
                self.put(stream_id, table);
            }
        }
    }

    /// Removes a table, also from the accounting. A table changes only while it is taken.
    fn take(&mut self, stream_id: StreamId) -> Option<Box<StreamTable>> {
        let table = self.tables.remove(&stream_id)?;
        let rank = table.rank(stream_id);
        self.bytes -= rank.0;
        if let Some(tenant) = self.tenants.get_mut(&table.tenant) {
            tenant.bytes -= rank.0;
            tenant.ranks.remove(&rank);
            if tenant.ranks.is_empty() {
                self.tenants.remove(&table.tenant);
            }
        }
        Some(table)
    }

    fn put(&mut self, stream_id: StreamId, table: Box<StreamTable>) {
        let rank = table.rank(stream_id);
        self.bytes += rank.0;
        let tenant = self.tenants.entry(table.tenant.clone()).or_default();
        tenant.bytes += rank.0;
        tenant.ranks.insert(rank);
        self.tables.insert(stream_id, table);
    }
}

/// Checks a condition against its stream's table. `completed` is the newest complete append.
fn decide(table: &mut KeyTable, condition: &mut Condition, completed: u64) -> Verdict {
    let Condition {
        since,
        keys,
        wait_count,
    } = condition;
    let is_certain = keys.iter().any(|key| table.has_changed(*key, since.offset));
    // A refusal that rests on the floor waits too. The append in flight may be an earlier attempt of
    // this one, and the client looks for its record only before `wait_for`.
    let number = table.newest_in_flight(keys);
    if !is_certain && number > completed {
        *wait_count += 1;
        return if *wait_count > WAITS_MAX {
            Verdict::Undecided
        } else {
            Verdict::Wait { number }
        };
    }
    let offset = keys
        .iter()
        .map(|key| table.unchanged_from(*key))
        .max()
        .unwrap_or_default();
    if offset <= since.offset {
        return Verdict::Passed;
    }
    for key in keys {
        table.watch(*key);
    }
    Verdict::Refused {
        wait_for: Position { offset, ..*since },
        is_certain,
    }
}
