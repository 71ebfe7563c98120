//! [`Resumption`]: where an outbox continues if the pusher cannot tell which rows it has sent. This module
//! performs no I/O.
//!
//! The pusher copies lost batches back only if the stream has each of them whole. A review also takes
//! what is left of the others, under new names, and withholds the rows that the missing records may have
//! come from. The chain then ends with an empty batch, which the stream lacks. So the pusher stops again
//! if an older backup brings those rows back.

use std::hash::{BuildHasher as _, RandomState};

use pyramid_protocol::pb::v1::Record;

use crate::batch::{self, OwnHeaders, SentBatch};
use crate::database::Description;

/// The most marks in one batch.
const MARKS_MAX: usize = 1000;

/// Where an outbox continues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resumption {
    /// The last batch that both the database and the stream have.
    pub base: String,
    /// The offset from which the stream can have records of later batches.
    pub(super) offset: u64,
    /// Whether records from there on are erased, trimmed or lost.
    pub has_gap: bool,
    /// Whether the stream has gone back to before the oldest row that the outbox has kept.
    pub has_expired_rows: bool,
}

/// What a read of the whole stream finds.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// The names of the batches that the chain may have, each with the offset after its last record.
    pub(super) candidates: Vec<(String, u64)>,
    /// The last candidate that the chain has.
    pub(super) shared: Option<(String, u64)>,
    /// The offset after the last record of a batch that has expired.
    after_expired: Option<u64>,
    after_gap: u64,
}

impl Survey {
    pub(super) fn add(&mut self, chain: &Description, offset: u64, record: &Record) {
        if record.erased {
            self.after_gap = offset + 1;
        }
        let Some(name) = OwnHeaders::of(record).batch_of(&chain.cursor_name()) else {
            return;
        };
        let number = batch::number(name);
        if number < batch::number(&chain.oldest_name) {
            self.after_expired = Some(offset + 1);
        } else if number <= batch::number(&chain.last_name) {
            self.candidates.pop_if(|(last, _)| last == name);
            self.candidates.push((name.to_owned(), offset + 1));
        }
    }

    pub(super) fn finish(self, chain: &Description, cursor: &str) -> Resumption {
        let number = batch::number(cursor);
        let has_gone_back = number.is_some_and(|it| Some(it) < batch::number(&chain.oldest_name));
        let (shared, offset) = self.shared.unzip();
        let mut base = shared.unwrap_or_else(|| chain.oldest_name.clone());
        // If the stream is ahead of the database, it once had all batches that were archived.
        if number.is_some()
            && !has_gone_back
            && batch::number(&chain.archived_name) > batch::number(&base)
        {
            base.clone_from(&chain.archived_name);
        }
        let offset = offset.max(self.after_expired).unwrap_or_default();
        Resumption {
            base,
            offset,
            has_gap: self.after_gap > offset && !has_gone_back,
            has_expired_rows: has_gone_back,
        }
    }
}

/// Groups the outbox's records after a base into new batches.
#[derive(Debug)]
pub(super) struct Regrouper {
    cursor_name: String,
    base_number: Option<u64>,
    last_name: String,
    pub(super) batches: Vec<SentBatch>,
}

impl Regrouper {
    pub(super) fn new(cursor_name: String, resumption: &Resumption) -> Self {
        Self {
            cursor_name,
            // An offset that is known is more exact, because an earlier review has reused numbers.
            base_number: batch::number(&resumption.base).filter(|_| resumption.offset == 0),
            last_name: resumption.base.clone(),
            batches: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, offset: u64, record: &Record) {
        let own = OwnHeaders::of(record);
        let name = own.batch_of(&self.cursor_name);
        let is_later = name.is_some_and(|it| batch::number(it) > self.base_number);
        let Some(mark) = own.mark.filter(|_| is_later) else {
            return;
        };
        let has_room = |it: &SentBatch| {
            it.first_offset + it.marks.len() as u64 == offset && it.marks.len() < MARKS_MAX
        };
        if !self.batches.last().is_some_and(has_room) {
            self.start_batch(offset);
        }
        self.batches
            .last_mut()
            .into_iter()
            .for_each(|it| it.marks.push(mark.to_owned()));
    }

    /// Ends the chain, and returns the name of its last batch.
    pub(super) fn finish(&mut self, resumption: &Resumption) -> String {
        if resumption.has_gap || self.last_name != resumption.base {
            self.start_batch(0);
        }
        self.last_name.clone()
    }

    fn start_batch(&mut self, first_offset: u64) {
        let name = batch::name_after(&self.last_name, RandomState::new().hash_one(first_offset));
        self.batches.push(SentBatch {
            base: std::mem::replace(&mut self.last_name, name.clone()),
            name,
            marks: Vec::new(),
            first_offset,
        });
    }
}
