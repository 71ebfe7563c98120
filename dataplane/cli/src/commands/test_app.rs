//! `pyramid test-app`: checks that an application's handler follows the push protocol.
//!
//! The [`rules`] name the checks in [`sequences`], [`races`], [`faults`] and [`deletions`]. Those send
//! their pushes through a [`probe`], which uses the pusher's own client, to the application in the
//! [`setup`]. The records are made from the user's [`samples`].
//!
//! A check fails only on evidence that a correct handler cannot produce at any speed. Timing decides
//! only whether that evidence appears.

mod deletions;
mod faults;
mod input;
mod probe;
mod races;
mod rules;
mod samples;
mod sequences;
mod setup;

use serde::Serialize;

use self::input::SampleArgs;
use self::probe::{CheckResult, Failure, Probe, Verdict};
use self::rules::{RULES, Rule, SURVIVAL};
use self::setup::Setup;
use crate::exit::{EXIT_INCOMPLETE, EXIT_PROBLEMS, ProblemsError};
use crate::output::{Output, ignore_closed, pluralize, print_notice};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid test-app 50051 --record '{\"order\":{i}}'
  pyramid test-app http://127.0.0.1:8081/ --file orders.jsonl
  pyramid test-app 50051 --key '{i}' --record '{\"cents\":1}' --record ''
  pyramid test-app 50051 50052 --file orders.jsonl --bad-record x --count-command ./count --restart ./restart

THIS WRITES TO THE APPLICATION'S DATABASE: up to 10,000 sample records, and several hundred
positions. Use a test database. No Writer or pusher is needed.

The samples are used in turn, and {i} in a key or a value becomes a number that is never repeated.
Put it into ids that must be unique, and into the field that your producer uses as the key. A
record goes only to the shard of its key. If no sample has a key, {i} is the key in shards. A sample
with a key and an empty value is a deletion event, which adds two rules.

Each rule is reported as PASS, FAIL or NOT CHECKED. Only the last example checks every rule.

Exit codes:
  0   Every rule passed
  1   The test could not run, or the application did not respond in time
  2   Invalid usage
  3   A rule failed
  4   No rule failed, but some were not checked")]
pub(crate) struct Args {
    #[command(flatten)]
    samples: SampleArgs,

    #[command(flatten)]
    setup: Setup,
}

/// The outcome of a rule, as it is printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum RuleState {
    Ok,
    NotChecked,
    Failed,
}

impl RuleState {
    fn text(self) -> &'static str {
        match self {
            Self::Ok => "PASS",
            Self::NotChecked => "NOT CHECKED",
            Self::Failed => "FAIL",
        }
    }
}

/// The result of one rule, which is also its JSON output.
#[derive(Debug, Serialize)]
struct RuleReport {
    check: &'static str,
    state: RuleState,
    /// The evidence, or how to get it if the rule was not checked.
    message: String,
    fix: Option<&'static str>,
}

impl RuleReport {
    fn lines(&self) -> Vec<String> {
        let line = |label: &str, text: &str| format!("{label:<12} {text}");
        let mut lines = vec![line(self.state.text(), self.check)];
        if !self.message.is_empty() {
            lines.push(line("", &self.message));
        }
        lines.extend(self.fix.map(|fix| line("", &format!("Fix: {fix}"))));
        lines
    }
}

/// Checks all rules, prints the report and returns the exit code.
pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<u8> {
    let setup = &args.setup;
    let mut probe = Probe::new(setup, args.samples.read().await?)?;
    setup.ensure_distinct_targets().await?;
    print_notice(&format!(
        "warning: this writes sample records and positions to the database of the application at {}",
        setup.target
    ));
    probe.wait_until_reachable().await?;
    let mut reports: Vec<RuleReport> = Vec::new();
    for rule in RULES {
        let has_failed = reports.iter().any(|it| it.state == RuleState::Failed);
        let (state, message) = match check(rule, &mut probe, setup).await {
            Ok(Verdict::Pass) => (RuleState::Ok, String::new()),
            Ok(Verdict::NotApplicable) => continue,
            Ok(Verdict::NotChecked(advice)) | Err(Failure::Unchecked(advice)) => {
                (RuleState::NotChecked, advice)
            }
            Err(Failure::Unprepared(_)) if has_failed => (
                RuleState::NotChecked,
                "first fix the failed rules".to_owned(),
            ),
            Err(Failure::Broken(detail) | Failure::Unprepared(detail)) => {
                (RuleState::Failed, detail)
            }
            Err(Failure::Died(error)) => {
                let report = RuleReport {
                    check: SURVIVAL.name,
                    state: RuleState::Failed,
                    message: format!("an instance has died, noticed at {:?}: {error}", rule.name),
                    fix: Some(SURVIVAL.fix),
                };
                ignore_closed(output.print_all(report.lines(), [&report]))?;
                reports.push(report);
                break;
            }
            Err(Failure::Fatal(error)) => {
                let stopped = format!("the test stopped at {:?}", rule.name);
                return Err(if has_failed {
                    error.context(ProblemsError(stopped))
                } else {
                    error.context(stopped)
                });
            }
        };
        let report = RuleReport {
            check: rule.name,
            state,
            message,
            fix: (state == RuleState::Failed).then_some(rule.fix),
        };
        ignore_closed(output.print_all(report.lines(), [&report]))?;
        reports.push(report);
    }
    Ok(print_summary(&reports))
}

/// Checks a rule, and that the application has applied exactly the records that it accepted.
async fn check(rule: &Rule, probe: &mut Probe, setup: &Setup) -> CheckResult {
    let counted_before = setup.count().await?;
    let accepted_before = probe.accepted_records;
    probe.has_pushed_deletions = false;
    let verdict = (rule.check)(probe, setup).await?;
    if !matches!(verdict, Verdict::Pass) {
        return Ok(verdict);
    }
    let accepted = probe.accepted_records - accepted_before;
    if !probe.has_pushed_deletions
        && let Some(applied) = setup.count_since(counted_before).await?
        && applied != i128::from(accepted)
    {
        let hint = if probe.samples.repeats_keys() && applied < i128::from(accepted) {
            "; the samples repeat their keys, so to count rows, pass --key with {i} in it"
        } else {
            ""
        };
        return Err(Failure::Broken(format!(
            "the application accepted {}, but --count-command changed by {applied}{hint}",
            pluralize(accepted, "record")
        )));
    }
    Ok(setup
        .advice_for(rule.needs)
        .map_or(Verdict::Pass, Verdict::NotChecked))
}

/// Prints the overall result and everything that was not checked, and returns the exit code.
fn print_summary(reports: &[RuleReport]) -> u8 {
    let in_state = |state| reports.iter().filter(move |it| it.state == state);
    let failed = in_state(RuleState::Failed).count() as u64;
    let unchecked = in_state(RuleState::NotChecked).count() as u64;
    print_notice("");
    let exit_code = if failed > 0 {
        let rules = pluralize(failed, "rule");
        print_notice(&format!(
            "FAILED: {rules} failed. Fix the first one first; see docs/guides/write-a-consumer.md"
        ));
        EXIT_PROBLEMS
    } else if unchecked > 0 {
        let rules = pluralize(unchecked, "rule");
        print_notice(&format!(
            "INCOMPLETE: no rule failed, but {rules} could not be checked."
        ));
        EXIT_INCOMPLETE
    } else {
        print_notice(&format!("PASSED: all {} rules passed.", reports.len()));
        0
    };
    print_notice(
        "No run can rule out a rare race, or see effects that are not counted, such as emails.",
    );
    for RuleReport { check, message, .. } in in_state(RuleState::NotChecked) {
        print_notice(&format!("Not checked: {check}: {message}"));
    }
    exit_code
}
