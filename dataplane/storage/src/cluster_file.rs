//! `cluster.json` records which history a bucket holds and which Writer may modify it.
//!
//! ```json
//! {"cluster_id": "<32 hex digits>", "epoch": 1, "incarnation": "<32 hex digits>",
//!  "holder": {"place": "<64 hex digits>", "running": true, "term": 7},
//!  "challenger": "<32 hex digits>", "format": 1}
//! ```
//!
//! It is replaced only by conditional writes, and it is the only unencrypted object because it
//! holds no secret. A Writer stops when it reads an incarnation other than its own. `challenger` is
//! present only while another Writer is checking whether the holder is still running.
//!
//! Every later format must keep `cluster_id` and `format`, by which an older Writer recognizes it.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    cluster_id::{ClusterId, decode_hex},
    object_names::ObjectNames,
    object_store::{self, Condition, ObjectStore, Version},
};

/// The format that this build writes and reads.
const FORMAT: u32 = 1;

/// The maximum size of the file in bytes.
pub(crate) const BYTES_MAX: u64 = 4096;

/// The content of `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterFile {
    pub cluster_id: ClusterId,
    /// The current epoch.
    pub epoch: u32,
    /// An id that is generated each time a Writer starts or gets a new leader: a rising generation
    /// (8 bytes, big endian), and 8 random bytes.
    pub incarnation: [u8; 16],
    pub holder: ClusterHolder,
    /// The random id of a pending challenge. A running holder removes it.
    pub challenger: Option<[u8; 16]>,
}

/// The Writer that may modify the cluster's objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterHolder {
    /// A hash that identifies the Writer's data directory and machine until the next reboot.
    pub place: [u8; 32],
    /// Whether the holder is running. A graceful shutdown clears the flag, but a crash leaves it
    /// set.
    pub running: bool,
    /// The Raft term of the leader that holds the objects, or `None` after a recovery.
    pub term: Option<u64>,
}

/// An error from reading or writing the cluster file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The request to the object store failed. The source error determines whether to retry.
    #[error("access the cluster file")]
    Store(#[source] object_store::Error),
    /// The file belongs to another cluster or is damaged. The caller must not use the objects.
    #[error(
        "{key} is not a format {FORMAT} cluster file for this cluster; restore it if it is \
         damaged, or change --store-prefix if another program wrote it"
    )]
    InvalidFile { key: String },
    /// The file is well-formed and belongs to this cluster, but has a higher format or an unknown
    /// member. The caller must stop.
    #[error("{key} was written by a newer version; use that version")]
    Unsupported {
        key: String,
        /// What was read. A bit flipped in transit can cause this error, but not twice with the same
        /// content.
        content: Bytes,
    },
}

#[derive(Serialize, Deserialize)]
struct ClusterFileJson {
    cluster_id: String,
    epoch: u32,
    incarnation: String,
    holder: JsonHolder,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    challenger: Option<String>,
    format: u32,
    #[serde(flatten)]
    unknown: BTreeMap<String, Value>,
}

#[derive(Serialize, Deserialize)]
struct JsonHolder {
    place: String,
    running: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    term: Option<u64>,
    #[serde(flatten)]
    unknown: BTreeMap<String, Value>,
}

/// The members that every format has.
#[derive(Deserialize)]
struct JsonHeader {
    cluster_id: String,
    format: u32,
}

/// Writes the file of a new cluster.
///
/// # Errors
///
/// Returns [`object_store::Error::ConditionFailed`] if the file exists. The caller should read it,
/// because it may come from an earlier attempt whose response was lost.
pub async fn create(
    store: &dyn ObjectStore,
    names: &ObjectNames,
    file: &ClusterFile,
) -> Result<Version, Error> {
    put(store, names, file, Condition::Absent).await
}

/// Replaces the file if it still has the version `read`.
///
/// # Errors
///
/// Returns [`object_store::Error::ConditionFailed`] if another process has replaced it.
pub async fn replace(
    store: &dyn ObjectStore,
    names: &ObjectNames,
    file: &ClusterFile,
    read: &Version,
) -> Result<Version, Error> {
    put(store, names, file, Condition::Unchanged(read.clone())).await
}

async fn put(
    store: &dyn ObjectStore,
    names: &ObjectNames,
    file: &ClusterFile,
    condition: Condition,
) -> Result<Version, Error> {
    let bytes = Bytes::from(file.encode());
    store
        .put(&names.cluster_file(), bytes, condition)
        .await
        .map_err(Error::Store)
}

/// Reads the file and its version.
///
/// # Errors
///
/// Returns [`object_store::Error::NotFound`] if it does not exist, [`Error::Unsupported`] if a newer
/// version wrote it, and [`Error::InvalidFile`] if it is damaged or has another cluster id.
pub async fn read(
    store: &dyn ObjectStore,
    names: &ObjectNames,
) -> Result<(ClusterFile, Version), Error> {
    let key = names.cluster_file();
    let object = store.get(&key, 0..BYTES_MAX).await.map_err(Error::Store)?;
    let file =
        ClusterFile::decode(&object.bytes).filter(|file| file.cluster_id == names.cluster_id());
    if file.is_none() && is_from_newer_version(&object.bytes, names.cluster_id()) {
        return Err(Error::Unsupported {
            key: key.to_string(),
            content: object.bytes,
        });
    }
    file.zip(object.version).ok_or_else(|| Error::InvalidFile {
        key: key.to_string(),
    })
}

/// Returns whether `bytes` is a file of this cluster that has a higher format, or that is valid
/// except for unknown members.
fn is_from_newer_version(bytes: &[u8], cluster_id: ClusterId) -> bool {
    let Ok(header) = serde_json::from_slice::<JsonHeader>(bytes) else {
        return false;
    };
    let has_unknown = ClusterFile::decode_known(bytes).is_some_and(|(_, has_unknown)| has_unknown);
    header.cluster_id == cluster_id.to_string() && (header.format > FORMAT || has_unknown)
}

impl ClusterFile {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let Self {
            cluster_id,
            epoch,
            incarnation,
            holder,
            challenger,
        } = self;
        let ClusterHolder {
            place,
            running,
            term,
        } = *holder;
        let json = ClusterFileJson {
            cluster_id: cluster_id.to_string(),
            epoch: *epoch,
            incarnation: hex::encode(incarnation),
            holder: JsonHolder {
                place: hex::encode(place),
                running,
                term,
                unknown: BTreeMap::new(),
            },
            challenger: challenger.map(hex::encode),
            format: FORMAT,
            unknown: BTreeMap::new(),
        };
        serde_json::to_vec(&json).expect("strings and numbers always serialize")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (file, has_unknown) = Self::decode_known(bytes)?;
        (!has_unknown).then_some(file)
    }

    /// Decodes the members that this build knows, and returns whether there are others.
    fn decode_known(bytes: &[u8]) -> Option<(Self, bool)> {
        let ClusterFileJson {
            cluster_id,
            epoch,
            incarnation,
            holder,
            challenger,
            format,
            unknown,
        } = serde_json::from_slice(bytes).ok()?;
        if format != FORMAT {
            return None;
        }
        let cluster_id = cluster_id.parse().ok()?;
        let incarnation = decode_hex(&incarnation)?;
        let has_unknown = !unknown.is_empty() || !holder.unknown.is_empty();
        let JsonHolder {
            place,
            running,
            term,
            ..
        } = holder;
        let holder = ClusterHolder {
            place: decode_hex(&place)?,
            running,
            term,
        };
        let challenger = match challenger {
            Some(id) => Some(decode_hex(&id)?),
            None => None,
        };
        Some((
            Self {
                cluster_id,
                epoch,
                incarnation,
                holder,
                challenger,
            },
            has_unknown,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object_store::MemoryStore;

    fn names() -> ObjectNames {
        ObjectNames::new("test", ClusterId::new([0xc1; 16])).unwrap()
    }

    fn file(epoch: u32) -> ClusterFile {
        ClusterFile {
            cluster_id: names().cluster_id(),
            epoch,
            incarnation: [0xab; 16],
            holder: ClusterHolder {
                place: [0xcd; 32],
                running: true,
                term: None,
            },
            challenger: None,
        }
    }

    fn store_error(error: Error) -> object_store::Error {
        match error {
            Error::Store(error) => error,
            Error::InvalidFile { key } | Error::Unsupported { key, .. } => {
                panic!("unexpected format of {key}")
            }
        }
    }

    #[tokio::test]
    async fn create_and_replace_are_conditional() {
        let store = MemoryStore::new();
        let names = names();
        let key = names.cluster_file().to_string();
        let not_found = store_error(read(&store, &names).await.unwrap_err());
        assert_eq!(
            not_found,
            object_store::Error::NotFound { key: key.clone() }
        );

        let failed = object_store::Error::ConditionFailed { key };
        let first = create(&store, &names, &file(1)).await.unwrap();
        assert_eq!(
            store_error(create(&store, &names, &file(9)).await.unwrap_err()),
            failed
        );
        assert_eq!(read(&store, &names).await, Ok((file(1), first.clone())));

        let second = replace(&store, &names, &file(2), &first).await.unwrap();
        assert_eq!(
            store_error(replace(&store, &names, &file(3), &first).await.unwrap_err()),
            failed
        );
        assert_eq!(read(&store, &names).await, Ok((file(2), second)));
    }

    #[tokio::test]
    async fn json_matches_documented_format() {
        let store = MemoryStore::new();
        let names = names();
        let version = create(&store, &names, &file(7)).await.unwrap();
        let prefix = "{\"cluster_id\":\"c1c1c1c1c1c1c1c1c1c1c1c1c1c1c1c1\",\"epoch\":7,\
                     \"incarnation\":\"abababababababababababababababab\",";
        let place = "cd".repeat(32);
        let text = async || {
            store
                .get(&names.cluster_file(), 0..4096)
                .await
                .unwrap()
                .bytes
        };
        let holder = format!("\"holder\":{{\"place\":\"{place}\",\"running\":true}},");
        assert_eq!(text().await, format!("{prefix}{holder}\"format\":1}}"));

        let challenged = ClusterFile {
            challenger: Some([0xef; 16]),
            ..file(7)
        };
        replace(&store, &names, &challenged, &version)
            .await
            .unwrap();
        let challenger = format!("\"challenger\":\"{}\",", "ef".repeat(16));
        assert_eq!(
            text().await,
            format!("{prefix}{holder}{challenger}\"format\":1}}")
        );
        let (found, version) = read(&store, &names).await.unwrap();
        assert_eq!(found, challenged);

        let mut replicated = file(7);
        replicated.holder.term = Some(3);
        replace(&store, &names, &replicated, &version)
            .await
            .unwrap();
        let holder = holder.replace("true", "true,\"term\":3");
        assert_eq!(text().await, format!("{prefix}{holder}\"format\":1}}"));
        assert_eq!(read(&store, &names).await.unwrap().0, replicated);
    }

    #[tokio::test]
    async fn invalid_file_is_distinguished_from_a_newer_one() {
        let store = MemoryStore::new();
        create(&store, &names(), &file(7)).await.unwrap();
        let good = store.objects()[0].1.clone();
        let good = std::str::from_utf8(&good).unwrap();
        let higher_format = good.replace("\"format\":1", "\"format\":2");
        for newer in [
            higher_format.clone(),
            higher_format.replace("\"epoch\":7", "\"epochs\":[7]"),
            good.replace("\"epoch\":7", "\"epoch\":7,\"more\":1"),
            good.replace("\"running\"", "\"more\":1,\"running\""),
        ] {
            let key = names().cluster_file().to_string();
            let content = Bytes::from(newer);
            store.tamper(&names().cluster_file(), content.clone());
            assert_eq!(
                read(&store, &names()).await,
                Err(Error::Unsupported { key, content })
            );
        }
        for bad in [
            "",
            "{}",
            "[]",
            &good.replace("\"format\":1", "\"format\":0"),
            &higher_format.replace("c1c1", "c2c2"),
            higher_format.trim_end_matches('}'),
            &good.replace("c1c1", "c2c2"),
            &good.replace("abab", "ABAB"),
            &good.replace("cdcd", "CDCD"),
            &good.replace("\"format\"", "\"challenger\":\"ef\",\"format\""),
            &good.replace("\"epoch\":7", "\"epoch\":-7"),
            &good.replace("\"epoch\"", "\"dpoch\""),
            &format!("{good}{good}"),
        ] {
            store.tamper(
                &names().cluster_file(),
                Bytes::copy_from_slice(bad.as_bytes()),
            );
            let key = names().cluster_file().to_string();
            assert_eq!(
                read(&store, &names()).await,
                Err(Error::InvalidFile { key }),
                "{bad}"
            );
        }
    }
}
