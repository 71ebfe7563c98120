//! Tests how the Writer asks outboxes for a flush, and which answers it accepts.

use std::time::Duration;

use pyramid_protocol::outbox::cursor_name;
use pyramid_protocol::pb::v1::change_cursors_request::Change;
use pyramid_protocol::pb::v1::{self as pb, FlushState, FlushTicket, OutboxCause, OutboxHost};
use tokio::time::sleep;

use crate::authorization::{TENANT_A, TENANT_B, permissions, subscription_of};
use crate::harness::{Tenant, TenantConnector, Writer};
use crate::machine::Machine;

const STREAM: &str = "a/orders";
const SUBSCRIPTION: &str = "a/billing";
const DATABASE: &str = "00000000-0000-0000-0000-000000000001";
const OTHER_DATABASE: &str = "00000000-0000-0000-0000-000000000002";
/// The time that a new leader gives pushers to report.
const REPORTING_TIME: Duration = Duration::from_secs(7);

struct Fixture {
    pusher: Tenant,
    tenants: TenantConnector,
    _writer: Writer,
    _machine: Machine,
}

impl Fixture {
    async fn with_new_leader() -> Self {
        let machine = Machine::new(&[]);
        let config = machine.dir.config(&[]);
        let (mut writer, tenants) = machine.bootstrap_with_tenants(config).await;
        let all = permissions(&[TENANT_A], &[TENANT_A], &[TENANT_A]);
        writer.put_permissions(STREAM, all).await;
        let subscription = subscription_of(SUBSCRIPTION, &[STREAM], &[TENANT_A]);
        writer.put_subscription(subscription).await.unwrap();
        Self {
            pusher: tenants.tenant(TENANT_A),
            tenants,
            _writer: writer,
            _machine: machine,
        }
    }

    async fn start() -> Self {
        let it = Self::with_new_leader().await;
        sleep(REPORTING_TIME).await;
        it
    }

    async fn check(&self, ticket: Option<FlushTicket>) -> (FlushTicket, pb::AppliedStream) {
        let request = pb::CheckAppliedRequest {
            subscription: SUBSCRIPTION.into(),
            ticket,
        };
        let response = self.pusher.calls.clone().check_applied(request).await;
        let mut response = response.unwrap().into_inner();
        (response.ticket.unwrap(), response.streams.remove(0))
    }

    async fn state(&self, ticket: FlushTicket) -> FlushState {
        self.check(Some(ticket)).await.1.flush()
    }

    async fn report(&self, report: pb::ReportOutboxRequest) {
        let mut calls = self.pusher.calls.clone();
        calls.report_outbox(report).await.unwrap();
    }

    async fn create_cursor(&self, database_id: &str) {
        let request = pb::ChangeCursorsRequest {
            stream: STREAM.into(),
            change: Some(Change::Set(pb::SetCursor {
                name: cursor_name(database_id),
                value: Some("1".into()),
                owner: None,
            })),
        };
        let mut calls = self.pusher.calls.clone();
        calls.change_cursors(request).await.unwrap();
    }

    async fn outboxes(&self) -> Vec<pb::OutboxStatus> {
        let stream = STREAM.into();
        let mut calls = self.pusher.calls.clone();
        let response = calls.get_stream(pb::GetStreamRequest { stream }).await;
        response.unwrap().into_inner().outboxes
    }

    async fn summaries(&self) -> Vec<String> {
        let outboxes = self.outboxes().await.into_iter();
        outboxes.map(|it| it.summary).collect()
    }
}

/// Returns the report of a sender whose outbox is empty.
fn idle() -> pb::ReportOutboxRequest {
    pb::ReportOutboxRequest {
        stream: STREAM.into(),
        database_id: DATABASE.into(),
        pod: "shop-1".into(),
        instance: 1,
        is_sender: true,
        host: OutboxHost::Pod.into(),
        backlog: Some(pb::OutboxBacklog::default()),
        ..Default::default()
    }
}

fn starting(instance: u64) -> pb::ReportOutboxRequest {
    pb::ReportOutboxRequest {
        database_id: String::new(),
        instance,
        is_sender: false,
        is_starting: true,
        backlog: None,
        ..idle()
    }
}

fn flushed(ticket: FlushTicket, error: &str) -> pb::ReportOutboxRequest {
    pb::ReportOutboxRequest {
        flush: Some(pb::FlushResult {
            ticket: Some(ticket),
            error: error.into(),
            ..Default::default()
        }),
        ..idle()
    }
}

async fn tickets(tenant: &Tenant, known: Option<FlushTicket>) -> Vec<Option<FlushTicket>> {
    let request = pb::WaitForFlushRequest {
        streams: vec![pb::StreamFlush {
            stream: STREAM.into(),
            ticket: known,
        }],
    };
    let response = tenant.calls.clone().wait_for_flush(request).await;
    let streams = response.unwrap().into_inner().streams.into_iter();
    streams.map(|it| it.ticket).collect()
}

#[tokio::test(start_paused = true)]
async fn ticket_reaches_only_pushers_that_may_report() {
    let it = Fixture::start().await;
    let stranger = it.tenants.tenant(TENANT_B);
    let request = async {
        sleep(Duration::from_secs(1)).await;
        it.check(None).await.0
    };
    let (own, foreign, ticket) =
        tokio::join!(tickets(&it.pusher, None), tickets(&stranger, None), request);
    assert_eq!((own, foreign), (vec![Some(ticket)], vec![]));
    assert_eq!(tickets(&it.pusher, Some(ticket)).await, []);
}

#[tokio::test(start_paused = true)]
async fn only_an_answer_to_the_ticket_completes_a_flush() {
    let it = Fixture::start().await;
    it.report(idle()).await;
    let (earlier, _) = it.check(None).await;
    let (ticket, _) = it.check(None).await;
    let of_other_leader = FlushTicket {
        series: !ticket.series,
        ..ticket
    };
    let old_error = pb::ReportOutboxRequest {
        error: "DATABASE".into(),
        ..flushed(earlier, "DATABASE")
    };
    for stale in [
        idle(),
        flushed(earlier, ""),
        flushed(of_other_leader, ""),
        old_error,
    ] {
        it.report(stale).await;
        assert_eq!(it.state(ticket).await, FlushState::Pending);
    }
    assert_ne!(it.check(Some(of_other_leader)).await.0, ticket);
    it.report(flushed(ticket, "ROW_INVALID")).await;
    let (_, stream) = it.check(Some(ticket)).await;
    assert_eq!(stream.flush(), FlushState::Stopped);
    assert_eq!(stream.outbox.unwrap().error, "ROW_INVALID");

    it.report(idle()).await;
    let of_standby = pb::ReportOutboxRequest {
        instance: 2,
        is_sender: false,
        ..flushed(ticket, "")
    };
    it.report(of_standby).await;
    assert_eq!(it.state(ticket).await, FlushState::Done);
}

#[tokio::test(start_paused = true)]
async fn each_starting_pusher_is_awaited() {
    let it = Fixture::start().await;
    it.report(starting(1)).await;
    it.report(starting(2)).await;
    let (ticket, _) = it.check(None).await;
    it.report(flushed(ticket, "")).await;
    assert_eq!(it.state(ticket).await, FlushState::Pending);
    assert_eq!(it.summaries().await, ["sending"]);
    it.report(pb::ReportOutboxRequest {
        database_id: OTHER_DATABASE.into(),
        instance: 2,
        ..flushed(ticket, "")
    })
    .await;
    assert_eq!(it.state(ticket).await, FlushState::Done);
}

#[tokio::test(start_paused = true)]
async fn cursor_without_a_report_fails_unless_the_leader_is_new() {
    let it = Fixture::with_new_leader().await;
    it.create_cursor(DATABASE).await;
    let (ticket, stream) = it.check(None).await;
    assert_eq!(
        (stream.flush(), stream.may_lack_reports),
        (FlushState::Pending, true)
    );
    sleep(REPORTING_TIME).await;
    assert_eq!(it.state(ticket).await, FlushState::Stopped);
}

#[tokio::test(start_paused = true)]
async fn released_pusher_is_shown_but_cannot_flush() {
    let it = Fixture::start().await;
    it.report(pb::ReportOutboxRequest {
        host: OutboxHost::Unspecified.into(),
        ..idle()
    })
    .await;
    assert_eq!(it.summaries().await, ["sending"]);
    assert_eq!(it.check(None).await.1.flush(), FlushState::Unsupported);
}

#[tokio::test(start_paused = true)]
async fn pusher_without_an_identity_stands_for_one_cursor() {
    let it = Fixture::start().await;
    it.create_cursor(DATABASE).await;
    it.report(starting(1)).await;
    assert_eq!(it.summaries().await, ["starting"]);
    it.create_cursor(OTHER_DATABASE).await;
    assert_eq!(it.summaries().await, ["no sender", "starting"]);
}

#[tokio::test(start_paused = true)]
async fn advice_fits_the_host_of_the_pusher() {
    let it = Fixture::start().await;
    for (host, has_url_file, expected, pod) in [
        (OutboxHost::Pod, true, "pyramid.dev/outbox-secret", "shop-1"),
        (OutboxHost::Standalone, true, "--outbox-dir", "shop-1"),
        (OutboxHost::Dev, false, "--outbox-url", ""),
    ] {
        it.report(pb::ReportOutboxRequest {
            error: "DATABASE".into(),
            cause: OutboxCause::LoginRefused.into(),
            host: host.into(),
            has_url_file,
            database_name: "`rm`\n".into(),
            ..idle()
        })
        .await;
        let outbox = it.outboxes().await.remove(0);
        let message = &outbox.message;
        assert!(
            message.contains(expected) && message.contains("password"),
            "{message}"
        );
        assert!(!message.contains(['`', '\n']), "{message}");
        assert_eq!(
            (message.contains("Pod"), &*outbox.pod),
            (host == OutboxHost::Pod, pod)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn copy_speaks_for_its_original_only_once_that_has_stopped() {
    let it = Fixture::start().await;
    let copy = |report: pb::ReportOutboxRequest| pb::ReportOutboxRequest {
        instance: 2,
        copy_id: 1,
        is_new_copy: true,
        ..report
    };
    it.create_cursor(DATABASE).await;
    it.report(idle()).await;
    let (ticket, _) = it.check(None).await;
    it.report(copy(flushed(ticket, ""))).await;
    assert_eq!(it.state(ticket).await, FlushState::Pending);

    it.report(copy(pb::ReportOutboxRequest {
        error: "SECOND_DATABASE".into(),
        ..flushed(ticket, "SECOND_DATABASE")
    }))
    .await;
    it.report(flushed(ticket, "")).await;
    assert_eq!(it.state(ticket).await, FlushState::Done);
    let waiting = "failing with SECOND_DATABASE, an undetached copy";
    assert_eq!(it.summaries().await, ["sending", waiting]);

    it.report(pb::ReportOutboxRequest {
        has_stopped: true,
        ..idle()
    })
    .await;
    let (ticket, _) = it.check(None).await;
    it.report(copy(flushed(ticket, ""))).await;
    assert_eq!(it.state(ticket).await, FlushState::Done);
    assert_eq!(it.summaries().await, ["sending"]);
}
