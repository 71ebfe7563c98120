//! Tests sidecar injection into unusual and malicious Pods.

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::{CommandOutput, DEADLINE};
use serde_json::{Value, json};

use super::shop::Shop;

const PUSHER_CONTAINER: &str = "pyramid-pusher";
const APPEND_ANNOTATION: &str = "pyramid.dev/append";
const SUBSCRIPTIONS_ANNOTATION: &str = "pyramid.dev/subscriptions";
/// A large number of annotations that still fits the API server's limit of 256 KiB.
const ANNOTATION_COUNT: usize = 10_000;
/// The maximum number of warnings about unknown annotations.
const WARNINGS_MAX: usize = 8;

/// Creates a Pod with a server-side dry run.
async fn dry_run(shop: &Shop<'_>, pod: &Value) -> anyhow::Result<CommandOutput> {
    let create = [
        "--namespace",
        shop.namespace,
        "create",
        "--dry-run=server",
        "-o",
        "json",
    ];
    let create = [&create[..], &["-f", "-"]].concat();
    shop.cluster
        .try_kubectl(&create, Some(&pod.to_string()))
        .await
}

/// Returns the Pod as the API server would store it.
async fn admit(shop: &Shop<'_>, pod: &Value) -> anyhow::Result<Value> {
    let result = dry_run(shop, pod).await?;
    ensure!(result.success, "{}", result.stderr);
    Ok(serde_json::from_str(&result.stdout)?)
}

async fn expect_rejection(shop: &Shop<'_>, pod: &Value, text: &str) -> anyhow::Result<()> {
    let result = dry_run(shop, pod).await?;
    ensure!(
        !result.success && result.stderr.contains(text),
        "{text:?}: {result:?}"
    );
    Ok(())
}

/// Returns a minimal Pod.
fn minimal_pod() -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "x", "annotations": {}},
        "spec": {
            "automountServiceAccountToken": false,
            "containers": [{"name": "x", "image": "x"}],
        },
    })
}

/// Returns a Pod that sets every field that injection reads, with shell, Helm and JSON patch syntax
/// in its values.
fn unusual_pod() -> Value {
    const HOSTILE_SYNTAX: &str = "'; rm -rf / #\n- {{ .Values }} $(HOME) ~0~1 \\ \" ]}";
    const HOSTILE_PATCH: &str = r#"[{"op":"remove","path":"/spec/containers"}]"#;
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": "odd",
            "labels": {"app": "odd", "example.com/a": "b"},
            "annotations": {"example.com/patch": HOSTILE_PATCH, "example.com/signs": HOSTILE_SYNTAX},
        },
        "spec": {
            "automountServiceAccountToken": false,
            "shareProcessNamespace": true,
            "hostPID": false,
            "terminationGracePeriodSeconds": 7,
            "initContainers": [
                {"name": "native", "image": "x", "restartPolicy": "Always", "args": [HOSTILE_SYNTAX]},
                {
                    "name": "early",
                    "image": "x",
                    "volumeMounts": [
                        {"name": "own", "mountPath": "/var/run/pyramid/identity"},
                        {"name": "own", "mountPath": "/etc/pyramid/bootstrap"},
                    ],
                },
            ],
            "containers": [
                {
                    "name": "app",
                    "image": "x",
                    "command": ["sh", "-c", HOSTILE_PATCH],
                    "env": [
                        {"name": "A/B~1-c.d", "value": HOSTILE_SYNTAX},
                        {"name": "PYRAMID_POD_NAME", "value": "$(A/B~1-c.d)"},
                    ],
                    "ports": [{"containerPort": 7410, "protocol": "UDP"}],
                    "securityContext": {"runAsUser": 0},
                },
                {"name": "second", "image": "x", "workingDir": HOSTILE_SYNTAX},
            ],
            "volumes": [{"name": "own", "emptyDir": {}}],
            "nodeSelector": {"example.com/a": "b"},
        },
    })
}

fn with_annotation(mut pod: Value, annotation: &str, value: &str) -> Value {
    pod["metadata"]["annotations"][annotation] = json!(value);
    pod
}

/// Removes the documented additions from an injected Pod and returns the pusher container. Fails if
/// the additions differ from the documentation.
fn strip_injection(pod: &mut Value, annotation: &str) -> anyhow::Result<Value> {
    let metadata = &mut pod["metadata"];
    ensure!(
        remove_key(&mut metadata["labels"], "pyramid.dev/injected")? == "true",
        "wrong label value"
    );
    remove_key(&mut metadata["annotations"], "pyramid.dev/injected-by")?;
    remove_key(&mut metadata["annotations"], annotation)?;
    let evictable = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";
    let volumes = remove_key(&mut metadata["annotations"], evictable)?;
    ensure!(volumes == "pyramid-identity,pyramid-no-token", "{volumes}");
    let spec = &mut pod["spec"];
    for container in spec["containers"].as_array_mut().into_iter().flatten() {
        let added = remove_elements(&mut container["env"], &["PYRAMID_PUSHER"])?;
        ensure!(added[0]["value"] == "http://127.0.0.1:7410", "{added:?}");
        if container["env"] == json!([]) {
            remove_key(container, "env")?;
        }
    }
    let volumes = [
        "pyramid-bootstrap",
        "pyramid-token",
        "pyramid-identity",
        "pyramid-no-token",
    ];
    remove_elements(&mut spec["volumes"], &volumes)?;
    let mut pushers = remove_elements(&mut spec["initContainers"], &[PUSHER_CONTAINER])?;
    pushers.pop().context("the Pod has no pusher")
}

fn remove_key(object: &mut Value, name: &str) -> anyhow::Result<Value> {
    let object = object
        .as_object_mut()
        .with_context(|| format!("no object to remove {name} from"))?;
    object
        .remove(name)
        .with_context(|| format!("{name} is missing"))
}

/// Removes exactly one element with each of these names.
fn remove_elements(list: &mut Value, names: &[&str]) -> anyhow::Result<Vec<Value>> {
    let all = list.as_array_mut().context("expected a list")?;
    let is_ours = |element: &Value| names.iter().any(|name| element["name"] == *name);
    let (ours, others): (Vec<_>, Vec<_>) = std::mem::take(all).into_iter().partition(is_ours);
    *all = others;
    ensure!(ours.len() == names.len(), "{names:?}: {ours:?}");
    Ok(ours)
}

/// Removes the fields that differ between any two Pods, and the derived status.
fn without_generated_fields(mut pod: Value) -> Value {
    for name in ["uid", "creationTimestamp", "resourceVersion"] {
        if let Some(metadata) = pod["metadata"].as_object_mut() {
            metadata.remove(name);
        }
    }
    if let Some(pod) = pod.as_object_mut() {
        pod.remove("status");
    }
    pod
}

/// Every Pod gets the same additions and is otherwise unchanged. A dry run creates nothing, and
/// injection is idempotent.
pub(crate) async fn injection_changes_nothing_else(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "odd-pods").await?;
    let mut many = unusual_pod();
    for number in 0..ANNOTATION_COUNT {
        many = with_annotation(many, &format!("pyramid.dev/n{number:05}"), "");
    }
    let expected = strip_injection(
        &mut admit(
            &shop,
            &with_annotation(unusual_pod(), APPEND_ANNOTATION, "orders"),
        )
        .await?,
        APPEND_ANNOTATION,
    )?;
    let mut host_namespaces = unusual_pod();
    host_namespaces["spec"]["hostPID"] = json!(true);
    remove_key(&mut host_namespaces["spec"], "shareProcessNamespace")?;
    host_namespaces["spec"]["hostIPC"] = json!(true);
    for pod in [unusual_pod(), host_namespaces, many.clone()] {
        let original = without_generated_fields(admit(&shop, &pod).await?);
        let injected = admit(&shop, &with_annotation(pod, APPEND_ANNOTATION, "orders")).await?;

        // Submit the injected Pod again.
        let again = without_generated_fields(injected.clone());
        ensure!(
            without_generated_fields(admit(&shop, &again).await?) == again,
            "{again:#}"
        );

        let mut rest = without_generated_fields(injected);
        let pusher = strip_injection(&mut rest, APPEND_ANNOTATION)?;
        ensure!(rest == original, "{rest:#} instead of {original:#}");
        ensure!(pusher == expected, "{pusher:#} instead of {expected:#}");
    }
    let warned = dry_run(&shop, &with_annotation(many, APPEND_ANNOTATION, "orders"))
        .await?
        .stderr;
    let warnings = warned.matches("is unknown and ignored").count();
    ensure!(warnings == WARNINGS_MAX, "{warned}");
    let pods = shop.kubectl(&["get", "pods", "-o", "name"]).await?;
    ensure!(pods.is_empty(), "a dry run created Pods: {pods}");
    shop.delete().await
}

/// Invalid, excessive and reserved names are rejected, while the closest valid Pod is accepted.
pub(crate) async fn invalid_and_reserved_names_are_rejected(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "odd-names").await?;
    let requesting = || with_annotation(minimal_pod(), SUBSCRIPTIONS_ANNOTATION, "orders");
    admit(&shop, &requesting()).await?;
    let invalid_name = "list of Subscriptions in the pod's namespace";
    for name in [
        "shop/orders",
        "../orders",
        "orders,$(reboot)",
        "orders\n- op: remove",
        "{{ .Values }}",
        "~1spec~1volumes",
        r#"orders"},{"name":"x"#,
        "Orders",
        "orders,",
    ] {
        expect_rejection(
            &shop,
            &with_annotation(minimal_pod(), SUBSCRIPTIONS_ANNOTATION, name),
            invalid_name,
        )
        .await?;
    }
    let list = |count| {
        (0..count)
            .map(|n| format!("s{n}"))
            .collect::<Vec<_>>()
            .join(",")
    };
    admit(
        &shop,
        &with_annotation(minimal_pod(), SUBSCRIPTIONS_ANNOTATION, &list(16)),
    )
    .await?;
    let too_many = with_annotation(minimal_pod(), SUBSCRIPTIONS_ANNOTATION, &list(17));
    expect_rejection(
        &shop,
        &too_many,
        "lists 17 Subscriptions, but the limit is 16",
    )
    .await?;

    let container = |place: &str, name: &str| {
        let mut pod = requesting();
        pod["spec"][place] = json!([{"name": name, "image": "x"}]);
        pod
    };
    for place in ["containers", "initContainers"] {
        admit(&shop, &container(place, "pyramid-pushed")).await?;
        expect_rejection(
            &shop,
            &container(place, PUSHER_CONTAINER),
            "was not injected by the operator",
        )
        .await?;
    }
    let volume = |name: &str| {
        let mut pod = requesting();
        pod["spec"]["volumes"] = json!([{"name": name, "emptyDir": {}}]);
        pod
    };
    admit(&shop, &volume("pyramid-identities")).await?;
    let taken = "volume \"pyramid-identity\" conflicts with an injected volume";
    expect_rejection(&shop, &volume("pyramid-identity"), taken).await?;

    // A container may mount the Pod's own volumes, but not the pusher's.
    let mounts = |place: &str, name: &str| {
        let mut pod = volume("pyramid-identities");
        let mount = json!({"name": name, "mountPath": "/var/run/pyramid/identity"});
        pod["spec"][place] = json!([{"name": "takes", "image": "x", "volumeMounts": [mount]}]);
        pod
    };
    for place in ["containers", "initContainers"] {
        admit(&shop, &mounts(place, "pyramid-identities")).await?;
        for name in ["pyramid-identity", "pyramid-token"] {
            let expected = format!("container \"takes\" mounts volume \"{name}\"");
            expect_rejection(&shop, &mounts(place, name), &expected).await?;
        }
    }

    // A Pod that claims to be injected keeps its own container and gets no volumes.
    let claims_injection = with_annotation(
        container("initContainers", PUSHER_CONTAINER),
        "pyramid.dev/injected-by",
        "me",
    );
    let result = dry_run(&shop, &claims_injection).await?;
    let expected = result.success
        && result
            .stderr
            .contains("the pod already has a pusher injected by me");
    ensure!(expected, "{result:?}");
    let admitted = serde_json::from_str::<Value>(&result.stdout)?;
    ensure!(admitted["spec"]["volumes"].is_null(), "{admitted:#}");
    shop.delete().await
}

/// Existing Pods get no pusher, nor do Pods in system namespaces or in those that opted out.
pub(crate) async fn only_new_pods_in_enabled_namespaces_are_injected(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "changed-pods").await?;
    let closed = Shop::new(cluster, "closed-to-pods").await?;
    closed
        .cluster
        .kubectl(&["label", "namespace", closed.namespace, DISABLED_LABEL])
        .await?;
    let requesting = with_annotation(minimal_pod(), APPEND_ANNOTATION, "orders");
    let kube_system = Shop {
        cluster,
        namespace: "kube-system",
    };
    let own = Shop::system(cluster);
    for (shop, count) in [(&shop, 1), (&closed, 0), (&kube_system, 0), (&own, 0)] {
        let what = format!("{count} pushers in a Pod of {}", shop.namespace);
        let as_expected = async || Ok(count_pushers(&admit(shop, &requesting).await?) == count);
        cluster.wait_for(&what, DEADLINE, as_expected).await?;
    }

    for (pod, annotation) in [
        ("plain", "app=x"),
        ("annotated", "pyramid.dev/append=orders"),
    ] {
        let annotation = format!("--annotations={annotation}");
        let image = [
            "--image=localhost/pyramid-probe:0.1.0",
            "--restart=Never",
            &annotation,
        ];
        let run = [&["run", pod][..], &image, &["--", "wait"]].concat();
        shop.kubectl(&run).await?;
    }
    shop.wait_ready(&["pod/plain", "pod/annotated"]).await?;
    shop.kubectl(&["annotate", "pod", "plain", "pyramid.dev/append=orders"])
        .await?;
    shop.kubectl(&["annotate", "pod", "annotated", "pyramid.dev/append-"])
        .await?;
    // An ephemeral debug container must not trigger injection either.
    let debug = [
        "debug",
        "annotated",
        "--image=localhost/pyramid-probe:0.1.0",
        "--container=late",
    ];
    shop.kubectl(
        &[
            &debug[..],
            &["--profile=general", "--", "/pyramid-probe", "wait"],
        ]
        .concat(),
    )
    .await?;
    let runs = "jsonpath={.status.ephemeralContainerStatuses[*].state.running.startedAt}";
    let late = async || {
        Ok(!shop
            .kubectl(&["get", "pod", "annotated", "-o", runs])
            .await?
            .is_empty())
    };
    cluster
        .wait_for("the debug container is running", DEADLINE, late)
        .await?;
    for (pod, count) in [("plain", 0), ("annotated", 1)] {
        let get = ["get", "pod", pod, "-n", shop.namespace];
        let pod = cluster.kubectl_json(&get).await?;
        ensure!(count_pushers(&pod) == count, "{pod:#}");
        let states = pod["status"]["initContainerStatuses"]
            .as_array()
            .into_iter()
            .flatten();
        let healthy = states.filter(|state| state["ready"] == true && state["restartCount"] == 0);
        ensure!(healthy.count() == count, "{pod:#}");
    }
    closed.delete().await?;
    shop.delete().await
}

/// If the webhook skips a namespace, the admission policy rejects exactly the Pods that would run
/// without the pusher they requested.
pub(crate) async fn policy_rejects_pods_that_the_webhook_skipped(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    const POLICY_MESSAGE: &str = "the pod requests a pusher but has none";
    let shop = Shop::new(cluster, "passed-over").await?;
    let next = Shop::new(cluster, "not-passed-over").await?;
    let requesting = with_annotation(minimal_pod(), APPEND_ANNOTATION, "orders");
    ensure!(
        count_pushers(&admit(&shop, &requesting).await?) == 1,
        "the namespace is already skipped"
    );
    let conditions = async |condition: Value| {
        let webhook = json!({"name": "inject.pyramid.dev", "matchConditions": [condition]});
        let patch = json!({"webhooks": [webhook]}).to_string();
        let configuration = ["mutatingwebhookconfigurations", "pyramid-sidecar-injector"];
        cluster
            .kubectl(&[&["patch"], &configuration[..], &["--patch", &patch]].concat())
            .await
    };
    // Match conditions are merged and deleted by name, so those of the chart stay in place.
    let but_one = "but-for-one-namespace";
    let expression = format!("request.namespace != '{}'", shop.namespace);
    let passed_over = async {
        conditions(json!({"name": but_one, "expression": expression})).await?;
        let denied = async || {
            expect_rejection(&shop, &requesting, POLICY_MESSAGE)
                .await
                .map(|()| true)
        };
        cluster
            .wait_for("the policy refuses the Pod", DEADLINE, denied)
            .await?;
        // Pods without annotations and Pods that opt out are still accepted.
        for pod in [
            minimal_pod(),
            with_annotation(requesting.clone(), "pyramid.dev/inject", "false"),
        ] {
            ensure!(
                count_pushers(&admit(&shop, &pod).await?) == 0,
                "{pod:#} gets a pusher"
            );
        }
        let elsewhere = admit(&next, &requesting).await?;
        ensure!(count_pushers(&elsewhere) == 1, "{elsewhere:#}");
        anyhow::Ok(())
    };
    let outcome = passed_over.await;
    conditions(json!({"name": but_one, "$patch": "delete"})).await?;
    outcome?;
    let is_admitted = async || Ok(count_pushers(&admit(&shop, &requesting).await?) == 1);
    cluster
        .wait_for("injection works again", DEADLINE, is_admitted)
        .await?;
    next.delete().await?;
    shop.delete().await
}

/// The label that disables injection in a namespace.
const DISABLED_LABEL: &str = "pyramid.dev/injection=disabled";

fn count_pushers(pod: &Value) -> usize {
    let containers = pod["spec"]["initContainers"]
        .as_array()
        .into_iter()
        .flatten();
    containers
        .filter(|container| container["name"] == PUSHER_CONTAINER)
        .count()
}
