//! [`Reporter`]: sends the [`Status`](crate::Status) of each stream to the stream's Writer, which
//! shows the status to users. A failed report is not retried, because the next report replaces it.

use std::time::Duration;

use futures::future::join_all;
use pyramid_protocol::outbox::{REPORT_INTERVAL, cursor_name};
use pyramid_protocol::pb::v1::{self as pb, OutboxHost};
use pyramid_runtime::millis;
use tokio::time::{Instant, sleep, timeout};

use crate::connection::Source;
use crate::shared::Shared;
use crate::{Config, cursors};

/// A change is reported within this time.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Reporter<'a> {
    shared: &'a Shared,
    config: &'a Config,
}

impl<'a> Reporter<'a> {
    pub(crate) fn new(shared: &'a Shared, config: &'a Config) -> Self {
        Self { shared, config }
    }

    /// Reports on the streams that this pusher sends. Never returns.
    pub(crate) async fn report_own_streams(&self) {
        let streams = self.config.streams.iter();
        join_all(streams.map(|it| self.report_periodically(it.as_str()))).await;
    }

    async fn report_periodically(&self, stream: &str) {
        let mut last: Option<(pb::ReportOutboxRequest, Instant)> = None;
        loop {
            if let Some(report) = self.shared.status.report(stream) {
                let outline = without_numbers(report.clone());
                let is_known = |(sent, at): &(_, Instant)| {
                    *sent == outline && at.elapsed() + CHECK_INTERVAL < REPORT_INTERVAL
                };
                if !last.as_ref().is_some_and(is_known) {
                    last = Some((outline, Instant::now()));
                    self.send(report).await;
                }
            }
            let request = self.shared.status.wait_for_report_request(stream);
            if timeout(CHECK_INTERVAL, request).await.is_ok() {
                last = None;
            }
        }
    }

    /// Watches the database's streams that no pusher is sending, and reports their late rows. Also
    /// reads the cursors of these streams, which show whether their last batches have arrived.
    /// Never returns.
    pub(crate) async fn watch_other_streams(&self) {
        let status = &self.shared.status;
        let mut read_at = Instant::now();
        let mut reported = Vec::new();
        let mut read = Vec::new();
        loop {
            sleep(CHECK_INTERVAL).await;
            let reports = status.unlisted_reports();
            let streams: Vec<_> = reports.iter().map(|it| it.stream.clone()).collect();
            let is_due = read_at.elapsed() + CHECK_INTERVAL >= REPORT_INTERVAL;
            if is_due || streams != reported {
                reported = streams;
                join_all(reports.into_iter().map(|it| self.send(it))).await;
            }
            let (database_id, streams) = status.streams_without_sender();
            if is_due || streams != read {
                read_at = Instant::now();
                read.clone_from(&streams);
                let name = cursor_name(&database_id);
                let cursors = join_all(streams.into_iter().map(|it| self.read_cursor(it, &name)));
                status.set_other_cursors(cursors.await.into_iter().flatten().collect());
            }
        }
    }

    /// Sends the last report on each stream.
    pub(crate) async fn report_stop(&self) {
        let status = &self.shared.status;
        let own = (self.config.streams.iter()).filter_map(|it| status.report(it.as_str()));
        let reports = own
            .chain(status.unlisted_reports())
            .map(|report| pb::ReportOutboxRequest {
                has_stopped: true,
                ..report
            });
        join_all(reports.map(|it| self.send(it))).await;
    }

    async fn send(&self, report: pb::ReportOutboxRequest) {
        let Ok(route) = self.shared.host.route(&report.stream) else {
            return;
        };
        let stream = report.stream.clone();
        let new_copy = report.is_new_copy.then_some(report.copy_id);
        let host = host_of(self.config);
        let source = &self.config.source;
        let call = route.client.report_outbox(pb::ReportOutboxRequest {
            stream: route.stream.clone(),
            pod: self.shared.host.pod().to_owned(),
            instance: self.shared.instance,
            uptime_ms: millis(self.shared.started_at.elapsed()),
            host: host.into(),
            has_url_file: matches!(source, Source::Directory(_)),
            // Elsewhere, the readers of the stream must not learn the database's address.
            database_name: match host {
                OutboxHost::Dev => source.name(),
                OutboxHost::Pod | OutboxHost::Standalone | OutboxHost::Unspecified => String::new(),
            },
            ..report
        });
        // Give up when the next report is due. The Writer would take a delayed report for a current
        // one.
        match timeout(REPORT_INTERVAL, call).await {
            Ok(Ok(response)) => {
                if let Some((copy_id, has_original)) = new_copy.zip(response.has_original) {
                    (self.shared.status).set_has_original(&stream, copy_id, has_original);
                }
            }
            Ok(Err(error)) => tracing::debug!(stream, %error, "cannot report on the outbox"),
            Err(_) => {}
        }
    }

    async fn read_cursor(&self, stream: String, name: &str) -> Option<(String, String)> {
        let route = self.shared.host.route(&stream).ok()?;
        let listed = timeout(REPORT_INTERVAL, route.client.list_cursors(&route.stream)).await;
        Some((stream, cursors::value_of(&listed.ok()?.ok()?, name)))
    }
}

/// Returns how users configure this outbox.
fn host_of(config: &Config) -> OutboxHost {
    match &config.source {
        _ if config.lets_database_be_dropped => OutboxHost::Dev,
        source if source.is_in_pod() => OutboxHost::Pod,
        Source::Directory(_) | Source::Url(_) => OutboxHost::Standalone,
    }
}

/// Reduces a report to the parts whose change should not wait for the next regular report.
fn without_numbers(mut report: pb::ReportOutboxRequest) -> pb::ReportOutboxRequest {
    let backlogs = [&mut report.backlog, &mut report.unserved_backlog];
    for backlog in backlogs.into_iter().flatten() {
        *backlog = pb::OutboxBacklog {
            unsent_rows: backlog.is_late().into(),
            oldest_age_ms: 0,
            lost_transactions: backlog.lost_transactions,
            withheld_rows: backlog.withheld_rows,
            backfill: backlog.backfill.map(|it| pb::Backfill { rows: 0, ..it }),
        };
    }
    report
}
