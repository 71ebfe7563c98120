//! `pyramid drain`: stops all appends and waits until the archive has every acknowledged one.

use std::time::Duration;

use anyhow::{anyhow, bail};
use pyramid_protocol::pb::v1::DrainState;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::backend::{Backend, BackendArgs, no_cluster_error};
use crate::connection::WriterTarget;
use crate::output::{Output, print_notice};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid drain                                # Then recover the Writer elsewhere with the token
  pyramid drain --undo                         # Accept appends again

Once this command has succeeded, every acknowledged record is in the archive or was shipped. It
fails while the Writer knows of lost chunks, and `pyramid verify` looks for others. Appends get a
retryable refusal, and reads continue. The Writer stays drained across restarts, but the Writer
that is recovered from it is not.

Pass the printed token to `pyramid recover --drain-token`, which checks that the bucket holds the
drain. Stop that recovery before --undo, and never use the token afterwards: a recovery sees only
an undo that is in its bucket. The Writer archives it at once, and logs a warning after 3 seconds.")]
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
    let token = match (backend.clone().resolve()?, name) {
        (Backend::Cluster(cluster), name) => {
            cluster
                .open()
                .await?
                .set_drained(name.as_deref(), drained)
                .await?
        }
        (Backend::Writer(_), Some(name)) => return Err(no_cluster_error(name)),
        (Backend::Writer(target), None) => set_drained(&target, drained).await?,
    };
    let text = match &token {
        Some(token) => format!(
            "drained: appends are refused, and all acknowledged ones are archived\n\
             drain token: {token}"
        ),
        None => "the Writer accepts appends".to_owned(),
    };
    output.print_all(
        text.lines(),
        [json!({ "drained": drained, "drain_token": token })],
    )
}

/// Returns the token of the drain, or `None` after an undo.
async fn set_drained(target: &WriterTarget, drained: bool) -> anyhow::Result<Option<String>> {
    let mut admin = target.admin().await?;
    admin.set_drained(drained).await?;
    let mut notices = DelayNotices::new();
    loop {
        let info = admin.leader_info().await?;
        match info.drain_state() {
            DrainState::Unspecified if drained => bail!("another command has undone the drain"),
            DrainState::Draining if drained => notices.print(&info.shipping_error),
            DrainState::RecordsLost if drained => return Err(loss_error(&info.drain_error)),
            DrainState::Unspecified if !info.shipping_error.is_empty() => {
                print_notice(&format!(
                    "warning: the undo may not be archived yet, so a recovery with the drain token \
                     could lose the new appends: {}",
                    info.shipping_error
                ));
                return Ok(None);
            }
            DrainState::Unspecified
            | DrainState::Draining
            | DrainState::Drained
            | DrainState::RecordsLost => return Ok(drained.then_some(info.drain_token)),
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
