//! Tests of appends that require their keys to be unchanged since a position.

use std::time::Duration;

use pyramid_protocol::Records;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason, Refusal};
use pyramid_writer::task::Task::{KeyRotation, StoreMonitor};
use tokio::time::sleep;

use crate::authorization::{TENANT_A, permissions};
use crate::harness::{Session, Writer, kind_of, offsets, refusal_kind};
use crate::machine::Machine;
use crate::ops::wait_for_metric;
use crate::replicas::{Cluster, node_id, other_replicas};

/// The time that a sync takes while a test keeps appends in flight.
const SYNC_TIME: Duration = Duration::from_millis(20);

/// Returns an append to the stream `a` with one record for each key.
fn keyed(keys: &[impl AsRef<str>]) -> pb::AppendRequest {
    let keys = keys.iter().map(|key| key.as_ref().to_owned().into());
    let records: Vec<_> = keys
        .map(|key| pb::Record {
            key,
            ..pb::Record::default()
        })
        .collect();
    Records::encode(&records).unwrap().request("a")
}

pub(crate) fn conditional(keys: &[impl AsRef<str>], since: pb::Position) -> pb::AppendRequest {
    pb::AppendRequest {
        unchanged_since: Some(since),
        ..keyed(keys)
    }
}

/// Returns a function from offsets to positions in the stream `a`.
async fn positions(writer: &Writer) -> impl Fn(u64) -> pb::Position + use<> {
    let pb::StreamInfo {
        stream_id, epoch, ..
    } = writer.info("a").await;
    move |offset| pb::Position {
        stream_id,
        epoch,
        offset,
    }
}

/// Appends in a new session, because a refusal ends the appends of its session.
async fn send(writer: &mut Writer, request: pb::AppendRequest) -> Result<pb::Appended, Refusal> {
    writer.session().await.append(request).await
}

#[track_caller]
pub(crate) fn wait_for(response: Result<pb::Appended, Refusal>) -> pb::Position {
    let refusal = response.unwrap_err();
    assert_eq!(
        kind_of(&refusal),
        (Reason::KeyChanged, Effect::NoEffect, false),
        "{refusal:?}"
    );
    let Some(Detail::WaitFor(position)) = refusal.detail else {
        panic!("no wait_for")
    };
    position
}

#[tokio::test(start_paused = true)]
async fn only_a_later_record_with_one_of_the_keys_refuses() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let at = positions(&writer).await;
    assert_eq!(
        offsets(send(&mut writer, conditional(&["x"], at(0))).await),
        (0, 1)
    );
    assert_eq!(
        offsets(send(&mut writer, keyed(&["y", "", "other"])).await),
        (1, 4)
    );
    assert_eq!(
        offsets(send(&mut writer, conditional(&["z"], at(0))).await),
        (4, 5)
    );
    assert_eq!(
        wait_for(send(&mut writer, conditional(&["x"], at(0))).await),
        at(1)
    );
    assert_eq!(
        wait_for(send(&mut writer, conditional(&["x", "y"], at(1))).await),
        at(2)
    );
    assert_eq!(
        offsets(send(&mut writer, conditional(&["x", "y"], at(2))).await),
        (5, 7)
    );
    wait_for_metric(
        &writer,
        "key_condition_checks_total{result=\"passed\"}",
        3.0,
    )
    .await;
    wait_for_metric(
        &writer,
        "key_condition_checks_total{result=\"changed\"}",
        2.0,
    )
    .await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn condition_has_16_keys_and_excludes_other_conditions() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let at = positions(&writer).await;
    let keys = |count: u32| {
        (0..32)
            .map(|it| (it % count).to_string())
            .collect::<Vec<_>>()
    };
    let valid = || conditional(&keys(16), at(0));
    let producer = Some(pb::Producer {
        id: 1,
        instance: 1,
        sequence: 0,
    });
    let cursor = pb::CursorUpdate {
        name: "c".into(),
        next: "1".into(),
        ..Default::default()
    };
    for invalid in [
        conditional(&keys(17), at(0)),
        conditional(&["x", ""], at(0)),
        conditional(&["x"], pb::Position::default()),
        pb::AppendRequest {
            expected_next: Some(at(0)),
            ..valid()
        },
        pb::AppendRequest {
            producer,
            ..valid()
        },
        pb::AppendRequest {
            cursor: Some(cursor),
            ..valid()
        },
    ] {
        let refused = refusal_kind(send(&mut writer, invalid).await);
        assert_eq!(refused, (Reason::Invalid, Effect::NoEffect, false));
    }
    assert_eq!(offsets(send(&mut writer, valid()).await), (0, 32));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn position_outside_of_the_stream_is_refused() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let in_deleted = positions(&writer).await;
    writer.delete_stream("a").await;
    let stream_id = writer.put_stream("a").await.stream_id;
    let at = positions(&writer).await;
    for (since, reason, detail) in [
        (
            in_deleted(0),
            Reason::StreamRecreated,
            Some(Detail::NewStreamId(stream_id)),
        ),
        (
            pb::Position { epoch: 1, ..at(0) },
            Reason::EpochUnknown,
            None,
        ),
        (at(1), Reason::AheadOfStream, Some(Detail::NextOffset(0))),
    ] {
        let refusal = send(&mut writer, conditional(&["x"], since))
            .await
            .unwrap_err();
        assert_eq!((refusal.reason(), refusal.detail), (reason, detail));
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn append_in_flight_conflicts_only_if_it_is_written() {
    let (machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let at = positions(&writer).await;
    send(&mut writer, conditional(&["first"], at(0)))
        .await
        .unwrap();
    machine.disk.set_sync_time(SYNC_TIME);
    // Only a large entry is followed by another one during its sync.
    let large = pb::Record {
        key: "x".into(),
        value: vec![0; 70_000].into(),
        ..pb::Record::default()
    };
    let mut sessions = Vec::new();
    for request in [
        pb::AppendRequest {
            expected_next: Some(at(99)),
            ..Records::encode(&[large]).unwrap().request("a")
        },
        conditional(&["x"], at(0)),
        conditional(&["x"], at(0)),
        conditional(&["y"], at(0)),
    ] {
        let mut session = writer.session().await;
        session.send(request).await;
        sessions.push(session);
        // The clock is paused, so this ends when the appender has seen the append.
        sleep(Duration::from_millis(1)).await;
    }
    sessions[2].send(keyed(&["z"])).await;
    assert_eq!(sessions[0].refusal().await.0, Reason::WrongOffset);
    assert_eq!(
        offsets(sessions[3].response().await),
        (1, 2),
        "another key does not wait"
    );
    assert_eq!(offsets(sessions[1].response().await), (2, 3));
    assert_eq!(wait_for(sessions[2].response().await), at(3));
    assert_eq!(sessions[2].refusal().await.0, Reason::SessionBroken);
    drop(sessions);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn client_that_stays_far_behind_passes_after_a_restart() {
    let (machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let at = positions(&writer).await;
    send(&mut writer, conditional(&["x"], at(0))).await.unwrap();
    writer.stop().await;
    let mut writer = machine.start(&[]).await;
    assert_eq!(
        wait_for(send(&mut writer, conditional(&["x"], at(0))).await),
        at(1)
    );
    for append in 0..2 {
        let keys: Vec<_> = (0..4_096)
            .map(|record| format!("{append}-{record}"))
            .collect();
        send(&mut writer, keyed(&keys)).await.unwrap();
    }
    assert_eq!(
        wait_for(send(&mut writer, conditional(&["y"], at(1))).await),
        at(4_097)
    );
    assert_eq!(
        offsets(send(&mut writer, conditional(&["x"], at(1))).await),
        (8_193, 8_194)
    );
    wait_for_metric(
        &writer,
        "key_condition_checks_total{result=\"unknown\"}",
        2.0,
    )
    .await;
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn change_under_another_leader_is_not_missed() {
    let mut cluster = Cluster::with_stream_a(&[StoreMonitor, KeyRotation], &[]).await;
    let old = cluster.leader().await;
    let at = positions(&cluster[old]).await;
    send(&mut cluster[old], conditional(&["x"], at(0)))
        .await
        .unwrap();
    let mut session = cluster[old].session().await;
    cluster.network.isolate(old);
    // The isolated leader cannot know what the client must wait for.
    let refused = refusal_kind(session.append(conditional(&["x"], at(0))).await);
    assert_eq!(refused, (Reason::NotLeader, Effect::NoEffect, true));

    let new = cluster.leader_among(&other_replicas(old)).await;
    assert_eq!(
        wait_for(send(&mut cluster[new], conditional(&["x"], at(0))).await),
        at(1)
    );
    assert_eq!(
        offsets(send(&mut cluster[new], conditional(&["x"], at(1))).await),
        (1, 2)
    );

    cluster.network.heal();
    cluster.wait_until_caught_up(old).await;
    let new = cluster.leader().await;
    cluster.transfer(new, node_id(old)).await.unwrap();
    cluster.leader_among(&[old]).await;
    assert_eq!(
        wait_for(send(&mut cluster[old], conditional(&["x"], at(1))).await),
        at(2)
    );
}

/// This test covers attack A9 of `docs/internals/security.md`: an appender cannot test guesses of
/// keys, even in a session that it has opened as a reader.
#[tokio::test(start_paused = true)]
async fn condition_needs_the_read_permission() {
    let machine = Machine::new(&[]);
    let (mut writer, tenants) = machine
        .bootstrap_with_tenants(machine.dir.config(&[]))
        .await;
    writer
        .put_permissions("a", permissions(&[TENANT_A], &[TENANT_A], &[]))
        .await;
    let at = positions(&writer).await;
    let mut tenant = tenants.tenant(TENANT_A);
    let mut session = Session::open(&mut tenant.calls).await;
    session
        .append(conditional(&["present"], at(0)))
        .await
        .unwrap();

    writer
        .put_permissions("a", permissions(&[TENANT_A], &[], &[]))
        .await;
    let text = format!(
        "{TENANT_A} lacks the read permission on stream \"a\", which a condition on keys needs; \
         add it to the readers. On Kubernetes, a new list \
         replaces the default, so start it with {{serviceAccount: \"*\"}}"
    );
    for guess in ["present", "absent"] {
        let refused = session.append(conditional(&[guess], at(0))).await;
        let missing = Detail::MissingPermission(Box::new(pb::MissingPermission {
            identity: TENANT_A.to_owned(),
            permission: "read".to_owned(),
        }));
        let expected = Refusal::new(Reason::Denied, text.clone()).with_detail(missing);
        assert_eq!(refused, Err(expected));
        session = Session::open(&mut tenant.calls).await;
    }
    assert_eq!(offsets(session.append(keyed(&["plain"])).await), (1, 2));
    writer.stop().await;
}
