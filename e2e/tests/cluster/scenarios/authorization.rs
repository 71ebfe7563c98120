//! Tests access control from inside Pods with and without permissions.

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;
use serde_json::{Value, json};

use super::certificates::POD_CERT_LIFETIME_SECONDS;
use super::metrics::PodMetrics;
use super::shop::{Shop, TIMEOUT_FLAG, example};

/// A lag that shows that delivery has stopped: three seconds of the producer's output.
const STALLED_LAG: u64 = 30;
/// The audience of the issuer's tokens.
const ISSUER_AUDIENCE: &str = "pyramid-issuer";

/// A Pod that runs only the probe and has a token for the issuer.
#[derive(Clone, Copy)]
pub(crate) struct ProbePod<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) namespace: &'a str,
    pub(crate) pod: &'a str,
}

impl ProbePod<'_> {
    /// Creates the Pod and a service account of the same name. The Pod also gets a pusher, like any
    /// other Pod in the namespace could.
    pub(crate) async fn create(self) -> anyhow::Result<Self> {
        let Self {
            cluster,
            namespace,
            pod,
        } = self;
        cluster
            .apply(&format!(
                "apiVersion: v1\n\
                 kind: ServiceAccount\n\
                 metadata: {{name: {pod}, namespace: {namespace}}}\n\
                 ---\n\
                 {}",
                pod_yaml(namespace, pod)
            ))
            .await?;
        Ok(self)
    }

    pub(crate) async fn wait_ready(self) -> anyhow::Result<Self> {
        let namespace = self.namespace;
        let pod = format!("pod/{}", self.pod);
        let wait = ["wait", TIMEOUT_FLAG, "--for=condition=Ready"];
        self.cluster
            .kubectl(&[&wait[..], &["-n", namespace, &pod]].concat())
            .await?;
        Ok(self)
    }

    /// Runs the probe and parses its output.
    pub(crate) async fn probe(
        self,
        arguments: &[&str],
        input: Option<&str>,
    ) -> anyhow::Result<Value> {
        let exec = [
            "exec",
            "--stdin",
            "--container=probe",
            "-n",
            self.namespace,
            self.pod,
        ];
        let exec = [&exec[..], &["--", "/pyramid-probe"], arguments].concat();
        let result = self
            .cluster
            .try_kubectl(&exec, Some(input.unwrap_or_default()))
            .await?;
        ensure!(result.success, "{arguments:?}: {result:?}");
        serde_json::from_str(&result.stdout).with_context(|| result.stdout)
    }

    /// Exchanges the Pod's own token for a certificate and returns the certificate's fields.
    async fn get_certificate(self) -> anyhow::Result<Value> {
        self.probe(
            &["issue", "--token=/token/token", "--into=/identity/own"],
            None,
        )
        .await
    }

    /// Calls the Writer with that certificate.
    async fn call(self, call: &str, name: &str) -> anyhow::Result<Value> {
        self.probe(&[call, "--identity-dir=/identity/own", name], None)
            .await
    }

    /// Presents a token to the issuer.
    async fn present_token(self, token: &str, more: &[&str]) -> anyhow::Result<Value> {
        self.probe(&[&["issue", "--token=-"], more].concat(), Some(token))
            .await
    }

    /// Creates a token for a service account in the Pod's namespace.
    async fn token(self, account: &str, audience: &str, more: &[&str]) -> anyhow::Result<String> {
        let create = [
            "create",
            "token",
            account,
            "-n",
            self.namespace,
            "--audience",
            audience,
        ];
        self.cluster.kubectl(&[&create[..], more].concat()).await
    }

    /// Creates a token that is bound to the named Pod, like a projected token.
    async fn bound_token(self, pod: &str) -> anyhow::Result<String> {
        let bound = ["--bound-object-kind=Pod", "--bound-object-name", pod];
        self.token(pod, ISSUER_AUDIENCE, &bound).await
    }
}

fn pod_yaml(namespace: &str, pod: &str) -> String {
    format!(
        r#"apiVersion: v1
kind: Pod
metadata:
  name: {pod}
  namespace: {namespace}
  labels: {{app: {pod}}}
  annotations: {{pyramid.dev/append: "*"}}
spec:
  serviceAccountName: {pod}
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 1
  securityContext: {{runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532}}
  containers:
    - name: probe
      image: localhost/pyramid-probe:0.1.0
      args: [wait]
      volumeMounts:
        - {{name: known, mountPath: /bootstrap}}
        - {{name: own-token, mountPath: /token}}
        - {{name: own-identity, mountPath: /identity}}
  volumes:
    - name: known
      configMap: {{name: known}}
    - name: own-token
      projected:
        sources:
          - serviceAccountToken: {{audience: {ISSUER_AUDIENCE}, path: token}}
    - name: own-identity
      emptyDir: {{medium: Memory}}
"#
    )
}

/// Creates a namespace whose Stream and Subscription only the account `till` may use.
async fn restricted_shop<'a>(
    cluster: &'a Cluster,
    namespace: &'static str,
) -> anyhow::Result<Shop<'a>> {
    let shop = Shop::new(cluster, namespace).await?;
    let permissions =
        "spec:\n  appenders: [{serviceAccount: till}]\n  readers: [{serviceAccount: till}]\n";
    shop.apply(&format!("{}{permissions}", example("stream")?))
        .await?;
    shop.apply(&format!(
        "{}  serviceAccounts: [till]\n",
        example("subscription")?
    ))
    .await?;
    shop.wait_subscribed().await?;
    copy_bootstrap(cluster, namespace, namespace).await?;
    Ok(shop)
}

/// Copies the bootstrap ConfigMap of one namespace to another. The addresses are not secret.
pub(crate) async fn copy_bootstrap(cluster: &Cluster, from: &str, to: &str) -> anyhow::Result<()> {
    let get = ["get", "configmap", "pyramid-bootstrap", "-n", from];
    let written = async || Ok(cluster.kubectl(&get).await.is_ok());
    cluster
        .wait_for("the bootstrap ConfigMap exists", DEADLINE, written)
        .await?;
    let known = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "known", "namespace": to},
        "data": cluster.kubectl_json(&get).await?["data"],
    });
    cluster.apply(&known.to_string()).await?;
    Ok(())
}

fn reason(response: &Value) -> &str {
    response["refused"]["reason"].as_str().unwrap_or_default()
}

/// Counts the appends, reads and attaches that the Writer has refused with `NOT_FOUND`.
async fn count_refused_calls(cluster: &Cluster) -> anyhow::Result<Vec<u64>> {
    let mut counts = Vec::new();
    for method in ["method=\"Append\"", "method=\"Read\"", "method=\"Attach\""] {
        let labels = [method, "reason=\"NOT_FOUND\""];
        let writer = PodMetrics::for_default_writer(cluster);
        counts.push(writer.sum("pyramid_writer_refusals_total", &labels).await?);
    }
    Ok(counts)
}

/// Compares an authorized Pod with one that has another service account, and with one that has the
/// same account name in another namespace.
pub(crate) async fn unauthorized_pods_cannot_append_read_or_attach(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    const SECOND_NAMESPACE: &str = "intruders-next";
    let shop = restricted_shop(cluster, "intruders").await?;
    let next = Shop::new(cluster, SECOND_NAMESPACE).await?;
    copy_bootstrap(cluster, shop.namespace, SECOND_NAMESPACE).await?;
    let till = ProbePod {
        cluster,
        namespace: shop.namespace,
        pod: "till",
    }
    .create()
    .await?;
    let thief = ProbePod {
        pod: "thief",
        ..till
    }
    .create()
    .await?;
    let stranger = ProbePod {
        namespace: SECOND_NAMESPACE,
        ..till
    }
    .create()
    .await?;
    let before = count_refused_calls(cluster).await?;
    let calls = [
        ("append", "intruders/orders"),
        ("read", "intruders/orders"),
        ("attach", "intruders/orders-projector"),
    ];
    // Certificates expire within minutes, so each is requested just before it is used.
    let identify = async |probe_pod: ProbePod<'_>| {
        let granted = probe_pod.wait_ready().await?.get_certificate().await?;
        let identity = format!("/ns/{}/sa/{}", probe_pod.namespace, probe_pod.pod);
        let uri = granted["done"]["uris"][0].as_str().unwrap_or_default();
        ensure!(uri.ends_with(&identity), "{granted}");
        anyhow::Ok(())
    };
    identify(till).await?;
    let appended = till.call(calls[0].0, calls[0].1).await?;
    // On a reused cluster, the stream still has the records of earlier runs.
    let offset = appended["done"]["offset"]
        .as_u64()
        .with_context(|| appended.to_string())?;
    let records = offset + 1;
    let allowed = [
        till.call(calls[1].0, calls[1].1).await?,
        till.call(calls[2].0, calls[2].1).await?,
    ];
    let expected = [
        json!({"done": {"records": records}}),
        json!({"done": {"streams": ["intruders/orders"]}}),
    ];
    ensure!(allowed == expected, "{allowed:?}");
    for probe_pod in [thief, stranger] {
        identify(probe_pod).await?;
        for (call, name) in calls {
            let response = probe_pod.call(call, name).await?;
            ensure!(
                reason(&response) == "NOT_FOUND",
                "{call} by {}: {response}",
                probe_pod.namespace
            );
        }
    }
    let after = count_refused_calls(cluster).await?;
    let increased = before
        .iter()
        .zip(&after)
        .all(|(before, after)| after - before >= 2);
    ensure!(
        increased,
        "expected two refusals per call: {before:?}, then {after:?}"
    );
    // The unauthorized appends must not have been written.
    ensure!(
        shop.next_offset().await? == records,
        "{} records",
        shop.next_offset().await?
    );
    next.delete().await?;
    shop.delete().await
}

/// The issuer's denial reasons and their minimum counts in
/// [`issuer_trusts_only_valid_tokens`]. A deleted Pod is detected by either the
/// API server or the operator, so that case has two possible reasons.
const DENIALS: [(&[&str], u64); 4] = [
    (&[r#"reason="audience""#], 1),
    (&[r#"reason="not_authorized""#], 1),
    (&[r#"reason="bad_token""#], 2),
    (&[r#"reason="pod_gone""#, r#"reason="invalidated""#], 1),
];

/// Counts the certificate requests that all operators have denied, for each entry of [`DENIALS`].
async fn count_denials(cluster: &Cluster) -> anyhow::Result<Vec<u64>> {
    let mut counts = Vec::new();
    for (reasons, _) in DENIALS {
        let mut count = 0;
        for reason in reasons {
            let labels = [r#"result="denied""#, reason];
            let requests = "pyramid_operator_issuer_requests_total";
            count += PodMetrics::sum_over_operators(cluster, requests, &labels).await?;
        }
        counts.push(count);
    }
    Ok(counts)
}

/// Invalid tokens get no certificate, and the content of a signing request is ignored.
pub(crate) async fn issuer_trusts_only_valid_tokens(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = restricted_shop(cluster, "issuing").await?;
    shop.kubectl(&["create", "serviceaccount", "nobody"])
        .await?;
    let till = ProbePod {
        cluster,
        namespace: shop.namespace,
        pod: "till",
    }
    .create()
    .await?;
    let thief = ProbePod {
        pod: "thief",
        ..till
    }
    .create()
    .await?;
    let gone = ProbePod {
        pod: "gone",
        ..till
    }
    .create()
    .await?;
    for pod in [till, thief, gone] {
        pod.wait_ready().await?;
    }
    let before = count_denials(cluster).await?;

    let good = till.token("till", ISSUER_AUDIENCE, &[]).await?;
    let granted = till.present_token(&good, &[]).await?;
    ensure!(granted["done"]["lifetime_seconds"] == 3600, "{granted}");
    let elsewhere = till
        .token("till", "https://kubernetes.default.svc", &[])
        .await?;
    let unnamed = till.token("nobody", ISSUER_AUDIENCE, &[]).await?;
    let cut = good
        .trim()
        .rsplit_once('.')
        .context("the token has no signature")?
        .0;
    for (token, text) in [
        (elsewhere.as_str(), "it is for another audience"),
        (
            &unnamed,
            "no Stream or Subscription grants access to service account issuing/nobody",
        ),
        (&format!("{cut}.AAAA"), "invalid token"),
        ("no token", "invalid token"),
    ] {
        let response = till.present_token(token, &[]).await?;
        let message = response["refused"]["message"].as_str().unwrap_or_default();
        ensure!(
            reason(&response) == "DENIED" && message.contains(text),
            "{text:?}: {response}"
        );
    }

    // A request for another identity, a DNS name or a CA yields only the token's own identity.
    let bound = till.bound_token("thief").await?;
    let trust_domain = granted["done"]["uris"][0].as_str().unwrap_or_default();
    let trust_domain = trust_domain.split("/ns/").next().unwrap_or_default();
    let uid = shop
        .kubectl(&[
            "get",
            "namespace",
            "issuing",
            "-o",
            "jsonpath={.metadata.uid}",
        ])
        .await?;
    let own = json!({"done": {
        "uris": [format!("{trust_domain}/ns/issuing/sa/thief")],
        "other_names": [format!("DNSName({uid}.namespace-uid.invalid)")],
        "subject": "",
        "is_authority": false,
        "for_servers": false,
        "for_clients": true,
        "lifetime_seconds": POD_CERT_LIFETIME_SECONDS,
    }});
    let other_identity = format!("--uri={trust_domain}/ns/issuing/sa/till");
    let host = "--dns=pyramid-operator.pyramid-system.svc";
    for more in [&[][..], &[&other_identity, host], &["--authority"]] {
        let response = thief.present_token(&bound, more).await?;
        ensure!(response == own, "{more:?}: {response}");
    }

    let of_gone = till.bound_token("gone").await?;
    let granted = till.present_token(&of_gone, &[]).await?;
    ensure!(
        granted["done"]["lifetime_seconds"] == POD_CERT_LIFETIME_SECONDS,
        "{granted}"
    );
    shop.kubectl(&["delete", "pod", "gone", "--grace-period=0", "--force"])
        .await?;
    let response = till.present_token(&of_gone, &[]).await?;
    ensure!(reason(&response) == "DENIED", "{response}");

    let after = count_denials(cluster).await?;
    let mut counts = before.iter().zip(&after).zip(DENIALS);
    let increased = counts.all(|((before, after), (_, times))| after - before >= times);
    ensure!(
        increased,
        "denied for {DENIALS:?}: {before:?}, then {after:?}"
    );
    shop.delete().await
}

/// Pushes stop when the Subscription is deleted or drops the account, and appends stop within an
/// open session when the Stream drops it. Both resume in the same Pods when access is restored.
pub(crate) async fn revoked_access_stops_traffic_until_restored(
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let shop = Shop::open(cluster, "revoked").await?;
    let pods = async || {
        let both = "app in (orders-projector,orders-producer)";
        let columns = "jsonpath={.items[*].metadata.uid} \
                       {.items[*].status.containerStatuses[*].restartCount} \
                       {.items[*].status.initContainerStatuses[*].restartCount}";
        shop.kubectl(&["get", "pods", "--selector", both, "-o", columns])
            .await
    };
    let before = pods().await?;
    let is_lagging = async || Ok(shop.next_offset().await? >= shop.orders().await? + STALLED_LAG);
    let has_caught_up =
        async || Ok(shop.next_offset().await? < shop.orders().await? + STALLED_LAG / 2);

    shop.kubectl(&["delete", "subscriptions.pyramid.dev", "orders-projector"])
        .await?;
    cluster
        .wait_for("pushes stop without the Subscription", DEADLINE, is_lagging)
        .await?;
    shop.apply_examples(&["subscription"]).await?;
    cluster
        .wait_for(
            "pushes resume with the Subscription",
            DEADLINE,
            has_caught_up,
        )
        .await?;

    let subscription = "subscriptions.pyramid.dev/orders-projector";
    shop.patch_spec(subscription, json!({"serviceAccounts": ["unused"]}))
        .await?;
    cluster
        .wait_for("pushes stop without permission", DEADLINE, is_lagging)
        .await?;
    shop.patch_spec(subscription, json!({"serviceAccounts": null}))
        .await?;
    cluster
        .wait_for("pushes resume with permission", DEADLINE, has_caught_up)
        .await?;

    let stream = "streams.pyramid.dev/orders";
    shop.patch_spec(stream, json!({"readers": []})).await?;
    shop.wait_condition(
        subscription,
        "Delivering",
        "False/RefNotPermitted",
        "Keep the entries of that Stream's spec.readers",
    )
    .await?;
    shop.wait_condition(
        subscription,
        "Ready",
        "True/Ready",
        "see the condition ResolvedRefs",
    )
    .await?;
    cluster
        .wait_for("pushes stop without readers", DEADLINE, is_lagging)
        .await?;
    shop.patch_spec(stream, json!({"readers": null})).await?;
    cluster
        .wait_for("pushes resume with readers", DEADLINE, has_caught_up)
        .await?;

    let refusals = count_refused_appends(&shop).await?;
    ensure!(refusals == 0, "{refusals} appends were refused before");
    shop.patch_spec(stream, json!({"appenders": [{"serviceAccount": "unused"}]}))
        .await?;
    let refused = async |times| Ok(count_refused_appends(&shop).await? >= times);
    cluster
        .wait_for("appends are refused", DEADLINE, async || refused(1).await)
        .await?;
    let appended = shop.next_offset().await?;
    cluster
        .wait_for("the producer retries", DEADLINE, async || refused(3).await)
        .await?;
    let more = shop.next_offset().await? - appended;
    ensure!(more == 0, "{more} records were appended without permission");
    shop.patch_spec(stream, json!({"appenders": null})).await?;
    let has_resumed = async || Ok(shop.next_offset().await? >= appended + STALLED_LAG);
    cluster
        .wait_for("appends resume with permission", DEADLINE, has_resumed)
        .await?;
    ensure!(
        pods().await? == before,
        "restarted: {before:?}, then {:?}",
        pods().await?
    );
    shop.finish_and_delete().await
}

/// Counts the permission errors in the producer's log.
async fn count_refused_appends(shop: &Shop<'_>) -> anyhow::Result<usize> {
    let logs = [
        "logs",
        "deployment/orders-producer",
        "--container",
        "producer",
    ];
    let message = shop.kubectl(&logs).await?;
    Ok(message
        .lines()
        .filter(|line| line.contains("lacks the append permission"))
        .count())
}
