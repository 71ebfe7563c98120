//! The `pyramid-operator` binary: argument parsing, runtime setup and signal handling.

use std::error::Error;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use pyramid_operator::{Config, release, run};
use pyramid_runtime::text::error_chain;
use pyramid_runtime::{open_files, threads};
use pyramid_telemetry::logs;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// The musl allocator is slow in multi-threaded programs.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The maximum number of worker threads. The operator needs little CPU.
const WORKERS_MAX: usize = 4;

/// Runs Writers, configures their permissions, issues certificates and injects pushers.
///
/// The Helm chart starts this program. Configure it with the values of the chart.
#[derive(Debug, Parser)]
#[command(name = "pyramid-operator", version)]
struct Args {
    /// Path to the YAML settings file.
    #[arg(long, value_name = "FILE")]
    settings: PathBuf,
    /// Namespace that the operator runs in.
    #[arg(long, env = "PYRAMID_POD_NAMESPACE", value_name = "NAME")]
    pod_namespace: String,
    /// Name of the operator's Pod.
    #[arg(long, env = "PYRAMID_POD_NAME", value_name = "NAME")]
    pod_name: String,
    /// UID of the operator's Pod. A client outside the Pod must send it to read the metrics.
    #[arg(long, env = "PYRAMID_POD_UID", default_value = "", value_name = "UID")]
    pod_uid: String,
    /// Listen address of the admission webhook (HTTPS).
    #[arg(long, default_value = "[::]:10250", value_name = "ADDRESS")]
    webhook_listen: SocketAddr,
    /// Listen address of the certificate issuer (gRPC over TLS).
    #[arg(long, default_value = "[::]:8443", value_name = "ADDRESS")]
    issuer_listen: SocketAddr,
    /// Listen address for health probes and metrics (plain HTTP).
    #[arg(
        long,
        env = "PYRAMID_OPS_LISTEN",
        default_value = "[::]:8444",
        value_name = "ADDRESS"
    )]
    ops_listen: SocketAddr,
    /// Directory for the operator's key and certificate; should be memory-backed.
    #[arg(long, default_value = "/var/run/pyramid/identity", value_name = "DIR")]
    identity_dir: PathBuf,
    /// Instead of running, check the settings, and wait until the operator has accepted this Writer.
    /// The chart does this after each installation and upgrade.
    #[arg(long, value_name = "WRITER")]
    check_release: Option<Option<String>>,
    #[command(flatten)]
    logs: logs::Args,
}

fn main() -> ExitCode {
    let Args {
        settings,
        pod_namespace: namespace,
        pod_name: pod,
        pod_uid,
        webhook_listen,
        issuer_listen,
        ops_listen,
        identity_dir: identity,
        check_release,
        logs: log_args,
    } = Args::parse();
    if let Err(error) = logs::init(&log_args.filter(), log_args.log_format) {
        return report_error(&error);
    }
    // Panics are only logged, so that one bad Pod cannot take down the webhook.
    logs::log_panics();
    let config = Config {
        settings,
        namespace,
        pod,
        pod_uid,
        webhook_listen,
        issuer_listen,
        ops_listen,
        identity,
    };
    match (threads::runtime(WORKERS_MAX), check_release) {
        (Ok(runtime), None) => runtime.block_on(supervise(config)),
        (Ok(runtime), Some(writer)) => {
            exit_code(runtime.block_on(release::check(&config, writer.as_deref())))
        }
        (Err(error), _) => report_error(&error),
    }
}

async fn supervise(config: Config) -> ExitCode {
    open_files::raise_limit();
    let mut terminate = match signal(SignalKind::terminate()) {
        Ok(terminate) => terminate,
        Err(error) => return report_error(&error),
    };
    let shutdown = CancellationToken::new();
    let mut running = run(config, shutdown.clone());
    let outcome = tokio::select! {
        outcome = &mut running => outcome,
        () = async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = tokio::signal::ctrl_c() => {}
            }
        } => {
            tracing::info!("shutting down");
            shutdown.cancel();
            running.await
        }
    };
    exit_code(outcome)
}

fn exit_code(outcome: Result<(), impl Error + 'static>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report_error(&error),
    }
}

/// Prints the error and its sources on one line.
fn report_error(error: &(dyn Error + 'static)) -> ExitCode {
    drop(writeln!(
        std::io::stderr(),
        "pyramid-operator: {}",
        error_chain(error)
    ));
    ExitCode::FAILURE
}
