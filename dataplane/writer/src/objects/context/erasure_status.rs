//! [`ErasureStatus`] is what the erasure of a stream does or waits for.

use std::fmt;

use pyramid_storage::ObjectKey;

/// The status of one stream's erasure. Tenants see its text, so it includes no error of the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ErasureStatus {
    Unknown,
    Queued,
    Scanning,
    OnHold,
    RecoveryWindow,
    /// The files of the member with this node id may still have the records.
    Replica(u64),
    Deleting,
    Drained,
    LogFull,
    StoreFailing,
    Failing,
    Abandoned,
    /// The chunk or page that starts at this offset cannot be read.
    Lost(u64),
    /// The object may have erased records, but may also be the last copy of others.
    Spared(ObjectKey),
    /// The store refuses to return or to delete the object.
    Refused(ObjectKey),
}

impl fmt::Display for ErasureStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => f.write_str("waiting for the leader to check the erasure"),
            Self::Queued => f.write_str("waiting for more requests that can share the next pass"),
            Self::Scanning => f.write_str("scanning the chunks, and rewriting the affected ones"),
            Self::OnHold => f.write_str("waiting for the end of the hold after a recovery"),
            Self::RecoveryWindow => f.write_str(
                "waiting for older copies to leave the recovery window, and for their URLs to expire",
            ),
            Self::Replica(node_id) => write!(
                f,
                "waiting for replica {node_id} to delete its old log; if it is down, start it or \
                 remove it from the Writer"
            ),
            Self::Deleting => f.write_str("finding and deleting the remaining copies"),
            Self::Drained => f.write_str(
                "the Writer is drained; finish the move, or run `pyramid drain --undo`",
            ),
            Self::LogFull => f.write_str("the write-ahead log is full; see the Writer's log"),
            Self::StoreFailing => {
                f.write_str("requests to the object store fail or hang; see the Writer's log")
            }
            Self::Failing => f.write_str("the last step failed; see the Writer's log"),
            Self::Abandoned => f.write_str(
                "an abandoned history is kept; find its epoch with `pyramid verify`, salvage what \
                 you need, and run `pyramid discard EPOCH`",
            ),
            Self::Lost(offset) => write!(
                f,
                "the chunk or index page at offset {offset} is lost; restore it, or run `pyramid \
                 stream accept-loss`"
            ),
            Self::Spared(key) => write!(
                f,
                "the chunk {} may have erased records, but it is damaged or its replacement is \
                 lost; restore the intact object, or move this one away, since it may be the only \
                 copy of its other records",
                file_name(key)
            ),
            Self::Refused(key) => write!(
                f,
                "the object store refuses to return or delete the chunk {}; check its locks and \
                 the Writer's permissions",
                file_name(key)
            ),
        }
    }
}

/// Returns the last segment of a key. That of a chunk is unique, and has a bounded length.
fn file_name(key: &ObjectKey) -> &str {
    key.as_str().rsplit('/').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::{Offset, StreamId};
    use pyramid_storage::object_names::ChunkName;
    use pyramid_storage::{ClusterId, ObjectNames};

    use super::ErasureStatus::{Abandoned, Lost, Refused, Replica, Spared};

    #[test]
    fn longest_messages_fit_and_omit_the_prefix() {
        let names = ObjectNames::new("private", ClusterId::new([1; ClusterId::LEN])).unwrap();
        let key = names.chunk(&ChunkName {
            stream_id: StreamId::new(1).unwrap(),
            base_offset: Offset::START,
            intent: u64::MAX,
            r: u64::MAX,
            long_suffix: true,
        });
        for status in [
            Abandoned,
            Lost(u64::MAX),
            Replica(u64::MAX),
            Spared(key.clone()),
            Refused(key),
        ] {
            let text = status.to_string();
            assert!(text.len() <= 256 && !text.contains("private"), "{text}");
        }
    }
}
