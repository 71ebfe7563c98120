//! [`MeteredIo`] bounds what a client costs below gRPC, where no call can be charged or refused.
//!
//! The HTTP/2 library processes all frames that it can read before it starts a call or yields, and
//! its table of streams never shrinks. So this layer follows the frame headers in both directions:
//!
//! - The connections of one Pod wait for a [turn](crate::turns) after each [`WORK_PER_TURN`].
//! - A connection is charged for the most streams that it has had open, until it closes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use pyramid_protocol::SpiffeId;
use pyramid_runtime::Threads;
use pyramid_runtime::net::{AcceptedConnection, BoxIo};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::memory::{MemoryAccount, MemoryReservation};
use crate::turns::Turns;

/// The work after which a Pod waits. A frame counts as one, and unless it has data, as one more for
/// each [`PARSED_BYTES_PER_WORK`].
const WORK_PER_TURN: usize = 128;
const PARSED_BYTES_PER_WORK: usize = 128;

/// The number of a Pod's waiting connections that continue at the same time.
const POD_TURNS: usize = 3;

/// A read ends this far beyond the current frame, so it has fewer than [`WORK_PER_TURN`] frames.
const READ_AHEAD_BYTES: usize = 1 << 10;

/// The memory that the HTTP/2 library keeps for each stream, even after it has ended.
const STREAM_BYTES: usize = 1 << 10;

/// Streams are charged in blocks of this many. The first block is part of the connection.
const STREAMS_PER_BLOCK: usize = 32;

/// A connection with more leaked streams gets `GOAWAY`, so that a slow client moves to a new one.
const LEAKED_STREAMS_MAX: usize = 1_024;

// These values are from RFC 9113, sections 3.4, 4.1 and 6.
const PREFACE_LEN: usize = 24;
const HEADER_LEN: usize = 9;
const INITIAL_WINDOW_BYTES: usize = 65_535;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;

type PodKey = (IpAddr, Option<SpiffeId>);

/// Meters the connections of one port.
#[derive(Default)]
pub(super) struct FrameMeter {
    pods: Mutex<BTreeMap<PodKey, Weak<PodWork>>>,
}

/// What the connections of one Pod share, so that opening more of them gains it nothing.
struct PodWork {
    since_turn: AtomicUsize,
    turns: Turns,
}

impl FrameMeter {
    /// Wraps a connection from which nothing has been read yet.
    pub(super) fn wrap(
        &self,
        io: AcceptedConnection,
        account: MemoryAccount,
    ) -> AcceptedConnection {
        let peer = io.peer().clone();
        let metered = MeteredIo {
            io: Box::new(io),
            pod: self.pod((peer.source(), peer.identity.clone())),
            turn: None,
            received: FrameScanner {
                skip_len: PREFACE_LEN,
                ..FrameScanner::default()
            },
            sent: FrameScanner::default(),
            streams: StreamTable::new(account),
        };
        AcceptedConnection::new(Box::new(metered), peer)
    }

    fn pod(&self, key: PodKey) -> Arc<PodWork> {
        let mut pods = self.pods.lock();
        pods.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let pod = Arc::new(PodWork {
                since_turn: AtomicUsize::new(0),
                turns: Turns::new(Threads::Inline, POD_TURNS),
            });
            pods.retain(|_, it| it.strong_count() > 0);
            pods.insert(key, Arc::downgrade(&pod));
            pod
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FrameHeader {
    payload_len: usize,
    kind: u8,
    flags: u8,
    stream_id: u32,
    /// The payload of a `WINDOW_UPDATE`, or 0.
    increment: usize,
}

impl FrameHeader {
    /// Returns `None` until `bytes` has a whole header, and for a `WINDOW_UPDATE` also its payload.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[high, middle, low, kind, flags, id @ ..], payload) =
            bytes.split_first_chunk::<HEADER_LEN>()?;
        let without_reserved_bit = |bytes| u32::from_be_bytes(bytes) & (u32::MAX >> 1);
        let payload_len = u32::from_be_bytes([0, high, middle, low]) as usize;
        let increment = match (kind, payload_len) {
            (WINDOW_UPDATE, 4) => without_reserved_bit(payload.try_into().ok()?),
            _ => 0,
        };
        Some(Self {
            payload_len,
            kind,
            flags,
            stream_id: without_reserved_bit(id),
            increment: increment as usize,
        })
    }

    fn work(self, streams: usize) -> usize {
        match self.kind {
            DATA => 1,
            // A setting may apply to every stream.
            SETTINGS => 1 + self.payload_len / PARSED_BYTES_PER_WORK + streams / STREAMS_PER_BLOCK,
            _ => 1 + self.payload_len / PARSED_BYTES_PER_WORK,
        }
    }
}

/// Finds the frame headers in one direction of a connection. It validates nothing.
#[derive(Default)]
struct FrameScanner {
    /// The bytes until the next header.
    skip_len: usize,
    partial_header: Vec<u8>,
}

impl FrameScanner {
    fn scan(&mut self, mut bytes: &[u8], mut visit: impl FnMut(FrameHeader)) {
        loop {
            self.skip_len -= take_at_most(&mut bytes, self.skip_len).len();
            if bytes.is_empty() {
                return;
            }
            let missing = HEADER_LEN.saturating_sub(self.partial_header.len()).max(1);
            self.partial_header
                .extend(take_at_most(&mut bytes, missing));
            if let Some(header) = FrameHeader::decode(&self.partial_header) {
                self.skip_len = HEADER_LEN + header.payload_len - self.partial_header.len();
                self.partial_header.clear();
                visit(header);
            }
        }
    }
}

fn take_at_most<'a>(bytes: &mut &'a [u8], len: usize) -> &'a [u8] {
    let (taken, rest) = bytes.split_at(len.min(bytes.len()));
    *bytes = rest;
    taken
}

/// Mirrors the HTTP/2 library's table of streams, and charges its largest size.
///
/// The library never frees a stream that is reset while it waits for the connection's send window.
/// Every stream that may have waited therefore keeps its place after a reset.
struct StreamTable {
    account: MemoryAccount,
    open: BTreeSet<u32>,
    leaked_count: usize,
    last_id: u32,
    /// The bytes that the client's flow control allows on the connection.
    send_window: usize,
    /// The newest stream that was open while that window was used up.
    starved_id: u32,
    /// Whether the last write has blocked. The unwritten data may use up the window.
    is_write_blocked: bool,
    blocks: Vec<MemoryReservation>,
}

impl StreamTable {
    fn new(account: MemoryAccount) -> Self {
        Self {
            account,
            open: BTreeSet::new(),
            leaked_count: 0,
            last_id: 0,
            send_window: INITIAL_WINDOW_BYTES,
            starved_id: 0,
            is_write_blocked: false,
            blocks: Vec::new(),
        }
    }

    fn len(&self) -> usize {
        self.open.len() + self.leaked_count
    }

    fn record_received(&mut self, frame: FrameHeader) {
        // Each stream reserves a byte of the window.
        if self.send_window <= self.open.len() {
            self.starved_id = self.last_id;
        }
        match (frame.kind, frame.stream_id) {
            (WINDOW_UPDATE, 0) => self.send_window += frame.increment,
            (RST_STREAM, id) => self.reset(id),
            (HEADERS, id) if id > self.last_id => self.insert(id),
            _ => {}
        }
    }

    fn record_sent(&mut self, frame: FrameHeader) {
        if frame.kind == DATA {
            self.send_window = self.send_window.saturating_sub(frame.payload_len);
        }
        if frame.kind == RST_STREAM {
            self.reset(frame.stream_id);
        } else if matches!(frame.kind, DATA | HEADERS) && frame.flags & END_STREAM != 0 {
            self.open.remove(&frame.stream_id);
        }
    }

    fn insert(&mut self, id: u32) {
        self.last_id = id;
        self.open.insert(id);
        if self.len() > (self.blocks.len() + 1) * STREAMS_PER_BLOCK {
            // Like an unread response, this memory is only freed by closing the connection.
            let bytes = STREAMS_PER_BLOCK * STREAM_BYTES;
            self.blocks.push(self.account.track_response(bytes));
        }
    }

    fn reset(&mut self, id: u32) {
        if self.open.remove(&id) && (id <= self.starved_id || self.is_write_blocked) {
            self.leaked_count += 1;
            if self.leaked_count > LEAKED_STREAMS_MAX {
                self.account.retired().cancel();
            }
        }
    }
}

struct MeteredIo {
    io: BoxIo,
    pod: Arc<PodWork>,
    /// The turn that the next read waits for.
    turn: Option<BoxFuture<'static, ()>>,
    received: FrameScanner,
    sent: FrameScanner,
    streams: StreamTable,
}

impl MeteredIo {
    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.turn.is_none() && self.pod.since_turn.load(Ordering::Relaxed) >= WORK_PER_TURN {
            let pod = Arc::clone(&self.pod);
            self.turn = Some(async move { pod.turns.pass_for(1).await }.boxed());
        }
        if let Some(turn) = &mut self.turn {
            ready!(turn.poll_unpin(cx));
            self.turn = None;
            self.pod.since_turn.store(0, Ordering::Relaxed);
        }
        Poll::Ready(())
    }
}

impl AsyncRead for MeteredIo {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_turn(cx));
        let len_max = buf
            .remaining()
            .min(this.received.skip_len + READ_AHEAD_BYTES);
        let mut part = ReadBuf::new(buf.initialize_unfilled_to(len_max));
        ready!(Pin::new(&mut this.io).poll_read(cx, &mut part))?;
        let mut work = 0;
        this.received.scan(part.filled(), |frame| {
            work += frame.work(this.streams.len());
            this.streams.record_received(frame);
        });
        // A frame may also arrive byte by byte.
        this.pod
            .since_turn
            .fetch_add(work.max(1), Ordering::Relaxed);
        let len = part.filled().len();
        buf.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for MeteredIo {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.io).poll_write_vectored(cx, bufs);
        this.streams.is_write_blocked = result.is_pending();
        let len = ready!(result)?;
        let mut left = len;
        for buf in bufs {
            let written = take_at_most(&mut &**buf, left);
            left -= written.len();
            this.sent.scan(written, |it| this.streams.record_sent(it));
        }
        Poll::Ready(Ok(len))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use pyramid_runtime::net::Peer;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;
    use crate::memory::{ClientMemory, MemoryShares};
    use crate::pool::Pool;

    const PING: u8 = 6;

    fn frame(kind: u8, flags: u8, stream_id: u8, len: u8) -> Vec<u8> {
        let mut bytes = vec![0, 0, len, kind, flags, 0x80, 0, 0, stream_id];
        bytes.resize(HEADER_LEN + usize::from(len), 0xff);
        bytes
    }

    fn memory() -> Arc<ClientMemory> {
        ClientMemory::new(&MemoryShares::of(1 << 30), 9, Arc::default())
    }

    struct TestConnection {
        client: DuplexStream,
        server: AcceptedConnection,
    }

    impl TestConnection {
        /// Sends the preface, which counts as one unit of work.
        async fn open(meter: &FrameMeter, memory: &Arc<ClientMemory>, address: &str) -> Self {
            let (client, server) = duplex(1 << 16);
            let peer = Peer {
                address: address.to_owned(),
                ..Peer::default()
            };
            let account = memory.account(&peer);
            let server = meter.wrap(AcceptedConnection::new(Box::new(server), peer), account);
            let mut connection = Self { client, server };
            connection.send(vec![0xff; PREFACE_LEN]).await;
            connection
        }

        /// Returns whether the server has read the bytes without waiting.
        async fn send(&mut self, mut bytes: Vec<u8>) -> bool {
            tokio::task::yield_now().await;
            self.client.write_all(&bytes).await.unwrap();
            let mut read = Box::pin(self.server.read_exact(&mut bytes));
            let is_immediate = read.as_mut().now_or_never().is_some();
            if !is_immediate {
                read.await.unwrap();
            }
            is_immediate
        }
    }

    #[test]
    fn headers_are_found_wherever_the_bytes_are_split() {
        let frames = [
            (DATA, 255),
            (WINDOW_UPDATE, 4),
            (SETTINGS, 0),
            (HEADERS, 127),
            (HEADERS, 128),
        ];
        let bytes = frames.map(|(kind, len)| frame(kind, 0, 5, len)).concat();
        for len in 1..=bytes.len() {
            let mut scanner = FrameScanner::default();
            let mut found = Vec::new();
            for part in bytes.chunks(len) {
                scanner.scan(part, |it| found.push((it.stream_id, it.work(64))));
            }
            assert_eq!(found, [(5, 1), (5, 1), (5, 3), (5, 1), (5, 2)], "{len}");
        }
    }

    #[tokio::test]
    async fn frames_delay_only_the_connections_of_their_pod() {
        let meter = FrameMeter::default();
        let memory = memory();
        let mut first = TestConnection::open(&meter, &memory, "10.0.0.1:1").await;
        let mut second = TestConnection::open(&meter, &memory, "10.0.0.1:2").await;
        let mut other = TestConnection::open(&meter, &memory, "10.0.0.2:1").await;
        let pings = |count| frame(PING, 0, 0, 8).repeat(count);
        assert!(first.send(pings(WORK_PER_TURN - 3)).await);
        assert!(second.send(pings(1)).await);
        assert!(other.send(pings(1)).await);
        assert!(!second.send(pings(1)).await);
        assert!(first.send(pings(1)).await);
        assert!(!other.send(pings(2 * WORK_PER_TURN)).await);
    }

    #[tokio::test]
    async fn peak_of_open_streams_is_charged_until_the_close() {
        let memory = memory();
        let charged = || memory.used(Pool::Responses).0;
        let mut connection = TestConnection::open(&FrameMeter::default(), &memory, "").await;
        let each = |kind, ids: std::ops::RangeInclusive<u8>| -> Vec<u8> {
            ids.flat_map(|id| frame(kind, END_STREAM, id, 4)).collect()
        };
        connection.send(each(HEADERS, 1..=32)).await;
        connection.send(each(RST_STREAM, 1..=1)).await;
        let responses = [
            each(HEADERS, 2..=2),
            each(RST_STREAM, 3..=3),
            frame(HEADERS, 0, 4, 4),
        ];
        connection
            .server
            .write_all(&responses.concat())
            .await
            .unwrap();
        connection.send(each(HEADERS, 33..=35)).await;
        assert_eq!(charged(), 0);
        connection.send(each(HEADERS, 36..=36)).await;
        connection.send(each(RST_STREAM, 1..=36)).await;
        assert_eq!(charged(), 32 << 10);
        drop(connection);
        assert_eq!(charged(), 0);
    }

    #[test]
    fn streams_that_are_reset_without_a_window_stay_charged() {
        for (increment, is_write_blocked, resets, expected) in [
            (2, false, 1_025, (0, false)),
            (1, false, 1_024, (992 << 10, false)),
            (1, false, 1_025, (1 << 20, true)),
            (2, true, 1_025, (1 << 20, true)),
        ] {
            let memory = memory();
            let mut table = StreamTable::new(memory.account(&Peer::default()));
            let header = |kind| FrameHeader::decode(&frame(kind, 0, 0, 0)).unwrap();
            table.record_sent(FrameHeader {
                payload_len: 65_535,
                ..header(DATA)
            });
            let update = [0, 0, 4, WINDOW_UPDATE, 0, 0, 0, 0, 0, 0, 0, 0, increment];
            FrameScanner::default().scan(&update, |it| table.record_received(it));
            table.is_write_blocked = is_write_blocked;
            for stream_id in 1..=resets {
                for kind in [HEADERS, RST_STREAM] {
                    table.record_received(FrameHeader {
                        stream_id,
                        ..header(kind)
                    });
                }
            }
            let is_retired = table.account.retired().is_cancelled();
            assert_eq!((memory.used(Pool::Responses).0, is_retired), expected);
        }
    }
}
