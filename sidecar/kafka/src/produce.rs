//! [`Appender`]: turns the batches of one connection into appends.
//!
//! An idempotent Kafka producer is a temporary producer of each stream that it writes to. A
//! connection registers it with its first batch, which also fences the appends of earlier
//! connections. Resent batches go to the Writer like new ones, so that it compares their records.
//! Kafka's epoch is the generation of the producer's name, so a new epoch replaces the last one.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use pyramid_client::AppendSession;
use pyramid_client::append::Options;
use pyramid_protocol::limits::{
    APPEND_BYTES_MAX, APPEND_RECORDS_MAX, PRODUCER_GENERATION_SEPARATOR,
    TEMPORARY_PRODUCER_BATCHES_MAX, TEMPORARY_PRODUCER_PREFIX,
};
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_runtime::Reservation;
use sha2::{Digest as _, Sha256};
use tokio::task::yield_now;

use crate::batch::{self, BatchHeader, BatchProducer, HEADER_BYTES, PartSize, RecordReader};
use crate::calls::Call;
use crate::failure::{ErrorCode, Failure};
use crate::memory::{EXHAUSTED, Memory, StageReservation};
use crate::port::{Port, Route, stream_name};
use crate::responder::{Signals, Step, StepQueue};
use crate::wire::Request;

/// The maximum number of producers that a connection caches, counted per topic.
pub(crate) const PRODUCERS_MAX: usize = 1024;
/// The memory of a cached producer.
const PRODUCER_BYTES: usize = 512;
/// The number of batches that an idempotent client may resend. Kafka remembers no more.
const BATCHES_IN_FLIGHT_MAX: usize = 5;
/// The maximum number of appends of an idempotent batch, with which the Writer can still compare the
/// oldest append of all batches in flight.
pub(crate) const IDEMPOTENT_PARTS_MAX: usize =
    TEMPORARY_PRODUCER_BATCHES_MAX / BATCHES_IN_FLIGHT_MAX;
/// Kafka's sequence numbers wrap to 0 at this value.
const SEQUENCE_MODULUS: u64 = 1 << 31;
/// The size of the first buffer that a small batch is decompressed into.
const DECOMPRESSED_BYTES_MIN: usize = 64 << 10;

/// The sessions and producers of one connection.
pub(crate) struct Appender<'a> {
    port: &'a Port,
    signals: &'a Signals,
    steps: &'a StepQueue,
    /// The sessions, by Writer name.
    sessions: BTreeMap<Arc<str>, Arc<AppendSession>>,
    producers: BTreeMap<ProducerKey, CachedProducer>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ProducerKey {
    id: u64,
    topic: String,
}

struct CachedProducer {
    epoch: u16,
    /// The instance, with the sequence that follows all written and queued records.
    next: pb::Producer,
    _memory: Reservation,
}

/// Where the records of a batch go.
struct Destination {
    route: Route,
    /// The producer, with the sequence of the first record.
    producer: Option<(ProducerKey, pb::Producer)>,
}

/// The reason why a batch was not queued as a whole.
enum BatchError {
    Refused(Failure),
    /// The connection cannot continue.
    Disconnect(io::Error),
}

impl From<Failure> for BatchError {
    fn from(failure: Failure) -> Self {
        Self::Refused(failure)
    }
}

impl From<io::Error> for BatchError {
    fn from(error: io::Error) -> Self {
        Self::Disconnect(error)
    }
}

impl<'a> Appender<'a> {
    pub(crate) fn new(port: &'a Port, signals: &'a Signals, steps: &'a StepQueue) -> Self {
        Self {
            port,
            signals,
            steps,
            sessions: BTreeMap::new(),
            producers: BTreeMap::new(),
        }
    }

    /// Closes the sessions once no append is in flight, so that new ones cannot overtake them. This
    /// method is cancel safe.
    pub(crate) async fn close_sessions(&mut self) -> io::Result<()> {
        self.steps.drain().await?;
        self.sessions.clear();
        Ok(())
    }

    /// Queues the batches of a `Produce` request. Returns whether the client expects a response.
    pub(crate) async fn produce(&mut self, call: &mut Call<'_>) -> io::Result<bool> {
        let request = &mut call.request;
        let out = &mut call.response;
        // The batches of a transaction are marked too, and are refused.
        request.skip_string().await?; // transactional_id
        let acks = request.i16().await?;
        request.skip(4).await?; // timeout_ms
        for _ in 0..request.echo_array(out).await? {
            let topic = request.name().await?;
            out.put_string(&topic);
            for _ in 0..request.echo_array(out).await? {
                let partition = request.i32().await?;
                out.put_i32(partition);
                let len = request.length().await?;
                let following_bytes = request.remaining_bytes() - len;
                let failure = match self.queue_batch(request, &topic, partition, len).await {
                    Ok(()) => None,
                    Err(BatchError::Refused(failure)) => Some(failure),
                    Err(BatchError::Disconnect(error)) => return Err(error),
                };
                let unread_bytes = request.remaining_bytes() - following_bytes;
                request.skip(unread_bytes).await?;
                // The responder may reach this batch only after the next request has been read.
                if failure.as_ref().is_some_and(Failure::is_transient) {
                    self.signals.closing.cancel();
                }
                let step = Step::EndBatch {
                    fields: out.split(),
                    version: call.version,
                    topic: topic.clone(),
                    failure,
                };
                self.steps.push(step).await?;
                request.skip_tags().await?;
            }
            request.end_element(out).await?;
        }
        out.put_throttle_time();
        Ok(acks != 0)
    }

    /// Reads a batch of `len` bytes, and queues its appends. A refusal may leave some of it unread.
    async fn queue_batch(
        &mut self,
        request: &mut Request<'_>,
        topic: &str,
        partition: i32,
        len: usize,
    ) -> Result<(), BatchError> {
        let port = self.port;
        if partition != 0 {
            let reason = "a topic has only the partition 0; let the client choose the partition";
            return Err(Failure::new(ErrorCode::UnknownTopicOrPartition, reason).into());
        }
        let stream = stream_name(topic)?;
        let records_len = len.checked_sub(HEADER_BYTES).ok_or_else(batch::malformed)?;
        let header = BatchHeader::parse(&request.fixed().await?, records_len)?;
        // The batch holds no memory while it waits for the Writer. An invalid first batch also
        // registers its producer, so the next one is out of order, as clients expect.
        let route = port
            .host
            .route(&stream)
            .map_err(|it| refuse(port, &stream, it))?;
        let producer = match header.producer {
            Some(producer) => Some(self.resolve_producer(&route, topic, producer).await?),
            None => None,
        };
        let batch = ValidBatch::read(&port.memory, request, &header, records_len).await;
        if let Err(BatchError::Refused(failure)) = &batch {
            let refusal = Refusal::new(Reason::Invalid, failure.reason.as_str());
            port.host.record_refusal(&stream, &refusal);
        }
        self.queue_parts(Destination { route, producer }, batch?)
            .await
    }

    /// Registers a batch's producer unless it is cached, and checks that the batch leaves no gap.
    async fn resolve_producer(
        &mut self,
        route: &Route,
        topic: &str,
        batch: BatchProducer,
    ) -> Result<(ProducerKey, pb::Producer), BatchError> {
        let key = ProducerKey {
            id: batch.id,
            topic: topic.to_owned(),
        };
        let next = match self.producers.get(&key) {
            Some(cached) if cached.epoch == batch.epoch => cached.next,
            Some(cached) if cached.epoch > batch.epoch => return Err(Failure::old_epoch().into()),
            Some(_) | None => self.register_producer(route, &key, batch).await?,
        };
        let sequence = widen_sequence(batch.sequence, next.sequence)?;
        Ok((key, pb::Producer { sequence, ..next }))
    }

    /// Registers and caches a batch's producer, and returns it with its next sequence.
    async fn register_producer(
        &mut self,
        route: &Route,
        key: &ProducerKey,
        batch: BatchProducer,
    ) -> Result<pb::Producer, BatchError> {
        let port = self.port;
        if self.producers.remove(key).is_some() {
            // The new epoch would end the appends in flight of the last one.
            self.steps.drain().await?;
        } else if self.producers.len() == PRODUCERS_MAX {
            // Registering a producer again would fence its appends in flight.
            self.steps.drain().await?;
            self.producers.clear();
        }
        let memory = port.memory.reserve(PRODUCER_BYTES).await?;
        let request = pb::InitProducerRequest {
            stream: route.stream.clone(),
            name: key.producer_name(batch.epoch),
            ..pb::InitProducerRequest::default()
        };
        let ready = Box::pin(route.client.init_producer(request))
            .await
            .map_err(|error| {
                let refusal = error.into_refusal();
                let is_replaced = refusal.reason() == Reason::ProducerFenced;
                let failure = refuse(port, &route.stream, refusal);
                if is_replaced {
                    Failure::old_epoch()
                } else {
                    failure
                }
            })?;
        let next = pb::Producer {
            id: ready.id,
            instance: ready.instance,
            sequence: ready.next_sequence,
        };
        let cached = CachedProducer {
            epoch: batch.epoch,
            next,
            _memory: memory,
        };
        self.producers.insert(key.clone(), cached);
        if !ready.existed && batch.sequence > 0 {
            return Err(Failure::unknown_producer().into());
        }
        Ok(next)
    }

    async fn queue_parts(
        &mut self,
        destination: Destination,
        mut batch: ValidBatch,
    ) -> Result<(), BatchError> {
        let port = self.port;
        let Destination {
            route,
            mut producer,
        } = destination;
        let session = self
            .sessions
            .entry(Arc::clone(&route.writer))
            .or_insert_with(|| {
                let options = Options {
                    coalesce: true,
                    ..Options::default()
                };
                Arc::new(AppendSession::new(route.client.clone(), options))
            });
        for size in batch.parts {
            let memory = port
                .host
                .admit_append(size.len_bytes)
                .await
                .ok_or_else(|| {
                    refuse(
                        port,
                        &route.stream,
                        Refusal::new(Reason::ResourceExhausted, EXHAUSTED),
                    )
                })?;
            let request = pb::AppendRequest {
                stream: route.stream.clone(),
                records: batch.reader.encode_part(size)?,
                producer: producer.as_ref().map(|(_, it)| *it),
                ..pb::AppendRequest::default()
            };
            if let Some((key, producer)) = &mut producer {
                producer.sequence = producer.sequence.saturating_add(size.record_count.into());
                if let Some(cached) = self.producers.get_mut(&*key) {
                    cached.next.sequence = cached.next.sequence.max(producer.sequence);
                }
            }
            let observer = port.host.observe(&request);
            let pending = session.append_observed(request, observer).await;
            let session = Arc::clone(session);
            self.steps
                .push(Step::Append {
                    pending,
                    session,
                    memory,
                })
                .await?;
        }
        Ok(())
    }
}

/// Counts a refusal that no append's observer sees, and translates it.
fn refuse(port: &Port, stream: &str, refusal: Refusal) -> Failure {
    port.host.record_refusal(stream, &refusal);
    refusal.into()
}

impl ProducerKey {
    /// Each epoch starts at sequence 0, and so does each topic, even if two name the same stream.
    fn producer_name(&self, epoch: u16) -> String {
        let Self { id, topic } = self;
        let digest: [u8; 32] = Sha256::digest(topic).into();
        let hash = hex::encode(digest);
        format!(
            "{TEMPORARY_PRODUCER_PREFIX}kafka/{id}/{hash:.16}{PRODUCER_GENERATION_SEPARATOR}{epoch}"
        )
    }
}

/// Returns the Writer's sequence for a wrapping one of Kafka, which must not be ahead of `next`.
fn widen_sequence(sequence: u32, next: u64) -> Result<u64, Failure> {
    let behind = next.wrapping_sub(sequence.into()) % SEQUENCE_MODULUS;
    let widened = next
        .checked_sub(behind)
        .filter(|_| behind < SEQUENCE_MODULUS / 2);
    widened.ok_or_else(|| {
        let reason = format!(
            "the batch has sequence {sequence}, but the stream expects {}: an earlier batch was \
             refused, or a recovery lost the records in between; after a recovery, send them again",
            next % SEQUENCE_MODULUS
        );
        Failure::new(ErrorCode::OutOfOrderSequenceNumber, reason)
    })
}

/// A batch whose records can all be stored.
struct ValidBatch {
    reader: RecordReader,
    parts: Vec<PartSize>,
    _memory: StageReservation,
}

impl ValidBatch {
    /// Reads, decompresses and validates the `len` bytes that follow `header`.
    async fn read(
        memory: &Memory,
        request: &mut Request<'_>,
        header: &BatchHeader,
        len: usize,
    ) -> Result<Self, BatchError> {
        let bytes_max = memory.batch_bytes_max();
        if len > bytes_max {
            let reason = format!("the batch exceeds {bytes_max} bytes; lower batch.size");
            return Err(Failure::new(ErrorCode::MessageTooLarge, reason).into());
        }
        let reservation = memory.reserve_received(len).await?;
        let mut received = vec![0; len];
        request.fill(&mut received).await?;
        header.verify(&received)?;
        let Some(compression) = header.compression else {
            return Self::validate(header, received.into(), reservation).await;
        };
        // Most formats do not declare the size of their content, so larger buffers are tried in turn.
        let mut capacity = len;
        loop {
            capacity = (8 * capacity).clamp(DECOMPRESSED_BYTES_MIN, bytes_max);
            let charged_bytes = capacity + compression.decoder_bytes();
            let decompressed = memory.reserve_decompressed(charged_bytes).await?;
            if let Some(records) = compression.decompress(&received, capacity).await {
                drop((received, reservation));
                return Self::validate(header, records.into(), decompressed).await;
            }
            if capacity == bytes_max {
                let reason = format!(
                    "the batch exceeds {bytes_max} bytes after decompression, or is not valid \
                     {compression:?}; lower batch.size"
                );
                return Err(Failure::new(ErrorCode::MessageTooLarge, reason).into());
            }
        }
    }

    async fn validate(
        header: &BatchHeader,
        records: Bytes,
        memory: StageReservation,
    ) -> Result<Self, BatchError> {
        let reader = header.reader(records);
        let mut ahead = reader.clone();
        let mut parts = vec![ahead.measure_part()?];
        while !ahead.is_finished() {
            if header.producer.is_some() && parts.len() == IDEMPOTENT_PARTS_MAX {
                let reason = format!(
                    "the batch of an idempotent producer needs more than {IDEMPOTENT_PARTS_MAX} \
                     appends of {APPEND_RECORDS_MAX} records or {APPEND_BYTES_MAX} bytes; lower \
                     batch.size"
                );
                return Err(Failure::new(ErrorCode::MessageTooLarge, reason).into());
            }
            // A batch can have a million records, and pushes share the thread.
            yield_now().await;
            parts.push(ahead.measure_part()?);
        }
        Ok(Self {
            reader,
            parts,
            _memory: memory,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_continues_where_that_of_kafka_wraps() {
        let last = u32::MAX / 2;
        let wrap = SEQUENCE_MODULUS;
        for (sequence, next, expected) in [
            (0, 0, Some(0)),
            (3, 5, Some(3)),
            (6, 5, None),
            (last, 0, None),
            (0, wrap - 1, None),
            (0, wrap, Some(wrap)),
            (last, wrap + 2, Some(wrap - 1)),
            (2, 3 * wrap + 2, Some(3 * wrap + 2)),
            (3, 3 * wrap + 2, None),
        ] {
            assert_eq!(
                widen_sequence(sequence, next).ok(),
                expected,
                "{sequence} {next}"
            );
        }
    }
}
