//! Tests of `Erase`, and of what readers get before any chunk is rewritten.

use std::time::Duration;

use futures::future::join_all;
use pyramid_protocol::limits::{
    ERASURE_REASON_BYTES_MAX, ERASURE_SELECTORS_MAX, ERASURES_PER_PAGE_MAX, KEY_BYTES_MAX,
};
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason, Refusal};
use pyramid_protocol::{Records, StoredBatch};
use pyramid_storage::chunk::READABLE_VERSIONS;
use pyramid_storage::object_store::FaultRates;
use pyramid_writer::task::Task::{self, Archiver, KeyRotation, Shipper, StoreMonitor};
use tokio::time::sleep;

use crate::authorization::{TENANT_A, permissions};
use crate::compression::compressed;
use crate::conditions::{conditional, wait_for};
use crate::cursors::{client, step};
use crate::harness::{CLUSTER, Writer, eventually, kind_of, offsets, read, refusal};
use crate::machine::Machine;
use crate::replicas::{Cluster, other_replicas};
use crate::store::STORE_DOWN;

pub(crate) const TASKS: &[Task] = &[StoreMonitor, KeyRotation, Shipper, Archiver];

/// Returns an append to the stream `a` with one compressible record for each key.
pub(crate) fn keyed(keys: &[&str]) -> pb::AppendRequest {
    let record = |key: &&str| pb::Record {
        key: (*key).to_owned().into(),
        value: format!("{key:.<4000}").into(),
        ..pb::Record::default()
    };
    let records: Vec<_> = keys.iter().map(record).collect();
    Records::encode(&records).unwrap().request("a")
}

async fn write(writer: &mut Writer, request: pb::AppendRequest) -> (u64, u64) {
    offsets(writer.session().await.append(request).await)
}

/// Returns a request for these keys, up to the present end of the stream `a`.
async fn request(writer: &Writer, keys: &[&str]) -> pb::EraseRequest {
    let end = writer.info("a").await.next_offset;
    pb::EraseRequest {
        stream: "a".into(),
        end: Some(writer.position("a", end).await),
        keys: keys.iter().map(|key| (*key).to_owned().into()).collect(),
        ranges: Vec::new(),
        reason: "ticket 14".into(),
        includes_deletion_events: false,
    }
}

fn range(base_offset: u64, next_offset: u64) -> pb::OffsetRange {
    pb::OffsetRange {
        base_offset,
        next_offset,
    }
}

async fn erase(writer: &Writer, request: pb::EraseRequest) -> Result<u64, Refusal> {
    let response = writer.calls.clone().erase(request).await;
    response.map(|it| it.into_inner().id).map_err(refusal)
}

/// Erases these keys in the stream `a`, and returns the id of the erasure.
pub(crate) async fn erase_keys(writer: &Writer, keys: &[&str]) -> u64 {
    erase(writer, request(writer, keys).await).await.unwrap()
}

/// Returns the key of each record in an item, `-` for an erased one, or `chunk` for a location.
fn describe(item: Item) -> Vec<String> {
    let batches = match item {
        Item::Batches(sent) => sent.batches,
        Item::Chunk(_) => return vec!["chunk".to_owned()],
        Item::Refused(refusal) => return vec![format!("{:?}", refusal.reason())],
        Item::Start(_) | Item::CaughtUp(_) | Item::ContinueAt(_) => Vec::new(),
    };
    let mut keys = Vec::new();
    for bytes in batches {
        let batch = StoredBatch::decode(bytes).unwrap().to_plain().unwrap();
        batch.verify().unwrap();
        for (_, record) in batch.iter().map(Result::unwrap) {
            keys.push(if record == pb::Record::placeholder() {
                "-".to_owned()
            } else {
                String::from_utf8(record.key.into()).unwrap()
            });
        }
    }
    keys
}

/// Reads like a client that accepts frames and locations.
async fn read_from(writer: &mut Writer, from: u64) -> String {
    let request = pb::ReadRequest {
        accept_compressed: true,
        chunk_versions: READABLE_VERSIONS.to_vec(),
        ..read("a", from)
    };
    let items = writer.read(request).await.into_iter();
    items.flat_map(describe).collect::<Vec<_>>().join(" ")
}

#[tokio::test(start_paused = true)]
async fn no_source_returns_an_erased_record() {
    let (mut machine, mut writer) = Machine::with_stream_a(TASKS, &[]).await;
    write(&mut writer, keyed(&["x", "y"])).await;
    writer.seal("a").await;
    write(&mut writer, compressed(keyed(&["y", "x", "y", "y", "y"]))).await;
    write(&mut writer, keyed(&["x"])).await;
    assert_eq!(read_from(&mut writer, 0).await, "chunk y x y y y x");
    assert_eq!(writer.info("a").await.erasure, None);
    let first = request(&writer, &["x"]).await;
    let id = erase(&writer, first.clone()).await.unwrap();
    write(&mut writer, keyed(&["x"])).await;
    assert_eq!(erase(&writer, first).await, Ok(id));
    assert_eq!(writer.info("a").await.erasure.unwrap().pending_count, 1);
    let expected = "- y y - y y y - x";
    for from in 0..9_usize {
        assert_eq!(
            read_from(&mut writer, from as u64).await,
            &expected[2 * from..]
        );
    }
    machine.kill(writer).await;
    let mut writer = machine.start(&[]).await;
    assert_eq!(read_from(&mut writer, 0).await, expected);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn chunk_with_a_trimmed_or_erased_record_has_no_location() {
    let (_machine, mut writer) = Machine::with_stream_a(TASKS, &[]).await;
    for _ in 0..4 {
        write(&mut writer, keyed(&["x", "y"])).await;
        writer.seal("a").await;
    }
    writer.trim("a", 1).await.unwrap();
    assert_eq!(read_from(&mut writer, 1).await, "y chunk chunk chunk");
    writer.set_closed("a", true).await;
    let mut by_offset = request(&writer, &[]).await;
    by_offset.ranges = vec![range(0, 1), range(4, 5)];
    erase(&writer, by_offset).await.unwrap();
    assert_eq!(read_from(&mut writer, 1).await, "y chunk - y chunk");
    assert_eq!(read_from(&mut writer, 5).await, "y chunk");
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn open_chunk_follows_a_later_erasure_and_trim() {
    // The chunk is larger than the buffers of a connection.
    let flags = ["--chunk-bytes", "67108864"];
    let (_machine, mut writer) = Machine::with_stream_a(TASKS, &flags).await;
    let batch = compressed(keyed(&["x"; 100]));
    for _ in 0..30 {
        write(&mut writer, batch.clone()).await;
    }
    write(&mut writer, keyed(&["y"])).await;
    assert_eq!(writer.seal("a").await.chunk_count, 1);
    for expected in ["-", "Trimmed"] {
        let mut responses = writer.calls.read(read("a", 0)).await.unwrap().into_inner();
        sleep(Duration::from_secs(1)).await;
        if expected == "-" {
            erase_keys(&writer, &["y"]).await;
        } else {
            writer.trim("a", 3000).await.unwrap();
        }
        let mut keys = Vec::new();
        while let Some(response) = responses.message().await.unwrap() {
            keys.extend(describe(response.item.unwrap()));
        }
        keys.dedup();
        assert_eq!(keys, ["x", expected]);
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn request_is_checked_at_its_limits() {
    use Reason::{AheadOfStream, EpochUnknown, Invalid, StreamRecreated};
    type Case = (fn(&mut pb::EraseRequest), Option<Reason>);

    let (_machine, mut writer) = Machine::with_stream_a(TASKS, &[]).await;
    write(&mut writer, keyed(&["x", "y"])).await;
    let valid = request(&writer, &["x"]).await;
    let cases: &[Case] = &[
        (|it| it.end = None, Some(Invalid)),
        (
            |it| it.end.as_mut().unwrap().offset += 1,
            Some(AheadOfStream),
        ),
        (|it| it.end.as_mut().unwrap().epoch += 1, Some(EpochUnknown)),
        (
            |it| it.end.as_mut().unwrap().stream_id += 1,
            Some(StreamRecreated),
        ),
        (|it| it.keys.clear(), Some(Invalid)),
        (|it| it.keys.push("".into()), Some(Invalid)),
        (|it| it.keys.push("k".repeat(KEY_BYTES_MAX).into()), None),
        (
            |it| it.keys.push("k".repeat(KEY_BYTES_MAX + 1).into()),
            Some(Invalid),
        ),
        (
            |it| it.ranges = vec![range(1, 2); ERASURE_SELECTORS_MAX - 1],
            None,
        ),
        (
            |it| it.ranges = vec![range(1, 2); ERASURE_SELECTORS_MAX],
            Some(Invalid),
        ),
        (|it| it.ranges.push(range(1, 1)), Some(Invalid)),
        (|it| it.ranges.push(range(1, 3)), Some(Invalid)),
        (|it| it.reason = "r".repeat(ERASURE_REASON_BYTES_MAX), None),
        (
            |it| it.reason = "r".repeat(ERASURE_REASON_BYTES_MAX + 1),
            Some(Invalid),
        ),
        (|it| it.reason.push('\n'), Some(Invalid)),
        (|it| it.keys.push("ick".into()), None),
        (|it| it.keys.push("icke".into()), Some(Invalid)),
    ];
    for (number, (change, expected)) in cases.iter().enumerate() {
        let mut changed = valid.clone();
        change(&mut changed);
        let refused = erase(&writer, changed).await.err();
        assert_eq!(refused.map(|it| it.reason()), *expected, "case {number}");
    }
    let drain = pb::SetDrainedRequest {
        cluster_id: CLUSTER.to_vec().into(),
        drained: true,
    };
    writer.admin.set_drained(drain).await.unwrap();
    assert!(
        erase(&writer, valid)
            .await
            .unwrap_err()
            .message
            .contains("drained")
    );
    assert_eq!(writer.info("a").await.erasure.unwrap().pending_count, 4);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn erasure_is_acknowledged_only_once_it_is_archived() {
    let (machine, mut writer) = Machine::with_stream_a(TASKS, &[]).await;
    write(&mut writer, keyed(&["x", "y"])).await;
    let request = request(&writer, &["x"]).await;
    machine.store.fail_at_random(STORE_DOWN, 1);
    for _ in 0..2 {
        let refused = erase(&writer, request.clone()).await.unwrap_err();
        assert_eq!(
            kind_of(&refused),
            (Reason::Unavailable, Effect::Unknown, true)
        );
    }
    assert_eq!(read_from(&mut writer, 0).await, "- y");
    machine.store.fail_at_random(FaultRates::default(), 1);
    eventually("the archive", async || {
        erase(&writer, request.clone()).await.ok()
    })
    .await;
    assert_eq!(writer.info("a").await.erasure.unwrap().pending_count, 1);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn many_erasures_share_uploads_and_are_all_listed() {
    let machine = Machine::new(TASKS);
    let (mut writer, tenants) = machine
        .bootstrap_with_tenants(machine.dir.config(&[]))
        .await;
    writer.put_stream("a").await;
    write(&mut writer, keyed(&["x"])).await;
    let mut ids = vec![erase_keys(&writer, &["x"]).await];
    let before = machine.store.objects().len();
    let erase_later = async |number: u64| {
        sleep(Duration::from_millis(10 * number)).await;
        erase_keys(&writer, &[&number.to_string()]).await
    };
    ids.extend(join_all((0..ERASURES_PER_PAGE_MAX as u64).map(erase_later)).await);
    ids.sort_unstable();
    // The requests span 26 ticks of the archiver, but at most 7 slots.
    assert!(machine.store.objects().len() <= before + 14);
    let listed = client(&tenants).list_erasures("a").await.unwrap();
    assert_eq!(listed.iter().map(|it| it.id).collect::<Vec<_>>(), ids);
    assert_eq!(listed[0].end, Some(writer.position("a", 1).await));
    assert_eq!(
        (&*listed[0].reason, listed[0].completed_time_ms),
        ("ticket 14", None)
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_an_eraser_erases_and_lists() {
    let machine = Machine::new(TASKS);
    let (mut writer, tenants) = machine
        .bootstrap_with_tenants(machine.dir.config(&[]))
        .await;
    let mut calls = tenants.tenant(TENANT_A).calls;
    for (granted, expected) in [
        (
            permissions(&[TENANT_A], &[TENANT_A], &[TENANT_A]),
            Some(Reason::Denied),
        ),
        (
            pb::StreamPermissions {
                erasers: vec![TENANT_A.into()],
                ..Default::default()
            },
            None,
        ),
    ] {
        writer.put_permissions("a", granted).await;
        write(&mut writer, keyed(&["x"])).await;
        let list = pb::ListErasuresRequest {
            stream: "a".into(),
            after_id: 0,
        };
        let erased = calls.erase(request(&writer, &["x"]).await).await;
        let end = request(&writer, &[]).await.end;
        let check = |keys| pb::CheckErasureRequest {
            stream: "a".into(),
            end,
            keys,
            after: String::new(),
        };
        let checked = calls.check_erasure(check(Vec::new())).await.err();
        for status in [erased.err(), checked, calls.list_erasures(list).await.err()] {
            assert_eq!(status.map(|it| refusal(it).reason()), expected);
        }
        // Only an eraser that may also read learns which keys were erased.
        let status = calls.check_erasure(check(vec!["x".into()])).await;
        assert_eq!(refusal(status.unwrap_err()).reason(), Reason::Denied);
        // An outbox asks with the permissions to append and to read.
        let of_outbox = pb::CheckErasureRequest {
            after: "0:0".into(),
            ..check(vec!["x".into()])
        };
        let status = calls.check_erasure(of_outbox).await.err();
        let denial = expected.is_none().then_some(Reason::Denied);
        assert_eq!(status.map(|it| refusal(it).reason()), denial);
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn erasure_hides_no_conflict_even_after_a_failover() {
    let mut cluster = Cluster::with_stream_a(TASKS, &[]).await;
    let old = cluster.leader().await;
    let start = cluster[old].position("a", 0).await;
    write(&mut cluster[old], keyed(&["x"])).await;
    erase_keys(&cluster[old], &["x"]).await;
    let check = async |writer: &mut Writer| {
        let response = writer
            .session()
            .await
            .append(conditional(&["x"], start))
            .await;
        assert_eq!(wait_for(response).offset, 1);
        assert_eq!(read_from(writer, 0).await, "-");
    };
    check(&mut cluster[old]).await;
    cluster.network.isolate(old);
    let new = cluster.leader_among(&other_replicas(old)).await;
    check(&mut cluster[new]).await;
}

#[tokio::test(start_paused = true)]
async fn deletion_event_stays_until_it_is_erased_too() {
    let (_machine, mut writer) = Machine::with_stream_a(TASKS, &[]).await;
    let record = |value: &'static str, header: &str| pb::Record {
        key: "ann".into(),
        value: value.into(),
        headers: vec![pb::Header {
            name: header.into(),
            value: "x".into(),
        }],
        erased: false,
    };
    let records = [
        record("tea", "outbox-mark"),
        record("", "email"),
        record("", "outbox-mark"),
    ];
    let records = Records::encode(&records).unwrap();
    write(&mut writer, records.request("a")).await;
    for (includes_deletion_events, expected) in [(false, "- - ann"), (true, "- - -")] {
        let request = pb::EraseRequest {
            includes_deletion_events,
            ..request(&writer, &["ann"]).await
        };
        erase(&writer, request).await.unwrap();
        assert_eq!(read_from(&mut writer, 0).await, expected);
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn producer_and_cursor_do_not_write_an_erased_record_again() {
    let (_machine, mut writer) = Machine::with_stream_a(TASKS, &[]).await;
    let pb::InitProducerResponse { id, instance, .. } =
        writer.init_producer("a", "p", None).await.unwrap();
    let produced = pb::AppendRequest {
        producer: Some(pb::Producer {
            id,
            instance,
            sequence: 0,
        }),
        ..keyed(&["x"])
    };
    write(&mut writer, produced.clone()).await;
    write(&mut writer, step("", "1", "row")).await;
    let mut both = request(&writer, &[]).await;
    both.ranges.push(range(0, 2));
    erase(&writer, both).await.unwrap();
    assert_eq!(write(&mut writer, produced).await, (0, 1));
    let repeated = writer.session().await.append(step("", "1", "row")).await;
    assert_eq!(repeated.unwrap_err().reason(), Reason::WrongCursor);
    assert_eq!(read_from(&mut writer, 0).await, "- -");
    writer.stop().await;
}
