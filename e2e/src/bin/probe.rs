//! `pyramid-probe` is the client that the cluster tests run inside Pods.

use std::process::ExitCode;

use clap::Parser;
use pyramid_e2e::probe::{CallArgs, FloodArgs, IssueArgs, MeshProxyArgs, PostArgs};
use pyramid_e2e::process::log_line;

/// Test client that runs inside a Pod.
#[derive(Debug, Parser)]
enum ProbeCommand {
    /// Sleep until the process is terminated.
    Wait,
    /// Request a certificate from the issuer.
    Issue(IssueArgs),
    /// Append one record to a stream.
    Append(CallArgs),
    /// Read a stream.
    Read(CallArgs),
    /// Attach to a subscription.
    Attach(CallArgs),
    /// Send a request to the webhook.
    Post(PostArgs),
    /// Open requests to the webhook and the issuer, and never complete them.
    Flood(FloodArgs),
    /// Act as a service mesh proxy.
    Mesh(MeshProxyArgs),
}

#[tokio::main]
async fn main() -> ExitCode {
    let result = match ProbeCommand::parse() {
        ProbeCommand::Wait => {
            std::future::pending::<()>().await;
            Ok(())
        }
        ProbeCommand::Issue(issue) => issue.run().await.and_then(|outcome| outcome.print()),
        ProbeCommand::Append(call) => call.append().await.and_then(|outcome| outcome.print()),
        ProbeCommand::Read(call) => call.read().await.and_then(|outcome| outcome.print()),
        ProbeCommand::Attach(call) => call.attach().await.and_then(|outcome| outcome.print()),
        ProbeCommand::Post(post) => post.run().await.and_then(|outcome| outcome.print()),
        ProbeCommand::Flood(flood) => flood.run().await.and_then(|outcome| outcome.print()),
        ProbeCommand::Mesh(mesh) => mesh.run().await,
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log_line(&format!("pyramid-probe: {error:#}"));
            ExitCode::FAILURE
        }
    }
}
