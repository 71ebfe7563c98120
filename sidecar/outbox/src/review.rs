//! [`Review`]: compares an outbox with its stream, and carries out a person's decisions.
//!
//! `resumption` finds where an outbox continues that has lost its place. `coverage` and `compare` pair
//! the withheld rows with records, and `plan` applies the choices. Each change of the database is one
//! transaction, so a review can be interrupted and repeated. The caller changes the cursors, because
//! only it knows which service of the Writer allows that.
//!
//! `repair` instead compares a captured table with the stream, and publishes the `differences`.

mod compare;
mod coverage;
mod differences;
mod plan;
mod repair;
mod resumption;
mod sort;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;
use std::time::Duration;

use pyramid_client::read::Start;
use pyramid_protocol::Offset;
use pyramid_protocol::outbox::{NO_ERASURE, REVIEW_NEEDED, ROWS_EXPIRED};
use pyramid_protocol::pb::v1::change_cursors_request::Change;
use pyramid_protocol::pb::v1::{self as pb, Reason, Record};
use pyramid_storage::Fetcher;
use tokio::time::{Instant, sleep};

use self::compare::{Comparison, key_id_of};
pub use self::differences::{Difference, Differences};
pub use self::plan::{Choice, Choices, Count, Outcome, Plan, PlannedRow};
use self::plan::{Settler, Step};
pub use self::resumption::Resumption;
use self::resumption::{Regrouper, Survey};
use crate::batch::ROWS_MAX;
pub use crate::batch::{mark_of, parse_mark};
use crate::cause::subscription_of;
use crate::connection::Source;
use crate::database::{Chain, Description, ReviewSession, Settlement};
use crate::ledger::number_of;
use crate::problem::Problem;
use crate::records::RecordReader;
use crate::sender::POSITION_TTL;
use crate::shared::Route;
use crate::stream::{History, erased_keys, get_stream, has_erased_offsets};
use crate::watermark::{Watermarks, several_cursor_name};
pub use crate::withheld::Finding;
use crate::withheld::Note;
use crate::{cause, cursors, round};

/// The number of records at the end of the stream among which a comparison first looks for its start.
const FIRST_WINDOW: u64 = 4096;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(120);
/// How often, and for how long each time, a review holds the stream until the last batch has arrived.
const HOLD_ATTEMPTS: u32 = 20;
const HOLD_TIME: Duration = Duration::from_millis(400);
/// The most keys that may get a record between a comparison and its release.
const NEWER_KEYS_MAX: usize = 1 << 20;

/// Shows how far a review has come.
pub trait Progress: Send + Sync {
    /// Starts a step, with its number of rows or records if that is known.
    fn start(&self, step: &'static str, total: Option<u64>);
    /// Counts rows or records as done.
    fn advance(&self, count: u64);
}

/// What a new database of a Broadcast subscription is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// It replaces the databases that have published before.
    Rebuilt,
    /// It publishes beside them, and so will each further database.
    OneOfSeveral,
}

/// The review of one stream in one database.
pub struct Review<'a> {
    database: ReviewSession,
    stream: StreamReader<'a>,
    history: History,
    /// The state of the database when the cursors were listed.
    chain: Description,
    cursors: Vec<pb::Cursor>,
}

#[derive(Clone, Copy)]
struct StreamReader<'a> {
    route: &'a Route,
    fetcher: &'a Fetcher,
    progress: &'a dyn Progress,
}

impl<'a> StreamReader<'a> {
    fn open(self, offset: u64) -> Result<RecordReader<'a>, Problem> {
        let start = Start::Offset(Offset::new(offset));
        RecordReader::new(self.route, start, |it| {
            it.fetcher = Some(self.fetcher.clone());
        })
    }

    async fn read(
        self,
        offsets: Range<u64>,
        mut visit: impl FnMut(u64, &Record),
    ) -> Result<(), Problem> {
        let mut reader = self.open(offsets.start)?;
        let mut next = offsets.start;
        while next < offsets.end {
            let before = next;
            let reading = reader.read(|offset, record| {
                next = offset + 1;
                if offset < offsets.end {
                    visit(offset, record);
                }
            });
            if !reading.await? {
                return Err(Problem::changed_during_review());
            }
            self.progress.advance(next - before);
        }
        Ok(())
    }
}

impl<'a> Review<'a> {
    /// Connects to a database. Returns `None` if its outbox has nothing for the stream.
    ///
    /// # Errors
    ///
    /// Fails if the outbox sends to another stream of that name. Like all methods, it also fails if the
    /// database or the Writer does.
    pub async fn open(
        source: Source,
        route: &'a Route,
        fetcher: &'a Fetcher,
        progress: &'a dyn Progress,
    ) -> Result<Option<Self>, Problem> {
        let history = History::new(&get_stream(route).await?);
        let mut database = ReviewSession::new(source);
        database.connect().await?;
        let name = route.stream.as_str();
        let names = [name, name.split_once('/').map_or(name, |(_, it)| it)];
        let Some(chain) = database.describe(&names, &history.target, &[]).await? else {
            return Ok(None);
        };
        if chain
            .target
            .as_ref()
            .is_some_and(|it| *it != history.target)
        {
            let message = "this database sends to another stream of that name, or to another Writer; \
                 check the URL, or first follow the advice for DESTINATION_CHANGED";
            return Err(Problem::new("DESTINATION_CHANGED", message));
        }
        let cursors = route.client.list_cursors(&route.stream).await?;
        Ok(Some(Self {
            database,
            stream: StreamReader {
                route,
                fetcher,
                progress,
            },
            history,
            chain,
            cursors,
        }))
    }

    /// Lists the cursors, describes the database, and returns the value of the outbox's cursor.
    async fn refresh(&mut self) -> Result<String, Problem> {
        let route = self.stream.route;
        self.cursors = route.client.list_cursors(&route.stream).await?;
        let value = cursors::value_of(&self.cursors, &self.chain.cursor_name());
        let value = round::base_of(&value).to_owned();
        self.chain = self.describe(&[&value]).await?;
        Ok(value)
    }

    async fn describe(&mut self, batch_names: &[&str]) -> Result<Description, Problem> {
        let names = [self.chain.stream.as_str()];
        let found = self
            .database
            .describe(&names, &self.history.target, batch_names)
            .await?;
        let found = found.filter(|it| it.database_id == self.chain.database_id);
        found.ok_or_else(Problem::changed_during_review)
    }

    /// Returns where the outbox can continue, if its pusher cannot tell which rows it has sent.
    ///
    /// # Errors
    ///
    /// Fails while the pusher may still find that out by itself.
    pub async fn find_resumption(&mut self) -> Result<Option<Resumption>, Problem> {
        let cursor = self.refresh().await?;
        let has_vanished = cursor.is_empty() && self.chain.has_had_cursor;
        if self.chain.last_name.is_empty() || (self.chain.known_name.is_some() && !has_vanished) {
            return Ok(None);
        }
        let info = get_stream(self.stream.route).await?;
        if !(info.outboxes.iter()).any(|it| {
            [
                REVIEW_NEEDED,
                ROWS_EXPIRED,
                Reason::CursorsLost.as_str_name(),
            ]
            .contains(&it.error.as_str())
        }) {
            let message = "the database has not caught up with the stream yet; let its pusher run \
                 until the outbox is sending or needs a review, and repeat the command";
            return Err(Problem::new(REVIEW_NEEDED, message));
        }
        self.stream
            .progress
            .start("looking for the last shared batch", Some(info.next_offset));
        let mut survey = Survey::default();
        let mut reader = self.stream.open(0)?;
        let mut has_more = true;
        while has_more {
            let chain = &self.chain;
            let progress = self.stream.progress;
            let reading = reader.read(|offset, record| {
                survey.add(chain, offset, record);
                progress.advance(1);
            });
            has_more = reading.await?;
            if survey.candidates.len() >= ROWS_MAX || !has_more {
                let candidates = std::mem::take(&mut survey.candidates);
                let names: Vec<_> = candidates.iter().map(|(name, _)| name.as_str()).collect();
                let known = self.describe(&names).await?.known_name;
                let shared = candidates
                    .into_iter()
                    .rfind(|(it, _)| Some(it) == known.as_ref());
                survey.shared = shared.or(survey.shared);
            }
        }
        Ok(Some(survey.finish(&self.chain, &cursor)))
    }

    /// Makes the database agree with the stream. Returns the change of the cursor that lets the pusher
    /// continue, and the number of records whose transactions the database has lost.
    ///
    /// # Errors
    ///
    /// After a failure, the database is unchanged.
    pub async fn resume(&mut self, resumption: &Resumption) -> Result<(Change, u64), Problem> {
        self.stream
            .progress
            .start("comparing the later records", None);
        self.database.begin().await?;
        self.database.hold(&self.chain.stream).await?;
        let chain = Chain {
            stream: &self.chain.stream,
            database_id: &self.chain.database_id,
            target: &self.history.target,
            epoch: self.history.epoch,
        };
        let cursor = cursors::value_of(&self.cursors, &self.chain.cursor_name());
        let mut regrouper = Regrouper::new(self.chain.cursor_name(), resumption);
        let mut reader = self.stream.open(resumption.offset)?;
        let mut lost_count = 0;
        while reader.read(|offset, it| regrouper.add(offset, it)).await? {
            let batches = std::mem::take(&mut regrouper.batches);
            lost_count += self.database.store(chain, &cursor, &batches).await?;
            self.stream
                .progress
                .advance(batches.iter().map(|it| it.marks.len() as u64).sum());
        }
        let last_name = regrouper.finish(resumption);
        lost_count += self
            .database
            .store(chain, &cursor, &regrouper.batches)
            .await?;
        if resumption.has_gap {
            self.database
                .withhold_waiting(chain.stream, "doubtful")
                .await?;
        }
        self.database.commit().await?;
        Ok((
            self.set_cursor(self.chain.cursor_name(), last_name),
            lost_count,
        ))
    }

    fn set_cursor(&self, name: String, value: String) -> Change {
        // A new cursor belongs to the first pusher that moves it.
        let is_new = !self.cursors.iter().any(|it| it.name == name);
        Change::Set(pb::SetCursor {
            name,
            value: Some(value),
            owner: is_new.then(String::new),
        })
    }

    /// If the stream is stopped, withholds the rows that wait behind the stop, so that one review covers
    /// them too.
    ///
    /// # Errors
    ///
    /// After a failure, some of these rows may be withheld.
    pub async fn gather(&mut self) -> Result<(), Problem> {
        self.database.connect().await?;
        self.database
            .withhold_waiting(&self.chain.stream, "unsure")
            .await
    }

    /// Compares the withheld rows with the stream. The rows of the subscription `again` are instead to be
    /// published again.
    ///
    /// # Errors
    ///
    /// Fails if the temporary directory has no room.
    pub async fn compare(&mut self, again: Option<&str>) -> Result<Plan, Problem> {
        self.database.connect().await?;
        self.refresh().await?;
        let stream = self.stream;
        let watermarks = Watermarks::new(&self.cursors);
        let mut comparison = Comparison::new(&watermarks, &self.chain.database_id, again);
        let Some(last_id) = self.chain.last_withheld_id else {
            return Ok(Plan::default());
        };
        stream.progress.start("reading the withheld rows", None);
        let page = stream.route.client.list_cursor_pages(&stream.route.stream);
        let has_erasures = number_of(&page.await?.newest_erasure) > 0;
        let has_ranges = has_erasures && has_erased_offsets(stream.route, NO_ERASURE).await?;
        let mut below_id = Some(last_id + 1);
        while let Some(id) = below_id {
            let mut rows = self.database.list(&self.chain.stream, id).await?;
            if has_erasures {
                let keys: Vec<_> = rows.iter().map(|it| it.key.clone()).collect();
                let are_erased = erased_keys(stream.route, NO_ERASURE, &keys).await?;
                for (row, is_erased) in rows.iter_mut().zip(are_erased) {
                    // No key shows which doubtful row is the copy of a record that was erased by its offset.
                    row.may_be_erased =
                        is_erased || (has_ranges && row.reason == cause::Reason::Doubtful);
                }
            }
            rows.iter().for_each(|it| comparison.add_row(it));
            stream.progress.advance(rows.len() as u64);
            below_id = rows.last().map(|it| it.id);
        }

        let info = get_stream(stream.route).await?;
        let first = info.first_offset;
        let end = info.next_offset;
        stream.progress.start("looking for their records", None);
        let mut from = end;
        while from > first && !comparison.can_start_at(from) {
            let start = from
                .saturating_sub((end - from).max(FIRST_WINDOW))
                .max(first);
            // The records of the last window decide nothing, unless older ones are trimmed.
            if start > 0 {
                stream
                    .read(start..from, |_, it| comparison.pass(it))
                    .await?;
            }
            from = start;
        }
        if from > 0 && !comparison.can_start_at(from) {
            comparison.add_gap();
        }
        stream.progress.start("comparing", Some(end - from));
        stream
            .read(from..end, |offset, it| comparison.add_record(offset, it))
            .await?;
        Ok(comparison.finish(end)?)
    }

    /// Removes from `marks` those that the outbox has, or that the stream has from `offset` on.
    ///
    /// # Errors
    ///
    /// After a failure, only some of these marks may be removed.
    pub async fn remove_known_marks(
        &mut self,
        marks: &mut BTreeSet<u128>,
        offset: u64,
    ) -> Result<(), Problem> {
        // The database comes first, because a row expires only after its record is in the stream.
        let all: Vec<_> = marks.iter().copied().collect();
        for part in all.chunks(ROWS_MAX) {
            for mark in self.database.find_marks(part).await? {
                marks.remove(&mark);
            }
        }
        let end = get_stream(self.stream.route).await?.next_offset;
        let remove = |_, record: &Record| {
            if let Some(mark) = mark_of(record) {
                marks.remove(&mark);
            }
        };
        self.stream.read(offset..end, remove).await
    }

    /// Waits until no recovery can lose the records before `end`. Only then may their rows be dropped.
    async fn wait_for_archive(&self, end: u64) -> Result<(), Problem> {
        self.stream
            .progress
            .start("waiting for the Writer's archive", None);
        let deadline = Instant::now() + ARCHIVE_TIMEOUT;
        loop {
            let info = get_stream(self.stream.route).await?;
            if History::new(&info) != self.history {
                return Err(Problem::changed_during_review());
            } else if info.archived_offset.unwrap_or_default() >= end {
                return Ok(());
            } else if Instant::now() >= deadline {
                let message =
                    "the Writer has not archived the stream's last records; check its object store";
                return Err(Problem::new(REVIEW_NEEDED, message));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the changes of cursors that store the answer for the
    /// [shared subscriptions](Plan::shared_subscriptions).
    #[must_use]
    pub fn answer(&self, plan: &Plan, answer: Answer) -> Vec<Change> {
        let watermarks = Watermarks::new(&self.cursors);
        let cursors = plan.questions.values().map(|cause| match answer {
            Answer::Rebuilt => watermarks.inherit(&self.chain.database_id, cause),
            Answer::OneOfSeveral => (
                several_cursor_name(cause.span.subscription()),
                "yes".to_owned(),
            ),
        });
        let cursors: BTreeMap<_, _> = cursors.collect();
        cursors
            .into_iter()
            .map(|(name, value)| self.set_cursor(name, value))
            .collect()
    }

    /// Returns the subscriptions that have a watermark in the stream.
    #[must_use]
    pub fn subscriptions(&self) -> BTreeSet<String> {
        let watermarks = Watermarks::new(&self.cursors);
        watermarks
            .iter()
            .map(|(input, _)| subscription_of(input).to_owned())
            .collect()
    }

    /// Returns the changes that remove this database's watermarks for a subscription. The watermark under
    /// a former name has the same value, and is removed too.
    #[must_use]
    pub fn forget(&self, subscription: &str) -> Vec<Change> {
        let watermarks = Watermarks::new(&self.cursors);
        let identity = self.chain.database_id.as_str();
        let is_own = |name: &str| name.split_once('#').is_none_or(|(_, it)| it == identity);
        let own = || watermarks.cursors().filter(|(name, ..)| is_own(name));
        let named = own().filter(|(_, input, _)| subscription_of(input) == subscription);
        let values: BTreeSet<_> = named.map(|(.., value)| value).collect();
        let removed = own().filter(|(.., value)| values.contains(value));
        removed
            .map(|(name, ..)| Change::Remove(name.to_owned()))
            .collect()
    }

    /// Settles the rows of a plan, in a transaction that [`Self::commit`] ends. If the caller will change
    /// watermarks before that, `changes_watermarks` keeps the pusher from sending.
    ///
    /// # Errors
    ///
    /// After a failure, the database is unchanged.
    pub async fn settle(
        &mut self,
        plan: &mut Plan,
        choices: &Choices,
        changes_watermarks: bool,
    ) -> Result<Outcome, Problem> {
        let expected = plan.outcome(choices)?;
        let mut newer_keys = HashSet::new();
        if expected.dropped_rows > 0 {
            self.wait_for_archive(plan.compared_offset).await?;
        }
        self.database.begin().await?;
        self.stream
            .progress
            .start("dropping rows", Some(expected.dropped_rows));
        self.write(plan, Settler::new(choices, &newer_keys), true)
            .await?;
        if expected.released_rows > 0 || changes_watermarks {
            // Most of the newer records are read before the stream is held.
            let offset = self
                .read_keys(plan.next_offset, &expected, &mut newer_keys)
                .await?;
            self.hold().await?;
            self.read_keys(offset, &expected, &mut newer_keys).await?;
        }
        if changes_watermarks && self.chain.last_withheld_id > plan.last_id {
            let message = "more rows are being withheld; repeat the command when the subscription has \
                 caught up, or is paused";
            return Err(Problem::new(REVIEW_NEEDED, message));
        }
        self.stream.progress.start("settling the other rows", None);
        self.write(plan, Settler::new(choices, &newer_keys), false)
            .await
    }

    /// Ends the transaction of [`Self::settle`].
    ///
    /// # Errors
    ///
    /// After a failure, the transaction may or may not have committed.
    pub async fn commit(&mut self, has_changed_watermarks: bool) -> Result<(), Problem> {
        // A pusher that still had the old watermarks would store them again.
        if has_changed_watermarks {
            sleep(POSITION_TTL).await;
        }
        self.database.commit().await
    }

    /// Carries out either the drops, or all other steps.
    async fn write(
        &mut self,
        plan: &mut Plan,
        mut settler: Settler<'_>,
        drops: bool,
    ) -> Result<Outcome, Problem> {
        let mut pending: BTreeMap<Settlement, Vec<u128>> = BTreeMap::new();
        let stream = &self.chain.stream;
        let offset = plan.next_offset;
        for row in plan.rows.sorted()? {
            let row = row?;
            let PlannedRow {
                finding,
                is_overtaken,
                ..
            } = row;
            let is_compared = matches!(
                finding,
                Finding::Different | Finding::New | Finding::Unknown | Finding::Erased
            );
            let note = is_compared.then_some(Settlement::Note(Note {
                finding,
                is_overtaken,
                offset,
            }));
            let settlements = match settler.settle(&row) {
                step if (step == Step::Drop) != drops => [None, None],
                Step::Drop => [Some(Settlement::Drop), None],
                Step::Release if finding == Finding::Erased => [Some(Settlement::Revive), None],
                Step::Release => [Some(Settlement::Release), None],
                Step::Resume => [note, Some(Settlement::Return)],
                Step::Keep => [note, None],
            };
            for settlement in settlements.into_iter().flatten() {
                pending.entry(settlement).or_default().push(row.mark);
            }
            // A row gets its note before it returns, because the map is ordered that way.
            if pending.values().any(|it| it.len() == ROWS_MAX) {
                for (settlement, marks) in std::mem::take(&mut pending) {
                    self.database.settle(stream, &marks, settlement).await?;
                    self.stream.progress.advance(marks.len() as u64);
                }
            }
        }
        for (settlement, marks) in pending {
            self.database.settle(stream, &marks, settlement).await?;
        }
        Ok(settler.outcome)
    }

    /// Keeps the pusher from forming a batch, at a moment at which the stream has all batches.
    async fn hold(&mut self) -> Result<(), Problem> {
        for _ in 0..HOLD_ATTEMPTS {
            self.database.hold(&self.chain.stream).await?;
            let deadline = Instant::now() + HOLD_TIME;
            while Instant::now() < deadline {
                let cursor = self.refresh().await?;
                let sent = if cursor.is_empty() {
                    &self.chain.archived_name
                } else {
                    &cursor
                };
                if *sent == self.chain.last_name {
                    return Ok(());
                }
                sleep(POLL_INTERVAL).await;
            }
            self.database.let_go().await?;
            sleep(HOLD_TIME).await;
        }
        let message = "the stream lacks the outbox's last batch, which must come first; repeat the \
             command while a pusher runs, and sending is not paused";
        Err(Problem::new(REVIEW_NEEDED, message))
    }

    /// Adds the keys of the records from `offset` on, if rows are to be released. Returns the stream's end.
    async fn read_keys(
        &self,
        offset: u64,
        expected: &Outcome,
        keys: &mut HashSet<u64>,
    ) -> Result<u64, Problem> {
        let info = get_stream(self.stream.route).await?;
        if expected.released_rows > 0 {
            let reading = self.stream.read(offset..info.next_offset, |_, record| {
                if !record.key.is_empty() && keys.len() <= NEWER_KEYS_MAX {
                    keys.insert(key_id_of(record));
                }
            });
            reading.await?;
        }
        if keys.len() > NEWER_KEYS_MAX || History::new(&info) != self.history {
            return Err(Problem::changed_during_review());
        }
        Ok(info.next_offset)
    }
}
