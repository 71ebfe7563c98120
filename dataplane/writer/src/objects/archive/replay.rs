//! [`Replay`] applies the archive to a State. It does no I/O.
//!
//! Recoveries, exports, `verify` and the repair of chunks all use it, so they accept the same objects.

use std::collections::BTreeMap;

use pyramid_protocol::StreamId;
use pyramid_protocol::pb::stored::v1::SetTime;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_state::entry::{Entry, is_known_feature_level};
use pyramid_state::live_index::LiveIndex;
use pyramid_state::{ApplyResult, State};

use super::outcomes::{self, OutcomeMismatch};
use super::{Archive, EntryDigest, ReplayEntry, digest};

/// Why an object is not applied. The replay is unchanged, and can continue with another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RejectedObject {
    /// Earlier entries are missing.
    AfterGap,
    /// A rotation had already retired its key.
    Forged,
    /// It contradicts the applied entries.
    OtherHistory,
    /// Its entries may never have been committed.
    Uncommitted,
}

/// This version does not decide an entry as the Writer did. The replay must be dropped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Divergence {
    #[error("it has feature level {0}")]
    UnknownLevel(u32),
    #[error(transparent)]
    Outcome(OutcomeMismatch),
}

/// Entries that may be applied: those of a [checked](Replay::check) object, or of the own log.
#[derive(Clone, Copy)]
pub(crate) struct TrustedEntries<'a>(&'a [ReplayEntry]);

impl<'a> TrustedEntries<'a> {
    /// Wraps committed entries from the WAL, which must leave no gap.
    pub(crate) fn of_wal(entries: &'a [ReplayEntry]) -> Self {
        Self(entries)
    }

    pub(crate) fn chunks(self, len: usize) -> Vec<Self> {
        self.0.chunks(len).map(Self).collect()
    }
}

/// A log, as far as it has been applied.
#[derive(Clone, Default)]
pub(crate) struct Replay {
    pub(crate) state: State,
    /// The applied batches that are in no committed chunk.
    pub(crate) live: LiveIndex,
    only: Option<StreamId>,
    /// The digests of the entries that were applied last, which the next object may overlap.
    digests: BTreeMap<u64, EntryDigest>,
}

impl Replay {
    pub(crate) fn new(state: State) -> Self {
        Self {
            state,
            ..Self::default()
        }
    }

    /// Saves memory by never creating another stream. Only the appends to this one are compared.
    pub(crate) fn only(mut self, stream_id: StreamId) -> Self {
        self.only = Some(stream_id);
        self
    }

    /// Returns whether every record is in a committed chunk or in an applied object. A snapshot by
    /// itself may lack records that later entries commit.
    pub(crate) fn is_complete(&self) -> bool {
        self.state.cluster_id().is_some()
            && self.state.streams().all(|stream| {
                self.live.live_from(stream.id).unwrap_or(stream.next) == stream.shipped
            })
    }

    /// Checks that an object belongs to this log. Objects must come in the order of their names.
    pub(crate) fn check<'a>(
        &self,
        archive: &'a Archive,
    ) -> Result<TrustedEntries<'a>, RejectedObject> {
        if archive.uncommitted_term.is_some() {
            Err(RejectedObject::Uncommitted)
        } else if archive.name.first > self.state.next_index() {
            Err(RejectedObject::AfterGap)
        } else if self.state.is_kek_retired(&archive.kek_id) {
            Err(RejectedObject::Forged)
        } else if self.agrees_with(archive) {
            Ok(TrustedEntries(&archive.entries))
        } else {
            Err(RejectedObject::OtherHistory)
        }
    }

    /// Returns whether an object and the applied entries are from one history where they meet.
    fn agrees_with(&self, archive: &Archive) -> bool {
        let Some(applied) = self.state.applied() else {
            return true;
        };
        let agrees = |index, digest| self.digests.get(&index).is_none_or(|own| *own == digest);
        let entries = &archive.entries;
        match entries.iter().rfind(|it| it.id.index <= applied.index) {
            Some(ReplayEntry { id, head, .. }) => {
                (id.index < applied.index || *id == applied)
                    && agrees(id.index, digest(id.term, head))
            }
            None => {
                entries.first().is_none_or(|it| it.id.term >= applied.term)
                    && archive
                        .previous_digest
                        .is_none_or(|digest| agrees(applied.index, digest))
            }
        }
    }

    /// Applies those of the entries that are new, and compares their outcomes.
    pub(crate) fn apply(&mut self, entries: TrustedEntries<'_>) -> Result<(), Divergence> {
        self.apply_and_visit(entries, |_, _, _| {})
    }

    /// Like [`Self::apply`]. `visit` gets each new entry, its result, and the live batches before it.
    pub(crate) fn apply_and_visit(
        &mut self,
        TrustedEntries(entries): TrustedEntries<'_>,
        mut visit: impl FnMut(&ReplayEntry, &ApplyResult, &LiveIndex),
    ) -> Result<(), Divergence> {
        let next = self.state.next_index();
        let first = entries.first().map_or(0, |it| it.id.index);
        self.digests = self.digests.split_off(&first);
        for archived in entries.iter().filter(|it| it.id.index >= next) {
            let ReplayEntry { id, entry, .. } = archived;
            let substitute = self.substitute(entry);
            let applied = self.state.apply(*id, substitute.as_ref().unwrap_or(entry));
            let level = self.state.feature_level();
            if !is_known_feature_level(level) {
                return Err(Divergence::UnknownLevel(level));
            }
            let expected = (entry, archived.outcomes.as_slice());
            outcomes::compare(expected, (&self.state, &applied), self.only)
                .map_err(Divergence::Outcome)?;
            visit(archived, &applied, &self.live);
            self.live.apply(&applied);
            self.digests
                .insert(id.index, digest(id.term, &archived.head));
        }
        Ok(())
    }

    /// Returns what is applied instead of an entry that creates an unwanted stream.
    fn substitute(&self, entry: &Entry) -> Option<Entry> {
        let Entry::Control {
            stamp,
            command: Command::CreateStream(create),
        } = entry
        else {
            return None;
        };
        (create.stream_id != self.only?.get()).then_some(Entry::Control {
            stamp: *stamp,
            command: Command::SetTime(SetTime {}),
        })
    }
}
