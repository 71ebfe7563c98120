//! Keeps a subscription attached to the Writer, receiving assignments and sending status reports.

use std::sync::Arc;
use std::time::Duration;

use pyramid_client::Client;
use pyramid_client::connection::ReplicaHandle;
use pyramid_client::retry::Retry;
use pyramid_protocol::assignment::REPORT_TEXT_BYTES_MAX;
use pyramid_protocol::limits::NAME_BYTES_MAX;
use pyramid_protocol::pb::v1::attach_request::Message as Request;
use pyramid_protocol::pb::v1::attach_response::Message as Response;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_runtime::Backoff;
use pyramid_runtime::text::truncate;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use crate::delivery::application_health::HealthMonitor;
use crate::delivery::settings::ReceivedAssignment;
use crate::read::erasures::{self, KnownErasures};
use crate::status::StatusBoard;
use crate::subscription::report_filter::ReportFilter;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));
/// The time the Writer has to send the first assignment. A new leader attaches all Pods at once.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between full reports. They are sent even if nothing has changed and there are no
/// streams, so that the Writer can tell a silent pusher from an idle one.
const FULL_REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum interval between reports. Changes in between go into the next report.
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// The time the Writer has to close the call after the pusher has half-closed it.
const DETACH_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of buffered reports. If a report does not fit, the next one is a full report.
const REQUESTS_LEN_MAX: usize = 4;

/// Keeps one subscription attached.
pub(crate) struct AttachmentTask {
    pub(crate) client: Client,
    pub(crate) board: StatusBoard,
    pub(crate) subscription: Arc<str>,
    pub(crate) pod: String,
    /// The latest assignment, if one has arrived. It remains in effect while the Writer is
    /// unreachable.
    pub(crate) assignment: watch::Sender<Option<ReceivedAssignment>>,
    pub(crate) erasures: KnownErasures,
    pub(crate) application_health: HealthMonitor,
}

/// The reason why an `Attach` call ended.
enum AttachOutcome {
    /// The pusher is detaching.
    Stopped,
    /// The Writer refused the call, or the connection failed.
    Refused(Refusal),
}

impl AttachmentTask {
    /// Attaches and reattaches until `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut retry = Retry::new(RETRY_BACKOFF);
        let mut filter = ReportFilter::default();
        let mut last_error = String::new();
        loop {
            let writer = self.client.writer();
            let end = tokio::select! {
                biased;
                end = self.attach(&writer, &mut retry, &mut filter, &stop) => end,
                refusal = writer.wait_until_unresponsive() => AttachOutcome::Refused(refusal),
            };
            let refusal = match end {
                AttachOutcome::Stopped => return,
                AttachOutcome::Refused(refusal) => refusal,
            };
            let is_first_failure = !retry.has_backed_off();
            let Some(wait) = retry.record_failure(&writer, &refusal) else {
                continue;
            };
            let refusal = retry.final_error(refusal);
            let is_at_limit = refusal.reason() == Reason::ResourceExhausted;
            self.board.set_limit_error(
                &self.subscription,
                is_at_limit.then(|| refusal.message.clone()),
            );
            if matches!(refusal.reason(), Reason::NotFound | Reason::Denied) {
                // The subscription was deleted, or this pod has lost its permission.
                self.publish_assignment(pb::Assignment::default());
            }
            // Warn only once per error, because it may persist until the permission is restored.
            let is_new_error = is_first_failure || last_error != refusal.message;
            let subscription = &*self.subscription;
            if is_new_error {
                tracing::warn!(
                    subscription,
                    "failed to attach to the Writer, retrying: {}",
                    refusal.message
                );
            } else {
                tracing::debug!(
                    subscription,
                    "failed to attach to the Writer, retrying in {wait:?}: {}",
                    refusal.message
                );
            }
            last_error = refusal.message;
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = sleep(wait) => {}
            }
        }
    }

    /// Runs one `Attach` call until it ends.
    async fn attach(
        &self,
        writer: &ReplicaHandle,
        retry: &mut Retry,
        filter: &mut ReportFilter,
        stop: &CancellationToken,
    ) -> AttachOutcome {
        let (requests, outgoing) = mpsc::channel(REQUESTS_LEN_MAX);
        let hello = pb::AttachHello {
            subscription: self.subscription.to_string(),
            pod: truncate(&self.pod, NAME_BYTES_MAX).to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            leases: self.lease_claims(),
        };
        let message = Some(Request::Hello(hello));
        // The channel is empty and open.
        requests.try_send(pb::AttachRequest { message }).ok();
        let mut changes = self.board.changes();
        let opening = async {
            let mut messages = writer
                .grpc_client()
                .attach(ReceiverStream::new(outgoing))
                .await?
                .into_inner();
            let first = messages.message().await?;
            Ok::<_, tonic::Status>((first, messages))
        };
        let opened = tokio::select! {
            biased;
            () = stop.cancelled() => return AttachOutcome::Stopped,
            opened = timeout(OPEN_TIMEOUT, opening) => opened,
        };
        let (first, mut messages) = match opened {
            Ok(Ok(opened)) => opened,
            Ok(Err(status)) => return AttachOutcome::Refused(Refusal::from_status(&status)),
            Err(_elapsed) => return AttachOutcome::Refused(connection_lost("request timed out")),
        };
        if let Err(refusal) = self.handle_message(first, filter) {
            return AttachOutcome::Refused(refusal);
        }
        retry.reset();
        let _attached = self.board.attach(&self.subscription);
        let mut full_reports = interval(FULL_REPORT_INTERVAL);
        full_reports.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A question is named after the milliseconds since this time.
        let attached_at = Instant::now();
        let mut erasure_checks = interval(erasures::CHECK_INTERVAL);
        erasure_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut reported = 0;
        let mut report_at = Instant::now();
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => {
                    self.report(&requests, filter, 0);
                    drop(requests);
                    detach(&mut messages).await;
                    return AttachOutcome::Stopped;
                }
                message = messages.message() => {
                    if let Ok(Some(pb::AttachResponse {
                        message: Some(Response::Erasures(check)),
                    })) = &message
                    {
                        let asked_at = attached_at.checked_add(Duration::from_millis(check.question));
                        self.erasures.observe(check.erasure_version, asked_at);
                        continue;
                    }
                    let message = message.map_err(|status| Refusal::from_status(&status));
                    match message.and_then(|message| self.handle_message(message, filter)) {
                        Ok(true) => reported = 0,
                        Ok(false) => {}
                        Err(refusal) => return AttachOutcome::Refused(refusal),
                    }
                    writer.report_response();
                    // Report even if the streams are idle. The Writer renews leases based on the
                    // pusher's last message, and grants none to a standby that does not report.
                    if self.is_exclusive() {
                        reported = self.report(&requests, filter, reported).unwrap_or(0);
                        report_at = Instant::now() + REPORT_INTERVAL_MIN;
                    }
                }
                _ = full_reports.tick() => reported = self.report(&requests, filter, 0).unwrap_or(0),
                _ = erasure_checks.tick() => {
                    let question = u64::try_from(attached_at.elapsed().as_millis()).unwrap_or(0);
                    let message = Some(Request::CheckErasures(question));
                    // If the channel is full, the next question replaces this one.
                    requests.try_send(pb::AttachRequest { message }).ok();
                }
                // A delayed report loses no change, because the next one includes everything after
                // `version`.
                () = self.wait_for_change(&mut changes, report_at) => {
                    reported = self.report(&requests, filter, reported).unwrap_or(0);
                    report_at = Instant::now() + REPORT_INTERVAL_MIN;
                }
            }
        }
    }

    /// Waits for a change that is to be reported. Only a requested report precedes `not_before`.
    async fn wait_for_change(&self, changes: &mut watch::Receiver<u64>, not_before: Instant) {
        tokio::select! {
            biased;
            () = self.board.wait_for_report_request(&self.subscription) => {}
            // The status board outlives this task, so this cannot fail.
            Ok(()) = async { sleep_until(not_before).await; changes.changed().await } => {}
        }
    }

    fn publish_assignment(&self, assignment: pb::Assignment) {
        let before = self
            .assignment
            .borrow()
            .as_ref()
            .map_or(0, |before| before.number);
        let number = before + 1;
        // Record the number first, so that an older applied assignment is not mistaken for this
        // one.
        self.board.assignment_received(&self.subscription, number);
        self.board.set_epoch(&self.subscription, assignment.epoch);
        // The cursors of a deleted subscription stay on the board until their workers have stopped.
        if !assignment.streams.is_empty() {
            self.board
                .set_at_least_once(&self.subscription, assignment.at_least_once);
        }
        let received_at = Instant::now();
        self.assignment.send_replace(Some(ReceivedAssignment {
            number,
            assignment,
            received_at,
        }));
    }

    /// Returns the leases in the last assignment, even if they have expired since.
    fn lease_claims(&self) -> Vec<pb::LeaseClaim> {
        let assigned = self.assignment.borrow();
        let leased = assigned
            .iter()
            .flat_map(|it| &it.assignment.streams)
            .filter(|it| it.leased);
        leased
            .map(|it| pb::LeaseClaim {
                stream: it.stream.clone(),
                failovers: it.failovers,
                shard: it.shard,
            })
            .collect()
    }

    fn is_exclusive(&self) -> bool {
        let assigned = self.assignment.borrow();
        assigned
            .as_ref()
            .is_some_and(|one| one.assignment.mode() == pb::DeliveryMode::Exclusive)
    }

    /// Handles a message from the Writer. Returns whether the next report must be a full one.
    fn handle_message(
        &self,
        message: Option<pb::AttachResponse>,
        filter: &mut ReportFilter,
    ) -> Result<bool, Refusal> {
        let message = message
            .ok_or_else(|| connection_lost("the Writer closed the subscription's connection"))?;
        let assignment = match message.message {
            Some(Response::Assignment(mut assignment)) => {
                self.erasures.observe(assignment.erasure_version, None);
                assignment.fill_shards();
                Some(assignment)
            }
            Some(Response::Leases(leases)) => self.with_leases(leases),
            Some(Response::Refused(refusal)) => return Err(refusal),
            // A newer Writer may send other messages. Each assignment is complete without them.
            Some(Response::Erasures(_)) | None => None,
        };
        let Some(assignment) = assignment else {
            return Ok(false);
        };
        let needs_full_report = filter.follow(&assignment);
        self.publish_assignment(assignment);
        Ok(needs_full_report)
    }

    /// Returns the last assignment with these leases, or `None` if the pusher continues to stand by.
    fn with_leases(&self, leases: pb::Leases) -> Option<pb::Assignment> {
        let received = self.assignment.borrow();
        let last = &received.as_ref()?.assignment;
        if leases.streams.is_empty() && !last.streams.iter().any(|it| it.leased) {
            return None;
        }
        let mut assignment = last.clone();
        assignment.set_leases(leases);
        Some(assignment)
    }

    /// Reports the changes after `version` and returns the new version, or `None` if the send
    /// buffer is full.
    fn report(
        &self,
        requests: &mpsc::Sender<pb::AttachRequest>,
        filter: &mut ReportFilter,
        version: u64,
    ) -> Option<u64> {
        let permit = requests.try_reserve().ok()?;
        let (mut streams, version) = self.board.reports(&self.subscription, version);
        streams.retain(|report| filter.admit(report));
        let mut append_error = self.board.appends().error().unwrap_or_default();
        let messages = streams.iter_mut().map(|report| &mut report.message);
        for text in messages.chain([&mut append_error]) {
            text.truncate(text.floor_char_boundary(REPORT_TEXT_BYTES_MAX));
        }
        let probe_error = self.board.probe_error(&self.subscription);
        let message = Some(Request::Report(pb::AttachReport {
            streams,
            health: self.application_health.health().into(),
            append_error,
            probe_error: probe_error
                .map(|it| format!("not ready, because {it}; see the pusher's log"))
                .unwrap_or_default(),
            has_accepted_records: self.application_health.has_accepted_records(),
            ..pb::AttachReport::default()
        }));
        permit.send(pb::AttachRequest { message });
        Some(version)
    }
}

/// Waits for the Writer to acknowledge the half-close, so that it reassigns the leases immediately.
async fn detach(messages: &mut tonic::Streaming<pb::AttachResponse>) {
    let ended = async { while let Ok(Some(_)) = messages.message().await {} };
    // An unreachable Writer lets the leases expire instead.
    drop(timeout(DETACH_TIMEOUT, ended).await);
}

fn connection_lost(message: &str) -> Refusal {
    Refusal::unknown(Reason::Unavailable, message)
}
