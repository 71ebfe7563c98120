//! The `pyramid-writer` binary.

use std::error::Error;
use std::io::Write;
use std::process::ExitCode;

use clap::Parser;
use pyramid_runtime::text::error_chain;
use pyramid_runtime::threads;
use pyramid_telemetry::logs;
use pyramid_writer::config::Args;
use pyramid_writer::replica::{self, Addresses, Environment};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Replaces musl's allocator, which is slow with multiple threads.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The exit code for an invalid configuration.
const EX_CONFIG: u8 = pyramid_protocol::ExitCode::Settings as u8;

fn main() -> ExitCode {
    let args = Args::parse();
    if let Err(error) = logs::start(&args.logs) {
        return fail(EX_CONFIG, &error);
    }
    let runtime = match threads::runtime(threads::WRITER_CORES_MAX) {
        Ok(runtime) => runtime,
        Err(error) => return fail(EX_CONFIG, &error),
    };
    match runtime.block_on(run(args)) {
        Ok(()) => ExitCode::SUCCESS,
        Err((code, error)) => fail(code, &*error),
    }
}

type ExitError = (u8, Box<dyn Error + Send + Sync>);

async fn run(args: Args) -> Result<(), ExitError> {
    let failed = |error: replica::Error| -> ExitError { (error.exit_code(), error.into()) };
    let config = args
        .replica
        .into_config()
        .map_err(|error| -> ExitError { (EX_CONFIG, error.into()) })?;
    if let Some(warning) = config.object_store.warning() {
        tracing::warn!("{warning}");
    }
    let mut terminate = signal(SignalKind::terminate())
        .map_err(|error| -> ExitError { (EX_CONFIG, error.into()) })?;
    let (environment, addresses) = Environment::open(
        &config,
        args.listen,
        args.admin_listen,
        Some(args.ops_listen),
    )
    .await
    .map_err(failed)?;
    let ready = move || {
        let mut out = std::io::stdout().lock();
        // Ignore write errors, because the parent process may have closed stdout.
        let Addresses {
            writer,
            admin,
            ops,
            raft,
        } = addresses;
        let raft = raft.map(|raft| format!(" raft={raft}")).unwrap_or_default();
        let ops = ops.map(|ops| format!(" ops={ops}")).unwrap_or_default();
        drop(writeln!(
            out,
            "ready writer={writer} admin={admin}{ops}{raft}"
        ));
        drop(out.flush());
    };
    let shutdown = CancellationToken::new();
    let mut running = replica::run(config, environment, Box::new(ready), shutdown.clone());
    tokio::select! {
        ended = &mut running => return ended.map_err(failed),
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    tracing::info!("shutting down");
    shutdown.cancel();
    running.await.map_err(failed)
}

/// Prints the error and its causes on one line, and returns the exit code.
fn fail(code: u8, error: &(dyn Error + 'static)) -> ExitCode {
    drop(writeln!(
        std::io::stderr(),
        "pyramid-writer: {}",
        error_chain(error)
    ));
    ExitCode::from(code)
}
