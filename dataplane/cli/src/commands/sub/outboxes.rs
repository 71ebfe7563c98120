//! Shows the stopped outboxes of a subscription's streams. Their rows are in no lag, so a subscription
//! would otherwise look complete.

use std::collections::BTreeMap;

use pyramid_protocol::outbox::PAUSE_CURSOR;
use serde_json::{Value, json};

use super::model::{StoppedOutbox, Subscription};
use crate::commands::stream::problems::outbox_severity;
use crate::output::pluralize;
use crate::problem::Problem;

/// The number of outboxes that are explained. One database often stops for all of its streams.
const EXPLAINED_MAX: usize = 3;

/// Gives each subscription those of the `stopped` outboxes that belong to its streams.
pub(super) fn assign(subscriptions: &mut [Subscription], stopped: Vec<StoppedOutbox>) {
    let by_stream: BTreeMap<_, _> = stopped
        .into_iter()
        .map(|it| (it.stream.clone(), it))
        .collect();
    for subscription in subscriptions {
        let names = subscription.stream_names.iter();
        let mut own: Vec<_> = names.filter_map(|it| by_stream.get(it).cloned()).collect();
        own.sort_by_key(|it| it.state.rank());
        subscription.stopped_outboxes = own;
    }
}

/// Returns the end of the first line of `pyramid sub status`.
pub(super) fn headline(outboxes: &[StoppedOutbox]) -> String {
    let Some((worst, others)) = outboxes.split_first() else {
        return String::new();
    };
    let more = match others.len() {
        0 => String::new(),
        count => format!(" (and of {})", pluralize(count as u64, "more stream")),
    };
    format!("; outbox of {}{more}: {}", worst.stream, worst.summary)
}

pub(super) fn lines(outboxes: &[StoppedOutbox]) -> Vec<String> {
    let describe = |it: &StoppedOutbox| {
        let advice = (!it.message.is_empty()).then(|| format!("  {}", it.message));
        std::iter::once(format!("Outbox of {}: {}", it.stream, it.summary)).chain(advice)
    };
    let explained = outboxes.iter().take(EXPLAINED_MAX);
    explained.flat_map(describe).collect()
}

pub(super) fn to_json(outbox: &StoppedOutbox) -> Value {
    json!({
        "stream": outbox.stream,
        "state": outbox.state.as_str_name().strip_prefix("OUTBOX_STATE_"),
        "summary": outbox.summary,
        "message": outbox.message,
    })
}

pub(super) fn problems(outboxes: &[StoppedOutbox]) -> impl Iterator<Item = Problem> {
    outboxes.iter().take(EXPLAINED_MAX).map(|it| {
        let title = format!(
            "may lack rows of the outbox of {}: {}",
            it.stream, it.summary
        );
        let problem = Problem::new(outbox_severity(it.state), title, "").with_causes([&it.message]);
        let mut problem = problem.with_commands_about(&it.stream);
        // Removing an outbox's own cursor is right only if its database is gone, so it gets no button.
        problem.commands.retain(|words| {
            words.iter().any(|it| it == PAUSE_CURSOR)
                || words
                    .windows(2)
                    .any(|it| it == ["outbox", "review"] || it == ["outbox", "repair"])
        });
        problem
    })
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::v1::OutboxState;

    use super::*;

    fn outbox(stream: &str, state: OutboxState, cursor: &str) -> StoppedOutbox {
        StoppedOutbox {
            stream: stream.to_owned(),
            state,
            summary: "why".to_owned(),
            message: format!("run `pyramid stream cursor rm {stream} {cursor}`"),
        }
    }

    #[test]
    fn worst_outbox_of_the_own_streams_comes_first() {
        let mut all = [Subscription {
            stream_names: ["a", "b", "c"].map(str::to_owned).into(),
            ..Subscription::default()
        }];
        let stopped = vec![
            outbox("a", OutboxState::Paused, PAUSE_CURSOR),
            outbox("b", OutboxState::Failing, "outbox-1"),
            outbox("other", OutboxState::Failing, "outbox-1"),
        ];
        assign(&mut all, stopped);
        let own = &all[0].stopped_outboxes;
        assert_eq!(headline(own), "; outbox of b (and of 1 more stream): why");
        let offered: Vec<_> = problems(own).map(|it| it.commands.len()).collect();
        assert_eq!(offered, [0, 1]);
    }

    #[test]
    fn withheld_rows_come_before_a_missing_sender_and_offer_their_review() {
        let mut all = [Subscription {
            stream_names: ["a", "b"].map(str::to_owned).into(),
            ..Subscription::default()
        }];
        let withheld = StoppedOutbox {
            message: "run `pyramid outbox review b`".to_owned(),
            ..outbox("b", OutboxState::RowsWithheld, "")
        };
        let silent = outbox("a", OutboxState::NoSender, "outbox-1");
        assign(&mut all, vec![silent, withheld]);
        let own = &all[0].stopped_outboxes;
        let offered: Vec<_> = problems(own).map(|it| it.commands.len()).collect();
        assert_eq!(offered, [1, 0]);
    }
}
