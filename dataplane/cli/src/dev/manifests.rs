//! Reads the Streams and Subscriptions of `pyramid dev -f`.
//!
//! Permissions, `writerRef` and `skips` are ignored: all local applications share one identity and
//! one Writer, and skips name the stream ids of another Writer.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use kube::ResourceExt;
use kube::core::{Selector, SelectorExt};
use pyramid_crds::subscription::{DeliveryMode, StartPosition, State, StreamRef};
use pyramid_crds::{GROUP, Stream, Subscription, VERSION, quantity};
use pyramid_protocol::pb::v1 as pb;
use pyramid_pusher::application::{PushLimits, Target};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::plan::{Delivery, Plan, PlanArgs};

/// The manifest files, as they were last read.
#[derive(Debug)]
pub(super) struct Manifests {
    paths: Vec<PathBuf>,
    /// The namespace of the local applications. It is fixed at the start, so that a reload renames
    /// nothing.
    namespace: Option<String>,
    /// The text of each file, or why one cannot be read.
    texts: Result<Vec<(PathBuf, String)>, String>,
}

#[derive(Default)]
struct Objects {
    streams: Vec<Stream>,
    subscriptions: Vec<Subscription>,
    /// The namespaces of the objects. It is empty for an object that has none.
    namespaces: BTreeSet<String>,
}

impl Manifests {
    pub(super) fn new(args: &PlanArgs) -> Self {
        let (paths, namespace) = (args.files.clone(), args.namespace.clone());
        let mut manifests = Self { paths, namespace, texts: Ok(Vec::new()) };
        manifests.reread();
        manifests
    }

    /// Reads the files again. Returns whether they have changed.
    pub(super) fn reread(&mut self) -> bool {
        let texts = read_files(&self.paths).map_err(|error| format!("{error:#}"));
        if texts == self.texts {
            return false;
        }
        self.texts = texts;
        if self.namespace.is_none() {
            self.namespace = self.objects().ok().and_then(|objects| objects.local_namespace());
        }
        true
    }

    fn objects(&self) -> anyhow::Result<Objects> {
        let mut objects = Objects::default();
        for (path, text) in self.texts.clone().map_err(anyhow::Error::msg)? {
            objects.parse(&text).with_context(|| path.display().to_string())?;
        }
        Ok(objects)
    }

    pub(super) fn plan(&self) -> anyhow::Result<Plan> {
        let objects = self.objects()?;
        ensure!(
            self.paths.is_empty() || !objects.namespaces.is_empty(),
            "the manifests contain no Stream and no Subscription of {GROUP}/{VERSION}"
        );
        ensure!(
            self.paths.is_empty() || self.namespace.is_some(),
            "the manifests have several namespaces; pass that of your applications with -n"
        );
        objects.plan(self.namespace.as_deref().unwrap_or_default())
    }
}

fn read_files(paths: &[PathBuf]) -> anyhow::Result<Vec<(PathBuf, String)>> {
    let mut texts = Vec::new();
    for path in paths {
        for file in list(path).with_context(|| format!("list {}", path.display()))? {
            let text = fs::read_to_string(&file);
            let text = text.with_context(|| format!("read {}", file.display()))?;
            texts.push((file, text));
        }
    }
    Ok(texts)
}

/// Returns the file itself, or the manifests directly in a directory.
fn list(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let files = fs::read_dir(path)?.map(|entry| entry.map(|entry| entry.path()));
    let mut files = files.collect::<Result<Vec<_>, _>>()?;
    files.retain(|file| file.extension().is_some_and(|it| it == "yaml" || it == "yml"));
    files.sort();
    Ok(files)
}

/// Parses an object. An unknown field of its spec is an error, as it is for kubectl.
fn parse_strictly<T: DeserializeOwned + Serialize>(mut document: Value) -> anyhow::Result<T> {
    ensure!(document.pointer("/metadata/name").is_some(), "metadata.name is missing");
    if let Some(fields) = document.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
        fields.entry("spec").or_insert_with(|| Value::Object(serde_json::Map::new()));
    }
    let object = T::deserialize(&document)?;
    let known = serde_json::to_value(&object)?;
    match unknown_field(document.get("spec"), known.get("spec")) {
        Some(path) => bail!("unknown field spec{path}"),
        None => Ok(object),
    }
}

/// Returns the path of a value that did not survive parsing. Empty ones need not.
fn unknown_field(given: Option<&Value>, known: Option<&Value>) -> Option<String> {
    let inside = |step: String, given, known| Some(step + &unknown_field(Some(given), known)?);
    match (given?, known) {
        (Value::Object(fields), Some(known)) => {
            fields.iter().find_map(|(name, it)| inside(format!(".{name}"), it, known.get(name)))
        }
        (Value::Array(items), Some(known)) => (items.iter().enumerate())
            .find_map(|(index, it)| inside(format!("[{index}]"), it, known.get(index))),
        (Value::Null, None) | (_, Some(_)) => None,
        (given, None) => {
            let is_empty = given == "" || given.as_array().is_some_and(Vec::is_empty);
            (!is_empty).then(String::new)
        }
    }
}

/// Converts a number that must be positive, as the CRD requires.
fn positive<T: TryFrom<i64>>(field: &str, number: impl Into<i64>) -> anyhow::Result<T> {
    let converted = Some(number.into()).filter(|it| *it > 0).and_then(|it| it.try_into().ok());
    converted.with_context(|| format!("{field} is out of range"))
}

impl Objects {
    /// Returns the namespace that `-n` defaults to, unless that would be a guess.
    fn local_namespace(&self) -> Option<String> {
        self.namespaces.first().filter(|it| it.is_empty() || self.namespaces.len() == 1).cloned()
    }

    fn parse(&mut self, yaml: &str) -> anyhow::Result<()> {
        let documents = serde_saphyr::from_multiple::<Value>(yaml);
        // The rest of the message is a drawing of several lines.
        let first_line =
            |error: serde_saphyr::Error| error.to_string().lines().next().map(str::to_owned);
        for document in
            documents.map_err(|it| anyhow::Error::msg(first_line(it).unwrap_or_default()))?
        {
            let text =
                |pointer| document.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
            let (kind, namespace) =
                (text("/kind").to_owned(), text("/metadata/namespace").to_owned());
            let label = format!("{kind} {}", text("/metadata/name"));
            let Some((GROUP, version)) = text("/apiVersion").split_once('/') else { continue };
            ensure!(version == VERSION, "{label}: unknown apiVersion; expected {GROUP}/{VERSION}");
            match kind.as_str() {
                "Stream" => self.streams.push(parse_strictly(document).context(label)?),
                "Subscription" => self.subscriptions.push(parse_strictly(document).context(label)?),
                "Writer" => continue,
                _ => bail!("{label}: unknown kind; expected Stream, Subscription or Writer"),
            }
            self.namespaces.insert(namespace);
        }
        Ok(())
    }

    fn plan(&self, local: &str) -> anyhow::Result<Plan> {
        let mut plan = Plan::default();
        for stream in &self.streams {
            let name = local_name(local, &namespace_of(stream, local), &stream.name_any());
            let settings = settings(stream).with_context(|| format!("Stream {name}"))?;
            let earlier = plan.streams.insert(name.parse()?, Some(settings));
            ensure!(earlier.is_none(), "two Streams are named {name}");
        }
        for subscription in &self.subscriptions {
            let delivery = self.delivery(subscription, local);
            let label = || format!("Subscription {}", subscription.name_any());
            plan.deliveries.push(delivery.with_context(label)?);
        }
        Ok(plan)
    }

    fn delivery(&self, object: &Subscription, local: &str) -> anyhow::Result<Delivery> {
        let (spec, own) = (&object.spec, namespace_of(object, local));
        let resolve = |it: &StreamRef| local_name(local, it.namespace_or(&own), &it.name);
        let parking = spec.on_reject.as_ref().map(|it| {
            let in_a_row_max = positive("onReject.maxInARow", it.max_in_a_row)?;
            anyhow::Ok(pb::Parking { stream: resolve(&it.park_to), in_a_row_max })
        });
        let parking = parking.transpose()?;
        let mut streams: Vec<_> = spec.streams.iter().flatten().map(resolve).collect();
        if let Some(selector) = spec.selector.clone() {
            let selector = Selector::try_from(selector).context("selector")?;
            let is_selected =
                |it: &&Stream| namespace_of(*it, local) == own && selector.matches(it.labels());
            let selected = self.streams.iter().filter(is_selected);
            let selected = selected.map(|it| local_name(local, &own, &it.name_any()));
            streams
                .extend(selected.filter(|it| parking.as_ref().is_none_or(|to| to.stream != *it)));
        }
        streams.sort_unstable();
        streams.dedup();
        ensure!(!streams.is_empty(), "it selects no Stream of these manifests");
        let ack_timeout_seconds: u32 =
            positive("delivery.ackTimeoutSeconds", spec.delivery.ack_timeout_seconds)?;
        let subscription = pb::PutSubscription {
            name: local_name(local, &own, &object.name_any()),
            streams,
            start_from: match spec.start_from.position {
                StartPosition::Earliest => pb::StartFrom::Earliest.into(),
                StartPosition::Latest => pb::StartFrom::Latest.into(),
            },
            mode: match spec.delivery.mode {
                DeliveryMode::Broadcast => pb::DeliveryMode::Broadcast.into(),
                DeliveryMode::Exclusive => pb::DeliveryMode::Exclusive.into(),
            },
            paused: spec.state == State::Paused,
            ack_timeout_ms: ack_timeout_seconds.saturating_mul(1_000),
            parking,
            ..pb::PutSubscription::default()
        };
        Ok(Delivery { subscription, target: target(object)?, has_manifest: true })
    }
}

fn namespace_of(object: &impl ResourceExt, local: &str) -> String {
    object.namespace().unwrap_or_else(|| local.to_owned())
}

fn local_name(local: &str, namespace: &str, name: &str) -> String {
    if namespace == local { name.to_owned() } else { format!("{namespace}/{name}") }
}

fn settings(stream: &Stream) -> anyhow::Result<pb::StreamSettings> {
    let retention = stream.spec.retention.clone().unwrap_or_default();
    let seconds = retention.max_age_seconds.map(|it| positive("retention.maxAgeSeconds", it));
    let bytes = retention.max_bytes.map(|it| quantity::bytes(&it).context("invalid maxBytes"));
    Ok(pb::StreamSettings {
        retention_ms: seconds.transpose()?.unwrap_or(0_u64).saturating_mul(1_000),
        retention_bytes: bytes.transpose()?.unwrap_or(0),
        ..pb::StreamSettings::default()
    })
}

fn target(object: &Subscription) -> anyhow::Result<Target> {
    let (target, delivery) = (&object.spec.target, object.spec.delivery);
    let port: u16 = positive("target.port", target.port)?;
    let text = match (target.http_path(), &target.path) {
        (Some(path), _) if path.starts_with('/') => format!("http://127.0.0.1:{port}{path}"),
        (Some(_), _) => bail!("target.path must start with /"),
        (None, Some(_)) => bail!("target.path needs target.protocol HTTP"),
        (None, None) => port.to_string(),
    };
    let limit = |field, number: Option<i32>| number.map(|it| positive(field, it)).transpose();
    let limits = PushLimits {
        push_records_max: limit("delivery.maxPushRecords", delivery.max_push_records)?,
        push_bytes_max: limit("delivery.maxPushBytes", delivery.max_push_bytes)?,
    };
    Ok(Target { limits, ..text.parse().ok().context("invalid target.path")? })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(objects: &[(&str, &str, &str)]) -> Result<Plan, String> {
        let document = |(kind, metadata, spec): &(&str, &str, &str)| {
            format!(
                "---\napiVersion: {GROUP}/{VERSION}\nkind: {kind}\nmetadata: {metadata}\n{spec}\n"
            )
        };
        let yaml: String = objects.iter().map(document).collect();
        let mut objects = Objects::default();
        let plan = objects.parse(&yaml).and_then(|()| objects.plan("shop"));
        plan.map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn objects_become_streams_and_deliveries() {
        let spec = "spec: {streams: [{name: rates, namespace: bank}], selector: {matchLabels: {a: b}}, \
                    onReject: {parkTo: {name: parked}}, delivery: {maxPushRecords: 5}, skips: [], \
                    target: {protocol: HTTP, port: 8081, path: /push}}";
        let plan = plan(&[
            ("Stream", "{name: orders, labels: {a: b}}", "spec: {retention: {maxBytes: 2Mi}}"),
            ("Stream", "{name: parked, namespace: shop, labels: {a: b}}", ""),
            ("Stream", "{name: other, namespace: bank, labels: {a: b}}", "spec:"),
            ("Writer", "{name: ignored}", ""),
            ("Subscription", "{name: billing}", spec),
        ]);
        let Plan { streams, deliveries } = plan.unwrap();
        let sizes = streams.iter().map(|(name, it)| (name.as_str(), it.unwrap().retention_bytes));
        assert_eq!(Vec::from_iter(sizes), [("bank/other", 0), ("orders", 2 << 20), ("parked", 0)]);
        let Delivery { subscription, target, .. } = &deliveries[0];
        assert_eq!(subscription.streams, ["bank/rates", "orders"]);
        assert_eq!(target.to_string(), "http://127.0.0.1:8081/push");
        assert_eq!(target.limits, PushLimits { push_records_max: Some(5), push_bytes_max: None });
    }

    #[test]
    fn mistakes_name_the_object_and_the_field() {
        for (fields, expected) in [
            ("target: {protocl: HTTP}", "unknown field spec.target.protocl"),
            ("target: {protocol: http}", "unknown variant `http`, expected `GRPC` or `HTTP`"),
            ("target: {path: /a}", "target.path needs target.protocol HTTP"),
            ("target: {port: 65536}", "target.port is out of range"),
            ("delivery: {maxPushBytes: 0}", "delivery.maxPushBytes is out of range"),
        ] {
            let spec = format!("spec: {{streams: [{{name: a}}], {fields}}}");
            let error = plan(&[("Subscription", "{name: s}", &spec)]).unwrap_err();
            assert_eq!(error, format!("Subscription s: {expected}"));
        }
    }
}
