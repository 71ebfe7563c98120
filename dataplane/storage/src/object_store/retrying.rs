//! [`PatientStore`]: a store that is asked again while it is not available.

use std::{ops::Range, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::{
    sync::RwLock,
    time::{sleep, timeout},
};

use super::api::{Condition, Error, Listing, Object, ObjectKey, ObjectStore, Version};

/// Wait after the first try; twice as long after each other one.
const FIRST_WAIT: Duration = Duration::from_millis(100);

/// Longest wait, also if a store asks for a longer one.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// One try of a call that carries no object. A store ends calls that stall; this is for one that hangs, such
/// as a directory on a volume that does not answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A try may take longer by the time that the slowest line needs for the object. Unit: bytes a second.
const RATE_MIN: u64 = 16 << 10;

/// An object store that is asked again while it is not available: for work on a whole bucket that can do
/// nothing else at the same time.
///
/// A conditional put whose answer was lost is repeated, and may then fail because of itself. So callers read
/// what is there after [`Error::ConditionFailed`].
#[derive(Clone, Debug)]
pub struct PatientStore {
    store: Arc<dyn ObjectStore>,
    tries_max: u32,
    /// Several calls share the line, and each call that is repeated has it alone. On a slow line all that
    /// run at once may take too long.
    line: Arc<RwLock<()>>,
}

impl PatientStore {
    /// Tries each call up to `tries_max` times. Six tries wait for 3 seconds in all, twelve for a minute.
    #[must_use]
    pub fn new(store: Arc<dyn ObjectStore>, tries_max: u32) -> Self {
        Self { store, tries_max, line: Arc::default() }
    }

    /// Calls until there is an answer that would not change by asking again, or no try left. The call
    /// carries at most `len` bytes of an object.
    async fn again<T, F, Fut>(
        &self,
        action: &'static str,
        key: &str,
        len: u64,
        call: F,
    ) -> Result<T, Error>
    where
        F: Fn() -> Fut,
        Fut: Future<Output = Result<T, Error>>,
    {
        let limit = CALL_TIMEOUT + Duration::from_secs(len / RATE_MIN);
        let timed = || async {
            let late = |_elapsed| Error::Unavailable {
                action,
                key: key.to_owned(),
                reason: format!("no answer within {} s", limit.as_secs()),
                wait: None,
            };
            timeout(limit, call()).await.unwrap_or_else(|elapsed| Err(late(elapsed)))
        };
        let mut answer = {
            let _shared = self.line.read().await;
            timed().await
        };
        let mut wait = FIRST_WAIT;
        for _ in 1..self.tries_max {
            let Err(Error::Unavailable { wait: advised, .. }) = &answer else { return answer };
            // As long as the store asks for, within limits.
            let pause = advised.unwrap_or_default().clamp(wait, WAIT_MAX);
            sleep(pause).await;
            wait = (wait * 2).min(WAIT_MAX);
            let _alone = self.line.write().await;
            answer = timed().await;
        }
        answer
    }
}

#[async_trait]
impl ObjectStore for PatientStore {
    async fn put(
        &self,
        key: &ObjectKey,
        bytes: Bytes,
        condition: Condition,
    ) -> Result<Version, Error> {
        let len = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        let put = || self.store.put(key, bytes.clone(), condition.clone());
        self.again("put", key.as_str(), len, put).await
    }

    async fn get(&self, key: &ObjectKey, range: Range<u64>) -> Result<Object, Error> {
        let len = range.end.saturating_sub(range.start);
        self.again("get", key.as_str(), len, || self.store.get(key, range.clone())).await
    }

    async fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Result<Listing, Error> {
        self.again("list", prefix, 0, || self.store.list(prefix, after)).await
    }

    async fn delete(&self, key: &ObjectKey) -> Result<(), Error> {
        self.again("delete", key.as_str(), 0, || self.store.delete(key)).await
    }

    async fn locate(
        &self,
        key: &ObjectKey,
        range: Range<u64>,
        life: Duration,
    ) -> Result<String, Error> {
        self.again("locate", key.as_str(), 0, || self.store.locate(key, range.clone(), life)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object_store::{Call, Fault, MemoryStore};

    #[tokio::test(start_paused = true)]
    async fn a_store_that_fails_again_and_again_is_asked_until_no_try_is_left() {
        let memory = Arc::new(MemoryStore::new());
        let (store, key) = (PatientStore::new(memory.clone(), 12), "a".parse().unwrap());
        (0..11).for_each(|_| memory.fail_next(Call::Put, Fault::FailBefore));
        store.put(&key, Bytes::from_static(b"1"), Condition::Absent).await.unwrap();
        (0..12).for_each(|_| memory.fail_next(Call::Get, Fault::FailBefore));
        let failed = store.get(&key, 0..1).await;
        assert!(matches!(failed, Err(Error::Unavailable { .. })), "{failed:?}");
        assert_eq!(store.get(&key, 0..1).await.unwrap().bytes, "1");
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_would_be_the_same_again_is_given_at_once() {
        let memory = Arc::new(MemoryStore::new());
        let (store, key) = (PatientStore::new(memory.clone(), 12), "a".parse().unwrap());
        let missing = store.get(&key, 0..1).await;
        assert!(matches!(missing, Err(Error::NotFound { .. })), "{missing:?}");
        memory.fail_next(Call::Get, Fault::Refuse);
        let refused = store.get(&key, 0..1).await;
        assert!(matches!(refused, Err(Error::Refused { .. })), "{refused:?}");
        assert_eq!(memory.calls(), 2);
    }
}
