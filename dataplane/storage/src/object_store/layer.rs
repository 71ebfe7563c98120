//! [`StoreLayer`], the base of all object stores that wrap another one.

use std::{fmt, ops::Range, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;

use self::StoreOperation::{Delete, Get, List, Locate, Put};
use super::api::{Condition, Error, Listing, Object, ObjectKey, ObjectStore, Version};

/// A method of [`ObjectStore`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StoreOperation {
    Put,
    Get,
    List,
    Delete,
    Locate,
}

impl StoreOperation {
    pub(super) fn action(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::List => "list",
            Self::Delete => "delete",
            Self::Locate => "locate",
        }
    }
}

/// Describes a call of an [`ObjectStore`] method.
#[derive(Clone, Copy, Debug)]
pub struct StoreRequest<'a> {
    pub operation: StoreOperation,
    /// The key, or the prefix of a listing.
    pub key: &'a str,
    /// The maximum number of object bytes that the call transfers.
    pub len: u64,
}

/// An [`ObjectStore`] that forwards every call to another one, for example to retry or measure it.
pub trait StoreLayer: fmt::Debug + Send + Sync + 'static {
    /// Returns the store that receives the calls.
    fn inner(&self) -> &dyn ObjectStore;

    /// Handles one call. `forward` sends it to the inner store, and may be used any number of times.
    fn call<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> impl Future<Output = Result<T, Error>> + Send;

    /// Inspects the result of a successful get.
    fn after_get(&self, _object: &Object) {}

    /// Inspects or changes the result of a successful listing.
    fn after_list(&self, _listing: &mut Listing) {}
}

#[async_trait]
impl<L: StoreLayer> ObjectStore for L {
    async fn put(&self, key: &ObjectKey, bytes: Bytes, on: Condition) -> Result<Version, Error> {
        let request = StoreRequest {
            operation: Put,
            key: key.as_str(),
            len: bytes.len() as u64,
        };
        self.call(request, || self.inner().put(key, bytes.clone(), on.clone()))
            .await
    }

    async fn get(&self, key: &ObjectKey, range: Range<u64>) -> Result<Object, Error> {
        let len = range.end.saturating_sub(range.start);
        let request = StoreRequest {
            operation: Get,
            key: key.as_str(),
            len,
        };
        let object = self
            .call(request, || self.inner().get(key, range.clone()))
            .await?;
        self.after_get(&object);
        Ok(object)
    }

    async fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Result<Listing, Error> {
        let request = StoreRequest {
            operation: List,
            key: prefix,
            len: 0,
        };
        let mut listing = self
            .call(request, || self.inner().list(prefix, after))
            .await?;
        self.after_list(&mut listing);
        Ok(listing)
    }

    async fn delete(&self, key: &ObjectKey) -> Result<(), Error> {
        let request = StoreRequest {
            operation: Delete,
            key: key.as_str(),
            len: 0,
        };
        self.call(request, || self.inner().delete(key)).await
    }

    async fn locate(
        &self,
        key: &ObjectKey,
        range: Range<u64>,
        lifetime: Duration,
    ) -> Result<String, Error> {
        let request = StoreRequest {
            operation: Locate,
            key: key.as_str(),
            len: 0,
        };
        self.call(request, || {
            self.inner().locate(key, range.clone(), lifetime)
        })
        .await
    }

    fn keeps_versions(&self) -> bool {
        self.inner().keeps_versions()
    }

    fn awaits_credentials(&self) -> bool {
        self.inner().awaits_credentials()
    }
}
