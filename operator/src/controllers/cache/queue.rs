//! The [`WorkQueue`] of a controller, in which namespaces take turns.
//!
//! kube's scheduler picks waiting objects in arbitrary order. A tenant that creates 100,000 Streams
//! would then delay the changes of every other tenant, including revocations, by many minutes.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use kube::Resource;
use kube::runtime::reflector::ObjectRef;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, timeout_at};

/// The number of objects of one namespace that run at once: half of a controller's slots. A tenant
/// can make the API server take until the timeout for every write to its objects.
const RUNNING_PER_NAMESPACE_MAX: usize = 8;

/// When to reconcile an object again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requeue {
    /// After this delay, or earlier if the object is pushed.
    After(Duration),
    /// Only when the object is pushed.
    OnChange,
}

/// A deduplicating queue for a single consumer. It is bounded by the number of objects, so pushing
/// never blocks.
pub(crate) struct WorkQueue<K> {
    state: Mutex<QueueState>,
    changed: Notify,
    kind: PhantomData<fn() -> K>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct QueueKey {
    namespace: Option<String>,
    name: String,
}

#[derive(Clone, Copy, Debug)]
enum EntryState {
    Delayed(Instant),
    Waiting,
    /// The consumer has the object. If it is pushed in that time, it is queued again afterwards.
    Running {
        is_pushed: bool,
    },
}

#[derive(Default)]
struct QueueState {
    entries: HashMap<QueueKey, EntryState>,
    delayed: BTreeSet<(Instant, QueueKey)>,
    /// The names that are waiting in each namespace, oldest first. No list is empty.
    waiting: HashMap<Option<String>, VecDeque<String>>,
    /// The keys of `waiting`, in the order of their turns.
    turns: VecDeque<Option<String>>,
    running: Vec<QueueKey>,
}

impl<K> Default for WorkQueue<K> {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            changed: Notify::new(),
            kind: PhantomData,
        }
    }
}

impl<K: Resource<DynamicType = ()>> WorkQueue<K> {
    pub(crate) fn push(&self, object: ObjectRef<K>) {
        self.extend([object]);
    }

    pub(crate) fn push_all(&self, objects: &[Arc<K>]) {
        self.extend(objects.iter().map(|object| ObjectRef::from_obj(&**object)));
    }

    pub(crate) fn extend(&self, objects: impl IntoIterator<Item = ObjectRef<K>>) {
        for ObjectRef {
            namespace, name, ..
        } in objects
        {
            self.state.lock().push(QueueKey { namespace, name });
        }
        self.changed.notify_one();
    }

    /// Waits for the next object. It is not returned again before [`Self::finish`] is called for
    /// it. This method is cancel safe.
    pub(crate) async fn next(&self) -> ObjectRef<K> {
        // Most reconciliations never wait, and a long run of them must not block the thread.
        consume_budget().await;
        loop {
            let started = self.state.lock().start();
            if let Some(QueueKey { namespace, name }) = started {
                let mut object = ObjectRef::new(&name);
                object.namespace = namespace;
                return object;
            }
            let due = self.state.lock().delayed.first().map(|(at, _)| *at);
            match due {
                Some(at) => timeout_at(at, self.changed.notified())
                    .await
                    .unwrap_or_default(),
                None => self.changed.notified().await,
            }
        }
    }

    /// Releases an object that [`Self::next`] returned.
    pub(crate) fn finish(&self, object: ObjectRef<K>, requeue: Requeue) {
        let ObjectRef {
            namespace, name, ..
        } = object;
        self.state
            .lock()
            .finish(QueueKey { namespace, name }, requeue);
        self.changed.notify_one();
    }
}

impl QueueState {
    fn push(&mut self, key: QueueKey) {
        match self.entries.get_mut(&key) {
            Some(EntryState::Waiting) => return,
            Some(EntryState::Running { is_pushed }) => {
                *is_pushed = true;
                return;
            }
            Some(EntryState::Delayed(at)) => {
                self.delayed.remove(&(*at, key.clone()));
            }
            None => {}
        }
        let names = self.waiting.entry(key.namespace.clone()).or_default();
        if names.is_empty() {
            self.turns.push_back(key.namespace.clone());
        }
        names.push_back(key.name.clone());
        self.entries.insert(key, EntryState::Waiting);
    }

    /// Takes the oldest waiting object of the namespace whose turn it is.
    fn start(&mut self) -> Option<QueueKey> {
        let now = Instant::now();
        while self.delayed.first().is_some_and(|(at, _)| *at <= now) {
            let (_, key) = self.delayed.pop_first()?;
            self.push(key);
        }
        let turn = self.turns.iter().position(|namespace| {
            let running = self
                .running
                .iter()
                .filter(|key| key.namespace == *namespace);
            running.count() < RUNNING_PER_NAMESPACE_MAX
        })?;
        let namespace = self.turns.remove(turn)?;
        let names = self.waiting.get_mut(&namespace)?;
        let name = names.pop_front()?;
        if names.is_empty() {
            self.waiting.remove(&namespace);
        } else {
            self.turns.push_back(namespace.clone());
        }
        let key = QueueKey { namespace, name };
        self.entries
            .insert(key.clone(), EntryState::Running { is_pushed: false });
        self.running.push(key.clone());
        Some(key)
    }

    fn finish(&mut self, key: QueueKey, requeue: Requeue) {
        self.running.retain(|running| *running != key);
        if matches!(
            self.entries.remove(&key),
            Some(EntryState::Running { is_pushed: true })
        ) {
            self.push(key);
        } else if let Requeue::After(delay) = requeue {
            let at = Instant::now() + delay;
            self.delayed.insert((at, key.clone()));
            self.entries.insert(key, EntryState::Delayed(at));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use k8s_openapi::api::core::v1::ConfigMap;
    use tokio::time::{advance, timeout};

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn object(full_name: &str) -> ObjectRef<ConfigMap> {
        let (namespace, name) = full_name.split_once('/').unwrap();
        ObjectRef::new(name).within(namespace)
    }

    /// Starts all objects that are waiting.
    fn start_all(queue: &WorkQueue<ConfigMap>) -> Vec<ObjectRef<ConfigMap>> {
        std::iter::from_fn(|| queue.next().now_or_never()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn namespaces_take_turns_and_duplicates_are_dropped() {
        let queue = WorkQueue::default();
        queue.extend(["a/3", "a/1", "a/3", "a/2", "b/1", "c/1", "c/2"].map(object));
        assert_eq!(
            start_all(&queue),
            ["a/3", "b/1", "c/1", "a/1", "c/2", "a/2"].map(object)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn slow_namespace_leaves_slots_for_others() {
        let queue = WorkQueue::default();
        queue.extend((0..20).map(|number| object(&format!("a/{number}"))));
        assert_eq!(start_all(&queue).len(), RUNNING_PER_NAMESPACE_MAX);
        queue.push(object("b/1"));
        assert_eq!(start_all(&queue), [object("b/1")]);
        queue.finish(object("a/0"), Requeue::OnChange);
        assert_eq!(start_all(&queue), [object("a/8")]);
    }

    #[tokio::test(start_paused = true)]
    async fn object_pushed_while_running_runs_again_afterwards() {
        let queue = WorkQueue::default();
        queue.push(object("a/1"));
        let running = queue.next().await;
        queue.push(object("a/1"));
        assert_eq!(start_all(&queue), []);
        queue.finish(running, Requeue::After(MINUTE));
        assert_eq!(start_all(&queue), [object("a/1")]);
        queue.finish(object("a/1"), Requeue::OnChange);
        let state = queue.state.lock();
        assert!(state.entries.is_empty() && state.delayed.is_empty() && state.waiting.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_consumer_is_woken_by_pushes_and_delays() {
        let queue = WorkQueue::default();
        let (running, ()) = tokio::join!(biased; queue.next(), async { queue.push(object("a/1")) });
        let start = Instant::now();
        let finish = async { queue.finish(running, Requeue::After(MINUTE)) };
        let (next, ()) = tokio::join!(biased; timeout(2 * MINUTE, queue.next()), finish);
        assert_eq!((next.unwrap(), start.elapsed()), (object("a/1"), MINUTE));
    }

    #[tokio::test(start_paused = true)]
    async fn push_replaces_a_delay() {
        let queue = WorkQueue::default();
        queue.push(object("a/1"));
        queue.finish(queue.next().await, Requeue::After(MINUTE));
        queue.push(object("a/1"));
        assert_eq!(start_all(&queue), [object("a/1")]);
        queue.finish(object("a/1"), Requeue::OnChange);
        advance(MINUTE).await;
        assert_eq!(start_all(&queue), []);
    }
}
