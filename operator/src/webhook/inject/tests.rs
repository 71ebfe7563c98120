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

/// Two Subscriptions in the namespace `shop`: `orders-projector` for every service account, and
/// `audit` for `auditor` alone.
struct Shop;

impl Subscriptions for Shop {
    fn standing(&self, namespace: &str, name: &str, account: &str) -> Standing {
        match (namespace, name, account) {
            ("shop", "orders-projector", _) | ("shop", "audit", "auditor") => Standing::Allows,
            ("shop", "audit", _) => Standing::Refuses,
            (_, _, _) => Standing::Missing,
        }
    }
}

/// What a chart says that leaves everything as it comes.
fn pusher() -> settings::Pusher {
    let resources = json!({
        "requests": { "cpu": "20m", "memory": "32Mi" },
        "limits": { "memory": "128Mi" },
    });
    settings::Pusher {
        image: "example.invalid/pyramid-pusher:0.1.0".to_owned(),
        pull_policy: "IfNotPresent".to_owned(),
        log_level: "info".to_owned(),
        resources: serde_json::from_value::<ResourceRequirements>(resources).unwrap(),
        image_pull_secrets: Vec::new(),
    }
}

fn template() -> Template {
    Template::new("0.1.0", pusher())
}

fn inject_shop(pod: &Value) -> Result<Injection, Refusal> {
    inject(pod, "shop", &Shop, &template())
}

/// What is added to a pod that must get something.
fn patch_of(injection: Injection) -> Patch {
    let Outcome::Injected(patch) = injection.outcome else { panic!("{:?}", injection.outcome) };
    patch
}

/// The pod after injection.
fn injected(pod: &Value) -> Value {
    let patch = patch_of(inject_shop(pod).unwrap());
    let mut after = pod.clone();
    json_patch::patch(&mut after, &patch).unwrap();
    after
}

/// A pod of one container, with `spec` laid over it member by member.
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

fn asking() -> Value {
    json!({ "pyramid.dev/subscriptions": "orders-projector" })
}

fn names(containers: &Value) -> Vec<&str> {
    containers.as_array().unwrap().iter().map(|c| c["name"].as_str().unwrap()).collect()
}

#[test]
fn the_pusher_stands_behind_the_last_native_sidecar_or_first() {
    let native = |name| json!({ "name": name, "restartPolicy": "Always" });
    let plain = |name| json!({ "name": name });
    let cases = [
        (vec![], vec!["pyramid-pusher"]),
        (vec![plain("migrate")], vec!["pyramid-pusher", "migrate"]),
        (vec![native("istio-proxy")], vec!["istio-proxy", "pyramid-pusher"]),
        (
            vec![native("istio-proxy"), plain("migrate")],
            vec!["istio-proxy", "pyramid-pusher", "migrate"],
        ),
        (
            vec![plain("istio-init"), native("istio-proxy"), plain("migrate")],
            vec!["istio-init", "istio-proxy", "pyramid-pusher", "migrate"],
        ),
        (
            vec![native("linkerd-proxy"), plain("migrate"), native("database-proxy")],
            vec!["linkerd-proxy", "migrate", "database-proxy", "pyramid-pusher"],
        ),
    ];
    for (before, after) in cases {
        let pod = pod(&asking(), &json!({ "initContainers": before }));
        assert_eq!(names(&injected(&pod)["spec"]["initContainers"]), after);
    }
}

#[test]
fn a_mesh_that_comes_later_in_front_leaves_the_order_mesh_pusher_application() {
    let pod = pod(&asking(), &json!({ "initContainers": [{ "name": "migrate" }] }));
    let mut meshed = injected(&pod);
    let mesh = json!({ "name": "linkerd-proxy", "restartPolicy": "Always" });
    meshed["spec"]["initContainers"].as_array_mut().unwrap().insert(0, mesh);
    let again = inject_shop(&meshed);
    assert_eq!(again, Ok(Outcome::Present.without_warnings()));
    let order = ["linkerd-proxy", "pyramid-pusher", "migrate"];
    assert_eq!(names(&meshed["spec"]["initContainers"]), order);
}

#[test]
fn the_neighbour_is_tested_before_the_pusher_is_put_beside_it() {
    let init = json!([{ "name": "mesh", "restartPolicy": "Always" }, { "name": "migrate" }]);
    let before = pod(&asking(), &json!({ "initContainers": init }));
    let patch = patch_of(inject_shop(&before).unwrap());
    let mut other = before.clone();
    other["spec"]["initContainers"][0]["name"] = json!("proxy");
    assert!(json_patch::patch(&mut before.clone(), &patch).is_ok());
    let error = json_patch::patch(&mut other.clone(), &patch).unwrap_err();
    assert!(matches!(error.kind, json_patch::PatchErrorKind::TestFailed), "{error}");
}

#[test]
fn a_pusher_of_another_version_is_kept_and_told_about() {
    let before = pod(&asking(), &json!({}));
    let older = Template::new("0.0.9", pusher());
    let mut after = before.clone();
    let patch = patch_of(inject(&before, "shop", &Shop, &older).unwrap());
    json_patch::patch(&mut after, &patch).unwrap();
    let by = older.injected_by();
    let warning = format!(
        "the pod brings a pusher from {by}, and keeps it; to get the one of this operator, remove \
         annotation pyramid.dev/injected-by and container pyramid-pusher"
    );
    let expected = Injection { outcome: Outcome::Present, warnings: vec![warning] };
    assert_eq!(inject_shop(&after), Ok(expected));
}

#[test]
fn the_hash_changes_with_each_setting() {
    let changed = |change: fn(&mut settings::Pusher)| {
        let mut pusher = pusher();
        change(&mut pusher);
        Template::new("0.1.0", pusher).injected_by().to_owned()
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
fn pull_secrets_of_the_chart_join_those_of_the_pod() {
    let mut pusher = pusher();
    pusher.image_pull_secrets = vec!["registry".to_owned(), "mirror".to_owned()];
    let template = Template::new("0.1.0", pusher);
    let cases = [
        (json!({}), json!([{ "name": "registry" }, { "name": "mirror" }])),
        (json!([]), json!([{ "name": "registry" }, { "name": "mirror" }])),
        (
            json!([{ "name": "own" }, { "name": "mirror" }]),
            json!([{ "name": "own" }, { "name": "mirror" }, { "name": "registry" }]),
        ),
    ];
    for (before, after) in cases {
        let spec = if before.is_array() { json!({ "imagePullSecrets": before }) } else { before };
        let mut pod = pod(&asking(), &spec);
        let patch = patch_of(inject(&pod, "shop", &Shop, &template).unwrap());
        json_patch::patch(&mut pod, &patch).unwrap();
        assert_eq!(pod["spec"]["imagePullSecrets"], after);
    }
}

// Whatever the pod is: no panic, and nothing of it is lost.

/// Words that mean something in a pod.
const WORDS: [&str; 24] = [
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
    "pyramid.dev/app-port",
    "pyramid.dev/injected-by",
    "pyramid-pusher",
];

fn word() -> impl Strategy<Value = String> {
    prop_oneof![9 => select(&WORDS[..]).prop_map(str::to_owned), 1 => any::<String>()]
}

/// Any JSON, of words that could hurt.
fn anything() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        Just(json!(7410)),
        word().prop_map(Value::from),
    ];
    leaf.prop_recursive(5, 64, 6, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Value::from),
            hash_map(word(), inner, 0..6)
                .prop_map(|members| Value::from(members.into_iter().collect::<Map<_, _>>())),
        ]
    })
}

/// A member that may be absent, null, or empty.
fn maybe(list: impl Strategy<Value = Value> + 'static) -> impl Strategy<Value = Option<Value>> {
    prop_oneof![
        2 => Just(None),
        1 => Just(Some(Value::Null)),
        1 => Just(Some(json!([]))),
        4 => list.prop_map(Some),
    ]
}

fn object(members: Vec<(&'static str, Option<Value>)>) -> Value {
    let there = members.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    Value::from(there.collect::<Map<_, _>>())
}

fn container() -> impl Strategy<Value = Value> {
    let variables = select(&["PYRAMID_APPEND_ENDPOINT", "PYRAMID_APP_PORT", "HOME"][..]);
    let env = vec(variables.prop_map(|name| json!({ "name": name, "value": "x" })), 0..3);
    let native = prop_oneof![Just(None), Just(Some(json!("Always"))), Just(Some(json!("Never")))];
    let name = prop_oneof!["[a-z]{1,5}".prop_map(|name| Some(json!(name))), Just(None)];
    (name, native, maybe(env.prop_map(Value::from)), anything()).prop_map(
        |(name, native, env, other)| {
            let fixed = [("name", name), ("restartPolicy", native), ("env", env)];
            object(fixed.into_iter().chain([("other", Some(other))]).collect())
        },
    )
}

fn containers() -> impl Strategy<Value = Value> {
    vec(container(), 0..4).prop_map(Value::from)
}

/// A pod that is mostly in order, and asks.
fn annotated_pod() -> impl Strategy<Value = Value> {
    let named = |name: &'static str| {
        vec("[a-z]{1,5}".prop_map(move |text| json!({ name: text })), 0..3).prop_map(Value::from)
    };
    let labels = prop_oneof![
        Just(None),
        Just(Some(Value::Null)),
        Just(Some(json!({ "app": "a", label::INJECTED: "no" }))),
    ];
    let annotations = prop_oneof![
        Just(json!({ "pyramid.dev/subscriptions": "orders-projector,more" })),
        Just(json!({ "pyramid.dev/append": "*", "pyramid.dev/app-port": "80" })),
        Just(json!({ "pyramid.dev/append": "a", "pyramid.dev/injected-by": "x", "other": "y" })),
    ];
    let lists = (maybe(containers()), containers(), maybe(named("name")), maybe(named("name")));
    (labels, annotations, lists, anything()).prop_map(|(labels, annotations, lists, other)| {
        let (init, containers, volumes, secrets) = lists;
        let metadata = [("labels", labels), ("annotations", Some(annotations))];
        let spec = [
            ("initContainers", init),
            ("containers", Some(containers)),
            ("volumes", volumes),
            ("imagePullSecrets", secrets),
            ("other", Some(other)),
        ];
        let (metadata, spec) = (object(metadata.to_vec()), object(spec.to_vec()));
        object(vec![("metadata", Some(metadata)), ("spec", Some(spec))])
    })
}

/// Whether everything of `before` is in `after`, lists in their order. Our own label and annotation
/// may say something new, and what was null may be something.
fn keeps(after: &Value, before: &Value) -> bool {
    match (after, before) {
        (_, Value::Null) => true,
        (Value::Object(after), Value::Object(before)) => before.iter().all(|(name, value)| {
            let ours = [label::INJECTED, INJECTED_BY].contains(&name.as_str());
            after.get(name).is_some_and(|now| ours || keeps(now, value))
        }),
        (Value::Array(after), Value::Array(before)) => {
            let mut after = after.iter();
            before.iter().all(|value| after.any(|now| keeps(now, value)))
        }
        (after, before) => after == before,
    }
}

/// Checks one pod; says whether something was added.
fn check(pod: &Value) -> Result<bool, TestCaseError> {
    let Ok(injection) = inject_shop(pod) else { return Ok(false) };
    let Outcome::Injected(patch) = injection.outcome else { return Ok(false) };
    for operation in &patch.0 {
        let only_adds = matches!(operation, PatchOperation::Add(_) | PatchOperation::Test(_));
        prop_assert!(only_adds, "{operation}");
    }
    let mut after = pod.clone();
    json_patch::patch(&mut after, &patch).map_err(|e| TestCaseError::fail(e.to_string()))?;
    prop_assert!(keeps(&after, pod), "{after}");
    prop_assert_ne!(&after, pod);
    let again = inject_shop(&after).map(|injection| injection.outcome);
    prop_assert_eq!(again, Ok(Outcome::Present));
    Ok(true)
}

proptest! {
    #[test]
    fn any_json_is_read_without_a_panic(pod in anything()) {
        check(&pod)?;
    }

    #[test]
    fn a_pod_that_asks_loses_nothing_and_gets_one_pusher(pod in annotated_pod()) {
        prop_assert!(check(&pod)?);
    }
}

#[test]
fn a_loss_is_noticed() {
    let before = json!({ "a": [1, { "b": 2 }], label::INJECTED: "no" });
    let same = json!({ "a": [0, 1, { "b": 2, "c": 3 }], label::INJECTED: "true" });
    assert!(keeps(&same, &before));
    for after in [
        json!({ "a": [1], label::INJECTED: "true" }),
        json!({ "a": [{ "b": 2 }, 1], label::INJECTED: "true" }),
        json!({ "a": [1, { "b": 3 }], label::INJECTED: "true" }),
        json!({ "a": [1, { "b": 2 }] }),
    ] {
        assert!(!keeps(&after, &before), "{after}");
    }
}

// Pods as they come and as they leave, `operator/tests/injection/<name>.yaml` and
// `<name>.injected.yaml`, in the namespace `shop` of the other tests.
//
// `UPDATE_GENERATED=1 cargo test --workspace golden` rewrites the second of them.

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/injection")
}

/// Names without their endings: of pods, and of what became of them.
fn files() -> (BTreeSet<String>, BTreeSet<String>) {
    let entries = fs::read_dir(directory()).unwrap();
    let files = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let (after, before): (Vec<String>, Vec<String>) =
        files.partition(|file| file.ends_with(".injected.yaml"));
    let names = |files: Vec<String>, ending| {
        files.iter().map(|file| file.strip_suffix(ending).unwrap().to_owned()).collect()
    };
    (names(before, ".yaml"), names(after, ".injected.yaml"))
}

fn read(file: &str) -> String {
    fs::read_to_string(directory().join(file)).unwrap_or_default()
}

fn golden_pod(name: &str) -> Value {
    serde_saphyr::from_str(&read(&format!("{name}.yaml"))).unwrap()
}

/// What becomes of a pod, in the form of the files, and the pod afterwards.
fn outcome(pod: &Value) -> (Value, Value) {
    let injection = inject_shop(pod).unwrap();
    let mut after = pod.clone();
    let outcome = match injection.outcome {
        Outcome::Injected(patch) => {
            json_patch::patch(&mut after, &patch).unwrap();
            "injected"
        }
        Outcome::Present => "present",
        Outcome::OptedOut => "opted out",
        Outcome::NotAsked => "not asked",
    };
    let warnings = injection.warnings;
    (json!({ "outcome": outcome, "warnings": warnings, "pod": after }), after)
}

#[test]
fn pods_leave_as_the_files_say() {
    let (before, _) = files();
    assert!(before.len() >= 40, "{before:?}");
    for name in before {
        let text = serde_saphyr::to_string(&outcome(&golden_pod(&name)).0).unwrap();
        let file = format!("{name}.injected.yaml");
        if std::env::var_os("UPDATE_GENERATED").is_some() {
            fs::write(directory().join(&file), &text).unwrap();
        }
        assert_eq!(text, read(&file), "{file} is not what becomes of {name}.yaml");
        // A form that reads back as something else would show nothing.
        let shown: Value = serde_saphyr::from_str(&text).unwrap();
        assert_eq!(shown, outcome(&golden_pod(&name)).0, "{file}");
    }
}

#[test]
fn each_file_has_its_pod() {
    let (before, after) = files();
    assert_eq!(before, after);
}

#[test]
fn a_second_call_adds_nothing() {
    for name in files().0 {
        let (first, after) = outcome(&golden_pod(&name));
        let (second, unchanged) = outcome(&after);
        assert_eq!(unchanged, after, "{name}");
        let present =
            if first["outcome"] == "injected" { &json!("present") } else { &first["outcome"] };
        assert_eq!(second["outcome"], *present, "{name}");
        assert_eq!(second["warnings"], first["warnings"], "{name}");
    }
}

// Each refusal with its whole text, and beside it the nearest pod that is let in.

fn refused(pod: &Value) -> String {
    inject_shop(pod).unwrap_err().to_string()
}

fn is_injected(pod: &Value) -> bool {
    matches!(inject_shop(pod).unwrap().outcome, Outcome::Injected(_))
}

#[test]
fn the_network_of_the_node() {
    let text = "the pod uses the network of its node, where everybody could append through the \
                pusher; set hostNetwork to false, or remove the annotations \
                pyramid.dev/subscriptions and pyramid.dev/append";
    assert_eq!(refused(&pod(&asking(), &json!({ "hostNetwork": true }))), text);
    assert!(is_injected(&pod(&asking(), &json!({ "hostNetwork": false }))));
}

#[test]
fn windows() {
    let text = "the pusher runs on Linux only and the pod asks for Windows; run it on Linux, or \
                remove the annotations pyramid.dev/subscriptions and pyramid.dev/append";
    let os = |name| pod(&asking(), &json!({ "os": { "name": name } }));
    let node = |name| pod(&asking(), &json!({ "nodeSelector": { "kubernetes.io/os": name } }));
    assert_eq!(refused(&os("windows")), text);
    assert_eq!(refused(&node("windows")), text);
    assert!(is_injected(&os("linux")));
    assert!(is_injected(&node("linux")));
}

#[test]
fn a_port_of_the_pusher() {
    let with = |list: &str, port: u32, protocol: &str| {
        let ports =
            json!([{ "containerPort": 80 }, { "containerPort": port, "protocol": protocol }]);
        pod(&asking(), &json!({ list: [{ "name": "app", "ports": ports }] }))
    };
    for list in ["containers", "initContainers"] {
        for port in [7410, 7411] {
            let text = format!(
                "container \"app\" has port {port}, which is the pusher's; give the container \
                 another port"
            );
            assert_eq!(refused(&with(list, port, "TCP")), text);
            assert!(is_injected(&with(list, port, "UDP")));
        }
        for port in [7409, 7412] {
            assert!(is_injected(&with(list, port, "TCP")));
        }
    }
    let without_protocol = json!([{ "name": "app", "ports": [{ "containerPort": 7410 }] }]);
    assert!(inject_shop(&pod(&asking(), &json!({ "containers": without_protocol }))).is_err());
}

#[test]
fn the_name_of_the_pusher() {
    let text =
        "container \"pyramid-pusher\" was not injected by the operator; give it another name";
    for list in ["containers", "initContainers"] {
        let named = |name| pod(&asking(), &json!({ list: [{ "name": name }] }));
        assert_eq!(refused(&named("pyramid-pusher")), text);
        assert!(is_injected(&named("pyramid-pushers")));
    }
    // The annotation alone does not make an application's container ours.
    let mut claimed = pod(&asking(), &json!({ "containers": [{ "name": "pyramid-pusher" }] }));
    claimed["metadata"]["annotations"]["pyramid.dev/injected-by"] = json!("me");
    assert_eq!(refused(&claimed), text);
}

#[test]
fn the_name_of_a_volume() {
    let names = ["pyramid-bootstrap", "pyramid-token", "pyramid-identity", "pyramid-no-token"];
    let named =
        |name: &str| pod(&asking(), &json!({ "volumes": [{ "name": name, "emptyDir": {} }] }));
    for name in names {
        let text = format!("volume \"{name}\" is one that the operator adds; give it another name");
        assert_eq!(refused(&named(name)), text);
    }
    assert!(is_injected(&named("pyramid-data")));
    // The four are all.
    let before = pod(&asking(), &json!({}));
    assert_eq!(self::names(&injected(&before)["spec"]["volumes"]), names);
}

#[test]
fn a_mount_of_a_volume_of_the_pusher() {
    let names = ["pyramid-bootstrap", "pyramid-token", "pyramid-identity", "pyramid-no-token"];
    let with = |list: &str, name: &str| {
        let mounts = json!([{ "name": name, "mountPath": "/x" }]);
        pod(&asking(), &json!({ list: [{ "name": "app", "volumeMounts": mounts }] }))
    };
    for list in ["containers", "initContainers"] {
        for name in names {
            let text = format!(
                "container \"app\" mounts volume \"{name}\", which is for the pusher alone; \
                 remove the mount"
            );
            assert_eq!(refused(&with(list, name)), text);
        }
        assert!(is_injected(&with(list, "pyramid-data")));
    }
    // The same of a pod that has its pusher already.
    let mut present = injected(&with("containers", "pyramid-data"));
    assert_eq!(inject_shop(&present).unwrap().outcome, Outcome::Present);
    present["spec"]["containers"][0]["volumeMounts"][0]["name"] = json!("pyramid-identity");
    assert!(refused(&present).contains("\"pyramid-identity\""));
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table of annotations and what is said of them")]
fn annotations() {
    let with = |name: &str, value: &str| {
        let mut annotations = asking();
        annotations[name] = json!(value);
        pod(&annotations, &json!({}))
    };
    let many: Vec<String> = (0..65).map(|n| format!("a{n}")).collect();
    let cases = [
        (
            "pyramid.dev/subscriptions",
            "Orders".to_owned(),
            "annotation pyramid.dev/subscriptions has the name \"Orders\", which has characters \
             other than a-z, 0-9, \"-\" and \".\"; give names of Subscriptions in the pod's \
             namespace, separated by commas",
        ),
        (
            "pyramid.dev/subscriptions",
            "a,".to_owned(),
            "annotation pyramid.dev/subscriptions has a comma with no name before or behind it; \
             remove the comma, or give names of Subscriptions in the pod's namespace, separated by \
             commas",
        ),
        (
            "pyramid.dev/subscriptions",
            "a,b,a".to_owned(),
            "annotation pyramid.dev/subscriptions is \"a\"; name it once",
        ),
        (
            "pyramid.dev/subscriptions",
            many[..17].join(","),
            "annotation pyramid.dev/subscriptions names 17 Subscriptions and a pod may have 16; \
             join some of them: one Subscription may have several streams",
        ),
        (
            "pyramid.dev/subscriptions",
            String::new(),
            "pyramid.dev/subscriptions and pyramid.dev/append name nothing; name a Subscription \
             or a Stream, or remove the annotations",
        ),
        (
            "pyramid.dev/append",
            "*,a".to_owned(),
            "annotation pyramid.dev/append has the name \"*\", which has characters other than \
             a-z, 0-9, \"-\" and \".\"; give names of Streams, as name or namespace/name, \
             separated by commas, or only \"*\"",
        ),
        (
            "pyramid.dev/append",
            many.join(","),
            "annotation pyramid.dev/append names 65 Streams and may name 64; give \"*\" for all \
             that the pod's service account may append to",
        ),
        (
            "pyramid.dev/inject",
            "no".to_owned(),
            "annotation pyramid.dev/inject is \"no\"; give \"false\" to opt out, or remove it",
        ),
        (
            "pyramid.dev/app-port",
            "http".to_owned(),
            "annotation pyramid.dev/app-port is \"http\"; give the port of the application, a \
             number from 1 to 65535",
        ),
        (
            "pyramid.dev/app-port",
            "7410".to_owned(),
            "annotation pyramid.dev/app-port is \"7410\"; that is a port of the pusher, give the \
             application another one",
        ),
        (
            "pyramid.dev/readiness",
            "Yes\n".to_owned(),
            "annotation pyramid.dev/readiness is \"Yes\"; give Local, Connected or CaughtUp",
        ),
        (
            "pyramid.dev/pusher-cpu-limit",
            "a\"b".to_owned(),
            "annotation pyramid.dev/pusher-cpu-limit is \"a\\\"b\"; give an amount of CPU such as \
             100m or 0.5",
        ),
        (
            "pyramid.dev/pusher-memory-limit",
            "128m".to_owned(),
            "annotation pyramid.dev/pusher-memory-limit is \"128m\"; give an amount of memory in \
             whole bytes such as 128Mi",
        ),
        (
            "pyramid.dev/pusher-memory-request",
            "1Gi".to_owned(),
            "the pusher's memory request 1Gi is above its limit 128Mi; raise \
             pyramid.dev/pusher-memory-limit or lower pyramid.dev/pusher-memory-request",
        ),
    ];
    for (name, value, text) in cases {
        assert_eq!(refused(&with(name, &value)), text);
    }
    assert!(is_injected(&with("pyramid.dev/append", "a")));
}

#[test]
fn what_is_no_pod() {
    let metadata = json!({ "annotations": asking() });
    let cases = [
        (json!(null), "\"\" of the pod is not an object; give a Pod of v1"),
        (json!({}), "\"spec\" of the pod is not an object; give a Pod of v1"),
        (
            json!({ "metadata": metadata, "spec": { "containers": {} } }),
            "\"spec.containers\" of the pod is not a list; give a Pod of v1",
        ),
        (
            json!({ "metadata": metadata, "spec": { "initContainers": [1] } }),
            "\"spec.initContainers[0]\" of the pod is not an object; give a Pod of v1",
        ),
        (
            json!({ "metadata": { "annotations": { "a": 1 } }, "spec": {} }),
            "\"metadata.annotations[\\\"a\\\"]\" of the pod is not a text; give a Pod of v1",
        ),
    ];
    for (pod, text) in cases {
        assert_eq!(refused(&pod), text);
    }
    assert!(is_injected(&json!({ "metadata": metadata, "spec": { "containers": [] } })));
}

fn with_resources(amounts: &[(&str, &str)]) -> Value {
    let mut annotations = json!({ "pyramid.dev/subscriptions": "orders-projector" });
    for (name, amount) in amounts {
        annotations[format!("pyramid.dev/pusher-{name}")] = json!(amount);
    }
    pod(&annotations, &json!({}))
}

fn resources(amounts: &[(&str, &str)]) -> Value {
    injected(&with_resources(amounts))["spec"]["initContainers"][0]["resources"].clone()
}

#[test]
fn annotations_win_over_the_chart() {
    let cpu = "20m";
    let cases = [
        (
            &[][..],
            json!({
                "requests": { "cpu": cpu, "memory": "32Mi" },
                "limits": { "memory": "128Mi" },
            }),
        ),
        (
            &[("cpu-request", "1")],
            json!({
                "requests": { "cpu": "1", "memory": "32Mi" },
                "limits": { "memory": "128Mi" },
            }),
        ),
        (
            &[("cpu-limit", "500m")],
            json!({
                "requests": { "cpu": "500m", "memory": "32Mi" },
                "limits": { "cpu": "500m", "memory": "128Mi" },
            }),
        ),
        (
            &[("cpu-request", "50m"), ("cpu-limit", "500m")],
            json!({
                "requests": { "cpu": "50m", "memory": "32Mi" },
                "limits": { "cpu": "500m", "memory": "128Mi" },
            }),
        ),
        (
            &[("memory-request", "128Mi")],
            json!({
                "requests": { "cpu": cpu, "memory": "128Mi" },
                "limits": { "memory": "128Mi" },
            }),
        ),
        (
            &[("cpu-limit", "1"), ("memory-limit", "1Gi")],
            json!({
                "requests": { "cpu": "1", "memory": "1Gi" },
                "limits": { "cpu": "1", "memory": "1Gi" },
            }),
        ),
    ];
    for (amounts, expected) in cases {
        assert_eq!(resources(amounts), expected, "{amounts:?}");
    }
}

#[test]
fn a_request_above_the_limit_is_refused() {
    let refused = inject_shop(&with_resources(&[("memory-request", "129Mi")])).unwrap_err();
    let expected = Refusal::RequestAboveLimit {
        resource: "memory",
        request: "129Mi".to_owned(),
        limit: "128Mi".to_owned(),
    };
    assert_eq!(refused, expected);
    assert!(inject_shop(&with_resources(&[("memory-request", "128Mi")])).is_ok());
    let cpu = |limit| inject_shop(&with_resources(&[("cpu-request", "1"), ("cpu-limit", limit)]));
    assert!(cpu("999m").is_err());
    assert!(cpu("1000m").is_ok());
}

#[test]
fn a_chart_without_resources_leaves_them_to_the_annotations() {
    let mut pusher = pusher();
    pusher.resources = ResourceRequirements::default();
    let template = Template::new("0.1.0", pusher);
    for (amounts, expected) in [
        (&[][..], json!({})),
        (&[("cpu-limit", "1")], json!({ "requests": { "cpu": "1" }, "limits": { "cpu": "1" } })),
    ] {
        let mut pod = with_resources(amounts);
        let patch = patch_of(inject(&pod, "shop", &Shop, &template).unwrap());
        json_patch::patch(&mut pod, &patch).unwrap();
        assert_eq!(pod["spec"]["initContainers"][0]["resources"], expected);
    }
}
