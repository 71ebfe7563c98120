//! Access to a Kubernetes cluster through the caller's kubeconfig.
//!
//! The CLI looks up the Writer of a stream in the bootstrap ConfigMap that the operator writes for
//! pushers. It connects through the API server and authenticates as a service account of the
//! namespace ([`connect`]). Streams are managed as Stream objects ([`streams`]). If the API server
//! denies a request, the error includes the command that grants the missing [`ChartRole`].
//!
//! In a Pod without a kubeconfig, the CLI uses the Pod's token and connects directly.

pub(crate) mod connect;
pub(crate) mod streams;

use std::fs::File;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::builder::{OsStringValueParser, TypedValueParser as _};
use http::Uri;
use hyper_util::client::proxy::matcher::Matcher;
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReview, SelfSubjectAccessReviewSpec,
};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ApiResource, DynamicObject, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::core::Status;
use kube::{Api, Client, Config, Resource};
use pyramid_crds::sanitize;
use pyramid_protocol::StreamName;
use pyramid_protocol::bootstrap::{BOOTSTRAP_KEY, Bootstrap, CONFIG_MAP, TRUST_BUNDLE_KEY};
use pyramid_runtime::input;
use pyramid_runtime::text::error_chain;

use crate::exit::MissingRoleError;
use crate::files::TEXT_BYTES_MAX;
use crate::offer;

/// The default namespace of the Helm release.
pub(crate) const SYSTEM_NAMESPACE: &str = "pyramid-system";
/// Stands for the namespace of a request that covers all namespaces, as in the Kubernetes API.
pub(crate) const ALL_NAMESPACES: &str = "";
/// The timeout for connecting to the API server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The flags that select a cluster, a namespace and a service account.
#[derive(Clone, Debug, Default, clap::Args)]
#[group(skip)]
pub(crate) struct Args {
    /// Path of the kubeconfig file. Default: KUBECONFIG, or ~/.kube/config.
    #[arg(long, global = true, value_name = "FILE", help_heading = HELP_HEADING)]
    kubeconfig: Option<PathBuf>,

    /// Kubeconfig context to use. Default: the current context.
    #[arg(long, global = true, value_name = "NAME", help_heading = HELP_HEADING)]
    context: Option<String>,

    /// Namespace of the streams and the service account. Default: the context's namespace.
    #[arg(short, long, global = true, value_name = "NAME", help_heading = HELP_HEADING)]
    namespace: Option<String>,

    /// Service account to use for calls to the Writer, such as appends and reads. Default: the account named `default`.
    #[arg(long, global = true, value_name = "NAME", help_heading = HELP_HEADING)]
    service_account: Option<String>,

    /// Directory in which certificates are cached until they expire. Default: ~/.cache.
    // An empty value is treated as unset.
    #[arg(long, global = true, env = "XDG_CACHE_HOME", hide = true, value_name = "DIR",
        value_parser = OsStringValueParser::new().map(PathBuf::from))]
    cache_home: Option<PathBuf>,
}

const HELP_HEADING: &str = "Kubernetes options";
/// The service account that exists in every namespace. The `pyramid-use` role covers only this one.
pub(crate) const DEFAULT_ACCOUNT: &str = "default";

/// A client for one namespace of a cluster, acting as one service account.
#[derive(Clone)]
pub(crate) struct Cluster {
    pub(crate) client: Client,
    /// The API server address and the context name, for error messages.
    server: String,
    /// The namespace of streams whose names are not qualified.
    pub(crate) namespace: String,
    /// The service account that the CLI appends and reads as.
    pub(crate) account: String,
    /// Whether the CLI runs in a Pod of this cluster, and so needs no port forwarding.
    pub(crate) is_in_pod: bool,
    cache: PathBuf,
}

/// The contents of a namespace's bootstrap ConfigMap.
pub(crate) struct DiscoveryConfig {
    bundle_pem: String,
    pub(crate) bootstrap: Bootstrap,
}

impl Args {
    /// Returns whether any flag selects a cluster.
    pub(crate) fn has_flags(&self) -> bool {
        let Self {
            kubeconfig,
            context,
            namespace,
            service_account,
            cache_home: _,
        } = self;
        let names = [context, namespace, service_account];
        kubeconfig.is_some() || names.into_iter().any(Option::is_some)
    }

    /// Makes offered commands repeat the flags that were given.
    pub(crate) fn remember(&self) {
        offer::remember([
            (
                "--kubeconfig",
                self.kubeconfig.as_deref().map(offer::absolute),
            ),
            ("--context", self.context.clone()),
            ("--namespace", self.namespace.clone()),
            ("--service-account", self.service_account.clone()),
        ]);
    }

    /// Returns the value of `--namespace`.
    pub(crate) fn namespace_flag(&self) -> Option<&str> {
        self.namespace.as_deref()
    }

    /// Returns whether there is a kubeconfig with a current context. An unreadable kubeconfig
    /// counts, so that its error is reported.
    pub(crate) fn has_kubeconfig(&self) -> bool {
        match self.read() {
            Ok(kubeconfig) => kubeconfig
                .current_context
                .is_some_and(|name| !name.is_empty()),
            Err(error) => !is_not_found(&error),
        }
    }

    fn read(&self) -> Result<Kubeconfig, KubeconfigError> {
        if let Some(path) = &self.kubeconfig {
            return read_kubeconfig(path);
        }
        let Some(list) = std::env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) else {
            return Kubeconfig::read();
        };
        // Like kubectl, skip missing files and treat an empty context name as unset.
        let files: Vec<PathBuf> = std::env::split_paths(&list)
            .filter(|path| path.exists())
            .collect();
        if files.is_empty() {
            return Err(KubeconfigError::FindPath);
        }
        files
            .iter()
            .try_fold(Kubeconfig::default(), |merged, path| {
                let mut next = read_kubeconfig(path)?;
                next.current_context = next.current_context.filter(|name| !name.is_empty());
                merged.merge(next)
            })
    }

    /// Returns the configuration of the CLI's own Pod, unless a kubeconfig is named or exists.
    fn pod_config(&self) -> Option<Config> {
        let is_named = self.kubeconfig.is_some()
            || self.context.is_some()
            || std::env::var_os("KUBECONFIG").is_some();
        if is_named || !self.read().is_err_and(|error| is_not_found(&error)) {
            return None;
        }
        Config::incluster().ok()
    }

    /// Returns the configuration from the kubeconfig, and the name of its context.
    async fn load(&self) -> anyhow::Result<(Config, String)> {
        let kubeconfig = self.read().map_err(|error| {
            if is_not_found(&error) {
                return anyhow!(
                    "no kubeconfig found: {error}; pass --kubeconfig with the file that `kubectl` \
                     uses, or leave out --namespace, --context and --service-account to use \
                     `pyramid dev`"
                );
            }
            error.into()
        })?;
        let context = self.context.clone();
        let context_name = context
            .clone()
            .or_else(|| kubeconfig.current_context.clone());
        let options = KubeConfigOptions {
            context,
            ..KubeConfigOptions::default()
        };
        let mut clusters = kubeconfig
            .clusters
            .iter()
            .filter_map(|context_name| context_name.cluster.as_ref());
        let has_proxy = clusters.any(|cluster| cluster.proxy_url.is_some());
        let config = Config::from_custom_kubeconfig(kubeconfig, &options).await;
        let mut config = config.map_err(|error| {
            use KubeconfigError::{CurrentContextNotSet, LoadContext};
            if matches!(error, CurrentContextNotSet | LoadContext(_)) {
                return anyhow!(
                    "{error}; pass --context with a name from `kubectl config get-contexts`"
                );
            }
            anyhow::Error::from(error).context("load kubeconfig")
        })?;
        if !has_proxy && bypasses_proxy(&config.cluster_url) {
            config.proxy_url = None;
        }
        Ok((config, context_name.unwrap_or_default()))
    }

    /// Builds a client, without contacting the cluster.
    pub(crate) async fn open(self) -> anyhow::Result<Cluster> {
        let pod_config = self.pod_config();
        let is_in_pod = pod_config.is_some();
        let (mut config, context_name) = match pod_config {
            Some(config) => (config, "of this Pod".to_owned()),
            None => Box::pin(self.load()).await?,
        };
        self.remember();
        // Another shell may have another KUBECONFIG, and the current context may change.
        let file = std::env::var_os("KUBECONFIG").map(PathBuf::from);
        let file = file.filter(|it| it.is_file());
        offer::remember([
            ("--kubeconfig", file.as_deref().map(offer::absolute)),
            ("--context", (!is_in_pod).then(|| context_name.clone())),
            ("--namespace", Some(config.default_namespace.clone())),
        ]);
        let Self {
            namespace,
            service_account,
            cache_home,
            ..
        } = self;
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        // Fail fast. The default retries would block for minutes without any output.
        config.default_retry = false;
        let address = config.cluster_url.to_string();
        let server = format!("{} (context {context_name})", address.trim_end_matches('/'));
        let namespace = namespace.unwrap_or_else(|| config.default_namespace.clone());
        let home = || std::env::home_dir().map(|home| home.join(".cache"));
        let cache = cache_home.filter(|path| path.is_absolute()).or_else(home);
        Ok(Cluster {
            client: Client::try_from(config)
                .map(sanitize::responses)
                .context("load kubeconfig")?,
            server,
            namespace,
            account: service_account.unwrap_or_else(|| DEFAULT_ACCOUNT.to_owned()),
            is_in_pod,
            cache: cache
                .context("no home directory found for the certificate cache; set XDG_CACHE_HOME")?,
        })
    }
}

fn read_kubeconfig(path: &Path) -> Result<Kubeconfig, KubeconfigError> {
    let text = File::open(path).and_then(|file| input::read_text(file, TEXT_BYTES_MAX));
    let text = text.map_err(|error| KubeconfigError::ReadConfig(error, path.to_owned()))?;
    if path.is_file() {
        // This has no limit of its own, but resolves the relative paths in the file.
        Kubeconfig::read_from(path)
    } else {
        Kubeconfig::from_yaml(&text)
    }
}

fn is_not_found(error: &KubeconfigError) -> bool {
    if let KubeconfigError::ReadConfig(error, _) = error {
        return error.kind() == ErrorKind::NotFound;
    }
    matches!(error, KubeconfigError::FindPath)
}

impl Cluster {
    pub(crate) fn label(&self) -> String {
        format!("namespace {} of {}", self.namespace, self.server)
    }

    /// Returns an untyped API for a large kind of which the CLI reads only a field or two. The
    /// typed deserializer of a Pod would add considerably to the binary size.
    pub(crate) fn untyped_api<K>(&self, namespace: &str) -> Api<DynamicObject>
    where
        K: Resource<DynamicType = ()>,
    {
        Api::namespaced_with(
            self.client.clone(),
            namespace,
            &ApiResource::erase::<K>(&()),
        )
    }

    /// Splits a stream name such as `orders` or `shop/orders` into namespace and object name.
    pub(crate) fn split_name<'a>(&'a self, name: &'a StreamName) -> (&'a str, &'a str) {
        name.as_str()
            .split_once('/')
            .unwrap_or((&self.namespace, name.as_str()))
    }

    /// Reads the bootstrap ConfigMap. Returns `None` if the namespace uses no streams.
    pub(crate) async fn discovery(&self) -> anyhow::Result<Option<DiscoveryConfig>> {
        let maps = Api::<ConfigMap>::namespaced(self.client.clone(), &self.namespace);
        let map = match maps.get_opt(CONFIG_MAP).await {
            Ok(map) => map,
            Err(error) => {
                return Err(
                    explain_api_error(self, &error, &ChartRole::USE, &self.namespace).await,
                );
            }
        };
        let Some(mut data) = map.and_then(|map| map.data) else {
            return Ok(None);
        };
        let mut take = |key: &str| {
            let missing = || {
                format!(
                    "ConfigMap {CONFIG_MAP} in {} has no key {key}",
                    self.namespace
                )
            };
            data.remove(key).with_context(missing)
        };
        let bundle_pem = take(TRUST_BUNDLE_KEY)?;
        let bootstrap = take(BOOTSTRAP_KEY)?;
        let bootstrap = Bootstrap::from_json(&bootstrap)
            .with_context(|| format!("parse ConfigMap {CONFIG_MAP} in {}", self.namespace))?;
        Ok(Some(DiscoveryConfig {
            bundle_pem,
            bootstrap,
        }))
    }
}

/// Returns whether the API server is reached without the proxy from the environment.
///
/// `kubectl` bypasses the proxy for localhost and for hosts in `NO_PROXY`, whereas `kube` looks in
/// `NO_PROXY` for the proxy itself.
fn bypasses_proxy(server: &Uri) -> bool {
    is_localhost(server) || Matcher::from_env().intercept(server).is_none()
}

fn is_localhost(server: &Uri) -> bool {
    let host = server.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost"
        || host
            .parse()
            .is_ok_and(|address: IpAddr| address.is_loopback())
}

/// A `ClusterRole` from the Helm chart, which users need to be bound to in a namespace.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ChartRole {
    /// The name of the `ClusterRole`.
    cluster_role: &'static str,
    /// What the role allows, as a verb phrase for messages.
    pub(crate) purpose: &'static str,
    access_rules: &'static [AccessRule],
}

/// One verb on one resource. `subresource` and `name` are empty if they do not apply.
#[derive(Debug, PartialEq, Eq)]
struct AccessRule {
    verb: &'static str,
    group: &'static str,
    resource: &'static str,
    subresource: &'static str,
    name: &'static str,
}

const fn access_rule(verb: &'static str, resource: &'static str) -> AccessRule {
    AccessRule {
        verb,
        group: "",
        resource,
        subresource: "",
        name: "",
    }
}

const fn stream_access_rule(verb: &'static str) -> AccessRule {
    AccessRule {
        group: pyramid_crds::GROUP,
        ..access_rule(verb, "streams")
    }
}

const fn writer_access_rule(verb: &'static str) -> AccessRule {
    AccessRule {
        group: pyramid_crds::GROUP,
        ..access_rule(verb, "writers")
    }
}

impl ChartRole {
    /// Allows appending and reading as the `default` service account of the namespace.
    pub(crate) const USE: Self = Self {
        cluster_role: "pyramid-use",
        purpose: "append and read as a service account",
        access_rules: &[
            AccessRule {
                name: CONFIG_MAP,
                ..access_rule("get", "configmaps")
            },
            AccessRule {
                subresource: "token",
                name: DEFAULT_ACCOUNT,
                ..access_rule("create", "serviceaccounts")
            },
        ],
    };
    /// Allows connecting to the Writers and the issuer in the namespace.
    pub(crate) const CONNECT: Self = Self {
        cluster_role: "pyramid-connect",
        purpose: "connect to Writers and the issuer",
        access_rules: &[
            access_rule("list", "pods"),
            // Port forwarding uses a WebSocket, whose handshake is a `get`.
            AccessRule {
                subresource: "portforward",
                ..access_rule("get", "pods")
            },
            AccessRule {
                subresource: "portforward",
                ..access_rule("create", "pods")
            },
        ],
    };
    /// Allows reading the Pyramid objects of the namespace.
    pub(crate) const VIEW: Self = Self {
        cluster_role: "pyramid-view",
        purpose: "list streams",
        access_rules: &[stream_access_rule("get"), stream_access_rule("list")],
    };
    /// Allows changing the Pyramid objects of the namespace.
    pub(crate) const EDIT: Self = Self {
        cluster_role: "pyramid-edit",
        purpose: "create, update and delete streams",
        access_rules: &[
            stream_access_rule("create"),
            stream_access_rule("patch"),
            stream_access_rule("delete"),
        ],
    };

    /// Allows reading the Writers of the namespace.
    pub(crate) const VIEW_WRITERS: Self = Self {
        purpose: "read Writers",
        access_rules: &[writer_access_rule("get")],
        ..Self::VIEW
    };
    /// Allows changing the Writers of the namespace.
    pub(crate) const ADMIN: Self = Self {
        cluster_role: "pyramid-admin",
        purpose: "change Writers",
        access_rules: &[writer_access_rule("patch")],
    };

    /// Returns the `kubectl` command that grants this role to `user`. `account` is the service
    /// account that the user appends and reads as.
    pub(crate) fn grant_command(&self, namespace: &str, user: &str, account: &str) -> String {
        let cluster_role = self.cluster_role;
        // User names may contain these characters, but object names must not.
        let name = user.replace(['/', '%'], "-");
        if namespace == ALL_NAMESPACES {
            return format!(
                "kubectl create clusterrolebinding '{cluster_role}:{name}' \
                 --clusterrole={cluster_role} --user='{user}'"
            );
        }
        let command = format!(
            "kubectl create rolebinding '{cluster_role}:{name}' --namespace {namespace} \
             --clusterrole={cluster_role} --user='{user}'"
        );
        if *self != Self::USE || account == DEFAULT_ACCOUNT {
            return command;
        }
        format!(
            "{command} && kubectl create role {cluster_role}-{account} --namespace {namespace} \
             --verb=create --resource=serviceaccounts/token --resource-name={account} && kubectl \
             create rolebinding '{cluster_role}-{account}:{name}' --namespace {namespace} \
             --role={cluster_role}-{account} --user='{user}'"
        )
    }

    /// Checks with the API server whether the caller has all permissions of this role.
    pub(crate) async fn is_granted(
        &self,
        cluster: &Cluster,
        namespace: &str,
    ) -> kube::Result<bool> {
        let reviews = Api::<SelfSubjectAccessReview>::all(cluster.client.clone());
        for AccessRule {
            verb,
            group,
            resource,
            subresource,
            name,
        } in self.access_rules
        {
            let some = |text: &str| (!text.is_empty()).then(|| text.to_owned());
            let name = if *subresource == "token" {
                &*cluster.account
            } else {
                *name
            };
            let attributes = ResourceAttributes {
                namespace: some(namespace),
                verb: some(verb),
                group: some(group),
                resource: some(resource),
                subresource: some(subresource),
                name: some(name),
                ..ResourceAttributes::default()
            };
            let spec = SelfSubjectAccessReviewSpec {
                resource_attributes: Some(attributes),
                non_resource_attributes: None,
            };
            let review = SelfSubjectAccessReview {
                spec,
                ..SelfSubjectAccessReview::default()
            };
            let reviewed = reviews.create(&PostParams::default(), &review).await?;
            if !reviewed.status.is_some_and(|status| status.allowed) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns the caller's user name according to the API server.
pub(crate) async fn user(cluster: &Cluster) -> Option<String> {
    let reviews = Api::<SelfSubjectReview>::all(cluster.client.clone());
    let review = reviews
        .create(&PostParams::default(), &SelfSubjectReview::default())
        .await;
    // Errors are ignored, because the name only improves a hint.
    review.ok()?.status?.user_info?.username
}

/// Converts an API error into a message that includes a fix, such as the role to grant.
pub(crate) async fn explain_api_error(
    cluster: &Cluster,
    error: &kube::Error,
    role: &ChartRole,
    namespace: &str,
) -> anyhow::Error {
    if is_missing_crd(error) {
        return anyhow!(
            "Pyramid is not installed in this cluster; install it with `{}`, choose another \
             cluster with --context, or pass --data-dir to use `pyramid dev`",
            install_command(SYSTEM_NAMESPACE)
        );
    }
    let text = api_error_text(cluster, error);
    if !matches!(error, kube::Error::Api(_)) {
        return anyhow!(
            "{text}; choose another cluster with --context, or pass --data-dir to use `pyramid \
             dev`"
        );
    }
    // Quotas and admission policies also return Forbidden, but no role would fix those.
    let is_rbac_denial =
        |status: &Status| status.is_forbidden() && status.message.contains(" cannot ");
    if !matches!(error, kube::Error::Api(status) if is_rbac_denial(status)) {
        return anyhow!("{text}");
    }
    let user = user(cluster).await.unwrap_or_else(|| "USER".to_owned());
    let command = role.grant_command(namespace, &user, &cluster.account);
    MissingRoleError(format!(
        "{text}; an administrator can grant access with `{command}`"
    ))
    .into()
}

/// The Helm chart, as the installation guide names it.
pub(crate) const CHART: &str = "oci://REGISTRY/charts/pyramid";

/// Returns the command that installs the Helm chart.
pub(crate) fn install_command(system: &str) -> String {
    format!(
        "helm install pyramid {CHART} --version {} --namespace {system} --create-namespace --set \
         image.registry=REGISTRY --set defaultWriter.spec.objectStore.bucket=BUCKET",
        env!("CARGO_PKG_VERSION")
    )
}

/// Returns whether the API group is not served. The API server reports this in plain text, whereas
/// it returns a structured status for a missing object.
pub(crate) fn is_missing_crd(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.message.trim() == "404 page not found")
}

/// Returns the API server's error message, or the reason why it could not be reached.
pub(crate) fn api_error_text(cluster: &Cluster, error: &kube::Error) -> String {
    if let kube::Error::Api(status) = error {
        return status.message.clone();
    }
    unreachable_message(&cluster.server, error)
}

/// Includes the server address, because users may not realize that a kubeconfig is in use.
fn unreachable_message(server: &str, error: &kube::Error) -> String {
    // The text of a `Service` error adds nothing to that of its source.
    let cause = if let kube::Error::Service(source) = error {
        error_chain(&**source)
    } else {
        error_chain(error)
    };
    format!("cannot reach the API server {server}: {cause}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn localhost_bypasses_the_proxy() {
        let local = [
            "https://localhost:6443",
            "https://127.0.0.1:6443",
            "https://[::1]:6443",
        ];
        let remote = [
            "https://10.0.0.1:6443",
            "https://localhost.example.com:6443",
        ];
        for (servers, expected) in [(&local[..], true), (&remote[..], false)] {
            for server in servers {
                assert_eq!(is_localhost(&server.parse().unwrap()), expected, "{server}");
            }
        }
    }

    #[test]
    fn unreachable_server_is_reported_with_its_context() {
        let refused = std::io::Error::from(ErrorKind::ConnectionRefused);
        let error = kube::Error::Service(Box::new(refused));
        let expected =
            "cannot reach the API server https://10.0.0.1:6443 (context old): connection refused";
        assert_eq!(
            unreachable_message("https://10.0.0.1:6443 (context old)", &error),
            expected
        );
    }

    #[test]
    fn role_is_granted_by_one_command() {
        assert_eq!(
            ChartRole::CONNECT.grant_command("pyramid-system", "alice@example.com", "web"),
            "kubectl create rolebinding 'pyramid-connect:alice@example.com' --namespace \
             pyramid-system --clusterrole=pyramid-connect --user='alice@example.com'"
        );
    }

    #[test]
    fn non_default_service_account_needs_an_extra_role() {
        let default = ChartRole::USE.grant_command("shop", "alice", DEFAULT_ACCOUNT);
        let web = ChartRole::USE.grant_command("shop", "alice", "web");
        let more = " && kubectl create role pyramid-use-web --namespace shop --verb=create \
                    --resource=serviceaccounts/token --resource-name=web && kubectl create \
                    rolebinding 'pyramid-use-web:alice' --namespace shop --role=pyramid-use-web \
                    --user='alice'";
        assert_eq!(web, format!("{default}{more}"));
    }

    #[test]
    fn binding_name_is_a_valid_object_name() {
        let user = "arn:aws:sts::1:assumed-role/dev/alice";
        let command = ChartRole::VIEW.grant_command("shop", user, DEFAULT_ACCOUNT);
        assert!(command.contains("'pyramid-view:arn:aws:sts::1:assumed-role-dev-alice'"));
        assert!(command.ends_with(&format!("--user='{user}'")), "{command}");
    }

    /// Returns the rules of a role in the Helm chart.
    fn rules(cluster_role: &str) -> String {
        let path = "../../helm/pyramid/templates/roles-user.yaml";
        let roles = std::fs::read_to_string(path).unwrap();
        let name = format!("  name: {cluster_role}\n");
        let found = roles
            .split("\n---\n")
            .find(|document| document.contains(&name))
            .unwrap();
        found.split_once("rules:").unwrap().1.to_owned()
    }

    #[test]
    fn chart_roles_allow_the_required_calls() {
        for role in [
            ChartRole::USE,
            ChartRole::CONNECT,
            ChartRole::VIEW,
            ChartRole::EDIT,
        ] {
            let rules = rules(role.cluster_role);
            for AccessRule {
                verb,
                group,
                resource,
                subresource,
                name,
            } in role.access_rules
            {
                let slash = if subresource.is_empty() { "" } else { "/" };
                let words = [
                    format!("[\"{group}\"]"),
                    format!("\"{resource}{slash}{subresource}\""),
                    format!("\"{verb}\""),
                    (*name).to_owned(),
                ];
                let mut rules = rules.split("- apiGroups:");
                let is_granted = rules.any(|rule| words.iter().all(|word| rule.contains(word)));
                assert!(is_granted, "{} does not allow {words:?}", role.cluster_role);
            }
        }
    }
}
