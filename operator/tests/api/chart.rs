//! Renders the chart with helm and checks the effect of values that a test cluster cannot show,
//! such as those for `OpenShift` and EKS.

use std::process::Command;

use pyramid_crds::writer::WriterSpec;
use pyramid_operator::settings::{PkiSettings, Settings, TimingSettings};
use serde_json::{Value, json};

const HELM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../.tools/helm");
const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../helm/pyramid");

/// The result of an installation as a dry run.
struct Release {
    objects: Vec<Value>,
    notes: String,
}

impl Release {
    fn with(values: &Value) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("values.json");
        std::fs::write(&file, values.to_string()).unwrap();
        let output = Command::new(HELM)
            .args([
                "install",
                "pyramid",
                CHART,
                "--namespace=pyramid-system",
                "--dry-run=client",
            ])
            .arg(format!("--values={CHART}/ci/minimal.yaml"))
            .args(["--output=json", "--values"])
            .arg(file)
            .output()
            .expect("helm is missing; install it with `make api-tools`");
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        let release: Value = serde_json::from_slice(&output.stdout).unwrap();
        let documents = release["manifest"].as_str().unwrap().split("\n---\n");
        Self {
            objects: documents
                .map(|text| serde_saphyr::from_str(text).unwrap())
                .collect(),
            notes: release["info"]["notes"].as_str().unwrap().to_owned(),
        }
    }

    fn object(&self, kind: &str, name: &str) -> &Value {
        let is_wanted = |it: &&Value| it["kind"] == kind && it["metadata"]["name"] == name;
        self.objects
            .iter()
            .find(is_wanted)
            .unwrap_or_else(|| panic!("no {kind} {name}"))
    }

    fn operator_pod(&self) -> &Value {
        &self.object("Deployment", "pyramid-operator")["spec"]["template"]
    }

    fn settings(&self) -> Settings {
        let text = &self.object("ConfigMap", "pyramid-operator")["data"]["settings.yaml"];
        serde_saphyr::from_str(text.as_str().unwrap()).unwrap()
    }

    /// Returns the verbs that a `ClusterRole` allows on a resource.
    fn verbs(&self, role: &str, resource: &str) -> Vec<&str> {
        let rules = list(&self.object("ClusterRole", role)["rules"]).iter();
        let rules = rules.filter(|rule| list(&rule["resources"]).contains(&json!(resource)));
        rules
            .flat_map(|rule| list(&rule["verbs"]))
            .filter_map(Value::as_str)
            .collect()
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

#[test]
fn secrets_cannot_be_listed_or_deleted() {
    let release = Release::with(&json!({}));
    let verbs = release.verbs("pyramid-operator-writer-namespace", "secrets");
    assert_eq!(verbs, ["get", "create", "patch"]);
    assert_eq!(release.verbs("pyramid-operator", "secrets"), [""; 0]);
}

#[test]
fn broad_permissions_can_be_turned_off() {
    let values = json!({"injector": {"caBundle": "cm9vdAo="}});
    let release = Release::with(&values);
    for resource in ["pods", "mutatingwebhookconfigurations"] {
        assert_eq!(
            release.verbs("pyramid-operator", resource),
            ["get"],
            "{resource}"
        );
    }
    assert!(!release.settings().writes_webhook_bundle);
    let webhook = release.object("MutatingWebhookConfiguration", "pyramid-sidecar-injector");
    assert_eq!(
        webhook["webhooks"][0]["clientConfig"]["caBundle"],
        "cm9vdAo="
    );
}

#[test]
fn checksum_follows_the_images_and_matches_the_deployment() {
    let checksum = |values: Value| {
        let release = Release::with(&values);
        let checksum = release.settings().checksum.unwrap();
        assert_eq!(
            release.operator_pod()["metadata"]["annotations"]["checksum/settings"],
            checksum
        );
        checksum
    };
    let before = checksum(json!({}));
    let next = json!({"image": {"tag": "next"}});
    assert_ne!(checksum(json!({"writer": next})), before);
    assert_ne!(checksum(json!({"operator": next})), before);
    assert_eq!(checksum(json!({"operator": {"replicas": 3}})), before);
}

#[test]
fn openshift_gets_its_dns_port_and_no_fs_group() {
    let release = Release::with(&json!({"writer": {"podSecurityContext": {"fsGroup": null}}}));
    assert_eq!(release.settings().writer_security_context.fs_group, None);
    let egress = list(&release.object("NetworkPolicy", "pyramid-operator")["spec"]["egress"]);
    let dns = json!({"port": 5353, "protocol": "UDP"});
    assert!(
        egress
            .iter()
            .any(|rule| list(&rule["ports"]).contains(&dns)),
        "{egress:?}"
    );
}

#[test]
fn writer_security_context_must_be_restricted() {
    for setting in [
        "runAsUser=0",
        "appArmorProfile.type=Unconfined",
        "seLinuxOptions.type=spc_t",
    ] {
        let value = format!("--set=writer.podSecurityContext.{setting}");
        let output = Command::new(HELM)
            .args(["template", CHART, &value])
            .output()
            .unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            error.contains("/writer/podSecurityContext"),
            "{setting}: {error}"
        );
    }
}

#[test]
fn host_network_avoids_the_kubelet_port_and_keeps_dns() {
    let release = Release::with(&json!({"operator": {"hostNetwork": true}}));
    let pod = &release.operator_pod()["spec"];
    assert_eq!(pod["hostNetwork"], true);
    assert_eq!(pod["dnsPolicy"], "ClusterFirstWithHostNet");
    let operator = &pod["containers"][0];
    assert!(
        list(&operator["args"]).contains(&json!("--webhook-listen=[::]:10260")),
        "{operator}"
    );
    assert_eq!(
        operator["ports"][0],
        json!({"name": "webhook", "containerPort": 10260})
    );
}

#[test]
fn autoscaler_may_evict_the_operator() {
    let release = Release::with(&json!({}));
    let pod = release.operator_pod();
    let volumes = list(&pod["spec"]["volumes"]).iter();
    let local = volumes.filter(|volume| volume.get("emptyDir").is_some());
    let local: Vec<&str> = local.filter_map(|volume| volume["name"].as_str()).collect();
    let annotation = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";
    assert_eq!(pod["metadata"]["annotations"][annotation], local.join(","));
}

#[test]
fn webhook_port_can_be_limited_to_the_api_server() {
    let peers = json!([{"ipBlock": {"cidr": "10.0.0.0/24"}}]);
    let release = Release::with(&json!({"networkPolicy": {"webhookFrom": peers}}));
    let ingress = list(&release.object("NetworkPolicy", "pyramid-operator")["spec"]["ingress"]);
    let webhook = ingress
        .iter()
        .filter(|rule| rule["ports"][0]["port"] == 10250);
    assert_eq!(
        webhook.map(|rule| &rule["from"]).collect::<Vec<_>>(),
        [&peers]
    );
}

#[test]
fn api_server_ports_are_restricted_only_on_request() {
    for (values, port) in [
        (json!({}), json!({"protocol": "TCP"})),
        (
            json!({"apiServerPorts": [8443]}),
            json!({"port": 8443, "protocol": "TCP"}),
        ),
    ] {
        let release = Release::with(&json!({"networkPolicy": values}));
        for name in ["pyramid-operator", "pyramid-release-check"] {
            let egress = list(&release.object("NetworkPolicy", name)["spec"]["egress"]);
            assert_eq!(egress.last(), Some(&json!({"ports": [port]})), "{name}");
        }
    }
}

#[test]
fn intervals_reach_the_settings() {
    let release = Release::with(&json!({
        "operator": {"statusIntervalSeconds": 1},
        "writer": {"chunkURLLifetimeSeconds": 2, "featureLevelDelaySeconds": 0},
    }));
    let waits = release.settings().waits;
    let seconds = [
        waits.stats_seconds,
        waits.chunk_url_seconds,
        waits.feature_level_seconds,
    ];
    assert_eq!(seconds, [1, 2, 0]);
}

#[test]
fn labels_annotations_and_pod_settings_are_passed_on() {
    let variable = json!({"name": "TZ", "value": "UTC"});
    let release = Release::with(&json!({
        "commonLabels": {"team": "platform"},
        "pusher": {"extraEnv": [variable]},
        "operator": {
            "serviceAccount": {"annotations": {"note": "x"}},
            "extraEnv": [variable],
            "podSecurityContext": {"runAsUser": 1000},
        },
    }));
    for object in release.objects.iter().filter(|object| !object.is_null()) {
        assert_eq!(object["metadata"]["labels"]["team"], "platform", "{object}");
    }
    let account = release.object("ServiceAccount", "pyramid-operator");
    assert_eq!(account["metadata"]["annotations"], json!({"note": "x"}));
    let pod = &release.operator_pod()["spec"];
    assert_eq!(pod["securityContext"]["runAsUser"], 1000);
    assert_eq!(list(&pod["containers"][0]["env"]).last(), Some(&variable));
    assert_eq!(
        json!(release.settings().pusher.extra_env),
        json!([variable])
    );
}

#[test]
fn notes_warn_only_about_the_registry_localhost() {
    let warns = |values: Value| Release::with(&values).notes.contains("images preloaded");
    assert!(warns(json!({})));
    assert!(!warns(json!({"image": {"registry": "localhost:5000"}})));
}

#[test]
fn one_registry_and_pull_policy_apply_to_all_images() {
    let digest = format!("sha256:{}", "0".repeat(64));
    let release = Release::with(&json!({
        "image": {"registry": "example.com:5000/team", "pullPolicy": "Never"},
        "operator": {"image": {"tag": "1"}},
        "writer": {"image": {"digest": digest}},
        "pusher": {"image": {"tag": "2"}},
    }));
    let operator = &release.operator_pod()["spec"]["containers"][0];
    assert_eq!(
        operator["image"],
        "example.com:5000/team/pyramid-operator:1"
    );
    let settings = release.settings();
    assert_eq!(operator["imagePullPolicy"], "Never");
    assert_eq!(settings.writer_pull_policy, "Never");
    assert_eq!(settings.pusher.pull_policy, "Never");
    assert_eq!(
        settings.writer_image,
        format!("example.com:5000/team/pyramid-writer@{digest}")
    );
    assert_eq!(
        settings.pusher.image,
        "example.com:5000/team/pyramid-pusher:2"
    );
}

#[test]
fn common_tag_applies_to_images_without_their_own() {
    let values = json!({"image": {"tag": "1"}, "pusher": {"image": {"tag": "2"}}});
    let release = Release::with(&values);
    let operator = &release.operator_pod()["spec"]["containers"][0];
    assert_eq!(operator["image"], "localhost/pyramid-operator:1");
    let settings = release.settings();
    assert_eq!(settings.writer_image, "localhost/pyramid-writer:1");
    assert_eq!(settings.pusher.image, "localhost/pyramid-pusher:2");
}

#[test]
fn condition_of_a_parent_chart_is_accepted() {
    assert_eq!(
        Release::with(&json!({"enabled": true})).objects,
        Release::with(&json!({})).objects
    );
}

#[test]
fn defaults_match_the_crd_and_the_operator() {
    let release = Release::with(&json!({}));
    let settings = release.settings();
    assert_eq!(settings.pki, PkiSettings::default());
    assert_eq!(settings.waits, TimingSettings::default());

    let rendered = &release.object("Writer", "default")["spec"];
    // Only the chart's Writer is meant to serve other namespaces.
    let plain = json!({"objectStore": rendered["objectStore"], "allowedStreams": {"from": "All"}});
    let with_defaults = |spec: Value| serde_json::from_value::<WriterSpec>(spec).unwrap();
    assert_eq!(with_defaults(rendered.clone()), with_defaults(plain));
}

#[test]
fn default_writer_has_three_replicas() {
    let replicas = |spec: Value| {
        let release = Release::with(&json!({"defaultWriter": {"spec": spec}}));
        release.object("Writer", "default")["spec"]["replicas"].clone()
    };
    assert_eq!(replicas(json!({"objectStore": {"bucket": "abc"}})), 3);
    assert_eq!(
        replicas(json!({"objectStore": {"bucket": "abc"}, "replicas": 1})),
        1
    );
}

#[test]
fn default_writer_needs_a_bucket_unless_it_is_disabled() {
    let output = Command::new(HELM)
        .args(["template", CHART])
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        error.contains("set defaultWriter.spec.objectStore.bucket"),
        "{error}"
    );
    let release = Release::with(&json!({"defaultWriter": {"create": false}}));
    assert!(
        release
            .objects
            .iter()
            .all(|object| object["kind"] != "Writer")
    );
}

/// Argo CD renders the chart for each sync, and deletes a hook before it creates it again.
#[test]
fn rendering_is_repeatable_and_has_no_key_or_crd_hook() {
    let render = || {
        let values = format!("--values={CHART}/ci/minimal.yaml");
        let output = Command::new(HELM)
            .args(["template", CHART, "--is-upgrade", &values])
            .output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    let text = render();
    assert_eq!(text, render());
    let has = |kind: &str| text.contains(&format!("\nkind: {kind}\n"));
    assert_eq!(
        ["Writer", "Secret", "CustomResourceDefinition"].map(has),
        [true, false, false]
    );
}

#[test]
fn admin_port_is_limited_to_the_operator_where_possible() {
    let peers = |values: Value| {
        Release::with(&values)
            .settings()
            .writer_network_policy
            .map(|it| it.admin_from.len())
    };
    assert_eq!(peers(json!({})), Some(1));
    assert_eq!(peers(json!({"operator": {"hostNetwork": true}})), Some(0));
    assert_eq!(peers(json!({"networkPolicy": {"enabled": false}})), None);
}
