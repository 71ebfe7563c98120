//! The owner file of an epoch records which Writer may modify the objects, and which epochs that
//! Writer has succeeded.
//!
//! ```json
//! {"cluster_id": "<32 hex digits>", "epoch": 1402981736455, "predecessors": [0],
//!  "tags": ["<16 hex digits>"], "incarnation": "<32 hex digits>",
//!  "holder": {"place": "<64 hex digits>", "running": true, "term": 7},
//!  "challenger": "<32 hex digits>",
//!  "successor": {"epoch": 2918273645500, "continues": true}, "format": 1}
//! ```
//!
//! Each epoch has its own file, so the replicated uploads of an old Writer cannot overwrite that of
//! a new one. A file is replaced only by conditional writes, and is unencrypted because it holds no
//! secret. A Writer stops when it reads an incarnation other than its own. `challenger` is present
//! only while another Writer is checking whether the holder is still running, and `successor` only
//! once the epoch has ended.
//!
//! The tags authenticate the epoch and its predecessors, so a planted file starts no history. The rest
//! is a lock, which a replica must be able to read whatever keys it has.
//!
//! Every later format must keep `cluster_id`, `predecessors`, `tags` and `format`, by which an older
//! Writer recognizes that it was succeeded.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    cluster_id::{ClusterId, decode_hex},
    name_keys::NameKeys,
    object_names::ObjectNames,
    object_store::{self, Condition, ObjectStore, Version},
};

/// The format that this build writes and reads.
const FORMAT: u32 = 1;

/// The maximum size of a file in bytes. Each predecessor takes up to 17, and the epoch numbers end
/// after about 9,000 of them. Each KEK of the epoch takes 19.
pub(crate) const BYTES_MAX: u64 = 256 << 10;

/// The content of the owner file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnerFile {
    pub cluster_id: ClusterId,
    pub epoch: u64,
    /// All epochs that this one has succeeded, directly or not. Besides the ancestors of its log, these
    /// are interrupted recoveries, and epochs that a recovery has left out.
    pub predecessors: BTreeSet<u64>,
    /// The tag of `epoch` and `predecessors` under each KEK that the epoch has used, oldest first.
    pub tags: Vec<String>,
    /// An id that is generated each time a Writer starts or gets a new leader: a rising generation
    /// (8 bytes, big endian), and 8 random bytes.
    pub incarnation: [u8; 16],
    pub holder: Holder,
    /// The random id of a pending challenge. A running holder removes it.
    pub challenger: Option<[u8; 16]>,
    /// Replication may restore a file without it, so `None` does not prove that the epoch continues.
    pub successor: Option<Successor>,
}

/// The epoch that has taken the objects over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Successor {
    pub epoch: u64,
    /// Whether it continues this history. If not, the administrator has chosen another one.
    pub continues: bool,
}

/// The Writer that may modify the cluster's objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holder {
    /// A hash that identifies the Writer's data directory and machine until the next reboot.
    pub place: [u8; 32],
    /// Whether the holder is running. A graceful shutdown clears the flag, but a crash leaves it
    /// set.
    pub running: bool,
    /// The Raft term of the leader that holds the objects, or `None` after a recovery.
    pub term: Option<u64>,
}

/// An error from reading or writing the owner file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The request to the object store failed. The source error determines whether to retry.
    #[error("access the owner file")]
    Store(#[source] object_store::Error),
    /// The file belongs to another cluster or is damaged. The caller must not use the objects.
    #[error(
        "{key} is not a format {FORMAT} owner file for this cluster; restore it if it is \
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
struct OwnerFileJson {
    cluster_id: String,
    epoch: u64,
    predecessors: BTreeSet<u64>,
    tags: Vec<String>,
    incarnation: String,
    holder: JsonHolder,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    challenger: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    successor: Option<JsonSuccessor>,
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

#[derive(Serialize, Deserialize)]
struct JsonSuccessor {
    epoch: u64,
    continues: bool,
    #[serde(flatten)]
    unknown: BTreeMap<String, Value>,
}

/// The members that every format has.
#[derive(Deserialize)]
struct JsonHeader {
    cluster_id: String,
    #[serde(default)]
    predecessors: BTreeSet<u64>,
    #[serde(default)]
    tags: Vec<String>,
    format: u32,
}

/// Writes the file of a new epoch.
///
/// # Errors
///
/// Returns [`object_store::Error::ConditionFailed`] if the file exists. The caller should read it,
/// because it may come from an earlier attempt whose response was lost.
pub async fn create(
    store: &dyn ObjectStore,
    names: &ObjectNames,
    file: &OwnerFile,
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
    file: &OwnerFile,
    read: &Version,
) -> Result<Version, Error> {
    put(store, names, file, Condition::Unchanged(read.clone())).await
}

async fn put(
    store: &dyn ObjectStore,
    names: &ObjectNames,
    file: &OwnerFile,
    condition: Condition,
) -> Result<Version, Error> {
    let bytes = Bytes::from(file.encode());
    store
        .put(&names.owner_file(file.epoch), bytes, condition)
        .await
        .map_err(Error::Store)
}

/// Lists the epochs that have a file, in ascending order.
///
/// # Errors
///
/// Fails if a request does.
pub async fn list(
    store: &dyn ObjectStore,
    names: &ObjectNames,
) -> Result<Vec<u64>, object_store::Error> {
    let prefix = names.owner_files_prefix();
    let mut epochs = Vec::new();
    let mut after = None;
    loop {
        let mut page = store.list(&prefix, after.as_ref()).await?;
        let keys = page.objects.iter().map(|object| &object.key);
        epochs.extend(keys.filter_map(|key| names.parse_owner_file(key)));
        after = page.objects.pop().map(|object| object.key);
        if !page.more || after.is_none() {
            return Ok(epochs);
        }
    }
}

/// Reads the file of `epoch` and its version.
///
/// # Errors
///
/// Returns [`object_store::Error::NotFound`] if it does not exist, [`Error::Unsupported`] if a newer
/// version wrote it, and [`Error::InvalidFile`] if it is damaged or has another cluster id or epoch.
pub async fn read(
    store: &dyn ObjectStore,
    names: &ObjectNames,
    epoch: u64,
) -> Result<(OwnerFile, Version), Error> {
    let key = names.owner_file(epoch);
    let object = store.get(&key, 0..BYTES_MAX).await.map_err(Error::Store)?;
    let file = OwnerFile::decode(&object.bytes)
        .filter(|file| file.cluster_id == names.cluster_id() && file.epoch == epoch);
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

/// Returns the predecessors in the `content` of an [`Error::Unsupported`], if they are authentic.
#[must_use]
pub fn predecessors_in(content: &[u8], epoch: u64, keys: &NameKeys) -> Option<BTreeSet<u64>> {
    let header = serde_json::from_slice::<JsonHeader>(content).ok()?;
    let valid = valid_tags(keys, epoch, &header.predecessors);
    let is_authentic = header.tags.iter().any(|tag| valid.contains(tag));
    is_authentic.then_some(header.predecessors)
}

/// Returns the tag under each key, newest first.
fn valid_tags(keys: &NameKeys, epoch: u64, predecessors: &BTreeSet<u64>) -> Vec<String> {
    let line = predecessors.iter().copied().chain([epoch]).collect();
    keys.tags(b'o', line)
        .map(|tag| format!("{tag:016x}"))
        .collect()
}

/// Returns whether `bytes` is a file of this cluster that has a higher format, or that is valid
/// except for unknown members.
fn is_from_newer_version(bytes: &[u8], cluster_id: ClusterId) -> bool {
    let Ok(header) = serde_json::from_slice::<JsonHeader>(bytes) else {
        return false;
    };
    let has_unknown = OwnerFile::decode_known(bytes).is_some_and(|(_, has_unknown)| has_unknown);
    header.cluster_id == cluster_id.to_string() && (header.format > FORMAT || has_unknown)
}

impl OwnerFile {
    /// Adds the missing tags, and moves that of the newest key to the end. Earlier tags stay, because
    /// a predecessor may have only an old key.
    pub fn sign(&mut self, keys: &NameKeys) {
        let valid = valid_tags(keys, self.epoch, &self.predecessors);
        self.tags.retain(|tag| !valid.contains(tag));
        self.tags.extend(valid.into_iter().rev());
    }

    /// Returns whether one of the keys has signed the epoch and its predecessors.
    #[must_use]
    pub fn is_authentic(&self, keys: &NameKeys) -> bool {
        let valid = valid_tags(keys, self.epoch, &self.predecessors);
        self.tags.iter().any(|tag| valid.contains(tag))
    }

    /// Returns whether the key that the holder has used last is among `keys`.
    #[must_use]
    pub fn is_last_key_in(&self, keys: &NameKeys) -> bool {
        let valid = valid_tags(keys, self.epoch, &self.predecessors);
        self.tags.last().is_some_and(|tag| valid.contains(tag))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let Self {
            cluster_id,
            epoch,
            predecessors,
            tags,
            incarnation,
            holder,
            challenger,
            successor,
        } = self;
        let Holder {
            place,
            running,
            term,
        } = *holder;
        let json = OwnerFileJson {
            cluster_id: cluster_id.to_string(),
            epoch: *epoch,
            predecessors: predecessors.clone(),
            tags: tags.clone(),
            incarnation: hex::encode(incarnation),
            holder: JsonHolder {
                place: hex::encode(place),
                running,
                term,
                unknown: BTreeMap::new(),
            },
            challenger: challenger.map(hex::encode),
            successor: successor.map(|it| JsonSuccessor {
                epoch: it.epoch,
                continues: it.continues,
                unknown: BTreeMap::new(),
            }),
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
        let OwnerFileJson {
            cluster_id,
            epoch,
            predecessors,
            tags,
            incarnation,
            holder,
            challenger,
            successor,
            format,
            unknown,
        } = serde_json::from_slice(bytes).ok()?;
        let is_ordered = predecessors.last().is_none_or(|last| *last < epoch)
            && successor.as_ref().is_none_or(|it| it.epoch > epoch);
        if format != FORMAT || !is_ordered {
            return None;
        }
        let cluster_id = cluster_id.parse().ok()?;
        let incarnation = decode_hex(&incarnation)?;
        let has_unknown = !unknown.is_empty()
            || !holder.unknown.is_empty()
            || successor.as_ref().is_some_and(|it| !it.unknown.is_empty());
        let successor = successor.map(|it| Successor {
            epoch: it.epoch,
            continues: it.continues,
        });
        let JsonHolder {
            place,
            running,
            term,
            ..
        } = holder;
        let holder = Holder {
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
                predecessors,
                tags,
                incarnation,
                holder,
                challenger,
                successor,
            },
            has_unknown,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::Keks;
    use crate::object_store::MemoryStore;

    fn names() -> ObjectNames {
        ObjectNames::new("test", ClusterId::new([0xc1; 16])).unwrap()
    }

    fn file(epoch: u64) -> OwnerFile {
        OwnerFile {
            cluster_id: names().cluster_id(),
            epoch,
            predecessors: BTreeSet::from([0, 3]),
            tags: Vec::new(),
            incarnation: [0xab; 16],
            holder: Holder {
                place: [0xcd; 32],
                running: true,
                term: None,
            },
            challenger: None,
            successor: None,
        }
    }

    fn keys(id: &str) -> NameKeys {
        let keks = Keks::parse(&format!("{id} = {}", id.repeat(64))).unwrap();
        NameKeys::new(&keks, names().cluster_id())
    }

    #[test]
    fn tags_cover_the_descent_and_outlast_a_rotation() {
        let mut signed = file(7);
        for id in ["1", "2", "2"] {
            signed.sign(&keys(id));
        }
        assert_eq!(signed.tags.len(), 2);
        let found = ["1", "2", "3"]
            .map(keys)
            .map(|it| (signed.is_authentic(&it), signed.is_last_key_in(&it)));
        assert_eq!(found, [(true, false), (true, true), (false, false)]);
        signed.predecessors.insert(5);
        assert!(!signed.is_authentic(&keys("2")));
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
        let key = names.owner_file(7).to_string();
        let not_found = store_error(read(&store, &names, 7).await.unwrap_err());
        assert_eq!(
            not_found,
            object_store::Error::NotFound { key: key.clone() }
        );

        let file = |byte| OwnerFile {
            incarnation: [byte; 16],
            ..file(7)
        };
        let failed = object_store::Error::ConditionFailed { key };
        let first = create(&store, &names, &file(1)).await.unwrap();
        assert_eq!(
            store_error(create(&store, &names, &file(9)).await.unwrap_err()),
            failed
        );
        assert_eq!(read(&store, &names, 7).await, Ok((file(1), first.clone())));

        let second = replace(&store, &names, &file(2), &first).await.unwrap();
        assert_eq!(
            store_error(replace(&store, &names, &file(3), &first).await.unwrap_err()),
            failed
        );
        assert_eq!(read(&store, &names, 7).await, Ok((file(2), second)));
    }

    #[tokio::test]
    async fn json_matches_documented_format() {
        let store = MemoryStore::new();
        let names = names();
        let version = create(&store, &names, &file(7)).await.unwrap();
        let prefix = "{\"cluster_id\":\"c1c1c1c1c1c1c1c1c1c1c1c1c1c1c1c1\",\"epoch\":7,\
                     \"predecessors\":[0,3],\"tags\":[],\
                     \"incarnation\":\"abababababababababababababababab\",";
        let place = "cd".repeat(32);
        let text = async || {
            store
                .get(&names.owner_file(7), 0..4096)
                .await
                .unwrap()
                .bytes
        };
        let holder = format!("\"holder\":{{\"place\":\"{place}\",\"running\":true}},");
        assert_eq!(text().await, format!("{prefix}{holder}\"format\":1}}"));

        let challenged = OwnerFile {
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
        let (found, version) = read(&store, &names, 7).await.unwrap();
        assert_eq!(found, challenged);

        let mut replicated = file(7);
        replicated.holder.term = Some(3);
        replace(&store, &names, &replicated, &version)
            .await
            .unwrap();
        let holder = holder.replace("true", "true,\"term\":3");
        assert_eq!(text().await, format!("{prefix}{holder}\"format\":1}}"));
        assert_eq!(read(&store, &names, 7).await.unwrap().0, replicated);

        replicated.successor = Some(Successor {
            epoch: 9,
            continues: true,
        });
        let successor = "\"successor\":{\"epoch\":9,\"continues\":true},";
        let ended = format!("{prefix}{holder}{successor}\"format\":1}}");
        assert_eq!(replicated.encode(), ended.as_bytes());
        assert_eq!(OwnerFile::decode(ended.as_bytes()), Some(replicated));
    }

    #[tokio::test]
    async fn file_of_the_last_epoch_can_be_read() {
        let store = MemoryStore::new();
        let next = |epoch: &u64| pyramid_protocol::epoch::successor(*epoch, u64::MAX);
        let mut predecessors: BTreeSet<_> = std::iter::successors(Some(0), next).collect();
        let epoch = predecessors.pop_last().unwrap();
        let last = OwnerFile {
            predecessors,
            ..file(epoch)
        };
        let version = create(&store, &names(), &last).await.unwrap();
        assert_eq!(read(&store, &names(), epoch).await, Ok((last, version)));
    }

    #[tokio::test]
    async fn listing_has_all_epochs_and_nothing_else() {
        let store = MemoryStore::new();
        let epochs = Vec::from_iter(0..1001);
        for epoch in &epochs {
            store.tamper(&names().owner_file(*epoch), Bytes::new());
        }
        let other = format!("{}7.json", names().owner_files_prefix());
        store.tamper(&other.parse().unwrap(), Bytes::new());
        assert_eq!(list(&store, &names()).await, Ok(epochs));
    }

    #[tokio::test]
    async fn invalid_file_is_distinguished_from_a_newer_one() {
        let store = MemoryStore::new();
        let mut signed = file(7);
        signed.sign(&keys("1"));
        create(&store, &names(), &signed).await.unwrap();
        let good = store.objects()[0].1.clone();
        let good = std::str::from_utf8(&good).unwrap();
        let higher_format = good.replace("\"format\":1", "\"format\":2");
        for newer in [
            higher_format.clone(),
            higher_format.replace("\"epoch\":7", "\"epochs\":[7]"),
            good.replace("\"epoch\":7", "\"epoch\":7,\"more\":1"),
            good.replace("\"running\"", "\"more\":1,\"running\""),
        ] {
            let key = names().owner_file(7).to_string();
            let content = Bytes::from(newer);
            let found = [7, 8].map(|epoch| predecessors_in(&content, epoch, &keys("1")));
            assert_eq!(found, [Some(file(7).predecessors), None]);
            store.tamper(&names().owner_file(7), content.clone());
            assert_eq!(
                read(&store, &names(), 7).await,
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
            &good.replace("\"epoch\":7", "\"epoch\":8"),
            &good.replace("[0,3]", "[0,7]"),
            &good.replace(
                "\"format\"",
                "\"successor\":{\"epoch\":7,\"continues\":true},\"format\"",
            ),
            &format!("{good}{good}"),
        ] {
            store.tamper(
                &names().owner_file(7),
                Bytes::copy_from_slice(bad.as_bytes()),
            );
            let key = names().owner_file(7).to_string();
            assert_eq!(
                read(&store, &names(), 7).await,
                Err(Error::InvalidFile { key }),
                "{bad}"
            );
        }
    }
}
