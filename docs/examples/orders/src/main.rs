//! A sample application that copies a stream into a `SQLite` table, each record exactly once.
//!
//! The pusher calls [`service`], which passes the request to [`consumer::push`]. That function is
//! all that an application needs, and `docs/guides/write-a-consumer.md` explains it. Rows and
//! position stay consistent across a crash, and a push that starts at another position gets
//! `WrongOffset`.
//!
//! In addition, [`produce`] appends numbered orders through the pod's pusher, and [`check`]
//! verifies what was received. [`timing`] supports long, measured runs.

mod check;
mod consumer;
mod database;
mod http;
mod produce;
mod reject;
mod service;
mod timing;

use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::{Parser, Subcommand};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

/// The musl allocator is slow in multi-threaded programs.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Copy a stream of orders into a database table.
#[derive(Debug, Parser)]
#[command(
    version,
    subcommand_negates_reqs = true,
    args_conflicts_with_subcommands = true
)]
struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Address on which to accept pushes. Port 0 picks a free port and prints it.
    #[arg(long, default_value = "127.0.0.1:50051")]
    listen: SocketAddr,
    /// Accept pushes as JSON over HTTP instead of gRPC.
    #[arg(long)]
    http: bool,
    /// Path of the database. Created if it does not exist.
    #[arg(long, required = true)]
    database: Option<PathBuf>,
    /// Print the body of each stored order on its own line, and exit.
    #[arg(long)]
    print: bool,
    /// Reject every order that has exactly this body, to try out retries, skips and parking.
    #[arg(long, value_name = "BODY")]
    reject: Option<String>,
    /// Record when each order is stored. The database keeps this setting.
    #[arg(long)]
    timed: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Append numbered orders, each exactly once. On exit, print the number of acknowledged orders
    /// as JSON.
    Produce(Box<produce::Args>),
    /// Print a JSON summary of the database, including whether offsets and producer numbers are
    /// free of gaps. Skipped, parked and erased records count as gaps.
    Check {
        /// Path of the database. The application may be running.
        #[arg(long)]
        database: PathBuf,
    },
    /// Print a line for each order that was stored with --timed: its offset, and the Unix time in
    /// microseconds.
    Times {
        /// Path of the database. The application may be running.
        #[arg(long)]
        database: PathBuf,
    },
    /// Delete old orders. The positions stay, so these orders are not delivered again.
    Prune {
        /// Path of the database. The application may be running.
        #[arg(long)]
        database: PathBuf,
        /// The offset of the first order to keep, in every stream.
        #[arg(long, value_name = "OFFSET")]
        before: u64,
    },
}

// The default is a thread for each core of the node, and each thread retains freed memory.
#[tokio::main(worker_threads = 2)]
async fn main() -> ExitCode {
    match run(Args::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Print the causes on one line. A failure to write to standard error cannot be
            // reported.
            drop(writeln!(io::stderr(), "error: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

async fn run(args: Args) -> anyhow::Result<()> {
    let Args {
        command,
        listen,
        http,
        database,
        print,
        reject,
        timed,
    } = args;
    match command {
        Some(Command::Produce(args)) => {
            return produce::run(*args, shutdown_signal()?, &mut io::stdout()).await;
        }
        Some(Command::Check { database }) => {
            let found = check::check(&mut database::open_existing(&database)?)?;
            return Ok(writeln!(io::stdout(), "{found}")?);
        }
        Some(Command::Times { database }) => {
            return timing::print(&database::open_existing(&database)?, &mut io::stdout());
        }
        Some(Command::Prune { database, before }) => {
            return Ok(timing::prune(&database::open_existing(&database)?, before)?);
        }
        None => {}
    }
    let database = database::open(&database.context("--database is required")?)?;
    if print {
        let printed = database::print(&database, &mut io::stdout().lock());
        // A closed pipe, as in `orders --print | head`, is not an error.
        return printed.or_else(|error| match error.downcast_ref::<io::Error>() {
            Some(closed) if closed.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            _ => Err(error),
        });
    }
    if timed {
        timing::enable(&database)?;
    }
    let service = service::ConsumerService::new(database, reject.map(reject::Rejector::new));
    let shutdown = shutdown_signal()?;
    let listener = TcpListener::bind(listen)
        .await
        .with_context(|| format!("--listen {listen}"))?;
    writeln!(io::stdout(), "listening on {}", listener.local_addr()?)?;
    if http {
        let serving = axum::serve(listener, http::router(service));
        return Ok(serving.with_graceful_shutdown(shutdown).await?);
    }
    service::serve(service, listener, shutdown).await
}

/// Returns a future that completes on SIGTERM or SIGINT.
fn shutdown_signal() -> anyhow::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}
