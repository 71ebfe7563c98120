//! Stream objects: which streams a namespace has, and what is declared of them.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::bail;
use kube::Api;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use pyramid_crds::Stream;
use pyramid_crds::condition::{self, find, types};
use pyramid_crds::stream::{Retention, StreamSpec};
use pyramid_crds::writer::Fate;
use pyramid_protocol::StreamName;
use pyramid_protocol::bootstrap::{Bootstrap, other_streams};
use pyramid_protocol::pb::v1 as pb;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::connect::NotNamed;
use super::{Cluster, Right, explain};
use crate::connection::Target;
use crate::output::{Output, remark};

/// How long a new stream may take. The first one of a cluster waits for a Writer and its volume.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
/// How long people wait without being told for what.
const PATIENCE: Duration = Duration::from_secs(3);
/// How often it is looked at.
const LOOK: Duration = Duration::from_millis(500);

/// Units of sizes in Kubernetes, with their bytes.
const UNITS: [(&str, u64); 8] = [
    ("Ti", 1 << 40),
    ("Gi", 1 << 30),
    ("Mi", 1 << 20),
    ("Ki", 1 << 10),
    ("T", 1_000_000_000_000),
    ("G", 1_000_000_000),
    ("M", 1_000_000),
    ("k", 1_000),
];

/// The Streams of a namespace, in the order of their names.
///
/// # Errors
///
/// The cluster has no Pyramid, or the caller may not see them.
pub(crate) async fn list(cluster: &Cluster, namespace: &str) -> anyhow::Result<Vec<Stream>> {
    select(cluster, namespace, &ListParams::default()).await
}

/// One Stream, if it is there.
async fn get(cluster: &Cluster, namespace: &str, name: &str) -> anyhow::Result<Option<Stream>> {
    Ok(select(cluster, namespace, &named(name)).await?.pop())
}

/// Lists one object: for a missing object that is read alone, the API server answers the same as for
/// a missing kind.
fn named(name: &str) -> ListParams {
    ListParams::default().fields(&format!("metadata.name={name}"))
}

/// Whether no Writer has the stream yet. A caller who may not see Streams gets the Writer's answer.
pub(super) async fn is_undeclared(cluster: &Cluster, namespace: &str, name: &str) -> bool {
    let found = api(cluster, namespace).list(&named(name)).await;
    let has_id =
        |stream: &Stream| stream.status.as_ref().is_some_and(|status| status.stream_id.is_some());
    found.is_ok_and(|found| !found.items.iter().any(has_id))
}

async fn select(
    cluster: &Cluster,
    namespace: &str,
    params: &ListParams,
) -> anyhow::Result<Vec<Stream>> {
    match api(cluster, namespace).list(params).await {
        Ok(found) => Ok(found.items),
        Err(error) => Err(explain(cluster, &error, &Right::VIEW, namespace).await),
    }
}

fn api(cluster: &Cluster, namespace: &str) -> Api<Stream> {
    Api::namespaced(cluster.client.clone(), namespace)
}

/// Why the operator tells this namespace nothing of a stream.
///
/// # Errors
///
/// The API server does not say.
pub(super) async fn why_not(cluster: &Cluster, name: &StreamName) -> anyhow::Result<String> {
    let (namespace, own) = cluster.place(name);
    let stream = get(cluster, namespace, own).await?;
    Ok(match stream.as_ref().map(state) {
        None => format!(
            "there is no stream {own} in namespace {namespace}; create it with `pyramid stream \
             create {name}`, or see `pyramid stream ls`"
        ),
        Some(State::Waits(why)) => format!(
            "the stream {namespace}/{own} is not ready: {why}; `pyramid install-check` looks for \
             the cause"
        ),
        Some(State::Ready) => format!(
            "the stream {namespace}/{own} names no service account of namespace {}; choose another \
             one with --namespace",
            cluster.namespace
        ),
    })
}

/// Whether a stream can be used.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum State {
    Ready,
    /// For what it waits.
    Waits(String),
}

/// What its conditions say of the newest spec.
pub(crate) fn state(stream: &Stream) -> State {
    let conditions = stream.status.as_ref().map_or(&[][..], |status| &status.conditions);
    let Some(ready) = find(conditions, types::READY) else {
        return State::Waits("no operator has looked at it".to_owned());
    };
    let is_of_now = ready.observed_generation == stream.metadata.generation;
    if is_of_now && condition::is_true(conditions, types::READY) {
        return State::Ready;
    }
    State::Waits(reason(ready))
}

/// The reason of a condition, with its message.
pub(crate) fn reason(
    condition: &k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition,
) -> String {
    let colon = if condition.message.is_empty() { "" } else { ": " };
    format!("{}{colon}{}", condition.reason, condition.message)
}

impl Cluster {
    /// The streams of the namespace whose names begin with `prefix`, as their Writers know them now.
    /// Those that no Writer shows are printed on standard error, with the reason.
    ///
    /// # Errors
    ///
    /// The cluster has no Pyramid, the caller may not see them, or a Writer cannot be reached.
    pub(crate) async fn list_streams(&self, prefix: &str) -> anyhow::Result<Vec<pb::StreamInfo>> {
        let namespace = &self.namespace;
        let objects = list(self, namespace).await?;
        if objects.is_empty() {
            remark(&format!("namespace {namespace} has no streams"));
            return Ok(Vec::new());
        }
        // With the namespace or without, as they are shown and as they are given.
        let prefix = prefix.strip_prefix(&format!("{namespace}/")).unwrap_or(prefix);
        let prefix = format!("{namespace}/{prefix}");
        let mut found = Vec::new();
        if let Some(known) = self.known().await? {
            let Bootstrap { streams, writers, .. } = &known.bootstrap;
            let others = other_streams(namespace);
            let of_these =
                streams.iter().filter(|(name, _)| name.starts_with(&prefix) || **name == others);
            let used: BTreeSet<&String> = of_these.map(|(_, writer)| writer).collect();
            for address in used.into_iter().filter_map(|writer| writers.get(writer)) {
                match self.target(&known, address).await {
                    Ok(target) => found.extend(target.list_streams(&prefix).await?),
                    // The caller reports each stream that is missing.
                    Err(error) if error.is::<NotNamed>() => break,
                    Err(error) => return Err(error),
                }
            }
        }
        found.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        for object in &objects {
            let name =
                format!("{namespace}/{}", object.metadata.name.as_deref().unwrap_or_default());
            if !name.starts_with(&prefix) || found.iter().any(|info| info.name == name) {
                continue;
            }
            remark(&match state(object) {
                State::Waits(why) => format!("{name} is not ready: {why}"),
                State::Ready => format!(
                    "{name} is not shown: it does not name the service account of this command"
                ),
            });
        }
        Ok(found)
    }

    /// Declares a stream and waits until it is ready. Of `settings` only the retention counts.
    ///
    /// # Errors
    ///
    /// It is there already, is refused, or does not get ready.
    pub(crate) async fn create_stream(
        &self,
        name: &StreamName,
        settings: &pb::StreamSettings,
        if_missing: bool,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        let (namespace, own) = self.place(name);
        let stream = Stream::new(
            own,
            StreamSpec { retention: retention(settings), ..StreamSpec::default() },
        );
        let created = api(self, namespace).create(&PostParams::default(), &stream).await;
        let done = match created {
            Ok(_) => "created stream",
            Err(kube::Error::Api(status)) if status.is_already_exists() && if_missing => {
                "there is already the stream"
            }
            Err(kube::Error::Api(status)) if status.is_already_exists() => bail!(
                "the stream {namespace}/{own} exists already; choose another name, or give --if-missing \
                 if it is fine"
            ),
            Err(error) => return Err(explain(self, &error, &Right::EDIT, namespace).await),
        };
        let stream = ready(self, namespace, own).await?;
        output.say(&format!("{done} {namespace}/{own}"), &to_json(&stream))
    }

    /// Declares how long the records of a stream are kept. Returns its full name.
    ///
    /// # Errors
    ///
    /// It is not there, or the API server refuses.
    pub(crate) async fn set_retention(
        &self,
        name: &StreamName,
        settings: &pb::StreamSettings,
    ) -> anyhow::Result<String> {
        let (namespace, own) = self.place(name);
        if get(self, namespace, own).await?.is_none() {
            bail!("{}", why_not(self, name).await?);
        }
        let change = Patch::Merge(kept(retention(settings).as_ref()));
        match api(self, namespace).patch(own, &PatchParams::default(), &change).await {
            Ok(_) => Ok(format!("{namespace}/{own}")),
            Err(error) => Err(explain(self, &error, &Right::EDIT, namespace).await),
        }
    }

    /// Takes a stream back. What becomes of its records is declared in it.
    ///
    /// # Errors
    ///
    /// It is not there, or the caller may not.
    pub(crate) async fn remove_stream(
        &self,
        name: &StreamName,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        let (namespace, own) = self.place(name);
        let Some(stream) = get(self, namespace, own).await? else {
            bail!("{}", why_not(self, name).await?);
        };
        if let Err(error) = api(self, namespace).delete(own, &DeleteParams::default()).await {
            return Err(explain(self, &error, &Right::EDIT, namespace).await);
        }
        let (policy, records) = match stream.spec.deletion_policy {
            Fate::Retain => (
                "Retain",
                "its Writer keeps the records, closed to appends, and a new stream of this name goes on \
                 with them",
            ),
            Fate::Delete => ("Delete", "its records are deleted from the Writer and the bucket"),
        };
        let json = json!({ "removed": format!("{namespace}/{own}"), "deletion_policy": policy });
        output.say(
            &format!(
                "removed stream {namespace}/{own}; as its deletionPolicy is {policy}, {records}"
            ),
            &json,
        )
    }
}

async fn ready(cluster: &Cluster, namespace: &str, name: &str) -> anyhow::Result<Stream> {
    let begin = Instant::now();
    let mut told = String::new();
    loop {
        let Some(stream) = get(cluster, namespace, name).await? else {
            bail!("somebody has removed the stream {namespace}/{name} again");
        };
        match state(&stream) {
            State::Ready => return Ok(stream),
            State::Waits(why) if begin.elapsed() >= READY_TIMEOUT => bail!(
                "the stream {namespace}/{name} is there, but not ready yet: {why}; `pyramid \
                 install-check` looks for the cause"
            ),
            State::Waits(why) if begin.elapsed() >= PATIENCE && why != told => {
                remark(&format!("{namespace}/{name} is there, but not ready yet: {why}"));
                told = why;
            }
            State::Waits(_) => {}
        }
        sleep(LOOK).await;
    }
}

/// How long records are kept, as a Stream object has it. `None`: forever.
fn retention(settings: &pb::StreamSettings) -> Option<Retention> {
    let pb::StreamSettings { retention_ms, retention_bytes, .. } = *settings;
    if retention_ms == 0 && retention_bytes == 0 {
        return None;
    }
    let seconds =
        i64::try_from(retention_ms / 1_000).expect("a thousandth of any number has a place");
    Some(Retention {
        max_age_seconds: (retention_ms > 0).then_some(seconds),
        max_bytes: (retention_bytes > 0).then(|| quantity(retention_bytes)),
    })
}

/// A size as Kubernetes writes it, in the largest unit that gives a whole number.
fn quantity(bytes: u64) -> String {
    let whole = UNITS.iter().find(|(_, one)| bytes.is_multiple_of(*one));
    whole.map_or_else(|| bytes.to_string(), |(unit, one)| format!("{}{unit}", bytes / one))
}

/// What changes in the object. A limit that is not given goes, and that takes a null.
fn kept(retention: Option<&Retention>) -> Value {
    let retention = retention.map(|Retention { max_age_seconds, max_bytes }| {
        json!({ "maxAgeSeconds": max_age_seconds, "maxBytes": max_bytes })
    });
    json!({ "spec": { "retention": retention } })
}

fn to_json(stream: &Stream) -> Value {
    let (meta, status) = (&stream.metadata, stream.status.clone().unwrap_or_default());
    let name = [&meta.namespace, &meta.name].map(|part| part.as_deref().unwrap_or_default());
    json!({
        "name": name.join("/"),
        "stream_id": status.stream_id.and_then(|id| id.parse::<u64>().ok()),
    })
}

impl Cluster {
    /// The Writer of a stream, as the service account of this namespace reaches it, and the name
    /// that the stream has there.
    ///
    /// # Errors
    ///
    /// There is no such stream, or not yet, or not for this caller.
    pub(crate) async fn target_of(
        &self,
        name: &StreamName,
    ) -> anyhow::Result<(Target, StreamName)> {
        let (namespace, own) = self.place(name);
        let full: StreamName = format!("{namespace}/{own}").parse()?;
        if let Some(known) = self.known().await?
            && let Some(writer) = known.bootstrap.writer_of(full.as_str())
            && let Some(address) = known.bootstrap.writers.get(writer)
            && !is_undeclared(self, namespace, own).await
        {
            return Ok((self.target(&known, address).await?, full));
        }
        bail!("{}", why_not(self, name).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream(conditions: &Value) -> Stream {
        serde_json::from_value(json!({
            "apiVersion": "pyramid.dev/v1alpha1",
            "kind": "Stream",
            "metadata": {"namespace": "shop", "name": "orders", "generation": 2},
            "spec": {},
            "status": {"streamID": "7", "conditions": conditions},
        }))
        .unwrap()
    }

    fn ready(status: &str, generation: i64) -> Value {
        json!([{
            "type": "Ready", "status": status, "reason": "Because", "message": "of this",
            "observedGeneration": generation, "lastTransitionTime": "2030-01-01T00:00:00Z",
        }])
    }

    #[test]
    fn a_stream_is_ready_by_what_is_said_of_its_newest_spec() {
        assert_eq!(state(&stream(&ready("True", 2))), State::Ready);
        for conditions in [ready("False", 2), ready("True", 1)] {
            let waits = State::Waits("Because: of this".to_owned());
            assert_eq!(state(&stream(&conditions)), waits, "{conditions}");
        }
        let unseen = State::Waits("no operator has looked at it".to_owned());
        assert_eq!(state(&stream(&json!([]))), unseen);
    }

    #[test]
    fn retention_has_the_units_of_the_object() {
        let spec = |retention_ms, retention_bytes| {
            retention(&pb::StreamSettings { retention_ms, retention_bytes, ..Default::default() })
        };
        let object = |max_age_seconds, max_bytes: Option<&str>| {
            Some(Retention { max_age_seconds, max_bytes: max_bytes.map(str::to_owned) })
        };
        assert_eq!(spec(0, 0), None);
        assert_eq!(spec(90_000, 0), object(Some(90), None));
        assert_eq!(spec(0, 1), object(None, Some("1")));
        assert_eq!(spec(u64::MAX, 10 << 30), object(Some(18_446_744_073_709_551), Some("10Gi")));
        for (bytes, text) in [(5_000_000_000, "5G"), (1_024_000, "1000Ki"), (3_000, "3k"), (7, "7")]
        {
            assert_eq!(quantity(bytes), text);
        }
    }

    #[test]
    fn a_limit_that_is_not_given_is_taken_away() {
        let week = Retention { max_age_seconds: Some(604_800), max_bytes: None };
        let expected = json!({"spec": {"retention": {"maxAgeSeconds": 604_800, "maxBytes": null}}});
        assert_eq!(kept(Some(&week)), expected);
        assert_eq!(kept(None), json!({"spec": {"retention": null}}));
    }

    #[test]
    fn programs_are_told_name_and_id_of_a_stream() {
        let expected = json!({"name": "shop/orders", "stream_id": 7});
        assert_eq!(to_json(&stream(&json!([]))), expected);
    }
}
