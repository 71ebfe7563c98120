//! Timeouts, retry delays, confirmed reads, paged listings and rate-limited logging for object store
//! requests.

use std::time::Duration;

use pyramid_runtime::{Backoff, Entropy};
use pyramid_storage::object_store::{self, ListedObject, Object};
use pyramid_storage::{ObjectKey, ObjectStore};
use tokio::time::Instant;

/// How often a recurring failure is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The timeout for an object store request without a payload.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);

/// The lowest transfer rate that the timeout allows for, in bytes per second.
const TRANSFER_RATE_MIN: u64 = 4 << 10;

/// The maximum number of reads to get two identical results in a row.
pub(crate) const CONFIRMING_READS_MAX: u32 = 10;

/// Returns the timeout for an object store request that transfers `len` bytes.
///
/// The timeout only catches requests that would never return. A network store aborts a stalled
/// transfer much earlier, and lets a slow one continue.
pub(crate) fn call_timeout(len: u64) -> Duration {
    CALL_TIMEOUT + Duration::from_secs(len / TRANSFER_RATE_MIN)
}

/// Counts a failure and returns the delay before the next attempt. Jitter shortens the backoff,
/// but never the delay that the object store has requested.
pub(crate) fn retry_delay(
    backoff: &mut Backoff,
    entropy: &dyn Entropy,
    requested: Duration,
) -> Duration {
    backoff.next_jittered(entropy).max(requested)
}

/// Reads the first `len` bytes of an object until two reads in a row agree. Returns `None` if they
/// agree that it does not exist.
///
/// Use this for bytes that decide something without being authenticated, because a bit may be flipped
/// in transit.
pub(crate) async fn get_confirmed(
    store: &dyn ObjectStore,
    key: &ObjectKey,
    len: u64,
) -> Result<Option<Object>, object_store::Error> {
    let mut previous = None;
    for _ in 0..CONFIRMING_READS_MAX {
        let found = match store.get(key, 0..len).await {
            Err(object_store::Error::NotFound { .. }) => None,
            found => Some(found?),
        };
        if previous.as_ref() == Some(&found) {
            return Ok(found);
        }
        previous = Some(found);
    }
    Err(object_store::Error::Unavailable {
        action: "read",
        key: key.to_string(),
        reason: "no two reads in a row agree; check the store and the network".to_owned(),
        wait: None,
    })
}

/// The objects under a prefix, listed page by page in key order.
pub(crate) struct ListPaginator<'a> {
    store: &'a dyn ObjectStore,
    prefix: &'a str,
    after: Option<ObjectKey>,
    is_done: bool,
}

impl<'a> ListPaginator<'a> {
    pub(crate) fn new(store: &'a dyn ObjectStore, prefix: &'a str) -> Self {
        Self {
            store,
            prefix,
            after: None,
            is_done: false,
        }
    }

    /// Skips the objects up to this key.
    pub(crate) fn starting_after(self, after: Option<ObjectKey>) -> Self {
        Self { after, ..self }
    }

    /// Lists the next page. Returns `None` after the last one.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<ListedObject>>, object_store::Error> {
        if self.is_done {
            return Ok(None);
        }
        let page = self.store.list(self.prefix, self.after.as_ref()).await?;
        self.after = page.objects.last().map(|object| object.key.clone());
        self.is_done = !page.more || self.after.is_none();
        Ok(Some(page.objects))
    }
}

/// Limits a recurring log message to one per minute. While the object store is unavailable, every
/// stream fails every few seconds.
pub(crate) struct LogLimiter<K = ()>(Option<(K, Instant)>);

impl<K: PartialEq> LogLimiter<K> {
    pub(crate) const fn new() -> Self {
        Self(None)
    }

    /// Returns whether to log a message of this kind now, and if so records that it was logged. A
    /// message of another kind than the previous one is always logged.
    pub(crate) fn admit(&mut self, kind: K) -> bool {
        let is_due = self
            .0
            .as_ref()
            .is_none_or(|(last, at)| *last != kind || at.elapsed() >= LOG_INTERVAL);
        if is_due {
            self.0 = Some((kind, Instant::now()));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use pyramid_storage::MemoryStore;
    use pyramid_storage::object_store::{Fault, StoreOperation};
    use tokio::time::advance;

    use super::*;

    #[tokio::test]
    async fn read_counts_only_if_two_in_a_row_agree() {
        let key: ObjectKey = "a".parse().unwrap();
        for (flips, expected) in [
            (CONFIRMING_READS_MAX - 2, Some("header")),
            (CONFIRMING_READS_MAX - 1, None),
        ] {
            let store = MemoryStore::new();
            store.tamper(&key, "header".into());
            for bit in 0..u64::from(flips) {
                store.fail_next(StoreOperation::Get, Fault::FlipBit { bit });
            }
            let found = get_confirmed(&store, &key, 6).await.ok();
            let bytes = found.map(|it| it.unwrap().bytes);
            assert_eq!(bytes.as_deref(), expected.map(str::as_bytes));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_message_is_logged_once_a_minute() {
        let mut limiter = LogLimiter::new();
        let cases = [
            (0, "store", true),
            (59, "store", false),
            (1, "store", true),
            (0, "timeout", true),
            (1, "store", true),
        ];
        for (seconds, kind, expected) in cases {
            advance(Duration::from_secs(seconds)).await;
            assert_eq!(limiter.admit(kind), expected, "{kind} after {seconds} s");
        }
    }
}
