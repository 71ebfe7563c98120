//! `pyramid install-check`: diagnoses a Pyramid installation and suggests a fix for each problem.

mod alerts;
mod disruptions;
mod injection;
mod outboxes;
mod pods;
mod pushers;
mod round_trip;
mod senders;
mod subscriptions;
mod update;
mod workloads;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::bail;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::Api;
use kube::api::ListParams;
use pyramid_crds::condition::{find, reasons, types};
use pyramid_crds::{Writer, annotation, writer};
use pyramid_protocol::bootstrap::CONFIG_MAP;
use pyramid_runtime::duration;
use pyramid_telemetry::commands::{complete, complete_command};
use serde::Serialize;
use serde_json::Value;

use self::pushers::RunningPusher;
use crate::cluster::connect::{AccountNotAllowed, check_issuer};
use crate::cluster::streams::{self, format_condition};
use crate::cluster::{
    self, CHART, ChartRole, Cluster, DiscoveryConfig, SYSTEM_NAMESPACE, api_error_text,
    install_command, is_missing_crd, user,
};
use crate::exit::ProblemsError;
use crate::output::{Output, OutputFormat, ignore_closed, print_notice};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid install-check
  pyramid install-check --wait 15m
  pyramid install-check --output json | jq .fix

Checks the CRDs, operator, webhook, certificate issuer, Writers, alerts and your RBAC
permissions, as well as the streams, outboxes, subscriptions, workloads and Pods in the namespace.
It changes nothing. A check that cannot run is shown as skipped.
Exits with code 3 if any check fails. Exits with 1 if the checks cannot run, or if it stays unknown
whether a Pod with a pusher can start, or whether a Job's outbox has a lasting sender.")]
pub(crate) struct Args {
    /// First wait up to this long, such as 15m, until the Writers of the namespace and of the
    /// release namespace have finished their updates. Fails at once if one is stalled or paused.
    #[arg(long, value_name = "DURATION",
        value_parser = duration::within(Duration::ZERO..=Duration::MAX))]
    wait: Option<Duration>,

    /// If all other checks pass, create the Stream pyramid-install-check, append a record, read it
    /// and delete the Stream.
    #[arg(long, hide = true)]
    round_trip: bool,

    /// Require that pushers are injected in this namespace, instead of checking injection and the
    /// Pods in that of --namespace.
    #[arg(long, value_name = "NAME", hide = true)]
    injected_namespace: Option<String>,

    #[command(flatten)]
    cluster: cluster::Args,
}

/// The outcome of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum CheckStatus {
    Ok,
    /// The check found something that may be intended.
    Info,
    /// The check could not run, for example because the caller lacks a permission.
    Skipped,
    Failed,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct CheckFinding {
    check: &'static str,
    state: CheckStatus,
    message: String,
    /// A command that fixes the problem or shows more details.
    fix: Option<String>,
}

impl CheckFinding {
    fn ok(check: &'static str, message: impl Into<String>) -> Self {
        Self {
            check,
            state: CheckStatus::Ok,
            message: message.into(),
            fix: None,
        }
    }

    fn info(check: &'static str, message: impl Into<String>) -> Self {
        Self {
            check,
            state: CheckStatus::Info,
            message: message.into(),
            fix: None,
        }
    }

    fn skipped(check: &'static str, message: impl Into<String>) -> Self {
        Self {
            state: CheckStatus::Skipped,
            ..Self::info(check, message)
        }
    }

    fn failed(check: &'static str, message: impl Into<String>, fix: String) -> Self {
        Self {
            check,
            state: CheckStatus::Failed,
            message: message.into(),
            fix: Some(fix),
        }
    }

    fn to_text(&self) -> Vec<String> {
        let Self {
            check,
            state,
            message,
            fix,
        } = self;
        let state = match state {
            CheckStatus::Ok => "ok",
            CheckStatus::Info => "info",
            CheckStatus::Skipped => "skipped",
            CheckStatus::Failed => "FAILED",
        };
        let fix = fix.as_ref().map(|command| format!("{:23}-> {command}", ""));
        [format!("{state:<8}{check:<15}{message}")]
            .into_iter()
            .chain(fix)
            .collect()
    }
}

/// Runs all checks and prints each result as soon as it is available. Fails if any check fails.
pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let Args {
        wait,
        round_trip,
        injected_namespace,
        cluster,
    } = args;
    let checker = InstallChecker::new(cluster.open().await?).await?;
    let InstallChecker {
        cluster,
        system_namespace,
        ..
    } = &checker;
    let failed = Cell::new(0_u64);
    let skipped = RefCell::new(BTreeSet::new());
    let mut report = |findings: Vec<CheckFinding>| -> anyhow::Result<()> {
        for mut finding in findings {
            finding.message = complete(&finding.message);
            finding.fix = finding.fix.as_deref().map(complete_command);
            failed.set(failed.get() + u64::from(finding.state == CheckStatus::Failed));
            if finding.state == CheckStatus::Skipped {
                skipped.borrow_mut().insert(finding.check);
            }
            ignore_closed(match output.format() {
                OutputFormat::Text => finding.to_text().iter().try_for_each(|it| output.line(it)),
                OutputFormat::Json => output.json(&finding),
            })?;
        }
        ignore_closed(output.flush())
    };
    let crds = checker.check_crds().await?;
    let is_installed = crds.state != CheckStatus::Failed;
    report(vec![crds])?;
    if is_installed {
        if let Some(timeout) = wait {
            report(vec![update::wait(cluster, system_namespace, timeout).await])?;
        }
        report(vec![checker.check_operator().await])?;
        report(checker.check_root().await.into_iter().collect())?;
        report(match &injected_namespace {
            Some(namespace) => checker.require_injection(namespace).await,
            None => Box::pin(checker.check_applications()).await,
        })?;
        report(checker.check_disruptions().await)?;
        // These roles are for users, who connect through the API server.
        if !cluster.is_in_pod {
            report(checker.check_rbac().await?)?;
        }
        report(vec![checker.check_issuer().await])?;
        report(checker.check_writers().await)?;
        report(vec![checker.check_alerts().await])?;
        // If the Pods cannot be listed, the check of disruptions has already reported that.
        let pushers = pushers::list(cluster).await.unwrap_or_default();
        report(checker.check_streams(&pushers).await)?;
        report(checker.check_subscriptions(&pushers).await)?;
    }
    if round_trip {
        // Without a working operator and Writer, the Stream could not be deleted again.
        report(vec![match failed.get() {
            0 => Box::pin(round_trip::check(cluster)).await,
            _ => CheckFinding::skipped(round_trip::CHECK_NAME, "another check failed"),
        }])?;
    }
    let has_applications = cluster.namespace != *system_namespace;
    conclude(failed.get(), &skipped.take(), has_applications)
}

/// Turns the results into the exit code. Only administrators may run every check, so most skipped
/// checks cause only a notice. Those that say whether the applications can work must have run.
fn conclude(failed: u64, skipped: &BTreeSet<&str>, has_applications: bool) -> anyhow::Result<()> {
    if failed > 0 {
        bail!(ProblemsError(format!(
            "{failed} of the checks failed; see above"
        )));
    }
    for (check, question) in [
        (injection::CHECK_NAME, "a Pod with a pusher can start"),
        (
            senders::CHECK_NAME,
            "each Job's outbox has a lasting sender",
        ),
    ] {
        if has_applications && skipped.contains(check) {
            bail!("no check failed, but it is unknown whether {question}; see \"{check}\" above");
        }
    }
    if !skipped.is_empty() {
        let names = Vec::from_iter(skipped.iter().copied()).join(", ");
        print_notice(&format!("no check failed, but these were skipped: {names}"));
    }
    Ok(())
}

/// The name of the operator's Deployment, which is also the name label of its Pods.
const OPERATOR_DEPLOYMENT: &str = "pyramid-operator";
/// The Secret with the root certificate and its key.
const CA_SECRET: &str = "pyramid-ca";
/// The name of the container that the webhook injects.
const PUSHER_CONTAINER: &str = "pyramid-pusher";
/// The conditions of a healthy Writer, with their status.
const WRITER_CONDITIONS: [(&str, &str); 5] = [
    (types::READY, "True"),
    (types::DEGRADED, "False"),
    (types::STORAGE_READY, "True"),
    (types::OBJECT_STORE_READY, "True"),
    (types::STALLED, "False"),
];

struct InstallChecker {
    cluster: Cluster,
    /// The bootstrap configuration, or `None` if the namespace has no stream yet.
    discovery: Option<DiscoveryConfig>,
    /// The error from reading the bootstrap ConfigMap, if any.
    discovery_error: Option<String>,
    /// The namespace of the operator.
    system_namespace: String,
}

impl InstallChecker {
    /// Reads the bootstrap ConfigMap and locates the operator's namespace.
    async fn new(cluster: Cluster) -> anyhow::Result<Self> {
        let (discovery, discovery_error) = match cluster.discovery().await {
            Ok(discovery) => (discovery, None),
            Err(error) => (None, Some(format!("{error:#}"))),
        };
        let issuer_namespace = discovery
            .as_ref()
            .and_then(|discovery| discovery.bootstrap.issuer.split('.').nth(1));
        let system = match issuer_namespace {
            Some(namespace) => namespace.to_owned(),
            None => find_operator(&cluster)
                .await
                .unwrap_or_else(|| SYSTEM_NAMESPACE.to_owned()),
        };
        Ok(Self {
            cluster,
            discovery,
            discovery_error,
            system_namespace: system,
        })
    }

    /// Checks that the CRDs are installed, which needs no permissions.
    async fn check_crds(&self) -> anyhow::Result<CheckFinding> {
        const CHECK_NAME: &str = "crds";
        let group = format!("{}/{}", pyramid_crds::GROUP, pyramid_crds::VERSION);
        let served = match self.cluster.client.list_api_group_resources(&group).await {
            Ok(list) => list.resources.into_iter().map(|kind| kind.name).collect(),
            Err(error) if is_missing_crd(&error) => BTreeSet::new(),
            Err(error) => anyhow::bail!("{}", api_error_text(&self.cluster, &error)),
        };
        let missing: Vec<&str> = ["writers", "streams", "subscriptions"]
            .into_iter()
            .filter(|kind| !served.contains(*kind))
            .collect();
        Ok(match missing[..] {
            [] => CheckFinding::ok(
                CHECK_NAME,
                "the Writer, Stream and Subscription CRDs are installed",
            ),
            [_, _, _] => {
                let message = "Pyramid is not installed in this cluster";
                CheckFinding::failed(CHECK_NAME, message, install_command(&self.system_namespace))
            }
            _ => {
                let message = format!("missing CRDs: {}", missing.join(", "));
                CheckFinding::failed(
                    CHECK_NAME,
                    message,
                    format!(
                        "helm show crds {CHART} --version INSTALLED_VERSION | kubectl apply \
                         --server-side -f -"
                    ),
                )
            }
        })
    }

    async fn check_operator(&self) -> CheckFinding {
        const CHECK_NAME: &str = "operator";
        let system = &self.system_namespace;
        let deployments = self.cluster.untyped_api::<Deployment>(system);
        let deployment = match deployments.get_opt(OPERATOR_DEPLOYMENT).await {
            Ok(Some(deployment)) => deployment,
            Ok(None) => {
                let message =
                    format!("Deployment {OPERATOR_DEPLOYMENT} not found in namespace {system}");
                return CheckFinding::failed(CHECK_NAME, message, install_command(system));
            }
            Err(error) => return self.skipped_finding(CHECK_NAME, &error),
        };
        let number = |path| deployment.data.pointer(path).and_then(Value::as_u64);
        let available = number("/status/availableReplicas").unwrap_or(0);
        let wanted = number("/spec/replicas").unwrap_or(1);
        match (available, wanted) {
            (0, 0) => {
                let scale = format!(
                    "kubectl scale deployment/{OPERATOR_DEPLOYMENT} --namespace {system} --replicas=2"
                );
                CheckFinding::failed(CHECK_NAME, "the operator is scaled to zero replicas", scale)
            }
            (0, _) => {
                let describe = format!(
                    "kubectl describe pods --namespace {system} --selector \
                     app.kubernetes.io/name={OPERATOR_DEPLOYMENT}"
                );
                CheckFinding::failed(
                    CHECK_NAME,
                    format!("0 of {wanted} replicas are ready"),
                    describe,
                )
            }
            _ => {
                let message = format!("{available} of {wanted} replicas are ready in {system}");
                CheckFinding::ok(CHECK_NAME, message)
            }
        }
    }

    /// Reports a root that the operator refuses. Only the Secret's metadata is requested, but that
    /// takes the permission to read its key, which only administrators have.
    async fn check_root(&self) -> Option<CheckFinding> {
        const CHECK_NAME: &str = "root";
        let system = &self.system_namespace;
        let secrets = Api::<Secret>::namespaced(self.cluster.client.clone(), system);
        let secret = match secrets.get_metadata_opt(CA_SECRET).await {
            Ok(secret) => secret?,
            Err(kube::Error::Api(status)) if status.code == 403 => {
                let message = format!("only checked for those who may read Secret {CA_SECRET}");
                return Some(CheckFinding::skipped(CHECK_NAME, message));
            }
            Err(error) => return Some(self.skipped_finding(CHECK_NAME, &error)),
        };
        let status = secret
            .metadata
            .annotations?
            .remove(annotation::ROOT_STATUS)?;
        let fix = format!("kubectl edit secret {CA_SECRET} --namespace {system}");
        status
            .starts_with(annotation::ROOT_REFUSED)
            .then(|| CheckFinding::failed(CHECK_NAME, status, fix))
    }

    /// Checks that the Pods of the selected namespace can start with a pusher, that the existing ones
    /// have a pusher, and that its Jobs have lasting senders.
    async fn check_applications(&self) -> Vec<CheckFinding> {
        let namespace = &self.cluster.namespace;
        if *namespace == self.system_namespace {
            return self.check_injection(namespace, &[]).await;
        }
        let workloads = workloads::list(&self.cluster).await;
        let known = workloads.as_deref().unwrap_or_default();
        let mut findings = self.check_injection(namespace, known).await;
        // The check of injection has only this state for a namespace that is excluded from it.
        if findings.iter().all(|it| it.state != CheckStatus::Info) {
            let pods = pods::check(&self.cluster).await;
            findings.extend(
                pods.unwrap_or_else(|error| vec![self.skipped_finding(pods::CHECK_NAME, &error)]),
            );
        }
        match &workloads {
            Ok(workloads) => findings.extend(senders::check(namespace, workloads)),
            Err(error) => findings.push(self.skipped_finding(senders::CHECK_NAME, error)),
        }
        findings
    }

    /// Checks the Pods with a pusher. The operator's namespace has none, so it stands for all.
    async fn check_disruptions(&self) -> Vec<CheckFinding> {
        let namespace = self.cluster.namespace.as_str();
        let namespace = (namespace != self.system_namespace).then_some(namespace);
        let findings = disruptions::check(&self.cluster, namespace).await;
        findings.unwrap_or_else(|error| {
            vec![
                if matches!(&error, kube::Error::Api(status) if status.code == 403) {
                    let message =
                        "only checked for those who may list the applications' Pods and events";
                    CheckFinding::skipped(disruptions::CHECK_NAME, message)
                } else {
                    self.skipped_finding(disruptions::CHECK_NAME, &error)
                },
            ]
        })
    }

    /// Returns the finding for a check that an API error prevented from running.
    fn skipped_finding(&self, check: &'static str, error: &kube::Error) -> CheckFinding {
        CheckFinding::skipped(check, api_error_text(&self.cluster, error))
    }

    /// Checks that the caller has all roles that the CLI needs.
    async fn check_rbac(&self) -> anyhow::Result<Vec<CheckFinding>> {
        const CHECK_NAME: &str = "rbac";
        let own = self.cluster.namespace.as_str();
        let mut wanted = vec![
            (ChartRole::VIEW, own),
            (ChartRole::EDIT, own),
            (ChartRole::USE, own),
        ];
        let writers = self
            .discovery
            .iter()
            .flat_map(|discovery| discovery.bootstrap.writers.keys());
        let namespaces = writers.filter_map(|writer| Some(writer.split_once('/')?.0));
        let namespaces: BTreeSet<&str> =
            namespaces.chain([self.system_namespace.as_str()]).collect();
        wanted.extend(
            namespaces
                .into_iter()
                .map(|namespace| (ChartRole::CONNECT, namespace)),
        );
        let user = user(&self.cluster)
            .await
            .unwrap_or_else(|| "USER".to_owned());
        let mut findings = Vec::new();
        for (role, namespace) in wanted {
            let granted = role.is_granted(&self.cluster, namespace).await;
            if !granted
                .map_err(|error| anyhow::anyhow!("{}", api_error_text(&self.cluster, &error)))?
            {
                let message = format!("{user} cannot {} in namespace {namespace}", role.purpose);
                let mut finding = CheckFinding::failed(
                    CHECK_NAME,
                    message,
                    role.grant_command(namespace, &user, &self.cluster.account),
                );
                // Users who only append and read need neither of these roles.
                if [ChartRole::VIEW, ChartRole::EDIT].contains(&role) {
                    finding.state = CheckStatus::Info;
                }
                findings.push(finding);
            }
        }
        if findings.is_empty() {
            findings.push(CheckFinding::ok(
                CHECK_NAME,
                format!("{user} has all required permissions"),
            ));
        }
        Ok(findings)
    }

    /// Checks the issuer by requesting a certificate.
    async fn check_issuer(&self) -> CheckFinding {
        const CHECK_NAME: &str = "issuer";
        let namespace = &self.cluster.namespace;
        if let Some(cause) = &self.discovery_error {
            if matches!(
                ChartRole::USE.is_granted(&self.cluster, namespace).await,
                Ok(false)
            ) {
                return CheckFinding::skipped(CHECK_NAME, "required permissions are missing");
            }
            let show =
                format!("kubectl get configmap {CONFIG_MAP} --namespace {namespace} -o yaml");
            return CheckFinding::failed(CHECK_NAME, cause, show);
        }
        let Some(discovery) = &self.discovery else {
            return CheckFinding::skipped(
                CHECK_NAME,
                format!("namespace {namespace} has no streams"),
            );
        };
        match check_issuer(&self.cluster, discovery).await {
            Ok(()) => CheckFinding::ok(CHECK_NAME, "certificates are issued"),
            Err(error) if error.is::<AccountNotAllowed>() => CheckFinding::info(
                CHECK_NAME,
                format!("the issuer is reachable, but refused a certificate: {error}"),
            ),
            Err(error) => {
                let logs = format!(
                    "kubectl logs deployment/{OPERATOR_DEPLOYMENT} --namespace {}",
                    self.system_namespace
                );
                CheckFinding::failed(CHECK_NAME, format!("{error:#}"), logs)
            }
        }
    }

    /// Checks the default Writer and the Writers of this namespace's streams.
    async fn check_writers(&self) -> Vec<CheckFinding> {
        let default = format!("{}/{}", self.system_namespace, writer::DEFAULT_NAME);
        let used = self
            .discovery
            .iter()
            .flat_map(|discovery| discovery.bootstrap.writers.keys().cloned());
        let mut findings = Vec::new();
        for name in used.chain([default]).collect::<BTreeSet<String>>() {
            findings.extend(self.check_writer(&name).await);
        }
        findings
    }

    async fn check_writer(&self, full_name: &str) -> Vec<CheckFinding> {
        const CHECK_NAME: &str = "writer";
        let (namespace, name) = full_name.split_once('/').unwrap_or_default();
        let api = Api::<Writer>::namespaced(self.cluster.client.clone(), namespace);
        let found = match api.get_opt(name).await {
            Ok(Some(found)) => found,
            Ok(None) => {
                let message = format!("{full_name} does not exist");
                return vec![CheckFinding::info(CHECK_NAME, message)];
            }
            Err(error) => {
                let message = format!("{full_name}: {}", api_error_text(&self.cluster, &error));
                return vec![CheckFinding::skipped(CHECK_NAME, message)];
            }
        };
        let status = found.status.as_ref();
        let conditions = status.map_or(&[][..], |status| &status.conditions);
        let mut findings = Vec::new();
        let mut reported = Vec::new();
        for (kind, healthy) in WRITER_CONDITIONS {
            let Some(condition) = find(conditions, kind) else {
                continue;
            };
            // A Writer that is not ready is always degraded too.
            let is_implied = kind == types::DEGRADED && !reported.is_empty();
            if condition.status == healthy || is_implied || reported.contains(&&condition.message) {
                continue;
            }
            reported.push(&condition.message);
            let message = format!(
                "{full_name}: {kind} is {}, {}",
                condition.status,
                format_condition(condition)
            );
            let enabled = self.writer_namespaces().await;
            let fix = writer_fix(&found, &condition.reason, &self.system_namespace, &enabled);
            findings.push(CheckFinding::failed(CHECK_NAME, message, fix));
        }
        if !findings.is_empty() {
            return findings;
        }
        let connectivity = match self.check_connectivity(full_name).await {
            Ok(true) => CheckFinding::ok(
                CHECK_NAME,
                format!("{full_name} is reachable, and its volume and bucket are ready"),
            ),
            Ok(false) => CheckFinding::ok(
                CHECK_NAME,
                format!("the volume and bucket of {full_name} are ready"),
            ),
            Err(error) => {
                let logs = writer_logs_command(namespace, name);
                CheckFinding::failed(
                    CHECK_NAME,
                    format!("{full_name} is unreachable: {error:#}"),
                    logs,
                )
            }
        };
        let warnings = writer_warnings(conditions)
            .map(|text| CheckFinding::info(CHECK_NAME, format!("{full_name}: {text}")));
        [connectivity].into_iter().chain(warnings).collect()
    }

    /// Returns the namespaces in which Writers may run, or nothing if the settings are unreadable.
    async fn writer_namespaces(&self) -> Vec<String> {
        let maps =
            Api::<ConfigMap>::namespaced(self.cluster.client.clone(), &self.system_namespace);
        let data = maps
            .get_opt(OPERATOR_DEPLOYMENT)
            .await
            .ok()
            .flatten()
            .and_then(|map| map.data);
        let settings = data
            .and_then(|mut data| data.remove("settings.yaml"))
            .unwrap_or_default();
        writer_namespaces(&settings)
    }

    /// Connects to a Writer. Returns `false` if this namespace does not use it.
    async fn check_connectivity(&self, writer: &str) -> anyhow::Result<bool> {
        let Some(discovery) = &self.discovery else {
            return Ok(false);
        };
        let Some(address) = discovery.bootstrap.writers.get(writer) else {
            return Ok(false);
        };
        match self.cluster.target(discovery, address).await {
            // The issuer check has already reported this.
            Err(error) if error.is::<AccountNotAllowed>() => Ok(false),
            target => target?.client().await.map(|_| true),
        }
    }

    /// Checks that the streams of the namespace accept appends, and that their outboxes send.
    async fn check_streams(&self, pushers: &[RunningPusher]) -> Vec<CheckFinding> {
        const CHECK_NAME: &str = "streams";
        let namespace = &self.cluster.namespace;
        let mut found = match streams::list(&self.cluster, namespace).await {
            Ok(found) => found,
            Err(error) => {
                return vec![CheckFinding::skipped(CHECK_NAME, format!("{error:#}"))];
            }
        };
        // What an interrupted round trip has left must not prevent the next one.
        found.retain(|stream| stream.metadata.name.as_deref() != Some(round_trip::STREAM_NAME));
        let mut findings = Vec::new();
        for stream in &found {
            let streams::StreamReadiness::NotReady(cause) = streams::availability(stream) else {
                continue;
            };
            let name = stream.metadata.name.as_deref().unwrap_or_default();
            let reason = cause.split(':').next().unwrap_or_default();
            let fix = stream_fix(namespace, name, reason, &self.system_namespace);
            let message = format!("{namespace}/{name} is not available: {cause}");
            findings.push(CheckFinding::failed(CHECK_NAME, message, fix));
        }
        if findings.is_empty() {
            let message = format!("{} in namespace {namespace}, all ready", found.len());
            findings.push(CheckFinding::ok(CHECK_NAME, message));
        }
        findings.extend(outboxes::check(&self.cluster, found, pushers).await);
        findings
    }
}

/// Returns the operator's namespace, if it is the selected one or the caller may list Deployments
/// cluster-wide.
async fn find_operator(cluster: &Cluster) -> Option<String> {
    if cluster
        .untyped_api::<Deployment>(&cluster.namespace)
        .get(OPERATOR_DEPLOYMENT)
        .await
        .is_ok()
    {
        return Some(cluster.namespace.clone());
    }
    let api = Api::<Deployment>::all(cluster.client.clone());
    let params =
        ListParams::default().labels(&format!("app.kubernetes.io/name={OPERATOR_DEPLOYMENT}"));
    api.list_metadata(&params)
        .await
        .ok()?
        .items
        .into_iter()
        .next()?
        .metadata
        .namespace
}

/// Returns the command that changes a single chart value.
fn upgrade_command(system: &str, value: &str) -> String {
    format!(
        "helm upgrade pyramid {CHART} --version INSTALLED_VERSION --namespace {system} \
         --reset-then-reuse-values --set {value}"
    )
}

/// Parses `writerNamespaces` from the operator settings, as rendered by the chart.
fn writer_namespaces(settings: &str) -> Vec<String> {
    let list = settings
        .lines()
        .find_map(|line| line.strip_prefix("writerNamespaces: "));
    list.and_then(|list| serde_json::from_str(list).ok())
        .unwrap_or_default()
}

/// Returns the risks that a healthy Writer reports. They fail no check, because a new installation
/// has them.
fn writer_warnings(conditions: &[Condition]) -> impl Iterator<Item = &str> {
    let kinds = [types::KEY_BACKED_UP, types::REPLICAS_SPREAD];
    let found = kinds
        .into_iter()
        .filter_map(move |kind| find(conditions, kind));
    found
        .filter(|it| it.status == "False")
        .chain(find(conditions, types::NEAR_POD_LIMIT))
        .map(|it| it.message.as_str())
}

/// Returns the fix for a failing Writer condition. `enabled` lists the namespaces in which Writers
/// may run.
fn writer_fix(writer: &Writer, reason: &str, system: &str, enabled: &[String]) -> String {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let namespace = text(&writer.metadata.namespace);
    let name = text(&writer.metadata.name);
    let storage = &writer.spec.object_store;
    let secret = storage
        .credentials_secret_ref
        .as_ref()
        .map(|secret| &secret.name);
    match (reason, secret) {
        (reasons::CREDENTIALS_MISSING, Some(secret)) => {
            let keys = match storage.provider {
                writer::Provider::S3 => {
                    "--from-literal=accessKeyId=ID --from-literal=secretAccessKey=SECRET"
                }
                writer::Provider::Gcs => "--from-file=serviceAccountKey=KEY.json",
                writer::Provider::Azure => "--from-literal=accountKey=KEY",
            };
            format!("kubectl create secret generic {secret} --namespace {namespace} {keys}")
        }
        (reasons::NAMESPACE_NOT_ENABLED, _) if !enabled.is_empty() => {
            // `--set` replaces the whole list.
            let all = [enabled, &[namespace]].concat().join(",");
            upgrade_command(system, &format!("'writerNamespaces={{{all}}}'"))
        }
        (reasons::VOLUMES_PENDING | reasons::EXPANSION_UNSUPPORTED, _) => {
            format!(
                "kubectl describe pvc --selector app.kubernetes.io/instance={name} --namespace {namespace}"
            )
        }
        (reasons::NO_LEADER | reasons::STARTING | reasons::UPLOADS_FAILING, _) => {
            writer_logs_command(&namespace, &name)
        }
        _ => format!("kubectl describe pwr {name} --namespace {namespace}"),
    }
}

fn writer_logs_command(namespace: &str, name: &str) -> String {
    format!(
        "kubectl logs --selector {}={name} --prefix --namespace {namespace}",
        pyramid_crds::label::WRITER_NAME
    )
}

/// Returns the fix for a Stream that is not ready.
fn stream_fix(namespace: &str, name: &str, reason: &str, system: &str) -> String {
    match reason {
        reasons::NO_DEFAULT_WRITER => upgrade_command(
            system,
            "defaultWriter.create=true --set defaultWriter.spec.objectStore.bucket=BUCKET",
        ),
        _ => format!("kubectl describe pstr {name} --namespace {namespace}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn failed_check_is_printed_with_its_fix() {
        let finding =
            CheckFinding::failed("operator", "has no replicas", "kubectl scale".to_owned());
        let expected = [
            "FAILED  operator       has no replicas",
            "                       -> kubectl scale",
        ];
        assert_eq!(finding.to_text(), expected);
        assert_eq!(
            CheckFinding::ok("crds", "installed").to_text(),
            ["ok      crds           installed"]
        );
        let json = r#"{"check":"crds","state":"info","message":"a","fix":null}"#;
        assert_eq!(
            serde_json::to_string(&CheckFinding::info("crds", "a")).unwrap(),
            json
        );
    }

    #[test]
    fn unconfirmed_backup_and_shared_node_are_warnings() {
        let conditions = |status: &str| {
            ["Degraded", "ReplicasSpread", "KeyBackedUp"].map(|kind| {
                let condition = json!({"type": kind, "status": status, "reason": "Any",
                    "message": kind, "lastTransitionTime": "2030-01-01T00:00:00Z"});
                serde_json::from_value::<Condition>(condition).unwrap()
            })
        };
        let bad = conditions("False");
        let good = conditions("True");
        assert_eq!(
            writer_warnings(&bad).collect::<Vec<_>>(),
            ["KeyBackedUp", "ReplicasSpread"]
        );
        assert_eq!(writer_warnings(&good).next(), None);
    }

    #[test]
    fn check_of_the_applications_must_have_run() {
        for (skipped, has_applications, passes) in [
            ("root", true, true),
            ("webhook", true, false),
            ("senders", true, false),
            ("webhook", false, true),
        ] {
            let result = conclude(0, &[skipped].into(), has_applications);
            assert_eq!(result.is_ok(), passes, "{skipped}");
            assert!(!result.is_err_and(|it| it.is::<ProblemsError>()));
        }
        let failed = conclude(1, &["webhook"].into(), true).unwrap_err();
        assert!(failed.is::<ProblemsError>());
    }

    #[test]
    fn fix_depends_on_the_condition_reason() {
        let object: Writer = serde_json::from_value(json!({
            "apiVersion": "pyramid.dev/v1",
            "kind": "Writer",
            "metadata": {"namespace": "sys", "name": "default"},
            "spec": {"objectStore": {"bucket": "abc", "credentialsSecretRef": {"name": "keys"}}},
        }))
        .unwrap();
        for (reason, prefix) in [
            (
                reasons::CREDENTIALS_MISSING,
                "kubectl create secret generic keys --namespace sys ",
            ),
            (
                reasons::NO_LEADER,
                "kubectl logs --selector pyramid.dev/writer=default --prefix ",
            ),
            (
                reasons::KEY_LOST,
                "kubectl describe pwr default --namespace sys",
            ),
        ] {
            let command = writer_fix(&object, reason, "sys", &[]);
            assert!(command.starts_with(prefix), "{reason}: {command}");
        }
        let mut azure = object.clone();
        azure.spec.object_store.provider = writer::Provider::Azure;
        let command = writer_fix(&azure, reasons::CREDENTIALS_MISSING, "sys", &[]);
        assert!(
            command.ends_with(" sys --from-literal=accountKey=KEY"),
            "{command}"
        );
        let settings = "clusterDomain: x\nwriterNamespaces: [\"ops\",\"bank\"]\npusher:\n";
        let enabled = writer_namespaces(settings);
        let command = writer_fix(&object, reasons::NAMESPACE_NOT_ENABLED, "ops", &enabled);
        assert!(
            command.ends_with(" --set 'writerNamespaces={ops,bank,sys}'"),
            "{command}"
        );
        let bucket = "helm upgrade pyramid oci://REGISTRY/charts/pyramid --version \
                      INSTALLED_VERSION --namespace sys --reset-then-reuse-values \
                      --set defaultWriter.create=true \
                      --set defaultWriter.spec.objectStore.bucket=BUCKET";
        assert_eq!(
            stream_fix("shop", "orders", reasons::NO_DEFAULT_WRITER, "sys"),
            bucket
        );
        let other = "kubectl describe pstr orders --namespace shop";
        assert_eq!(stream_fix("shop", "orders", reasons::PENDING, "sys"), other);
    }
}
