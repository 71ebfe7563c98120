//! `pyramid stream`: manages streams, and appends and reads records.

mod append;
mod batch;
mod conditional;
pub(crate) mod control;
pub(crate) mod cursor;
mod erase;
mod erasures;
mod loss;
mod origin;
mod permissions;
mod places;
pub(crate) mod problems;
mod producer;
pub(crate) mod read;
mod scan;

use clap::Subcommand;

pub(crate) use self::cursor::CursorClient;
use crate::backend::BackendArgs;
use crate::output::Output;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    backend: BackendArgs,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create one or more streams.
    Create(control::CreateArgs),
    /// List streams.
    #[command(visible_alias = "ls")]
    List(control::ListArgs),
    /// Show the details of a stream.
    Info(control::InfoArgs),
    /// Append records from arguments, a file or standard input.
    Append(append::Args),
    /// Print records, starting at an offset or a time.
    Read(read::ReadArgs),
    /// Print the last records of a stream, and optionally follow it.
    Tail(read::TailArgs),
    /// Seal the open chunk of a stream now.
    Seal(control::SealArgs),
    /// Discard the records before an offset.
    Trim(control::TrimArgs),
    /// Erase the records of some keys, or at some offsets.
    Erase(erase::Args),
    /// List the erasures of streams, and show their progress.
    Erasures(erasures::Args),
    /// Accept that the lost records of a stream will not be restored.
    AcceptLoss(loss::AcceptArgs),
    /// Set how long records are retained.
    SetRetention(control::SetRetentionArgs),
    /// Show the permissions on a stream.
    Permissions(permissions::PermissionsArgs),
    /// Grant permissions on a stream.
    Grant(permissions::GrantArgs),
    /// Revoke permissions on a stream.
    Revoke(permissions::RevokeArgs),
    /// List, set and remove the producer cursors of a stream.
    #[command(subcommand)]
    Cursor(cursor::Command),
    /// Manage the producer names of a stream.
    #[command(subcommand)]
    Producer(producer::Command),
    /// Remove a stream and its records.
    #[command(visible_alias = "rm")]
    Remove(control::RemoveArgs),
}

pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let Args { backend, command } = args;
    match command {
        Command::Create(args) => control::create(args, backend, output).await,
        Command::List(args) => control::list(args, backend, output).await,
        Command::Info(args) => control::info(args, backend, output).await,
        Command::Append(args) => append::run(args, backend, output).await,
        Command::Read(args) => read::read(args, backend, output).await,
        Command::Tail(args) => read::tail(args, backend, output).await,
        Command::Seal(args) => control::seal(args, backend, output).await,
        Command::Trim(args) => control::trim(args, backend, output).await,
        Command::Erase(args) => Box::pin(erase::run(args, backend, output)).await,
        Command::Erasures(args) => erasures::run(args, backend, output).await,
        Command::AcceptLoss(args) => loss::accept(args, backend, output).await,
        Command::SetRetention(args) => control::set_retention(args, backend, output).await,
        Command::Permissions(args) => permissions::show(args, backend, output).await,
        Command::Grant(args) => permissions::grant(args, backend, output).await,
        Command::Revoke(args) => permissions::revoke(args, backend, output).await,
        Command::Cursor(command) => Box::pin(cursor::run(command, backend, output)).await,
        Command::Producer(producer::Command::Remove(args)) => {
            producer::remove(args, backend, output).await
        }
        Command::Remove(args) => control::remove(args, backend, output).await,
    }
}
