//! [`StreamWorker`]: the loop around a [`Delivery`]. It samples the inputs, lets the [`Executor`]
//! perform each action, and handles all interruptions in [`StreamWorker::perform`].

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::{Position, Shard};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::action::{Action, Event, Inputs, Signals};
use super::context::WorkerContext;
use super::executor::Executor;
use super::lease::{self, Lease};
use super::machine::Delivery;
use super::publisher::Publisher;
use super::settings::StreamSettings;
use super::shard_group::{GroupClient, ShardGroup};
use crate::application::HandlerProperties;
use crate::application::adapter::{Adapter, IsActive};
use crate::read::erasures::{KnownErasures, ReadStamp};
use crate::read::shared::ShardReader;
use crate::status::ParkedTotal;
use crate::subscribed_stream::SubscribedStream;

/// The time that a shard gets to store its position when it stops.
const FINAL_STORE_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the delivery of one shard.
pub(crate) struct StreamWorker {
    shared: Arc<WorkerContext>,
    key: SubscribedStream,
    group: Arc<ShardGroup>,
    handler: HandlerProperties,
    executor: Executor,
    publisher: Publisher,
    /// The read that fills the delivery's buffer.
    reader: Option<ShardReader>,
    /// The stamp of the last read. It outlasts the reader, as a copy of the records can.
    stamp: watch::Sender<Option<ReadStamp>>,
    /// The stream's turns in the subscription's schedules of position checks.
    check_turn: Option<Instant>,
    sample_turn: Option<Instant>,
    settings: watch::Receiver<Arc<StreamSettings>>,
    lease: watch::Receiver<Lease>,
    signals: SignalReceivers,
    /// The ancestor whose split the shard waits for, and its position.
    parent: watch::Receiver<Option<(Shard, Position)>>,
    stop: CancellationToken,
}

impl StreamWorker {
    pub(crate) fn new(
        shared: Arc<WorkerContext>,
        key: SubscribedStream,
        group: Arc<ShardGroup>,
        settings: watch::Receiver<Arc<StreamSettings>>,
        lease: watch::Receiver<Lease>,
        stop: CancellationToken,
    ) -> Self {
        let (parent_sender, parent) = watch::channel(None);
        // The guarantee chooses the handler once, because a change of it replaces the worker.
        let at_least_once = settings.borrow().at_least_once;
        let writer = at_least_once.map(|_| shared.reads.context().client.clone());
        let application = shared.application.with_positions_in(writer);
        let stamp = watch::Sender::new(None);
        let erasures = shared.reads.context().erasures.clone();
        let is_active = is_active(settings.clone(), lease.clone(), stamp.subscribe(), erasures);
        let pacer = shared.store_pacer.clone();
        let faults = shared.faults.clone();
        let adapter = Adapter::new(&application, &key, pacer, faults, is_active, stop.clone());
        let group_client = GroupClient {
            application,
            shared: Arc::clone(&shared),
            group: Arc::clone(&group),
            key: key.clone(),
            settings: settings.clone(),
            parent: parent_sender,
        };
        Self {
            handler: adapter
                .as_ref()
                .map(Adapter::properties)
                .unwrap_or_default(),
            executor: Executor::new(
                Arc::clone(&shared),
                key.cursor.stream.clone(),
                group_client,
                adapter,
            ),
            publisher: Publisher::new(Arc::clone(&shared), key.clone(), Arc::clone(&group)),
            signals: SignalReceivers {
                disconnects: shared.application.disconnects(),
                mismatches: shared.board.mismatches(&key.subscription).subscribe(),
                group_progress: group.progress(),
                mixes_connections: shared.application.mixes_connections(),
            },
            reader: None,
            stamp,
            check_turn: None,
            sample_turn: None,
            shared,
            key,
            group,
            settings,
            lease,
            parent,
            stop,
        }
    }

    /// Delivers until the worker is stopped, and then waits for any push in flight. Continues the
    /// total of the worker that it replaces, and returns its own.
    pub(crate) async fn run(mut self, parked: ParkedTotal) -> ParkedTotal {
        let delivery = &mut Delivery::new(self.key.clone(), self.handler, &self.inputs());
        delivery.set_parked_total(parked);
        while !self.stop.is_cancelled() {
            self.collect(delivery);
            if self
                .next_check(delivery)
                .is_some_and(|at| at <= Instant::now())
            {
                delivery.request_check();
            }
            let inputs = self.inputs();
            let action = delivery.next_action(&inputs);
            let Inputs {
                settings,
                has_lease,
                ..
            } = inputs;
            if matches!(action, Action::Suspend) {
                // The report that follows lets another pusher continue at the stored position.
                self.executor.flush(FINAL_STORE_TIMEOUT).await;
            }
            self.follow(delivery);
            if let Some(event) = self.perform(action, delivery, &settings, has_lease).await {
                if matches!(event, Event::Pushed(_)) {
                    // The application may be past the records that were buffered before the push.
                    self.collect(delivery);
                }
                delivery.apply(event, &self.inputs());
                self.follow(delivery);
            }
        }
        self.executor.flush(FINAL_STORE_TIMEOUT).await;
        if let Some((stored, next)) = delivery.stop(&self.inputs())
            && timeout(FINAL_STORE_TIMEOUT, self.executor.store(stored, next)).await == Ok(true)
        {
            delivery.report_stored(next);
        }
        self.publisher.publish(delivery);
        delivery.parked_total()
    }

    /// Performs an action that was decided with these settings and this state of the lease. Returns
    /// `None` if it is interrupted or has no result.
    async fn perform(
        &mut self,
        action: Action,
        delivery: &mut Delivery,
        settings: &StreamSettings,
        had_lease: bool,
    ) -> Option<Event> {
        self.shared.board.set_wait(&self.key, action.wait_cause());
        if let Action::Read(position) = action {
            self.reader = None;
            let reads = &self.shared.reads;
            let reader = reads.join(&self.key.cursor, position, settings.archived_only);
            self.stamp.send_replace(Some(reader.stamp()));
            self.reader = Some(reader);
        }
        let in_flight = action.offsets_in_flight();
        let is_abortable = !matches!(action, Action::Send { .. } | Action::Park(..));
        let may_stall = matches!(
            action,
            Action::Send { .. } | Action::Reserve(_) | Action::AwaitArchive(_)
        );
        let is_idle = matches!(action, Action::Wait { .. });
        if let Some(reader) = self.reader.as_ref().filter(|_| !may_stall && !is_idle) {
            reader.hold();
        }
        let check_at = is_idle.then(|| self.next_check(delivery)).flatten();
        let interrupts = |latest: &Arc<StreamSettings>| match &in_flight {
            // The application may hang on a skipped record for minutes. As after a timeout, the next
            // push detects whether this one was applied.
            Some(offsets) => latest.skips.has_new_skip(&settings.skips, offsets),
            None if is_idle && latest.check_ticket != settings.check_ticket => true,
            None => is_abortable && latest.is_reconfigured(settings),
        };
        let mut reconfigured = pin!(async { self.settings.wait_for(interrupts).await.is_ok() });
        let mut contended = pin!(self.shared.wait_for_memory_contention());
        let mut operation = pin!(self.executor.execute(action, settings.push_timeout));
        loop {
            tokio::select! {
                biased;
                event = &mut operation => return event,
                () = self.stop.cancelled() => break,
                is_assigned = &mut reconfigured => {
                    if !is_assigned {
                        self.stop.cancel();
                    }
                    return None;
                }
                () = lease::wait_for_change(&mut self.lease, had_lease), if is_abortable => {
                    return None;
                }
                () = or_never(self.reader.as_ref().map(ShardReader::changed)), if is_idle => {
                    return None;
                }
                () = self.signals.changed(), if is_idle => return None,
                () = or_never(check_at.map(sleep_until)) => return None,
                // The last two branches do not interrupt the action.
                () = &mut contended, if may_stall && self.reader.is_some() => {
                    delivery.release_buffer();
                    self.reader = None;
                }
                Ok(()) = self.parent.changed() => {
                    if let Some((parent, at)) = *self.parent.borrow() {
                        delivery.report_parent(parent, at);
                    }
                    self.publisher.publish(delivery);
                }
            }
        }
        // Only a push in flight delays the stop.
        in_flight.as_ref()?;
        let graceful_stop = &self.shared.graceful_stop;
        if !self.handler.has_database {
            // A replay replaces this worker. If the request were still open, the next worker would
            // send it again, and the endpoint would process both.
            let exit = graceful_stop.stop_token();
            let finishing = exit.run_until_cancelled(&mut operation);
            if let Ok(Some(event)) = timeout(settings.push_timeout, finishing).await {
                return event;
            }
        }
        let wait = graceful_stop.final_push_timeout();
        timeout(wait, operation).await.ok()?
    }

    fn inputs(&mut self) -> Inputs<'_> {
        let application = &self.shared.application;
        let reads = self.shared.reads.context();
        Inputs {
            now: Instant::now(),
            entropy: reads.client.entropy(),
            // The lease is read first, so that the settings that arrived with it are never missed.
            has_lease: self.lease.borrow().is_held(),
            settings: Arc::clone(&self.settings.borrow()),
            signals: self.signals.sample(&reads.erasures),
            is_read_outdated: self
                .stamp
                .borrow()
                .is_some_and(|it| reads.erasures.is_outdated(it)),
            has_retry_slot: self.executor.has_retry_slot(),
            mixes_connections: *self.signals.mixes_connections.borrow_and_update(),
            open_gate: self.group.open_gate(),
            is_memory_contended: reads.budget.is_contended(),
            push_records_max: application
                .push_records_max()
                .min(self.executor.push_records_max()),
            push_bytes_max: application
                .push_bytes_max()
                .min(self.executor.push_bytes_max()),
        }
    }

    /// Moves what was read into the delivery's buffer.
    fn collect(&mut self, delivery: &mut Delivery) {
        let is_failing = delivery.is_failing();
        if let Some((reader, buffer)) = self.reader.as_mut().zip(delivery.buffer_mut()) {
            reader.collect(buffer, is_failing);
        }
    }

    /// Publishes the delivery's new state, and releases what it no longer needs.
    fn follow(&mut self, delivery: &mut Delivery) {
        self.reader.take_if(|_| delivery.buffer().is_none());
        self.executor.release_unneeded(delivery);
        self.publisher.publish(delivery);
    }

    /// Returns when the periodic position check is next considered.
    fn next_check(&mut self, delivery: &Delivery) -> Option<Instant> {
        let shared = &*self.shared;
        let now = Instant::now();
        let due = delivery.check_due_at(&shared.timing)?;
        let check_at = shared.checks.check_at(&mut self.check_turn, due, now);
        let sample_due = delivery.sample_due_at(&shared.timing, shared.application.uses_tickets());
        let sample_at = sample_due.and_then(|due| {
            let wait_max = shared.timing.idle_check;
            (shared.samples).check_within(&mut self.sample_turn, due, now, wait_max)
        });
        Some(sample_at.map_or(check_at, |it| it.min(check_at)))
    }
}

/// Lets an adapter see a pause, a lost lease or an erasure during a push.
fn is_active(
    settings: watch::Receiver<Arc<StreamSettings>>,
    lease: watch::Receiver<Lease>,
    stamp: watch::Receiver<Option<ReadStamp>>,
    erasures: KnownErasures,
) -> IsActive {
    Box::new(move || {
        let has_lease = lease.borrow().is_held();
        let is_outdated = stamp.borrow().is_some_and(|it| erasures.is_outdated(it));
        has_lease && !is_outdated && !settings.borrow().paused
    })
}

/// The sources of the [`Signals`].
struct SignalReceivers {
    disconnects: watch::Receiver<u64>,
    mismatches: watch::Receiver<u64>,
    group_progress: watch::Receiver<u64>,
    mixes_connections: watch::Receiver<bool>,
}

impl SignalReceivers {
    fn sample(&mut self, erasures: &KnownErasures) -> Signals {
        Signals {
            disconnects: *self.disconnects.borrow_and_update(),
            mismatches: *self.mismatches.borrow_and_update(),
            group_progress: *self.group_progress.borrow_and_update(),
            erasures: erasures.changes(),
        }
    }

    /// Waits for a change since the last sample.
    async fn changed(&mut self) {
        tokio::select! {
            biased;
            Ok(()) = self.disconnects.changed() => {}
            Ok(()) = self.mismatches.changed() => {}
            Ok(()) = self.group_progress.changed() => {}
            Ok(()) = self.mixes_connections.changed() => {}
            else => pending().await,
        }
    }
}

async fn or_never(future: Option<impl Future<Output = ()>>) {
    match future {
        Some(future) => future.await,
        None => pending().await,
    }
}
