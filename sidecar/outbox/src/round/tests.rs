//! Runs the rounds of several senders against a model of the databases and the stream, with faults
//! between any two steps. The model's database has the rules of the outbox's SQL.

use std::collections::{BTreeSet, VecDeque};

use proptest::prelude::*;
use pyramid_protocol::pb::v1::{Record, StreamInfo};
use pyramid_protocol::records;

use super::*;
use crate::batch::tests::uuid;
use crate::batch::{Decoder, Row};
use crate::duty::{TableState, has_work};
use crate::expiry::ArchiveTracker;

const SENDERS: usize = 3;
const BATCH_ROWS_MAX: usize = 2;
const CURSOR_NAME: &str = "outbox";

#[derive(Clone, Copy, Debug)]
enum Incident {
    /// A transaction commits a row with this key. Rows with a lower key overtake earlier ones.
    Publish(u8),
    /// A sender performs this many actions.
    Run(usize, usize),
    /// A sender performs an action, but does not get the result.
    LoseResponse(usize),
    /// A sender dies. Its append, if it has sent one, is still in the network.
    Crash(usize),
    DeliverLateAppend,
    /// A sender's next calls reach the other of the primary and the old primary.
    SwitchServer(usize),
    BackUp,
    /// The database goes back by this many backups.
    FailOver(usize),
    Archive,
    /// The Writer loses up to this many appends that are not archived.
    Recover(usize),
    /// Another producer appends a record with the headers of this one.
    CopyRecord(usize),
    /// A sender notes the cursor, or deletes the rows that are archived.
    Expire,
}

fn incident() -> impl Strategy<Value = Incident> {
    prop_oneof![
        12 => (0..3_u8).prop_map(Incident::Publish),
        30 => (0..SENDERS, 1..8_usize).prop_map(|(sender, count)| Incident::Run(sender, count)),
        2 => (0..SENDERS).prop_map(Incident::LoseResponse),
        2 => (0..SENDERS).prop_map(Incident::Crash),
        2 => Just(Incident::DeliverLateAppend),
        2 => (0..SENDERS).prop_map(Incident::SwitchServer),
        4 => Just(Incident::BackUp),
        3 => (0..3_usize).prop_map(Incident::FailOver),
        2 => Just(Incident::Archive),
        3 => (1..4_usize).prop_map(Incident::Recover),
        2 => (0..100_usize).prop_map(Incident::CopyRecord),
        4 => Just(Incident::Expire),
    ]
}

#[derive(Clone, Debug)]
struct TableRow {
    mark: String,
    key: u8,
    batch: Option<u64>,
}

#[derive(Clone, Debug)]
struct Tables {
    /// The rows in the order of their ids.
    rows: Vec<TableRow>,
    /// The name and the record count of each batch, oldest first.
    batches: Vec<(String, usize)>,
    /// The key and the mark of each committed row, even if it has expired.
    committed: Vec<(u8, String)>,
}

impl Tables {
    fn number(&self, name: &str) -> Option<u64> {
        self.batches
            .iter()
            .find(|(it, _)| it == name || (name.is_empty() && it.starts_with("0:")))
            .and_then(|(it, _)| batch::number(it))
    }

    fn batch(&self, number: u64) -> Option<(String, usize)> {
        let mut batches = self.batches.iter().cloned();
        batches.find(|(name, _)| batch::number(name) == Some(number))
    }

    fn marks(&self, batch: Option<u64>) -> Vec<String> {
        let rows = self.rows.iter().filter(|it| it.batch == batch);
        rows.map(|it| it.mark.clone()).collect()
    }

    fn cut(&mut self, base: u64) {
        self.batches
            .retain(|(name, _)| batch::number(name) <= Some(base));
        for row in &mut self.rows {
            row.batch = row.batch.filter(|it| *it <= base);
        }
    }

    /// Returns whether the chain has the batch afterwards.
    fn store(&mut self, batch: &SentBatch) -> bool {
        let Some(base) = self.number(&batch.base) else {
            return false;
        };
        if self.number(&batch.name).is_none() {
            self.cut(base);
            self.batches.push((batch.name.clone(), batch.marks.len()));
            for row in &mut self.rows {
                if batch.marks.contains(&row.mark) {
                    row.batch = Some(base + 1);
                }
            }
        }
        true
    }

    fn find_successor(&mut self, cursor: &str, random: &str) -> Successor {
        let Some(number) = self.number(cursor) else {
            let oldest = batch::number(&self.batches[0].0).unwrap();
            let last = oldest + self.batches.len() as u64 - 1;
            return Successor::UnknownCursor { oldest, last };
        };
        let (base, _) = self.batch(number).unwrap();
        let row_count = self.marks(Some(number + 1)).len();
        if cursor.is_empty() && self.batch(2).is_some() {
            return Successor::CursorVanished { first: base };
        }
        if let Some((name, record_count)) = self.batch(number + 1) {
            if record_count != row_count {
                return Successor::Changed { name, base };
            }
        } else {
            let marks: Vec<_> = self.marks(None).into_iter().take(BATCH_ROWS_MAX).collect();
            if marks.is_empty() {
                return Successor::Nothing;
            }
            let name = format!("{}:{random}", number + 1);
            let base = base.clone();
            self.store(&SentBatch {
                name,
                base,
                marks,
                first_offset: 0,
            });
        }
        let (name, row_count) = self.batch(number + 1).unwrap();
        Successor::Batch(PendingBatch {
            name,
            base,
            row_count,
            bytes: 0,
            first_mark: String::new(),
            has_more: true,
        })
    }

    fn expire(&mut self, archived: &str) {
        if let Some(archived) = self.number(archived) {
            self.rows
                .retain(|row| row.batch.is_none_or(|it| it > archived));
            self.batches
                .retain(|(name, _)| batch::number(name) >= Some(archived));
        }
    }
}

#[derive(Clone, Debug)]
struct Append {
    base: String,
    next: String,
    records: Vec<Record>,
}

#[derive(Debug, Default)]
struct Stream {
    appends: Vec<Append>,
    archived_appends: usize,
    epoch: u64,
    first_offset: u64,
}

impl Stream {
    fn cursor(&self) -> String {
        let last = self.appends.last();
        last.map(|it| it.next.clone()).unwrap_or_default()
    }

    fn records(&self) -> impl Iterator<Item = &Record> {
        self.appends.iter().flat_map(|it| &it.records)
    }

    /// Returns the marks of the outbox's records, which have them as their values.
    fn marks(&self) -> Vec<String> {
        self.records()
            .filter(|it| !it.value.is_empty())
            .map(|it| String::from_utf8(it.value.to_vec()).unwrap())
            .collect()
    }

    fn info(&self) -> StreamInfo {
        let archived = self.appends[..self.archived_appends].iter();
        StreamInfo {
            epoch: self.epoch,
            next_offset: self.records().count() as u64,
            archived_offset: Some(archived.map(|it| it.records.len() as u64).sum()),
            ..StreamInfo::default()
        }
    }

    fn append(&mut self, append: Append) -> bool {
        let is_accepted = append.base == self.cursor();
        if is_accepted {
            self.appends.push(append);
        }
        is_accepted
    }
}

struct Process {
    round: Round,
    action: Action,
    unread: VecDeque<SentBatch>,
    /// The value to which the round has moved the cursor.
    moved_to: String,
    /// The index of its database in [`Model::servers`].
    server: usize,
}

impl Process {
    fn new(server: usize) -> Self {
        Self {
            round: Round::new(true),
            action: Action::ReadCursor,
            unread: VecDeque::new(),
            moved_to: String::new(),
            server,
        }
    }
}

struct Model {
    /// The primary, and the old primary, which stays reachable.
    servers: [Tables; 2],
    backups: Vec<Tables>,
    stream: Stream,
    senders: Vec<Process>,
    late_appends: Vec<Append>,
    archive: ArchiveTracker,
    last_random: usize,
    records_read: usize,
    store_calls: usize,
}

impl Model {
    fn new() -> Self {
        let tables = Tables {
            rows: Vec::new(),
            batches: vec![(format!("0:{}", uuid(0)), 0)],
            committed: Vec::new(),
        };
        Self {
            servers: [tables.clone(), tables.clone()],
            backups: vec![tables],
            stream: Stream::default(),
            senders: (0..SENDERS).map(|_| Process::new(0)).collect(),
            late_appends: Vec::new(),
            archive: ArchiveTracker::default(),
            last_random: 0,
            records_read: 0,
            store_calls: 0,
        }
    }

    fn random(&mut self) -> String {
        self.last_random += 1;
        uuid(self.last_random)
    }

    fn apply(&mut self, incident: Incident) {
        match incident {
            Incident::Publish(key) => {
                let mark = self.random();
                let primary = &mut self.servers[0];
                primary.committed.push((key, mark.clone()));
                let index = primary.rows.partition_point(|it| it.key <= key);
                let batch = None;
                primary.rows.insert(index, TableRow { mark, key, batch });
            }
            Incident::Run(sender, count) => {
                for _ in 0..count {
                    self.step(sender);
                }
            }
            Incident::LoseResponse(sender) => {
                self.step(sender);
                self.senders[sender] = Process::new(0);
            }
            Incident::Crash(sender) => {
                if let Action::Append(cursor, batch) = self.senders[sender].action.clone() {
                    let append = self.encode(sender, cursor, &batch);
                    self.late_appends.extend(append);
                }
                self.senders[sender] = Process::new(0);
            }
            Incident::DeliverLateAppend => {
                if let Some(append) = self.late_appends.pop() {
                    self.stream.append(append);
                }
            }
            Incident::SwitchServer(sender) => self.senders[sender].server ^= 1,
            Incident::BackUp => self.backups.push(self.servers[0].clone()),
            Incident::FailOver(lost) => {
                let kept = self.backups.len().saturating_sub(lost).max(1);
                self.backups.truncate(kept);
                self.servers.swap(0, 1);
                self.servers[0] = self.backups[kept - 1].clone();
            }
            Incident::Archive => self.stream.archived_appends = self.stream.appends.len(),
            Incident::Recover(lost) => {
                let kept = self.stream.appends.len().saturating_sub(lost);
                let kept = kept.max(self.stream.archived_appends);
                self.stream.appends.truncate(kept);
                self.stream.epoch += 1;
            }
            Incident::CopyRecord(index) => {
                let count = self.stream.records().count().max(1);
                let original = self.stream.records().nth(index % count);
                let copy = Record {
                    headers: original.map(|it| it.headers.clone()).unwrap_or_default(),
                    ..Record::default()
                };
                self.stream.append(Append {
                    base: self.stream.cursor(),
                    next: self.stream.cursor(),
                    records: vec![copy],
                });
            }
            Incident::Expire => {
                let info = self.stream.info();
                if !self.archive.has_goal(&info) {
                    self.archive.set_goal(&info, self.stream.cursor(), &info);
                }
                if let Some(archived) = self.archive.archived(&info) {
                    self.servers[0].expire(archived);
                    self.archive.clear();
                }
            }
        }
        let marks = self.stream.marks();
        let distinct: BTreeSet<_> = marks.iter().collect();
        assert_eq!(distinct.len(), marks.len(), "a row was sent twice");
    }

    fn encode(&self, sender: usize, cursor: String, batch: &PendingBatch) -> Option<Append> {
        let tables = &self.servers[self.senders[sender].server];
        let marks = tables.marks(Some(tables.number(&batch.name)?));
        // The sender may have reached a server that lacks some of the rows.
        if marks.len() != batch.row_count {
            return None;
        }
        let row = |mark: String| Row {
            cause: None,
            time_ms: 0,
            record: Record {
                value: mark.clone().into(),
                ..Record::default()
            },
            mark,
        };
        let rows = marks.into_iter().map(row).collect();
        let encoded = batch.encode(CURSOR_NAME, rows).unwrap();
        Some(Append {
            base: cursor,
            next: batch.name.clone(),
            records: records::Iter::new(encoded).map(Result::unwrap).collect(),
        })
    }

    /// Performs a sender's next action. Returns the result if that ends its round.
    fn step(&mut self, sender: usize) -> Option<Result<Outcome, Problem>> {
        let server = self.senders[sender].server;
        let random = self.random();
        let read = |process: &mut Process| {
            let batch = process.unread.pop_front();
            batch.map_or(Event::EndOfStream, Event::Batch)
        };
        let event = match self.senders[sender].action.clone() {
            Action::ReadCursor => Event::Cursor(self.stream.cursor()),
            Action::FindSuccessor(cursor) => {
                Event::Successor(self.servers[server].find_successor(&cursor, &random))
            }
            Action::Append(cursor, batch) => {
                let append = self.encode(sender, cursor, &batch);
                if append.is_some_and(|it| self.stream.append(it)) {
                    Event::Appended
                } else {
                    Event::Overtaken
                }
            }
            Action::MoveCursor(base, next) => {
                let append = Append {
                    base,
                    next,
                    records: Vec::new(),
                };
                if self.stream.append(append) {
                    Event::Appended
                } else {
                    Event::Overtaken
                }
            }
            Action::Discard(name) => {
                let tables = &mut self.servers[server];
                let base = tables.number(&name).map(|it| it - 1);
                if let Some(base) = base.filter(|it| tables.batch(*it).is_some()) {
                    tables.cut(base);
                }
                Event::Discarded
            }
            Action::FindChain(_) if !self.stream.cursor().is_empty() => Event::Overtaken,
            Action::FindChain(first)
                if self.stream.first_offset == 0 && self.stream.marks().is_empty() =>
            {
                Event::ChainNotFound(first)
            }
            Action::FindChain(_) => Event::ChainFound,
            Action::ReadOffsets => {
                Event::Offsets(self.stream.first_offset..self.stream.info().next_offset)
            }
            Action::ReadFrom(offset) => {
                assert!(offset >= self.stream.first_offset);
                let offset = usize::try_from(offset).unwrap();
                let mut decoder = Decoder::new(CURSOR_NAME);
                let records: Vec<_> = self.stream.records().skip(offset).collect();
                self.records_read += records.len();
                let batches = records.into_iter().filter_map(|it| decoder.push(0, it));
                self.senders[sender].unread = batches.collect();
                read(&mut self.senders[sender])
            }
            Action::ReadBatch => read(&mut self.senders[sender]),
            Action::Store(_, batches) => {
                self.store_calls += 1;
                let tables = &mut self.servers[server];
                let known_count = batches.iter().filter(|it| tables.store(it)).count();
                Event::Stored { known_count }
            }
            Action::Finish(result) => {
                let mut process = Process::new(server);
                if let Ok(Outcome::Sent { .. }) = result {
                    let cursor = take(&mut self.senders[sender].moved_to);
                    process.action = process.round.step(Event::Cursor(cursor));
                }
                self.senders[sender] = process;
                return Some(result);
            }
        };
        let process = &mut self.senders[sender];
        if event == Event::Appended {
            process.moved_to = self.stream.cursor();
        }
        process.action = process.round.step(event);
        None
    }

    fn has_work(&self) -> bool {
        let primary = &self.servers[0];
        let last_batch = primary.batches.last().map(|(name, _)| name.clone());
        let table = TableState {
            is_at_start: last_batch.as_deref().and_then(batch::number) == Some(0),
            last_batch,
            has_waiting_rows: !primary.marks(None).is_empty(),
            ..TableState::default()
        };
        has_work(&self.stream.cursor(), &table)
    }

    /// Runs one sender without faults, for as long as a poll would show work.
    fn settle(&mut self) -> Result<(), Problem> {
        for _ in 0..1000 {
            if !self.has_work() {
                return Ok(());
            }
            self.senders[0] = Process::new(0);
            let result = (0..10_000).find_map(|_| self.step(0));
            result.expect("the round does not end")?;
        }
        panic!("the sender does not become idle");
    }

    fn send(&mut self, rows: usize) {
        for _ in 0..rows {
            self.apply(Incident::Publish(0));
        }
        self.settle().unwrap();
    }
}

proptest! {
    #[test]
    fn each_surviving_row_is_sent_once_and_in_order(
        incidents in prop::collection::vec(incident(), 0..120),
    ) {
        let mut model = Model::new();
        for incident in incidents {
            model.apply(incident);
        }
        let before = model.stream.marks();
        prop_assert_eq!(model.settle(), Ok(()));

        let committed = &model.servers[0].committed;
        let mut expected: BTreeSet<_> = before.into_iter().collect();
        expected.extend(committed.iter().map(|(_, mark)| mark.clone()));
        let sent = model.stream.marks();
        let mut sorted = sent.clone();
        sorted.sort();
        prop_assert_eq!(sorted, Vec::from_iter(expected));

        for key in 0..3 {
            let of_key = committed.iter().filter(|it| it.0 == key);
            let in_commit_order: Vec<_> = of_key.map(|(_, mark)| mark).collect();
            let in_stream: Vec<_> = sent.iter().filter(|it| in_commit_order.contains(it)).collect();
            prop_assert_eq!(in_stream, in_commit_order);
        }
    }
}

#[test]
fn search_reads_at_most_four_times_what_was_lost() {
    let mut model = Model::new();
    model.send(60);
    model.apply(Incident::BackUp);
    model.send(9);
    model.apply(Incident::FailOver(0));
    model.send(1);
    assert_eq!(model.stream.marks().len(), 70);
    assert!((9..=4 * 9).contains(&model.records_read));
}

#[test]
fn search_fails_only_if_a_needed_record_is_gone() {
    for (gone, expected) in [(1, Ok(())), (2, Err(REVIEW_NEEDED))] {
        for is_erased in [false, true] {
            let mut model = Model::new();
            model.send(2);
            model.apply(Incident::BackUp);
            model.send(4);
            model.apply(Incident::FailOver(0));
            if is_erased {
                model.stream.appends[gone / 2].records[gone % 2] = Record::placeholder();
            } else {
                model.stream.first_offset = gone as u64 + 1;
            }
            assert_eq!(model.settle().map_err(|it| it.reason), expected);
            assert_eq!(model.stream.records().count(), 6);
        }
    }
}

#[test]
fn stale_sender_does_not_discard_sent_batches() {
    let mut model = Model::new();
    model.send(2);
    let stale = model.stream.cursor();
    model.send(4);
    model.servers[0].rows.remove(2);
    let process = &mut model.senders[1];
    process.action = process.round.step(Event::Cursor(stale));
    let result = (0..10).find_map(|_| model.step(1));
    assert_eq!(result, Some(Ok(Outcome::Overtaken)));
    assert!(!model.has_work());
}

#[test]
fn removed_cursor_repeats_nothing() {
    let mut model = Model::new();
    model.send(4);
    model.stream.appends.last_mut().unwrap().next.clear();
    assert_eq!(model.settle(), Err(cursor_removed()));
    assert_eq!(model.stream.marks().len(), 4);
}

#[test]
fn lost_batches_are_stored_in_groups() {
    for (lost_batches, expected_calls) in [(GROUP_BATCHES_MAX, 1), (GROUP_BATCHES_MAX + 1, 2)] {
        let mut model = Model::new();
        model.send(BATCH_ROWS_MAX * lost_batches);
        model.apply(Incident::FailOver(0));
        model.send(1);
        assert_eq!(model.store_calls, expected_calls);
    }
}

#[test]
fn stream_is_not_read_if_that_cannot_help() {
    let name = |number: u64| format!("{number}:{}", uuid(1));
    for (cursor, may_search, reason) in [
        (String::new(), true, "ROWS_EXPIRED"),
        (name(4), true, "ROWS_EXPIRED"),
        (name(5), true, REVIEW_NEEDED),
        ("1200".to_owned(), true, REVIEW_NEEDED),
        (name(6), false, REVIEW_NEEDED),
    ] {
        let mut round = Round::new(may_search);
        let mut action = Action::ReadCursor;
        while action == Action::ReadCursor {
            round.step(Event::Cursor(cursor.clone()));
            let unknown = Successor::UnknownCursor { oldest: 5, last: 5 };
            action = round.step(Event::Successor(unknown));
        }
        assert!(
            matches!(&action, Action::Finish(Err(it)) if it.reason == reason),
            "{action:?}"
        );
    }
}
