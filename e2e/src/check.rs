//! The history checker.
//!
//! After all faults have ended, one complete read of each stream yields the final log. Appends are
//! identified by their content, so the final log determines their order, and each rule below is a
//! comparison with that log. The checker needs no search and runs in O(n log n).
//!
//! | rule | invariant |
//! |---|---|
//! | [`Rule::Complete`] (C1) | the final log is 0..n, and every read path returns the same log |
//! | [`Rule::Acknowledged`] (C2) | an acknowledged append is in the log once, at its offset |
//! | [`Rule::NoExtraRecords`] (C3) | each record was sent and was not refused |
//! | [`Rule::Prefix`] (C4) | every read returns a slice of the final log |
//! | [`Rule::Batch`] (C5) | the records of one append are contiguous, and all or none are present |
//! | [`Rule::RealTime`] (C6) | appends and tail queries are linearizable |
//! | [`Rule::Session`] (C7) | a session has monotonic reads and reads its own writes |
//! | [`Rule::Producer`] (C8) | sequences are written once, in order, and old instances are fenced |
//! | [`Rule::Push`] (C9) | accepted pushes follow each other without gaps or repeats |
//! | [`Rule::Effects`] (C10) | the application has stored exactly the log up to its position |
//! | [`Rule::Condition`] (C11) | no record with an append's keys lies between its position and it |
//! | [`Rule::Cursor`] (C12) | a cursor matches the records that survived, and is linearizable |
//!
//! The last two need the contents of the stream in each epoch, so [`conditions`] checks them.
//!
//! A run with little activity proves little, so [`Report::verdict`] also fails if the run falls
//! short of the required [`MinActivity`].

pub mod conditions;
mod loss;
mod operations;
mod report;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use crate::history::{Fault, FaultPhase, HistoryEvent, HistoryLine};

pub use loss::AllowedLoss;
pub use operations::MalformedHistory;
use operations::{FinalLogs, OperationIndex};
pub use report::{MinActivity, Report, Rule, RunStats, Violation};

/// Checks a history against all rules.
///
/// # Errors
/// Fails if the history is malformed, which indicates a bug in the code that recorded it.
pub fn check(lines: &[HistoryLine], minimum: &MinActivity) -> Result<Report, MalformedHistory> {
    let operations = OperationIndex::collect(lines)?;
    let mut report = Report::default();
    let logs = FinalLogs::collect(&operations, &mut report);
    rules::check_appends(&operations, &logs, &mut report);
    rules::check_reads(&operations, &logs, &mut report);
    rules::check_real_time(&operations, &logs, &mut report);
    rules::check_sessions(&operations, &mut report);
    rules::check_producers(&operations, &logs, &mut report);
    rules::check_pushes(&operations, &logs, &mut report);
    rules::check_effects(&operations, &logs, &mut report);
    count_faults(lines, &mut report);
    check_activity(minimum, &mut report);
    Ok(report)
}

fn count_faults(lines: &[HistoryLine], report: &mut Report) {
    // The set is keyed by id, so a fault that is confirmed twice counts once.
    let confirmed: BTreeSet<(Fault, u64)> = lines
        .iter()
        .filter_map(|line| {
            let HistoryEvent::Fault {
                id,
                fault,
                phase: FaultPhase::Confirmed,
            } = line.event
            else {
                return None;
            };
            Some((fault, id))
        })
        .collect();
    for (fault, _) in confirmed {
        *report.counts.faults.entry(fault).or_default() += 1;
    }
}

fn check_activity(minimum: &MinActivity, report: &mut Report) {
    let counts = &report.counts;
    let mut quiet = Vec::new();
    let mut need = |what: String, actual: u64, minimum: u64| {
        if actual < minimum {
            quiet.push(format!("{actual} {what}, expected at least {minimum}"));
        }
    };
    need(
        "acknowledged records".into(),
        counts.acknowledged,
        minimum.acknowledged_records,
    );
    need(
        "sealed chunks".into(),
        counts.sealed_chunks,
        minimum.sealed_chunks,
    );
    for (fault, minimum) in &minimum.faults {
        let actual = counts.faults.get(fault).copied().unwrap_or(0);
        need(format!("confirmed faults {fault:?}"), actual, *minimum);
    }
    report.activity_shortfalls = quiet;
}
