//! Tests how the pusher hosts an outbox. `make databases-test` sends rows from real databases.

use pyramid_client::fake_writer::request;
use pyramid_outbox::connection::Source;
use pyramid_pusher::{Config, outbox};

use crate::fake_application::FakeApplication;
use crate::local::{append, local_client};
use crate::ops::{wait_for_response, wait_for_value};
use crate::{TestPusher, config, writer_with_stream};

#[tokio::test(start_paused = true)]
async fn missing_database_is_reported_and_stops_nothing() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    let secret = tempfile::tempdir().unwrap();
    let config = Config {
        outboxes: vec![outbox::Config {
            lets_database_be_dropped: false,
            streams: vec!["a".parse().unwrap()],
            source: Source::Directory(secret.path().to_owned()),
        }],
        ..config(&writer, &[("s", &application)])
    };
    let pusher = TestPusher::start_with(&writer, config).await;

    let error = "outbox_error{stream=\"a\",reason=\"DATABASE\"}";
    let series = wait_for_value(&pusher, error, 1.0).await;
    for unknown in ["outbox_unsent_rows", "outbox_oldest_unsent_age_seconds"] {
        assert!(!series.keys().any(|name| name.starts_with(unknown)));
    }

    let appended = append(&mut local_client(&pusher), vec![request("a", "x")]).await;
    assert_eq!(appended, [Ok(40)]);
    application.wait_for_values("a", &writer.values("a")).await;
    wait_for_response(&pusher, "/readyz", (200, "ok\n")).await;
    pusher.stop().await;
}
