//! The rules of the checker and the report of their violations.

use std::collections::BTreeMap;
use std::fmt;

use crate::history::Fault;

/// The number of violations per rule that are reported in full. The rest are only counted.
const REPORTED_PER_RULE_MAX: usize = 10;

/// A rule of the checker; see the [module](super).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Rule {
    Complete,
    Acknowledged,
    NoExtraRecords,
    Prefix,
    Batch,
    RealTime,
    Session,
    Producer,
    Push,
    Effects,
    Condition,
    Cursor,
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Complete => "C1 complete",
            Self::Acknowledged => "C2 acknowledged",
            Self::NoExtraRecords => "C3 no extra records",
            Self::Prefix => "C4 prefix",
            Self::Batch => "C5 batch",
            Self::RealTime => "C6 real time",
            Self::Session => "C7 session",
            Self::Producer => "C8 producer",
            Self::Push => "C9 push",
            Self::Effects => "C10 effects",
            Self::Condition => "C11 condition",
            Self::Cursor => "C12 cursor",
        })
    }
}

/// One violation of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub rule: Rule,
    pub stream: String,
    /// A description of the expected and the observed values.
    pub detail: String,
}

/// The minimum activity, inclusive, that a run needs in order to count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MinActivity {
    pub acknowledged_records: u64,
    pub sealed_chunks: u64,
    /// The number of confirmed faults of each kind.
    pub faults: BTreeMap<Fault, u64>,
}

/// The statistics of a run. Fields count records unless they state another unit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunStats {
    /// The records of appends that were acknowledged at least once.
    pub acknowledged: u64,
    /// The records with an unknown outcome that are in the log.
    pub unknown_found: u64,
    /// The records with an unknown outcome that are not in the log.
    pub unknown_not_found: u64,
    /// The records of appends that were definitely refused on every attempt.
    pub refused: u64,
    /// The records of appends that were retried.
    pub retried: u64,
    /// The acknowledged records that are missing from the log.
    pub lost: u64,
    /// The extra copies of records in the log.
    pub duplicated: u64,
    /// The records that are in the log, but not at their acknowledged offset.
    pub reordered: u64,
    /// The records in the log that were never sent or were definitely refused.
    pub phantom: u64,
    /// The records in the final logs.
    pub logged: u64,
    /// The records returned by all reads, including the final ones.
    pub read: u64,
    /// The responses that reported a stream's tail, including refused conditional appends.
    pub tails_observed: u64,
    /// The records in accepted pushes.
    pub pushed: u64,
    /// The rows that applications had stored at the end.
    pub effects: u64,
    /// The records that are missing from the applications' tables.
    pub effects_lost: u64,
    /// The rows that duplicate another row.
    pub effects_duplicated: u64,
    /// The rows that are stored at the wrong offset.
    pub effects_reordered: u64,
    /// The chunks in the object store, summed over all streams.
    pub sealed_chunks: u64,
    /// The number of confirmed faults of each kind.
    pub faults: BTreeMap<Fault, u64>,
}

/// The result of checking a history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub counts: RunStats,
    /// The shortfalls against [`MinActivity`]. The list is empty if the run was active enough.
    pub activity_shortfalls: Vec<String>,
    /// The first violations of each rule.
    pub violations: Vec<Violation>,
    /// The total number of violations of each rule.
    pub violation_counts: BTreeMap<Rule, u64>,
}

impl Report {
    /// Returns the report as an error if a rule was violated or the run had too little activity.
    pub fn verdict(self) -> Result<Self, Box<Self>> {
        let passes = self.violation_counts.is_empty() && self.activity_shortfalls.is_empty();
        if passes {
            Ok(self)
        } else {
            Err(Box::new(self))
        }
    }

    pub(super) fn add_violation(&mut self, rule: Rule, stream: &str, detail: impl Into<String>) {
        let count = self.violation_counts.entry(rule).or_default();
        *count += 1;
        if *count <= REPORTED_PER_RULE_MAX as u64 {
            self.violations.push(Violation {
                rule,
                stream: stream.to_owned(),
                detail: detail.into(),
            });
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = &self.counts;
        writeln!(f, "acknowledged records    {}", counts.acknowledged)?;
        writeln!(f, "unknown, found          {}", counts.unknown_found)?;
        writeln!(f, "unknown, not found      {}", counts.unknown_not_found)?;
        writeln!(f, "refused                 {}", counts.refused)?;
        writeln!(f, "retried                 {}", counts.retried)?;
        writeln!(f, "in the final logs       {}", counts.logged)?;
        writeln!(f, "read                    {}", counts.read)?;
        writeln!(f, "tails observed          {}", counts.tails_observed)?;
        writeln!(f, "pushed                  {}", counts.pushed)?;
        writeln!(f, "sealed chunks           {}", counts.sealed_chunks)?;
        for (fault, count) in &counts.faults {
            writeln!(f, "faults                  {count} {fault:?}")?;
        }
        writeln!(
            f,
            "log      {} lost, {} duplicated, {} reordered, {} invented",
            counts.lost, counts.duplicated, counts.reordered, counts.phantom
        )?;
        writeln!(
            f,
            "effects  {} rows: {} lost, {} duplicated, {} reordered",
            counts.effects,
            counts.effects_lost,
            counts.effects_duplicated,
            counts.effects_reordered
        )?;
        for quiet in &self.activity_shortfalls {
            writeln!(f, "TOO QUIET: {quiet}")?;
        }
        for (rule, count) in &self.violation_counts {
            writeln!(f, "VIOLATED: {rule}, {count} times")?;
        }
        for Violation {
            rule,
            stream,
            detail,
        } in &self.violations
        {
            writeln!(f, "  {rule}, stream {stream}: {detail}")?;
        }
        Ok(())
    }
}
