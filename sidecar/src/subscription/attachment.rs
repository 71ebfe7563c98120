//! Keeps a subscription attached to the Writer, receiving assignments and sending status reports.

use std::sync::Arc;
use std::time::Duration;

use pyramid_client::Client;
use pyramid_client::retry::Retry;
use pyramid_protocol::pb::v1::attach_request::Message as Request;
use pyramid_protocol::pb::v1::attach_response::Message as Response;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_runtime::Backoff;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use crate::delivery::application_health::HealthMonitor;
use crate::delivery::settings::ReceivedAssignment;
use crate::metrics::Metrics;
use crate::status::StatusBoard;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));
/// The time the Writer has to send the first assignment.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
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
    pub(crate) application_health: HealthMonitor,
    pub(crate) metrics: Metrics,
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
        let mut last_error = String::new();
        loop {
            let writer = self.client.writer();
            let end = tokio::select! {
                biased;
                end = self.attach(writer.grpc_client(), &mut retry, &stop) => end,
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
            self.metrics.attach_failures.inc();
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
        mut calls: pb::writer_client::WriterClient<tonic::transport::Channel>,
        retry: &mut Retry,
        stop: &CancellationToken,
    ) -> AttachOutcome {
        let (requests, outgoing) = mpsc::channel(REQUESTS_LEN_MAX);
        let hello = pb::AttachHello {
            subscription: self.subscription.to_string(),
            pod: self.pod.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            leases: self.lease_claims(),
        };
        send(&requests, Request::Hello(hello));
        let mut changes = self.board.changes();
        let opening = async {
            let mut messages = calls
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
        if let Err(refusal) = self.handle_message(first) {
            return AttachOutcome::Refused(refusal);
        }
        retry.reset();
        let _attached = self.board.attach(&self.subscription);
        let mut full_reports = interval(FULL_REPORT_INTERVAL);
        full_reports.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut reported = 0;
        let mut report_at = Instant::now();
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => {
                    self.report(&requests, 0);
                    drop(requests);
                    detach(&mut messages).await;
                    return AttachOutcome::Stopped;
                }
                message = messages.message() => {
                    let message = message.map_err(|status| Refusal::from_status(&status));
                    if let Err(refusal) = message.and_then(|message| self.handle_message(message)) {
                        return AttachOutcome::Refused(refusal);
                    }
                    // Report even if the streams are idle. The Writer renews leases based on the
                    // pusher's last message, and grants none to a standby that does not report.
                    if self.is_exclusive() {
                        reported = self.report(&requests, reported).unwrap_or(0);
                        report_at = Instant::now() + REPORT_INTERVAL_MIN;
                    }
                }
                _ = full_reports.tick() => reported = self.report(&requests, 0).unwrap_or(0),
                // A delayed report loses no change, because the next one includes everything after
                // `version`.
                () = self.wait_for_change(&mut changes, report_at) => {
                    reported = self.report(&requests, reported).unwrap_or(0);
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

    /// Handles a message from the Writer.
    fn handle_message(&self, message: Option<pb::AttachResponse>) -> Result<(), Refusal> {
        match message
            .ok_or_else(|| connection_lost("the Writer closed the subscription's connection"))?
            .message
        {
            Some(Response::Assignment(assignment)) => {
                self.publish_assignment(assignment);
                Ok(())
            }
            Some(Response::Refused(refusal)) => Err(refusal),
            // A newer Writer may send other messages. Each assignment is complete without them.
            None => Ok(()),
        }
    }

    /// Reports the changes after `version` and returns the new version, or `None` if the send
    /// buffer is full.
    fn report(&self, requests: &mpsc::Sender<pb::AttachRequest>, version: u64) -> Option<u64> {
        let (streams, version) = self.board.reports(&self.subscription, version);
        let health = self.application_health.health().into();
        let append_error = self.board.appends().error().unwrap_or_default();
        let report = pb::AttachReport {
            streams,
            health,
            append_error,
        };
        send(requests, Request::Report(report)).then_some(version)
    }
}

/// Waits for the Writer to acknowledge the half-close, so that it reassigns the leases immediately.
async fn detach(messages: &mut tonic::Streaming<pb::AttachResponse>) {
    let ended = async { while let Ok(Some(_)) = messages.message().await {} };
    // An unreachable Writer lets the leases expire instead.
    drop(timeout(DETACH_TIMEOUT, ended).await);
}

fn send(requests: &mpsc::Sender<pb::AttachRequest>, message: Request) -> bool {
    requests
        .try_send(pb::AttachRequest {
            message: Some(message),
        })
        .is_ok()
}

fn connection_lost(message: &str) -> Refusal {
    Refusal::unknown(Reason::Unavailable, message)
}
