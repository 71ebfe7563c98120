//! Lock-free metric families. Each label has a fixed set of values, so the number of series is
//! bounded.

use std::{
    fmt,
    marker::PhantomData,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder},
    metrics::{MetricType, TypedMetric, counter::Counter, gauge::Gauge},
};
use pyramid_protocol::pb::v1::{PushState, Reason};

/// A metric label with a fixed set of values.
pub trait Label: Copy + PartialEq + fmt::Debug + Send + Sync + 'static {
    /// The label's name.
    const NAME: &'static str;
    /// Every value, exactly once.
    const ALL: &'static [Self];

    /// Returns the label value as it is exported.
    fn text(self) -> &'static str;
}

/// Identifies a series within a family. It is a [`Label`] or a pair of labels.
pub trait SeriesKey: Copy + PartialEq + fmt::Debug + Send + Sync + 'static {
    /// Returns every key, in the order of [`SeriesKey::index`].
    fn all() -> Vec<Self>;

    /// Returns the key's position in [`SeriesKey::all`], or `None` if it is not listed there.
    fn index(self) -> Option<usize>;

    /// Returns the label names and values.
    fn labels(self) -> Vec<(&'static str, &'static str)>;
}

impl<L: Label> SeriesKey for L {
    fn all() -> Vec<Self> {
        L::ALL.to_vec()
    }

    fn index(self) -> Option<usize> {
        L::ALL.iter().position(|label| *label == self)
    }

    fn labels(self) -> Vec<(&'static str, &'static str)> {
        vec![(L::NAME, self.text())]
    }
}

impl<A: Label, B: Label> SeriesKey for (A, B) {
    fn all() -> Vec<Self> {
        A::ALL
            .iter()
            .flat_map(|a| B::ALL.iter().map(|b| (*a, *b)))
            .collect()
    }

    fn index(self) -> Option<usize> {
        Some(self.0.index()? * B::ALL.len() + self.1.index()?)
    }

    fn labels(self) -> Vec<(&'static str, &'static str)> {
        vec![(A::NAME, self.0.text()), (B::NAME, self.1.text())]
    }
}

/// Labels refusals with the reason names from the protocol.
impl Label for Reason {
    const NAME: &'static str = "reason";
    const ALL: &'static [Self] = &[
        Self::Unspecified,
        Self::Invalid,
        Self::NotFound,
        Self::Closed,
        Self::StreamRecreated,
        Self::WrongOffset,
        Self::EpochChanged,
        Self::EpochUnknown,
        Self::ProducerFenced,
        Self::OutOfOrder,
        Self::UnknownProducer,
        Self::TooManyProducers,
        Self::SessionBroken,
        Self::ResourceExhausted,
        Self::WalFull,
        Self::NotLeader,
        Self::Unavailable,
        Self::Trimmed,
        Self::AheadOfStream,
        Self::AlreadyExists,
        Self::Dropped,
        Self::WrongCluster,
        Self::Damaged,
        Self::Internal,
        Self::Unimplemented,
        Self::Denied,
        Self::WriterRecovered,
        Self::KeyChanged,
        Self::WrongCursor,
        Self::TooManyCursors,
        Self::CursorsLost,
        Self::StaleTerm,
    ];

    fn text(self) -> &'static str {
        self.as_str_name()
    }
}

/// Labels a pusher's streams with the state names from the protocol.
impl Label for PushState {
    const NAME: &'static str = "state";
    const ALL: &'static [Self] = &[
        Self::Unspecified,
        Self::Asking,
        Self::Pushing,
        Self::Waiting,
        Self::Retrying,
        Self::Paused,
        Self::Standby,
        Self::HaltedStreamRecreated,
        Self::HaltedEpochChanged,
        Self::HaltedTrimmed,
        Self::HaltedAheadOfStream,
        Self::HaltedRejected,
        Self::HaltedRecordsLost,
        Self::HaltedShardMismatch,
        Self::HaltedAmbiguousStart,
        Self::HaltedMixedConnections,
    ];

    fn text(self) -> &'static str {
        self.name()
    }
}

/// A metric with one series per key. Clones share the series.
#[derive(Clone, Debug)]
pub struct Family<K, M> {
    series: Arc<[M]>,
    keys: PhantomData<fn(K)>,
}

/// A family of counters.
pub type Counters<K> = Family<K, Counter>;

/// A family of gauges.
pub type Gauges<K> = Family<K, Gauge>;

/// A family of latency histograms.
pub type Histograms<K> = Family<K, Histogram>;

impl<K: SeriesKey, M> Family<K, M> {
    fn series(&self, key: K) -> Option<&M> {
        self.series.get(key.index()?)
    }
}

impl<K: SeriesKey, M: Default> Default for Family<K, M> {
    fn default() -> Self {
        Self {
            series: K::all().iter().map(|_| M::default()).collect(),
            keys: PhantomData,
        }
    }
}

impl<K: SeriesKey, M: EncodeMetric + TypedMetric> EncodeMetric for Family<K, M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (key, metric) in K::all().into_iter().zip(self.series.iter()) {
            let labels = key.labels();
            metric.encode(encoder.encode_family(&labels)?)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }
}

impl<K: SeriesKey> Counters<K> {
    /// Increments the counter for `key`.
    pub fn inc(&self, key: K) {
        self.inc_by(key, 1);
    }

    /// Adds `by` to the counter for `key`.
    pub fn inc_by(&self, key: K, by: u64) {
        if let Some(counter) = self.series(key) {
            counter.inc_by(by);
        }
    }

    /// Returns the value of the counter for `key`.
    #[must_use]
    pub fn get(&self, key: K) -> u64 {
        self.series(key).map_or(0, Counter::get)
    }
}

impl<K: SeriesKey> Histograms<K> {
    /// Records a duration for `key`.
    pub fn observe(&self, key: K, took: Duration) {
        if let Some(histogram) = self.series(key) {
            histogram.observe(took);
        }
    }
}

impl<K: SeriesKey> Gauges<K> {
    /// Increments the gauge for `key` until the returned guard is dropped.
    #[must_use]
    pub fn hold(&self, key: K) -> GaugeGuard {
        let gauge = self.series(key).cloned();
        if let Some(gauge) = &gauge {
            gauge.inc();
        }
        GaugeGuard(gauge)
    }
}

/// Decrements a gauge when it is dropped.
#[derive(Debug)]
pub struct GaugeGuard(Option<Gauge>);

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        if let Some(gauge) = &self.0 {
            gauge.dec();
        }
    }
}

/// The upper bucket bounds in microseconds. All latency histograms use them, so they are
/// comparable. An additional bucket counts longer durations.
pub const LATENCY_BOUNDS_US: [u64; BOUNDS] = [
    100,
    250,
    500,
    1_000,
    2_500,
    5_000,
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    10_000_000,
    30_000_000,
    60_000_000,
    300_000_000,
];
const BOUNDS: usize = 19;

/// A latency histogram with fixed buckets. Clones share the buckets.
#[derive(Clone, Debug, Default)]
pub struct Histogram(Arc<HistogramInner>);

#[derive(Debug, Default)]
struct HistogramInner {
    counts: [AtomicU64; BOUNDS + 1],
    sum_us: AtomicU64,
}

impl Histogram {
    /// Records a duration.
    pub fn observe(&self, took: Duration) {
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        // Bounds are inclusive. The duration was rounded down to whole microseconds.
        let bucket = LATENCY_BOUNDS_US.partition_point(|bound| *bound < us);
        if let Some(count) = self.0.counts.get(bucket) {
            count.fetch_add(1, Ordering::Relaxed);
            self.0.sum_us.fetch_add(us, Ordering::Relaxed);
        }
    }

    /// Returns the number of observations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0
            .counts
            .iter()
            .map(|count| count.load(Ordering::Relaxed))
            .sum()
    }
}

impl EncodeMetric for Histogram {
    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }

    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let bounds = LATENCY_BOUNDS_US
            .iter()
            .map(|bound| seconds(*bound))
            .chain([f64::INFINITY]);
        let counts = self
            .0
            .counts
            .iter()
            .map(|count| count.load(Ordering::Relaxed));
        let buckets: Vec<(f64, u64)> = bounds.zip(counts).collect();
        // Sum the same snapshot, so that the count matches the `+Inf` bucket.
        let count = buckets.iter().map(|(_, count)| count).sum();
        let sum = seconds(self.0.sum_us.load(Ordering::Relaxed));
        encoder.encode_histogram::<[(&str, &str); 0]>(sum, count, &buckets, None)
    }
}

fn seconds(us: u64) -> f64 {
    Duration::from_micros(us).as_secs_f64()
}

impl TypedMetric for Histogram {
    const TYPE: MetricType = MetricType::Histogram;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_cover_every_protocol_value() {
        for number in 0..1_000 {
            if let Ok(reason) = Reason::try_from(number) {
                assert!(reason.index().is_some(), "{reason:?}");
            }
            if let Ok(state) = PushState::try_from(number) {
                assert!(state.index().is_some(), "{state:?}");
            }
        }
    }

    #[test]
    fn label_pairs_have_unique_indexes() {
        let all = <(Reason, PushState)>::all();
        assert_eq!(all.len(), Reason::ALL.len() * PushState::ALL.len());
        for (index, pair) in all.into_iter().enumerate() {
            assert_eq!(pair.index(), Some(index));
        }
    }
}
