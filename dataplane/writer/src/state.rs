//! [`State`] is the replicated state machine.
//!
//! [`State::apply`] makes every decision. It uses no clock, randomness or I/O, so replicas that
//! apply the same entries are equal. A refusal is an [`Outcome`] and changes nothing.
//!
//! An append is checked in this order: stream id, duplicate, revision and closed flag, producer,
//! expectation. If all checks pass, it is written.
//!
//! State knows a stream's offsets, but only the live index knows the batch boundaries. So apply
//! does **not** check that a `Seal` covers whole batches; the proposer takes the range from
//! `LiveIndex::seal_range`. Apply cannot check it, because a replica that started from a published
//! snapshot has no live index for the snapshot's records and would decide differently from the
//! others. Such a replica must not lead before it has applied `complete_at`, so the proposer always
//! knows the boundaries. This never affects a single replica, which starts from its own checkpoint.
//! Batch boundaries never change once applied, so what the proposer saw still holds in apply.
//!
//! Cloning is cheap: a clone shares all parts with the original until they change.

mod control;
pub mod entry;
mod image;
pub mod live_index;
mod outcome;
mod producers;
mod stream;
mod subscriptions;
pub mod view;

#[cfg(test)]
mod model;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pyramid_protocol::pb::stored::v1::{self as stored, ProducerBatch};
use pyramid_protocol::{Offset, SpiffeId, StreamId, StreamName};

pub use self::control::{
    CLUSTER_ID_LEN, IDENTITY_BYTES_MAX, INCARNATION_LEN, Incarnation, WRAPPED_KEY_LEN,
};
use self::entry::{Entry, LogId, Op, Stamp};
pub use self::image::ImageError;
pub use self::outcome::{
    Appended, Applied, Change, ControlOutcome, ControlRefused, Grown, Outcome, ProducerReady,
    Refused, Written,
};
use self::producers::DuplicateCheck;
pub use self::producers::{Producer, Producers};
use self::stream::Shards;
pub use self::stream::{Chunks, DIGEST_LEN, Deleting, FIRST_DIGEST, FIRST_REVISION, Stream};
use self::subscriptions::Subscriptions;

/// The feature level of a new cluster.
const FIRST_FEATURE_LEVEL: u32 = 1;

/// The replicated state machine. See the module documentation.
#[derive(Clone, Debug, PartialEq)]
pub struct State {
    cluster_id: Option<[u8; CLUSTER_ID_LEN]>,
    epoch: u32,
    feature_level: u32,
    time_ms: u64,
    running_ms: u64,
    /// The term and number of the last accepted entry.
    entry_term: u64,
    entry_number: u64,
    applied: Option<LogId>,
    membership: Option<(LogId, Arc<stored::Membership>)>,
    removed_node_ids: Arc<BTreeSet<u64>>,
    streams: Shards,
    subscriptions: Arc<Subscriptions>,
    snapshot: Option<Arc<stored::SnapshotDescriptor>>,
    incarnation: Option<Incarnation>,
    kek_id: String,
    keys_changed_index: u64,
}

impl Default for State {
    fn default() -> Self {
        Self {
            cluster_id: None,
            epoch: 0,
            feature_level: FIRST_FEATURE_LEVEL,
            time_ms: 0,
            running_ms: 0,
            entry_term: 0,
            entry_number: 0,
            applied: None,
            membership: None,
            removed_node_ids: Arc::default(),
            streams: Shards::default(),
            subscriptions: Arc::default(),
            snapshot: None,
            incarnation: None,
            kek_id: String::new(),
            keys_changed_index: 0,
        }
    }
}

impl State {
    /// Applies the next entry of the log.
    ///
    /// # Panics
    ///
    /// Panics if `at` does not directly follow the last applied entry.
    pub fn apply(&mut self, at: LogId, entry: &Entry) -> Applied {
        if let Some(last) = self.applied {
            assert!(
                at.term >= last.term && last.index.checked_add(1) == Some(at.index),
                "entry {at:?} does not follow {last:?}"
            );
        }
        self.applied = Some(at);
        let mut applied = Applied {
            at,
            voided: false,
            outcomes: Vec::new(),
            control: None,
            written: Vec::new(),
            grown: Vec::new(),
            change: None,
        };
        match entry {
            Entry::Batch { stamp, ops, .. } => {
                if self.accept(at, *stamp) {
                    self.append_all(ops, &mut applied);
                } else {
                    applied.voided = true;
                    applied.outcomes = vec![Outcome::Refused(Refused::Voided); ops.len()];
                }
            }
            Entry::Control { stamp, command } => {
                let outcome = if self.accept(at, *stamp) {
                    self.control(at, command, &mut applied.change)
                } else {
                    applied.voided = true;
                    Err(ControlRefused::Voided)
                };
                applied.control = Some(outcome.unwrap_or_else(ControlOutcome::Refused));
            }
            Entry::Blank => {}
            Entry::Membership(membership) => self.set_membership(at, membership),
        }
        applied
    }

    /// Accepts an entry if it is the next one in the appender's numbering, and returns whether it
    /// was. Log time and running time then advance to the entry's, but never move backwards.
    fn accept(&mut self, at: LogId, stamp: Stamp) -> bool {
        let number = self.last_number(at.term).checked_add(1);
        if stamp.term != at.term || number != Some(stamp.number) {
            return false;
        }
        self.time_ms = self.time_ms.max(stamp.time_ms);
        self.running_ms = self.running_ms.max(stamp.running_ms);
        self.entry_term = at.term;
        self.entry_number = stamp.number;
        true
    }

    fn set_membership(&mut self, at: LogId, membership: &stored::Membership) {
        if let Some((_, before)) = &self.membership {
            let kept: BTreeSet<u64> = membership.nodes.iter().map(|node| node.id).collect();
            let removed = before.nodes.iter().map(|node| node.id).filter(|id| !kept.contains(id));
            let removed: Vec<u64> = removed.collect();
            if !removed.is_empty() {
                Arc::make_mut(&mut self.removed_node_ids).extend(removed);
            }
        }
        self.membership = Some((at, Arc::new(membership.clone())));
    }

    /// Returns the cluster id, or `None` before bootstrap.
    #[must_use]
    pub fn cluster_id(&self) -> Option<[u8; CLUSTER_ID_LEN]> {
        self.cluster_id
    }

    /// Returns the epoch, which rises with each recovery that may have lost records.
    #[must_use]
    pub fn epoch(&self) -> u32 {
        self.epoch
    }

    /// Returns the feature level, which limits the commands that may be proposed.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// Returns the log time in milliseconds since the Unix epoch, or 0 before the first entry. It
    /// never decreases.
    #[must_use]
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Returns the total time for which leaders have run, in milliseconds. All ages are measured
    /// with this clock. It never decreases.
    #[must_use]
    pub fn running_ms(&self) -> u64 {
        self.running_ms
    }

    /// Returns the id of the last applied entry.
    #[must_use]
    pub fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// Returns the number of the last entry accepted in `term`. The appender continues after it.
    #[must_use]
    pub fn last_number(&self, term: u64) -> u64 {
        if self.entry_term == term { self.entry_number } else { 0 }
    }

    /// Returns the latest membership and the id of the entry that set it.
    #[must_use]
    pub fn membership(&self) -> Option<(LogId, &Arc<stored::Membership>)> {
        self.membership.as_ref().map(|(at, membership)| (*at, membership))
    }

    /// Returns the ids of former members. They are never reused.
    #[must_use]
    pub fn removed_node_ids(&self) -> &BTreeSet<u64> {
        &self.removed_node_ids
    }

    /// Returns the stream with this id.
    #[must_use]
    pub fn stream(&self, id: StreamId) -> Option<&Arc<Stream>> {
        self.streams.stream(id)
    }

    /// Returns the stream that currently has this name.
    #[must_use]
    pub fn stream_by_name(&self, name: &StreamName) -> Option<&Arc<Stream>> {
        self.streams.stream(self.streams.id(name)?)
    }

    /// Returns the streams whose names start with `prefix` and sort after `after`, in name order.
    pub fn streams_by_name(
        &self,
        prefix: &str,
        after: Option<&StreamName>,
    ) -> impl Iterator<Item = &Arc<Stream>> {
        self.streams.by_name(prefix, after)
    }

    /// Returns all streams in unspecified order.
    pub fn streams(&self) -> impl Iterator<Item = &Arc<Stream>> {
        self.streams.iter()
    }

    /// Returns the number of streams.
    #[must_use]
    pub fn stream_count(&self) -> usize {
        self.streams.len()
    }

    /// Returns the number of sealed but unshipped ranges across all streams.
    #[must_use]
    pub fn open_seal_count(&self) -> usize {
        self.streams.iter().map(|stream| stream.open_seals.len()).sum()
    }

    /// Returns whether a stream with this id was ever created. Such an id is never accepted again.
    #[must_use]
    pub fn is_id_used(&self, id: StreamId) -> bool {
        self.streams.stream(id).is_some() || self.streams.is_deleted(id)
    }

    /// Returns the pending object deletion of a deleted stream, if there is one.
    #[must_use]
    pub fn deleting(&self, id: StreamId) -> Option<&Deleting> {
        self.streams.deleting(id)
    }

    /// Returns the deleted streams that may still have objects, in unspecified order.
    pub fn all_deleting(&self) -> impl Iterator<Item = (StreamId, &Deleting)> {
        self.streams.all_deleting()
    }

    /// Returns the subscription with this name.
    #[must_use]
    pub fn subscription(&self, name: &str) -> Option<&Arc<stored::Subscription>> {
        self.subscriptions.get(name)
    }

    /// Returns the subscriptions whose names sort after `after`, in name order.
    pub fn subscriptions(&self, after: &str) -> impl Iterator<Item = &Arc<stored::Subscription>> {
        self.subscriptions.after(after)
    }

    /// Returns whether a subscription in the stream's namespace allows the identity to read it.
    #[must_use]
    pub fn subscription_lets_read(&self, identity: &SpiffeId, stream: &StreamName) -> bool {
        self.subscriptions.allows_read(identity, stream)
    }
}

/// The result of checking an append.
enum Verdict {
    /// Write the append. The stream then ends at `next`.
    Write { next: Offset },
    /// The append was already written.
    Duplicate(Option<ProducerBatch>),
    /// The append must not be written.
    Refuse(Refused),
}

impl State {
    fn append_all(&mut self, ops: &[Op], applied: &mut Applied) {
        applied.outcomes.reserve_exact(ops.len());
        let mut ends: BTreeMap<StreamId, Offset> = BTreeMap::new();
        for (place, op) in (0..).zip(ops) {
            let outcome = self.append(op);
            if let Outcome::Appended(Appended { first, next, time_ms, .. }) = outcome {
                applied.written.push(Written {
                    stream_id: op.stream_id,
                    op: place,
                    base: first,
                    record_count: op.record_count,
                    len_bytes: op.data_len,
                    time_ms,
                });
                ends.insert(op.stream_id, next);
            }
            applied.outcomes.push(outcome);
        }
        applied.grown =
            ends.into_iter().map(|(stream_id, next)| Grown { stream_id, next }).collect();
    }

    fn append(&mut self, op: &Op) -> Outcome {
        let (epoch, time_ms, running_ms) = (self.epoch, self.time_ms, self.running_ms);
        let Some(stream) = self.streams.stream(op.stream_id) else {
            return Outcome::Refused(Refused::NoStream);
        };
        let next = match verdict(stream, op, epoch) {
            Verdict::Write { next } => next,
            Verdict::Duplicate(batch) => {
                return Outcome::Duplicate(batch.map(|batch| Appended {
                    first: Offset::new(batch.first_offset),
                    next: Offset::new(batch.first_offset.saturating_add(batch.record_count.into())),
                    // A recovery drops all producers, so the batch is from the current epoch.
                    epoch,
                    time_ms: batch.append_time_ms,
                }));
            }
            Verdict::Refuse(refused) => return Outcome::Refused(refused),
        };
        let Some(stream) = self.streams.stream_mut(op.stream_id) else {
            return Outcome::Refused(Refused::NoStream);
        };
        let first = stream.next;
        stream.next = next;
        stream.last_time_ms = time_ms;
        if let Some(producer) = op.producer {
            let batch = ProducerBatch {
                epoch: producer.epoch(),
                first_sequence: producer.first_sequence(),
                record_count: op.record_count,
                first_offset: first.get(),
                append_time_ms: time_ms,
                records_crc32c: op.records_crc32c,
            };
            Arc::make_mut(&mut stream.producers).remember(producer.id(), op, batch, running_ms);
        }
        Outcome::Appended(Appended { first, next, epoch, time_ms })
    }
}

/// Runs the checks that follow the stream lookup. Their order determines which refusal is returned.
fn verdict(stream: &Stream, op: &Op, epoch: u32) -> Verdict {
    if let Some(producer) = op.producer {
        match stream.producers.check_duplicate(producer, op) {
            DuplicateCheck::Recent(batch) => return Verdict::Duplicate(Some(batch)),
            DuplicateCheck::Old => return Verdict::Duplicate(None),
            DuplicateCheck::New => {}
        }
    }
    match check_append(stream, op, epoch) {
        Ok(next) => Verdict::Write { next },
        Err(refused) => Verdict::Refuse(refused),
    }
}

fn check_append(stream: &Stream, op: &Op, epoch: u32) -> Result<Offset, Refused> {
    if op.stream_revision != stream.revision {
        return Err(Refused::StaleRevision { revision: stream.revision });
    }
    if stream.closed {
        return Err(Refused::Closed);
    }
    if let Some(producer) = op.producer {
        stream.producers.check(producer, op)?;
        producer.first_sequence().checked_add(op.record_count.into()).ok_or(Refused::Overflow)?;
    }
    if let Some(expectation) = op.expectation {
        if expectation.epoch() > epoch {
            return Err(Refused::EpochAhead { epoch });
        }
        match stream.safe_since(expectation.epoch()) {
            Some(safe) if expectation.offset() > safe => {
                return Err(Refused::EpochChanged { safe });
            }
            Some(_) | None => {}
        }
        if expectation.offset() != stream.next {
            return Err(Refused::WrongOffset { next: stream.next });
        }
    }
    stream.next.advance(op.record_count.into()).ok_or(Refused::Overflow)
}
