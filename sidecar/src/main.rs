//! The `pyramid-pusher` binary.

use std::io::Write;
use std::net::SocketAddr;
use std::process::ExitCode;

use anyhow::Context;
use clap::Parser;
use pyramid_pusher::{Config, ListenAddresses, config, graceful_stop, pod};
use pyramid_runtime::{open_files, threads};
use pyramid_telemetry::{commands, logs};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// musl's allocator is slow with multiple threads.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Reads Pyramid streams and pushes them to the local application.
///
/// The flags are for a standalone pusher. On Kubernetes, the operator injects and configures it.
#[derive(Debug, clap::Parser)]
#[command(
    name = "pyramid-pusher",
    version,
    subcommand_negates_reqs = true,
    args_conflicts_with_subcommands = true
)]
struct Command {
    #[command(subcommand)]
    mode: Option<RunMode>,
    #[command(flatten)]
    config: config::Args,
    #[command(flatten, next_help_heading = "Log options")]
    logs: logs::Args,
}

// These are hidden, because only the webhook uses them.
#[derive(Debug, clap::Subcommand)]
enum RunMode {
    /// Run as an injected sidecar in a Kubernetes pod.
    #[command(hide = true)]
    Run(Box<PodArgs>),
    /// Stop the pushes of this pod's pusher, and wait for those in flight. Appends keep working.
    #[command(hide = true)]
    StopPushes(graceful_stop::Args),
}

#[derive(Debug, clap::Args)]
struct PodArgs {
    #[command(flatten)]
    config: pod::config::Args,
    #[command(flatten)]
    logs: logs::Args,
}

/// The exit code for invalid settings.
const EX_CONFIG: u8 = 78;

/// The maximum number of worker threads. Chunks are decoded on other threads.
const WORKERS_MAX: usize = 2;

fn main() -> ExitCode {
    let command = Command::parse();
    let runtime = threads::runtime(WORKERS_MAX).context("start the runtime");
    let ended = runtime.and_then(|runtime| runtime.block_on(run(command)));
    let Err(error) = ended else {
        return ExitCode::SUCCESS;
    };
    // A failure to write to standard error cannot be reported.
    drop(writeln!(std::io::stderr(), "pyramid-pusher: {error:#}"));
    match error.downcast_ref::<pyramid_pusher::Error>() {
        Some(pyramid_pusher::Error::Task(_)) => ExitCode::FAILURE,
        Some(_) | None if error.is::<graceful_stop::Error>() => ExitCode::FAILURE,
        Some(_) | None => ExitCode::from(EX_CONFIG),
    }
}

async fn run(command: Command) -> anyhow::Result<()> {
    let shutdown = CancellationToken::new();
    let (sender, ready) = oneshot::channel();
    match command.mode {
        None => {
            logs::start(&command.logs)?;
            let config = Config::try_from(command.config)?;
            let writers = config.writers.join(",");
            commands::set_completer(move |words| commands::add_writer(words, &writers));
            let pusher = pyramid_pusher::run(config, sender, shutdown.clone());
            run_until_signal(pusher, ready, shutdown).await
        }
        Some(RunMode::Run(in_pod)) => {
            logs::start(&in_pod.logs)?;
            commands::set_completer(commands::add_namespace);
            let config = pod::Config::try_from(in_pod.config)?;
            let environment = pod::Environment::default();
            let pusher = pod::run(config, environment, sender, shutdown.clone());
            run_until_signal(pusher, ready, shutdown).await
        }
        Some(RunMode::StopPushes(args)) => Ok(graceful_stop::run(&args).await?),
    }
}

/// Runs a pusher until the process receives SIGTERM or SIGINT.
async fn run_until_signal(
    pusher: impl Future<Output = Result<(), pyramid_pusher::Error>>,
    ready: oneshot::Receiver<ListenAddresses>,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    open_files::raise_limit();
    let mut terminate = signal(SignalKind::terminate()).context("install the SIGTERM handler")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("install the SIGINT handler")?;
    let signals = async {
        if let Ok(ListenAddresses { local, kafka, ops }) = ready.await {
            let named = |name, address: Option<SocketAddr>| {
                address
                    .map(|address| format!(" {name}={address}"))
                    .unwrap_or_default()
            };
            let local = named("local", local);
            let ops = named("ops", ops);
            let kafka = named("kafka", kafka);
            // With port 0, this line is the only way for the parent process to learn the ports.
            drop(writeln!(std::io::stdout(), "ready{local}{ops}{kafka}"));
        }
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        shutdown.cancel();
        // Wait for the pusher to finish shutting down.
        std::future::pending::<()>().await;
    };
    tokio::select! {
        ended = pusher => Ok(ended?),
        () = signals => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(arguments: &[&str]) -> Result<&'static str, clap::error::ErrorKind> {
        let command = Command::try_parse_from([&["pyramid-pusher"], arguments].concat());
        command
            .map_err(|error| error.kind())
            .map(|command| match command.mode {
                None => "flags",
                Some(RunMode::Run(_)) => "run",
                Some(RunMode::StopPushes(_)) => "stop-pushes",
            })
    }

    #[test]
    fn each_mode_has_its_own_flags() {
        use clap::error::ErrorKind::{MissingRequiredArgument, UnknownArgument};
        let in_pod = ["run", "--pod-name", "p-0", "--pod-namespace", "shop"];
        let plain = ["--writer", "a:1", "--subscriptions", "s"];
        for (arguments, expected) in [
            (&in_pod[..], Ok("run")),
            (&in_pod[..3], Err(MissingRequiredArgument)),
            (&["stop-pushes"], Ok("stop-pushes")),
            (&plain, Ok("flags")),
            (
                &["--writer=a:1", "--outbox=a", "--outbox-dir=db"],
                Ok("flags"),
            ),
            (&plain[..2], Err(MissingRequiredArgument)),
            (&[], Err(MissingRequiredArgument)),
            (&["stop-pushes", "--writer", "a:1"], Err(UnknownArgument)),
        ] {
            assert_eq!(mode(arguments), expected, "{arguments:?}");
        }
    }
}
