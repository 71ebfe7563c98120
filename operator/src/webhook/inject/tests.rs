use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use json_patch::PatchOperation;
use k8s_openapi::api::core::v1::ResourceRequirements;
use proptest::collection::{hash_map, vec};
use proptest::prelude::*;
use proptest::sample::select;
use pyramid_crds::label;
use serde_json::{Map, Value, json};

use super::*;
use crate::settings;

/// A cache with two Subscriptions in the namespace `shop`: `orders-projector` allows every service
/// account, and `audit` allows only `auditor`.
struct FakeSubscriptions;

impl SubscriptionLookup for FakeSubscriptions {
    fn access(&self, namespace: &str, name: &str, account: &str) -> SubscriptionAccess {
        match (namespace, name, account) {
            ("shop", "orders-projector", _) | ("shop", "audit", "auditor") => {
                SubscriptionAccess::Allowed
            }
            ("shop", "audit", _) => SubscriptionAccess::Denied,
            (_, _, _) => SubscriptionAccess::Missing,
        }
    }
}

/// Returns the pusher settings of a chart with default values.
fn pusher() -> settings::PusherSettings {
    let resources = json!({
        "requests": { "cpu": "20m", "memory": "32Mi" },
        "limits": { "memory": "128Mi" },
    });
    settings::PusherSettings {
        image: "example.invalid/pyramid-pusher:0.1.0".to_owned(),
        pull_policy: "IfNotPresent".to_owned(),
        log_level: "info".to_owned(),
        extra_env: Vec::new(),
        resources: serde_json::from_value::<ResourceRequirements>(resources).unwrap(),
        image_pull_secrets: Vec::new(),
    }
}

fn template() -> PusherTemplate {
    PusherTemplate::new("0.1.0", pusher())
}

fn inject_shop(pod: &Value) -> Result<InjectionResult, InjectionRefusal> {
    inject(pod, "shop", &FakeSubscriptions, &template())
}

/// Returns the patch, and panics if the Pod was not injected.
fn expect_patch(injection: InjectionResult) -> Patch {
    let InjectionOutcome::Injected(patch) = injection.outcome else {
        panic!("{:?}", injection.outcome)
    };
    patch
}

/// Returns the Pod after injection.
fn injected_pod(pod: &Value) -> Value {
    let patch = expect_patch(inject_shop(pod).unwrap());
    let mut after = pod.clone();
    json_patch::patch(&mut after, &patch).unwrap();
    after
}

/// Returns a Pod with one container, with `spec` merged into its spec.
fn pod(annotations: &Value, spec: &Value) -> Value {
    let mut pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": "projector", "annotations": annotations },
        "spec": { "containers": [{ "name": "app", "image": "example.invalid/app:1" }] },
    });
    json_patch::merge(&mut pod["spec"], spec);
    pod
}

fn subscriber_annotations() -> Value {
    json!({ "pyramid.dev/subscriptions": "orders-projector" })
}

fn names(containers: &Value) -> Vec<&str> {
    containers
        .as_array()
        .unwrap()
        .iter()
        .map(|c| c["name"].as_str().unwrap())
        .collect()
}

#[test]
fn pusher_follows_the_last_native_sidecar() {
    let native = |name| json!({ "name": name, "restartPolicy": "Always" });
    let plain = |name| json!({ "name": name });
    let cases = [
        (vec![], vec!["pyramid-pusher"]),
        (vec![plain("migrate")], vec!["pyramid-pusher", "migrate"]),
        (
            vec![native("istio-proxy")],
            vec!["istio-proxy", "pyramid-pusher"],
        ),
        (
            vec![native("istio-proxy"), plain("migrate")],
            vec!["istio-proxy", "pyramid-pusher", "migrate"],
        ),
        (
            vec![plain("istio-init"), native("istio-proxy"), plain("migrate")],
            vec!["istio-init", "istio-proxy", "pyramid-pusher", "migrate"],
        ),
        (
            vec![
                native("linkerd-proxy"),
                plain("migrate"),
                native("database-proxy"),
            ],
            vec![
                "linkerd-proxy",
                "migrate",
                "database-proxy",
                "pyramid-pusher",
            ],
        ),
    ];
    for (before, after) in cases {
        let pod = pod(
            &subscriber_annotations(),
            &json!({ "initContainers": before }),
        );
        assert_eq!(names(&injected_pod(&pod)["spec"]["initContainers"]), after);
    }
}

#[test]
fn mesh_proxy_injected_later_keeps_the_order() {
    let pod = pod(
        &subscriber_annotations(),
        &json!({ "initContainers": [{ "name": "migrate" }] }),
    );
    let mut meshed = injected_pod(&pod);
    let mesh = json!({ "name": "linkerd-proxy", "restartPolicy": "Always" });
    meshed["spec"]["initContainers"]
        .as_array_mut()
        .unwrap()
        .insert(0, mesh);
    let again = inject_shop(&meshed);
    assert_eq!(again, Ok(InjectionOutcome::Present.without_warnings()));
    let order = ["linkerd-proxy", "pyramid-pusher", "migrate"];
    assert_eq!(names(&meshed["spec"]["initContainers"]), order);
}

#[test]
fn patch_tests_the_neighboring_container() {
    let init = json!([{ "name": "mesh", "restartPolicy": "Always" }, { "name": "migrate" }]);
    let before = pod(
        &subscriber_annotations(),
        &json!({ "initContainers": init }),
    );
    let patch = expect_patch(inject_shop(&before).unwrap());
    let mut other = before.clone();
    other["spec"]["initContainers"][0]["name"] = json!("proxy");
    assert!(json_patch::patch(&mut before.clone(), &patch).is_ok());
    let error = json_patch::patch(&mut other.clone(), &patch).unwrap_err();
    assert!(
        matches!(error.kind, json_patch::PatchErrorKind::TestFailed),
        "{error}"
    );
}

#[test]
fn pusher_of_another_version_is_kept_with_a_warning() {
    let before = pod(&subscriber_annotations(), &json!({}));
    let older = PusherTemplate::new("0.0.9", pusher());
    let mut after = before.clone();
    let patch = expect_patch(inject(&before, "shop", &FakeSubscriptions, &older).unwrap());
    json_patch::patch(&mut after, &patch).unwrap();
    let by = older.injected_by();
    let warning = format!(
        "the pod already has a pusher injected by {by} and keeps it; to use the current version, \
         remove annotation pyramid.dev/injected-by and container pyramid-pusher"
    );
    let expected = InjectionResult {
        outcome: InjectionOutcome::Present,
        warnings: vec![warning],
    };
    assert_eq!(inject_shop(&after), Ok(expected));
}

#[test]
fn pusher_gets_the_variables_of_the_chart() {
    let proxy = json!({"name": "HTTPS_PROXY", "value": "http://proxy:3128"});
    let extra_env = vec![serde_json::from_value(proxy.clone()).unwrap()];
    let template = PusherTemplate::new(
        "0.1.0",
        settings::PusherSettings {
            extra_env,
            ..pusher()
        },
    );
    let mut pod = pod(&subscriber_annotations(), &json!({}));
    let patch = expect_patch(inject(&pod, "shop", &FakeSubscriptions, &template).unwrap());
    json_patch::patch(&mut pod, &patch).unwrap();
    assert_eq!(
        pod["spec"]["initContainers"][0]["env"]
            .as_array()
            .unwrap()
            .last(),
        Some(&proxy)
    );
}

#[test]
fn hash_changes_with_each_setting() {
    let changed = |change: fn(&mut settings::PusherSettings)| {
        let mut pusher = pusher();
        change(&mut pusher);
        PusherTemplate::new("0.1.0", pusher)
            .injected_by()
            .to_owned()
    };
    let all = [
        template().injected_by().to_owned(),
        changed(|pusher| pusher.image.push('a')),
        changed(|pusher| pusher.pull_policy = "Always".to_owned()),
        changed(|pusher| pusher.log_level = "debug".to_owned()),
        changed(|pusher| pusher.resources.limits = None),
        changed(|pusher| pusher.image_pull_secrets.push("registry".to_owned())),
    ];
    let distinct: BTreeSet<&String> = all.iter().collect();
    assert_eq!(distinct.len(), all.len());
    assert_eq!(changed(|_| {}), all[0]);
}

#[test]
fn chart_pull_secrets_are_merged_into_the_pod() {
    let mut pusher = pusher();
    pusher.image_pull_secrets = vec!["registry".to_owned(), "mirror".to_owned()];
    let template = PusherTemplate::new("0.1.0", pusher);
    let cases = [
        (
            json!({}),
            json!([{ "name": "registry" }, { "name": "mirror" }]),
        ),
        (
            json!([]),
            json!([{ "name": "registry" }, { "name": "mirror" }]),
        ),
        (
            json!([{ "name": "own" }, { "name": "mirror" }]),
            json!([{ "name": "own" }, { "name": "mirror" }, { "name": "registry" }]),
        ),
    ];
    for (before, after) in cases {
        let spec = if before.is_array() {
            json!({ "imagePullSecrets": before })
        } else {
            before
        };
        let mut pod = pod(&subscriber_annotations(), &spec);
        let patch = expect_patch(inject(&pod, "shop", &FakeSubscriptions, &template).unwrap());
        json_patch::patch(&mut pod, &patch).unwrap();
        assert_eq!(pod["spec"]["imagePullSecrets"], after);
    }
}

// These property tests check that injection never panics and never removes anything from a Pod.

/// Keys and values that are significant in a Pod.
const POD_KEYWORDS: [&str; 24] = [
    "metadata",
    "annotations",
    "labels",
    "spec",
    "containers",
    "initContainers",
    "volumes",
    "imagePullSecrets",
    "name",
    "env",
    "ports",
    "containerPort",
    "protocol",
    "restartPolicy",
    "Always",
    "os",
    "nodeSelector",
    "hostNetwork",
    "terminationGracePeriodSeconds",
    "pyramid.dev/subscriptions",
    "pyramid.dev/append",
    "pyramid.dev/readiness",
    "pyramid.dev/injected-by",
    "pyramid-pusher",
];

fn arbitrary_keyword() -> impl Strategy<Value = String> {
    prop_oneof![9 => select(&POD_KEYWORDS[..]).prop_map(str::to_owned), 1 => any::<String>()]
}

/// Generates arbitrary JSON that is biased towards significant keys.
fn arbitrary_json() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        Just(json!(7410)),
        arbitrary_keyword().prop_map(Value::from),
    ];
    leaf.prop_recursive(5, 64, 6, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Value::from),
            hash_map(arbitrary_keyword(), inner, 0..6)
                .prop_map(|members| Value::from(members.into_iter().collect::<Map<_, _>>())),
        ]
    })
}

/// Generates a member that may be absent, null or empty.
fn optional_list(
    list: impl Strategy<Value = Value> + 'static,
) -> impl Strategy<Value = Option<Value>> {
    prop_oneof![
        2 => Just(None),
        1 => Just(Some(Value::Null)),
        1 => Just(Some(json!([]))),
        4 => list.prop_map(Some),
    ]
}

fn object(members: Vec<(&'static str, Option<Value>)>) -> Value {
    let present = members
        .into_iter()
        .filter_map(|(name, value)| Some((name.to_owned(), value?)));
    Value::from(present.collect::<Map<_, _>>())
}

fn container() -> impl Strategy<Value = Value> {
    let variables = select(&["PYRAMID_PUSHER", "HOME"][..]);
    let env = vec(
        variables.prop_map(|name| json!({ "name": name, "value": "x" })),
        0..3,
    );
    let native = prop_oneof![
        Just(None),
        Just(Some(json!("Always"))),
        Just(Some(json!("Never")))
    ];
    let name = prop_oneof!["[a-z]{1,5}".prop_map(|name| Some(json!(name))), Just(None)];
    (
        name,
        native,
        optional_list(env.prop_map(Value::from)),
        arbitrary_json(),
    )
        .prop_map(|(name, native, env, other)| {
            let fixed = [("name", name), ("restartPolicy", native), ("env", env)];
            object(fixed.into_iter().chain([("other", Some(other))]).collect())
        })
}

fn containers() -> impl Strategy<Value = Value> {
    vec(container(), 0..4).prop_map(Value::from)
}

/// Generates a mostly valid Pod that requests a pusher.
fn annotated_pod() -> impl Strategy<Value = Value> {
    let named = |name: &'static str| {
        vec(
            "[a-z]{1,5}".prop_map(move |text| json!({ name: text })),
            0..3,
        )
        .prop_map(Value::from)
    };
    let labels = prop_oneof![
        Just(None),
        Just(Some(Value::Null)),
        Just(Some(json!({ "app": "a", label::INJECTED: "no" }))),
    ];
    let annotations = prop_oneof![
        Just(json!({ "pyramid.dev/subscriptions": "orders-projector,more" })),
        Just(json!({ "pyramid.dev/append": "*", "pyramid.dev/readiness": "CaughtUp" })),
        Just(json!({ "pyramid.dev/append": "a", "pyramid.dev/injected-by": "x", "other": "y" })),
    ];
    let lists = (
        optional_list(containers()),
        containers(),
        optional_list(named("name")),
        optional_list(named("name")),
    );
    (labels, annotations, lists, arbitrary_json()).prop_map(
        |(labels, annotations, lists, other)| {
            let (init, containers, volumes, secrets) = lists;
            let metadata = [("labels", labels), ("annotations", Some(annotations))];
            let spec = [
                ("initContainers", init),
                ("containers", Some(containers)),
                ("volumes", volumes),
                ("imagePullSecrets", secrets),
                ("other", Some(other)),
            ];
            let metadata = object(metadata.to_vec());
            let spec = object(spec.to_vec());
            object(vec![("metadata", Some(metadata)), ("spec", Some(spec))])
        },
    )
}

/// Returns whether `after` contains all of `before`, with lists in order. The injection label and
/// annotation may change, and `null` may be replaced.
fn contains_all(after: &Value, before: &Value) -> bool {
    match (after, before) {
        (_, Value::Null) => true,
        (Value::Object(after), Value::Object(before)) => before.iter().all(|(name, value)| {
            let is_injected_key = [label::INJECTED, INJECTED_BY].contains(&name.as_str());
            after
                .get(name)
                .is_some_and(|now| is_injected_key || contains_all(now, value))
        }),
        (Value::Array(after), Value::Array(before)) => {
            let mut after = after.iter();
            before
                .iter()
                .all(|value| after.any(|now| contains_all(now, value)))
        }
        (after, before) => after == before,
    }
}

/// Checks the invariants for one Pod, and returns whether it was injected.
fn check(pod: &Value) -> Result<bool, TestCaseError> {
    let Ok(injection) = inject_shop(pod) else {
        return Ok(false);
    };
    let InjectionOutcome::Injected(patch) = injection.outcome else {
        return Ok(false);
    };
    for operation in &patch.0 {
        let only_adds = matches!(operation, PatchOperation::Add(_) | PatchOperation::Test(_));
        prop_assert!(only_adds, "{operation}");
    }
    let mut after = pod.clone();
    json_patch::patch(&mut after, &patch).map_err(|e| TestCaseError::fail(e.to_string()))?;
    prop_assert!(contains_all(&after, pod), "{after}");
    prop_assert_ne!(&after, pod);
    let again = inject_shop(&after).map(|injection| injection.outcome);
    prop_assert_eq!(again, Ok(InjectionOutcome::Present));
    Ok(true)
}

proptest! {
    #[test]
    fn arbitrary_json_does_not_panic(pod in arbitrary_json()) {
        check(&pod)?;
    }

    #[test]
    fn annotated_pod_keeps_its_fields_and_gets_one_pusher(pod in annotated_pod()) {
        prop_assert!(check(&pod)?);
    }
}

#[test]
fn containment_check_detects_removals() {
    let before = json!({ "a": [1, { "b": 2 }], label::INJECTED: "no" });
    let same = json!({ "a": [0, 1, { "b": 2, "c": 3 }], label::INJECTED: "true" });
    assert!(contains_all(&same, &before));
    for after in [
        json!({ "a": [1], label::INJECTED: "true" }),
        json!({ "a": [{ "b": 2 }, 1], label::INJECTED: "true" }),
        json!({ "a": [1, { "b": 3 }], label::INJECTED: "true" }),
        json!({ "a": [1, { "b": 2 }] }),
    ] {
        assert!(!contains_all(&after, &before), "{after}");
    }
}

// In these golden tests, `operator/tests/injection/<name>.yaml` is a Pod in the namespace `shop`.
// Only `subscription.injected.yaml` holds a full result. `<name>.diff.yaml` is a JSON patch that
// turns that result into the result for `<name>.yaml`, after `index_by_name` has converted both.
//
// `UPDATE_GENERATED=1 cargo test --workspace golden` regenerates the results.

/// The file with the full result for `subscription.yaml`.
const FULL_RESULT: &str = "subscription.injected.yaml";

fn golden_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/injection")
}

/// Returns the base names of the input files and of the diff files.
fn files() -> (BTreeSet<String>, BTreeSet<String>) {
    let entries = fs::read_dir(golden_dir()).unwrap();
    let files = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let (after, before): (Vec<String>, Vec<String>) = files
        .filter(|file| file != FULL_RESULT)
        .partition(|file| file.ends_with(".diff.yaml"));
    let names = |files: Vec<String>, ending| {
        files
            .iter()
            .map(|file| file.strip_suffix(ending).unwrap().to_owned())
            .collect()
    };
    (names(before, ".yaml"), names(after, ".diff.yaml"))
}

fn read(file: &str) -> String {
    fs::read_to_string(golden_dir().join(file)).unwrap_or_default()
}

fn golden_pod(name: &str) -> Value {
    serde_saphyr::from_str(&read(&format!("{name}.yaml"))).unwrap()
}

/// Returns the result in the format of the golden files, and the patched Pod.
fn outcome(pod: &Value) -> (Value, Value) {
    let injection = inject_shop(pod).unwrap();
    let mut after = pod.clone();
    let outcome = match injection.outcome {
        InjectionOutcome::Injected(patch) => {
            json_patch::patch(&mut after, &patch).unwrap();
            "injected"
        }
        InjectionOutcome::Present => "present",
        InjectionOutcome::OptedOut => "opted out",
        InjectionOutcome::NotRequested => "not requested",
    };
    let warnings = injection.warnings;
    (
        json!({ "outcome": outcome, "warnings": warnings, "pod": after }),
        after,
    )
}

/// Turns each list of uniquely named objects into a map by name, so that an insertion does not
/// change the paths of the other items. The member `(order)` preserves their order.
fn index_by_name(value: &Value) -> Value {
    if let Some(members) = value.as_object() {
        return members
            .iter()
            .map(|(key, member)| (key, index_by_name(member)))
            .collect();
    }
    let Some(items) = value.as_array() else {
        return value.clone();
    };
    let order: Vec<&str> = items
        .iter()
        .filter_map(|item| item["name"].as_str())
        .collect();
    if items.is_empty() || order.iter().collect::<BTreeSet<_>>().len() < items.len() {
        return value.clone();
    }
    let members = order.iter().copied().zip(items.iter().map(index_by_name));
    members
        .chain([("(order)", json!(order.join(", ")))])
        .collect()
}

/// Parses a golden file, after writing `actual` to it if `UPDATE_GENERATED` is set.
fn read_expected(file: &str, actual: &Value) -> Value {
    if std::env::var_os("UPDATE_GENERATED").is_some() {
        fs::write(
            golden_dir().join(file),
            serde_saphyr::to_string(actual).unwrap(),
        )
        .unwrap();
    }
    serde_saphyr::from_str(&read(file)).unwrap()
}

#[test]
fn golden_files_match() {
    let (full, _) = outcome(&golden_pod("subscription"));
    assert_eq!(full, read_expected(FULL_RESULT, &full), "{FULL_RESULT}");
    let full = index_by_name(&full);

    let (before, _) = files();
    assert!(before.len() >= 40, "{before:?}");
    for name in before {
        let actual = index_by_name(&outcome(&golden_pod(&name)).0);
        let file = format!("{name}.diff.yaml");
        let diff = read_expected(&file, &json!(json_patch::diff(&full, &actual)));
        let diff: Patch = serde_json::from_value(diff).unwrap();
        let mut expected = full.clone();
        json_patch::patch(&mut expected, &diff).unwrap_or_else(|error| panic!("{file}: {error}"));
        assert!(
            actual == expected,
            "{file} lacks {:#}",
            json_patch::diff(&expected, &actual)
        );
    }
}

#[test]
fn golden_files_come_in_pairs() {
    let (before, after) = files();
    assert_eq!(before, after);
}

#[test]
fn injection_is_idempotent() {
    for name in files().0 {
        let (first, after) = outcome(&golden_pod(&name));
        let (second, unchanged) = outcome(&after);
        assert_eq!(unchanged, after, "{name}");
        let present = if first["outcome"] == "injected" {
            &json!("present")
        } else {
            &first["outcome"]
        };
        assert_eq!(second["outcome"], *present, "{name}");
        assert_eq!(second["warnings"], first["warnings"], "{name}");
    }
}

// Each refusal test checks the full message and a similar Pod that is admitted.

fn refusal_message(pod: &Value) -> String {
    inject_shop(pod).unwrap_err().to_string()
}

fn is_injected(pod: &Value) -> bool {
    matches!(
        inject_shop(pod).unwrap().outcome,
        InjectionOutcome::Injected(_)
    )
}

#[test]
fn host_network_is_refused() {
    let text = "the pod uses the host network, where any process on the node could append through \
        the pusher; set hostNetwork to false, or remove the pod's pyramid.dev annotations";
    assert_eq!(
        refusal_message(&pod(
            &subscriber_annotations(),
            &json!({ "hostNetwork": true })
        )),
        text
    );
    assert!(is_injected(&pod(
        &subscriber_annotations(),
        &json!({ "hostNetwork": false })
    )));
}

#[test]
fn windows_is_refused() {
    let text = "the pusher only runs on Linux, but the pod requires Windows; run it on Linux, or \
        remove the pod's pyramid.dev annotations";
    let os = |name| {
        pod(
            &subscriber_annotations(),
            &json!({ "os": { "name": name } }),
        )
    };
    let node = |name| {
        pod(
            &subscriber_annotations(),
            &json!({ "nodeSelector": { "kubernetes.io/os": name } }),
        )
    };
    assert_eq!(refusal_message(&os("windows")), text);
    assert_eq!(refusal_message(&node("windows")), text);
    assert!(is_injected(&os("linux")));
    assert!(is_injected(&node("linux")));
}

#[test]
fn reserved_port_is_refused() {
    let with = |list: &str, port: u32, protocol: &str| {
        let ports =
            json!([{ "containerPort": 80 }, { "containerPort": port, "protocol": protocol }]);
        pod(
            &subscriber_annotations(),
            &json!({ list: [{ "name": "app", "ports": ports }] }),
        )
    };
    for list in ["containers", "initContainers"] {
        for port in [7410, 7411] {
            let text = format!(
                "container \"app\" uses port {port}, which the pusher reserves; use a different \
                 port"
            );
            assert_eq!(refusal_message(&with(list, port, "TCP")), text);
            assert!(is_injected(&with(list, port, "UDP")));
        }
        for port in [7409, 7412, 9092] {
            assert!(is_injected(&with(list, port, "TCP")));
        }
    }
    let without_protocol = json!([{ "name": "app", "ports": [{ "containerPort": 7410 }] }]);
    assert!(
        inject_shop(&pod(
            &subscriber_annotations(),
            &json!({ "containers": without_protocol })
        ))
        .is_err()
    );
}

#[test]
fn kafka_annotation_opens_and_reserves_its_port() {
    let with = |value: &str, port: u32| {
        let containers = json!([{ "name": "app", "ports": [{ "containerPort": port }] }]);
        pod(
            &json!({ "pyramid.dev/kafka": value }),
            &json!({ "containers": containers }),
        )
    };
    let injected = injected_pod(&with("true", 9093));
    let env = injected["spec"]["initContainers"][0]["env"].as_array();
    let variable = json!({ "name": "PYRAMID_KAFKA", "value": "127.0.0.1:9092" });
    assert!(env.unwrap().contains(&variable), "{injected}");
    assert_eq!(
        refusal_message(&with("true", 9092)),
        "container \"app\" uses port 9092, which the pusher reserves; use a different port"
    );
    assert_eq!(
        refusal_message(&with("false", 9093)),
        "annotation pyramid.dev/kafka is \"false\"; use \"true\", or remove the annotation"
    );
}

#[test]
fn headers_secret_is_mounted_only_in_the_pusher() {
    let with = |name: &str| {
        pod(
            &json!({ "pyramid.dev/append": "*", "pyramid.dev/headers-secret": name }),
            &json!({ "containers": [{ "name": "app" }] }),
        )
    };
    let spec = &injected_pod(&with("token"))["spec"];
    let last = |list: &Value| list.as_array().unwrap().last().cloned().unwrap();
    let volume = json!({ "name": "pyramid-headers", "secret": { "secretName": "token" } });
    assert_eq!(last(&spec["volumes"]), volume);
    let pusher = &spec["initContainers"][0];
    let path = &last(&pusher["volumeMounts"])["mountPath"];
    let variable = json!({ "name": "PYRAMID_HEADERS_DIR", "value": path });
    assert!(pusher["env"].as_array().unwrap().contains(&variable));
    assert_eq!(spec["containers"][0].get("volumeMounts"), None);
    assert!(refusal_message(&with("other/token")).contains("the pod's namespace"));
}

fn outbox_pod(streams: &str, secrets: &str) -> Value {
    pod(
        &json!({ "pyramid.dev/outbox": streams, "pyramid.dev/outbox-secret": secrets }),
        &json!({ "containers": [{ "name": "app" }] }),
    )
}

#[test]
fn outbox_mounts_two_keys_only_in_the_pusher() {
    let last = |list: &Value| list.as_array().unwrap().last().cloned().unwrap();
    for (secrets, ca_secret) in [("db-app", "db-app"), ("db-app, db-ca", "db-ca")] {
        let spec = &injected_pod(&outbox_pod("orders, billing/orders", secrets))["spec"];
        let sources = json!([
            { "secret": {
                "name": "db-app", "items": [{ "key": "uri", "path": "uri" }], "optional": true,
            } },
            { "secret": {
                "name": ca_secret, "items": [{ "key": "ca.crt", "path": "ca.crt" }], "optional": true,
            } },
        ]);
        let volume = json!({ "name": "pyramid-outbox", "projected": { "sources": sources } });
        assert_eq!(last(&spec["volumes"]), volume);
        let pusher = &spec["initContainers"][0];
        let mount = last(&pusher["volumeMounts"]);
        assert_eq!(mount["name"], "pyramid-outbox");
        for variable in [
            json!({ "name": "PYRAMID_OUTBOX", "value": "orders,billing/orders" }),
            json!({ "name": "PYRAMID_OUTBOX_DIR", "value": mount["mountPath"] }),
        ] {
            assert!(pusher["env"].as_array().unwrap().contains(&variable));
        }
        assert_eq!(spec["containers"][0].get("volumeMounts"), None);
    }
}

fn outbox_pod_with_url(secrets: &str, url: &str) -> Value {
    let mut pod = outbox_pod("orders", secrets);
    pod["metadata"]["annotations"]["pyramid.dev/outbox-url"] = json!(url);
    pod
}

/// Returns each file of the outbox's volume as `FILE=SECRET/KEY` or `FILE=FIELD`.
fn outbox_files(pod: &Value) -> String {
    let injected = injected_pod(pod);
    let volume = injected["spec"]["volumes"].as_array().unwrap().last();
    let sources = volume.unwrap()["projected"]["sources"].as_array().unwrap();
    let file = |source: &Value| {
        let secret = &source["secret"];
        let field = &source["downwardAPI"]["items"][0];
        let item = &secret["items"][0];
        match secret.is_null() {
            true => format!("{}={}", field["path"], field["fieldRef"]["fieldPath"]),
            false => format!("{}={}/{}", item["path"], secret["name"], item["key"]),
        }
    };
    let files: Vec<_> = sources.iter().map(file).collect();
    files.join(" ").replace('"', "")
}

#[test]
fn outbox_reads_the_url_and_the_ca_from_any_key() {
    for (secrets, expected) in [
        ("db/DATABASE_URL", "uri=db/DATABASE_URL ca.crt=db/ca.crt"),
        ("db/a-url,ca", "uri=db/a-url ca.crt=ca/ca.crt"),
        ("db,ca/bundle.pem", "uri=db/uri ca.crt=ca/bundle.pem"),
    ] {
        assert_eq!(outbox_files(&outbox_pod("orders", secrets)), expected);
    }
}

#[test]
fn url_annotation_takes_the_credentials_from_the_secret() {
    for (secrets, expected) in [
        (
            "db",
            "username=db/username password=db/password ca.crt=db/ca.crt",
        ),
        (
            "db,ca",
            "username=db/username password=db/password ca.crt=ca/ca.crt",
        ),
        ("db/admin", "password=db/admin ca.crt=db/ca.crt"),
    ] {
        let files = outbox_files(&outbox_pod_with_url(secrets, "postgresql://db/shop"));
        let url = "uri=metadata.annotations['pyramid.dev/outbox-url']";
        assert_eq!(files, format!("{url} {expected}"));
    }
}

#[test]
fn url_annotation_with_a_password_is_refused_unquoted() {
    for url in [
        "postgres://app@db:5432/shop?sslmode=require&sslpassword=",
        "postgresql+psycopg://[::1]:5432,db/password",
        "postgresql://db:5432/shop?sslpassword=&user=a%40b",
    ] {
        assert!(is_injected(&outbox_pod_with_url("db", url)), "{url}");
    }
    for (url, expected) in [
        ("postgresql://app:hunter2@db/shop", "has a password"),
        (
            "postgresql://app:1/?@hunter2@db/shop",
            "an @ after the host",
        ),
        ("postgresql://db:5432/shop?user=a@b", "write it as %40"),
        ("postgresql://db?sslpassword=hunter2", "has a password"),
        ("postgresql://db?scram_client_key=hunter2", "has a password"),
        ("postgresql://db?password=&hunter2", "has a password"),
        ("postgresql://db?password=hunter2", "has a password"),
        ("postgresql://db?user=a&Password=hunter2", "has a password"),
        ("host=db password=hunter2", "is not a PostgreSQL URL"),
        ("jdbc:postgresql://db?password=hunter2", "is not a"),
        ("", "is not a PostgreSQL URL"),
    ] {
        let message = refusal_message(&outbox_pod_with_url("db", url));
        assert!(message.contains(expected), "{message}");
        assert!(!message.contains("hunter2"), "{message}");
    }
}

#[test]
fn secret_names_and_keys_have_at_most_253_characters() {
    let pods = |text: &str| {
        let mut with_headers = outbox_pod("orders", "db");
        with_headers["metadata"]["annotations"]["pyramid.dev/headers-secret"] = json!(text);
        let secrets = [text.to_owned(), format!("db,{text}"), format!("db/{text}")];
        let [name, ca_name, key] = secrets.map(|it| outbox_pod("orders", &it));
        [with_headers, name, ca_name, key]
    };
    assert!(pods(&"a".repeat(253)).iter().all(is_injected));
    let [names @ .., key] = pods(&"a".repeat(254)).map(|it| refusal_message(&it));
    for message in names {
        assert!(message.contains("longer than 253 characters"), "{message}");
    }
    assert!(key.contains("has an invalid key"), "{key}");
}

#[test]
fn only_the_outbox_of_a_job_runs_to_completion() {
    let variable = json!({ "name": "PYRAMID_RUNS_TO_COMPLETION", "value": "true" });
    let has_variable = |policy: Option<&str>| {
        let mut pod = outbox_pod("orders", "db");
        pod["spec"]["restartPolicy"] = json!(policy);
        let env = &injected_pod(&pod)["spec"]["initContainers"][0]["env"];
        env.as_array().unwrap().contains(&variable)
    };
    let policies = [None, Some("Always"), Some("OnFailure"), Some("Never")];
    assert_eq!(policies.map(has_variable), [false, false, true, true]);
}

#[test]
fn each_outbox_annotation_needs_the_other() {
    for (annotation, expected) in [
        ("pyramid.dev/outbox", "needs pyramid.dev/outbox-secret; "),
        ("pyramid.dev/outbox-secret", "needs pyramid.dev/outbox; "),
        ("pyramid.dev/outbox-url", "url needs pyramid.dev/outbox; "),
    ] {
        let annotations = json!({ "pyramid.dev/append": "*", annotation: "a" });
        let spec = json!({ "containers": [{ "name": "app" }] });
        let message = refusal_message(&pod(&annotations, &spec));
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn invalid_outbox_is_refused_without_quoting_a_url() {
    let url = "postgresql://app:hunter2@db/shop";
    for (streams, secrets, expected) in [
        ("", "db", "outbox is \"\"; use a"),
        ("*", "db", "without wildcards"),
        ("a,a", "db", "remove the duplicate"),
        ("a,shop/a", "db", "remove the duplicate"),
        (url, "db", "outbox looks like a connection URL"),
        ("a", url, "outbox-secret looks like a connection URL"),
        ("a", "host=db password=hunter2", "looks like a connection"),
        ("a", "", "name the database's Secret"),
        ("a", "b,c,d", "name the database's Secret"),
        ("a", "/uri", "contains the name \"/uri\""),
        ("a", "db/", "has an invalid key"),
        ("a", "db/..data", "has an invalid key"),
        ("a", "shop/db/uri", "has an invalid key"),
    ] {
        let message = refusal_message(&outbox_pod(streams, secrets));
        assert!(message.contains(expected), "{message}");
        assert!(!message.contains("hunter2"), "{message}");
    }
}

#[test]
fn outbox_has_at_most_256_streams() {
    let names: Vec<String> = (0..257).map(|n| n.to_string()).collect();
    assert!(is_injected(&outbox_pod(&names[..256].join(","), "db")));
    let message = refusal_message(&outbox_pod(&names.join(","), "db"));
    assert!(message.contains("257 Streams, but the limit is 256"));
}

#[test]
fn reserved_container_name_is_refused() {
    let text = "container \"pyramid-pusher\" was not injected by the operator; rename it";
    for list in ["containers", "initContainers"] {
        let named = |name| {
            pod(
                &subscriber_annotations(),
                &json!({ list: [{ "name": name }] }),
            )
        };
        assert_eq!(refusal_message(&named("pyramid-pusher")), text);
        assert!(is_injected(&named("pyramid-pushers")));
    }
    // The annotation alone does not turn an application container into a pusher.
    let mut claimed = pod(
        &subscriber_annotations(),
        &json!({ "containers": [{ "name": "pyramid-pusher" }] }),
    );
    claimed["metadata"]["annotations"]["pyramid.dev/injected-by"] = json!("me");
    assert_eq!(refusal_message(&claimed), text);
}

#[test]
fn reserved_volume_name_is_refused() {
    let names = [
        "pyramid-bootstrap",
        "pyramid-token",
        "pyramid-identity",
        "pyramid-no-token",
    ];
    let named = |name: &str| {
        pod(
            &subscriber_annotations(),
            &json!({ "volumes": [{ "name": name, "emptyDir": {} }] }),
        )
    };
    for name in names {
        let text = format!("volume \"{name}\" conflicts with an injected volume; rename it");
        assert_eq!(refusal_message(&named(name)), text);
    }
    assert!(is_injected(&named("pyramid-data")));
    // No other volumes are injected.
    let before = pod(&subscriber_annotations(), &json!({}));
    assert_eq!(
        self::names(&injected_pod(&before)["spec"]["volumes"]),
        names
    );
}

#[test]
fn mount_of_a_pusher_volume_is_refused() {
    let names = [
        "pyramid-bootstrap",
        "pyramid-token",
        "pyramid-identity",
        "pyramid-no-token",
    ];
    let with = |list: &str, name: &str| {
        let mounts = json!([{ "name": name, "mountPath": "/x" }]);
        pod(
            &subscriber_annotations(),
            &json!({ list: [{ "name": "app", "volumeMounts": mounts }] }),
        )
    };
    for list in ["containers", "initContainers"] {
        for name in names {
            let text = format!(
                "container \"app\" mounts volume \"{name}\", which is reserved for the pusher; \
                 remove the mount"
            );
            assert_eq!(refusal_message(&with(list, name)), text);
        }
        assert!(is_injected(&with(list, "pyramid-data")));
    }
    // The check also applies to a Pod that already has a pusher.
    let mut present = injected_pod(&with("containers", "pyramid-data"));
    assert_eq!(
        inject_shop(&present).unwrap().outcome,
        InjectionOutcome::Present
    );
    present["spec"]["containers"][0]["volumeMounts"][0]["name"] = json!("pyramid-identity");
    assert!(refusal_message(&present).contains("\"pyramid-identity\""));
}

#[test]
fn invalid_annotations_are_refused() {
    let with = |name: &str, value: &str| {
        let mut annotations = subscriber_annotations();
        annotations[format!("pyramid.dev/{name}")] = json!(value);
        pod(&annotations, &json!({}))
    };
    let many: Vec<String> = (0..65).map(|n| format!("a{n}")).collect();
    let check =
        |name, value: &str, message| assert_eq!(refusal_message(&with(name, value)), message);
    let message = "annotation pyramid.dev/subscriptions contains the name \"Orders\", which has \
        characters other than a-z, 0-9, \"-\" and \".\"; use a comma-separated list of \
        Subscriptions in the pod's namespace";
    check("subscriptions", "Orders", message);
    let message = "annotation pyramid.dev/subscriptions has an empty list element; remove the \
        extra comma, or use a comma-separated list of Subscriptions in the pod's namespace";
    check("subscriptions", "a,", message);
    let message = "annotation pyramid.dev/subscriptions is \"a\"; remove the duplicate";
    check("subscriptions", "a,b,a", message);
    let message = "annotation pyramid.dev/subscriptions lists 17 Subscriptions, but the limit is \
        16; merge some of them, since one Subscription can have several streams";
    check("subscriptions", &many[..17].join(","), message);
    let message = "pyramid.dev/subscriptions and pyramid.dev/append are empty; list a \
        Subscription or a Stream, or remove the annotations";
    check("subscriptions", "", message);
    let message = "annotation pyramid.dev/append contains the name \"*\", which has characters \
        other than a-z, 0-9, \"-\" and \".\"; use a comma-separated list of Streams (name or \
        namespace/name), or just \"*\"";
    check("append", "*,a", message);
    let message = "annotation pyramid.dev/append lists 65 Streams, but the limit is 64; use \"*\" \
        for all Streams that the pod's service account may append to";
    check("append", &many.join(","), message);
    let message = "annotation pyramid.dev/inject is \"no\"; use \"false\" to opt out, or remove \
                   the annotation";
    check("inject", "no", message);
    let message =
        "annotation pyramid.dev/readiness is \"Yes\"; use Local, Handler, Connected or CaughtUp";
    check("readiness", "Yes\n", message);
    let message = "annotation pyramid.dev/pusher-cpu-limit is \"a\\\"b\"; use a CPU quantity such \
        as 100m or 0.5";
    check("pusher-cpu-limit", "a\"b", message);
    let message = "annotation pyramid.dev/pusher-memory-limit is \"128m\"; use a memory quantity \
        in whole bytes such as 128Mi";
    check("pusher-memory-limit", "128m", message);
    let message = "the pusher's memory request 1Gi is above its limit 128Mi; raise \
        pyramid.dev/pusher-memory-limit or lower pyramid.dev/pusher-memory-request";
    check("pusher-memory-request", "1Gi", message);
    assert!(is_injected(&with("append", "a")));
}

#[test]
fn malformed_pod_is_refused() {
    let metadata = json!({ "annotations": subscriber_annotations() });
    let cases = [
        (
            json!(null),
            "\"\" of the pod is not an object; expected a v1 Pod",
        ),
        (
            json!({}),
            "\"spec\" of the pod is not an object; expected a v1 Pod",
        ),
        (
            json!({ "metadata": metadata, "spec": { "containers": {} } }),
            "\"spec.containers\" of the pod is not a list; expected a v1 Pod",
        ),
        (
            json!({ "metadata": metadata, "spec": { "initContainers": [1] } }),
            "\"spec.initContainers[0]\" of the pod is not an object; expected a v1 Pod",
        ),
        (
            json!({ "metadata": { "annotations": { "a": 1 } }, "spec": {} }),
            "\"metadata.annotations[\\\"a\\\"]\" of the pod is not a string; expected a v1 Pod",
        ),
    ];
    for (pod, text) in cases {
        assert_eq!(refusal_message(&pod), text);
    }
    assert!(is_injected(
        &json!({ "metadata": metadata, "spec": { "containers": [] } })
    ));
}

fn pod_with_resources(amounts: &[(&str, &str)]) -> Value {
    let mut annotations = json!({ "pyramid.dev/subscriptions": "orders-projector" });
    for (name, amount) in amounts {
        annotations[format!("pyramid.dev/pusher-{name}")] = json!(amount);
    }
    pod(&annotations, &json!({}))
}

fn resources(amounts: &[(&str, &str)]) -> Value {
    injected_pod(&pod_with_resources(amounts))["spec"]["initContainers"][0]["resources"].clone()
}

#[test]
fn annotations_override_chart_resources() {
    // The expected values are the CPU request and limit, then the memory request and limit.
    for (amounts, [cpu, cpu_limit, memory, memory_limit]) in [
        (&[][..], ["20m", "", "32Mi", "128Mi"]),
        (&[("cpu-request", "1")], ["1", "", "32Mi", "128Mi"]),
        (&[("cpu-limit", "500m")], ["500m", "500m", "32Mi", "128Mi"]),
        (
            &[("cpu-request", "50m"), ("cpu-limit", "500m")],
            ["50m", "500m", "32Mi", "128Mi"],
        ),
        (
            &[("memory-request", "128Mi")],
            ["20m", "", "128Mi", "128Mi"],
        ),
        (
            &[("cpu-limit", "1"), ("memory-limit", "1Gi")],
            ["1", "1", "1Gi", "1Gi"],
        ),
    ] {
        let mut limits = json!({ "memory": memory_limit });
        if !cpu_limit.is_empty() {
            limits["cpu"] = json!(cpu_limit);
        }
        let expected = json!({ "requests": { "cpu": cpu, "memory": memory }, "limits": limits });
        assert_eq!(resources(amounts), expected, "{amounts:?}");
    }
}

#[test]
fn request_above_the_limit_is_refused() {
    let refused = inject_shop(&pod_with_resources(&[("memory-request", "129Mi")])).unwrap_err();
    let expected = InjectionRefusal::RequestAboveLimit {
        resource: "memory",
        request: "129Mi".to_owned(),
        limit: "128Mi".to_owned(),
    };
    assert_eq!(refused, expected);
    assert!(inject_shop(&pod_with_resources(&[("memory-request", "128Mi")])).is_ok());
    let cpu = |limit| {
        inject_shop(&pod_with_resources(&[
            ("cpu-request", "1"),
            ("cpu-limit", limit),
        ]))
    };
    assert!(cpu("999m").is_err());
    assert!(cpu("1000m").is_ok());
}

#[test]
fn annotations_apply_without_chart_resources() {
    let mut pusher = pusher();
    pusher.resources = ResourceRequirements::default();
    let template = PusherTemplate::new("0.1.0", pusher);
    for (amounts, expected) in [
        (&[][..], json!({})),
        (
            &[("cpu-limit", "1")],
            json!({ "requests": { "cpu": "1" }, "limits": { "cpu": "1" } }),
        ),
    ] {
        let mut pod = pod_with_resources(amounts);
        let patch = expect_patch(inject(&pod, "shop", &FakeSubscriptions, &template).unwrap());
        json_patch::patch(&mut pod, &patch).unwrap();
        assert_eq!(pod["spec"]["initContainers"][0]["resources"], expected);
    }
}
