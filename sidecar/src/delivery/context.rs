//! [`WorkerContext`]: what the workers of a subscription share.

use std::sync::Arc;

use pyramid_client::connection;
use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1 as pb;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::application_health::HealthMonitor;
use super::position_checks::CheckSchedule;
use crate::application::ApplicationClient;
use crate::application::negotiation::StreamView;
use crate::application::store_pacer::StorePacer;
use crate::config::Timing;
use crate::fault_log::FaultLog;
use crate::graceful_stop::GracefulStop;
use crate::memory::PushBudget;
use crate::metrics::Metrics;
use crate::read::shared::SharedReads;
use crate::read::stream::STALL_TIMEOUT;
use crate::status::StatusBoard;

/// The clients, limits and outputs of one subscription.
pub(crate) struct WorkerContext {
    pub(crate) reads: SharedReads,
    pub(crate) application: ApplicationClient,
    pub(crate) application_health: HealthMonitor,
    /// Limits the concurrent pushes to one application.
    pub(crate) push_slots: Arc<Semaphore>,
    /// Limits the streams whose last push timed out to half of those slots.
    pub(crate) retry_slots: Arc<Semaphore>,
    pub(crate) push_budget: PushBudget,
    pub(crate) checks: CheckSchedule,
    pub(crate) store_pacer: StorePacer,
    pub(crate) timing: Timing,
    pub(crate) graceful_stop: GracefulStop,
    pub(crate) board: StatusBoard,
    pub(crate) metrics: Metrics,
    pub(crate) faults: FaultLog,
}

impl WorkerContext {
    /// Fetches the leader's view of a stream. Fails with a message for the status.
    pub(super) async fn stream_view(&self, stream: &StreamName) -> Result<StreamView, String> {
        let request = pb::GetStreamRequest {
            stream: stream.to_string(),
        };
        match self.reads.context().client.get_stream(request).await {
            Ok(info) => StreamView::try_from(&info).map_err(|no_id| no_id.to_string()),
            Err(connection::Error::Refused(refusal)) => {
                Err(format!("query the Writer: {}", refusal.message))
            }
            Err(error) => Err(error.to_string()),
        }
    }

    /// Waits until the caller has stalled, while another stream could push but has no memory to read
    /// into.
    pub(super) async fn wait_for_memory_contention(&self) {
        let budget = &self.reads.context().budget;
        loop {
            sleep(STALL_TIMEOUT).await;
            budget.wait_for_memory_contention().await;
            if self.push_slots.available_permits() > 0 {
                return;
            }
        }
    }
}
