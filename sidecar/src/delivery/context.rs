//! [`WorkerContext`]: what the workers of a subscription share.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use pyramid_client::connection;
use pyramid_protocol::StreamName;
use pyramid_protocol::origin::Origin;
use pyramid_protocol::pb::v1 as pb;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::application_health::HealthMonitor;
use super::outputs::Outputs;
use super::position_checks::CheckSchedule;
use crate::application::ApplicationClient;
use crate::application::identity::HandlerIdentity;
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
    pub(crate) identity: HandlerIdentity,
    /// The ids of the streams in the latest assignment.
    pub(crate) assigned_ids: Mutex<BTreeSet<u64>>,
    pub(crate) outputs: Arc<Outputs>,
    pub(crate) application_health: HealthMonitor,
    /// Limits the concurrent pushes to one application.
    pub(crate) push_slots: Arc<Semaphore>,
    /// Limits the streams whose last push timed out to half of those slots.
    pub(crate) retry_slots: Arc<Semaphore>,
    pub(crate) push_budget: PushBudget,
    pub(crate) checks: CheckSchedule,
    pub(crate) samples: CheckSchedule,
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
        let info = self.stream_info(stream).await?;
        StreamView::try_from(&info).map_err(|no_id| no_id.to_string())
    }

    /// Fetches the leader's view of a stream, and the imports that have copied records into it.
    pub(super) async fn stream_with_origins(
        &self,
        stream: &StreamName,
    ) -> Result<(StreamView, Vec<Origin>), String> {
        let info = self.stream_info(stream).await?;
        let view = StreamView::try_from(&info).map_err(|no_id| no_id.to_string())?;
        if info.cursor_count == 0 {
            return Ok((view, Vec::new()));
        }
        let cursors = self.reads.context().client.list_cursors(stream.as_str());
        let cursors = cursors.await.map_err(|error| describe(&error))?;
        let origins = cursors
            .iter()
            .filter_map(|it| Origin::from_cursor(&it.name, &it.value));
        let own = origins.filter(|it| it.copy_id == info.stream_id);
        Ok((view, own.collect()))
    }

    async fn stream_info(&self, stream: &StreamName) -> Result<pb::StreamInfo, String> {
        let request = pb::GetStreamRequest {
            stream: stream.to_string(),
        };
        let info = self.reads.context().client.get_stream(request).await;
        info.map_err(|error| describe(&error))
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

fn describe(error: &connection::Error) -> String {
    if let connection::Error::Refused(refusal) = error {
        return format!("query the Writer: {}", refusal.message);
    }
    error.to_string()
}
