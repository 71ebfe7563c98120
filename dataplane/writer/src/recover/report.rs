//! What a recovery restores, and what it gives up.

use std::collections::BTreeSet;
use std::ops::Range;

use pyramid_protocol::{Offset, StreamId};
use pyramid_state::{State, Stream};
use pyramid_storage::ObjectKey;

/// The number of losses that the text of an error names.
const SUMMARY_LOSSES_MAX: usize = 3;

/// A recovery may leave out one archive interval plus this much log time, in milliseconds, without
/// reporting a [`Loss`]. The margin covers retried uploads and the normal lag of a replicated
/// bucket.
pub(super) const LEFT_OUT_MS_MAX: u64 = 60_000;

/// The result of a recovery. The log entries after the end of the archive were lost with the
/// volumes, and the bucket does not show how many there were.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// The epoch in which the recovered log ends. Once the recovery has run, this is the new epoch.
    pub epoch: u64,
    /// The snapshot that the recovery started from, if any.
    pub snapshot: Option<ObjectKey>,
    /// The log index of the last recovered entry, or `None` after a rebuild from chunks.
    pub index: Option<u64>,
    /// The log time of that entry, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The log time of the newest change that the bucket shows, which may be left out.
    pub newest_ms: u64,
    /// Whether the Writer was drained at the end, and the bucket shows no later record.
    pub ends_at_drain: bool,
    /// The recovered streams, sorted by name.
    pub streams: Vec<RecoveredStream>,
    /// What the recovery gives up. Any entry here needs [`super::Options::allow_loss`].
    pub losses: Vec<Loss>,
    /// Why the recovery ends before the newest objects, and what it leaves out. These entries need
    /// no permission. If the recovery leaves out too much time, `losses` also has
    /// [`Loss::EndsEarly`].
    pub tail: Vec<Loss>,
    /// The rotations, revocations and deletions that the recovery undoes because it ends before
    /// them, and the erasures that it may undo.
    pub warnings: Vec<UndoneChange>,
    /// The streams that have got erasures from a part of the log that the recovery leaves out.
    pub erased_streams: BTreeSet<String>,
    /// The missing or damaged objects that are rebuilt from the archive or from other chunks.
    pub rebuilt_objects: Vec<ObjectKey>,
    /// The number of chunks before the recovery window, which are not checked.
    pub unchecked_chunks: u64,
    /// The objects that failed a check, and that the recovery can do without.
    pub ignored_objects: Vec<SkippedObject>,
    /// The records in the bucket that the recovered Writer lacks, by the epoch that wrote them.
    pub abandoned: Vec<AbandonedEpoch>,
}

impl RecoveryReport {
    /// Returns whether nothing is known to be lost, apart from the last moments in [`Self::tail`].
    #[must_use]
    pub fn has_no_known_loss(&self) -> bool {
        self.losses.is_empty()
    }

    /// Returns whether the recovery ends before an object that may still arrive.
    #[must_use]
    pub fn lacks_late_objects(&self) -> bool {
        let mut all = self.losses.iter().chain(&self.tail);
        self.has_unfinished_upload()
            || all.any(|it| matches!(it, Loss::ArchiveGap { .. } | Loss::MissingObject { .. }))
    }

    /// Returns whether the recovery ends before an upload that had not finished.
    pub(super) fn has_unfinished_upload(&self) -> bool {
        self.tail
            .iter()
            .any(|it| matches!(it, Loss::UnfinishedUpload { .. }))
    }

    /// Returns whether archived entries may exist that no replay has reached.
    pub(super) fn has_unread_log(&self) -> bool {
        self.losses
            .iter()
            .chain(&self.tail)
            .any(Loss::may_hide_log_entries)
    }

    /// Returns how the administrator can avoid the losses. The advice applies only before the
    /// recovery has run.
    #[must_use]
    pub fn advice(&self) -> &'static str {
        if self.losses.iter().any(Loss::is_history_conflict) {
            "choose the epoch that the applications have used with --epoch N (on Kubernetes, append \
             ,epoch=N to a new token)"
        } else if self.losses.iter().any(Loss::is_mismatch) {
            "use the version that wrote the archive"
        } else if self.has_unfinished_upload()
            && self
                .losses
                .iter()
                .all(|it| matches!(it, Loss::EndsEarly { .. }))
        {
            "wait if the Writer still runs or the bucket is a copy"
        } else if self.lacks_late_objects() {
            "wait until the copy of the bucket is complete, or restore the missing objects"
        } else {
            "restore the missing objects or keys"
        }
    }

    /// Returns whether the notes of [`Self::abandoned`] already state this loss.
    #[must_use]
    pub fn is_in_notes(&self, loss: &Loss) -> bool {
        let Loss::LeftOut { stream, from } = loss else {
            return false;
        };
        self.abandoned.iter().any(|AbandonedEpoch { streams, .. }| {
            let at = streams.partition_point(|it| it.name < *stream);
            streams
                .get(at)
                .is_some_and(|it| it.name == *stream && it.offsets.start == *from)
        })
    }

    /// Describes the first few losses in one line.
    pub(super) fn summary(&self) -> String {
        let all = self.losses.iter().chain(&self.tail);
        let first = all.take(SUMMARY_LOSSES_MAX).map(Loss::to_string);
        let rest = (self.losses.len() + self.tail.len()).saturating_sub(SUMMARY_LOSSES_MAX);
        first
            .chain((rest > 0).then(|| format!("{rest} more")))
            .collect::<Vec<_>>()
            .join("; ")
    }

    /// Sets the position and the streams from the recovered State.
    pub(super) fn describe(&mut self, state: &State) {
        self.index = state.applied().map(|at| at.index);
        self.time_ms = state.time_ms();
        self.streams = state
            .streams_by_name("", None)
            .map(|it| RecoveredStream::of(it))
            .collect();
    }
}

/// Something that a recovery gives up. The text is also printed after a recovery, when waiting no
/// longer helps, so advice to wait belongs into [`RecoveryReport::advice`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Loss {
    /// Committed chunks are missing or damaged. Reading these offsets fails until they are restored.
    #[error(
        "{stream}: offsets {} to {} (exclusive) are missing: restore their objects from a copy of \
         the bucket",
        offsets.start,
        offsets.end
    )]
    MissingRecords {
        stream: String,
        offsets: Range<Offset>,
    },
    /// The bucket has intact records of a stream that the recovery cannot use.
    #[error("{stream}: intact records from offset {from} on are left out")]
    LeftOut { stream: String, from: Offset },
    /// An export continues after a gap, in which cursors may have moved.
    #[error(
        "{stream}: its cursors are unknown after the gap in the archive, and are left out; an export \
         with --until before the gap has them"
    )]
    UnknownCursors { stream: String },
    /// No key opens a stream. Its objects are left in place.
    #[error("{stream}: the stream is left out: {reason}")]
    LostStream { stream: String, reason: String },
    /// The archive continues after a gap, but no later object shows that these entries were stored.
    #[error(
        "the log entries {} to {} (exclusive) were still being uploaded, so the recovery ends \
         before them",
        entries.start,
        entries.end
    )]
    UnfinishedUpload { entries: Range<u64> },
    /// The archive continues after a gap that was not an unfinished upload.
    #[error(
        "the archive lacks the log entries {} to {} (exclusive) before {next}",
        entries.start,
        entries.end
    )]
    ArchiveGap {
        entries: Range<u64>,
        next: ObjectKey,
    },
    /// A chunk or a page of the newest minutes is missing, and cannot be rebuilt.
    #[error("{key} is missing or damaged, so the recovery ends before it")]
    MissingObject { key: ObjectKey },
    /// The newest consistent point is well before the newest object, or before the requested time.
    #[error(
        "the recovery ends {} s early, because objects are missing or unusable",
        span_ms / 1_000
    )]
    EndsEarly { span_ms: u64 },
    /// The chunks continue for much longer than the archive.
    #[error(
        "the chunks continue well after the end of the archive, so archive objects are missing or \
         were far behind: restore them, or see --from-chunks"
    )]
    ArchiveEndsEarly,
    /// An object that may hold later records cannot be used.
    #[error("{} may hold later records, but cannot be used: {}", .0.key, .0.reason)]
    Unusable(SkippedObject),
    /// This version decides an archived append or command differently than the Writer did. `reason`
    /// has the log index, the stream and both outcomes.
    #[error(
        "this version cannot replay {key}: {reason}; recover with the version of Pyramid that wrote \
         the archive, and if this is that version, check whether the store holds two histories"
    )]
    OutcomeMismatch { key: ObjectKey, reason: String },
    /// A copy of the Writer's volume has stored objects in the same epoch.
    #[error(
        "the store holds two histories: {key} is not part of the one in epoch {epoch}; move the \
         snapshots and archive objects of the unwanted history away"
    )]
    OtherHistory { key: ObjectKey, epoch: u64 },
    /// A Writer has run in a later epoch than the objects reach.
    #[error(
        "a Writer has run in epoch {epoch}, according to the owner file, but its snapshots and \
         archive objects are missing: restore them"
    )]
    MissingEpoch { epoch: u64 },
    /// The Writer of an ancestor has continued in another bucket after its recovery, so that
    /// recovery may have been only a trial.
    #[error(
        "the Writer of epoch {ancestor} has stored records that its successor in epoch {epoch} lacks, \
         which may have been a trial in this copy of the bucket; if it was not, export them and run \
         `pyramid discard {ancestor}`"
    )]
    ContinuedAncestor { ancestor: u64, epoch: u64 },
    /// The requested epoch was recovered before, and a Writer has run since.
    #[error("--epoch leaves out epoch {successor}, in which a Writer has continued that history")]
    AbandonedSuccessor { successor: u64 },
}

impl Loss {
    /// Returns the name of the stream, if the loss concerns one.
    #[must_use]
    pub fn stream(&self) -> Option<&str> {
        match self {
            Self::MissingRecords { stream, .. }
            | Self::LeftOut { stream, .. }
            | Self::UnknownCursors { stream }
            | Self::LostStream { stream, .. } => Some(stream),
            Self::UnfinishedUpload { .. }
            | Self::ArchiveGap { .. }
            | Self::MissingObject { .. }
            | Self::EndsEarly { .. }
            | Self::ArchiveEndsEarly
            | Self::Unusable(_)
            | Self::OutcomeMismatch { .. }
            | Self::OtherHistory { .. }
            | Self::ContinuedAncestor { .. }
            | Self::AbandonedSuccessor { .. }
            | Self::MissingEpoch { .. } => None,
        }
    }

    fn may_hide_log_entries(&self) -> bool {
        match self {
            Self::ArchiveGap { .. }
            | Self::ArchiveEndsEarly
            | Self::Unusable(_)
            | Self::OutcomeMismatch { .. }
            | Self::OtherHistory { .. }
            | Self::MissingEpoch { .. }
            | Self::ContinuedAncestor { .. }
            | Self::AbandonedSuccessor { .. } => true,
            // An unfinished upload needs a warning only if an object after it has an erasure.
            Self::UnfinishedUpload { .. }
            | Self::MissingRecords { .. }
            | Self::LeftOut { .. }
            | Self::UnknownCursors { .. }
            | Self::LostStream { .. }
            | Self::MissingObject { .. }
            | Self::EndsEarly { .. } => false,
        }
    }

    fn is_history_conflict(&self) -> bool {
        matches!(
            self,
            Self::ContinuedAncestor { .. } | Self::AbandonedSuccessor { .. }
        )
    }

    pub(super) fn is_mismatch(&self) -> bool {
        matches!(self, Self::OutcomeMismatch { .. })
    }
}

/// The records that an epoch has stored beyond the recovered history. The Writer keeps them until
/// an administrator discards the epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AbandonedEpoch {
    /// The epoch that wrote the records.
    pub epoch: u64,
    /// Whether the Writer is about to delete the objects.
    pub is_discarded: bool,
    /// The streams with such records, sorted by name.
    pub streams: Vec<AbandonedRecords>,
    /// Why an object of the epoch cannot be read. If this is set, `streams` may be incomplete.
    pub error: Option<String>,
}

impl AbandonedEpoch {
    /// Describes what happens to the objects.
    #[must_use]
    pub fn note(&self) -> String {
        let epoch = self.epoch;
        let note = if self.is_discarded {
            format!("epoch {epoch} is discarded, and its abandoned objects are not deleted yet")
        } else {
            format!(
                "the abandoned objects of epoch {epoch} are kept until `pyramid discard {epoch}`"
            )
        };
        match &self.error {
            Some(error) => format!("{note}; they may hold more records: {error}"),
            None => note,
        }
    }
}

/// The records of one stream in an [`AbandonedEpoch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AbandonedRecords {
    /// The id of the stream.
    pub stream_id: StreamId,
    /// The name of the stream, or `#` and its id if no object has the name.
    pub name: String,
    /// The offsets of the records in that epoch. The bucket may lack some of the records, which
    /// only an export shows.
    pub offsets: Range<Offset>,
    /// The command that exports the records, without the flags for the bucket and the key.
    pub command: String,
}

impl AbandonedRecords {
    /// Describes the records, and how to salvage them.
    #[must_use]
    pub fn note(&self) -> String {
        let Range { start, end } = self.offsets;
        format!(
            "offsets {start} to {end} (exclusive) are left out: `{}`",
            self.command
        )
    }
}

/// A rotation, revocation or deletion that a recovery undoes, or erasures that it may undo.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UndoneChange {
    /// The name of the stream, if the change concerns one.
    pub stream: Option<String>,
    /// What is undone, and what to do about it.
    pub message: String,
    /// Whether erased records may be readable again.
    pub concerns_erasures: bool,
}

impl UndoneChange {
    pub(super) fn erasures(stream: Option<&str>, cause: &str, which: &str) -> Self {
        Self {
            stream: stream.map(str::to_owned),
            message: format!("{cause} may undo erasures: repeat {which}"),
            concerns_erasures: true,
        }
    }

    pub(super) fn later_erasures(stream: Option<&str>, cause: &str) -> Self {
        Self::erasures(stream, cause, "those since the recovered time")
    }
}

/// An object that a recovery does not use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SkippedObject {
    /// The key of the object.
    pub key: ObjectKey,
    /// Why the object is not used.
    pub reason: String,
}

/// A stream that was recovered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredStream {
    /// The id of the stream, which is unchanged.
    pub stream_id: StreamId,
    /// The name of the stream.
    pub name: String,
    /// The original name, if a rebuild from chunks has renamed and closed this stream because a
    /// newer stream has that name.
    pub former_name: Option<String>,
    /// The offset of the oldest record.
    pub first_offset: Offset,
    /// The offset that the next record will get.
    pub next_offset: Offset,
    /// The log time of the newest record, if any, in milliseconds since the Unix epoch.
    pub newest_ms: Option<u64>,
    /// The sorted offset ranges whose chunks are missing or damaged. Reading them fails.
    pub missing: Vec<Range<Offset>>,
    /// The missing offsets of each object, with the object's key if the log has one.
    pub missing_objects: Vec<(Range<Offset>, Option<ObjectKey>)>,
    /// The sorted offset ranges whose loss an administrator has accepted.
    pub accepted: Vec<Range<Offset>>,
}

impl RecoveredStream {
    fn of(stream: &Stream) -> Self {
        let accepted = stream.losses.iter().filter(|it| it.accepted);
        let accepted = accepted.map(|it| Offset::new(it.base_offset)..Offset::new(it.next_offset));
        Self {
            stream_id: stream.id,
            name: stream.name.to_string(),
            former_name: None,
            first_offset: stream.first,
            next_offset: stream.next,
            newest_ms: Some(stream.last_time_ms).filter(|ms| *ms > 0),
            missing: Vec::new(),
            missing_objects: Vec::new(),
            accepted: accepted.collect(),
        }
    }

    /// Adds a missing range, which must follow all earlier ranges. Adjacent ranges are merged.
    pub(super) fn add_missing(&mut self, range: Range<u64>, key: Option<ObjectKey>) {
        let range = Offset::new(range.start)..Offset::new(range.end);
        self.missing_objects.push((range.clone(), key));
        if let Some(last) = self
            .missing
            .last_mut()
            .filter(|last| last.end == range.start)
        {
            last.end = range.end;
        } else if range.start < range.end {
            self.missing.push(range);
        }
    }

    /// Returns a loss for each missing range.
    pub fn losses(&self) -> impl Iterator<Item = Loss> {
        let ranges = self.missing.iter().cloned();
        ranges.map(|offsets| Loss::MissingRecords {
            stream: self.name.clone(),
            offsets,
        })
    }

    /// Describes each accepted loss.
    pub(super) fn accepted_notes(&self) -> impl Iterator<Item = String> {
        self.accepted.iter().map(|Range { start, end }| {
            format!("the loss of offsets {start} to {end} (exclusive) is accepted")
        })
    }

    /// Describes what is worth knowing, but needs no decision.
    pub fn notes(&self) -> impl Iterator<Item = String> {
        let renamed = self.former_name.iter().map(move |former| {
            format!(
                "it was renamed from {former:?} and closed, because a newer stream has that \
                 name: export its records before you remove it"
            )
        });
        let objects = self
            .missing_objects
            .iter()
            .filter_map(|(Range { start, end }, key)| {
                Some(format!(
                    "offsets {start} to {end} (exclusive) need {}",
                    key.as_ref()?
                ))
            });
        renamed.chain(objects).chain(self.accepted_notes())
    }
}
