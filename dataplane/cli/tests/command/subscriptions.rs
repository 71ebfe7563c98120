//! Tests of `pyramid sub` against `pyramid dev`, its pusher and an application that rejects records.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use nix::pty::openpty;
use nix::sys::signal::Signal;
use pyramid_protocol::Batch;
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{self as pb, PushRequest, PushResponse};
use pyramid_runtime::net::{self, TcpAccept};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tonic::{Request, Response, Status};

use crate::harness::{CommandOutput, DevProcess, command, run, wait_until};
use crate::recover::delete_log;

/// The cursor of `--subscribe orders=PORT`.
const CURSOR: &str = "dev-orders:orders";

/// The contents of an application's database, and the prefix of the values that it rejects.
struct Database {
    positions: BTreeMap<String, pb::Position>,
    values: Vec<String>,
    rejected_prefix: &'static str,
}

struct RejectingConsumer(Arc<Mutex<Database>>);

#[tonic::async_trait]
impl Consumer for RejectingConsumer {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        let respond = |result| {
            Ok(Response::new(PushResponse {
                result: Some(result),
            }))
        };
        let push = request.into_inner();
        let mut database = self.0.lock().unwrap();
        let stored = database.positions.get(&push.cursor).copied();
        if push.base != stored {
            return respond(PushResult::WrongOffset(pb::WrongOffset { stored }));
        }
        let mut values = Vec::new();
        for batch in push.batches {
            for record in Batch::decode(batch).unwrap().iter() {
                let (offset, record) = record.unwrap();
                let value = String::from_utf8(record.value.to_vec()).unwrap();
                if value.starts_with(database.rejected_prefix) {
                    let offset = offset.get();
                    let reason = format!("cannot parse {value}");
                    return respond(PushResult::Rejected(pb::Rejected { offset, reason }));
                }
                values.push(value);
            }
        }
        database.values.extend(values);
        database.positions.extend(push.positions);
        respond(PushResult::Accepted(pb::Accepted { next: push.next }))
    }
}

/// A running application that rejects the values which start with `bad`.
struct Application {
    database: Arc<Mutex<Database>>,
    /// The flag of `pyramid dev` that pushes the stream `orders` to it.
    flag: String,
    _runtime: Runtime,
}

impl Application {
    fn start() -> Self {
        let runtime = Runtime::new().unwrap();
        let accept = runtime
            .block_on(TcpAccept::bind("127.0.0.1:0".parse().unwrap()))
            .unwrap();
        let flag = format!(
            "--subscribe=orders={}",
            accept.local_address().unwrap().port()
        );
        let database = Database {
            positions: BTreeMap::new(),
            values: Vec::new(),
            rejected_prefix: "bad",
        };
        let database = Arc::new(Mutex::new(database));
        let service = ConsumerServer::new(RejectingConsumer(Arc::clone(&database)));
        runtime.spawn(async {
            net::server()
                .add_service(service)
                .serve_with_incoming(net::incoming(accept))
                .await
        });
        Self {
            database,
            flag,
            _runtime: runtime,
        }
    }

    /// Waits until the application has stored this offset, and returns its values.
    fn values_at(&self, offset: u64) -> Vec<String> {
        wait_until("the application reaches the offset", || {
            let database = self.database.lock().unwrap();
            (database.positions.get(CURSOR)?.offset == offset).then(|| database.values.clone())
        })
    }
}

/// Runs `pyramid sub` with arguments that are separated by spaces.
fn sub(dev: &DevProcess, arguments: &str) -> CommandOutput {
    run(dev.command(["sub"]).args(arguments.split(' ')))
}

fn status(dev: &DevProcess) -> Value {
    sub(dev, "status dev-orders --output json").json().remove(0)
}

/// Waits until the stream is in this state at this offset, and returns the status.
fn wait_for(dev: &DevProcess, state: &str, offset: Option<u64>) -> Value {
    wait_until(state, || {
        let status = status(dev);
        let stream = &status["streams"][0];
        (stream["state"] == state && stream["accepted_offset"] == json!(offset)).then_some(status)
    })
}

fn names(dev: &DevProcess) -> Vec<Value> {
    sub(dev, "ls --output json")
        .json()
        .iter()
        .map(|row| row["name"].clone())
        .collect()
}

fn restart(mut dev: DevProcess, flags: &[&str]) -> DevProcess {
    dev.signal(Signal::SIGKILL);
    let mut dev = dev.with_flags(flags);
    dev.restart();
    dev
}

/// Runs `pyramid sub` with a terminal as standard input, on which the user types `answer`.
fn sub_with_answer(dev: &DevProcess, arguments: &str, answer: &str) -> CommandOutput {
    let terminal = openpty(None, None).unwrap();
    let mut keyboard = File::from(terminal.master);
    writeln!(keyboard, "{answer}").unwrap();
    run(dev
        .command(["sub"])
        .args(arguments.split(' '))
        .stdin(terminal.slave))
}

#[test]
fn halted_subscription_does_not_delay_an_erasure() {
    let application = Application::start();
    let dev = DevProcess::start_with(&[&application.flag]);
    dev.run(["stream", "create", "refunds"]).ok();
    dev.run(["stream", "append", "orders", "tea", "bad"]).ok();
    dev.run(["stream", "append", "orders", "--key=ann", "rice", ""])
        .ok();
    wait_for(&dev, "HALTED_REJECTED", Some(1));
    let erase = "stream erase orders refunds --key ann --reason r --yes";
    let erased = run(&mut dev.command(erase.split(' ')));
    assert_eq!(erased.code, Some(0), "{erased:?}");
    let warning = "warning: subscription dev-orders lacks 3 records of orders (halted), including";
    assert!(erased.stderr.contains(warning), "{erased:?}");
    assert!(!erased.stderr.contains("for copies"), "{erased:?}");
}

#[test]
fn rejected_record_is_retried_after_a_fix() {
    let application = Application::start();
    let dev = DevProcess::start_with(&[&application.flag]);
    dev.run(["stream", "append", "orders", "tea", "bad\x1b[2J", "milk"])
        .ok();
    let halted = wait_for(&dev, "HALTED_REJECTED", Some(1));
    let totals = [
        "state",
        "pusher_count",
        "lag_records",
        "omitted_stream_count",
    ]
    .map(|name| &halted[name]);
    assert_eq!(json!(totals), json!(["HALTED", 1, 2, 0]));
    let text = sub(&dev, "status").ok();
    assert!(
        text.starts_with("dev-orders: HALTED, 1 pusher, lag 2 records, lag time "),
        "{text}"
    );
    assert!(
        text.contains("cannot parse bad") && !text.contains('\x1b'),
        "{text:?}"
    );
    let listed = sub(&dev, "ls").ok();
    assert!(
        listed.contains("\ndev-orders    HALTED        1        1    2  "),
        "{listed}"
    );

    sub(&dev, "pause dev-orders").ok();
    let paused = wait_for(&dev, "PAUSED", Some(1));
    assert_eq!(
        paused["streams"][0]["message"],
        halted["streams"][0]["message"]
    );
    sub(&dev, "resume dev-orders").ok();
    wait_for(&dev, "HALTED_REJECTED", Some(1));

    application.database.lock().unwrap().rejected_prefix = "none";
    let printed = sub(&dev, "retry dev-orders").ok();
    assert!(
        printed.ends_with(&format!("with {}.\n", dev.offer("sub status dev-orders"))),
        "{printed}"
    );
    assert_eq!(application.values_at(3), ["tea", "bad\x1b[2J", "milk"]);
    wait_until("no lag", || {
        (status(&dev)["state"] == "CAUGHT_UP").then_some(())
    });
}

#[test]
fn skip_is_confirmed_and_survives_restarts() {
    let application = Application::start();
    let dev = DevProcess::start_with(&[&application.flag]);
    dev.run(["stream", "append", "orders", "tea", "bad\x1b[2J", "milk"])
        .ok();
    wait_for(&dev, "HALTED_REJECTED", Some(1));
    let skip = |rest: &str| format!("skip dev-orders --reason test --stream {rest}");
    for (rest, expected) in [
        (
            "orders --offset 1",
            "error: nothing was changed; pass --yes to confirm",
        ),
        (
            "orders --offset 2",
            "not halted or retrying at offset 2; the application is at offset 1",
        ),
        (
            "orders --offset 3 --yes",
            "has no record at offset 3, because its next offset is 3",
        ),
        (
            "orders --offset 4 --yes",
            "has no record at offset 4, because its next offset is 3",
        ),
        (
            "other --offset 1 --yes",
            "subscription dev-orders does not deliver stream other",
        ),
    ] {
        let error = sub(&dev, &skip(rest)).expect_failure(1);
        assert!(error.contains(expected), "{error}");
    }
    let skip = skip("orders --offset 1");
    let shown = sub_with_answer(&dev, &skip, "").expect_failure(1);
    assert!(
        shown.contains("\n  value     bad") && !shown.contains('\x1b'),
        "{shown:?}"
    );
    assert!(
        shown.ends_with("[y/N] error: not confirmed; nothing was changed\n"),
        "{shown}"
    );
    assert!(!shown.contains("warning"), "{shown}");
    assert_eq!(status(&dev)["skips"], json!([]));

    let skipped = sub_with_answer(&dev, &skip, "y").stdout;
    assert!(
        skipped.starts_with("skipped offset 1 of stream orders in "),
        "{skipped}"
    );
    assert_eq!(application.values_at(3), ["tea", "milk"]);
    let again: Value =
        serde_json::from_str(&sub(&dev, &format!("{skip} --output json")).stdout).unwrap();
    let position = application.database.lock().unwrap().positions[CURSOR];
    let entry = json!({
        "stream": "orders", "stream_id": position.stream_id, "epoch": position.epoch, "offset": 1,
        "to_offset": null, "key": null, "park": false, "resume_at": null, "reason": "test",
    });
    assert_eq!(
        again,
        json!({"name": "dev-orders", "changed": false, "skip": entry})
    );

    // A start without the subscription keeps its skip, which then applies to a new database.
    let dev = restart(dev, &[]);
    assert_eq!(status(&dev)["skips"], json!([entry]));
    let replay = Application::start();
    let dev = restart(dev, &[&replay.flag]);
    assert_eq!(replay.values_at(3), ["tea", "milk"]);
    sub(&dev, "unskip dev-orders --stream orders --offset 1").ok();
    assert_eq!(status(&dev)["skips"], json!([]));
    let error = sub(&dev, "unskip dev-orders --stream orders --offset 1").expect_failure(1);
    assert!(
        error.contains("has no such skip in stream orders"),
        "{error}"
    );
}

#[test]
fn one_skip_ends_a_run_of_bad_records() {
    let application = Application::start();
    let dev = DevProcess::start_with(&[&application.flag]);
    run(dev
        .command(["stream", "append", "orders", "tea"])
        .args(["bad"; 1_200])
        .arg("milk"))
    .ok();
    let stream = wait_for(&dev, "HALTED_REJECTED", Some(1))["streams"][0].clone();
    let first = format!("{}:{}:1", stream["stream_id"], stream["epoch"]);
    let skip = |rest: &str| {
        sub(
            &dev,
            &format!("skip dev-orders --stream orders --offset {first} --to {rest}"),
        )
    };
    for (rest, code, expected) in [
        ("1 --reason test --yes", 1, "it must be above 1"),
        ("1203 --reason test --yes", 1, "whose next offset is 1202"),
        (
            "1201 --reason TEXT --yes",
            2,
            "replace TEXT with the reason",
        ),
        (
            "1202 --reason test",
            1,
            "  value     milk\nThe range extends to the end of the stream.\n",
        ),
        (
            "1201 --reason test",
            1,
            "  value     bad\nlast skipped record, at offset 1200:\n",
        ),
        (
            "1201 --reason test",
            1,
            "  value     bad\nfirst record after the range, at offset 1201:",
        ),
        (
            "1201 --reason test",
            1,
            "  value     milk\nThe skip covers 1200 records",
        ),
        (
            "1202 --reason test",
            1,
            "covers 1201 records, at offsets 1 to 1201.\nerror: nothing was",
        ),
    ] {
        let error = skip(rest).expect_failure(code);
        assert!(error.contains(expected), "{error}");
    }
    let skipped = skip("1201 --reason test --yes").stdout;
    assert!(
        skipped.starts_with("skipped offsets 1 to 1200 of stream orders in "),
        "{skipped}"
    );
    assert_eq!(application.values_at(1_202), ["tea", "milk"]);
    sub(
        &dev,
        &format!("unskip dev-orders --stream orders --offset {first}"),
    )
    .ok();
    assert_eq!(status(&dev)["skips"], json!([]));
}

#[test]
fn pause_survives_a_restart_and_a_trim_needs_a_move() {
    let application = Application::start();
    let dev = DevProcess::start_with(&[&application.flag]);
    dev.run(["stream", "append", "orders", "tea"]).ok();
    application.values_at(1);
    sub(&dev, "pause dev-orders").ok();
    assert_eq!(
        sub(&dev, "pause dev-orders").ok(),
        "subscription dev-orders is already paused\n"
    );
    let dev = restart(dev, &[&application.flag]);
    dev.run(["stream", "append", "orders", "lost", "lost"]).ok();
    dev.run(["stream", "seal", "orders", "--wait"]).ok();
    dev.run(["stream", "trim", "orders", "3", "--yes"]).ok();
    dev.run(["stream", "append", "orders", "milk"]).ok();
    assert_eq!(status(&dev)["state"], "PAUSED");
    let printed = sub(&dev, "retry dev-orders").ok();
    assert!(
        printed.contains(&format!(
            "until you run {}",
            dev.offer("sub resume dev-orders")
        )),
        "{printed}"
    );

    assert_eq!(
        sub(&dev, "resume dev-orders").ok(),
        "resumed subscription dev-orders\n"
    );
    let halted = wait_for(&dev, "HALTED_TRIMMED", Some(1));
    let error = sub(
        &dev,
        "skip dev-orders --stream orders --offset 1 --reason test --yes",
    );
    assert!(
        error
            .expect_failure(1)
            .contains("was trimmed, and stream orders starts at offset 3")
    );
    let stream = &halted["streams"][0];
    let at = |offset: u64| format!("{}:{}:{offset}", stream["stream_id"], stream["epoch"]);
    let move_to = |to| {
        format!(
            "move dev-orders --stream orders --from {} --to {}",
            at(1),
            at(to)
        )
    };
    assert!(
        stream["message"].as_str().unwrap().contains(&move_to(3)),
        "{stream}"
    );
    let error = sub(&dev, &format!("{} --reason test --yes", move_to(2))).expect_failure(1);
    assert!(
        error.ends_with(&format!("from {} to {}\n", at(3), at(4))),
        "{error}"
    );
    let error = sub(&dev, &format!("{} --reason test", move_to(3))).expect_failure(1);
    let expected = "The application continues at offset 3. It never receives the 2 records before \
                    that.\nerror: nothing was changed; pass --yes";
    assert!(error.starts_with(expected), "{error}");
    let moved = sub(&dev, &format!("{} --reason test --yes", move_to(3)));
    assert_eq!(moved.code, Some(0));
    assert_eq!(application.values_at(4), ["tea", "milk"]);
    assert!(
        moved.stdout.contains("so the move was removed"),
        "{moved:?}"
    );
    assert_eq!(status(&dev)["skips"], json!([]));

    // Without a halt, the move stays.
    let moved = sub(&dev, &format!("{} --reason test --yes", move_to(3)));
    assert_eq!(moved.code, Some(0));
    let unskip = format!("unskip dev-orders --stream orders --offset {}", at(1));
    assert!(
        moved
            .stdout
            .ends_with(&format!("with {}.\n", dev.offer(&format!("sub {unskip}")))),
        "{moved:?}"
    );
    wait_until("the move is left over", || {
        sub(&dev, "status").ok().contains(&unskip).then_some(())
    });
    sub(&dev, &unskip).ok();
    assert_eq!(status(&dev)["skips"], json!([]));
}

#[test]
fn archived_only_is_declared_shown_and_delivered() {
    let application = Application::start();
    let dev = DevProcess::start_with(&[&application.flag, "--archived-only", "--park-to=parked"]);
    dev.run(["stream", "append", "orders", "tea", "bad", "milk"])
        .ok();
    assert_eq!(application.values_at(3), ["tea", "milk"]);
    assert_eq!(status(&dev)["archived_only"], json!(true));
    for (flag, expected) in [(" --archived-only", true), ("", false)] {
        sub(
            &dev,
            &format!("apply other --stream orders --attach pusher{flag}"),
        )
        .ok();
        let shown = sub(&dev, "status other").ok();
        assert_eq!(shown.contains("only archived records"), expected, "{shown}");
    }
}

#[test]
fn guarantee_is_declared_kept_and_immutable() {
    let dev =
        DevProcess::start_with(&["--subscribe=orders=http://127.0.0.1:1/", "--at-least-once"]);
    sub(&dev, "pause dev-orders").ok();
    sub(&dev, "scale dev-orders --shards 2 --yes").ok();
    assert_eq!(status(&dev)["at_least_once"], json!(true));
    assert!(sub(&dev, "status").ok().contains("at least once"));
    let apply = "apply dev-orders --stream orders --attach pusher";
    let refused = |arguments: &str| sub(&dev, arguments).expect_failure(1);
    assert!(refused(apply).contains("has the guarantee AtLeastOnce"));
    assert!(sub(&dev, "rm dev-orders").ok().contains("stay for 7 days"));

    sub(&dev, apply).ok();
    let apply = format!("{apply} --at-least-once");
    assert!(refused(&apply).contains("has the guarantee ExactlyOnce"));
    assert!(refused(&format!("{apply} --mode Broadcast")).contains("needs --mode Exclusive"));
    assert!(refused("replay dev-orders --from 0").contains("docs/guides/change-a-database.md"));
}

#[test]
fn replay_moves_only_back_and_needs_no_pusher() {
    let dev = DevProcess::start().with_orders(&["a", "b", "c", "d"]);
    dev.run(["stream", "create", "other"]).ok();
    let trim = dev.run(["stream", "trim", "orders", "1", "--yes"]);
    assert_eq!(trim.code, Some(0), "{trim:?}");
    let apply = "apply mailer --stream orders --stream other --attach pusher --at-least-once";
    sub(&dev, &format!("{apply} --shards 2 --start-from Latest")).ok();
    let replay = |flags: &str| sub(&dev, &format!("replay mailer {flags}"));
    for (flags, expected) in [
        ("--from 1", "pass --stream"),
        ("--stream x --from 1", "does not deliver stream x"),
        ("--stream orders --from 0", "must be from 1 to 4"),
        ("--stream orders --from 5", "must be from 1 to 4"),
        ("--stream orders --from 1", "pass --yes"),
    ] {
        let error = replay(flags).expect_failure(1);
        assert!(error.contains(expected), "{flags}: {error}");
    }
    for (offset, expected) in [
        (4, "nothing moved "),
        (2, "moved 2 "),
        (3, "nothing moved "),
    ] {
        let result = replay(&format!("--stream orders --from {offset} --yes"));
        assert!(result.stdout.starts_with(expected), "{result:?}");
    }
    let result = replay("--since 1d --yes");
    let expected = "moved 2 shards of stream orders to offset 1\n\
                    nothing moved in stream other";
    assert!(result.stdout.starts_with(expected), "{result:?}");
    assert_eq!(result.stderr.matches("is trimmed before").count(), 1);
}

#[test]
fn dev_parks_rejected_records_up_to_the_limit() {
    let application = Application::start();
    let dev = DevProcess::start_with(&[
        &application.flag,
        "--park-to=parked",
        "--park-max-in-a-row=1",
    ]);
    dev.run([
        "stream", "append", "orders", "tea", "bad-1", "milk", "bad-3", "bad-4",
    ])
    .ok();
    let halted = wait_for(&dev, "HALTED_REJECTED", Some(4));
    assert_eq!(
        (&halted["park_to"], &halted["parked_records"]),
        (&json!("parked"), &json!(2))
    );
    assert!(sub(&dev, "ls").ok().contains("LAST-PARKED"));
    assert_eq!(application.values_at(4), ["tea", "milk"]);
    assert_eq!(dev.run(["stream", "read", "parked"]).ok(), "bad-1\nbad-3\n");
}

#[test]
fn parked_count_survives_a_graceful_stop_of_dev() {
    for replicas in ["--replicas=1", "--replicas=3"] {
        let application = Application::start();
        let mut dev = DevProcess::start_with(&[&application.flag, "--park-to=parked", replicas]);
        dev.run(["stream", "append", "orders", "bad", "bad", "tea"])
            .ok();
        application.values_at(3);
        assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
        dev.restart();
        assert_eq!(status(&dev)["parked_records"], 2, "{replicas}");
    }
}

#[test]
fn dev_removes_only_its_own_earlier_subscriptions() {
    let flags = ["--subscribe=orders=1", "--subscribe=a=1", "--subscribe=b=1"];
    let dev = DevProcess::start_with(&flags);
    sub(&dev, "apply dev-c --stream c --attach billing").ok();
    sub(&dev, "pause dev-b").ok();
    let dev = restart(dev, &flags[..1]);
    assert_eq!(names(&dev), ["dev-b", "dev-c", "dev-orders"]);

    // Nothing listens on the application's port.
    let status = wait_for(&dev, "RETRYING", None);
    assert_eq!(status["state"], "RETRYING");
    let message = status["streams"][0]["message"].as_str().unwrap();
    assert!(message.contains("127.0.0.1:1"), "{message}");
}

#[test]
fn concurrent_changes_and_apply_keep_every_skip() {
    let dev = DevProcess::start().with_orders(&["a", "b", "c", "d"]);
    let apply = "apply billing --stream orders --stream missing --attach pusher";
    assert_eq!(sub(&dev, apply).ok(), "created subscription billing\n");
    std::thread::scope(|scope| {
        for offset in 0..4 {
            let skip =
                format!("sub skip billing --stream orders --offset {offset} --reason x --yes");
            let mut skip = dev.command(skip.split(' '));
            scope.spawn(move || assert_eq!(run(&mut skip).code, Some(0)));
        }
        sub(&dev, "pause billing").ok();
    });
    let park = format!("{apply} --park-to parked");
    assert_eq!(sub(&dev, &park).ok(), "updated subscription billing\n");
    let status = sub(&dev, "status billing --limit 1 --output json")
        .json()
        .remove(0);
    let fields = [
        "paused",
        "park_to",
        "pusher_count",
        "lag_records",
        "omitted_stream_count",
    ];
    assert_eq!(
        json!(fields.map(|name| &status[name])),
        json!([true, "parked", 0, null, 1])
    );
    assert!(
        status["streams"][0]["message"]
            .as_str()
            .unwrap()
            .contains("does not exist")
    );
    let listed = sub(&dev, "ls").ok();
    assert!(
        listed.ends_with("PAUSED        2        0  unknown   unknown\n"),
        "{listed}"
    );

    assert!(
        sub(&dev, "rm billing")
            .expect_failure(1)
            .starts_with("This deletes 4 skips, ")
    );
    assert_eq!(
        sub(&dev, "rm billing --yes").ok(),
        "removed subscription billing and its 4 skips\n"
    );
    for command in ["rm", "status", "pause", "retry"] {
        assert_eq!(
            sub(&dev, &format!("{command} billing")).expect_failure(1),
            format!(
                "error: subscription billing not found; list subscriptions with {}\n",
                dev.offer("sub ls")
            )
        );
    }
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "a\nb\nc\nd\n");
}

#[test]
fn name_with_the_separator_of_cursors_is_refused() {
    let dev = DevProcess::start().with_orders(&["a"]);
    let error = sub(&dev, "apply a:b --stream orders --attach pusher").expect_failure(1);
    assert!(error.contains("without colons"), "{error}");
}

#[test]
fn shards_are_raised_kept_and_never_lowered() {
    let dev = DevProcess::start().with_orders(&["a", "b", "c"]);
    let apply = "apply billing --stream orders --attach pusher";
    let status = || sub(&dev, "status billing --output json").json().remove(0);
    sub(&dev, &format!("{apply} --shards 2")).ok();
    assert_eq!(status()["streams"][1]["cursor"], "orders#1/2");
    let asked = sub(&dev, "scale billing --shards 4").expect_failure(1);
    assert!(
        asked.contains("pass --yes") && asked.contains("`pyramid test-app`"),
        "{asked}"
    );
    let error = sub(&dev, "unskip billing --stream orders#1/2 --offset 0").expect_failure(2);
    assert!(error.contains("use orders"), "{error}");
    let raised = sub(&dev, "scale billing --shards 4 --yes").ok();
    assert!(
        raised.starts_with("raised subscription billing to 4 shards\n"),
        "{raised}"
    );
    sub(&dev, apply).ok();
    for lower in [
        format!("{apply} --shards 1"),
        "scale billing --shards 2 --yes".to_owned(),
    ] {
        let error = sub(&dev, &lower).expect_failure(1);
        assert!(
            error.contains("has 4 shards, and the number of shards cannot be"),
            "{error}"
        );
    }
    assert_eq!(
        (&status()["shard_count"], &status()["lag_records"]),
        (&json!(4), &json!(3))
    );

    let record = "billing --stream orders --offset 0 --key %00%c8";
    let error = sub(&dev, &format!("skip {record} --reason x --yes")).expect_failure(1);
    assert!(
        error.contains("the record at offset 0 has no key, so nothing would"),
        "{error}"
    );
    dev.run(["stream", "append", "orders", "--key=%00%C8", "d", "e", "f"])
        .ok();
    let typo = "skip billing --stream orders --offset 3 --to 6 --key kk --reason x --yes";
    let error = sub(&dev, typo).expect_failure(1);
    assert!(
        error.contains("the record at offset 3 has the key %00%C8, not kk"),
        "{error}"
    );
    assert!(
        error.contains("no record in the range has the key kk"),
        "{error}"
    );
    let skipped = sub(&dev, &format!("skip {record} --to 5 --reason x --yes"));
    assert!(
        skipped
            .stderr
            .contains("The range has 2 records with key %00%C8."),
        "{skipped:?}"
    );
    assert!(!skipped.stderr.contains("not halted"), "{skipped:?}");
    assert!(
        skipped
            .stderr
            .contains("may have applied part of the range"),
        "{skipped:?}"
    );
    assert_eq!(status()["skips"][0]["key"], "%00%C8");
    sub(&dev, &format!("unskip {record}")).ok();
    assert_eq!(status()["skips"], json!([]));
}

#[test]
fn writer_that_drops_the_call_is_explained() {
    const EMPTY_SETTINGS_FRAME: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        // The first connection is the CLI's probe, which succeeds. All others are closed.
        let mut probe = listener.accept().unwrap().0;
        probe.write_all(EMPTY_SETTINGS_FRAME).unwrap();
        drop(probe.read_to_end(&mut Vec::new()));
        listener.incoming().for_each(drop);
    });
    let flags = ["sub", "status", "--writer", &address, "--admin", &address];
    let error = run(command().args(flags)).expect_failure(1);
    assert!(
        error.starts_with("error: the Writer did not respond ("),
        "{error}"
    );
    assert!(
        error.contains("it may be overloaded or restarting"),
        "{error}"
    );
}

#[test]
fn halted_lists_and_moves_what_a_recovery_has_lost() {
    let application = Application::start();
    let mut dev = DevProcess::start_with(&[&application.flag]);
    dev.run(["stream", "append", "orders", "kept"]).ok();
    application.values_at(1);
    sub(&dev, "apply absent --stream orders --attach pusher").ok();
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    delete_log(&dev.data_dir());
    dev.run(["recover"]).ok();
    // The application has applied two records that were never archived.
    let mut database = application.database.lock().unwrap();
    database.positions.get_mut(CURSOR).unwrap().offset = 3;
    let stream_id = database.positions[CURSOR].stream_id;
    drop(database);
    dev.restart();
    wait_for(&dev, "HALTED_EPOCH_CHANGED", Some(3));

    let unknown = json!({
        "name": "absent", "stream": null, "state": "UNKNOWN", "position": null,
        "accepted_offset": null, "safe_offset": null, "message": "no pusher is attached",
    });
    let row = |state: &str| {
        json!({
            "name": "dev-orders", "stream": "orders", "state": state, "message": "",
            "position": format!("{stream_id}:0:3"), "accepted_offset": 3, "safe_offset": 1,
        })
    };
    sub(&dev, "halted --move --reason undone --yes").expect_failure(2);
    sub(&dev, "halted absent --move --reason undone --yes").ok();
    assert_eq!(
        sub(&dev, "halted --all --move --reason undone").code,
        Some(1)
    );
    assert_eq!(
        sub(&dev, "halted --output json").json(),
        [unknown, row("DIVERGED")]
    );

    let moved = sub(
        &dev,
        "halted dev-orders --move --reason undone --yes --output json",
    );
    assert_eq!(moved.code, Some(0), "{moved:?}");
    assert_eq!(
        serde_json::from_str::<Value>(&moved.stdout).unwrap(),
        row("MOVED")
    );
    assert_eq!(status(&dev)["skips"], json!([]));
    dev.run(["stream", "append", "orders", "new"]).ok();
    assert_eq!(application.values_at(2), ["kept", "new"]);
}
