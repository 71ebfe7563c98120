//! Finds what is wrong with a subscription, for `pyramid sub status` and the console.

use std::collections::BTreeSet;

use pyramid_protocol::pb::v1::PushState;
use pyramid_telemetry::commands::Command;

use super::model::{StreamProgress, Subscription, Summary, token};
use crate::output::pluralize;
use crate::problem::Problem;
use crate::problem::Severity::{Error, Warning};

/// The age from which the oldest unread record is a problem.
const LAG_SECONDS_MAX: u64 = 60;
/// How long a parked record counts as a problem.
const PARKED_AGE_MS_MAX: u64 = 24 * 3600 * 1000;
/// The number of failing streams that are explained.
const FAILURES_MAX: usize = 3;

/// Returns the problems, the worst first.
pub(super) fn find(subscription: &Subscription, now_ms: u64) -> Vec<Problem> {
    let summary = &subscription.summary;
    let name = summary.name.full_name();
    // One cause often halts all shards of a stream.
    let mut causes = BTreeSet::new();
    let failing = subscription.streams.iter().filter(|it| {
        (it.is_halted() || it.is(PushState::Retrying)) && causes.insert((&it.stream, &it.message))
    });
    let failures = failing.take(FAILURES_MAX).map(|it| failure(&name, it));
    let mut problems: Vec<_> = failures.collect();
    problems.extend(of_state(summary, !problems.is_empty()));
    problems.extend(expiry(subscription));
    problems.extend(parked(subscription, now_ms));
    problems.sort_by_key(|it| it.severity);
    problems
}

/// The pusher's message has the advice. Only the message of a halt or of a failing record is known not
/// to quote the application with its backticks.
fn failure(name: &str, row: &StreamProgress) -> Problem {
    let mut problem = if row.is_halted() {
        Problem::new(Error, "is halted", "")
    } else {
        Problem::new(Warning, "is retrying", "")
    };
    problem
        .causes
        .push(format!("{}: {}", row.cursor, row.message));
    if row.record_fails || row.is(PushState::HaltedRejected) {
        problem.record = row.accepted().map(|at| (row.stream.clone(), token(at)));
    }
    if row.record_fails || row.is_halted() {
        problem = problem.with_commands_about(name);
    }
    problem
}

fn of_state(summary: &Summary, has_failure: bool) -> Option<Problem> {
    let name = &summary.name;
    let problem = match summary.state() {
        "NOT_READY" => Problem::new(Error, "is not ready", ""),
        _ if summary.paused => {
            let advice = format!("paused; continue with {}", name.command("resume"));
            Problem::new(Warning, "is paused", advice).with_commands_about(&name.full_name())
        }
        "HALTED" if !has_failure => Problem::new(Error, "is halted", ""),
        "RETRYING" if !has_failure => Problem::new(Warning, "is retrying", ""),
        // A consumer may scale to zero while it has nothing to read.
        "NO_PUSHER" if summary.lag_records == Some(0) => return None,
        "NO_PUSHER" if name.namespace.is_some() => Problem::new(Warning, "has no consumer", ""),
        "NO_PUSHER" => {
            let advice = "start a pusher, or pass --subscribe to `pyramid dev` again";
            Problem::new(Warning, "has no consumer", advice)
        }
        "UNKNOWN" => Problem::new(Warning, "has an unknown lag", ""),
        "DELIVERING" if summary.lag_seconds > Some(LAG_SECONDS_MAX) => {
            let lag = pluralize(summary.lag_records.unwrap_or_default(), "record");
            let advice = "the application is replaying, or is slower than the producers; add shards, \
                          or see docs/guides/scale-a-consumer.md#a-slow-handler";
            Problem::new(Warning, format!("is {lag} behind"), advice)
        }
        _ if summary.message.is_empty() => return None,
        _ => Problem::new(Warning, "needs attention", ""),
    };
    Some(problem.with_causes([&summary.message]))
}

/// Describes the unread records that retention threatens.
pub(super) fn expiry_note(records: u64) -> String {
    let records = pluralize(records, "unread record");
    format!("retention has removed or will soon remove {records}")
}

fn expiry(subscription: &Subscription) -> Option<Problem> {
    let counts = subscription.streams.iter().map(|it| it.expiring_records);
    let records = counts.flatten().max().filter(|it| *it > 0)?;
    let advice = "unread records are expiring, so raise the retention to keep those that are left";
    let problem = Problem::new(Error, "is about to lose records", advice);
    Some(problem.with_causes([&expiry_note(records)]))
}

fn parked(subscription: &Subscription, now_ms: u64) -> Option<Problem> {
    let summary = &subscription.summary;
    if now_ms.saturating_sub(summary.parked_time_ms?) >= PARKED_AGE_MS_MAX {
        return None;
    }
    let records = pluralize(summary.parked_records?, "record");
    let target = subscription.park_to.as_deref().unwrap_or("STREAM");
    let advice = format!(
        "read the parked records with {}, and see \
         docs/guides/fix-a-halted-subscription.md#park-rejected-records; this notice stays for a day",
        Command::new("stream read", target).option("--output", "json")
    );
    Some(Problem::new(Warning, format!("has parked {records}"), advice).with_commands_about(target))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::sub::model::tests::{name, progress};

    fn titles(change: impl FnOnce(&mut Summary)) -> Vec<String> {
        let mut subscription = Subscription::default();
        subscription.summary.pushers = Some(1);
        subscription.summary.lag_records = Some(5);
        change(&mut subscription.summary);
        let problems = find(&subscription, PARKED_AGE_MS_MAX);
        problems.into_iter().map(|it| it.title).collect()
    }

    #[test]
    fn lag_and_parked_records_count_from_their_limits() {
        let lagging = |seconds| titles(|it| it.lag_seconds = Some(seconds));
        assert_eq!(lagging(LAG_SECONDS_MAX), [""; 0]);
        assert_eq!(lagging(LAG_SECONDS_MAX + 1), ["is 5 records behind"]);
        let parked_at = |time_ms| {
            titles(|it| {
                it.parked_records = Some(2);
                it.parked_time_ms = Some(time_ms);
            })
        };
        assert_eq!(parked_at(0), [""; 0]);
        assert_eq!(parked_at(1), ["has parked 2 records"]);
    }

    #[test]
    fn message_about_a_pod_is_a_problem() {
        let found = titles(|it| it.message = "Pod a: appends are failing".to_owned());
        assert_eq!(found, ["needs attention"]);
    }

    #[test]
    fn only_the_pushers_own_advice_is_offered() {
        let command = "pyramid sub skip billing --offset 5 --park";
        let commands = |record_fails| {
            let row = StreamProgress {
                message: format!("run `{command}`"),
                record_fails,
                ..progress(PushState::Retrying, 5)
            };
            failure(&name().full_name(), &row)
                .commands
                .concat()
                .join(" ")
        };
        assert_eq!([true, false].map(commands), [command, ""]);
    }
}
