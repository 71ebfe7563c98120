//! `pyramid drain`: stops all appends and waits until the archive has every acknowledged one.

use std::time::Duration;

use anyhow::{anyhow, bail};
use pyramid_protocol::pb::v1::DrainState;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::backend::{Backend, BackendArgs};
use crate::connection::WriterTarget;
use crate::output::{Output, print_notice};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid drain                                # Then stop the Writer, and recover it elsewhere
  pyramid drain --undo                         # Accept appends again

Once this command has succeeded, every acknowledged record is in the archive or was shipped. It
fails while the Writer knows of lost chunks, and `pyramid verify` looks for others. Appends get a
retryable refusal, and reads continue. The Writer stays drained across restarts, but the Writer
that is recovered from it is not.")]
pub(crate) struct Args {
    #[command(flatten)]
    backend: BackendArgs,

    /// On Kubernetes, the Writer as NAME or NAMESPACE/NAME. Default: the one that the namespace has
    /// or uses, or else the default Writer.
    #[arg(value_name = "WRITER")]
    name: Option<String>,

    /// Accept appends again.
    #[arg(long)]
    undo: bool,
}

pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let Args { backend, name, .. } = &args;
    let drained = !args.undo;
    match (backend.clone().resolve()?, name) {
        (Backend::Cluster(cluster), name) => {
            cluster
                .open()
                .await?
                .set_drained(name.as_deref(), drained)
                .await?;
        }
        (Backend::Writer(_), Some(name)) => bail!(
            "{name:?} names a Writer on Kubernetes, but no cluster is selected; pass --namespace or --context"
        ),
        (Backend::Writer(target), None) => set_drained(&target, drained).await?,
    }
    let text = if drained {
        "drained: appends are refused, and all acknowledged ones are archived"
    } else {
        "the Writer accepts appends"
    };
    output.print(text, &json!({ "drained": drained }))
}

async fn set_drained(target: &WriterTarget, drained: bool) -> anyhow::Result<()> {
    let mut admin = target.admin().await?;
    admin.set_drained(drained).await?;
    let mut notices = DelayNotices::new();
    loop {
        let info = admin.leader_info().await?;
        match info.drain_state() {
            DrainState::Unspecified if drained => bail!("another command has undone the drain"),
            DrainState::Draining if drained => notices.print(&info.shipping_error),
            DrainState::RecordsLost if drained => return Err(loss_error(&info.drain_error)),
            DrainState::Unspecified
            | DrainState::Draining
            | DrainState::Drained
            | DrainState::RecordsLost => return Ok(()),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the error for a drain of a Writer with a known loss, which the Writer has described.
pub(crate) fn loss_error(description: &str) -> anyhow::Error {
    anyhow!(
        "the Writer cannot be moved without loss, and refuses appends until `pyramid drain --undo`: \
         {description}"
    )
}

/// Explains a long wait, every few seconds.
pub(crate) struct DelayNotices(Instant);

impl DelayNotices {
    const INTERVAL: Duration = Duration::from_secs(10);

    pub(crate) fn new() -> Self {
        Self(Instant::now())
    }

    pub(crate) fn print(&mut self, reason: &str) {
        if self.0.elapsed() >= Self::INTERVAL {
            self.0 = Instant::now();
            let separator = if reason.is_empty() { "" } else { ": " };
            print_notice(&format!("still waiting for the Writer{separator}{reason}"));
        }
    }
}
