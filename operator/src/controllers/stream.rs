//! The Stream controller. It binds each Stream to a Writer, declares it there, and purges its
//! records on deletion if the deletion policy is `Delete`.

mod bind;
mod decide;
pub(crate) mod declaration;
mod search;

use std::sync::Arc;

use futures::FutureExt;
use json_patch::jsonptr::PointerBuf;
use json_patch::{AddOperation, PatchOperation, RemoveOperation, TestOperation};
use k8s_openapi::api::core::v1::Namespace;
use kube::api::{Patch, PatchParams};
use kube::core::DeserializeGuard;
use kube::runtime::events::EventType;
use kube::{Api, Resource, ResourceExt};
use pyramid_crds::condition::types;
use pyramid_crds::{Stream, Writer, finalizer};
use pyramid_protocol::pb::v1 as pb;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use self::decide::{StreamAction, StreamDecision, StreamObservation, decide};
use self::search::{SearchResults, search};
use crate::controllers::cache::Cache;
use crate::controllers::cache::declarations::{DesiredState, FAILURE_CACHE_TTL, ObjectKey};
use crate::controllers::cache::queue::Requeue;
use crate::controllers::cache::retries::{retry_key, with_jitter};
use crate::controllers::cache::stream_stats::StreamStats;
use crate::controllers::cache::writers::{WriterAvailability, WriterName, WriterTarget};
use crate::controllers::reconcile_loop::{self, DeclarationLookup, Error};
use crate::kubernetes::{BIND_MANAGER, FIELD_MANAGER};
use crate::metrics::Controller;
use crate::status::{self, CurrentStatus, StatusUpdate};
use crate::writer_client::AdminError;

/// The number of Streams that are reconciled concurrently.
const CONCURRENCY: u16 = 16;
/// The step limit of one reconciliation. It covers lookup, search, declaration, reopening and the
/// status update.
const STEPS_MAX: usize = 8;
/// The condition types that this controller owns.
const CONDITION_TYPES: [&str; 6] = [
    types::READY,
    types::ACCEPTED,
    types::PROGRAMMED,
    types::AVAILABLE,
    types::DELETING,
    types::STALLED,
];

/// Runs until `shutdown`.
pub(crate) async fn run(cache: Arc<Cache>, shutdown: CancellationToken) {
    let queue = Arc::clone(&cache.queues.streams);
    let store = cache.stores.streams.clone();
    let reconcile = |object, cache| reconcile(object, cache).boxed();
    reconcile_loop::run(cache, queue, store, CONCURRENCY, shutdown, reconcile).await;
}

async fn reconcile(
    guarded: Arc<DeserializeGuard<Stream>>,
    cache: Arc<Cache>,
) -> Result<Requeue, Error> {
    match &guarded.0 {
        Ok(stream) => {
            let reconciliation = StreamReconciliation::new(&cache, stream).run();
            reconcile_loop::run_instrumented(&cache, Controller::Stream, stream, reconciliation)
                .await
        }
        Err(invalid) => {
            reconcile_loop::report_invalid(
                &cache,
                &guarded,
                &invalid.error,
                types::ACCEPTED,
                &CONDITION_TYPES,
            )
            .await
        }
    }
}

/// The state of one reconciliation of a Stream.
struct StreamReconciliation<'a> {
    cache: &'a Cache,
    stream: &'a Stream,
    namespace: String,
    name: ObjectKey,
    /// The availability of the bound Writer.
    availability: WriterAvailability,
    lookup: DeclarationLookup,
    search_results: Option<SearchResults>,
    namespace_uid: Option<String>,
    is_purged: bool,
}

impl<'a> StreamReconciliation<'a> {
    fn new(cache: &'a Cache, stream: &'a Stream) -> Self {
        let namespace = stream.namespace().unwrap_or_default();
        let name = ObjectKey::stream(&namespace, &stream.name_any());
        let availability = cache.availability(WriterName::from_stream(stream).as_ref());
        Self {
            cache,
            stream,
            availability,
            namespace,
            name,
            lookup: DeclarationLookup::Pending,
            search_results: None,
            namespace_uid: None,
            is_purged: false,
        }
    }

    /// Executes steps until one is final. Calls to the Writer are followed by the next step
    /// immediately. A change to a Kubernetes object is final, because its watch event triggers the
    /// next reconciliation.
    async fn run(mut self) -> Result<Requeue, Error> {
        let waits = self.cache.context.settings.waits;
        for _ in 0..STEPS_MAX {
            let decision = self.decide();
            match &decision.step {
                StreamAction::LookUp(writer) => {
                    self.lookup = reconcile_loop::look_up(self.cache, writer, &self.name).await;
                    if self.lookup == DeclarationLookup::Pending {
                        // The end of the listing enqueues the Stream. Only a failure needs a timer.
                        return Ok(Requeue::After(FAILURE_CACHE_TTL));
                    }
                }
                StreamAction::Search => {
                    self.search_results = Some(search(self.cache, &self.name).await);
                }
                StreamAction::ReadNamespace => {
                    self.namespace_uid = Some(self.read_namespace_uid().await?);
                }
                StreamAction::Put {
                    writer,
                    put,
                    is_drift,
                } => {
                    let done = self.put(writer, put, *is_drift).await;
                    self.refresh_lookup(writer, done).await;
                }
                StreamAction::Open { writer, stream_id }
                | StreamAction::Close { writer, stream_id } => {
                    let closed = matches!(decision.step, StreamAction::Close { .. });
                    let done = self.set_closed(writer, *stream_id, closed).await;
                    self.refresh_lookup(writer, done).await;
                }
                StreamAction::Purge { writer, stream_id } => {
                    let done = self.purge(writer, *stream_id).await;
                    self.refresh_lookup(writer, done).await;
                }
                StreamAction::Idle => {
                    self.write(&decision).await?;
                    // An idle Stream is woken by watch events, so a periodic resync is enough.
                    let resync = with_jitter(&retry_key(self.stream), 0, waits.resync());
                    return Ok(Requeue::After(self.availability.requeue_after(resync)));
                }
                StreamAction::Requeue
                | StreamAction::Retry
                | StreamAction::Bind { .. }
                | StreamAction::AddFinalizer
                | StreamAction::RemoveFinalizer
                | StreamAction::ReleaseIfWriterDeleted(_) => {
                    self.write(&decision).await?;
                    self.execute(decision.step).await?;
                    break;
                }
            }
        }
        Ok(Requeue::After(waits.progress()))
    }

    fn decide(&self) -> StreamDecision {
        let Self {
            cache,
            stream,
            namespace,
            ..
        } = self;
        let bound = WriterName::from_stream(stream);
        // The decision needs the other Writers only if the Stream has none.
        let own = bound.as_ref().and_then(|name| cache.writer(name));
        let is_writer_undecodable = own.as_ref().is_some_and(|writer| writer.0.is_err());
        let writers = own.map_or_else(|| cache.stores.writers.state(), |writer| vec![writer]);
        let writers: Vec<_> = writers
            .iter()
            .filter_map(|guarded| guarded.0.clone().ok().map(Arc::new))
            .collect();
        let full_name = self.name.to_string();
        let bound = bound.map(|name| name.to_string());
        let bootstrap = cache.bootstrap_config(namespace);
        let named = bootstrap
            .as_ref()
            .and_then(|bootstrap| bootstrap.writer_of(&full_name));
        decide(&StreamObservation {
            stream,
            namespace_uid: self.namespace_uid.as_deref(),
            writers: &writers,
            is_writer_undecodable,
            availability: &self.availability,
            operator_namespace: &cache.context.namespace,
            trust_domain: &cache.trust_domain(),
            lookup: &self.lookup,
            search_results: self.search_results.as_ref(),
            is_purged: self.is_purged,
            is_reattached: cache
                .declarations
                .is_reattached(&self.name, stream.metadata.uid.as_deref()),
            is_in_bootstrap: named.is_some() && named == bound.as_deref(),
            is_bootstrap_full: bootstrap
                .as_ref()
                .is_some_and(|bootstrap| bootstrap.omitted > 0),
        })
    }

    /// Updates the lookup after a call, from the cache entry that the call has just changed.
    async fn refresh_lookup(&mut self, writer: &WriterTarget, done: Result<(), AdminError>) {
        self.lookup = match done {
            Ok(()) => reconcile_loop::look_up(self.cache, writer, &self.name).await,
            Err(error) => DeclarationLookup::Failed(error),
        };
    }

    async fn put(
        &mut self,
        writer: &WriterTarget,
        put: &pb::PutStream,
        is_drift: bool,
    ) -> Result<(), AdminError> {
        let before = match &self.lookup {
            DeclarationLookup::Done(known) => known
                .declared
                .as_ref()
                .map(|declared| declared.object.uid.clone()),
            DeclarationLookup::Pending | DeclarationLookup::Failed(_) => None,
        };
        let replica = self.cache.leader(writer)?;
        let results = replica
            .put_streams(writer.cluster_id, vec![put.clone()])
            .await?;
        let Some(result) = results.into_iter().next() else {
            return Ok(());
        };
        let done = result?;
        let wanted = DesiredState::stream(put);
        let uid = wanted.object.uid.clone();
        let declared =
            wanted.to_declaration(done.stream.stream_id, Some(StreamStats::from(&done.stream)));
        self.cache
            .declarations
            .put(writer, &self.name, wanted, declared);
        if is_drift {
            reconcile_loop::report_drift(self.cache, self.stream).await;
        }
        if !done.created && before.is_some_and(|before| before != uid) {
            self.cache
                .declarations
                .mark_reattached(writer, &self.name, uid);
            let note = "Adopted the records of a previous Stream with the same name";
            self.cache
                .publish_event(self.stream, EventType::Normal, "StreamReattached", note)
                .await;
        }
        Ok(())
    }

    async fn set_closed(
        &self,
        writer: &WriterTarget,
        stream_id: u64,
        closed: bool,
    ) -> Result<(), AdminError> {
        let name = self.name.to_string();
        // The Stream may still be allowed or approved, and its producers then continue.
        let replica = self.cache.leader(writer)?;
        replica
            .set_closed(writer.cluster_id, &name, stream_id, closed, false)
            .await?;
        self.cache
            .declarations
            .set_closed(writer, &self.name, closed);
        Ok(())
    }

    async fn purge(&mut self, writer: &WriterTarget, stream_id: u64) -> Result<(), AdminError> {
        let name = self.name.to_string();
        let replica = self.cache.leader(writer)?;
        replica
            .delete_stream(writer.cluster_id, &name, stream_id)
            .await?;
        self.cache.declarations.record_removal(writer, &self.name);
        self.is_purged = true;
        let note = "Deleted the stream; its objects leave the bucket after the recovery window";
        self.cache
            .publish_event(self.stream, EventType::Normal, "StreamErased", note)
            .await;
        Ok(())
    }

    async fn write(&self, decision: &StreamDecision) -> Result<(), Error> {
        let stream = self.stream;
        let status = stream.status.as_ref();
        let current = CurrentStatus {
            object: stream,
            status: json!(status),
            conditions: status.map(|status| &*status.conditions).unwrap_or_default(),
        };
        let fields = vec![
            ("observedGeneration", json!(stream.metadata.generation)),
            ("streamID", json!(decision.stream_id)),
        ];
        let update = StatusUpdate {
            manager: FIELD_MANAGER,
            fields,
            types: &CONDITION_TYPES,
            desired: &decision.desired,
        };
        let written = status::write(&self.cache.context.client, &current, &update).await;
        written.map(|_| ()).map_err(Error::kube("update status"))
    }

    async fn execute(&self, step: StreamAction) -> Result<(), Error> {
        match step {
            StreamAction::Bind { writer, ignored } => self.bind(&writer, &ignored).await,
            StreamAction::AddFinalizer => self.patch_finalizers(true).await,
            StreamAction::RemoveFinalizer => self.patch_finalizers(false).await,
            StreamAction::ReleaseIfWriterDeleted(writer) => {
                if self.exists(&writer).await? {
                    return Ok(());
                }
                self.patch_finalizers(false).await
            }
            StreamAction::Retry => match &self.lookup {
                DeclarationLookup::Failed(error) => Err(Error::Writer(error.clone())),
                DeclarationLookup::Pending | DeclarationLookup::Done(_) => Ok(()),
            },
            StreamAction::Idle
            | StreamAction::Requeue
            | StreamAction::LookUp(_)
            | StreamAction::Search
            | StreamAction::ReadNamespace
            | StreamAction::Put { .. }
            | StreamAction::Open { .. }
            | StreamAction::Close { .. }
            | StreamAction::Purge { .. } => Ok(()),
        }
    }

    /// Reads from the API server, because the cache may still hold a deleted namespace of this
    /// name.
    async fn read_namespace_uid(&self) -> Result<String, Error> {
        let api = Api::<Namespace>::all(self.cache.context.client.clone());
        let found = api.get_metadata(&self.namespace).await;
        let found = found.map_err(Error::kube("read the Stream's namespace"))?;
        Ok(found.metadata.uid.unwrap_or_default())
    }

    /// Reads from the API server instead of the cache, because the next step is irreversible.
    async fn exists(&self, writer: &WriterName) -> Result<bool, Error> {
        let api = status::api::<Writer>(&self.cache.context.client, &writer.namespace);
        let found = api.get_metadata_opt(&writer.name).await;
        let found = found.map_err(Error::kube("read Writer"))?;
        Ok(found.is_some())
    }

    async fn bind(&self, writer: &WriterName, ignored: &[String]) -> Result<(), Error> {
        if !self.exists(writer).await? {
            return Ok(());
        }
        let metadata = &self.stream.metadata;
        let patch = json!({
            "apiVersion": Stream::api_version(&()),
            "kind": Stream::kind(&()),
            "metadata": { "name": metadata.name, "uid": metadata.uid },
            "spec": { "writerRef": { "name": writer.name, "namespace": writer.namespace } },
        });
        let api = status::api::<Stream>(&self.cache.context.client, &self.namespace);
        let params = PatchParams::apply(BIND_MANAGER).force();
        let bound = api
            .patch(&self.stream.name_any(), &params, &Patch::Apply(&patch))
            .await;
        bound.map_err(Error::kube("bind Stream"))?;
        let note = format!("Bound to Writer {writer}");
        self.cache
            .publish_event(self.stream, EventType::Normal, "StreamBound", &note)
            .await;
        if !ignored.is_empty() {
            let note = format!(
                "Namespace {} has multiple default Writers; chose the oldest, {}, over {}",
                writer.namespace,
                writer.name,
                ignored.join(", ")
            );
            self.cache
                .publish_event(
                    self.stream,
                    EventType::Warning,
                    "MultipleDefaultWriters",
                    &note,
                )
                .await;
        }
        Ok(())
    }

    /// Adds or removes the finalizer. The patch fails if the list has changed since it was read, so
    /// that concurrent changes are not lost.
    async fn patch_finalizers(&self, add: bool) -> Result<(), Error> {
        let Some(patch) = finalizer_patch(self.stream, add) else {
            return Ok(());
        };
        let api = status::api::<Stream>(&self.cache.context.client, &self.namespace);
        let params = PatchParams {
            field_manager: Some(FIELD_MANAGER.to_owned()),
            ..Default::default()
        };
        let patch = Patch::<Value>::Json(patch);
        match api.patch(&self.stream.name_any(), &params, &patch).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
            Err(source) => Err(Error::kube("update the Stream's finalizers")(source)),
        }
    }
}

/// Returns the patch that adds or removes the purge finalizer, or `None` if no change is needed.
fn finalizer_patch(stream: &Stream, add: bool) -> Option<json_patch::Patch> {
    let path = |tokens: &[&str]| PointerBuf::from_tokens(tokens.iter().copied());
    let test = |name, value| {
        PatchOperation::Test(TestOperation {
            path: path(&["metadata", name]),
            value,
        })
    };
    let same_object = test("uid", json!(stream.metadata.uid));
    // The API server treats an absent list like null.
    let same_list = test("finalizers", json!(stream.metadata.finalizers));
    let place = stream
        .finalizers()
        .iter()
        .position(|name| name == finalizer::DELETE_RECORDS);
    let change = match (add, place) {
        (true, None) => {
            let list = [stream.finalizers(), &[finalizer::DELETE_RECORDS.to_owned()]].concat();
            let path = path(&["metadata", "finalizers"]);
            PatchOperation::Add(AddOperation {
                path,
                value: json!(list),
            })
        }
        (false, Some(place)) => PatchOperation::Remove(RemoveOperation {
            path: path(&["metadata", "finalizers", &place.to_string()]),
        }),
        (true, Some(_)) | (false, None) => return None,
    };
    Some(json_patch::Patch(vec![same_object, same_list, change]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patch_for(finalizers: &str, add: bool) -> Option<Value> {
        let yaml = format!("metadata: {{name: a, uid: u, finalizers: {finalizers}}}\nspec: {{}}");
        let stream: Stream = serde_saphyr::from_str(&yaml).unwrap();
        finalizer_patch(&stream, add).map(|patch| json!(patch))
    }

    /// Returns a patch that tests the observed list and then applies `change`.
    fn expected_patch(observed: &Value, change: &Value) -> Option<Value> {
        Some(json!([
            {"op": "test", "path": "/metadata/uid", "value": "u"},
            {"op": "test", "path": "/metadata/finalizers", "value": observed},
            change
        ]))
    }

    #[test]
    fn finalizer_patch_preserves_other_finalizers() {
        let ours = finalizer::DELETE_RECORDS;
        let add = |list: Value| json!({"op": "add", "path": "/metadata/finalizers", "value": list});
        let added = add(json!(["a/b", ours]));
        assert_eq!(
            patch_for("[a/b]", true),
            expected_patch(&json!(["a/b"]), &added)
        );
        assert_eq!(
            patch_for("null", true),
            expected_patch(&Value::Null, &add(json!([ours])))
        );
        let removed = json!({"op": "remove", "path": "/metadata/finalizers/1"});
        let list = format!("[a/b, {ours}, c/d]");
        assert_eq!(
            patch_for(&list, false),
            expected_patch(&json!(["a/b", ours, "c/d"]), &removed)
        );
        assert_eq!(patch_for(&format!("[{ours}]"), true), None);
        assert_eq!(patch_for("[a/b]", false), None);
    }
}
