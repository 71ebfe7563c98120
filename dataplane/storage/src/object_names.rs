//! The layout of object keys in the object store.
//!
//! ```text
//! <prefix>/<cluster id>/a/<epoch>-<first>-<last>-<term>-<r>.pya      archive of the log
//! <prefix>/<cluster id>/c/<hh>/<stream id>/<base>-<intent>-<r>.chunk chunk
//! <prefix>/<cluster id>/c/<hh>/<stream id>/<last>-<intent>-<r>.page  index page
//! <prefix>/<cluster id>/h/<epoch>-<node>-<four numbers>.pyh          hand-in receipt
//! <prefix>/<cluster id>/k/<stream id>-<r>.pyk                        stream key and name
//! <prefix>/<cluster id>/o/<epoch>.json                               owner file
//! <prefix>/<cluster id>/s/<epoch>-<index>-<term>-<r>.pys             snapshot
//! ```
//!
//! A cluster id has 32 hexadecimal digits and `r` has 16. Stream ids have 16 decimal digits, and
//! `base` and `intent` have 20, so a stream's chunks are listed in offset order. A page is named
//! after its last offset, so it is listed after its chunks. Epochs have 16
//! digits, and log indexes and terms have 20, so the newest snapshot is listed last.
//!
//! `hh` is the first byte of the SHA-256 of the stream id (8 bytes, little endian). The 256
//! prefixes let the store spread its load. `r` is random for every upload attempt, so a delayed put
//! can never overwrite a committed object. For snapshots and archive objects, it also
//! authenticates the name.
//!
//! Chunks and pages from before [`LONG_SUFFIX_LEVEL`] end in `.pyc` and `.pyi`. An object is never
//! renamed, so a stream can have both kinds of name.

use pyramid_protocol::stored::LONG_SUFFIX_LEVEL;
use pyramid_protocol::{Offset, StreamId, pb::stored::v1 as stored};
use sha2::{Digest, Sha256};

use crate::{
    cluster_id::ClusterId,
    object_store::{InvalidKey, ObjectKey},
};

/// The maximum length of a prefix in bytes. The rest of a key takes up to 140 bytes.
pub const PREFIX_BYTES_MAX: usize = 512;

/// Builds and parses the object keys of one cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectNames {
    /// The prefix followed by the cluster id.
    root: String,
    cluster_id: ClusterId,
    /// Whether new chunks and pages get the long suffixes.
    long_suffix: bool,
}

/// The fields of a chunk's object key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkName {
    pub stream_id: StreamId,
    pub base_offset: Offset,
    /// The log index of the `Seal` command.
    pub intent: u64,
    /// A random number that is unique to the upload attempt.
    pub r: u64,
    /// Whether the key ends in `.chunk` instead of `.pyc`.
    pub long_suffix: bool,
}

impl ChunkName {
    /// Returns the name of a chunk that the Writer's state references.
    #[must_use]
    pub fn of(stream_id: StreamId, chunk: &stored::ChunkRef) -> Self {
        Self {
            stream_id,
            base_offset: Offset::new(chunk.base_offset),
            intent: chunk.intent,
            r: chunk.r,
            long_suffix: chunk.long_suffix,
        }
    }
}

/// The fields of an index page's object key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageName {
    pub stream_id: StreamId,
    /// The offset of the last record in the page's chunks.
    pub last_offset: Offset,
    /// The last applied log index when the page was built.
    pub intent: u64,
    /// A random number that is unique to the upload attempt.
    pub r: u64,
    /// Whether the key ends in `.page` instead of `.pyi`.
    pub long_suffix: bool,
}

/// The fields of a snapshot's object key. Newer snapshots compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotName {
    pub epoch: u64,
    /// The last log index that the snapshot includes.
    pub index: u64,
    /// The term of the entry at that index.
    pub term: u64,
    /// A random number that is unique to the upload attempt.
    pub r: u64,
}

/// The fields of an archive object's key, in the order of a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ArchiveName {
    /// The epoch in which the object was uploaded.
    pub epoch: u64,
    /// The log index of the first entry.
    pub first: u64,
    /// The log index of the last entry, which is at least `first`.
    pub last: u64,
    /// The term of the last entry.
    pub term: u64,
    /// A random number that is unique to the upload attempt.
    pub r: u64,
}

/// The fields of the object key with which a replica of a replaced Writer records that the object
/// store has all its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HandInReceipt {
    pub epoch: u64,
    pub node_id: u64,
    /// The index of the last membership in the replica's log, and its number of voters.
    pub members_index: u64,
    pub voter_count: u64,
    /// The index of the last entry in that log with a user-visible change.
    pub changed_index: u64,
    /// The number of its records that the new Writer lacks.
    pub record_count: u64,
}

impl ObjectNames {
    /// Creates the names under `prefix`, which may be empty or have several segments. New
    /// objects are named as at feature level 1; see [`Self::at_level`].
    ///
    /// # Errors
    ///
    /// Fails if the prefix is not a valid object key or exceeds [`PREFIX_BYTES_MAX`].
    pub fn new(prefix: &str, cluster_id: ClusterId) -> Result<Self, InvalidKey> {
        let root = if prefix.is_empty() {
            cluster_id.to_string()
        } else {
            let prefix: ObjectKey = prefix.parse()?;
            if prefix.as_str().len() > PREFIX_BYTES_MAX {
                return Err(InvalidKey {
                    text: prefix.to_string(),
                });
            }
            format!("{prefix}/{cluster_id}")
        };
        Ok(Self {
            root,
            cluster_id,
            long_suffix: false,
        })
    }

    /// Returns the names with which a cluster at this feature level creates objects. The keys of
    /// existing objects do not depend on the level.
    #[must_use]
    pub fn at_level(&self, feature_level: u32) -> Self {
        Self {
            long_suffix: feature_level >= LONG_SUFFIX_LEVEL,
            ..self.clone()
        }
    }

    /// Returns whether new chunks and pages get the long suffixes.
    pub(crate) fn uses_long_suffix(&self) -> bool {
        self.long_suffix
    }

    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    /// Returns the key of the owner file of `epoch`.
    #[must_use]
    pub fn owner_file(&self, epoch: u64) -> ObjectKey {
        self.key(&format!("o/{epoch:016}.json"))
    }

    /// Returns the common prefix of all owner files.
    #[must_use]
    pub fn owner_files_prefix(&self) -> String {
        format!("{}/o/", self.root)
    }

    /// Returns the epoch of an owner file, or `None` for any other key.
    #[must_use]
    pub fn parse_owner_file(&self, key: &ObjectKey) -> Option<u64> {
        let name = key.as_str().strip_prefix(&self.root)?.strip_prefix("/o/")?;
        let epoch = name.strip_suffix(".json")?.parse().ok()?;
        (self.owner_file(epoch) == *key).then_some(epoch)
    }

    /// Returns the key of a chunk.
    #[must_use]
    pub fn chunk(&self, name: &ChunkName) -> ObjectKey {
        let ChunkName {
            stream_id,
            base_offset,
            intent,
            r,
            long_suffix,
        } = name;
        let dir = chunk_dir(*stream_id);
        let suffix = if *long_suffix { "chunk" } else { "pyc" };
        self.key(&format!(
            "{dir}{:020}-{intent:020}-{r:016x}.{suffix}",
            base_offset.get()
        ))
    }

    /// Returns the key of a chunk that the Writer's state references.
    #[must_use]
    pub fn chunk_of(&self, stream_id: StreamId, chunk: &stored::ChunkRef) -> ObjectKey {
        self.chunk(&ChunkName::of(stream_id, chunk))
    }

    /// Returns the key of an index page.
    #[must_use]
    pub fn page(&self, name: &PageName) -> ObjectKey {
        let PageName {
            stream_id,
            last_offset,
            intent,
            r,
            long_suffix,
        } = name;
        let dir = chunk_dir(*stream_id);
        let suffix = if *long_suffix { "page" } else { "pyi" };
        self.key(&format!(
            "{dir}{:020}-{intent:020}-{r:016x}.{suffix}",
            last_offset.get()
        ))
    }

    /// Returns the key of an index page that the Writer's state references.
    #[must_use]
    pub fn page_of(&self, stream_id: StreamId, page: &stored::PageRef) -> ObjectKey {
        let last_offset = Offset::new(page.next_offset.saturating_sub(1));
        self.page(&PageName {
            stream_id,
            last_offset,
            intent: page.intent,
            r: page.r,
            long_suffix: page.long_suffix,
        })
    }

    /// Returns the key after which a listing has a stream's chunks and pages from `offset` on.
    #[must_use]
    pub fn before_offset(&self, stream_id: StreamId, offset: Offset) -> ObjectKey {
        self.key(&format!("{}{:020}", chunk_dir(stream_id), offset.get()))
    }

    /// Returns the common prefix of a stream's chunks and index pages.
    #[must_use]
    pub fn chunks_prefix(&self, stream_id: StreamId) -> String {
        format!("{}/{}", self.root, chunk_dir(stream_id))
    }

    /// Returns the common prefix of the chunks of all streams.
    #[must_use]
    pub fn all_chunks_prefix(&self) -> String {
        format!("{}/c/", self.root)
    }

    /// Parses the key of a chunk. Returns `None` for any other key.
    #[must_use]
    pub fn parse_chunk(&self, key: &ObjectKey) -> Option<ChunkName> {
        let (stream_id, base_offset, intent, r) = self.parse_fields(key)?;
        let name = ChunkName {
            stream_id,
            base_offset,
            intent,
            r,
            long_suffix: key.as_str().strip_suffix(".chunk").is_some(),
        };
        // Accept only the canonical form.
        (self.chunk(&name) == *key).then_some(name)
    }

    /// Parses the key of an index page. Returns `None` for any other key.
    #[must_use]
    pub fn parse_page(&self, key: &ObjectKey) -> Option<PageName> {
        let (stream_id, last_offset, intent, r) = self.parse_fields(key)?;
        let name = PageName {
            stream_id,
            last_offset,
            intent,
            r,
            long_suffix: key.as_str().strip_suffix(".page").is_some(),
        };
        (self.page(&name) == *key).then_some(name)
    }

    /// Parses what precedes the suffix in the key of a chunk or a page.
    fn parse_fields(&self, key: &ObjectKey) -> Option<(StreamId, Offset, u64, u64)> {
        let name = key.as_str().strip_prefix(&self.root)?.strip_prefix("/c/")?;
        let (_, name) = name.split_once('/')?;
        let (stream_id, name) = name.split_once('/')?;
        let mut parts = name.split_once('.')?.0.splitn(3, '-');
        Some((
            StreamId::new(stream_id.parse().ok()?)?,
            Offset::new(parts.next()?.parse().ok()?),
            parts.next()?.parse().ok()?,
            u64::from_str_radix(parts.next()?, 16).ok()?,
        ))
    }

    /// Returns the object key of a key object.
    #[must_use]
    pub fn key_object(&self, stream_id: StreamId, r: u64) -> ObjectKey {
        self.key(&format!("k/{:016}-{r:016x}.pyk", stream_id.get()))
    }

    /// Returns the common prefix of a stream's key objects.
    #[must_use]
    pub fn key_objects_prefix(&self, stream_id: StreamId) -> String {
        format!("{}/k/{:016}-", self.root, stream_id.get())
    }

    /// Returns the common prefix of the key objects of all streams.
    #[must_use]
    pub fn all_key_objects_prefix(&self) -> String {
        format!("{}/k/", self.root)
    }

    /// Returns the stream that a key object belongs to, or `None` for any other key.
    #[must_use]
    pub fn parse_key_object(&self, key: &ObjectKey) -> Option<StreamId> {
        self.parse_key_object_name(key)
            .map(|(stream_id, _)| stream_id)
    }

    /// Returns the stream id and the random part `r` of a key object's name, or `None` for any
    /// other key.
    #[must_use]
    pub fn parse_key_object_name(&self, key: &ObjectKey) -> Option<(StreamId, u64)> {
        let name = key.as_str().strip_prefix(&self.root)?.strip_prefix("/k/")?;
        let (stream_id, r) = name.strip_suffix(".pyk")?.split_once('-')?;
        let stream_id = StreamId::new(stream_id.parse().ok()?)?;
        let r = u64::from_str_radix(r, 16).ok()?;
        (self.key_object(stream_id, r) == *key).then_some((stream_id, r))
    }

    /// Returns the key of a snapshot. The arguments are the fields of [`SnapshotName`].
    #[must_use]
    pub fn snapshot(&self, epoch: u64, index: u64, term: u64, r: u64) -> ObjectKey {
        self.key(&format!(
            "s/{epoch:016}-{index:020}-{term:020}-{r:016x}.pys"
        ))
    }

    /// Returns the common prefix of all snapshots.
    #[must_use]
    pub fn snapshots_prefix(&self) -> String {
        format!("{}/s/", self.root)
    }

    /// Parses the key of a snapshot. Returns `None` for any other key.
    #[must_use]
    pub fn parse_snapshot(&self, key: &ObjectKey) -> Option<SnapshotName> {
        let name = key.as_str().strip_prefix(&self.root)?.strip_prefix("/s/")?;
        let mut parts = name.strip_suffix(".pys")?.splitn(4, '-');
        let name = SnapshotName {
            epoch: parts.next()?.parse().ok()?,
            index: parts.next()?.parse().ok()?,
            term: parts.next()?.parse().ok()?,
            r: u64::from_str_radix(parts.next()?, 16).ok()?,
        };
        let SnapshotName {
            epoch,
            index,
            term,
            r,
        } = name;
        (self.snapshot(epoch, index, term, r) == *key).then_some(name)
    }

    /// Returns the key of an archive object.
    #[must_use]
    pub fn archive(&self, name: &ArchiveName) -> ObjectKey {
        let ArchiveName {
            epoch,
            first,
            last,
            term,
            r,
        } = name;
        self.key(&format!(
            "a/{epoch:016}-{first:020}-{last:020}-{term:020}-{r:016x}.pya"
        ))
    }

    /// Returns the common prefix of all archive objects.
    #[must_use]
    pub fn archive_prefix(&self) -> String {
        format!("{}/a/", self.root)
    }

    /// Parses the key of an archive object. Returns `None` for any other key.
    #[must_use]
    pub fn parse_archive(&self, key: &ObjectKey) -> Option<ArchiveName> {
        let name = key.as_str().strip_prefix(&self.root)?.strip_prefix("/a/")?;
        let mut parts = name.strip_suffix(".pya")?.splitn(5, '-');
        let name = ArchiveName {
            epoch: parts.next()?.parse().ok()?,
            first: parts.next()?.parse().ok()?,
            last: parts.next()?.parse().ok()?,
            term: parts.next()?.parse().ok()?,
            r: u64::from_str_radix(parts.next()?, 16).ok()?,
        };
        ((name.first..u64::MAX).contains(&name.last) && self.archive(&name) == *key).then_some(name)
    }

    /// Returns the key of a hand-in receipt, with a [tag](crate::NameKeys::receipt_tags).
    #[must_use]
    pub fn receipt(&self, receipt: &HandInReceipt, tag: u64) -> ObjectKey {
        let HandInReceipt {
            epoch,
            node_id,
            members_index,
            voter_count,
            changed_index,
            record_count,
        } = receipt;
        self.key(&format!(
            "h/{epoch:016}-{node_id}-{members_index}-{voter_count}-{changed_index}-{record_count}-{tag:016x}.pyh"
        ))
    }

    /// Returns the common prefix of all hand-in receipts.
    #[must_use]
    pub fn receipts_prefix(&self) -> String {
        format!("{}/h/", self.root)
    }

    /// Parses the key of a hand-in receipt, and its tag. Returns `None` for any other key.
    #[must_use]
    pub fn parse_receipt(&self, key: &ObjectKey) -> Option<(HandInReceipt, u64)> {
        let name = key.as_str().strip_prefix(&self.root)?.strip_prefix("/h/")?;
        let mut parts = name.strip_suffix(".pyh")?.splitn(7, '-');
        let receipt = HandInReceipt {
            epoch: parts.next()?.parse().ok()?,
            node_id: parts.next()?.parse().ok()?,
            members_index: parts.next()?.parse().ok()?,
            voter_count: parts.next()?.parse().ok()?,
            changed_index: parts.next()?.parse().ok()?,
            record_count: parts.next()?.parse().ok()?,
        };
        let tag = u64::from_str_radix(parts.next()?, 16).ok()?;
        (self.receipt(&receipt, tag) == *key).then_some((receipt, tag))
    }

    /// Returns the common prefix of all objects of the cluster.
    #[must_use]
    pub fn root_prefix(&self) -> String {
        format!("{}/", self.root)
    }

    fn key(&self, rest: &str) -> ObjectKey {
        format!("{}/{rest}", self.root)
            .parse()
            .expect("the prefix was validated")
    }
}

fn chunk_dir(stream_id: StreamId) -> String {
    let hash = Sha256::digest(stream_id.get().to_le_bytes());
    let hh = hash.first().copied().unwrap_or(0);
    format!("c/{hh:02x}/{:016}/", stream_id.get())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names() -> ObjectNames {
        ObjectNames::new("dev/a", ClusterId::new([0xab; 16])).unwrap()
    }

    fn name(base_offset: u64) -> ChunkName {
        ChunkName {
            stream_id: StreamId::new(77).unwrap(),
            base_offset: Offset::new(base_offset),
            intent: 5,
            r: 0x1f,
            long_suffix: true,
        }
    }

    #[test]
    fn names_match_documented_layout() {
        let root = "dev/a/abababababababababababababababab";
        assert_eq!(
            names().owner_file(0).as_str(),
            format!("{root}/o/0000000000000000.json")
        );
        assert_eq!(
            names().chunk(&name(9)).as_str(),
            format!(
                "{root}/c/0d/0000000000000077/00000000000000000009-00000000000000000005-\
                 000000000000001f.chunk"
            )
        );
        assert_eq!(
            names()
                .key_object(StreamId::new(77).unwrap(), 0x1f)
                .as_str(),
            format!("{root}/k/0000000000000077-000000000000001f.pyk")
        );
        let bare = ObjectNames::new("", ClusterId::new([0xab; 16])).unwrap();
        assert_eq!(
            bare.owner_file(0).as_str(),
            "abababababababababababababababab/o/0000000000000000.json"
        );
    }

    #[test]
    fn chunk_keys_sort_by_offset() {
        let offsets = [0, 9, 10, 99, 1 << 20, u64::MAX - 1, u64::MAX];
        let keys: Vec<_> = offsets
            .iter()
            .map(|&base| names().chunk(&name(base)))
            .collect();
        assert!(keys.is_sorted());
        assert!(
            keys.iter()
                .all(|key| key.as_str().starts_with(&names().all_chunks_prefix()))
        );
        assert!(keys.iter().all(|key| {
            key.as_str()
                .starts_with(&names().chunks_prefix(StreamId::new(77).unwrap()))
        }));
    }

    #[test]
    fn only_canonical_chunk_keys_parse() {
        for base in [0, 7, u64::MAX] {
            assert_eq!(
                names().parse_chunk(&names().chunk(&name(base))),
                Some(name(base))
            );
        }
        let good = names().chunk(&name(9)).to_string();
        for bad in [
            good.replace("0d/", "0e/"),
            good.replace(".chunk", ".pyk"),
            good.replace(".chunk", ".chunk.pyc"),
            good.replace(".chunk", ".pyc.chunk"),
            good.replace("00000000000000000009", "9"),
            good.replace("00000000000000000009", "+0000000000000000009"),
            good.replace("001f", "001F"),
            good.replace("dev/a", "dev/b"),
            names().owner_file(0).to_string(),
        ] {
            assert_ne!(bad, good);
            assert_eq!(
                names().parse_chunk(&bad.parse().unwrap_or(names().owner_file(0))),
                None
            );
        }
    }

    #[test]
    fn suffix_tells_chunks_from_pages_in_both_forms() {
        let key = names().chunk(&name(9)).to_string();
        for (suffix, expected) in [
            (".chunk", (Some(true), None)),
            (".pyc", (Some(false), None)),
            (".page", (None, Some(true))),
            (".pyi", (None, Some(false))),
        ] {
            let key = key.replace(".chunk", suffix).parse().unwrap();
            for names in [names(), names().at_level(LONG_SUFFIX_LEVEL)] {
                let chunk = names.parse_chunk(&key).map(|it| it.long_suffix);
                let page = names.parse_page(&key).map(|it| it.long_suffix);
                assert_eq!((chunk, page), expected, "{key}");
            }
        }
    }

    #[test]
    fn only_canonical_key_object_keys_parse() {
        let stream_id = StreamId::new(77).unwrap();
        let key = names().key_object(stream_id, 0x1f);
        assert_eq!(names().parse_key_object_name(&key), Some((stream_id, 0x1f)));
        assert_eq!(names().parse_key_object(&key), Some(stream_id));
        assert!(key.as_str().starts_with(&names().all_key_objects_prefix()));
        assert!(key.as_str().starts_with(&names().root_prefix()));
        let good = key.to_string();
        for bad in [
            good.replace("/k/", "/c/"),
            good.replace(".pyk", ".pyc"),
            good.replace("0000000000000077", "77"),
            good.replace("0000000000000077", "0000000000000000"),
            good.replace("001f", "001F"),
            good.replace("dev/a", "dev/b"),
        ] {
            assert_ne!(bad, good);
            assert_eq!(
                names().parse_key_object(&bad.parse().unwrap()),
                None,
                "{bad}"
            );
        }
    }

    #[test]
    fn only_canonical_snapshot_keys_parse() {
        let key = names().snapshot(1, 500, 2, 0x1f);
        let name = SnapshotName {
            epoch: 1,
            index: 500,
            term: 2,
            r: 0x1f,
        };
        assert_eq!(names().parse_snapshot(&key), Some(name));
        assert!(key.as_str().starts_with(&names().snapshots_prefix()));
        let good = key.to_string();
        let id = "0000000000000001-00000000000000000500-00000000000000000002";
        assert_eq!(
            good,
            format!("dev/a/abababababababababababababababab/s/{id}-000000000000001f.pys")
        );
        for bad in [
            good.replace("/s/", "/k/"),
            good.replace(".pys", ".pyk"),
            good.replace("0000000000000001-", ""),
            good.replace("0000000000000001-", "1-"),
            good.replace("500", "x00"),
            good.replace("001f", "01f"),
            good.replace("dev/a", "dev/b"),
        ] {
            assert_ne!(bad, good);
            assert_eq!(names().parse_snapshot(&bad.parse().unwrap()), None, "{bad}");
        }
    }

    #[test]
    fn newest_snapshot_sorts_last() {
        let ids = [
            (1, 9, 7),
            (1, 10, 7),
            (2, 3, 1),
            (10, 1, 1),
            (10, u64::MAX, 1),
            (9_999_999_999_999, 1, 1),
            (1 << 52, 1, 1),
        ];
        let keys = ids.map(|(epoch, index, term)| names().snapshot(epoch, index, term, 5));
        assert!(keys.is_sorted());
        assert!(
            keys.iter()
                .map(|key| names().parse_snapshot(key).unwrap())
                .is_sorted()
        );
    }

    #[test]
    fn invalid_prefix_is_rejected() {
        let long = "a/".repeat(PREFIX_BYTES_MAX / 2);
        for prefix in ["/a", "a/", "../a", "a b", &format!("{long}b")] {
            assert!(
                ObjectNames::new(prefix, ClusterId::new([1; 16])).is_err(),
                "{prefix}"
            );
        }
        assert!(ObjectNames::new(&long[..PREFIX_BYTES_MAX - 1], ClusterId::new([1; 16])).is_ok());
    }
}
