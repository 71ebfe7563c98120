//! Fuzz targets for the requests and the record batches of Kafka clients.
//!
//! `make fuzz` runs them. A unit test replays `tests/corpus` to catch regressions.

use std::io::Cursor;
use std::net::Ipv4Addr;
use std::sync::Arc;

use pyramid_client::Client;
use pyramid_client::append::{AppendObserver, AppendResult};
use pyramid_protocol::Records;
use pyramid_protocol::pb::v1::{AppendRequest, Reason, Refusal};
use pyramid_runtime::net::{AcceptedConnection, Peer};
use pyramid_runtime::{Budget, Reservation, SeededEntropy};
use tokio::io::{join, sink};
use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;

use crate::batch::{BatchHeader, HEADER_BYTES};
use crate::connection::serve_connection;
use crate::port::{Host, Port, Route};

/// A fuzz target. It accepts any bytes and panics if they expose a bug.
pub type FuzzTarget = fn(&[u8]);

/// The targets of this crate, named after their corpus directories.
pub const TARGETS: [(&str, FuzzTarget); 2] =
    [("kafka_port", fuzz_port), ("kafka_batch", fuzz_batch)];

/// Checks that a connection ends with its input, and returns all its memory.
fn fuzz_port(bytes: &[u8]) {
    let clients = Budget::new(32 << 20);
    let port = Arc::new(Port::new(
        Arc::new(EmptyHost),
        (Ipv4Addr::LOCALHOST, 9092).into(),
        clients.clone(),
        Arc::new(SeededEntropy::new(0)),
    ));
    block_on(async {
        let io = Box::new(join(Cursor::new(bytes.to_vec()), sink()));
        let connection = AcceptedConnection::new(io, Peer::default());
        let memory = port.memory.reserve_connection().await;
        serve_connection(port, connection, memory, CancellationToken::new()).await;
    });
    assert_eq!(
        clients.free(),
        clients.capacity(),
        "memory was not returned"
    );
}

/// Checks that the Writer accepts every measured part, and that it has the charged size. The length
/// and the checksum of the batch are ignored, so that mutations reach the records.
fn fuzz_batch(bytes: &[u8]) {
    let Some((header, records)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
        return;
    };
    let mut header = *header;
    let len = u32::try_from(bytes.len() - 12).unwrap_or(0);
    header[8..12].copy_from_slice(&len.to_be_bytes());
    let Ok(header) = BatchHeader::parse(&header, records.len()) else {
        return;
    };
    let records = match header.compression {
        Some(compression) => {
            block_on(compression.decompress(records, 64 << 10)).unwrap_or_default()
        }
        None => records.to_vec(),
    };
    let mut reader = header.reader(records.into());
    while !reader.is_finished()
        && let Ok(size) = reader.clone().measure_part()
    {
        let part = reader
            .encode_part(size)
            .expect("a measured part must encode");
        let part = Records::check(part).expect("the Writer must accept a part");
        assert_eq!(
            (part.count(), part.bytes().len()),
            (size.record_count, size.len_bytes)
        );
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime must start").block_on(future)
}

/// A pusher without streams.
struct EmptyHost;

#[async_trait::async_trait]
impl Host for EmptyHost {
    fn route(&self, stream: &str) -> Result<Route, Refusal> {
        Err(Refusal::new(Reason::NotFound, stream))
    }

    fn writers(&self) -> Result<Vec<Client>, Refusal> {
        Ok(Vec::new())
    }

    async fn admit_append(&self, _len_bytes: usize) -> Option<Reservation> {
        None
    }

    fn observe(&self, _request: &AppendRequest) -> Box<dyn AppendObserver> {
        Box::new(NoObserver)
    }

    fn record_refusal(&self, _stream: &str, _refusal: &Refusal) {}

    fn admit_log(&self, _fault: &str) -> bool {
        false
    }
}

#[derive(Debug)]
pub(crate) struct NoObserver;

impl AppendObserver for NoObserver {
    fn on_retry(&self, _cause: &Refusal) {}

    fn on_result(&self, _result: &AppendResult) {}
}

pyramid_protocol::fuzz_corpus_test!();
