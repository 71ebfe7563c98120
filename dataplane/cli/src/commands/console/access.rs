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

/// A connection through which one stream is read.
pub(super) struct StreamAccess {
    pub(super) name: StreamName,
    writers: Vec<String>,
    pub(super) client: Client,
    pub(super) fetcher: Fetcher,
    pub(super) access: AccessMethod,
    opened_at: Instant,
    /// The compression of the chunk that ends at this offset.
    compression: Mutex<Option<(u64, f64)>>,
}

impl StreamAccess {
    pub(super) async fn open(
        target: &WriterTarget,
        name: StreamName,
        chunks: ChunkArgs,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            name,
            writers: target.writers().to_vec(),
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
        self.is_recent() && self.writers == target.writers()
    }

    /// Shares the connection with another stream of the same Writer.
    pub(super) fn for_stream(&self, name: StreamName) -> Self {
        let writers = self.writers.clone();
        let client = self.client.clone();
        let fetcher = self.fetcher.clone();
        let compression = Mutex::new(None);
        Self {
            name,
            writers,
            client,
            fetcher,
            compression,
            ..*self
        }
    }

    /// Returns how many times smaller the newest chunk is than its records. No chunk is fetched.
    pub(super) async fn compression(&self, info: &pb::StreamInfo) -> anyhow::Result<f64> {
        if let Some((_, ratio)) = self
            .compression
            .lock()
            .filter(|it| it.0 == info.shipped_offset)
        {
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
                *self.compression.lock() = Some((info.shipped_offset, ratio));
                return Ok(ratio);
            }
        }
        bail!("the newest chunk is lost, has trimmed or erased records, or needs a newer `pyramid`")
    }
}
