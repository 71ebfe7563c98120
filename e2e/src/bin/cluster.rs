//! `pyramid-cluster` runs a three-node Kubernetes cluster on this machine.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, bail};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::log_line;

const USAGE: &str = "\
usage: pyramid-cluster COMMAND [--state DIRECTORY]

  up      start a cluster, or import the current images into a running one
  run     start a cluster that is removed when this process exits or is killed
  down    stop the cluster and remove its state
  status  show which components are running
  keep    wait until standard input is closed, then run down

The state directory holds all files of a cluster. It defaults to .cluster in the checkout.";

/// The default state directory.
const DEFAULT_STATE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../.cluster");

#[tokio::main]
async fn main() -> ExitCode {
    match run().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log_line(&format!("pyramid-cluster: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

async fn run() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let command = arguments.next().context(USAGE)?;
    let state = match (
        arguments.next().as_deref(),
        arguments.next(),
        arguments.next(),
    ) {
        (None, None, None) => PathBuf::from(DEFAULT_STATE_DIR),
        (Some("--state"), Some(state), None) => PathBuf::from(state),
        _ => bail!(USAGE),
    };
    match command.as_str() {
        "up" => {
            let cluster = Cluster::up(&state).await?;
            print(&cluster.export_command())
        }
        "run" => {
            let cluster = Cluster::start(&state).await?;
            print(&cluster.export_command())?;
            std::future::pending().await
        }
        "down" => Cluster::down(&state).await,
        "status" => {
            let cluster = Cluster::attach(&state)?;
            for (unit, runs) in cluster.status() {
                print(&format!(
                    "{unit:<15}{}",
                    if runs { "running" } else { "stopped" }
                ))?;
            }
            print(&cluster.kubectl(&["get", "nodes", "-o", "wide"]).await?)?;
            print(&cluster.export_command())
        }
        "keep" => Cluster::run_cleanup_process(&state).await,
        _ => bail!(USAGE),
    }
}

fn print(text: &str) -> anyhow::Result<()> {
    Ok(writeln!(std::io::stdout(), "{}", text.trim_end())?)
}
