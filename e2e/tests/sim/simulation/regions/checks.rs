//! The comparisons with the model that follow each incident, and the end of the halts.

use anyhow::{Context, anyhow, bail, ensure};
use pyramid_e2e::history::record_key;
use pyramid_protocol::pb::v1::{Position, PushState};
use pyramid_writer::recover::HandIn;
use pyramid_writer::replica;
use tokio::time::{Instant, timeout};

use super::consumers::{ConsumerKind, PARKED, StreamLogs};
use super::histories::history_of;
use super::relay::RELAYED;
use super::{CHECK_INTERVAL, RegionEvent, RegionSimulation, WAIT_TIMEOUT, end_of, erasures};
use crate::simulation::admin::{self, ORDERS, POLL_INTERVAL};
use crate::simulation::pusher::fetcher;

impl RegionSimulation {
    /// Stops the load, and waits until each consumer is either exact or rightly halted.
    pub(super) async fn check_consumers(&mut self) -> anyhow::Result<()> {
        self.active_mut().stop_producer();
        let mut logs = StreamLogs::new();
        let end = Instant::now() + WAIT_TIMEOUT;
        loop {
            self.advance(CHECK_INTERVAL).await?;
            self.extend_logs(&mut logs).await?;
            let halts = self.active().halts().await?;
            let histories = self.histories.lock();
            let erasures = self.erasures.lock();
            histories.check(&logs[ORDERS])?;
            let mut verdict = Ok(());
            for consumer in &self.consumers {
                let name = consumer.name();
                let lost = consumer.lost_positions(&histories)?;
                let halt = halts.iter().find(|it| it.subscription == name);
                let may_halt = self.replication.is_some() || !consumer.is_archived_only();
                ensure!(
                    may_halt || (lost.is_empty() && halt.is_none()),
                    "{name} gets only archived records, but has lost {lost:?}: {halt:?}"
                );
                let settled = match halt {
                    None if consumer.kind == ConsumerKind::Endpoint => {
                        let endpoint = self.endpoint.lock();
                        endpoint.check(&logs[ORDERS], &histories, &erasures)
                    }
                    None if lost.is_empty() => consumer.check_exact(&logs, &histories, &erasures),
                    Some(halt)
                        if !lost.is_empty() && halt.state() == PushState::HaltedEpochChanged =>
                    {
                        let mut applied = consumer.database.records(consumer.stream())?.into_iter();
                        let new = applied.find(|it| history_of(*it) == histories.current());
                        ensure!(new.is_none(), "{name} has applied {new:?} beside {lost:?}");
                        Ok(())
                    }
                    Some(_) | None => Err(anyhow!("it has lost {lost:?}, and reports {halt:?}")),
                };
                verdict =
                    verdict
                        .and(settled.with_context(|| {
                            format!("{name} is neither exact nor rightly halted")
                        }));
            }
            if verdict.is_ok() || Instant::now() >= end {
                return verdict;
            }
        }
    }

    /// Adds the records that the streams have gained.
    async fn extend_logs(&mut self, logs: &mut StreamLogs) -> anyhow::Result<()> {
        let state = self.active().state()?;
        let orders = logs.entry(ORDERS).or_default();
        if (orders.len() as u64) < end_of(&state, ORDERS) {
            orders.extend(self.read_orders(orders.len() as u64, false).await?);
        }
        for stream in [RELAYED, PARKED] {
            let log = logs.entry(stream).or_default();
            let offsets = log.len() as u64..end_of(&state, stream);
            log.extend(admin::read(&self.active().network, stream, offsets).await?);
        }
        Ok(())
    }

    /// Reads [`ORDERS`] from an offset on, checks its placeholders, and returns all record numbers.
    async fn read_orders(&mut self, from: u64, fetches_chunks: bool) -> anyhow::Result<Vec<u64>> {
        let client = self.active_mut().client();
        let fetcher = fetches_chunks.then(|| fetcher(&self.active().writer.store));
        let reading = Box::pin(erasures::read(&client, from, fetcher));
        let rows = timeout(WAIT_TIMEOUT, reading).await.context("a read")??;
        let histories = self.histories.lock();
        let erasures = self.erasures.lock();
        self.events.extend(erasures.events(&rows, &histories));
        erasures.check_read(&rows, &histories)
    }

    /// Checks a read with locations, which shows what the chunks hold. The load must be stopped.
    pub(super) async fn check_chunks(&mut self) -> anyhow::Result<()> {
        let log = self.read_orders(0, true).await?;
        self.histories.lock().check(&log)
    }

    /// Counts what the consumers have gone through. They must be exact.
    pub(super) fn count_deliveries(&mut self) -> anyhow::Result<()> {
        let end = end_of(&self.active().state()?, ORDERS);
        let archived = self.consumer(ConsumerKind::Archived).unwrap();
        let applied = self.consumers[archived].database.records(ORDERS)?.len() as u64;
        self.count(RegionEvent::ErasedBeforeDelivery, applied < end);
        let has_repeats = self.endpoint.lock().has_repeats;
        self.count(RegionEvent::RepeatedEvent, has_repeats);
        let has_reused_offset = self.endpoint.lock().has_reused_offset();
        self.count(RegionEvent::ReusedEventOffset, has_reused_offset);
        Ok(())
    }

    /// Waits until all replicas of a replaced Writer have exited. Its bucket must then have the
    /// acknowledged records that the current history lacks, except for as many as a replica keeps.
    pub(super) async fn check_hand_in(&mut self, old: usize) -> anyhow::Result<()> {
        let mut handed_in = 0;
        let mut kept = 0;
        for _ in 0..self.regions[old].writer.len() {
            let exit = timeout(2 * WAIT_TIMEOUT, self.regions[old].writer.wait_for_exit()).await;
            match exit.context("an old replica is not fenced")??.1 {
                Err(replica::Error::Replaced { hand_in, .. }) => match hand_in {
                    HandIn::Complete(count) => handed_in = handed_in.max(count),
                    HandIn::KeepVolume { record_count, .. } => {
                        kept = kept.max(record_count.context("no count is reported")?);
                    }
                },
                ended => bail!("an old replica exited: {ended:?}"),
            }
        }
        let history = self.regions[old].history;
        let epoch = self.histories.lock().epoch(history);
        let fork = self.histories.lock().fork_offset(history, ORDERS);
        let (rows, _) = self.regions[old].salvage(epoch, fork).await?;
        let check = |row| self.erasures.lock().check_salvaged(history, row);
        let rows: Vec<_> = rows.into_iter().map(check).collect::<anyhow::Result<_>>()?;
        let mut missing = self.histories.lock().acknowledged_from(history, fork);
        let is_erased = |number| self.erasures.lock().has_key_of(number);
        missing.retain(|it| !rows.contains(&Some(*it)) && !is_erased(it.1));
        ensure!(
            missing.len() as u64 <= kept,
            "{missing:?} cannot be exported, but only {kept} records are reported as kept"
        );
        self.count(RegionEvent::HandIn, handed_in > 0);
        Ok(())
    }

    pub(super) async fn check_salvage(&mut self) -> anyhow::Result<()> {
        let live = self.active().history;
        let live_epoch = self.histories.lock().epoch(live);
        let erased_keys = self.erasures.lock().acknowledged_keys(live);
        for history in 0..live {
            let epoch = self.histories.lock().epoch(history);
            let fork = self.histories.lock().fork_offset(history, ORDERS);
            let (mut rows, committed_end) = self.active_mut().salvage(epoch, fork).await?;
            // An export applies only the erasures of later epochs. The import applies the others.
            let mut keys = rows.iter().filter_map(|it| it.1).map(record_key);
            ensure!(
                live_epoch < epoch || keys.all(|it| !erased_keys.contains(&it)),
                "the salvage {rows:?} has one of the erased keys {erased_keys:?}"
            );
            // The objects of a newer log may still arrive, and replace the others.
            rows.retain(|(offset, _)| *offset < committed_end);
            self.count(RegionEvent::Salvage, !rows.is_empty());
            let check = |row| self.erasures.lock().check_salvaged(history, row);
            let rows: Vec<_> = rows.into_iter().map(check).collect::<anyhow::Result<_>>()?;
            let rows = rows.into_iter().flatten().collect();
            let is_erased = |number| self.erasures.lock().has_key_of(number);
            self.histories
                .lock()
                .record_salvage(history, rows, is_erased)?;
        }
        Ok(())
    }

    /// Undoes and moves the consumers that have lost a position. Only one Writer may be running.
    pub(super) async fn end_halts(&mut self) -> anyhow::Result<()> {
        let mut moved = Vec::new();
        for index in 0..self.consumers.len() {
            let moves = self.consumers[index].undo(&self.histories.lock())?;
            let Some(from) = moves.first().and_then(|it| it.at) else {
                continue;
            };
            self.count_halt(index, from)?;
            self.wait_for_halt(index).await?;
            self.declare(index, moves).await?;
            moved.push(index);
        }
        for index in moved {
            self.wait_for("a consumer is moved", |run| {
                Ok(run.consumers[index]
                    .lost_positions(&run.histories.lock())?
                    .is_empty())
            })
            .await?;
            self.declare(index, Vec::new()).await?;
        }
        Ok(())
    }

    /// A pusher makes only the moves that it sees arrive.
    async fn wait_for_halt(&mut self, consumer: usize) -> anyhow::Result<()> {
        let name = self.consumers[consumer].name();
        let end = Instant::now() + WAIT_TIMEOUT;
        loop {
            let halts = self.active().halts().await.unwrap_or_default();
            if halts.iter().any(|it| it.subscription == name) {
                return Ok(());
            }
            ensure!(
                Instant::now() < end,
                "{name} has not halted within {WAIT_TIMEOUT:?}"
            );
            self.advance(POLL_INTERVAL).await?;
        }
    }

    fn count_halt(&mut self, consumer: usize, at: Position) -> anyhow::Result<()> {
        let consumer = &self.consumers[consumer];
        let is_archived_only = consumer.is_archived_only();
        let is_in_range = at.offset <= end_of(&self.active().state()?, consumer.stream());
        let history = self.histories.lock().find(at);
        let is_sibling = !self.histories.lock().is_ancestor(history);
        self.count(RegionEvent::HaltedInSibling, is_sibling && is_in_range);
        self.count(
            RegionEvent::ArchivedConsumerHalted,
            is_archived_only && !is_sibling,
        );
        self.count(
            RegionEvent::OnlyLiveConsumersHalted,
            self.replication.is_none(),
        );
        Ok(())
    }
}
