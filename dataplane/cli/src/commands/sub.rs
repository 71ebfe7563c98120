//! `pyramid sub`: shows subscriptions and their lag, and gets an application past a bad record.
//!
//! The commands are in [`status`], [`wait`], [`halted`], [`skip`], [`replay`] and [`manage`]. They work
//! on the [`model`] through a [`client`], which uses either the Admin service of a [`writer`] or the
//! Subscription objects of a cluster.

mod client;
mod halted;
mod manage;
mod model;
mod moves;
#[cfg(feature = "kubernetes")]
mod objects;
mod outboxes;
mod problems;
mod record;
mod replay;
mod skip;
mod status;
mod wait;
pub(crate) mod writer;

use clap::Subcommand;

pub(crate) use self::halted::find_halts;
pub(crate) use self::manage::ParkingArgs;
pub(crate) use self::status::{statuses_of_cluster, statuses_of_writer};
use crate::backend::BackendArgs;
use crate::output::Output;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
When an application rejects a record:
  pyramid sub ls                               # Which subscription is halted?
  pyramid sub status NAME                      # At which record, and why?
  pyramid sub retry NAME                       # The cause is fixed: push the record again
  pyramid sub skip NAME --stream S --offset N --reason TEXT   # Or continue without the record

On a cluster, these commands read and change the Subscription object with your own permissions.
NAME may be NAMESPACE/NAME there. `pyramid dev --subscribe` names its subscriptions dev-STREAM.")]
pub(crate) struct Args {
    #[command(flatten)]
    backend: BackendArgs,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List subscriptions with their state and lag.
    #[command(visible_alias = "ls")]
    List(status::ListArgs),
    /// Show the streams, errors and skips of subscriptions.
    Status(status::StatusArgs),
    /// Wait until the application has applied everything that is committed now.
    Wait(wait::WaitArgs),
    /// List halted subscriptions with what they have applied too much, and move them.
    Halted(halted::HaltedArgs),
    /// Push rejected records again, and end all backoffs.
    Retry(manage::RetryArgs),
    /// Continue without a record, or a range of them.
    Skip(skip::SkipArgs),
    /// Continue at another position, because the stream lacks that of the application.
    Move(skip::MoveArgs),
    /// Remove a skip or a move from a subscription.
    Unskip(skip::UnskipArgs),
    /// Deliver records again to an at-least-once subscription.
    Replay(replay::ReplayArgs),
    /// Stop delivery until `pyramid sub resume`.
    Pause(manage::PauseArgs),
    /// Continue delivery after `pyramid sub pause`.
    Resume(manage::ResumeArgs),
    /// Raise the number of shards, so that more keys are handled in parallel.
    Scale(manage::ScaleArgs),
    /// Create or update a subscription of a Writer outside Kubernetes.
    Apply(manage::ApplyArgs),
    /// Delete a subscription.
    #[command(visible_alias = "rm")]
    Remove(manage::RemoveArgs),
}

pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let Args { backend, command } = args;
    match command {
        Command::List(args) => status::list(args, backend, output).await,
        Command::Status(args) => status::status(args, backend, output).await,
        Command::Wait(args) => Box::pin(wait::run(args, backend, output)).await,
        Command::Halted(args) => Box::pin(halted::run(args, backend, output)).await,
        Command::Retry(args) => manage::retry(args, backend, output).await,
        Command::Skip(args) => Box::pin(skip::skip(args, backend, output)).await,
        Command::Move(args) => Box::pin(skip::move_position(args, backend, output)).await,
        Command::Unskip(args) => skip::unskip(args, backend, output).await,
        Command::Replay(args) => Box::pin(replay::run(args, backend, output)).await,
        Command::Pause(args) => manage::set_paused(&args.name, true, backend, output).await,
        Command::Resume(args) => manage::set_paused(&args.name, false, backend, output).await,
        Command::Scale(args) => manage::scale(args, backend, output).await,
        Command::Apply(args) => manage::apply(args, backend.admin().await?, output).await,
        Command::Remove(args) => manage::remove(args, backend, output).await,
    }
}
