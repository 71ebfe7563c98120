//! The rules of the checker and the report of their violations.

use std::collections::BTreeMap;
use std::fmt;

use crate::history::Fault;

/// Violations of one rule that are told in full; the others are only counted.
const TOLD_PER_RULE_MAX: usize = 10;

/// A rule of the checker; see the [module](super).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Rule {
    Complete,
    Acknowledged,
    NotMore,
    Prefix,
    Batch,
    RealTime,
    Session,
    Producer,
    Push,
    Effects,
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Complete => "C1 complete",
            Self::Acknowledged => "C2 acknowledged",
            Self::NotMore => "C3 not more",
            Self::Prefix => "C4 prefix",
            Self::Batch => "C5 batch",
            Self::RealTime => "C6 real time",
            Self::Session => "C7 session",
            Self::Producer => "C8 producer",
            Self::Push => "C9 push",
            Self::Effects => "C10 effects",
        })
    }
}

/// One promise that was broken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub rule: Rule,
    pub stream: String,
    /// What was expected and what was found, with numbers.
    pub detail: String,
}

/// What a run must at least have done to count. A count equal to the least is enough.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Least {
    pub acknowledged_records: u64,
    pub sealed_chunks: u64,
    /// Confirmed faults.
    pub faults: BTreeMap<Fault, u64>,
}

/// How much happened. Unit of the fields without another word: records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Of appends that were acknowledged at least once.
    pub acknowledged: u64,
    /// Of appends whose answer never came, that are in the log.
    pub unknown_found: u64,
    /// Of appends whose answer never came, that are not in the log.
    pub unknown_not_found: u64,
    /// Of appends that were refused for certain, at every attempt.
    pub refused: u64,
    /// Of appends that were tried more than once.
    pub retried: u64,
    /// Acknowledged, but not in the log.
    pub lost: u64,
    /// Copies in the log beyond the first.
    pub duplicated: u64,
    /// Acknowledged and in the log, but not at the acknowledged offset.
    pub reordered: u64,
    /// In the log, but never asked for or refused for certain.
    pub invented: u64,
    /// In final logs.
    pub logged: u64,
    /// Seen by all reads together, the complete ones included.
    pub read: u64,
    /// Answers that told where a stream ends, refusals of conditional appends included.
    pub ends_told: u64,
    /// In pushes that applications accepted.
    pub pushed: u64,
    /// Rows that applications had stored at the end.
    pub effects: u64,
    /// Records that should have been among those rows but were not.
    pub effects_lost: u64,
    /// Rows of records that have another row too.
    pub effects_duplicated: u64,
    /// Rows that stand at another record's offset.
    pub effects_reordered: u64,
    /// Chunks in the object store, all streams together.
    pub sealed_chunks: u64,
    /// Confirmed faults.
    pub faults: BTreeMap<Fault, u64>,
}

/// The verdict on a history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub counts: Counts,
    /// What happened too seldom; empty if the run counts.
    pub too_quiet: Vec<String>,
    /// The first violations of each rule.
    pub violations: Vec<Violation>,
    /// All violations of each rule.
    pub violated: BTreeMap<Rule, u64>,
}

impl Report {
    /// Passes the report on if nothing was violated and enough happened.
    ///
    /// # Errors
    /// Something was violated or the run was too quiet; the report says what.
    pub fn verdict(self) -> Result<Self, Box<Self>> {
        let passes = self.violated.is_empty() && self.too_quiet.is_empty();
        if passes { Ok(self) } else { Err(Box::new(self)) }
    }

    pub(super) fn violate(&mut self, rule: Rule, stream: &str, detail: impl Into<String>) {
        let count = self.violated.entry(rule).or_default();
        *count += 1;
        if *count <= TOLD_PER_RULE_MAX as u64 {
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
        writeln!(f, "ends told               {}", counts.ends_told)?;
        writeln!(f, "pushed                  {}", counts.pushed)?;
        writeln!(f, "sealed chunks           {}", counts.sealed_chunks)?;
        for (fault, count) in &counts.faults {
            writeln!(f, "faults                  {count} {fault:?}")?;
        }
        writeln!(
            f,
            "log      {} lost, {} duplicated, {} reordered, {} invented",
            counts.lost, counts.duplicated, counts.reordered, counts.invented
        )?;
        writeln!(
            f,
            "effects  {} rows: {} lost, {} duplicated, {} reordered",
            counts.effects,
            counts.effects_lost,
            counts.effects_duplicated,
            counts.effects_reordered
        )?;
        for quiet in &self.too_quiet {
            writeln!(f, "TOO QUIET: {quiet}")?;
        }
        for (rule, count) in &self.violated {
            writeln!(f, "VIOLATED: {rule}, {count} times")?;
        }
        for Violation { rule, stream, detail } in &self.violations {
            writeln!(f, "  {rule}, stream {stream}: {detail}")?;
        }
        Ok(())
    }
}
