//! The object stores for Google Cloud Storage and Azure Blob Storage.
//!
//! The `object_store` crate finds and renews credentials, signs requests and URLs, and implements
//! reads and listings. Only this module and its children use it. As for S3:
//!
//! - **Its retries are disabled**, and every failure is a classified [`Error`] (see `failure`).
//! - **Uploads are checksummed.** The crate sends no checksum, so [`gcs`] and [`azure`] build that
//!   request themselves.
//! - **A transfer fails only if it stalls.** All requests go through [`Transport`].

#[cfg(feature = "azure")]
pub(super) mod azure;
mod failure;
#[cfg(feature = "gcs")]
pub(super) mod gcs;
mod metadata;
#[cfg(test)]
#[cfg(all(feature = "gcs", feature = "azure"))]
mod tests;
mod transport;

use std::{
    fmt,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use ::object_store::{
    GetOptions, GetRange, ObjectMeta, ObjectStore as Client, ObjectStoreExt, RetryConfig,
    list::{PaginatedListOptions, PaginatedListStore},
    path::Path as ClientPath,
    signer::Signer,
};
use async_trait::async_trait;
use bytes::Bytes;
use http::Method;
use pyramid_runtime::input;
use tokio::{sync::Mutex, time::Instant};
use zeroize::Zeroizing;

use self::{
    failure::{Failure, FailureContext, ProviderTerms},
    transport::{ResponseLimit, Transport},
};
use super::{
    api::{
        Condition, Error, LISTING_LEN_MAX, ListedObject, Listing, Object, ObjectKey, ObjectStore,
        POSITION_MAX, Version,
    },
    settings::BucketSettings,
};
use crate::file_url::range_fragment;

/// How often the key file is checked for changes.
const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum size of a key file in bytes. The key of a Google service account has about 2.4 kB.
const KEY_FILE_LEN_MAX: u64 = 64 << 10;

/// What differs between the providers.
pub(super) trait Service: Send + Sync + 'static {
    type Client: Client + PaginatedListStore + Signer;

    /// The name of the file in `--store-credentials`.
    const KEY_FILE: &'static str;
    const ADVICE: ProviderTerms;

    /// Builds a client that uses the content of the key file, or else the workload's identity.
    fn client(&self, key: Option<&str>, transport: &Transport) -> Result<Self::Client, Failure>;

    /// Uploads an object with its checksum.
    fn put(
        &self,
        connection: (&Self::Client, &Transport),
        key: &ObjectKey,
        bytes: Bytes,
        condition: Condition,
    ) -> impl Future<Output = Result<Version, Failure>> + Send;

    fn delete(
        &self,
        connection: (&Self::Client, &Transport),
        key: &ObjectKey,
    ) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Returns the version on which a put can be conditional.
    fn version(meta: &ObjectMeta) -> Option<&str>;

    /// See [`ObjectStore::keeps_versions`]. Google returns a generation in every bucket.
    fn keeps_versions(&self) -> bool {
        false
    }
}

/// An object store in a bucket of the service `S`.
pub(super) struct CloudStore<S: Service> {
    service: S,
    transport: Transport,
    bucket: String,
    key_file: Option<PathBuf>,
    cached: Mutex<Option<CachedClient<S::Client>>>,
}

struct CachedClient<C> {
    client: Arc<C>,
    /// The content of the key file from which the client was built.
    key: Option<Zeroizing<String>>,
    checked_at: Instant,
}

impl<S: Service> fmt::Debug for CloudStore<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "bucket {} at {}", self.bucket, self.transport.server())
    }
}

impl<S: Service> CloudStore<S> {
    fn new(service: S, transport: Transport, settings: &BucketSettings) -> Self {
        let key_file = settings
            .credentials_dir
            .as_ref()
            .map(|dir| dir.join(S::KEY_FILE));
        let bucket = settings.bucket.clone();
        Self {
            service,
            transport,
            bucket,
            key_file,
            cached: Mutex::new(None),
        }
    }

    /// Returns the client for the current key file, so that a rotated Secret takes effect without a
    /// restart. Otherwise the client is kept, because it caches tokens.
    async fn client(&self) -> Result<Arc<S::Client>, Failure> {
        let mut cached = self.cached.lock().await;
        if let Some(cached) = &*cached
            && cached.checked_at.elapsed() < KEY_CHECK_INTERVAL
        {
            return Ok(Arc::clone(&cached.client));
        }
        let key = match &self.key_file {
            Some(file) => Some(read_key(file).await?),
            None => None,
        };
        let client = match cached.take().filter(|cached| cached.key == key) {
            Some(cached) => cached.client,
            None => {
                let key = key.as_ref().map(|key| key.trim());
                Arc::new(self.service.client(key, &self.transport)?)
            }
        };
        let checked_at = Instant::now();
        *cached = Some(CachedClient {
            client: Arc::clone(&client),
            key,
            checked_at,
        });
        Ok(client)
    }

    fn error(&self, action: &'static str, key: &str, failure: &Failure) -> Error {
        let context = FailureContext {
            action,
            key,
            bucket: &self.bucket,
            server: self.transport.server(),
            key_file: self.key_file.as_deref(),
            advice: &S::ADVICE,
        };
        failure::classify(failure, &context)
    }

    /// Classifies the failure of a call for an existing object. Any web server could have sent a
    /// 404 without an error code, so a listing must confirm it.
    async fn object_error(&self, action: &'static str, key: &ObjectKey, why: &Failure) -> Error {
        if !why.is_bare_not_found() {
            return self.error(action, key.as_str(), why);
        }
        match self.list(key.as_str(), None).await {
            Ok(listing)
                if listing
                    .objects
                    .first()
                    .is_some_and(|first| first.key == *key) =>
            {
                Error::unavailable(
                    action,
                    key.as_str(),
                    "the object is listed, but was not found",
                )
            }
            Ok(_) => Error::NotFound {
                key: key.to_string(),
            },
            Err(error) => error,
        }
    }

    async fn read(&self, key: &ObjectKey, range: Range<u64>) -> Result<Object, Failure> {
        let client = self.client().await?;
        let path = client_path(key);
        let object = |meta: &ObjectMeta, bytes| Object {
            bytes,
            total_len: meta.size,
            version: S::version(meta).map(Version::new),
        };
        let range = range.start.min(POSITION_MAX)..range.end.min(POSITION_MAX + 1);
        if range.is_empty() {
            return Ok(object(&client.head(&path).await?, Bytes::new()));
        }
        let mut options = GetOptions {
            range: Some(GetRange::Bounded(range.clone())),
            ..GetOptions::default()
        };
        options
            .extensions
            .insert(ResponseLimit(range.end - range.start));
        let failure = match client.get_opts(&path, options).await {
            Ok(got) => {
                let meta = got.meta.clone();
                let len = got.range.end - got.range.start;
                let bytes = got.bytes().await?;
                if bytes.len() as u64 != len {
                    return Err(Failure::InvalidResponse(
                        "a body of another length".to_owned(),
                    ));
                }
                return Ok(object(&meta, bytes));
            }
            Err(error) => Failure::from(error),
        };
        // The response to a range after the end includes neither the length nor the version.
        if failure.may_be_past_the_end()
            && let Ok(meta) = client.head(&path).await
            && meta.size <= range.start
        {
            return Ok(object(&meta, Bytes::new()));
        }
        Err(failure)
    }

    async fn read_listing(&self, prefix: &str, after: Option<&str>) -> Result<Listing, Failure> {
        let client = self.client().await?;
        // The client for Azure omits a key that equals the prefix, so ask for a shorter one.
        let requested = prefix.strip_suffix(|last| last != '/').unwrap_or(prefix);
        let mut objects: Vec<ListedObject> = Vec::new();
        let mut options = PaginatedListOptions {
            offset: after.filter(|after| *after >= prefix).map(str::to_owned),
            ..PaginatedListOptions::default()
        };
        loop {
            let requested = Some(requested).filter(|prefix| !prefix.is_empty());
            let page = client.list_paginated(requested, options.clone()).await?;
            for found in page.result.objects {
                // Skip keys that Pyramid cannot have written, for example in a shared bucket.
                let Ok(key) = found.location.as_ref().parse::<ObjectKey>() else {
                    continue;
                };
                if objects.last().is_some_and(|last| last.key >= key) {
                    // A console represents a folder as an empty object, whose name loses its slash.
                    if found.size == 0 {
                        continue;
                    }
                    return Err(Failure::UnsortedListing);
                }
                // Emulators ignore the offset.
                if !key.as_str().starts_with(prefix) || Some(key.as_str()) <= after {
                    continue;
                }
                if objects.len() == LISTING_LEN_MAX {
                    return Ok(Listing {
                        objects,
                        more: true,
                    });
                }
                objects.push(ListedObject {
                    key,
                    len: found.size,
                });
            }
            options.page_token = page.page_token.filter(|token| !token.is_empty());
            if options.page_token.is_none() {
                return Ok(Listing {
                    objects,
                    more: false,
                });
            }
            if objects.len() == LISTING_LEN_MAX && requested == Some(prefix) {
                return Ok(Listing {
                    objects,
                    more: true,
                });
            }
        }
    }
}

#[async_trait]
impl<S: Service> ObjectStore for CloudStore<S> {
    fn keeps_versions(&self) -> bool {
        self.service.keeps_versions()
    }

    fn awaits_credentials(&self) -> bool {
        self.transport.awaits_metadata()
    }

    async fn put(&self, key: &ObjectKey, bytes: Bytes, on: Condition) -> Result<Version, Error> {
        let put = async {
            let client = self.client().await?;
            self.service
                .put((&client, &self.transport), key, bytes, on)
                .await
        };
        put.await
            .map_err(|failure| match self.error("put", key.as_str(), &failure) {
                // The version in the condition belonged to an object that has been deleted.
                Error::NotFound { key } => Error::ConditionFailed { key },
                other @ (Error::ConditionFailed { .. }
                | Error::Unavailable { .. }
                | Error::StorageFull { .. }
                | Error::Expired { .. }
                | Error::Refused { .. }) => other,
            })
    }

    async fn get(&self, key: &ObjectKey, range: Range<u64>) -> Result<Object, Error> {
        match self.read(key, range).await {
            Ok(object) => Ok(object),
            Err(failure) => Err(self.object_error("get", key, &failure).await),
        }
    }

    async fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Result<Listing, Error> {
        let named = if prefix.is_empty() {
            "all objects"
        } else {
            prefix
        };
        let listing = self
            .read_listing(prefix, after.map(ObjectKey::as_str))
            .await;
        listing.map_err(|failure| self.error("list", named, &failure))
    }

    async fn delete(&self, key: &ObjectKey) -> Result<(), Error> {
        let delete = async {
            let client = self.client().await?;
            self.service.delete((&client, &self.transport), key).await
        };
        let Err(failure) = delete.await else {
            return Ok(());
        };
        let error = self.object_error("delete", key, &failure).await;
        if matches!(error, Error::NotFound { .. }) {
            Ok(())
        } else {
            Err(error)
        }
    }

    async fn locate(
        &self,
        key: &ObjectKey,
        range: Range<u64>,
        lifetime: Duration,
    ) -> Result<String, Error> {
        let sign = async {
            let client = self.client().await?;
            Ok(client
                .signed_url(Method::GET, &client_path(key), lifetime)
                .await?)
        };
        let url = sign
            .await
            .map_err(|failure| self.error("locate", key.as_str(), &failure))?;
        Ok(format!("{url}{}", range_fragment(&range)))
    }
}

/// Converts a key, which never needs escaping.
fn client_path(key: &ObjectKey) -> ClientPath {
    ClientPath::from(key.as_str())
}

/// The caller retries with backoff, and checks what has already taken effect.
fn no_retries() -> RetryConfig {
    RetryConfig {
        max_retries: 0,
        ..RetryConfig::default()
    }
}

async fn read_key(path: &Path) -> Result<Zeroizing<String>, Failure> {
    let key = input::load_file(path, KEY_FILE_LEN_MAX).await;
    match key.map(Zeroizing::new) {
        Ok(key) if key.trim().is_empty() => {
            Err(Failure::InvalidKey("the file is empty".to_owned()))
        }
        Ok(key) => Ok(key),
        Err(error) => Err(Failure::InvalidKey(error.to_string())),
    }
}
