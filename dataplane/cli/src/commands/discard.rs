//! `pyramid discard`: gives up the abandoned records of an epoch.
//!
//! The Writer deletes them, because only it knows for certain which history is live.

use serde_json::json;

use crate::backend::{Backend, BackendArgs, ObjectArgs, no_cluster_error};
use crate::output::{Output, confirm};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid discard 1830571946205

`pyramid verify` lists the abandoned records of each epoch, with the commands that export them.
Records that the Writer serves are never affected, and its own epoch is refused.

The objects may be deleted at once, and so may those that reach the bucket later. Export what you
need, and stop the old Writer and its replication first.")]
pub(crate) struct Args {
    #[command(flatten)]
    backend: BackendArgs,

    /// The epoch, as `pyramid verify` reports it.
    #[arg(value_name = "EPOCH")]
    epoch: u64,

    /// Do not ask for confirmation. Required if standard input is not a terminal.
    #[arg(long)]
    yes: bool,

    #[command(flatten)]
    object: ObjectArgs,
}

pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let Args {
        backend,
        epoch,
        yes,
        object,
    } = args;
    let backend = backend.resolve()?;
    if !yes {
        confirm(&format!(
            "Delete the abandoned records of epoch {epoch} for good, and give up those that its \
             replicas have not handed in?"
        ))
        .await?;
    }
    match (backend, object.name.as_deref()) {
        (Backend::Cluster(cluster), name) => {
            cluster.open().await?.discard_epoch(name, epoch).await?;
        }
        (Backend::Writer(_), Some(name)) => return Err(no_cluster_error(name)),
        (Backend::Writer(target), None) => target.admin().await?.discard_epoch(epoch).await?,
    }
    let text = format!(
        "discarded epoch {epoch}; `pyramid verify` lists its records until they are deleted"
    );
    output.advise([text], [json!({ "discarded_epoch": epoch })])
}
