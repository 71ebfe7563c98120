//! Finds what is wrong with a stream, for `pyramid stream info` and the console.

use pyramid_protocol::pb::v1::{self as pb, OutboxState};
use pyramid_telemetry::commands::Command;
use serde_json::{Value, json};

use super::erasures::progress_text;
use super::loss;
use crate::output::format_time;
use crate::problem::Severity::{Error, Warning};
use crate::problem::{Problem, Severity};

/// The longest interval at which a Writer can be set to archive its log, and a minute more.
const RECOVERY_POINT_AGE_MS_MAX: u64 = 660_000;

/// Returns the problems, the worst first.
pub(crate) fn find(info: &pb::StreamInfo, now_ms: u64) -> Vec<Problem> {
    let command = |subcommand| Command::new(subcommand, &info.name);
    let mut problems: Vec<_> = info.outboxes.iter().filter_map(of_outbox).collect();
    problems.extend(loss::describe(info).map(|text| {
        let advice = "to restore the lost records, see docs/guides/something-is-lost.md";
        Problem::new(Error, "has lost records", advice).with_causes([&text])
    }));
    if info.has_lost_cursors {
        let advice = format!(
            "cursors were lost, so new cursors are refused; as one of the stream's managers, set the \
             lost ones with `pyramid stream cursor set`, then run {}",
            command("stream cursor allow-new")
        );
        problems.push(Problem::new(Warning, "has lost its cursors", advice));
    }
    if let Some(erasure) = info.erasure.as_ref().filter(|it| it.overdue) {
        let advice = format!("list the erasures with {}", command("stream erasures"));
        let problem = Problem::new(Warning, "has an overdue erasure", advice);
        problems.push(problem.with_causes([&progress_text(erasure)]));
    }
    if (1..now_ms.saturating_sub(RECOVERY_POINT_AGE_MS_MAX)).contains(&info.recovery_point_ms) {
        let advice = format!(
            "a loss of all volumes would lose the records since {}; check the Writer's log",
            format_time(info.recovery_point_ms)
        );
        problems.push(Problem::new(Warning, "is not being archived", advice));
    }
    problems.sort_by_key(|it| it.severity);
    // Removing an outbox's cursor is right only if its database is gone, so that command gets no button.
    let is_cursor = |word: &String| info.outboxes.iter().any(|it| it.cursor == *word);
    let with_commands = |problem: Problem| {
        let mut problem = problem.with_commands_about(&info.name);
        problem.commands.retain(|it| !it.iter().any(is_cursor));
        problem
    };
    problems.into_iter().map(with_commands).collect()
}

/// The Writer judges an outbox, and has the advice.
fn of_outbox(outbox: &pb::OutboxStatus) -> Option<Problem> {
    let is_working = matches!(
        outbox.state(),
        OutboxState::Sending | OutboxState::Backfilling
    );
    if is_working && outbox.message.is_empty() {
        return None;
    }
    let title = format!("has an outbox: {}", outbox.summary);
    let severity = outbox_severity(outbox.state());
    Some(Problem::new(severity, title, "").with_causes([&outbox.message]))
}

pub(crate) fn outbox_severity(state: OutboxState) -> Severity {
    match state {
        OutboxState::Failing | OutboxState::LostTransactions | OutboxState::RowsWaiting => Error,
        OutboxState::Paused
        | OutboxState::RowsWithheld
        | OutboxState::NoSender
        | OutboxState::RowsUnknown
        | OutboxState::Backfilling
        | OutboxState::Sending
        | OutboxState::Unspecified => Warning,
    }
}

pub(crate) fn outbox_json(outbox: &pb::OutboxStatus) -> Value {
    let cause = Some(outbox.cause()).filter(|it| *it != pb::OutboxCause::Unspecified);
    let known = |text: &String| Some(text.clone()).filter(|it| !it.is_empty());
    json!({
        "state": outbox.state().as_str_name().strip_prefix("OUTBOX_STATE_"),
        "summary": outbox.summary,
        "message": outbox.message,
        "cursor": known(&outbox.cursor),
        "pod": known(&outbox.pod),
        "report_age_ms": outbox.report_age_ms,
        "error": known(&outbox.error),
        "cause": cause.and_then(|it| it.as_str_name().strip_prefix("OUTBOX_CAUSE_")),
        "unsent_rows": outbox.backlog.map(|it| it.unsent_rows),
        "oldest_age_ms": outbox.backlog.map(|it| it.oldest_age_ms),
        "lost_transactions": outbox.backlog.map(|it| it.lost_transactions),
        "withheld_rows": outbox.backlog.map(|it| it.withheld_rows),
        "backfill": outbox.backlog.and_then(|it| it.backfill).map(|it| {
            json!({ "rows": it.rows, "estimated_rows": it.estimated_rows, "is_paused": it.is_paused })
        }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resuming_is_offered_but_not_removing_the_position() {
        let remove = |cursor| format!("pyramid stream cursor rm orders {cursor}");
        let outbox = pb::OutboxStatus {
            cursor: "outbox-1".to_owned(),
            message: format!("`{}` `{}`", remove("outbox-paused"), remove("outbox-1")),
            ..Default::default()
        };
        let info = pb::StreamInfo {
            name: "orders".to_owned(),
            outboxes: vec![outbox],
            ..Default::default()
        };
        let commands = find(&info, 0).remove(0).commands;
        let commands: Vec<_> = commands.iter().map(|it| it.join(" ")).collect();
        assert_eq!(commands, [remove("outbox-paused")]);
    }
}
