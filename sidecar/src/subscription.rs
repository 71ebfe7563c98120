//! Runs one subscription: follows its route, keeps it attached, and runs a worker for each of its
//! streams, or for each of their shards.

mod attachment;
mod report_filter;

use std::collections::BTreeMap;
use std::sync::Arc;

use pyramid_client::ReadBudget;
use pyramid_protocol::pb::v1::PushState;
use pyramid_protocol::shard::cursor_name;
use pyramid_protocol::{Cursor, Shard};
use pyramid_runtime::net::Connect;
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::application::ApplicationClient;
use crate::application::identity::HandlerIdentity;
use crate::application::store_pacer::StorePacer;
use crate::config::Timing;
use crate::delivery::application_health::HealthMonitor;
use crate::delivery::context::WorkerContext;
use crate::delivery::lease::Lease;
use crate::delivery::outputs::Outputs;
use crate::delivery::position_checks::CheckSchedule;
use crate::delivery::settings::{ReceivedAssignment, StreamSettings, unsupported_reason};
use crate::delivery::shard_group::ShardGroup;
use crate::delivery::worker::StreamWorker;
use crate::error::Error;
use crate::fault_log::FaultLog;
use crate::graceful_stop::GracefulStop;
use crate::memory::PushBudget;
use crate::metrics::Metrics;
use crate::read::erasures::KnownErasures;
use crate::read::shared::SharedReads;
use crate::read::stream::ReadContext;
use crate::routes::{DeliveryRoute, Routes};
use crate::status::{ParkedTotal, StatusBoard};
use crate::subscribed_stream::SubscribedStream;
use crate::subscription::attachment::AttachmentTask;

/// Keeps one subscription attached and pushes its streams.
pub(crate) struct SubscriptionTask {
    /// The subscription's name on the Writer.
    pub(crate) name: Arc<str>,
    pub(crate) routes: watch::Receiver<Arc<Routes>>,
    /// The transport to the application.
    pub(crate) connect: Arc<dyn Connect>,
    pub(crate) pod: String,
    /// The name of the Pod's workload, and all of the Pod's subscriptions.
    pub(crate) workload: String,
    pub(crate) subscriptions: Vec<Arc<str>>,
    pub(crate) outputs: Arc<Outputs>,
    pub(crate) board: StatusBoard,
    pub(crate) metrics: Metrics,
    pub(crate) memory: ReadBudget,
    pub(crate) push_slots: Arc<Semaphore>,
    pub(crate) retry_slots: Arc<Semaphore>,
    pub(crate) push_budget: PushBudget,
    pub(crate) timing: Timing,
    pub(crate) graceful_stop: GracefulStop,
}

impl SubscriptionTask {
    /// Runs until pushes stop. Waits for a route, and restarts whenever the route changes.
    /// Returns [`Error::Application`] or [`Error::Task`].
    pub(crate) async fn run(mut self) -> Result<(), Error> {
        let stop = self.graceful_stop.stop_token().clone();
        while !stop.is_cancelled() {
            let delivery = self
                .routes
                .borrow_and_update()
                .delivery(&self.name)
                .cloned();
            if let Some(delivery) = delivery {
                self.follow(&delivery, &stop).await?;
                continue;
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                changed = self.routes.changed() => if changed.is_err() { break },
            }
        }
        self.graceful_stop.subscription_finished();
        Ok(())
    }

    /// Delivers until pushes stop or the route changes.
    async fn follow(
        &mut self,
        delivery: &DeliveryRoute,
        stop: &CancellationToken,
    ) -> Result<(), Error> {
        let route_stop = stop.child_token();
        let serving = self.serve(delivery, route_stop.clone())?;
        let Self { name, routes, .. } = self;
        let is_another = |routes: &Arc<Routes>| routes.delivery(name) != Some(delivery);
        let moved = async {
            // If the sender is gone, the route can no longer change.
            if routes.wait_for(is_another).await.is_ok() {
                tracing::info!(
                    subscription = &**name,
                    "the subscription's route has changed, reconnecting"
                );
                route_stop.cancel();
            }
        };
        tokio::pin!(serving, moved);
        tokio::select! {
            biased;
            served = &mut serving => served,
            () = &mut moved => serving.await,
        }
    }

    fn serve(
        &self,
        delivery: &DeliveryRoute,
        stop: CancellationToken,
    ) -> Result<impl Future<Output = Result<(), Error>> + Send + use<>, Error> {
        let DeliveryRoute {
            upstream,
            application,
        } = delivery;
        // Streams whose pushes hang leave half of the turns to the others.
        let retry_slots = match application.limits.concurrency_max {
            Some(turns) => Arc::new(Semaphore::new((turns as usize / 2).max(1))),
            None => Arc::clone(&self.retry_slots),
        };
        let identity =
            HandlerIdentity::new(&self.workload, application, &self.name, &self.subscriptions);
        let application =
            ApplicationClient::new(Arc::clone(&self.connect), application).map_err(|_invalid| {
                Error::Application {
                    address: application.to_string(),
                }
            })?;
        let (assignment, assigned) = watch::channel(None);
        let application_health =
            HealthMonitor::new(Arc::clone(&self.name), self.metrics.clone(), stop.clone());
        let probing = Box::pin(application_health.clone().run(
            application.clone(),
            assigned.clone(),
            self.timing.push_timeout,
        ));
        let erasures = KnownErasures::default();
        let attachment = AttachmentTask {
            client: upstream.client.clone(),
            board: self.board.clone(),
            subscription: Arc::clone(&self.name),
            pod: self.pod.clone(),
            assignment,
            erasures: erasures.clone(),
            application_health: application_health.clone(),
        };
        let shared = WorkerContext {
            reads: SharedReads::new(ReadContext {
                client: upstream.client.clone(),
                fetcher: upstream.fetcher.clone(),
                budget: self.memory.clone(),
                erasures,
                metrics: self.metrics.clone(),
            }),
            application,
            identity,
            assigned_ids: parking_lot::Mutex::default(),
            outputs: Arc::clone(&self.outputs),
            metrics: self.metrics.clone(),
            board: self.board.clone(),
            push_slots: Arc::clone(&self.push_slots),
            retry_slots,
            push_budget: self.push_budget.clone(),
            checks: CheckSchedule::new(self.timing.check_gap),
            samples: CheckSchedule::new(self.timing.sample_check),
            store_pacer: StorePacer::default(),
            faults: FaultLog::default(),
            application_health,
            timing: self.timing,
            graceful_stop: self.graceful_stop.clone(),
        };
        let board = self.board.clone();
        let name = Arc::clone(&self.name);
        let workers = WorkerSet::new(Arc::new(shared), Arc::clone(&self.name));
        Ok(async move {
            // Detach only after the pushes have finished, so that the leases are held until then.
            let leave = CancellationToken::new();
            let working = async {
                let worked = workers.run(assigned, stop.clone()).await;
                // This ends the probes if the workers have failed.
                stop.cancel();
                leave.cancel();
                worked
            };
            let ((), (), worked) = tokio::join!(attachment.run(leave.clone()), probing, working);
            board.retain(&name, |_| false);
            worked
        })
    }
}

/// The workers of one subscription.
pub(crate) struct WorkerSet {
    shared: Arc<WorkerContext>,
    subscription: Arc<str>,
    running: BTreeMap<Cursor, RunningWorker>,
    tasks: JoinSet<(Cursor, ParkedTotal)>,
    /// The worker that has exited since the last reconciliation. The Writer's total lags behind.
    exited: Option<(Cursor, ParkedTotal)>,
    retry_token: String,
}

struct RunningWorker {
    settings: watch::Sender<Arc<StreamSettings>>,
    lease: watch::Sender<Lease>,
    group: Arc<ShardGroup>,
    stop: CancellationToken,
}

impl RunningWorker {
    fn is_outdated(&self, settings: &StreamSettings) -> bool {
        settings.needs_restart(&self.settings.borrow())
    }
}

impl WorkerSet {
    pub(crate) fn new(shared: Arc<WorkerContext>, subscription: Arc<str>) -> Self {
        Self {
            shared,
            subscription,
            running: BTreeMap::new(),
            tasks: JoinSet::new(),
            exited: None,
            retry_token: String::new(),
        }
    }

    /// Runs one worker per assigned cursor, until it is stopped and all workers have exited.
    pub(crate) async fn run(
        mut self,
        mut assigned: watch::Receiver<Option<ReceivedAssignment>>,
        stop: CancellationToken,
    ) -> Result<(), Error> {
        loop {
            let assignment = assigned.borrow_and_update().clone();
            if let Some(assigned) = assignment {
                self.reconcile(&assigned, &stop);
                self.shared
                    .board
                    .assignment_applied(&self.subscription, assigned.number);
                self.shared.board.mark_assigned(&self.subscription);
            }
            self.exited = None;
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                changed = assigned.changed() => if changed.is_err() { break },
                Some(ended) = self.tasks.join_next() => self.handle_exit(ended)?,
            }
        }
        // The streams stay on the board, so that the final report includes their positions.
        while let Some(ended) = self.tasks.join_next().await {
            ended.map_err(Error::Task)?;
        }
        Ok(())
    }

    /// Removes an exited worker. If its stream was reassigned, the next reconciliation restarts it.
    fn handle_exit(
        &mut self,
        ended: Result<(Cursor, ParkedTotal), JoinError>,
    ) -> Result<(), Error> {
        let (cursor, parked) = ended.map_err(Error::Task)?;
        self.running.remove(&cursor);
        self.shared.board.remove(&self.key(&cursor));
        self.exited = Some((cursor, parked));
        Ok(())
    }

    /// Starts, updates and stops workers to match an assignment.
    fn reconcile(&mut self, assigned: &ReceivedAssignment, stop: &CancellationToken) {
        let ReceivedAssignment {
            assignment,
            received_at,
            ..
        } = assigned;
        if self.retry_token != assignment.retry_token {
            self.retry_token.clone_from(&assignment.retry_token);
            self.shared.application.forget_mixed_connections();
        }
        let ids = assignment.streams.iter().filter_map(|it| it.stream_id);
        *self.shared.assigned_ids.lock() = ids.collect();
        let push_timeout = self.shared.timing.push_timeout;
        let is_http = self.shared.application.http().is_some();
        let unsupported = unsupported_reason(assignment, is_http);
        let mut wanted = BTreeMap::new();
        let mut skips = BTreeMap::new();
        for assigned in &assignment.streams {
            let (Ok(stream), Ok(shard)) =
                (assigned.stream.parse(), Shard::from_field(assigned.shard))
            else {
                let name = cursor_name(&assigned.stream, assigned.shard);
                tracing::error!("the Writer assigned a stream with the invalid name {name:?}");
                continue;
            };
            let cursor = Cursor { stream, shard };
            let skips = *skips
                .entry(&assigned.stream)
                .or_insert(assigned.skips.as_slice());
            let settings =
                StreamSettings::from_assignment(assignment, assigned, skips, push_timeout);
            let settings = settings.filter(|_| unsupported.is_none());
            let lease = Lease::from_assignment(assignment.mode(), assigned, *received_at);
            wanted.insert(cursor, settings.map(|settings| (settings, lease)));
        }
        for (cursor, running) in &self.running {
            if !matches!(wanted.get(cursor), Some(Some(_))) {
                running.stop.cancel();
            }
        }
        // A nonexistent stream has no worker that would remove its status on exit.
        self.shared.board.retain(&self.subscription, |cursor| {
            wanted.contains_key(cursor) || self.running.contains_key(cursor)
        });
        for (cursor, wanted) in wanted {
            match (wanted, self.running.get(&cursor)) {
                // The next worker starts when this one has exited.
                (Some((settings, _)), Some(running)) if running.is_outdated(&settings) => {
                    running.stop.cancel();
                    running.lease.send_replace(Lease::Absent);
                }
                (Some((settings, lease)), Some(running)) => {
                    if **running.settings.borrow() != settings {
                        running.settings.send_replace(Arc::new(settings));
                    }
                    running
                        .lease
                        .send_if_modified(|now| std::mem::replace(now, lease) != lease);
                }
                (Some((settings, lease)), None) => self.start(cursor, settings, lease, stop),
                (None, Some(_)) => {}
                (None, None) => {
                    let unreadable = "the stream does not exist, or this pod may not read it; check \
                                      its name, and add the pod's identity to its readers. On \
                                      Kubernetes, a new list replaces the default, so start it with \
                                      {serviceAccount: \"*\"}";
                    self.shared.board.update(&self.key(&cursor), |status| {
                        status.state = PushState::Retrying;
                        unsupported
                            .unwrap_or(unreadable)
                            .clone_into(&mut status.message);
                    });
                }
            }
        }
    }

    fn start(
        &mut self,
        cursor: Cursor,
        settings: StreamSettings,
        lease: Lease,
        stop: &CancellationToken,
    ) {
        let replaced = self.exited.take_if(|(it, _)| *it == cursor);
        let parked = replaced.map(|(_, total)| total).unwrap_or_default();
        self.shared.board.update(&self.key(&cursor), |status| {
            status.state = PushState::Asking;
            status.parked_records = parked.records;
            status.parked_time_ms = parked.time_ms;
        });
        let (lease, lease_rx) = watch::channel(lease);
        let stop = stop.child_token();
        let is_of_same_stream = |other: &Cursor| {
            other.stream == cursor.stream && other.shard.count() == cursor.shard.count()
        };
        let other_shard = self
            .running
            .iter()
            .find(|(other, running)| is_of_same_stream(other) && !running.is_outdated(&settings));
        let group =
            other_shard.map_or_else(Arc::default, |(_, running)| Arc::clone(&running.group));
        let (settings, settings_rx) = watch::channel(Arc::new(settings));
        let worker = StreamWorker::new(
            Arc::clone(&self.shared),
            self.key(&cursor),
            Arc::clone(&group),
            settings_rx,
            lease_rx,
            stop.clone(),
        );
        self.running.insert(
            cursor.clone(),
            RunningWorker {
                settings,
                lease,
                group,
                stop,
            },
        );
        self.tasks.spawn(async move {
            let parked = worker.run(parked).await;
            (cursor, parked)
        });
    }

    fn key(&self, cursor: &Cursor) -> SubscribedStream {
        SubscribedStream {
            subscription: Arc::clone(&self.subscription),
            cursor: cursor.clone(),
        }
    }
}
