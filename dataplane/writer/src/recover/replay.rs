//! Loads a snapshot and applies the archive with [`State::apply`].
//!
//! Whole objects are applied, so the result is a complete prefix of the lost log. Every object that
//! reaches beyond that prefix, or contradicts it, is reported. The exceptions are the late uploads of a
//! fenced Writer. A [`Limit`] ends the replay earlier.
//!
//! The replay also ends before an object with an outcome that differs from its own. All earlier
//! outcomes are the same, so that prefix has the offsets of the lost log.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use pyramid_protocol::pb::stored::v1::ChunkRef;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::{Offset, StreamId};
use pyramid_state::State;
use pyramid_state::entry::{self, Entry, is_known_feature_level};
use pyramid_state::live_index::LiveIndex;
use pyramid_storage::ObjectKey;
use pyramid_storage::cluster_file::ClusterFile;
use pyramid_storage::key_object::OpenError;

use super::archived::{ArchivedChunk, ChunkId};
use super::limit::Limit;
use super::listing::BucketListing;
use super::report::{Loss, RecoveryReport, SkippedObject};
use super::scan::{ArchiveReader, BucketScanner, ReadArchive};
use super::types::{Error, RecoveryPhase};
use crate::objects::archive::log_listing::{self, LogPosition};
use crate::objects::archive::outcomes::OutcomeMismatch;
use crate::objects::archive::{self, Archive, EntryDigest, ListedArchive, ReplayEntry};

/// The number of unused archive objects that are read to name the streams in them.
const INSPECTED_OBJECTS_MAX: usize = 32;

/// The number of the oldest snapshots of an epoch, and of the newest, that are read to find another
/// history. Both histories start at about the same index, and the longer one ends the listing.
const COMPARED_SNAPSHOTS: usize = 2;

/// The lost log, as far as it has been applied.
#[derive(Clone, Default)]
pub(super) struct Replay {
    pub(super) state: State,
    /// The batches that only the archive holds.
    pub(super) live: LiveIndex,
    pub(super) snapshot: Option<ObjectKey>,
    /// The index of the first entry after the snapshot.
    pub(super) first_index: u64,
    /// The objects that were applied, in order.
    pub(super) applied: Vec<ListedArchive>,
    /// The Writer's archive interval, according to the last object.
    pub(super) interval_ms: u64,
    /// The sections of `state` that have lost objects, which others can replace.
    pub(super) repairs: Vec<Repair>,
    /// The lost chunks in those sections whose records the archive has.
    pub(super) rebuilt: BTreeMap<ChunkId, Arc<ArchivedChunk>>,
    /// The objects of `state` that are lost, and that no other chunk replaces.
    pub(super) absent: BTreeSet<ObjectKey>,
    /// The log times in the object before which a limit has ended the replay.
    pub(super) next_object_ms: Option<RangeInclusive<u64>>,
    /// The newest log time that a replay from a newer snapshot has reached.
    newest_ms: u64,
    /// The newer snapshots that cannot be opened.
    unreadable: Vec<((u32, u64), SkippedObject)>,
    /// The digests of the applied entries at which a listed object ends, or after which one starts.
    digests: BTreeMap<u64, EntryDigest>,
}

/// The chunks that replace a section of an index.
#[derive(Clone)]
pub(super) struct Repair {
    pub(super) stream_id: StreamId,
    pub(super) chunks: Vec<ChunkRef>,
    pub(super) is_page: bool,
    /// Whether `chunks` differs from the section already, without the rebuilt chunks.
    pub(super) has_replacements: bool,
}

/// What one pass over the archive could not apply.
#[derive(Default)]
struct UnappliedObjects {
    /// The objects that cannot be opened, each with the epoch and the index at which it ends.
    unreadable: Vec<((u32, u64), ObjectKey, OpenError)>,
    /// The objects that only a leaked key can have encrypted.
    forged: Vec<ObjectKey>,
    /// The objects of another history.
    conflicting: Vec<ListedArchive>,
    /// The objects after a gap, and those from a mismatch on.
    unreached: Vec<ListedArchive>,
    /// The object with an outcome that differs, and its [`Loss::OutcomeMismatch`].
    mismatch: Option<(ListedArchive, Loss)>,
}

/// Continues the `earlier` replay, or else starts from the newest snapshot that leads to a complete
/// state.
pub(super) async fn run(
    scanner: &BucketScanner,
    listing: &mut BucketListing,
    file: Option<&ClusterFile>,
    earlier: Option<Replay>,
) -> Result<(Replay, RecoveryReport), Error> {
    let mut continued = None;
    let limit = Limit::NONE;
    if let Some(mut replay) = earlier {
        let rest = replay.extend(scanner, listing, &limit).await?;
        let next = (replay.state.epoch(), replay.state.next_index());
        let is_newest = listing
            .snapshots
            .last()
            .is_none_or(|(it, _)| (it.epoch, it.index) < next);
        continued = is_newest.then_some((replay, rest));
    }
    let (replay, rest) = match continued {
        Some(continued) => continued,
        None => start(scanner, listing, &limit).await?,
    };
    let mut report = RecoveryReport {
        newest_ms: replay.newest_ms.max(replay.state.time_ms()),
        ..RecoveryReport::default()
    };
    replay
        .report_rest(scanner, listing, rest, &mut report)
        .await?;
    if let Some(key) = replay.find_twin(scanner, listing).await? {
        report.losses.push(Loss::OtherHistory {
            key,
            epoch: replay.state.epoch(),
        });
    }
    replay
        .report_earlier_epochs(scanner, file, &mut report)
        .await?;
    // Only a Writer records its term. A recovery that was interrupted has used no epoch.
    let used = file
        .filter(|file| file.holder.term.is_some())
        .map(|file| file.epoch);
    let missing = used.filter(|epoch| *epoch > replay.state.epoch());
    report
        .losses
        .extend(missing.map(|epoch| Loss::MissingEpoch { epoch }));
    Ok((replay, report))
}

/// Returns the newest complete state within `limit`, if the bucket still has one. A state before a
/// mismatch does not count, because the caller would give up later records without a loss.
pub(super) async fn up_to(
    scanner: &BucketScanner,
    listing: &mut BucketListing,
    limit: &Limit,
) -> Result<Option<Replay>, Error> {
    match try_start(scanner, listing, limit).await {
        Ok(Some((replay, UnappliedObjects { mismatch: None, .. }))) => Ok(Some(replay)),
        Ok(_) | Err(Error::OutcomeMismatch(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn try_start(
    scanner: &BucketScanner,
    listing: &mut BucketListing,
    limit: &Limit,
) -> Result<Option<(Replay, UnappliedObjects)>, Error> {
    match start(scanner, listing, limit).await {
        Ok(started) => Ok(Some(started)),
        Err(Error::NoLog { .. } | Error::Key(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Like [`up_to`] for a limit before the newest state. Also returns the missing or unusable objects
/// at which the replay has ended, if it has not reached the limit.
pub(super) async fn until(
    scanner: &BucketScanner,
    listing: &mut BucketListing,
    limit: &Limit,
) -> Result<Option<(Replay, Vec<Loss>)>, Error> {
    let Some((replay, rest)) = try_start(scanner, listing, limit).await? else {
        return Ok(None);
    };
    let mut report = RecoveryReport::default();
    if replay.next_object_ms.is_none() {
        replay
            .report_rest(scanner, listing, rest, &mut report)
            .await?;
    }
    let causes = report
        .losses
        .into_iter()
        .chain(report.tail)
        .filter(|it| it.stream().is_none());
    Ok(Some((replay, causes.collect())))
}

/// Returns the log time of the oldest complete state that the listed objects lead to.
pub(super) async fn earliest_ms(
    scanner: &BucketScanner,
    listing: &mut BucketListing,
) -> Result<Option<u64>, Error> {
    let mut starts = Vec::from_iter(listing.has_all_snapshots().then_some(None));
    starts.extend(listing.snapshots.iter().copied().map(Some));
    let limit = Limit {
        ends_when_complete: true,
        ..Limit::NONE
    };
    for snapshot in starts {
        let state = match snapshot {
            Some((name, len)) => scanner.snapshot(&name, len).await?.ok(),
            None => Some(State::default()),
        };
        let Some(state) = state else { continue };
        let mut replay = Replay {
            state,
            ..Replay::default()
        };
        replay.extend(scanner, listing, &limit).await?;
        if replay.is_complete() {
            return Ok(Some(replay.state.time_ms()));
        }
    }
    Ok(None)
}

/// Returns where the archive has records beyond a State that was `rebuilt` from chunks.
pub(super) async fn records_beyond(
    scanner: &BucketScanner,
    listing: &mut BucketListing,
    rebuilt: &State,
) -> Result<Vec<Loss>, Error> {
    let (archived, mismatch) = match start(scanner, listing, &Limit::NONE).await {
        Ok((replay, rest)) => (replay.state, rest.mismatch),
        Err(error) if error.is_store_failure() => return Err(error),
        Err(Error::OutcomeMismatch(loss)) => return Ok(vec![loss]),
        Err(_) => return Ok(Vec::new()),
    };
    let left_out = archived.streams_by_name("", None).filter_map(|stream| {
        let from = rebuilt
            .stream(stream.id)
            .map_or(stream.first, |it| it.next.max(stream.first));
        (from < stream.next).then(|| Loss::LeftOut {
            stream: stream.name.to_string(),
            from,
        })
    });
    Ok(mismatch
        .map(|(_, loss)| loss)
        .into_iter()
        .chain(left_out)
        .collect())
}

/// Returns how many of the listed snapshots remain without the newest ones that exceed `limit`. Only
/// its content shows the time of a snapshot, which rises within each epoch.
async fn snapshots_within(
    scanner: &BucketScanner,
    listing: &BucketListing,
    limit: &Limit,
) -> Result<usize, Error> {
    let snapshots = &listing.snapshots;
    let mut end = listing.snapshots.len();
    while let Some((last, _)) = end.checked_sub(1).and_then(|at| snapshots.get(at)) {
        let first = snapshots.partition_point(|(it, _)| it.epoch < last.epoch);
        let mut low = first;
        let mut high = end;
        while low < high
            && let Some((name, len)) = snapshots.get(low.midpoint(high))
        {
            let mut is_within = name.index < limit.next_index;
            if is_within && limit.time_ms < u64::MAX {
                let opened = scanner.snapshot(name, *len).await?.ok();
                is_within = opened.is_none_or(|state| limit.allows_state(&state));
            }
            let middle = low.midpoint(high);
            (low, high) = if is_within {
                (middle + 1, high)
            } else {
                (low, middle)
            };
        }
        if low > first {
            return Ok(low);
        }
        end = first;
    }
    Ok(0)
}

async fn start(
    scanner: &BucketScanner,
    listing: &mut BucketListing,
    limit: &Limit,
) -> Result<(Replay, UnappliedObjects), Error> {
    let mut count = snapshots_within(scanner, listing, limit).await?;
    while count == 0 && !listing.has_all_snapshots() {
        listing.add_older_snapshots(&scanner.chunks).await?;
        count = snapshots_within(scanner, listing, limit).await?;
    }
    let mut starts: Vec<_> = listing
        .snapshots
        .iter()
        .take(count)
        .rev()
        .copied()
        .map(Some)
        .collect();
    // Before the first snapshot, the archive starts with the first entry.
    starts.extend(listing.has_all_snapshots().then_some(None));
    let mut unreadable = Vec::new();
    let mut has_opened = false;
    let mut newest_ms = 0;
    let mut mismatch: Option<(ListedArchive, Loss)> = None;
    for snapshot in starts {
        let mut replay = Replay {
            newest_ms,
            ..Replay::default()
        };
        if let Some((name, len)) = snapshot {
            let key = scanner.snapshot_key(&name);
            match scanner.snapshot(&name, len).await? {
                Ok(state) if !limit.allows_state(&state) => continue,
                Ok(state) => {
                    replay.first_index = state.next_index();
                    replay.snapshot = Some(key);
                    replay.state = state;
                }
                Err(error) => {
                    unreadable.push(((name.epoch, name.index), key, error));
                    continue;
                }
            }
        }
        let mut rest = replay.extend(scanner, listing, limit).await?;
        // The mismatch that left a newer snapshot incomplete counts until a replay gets past it.
        mismatch.take_if(|(it, _)| it.name.last < replay.state.next_index());
        mismatch = rest.mismatch.take().or(mismatch);
        if replay.is_complete() {
            replay.unreadable = unreadable.into_iter().map(skip).collect();
            return Ok((replay, UnappliedObjects { mismatch, ..rest }));
        }
        newest_ms = replay.state.time_ms().max(newest_ms);
        has_opened |= replay.state.applied().is_some();
        unreadable.extend(rest.unreadable.into_iter().filter(|_| snapshot.is_none()));
    }
    if let Some((_, loss)) = mismatch {
        return Err(Error::OutcomeMismatch(loss));
    }
    let mut errors = unreadable.into_iter().map(|(_, _, error)| error);
    let first = errors.next();
    match first {
        Some(error @ (OpenError::UnknownKek { .. } | OpenError::WrongKek { .. }))
            if !has_opened =>
        {
            Err(Error::Key(error))
        }
        Some(error) => Err(Error::NoLog {
            reason: error.to_string(),
        }),
        None => Err(Error::NoLog {
            reason: "snapshots or archive objects are missing".to_owned(),
        }),
    }
}

fn skip<End>((end, key, error): (End, ObjectKey, OpenError)) -> (End, SkippedObject) {
    (
        end,
        SkippedObject {
            key,
            reason: error.to_string(),
        },
    )
}

impl Replay {
    /// Wraps a State whose records are all in committed chunks.
    pub(super) fn of(state: State) -> Self {
        Self {
            state,
            ..Self::default()
        }
    }

    /// Returns the applied objects that may hold live batches.
    pub(super) fn live_objects(&self) -> Vec<ListedArchive> {
        let oldest = self.live.oldest_index().unwrap_or(u64::MAX);
        self.applied
            .iter()
            .filter(|it| it.name.last >= oldest)
            .copied()
            .collect()
    }

    /// Returns whether every record is in a committed chunk or in an applied object. A snapshot by
    /// itself may lack records that later entries commit.
    pub(super) fn is_complete(&self) -> bool {
        self.state.cluster_id().is_some()
            && self.state.streams().all(|stream| {
                self.live.live_from(stream.id).unwrap_or(stream.next) == stream.shipped
            })
    }

    /// Applies the objects that continue the log within `limit`, up to the first with a mismatch.
    ///
    /// That object is partly applied by then, so the replay is repeated without it. A clone before
    /// each object would copy the live index, and every stream that the object changes.
    async fn extend(
        &mut self,
        scanner: &BucketScanner,
        listing: &mut BucketListing,
        limit: &Limit,
    ) -> Result<UnappliedObjects, Error> {
        let epoch = self.state.epoch();
        let next = self.state.next_index();
        listing
            .add_archive_from(&scanner.chunks, (epoch, next))
            .await?;
        let mut objects = archive::objects_to_replay(&listing.archive, epoch..u32::MAX, next);
        let start = self.clone();
        let mut unused = Vec::new();
        let mut mismatch = None;
        loop {
            let mut rest = Box::pin(self.apply_objects(scanner, &objects, limit)).await?;
            let Some((listed, loss)) = rest.mismatch.take() else {
                objects.retain(|it| it.name.first > self.state.next_index());
                objects.append(&mut unused);
                return Ok(UnappliedObjects {
                    unreached: objects,
                    mismatch,
                    ..rest
                });
            };
            let count = objects.iter().take_while(|it| **it != listed).count();
            unused.splice(..0, objects.drain(count..));
            mismatch = Some((listed, loss));
            self.clone_from(&start);
        }
    }

    /// Applies `objects` up to a gap or `limit`. After an error or a mismatch, the replay is invalid.
    async fn apply_objects(
        &mut self,
        scanner: &BucketScanner,
        objects: &[ListedArchive],
        limit: &Limit,
    ) -> Result<UnappliedObjects, Error> {
        let ends = objects
            .iter()
            .flat_map(|it| [it.name.first.saturating_sub(1), it.name.last]);
        let ends: BTreeSet<u64> = ends.collect();
        let mut rest = UnappliedObjects::default();
        scanner.start(RecoveryPhase::Replaying, objects.len());
        let mut reader = ArchiveReader::new(scanner, objects.to_vec());
        while reader
            .peek()
            .is_some_and(|it| it.name.first <= self.state.next_index())
            && !(limit.ends_when_complete && self.is_complete())
            && let Some(ReadArchive {
                listed,
                key,
                opened,
            }) = reader.next().await?
        {
            let is_new = listed.name.last >= self.state.next_index();
            match opened {
                Err(error) => {
                    rest.unreadable
                        .push(((listed.name.epoch, listed.name.last), key, error));
                }
                Ok((_, kek_id)) if self.state.is_kek_retired(&kek_id) => {
                    rest.forged.extend(is_new.then_some(key));
                }
                Ok((archive, _)) if !self.agrees_with(&archive) => rest.conflicting.push(listed),
                Ok((archive, _)) if is_new => {
                    if let Some(times) = self.times_beyond(limit, listed, &archive) {
                        self.next_object_ms = Some(times);
                        break;
                    }
                    let compared = self.apply(&archive, &ends);
                    // An unknown level has other rules, and so explains a mismatch.
                    let level = self.state.feature_level();
                    if !is_known_feature_level(level) {
                        let reason = format!("it has feature level {level}");
                        return Err(Error::UnsupportedVersion { key, reason });
                    }
                    if let Err(mismatch) = compared {
                        let reason = mismatch.to_string();
                        rest.mismatch = Some((listed, Loss::OutcomeMismatch { key, reason }));
                        break;
                    }
                    self.applied.push(listed);
                }
                Ok(_) => {}
            }
        }
        Ok(rest)
    }

    /// Returns the log times of the first and the last entry of an object, if it exceeds `limit`.
    fn times_beyond(
        &self,
        limit: &Limit,
        ListedArchive { name, .. }: ListedArchive,
        archive: &Archive,
    ) -> Option<RangeInclusive<u64>> {
        let stamps = || {
            archive
                .entries
                .iter()
                .filter_map(|it| entry::stamp_of(&it.head))
        };
        let now = (self.state.time_ms(), self.state.running_ms());
        let (last_ms, running_ms) = stamps()
            .next_back()
            .map_or(now, |it| (it.time_ms, it.running_ms));
        let first_ms = stamps().next().map_or(last_ms, |it| it.time_ms);
        let is_allowed = limit.allows((name.epoch, name.last), last_ms, running_ms);
        (!is_allowed).then_some(first_ms..=last_ms)
    }

    /// Returns whether an object and the applied entries are from one history where they meet.
    fn agrees_with(&self, archive: &Archive) -> bool {
        if archive.history.contradicts(&self.state) {
            return false;
        }
        let (Some(applied), Some(first)) = (self.state.applied(), archive.entries.first()) else {
            return true;
        };
        let agrees = |index, digest| self.digests.get(&index).is_none_or(|own| *own == digest);
        match archive
            .entries
            .iter()
            .rfind(|entry| entry.id.index <= applied.index)
        {
            Some(ReplayEntry { id, head, .. }) => {
                (id.index < applied.index || *id == applied)
                    && agrees(id.index, archive::digest(id.term, head))
            }
            None => {
                first.id.term >= applied.term
                    && archive
                        .previous_digest
                        .is_none_or(|digest| agrees(applied.index, digest))
            }
        }
    }

    /// Applies the new entries of an object that leaves no gap, unless it is forged or from another
    /// history. After an error, the replay must be dropped.
    pub(super) fn apply_unless_foreign(
        &mut self,
        archive: &Archive,
        kek_id: &str,
    ) -> Result<(), OutcomeMismatch> {
        if self.state.is_kek_retired(kek_id) || !self.agrees_with(archive) {
            return Ok(());
        }
        self.apply(archive, &BTreeSet::new())
    }

    fn apply(&mut self, archive: &Archive, ends: &BTreeSet<u64>) -> Result<(), OutcomeMismatch> {
        let next = self.state.next_index();
        for archived in &archive.entries {
            let ReplayEntry {
                id, head, entry, ..
            } = archived;
            if id.index >= next {
                let applied = self.state.apply(*id, entry);
                archived.check_outcomes(&self.state, &applied)?;
                self.live.apply(&applied);
                if ends.contains(&id.index) {
                    self.digests
                        .insert(id.index, archive::digest(id.term, head));
                }
            }
        }
        self.interval_ms = archive.interval_ms;
        Ok(())
    }

    async fn report_rest(
        &self,
        scanner: &BucketScanner,
        listing: &BucketListing,
        UnappliedObjects {
            unreadable,
            forged,
            conflicting,
            unreached,
            mismatch,
        }: UnappliedObjects,
        report: &mut RecoveryReport,
    ) -> Result<(), Error> {
        let names = &scanner.chunks.names;
        let next = self.state.next_index();
        let epoch = self.state.epoch();
        report.losses.extend(mismatch.map(|(_, loss)| loss));
        let newest = listing
            .snapshots
            .last()
            .filter(|(it, _)| (it.epoch, it.index) >= (epoch, next));
        let mut newest = newest.map(|(name, _)| (name.index + 1, scanner.snapshot_key(name)));
        // The entries up to here are in objects that are present, but cannot be used.
        let ends = unreadable
            .iter()
            .map(|it| it.0)
            .filter(|end| end.0 >= epoch);
        let present_end = ends.map(|end| end.1.saturating_add(1)).fold(next, u64::max);
        for (end, skipped) in unreadable
            .into_iter()
            .map(skip)
            .chain(self.unreadable.clone())
        {
            newest.take_if(|(_, newest)| *newest == skipped.key);
            if end.0 > epoch || (end.0 == epoch && end.1 >= next) {
                report.losses.push(Loss::Unusable(skipped));
            } else {
                report.ignored_objects.push(skipped);
            }
        }
        let reason = "a rotation had already retired its key, so it is forged";
        let forged = forged.into_iter().map(|key| SkippedObject {
            key,
            reason: reason.to_owned(),
        });
        report.ignored_objects.extend(forged);
        let other = conflicting.first().map(|it| names.archive(&it.name));
        report
            .losses
            .extend(other.map(|key| Loss::OtherHistory { key, epoch }));
        // A snapshot is stored only once the archive has reached it.
        let has_later_snapshot = newest.is_some();
        let after = unreached
            .first()
            .map(|it| (it.name.first, names.archive(&it.name)))
            .or(newest);
        let Some((end, key)) = after else {
            return Ok(());
        };
        let ArchiveSummary {
            streams,
            newest_ms,
            unconfirmed_index,
            unreadable,
        } = inspect(scanner, &unreached).await?;
        report.newest_ms = report.newest_ms.max(newest_ms);
        let has_later_epoch = listing.epoch_max() > epoch;
        // An object with a mismatch continues the log, although it is not applied.
        let has_gap = unreached.first().is_none_or(|it| it.name.first > next);
        let is_unfinished = has_gap
            && present_end == next
            && unreadable.is_none()
            && !has_later_snapshot
            && !has_later_epoch
            && (unconfirmed_index <= next || has_arrived(scanner, listing, (epoch, next)).await?);
        // Nothing shows how far such an object reaches, and it may need a newer key file.
        report.losses.extend(unreadable.map(Loss::Unusable));
        // A newer epoch has readers and producers that this history does not know, however short it is.
        let list = if has_later_epoch {
            &mut report.losses
        } else {
            &mut report.tail
        };
        if is_unfinished {
            list.push(Loss::UnfinishedUpload { entries: next..end });
        } else if has_gap && (present_end == next || present_end < end) {
            list.push(Loss::ArchiveGap {
                entries: present_end..end,
                next: key,
            });
        }
        list.extend(self.left_out(&streams, epoch));
        Ok(())
    }

    /// Looks for a snapshot of another recovery, which has started the same epoch in a copy of the
    /// bucket. Its log may be shorter than this one, so that its archive was never compared.
    async fn find_twin(
        &self,
        scanner: &BucketScanner,
        listing: &BucketListing,
    ) -> Result<Option<ObjectKey>, Error> {
        let epoch = self.state.epoch();
        let own = self.state.epoch_starts().last();
        let mut others = listing.snapshots.clone();
        others.retain(|(it, _)| {
            epoch > 0 && it.epoch == epoch && self.snapshot != Some(scanner.snapshot_key(it))
        });
        if others.len() > 2 * COMPARED_SNAPSHOTS {
            others.drain(COMPARED_SNAPSHOTS..others.len() - COMPARED_SNAPSHOTS);
        }
        for (name, len) in others {
            let key = scanner.snapshot_key(&name);
            if let Ok(other) = scanner.snapshot(&name, len).await?
                && other.epoch_starts().last() != own
            {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    /// Looks at the objects that earlier epochs have stored after their recovery.
    ///
    /// A fenced Writer confirms none of them, and cannot replace `cluster.json`. Confirmed ones arrive
    /// from another bucket: either a backlog that is older than this history, or the objects of a
    /// Writer that has continued there, for example after a trial recovery from a backup.
    async fn report_earlier_epochs(
        &self,
        scanner: &BucketScanner,
        file: Option<&ClusterFile>,
        report: &mut RecoveryReport,
    ) -> Result<(), Error> {
        let mut late = Vec::new();
        let mut previous_epoch = 0;
        for start in self.state.epoch_starts() {
            let range = (previous_epoch, start.previous_index.saturating_add(1))..(start.epoch, 0);
            let listed = log_listing::archive_in(&scanner.chunks, range)
                .await
                .map_err(Error::Store)?;
            late.extend(
                listed
                    .into_iter()
                    .filter(|it| it.name.last > start.previous_index),
            );
            previous_epoch = start.epoch;
        }
        for late in late.chunk_by(|a, b| a.name.epoch == b.name.epoch) {
            let Some((first, last)) = late.first().zip(late.last()) else {
                continue;
            };
            let has_cluster_file = file.is_some_and(|file| file.epoch == last.name.epoch);
            let may_have_continued = has_cluster_file || last.name.first > first.name.last;
            let inspected = if may_have_continued { late } else { &[] };
            let ArchiveSummary {
                streams,
                newest_ms,
                unconfirmed_index,
                ..
            } = inspect(scanner, inspected).await?;
            let has_continued = unconfirmed_index > first.name.last;
            if has_cluster_file || (has_continued && newest_ms > self.state.time_ms()) {
                let key = scanner.chunks.names.archive(&last.name);
                let epoch = self.state.epoch();
                report.losses.push(Loss::OtherHistory { key, epoch });
                report
                    .losses
                    .extend(self.left_out(&streams, last.name.epoch));
            } else {
                report.late_objects += late.len();
            }
        }
        Ok(())
    }

    /// Returns where these streams, as they were in `epoch`, have records that this history lacks.
    fn left_out(&self, streams: &BTreeMap<StreamId, String>, epoch: u32) -> Vec<Loss> {
        let losses = streams
            .iter()
            .map(|(id, name)| match self.state.stream(*id) {
                Some(stream) => Loss::LeftOut {
                    stream: stream.name.to_string(),
                    from: stream.safe_since(epoch).unwrap_or(stream.next),
                },
                None => Loss::LeftOut {
                    stream: name.clone(),
                    from: Offset::START,
                },
            });
        losses.collect()
    }
}

/// Returns whether an archive object that `listing` lacks now has the entry at this position. A listing
/// takes time, so it may miss an unfinished upload and yet have a later object that confirms it.
async fn has_arrived(
    scanner: &BucketScanner,
    listing: &BucketListing,
    (epoch, index): LogPosition,
) -> Result<bool, Error> {
    let range = (epoch, index)..(epoch, index.saturating_add(1));
    let listed = log_listing::archive_around(&scanner.chunks, range)
        .await
        .map_err(Error::Store)?;
    // The object of a retry or of the next leader can start before the gap.
    let mut covering = listed
        .iter()
        .filter(|it| it.name.epoch == epoch && it.name.last >= index);
    Ok(covering.any(|it| !listing.archive.contains(it)))
}

/// What the last of some unused archive objects hold.
struct ArchiveSummary {
    /// The streams with appends, each with its name or else its id.
    streams: BTreeMap<StreamId, String>,
    /// The newest log time.
    newest_ms: u64,
    /// The log index below which one of them shows that all entries were archived.
    unconfirmed_index: u64,
    /// The newest object that cannot be opened.
    unreadable: Option<SkippedObject>,
}

async fn inspect(
    scanner: &BucketScanner,
    objects: &[ListedArchive],
) -> Result<ArchiveSummary, Error> {
    let last = objects
        .iter()
        .skip(objects.len().saturating_sub(INSPECTED_OBJECTS_MAX));
    let mut reader = ArchiveReader::new(scanner, last.copied().collect());
    let mut names = BTreeMap::new();
    let mut ids = BTreeSet::new();
    let mut newest_ms = 0;
    let mut unconfirmed_index = 0;
    let mut unreadable = None;
    while let Some(ReadArchive { key, opened, .. }) = reader.next().await? {
        let archive = match opened {
            Ok((archive, _)) => archive,
            Err(error) => {
                unreadable = Some(SkippedObject {
                    key,
                    reason: error.to_string(),
                });
                continue;
            }
        };
        unconfirmed_index = archive.unconfirmed_index.max(unconfirmed_index);
        for ReplayEntry { head, entry, .. } in archive.entries {
            newest_ms = entry::stamp_of(&head)
                .map_or(0, |stamp| stamp.time_ms)
                .max(newest_ms);
            if let Entry::Batch { ops, .. } = entry {
                ids.extend(ops.iter().map(|op| op.stream_id));
            } else if let Entry::Control {
                command: Command::CreateStream(create),
                ..
            } = entry
            {
                names.insert(create.stream_id, create.name);
            }
        }
    }
    let name = |id: StreamId| {
        (
            id,
            names
                .remove(&id.get())
                .unwrap_or_else(|| format!("stream {id}")),
        )
    };
    let streams = ids.into_iter().map(name).collect();
    Ok(ArchiveSummary {
        streams,
        newest_ms,
        unconfirmed_index,
        unreadable,
    })
}
