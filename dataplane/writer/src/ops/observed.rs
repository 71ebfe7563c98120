//! Wrappers that record metrics for the disk and the object store.

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use pyramid_storage::ObjectStore;
use pyramid_storage::object_store::{Error, Object, StoreLayer, StoreOperation, StoreRequest};
use pyramid_telemetry::health::HeartbeatCounter;
use pyramid_telemetry::metrics::Histogram;
use pyramid_wal::disk::{Disk, File, Lock, Volume};
use tokio::time::Instant;

use crate::metrics::{Metrics, StoreCall, StoreResult};

/// A disk that reports reads as startup progress and times the syncs of the log.
#[derive(Debug)]
pub(crate) struct ObservedDisk {
    pub(crate) disk: Arc<dyn Disk>,
    /// The heartbeat that advances on every read.
    pub(crate) reads: HeartbeatCounter,
    pub(crate) syncs: Histogram,
}

#[derive(Debug)]
struct ObservedFile {
    file: Arc<dyn File>,
    reads: HeartbeatCounter,
    /// The histogram of sync durations, or `None` for files whose syncs are not timed.
    syncs: Option<Histogram>,
}

impl ObservedDisk {
    fn observe(&self, file: Arc<dyn File>, timed: bool) -> Arc<dyn File> {
        let syncs = timed.then(|| self.syncs.clone());
        Arc::new(ObservedFile {
            file,
            reads: self.reads.clone(),
            syncs,
        })
    }
}

impl Disk for ObservedDisk {
    /// New files are not timed: they are filled in the background, and their slow syncs delay no
    /// request.
    fn create(&self, path: &str) -> io::Result<Arc<dyn File>> {
        Ok(self.observe(self.disk.create(path)?, false))
    }

    fn open(&self, path: &str) -> io::Result<Arc<dyn File>> {
        Ok(self.observe(self.disk.open(path)?, true))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        self.disk.create_dir(dir)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.disk.sync_dir(dir)
    }

    fn volume(&self) -> io::Result<Volume> {
        self.disk.volume()
    }

    fn lock(&self) -> io::Result<Box<dyn Lock>> {
        self.disk.lock()
    }

    fn resumed(&self) -> BoxFuture<'_, ()> {
        self.disk.resumed()
    }
}

impl File for ObservedFile {
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.file.write_at(bytes, at)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.file.allocate(len)
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let read = self.file.read_at(buffer, at);
        self.reads.beat();
        read
    }

    fn sync(&self) -> io::Result<()> {
        let started = Instant::now();
        let synced = self.file.sync();
        if let Some(syncs) = &self.syncs {
            syncs.observe(started.elapsed());
        }
        synced
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
}

/// An object store that times its calls and counts them by result.
#[derive(Debug)]
pub(crate) struct ObservedStore {
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) metrics: Arc<Metrics>,
}

impl StoreLayer for ObservedStore {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, Error> {
        let call = match request.operation {
            StoreOperation::Put => StoreCall::Put,
            StoreOperation::Get => StoreCall::Get,
            StoreOperation::List => StoreCall::List,
            StoreOperation::Delete => StoreCall::Delete,
            StoreOperation::Locate => StoreCall::Locate,
        };
        let started = Instant::now();
        let response = forward().await;
        let result = match &response {
            Ok(_) => StoreResult::Ok,
            Err(Error::NotFound { .. }) => StoreResult::NotFound,
            Err(Error::ConditionFailed { .. }) => StoreResult::ConditionFailed,
            // Only readers that fetch a URL see an expiry, and they fix it by requesting a new URL.
            Err(Error::Unavailable { .. } | Error::StorageFull { .. } | Error::Expired { .. }) => {
                StoreResult::Unavailable
            }
            Err(Error::Refused { .. }) => StoreResult::Refused,
        };
        self.metrics.store_calls.inc((call, result));
        self.metrics
            .store_call_duration
            .observe(call, started.elapsed());
        if request.operation == StoreOperation::Put && response.is_ok() {
            self.metrics.store_sent.inc_by(request.len);
        }
        response
    }

    fn after_get(&self, object: &Object) {
        self.metrics
            .store_received
            .inc_by(object.bytes.len() as u64);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use pyramid_storage::object_store::Condition;
    use pyramid_storage::{MemoryStore, ObjectKey};
    use pyramid_telemetry::metrics::{Registry, text};
    use pyramid_wal::disk::sim::SimDisk;

    use super::*;

    #[test]
    fn opened_files_time_their_syncs_and_report_reads() {
        let reads = HeartbeatCounter::default();
        let syncs = Histogram::default();
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
        let disk = ObservedDisk {
            disk,
            reads: reads.clone(),
            syncs: syncs.clone(),
        };
        disk.create("a").unwrap().sync().unwrap();
        assert_eq!((syncs.count(), reads.beats()), (0, 0));
        let file = disk.open("a").unwrap();
        file.write_at(b"abc", 0).unwrap();
        file.sync().unwrap();
        assert_eq!((syncs.count(), reads.beats()), (1, 0));
        let mut buffer = [0; 4];
        assert_eq!(file.read_at(&mut buffer, 0).unwrap(), 3);
        assert_eq!((syncs.count(), reads.beats()), (1, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn store_calls_are_counted_by_result() {
        let metrics = Arc::new(Metrics::default());
        let store = ObservedStore {
            store: Arc::new(MemoryStore::new()),
            metrics: Arc::clone(&metrics),
        };
        let key: ObjectKey = "a".parse().unwrap();
        store
            .put(&key, Bytes::from_static(b"abcd"), Condition::Absent)
            .await
            .unwrap();
        store
            .put(&key, Bytes::from_static(b"other"), Condition::Absent)
            .await
            .unwrap_err();
        store.get(&key, 0..3).await.unwrap();
        store.get(&"b".parse().unwrap(), 0..3).await.unwrap_err();
        store.list("", None).await.unwrap();
        store
            .locate(&key, 0..3, Duration::from_secs(1))
            .await
            .unwrap();
        store.delete(&key).await.unwrap();
        let mut registry = Registry::default();
        metrics.register(&mut registry);
        let text = text(&registry);
        let counted: Vec<&str> = text
            .lines()
            .filter(|line| line.starts_with("store_calls_total") && !line.ends_with(" 0"))
            .filter_map(|line| line.strip_prefix("store_calls_total"))
            .collect();
        let expected = [
            "{operation=\"put\",result=\"ok\"} 1",
            "{operation=\"put\",result=\"condition_failed\"} 1",
            "{operation=\"get\",result=\"ok\"} 1",
            "{operation=\"get\",result=\"not_found\"} 1",
            "{operation=\"list\",result=\"ok\"} 1",
            "{operation=\"delete\",result=\"ok\"} 1",
            "{operation=\"locate\",result=\"ok\"} 1",
        ];
        assert_eq!(counted, expected);
        for line in [
            "store_sent_bytes_total 4\n",
            "store_received_bytes_total 3\n",
        ] {
            assert!(text.contains(line), "{line} in {text}");
        }
    }
}
