//! Lets tests change the content of an encrypted object, as a newer version would.

use bytes::Bytes;
use pyramid_runtime::Entropy;

use crate::encrypted_object;
use crate::keys::{Keks, StreamKey};

/// Returns an authentic object with the changed content, or `None` if `object` does not open.
#[must_use]
pub fn with_keks(
    object: &[u8],
    keks: &Keks,
    entropy: &dyn Entropy,
    change: impl FnOnce(&[u8]) -> Vec<u8>,
) -> Option<Bytes> {
    let (identity, _) = encrypted_object::peek_header(object)?;
    let content = encrypted_object::open(&identity, object, keks).ok()?;
    encrypted_object::encrypt(&identity, &change(content.as_slice()), keks, entropy)
}

/// Works like [`with_keks`] on an index page.
#[must_use]
pub fn with_stream_key(
    page: &[u8],
    stream_key: &StreamKey,
    entropy: &dyn Entropy,
    change: impl FnOnce(&[u8]) -> Vec<u8>,
) -> Option<Bytes> {
    with_keks(page, &stream_key.index_keys(), entropy, change)
}
