//! What Writers still hold of objects that are gone.
//!
//! A stream is closed and keeps its records: absence deletes nothing, only the owner of the Writer does,
//! who lists the stream in an annotation. A subscription holds nothing, so it is removed. In all cases
//! the server is asked first: a cache may be wrong.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::ObjectReference;
use kube::Resource;
use kube::api::DynamicObject;
use kube::runtime::events::EventType;
use kube::runtime::reflector::ObjectRef;
use pyramid_crds::stream::WriterRef;
use pyramid_crds::{Stream, Subscription};
use serde_json::Value;

use crate::controllers::cache::Cache;
use crate::controllers::cache::declarations::{Declaration, ObjectKey, ObjectKind};
use crate::controllers::cache::writers::{self, WriterName, WriterTarget};
use crate::controllers::shell::Error;
use crate::controllers::status;
use crate::writer_client::AdminError;

/// What the server says about the object of a declaration.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum LiveObject {
    Absent,
    Present { uid: String, writer: Option<WriterName> },
}

/// Whether the declaration in `writer` has lost its object.
pub(super) fn is_orphan(
    kind: ObjectKind,
    live: &LiveObject,
    declared_by: &str,
    writer: &WriterName,
) -> bool {
    match (kind, live) {
        (_, LiveObject::Absent) => true,
        // A new Stream of the name that lies elsewhere, for good, has left this one behind.
        (ObjectKind::Stream, LiveObject::Present { uid, writer: Some(bound) }) => {
            uid != declared_by && bound != writer
        }
        // The one is about to be bound, the other moves by itself.
        (ObjectKind::Stream, LiveObject::Present { writer: None, .. })
        | (ObjectKind::Subscription, LiveObject::Present { .. }) => false,
    }
}

/// Whether the object that made the declaration is gone, whatever has its name now.
fn is_replaced(live: &LiveObject, declared_by: &str) -> bool {
    match live {
        LiveObject::Absent => true,
        LiveObject::Present { uid, writer: _ } => uid != declared_by,
    }
}

/// Ids of the streams that the owner of the Writer wants to be erased.
fn purged_streams(cache: &Cache, writer: &WriterTarget) -> BTreeSet<u64> {
    let guarded = cache.writer(&writer.name);
    let object = guarded.as_ref().and_then(|guarded| guarded.0.as_ref().ok());
    object.map(writers::purged_streams).unwrap_or_default()
}

/// Streams in the Writer that its owner wants to be erased.
pub(super) fn to_purge(cache: &Cache, writer: &WriterTarget) -> Vec<ObjectKey> {
    let ids = purged_streams(cache, writer);
    if ids.is_empty() {
        return Vec::new();
    }
    let is_listed = |name: &ObjectKey, declared: &Declaration| {
        name.kind == ObjectKind::Stream && ids.contains(&declared.stream_id)
    };
    cache.declarations.names(writer, is_listed)
}

/// Names that the Writer holds and that no cached object explains.
pub(super) fn orphan_candidates(cache: &Cache, writer: &WriterTarget) -> Vec<ObjectKey> {
    let is_unexplained = |name: &ObjectKey, declared: &Declaration| match name.kind {
        ObjectKind::Stream => {
            let found = cache.stream(&name.namespace, &name.name);
            let bound = found.map(|guarded| WriterName::bound_to(guarded.0.as_ref().ok()?));
            // One that cannot be read, or is not bound yet, is there.
            let is_here = bound.is_some_and(|bound| bound.is_none_or(|other| other == writer.name));
            !is_here && !declared.is_closed()
        }
        ObjectKind::Subscription => cache.subscription(&name.namespace, &name.name).is_none(),
    };
    cache.declarations.names(writer, is_unexplained)
}

/// Settles a name in a Writer, if it holds it.
pub(super) async fn clean_up(
    cache: &Cache,
    writer: &WriterTarget,
    name: &ObjectKey,
) -> Result<(), Error> {
    let Some(declared) = cache.declarations.declared(writer, name) else { return Ok(()) };
    let live = match name.kind {
        ObjectKind::Stream => live::<Stream>(cache, name).await,
        ObjectKind::Subscription => live::<Subscription>(cache, name).await,
    };
    let live = live.map_err(Error::kube("check whether the object exists"))?;
    let declared_by = &declared.object.uid;
    let is_purged = name.kind == ObjectKind::Stream
        && is_replaced(&live, declared_by)
        && purged_streams(cache, writer).contains(&declared.stream_id);
    if !is_purged && !is_orphan(name.kind, &live, declared_by, &writer.name) {
        return Ok(());
    }
    let full_name = name.to_string();
    let replica = cache.replica(writer)?;
    let (done, reason, note) = match name.kind {
        ObjectKind::Stream if is_purged => {
            let id = declared.stream_id;
            let done = replica.delete_stream(writer.cluster_id, &full_name, id).await.map(drop);
            let note = format!("stream {full_name} ({id}) is erased, as the annotation says");
            (done, "StreamPurged", note)
        }
        ObjectKind::Stream => {
            if declared.is_closed() {
                return Ok(());
            }
            let id = declared.stream_id;
            let done = replica.set_closed(writer.cluster_id, &full_name, id, true).await;
            let note = format!("stream {full_name} was closed, its Stream is gone; records stay");
            (done, "StreamClosed", note)
        }
        ObjectKind::Subscription => {
            let object = declared.object.clone();
            let done = replica.delete_subscription(writer.cluster_id, &full_name, object).await;
            let note = format!("subscription {full_name} was removed, its object is gone");
            (done, "SubscriptionRemoved", note)
        }
    };
    match done {
        Ok(()) | Err(AdminError::NotFound { .. }) => {}
        Err(error) => return Err(Error::Writer(error)),
    }
    match name.kind {
        ObjectKind::Stream => {
            if is_purged {
                cache.declarations.removed(writer, name);
            } else {
                cache.declarations.set_closed(writer, name, true);
            }
            // One that was made just now may have been declared before it was closed.
            cache.queues.streams.push(ObjectRef::new(&name.name).within(&name.namespace));
        }
        ObjectKind::Subscription => cache.declarations.removed(writer, name),
    }
    tracing::info!(writer = %writer.name, name = full_name, reason, "an object is gone");
    if let Some(guarded) = cache.writer(&writer.name)
        && let Ok(object) = &guarded.0
    {
        let deleted = Some(reference(name));
        cache
            .context
            .sender(&object.object_ref(&()), deleted, EventType::Normal, reason, note)
            .await;
    }
    Ok(())
}

/// The object that is gone. One that comes later under its name is told of together with it.
fn reference(ObjectKey { kind, namespace, name }: &ObjectKey) -> ObjectReference {
    match kind {
        ObjectKind::Stream => ObjectRef::<Stream>::new(name).within(namespace).into(),
        ObjectKind::Subscription => ObjectRef::<Subscription>::new(name).within(namespace).into(),
    }
}

async fn live<K>(cache: &Cache, name: &ObjectKey) -> Result<LiveObject, kube::Error>
where
    K: Resource<DynamicType = ()>,
{
    let api = status::api::<K>(&cache.context.client, &name.namespace);
    let found = api.get_opt(&name.name).await?;
    Ok(found.map_or(LiveObject::Absent, |found| present(&found, &name.namespace)))
}

fn present(found: &DynamicObject, namespace: &str) -> LiveObject {
    let reference = found.data.pointer("/spec/writerRef").cloned().unwrap_or(Value::Null);
    let reference: Option<WriterRef> = serde_json::from_value(reference).unwrap_or_default();
    LiveObject::Present {
        uid: found.metadata.uid.clone().unwrap_or_default(),
        writer: reference.map(|reference| WriterName::named(&reference, namespace)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn writer(name: &str) -> WriterName {
        WriterName { namespace: "a".into(), name: name.into() }
    }

    fn live(uid: &str, bound: Option<&str>) -> LiveObject {
        LiveObject::Present { uid: uid.into(), writer: bound.map(writer) }
    }

    #[test]
    fn only_what_has_no_object_is_an_orphan() {
        let is = |kind, live: &LiveObject| is_orphan(kind, live, "mine", &writer("w"));
        for kind in [ObjectKind::Stream, ObjectKind::Subscription] {
            assert!(is(kind, &LiveObject::Absent));
            assert!(!is(kind, &live("mine", Some("w"))));
            assert!(!is(kind, &live("other", Some("w"))));
            assert!(!is(kind, &live("other", None)));
        }
        assert!(is(ObjectKind::Stream, &live("other", Some("v"))));
        assert!(!is(ObjectKind::Stream, &live("mine", Some("v"))));
        assert!(!is(ObjectKind::Subscription, &live("other", Some("v"))));
    }

    #[test]
    fn only_the_object_that_declared_a_stream_protects_it_from_the_owner_of_the_writer() {
        let all =
            [LiveObject::Absent, live("other", Some("w")), live("other", None), live("mine", None)];
        assert_eq!(all.map(|live| is_replaced(&live, "mine")), [true, true, true, false]);
    }

    #[test]
    fn an_event_names_what_is_gone_so_that_two_are_not_counted_as_one() {
        let [stream, subscription] =
            [ObjectKey::stream("shop", "a"), ObjectKey::subscription("shop", "a")]
                .map(|name| serde_json::json!(reference(&name)));
        let expected = |kind: &str| {
            serde_json::json!({"apiVersion": "pyramid.dev/v1alpha1", "kind": kind,
                "namespace": "shop", "name": "a"})
        };
        assert_eq!(stream, expected("Stream"));
        assert_eq!(subscription, expected("Subscription"));
    }

    #[test]
    fn the_writer_of_a_live_stream_is_read_from_its_spec() {
        let found = |spec: Value| {
            let object = serde_json::json!({"apiVersion": "pyramid.dev/v1alpha1", "kind": "Stream",
                "metadata": {"name": "s", "uid": "u"}, "spec": spec});
            present(&serde_json::from_value(object).unwrap(), "shop")
        };
        let here = WriterName { namespace: "shop".into(), name: "w".into() };
        assert_eq!(
            found(serde_json::json!({"writerRef": {"name": "w"}})),
            LiveObject::Present { uid: "u".into(), writer: Some(here) }
        );
        assert_eq!(
            found(serde_json::json!({"writerRef": {"name": "w", "namespace": "a"}})),
            live("u", Some("w"))
        );
        assert_eq!(found(serde_json::json!({})), live("u", None));
    }
}
