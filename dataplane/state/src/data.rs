//! The fields of [`State`] and its read-only queries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::{LogId, StreamId, StreamName};

use super::acknowledged::Acknowledged;
use super::stream::{DeletingStream, Stream, StreamScan, StreamShards};
use super::subscriptions::Subscriptions;

/// The positions by subscription name. Each list is sorted by stream id, and none is empty.
type Positions = BTreeMap<String, Arc<stored::SubscriptionPositions>>;

/// The length of a cluster id in bytes.
pub const CLUSTER_ID_LEN: usize = 16;

/// About this many streams are visited in one round of a background task.
const STREAMS_PER_ROUND: usize = 1_000;

/// The lowest feature level. `Bootstrap` can name a higher one.
const FIRST_FEATURE_LEVEL: u32 = 1;

/// The distance between the first node ids of two successive epochs.
const NODE_IDS_PER_EPOCH: u64 = 1_000;

/// Returns the lowest node id that `epoch` assigns. Epochs with the same number share their node
/// ids, so only the disk id distinguishes their replicas.
#[must_use]
pub fn first_node_id(epoch: u64) -> u64 {
    pyramid_protocol::epoch::number(epoch) * NODE_IDS_PER_EPOCH + 1
}

/// The replicated state machine. See the [module documentation](crate).
#[derive(Clone, Debug, PartialEq)]
pub struct State {
    pub(super) cluster_id: Option<[u8; CLUSTER_ID_LEN]>,
    pub(super) epoch: u64,
    pub(super) feature_level: u32,
    pub(super) time_ms: u64,
    pub(super) running_ms: u64,
    /// The term and number of the last accepted entry.
    pub(super) entry_term: u64,
    pub(super) entry_number: u64,
    pub(super) applied: Option<LogId>,
    pub(super) membership: Option<(LogId, Arc<stored::Membership>)>,
    pub(super) removed_node_ids: Arc<BTreeSet<u64>>,
    pub(super) streams: StreamShards,
    pub(super) subscriptions: Arc<Subscriptions>,
    pub(super) positions: Arc<Positions>,
    pub(super) acknowledged: Acknowledged,
    pub(super) snapshot: Option<Arc<stored::SnapshotDescriptor>>,
    pub(super) window: Arc<stored::RecoveryWindow>,
    pub(super) incarnation: Option<Incarnation>,
    pub(super) kek_id: String,
    pub(super) kek_fingerprint: Bytes,
    pub(super) retired_kek_ids: Arc<BTreeSet<String>>,
    pub(super) keys_changed_index: u64,
    pub(super) epoch_starts: Arc<Vec<stored::EpochStart>>,
    pub(super) rebuilt_epochs: Arc<Vec<stored::RebuiltEpoch>>,
    pub(super) drained_index: Option<u64>,
    pub(super) drained_since_index: Option<u64>,
    pub(super) swept_after: String,
    pub(super) discarded_epochs: BTreeSet<u64>,
    pub(super) wal_budgets: Vec<stored::VoterBudget>,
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
            streams: StreamShards::default(),
            subscriptions: Arc::default(),
            positions: Arc::default(),
            acknowledged: Acknowledged::default(),
            snapshot: None,
            window: Arc::default(),
            incarnation: None,
            kek_id: String::new(),
            kek_fingerprint: Bytes::new(),
            retired_kek_ids: Arc::default(),
            keys_changed_index: 0,
            epoch_starts: Arc::default(),
            rebuilt_epochs: Arc::default(),
            drained_index: None,
            drained_since_index: None,
            swept_after: String::new(),
            discarded_epochs: BTreeSet::new(),
            wal_budgets: Vec::new(),
        }
    }
}

impl State {
    /// Returns the cluster id, or `None` before bootstrap.
    #[must_use]
    pub fn cluster_id(&self) -> Option<[u8; CLUSTER_ID_LEN]> {
        self.cluster_id
    }

    /// Returns the [epoch](pyramid_protocol::epoch), which names this history.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns whether `epoch` is this State's epoch or one of its ancestors. The offsets of any
    /// other epoch, higher or lower, mean nothing in this history.
    #[must_use]
    pub fn descends_from(&self, epoch: u64) -> bool {
        self.lineage().any(|it| it == epoch)
    }

    /// Returns the ancestors of this State's epoch, oldest first, and then the epoch itself.
    pub fn lineage(&self) -> impl Iterator<Item = u64> {
        let started = self.epoch_starts.iter().map(|start| start.epoch);
        std::iter::once(0)
            .chain(started)
            .filter(|epoch| *epoch != self.epoch)
            .chain([self.epoch])
    }

    /// Returns where each recovery started its epoch, oldest first.
    #[must_use]
    pub fn epoch_starts(&self) -> &[stored::EpochStart] {
        &self.epoch_starts
    }

    /// Returns the index of the last entry that stopped all appends, or `None` if they are accepted.
    #[must_use]
    pub fn drained_index(&self) -> Option<u64> {
        self.drained_index
    }

    /// Returns the index since which all appends have been refused. A repeated drain keeps it.
    #[must_use]
    pub fn drained_since_index(&self) -> Option<u64> {
        self.drained_since_index
    }

    /// Returns the object key after which the sweep continues, without the prefix of all chunks.
    #[must_use]
    pub fn swept_after(&self) -> &str {
        &self.swept_after
    }

    /// Returns the WAL budgets of the voters, as the leader last recorded them.
    #[must_use]
    pub fn wal_budgets(&self) -> &[stored::VoterBudget] {
        &self.wal_budgets
    }

    /// Returns the index of the next entry to apply.
    #[must_use]
    pub fn next_index(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.index + 1)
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
        if self.entry_term == term {
            self.entry_number
        } else {
            0
        }
    }

    /// Returns the latest membership and the id of the entry that set it.
    #[must_use]
    pub fn membership(&self) -> Option<(LogId, &Arc<stored::Membership>)> {
        self.membership
            .as_ref()
            .map(|(at, membership)| (*at, membership))
    }

    /// Returns the ids of former members. They are never reused.
    #[must_use]
    pub fn removed_node_ids(&self) -> &BTreeSet<u64> {
        &self.removed_node_ids
    }

    /// Returns whether the latest membership includes this node.
    #[must_use]
    pub fn is_member(&self, node_id: u64) -> bool {
        self.membership
            .iter()
            .flat_map(|(_, it)| &it.nodes)
            .any(|node| node.id == node_id)
    }

    /// Returns a node id that no member has had. The ids of each epoch start at its own multiple of
    /// 1,000, because a lost log may have assigned ids that this State does not know.
    #[must_use]
    pub fn next_node_id(&self) -> u64 {
        let members = self
            .membership
            .iter()
            .flat_map(|(_, it)| &it.nodes)
            .map(|node| node.id);
        let used = members.chain(self.removed_node_ids.last().copied());
        used.map(|id| id.saturating_add(1))
            .fold(first_node_id(self.epoch), u64::max)
    }

    /// Returns the fingerprint of the active KEK, which is empty if there is none yet.
    #[must_use]
    pub fn kek_fingerprint(&self) -> &[u8] {
        &self.kek_fingerprint
    }

    /// Returns whether this KEK was active before the current one.
    #[must_use]
    pub fn is_kek_retired(&self, kek_id: &str) -> bool {
        self.retired_kek_ids.contains(kek_id)
    }

    /// Returns whether any KEK was active before the current one.
    #[must_use]
    pub fn has_retired_keks(&self) -> bool {
        !self.retired_kek_ids.is_empty()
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

    /// Returns the next streams for a background task that visits all of them in turn, so that the
    /// work of one round has a bound.
    #[must_use]
    pub fn next_streams(&self, scan: &mut StreamScan) -> Vec<Arc<Stream>> {
        self.streams.next_slice(scan, STREAMS_PER_ROUND)
    }

    /// Returns the streams with open seals, in unspecified order. Other streams
    /// are not visited, so background tasks can call this on every tick.
    pub fn streams_with_open_seals(&self) -> impl Iterator<Item = &Arc<Stream>> {
        self.streams.pending()
    }

    /// Returns the number of streams.
    #[must_use]
    pub fn stream_count(&self) -> usize {
        self.streams.len()
    }

    /// Returns the number of sealed but unshipped ranges across all streams, in constant time.
    #[must_use]
    pub fn open_seal_count(&self) -> usize {
        self.streams.size().open_seals
    }

    /// Returns whether a stream with this id was ever created. Such an id is never accepted again.
    #[must_use]
    pub fn is_id_used(&self, id: StreamId) -> bool {
        self.streams.stream(id).is_some() || self.streams.is_deleted(id)
    }

    /// Returns the pending object deletion of a deleted stream, if there is one.
    #[must_use]
    pub fn deleting(&self, id: StreamId) -> Option<&DeletingStream> {
        self.streams.deleting(id)
    }

    /// Returns the deleted streams that may still have objects, in unspecified order.
    pub fn all_deleting(&self) -> impl Iterator<Item = (StreamId, &DeletingStream)> {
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

    /// Returns the subscriptions whose names start with `prefix`, and whose parking stream is `stream`.
    /// Any tenant can name any stream, so they may be unable to park there.
    pub fn subscriptions_parking_in<'a>(
        &'a self,
        stream: &'a str,
        prefix: &'a str,
    ) -> impl Iterator<Item = &'a stored::Subscription> {
        let names = self.subscriptions.parking_in(stream, prefix);
        let names = names.take_while(move |it| it.starts_with(prefix));
        names.filter_map(|name| Some(&**self.subscription(name)?))
    }
}

/// The length of an incarnation in bytes.
pub const INCARNATION_LEN: usize = 16;

/// The values that the owner file may hold while this log owns the objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Incarnation {
    /// The value after the change is complete.
    pub current: [u8; INCARNATION_LEN],
    /// The previous value, until `current` has been read back. It always differs from `current`.
    pub before: Option<[u8; INCARNATION_LEN]>,
}

/// Returns the generation of an incarnation. It rises with every new value of the owner file, so a
/// file with a lower one is an outdated copy.
#[must_use]
pub fn generation(incarnation: [u8; INCARNATION_LEN]) -> u64 {
    u64::try_from(u128::from_be_bytes(incarnation) >> 64).unwrap_or(u64::MAX)
}

impl Incarnation {
    /// Returns the generation that the owner file is known to have reached.
    #[must_use]
    pub fn confirmed_generation(self) -> u64 {
        generation(self.before.unwrap_or(self.current))
    }

    /// Returns whether the owner file may hold this value.
    #[must_use]
    pub fn accepts(self, found: [u8; INCARNATION_LEN]) -> bool {
        found == self.current || self.before == Some(found)
    }

    /// Returns this incarnation as it is after `current` has been read back.
    #[must_use]
    pub fn confirmed(self) -> Self {
        Self {
            before: None,
            ..self
        }
    }

    /// Parses the two fields of a command or an image. Returns `None` if a length is wrong or both
    /// are equal.
    #[must_use]
    pub fn from_bytes(current: &[u8], before: &[u8]) -> Option<Self> {
        let current = current.try_into().ok()?;
        let before = if before.is_empty() {
            None
        } else {
            Some(before.try_into().ok()?)
        };
        (before != Some(current)).then_some(Self { current, before })
    }

    /// Returns the two fields of a command or an image.
    #[must_use]
    pub fn to_bytes(self) -> (Bytes, Bytes) {
        let bytes = |id: [u8; INCARNATION_LEN]| Bytes::copy_from_slice(&id);
        (
            bytes(self.current),
            self.before.map_or_else(Bytes::new, bytes),
        )
    }
}
