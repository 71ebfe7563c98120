//! Tests of `pyramid sub wait` against `pyramid dev` and an application that can stall and reject.
//! `e2e/tests/databases/test_wait.py` adds outboxes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use pyramid_protocol::Batch;
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{self as pb, PushRequest, PushResponse};
use pyramid_runtime::net::{self, TcpAccept};
use serde_json::Value;
use tokio::runtime::Runtime;
use tonic::{Request, Response, Status};

use crate::harness::{DevProcess, run, wait_until};

#[derive(Default)]
struct Database {
    positions: BTreeMap<String, pb::Position>,
    record_count: usize,
    is_down: bool,
}

/// Rejects the value `bad`.
struct Handler(Arc<Mutex<Database>>);

#[tonic::async_trait]
impl Consumer for Handler {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        let respond = |result| {
            let result = Some(result);
            Ok(Response::new(PushResponse { result }))
        };
        let push = request.into_inner();
        let mut database = self.0.lock().unwrap();
        if database.is_down {
            return Err(Status::unavailable("the database is down"));
        }
        let stored = database.positions.get(&push.cursor).copied();
        if push.base != stored {
            return respond(PushResult::WrongOffset(pb::WrongOffset { stored }));
        }
        let mut count = 0;
        for batch in push.batches {
            for record in Batch::decode(batch).unwrap().iter() {
                let (offset, record) = record.unwrap();
                if record.value == "bad" {
                    let offset = offset.get();
                    let reason = "cannot parse it".to_owned();
                    return respond(PushResult::Rejected(pb::Rejected { offset, reason }));
                }
                count += 1;
            }
        }
        database.record_count += count;
        database.positions.extend(push.positions);
        respond(PushResult::Accepted(pb::Accepted { next: push.next }))
    }
}

struct Application {
    database: Arc<Mutex<Database>>,
    port: u16,
    _runtime: Runtime,
}

impl Application {
    fn start() -> Self {
        let runtime = Runtime::new().unwrap();
        let accept = runtime.block_on(TcpAccept::bind("127.0.0.1:0".parse().unwrap()));
        let accept = accept.unwrap();
        let port = accept.local_address().unwrap().port();
        let database = Arc::<Mutex<Database>>::default();
        let service = ConsumerServer::new(Handler(Arc::clone(&database)));
        runtime.spawn(async {
            let server = net::server().add_service(service);
            server.serve_with_incoming(net::incoming(accept)).await
        });
        Self {
            database,
            port,
            _runtime: runtime,
        }
    }

    fn start_dev(&self, flags: &[&str]) -> DevProcess {
        let subscribe = format!("--subscribe=orders={}", self.port);
        DevProcess::start_with(&[&[subscribe.as_str()], flags].concat())
    }

    fn record_count(&self) -> usize {
        self.database.lock().unwrap().record_count
    }
}

fn append(dev: &DevProcess, value: &str) {
    dev.run(["stream", "append", "orders", value]).ok();
}

fn wait(dev: &DevProcess) {
    dev.run(["sub", "wait", "dev-orders", "--timeout=5m"]).ok();
}

/// Returns the JSON output of a wait that fails.
fn failure(dev: &DevProcess, name: &str, timeout: &str) -> Value {
    let arguments = ["sub", "wait", name, "--timeout", timeout, "--output=json"];
    let output = dev.command(arguments).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn wait_returns_once_each_record_is_applied() {
    for flags in [&[][..], &["--archived-only", "--archive-interval=1s"]] {
        let application = Application::start();
        let dev = application.start_dev(flags);
        for count in 1..=2 {
            append(&dev, "tea");
            wait(&dev);
            assert_eq!(application.record_count(), count, "{flags:?}");
        }
        let result = dev.run(["sub", "wait", "dev-orders", "--output=json"]);
        let result = result.json().remove(0);
        assert_eq!(result["result"], "APPLIED");
        let position = result["streams"][0]["position"].as_str().unwrap();
        assert!(position.ends_with(":2"), "{result}");
    }
}

#[test]
fn halt_and_pause_end_the_wait_until_their_remedy() {
    let application = Application::start();
    let dev = application.start_dev(&[]);
    append(&dev, "bad");
    append(&dev, "tea");
    let halted = failure(&dev, "dev-orders", "5m");
    assert_eq!(
        (&halted["result"], &halted["stream"]),
        (&"HALTED".into(), &"orders".into())
    );
    assert!(
        halted["message"]
            .as_str()
            .unwrap()
            .contains("cannot parse it"),
        "{halted}"
    );
    let skip = "sub skip dev-orders --stream=orders --offset=0 --reason=broken --yes";
    assert_eq!(run(&mut dev.command(skip.split(' '))).code, Some(0));
    wait_until("the skip has ended the halt", || {
        let output = dev.command(["sub", "wait", "dev-orders"]).output().unwrap();
        output.status.success().then_some(())
    });
    assert_eq!(application.record_count(), 1);

    dev.run(["sub", "pause", "dev-orders"]).ok();
    assert_eq!(failure(&dev, "dev-orders", "5m")["result"], "PAUSED");
    append(&dev, "milk");
    dev.run(["sub", "resume", "dev-orders"]).ok();
    wait(&dev);
    assert_eq!(application.record_count(), 2);
}

#[test]
fn failing_application_is_awaited_until_the_timeout() {
    let application = Application::start();
    let dev = application.start_dev(&[]);
    wait(&dev);
    application.database.lock().unwrap().is_down = true;
    append(&dev, "tea");
    assert_eq!(failure(&dev, "dev-orders", "300ms")["result"], "TIMEOUT");
    application.database.lock().unwrap().is_down = false;
    wait(&dev);
    assert_eq!(application.record_count(), 1);
}

#[test]
fn wait_after_a_restore_covers_the_lost_records() {
    let application = Application::start();
    let dev = application.start_dev(&[]);
    for shards in ["--shards=2", "--shards=4"] {
        append(&dev, "tea");
        wait(&dev);
        let positions = application.database.lock().unwrap().positions.clone();
        let record_count = application.record_count();
        append(&dev, "milk");
        for _ in 0..3 {
            wait(&dev);
            assert_eq!(application.record_count(), record_count + 1);
            *application.database.lock().unwrap() = Database {
                positions: positions.clone(),
                record_count,
                is_down: false,
            };
        }
        wait(&dev);
        assert_eq!(application.record_count(), record_count + 1);
        dev.run(["sub", "scale", "dev-orders", shards, "--yes"])
            .ok();
    }
}

#[test]
fn application_that_is_down_confirms_no_position() {
    let application = Application::start();
    let dev = application.start_dev(&[]);
    append(&dev, "tea");
    wait(&dev);
    application.database.lock().unwrap().is_down = true;
    assert_eq!(failure(&dev, "dev-orders", "300ms")["result"], "TIMEOUT");
    *application.database.lock().unwrap() = Database::default();
    wait(&dev);
    assert_eq!(application.record_count(), 1);
}

#[test]
fn unknown_name_and_missing_stream_are_refused() {
    let dev = DevProcess::start();
    let error = dev.run(["sub", "wait", "typo"]).expect_failure(1);
    assert!(error.contains("subscription typo not found"), "{error}");
    dev.run(["sub", "wait", "typo", "--timeout=0s"])
        .expect_failure(2);
    dev.run(["stream", "create", "orders"]).ok();
    dev.run([
        "sub",
        "apply",
        "billing",
        "--stream=orders",
        "--attach=pusher",
    ])
    .ok();
    dev.run(["stream", "rm", "orders", "--yes"]).ok();
    assert_eq!(failure(&dev, "billing", "5m")["result"], "STREAM_NOT_FOUND");
}
