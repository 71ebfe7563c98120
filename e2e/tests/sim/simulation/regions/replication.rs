//! Copies the changes of each region's bucket to the other one, late and in any order.
//!
//! As in S3, a copied object is not copied back, a late change never replaces a newer one from the
//! same bucket, and the changes of a blocked direction arrive once it is open again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use pyramid_storage::{MemoryStore, ObjectKey};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The longest delay of a change. It is within the recovery window.
pub(super) const LAG_MAX: Duration = Duration::from_secs(6);

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// The replication between two buckets. Both directions are blocked at first.
pub(super) struct BucketReplication {
    sources: Arc<Mutex<[SourceBucket; 2]>>,
    _task: JoinSet<()>,
}

struct SourceBucket {
    store: Arc<MemoryStore>,
    /// The objects that are not new to the replication.
    sampled: BTreeMap<ObjectKey, Bytes>,
    pending: BTreeMap<ObjectKey, PendingChange>,
    is_open: bool,
    copies_deletions: bool,
}

struct PendingChange {
    /// The content, or `None` for a deletion.
    bytes: Option<Bytes>,
    /// The time of arrival, which is chosen while the direction is open.
    due: Option<Instant>,
}

impl BucketReplication {
    pub(super) fn start(stores: [Arc<MemoryStore>; 2], seed: u64) -> Self {
        let sources = Arc::new(Mutex::new(stores.map(|store| SourceBucket {
            store,
            sampled: BTreeMap::new(),
            pending: BTreeMap::new(),
            is_open: false,
            copies_deletions: false,
        })));
        let shared = Arc::clone(&sources);
        let mut rng = StdRng::seed_from_u64(seed);
        let mut task = JoinSet::new();
        task.spawn(async move {
            loop {
                sleep(SAMPLE_INTERVAL).await;
                let [east, west] = &mut *shared.lock();
                east.sample();
                west.sample();
                east.deliver(west, &mut rng);
                west.deliver(east, &mut rng);
            }
        });
        Self {
            sources,
            _task: task,
        }
    }

    /// Makes the other bucket a backup of this region's: it gets all objects, and then all changes.
    pub(super) fn back_up(&self, region: usize) {
        let source = &mut self.sources.lock()[region];
        source.sample();
        source.sampled.clear();
        source.is_open = true;
        source.copies_deletions = true;
    }

    /// Lets the uploads of this region arrive. No Writer can outlast another one's deletions.
    pub(super) fn allow_uploads(&self, region: usize) {
        self.sources.lock()[region].is_open = true;
    }

    /// Blocks both directions, and discards the deletions that are on their way.
    pub(super) fn block(&self) {
        for source in self.sources.lock().iter_mut() {
            source.is_open = false;
            source.copies_deletions = false;
            source.pending.retain(|_, change| {
                change.due = None;
                change.bytes.is_some()
            });
        }
    }
}

impl SourceBucket {
    fn sample(&mut self) {
        let current = BTreeMap::from_iter(self.store.objects());
        for (key, bytes) in &current {
            if self.sampled.remove(key).as_ref() != Some(bytes) {
                self.enqueue(key.clone(), Some(bytes.clone()));
            }
        }
        let deleted = std::mem::replace(&mut self.sampled, current);
        if self.copies_deletions {
            deleted.into_keys().for_each(|key| self.enqueue(key, None));
        }
    }

    fn enqueue(&mut self, key: ObjectKey, bytes: Option<Bytes>) {
        let due = self.pending.get(&key).and_then(|earlier| earlier.due);
        self.pending.insert(key, PendingChange { bytes, due });
    }

    fn deliver(&mut self, to: &mut Self, rng: &mut StdRng) {
        if !self.is_open {
            return;
        }
        let now = Instant::now();
        let arrived = self.pending.extract_if(.., |_, change| {
            *change.due.get_or_insert_with(|| now + random_delay(rng)) <= now
        });
        for (key, change) in arrived {
            if let Some(bytes) = change.bytes {
                to.store.tamper(&key, bytes.clone());
                to.sampled.insert(key, bytes);
            } else {
                to.store.lose(&key);
                to.sampled.remove(&key);
            }
        }
    }
}

/// Most changes are quick, so that they overtake the slow ones.
fn random_delay(rng: &mut StdRng) -> Duration {
    let shares = if rng.random_ratio(1, 3) {
        0.5..1.0
    } else {
        0.0..0.1
    };
    (LAG_MAX - 2 * SAMPLE_INTERVAL).mul_f64(rng.random_range(shares))
}
