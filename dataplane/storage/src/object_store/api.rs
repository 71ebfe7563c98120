//! The [`ObjectStore`] trait and the types in its signatures.

use std::{fmt, ops::Range, str::FromStr, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;

use super::response::ResponseCode;

/// The maximum number of keys that [`ObjectStore::list`] returns per page.
pub const LISTING_LEN_MAX: usize = 1000;

/// Byte positions are clamped to this value. No store has larger objects, and several fail on
/// values that use all 64 bits.
#[cfg(any(feature = "s3", feature = "gcs", feature = "azure"))]
pub(super) const POSITION_MAX: u64 = 1 << 50;

/// The precondition of an [`ObjectStore::put`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The put is unconditional and replaces any existing object.
    None,
    /// The object must not exist. Exactly one of several concurrent puts succeeds.
    Absent,
    /// The object must have this version. Exactly one of several concurrent puts succeeds, provided
    /// that all contents differ from each other and from the old content. Many stores derive the
    /// version from the content, so writing the same bytes does not change it.
    Unchanged(Version),
}

/// An opaque token that identifies the content of an object. For S3 it is the `ETag`.
#[derive(Clone, PartialEq, Eq)]
pub struct Version(Arc<str>);

impl Version {
    #[must_use]
    pub fn new(token: &str) -> Self {
        Self(token.into())
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The result of [`ObjectStore::get`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The part of the object that is within the requested range.
    pub bytes: Bytes,
    /// The length of the whole object in bytes.
    pub total_len: u64,
    /// The version for a later [`Condition::Unchanged`]. It is always set if the whole object was
    /// read. The directory store omits it for partial reads.
    pub version: Option<Version>,
}

/// One object in a [`Listing`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedObject {
    pub key: ObjectKey,
    /// The length of the object in bytes.
    pub len: u64,
}

/// One page of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// At most [`LISTING_LEN_MAX`] objects, sorted bytewise by key.
    pub objects: Vec<ListedObject>,
    /// Whether more objects follow. To fetch them, list again after the last key.
    pub more: bool,
}

/// An object store error. Each variant calls for a different reaction from the caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The store confirmed that the object does not exist.
    #[error("object {key} not found")]
    NotFound { key: String },
    /// The precondition failed, and nothing was written. If the response to an earlier put was
    /// lost, the existing object may be the caller's own, so the caller should read it.
    #[error("conditional write of {key} failed: another version of the object exists")]
    ConditionFailed { key: String },
    /// The failure is transient, so retry with backoff. A put or delete may have taken effect, or
    /// may still do so.
    #[error("{action} {key}: {reason}")]
    Unavailable {
        action: &'static str,
        key: String,
        reason: String,
        /// The delay that the store requested. Retrying earlier adds to its overload.
        wait: Option<Duration>,
    },
    /// The store's volume is full. Retry after space has been freed.
    #[error("{action} {key}: no space left on the object store's volume")]
    StorageFull { action: &'static str, key: String },
    /// The store does not accept the URL, which may have expired. Request a new one from the Writer.
    #[error("the URL for {key} was refused: {reason}")]
    Expired {
        /// The URL without its query.
        key: String,
        reason: String,
    },
    /// Retries will keep failing until a setting, the credentials or the bucket is changed.
    #[error("{action} {key} was refused: {reason}")]
    Refused {
        action: &'static str,
        key: String,
        /// The cause, which may name the bucket and the source of the credentials.
        reason: String,
        /// The store's response, if it sent one.
        response: Option<Box<ResponseCode>>,
    },
}

impl Error {
    /// Creates a transient error without a retry delay.
    pub(crate) fn unavailable(action: &'static str, key: &str, reason: impl fmt::Display) -> Self {
        Self::Unavailable {
            action,
            key: key.to_owned(),
            reason: reason.to_string(),
            wait: None,
        }
    }

    /// Creates a permanent error without a response from the store.
    pub(crate) fn refused(action: &'static str, key: &str, reason: impl fmt::Display) -> Self {
        Self::Refused {
            action,
            key: key.to_owned(),
            reason: reason.to_string(),
            response: None,
        }
    }

    /// Creates a permanent error from the store's response.
    pub(crate) fn refused_with(
        action: &'static str,
        key: &str,
        reason: String,
        response: ResponseCode,
    ) -> Self {
        Self::Refused {
            action,
            key: key.to_owned(),
            reason,
            response: Some(Box::new(response)),
        }
    }

    /// Returns the retry delay that the store requested, if any.
    #[must_use]
    pub fn wait(&self) -> Option<Duration> {
        if let Self::Unavailable { wait, .. } = self {
            *wait
        } else {
            None
        }
    }
}

/// Durable storage for chunks, key objects and snapshots.
///
/// Every call may be cancelled at any time. A cancelled put or delete may have taken effect, or may
/// still do so.
#[async_trait]
pub trait ObjectStore: fmt::Debug + Send + Sync + 'static {
    /// Writes a whole object atomically. On success the object survives a power failure and is
    /// visible to every later `get` and `list`.
    ///
    /// # Errors
    ///
    /// Returns any error except [`Error::NotFound`] and [`Error::Expired`].
    async fn put(
        &self,
        key: &ObjectKey,
        bytes: Bytes,
        condition: Condition,
    ) -> Result<Version, Error>;

    /// Reads a byte range of an object. The result is shorter, or empty, if the object ends first.
    /// The range also bounds memory use, so there is deliberately no call that reads a whole
    /// object.
    ///
    /// # Errors
    ///
    /// Returns any error except [`Error::ConditionFailed`] and [`Error::Expired`].
    async fn get(&self, key: &ObjectKey, range: Range<u64>) -> Result<Object, Error>;

    /// Lists one page of the objects whose keys start with `prefix` and sort after `after`, in
    /// bytewise order.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Unavailable`] or [`Error::Refused`].
    async fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Result<Listing, Error>;

    /// Deletes an object. Deleting a missing object succeeds.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Unavailable`] or [`Error::Refused`].
    async fn delete(&self, key: &ObjectKey) -> Result<(), Error>;

    /// Returns a URL from which a [`crate::Fetcher`] can read `range` of the object for at least
    /// `lifetime`. Directory and memory URLs never expire. The call does not check that the object
    /// exists.
    ///
    /// The URL may contain a signature, so it must not be logged. Its fragment encodes the range.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Unavailable`] or [`Error::Refused`].
    async fn locate(
        &self,
        key: &ObjectKey,
        range: Range<u64>,
        lifetime: Duration,
    ) -> Result<String, Error>;

    /// Returns whether a response to a put has shown that the store keeps deleted objects as old
    /// versions. Not every store shows that.
    fn keeps_versions(&self) -> bool {
        false
    }

    /// Returns whether calls fail because the metadata service, which hands out the credentials, is
    /// not ready yet. That lasts for a limited time, during which a caller should not give up.
    fn awaits_credentials(&self) -> bool {
        false
    }
}

/// Returns the part of `bytes` within `range`, with the semantics of [`ObjectStore::get`].
#[cfg(any(test, feature = "testing"))]
pub(super) fn part(bytes: &Bytes, range: &Range<u64>) -> Bytes {
    let at = |position: u64| {
        usize::try_from(position)
            .unwrap_or(usize::MAX)
            .min(bytes.len())
    };
    let start = at(range.start);
    let end = at(range.end);
    bytes.slice(start..end.max(start))
}

/// The maximum length of a key in bytes, which is the S3 limit.
pub const KEY_BYTES_MAX: usize = 1024;

/// The maximum length of a key segment in bytes. File systems allow 255.
const SEGMENT_BYTES_MAX: usize = 200;

/// The name of an object, such as `dev/8f…/o/0000000000000000.json`.
///
/// Segments are separated by slashes, are not empty, do not start with a dot, and contain only
/// letters, digits, `.`, `_` and `-`. A key is therefore valid without escaping as a relative path,
/// as an S3 key and in a URL, and it cannot escape its directory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectKey(Arc<str>);

/// The text is not a valid object key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid object key {text:?}: each segment must consist of letters, digits, '.', '_' or '-' \
     and must not start with a dot"
)]
pub struct InvalidKey {
    /// The rejected text, truncated to the maximum key length.
    pub text: String,
}

impl ObjectKey {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ObjectKey {
    type Err = InvalidKey;

    fn from_str(text: &str) -> Result<Self, InvalidKey> {
        if text.len() <= KEY_BYTES_MAX && text.split('/').all(is_segment) {
            Ok(Self(text.into()))
        } else {
            Err(InvalidKey {
                text: text.chars().take(KEY_BYTES_MAX).collect(),
            })
        }
    }
}

fn is_segment(text: &str) -> bool {
    (1..=SEGMENT_BYTES_MAX).contains(&text.len())
        && !text.starts_with('.')
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_cannot_escape_their_directory() {
        let long = "a".repeat(SEGMENT_BYTES_MAX);
        for text in ["a", "dev/0a/o/0000000000000000.json", "A_b-c.d/e", &long] {
            assert_eq!(
                text.parse::<ObjectKey>().map(|key| key.to_string()),
                Ok(text.to_owned())
            );
        }
        for text in [
            "", "/a", "a/", "a//b", "..", "a/../b", "./a", "a/.lock", "a b", "ä", "a\\b", "a\0b",
        ] {
            assert!(text.parse::<ObjectKey>().is_err(), "{text:?}");
        }
        assert!(format!("{long}a").parse::<ObjectKey>().is_err());
        assert!(
            vec!["a"; KEY_BYTES_MAX / 2 + 1]
                .join("/")
                .parse::<ObjectKey>()
                .is_err()
        );
    }
}
