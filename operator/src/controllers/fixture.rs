//! Objects and stores for the tests of the controllers that read from the cache.

use kube::Resource;
use kube::runtime::reflector::{self, Store};
use kube::runtime::watcher::Event;
use pyramid_protocol::pb::v1 as pb;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::controllers::cache::Cache;
use crate::controllers::cache::declarations::{DesiredState, ObjectKey};
use crate::controllers::cache::stream_stats::StreamStats;
use crate::controllers::cache::writers::WriterTarget;

pub(super) fn store<K>(objects: Vec<Value>) -> Store<K>
where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + 'static,
{
    let (store, mut writer) = reflector::store();
    for object in objects {
        writer.apply_watcher_event(&Event::Apply(serde_json::from_value(object).unwrap()));
    }
    store
}

pub(super) fn object(kind: &str, name: &str, spec: &Value) -> Value {
    json!({
        "apiVersion": "pyramid.dev/v1",
        "kind": kind,
        "metadata": {"name": name, "namespace": "shop", "uid": name},
        "spec": spec,
    })
}

/// Returns the bootstrapped Writer `w` of a namespace.
pub(super) fn writer_object(namespace: &str) -> Value {
    let spec = json!({"replicas": 1, "objectStore": {"bucket": "abc"}});
    let mut writer = object("Writer", "w", &spec);
    writer["metadata"]["namespace"] = json!(namespace);
    writer["status"] = json!({
        "clusterID": "00112233445566778899aabbccddeeff",
        "members": [{"name": "w-writer-0", "id": "1"}],
    });
    writer
}

/// Records that the Writer holds the stream `name` of its own namespace.
pub(super) fn declare(cache: &Cache, writer: &WriterTarget, name: &str) -> ObjectKey {
    let put = pb::PutStream {
        object: Some(pb::ObjectRef {
            uid: name.to_owned(),
            ..pb::ObjectRef::default()
        }),
        ..pb::PutStream::default()
    };
    let wanted = DesiredState::stream(&put);
    let declared = wanted.to_declaration(1, Some(StreamStats::default()));
    let key = ObjectKey::stream(&writer.name.namespace, name);
    cache.declarations.put(writer, &key, wanted, declared);
    key
}
