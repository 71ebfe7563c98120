//! Tests of the Pod settings, the pause and the key, with the operator as a process. No
//! controller creates Pods here, so a Writer gets as far as its `StatefulSet`. Each test deletes its
//! Writer, whose certificate would keep the operator of another test from creating a CA.

use std::fs;
use std::path::Path;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Namespace, Pod, ResourceQuota, Secret, ServiceAccount};
use k8s_openapi::api::scheduling::v1::PriorityClass;
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use pyramid_crds::{Stream, Subscription, Writer};
use pyramid_e2e::process::{TestDir, wait_until};
use serde_json::{Value, json};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::authority::WEBHOOK_LOCK;
use crate::program::OperatorProcess;
use crate::test_env::{DEADLINE, TestEnv, TestObject, install_crds};

const SAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../crds/samples");
const DRY_RUN: PostParams = PostParams {
    dry_run: true,
    field_manager: None,
};

async fn new_env(namespace: &str) -> TestEnv {
    let env = TestEnv::new(namespace).await;
    install_crds(&env.client).await;
    env
}

fn start_operator(env: &TestEnv, directory: &TestDir) -> Child {
    let settings = json!({
        "checksum": "c0ffee",
        "writerImage": "writer:1",
        "writerNamespaces": [env.namespace],
        "pusher": {"image": "pusher:1"},
        "waits": {"leaseSeconds": 140, "progressSeconds": 1, "statsSeconds": 1},
    });
    let kubeconfig = &env.server.kubeconfig();
    let settings = &settings.to_string();
    OperatorProcess {
        namespace: &env.namespace,
        kubeconfig,
        settings,
        ops_port: 0,
    }
    .start(directory)
}

/// Waits until the object exists and is as expected, and returns it.
async fn wait_for<K: TestObject>(
    env: &TestEnv,
    name: &str,
    is_expected: impl Fn(&Value) -> bool,
) -> Value {
    let mut object = Value::Null;
    let check = async || {
        object = json!(env.get::<K>(name).await);
        Ok(!object.is_null() && is_expected(&object))
    };
    let result = wait_until(&format!("{name} is as expected"), DEADLINE, check).await;
    assert!(result.is_ok(), "{object:#}");
    object
}

/// Returns a condition of the object, or `Null`.
fn condition<'a>(object: &'a Value, name: &str) -> &'a Value {
    let mut conditions = object["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten();
    conditions
        .find(|it| it["type"] == name)
        .unwrap_or(&Value::Null)
}

fn has_message(object: &Value, name: &str, text: &str) -> bool {
    condition(object, name)["message"]
        .as_str()
        .is_some_and(|message| message.contains(text))
}

fn object(name: &str, spec: &Value) -> Value {
    json!({"metadata": {"name": name}, "spec": spec})
}

fn paused(value: Option<&str>) -> Value {
    json!({"metadata": {"annotations": {"pyramid.dev/paused": value}}})
}

/// Returns the API server's error for a new object, or an empty string.
async fn rejection(env: &TestEnv, object: &Value) -> String {
    let kind = object["kind"].as_str().unwrap().to_lowercase();
    let path = format!("/apis/pyramid.dev/v1/namespaces/{}/{kind}s", env.namespace);
    let request = http::Request::post(format!("{path}?dryRun=All&fieldValidation=Strict"))
        .header("content-type", "application/json")
        .body(object.to_string().into_bytes());
    match env.client.request::<Value>(request.unwrap()).await {
        Ok(_) => String::new(),
        Err(kube::Error::Api(status)) => status.message,
        Err(error) => panic!("{error}"),
    }
}

fn sample(path: &Path) -> (String, Value) {
    let text = fs::read_to_string(path).unwrap();
    let header = text.lines().next().unwrap().strip_prefix("# rejected by ");
    let error = header.map_or("", |header| header.split_once(": ").unwrap().1);
    (error.to_owned(), serde_saphyr::from_str(&text).unwrap())
}

#[tokio::test]
async fn server_validates_writer_and_subscription_samples() {
    let env = new_env("writer-samples").await;
    for dir in ["accept", "reject"] {
        for entry in fs::read_dir(Path::new(SAMPLES).join(dir)).unwrap() {
            let (expected, object) = sample(&entry.unwrap().path());
            if object["kind"] != "Stream" {
                let error = rejection(&env, &object).await;
                assert_eq!(error.is_empty(), dir == "accept", "{object}: {error}");
                assert!(error.contains(&expected), "{object}: {error}");
            }
        }
    }
}

#[tokio::test]
async fn pod_settings_are_limited() {
    type BuildSpec = fn(usize) -> Value;
    fn map(len: usize) -> Value {
        (0..len).map(|index| (format!("k{index}"), "v")).collect()
    }
    fn spread(selector: &Value, len: usize) -> Value {
        let one = json!({"maxSkew": 1, "topologyKey": "a", "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": selector});
        json!({"pod": {"topologySpreadConstraints": vec![one; len]}})
    }
    let env = new_env("pod-limits").await;
    let limits: [(usize, BuildSpec); 11] = [
        (16, |len| json!({"pod": {"labels": map(len)}})),
        (63, |len| json!({"pod": {"labels": {"a": "x".repeat(len)}}})),
        (16, |len| json!({"pod": {"annotations": map(len)}})),
        (
            2048,
            |len| json!({"pod": {"annotations": {"a": "x".repeat(len)}}}),
        ),
        (16, |len| {
            let env: Value = (0..len)
                .map(|it| json!({"name": format!("V{it}")}))
                .collect();
            json!({"pod": {"env": env}})
        }),
        (
            128,
            |len| json!({"pod": {"env": [{"name": "x".repeat(len)}]}}),
        ),
        (
            2048,
            |len| json!({"pod": {"env": [{"name": "A", "value": "x".repeat(len)}]}}),
        ),
        (
            16,
            |len| json!({"pod": {"securityContext": {"supplementalGroups": vec![1; len]}}}),
        ),
        (4, |len| spread(&json!({}), len)),
        (4, |len| spread(&json!({"matchLabels": map(len)}), 1)),
        (16, |len| {
            let expression = json!({"key": "a", "operator": "In", "values": vec!["x"; len]});
            spread(&json!({"matchExpressions": [expression]}), 1)
        }),
    ];
    let check = async |mut spec: Value| {
        spec["objectStore"] = json!({"bucket": "events"});
        let writer = json!({"apiVersion": "pyramid.dev/v1", "kind": "Writer",
            "metadata": {"name": "a"}, "spec": spec});
        rejection(&env, &writer).await
    };
    for (limit, spec) in limits {
        assert_eq!(check(spec(limit)).await, "");
        assert!(
            check(spec(limit + 1)).await.contains(": Too "),
            "{}",
            spec(limit + 1)
        );
    }
    let terms = json!([{"topologyKey": "zone", "namespaceSelector": {}}]);
    let affinity =
        json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}});
    assert!(
        check(json!({"pod": {"affinity": affinity}}))
            .await
            .contains("unknown field")
    );
}

#[tokio::test]
async fn pod_with_every_setting_is_restricted() {
    let _exclusive = WEBHOOK_LOCK.write().await;
    let env = new_env("restricted").await;
    let directory = TestDir::new().unwrap();
    let enforce =
        json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}});
    let namespaces = Api::<Namespace>::all(env.client.clone());
    namespaces
        .patch(
            &env.namespace,
            &PatchParams::default(),
            &Patch::Merge(enforce),
        )
        .await
        .unwrap();
    let class = serde_json::from_value(json!({"metadata": {"name": "events"}, "value": 1}));
    let classes = Api::<PriorityClass>::all(env.client.clone());
    classes
        .create(&PostParams::default(), &class.unwrap())
        .await
        .unwrap();
    let (_, writer) = sample(&Path::new(SAMPLES).join("accept/writer-pod-settings.yaml"));
    env.create::<Writer>(writer).await;
    let _operator = start_operator(&env, &directory);

    let missing = "Missing Secret restricted/proxy with the key \"url\"";
    wait_for::<Writer>(&env, "billing", |it| has_message(it, "Ready", missing)).await;
    env.create::<Secret>(json!({"metadata": {"name": "proxy"}, "stringData": {"url": "x"}}))
        .await;
    let set = wait_for::<StatefulSet>(&env, "billing-writer", |_| true).await;
    let account = json!(env.get::<ServiceAccount>("billing-writer").await);
    assert_eq!(
        account["metadata"]["annotations"]["azure.workload.identity/client-id"],
        "1234"
    );

    // These are the additions of the StatefulSet controller.
    let mut pod = set["spec"]["template"].clone();
    pod["metadata"]["name"] = json!("billing-writer-0");
    let data = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
    pod["spec"]["volumes"].as_array_mut().unwrap().push(data);
    let pods = env.api::<Pod>();
    let create = async |pod: Value| {
        pods.create(&DRY_RUN, &serde_json::from_value(pod).unwrap())
            .await
    };
    let admitted = json!(create(pod.clone()).await.unwrap());
    assert_eq!(
        admitted["metadata"]["labels"]["azure.workload.identity/use"],
        "true"
    );
    assert_eq!(admitted["spec"]["priority"], 1);
    pod["spec"]["securityContext"]["runAsUser"] = json!(0);
    let error = create(pod).await.unwrap_err().to_string();
    assert!(error.contains("violates PodSecurity"), "{error}");
    env.delete::<Writer>("billing").await;
}

#[tokio::test]
async fn template_of_refused_pods_is_not_applied() {
    let _exclusive = WEBHOOK_LOCK.write().await;
    let env = new_env("refused-pods").await;
    let directory = TestDir::new().unwrap();
    let _operator = start_operator(&env, &directory);
    let spec = json!({"replicas": 1, "objectStore": {"bucket": "abc"}});
    env.create::<Writer>(object("a", &spec)).await;
    let set = wait_for::<StatefulSet>(&env, "a-writer", |_| true).await;
    let apply = async |image: &str| {
        env.patch::<Writer>("a", json!({"spec": {"image": image, "pod": null}}))
            .await;
        let is_applied =
            |it: &Value| it["spec"]["template"]["spec"]["containers"][0]["image"] == image;
        wait_for::<StatefulSet>(&env, "a-writer", is_applied).await;
        wait_for::<Writer>(&env, "a", |it| condition(it, "Stalled").is_null()).await;
    };
    let refuse = async |spec: Value, cause: &str| {
        let before = json!(env.get::<StatefulSet>("a-writer").await);
        env.patch::<Writer>("a", json!({"spec": spec})).await;
        let writer = wait_for::<Writer>(&env, "a", |it| has_message(it, "Stalled", cause)).await;
        assert_eq!(
            condition(&writer, "Stalled")["reason"],
            "RefusedByAPIServer"
        );
        assert_eq!(
            json!(env.get::<StatefulSet>("a-writer").await)["spec"],
            before["spec"]
        );
    };

    // The name of an existing Pod hides no refusal, and is none itself.
    let mut pod = set["spec"]["template"].clone();
    pod["metadata"]["name"] = json!("a-writer-0");
    pod["spec"]["volumes"]
        .as_array_mut()
        .unwrap()
        .push(json!({"name": "data", "emptyDir": {}}));
    env.create::<Pod>(pod).await;
    let class = json!({"pod": {"priorityClassName": "missing"}});
    refuse(class, "no PriorityClass with name missing").await;
    apply("other:1").await;

    // The test plays the quota controller. The Pod has used up the quota.
    let full = json!({"pods": "1", "limits.memory": "1Gi"});
    env.create::<ResourceQuota>(object("tight", &json!({"hard": full})))
        .await;
    let status = Patch::Merge(json!({"status": {"hard": full, "used": full}}));
    env.api::<ResourceQuota>()
        .patch_status("tight", &PatchParams::default(), &status)
        .await
        .unwrap();
    let quota_applies = async || {
        let pod = json!({"metadata": {"name": "b"}, "spec": {
            "serviceAccountName": "a-writer",
            "containers": [{"name": "b", "image": "b", "resources": {"limits": {"memory": "1Mi"}}}],
        }});
        let created = env
            .api::<Pod>()
            .create(&DRY_RUN, &serde_json::from_value(pod)?)
            .await;
        Ok(created.is_err_and(|error| error.to_string().contains("exceeded quota")))
    };
    wait_until("the quota applies", DEADLINE, quota_applies)
        .await
        .unwrap();
    apply("other:2").await;
    refuse(
        json!({"resources": {"limits": {"memory": "2Gi"}}}),
        "exceeded quota: tight",
    )
    .await;
    env.delete::<Pod>("a-writer-0").await;
    env.delete::<Writer>("a").await;
}

#[tokio::test]
async fn service_account_must_opt_in() {
    let _exclusive = WEBHOOK_LOCK.write().await;
    let env = new_env("accounts").await;
    let directory = TestDir::new().unwrap();
    let _operator = start_operator(&env, &directory);
    let account = |name: &str, value: Option<&str>| json!({"metadata": {"name": name, "labels": {"pyramid.dev/allow-writers": value}}});
    let stalled = async |text: &str| {
        wait_for::<Writer>(&env, "a", |it| has_message(it, "Stalled", text)).await;
    };
    env.create::<ServiceAccount>(account("pyramid-operator", Some("true")))
        .await;
    env.create::<ServiceAccount>(account("cloud", Some("false")))
        .await;
    let pod = json!({"serviceAccountName": "pyramid-operator"});
    env.create::<Writer>(object(
        "a",
        &json!({"objectStore": {"bucket": "abc"}, "pod": pod}),
    ))
    .await;
    stalled("belongs to the operator").await;
    env.patch::<Writer>(
        "a",
        json!({"spec": {"pod": {"serviceAccountName": "cloud"}}}),
    )
    .await;
    stalled("does not allow Writers").await;
    assert_eq!(env.get::<StatefulSet>("a-writer").await, None);

    env.patch::<ServiceAccount>("cloud", account("cloud", Some("true")))
        .await;
    let set = wait_for::<StatefulSet>(&env, "a-writer", |_| true).await;
    assert_eq!(
        set["spec"]["template"]["spec"]["serviceAccountName"],
        "cloud"
    );
    wait_for::<Writer>(&env, "a", |it| condition(it, "Stalled").is_null()).await;

    env.patch::<ServiceAccount>("cloud", account("cloud", None))
        .await;
    stalled("does not allow Writers").await;
    let changed = env
        .patch::<Writer>("a", json!({"spec": {"image": "other:1"}}))
        .await;
    let generation = json!(changed.metadata.generation);
    wait_for::<Writer>(&env, "a", |it| {
        it["status"]["observedGeneration"] == generation
    })
    .await;
    assert_eq!(
        json!(env.get::<StatefulSet>("a-writer").await)["spec"],
        set["spec"]
    );
    env.delete::<Writer>("a").await;
}

#[tokio::test]
async fn paused_writer_renews_but_applies_nothing() {
    let _exclusive = WEBHOOK_LOCK.write().await;
    let env = new_env("paused-writer").await;
    let directory = TestDir::new().unwrap();
    let _operator = start_operator(&env, &directory);
    let spec = json!({"objectStore": {"bucket": "abc"}, "storage": {"deletionPolicy": "Delete"}});
    env.create::<Writer>(object("a", &spec)).await;
    let set = wait_for::<StatefulSet>(&env, "a-writer", |_| true).await;
    let pause = async || {
        env.patch::<Writer>("a", paused(Some("true"))).await;
        wait_for::<Writer>(&env, "a", |it| condition(it, "Paused")["status"] == "True").await;
    };
    pause().await;

    let restart = json!({"spec": {"pod": {"annotations": {"restartedAt": "now"}}}});
    let generation = json!(env.patch::<Writer>("a", restart).await.metadata.generation);
    wait_for::<Writer>(&env, "a", |it| {
        it["status"]["observedGeneration"] == generation
    })
    .await;
    env.delete::<Secret>("a-writer-tls").await;
    wait_for::<Secret>(&env, "a-writer-tls", |_| true).await;
    assert_eq!(
        json!(env.get::<StatefulSet>("a-writer").await)["spec"],
        set["spec"]
    );

    env.patch::<Writer>("a", paused(None)).await;
    let is_restarted =
        |it: &Value| it["spec"]["template"]["metadata"]["annotations"]["restartedAt"] == "now";
    wait_for::<StatefulSet>(&env, "a-writer", is_restarted).await;
    wait_for::<Writer>(&env, "a", |it| condition(it, "Paused").is_null()).await;
    pause().await;
    env.delete::<Writer>("a").await;
}

#[tokio::test]
async fn subscription_reports_unknown_lag_and_its_parking_target() {
    let _exclusive = WEBHOOK_LOCK.write().await;
    let env = new_env("parking").await;
    let directory = TestDir::new().unwrap();
    let spec = json!({"streamSelector": {}, "onReject": {"parkTo": {"name": "parked"}}});
    env.create::<Subscription>(object("a", &spec)).await;
    let _operator = start_operator(&env, &directory);
    let wait_for_parking = async |reason: &str| {
        let is_expected = |it: &Value| {
            condition(it, "ParkingReady")["reason"] == reason
                && condition(it, "CaughtUp")["status"] == "Unknown"
        };
        wait_for::<Subscription>(&env, "a", is_expected).await
    };
    let missing = wait_for_parking("ParkingTargetInvalid").await;
    let cause = condition(&missing, "ParkingReady")["message"].to_string();
    assert!(cause.contains("does not exist"), "{cause}");
    env.create::<Stream>(object("parked", &json!({"writerRef": {"name": "none"}})))
        .await;
    let found = wait_for_parking("StreamNotReady").await;
    assert_eq!(found["status"]["streamCount"], 0);
    assert_eq!(
        [
            &found["status"]["lagRecords"],
            &found["status"]["lagSeconds"]
        ],
        [&Value::Null; 2]
    );

    env.patch::<Subscription>("a", json!({"spec": {"onReject": null}}))
        .await;
    let is_selected =
        |it: &Value| condition(it, "ParkingReady").is_null() && it["status"]["streamCount"] == 1;
    wait_for::<Subscription>(&env, "a", is_selected).await;
}

/// Applying a manifest from Git that has no skips keeps those that the CLI has added.
#[tokio::test]
async fn server_side_apply_keeps_the_skips_of_others() {
    let env = new_env("applied-skips").await;
    let skip =
        |offset| json!({"stream": "a", "streamID": 7, "epoch": 0, "offset": offset, "reason": "r"});
    let sync = async |skips: Option<Value>| {
        let mut manifest = json!({"apiVersion": "pyramid.dev/v1", "kind": "Subscription",
            "metadata": {"name": "a"}, "spec": {"streams": [{"name": "a"}]}});
        json_patch::merge(&mut manifest, &json!({"spec": {"skips": skips}}));
        let params = PatchParams::apply("git").force();
        let manifest = Patch::Apply(manifest);
        let applied = env
            .api::<Subscription>()
            .patch("a", &params, &manifest)
            .await
            .unwrap();
        applied
            .spec
            .skips
            .iter()
            .map(|skip| skip.offset)
            .collect::<Vec<_>>()
    };
    sync(None).await;
    env.patch::<Subscription>("a", json!({"spec": {"skips": [skip(1)]}}))
        .await;
    assert_eq!(sync(None).await, [1]);
    assert_eq!(sync(Some(json!([skip(2)]))).await, [1, 2]);
}

#[tokio::test]
async fn release_check_ends_when_the_key_exists() {
    let _exclusive = WEBHOOK_LOCK.write().await;
    let env = new_env("release-check").await;
    let directory = TestDir::new().unwrap();
    let check = async |settings: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pyramid-operator"));
        command
            .env("KUBECONFIG", env.server.kubeconfig())
            .kill_on_drop(true);
        command.args([
            "--pod-namespace",
            &env.namespace,
            "--pod-name=a",
            "--check-release=a",
        ]);
        let output = command
            .arg("--settings")
            .arg(directory.join(settings))
            .output();
        timeout(DEADLINE, output).await.unwrap().unwrap()
    };
    env.create::<Writer>(object("a", &json!({"objectStore": {"bucket": "abc"}})))
        .await;
    let _operator = start_operator(&env, &directory);
    let accepted = check("settings.yaml").await;
    assert!(accepted.status.success(), "{accepted:?}");
    assert!(env.get::<Secret>("a-writer-kek").await.is_some());
    let writer = json!(env.get::<Writer>("a").await);
    assert_eq!(
        condition(&writer, "KeyBackedUp")["reason"],
        "BackupUnconfirmed"
    );

    fs::write(directory.join("invalid.yaml"), "unknown: 1").unwrap();
    let refused = check("invalid.yaml").await;
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(
        !refused.status.success() && error.contains("refuses the chart values"),
        "{error}"
    );
    env.delete::<Writer>("a").await;
}
