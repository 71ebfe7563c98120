//! [`Places`]: where streams are that a command is about: at a Writer, or on a cluster of
//! Kubernetes.
//!
//! A cluster is meant if a flag names one. It is also meant if nothing says which Writer is, no
//! `pyramid dev` belongs to this folder, and this is no pod, but there is a kubeconfig: what
//! `kubectl` talks to. As `kubectl pyramid` the command leaves a `pyramid dev` of this folder
//! alone, too.

use anyhow::bail;
use pyramid_protocol::StreamName;

use crate::admin::Admin;
use crate::cluster;
use crate::connection::{Args, Target, objects_say};

/// Which streams are meant.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Places {
    #[command(flatten)]
    writer: Args,

    #[command(flatten)]
    cluster: cluster::Args,

    /// Whether `kubectl` has called.
    #[arg(skip = is_called_by_kubectl())]
    is_plugin: bool,
}

/// What has the streams.
pub(crate) enum Place {
    /// One Writer, with all that it has.
    Writer(Box<Target>),
    /// The namespaces of a cluster.
    Cluster(cluster::Args),
}

impl Places {
    /// Decides what is meant.
    ///
    /// # Errors
    ///
    /// Flags name two of them, or one that is not there.
    pub(crate) fn place(self) -> anyhow::Result<Place> {
        if self.means_a_cluster()? {
            return Ok(Place::Cluster(self.cluster));
        }
        Ok(Place::Writer(Box::new(self.writer.target()?)))
    }

    fn means_a_cluster(&self) -> anyhow::Result<bool> {
        let Self { writer, cluster, is_plugin } = self;
        let names_a_writer = writer.names_a_writer() || writer.data_dir.is_some();
        if cluster.is_named() && names_a_writer {
            bail!(
                "--writer and --data-dir name one Writer; leave them and PYRAMID_WRITER and \
                 PYRAMID_DATA_DIR out for a stream of a cluster, or --kubeconfig, --context, \
                 --namespace and --service-account for one of that Writer"
            );
        }
        let is_asked = cluster.is_named() || (*is_plugin && !names_a_writer);
        Ok(is_asked || (writer.pusher().is_none() && writer.is_bare() && cluster.finds_one()))
    }

    /// The Writer of a stream, and the name that the stream has there.
    ///
    /// # Errors
    ///
    /// There is none, or it cannot be reached.
    pub(crate) async fn target_of(self, name: StreamName) -> anyhow::Result<(Target, StreamName)> {
        match self.place()? {
            Place::Writer(target) => Ok((*target, name)),
            Place::Cluster(cluster) => cluster.open().await?.target_of(&name).await,
        }
    }

    /// The Admin service of the Writer.
    ///
    /// # Errors
    ///
    /// As [`Target::admin`]; that of a cluster is the operator's alone.
    pub(crate) async fn admin(self) -> anyhow::Result<Admin> {
        match self.place()? {
            Place::Writer(target) => target.admin().await,
            Place::Cluster(_) => Err(objects_say()),
        }
    }
}

impl Args {
    /// The same, for a command that is about one Writer and does nothing on a cluster.
    ///
    /// # Errors
    ///
    /// A cluster is meant. `instead` reads on behind "on a cluster" and says what to do there.
    pub(crate) fn of_a_writer(self, instead: &str) -> anyhow::Result<Self> {
        let cluster = cluster::Args::default();
        let places = Places { writer: self, cluster, is_plugin: is_called_by_kubectl() };
        if places.means_a_cluster()? {
            bail!("on a cluster {instead}; for another Writer give --writer or --data-dir");
        }
        Ok(places.writer)
    }
}

/// `kubectl pyramid` runs the program of the name `kubectl-pyramid`.
fn is_called_by_kubectl() -> bool {
    let name = std::env::args_os().next().map(std::path::PathBuf::from);
    let name = name.as_deref().and_then(std::path::Path::file_name);
    name.is_some_and(|name| name.to_string_lossy().starts_with("kubectl-"))
}
