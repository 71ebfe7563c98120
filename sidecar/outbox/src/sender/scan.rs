//! [`Scan`]: reads the batches of an outbox back from their stream.

use std::collections::VecDeque;

use pyramid_client::ReadBudget;
use pyramid_client::read::Start;
use pyramid_protocol::Offset;

use crate::batch::{Decoder, SentBatch};
use crate::problem::Problem;
use crate::records::RecordReader;
use crate::shared::Route;

/// A read to the end of a stream. It skips records that are trimmed or known to be lost.
pub(super) struct Scan<'a> {
    route: &'a Route,
    cursor_name: &'a str,
    budget: ReadBudget,
    reader: Option<Box<RecordReader<'a>>>,
    decoder: Decoder,
    /// The batches that were decoded from the reader's last item. That item has already returned
    /// its memory to the budget.
    found: VecDeque<SentBatch>,
}

impl<'a> Scan<'a> {
    pub(super) fn new(route: &'a Route, cursor_name: &'a str, budget: ReadBudget) -> Self {
        Self {
            route,
            cursor_name,
            budget,
            reader: None,
            decoder: Decoder::new(cursor_name),
            found: VecDeque::new(),
        }
    }

    pub(super) fn open(&mut self, offset: u64) -> Result<(), Problem> {
        self.close();
        let start = Start::Offset(Offset::new(offset));
        let reader = RecordReader::new(self.route, start, |it| it.budget = self.budget.clone())?;
        self.reader = Some(Box::new(reader));
        Ok(())
    }

    pub(super) fn close(&mut self) {
        self.reader = None;
        self.decoder = Decoder::new(self.cursor_name);
        self.found.clear();
    }

    /// Returns the next complete batch, or `None` at the end of the stream.
    pub(super) async fn next(&mut self) -> Result<Option<SentBatch>, Problem> {
        while self.found.is_empty()
            && let Some(reader) = &mut self.reader
        {
            let decoder = &mut self.decoder;
            let found = &mut self.found;
            let reading = reader.read(|offset, it| found.extend(decoder.push(offset, it)));
            if !reading.await? {
                self.reader = None;
            }
        }
        Ok(self.found.pop_front())
    }
}

/// Fails unless the Pod may read the stream.
pub(super) async fn check_permission(route: &Route, budget: ReadBudget) -> Result<(), Problem> {
    let mut reader = RecordReader::new(route, Start::LastRecords(0), |it| it.budget = budget)?;
    reader.read(|_, _| {}).await.map(drop)
}
