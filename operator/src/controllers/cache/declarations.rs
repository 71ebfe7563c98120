//! The [`DeclarationCache`], which mirrors the streams and subscriptions declared in each Writer.
//!
//! A declaration that the Writer is known to hold is not sent again, so starting the operator costs
//! a few listings instead of one call per object. Listings are refreshed every few seconds, or less
//! often for a very large Writer, which corrects stale entries.
//!
//! There may be 100,000 streams, so entries are small, listings are processed page by page, and no
//! function copies all entries.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use pyramid_membership::admin::OBJECTS_MAX;
use pyramid_protocol::pb::{RECOVERED_UID, UNKNOWN_UID, v1 as pb};
use pyramid_runtime::{Clock as _, SystemClock};
use sha2::{Digest, Sha256};
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{Instant, timeout};

use super::stream_stats::StreamStats;
use super::writers::{WriterName, WriterTarget};
use crate::kubernetes::{is_namespace_name, is_object_name};
use crate::writer_client::{self, AdminError};

/// How long a failed listing is cached, so that the objects of an unresponsive Writer do not delay
/// those of other Writers. The next successful listing clears the failure.
pub(crate) const FAILURE_CACHE_TTL: Duration = Duration::from_secs(30);
/// How long a reconciliation waits for the first listing. The poll controller completes
/// listings that take longer.
const FIRST_LISTING_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a pass over all objects, for each object. It is 50 s for 100,000 objects.
const SCAN_PAUSE_PER_OBJECT: Duration = Duration::from_micros(500);

/// The limit for each UID and for the hash in a listed declaration. Real ones take 36 and 32 bytes.
const LISTED_FIELD_BYTES_MAX: usize = 64;

/// Returns the minimum pause between two passes over this many objects. It grows with their number,
/// so that periodic passes take a bounded share of the CPU.
pub(crate) fn scan_pause(objects: usize) -> Duration {
    SCAN_PAUSE_PER_OBJECT * objects.try_into().unwrap_or(u32::MAX)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum ObjectKind {
    Stream,
    Subscription,
}

/// Identifies a declaration by the kind, namespace and name of its Kubernetes object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ObjectKey {
    pub(crate) kind: ObjectKind,
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl ObjectKey {
    pub(crate) fn stream(namespace: &str, name: &str) -> Self {
        Self {
            kind: ObjectKind::Stream,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    pub(crate) fn subscription(namespace: &str, name: &str) -> Self {
        Self {
            kind: ObjectKind::Subscription,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    /// Returns the key of a listed declaration, or `None` if it does not belong to a Kubernetes
    /// object.
    fn from_listing(object: &pb::ConfiguredObject) -> Option<Self> {
        let kind = match object.kind.as_str() {
            "stream" => ObjectKind::Stream,
            "subscription" => ObjectKind::Subscription,
            _ => return None,
        };
        let uids = object
            .object
            .iter()
            .flat_map(|it| [it.uid.len(), it.namespace_uid.len()]);
        if uids
            .chain([object.content_sha256.len()])
            .any(|len| len > LISTED_FIELD_BYTES_MAX)
        {
            return None;
        }
        let (namespace, name) = object.name.split_once('/')?;
        // A tenant can run its own image as a Writer, and the key becomes part of request paths.
        (is_namespace_name(namespace) && is_object_name(name)).then(|| Self {
            kind,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    }
}

/// Formats the key as the Writer names the declaration.
impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// A stream or subscription as it is declared in a Writer.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Declaration {
    /// The Kubernetes object that declared it most recently.
    pub(crate) object: pb::ObjectRef,
    pub(crate) content_sha256: Bytes,
    /// The stream id, or 0 for a subscription.
    pub(crate) stream_id: u64,
    /// The stream statistics, or `None` for a subscription.
    pub(crate) info: Option<StreamStats>,
}

impl Declaration {
    pub(crate) fn matches(&self, wanted: &DesiredState) -> bool {
        self.object == wanted.object && self.content_sha256 == wanted.content_sha256
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.info.as_ref().is_some_and(|info| info.closed)
    }

    /// Returns whether a purge annotation with these `ids` applies to this stream. It never applies
    /// while a recovery has left the stream without an owner, because its Stream may still exist, or
    /// may not have been restored yet.
    pub(crate) fn is_marked_for_purge(&self, ids: &BTreeSet<u64>) -> bool {
        ids.contains(&self.stream_id) && !matches!(&*self.object.uid, RECOVERED_UID | UNKNOWN_UID)
    }
}

/// The declaration that a Writer should hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DesiredState {
    pub(crate) object: pb::ObjectRef,
    pub(crate) content_sha256: Bytes,
}

impl DesiredState {
    /// Returns the declaration that the Writer holds after it has accepted this one.
    pub(crate) fn to_declaration(&self, stream_id: u64, info: Option<StreamStats>) -> Declaration {
        let Self {
            object,
            content_sha256,
        } = self.clone();
        Declaration {
            object,
            content_sha256,
            stream_id,
            info,
        }
    }

    pub(crate) fn stream(put: &pb::PutStream) -> Self {
        let content = pb::PutStream {
            object: None,
            expected: None,
            ..put.clone()
        };
        Self {
            object: put.object.clone().unwrap_or_default(),
            content_sha256: sha256(&content),
        }
    }

    /// Hashes `put` as the Writer does.
    pub(crate) fn subscription(put: &pb::PutSubscription) -> Self {
        let content = put.content();
        Self {
            object: put.object.clone().unwrap_or_default(),
            content_sha256: sha256(&content),
        }
    }
}

fn sha256(content: &impl Message) -> Bytes {
    Sha256::digest(content.encode_to_vec()).to_vec().into()
}

/// The cached state of one name in a Writer.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct DeclarationState {
    /// The Writer's declaration, if it has one.
    pub(crate) declared: Option<Declaration>,
    /// The last declaration that this process sent. If the Writer holds a different one, it has
    /// drifted.
    pub(crate) last_sent: Option<DesiredState>,
}

/// The declarations of all Writers. The key includes the cluster id, because a recreated Writer
/// holds none of its predecessor's declarations.
#[derive(Default)]
pub(crate) struct DeclarationCache {
    writers: Mutex<HashMap<WriterTarget, Arc<WriterState>>>,
}

#[derive(Default)]
struct WriterState {
    state: Mutex<CacheState>,
    /// The lock that is held during the first listing, so that concurrent reconciliations share it.
    listing_lock: AsyncMutex<()>,
}

#[derive(Default)]
struct CacheState {
    /// Whether a listing has completed.
    is_synced: bool,
    /// The start of the last complete listing in Unix milliseconds. No statistics are older.
    listed_at_ms: u64,
    /// The end of the pause after the last complete listing.
    next_listing_at: Option<Instant>,
    entries: HashMap<ObjectKey, CacheEntry>,
    /// The number of local changes so far.
    changes: u64,
    /// The number of listings started so far.
    listings: u64,
    /// The listings up to this number are void, because the entries exceeded their limit.
    void_listings: u64,
    last_failure: Option<(Instant, AdminError)>,
    /// The last time that a first listing timed out although it was making progress.
    last_slow_listing: Option<Instant>,
}

#[derive(Default)]
struct CacheEntry {
    state: DeclarationState,
    /// The value of [`CacheState::changes`] at the last local change of this entry.
    changed_at_version: u64,
    /// The number of the latest listing that contained this entry.
    last_listing: u64,
    /// The UID of the Stream that reattached to the records of a previous one. Its condition
    /// records this permanently, but reconciliations in quick succession may see stale conditions.
    reattached_uid: Option<String>,
}

/// A listing in progress.
#[derive(Clone, Copy, Debug)]
struct ActiveListing {
    number: u64,
    /// The value of [`CacheState::changes`] at the start. Later local changes take precedence over
    /// the listing.
    changes_at_start: u64,
    started_at_ms: u64,
}

impl CacheState {
    fn lookup(&self, name: &ObjectKey) -> DeclarationState {
        self.entries
            .get(name)
            .map(|entry| entry.state.clone())
            .unwrap_or_default()
    }

    /// Returns the result of a lookup, or `None` if the Writer must be asked. A failed or slow
    /// listing is the result for `ttl`.
    fn cached(
        &self,
        name: &ObjectKey,
        ttl: Duration,
    ) -> Option<Result<Option<DeclarationState>, AdminError>> {
        if self.is_synced {
            return Some(Ok(Some(self.lookup(name))));
        }
        match (&self.last_failure, self.last_slow_listing) {
            (Some((at, error)), _) if at.elapsed() < ttl => Some(Err(error.clone())),
            (_, Some(at)) if at.elapsed() < ttl => Some(Ok(None)),
            _ => None,
        }
    }

    /// Records that the first listing exceeded [`FIRST_LISTING_TIMEOUT`]. If pages have arrived,
    /// the Writer is only large, and reporting a failure would make all of its Streams unready.
    fn record_timeout(&mut self, writer: &WriterName) {
        if self.entries.is_empty() {
            let message = "the initial listing has not completed yet".to_owned();
            let error = AdminError::Unreachable {
                address: writer.to_string(),
                message,
            };
            self.last_failure = Some((Instant::now(), error));
        } else {
            self.last_slow_listing = Some(Instant::now());
        }
    }
}

impl DeclarationCache {
    /// Returns the cached state of `name`, after reading the Writer's first listing if necessary.
    /// Returns `None` if that listing is making progress but takes longer.
    pub(crate) async fn lookup(
        &self,
        writers: &writer_client::WriterPool,
        writer: &WriterTarget,
        name: &ObjectKey,
    ) -> Result<Option<DeclarationState>, AdminError> {
        let view = self.writer_state(writer);
        let _reading = view.listing_lock.lock().await;
        loop {
            if let Some(cached) = view.state.lock().cached(name, FAILURE_CACHE_TTL) {
                return cached;
            }
            match timeout(FIRST_LISTING_TIMEOUT, Box::pin(self.read(writers, writer))).await {
                Ok(read) => return read.map(|_| Some(view.state.lock().lookup(name))),
                Err(_elapsed) => view.state.lock().record_timeout(&writer.name),
            }
        }
    }

    /// Works like [`Self::lookup`], but waits only for a Writer that was never asked. The retries
    /// are left to the poller, so a silent Writer does not delay the objects of other Writers.
    pub(crate) async fn lookup_without_retry(
        &self,
        writers: &writer_client::WriterPool,
        writer: &WriterTarget,
        name: &ObjectKey,
    ) -> Result<Option<DeclarationState>, AdminError> {
        let view = self.writer_state(writer);
        if let Some(cached) = view.state.lock().cached(name, Duration::MAX) {
            return cached;
        }
        self.lookup(writers, writer, name).await
    }

    /// Refreshes the cache from a listing and returns the names that have drifted. On failure, the
    /// pages received so far are applied and all other entries are kept.
    pub(crate) async fn read(
        &self,
        writers: &writer_client::WriterPool,
        writer: &WriterTarget,
    ) -> Result<Vec<ObjectKey>, AdminError> {
        let listing = self.start_listing(writer);
        let listed = async {
            let replica = writer.leader(writers)?;
            replica
                .list_config(|page| self.add_page(writer, listing, page))
                .await?;
            self.check_listing(writer, listing)
        };
        match listed.await {
            Ok(()) => Ok(self.finish_listing(writer, listing)),
            Err(error) => {
                self.writer_state(writer).state.lock().last_failure =
                    Some((Instant::now(), error.clone()));
                Err(error)
            }
        }
    }

    /// Returns whether the [`scan_pause`] after the Writer's last listing is over.
    pub(crate) fn is_listing_due(&self, writer: &WriterTarget) -> bool {
        self.writer_state(writer)
            .state
            .lock()
            .next_listing_at
            .is_none_or(|at| at <= Instant::now())
    }

    /// Returns true once if a slow first listing has completed. The caller must then enqueue the
    /// objects whose lookups returned `None`.
    pub(crate) fn take_deferred_lookups(&self, writer: &WriterTarget) -> bool {
        let view = self.writer_state(writer);
        let mut state = view.state.lock();
        state.is_synced && state.last_slow_listing.take().is_some()
    }

    /// Forgets a cached failure and ends the pause between listings, so that the next lookup or poll
    /// calls the Writer immediately.
    pub(crate) fn clear_failure(&self, writer: &WriterName) {
        let writers = self.writers.lock();
        for (_, view) in writers.iter().filter(|(other, _)| other.name == *writer) {
            let mut state = view.state.lock();
            state.last_failure = None;
            state.next_listing_at = None;
        }
    }

    /// Returns the keys of the Writer's declarations that satisfy `is_wanted`.
    pub(crate) fn names(
        &self,
        writer: &WriterTarget,
        is_wanted: impl Fn(&ObjectKey, &Declaration) -> bool,
    ) -> Vec<ObjectKey> {
        let view = self.writer_state(writer);
        let state = view.state.lock();
        let found = state.entries.iter().filter(|(name, entry)| {
            entry
                .state
                .declared
                .as_ref()
                .is_some_and(|declared| is_wanted(name, declared))
        });
        found.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the statistics of a stream if the object with `uid` declared it most recently.
    pub(crate) fn stream_stats(
        &self,
        writer: &WriterTarget,
        name: &ObjectKey,
        uid: &str,
    ) -> Option<StreamStats> {
        let declared = self.declaration(writer, name)?;
        declared.info.filter(|_| declared.object.uid == uid)
    }

    /// Returns the oldest [`StreamStats::recovery_point_ms`] of the Writer's streams, or `None`
    /// before its first listing.
    pub(crate) fn recovery_point_ms(&self, writer: &WriterTarget) -> Option<u64> {
        let view = self.writer_state(writer);
        let state = view.state.lock();
        let streams = state
            .entries
            .values()
            .filter_map(|entry| entry.state.declared.as_ref()?.info.as_ref());
        let oldest = streams
            .map(|info| info.recovery_point_ms)
            .filter(|ms| *ms > 0)
            .min();
        state.is_synced.then(|| oldest.unwrap_or(0))
    }

    /// Returns the start of the Writer's last complete listing in Unix milliseconds, or 0.
    pub(crate) fn listed_at_ms(&self, writer: &WriterTarget) -> u64 {
        self.writer_state(writer).state.lock().listed_at_ms
    }

    pub(crate) fn declaration(
        &self,
        writer: &WriterTarget,
        name: &ObjectKey,
    ) -> Option<Declaration> {
        self.writer_state(writer).state.lock().lookup(name).declared
    }

    pub(crate) fn has_declaration(&self, writer: &WriterTarget, name: &ObjectKey) -> bool {
        self.declaration(writer, name).is_some()
    }

    /// Returns whether a listing of the Writer has completed, so that absent entries can be trusted.
    pub(crate) fn is_synced(&self, writer: &WriterTarget) -> bool {
        self.writer_state(writer).state.lock().is_synced
    }

    /// Returns those of `writers` that hold a declaration of `name`.
    pub(crate) fn writers_declaring<'a>(
        &self,
        writers: &'a [WriterTarget],
        name: &ObjectKey,
    ) -> Vec<&'a WriterTarget> {
        writers
            .iter()
            .filter(|writer| self.has_declaration(writer, name))
            .collect()
    }

    /// Records a declaration that the Writer has accepted.
    pub(crate) fn put(
        &self,
        writer: &WriterTarget,
        name: &ObjectKey,
        wanted: DesiredState,
        declared: Declaration,
    ) {
        self.change(writer, name, |known| {
            *known = DeclarationState {
                declared: Some(declared),
                last_sent: Some(wanted),
            };
        });
    }

    /// Records that the Stream with `uid` reattached to the records of a previous one.
    pub(crate) fn mark_reattached(&self, writer: &WriterTarget, name: &ObjectKey, uid: String) {
        let view = self.writer_state(writer);
        let mut state = view.state.lock();
        state
            .entries
            .entry(name.clone())
            .or_default()
            .reattached_uid = Some(uid);
    }

    /// Returns whether the Stream with `uid` reattached to previous records in any Writer.
    pub(crate) fn is_reattached(&self, name: &ObjectKey, uid: Option<&str>) -> bool {
        uid.is_some()
            && self.writers.lock().values().any(|view| {
                let state = view.state.lock();
                state
                    .entries
                    .get(name)
                    .is_some_and(|entry| entry.reattached_uid.as_deref() == uid)
            })
    }

    /// Records that the operator closed or reopened the stream.
    pub(crate) fn set_closed(&self, writer: &WriterTarget, name: &ObjectKey, closed: bool) {
        self.change(writer, name, |known| {
            if let Some(info) = known
                .declared
                .as_mut()
                .and_then(|declared| declared.info.as_mut())
            {
                info.closed = closed;
            }
            if closed {
                // No object requests a closed stream, so it must not be reported as drift.
                known.last_sent = None;
            }
        });
    }

    /// Records that the operator deleted the declaration.
    pub(crate) fn record_removal(&self, writer: &WriterTarget, name: &ObjectKey) {
        self.change(writer, name, |known| *known = DeclarationState::default());
    }

    /// Drops the state of all Writers except `writers`.
    pub(crate) fn retain(&self, writers: &[WriterTarget]) {
        let is_one = |known: &WriterTarget| {
            writers
                .iter()
                .any(|other| other.name == known.name && other.cluster_id == known.cluster_id)
        };
        self.writers.lock().retain(|known, _| is_one(known));
    }

    fn change(
        &self,
        writer: &WriterTarget,
        name: &ObjectKey,
        change: impl FnOnce(&mut DeclarationState),
    ) {
        let view = self.writer_state(writer);
        let mut state = view.state.lock();
        state.changes += 1;
        let changed = state.changes;
        let entry = state.entries.entry(name.clone()).or_default();
        entry.changed_at_version = changed;
        change(&mut entry.state);
    }

    fn start_listing(&self, writer: &WriterTarget) -> ActiveListing {
        let view = self.writer_state(writer);
        let mut state = view.state.lock();
        state.listings += 1;
        ActiveListing {
            number: state.listings,
            changes_at_start: state.changes,
            started_at_ms: SystemClock.wall_ms(),
        }
    }

    fn add_page(
        &self,
        writer: &WriterTarget,
        listing: ActiveListing,
        page: Vec<pb::ConfiguredObject>,
    ) {
        let len_max = OBJECTS_MAX.saturating_sub(self.neighbor_entries(writer));
        let view = self.writer_state(writer);
        let mut state = view.state.lock();
        if listing.number <= state.void_listings {
            return;
        }
        for listed in page {
            let Some(name) = ObjectKey::from_listing(&listed) else {
                continue;
            };
            let pb::ConfiguredObject {
                object,
                content_sha256,
                stream_id,
                stream,
                ..
            } = listed;
            let declared = Declaration {
                object: object.unwrap_or_default(),
                // Copy the hash, because the decoded slice would keep the whole page in memory.
                content_sha256: Bytes::copy_from_slice(&content_sha256),
                stream_id,
                info: stream.as_ref().map(StreamStats::from),
            };
            let entry = state.entries.entry(name).or_default();
            // Two listings may run concurrently.
            entry.last_listing = entry.last_listing.max(listing.number);
            if entry.changed_at_version <= listing.changes_at_start {
                entry.state.declared = Some(declared);
            }
        }
        // The limit of one listing is not enough: failed listings add up, and so do Writers.
        if state.entries.len() > len_max {
            state.entries = HashMap::new();
            state.is_synced = false;
            state.void_listings = state.listings;
        }
    }

    /// Counts the entries of the other Writers in the namespace of `writer`.
    fn neighbor_entries(&self, writer: &WriterTarget) -> usize {
        let writers = self.writers.lock();
        let neighbors = writers
            .iter()
            .filter(|(other, _)| other.name.namespace == writer.name.namespace && *other != writer);
        neighbors
            .map(|(_, view)| view.state.lock().entries.len())
            .sum()
    }

    /// Fails if pages of the listing were dropped because the namespace exceeded its limit.
    fn check_listing(
        &self,
        writer: &WriterTarget,
        listing: ActiveListing,
    ) -> Result<(), AdminError> {
        if listing.number > self.writer_state(writer).state.lock().void_listings {
            return Ok(());
        }
        let message = format!(
            "the Writers in namespace {} list more than {OBJECTS_MAX} streams and subscriptions; \
             spread them over several namespaces",
            writer.name.namespace
        );
        Err(AdminError::Internal { message })
    }

    /// Drops the declarations that were missing from a complete listing, and returns the names that
    /// have drifted.
    fn finish_listing(&self, writer: &WriterTarget, listing: ActiveListing) -> Vec<ObjectKey> {
        let view = self.writer_state(writer);
        let mut state = view.state.lock();
        let mut differs = Vec::new();
        state.entries.retain(|name, entry| {
            if entry.changed_at_version > listing.changes_at_start {
                return true;
            }
            if entry.last_listing < listing.number {
                entry.state.declared = None;
            }
            let DeclarationState {
                declared,
                last_sent: put,
            } = &entry.state;
            if let Some(put) = put
                && !declared
                    .as_ref()
                    .is_some_and(|declared| declared.matches(put) && !declared.is_closed())
            {
                differs.push(name.clone());
            }
            declared.is_some() || put.is_some()
        });
        state.is_synced = true;
        state.listed_at_ms = listing.started_at_ms;
        state.next_listing_at = Some(Instant::now() + scan_pause(state.entries.len()));
        state.last_failure = None;
        differs
    }

    fn writer_state(&self, writer: &WriterTarget) -> Arc<WriterState> {
        Arc::clone(self.writers.lock().entry(writer.clone()).or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controllers::cache::writers::WriterName;

    fn writer() -> WriterTarget {
        let name = WriterName {
            namespace: "a".into(),
            name: "w".into(),
        };
        WriterTarget {
            name,
            cluster_id: [7; 16],
        }
    }

    fn object(generation: u64) -> pb::ObjectRef {
        pb::ObjectRef {
            uid: "u".into(),
            generation,
            ..Default::default()
        }
    }

    fn declaration(generation: u64, closed: bool) -> Declaration {
        Declaration {
            object: object(generation),
            content_sha256: Bytes::from_static(b"x"),
            stream_id: 5,
            info: Some(StreamStats {
                closed,
                ..StreamStats::default()
            }),
        }
    }

    fn desired_state(generation: u64) -> DesiredState {
        DesiredState {
            object: object(generation),
            content_sha256: Bytes::from_static(b"x"),
        }
    }

    fn listed_object(name: &str, declared: &Declaration) -> pb::ConfiguredObject {
        pb::ConfiguredObject {
            kind: "stream".into(),
            name: name.into(),
            object: Some(declared.object.clone()),
            content_sha256: declared.content_sha256.clone(),
            stream_id: declared.stream_id,
            stream: declared.info.as_ref().map(|info| pb::StreamInfo {
                closed: info.closed,
                ..pb::StreamInfo::default()
            }),
        }
    }

    /// Applies a listing with one object per page.
    fn apply_listing(
        declarations: &DeclarationCache,
        objects: Vec<pb::ConfiguredObject>,
    ) -> Vec<ObjectKey> {
        let listing = declarations.start_listing(&writer());
        for object in objects {
            declarations.add_page(&writer(), listing, vec![object]);
        }
        declarations.finish_listing(&writer(), listing)
    }

    fn all_declarations(
        declarations: &DeclarationCache,
        writer: &WriterTarget,
    ) -> Vec<(ObjectKey, Declaration)> {
        let mut names = declarations.names(writer, |_, _| true);
        names.sort();
        let declared = |name: ObjectKey| {
            let declared = declarations.declaration(writer, &name).unwrap();
            (name, declared)
        };
        names.into_iter().map(declared).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn slow_first_listing_fails_only_without_progress() {
        let writers = writer_client::WriterPool::plain(Arc::new(pyramid_runtime::net::TcpConnect));
        let orders = ObjectKey::stream("shop", "orders");
        let after_timeout = async |page| {
            let declarations = DeclarationCache::default();
            declarations.add_page(&writer(), declarations.start_listing(&writer()), page);
            declarations
                .writer_state(&writer())
                .state
                .lock()
                .record_timeout(&writer().name);
            let known = declarations.lookup(&writers, &writer(), &orders).await;
            known.map_err(|error| error.to_string())
        };
        assert_eq!(
            after_timeout(vec![listed_object("bank/a", &declaration(1, false))]).await,
            Ok(None)
        );
        let error = "no response from a/w: the initial listing has not completed yet";
        assert_eq!(after_timeout(Vec::new()).await, Err(error.to_owned()));
    }

    #[test]
    fn deferred_lookups_resume_once_after_the_listing() {
        let declarations = DeclarationCache::default();
        let listing = declarations.start_listing(&writer());
        let page = vec![listed_object("bank/a", &declaration(1, false))];
        declarations.add_page(&writer(), listing, page);
        declarations
            .writer_state(&writer())
            .state
            .lock()
            .record_timeout(&writer().name);
        assert!(!declarations.take_deferred_lookups(&writer()));
        declarations.finish_listing(&writer(), listing);
        assert_eq!(
            [(); 2].map(|()| declarations.take_deferred_lookups(&writer())),
            [true, false]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn pause_between_listings_grows_with_their_size() {
        for (streams, pause_ms) in [(20, 10), (2_000, 1_000)] {
            let declarations = DeclarationCache::default();
            assert!(declarations.is_listing_due(&writer()));
            let listed = |number| listed_object(&format!("shop/s{number}"), &declaration(1, false));
            apply_listing(&declarations, (0..streams).map(listed).collect());
            tokio::time::advance(Duration::from_millis(pause_ms - 1)).await;
            assert!(!declarations.is_listing_due(&writer()));
            tokio::time::advance(Duration::from_millis(1)).await;
            assert!(declarations.is_listing_due(&writer()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn writer_is_listed_again_as_soon_as_it_recovers() {
        let declarations = DeclarationCache::default();
        apply_listing(
            &declarations,
            vec![listed_object("shop/a", &declaration(1, false))],
        );
        assert!(!declarations.is_listing_due(&writer()));
        declarations.clear_failure(&writer().name);
        assert!(declarations.is_listing_due(&writer()));
    }

    #[test]
    fn drift_is_reported_by_every_listing() {
        let declarations = DeclarationCache::default();
        let orders = ObjectKey::stream("shop", "orders");
        declarations.put(&writer(), &orders, desired_state(2), declaration(2, false));
        let list = |objects| apply_listing(&declarations, objects);
        let none: [ObjectKey; 0] = [];
        assert_eq!(
            list(vec![listed_object("shop/orders", &declaration(2, false))]),
            none
        );
        let other = Declaration {
            content_sha256: Bytes::from_static(b"y"),
            ..declaration(2, false)
        };
        for drift in [declaration(1, false), declaration(2, true), other] {
            assert_eq!(
                list(vec![listed_object("shop/orders", &drift)]),
                std::slice::from_ref(&orders),
                "{drift:?}"
            );
        }
        assert_eq!(list(Vec::new()), std::slice::from_ref(&orders));
        assert_eq!(list(Vec::new()), [orders]);
    }

    #[test]
    fn local_change_wins_over_concurrent_listing() {
        let declarations = DeclarationCache::default();
        let [orders, bills] = ["orders", "bills"].map(|name| ObjectKey::stream("shop", name));
        let listing = declarations.start_listing(&writer());
        declarations.put(&writer(), &orders, desired_state(2), declaration(2, false));
        let old = [("shop/orders", 1), ("shop/bills", 1), ("no-object", 1)];
        let old =
            old.map(|(name, generation)| listed_object(name, &declaration(generation, false)));
        let none: [ObjectKey; 0] = [];
        declarations.add_page(&writer(), listing, old.to_vec());
        assert_eq!(declarations.finish_listing(&writer(), listing), none);
        let expected = [
            (bills.clone(), declaration(1, false)),
            (orders, declaration(2, false)),
        ];
        assert_eq!(all_declarations(&declarations, &writer()), expected);
        assert_eq!(
            declarations.writers_declaring(&[writer()], &bills),
            [&writer()]
        );
        declarations.record_removal(&writer(), &bills);
        assert_eq!(
            declarations.writers_declaring(&[writer()], &bills),
            [] as [&WriterTarget; 0]
        );
    }

    #[test]
    fn reattachment_is_remembered_by_uid() {
        let declarations = DeclarationCache::default();
        let orders = ObjectKey::stream("shop", "orders");
        declarations.put(&writer(), &orders, desired_state(1), declaration(1, false));
        assert!(!declarations.is_reattached(&orders, Some("mine")));
        declarations.mark_reattached(&writer(), &orders, "mine".to_owned());
        // The marker survives listings and later declarations.
        apply_listing(
            &declarations,
            vec![listed_object("shop/orders", &declaration(1, false))],
        );
        declarations.put(&writer(), &orders, desired_state(2), declaration(2, false));
        assert!(declarations.is_reattached(&orders, Some("mine")));
        assert!(!declarations.is_reattached(&orders, Some("other")));
        assert!(!declarations.is_reattached(&orders, None));
    }

    #[test]
    fn recreated_writer_has_no_declarations() {
        let declarations = DeclarationCache::default();
        let orders = ObjectKey::stream("shop", "orders");
        declarations.put(&writer(), &orders, desired_state(1), declaration(1, false));
        let recreated = WriterTarget {
            cluster_id: [8; 16],
            ..writer()
        };
        assert!(all_declarations(&declarations, &recreated).is_empty());
        declarations.retain(&[recreated]);
        assert!(all_declarations(&declarations, &writer()).is_empty());
    }

    #[test]
    fn incomplete_listing_removes_nothing() {
        let declarations = DeclarationCache::default();
        let [orders, bills] =
            ["shop/orders", "shop/bills"].map(|name| listed_object(name, &declaration(1, false)));
        apply_listing(&declarations, vec![bills.clone(), orders]);
        let broken = declarations.start_listing(&writer());
        declarations.add_page(&writer(), broken, vec![bills.clone()]);
        assert_eq!(all_declarations(&declarations, &writer()).len(), 2);
        apply_listing(&declarations, vec![bills]);
        assert_eq!(all_declarations(&declarations, &writer()).len(), 1);
    }

    #[test]
    fn recovery_point_is_the_oldest_unshipped_record() {
        let declarations = DeclarationCache::default();
        assert_eq!(
            declarations.recovery_point_ms(&writer()),
            None,
            "no listing has been read yet"
        );
        let stream = |name: &str, recovery_point_ms| {
            let stream = pb::StreamInfo {
                recovery_point_ms,
                ..pb::StreamInfo::default()
            };
            pb::ConfiguredObject {
                stream: Some(stream),
                ..listed_object(name, &declaration(1, false))
            }
        };
        apply_listing(&declarations, vec![stream("shop/a", 0)]);
        assert_eq!(declarations.recovery_point_ms(&writer()), Some(0));
        assert_ne!(declarations.listed_at_ms(&writer()), 0);
        apply_listing(
            &declarations,
            vec![
                stream("shop/a", 0),
                stream("shop/b", 3),
                stream("shop/c", 2),
            ],
        );
        assert_eq!(declarations.recovery_point_ms(&writer()), Some(2));
    }

    #[test]
    fn listed_name_that_is_a_path_is_ignored() {
        let key = |name: &str| {
            let kind = "stream".to_owned();
            let name = name.to_owned();
            ObjectKey::from_listing(&pb::ConfiguredObject {
                kind,
                name,
                ..Default::default()
            })
        };
        assert_eq!(key("shop/orders.v1").unwrap().to_string(), "shop/orders.v1");
        for name in ["shop/?watch=true", "shop/../../secrets/a", "../a", "shop/"] {
            assert_eq!(key(name), None, "{name}");
        }
    }

    #[test]
    fn listed_object_with_oversized_field_is_ignored() {
        let changes: [fn(&mut Declaration, String); 3] = [
            |it, text| it.object.uid = text,
            |it, text| it.object.namespace_uid = text,
            |it, text| it.content_sha256 = text.into(),
        ];
        for change in changes {
            let is_kept = |len| {
                let mut declared = declaration(1, false);
                change(&mut declared, "x".repeat(len));
                ObjectKey::from_listing(&listed_object("a/b", &declared)).is_some()
            };
            assert!(is_kept(LISTED_FIELD_BYTES_MAX) && !is_kept(LISTED_FIELD_BYTES_MAX + 1));
        }
    }

    #[test]
    fn writers_of_one_namespace_share_the_entry_limit() {
        let declarations = DeclarationCache::default();
        let list = |namespace: &str, name: &str, numbers: std::ops::Range<usize>| {
            let name = WriterName {
                namespace: namespace.into(),
                name: name.into(),
            };
            let writer = WriterTarget { name, ..writer() };
            let listing = declarations.start_listing(&writer);
            let page = numbers.map(|n| listed_object(&format!("a/{n}"), &declaration(1, false)));
            declarations.add_page(&writer, listing, page.collect());
            let len = declarations
                .writer_state(&writer)
                .state
                .lock()
                .entries
                .len();
            (declarations.check_listing(&writer, listing).is_ok(), len)
        };
        assert_eq!(list("a", "v", 1..OBJECTS_MAX), (true, OBJECTS_MAX - 1));
        assert_eq!(list("a", "w", 0..1), (true, 1));
        // The previous listing was never finished, so its entry still counts.
        assert_eq!(list("a", "w", 1..2), (false, 0));
        assert_eq!(list("a", "w", 1..2), (true, 1));
        assert_eq!(list("b", "w", 0..2), (true, 2));
    }
}
