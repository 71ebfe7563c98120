//! Tests how the Writer shows outboxes, and who may move or pause them.

use std::time::Duration;

use prost::Message;
use pyramid_protocol::limits::{CONFIG_PAGE_BYTES_MAX, NAME_BYTES_MAX};
use pyramid_protocol::outbox::{
    COUNTED_ROWS_MAX, PAUSE_CURSOR, REVIEW_NEEDED, ROWS_EXPIRED, WITHHELD_ROWS_MAX, cursor_name,
};
use pyramid_protocol::pb::v1::change_cursors_request::Change;
use pyramid_protocol::pb::v1::{self as pb, OutboxState, Reason};
use tokio::time::sleep;

use crate::authorization::{TENANT_A, TENANT_B, permissions};
use crate::harness::{Session, Tenant, TenantConnector, Writer, append, refusal};
use crate::machine::Machine;

const STREAM: &str = "a/orders";
const OTHER_ACCOUNT: &str = "spiffe://td/ns/a/sa/other";
const DATABASE: &str = "00000000-0000-0000-0000-000000000001";

/// Starts a Writer whose stream belongs to the namespace `a`, and lets `b` append too.
async fn start() -> (Machine, Writer, TenantConnector) {
    let machine = Machine::new(&[]);
    let config = machine.dir.config(&[]);
    let (mut writer, tenants) = machine.bootstrap_with_tenants(config).await;
    let all = [TENANT_A, OTHER_ACCOUNT, TENANT_B];
    writer
        .put_permissions(STREAM, permissions(&all, &all, &[]))
        .await;
    (machine, writer, tenants)
}

async fn move_cursor(tenant: &Tenant, name: &str, base: &str, next: &str) -> Result<(), Reason> {
    let request = pb::AppendRequest {
        stream: STREAM.into(),
        cursor: Some(pb::CursorUpdate {
            name: name.into(),
            base: base.into(),
            next: next.into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let mut session = Session::open(&mut tenant.calls.clone()).await;
    let response = session.append(request).await;
    response.map(drop).map_err(|it| it.reason())
}

/// Sets the cursor, or removes it if `value` is `None`.
async fn change_cursor(tenant: &Tenant, name: &str, value: Option<&str>) -> Result<(), Reason> {
    let set = |value: &str| {
        Change::Set(pb::SetCursor {
            name: name.into(),
            value: Some(value.into()),
            owner: None,
        })
    };
    let request = pb::ChangeCursorsRequest {
        stream: STREAM.into(),
        change: Some(value.map_or(Change::Remove(name.into()), set)),
    };
    let response = tenant.calls.clone().change_cursors(request).await;
    response.map(drop).map_err(|it| refusal(it).reason())
}

/// Returns the report of the Pod that sends the stream.
fn backlog(unsent_rows: u64, oldest_age_ms: u64) -> pb::ReportOutboxRequest {
    pb::ReportOutboxRequest {
        stream: STREAM.into(),
        database_id: DATABASE.into(),
        pod: "shop-1".into(),
        instance: 1,
        is_sender: true,
        backlog: Some(pb::OutboxBacklog {
            unsent_rows,
            oldest_age_ms,
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Returns the report of a Pod that has never reached its database.
fn failure() -> pb::ReportOutboxRequest {
    pb::ReportOutboxRequest {
        stream: STREAM.into(),
        pod: "shop-2".into(),
        instance: 2,
        error: "DATABASE".into(),
        ..Default::default()
    }
}

async fn report(tenant: &Tenant, request: pb::ReportOutboxRequest) {
    tenant.calls.clone().report_outbox(request).await.unwrap();
}

async fn statuses(tenant: &Tenant) -> pb::StreamInfo {
    let stream = STREAM.into();
    let mut calls = tenant.calls.clone();
    let response = calls.get_stream(pb::GetStreamRequest { stream }).await;
    response.unwrap().into_inner()
}

async fn summaries(tenant: &Tenant) -> Vec<String> {
    let outboxes = statuses(tenant).await.outboxes;
    outboxes.into_iter().map(|it| it.summary).collect()
}

#[tokio::test(start_paused = true)]
async fn outbox_belongs_to_its_namespace() {
    let (_machine, writer, tenants) = start().await;
    let [first, second, guest] = [TENANT_A, OTHER_ACCOUNT, TENANT_B].map(|it| tenants.tenant(it));
    let name = cursor_name(DATABASE);
    move_cursor(&first, &name, "", "1").await.unwrap();
    move_cursor(&second, &name, "1", "2").await.unwrap();
    change_cursor(&second, &name, Some("3")).await.unwrap();
    move_cursor(&first, &name, "3", "4").await.unwrap();

    let denied = Err(Reason::Denied);
    assert_eq!(move_cursor(&guest, &name, "4", "5").await, denied);
    assert_eq!(move_cursor(&guest, PAUSE_CURSOR, "", "x").await, denied);
    for (name, value) in [
        (&*name, Some("5")),
        (&name, None),
        (PAUSE_CURSOR, Some("x")),
    ] {
        assert_eq!(change_cursor(&guest, name, value).await, denied);
    }
    let pause = change_cursor(&first, PAUSE_CURSOR, Some("dump"));
    pause.await.unwrap();
    assert_eq!(change_cursor(&guest, PAUSE_CURSOR, None).await, denied);
    change_cursor(&second, PAUSE_CURSOR, None).await.unwrap();

    // Other cursors still belong to one identity, and a guest's outbox to the guest.
    move_cursor(&first, "relay", "", "1").await.unwrap();
    assert_eq!(move_cursor(&second, "relay", "1", "2").await, denied);
    assert_eq!(change_cursor(&first, "relay", Some("2")).await, denied);
    move_cursor(&guest, "outbox-b", "", "1").await.unwrap();
    assert_eq!(move_cursor(&first, "outbox-b", "1", "2").await, denied);
    change_cursor(&guest, "outbox-b", Some("2")).await.unwrap();
    change_cursor(&first, "outbox-b", None).await.unwrap();
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn outbox_of_a_guest_continues_after_its_cursor_is_set() {
    let (_machine, writer, tenants) = start().await;
    let [host, guest] = [TENANT_A, TENANT_B].map(|it| tenants.tenant(it));
    let name = cursor_name(DATABASE);
    move_cursor(&guest, &name, "", "1").await.unwrap();
    change_cursor(&host, &name, Some("2")).await.unwrap();
    move_cursor(&guest, &name, "2", "3").await.unwrap();

    // A missing cursor goes to the namespace that sets it, which can then clear the owner.
    change_cursor(&host, &name, None).await.unwrap();
    change_cursor(&host, &name, Some("4")).await.unwrap();
    let denied = Err(Reason::Denied);
    assert_eq!(move_cursor(&guest, &name, "4", "5").await, denied);
    let set_owner = async |tenant: &Tenant, owner: &str| {
        let request = pb::ChangeCursorsRequest {
            stream: STREAM.into(),
            change: Some(Change::Set(pb::SetCursor {
                name: name.clone(),
                value: None,
                owner: Some(owner.into()),
            })),
        };
        let response = tenant.calls.clone().change_cursors(request).await;
        response.map(drop).map_err(|it| refusal(it).reason())
    };
    assert_eq!(set_owner(&guest, "").await, denied);
    assert_eq!(set_owner(&host, TENANT_B).await, denied);
    set_owner(&host, "").await.unwrap();
    move_cursor(&guest, &name, "4", "5").await.unwrap();
    assert_eq!(move_cursor(&host, &name, "5", "6").await, denied);

    // The namespace takes the cursor back without leaving it open to the guest.
    set_owner(&host, OTHER_ACCOUNT).await.unwrap();
    assert_eq!(move_cursor(&guest, &name, "5", "6").await, denied);
    move_cursor(&host, &name, "5", "6").await.unwrap();
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lasting_error_of_an_outbox_outlives_its_job() {
    let (_machine, writer, tenants) = start().await;
    let shop = tenants.tenant(TENANT_A);
    for (error, state) in [
        ("UNAVAILABLE", OutboxState::NoSender),
        ("DATABASE", OutboxState::Failing),
    ] {
        let request = pb::ReportOutboxRequest {
            error: error.into(),
            has_stopped: true,
            ..failure()
        };
        report(&shop, request).await;
        sleep(Duration::from_secs(120)).await;
        let outbox = statuses(&shop).await.outboxes.remove(0);
        let summary = format!("failing with {error}, no sender for 2m");
        assert_eq!((outbox.state(), outbox.summary), (state, summary));
    }
    report(&shop, backlog(0, 0)).await;
    assert_eq!(summaries(&shop).await, ["sending"]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn outbox_report_of_a_guest_ends_with_its_permission() {
    let (_machine, mut writer, tenants) = start().await;
    let host = tenants.tenant(TENANT_A);
    report(&tenants.tenant(TENANT_B), backlog(3, 0)).await;
    sleep(Duration::from_secs(15)).await;
    let gone = "no sender for 15s, 3 rows waiting for 15s";
    assert_eq!(summaries(&host).await, [gone]);
    let revoked = permissions(&[TENANT_A], &[TENANT_A], &[]);
    writer.put_permissions(STREAM, revoked).await;
    assert_eq!(summaries(&host).await, [""; 0]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn rows_are_late_after_ten_seconds_and_counts_are_capped() {
    let (_machine, writer, tenants) = start().await;
    let shop = tenants.tenant(TENANT_A);
    assert_eq!(summaries(&shop).await, [""; 0]);
    let unknown = pb::ReportOutboxRequest {
        backlog: None,
        ..backlog(0, 0)
    };
    for (request, expected) in [
        (backlog(1, 9_999), "sending"),
        (backlog(1, 10_000), "1 row waiting for 10s"),
        (backlog(9_999, 120_000), "9999 rows waiting for 2m"),
        (
            backlog(COUNTED_ROWS_MAX, 7_200_000),
            "10,000 or more rows waiting for 2h",
        ),
        (unknown, "rows unknown"),
    ] {
        report(&shop, request).await;
        assert_eq!(summaries(&shop).await, [expected]);
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn missing_report_is_never_good_news() {
    let (machine, writer, tenants) = start().await;
    let shop = tenants.tenant(TENANT_A);
    let name = cursor_name(DATABASE);
    move_cursor(&shop, &name, "", "1").await.unwrap();
    assert_eq!(summaries(&shop).await, ["no sender"]);

    report(&shop, backlog(3, 1_000)).await;
    sleep(Duration::from_secs(14)).await;
    assert_eq!(summaries(&shop).await, ["sending"]);
    sleep(Duration::from_secs(1)).await;
    let gone = "no sender for 15s, 3 rows waiting for 16s";
    assert_eq!(summaries(&shop).await, [gone]);

    // The Pod of a guest cannot vouch for this database.
    report(&tenants.tenant(TENANT_B), backlog(0, 0)).await;
    assert_eq!(summaries(&shop).await, [gone, "sending"]);
    sleep(Duration::from_secs(15)).await;
    assert_eq!(summaries(&shop).await.len(), 1);
    change_cursor(&shop, &name, None).await.unwrap();
    assert_eq!(summaries(&shop).await, [""; 0]);

    move_cursor(&shop, &name, "", "1").await.unwrap();
    report(&shop, backlog(0, 0)).await;
    writer.stop().await;
    let writer = machine.start(&[]).await;
    let outboxes = writer.info(STREAM).await.outboxes;
    let states: Vec<_> = outboxes.iter().map(pb::OutboxStatus::state).collect();
    assert_eq!(states, [OutboxState::NoSender]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn error_of_a_pod_ends_when_it_is_replaced() {
    let (_machine, writer, tenants) = start().await;
    let shop = tenants.tenant(TENANT_A);
    report(&shop, failure()).await;
    report(&shop, backlog(0, 0)).await;
    let failing = "failing with DATABASE, rows unknown";
    assert_eq!(summaries(&shop).await, [failing, "sending"]);
    sleep(Duration::from_secs(15)).await;
    // An older Pod may have another database.
    let gone = "failing with DATABASE, no sender for 15s";
    for (uptime_ms, expected) in [(15_000, &[gone, "sending"][..]), (14_999, &["sending"])] {
        let request = pb::ReportOutboxRequest {
            uptime_ms,
            ..backlog(0, 0)
        };
        report(&shop, request).await;
        assert_eq!(summaries(&shop).await, expected);
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn idle_original_does_not_hide_a_stuck_copy() {
    let (_machine, writer, tenants) = start().await;
    let shop = tenants.tenant(TENANT_A);
    let failing = "failing with REVIEW_NEEDED, 5 rows waiting for 10s";
    for (age_ms, expected) in [(9_999, "sending"), (10_000, failing)] {
        let copy = pb::ReportOutboxRequest {
            instance: 2,
            error: REVIEW_NEEDED.into(),
            ..backlog(5, age_ms)
        };
        report(&shop, copy).await;
        report(&shop, backlog(0, 0)).await;
        assert_eq!(summaries(&shop).await, [expected]);
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn rows_that_a_job_has_left_outlast_another_database() {
    let (_machine, writer, tenants) = start().await;
    let shop = tenants.tenant(TENANT_A);
    let job = pb::ReportOutboxRequest {
        database_id: DATABASE.replace('1', "2"),
        instance: 2,
        has_stopped: true,
        unserved_stream: "order".into(),
        unserved_backlog: backlog(5, 0).backlog,
        ..backlog(0, 0)
    };
    report(&shop, job).await;
    sleep(Duration::from_secs(15)).await;
    report(&shop, backlog(0, 0)).await;
    let left = "no sender for 15s, stream order has 5 rows waiting for 15s";
    assert_eq!(summaries(&shop).await, [left, "sending"]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_the_namespace_and_appenders_can_report() {
    let (_machine, mut writer, tenants) = start().await;
    let readers = [TENANT_A, TENANT_B];
    writer
        .put_permissions(STREAM, permissions(&[], &readers, &[]))
        .await;
    let [shop, reader, unlisted] = [TENANT_A, TENANT_B, OTHER_ACCOUNT].map(|it| tenants.tenant(it));
    report(&reader, failure()).await;
    assert_eq!(summaries(&shop).await, [""; 0]);
    report(&unlisted, failure()).await;
    assert_eq!(summaries(&shop).await.len(), 1);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn reports_are_bounded_and_cannot_plant_text() {
    let (_machine, writer, tenants) = start().await;
    let mut shop = tenants.tenant(TENANT_A);
    for (error, database_id) in [("run `rm`", DATABASE), ("", "paused")] {
        let request = pb::ReportOutboxRequest {
            error: error.into(),
            database_id: database_id.into(),
            ..failure()
        };
        let refused = shop.calls.report_outbox(request).await.unwrap_err();
        assert_eq!(refusal(refused).reason(), Reason::Invalid);
    }
    for number in 0..17 {
        let request = pb::ReportOutboxRequest {
            database_id: format!("{number:036}"),
            instance: number,
            pod: "`\u{1b}".repeat(1_000),
            ..failure()
        };
        report(&shop, request).await;
    }
    let info = statuses(&shop).await;
    assert_eq!((info.outboxes.len(), info.outboxes_omitted), (16, 1));
    assert_eq!(info.outboxes[0].pod, "?".repeat(NAME_BYTES_MAX));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn long_reports_cannot_overflow_a_page_of_the_operator() {
    let (_machine, mut writer, tenants) = start().await;
    let shop = tenants.tenant(TENANT_A);
    for number in 0..69 {
        let stream = format!("a/{number}");
        writer.put_stream(&stream).await;
        let request = pb::ReportOutboxRequest {
            stream,
            pod: "p".repeat(1_000),
            uncounted_place: "s".repeat(1_000),
            ..failure()
        };
        report(&shop, request).await;
    }
    let mut request = pb::ListConfigRequest::default();
    let mut lens = Vec::new();
    while lens.is_empty() || !request.after.is_empty() {
        let page = writer.admin.list_config(request.clone()).await.unwrap();
        let page = page.into_inner();
        assert!(page.encoded_len() <= CONFIG_PAGE_BYTES_MAX);
        lens.push(page.objects.len());
        request.after = page.next;
    }
    assert_eq!((lens.len(), lens.iter().sum()), (2, 70));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn watermark_is_stored_with_records_and_is_no_outbox() {
    const WATERMARK: &str = "outbox-sent-a/billing:a/carts";
    let (machine, writer, tenants) = start().await;
    let [first, second, guest] = [TENANT_A, OTHER_ACCOUNT, TENANT_B].map(|it| tenants.tenant(it));
    let send = async |tenant: &Tenant, database: &str, base: &str, next: &str| {
        let request = pb::AppendRequest {
            cursor: Some(pb::CursorUpdate {
                name: cursor_name(database),
                base: base.into(),
                next: next.into(),
                others: [(WATERMARK.to_owned(), next.to_owned())].into(),
            }),
            ..append(STREAM, &["row"])
        };
        let mut session = Session::open(&mut tenant.calls.clone()).await;
        let response = session.append(request).await;
        response.map(drop).map_err(|it| it.reason())
    };
    send(&first, DATABASE, "", "1").await.unwrap();
    send(&second, DATABASE, "1", "2").await.unwrap();
    let stale = send(&first, DATABASE, "1", "3").await;
    assert_eq!(stale, Err(Reason::WrongCursor));
    let foreign = send(&guest, &DATABASE.replace('1', "2"), "", "4").await;
    assert_eq!(foreign, Err(Reason::Denied));
    move_cursor(&first, WATERMARK, "2", "2").await.unwrap();
    writer.stop().await;

    let writer = machine.start(&[]).await;
    let info = writer.info(STREAM).await;
    assert_eq!((info.next_offset, info.cursor_count), (2, 2));
    let cursors: Vec<_> = info.outboxes.into_iter().map(|it| it.cursor).collect();
    assert_eq!(cursors, [cursor_name(DATABASE)]);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn backfill_is_shown_with_its_progress() {
    use OutboxState::{Backfilling, Failing};
    let (_machine, writer, tenants) = start().await;
    let shop = tenants.tenant(TENANT_A);
    for (error, estimated_rows, is_paused, state, summary) in [
        (
            "",
            90,
            false,
            Backfilling,
            "backfilling at 40 of about 90 rows",
        ),
        ("", 0, true, Backfilling, "backfill paused at 40 rows"),
        (
            "CAPTURE_BROKEN",
            39,
            false,
            Failing,
            "failing with CAPTURE_BROKEN, backfilling at 40 rows",
        ),
    ] {
        let request = pb::ReportOutboxRequest {
            error: error.into(),
            backlog: Some(pb::OutboxBacklog {
                backfill: Some(pb::Backfill {
                    rows: 40,
                    estimated_rows,
                    is_paused,
                }),
                ..Default::default()
            }),
            ..backlog(0, 0)
        };
        report(&shop, request).await;
        let outbox = statuses(&shop).await.outboxes.remove(0);
        assert_eq!((outbox.state(), outbox.summary.as_str()), (state, summary));
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn withheld_rows_are_shown_with_their_command() {
    use OutboxState::{Failing, LostTransactions, RowsWithheld};
    let (_machine, writer, tenants) = start().await;
    let shop = tenants.tenant(TENANT_A);
    // The cursor of a deleted database must not hide the rows of its successor.
    let deleted = cursor_name(&DATABASE.replace('1', "2"));
    move_cursor(&shop, &deleted, "", "1").await.unwrap();
    for (error, lost_transactions, withheld_rows, state, summary) in [
        ("", 0, 1, RowsWithheld, "1 row withheld"),
        (
            "",
            0,
            WITHHELD_ROWS_MAX,
            RowsWithheld,
            "1000+ rows withheld",
        ),
        (
            "",
            2,
            12,
            LostTransactions,
            "2 lost transactions, 12 rows withheld",
        ),
        (
            REVIEW_NEEDED,
            0,
            3,
            Failing,
            "failing with REVIEW_NEEDED, 3 rows withheld",
        ),
        (ROWS_EXPIRED, 0, 0, Failing, "failing with ROWS_EXPIRED"),
    ] {
        let request = pb::ReportOutboxRequest {
            error: error.into(),
            backlog: Some(pb::OutboxBacklog {
                lost_transactions,
                withheld_rows,
                ..Default::default()
            }),
            ..backlog(0, 0)
        };
        report(&shop, request).await;
        let outbox = statuses(&shop).await.outboxes.remove(0);
        assert_eq!((outbox.state(), outbox.summary.as_str()), (state, summary));
        let offers = outbox.message.matches("`pyramid outbox review a/orders");
        assert_eq!(offers.count(), 1, "{}", outbox.message);
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn copy_waits_for_each_pusher_of_its_original() {
    let (_machine, mut writer, tenants) = start().await;
    let appenders = permissions(&[TENANT_A], &[TENANT_A], &[]);
    writer.put_permissions("a/refunds", appenders).await;
    let [shop, guest] = [TENANT_A, TENANT_B].map(|it| tenants.tenant(it));
    let ask = async |tenant: &Tenant| {
        let request = pb::ReportOutboxRequest {
            instance: 9,
            copy_id: 1,
            is_new_copy: true,
            ..backlog(0, 0)
        };
        let response = tenant.calls.clone().report_outbox(request).await;
        response.unwrap().into_inner().has_original
    };
    let original = |instance, has_stopped| pb::ReportOutboxRequest {
        stream: "a/refunds".into(),
        instance,
        has_stopped,
        ..backlog(0, 0)
    };
    assert_eq!(ask(&shop).await, None);
    sleep(Duration::from_secs(7)).await;
    assert_eq!(ask(&shop).await, Some(false));

    report(&shop, original(1, false)).await;
    report(&shop, original(2, false)).await;
    assert_eq!(ask(&guest).await, Some(false));
    report(&shop, original(1, true)).await;
    assert_eq!(ask(&shop).await, Some(true));
    report(&shop, original(2, true)).await;
    assert_eq!(ask(&shop).await, Some(false));

    report(&shop, original(3, false)).await;
    assert_eq!(ask(&shop).await, Some(true));
    sleep(Duration::from_secs(15)).await;
    assert_eq!(ask(&shop).await, Some(false));
    writer.stop().await;
}
