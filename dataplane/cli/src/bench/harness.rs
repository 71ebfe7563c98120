//! Producers that append as fast as they are answered.
//!
//! What a measurement needs of a Writer and takes away again.
//!
//! Rates and times as people and programs read them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use pyramid_client::append::{Answer, Options};
use pyramid_client::{AppendSession, Client};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Entropy, Records, StreamName, SystemEntropy};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::admin::{Admin, Caller, Put, new, own_rights, refused};
use crate::connection::Target;
use crate::output::Progress;

/// So much is appended before the first record comes again, so that compression cannot see it.
const DIFFERENT_BYTES: usize = 4 << 20;

/// What is appended, and how much of it at once.
pub(super) struct Load {
    pub(super) producers: u32,
    pub(super) records_per_append: usize,
    pub(super) record_bytes: usize,
    pub(super) in_flight: usize,
    pub(super) end: End,
}

/// When a load ends.
#[derive(Clone, Copy)]
pub(super) enum End {
    After(Duration),
    /// So many appends of all producers together.
    Appends(u64),
}

/// What became of the appends.
#[derive(Default)]
pub(super) struct Appended {
    /// From the moment when there is a place for the append to its answer.
    pub(super) latencies: Vec<Duration>,
    /// By reason.
    pub(super) refusals: BTreeMap<&'static str, u64>,
    last_refusal: Option<String>,
    pub(super) took: Duration,
}

impl Load {
    /// # Errors
    ///
    /// No append can be like this, or none was taken.
    pub(super) async fn run(
        &self,
        client: &Client,
        stream: &StreamName,
        progress: &Progress,
    ) -> anyhow::Result<Appended> {
        let appends: Arc<[Records]> = self.appends()?.into();
        let mut producers = JoinSet::new();
        let begin = Instant::now();
        for number in 0..self.producers {
            let producer = Producer {
                client: client.clone(),
                options: Options { in_flight_max: self.in_flight, ..Options::default() },
                stream: stream.clone(),
                appends: Arc::clone(&appends),
                progress: progress.clone(),
            };
            let (deadline, count) = match self.end {
                End::After(time) => (Some(begin + time), u64::MAX),
                End::Appends(all) => (None, share(all, self.producers, number)),
            };
            producers.spawn(producer.run(deadline, count));
        }
        let mut all = Appended::default();
        while let Some(one) = producers.join_next().await {
            all.add(one.context("a producer has ended")?);
        }
        all.took = begin.elapsed();
        match all.last_refusal {
            Some(why) if all.latencies.is_empty() => bail!("nothing was appended: {why}"),
            _ => Ok(all),
        }
    }

    /// Different ones, to be sent in turns.
    fn appends(&self) -> anyhow::Result<Vec<Records>> {
        let append_bytes = (self.records_per_append * self.record_bytes).max(1);
        let most = match self.end {
            End::Appends(all) => usize::try_from(all).unwrap_or(usize::MAX).max(1),
            End::After(_) => usize::MAX,
        };
        let count = (DIFFERENT_BYTES / append_bytes).clamp(1, 4096).min(most);
        let append = |_| {
            let values = std::iter::repeat_with(|| value(self.record_bytes));
            let records = values.map(|value| pb::Record { value: value.into(), headers: vec![] });
            let records: Vec<_> = records.take(self.records_per_append).collect();
            Records::encode(&records).context("an append cannot be like this")
        };
        (0..count).map(append).collect()
    }
}

/// Random letters out of sixteen. They take half of their length when compressed.
pub(super) fn value(len: usize) -> Vec<u8> {
    let mut value = vec![0; len];
    SystemEntropy.fill(&mut value);
    for byte in &mut value {
        *byte = b'a' + (*byte & 15);
    }
    value
}

/// What one of several does of so many appends.
fn share(appends: u64, producers: u32, number: u32) -> u64 {
    let producers = u64::from(producers);
    appends / producers + u64::from(u64::from(number) < appends % producers)
}

impl Appended {
    /// Whether it was written.
    fn take(&mut self, answer: Answer, took: Duration) -> bool {
        match answer {
            Ok(_) => self.latencies.push(took),
            Err(refusal) => {
                *self.refusals.entry(refusal.reason().as_str_name()).or_default() += 1;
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
        self.last_refusal = self.last_refusal.take().or(other.last_refusal);
    }
}

struct Producer {
    client: Client,
    options: Options,
    stream: StreamName,
    appends: Arc<[Records]>,
    progress: Progress,
}

impl Producer {
    async fn run(self, deadline: Option<Instant>, count: u64) -> Appended {
        let new_session = || AppendSession::new(self.client.clone(), self.options.clone());
        let mut session = new_session();
        let mut is_broken = false;
        let mut appended = Appended::default();
        let mut pending = FuturesUnordered::new();
        let mut appends = self.appends.iter().cycle();
        let mut next = appends.next();
        let mut left = count;
        loop {
            let is_over = left == 0 || deadline.is_some_and(|deadline| Instant::now() >= deadline);
            if pending.is_empty() {
                if is_over {
                    return appended;
                }
                // A session takes nothing more after a refusal.
                if std::mem::take(&mut is_broken) {
                    session = new_session();
                }
            }
            let Some(records) = next else { return appended };
            tokio::select! {
                biased;
                Some((answer, took, count)) = pending.next(), if !pending.is_empty() => {
                    if appended.take(answer, took) {
                        self.progress.add(count);
                    } else {
                        is_broken = true;
                    }
                }
                append = session.append(self.request(records)), if !is_over && !is_broken => {
                    let begin = Instant::now();
                    let count = u64::from(records.count());
                    pending.push(async move { (append.await, begin.elapsed(), count) });
                    next = appends.next();
                    left -= 1;
                }
            }
        }
    }

    fn request(&self, records: &Records) -> pb::AppendRequest {
        pb::AppendRequest {
            stream: self.stream.to_string(),
            records: records.bytes().clone(),
            records_crc32c: Some(records.crc32c()),
            ..pb::AppendRequest::default()
        }
    }
}

/// A stream `bench-…`, and the subscription of the same name if there is one.
pub(super) struct Scratch {
    pub(super) stream: StreamName,
    stream_id: u64,
    admin: Admin,
    subscription: Option<pb::ObjectRef>,
}

impl Scratch {
    /// With the Writer's own settings, or with chunks that are cut only when it is asked for.
    pub(super) async fn create(target: &Target, is_cut_when_asked: bool) -> anyhow::Result<Self> {
        let mut admin = target.admin().await?;
        let stream: StreamName = format!("bench-{:016x}", SystemEntropy.u64()).parse()?;
        let mut rights = pb::StreamRights::default();
        own_rights(&mut rights, admin.caller())?;
        let settings = if is_cut_when_asked {
            pb::StreamSettings {
                chunk_bytes: 64 << 20,
                chunk_age_ms: 3_600_000,
                ..Default::default()
            }
        } else {
            pb::StreamSettings::default()
        };
        match admin.put_stream(new(stream.to_string(), &stream, settings, rights)).await? {
            Put::Done { info, created: _ } => {
                Ok(Self { stream, stream_id: info.stream_id, admin, subscription: None })
            }
            Put::Refused(refusal) => bail!("create stream {stream}: {}", refusal.message),
        }
    }

    /// Lets a pusher of this caller attach for the stream.
    pub(super) async fn subscribe(&mut self) -> anyhow::Result<()> {
        let name = self.stream.to_string();
        let object = pb::ObjectRef { uid: name.clone(), generation: 1, ..Default::default() };
        let service_accounts = match self.admin.caller() {
            Caller::Plain => Vec::new(),
            Caller::Dev { user } | Caller::Named { user } => vec![user.as_str().to_owned()],
        };
        let subscription = pb::PutSubscription {
            object: Some(object.clone()),
            name: name.clone(),
            streams: vec![name],
            start_from: pb::StartFrom::Earliest.into(),
            mode: pb::DeliveryMode::Broadcast.into(),
            service_accounts,
            ..pb::PutSubscription::default()
        };
        let request = pb::PutSubscriptionsRequest {
            cluster_id: self.admin.cluster_id.clone(),
            subscriptions: vec![subscription],
        };
        self.subscription = Some(object);
        let put = self.admin.calls.put_subscriptions(request).await.map_err(refused)?.into_inner();
        match put.results.into_iter().find_map(|result| result.refused) {
            Some(refusal) => Err(anyhow!(refusal.message).context("declare a subscription")),
            None => Ok(()),
        }
    }

    /// # Errors
    ///
    /// Something is left; the error names it.
    pub(super) async fn remove(mut self) -> anyhow::Result<()> {
        let name = self.stream.to_string();
        if let Some(object) = self.subscription {
            let cluster_id = self.admin.cluster_id.clone();
            let object = Some(object);
            let request = pb::DeleteSubscriptionRequest { cluster_id, name: name.clone(), object };
            let removed = self.admin.calls.delete_subscription(request).await.map_err(refused);
            removed.with_context(|| format!("remove the subscription {name}"))?;
        }
        self.admin.delete_stream(&self.stream, self.stream_id).await?;
        Ok(())
    }
}

/// How long things took.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Latency {
    p50: Duration,
    p99: Duration,
    max: Duration,
}

impl Latency {
    /// `None` if nothing was measured.
    pub(super) fn of(mut times: Vec<Duration>) -> Option<Self> {
        times.sort_unstable();
        let last = times.len().checked_sub(1)?;
        let at = |percent: usize| times.get(last * percent / 100).copied();
        Some(Self { p50: at(50)?, p99: at(99)?, max: at(100)? })
    }

    /// Unit: milliseconds.
    pub(super) fn to_json(self) -> Value {
        let ms = |time: Duration| rounded(time.as_secs_f64() * 1e3);
        json!({ "p50": ms(self.p50), "p99": ms(self.p99), "max": ms(self.max) })
    }
}

impl fmt::Display for Latency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        let Self { p50, p99, max } = *self;
        write!(f, "p50 {:.2} ms, p99 {:.2} ms, max {:.2} ms", ms(p50), ms(p99), ms(max))
    }
}

/// Records of one length that were moved in some time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Rate {
    records_per_second: f64,
    /// 1,000,000 bytes of values a second.
    megabytes_per_second: f64,
}

impl Rate {
    pub(super) fn new(records: u64, record_bytes: usize, took: Duration) -> Self {
        let records_per_second = records as f64 / took.as_secs_f64().max(f64::MIN_POSITIVE);
        let megabytes_per_second = records_per_second * record_bytes as f64 / 1e6;
        Self { records_per_second, megabytes_per_second }
    }

    pub(super) fn to_json(self) -> Value {
        json!({
            "records_per_second": self.records_per_second.round(),
            "megabytes_per_second": rounded(self.megabytes_per_second),
        })
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.0} records/s, {:.1} MB/s", self.records_per_second, self.megabytes_per_second)
    }
}

/// To thousandths: more was not measured.
fn rounded(number: f64) -> f64 {
    (number * 1e3).round() / 1e3
}

/// What a measurement has to say.
pub(super) struct Measured {
    pub(super) text: String,
    /// Its names stay as they are: programs read them.
    pub(super) json: Value,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn producers_share_all_appends() {
        let shares = |appends| [0, 1, 2].map(|number| share(appends, 3, number));
        assert_eq!(shares(10), [4, 3, 3]);
        assert_eq!(shares(2), [1, 1, 0]);
    }

    #[test]
    fn values_are_text_of_the_length_that_was_asked_for() {
        let value = value(100);
        assert_eq!(value.len(), 100);
        assert!(value.iter().all(u8::is_ascii_lowercase), "{value:?}");
        assert!(value.iter().any(|letter| *letter != value[0]), "{value:?}");
    }

    #[test]
    fn a_latency_names_the_middle_the_hundredth_and_the_greatest() {
        let times = (0..=100).rev().map(Duration::from_millis).collect();
        let latency = Latency::of(times).unwrap();
        assert_eq!(latency.to_json(), json!({ "p50": 50.0, "p99": 99.0, "max": 100.0 }));
        assert_eq!(latency.to_string(), "p50 50.00 ms, p99 99.00 ms, max 100.00 ms");
        assert_eq!(Latency::of(Vec::new()), None);
    }

    #[test]
    fn a_rate_counts_records_and_their_bytes() {
        let rate = Rate::new(3000, 1000, Duration::from_millis(1500));
        let expected = json!({ "records_per_second": 2000.0, "megabytes_per_second": 2.0 });
        assert_eq!(rate.to_json(), expected);
        assert_eq!(rate.to_string(), "2000 records/s, 2.0 MB/s");
    }
}
