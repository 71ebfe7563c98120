//! The step with which a worker decides which of its buffered records the next push has or omits.

use pyramid_protocol::{Offset, Position, batch};

use super::{StreamWorker, WorkerStopped};
use crate::negotiation::records_before;
use crate::parking::Omission;
use crate::skips::first_run;
use crate::source::{PushContent, StreamSource};

/// What to do with the first buffered records.
enum Selection {
    Push(PushContent),
    Omit(Omission),
    /// A skip of an earlier epoch may or may not apply to them.
    WaitForSkip,
}

impl StreamWorker {
    /// Pushes or omits the buffered records, the first of which is at `first`.
    pub(super) async fn push_from(
        &mut self,
        stored: Position,
        first: Position,
    ) -> Result<(), WorkerStopped> {
        let Some(source) = &self.source else {
            return Ok(());
        };
        let time_ms = source.first_time_ms().unwrap_or(0);
        self.shared
            .board
            .update(&self.key, |status| status.unaccepted_time_ms = time_ms);
        let selection = self.select(source, first);
        let unparked = self.unparked.take().filter(|(at, _)| *at == first);
        match (selection, unparked) {
            (Ok(Selection::Omit(omission)), _) => self.omit(stored, first, omission).await,
            (_, Some((at, reason))) => self.handle_rejection(at, reason).await,
            (Ok(Selection::Push(load)), None) => self.reserve_and_push(stored, load).await,
            (Ok(Selection::WaitForSkip), None) => {
                let message =
                    format!("waiting for the Writer to confirm or drop the skip at {first}");
                self.back_off(message).await.map(drop)
            }
            (Err(error), None) => {
                self.source = None;
                self.back_off(error.to_string()).await.map(drop)
            }
        }
    }

    /// Fails if a batch that must be shortened was corrupted in memory.
    fn select(&self, source: &StreamSource, first: Position) -> Result<Selection, batch::Error> {
        if self.omissions.is_parked(first) {
            return Ok(Selection::Omit(Omission::Parked));
        }
        let skips = &self.applied.skips;
        let skips = skips.resolve_keys(first, |key, within| {
            first_run(source.offsets_of_key(key, within))
        });
        if let Some(end) = skips.end_of(first) {
            let end = end.min(source.buffer_end());
            let records = records_before(&source.next_push(usize::MAX, u64::MAX)?.runs, end);
            return Ok(Selection::Omit(Omission::Skipped { records, end }));
        }
        let offsets_max = skips
            .offsets_max(first)
            .min(self.size.offsets_max(first.offset));
        if offsets_max == 0 {
            return Ok(Selection::WaitForSkip);
        }
        let records_max = self.size.records_max(first.offset).min(offsets_max);
        let records_max = records_max.min(self.application.push_records_max());
        let reserved_bytes = self
            .reservation
            .as_ref()
            .map(|reservation| reservation.bytes);
        let bytes_max = reserved_bytes.unwrap_or_else(|| self.shared.in_flight.push_bytes_max());
        let bytes_max = bytes_max.min(self.application.push_bytes_max());
        let load = source.next_push(bytes_max, records_max)?;
        // The records of a shard span more offsets than their number.
        let end = Offset::new(first.offset.get().saturating_add(offsets_max));
        let records = records_before(&load.runs, end);
        let load = if records < load.records {
            source.next_push(bytes_max, records)?
        } else {
            load
        };
        Ok(Selection::Push(load))
    }
}
