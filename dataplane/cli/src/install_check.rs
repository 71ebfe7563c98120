//! `pyramid install-check`: what is missing or broken in a cluster, with the command that mends it.
//!
//! [`Look`]: one look at each part of an installation.
//!
//! What to do about a reason.

use std::collections::BTreeSet;

use anyhow::bail;
use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::Api;
use kube::api::{ApiResource, DynamicObject, ListParams, PostParams};
use pyramid_crds::condition::{find, reasons, types};
use pyramid_crds::{Subscription, Writer, trial, writer};
use pyramid_protocol::bootstrap::CONFIG_MAP;
use serde::Serialize;
use serde_json::Value;

use crate::cluster::connect::{NotNamed, try_issuer};
use crate::cluster::streams::{self, reason};
use crate::cluster::{self, Cluster, Known, Right, SYSTEM, install, is_unknown_kind, said, user};
use crate::output::{Format, Output, unless_closed};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid install-check
  pyramid install-check --output json | jq .mend

It looks from where you are: at the kinds, the operator, its webhook and its issuer, at Writers with
their volumes and buckets, at the streams and subscriptions of the namespace, and at your own rights.
Nothing is changed.
The exit code is 1 if something is broken.")]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: cluster::Args,
}

/// How something is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    /// As it must be.
    Ok,
    /// Worth knowing, or not to be seen by this caller.
    Note,
    Broken,
}

/// One thing that was looked at.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Finding {
    check: &'static str,
    state: State,
    message: String,
    /// A command that mends it, or says more.
    mend: Option<String>,
}

impl Finding {
    fn ok(check: &'static str, message: impl Into<String>) -> Self {
        Self { check, state: State::Ok, message: message.into(), mend: None }
    }

    fn note(check: &'static str, message: impl Into<String>) -> Self {
        Self { check, state: State::Note, message: message.into(), mend: None }
    }

    fn broken(check: &'static str, message: impl Into<String>, mend: String) -> Self {
        Self { check, state: State::Broken, message: message.into(), mend: Some(mend) }
    }

    fn to_text(&self) -> String {
        let Self { check, state, message, mend } = self;
        let state = match state {
            State::Ok => "ok",
            State::Note => "note",
            State::Broken => "BROKEN",
        };
        let mend = mend.as_ref().map(|command| format!("\n{:18}-> {command}", ""));
        format!("{state:<8}{check:<10}{message}{}", mend.unwrap_or_default())
    }
}

/// Looks at everything, and tells each thing as soon as it is known.
///
/// # Errors
///
/// Something is broken, or the cluster cannot be reached.
pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let look = Look::new(args.cluster.open().await?).await?;
    let mut broken = 0;
    let mut say = |findings: Vec<Finding>| -> anyhow::Result<()> {
        for finding in findings {
            broken += u64::from(finding.state == State::Broken);
            unless_closed(match output.format() {
                Format::Text => output.line(finding.to_text()),
                Format::Json => output.json(&finding),
            })?;
        }
        unless_closed(output.flush())
    };
    let kinds = look.kinds().await?;
    let is_installed = kinds.state != State::Broken;
    say(vec![kinds])?;
    if is_installed {
        say(vec![look.operator().await])?;
        say(vec![look.webhook().await])?;
        say(look.rights().await?)?;
        say(vec![look.issuer().await])?;
        say(look.writers().await)?;
        say(look.streams().await)?;
        say(look.subscriptions().await)?;
    }
    if broken > 0 {
        bail!("broken: {broken}; see above");
    }
    Ok(())
}

/// The operator's Deployment, and what its Pods are called.
const OPERATOR: &str = "pyramid-operator";
/// The container that the webhook adds.
const PUSHER: &str = "pyramid-pusher";
/// What the API server calls the webhook when it tells of it.
const WEBHOOK: &str = "inject.pyramid.dev";
/// The object that tells the API server of it.
const INJECTOR: &str = "pyramid-sidecar-injector";
/// Refuses a Pod that asks for a pusher when the webhook was not asked.
const POLICY: &str = "pyramid-pusher-present";
/// Conditions that a Writer must have.
const OF_WRITERS: [&str; 3] = [types::READY, types::STORAGE_READY, types::OBJECT_STORAGE_READY];

struct Look {
    cluster: Cluster,
    /// Nothing as long as the namespace has no stream.
    known: Option<Known>,
    /// Why that cannot be said.
    unknown: Option<String>,
    /// The namespace of the operator.
    system: String,
}

impl Look {
    /// Finds the operator.
    async fn new(cluster: Cluster) -> anyhow::Result<Self> {
        let (known, unknown) = match cluster.known().await {
            Ok(known) => (known, None),
            Err(error) => (None, Some(format!("{error:#}"))),
        };
        let of_issuer = known.as_ref().and_then(|known| known.bootstrap.issuer.split('.').nth(1));
        let system = match of_issuer {
            Some(namespace) => namespace.to_owned(),
            None => find_operator(&cluster).await.unwrap_or_else(|| SYSTEM.to_owned()),
        };
        Ok(Self { cluster, known, unknown, system })
    }

    /// Are the kinds there? Everybody may know.
    ///
    /// # Errors
    ///
    /// The API server does not answer.
    async fn kinds(&self) -> anyhow::Result<Finding> {
        const CHECK: &str = "kinds";
        let group = format!("{}/{}", pyramid_crds::GROUP, pyramid_crds::VERSION);
        let there = match self.cluster.client.list_api_group_resources(&group).await {
            Ok(list) => list.resources.into_iter().map(|kind| kind.name).collect(),
            Err(error) if is_unknown_kind(&error) => BTreeSet::new(),
            Err(error) => anyhow::bail!("{}", said(&self.cluster, &error)),
        };
        let missing: Vec<&str> = ["writers", "streams", "subscriptions"]
            .into_iter()
            .filter(|kind| !there.contains(*kind))
            .collect();
        Ok(match missing[..] {
            [] => Finding::ok(CHECK, "Writer, Stream and Subscription are known"),
            [_, _, _] => {
                let message = "this cluster has no Pyramid";
                Finding::broken(CHECK, message, install(&self.system))
            }
            _ => {
                let message = format!("the API server does not know {}", missing.join(", "));
                Finding::broken(CHECK, message, upgrade(&self.system, "crds.install=true"))
            }
        })
    }

    async fn operator(&self) -> Finding {
        const CHECK: &str = "operator";
        let system = &self.system;
        let deployments = self.cluster.untyped::<Deployment>(system);
        let deployment = match deployments.get_opt(OPERATOR).await {
            Ok(Some(deployment)) => deployment,
            Ok(None) => {
                let message = format!("namespace {system} has no Deployment {OPERATOR}");
                return Finding::broken(CHECK, message, install(system));
            }
            Err(error) => {
                return Finding::note(CHECK, format!("not seen: {}", said(&self.cluster, &error)));
            }
        };
        let number = |path| deployment.data.pointer(path).and_then(Value::as_u64);
        let available = number("/status/availableReplicas").unwrap_or(0);
        let wanted = number("/spec/replicas").unwrap_or(1);
        match (available, wanted) {
            (0, 0) => {
                let scale = format!(
                    "kubectl scale deployment/{OPERATOR} --namespace {system} --replicas=2"
                );
                Finding::broken(CHECK, "it has no replicas", scale)
            }
            (0, _) => {
                let describe = format!(
                    "kubectl describe pods --namespace {system} --selector \
                     app.kubernetes.io/name={OPERATOR}"
                );
                Finding::broken(CHECK, format!("none of its {wanted} replicas is ready"), describe)
            }
            _ => {
                let message = format!("{available} of {wanted} replicas are ready in {system}");
                Finding::ok(CHECK, message)
            }
        }
    }

    /// Makes a Pod on trial: what the API server, the webhook and the policy behind it agree on.
    async fn webhook(&self) -> Finding {
        const CHECK: &str = "webhook";
        let namespace = &self.cluster.namespace;
        let pods = self.cluster.untyped::<Pod>(namespace);
        let params = PostParams { dry_run: true, ..PostParams::default() };
        match pods.create(&params, &pod_on_trial()).await {
            Ok(pod) if has_pusher(&pod) => {
                Finding::ok(CHECK, format!("a Pod gets its pusher in namespace {namespace}"))
            }
            Ok(_) if self.has_no_webhook().await => Finding::broken(
                CHECK,
                "Pods get no pushers: its MutatingWebhookConfiguration is missing",
                upgrade(&self.system, "injector.enabled=true"),
            ),
            Ok(_) => Finding::note(
                CHECK,
                format!(
                    "Pods get no pushers in namespace {namespace}: it is the operator's, or left out \
                     by its label or by the chart's values, or the operator did not answer and \
                     injector.failurePolicy lets Pods pass"
                ),
            ),
            Err(kube::Error::Api(status)) if status.message.contains(POLICY) => Finding::broken(
                CHECK,
                "the API server does not ask it",
                upgrade(&self.system, "injector.enabled=true"),
            ),
            // A quota, another policy or a missing right say nothing about the webhook.
            Err(error) if !said(&self.cluster, &error).contains(WEBHOOK) => {
                Finding::note(CHECK, format!("not tried: {}", said(&self.cluster, &error)))
            }
            Err(error) => {
                let system = &self.system;
                let restart =
                    format!("kubectl rollout restart deployment/{OPERATOR} --namespace {system}");
                let message = format!(
                    "a Pod that asks for a pusher is refused: {}",
                    said(&self.cluster, &error)
                );
                Finding::broken(CHECK, message, restart)
            }
        }
    }

    /// Whether the API server was never told of the webhook, as far as the caller may know.
    async fn has_no_webhook(&self) -> bool {
        let kind = ApiResource::erase::<MutatingWebhookConfiguration>(&());
        let api = Api::<DynamicObject>::all_with(self.cluster.client.clone(), &kind);
        matches!(api.get_opt(INJECTOR).await, Ok(None))
    }

    /// May the caller do what the command needs?
    ///
    /// # Errors
    ///
    /// The API server does not say.
    async fn rights(&self) -> anyhow::Result<Vec<Finding>> {
        const CHECK: &str = "rights";
        let own = self.cluster.namespace.as_str();
        let mut wanted = vec![(Right::VIEW, own), (Right::EDIT, own), (Right::USE, own)];
        let writers = self.known.iter().flat_map(|known| known.bootstrap.writers.keys());
        let places = writers.filter_map(|writer| Some(writer.split_once('/')?.0));
        let places: BTreeSet<&str> = places.chain([self.system.as_str()]).collect();
        wanted.extend(places.into_iter().map(|namespace| (Right::CONNECT, namespace)));
        let user = user(&self.cluster).await.unwrap_or_else(|| "USER".to_owned());
        let mut findings = Vec::new();
        for (right, namespace) in wanted {
            let given = right.is_given(&self.cluster, namespace).await;
            if !given.map_err(|error| anyhow::anyhow!("{}", said(&self.cluster, &error)))? {
                let message = format!("{user} may not {} in namespace {namespace}", right.purpose);
                findings.push(Finding {
                    // Who only appends and reads needs neither.
                    state: if [Right::VIEW, Right::EDIT].contains(&right) {
                        State::Note
                    } else {
                        State::Broken
                    },
                    ..Finding::broken(
                        CHECK,
                        message,
                        right.grant(namespace, &user, &self.cluster.account),
                    )
                });
            }
        }
        if findings.is_empty() {
            findings.push(Finding::ok(CHECK, format!("{user} may do all that this command does")));
        }
        Ok(findings)
    }

    /// Gets a certificate.
    async fn issuer(&self) -> Finding {
        const CHECK: &str = "issuer";
        let namespace = &self.cluster.namespace;
        if let Some(why) = &self.unknown {
            if matches!(Right::USE.is_given(&self.cluster, namespace).await, Ok(false)) {
                return Finding::note(CHECK, "not tried without the rights that are missing");
            }
            let show =
                format!("kubectl get configmap {CONFIG_MAP} --namespace {namespace} -o yaml");
            return Finding::broken(CHECK, format!("not tried: {why}"), show);
        }
        let Some(known) = &self.known else {
            return Finding::note(CHECK, format!("not tried: namespace {namespace} has no stream"));
        };
        match try_issuer(&self.cluster, known).await {
            Ok(()) => Finding::ok(CHECK, "it gives certificates"),
            Err(error) if error.is::<NotNamed>() => {
                Finding::note(CHECK, format!("it answers, but gives no certificate: {error}"))
            }
            Err(error) => {
                let logs =
                    format!("kubectl logs deployment/{OPERATOR} --namespace {}", self.system);
                Finding::broken(CHECK, format!("{error:#}"), logs)
            }
        }
    }

    /// The Writers of this namespace's streams, and the default one.
    async fn writers(&self) -> Vec<Finding> {
        let default = format!("{}/{}", self.system, writer::DEFAULT_NAME);
        let used = self.known.iter().flat_map(|known| known.bootstrap.writers.keys().cloned());
        let mut findings = Vec::new();
        for name in used.chain([default]).collect::<BTreeSet<String>>() {
            findings.extend(self.writer(&name).await);
        }
        findings
    }

    async fn writer(&self, full: &str) -> Vec<Finding> {
        const CHECK: &str = "writer";
        let (namespace, name) = full.split_once('/').unwrap_or_default();
        let api = Api::<Writer>::namespaced(self.cluster.client.clone(), namespace);
        let found = match api.get_opt(name).await {
            Ok(Some(found)) => found,
            Ok(None) => {
                let message = format!("{full} is not there yet: the first stream makes it");
                return vec![Finding::note(CHECK, message)];
            }
            Err(error) => {
                return vec![Finding::note(
                    CHECK,
                    format!("{full} is not seen: {}", said(&self.cluster, &error)),
                )];
            }
        };
        let status = found.status.as_ref();
        let conditions = status.map_or(&[][..], |status| &status.conditions);
        let mut findings = Vec::new();
        for kind in OF_WRITERS {
            let Some(condition) = find(conditions, kind) else { continue };
            if condition.status == "True" {
                continue;
            }
            let message = format!("{full}: {kind} is {}, {}", condition.status, reason(condition));
            let enabled = self.writer_namespaces().await;
            let mend = writer_fix(&found, &condition.reason, &self.system, &enabled);
            findings.push(Finding::broken(CHECK, message, mend));
        }
        if !findings.is_empty() {
            return findings;
        }
        vec![match self.reach(full).await {
            Ok(true) => {
                Finding::ok(CHECK, format!("{full} has its volume and bucket, and answers"))
            }
            Ok(false) => Finding::ok(CHECK, format!("{full} has its volume and bucket")),
            Err(error) => {
                let logs = format!("kubectl logs {name}-writer-0 --namespace {namespace}");
                Finding::broken(CHECK, format!("{full} does not answer: {error:#}"), logs)
            }
        }]
    }

    /// Where Writers may run, as the operator was told. Nothing if the caller may not see it.
    async fn writer_namespaces(&self) -> Vec<String> {
        let maps = Api::<ConfigMap>::namespaced(self.cluster.client.clone(), &self.system);
        let data = maps.get_opt(OPERATOR).await.ok().flatten().and_then(|map| map.data);
        let settings = data.and_then(|mut data| data.remove("settings.yaml")).unwrap_or_default();
        writer_namespaces(&settings)
    }

    /// Connects to a Writer, if the namespace has to do with it.
    async fn reach(&self, writer: &str) -> anyhow::Result<bool> {
        let Some(known) = &self.known else { return Ok(false) };
        let Some(address) = known.bootstrap.writers.get(writer) else { return Ok(false) };
        match self.cluster.target(known, address).await {
            // The issuer has said so already.
            Err(error) if error.is::<NotNamed>() => Ok(false),
            target => target?.client().await.map(|_| true),
        }
    }

    /// The streams of the namespace.
    async fn streams(&self) -> Vec<Finding> {
        const CHECK: &str = "streams";
        let namespace = &self.cluster.namespace;
        let found = match streams::list(&self.cluster, namespace).await {
            Ok(found) => found,
            Err(error) => return vec![Finding::note(CHECK, format!("not seen: {error:#}"))],
        };
        let mut findings = Vec::new();
        for stream in &found {
            let streams::State::Waits(why) = streams::state(stream) else { continue };
            let name = stream.metadata.name.as_deref().unwrap_or_default();
            let reason = why.split(':').next().unwrap_or_default();
            let mend = stream_fix(namespace, name, reason, &self.system);
            let message = format!("{namespace}/{name} is not ready: {why}");
            findings.push(Finding::broken(CHECK, message, mend));
        }
        if findings.is_empty() {
            let message = format!("{} in namespace {namespace}, all ready", found.len());
            findings.push(Finding::ok(CHECK, message));
        }
        findings
    }

    /// The subscriptions of the namespace, if it has any.
    async fn subscriptions(&self) -> Vec<Finding> {
        const CHECK: &str = "subs";
        let namespace = &self.cluster.namespace;
        let api = Api::<Subscription>::namespaced(self.cluster.client.clone(), namespace);
        let found = match api.list(&ListParams::default()).await {
            Ok(found) => found.items,
            Err(error) => {
                return vec![Finding::note(
                    CHECK,
                    format!("not seen: {}", said(&self.cluster, &error)),
                )];
            }
        };
        let mut findings = Vec::new();
        for subscription in &found {
            let conditions = subscription.status.as_ref().map_or(&[][..], |it| &it.conditions);
            let ready = find(conditions, types::READY).filter(|ready| ready.status == "False");
            let Some(ready) = ready else { continue };
            let name = subscription.metadata.name.as_deref().unwrap_or_default();
            let message = format!("{namespace}/{name} is not ready: {}", reason(ready));
            let mend = format!("kubectl describe psub {name} --namespace {namespace}");
            findings.push(Finding::broken(CHECK, message, mend));
        }
        if findings.is_empty() && !found.is_empty() {
            let message = format!("{} in namespace {namespace}, none in trouble", found.len());
            findings.push(Finding::ok(CHECK, message));
        }
        findings
    }
}

/// The namespace of the operator, if the caller may look for it.
async fn find_operator(cluster: &Cluster) -> Option<String> {
    let api = Api::<Deployment>::all(cluster.client.clone());
    let params = ListParams::default().labels(&format!("app.kubernetes.io/name={OPERATOR}"));
    api.list_metadata(&params).await.ok()?.items.into_iter().next()?.metadata.namespace
}

fn pod_on_trial() -> DynamicObject {
    let pod = trial::pod("pyramid-install-check", "orders");
    serde_json::from_value(pod).expect("a Pod is an object")
}

fn has_pusher(pod: &DynamicObject) -> bool {
    let containers = pod.data.pointer("/spec/initContainers").and_then(Value::as_array);
    containers
        .into_iter()
        .flatten()
        .any(|container| container.get("name").is_some_and(|name| name == PUSHER))
}

/// Changes a value of the chart and nothing else.
fn upgrade(system: &str, value: &str) -> String {
    format!(
        "helm upgrade pyramid helm/pyramid --namespace {system} --reset-then-reuse-values --set \
         {value}"
    )
}

/// The namespaces where Writers may run, of the settings as the chart writes them.
fn writer_namespaces(settings: &str) -> Vec<String> {
    let list = settings.lines().find_map(|line| line.strip_prefix("writerNamespaces: "));
    list.and_then(|list| serde_json::from_str(list).ok()).unwrap_or_default()
}

/// For a Writer that is not well, by the reason of its condition. `enabled` are the namespaces where
/// Writers may run.
fn writer_fix(writer: &Writer, reason: &str, system: &str, enabled: &[String]) -> String {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let (namespace, name) = (text(&writer.metadata.namespace), text(&writer.metadata.name));
    let storage = &writer.spec.object_storage;
    let secret = storage.credentials_secret_ref.as_ref().map(|secret| &secret.name);
    match (reason, secret) {
        (reasons::CREDENTIALS_MISSING, Some(secret)) => format!(
            "kubectl create secret generic {secret} --namespace {namespace} \
             --from-literal=accessKeyId=ID --from-literal=secretAccessKey=SECRET"
        ),
        (reasons::REPLICAS_NOT_SUPPORTED, _) => format!(
            "kubectl patch pwr {name} --namespace {namespace} --type=merge --patch \
             '{{\"spec\":{{\"replicas\":1}}}}'"
        ),
        (reasons::NAMESPACE_NOT_ENABLED, _) if !enabled.is_empty() => {
            // It replaces the whole list.
            let all = [enabled, &[namespace]].concat().join(",");
            upgrade(system, &format!("'writerNamespaces={{{all}}}'"))
        }
        (reasons::VOLUMES_PENDING | reasons::EXPANSION_UNSUPPORTED, _) => {
            format!("kubectl describe pvc data-{name}-writer-0 --namespace {namespace}")
        }
        (reasons::NO_LEADER | reasons::BOOTSTRAPPING | reasons::UNREACHABLE, _) => {
            format!("kubectl logs {name}-writer-0 --namespace {namespace}")
        }
        _ => format!("kubectl describe pwr {name} --namespace {namespace}"),
    }
}

/// For a Stream that is not ready.
fn stream_fix(namespace: &str, name: &str, reason: &str, system: &str) -> String {
    match reason {
        reasons::NO_OBJECT_STORAGE => {
            upgrade(system, "defaultWriter.spec.objectStorage.bucket=BUCKET")
        }
        reasons::NO_DEFAULT_WRITER => upgrade(system, "defaultWriter.create=true"),
        _ => format!("kubectl describe pstr {name} --namespace {namespace}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_is_broken_is_told_with_the_command_that_mends_it() {
        let finding = Finding::broken("operator", "it has no replica", "kubectl scale".to_owned());
        let expected = "BROKEN  operator  it has no replica\n                  -> kubectl scale";
        assert_eq!(finding.to_text(), expected);
        assert_eq!(Finding::ok("kinds", "are there").to_text(), "ok      kinds     are there");
        let json = r#"{"check":"kinds","state":"note","message":"a","mend":null}"#;
        assert_eq!(serde_json::to_string(&Finding::note("kinds", "a")).unwrap(), json);
    }

    #[test]
    fn the_pod_on_trial_is_a_pod_that_asks_for_a_pusher() {
        let pod = pod_on_trial();
        let annotations = pod.metadata.annotations.as_ref().unwrap();
        assert_eq!(annotations["pyramid.dev/append"], "orders");
        assert!(!has_pusher(&pod));
        // Every field is one of a Pod.
        let read: Pod = pod.clone().try_parse().unwrap();
        let (read, sent) =
            (serde_json::to_value(read).unwrap(), serde_json::to_value(pod).unwrap());
        assert_eq!(read, sent);
    }

    #[test]
    fn a_reason_leads_to_a_command_about_the_object_that_has_it() {
        let object: Writer = serde_json::from_value(json!({
            "apiVersion": "pyramid.dev/v1alpha1",
            "kind": "Writer",
            "metadata": {"namespace": "sys", "name": "default"},
            "spec": {"objectStorage": {"bucket": "abc", "credentialsSecretRef": {"name": "keys"}}},
        }))
        .unwrap();
        for (reason, begin) in [
            (reasons::CREDENTIALS_MISSING, "kubectl create secret generic keys --namespace sys "),
            (reasons::REPLICAS_NOT_SUPPORTED, "kubectl patch pwr default --namespace sys "),
            (reasons::NO_LEADER, "kubectl logs default-writer-0 --namespace sys"),
            (reasons::KEY_LOST, "kubectl describe pwr default --namespace sys"),
        ] {
            let command = writer_fix(&object, reason, "sys", &[]);
            assert!(command.starts_with(begin), "{reason}: {command}");
        }
        let settings = "clusterDomain: x\nwriterNamespaces: [\"ops\",\"bank\"]\npusher:\n";
        let enabled = writer_namespaces(settings);
        let command = writer_fix(&object, reasons::NAMESPACE_NOT_ENABLED, "ops", &enabled);
        assert!(command.ends_with(" --set 'writerNamespaces={ops,bank,sys}'"), "{command}");
        let bucket = "helm upgrade pyramid helm/pyramid --namespace sys --reset-then-reuse-values \
                      --set defaultWriter.spec.objectStorage.bucket=BUCKET";
        assert_eq!(stream_fix("shop", "orders", reasons::NO_OBJECT_STORAGE, "sys"), bucket);
        let other = "kubectl describe pstr orders --namespace shop";
        assert_eq!(stream_fix("shop", "orders", reasons::PENDING, "sys"), other);
    }
}
