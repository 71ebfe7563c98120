//! Decides whether a command works on a single Writer or on a Kubernetes cluster.
//!
//! A cluster is used if a flag selects one. It is also used if there is a kubeconfig, no flag
//! selects a Writer, the working directory has no `pyramid dev`, and the CLI is not running in a
//! pod. When invoked as `kubectl pyramid`, the CLI also ignores a local `pyramid dev`.

use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use clap::parser::ValueSource::{CommandLine, EnvVariable};
use clap::{Arg, ArgMatches, Command, Id};
use pyramid_protocol::StreamName;

use crate::admin::AdminConnection;
use crate::cluster;
use crate::connection::{Args, WriterTarget, managed_by_operator_error};
use crate::demo_build::CLUSTER_ADVICE;
use crate::dev_dir::is_dev_dir;

/// Selects a Writer on Kubernetes.
#[derive(Debug, clap::Args)]
pub(crate) struct ObjectArgs {
    /// On Kubernetes, the Writer as NAME or NAMESPACE/NAME. Default: the one that the namespace has
    /// or uses, or else the default Writer.
    #[arg(value_name = "WRITER")]
    pub(crate) name: Option<String>,
}

/// The error for the name of a Writer in a command that does not use a cluster.
pub(crate) fn no_cluster_error(name: &str) -> anyhow::Error {
    anyhow!("{name:?} names a Writer on Kubernetes, but no cluster is selected; {CLUSTER_ADVICE}")
}

/// The flags that select a Writer or a cluster.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct BackendArgs {
    #[command(flatten)]
    writer: Args,

    #[command(flatten)]
    cluster: cluster::Args,

    /// Whether the CLI was invoked as a `kubectl` plugin.
    #[arg(skip = is_called_by_kubectl())]
    is_plugin: bool,
}

/// The system that hosts the streams.
pub(crate) enum Backend {
    Writer(Box<WriterTarget>),
    Cluster(cluster::Args),
}

impl Backend {
    /// Returns the Writer of a stream and the name of the stream on that Writer.
    pub(crate) async fn resolve_stream(
        self,
        name: StreamName,
    ) -> anyhow::Result<(WriterTarget, StreamName)> {
        match self {
            Self::Writer(target) => Ok((*target, name)),
            Self::Cluster(cluster) => cluster.open().await?.resolve_stream(&name).await,
        }
    }
}

impl BackendArgs {
    /// Resolves the flags. Fails if they conflict, or if the selected `pyramid dev` is not running.
    pub(crate) fn resolve(self) -> anyhow::Result<Backend> {
        if self.selects_cluster()? {
            self.cluster.remember();
            return Ok(Backend::Cluster(self.cluster));
        }
        Ok(Backend::Writer(Box::new(self.writer.target()?)))
    }

    pub(crate) fn data_dir(&self) -> &Path {
        self.writer.data_dir()
    }

    /// Makes offered commands repeat the flags that were given, for a command that may not connect.
    pub(crate) fn remember(&self) {
        self.writer.remember();
        self.cluster.remember();
    }

    /// Returns the value of `-n` if it is a number. Namespaces can have such names, so the long
    /// form of the flag is not reported.
    pub(crate) fn numeric_short_namespace(&self) -> Option<u64> {
        let is_long = std::env::args_os().any(|it| it.to_string_lossy().starts_with("--namespace"));
        self.cluster
            .namespace_flag()
            .filter(|_| !is_long)?
            .parse()
            .ok()
    }

    fn selects_cluster(&self) -> anyhow::Result<bool> {
        let Self {
            writer,
            cluster,
            is_plugin,
        } = self;
        let has_writer_flag = writer.has_writer_flag() || writer.data_dir.is_some();
        if cluster.has_flags() && has_writer_flag {
            bail!(
                "--writer and --data-dir (or PYRAMID_WRITER and PYRAMID_DATA_DIR) cannot be \
                 combined with --kubeconfig, --context, --namespace or --service-account"
            );
        }
        let is_explicit = cluster.has_flags() || (*is_plugin && !has_writer_flag);
        Ok(is_explicit
            || (writer.pusher().is_none() && writer.has_no_target() && cluster.has_kubeconfig()))
    }

    /// Resolves the flags, and then works like [`Backend::resolve_stream`].
    pub(crate) async fn resolve_stream(
        self,
        name: StreamName,
    ) -> anyhow::Result<(WriterTarget, StreamName)> {
        self.resolve()?.resolve_stream(name).await
    }

    /// Fails if the flags select a cluster, for commands that need direct access to a Writer.
    /// `alternative` explains what to do on a cluster instead.
    pub(crate) fn require_writer(self, alternative: &str) -> anyhow::Result<Args> {
        if self.selects_cluster()? {
            bail!(
                "not supported on a Kubernetes cluster: {alternative} (to use another Writer, pass \
                 --writer or --data-dir)"
            );
        }
        Ok(self.writer)
    }

    /// Connects to the Admin service. This fails on a cluster, where only the operator may use it.
    pub(crate) async fn admin(self) -> anyhow::Result<AdminConnection> {
        match self.resolve()? {
            Backend::Writer(target) => target.admin().await,
            Backend::Cluster(_) => Err(managed_by_operator_error()),
        }
    }
}

impl Args {
    /// Like [`BackendArgs::require_writer`], for a command without cluster flags.
    pub(crate) fn require_writer(self, alternative: &str) -> anyhow::Result<Self> {
        let cluster = cluster::Args::default();
        let backend = BackendArgs {
            writer: self,
            cluster,
            is_plugin: is_called_by_kubectl(),
        };
        backend.require_writer(alternative)
    }
}

/// Returns the parser without the variables that would lead a command away from the instance that its
/// flags name, or `None` if no such variable is set. A pasted command then means the same in any shell.
pub(crate) fn without_rival_variables(
    parser: fn() -> Command,
    matches: &ArgMatches,
) -> Option<Command> {
    let (name, mut leaf) = matches.subcommand()?;
    while let Some((_, below)) = leaf.subcommand() {
        leaf = below;
    }
    let has = |ids: &[&str], source| {
        let mut given = leaf.ids().map(Id::as_str);
        given.any(|it| ids.contains(&it) && leaf.value_source(it) == Some(source))
    };
    // For these two, the directory is the one to create.
    let names_dev = has(&["data_dir"], CommandLine)
        && !["dev", "recover"].contains(&name)
        && leaf
            .get_one::<PathBuf>("data_dir")
            .is_some_and(|it| is_dev_dir(it));
    let rivals: &[&str] = if has(&["kubeconfig", "context", "namespace"], CommandLine) {
        &["writer", "data_dir"]
    } else if names_dev && has(&["writer", "admin"], EnvVariable) {
        &["writer", "admin", "tls", "object_store", "kek_file"]
    } else if names_dev {
        &["object_store", "kek_file"]
    } else {
        &[]
    };
    has(rivals, EnvVariable).then(|| without_variables(parser(), rivals))
}

fn without_variables(command: Command, ids: &[&str]) -> Command {
    let is_listed = |argument: &Arg| ids.contains(&argument.get_id().as_str());
    command
        .mut_args(|it| if is_listed(&it) { it.env(None) } else { it })
        .mut_subcommands(|it| without_variables(it, ids))
}

/// `kubectl pyramid` runs an executable named `kubectl-pyramid`.
fn is_called_by_kubectl() -> bool {
    let name = std::env::args_os().next().map(PathBuf::from);
    let name = name.as_deref().and_then(Path::file_name);
    name.is_some_and(|name| name.to_string_lossy().starts_with("kubectl-"))
}
