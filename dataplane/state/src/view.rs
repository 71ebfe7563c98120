//! [`View`] shares the applied state within the process, and notifies tasks that wait for changes.
//!
//! The state machine is the only writer, and readers hold the lock briefly. After an entry is
//! applied, each subscriber of a stream that grew gets the stream added to its set and is woken.
//! Readers have no queue of records, so a slow reader pins no memory and a wakeup cannot be
//! lost.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock};
use pyramid_protocol::pb::stored::v1::SnapshotDescriptor;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::{LogId, StreamId, StreamName};
use tokio::sync::{Notify, watch};

use crate::bookmark::Bookmark;
use crate::entry::Entry;
use crate::live_index::LiveIndex;
use crate::outcome_journal::OutcomeJournal;
use crate::{ApplyResult, State, StateChange};

/// The number of configuration changes that the view remembers. A watcher that misses more than
/// this rescans everything.
const RECENT_CHANGES_MAX: usize = 1024;

/// The applied state, shared between tasks.
pub struct View {
    applied: RwLock<ViewContents>,
    subscribers: Mutex<Subscribers>,
    progress: watch::Sender<Option<LogId>>,
    configuration: watch::Sender<u64>,
    recent_changes: Mutex<RecentChanges>,
    /// The State after the latest `SnapshotPublished` entry, until it is taken to be hashed.
    to_hash: Mutex<Option<State>>,
    /// The set of the latest [`ChangedStreams`], while that exists.
    changed: Mutex<Weak<Mutex<BTreeSet<StreamId>>>>,
}

/// The streams whose records, seals or settings have changed since they were last taken.
pub struct ChangedStreams(Arc<Mutex<BTreeSet<StreamId>>>);

impl ChangedStreams {
    pub fn take(&self) -> BTreeSet<StreamId> {
        std::mem::take(&mut self.0.lock())
    }

    /// Marks streams as changed.
    pub fn extend(&self, streams: impl IntoIterator<Item = StreamId>) {
        self.0.lock().extend(streams);
    }
}

type Subscribers = HashMap<StreamId, Vec<Arc<ViewSubscriber>>>;

/// The most recent configuration changes.
#[derive(Default)]
struct RecentChanges {
    /// The total number of changes since startup.
    count: u64,
    /// The last [`RECENT_CHANGES_MAX`] changes, oldest first.
    newest: VecDeque<ConfigChange>,
}

/// The scope of a configuration change.
enum ConfigChange {
    /// One stream was created, deleted or changed.
    Stream(StreamId, StreamName),
    /// A subscription or the whole cluster changed.
    Any,
}

struct ViewContents {
    state: State,
    live: LiveIndex,
    outcomes: OutcomeJournal,
    /// The snapshot that this replica started from, which State may not refer to yet.
    installed_snapshot: Option<Arc<SnapshotDescriptor>>,
    changed_index: Option<u64>,
    /// The chunk commits since the newest snapshot and since this process started, by log index.
    commits: BTreeMap<u64, ChunkCommit>,
    bookmarks: Vec<Weak<Bookmark>>,
}

/// The appends that are in committed chunks after one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkCommit {
    /// The stream of the chunk.
    pub stream_id: StreamId,
    /// The log index and the position within the entry of the stream's first live append, or `None`
    /// if it has none.
    pub live_from: Option<(u64, u32)>,
}

impl From<StateImage> for ViewContents {
    fn from(image: StateImage) -> Self {
        let StateImage {
            state,
            live,
            outcomes,
            snapshot: installed_snapshot,
            changed_index,
        } = image;
        Self {
            state,
            live,
            outcomes,
            installed_snapshot,
            changed_index,
            commits: BTreeMap::new(),
            bookmarks: Vec::new(),
        }
    }
}

/// A point-in-time copy of the applied state.
#[derive(Clone, Debug, Default)]
pub struct StateImage {
    /// The replicated state.
    pub state: State,
    /// The log positions of the batches that are not in a committed chunk yet.
    pub live: LiveIndex,
    /// The appends and commands without effect since the newest snapshot.
    pub outcomes: OutcomeJournal,
    /// The newest snapshot that was published, or installed on this replica.
    pub snapshot: Option<Arc<SnapshotDescriptor>>,
    /// The index of the last entry with a user-visible change.
    pub changed_index: Option<u64>,
}

#[derive(Default)]
struct ViewSubscriber {
    grown: Mutex<BTreeSet<StreamId>>,
    wake: Notify,
}

impl View {
    /// Creates a view that starts from `image`.
    #[must_use]
    pub fn new(image: StateImage) -> Self {
        let applied = image.state.applied();
        Self {
            applied: RwLock::new(image.into()),
            subscribers: Mutex::default(),
            progress: watch::Sender::new(applied),
            configuration: watch::Sender::new(0),
            recent_changes: Mutex::default(),
            to_hash: Mutex::default(),
            changed: Mutex::default(),
        }
    }

    /// Applies the next entry and wakes the tasks that wait for it. Only the state machine calls
    /// this.
    pub fn apply(&self, at: LogId, entry: &Entry) -> ApplyResult {
        let (applied, configured) = {
            let mut contents = self.applied.write();
            let applied = contents.state.apply(at, entry);
            contents.live.apply(&applied);
            contents.outcomes.apply(&applied);
            for bookmark in contents.bookmarks.iter().filter_map(Weak::upgrade) {
                bookmark.apply(&applied, &contents.state);
            }
            if is_change(entry) {
                contents.changed_index = Some(at.index);
            }
            if matches!(
                entry,
                Entry::Control {
                    command: Command::SnapshotPublished(_),
                    ..
                }
            ) {
                *self.to_hash.lock() = Some(contents.state.clone());
                let archived = contents.state.snapshot().map_or(0, |it| it.index);
                contents.commits = contents.commits.split_off(&archived);
                let first_needed = contents.state.snapshot().map_or(0, |it| it.index + 1);
                contents.outcomes.forget_before(first_needed);
            }
            if let Some(StateChange::Shipped { stream_id, next }) = applied.change {
                let live_from = contents
                    .live
                    .batch_at(stream_id, next)
                    .map(|it| (it.index, it.op));
                contents.commits.insert(
                    at.index,
                    ChunkCommit {
                        stream_id,
                        live_from,
                    },
                );
            }
            let change = applied.change.as_ref();
            let configured = change.and_then(|change| config_change(change, &contents.state));
            (applied, configured)
        };
        self.progress.send_replace(Some(at));
        if let Some(configured) = configured {
            let count = self.recent_changes.lock().push(configured);
            self.configuration.send_replace(count);
        }
        let changed = applied.change.as_ref().and_then(changed_stream);
        let changed = applied
            .grown
            .iter()
            .map(|grown| grown.stream_id)
            .chain(changed);
        if let Some(tracked) = self.changed.lock().upgrade() {
            tracked.lock().extend(changed.clone());
        }
        self.wake(changed);
        applied
    }

    /// Replaces the state with that of an installed snapshot, and wakes every task that waits for a
    /// change. Only the state machine calls this.
    pub fn replace(&self, image: StateImage) {
        let applied = image.state.applied();
        {
            let mut contents = self.applied.write();
            for bookmark in contents.bookmarks.iter().filter_map(Weak::upgrade) {
                bookmark.invalidate();
            }
            *contents = image.into();
        }
        self.progress.send_replace(applied);
        let count = self.recent_changes.lock().push(ConfigChange::Any);
        self.configuration.send_replace(count);
        let watched: Vec<StreamId> = self.subscribers.lock().keys().copied().collect();
        self.wake(watched.into_iter());
    }

    /// Collects the streams that entries change from now on. An earlier result gets no more of them.
    pub fn track_changes(&self) -> ChangedStreams {
        let changed = Arc::default();
        *self.changed.lock() = Arc::downgrade(&changed);
        ChangedStreams(changed)
    }

    /// Remembers where all streams end now. Until it is dropped, a bookmark costs a lookup per append.
    #[must_use]
    pub fn bookmark(&self) -> Arc<Bookmark> {
        let mut contents = self.applied.write();
        let bookmark = Arc::new(Bookmark::new(&contents.state));
        contents.bookmarks.retain(|it| it.strong_count() > 0);
        contents.bookmarks.push(Arc::downgrade(&bookmark));
        bookmark
    }

    /// Takes the State after the latest `SnapshotPublished` entry. All replicas pass that point, so
    /// they can compare their hashes of it.
    pub fn take_state_to_hash(&self) -> Option<State> {
        self.to_hash.lock().take()
    }

    /// Calls `inspect` with the current state. It blocks apply, so it must be short and do no I/O.
    /// Use [`View::image`] for longer work.
    pub fn read<T>(&self, inspect: impl FnOnce(&State, &LiveIndex) -> T) -> T {
        let contents = self.applied.read();
        inspect(&contents.state, &contents.live)
    }

    /// Returns a copy of the applied state. This is cheap, because unchanged parts are shared.
    #[must_use]
    pub fn image(&self) -> StateImage {
        let contents = self.applied.read();
        let ViewContents {
            state,
            live,
            outcomes,
            installed_snapshot,
            changed_index,
            ..
        } = &*contents;
        StateImage {
            state: state.clone(),
            live: live.clone(),
            outcomes: outcomes.clone(),
            snapshot: newest(state, installed_snapshot.as_ref()),
            changed_index: *changed_index,
        }
    }

    /// Returns the newest snapshot that was published, or installed on this replica.
    #[must_use]
    pub fn snapshot(&self) -> Option<Arc<SnapshotDescriptor>> {
        let contents = self.applied.read();
        newest(&contents.state, contents.installed_snapshot.as_ref())
    }

    /// Returns the index of the last entry with a user-visible change.
    #[must_use]
    pub fn changed_index(&self) -> Option<u64> {
        self.applied.read().changed_index
    }

    /// Returns the chunk commit of the entry at `index`. It may have been forgotten.
    #[must_use]
    pub fn chunk_commit(&self, index: u64) -> Option<ChunkCommit> {
        self.applied.read().commits.get(&index).copied()
    }

    /// Returns [`ApplyResult::without_effect`] of the entry at `index`. That is known for every
    /// applied entry after the newest [snapshot](View::snapshot).
    #[must_use]
    pub fn without_effect(&self, index: u64) -> Option<Vec<usize>> {
        self.applied.read().outcomes.without_effect(index)
    }

    /// Returns the memory that grows with the log, in bytes: the live index and the outcome journal.
    #[must_use]
    pub fn log_memory_bytes(&self) -> usize {
        let contents = self.applied.read();
        contents.live.memory_bytes() + contents.outcomes.memory_bytes()
    }

    /// Watches the id of the last applied entry.
    #[must_use]
    pub fn progress(&self) -> watch::Receiver<Option<LogId>> {
        self.progress.subscribe()
    }

    /// Watches the number of configuration changes: streams that were created, deleted, closed or
    /// given other permissions, and subscription changes.
    #[must_use]
    pub fn configuration(&self) -> watch::Receiver<u64> {
        self.configuration.subscribe()
    }

    /// Returns the streams that were created, deleted or changed since [`View::configuration`] had
    /// this value. `None` means that any stream may be affected.
    #[must_use]
    pub fn configured_since(&self, count: u64) -> Option<Vec<(StreamId, StreamName)>> {
        let recent_changes = self.recent_changes.lock();
        let missed = usize::try_from(recent_changes.count.saturating_sub(count)).ok()?;
        let known = recent_changes.newest.len().checked_sub(missed)?;
        let missed = recent_changes
            .newest
            .iter()
            .skip(known)
            .map(|configured| match configured {
                ConfigChange::Stream(stream_id, name) => Some((*stream_id, name.clone())),
                ConfigChange::Any => None,
            });
        missed.collect()
    }

    /// Subscribes to changes of these streams. To miss none, read the state after this call.
    #[must_use]
    pub fn subscribe(self: &Arc<Self>, streams: BTreeSet<StreamId>) -> Subscription {
        let subscriber = Arc::new(ViewSubscriber::default());
        {
            let mut subscribers = self.subscribers.lock();
            for stream in &streams {
                subscribers
                    .entry(*stream)
                    .or_default()
                    .push(Arc::clone(&subscriber));
            }
        }
        Subscription {
            view: Arc::clone(self),
            subscriber,
            streams,
        }
    }

    fn wake(&self, grown: impl Iterator<Item = StreamId>) {
        let subscribers = self.subscribers.lock();
        if subscribers.is_empty() {
            return;
        }
        // An entry can have thousands of appends to a stream with thousands of subscribers.
        for stream in grown.collect::<BTreeSet<_>>() {
            for subscriber in subscribers.get(&stream).into_iter().flatten() {
                subscriber.grown.lock().insert(stream);
                subscriber.wake.notify_one();
            }
        }
    }
}

impl RecentChanges {
    /// Adds a change and returns the total number of changes.
    fn push(&mut self, configured: ConfigChange) -> u64 {
        if self.newest.len() == RECENT_CHANGES_MAX {
            self.newest.pop_front();
        }
        self.newest.push_back(configured);
        self.count += 1;
        self.count
    }
}

fn newest(
    state: &State,
    installed_snapshot: Option<&Arc<SnapshotDescriptor>>,
) -> Option<Arc<SnapshotDescriptor>> {
    let known = state.snapshot().into_iter().chain(installed_snapshot);
    known
        .max_by_key(|snapshot| (snapshot.epoch, snapshot.index))
        .cloned()
}

/// Returns whether an entry is more than bookkeeping. An idle Writer writes only bookkeeping.
pub fn is_change(entry: &Entry) -> bool {
    match entry {
        Entry::Batch { .. } => true,
        Entry::Control { command, .. } => !matches!(
            command,
            Command::SnapshotPublished(_)
                | Command::SetWindowBase(_)
                | Command::SetTime(_)
                | Command::SweepAdvanced(_)
                | Command::SetWalBudgets(_)
                | Command::RememberPositions(_)
        ),
        Entry::Blank | Entry::Membership(_) => false,
    }
}

/// Returns what configuration watchers must reread. Trims are excluded, because they recur for
/// every stream with a retention limit and would keep all pushers busy.
fn config_change(change: &StateChange, state: &State) -> Option<ConfigChange> {
    match change {
        StateChange::StreamCreated { stream_id, name }
        | StateChange::StreamDeleted { stream_id, name } => {
            Some(ConfigChange::Stream(*stream_id, name.clone()))
        }
        StateChange::StreamChanged { stream_id } => {
            let stream = state.stream(*stream_id);
            stream.map(|stream| ConfigChange::Stream(*stream_id, stream.name.clone()))
        }
        StateChange::Subscription { .. } | StateChange::Cluster => Some(ConfigChange::Any),
        StateChange::Trimmed { .. }
        | StateChange::KeyStored { .. }
        | StateChange::Sealed { .. }
        | StateChange::Shipped { .. }
        | StateChange::ObjectsDeleted { .. } => None,
    }
}

/// Returns the stream whose readers and shipper must be woken.
fn changed_stream(change: &StateChange) -> Option<StreamId> {
    match change {
        StateChange::StreamCreated { stream_id, .. }
        | StateChange::StreamDeleted { stream_id, .. }
        | StateChange::StreamChanged { stream_id }
        | StateChange::KeyStored { stream_id }
        | StateChange::Sealed { stream_id, .. }
        | StateChange::Shipped { stream_id, .. } => Some(*stream_id),
        // A waiting reader is at the end of its stream, which a trim does not move.
        StateChange::Trimmed { .. }
        | StateChange::ObjectsDeleted { .. }
        | StateChange::Subscription { .. }
        | StateChange::Cluster => None,
    }
}

/// A subscription to the changes of a set of streams. Dropping it unsubscribes.
pub struct Subscription {
    view: Arc<View>,
    subscriber: Arc<ViewSubscriber>,
    streams: BTreeSet<StreamId>,
}

impl Subscription {
    /// Adds a stream to the subscription. To miss no change, read the state after this call.
    pub fn add(&mut self, stream: StreamId) {
        if self.streams.insert(stream) {
            let mut subscribers = self.view.subscribers.lock();
            subscribers
                .entry(stream)
                .or_default()
                .push(Arc::clone(&self.subscriber));
        }
    }

    /// Removes a stream from the subscription.
    pub fn remove(&mut self, stream: StreamId) {
        if self.streams.remove(&stream) {
            let mut subscribers = self.view.subscribers.lock();
            remove(&mut subscribers, stream, &self.subscriber);
        }
    }

    /// Waits until at least one stream has changed since the last call, and returns those streams.
    ///
    /// # Cancel safety
    ///
    /// No change is lost if the future is dropped.
    pub async fn changed(&self) -> BTreeSet<StreamId> {
        loop {
            let grown = std::mem::take(&mut *self.subscriber.grown.lock());
            if !grown.is_empty() {
                return grown;
            }
            self.subscriber.wake.notified().await;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut subscribers = self.view.subscribers.lock();
        for stream in &self.streams {
            remove(&mut subscribers, *stream, &self.subscriber);
        }
    }
}

fn remove(subscribers: &mut Subscribers, stream: StreamId, subscriber: &Arc<ViewSubscriber>) {
    if let Some(waiting) = subscribers.get_mut(&stream) {
        waiting.retain(|other| !Arc::ptr_eq(other, subscriber));
        if waiting.is_empty() {
            subscribers.remove(&stream);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use pyramid_protocol::pb::stored::v1 as stored;
    use pyramid_protocol::pb::stored::v1::StreamSettings;

    use super::*;
    use crate::fixture::{
        ORDERS, TestLog, bootstrap, commit, create, delete, id, key_stored, object, op, seal,
        set_closed, trim,
    };

    fn view_of(log: &TestLog) -> Arc<View> {
        let state = log.state.clone();
        let live = log.live.clone();
        Arc::new(View::new(StateImage {
            state,
            live,
            ..StateImage::default()
        }))
    }

    fn apply(log: &mut TestLog, view: &View, command: Command) {
        let entry = Entry::Control {
            stamp: log.next_stamp(),
            command,
        };
        view.apply(log.next_id(), &entry);
        log.apply(&entry);
    }

    #[test]
    fn bookmark_keeps_the_ends_until_entries_are_skipped() {
        let mut log = TestLog::with_orders(3);
        let view = view_of(&log);
        let before = view.bookmark();
        apply(&mut log, &view, create("second", 12));
        let created = view.bookmark();
        let entry = Entry::Batch {
            stamp: log.next_stamp(),
            ops: vec![op(ORDERS, 1), op(12, 2), op(ORDERS, 1)],
            cursors: Vec::new(),
            data: bytes::Bytes::new(),
        };
        view.apply(log.next_id(), &entry);
        log.apply(&entry);
        let ends = |bookmark: &Bookmark| {
            [ORDERS, 12].map(|it| Some(bookmark.end_of(log.state.stream(id(it))?)?.get()))
        };
        assert_eq!(ends(&before), [Some(3), None]);
        assert_eq!(ends(&created), [Some(3), Some(0)]);
        assert_eq!(ends(&view.bookmark()), [Some(5), Some(2)]);
        view.replace(view.image());
        assert_eq!(ends(&created), [None, None]);
    }

    #[test]
    fn append_wakes_only_the_subscribers_of_its_stream() {
        let mut log = TestLog::with_orders(0);
        let view = view_of(&log);
        apply(&mut log, &view, create("second", 12));
        let calls = [ORDERS, 12].map(|it| view.subscribe([id(it)].into()));
        let watchers = view.configuration();
        let entry = Entry::Batch {
            stamp: log.next_stamp(),
            ops: vec![op(ORDERS, 1), op(ORDERS, 1)],
            cursors: Vec::new(),
            data: bytes::Bytes::new(),
        };
        view.apply(log.next_id(), &entry);
        let woken = calls.map(|it| it.subscriber.wake.notified().now_or_never());
        assert_eq!(woken, [Some(()), None]);
        assert!(!watchers.has_changed().unwrap());
    }

    #[test]
    fn trim_wakes_neither_pushers_nor_readers() {
        let mut log = TestLog::with_orders(3);
        let view = view_of(&log);
        let configuration = view.configuration();
        let growth = view.subscribe([id(ORDERS)].into());
        apply(&mut log, &view, trim(ORDERS, 2));
        assert_eq!(
            view.read(|state, _| state.stream(id(ORDERS)).unwrap().first.get()),
            2
        );
        assert!(!configuration.has_changed().unwrap());
        assert_eq!(growth.changed().now_or_never(), None);
        apply(&mut log, &view, set_closed(ORDERS, true));
        assert!(configuration.has_changed().unwrap());
        assert_eq!(growth.changed().now_or_never(), Some([id(ORDERS)].into()));
    }

    #[test]
    fn retention_wakes_neither_pushers_nor_readers() {
        let mut log = TestLog::with_orders(0);
        log.command(key_stored(ORDERS, 3));
        for number in 0..2 {
            log.appended(op(ORDERS, 1));
            let intent = log.next_id().index;
            let base = u64::from(number);
            log.command(seal(ORDERS, base, base + 1));
            let chunk = commit(intent, base, base + 1, (number, number + 1));
            log.command(Command::ChunkCommitted(chunk));
        }
        let view = view_of(&log);
        let mut pusher = view.configuration();
        let growth = view.subscribe([id(ORDERS)].into());
        let settings = Some(StreamSettings {
            retention_bytes: 1,
            ..Default::default()
        });
        let object = object(1);
        let stream_id = ORDERS;
        let put = stored::PutStream {
            object,
            stream_id,
            settings,
            ..Default::default()
        };
        // Each row has the chunks and garbage ranges afterwards, and the number of wake-ups.
        for (command, expected) in [
            (Command::PutStream(put), (2, 0, 2)),
            (Command::Retain(stored::Retain { stream_id }), (1, 1, 0)),
        ] {
            apply(&mut log, &view, command);
            let wakeups = usize::from(pusher.borrow_and_update().has_changed())
                + usize::from(growth.changed().now_or_never().is_some());
            assert_eq!(
                (
                    log.orders().chunks.len(),
                    log.orders().garbage.len(),
                    wakeups
                ),
                expected
            );
        }
    }

    #[test]
    fn outcomes_are_kept_from_the_newest_snapshot_on() {
        let mut log = TestLog::with_orders(0);
        let view = view_of(&log);
        let index = log.next_id().index;
        apply(&mut log, &view, trim(ORDERS, 1));
        apply(&mut log, &view, trim(ORDERS, 1));
        let known = || [index - 1, index, index + 1].map(|index| view.without_effect(index));
        assert_eq!(known(), [None, Some(vec![0]), Some(vec![0])]);
        assert!(view.log_memory_bytes() > 0);
        let snapshot = Some(SnapshotDescriptor {
            index,
            complete_at: index,
            sha256: vec![1; 32].into(),
            membership: Some(stored::Membership::default()),
            ..SnapshotDescriptor::default()
        });
        let published = stored::SnapshotPublished {
            snapshot,
            ..Default::default()
        };
        apply(&mut log, &view, Command::SnapshotPublished(published));
        assert_eq!(known(), [None, None, Some(vec![0])]);
    }

    #[test]
    fn new_stream_does_not_wake_other_readers() {
        let mut log = TestLog::empty();
        let view = view_of(&log);
        let growth = view.subscribe([id(ORDERS)].into());
        apply(&mut log, &view, bootstrap(7));
        apply(&mut log, &view, create("second", 12));
        assert_eq!(growth.changed().now_or_never(), None);
    }

    #[test]
    fn changes_are_listed_until_too_many_were_missed() {
        let mut log = TestLog::empty();
        let view = view_of(&log);
        apply(&mut log, &view, bootstrap(7));
        assert_eq!(
            view.configured_since(0),
            None,
            "the change may affect any stream"
        );
        let orders = (id(ORDERS), "orders");
        let second = (id(12), "second");
        apply(&mut log, &view, create(orders.1, ORDERS));
        apply(&mut log, &view, create(second.1, 12));
        apply(&mut log, &view, set_closed(ORDERS, true));
        apply(&mut log, &view, delete(12));
        for (count, expected) in [
            (1, vec![orders, second, orders, second]),
            (3, vec![orders, second]),
            (4, vec![second]),
            (5, vec![]),
        ] {
            let expected = expected
                .into_iter()
                .map(|(id, name)| (id, name.parse().unwrap()));
            assert_eq!(
                view.configured_since(count),
                Some(expected.collect()),
                "{count}"
            );
        }
        for change in 0..RECENT_CHANGES_MAX {
            apply(&mut log, &view, set_closed(ORDERS, change % 2 == 1));
        }
        assert_eq!(view.configured_since(4), None);
        assert_eq!(
            view.configured_since(5).map(|changed| changed.len()),
            Some(RECENT_CHANGES_MAX)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn installed_snapshot_wakes_every_watcher() {
        let view = Arc::new(View::new(StateImage::default()));
        let progress = view.progress();
        let configuration = view.configuration();
        let subscription = view.subscribe([StreamId::new(1).unwrap()].into());
        let changed =
            || tokio::time::timeout(std::time::Duration::from_secs(1), subscription.changed());
        drop(changed().await);
        view.replace(StateImage::default());
        assert!(progress.has_changed().unwrap() && configuration.has_changed().unwrap());
        assert!(changed().await.is_ok());
    }
}
