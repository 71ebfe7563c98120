//! Measures a recovery on the paused clock, so that only the requests to the store take time.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::{Offset, StreamId};
use pyramid_storage::object_names::{ArchiveName, ChunkName};
use pyramid_storage::object_store::{
    Condition, Error, LISTING_LEN_MAX, ListedObject, Listing, Object, Version,
};
use pyramid_storage::{MemoryStore, ObjectKey, ObjectStore};
use tokio::time::{Instant, sleep};

use super::{
    DEFAULT, TAKE_OVER, archived, killed_after_snapshot, recover, recover_from, replacement_machine,
};
use crate::store::names;

const REQUEST_TIME: Duration = Duration::from_millis(100);

/// The number of old chunks, archive objects and snapshots each, which makes 10 million objects.
const OLD_OBJECTS: u64 = 3_333_334;

/// A slow store whose listings have old objects that were never deleted.
#[derive(Debug)]
struct OldStore {
    store: Arc<MemoryStore>,
    epoch: u64,
}

/// Returns the old objects with this number. The log of the epoch starts far beyond them.
fn old_keys(epoch: u64, index: u64) -> [ObjectKey; 3] {
    let names = names();
    let stream_id = StreamId::new(1).unwrap();
    let chunk = ChunkName {
        stream_id,
        base_offset: Offset::new(index),
        intent: 1,
        r: 1,
        long_suffix: true,
    };
    let object = ArchiveName {
        epoch,
        first: index,
        last: index,
        term: 1,
        r: 1,
    };
    [
        names.chunk(&chunk),
        names.archive(&object),
        names.snapshot(epoch, index, 1, 1),
    ]
}

#[tonic::async_trait]
impl ObjectStore for OldStore {
    async fn put(&self, key: &ObjectKey, bytes: Bytes, on: Condition) -> Result<Version, Error> {
        sleep(REQUEST_TIME).await;
        self.store.put(key, bytes, on).await
    }

    async fn get(&self, key: &ObjectKey, range: Range<u64>) -> Result<Object, Error> {
        sleep(REQUEST_TIME).await;
        self.store.get(key, range).await
    }

    async fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Result<Listing, Error> {
        sleep(REQUEST_TIME).await;
        let Listing { mut objects, more } = self.store.list(prefix, after).await?;
        for kind in (0..3_usize).filter(|kind| old_keys(0, 0)[*kind].as_str().starts_with(prefix)) {
            let key = |index| old_keys(self.epoch, index)[kind].clone();
            let mut low = 0_u64;
            let mut high = OLD_OBJECTS;
            while low < high {
                let middle = low.midpoint(high);
                let is_after = Some(&key(middle)) > after;
                (low, high) = if is_after {
                    (low, middle)
                } else {
                    (middle + 1, high)
                };
            }
            let page = (low..OLD_OBJECTS).take(LISTING_LEN_MAX + 1);
            objects.extend(page.map(|index| ListedObject {
                key: key(index),
                len: 1,
            }));
        }
        objects.sort_by(|a, b| a.key.cmp(&b.key));
        let more = more || objects.len() > LISTING_LEN_MAX;
        objects.truncate(LISTING_LEN_MAX);
        Ok(Listing { objects, more })
    }

    async fn delete(&self, key: &ObjectKey) -> Result<(), Error> {
        self.store.delete(key).await
    }

    async fn locate(
        &self,
        key: &ObjectKey,
        range: Range<u64>,
        lifetime: Duration,
    ) -> Result<String, Error> {
        self.store.locate(key, range, lifetime).await
    }
}

#[tokio::test(start_paused = true)]
#[allow(clippy::print_stdout, reason = "the documentation quotes these times")]
async fn ten_million_objects_are_recovered_in_two_minutes() {
    for count in [1, 1_000_u64] {
        let mut lost = replacement_machine(&killed_after_snapshot().await);
        let epoch = recover(&lost, TAKE_OVER).await.unwrap().epoch;
        let flags = ["--chunk-age", "10m", "--recovery-window", "1h"];
        let mut writer = lost.start(&flags).await;
        let streams: Vec<_> = (0..count).map(|number| format!("s{number}")).collect();
        for part in streams.chunks(250) {
            writer.put_streams(part).await;
        }
        // An hour with an append in every archive interval, and then an unshipped one in each stream.
        for stream in streams.iter().cycle().take(1_800) {
            writer.append(stream, &["x"]).await;
            sleep(Duration::from_secs(2)).await;
        }
        for stream in &streams {
            writer.append(stream, &["last"]).await;
        }
        archived(&writer, &lost.store).await;
        lost.kill(writer).await;

        let machine = replacement_machine(&lost);
        let started = Instant::now();
        let store = Arc::new(OldStore {
            store: Arc::clone(&machine.store),
            epoch,
        });
        let report = recover_from(&machine, store, DEFAULT).await.unwrap();
        let time = started.elapsed();
        println!("{count} streams: {time:?}, including the 20 s wait for the old Writer");
        // The stream `a` has four records.
        let records: u64 = report.streams.iter().map(|it| it.next_offset.get()).sum();
        assert_eq!(records, 4 + 1_800 + count);
        assert!(
            time < Duration::from_secs(120),
            "{count} streams took {time:?}"
        );
    }
}
