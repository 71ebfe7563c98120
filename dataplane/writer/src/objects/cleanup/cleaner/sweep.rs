//! The sweep compares the object store with the index of each stream, in both directions.
//!
//! An orphan is an object from a failed upload, which no log entry refers to. The step that lists it
//! deletes it, if it has reached the [orphan age](super::orphan_age).
//! A lost key object is restored. A lost page or chunk is [repaired](crate::objects::cleanup::gaps)
//! from other objects or [from the log](crate::objects::cleanup::rebuild) if that is possible, and
//! otherwise recorded in State as a known loss. Readers and other tasks only name suspects: the
//! same check decides about those, and it alone records and forgets losses.
//!
//! Each step covers one listing request and the pages of its objects, and steps are seconds apart.
//! Key objects are checked likewise, with one request in each round of the cleaner.
//! The log records the position now and then, so that the next leader continues there.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pyramid_protocol::StreamId;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{ChunksReplaced, LossesChecked, LostRange, SweepAdvanced};
use pyramid_state::{State, Stream};
use pyramid_storage::{ObjectKey, ObjectNames};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::orphan_age::OrphanAge;
use super::{LOGGED_FAILURES_MAX, ObjectCleaner};
use crate::objects::cleanup::abandoned::ObjectClass;
use crate::objects::cleanup::gaps::{CheckedSection, Hints, SectionChecker};
use crate::objects::cleanup::rebuild;
use crate::objects::context::error::{Error, within_timeout};
use crate::objects::context::handle::ShipperHandle;
use crate::objects::store::index::{self, Section, StreamObject, sections};
use crate::objects::store::retry::LogLimiter;

/// The delay before the first step. A Writer in a crash loop should not list the bucket on every
/// start, but a short-lived one should still repair and report lost objects.
const FIRST_SWEEP_DELAY: Duration = Duration::from_secs(60);

/// The maximum number of steps per sweep interval, which is one in 10 s by default.
const STEPS_PER_INTERVAL: u32 = 360;

/// The position is committed after this many steps.
const STEPS_PER_COMMIT: u32 = 6;

/// How long a loss that readers keep meeting is not checked again.
const REPAIR_INTERVAL: Duration = Duration::from_secs(30);

/// The maximum number of concurrent reads of a repair.
const GETS_MAX: usize = 8;

/// The progress of the sweep.
pub(super) struct Sweep {
    next_step_at: Instant,
    next_key_objects_at: Instant,
    /// The last key object that this pass has checked.
    key_objects_after: Option<ObjectKey>,
    /// The last key that this pass has checked.
    after: Option<ObjectKey>,
    /// The streams at the start of this pass, in the order of their objects.
    streams: Vec<StreamId>,
    steps: u32,
    /// The first offsets of the lost objects that the log was searched for in vain during this pass.
    not_in_log: BTreeSet<(StreamId, u64)>,
    /// The orphans that this round has listed, each with its stream, and its intent if it has one.
    orphans: Vec<(ObjectKey, StreamId, Option<u64>)>,
    orphan_age: OrphanAge,
    /// The number of orphans of trimmed records and deleted streams that this pass has found.
    expired_count: u64,
    /// Whether the current passes have found abandoned chunks, and abandoned key objects.
    has_abandoned_chunks: bool,
    has_abandoned_keys: bool,
    /// When the section that ends at an offset was last checked for a reader.
    checked_at: BTreeMap<(StreamId, u64), Instant>,
    lost_log_limiter: LogLimiter,
}

impl Sweep {
    pub(super) fn new(handle: &ShipperHandle) -> Self {
        let start = Instant::now() + FIRST_SWEEP_DELAY.min(handle.sweep_interval());
        let prefix = handle.parts.chunks.names.all_chunks_prefix();
        let after = handle
            .view
            .read(|state, _| format!("{prefix}{}", state.swept_after()));
        Self {
            next_step_at: start,
            next_key_objects_at: start,
            key_objects_after: None,
            // The prefix alone is not a key.
            after: after.parse().ok(),
            streams: Vec::new(),
            steps: 0,
            not_in_log: BTreeSet::new(),
            orphans: Vec::new(),
            // A recovery within the window may need an object that a repair has replaced.
            orphan_age: OrphanAge::new(
                handle
                    .defaults
                    .orphan_age
                    .max(handle.defaults.recovery_window),
            ),
            expired_count: 0,
            has_abandoned_chunks: false,
            has_abandoned_keys: false,
            checked_at: BTreeMap::new(),
            lost_log_limiter: LogLimiter::new(),
        }
    }

    /// Returns whether the section that ends at an offset has just been checked for a loss.
    pub(super) fn is_checked(&self, id: StreamId, end: u64) -> bool {
        self.checked_at.contains_key(&(id, end))
    }
}

/// The keys that one listing request has covered. `None` means that there is no bound.
struct KeyWindow {
    after: Option<ObjectKey>,
    upto: Option<ObjectKey>,
}

impl KeyWindow {
    fn contains(&self, key: &ObjectKey) -> bool {
        self.after.as_ref() < Some(key) && self.upto.as_ref().is_none_or(|upto| key <= upto)
    }

    /// Reports what a pass has found at once, but that it has found nothing only at its end.
    fn publish(&self, has_found: &mut bool, reported: &mut Option<bool>) {
        if self.upto.is_none() {
            *reported = Some(std::mem::take(has_found));
        } else if *has_found {
            *reported = Some(true);
        }
    }

    /// Returns the part of `streams` that may have objects in the window.
    fn streams<'a>(&self, names: &ObjectNames, streams: &'a [StreamId]) -> &'a [StreamId] {
        let start = streams.partition_point(|id| {
            let prefix = names.chunks_prefix(*id);
            let after = self.after.as_ref().map_or("", ObjectKey::as_str);
            prefix.as_str() < after && !after.starts_with(&prefix)
        });
        let end = streams.partition_point(|id| {
            self.upto
                .as_ref()
                .is_none_or(|upto| names.chunks_prefix(*id).as_str() <= upto.as_str())
        });
        streams.get(start..end).unwrap_or_default()
    }

    /// Returns the offsets at which a stream may have objects in the window.
    fn offsets(&self, names: &ObjectNames, id: StreamId) -> Range<u64> {
        let offset = |key: Option<&ObjectKey>| {
            Some(
                StreamObject::parse(names, key?)
                    .filter(|it| it.stream_id == id)?
                    .offset
                    .get(),
            )
        };
        let end = offset(self.upto.as_ref()).map_or(u64::MAX, |last| last.saturating_add(1));
        offset(self.after.as_ref()).unwrap_or(0)..end
    }
}

impl ObjectCleaner {
    pub(super) async fn sweep_if_due(&mut self) -> Result<(), Error> {
        let now = Instant::now();
        let interval = self.handle.sweep_interval();
        self.sweep.orphans.clear();
        if now >= self.sweep.next_key_objects_at {
            let swept = self.sweep_key_objects().await;
            self.continue_after(None, swept)?;
            if self.sweep.key_objects_after.is_none() {
                self.sweep.next_key_objects_at = now + interval;
            }
        }
        if now < self.sweep.next_step_at {
            return self.delete_orphans().await;
        }
        self.sweep_step().await?;
        let is_done = self.sweep.after.is_none();
        self.sweep.next_step_at = now
            + if is_done {
                interval
            } else {
                interval / STEPS_PER_INTERVAL
            };
        self.sweep.steps += 1;
        if is_done {
            self.sweep.steps = 0;
            self.sweep.not_in_log.clear();
        }
        if self.sweep.steps.is_multiple_of(STEPS_PER_COMMIT) {
            let committed = self.commit_position().await;
            self.continue_after(None, committed)?;
        }
        self.delete_orphans().await
    }

    async fn commit_position(&self) -> Result<(), Error> {
        let prefix = self.deleter.chunks.names.all_chunks_prefix();
        let after = self
            .sweep
            .after
            .as_ref()
            .and_then(|key| key.as_str().strip_prefix(&prefix));
        let after = after.unwrap_or_default().to_owned();
        if self
            .handle
            .view
            .read(|state, _| state.swept_after() == after)
        {
            return Ok(());
        }
        self.commit(Command::SweepAdvanced(SweepAdvanced { after }))
            .await
    }

    async fn sweep_step(&mut self) -> Result<(), Error> {
        let names = self.deleter.chunks.names.clone();
        // State is read first, so the listing must have all objects that it refers to.
        let state = self.handle.view.read(|state, _| state.clone());
        if self.sweep.steps == 0 {
            self.sweep.streams = state.streams().map(|stream| stream.id).collect();
            self.sweep
                .streams
                .sort_by_cached_key(|id| names.chunks_prefix(*id));
        }
        let (window, keys) = self
            .list(&names.all_chunks_prefix(), self.sweep.after.clone())
            .await?;
        let mut listed: BTreeMap<StreamId, BTreeMap<ObjectKey, StreamObject>> = BTreeMap::new();
        for key in keys {
            if let Some(object) = StreamObject::parse(&names, &key) {
                listed
                    .entry(object.stream_id)
                    .or_default()
                    .insert(key, object);
            }
        }
        let mut unreferenced = BTreeMap::new();
        for id in window.streams(&names, &self.sweep.streams).to_vec() {
            let Some(stream) = state.stream(id) else {
                continue;
            };
            let mut objects = listed.remove(&id).unwrap_or_default();
            let compared = self.compare(stream, &window, &mut objects).await;
            if compared.is_err() {
                objects.clear();
            }
            self.continue_after(Some(id), compared)?;
            unreferenced.extend(objects.into_iter().filter(|(_, it)| {
                stream.open_seal(it.intent).is_none() && stream.garbage_index(it.offset).is_none()
            }));
        }
        let others = listed.into_values().flatten();
        unreferenced.extend(others.filter(|(_, it)| is_gone(&state, it.stream_id)));
        self.add_orphans(&state, unreferenced).await?;
        window.publish(
            &mut self.sweep.has_abandoned_chunks,
            &mut self.deleter.period.abandoned.lock().chunks,
        );
        let expired = &self.deleter.period.expired_orphans;
        if window.upto.is_none() {
            expired.store(
                std::mem::take(&mut self.sweep.expired_count),
                Ordering::Relaxed,
            );
        } else {
            expired.fetch_max(self.sweep.expired_count, Ordering::Relaxed);
        }
        self.sweep.after = window.upto;
        Ok(())
    }

    /// Selects the orphans among objects that `state` does not refer to, which is from before their
    /// listing.
    async fn add_orphans(
        &mut self,
        state: &State,
        objects: BTreeMap<ObjectKey, StreamObject>,
    ) -> Result<(), Error> {
        let current = self.handle.view.read(|state, _| state.clone());
        let keys = objects.keys().cloned().collect();
        let classified = self.deleter.classify(&current, keys).await?;
        for ((key, class), object) in classified.into_iter().zip(objects.into_values()) {
            let StreamObject {
                stream_id,
                offset,
                intent,
                ..
            } = object;
            self.sweep.has_abandoned_chunks |= matches!(class, ObjectClass::Abandoned(_));
            // An object that is newer than the snapshot may still be committed, or be the only copy
            // that a recovery finds. One with an intent that this log has never reached is from
            // another history, which may be live.
            let is_settled = state.snapshot().is_some_and(|it| intent <= it.index);
            let is_orphan = match class {
                ObjectClass::Deletable => is_settled,
                ObjectClass::Discarded => is_settled || intent >= current.next_index(),
                ObjectClass::Abandoned(_) | ObjectClass::Unreadable => false,
            };
            if is_orphan {
                self.sweep
                    .orphans
                    .push((key, stream_id, is_settled.then_some(intent)));
                let is_expired = state.stream(stream_id).is_none_or(|it| offset < it.first);
                self.sweep.expired_count += u64::from(is_expired);
            }
        }
        Ok(())
    }

    /// Sends one listing request, and returns the range that it covers and the keys in it.
    async fn list(
        &self,
        prefix: &str,
        after: Option<ObjectKey>,
    ) -> Result<(KeyWindow, Vec<ObjectKey>), Error> {
        let listing = self.deleter.chunks.store.list(prefix, after.as_ref());
        let listing = within_timeout(0, listing).await?.map_err(Error::Store)?;
        let keys: Vec<_> = listing
            .objects
            .into_iter()
            .map(|object| object.key)
            .collect();
        Ok((
            KeyWindow {
                after,
                upto: keys.last().filter(|_| listing.more).cloned(),
            },
            keys,
        ))
    }

    /// Removes the objects that the stream's index refers to from `listed`, and handles those that
    /// are missing from it.
    async fn compare(
        &mut self,
        stream: &Stream,
        window: &KeyWindow,
        listed: &mut BTreeMap<ObjectKey, StreamObject>,
    ) -> Result<(), Error> {
        let names = self.deleter.chunks.names.clone();
        for section in sections(stream, window.offsets(&names, stream.id)) {
            if let Section::Page(page) = &section {
                listed.remove(&names.page_of(stream.id, page));
            }
            let has_loss = match self.deleter.chunks.read_section(stream, &section).await {
                Err(index::Error::LostPage { offsets, .. }) => {
                    listed.retain(|_, object| !offsets.contains(&object.offset.get()));
                    true
                }
                chunks => {
                    let keys = chunks?
                        .into_iter()
                        .map(|chunk| names.chunk_of(stream.id, &chunk));
                    keys.filter(|key| listed.remove(key).is_none() && window.contains(key))
                        .count()
                        > 0
                }
            };
            if has_loss || stream.has_loss(&section.offsets()) {
                self.repair(stream.id, section.offsets(), &[]).await?;
            }
        }
        Ok(())
    }

    /// Checks the objects that readers and other tasks could not read.
    pub(super) async fn repair_suspects(&mut self) -> Result<(), Error> {
        self.sweep
            .checked_at
            .retain(|_, at| at.elapsed() < REPAIR_INTERVAL);
        let suspects = self.deleter.chunks.pages.take_suspects();
        for (id, offset) in suspects.clone() {
            let offsets = offset.get()..offset.get().saturating_add(1);
            let Some(end) = self.first_section(id, offsets.clone()).map(|it| it.end) else {
                continue;
            };
            if self.sweep.is_checked(id, end) {
                continue;
            }
            let own: Vec<_> = suspects
                .iter()
                .filter(|it| it.0 == id)
                .map(|it| it.1.get())
                .collect();
            let mut repaired = self.repair(id, offsets, &own).await;
            // Objects are rarely lost alone, and a reader should learn where the loss ends.
            if matches!(repaired, Ok(true))
                && let Some(next) = self.first_section(id, end..u64::MAX)
            {
                repaired = self.repair(id, next, &[]).await;
            }
            if !repaired.as_ref().is_err_and(Error::affects_all) {
                self.sweep.checked_at.insert((id, end), Instant::now());
            }
            self.continue_after(Some(id), repaired.map(drop))?;
        }
        Ok(())
    }

    /// Returns the offsets of the first current section at these offsets.
    fn first_section(&self, id: StreamId, offsets: Range<u64>) -> Option<Range<u64>> {
        let stream = self
            .handle
            .view
            .read(|state, _| state.stream(id).cloned())?;
        sections(&stream, offsets)
            .next()
            .map(|section| section.offsets())
    }

    /// Checks the current sections at these offsets, records which records are lost, and commits what
    /// can replace lost objects. Returns whether it has changed anything.
    async fn repair(
        &mut self,
        id: StreamId,
        offsets: Range<u64>,
        suspects: &[u64],
    ) -> Result<bool, Error> {
        // Do not report losses if this is simply the wrong store.
        self.deleter.check_bucket().await?;
        let mut from = offsets.start;
        let mut has_changed = false;
        while from < offsets.end
            && let Some(stream) = self.handle.view.read(|state, _| state.stream(id).cloned())
        {
            let Some(section) = sections(&stream, from..offsets.end).next() else {
                break;
            };
            from = section.offsets().end;
            let checked = Box::pin(self.check_section(&stream, &section, suspects)).await?;
            // The check may have taken minutes, in which the objects may have been replaced or
            // trimmed, and then deleted.
            let current = self.handle.view.read(|state, _| state.stream(id).cloned());
            let Some(stream) = current else { break };
            if sections(&stream, section.offsets()).next().as_ref() != Some(&section) {
                continue;
            }
            let replaced = self.replace_section(&stream, &section, &checked).await;
            has_changed |= self
                .record_losses(&stream, section.offsets(), &checked)
                .await?;
            has_changed |= replaced?;
        }
        Ok(has_changed)
    }

    /// Commits the replacements that a check has found. Returns whether there were any.
    async fn replace_section(
        &mut self,
        stream: &Stream,
        section: &Section,
        checked: &CheckedSection,
    ) -> Result<bool, Error> {
        if checked.repaired.is_empty() {
            return Ok(false);
        }
        let chunks = self.handle.current_chunks();
        let entropy = &*self.handle.parts.entropy;
        let content = (checked.chunks.clone(), matches!(section, Section::Page(_)));
        let intent = self
            .handle
            .view
            .read(|state, _| state.next_index().saturating_sub(1));
        // The replacements may have records that were erased since.
        let command = ChunksReplaced {
            is_repair: true,
            ..chunks.replacement(stream, content, intent, entropy).await?
        };
        self.deleter
            .commit(Command::ChunksReplaced(command))
            .await?;
        self.deleter.metrics.repairs.inc();
        tracing::warn!(
            stream = %stream.name,
            offsets = ?section.offsets(),
            "repaired the loss of an index page or a chunk from other objects or the log; check what \
             else deletes or modifies objects in the object store"
        );
        Ok(true)
    }

    /// Checks a section, and builds its lost chunks again if the log still has their records. A
    /// request of the check that is refused or times out is an error, and never a loss.
    async fn check_section(
        &mut self,
        stream: &Stream,
        section: &Section,
        suspects: &[u64],
    ) -> Result<CheckedSection, Error> {
        let chunks = &self.deleter.chunks;
        let entropy = &*self.handle.parts.entropy;
        let gets = Semaphore::new(GETS_MAX);
        let state = Box::new(self.handle.view.read(|state, _| state.clone()));
        let checker = SectionChecker {
            chunks,
            state: &state,
            stream,
            entropy,
            gets: &gets,
        };
        let mut hints = Hints {
            suspects: suspects.to_vec(),
            commits: Vec::new(),
        };
        let mut checked = checker.check_with(section, u64::MAX, &hints).await?;
        let mut lost: Vec<_> = checked
            .lost
            .iter()
            .map(|(_, offsets)| offsets.clone())
            .collect();
        lost.retain(|offsets| !self.sweep.not_in_log.contains(&(stream.id, offsets.start)));
        match rebuild::run(&self.handle, stream, section, &lost).await {
            Ok(commits) => hints.commits = commits,
            // The objects are lost all the same, and the next check tries again.
            Err(error) => {
                self.failures.push((Some(stream.id), error));
                return Ok(checked);
            }
        }
        if !hints.commits.is_empty() {
            checked = checker.check_with(section, u64::MAX, &hints).await?;
        }
        self.sweep
            .not_in_log
            .extend(checked.lost.iter().map(|it| (stream.id, it.1.start)));
        Ok(checked)
    }

    /// Logs the losses that a check of `offsets` has found, and commits them if State knows others.
    /// Returns whether it did.
    async fn record_losses(
        &mut self,
        stream: &Stream,
        offsets: Range<u64>,
        checked: &CheckedSection,
    ) -> Result<bool, Error> {
        let found = checked.lost.iter().chain(&checked.accepted);
        let mut lost: Vec<_> = found.map(|(_, offsets)| offsets.clone()).collect();
        lost.sort_unstable_by_key(|it| it.start);
        let has_changed = stream.losses_after(&offsets, &lost) != stream.losses;
        if has_changed {
            // The store may have been swapped during the check.
            self.deleter.check_bucket().await?;
            let lost = lost.into_iter().map(|it| LostRange {
                base_offset: it.start,
                next_offset: it.end,
                accepted: false,
            });
            let command = LossesChecked {
                stream_id: stream.id.get(),
                base_offset: offsets.start,
                next_offset: offsets.end,
                lost: lost.collect(),
            };
            self.commit(Command::LossesChecked(command)).await?;
        }
        if !checked.lost.is_empty() && (self.sweep.lost_log_limiter.admit(()) || has_changed) {
            for (key, offsets) in checked.lost.iter().take(LOGGED_FAILURES_MAX) {
                tracing::error!(
                    stream = %stream.name,
                    first_offset = offsets.start,
                    next_offset = offsets.end,
                    object = %key,
                    lost_chunks = checked.lost.len(),
                    "the object store has lost a chunk or an index page, and these records cannot \
                     be read: restore the object, and check what else deletes objects there"
                );
            }
        }
        Ok(has_changed)
    }

    /// Finds the next orphaned key objects, and restores the lost ones among them.
    async fn sweep_key_objects(&mut self) -> Result<(), Error> {
        let names = self.deleter.chunks.names.clone();
        let prefix = names.all_key_objects_prefix();
        let after = self.sweep.key_objects_after.clone();
        let (window, listed) = self.list(&prefix, after).await?;
        // State is read after the listing, so it accounts for every listed object.
        let state = self.handle.view.read(|state, _| state.clone());
        let mut with_key = HashSet::new();
        let mut others = Vec::new();
        for key in listed {
            let Some((id, r)) = names.parse_key_object_name(&key) else {
                continue;
            };
            match state.stream(id) {
                Some(stream) if stream.key_object_r == Some(r) => drop(with_key.insert(id)),
                None if !is_gone(&state, id) => {}
                Some(_) | None => others.push(key),
            }
        }
        for (key, class) in self.deleter.classify(&state, others).await? {
            self.sweep.has_abandoned_keys |= matches!(class, ObjectClass::Abandoned(_));
            // The first key object that was committed for a generation is final. Replaced ones stay
            // for the recovery window, and then go together.
            if class == ObjectClass::Deletable
                && let Some(id) = names.parse_key_object(&key)
                && state
                    .stream(id)
                    .is_none_or(|it| it.key_object_r.is_some() && it.replaced_key_r.is_none())
            {
                self.sweep.orphans.push((key, id, None));
            }
        }
        // Key objects sort by their stream, so most streams need no key to be compared.
        let id_of = |key: &Option<ObjectKey>| names.parse_key_object(key.as_ref()?);
        let from = id_of(&window.after);
        let upto = id_of(&window.upto);
        let unlisted = state.streams().filter(|it| {
            (from <= Some(it.id) && upto.is_none_or(|upto| it.id <= upto))
                && !with_key.contains(&it.id)
                && it
                    .key_object_r
                    .is_some_and(|r| window.contains(&names.key_object(it.id, r)))
        });
        let unlisted = unlisted.map(|stream| stream.id).collect();
        drop(state);
        self.ensure_key_objects(unlisted).await?;
        window.publish(
            &mut self.sweep.has_abandoned_keys,
            &mut self.deleter.period.abandoned.lock().key_objects,
        );
        self.sweep.key_objects_after = window.upto;
        Ok(())
    }

    async fn delete_orphans(&mut self) -> Result<(), Error> {
        let names = self.deleter.chunks.names.clone();
        let mut old = std::mem::take(&mut self.sweep.orphans);
        let running_ms = self.handle.appender.running_ms().unwrap_or(0);
        let age = &self.sweep.orphan_age;
        self.handle.view.read(|state, _| {
            old.retain(|(_, id, intent)| age.is_reached((state, running_ms), *id, *intent));
        });
        let mut old: Vec<ObjectKey> = old.into_iter().map(|(key, ..)| key).collect();
        // An orphan may be the last readable key object of its stream.
        let owners = old
            .iter()
            .filter_map(|key| names.parse_key_object(key))
            .collect();
        let without_key = self.ensure_key_objects(owners).await?;
        old.retain(|key| {
            names
                .parse_key_object(key)
                .is_none_or(|id| !without_key.contains(&id))
        });
        // An orphan from a failed merge may have the records of a lost chunk.
        let has_losses = |id| {
            self.handle
                .view
                .read(|state, _| state.stream(id).is_some_and(|it| it.lost_records() > 0))
        };
        old.retain(|key| {
            names
                .parse_chunk(key)
                .is_none_or(|it| !has_losses(it.stream_id))
        });
        if old.is_empty() || self.handle.is_on_hold() || self.has_sibling() {
            return Ok(());
        }
        let deleted = self.deleter.delete_objects(old, 0).await;
        if let Ok(count @ 1..) = deleted {
            tracing::info!(count, "deleted orphaned objects of failed uploads");
        }
        // The next pass finds the objects that remain.
        self.continue_after(None, deleted.map(drop))
    }

    /// Returns whether the bucket has another history that is not discarded, or this leader has yet to
    /// find out. The pages of such a history, and its copies of shared records, look like orphans.
    fn has_sibling(&self) -> bool {
        let is_unknown = self.deleter.period.abandoned.lock().log.is_none();
        let epochs = self.deleter.period.abandoned_epochs.lock().clone();
        self.handle.view.read(|state, _| {
            let is_sibling = |it: &u64| !state.descends_from(*it) && !state.is_discarded(*it);
            (is_unknown && state.epoch() > 0) || epochs.iter().any(is_sibling)
        })
    }

    /// Verifies the key objects of `streams`. Returns the streams whose current key object was
    /// missing or could not be checked; none of their key objects may be deleted now.
    async fn ensure_key_objects(
        &mut self,
        streams: BTreeSet<StreamId>,
    ) -> Result<BTreeSet<StreamId>, Error> {
        let mut without_key = BTreeSet::new();
        for stream_id in streams {
            // Look the stream up late, so the key object of a deleted stream is not restored.
            let stream = self
                .handle
                .view
                .read(|state, _| state.stream(stream_id).cloned());
            if let Some(stream) = stream {
                let restored = self.deleter.ensure_key_object(&stream).await;
                if !matches!(restored, Ok(false)) {
                    without_key.insert(stream_id);
                }
                // The store may lose a restored object again.
                if matches!(restored, Ok(true)) {
                    self.sweep.orphan_age.postpone(stream_id);
                }
                self.continue_after(Some(stream_id), restored.map(drop))?;
            }
        }
        Ok(without_key)
    }
}

/// Returns whether a stream is deleted and the log has recorded that its objects are gone, or whether
/// only another epoch can have created it. The objects of the latter may be abandoned.
fn is_gone(state: &State, id: StreamId) -> bool {
    state.stream(id).is_none()
        && state.deleting(id).is_none()
        && (state.is_id_used(id) || state.epoch() > 0)
}
