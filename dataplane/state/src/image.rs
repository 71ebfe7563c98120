//! The serialized form of State, called an image. Checkpoints, snapshots and the state hash all use
//! it.
//!
//! Equal states encode to equal bytes. An absent log id has an index of all ones.
//!
//! An image is encoded and decoded one stream at a time, so that no second copy of State is built.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use prost::encoding::message;
use pyramid_protocol::limits::{
    ID_MAX, PRODUCER_TOMBSTONES_MAX, PRODUCERS_PER_STREAM_MAX, producer_batches_max,
};
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::stored::{DecodeError, decode};
use pyramid_protocol::{LogId, Offset, StreamId, StreamName};
use sha2::{Digest, Sha256};

use super::acknowledged::Acknowledged;
use super::control::{check_snapshot, check_subscription, key_generation, object};
use super::cursors::Cursors;
use super::data::{Incarnation, State};
use super::erasures::Erasures;
use super::extents::{Extents, contiguous_offsets};
use super::fields::{field, field_header, read_field, split_field};
use super::id_ranges::IdRanges;
use super::losses::are_ordered;
use super::producers::{Producer, Producers, is_temporary};
use super::stream::{DIGEST_LEN, DeletingStream, Stream, StreamShards};
use super::subscriptions::Subscriptions;
use crate::entry::{FEATURE_LEVEL_MAX, is_known_feature_level};

/// The index that encodes an absent log id.
const NO_INDEX: u64 = u64::MAX;

/// The numbers of the long lists in `stored.v1.State` and `stored.v1.Stream`.
const STREAMS_FIELD: u32 = 12;
const SUBSCRIPTIONS_FIELD: u32 = 13;
const POSITIONS_FIELD: u32 = 30;
const ACKNOWLEDGED_FIELD: u32 = 33;
const PAGES_FIELD: u32 = 23;

/// The reason why an image must not be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    /// The image is malformed, or violates an invariant of State.
    #[error("invalid state image: {what}")]
    Invalid {
        /// The invalid part of the image.
        what: String,
    },
    /// If the image is authentic, a newer version wrote it.
    #[error("the state image is from a newer version: {what}")]
    Unsupported {
        /// The part that this version does not know.
        what: String,
    },
}

impl From<DecodeError> for ImageError {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::Malformed(cause) => invalid(cause.to_string()),
            DecodeError::Unknown => Self::Unsupported {
                what: error.to_string(),
            },
        }
    }
}

/// The field of `stored.v1.State` that is read first, because it may explain the others.
#[derive(prost::Message)]
struct ImageOutline {
    #[prost(uint32, tag = "3")]
    feature_level: u32,
}

type Result<T> = std::result::Result<T, ImageError>;

impl State {
    /// Encodes the state as an image.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.encode_parts().collect::<Vec<_>>().concat().into()
    }

    /// Returns the image in consecutive parts, each of which is encoded on demand.
    pub fn encode_parts(&self) -> impl Iterator<Item = Vec<u8>> {
        let mut streams: Vec<_> = self.streams.iter().collect();
        streams.sort_unstable_by_key(|stream| stream.id);
        let subscriptions = self.subscriptions.after("");
        std::iter::once(self.fields_before_streams().encode_to_vec())
            .chain(streams.into_iter().flat_map(|stream| stream.encode_parts()))
            .chain(subscriptions.map(|item| field(SUBSCRIPTIONS_FIELD, &**item)))
            .chain(std::iter::once_with(|| {
                self.fields_after_subscriptions().encode_to_vec()
            }))
            .chain(
                self.positions
                    .values()
                    .map(|item| field(POSITIONS_FIELD, &**item)),
            )
            .chain(
                self.acknowledged
                    .iter()
                    .map(|item| field(ACKNOWLEDGED_FIELD, item)),
            )
    }

    /// Decodes an image.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not a valid image, or are from a newer version.
    pub fn decode(image: &[u8]) -> Result<Self> {
        let (state, positions) = Self::decode_with_positions(image, |_| true)?;
        check(
            state.positions.values().map(Arc::as_ref).eq(&positions),
            || "positions are not sorted, or do not belong to a subscription".into(),
        )?;
        Ok(state)
    }

    /// Works like [`Self::decode`], but keeps only the streams with a wanted id.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::decode`].
    pub fn decode_streams(image: &[u8], is_wanted: impl Fn(u64) -> bool) -> Result<Self> {
        Self::decode_with_positions(image, is_wanted).map(|(state, _)| state)
    }

    /// Returns the state and all positions of the image. The state keeps only those that apply.
    fn decode_with_positions(
        image: &[u8],
        is_wanted: impl Fn(u64) -> bool,
    ) -> Result<(Self, Vec<stored::SubscriptionPositions>)> {
        let (streams, rest) = split_field(image, STREAMS_FIELD).map_err(DecodeError::Malformed)?;
        let outline = ImageOutline::decode(rest.as_slice()).map_err(DecodeError::Malformed)?;
        check_feature_level(outline.feature_level)?;
        let mut rest: stored::State = decode(&rest)?;
        check_nothing_is_dropped(&rest)?;
        let streams = streams.into_iter().map(decode_stream);
        let streams = streams.filter(|it| !matches!(it, Ok(stream) if !is_wanted(stream.id)));
        let positions = std::mem::take(&mut rest.positions);
        let mut state = Self::from_parts(streams, rest)?;
        positions.iter().for_each(|it| state.remember_positions(it));
        Ok((state, positions))
    }

    /// Validates an image field by field, and returns its State without streams and subscriptions.
    ///
    /// # Errors
    ///
    /// An invalid image yields [`io::ErrorKind::InvalidData`] or [`io::ErrorKind::UnexpectedEof`].
    pub fn summarize(image: &mut impl io::Read) -> io::Result<Self> {
        let invalid_data = |error: ImageError| io::Error::new(io::ErrorKind::InvalidData, error);
        let mut summary = stored::State::default();
        while let Some(field) = read_field(image)? {
            let part = decode::<stored::State>(&field).map_err(ImageError::from);
            let mut part = part.map_err(invalid_data)?;
            if let Some(stream) = part.streams.pop() {
                Stream::from_image(stream, summary.epoch).map_err(invalid_data)?;
            } else if part.subscriptions.is_empty()
                && part.positions.is_empty()
                && part.acknowledged.is_empty()
            {
                summary.merge(field.as_slice())?;
            }
        }
        Self::from_image(summary).map_err(invalid_data)
    }

    /// Returns the SHA-256 of the image, which is equal on all replicas at the same index.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        self.encode_parts()
            .fold(Sha256::new(), Digest::chain_update)
            .finalize()
            .into()
    }

    /// Converts the state to its protobuf message, which takes about as much memory as the state.
    ///
    /// # Panics
    ///
    /// Panics if the encoder has a bug.
    #[must_use]
    pub fn to_image(&self) -> stored::State {
        decode(&self.encode()).expect("an image is a valid message")
    }

    fn fields_before_streams(&self) -> stored::State {
        let (applied_term, applied_index) = encode_log_id(self.applied);
        let membership_id = self.membership.as_ref().map(|(at, _)| *at);
        let (membership_term, membership_index) = encode_log_id(membership_id);
        stored::State {
            cluster_id: self
                .cluster_id
                .map_or_else(Bytes::new, |id| Bytes::copy_from_slice(&id)),
            epoch: self.epoch,
            feature_level: self.feature_level,
            time_ms: self.time_ms,
            entry_term: self.entry_term,
            entry_number: self.entry_number,
            applied_term,
            applied_index,
            membership: self
                .membership
                .as_ref()
                .map(|(_, membership)| (**membership).clone()),
            membership_term,
            membership_index,
            ..stored::State::default()
        }
    }

    fn fields_after_subscriptions(&self) -> stored::State {
        let mut deleting_streams: Vec<_> = self
            .streams
            .all_deleting()
            .map(|(id, item)| item.to_image(id))
            .collect();
        deleting_streams.sort_unstable_by_key(|item| item.stream_id);
        let (incarnation, incarnation_before) = self
            .incarnation
            .map(Incarnation::to_bytes)
            .unwrap_or_default();
        stored::State {
            running_ms: self.running_ms,
            deleted_stream_ids: self.streams.deleted().to_image(),
            removed_node_ids: self.removed_node_ids.iter().copied().collect(),
            deleting_streams,
            snapshot: self.snapshot.as_deref().cloned(),
            recovery_window: Some((*self.window).clone()).filter(|it| it.encoded_len() > 0),
            incarnation,
            incarnation_before,
            kek_id: self.kek_id.clone(),
            kek_fingerprint: self.kek_fingerprint.clone(),
            retired_kek_ids: self.retired_kek_ids.iter().cloned().collect(),
            keys_changed_index: self.keys_changed_index,
            epoch_starts: self.epoch_starts.to_vec(),
            rebuilt_epochs: self.rebuilt_epochs.to_vec(),
            drained_index: self.drained_index,
            drained_since_index: self.drained_since_index,
            swept_after: self.swept_after.clone(),
            discarded_epochs: self.discarded_epochs.iter().copied().collect(),
            wal_budgets: self.wal_budgets.clone(),
            ..stored::State::default()
        }
    }

    /// Builds the state from its protobuf message.
    ///
    /// # Errors
    ///
    /// Fails if the image violates an invariant of State.
    pub fn from_image(mut image: stored::State) -> Result<Self> {
        Self::from_parts(
            std::mem::take(&mut image.streams).into_iter().map(Ok),
            image,
        )
    }

    fn from_parts(
        stream_images: impl Iterator<Item = Result<stored::Stream>>,
        image: stored::State,
    ) -> Result<Self> {
        let cluster_id = match image.cluster_id.as_ref() {
            [] => None,
            id => Some(
                id.try_into()
                    .map_err(|_| invalid("the cluster id has an invalid length"))?,
            ),
        };
        check_feature_level(image.feature_level)?;
        let membership_id = decode_log_id(image.membership_term, image.membership_index);
        let membership = match (membership_id, image.membership) {
            (Some(at), Some(membership)) => Some((at, Arc::new(membership))),
            (None, None) => None,
            (Some(_), None) | (None, Some(_)) => return Err(invalid("incomplete membership")),
        };
        let incarnation = match (
            image.incarnation.as_ref(),
            image.incarnation_before.as_ref(),
        ) {
            ([], []) => None,
            (current, before) => Some(
                Incarnation::from_bytes(current, before)
                    .ok_or(invalid("the incarnation id is malformed"))?,
            ),
        };
        let mut streams = streams(stream_images, &image.deleted_stream_ids, image.epoch)?;
        restore_deleting_streams(&mut streams, image.deleting_streams)?;
        let mut subscriptions = Subscriptions::default();
        check(
            image.subscriptions.is_sorted_by(|a, b| a.name < b.name),
            || "subscriptions are not sorted".into(),
        )?;
        for subscription in image.subscriptions {
            check_subscription(&subscription)
                .map_err(|refused| invalid(format!("subscription: {refused:?}")))?;
            subscriptions.insert(subscription);
        }
        let acknowledged =
            Acknowledged::from_image(image.acknowledged, &subscriptions).map_err(invalid)?;
        check(image.removed_node_ids.is_sorted_by(|a, b| a < b), || {
            "removed nodes are not sorted".into()
        })?;
        if let Some(snapshot) = &image.snapshot {
            check_snapshot(snapshot).map_err(invalid)?;
        }
        let removed_node_ids: BTreeSet<u64> = image.removed_node_ids.into_iter().collect();
        let mut state = Self {
            cluster_id,
            epoch: image.epoch,
            feature_level: image.feature_level,
            time_ms: image.time_ms,
            running_ms: image.running_ms,
            entry_term: image.entry_term,
            entry_number: image.entry_number,
            applied: decode_log_id(image.applied_term, image.applied_index),
            membership,
            removed_node_ids: Arc::new(removed_node_ids),
            streams,
            subscriptions: Arc::new(subscriptions),
            positions: Arc::default(),
            acknowledged,
            snapshot: image.snapshot.map(Arc::new),
            window: Arc::new(image.recovery_window.unwrap_or_default()),
            incarnation,
            kek_id: image.kek_id,
            kek_fingerprint: Bytes::copy_from_slice(&image.kek_fingerprint),
            retired_kek_ids: Arc::new(image.retired_kek_ids.into_iter().collect()),
            keys_changed_index: image.keys_changed_index,
            epoch_starts: Arc::new(image.epoch_starts),
            rebuilt_epochs: Arc::new(image.rebuilt_epochs),
            drained_index: image.drained_index,
            drained_since_index: image.drained_since_index,
            swept_after: image.swept_after,
            discarded_epochs: image.discarded_epochs.into_iter().collect(),
            wal_budgets: image.wal_budgets,
        };
        image
            .positions
            .iter()
            .for_each(|it| state.remember_positions(it));
        Ok(state)
    }
}

fn check_feature_level(level: u32) -> Result<()> {
    check(level > 0, || "no feature level".into())?;
    if is_known_feature_level(level) {
        return Ok(());
    }
    let what =
        format!("feature level {level} is not in the supported range of 1 to {FEATURE_LEVEL_MAX}");
    Err(ImageError::Unsupported { what })
}

/// Refuses what [`State::from_image`] would silently drop, which only a recovery may rely on.
fn check_nothing_is_dropped(image: &stored::State) -> Result<()> {
    let is_kept = |term, index| encode_log_id(decode_log_id(term, index)) == (term, index);
    check(
        is_kept(image.applied_term, image.applied_index)
            && is_kept(image.membership_term, image.membership_index),
        || "an absent log id has a term".into(),
    )?;
    check(
        image
            .recovery_window
            .as_ref()
            .is_none_or(|it| it.encoded_len() > 0),
        || "the recovery window is set but empty".into(),
    )?;
    check(image.retired_kek_ids.is_sorted_by(|a, b| a < b), || {
        "retired KEKs are not sorted".into()
    })
}

fn decode_stream(bytes: &[u8]) -> Result<stored::Stream> {
    let stream: stored::Stream = decode(bytes)?;
    check(
        stream.settings.is_some() && stream.permissions.is_some(),
        || format!("stream {} has no settings or no permissions", stream.id),
    )?;
    Ok(stream)
}

fn streams(
    images: impl Iterator<Item = Result<stored::Stream>>,
    deleted: &[stored::IdRange],
    epoch: u64,
) -> Result<StreamShards> {
    let deleted = IdRanges::from_image(deleted).ok_or(invalid("invalid deleted stream ids"))?;
    let mut streams = StreamShards::with_deleted(deleted);
    let mut previous = None;
    for image in images {
        let image = image?;
        let id = image.id;
        check(previous.replace(id) < Some(id), || {
            "streams are not sorted".into()
        })?;
        let stream = Stream::from_image(image, epoch).map_err(|mut error| {
            let (ImageError::Invalid { what } | ImageError::Unsupported { what }) = &mut error;
            what.insert_str(0, &format!("stream {id}: "));
            error
        })?;
        check(streams.id(&stream.name).is_none(), || {
            format!("stream {id} has the same name as another stream")
        })?;
        check(!streams.is_deleted(stream.id), || {
            format!("stream {id} is listed as both existing and deleted")
        })?;
        streams.insert(stream);
    }
    Ok(streams)
}

fn restore_deleting_streams(
    streams: &mut StreamShards,
    images: Vec<stored::DeletingStream>,
) -> Result<()> {
    check(
        images.is_sorted_by(|a, b| a.stream_id < b.stream_id),
        || "streams that are being deleted are not sorted".into(),
    )?;
    for image in images {
        let stored::DeletingStream {
            stream_id,
            index,
            deleted_ms,
            object_count,
            had_uploads,
            next_offset,
        } = image;
        let id = StreamId::new(stream_id).filter(|id| streams.is_deleted(*id));
        let id = id.ok_or_else(|| {
            invalid(format!(
                "stream {stream_id} is queued for object deletion but is not marked as deleted"
            ))
        })?;
        streams.insert_deleting(
            id,
            DeletingStream {
                index,
                deleted_ms,
                object_count,
                had_uploads,
                next_offset,
            },
        );
    }
    Ok(())
}

impl DeletingStream {
    fn to_image(self, id: StreamId) -> stored::DeletingStream {
        let Self {
            index,
            deleted_ms,
            object_count,
            had_uploads,
            next_offset,
        } = self;
        let stream_id = id.get();
        stored::DeletingStream {
            stream_id,
            index,
            deleted_ms,
            object_count,
            had_uploads,
            next_offset,
        }
    }
}

impl Stream {
    /// Returns the stream as a field of the image. Each page is a part, because their number has no
    /// limit.
    fn encode_parts(&self) -> impl Iterator<Item = Vec<u8>> {
        let before = self.fields_before_pages().encode_to_vec();
        let after = stored::Stream {
            index_revision: self.index_revision,
            losses: self.losses.clone(),
            producer_tombstones: self.producers.tombstones.iter().copied().collect(),
            has_forgotten_producers: self.producers.has_forgotten,
            cursors: self.cursors.to_image(),
            has_lost_cursors: self.cursors.has_lost(),
            erasures: self.erasures.as_deref().map(Erasures::to_image),
            has_lost_positions: self.has_lost_positions,
            ..Default::default()
        };
        let pages = self
            .pages
            .iter()
            .map(|page| message::encoded_len(PAGES_FIELD, page));
        let len = before.len() + pages.sum::<usize>() + after.encoded_len();
        let pages = self.pages.iter().map(|page| field(PAGES_FIELD, page));
        let start = [field_header(STREAMS_FIELD, len), before];
        start
            .into_iter()
            .chain(pages)
            .chain([after.encode_to_vec()])
    }

    fn fields_before_pages(&self) -> stored::Stream {
        let producers = self.producers.iter().map(|(id, item)| item.to_image(id));
        stored::Stream {
            id: self.id.get(),
            name: self.name.to_string(),
            object: Some(self.object.clone()),
            closed: self.closed,
            revision: self.revision,
            first_offset: self.first.get(),
            next_offset: self.next.get(),
            shipped_offset: self.shipped.get(),
            last_time_ms: self.last_time_ms,
            settings: Some(self.settings),
            permissions: Some((*self.permissions).clone()),
            wrapped_key: Some(self.wrapped_key.clone()),
            key_object_r: self.key_object_r,
            chunks: self.chunks.iter().cloned().collect(),
            open_seals: self.open_seals.clone(),
            producers: producers.collect(),
            last_digest: Bytes::copy_from_slice(&self.last_digest),
            safe_offsets: self.safe_offsets.clone(),
            garbage: self.garbage.clone(),
            pages: Vec::new(),
            index_revision: 0,
            losses: Vec::new(),
            producer_tombstones: Vec::new(),
            has_forgotten_producers: false,
            cursors: Vec::new(),
            has_lost_cursors: false,
            erasures: None,
            has_lost_positions: false,
            repaired_ms: self.repaired_ms,
            created_epoch: self.created_epoch,
            created_index: self.created_index,
            replaced_key_r: self.replaced_key_r,
        }
    }

    fn from_image(image: stored::Stream, epoch: u64) -> Result<Self> {
        let object = object(image.object.as_ref())
            .map_err(|refused| invalid(format!("{refused:?}")))?
            .clone();
        let wrapped_key = image.wrapped_key.ok_or(invalid("no wrapped key"))?;
        check(key_generation(&wrapped_key).is_some(), || {
            "the wrapped key has an invalid length".into()
        })?;
        let last_digest = <[u8; DIGEST_LEN]>::try_from(image.last_digest.as_ref())
            .map_err(|_| invalid("the digest has an invalid length"))?;
        check(image.first_offset <= image.next_offset, || {
            "the first offset is greater than the next offset".into()
        })?;
        check(image.shipped_offset <= image.next_offset, || {
            "the shipped offset is greater than the next offset".into()
        })?;
        check_safe_offsets(&image.safe_offsets, epoch)?;
        let cursors =
            Cursors::from_image(image.cursors, image.has_lost_cursors).map_err(invalid)?;
        let erasures = image.erasures.as_ref().map(Erasures::from_image);
        let mut stream = Self {
            id: StreamId::new(image.id).ok_or(invalid("the stream id is out of range"))?,
            name: image
                .name
                .parse::<StreamName>()
                .map_err(|error| invalid(error.to_string()))?,
            object,
            created_epoch: image.created_epoch,
            created_index: image.created_index,
            closed: image.closed,
            revision: image.revision,
            first: Offset::new(image.first_offset),
            next: Offset::new(image.next_offset),
            shipped: Offset::new(image.shipped_offset),
            last_time_ms: image.last_time_ms,
            settings: image.settings.unwrap_or_default(),
            permissions: Arc::new(image.permissions.unwrap_or_default()),
            wrapped_key,
            key_object_r: image.key_object_r,
            replaced_key_r: image.replaced_key_r,
            pages: Extents::default(),
            chunks: Extents::default(),
            index_revision: image.index_revision,
            garbage: image.garbage,
            open_seals: image.open_seals,
            producers: Arc::new(producers(
                image.producers,
                image.producer_tombstones,
                image.has_forgotten_producers,
            )?),
            cursors: Arc::new(cursors),
            last_digest,
            safe_offsets: image.safe_offsets,
            losses: image.losses,
            erasures: erasures.transpose().map_err(invalid)?.map(Arc::new),
            has_lost_positions: image.has_lost_positions,
            repaired_ms: image.repaired_ms,
        };
        check(are_ordered(&stream.losses), || {
            "losses are not sorted".into()
        })?;
        check(stream.garbage.is_sorted_by_key(|it| it.index), || {
            "garbage is not sorted".into()
        })?;
        let unpaged_from = image
            .chunks
            .first()
            .map_or(image.shipped_offset, |it| it.base_offset);
        let ends = [
            contiguous_offsets(&image.pages),
            contiguous_offsets(&image.chunks),
        ];
        let [pages_end, chunks_end] = ends.map(|offsets| offsets.map(|it| it.end));
        check(
            (image.pages.is_empty() || pages_end == Some(unpaged_from))
                && (image.chunks.is_empty() || chunks_end == Some(image.shipped_offset)),
            || "pages and chunks are not contiguous up to the shipped offset".into(),
        )?;
        image
            .pages
            .into_iter()
            .for_each(|page| stream.pages.push(page));
        image
            .chunks
            .into_iter()
            .for_each(|chunk| stream.chunks.push(chunk));
        check_open_seals(&stream)?;
        Ok(stream)
    }
}

fn check_safe_offsets(safe: &[stored::SafeOffset], epoch: u64) -> Result<()> {
    check(safe.is_sorted_by(|a, b| a.epoch < b.epoch), || {
        "safe offsets are not sorted by epoch".into()
    })?;
    check(safe.last().is_none_or(|last| last.epoch <= epoch), || {
        "a safe offset belongs to a future epoch".into()
    })
}

/// Checks that the sealed ranges continue the shipped chunks without gaps.
fn check_open_seals(stream: &Stream) -> Result<()> {
    let mut sealed = stream.shipped.get();
    for seal in &stream.open_seals {
        check(seal.base_offset == sealed, || {
            "sealed ranges are not contiguous".into()
        })?;
        check(seal.base_offset < seal.next_offset, || "empty seal".into())?;
        sealed = seal.next_offset;
    }
    check(sealed <= stream.next.get(), || {
        "the sealed offset is greater than the next offset".into()
    })
}

fn producers(
    images: Vec<stored::ProducerState>,
    tombstones: Vec<u64>,
    has_forgotten: bool,
) -> Result<Producers> {
    let temporary_count = images.iter().filter(|it| is_temporary(&it.name)).count();
    let larger_pool_len = temporary_count.max(images.len() - temporary_count);
    check(larger_pool_len <= PRODUCERS_PER_STREAM_MAX, || {
        "too many producers".into()
    })?;
    check(images.is_sorted_by(|a, b| a.id < b.id), || {
        "producers are not sorted".into()
    })?;
    check(tombstones.len() <= PRODUCER_TOMBSTONES_MAX, || {
        "too many tombstones".into()
    })?;
    let mut producers = Producers::default();
    producers.tombstones = tombstones.into();
    producers.has_forgotten = has_forgotten;
    let mut names = BTreeSet::new();
    for image in images {
        let id = image.id;
        check((1..=ID_MAX).contains(&id), || {
            "producer id out of range".into()
        })?;
        let producer = Producer::from_image(image)?;
        check(
            names.insert((producer.identity.clone(), producer.name.clone())),
            || format!("producer {id} has the same name as another producer"),
        )?;
        producers.insert(id, producer);
    }
    Ok(producers)
}

impl Producer {
    fn to_image(&self, id: u64) -> stored::ProducerState {
        stored::ProducerState {
            id,
            identity: self.identity.clone(),
            name: self.name.clone(),
            instance: self.instance,
            next_sequence: self.next_sequence,
            last_used_ms: self.last_used_ms,
            batches: self.batches.iter().copied().collect(),
            written_crc32c: self.written_crc32c,
        }
    }

    fn from_image(image: stored::ProducerState) -> Result<Self> {
        check(
            image.batches.len() <= producer_batches_max(&image.name),
            || "too many batches".into(),
        )?;
        let mut sequence = image.batches.first().map(|batch| batch.first_sequence);
        for batch in &image.batches {
            check(sequence == Some(batch.first_sequence), || {
                "a producer's batch sequences are not contiguous".into()
            })?;
            sequence = batch.first_sequence.checked_add(batch.record_count.into());
        }
        check(sequence.unwrap_or(0) == image.next_sequence, || {
            format!(
                "the batches of producer {} do not end at the producer's next sequence",
                image.id
            )
        })?;
        Ok(Self {
            identity: image.identity,
            name: image.name,
            instance: image.instance,
            next_sequence: image.next_sequence,
            last_used_ms: image.last_used_ms,
            batches: image.batches.into(),
            written_crc32c: image.written_crc32c,
        })
    }
}

fn encode_log_id(id: Option<LogId>) -> (u64, u64) {
    id.map_or((0, NO_INDEX), |id| (id.term, id.index))
}

fn decode_log_id(term: u64, index: u64) -> Option<LogId> {
    (index != NO_INDEX).then_some(LogId { term, index })
}

fn check(holds: bool, what: impl FnOnce() -> String) -> Result<()> {
    if holds { Ok(()) } else { Err(invalid(what())) }
}

fn invalid(what: impl Into<String>) -> ImageError {
    ImageError::Invalid { what: what.into() }
}
