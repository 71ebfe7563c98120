//! Ends a pass: lists the objects of a stream, and deletes the chunks that still have erased records.
//!
//! These are replaced and trimmed chunks, the sources of merges, and failed uploads. The cleaner
//! deletes them too, but later, and it gives up on one that the store refuses to delete.

use std::collections::{BTreeSet, VecDeque};

use pyramid_protocol::pb::stored::v1::ErasureCompleted;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::{Offset, StreamId};
use pyramid_runtime::audit::{Event, Outcome};
use pyramid_runtime::net::Peer;
use pyramid_state::{ControlRefusal, Erasures, Extent as _, State, Stream};
use pyramid_storage::chunk::{self, Chunk};
use pyramid_storage::object_names::ChunkName;
use pyramid_storage::{ObjectKey, object_store};
use tokio::task::yield_now;

use super::plan::{STEP_CHUNKS_MAX, StepBudget};
use super::scan::SearchOutcome;
use super::{Eraser, StepError};
use crate::objects::cleanup::abandoned::ObjectClass;
use crate::objects::cleanup::gaps::HEAD_BYTES_MAX;
use crate::objects::context::erasure_status::ErasureStatus;
use crate::objects::context::error::Error;
use crate::objects::store::index::{self, READS_MAX, sections};

impl Eraser {
    /// Checks the next objects after `listed` and advances it. After the last one, it completes the
    /// oldest scanned pass of `erasures`, for which all waits must have ended.
    pub(super) async fn complete(
        &self,
        id: StreamId,
        erasures: &Erasures,
        listed: &mut Option<(u64, ObjectKey)>,
    ) -> Result<(), StepError> {
        let store = &self.uploader.chunks;
        let changed = || Error::Refused(ControlRefusal::IndexChanged);
        let pass = *erasures.scanned.first().ok_or_else(changed)?;
        let revision = pass.revision;
        listed.take_if(|it| it.0 != revision);
        let (_, after) =
            listed.get_or_insert((revision, store.names.before_offset(id, Offset::START)));
        // Another store would list nothing.
        self.deleter.check_bucket().await?;
        let listing = store.list_after(id, after).await?;
        // State is read after the listing, so it has the key of every listed chunk.
        let state = self.uploader.handle.view.read(|state, _| state.clone());
        let stream = state.stream(id).ok_or_else(changed)?;
        let erasures = stream.erasures.as_deref();
        let erasures = erasures
            .filter(|it| it.scanned.first() == Some(&pass))
            .ok_or_else(changed)?;
        // A snapshot may still need a chunk that only the requests of a later pass affect.
        let rules = (erasures, pass.request_count);
        let mut scanned = ScannedChunks::default();
        let mut budget = StepBudget::new(STEP_CHUNKS_MAX);
        for object in listing.objects {
            if let Some(name) = store.names.parse_chunk(&object.key) {
                if name.base_offset.get() >= scanned.next_offset {
                    scanned = self.scanned_chunks(stream, name.base_offset.get()).await?;
                }
                if !scanned.keys.contains(&object.key) {
                    if !budget.admit(object.len) {
                        return Ok(());
                    }
                    match Box::pin(self.delete_if_affected(&state, stream, rules, name)).await {
                        Err(StepError::Failed(Error::Store(object_store::Error::Refused {
                            ..
                        }))) => {
                            return Err(StepError::Blocked(ErasureStatus::Refused(object.key)));
                        }
                        deleted => deleted?,
                    }
                }
            }
            *after = object.key;
        }
        if listing.more {
            return Ok(());
        }
        let completed = Command::ErasureCompleted(ErasureCompleted {
            stream_id: id.get(),
            revision,
            bucket_keeps_versions: store.store.keeps_versions(),
        });
        let mut audit = CompletionAudit::of(stream, erasures);
        let requests = audit.events.len();
        let result = self.uploader.command(completed).await;
        if matches!(result, Err(Error::Refused(_))) {
            audit.events.clear();
        }
        result?;
        audit.confirm().await;
        tracing::info!(stream = %stream.name, requests, "completed an erasure");
        Ok(())
    }

    /// Reads the first section of the index from `offset` on.
    async fn scanned_chunks(&self, stream: &Stream, offset: u64) -> Result<ScannedChunks, Error> {
        let store = &self.uploader.chunks;
        let section = sections(stream, offset..u64::MAX).next();
        let Some(section) = section else {
            return Ok(ScannedChunks::default());
        };
        let mut chunks = match store.read_section(stream, &section).await {
            Err(index::Error::LostPage { .. }) => Vec::new(),
            read => read?,
        };
        // The scan may have skipped the others.
        chunks.retain(|it| {
            it.next_offset > stream.first.get()
                && !stream.has_loss(&it.offsets())
                && !chunk::is_placeholder(it)
        });
        Ok(ScannedChunks {
            keys: chunks
                .iter()
                .map(|it| store.names.chunk_of(stream.id, it))
                .collect(),
            next_offset: section.offsets().end,
        })
    }

    /// Succeeds only if a listed chunk has no erased record, or has been deleted.
    async fn delete_if_affected(
        &self,
        state: &State,
        stream: &Stream,
        rules: (&Erasures, u64),
        name: ChunkName,
    ) -> Result<(), StepError> {
        let key = self.uploader.chunks.names.chunk(&name);
        let mut classified = self.deleter.classify(state, vec![key.clone()]).await?;
        let class = classified.pop().map_or(ObjectClass::Unreadable, |it| it.1);
        let due_upto = match class {
            ObjectClass::Abandoned(_) => return Err(StepError::Blocked(ErasureStatus::Abandoned)),
            ObjectClass::Unreadable => return Err(StepError::Blocked(ErasureStatus::Refused(key))),
            // The other history may have the same keys at any offset.
            ObjectClass::Discarded => Some(u64::MAX),
            ObjectClass::Deletable => match self.search_listed(stream, rules, name).await? {
                SearchOutcome::Clean => return Ok(()),
                // No State since the end of the scan refers to it, and no older snapshot is left.
                SearchOutcome::Affected(..) => Some(u64::MAX),
                // Its content is unknown, so it must be an orphan that can no longer be committed.
                SearchOutcome::Lost => state
                    .snapshot()
                    .is_some_and(|it| name.intent <= it.index)
                    .then_some(0),
            },
        };
        if let Some(due_upto) = due_upto
            && self
                .deleter
                .delete_objects(vec![key.clone()], due_upto)
                .await?
                > 0
        {
            return Ok(());
        }
        // The cleaner may have deleted it since the listing, which the next one confirms.
        if self.uploader.chunks.get(&key, 1).await?.is_none() {
            return Err(Error::Refused(ControlRefusal::IndexChanged).into());
        }
        Err(StepError::Blocked(ErasureStatus::Spared(key)))
    }

    /// Searches a chunk without a reference. Its authenticated head limits how much is read.
    async fn search_listed(
        &self,
        stream: &Stream,
        (erasures, request_count): (&Erasures, u64),
        name: ChunkName,
    ) -> Result<SearchOutcome, Error> {
        let store = &self.uploader.chunks;
        let key = store.names.chunk(&name);
        // The name does not show where the chunk ends.
        if !erasures
            .rules
            .may_select(&(name.base_offset.get()..u64::MAX))
        {
            return Ok(SearchOutcome::Clean);
        }
        let stream_key = store.stream_key(stream).map_err(Error::Key)?;
        for _ in 0..READS_MAX {
            let head = store.get_bytes(&key, HEAD_BYTES_MAX).await?;
            let found = Chunk::open("", &stream_key, &head)
                .ok()
                .and_then(|it| it.to_ref(&head, &name))
                .filter(|it| store.names.chunk_of(stream.id, it) == key);
            match found {
                Some(it) if erasures.rules.may_select(&it.offsets()) => {
                    return self.search(stream, erasures, request_count, &it).await;
                }
                Some(_) => return Ok(SearchOutcome::Clean),
                None => {}
            }
        }
        Ok(SearchOutcome::Lost)
    }
}

/// The audit lines of the requests that a pass completes. Those that remain when this value is dropped
/// are written then, because the end of a term does not stop a command that is already proposed.
///
/// The lines are not limited, because they outlast the receipts, and each has cost a request.
struct CompletionAudit {
    events: VecDeque<Event>,
    outcome: Outcome,
}

impl CompletionAudit {
    fn of(stream: &Stream, erasures: &Erasures) -> Self {
        let events = erasures.completing().map(|(receipt, erased_records)| {
            Event::new("CompleteErasure")
                .stream(stream.name.as_str())
                .detail("id", receipt.id)
                .optional("erased_records", erased_records)
        });
        Self {
            events: events.collect(),
            outcome: Outcome::Unknown,
        }
    }

    async fn confirm(mut self) {
        self.outcome = Outcome::Ok;
        while self.write_next() {
            yield_now().await;
        }
    }

    /// Returns `false` if no line was left.
    fn write_next(&mut self) -> bool {
        let Some(mut event) = self.events.pop_front() else {
            return false;
        };
        event.outcome = self.outcome;
        event.write(&Peer::default());
        true
    }
}

impl Drop for CompletionAudit {
    fn drop(&mut self) {
        while self.write_next() {}
    }
}

/// The chunks of one section that the scan has proved to have no erased record.
#[derive(Default)]
struct ScannedChunks {
    keys: BTreeSet<ObjectKey>,
    /// The end of the section.
    next_offset: u64,
}
