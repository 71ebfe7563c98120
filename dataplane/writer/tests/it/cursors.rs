//! Tests of cursors through the API: appends that check and move them, and the calls of managers.

use futures::future::{join, join_all};
use pyramid_client::append::Options;
use pyramid_client::{AppendSession, Client, connection};
use pyramid_protocol::limits::{CURSOR_OTHERS_MAX, CURSORS_PER_PAGE_MAX, CURSORS_PER_STREAM_MAX};
use pyramid_protocol::pb::v1::change_cursors_request::Change;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason, Refusal};
use pyramid_writer::task::Task::Checkpointer;

use crate::authorization::{TENANT_A, TENANT_B, permissions};
use crate::harness::{
    CLUSTER, Session, Tenant, TenantConnector, Writer, append, offsets, refusal, refusal_kind,
};
use crate::machine::Machine;
use crate::replicas::{BASE_TASKS, Cluster, other_replicas};

/// Returns an append without records to the stream `a`.
fn update(name: &str, base: &str, next: &str) -> pb::AppendRequest {
    let name = name.into();
    let base = base.into();
    let next = next.into();
    let cursor = Some(pb::CursorUpdate {
        name,
        base,
        next,
        ..Default::default()
    });
    pb::AppendRequest {
        stream: "a".into(),
        cursor,
        ..Default::default()
    }
}

/// Returns an append of one record that moves the cursor `c`.
pub(crate) fn step(base: &str, next: &str, value: &str) -> pb::AppendRequest {
    pb::AppendRequest {
        cursor: update("c", base, next).cursor,
        ..append("a", &[value])
    }
}

/// Returns an append that moves a cursor, and stores those of `count` shards.
fn split(name: &str, base: &str, count: usize) -> pb::AppendRequest {
    let mut request = update(name, base, "marker");
    let others = (0..count).map(|index| (format!("{name}#{index}/{count}"), "1".to_owned()));
    request.cursor.as_mut().unwrap().others = others.collect();
    request
}

fn change(change: Change) -> pb::ChangeCursorsRequest {
    pb::ChangeCursorsRequest {
        stream: "a".into(),
        change: Some(change),
    }
}

fn set(name: &str, value: Option<&str>, owner: Option<&str>) -> pb::ChangeCursorsRequest {
    let name = name.into();
    let value = value.map(Into::into);
    let owner = owner.map(Into::into);
    change(Change::Set(pb::SetCursor { name, value, owner }))
}

fn listing() -> pb::ListCursorsRequest {
    pb::ListCursorsRequest {
        stream: "a".into(),
        after: String::new(),
    }
}

/// Sends an append in a new session.
async fn send(writer: &Writer, request: pb::AppendRequest) -> Result<pb::Appended, Refusal> {
    Session::open(&mut writer.calls.clone())
        .await
        .append(request)
        .await
}

/// Returns the value that a `WRONG_CURSOR` refusal reports.
fn stored_value(response: Result<pb::Appended, Refusal>) -> String {
    assert_eq!(
        refusal_kind(response.clone()),
        (Reason::WrongCursor, Effect::NoEffect, false)
    );
    let Some(Detail::CursorValue(value)) = response.unwrap_err().detail else {
        panic!("no value")
    };
    value
}

pub(crate) fn client(tenants: &TenantConnector) -> Client {
    let options = connection::Options::tcp(vec!["in-memory:1".to_owned()]);
    Client::new(connection::Options {
        connect: tenants.writer_connector(),
        ..options
    })
    .unwrap()
}

#[tokio::test(start_paused = true)]
async fn racing_appenders_write_each_input_once() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let relay = async || {
        let mut base = String::new();
        let mut conflicts = 0;
        while base != "10" {
            let next = (base.parse::<u32>().unwrap_or(0) + 1).to_string();
            let response = send(&writer, step(&base, &next, &next)).await;
            conflicts += u32::from(response.is_err());
            base = if response.is_ok() {
                next
            } else {
                stored_value(response)
            };
        }
        conflicts
    };
    let (first, second) = join(Box::pin(relay()), Box::pin(relay())).await;
    assert!(first + second > 0);
    let expected: Vec<_> = (0..10_u64)
        .map(|offset| (offset, (offset + 1).to_string()))
        .collect();
    assert_eq!(writer.values("a", 0).await, expected);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn check_writes_nothing() {
    let (_machine, writer) = Machine::with_stream_a(&[], &[]).await;
    send(&writer, step("", "1", "x")).await.unwrap();
    let applied_index = writer.get_info().await.applied_index;
    assert_eq!(offsets(send(&writer, update("c", "1", "1")).await), (1, 1));
    assert_eq!(
        offsets(send(&writer, update("other", "", "")).await),
        (1, 1)
    );
    assert_eq!(stored_value(send(&writer, update("c", "", "")).await), "1");
    assert_eq!(
        stored_value(send(&writer, update("other", "1", "1")).await),
        ""
    );
    assert_eq!(writer.get_info().await.applied_index, applied_index);
    assert_eq!(writer.info("a").await.cursor_count, 1);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn session_keeps_its_order_and_ends_at_a_conflict() {
    for conflict in [update("c", "1", "1"), step("1", "3", "no")] {
        let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
        let mut session = writer.session().await;
        let passing = [
            (append("a", &["x"]), (0, 1)),
            (update("c", "", ""), (1, 1)),
            (update("c", "", "1"), (1, 1)),
            (step("1", "2", "y"), (1, 2)),
            (update("c", "2", "2"), (2, 2)),
        ];
        let requests = passing.iter().map(|(request, _)| request.clone());
        for request in requests.chain([conflict, append("a", &["no"])]) {
            session.send(request).await;
        }
        for (_, expected) in passing {
            assert_eq!(offsets(session.response().await), expected);
        }
        assert_eq!(stored_value(session.response().await), "2");
        assert_eq!(session.refusal().await.0, Reason::SessionBroken);
        assert_eq!(writer.info("a").await.next_offset, 2);
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn malformed_cursor_appends_are_invalid() {
    let (_machine, writer) = Machine::with_stream_a(&[], &[]).await;
    let expected_next = Some(writer.position("a", 0).await);
    let producer = Some(pb::Producer {
        id: 1,
        instance: 1,
        sequence: 0,
    });
    for request in [
        step("", "", "x"),
        split("c", "", 2 * CURSOR_OTHERS_MAX),
        pb::AppendRequest {
            producer,
            ..step("", "1", "x")
        },
        pb::AppendRequest {
            expected_next,
            ..step("", "1", "x")
        },
        pb::AppendRequest {
            records_crc32c: Some(1),
            ..update("c", "", "1")
        },
    ] {
        assert_eq!(
            refusal_kind(send(&writer, request).await).0,
            Reason::Invalid
        );
    }
    writer.stop().await;
}

/// This test covers attack A9 of `docs/internals/security.md`.
#[tokio::test(start_paused = true)]
async fn only_the_owner_uses_a_cursor() {
    let machine = Machine::new(&[]);
    let (mut writer, tenants) = machine
        .bootstrap_with_tenants(machine.dir.config(&[]))
        .await;
    writer
        .put_permissions("a", permissions(&[TENANT_A, TENANT_B], &[], &[TENANT_B]))
        .await;
    let mut a = tenants.tenant(TENANT_A);
    let mut b = tenants.tenant(TENANT_B);
    let send_as = async |tenant: &Tenant, request: pb::AppendRequest| {
        Session::open(&mut tenant.calls.clone())
            .await
            .append(request)
            .await
    };
    send_as(&a, update("c#0/1", "", "1")).await.unwrap();
    for request in [
        update("c#0/1", "1", "1"),
        update("c#0/1", "1", "2"),
        split("c", "", 1),
    ] {
        let refused = send_as(&b, request).await.unwrap_err();
        let message = format!(
            "cursor \"c#0/1\" belongs to {TENANT_A}; use another name, or have one of the \
             stream's managers run `pyramid stream cursor set a 'c#0/1' --owner {TENANT_B}`"
        );
        assert_eq!(refused, Refusal::new(Reason::Denied, message));
    }

    let give_to = |owner: &str| set("c#0/1", None, Some(owner));
    let not_a_manager = a.calls.change_cursors(give_to(TENANT_A)).await;
    assert_eq!(refusal(not_a_manager.unwrap_err()).reason(), Reason::Denied);
    for (request, reason) in [
        (give_to(TENANT_A), Reason::Denied),
        (give_to("app"), Reason::Invalid),
        (set("missing", None, Some(TENANT_B)), Reason::NotFound),
    ] {
        assert_eq!(
            refusal(b.calls.change_cursors(request).await.unwrap_err()).reason(),
            reason
        );
    }
    b.calls.change_cursors(give_to(TENANT_B)).await.unwrap();
    send_as(&b, update("c#0/1", "1", "2")).await.unwrap();
    let listed = a
        .calls
        .list_cursors(listing())
        .await
        .unwrap()
        .into_inner()
        .cursors;
    let listed: Vec<_> = listed
        .iter()
        .map(|it| (&*it.name, &*it.value, &*it.owner))
        .collect();
    assert_eq!(listed, [("c#0/1", "2", TENANT_B)]);

    let cluster_id = CLUSTER.to_vec().into();
    let request = Some(give_to(TENANT_A));
    let request = pb::AdminChangeCursorsRequest {
        cluster_id,
        request,
    };
    writer.admin.change_cursors(request).await.unwrap();
    send_as(&a, update("c#0/1", "2", "3")).await.unwrap();
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn split_at_the_limit_is_all_or_nothing() {
    let machine = Machine::new(&[]);
    let (mut writer, tenants) = machine
        .bootstrap_with_tenants(machine.dir.config(&[]))
        .await;
    writer.put_stream("a").await;
    let client = client(&tenants);
    let session = AppendSession::new(client.clone(), Options::default());
    session.append(update("c", "", "1")).await.await.unwrap();
    // Leave room for two more cursors.
    let mut missing = CURSORS_PER_STREAM_MAX - 3;
    while missing > 0 {
        let count = CURSOR_OTHERS_MAX.min(missing - 1);
        session
            .append(split(&missing.to_string(), "", count))
            .await
            .await
            .unwrap();
        missing -= count + 1;
    }
    let too_many = (Reason::TooManyCursors, Effect::NoEffect, false);
    assert_eq!(
        refusal_kind(send(&writer, split("c", "1", 3)).await),
        too_many
    );
    assert_eq!(
        writer.info("a").await.cursor_count + 2,
        CURSORS_PER_STREAM_MAX as u64
    );
    send(&writer, split("c", "1", 2)).await.unwrap();
    send(&writer, update("c#0/2", "1", "2")).await.unwrap();
    let refused = client
        .change_cursors(set("new", Some("1"), None))
        .await
        .unwrap_err();
    assert_eq!(refused.into_refusal().reason(), Reason::TooManyCursors);

    let all = client.list_cursors("a").await.unwrap();
    assert_eq!(all.len(), CURSORS_PER_STREAM_MAX);
    assert!(all.is_sorted_by(|one, next| one.name < next.name));
    for (remaining, more) in [
        (CURSORS_PER_PAGE_MAX, false),
        (CURSORS_PER_PAGE_MAX + 1, true),
    ] {
        let first = all.len() - remaining;
        let request = pb::ListCursorsRequest {
            after: all[first - 1].name.clone(),
            ..listing()
        };
        let page = writer
            .admin
            .list_cursors(request)
            .await
            .unwrap()
            .into_inner();
        let cursors = all[first..first + CURSORS_PER_PAGE_MAX].to_vec();
        assert_eq!((page.cursors, page.more), (cursors, more));
    }
    let removed = client
        .change_cursors(change(Change::Remove("c".into())))
        .await
        .unwrap();
    assert_eq!(removed.changed, 3);
    drop((session, client));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn cursor_survives_trim_restart_and_closing() {
    // The shutdown writes a checkpoint, which the restart loads.
    let (machine, mut writer) = Machine::with_stream_a(&[Checkpointer], &[]).await;
    send(&writer, step("", "1", "x")).await.unwrap();
    writer.trim("a", 1).await.unwrap();
    writer.stop().await;

    let mut writer = machine.start(&[]).await;
    writer.set_closed("a", true).await;
    for request in [update("c", "1", "1"), update("c", "1", "2")] {
        assert_eq!(refusal_kind(send(&writer, request).await).0, Reason::Closed);
    }
    writer.set_closed("a", false).await;
    assert_eq!(stored_value(send(&writer, step("", "1", "x")).await), "1");
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_new_cursors_need_the_metadata_share() {
    let machine = Machine::new(&[]);
    let mut config = machine.dir.config(&[]);
    // A stream and 11 cursors fit into the 30,600 bytes for commands.
    config.memory.state = 34_000;
    let (mut writer, _tenants) = machine.bootstrap_with_tenants(config).await;
    writer.put_stream("a").await;
    send(&writer, update("c", "", "1")).await.unwrap();
    let mut sessions = Vec::new();
    for _ in 0..20 {
        sessions.push(writer.session().await);
    }
    let create = sessions.iter_mut().enumerate();
    join_all(create.map(|(number, it)| it.append(update(&number.to_string(), "", "1")))).await;
    drop(sessions);
    let created = writer.info("a").await.cursor_count;
    assert!(
        created <= 11,
        "concurrent appends created {created} cursors"
    );
    for number in created..11 {
        send(&writer, update(&format!("x{number}"), "", "1"))
            .await
            .unwrap();
    }
    let exhausted = (Reason::ResourceExhausted, Effect::NoEffect, true);
    for request in [update("new", "", "1"), split("c", "1", 2)] {
        assert_eq!(refusal_kind(send(&writer, request).await), exhausted);
    }
    assert_eq!(
        stored_value(send(&writer, update("new", "1", "2")).await),
        ""
    );
    send(&writer, step("1", "2", "x")).await.unwrap();
    writer
        .calls
        .change_cursors(change(Change::Remove("c".into())))
        .await
        .unwrap();
    send(&writer, update("new", "", "1")).await.unwrap();
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn deposed_leader_answers_no_check() {
    let mut cluster = Cluster::with_stream_a(BASE_TASKS, &[]).await;
    let old = cluster.leader().await;
    let mut session = cluster[old].session().await;
    session.append(step("", "1", "x")).await.unwrap();
    cluster.network.isolate(old);
    let unconfirmed = session.append(update("c", "1", "1")).await;
    assert_eq!(
        refusal_kind(unconfirmed),
        (Reason::NotLeader, Effect::NoEffect, true)
    );
    let new = cluster.leader_among(&other_replicas(old)).await;
    assert_eq!(
        stored_value(send(&cluster[new], step("", "1", "x")).await),
        "1"
    );
    assert_eq!(
        offsets(send(&cluster[new], step("1", "2", "y")).await),
        (1, 2)
    );
}
