//! The exact checker of a log's history.
//!
//! After all faults have ended, one complete read of each stream gives the final log. Content
//! identifies appends, so the final log fixes the order of all of them, and each rule below is a
//! comparison with it: nothing is guessed, no search is made, and the cost is O(n log n).
//!
//! | rule | what must hold |
//! |---|---|
//! | [`Rule::Complete`] (C1) | the final log is 0..n, and every way of reading gives the same |
//! | [`Rule::Acknowledged`] (C2) | an acknowledged append is in the log once, at its offset |
//! | [`Rule::NotMore`] (C3) | each record belongs to an append that was asked for and not refused |
//! | [`Rule::Prefix`] (C4) | every read ever made is a cut of the final log |
//! | [`Rule::Batch`] (C5) | the records of one append stand together, all or none |
//! | [`Rule::RealTime`] (C6) | appends and questions for the end are done as if one at a time |
//! | [`Rule::Session`] (C7) | a session never goes back and sees its own appends |
//! | [`Rule::Producer`] (C8) | sequence order is offset order, without gaps, once, and fenced |
//! | [`Rule::Push`] (C9) | pushes that were accepted follow each other without gap or repeat |
//! | [`Rule::Effects`] (C10) | what the application stored is the log up to its position |
//!
//! A run in which little happened proves little, so [`Report::too_quiet`] names what was missing, and
//! [`Report::verdict`] fails for it too.

mod loss;
mod operations;
mod report;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use crate::history::{Event, Fault, Line, Phase};

pub use loss::Loss;
pub use operations::Malformed;
use operations::{FinalLogs, Operations};
pub use report::{Counts, Least, Report, Rule, Violation};

/// Judges a history.
///
/// # Errors
/// The lines are no history, such as an end without a begin. That is a defect of who recorded it.
pub fn check(lines: &[Line], least: &Least) -> Result<Report, Malformed> {
    let operations = Operations::collect(lines)?;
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
    find_quiet(least, &mut report);
    Ok(report)
}

fn count_faults(lines: &[Line], report: &mut Report) {
    // By id, so that a fault that is confirmed twice counts once.
    let confirmed: BTreeSet<(Fault, u64)> = lines
        .iter()
        .filter_map(|line| {
            let Event::Fault { id, fault, phase: Phase::Confirmed } = line.event else {
                return None;
            };
            Some((fault, id))
        })
        .collect();
    for (fault, _) in confirmed {
        *report.counts.faults.entry(fault).or_default() += 1;
    }
}

fn find_quiet(least: &Least, report: &mut Report) {
    let counts = &report.counts;
    let mut quiet = Vec::new();
    let mut need = |what: String, is: u64, least: u64| {
        if is < least {
            quiet.push(format!("{is} {what}, at least {least} are needed"));
        }
    };
    need("acknowledged records".into(), counts.acknowledged, least.acknowledged_records);
    need("sealed chunks".into(), counts.sealed_chunks, least.sealed_chunks);
    for (fault, least) in &least.faults {
        let is = counts.faults.get(fault).copied().unwrap_or(0);
        need(format!("confirmed faults {fault:?}"), is, *least);
    }
    report.too_quiet = quiet;
}
