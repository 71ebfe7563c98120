//! `pyramid test-app`: checks that an application's handler follows the push protocol.
//!
//! The [`rules`] send their pushes through a [`probe`], which uses the pusher's own client.

mod probe;
mod rules;

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use pyramid_protocol::pb::v1 as pb;
use pyramid_pusher::application::Target;
use pyramid_runtime::duration;
use serde::Serialize;
use serde_json::json;
use tokio::process::Command;

use self::probe::{Failure, Probe};
use self::rules::{RULES, Rule, Verdict};
use crate::exit::ProblemsError;
use crate::output::{Output, OutputFormat, ignore_closed, pluralize, print_notice};
use crate::stream::input::{InputLine, InputSource, LineFormat, LineRules, LineStream};

/// The number of samples that are read. The rules push fewer records than this.
const SAMPLES_MAX: usize = 1_000;

/// The longest `--timeout`. It can be added to any instant.
const TIMEOUT_MAX: Duration = Duration::from_secs(u32::MAX as u64);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid test-app 50051 --record '{\"order\":{i}}'
  pyramid test-app http://127.0.0.1:8081/ --file orders.jsonl --restart './restart.sh'

THIS WRITES TO THE APPLICATION'S DATABASE: about 400 of your sample records, and positions in about
50 new streams and their shards. Use a test database. No Writer or pusher is needed.

The samples are used in turn, and {i} in a value becomes a number that is never repeated. Use it for
ids that must be unique.

Each rule is reported as PASS, FAIL or NOT SEEN. A race cannot be ruled out from outside, so one
that was not triggered is NOT SEEN, even for a correct handler. The exit code is 3 if a rule
fails, and 1 if the test cannot run.")]
pub(crate) struct Args {
    /// The application: PORT or HOST:PORT for gRPC, or `http://HOST:PORT/PATH`.
    #[arg(value_name = "TARGET")]
    target: Target,

    /// Value of a record that the application accepts. Can be repeated.
    #[arg(
        long = "record",
        value_name = "VALUE",
        required_unless_present = "file"
    )]
    records: Vec<String>,

    /// File with the value of one such record per line.
    #[arg(long, value_name = "FILE", conflicts_with = "records")]
    file: Option<PathBuf>,

    /// The lines are whole records, as `pyramid stream read --output json` prints them.
    #[arg(long)]
    import: bool,

    /// Value of a record that the application rejects or fails on.
    #[arg(long, value_name = "VALUE", requires = "count_command")]
    bad_record: Option<String>,

    /// Shell command that kills the application and starts it again. It must not return before the
    /// old process has ended.
    #[arg(long, value_name = "COMMAND")]
    restart: Option<String>,

    /// Shell command that prints how many records the application has applied in total. With it,
    /// each rule also checks the effects, and not only the responses.
    #[arg(long, value_name = "COMMAND")]
    count_command: Option<String>,

    /// Start of the stream names, for a handler that looks at them.
    #[arg(long, value_name = "TEXT", default_value = "test-app")]
    stream_prefix: String,

    /// How long the application may take to start, or to respond to a push.
    #[arg(long, value_name = "DURATION", default_value = "30s",
        value_parser = duration::within(Duration::from_secs(1)..=TIMEOUT_MAX))]
    timeout: Duration,
}

/// The outcome of a rule, as it is printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum RuleState {
    Ok,
    NotSeen,
    Failed,
}

impl RuleState {
    fn text(self) -> &'static str {
        match self {
            Self::Ok => "PASS",
            Self::NotSeen => "NOT SEEN",
            Self::Failed => "FAIL",
        }
    }
}

pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let samples = read_samples(&args).await?;
    print_notice(&format!(
        "warning: this writes sample records and positions to the database of the application at {}",
        args.target
    ));
    let mut probe = Probe::new(&args.target, samples, &args.stream_prefix, args.timeout)?;
    probe.wait_until_reachable().await?;
    let mut failed = 0;
    for rule in &RULES {
        let (state, detail) = match check(rule, &mut probe, &args).await {
            Ok(Verdict::Pass) => (RuleState::Ok, String::new()),
            Ok(Verdict::NotApplicable) => continue,
            Ok(Verdict::NotSeen(detail)) => (RuleState::NotSeen, detail),
            Err(Failure::Unprepared(_)) if failed > 0 => {
                (RuleState::NotSeen, "first fix the failure above".to_owned())
            }
            Err(Failure::Broken(detail) | Failure::Unprepared(detail)) => {
                (RuleState::Failed, detail)
            }
            Err(Failure::Fatal(error)) => return Err(error.context("the test cannot continue")),
        };
        let fix = (state == RuleState::Failed).then_some(rule.fix);
        failed += u64::from(fix.is_some());
        let notes = [Some(detail.clone()), fix.map(|fix| format!("Fix: {fix}"))];
        let notes = notes.into_iter().flatten().filter(|note| !note.is_empty());
        let lines = [format!("{:<9} {}", state.text(), rule.name)].into_iter();
        let lines = lines.chain(notes.map(|note| format!("{:<9} {note}", "")));
        let json = json!({ "check": rule.name, "state": state, "message": detail, "fix": fix });
        ignore_closed(output.print_all(lines, [json]))?;
    }
    if output.format() == OutputFormat::Text {
        print_notice("");
    }
    print_notice(
        "Not visible from outside: effects beyond the database, such as emails; a crash between two \
         commits; and a race between several Pods.",
    );
    if args.count_command.is_none() {
        print_notice(
            "Without --count-command, it is also not visible whether records were applied at all.",
        );
    }
    let rules = pluralize(failed, "rule");
    let problems = format!("{rules} failed; see docs/guides/write-a-consumer.md");
    ensure!(failed == 0, ProblemsError(problems));
    Ok(())
}

/// Checks a rule, and that the application has applied exactly the records that it accepted.
async fn check(rule: &Rule, probe: &mut Probe, args: &Args) -> Result<Verdict, Failure> {
    let counted_before = count(args).await?;
    let accepted_before = probe.accepted_records;
    let verdict = (rule.check)(probe, args).await?;
    let accepted = probe.accepted_records - accepted_before;
    match count(args)
        .await?
        .zip(counted_before)
        .map(|(after, before)| after - before)
    {
        Some(applied) if applied != i128::from(accepted) => Err(Failure::Broken(format!(
            "the application accepted {}, but --count-command changed by {applied}",
            pluralize(accepted, "record")
        ))),
        Some(_) | None => Ok(verdict),
    }
}

async fn count(args: &Args) -> anyhow::Result<Option<i128>> {
    let Some(command) = &args.count_command else {
        return Ok(None);
    };
    let ran = shell(command)
        .stdout(Stdio::piped())
        .spawn()?
        .wait_with_output()
        .await?;
    ensure!(
        ran.status.success(),
        "--count-command failed with {}",
        ran.status
    );
    let text = String::from_utf8_lossy(&ran.stdout);
    let count = text.trim().parse::<u64>().ok();
    Ok(Some(
        count
            .with_context(|| format!("--count-command printed {text:?} instead of a number"))?
            .into(),
    ))
}

fn shell(command: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).stdin(Stdio::null());
    shell
}

async fn read_samples(args: &Args) -> anyhow::Result<Vec<pb::Record>> {
    let format = if args.import {
        LineFormat::Records
    } else {
        LineFormat::Text
    };
    let rules = LineRules::new(format, pyramid_protocol::limits::RECORD_BYTES_MAX);
    let source = args.file.clone().map(InputSource::File);
    let source = source.unwrap_or_else(|| InputSource::Lines(args.records.clone()));
    let mut input = LineStream::open(source, rules).await?;
    let mut samples = Vec::new();
    while samples.len() < SAMPLES_MAX
        && let Some(lines) = input.next().await
    {
        let lines = lines?
            .into_iter()
            .filter(|line| args.file.is_none() || !line.value.is_empty());
        samples.extend(lines.map(
            |InputLine {
                 key,
                 value,
                 headers,
                 ..
             }| pb::Record {
                key,
                value,
                headers,
            },
        ));
    }
    ensure!(!samples.is_empty(), "there is no sample record");
    Ok(samples)
}
