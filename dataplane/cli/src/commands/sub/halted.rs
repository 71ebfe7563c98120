//! `pyramid sub halted`: lists what needs attention after a recovery, and moves the chosen
//! subscriptions to their safe offsets.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use clap::ArgGroup;
use pyramid_protocol::pb::v1::PushState;
use serde::Serialize;

use super::client::SubscriptionClient;
use super::model::{Divergence, StreamProgress, Subscription, token};
use super::moves::{self, MovePlan, MoveState};
use super::skip::{parse_reason, require_reason};
use super::status::STREAM_ROWS_MAX;
use crate::backend::BackendArgs;
use crate::output::{Output, confirm, escape_for_terminal, format_table, pluralize, print_notice};

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("chosen").args(["names", "all"])), after_help = "\
Examples:
  pyramid sub halted
  pyramid sub halted -A                        # All namespaces of a cluster
  pyramid sub halted dev-orders --move --reason 'undone after the failover'
  pyramid sub halted --all --move --reason 'ticket 4711' --yes

After a recovery, an application may have applied records that the Writer has lost. APPLIED-TOO-MUCH
shows their offsets, for all shards and Pods together. Undo their effects first, because a producer
may append them again. These offsets now hold other records, so do not read them to undo anything.
Unless your rows store offsets, replay the stream or restore a backup instead, which needs no move;
see docs/guides/change-a-database.md. After an undo, --move lets the application continue at the
first of these offsets. An at-least-once subscription continues there by itself.

Like `pyramid sub move`, it removes each move once the application has continued, and leaves it in
place after 60 s without progress. It also removes the moves that an earlier failover has left.
It fails if a stream remains DIVERGED or OMITTED.

States:
  DIVERGED     The application is past the records that a recovery has kept
  OMITTED      More streams are DIVERGED than the status holds; repeat this after a move
  HALTED_*     Delivery has stopped for another cause, which --move leaves alone
  UNKNOWN      Some positions are not known, so the subscription may halt or be further ahead
  MOVED        The application has continued
  MOVE_STORED  The move is in the subscription, but is not known to be finished")]
#[expect(clippy::struct_excessive_bools, reason = "each one is a flag")]
pub(super) struct HaltedArgs {
    /// List or move only these subscriptions.
    #[arg(value_name = "NAME", conflicts_with = "all_namespaces")]
    names: Vec<String>,

    /// Include the Subscriptions of all namespaces of a cluster.
    #[arg(short = 'A', long)]
    all_namespaces: bool,

    /// Move the named subscriptions, or with --all every one, to their safe offsets.
    #[arg(long = "move", requires = "chosen")]
    moves: bool,

    /// Move all listed subscriptions.
    #[arg(long, requires = "moves")]
    all: bool,

    /// Why the moves are necessary, in up to 256 bytes. It is stored with each one. Default: ask on the
    /// terminal.
    #[arg(long, value_name = "TEXT", value_parser = parse_reason, requires = "moves")]
    reason: Option<String>,

    /// Do not ask for confirmation. Required if standard input is not a terminal.
    #[arg(long, requires = "moves")]
    yes: bool,
}

const DIVERGED: &str = "DIVERGED";
const OMITTED: &str = "OMITTED";
const UNKNOWN: &str = "UNKNOWN";

/// One line of the list. The fields are the JSON output.
#[derive(Debug, Default, Serialize)]
struct HaltRow {
    name: String,
    stream: Option<String>,
    state: String,
    /// The furthest position of an application that has diverged, and its offset.
    position: Option<String>,
    accepted_offset: Option<u64>,
    safe_offset: Option<u64>,
    message: String,
}

pub(super) async fn run(
    args: HaltedArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let mut client = SubscriptionClient::open(backend).await?;
    let mut chosen = Vec::new();
    if args.names.is_empty() {
        chosen = client.list(args.all_namespaces, STREAM_ROWS_MAX).await?;
    }
    for name in args.names.iter().collect::<BTreeSet<_>>() {
        chosen.push(client.get(&client.resolve(name), STREAM_ROWS_MAX).await?);
    }
    let listed: Vec<_> = chosen.iter().flat_map(|it| rows(it, None)).collect();
    if !args.moves {
        return output.advise(table(&listed, chosen.len()), &listed);
    }
    let reason = moves::unique_reason(&require_reason(args.reason).await?);

    let mut plans: Vec<_> = chosen.iter().map(|it| MovePlan::new(it, &reason)).collect();
    let count = plans.iter().filter(|it| !it.moves.is_empty()).count();
    if count > 0 {
        let count = pluralize(count as u64, "subscription");
        if !args.yes {
            for line in table(&listed, chosen.len()) {
                print_notice(&line);
            }
            print_notice("The applications keep what they have stored from the lost records.");
            confirm(&format!("Move {count} to the safe offsets?")).await?;
        }
        print_notice(&format!(
            "Moving {count}. If you interrupt this, `pyramid sub status` shows the moves that are \
             left over."
        ));
        moves::run(&mut client, &mut plans).await;
    }
    let results = chosen.iter().zip(&plans);
    let results: Vec<_> = results
        .flat_map(|(it, plan)| rows(it, Some(plan)))
        .collect();
    output.advise(table(&results, chosen.len()), &results)?;
    ensure!(
        !results
            .iter()
            .any(|it| [DIVERGED, OMITTED].contains(&&*it.state)),
        "not all streams were moved; see the rows with {DIVERGED} or {OMITTED}"
    );
    Ok(())
}

/// Returns those of `names` that are halted, and the others that may be.
pub(crate) async fn find_halts(
    backend: BackendArgs,
    names: &[String],
) -> anyhow::Result<(Vec<String>, Vec<String>)> {
    let mut client = SubscriptionClient::open(backend).await?;
    let listed = client.list(true, STREAM_ROWS_MAX).await?;
    let rows_of = |it: &Subscription| (it.summary.name.full_name(), rows(it, None));
    let listed: BTreeMap<_, _> = listed.iter().map(rows_of).collect();
    let mut halted = Vec::new();
    let mut unknown = Vec::new();
    for name in names {
        match listed.get(name) {
            Some(rows) if rows.is_empty() => {}
            Some(rows) if rows.iter().any(|it| it.state != UNKNOWN) => halted.push(name.clone()),
            Some(_) | None => unknown.push(name.clone()),
        }
    }
    Ok((halted, unknown))
}

/// Returns the rows of a subscription, with the results of its `plan`. It has none only if it is known
/// not to be halted.
fn rows(subscription: &Subscription, plan: Option<&MovePlan>) -> Vec<HaltRow> {
    let divergences = &subscription.divergences;
    let row = |stream: Option<&String>, state: &str, message: String| HaltRow {
        name: subscription.summary.name.full_name(),
        stream: stream.cloned(),
        state: state.to_owned(),
        message,
        ..HaltRow::default()
    };
    let mut rows = Vec::new();
    for divergence in divergences {
        let (state, message) = describe(subscription, divergence, plan);
        rows.push(HaltRow {
            position: Some(token(divergence.accepted)),
            accepted_offset: Some(divergence.accepted.offset),
            safe_offset: divergence.safe_offset,
            ..row(Some(&divergence.stream), state, message)
        });
    }
    if subscription.divergences_omitted > 0 {
        let count = pluralize(subscription.divergences_omitted, "more stream");
        let message = format!("{count} will be listed once these are moved");
        rows.push(row(None, OMITTED, message));
    }
    let mut shown = BTreeSet::new();
    for halt in subscription.streams.iter().filter(|it| it.is_halted()) {
        let is_listed = halt.is(PushState::HaltedEpochChanged)
            && divergences.iter().any(|it| it.stream == halt.stream);
        let state = halt.state.as_deref().unwrap_or_default();
        if !is_listed && shown.insert((&halt.stream, state)) {
            rows.push(row(Some(&halt.stream), state, halt.message.clone()));
        }
    }
    rows.extend(uncertainty(subscription).map(|cause| row(None, UNKNOWN, cause.to_owned())));
    rows
}

/// Returns the state of a divergence, and what is left to do about it.
fn describe(
    subscription: &Subscription,
    divergence: &Divergence,
    plan: Option<&MovePlan>,
) -> (&'static str, String) {
    let name = &subscription.summary.name;
    if divergence.resume_epoch.is_none() {
        let cause = match divergence.safe_offset {
            Some(_) => "the records at the safe offset are trimmed",
            None => "the position is from another history, and the fork point is unknown",
        };
        let advice = format!(
            "use the `pyramid sub move` that {} shows",
            name.command("status")
        );
        return (DIVERGED, format!("{cause}; {advice}"));
    }
    let mut moves = plan.into_iter().flat_map(|plan| &plan.moves);
    match moves.find(|(skip, _)| skip.contains(divergence.accepted)) {
        None => (DIVERGED, String::new()),
        Some((_, MoveState::Pending(cause))) => (DIVERGED, cause.clone()),
        Some((skip, MoveState::Stored)) => {
            let unskip = skip.unskip_command(name);
            let message = format!("once the stream is delivered again, run {unskip}");
            ("MOVE_STORED", message)
        }
        Some((_, MoveState::Finished)) => ("MOVED", String::new()),
    }
}

/// Returns why the status may not show every halt.
fn uncertainty(subscription: &Subscription) -> Option<&'static str> {
    let summary = &subscription.summary;
    // On a cluster, the conditions of a failing Subscription do not show whether it is also stale.
    let lacks_report = |it: &StreamProgress| it.state.is_none() || it.is(PushState::Asking);
    if summary.pushers.is_none() {
        Some("the Writer has not reported the subscription")
    } else if summary.pushers == Some(0) {
        Some("no pusher is attached")
    } else if summary.has_stale_stream || subscription.streams.iter().any(lacks_report) {
        Some("a position has not been reported recently")
    } else if summary.has_retrying_stream {
        Some("delivery is failing, so a position may be outdated")
    } else if subscription.may_omit_halts() {
        Some(
            "the status omits rows, which may have other halts or no report; list them again after a move",
        )
    } else {
        None
    }
}

/// Formats the rows of `checked` subscriptions, each followed by its message.
fn table(rows: &[HaltRow], checked: usize) -> Vec<String> {
    if rows.is_empty() {
        let checked = pluralize(checked as u64, "subscription");
        return vec![format!("checked {checked}, and none is halted")];
    }
    let cells = |row: &HaltRow| {
        let excess = match (row.safe_offset, row.accepted_offset) {
            (Some(safe), Some(end)) => format!("offsets {safe} to {end} (exclusive)"),
            (None, Some(end)) => format!("unknown, before offset {end}"),
            (_, None) => "-".to_owned(),
        };
        let stream = row.stream.as_deref().unwrap_or("-");
        let cells = [&*row.name, stream, &*row.state, &*excess];
        cells
            .map(|it| escape_for_terminal(it).into_owned())
            .to_vec()
    };
    let heading = ["SUBSCRIPTION", "STREAM", "STATE", "APPLIED-TOO-MUCH"];
    let lines = format_table(4, &heading, &rows.iter().map(cells).collect::<Vec<_>>());
    let messages = std::iter::once("").chain(rows.iter().map(|row| &*row.message));
    let with_message = |(line, message): (String, &str)| {
        let note = (!message.is_empty()).then(|| format!("  {}", escape_for_terminal(message)));
        std::iter::once(line.trim_end().to_owned()).chain(note)
    };
    lines
        .into_iter()
        .zip(messages)
        .flat_map(with_message)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::sub::moves::tests::diverged;

    fn progress(stream: &str, state: PushState) -> StreamProgress {
        StreamProgress {
            stream: stream.to_owned(),
            state: Some(state.name().to_owned()),
            ..StreamProgress::default()
        }
    }

    #[test]
    fn each_stream_is_listed_once_with_its_excess() {
        let mut subscription = diverged(2);
        subscription.summary.name.name = "billing".to_owned();
        subscription.divergences[1].safe_offset = None;
        subscription.divergences[1].resume_epoch = None;
        subscription.divergences_omitted = 3;
        subscription.streams = vec![
            progress("s001", PushState::HaltedEpochChanged),
            progress("other", PushState::HaltedTrimmed),
            progress("other", PushState::HaltedTrimmed),
            progress("fine", PushState::Waiting),
        ];
        let expected = "\
SUBSCRIPTION  STREAM  STATE           APPLIED-TOO-MUCH
billing       s001    DIVERGED        offsets 5 to 9 (exclusive)
billing       s002    DIVERGED        unknown, before offset 9
  the position is from another history, and the fork point is unknown; use the `pyramid sub move` \
that `pyramid sub status billing` shows
billing       -       OMITTED         -
  3 more streams will be listed once these are moved
billing       other   HALTED_TRIMMED  -";
        assert_eq!(table(&rows(&subscription, None), 1).join("\n"), expected);
        assert_eq!(MovePlan::new(&subscription, "r").moves.len(), 1);
    }

    #[test]
    fn subscription_without_all_reports_is_unknown() {
        assert!(rows(&diverged(0), None).is_empty());
        let doubts: [fn(&mut Subscription); 6] = [
            |it| it.summary.pushers = None,
            |it| it.summary.pushers = Some(0),
            |it| it.summary.has_stale_stream = true,
            |it| it.summary.has_retrying_stream = true,
            |it| it.streams = vec![progress("a", PushState::Asking)],
            |it| it.streams_omitted = 1,
        ];
        for add_doubt in doubts {
            let mut subscription = diverged(0);
            add_doubt(&mut subscription);
            let states = rows(&subscription, None).into_iter().map(|it| it.state);
            assert_eq!(states.collect::<Vec<_>>(), ["UNKNOWN"]);
        }
    }
}
