//! [`Producer`]: exactly-once appends across reconnects and leader changes.

use pyramid_protocol::pb::v1::{self as pb};
use pyramid_protocol::{Records, StreamName};

use crate::append::{self, AppendSession, PendingAppend};
use crate::connection::{Client, Error};

/// Assigns sequence numbers to the appends of one producer name on one stream.
///
/// The producer keeps as many appends in flight as the Writer can deduplicate, and resends them
/// with the same sequence numbers until they complete. After a failed append, all later ones are
/// refused. To continue, open a new producer with [`ResumeState::Id`], and resend from its
/// [`Producer::next_sequence`].
#[derive(Debug)]
pub struct Producer {
    session: AppendSession,
    stream: StreamName,
    id: u64,
    instance: u32,
    next_sequence: u64,
    written_crc32c: u32,
}

/// Whether a producer name has been used before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResumeState {
    /// The caller has no id for this name. A new name starts at sequence 0, a known one continues,
    /// and a recently removed one is refused.
    New,
    /// Resumes the producer that had this [`Producer::id`]. If it was removed or lost, the call is
    /// refused, even if the name is in use again.
    Id(u64),
    /// Works like [`ResumeState::New`], but a removed name starts again at sequence 0. Use it after
    /// `UNKNOWN_PRODUCER`, once you have found out which records are in the stream.
    AllowRestart,
}

impl Producer {
    /// Creates or takes over the producer with this name, fencing any previous instance.
    ///
    /// All records below [`Producer::next_sequence`] have already been written.
    ///
    /// # Errors
    ///
    /// Fails with `UNKNOWN_PRODUCER`, `TOO_MANY_PRODUCERS` or `NOT_FOUND`, or on a timeout.
    pub async fn open(
        client: &Client,
        stream: StreamName,
        name: &str,
        resume: ResumeState,
        options: append::Options,
    ) -> Result<Self, Error> {
        let request = pb::InitProducerRequest {
            stream: stream.to_string(),
            name: name.to_owned(),
            resume_id: match resume {
                ResumeState::New | ResumeState::AllowRestart => None,
                ResumeState::Id(id) => Some(id),
            },
            allow_restart: resume == ResumeState::AllowRestart,
        };
        let ready = client.init_producer(request).await?;
        let pb::InitProducerResponse {
            id,
            instance,
            next_sequence,
            ..
        } = ready;
        let in_flight_max = usize::try_from(ready.max_in_flight)
            .unwrap_or(usize::MAX)
            .clamp(1, options.in_flight_max.max(1));
        let session = AppendSession::new(
            client.clone(),
            append::Options {
                in_flight_max,
                ..options
            },
        );
        let written_crc32c = ready.written_crc32c;
        Ok(Self {
            session,
            stream,
            id,
            instance,
            next_sequence,
            written_crc32c,
        })
    }

    /// Returns the id to keep for [`ResumeState::Id`].
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the sequence number of the next append, counted in records.
    #[must_use]
    pub fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    /// Returns the CRC-32C of all encoded records that this name had written when it was opened.
    #[must_use]
    pub fn written_crc32c(&self) -> u32 {
        self.written_crc32c
    }

    /// Waits for capacity and then queues the append.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it completes, nothing was sent and no sequence number was
    /// used.
    pub async fn append(&mut self, records: &Records) -> PendingAppend {
        let slot = self.session.reserve(records.bytes().len()).await;
        let sequence = self.next_sequence;
        self.next_sequence += u64::from(records.count());
        slot.append(pb::AppendRequest {
            stream: self.stream.to_string(),
            stream_id: None,
            records: records.bytes().clone(),
            expected_next: None,
            producer: Some(pb::Producer {
                id: self.id,
                instance: self.instance,
                sequence,
            }),
            records_crc32c: Some(records.crc32c()),
            unchanged_since: None,
            cursor: None,
            compressed_records: bytes::Bytes::new(),
        })
    }
}
