//! `Writer.Read`: returns records from chunks, then from the log, then follows new appends.
//!
//! A read advances a single position through the stream and chooses the source of each item from
//! the applied state. No record is skipped or sent twice if a range moves from the log to the
//! object store during the read.
//!
//! A chunk is sent as a location if the caller can decode its version. The Writer reads all others
//! itself, so that readers can be older than the chunks. It also reads those that may have a trimmed
//! or an erased record, because a location has the keys of the whole chunk, and all chunks while
//! no URL can be [signed](crate::member::signing).
//!
//! Small chunks are fetched in parallel, within the memory that one large chunk needs.
//!
//! For a read of only archived records, the stream ends at its [`ArchivedEnd`]. A chunk can be ahead of
//! the archive, and a recovery would then leave out its records.

mod archived;
mod erased;
mod failures;
mod form;
mod limit;
mod start;

use std::collections::VecDeque;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use futures::{Stream, stream};
use parking_lot::Mutex;
use pyramid_protocol::limits::{CHUNK_VERSIONS_MAX, LOCATIONS_PER_READ_MAX};
use pyramid_protocol::pb::stored::v1::{ChunkRef, PageRef};
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{Batch, Offset, Position, StoredBatch, StreamId, StreamName, batch};
use pyramid_runtime::text::error_chain;
use pyramid_state::view::Subscription;
use pyramid_state::{Extent as _, State, Stream as StreamState};
use pyramid_storage::chunk::{ChunkReader, LocateError, ReadError, StartPosition as ChunkStart};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Status;

use self::archived::ArchivedEnd;
use self::erased::Mask;
pub(super) use self::erased::key_digester;
use self::failures::{
    known_loss_refusal, member_refusal, read_refusal, store_refusal, trimmed_refusal,
};
use self::form::BatchForm;
use self::limit::ReadLimit;
use self::start::start_offset;
pub(super) use self::start::{check_epoch, check_range};
use crate::api::streams::{existing_stream, parse_name, resolve};
use crate::log::appender::Leadership;
use crate::log::live;
use crate::member::allowance::Allowance;
use crate::member::signing::SIGNING_TIMEOUT;
use crate::member::{Member, refusals};
use crate::memory::{MemoryAccount, MemoryReservation};
use crate::metrics::{Call, ReadSource};
use crate::objects::store::page_cache::CachedPage;
use crate::objects::store::{self, index};
use crate::permissions::{Caller, Permission};
use crate::pool::Pool;
use crate::turns::INLINE_BYTES_MAX;

/// The maximum size of the batches in one item; a larger batch is sent alone. A stalled reader
/// holds one or two items in memory, in buffers of up to twice their size.
const ITEM_BYTES_MAX: usize = 256 << 10;

/// The size limit of the first items. Later items grow with the bytes already consumed. A
/// connection buffers some items even for a stalled reader, so starting small keeps thousands of
/// stalled readers cheap.
const FIRST_ITEM_BYTES_MAX: usize = 16 << 10;

/// While a connection has more unsent responses than this, its items are limited to
/// [`FIRST_ITEM_BYTES_MAX`].
const UNSENT_BYTES_MAX: usize = 4 << 20;

/// The memory for the open chunks of one read. A large chunk needs all of it, for a few frames of
/// read-ahead that are both encrypted and decrypted.
const OPEN_CHUNKS_BYTES_MAX: usize = 2 << 20;

/// The memory of an open chunk apart from its content. It limits a read to 32 requests at a time.
const OPEN_CHUNK_BYTES_MIN: usize = 63 << 10;

/// A read whose client takes no item for this long closes its chunks, which frees their memory and
/// their connections to the object store. It opens them again at its position.
const IDLE_CHUNKS_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the response stream of one `Read` call.
pub(super) fn items(
    member: Arc<Member>,
    caller: Caller,
    account: MemoryAccount,
    request: pb::ReadRequest,
) -> impl Stream<Item = Result<pb::ReadResponse, Status>> {
    let shutdown = member.shutdown.clone();
    let metrics = Arc::clone(&member.metrics);
    let state = ReadState::Starting(member, caller, account, Box::new(request));
    stream::unfold(
        (state, shutdown, metrics),
        |(state, shutdown, metrics)| async move {
            // Shutdown is reported explicitly, so that it is not mistaken for the end of the stream.
            let (item, state) = tokio::select! {
                biased;
                next = state.next() => next?,
                () = shutdown.cancelled() => {
                    (Item::Refused(refusals::shutting_down()), ReadState::Finished)
                }
            };
            if let Item::Refused(refusal) = &item {
                metrics.refused(Call::Read, refusal);
            }
            Some((
                Ok(pb::ReadResponse { item: Some(item) }),
                (state, shutdown, metrics),
            ))
        },
    )
}

enum ReadState {
    Starting(Arc<Member>, Caller, MemoryAccount, Box<pb::ReadRequest>),
    Reading(Box<ReadSession>, Option<IdleChunks>),
    Finished,
}

impl ReadState {
    async fn next(self) -> Option<(Item, Self)> {
        match self {
            Self::Starting(member, caller, account, request) => {
                match start_read(member, caller, account, *request).await {
                    Ok((start, reader)) => {
                        Some((Item::Start(start), Self::Reading(Box::new(reader), None)))
                    }
                    Err(refusal) => Some((Item::Refused(refusal), Self::Finished)),
                }
            }
            Self::Reading(mut reader, idle) => {
                if let Some(idle) = idle {
                    idle.return_to(&mut reader);
                }
                match reader.next_item().await {
                    Ok(Some(item @ Item::ContinueAt(_))) => Some((item, Self::Finished)),
                    Ok(Some(item)) => {
                        let idle = IdleChunks::take_from(&mut reader);
                        Some((item, Self::Reading(reader, idle)))
                    }
                    Ok(None) => None,
                    Err(refusal) => Some((Item::Refused(refusal), Self::Finished)),
                }
            }
            Self::Finished => None,
        }
    }
}

/// The open chunks of a read that waits for its client. Such a read is not polled, so a task closes
/// them after [`IDLE_CHUNKS_TIMEOUT`].
struct IdleChunks {
    chunks: Arc<Mutex<(Option<OpenChunk>, VecDeque<OpenChunk>)>>,
    _timer: JoinSet<()>,
}

impl IdleChunks {
    fn take_from(reader: &mut ReadSession) -> Option<Self> {
        if reader.chunk.is_none() && reader.ahead.is_empty() {
            return None;
        }
        let chunks = Arc::new(Mutex::new((reader.chunk.take(), take(&mut reader.ahead))));
        let expiring = Arc::clone(&chunks);
        let mut timer = JoinSet::new();
        timer.spawn(async move {
            tokio::time::sleep(IDLE_CHUNKS_TIMEOUT).await;
            *expiring.lock() = (None, VecDeque::new());
        });
        Some(Self {
            chunks,
            _timer: timer,
        })
    }

    fn return_to(self, reader: &mut ReadSession) {
        (reader.chunk, reader.ahead) = take(&mut *self.chunks.lock());
    }
}

struct ReadSession {
    member: Arc<Member>,
    caller: Caller,
    allowance: Arc<Allowance>,
    account: MemoryAccount,
    /// The period of leadership in which the read runs.
    leadership: Leadership,
    /// Signals configuration changes, which may revoke the read permission.
    configuration: watch::Receiver<u64>,
    name: StreamName,
    stream_id: StreamId,
    /// The offset of the next record to send.
    position: Offset,
    follow: bool,
    /// Set if only archived records are sent.
    archived: Option<ArchivedEnd>,
    /// The versions of the chunks that the caller fetches itself.
    chunk_versions: Vec<u32>,
    accept_compressed: bool,
    limit: ReadLimit,
    /// What remains of the caller's window in bytes, or `None` if it has none.
    window_bytes: Option<u64>,
    /// The size of the next batch, once it has not fit in the window.
    next_batch_bytes: Option<u64>,
    sent_bytes: u64,
    locations_sent: usize,
    caught_up: bool,
    subscription: Subscription,
    chunk: Option<OpenChunk>,
    /// The chunks after `chunk` that are being fetched, in offset order.
    ahead: VecDeque<OpenChunk>,
}

/// A chunk that the Writer reads on behalf of the caller.
struct OpenChunk {
    reference: ChunkRef,
    reader: ChunkReader,
    /// The revision of the index from which the chunk is.
    index_revision: u64,
    /// Whether it was opened before the read reached it, so that a failure may be long past.
    is_prefetched: bool,
    _reservation: MemoryReservation,
}

/// The source of the next item.
enum NextSource {
    /// A chunk, and its page if it is in one.
    Chunk(Arc<StreamState>, ChunkRef, Option<CachedPage>),
    Page(Arc<StreamState>, PageRef),
    Live {
        end: Offset,
        /// Whether an erasure reaches these records.
        needs_mask: bool,
    },
    CaughtUp {
        /// Whether the stream has further records, which are not archived yet.
        awaits_archive: bool,
    },
}

async fn start_read(
    member: Arc<Member>,
    caller: Caller,
    account: MemoryAccount,
    request: pb::ReadRequest,
) -> Result<(pb::ReadStart, ReadSession), Refusal> {
    let name = parse_name(&request.stream)?;
    if request.chunk_versions.len() > CHUNK_VERSIONS_MAX {
        let message = format!("a read may name at most {CHUNK_VERSIONS_MAX} chunk versions");
        return Err(Refusal::new(Reason::Invalid, message));
    }
    let leadership = member.ensure_readable().await?;
    let allowance = member.allowances.of(&caller);
    drop(allowance.steps.take().await);
    let configuration = member.view.configuration();
    let stream = resolve(&member, &caller, Permission::Read, &name, request.stream_id)?;
    account.mark_authorized();
    let mut archived = None;
    if request.archived_only {
        archived = Some(Box::pin(ArchivedEnd::find(&member, &stream)).await?);
    }
    let subscription = member.view.subscribe([stream.id].into());
    let (stream, epoch) = member.view.read(|state, _| {
        let stream = existing_stream(state, &caller, name.as_str(), stream.id)?;
        caller.check(Permission::Read, stream)?;
        Ok::<_, Refusal>((Arc::clone(stream), state.epoch()))
    })?;
    let end = readable_end(&stream, archived.as_mut());
    let position = start_offset(&member, &caller, &account, &stream, end, epoch, &request).await?;
    if request.chunk_failed {
        member.chunks.pages.suspect(stream.id, position);
    }
    let start = pb::ReadStart {
        position: Some(
            Position {
                stream_id: stream.id,
                epoch,
                offset: position,
            }
            .into(),
        ),
        first_offset: stream.first.get(),
        next_offset: end.max(position).get(),
    };
    let limit = |limit: u64| (limit > 0).then_some(limit);
    let read_limit = ReadLimit::new(limit(request.max_records), limit(request.max_bytes));
    let reader = ReadSession {
        stream_id: stream.id,
        name,
        position,
        follow: request.follow,
        archived,
        chunk_versions: request.chunk_versions,
        accept_compressed: request.accept_compressed,
        limit: read_limit,
        window_bytes: limit(request.window_bytes),
        next_batch_bytes: None,
        sent_bytes: 0,
        locations_sent: 0,
        caught_up: false,
        subscription,
        chunk: None,
        ahead: VecDeque::new(),
        configuration,
        leadership,
        caller,
        allowance,
        account,
        member,
    };
    Ok((start, reader))
}

/// Returns the offset up to which a read may send the records of `stream` now.
fn readable_end(stream: &StreamState, archived: Option<&mut ArchivedEnd>) -> Offset {
    archived.map_or(stream.next, |archived| {
        archived.update(stream);
        archived.offset
    })
}

/// Returns the memory needed to read a chunk, in bytes.
fn open_bytes(chunk: &ChunkRef) -> usize {
    // Decoded batches take more memory than their encoding.
    let content = chunk
        .total_len
        .saturating_add(chunk.plain_bytes.saturating_mul(2));
    let content = usize::try_from(content).unwrap_or(usize::MAX);
    content
        .saturating_add(OPEN_CHUNK_BYTES_MIN)
        .min(OPEN_CHUNKS_BYTES_MAX)
}

fn open(
    member: &Member,
    allowance: &Allowance,
    account: &MemoryAccount,
    stream: &StreamState,
    chunk: ChunkRef,
    start: ChunkStart,
) -> Result<OpenChunk, Refusal> {
    let reservation = account.reserve(Pool::Reads, open_bytes(&chunk))?;
    let reader = member
        .chunks
        .read(stream, chunk.clone(), start, allowance.reads.semaphore())
        .map_err(|error| {
            tracing::error!(
                stream = %stream.id,
                error = error_chain(&error),
                "failed to open a chunk"
            );
            member_refusal(member, &error)
        })?;
    let index_revision = stream.index_revision;
    Ok(OpenChunk {
        reference: chunk,
        reader,
        index_revision,
        is_prefetched: false,
        _reservation: reservation,
    })
}

/// Returns the location of `chunk`. If its URL cannot be signed, suspends signing and returns `None`.
async fn signed_location(
    member: &Member,
    stream: &StreamState,
    chunk: &ChunkRef,
) -> Result<Option<pb::ChunkLocation>, Refusal> {
    let cause = match timeout(SIGNING_TIMEOUT, member.chunks.locate(stream, chunk)).await {
        Ok(Ok(location)) => {
            member.signing.record_success();
            return Ok(Some(location));
        }
        Ok(Err(store::Error::Locate(LocateError::Store(error)))) => error_chain(&error),
        Err(_elapsed) => format!("no response within {} s", SIGNING_TIMEOUT.as_secs()),
        Ok(Err(error)) => {
            tracing::error!(
                stream = %stream.id,
                error = error_chain(&error),
                "failed to locate a chunk"
            );
            return Err(member_refusal(member, &error));
        }
    };
    member.metrics.chunk_signing_failures.inc();
    member.signing.record_failure(&cause);
    Ok(None)
}

/// Returns the chunks of an index page.
async fn read_page(
    member: &Member,
    stream: &StreamState,
    page: &PageRef,
) -> Result<CachedPage, Refusal> {
    member.chunks.cached_page(stream, page).await.map_err(|error| {
        tracing::warn!(stream = %stream.id, error = error_chain(&error), "failed to read an index page");
        match error {
            index::Error::Key(error) => member_refusal(member, &store::Error::Key(error)),
            index::Error::Store(error) => store_refusal(&error),
            index::Error::Unsupported { .. } => Refusal::new(Reason::Unavailable, error.to_string()),
            index::Error::LostPage { .. } => Refusal::new(
                Reason::Unavailable,
                format!(
                    "{error}; retry while the Writer rebuilds it, or else see the Writer's log and \
                     restore the object"
                ),
            )
            .with_detail(Detail::NextOffset(page.next_offset)),
        }
    })
}

impl ReadSession {
    /// Returns the next item, unless the replica's role has changed since the read started.
    async fn next_item(&mut self) -> Result<Option<Item>, Refusal> {
        let ended = self.leadership.ended.clone();
        tokio::select! {
            biased;
            () = ended.cancelled() => Err(self.member.not_leader()),
            item = self.next() => item,
        }
    }

    async fn next(&mut self) -> Result<Option<Item>, Refusal> {
        loop {
            self.check_permission()?;
            if self.limit.is_exhausted() || (self.caught_up && !self.follow) {
                return Ok(None);
            }
            if let Some(next_batch_bytes) = self.next_batch_bytes {
                let offset = self.position.get();
                return Ok(Some(Item::ContinueAt(pb::ContinueAt {
                    offset,
                    next_batch_bytes,
                })));
            }
            if let Some(batches) = self.read_chunk().await? {
                if let Some(item) = Box::pin(self.send_shipped(batches)).await? {
                    return Ok(Some(item));
                }
                continue;
            }
            match self.next_source().await? {
                // The index has changed while the page was read.
                NextSource::Page(..) => {}
                // The Writer tries a lost chunk itself, because it may have been restored.
                NextSource::Chunk(stream, chunk, _)
                    if self.gets_location(&stream, &chunk)
                        && stream.loss_end(self.position).is_none() =>
                {
                    if let Some(item) = self.locate(&stream, &chunk).await? {
                        return Ok(Some(item));
                    }
                }
                NextSource::Chunk(stream, chunk, page) => {
                    let page = page.as_deref().map_or(&[][..], Vec::as_slice);
                    self.open_chunks(&stream, chunk, page)?;
                }
                NextSource::Live { end, needs_mask } => {
                    let item = match self.read_tail(end).filter(|_| !needs_mask) {
                        Some(batches) => self.send(ReadSource::Wal, batches)?,
                        None => Box::pin(self.send_live(end)).await?,
                    };
                    if let Some(item) = item {
                        return Ok(Some(item));
                    }
                }
                NextSource::CaughtUp { .. } if !self.caught_up => {
                    self.caught_up = true;
                    return Ok(Some(Item::CaughtUp(pb::CaughtUp {
                        next_offset: self.position.get(),
                    })));
                }
                NextSource::CaughtUp { awaits_archive } => {
                    // A round of the archiver must not wake the readers of idle streams.
                    let archived = self.archived.as_mut().filter(|_| awaits_archive);
                    tokio::select! {
                        Some(()) = OptionFuture::from(archived.map(ArchivedEnd::changed)) => {}
                        _ = self.subscription.changed() => {}
                    }
                    // One append may wake thousands of readers.
                    drop(self.allowance.steps.take().await);
                }
            }
        }
    }

    /// Returns whether the caller fetches `chunk` itself. A placeholder has no object to fetch.
    fn gets_location(&self, stream: &StreamState, chunk: &ChunkRef) -> bool {
        chunk.version != 0
            && self.chunk_versions.contains(&chunk.version)
            && self.may_reach(chunk.next_offset)
            && !stream.has_hidden_records(&chunk.offsets())
            && !self.member.signing.is_suspended()
    }

    /// Returns whether the read may send the records before `offset` without waiting for the archive.
    fn may_reach(&self, offset: u64) -> bool {
        self.archived
            .as_ref()
            .is_none_or(|it| offset <= it.offset.get())
    }

    /// Opens `chunk` at the position, and as many of its successors as fit in the memory and in the
    /// limits of the read. `page` has the chunks of its page, if it is in one.
    fn open_chunks(
        &mut self,
        stream: &StreamState,
        chunk: ChunkRef,
        page: &[ChunkRef],
    ) -> Result<(), Refusal> {
        // A merge may have replaced the chunks that were fetched ahead.
        let current = self
            .ahead
            .pop_front()
            .filter(|next| next.reference == chunk);
        let current = if let Some(current) = current {
            current
        } else {
            self.ahead.clear();
            open(
                &self.member,
                &self.allowance,
                &self.account,
                stream,
                chunk,
                ChunkStart::Offset(self.position),
            )?
        };
        let mut end = 0;
        let mut memory_bytes = 0;
        let mut plain_bytes = 0_u64;
        for OpenChunk { reference, .. } in [&current].into_iter().chain(&self.ahead) {
            end = reference.next_offset;
            memory_bytes += open_bytes(reference);
            plain_bytes += reference.plain_bytes;
        }
        self.chunk = Some(current);
        if stream.loss_end(self.position).is_some() {
            self.member.chunks.pages.suspect(stream.id, self.position);
            return Ok(());
        }
        while let Some(next) = index::chunk_at(page, Offset::new(end))
            .or_else(|| stream.chunks.at(Offset::new(end)))
            .filter(|next| next.base_offset == end && !self.gets_location(stream, next))
            && self.may_reach(next.next_offset)
            && memory_bytes + open_bytes(next) <= OPEN_CHUNKS_BYTES_MAX
            && self
                .limit
                .continues_after(end.saturating_sub(self.position.get()), plain_bytes)
            && self.window_bytes.is_none_or(|left| plain_bytes < left)
        {
            let start = ChunkStart::Offset(Offset::new(end));
            // A failure is reported if it recurs when the read reaches the chunk.
            let Ok(opened) = open(
                &self.member,
                &self.allowance,
                &self.account,
                stream,
                next.clone(),
                start,
            ) else {
                break;
            };
            self.ahead.push_back(OpenChunk {
                is_prefetched: true,
                ..opened
            });
            end = next.next_offset;
            memory_bytes += open_bytes(next);
            plain_bytes += next.plain_bytes;
        }
        Ok(())
    }

    /// Rechecks the read permission if the configuration has changed since the last check.
    fn check_permission(&mut self) -> Result<(), Refusal> {
        if !self.configuration.has_changed().unwrap_or(false) {
            return Ok(());
        }
        self.configuration.mark_unchanged();
        self.member.view.read(|state, _| {
            let stream = existing_stream(state, &self.caller, self.name.as_str(), self.stream_id)?;
            self.caller.check(Permission::Read, stream)
        })
    }

    /// Returns the source of the next item, and looks up its chunk if that is in a page.
    async fn next_source(&mut self) -> Result<NextSource, Refusal> {
        let source = self.step()?;
        if matches!(
            source,
            NextSource::Live { .. } | NextSource::CaughtUp { .. }
        ) {
            self.ahead.clear();
        }
        let NextSource::Page(stream, page) = source else {
            return Ok(source);
        };
        let chunks = read_page(&self.member, &stream, &page).await;
        // The read may have taken so long that the records were trimmed, or the page was replaced.
        self.check_permission()?;
        match self.step()? {
            NextSource::Page(stream, current) if current.r == page.r => {
                let chunks = chunks.map_err(|refusal| {
                    // Only the refusal for a lost page has a detail.
                    let known = known_loss_refusal(&stream, self.position);
                    known
                        .filter(|_| refusal.detail.is_some())
                        .unwrap_or(refusal)
                })?;
                let chunk = index::chunk_at(&chunks, self.position).cloned();
                let chunk = chunk.ok_or_else(|| self.gap_refusal())?;
                Ok(NextSource::Chunk(stream, chunk, Some(chunks)))
            }
            source @ (NextSource::Chunk(..)
            | NextSource::Page(..)
            | NextSource::Live { .. }
            | NextSource::CaughtUp { .. }) => Ok(source),
        }
    }

    fn step(&mut self) -> Result<NextSource, Refusal> {
        let view = Arc::clone(&self.member.view);
        view.read(|state, _| self.source_in(state))
    }

    /// Returns the stream, unless it was deleted or the position was trimmed.
    fn stream_in<'a>(&self, state: &'a State) -> Result<&'a Arc<StreamState>, Refusal> {
        let stream = existing_stream(state, &self.caller, self.name.as_str(), self.stream_id)?;
        if self.position < stream.first {
            return Err(trimmed_refusal(stream, self.position));
        }
        Ok(stream)
    }

    /// Returns the stream as it is after a wait, unless the read may no longer continue.
    fn current_stream(&mut self) -> Result<Arc<StreamState>, Refusal> {
        self.check_permission()?;
        self.member
            .view
            .read(|state, _| self.stream_in(state).cloned())
    }

    fn source_in(&mut self, state: &State) -> Result<NextSource, Refusal> {
        let stream = self.stream_in(state)?;
        let end = readable_end(stream, self.archived.as_mut());
        if self.position >= end {
            let awaits_archive = self.position < stream.next;
            return Ok(NextSource::CaughtUp { awaits_archive });
        }
        if let Some(page) = stream.pages.at(self.position) {
            return Ok(NextSource::Page(Arc::clone(stream), page.clone()));
        }
        if self.position < stream.shipped {
            let chunk = stream
                .chunks
                .at(self.position)
                .ok_or_else(|| self.gap_refusal())?;
            return Ok(NextSource::Chunk(Arc::clone(stream), chunk.clone(), None));
        }
        let offsets = self.position.get()..end.get();
        let needs_mask = stream
            .erasures
            .as_ref()
            .is_some_and(|it| it.rules.may_select(&offsets));
        Ok(NextSource::Live { end, needs_mask })
    }

    /// Returns the location of `chunk`, or `None` if the source must be chosen again.
    async fn locate(
        &mut self,
        stream: &StreamState,
        chunk: &ChunkRef,
    ) -> Result<Option<Item>, Refusal> {
        // A merge may have replaced the chunks that were fetched ahead with this one.
        self.ahead.clear();
        if self.locations_sent == LOCATIONS_PER_READ_MAX {
            return Ok(Some(Item::ContinueAt(pb::ContinueAt {
                offset: self.position.get(),
                next_batch_bytes: 0,
            })));
        }
        drop(self.allowance.steps.take().await);
        let Some(location) = signed_location(&self.member, stream, chunk).await? else {
            return Ok(None);
        };
        // The location contains keys, and a revocation, a trim or an erasure may have come first.
        if self.current_stream()?.has_hidden_records(&chunk.offsets()) {
            return Ok(None);
        }
        self.locations_sent += 1;
        // The caller needs the memory of its window for the chunk.
        self.window_bytes = self.window_bytes.and(Some(0));
        self.member.metrics.chunk_locations.inc();
        let records = chunk.next_offset - self.position.get();
        self.limit.consume(records, chunk.plain_bytes);
        self.position = Offset::new(chunk.next_offset);
        Ok(Some(Item::Chunk(location)))
    }

    /// Returns the next batches of the open chunk, or `None` if no chunk is open or it is
    /// exhausted.
    async fn read_chunk(&mut self) -> Result<Option<Vec<Batch>>, Refusal> {
        let Some(chunk) = &mut self.chunk else {
            return Ok(None);
        };
        let batches = match chunk.reader.next().await {
            Ok(batches) => batches,
            Err(error) if chunk.is_prefetched && !error.is_loss() => None,
            Err(error) => {
                // The chunk of a stalled reader may have been trimmed or merged, and deleted.
                let opened = chunk.index_revision;
                let source = self.step()?;
                let (NextSource::Chunk(stream, ..) | NextSource::Page(stream, _)) = source else {
                    return Err(read_refusal(&self.member, &error));
                };
                if stream.index_revision == opened {
                    return Err(self.loss_refusal(&stream, &error));
                }
                None
            }
        };
        if batches.is_none() {
            self.chunk = None;
        }
        Ok(batches)
    }

    /// Returns the refusal for a chunk that cannot be read, and asks the cleaner to repair a loss.
    fn loss_refusal(&self, stream: &StreamState, error: &ReadError) -> Refusal {
        if error.is_loss()
            && let Some(refusal) = known_loss_refusal(stream, self.position)
        {
            return refusal;
        }
        let refusal = read_refusal(&self.member, error);
        if refusal.reason() != Reason::Damaged {
            return refusal;
        }
        self.member
            .chunks
            .pages
            .suspect(self.stream_id, self.position);
        if stream.garbage_index(self.position).is_none() {
            return refusal;
        }
        // The chunk may be a merged one whose sources still exist.
        let message = format!(
            "{}, or retry while the Writer attempts a repair",
            refusal.message
        );
        Refusal::new(Reason::Unavailable, message)
    }

    /// Returns the size limit of the next item from the log.
    fn item_bytes_max(&self) -> usize {
        let bytes_max = if self.account.unsent_bytes() > UNSENT_BYTES_MAX {
            FIRST_ITEM_BYTES_MAX
        } else {
            let bytes_max = usize::try_from(self.sent_bytes / 2).unwrap_or(ITEM_BYTES_MAX);
            bytes_max.clamp(FIRST_ITEM_BYTES_MAX, ITEM_BYTES_MAX)
        };
        let window_bytes = self
            .window_bytes
            .and_then(|left| usize::try_from(left).ok());
        window_bytes.map_or(bytes_max, |left| bytes_max.min(left).max(1))
    }

    /// Returns all batches up to `end` if they are cheap to send.
    fn read_tail(&self, end: Offset) -> Option<Vec<StoredBatch>> {
        let Member { view, wal, .. } = &*self.member;
        let bytes_max = self.item_bytes_max().min(INLINE_BYTES_MAX);
        live::read_tail(view, wal, self.stream_id, self.position, end, bytes_max)
    }

    async fn read_live(&self, end: Offset) -> Result<Vec<StoredBatch>, Refusal> {
        let Member { view, wal, .. } = &*self.member;
        let bytes_max = self.item_bytes_max();
        let read = live::read(view, wal, self.stream_id, self.position, end, bytes_max);
        match read.await {
            Ok(batches) => Ok(batches),
            // The range was shipped concurrently; the next step finds the chunk.
            Err(live::Error::Moved) => Ok(Vec::new()),
            Err(error) => {
                tracing::error!(
                    stream = %self.stream_id,
                    error = error_chain(&error),
                    "failed to read live records"
                );
                Err(Refusal::new(
                    Reason::Unavailable,
                    "the write-ahead log cannot be read; see the Writer's log",
                ))
            }
        }
    }

    async fn send_live(&mut self, end: Offset) -> Result<Option<Item>, Refusal> {
        // The turn comes first, so that waiting reads hold no records.
        let _turn = self.allowance.bulk.take().await;
        let batches = self.read_live(end).await?;
        self.send_bulk(ReadSource::Wal, batches).await
    }

    async fn send_shipped(&mut self, batches: Vec<Batch>) -> Result<Option<Item>, Refusal> {
        let _turn = self.allowance.bulk.take().await;
        let batches = batches.into_iter().map(Into::into).collect();
        self.send_bulk(ReadSource::ObjectStore, batches).await
    }

    /// Works like [`Self::send`], but masks and converts batches outside the serving threads.
    async fn send_bulk(
        &mut self,
        from: ReadSource,
        mut batches: Vec<StoredBatch>,
    ) -> Result<Option<Item>, Refusal> {
        let form = self.form();
        let mask = self
            .current_stream()
            .and_then(|it| Mask::new(&self.member, &it, &batches))?;
        if mask.is_some() || form.is_expensive(&batches) {
            let converting = self.allowance.reads.run(move || {
                let masked = mask.map_or(Ok(()), |mask| mask.apply(&mut batches));
                masked.map(|()| form.convert_all(batches))
            });
            batches = converting
                .await
                .map_err(|error| self.corruption_refusal(&error))?;
        }
        // The permission may have been revoked while the read waited.
        self.check_permission()?;
        self.send(from, batches)
    }

    fn form(&self) -> BatchForm {
        BatchForm {
            from: self.position,
            accept_compressed: self.accept_compressed,
        }
    }

    /// Builds an item from `batches` and advances the position. Records before the position and
    /// batches beyond the limits or the window are dropped.
    fn send(
        &mut self,
        from: ReadSource,
        batches: Vec<StoredBatch>,
    ) -> Result<Option<Item>, Refusal> {
        let mut encoded = Vec::with_capacity(batches.len());
        for batch in batches {
            if batch.next_offset() <= self.position {
                continue;
            }
            if !self.may_reach(batch.next_offset().get()) {
                // The chunk is opened again once the archive has advanced.
                self.chunk = None;
                break;
            }
            let batch = self
                .form()
                .prepare(batch)
                .map_err(|error| self.corruption_refusal(&error))?;
            if batch.base_offset != self.position {
                return Err(self.gap_refusal());
            }
            let bytes = u64::try_from(batch.plain_len()).unwrap_or(u64::MAX);
            if !self.limit.allows(u64::from(batch.record_count), bytes) {
                self.limit.exhaust();
                break;
            }
            if self.window_bytes.is_some_and(|left| left < bytes) {
                self.next_batch_bytes = Some(bytes);
                break;
            }
            self.window_bytes = self.window_bytes.map(|left| left - bytes);
            self.limit.consume(u64::from(batch.record_count), bytes);
            self.sent_bytes = self.sent_bytes.saturating_add(bytes);
            self.position = batch.next_offset();
            encoded.push(batch.encode());
        }
        self.member
            .metrics
            .read
            .inc_by(from, encoded.iter().map(|batch| batch.len() as u64).sum());
        let batches = pb::ReadBatches { batches: encoded };
        Ok((!batches.batches.is_empty()).then_some(Item::Batches(batches)))
    }

    /// Reports a gap in the offsets, which indicates a bug. Only this read fails; the process
    /// continues to serve other streams.
    fn gap_refusal(&self) -> Refusal {
        tracing::error!(
            stream = %self.stream_id,
            offset = %self.position,
            "the record is neither in a chunk nor in the log"
        );
        let offset = self.position;
        Refusal::new(
            Reason::Internal,
            format!("the Writer cannot find the record at offset {offset}"),
        )
    }

    fn corruption_refusal(&self, error: &batch::Error) -> Refusal {
        tracing::error!(stream = %self.stream_id, %error, "records do not match their checksum");
        Refusal::new(Reason::Damaged, error.to_string())
    }
}
