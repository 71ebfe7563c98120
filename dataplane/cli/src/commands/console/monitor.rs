//! [`Monitor`]: samples the replicas, subscriptions and streams, and derives rates and histories.
//!
//! A sample that fails replaces the previous one, so old good news is never shown.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures::future::join_all;
use parking_lot::Mutex;
use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1 as pb;
use pyramid_runtime::{Clock, SystemClock, millis};
use pyramid_telemetry::commands::{self, complete_command};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::access::StreamAccess;
use super::{manual, or_error};
use crate::cluster::Cluster;
use crate::commands::replica::report::{self, WriterReport};
use crate::commands::stream::control::to_json;
use crate::commands::{replica, stream, sub};
use crate::connection::{self, ChunkArgs, WriterTarget};
use crate::preview::retention_text;

/// The pause between two samples. It grows to twice the time of a slow one, up to 10 s.
const INTERVAL: Duration = Duration::from_secs(2);
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
const STREAMS_TIMEOUT: Duration = Duration::from_secs(120);

/// The number of points in a history of lag. Beyond it, neighbours are merged.
const HISTORY_LEN_MAX: usize = 120;
/// The number of streams on one page of the list.
const PAGE_LEN: usize = 50;
/// The number of streams whose connection and compression are remembered.
const OPEN_STREAMS_MAX: usize = 4 * PAGE_LEN;

/// The system that a console shows.
pub(crate) enum Source {
    /// A Writer with fixed addresses.
    Writer(Box<WriterTarget>),
    /// The `pyramid dev` that serves this console.
    OwnDev(Box<WriterTarget>),
    /// The flags that select a `pyramid dev`, whose ports may change when it restarts.
    OtherDev(Box<connection::Args>),
    /// A namespace, and the name of its Writer if there are several.
    Cluster(Box<Cluster>, Option<String>),
}

pub(super) struct Monitor {
    source: Source,
    chunks: ChunkArgs,
    /// Wake the samplers. Streams are listed only while a page asks, because there may be many.
    status_wanted: Notify,
    streams_wanted: Notify,
    status: watch::Sender<Option<Value>>,
    streams: watch::Sender<Option<Result<Arc<StreamList>, Value>>>,
    open_streams: Mutex<HashMap<StreamName, Arc<StreamAccess>>>,
}

/// The streams that the user may see, sorted by name.
struct StreamList {
    listed_at: Instant,
    /// Each stream with its records per second since the previous list.
    streams: Vec<(pb::StreamInfo, Option<f64>)>,
    /// Why other streams are missing.
    notes: Vec<String>,
}

#[derive(Deserialize)]
pub(super) struct StreamsQuery {
    #[serde(default)]
    search: String,
    #[serde(default)]
    sort: SortKey,
    #[serde(default)]
    page: usize,
    /// Whether to return only the totals.
    #[serde(default)]
    totals: bool,
}

/// Names sort upwards, and everything else downwards.
#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
enum SortKey {
    #[default]
    Name,
    Rate,
    Records,
    Size,
    Recent,
}

/// The lag in records at Unix times in milliseconds. `None` means that it was unknown.
#[derive(Debug, Default, PartialEq)]
struct LagHistory {
    points: Vec<(u64, Option<u64>)>,
    /// The time that one point covers. It doubles whenever the history is full.
    step_ms: u64,
}

impl LagHistory {
    /// Adds a sample. A point keeps the worst lag of its time, and unknown is the worst.
    fn add(&mut self, time_ms: u64, lag: Option<u64>) {
        match self.points.last_mut() {
            Some((start_ms, worst)) if time_ms < *start_ms + self.step_ms => {
                *worst = worst.zip(lag).map(|(a, b)| a.max(b));
            }
            Some(_) | None => self.points.push((time_ms, lag)),
        }
        if self.points.len() > HISTORY_LEN_MAX {
            self.step_ms = (2 * self.step_ms).max(4_000);
            for (time_ms, lag) in std::mem::take(&mut self.points) {
                self.add(time_ms, lag);
            }
        }
    }
}

/// Where a [`Source`] is at the moment.
enum Location<'a> {
    Writer(Box<WriterTarget>),
    Cluster(&'a Cluster, Option<&'a str>),
}

impl Source {
    fn locate(&self) -> anyhow::Result<Location<'_>> {
        Ok(match self {
            Self::Writer(target) | Self::OwnDev(target) => Location::Writer(target.clone()),
            Self::OtherDev(flags) => Location::Writer(Box::new(flags.clone().target()?)),
            Self::Cluster(cluster, name) => Location::Cluster(cluster, name.as_deref()),
        })
    }

    fn label(&self) -> Option<String> {
        Some(match self.locate().ok()? {
            Location::Writer(target) => format!("Writer {}", target.writers().join(", ")),
            Location::Cluster(cluster, _) => cluster.label(),
        })
    }

    async fn writer(&self) -> anyhow::Result<WriterReport> {
        match self.locate()? {
            Location::Writer(target) => replica::list::report(&target).await,
            Location::Cluster(cluster, name) => cluster.replica_report(name).await,
        }
    }

    async fn subscriptions(&self) -> anyhow::Result<Vec<Value>> {
        match self.locate()? {
            Location::Writer(target) => sub::statuses_of_writer(&target).await,
            Location::Cluster(cluster, _) => sub::statuses_of_cluster(cluster).await,
        }
    }

    async fn streams(&self) -> anyhow::Result<(Vec<pb::StreamInfo>, Vec<String>)> {
        match self.locate()? {
            Location::Writer(target) => Ok((target.list_streams("").await?, Vec::new())),
            Location::Cluster(cluster, _) => cluster.visible_streams().await,
        }
    }
}

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let result = timeout(limit, Box::pin(call)).await.ok();
    result.with_context(|| format!("no response within {} s", limit.as_secs()))?
}

async fn pause_after(start: Instant) {
    sleep(INTERVAL.max(2 * start.elapsed()).min(STATUS_TIMEOUT)).await;
}

impl Monitor {
    pub(super) fn new(source: Source, chunks: ChunkArgs) -> Self {
        Self {
            source,
            chunks,
            status_wanted: Notify::new(),
            streams_wanted: Notify::new(),
            status: watch::Sender::new(None),
            streams: watch::Sender::new(None),
            open_streams: Mutex::default(),
        }
    }

    /// Starts the histories of lag, which otherwise start with the first request.
    pub(super) fn start(&self) {
        self.status_wanted.notify_one();
    }

    /// Samples forever.
    pub(super) async fn run(&self) {
        tokio::join!(self.sample_status(), self.sample_streams());
    }

    async fn sample_status(&self) {
        self.status_wanted.notified().await;
        let mut histories = BTreeMap::new();
        loop {
            let start = Instant::now();
            let (writer, mut subscriptions) = tokio::join!(
                within(STATUS_TIMEOUT, self.source.writer()),
                within(STATUS_TIMEOUT, self.source.subscriptions()),
            );
            add_histories(
                &mut histories,
                subscriptions.as_deref_mut().ok(),
                SystemClock.wall_ms(),
            );
            let problems = match &writer {
                Ok(report) => report.problems(),
                Err(error) => vec![report::failure(error)],
            };
            self.status.send_replace(Some(json!({
                "source": self.source.label(),
                // The page makes its own commands from this one.
                "list_command": commands::words(&complete_command("pyramid stream ls")),
                "keeps_address": matches!(self.source, Source::OwnDev(_)),
                "manual": manual::paths(),
                "problems": problems,
                "writer": or_error(writer.map(|it| json!(it))),
                "subscriptions": or_error(subscriptions.map(Value::Array)),
            })));
            pause_after(start).await;
        }
    }

    async fn sample_streams(&self) {
        let mut previous: Option<Arc<StreamList>> = None;
        loop {
            // After a pause, neither the last list nor a rate since then is current.
            if timeout(STATUS_TIMEOUT, self.streams_wanted.notified())
                .await
                .is_err()
            {
                previous = None;
                self.streams.send_replace(None);
                self.streams_wanted.notified().await;
            }
            let start = Instant::now();
            let listed = within(STREAMS_TIMEOUT, self.source.streams()).await;
            let list = listed.map(|it| Arc::new(StreamList::new(it, start, previous.as_deref())));
            previous = list.as_ref().ok().cloned();
            self.streams
                .send_replace(Some(list.map_err(|error| or_error(Err(error)))));
            pause_after(start).await;
        }
    }

    pub(super) async fn status(&self) -> Value {
        self.start();
        latest(&self.status).await.unwrap_or_default()
    }

    /// Returns one page of the streams, and the totals of all.
    pub(super) async fn streams(&self, query: &StreamsQuery) -> anyhow::Result<Value> {
        self.streams_wanted.notify_one();
        let list = match latest(&self.streams).await.context("stopped")? {
            Ok(list) => list,
            Err(error) => return Ok(error),
        };
        let found = if query.totals {
            Vec::new()
        } else {
            list.select(query)
        };
        let page = found
            .iter()
            .skip(query.page.saturating_mul(PAGE_LEN))
            .take(PAGE_LEN);
        let rows = join_all(page.map(|(info, rate)| self.row(info, *rate))).await;
        let infos = || list.streams.iter().map(|(info, _)| info);
        let now_ms = SystemClock.wall_ms();
        let mut problems: Vec<_> = infos()
            .filter_map(|it| {
                Some((
                    &it.name,
                    stream::problems::find(it, now_ms).into_iter().next()?,
                ))
            })
            .collect();
        problems.sort_by_key(|(_, problem)| problem.severity);
        let outbox_count = |it: &pb::StreamInfo| it.outboxes.len() + it.outboxes_omitted as usize;
        Ok(json!({
            "problems": problems.iter().take(PAGE_LEN).collect::<Vec<_>>(),
            "problem_count": problems.len(),
            "outbox_count": infos().map(outbox_count).sum::<usize>(),
            "streams": rows,
            "matches": found.len(),
            "page_len": PAGE_LEN,
            "age_ms": millis(list.listed_at.elapsed()),
            "count": list.streams.len(),
            "rate": list.streams.iter().map(|(_, rate)| *rate).sum::<Option<f64>>(),
            "bytes": infos().map(stream_bytes).fold(0, u64::saturating_add),
            "recovery_point_ms": infos().map(|it| it.recovery_point_ms).filter(|it| *it > 0).min(),
            "notes": list.notes.iter().take(PAGE_LEN).collect::<Vec<_>>(),
        }))
    }

    /// Returns a stream as `pyramid stream info` prints it, and what the page adds to that.
    pub(super) async fn row(&self, info: &pb::StreamInfo, rate: Option<f64>) -> Value {
        let compression = async {
            self.open(&info.name.parse()?)
                .await?
                .compression(info)
                .await
        };
        let compression = match info.chunk_count {
            0 => None,
            _ => within(INTERVAL, compression).await.ok(),
        };
        json!({
            "info": to_json(info),
            "problems": stream::problems::find(info, SystemClock.wall_ms()),
            "rate": rate,
            "bytes": stream_bytes(info),
            "compression": compression,
            "retention": retention_text(&info.settings.unwrap_or_default()),
        })
    }

    /// Connects to the Writer of a stream, or reuses the last connection.
    pub(super) async fn open(&self, name: &StreamName) -> anyhow::Result<Arc<StreamAccess>> {
        let location = self.source.locate()?;
        let is_current = |access: &Arc<StreamAccess>| match &location {
            Location::Writer(target) => access.can_serve(target),
            // Finding the Writer of a stream would take requests to the API server.
            Location::Cluster(..) => access.is_recent(),
        };
        let cached = self.open_streams.lock().get(name).cloned();
        if let Some(access) = cached.filter(is_current) {
            return Ok(access);
        }
        let (target, full_name) = match location {
            Location::Writer(target) => (*target, name.clone()),
            Location::Cluster(cluster, _) => Box::pin(cluster.resolve_stream(name)).await?,
        };
        let neighbour = self
            .open_streams
            .lock()
            .values()
            .find(|it| it.can_serve(&target))
            .cloned();
        let access = match neighbour {
            Some(neighbour) => neighbour.for_stream(full_name),
            None => StreamAccess::open(&target, full_name, self.chunks.clone()).await?,
        };
        let access = Arc::new(access);
        let mut open = self.open_streams.lock();
        if open.len() >= OPEN_STREAMS_MAX {
            open.clear();
        }
        open.insert(name.clone(), Arc::clone(&access));
        Ok(access)
    }
}

/// Waits for the first sample, and then returns the latest one.
async fn latest<T: Clone>(samples: &watch::Sender<Option<T>>) -> Option<T> {
    samples
        .subscribe()
        .wait_for(Option::is_some)
        .await
        .ok()?
        .clone()
}

/// Returns the size of the chunks plus that of the records that are not shipped yet.
fn stream_bytes(info: &pb::StreamInfo) -> u64 {
    info.shipped_bytes.saturating_add(info.unshipped_bytes)
}

/// Extends the history of each subscription, and adds it to its status. If there is no list, all
/// lags are unknown.
fn add_histories(
    histories: &mut BTreeMap<String, LagHistory>,
    subscriptions: Option<&mut [Value]>,
    time_ms: u64,
) {
    let Some(subscriptions) = subscriptions else {
        return histories
            .values_mut()
            .for_each(|history| history.add(time_ms, None));
    };
    let mut before = std::mem::take(histories);
    for status in subscriptions.iter_mut().filter_map(Value::as_object_mut) {
        let name = status.get("name").map(Value::to_string).unwrap_or_default();
        let mut history = before.remove(&name).unwrap_or_default();
        history.add(time_ms, status.get("lag_records").and_then(Value::as_u64));
        status.insert("history".to_owned(), json!(history.points));
        histories.insert(name, history);
    }
}

impl StreamList {
    fn new(
        (infos, notes): (Vec<pb::StreamInfo>, Vec<String>),
        listed_at: Instant,
        previous: Option<&Self>,
    ) -> Self {
        let rate = |info: &pb::StreamInfo| {
            let Self {
                streams,
                listed_at: before,
                ..
            } = previous?;
            let index = streams
                .binary_search_by(|(old, _)| old.name.cmp(&info.name))
                .ok();
            let old = index
                .and_then(|index| streams.get(index))
                .map(|(old, _)| old);
            let old = old.filter(|old| old.stream_id == info.stream_id)?;
            let appended = info.next_offset.saturating_sub(old.next_offset);
            Some(appended as f64 / (listed_at - *before).as_secs_f64())
        };
        let streams = infos.into_iter().map(|info| (rate(&info), info));
        Self {
            listed_at,
            streams: streams.map(|(rate, info)| (info, rate)).collect(),
            notes,
        }
    }

    fn select(&self, query: &StreamsQuery) -> Vec<&(pb::StreamInfo, Option<f64>)> {
        let search = query.search.trim().to_lowercase();
        let found = self
            .streams
            .iter()
            .filter(|(it, _)| it.name.to_lowercase().contains(&search));
        let mut found: Vec<_> = found.collect();
        found.sort_by_key(|(info, rate)| {
            std::cmp::Reverse(match query.sort {
                SortKey::Name => 0,
                // The bits of floats that are not negative sort as their values do.
                SortKey::Rate => rate.unwrap_or(0.0).to_bits(),
                SortKey::Records => info.next_offset.saturating_sub(info.first_offset),
                SortKey::Size => stream_bytes(info),
                SortKey::Recent => info.last_time_ms,
            })
        });
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_bounded_and_keeps_its_start_peaks_and_gaps() {
        let mut history = LagHistory::default();
        for second in (0..86_400).step_by(2) {
            let lag = match second {
                1_000 => Some(99),
                50_000 => None,
                _ => Some(1),
            };
            history.add(second * 1_000, lag);
            assert!(history.points.len() <= HISTORY_LEN_MAX);
        }
        let unusual = history
            .points
            .iter()
            .map(|(_, lag)| *lag)
            .filter(|lag| *lag != Some(1));
        assert_eq!(
            (history.points[0].0, Vec::from_iter(unusual)),
            (0, vec![Some(99), None])
        );
    }

    #[test]
    fn busiest_of_100_000_streams_comes_first() {
        let list = |busy: u64, at, previous| {
            let info = |number: u64| pb::StreamInfo {
                name: format!("Stream-{number:05}"),
                next_offset: if number == 77_777 { busy } else { 5 },
                ..Default::default()
            };
            StreamList::new(((0..100_000).map(info).collect(), Vec::new()), at, previous)
        };
        let first = list(5, Instant::now(), None);
        let second = list(25, first.listed_at + INTERVAL, Some(&first));
        let search = "stream-7".to_owned();
        let query = StreamsQuery {
            search,
            sort: SortKey::Rate,
            page: 0,
            totals: false,
        };
        assert_eq!(first.select(&query)[0].1, None);
        let found = second.select(&query);
        assert_eq!(
            (found.len(), &*found[0].0.name, found[0].1),
            (10_000, "Stream-77777", Some(10.0))
        );
    }
}
