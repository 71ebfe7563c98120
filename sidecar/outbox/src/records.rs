//! [`RecordReader`]: reads a stream to its end, past records that are trimmed or known to be lost.

use std::time::Duration;

use futures::StreamExt as _;
use pyramid_client::Reader;
use pyramid_client::read::{self, ReadEvent, Start};
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{Reason, Record, Refusal};
use pyramid_protocol::{Batch, Offset, StreamName};

use crate::problem::Problem;
use crate::shared::Route;

/// The time without progress after which a read fails, so that the error is reported.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct RecordReader<'a> {
    route: &'a Route,
    options: read::Options,
    reader: Option<Reader>,
    has_skipped: bool,
}

impl<'a> RecordReader<'a> {
    /// Creates a reader. `configure` can set its budget or its fetcher.
    pub(crate) fn new(
        route: &'a Route,
        start: Start,
        configure: impl FnOnce(&mut read::Options),
    ) -> Result<Self, Problem> {
        let stream = route.stream.parse::<StreamName>();
        let stream = stream.map_err(|error| Refusal::new(Reason::Invalid, error.to_string()))?;
        let mut options = read::Options::new(stream, start);
        options.give_up_after = Some(READ_TIMEOUT);
        configure(&mut options);
        let reader = Some(Reader::new(route.client.clone(), options.clone()));
        Ok(Self {
            route,
            options,
            reader,
            has_skipped: false,
        })
    }

    /// Returns whether the last read has passed trimmed or lost records.
    pub(crate) fn has_skipped(&self) -> bool {
        self.has_skipped
    }

    /// Passes the next records to `visit`, with their offsets, and returns `false` at the end of the
    /// stream. A run of trimmed or lost records appears as one erased record.
    pub(crate) async fn read(
        &mut self,
        mut visit: impl FnMut(u64, &Record),
    ) -> Result<bool, Problem> {
        self.has_skipped = false;
        let Some(reader) = &mut self.reader else {
            return Ok(false);
        };
        match reader.next().await {
            Some(Ok(ReadEvent::Batches(item))) => {
                for record in item.batches.iter().flat_map(Batch::iter) {
                    let (offset, record) =
                        record.map_err(|error| Refusal::new(Reason::Damaged, error.to_string()))?;
                    visit(offset.get(), &record);
                }
            }
            Some(Ok(
                ReadEvent::Started { .. } | ReadEvent::CaughtUp(_) | ReadEvent::Interrupted(_),
            )) => {}
            Some(Err(error)) => {
                let refusal = match error {
                    read::Error::Refused(refusal) => *refusal,
                    read::Error::NoAnswer { last } => Refusal::new(Reason::Unavailable, last),
                };
                let offset = offset_after_gap(&refusal).ok_or(refusal)?;
                self.has_skipped = true;
                visit(offset.saturating_sub(1), &Record::placeholder());
                self.options.start = Start::Offset(Offset::new(offset));
                self.reader = Some(Reader::new(self.route.client.clone(), self.options.clone()));
            }
            None => self.reader = None,
        }
        Ok(self.reader.is_some())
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
