//! Writes and checks an export: the records of a stream as JSON lines, between markers.
//!
//! ```json
//! {"export":"start","stream":"orders","stream_id":4711,"epoch":0}
//! {"export":"gap","from_offset":0,"to_offset":7}
//! {"offset":7,"time_ms":1790000000000,"value":"tea","headers":[]}
//! {"export":"cursor","name":"outbox","value":"12"}
//! {"export":"end","first_offset":0,"next_offset":8,"line_count":5}
//! ```
//!
//! The first line tells an import to expect the last one, so a cut between two lines is noticed too.

use std::ops::Range;

use anyhow::{bail, ensure};
use pyramid_protocol::json::JsonRecord;
use pyramid_protocol::origin::Origin;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Batch, Offset};
use serde::{Deserialize, Serialize};

use crate::output::{Output, pluralize, print_notice};

/// The limit of all markers of an import, which are held in memory. The cursors of a stream are smaller.
const MARKERS_BYTES_MAX: u64 = 64 << 20;

/// What to do about the abandoned records of an outbox.
pub(crate) const OUTBOX_SALVAGE_ADVICE: &str = "An outbox resends the abandoned records that its \
    database still has, so an import into the same stream leaves its records out. Before you discard \
    the epoch, list those that exist nowhere else: \
    docs/guides/restore-records.md#check-the-records-of-an-outbox";

/// The warning for a stream that was rebuilt from its chunks.
pub(crate) const LOST_CURSORS: &str =
    "the stream had lost cursors, which you must set in a copy by hand";

const NOT_AN_EXPORT: &str =
    "the input lacks the first line of an export; import the whole output of `pyramid export`";

/// A line that is not a record. Each list has a line per item, because lines have a maximum length.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "export", rename_all = "snake_case")]
pub(crate) enum Marker {
    Start {
        stream: String,
        stream_id: Option<u64>,
        /// The history to which the offsets belong.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        epoch: Option<u64>,
        /// Whether a recovery has left these records out of their stream.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        abandoned: bool,
    },
    /// These records are lost. The end is exclusive.
    Gap { from_offset: u64, to_offset: u64 },
    /// Something may be missing that has no known offsets.
    Warning { message: String },
    /// It has no owner, because the producers of a copy may have other identities.
    Cursor { name: String, value: String },
    /// The count includes the first line and this one.
    End {
        first_offset: u64,
        next_offset: u64,
        line_count: u64,
    },
}

impl Marker {
    /// Returns what both the export and the import report to the user.
    fn notice(&self) -> Option<String> {
        match self {
            Self::Gap {
                from_offset,
                to_offset,
            } => Some(format!(
                "warning: the export lacks offsets {from_offset} to {to_offset} (exclusive)"
            )),
            Self::Warning { message } => Some(format!("warning: {message}")),
            Self::Start { .. } | Self::Cursor { .. } | Self::End { .. } => None,
        }
    }
}

/// The history of a stream from which an export takes its records.
#[derive(Clone, Copy, Debug)]
pub(crate) enum History {
    /// The stream as this epoch has it.
    Epoch(u64),
    /// The records that this epoch wrote, and that a recovery has left out.
    Abandoned(u64),
    /// The stream was rebuilt from its chunks.
    Unknown,
}

/// Prints an export. An import refuses it unless [`Self::finish`] has succeeded.
pub(crate) struct ExportPrinter<'a> {
    output: &'a mut Output,
    offsets: Range<Offset>,
    /// The offset after the last record or gap.
    next: Offset,
    line_count: u64,
}

impl<'a> ExportPrinter<'a> {
    /// Starts an export in which each of the `offsets` is either a record or part of a gap.
    pub(crate) fn start(
        stream: &str,
        stream_id: u64,
        history: History,
        offsets: Range<Offset>,
        output: &'a mut Output,
    ) -> anyhow::Result<Self> {
        let mut printer = Self {
            output,
            next: offsets.start,
            offsets,
            line_count: 0,
        };
        printer.marker(&Marker::Start {
            stream: stream.to_owned(),
            stream_id: Some(stream_id),
            epoch: match history {
                History::Epoch(epoch) | History::Abandoned(epoch) => Some(epoch),
                History::Unknown => None,
            },
            abandoned: matches!(history, History::Abandoned(_)),
        })?;
        Ok(printer)
    }

    pub(crate) fn has_all_records(&self) -> bool {
        self.next >= self.offsets.end
    }

    /// Prints the records of the next batch that belong to the export.
    pub(crate) fn batch(&mut self, batch: &Batch) -> anyhow::Result<()> {
        for record in batch.iter() {
            let (offset, record) = record?;
            if self.offsets.contains(&offset) {
                self.gap_before(offset)?;
                self.line(&JsonRecord::new(
                    None,
                    offset,
                    batch.append_time_ms,
                    &record,
                ))?;
                self.next = Offset::new(offset.get() + 1);
            }
        }
        Ok(())
    }

    pub(crate) fn warning(&mut self, message: String) -> anyhow::Result<()> {
        self.marker(&Marker::Warning { message })
    }

    /// Prints a cursor, with the value that it had after the last record.
    pub(crate) fn cursor(&mut self, name: String, value: String) -> anyhow::Result<()> {
        // An origin describes only the offsets of this stream.
        if Origin::from_cursor(&name, &value).is_some() {
            return Ok(());
        }
        self.marker(&Marker::Cursor { name, value })
    }

    pub(crate) fn finish(mut self) -> anyhow::Result<()> {
        self.gap_before(self.offsets.end)?;
        self.marker(&Marker::End {
            first_offset: self.offsets.start.get(),
            next_offset: self.offsets.end.get(),
            line_count: self.line_count + 1,
        })?;
        self.output.flush()
    }

    fn gap_before(&mut self, offset: Offset) -> anyhow::Result<()> {
        if self.next < offset {
            self.marker(&Marker::Gap {
                from_offset: self.next.get(),
                to_offset: offset.get(),
            })?;
        }
        Ok(())
    }

    fn marker(&mut self, marker: &Marker) -> anyhow::Result<()> {
        if let Some(notice) = marker.notice() {
            print_notice(&notice);
        }
        self.line(marker)
    }

    fn line(&mut self, line: &impl Serialize) -> anyhow::Result<()> {
        self.line_count += 1;
        self.output.json(line)
    }
}

/// What a complete export has besides its records. Both lists are empty for other input.
#[derive(Debug, Default)]
pub(crate) struct ExportMetadata {
    pub(crate) cursors: Vec<pb::SetCursor>,
    pub(crate) notices: Vec<String>,
    /// What the import copies, unless the export is of the same stream, has abandoned records or
    /// names no id.
    pub(crate) origin: Option<Origin>,
    /// Whether the export has a record at each of its offsets.
    pub(crate) is_gapless: bool,
}

/// Checks that the lines of an import are one whole export.
#[derive(Debug, Default)]
pub(crate) struct ExportChecker {
    /// The id of the stream into which the export is imported.
    target_id: Option<u64>,
    /// Whether the export is of that stream, and so of a history that a recovery has abandoned. An
    /// outbox sends such records again by itself, so its records and cursors are left out.
    is_salvage: bool,
    /// The name, the id and the epoch of the exported stream, if the import makes a copy of it.
    source: Option<(String, u64, Option<u64>)>,
    record_count: u64,
    outbox_record_count: u64,
    phase: Phase,
    line_count: u64,
    /// The size of the markers so far, from which `metadata` is kept.
    marker_bytes: u64,
    metadata: ExportMetadata,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Empty,
    Started,
    Ended,
}

impl ExportChecker {
    pub(crate) fn new(target_id: Option<u64>) -> Self {
        Self {
            target_id,
            ..Self::default()
        }
    }

    /// Returns whether an export has started, but not ended.
    pub(crate) fn is_open(&self) -> bool {
        self.phase == Phase::Started
    }

    /// Returns whether the export is of the stream into which it is imported.
    pub(crate) fn is_salvage(&self) -> bool {
        self.is_salvage
    }

    /// Counts the line of a record with these headers, and returns whether to import it.
    pub(crate) fn record(&mut self, headers: &[pb::Header]) -> anyhow::Result<bool> {
        self.count_line()?;
        ensure!(self.is_open(), NOT_AN_EXPORT);
        let is_left_out = self.is_salvage && pyramid_outbox::is_own_record(headers);
        self.record_count += 1;
        self.outbox_record_count += u64::from(is_left_out);
        Ok(!is_left_out)
    }

    pub(crate) fn marker(&mut self, marker: Marker) -> anyhow::Result<()> {
        self.count_line()?;
        self.marker_bytes += serde_json::to_vec(&marker)?.len() as u64;
        ensure!(
            self.marker_bytes <= MARKERS_BYTES_MAX,
            "the cursors, gaps and warnings of the export exceed the limit of {MARKERS_BYTES_MAX} bytes"
        );
        self.metadata.notices.extend(marker.notice());
        match marker {
            Marker::Start {
                stream,
                stream_id,
                epoch,
                abandoned,
            } if self.phase == Phase::Empty => {
                self.phase = Phase::Started;
                self.is_salvage = stream_id.is_some() && stream_id == self.target_id;
                self.source = stream_id
                    .filter(|_| !self.is_salvage && !abandoned)
                    .map(|id| (stream, id, epoch));
            }
            Marker::Start { .. } => {
                bail!("an export starts within the input; import it separately")
            }
            _ if !self.is_open() => bail!(NOT_AN_EXPORT),
            Marker::Gap { .. } | Marker::Warning { .. } => {}
            Marker::Cursor { name, .. }
                if self.is_salvage && pyramid_protocol::outbox::is_outbox_cursor(&name) => {}
            Marker::Cursor { name, value } if Origin::from_cursor(&name, &value).is_some() => {}
            Marker::Cursor { name, value } => self.metadata.cursors.push(pb::SetCursor {
                name,
                value: Some(value),
                owner: None,
            }),
            Marker::End {
                first_offset,
                next_offset,
                line_count,
            } => {
                ensure!(
                    line_count == self.line_count,
                    "the export has {} lines instead of {line_count}; copy or export it again",
                    self.line_count
                );
                self.phase = Phase::Ended;
                let ids = self.source.take().zip(self.target_id);
                self.metadata.origin =
                    ids.map(|((source, source_id, source_epoch), copy_id)| Origin {
                        source,
                        source_id,
                        source_epoch,
                        first_offset,
                        next_offset,
                        copy_id,
                        copy_next_offset: None,
                    });
                self.metadata.is_gapless =
                    next_offset.checked_sub(first_offset) == Some(self.record_count);
            }
        }
        Ok(())
    }

    /// Checks that the input may end here.
    pub(crate) fn finish(mut self) -> anyhow::Result<ExportMetadata> {
        if self.outbox_record_count > 0 {
            let count = pluralize(self.outbox_record_count, "record");
            let notice = format!("left out {count} of an outbox. {OUTBOX_SALVAGE_ADVICE}");
            self.metadata.notices.push(notice);
        }
        match self.phase {
            Phase::Empty => bail!("the input is empty, so its export or its copy may have failed"),
            Phase::Started => bail!(
                "the export is truncated after line {}; copy or export it again, and repeat this \
                 command",
                self.line_count
            ),
            Phase::Ended => Ok(self.metadata),
        }
    }

    fn count_line(&mut self) -> anyhow::Result<()> {
        ensure!(
            self.phase != Phase::Ended,
            "the input continues after the end of the export; import the rest separately"
        );
        self.line_count += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_has_the_epoch_and_abandoned_records_have_none() {
        for (fields, expected) in [
            ("", Some(None)),
            (r#","epoch":3"#, Some(Some(3))),
            (r#","epoch":3,"abandoned":true"#, None),
        ] {
            let start = format!(r#"{{"export":"start","stream":"a","stream_id":7{fields}}}"#);
            let end = r#"{"export":"end","first_offset":0,"next_offset":0,"line_count":2}"#;
            let mut checker = ExportChecker::new(Some(8));
            for line in [start.as_str(), end] {
                checker.marker(serde_json::from_str(line).unwrap()).unwrap();
            }
            let origin = checker.finish().unwrap().origin;
            assert_eq!(origin.map(|it| it.source_epoch), expected, "{fields}");
        }
    }
}
