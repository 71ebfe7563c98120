//! A cluster of Kubernetes, as the caller's kubeconfig leads to it: what `kubectl` talks to.
//!
//! The Writer of a stream is found in the ConfigMap that the operator writes for pushers
//! ([`Cluster::target_of`]), and reached through the API server ([`forward`]). The command is there
//! one of the service accounts of its namespace, with a certificate for a token of it
//! ([`account`]). Which streams there are, their objects say ([`streams`]). What the API server
//! refuses is told with the command that gives the [`right`](Right).
//!
//! Which API servers are reached without the proxy that the environment names.
//!
//! `kubectl` passes by it for what `NO_PROXY` says and for this machine. `kube` looks in `NO_PROXY` for
//! the proxy itself.
//!
//! [`Right`]: what the API server must let the caller do, and the command that lets it.

pub(crate) mod connect;
pub(crate) mod streams;

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::PathBuf;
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
use pyramid_protocol::StreamName;
use pyramid_protocol::bootstrap::{BOOTSTRAP_KEY, Bootstrap, CONFIG_MAP, TRUST_BUNDLE_KEY};

/// Where the chart is installed, unless something else is known.
pub(crate) const SYSTEM: &str = "pyramid-system";
/// How long the API server may take to take a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Which cluster is meant, and as whom.
#[derive(Clone, Debug, Default, clap::Args)]
#[group(skip)]
pub(crate) struct Args {
    /// The kubeconfig that leads to the cluster. Default: KUBECONFIG, else ~/.kube/config.
    #[arg(long, global = true, value_name = "FILE", help_heading = HEADING)]
    kubeconfig: Option<PathBuf>,

    /// A context of the kubeconfig. Default: the current one.
    #[arg(long, global = true, value_name = "NAME", help_heading = HEADING)]
    context: Option<String>,

    /// The namespace of streams, and of the service account. Default: that of the context.
    #[arg(long, global = true, value_name = "NAME", help_heading = HEADING)]
    namespace: Option<String>,

    /// As which service account the command appends and reads. Default: default.
    #[arg(long, global = true, value_name = "NAME", help_heading = HEADING)]
    service_account: Option<String>,

    /// Below it certificates are kept as long as they live. Default: ~/.cache.
    // An empty one counts as none.
    #[arg(long, global = true, env = "XDG_CACHE_HOME", hide = true, value_name = "DIR",
        value_parser = OsStringValueParser::new().map(PathBuf::from))]
    cache_home: Option<PathBuf>,
}

const HEADING: &str = "Streams of a cluster";
/// The service account that each namespace has. The role `pyramid-use` names no other one.
const DEFAULT_ACCOUNT: &str = "default";

/// A cluster, a namespace of it, and a service account there.
#[derive(Clone)]
pub(crate) struct Cluster {
    pub(crate) client: Client,
    /// The address of its API server and the context that names it, for people.
    server: String,
    /// Where streams are that are named without one.
    pub(crate) namespace: String,
    /// The service account as which the command appends and reads.
    pub(crate) account: String,
    cache: PathBuf,
}

/// What the operator tells a namespace.
pub(crate) struct Known {
    bundle_pem: String,
    pub(crate) bootstrap: Bootstrap,
}

impl Args {
    /// Whether something says that a cluster is meant.
    pub(crate) fn is_named(&self) -> bool {
        let Self { kubeconfig, context, namespace, service_account, cache_home: _ } = self;
        let names = [context, namespace, service_account];
        kubeconfig.is_some() || names.into_iter().any(Option::is_some)
    }

    /// Whether there is a kubeconfig with a current context. One that cannot be read counts:
    /// whoever has it wants to know.
    pub(crate) fn finds_one(&self) -> bool {
        match self.read() {
            Ok(kubeconfig) => kubeconfig.current_context.is_some_and(|name| !name.is_empty()),
            Err(error) => !is_absent(&error),
        }
    }

    fn read(&self) -> Result<Kubeconfig, KubeconfigError> {
        if let Some(path) = &self.kubeconfig {
            return Kubeconfig::read_from(path);
        }
        let Some(list) = std::env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) else {
            return Kubeconfig::read();
        };
        // As kubectl does: what is missing of several files is left out, and an empty name is none.
        let files: Vec<PathBuf> =
            std::env::split_paths(&list).filter(|path| path.exists()).collect();
        if files.is_empty() {
            return Err(KubeconfigError::FindPath);
        }
        files.iter().try_fold(Kubeconfig::default(), |merged, path| {
            let mut next = Kubeconfig::read_from(path)?;
            next.current_context = next.current_context.filter(|name| !name.is_empty());
            merged.merge(next)
        })
    }

    /// The cluster. Nothing is asked yet.
    ///
    /// # Errors
    ///
    /// The kubeconfig does not lead to one.
    pub(crate) async fn open(self) -> anyhow::Result<Cluster> {
        let kubeconfig = self.read().map_err(|error| {
            if is_absent(&error) {
                return anyhow!(
                    "there is no kubeconfig: {error}; give --kubeconfig with the file that \
                     `kubectl` uses"
                );
            }
            error.into()
        })?;
        let Self { kubeconfig: _, context, namespace, service_account, cache_home } = self;
        let named = context.clone().or_else(|| kubeconfig.current_context.clone());
        let options = KubeConfigOptions { context, ..KubeConfigOptions::default() };
        let mut clusters = kubeconfig.clusters.iter().filter_map(|named| named.cluster.as_ref());
        let names_proxies = clusters.any(|cluster| cluster.proxy_url.is_some());
        let config = Config::from_custom_kubeconfig(kubeconfig, &options).await;
        let mut config = config.map_err(|error| {
            use KubeconfigError::{CurrentContextNotSet, LoadContext};
            if matches!(error, CurrentContextNotSet | LoadContext(_)) {
                return anyhow!(
                    "{error}; give --context with a name of `kubectl config get-contexts`"
                );
            }
            anyhow::Error::from(error).context("the kubeconfig")
        })?;
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        // People see an error and call again; the retries would be silent for minutes.
        config.default_retry = false;
        if !names_proxies && is_passed_by(&config.cluster_url) {
            config.proxy_url = None;
        }
        let address = config.cluster_url.to_string();
        let server = format!(
            "{} of the context {}",
            address.trim_end_matches('/'),
            named.unwrap_or_default()
        );
        let namespace = namespace.unwrap_or_else(|| config.default_namespace.clone());
        let home = || std::env::home_dir().map(|home| home.join(".cache"));
        let cache = cache_home.filter(|path| path.is_absolute()).or_else(home);
        Ok(Cluster {
            client: Client::try_from(config).context("the kubeconfig")?,
            server,
            namespace,
            account: service_account.unwrap_or_else(|| DEFAULT_ACCOUNT.to_owned()),
            cache: cache.context("there is no home directory; set XDG_CACHE_HOME")?,
        })
    }
}

/// Nobody has made one.
fn is_absent(error: &KubeconfigError) -> bool {
    if let KubeconfigError::ReadConfig(error, _) = error {
        return error.kind() == ErrorKind::NotFound;
    }
    matches!(error, KubeconfigError::FindPath)
}

impl Cluster {
    /// Objects of a kind with many fields, of which the command reads one or two: code that knows all
    /// fields of a Pod would be a large part of the program.
    pub(crate) fn untyped<K>(&self, namespace: &str) -> Api<DynamicObject>
    where
        K: Resource<DynamicType = ()>,
    {
        Api::namespaced_with(self.client.clone(), namespace, &ApiResource::erase::<K>(&()))
    }

    /// Namespace and name of a stream: `orders`, or `shop/orders` for one of another namespace.
    pub(crate) fn place<'a>(&'a self, name: &'a StreamName) -> (&'a str, &'a str) {
        name.as_str().split_once('/').unwrap_or((&self.namespace, name.as_str()))
    }

    /// What the operator tells this namespace; nothing if it uses no stream.
    pub(crate) async fn known(&self) -> anyhow::Result<Option<Known>> {
        let maps = Api::<ConfigMap>::namespaced(self.client.clone(), &self.namespace);
        let map = match maps.get_opt(CONFIG_MAP).await {
            Ok(map) => map,
            Err(error) => return Err(explain(self, &error, &Right::USE, &self.namespace).await),
        };
        let Some(mut data) = map.and_then(|map| map.data) else { return Ok(None) };
        let mut take = |key: &str| {
            let what = || format!("the ConfigMap {CONFIG_MAP} in {} has no {key}", self.namespace);
            data.remove(key).with_context(what)
        };
        let (bundle_pem, bootstrap) = (take(TRUST_BUNDLE_KEY)?, take(BOOTSTRAP_KEY)?);
        let bootstrap = Bootstrap::from_json(&bootstrap)
            .with_context(|| format!("the ConfigMap {CONFIG_MAP} in {}", self.namespace))?;
        Ok(Some(Known { bundle_pem, bootstrap }))
    }
}

/// Whether nothing in the environment leads calls to this server over a proxy.
fn is_passed_by(server: &Uri) -> bool {
    is_here(server) || Matcher::from_env().intercept(server).is_none()
}

fn is_here(server: &Uri) -> bool {
    let host = server.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// What some calls need, in one namespace. The chart has a role for each.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Right {
    /// The role of the chart, for all namespaces.
    role: &'static str,
    /// What it lets people do.
    pub(crate) purpose: &'static str,
    calls: &'static [Call],
}

/// One verb on one resource, `SUBRESOURCE` and name empty if there is none.
#[derive(Debug, PartialEq, Eq)]
struct Call {
    verb: &'static str,
    group: &'static str,
    resource: &'static str,
    subresource: &'static str,
    name: &'static str,
}

const fn call(verb: &'static str, resource: &'static str) -> Call {
    Call { verb, group: "", resource, subresource: "", name: "" }
}

const fn on_streams(verb: &'static str) -> Call {
    Call { group: pyramid_crds::GROUP, ..call(verb, "streams") }
}

impl Right {
    /// To append and read as a service account of the namespace: `default`, as far as the role goes.
    pub(crate) const USE: Self = Self {
        role: "pyramid-use",
        purpose: "append and read as its service accounts",
        calls: &[
            Call { name: CONFIG_MAP, ..call("get", "configmaps") },
            Call {
                subresource: "token",
                name: DEFAULT_ACCOUNT,
                ..call("create", "serviceaccounts")
            },
        ],
    };
    /// To reach Writers, or the operator's issuer, that are in the namespace.
    pub(crate) const CONNECT: Self = Self {
        role: "pyramid-connect",
        purpose: "reach Writers and the issuer",
        calls: &[
            call("list", "pods"),
            // A port is forwarded over a WebSocket, which begins as a `get`.
            Call { subresource: "portforward", ..call("get", "pods") },
            Call { subresource: "portforward", ..call("create", "pods") },
        ],
    };
    /// To see the objects of the namespace.
    pub(crate) const VIEW: Self = Self {
        role: "pyramid-view",
        purpose: "list streams",
        calls: &[on_streams("get"), on_streams("list")],
    };
    /// To change them.
    pub(crate) const EDIT: Self = Self {
        role: "pyramid-edit",
        purpose: "create, change and remove streams",
        calls: &[on_streams("create"), on_streams("patch"), on_streams("delete")],
    };

    /// The command with which an administrator gives it. `account`: the service account as which the
    /// caller appends and reads.
    pub(crate) fn grant(&self, namespace: &str, user: &str, account: &str) -> String {
        let role = self.role;
        // Names of objects have neither, names of people may.
        let name = user.replace(['/', '%'], "-");
        let command = format!(
            "kubectl create rolebinding '{role}:{name}' --namespace {namespace} \
             --clusterrole={role} --user='{user}'"
        );
        if *self != Self::USE || account == DEFAULT_ACCOUNT {
            return command;
        }
        format!(
            "{command}; kubectl create role {role}-{account} --namespace {namespace} --verb=create \
             --resource=serviceaccounts/token --resource-name={account}; kubectl create rolebinding \
             '{role}-{account}:{name}' --namespace {namespace} --role={role}-{account} \
             --user='{user}'"
        )
    }

    /// Whether the caller has it.
    ///
    /// # Errors
    ///
    /// The API server does not say.
    pub(crate) async fn is_given(&self, cluster: &Cluster, namespace: &str) -> kube::Result<bool> {
        let reviews = Api::<SelfSubjectAccessReview>::all(cluster.client.clone());
        for Call { verb, group, resource, subresource, name } in self.calls {
            let some = |text: &str| (!text.is_empty()).then(|| text.to_owned());
            let name = if *subresource == "token" { &*cluster.account } else { *name };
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
            let review = SelfSubjectAccessReview { spec, ..SelfSubjectAccessReview::default() };
            let reviewed = reviews.create(&PostParams::default(), &review).await?;
            if !reviewed.status.is_some_and(|status| status.allowed) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Whom the API server takes the caller for.
pub(crate) async fn user(cluster: &Cluster) -> Option<String> {
    let reviews = Api::<SelfSubjectReview>::all(cluster.client.clone());
    let review = reviews.create(&PostParams::default(), &SelfSubjectReview::default()).await;
    // Who may not even ask is told the rest all the same.
    review.ok()?.status?.user_info?.username
}

/// What the API server said, and what to do if a right is missing.
pub(crate) async fn explain(
    cluster: &Cluster,
    error: &kube::Error,
    right: &Right,
    namespace: &str,
) -> anyhow::Error {
    if is_unknown_kind(error) {
        return anyhow!(
            "this cluster has no Pyramid; install it with `{}`, choose another one with --context, or \
             give --data-dir with the directory of a `pyramid dev`",
            install(SYSTEM)
        );
    }
    let text = said(cluster, error);
    if !matches!(error, kube::Error::Api(_)) {
        return anyhow!(
            "{text}; choose another cluster with --context, or for a `pyramid dev` give --data-dir"
        );
    }
    // What a quota or a policy forbids is forbidden as well, and no right helps.
    let lacks_a_right =
        |status: &Status| status.is_forbidden() && status.message.contains(" cannot ");
    if !matches!(error, kube::Error::Api(status) if lacks_a_right(status)) {
        return anyhow!("{text}");
    }
    let user = user(cluster).await.unwrap_or_else(|| "USER".to_owned());
    let command = right.grant(namespace, &user, &cluster.account);
    anyhow!("{text}; an administrator gives the right with `{command}`")
}

/// Installs the chart.
pub(crate) fn install(system: &str) -> String {
    format!(
        "helm install pyramid helm/pyramid --namespace {system} --create-namespace --set \
         image.repository=REGISTRY/pyramid-operator --set \
         writer.image.repository=REGISTRY/pyramid-writer --set \
         pusher.image.repository=REGISTRY/pyramid-pusher --set \
         defaultWriter.spec.objectStorage.bucket=BUCKET"
    )
}

/// Whether the API server knows neither the kind nor its group. It says so in plain text, where it has
/// more to say of an object that is not there.
pub(crate) fn is_unknown_kind(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.message.trim() == "404 page not found")
}

/// What the API server said, or why it said nothing.
pub(crate) fn said(cluster: &Cluster, error: &kube::Error) -> String {
    if let kube::Error::Api(status) = error {
        return status.message.clone();
    }
    unanswered(&cluster.server, error)
}

/// Names the server, because people may have forgotten that a kubeconfig leads to it.
fn unanswered(server: &str, error: &kube::Error) -> String {
    let mut text = format!("the API server {server} does not answer");
    let mut cause: Option<&dyn std::error::Error> = Some(error);
    if let kube::Error::Service(source) = error {
        // The text of the error itself adds nothing.
        cause = Some(&**source);
    }
    while let Some(error) = cause {
        let next = error.to_string();
        // Some say their cause in their own text.
        if !text.ends_with(&next) {
            text = format!("{text}: {next}");
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_is_reached_without_a_proxy() {
        let here = ["https://localhost:6443", "https://127.0.0.1:6443", "https://[::1]:6443"];
        let elsewhere = ["https://10.0.0.1:6443", "https://localhost.example.com:6443"];
        for (servers, expected) in [(&here[..], true), (&elsewhere[..], false)] {
            for server in servers {
                assert_eq!(is_here(&server.parse().unwrap()), expected, "{server}");
            }
        }
    }

    #[test]
    fn a_server_that_does_not_answer_is_named_with_its_context() {
        let refused = std::io::Error::from(ErrorKind::ConnectionRefused);
        let error = kube::Error::Service(Box::new(refused));
        let expected = "the API server https://10.0.0.1:6443 of the context old does not answer: \
                        connection refused";
        assert_eq!(unanswered("https://10.0.0.1:6443 of the context old", &error), expected);
    }

    #[test]
    fn a_right_is_given_by_one_command() {
        assert_eq!(
            Right::CONNECT.grant("pyramid-system", "alice@example.com", "web"),
            "kubectl create rolebinding 'pyramid-connect:alice@example.com' --namespace \
             pyramid-system --clusterrole=pyramid-connect --user='alice@example.com'"
        );
    }

    #[test]
    fn another_service_account_than_default_needs_a_role_of_its_own() {
        let default = Right::USE.grant("shop", "alice", DEFAULT_ACCOUNT);
        let web = Right::USE.grant("shop", "alice", "web");
        let more = "; kubectl create role pyramid-use-web --namespace shop --verb=create \
                    --resource=serviceaccounts/token --resource-name=web; kubectl create \
                    rolebinding 'pyramid-use-web:alice' --namespace shop --role=pyramid-use-web \
                    --user='alice'";
        assert_eq!(web, format!("{default}{more}"));
    }

    #[test]
    fn a_binding_has_a_name_that_objects_may_have() {
        let user = "arn:aws:sts::1:assumed-role/dev/alice";
        let command = Right::VIEW.grant("shop", user, DEFAULT_ACCOUNT);
        assert!(command.contains("'pyramid-view:arn:aws:sts::1:assumed-role-dev-alice'"));
        assert!(command.ends_with(&format!("--user='{user}'")), "{command}");
    }

    /// The rules of the role of this name, as the chart has them.
    fn rules(role: &str) -> String {
        let path = "../../helm/pyramid/templates/roles-user.yaml";
        let roles = std::fs::read_to_string(path).unwrap();
        let name = format!("  name: {role}\n");
        let found = roles.split("\n---\n").find(|document| document.contains(&name)).unwrap();
        found.split_once("rules:").unwrap().1.to_owned()
    }

    #[test]
    fn the_chart_has_a_role_for_each_right_that_lets_do_it() {
        for right in [Right::USE, Right::CONNECT, Right::VIEW, Right::EDIT] {
            let rules = rules(right.role);
            for Call { verb, group, resource, subresource, name } in right.calls {
                let slash = if subresource.is_empty() { "" } else { "/" };
                let words = [
                    format!("[\"{group}\"]"),
                    format!("\"{resource}{slash}{subresource}\""),
                    format!("\"{verb}\""),
                    (*name).to_owned(),
                ];
                let mut rules = rules.split("- apiGroups:");
                let is_given = rules.any(|rule| words.iter().all(|word| rule.contains(word)));
                assert!(is_given, "{} does not let {words:?}", right.role);
            }
        }
    }
}
