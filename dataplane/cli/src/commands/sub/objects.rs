//! The subscriptions of a cluster, through their Subscription objects.
//!
//! Every request uses the caller's own permissions, so Kubernetes authorizes and audits it. The
//! progress is what the operator last wrote to the status.

use std::collections::BTreeSet;

use anyhow::{Context, anyhow, ensure};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::{DeleteParams, DynamicObject, ListParams, Patch, PatchParams, Preconditions};
use kube::core::{Selector, SelectorExt as _};
use kube::{Api, ResourceExt};
use pyramid_crds::condition::{find, reasons, types};
use pyramid_crds::subscription::{self as crd, Guarantee, State, StreamLag, SubscriptionStatus};
use pyramid_crds::{Stream, Subscription as Object, annotation};
use pyramid_protocol::key;
use pyramid_protocol::pb::v1::{self as pb, OutboxState, PushState};
use serde_json::{Map, Value, json};

use super::model::{
    Change, Divergence, RemovedSubscription, Settings, Skip, StoppedOutbox, StreamProgress,
    Subscription, SubscriptionName, Summary, UPDATE_ATTEMPTS_MAX,
};
use super::outboxes;
use crate::cluster::streams::format_condition;
use crate::cluster::{ALL_NAMESPACES, ChartRole, Cluster, DEFAULT_ACCOUNT, explain_api_error};
use crate::output::print_notice;

/// The name under which changes appear in the object's `managedFields`.
const FIELD_MANAGER: &str = "pyramid-cli";

fn namespace(name: &SubscriptionName) -> &str {
    name.namespace.as_deref().unwrap_or_default()
}

fn api(cluster: &Cluster, name: &SubscriptionName) -> Api<Object> {
    Api::namespaced(cluster.client.clone(), namespace(name))
}

pub(super) async fn list(
    cluster: &Cluster,
    all_namespaces: bool,
    streams_max: u32,
) -> anyhow::Result<Vec<Subscription>> {
    let found = fetch_all(cluster, all_namespaces).await?;
    let convert = |object| to_subscription(object, streams_max);
    found.iter().map(convert).collect()
}

/// Returns one subscription or all, with the stopped outboxes of their streams.
pub(super) async fn statuses(
    cluster: &Cluster,
    name: Option<&SubscriptionName>,
    all_namespaces: bool,
    streams_max: u32,
) -> anyhow::Result<Vec<Subscription>> {
    let found = match name {
        Some(name) => vec![fetch(cluster, name).await?],
        None => fetch_all(cluster, all_namespaces).await?,
    };
    with_outboxes(cluster, &found, streams_max).await
}

/// Works like [`statuses`] for the cluster's namespace, and prints nothing.
pub(super) async fn console_statuses(
    cluster: &Cluster,
    streams_max: u32,
) -> anyhow::Result<Vec<Subscription>> {
    let found = fetch_quietly(cluster, &cluster.namespace).await?;
    with_outboxes(cluster, &found, streams_max).await
}

async fn fetch_all(cluster: &Cluster, all_namespaces: bool) -> anyhow::Result<Vec<Object>> {
    let namespace = if all_namespaces {
        ALL_NAMESPACES
    } else {
        &cluster.namespace
    };
    let found = fetch_quietly(cluster, namespace).await?;
    if found.is_empty() {
        let scope = if all_namespaces {
            "any namespace".into()
        } else {
            format!("namespace {namespace}")
        };
        print_notice(&format!("no subscriptions found in {scope}"));
    }
    Ok(found)
}

async fn fetch_quietly(cluster: &Cluster, namespace: &str) -> anyhow::Result<Vec<Object>> {
    let api: Api<Object> = match namespace {
        ALL_NAMESPACES => Api::all(cluster.client.clone()),
        namespace => Api::namespaced(cluster.client.clone(), namespace),
    };
    match api.list(&ListParams::default()).await {
        Ok(found) => Ok(found.items),
        Err(error) => Err(explain_api_error(cluster, &error, &ChartRole::VIEW, namespace).await),
    }
}

/// Takes the outboxes from the Stream objects. A namespace that the caller may not see is left out,
/// because a consumer often has no role in that of its producer.
async fn with_outboxes(
    cluster: &Cluster,
    objects: &[Object],
    streams_max: u32,
) -> anyhow::Result<Vec<Subscription>> {
    let mut namespaces = BTreeSet::new();
    for object in objects {
        let own = object.metadata.namespace.as_deref().unwrap_or_default();
        let listed = object.spec.streams.iter().flatten();
        namespaces.extend(listed.map(|it| it.namespace_or(own)));
        namespaces.extend(object.spec.stream_selector.as_ref().map(|_| own));
    }
    let mut streams = Vec::new();
    for namespace in namespaces {
        let api = Api::<Stream>::namespaced(cluster.client.clone(), namespace);
        match api.list(&ListParams::default()).await {
            Ok(found) => streams.extend(found.items),
            Err(kube::Error::Api(status)) if status.is_forbidden() => {}
            Err(error) => {
                return Err(explain_api_error(cluster, &error, &ChartRole::VIEW, namespace).await);
            }
        }
    }
    to_statuses(objects, &streams, streams_max)
}

fn to_statuses(
    objects: &[Object],
    streams: &[Stream],
    streams_max: u32,
) -> anyhow::Result<Vec<Subscription>> {
    let stopped = streams
        .iter()
        .filter_map(|it| Some((it, to_stopped_outbox(it)?)));
    let stopped: Vec<_> = stopped.collect();
    let mut all = Vec::new();
    for object in objects {
        let mut subscription = to_subscription(object, streams_max)?;
        let selector = object.spec.stream_selector.clone();
        if let Some(selector) = selector.and_then(|it| Selector::try_from(it).ok()) {
            let selected = stopped.iter().filter(|(stream, outbox)| {
                stream.metadata.namespace == object.metadata.namespace
                    && selector.matches(stream.labels())
                    && subscription.park_to.as_ref() != Some(&outbox.stream)
            });
            let names = &mut subscription.stream_names;
            names.extend(selected.map(|(_, it)| it.stream.clone()));
            names.sort_unstable();
            names.dedup();
        }
        all.push(subscription);
    }
    outboxes::assign(&mut all, stopped.into_iter().map(|(_, it)| it).collect());
    Ok(all)
}

fn to_stopped_outbox(stream: &Stream) -> Option<StoppedOutbox> {
    let status = stream.status.as_ref()?;
    let condition = find(&status.conditions, types::OUTBOX_SENDING);
    let condition =
        condition.filter(|it| it.status != "True" || it.reason == reasons::BACKFILLING)?;
    let summary = status.outbox.clone().unwrap_or_default();
    let repetition = format!("Outbox: {summary}.");
    let message = condition.message.strip_prefix(&repetition);
    Some(StoppedOutbox {
        stream: format!("{}/{}", stream.namespace()?, stream.name_any()),
        state: match condition.reason.as_str() {
            reasons::OUTBOX_FAILING | reasons::NEVER_SENT => OutboxState::Failing,
            reasons::LOST_TRANSACTIONS => OutboxState::LostTransactions,
            reasons::ROWS_WAITING => OutboxState::RowsWaiting,
            reasons::PAUSED => OutboxState::Paused,
            reasons::ROWS_WITHHELD => OutboxState::RowsWithheld,
            reasons::NO_PUSHERS | reasons::NEVER_REPORTED => OutboxState::NoSender,
            reasons::BACKFILLING => OutboxState::Backfilling,
            _ => OutboxState::RowsUnknown,
        },
        message: message.unwrap_or(&condition.message).trim().to_owned(),
        summary,
    })
}

pub(super) async fn generation(cluster: &Cluster, name: &SubscriptionName) -> anyhow::Result<u64> {
    Ok(to_count(fetch(cluster, name).await?.metadata.generation).unwrap_or(0))
}

async fn fetch(cluster: &Cluster, name: &SubscriptionName) -> anyhow::Result<Object> {
    match api(cluster, name).get(&name.name).await {
        Ok(object) => Ok(object),
        Err(error) => Err(explain(cluster, name, &error, &ChartRole::VIEW).await),
    }
}

async fn explain(
    cluster: &Cluster,
    name: &SubscriptionName,
    error: &kube::Error,
    role: &ChartRole,
) -> anyhow::Error {
    let is_missing = matches!(error, kube::Error::Api(status) if status.is_not_found());
    if is_missing && !crate::cluster::is_missing_crd(error) {
        return name.not_found();
    }
    explain_api_error(cluster, error, role, namespace(name)).await
}

pub(super) async fn get(
    cluster: &Cluster,
    name: &SubscriptionName,
    streams_max: u32,
) -> anyhow::Result<Subscription> {
    to_subscription(&fetch(cluster, name).await?, streams_max)
}

pub(super) async fn has_stream(
    cluster: &Cluster,
    name: &SubscriptionName,
    stream: &str,
) -> anyhow::Result<bool> {
    let spec = fetch(cluster, name).await?.spec;
    let own = namespace(name);
    let mut listed = spec.streams.iter().flatten();
    if listed.any(|it| format!("{}/{}", it.namespace_or(own), it.name) == stream) {
        return Ok(true);
    }
    let local_name = stream.strip_prefix(&format!("{own}/"));
    let (Some(selector), Some(local_name)) = (spec.stream_selector, local_name) else {
        return Ok(false);
    };
    let params = ListParams::default().fields(&format!("metadata.name={local_name}"));
    Ok(!select(cluster, own, selector, params).await?.is_empty())
}

pub(super) async fn streams(
    cluster: &Cluster,
    name: &SubscriptionName,
) -> anyhow::Result<Vec<String>> {
    let spec = fetch(cluster, name).await?.spec;
    let own = namespace(name);
    let full_name = |it: &crd::StreamRef| format!("{}/{}", it.namespace_or(own), it.name);
    let mut streams = Vec::new();
    if let Some(selector) = spec.stream_selector {
        streams = select(cluster, own, selector, ListParams::default()).await?;
    }
    let parking = spec.on_reject.map(|it| full_name(&it.park_to));
    streams.retain(|it| Some(it) != parking.as_ref());
    streams.extend(spec.streams.iter().flatten().map(full_name));
    streams.sort_unstable();
    streams.dedup();
    Ok(streams)
}

/// Returns the full names of the Streams that match both `selector` and `params`.
async fn select(
    cluster: &Cluster,
    namespace: &str,
    selector: LabelSelector,
    params: ListParams,
) -> anyhow::Result<Vec<String>> {
    let selector = Selector::try_from(selector).context("parse spec.streamSelector")?;
    let api = Api::<Stream>::namespaced(cluster.client.clone(), namespace);
    let full_name = |it: &Stream| format!("{namespace}/{}", it.name_any());
    match api.list(&params.labels_from(&selector)).await {
        Ok(found) => Ok(found.items.iter().map(full_name).collect()),
        Err(error) => Err(explain_api_error(cluster, &error, &ChartRole::VIEW, namespace).await),
    }
}

/// Returns a service account that may use the Subscription.
pub(super) async fn consumer_account(
    cluster: &Cluster,
    name: &SubscriptionName,
) -> anyhow::Result<String> {
    let allowed = fetch(cluster, name).await?.spec.service_accounts;
    choose_account(&cluster.account, &allowed.unwrap_or_default())
}

/// Replaces only the default account. An empty list allows all accounts.
fn choose_account(current: &str, allowed: &[String]) -> anyhow::Result<String> {
    let is_listed = allowed.iter().any(|it| it == current);
    let Some(first) = allowed.first().filter(|_| !is_listed) else {
        return Ok(current.to_owned());
    };
    ensure!(
        current == DEFAULT_ACCOUNT,
        "service account {current} may not use the Subscription; pass --service-account with one \
         of: {}",
        allowed.join(", ")
    );
    Ok(first.clone())
}

pub(super) async fn update(
    cluster: &Cluster,
    name: &SubscriptionName,
    change: &Change,
) -> anyhow::Result<bool> {
    let params = PatchParams {
        field_manager: Some(FIELD_MANAGER.to_owned()),
        ..PatchParams::default()
    };
    let untyped = cluster.untyped_api::<Object>(namespace(name));
    for _ in 0..UPDATE_ATTEMPTS_MAX {
        let object = match untyped.get(&name.name).await {
            Ok(object) => object,
            Err(error) => return Err(explain(cluster, name, &error, &ChartRole::VIEW).await),
        };
        let typed: Object = object
            .clone()
            .try_parse()
            .context("parse the Subscription")?;
        let old = to_settings(&typed)?;
        let Some(new) = change.apply(name, &old)? else {
            return Ok(false);
        };
        let patch = Patch::Merge(settings_patch(&object, &old, &new));
        match api(cluster, name).patch(&name.name, &params, &patch).await {
            Ok(_) => return Ok(true),
            Err(kube::Error::Api(status)) if status.is_conflict() => {}
            Err(error) => return Err(explain(cluster, name, &error, &ChartRole::EDIT).await),
        }
    }
    Err(name.keeps_changing())
}

pub(super) async fn remove(
    cluster: &Cluster,
    name: &SubscriptionName,
) -> anyhow::Result<RemovedSubscription> {
    let object = fetch(cluster, name).await?;
    let same_object = Preconditions {
        uid: object.uid(),
        resource_version: None,
    };
    let params = DeleteParams::default().preconditions(same_object);
    match api(cluster, name).delete(&name.name, &params).await {
        Ok(_) => Ok(RemovedSubscription {
            skip_count: object.spec.skips.len(),
            at_least_once: object.spec.delivery.guarantee == Guarantee::AtLeastOnce,
        }),
        Err(error) => Err(explain(cluster, name, &error, &ChartRole::EDIT).await),
    }
}

/// Builds a merge patch with only the fields that differ. It replaces the whole list of skips, so
/// it must fail if the object has changed since it was read.
fn settings_patch(object: &DynamicObject, old: &Settings, new: &Settings) -> Value {
    let mut metadata = Map::new();
    let mut spec = Map::new();
    metadata.insert(
        "resourceVersion".to_owned(),
        json!(object.resource_version()),
    );
    if new.retry_token != old.retry_token {
        metadata.insert(
            "annotations".to_owned(),
            json!({ annotation::RETRY: new.retry_token }),
        );
    }
    if new.paused != old.paused {
        let state = if new.paused {
            State::Paused
        } else {
            State::Active
        };
        spec.insert("state".to_owned(), json!(state));
    }
    if new.shards != old.shards {
        spec.insert("delivery".to_owned(), json!({ "shards": new.shards }));
    }
    if new.skips != old.skips {
        // Existing entries stay as they were written, so that they still match their manifest, and
        // keep the fields of later versions. Without those, a skip could cover more records.
        let written = object.data.pointer("/spec/skips").and_then(Value::as_array);
        let mut existing: Vec<_> = old
            .skips
            .iter()
            .zip(written.into_iter().flatten())
            .collect();
        let entry = |skip: &Skip| match existing.iter().position(|(old, _)| *old == skip) {
            Some(index) => existing.remove(index).1.clone(),
            None => new_entry(skip, &object.namespace().unwrap_or_default()),
        };
        let entries: Vec<_> = new.skips.iter().map(entry).collect();
        spec.insert(
            "skips".to_owned(),
            json!((!entries.is_empty()).then_some(entries)),
        );
    }
    json!({ "metadata": metadata, "spec": spec })
}

fn new_entry(skip: &Skip, own_namespace: &str) -> Value {
    let Skip {
        stream,
        at,
        to_offset,
        resume_at,
        reason,
        ..
    } = skip;
    let (namespace, stream) = stream.split_once('/').unwrap_or((own_namespace, stream));
    let resume_at = resume_at.map(
        |pb::Position {
             stream_id,
             epoch,
             offset,
         }| { json!({ "streamID": stream_id, "epoch": epoch, "offset": offset }) },
    );
    let mut entry = json!({
        "stream": stream, "namespace": (namespace != own_namespace).then_some(namespace),
        "streamID": at.stream_id, "epoch": at.epoch, "offset": at.offset,
        "toOffset": to_offset, "key": skip.key_text(), "reason": reason, "resumeAt": resume_at,
        "park": skip.park.then_some(true),
    });
    if let Some(fields) = entry.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    entry
}

fn to_settings(object: &Object) -> anyhow::Result<Settings> {
    let own = object.namespace().unwrap_or_default();
    let position = |stream_id: i64, epoch: i64, offset: i64| {
        let stream_id = stream_id.try_into().ok()?;
        let epoch = epoch.try_into().ok()?;
        Some(pb::Position {
            stream_id,
            epoch,
            offset: offset.try_into().ok()?,
        })
    };
    let to_skip = |skip: &crd::Skip| {
        Some(Skip {
            stream: format!("{}/{}", skip.namespace_or(&own), skip.stream),
            at: position(skip.stream_id, skip.epoch, skip.offset)?,
            to_offset: to_count(skip.to_offset),
            key: key::parse(&skip.key).ok()?,
            park: skip.park,
            resume_at: match &skip.resume_at {
                Some(to) => Some(position(to.stream_id, to.epoch, to.offset)?),
                None => None,
            },
            reason: skip.reason.clone(),
        })
    };
    let skips = object.spec.skips.iter().map(to_skip).collect::<Option<_>>();
    let invalid = || {
        anyhow!(
            "spec.skips of {own}/{} has an invalid position or key",
            object.name_any()
        )
    };
    Ok(Settings {
        paused: object.spec.state == State::Paused,
        retry_token: object
            .annotations()
            .get(annotation::RETRY)
            .cloned()
            .unwrap_or_default(),
        shards: object.spec.delivery.shards.try_into().unwrap_or(1),
        skips: skips.ok_or_else(invalid)?,
    })
}

fn to_count(number: Option<impl TryInto<u64>>) -> Option<u64> {
    number?.try_into().ok()
}

fn to_subscription(object: &Object, streams_max: u32) -> anyhow::Result<Subscription> {
    let Settings {
        paused,
        shards,
        skips,
        ..
    } = to_settings(object)?;
    let status = object.status.clone().unwrap_or_default();
    let mut streams: Vec<_> = status.streams.iter().map(to_progress).collect();
    let condition = |kind| find(&status.conditions, kind).map(|it| it.status.as_str());
    let summary = Summary {
        name: SubscriptionName {
            name: object.name_any(),
            namespace: object.namespace(),
        },
        paused,
        // `Ready` stays true after a lost grant, so that a release does not fail.
        is_not_ready: condition(types::READY) != Some("True")
            || condition(types::RESOLVED_REFS) == Some("False"),
        // The status lists halted and retrying streams first, so these cover omitted ones too.
        has_halted_stream: streams.iter().any(StreamProgress::is_halted),
        has_retrying_stream: streams.iter().any(|stream| stream.is(PushState::Retrying)),
        has_stale_stream: !matches!(condition(types::CAUGHT_UP), Some("True" | "False")),
        stream_count: to_count(status.stream_count),
        shards,
        pushers: to_count(status.pusher_count),
        lag_records: to_count(status.lag_records),
        lag_seconds: to_count(status.lag_seconds),
        // The operator leaves both out if the Writer has not responded.
        parked_records: to_count(status.parked_records),
        parked_time_ms: to_count(
            status
                .last_parked_time
                .as_ref()
                .map(|it| it.0.as_millisecond()),
        ),
        message: message(&status),
    };
    let rows = (summary.stream_count.unwrap_or(0) * u64::from(shards)).max(streams.len() as u64);
    streams.truncate(usize::try_from(streams_max)?);
    let own = object.namespace().unwrap_or_default();
    let park_to = object.spec.on_reject.as_ref().map(|it| &it.park_to);
    let full_name = |it: &crd::StreamRef| format!("{}/{}", it.namespace_or(&own), it.name);
    Ok(Subscription {
        stream_names: (object.spec.streams.iter().flatten().map(full_name)).collect(),
        stopped_outboxes: Vec::new(),
        summary,
        archived_only: object.spec.delivery.archived_only,
        at_least_once: object.spec.delivery.guarantee == Guarantee::AtLeastOnce,
        park_to: park_to.map(full_name),
        skips,
        streams_omitted: rows - streams.len() as u64,
        streams,
        divergences: status.divergences.iter().map(to_divergence).collect(),
        divergences_omitted: to_count(status.divergences_omitted).unwrap_or(0),
    })
}

fn to_divergence(divergence: &crd::Divergence) -> Divergence {
    Divergence {
        stream: format!("{}/{}", divergence.namespace, divergence.name),
        accepted: pb::Position {
            stream_id: divergence.stream_id.cast_unsigned(),
            epoch: divergence.epoch.cast_unsigned(),
            offset: divergence.accepted_offset.cast_unsigned(),
        },
        safe_offset: to_count(divergence.safe_offset),
        resume_epoch: to_count(divergence.resume_epoch),
    }
}

fn to_progress(stream: &StreamLag) -> StreamProgress {
    let accepted_offset = to_count(stream.accepted_offset);
    let lag_records = to_count(stream.lag_records);
    let name = format!("{}/{}", stream.namespace, stream.name);
    let mut progress = StreamProgress {
        cursor: stream
            .shard
            .as_ref()
            .map_or_else(|| name.clone(), |it| format!("{name}#{it}")),
        stream: name,
        pod: stream.pod.clone(),
        state: stream.state.clone(),
        stream_id: to_count(stream.stream_id),
        epoch: stream.epoch.and_then(|epoch| epoch.try_into().ok()),
        accepted_offset,
        furthest_offset: to_count(stream.furthest_offset),
        record_fails: stream.record_fails == Some(true),
        lag_records,
        lag_seconds: to_count(stream.lag_seconds),
        position_source: accepted_offset.or(lag_records).and(Some("operator")),
        message: stream.message.clone().unwrap_or_default(),
        ..StreamProgress::default()
    };
    // The lag is not the distance to the end if the stream lacks the application's position.
    if !progress.needs_move() {
        progress.next_offset = accepted_offset
            .zip(lag_records)
            .map(|(a, b)| a.saturating_add(b));
    }
    progress
}

/// Returns the problems of the subscription as a whole that no stream's row shows.
fn message(status: &SubscriptionStatus) -> String {
    let with = |kind, wanted: &str| find(&status.conditions, kind).filter(|it| it.status == wanted);
    let is_decided = |kind| with(kind, "True").or(with(kind, "False")).is_some();
    // The API server fills in an `Unknown` condition for a new object.
    if status.stream_count.is_none() && !is_decided(types::READY) {
        return "the operator has not reconciled the Subscription yet".to_owned();
    }
    let problem = with(types::READY, "False")
        .or_else(|| with(types::READY, "Unknown"))
        .or_else(|| with(types::RESOLVED_REFS, "False"))
        .or_else(|| with(types::DELIVERING, "False"))
        .or_else(|| with(types::CAUGHT_UP, "Unknown"))
        .or_else(|| with(types::PARKING_READY, "False"));
    let is_in_a_row = |message: &str| {
        let mut rows = status
            .streams
            .iter()
            .filter_map(|stream| stream.message.as_deref());
        rows.any(|row| !row.is_empty() && message.ends_with(row))
    };
    let problem = problem
        .filter(|it| !is_in_a_row(&it.message))
        .map(format_condition);
    problem
        .into_iter()
        .chain(status.probe_error.clone())
        .chain(status.append_error.clone())
        .chain(status.warning.clone())
        .collect::<Vec<_>>()
        .join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::sub::model::tests::{at, skip};

    fn object(spec: &Value, status: &Value) -> Object {
        untyped_object(spec, status).try_parse().unwrap()
    }

    fn untyped_object(spec: &Value, status: &Value) -> DynamicObject {
        serde_json::from_value(json!({
            "apiVersion": "pyramid.dev/v1",
            "kind": "Subscription",
            "metadata": {"namespace": "shop", "name": "billing", "resourceVersion": "41"},
            "spec": spec,
            "status": status,
        }))
        .unwrap()
    }

    /// Returns the state and the message of a Subscription with one pusher and no lag.
    fn describe(streams: &Value, conditions: &[(&str, &str, &str)]) -> (&'static str, String) {
        let conditions = conditions.iter().map(|(kind, status, message)| {
            json!({
                "type": kind, "status": status, "reason": "Why", "message": message,
                "lastTransitionTime": "2030-01-01T00:00:00Z",
            })
        });
        let status = json!({
            "pusherCount": 1, "lagRecords": 0, "streams": streams,
            "conditions": conditions.collect::<Vec<_>>(),
        });
        let summary = to_subscription(&object(&json!({}), &status), 0)
            .unwrap()
            .summary;
        (summary.state(), summary.message)
    }

    #[test]
    fn conditions_give_the_state_and_the_message() {
        let none = json!([]);
        let ready = ("Ready", "True", "");
        let halted = json!([
            {"name": "x", "namespace": "shop", "state": "HALTED_REJECTED", "message": "bad"},
        ]);
        let unseen = "the operator has not reconciled the Subscription yet";
        for (streams, conditions, state, message) in [
            (
                &none,
                &[ready, ("CaughtUp", "True", "")][..],
                "CAUGHT_UP",
                "",
            ),
            (
                &none,
                &[ready, ("CaughtUp", "Unknown", "stale")],
                "UNKNOWN",
                "Why: stale",
            ),
            (&none, &[ready], "UNKNOWN", ""),
            (
                &none,
                &[("Ready", "False", "no stream")],
                "NOT_READY",
                "Why: no stream",
            ),
            (
                &none,
                &[ready, ("ResolvedRefs", "False", "no grant")],
                "NOT_READY",
                "Why: no grant",
            ),
            (&none, &[], "NOT_READY", unseen),
            (
                &halted,
                &[ready, ("Delivering", "False", "Stream x: bad")],
                "HALTED",
                "",
            ),
        ] {
            assert_eq!(describe(streams, conditions), (state, message.to_owned()));
        }
    }

    #[test]
    fn stopped_outboxes_of_listed_and_selected_streams_are_found() {
        let stream = |(namespace, name, team, status, reason): (&str, &str, &str, &str, &str)| {
            let condition = json!({
                "type": "OutboxSending", "status": status, "reason": reason,
                "message": "Outbox: why. Do this.", "lastTransitionTime": "2030-01-01T00:00:00Z",
            });
            serde_json::from_value(json!({
                "metadata": {"namespace": namespace, "name": name, "labels": {"team": team}},
                "spec": {},
                "status": {"outbox": "why", "conditions": [condition]},
            }))
            .unwrap()
        };
        let streams = [
            ("bank", "listed", "b", "Unknown", reasons::NO_PUSHERS),
            ("bank", "foreign", "a", "False", reasons::PAUSED),
            ("shop", "selected", "a", "False", reasons::OUTBOX_FAILING),
            ("shop", "sending", "a", "True", reasons::AS_EXPECTED),
            ("shop", "unselected", "b", "False", reasons::PAUSED),
        ];
        let spec = json!({
            "streams": [{"namespace": "bank", "name": "listed"}],
            "streamSelector": {"matchLabels": {"team": "a"}},
        });
        let found = to_statuses(&[object(&spec, &Value::Null)], &streams.map(stream), 0).unwrap();
        let expected = [
            ("shop/selected", OutboxState::Failing),
            ("bank/listed", OutboxState::NoSender),
        ];
        let expected = expected.map(|(stream, state)| StoppedOutbox {
            stream: stream.to_owned(),
            state,
            summary: "why".to_owned(),
            message: "Do this.".to_owned(),
        });
        assert_eq!(found[0].stopped_outboxes, expected);
    }

    #[test]
    fn only_the_default_account_is_replaced() {
        let allowed = ["a", "b"].map(str::to_owned);
        assert_eq!(choose_account("default", &allowed).unwrap(), "a");
        assert_eq!(choose_account("b", &allowed).unwrap(), "b");
        assert_eq!(choose_account("c", &[]).unwrap(), "c");
        assert!(choose_account("c", &allowed).is_err());
    }

    #[test]
    fn message_names_a_pod_that_is_unready_or_cannot_append() {
        for field in ["probeError", "appendError"] {
            let status = json!({"streamCount": 1, field: "Pod p: cause"});
            let summary = to_subscription(&object(&json!({}), &status), 0)
                .unwrap()
                .summary;
            assert_eq!(summary.message, "Pod p: cause");
        }
    }

    #[test]
    fn parked_records_are_unknown_without_statistics() {
        let parked = |status: Value| {
            let summary = to_subscription(&object(&json!({}), &status), 0)
                .unwrap()
                .summary;
            (summary.parked_records, summary.parked_time_ms)
        };
        assert_eq!(parked(json!({})), (None, None));
        assert_eq!(parked(json!({"parkedRecords": 0})), (Some(0), None));
        let status = json!({"parkedRecords": 45, "lastParkedTime": "1970-01-01T00:01:01Z"});
        assert_eq!(parked(status), (Some(45), Some(61_000)));
    }

    #[test]
    fn range_survives_the_object() {
        let range = Skip {
            stream: "shop/orders".to_owned(),
            to_offset: Some(9),
            key: b"k%\0\xc8".as_slice().into(),
            ..skip(3)
        };
        let object = object(&json!({"skips": [new_entry(&range, "shop")]}), &Value::Null);
        assert_eq!(to_settings(&object).unwrap().skips, [range]);
    }

    #[test]
    fn rows_name_their_shard_and_the_others_are_counted() {
        let row = json!({"name": "x", "namespace": "shop", "shard": "5/32"});
        let status = json!({"streamCount": 2, "streams": [row]});
        let object = object(&json!({"delivery": {"shards": 32}}), &status);
        let found = to_subscription(&object, 10).unwrap();
        assert_eq!(
            (&*found.streams[0].cursor, found.streams_omitted),
            ("shop/x#5/32", 63)
        );
    }

    #[test]
    fn patch_keeps_unknown_fields_of_existing_skips() {
        let entry = |later: &str| {
            json!({
                "stream": "orders", "streamID": 7, "epoch": 1, "offset": 3, "reason": "bad",
                "later": later,
            })
        };
        let spec = json!({"skips": [entry("a"), entry("b")]});
        let old = to_settings(&object(&spec, &Value::Null)).unwrap();
        let mut new = old.clone();
        new.skips.push(skip(4));
        let patch = settings_patch(&untyped_object(&spec, &Value::Null), &old, &new);
        let expected = json!([entry("a"), entry("b"), new_entry(&skip(4), "shop")]);
        assert_eq!(patch["spec"]["skips"], expected);
    }

    #[test]
    fn patch_has_a_precondition_and_only_the_changes() {
        let object = untyped_object(&json!({}), &Value::Null);
        let patch = |old: &Settings, new: Settings| settings_patch(&object, old, &new);
        let none = Settings::default();
        let metadata = json!({"resourceVersion": "41"});
        assert_eq!(
            patch(
                &none,
                Settings {
                    paused: true,
                    ..Settings::default()
                }
            ),
            json!({"metadata": metadata, "spec": {"state": "Paused"}})
        );
        assert_eq!(
            patch(
                &none,
                Settings {
                    shards: 8,
                    ..Settings::default()
                }
            ),
            json!({"metadata": metadata, "spec": {"delivery": {"shards": 8}}})
        );
        let stream = "bank/orders".to_owned();
        let skips = vec![Skip {
            stream,
            resume_at: Some(at(9)),
            ..skip(3)
        }];
        let moved = Settings {
            skips,
            ..Settings::default()
        };
        let entry = json!({
            "stream": "orders", "namespace": "bank", "streamID": 7, "epoch": 1, "offset": 3,
            "reason": "bad", "resumeAt": {"streamID": 7, "epoch": 1, "offset": 9},
        });
        assert_eq!(
            patch(&none, moved.clone()),
            json!({"metadata": metadata, "spec": {"skips": [entry]}})
        );
        assert_eq!(
            patch(&moved, none),
            json!({"metadata": metadata, "spec": {"skips": null}})
        );
    }
}
