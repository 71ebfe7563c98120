//! Checks `pyramid sub` against Subscription objects. The test writes their status, as the operator
//! would.

use std::process::{Command, Stdio};

use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use pyramid_crds::{Stream, Subscription, annotation};
use pyramid_e2e::process::wait_until;
use serde_json::{Value, json};

use super::data_path::create;
use super::{TIMEOUT, TestCluster};
use crate::harness::{ChildGuard, CommandOutput, OutputLines, run};

/// Runs `pyramid sub` with arguments that are separated by spaces.
fn sub(cluster: &TestCluster, arguments: &str) -> CommandOutput {
    run(cluster.command(&["sub"]).args(arguments.split(' ')))
}

/// Runs a command that shows numbers from the operator, and returns its standard output.
fn delayed_text(cluster: &TestCluster, arguments: &str) -> String {
    let output = sub(cluster, arguments);
    let note = "note: these numbers are from the operator, and can be 30 s old or more\n";
    assert_eq!((output.code, &*output.stderr), (Some(0), note));
    output.stdout
}

fn api(cluster: &TestCluster) -> Api<Subscription> {
    Api::namespaced(cluster.client.clone(), cluster.namespace)
}

async fn spec(cluster: &TestCluster) -> Value {
    json!(api(cluster).get("projector").await.unwrap().spec)
}

/// Expects the stream `orders` with the records `tea`, `coffee` and `milk`.
pub(super) async fn check(cluster: &TestCluster) {
    let none = sub(cluster, "status");
    assert_eq!(
        (none.code, &*none.stderr),
        (Some(0), "no subscriptions found in namespace shop\n")
    );
    let info = cluster
        .run(&["stream", "info", "orders", "--output", "json"])
        .json()
        .remove(0);
    let id = info["stream_id"].as_u64().unwrap();
    let epoch = info["epoch"].as_u64().unwrap();
    check_status(cluster, id, epoch).await;
    check_console(cluster).await;
    check_changes(cluster).await;
    check_permissions(cluster, id, epoch).await;
    check_skips(cluster, id, epoch).await;
    check_halted(cluster).await;

    let printed = sub(cluster, "rm projector --yes").ok();
    assert_eq!(
        printed,
        "removed subscription shop/projector and its 100 skips\n"
    );
    assert_eq!(
        sub(cluster, "pause projector").expect_failure(1),
        "error: subscription shop/projector not found; list subscriptions with `pyramid sub ls \
         --namespace shop --context pyramid`\n"
    );
}

/// The Subscription is in another namespace, and has no pusher that could finish its move.
async fn check_halted(cluster: &TestCluster) {
    let api: Api<Subscription> = Api::namespaced(cluster.client.clone(), "pyramid-system");
    let epoch = 1_234_567_890_123_u64;
    let status = Patch::Merge(json!({"status": {
        "pusherCount": 0, "divergencesOmitted": 2,
        "divergences": [{
            "name": "orders", "namespace": "shop", "streamID": 7, "epoch": 0,
            "acceptedOffset": 9, "safeOffset": 5, "resumeEpoch": epoch,
        }],
    }}));
    api.patch_status("new", &PatchParams::default(), &status)
        .await
        .unwrap();
    let moved = sub(
        cluster,
        "halted -A --all --move --reason undone --yes --output json",
    );
    assert_eq!(moved.code, Some(1), "{moved:?}");
    let rows = moved
        .stdout
        .lines()
        .map(|it| serde_json::from_str::<Value>(it).unwrap());
    let own = rows.filter(|row| row["name"] == "pyramid-system/new");
    let states: Vec<_> = own.map(|row| row["state"].clone()).collect();
    assert_eq!(states, ["MOVE_STORED", "OMITTED", "UNKNOWN"]);
    let skip = json!(api.get("new").await.unwrap().spec.skips[0]);
    assert_eq!(
        json!([
            skip["namespace"],
            skip["offset"],
            skip["toOffset"],
            skip["resumeAt"]
        ]),
        json!(["shop", 6, 10, {"streamID": 7, "epoch": epoch, "offset": 5}])
    );
}

async fn check_status(cluster: &TestCluster, id: u64, epoch: u64) {
    let spec = json!({"streamSelector": {"matchLabels": {"team": "a"}}});
    let object = |name: &str| json!({"metadata": {"name": name}, "spec": spec});
    create::<Subscription>(cluster, cluster.namespace, object("projector")).await;
    create::<Subscription>(cluster, "pyramid-system", object("new")).await;
    let stream = json!({
        "name": "orders", "namespace": "shop", "streamID": id, "epoch": epoch, "acceptedOffset": 1,
        "lagRecords": 2, "lagSeconds": 90, "pod": "web-0", "state": "HALTED_REJECTED",
        "message": "no such item\u{1b}[2J", "furthestOffset": 3,
    });
    let status = Patch::Merge(json!({"status": {
        "streamCount": 3, "pusherCount": 1, "lagRecords": 2, "lagSeconds": 90,
        "parkedRecords": 0, "streams": [stream],
        "conditions": [{
            "type": "Ready", "status": "True", "reason": "Ready", "message": "",
            "lastTransitionTime": "2030-01-01T00:00:00Z",
        }],
    }}));
    api(cluster)
        .patch_status("projector", &PatchParams::default(), &status)
        .await
        .unwrap();
    let expected = json!({
        "name": "shop/projector", "state": "HALTED", "paused": false,
        "stream_count": 3, "pusher_count": 1, "lag_records": 2, "lag_seconds": 90, "message": "",
        "parked_records": 0, "parked_time_ms": null, "shard_count": 1,
        "stopped_outboxes": [], "archived_only": false, "at_least_once": false, "park_to": null, "skips": [],
        "omitted_stream_count": 2,
        "streams": [{
            "stream": "shop/orders", "pod": "web-0", "state": "HALTED_REJECTED", "stream_id": id,
            "epoch": epoch, "accepted_offset": 1, "next_offset": 3, "lag_records": 2,
            "lag_seconds": 90, "position_source": "operator", "message": "no such item\u{1b}[2J",
            "furthest_offset": 3, "record_fails": false, "cursor": "shop/orders",
            "expiring_records": null, "retrying_seconds": null, "push_records": null,
            "version": null,
        }],
    });
    assert_eq!(sub(cluster, "status --output json").json(), [expected]);
    let expected = "\
SUBSCRIPTION        STATE      STREAMS  PUSHERS      LAG  LAG-TIME
pyramid-system/new  NOT_READY  unknown  unknown  unknown   unknown
shop/projector      HALTED           3        1        2     1m30s
";
    assert_eq!(delayed_text(cluster, "ls -A"), expected);
    let text = delayed_text(cluster, "status -A");
    assert!(
        text.contains("no such item") && !text.contains('\x1b'),
        "{text:?}"
    );
    let text = delayed_text(cluster, "status pyramid-system/new");
    assert!(
        text.ends_with("the operator has not reconciled the Subscription yet\n"),
        "{text}"
    );
}

/// The console shows what the user may see, and names the missing role for the rest.
async fn check_console(cluster: &TestCluster) {
    let responses = |flags: &[&str]| {
        let mut console = cluster.command(&["console", "--no-open", "--output", "json"]);
        let mut console = console
            .args(flags)
            .stdout(Stdio::piped())
            .spawn()
            .map(ChildGuard)
            .unwrap();
        let ready = OutputLines::new(console.0.stdout.take().unwrap()).next();
        let ready: Value = serde_json::from_str(&ready).unwrap();
        ["status", "streams", "records?stream=shop/orders&last=1"].map(|path| {
            let url = format!("{}api/{path}", ready["url"].as_str().unwrap());
            run(Command::new("curl").args(["-sS", "--noproxy", "*", &url]))
                .json()
                .remove(0)
        })
    };
    let [status, streams, records] = responses(&[]);
    assert_eq!(status["subscriptions"][0]["state"], "HALTED", "{status}");
    assert_eq!(
        streams["streams"][0]["info"]["name"], "shop/orders",
        "{streams}"
    );
    assert_eq!(records["records"][0]["value"], "milk", "{records}");
    let [status, streams, records] = responses(&[&cluster.user_flag("carol").await]);
    for part in [
        &status["writer"],
        &status["subscriptions"],
        &streams,
        &records,
    ] {
        assert!(
            part["error"].as_str().unwrap().contains("kubectl create "),
            "{part}"
        );
    }
}

async fn check_changes(cluster: &TestCluster) {
    for (command, state) in [("pause", "Paused"), ("resume", "Active")] {
        sub(cluster, &format!("{command} projector")).ok();
        assert_eq!(spec(cluster).await["state"], state);
    }
    for _ in 0..2 {
        let printed = sub(cluster, "retry shop/projector --output json")
            .json()
            .remove(0);
        let object = api(cluster).get("projector").await.unwrap();
        assert_eq!(
            printed["retry_token"],
            object.annotations()[annotation::RETRY]
        );
    }
    // The selector matches the stream only once it has the label.
    let error = sub(
        cluster,
        "skip projector --stream orders --offset 1 --reason x --yes",
    );
    assert!(
        error
            .expect_failure(1)
            .contains("does not deliver stream shop/orders")
    );
    let label = Patch::Merge(json!({"metadata": {"labels": {"team": "a"}}}));
    let streams: Api<Stream> = Api::namespaced(cluster.client.clone(), cluster.namespace);
    streams
        .patch("orders", &PatchParams::default(), &label)
        .await
        .unwrap();
}

/// Grants a verb on Streams and Subscriptions to the user `bob`.
async fn grant(cluster: &TestCluster, verb: &str) {
    let metadata = json!({"name": verb});
    let resources = ["streams", "subscriptions"];
    let rule = json!({"apiGroups": ["pyramid.dev"], "resources": resources, "verbs": [verb]});
    create::<Role>(
        cluster,
        "shop",
        json!({"metadata": metadata, "rules": [rule]}),
    )
    .await;
    let binding = json!({
        "metadata": metadata,
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": verb},
        "subjects": [{"kind": "ServiceAccount", "name": "bob", "namespace": "shop"}],
    });
    create::<RoleBinding>(cluster, "shop", binding).await;
}

/// A user who may change the Subscription, but not read the stream, can skip the rejected record.
async fn check_permissions(cluster: &TestCluster, id: u64, epoch: u64) {
    let bob = cluster.user_flag("bob").await;
    let as_bob = |arguments: &str| sub(cluster, &format!("{arguments} {bob}"));
    for (arguments, binding) in [("status projector", "role"), ("ls -A", "clusterrole")] {
        let error = as_bob(arguments).expect_failure(1);
        assert!(
            error.contains(&format!("kubectl create {binding}binding 'pyramid-view:")),
            "{error}"
        );
    }
    grant(cluster, "get").await;
    grant(cluster, "list").await;
    let skip = |offset: u64| {
        as_bob(&format!(
            "skip projector --stream orders --offset {offset} --reason x --yes"
        ))
    };
    let lacks_edit = async || Ok(skip(1).stderr.contains("--clusterrole=pyramid-edit"));
    wait_until("only the patch is denied", TIMEOUT, lacks_edit)
        .await
        .unwrap();
    grant(cluster, "patch").await;
    wait_until("the skip succeeds", TIMEOUT, async || {
        Ok(skip(1).code == Some(0))
    })
    .await
    .unwrap();
    let again = skip(1);
    assert!(
        again
            .stderr
            .starts_with("warning: the record cannot be shown: "),
        "{again:?}"
    );
    assert!(again.stdout.contains("is already skipped"), "{again:?}");
    let error = skip(2).expect_failure(1);
    assert!(
        error.starts_with("error: without reading the record, only the offset "),
        "{error}"
    );
    assert!(error.contains("--clusterrole=pyramid-use"), "{error}");
    assert_eq!(spec(cluster).await["skips"], json!([entry(id, epoch, 1)]));
}

fn entry(id: u64, epoch: u64, offset: u64) -> Value {
    json!({
        "stream": "orders", "streamID": id, "epoch": epoch, "offset": offset, "key": "",
        "reason": "x",
    })
}

async fn check_skips(cluster: &TestCluster, id: u64, epoch: u64) {
    let skip = |offset: u64| {
        let record = format!("--stream shop/orders --offset {offset}");
        sub(
            cluster,
            &format!("skip shop/projector {record} --reason x --yes"),
        )
    };
    // Both commands replace the whole list, and neither may lose the entry of the other.
    let [tea, milk] = std::thread::scope(|scope| {
        [0, 2]
            .map(|offset| scope.spawn(move || skip(offset)))
            .map(|it| it.join().unwrap())
    });
    assert!(
        tea.stderr.contains("\n  value     tea\n") && tea.code == Some(0),
        "{tea:?}"
    );
    assert!(
        milk.stderr.contains("not halted or retrying at offset 2"),
        "{milk:?}"
    );
    let warns = [&tea, &milk].map(|it| it.stderr.contains("another Pod is already at offset 3"));
    assert_eq!(warns, [false, true], "{tea:?} {milk:?}");
    assert_eq!(spec(cluster).await["skips"].as_array().unwrap().len(), 3);
    for offset in 0..3 {
        sub(
            cluster,
            &format!("unskip projector --stream orders --offset {offset}"),
        )
        .ok();
    }
    let positions = format!("--from {id}:{epoch}:9 --to {id}:{epoch}:3");
    let moved = sub(
        cluster,
        &format!("move projector --stream orders {positions} --reason x --yes"),
    );
    assert!(
        moved
            .stderr
            .contains("warning: no application is reported as halted"),
        "{moved:?}"
    );
    let mut expected = entry(id, epoch, 9);
    expected["resumeAt"] = json!({"streamID": id, "epoch": epoch, "offset": 3});
    let skips = spec(cluster).await["skips"].clone();
    let reason = skips[0]["reason"].as_str().unwrap();
    assert!(reason.starts_with("x (move "), "{reason}");
    expected["reason"] = json!(reason);
    assert_eq!(skips, json!([expected]));

    let others: Vec<_> = (101..200).map(|offset| entry(id, epoch, offset)).collect();
    let fill = Patch::Merge(json!({"spec": {"skips": others}}));
    api(cluster)
        .patch("projector", &PatchParams::default(), &fill)
        .await
        .unwrap();
    assert_eq!(skip(0).code, Some(0));
    let error = skip(1).expect_failure(1);
    assert!(
        error.contains("`pyramid sub status shop/projector --namespace shop --context pyramid`"),
        "{error}"
    );

    sub(cluster, "scale projector --shards 8 --yes").ok();
    assert_eq!(spec(cluster).await["delivery"]["shards"], 8);
}
