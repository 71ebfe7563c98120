//! The result of a verification.

use pyramid_protocol::{Offset, StreamId};

use crate::cluster_id::ClusterId;

/// The maximum number of findings, and of notes, that a report lists. All of them are counted.
pub const LISTED_MAX: usize = 10_000;

/// The verification result for one cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub cluster_id: ClusterId,
    /// The epoch from `cluster.json`, or `None` if that file has a finding.
    pub epoch: Option<u32>,
    /// The streams that have a key object or a chunk, sorted by id.
    pub streams: Vec<StreamTotal>,
    /// The number of objects checked.
    pub objects: u64,
    /// The total size of the checked objects in bytes.
    pub bytes: u64,
    /// Up to [`LISTED_MAX`] problems, sorted by stream and offset.
    pub findings: Vec<Finding>,
    /// The total number of findings, including unlisted ones.
    pub finding_count: u64,
    /// Up to [`LISTED_MAX`] observations that do not indicate data loss.
    pub notes: Vec<Note>,
    /// The total number of notes, including unlisted ones.
    pub note_count: u64,
}

impl Report {
    /// Returns whether every object was readable and intact.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.finding_count == 0
    }
}

/// The totals for the verified chunks of one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamTotal {
    pub stream_id: StreamId,
    /// The stream name, or `None` if no key object could be opened.
    pub name: Option<String>,
    /// The offset of the first verified record.
    pub first_offset: Offset,
    /// The offset after the last verified record.
    pub next_offset: Offset,
    /// The number of verified chunks in the stream.
    pub chunks: u64,
    pub records: u64,
    /// The stored size of these chunks in bytes.
    pub stored_bytes: u64,
    /// The decrypted and decompressed size of these chunks in bytes.
    pub plain_bytes: u64,
}

/// A problem that verification found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub kind: FindingKind,
    /// The key of the affected object, if it exists.
    pub object: Option<String>,
    /// The affected stream.
    pub stream: Option<StreamLabel>,
    /// The affected offsets, if they are known.
    pub offsets: Option<OffsetSpan>,
}

/// Identifies a stream in a finding or note.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamLabel {
    pub id: StreamId,
    /// The stream name, or `None` if no key object could be opened.
    pub name: Option<String>,
}

/// A range of offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OffsetSpan {
    /// The inclusive start.
    pub from: Offset,
    /// The exclusive end, or `None` if it cannot be determined from authenticated data.
    pub to: Option<Offset>,
}

/// The type of a finding. Each type has a different remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FindingKind {
    /// The object was modified, truncated, forged or sealed under other keys.
    Damaged,
    /// The object is authentic, but is stored under another object's key.
    Misplaced,
    /// No object covers these offsets. With a [`super::WriterView`], the referenced chunk is
    /// missing.
    Missing,
    /// The chunk is authentic but does not continue the previous chunk, so it belongs to another
    /// history.
    BrokenChain,
    /// The stream has no key object, or none with the key generation of this chunk or page.
    MissingKey,
    /// The KEK that sealed the object is missing from the key file, or a different key has its id.
    WrongKek {
        /// The KEK id in the object's header.
        kek_id: String,
        /// Whether the key file has a key with this id.
        is_known: bool,
    },
    /// `cluster.json` does not exist.
    MissingClusterFile,
    /// The object has an unrecognised name or belongs to another cluster.
    Foreign,
    /// This build does not support the object's version or kind.
    UnknownVersion,
    /// The object could not be read, so its state is unknown.
    Unreadable { reason: String },
}

impl FindingKind {
    /// Returns the stable name that is used in JSON output.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Damaged => "damaged",
            Self::Misplaced => "misplaced",
            Self::Missing => "missing",
            Self::BrokenChain => "broken_chain",
            Self::MissingKey => "missing_key",
            Self::WrongKek { .. } => "wrong_kek",
            Self::MissingClusterFile => "missing_cluster_file",
            Self::Foreign => "foreign",
            Self::UnknownVersion => "unknown_version",
            Self::Unreadable { .. } => "unreadable",
        }
    }
}

/// An observation that does not indicate data loss.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    pub kind: NoteKind,
    /// The key of the affected object, if it exists.
    pub object: Option<String>,
    /// The affected stream.
    pub stream: Option<StreamLabel>,
    /// The affected offsets, if they are known.
    pub offsets: Option<OffsetSpan>,
}

/// The type of a note.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoteKind {
    /// The object is valid but unneeded: a duplicate upload, an uncommitted upload or a leftover
    /// from a trimmed range.
    Extra,
    /// The object is invalid, but another object covers its offsets.
    BadExtra { problem: FindingKind },
    /// The stream starts after offset 0. Only the Writer knows whether it was trimmed.
    StartsLater,
    /// The chunks belong to a deleted stream, which has no key object and is unknown to the Writer.
    DeletedStream,
}

impl NoteKind {
    /// Returns the stable name that is used in JSON output.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Extra => "extra",
            Self::BadExtra { .. } => "bad_extra",
            Self::StartsLater => "starts_later",
            Self::DeletedStream => "deleted_stream",
        }
    }
}
