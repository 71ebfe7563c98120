//! Turns the State of the lost Writer into the first State of a new epoch, without I/O.
//!
//! Streams, permissions, subscriptions and producers stay as they are. Each stream records the
//! offset at which the recovery has cut it, so that a reader with a later position can detect the
//! loss. The recovered replica becomes the only member.

use std::collections::BTreeMap;

use pyramid_protocol::pb::RECOVERED_UID;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::stored::required_level;
use pyramid_protocol::{LogId, StreamId};
use pyramid_runtime::Entropy;
use pyramid_state::{DIGEST_LEN, State, first_node_id};
use pyramid_wal::WalIdentity;
use stored::{ChunkRef, GarbageRange, SafeOffset};

use super::fence::RecoveryFence;
use super::listing::BucketListing;
use super::types::Error;
use crate::objects::store::ChunkStore;

/// How far the new log starts after the highest index in the bucket. The gap keeps the new log from
/// reusing the indexes of entries that the lost Writer had not archived.
pub(super) const INDEX_GAP: u64 = 1 << 32;

/// The objects that a recovery has added to a stream.
pub(super) struct ShippedStream {
    pub(super) chunks: Vec<ChunkRef>,
    pub(super) digest: [u8; DIGEST_LEN],
    pub(super) key_object_r: Option<u64>,
}

/// The identity of the new log.
pub(super) struct NewEpoch {
    pub(super) fence: RecoveryFence,
    /// The only member.
    pub(super) identity: WalIdentity,
    /// The entry after which the new log starts.
    pub(super) at: LogId,
    /// The highest index that the earlier logs are known to have reached.
    previous_index: u64,
}

impl NewEpoch {
    pub(super) fn new(
        lost: &State,
        listing: &BucketListing,
        fence: RecoveryFence,
        chunks: &ChunkStore,
        entropy: &dyn Entropy,
    ) -> Self {
        let snapshots = listing.snapshots.iter().map(|(it, _)| (it.term, it.index));
        let archived = listing
            .archive
            .iter()
            .map(|it| (it.name.term, it.name.last));
        let known = snapshots
            .chain(archived)
            .chain(lost.applied().map(|it| (it.term, it.index)));
        let (term, previous_index) =
            known.fold((0, 0), |max, it| (max.0.max(it.0), max.1.max(it.1)));
        let index = listing
            .intent_max
            .max(previous_index)
            .saturating_add(INDEX_GAP);
        // No earlier log can have had this node id, because all earlier epochs have lower numbers.
        let node_id = lost.next_node_id().max(first_node_id(fence.epoch));
        let identity =
            WalIdentity::generate(*chunks.names.cluster_id().as_bytes(), node_id, entropy);
        Self {
            fence,
            identity,
            at: LogId {
                term: term.saturating_add(1),
                index,
            },
            previous_index,
        }
    }

    /// Returns the first State of the epoch. `shipped` must have chunks for all records of `lost`
    /// that were in no chunk yet.
    pub(super) fn start(
        &self,
        lost: &State,
        mut shipped: BTreeMap<StreamId, ShippedStream>,
        chunks: &ChunkStore,
        release_streams: bool,
    ) -> Result<State, Error> {
        let mut image = lost.to_image();
        let epoch = self.fence.epoch;
        let running_ms = lost.running_ms();
        for stream in &mut image.streams {
            if let Some(shipped) = StreamId::new(stream.id).and_then(|id| shipped.remove(&id)) {
                self.commit(stream, shipped, running_ms);
            }
            // The recovery may use chunks from after a raise of the level that `lost` lacks.
            let level = required_level(&stream.chunks, &stream.pages);
            image.feature_level = image.feature_level.max(level);
            stream.safe_offsets.push(SafeOffset {
                epoch,
                offset: stream.next_offset,
            });
            // Let new Kubernetes objects declare the stream, with two exceptions. A closed stream
            // may be from a namespace that has had another owner since. A stream that was rebuilt
            // without a log has no known owner at all.
            if release_streams && !stream.closed && lost.applied().is_some() {
                let uid = RECOVERED_UID.to_owned();
                stream.object = Some(stored::ObjectRef {
                    uid,
                    ..Default::default()
                });
            }
        }
        if chunks.keks.active(lost).is_err() {
            // The key file lacks the active key. Retire that key, so that the new leader activates
            // the last key of its file.
            image
                .retired_kek_ids
                .push(std::mem::take(&mut image.kek_id));
            image.kek_fingerprint.clear();
        }
        let LogId { term, index } = self.at;
        let previous_index = self.previous_index;
        image.epoch = epoch;
        image.epoch_starts.push(stored::EpochStart {
            epoch,
            previous_index,
            index: index.saturating_add(1),
            running_ms,
            abandoned_index: lost.next_index(),
        });
        image.entry_term = term;
        image.entry_number = 0;
        image.applied_term = term;
        image.applied_index = index;
        image.membership_term = term;
        image.membership_index = index;
        self.replace_members(&mut image);
        // The snapshot descriptor belongs to the lost log.
        image.snapshot = None;
        image.drained_index = None;
        image.drained_since_index = None;
        image.wal_budgets.clear();
        // If the lost Writer has ended its recovery window, a copy of the bucket may still have the
        // objects before that end. Forget the end, or the new Writer would delete these objects
        // too.
        if let Some(window) = &mut image.recovery_window {
            window.ended_index = None;
        }
        image.incarnation = self.fence.incarnation.to_vec().into();
        image.incarnation_before.clear();
        image.keys_changed_index = index;
        State::from_image(image).map_err(Error::Image)
    }

    /// Adds the new chunks to the stream. If the lost log had already trimmed all records of a
    /// chunk, the chunk becomes garbage instead.
    fn commit(&self, stream: &mut stored::Stream, shipped: ShippedStream, running_ms: u64) {
        let (trimmed, retained): (Vec<_>, Vec<_>) = shipped
            .chunks
            .into_iter()
            .partition(|it| it.next_offset <= stream.first_offset);
        stream
            .garbage
            .extend(trimmed.last().map(|last| GarbageRange {
                base_offset: stream.shipped_offset,
                next_offset: last.next_offset,
                trimmed: true,
                index: self.at.index,
                marked_ms: running_ms,
            }));
        stream
            .chunks
            .extend(retained.into_iter().map(|it| ChunkRef {
                sealed_running_ms: running_ms,
                ..it
            }));
        stream.shipped_offset = stream.next_offset;
        stream.last_digest = shipped.digest.to_vec().into();
        stream.key_object_r = shipped.key_object_r;
        stream.open_seals.clear();
    }

    fn replace_members(&self, image: &mut stored::State) {
        let WalIdentity {
            node_id: id,
            disk_id,
            ..
        } = self.identity;
        let node = stored::Node {
            id,
            disk_id: disk_id.to_vec().into(),
            ..Default::default()
        };
        let configurations = vec![stored::Voters { node_ids: vec![id] }];
        let membership = stored::Membership {
            configurations,
            nodes: vec![node],
        };
        let before = image.membership.replace(membership).unwrap_or_default();
        image
            .removed_node_ids
            .extend(before.nodes.iter().map(|node| node.id));
        image.removed_node_ids.sort_unstable();
        image.removed_node_ids.dedup();
    }
}
