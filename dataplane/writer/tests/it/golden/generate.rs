//! Runs six small Writers on simulated machines, and saves what they have stored.
//!
//! | Writer | History |
//! | --- | --- |
//! | `single` | one replica with everything that needs no second epoch; it is killed at the end |
//! | `recovered` | a recovery from the bucket, and an accepted loss; it is stopped at the end |
//! | `replicated` | three replicas, a survivor and two new members; their power is cut at the end |
//! | `rebuilt` | a recovery from chunks alone, and a repaired chunk; it is stopped at the end |
//! | `replaced` | a recovery, a record that is handed in, and unfinished erasures; it is stopped at the end |
//! | `upgraded` | chunks and pages from before and after a raise of the feature level; it is stopped at the end |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::pb::v1::change_cursors_request::Change;
use pyramid_protocol::pb::v1::{self as pb, attach_request};
use pyramid_state::State;
use pyramid_storage::object_store::{
    Error as StoreError, StoreLayer, StoreOperation, StoreRequest,
};
use pyramid_storage::{MemoryStore, ObjectKey, ObjectStore};
use pyramid_writer::config::Config;
use pyramid_writer::log::data_dir::DataDir;
use pyramid_writer::member::{Member, MemberPhase};
use pyramid_writer::recover::Options;
use pyramid_writer::replica::wal_config;
use pyramid_writer::task::Task::{
    self, Archiver, Checkpointer, Cleaner, Compactor, KeyRotation, Shipper, StoreMonitor,
};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;

use super::coverage::{missing_kinds, stored_fields};
use super::expected::{Expected, Position, Skip, Subscription};
use super::files::{self, FENCED, GoldenWriter, PRUNED, REPLICAS, set_keys};
use super::record::request;
use crate::harness::{BINARY_SEGMENT_FLAGS, CLUSTER, Writer, subscription, wait_until};
use crate::machine::Machine;
use crate::ops::wait_for_metric;
use crate::recover::{FROM_CHUNKS, TAKE_OVER, archived, open, replacement_machine, snapshot};
use crate::replicas::{ALL_REPLICAS, Cluster};
use crate::store::names;

/// The key file. The last line is the key of the rotation.
const KEYS: &str = "\
    # These keys are public, and only for tests.\n\
    public-1 = 1111111111111111111111111111111111111111111111111111111111111111\n\
    public-2 = 2222222222222222222222222222222222222222222222222222222222222222\n";

/// A recovery window within which nothing is pruned.
const LONG_WINDOW: Duration = Duration::from_secs(3_600);

/// A recovery window with which an erasure's pass starts after a minute.
const ERASURE_WINDOW: Duration = Duration::from_secs(600);

/// A chunk age with which a change soon leads to a snapshot.
const SHORT_CHUNK_AGE: Duration = Duration::from_secs(10);

/// A Writer that has been idle for this long logs the time when it stops.
const IDLE_BEFORE_STOP: Duration = Duration::from_secs(70);

/// The sweep records its position after six listings of 1,000 objects.
const FILLER_OBJECTS: u32 = 6_500;

/// The stack of each Writer's thread. Without optimisation, the histories are large futures.
const STACK_BYTES: usize = 32 << 20;

const CHECKOUT: &str = "spiffe://td/ns/shop/sa/checkout";

#[test]
#[ignore = "it writes to the checkout; `make golden` runs it"]
fn write_golden_data() {
    let sets = files::sets_to_write(std::env::var_os("PYRAMID_REPLACE_GOLDEN").is_some());
    assert!(
        !sets.is_empty(),
        "this version and this feature level already have golden data; see \
         docs/internals/compatibility-checks.md#golden-data"
    );
    let threads = [
        spawn("single", single),
        spawn("recovered", recovered),
        spawn("replicated", replicated),
        spawn("rebuilt", rebuilt),
        spawn("replaced", replaced),
        spawn("upgraded", upgraded),
    ];
    let results = threads.map(|(name, thread)| (name, thread.join()));
    let writers = results.map(|(name, result)| {
        (
            name,
            result.unwrap_or_else(|_| panic!("the Writer `{name}` has failed; see above")),
        )
    });
    // A set must not depend on the data of an earlier one.
    let missing = missing_kinds(writers.iter().map(|(_, golden)| golden));
    assert!(
        missing.is_empty(),
        "none of the Writers has stored {missing:?}"
    );
    for set in sets {
        files::save(&set, &writers, &stored_fields());
        crate::print_stats(&format!("wrote tests/golden/{set}"));
    }
}

/// Runs a history on a thread with its name and a paused clock, so that each reports its own failure.
fn spawn<F: Future<Output = GoldenWriter> + 'static>(
    name: &'static str,
    history: fn() -> F,
) -> (&'static str, JoinHandle<GoldenWriter>) {
    let run = move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime
            .enable_all()
            .start_paused(true)
            .build()
            .unwrap()
            .block_on(history())
    };
    (
        name,
        thread::Builder::new()
            .name(name.to_owned())
            .stack_size(STACK_BYTES)
            .spawn(run)
            .unwrap(),
    )
}

/// Returns settings with which nothing is sealed or deleted unasked.
fn quiet_config(machine: &Machine) -> Config {
    let mut config = machine.dir.config(&BINARY_SEGMENT_FLAGS);
    config.chunks.recovery_window = LONG_WINDOW;
    config
}

/// Returns settings with which chunks are merged, paged and deleted within seconds.
fn busy_config(machine: &Machine) -> Config {
    let mut config = machine.dir.config(&BINARY_SEGMENT_FLAGS);
    let chunks = &mut config.chunks;
    chunks.chunk_age = Duration::from_secs(3);
    chunks.delete_wait = Duration::from_secs(4);
    chunks.recovery_window = Duration::from_secs(1);
    chunks.orphan_age = Duration::from_secs(1);
    chunks.index.merge_chunks = 3;
    chunks.index.page_chunks_max = 4;
    config
}

/// A store that copies each archive object before it is deleted.
#[derive(Debug)]
struct PrunedObjects {
    store: Arc<MemoryStore>,
    pruned: MemoryStore,
}

impl StoreLayer for PrunedObjects {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, StoreError>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, StoreError> {
        if request.operation == StoreOperation::Delete {
            for (key, bytes) in self.store.objects() {
                if key.as_str() == request.key && names().parse_archive(&key).is_some() {
                    self.pruned.tamper(&key, bytes);
                }
            }
        }
        forward().await
    }
}

async fn wait_for_state(member: &Member, what: &str, holds: impl Fn(&State) -> bool) {
    wait_until(what, async || member.view.read(|state, _| holds(state))).await;
}

fn stream<'a>(state: &'a State, name: &str) -> &'a pyramid_state::Stream {
    state.stream_by_name(&name.parse().unwrap()).unwrap()
}

async fn single() -> GoldenWriter {
    let mut machine = Machine::new(Task::ALL);
    set_keys(&machine, KEYS.trim_end().rsplit_once('\n').unwrap().0);
    let store = Arc::clone(&machine.store);
    let layer = Arc::new(PrunedObjects {
        store,
        pruned: MemoryStore::new(),
    });
    let config = busy_config(&machine);
    let (phase, phases) = watch::channel(MemberPhase::Empty);
    let mut expected = Expected::new(config.segment_bytes);
    let mut writer = machine
        .start_with(config, |environment| {
            environment.store = Arc::clone(&layer) as _;
            environment.phase = phase;
        })
        .await;
    writer.bootstrap(CLUSTER).await.unwrap();
    let MemberPhase::Serving(member) = phases.borrow().clone() else {
        panic!("not serving")
    };
    Box::pin(drain_and_end_the_window(&mut writer)).await;
    Box::pin(append_in_every_way(&mut expected, &mut writer)).await;
    Box::pin(subscribe(&mut expected, &mut writer, &member)).await;
    Box::pin(acknowledge(&mut expected, &mut writer)).await;
    Box::pin(remove_records(&mut expected, &mut writer, &member)).await;
    machine.store.report_versions();
    Box::pin(erase_records(&mut expected, &mut writer, &member)).await;
    machine.store.clear_faults();
    Box::pin(drop_erasure_rules(&mut expected, &mut writer, &member)).await;
    Box::pin(repeat_erasure(&mut expected, &mut writer, &member)).await;
    Box::pin(compact_and_rotate(
        &mut expected,
        &mut writer,
        &member,
        &machine,
    ))
    .await;
    Box::pin(clean_up(&member, &machine.store)).await;
    Box::pin(start_erasure(&mut expected, &mut writer, &member)).await;
    drop((member, phases));
    writer.stop().await;

    Box::pin(stop_with_unfinished_work(&mut expected, &mut machine)).await;
    Box::pin(crash_after_the_checkpoint(&mut expected, &mut machine)).await;
    let mut golden = GoldenWriter::new(&expected, KEYS, &machine.store);
    golden.add_objects(PRUNED, &layer.pruned);
    golden.add_disk(REPLICAS[0], &machine.disk);
    golden
}

fn cluster_id() -> Bytes {
    Bytes::copy_from_slice(&CLUSTER)
}

/// Lets the Writer store the rest of its history in the newest formats, as a new Writer does.
async fn raise_feature_level(writer: &mut Writer) {
    let level = writer.get_info().await.feature_level_max;
    let request = pb::SetFeatureLevelRequest {
        cluster_id: cluster_id(),
        level,
    };
    writer.admin.set_feature_level(request).await.unwrap();
}

async fn drain_and_end_the_window(writer: &mut Writer) {
    for drained in [true, false] {
        let request = pb::SetDrainedRequest {
            cluster_id: cluster_id(),
            drained,
        };
        writer.admin.set_drained(request).await.unwrap();
    }
    let request = pb::EndRecoveryWindowRequest {
        cluster_id: cluster_id(),
        ..Default::default()
    };
    writer.admin.end_recovery_window(request).await.unwrap();
}

async fn append_in_every_way(expected: &mut Expected, writer: &mut Writer) {
    let declaring = expected.declare(writer, "orders", |it| {
        it.chunk_bytes = 1 << 20;
        it.chunk_age_ms = 86_400_000;
        it.retention_bytes = 1 << 40;
        it.retention_ms = 30 * 86_400_000;
        it.appenders = vec![CHECKOUT.to_owned()];
        it.readers = vec![
            "spiffe://td/ns/billing/sa/*".to_owned(),
            CHECKOUT.to_owned(),
        ];
        it.managers = vec!["spiffe://td/ns/shop/sa/admin".to_owned()];
        it.erasers = vec!["spiffe://td/ns/shop/sa/privacy".to_owned()];
    });
    declaring.await;
    expected.append(writer, "orders", 3).await;
    expected.append_refused(writer, "orders").await;
    expected.append_compressed(writer, "orders").await;
    for producer in ["checkout", "checkout", "removed"] {
        expected.produce(writer, "orders", producer).await;
    }
    expected.remove_producer(writer, "orders", "removed").await;
    for producer in ["pyramid.temporary/kept", "pyramid.temporary/removed"] {
        expected.produce(writer, "orders", producer).await;
    }
    expected
        .remove_producer(writer, "orders", "pyramid.temporary/removed")
        .await;
    expected
        .move_cursors(writer, "orders", &[("relay", "1")], 1)
        .await;
    let split = [("relay", "split"), ("relay#0/2", "2"), ("relay#1/2", "3")];
    expected.move_cursors(writer, "orders", &split, 0).await;
    for name in ["manual", "removed"] {
        let name = name.into();
        let value = Some("7".into());
        let owner = Some(CHECKOUT.into());
        let set = Change::Set(pb::SetCursor { name, value, owner });
        expected.change_cursors(writer, "orders", set).await;
    }
    for change in [Change::Remove("removed".into()), Change::AllowNew(true)] {
        expected.change_cursors(writer, "orders", change).await;
    }
    expected.seal(writer, "orders").await;
    expected.declare(writer, "empty", |_| {}).await;
}

async fn subscribe(expected: &mut Expected, writer: &mut Writer, member: &Member) {
    let stream_id = expected.streams["orders"].id;
    let at = |offset| Position {
        stream_id,
        epoch: 0,
        offset,
    };
    let skip = |offset| Skip {
        stream: "orders".into(),
        at: at(offset),
        ..Skip::default()
    };
    let billing = Subscription {
        streams: vec!["orders".into()],
        push_timeout_ms: 15_000,
        service_accounts: vec!["spiffe://td/ns/billing/sa/worker".into()],
        skips: vec![
            Skip {
                reason: "malformed".into(),
                ..skip(1)
            },
            Skip {
                to_offset: 5,
                key: "customer-4".into(),
                park: true,
                ..skip(3)
            },
            Skip {
                resume_at: Some(at(6)),
                ..skip(1_000)
            },
        ],
        retry_token: "second attempt".into(),
        parking: Some(("empty".into(), 10)),
        shards: 2,
        positions: BTreeMap::from([(1, at(2))]),
        parked_records: 1,
        ..Subscription::default()
    };
    expected.subscribe(writer, "billing", billing).await;
    let audit = Subscription {
        streams: vec!["missing".into(), "orders".into()],
        starts_at_latest: true,
        paused: true,
        archived_only: true,
        exclusive: true,
        ..Subscription::default()
    };
    expected.subscribe(writer, "audit", audit).await;
    writer
        .put_subscription(subscription("deleted", 1, &["orders"]))
        .await
        .unwrap();
    writer.delete_subscription("deleted").await;

    let report = pb::StreamReport {
        stream: "orders".into(),
        shard: Some(pb::Shard { index: 1, count: 2 }),
        accepted: Some(at(2).message()),
        parked_in_a_row: 1,
        parked_records: 1,
        ..Default::default()
    };
    report_once(writer, "billing", report).await;
    wait_for_state(member, "remembering a position", |state| {
        state.has_positions("billing")
    })
    .await;
}

/// Leaves an at-least-once subscription with replayed positions, and unused ones of another stream.
async fn acknowledge(expected: &mut Expected, writer: &mut Writer) {
    let from = Position {
        stream_id: expected.streams["orders"].id,
        epoch: 0,
        offset: 2,
    };
    let mail = Subscription {
        streams: vec!["orders".into()],
        exclusive: true,
        at_least_once: true,
        parking: Some(("parked".into(), 3)),
        park_after_ms: 300_000,
        shards: 2,
        positions: BTreeMap::from([(0, from), (1, from)]),
        ..Subscription::default()
    };
    let mut earlier = mail.declaration("mail");
    earlier.streams.push("empty".into());
    writer.put_subscription(earlier).await.unwrap();
    for (stream, offset) in [("empty", 0), ("orders", 3)] {
        let start = pb::StorePositionRequest {
            subscription: "mail".into(),
            stream: stream.into(),
            next: Some(writer.position(stream, offset).await),
            ..Default::default()
        };
        writer.calls.store_position(start).await.unwrap();
    }
    let request = Some(pb::ReplayRequest {
        subscription: "mail".into(),
        stream: "orders".into(),
        from: Some(from.message()),
    });
    let replay = pb::AdminReplayRequest {
        cluster_id: cluster_id(),
        request,
    };
    writer.admin.replay(replay).await.unwrap();
    expected.subscribe(writer, "mail", mail).await;
}

/// Attaches like a pusher, sends one report, and detaches.
async fn report_once(writer: &mut Writer, name: &str, report: pb::StreamReport) {
    let (requests, receiver) = mpsc::channel(1);
    let hello = pb::AttachHello {
        subscription: name.into(),
        ..Default::default()
    };
    let message = Some(attach_request::Message::Hello(hello));
    requests.send(pb::AttachRequest { message }).await.unwrap();
    let call = writer.calls.attach(ReceiverStream::new(receiver)).await;
    let mut responses = call.unwrap().into_inner();
    responses.message().await.unwrap().expect("an assignment");
    let report = pb::AttachReport {
        streams: vec![report],
        ..Default::default()
    };
    let message = Some(attach_request::Message::Report(report));
    requests.send(pb::AttachRequest { message }).await.unwrap();
    drop(requests);
    while responses.message().await.unwrap().is_some() {}
}

/// Lets a chunk expire, closes a stream, and deletes one.
async fn remove_records(expected: &mut Expected, writer: &mut Writer, member: &Member) {
    expected
        .declare(writer, "expired", |it| it.retention_bytes = 1)
        .await;
    expected.ship(writer, "expired", 2).await;
    wait_for_state(member, "retention", |state| {
        stream(state, "expired").first.get() == 1
    })
    .await;
    expected.stream("expired").trim(1);
    expected
        .declare(writer, "expired", |it| it.retention_bytes = 0)
        .await;

    expected.declare(writer, "closed-ä", |_| {}).await;
    expected.ship(writer, "closed-ä", 1).await;
    writer.set_closed("closed-ä", true).await;
    expected.stream("closed-ä").closed = true;

    expected.create_and_delete(writer, "deleted").await;
}

/// Leaves a complete erasure, its rewritten chunk, and a later record with the erased key. The bucket
/// must report that it keeps versions.
async fn erase_records(expected: &mut Expected, writer: &mut Writer, member: &Member) {
    expected.declare(writer, "erased", |_| {}).await;
    expected.append(writer, "erased", 10).await;
    expected.seal(writer, "erased").await;
    expected.erase(writer, "erased", "customer-0", 3).await;
    wait_for_state(member, "the erasure", |state| {
        !stream(state, "erased").is_erasing()
    })
    .await;
    let erased = expected.stream("erased");
    erased.completed_erasures = 1;
    erased.erased_counts = vec![2];
    erased.erasures[0].bucket_keeps_versions = true;
    expected.ship(writer, "erased", 1).await;
}

/// Leaves the receipt of an erasure whose rules have gone with the trimmed records.
async fn drop_erasure_rules(expected: &mut Expected, writer: &mut Writer, member: &Member) {
    let name = "erased-and-trimmed";
    expected.declare(writer, name, |_| {}).await;
    expected.append(writer, name, 2).await;
    expected.seal(writer, name).await;
    expected.erase(writer, name, "customer-0", 1).await;
    expected.trim(writer, name, 2).await;
    wait_for_state(member, "the rules to be dropped", |state| {
        let stream = stream(state, name);
        !stream.needs_eraser() && stream.erasures.as_ref().unwrap().dropped_end == 2
    })
    .await;
    expected.stream(name).completed_erasures = 1;
    expected.ship(writer, name, 1).await;
}

/// Leaves two erasures of one key with the same end, which only a parking stream or a stream with an
/// outbox stores. The subscription `mail` parks in this stream.
async fn repeat_erasure(expected: &mut Expected, writer: &mut Writer, member: &Member) {
    let name = "parked";
    expected.declare(writer, name, |_| {}).await;
    expected.append(writer, name, 3).await;
    expected.seal(writer, name).await;
    for _ in 0..2 {
        expected.erase(writer, name, "customer-0", 0).await;
    }
    wait_for_state(member, "both erasures", |state| {
        !stream(state, name).is_erasing()
    })
    .await;
    expected.stream(name).completed_erasures = 2;
    expected.stream(name).repeated_key = Some("customer-0".to_owned());
    expected.ship(writer, name, 1).await;
}

/// Leaves a pass that has rewritten its chunk and waits for the recovery window. No later run of the
/// Writer has a compactor to complete it.
async fn start_erasure(expected: &mut Expected, writer: &mut Writer, member: &Member) {
    // The chunks are never merged, so that the last one hides nothing and has a location.
    expected
        .declare(writer, "erasing", |it| it.chunk_bytes = 1)
        .await;
    expected.append(writer, "erasing", 6).await;
    expected.seal(writer, "erasing").await;
    expected.erase(writer, "erasing", "customer-0", 1).await;
    wait_for_state(member, "the scan", |state| {
        let erasures = stream(state, "erasing").erasures.as_ref().unwrap();
        !erasures.scanned.is_empty()
    })
    .await;
}

/// Leaves a merged chunk, and two pages. The first is partly trimmed, and the second has chunks of
/// both key generations.
async fn compact_and_rotate(
    expected: &mut Expected,
    writer: &mut Writer,
    member: &Member,
    machine: &Machine,
) {
    expected.declare(writer, "merged", |_| {}).await;
    expected.ship(writer, "merged", 3).await;
    wait_for_state(member, "the merge", |state| {
        stream(state, "merged").chunk_count() == 1
    })
    .await;
    // With this size, no chunk is small enough to be merged.
    expected
        .declare(writer, "paged", |it| it.chunk_bytes = 1)
        .await;
    expected.ship(writer, "paged", 6).await;

    set_keys(machine, KEYS);
    let is_rotated = |state: &State| state.has_retired_keks() && state.is_rotated();
    wait_for_state(member, "the rotation", is_rotated).await;
    expected.ship(writer, "paged", 3).await;
    wait_for_state(member, "two pages", |state| {
        stream(state, "paged").pages.len() == 2
    })
    .await;
    expected.trim(writer, "paged", 1).await;
    wait_for_state(member, "trimming the first page", |state| {
        stream(state, "paged")
            .pages
            .first()
            .is_some_and(|page| page.base_offset == 1)
    })
    .await;
}

/// Makes the sweep record its position, and waits until nothing awaits deletion.
async fn clean_up(member: &Member, store: &MemoryStore) {
    let prefix = names().all_chunks_prefix();
    let fillers: Vec<ObjectKey> = (0..FILLER_OBJECTS)
        .map(|it| format!("{prefix}filler/{it}").parse().unwrap())
        .collect();
    fillers
        .iter()
        .for_each(|key| store.tamper(key, Bytes::new()));
    wait_for_state(member, "a long sweep", |state| {
        !state.swept_after().is_empty()
    })
    .await;
    fillers.iter().for_each(|key| store.lose(key));
    wait_for_state(member, "the end of the sweep", |state| {
        state.swept_after().is_empty()
    })
    .await;
    wait_for_state(member, "the deletions", |state| {
        state.all_deleting().count() == 0 && state.streams().all(|it| it.garbage.is_empty())
    })
    .await;
}

/// Leaves a checkpoint with unshipped records, garbage, a deleted stream that still has objects, and
/// an erasure that waits for the next pass.
async fn stop_with_unfinished_work(expected: &mut Expected, machine: &mut Machine) {
    machine.tasks = &[Archiver, Shipper, Checkpointer];
    let mut writer = machine.start_with(quiet_config(machine), |_| {}).await;
    expected
        .create_and_delete(&mut writer, "deleted-later")
        .await;
    expected.ship(&mut writer, "expired", 1).await;
    expected.trim(&mut writer, "expired", 2).await;
    expected
        .erase(&mut writer, "erasing", "customer-2", 3)
        .await;
    expected.ship(&mut writer, "erasing", 1).await;
    let progress = writer.info("erasing").await.erasure.unwrap();
    assert_eq!(progress.pending_count, 2);
    expected.append(&mut writer, "orders", 2).await;
    expected.append_compressed(&mut writer, "orders").await;
    sleep(IDLE_BEFORE_STOP).await;
    writer.stop().await;
}

/// Leaves entries after the checkpoint. The last ones are neither shipped nor archived.
async fn crash_after_the_checkpoint(expected: &mut Expected, machine: &mut Machine) {
    machine.tasks = &[Archiver, Shipper];
    let mut writer = machine.start_with(quiet_config(machine), |_| {}).await;
    expected.ship(&mut writer, "merged", 1).await;
    // This stream has no key object yet.
    expected.declare(&mut writer, "unshipped", |_| {}).await;
    expected
        .append_together(&mut writer, &["merged", "orders", "expired", "unshipped"])
        .await;
    expected.append_refused(&mut writer, "orders").await;
    expected.produce(&mut writer, "orders", "checkout").await;
    expected
        .move_cursors(&mut writer, "orders", &[("relay#0/2", "4")], 1)
        .await;
    expected
        .move_cursors(&mut writer, "orders", &[("relay#1/2", "5")], 0)
        .await;
    archived(&writer, &machine.store).await;

    let archived_offset = expected.streams["orders"].next_offset;
    expected.append(&mut writer, "orders", 1).await;
    expected.append_compressed(&mut writer, "orders").await;
    let orders = expected.stream("orders");
    orders.unarchived_records = orders.next_offset - archived_offset;
    assert_eq!(
        writer.info("orders").await.shipped_offset,
        orders.shipped_offset
    );
    machine.kill(writer).await;
}

async fn recovered() -> GoldenWriter {
    let lost = Machine::new(&[Archiver, Shipper]);
    set_keys(&lost, KEYS);
    let mut config = quiet_config(&lost);
    // The archive then omits the shipped records, so that a lost chunk cannot be rebuilt.
    config.chunks.archive_interval = Duration::from_secs(600);
    let mut expected = Expected::new(config.segment_bytes);
    let (mut writer, _) = lost.bootstrap_with_tenants(config).await;
    expected.declare(&mut writer, "ledger", |_| {}).await;
    expected.ship(&mut writer, "ledger", 3).await;
    expected.produce(&mut writer, "ledger", "bank").await;
    expected
        .move_cursors(&mut writer, "ledger", &[("import", "1")], 1)
        .await;
    writer.stop().await;

    let mut machine = replacement_machine(&lost);
    let epoch = Box::pin(recover(&machine, TAKE_OVER)).await;
    let mut expected = expected.after_recovery(epoch);
    machine.tasks = &[Archiver, Shipper, Cleaner, Checkpointer];
    let mut config = quiet_config(&machine);
    config.chunks.chunk_age = SHORT_CHUNK_AGE;
    let mut writer = machine.start_with(config, |_| {}).await;
    let request = pb::DiscardEpochRequest {
        cluster_id: CLUSTER.to_vec().into(),
        epoch: Some(0),
    };
    writer.admin.discard_epoch(request).await.unwrap();
    Box::pin(lose_second_record(
        &mut expected,
        &mut writer,
        &machine.store,
    ))
    .await;
    expected.produce(&mut writer, "ledger", "bank").await;
    Box::pin(stop_after_a_snapshot(expected, writer, &machine)).await
}

/// Recovers the bucket onto the machine's empty volume, and returns the new epoch.
async fn recover(machine: &Machine, options: Options) -> u64 {
    let recovery = open(machine, Arc::clone(&machine.store) as _, options)
        .await
        .unwrap();
    let wal = wal_config(&quiet_config(machine), &machine.disk);
    let mut directory = DataDir::open(Arc::new(machine.disk.clone())).unwrap();
    let report = recovery.run(&mut directory, &wal).await.unwrap();
    report.epoch
}

/// Leaves a snapshot and a later record of the stream `ledger`, and returns the Writer's files.
async fn stop_after_a_snapshot(
    mut expected: Expected,
    mut writer: Writer,
    machine: &Machine,
) -> GoldenWriter {
    expected.seal(&mut writer, "ledger").await;
    snapshot(&writer, &machine.store).await;
    expected.append(&mut writer, "ledger", 1).await;
    writer.stop().await;

    let mut golden = GoldenWriter::new(&expected, KEYS, &machine.store);
    golden.add_disk(REPLICAS[0], &machine.disk);
    golden
}

/// Loses the second chunk of the only stream, and accepts that.
async fn lose_second_record(expected: &mut Expected, writer: &mut Writer, store: &MemoryStore) {
    for (key, _) in store.objects() {
        if names()
            .parse_chunk(&key)
            .is_some_and(|name| name.base_offset.get() == 1)
        {
            store.lose(&key);
        }
    }
    writer.values("ledger", 0).await;
    wait_until("noticing the loss", async || {
        writer.info("ledger").await.lost_records == 1
    })
    .await;
    let request = pb::AcceptLossRequest {
        stream: "ledger".into(),
        stream_id: None,
        lost_records: 1,
    };
    assert_eq!(
        writer
            .calls
            .accept_loss(request)
            .await
            .unwrap()
            .into_inner()
            .lost_records,
        0
    );
    let ledger = expected.stream("ledger");
    ledger.records.remove(1);
    ledger.lost_offsets.push(1);
}

/// Starts a new Writer with three replicas, of which the first one leads.
async fn start_cluster(tasks: &'static [Task]) -> (Expected, Cluster) {
    let mut cluster = Cluster::new(tasks, &BINARY_SEGMENT_FLAGS);
    let segment_bytes = cluster.configs[0].segment_bytes;
    let expected = Expected::new(segment_bytes);
    for replica in ALL_REPLICAS {
        set_keys(&cluster.machines[replica], KEYS);
        cluster.configs[replica].chunks.recovery_window = LONG_WINDOW;
        cluster.start(replica).await;
    }
    cluster.bootstrap().await.unwrap();
    assert_eq!(cluster.leader().await, 0);
    (expected, cluster)
}

async fn replicated() -> GoldenWriter {
    let tasks = &[StoreMonitor, KeyRotation, Shipper, Archiver, Checkpointer];
    let (mut expected, mut cluster) = Box::pin(start_cluster(tasks)).await;
    let store = Arc::clone(&cluster.machines[0].store);
    expected.declare(&mut cluster[0], "events", |_| {}).await;
    expected.ship(&mut cluster[0], "events", 1).await;
    expected.produce(&mut cluster[0], "events", "sensor").await;

    // The survivor keeps this record, but cannot know whether it was acknowledged.
    let mut session = cluster[0].session().await;
    let uncertain = expected.next_records("events", 1);
    cluster.kill(1).await;
    cluster.kill(2).await;
    session
        .append(request("events", &uncertain))
        .await
        .unwrap_err();
    drop(session);
    assert_eq!(cluster.survive(0).await.error, "");
    expected.start_epoch(cluster[0].get_info().await.epoch);
    expected.push("events", uncertain, None);

    cluster.start(1).await;
    cluster.failure_of(1).await;
    let fenced = cluster.machines[1].disk.after_kill();
    assert!(
        fenced.contents("fence").is_ok(),
        "the old replica has stored no fence"
    );
    cluster
        .configs
        .iter_mut()
        .for_each(|config| config.chunks.chunk_age = SHORT_CHUNK_AGE);
    cluster.wipe(1).await;
    cluster.wipe(2).await;
    cluster.change(&[1, 2], &[]).await.unwrap();
    // The survivor hands its leadership to a new member.
    cluster.stop(0).await;
    cluster.start(0).await;
    let leader = cluster.leader().await;
    expected
        .produce(&mut cluster[leader], "events", "sensor")
        .await;
    expected.seal(&mut cluster[leader], "events").await;
    snapshot(&cluster[leader], &store).await;
    expected
        .append_compressed(&mut cluster[leader], "events")
        .await;
    archived(&cluster[leader], &store).await;

    for replica in ALL_REPLICAS {
        cluster.power_off(replica).await;
    }
    let mut golden = GoldenWriter::new(&expected, KEYS, &store);
    golden.add_disk(FENCED, &fenced);
    for (directory, machine) in REPLICAS.into_iter().zip(&cluster.machines) {
        golden.add_disk(directory, &machine.disk);
    }
    golden
}

/// Starts a new Writer whose stream `ledger` has two chunks.
async fn start_with_ledger(machine: &Machine) -> (Expected, Writer) {
    set_keys(machine, KEYS);
    let config = quiet_config(machine);
    let mut expected = Expected::new(config.segment_bytes);
    let (mut writer, _) = machine.bootstrap_with_tenants(config).await;
    expected.declare(&mut writer, "ledger", |_| {}).await;
    expected.ship(&mut writer, "ledger", 2).await;
    (expected, writer)
}

/// Stores a stream that has lost its producers, cursors and positions, and the command of a repair.
async fn rebuilt() -> GoldenWriter {
    let lost = Machine::new(&[Shipper]);
    let (expected, writer) = Box::pin(start_with_ledger(&lost)).await;
    writer.stop().await;

    let mut machine = replacement_machine(&lost);
    let options = Options {
        allow_loss: true,
        ..FROM_CHUNKS
    };
    let epoch = Box::pin(recover(&machine, options)).await;
    let mut expected = expected.after_recovery(epoch);
    machine.tasks = &[Archiver, Shipper, Cleaner, Checkpointer];
    let mut config = quiet_config(&machine);
    config.chunks.chunk_age = SHORT_CHUNK_AGE;
    let mut writer = machine.start_with(config, |_| {}).await;
    // Chunks show only the lowest feature level that they need, and no declaration.
    raise_feature_level(&mut writer).await;
    expected.declare(&mut writer, "ledger", |_| {}).await;
    expected.ship(&mut writer, "ledger", 2).await;
    repair_third_chunk(&mut writer, &machine).await;
    expected.append(&mut writer, "ledger", 1).await;
    Box::pin(stop_after_a_snapshot(expected, writer, &machine)).await
}

/// Stores a stream with both kinds of suffix, and a page that has chunks of both kinds.
async fn upgraded() -> GoldenWriter {
    let machine = Machine::new(&[Archiver, Shipper, Compactor, Checkpointer]);
    set_keys(&machine, KEYS);
    let mut config = quiet_config(&machine);
    config.chunks.chunk_age = SHORT_CHUNK_AGE;
    config.chunks.index.page_chunks_max = 4;
    let mut expected = Expected::new(config.segment_bytes);
    let first_version = Config {
        feature_level_max: 1,
        ..config.clone()
    };
    let (mut writer, _) = machine.bootstrap_with_tenants(first_version).await;
    // With this size, no chunks are merged.
    expected
        .declare(&mut writer, "ledger", |it| it.chunk_bytes = 1)
        .await;
    expected.ship(&mut writer, "ledger", 6).await;
    wait_for_metric(&writer, "index_pages_stored_total", 1.0).await;
    writer.stop().await;

    let mut writer = machine.start_with(config, |_| {}).await;
    raise_feature_level(&mut writer).await;
    expected.ship(&mut writer, "ledger", 4).await;
    wait_for_metric(&writer, "index_pages_stored_total", 1.0).await;
    expected.append(&mut writer, "ledger", 1).await;
    Box::pin(stop_after_a_snapshot(expected, writer, &machine)).await
}

/// Loses the chunk at offset 2 of the only stream, and waits until it is rebuilt from the log.
async fn repair_third_chunk(writer: &mut Writer, machine: &Machine) {
    let third_chunk = machine.store.objects().into_iter().find(|(key, _)| {
        names()
            .parse_chunk(key)
            .is_some_and(|name| name.base_offset.get() == 2)
    });
    let (key, bytes) = third_chunk.unwrap();
    machine.store.lose(&key);
    writer.values("ledger", 2).await;
    wait_for_metric(writer, "object_repairs_total", 1.0).await;
    // The earlier points of the recovery window refer to the original.
    machine.store.tamper(&key, bytes);
}

/// Stores an uncommitted archive object, an erasure whose count a repair has made unknown, a chunk
/// that a later epoch has rewritten, and a running scan.
async fn replaced() -> GoldenWriter {
    let (mut expected, mut machine) = Box::pin(recover_and_hand_in()).await;
    machine.tasks = &[Archiver, Shipper, Cleaner, Checkpointer];
    let mut config = quiet_config(&machine);
    config.chunks.chunk_age = SHORT_CHUNK_AGE;
    let mut writer = machine.start_with(config, |_| {}).await;
    expected.ship(&mut writer, "ledger", 2).await;
    expected.erase(&mut writer, "ledger", "customer-0", 1).await;
    repair_third_chunk(&mut writer, &machine).await;
    // No erasure covers this chunk, so it always has a location.
    expected.ship(&mut writer, "ledger", 1).await;
    writer.stop().await;

    Box::pin(stop_during_a_scan(&mut expected, &mut machine)).await;
    let mut golden = GoldenWriter::new(&expected, KEYS, &machine.store);
    golden.add_disk(REPLICAS[0], &machine.disk);
    golden
}

/// Recovers a Writer whose leader then returns, and hands in a record that only it has.
async fn recover_and_hand_in() -> (Expected, Machine) {
    let tasks = &[StoreMonitor, KeyRotation, Archiver];
    let (mut expected, mut cluster) = Box::pin(start_cluster(tasks)).await;
    // With this size, no chunks are merged.
    expected
        .declare(&mut cluster[0], "ledger", |it| it.chunk_bytes = 1)
        .await;
    expected.append(&mut cluster[0], "ledger", 2).await;
    archived(&cluster[0], &cluster.machines[0].store).await;

    let mut session = cluster[0].session().await;
    let mut uncommitted = expected.next_records("ledger", 1);
    uncommitted[0].text = "handed in".to_owned();
    cluster.kill(1).await;
    cluster.kill(2).await;
    session
        .append(request("ledger", &uncommitted))
        .await
        .unwrap_err();
    drop(session);
    cluster.power_off(0).await;
    expected.stream("ledger").handed_in = uncommitted;

    let machine = replacement_machine(&cluster.machines[0]);
    let epoch = Box::pin(recover(&machine, TAKE_OVER)).await;
    cluster.start(0).await;
    cluster.failure_of(0).await;
    (expected.after_recovery(epoch), machine)
}

/// Leaves a scanned pass, and a second one that waits for a chunk, because no shipper runs.
async fn stop_during_a_scan(expected: &mut Expected, machine: &mut Machine) {
    machine.tasks = &[Archiver, Compactor, Checkpointer];
    let mut config = quiet_config(machine);
    config.chunks.recovery_window = ERASURE_WINDOW;
    let (phase, phases) = watch::channel(MemberPhase::Empty);
    let mut writer = machine.start_with(config, |it| it.phase = phase).await;
    wait_until("serving", async || {
        matches!(*phases.borrow(), MemberPhase::Serving(_))
    })
    .await;
    let MemberPhase::Serving(member) = phases.borrow().clone() else {
        panic!("not serving")
    };
    wait_for_state(&member, "the first scan", |state| {
        let erasures = stream(state, "ledger").erasures.as_ref().unwrap();
        !erasures.scanned.is_empty()
    })
    .await;
    let offset = expected.streams["ledger"].next_offset;
    expected.append(&mut writer, "ledger", 1).await;
    expected.erase(&mut writer, "ledger", "", offset).await;
    wait_for_state(&member, "the second scan", |state| {
        let erasures = stream(state, "ledger").erasures.as_ref().unwrap();
        erasures.scan.is_some()
    })
    .await;
    drop((member, phases));
    writer.stop().await;
}
