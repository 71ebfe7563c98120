//! Tests the pusher between a fake Writer and a fake application, in memory and on the paused
//! clock. The clock only advances while all tasks wait, so no test depends on the machine's speed.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests"
)]

mod application;
mod applied;
mod archived;
mod assignment;
mod at_least_once;
mod delivery;
mod erased;
mod fake_application;
mod halts;
mod http;
mod http_bodies;
mod http_events;
mod http_sessions;
mod local;
mod local_limits;
mod many_streams;
mod ops;
mod outbox;
mod parking;
mod pod;
mod readiness;
mod relay;
mod request_limit;
mod shards;
mod shared_reads;
mod skips;
mod stalls;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use pyramid_client::fake_network::{ANY_PORT, FakeConnect, listen};
use pyramid_client::fake_writer::{DEADLINE, FakeWriter};
use pyramid_protocol::pb::v1::{PushState, StreamReport};
use pyramid_pusher::application::Target;
use pyramid_pusher::config::{Subscription, Timing};
use pyramid_pusher::health::Readiness;
use pyramid_pusher::pusher::BoundListener;
use pyramid_pusher::{Config, Environment, Error, ListenAddresses, Ports, run_with};
use pyramid_runtime::SeededEntropy;
use pyramid_runtime::net::{Accept, BoxIo, Connect};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::fake_application::FakeApplication;

/// A duration that outlasts any test.
const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

/// The polling interval for conditions that a test waits for.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Position checks are frequent, and a push only times out if a test sets a timeout.
const TIMING: Timing = Timing {
    push_timeout: LONG_TIMEOUT,
    idle_check: Duration::from_millis(200),
    halt_check: Duration::from_millis(50),
    check_gap: Duration::ZERO,
    sample_check: LONG_TIMEOUT,
    call_timeout: DEADLINE,
    graceful_stop: LONG_TIMEOUT,
};

/// A running pusher.
struct TestPusher {
    local: SocketAddr,
    /// The address for health checks and metrics.
    ops: SocketAddr,
    stop: CancellationToken,
    task: JoinSet<Result<(), Error>>,
}

fn config(writer: &FakeWriter, subscriptions: &[(&str, &FakeApplication)]) -> Config {
    let subscriptions = subscriptions
        .iter()
        .map(|(name, application)| Subscription {
            name: (*name).to_owned(),
            application: Target::grpc(application.address.to_string()),
        })
        .collect();
    Config {
        writers: writer.addresses(),
        subscriptions,
        pod: "pod".to_owned(),
        local: None,
        kafka: None,
        outboxes: Vec::new(),
        ops: None,
        readiness: Readiness::CaughtUp,
        store_dir: None,
        tls: None,
        object_store_ca: None,
        object_store_http: false,
        pushes_max: 16,
        memory_bytes: pyramid_pusher::DEFAULT_MEMORY_BYTES,
        timing: TIMING,
    }
}

/// Opens a pusher's ports on the fake network.
fn ports() -> Ports {
    let open = || -> BoundListener {
        let (address, accept) = listen(ANY_PORT);
        (address, Box::new(accept) as Box<dyn Accept>)
    };
    Ports {
        local: Some(open()),
        kafka: None,
        ops: Some(open()),
        local_hosts: Vec::new(),
    }
}

/// Connects to a port of the fake network.
async fn connect(address: SocketAddr) -> BoxIo {
    FakeConnect.connect(&address.to_string()).await.unwrap()
}

impl TestPusher {
    /// Starts a pusher for subscription `s`.
    async fn start(writer: &FakeWriter, application: &FakeApplication) -> Self {
        Self::start_with(writer, config(writer, &[("s", application)])).await
    }

    async fn start_with(writer: &FakeWriter, config: Config) -> Self {
        Self::start_with_transport(writer, config, Arc::new(FakeConnect)).await
    }

    async fn start_with_transport(
        writer: &FakeWriter,
        config: Config,
        connect_application: Arc<dyn Connect>,
    ) -> Self {
        let environment = Environment {
            connect: Arc::new(FakeConnect),
            connect_application,
            entropy: Arc::new(SeededEntropy::new(5)),
            fetcher: writer.fetcher(),
            tls: None,
        };
        let stop = CancellationToken::new();
        let (sender, ready) = oneshot::channel();
        let mut task = JoinSet::new();
        task.spawn(run_with(config, environment, ports(), sender, stop.clone()));
        let ListenAddresses { local, ops, .. } = timeout(DEADLINE, ready).await.unwrap().unwrap();
        Self {
            local: local.unwrap(),
            ops: ops.unwrap(),
            stop,
            task,
        }
    }

    async fn stop(mut self) {
        self.stop.cancel();
        let ended = timeout(DEADLINE, self.task.join_next()).await.unwrap();
        ended.unwrap().unwrap().unwrap();
    }
}

/// Waits until a stream of subscription `s` is reported in this state, and returns the message.
async fn wait_for_state(writer: &FakeWriter, stream: &str, state: PushState) -> String {
    wait_for_report(writer, stream, state.name(), |report| {
        report.state() == state
    })
    .await
    .message
}

/// Waits until the report on a stream of subscription `s` satisfies the predicate, and returns it.
async fn wait_for_report(
    writer: &FakeWriter,
    stream: &str,
    what: &str,
    predicate: impl Fn(&StreamReport) -> bool,
) -> StreamReport {
    let key = ("s".to_owned(), stream.to_owned());
    writer
        .wait_for(what, |writer| {
            writer.reports.get(&key).is_some_and(&predicate)
        })
        .await;
    writer.inspect(|writer| writer.reports[&key].clone())
}

/// Polls until the condition holds.
async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let polling = async {
        while !condition().await {
            sleep(POLL_INTERVAL).await;
        }
    };
    assert!(
        timeout(DEADLINE, polling).await.is_ok(),
        "timed out waiting for {what}"
    );
}

/// Sets the push timeout of `s`, where 0 is the pusher's default. Stream `a` is paused during the
/// change, so that no push with the old timeout remains.
async fn set_push_timeout(writer: &FakeWriter, timeout_ms: u32) {
    writer.change_assignment("s", |assignment| assignment.paused = true);
    wait_for_state(writer, "a", PushState::Paused).await;
    writer.change_assignment("s", |assignment| {
        assignment.paused = false;
        assignment.push_timeout_ms = timeout_ms;
    });
}

/// Starts a Writer whose stream `a` has two chunks and some live batches, and is assigned to `s`.
async fn writer_with_stream() -> FakeWriter {
    let writer = FakeWriter::start().await;
    writer.create("a");
    writer.assign("s", &["a"]);
    for chunk in 0..2 {
        for batch in 0..5 {
            let values: Vec<_> = (0..3).map(|n| format!("{chunk}.{batch}.{n}")).collect();
            writer.append("a", &values);
        }
        writer.ship("a").await;
    }
    for n in 0..5 {
        writer.append("a", &[format!("live {n}"), format!("more {n}")]);
    }
    writer
}

/// Starts [`writer_with_stream`], an application, and a pusher between them.
async fn start_all() -> (FakeWriter, FakeApplication, TestPusher) {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    let pusher = TestPusher::start(&writer, &application).await;
    (writer, application, pusher)
}
