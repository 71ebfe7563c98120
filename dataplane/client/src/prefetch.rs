//! Downloads the next chunks of a read into memory that no records need.
//!
//! One request to an object store is slow, so a fast reader needs several at once. Opening the next
//! chunks is not enough, because a response that is not consumed only fills a socket's buffer. They
//! are therefore downloaded completely, and stay compressed until the read reaches them.
//!
//! No reader depends on a download. It can be evicted at any time, even while it is being decoded,
//! and its reader then streams the rest of that chunk. A chunk is not prefetched again after that.

use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use pyramid_protocol::pb::v1::ChunkLocation;
use pyramid_runtime::{Budget, Reservation};
use pyramid_storage::{Fetcher, object_store};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The plain size of the chunks that a new reader may prefetch.
const INITIAL_AHEAD_BYTES: u64 = 2 << 20;
/// The growth of that size for each byte that is delivered, so that a short read wastes little.
const AHEAD_BYTES_PER_BYTE: u64 = 16;

/// The memory of a connection to the object store, without its read buffer.
const CONNECTION_BYTES: usize = 64 << 10;
/// The size up to which that buffer grows with the response.
const READ_BUFFER_BYTES_MAX: usize = 256 << 10;

/// The time without progress after which other readers may evict all downloads of a reader.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of a download. After an eviction, the sender or the object is gone.
pub(crate) type PendingObject = oneshot::Receiver<Result<Weak<Vec<u8>>, object_store::Error>>;

/// The downloads of all readers of a budget.
#[derive(Debug)]
pub(crate) struct Downloads {
    /// The memory for records, from which the downloads borrow.
    pool: Budget,
    bytes_max: usize,
    ledger: Mutex<Ledger>,
}

#[derive(Debug, Default)]
struct Ledger {
    /// The readers that have downloads, by id.
    accounts: BTreeMap<u64, Account>,
    last_id: u64,
}

#[derive(Debug)]
struct Account {
    /// The downloads, by the base offsets of their chunks.
    downloads: BTreeMap<u64, Download>,
    progress_at: Instant,
}

#[derive(Debug)]
struct Download {
    /// The task owns the object until it is aborted.
    _task: JoinSet<()>,
    reservation: Reservation,
}

impl Account {
    fn bytes(&self) -> usize {
        self.downloads
            .values()
            .map(|it| it.reservation.bytes())
            .sum()
    }

    fn is_stalled(&self) -> bool {
        self.progress_at.elapsed() >= STALL_TIMEOUT
    }
}

impl Ledger {
    fn bytes(&self) -> usize {
        self.accounts.values().map(Account::bytes).sum()
    }

    /// Evicts the last download of a stalled reader, or else that of the largest reader if this
    /// leaves it `kept_bytes_min`. Returns `None` if there is no such download.
    fn evict(&mut self, kept_bytes_min: usize) -> Option<()> {
        let accounts = self.accounts.iter_mut();
        let (&id, account) = accounts.max_by_key(|(_, it)| (it.is_stalled(), it.bytes()))?;
        let (_, last) = account.downloads.last_key_value()?;
        if !account.is_stalled() && account.bytes() - last.reservation.bytes() < kept_bytes_min {
            return None;
        }
        account.downloads.pop_last();
        if account.downloads.is_empty() {
            self.accounts.remove(&id);
        }
        Some(())
    }
}

impl Downloads {
    pub(crate) fn new(pool: Budget, bytes_max: usize) -> Self {
        Self {
            pool,
            bytes_max,
            ledger: Mutex::default(),
        }
    }

    /// Returns the bytes of the pool that are free or only borrowed.
    pub(crate) fn available_bytes(&self) -> usize {
        let ledger = self.ledger.lock();
        self.pool.free() + ledger.bytes()
    }

    /// Evicts downloads until no reader waits for the pool. None can start while one waits.
    pub(crate) fn yield_to_waiters(&self) {
        let mut ledger = self.ledger.lock();
        while self.pool.is_contended() && ledger.evict(0).is_some() {}
    }
}

/// Prefetches the chunks of one reader, in order. Dropping it cancels its downloads.
pub(crate) struct Prefetcher {
    downloads: Arc<Downloads>,
    id: u64,
    /// The chunks after the current one whose downloads have started, including evicted ones.
    ahead: VecDeque<PrefetchedChunk>,
    /// The limit on the plain size of those chunks.
    ahead_bytes_max: u64,
    progress_at: Instant,
    /// A reader that has just stalled evicts nothing, or slow readers would evict each other.
    may_evict_at: Instant,
}

struct PrefetchedChunk {
    head_sha256: Bytes,
    plain_bytes: u64,
    object: PendingObject,
}

impl Prefetcher {
    pub(crate) fn new(downloads: &Arc<Downloads>) -> Self {
        let mut ledger = downloads.ledger.lock();
        ledger.last_id += 1;
        Self {
            downloads: Arc::clone(downloads),
            id: ledger.last_id,
            ahead: VecDeque::new(),
            ahead_bytes_max: INITIAL_AHEAD_BYTES,
            progress_at: Instant::now(),
            may_evict_at: Instant::now(),
        }
    }

    /// Returns the number of chunks after the current one whose downloads have started.
    pub(crate) fn chunks_ahead(&self) -> usize {
        self.ahead.len()
    }

    /// Starts as many downloads as the limits allow. `next` has the chunks after the current one.
    pub(crate) fn fill(&mut self, fetcher: &Fetcher, next: &VecDeque<ChunkLocation>) {
        while let Some(location) = next.get(self.ahead.len())
            && let Some(object) = self.try_start(fetcher, location)
        {
            self.ahead.push_back(PrefetchedChunk {
                head_sha256: location.head_sha256.clone(),
                plain_bytes: location.plain_bytes,
                object,
            });
        }
    }

    fn try_start(&self, fetcher: &Fetcher, location: &ChunkLocation) -> Option<PendingObject> {
        let Downloads {
            pool,
            bytes_max,
            ledger,
        } = &*self.downloads;
        let len = usize::try_from(location.total_len).ok()?;
        let bytes = len.checked_add(CONNECTION_BYTES + len.min(READ_BUFFER_BYTES_MAX))?;
        let ahead_bytes: u64 = self.ahead.iter().map(|it| it.plain_bytes).sum();
        if bytes > *bytes_max || location.plain_bytes > self.ahead_bytes_max - ahead_bytes {
            return None;
        }
        let mut ledger = ledger.lock();
        let reservation = loop {
            if bytes <= bytes_max - ledger.bytes()
                && let Some(reservation) = pool.try_reserve(bytes)
            {
                break reservation;
            }
            if Instant::now() < self.may_evict_at || self.progress_at.elapsed() >= STALL_TIMEOUT {
                return None;
            }
            let own_bytes = ledger.accounts.get(&self.id).map_or(0, Account::bytes);
            ledger.evict(own_bytes + bytes)?;
        };
        let (sender, object) = oneshot::channel();
        let fetcher = fetcher.clone();
        let url = location.url.clone();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let object = fetch(&fetcher, &url, len).await.map(Arc::new);
            // The reader may have been dropped.
            drop(sender.send(object.as_ref().map(Arc::downgrade).map_err(Clone::clone)));
            pending::<()>().await;
        });
        let account = ledger.accounts.entry(self.id).or_insert_with(|| Account {
            downloads: BTreeMap::new(),
            progress_at: self.progress_at,
        });
        let download = Download {
            _task: task,
            reservation,
        };
        account.downloads.insert(location.base_offset, download);
        Some(object)
    }

    /// Makes `location` the current chunk, and returns its download if there is one.
    pub(crate) fn advance(&mut self, location: &ChunkLocation) -> Option<PendingObject> {
        let next = self.ahead.pop_front()?;
        if next.head_sha256 == location.head_sha256 {
            return Some(next.object);
        }
        // A merge has replaced the chunks since the previous call.
        self.clear();
        None
    }

    /// Records that the consumer has taken `plain_bytes` of the current chunk.
    pub(crate) fn record_progress(&mut self, plain_bytes: usize) {
        let now = Instant::now();
        if now - self.progress_at >= STALL_TIMEOUT {
            self.may_evict_at = now + STALL_TIMEOUT;
        }
        self.progress_at = now;
        let growth = plain_bytes as u64 * AHEAD_BYTES_PER_BYTE;
        self.ahead_bytes_max = self.ahead_bytes_max.saturating_add(growth);
        if let Some(account) = self.downloads.ledger.lock().accounts.get_mut(&self.id) {
            account.progress_at = now;
        }
    }

    /// Releases the download of a chunk that has been read.
    pub(crate) fn release(&self, location: &ChunkLocation) {
        let mut ledger = self.downloads.ledger.lock();
        if let Some(account) = ledger.accounts.get_mut(&self.id) {
            account.downloads.remove(&location.base_offset);
            if account.downloads.is_empty() {
                ledger.accounts.remove(&self.id);
            }
        }
    }

    /// Cancels all downloads.
    pub(crate) fn clear(&mut self) {
        self.ahead.clear();
        self.downloads.ledger.lock().accounts.remove(&self.id);
    }
}

impl Drop for Prefetcher {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Downloads up to `len` bytes. The pieces are copied, because each may pin a larger buffer.
async fn fetch(fetcher: &Fetcher, url: &str, len: usize) -> Result<Vec<u8>, object_store::Error> {
    let mut body = fetcher.open(url, 0..len as u64).await?;
    let mut object = Vec::with_capacity(len);
    while let Some(piece) = body.next().await? {
        object.extend_from_slice(&piece);
    }
    Ok(object)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::time::advance;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Returns 16 chunks of 8 MiB, whose downloads are charged 1 MiB each.
    fn locations() -> VecDeque<ChunkLocation> {
        let location = |number: u8| ChunkLocation {
            base_offset: number.into(),
            head_sha256: vec![number].into(),
            total_len: (MIB - CONNECTION_BYTES - READ_BUFFER_BYTES_MAX) as u64,
            plain_bytes: 8 << 20,
            ..ChunkLocation::default()
        };
        (0..16).map(location).collect()
    }

    fn downloads(bytes_max: usize) -> Arc<Downloads> {
        Arc::new(Downloads::new(Budget::new(20 * MIB), bytes_max))
    }

    /// Delivers `bytes`, prefetches, and returns the number of downloads that the reader has.
    fn read(reader: &mut Prefetcher, bytes: usize) -> usize {
        reader.record_progress(bytes);
        reader.fill(&Fetcher::new(), &locations());
        let ledger = reader.downloads.ledger.lock();
        ledger
            .accounts
            .get(&reader.id)
            .map_or(0, |it| it.downloads.len())
    }

    #[tokio::test(start_paused = true)]
    async fn prefetch_grows_with_the_delivered_bytes() {
        let mut reader = Prefetcher::new(&downloads(20 * MIB));
        assert_eq!(read(&mut reader, (384 << 10) - 1), 0);
        assert_eq!(read(&mut reader, 1), 1);
        assert_eq!(read(&mut reader, MIB), 3);
        assert_eq!(read(&mut reader, 7 * MIB), 16);
    }

    #[tokio::test(start_paused = true)]
    async fn downloads_are_charged_and_limited() {
        for (bytes_max, count) in [(MIB - 1, 0), (MIB, 1), (4 * MIB - 1, 3), (4 * MIB, 4)] {
            let downloads = downloads(bytes_max);
            let mut reader = Prefetcher::new(&downloads);
            assert_eq!(read(&mut reader, 8 * MIB), count);
            assert_eq!(downloads.pool.free(), (20 - count) * MIB);
            assert_eq!(downloads.available_bytes(), 20 * MIB);
            drop(reader);
            assert_eq!(downloads.pool.free(), 20 * MIB);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn records_evict_only_as_much_as_they_need() {
        let downloads = downloads(4 * MIB);
        let mut reader = Prefetcher::new(&downloads);
        read(&mut reader, 8 * MIB);
        let mut waiting = Box::pin(downloads.pool.reserve(17 * MIB));
        assert!((&mut waiting).now_or_never().is_none());
        downloads.yield_to_waiters();
        let _records = waiting.now_or_never().unwrap();
        assert_eq!(downloads.available_bytes(), 3 * MIB);
        assert_eq!(downloads.pool.free(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn busy_readers_share_and_a_stalled_one_keeps_nothing() {
        let downloads = downloads(4 * MIB);
        let mut first = Prefetcher::new(&downloads);
        let mut second = Prefetcher::new(&downloads);
        assert_eq!(read(&mut first, 8 * MIB), 4);
        assert_eq!(read(&mut second, 8 * MIB), 2);
        assert_eq!(read(&mut first, 1), 2);
        let tick = Duration::from_millis(1);
        advance(STALL_TIMEOUT - tick).await;
        assert_eq!(read(&mut second, 1), 2);
        advance(tick).await;
        assert_eq!(read(&mut second, 1), 4);
        for expected in [0, 0, 2] {
            assert_eq!(read(&mut first, 1), expected);
            advance(STALL_TIMEOUT / 2).await;
            read(&mut second, 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn replaced_chunk_discards_the_downloads() {
        let downloads = downloads(4 * MIB);
        let mut reader = Prefetcher::new(&downloads);
        read(&mut reader, 8 * MIB);
        assert!(reader.advance(&locations()[0]).is_some());
        let merged = ChunkLocation {
            head_sha256: Bytes::new(),
            ..locations()[1].clone()
        };
        assert!(reader.advance(&merged).is_none());
        assert_eq!(downloads.pool.free(), 20 * MIB);
    }
}
