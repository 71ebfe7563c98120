//! Finds the abandoned records: the records that the bucket has, but a recovered State lacks. They
//! are after the end of the State's log, at the end of an ancestor epoch, or in other histories.
//!
//! Each object states its own offsets, so nothing is replayed. An object that cannot be read is
//! reported, but does not stop the recovery, which does not need that object.

use std::collections::BTreeMap;
use std::ops::Range;

use pyramid_protocol::{Offset, StreamId, StreamName};
use pyramid_state::{State, Stream};
use pyramid_storage::object_names::ChunkName;
use pyramid_storage::object_store;

use super::report::{AbandonedEpoch, AbandonedRecords};
use super::scan::{ArchiveReader, BucketScanner};
use super::types::Error;
use crate::objects::cleanup::abandoned::{
    ObjectClass, archive_from, classify, is_sibling, log_epochs,
};
use crate::objects::store::ChunkStore;
use crate::objects::store::index::{self, chunk_at, sections};
use crate::objects::store::retry::ListPaginator;

/// If a stream's name is longer, the export command uses the stream's id instead, so that the
/// command fits in a Writer's status.
const COMMAND_NAME_BYTES_MAX: usize = 100;

/// Returns the records that `state` lacks, and that the snapshots, the archive or the `unused`
/// chunks have.
pub(super) async fn find(
    scanner: &BucketScanner,
    state: &State,
    unused: Vec<ChunkName>,
) -> Result<Vec<AbandonedEpoch>, Error> {
    let mut search = AbandonedSearch::of_logs(scanner, state).await?;
    match search.add_chunks(unused).await {
        Err(error) if !is_outage(&error) => {
            search.contents(state.epoch()).error = Some(error.to_string());
        }
        added => added?,
    }
    search.finish().await
}

/// Returns all abandoned records of other epochs that the Writer of `state` keeps. This lists all
/// chunks.
pub(super) async fn find_all(
    scanner: &BucketScanner,
    state: &State,
) -> Result<Vec<AbandonedEpoch>, Error> {
    let mut search = AbandonedSearch::of_logs(scanner, state).await?;
    if state.epoch() > 0 {
        search.add_all_chunks().await?;
        search.add_key_objects().await?;
    }
    // The running Writer stores further objects in its own epoch. They are newer than `state`, but
    // not abandoned.
    search.epochs.remove(&state.epoch());
    search.finish().await
}

struct AbandonedSearch<'a> {
    scanner: &'a BucketScanner,
    state: &'a State,
    epochs: BTreeMap<u64, EpochContents>,
    /// For an epoch that is not an ancestor of `state`: the offset up to which a stream has the
    /// same records in that epoch and in `state`.
    forks: BTreeMap<(u64, StreamId), Offset>,
    names: BTreeMap<StreamId, String>,
}

#[derive(Default)]
struct EpochContents {
    offsets: BTreeMap<StreamId, Range<Offset>>,
    error: Option<String>,
}

impl<'a> AbandonedSearch<'a> {
    async fn of_logs(scanner: &'a BucketScanner, state: &'a State) -> Result<Self, Error> {
        let mut search = Self {
            scanner,
            state,
            epochs: BTreeMap::new(),
            forks: BTreeMap::new(),
            names: BTreeMap::new(),
        };
        let epochs = log_epochs(&scanner.chunks).await.map_err(Error::Store)?;
        // Read the newest epoch first, because its snapshot also shows where its ancestors have
        // forked.
        for epoch in epochs.into_iter().rev() {
            match Box::pin(search.add_log(epoch)).await {
                Err(error) if is_outage(&error) => return Err(error),
                Err(error) => search.contents(epoch).error = Some(error.to_string()),
                Ok(()) => {}
            }
        }
        Ok(search)
    }

    fn contents(&mut self, epoch: u64) -> &mut EpochContents {
        self.epochs.entry(epoch).or_default()
    }

    /// Returns the offset from which `state` lacks the records that `epoch` wrote to a stream.
    /// Returns `None` if `state` has deleted the stream.
    fn fork_offset(&self, epoch: u64, id: StreamId) -> Option<Offset> {
        let state = self.state;
        if epoch != state.epoch() {
            let from = state.abandoned_from(epoch, id)?;
            return Some(
                self.forks
                    .get(&(epoch, id))
                    .map_or(from, |it| from.max(*it)),
            );
        }
        let unknown = (!state.is_id_used(id)).then_some(Offset::START);
        state.stream(id).map(|it| it.next).or(unknown)
    }

    fn add(&mut self, epoch: u64, id: StreamId, offsets: Range<Offset>) {
        let Some(fork) = self
            .fork_offset(epoch, id)
            .filter(|fork| *fork < offsets.end)
        else {
            return;
        };
        // An ancestor wrote all records from the fork on, even if their objects are missing.
        let start = if self.state.descends_from(epoch) {
            fork
        } else {
            fork.max(offsets.start)
        };
        let known = self
            .contents(epoch)
            .offsets
            .entry(id)
            .or_insert(start..start);
        *known = start.min(known.start)..offsets.end.max(known.end);
    }

    async fn add_log(&mut self, epoch: u64) -> Result<(), Error> {
        let Self { scanner, state, .. } = *self;
        let mut index = state.abandoned_index(epoch).unwrap_or(state.next_index());
        if let Some(snapshot) = scanner.newest_snapshot(epoch, index).await? {
            self.add_snapshot(&snapshot);
            // Skip the archive before the snapshot, which may be long. The exception is the part of
            // its own epoch that this recovery leaves out. That part is read in full, because the
            // snapshot lacks the streams that were deleted since.
            if index == 0 || epoch != state.epoch() {
                index = snapshot.next_index().saturating_sub(1);
            }
        }
        let objects = archive_from(&scanner.chunks, epoch, index)
            .await
            .map_err(Error::Store)?;
        if is_sibling(state, epoch, &objects) {
            self.contents(epoch);
        }
        let mut reader = ArchiveReader::outlines(scanner, objects);
        while let Some(read) = reader.next().await? {
            match read.opened {
                Err(error) => self.contents(epoch).error = Some(error.to_string()),
                Ok(forged) if epoch == state.epoch() && state.is_kek_retired(&forged.kek_id) => {}
                Ok(archive) => {
                    let created = archive.created_streams();
                    self.names
                        .extend(created.map(|(id, name)| (id, name.to_owned())));
                    for batch in archive.batches() {
                        self.add(epoch, batch.stream_id, batch.offsets());
                    }
                }
            }
        }
        Ok(())
    }

    /// Adds the records that `snapshot` shows, for each of its epochs from the last ancestor that
    /// it shares with `state`.
    fn add_snapshot(&mut self, snapshot: &State) {
        let state = self.state;
        let shared = snapshot.lineage().filter(|it| state.descends_from(*it));
        let shared = shared.max().unwrap_or(0);
        // The archive may still have records that the other Writer has deleted or trimmed.
        if shared == snapshot.epoch() {
            let deleted = snapshot
                .all_deleting()
                .map(|(id, it)| (id, Offset::new(it.next_offset)));
            for (id, next) in deleted.chain(snapshot.streams().map(|it| (it.id, it.next))) {
                self.add(shared, id, Offset::START..next);
            }
        }
        for stream in snapshot.streams() {
            let id = stream.id;
            let Some(fork) = self.fork_offset(shared, id) else {
                continue;
            };
            self.names.insert(id, stream.name.to_string());
            let mut start = Offset::START;
            for epoch in snapshot
                .lineage()
                .filter(|it| *it >= shared.max(stream.created_epoch))
            {
                let end = stream.safe_since(epoch).unwrap_or(stream.next);
                self.forks.insert((epoch, id), fork.min(start));
                let retained = start.max(stream.first)..end;
                if !retained.is_empty() && (epoch == snapshot.epoch() || !state.is_discarded(epoch))
                {
                    self.add(epoch, id, retained);
                }
                start = end;
            }
        }
    }

    async fn add_chunks(&mut self, names: Vec<ChunkName>) -> Result<(), Error> {
        let start = self.state.epoch_starts().last().map_or(0, |it| it.index);
        for (name, header) in self.scanner.headers(names).await? {
            // The header claims the current epoch, but the name has a log index from before that
            // epoch. The audit does not authenticate such a chunk, so the chunk must not count as
            // proof of records after the drain.
            if header.epoch == self.state.epoch()
                && name.intent < start
                && self.state.drained_index().is_some()
            {
                continue;
            }
            self.add(
                header.epoch,
                name.stream_id,
                name.base_offset..header.next_offset,
            );
        }
        Ok(())
    }

    async fn add_all_chunks(&mut self) -> Result<(), Error> {
        let chunks = &self.scanner.chunks;
        let prefix = chunks.names.all_chunks_prefix();
        let mut pages = ListPaginator::new(&*chunks.store, &prefix);
        while let Some(page) = pages.next().await.map_err(Error::Store)? {
            let mut listed = BTreeMap::<StreamId, Vec<ChunkName>>::new();
            for name in page
                .iter()
                .filter_map(|it| chunks.names.parse_chunk(&it.key))
            {
                listed.entry(name.stream_id).or_default().push(name);
            }
            let mut unused = Vec::new();
            for (id, mut names) in listed {
                if let Some(stream) = self.state.stream(id) {
                    remove_referenced(chunks, stream, &mut names).await?;
                }
                unused.extend(names);
            }
            self.add_chunks(unused).await?;
        }
        Ok(())
    }

    /// Adds the epochs that have abandoned key objects. Such an object keeps its KEK in use, even
    /// if no record needs it.
    async fn add_key_objects(&mut self) -> Result<(), Error> {
        let chunks = &self.scanner.chunks;
        let state = self.state;
        let prefix = chunks.names.all_key_objects_prefix();
        let mut pages = ListPaginator::new(&*chunks.store, &prefix);
        while let Some(page) = pages.next().await.map_err(Error::Store)? {
            let mut keys: Vec<_> = page.into_iter().map(|it| it.key).collect();
            keys.retain(|key| {
                let name = chunks.names.parse_key_object_name(key);
                name.is_some_and(|(id, r)| {
                    state.stream(id).is_none_or(|it| it.key_object_r != Some(r))
                })
            });
            for (_, class) in classify(chunks, state, keys).await.map_err(Error::Store)? {
                if let ObjectClass::Abandoned(epoch) = class {
                    self.contents(epoch);
                }
            }
        }
        Ok(())
    }

    async fn name(&self, id: StreamId) -> Result<String, Error> {
        let own = self.state.stream(id).map(|it| it.name.to_string());
        if let Some(name) = own.or_else(|| self.names.get(&id).cloned()) {
            return Ok(name);
        }
        match self.scanner.stream_name(id).await {
            Ok(Some(name)) => Ok(name),
            Err(error) if is_outage(&error) => Err(error),
            Ok(None) | Err(_) => Ok(format!("#{id}")),
        }
    }

    async fn finish(mut self) -> Result<Vec<AbandonedEpoch>, Error> {
        let mut found = Vec::new();
        for (epoch, EpochContents { offsets, error }) in std::mem::take(&mut self.epochs) {
            let mut by_name = BTreeMap::<String, Vec<(StreamId, _)>>::new();
            for (id, offsets) in offsets {
                let name = self.name(id).await?;
                by_name.entry(name).or_default().push((id, offsets));
            }
            let mut streams = Vec::new();
            for (name, ranges) in by_name {
                // The live history may have another stream of that name.
                let parsed = name.parse::<StreamName>().ok();
                let live = parsed.and_then(|it| self.state.stream_by_name(&it));
                let is_unique =
                    matches!(&ranges[..], [(id, _)] if live.is_none_or(|it| it.id == *id));
                let unique = is_unique.then_some(name.as_str());
                streams.extend(
                    ranges
                        .into_iter()
                        .map(|(stream_id, offsets)| AbandonedRecords {
                            stream_id,
                            name: name.clone(),
                            command: export_command(unique, stream_id, epoch, offsets.start),
                            offsets,
                        }),
                );
            }
            found.push(AbandonedEpoch {
                epoch,
                is_discarded: self.state.is_discarded(epoch),
                streams,
                error,
            });
        }
        Ok(found)
    }
}

/// Returns whether the store itself has failed. A refusal to read one object is not an outage.
pub(super) fn is_outage(error: &Error) -> bool {
    error.is_store_failure() && !matches!(error, Error::Store(object_store::Error::Refused { .. }))
}

/// Removes the chunks that the stream's index refers to from `listed`, which must be sorted.
async fn remove_referenced(
    chunks: &ChunkStore,
    stream: &Stream,
    listed: &mut Vec<ChunkName>,
) -> Result<(), Error> {
    let [first, last] =
        [listed.first(), listed.last()].map(|it| it.map_or(0, |it| it.base_offset.get()));
    for section in sections(stream, first..last.saturating_add(1)) {
        let own = match chunks.read_section(stream, &section).await {
            Err(index::Error::LostPage { .. }) => continue,
            own => own?,
        };
        listed.retain(|name| {
            chunk_at(&own, name.base_offset).is_none_or(|it| ChunkName::of(stream.id, it) != *name)
        });
    }
    Ok(())
}

/// Returns the command that exports abandoned records. Tenants choose the names of streams, and an
/// administrator pastes the command into a shell, so an unusual name is replaced by the stream's
/// id.
fn export_command(name: Option<&str>, id: StreamId, epoch: u64, from: Offset) -> String {
    let is_plain = |name: &&str| {
        name.len() <= COMMAND_NAME_BYTES_MAX
            && !name.starts_with('-')
            && name
                .chars()
                .all(|it| it.is_ascii_alphanumeric() || "/._-".contains(it))
    };
    let stream = name
        .filter(is_plain)
        .map_or_else(|| format!("'#{id}'"), str::to_owned);
    format!("pyramid export {stream} --epoch {epoch} --from {from}")
}

#[cfg(test)]
mod tests {
    use pyramid_state::fixture::id;

    use super::*;

    #[test]
    fn command_has_the_id_unless_the_name_is_plain() {
        let long = "n".repeat(COMMAND_NAME_BYTES_MAX + 1);
        for (name, expected) in [
            (Some("shop/orders-1"), "shop/orders-1"),
            (long.get(1..), long.get(1..).unwrap()),
            (Some(long.as_str()), "'#7'"),
            (Some("a; rm b"), "'#7'"),
            (Some("--help"), "'#7'"),
            (None, "'#7'"),
        ] {
            assert_eq!(
                export_command(name, id(7), 0, Offset::new(5)),
                format!("pyramid export {expected} --epoch 0 --from 5")
            );
        }
    }
}
