//! Tests what the streams of a subscription share: position checks, the log and reports.

use std::fmt::Debug;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pyramid_client::fake_writer::{FakeWriter, FakeWriterState};
use pyramid_protocol::pb::v1::PushState;
use pyramid_pusher::config::Timing;
use tokio::time::{Instant, sleep};
use tracing::field::Field;
use tracing::{Event, Level, Metadata, span};

use crate::fake_application::{ApplicationState, FakeApplication};
use crate::{LONG_TIMEOUT, TestPusher, config};

const STREAMS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

/// Starts a Writer whose subscription has [`STREAMS`], with one record each.
async fn writer_with_streams(subscription: &str) -> FakeWriter {
    let writer = FakeWriter::with_streams(&STREAMS).await;
    for stream in STREAMS {
        writer.append(stream, &["1"]);
    }
    writer.assign(subscription, &STREAMS);
    writer
}

async fn wait_for_all(writer: &FakeWriter, state: PushState) {
    let is_reached = |writer: &FakeWriterState| {
        writer
            .reports
            .values()
            .filter(|report| report.state() == state)
            .count()
            == STREAMS.len()
    };
    writer.wait_for(state.name(), is_reached).await;
}

#[tokio::test(start_paused = true)]
async fn idle_streams_take_turns_and_one_mismatch_checks_all() {
    let writer = writer_with_streams("s").await;
    let application = FakeApplication::start().await;
    let mut config = config(&writer, &[("s", &application)]);
    config.timing.idle_check = Duration::from_millis(1);
    config.timing.check_gap = LONG_TIMEOUT;
    let _pusher = TestPusher::start_with(&writer, config).await;
    wait_for_all(&writer, PushState::Waiting).await;
    // Each stream has had its first push, and only one of them a turn.
    let checks = |state: &ApplicationState| state.position_checks.values().sum::<usize>();
    application
        .wait_for("a turn", |state| checks(state) > STREAMS.len())
        .await;
    assert_eq!(application.inspect(checks), STREAMS.len() + 1);

    application.change(|state| state.database = Default::default());
    writer.append("a", &["finds the database empty"]);
    for stream in STREAMS {
        application
            .wait_for_values(stream, &writer.values(stream))
            .await;
    }
    application.check();
}

const SAMPLE_INTERVAL: Duration = Timing::DEFAULT.sample_check;

/// Starts a pusher, and counts its position checks in 20 idle intervals.
async fn count_samples(writer: &FakeWriter, application: &FakeApplication) -> (TestPusher, usize) {
    let mut config = config(writer, &[("s", application)]);
    config.timing.idle_check = LONG_TIMEOUT;
    config.timing.sample_check = SAMPLE_INTERVAL;
    let pusher = TestPusher::start_with(writer, config).await;
    wait_for_all(writer, PushState::Waiting).await;
    let checks = |state: &ApplicationState| state.position_checks.values().sum::<usize>();
    let before = application.inspect(checks);
    sleep(20 * SAMPLE_INTERVAL).await;
    (pusher, application.inspect(checks) - before)
}

#[tokio::test(start_paused = true)]
async fn broadcast_to_a_handler_without_tickets_takes_no_samples() {
    let writer = writer_with_streams("s").await;
    let application = FakeApplication::start().await;
    let (_pusher, samples) = count_samples(&writer, &application).await;
    assert_eq!(samples, 0);
}

#[tokio::test(start_paused = true)]
async fn sample_of_the_idle_streams_finds_an_emptied_database() {
    let writer = writer_with_streams("s").await;
    writer.lease("s", &STREAMS, 3_600_000);
    let application = FakeApplication::start().await;
    let (_pusher, samples) = count_samples(&writer, &application).await;
    assert!((19..=21).contains(&samples), "{samples}");

    application.change(|state| state.database = Default::default());
    let emptied = Instant::now();
    for stream in STREAMS {
        application
            .wait_for_values(stream, &writer.values(stream))
            .await;
    }
    let elapsed = emptied.elapsed();
    assert!(elapsed < 2 * SAMPLE_INTERVAL, "{elapsed:?}");
    application.check();
}

/// The number of warnings about an unreachable application of the subscription `logged`.
static WARNINGS: AtomicUsize = AtomicUsize::new(0);

struct WarningCounter;

impl tracing::Subscriber for WarningCounter {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = String::new();
        event.record(&mut |_: &Field, value: &dyn Debug| line += &format!("{value:?}"));
        if line.contains("\"logged\"") && line.contains("cannot be reached") {
            WARNINGS.fetch_add(1, Ordering::SeqCst);
        }
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

#[tokio::test(start_paused = true)]
async fn unreachable_application_is_logged_once() {
    tracing::subscriber::set_global_default(WarningCounter).unwrap();
    let writer = writer_with_streams("logged").await;
    let mut application = FakeApplication::start().await;
    application.stop().await;
    let _pusher =
        TestPusher::start_with(&writer, config(&writer, &[("logged", &application)])).await;
    wait_for_all(&writer, PushState::Retrying).await;
    assert_eq!(WARNINGS.load(Ordering::SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn pusher_without_changes_reports_every_ten_seconds() {
    let writer = FakeWriter::start().await;
    let application = FakeApplication::start().await;
    writer.assign("s", &[]);
    let _pusher = TestPusher::start(&writer, &application).await;
    sleep(Duration::from_secs(5)).await;
    let initial = writer.inspect(|state| state.report_messages);
    assert!(initial > 0);
    for intervals in 1..=3 {
        sleep(Duration::from_secs(10)).await;
        assert_eq!(
            writer.inspect(|state| state.report_messages),
            initial + intervals
        );
    }
}
