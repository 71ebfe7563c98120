//! The `pyramid` command-line interface.
//!
//! Each subcommand has its own module in [`commands`]. The other modules are what they share.
//! [`backend`] decides whether a command uses a single Writer ([`connection`], [`admin`]) or a
//! Kubernetes [`cluster`], and [`bucket`] opens the object store. [`dev_dir`] manages the data
//! directory of `pyramid dev`, [`certificates`] is the CA outside Kubernetes, [`records`] parses and
//! selects records, [`files`] reads what arguments name, and [`output`] prints results and progress.
//! [`offer`] makes the commands in messages reach the same instance.
//!
//! The exit code is 0 on success, 1 on failure, 2 for invalid usage, 3 if a check has found problems,
//! 4 if it is incomplete, and 130 if interrupted. [`verify`], [`recover`] and [`export`] exit with 74
//! if the object store is unreadable. A closed output pipe is not a failure.

mod admin;
mod backend;
mod bucket;
mod certificates;
#[cfg(feature = "kubernetes")]
mod cluster;
#[cfg(not(feature = "kubernetes"))]
#[path = "no_cluster.rs"]
mod cluster;
mod commands;
mod connection;
#[cfg(test)]
#[cfg(feature = "kubernetes")]
mod default_tests;
mod demo_build;
mod dev_dir;
mod exit;
mod export_file;
mod files;
mod git_ignore;
mod help;
mod offer;
mod output;
mod preview;
mod problem;
mod records;
mod recovery_report;
mod signals;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use pyramid_runtime::threads;

#[cfg(feature = "kubernetes")]
use crate::commands::install_check;
use crate::commands::{
    bench, certificate, chunk, console, dev, discard, drain, export, keys, outbox, recover,
    replica, sql, stream, sub, test_app, verify,
};
use crate::demo_build::IS_DEMO_BUILD;
use crate::exit::{
    EXIT_INCOMPLETE, EXIT_PROBLEMS, EXIT_USAGE, ErrorList, IncompleteError, ProblemsError,
    UsageError,
};
use crate::output::{Output, OutputClosed, OutputFormat, print_notice};
use crate::signals::{EXIT_INTERRUPTED, InterruptedError};

/// The musl allocator is slow in multi-threaded programs.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Pyramid is an event log: append records to streams, read them, and push them to applications.
#[derive(Debug, Parser)]
#[command(
    name = "pyramid",
    version,
    propagate_version = true,
    after_help = "\
Quick start:
  pyramid dev                                  # Start a local Writer and leave it running
  pyramid stream create orders                 # Run the rest in a second terminal
  echo '{\"item\":\"tea\"}' | pyramid stream append orders
  pyramid stream read orders

Commands connect to the `pyramid dev` that was started in the current directory, or otherwise to
the cluster in your kubeconfig. To use this CLI as a kubectl plugin, create a symlink to it named
kubectl-pyramid on your PATH."
)]
struct Args {
    #[command(subcommand)]
    command: Command,

    /// Output format.
    #[arg(
        long,
        global = true,
        value_enum,
        default_value_t = OutputFormat::Text,
        value_name = "FORMAT",
        // List this flag after those of the subcommand.
        display_order = 900
    )]
    output: OutputFormat,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a local Writer and pusher, without Kubernetes.
    Dev(Box<dev::Args>),
    /// Manage streams, and append and read records.
    Stream(Box<stream::Args>),
    /// Show the lag of subscriptions, pause them, and retry or skip records.
    Sub(sub::Args),
    /// Review the rows that an outbox withholds, and repair an outbox or the stream of a captured table.
    Outbox(Box<outbox::Args>),
    /// Show streams, records and lag in the browser.
    Console(Box<console::Args>),
    /// Print the migration for your database: the positions of handlers, and the outbox.
    Sql(sql::Args),
    /// Check that the handler of an application applies each record exactly once.
    TestApp(Box<test_app::Args>),
    /// List, add, remove and replace the replicas of a Writer.
    Replica(replica::Args),
    /// Issue certificates for `pyramid dev`, or for Writers outside Kubernetes.
    #[command(subcommand)]
    Certificate(certificate::Command),
    /// Inspect chunk files from the object store.
    #[command(subcommand)]
    Chunk(chunk::Command),
    /// Check that a Writer can be recovered from its object store and key file.
    Verify(Box<verify::Args>),
    /// Stop all appends and wait until they are archived, for a move without loss.
    Drain(drain::Args),
    /// Recover a Writer from its object store and key file.
    Recover(Box<recover::Args>),
    /// Print a stream for an import, from its Writer or from the bucket.
    Export(Box<export::Args>),
    /// Give up the records that a recovery has left out, so that the Writer deletes them.
    Discard(discard::Args),
    /// Show and rotate encryption keys.
    Keys(keys::Args),
    /// Diagnose a Pyramid installation on Kubernetes and suggest fixes.
    #[cfg(feature = "kubernetes")]
    InstallCheck(install_check::Args),
    /// Measure how fast a Writer appends.
    Bench(Box<bench::Args>),
    /// Generate a shell completion script.
    Completion(CompletionArgs),
}

fn parser() -> clap::Command {
    let root = help::hide_unused_flags(files::refuse_dash_in_paths(Args::command()));
    if IS_DEMO_BUILD {
        return demo_build::trim_help(root);
    }
    root
}

fn exit_with_usage_error(error: clap::Error) -> ! {
    let error = help::explain_early_flag(error, std::env::args_os().nth(1));
    if IS_DEMO_BUILD {
        demo_build::explain_error(error).exit();
    }
    error.exit()
}

fn parse() -> Result<Args, clap::Error> {
    let mut root = parser();
    let mut matches = root.try_get_matches_from_mut(std::env::args_os())?;
    offer::install(root);
    if let Some(root) = backend::without_rival_variables(parser, &matches) {
        matches = root.try_get_matches()?;
    }
    Args::from_arg_matches(&matches)
}

fn main() -> ExitCode {
    let Args { command, output } = parse().unwrap_or_else(|error| exit_with_usage_error(error));
    let mut output = Output::new(output);
    let runtime = match threads::runtime(threads::WRITER_CORES_MAX) {
        Ok(runtime) => runtime,
        Err(error) => return report_error(&error.into()),
    };
    let result = runtime.block_on(async {
        let result = match command {
            Command::Verify(args) => return Box::pin(verify::run(*args, &mut output)).await,
            Command::Recover(args) => return Box::pin(recover::run(*args, &mut output)).await,
            Command::Export(args) => Box::pin(export::run(*args, &mut output)).await,
            Command::Dev(args) => Box::pin(dev::run(*args, &mut output)).await,
            Command::Stream(args) => Box::pin(stream::run(*args, &mut output)).await,
            Command::Discard(args) => Box::pin(discard::run(args, &mut output)).await,
            Command::Drain(args) => Box::pin(drain::run(args, &mut output)).await,
            Command::Keys(args) => Box::pin(keys::run(args, &mut output)).await,
            Command::Sub(args) => Box::pin(sub::run(args, &mut output)).await,
            Command::Outbox(args) => Box::pin(outbox::run(*args, &mut output)).await,
            Command::Console(args) => Box::pin(console::run(*args, &mut output)).await,
            Command::TestApp(args) => return Box::pin(test_app::run(*args, &mut output)).await,
            Command::Replica(args) => Box::pin(replica::run(args, &mut output)).await,
            Command::Bench(args) => Box::pin(bench::run(*args, &mut output)).await,
            #[cfg(feature = "kubernetes")]
            Command::InstallCheck(args) => Box::pin(install_check::run(args, &mut output)).await,
            Command::Certificate(command) => certificate::run(command, &mut output).await,
            Command::Chunk(command) => chunk::run(command, &mut output).await,
            Command::Sql(args) => sql::run(&args, &mut output),
            Command::Completion(args) => print_completion(&args, &mut output),
        };
        result.map(|()| 0)
    });
    // Do not wait for blocking threads, because one may be stuck reading standard input.
    runtime.shutdown_background();
    match result {
        Ok(code) => ExitCode::from(code),
        Err(error) if error.is::<OutputClosed>() => ExitCode::SUCCESS,
        Err(error) => report_error(&error),
    }
}

/// Prints the error and its causes on one line, and returns the exit code.
fn report_error(error: &anyhow::Error) -> ExitCode {
    match error.downcast_ref() {
        Some(ErrorList(errors)) => {
            errors
                .iter()
                .for_each(|error| print_notice(&format!("error: {error}")));
        }
        None => print_notice(&format!("error: {error:#}")),
    }
    if error.is::<UsageError>() {
        return ExitCode::from(EXIT_USAGE);
    }
    if error.is::<ProblemsError>() {
        return ExitCode::from(EXIT_PROBLEMS);
    }
    if error.is::<IncompleteError>() {
        return ExitCode::from(EXIT_INCOMPLETE);
    }
    if error.is::<InterruptedError>() {
        return ExitCode::from(EXIT_INTERRUPTED);
    }
    let writer_error = error.downcast_ref::<pyramid_writer::replica::Error>();
    ExitCode::from(writer_error.map_or_else(
        || bucket::exit_code(error),
        pyramid_writer::replica::Error::exit_code,
    ))
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid completion bash > ~/.local/share/bash-completion/completions/pyramid
  pyramid completion zsh > ~/.zfunc/_pyramid   # Requires ~/.zfunc in fpath
  pyramid completion fish > ~/.config/fish/completions/pyramid.fish")]
struct CompletionArgs {
    /// Shell to generate the script for.
    #[arg(value_name = "SHELL")]
    shell: Shell,
}

/// Prints the completion script, regardless of `--output`.
fn print_completion(args: &CompletionArgs, output: &mut Output) -> anyhow::Result<()> {
    let mut script = Vec::new();
    let mut root = help::for_completion(parser());
    clap_complete::generate(args.shell, &mut root, "pyramid", &mut script);
    let script = String::from_utf8(script)?;
    script
        .trim_end()
        .lines()
        .try_for_each(|line| output.line(line))?;
    output.flush()
}
