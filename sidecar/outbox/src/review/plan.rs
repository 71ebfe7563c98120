//! [`Plan`]: what a comparison has found for each withheld row, and what a person's choices make of it.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;

use serde::{Deserialize, Serialize};

use super::sort::Sorter;
use crate::batch;
use crate::cause::Cause;
use crate::withheld::Finding;

/// How a row relates to a stop of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Stop {
    None,
    /// The pusher can judge the row once the rows before it are settled.
    Behind,
    /// No later row may be sent until a person has decided on this one.
    Cause,
}

/// A withheld row with its finding. Rows are ordered as they were published.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PlannedRow {
    pub(crate) id: u64,
    pub(crate) mark: u128,
    pub(crate) key: u64,
    /// How the row compares with the stream.
    pub finding: Finding,
    /// Whether the stream has a newer record with the row's key.
    pub is_overtaken: bool,
    pub(crate) stop: Stop,
    pub(crate) may_be_erased: bool,
}

impl PlannedRow {
    pub(super) fn found(self, finding: Finding) -> Self {
        Self { finding, ..self }
    }

    /// Returns the row's mark.
    #[must_use]
    pub fn mark(&self) -> String {
        batch::format_mark(self.mark)
    }
}

/// The number of rows with one finding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Count {
    /// All of these rows.
    pub rows: u64,
    /// Those whose key has a newer record.
    pub overtaken_rows: u64,
}

/// The result of a comparison.
#[derive(Debug, Default)]
pub struct Plan {
    pub(super) rows: Sorter<PlannedRow>,
    counts: BTreeMap<Finding, Count>,
    /// For each input that another database has handled too, a cause of this database.
    pub(super) questions: BTreeMap<String, Cause>,
    /// The end of the stream at the comparison.
    pub(super) next_offset: u64,
    /// The offset after the last record that may stand for a row.
    pub(super) compared_offset: u64,
    pub(super) last_id: Option<u64>,
}

impl Plan {
    pub(super) fn add(&mut self, row: PlannedRow) {
        let count = self.counts.entry(row.finding).or_default();
        count.rows += 1;
        count.overtaken_rows += u64::from(row.is_overtaken);
        self.last_id = self.last_id.max(Some(row.id));
        self.rows.push(row);
    }

    pub(super) fn add_question(&mut self, cause: &Cause) {
        if !self.questions.contains_key(&cause.span.input) {
            self.questions
                .insert(cause.span.input.clone(), cause.clone());
        }
    }

    /// Returns the number of rows for each finding that has any.
    #[must_use]
    pub fn counts(&self) -> &BTreeMap<Finding, Count> {
        &self.counts
    }

    /// Returns the Broadcast subscriptions for which this database is either rebuilt or one of several.
    #[must_use]
    pub fn shared_subscriptions(&self) -> BTreeSet<&str> {
        self.questions
            .values()
            .map(|it| it.span.subscription())
            .collect()
    }

    /// Returns the rows in the order in which they were published.
    ///
    /// # Errors
    ///
    /// Fails if a temporary file cannot be used.
    pub fn rows(&mut self) -> io::Result<impl Iterator<Item = io::Result<PlannedRow>>> {
        self.rows.sorted()
    }

    /// Returns what these choices would do.
    ///
    /// # Errors
    ///
    /// Fails if a temporary file cannot be used.
    pub fn outcome(&mut self, choices: &Choices) -> io::Result<Outcome> {
        let newer_keys = HashSet::new();
        let mut settler = Settler::new(choices, &newer_keys);
        for row in self.rows.sorted()? {
            settler.settle(&row?);
        }
        Ok(settler.outcome)
    }
}

/// What a person wants for a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    /// Delete the row.
    Drop,
    /// Send the row.
    Release,
}

/// What a person wants for the rows that are not identical. A row without a choice stays withheld.
#[derive(Clone, Debug, Default)]
pub struct Choices {
    /// The choice for all rows with a finding.
    pub by_finding: BTreeMap<Finding, Choice>,
    /// The choice for single rows, by their [parsed](crate::review::parse_mark) marks.
    pub by_mark: BTreeMap<u128, Choice>,
    /// Whether a row may be released after a newer record of its key.
    pub allows_overtaken: bool,
}

/// What happens to the withheld rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Outcome {
    /// The rows that are deleted.
    pub dropped_rows: u64,
    /// The rows that are sent.
    pub released_rows: u64,
    /// The rows behind a stop that wait for the pusher again.
    pub resumed_rows: u64,
    /// The rows that stay withheld.
    pub withheld_rows: u64,
    /// Those of them that were to be released, but whose key has a newer record.
    pub overtaken_rows: u64,
    /// Whether the stream stays stopped.
    pub is_stopped: bool,
}

impl Outcome {
    /// Returns whether any row is dropped or sent.
    #[must_use]
    pub fn changes_rows(&self) -> bool {
        self.dropped_rows + self.released_rows + self.resumed_rows > 0
    }
}

/// What happens to one row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Drop,
    Release,
    /// The pusher judges the row again.
    Resume,
    Keep,
}

/// Decides on the rows of a plan, in their order.
pub(super) struct Settler<'a> {
    choices: &'a Choices,
    /// The keys that have got a record since the comparison.
    newer_keys: &'a HashSet<u64>,
    pub(super) outcome: Outcome,
}

impl<'a> Settler<'a> {
    pub(super) fn new(choices: &'a Choices, newer_keys: &'a HashSet<u64>) -> Self {
        Self {
            choices,
            newer_keys,
            outcome: Outcome::default(),
        }
    }

    pub(super) fn settle(&mut self, row: &PlannedRow) -> Step {
        let choices = self.choices;
        let outcome = &mut self.outcome;
        let usual = match row.finding {
            Finding::Identical | Finding::Superseded => Some(Choice::Drop),
            Finding::Again => Some(Choice::Release),
            Finding::Behind => None,
            Finding::Different | Finding::New | Finding::Unknown | Finding::Erased => {
                choices.by_finding.get(&row.finding).copied()
            }
        };
        let choice = choices.by_mark.get(&row.mark).copied().or(usual);
        let is_overtaken = row.is_overtaken || self.newer_keys.contains(&row.key);
        let is_refused =
            choice == Some(Choice::Release) && is_overtaken && !choices.allows_overtaken;
        let step = match (choice, row.stop) {
            (Some(Choice::Drop), _) => Step::Drop,
            (_, Stop::Behind | Stop::Cause) if outcome.is_stopped => Step::Keep,
            (Some(Choice::Release), _) if !is_refused => Step::Release,
            (_, Stop::Behind) => Step::Resume,
            (_, Stop::None | Stop::Cause) => Step::Keep,
        };
        outcome.is_stopped |= step == Step::Keep && row.stop != Stop::None;
        outcome.overtaken_rows += u64::from(is_refused);
        *match step {
            Step::Drop => &mut outcome.dropped_rows,
            Step::Release => &mut outcome.released_rows,
            Step::Resume if row.finding == Finding::Behind => &mut outcome.resumed_rows,
            Step::Resume | Step::Keep => &mut outcome.withheld_rows,
        } += 1;
        step
    }
}
