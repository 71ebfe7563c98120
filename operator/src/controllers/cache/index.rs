//! The [`StreamIndex`], which finds the Streams of a namespace without scanning the cluster's.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use kube::ResourceExt;
use kube::core::DeserializeGuard;
use parking_lot::Mutex;
use pyramid_crds::Stream;
use tokio::sync::SetOnce;

type CachedStream = Arc<DeserializeGuard<Stream>>;
/// The namespace and name of a Stream.
type NamespacedName = (String, String);

/// The access lists of an undecodable Stream are unknown, so it is shared with this placeholder for
/// all namespaces.
const ALL_NAMESPACES: &str = "*";

/// The Streams of the store, by their own namespace and by the namespaces in their access lists.
#[derive(Default)]
pub(crate) struct StreamIndex {
    state: Mutex<IndexState>,
    synced: SetOnce<()>,
}

#[derive(Default)]
struct IndexState {
    /// The Streams by namespace and name.
    owned: HashMap<String, HashMap<String, CachedStream>>,
    /// Each pair is a namespace and a Stream from elsewhere whose access lists name it.
    shared: BTreeSet<(String, Arc<NamespacedName>)>,
}

impl StreamIndex {
    /// Waits for the first call to [`Self::replace`].
    pub(super) async fn wait_for_sync(&self) {
        self.synced.wait().await;
    }

    /// Replaces all Streams in one step, and returns the keys of those that no longer exist.
    pub(super) fn replace(&self, streams: Vec<CachedStream>) -> Vec<NamespacedName> {
        let mut after = IndexState::default();
        for stream in streams {
            after.insert(stream);
        }
        let mut state = self.state.lock();
        let before = std::mem::replace(&mut *state, after);
        let keys = before
            .owned
            .values()
            .flat_map(HashMap::values)
            .map(|stream| key(stream));
        let deleted = keys.filter(|key| state.get(key).is_none()).collect();
        drop(state);
        // This fails for a relist, which is not the first call.
        self.synced.set(()).unwrap_or_default();
        deleted
    }

    /// Adds or updates a Stream, and returns its previous version.
    pub(super) fn insert(&self, stream: CachedStream) -> Option<CachedStream> {
        self.state.lock().insert(stream)
    }

    pub(super) fn remove(&self, stream: &DeserializeGuard<Stream>) {
        self.state.lock().remove(&Arc::new(key(stream)));
    }

    pub(crate) fn owned_by(&self, namespace: &str) -> Vec<CachedStream> {
        let state = self.state.lock();
        state
            .owned
            .get(namespace)
            .into_iter()
            .flat_map(HashMap::values)
            .cloned()
            .collect()
    }

    /// Returns the Streams that a service account of `namespace` may use, and all that cannot be
    /// decoded.
    pub(crate) fn visible_in(&self, namespace: &str) -> Vec<CachedStream> {
        let mut streams = self.owned_by(namespace);
        let state = self.state.lock();
        for client in [namespace, ALL_NAMESPACES] {
            let pairs = state.shared.range((client.to_owned(), Arc::default())..);
            let keys = pairs
                .take_while(|(other, _)| other == client)
                .map(|(_, key)| key);
            let foreign = keys.filter(|key| key.0 != namespace);
            streams.extend(foreign.filter_map(|key| state.get(key)).cloned());
        }
        streams
    }
}

impl IndexState {
    fn get(&self, (namespace, name): &NamespacedName) -> Option<&CachedStream> {
        self.owned.get(namespace)?.get(name)
    }

    fn insert(&mut self, stream: CachedStream) -> Option<CachedStream> {
        let key = Arc::new(key(&stream));
        let before = self.remove(&key);
        let clients = shared_with(&stream).into_iter();
        self.shared
            .extend(clients.map(|client| (client, Arc::clone(&key))));
        self.owned
            .entry(key.0.clone())
            .or_default()
            .insert(key.1.clone(), stream);
        before
    }

    fn remove(&mut self, key: &Arc<NamespacedName>) -> Option<CachedStream> {
        let (namespace, name) = &**key;
        let streams = self.owned.get_mut(namespace)?;
        let stream = streams.remove(name)?;
        if streams.is_empty() {
            self.owned.remove(namespace);
        }
        for client in shared_with(&stream) {
            self.shared.remove(&(client, Arc::clone(key)));
        }
        Some(stream)
    }
}

fn key(stream: &DeserializeGuard<Stream>) -> NamespacedName {
    (stream.namespace().unwrap_or_default(), stream.name_any())
}

/// Returns the namespaces other than its own that may use the Stream.
fn shared_with(guarded: &DeserializeGuard<Stream>) -> BTreeSet<String> {
    let Ok(stream) = &guarded.0 else {
        return [ALL_NAMESPACES.to_owned()].into();
    };
    let mut namespaces = authorized_namespaces(stream);
    namespaces.remove(stream.metadata.namespace.as_deref().unwrap_or_default());
    namespaces
}

/// Returns the namespaces whose service accounts may use the Stream. These are the namespaces in
/// its access lists and its own.
pub(super) fn authorized_namespaces(stream: &Stream) -> BTreeSet<String> {
    let own = stream.namespace().unwrap_or_default();
    let spec = &stream.spec;
    let lists = [
        &spec.appenders,
        &spec.readers,
        &spec.managers,
        &spec.erasers,
    ];
    let named = lists
        .into_iter()
        .flatten()
        .flatten()
        .map(|reference| reference.namespace_or(&own).to_owned());
    named.chain([own.clone()]).collect()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use serde_json::{Value, json};

    use super::*;

    fn stream(namespace: &str, name: &str, spec: &Value) -> CachedStream {
        let stream = json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec});
        Arc::new(serde_json::from_value(stream).unwrap())
    }

    fn listing(list: &str, namespace: &str) -> Value {
        json!({list: [{"namespace": namespace, "serviceAccount": "*"}]})
    }

    fn visible(index: &StreamIndex, namespace: &str) -> Vec<String> {
        let mut names: Vec<_> = index
            .visible_in(namespace)
            .iter()
            .map(|s| s.name_any())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn stream_is_visible_in_own_and_listed_namespaces() {
        let index = StreamIndex::default();
        for list in ["appenders", "erasers", "managers", "readers"] {
            index.insert(stream("bank", list, &listing(list, "shop")));
        }
        index.insert(stream("shop", "own", &listing("appenders", "shop")));
        index.insert(stream("web", "other", &listing("appenders", "shop2")));
        assert_eq!(
            visible(&index, "shop"),
            ["appenders", "erasers", "managers", "own", "readers"]
        );
        assert_eq!(
            visible(&index, "bank"),
            ["appenders", "erasers", "managers", "readers"]
        );
        assert_eq!(
            (index.owned_by("shop").len(), index.owned_by("shop2").len()),
            (1, 0)
        );
    }

    #[test]
    fn updates_and_deletions_leave_no_entries() {
        let index = StreamIndex::default();
        assert!(
            index
                .insert(stream("bank", "a", &listing("appenders", "shop")))
                .is_none()
        );
        assert!(
            index
                .insert(stream("bank", "a", &listing("appenders", "web")))
                .is_some()
        );
        assert_eq!(
            (visible(&index, "shop").len(), visible(&index, "web").len()),
            (0, 1)
        );
        index.remove(&stream("bank", "a", &json!({})));
        let state = index.state.lock();
        assert!(state.owned.is_empty() && state.shared.is_empty());
    }

    #[test]
    fn undecodable_stream_is_visible_everywhere() {
        let index = StreamIndex::default();
        index.insert(stream("bank", "a", &json!({"deletionPolicy": "Later"})));
        assert_eq!(
            [visible(&index, "bank"), visible(&index, "shop")],
            [["a"], ["a"]]
        );
    }

    #[test]
    fn relist_reports_deleted_streams() {
        let index = StreamIndex::default();
        let [a, b, c] = ["a", "b", "c"].map(|name| stream("shop", name, &json!({})));
        assert_eq!(index.wait_for_sync().now_or_never(), None);
        assert_eq!(index.replace(vec![a, Arc::clone(&b)]), []);
        assert_eq!(index.wait_for_sync().now_or_never(), Some(()));
        assert_eq!(
            index.replace(vec![b, c]),
            [("shop".to_owned(), "a".to_owned())]
        );
        assert_eq!(visible(&index, "shop"), ["b", "c"]);
    }
}
