//! Recoveries from buckets that have lost something, and from stores that misbehave.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_protocol::{StreamId, SystemEntropy};
use pyramid_storage::object_store::{self, Condition, FaultRates, Listing, Object, Version};
use pyramid_storage::{Keks, MemoryStore, ObjectKey, ObjectStore};
use pyramid_writer::objects::recover::{Error, Options};
use tokio::sync::Notify;

use super::{
    FLAGS, TAKE_OVER, ahead_of_its_snapshot, names, next, ranges, recover, recover_from, ship,
    snapshot, snapshots, values,
};
use crate::machine::Machine;
use crate::writer::{Writer, eventually, read};

/// The chunks of a stream, by offset.
fn chunks(store: &MemoryStore, stream_id: StreamId) -> Vec<ObjectKey> {
    let prefix = names().chunks_prefix(stream_id);
    let keys = store.objects().into_iter().map(|(key, _)| key);
    keys.filter(|key| key.as_str().starts_with(&prefix)).collect()
}

async fn id(writer: &mut Writer, stream: &str) -> StreamId {
    StreamId::new(writer.info(stream).await.stream_id).unwrap()
}

#[tokio::test(start_paused = true)]
async fn an_older_snapshot_or_none_is_enough() {
    let mut machine = Machine::new();
    let mut writer = ahead_of_its_snapshot(&machine).await;
    snapshot(&writer, &machine.store).await;
    ship(&mut writer, "a", "4").await;
    machine.kill(writer).await;
    let expected = values(&["0", "1", "2", "3", "4"]);
    let mut there = snapshots(&machine.store);
    let (newest, older) = (there.pop().unwrap().0, there.pop().unwrap().0);

    let bytes = machine.store.objects().into_iter().find(|(key, _)| *key == newest).unwrap().1;
    // In its header, where it looks like another key, and in its last frame.
    for at in [110, bytes.len() - 1] {
        let mut damaged = bytes.to_vec();
        damaged[at] ^= 1;
        machine.store.tamper(&newest, damaged.into());
        let machine = next(&machine);
        let report = recover(&machine, TAKE_OVER).await.unwrap();
        assert_eq!(report.snapshot.as_ref(), Some(&older));
        assert_eq!(report.unreadable_snapshots.len(), 1);
        assert_eq!(ranges(&report), [("a", 0, 5, vec![])]);
        // The next round begins without what this one has stored.
        snapshots(&machine.store)
            .iter()
            .filter(|(key, _)| ![&older, &newest].contains(&key))
            .for_each(|(key, _)| machine.store.lose(key));
    }
    for lost in [&newest, &older] {
        machine.store.lose(lost);
        let machine = next(&machine);
        let report = recover(&machine, TAKE_OVER).await.unwrap();
        assert_eq!(report.snapshot, (lost == &newest).then(|| older.clone()));
        assert_eq!(ranges(&report), [("a", 0, 5, vec![])]);
        let mut writer = machine.start(&FLAGS).await;
        assert_eq!(writer.values("a", 0).await, expected);
        writer.stop().await;
        snapshots(&machine.store)
            .iter()
            .filter(|(key, _)| *key != older)
            .for_each(|(key, _)| machine.store.lose(key));
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_chunk_costs_its_own_range_and_nothing_else() {
    // The first one is in the snapshot, the second one is newer.
    for (lost, with_snapshot) in [(0, true), (1, true), (1, false)] {
        let mut machine = Machine::new();
        let mut writer = ahead_of_its_snapshot(&machine).await;
        writer.put_stream("b").await;
        ship(&mut writer, "b", "0").await;
        let id = id(&mut writer, "a").await;
        machine.kill(writer).await;
        machine.store.lose(&chunks(&machine.store, id)[lost]);
        if !with_snapshot {
            snapshots(&machine.store).iter().for_each(|(key, _)| machine.store.lose(key));
        }
        let machine = next(&machine);
        let report = recover(&machine, Options::default()).await.unwrap();
        let at = u64::try_from(lost).unwrap();
        assert_eq!(ranges(&report), [("a", 0, 3, vec![(at, at + 1)]), ("b", 0, 1, vec![])]);
        let mut writer = machine.start(&FLAGS).await;
        let items = writer.read(read("a", at)).await;
        let [.., Item::Refused(refusal)] = &items[..] else { panic!("{items:?}") };
        assert_eq!(refusal.reason(), Reason::Damaged);
        assert_eq!(writer.values("a", at + 1).await, values(&["0", "1", "2"])[lost + 1..]);
        assert_eq!(writer.values("b", 0).await, values(&["0"]));
        ship(&mut writer, "a", "new").await;
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_key_object_matters_only_without_a_snapshot() {
    for with_snapshot in [true, false] {
        let mut machine = Machine::new();
        let mut writer = ahead_of_its_snapshot(&machine).await;
        writer.put_stream("b").await;
        ship(&mut writer, "b", "0").await;
        snapshot(&writer, &machine.store).await;
        let id = id(&mut writer, "b").await;
        machine.kill(writer).await;
        let keys = machine.store.objects().into_iter().map(|(key, _)| key);
        keys.filter(|key| names().parse_key_object(key) == Some(id))
            .for_each(|key| machine.store.lose(&key));
        if !with_snapshot {
            snapshots(&machine.store).iter().for_each(|(key, _)| machine.store.lose(key));
        }
        let machine = next(&machine);
        let report = recover(&machine, Options::default()).await.unwrap();
        let lost: Vec<StreamId> = report.lost_streams.iter().map(|lost| lost.stream_id).collect();
        let names: Vec<&str> = report.streams.iter().map(|one| one.name.as_str()).collect();
        if with_snapshot {
            assert_eq!((names, lost), (vec!["a", "b"], vec![]));
        } else {
            assert_eq!((names, lost), (vec!["a"], vec![id]));
        }
        machine.start(&FLAGS).await.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn streams_are_as_the_snapshot_had_them_unless_their_names_were_given_again() {
    let mut machine = Machine::new();
    let mut writer = machine.found(&FLAGS).await;
    for stream in ["again", "deleted", "trimmed"] {
        writer.put_stream(stream).await;
        ship(&mut writer, stream, "0").await;
        ship(&mut writer, stream, "1").await;
    }
    snapshot(&writer, &machine.store).await;
    writer.trim("trimmed", 2).await.unwrap();
    writer.delete_stream("deleted").await;
    writer.delete_stream("again").await;
    writer.put_stream("again").await;
    ship(&mut writer, "again", "new").await;
    let id = id(&mut writer, "again").await;
    machine.kill(writer).await;
    let machine = next(&machine);
    let report = recover(&machine, Options::default()).await.unwrap();
    let expected = [("again", 0, 1, vec![]), ("deleted", 0, 2, vec![]), ("trimmed", 0, 2, vec![])];
    assert_eq!(ranges(&report), expected);
    let mut writer = machine.start(&["--url-life-seconds", "1"]).await;
    assert_eq!(writer.values("again", 0).await, values(&["new"]));
    // The first stream of that name is deleted for good.
    eventually("its objects are deleted", || async {
        let keys = machine.store.objects().into_iter().map(|(key, _)| key);
        let streams: BTreeSet<StreamId> =
            keys.filter_map(|key| names().parse_key_object(&key)).collect();
        (streams.len() == 3 && streams.contains(&id)).then_some(())
    })
    .await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_newest_key_is_enough_once_it_wraps_all() {
    let mut machine = Machine::new();
    let mut writer = ahead_of_its_snapshot(&machine).await;
    let path = machine.folder.path().join("kek");
    let old = std::fs::read_to_string(&path).unwrap();
    let new = Keks::generate("kek-2", &SystemEntropy);
    std::fs::write(&path, format!("{old}\n{}\n", new.lines().last().unwrap())).unwrap();
    let first = snapshots(&machine.store).remove(0).0;
    let is_rewrapped = || async {
        let info = writer.admin.clone().get_info(pb::GetInfoRequest {}).await.unwrap();
        let counts = info.into_inner().keks.iter().map(|kek| kek.stream_count).collect::<Vec<_>>();
        (counts == [0, 1]).then_some(())
    };
    eventually("the new key wraps the stream", is_rewrapped).await;
    writer.append("a", &["4"]).await;
    snapshot(&writer, &machine.store).await;
    ship(&mut writer, "a", "5").await;
    machine.kill(writer).await;

    let only_new = next(&machine);
    std::fs::write(only_new.folder.path().join("kek"), new.as_bytes()).unwrap();
    assert_eq!(ranges(&recover(&only_new, TAKE_OVER).await.unwrap()), [("a", 0, 6, vec![])]);
    let mut writer = only_new.start(&FLAGS).await;
    assert_eq!(writer.values("a", 0).await.len(), 6);
    writer.stop().await;

    // Without the snapshots that the new key has sealed, the old key is missing.
    snapshots(&machine.store)
        .iter()
        .filter(|(key, _)| *key != first)
        .for_each(|(key, _)| machine.store.lose(key));
    let only_new = next(&only_new);
    let refused = recover(&only_new, Options::default()).await;
    assert!(matches!(refused, Err(Error::Key(_))), "{refused:?}");
    let lost_keys = Options { allow_lost_keys: true, ..TAKE_OVER };
    assert_eq!(ranges(&recover(&only_new, lost_keys).await.unwrap()), [("a", 0, 6, vec![])]);
    only_new.start(&FLAGS).await.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_store_that_fails_a_third_of_all_calls_delays_a_recovery() {
    let mut machine = Machine::new();
    let writer = ahead_of_its_snapshot(&machine).await;
    machine.kill(writer).await;
    let rates =
        FaultRates { fail_before: 150, timeout_after: 150, delay: 100, ..FaultRates::default() };
    for seed in 0..10 {
        machine.store.fail_at_random(rates, seed);
        let next = next(&machine);
        let report = recover(&next, TAKE_OVER).await.unwrap();
        assert_eq!(ranges(&report), [("a", 0, 3, vec![])], "seed {seed}");
        machine.store.mend();
    }
    assert!(machine.store.faults_met() > 50);
}

/// A store as one process sees it.
#[derive(Debug)]
struct Seen {
    store: Arc<MemoryStore>,
    /// Calls that are answered until the process is killed.
    calls_left: AtomicU64,
    /// Whether the call that kills it is done.
    is_last_done: bool,
    killed: Notify,
    /// Listings that are so old that they lack `young`.
    old_listings: AtomicU32,
    young: Vec<ObjectKey>,
}

impl Seen {
    fn new(store: &Arc<MemoryStore>) -> Self {
        Self {
            store: Arc::clone(store),
            calls_left: AtomicU64::new(u64::MAX),
            is_last_done: false,
            killed: Notify::new(),
            old_listings: AtomicU32::new(0),
            young: Vec::new(),
        }
    }

    async fn answer<T>(&self, call: impl Future<Output = T>) -> T {
        if self.calls_left.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok() {
            return call.await;
        }
        if self.is_last_done {
            call.await;
        }
        self.killed.notify_one();
        std::future::pending().await
    }
}

#[async_trait]
impl ObjectStore for Seen {
    async fn put(
        &self,
        key: &ObjectKey,
        bytes: Bytes,
        condition: Condition,
    ) -> Result<Version, object_store::Error> {
        self.answer(self.store.put(key, bytes, condition)).await
    }

    async fn get(&self, key: &ObjectKey, range: Range<u64>) -> Result<Object, object_store::Error> {
        self.answer(self.store.get(key, range)).await
    }

    async fn list(
        &self,
        prefix: &str,
        after: Option<&ObjectKey>,
    ) -> Result<Listing, object_store::Error> {
        let mut listing = self.answer(self.store.list(prefix, after)).await?;
        if self.old_listings.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok() {
            listing.objects.retain(|object| !self.young.contains(&object.key));
        }
        Ok(listing)
    }

    async fn delete(&self, key: &ObjectKey) -> Result<(), object_store::Error> {
        self.answer(self.store.delete(key)).await
    }

    async fn locate(
        &self,
        key: &ObjectKey,
        range: Range<u64>,
        life: Duration,
    ) -> Result<String, object_store::Error> {
        self.answer(self.store.locate(key, range, life)).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_recovery_that_is_killed_at_any_call_of_the_store_is_run_again() {
    let mut machine = Machine::new();
    let writer = ahead_of_its_snapshot(&machine).await;
    machine.kill(writer).await;
    for is_last_done in [false, true] {
        let mut calls = 0;
        loop {
            let mut machine = next(&machine);
            let calls_left = AtomicU64::new(calls);
            let seen = Arc::new(Seen { calls_left, is_last_done, ..Seen::new(&machine.store) });
            let is_done = tokio::select! {
                biased;
                () = seen.killed.notified() => false,
                report = recover_from(&machine, Arc::clone(&seen) as _, TAKE_OVER) => report.is_ok(),
            };
            if !is_done {
                machine.disk = machine.disk.after_kill();
                let report = recover(&machine, TAKE_OVER).await.unwrap();
                assert_eq!(ranges(&report), [("a", 0, 3, vec![])], "call {calls}");
            }
            if is_done || calls % 8 == 0 {
                let mut writer = machine.start(&FLAGS).await;
                assert_eq!(writer.values("a", 0).await, values(&["0", "1", "2"]));
                writer.stop().await;
            }
            if is_done {
                break;
            }
            calls += 1;
        }
        assert!(calls > 15, "only {calls} calls");
    }
}

#[tokio::test(start_paused = true)]
async fn a_listing_that_is_old_is_asked_for_again() {
    let mut machine = Machine::new();
    let mut writer = ahead_of_its_snapshot(&machine).await;
    let id = id(&mut writer, "a").await;
    machine.kill(writer).await;
    let chunks = chunks(&machine.store, id);
    // One that the snapshot has is found by its name, however old the listings are.
    for (young, old_listings) in [(0, u32::MAX), (1, 5)] {
        let mut seen = Seen::new(&machine.store);
        (seen.young, seen.old_listings) = (vec![chunks[young].clone()], old_listings.into());
        let machine = next(&machine);
        let report = recover_from(&machine, Arc::new(seen), TAKE_OVER).await.unwrap();
        assert_eq!(ranges(&report), [("a", 0, 3, vec![])]);
        // The next round begins from the first snapshot again.
        snapshots(&machine.store)
            .iter()
            .filter(|(_, name)| name.epoch > 0)
            .for_each(|(key, _)| machine.store.lose(key));
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_recovered_outlives_a_power_cut() {
    let mut machine = Machine::new();
    let writer = ahead_of_its_snapshot(&machine).await;
    machine.kill(writer).await;
    let mut machine = next(&machine);
    recover(&machine, Options::default()).await.unwrap();
    machine.disk = machine.disk.after_power_cut(|_| false);
    let mut writer = machine.start(&FLAGS).await;
    assert_eq!(writer.values("a", 0).await, values(&["0", "1", "2"]));
    writer.stop().await;
}
