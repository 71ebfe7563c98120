//! `pyramid verify --after-recovery`: lists what is left to do, in the order in which to do it.

use anyhow::ensure;
use pyramid_writer::recover::{AbandonedEpoch, Options, RecoveryReport, ReplacedWriter};
use serde::Serialize;

use crate::backend::BackendArgs;
use crate::bucket::{self, Bucket};
use crate::commands::sub::find_halts;
use crate::demo_build::IS_DEMO_BUILD;
use crate::exit::{EXIT_INCOMPLETE, EXIT_PROBLEMS};
use crate::output::{Output, escape_for_terminal, ignore_closed, pluralize};
use crate::recovery_report::abandoned_lines;

/// The maximum number of details of one step in text output.
const PRINTED_DETAILS_MAX: usize = 20;

/// The states of a step. The greatest one decides the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum StepState {
    Done,
    /// Nothing is left to do, but only because the user has given up records that may exist.
    Discarded,
    Unknown,
    Open,
}

/// The fields are the JSON output.
#[derive(Debug, Serialize)]
struct Step {
    subject: &'static str,
    state: StepState,
    message: String,
    details: Vec<String>,
    next_step: Option<String>,
}

impl Step {
    fn done(subject: &'static str, message: impl Into<String>) -> Self {
        Self {
            subject,
            state: StepState::Done,
            message: message.into(),
            details: Vec::new(),
            next_step: None,
        }
    }

    fn new(subject: &'static str, state: StepState, message: String, next_step: &str) -> Self {
        Self {
            state,
            next_step: Some(next_step.to_owned()),
            ..Self::done(subject, message)
        }
    }

    fn with_details(self, details: Vec<String>) -> Self {
        Self { details, ..self }
    }

    fn lines(&self) -> Vec<String> {
        let state = format!("{:?}", self.state).to_uppercase();
        let mut lines = vec![format!("{state:<9} {}: {}", self.subject, self.message)];
        let printed = self.details.iter().take(PRINTED_DETAILS_MAX).cloned();
        let rest = self.details.len().saturating_sub(PRINTED_DETAILS_MAX);
        let rest = (rest > 0).then(|| format!("{rest} more; --output json lists all"));
        let next = self.next_step.iter().map(|it| format!("next: {it}"));
        let indented = printed.chain(rest).chain(next);
        lines.extend(indented.map(|it| format!("{:10}{}", "", escape_for_terminal(&it))));
        lines
    }
}

/// Prints the steps, and returns the exit code.
pub(super) async fn run(
    bucket: &Bucket,
    options: Options,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<u8> {
    let (report, left) = bucket::with_progress(|progress| async move {
        let recovery = bucket.plan(options, progress).await?;
        let left = recovery.aftermath().await.map_err(bucket::explain_error)?;
        Ok((recovery.report().clone(), left))
    })
    .await?;
    ensure!(
        report.epoch > 0,
        "this object store shows no finished recovery; name the one that the new Writer uses"
    );
    let mut steps = Vec::from_iter(objects(&report));
    steps.push(Box::pin(consumers(backend, &left.subscriptions)).await);
    steps.push(producers(&left.ended_producers));
    steps.extend(left.replaced_writers.iter().map(old_writer));
    steps.push(abandoned(&left.abandoned, &left.replaced_writers));
    ignore_closed(output.advise(steps.iter().flat_map(Step::lines), &steps))?;
    Ok(match steps.iter().map(|it| it.state).max() {
        Some(StepState::Open) => EXIT_PROBLEMS,
        Some(StepState::Unknown) => EXIT_INCOMPLETE,
        Some(StepState::Done | StepState::Discarded) | None => 0,
    })
}

/// The other steps rest on the newest State in the bucket, which may be outdated after a loss.
fn objects(report: &RecoveryReport) -> Option<Step> {
    let losses = report.losses.iter().filter(|it| it.stream().is_none());
    let details: Vec<_> = losses.map(ToString::to_string).collect();
    let message = "they have problems, so this list may be incomplete".to_owned();
    let step = Step::new(
        "objects",
        StepState::Unknown,
        message,
        "run `pyramid verify`",
    );
    (!details.is_empty()).then(|| step.with_details(details))
}

async fn consumers(backend: BackendArgs, names: &[String]) -> Step {
    let subject = "consumers";
    let count = |names: &[String]| pluralize(names.len() as u64, "subscription");
    if names.is_empty() {
        return Step::done(subject, "there are no subscriptions");
    }
    let command = if IS_DEMO_BUILD {
        "pyramid sub halted"
    } else {
        "pyramid sub halted -A"
    };
    match find_halts(backend, names).await {
        Ok((halted, _)) if !halted.is_empty() => {
            let next = format!(
                "run `{command}`, undo the lost records that it lists, and add --move; their offsets \
                 now hold other records, so replay the stream or restore a backup unless your data \
                 shows what to undo"
            );
            let message = format!("{} halted", count(&halted));
            Step::new(subject, StepState::Open, message, &next).with_details(halted)
        }
        Ok((_, unknown)) if !unknown.is_empty() => {
            let next = format!("start their applications; `{command}` shows what is missing");
            let message = format!("{} may still halt", count(&unknown));
            Step::new(subject, StepState::Unknown, message, &next).with_details(unknown)
        }
        Ok(_) => Step::done(subject, format!("{}, and none is halted", count(names))),
        Err(error) => {
            let next = if IS_DEMO_BUILD {
                "start the new Writer, and select it with --writer and --admin"
            } else {
                "start the new Writer, and select it with --context, or --writer and --admin"
            };
            let message = format!("the subscriptions cannot be listed: {error:#}");
            Step::new(subject, StepState::Unknown, message, next)
        }
    }
}

fn producers(ended: &[(String, String)]) -> Step {
    let subject = "producers";
    if ended.is_empty() {
        return Step::done(
            subject,
            "no known producer is left to start again; the Writer knows none that first started after \
             the end of the recovery",
        );
    }
    let count = pluralize(ended.len() as u64, "named producer");
    let next = "start them, so that they resend what was lost; remove one that is finished with \
                `pyramid stream producer remove STREAM NAME`";
    let details = ended.iter().map(|(stream, it)| format!("{stream}: {it}"));
    let message = format!("{count} not started since the recovery");
    Step::new(subject, StepState::Open, message, next).with_details(details.collect())
}

fn old_writer(writer: &ReplacedWriter) -> Step {
    let subject = "old_writer";
    let epoch = writer.epoch;
    if writer.has_handed_in() {
        let message = format!("epoch {epoch} has handed in all its acknowledged records");
        return Step::done(subject, message);
    }
    if writer.is_discarded {
        let message = format!(
            "epoch {epoch} was discarded before it had handed in, so its volumes may have the only \
             copy of acknowledged records; --read-only serves them"
        );
        return Step {
            state: StepState::Discarded,
            ..Step::done(subject, message)
        };
    }
    let replicas = match writer.voter_count {
        Some(voters) => format!("only {} of its {voters} replicas", writer.receipt_count),
        None => "none of its replicas".to_owned(),
    };
    let message =
        format!("the volumes of epoch {epoch} may have acknowledged records; {replicas} handed in");
    let next = format!(
        "keep those volumes, and start their replicas with this object store; one that exits with \
         code 85 says why it keeps its records. If they are lost or copied, export the abandoned \
         records and run `pyramid discard {epoch}`"
    );
    Step::new(subject, StepState::Unknown, message, &next)
}

fn abandoned(epochs: &[AbandonedEpoch], writers: &[ReplacedWriter]) -> Step {
    let subject = "abandoned_records";
    let mut kept = epochs.to_vec();
    kept.retain(|it| !it.is_discarded);
    let may_grow = writers.iter().any(ReplacedWriter::is_pending);
    if !kept.is_empty() {
        let next = if may_grow {
            "export what you need, and wait for the old Writer before you discard its epoch"
        } else {
            "export what you need, and then discard the epoch"
        };
        let message = "the object store has records that the Writer lacks".to_owned();
        Step::new(subject, StepState::Open, message, next).with_details(abandoned_lines(&kept))
    } else if may_grow {
        let message = "there are none so far".to_owned();
        let next = "check again once the old Writer has handed in";
        Step::new(subject, StepState::Unknown, message, next)
    } else {
        Step::done(subject, "none are kept")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_writer_is_done_only_after_it_has_handed_in() {
        let state = |is_discarded, receipt_count| {
            let writer = ReplacedWriter {
                epoch: 0,
                is_discarded,
                receipt_count,
                voter_count: Some(3),
            };
            old_writer(&writer).state
        };
        assert_eq!(
            [state(false, 1), state(true, 1), state(true, 2)],
            [StepState::Unknown, StepState::Discarded, StepState::Done]
        );
    }
}
