//! The object store interface, with implementations for S3, Google Cloud Storage, Azure Blob
//! Storage, a local directory and memory.
//!
//! Objects are written once and read many times. Only the owner file and damaged key objects are
//! ever replaced, always by a conditional write. This module treats object content as opaque.

mod api;
#[cfg(any(feature = "gcs", feature = "azure"))]
mod cloud;
#[cfg(feature = "testing")]
pub mod contract;
mod directory;
mod layer;
#[cfg(feature = "testing")]
mod memory;
mod response;
mod retrying;
#[cfg(feature = "s3")]
mod s3;
mod settings;
#[cfg(any(feature = "s3", feature = "gcs", feature = "azure"))]
mod transfer;

use std::sync::Arc;

#[cfg(feature = "testing")]
pub use self::memory::{Fault, FaultRates, MemoryStore};
#[cfg(feature = "s3")]
pub use self::s3::S3Store;
pub use self::{
    api::{
        Condition, Error, InvalidKey, KEY_BYTES_MAX, LISTING_LEN_MAX, ListedObject, Listing,
        Object, ObjectKey, ObjectStore, Version,
    },
    directory::DirectoryStore,
    layer::{StoreLayer, StoreOperation, StoreRequest},
    response::ResponseCode,
    retrying::RetryingStore,
    settings::{
        BucketSettings, Endpoint, OpenError, Provider, SettingsError, StoreOptions, StoreSettings,
    },
};
use crate::transport::client::invalid_proxy_variable;

impl StoreSettings {
    /// Opens the store without contacting the bucket. [`Self::probe`] checks the connection.
    ///
    /// # Errors
    ///
    /// Fails if the directory, the CA file, the region or a proxy variable is unusable.
    pub async fn open(&self) -> Result<Arc<dyn ObjectStore>, OpenError> {
        if let (Self::Bucket(_), Some(variable)) = (self, invalid_proxy_variable()) {
            return Err(OpenError::Proxy { variable });
        }
        match self {
            Self::Directory(directory) => {
                let store = DirectoryStore::open(directory)
                    .await
                    .map_err(OpenError::Directory)?;
                Ok(Arc::new(store))
            }
            Self::Bucket(settings) => match &settings.provider {
                #[cfg(feature = "s3")]
                Provider::S3 => Ok(Arc::new(S3Store::open(settings).await?)),
                #[cfg(not(feature = "s3"))]
                Provider::S3 => Err(OpenError::NotBuilt { feature: "s3" }),
                #[cfg(feature = "gcs")]
                Provider::Gcs => Ok(Arc::new(cloud::gcs::open(settings)?)),
                #[cfg(not(feature = "gcs"))]
                Provider::Gcs => Err(OpenError::NotBuilt { feature: "gcs" }),
                #[cfg(feature = "azure")]
                Provider::Azure { account } => Ok(Arc::new(cloud::azure::open(settings, account)?)),
                #[cfg(not(feature = "azure"))]
                Provider::Azure { .. } => Err(OpenError::NotBuilt { feature: "azure" }),
            },
        }
    }

    /// Opens the store for callers that never put or delete. A directory may be on a read-only
    /// volume.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::open`], and also if the directory does not exist.
    pub async fn open_to_read(&self) -> Result<Arc<dyn ObjectStore>, OpenError> {
        match self {
            Self::Directory(directory) => {
                let store = DirectoryStore::open_to_read(directory).await;
                Ok(Arc::new(store.map_err(OpenError::Directory)?))
            }
            Self::Bucket(_) => self.open().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, time::Duration};

    use bytes::Bytes;
    use proptest::prelude::*;

    use super::contract::{bytes, get_whole_object, key, list_all};
    use super::*;

    /// Returns a directory store, a memory store and the guard of the temporary directory.
    async fn stores() -> ([Arc<dyn ObjectStore>; 2], tempfile::TempDir) {
        let root = tempfile::tempdir().unwrap();
        let directory = DirectoryStore::open(root.path()).await.unwrap();
        ([Arc::new(directory), Arc::new(MemoryStore::new())], root)
    }

    #[tokio::test]
    async fn put_get_and_delete_round_trip() {
        let (stores, _root) = stores().await;
        for store in stores {
            contract::check_round_trip(store).await;
        }
    }

    #[tokio::test]
    async fn range_is_clamped_to_the_object() {
        let (stores, _root) = stores().await;
        for store in stores {
            contract::check_ranges(store).await;
        }
    }

    #[tokio::test]
    async fn failed_condition_writes_nothing() {
        let (stores, _root) = stores().await;
        for store in stores {
            contract::check_conditions(store).await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn exactly_one_concurrent_conditional_put_wins() {
        let (stores, _root) = stores().await;
        for store in stores {
            contract::check_concurrent_puts(store, false).await;
        }
    }

    #[tokio::test]
    async fn list_is_ordered_and_filtered_by_prefix() {
        let (stores, _root) = stores().await;
        // "-" and "." sort before "/", and "0" sorts after it.
        let keys = [
            "a/b", "a-b", "a.b", "a/b-c/d", "a0", "ab/c", "a/b.c", "b", "a/b0/x",
        ];
        let prefixes = [
            "", "a", "a/", "a/b", "a/b-", "a-b", "b", "b/", "c", "a/b-c/d", "/",
        ];
        for store in stores {
            contract::check_listing(store, &keys, &prefixes).await;
        }
    }

    #[tokio::test]
    async fn pagination_neither_skips_nor_repeats_keys() {
        let root = tempfile::tempdir().unwrap();
        // Write the files directly, because 2,100 synced puts would be slow.
        let directory = DirectoryStore::open(root.path()).await.unwrap();
        let memory = MemoryStore::new();
        for number in 0..2 * LISTING_LEN_MAX + 100 {
            let text = format!("p/{}/{number:05}.pyc", number % 7);
            let path = root.path().join(&text);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, b"x").unwrap();
            memory.tamper(&key(&text), bytes("x"));
        }
        let by_directory = list_all(&directory, "p/").await;
        let by_memory = list_all(&memory, "p/").await;
        assert_eq!(by_directory, by_memory);
        assert_eq!(by_memory.len(), 2 * LISTING_LEN_MAX + 100);
        assert!(by_memory.is_sorted_by(|a, b| a.key < b.key));

        // A listing of exactly one page does not set `more`.
        let exact = MemoryStore::new();
        (0..LISTING_LEN_MAX).for_each(|number| exact.tamper(&key(&number.to_string()), bytes("x")));
        let listing = exact.list("", None).await.unwrap();
        assert_eq!(
            (listing.objects.len(), listing.more),
            (LISTING_LEN_MAX, false)
        );
    }

    #[tokio::test]
    async fn location_encodes_object_and_range() {
        let (stores, root) = stores().await;
        let root = root.path().canonicalize().unwrap();
        for (store, expected) in stores.iter().zip([
            format!("file://{}/a/b#range=3..9", root.display()),
            "mem:a/b#range=3..9".to_owned(),
        ]) {
            assert_eq!(
                store
                    .locate(&key("a/b"), 3..9, Duration::from_secs(1))
                    .await,
                Ok(expected)
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(8))]

        #[test]
        fn directory_store_matches_memory_store(
            calls in prop::collection::vec((0..5, "[ab]/[-.0]?[ab](/[ab])?", 0..3_u8), 1..30),
        ) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            runtime.block_on(async {
                let (stores, _root) = stores().await;
                // Skip keys that would be both a file and a directory, which only S3 and memory
                // support.
                let mut dirs = BTreeMap::new();
                for (call, text, content) in calls {
                    let Ok(wanted) = text.parse::<ObjectKey>() else { continue };
                    let depth = text.matches('/').count();
                    if *dirs.entry(text[..3.min(text.len())].to_owned()).or_insert(depth) != depth {
                        continue;
                    }
                    let mut results = Vec::new();
                    for store in &stores {
                        let content = Bytes::from(vec![content; usize::from(content)]);
                        results.push(match call {
                            0 | 1 => {
                                let condition = if call == 0 { Condition::None } else { Condition::Absent };
                                format!("{:?}", store.put(&wanted, content, condition).await.map(|_| ()))
                            }
                            2 => format!("{:?}", get_whole_object(&**store, &text).await),
                            3 => format!("{:?}", store.delete(&wanted).await),
                            _ => format!("{:?}", store.list(&text[..2], None).await),
                        });
                    }
                    assert_eq!(results[0], results[1], "call {call} of {text}");
                }
            });
        }
    }
}
