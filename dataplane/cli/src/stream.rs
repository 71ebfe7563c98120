//! `pyramid stream`: what can be done with streams.

mod append;
pub(crate) mod control;
mod input;
pub(crate) mod read;
mod rights;

use clap::Subcommand;

use crate::backend::Places;
use crate::output::Output;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    places: Places,

    #[command(subcommand)]
    command: Command,
}

/// `pyramid tail`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid tail orders                          the last 10 records
  pyramid tail orders -n 1 -f                  the last one, then whatever comes")]
pub(crate) struct Tail {
    #[command(flatten)]
    places: Places,

    #[command(flatten)]
    args: read::TailArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a stream.
    Create(control::CreateArgs),
    /// List streams.
    Ls(control::ListArgs),
    /// Show one stream.
    Info(control::InfoArgs),
    /// Append records: the arguments, or the lines of a file or of standard input.
    Append(append::Args),
    /// Print records from an offset or a time on.
    Read(read::ReadArgs),
    /// Print the last records, and with -f what is appended from now on.
    Tail(read::TailArgs),
    /// Cut the records that are not in a chunk yet into one now.
    Seal(control::SealArgs),
    /// Give up the records below an offset: they can no longer be read.
    Trim(control::TrimArgs),
    /// Say how long records are kept.
    Keep(control::KeepArgs),
    /// Show who may append to a stream, read and manage it.
    Rights(rights::RightsArgs),
    /// Give rights on a stream.
    Grant(rights::GrantArgs),
    /// Take rights on a stream away.
    Revoke(rights::RevokeArgs),
    /// Remove a stream: its records can no longer be read through the Writer.
    Rm(control::RemoveArgs),
}

/// Does what was asked.
///
/// # Errors
///
/// It was refused, or the Writer cannot be reached.
pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let Args { places, command } = args;
    match command {
        Command::Create(args) => control::create(args, places, output).await,
        Command::Ls(args) => control::list(args, places, output).await,
        Command::Info(args) => control::info(args, places, output).await,
        Command::Append(args) => append::run(args, places, output).await,
        Command::Read(args) => read::read(args, places, output).await,
        Command::Tail(args) => read::tail(args, places, output).await,
        Command::Seal(args) => control::seal(args, places, output).await,
        Command::Trim(args) => control::trim(args, places, output).await,
        Command::Keep(args) => control::keep(args, places, output).await,
        Command::Rights(args) => rights::rights(args, places, output).await,
        Command::Grant(args) => rights::grant(args, places, output).await,
        Command::Revoke(args) => rights::revoke(args, places, output).await,
        Command::Rm(args) => control::remove(args, places, output).await,
    }
}

/// The same as `pyramid stream tail`.
///
/// # Errors
///
/// As [`run`].
pub(crate) async fn tail(args: Tail, output: &mut Output) -> anyhow::Result<()> {
    read::tail(args.args, args.places, output).await
}
