//! `pyramid`: the command for people.
//!
//! [`dev`] runs a Writer and a pusher in one process, [`stream`] appends to streams, reads them and
//! says who may, [`sub`] shows how far applications are, [`certificate`] makes identities, [`chunk`]
//! looks into a file of the object store, [`verify`] checks all of it, [`recover`] brings a Writer back from
//! it, [`keys`] changes what opens it,
//! [`bench`](mod@bench) measures a Writer, [`install_check`] says what is wrong with an installation
//! on Kubernetes, [`completion`] is for shells. [`connection`] finds the Writer that a command means,
//! [`cluster`] the one of a stream on Kubernetes, [`output`] prints for people or for programs,
//! [`progress`] shows how long that takes.
//!
//! Exit codes: 0 done, 1 refused or failed, 2 the command line is wrong, 130 interrupted before it was
//! done; of [`verify`] and [`recover`] also 74. A reader that closes the pipe has seen enough: that is no failure.
//!
//! `pyramid completion`: what makes a shell complete this command.

mod admin;
mod backend;
mod bench;
mod certificate;
mod chunk;
#[cfg(feature = "kubernetes")]
mod cluster;
#[cfg(not(feature = "kubernetes"))]
#[path = "no_cluster.rs"]
mod cluster;
mod connection;
mod dev;
mod dev_dir;
#[cfg(feature = "kubernetes")]
mod install_check;
mod keys;
mod output;
mod recover;
mod signals;
mod stream;
mod sub;
mod verify;

use std::io::Write;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use clap_complete::Shell;

use crate::output::{Closed, Format, Output};
use crate::signals::{INTERRUPTED, Interrupted};

/// musl's own allocator is slow with several threads.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// An event log: append records to streams, read them, and have them pushed to an application.
#[derive(Debug, Parser)]
#[command(
    name = "pyramid",
    version,
    propagate_version = true,
    after_help = "\
Begin with:
  pyramid dev                                  a Writer on this machine; leave it running
  pyramid stream create orders                 in a second terminal, like the rest
  echo '{\"item\":\"tea\"}' | pyramid stream append orders
  pyramid stream read orders

Where a kubeconfig leads to a cluster with Pyramid, and no `pyramid dev` belongs to this folder, streams
are those of the cluster, as for kubectl: also as `kubectl pyramid`, if this program is linked as
kubectl-pyramid."
)]
struct Args {
    #[command(subcommand)]
    command: Command,

    /// For people, or one JSON object a line for programs.
    #[arg(
        long,
        global = true,
        value_enum,
        default_value_t = Format::Text,
        value_name = "FORMAT",
        // Behind those of each command.
        display_order = 900
    )]
    output: Format,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a Writer and a pusher on this machine, without Kubernetes.
    Dev(Box<dev::Args>),
    /// Create, list, append to and read streams.
    Stream(Box<stream::Args>),
    /// Print the last records of a stream: short for `pyramid stream tail`.
    Tail(Box<stream::Tail>),
    /// Show subscriptions, and how far their applications are.
    Sub(sub::Args),
    /// Make certificates for other identities of a `pyramid dev`.
    #[command(subcommand)]
    Certificate(certificate::Command),
    /// Look into a chunk file of the object store.
    #[command(subcommand)]
    Chunk(chunk::Command),
    /// Check that everything in the object store is what was stored.
    Verify(Box<verify::Args>),
    /// Bring a Writer back from the object store and the key file.
    Recover(Box<recover::Args>),
    /// Show and rotate the keys that open the object store.
    Keys(keys::Args),
    /// Look for what is missing or broken in a cluster with Pyramid, and how to mend it.
    #[cfg(feature = "kubernetes")]
    InstallCheck(install_check::Args),
    /// Measure how fast a Writer is.
    Bench(Box<bench::Args>),
    /// Print what makes a shell complete this command.
    Completion(CompletionArgs),
}

fn main() -> ExitCode {
    let Args { command, output } = Args::parse();
    let mut output = Output::new(output);
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => return fail(&error.into()),
    };
    let done = runtime.block_on(async {
        let done = match command {
            Command::Verify(args) => return Box::pin(verify::run(*args, &mut output)).await,
            Command::Recover(args) => return Box::pin(recover::run(*args, &mut output)).await,
            Command::Dev(args) => Box::pin(dev::run(*args, &mut output)).await,
            Command::Stream(args) => Box::pin(stream::run(*args, &mut output)).await,
            Command::Tail(args) => Box::pin(stream::tail(*args, &mut output)).await,
            Command::Keys(args) => Box::pin(keys::run(args, &mut output)).await,
            Command::Sub(args) => Box::pin(sub::run(args, &mut output)).await,
            Command::Bench(args) => Box::pin(bench::run(*args, &mut output)).await,
            #[cfg(feature = "kubernetes")]
            Command::InstallCheck(args) => Box::pin(install_check::run(args, &mut output)).await,
            Command::Certificate(command) => certificate::run(command, &mut output),
            Command::Chunk(command) => chunk::run(command, &mut output).await,
            Command::Completion(args) => print_completion(&args, &mut output),
        };
        done.map(|()| 0)
    });
    // A thread that waits for a line of standard input would never end.
    runtime.shutdown_background();
    match done {
        Ok(code) => ExitCode::from(code),
        Err(error) if error.is::<Closed>() => ExitCode::SUCCESS,
        Err(error) => fail(&error),
    }
}

/// What happened, with its causes, on one line.
fn fail(error: &anyhow::Error) -> ExitCode {
    // There is nobody to tell that standard error is closed.
    drop(writeln!(std::io::stderr(), "error: {error:#}"));
    if error.is::<Interrupted>() {
        return ExitCode::from(INTERRUPTED);
    }
    let of_writer = error.downcast_ref::<pyramid_writer::replica::Error>();
    ExitCode::from(
        of_writer
            .map_or_else(|| verify::exit_code(error), pyramid_writer::replica::Error::exit_code),
    )
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid completion bash > ~/.local/share/bash-completion/completions/pyramid
  pyramid completion zsh > ~/.zfunc/_pyramid   with ~/.zfunc in fpath
  pyramid completion fish > ~/.config/fish/completions/pyramid.fish")]
struct CompletionArgs {
    /// Which shell.
    #[arg(value_name = "SHELL")]
    shell: Shell,
}

/// Prints the shell's script, in whatever format: it is for the shell.
fn print_completion(args: &CompletionArgs, output: &mut Output) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Args::command(), "pyramid", &mut script);
    output.line(script.trim_ascii_end())?;
    output.flush()
}
