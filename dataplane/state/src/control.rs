//! Applies commands, which are all state changes other than appends.
//!
//! Each command validates all of its preconditions before it changes anything.

use std::sync::Arc;

use pyramid_protocol::epoch;
use pyramid_protocol::limits::{ID_MAX, NAME_BYTES_MAX, SUBSCRIPTION_STREAMS_MAX};
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::{LogId, Offset, StreamId, StreamName};
use stored::command::Command;

use super::data::{CLUSTER_ID_LEN, Incarnation, State};
use super::extents::Extents;
use super::outcome::{ControlOutcome, ControlRefusal, StateChange};
use super::producers::{IDENTITY_BYTES_MAX, InitProducerArgs};
use super::skips::check_skips_and_parking;
use super::stream::{
    DIGEST_LEN, DeletingStream, FIRST_DIGEST, FIRST_REVISION, Stream, WRAPPED_KEY_LEN,
};
use super::subscriptions::check_shards;

/// The length of a key in bytes.
const KEY_LEN: usize = 32;

pub(super) const SHA256_LEN: usize = 32;

pub(super) type Result<T = ControlOutcome> = std::result::Result<T, ControlRefusal>;

impl State {
    pub(super) fn control(
        &mut self,
        at: LogId,
        command: &Command,
        change: &mut Option<StateChange>,
    ) -> Result {
        if let Command::Bootstrap(command) = command {
            return self.bootstrap(command, change);
        }
        if self.cluster_id.is_none() {
            return Err(ControlRefusal::NotBootstrapped);
        }
        match command {
            Command::Bootstrap(command) => self.bootstrap(command, change),
            Command::CreateStream(command) => self.create_stream(at, command, change),
            Command::PutStream(command) => self.put_stream(command, change),
            Command::DeleteStream(command) => self.delete_stream(at, command, change),
            Command::SetClosed(command) => self.set_closed(command, change),
            Command::Trim(command) => self.trim(at, command, change),
            Command::Retain(command) => self.retain(at, command, change),
            Command::Seal(command) => self.seal(at, command, change),
            Command::ChunkCommitted(command) => self.chunk_committed(at, command, change),
            Command::PageTrimmed(command) => self.page_trimmed(at, command, change),
            Command::GarbageDeleted(command) => self.garbage_deleted(command, change),
            Command::StreamKeyStored(command) => self.stream_key_stored(at, command, change),
            Command::StreamObjectsDeleted(command) => self.stream_objects_deleted(command, change),
            Command::SnapshotPublished(command) => self.snapshot_published(at, command),
            Command::DiscardEpoch(command) => self.discard_epoch(command.epoch),
            Command::EndRecoveryWindow(_) => {
                self.end_window(at.index);
                Ok(ControlOutcome::WindowEnded)
            }
            Command::SetWindowBase(command) => Ok(self.set_window_base(at.index, command.index)),
            Command::InitProducer(command) => self.init_producer(command),
            Command::RemoveProducers(command) => Ok(self.remove_producers(command)),
            Command::ChangeCursors(command) => self.change_cursors(command),
            Command::PutSubscription(command) => self.put_subscription(at, command, change),
            Command::DeleteSubscription(command) => self.delete_subscription(command, change),
            Command::RememberPositions(command) => {
                command
                    .subscriptions
                    .iter()
                    .for_each(|it| self.remember_positions(it));
                Ok(ControlOutcome::PositionsRemembered)
            }
            Command::StorePosition(command) => self.store_position(command),
            Command::Replay(command) => self.replay(at, command, change),
            Command::SetFeatureLevel(command) => self.set_feature_level(command, change),
            Command::SetIncarnation(command) => self.set_incarnation(command),
            Command::UseKek(command) => self.use_kek(at, command),
            Command::RotateStreamKey(command) => self.rotate_stream_key(at, command),
            Command::KeyObjectDeleted(command) => self.key_object_deleted(command, change),
            Command::StartEpoch(command) => self.start_epoch(at, command, change),
            Command::SetDrained(command) => {
                self.drained_index = command.drained.then_some(at.index);
                let since = self.drained_since_index.unwrap_or(at.index);
                self.drained_since_index = command.drained.then_some(since);
                Ok(ControlOutcome::DrainedSet)
            }
            Command::ChunksReplaced(command) => self.chunks_replaced(at, command),
            Command::LossesChecked(command) => self.losses_checked(command),
            Command::AcceptLoss(command) => self.accept_loss(command),
            Command::Erase(command) => self.erase(at, command),
            Command::StartErasurePass(command) => self.start_erasure_pass(command),
            Command::ErasureScanned(command) => self.erasure_scanned(at, command),
            Command::ErasureCompleted(command) => self.erasure_completed(command),
            Command::DropErasureRules(command) => self.drop_erasure_rules(command),
            Command::SweepAdvanced(command) => {
                self.swept_after.clone_from(&command.after);
                Ok(ControlOutcome::ObjectsDeleted)
            }
            Command::SetWalBudgets(command) => {
                self.wal_budgets.clone_from(&command.budgets);
                Ok(ControlOutcome::WalBudgetsSet)
            }
            // The clocks were already advanced when the entry was accepted.
            Command::SetTime(_) => Ok(ControlOutcome::TimeSet {
                time_ms: self.time_ms,
            }),
        }
    }

    fn bootstrap(
        &mut self,
        command: &stored::Bootstrap,
        change: &mut Option<StateChange>,
    ) -> Result {
        let cluster_id = <[u8; CLUSTER_ID_LEN]>::try_from(command.cluster_id.as_ref())
            .map_err(|_| invalid("invalid cluster id length"))?;
        match self.cluster_id {
            None => {
                self.cluster_id = Some(cluster_id);
                self.feature_level = self.feature_level.max(command.feature_level);
                *change = Some(StateChange::Cluster);
            }
            Some(existing) if existing == cluster_id => {}
            Some(_) => return Err(ControlRefusal::ClusterMismatch),
        }
        Ok(ControlOutcome::Bootstrapped)
    }

    fn create_stream(
        &mut self,
        at: LogId,
        command: &stored::CreateStream,
        change: &mut Option<StateChange>,
    ) -> Result {
        let object = object(command.object.as_ref())?;
        let name: StreamName = command
            .name
            .parse()
            .map_err(|_| invalid("invalid stream name"))?;
        // A new rule depends on the level in the log, or replicas of two versions would diverge.
        #[cfg(feature = "testing")]
        if command.name == super::entry::TEST_RESERVED_NAME
            && self.feature_level >= super::entry::TEST_FEATURE_LEVEL
        {
            return Err(invalid("the stream name is reserved"));
        }
        let id = StreamId::new(command.stream_id).ok_or(invalid("invalid stream id"))?;
        let wrapped_key = command
            .wrapped_key
            .clone()
            .ok_or(invalid("no wrapped key"))?;
        if wrapped_key.wrapped.len() != WRAPPED_KEY_LEN {
            return Err(invalid("the wrapped key has an invalid length"));
        }
        if let Some(stream_id) = self.streams.id(&name) {
            return Err(ControlRefusal::NameTaken { stream_id });
        }
        if self.is_id_used(id) {
            return Err(ControlRefusal::IdUsed);
        }
        self.check_kek(&wrapped_key)?;
        self.streams.insert(Stream {
            id,
            name: name.clone(),
            object: object.clone(),
            created_epoch: self.epoch,
            created_index: at.index,
            closed: false,
            revision: FIRST_REVISION,
            first: Offset::START,
            next: Offset::START,
            shipped: Offset::START,
            last_time_ms: 0,
            settings: command.settings.unwrap_or_default(),
            permissions: Arc::new(command.permissions.clone().unwrap_or_default()),
            wrapped_key,
            key_object_r: None,
            replaced_key_r: None,
            pages: Extents::default(),
            chunks: Extents::default(),
            index_revision: 0,
            garbage: Vec::new(),
            open_seals: Vec::new(),
            producers: Arc::default(),
            cursors: Arc::default(),
            last_digest: FIRST_DIGEST,
            safe_offsets: Vec::new(),
            losses: Vec::new(),
            erasures: None,
            has_lost_positions: false,
            repaired_ms: 0,
        });
        *change = Some(StateChange::StreamCreated {
            stream_id: id,
            name,
        });
        Ok(ControlOutcome::Created)
    }

    fn put_stream(
        &mut self,
        command: &stored::PutStream,
        change: &mut Option<StateChange>,
    ) -> Result {
        let object = object(command.object.as_ref())?;
        let stream = self.existing_stream(command.stream_id)?;
        if command
            .expected
            .as_ref()
            .is_some_and(|expected| *expected != stream.object)
        {
            return Err(ControlRefusal::DeclarationChanged);
        }
        check_generation(&stream.object, object)?;
        let id = stream.id;
        let settings = command.settings.unwrap_or_default();
        let permissions = command.permissions.clone().unwrap_or_default();
        // The stream was closed because its object is gone. A late put for that same object must
        // not reopen it.
        let opens = command.opens_for_another && stream.closed && stream.object.uid != object.uid;
        let revision = match opens {
            true => stream
                .revision
                .checked_add(1)
                .ok_or(ControlRefusal::Overflow)?,
            false => stream.revision,
        };
        if stream.object != *object
            || stream.settings != settings
            || *stream.permissions != permissions
        {
            self.resize(id, |stream| {
                stream.object = object.clone();
                stream.settings = settings;
                stream.permissions = Arc::new(permissions);
                stream.closed &= !opens;
                stream.revision = revision;
            })?;
            *change = Some(StateChange::StreamChanged { stream_id: id });
        }
        Ok(ControlOutcome::StreamPut)
    }

    /// Removes the stream with its key, open seals, producers, cursors and chunk references. State
    /// keeps only its id and the fact that it may have objects.
    fn delete_stream(
        &mut self,
        at: LogId,
        command: &stored::DeleteStream,
        change: &mut Option<StateChange>,
    ) -> Result {
        let id = StreamId::new(command.stream_id).ok_or(ControlRefusal::NotFound)?;
        let running_ms = self.running_ms;
        let stream = self
            .streams
            .delete(id, at.index, running_ms)
            .ok_or(ControlRefusal::NotFound)?;
        if !stream.uses_only_kek(&self.kek_id) {
            // The stream's remaining objects need an older KEK, and no entry will rotate its key.
            self.continue_rotation(at.index);
        }
        *change = Some(StateChange::StreamDeleted {
            stream_id: id,
            name: stream.name.clone(),
        });
        Ok(ControlOutcome::Deleted)
    }

    fn set_closed(
        &mut self,
        command: &stored::SetClosed,
        change: &mut Option<StateChange>,
    ) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        let id = stream.id;
        let is_change = stream.closed != command.closed;
        let revision = stream
            .revision
            .checked_add(u32::from(is_change))
            .ok_or(ControlRefusal::Overflow)?;
        if command.closed && command.for_good {
            self.resize(id, |stream| {
                Arc::make_mut(&mut stream.producers).remove_all();
            })?;
        }
        if is_change {
            let stream = self.existing_stream_mut(id)?;
            stream.closed = command.closed;
            stream.revision = revision;
            *change = Some(StateChange::StreamChanged { stream_id: id });
        }
        Ok(ControlOutcome::ClosedSet { revision })
    }

    /// The proposer ensures that the range covers whole batches; see the `state` module.
    fn seal(
        &mut self,
        at: LogId,
        command: &stored::Seal,
        change: &mut Option<StateChange>,
    ) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        let base = Offset::new(command.base_offset);
        let next = Offset::new(command.next_offset);
        if base >= next {
            return Err(invalid("an empty range"));
        }
        if base != stream.sealed() {
            return Err(ControlRefusal::NotContiguous {
                sealed: stream.sealed(),
            });
        }
        if next > stream.next {
            return Err(ControlRefusal::BeyondNext { next: stream.next });
        }
        let id = stream.id;
        let intent = at.index;
        let sealed_running_ms = self.running_ms;
        let seal = stored::OpenSeal {
            base_offset: base.get(),
            next_offset: next.get(),
            intent,
            sealed_running_ms,
        };
        self.resize(id, |stream| stream.open_seals.push(seal))?;
        *change = Some(StateChange::Sealed {
            stream_id: id,
            intent,
            next,
        });
        Ok(ControlOutcome::Sealed { intent })
    }

    fn chunk_committed(
        &mut self,
        at: LogId,
        command: &stored::ChunkCommitted,
        change: &mut Option<StateChange>,
    ) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        let chunk = command.chunk.as_ref().ok_or(invalid("no chunk"))?;
        let digest_before = digest(&command.digest_before)?;
        let digest_after = digest(&command.digest_after)?;
        if chunk.head_sha256.len() != SHA256_LEN || chunk.wrapped_key.len() != WRAPPED_KEY_LEN {
            return Err(invalid(
                "the chunk's hash or wrapped key has an invalid length",
            ));
        }
        if chunk.version == 0 {
            return Err(invalid("the chunk has no version"));
        }
        stream.check_key_generation(chunk.key_generation)?;
        if stream.key_object_r.is_none() {
            return Err(ControlRefusal::KeyNotStored);
        }
        let seal = stream
            .open_seal(command.intent)
            .ok_or(ControlRefusal::IntentClosed)?;
        let sealed_range = (seal.base_offset, seal.next_offset, seal.intent);
        if (chunk.base_offset, chunk.next_offset, chunk.intent) != sealed_range {
            return Err(ControlRefusal::RangeMismatch);
        }
        if chunk.base_offset != stream.shipped.get() {
            return Err(ControlRefusal::PreviousChunkMissing {
                shipped: stream.shipped,
            });
        }
        if digest_before != stream.last_digest {
            return Err(ControlRefusal::DigestMismatch);
        }
        let id = stream.id;
        let next = Offset::new(chunk.next_offset);
        let chunk = stored::ChunkRef {
            sealed_running_ms: seal.sealed_running_ms,
            ..chunk.clone()
        };
        let running_ms = self.running_ms;
        self.resize(id, |stream| {
            stream.commit(chunk, digest_after);
            // The chunk may have been trimmed while it was being uploaded.
            stream.mark_trimmed(at.index, running_ms);
        })?;
        *change = Some(StateChange::Shipped {
            stream_id: id,
            next,
        });
        Ok(ControlOutcome::Committed)
    }

    /// The proposer ensures that the deletion delays have passed.
    fn stream_objects_deleted(
        &mut self,
        command: &stored::StreamObjectsDeleted,
        change: &mut Option<StateChange>,
    ) -> Result {
        let stream_id = self.deleted_stream_id(command.stream_id)?;
        if self.streams.objects_deleted(stream_id) {
            *change = Some(StateChange::ObjectsDeleted { stream_id });
        }
        Ok(ControlOutcome::ObjectsDeleted)
    }

    /// Returns the id if it belongs to a deleted stream.
    fn deleted_stream_id(&self, id: u64) -> Result<StreamId> {
        let id = StreamId::new(id).ok_or(ControlRefusal::NotFound)?;
        if self.streams.stream(id).is_some() {
            return Err(ControlRefusal::StreamExists);
        }
        if self.streams.is_deleted(id) {
            Ok(id)
        } else {
            Err(ControlRefusal::NotFound)
        }
    }

    /// The first key object of a generation wins. All of them hold the same keys.
    fn stream_key_stored(
        &mut self,
        at: LogId,
        command: &stored::StreamKeyStored,
        change: &mut Option<StateChange>,
    ) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        stream.check_key_generation(command.key_generation)?;
        if let Some(r) = stream.key_object_r {
            return Ok(ControlOutcome::KeyStored { r });
        }
        let id = stream.id;
        let replaces = stream.replaced_key_r.is_some();
        self.existing_stream_mut(id)?.key_object_r = Some(command.r);
        if replaces {
            self.replace_key_object(at.index);
        }
        *change = Some(StateChange::KeyStored { stream_id: id });
        Ok(ControlOutcome::KeyStored { r: command.r })
    }

    fn init_producer(&mut self, command: &stored::InitProducer) -> Result {
        if command.name.is_empty() || command.name.len() > NAME_BYTES_MAX {
            return Err(invalid("the producer name is empty or too long"));
        }
        if command.identity.is_empty() || command.identity.len() > IDENTITY_BYTES_MAX {
            return Err(invalid("the producer identity is empty or too long"));
        }
        if !(1..=ID_MAX).contains(&command.new_id) {
            return Err(invalid("the producer id is out of range"));
        }
        let running_ms = self.running_ms;
        let id = self.existing_stream(command.stream_id)?.id;
        let lineage: Vec<u64> = self.lineage().collect();
        let request = InitProducerArgs {
            identity: &command.identity,
            name: &command.name,
            resume_id: command.resume_id,
            allow_restart: command.allow_restart,
            new_id: command.new_id,
            writer_epoch: self.epoch,
            lineage: &lineage,
        };
        self.resize(id, |stream| {
            Arc::make_mut(&mut stream.producers).init(&request, running_ms)
        })?
        .map(ControlOutcome::ProducerReady)
    }

    fn put_subscription(
        &mut self,
        at: LogId,
        command: &stored::PutSubscription,
        change: &mut Option<StateChange>,
    ) -> Result {
        let subscription = command
            .subscription
            .as_ref()
            .ok_or(invalid("no subscription"))?;
        check_subscription(subscription)?;
        let subscription = &self.subscription_after(subscription, command, at.index);
        let name = &subscription.name;
        let expected = command.expected.as_ref();
        if let Some(existing) = self.subscriptions.get(name) {
            let existing_object = object(existing.object.as_ref())?;
            if expected.is_some_and(|expected| expected != existing_object) {
                return Err(ControlRefusal::DeclarationChanged);
            }
            let new_object = object(subscription.object.as_ref())?;
            check_generation(existing_object, new_object)?;
            // Another object may belong to an application whose positions are not split.
            if existing_object.uid == new_object.uid
                && subscription.shard_count() < existing.shard_count()
            {
                return Err(invalid(
                    "the number of shards cannot be lowered; run fewer Pods",
                ));
            }
            if existing_object.uid == new_object.uid
                && subscription.at_least_once != existing.at_least_once
            {
                return Err(invalid(
                    "the guarantee cannot be changed; create another subscription",
                ));
            }
            if **existing == *subscription {
                return Ok(ControlOutcome::SubscriptionPut);
            }
        } else if expected.is_some_and(|expected| !expected.uid.is_empty()) {
            return Err(ControlRefusal::NotFound);
        }
        Arc::make_mut(&mut self.subscriptions).insert(subscription.clone());
        self.acknowledged
            .declare(name, Some(subscription), self.running_ms);
        *change = Some(StateChange::Subscription { name: name.clone() });
        Ok(ControlOutcome::SubscriptionPut)
    }

    fn delete_subscription(
        &mut self,
        command: &stored::DeleteSubscription,
        change: &mut Option<StateChange>,
    ) -> Result {
        if self.subscriptions.get(&command.name).is_none() {
            return Err(ControlRefusal::NotFound);
        }
        self.store_starts(&command.name);
        Arc::make_mut(&mut self.subscriptions).remove(&command.name);
        self.acknowledged
            .declare(&command.name, None, self.running_ms);
        *change = Some(StateChange::Subscription {
            name: command.name.clone(),
        });
        Ok(ControlOutcome::SubscriptionDeleted)
    }

    /// An unsupported level never gets here, because decoding the entry has stopped the replica.
    fn set_feature_level(
        &mut self,
        command: &stored::SetFeatureLevel,
        change: &mut Option<StateChange>,
    ) -> Result {
        if command.level < self.feature_level {
            return Err(ControlRefusal::FeatureLevelDowngrade {
                level: self.feature_level,
            });
        }
        if command.level > self.feature_level {
            self.feature_level = command.level;
            *change = Some(StateChange::Cluster);
        }
        Ok(ControlOutcome::FeatureLevelSet)
    }

    fn start_epoch(
        &mut self,
        at: LogId,
        command: &stored::StartEpoch,
        change: &mut Option<StateChange>,
    ) -> Result {
        let stored::StartEpoch {
            epoch,
            incarnation,
            streams: uncertain,
        } = command;
        let incarnation = Incarnation::from_bytes(incarnation, &[])
            .ok_or(invalid("the incarnation id is malformed"))?;
        if epoch::number(*epoch) <= epoch::number(self.epoch) {
            return Err(invalid("the epoch does not rise"));
        }
        self.epoch = *epoch;
        self.incarnation = Some(incarnation);
        self.wal_budgets.clear();
        Arc::make_mut(&mut self.epoch_starts).push(stored::EpochStart {
            epoch: *epoch,
            previous_index: at.index.saturating_sub(1),
            index: at.index,
            running_ms: self.running_ms,
            abandoned_index: at.index,
        });
        let ids: Vec<StreamId> = self.streams.iter().map(|stream| stream.id).collect();
        for id in ids {
            let found = uncertain
                .binary_search_by_key(&id.get(), |it| it.stream_id)
                .ok();
            let known = found
                .and_then(|at| uncertain.get(at))
                .map(|it| it.safe_offset);
            self.resize(id, |stream| {
                let offset = known.unwrap_or(u64::MAX).min(stream.next.get());
                stream.safe_offsets.push(stored::SafeOffset {
                    epoch: *epoch,
                    offset,
                });
            })?;
        }
        *change = Some(StateChange::Cluster);
        Ok(ControlOutcome::EpochStarted)
    }

    pub(super) fn existing_stream(&self, id: u64) -> Result<&Arc<Stream>> {
        StreamId::new(id)
            .and_then(|id| self.streams.stream(id))
            .ok_or(ControlRefusal::NotFound)
    }

    pub(super) fn existing_stream_mut(&mut self, id: StreamId) -> Result<&mut Stream> {
        self.streams.stream_mut(id).ok_or(ControlRefusal::NotFound)
    }

    pub(super) fn resize<T>(
        &mut self,
        id: StreamId,
        change: impl FnOnce(&mut Stream) -> T,
    ) -> Result<T> {
        self.streams
            .resize(id, change)
            .ok_or(ControlRefusal::NotFound)
    }
}

/// Validates a subscription from a command or an image.
pub(super) fn check_subscription(subscription: &stored::Subscription) -> Result<()> {
    object(subscription.object.as_ref())?;
    if subscription.name.is_empty() || subscription.name.len() > NAME_BYTES_MAX {
        return Err(invalid("the subscription name is empty or too long"));
    }
    let streams_min = usize::from(!subscription.has_starts());
    if !(streams_min..=SUBSCRIPTION_STREAMS_MAX).contains(&subscription.streams.len()) {
        return Err(invalid(
            "the subscription lists no streams or too many streams",
        ));
    }
    if !is_ascending(&subscription.streams) || !is_ascending(&subscription.service_accounts) {
        return Err(invalid(
            "the subscription's streams and service accounts must be sorted and unique",
        ));
    }
    if subscription
        .streams
        .iter()
        .any(|name| name.parse::<StreamName>().is_err())
    {
        return Err(invalid("the subscription lists an invalid stream name"));
    }
    check_shards(subscription).map_err(|_| invalid("invalid number of shards"))?;
    check_skips_and_parking(subscription)
        .map_err(|_| invalid("the subscription has invalid skips, retry token or parking"))?;
    match stored::StartFrom::try_from(subscription.start_from) {
        Ok(stored::StartFrom::Earliest | stored::StartFrom::Latest) => {}
        Ok(stored::StartFrom::Unspecified) | Err(_) => {
            return Err(invalid("invalid start position"));
        }
    }
    match stored::DeliveryMode::try_from(subscription.mode) {
        Ok(stored::DeliveryMode::Broadcast) if subscription.at_least_once => Err(invalid(
            "at-least-once delivery requires the mode Exclusive",
        )),
        Ok(stored::DeliveryMode::Broadcast | stored::DeliveryMode::Exclusive) => Ok(()),
        Ok(stored::DeliveryMode::Unspecified) | Err(_) => Err(invalid("invalid delivery mode")),
    }
}

fn is_ascending<T: Ord>(list: &[T]) -> bool {
    list.is_sorted_by(|a, b| a < b)
}

pub(super) fn object(object: Option<&stored::ObjectRef>) -> Result<&stored::ObjectRef> {
    match object {
        Some(object)
            if !object.uid.is_empty()
                && object.uid.len() <= NAME_BYTES_MAX
                && object.namespace_uid.len() <= NAME_BYTES_MAX =>
        {
            Ok(object)
        }
        Some(_) | None => Err(invalid("object uid is missing or too long")),
    }
}

/// Refuses an older generation of the same object. A different uid is a new object with the same
/// name, whose generations start over.
fn check_generation(existing: &stored::ObjectRef, put: &stored::ObjectRef) -> Result<()> {
    if existing.uid == put.uid && put.generation < existing.generation {
        return Err(ControlRefusal::StaleGeneration {
            generation: existing.generation,
        });
    }
    Ok(())
}

fn digest(bytes: &[u8]) -> Result<[u8; DIGEST_LEN]> {
    <[u8; DIGEST_LEN]>::try_from(bytes).map_err(|_| invalid("invalid digest length"))
}

pub(super) const fn invalid(what: &'static str) -> ControlRefusal {
    ControlRefusal::Invalid { what }
}

// This section implements key rotation.
//
// A new generation is committed before it is stored anywhere else, so all key objects of one log
// agree on it. From that entry on, no chunk of an older generation is committed.

impl State {
    /// Returns the id of the active KEK, or an empty string if none has been recorded yet.
    #[must_use]
    pub fn kek_id(&self) -> &str {
        &self.kek_id
    }

    /// Returns the index of the last entry that changed which KEKs are needed. Earlier snapshots,
    /// the keys in them, and the objects of streams deleted before it may need an older KEK.
    #[must_use]
    pub fn keys_changed_index(&self) -> u64 {
        self.keys_changed_index
    }

    pub(super) fn use_kek(&mut self, at: LogId, command: &stored::UseKek) -> Result {
        if command.kek_id.is_empty() {
            return Err(invalid("the KEK id is missing"));
        }
        if (&self.kek_id, &self.kek_fingerprint) != (&command.kek_id, &command.fingerprint) {
            let retired = Arc::make_mut(&mut self.retired_kek_ids);
            let before = std::mem::replace(&mut self.kek_id, command.kek_id.clone());
            retired.extend(Some(before).filter(|before| !before.is_empty()));
            retired.remove(&command.kek_id);
            self.kek_fingerprint = bytes::Bytes::copy_from_slice(&command.fingerprint);
            self.keys_changed_index = at.index;
            self.record_rotation_time();
        }
        Ok(ControlOutcome::KekActivated)
    }

    /// Returns whether all stream keys and key objects use the active KEK. This visits every stream.
    #[must_use]
    pub fn is_rotated(&self) -> bool {
        self.streams
            .iter()
            .all(|stream| stream.uses_only_kek(&self.kek_id))
    }

    /// Returns whether a stream or the objects of a deleted one may need an older KEK. Snapshots do
    /// not count. This visits every stream.
    #[must_use]
    pub fn needs_older_kek(&self) -> bool {
        let mut deleting = self.streams.all_deleting();
        deleting.any(|(_, it)| self.keeps_older_kek(it)) || !self.is_rotated()
    }

    /// Returns whether the objects of a deleted stream may need an older KEK.
    #[must_use]
    pub fn keeps_older_kek(&self, deleting: &DeletingStream) -> bool {
        deleting.had_uploads && deleting.index <= self.keys_changed_index
    }

    /// An older KEK may have been removed from the key file since the command was proposed.
    fn check_kek(&self, wrapped_key: &stored::WrappedKey) -> Result<()> {
        let is_active = self.kek_id.is_empty() || wrapped_key.kek_id == self.kek_id;
        if is_active {
            Ok(())
        } else {
            Err(ControlRefusal::KekMismatch)
        }
    }

    pub(super) fn rotate_stream_key(
        &mut self,
        at: LogId,
        command: &stored::RotateStreamKey,
    ) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        let wrapped_key = command
            .wrapped_key
            .clone()
            .ok_or(invalid("no wrapped key"))?;
        let generation =
            key_generation(&wrapped_key).ok_or(invalid("the wrapped key has an invalid length"))?;
        stream.check_key_generation(generation - 1)?;
        self.check_kek(&wrapped_key)?;
        self.resize(stream.id, |stream| {
            stream.replaced_key_r = stream.key_object_r.take().or(stream.replaced_key_r);
            stream.wrapped_key = wrapped_key;
        })?;
        self.continue_rotation(at.index);
        Ok(ControlOutcome::KeyRotated)
    }

    pub(super) fn key_object_deleted(
        &mut self,
        command: &stored::KeyObjectDeleted,
        change: &mut Option<StateChange>,
    ) -> Result {
        let stream = self.existing_stream(command.stream_id)?;
        let id = stream.id;
        stream.check_key_generation(command.key_generation)?;
        if stream.replaced_key_r.is_some() && stream.key_object_r.is_some() {
            self.existing_stream_mut(id)?.replaced_key_r = None;
            *change = Some(StateChange::ObjectsDeleted { stream_id: id });
        }
        Ok(ControlOutcome::ObjectsDeleted)
    }
}

impl Stream {
    /// Returns the newest generation of the stream key, from 1.
    #[must_use]
    pub fn key_generation(&self) -> u32 {
        key_generation(&self.wrapped_key).unwrap_or(1)
    }

    /// Checks that a command was built with the newest generation.
    ///
    /// # Errors
    ///
    /// Returns [`ControlRefusal::KeyGenerationMismatch`].
    pub fn check_key_generation(&self, generation: u32) -> Result<()> {
        let is_newest = generation == self.key_generation();
        if is_newest {
            Ok(())
        } else {
            Err(ControlRefusal::KeyGenerationMismatch)
        }
    }

    /// Returns whether the stream has a key object of any generation.
    #[must_use]
    pub fn has_key_object(&self) -> bool {
        self.key_object_r.is_some() || self.replaced_key_r.is_some()
    }

    /// Returns whether a key object must be stored or deleted to complete a rotation.
    #[must_use]
    pub fn has_outdated_key_object(&self) -> bool {
        // A recovery may find chunks without a key object.
        self.replaced_key_r.is_some() || (self.key_object_r.is_none() && self.chunk_count() > 0)
    }

    /// Returns whether the stream's key and key objects use this KEK and no other.
    #[must_use]
    pub fn uses_only_kek(&self, kek_id: &str) -> bool {
        self.wrapped_key.kek_id == kek_id && !self.has_outdated_key_object()
    }
}

/// Returns the number of generations in a wrapped stream key, or `None` if its length is invalid.
pub(super) fn key_generation(key: &stored::WrappedKey) -> Option<u32> {
    let later = key
        .wrapped
        .len()
        .checked_sub(WRAPPED_KEY_LEN)
        .filter(|len| len % KEY_LEN == 0)?;
    u32::try_from(1 + later / KEY_LEN).ok()
}

// This section tracks the ownership of the owner file.
//
// Every start of a Writer generates a new incarnation. It is committed to the log first and written
// to the object store afterwards. If the Writer crashes in between, the log accepts both the old
// and the new value, and the next start completes the change.

impl State {
    /// Accepts an incarnation that succeeds or confirms the current one. An unconfirmed incarnation
    /// is never skipped, because the object store may hold it. `force` overrides these rules.
    pub(super) fn set_incarnation(&mut self, command: &stored::SetIncarnation) -> Result {
        let new = Incarnation::from_bytes(&command.incarnation, &command.before)
            .ok_or(invalid("the incarnation id is malformed"))?;
        let follows = self.incarnation.is_none_or(|current| {
            new == current
                || new == current.confirmed()
                || (current.before.is_none() && new.before == Some(current.current))
        });
        if !follows && !command.force {
            return Err(ControlRefusal::IncarnationMismatch);
        }
        self.incarnation = Some(new);
        Ok(ControlOutcome::IncarnationSet)
    }

    /// Returns the incarnation of this log, or `None` if none has been set yet.
    #[must_use]
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.incarnation
    }

    /// Returns whether the log refers to any object, including objects that await deletion.
    #[must_use]
    pub fn has_objects(&self) -> bool {
        // A key object is stored before any chunk.
        self.snapshot.is_some()
            || self.streams.iter().any(|stream| stream.has_key_object())
            || self
                .streams
                .all_deleting()
                .any(|(_, deleting)| deleting.object_count > 0)
    }
}

impl State {
    /// Returns the newest published snapshot. Entries up to its index may be purged.
    #[must_use]
    pub fn snapshot(&self) -> Option<&Arc<stored::SnapshotDescriptor>> {
        self.snapshot.as_ref()
    }

    pub(super) fn snapshot_published(
        &mut self,
        at: LogId,
        command: &stored::SnapshotPublished,
    ) -> Result {
        let snapshot = command.snapshot.as_ref().ok_or(invalid("no snapshot"))?;
        check_snapshot(snapshot).map_err(invalid)?;
        // `complete_at` must refer to a state that was applied before this entry.
        if snapshot.complete_at >= at.index || !self.descends_from(snapshot.epoch) {
            return Err(invalid("snapshot is ahead of the applied state"));
        }
        if let Some(newest) = self.snapshot.as_deref()
            && (snapshot.epoch, snapshot.index) <= (newest.epoch, newest.index)
        {
            return Err(ControlRefusal::StaleSnapshot {
                newest: newest.index,
            });
        }
        self.snapshot = Some(Arc::new(snapshot.clone()));
        self.retain_snapshot(snapshot, &command.released_indexes);
        Ok(ControlOutcome::SnapshotPublished)
    }
}

/// Validates a snapshot descriptor from a command or an image.
pub(super) fn check_snapshot(
    snapshot: &stored::SnapshotDescriptor,
) -> std::result::Result<(), &'static str> {
    if snapshot.sha256.len() != SHA256_LEN {
        return Err("the snapshot hash has an invalid length");
    }
    if snapshot.membership.is_none() || snapshot.membership_index > snapshot.index {
        return Err("the snapshot's membership is missing or newer than the snapshot");
    }
    if snapshot.complete_at < snapshot.index {
        return Err("the snapshot's completion index is lower than its last log index");
    }
    Ok(())
}
