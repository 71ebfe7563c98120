//! Implements `pyramid outbox review`, which asks a person about what [`Review`] finds.

mod check_export;
mod database;
mod repair;
mod report;

use std::io::{self, IsTerminal as _};
use std::str::FromStr;

use anyhow::{Context as _, bail};
use clap::Subcommand;
use pyramid_outbox::review::{self, Answer, Choice, Choices, Finding, Plan, Review};
use pyramid_outbox::{Problem, Route};
use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1::change_cursors_request::Change;
use pyramid_telemetry::commands;

use self::database::{DatabaseArgs, Steps, explain};
use crate::backend::{Backend, BackendArgs};
use crate::commands::stream::CursorClient;
use crate::connection::{ChunkArgs, WriterTarget, get_stream};
use crate::exit::{ProblemsError, UsageError};
use crate::output::{Output, ask, confirm, pluralize, print_notice};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    backend: BackendArgs,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Compare an outbox with its stream, settle the withheld rows, and let it send again.
    Review(ReviewArgs),
    /// Print the exported records of an outbox that neither its database nor the stream has.
    CheckExport(check_export::Args),
    /// Compare a captured table with its stream, and publish the differences.
    Repair(repair::Args),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid outbox review invoices               # Show the plan, and ask
  pyramid outbox review invoices --yes         # Drop the rows that the stream has
  pyramid outbox review invoices --drop different --release new --yes
  pyramid outbox review invoices --publish-again billing  # After a replay that was meant to publish

The command connects to the outbox's database. Under `pyramid dev`, it finds that database by itself.
It exits with 3 if rows stay withheld. You can interrupt it, and repeat it.")]
struct ReviewArgs {
    /// The stream to which the outbox sends.
    #[arg(value_name = "STREAM")]
    stream: StreamName,

    #[command(flatten)]
    database: DatabaseArgs,

    /// Delete these rows: `different`, `new`, `unknown`, `erased`, or the mark of a row. Separate several with commas.
    #[arg(long, value_name = "ROWS", value_delimiter = ',')]
    drop: Vec<Rows>,

    /// Send these rows, which are named as for --drop.
    #[arg(long, value_name = "ROWS", value_delimiter = ',')]
    release: Vec<Rows>,

    /// Release a row even if the stream has a newer record with its key.
    #[arg(long)]
    out_of_order: bool,

    /// Release the withheld rows of this subscription's handler. Without any, send the rows of its next replay.
    #[arg(long, value_name = "SUBSCRIPTION")]
    publish_again: Option<String>,

    /// This database replaces the earlier ones of a Broadcast subscription, so its rows are repeats.
    #[arg(long, conflicts_with = "one_of_several")]
    rebuilt: bool,

    /// Each database of a Broadcast subscription publishes its own rows. The stream remembers that.
    #[arg(long)]
    one_of_several: bool,

    /// Also print the mark and the finding of each row.
    #[arg(long)]
    list: bool,

    /// Only show the plan.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,

    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,

    #[command(flatten)]
    chunks: ChunkArgs,
}

/// The findings on which a person decides.
const UNDECIDED: [Finding; 4] = [
    Finding::Different,
    Finding::New,
    Finding::Unknown,
    Finding::Erased,
];

/// A value of `--drop` or `--release`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rows {
    Finding(Finding),
    Mark(u128),
}

impl FromStr for Rows {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let finding = UNDECIDED.into_iter().find(|it| report::name(*it) == text);
        let rows = finding
            .map(Self::Finding)
            .or_else(|| review::parse_mark(text).map(Self::Mark));
        rows.ok_or("expected different, new, unknown, erased or the mark of a row")
    }
}

impl ReviewArgs {
    fn choices(&self) -> Result<Choices, UsageError> {
        if self.drop.iter().any(|it| self.release.contains(it)) {
            return Err(UsageError(
                "--drop and --release name the same rows".to_owned(),
            ));
        }
        let mut choices = Choices {
            allows_overtaken: self.out_of_order,
            ..Choices::default()
        };
        for (listed, choice) in [(&self.drop, Choice::Drop), (&self.release, Choice::Release)] {
            for rows in listed {
                match *rows {
                    Rows::Finding(finding) => choices.by_finding.insert(finding, choice),
                    Rows::Mark(mark) => choices.by_mark.insert(mark, choice),
                };
            }
        }
        Ok(choices)
    }

    fn can_ask(&self) -> bool {
        !self.yes && !self.dry_run && io::stdin().is_terminal()
    }
}

pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let backend = args.backend.resolve()?;
    let review_args = match args.command {
        Command::Review(review_args) => review_args,
        Command::CheckExport(args) => {
            return Box::pin(check_export::run(args, backend, output)).await;
        }
        Command::Repair(args) => return Box::pin(repair::run(args, backend, output)).await,
    };
    let choices = review_args.choices()?;
    let is_on_cluster = matches!(backend, Backend::Cluster(_));
    let (target, stream) = backend.resolve_stream(review_args.stream.clone()).await?;
    let client = target.client().await?;
    get_stream(&client, &stream, target.access()).await?;
    let sources = review_args.database.sources(&target, &review_args.stream)?;
    let fetcher = target.fetcher(review_args.chunks.clone())?;
    let route = Route {
        stream: stream.to_string(),
        client,
    };
    let mut session = Session {
        args: &review_args,
        progress: &Steps::default(),
        output,
        target: &target,
        stream: &stream,
        is_on_cluster,
    };
    let mut remaining = None;
    for sources in sources {
        for source in sources {
            let name = source.name();
            let review = Box::pin(Review::open(source, &route, &fetcher, session.progress)).await;
            let review = review
                .map_err(explain)
                .with_context(|| format!("open {name}"))?;
            if let Some(review) = review {
                let rows = Box::pin(session.review(review, &name, choices.clone())).await?;
                remaining = Some(remaining.unwrap_or(0) + rows);
            }
        }
        match remaining {
            None => {}
            Some(0) => return Ok(()),
            Some(_) => {
                return Err(
                    ProblemsError(format!("the outbox of {stream} still needs a review")).into(),
                );
            }
        }
    }
    bail!("that database has no outbox for {stream}; check PYRAMID_OUTBOX_URL")
}

/// The dialogue about one stream.
struct Session<'a> {
    args: &'a ReviewArgs,
    progress: &'a Steps,
    output: &'a mut Output,
    target: &'a WriterTarget,
    stream: &'a StreamName,
    is_on_cluster: bool,
}

impl Session<'_> {
    /// Reviews one database, and returns how many matters stay open.
    async fn review(
        &mut self,
        mut review: Review<'_>,
        database: &str,
        choices: Choices,
    ) -> anyhow::Result<u64> {
        let args = self.args;
        if let Some(resumption) = self.end_step(Box::pin(review.find_resumption()).await)? {
            report::print_resumption(self.output, database, &resumption)?;
            if args.dry_run {
                return Ok(1);
            } else if !args.yes {
                confirm("Continue from there?").await?;
            }
            let mut cursors = self.cursors().await?;
            let (change, lost_count) = self.end_step(Box::pin(review.resume(&resumption)).await)?;
            cursors
                .change(change)
                .await
                .context("set the outbox's cursor")?;
            report::print_resumed(self.output, database, lost_count)?;
        }
        if !args.dry_run {
            self.end_step(review.gather().await)?;
        }
        let again = args
            .publish_again
            .as_deref()
            .map(|it| find_subscription(&review, it));
        let again = again.transpose()?;
        let mut plan = self.end_step(Box::pin(review.compare(again.as_deref())).await)?;
        if let Some(answer) = self.answer(&plan, database).await? {
            self.change_cursors(review.answer(&plan, answer)).await?;
            plan = self.end_step(Box::pin(review.compare(again.as_deref())).await)?;
        }
        // Released rows pass any watermark, so it must go only if the replay is still to come.
        let is_before_replay = ![Finding::Again, Finding::Erased]
            .iter()
            .any(|it| plan.counts().contains_key(it));
        let forgotten = again.as_deref().filter(|_| is_before_replay);
        let forgotten = forgotten.map(|it| review.forget(it)).unwrap_or_default();
        report::print_findings(self.output, database, &mut plan, args.list)?;
        let choices = self.complete(choices, &mut plan).await?;
        let mut outcome = plan.outcome(&choices)?;
        let has_changes = outcome.changes_rows() || !forgotten.is_empty();
        if has_changes && !args.dry_run {
            if !args.yes {
                confirm(&report::question(
                    &outcome,
                    again.as_deref().filter(|_| !forgotten.is_empty()),
                ))
                .await?;
            }
            let changes_watermarks = !forgotten.is_empty();
            let settling = Box::pin(review.settle(&mut plan, &choices, changes_watermarks));
            outcome = self.end_step(settling.await)?;
            self.change_cursors(forgotten).await?;
            review.commit(changes_watermarks).await.map_err(explain)?;
            if changes_watermarks {
                print_notice(
                    "the rows of the next replay will be sent, unless the handler publishes a new row first",
                );
            }
        }
        report::print_outcome(self.output, database, self.stream, &outcome, args.dry_run)?;
        Ok(outcome.withheld_rows + u64::from(has_changes && args.dry_run))
    }

    /// Returns what the database is, if it has handled the same records as another database.
    async fn answer(&self, plan: &Plan, database: &str) -> anyhow::Result<Option<Answer>> {
        let subscriptions: Vec<_> = plan.shared_subscriptions().into_iter().collect();
        if subscriptions.is_empty() {
            return Ok(None);
        } else if (self.args.rebuilt || self.args.one_of_several) && !self.args.dry_run {
            return Ok(Some(if self.args.rebuilt {
                Answer::Rebuilt
            } else {
                Answer::OneOfSeveral
            }));
        }
        let fact = format!(
            "another database than {database} has published for the same records of {}",
            subscriptions.join(", ")
        );
        if self.args.can_ask() {
            let question =
                format!("Note that {fact}. Is this database [r]ebuilt, or one of [s]everal?");
            match ask(&question).await?.trim() {
                "r" | "rebuilt" => return Ok(Some(Answer::Rebuilt)),
                "s" | "several" => return Ok(Some(Answer::OneOfSeveral)),
                _ => {}
            }
        }
        let command =
            |flag| commands::Command::new("outbox review", self.stream.as_str()).flag(flag);
        let rebuilt = command("--rebuilt");
        let several = command("--one-of-several");
        let message = format!(
            "{fact}; if this database replaces that one, run {rebuilt}; if each database should \
             publish its own rows, run {several}"
        );
        Err(ProblemsError(message).into())
    }

    /// Asks about the rows that no flag names.
    async fn complete(&self, mut choices: Choices, plan: &mut Plan) -> anyhow::Result<Choices> {
        let mut missing = choices.by_mark.clone();
        for row in plan.rows()?.take_while(|_| !choices.by_mark.is_empty()) {
            missing.remove(&review::parse_mark(&row?.mark()).unwrap_or_default());
        }
        if !missing.is_empty() {
            print_notice(
                "warning: a mark in --drop or --release is not that of a withheld row; see --list",
            );
        }
        if !self.args.can_ask() {
            return Ok(choices);
        }
        for (finding, count) in plan.counts() {
            if UNDECIDED.contains(finding) && !choices.by_finding.contains_key(finding) {
                let rows = pluralize(count.rows, &format!("{} row", report::name(*finding)));
                let choice = ask_choice(&rows).await?;
                choices.by_finding.extend(choice.map(|it| (*finding, it)));
            }
        }
        let overtaken = plan.outcome(&choices)?.overtaken_rows;
        if overtaken > 0 {
            let rows = pluralize(overtaken, "row");
            let question = format!("Release {rows} after a newer record of the same key? [y/N]");
            choices.allows_overtaken = ["y", "yes"].contains(&ask(&question).await?.trim());
        }
        Ok(choices)
    }

    async fn cursors(&self) -> anyhow::Result<CursorClient> {
        // On a cluster, only the operator may call the Admin service.
        match self.is_on_cluster {
            true => CursorClient::writer(self.target, self.stream.clone()).await,
            false => CursorClient::admin(self.target, self.stream.clone()).await,
        }
    }

    async fn change_cursors(&self, changes: Vec<Change>) -> anyhow::Result<()> {
        if !changes.is_empty() {
            let mut cursors = self.cursors().await?;
            for change in changes {
                cursors.change(change).await.context("change a watermark")?;
            }
        }
        Ok(())
    }

    /// Clears the progress indicator, so that the next line can be printed.
    fn end_step<T>(&self, result: Result<T, Problem>) -> anyhow::Result<T> {
        self.progress.clear();
        result.map_err(explain)
    }
}

async fn ask_choice(rows: &str) -> anyhow::Result<Option<Choice>> {
    loop {
        match ask(&format!("{rows}: [d]rop, [r]elease or [K]eep?"))
            .await?
            .trim()
        {
            "d" | "drop" => return Ok(Some(Choice::Drop)),
            "r" | "release" => return Ok(Some(Choice::Release)),
            "" | "k" | "K" | "keep" => return Ok(None),
            _ => {}
        }
    }
}

/// Returns the full name of a subscription that has published to the stream.
fn find_subscription(review: &Review<'_>, name: &str) -> anyhow::Result<String> {
    let known: Vec<_> = review.subscriptions().into_iter().collect();
    let is_short_for = |it: &&String| it.split_once('/').is_some_and(|(_, it)| it == name);
    let mut matching = known.iter().filter(|it| *it == name || is_short_for(it));
    match (matching.next(), matching.next()) {
        (Some(only), None) => Ok(only.clone()),
        _ if known.is_empty() => Ok(name.to_owned()),
        _ => bail!(
            "--publish-again must name one of the subscriptions that have published: {}",
            known.join(", ")
        ),
    }
}
