//! An object store wrapper that retries transient failures.

use std::{sync::Arc, time::Duration};

use pyramid_runtime::Backoff;
use tokio::{
    sync::RwLock,
    time::{sleep, timeout},
};

use super::{Error, ObjectStore, StoreLayer, StoreRequest};

/// The first retry delay. It doubles after each attempt.
const FIRST_WAIT: Duration = Duration::from_millis(100);

/// The longest retry delay, even if the store requests more.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The timeout for an attempt that transfers no object. Stores time out stalled transfers
/// themselves; this covers a store that hangs, such as a directory on an unresponsive volume.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The slowest supported transfer rate in bytes per second. The timeout is extended by the transfer
/// time at this rate.
const RATE_MIN: u64 = 16 << 10;

/// An object store that retries [`Error::Unavailable`]. It is meant for jobs that scan a whole
/// bucket and have nothing else to do while they wait.
///
/// A conditional put whose response was lost is retried and may then conflict with its own first
/// attempt. Callers should therefore read the object after [`Error::ConditionFailed`].
#[derive(Clone, Debug)]
pub struct RetryingStore {
    store: Arc<dyn ObjectStore>,
    tries_max: u32,
    /// First attempts share this lock, and retries hold it exclusively. On a slow link, concurrent
    /// calls could otherwise all keep timing out.
    link: Arc<RwLock<()>>,
}

impl RetryingStore {
    /// Attempts each call up to `tries_max` times. The total backoff is 3 seconds for six attempts
    /// and about a minute for twelve. An attempt does not count while the store
    /// [awaits its credentials](ObjectStore::awaits_credentials).
    #[must_use]
    pub fn new(store: Arc<dyn ObjectStore>, tries_max: u32) -> Self {
        Self {
            store,
            tries_max,
            link: Arc::default(),
        }
    }
}

impl StoreLayer for RetryingStore {
    fn inner(&self) -> &dyn ObjectStore {
        &*self.store
    }

    async fn call<T: Send, F: Future<Output = Result<T, Error>> + Send>(
        &self,
        request: StoreRequest<'_>,
        forward: impl Fn() -> F + Send + Sync,
    ) -> Result<T, Error> {
        let limit = CALL_TIMEOUT + Duration::from_secs(request.len / RATE_MIN);
        let timed = || async {
            timeout(limit, forward()).await.unwrap_or_else(|_elapsed| {
                let reason = format!(
                    "the object store sent no response within {} s",
                    limit.as_secs()
                );
                Err(Error::unavailable(
                    request.operation.action(),
                    request.key,
                    reason,
                ))
            })
        };
        let mut result = {
            let _shared = self.link.read().await;
            timed().await
        };
        let mut backoff = Backoff::new(FIRST_WAIT, WAIT_MAX);
        let mut tries = 0;
        while let Err(Error::Unavailable {
            wait: requested, ..
        }) = &result
        {
            if !self.store.awaits_credentials() {
                tries += 1;
            }
            if tries >= self.tries_max {
                break;
            }
            // Honour the delay that the store requested, within limits.
            sleep(
                requested
                    .unwrap_or_default()
                    .clamp(backoff.next_delay(), WAIT_MAX),
            )
            .await;
            let _alone = self.link.write().await;
            result = timed().await;
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::object_store::{Condition, Fault, MemoryStore, StoreOperation};

    #[tokio::test(start_paused = true)]
    async fn transient_errors_are_retried_up_to_the_limit() {
        let memory = Arc::new(MemoryStore::new());
        let store = RetryingStore::new(memory.clone(), 12);
        let key = "a".parse().unwrap();
        (0..11).for_each(|_| memory.fail_next(StoreOperation::Put, Fault::FailBefore));
        store
            .put(&key, Bytes::from_static(b"1"), Condition::Absent)
            .await
            .unwrap();
        (0..12).for_each(|_| memory.fail_next(StoreOperation::Get, Fault::FailBefore));
        let failed = store.get(&key, 0..1).await;
        assert!(
            matches!(failed, Err(Error::Unavailable { .. })),
            "{failed:?}"
        );
        assert_eq!(store.get(&key, 0..1).await.unwrap().bytes, "1");
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_do_not_count_while_credentials_are_awaited() {
        for (outage_s, is_stored) in [(69, true), (200, false)] {
            let memory = Arc::new(MemoryStore::new());
            memory.await_credentials(Duration::from_secs(70));
            let store = RetryingStore::new(memory.clone(), 2);
            let key = "a".parse().unwrap();
            (0..1000).for_each(|_| memory.fail_next(StoreOperation::Put, Fault::FailBefore));
            let (put, ()) = tokio::join!(store.put(&key, "1".into(), Condition::None), async {
                sleep(Duration::from_secs(outage_s)).await;
                memory.clear_faults();
            });
            assert_eq!(put.is_ok(), is_stored, "{put:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn permanent_errors_are_not_retried() {
        let memory = Arc::new(MemoryStore::new());
        let store = RetryingStore::new(memory.clone(), 12);
        let key = "a".parse().unwrap();
        let missing = store.get(&key, 0..1).await;
        assert!(
            matches!(missing, Err(Error::NotFound { .. })),
            "{missing:?}"
        );
        memory.fail_next(StoreOperation::Get, Fault::Refuse);
        let refused = store.get(&key, 0..1).await;
        assert!(matches!(refused, Err(Error::Refused { .. })), "{refused:?}");
        assert_eq!(memory.calls(), 2);
    }
}
