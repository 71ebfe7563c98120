//! The gRPC service of the fake Writer.

use std::collections::{HashMap, HashSet};
use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt, stream};
use pyramid_protocol::checksum::crc32c_append;
use pyramid_protocol::compression::Frame;
use pyramid_protocol::limits::{LOCATIONS_PER_READ_MAX, producer_batches_max};
use pyramid_protocol::pb::v1::append_response::Result as AppendResult;
use pyramid_protocol::pb::v1::read_request::Start;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::writer_server::Writer;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::shard::cursor_name;
use pyramid_protocol::{Offset, Records, StoredBatch, StoredRecords};
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use super::{FakeProducer, FakeStream, FakeWriterState, SharedState, TIME_MS, refusal};

pub struct FakeWriterService(pub Arc<SharedState>);

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The number of live batches per message. It is small so that tests see several messages.
const BATCHES_PER_MESSAGE: usize = 3;

fn ensure_leader(state: &FakeWriterState) -> Result<(), Refusal> {
    state.refuse_calls.clone().map_or(Ok(()), Err)?;
    match &state.leader {
        None => Ok(()),
        Some(address) => {
            Err(refusal(Reason::NotLeader).with_detail(Detail::LeaderAddress(address.clone())))
        }
    }
}

fn info(name: &str, stream: &FakeStream) -> pb::StreamInfo {
    pb::StreamInfo {
        name: name.to_owned(),
        stream_id: stream.id,
        epoch: stream.epoch,
        first_offset: stream.first,
        next_offset: stream.next(),
        shipped_offset: stream.shipped_offset(),
        archived_offset: stream.archived,
        has_forgotten_producers: stream.has_forgotten_producers,
        ..pb::StreamInfo::default()
    }
}

#[tonic::async_trait]
impl Writer for FakeWriterService {
    type AppendStream = ResponseStream<pb::AppendResponse>;
    type ReadStream = ResponseStream<pb::ReadResponse>;
    type WatchStream = ResponseStream<pb::WatchResponse>;
    type AttachStream = ResponseStream<pb::AttachResponse>;

    async fn append(
        &self,
        mut request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let (number, refused) = {
            let mut state = self.0.lock();
            state.sessions += 1;
            (state.sessions, state.refuse_sessions.pop_front())
        };
        if let Some(refusal) = refused {
            request.get_mut().message().await?;
            return Err(refusal.into());
        }
        let session = FakeAppendSession {
            number,
            shared: Arc::clone(&self.0),
            broken: HashSet::new(),
            stream_ids: HashMap::new(),
        };
        let responses = stream::unfold(
            (request.into_inner(), session),
            |(mut requests, mut session)| async move {
                session.wait_before_read().await;
                let request = requests.message().await.ok()??;
                let result = session.append(request)?;
                Some((
                    Ok(pb::AppendResponse {
                        result: Some(result),
                    }),
                    (requests, session),
                ))
            },
        );
        Ok(Response::new(Box::pin(responses)))
    }

    async fn read(
        &self,
        request: Request<pb::ReadRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        self.0.lock().reads += 1;
        let read = ReadCall {
            changed: self.0.changed.subscribe(),
            shared: Arc::clone(&self.0),
            request: request.into_inner(),
            cursor: None,
            locations: 0,
            live: false,
            last_sent: None,
            records: 0,
            sent_bytes: 0,
            ended: false,
        };
        let items = stream::unfold(read, |mut read| async move {
            let item = read.next().await?;
            Some((Ok(pb::ReadResponse { item: Some(item) }), read))
        });
        Ok(Response::new(Box::pin(items)))
    }

    async fn watch(
        &self,
        request: Request<pb::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        ensure_leader(&self.0.lock())?;
        let names = request.into_inner().streams;
        let shared = Arc::clone(&self.0);
        let messages = tokio_stream::wrappers::WatchStream::new(self.0.changed.subscribe());
        let messages = messages.map(move |_| {
            let state = shared.lock();
            let streams = names
                .iter()
                .map(|name| pb::WatchedStream {
                    stream: name.clone(),
                    next: state.streams.get(name).map(|stream| pb::Position {
                        stream_id: stream.id,
                        epoch: stream.epoch,
                        offset: stream.next(),
                    }),
                })
                .collect();
            Ok(pb::WatchResponse { streams })
        });
        Ok(Response::new(Box::pin(messages)))
    }

    async fn attach(
        &self,
        request: Request<Streaming<pb::AttachRequest>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        ensure_leader(&self.0.lock())?;
        let mut requests = request.into_inner();
        let Some(pb::AttachRequest {
            message: Some(pb::attach_request::Message::Hello(hello)),
        }) = requests.message().await?
        else {
            return Err(Status::invalid_argument(
                "the first message must be a hello",
            ));
        };
        let mut changed = self.0.changed.subscribe();
        changed.mark_changed();
        self.0.change(|state| {
            state.attached += 1;
            state
                .hellos
                .insert(hello.subscription.clone(), hello.clone());
        });
        let attached = AttachCall {
            shared: Arc::clone(&self.0),
            subscription: hello.subscription,
            requests,
            changed,
            last_sent: None,
        };
        let messages = stream::unfold(attached, |mut attached| async move {
            let message = attached.next().await?;
            Some((
                Ok(pb::AttachResponse {
                    message: Some(message),
                }),
                attached,
            ))
        });
        Ok(Response::new(Box::pin(messages)))
    }

    async fn get_position(
        &self,
        request: Request<pb::GetPositionRequest>,
    ) -> Result<Response<pb::GetPositionResponse>, Status> {
        ensure_leader(&self.0.lock())?;
        let response = self.0.lock().get_position(request.into_inner())?;
        Ok(Response::new(response))
    }

    async fn store_position(
        &self,
        request: Request<pb::StorePositionRequest>,
    ) -> Result<Response<pb::StorePositionResponse>, Status> {
        ensure_leader(&self.0.lock())?;
        let response = self
            .0
            .change(|it| it.store_position(request.into_inner()))?;
        Ok(Response::new(response))
    }

    async fn replay(
        &self,
        _request: Request<pb::ReplayRequest>,
    ) -> Result<Response<pb::ReplayResponse>, Status> {
        Err(refusal(Reason::Unimplemented).into())
    }

    async fn get_stream(
        &self,
        request: Request<pb::GetStreamRequest>,
    ) -> Result<Response<pb::StreamInfo>, Status> {
        let state = self.0.lock();
        ensure_leader(&state)?;
        let name = request.into_inner().stream;
        let stream = state.streams.get(&name).ok_or(refusal(Reason::NotFound))?;
        Ok(Response::new(info(&name, stream)))
    }

    async fn list_streams(
        &self,
        request: Request<pb::ListStreamsRequest>,
    ) -> Result<Response<pb::ListStreamsResponse>, Status> {
        let state = self.0.lock();
        ensure_leader(&state)?;
        let request = request.into_inner();
        let mut streams: Vec<_> = state
            .streams
            .iter()
            .map(|(name, stream)| info(name, stream))
            .filter(|it| it.name > request.after && it.name.starts_with(&request.prefix))
            .collect();
        streams.sort_by(|a, b| a.name.cmp(&b.name));
        let more = (1..streams.len()).contains(&(request.limit as usize));
        if more {
            streams.truncate(request.limit as usize);
        }
        Ok(Response::new(pb::ListStreamsResponse { streams, more }))
    }

    async fn init_producer(
        &self,
        request: Request<pb::InitProducerRequest>,
    ) -> Result<Response<pb::InitProducerResponse>, Status> {
        let pb::InitProducerRequest {
            stream,
            name,
            resume_id,
            allow_restart: _,
        } = request.into_inner();
        self.0.change(|state| {
            ensure_leader(state)?;
            let stream = state
                .streams
                .get_mut(&stream)
                .ok_or(refusal(Reason::NotFound))?;
            let producer = stream
                .producers
                .iter()
                .find(|(_, producer)| producer.name == name);
            let known = producer.map(|(id, _)| *id);
            if resume_id.is_some() && resume_id != known {
                return Err(refusal(Reason::UnknownProducer).into());
            }
            let id = known.unwrap_or(100 + u64::try_from(stream.producers.len()).unwrap());
            let producer = stream.producers.entry(id).or_default();
            producer.name = name;
            producer.instance += 1;
            Ok(Response::new(pb::InitProducerResponse {
                id,
                instance: producer.instance,
                next_sequence: producer.next_sequence,
                existed: known.is_some(),
                max_in_flight: u32::try_from(producer_batches_max(&producer.name)).unwrap(),
                written_crc32c: producer.written_crc32c,
            }))
        })
    }

    async fn trim(
        &self,
        _request: Request<pb::TrimRequest>,
    ) -> Result<Response<pb::TrimResponse>, Status> {
        Err(refusal(Reason::Unimplemented).into())
    }

    async fn erase(
        &self,
        _request: Request<pb::EraseRequest>,
    ) -> Result<Response<pb::EraseResponse>, Status> {
        Err(refusal(Reason::Unimplemented).into())
    }

    async fn check_trim(
        &self,
        _request: Request<pb::CheckTrimRequest>,
    ) -> Result<Response<pb::CheckTrimResponse>, Status> {
        Err(refusal(Reason::Unimplemented).into())
    }

    async fn check_erasure(
        &self,
        _request: Request<pb::CheckErasureRequest>,
    ) -> Result<Response<pb::CheckErasureResponse>, Status> {
        Err(refusal(Reason::Unimplemented).into())
    }

    async fn list_erasures(
        &self,
        _request: Request<pb::ListErasuresRequest>,
    ) -> Result<Response<pb::ListErasuresResponse>, Status> {
        Err(refusal(Reason::Unimplemented).into())
    }

    async fn remove_producers(
        &self,
        _request: Request<pb::RemoveProducersRequest>,
    ) -> Result<Response<pb::RemoveProducersResponse>, Status> {
        Err(refusal(Reason::Unimplemented).into())
    }

    async fn list_cursors(
        &self,
        _request: Request<pb::ListCursorsRequest>,
    ) -> Result<Response<pb::ListCursorsResponse>, Status> {
        Err(refusal(Reason::Unimplemented).into())
    }

    async fn change_cursors(
        &self,
        _request: Request<pb::ChangeCursorsRequest>,
    ) -> Result<Response<pb::ChangeCursorsResponse>, Status> {
        Err(refusal(Reason::Unimplemented).into())
    }

    async fn wait_for_flush(
        &self,
        _request: Request<pb::WaitForFlushRequest>,
    ) -> Result<Response<pb::WaitForFlushResponse>, Status> {
        Err(refusal(Reason::Unimplemented).into())
    }

    async fn check_applied(
        &self,
        _request: Request<pb::CheckAppliedRequest>,
    ) -> Result<Response<pb::CheckAppliedResponse>, Status> {
        Err(refusal(Reason::Unimplemented).into())
    }

    async fn report_outbox(
        &self,
        _request: Request<pb::ReportOutboxRequest>,
    ) -> Result<Response<pb::ReportOutboxResponse>, Status> {
        Err(refusal(Reason::Unimplemented).into())
    }

    async fn accept_loss(
        &self,
        _request: Request<pb::AcceptLossRequest>,
    ) -> Result<Response<pb::AcceptLossResponse>, Status> {
        Err(refusal(Reason::Unimplemented).into())
    }

    async fn seal(
        &self,
        _request: Request<pb::SealRequest>,
    ) -> Result<Response<pb::SealResponse>, Status> {
        Err(refusal(Reason::Unimplemented).into())
    }

    async fn check_leader(
        &self,
        _request: Request<pb::CheckLeaderRequest>,
    ) -> Result<Response<pb::CheckLeaderResponse>, Status> {
        let mut state = self.0.lock();
        state.leader_checks += 1;
        ensure_leader(&state)?;
        Ok(Response::new(pb::CheckLeaderResponse {}))
    }

    async fn get_members(
        &self,
        _request: Request<pb::GetMembersRequest>,
    ) -> Result<Response<pb::GetMembersResponse>, Status> {
        let mut state = self.0.lock();
        state.member_queries += 1;
        state.refuse_calls.clone().map_or(Ok(()), Err)?;
        Ok(Response::new(pb::GetMembersResponse {
            check_interval_ms: state.check_interval_ms,
            addresses: state.members.clone(),
            own_address: String::new(),
            leader: state.leader.is_none(),
            fenced: false,
        }))
    }
}

struct FakeAppendSession {
    /// The one-based number of this `Append` call.
    number: usize,
    shared: Arc<SharedState>,
    broken: HashSet<String>,
    /// The id that each stream had at the session's first append to it.
    stream_ids: HashMap<String, u64>,
}

impl Drop for FakeAppendSession {
    fn drop(&mut self) {
        self.shared.change(|state| state.ended_sessions += 1);
    }
}

impl FakeAppendSession {
    /// Waits while this call is stalled, then for the configured append delay.
    async fn wait_before_read(&self) {
        let mut changed = self.shared.changed.subscribe();
        while self.number <= self.shared.lock().stalled_sessions {
            changed.changed().await.unwrap();
        }
        let takes = self.shared.lock().append_delay;
        if !takes.is_zero() {
            tokio::time::sleep(takes).await;
        }
    }

    /// Handles one append. Returns `None` if the connection breaks before the response is sent.
    fn append(&mut self, request: pb::AppendRequest) -> Option<AppendResult> {
        let stream = request.stream.clone();
        let id = self
            .shared
            .lock()
            .streams
            .get(&stream)
            .map(|stream| stream.id);
        let result = if self.broken.contains(&stream) {
            Err(refusal(Reason::SessionBroken))
        } else if id.is_some_and(|id| *self.stream_ids.entry(stream.clone()).or_insert(id) != id) {
            Err(refusal(Reason::StreamRecreated))
        } else {
            self.shared.change(|state| write(state, request))
        };
        if result.is_err() {
            self.broken.insert(stream);
        }
        let lost = self
            .shared
            .change(|state| match &mut state.lose_response_after {
                Some(0 | 1) => state.lose_response_after.take(),
                Some(more) => {
                    *more -= 1;
                    None
                }
                None => None,
            });
        if lost.is_some() {
            self.shared.network.break_connections();
            return None;
        }
        Some(match result {
            Ok(appended) => AppendResult::Appended(appended),
            Err(refusal) => AppendResult::Refused(refusal),
        })
    }
}

fn write_with_cursor(
    stream: &mut FakeStream,
    update: pb::CursorUpdate,
    records: Option<&Records>,
) -> Result<pb::Appended, Refusal> {
    update.validate(records.is_some())?;
    let stored = stream
        .cursors
        .get(&update.name)
        .cloned()
        .unwrap_or_default();
    if stored != update.base {
        return Err(refusal(Reason::WrongCursor).with_detail(Detail::CursorValue(stored)));
    }
    if !update.is_check() {
        stream.cursors.insert(update.name, update.next);
        stream.cursors.extend(update.others);
    }
    let first = stream.next();
    if let Some(records) = records {
        stream.append(records);
    }
    Ok(pb::Appended {
        stream_id: stream.id,
        first_offset: Some(first),
        next_offset: Some(stream.next()),
        epoch: stream.epoch,
        append_time_ms: TIME_MS,
        duplicate: false,
    })
}

fn write(state: &mut FakeWriterState, request: pb::AppendRequest) -> Result<pb::Appended, Refusal> {
    ensure_leader(state)?;
    state.unchanged_since = request.unchanged_since;
    state.compressed_appends += usize::from(!request.compressed_records.is_empty());
    if let Some(refusal) = state.refuse_appends.pop_front() {
        return Err(refusal);
    }
    let has_records = request.has_records();
    let records = request
        .check_records()
        .map_err(|_| refusal(Reason::Invalid));
    if let Some(update) = request.cursor {
        let records = has_records.then_some(records).transpose()?;
        let stream = state
            .streams
            .get_mut(&request.stream)
            .ok_or(refusal(Reason::NotFound))?;
        return write_with_cursor(stream, update, records.as_ref());
    }
    let records = records?;
    let stream = state
        .streams
        .get_mut(&request.stream)
        .ok_or(refusal(Reason::NotFound))?;
    let stream_id = stream.id;
    let epoch = stream.epoch;
    let appended = |first: u64, duplicate| pb::Appended {
        stream_id,
        first_offset: Some(first),
        next_offset: Some(first + u64::from(records.count())),
        epoch,
        append_time_ms: TIME_MS,
        duplicate,
    };
    if let Some(pb::Producer {
        id,
        instance,
        sequence,
    }) = request.producer
    {
        let producer = stream
            .producers
            .get(&id)
            .ok_or(refusal(Reason::UnknownProducer))?;
        let same = producer
            .batches
            .iter()
            .find(|(first, count, _)| (*first, *count) == (sequence, records.count()));
        if let Some((_, _, first)) = same {
            return Ok(appended(*first, true));
        }
        if instance < producer.instance {
            return Err(refusal(Reason::ProducerFenced));
        }
        if sequence != producer.next_sequence {
            let expected = Detail::ExpectedSequence(producer.next_sequence);
            let end = sequence + u64::from(records.count());
            let refusal = if producer.batches.front().is_some_and(|it| end <= it.0) {
                Refusal::unknown(Reason::OutOfOrder, "too old to compare")
            } else {
                refusal(Reason::OutOfOrder)
            };
            return Err(refusal.with_detail(expected));
        }
    }
    if request
        .expected_next
        .is_some_and(|expected| expected.offset != stream.next())
    {
        return Err(refusal(Reason::WrongOffset).with_detail(Detail::NextOffset(stream.next())));
    }
    let first = stream.append(&records);
    if let Some(pb::Producer { id, sequence, .. }) = request.producer {
        let producer: &mut FakeProducer = stream.producers.entry(id).or_default();
        producer.next_sequence = sequence + u64::from(records.count());
        producer.written_crc32c = crc32c_append(producer.written_crc32c, records.bytes());
        producer
            .batches
            .push_back((sequence, records.count(), first));
        if producer.batches.len() > producer_batches_max(&producer.name) {
            producer.batches.pop_front();
        }
    }
    Ok(appended(first, false))
}

struct ReadCall {
    shared: Arc<SharedState>,
    changed: watch::Receiver<u64>,
    request: pb::ReadRequest,
    cursor: Option<(u64, u64)>,
    locations: usize,
    live: bool,
    /// The offset of the last `CaughtUp`.
    last_sent: Option<u64>,
    records: u64,
    sent_bytes: u64,
    ended: bool,
}

enum ReadStep {
    Item(Item),
    End(Item),
    Wait,
    Ended,
}

fn continue_at(offset: u64, next_batch_bytes: u64) -> ReadStep {
    ReadStep::End(Item::ContinueAt(pb::ContinueAt {
        offset,
        next_batch_bytes,
    }))
}

impl ReadCall {
    async fn next(&mut self) -> Option<Item> {
        if self.ended {
            return None;
        }
        loop {
            self.changed.mark_unchanged();
            match self
                .inspect()
                .unwrap_or_else(|refusal| ReadStep::End(Item::Refused(refusal)))
            {
                ReadStep::Item(item) => return Some(item),
                ReadStep::End(item) => {
                    self.ended = true;
                    return Some(item);
                }
                ReadStep::Ended => return None,
                ReadStep::Wait => self.changed.changed().await.ok()?,
            }
        }
    }

    /// Returns the first chunk from `cursor` on that the reader fetches itself.
    fn next_located<'a>(
        &self,
        stream: &'a FakeStream,
        cursor: u64,
    ) -> Option<&'a pb::ChunkLocation> {
        let versions = &self.request.chunk_versions;
        stream
            .chunks
            .iter()
            .find(|it| cursor < it.next_offset && versions.contains(&it.version))
            .filter(|it| Some(it.next_offset) <= self.end(stream))
    }

    /// Returns where the stream ends for this read, if that is known.
    fn end(&self, stream: &FakeStream) -> Option<u64> {
        if self.request.archived_only {
            stream.archived
        } else {
            Some(stream.next())
        }
    }

    /// Returns the batches before the next location, as far as their plain size fits in the window.
    fn send_batches(&mut self, stream: &FakeStream, cursor: u64, may_compress: bool) -> ReadStep {
        let unsent = stream
            .batches
            .iter()
            .filter(|batch| cursor < batch.next_offset().get());
        let end = self
            .next_located(stream, cursor)
            .map_or(self.end(stream).unwrap(), |chunk| chunk.base_offset);
        let unsent = unsent.take_while(|batch| batch.base_offset.get() < end);
        let mut batches = Vec::new();
        for batch in unsent.take(BATCHES_PER_MESSAGE) {
            let is_whole = cursor <= batch.base_offset.get();
            let batch = batch
                .skip_to(batch.base_offset.max(Offset::new(cursor)))
                .unwrap();
            let bytes = batch.encoded_len() as u64;
            let window_bytes = self.request.window_bytes;
            if window_bytes > 0 && self.sent_bytes + bytes > window_bytes {
                if batches.is_empty() {
                    return continue_at(cursor, bytes);
                }
                break;
            }
            self.live |= stream.shipped_offset() <= cursor;
            self.sent_bytes += bytes;
            self.records += u64::from(batch.record_count);
            self.cursor = Some((stream.id, batch.next_offset().get()));
            let mut stored = StoredBatch::from(&batch);
            if may_compress
                && is_whole
                && let Some(frame) = Frame::compress(&batch.records)
            {
                stored.records = StoredRecords::Compressed(frame);
            }
            batches.push(stored.encode());
        }
        ReadStep::Item(Item::Batches(pb::ReadBatches { batches }))
    }

    fn inspect(&mut self) -> Result<ReadStep, Refusal> {
        let shared = Arc::clone(&self.shared);
        let mut state = shared.lock();
        ensure_leader(&state)?;
        if let Some(refusal) = state.refuse_reads.pop_front() {
            return Err(refusal);
        }
        let stream = state
            .streams
            .get(&self.request.stream)
            .ok_or(refusal(Reason::NotFound))?;
        let end = self.end(stream).ok_or(refusal(Reason::Unavailable))?;
        let Some((id, cursor)) = self.cursor else {
            let cursor = start_offset(&self.request, stream)?;
            self.cursor = Some((stream.id, cursor));
            let position = pb::Position {
                stream_id: stream.id,
                epoch: stream.epoch,
                offset: cursor,
            };
            let start = pb::ReadStart {
                position: Some(position),
                first_offset: stream.first,
                next_offset: end.max(cursor),
            };
            state
                .failed_chunks
                .extend(self.request.chunk_failed.then_some(cursor));
            return Ok(ReadStep::Item(Item::Start(start)));
        };
        if stream.id != id {
            return Err(
                refusal(Reason::StreamRecreated).with_detail(Detail::NewStreamId(stream.id))
            );
        }
        if cursor < stream.first {
            return Err(refusal(Reason::Trimmed).with_detail(Detail::FirstOffset(stream.first)));
        }
        if stream.lost.contains(&cursor) {
            return Err(refusal(Reason::Damaged).with_detail(Detail::NextOffset(stream.lost.end)));
        }
        if self.request.max_records > 0 && self.records >= self.request.max_records {
            return Ok(ReadStep::Ended);
        }
        if let Some(chunk) = self
            .next_located(stream, cursor)
            .filter(|it| it.base_offset <= cursor)
        {
            if self.live || self.locations == LOCATIONS_PER_READ_MAX {
                return Ok(continue_at(cursor, 0));
            }
            let chunk = chunk.clone();
            self.locations += 1;
            self.sent_bytes = self.request.window_bytes;
            state.locations += 1;
            self.records += chunk.next_offset - cursor;
            self.cursor = Some((id, chunk.next_offset));
            return Ok(ReadStep::Item(Item::Chunk(chunk)));
        }
        if cursor < end {
            let may_compress = self.request.accept_compressed && !state.sends_only_plain;
            let sent_before = self.sent_bytes;
            let step = self.send_batches(stream, cursor, may_compress);
            state.sent_bytes += usize::try_from(self.sent_bytes - sent_before).unwrap();
            if let ReadStep::Item(Item::Batches(sent)) = &step {
                state.sent_wire_bytes += sent.batches.iter().map(bytes::Bytes::len).sum::<usize>();
            }
            return Ok(step);
        }
        if self.last_sent != Some(cursor) {
            self.last_sent = Some(cursor);
            let item = Item::CaughtUp(pb::CaughtUp {
                next_offset: cursor,
            });
            return Ok(if self.request.follow {
                ReadStep::Item(item)
            } else {
                ReadStep::End(item)
            });
        }
        Ok(ReadStep::Wait)
    }
}

fn start_offset(request: &pb::ReadRequest, stream: &FakeStream) -> Result<u64, Refusal> {
    if request.stream_id.is_some_and(|id| id != stream.id) {
        return Err(refusal(Reason::StreamRecreated).with_detail(Detail::NewStreamId(stream.id)));
    }
    let cursor = match request.start {
        Some(Start::Offset(offset)) => offset,
        Some(Start::LastRecords(records)) => {
            stream.next().saturating_sub(records).max(stream.first)
        }
        Some(Start::TimeMs(time_ms)) if time_ms <= TIME_MS => stream.first,
        Some(Start::TimeMs(_)) => stream.next(),
        None => return Err(refusal(Reason::Invalid)),
    };
    if let Some(epoch) = request.epoch {
        // A stream is created in epoch 1.
        if epoch > 1 && stream.safe_offsets.iter().all(|(known, _)| *known != epoch) {
            return Err(refusal(Reason::EpochUnknown));
        }
        let newer = stream
            .safe_offsets
            .iter()
            .filter(|(recorded, _)| *recorded > epoch);
        if let Some(safe) = newer
            .map(|(_, safe)| *safe)
            .min()
            .filter(|safe| *safe < cursor)
        {
            return Err(refusal(Reason::EpochChanged).with_detail(Detail::SafeOffset(safe)));
        }
    }
    if cursor < stream.first {
        return Err(refusal(Reason::Trimmed).with_detail(Detail::FirstOffset(stream.first)));
    }
    if cursor > stream.next() {
        return Err(refusal(Reason::AheadOfStream).with_detail(Detail::NextOffset(stream.next())));
    }
    Ok(cursor)
}

/// Copies a report's count of parked records into the assignment, for the next pusher.
fn remember_parked(state: &mut FakeWriterState, subscription: &str, report: &pb::StreamReport) {
    let Some(assignment) = state.assignments.get_mut(subscription) else {
        return;
    };
    let mut all = assignment.streams.iter_mut();
    let assigned = all.find(|one| one.stream == report.stream && one.shard == report.shard);
    if let (Some(assigned), Some(accepted)) = (assigned, report.accepted) {
        assigned.parked_up_to = (report.parked_in_a_row > 0).then_some(accepted);
        assigned.parked_in_a_row = report.parked_in_a_row;
        assigned.retry_hash = report.retry_hash;
        assigned.parked_records = assigned.parked_records.max(report.parked_records);
    }
}

struct AttachCall {
    shared: Arc<SharedState>,
    subscription: String,
    requests: Streaming<pb::AttachRequest>,
    changed: watch::Receiver<u64>,
    last_sent: Option<pb::Assignment>,
}

impl Drop for AttachCall {
    fn drop(&mut self) {
        self.shared.change(|state| state.attached -= 1);
    }
}

impl AttachCall {
    async fn next(&mut self) -> Option<pb::attach_response::Message> {
        loop {
            tokio::select! {
                request = self.requests.message() => {
                    let report = match request.ok()??.message? {
                        pb::attach_request::Message::Report(report) => report,
                        pb::attach_request::Message::Hello(_) => return None,
                        pb::attach_request::Message::CheckErasures(question) => {
                            let state = self.shared.lock();
                            if state.ignores_erasure_checks {
                                continue;
                            }
                            let erasure_version = state.erasure_version;
                            let check = pb::ErasureCheck { question, erasure_version };
                            return Some(pb::attach_response::Message::Erasures(check));
                        }
                    };
                    self.shared.change(|state| {
                        state.report_messages += 1;
                        state.application_health = report.health();
                        state.append_error = report.append_error;
                        for report in report.streams {
                            remember_parked(state, &self.subscription, &report);
                            let cursor = cursor_name(&report.stream, report.shard);
                            state.reports.insert((self.subscription.clone(), cursor), report);
                        }
                    });
                }
                changed = self.changed.changed() => {
                    changed.ok()?;
                    let assignment = {
                        let state = self.shared.lock();
                        state.assignments.get(&self.subscription).cloned()
                    };
                    let Some(mut assignment) = assignment else {
                        self.shared.change(|state| state.refused_attachments += 1);
                        let refusal = refusal(Reason::NotFound);
                        return Some(pb::attach_response::Message::Refused(refusal));
                    };
                    if self.last_sent.as_ref() != Some(&assignment) {
                        self.last_sent = Some(assignment.clone());
                        assignment.erasure_version = self.shared.lock().erasure_version;
                        return Some(pb::attach_response::Message::Assignment(assignment));
                    }
                }
            }
        }
    }
}
