//! Metric types and their export. Recording takes one or two atomic operations and never locks or
//! allocates.
//!
//! A program creates its metrics once, registers them in a [`Registry`] with a name, unit and help
//! text, and keeps cheap clones. Values that are computed at scrape time come from a [`Collector`],
//! which writes them to a [`Scrape`].
//!
//! `/metrics` uses the `OpenMetrics` text format. The unit is appended to each name, followed by
//! `_total` for counters.
//!
//! A help text can end with these sentences, in this order, which [`update_reference`] reads:
//!
//! - `Labels: a, b` names the labels of a metric that can have no series.
//! - `Stable` promises that the metric keeps its name, its labels and its meaning.

mod families;
mod reference;

use std::{fmt, sync::Arc};

use prometheus_client::{
    collector,
    encoding::{DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, MetricEncoder},
    metrics::MetricType,
};
pub use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::{Registry, Unit},
};

pub use self::{
    families::{
        Counters, Family, GaugeGuard, Gauges, Histogram, Histograms, LATENCY_BOUNDS_US, Label,
        SeriesKey,
    },
    reference::update_reference,
};

/// The content type of [`text`].
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Encodes all metrics in the `OpenMetrics` text format.
#[must_use]
pub fn text(registry: &Registry) -> String {
    let mut text = String::new();
    // Writing to a string cannot fail, so an error is a bug in a metric. The partial output is
    // still useful.
    if prometheus_client::encoding::text::encode(&mut text, registry).is_err() {
        tracing::error!("failed to encode a metric");
    }
    text
}

/// Computes metrics at scrape time.
pub trait Collector: Send + Sync + 'static {
    /// Writes the current values. Every metric must be declared on every scrape, even if it has no
    /// series, so that the list of names is always complete.
    ///
    /// # Errors
    ///
    /// Propagates errors from the [`Scrape`].
    fn collect(&self, scrape: &mut Scrape<'_>) -> fmt::Result;
}

/// The output that a [`Collector`] writes to.
pub struct Scrape<'a>(DescriptorEncoder<'a>);

/// The labels of one series.
type Labels<'a> = [(&'static str, &'a str)];

#[expect(
    clippy::missing_errors_doc,
    reason = "every method only propagates encoder errors"
)]
#[expect(
    clippy::needless_pass_by_value,
    reason = "passing values keeps call sites short"
)]
impl Scrape<'_> {
    /// Writes a gauge with one series.
    pub fn gauge(
        &mut self,
        name: &str,
        unit: Option<Unit>,
        help: &str,
        value: impl EncodeGaugeValue,
    ) -> fmt::Result {
        self.metric(name, unit.as_ref(), help, MetricType::Gauge)?
            .encode_gauge(&value)
    }

    /// Writes a gauge that has a series only if `value` is set.
    pub fn gauge_if(
        &mut self,
        name: &str,
        unit: Option<Unit>,
        help: &str,
        value: Option<impl EncodeGaugeValue>,
    ) -> fmt::Result {
        let mut metric = self.metric(name, unit.as_ref(), help, MetricType::Gauge)?;
        value.map_or(Ok(()), |value| metric.encode_gauge(&value))
    }

    /// Writes a counter with one series.
    pub fn counter(
        &mut self,
        name: &str,
        unit: Option<Unit>,
        help: &str,
        value: impl EncodeCounterValue,
    ) -> fmt::Result {
        let mut metric = self.metric(name, unit.as_ref(), help, MetricType::Counter)?;
        metric.encode_counter::<[(&str, &str); 0], _, u64>(&value, None)
    }

    /// Writes a gauge with one series per label set.
    pub fn gauges<'l, V: EncodeGaugeValue, const N: usize>(
        &mut self,
        name: &str,
        unit: Option<Unit>,
        help: &str,
        series: impl IntoIterator<Item = ([(&'static str, &'l str); N], V)>,
    ) -> fmt::Result {
        let mut metric = self.metric(name, unit.as_ref(), help, MetricType::Gauge)?;
        for (labels, value) in series {
            let labels: &Labels<'_> = &labels;
            metric.encode_family(&labels)?.encode_gauge(&value)?;
        }
        Ok(())
    }

    /// Writes a counter with one series per label set.
    pub fn counters<'l, V: EncodeCounterValue, const N: usize>(
        &mut self,
        name: &str,
        unit: Option<Unit>,
        help: &str,
        series: impl IntoIterator<Item = ([(&'static str, &'l str); N], V)>,
    ) -> fmt::Result {
        let mut metric = self.metric(name, unit.as_ref(), help, MetricType::Counter)?;
        for (labels, value) in series {
            let labels: &Labels<'_> = &labels;
            metric
                .encode_family(&labels)?
                .encode_counter::<[(&str, &str); 0], _, u64>(&value, None)?;
        }
        Ok(())
    }

    /// Writes the program's version. It is a gauge, because only `OpenMetrics` has the type `info`.
    pub fn build_info(&mut self, version: &str) -> fmt::Result {
        let help = "Always 1, with the program's version as a label. Stable";
        self.gauges("build_info", None, help, [([("version", version)], 1_u64)])
    }

    fn metric<'s>(
        &'s mut self,
        name: &'s str,
        unit: Option<&'s Unit>,
        help: &str,
        kind: MetricType,
    ) -> Result<MetricEncoder<'s>, fmt::Error> {
        // The registry appends a full stop to the help text of its metrics, so do the same here.
        self.0
            .encode_descriptor(name, &format!("{help}."), unit, kind)
    }
}

struct CollectorAdapter<C>(C);

impl<C> fmt::Debug for CollectorAdapter<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Collector")
    }
}

impl<C: Collector> collector::Collector for CollectorAdapter<C> {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.0.collect(&mut Scrape(encoder))
    }
}

/// Registers a collector that runs on every scrape.
pub fn register(registry: &mut Registry, collector: impl Collector) {
    registry.register_collector(Box::new(CollectorAdapter(collector)));
}

/// The state of a program's TLS certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Certificate {
    /// The expiry time in milliseconds since the Unix epoch.
    pub not_after_ms: u64,
    /// The number of failed reloads. The previous certificate stays in use after a failure.
    pub reload_failures: u64,
}

/// Returns the state of the current certificate, or `None` if TLS is disabled.
pub type WatchCertificate = Arc<dyn Fn() -> Option<Certificate> + Send + Sync>;

/// Registers the certificate metrics, which are the same in every program.
pub fn register_certificate(registry: &mut Registry, watch: WatchCertificate) {
    register(registry, CertificateCollector(watch));
}

struct CertificateCollector(WatchCertificate);

impl Collector for CertificateCollector {
    fn collect(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        let certificate = (self.0)();
        let Certificate {
            not_after_ms,
            reload_failures,
        } = certificate.unwrap_or_default();
        scrape.gauge_if(
            "certificate_not_after_timestamp",
            Some(Unit::Seconds),
            "Expiry time of the current certificate in seconds since the Unix epoch; absent \
             without TLS. Stable",
            certificate.map(|_| std::time::Duration::from_millis(not_after_ms).as_secs_f64()),
        )?;
        scrape.counter(
            "certificate_reload_failures",
            None,
            "Number of failed reloads of the certificate or trust bundle; the previous one stays \
             in use",
            reload_failures,
        )
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[derive(Clone, Copy, Debug, PartialEq)]
    enum TestLabel {
        Live,
        Chunk,
    }

    impl Label for TestLabel {
        const NAME: &'static str = "kind";
        const ALL: &'static [Self] = &[Self::Live, Self::Chunk];

        fn text(self) -> &'static str {
            match self {
                Self::Live => "live",
                Self::Chunk => "chunk",
            }
        }
    }

    #[test]
    fn counters_export_every_series_from_the_start() {
        let mut registry = Registry::with_prefix("p");
        let counters = Counters::<TestLabel>::default();
        registry.register_with_unit("sent", "Bytes sent", Unit::Bytes, counters.clone());
        counters.inc_by(TestLabel::Chunk, 5);
        counters.inc(TestLabel::Chunk);
        let expected = "# HELP p_sent_bytes Bytes sent.\n\
                        # TYPE p_sent_bytes counter\n\
                        # UNIT p_sent_bytes bytes\n\
                        p_sent_bytes_total{kind=\"live\"} 0\n\
                        p_sent_bytes_total{kind=\"chunk\"} 6\n\
                        # EOF\n";
        assert_eq!(text(&registry), expected);
    }

    #[test]
    fn bucket_bounds_are_inclusive() {
        let mut registry = Registry::default();
        let histogram = Histogram::default();
        registry.register_with_unit("took", "Time taken", Unit::Seconds, histogram.clone());
        for us in [100, 101, 300_000_000, 300_000_001] {
            histogram.observe(Duration::from_micros(us));
        }
        assert_eq!(histogram.count(), 4);
        let text = text(&registry);
        let bucket = |le: &str| {
            let line = format!("took_seconds_bucket{{le=\"{le}\"}} ");
            text.lines()
                .find_map(|found| found.strip_prefix(line.as_str()))
                .unwrap()
        };
        let found = ["0.0001", "0.00025", "60.0", "300.0", "+Inf"].map(bucket);
        assert_eq!(found, ["1", "2", "2", "3", "4"]);
        assert!(text.contains("\ntook_seconds_count 4\n"), "{text}");
        assert!(text.contains("\ntook_seconds_sum 600.000202\n"), "{text}");
    }

    #[test]
    fn histograms_have_one_series_per_label() {
        let mut registry = Registry::default();
        let histograms = Histograms::<TestLabel>::default();
        registry.register_with_unit("took", "Time taken", Unit::Seconds, histograms.clone());
        histograms.observe(TestLabel::Live, Duration::from_secs(1));
        let text = text(&registry);
        assert!(
            text.contains("took_seconds_count{kind=\"live\"} 1\n"),
            "{text}"
        );
        assert!(
            text.contains("took_seconds_count{kind=\"chunk\"} 0\n"),
            "{text}"
        );
        assert!(
            text.contains("took_seconds_bucket{le=\"1.0\",kind=\"live\"} 1\n"),
            "{text}"
        );
    }

    struct TestCollector;

    impl Collector for TestCollector {
        fn collect(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
            scrape.gauge("open", None, "Open reads", 3_u64)?;
            scrape.gauge_if("age", Some(Unit::Seconds), "Age of the oldest", None::<f64>)?;
            scrape.counter("turns", None, "Turns taken", 4_u64)?;
            let series = [([("stream", "a\"b")], 1_u64), ([("stream", "c")], 2)];
            scrape.gauges("next_offset", None, "Next offset of each stream", series)?;
            scrape.build_info("1")
        }
    }

    #[test]
    fn collector_output_is_encoded() {
        let mut registry = Registry::with_prefix("p");
        register(&mut registry, TestCollector);
        let text = text(&registry);
        let series: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        let expected = [
            "p_open 3",
            "p_turns_total 4",
            "p_next_offset{stream=\"a\\\"b\"} 1",
            "p_next_offset{stream=\"c\"} 2",
            "p_build_info{version=\"1\"} 1",
        ];
        assert_eq!(series, expected);
        // A metric is declared even if it has no series.
        assert!(text.contains("# TYPE p_age_seconds gauge\n"), "{text}");
    }

    #[test]
    fn gauge_counts_live_guards() {
        let mut registry = Registry::default();
        let gauges = Gauges::<TestLabel>::default();
        registry.register("open", "Open reads", gauges.clone());
        let series = || {
            let text = text(&registry);
            let lines = text
                .lines()
                .filter(|line| !line.starts_with('#'))
                .map(str::to_owned);
            lines.collect::<Vec<_>>()
        };
        let held = (
            gauges.hold(TestLabel::Live),
            gauges.hold(TestLabel::Live),
            gauges.hold(TestLabel::Chunk),
        );
        assert_eq!(
            series(),
            ["open{kind=\"live\"} 2", "open{kind=\"chunk\"} 1"]
        );
        drop(held);
        assert_eq!(
            series(),
            ["open{kind=\"live\"} 0", "open{kind=\"chunk\"} 0"]
        );
    }

    #[test]
    fn certificate_expiry_is_exported_only_with_tls() {
        let series = |certificate: Option<Certificate>| {
            let mut registry = Registry::with_prefix("p");
            register_certificate(&mut registry, Arc::new(move || certificate));
            let text = text(&registry);
            assert_eq!(text.matches("# HELP ").count(), 2);
            let lines = text
                .lines()
                .filter(|line| !line.starts_with('#'))
                .map(str::to_owned);
            lines.collect::<Vec<_>>()
        };
        let shown = series(Some(Certificate {
            not_after_ms: 1_700_000_000_500,
            reload_failures: 1,
        }));
        let expected = [
            "p_certificate_not_after_timestamp_seconds 1700000000.5",
            "p_certificate_reload_failures_total 1",
        ];
        assert_eq!(shown, expected);
        let expected = ["p_certificate_reload_failures_total 0"];
        assert_eq!(series(None), expected);
    }
}
