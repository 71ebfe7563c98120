//! The metrics that are computed at scrape time.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Offset, StreamName};
use pyramid_telemetry::metrics::{Collector, Scrape, Unit};
use tokio::sync::watch;

use crate::log::raft::Consensus;
use crate::member::attachments::Pusher;
use crate::member::{Member, Phase};
use crate::memory::Share;
use crate::ops::health::Vitals;
use crate::state::live_index::LiveIndex;
use crate::state::{State, Stream};

/// The maximum number of series per metric. Beyond it, per-stream offsets are omitted and only the
/// largest lags are reported.
const SERIES_MAX: usize = 1_000;

/// The estimated memory of a stream with its names and permissions, without chunks and producers.
const STREAM_BYTES: usize = 3_000;

/// The estimated memory of a committed chunk in the state.
const CHUNK_BYTES: usize = 300;

/// The estimated memory of a producer, including its deduplication history.
const PRODUCER_BYTES: usize = 1_500;

/// Collects the gauges of a replica.
pub(crate) struct Collected {
    pub(crate) phase: watch::Receiver<Phase>,
    pub(crate) vitals: Arc<Vitals>,
}

/// The values that are read under the state lock.
#[derive(Default)]
struct Contents {
    streams: u64,
    subscriptions: u64,
    live_bytes: u64,
    /// The log time of the oldest unshipped record.
    live_since_ms: Option<u64>,
    live_index_bytes: u64,
    memory_bytes: u64,
    open_seals: u64,
    streams_deleting: u64,
    /// The running time of the oldest seal that is waiting to be uploaded.
    oldest_sealed_ms: Option<u64>,
    /// This is empty if there are more than [`SERIES_MAX`] streams.
    next_offsets: Vec<(StreamName, Offset)>,
    /// The [`SERIES_MAX`] largest closed streams, in descending order.
    closed_streams: Vec<ClosedStream>,
    lags: Lags,
}

/// A stream whose Kubernetes object is gone but whose records are retained.
struct ClosedStream {
    name: StreamName,
    id: String,
    size_bytes: u64,
}

/// The lag of applications, as totals and as the largest individual lags.
#[derive(Debug, Default, PartialEq)]
struct Lags {
    /// The [`SERIES_MAX`] largest lags, in descending order.
    largest: Vec<Lag>,
    records: u64,
    max_records: u64,
}

#[derive(Clone, Debug, PartialEq)]
struct Lag {
    subscription: String,
    stream: String,
    pod: String,
    records: u64,
}

impl Collector for Collected {
    fn collect(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        let member = match &*self.phase.borrow() {
            Phase::Serving(member) => Some(Arc::clone(member)),
            Phase::Empty | Phase::Starting(_) => None,
        };
        let member = member.as_deref();
        scrape.info("build", "The version", &[("version", env!("CARGO_PKG_VERSION"))])?;
        scrape.gauge(
            "serving",
            None,
            "1 once the replica holds data and takes requests",
            u64::from(member.is_some()),
        )?;
        self.raft(scrape)?;
        log(scrape, member)?;
        scrape.gauge_if(
            "key_file_refused",
            None,
            "1 while the key file cannot be read, or lacks a key that is in use",
            member.map(|member| u64::from(member.chunks.keks.is_refused())),
        )?;
        scrape.gauge_if(
            "keys_needed",
            None,
            "Keys of the key file that something in the object store needs",
            member.map(keys_needed),
        )?;
        in_flight(scrape, member)?;
        client_memory(scrape, member)?;
        let pushers = member.map(|member| member.attachments.pushers()).unwrap_or_default();
        let attached = count(pushers.len());
        let contents = member
            .map(|member| member.view.read(|state, live| Contents::look(state, live, &pushers)));
        contents.unwrap_or_default().write(scrape, member, attached)
    }
}

impl Collected {
    fn raft(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        let consensus = self.vitals.consensus();
        let leads = consensus.and_then(Consensus::leads).is_some();
        let leader = consensus.and_then(Consensus::leader);
        scrape.gauge("leader", None, "1 while this replica leads", u64::from(leads))?;
        scrape.gauge(
            "leader_known",
            None,
            "1 while this replica knows a leader",
            u64::from(leader.is_some()),
        )?;
        scrape.gauge_if("term", None, "Raft's term", consensus.map(Consensus::term))?;
        scrape.gauge_if(
            "committed_index",
            None,
            "Last entry of the log that is committed, as far as this replica knows",
            consensus.and_then(Consensus::committed),
        )?;
        scrape.gauge_if(
            "applied_index",
            None,
            "Last entry of the log that is applied here",
            self.vitals.applied(),
        )
    }
}

fn log(scrape: &mut Scrape<'_>, member: Option<&Member>) -> fmt::Result {
    let usage = member.map(Member::usage);
    scrape.gauge_if(
        "wal_used",
        Some(Unit::Bytes),
        "Write-ahead log, with the index of its live records in memory and the room to ship them",
        usage.map(|usage| usage.used_bytes),
    )?;
    scrape.gauge_if(
        "wal_max",
        Some(Unit::Bytes),
        "Budget of the write-ahead log, without a spare file",
        usage.map(|usage| usage.max_bytes),
    )?;
    scrape.gauge_if(
        "wal_refuses",
        None,
        "1 while appends are refused because the log or its disk is full",
        usage.map(|usage| u64::from(usage.refuses_appends())),
    )?;
    scrape.gauge_if(
        "snapshot_index",
        None,
        "Last entry of the log that is in a published snapshot; missing without one",
        member.and_then(|member| member.view.snapshot()).map(|snapshot| snapshot.index),
    )?;
    scrape.gauge_if(
        "purged_index",
        None,
        "Last entry that the write-ahead log has forgotten",
        member.and_then(|member| member.wal.log_state().purged).map(|purged| purged.upto.index),
    )?;
    scrape.gauge_if(
        "disk_free",
        Some(Unit::Bytes),
        "Room on the volume of the data directory",
        member.map(Member::free_disk_bytes),
    )?;
    scrape.gauge_if(
        "log_timestamp",
        Some(Unit::Seconds),
        "Log time as the leader stamps it now, in seconds since 1970; only while it leads",
        member.and_then(|member| member.appender.log_time_ms()).map(seconds),
    )
}

/// Returns the number of KEKs in use. The newest one always counts.
fn keys_needed(member: &Member) -> u64 {
    let keks = member.chunks.keks.now();
    count(keks.ids().filter(|id| !member.shipper.is_unused(id)).count())
}

fn in_flight(scrape: &mut Scrape<'_>, member: Option<&Member>) -> fmt::Result {
    let bytes = member.map(|member| member.admission.in_flight_bytes());
    scrape.gauge_if(
        "in_flight",
        Some(Unit::Bytes),
        "Appends that have no answer yet",
        bytes.map(|(used, _)| count(used)),
    )?;
    scrape.gauge_if(
        "in_flight_max",
        Some(Unit::Bytes),
        "Appends that may be without an answer at once; more are refused",
        bytes.map(|(_, max)| count(max)),
    )
}

fn client_memory(scrape: &mut Scrape<'_>, member: Option<&Member>) -> fmt::Result {
    let bytes = member.map(|member| member.memory.clients.used_bytes(Share::Calls));
    scrape.gauge_if(
        "call_memory",
        Some(Unit::Bytes),
        "Memory of connections, sessions and unfinished requests",
        bytes.map(|(used, _)| count(used)),
    )?;
    scrape.gauge_if(
        "call_memory_max",
        Some(Unit::Bytes),
        "Memory that calls may take at once; more are refused",
        bytes.map(|(_, max)| count(max)),
    )?;
    let bytes = member.map(|member| {
        let of = |share| member.memory.clients.used_bytes(share);
        let ((reads, reads_max), (answers, answers_max)) = (of(Share::Reads), of(Share::Answers));
        (reads + answers, reads_max + answers_max)
    });
    scrape.gauge_if(
        "read_memory",
        Some(Unit::Bytes),
        "Memory of open reads, and of answers that clients have not taken",
        bytes.map(|(used, _)| count(used)),
    )?;
    scrape.gauge_if(
        "read_memory_max",
        Some(Unit::Bytes),
        "Memory that such reads and answers may take at once; more reads are refused",
        bytes.map(|(_, max)| count(max)),
    )
}

/// Estimates the memory that a stream takes in the state.
fn memory_bytes(stream: &Stream) -> usize {
    let chunks = stream.chunks.len() + stream.marked.len();
    STREAM_BYTES + chunks * CHUNK_BYTES + stream.producers.len() * PRODUCER_BYTES
}

impl Contents {
    fn look(state: &State, live: &LiveIndex, pushers: &[Pusher]) -> Self {
        let oldest_seals = state.streams().filter_map(|stream| stream.open_seals.first());
        let next_offsets = if state.stream_count() > SERIES_MAX {
            Vec::new()
        } else {
            state.streams().map(|stream| (stream.name.clone(), stream.next)).collect()
        };
        Self {
            streams: count(state.stream_count()),
            subscriptions: count(state.subscriptions("").count()),
            live_bytes: live.len_bytes(),
            live_since_ms: state.streams().filter_map(|one| live.live_since_ms(one.id)).min(),
            live_index_bytes: count(live.memory_bytes()),
            memory_bytes: count(state.streams().map(|stream| memory_bytes(stream)).sum()),
            open_seals: count(state.open_seal_count()),
            streams_deleting: count(state.all_deleting().count()),
            oldest_sealed_ms: oldest_seals.map(|seal| seal.sealed_running_ms).min(),
            next_offsets,
            closed_streams: closed_streams(state, live),
            lags: lags(state, pushers),
        }
    }

    fn write(
        &self,
        scrape: &mut Scrape<'_>,
        member: Option<&Member>,
        attached: u64,
    ) -> fmt::Result {
        scrape.gauge("streams", None, "Streams", self.streams)?;
        scrape.gauge("subscriptions", None, "Subscriptions", self.subscriptions)?;
        scrape.gauge(
            "live",
            Some(Unit::Bytes),
            "Records that are in no committed chunk yet",
            self.live_bytes,
        )?;
        scrape.gauge(
            "live_index",
            Some(Unit::Bytes),
            "Memory of the index of live records",
            self.live_index_bytes,
        )?;
        scrape.gauge_if(
            "live_index_max",
            Some(Unit::Bytes),
            "Memory that the index of live records may take; appends are refused shortly before",
            member.map(|member| member.shipper.live_index_bytes_max()),
        )?;
        scrape.gauge(
            "state_memory",
            Some(Unit::Bytes),
            "Memory of what the Writer knows of streams, their chunks and producers, estimated",
            self.memory_bytes,
        )?;
        scrape.gauge_if(
            "state_memory_max",
            Some(Unit::Bytes),
            "The share of the memory limit that is meant for it; nothing is refused above it",
            member.map(|member| member.memory.shares.state),
        )?;
        scrape.gauge(
            "open_seals",
            None,
            "Ranges that are cut and not yet in a committed chunk: what the shipper has to do",
            self.open_seals,
        )?;
        scrape.gauge(
            "streams_deleting",
            None,
            "Deleted streams of which objects may be left in the object store",
            self.streams_deleting,
        )?;
        let now_ms = member.and_then(|member| member.appender.running_ms());
        let age = self.oldest_sealed_ms.zip(now_ms).map(|(at, now)| now.saturating_sub(at));
        scrape.gauge(
            "open_seal_age_max",
            Some(Unit::Seconds),
            "Time for which the oldest sealed range waits to be uploaded; 0 if none does",
            age.map_or(0.0, seconds),
        )?;
        let now_ms = member.and_then(|member| member.appender.log_time_ms());
        let age = self.live_since_ms.zip(now_ms).map(|(at, now)| now.saturating_sub(at));
        scrape.gauge(
            "unshipped_age_max",
            Some(Unit::Seconds),
            "Age of the oldest record that is in no committed chunk yet; 0 if there is none",
            age.map_or(0.0, seconds),
        )?;
        scrape.gauges(
            "stream_next_offset",
            None,
            "The offset that the next record gets, by stream; up to 1000 streams",
            self.next_offsets.iter().map(|(name, next)| ([("stream", name.as_str())], next.get())),
        )?;
        self.write_closed_streams(scrape)?;
        self.write_lags(scrape, attached)
    }

    fn write_closed_streams(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        scrape.gauges(
            "closed_stream",
            Some(Unit::Bytes),
            "Records of a closed stream, by stream and its id; the largest 1000",
            self.closed_streams.iter().map(|closed| {
                let labels = [("stream", closed.name.as_str()), ("stream_id", closed.id.as_str())];
                (labels, closed.size_bytes)
            }),
        )
    }

    fn write_lags(&self, scrape: &mut Scrape<'_>, attached: u64) -> fmt::Result {
        scrape.gauge("pushers", None, "Pushers attached, one for each subscription", attached)?;
        scrape.gauges(
            "pusher_lag_records",
            None,
            "Records that an application has not accepted, by subscription, stream and pod; the largest 1000",
            self.lags.largest.iter().map(|lag| {
                let labels = [
                    ("subscription", lag.subscription.as_str()),
                    ("stream", lag.stream.as_str()),
                    ("pod", lag.pod.as_str()),
                ];
                (labels, lag.records)
            }),
        )?;
        scrape.gauge(
            "lag_records",
            None,
            "Records that applications have not accepted, of all attached pushers together",
            self.lags.records,
        )?;
        scrape.gauge(
            "lag_max_records",
            None,
            "The largest lag of one stream of one attached pusher",
            self.lags.max_records,
        )
    }
}

fn closed_streams(state: &State, live: &LiveIndex) -> Vec<ClosedStream> {
    let closed = state.streams().filter(|stream| stream.closed).map(|stream| ClosedStream {
        name: stream.name.clone(),
        id: stream.id.get().to_string(),
        size_bytes: stream.chunks.total_len().saturating_add(live.live_bytes(stream.id)),
    });
    let mut closed: Vec<_> = closed.collect();
    closed.sort_unstable_by(|a, b| (b.size_bytes, &a.name).cmp(&(a.size_bytes, &b.name)));
    closed.truncate(SERIES_MAX);
    closed
}

/// Computes one lag per subscription, stream and pod. A reconnecting pusher briefly appears twice,
/// but series must be unique, so the newer attachment wins.
fn lags(state: &State, pushers: &[Pusher]) -> Lags {
    let mut lags: BTreeMap<(&str, &str, &str), u64> = BTreeMap::new();
    for Pusher { hello, reports, .. } in pushers {
        for report in reports.values() {
            if let Some(records) = lag(state, report) {
                lags.insert((&hello.subscription, &report.stream, &hello.pod), records);
            }
        }
    }
    Lags::of(lags.into_iter().collect())
}

/// A subscription, stream and pod, with the lag in records.
type Missing<'a> = ((&'a str, &'a str, &'a str), u64);

impl Lags {
    /// Keeps the largest lags, so that a subscription with many pushers cannot hide the others.
    fn of(mut all: Vec<Missing<'_>>) -> Self {
        let records = all.iter().fold(0_u64, |sum, (_, records)| sum.saturating_add(*records));
        // Break ties by name, so that successive scrapes show the same series.
        all.sort_unstable_by_key(|(names, records)| (Reverse(*records), *names));
        let max_records = all.first().map_or(0, |(_, records)| *records);
        let largest =
            all.into_iter().take(SERIES_MAX).map(|((subscription, stream, pod), records)| {
                let [subscription, stream, pod] = [subscription, stream, pod].map(str::to_owned);
                Lag { subscription, stream, pod, records }
            });
        Self { largest: largest.collect(), records, max_records }
    }
}

/// Returns the lag of a stream, or `None` if the application has not responded yet or the stream is
/// gone.
fn lag(state: &State, report: &pb::StreamReport) -> Option<u64> {
    let name: StreamName = report.stream.parse().ok()?;
    let stream = state.stream_by_name(&name)?;
    let accepted = report.accepted.as_ref()?;
    Some(stream.next.get().saturating_sub(accepted.offset))
}

fn count(count: usize) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}

fn seconds(ms: u64) -> f64 {
    std::time::Duration::from_millis(ms).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a lag of one record for each pod.
    fn crowd(pods: &[String]) -> Vec<Missing<'_>> {
        pods.iter().map(|pod| (("crowd", "s", pod.as_str()), 1)).collect()
    }

    #[test]
    fn one_subscription_of_very_many_pods_hides_no_larger_lag_of_another() {
        let pods: Vec<String> = (0..SERIES_MAX).map(|number| format!("{number:04}")).collect();
        let series = |(subscription, pod, records): (&str, &str, u64)| Lag {
            subscription: subscription.into(),
            stream: "s".into(),
            pod: pod.into(),
            records,
        };
        let of_crowd = |count| pods.iter().take(count).map(|pod| series(("crowd", pod, 1)));
        let full = u64::try_from(SERIES_MAX).unwrap();

        let lags = Lags::of(crowd(&pods));
        let expected =
            Lags { largest: of_crowd(SERIES_MAX).collect(), records: full, max_records: 1 };
        assert_eq!(lags, expected, "as many as there is room for");

        let mut all = crowd(&pods);
        all.extend([(("late", "s", "p"), 7), (("prompt", "s", "p"), 0)]);
        let mut largest = vec![series(("late", "p", 7))];
        largest.extend(of_crowd(SERIES_MAX - 1));
        assert_eq!(Lags::of(all), Lags { largest, records: full + 7, max_records: 7 });
    }

    #[test]
    fn without_pushers_nothing_is_behind() {
        assert_eq!(Lags::of(Vec::new()), Lags::default());
    }
}
