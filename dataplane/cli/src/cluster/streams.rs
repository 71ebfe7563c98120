//! Lists, creates, updates and deletes Stream objects.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{bail, ensure};
use futures::StreamExt as _;
use kube::Api;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use pyramid_crds::Stream;
use pyramid_crds::condition::{self, find, types};
use pyramid_crds::stream::{Retention, StreamSpec};
use pyramid_crds::writer::DeletionPolicy;
use pyramid_protocol::StreamName;
use pyramid_protocol::bootstrap::{Bootstrap, other_streams};
use pyramid_protocol::pb::v1 as pb;
use pyramid_telemetry::commands::Command;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::connect::AccountNotAllowed;
use super::{ALL_NAMESPACES, ChartRole, Cluster, explain_api_error};
use crate::connection::WriterTarget;
use crate::output::{Output, confirm, guard_pending_erasure, print_notice, undo_hint};
use crate::preview::Discard;

/// How long to wait for a new stream. The first one in a cluster waits for a Writer and its volume.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
/// How long to wait before printing the reason for the delay.
const NOTICE_DELAY: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The number of namespaces that are listed concurrently. Each needs its own certificate.
const CONCURRENT_NAMESPACES_MAX: usize = 8;

/// The Kubernetes quantity suffixes and their sizes in bytes.
const QUANTITY_UNITS: [(&str, u64); 8] = [
    ("Ti", 1 << 40),
    ("Gi", 1 << 30),
    ("Mi", 1 << 20),
    ("Ki", 1 << 10),
    ("T", 1_000_000_000_000),
    ("G", 1_000_000_000),
    ("M", 1_000_000),
    ("k", 1_000),
];

/// Returns the Streams of a namespace, sorted by name.
pub(crate) async fn list(cluster: &Cluster, namespace: &str) -> anyhow::Result<Vec<Stream>> {
    select(cluster, namespace, &ListParams::default()).await
}

async fn get(cluster: &Cluster, namespace: &str, name: &str) -> anyhow::Result<Option<Stream>> {
    Ok(select(cluster, namespace, &name_selector(name))
        .await?
        .pop())
}

/// Selects one object by name. A plain GET returns 404 both for a missing object and for a missing
/// CRD, whereas a list distinguishes the two.
fn name_selector(name: &str) -> ListParams {
    ListParams::default().fields(&format!("metadata.name={name}"))
}

/// Returns whether the stream does not exist on a Writer yet. Returns `false` if the caller cannot
/// list Streams, so that the Writer decides.
pub(super) async fn is_unprovisioned(cluster: &Cluster, namespace: &str, name: &str) -> bool {
    let found = api(cluster, namespace).list(&name_selector(name)).await;
    let has_id = |stream: &Stream| {
        stream
            .status
            .as_ref()
            .is_some_and(|status| status.stream_id.is_some())
    };
    found.is_ok_and(|found| !found.items.iter().any(has_id))
}

async fn select(
    cluster: &Cluster,
    namespace: &str,
    params: &ListParams,
) -> anyhow::Result<Vec<Stream>> {
    match api(cluster, namespace).list(params).await {
        Ok(found) => Ok(found.items),
        Err(error) => Err(explain_api_error(cluster, &error, &ChartRole::VIEW, namespace).await),
    }
}

fn api(cluster: &Cluster, namespace: &str) -> Api<Stream> {
    Api::namespaced(cluster.client.clone(), namespace)
}

/// Explains why a stream is missing from the bootstrap ConfigMap of this namespace.
pub(super) async fn unavailable_reason(
    cluster: &Cluster,
    name: &StreamName,
) -> anyhow::Result<String> {
    let (namespace, local_name) = cluster.split_name(name);
    let stream = get(cluster, namespace, local_name).await?;
    Ok(match stream.as_ref().map(readiness) {
        None => format!(
            "stream {local_name} not found in namespace {namespace}; create it with {}, or list \
             streams with `pyramid stream ls`",
            Command::new("stream create", name.as_str())
        ),
        Some(StreamReadiness::NotReady(cause)) => format!(
            "stream {namespace}/{local_name} is not ready: {cause}; run `pyramid install-check` to \
             diagnose"
        ),
        Some(StreamReadiness::Ready) => format!(
            "stream {namespace}/{local_name} does not allow any service account from namespace {}; \
             ask its owner for a grant, or choose another namespace with --namespace",
            cluster.namespace
        ),
    })
}

type StreamsAndNotes = (Vec<pb::StreamInfo>, Vec<String>);

fn print_notes((streams, notes): StreamsAndNotes) -> Vec<pb::StreamInfo> {
    notes.iter().for_each(|note| print_notice(note));
    streams
}

/// The readiness of a Stream.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StreamReadiness {
    Ready,
    NotReady(String),
}

/// Derives the readiness of the current generation from the Stream's conditions.
pub(crate) fn readiness(stream: &Stream) -> StreamReadiness {
    judge(stream, types::READY)
}

/// Works like [`readiness`], and also requires that the Writer accepts appends.
pub(crate) fn availability(stream: &Stream) -> StreamReadiness {
    match readiness(stream) {
        StreamReadiness::Ready => judge(stream, types::AVAILABLE),
        not_ready @ StreamReadiness::NotReady(_) => not_ready,
    }
}

fn judge(stream: &Stream, kind: &str) -> StreamReadiness {
    let conditions = stream
        .status
        .as_ref()
        .map_or(&[][..], |status| &status.conditions);
    let Some(ready) = find(conditions, kind) else {
        return StreamReadiness::NotReady(
            "the operator has not reconciled the Stream yet".to_owned(),
        );
    };
    let is_current = ready.observed_generation == stream.metadata.generation;
    if is_current && condition::is_true(conditions, kind) {
        return StreamReadiness::Ready;
    }
    StreamReadiness::NotReady(format_condition(ready))
}

/// Formats a condition as `Reason: message`.
pub(crate) fn format_condition(
    condition: &k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition,
) -> String {
    let colon = if condition.message.is_empty() {
        ""
    } else {
        ": "
    };
    format!("{}{colon}{}", condition.reason, condition.message)
}

impl Cluster {
    /// Queries the Writers for the streams of this namespace whose names start with `prefix`.
    /// Streams that no Writer returns are reported on standard error, with the reason.
    pub(crate) async fn list_streams(&self, prefix: &str) -> anyhow::Result<Vec<pb::StreamInfo>> {
        let namespace = &self.namespace;
        let objects = list(self, namespace).await?;
        if objects.is_empty() {
            print_notice(&format!("no streams found in namespace {namespace}"));
            return Ok(Vec::new());
        }
        self.query_writers(&objects, prefix).await.map(print_notes)
    }

    /// Returns the streams that the service account may use, and a note about each other one.
    pub(crate) async fn visible_streams(&self) -> anyhow::Result<StreamsAndNotes> {
        let objects = list(self, &self.namespace).await?;
        if objects.is_empty() {
            return Ok(StreamsAndNotes::default());
        }
        self.query_writers(&objects, "").await
    }

    /// Lists the streams of each namespace as that namespace's service account. Also returns an
    /// error for each namespace that failed, so that one namespace cannot hide the others.
    pub(crate) async fn list_all_streams(
        &self,
        prefix: &str,
    ) -> anyhow::Result<(Vec<pb::StreamInfo>, Vec<String>)> {
        let objects = match Api::all(self.client.clone())
            .list(&ListParams::default())
            .await
        {
            Ok(found) => found.items,
            Err(error) => {
                return Err(
                    explain_api_error(self, &error, &ChartRole::VIEW, ALL_NAMESPACES).await,
                );
            }
        };
        if objects.is_empty() {
            print_notice("no streams found in any namespace");
        }
        let lists = group_by_namespace(objects, prefix).into_iter();
        let lists = lists.map(async |(namespace, objects)| {
            let cluster = Self {
                namespace,
                ..self.clone()
            };
            let listed = cluster
                .query_writers(&objects, prefix)
                .await
                .map(print_notes);
            listed.map_err(|error| format!("list namespace {}: {error:#}", cluster.namespace))
        });
        let mut lists = futures::stream::iter(lists).buffered(CONCURRENT_NAMESPACES_MAX);
        let mut streams = Vec::new();
        let mut errors = Vec::new();
        while let Some(listed) = lists.next().await {
            match listed {
                Ok(found) => streams.extend(found),
                Err(error) => errors.push(error),
            }
        }
        Ok((streams, errors))
    }

    /// Queries the Writers for those `objects` of this namespace that match `prefix`.
    async fn query_writers(
        &self,
        objects: &[Stream],
        prefix: &str,
    ) -> anyhow::Result<StreamsAndNotes> {
        let namespace = &self.namespace;
        let prefix = qualify_prefix(namespace, prefix);
        let mut found = Vec::new();
        if let Some(discovery) = self.discovery().await? {
            let Bootstrap {
                streams, writers, ..
            } = &discovery.bootstrap;
            let others = other_streams(namespace);
            let matching = streams
                .iter()
                .filter(|(name, _)| name.starts_with(&prefix) || **name == others);
            let used: BTreeSet<&String> = matching.map(|(_, writer)| writer).collect();
            for address in used.into_iter().filter_map(|writer| writers.get(writer)) {
                match self.target(&discovery, address).await {
                    Ok(target) => found.extend(target.list_streams(&prefix).await?),
                    // The loop below reports each missing stream.
                    Err(error) if error.is::<AccountNotAllowed>() => break,
                    Err(error) => return Err(error),
                }
            }
        }
        found.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        let mut notes = Vec::new();
        for object in objects {
            let name = format!(
                "{namespace}/{}",
                object.metadata.name.as_deref().unwrap_or_default()
            );
            if !name.starts_with(&prefix)
                || found.binary_search_by(|info| info.name.cmp(&name)).is_ok()
            {
                continue;
            }
            notes.push(match availability(object) {
                StreamReadiness::NotReady(cause) => format!("{name} is not ready: {cause}"),
                StreamReadiness::Ready => {
                    format!(
                        "{name} is not shown: the stream does not allow the current service account"
                    )
                }
            });
        }
        Ok((found, notes))
    }

    /// Creates a Stream and waits until it is ready. Only the retention in `settings` is used.
    pub(crate) async fn create_stream(
        &self,
        name: &StreamName,
        settings: &pb::StreamSettings,
        if_missing: bool,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        let (namespace, local_name) = self.split_name(name);
        let limits = retention(settings);
        let created = create_unlimited(&api(self, namespace), local_name, limits.clone()).await;
        let needs_limits = created.is_ok() && limits.is_some();
        let done = match created {
            Ok(_) => "created stream",
            Err(kube::Error::Api(status)) if status.is_already_exists() && if_missing => {
                "found existing stream"
            }
            Err(kube::Error::Api(status)) if status.is_already_exists() => bail!(
                "stream {namespace}/{local_name} already exists; choose another name, or pass \
                 --if-not-exists to keep the existing stream"
            ),
            Err(error) => {
                return Err(explain_api_error(self, &error, &ChartRole::EDIT, namespace).await);
            }
        };
        let finish = async {
            let stream = wait_until_ready(self, namespace, local_name).await?;
            if needs_limits {
                ensure!(
                    !is_reattached(&stream),
                    "it has reattached the records of an earlier Stream with this name"
                );
                self.set_retention(name, settings).await?;
            }
            Ok(stream)
        };
        let stream = finish.await.map_err(|error: anyhow::Error| {
            if !needs_limits {
                return error;
            }
            error.context(format!(
                "stream {namespace}/{local_name} keeps its records forever, until you run `pyramid \
                 stream set-retention {local_name} --namespace {namespace}` with your limits"
            ))
        })?;
        output.print(
            &format!("{done} {namespace}/{local_name}"),
            &to_json(&stream),
        )
    }

    /// Sets the retention of a Stream and returns its qualified name.
    pub(crate) async fn set_retention(
        &self,
        name: &StreamName,
        settings: &pb::StreamSettings,
    ) -> anyhow::Result<String> {
        let (namespace, local_name) = self.split_name(name);
        if get(self, namespace, local_name).await?.is_none() {
            bail!("{}", unavailable_reason(self, name).await?);
        }
        self.patch_retention(name, settings, &PatchParams::default())
            .await?;
        Ok(format!("{namespace}/{local_name}"))
    }

    async fn patch_retention(
        &self,
        name: &StreamName,
        settings: &pb::StreamSettings,
        params: &PatchParams,
    ) -> anyhow::Result<()> {
        let (namespace, local_name) = self.split_name(name);
        let change = Patch::Merge(retention_patch(retention(settings).as_ref()));
        match api(self, namespace)
            .patch(local_name, params, &change)
            .await
        {
            Ok(_) => Ok(()),
            Err(error) => Err(explain_api_error(self, &error, &ChartRole::EDIT, namespace).await),
        }
    }

    /// Shows the effect of a change, as far as the caller may use the Stream's Writer, and asks.
    pub(crate) async fn confirm_discard(
        &self,
        name: &StreamName,
        discard: Discard,
        question: &str,
    ) -> anyhow::Result<()> {
        let (namespace, local_name) = self.split_name(name);
        let Some(object) = get(self, namespace, local_name).await? else {
            bail!("{}", unavailable_reason(self, name).await?);
        };
        // Ask no question about a change that Kubernetes would refuse.
        if let Discard::Retention(settings) = &discard {
            let dry_run = PatchParams::default().dry_run();
            self.patch_retention(name, settings, &dry_run).await?;
        }
        let limits = object.spec.retention.unwrap_or_default();
        let declared = Some(pb::StreamSettings {
            retention_ms: limits.age_ms(),
            retention_bytes: limits.bytes(),
            ..Default::default()
        });
        match self.resolve_stream(name).await {
            Ok((target, name)) => {
                let stream = Ok((&target, &name));
                discard.confirm_with(stream, declared, question).await
            }
            Err(error) => discard.confirm_with(Err(error), declared, question).await,
        }
    }

    /// Deletes a Stream. Its `deletionPolicy` determines what happens to the records.
    pub(crate) async fn remove_stream(
        &self,
        name: &StreamName,
        yes: bool,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        let (namespace, local_name) = self.split_name(name);
        let Some(stream) = get(self, namespace, local_name).await? else {
            bail!("{}", unavailable_reason(self, name).await?);
        };
        let full_name = format!("{namespace}/{local_name}");
        let (policy, effect, records) = match stream.spec.deletion_policy {
            DeletionPolicy::Retain => (
                "Retain",
                "keeps",
                "the Writer keeps the records and refuses appends until a stream with this name \
                 is created again"
                    .to_owned(),
            ),
            DeletionPolicy::Delete => (
                "Delete",
                "discards",
                format!(
                    "the records are deleted, and leave the bucket after the recovery window. {}. \
                     A versioned bucket keeps old versions until a lifecycle rule deletes them",
                    undo_hint(&full_name)
                ),
            ),
        };
        let status = stream.status.as_ref();
        if stream.spec.deletion_policy == DeletionPolicy::Delete
            && status.is_some_and(|status| status.erasure.is_some())
        {
            guard_pending_erasure(&full_name, yes)?;
        }
        if !yes {
            let question = format!("Remove {full_name}, which {effect} its records?");
            match stream.spec.deletion_policy {
                DeletionPolicy::Retain => confirm(&question).await?,
                DeletionPolicy::Delete => {
                    self.confirm_discard(name, Discard::All, &question).await?;
                }
            }
        }
        if let Err(error) = api(self, namespace)
            .delete(local_name, &DeleteParams::default())
            .await
        {
            return Err(explain_api_error(self, &error, &ChartRole::EDIT, namespace).await);
        }
        output.print(
            &format!("removed stream {full_name} (deletionPolicy {policy}): {records}"),
            &json!({
                "stream": full_name,
                "stream_id": status.and_then(|status| status.stream_id),
                "remaining_object_count": null,
                "deletion_policy": policy,
            }),
        )
    }
}

/// Adds the namespace to a prefix. It may already include the namespace, as the output does.
fn qualify_prefix(namespace: &str, prefix: &str) -> String {
    let qualifier = format!("{namespace}/");
    format!(
        "{qualifier}{}",
        prefix.strip_prefix(&qualifier).unwrap_or(prefix)
    )
}

/// Groups the Streams that match `prefix` by their namespace.
fn group_by_namespace(objects: Vec<Stream>, prefix: &str) -> BTreeMap<String, Vec<Stream>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for object in objects {
        let namespace = object.metadata.namespace.clone().unwrap_or_default();
        let name = format!(
            "{namespace}/{}",
            object.metadata.name.as_deref().unwrap_or_default()
        );
        if name.starts_with(&qualify_prefix(&namespace, prefix)) {
            groups.entry(namespace).or_default().push(object);
        }
    }
    groups
}

/// Creates a Stream without retention, if the API server would also accept it with `limits`. The Stream may
/// reattach the records of an earlier one, which the limits would discard without a question.
async fn create_unlimited(
    api: &Api<Stream>,
    name: &str,
    limits: Option<Retention>,
) -> kube::Result<Stream> {
    let mut stream = Stream::new(name, StreamSpec::default());
    if limits.is_some() {
        let dry_run = PostParams {
            dry_run: true,
            ..PostParams::default()
        };
        stream.spec.retention = limits;
        api.create(&dry_run, &stream).await?;
        stream.spec.retention = None;
    }
    api.create(&PostParams::default(), &stream).await
}

fn is_reattached(stream: &Stream) -> bool {
    let status = stream.status.as_ref();
    let programmed = status.and_then(|it| find(&it.conditions, types::PROGRAMMED));
    programmed.is_some_and(|it| it.reason == condition::reasons::REATTACHED)
}

async fn wait_until_ready(
    cluster: &Cluster,
    namespace: &str,
    name: &str,
) -> anyhow::Result<Stream> {
    let start = Instant::now();
    let mut last_notice = String::new();
    loop {
        let Some(stream) = get(cluster, namespace, name).await? else {
            bail!("stream {namespace}/{name} was deleted before it became ready");
        };
        match readiness(&stream) {
            StreamReadiness::Ready => return Ok(stream),
            StreamReadiness::NotReady(cause) if start.elapsed() >= READY_TIMEOUT => bail!(
                "stream {namespace}/{name} was created, but is not ready yet: {cause}; run \
                 `pyramid install-check` to diagnose"
            ),
            StreamReadiness::NotReady(cause)
                if start.elapsed() >= NOTICE_DELAY && cause != last_notice =>
            {
                print_notice(&format!(
                    "waiting for {namespace}/{name} to become ready: {cause}"
                ));
                last_notice = cause;
            }
            StreamReadiness::NotReady(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Converts retention settings to the CRD type. `None` means that records are kept forever.
fn retention(settings: &pb::StreamSettings) -> Option<Retention> {
    let pb::StreamSettings {
        retention_ms,
        retention_bytes,
        ..
    } = *settings;
    if retention_ms == 0 && retention_bytes == 0 {
        return None;
    }
    let seconds =
        i64::try_from(retention_ms.div_ceil(1_000)).expect("u64::MAX / 1000 fits into i64");
    Some(Retention {
        max_age_seconds: (retention_ms > 0).then_some(seconds),
        max_bytes: (retention_bytes > 0).then(|| format_quantity(retention_bytes)),
    })
}

/// Formats a size as a Kubernetes quantity, in the largest unit that divides it.
fn format_quantity(bytes: u64) -> String {
    let whole = QUANTITY_UNITS
        .iter()
        .find(|(_, one)| bytes.is_multiple_of(*one));
    whole.map_or_else(
        || bytes.to_string(),
        |(unit, one)| format!("{}{unit}", bytes / one),
    )
}

/// Builds the merge patch. A limit that is not set becomes `null`, which removes it.
fn retention_patch(retention: Option<&Retention>) -> Value {
    let retention = retention.map(
        |Retention {
             max_age_seconds,
             max_bytes,
         }| { json!({ "maxAgeSeconds": max_age_seconds, "maxBytes": max_bytes }) },
    );
    json!({ "spec": { "retention": retention } })
}

fn to_json(stream: &Stream) -> Value {
    let meta = &stream.metadata;
    let status = stream.status.clone().unwrap_or_default();
    let name = [&meta.namespace, &meta.name].map(|part| part.as_deref().unwrap_or_default());
    json!({
        "name": name.join("/"),
        "stream_id": status.stream_id,
    })
}

impl Cluster {
    /// Returns the Writer of a stream and the qualified stream name. Fails if the stream does not
    /// exist, is not ready, or is not accessible to the caller.
    pub(crate) async fn resolve_stream(
        &self,
        name: &StreamName,
    ) -> anyhow::Result<(WriterTarget, StreamName)> {
        let (namespace, local_name) = self.split_name(name);
        let full_name: StreamName = format!("{namespace}/{local_name}").parse()?;
        if let Some(discovery) = self.discovery().await?
            && let Some(writer) = discovery.bootstrap.writer_of(full_name.as_str())
            && let Some(address) = discovery.bootstrap.writers.get(writer)
            && !is_unprovisioned(self, namespace, local_name).await
        {
            return Ok((self.target(&discovery, address).await?, full_name));
        }
        bail!("{}", unavailable_reason(self, name).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream(conditions: &Value) -> Stream {
        serde_json::from_value(json!({
            "apiVersion": "pyramid.dev/v1",
            "kind": "Stream",
            "metadata": {"namespace": "shop", "name": "orders", "generation": 2},
            "spec": {},
            "status": {"streamID": 7, "conditions": conditions},
        }))
        .unwrap()
    }

    fn ready_conditions(status: &str, generation: i64) -> Value {
        json!([{
            "type": "Ready", "status": status, "reason": "Because", "message": "of this",
            "observedGeneration": generation, "lastTransitionTime": "2030-01-01T00:00:00Z",
        }])
    }

    #[test]
    fn readiness_refers_to_the_current_generation() {
        assert_eq!(
            readiness(&stream(&ready_conditions("True", 2))),
            StreamReadiness::Ready
        );
        for conditions in [ready_conditions("False", 2), ready_conditions("True", 1)] {
            let not_ready = StreamReadiness::NotReady("Because: of this".to_owned());
            assert_eq!(readiness(&stream(&conditions)), not_ready, "{conditions}");
        }
        let unreconciled =
            StreamReadiness::NotReady("the operator has not reconciled the Stream yet".to_owned());
        assert_eq!(readiness(&stream(&json!([]))), unreconciled);
    }

    #[test]
    fn retention_is_converted_to_crd_units() {
        let spec = |retention_ms, retention_bytes| {
            retention(&pb::StreamSettings {
                retention_ms,
                retention_bytes,
                ..Default::default()
            })
        };
        let object = |max_age_seconds, max_bytes: Option<&str>| {
            Some(Retention {
                max_age_seconds,
                max_bytes: max_bytes.map(str::to_owned),
            })
        };
        assert_eq!(spec(0, 0), None);
        assert_eq!(spec(90_000, 0), object(Some(90), None));
        assert_eq!(spec(0, 1), object(None, Some("1")));
        assert_eq!(
            spec(u64::MAX, 10 << 30),
            object(Some(18_446_744_073_709_552), Some("10Gi"))
        );
        for (bytes, text) in [
            (5_000_000_000, "5G"),
            (1_024_000, "1000Ki"),
            (3_000, "3k"),
            (7, "7"),
        ] {
            assert_eq!(format_quantity(bytes), text);
        }
    }

    #[test]
    fn unset_limit_is_removed_by_the_patch() {
        let week = Retention {
            max_age_seconds: Some(604_800),
            max_bytes: None,
        };
        let expected = json!({"spec": {"retention": {"maxAgeSeconds": 604_800, "maxBytes": null}}});
        assert_eq!(retention_patch(Some(&week)), expected);
        assert_eq!(retention_patch(None), json!({"spec": {"retention": null}}));
    }

    #[test]
    fn json_has_the_stream_name_and_id() {
        let expected = json!({"name": "shop/orders", "stream_id": 7});
        assert_eq!(to_json(&stream(&json!([]))), expected);
    }
}
