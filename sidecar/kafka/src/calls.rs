//! The calls that the port advertises, and the responses to all but `Produce`.
//!
//! The versions end with those of Kafka 2.8, the first release in which each of these calls has a
//! version with tagged fields.

use std::io;
use std::net::SocketAddr;
use std::ops::RangeInclusive;

use tokio::time::Instant;

use crate::failure::{ErrorCode, Failure};
use crate::port::Port;
use crate::topics::{LISTED_TOPICS_MAX, LOOKUP_TIMEOUT, list_topics, look_up};
use crate::wire::{Request, Response};

/// The id of the only broker, which is also the controller.
const BROKER_ID: i32 = 0;
/// The first version of `Produce` with record batches, from Kafka 0.11.
const PRODUCE_VERSION_MIN: i16 = 3;
const API_VERSIONS_VERSION_MAX: i16 = 3;
/// The value of `authorized_operations` that reports none.
const OPERATIONS_OMITTED: i32 = i32::MIN;
/// The id of a topic that has none. Clients then use its name.
const NO_TOPIC_ID: [u8; 16] = [0; 16];

const NO_CONSUMERS: &str = "consumers are not supported by Pyramid; use a Subscription";
const NO_TOPIC_CHANGES: &str = "topics cannot be created or deleted in Pyramid; declare a Stream";
const NO_ADMINISTRATION: &str =
    "administrative changes are not supported by Pyramid; edit the Stream, or use `pyramid stream`";

/// A call, with its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i16)]
pub(crate) enum Api {
    Produce = 0,
    Fetch = 1,
    ListOffsets = 2,
    Metadata = 3,
    FindCoordinator = 10,
    Versions = 18,
    CreateTopics = 19,
    DeleteTopics = 20,
    DeleteRecords = 21,
    InitProducerId = 22,
    DescribeConfigs = 32,
    AlterConfigs = 33,
    CreatePartitions = 37,
    IncrementalAlterConfigs = 44,
}

/// librdkafka derives its format from this list, and silently falls back. It needs `Fetch` 4 for
/// headers, `Produce` 0 for compression, `FindCoordinator` 0 for lz4, and `Fetch` 10 for zstd.
///
/// Each call has its versions, and the first of them that is flexible.
const ADVERTISED: [(Api, RangeInclusive<i16>, i16); 14] = [
    (Api::Produce, 0..=9, 9),
    (Api::Fetch, 4..=12, 12),
    (Api::ListOffsets, 1..=6, 6),
    (Api::Metadata, 0..=11, 9),
    (Api::FindCoordinator, 0..=3, 3),
    (Api::Versions, 0..=API_VERSIONS_VERSION_MAX, 3),
    (Api::CreateTopics, 0..=7, 5),
    (Api::DeleteTopics, 0..=6, 4),
    (Api::DeleteRecords, 0..=2, 2),
    (Api::InitProducerId, 0..=4, 2),
    (Api::DescribeConfigs, 0..=4, 4),
    (Api::AlterConfigs, 0..=2, 2),
    (Api::CreatePartitions, 0..=3, 2),
    (Api::IncrementalAlterConfigs, 0..=1, 1),
];

impl Api {
    /// Returns the call, and whether its version is flexible. Fails for a call whose response the
    /// port cannot encode.
    pub(crate) fn parse(key: i16, version: i16) -> io::Result<(Self, bool)> {
        match ADVERTISED.into_iter().find(|(api, ..)| *api as i16 == key) {
            Some((Self::Produce, ..)) if version < PRODUCE_VERSION_MIN => Err(io::Error::other(
                "the client uses a message format from before Kafka 0.11; configure a newer version",
            )),
            Some((api, versions, flexible_from)) if versions.contains(&version) => {
                Ok((api, version >= flexible_from))
            }
            Some((Self::Versions, ..)) => Ok((Self::Versions, false)),
            Some(_) | None => Err(io::Error::other(format!(
                "version {version} of the call with key {key} is not supported; the port serves \
                 only producers that negotiate their versions, without SASL"
            ))),
        }
    }
}

/// A request after its header, and the part of its response that is not queued yet.
pub(crate) struct Call<'a> {
    pub(crate) port: &'a Port,
    pub(crate) version: i16,
    pub(crate) request: Request<'a>,
    pub(crate) response: Response,
}

impl Call<'_> {
    /// A client that is too new gets the list in version 0, and asks again.
    pub(crate) fn api_versions(&mut self) {
        let out = &mut self.response;
        let mut version = self.version;
        if (0..=API_VERSIONS_VERSION_MAX).contains(&version) {
            out.put_error_code(None);
        } else {
            out.put_i16(ErrorCode::UnsupportedVersion as i16);
            version = 0;
        }
        out.put_length(ADVERTISED.len());
        for (api, versions, _) in ADVERTISED {
            out.put_i16(api as i16);
            out.put_i16(*versions.start());
            out.put_i16(*versions.end());
            out.put_tags();
        }
        if version >= 1 {
            out.put_throttle_time();
        }
    }

    /// Clients send their next requests to `broker`.
    pub(crate) async fn metadata(&mut self, broker: SocketAddr) -> io::Result<()> {
        let out = &mut self.response;
        if self.version >= 3 {
            out.put_throttle_time();
        }
        out.put_length(1);
        out.put_i32(BROKER_ID);
        out.put_string(&broker.ip().to_string());
        out.put_i32(broker.port().into());
        if self.version >= 1 {
            out.put_null_string(); // rack
            out.put_tags();
            if self.version >= 2 {
                out.put_string("pyramid"); // cluster_id
            }
            out.put_i32(BROKER_ID); // controller_id
        }
        match self.request.nullable_length().await? {
            // Version 0 has no null, and asks for all topics with an empty array.
            Some(count) if count > 0 || self.version >= 1 => self.put_named_topics(count).await?,
            Some(_) | None => self.put_all_topics().await?,
        }
        if (8..=10).contains(&self.version) {
            self.response.put_i32(OPERATIONS_OMITTED);
        }
        Ok(())
    }

    async fn put_named_topics(&mut self, count: usize) -> io::Result<()> {
        self.request.reserve_elements(count).await?;
        self.response.put_length(count);
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        for _ in 0..count {
            if self.version >= 10 {
                self.request.skip(NO_TOPIC_ID.len()).await?;
            }
            let topic = self.request.name().await?;
            self.request.skip_tags().await?;
            let mut failure = look_up(self.port, &topic, deadline).await.err();
            if let Some(failure) = &mut failure {
                if failure.is_transient() {
                    failure.code = ErrorCode::LeaderNotAvailable;
                }
                self.port.log_failure(&topic, failure);
            }
            put_topic(&mut self.response, self.version, &topic, failure.as_ref());
        }
        Ok(())
    }

    async fn put_all_topics(&mut self) -> io::Result<()> {
        self.request.reserve_elements(LISTED_TOPICS_MAX).await?;
        let topics = list_topics(self.port).await;
        self.response.put_length(topics.len());
        for topic in topics {
            put_topic(&mut self.response, self.version, &topic, None);
        }
        Ok(())
    }

    /// The id is only a random number. A stream learns of it with its first batch. As in Kafka, a
    /// producer without transactions gets a new id even if it names its last one.
    pub(crate) async fn init_producer_id(&mut self) -> io::Result<()> {
        let failure = (self.request.skip_string().await? > 0).then(Failure::transaction);
        let out = &mut self.response;
        out.put_throttle_time();
        out.put_error_code(failure.as_ref());
        if let Some(failure) = failure {
            self.port.log_failure("", &failure);
            out.put_i64(-1);
            out.put_i16(-1);
        } else {
            out.put_i64((self.port.entropy.u64() >> 1).cast_signed());
            out.put_i16(0); // producer_epoch
        }
        Ok(())
    }

    /// No resource has any of Kafka's settings.
    pub(crate) async fn describe_configs(&mut self) -> io::Result<()> {
        const TOPIC_RESOURCE: i8 = 2;
        let out = &mut self.response;
        out.put_throttle_time();
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        for _ in 0..self.request.echo_array(out).await? {
            let resource_type = self.request.i8().await?;
            let name = self.request.name().await?;
            for _ in 0..self.request.array().await? {
                self.request.skip_string().await?;
            }
            let failure = match resource_type {
                TOPIC_RESOURCE => look_up(self.port, &name, deadline).await.err(),
                _ => None,
            };
            out.put_error_code(failure.as_ref());
            out.put_error_message(failure.as_ref());
            out.put_i8(resource_type);
            out.put_string(&name);
            out.put_length(0);
            self.request.end_element(out).await?;
        }
        Ok(())
    }

    /// Groups and transactions start with this call. Clients retry most errors forever, but not
    /// those of authorization.
    pub(crate) async fn refuse_find_coordinator(&mut self) -> io::Result<()> {
        const TRANSACTION_KEY: i8 = 1;
        self.request.skip_string().await?;
        let failure = if self.version >= 1 && self.request.i8().await? == TRANSACTION_KEY {
            Failure::transaction()
        } else {
            Failure::new(ErrorCode::GroupAuthorizationFailed, NO_CONSUMERS)
        };
        self.port.log_failure("", &failure);
        let out = &mut self.response;
        if self.version >= 1 {
            out.put_throttle_time();
        }
        out.put_error_code(Some(&failure));
        if self.version >= 1 {
            out.put_error_message(Some(&failure));
        }
        out.put_i32(-1); // node_id
        out.put_string(""); // host
        out.put_i32(-1); // port
        Ok(())
    }

    pub(crate) async fn refuse_list_offsets(&mut self) -> io::Result<()> {
        self.request.skip(4).await?; // replica_id
        if self.version >= 2 {
            self.request.skip(1).await?; // isolation_level
            self.response.put_throttle_time();
        }
        // A partition has a timestamp in the request, and also an offset in the response.
        let leader_epoch_bytes = if self.version >= 4 { 4 } else { 0 };
        let fields = vec![0xff; 16 + leader_epoch_bytes];
        self.refuse_partitions(8 + leader_epoch_bytes, &fields)
            .await
    }

    pub(crate) async fn refuse_fetch(&mut self) -> io::Result<()> {
        self.request.skip(17).await?; // replica_id to isolation_level
        self.response.put_throttle_time();
        if self.version >= 7 {
            self.request.skip(8).await?; // session_id, session_epoch
            self.response.put_error_code(None);
            self.response.put_i32(0); // session_id
        }
        let log_start_bytes = if self.version >= 5 { 8 } else { 0 };
        let leader_epoch_bytes = if self.version >= 9 { 4 } else { 0 };
        let last_epoch_bytes = if self.version >= 12 { 4 } else { 0 };
        let mut fields = Response {
            // All offsets are -1.
            bytes: vec![0xff; 16 + log_start_bytes],
            is_flexible: self.response.is_flexible,
        };
        fields.put_length(0); // aborted_transactions
        if self.version >= 11 {
            fields.put_i32(-1); // preferred_read_replica
        }
        fields.put_length(0); // records
        let skipped_bytes = 12 + log_start_bytes + leader_epoch_bytes + last_epoch_bytes;
        self.refuse_partitions(skipped_bytes, &fields.bytes).await
    }

    /// Refuses a consumer without a group. Each partition has `skipped_bytes` after its index in the
    /// request, and `fields` after its error code in the response.
    async fn refuse_partitions(&mut self, skipped_bytes: usize, fields: &[u8]) -> io::Result<()> {
        let failure = Failure::new(ErrorCode::TopicAuthorizationFailed, NO_CONSUMERS);
        let out = &mut self.response;
        for _ in 0..self.request.echo_array(out).await? {
            let topic = self.request.name().await?;
            self.port.log_failure(&topic, &failure);
            out.put_string(&topic);
            for _ in 0..self.request.echo_array(out).await? {
                out.put_i32(self.request.i32().await?);
                self.request.skip(skipped_bytes).await?;
                out.put_error_code(Some(&failure));
                out.put_slice(fields);
                self.request.end_element(out).await?;
            }
            self.request.end_element(out).await?;
        }
        Ok(())
    }

    /// Tools that create their topics at each start continue if those exist.
    pub(crate) async fn refuse_create_topics(&mut self) -> io::Result<()> {
        let out = &mut self.response;
        if self.version >= 2 {
            out.put_throttle_time();
        }
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        for _ in 0..self.request.echo_array(out).await? {
            let topic = self.request.name().await?;
            self.request.skip(6).await?; // num_partitions, replication_factor
            for _assignment in 0..self.request.array().await? {
                self.request.skip(4).await?; // partition_index
                let broker_count = self.request.array().await?;
                self.request.skip(4 * broker_count).await?;
                self.request.skip_tags().await?;
            }
            for _config in 0..self.request.array().await? {
                self.request.skip_string().await?;
                self.request.skip_string().await?;
                self.request.skip_tags().await?;
            }
            let failure = match look_up(self.port, &topic, deadline).await {
                Ok(()) => Failure::new(ErrorCode::TopicAlreadyExists, "the stream exists"),
                Err(mut failure) => {
                    if failure.code == ErrorCode::UnknownTopicOrPartition {
                        let reason = format!("{NO_TOPIC_CHANGES}: {}", failure.reason);
                        failure = Failure::new(ErrorCode::PolicyViolation, reason);
                    }
                    self.port.log_failure(&topic, &failure);
                    failure
                }
            };
            out.put_string(&topic);
            if self.version >= 7 {
                out.put_slice(&NO_TOPIC_ID);
            }
            out.put_error_code(Some(&failure));
            if self.version >= 1 {
                out.put_error_message(Some(&failure));
            }
            if self.version >= 5 {
                out.put_i32(-1); // num_partitions
                out.put_i16(-1); // replication_factor
                out.put_length(0); // configs
            }
            self.request.end_element(out).await?;
        }
        Ok(())
    }

    pub(crate) async fn refuse_alter_configs(&mut self, api: Api) -> io::Result<()> {
        let failure = Failure::new(ErrorCode::PolicyViolation, NO_ADMINISTRATION);
        let out = &mut self.response;
        out.put_throttle_time();
        for _ in 0..self.request.echo_array(out).await? {
            let resource_type = self.request.i8().await?;
            let name = self.request.name().await?;
            for _config in 0..self.request.array().await? {
                self.request.skip_string().await?;
                if api == Api::IncrementalAlterConfigs {
                    self.request.skip(1).await?; // config_operation
                }
                self.request.skip_string().await?;
                self.request.skip_tags().await?;
            }
            self.port.log_failure(&name, &failure);
            out.put_error_code(Some(&failure));
            out.put_error_message(Some(&failure));
            out.put_i8(resource_type);
            out.put_string(&name);
            self.request.end_element(out).await?;
        }
        Ok(())
    }

    pub(crate) async fn refuse_create_partitions(&mut self) -> io::Result<()> {
        let reason = "a topic has one partition in Pyramid; give the Subscription shards instead";
        let failure = Failure::new(ErrorCode::PolicyViolation, reason);
        let out = &mut self.response;
        out.put_throttle_time();
        for _ in 0..self.request.echo_array(out).await? {
            let topic = self.request.name().await?;
            self.request.skip(4).await?; // count
            for _assignment in 0..self.request.array().await? {
                let broker_count = self.request.array().await?;
                self.request.skip(4 * broker_count).await?;
                self.request.skip_tags().await?;
            }
            self.port.log_failure(&topic, &failure);
            out.put_string(&topic);
            out.put_error_code(Some(&failure));
            out.put_error_message(Some(&failure));
            self.request.end_element(out).await?;
        }
        Ok(())
    }

    pub(crate) async fn refuse_delete_records(&mut self) -> io::Result<()> {
        let failure = Failure::new(ErrorCode::PolicyViolation, NO_ADMINISTRATION);
        let out = &mut self.response;
        out.put_throttle_time();
        for _ in 0..self.request.echo_array(out).await? {
            let topic = self.request.name().await?;
            self.port.log_failure(&topic, &failure);
            out.put_string(&topic);
            for _ in 0..self.request.echo_array(out).await? {
                out.put_i32(self.request.i32().await?);
                self.request.skip(8).await?; // offset
                out.put_i64(-1); // low_watermark
                out.put_error_code(Some(&failure));
                self.request.end_element(out).await?;
            }
            self.request.end_element(out).await?;
        }
        Ok(())
    }

    pub(crate) async fn refuse_delete_topics(&mut self) -> io::Result<()> {
        let failure = Failure::new(ErrorCode::PolicyViolation, NO_TOPIC_CHANGES);
        let out = &mut self.response;
        if self.version >= 1 {
            out.put_throttle_time();
        }
        for _ in 0..self.request.echo_array(out).await? {
            let topic = self.request.name().await?;
            self.port.log_failure(&topic, &failure);
            out.put_string(&topic);
            // Before version 6, an element of the request is only a name.
            if self.version >= 6 {
                let topic_id: [u8; 16] = self.request.fixed().await?;
                self.request.skip_tags().await?;
                out.put_slice(&topic_id);
            }
            out.put_error_code(Some(&failure));
            if self.version >= 5 {
                out.put_error_message(Some(&failure));
            }
            out.put_tags();
        }
        Ok(())
    }
}

fn put_topic(out: &mut Response, version: i16, topic: &str, failure: Option<&Failure>) {
    out.put_error_code(failure);
    out.put_string(topic);
    if version >= 10 {
        out.put_slice(&NO_TOPIC_ID);
    }
    if version >= 1 {
        out.put_i8(0); // is_internal
    }
    out.put_length(usize::from(failure.is_none()));
    if failure.is_none() {
        put_partition(out, version);
    }
    if version >= 8 {
        out.put_i32(OPERATIONS_OMITTED);
    }
    out.put_tags();
}

/// Writes the metadata of a topic's only partition.
fn put_partition(out: &mut Response, version: i16) {
    out.put_error_code(None);
    out.put_i32(0); // partition_index
    out.put_i32(BROKER_ID); // leader_id
    if version >= 7 {
        out.put_i32(0); // leader_epoch
    }
    out.put_length(1); // replica_nodes
    out.put_i32(BROKER_ID);
    out.put_length(1); // isr_nodes
    out.put_i32(BROKER_ID);
    if version >= 5 {
        out.put_length(0); // offline_replicas
    }
    out.put_tags();
}
