//! [`Publisher`]: passes the status and the [`Effect`]s of a delivery on to the board, the metrics,
//! the log and the other workers.

use std::sync::Arc;

use pyramid_protocol::{Position, Shard};
use pyramid_telemetry::{commands, log_commands};
use tokio::time::Instant;
use tracing::Level;

use super::action::Effect;
use super::context::WorkerContext;
use super::machine::Delivery;
use super::shard_group::ShardGroup;
use crate::status::PushStatus;
use crate::subscribed_stream::SubscribedStream;

/// Publishes the state of one delivery.
pub(super) struct Publisher {
    shared: Arc<WorkerContext>,
    key: SubscribedStream,
    group: Arc<ShardGroup>,
    /// The status on the board. Most steps do not change it, and then take no lock.
    status: PushStatus,
}

impl Publisher {
    pub(super) fn new(
        shared: Arc<WorkerContext>,
        key: SubscribedStream,
        group: Arc<ShardGroup>,
    ) -> Self {
        Self {
            shared,
            key,
            group,
            status: PushStatus::default(),
        }
    }

    pub(super) fn publish(&mut self, delivery: &mut Delivery) {
        let status = delivery.status();
        let is_new_message = status.message != self.status.message;
        if status != self.status {
            self.shared
                .board
                .update(&self.key, |it| it.clone_from(&status));
            self.status = status;
        }
        for effect in delivery.take_effects() {
            self.handle(effect, is_new_message);
        }
    }

    fn handle(&self, effect: Effect, is_new_message: bool) {
        let WorkerContext { board, metrics, .. } = &*self.shared;
        let PushStatus { state, message, .. } = &self.status;
        let stream = &self.key.cursor;
        let subscription = &*self.key.subscription;
        match effect {
            Effect::CheckAll => board.check_all(subscription),
            Effect::ForgetOtherShards => self.group.forget(),
            Effect::ReportNow => board.request_report(subscription),
            Effect::CaughtUp => board.mark_caught_up(&self.key),
            Effect::Responded {
                outcome,
                records,
                took,
            } => metrics.record_response(outcome, records, took),
            Effect::PushFailed(failure) => metrics.push_failures.inc(failure),
            Effect::Violation(violation) => {
                if self.admit(&violation.to_string()) {
                    tracing::error!(%stream, subscription, "{violation}");
                }
            }
            Effect::Retrying { fault } => {
                if is_new_message && self.admit(&fault) {
                    tracing::warn!(%stream, subscription, "{message}");
                }
            }
            Effect::Halted { is_shared } => {
                if !is_shared || self.admit(&format!("{} {state:?}", stream.stream)) {
                    let completed = commands::complete(message);
                    tracing::error!(%stream, subscription, "stream halted: {completed}");
                    let commands = commands::in_backticks(message);
                    log_commands!(Level::INFO, commands, %stream, subscription);
                }
            }
            Effect::Started { at, reason } => self.key.log_start(at, reason),
            Effect::RecordsAccepted => self.shared.application_health.set_has_accepted_records(),
            Effect::WentBack { from, to } => {
                if self.admit(&format!("{} went back", stream.stream)) {
                    tracing::warn!(
                        %stream, subscription,
                        "the application has accepted {from}, but is at {to}; resuming there. If \
                         its database was not restored, check that it commits before it responds"
                    );
                }
            }
            Effect::Mismatch(actual) => self.log_mismatch(actual),
            Effect::Skipped { records, before } => {
                metrics.skipped_records.inc_by(records);
                tracing::info!(%stream, subscription, "skipped {records} records before {before}");
            }
            Effect::Parked { at, target, reason } => {
                metrics.parked_records.inc();
                tracing::warn!(
                    %stream, subscription, "parked the record at {at} in {target}: {reason:?}"
                );
            }
            Effect::Moved { from, to } => tracing::warn!(
                %stream, subscription, "the application has moved from {from} to {to}"
            ),
            Effect::BufferCorrupted(error) => {
                tracing::error!(%stream, subscription, "discarding the read-ahead buffer: {error}");
            }
        }
    }

    /// A restore affects all shards of a stream, so only one of them logs it.
    fn log_mismatch(&self, actual: Option<Position>) {
        let stream = &self.key.cursor;
        let subscription = &*self.key.subscription;
        let is_sharded = stream.shard != Shard::WHOLE;
        let fault = format!("{} mismatch {}", stream.stream, actual.is_some());
        if is_sharded && !self.admit(&fault) {
            return;
        }
        if let Some(position) = actual {
            tracing::info!(
                %stream, subscription, "resuming at the application's position {position}"
            );
        } else if is_sharded {
            tracing::warn!(%stream, subscription, "the application has lost the shard's position");
        } else {
            tracing::warn!(
                %stream, subscription, "the application has lost its position; starting over"
            );
        }
    }

    fn admit(&self, fault: &str) -> bool {
        self.shared.faults.admit(fault, Instant::now())
    }
}
