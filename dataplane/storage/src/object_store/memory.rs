//! An in-memory object store with real store semantics and fault injection.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    ops::{Bound, Range},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use pyramid_runtime::{Entropy, SeededEntropy};
use tokio::time::Instant;

use super::api::{
    Condition, Error, LISTING_LEN_MAX, ListedObject, Listing, Object, ObjectKey, ObjectStore,
    Version, part,
};
use super::layer::StoreOperation;
use crate::file_url::range_fragment;

/// An object store for unit tests and simulations. Its URLs have the form
/// `mem:<key>#range=<start>..<end>`.
#[derive(Debug, Default)]
pub struct MemoryStore {
    content: Mutex<StoreContents>,
    faults: Mutex<Faults>,
}

#[derive(Debug, Default)]
struct StoreContents {
    objects: BTreeMap<ObjectKey, (Bytes, Version)>,
    /// The number of successful puts. It also serves as the version counter.
    puts: u64,
    deletions: u64,
}

impl MemoryStore {
    /// Creates an empty store without faults.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Injects `fault` into the next call of this kind. Faults are queued in order.
    pub fn fail_next(&self, call: StoreOperation, fault: Fault) {
        self.faults
            .lock()
            .next
            .entry(call)
            .or_default()
            .push_back(fault);
    }

    /// Injects random faults at the given rates. The same seed and call sequence produce the same
    /// faults.
    pub fn fail_at_random(&self, rates: FaultRates, seed: u64) {
        self.faults.lock().random = Some((rates, SeededEntropy::new(seed)));
    }

    /// Silently loses every object with this key suffix after acknowledging its put.
    pub fn lose_puts(&self, suffix: &'static str) {
        self.faults.lock().lost_suffix = Some(suffix);
    }

    /// Refuses every delete of this object, as an S3 object lock would.
    pub fn lock(&self, key: &ObjectKey) {
        self.faults.lock().locked = Some(key.clone());
    }

    /// Simulates a slow link: each put with this key suffix takes `time`, and overlapping puts time
    /// out.
    pub fn slow_down_puts(&self, suffix: &'static str, time: Duration) {
        self.faults.lock().slow_puts = Some((suffix, time));
    }

    /// Makes the store report that it keeps old versions, until the faults are cleared.
    pub fn report_versions(&self) {
        self.faults.lock().reports_versions = true;
    }

    /// Makes the store report for this long that it awaits its credentials.
    pub fn await_credentials(&self, time: Duration) {
        self.faults.lock().awaits_credentials_until = Some(Instant::now() + time);
    }

    /// Removes a stored object to simulate data loss.
    pub fn lose(&self, key: &ObjectKey) {
        self.content.lock().objects.remove(key);
    }

    /// Cancels all pending and random faults.
    pub fn clear_faults(&self) {
        let mut faults = self.faults.lock();
        *faults = Faults {
            injected: faults.injected,
            calls: faults.calls,
            ..Faults::default()
        };
    }

    /// Returns the number of injected faults, so that a test can confirm that its faults occurred.
    #[must_use]
    pub fn faults_injected(&self) -> u64 {
        self.faults.lock().injected
    }

    /// Returns the total number of calls.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.faults.lock().calls
    }

    /// Returns the number of successful puts and deletes, including deletes of missing objects.
    #[must_use]
    pub fn changes(&self) -> u64 {
        let content = self.content.lock();
        content.puts + content.deletions
    }

    /// Returns all objects, bypassing fault injection.
    #[must_use]
    pub fn objects(&self) -> Vec<(ObjectKey, Bytes)> {
        let content = self.content.lock();
        content
            .objects
            .iter()
            .map(|(key, (bytes, _))| (key.clone(), bytes.clone()))
            .collect()
    }

    /// Creates or overwrites an object directly, as an attacker with bucket access could.
    pub fn tamper(&self, key: &ObjectKey, bytes: Bytes) {
        self.content.lock().put(key, bytes);
    }

    /// Injects the next fault before a call executes. `Ok` carries a fault that applies to the
    /// response.
    async fn inject_before_call(
        &self,
        call: StoreOperation,
        key: &str,
    ) -> Result<Option<Fault>, Error> {
        let fault = self.faults.lock().take(call);
        match fault {
            Some(Fault::FailBefore) => {
                Err(Error::unavailable(call.action(), key, "injected failure"))
            }
            Some(Fault::Refuse) => Err(Error::refused(call.action(), key, "injected failure")),
            Some(Fault::Busy(wait)) => Err(Error::Unavailable {
                action: call.action(),
                key: key.to_owned(),
                reason: "injected throttling".to_owned(),
                wait: Some(wait),
            }),
            Some(Fault::Expire) => Err(Error::Expired {
                key: key.to_owned(),
                reason: "injected expiry".to_owned(),
            }),
            Some(Fault::NotFound) => Err(Error::NotFound {
                key: key.to_owned(),
            }),
            Some(Fault::Hang) => std::future::pending().await,
            Some(Fault::Delay(delay)) => {
                tokio::time::sleep(delay).await;
                Ok(None)
            }
            Some(Fault::TimeoutAfter | Fault::TruncateBody { .. } | Fault::FlipBit { .. })
            | None => Ok(fault),
        }
    }

    /// Waits for the simulated slow link, if the object uses it.
    async fn transfer(&self, key: &ObjectKey) -> Result<(), Error> {
        let started = Instant::now();
        let Some(time) = self.faults.lock().begin_slow_put(key, started) else {
            return Ok(());
        };
        tokio::time::sleep(time).await;
        if self.faults.lock().inject_overlap(started, time) {
            return Err(Error::unavailable(
                StoreOperation::Put.action(),
                key.as_str(),
                "the request timed out on a slow link",
            ));
        }
        Ok(())
    }
}

impl StoreContents {
    fn put(&mut self, key: &ObjectKey, bytes: Bytes) -> Version {
        self.puts += 1;
        let version = Version::new(&self.puts.to_string());
        self.objects.insert(key.clone(), (bytes, version.clone()));
        version
    }
}

/// Replaces the response with a timeout if that fault was injected.
fn inject_after_call<T>(
    fault: Option<&Fault>,
    call: StoreOperation,
    key: &str,
    response: T,
) -> Result<T, Error> {
    if matches!(fault, Some(Fault::TimeoutAfter)) {
        return Err(Error::unavailable(call.action(), key, "injected timeout"));
    }
    Ok(response)
}

#[async_trait]
impl ObjectStore for MemoryStore {
    fn keeps_versions(&self) -> bool {
        self.faults.lock().reports_versions
    }

    fn awaits_credentials(&self) -> bool {
        let until = self.faults.lock().awaits_credentials_until;
        until.is_some_and(|until| Instant::now() < until)
    }

    async fn put(
        &self,
        key: &ObjectKey,
        bytes: Bytes,
        condition: Condition,
    ) -> Result<Version, Error> {
        let fault = self
            .inject_before_call(StoreOperation::Put, key.as_str())
            .await?;
        self.transfer(key).await?;
        let version = {
            let mut content = self.content.lock();
            let found = content.objects.get(key).map(|(_, version)| version);
            let holds = match &condition {
                Condition::None => true,
                Condition::Absent => found.is_none(),
                Condition::Unchanged(expected) => found == Some(expected),
            };
            if !holds {
                return Err(Error::ConditionFailed {
                    key: key.to_string(),
                });
            }
            let version = content.put(key, bytes);
            if self.faults.lock().inject_loss(key) {
                content.objects.remove(key);
            }
            version
        };
        inject_after_call(fault.as_ref(), StoreOperation::Put, key.as_str(), version)
    }

    async fn get(&self, key: &ObjectKey, range: Range<u64>) -> Result<Object, Error> {
        let fault = self
            .inject_before_call(StoreOperation::Get, key.as_str())
            .await?;
        let found = self.content.lock().objects.get(key).cloned();
        let (bytes, version) = found.ok_or_else(|| Error::NotFound {
            key: key.to_string(),
        })?;
        let total_len = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        let mut object = Object {
            bytes: part(&bytes, &range),
            total_len,
            version: Some(version),
        };
        if let Some(fault) = &fault {
            fault.corrupt_response(&mut object, range.start);
        }
        inject_after_call(fault.as_ref(), StoreOperation::Get, key.as_str(), object)
    }

    async fn list(&self, prefix: &str, after_key: Option<&ObjectKey>) -> Result<Listing, Error> {
        let fault = self
            .inject_before_call(StoreOperation::List, prefix)
            .await?;
        let mut listing = Listing::default();
        {
            let content = self.content.lock();
            let from = after_key.map_or(Bound::Unbounded, |key| Bound::Excluded(key.clone()));
            let wanted = content.objects.range((from, Bound::Unbounded));
            for (key, (bytes, _)) in wanted.filter(|(key, _)| key.as_str().starts_with(prefix)) {
                if listing.objects.len() == LISTING_LEN_MAX {
                    listing.more = true;
                    break;
                }
                let len = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
                listing.objects.push(ListedObject {
                    key: key.clone(),
                    len,
                });
            }
        }
        inject_after_call(fault.as_ref(), StoreOperation::List, prefix, listing)
    }

    async fn delete(&self, key: &ObjectKey) -> Result<(), Error> {
        let fault = self
            .inject_before_call(StoreOperation::Delete, key.as_str())
            .await?;
        if self.faults.lock().inject_lock(key) {
            return Err(Error::refused(
                StoreOperation::Delete.action(),
                key.as_str(),
                "the object is locked",
            ));
        }
        {
            let mut content = self.content.lock();
            content.objects.remove(key);
            content.deletions += 1;
        }
        inject_after_call(fault.as_ref(), StoreOperation::Delete, key.as_str(), ())
    }

    async fn locate(
        &self,
        key: &ObjectKey,
        range: Range<u64>,
        _lifetime: Duration,
    ) -> Result<String, Error> {
        let fault = self
            .inject_before_call(StoreOperation::Locate, key.as_str())
            .await?;
        let url = format!("mem:{key}{}", range_fragment(&range));
        inject_after_call(fault.as_ref(), StoreOperation::Locate, key.as_str(), url)
    }
}

/// A failure of a real store or network that [`MemoryStore`] can simulate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The call returns `Unavailable` and has no effect.
    FailBefore,
    /// The call takes effect but returns `Unavailable`, as if the response was lost.
    TimeoutAfter,
    /// The call returns `Unavailable` with this retry delay and has no effect.
    Busy(Duration),
    /// The call returns `Refused` and has no effect.
    Refuse,
    /// A `get` returns `Expired`, as it would for an expired URL.
    Expire,
    /// The call returns `NotFound` even if the object exists.
    NotFound,
    /// A `get` sees the object truncated to `len` bytes.
    TruncateBody { len: u64 },
    /// A `get` returns one flipped bit.
    FlipBit {
        /// The index of the bit, modulo the size of the response.
        bit: u64,
    },
    /// The call is delayed by this long on tokio's clock.
    Delay(Duration),
    /// The call never completes and has no effect.
    Hang,
}

impl Fault {
    /// Corrupts a `get` response that starts at byte `start` of the object.
    fn corrupt_response(&self, object: &mut Object, start: u64) {
        if let Self::TruncateBody { len } = self {
            object.total_len = object.total_len.min(*len);
            let left = usize::try_from(len.saturating_sub(start)).unwrap_or(usize::MAX);
            object.bytes.truncate(left);
        } else if let Self::FlipBit { bit } = self {
            object.bytes = with_flipped_bit(&object.bytes, *bit);
        }
    }
}

fn with_flipped_bit(bytes: &Bytes, bit: u64) -> Bytes {
    let mut changed = bytes.to_vec();
    let bits = u64::try_from(changed.len())
        .unwrap_or(u64::MAX)
        .saturating_mul(8);
    let bit = bit.checked_rem(bits).unwrap_or(0);
    let at = usize::try_from(bit / 8).unwrap_or(usize::MAX);
    if let Some(byte) = changed.get_mut(at) {
        *byte ^= 1 << (bit % 8);
    }
    changed.into()
}

/// The rates of random faults, per 1,000 calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultRates {
    pub fail_before: u16,
    pub timeout_after: u16,
    /// The rate of [`Fault::NotFound`] for `get`.
    pub not_found: u16,
    /// The rate of [`Fault::TruncateBody`] for `get`. The cut is within the first MiB.
    pub cut_body: u16,
    /// The rate of [`Fault::FlipBit`] for `get`.
    pub wrong_bit: u16,
    /// The rate of [`Fault::Delay`]. The delay is at most 10 s.
    pub delay: u16,
}

/// The configured faults and their counters.
#[derive(Debug, Default)]
struct Faults {
    next: HashMap<StoreOperation, VecDeque<Fault>>,
    random: Option<(FaultRates, SeededEntropy)>,
    /// Objects with this key suffix are lost after their put.
    lost_suffix: Option<&'static str>,
    /// The key suffix of the puts that share the slow link, and the duration of each.
    slow_puts: Option<(&'static str, Duration)>,
    /// The start time of each put on the slow link.
    slow_put_starts: Vec<Instant>,
    /// The object that cannot be deleted.
    locked: Option<ObjectKey>,
    reports_versions: bool,
    /// The time until which the store reports that it awaits its credentials.
    awaits_credentials_until: Option<Instant>,
    injected: u64,
    calls: u64,
}

impl Faults {
    fn inject_lock(&mut self, key: &ObjectKey) -> bool {
        let is_locked = self.locked.as_ref() == Some(key);
        self.injected += u64::from(is_locked);
        is_locked
    }

    /// Registers a put and returns its duration, if it uses the slow link.
    fn begin_slow_put(&mut self, key: &ObjectKey, now: Instant) -> Option<Duration> {
        let (_, time) = self
            .slow_puts
            .filter(|(suffix, _)| key.as_str().ends_with(*suffix))?;
        self.slow_put_starts.push(now);
        Some(time)
    }

    /// Returns whether another slow put overlapped with the one that started at `started`.
    fn inject_overlap(&mut self, started: Instant, time: Duration) -> bool {
        let puts = self.slow_put_starts.iter();
        let overlapping = puts.filter(|other| started.max(**other) - started.min(**other) < time);
        let is_shared = overlapping.count() > 1;
        self.injected += u64::from(is_shared);
        is_shared
    }

    fn inject_loss(&mut self, key: &ObjectKey) -> bool {
        let is_lost = self
            .lost_suffix
            .is_some_and(|suffix| key.as_str().ends_with(suffix));
        self.injected += u64::from(is_lost);
        is_lost
    }

    fn take(&mut self, call: StoreOperation) -> Option<Fault> {
        self.calls += 1;
        let planned = self.next.get_mut(&call).and_then(VecDeque::pop_front);
        let fault = planned.or_else(|| {
            let (rates, entropy) = self.random.as_ref()?;
            draw_random_fault(*rates, call, entropy)
        });
        self.injected += u64::from(fault.is_some());
        fault
    }
}

/// Picks a random fault. It always draws two numbers, so that changing one rate does not shift the
/// sequence for later calls.
fn draw_random_fault(
    rates: FaultRates,
    call: StoreOperation,
    entropy: &SeededEntropy,
) -> Option<Fault> {
    let FaultRates {
        fail_before,
        timeout_after,
        not_found,
        cut_body,
        wrong_bit,
        delay,
    } = rates;
    let of_get = |rate| if call == StoreOperation::Get { rate } else { 0 };
    let mut roll = entropy.u64() % 1000;
    let detail = entropy.u64();
    [
        (fail_before, Fault::FailBefore),
        (timeout_after, Fault::TimeoutAfter),
        (of_get(not_found), Fault::NotFound),
        (
            of_get(cut_body),
            Fault::TruncateBody {
                len: detail % (1 << 20),
            },
        ),
        (of_get(wrong_bit), Fault::FlipBit { bit: detail }),
        (delay, Fault::Delay(Duration::from_millis(detail % 10_000))),
    ]
    .into_iter()
    .find_map(|(rate, fault)| {
        let rate = u64::from(rate);
        if roll < rate {
            return Some(fault);
        }
        roll -= rate;
        None
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object_store::{Condition, Error, ObjectKey, ObjectStore};

    const CONTENT: Bytes = Bytes::from_static(b"content");

    fn key() -> ObjectKey {
        "a".parse().unwrap()
    }

    async fn put(store: &MemoryStore) -> Result<(), Error> {
        store
            .put(&key(), CONTENT, Condition::Absent)
            .await
            .map(|_| ())
    }

    #[tokio::test]
    async fn queued_faults_fire_once_in_order() {
        let store = MemoryStore::new();
        store.fail_next(StoreOperation::Put, Fault::FailBefore);
        store.fail_next(StoreOperation::Put, Fault::TimeoutAfter);
        assert_eq!(store.list("", None).await.unwrap().objects, []);
        assert!(matches!(put(&store).await, Err(Error::Unavailable { .. })));
        assert_eq!(store.objects(), [], "the failed put must have no effect");
        assert!(matches!(put(&store).await, Err(Error::Unavailable { .. })));
        assert_eq!(
            store.objects(),
            [(key(), CONTENT)],
            "the timed-out put must take effect"
        );
        assert!(matches!(
            put(&store).await,
            Err(Error::ConditionFailed { .. })
        ));
        assert_eq!(store.faults_injected(), 2);
    }

    #[tokio::test]
    async fn lost_put_is_acknowledged_but_not_stored() {
        let store = MemoryStore::new();
        store.lose_puts("a");
        put(&store).await.unwrap();
        assert_eq!((store.objects().len(), store.faults_injected()), (0, 1));
        store
            .put(&"b".parse().unwrap(), CONTENT, Condition::Absent)
            .await
            .unwrap();
        store.clear_faults();
        put(&store).await.unwrap();
        assert_eq!(store.objects().len(), 2);
        store.lose(&key());
        assert_eq!(store.objects().len(), 1);
    }

    #[tokio::test]
    async fn calls_and_changes_are_counted() {
        let store = MemoryStore::new();
        put(&store).await.unwrap();
        put(&store).await.unwrap_err();
        store.get(&key(), 0..1).await.unwrap();
        store.clear_faults();
        assert_eq!((store.calls(), store.changes()), (3, 1));
        store.delete(&key()).await.unwrap();
        assert_eq!((store.calls(), store.changes()), (4, 2));
    }

    #[tokio::test]
    async fn body_faults_affect_only_one_response() {
        let store = MemoryStore::new();
        put(&store).await.unwrap();
        store.fail_next(StoreOperation::Get, Fault::TruncateBody { len: 4 });
        store.fail_next(StoreOperation::Get, Fault::TruncateBody { len: 4 });
        store.fail_next(StoreOperation::Get, Fault::FlipBit { bit: 8 });
        store.fail_next(StoreOperation::Get, Fault::NotFound);
        store.fail_next(StoreOperation::Get, Fault::Refuse);
        for (range, expected) in [(0..7, "cont"), (2..7, "nt"), (0..7, "cnntent")] {
            let object = store.get(&key(), range).await.unwrap();
            assert_eq!(object.bytes, Bytes::from_static(expected.as_bytes()));
        }
        assert!(matches!(
            store.get(&key(), 0..7).await,
            Err(Error::NotFound { .. })
        ));
        assert!(matches!(
            store.get(&key(), 0..7).await,
            Err(Error::Refused { .. })
        ));
        assert_eq!(store.get(&key(), 0..7).await.unwrap().bytes, CONTENT);
    }

    #[tokio::test(start_paused = true)]
    async fn calls_can_be_delayed_or_hang() {
        let store = MemoryStore::new();
        store.fail_next(StoreOperation::Put, Fault::Delay(Duration::from_secs(5)));
        let start = Instant::now();
        put(&store).await.unwrap();
        assert_eq!(start.elapsed(), Duration::from_secs(5));
        store.fail_next(StoreOperation::Delete, Fault::Hang);
        let key = key();
        let delete = store.delete(&key);
        assert!(
            tokio::time::timeout(Duration::from_secs(3600), delete)
                .await
                .is_err()
        );
        assert_eq!(store.objects().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn random_faults_are_deterministic() {
        let rates = FaultRates {
            fail_before: 100,
            timeout_after: 100,
            ..FaultRates::default()
        };
        let mut traces = Vec::new();
        for seed in [1, 1, 2] {
            let store = MemoryStore::new();
            store.fail_at_random(rates, seed);
            let mut trace = Vec::new();
            for _ in 0..200 {
                trace.push(store.put(&key(), CONTENT, Condition::None).await.is_ok());
            }
            assert!(
                (20..60).contains(&store.faults_injected()),
                "{}",
                store.faults_injected()
            );
            store.fail_next(StoreOperation::Get, Fault::FailBefore);
            store.clear_faults();
            assert!(store.get(&key(), 0..1).await.is_ok());
            traces.push(trace);
        }
        assert_eq!(traces[0], traces[1]);
        assert_ne!(traces[0], traces[2]);
    }

    #[tokio::test(start_paused = true)]
    async fn overlapping_slow_puts_time_out() {
        let store = MemoryStore::new();
        store.slow_down_puts("a", Duration::from_secs(5));
        let start = Instant::now();
        assert!(matches!(
            tokio::join!(put(&store), put(&store)),
            (Err(_), Err(_))
        ));
        put(&store).await.unwrap();
        assert_eq!(
            (start.elapsed(), store.faults_injected()),
            (Duration::from_secs(10), 2)
        );
    }
}
