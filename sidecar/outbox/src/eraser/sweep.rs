//! The sweep: deletes the sent rows whose records are erased. It reads the part of the stream that has
//! kept rows, and asks the database only about the gaps in that part.

use std::hash::{BuildHasher as _, RandomState};

use pyramid_client::read::Start;
use pyramid_protocol::Offset;
use pyramid_protocol::outbox::cursor_name;
use serde_json::{Value, json};

use super::gaps::{Anchor, Gap, GapFinder};
use super::visit::{BATCH_PLACES, Visit};
use crate::batch;
use crate::database::{Part, Removal};
use crate::problem::Problem;
use crate::records::RecordReader;
use crate::shared::Route;
use crate::stream::{History, get_stream};

/// The number of records at the end of the stream among which a sweep first looks for its start.
const FIRST_WINDOW: u64 = 4096;

/// Sweeps for all erasures that are checked. Returns `false` if another sweep has started, or if the
/// database or the stream has gone back.
pub(super) async fn run(visit: &mut Visit<'_>) -> Result<bool, Problem> {
    let goal = visit.state.ledger.checked.clone();
    let token = format!("{:016x}", RandomState::new().hash_one(0));
    let expected = json!({ "sweep": token });
    visit.keep_claim().await?;
    if !visit.note(&json!({ "checked": goal }), &expected).await? {
        return Ok(false);
    }
    let chain_name = visit.state.oldest_name.clone().unwrap_or_default();
    let oldest = batch::number(&chain_name).and_then(|it| it.try_into().ok());
    let mut sweep = Sweep {
        oldest: oldest.unwrap_or_default(),
        expected: &expected,
        visit,
    };
    let state = &sweep.visit.state;
    let has_rows = state.sent_number > Some(sweep.oldest) || state.first_lost_offset.is_some();
    let is_done = !has_rows || sweep.read(&chain_name).await?;
    visit.log_removals();
    let is_same_history = History::new(&get_stream(&visit.route).await?) == visit.history;
    let changes = json!({ "sweep": null, "swept": goal });
    Ok(is_done && is_same_history && visit.note(&expected, &changes).await?)
}

struct Sweep<'a, 'v> {
    visit: &'a mut Visit<'v>,
    /// What the ledger has for as long as this sweep runs.
    expected: &'a Value,
    /// The number of the batch that starts the chain, and has no rows.
    oldest: i64,
}

impl Sweep<'_, '_> {
    /// Reads ever longer tails of the stream, until one starts before the first kept row.
    async fn read(&mut self, chain_name: &str) -> Result<bool, Problem> {
        let route = Route {
            stream: self.visit.route.stream.clone(),
            client: self.visit.route.client.clone(),
        };
        let cursor_name = cursor_name(&self.visit.database_id);
        let info = get_stream(&route).await?;
        let end = info.next_offset;
        let lost_from = self.visit.state.first_lost_offset.unwrap_or(end);
        let mut distance = FIRST_WINDOW.max(end.saturating_sub(lost_from));
        'tails: loop {
            let from = end.saturating_sub(distance).max(info.first_offset);
            distance = distance.saturating_mul(2);
            let mut finder = GapFinder::new(&cursor_name, chain_name);
            let mut is_start = from == info.first_offset;
            if is_start {
                finder.add_skip();
            }
            let budget = self.visit.shared.host.read_budget();
            let start = Start::Offset(Offset::new(from));
            let mut reader = Box::new(RecordReader::new(&route, start, |it| it.budget = budget)?);
            let mut has_more = true;
            while has_more {
                self.visit.keep_claim().await?;
                has_more = read_some(&mut reader, &mut finder).await?;
                if !is_start {
                    match finder.first {
                        Some(first) if self.is_early_enough(first).await? => is_start = true,
                        None if has_more => continue,
                        Some(_) | None => continue 'tails,
                    }
                }
                for gap in std::mem::take(&mut finder.found) {
                    if !self.erase(&gap).await? {
                        return Ok(false);
                    }
                }
            }
            return Ok(true);
        }
    }

    /// Returns whether no kept row comes before this record.
    async fn is_early_enough(&mut self, first: Anchor) -> Result<bool, Problem> {
        let first_place = self.rows_start() + 1;
        Ok(first.number <= self.oldest
            || (first.number == self.oldest + 1 && self.locate(first).await? == Some(first_place)))
    }

    fn rows_start(&self) -> i64 {
        (self.oldest + 1).saturating_mul(BATCH_PLACES)
    }

    async fn locate(&mut self, anchor: Anchor) -> Result<Option<i64>, Problem> {
        let mark = batch::format_mark(anchor.mark);
        let database = &self.visit.shared.database;
        database
            .locate(self.visit.stream, anchor.number, &mark)
            .await
    }

    /// Deletes the rows of a gap. Returns `false` if the sweep has ended.
    async fn erase(&mut self, gap: &Gap) -> Result<bool, Problem> {
        let stream = self.visit.stream;
        let first_lost = self.visit.state.first_lost_offset;
        if first_lost.is_some_and(|it| it < gap.erased.end) {
            let database = &self.visit.shared.database;
            database.erase_lost(stream, &gap.erased).await?;
        }
        let high = match gap.before {
            None => Some(self.visit.sent_end()),
            Some(before) if before.number <= self.oldest => None,
            Some(before) => self.locate(before).await?,
        };
        let Some(high) = high else {
            return Ok(true);
        };
        let low = match gap.after.filter(|it| it.number > self.oldest) {
            None => Some(self.rows_start()),
            Some(after) => self.locate(after).await?,
        };
        // Without a placeholder, or without both ends, only its key shows that a row is erased.
        let are_all_erased = !gap.erased.is_empty() && low.is_some();
        let mut places = low.unwrap_or(self.rows_start())..high;
        let after = self.visit.state.ledger.swept().to_owned();
        while places.start.saturating_add(1) < places.end {
            let rows = self
                .visit
                .next_rows(stream, Part::Batched, &mut places)
                .await?;
            let are_erased = if are_all_erased {
                vec![true; rows.len()]
            } else {
                self.visit.are_erased(&after, &rows).await?
            };
            let erased = rows.into_iter().zip(are_erased).filter(|it| it.1);
            let removal = Removal {
                deleted: erased.map(|it| it.0.mark).collect(),
                ..Removal::default()
            };
            if !self.visit.remove(self.expected, stream, &removal).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Passes the next records to `finder`, and returns `false` at the end of the stream.
async fn read_some(
    reader: &mut RecordReader<'_>,
    finder: &mut GapFinder<'_>,
) -> Result<bool, Problem> {
    // The reader passes one placeholder for records that it skips, and only then shows that it has.
    let mut held = None;
    let reading = reader.read(|offset, record| {
        if let Some(offset) = held.take() {
            finder.add_placeholder(offset);
        }
        if record.erased {
            held = Some(offset);
        } else {
            finder.add_record(record);
        }
    });
    let has_more = reading.await?;
    match held {
        Some(_) if reader.has_skipped() => finder.add_skip(),
        Some(offset) => finder.add_placeholder(offset),
        None => {}
    }
    if !has_more {
        finder.close(None);
    }
    Ok(has_more)
}
