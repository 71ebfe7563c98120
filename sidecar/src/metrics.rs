//! The pusher's metrics. `docs/reference/metrics.md` is generated from these definitions.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use pyramid_client::read::BatchOrigin;
use pyramid_protocol::pb::v1::PushState;
use pyramid_telemetry::metrics::{
    Collector, Counter, Counters, Histogram, Label, Registry, Scrape, Unit, WatchCertificate,
    register, register_certificate,
};
use tokio::sync::watch;

use crate::application::cursor_request::{self, Reply};
use crate::application::negotiation::PushOutcome;
use crate::application::{self, PushFailure};
use crate::outbox::Outbox;
use crate::routes::Routes;
use crate::status::{RetryCause, StatusBoard};

/// The prefix of all metric names.
const PREFIX: &str = "pyramid_pusher";

/// The maximum number of per-stream series for one metric. Beyond it, the lags are omitted, and
/// the other metrics keep their first series.
const SERIES_MAX: usize = 1_000;

impl Label for PushOutcome {
    const NAME: &'static str = "result";
    const ALL: &'static [Self] = &[
        Self::Accepted,
        Self::WrongOffset,
        Self::NotReady,
        Self::Rejected,
        Self::Invalid,
    ];

    fn text(self) -> &'static str {
        match self {
            Self::Accepted => "accepted",
            Self::WrongOffset => "wrong_offset",
            Self::NotReady => "not_ready",
            Self::Rejected => "rejected",
            Self::Invalid => "invalid",
        }
    }
}

impl Label for PushFailure {
    const NAME: &'static str = "reason";
    const ALL: &'static [Self] = &[Self::Unreachable, Self::Timeout, Self::Failed];

    fn text(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Timeout => "timeout",
            Self::Failed => "error",
        }
    }
}

fn retry_label(cause: RetryCause) -> &'static str {
    match cause {
        RetryCause::Push(failure) => failure.text(),
        RetryCause::NotReady => PushOutcome::NotReady.text(),
        RetryCause::Invalid | RetryCause::NotStored => PushOutcome::Invalid.text(),
        RetryCause::Parking => "parking",
        RetryCause::Writer => "writer",
    }
}

/// The source from which batches were read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadSource {
    Writer,
    ObjectStore,
}

impl Label for ReadSource {
    const NAME: &'static str = "source";
    const ALL: &'static [Self] = &[Self::Writer, Self::ObjectStore];

    fn text(self) -> &'static str {
        match self {
            Self::Writer => "writer",
            Self::ObjectStore => "object_store",
        }
    }
}

/// The counters and histograms of a pusher. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Metrics {
    /// Counts pushes with records.
    pushes: Counters<PushOutcome>,
    /// Counts pushes without records.
    empty_pushes: Counters<PushOutcome>,
    pub(crate) push_failures: Counters<PushFailure>,
    push_duration: Histogram,
    pub(crate) pushed_records: Counter,
    pub(crate) skipped_records: Counter,
    pub(crate) parked_records: Counter,
    read: Counters<ReadSource>,
    pub(crate) read_failures: Counter,
}

impl Metrics {
    /// Records that batches were read.
    pub(crate) fn record_read(&self, origin: BatchOrigin, bytes: usize) {
        let from = match origin {
            BatchOrigin::Writer => ReadSource::Writer,
            BatchOrigin::Chunk => ReadSource::ObjectStore,
        };
        self.read
            .inc_by(from, u64::try_from(bytes).unwrap_or(u64::MAX));
    }

    /// Counts the response to a push.
    pub(crate) fn record_response(&self, outcome: PushOutcome, records: u64, took: Duration) {
        if records > 0 {
            self.pushes.inc(outcome);
            self.push_duration.observe(took);
        } else {
            self.empty_pushes.inc(outcome);
        }
    }

    /// Counts a push that only reads or replaces positions.
    pub(crate) fn record_reply(&self, result: &Result<Reply, cursor_request::Error>) {
        let outcome = match result {
            Ok(Reply::Accepted) => PushOutcome::Accepted,
            Ok(Reply::Stored(_)) => PushOutcome::WrongOffset,
            Err(cursor_request::Error::NotReady) => PushOutcome::NotReady,
            Err(cursor_request::Error::Violation(_)) => PushOutcome::Invalid,
            Err(cursor_request::Error::Application(
                application::Error::Writer(_) | application::Error::PositionsLost,
            )) => return,
            Err(cursor_request::Error::Application(error)) => {
                self.push_failures.inc(error.into());
                return;
            }
        };
        self.empty_pushes.inc(outcome);
    }

    /// Builds the registry with all metrics of the pusher.
    pub(crate) fn registry(
        &self,
        board: StatusBoard,
        outboxes: &[Outbox],
        routes: watch::Receiver<Arc<Routes>>,
        certificate: WatchCertificate,
    ) -> Registry {
        let mut registry = Registry::with_prefix(PREFIX);
        self.register(&mut registry);
        register(&mut registry, RoutesCollector(routes));
        register(&mut registry, OutboxCollector(outboxes.to_vec()));
        register(&mut registry, StatusCollector(board));
        register_certificate(&mut registry, certificate);
        registry
    }

    fn register(&self, registry: &mut Registry) {
        registry.register(
            "pushes",
            "Pushes with records that the application responded to, by result. Stable",
            self.pushes.clone(),
        );
        registry.register(
            "empty_pushes",
            "Pushes without records, which query or move the application's position, by result",
            self.empty_pushes.clone(),
        );
        registry.register(
            "push_failures",
            "Pushes that got no response and are retried, by reason. Stable",
            self.push_failures.clone(),
        );
        registry.register_with_unit(
            "push_duration",
            "Time from sending a push with records until the application responds. Stable",
            Unit::Seconds,
            self.push_duration.clone(),
        );
        registry.register(
            "pushed_records",
            "Records sent to applications, including retries",
            self.pushed_records.clone(),
        );
        registry.register(
            "skipped_records",
            "Records that applications were moved past because of a skip",
            self.skipped_records.clone(),
        );
        registry.register(
            "parked_records",
            "Rejected records that were copied to a parking stream. Stable",
            self.parked_records.clone(),
        );
        registry.register_with_unit(
            "read",
            "Size of the batches read, by source: writer or object_store. Stable",
            Unit::Bytes,
            self.read.clone(),
        );
        registry.register(
            "read_failures",
            "Reads that were interrupted or refused and are retried",
            self.read_failures.clone(),
        );
    }
}

/// Collects the gauges from the routes at scrape time.
struct RoutesCollector(watch::Receiver<Arc<Routes>>);

impl Collector for RoutesCollector {
    fn collect(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        scrape.gauge(
            "read_fallback",
            None,
            "1 while chunks are read through the Writer, because the pusher could not read them \
             from the object store",
            u64::from(self.0.borrow().has_read_fallback()),
        )
    }
}

/// Collects the gauges of the outboxes at scrape time. An unknown value has no series. If there are
/// several outboxes, each series also has the label `outbox`.
struct OutboxCollector(Vec<Outbox>);

impl Collector for OutboxCollector {
    fn collect(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        let has_several = self.0.len() > 1;
        let named = || {
            let outboxes = self.0.iter();
            outboxes.map(|it| {
                (
                    ("outbox", it.name.as_deref().unwrap_or_default()),
                    &it.status,
                )
            })
        };
        let streams: Vec<_> = named()
            .flat_map(|(outbox, status)| status.streams().into_iter().map(move |it| (outbox, it)))
            .collect();
        let labeled = || {
            let streams = streams.iter();
            streams.map(|(outbox, it)| ([("stream", it.stream.as_str()), *outbox], it))
        };
        // A macro, because the gauges differ in the types of their values.
        macro_rules! stream_gauges {
            ($name:expr, $unit:expr, $help:expr, $series:expr $(,)?) => {
                if has_several {
                    scrape.gauges($name, $unit, $help, $series)
                } else {
                    let series = $series.map(|([stream, _], value)| ([stream], value));
                    scrape.gauges($name, $unit, $help, series)
                }
            };
        }
        let backlogs = || labeled().filter_map(|(labels, it)| Some((labels, it.backlog.as_ref()?)));
        stream_gauges!(
            "outbox_unsent_rows",
            None,
            "Rows of the outbox that are not in their stream yet, counted up to 10000; absent \
             while unknown. Labels: stream. Stable",
            backlogs().map(|(labels, backlog)| (labels, backlog.rows)),
        )?;
        stream_gauges!(
            "outbox_oldest_unsent_age",
            Some(Unit::Seconds),
            "Age of the oldest unsent row of the outbox, or 0 if there is none; absent while \
             unknown. Labels: stream. Stable",
            backlogs().map(|(labels, backlog)| (labels, backlog.oldest_age.as_secs_f64())),
        )?;
        stream_gauges!(
            "outbox_lost_transactions",
            None,
            "Records whose transactions the outbox's database has lost, until a person deletes \
             them from pyramid_outbox_lost; counted up to 10000, and absent while unknown. Labels: \
             stream. Stable",
            backlogs().map(|(labels, backlog)| (labels, backlog.lost_transactions)),
        )?;
        stream_gauges!(
            "outbox_withheld_rows",
            None,
            "Rows that the outbox does not send until a person reviews them; counted up to 1000, and \
             absent while unknown. Labels: stream. Stable",
            backlogs().map(|(labels, backlog)| (labels, backlog.withheld_rows)),
        )?;
        let backfills = || backlogs().filter_map(|(labels, it)| Some((labels, it.backfill?)));
        stream_gauges!(
            "outbox_backfilled_rows",
            None,
            "Old rows of a captured table that its backfill has published; absent unless a backfill \
             has rows left. Labels: stream",
            backfills().map(|(labels, backfill)| (labels, backfill.rows)),
        )?;
        stream_gauges!(
            "outbox_backfill_estimated_rows",
            None,
            "PostgreSQL's estimate of all rows of a captured table, or 0 if it has none; absent \
             unless a backfill has rows left. Labels: stream",
            backfills().map(|(labels, backfill)| (labels, backfill.estimated_rows)),
        )?;
        let name = "outbox_throttled";
        let help = "1 while the pusher polls its outbox less often, because its queries are \
                    expensive for the database. Stable";
        let throttled = named().map(|(outbox, it)| ([outbox], u64::from(it.is_throttled())));
        if has_several {
            scrape.gauges(name, None, help, throttled)?;
        } else {
            scrape.gauge(name, None, help, throttled.map(|(_, it)| it).sum::<u64>())?;
        }
        stream_gauges!(
            "outbox_paused",
            None,
            "1 if the outbox is paused for a stream that this pusher sends; absent while unknown. \
             Labels: stream. Stable",
            labeled().filter_map(|(labels, it)| Some((labels, u64::from(it.is_paused?)))),
        )?;
        let name = "outbox_error";
        let help = "1 while the outbox cannot send to a stream, with the reason of the last error. \
                    Labels: stream, reason. Stable";
        let errors = labeled().filter_map(|([stream, outbox], it)| {
            let reason = ("reason", it.error.as_ref()?.reason);
            Some(([stream, reason, outbox], 1_u64))
        });
        if has_several {
            return scrape.gauges(name, None, help, errors);
        }
        let errors = errors.map(|([stream, reason, _], value)| ([stream, reason], value));
        scrape.gauges(name, None, help, errors)
    }
}

/// Collects the gauges from the status board at scrape time.
struct StatusCollector(StatusBoard);

impl Collector for StatusCollector {
    fn collect(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        scrape.build_info(env!("CARGO_PKG_VERSION"))?;
        let links = self.0.links();
        let attached = links
            .iter()
            .filter(|link| link.detached_for.is_some_and(|lost| lost.is_zero()));
        scrape.gauge(
            "subscriptions",
            None,
            "Number of subscriptions that this pusher serves. Stable",
            links.len(),
        )?;
        scrape.gauge(
            "subscriptions_attached",
            None,
            "Number of this pusher's subscriptions that are attached to the Writer. Stable",
            attached.count(),
        )?;
        scrape.gauge(
            "appends_failing",
            None,
            "1 if the application's appends through this pusher fail or wait for over 10 s. Stable",
            u64::from(self.0.appends().error().is_some()),
        )?;
        self.encode_streams(scrape)
    }
}

impl StatusCollector {
    fn encode_streams(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        let streams = self.0.all();
        let mut states: BTreeMap<&str, u64> = PushState::ALL
            .iter()
            .map(|state| (state.text(), 0))
            .collect();
        // A stream with shards has the values of its worst one.
        let mut lags = BTreeMap::<_, u64>::new();
        for stream in &streams {
            let report = &stream.report;
            *states.entry(report.state().text()).or_default() += 1;
            let labels = [
                ("subscription", &*stream.subscription),
                ("stream", &*report.stream),
            ];
            // The lag is unknown until the application has responded.
            if let Some(accepted) = &report.accepted {
                let lag = lags.entry(labels).or_default();
                *lag = (*lag).max(stream.stream_next_offset.saturating_sub(accepted.offset));
            }
        }
        scrape.gauges(
            "streams",
            None,
            "Number of streams or their shards, by the delivery state reported to the Writer. \
             Stable",
            states
                .iter()
                .map(|(state, count)| ([(PushState::NAME, *state)], *count)),
        )?;
        let lag_series = if lags.len() > SERIES_MAX {
            0
        } else {
            lags.len()
        };
        scrape.gauges(
            "stream_lag_records",
            None,
            "Records not yet accepted by the application; absent if there are more than 1000 \
             streams. Labels: subscription, stream. Stable",
            lags.iter()
                .take(lag_series)
                .map(|(labels, lag)| (*labels, *lag)),
        )?;
        self.encode_failed_pushes(scrape)
    }

    fn encode_failed_pushes(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        let failed_pushes = self.0.failed_pushes();
        let mut offsets = BTreeMap::new();
        for (key, failed) in &failed_pushes {
            let labels = [
                ("subscription", &*key.subscription),
                ("stream", key.cursor.stream.as_str()),
                (PushFailure::NAME, retry_label(failed.cause)),
            ];
            let lowest = offsets.entry(labels).or_insert(u64::MAX);
            *lowest = failed.first_offset.get().min(*lowest);
        }
        scrape.gauges(
            "stream_retrying_offset",
            None,
            "First offset of a failed push that is being retried; limited to the first 1000 \
             series. Labels: subscription, stream, reason",
            offsets.into_iter().take(SERIES_MAX),
        )
    }
}
