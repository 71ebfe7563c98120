//! [`StreamAccess`]: the connection through which the console reads one stream.

use std::time::Duration;

use anyhow::bail;
use parking_lot::Mutex;
use pyramid_client::Client;
use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_storage::Fetcher;
use pyramid_storage::chunk::READABLE_VERSIONS;
use tokio::time::Instant;

use crate::connection::{AccessMethod, ChunkArgs, WriterTarget, get_stream};

/// The age at which a connection is replaced, so that it gets a renewed certificate.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(60);

/// The addresses of a Writer, and its process under `pyramid dev`. After a restart, the same
/// addresses may need other certificates.
#[derive(Clone, PartialEq)]
struct WriterInstance(Vec<String>, Option<u32>);

impl WriterInstance {
    fn of(target: &WriterTarget) -> Self {
        let writers = target.writers();
        Self(
            writers.to_vec(),
            writers.first().and_then(|it| target.pid(it)),
        )
    }
}

/// A connection through which one stream is read.
pub(super) struct StreamAccess {
    pub(super) name: StreamName,
    instance: WriterInstance,
    pub(super) client: Client,
    pub(super) fetcher: Fetcher,
    pub(super) access: AccessMethod,
    opened_at: Instant,
    /// The compression of the chunk with this stream id and end offset.
    compression: Mutex<Option<([u64; 2], f64)>>,
}

impl StreamAccess {
    pub(super) async fn open(
        target: &WriterTarget,
        name: StreamName,
        chunks: ChunkArgs,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            name,
            instance: WriterInstance::of(target),
            client: target.client().await?,
            fetcher: target.fetcher(chunks)?,
            access: target.access(),
            opened_at: Instant::now(),
            compression: Mutex::new(None),
        })
    }

    pub(super) fn is_recent(&self) -> bool {
        self.opened_at.elapsed() < CONNECTION_AGE_MAX
    }

    pub(super) fn can_serve(&self, target: &WriterTarget) -> bool {
        self.is_recent() && self.instance == WriterInstance::of(target)
    }

    /// Shares the connection with another stream of the same Writer.
    pub(super) fn for_stream(&self, name: StreamName) -> Self {
        let instance = self.instance.clone();
        let client = self.client.clone();
        let fetcher = self.fetcher.clone();
        let compression = Mutex::new(None);
        Self {
            name,
            instance,
            client,
            fetcher,
            compression,
            ..*self
        }
    }

    /// Returns how many times smaller the newest chunk is than its records. No chunk is fetched.
    pub(super) async fn compression(&self, info: &pb::StreamInfo) -> anyhow::Result<f64> {
        let newest = [info.stream_id, info.shipped_offset];
        if let Some((_, ratio)) = self.compression.lock().filter(|it| it.0 == newest) {
            return Ok(ratio);
        }
        // This call also makes the client find the leader.
        get_stream(&self.client, &self.name, self.access).await?;
        let request = pb::ReadRequest {
            stream: self.name.to_string(),
            start: Some(pb::read_request::Start::Offset(
                info.shipped_offset.saturating_sub(1),
            )),
            chunk_versions: READABLE_VERSIONS.to_vec(),
            max_records: 1,
            ..Default::default()
        };
        let mut items = self
            .client
            .writer()
            .grpc_client()
            .read(request)
            .await?
            .into_inner();
        while let Some(response) = items.message().await? {
            if let Some(Item::Chunk(chunk)) = response.item {
                let ratio = chunk.plain_bytes as f64 / chunk.total_len as f64;
                *self.compression.lock() = Some((newest, ratio));
                return Ok(ratio);
            }
        }
        bail!("the newest chunk is lost, has trimmed or erased records, or needs a newer `pyramid`")
    }
}
