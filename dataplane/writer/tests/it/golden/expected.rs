//! The content of `expected.json`: what was appended to a golden Writer, and how it was configured.
//!
//! These types must read the files of all releases, so a field may be added but never renamed.

use std::collections::BTreeMap;

use pyramid_protocol::pb::v1 as pb;
use pyramid_state::entry::FEATURE_LEVEL_MAX;
use serde::{Deserialize, Serialize};

/// The uid of the namespace of all declaring objects.
const NAMESPACE_UID: &str = "uid of the namespace";

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Expected {
    /// The size of a WAL segment in the data directories.
    pub(super) segment_bytes: u64,
    /// The files of level 1 lack this field.
    feature_level: Option<u32>,
    pub(super) epoch: u64,
    pub(super) streams: BTreeMap<String, Stream>,
    pub(super) subscriptions: BTreeMap<String, Subscription>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Stream {
    pub(super) id: u64,
    /// The generation of the object that has declared the stream.
    pub(super) generation: u64,
    pub(super) closed: bool,
    pub(super) chunk_bytes: u64,
    pub(super) chunk_age_ms: u64,
    pub(super) retention_ms: u64,
    pub(super) retention_bytes: u64,
    pub(super) appenders: Vec<String>,
    pub(super) readers: Vec<String>,
    pub(super) managers: Vec<String>,
    pub(super) erasers: Vec<String>,
    pub(super) first_offset: u64,
    /// At least the records below this offset are in chunks.
    pub(super) shipped_offset: u64,
    pub(super) next_offset: u64,
    /// The number of records at the end that only the data directory has.
    pub(super) unarchived_records: u64,
    /// The highest valid position of epoch 0, if that epoch has ended.
    pub(super) safe_offset: Option<u64>,
    /// The records whose loss was accepted.
    pub(super) lost_offsets: Vec<u64>,
    pub(super) producers: BTreeMap<String, Producer>,
    pub(super) removed_producers: Vec<String>,
    pub(super) cursors: BTreeMap<String, Cursor>,
    pub(super) erasures: Vec<Erasure>,
    /// The number of erasures that were complete. The others may complete at any time.
    pub(super) completed_erasures: usize,
    /// The number of records that each of the first erasures has erased.
    pub(super) erased_counts: Vec<u64>,
    /// The key that the last erasure has named again, with the same end as the erasure before it.
    pub(super) repeated_key: Option<String>,
    /// The records that are neither trimmed nor lost.
    pub(super) records: Vec<Record>,
    /// The records that a replica of epoch 0 has handed in, without knowing them to be committed.
    pub(super) handed_in: Vec<Record>,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Erasure {
    pub(super) id: u64,
    pub(super) next_offset: u64,
    pub(super) reason: String,
    pub(super) bucket_keeps_versions: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Record {
    pub(super) offset: u64,
    /// The time of the append, unless it was never acknowledged.
    pub(super) time_ms: Option<u64>,
    pub(super) key: String,
    pub(super) headers: BTreeMap<String, String>,
    /// The value is `text`, followed by this many dots.
    pub(super) text: String,
    pub(super) dots: usize,
    pub(super) erased: bool,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Producer {
    pub(super) id: u64,
    pub(super) next_sequence: u64,
    pub(super) written_crc32c: u32,
    /// The offset of its last append, which has one record.
    pub(super) last_offset: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Cursor {
    pub(super) value: String,
    pub(super) owner: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Subscription {
    pub(super) streams: Vec<String>,
    pub(super) starts_at_latest: bool,
    pub(super) paused: bool,
    pub(super) exclusive: bool,
    pub(super) at_least_once: bool,
    pub(super) archived_only: bool,
    pub(super) push_timeout_ms: u32,
    pub(super) service_accounts: Vec<String>,
    pub(super) skips: Vec<Skip>,
    pub(super) retry_token: String,
    /// The parking stream, and how many records may be parked in a row.
    pub(super) parking: Option<(String, u32)>,
    pub(super) park_after_ms: u32,
    pub(super) shards: u32,
    /// The position that a pusher has reported for each shard of the first stream.
    pub(super) positions: BTreeMap<u32, Position>,
    pub(super) parked_records: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Skip {
    pub(super) stream: String,
    pub(super) at: Position,
    pub(super) resume_at: Option<Position>,
    pub(super) to_offset: u64,
    pub(super) key: String,
    pub(super) park: bool,
    pub(super) reason: String,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Position {
    pub(super) stream_id: u64,
    pub(super) epoch: u64,
    pub(super) offset: u64,
}

fn object(name: &str, generation: u64) -> pb::ObjectRef {
    let uid = format!("uid of {name}");
    let namespace_uid = NAMESPACE_UID.to_owned();
    pb::ObjectRef {
        uid,
        generation,
        namespace_uid,
    }
}

impl Expected {
    /// Describes an empty Writer that will end at the newest feature level.
    pub(super) fn new(segment_bytes: u64) -> Self {
        Self {
            segment_bytes,
            feature_level: Some(FEATURE_LEVEL_MAX),
            ..Self::default()
        }
    }

    pub(super) fn feature_level(&self) -> u32 {
        self.feature_level.unwrap_or(1)
    }

    #[track_caller]
    pub(super) fn stream(&mut self, name: &str) -> &mut Stream {
        self.streams.get_mut(name).expect("the stream is declared")
    }

    /// Starts the next epoch, in which all positions up to the current ends stay valid.
    pub(super) fn start_epoch(&mut self, epoch: u64) {
        assert_eq!(
            pyramid_protocol::epoch::number(epoch),
            pyramid_protocol::epoch::number(self.epoch) + 1
        );
        self.epoch = epoch;
        for stream in self.streams.values_mut() {
            stream.safe_offset.get_or_insert(stream.next_offset);
        }
    }

    /// Returns what a recovery from the bucket restores.
    pub(super) fn after_recovery(mut self, epoch: u64) -> Self {
        for stream in self.streams.values_mut() {
            stream.truncate(stream.next_offset - stream.unarchived_records);
            stream.shipped_offset = stream.next_offset;
            stream.unarchived_records = 0;
        }
        self.start_epoch(epoch);
        self
    }
}

impl Stream {
    pub(super) fn declaration(&self, name: &str) -> pb::PutStream {
        let Self {
            chunk_bytes,
            chunk_age_ms,
            retention_ms,
            retention_bytes,
            ..
        } = *self;
        let settings = pb::StreamSettings {
            chunk_bytes,
            chunk_age_ms,
            retention_ms,
            retention_bytes,
        };
        let permissions = pb::StreamPermissions {
            appenders: self.appenders.clone(),
            readers: self.readers.clone(),
            managers: self.managers.clone(),
            erasers: self.erasers.clone(),
        };
        pb::PutStream {
            object: Some(object(name, self.generation)),
            name: name.to_owned(),
            settings: Some(settings),
            permissions: Some(permissions),
            ..Default::default()
        }
    }

    pub(super) fn trim(&mut self, first_offset: u64) {
        self.first_offset = first_offset;
        self.records.retain(|record| record.offset >= first_offset);
    }

    pub(super) fn truncate(&mut self, next_offset: u64) {
        self.next_offset = next_offset;
        self.records.retain(|record| record.offset < next_offset);
    }
}

impl Record {
    pub(super) fn message(&self) -> pb::Record {
        let headers = self.headers.clone().into_iter();
        pb::Record {
            value: format!("{}{}", self.text, ".".repeat(self.dots)).into(),
            headers: headers
                .map(|(name, value)| pb::Header {
                    name,
                    value: value.into(),
                })
                .collect(),
            key: self.key.clone().into(),
            erased: self.erased,
        }
    }
}

impl Subscription {
    /// Returns the declaration in the form in which a Writer returns it.
    pub(super) fn declaration(&self, name: &str) -> pb::PutSubscription {
        let start_from = if self.starts_at_latest {
            pb::StartFrom::Latest
        } else {
            pb::StartFrom::Earliest
        };
        let mode = if self.exclusive {
            pb::DeliveryMode::Exclusive
        } else {
            pb::DeliveryMode::Broadcast
        };
        let parking = self.parking.clone();
        pb::PutSubscription {
            object: Some(object(name, 1)),
            name: name.to_owned(),
            streams: self.streams.clone(),
            start_from: start_from.into(),
            paused: self.paused,
            mode: mode.into(),
            push_timeout_ms: self.push_timeout_ms,
            service_accounts: self.service_accounts.clone(),
            skips: self.skips.iter().map(Skip::message).collect(),
            retry_token: self.retry_token.clone(),
            parking: parking.map(|(stream, max_in_a_row)| pb::Parking {
                stream,
                max_in_a_row,
                after_ms: self.park_after_ms,
            }),
            shards: self.shards,
            at_least_once: self.at_least_once,
            archived_only: self.archived_only,
            ..Default::default()
        }
    }
}

impl Skip {
    fn message(&self) -> pb::Skip {
        pb::Skip {
            stream: self.stream.clone(),
            at: Some(self.at.message()),
            resume_at: self.resume_at.map(Position::message),
            reason: self.reason.clone(),
            to_offset: self.to_offset,
            park: self.park,
            key: self.key.clone().into(),
        }
    }
}

impl Position {
    pub(super) fn message(self) -> pb::Position {
        let Self {
            stream_id,
            epoch,
            offset,
        } = self;
        pb::Position {
            stream_id,
            epoch,
            offset,
        }
    }
}
