//! [`Scan`]: reads the batches of an outbox back from their stream.

use std::collections::VecDeque;
use std::time::Duration;

use futures::StreamExt as _;
use pyramid_client::read::{self, ReadEvent, Start};
use pyramid_client::{ReadBudget, Reader};
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_protocol::{Batch, Offset, StreamName};

use crate::batch::{Decoder, SentBatch};
use crate::problem::Problem;
use crate::shared::Route;

/// The time without progress after which a read fails, so that the error is reported.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// A read to the end of a stream. It skips records that are trimmed or known to be lost.
pub(super) struct Scan<'a> {
    route: &'a Route,
    cursor_name: &'a str,
    budget: ReadBudget,
    reader: Option<Reader>,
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
        self.reader = Some(reader(self.route, start, self.budget.clone())?);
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
            match reader.next().await {
                Some(Ok(ReadEvent::Batches(item))) => {
                    for record in item.batches.iter().flat_map(Batch::iter) {
                        let (offset, record) = record
                            .map_err(|error| Refusal::new(Reason::Damaged, error.to_string()))?;
                        self.found.extend(self.decoder.push(offset.get(), &record));
                    }
                }
                Some(Ok(
                    ReadEvent::Started { .. } | ReadEvent::CaughtUp(_) | ReadEvent::Interrupted(_),
                )) => {}
                Some(Err(error)) => {
                    let refusal = into_refusal(error);
                    let offset = offset_after_gap(&refusal).ok_or(refusal)?;
                    self.open(offset)?;
                }
                None => self.reader = None,
            }
        }
        Ok(self.found.pop_front())
    }
}

/// Fails unless the Pod may read the stream.
pub(super) async fn check_permission(route: &Route, budget: ReadBudget) -> Result<(), Problem> {
    match reader(route, Start::LastRecords(0), budget)?.next().await {
        Some(Err(error)) => Err(into_refusal(error).into()),
        Some(Ok(_)) | None => Ok(()),
    }
}

fn reader(route: &Route, start: Start, budget: ReadBudget) -> Result<Reader, Problem> {
    let stream = route
        .stream
        .parse::<StreamName>()
        .map_err(|error| Refusal::new(Reason::Invalid, error.to_string()))?;
    let options = read::Options {
        budget,
        give_up_after: Some(READ_TIMEOUT),
        ..read::Options::new(stream, start)
    };
    Ok(Reader::new(route.client.clone(), options))
}

fn into_refusal(error: read::Error) -> Refusal {
    match error {
        read::Error::Refused(refusal) => *refusal,
        read::Error::NoAnswer { last } => Refusal::new(Reason::Unavailable, last),
    }
}

/// Returns where a read continues after records that are trimmed, or known to be lost.
fn offset_after_gap(refusal: &Refusal) -> Option<u64> {
    match (refusal.reason(), &refusal.detail) {
        (Reason::Trimmed, Some(Detail::FirstOffset(offset)))
        | (Reason::Damaged, Some(Detail::NextOffset(offset))) => Some(*offset),
        _ => None,
    }
}
