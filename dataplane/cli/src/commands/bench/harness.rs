//! The parts of the benchmark: the append workload, the temporary streams and the statistics.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt};
use pyramid_client::append::{AppendResult, Options, PendingAppend};
use pyramid_client::producer::ResumeState;
use pyramid_client::{AppendSession, Client};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Records, StreamName};
use pyramid_runtime::{Entropy, SystemEntropy};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::admin::{AdminConnection, CREATE_BATCH_LEN, create_request, grant_to_creator};
use crate::connection::WriterTarget;
use crate::output::ProgressIndicator;

/// The amount of unique data that is appended before records repeat. It is large enough that
/// compression does not benefit from the repetition.
const UNIQUE_BYTES: usize = 4 << 20;

/// The number of streams that are deleted at a time, so that their calls share syncs.
const CONCURRENT_CALLS: usize = 32;

// In these templates of a record, `$` is a random hexadecimal digit, `%` a decimal one, and `@` one
// of 16 letters. e2e/bench/load/records.go generates the same records for other systems.
const ORDER_START: &str =
    r#"{"id":"$$$$$$$$-$$$$-$$$$-$$$$-$$$$$$$$$$$$","type":"order.placed","items":["#;
const ORDER_ITEM: &str =
    r#"{"sku":"$$$$$$$$$$$$$$","name":"@@@@@@@@@@@@","quantity":1%,"cents":1%%%,"currency":"EUR"}"#;
const ORDER_END: &str = "]}";

/// The size and concurrency of the appends in a benchmark.
pub(super) struct Workload {
    pub(super) producers: u32,
    pub(super) records_per_append: usize,
    pub(super) record_bytes: usize,
    pub(super) in_flight: usize,
    /// Whether the appends have producer ids, so that they are retried after a failover.
    pub(super) is_idempotent: bool,
    /// The number of appends per second across all producers, if it is limited.
    pub(super) rate: Option<u32>,
    pub(super) end: StopCondition,
}

#[derive(Clone, Copy)]
pub(super) enum StopCondition {
    After(Duration),
    /// The total number of appends across all producers.
    Appends(u64),
}

#[derive(Default)]
pub(super) struct AppendStats {
    /// The time from getting an in-flight slot to receiving the response, per append.
    pub(super) latencies: Vec<Duration>,
    /// The number of refused appends, by reason.
    pub(super) refusals: BTreeMap<&'static str, u64>,
    /// The number of refused appends that may have been written.
    pub(super) unknown: u64,
    last_refusal: Option<String>,
    /// The longest time that a producer waited between two acknowledgements.
    pub(super) longest_pause: Duration,
    last_acknowledged: Option<Instant>,
    pub(super) elapsed: Duration,
}

impl Workload {
    /// Runs the producers, which append to `streams` in turn; an idempotent one keeps to the first.
    /// Fails if the append size is invalid or if every append was refused.
    pub(super) async fn run(
        &self,
        client: &Client,
        streams: &[StreamName],
        progress: &ProgressIndicator,
    ) -> anyhow::Result<AppendStats> {
        let streams: Arc<[StreamName]> = streams.into();
        let period = self
            .rate
            .map(|rate| Duration::from_secs(self.producers.into()) / rate);
        let appends: Arc<[Records]> = self.generate_appends()?.into();
        let turns = Arc::new(AtomicUsize::new(0));
        let mut producers = JoinSet::new();
        let start = Instant::now();
        for number in 0..self.producers {
            let producer = BenchProducer {
                client: client.clone(),
                name: self.is_idempotent.then(|| format!("bench-{number}")),
                options: Options {
                    in_flight_max: self.in_flight,
                    ..Options::default()
                },
                streams: Arc::clone(&streams),
                period,
                appends: Arc::clone(&appends),
                turns: Arc::clone(&turns),
                progress: progress.clone(),
            };
            let (deadline, count) = match self.end {
                StopCondition::After(time) => (Some(start + time), u64::MAX),
                StopCondition::Appends(all) => {
                    (None, appends_for_producer(all, self.producers, number))
                }
            };
            producers.spawn(producer.run(deadline, count));
        }
        let mut all = AppendStats::default();
        while let Some(one) = producers.join_next().await {
            all.add(one.context("producer task failed")??);
        }
        all.elapsed = start.elapsed();
        match all.last_refusal {
            Some(reason) if all.latencies.is_empty() => bail!("all appends were refused: {reason}"),
            _ => Ok(all),
        }
    }

    /// Generates distinct appends, which the producers send round-robin.
    fn generate_appends(&self) -> anyhow::Result<Vec<Records>> {
        let append_bytes = (self.records_per_append * self.record_bytes).max(1);
        let count_max = match self.end {
            StopCondition::Appends(all) => usize::try_from(all).unwrap_or(usize::MAX).max(1),
            StopCondition::After(_) => usize::MAX,
        };
        let count = (UNIQUE_BYTES / append_bytes).clamp(1, 4096).min(count_max);
        let append = |_| {
            let values = std::iter::repeat_with(|| value(self.record_bytes));
            let records = values.map(|value| pb::Record {
                value: value.into(),
                ..pb::Record::default()
            });
            let records: Vec<_> = records.take(self.records_per_append).collect();
            Records::encode(&records).context("invalid append size")
        };
        (0..count).map(append).collect()
    }
}

/// Returns an order in JSON with as many items as fit, padded with spaces. A tiny one is cut off.
fn value(len: usize) -> Vec<u8> {
    let frame_len = ORDER_START.len() + ORDER_END.len();
    let items = vec![ORDER_ITEM; (len + 1).saturating_sub(frame_len) / (ORDER_ITEM.len() + 1)];
    let items = items.join(",");
    let padding = " ".repeat(len.saturating_sub(frame_len + items.len()));
    let template = format!("{ORDER_START}{items}{padding}{ORDER_END}");
    let mut value = vec![0; len];
    SystemEntropy.fill(&mut value);
    for (byte, letter) in value.iter_mut().zip(template.bytes()) {
        let alphabet: &[u8] = match letter {
            b'$' => b"0123456789abcdef",
            b'%' => b"0123456789",
            b'@' => b"etaoinshrdlucmfw",
            _ => std::slice::from_ref(&letter),
        };
        *byte = alphabet
            .get(usize::from(*byte) % alphabet.len())
            .copied()
            .unwrap_or(letter);
    }
    value
}

/// Returns the indexes of the stream and of the records of the append with number `turn`.
/// Neighbours differ both in the log and in a stream, so that compression finds no repetition.
fn place_append(turn: usize, streams: usize, appends: usize) -> Option<(usize, usize)> {
    let round = turn.checked_div(streams)?;
    let stream = turn.checked_rem(streams)?;
    Some((stream, (stream + round).checked_rem(appends)?))
}

/// Returns the number of appends that producer `number` sends out of the total.
fn appends_for_producer(appends: u64, producers: u32, number: u32) -> u64 {
    let producers = u64::from(producers);
    appends / producers + u64::from(u64::from(number) < appends % producers)
}

impl AppendStats {
    /// Records the response and returns whether the append succeeded.
    fn record(&mut self, response: AppendResult, elapsed: Duration) -> bool {
        match response {
            Ok(_) => {
                self.latencies.push(elapsed);
                let now = Instant::now();
                let previous = self.last_acknowledged.replace(now).unwrap_or(now);
                self.longest_pause = self.longest_pause.max(now - previous);
            }
            Err(refusal) => {
                self.unknown += u64::from(refusal.effect() == pb::Effect::Unknown);
                *self
                    .refusals
                    .entry(refusal.reason().as_str_name())
                    .or_default() += 1;
                self.last_refusal.get_or_insert(refusal.message);
                return false;
            }
        }
        true
    }

    fn add(&mut self, other: Self) {
        self.latencies.extend(other.latencies);
        for (reason, count) in other.refusals {
            *self.refusals.entry(reason).or_default() += count;
        }
        self.unknown += other.unknown;
        self.longest_pause = self.longest_pause.max(other.longest_pause);
        self.last_refusal = self.last_refusal.take().or(other.last_refusal);
    }
}

enum BenchSession {
    Plain(AppendSession),
    Idempotent(pyramid_client::Producer),
}

struct BenchProducer {
    client: Client,
    /// The producer name, if appends are idempotent.
    name: Option<String>,
    options: Options,
    streams: Arc<[StreamName]>,
    /// The time between two appends, if the rate is limited.
    period: Option<Duration>,
    appends: Arc<[Records]>,
    /// The number of appends that all producers together have prepared.
    turns: Arc<AtomicUsize>,
    progress: ProgressIndicator,
}

impl BenchProducer {
    async fn run(self, deadline: Option<Instant>, count: u64) -> anyhow::Result<AppendStats> {
        let mut session = self.open().await?;
        let mut is_broken = false;
        let mut appended = AppendStats::default();
        let mut pending = FuturesUnordered::new();
        let mut due = self.period.map(|_| Instant::now());
        let mut next = self.next_append();
        let mut remaining = count;
        loop {
            let is_done =
                remaining == 0 || deadline.is_some_and(|deadline| Instant::now() >= deadline);
            if pending.is_empty() {
                if is_done {
                    return Ok(appended);
                }
                // A session accepts no more appends after a refusal.
                if std::mem::take(&mut is_broken) {
                    session = self.open().await?;
                }
            }
            let Some((records, stream)) = next else {
                return Ok(appended);
            };
            tokio::select! {
                biased;
                Some((response, elapsed, count)) = pending.next(), if !pending.is_empty() => {
                    if appended.record(response, elapsed) {
                        self.progress.add(count);
                    } else {
                        is_broken = true;
                    }
                }
                append = session.append(due, stream, records), if !is_done && !is_broken => {
                    due = due.zip(self.period).map(|(due, period)| due + period);
                    let start = Instant::now();
                    let count = u64::from(records.count());
                    pending.push(async move { (append.await, start.elapsed(), count) });
                    next = self.next_append();
                    remaining -= 1;
                }
            }
        }
    }

    fn next_append(&self) -> Option<(&Records, &StreamName)> {
        let turn = self.turns.fetch_add(1, Ordering::Relaxed);
        let (stream, records) = place_append(turn, self.streams.len(), self.appends.len())?;
        self.appends.get(records).zip(self.streams.get(stream))
    }

    async fn open(&self) -> anyhow::Result<BenchSession> {
        let Self {
            client,
            name,
            options,
            streams,
            ..
        } = self;
        let stream = streams.first().context("no stream")?.clone();
        let options = options.clone();
        let Some(name) = name else {
            return Ok(BenchSession::Plain(AppendSession::new(
                client.clone(),
                options,
            )));
        };
        let opened =
            pyramid_client::Producer::open(client, stream, name, ResumeState::New, options);
        Ok(BenchSession::Idempotent(
            opened.await.context("open a producer")?,
        ))
    }
}

impl BenchSession {
    async fn append(
        &mut self,
        due: Option<Instant>,
        stream: &StreamName,
        records: &Records,
    ) -> PendingAppend {
        if let Some(due) = due {
            sleep_until(due).await;
        }
        let session = match self {
            Self::Idempotent(producer) => return producer.append(records).await,
            Self::Plain(session) => session,
        };
        let request = pb::AppendRequest {
            stream: stream.to_string(),
            records: records.bytes().clone(),
            records_crc32c: Some(records.crc32c()),
            ..pb::AppendRequest::default()
        };
        session.append(request).await
    }
}

/// Temporary streams named `bench-…`.
pub(super) struct TempStreams {
    /// The name and the id of each.
    created: Vec<(StreamName, u64)>,
    admin: AdminConnection,
}

impl TempStreams {
    /// Creates the first stream.
    pub(super) async fn create(target: &WriterTarget) -> anyhow::Result<Self> {
        let mut streams = Self {
            created: Vec::new(),
            admin: target.admin().await?,
        };
        streams.multiply(1).await?;
        Ok(streams)
    }

    /// Creates streams until there are `count`, and returns all names.
    pub(super) async fn multiply(&mut self, count: usize) -> anyhow::Result<Vec<StreamName>> {
        while self.created.len() < count {
            let batch_len = (count - self.created.len()).min(CREATE_BATCH_LEN);
            create_streams(&mut self.admin, batch_len, &mut self.created).await?;
        }
        Ok(self.created.iter().map(|(name, _)| name.clone()).collect())
    }

    /// Deletes the streams. An error names the one that is left over.
    pub(super) async fn remove(self) -> anyhow::Result<()> {
        let delete = |(stream, id): (StreamName, u64)| {
            let mut admin = self.admin.clone();
            async move { admin.delete_stream(&stream, id).await }
        };
        let deletions = futures::stream::iter(self.created).map(delete);
        deletions
            .buffer_unordered(CONCURRENT_CALLS)
            .try_collect::<Vec<u64>>()
            .await?;
        Ok(())
    }
}

/// Creates streams with random names in one call. Their names and ids are added to `created` even
/// if one is refused, so that the others are deleted.
async fn create_streams(
    admin: &mut AdminConnection,
    count: usize,
    created: &mut Vec<(StreamName, u64)>,
) -> anyhow::Result<()> {
    let mut permissions = pb::StreamPermissions::default();
    grant_to_creator(&mut permissions, admin.caller())?;
    let mut names = Vec::new();
    let mut requests = Vec::new();
    for _ in 0..count {
        let stream: StreamName = format!("bench-{:016x}", SystemEntropy.u64()).parse()?;
        requests.push(create_request(
            stream.to_string(),
            &stream,
            pb::StreamSettings::default(),
            permissions.clone(),
        ));
        names.push(stream);
    }
    let outcomes = admin.put_streams(requests).await?;
    let mut result = Ok(());
    for (stream, outcome) in names.into_iter().zip(outcomes) {
        match outcome {
            Ok(declared) => created.push((stream, declared.stream.stream_id)),
            Err(refusal) => {
                result = Err(anyhow!("create stream {stream}: {}", refusal.message));
            }
        }
    }
    result
}

/// A summary of a latency distribution.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LatencySummary {
    p50: Duration,
    p99: Duration,
    max: Duration,
}

impl LatencySummary {
    /// Returns `None` if there are no samples.
    pub(super) fn from_samples(mut times: Vec<Duration>) -> Option<Self> {
        times.sort_unstable();
        let last = times.len().checked_sub(1)?;
        let at = |percent: usize| times.get(last * percent / 100).copied();
        Some(Self {
            p50: at(50)?,
            p99: at(99)?,
            max: at(100)?,
        })
    }

    /// Returns the percentiles in milliseconds.
    pub(super) fn to_json(self) -> Value {
        let ms = |time: Duration| round_to_thousandths(time.as_secs_f64() * 1e3);
        json!({ "p50": ms(self.p50), "p99": ms(self.p99), "max": ms(self.max) })
    }
}

impl fmt::Display for LatencySummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        let Self { p50, p99, max } = *self;
        write!(
            f,
            "p50 {:.2} ms, p99 {:.2} ms, max {:.2} ms",
            ms(p50),
            ms(p99),
            ms(max)
        )
    }
}

/// The throughput of fixed-size records.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Throughput {
    records_per_second: f64,
    /// Counts record values only. A megabyte is 1,000,000 bytes.
    megabytes_per_second: f64,
}

impl Throughput {
    pub(super) fn new(records: u64, record_bytes: usize, elapsed: Duration) -> Self {
        let records_per_second = records as f64 / elapsed.as_secs_f64().max(f64::MIN_POSITIVE);
        let megabytes_per_second = records_per_second * record_bytes as f64 / 1e6;
        Self {
            records_per_second,
            megabytes_per_second,
        }
    }

    pub(super) fn to_json(self) -> Value {
        json!({
            "records_per_second": self.records_per_second.round(),
            "megabytes_per_second": round_to_thousandths(self.megabytes_per_second),
        })
    }
}

impl fmt::Display for Throughput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:.0} records/s, {:.1} MB/s",
            self.records_per_second, self.megabytes_per_second
        )
    }
}

/// Rounds to three decimal places, which is the precision of the measurements.
fn round_to_thousandths(number: f64) -> f64 {
    (number * 1e3).round() / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appends_are_split_between_producers() {
        let shares = |appends| [0, 1, 2].map(|number| appends_for_producer(appends, 3, number));
        assert_eq!(shares(10), [4, 3, 3]);
        assert_eq!(shares(2), [1, 1, 0]);
    }

    #[test]
    fn values_are_json_of_the_requested_length() {
        for (len, items) in [(78, 0), (167, 0), (168, 1), (1024, 10)] {
            let text = value(len);
            let order: Value = serde_json::from_slice(&text).unwrap();
            assert_eq!(
                (text.len(), order["items"].as_array().unwrap().len()),
                (len, items)
            );
            assert_ne!(text, value(len));
        }
        assert_eq!(value(3), b"{\"i");
    }

    #[test]
    fn no_stream_gets_the_same_records_twice_in_a_row() {
        let places: Vec<_> = (0..8)
            .map(|turn| place_append(turn, 4, 2).unwrap())
            .collect();
        assert_eq!(
            places,
            [
                (0, 0),
                (1, 1),
                (2, 0),
                (3, 1),
                (0, 1),
                (1, 0),
                (2, 1),
                (3, 0)
            ]
        );
    }

    #[test]
    fn latency_reports_p50_p99_and_max() {
        let times = (0..=100).rev().map(Duration::from_millis).collect();
        let latency = LatencySummary::from_samples(times).unwrap();
        assert_eq!(
            latency.to_json(),
            json!({ "p50": 50.0, "p99": 99.0, "max": 100.0 })
        );
        assert_eq!(
            latency.to_string(),
            "p50 50.00 ms, p99 99.00 ms, max 100.00 ms"
        );
        assert_eq!(LatencySummary::from_samples(Vec::new()), None);
    }

    #[test]
    fn rate_reports_records_and_megabytes() {
        let rate = Throughput::new(3000, 1000, Duration::from_millis(1500));
        let expected = json!({ "records_per_second": 2000.0, "megabytes_per_second": 2.0 });
        assert_eq!(rate.to_json(), expected);
        assert_eq!(rate.to_string(), "2000 records/s, 2.0 MB/s");
    }
}
