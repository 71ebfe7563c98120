//! The check: finds the unsent and the withheld rows whose keys are erased. The stream sends nothing
//! until it has ended.

use std::ops::Range;

use pyramid_protocol::pb::v1::Reason;
use serde_json::{Value, json};

use super::verdict::{Destination, Verdict, destination_of_name, judge};
use super::visit::{BATCH_PLACES, Visit};
use crate::database::{Part, Removal};
use crate::ledger::{Check, Ledger};
use crate::problem::Problem;
use crate::stream::{get_stream, has_erased_offsets};

/// The id from which an untracked row is withheld.
const FIRST_WITHHELD_ID: i64 = 1 << 62;

/// Starts a check or takes one over, and runs it. Returns `false` if another pusher has ended it, or the
/// database has gone back. `take_witness` tells whether the erasures after a given one are brand new.
pub(super) async fn run(
    visit: &mut Visit<'_>,
    take_witness: impl FnOnce(&str) -> bool,
) -> Result<bool, Problem> {
    let Some(check) = start(visit, take_witness).await? else {
        return Ok(false);
    };
    let pass = Pass {
        expected: json!({ "check": check }),
        check,
    };
    let mut is_done = pass
        .scan(visit, visit.stream, Destination::ThisStream)
        .await?;
    for name in std::mem::take(&mut visit.state.stray_names) {
        if is_done && let Some(destination) = destination_of(visit, &name).await? {
            is_done = pass.scan(visit, &name, destination).await?;
        }
    }
    visit.log_removals();
    let Check {
        after,
        newest,
        epoch,
        ..
    } = pass.check;
    let has_ranges =
        has_erased_offsets(&visit.route, &after).await? || visit.state.ledger.has_ranges;
    let changes =
        json!({ "check": null, "checked": newest, "epoch": epoch, "has_ranges": has_ranges });
    Ok(is_done && visit.note(&pass.expected, &changes).await?)
}

/// Stores the limits of a check before it changes a row, so that a successor judges in the same way.
async fn start(
    visit: &mut Visit<'_>,
    take_witness: impl FnOnce(&str) -> bool,
) -> Result<Option<Check>, Problem> {
    let stored = visit.state.ledger.clone();
    let target = &visit.history.target;
    let mut ledger = Ledger {
        target: Some(target.clone()),
        ..Ledger::default()
    };
    if stored.is_for(target) {
        ledger.clone_from(&stored);
    }
    if ledger.check.is_none() {
        let epoch = visit.history.epoch;
        let after = ledger.checked_in(epoch).to_owned();
        ledger.check = Some(Check {
            is_witnessed: take_witness(&after),
            after,
            newest: visit.sighting.newest.clone(),
            epoch,
            last_id: visit.state.last_id,
        });
    }
    let expected = json!({ "checked": stored.checked, "check": stored.check });
    // A sweep may be changing the other fields.
    let changes = if stored.target == ledger.target {
        json!({ "check": ledger.check })
    } else {
        json!(ledger)
    };
    visit.keep_claim().await?;
    let is_started = visit.note(&expected, &changes).await?;
    Ok(ledger.check.filter(|_| is_started))
}

/// Returns what a name stands for that no pusher sends, or `None` if it is that of another stream.
async fn destination_of(visit: &Visit<'_>, name: &str) -> Result<Option<Destination>, Problem> {
    let own = visit.route.stream.as_str();
    let found = match visit.shared.host.route(name) {
        Ok(route) if route.stream == own => return Ok(Some(Destination::ThisStream)),
        Ok(route) => get_stream(&route).await.map(drop),
        Err(refusal) => Err(refusal.into()),
    };
    let absent = [Reason::NotFound, Reason::Invalid].map(|it| it.as_str_name());
    match found {
        Err(problem) if absent.contains(&problem.reason) => {}
        Err(problem) if problem.is_transient() => return Err(problem),
        Ok(()) | Err(_) => return Ok(None),
    }
    if name.eq_ignore_ascii_case(own) {
        return Ok(Some(Destination::ThisStream));
    }
    Ok(destination_of_name(name, visit.stream))
}

struct Pass {
    check: Check,
    /// What the ledger has for as long as this check runs.
    expected: Value,
}

impl Pass {
    /// Checks the rows with one name. Returns `false` if the check has ended.
    async fn scan(
        &self,
        visit: &mut Visit<'_>,
        name: &str,
        destination: Destination,
    ) -> Result<bool, Problem> {
        let waiting = i64::MIN..self.check.last_id.saturating_add(1);
        let batched = if name == visit.stream {
            visit.sent_end()..i64::MAX
        } else {
            0..0
        };
        let parts: [(Part, Range<i64>); 5] = [
            (Part::Queued, waiting.clone()),
            (Part::Untracked, waiting),
            (Part::Batched, batched),
            (Part::Untracked, FIRST_WITHHELD_ID - 1..i64::MAX),
            // A row that has left a batch or was released during the scan has a negative id.
            (Part::Untracked, i64::MIN..0),
        ];
        for (part, mut places) in parts {
            while !places.is_empty() {
                let rows = visit.next_rows(name, part, &mut places).await?;
                let are_erased = visit.are_erased(&self.check.after, &rows).await?;
                let mut removal = Removal::default();
                for (row, is_erased) in rows.into_iter().zip(are_erased) {
                    match is_erased.then(|| judge(self.check.is_witnessed, destination, row.reason))
                    {
                        Some(Verdict::Delete) => removal.deleted.push(row.mark),
                        Some(Verdict::Withhold) => {
                            let number = row.place / BATCH_PLACES;
                            removal.first_cut = (part == Part::Batched).then_some(number);
                            removal.withheld.push(row.mark);
                        }
                        Some(Verdict::Keep) | None => {}
                    }
                }
                if !visit.remove(&self.expected, name, &removal).await? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}
