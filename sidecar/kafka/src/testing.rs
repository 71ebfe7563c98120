//! A minimal Kafka client, with which tests choose every sequence and retry.
#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "test support"
)]

use bytes::{Buf as _, BufMut};
use pyramid_protocol::checksum::crc32c;
use pyramid_runtime::net::BoxIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const CORRELATION_ID: i32 = 77;

/// Writes the fields of a request that are not plain numbers, in a version that is not flexible.
pub(crate) trait PutField: BufMut {
    fn put_length(&mut self, len: usize) {
        self.put_i32(len.try_into().unwrap());
    }

    fn put_string(&mut self, text: &str) {
        self.put_i16(text.len().try_into().unwrap());
        self.put_slice(text.as_bytes());
    }

    fn put_null_string(&mut self) {
        self.put_i16(-1);
    }
}

impl PutField for Vec<u8> {}

/// Encodes a record. In a [`TestBatch`], its timestamp is 999.
#[must_use]
pub fn record(key: Option<&str>, value: Option<&str>, headers: &[(&str, Option<&str>)]) -> Vec<u8> {
    let mut fields = vec![0, 1, 0];
    put_bytes(&mut fields, key.map(str::as_bytes));
    put_bytes(&mut fields, value.map(str::as_bytes));
    prost::encoding::encode_varint(2 * headers.len() as u64, &mut fields);
    for (name, value) in headers {
        put_bytes(&mut fields, Some(name.as_bytes()));
        put_bytes(&mut fields, value.map(str::as_bytes));
    }
    let mut record = Vec::new();
    put_bytes(&mut record, Some(&fields));
    record
}

fn put_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    prost::encoding::encode_varint(bytes.map_or(1, |it| 2 * it.len() as u64), out);
    out.put_slice(bytes.unwrap_or_default());
}

/// A record batch.
pub struct TestBatch {
    pub attributes: u16,
    pub producer_id: i64,
    pub epoch: i16,
    pub sequence: i32,
    pub count: usize,
    pub records: Vec<u8>,
}

impl TestBatch {
    /// Creates a batch without a producer from the results of [`record`].
    #[must_use]
    pub fn new(records: &[Vec<u8>]) -> Self {
        Self {
            attributes: 0,
            producer_id: -1,
            epoch: -1,
            sequence: -1,
            count: records.len(),
            records: records.concat(),
        }
    }

    /// Creates a batch with one record per value.
    #[must_use]
    pub fn of(values: &[&str]) -> Self {
        let records = values.iter().map(|it| record(None, Some(it), &[]));
        Self::new(&records.collect::<Vec<_>>())
    }

    #[must_use]
    pub fn with_producer(self, producer_id: i64, epoch: i16, sequence: i32) -> Self {
        Self {
            producer_id,
            epoch,
            sequence,
            ..self
        }
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut checked: Vec<u8> = Vec::new();
        checked.put_u16(self.attributes);
        checked.put_length(self.count.saturating_sub(1));
        checked.put_i64(1_000);
        checked.put_i64(1_000);
        checked.put_i64(self.producer_id);
        checked.put_i16(self.epoch);
        checked.put_i32(self.sequence);
        checked.put_length(self.count);
        checked.put_slice(&self.records);
        let mut batch = vec![0_u8; 8];
        batch.put_length(9 + checked.len());
        batch.put_i32(-1);
        batch.put_u8(2);
        batch.put_u32(crc32c(&checked));
        batch.put_slice(&checked);
        batch
    }
}

/// Encodes a request with its size and header.
#[must_use]
pub fn request(key: i16, version: i16, body: &[u8]) -> Vec<u8> {
    let mut frame: Vec<u8> = Vec::new();
    frame.put_length(10 + body.len());
    frame.put_i16(key);
    frame.put_i16(version);
    frame.put_i32(CORRELATION_ID);
    frame.put_null_string();
    frame.put_slice(body);
    frame
}

/// Encodes a `Produce` request of version 7.
#[must_use]
pub fn produce_request(acks: i16, batches: &[(&str, &TestBatch)]) -> Vec<u8> {
    let mut body: Vec<u8> = Vec::new();
    body.put_null_string();
    body.put_i16(acks);
    body.put_i32(30_000);
    body.put_length(batches.len());
    for (topic, batch) in batches {
        let batch = batch.encode();
        body.put_string(topic);
        body.put_length(1);
        body.put_i32(0);
        body.put_length(batch.len());
        body.put_slice(&batch);
    }
    request(0, 7, &body)
}

/// One connection to the port.
pub struct TestClient(pub BoxIo);

impl TestClient {
    pub async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.unwrap();
    }

    /// Returns the body of the next response, or `None` if the port has closed the connection.
    pub async fn receive(&mut self) -> Option<Vec<u8>> {
        let len = self.0.read_u32().await.ok()?;
        assert_eq!(self.0.read_i32().await.unwrap(), CORRELATION_ID);
        let mut body = vec![0; len as usize - 4];
        self.0.read_exact(&mut body).await.unwrap();
        Some(body)
    }

    /// Returns the error code and the offset of each batch in the next response.
    pub async fn receive_results(&mut self) -> Vec<(i16, i64)> {
        let body = self.receive().await.unwrap();
        let mut rest = body.as_slice();
        let mut results = Vec::new();
        for _ in 0..rest.get_i32() {
            let name_len = usize::from(rest.get_u16());
            rest.advance(name_len + 8);
            results.push((rest.get_i16(), rest.get_i64()));
            rest.advance(16);
        }
        assert_eq!(rest, [0_u8; 4]);
        results
    }

    /// Sends one batch, and returns its error code and offset.
    pub async fn produce(&mut self, topic: &str, batch: &TestBatch) -> (i16, i64) {
        self.send(&produce_request(-1, &[(topic, batch)])).await;
        self.receive_results().await.remove(0)
    }
}
