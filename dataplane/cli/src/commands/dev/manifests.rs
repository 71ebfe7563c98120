//! Reads the Streams and Subscriptions of `pyramid dev -f`.
//!
//! Permissions, `writerRef` and `skips` are ignored: all local applications share one identity and
//! one Writer, and skips name the stream ids of another Writer.

use std::collections::{BTreeMap, BTreeSet};
use std::{fs, io};

use anyhow::{Context, anyhow, bail, ensure};
use kube::ResourceExt;
use kube::core::{Selector, SelectorExt};
use pyramid_crds::subscription::{DeliveryMode, Guarantee, StartPosition, State, StreamRef};
use pyramid_crds::{GROUP, Stream, Subscription, VERSION, quantity};
use pyramid_protocol::ShardCount;
use pyramid_protocol::limits::SUBSCRIPTION_STREAMS_MAX;
use pyramid_protocol::pb::v1 as pb;
use pyramid_pusher::application::{HealthCheck, PushLimits, Target};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_saphyr::DuplicateKeyPolicy;

use super::plan::{Delivery, Plan, PlanArgs};
use crate::files::InputFile;
use crate::output::print_notice;

/// The files that kubectl reads in a directory.
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
const TOP_LEVEL_FIELDS: [&str; 5] = ["apiVersion", "kind", "metadata", "spec", "status"];

/// The manifest files, as they were last read.
#[derive(Debug)]
pub(super) struct Manifests {
    paths: Vec<InputFile>,
    /// The namespace of the local applications. It is fixed at the start, so that a reload renames
    /// nothing.
    namespace: Option<String>,
    /// The files, or why one cannot be read.
    files: Result<Files, String>,
    /// The text of standard input and of other pipes, which can be read only once.
    piped: BTreeMap<InputFile, String>,
}

#[derive(Debug, Default, PartialEq)]
struct Files {
    texts: Vec<(InputFile, String)>,
    /// Descriptions of the directory entries that were not read.
    ignored: BTreeSet<String>,
}

#[derive(Default)]
struct Objects {
    streams: Vec<Stream>,
    subscriptions: Vec<Subscription>,
    /// The namespaces of the objects. It is empty for an object that has none.
    namespaces: BTreeSet<String>,
    /// Descriptions of the files, kinds and objects that have no effect.
    ignored: BTreeSet<String>,
}

impl Manifests {
    pub(super) fn new(args: &PlanArgs) -> Self {
        let paths = args.files.clone();
        let namespace = args.namespace.clone();
        let mut manifests = Self {
            paths,
            namespace,
            files: Ok(Files::default()),
            piped: BTreeMap::new(),
        };
        manifests.reread();
        manifests
    }

    /// Reads the files again. Returns whether they have changed.
    pub(super) fn reread(&mut self) -> bool {
        let files = read_files(&self.paths, &mut self.piped).map_err(|error| format!("{error:#}"));
        if files == self.files {
            return false;
        }
        self.files = files;
        if self.namespace.is_none() {
            self.namespace = self
                .objects()
                .ok()
                .and_then(|objects| objects.local_namespace());
        }
        true
    }

    fn objects(&self) -> anyhow::Result<Objects> {
        let files = self.files.as_ref().map_err(|error| anyhow!("{error}"))?;
        let mut objects = Objects {
            ignored: files.ignored.clone(),
            ..Objects::default()
        };
        for (path, text) in &files.texts {
            objects.parse(text).with_context(|| path.to_string())?;
        }
        Ok(objects)
    }

    /// Returns what the manifests declare, and prints what is ignored.
    pub(super) fn plan(&self) -> anyhow::Result<Plan> {
        let mut objects = self.objects()?;
        let local = self.namespace.as_deref().unwrap_or_default();
        objects.remove_repeated(local);
        if !objects.ignored.is_empty() {
            let ignored: Vec<_> = objects.ignored.iter().map(String::as_str).collect();
            print_notice(&format!("ignored in the manifests: {}", ignored.join(", ")));
        }
        ensure!(
            self.paths.is_empty() || !objects.namespaces.is_empty(),
            "the manifests contain no Stream and no Subscription of {GROUP}/{VERSION}"
        );
        ensure!(
            self.paths.is_empty() || self.namespace.is_some(),
            "the manifests have several namespaces; pass that of your applications with -n"
        );
        objects.plan(local)
    }
}

fn read_files(
    inputs: &[InputFile],
    piped: &mut BTreeMap<InputFile, String>,
) -> anyhow::Result<Files> {
    let mut files = Files::default();
    for input in inputs {
        let path = input.path();
        ensure!(
            !path.is_some_and(|it| it.starts_with("http:") || it.starts_with("https:")),
            "-f cannot fetch a URL; use `curl URL | pyramid dev -f -`"
        );
        let listed = list(input, &mut files.ignored);
        for file in listed.with_context(|| format!("list {input}"))? {
            let text = read(&file, piped)?;
            files.texts.push((file, text));
        }
    }
    Ok(files)
}

fn read(file: &InputFile, piped: &mut BTreeMap<InputFile, String>) -> anyhow::Result<String> {
    if let Some(text) = piped.get(file) {
        return Ok(text.clone());
    }
    // An editor may replace the file while it is read, so that it is missing afterwards.
    let is_pipe = file
        .path()
        .is_none_or(|path| path.metadata().is_ok_and(|it| !it.is_file()));
    let text = file.parse_text(Ok)?;
    if is_pipe {
        piped.insert(file.clone(), text.clone());
    }
    Ok(text)
}

/// Returns the file itself, or the manifests directly in a directory.
fn list(input: &InputFile, ignored: &mut BTreeSet<String>) -> io::Result<Vec<InputFile>> {
    let Some(path) = input.path().filter(|it| it.is_dir()) else {
        return Ok(vec![input.clone()]);
    };
    let mut files = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let file = entry.path();
        // Editors keep their locks and copies in hidden files.
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        // Reading a named pipe could block forever.
        let is_special = file.exists() && !file.is_file();
        let is_manifest = !is_special
            && file
                .extension()
                .is_some_and(|own| EXTENSIONS.iter().any(|it| own == *it));
        match (file.is_dir(), is_manifest, is_hidden) {
            (false, true, false) => files.push(InputFile::Path(file)),
            (false, true, true) => ignored.extend([format!("hidden file {}", file.display())]),
            (true, _, false) => ignored.extend([format!("directory {}", file.display())]),
            (false, false, false) => ignored.extend([format!("file {}", file.display())]),
            (true, _, true) | (false, false, true) => {}
        }
    }
    files.sort();
    Ok(files)
}

/// Parses YAML documents, or JSON objects that follow each other.
fn parse_documents(text: &str) -> anyhow::Result<Vec<Value>> {
    let as_json: Result<Vec<Value>, _> = serde_json::Deserializer::from_str(text)
        .into_iter::<Value>()
        .collect();
    // A rendered chart can have any size, and kubectl is as lenient. The nesting and the expansion
    // of aliases stay limited.
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_documents: usize::MAX,
            max_events: usize::MAX,
            max_nodes: usize::MAX,
            max_aliases: usize::MAX,
            max_anchors: usize::MAX,
            max_merge_keys: usize::MAX,
            enforce_alias_anchor_ratio: false,
        },
        duplicate_keys: DuplicateKeyPolicy::LastWins,
        ignore_binary_tag_for_string: true,
    };
    as_json
        .or_else(|_| serde_saphyr::from_multiple_with_options::<Value>(text, options))
        .map_err(|error| {
            // The rest of the message is a drawing of several lines.
            anyhow!("{}", error.to_string().lines().next().unwrap_or_default())
        })
}

/// Parses an object. An unknown field is an error, as it is for kubectl. The status is ignored.
fn parse_strictly<T: DeserializeOwned + Serialize>(mut document: Value) -> anyhow::Result<T> {
    ensure!(
        document.pointer("/metadata/name").is_some(),
        "metadata.name is missing"
    );
    if let Some(fields) = document.as_object_mut() {
        if let Some(name) = fields
            .keys()
            .find(|it| !TOP_LEVEL_FIELDS.contains(&it.as_str()))
        {
            bail!("unknown field {name}");
        }
        fields.retain(|name, value| name != "status" && !value.is_null());
        fields
            .entry("spec")
            .or_insert_with(|| Value::Object(serde_json::Map::new()));
    }
    let object = T::deserialize(&document)?;
    let known = serde_json::to_value(&object)?;
    match unknown_field(Some(&document), Some(&known)) {
        Some(path) => bail!("unknown field {}", path.trim_start_matches('.')),
        None => Ok(object),
    }
}

/// Returns the path of a value that did not survive parsing. Empty ones need not.
fn unknown_field(given: Option<&Value>, known: Option<&Value>) -> Option<String> {
    let inside = |step: String, given, known| Some(step + &unknown_field(Some(given), known)?);
    match (given?, known) {
        (Value::Object(fields), Some(known)) => fields
            .iter()
            .find_map(|(name, it)| inside(format!(".{name}"), it, known.get(name))),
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
    let converted = Some(number.into())
        .filter(|it| *it > 0)
        .and_then(|it| it.try_into().ok());
    converted.with_context(|| format!("{field} is out of range"))
}

impl Objects {
    /// Returns the namespace that `-n` defaults to, unless that would be a guess.
    fn local_namespace(&self) -> Option<String> {
        self.namespaces
            .first()
            .filter(|it| it.is_empty() || self.namespaces.len() == 1)
            .cloned()
    }

    fn parse(&mut self, text: &str) -> anyhow::Result<()> {
        parse_documents(text)?
            .iter()
            .try_for_each(|document| self.add(document))
    }

    /// Adds an object, or the items of a list.
    fn add(&mut self, document: &Value) -> anyhow::Result<()> {
        let text = |pointer| {
            document
                .pointer(pointer)
                .and_then(Value::as_str)
                .unwrap_or_default()
        };
        let kind = text("/kind");
        let api_version = text("/apiVersion");
        if let Some(item_kind) = kind.strip_suffix("List")
            && let Some(items) = document.get("items").and_then(Value::as_array)
        {
            return items.iter().cloned().try_for_each(|mut item| {
                // The items of a StreamList need not repeat their type.
                if let Some(fields) = item.as_object_mut().filter(|it| !it.contains_key("kind")) {
                    fields.insert("kind".to_owned(), item_kind.into());
                    fields
                        .entry("apiVersion")
                        .or_insert_with(|| api_version.into());
                }
                self.add(&item)
            });
        }
        let version = api_version
            .strip_prefix(GROUP)
            .and_then(|it| it.strip_prefix('/'));
        let Some(version) = version.filter(|_| kind != "Writer") else {
            if kind.is_empty() && !document.is_null() {
                self.ignored.insert("a document without a kind".to_owned());
            } else if !kind.is_empty() {
                self.ignored
                    .insert(format!("{kind} of apiVersion {api_version:?}"));
            }
            return Ok(());
        };
        let label = format!("{kind} {}", text("/metadata/name"));
        ensure!(
            version == VERSION,
            "{label}: unknown apiVersion; expected {GROUP}/{VERSION}"
        );
        match kind {
            "Stream" => self
                .streams
                .push(parse_strictly(document.clone()).context(label)?),
            "Subscription" => {
                self.subscriptions
                    .push(parse_strictly(document.clone()).context(label)?);
            }
            _ => bail!("{label}: unknown kind; expected Stream, Subscription or Writer"),
        }
        self.namespaces
            .insert(text("/metadata/namespace").to_owned());
        Ok(())
    }

    /// Keeps only the last object of each name, as `kubectl apply` does.
    fn remove_repeated(&mut self, local: &str) {
        let streams = keep_last(&mut self.streams, local);
        self.ignored
            .extend(streams.iter().map(|it| format!("an earlier Stream {it}")));
        let subscriptions = keep_last(&mut self.subscriptions, local);
        self.ignored.extend(
            subscriptions
                .iter()
                .map(|it| format!("an earlier Subscription {it}")),
        );
    }

    fn plan(&self, local: &str) -> anyhow::Result<Plan> {
        let mut plan = Plan::default();
        for stream in &self.streams {
            let name = local_name(local, &namespace_of(stream, local), &stream.name_any());
            let settings = settings(stream).with_context(|| format!("Stream {name}"))?;
            plan.streams.insert(name.parse()?, Some(settings));
        }
        for subscription in &self.subscriptions {
            let delivery = self.delivery(subscription, local);
            let label = || format!("Subscription {}", subscription.name_any());
            plan.deliveries.push(delivery.with_context(label)?);
        }
        Ok(plan)
    }

    fn delivery(&self, object: &Subscription, local: &str) -> anyhow::Result<Delivery> {
        let spec = &object.spec;
        let own = namespace_of(object, local);
        let resolve = |it: &StreamRef| local_name(local, it.namespace_or(&own), &it.name);
        let parking = spec.on_reject.as_ref().map(|it| {
            let max_in_a_row = positive("onReject.maxInARow", it.max_in_a_row)?;
            let after = it
                .after_seconds
                .map(|it| positive("onReject.afterSeconds", it));
            anyhow::Ok(pb::Parking {
                stream: resolve(&it.park_to),
                max_in_a_row,
                after_ms: after.transpose()?.unwrap_or(0_u32).saturating_mul(1_000),
            })
        });
        let parking = parking.transpose()?;
        let mut streams: Vec<_> = spec.streams.iter().flatten().map(resolve).collect();
        if let Some(selector) = spec.stream_selector.clone() {
            let selector = Selector::try_from(selector).context("streamSelector")?;
            let is_selected =
                |it: &&Stream| namespace_of(*it, local) == own && selector.matches(it.labels());
            let selected = self.streams.iter().filter(is_selected);
            let selected = selected.map(|it| local_name(local, &own, &it.name_any()));
            streams
                .extend(selected.filter(|it| parking.as_ref().is_none_or(|to| to.stream != *it)));
        }
        streams.sort_unstable();
        streams.dedup();
        ensure!(
            !streams.is_empty(),
            "it selects no Stream of these manifests"
        );
        let shards = ShardCount::new(positive("delivery.shards", spec.delivery.shards)?)?;
        ensure!(
            streams.len() * shards.shards().count() <= SUBSCRIPTION_STREAMS_MAX,
            "the number of streams times delivery.shards must be at most {SUBSCRIPTION_STREAMS_MAX}"
        );
        let push_timeout_seconds: u32 = positive(
            "delivery.pushTimeoutSeconds",
            spec.delivery.push_timeout_seconds,
        )?;
        let at_least_once = spec.delivery.guarantee == Guarantee::AtLeastOnce;
        ensure!(
            !at_least_once
                || (spec.delivery.mode == DeliveryMode::Exclusive
                    && spec.target.http_path().is_some()),
            "delivery.guarantee AtLeastOnce needs delivery.mode Exclusive and target.protocol HTTP"
        );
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
            push_timeout_ms: push_timeout_seconds.saturating_mul(1_000),
            parking,
            shards: shards.get(),
            archived_only: spec.delivery.archived_only,
            at_least_once,
            ..pb::PutSubscription::default()
        };
        Ok(Delivery {
            subscription,
            target: target(object)?,
            has_manifest: true,
        })
    }
}

/// Removes each object whose name occurs again later, and returns these names.
fn keep_last<T: ResourceExt>(objects: &mut Vec<T>, local: &str) -> Vec<String> {
    let mut names = BTreeSet::new();
    let mut repeated = Vec::new();
    objects.reverse();
    objects.retain(|it| {
        let earlier = names.replace(local_name(local, &namespace_of(it, local), &it.name_any()));
        let is_last = earlier.is_none();
        repeated.extend(earlier);
        is_last
    });
    objects.reverse();
    repeated
}

fn namespace_of(object: &impl ResourceExt, local: &str) -> String {
    object.namespace().unwrap_or_else(|| local.to_owned())
}

fn local_name(local: &str, namespace: &str, name: &str) -> String {
    if namespace == local {
        name.to_owned()
    } else {
        format!("{namespace}/{name}")
    }
}

fn settings(stream: &Stream) -> anyhow::Result<pb::StreamSettings> {
    let retention = stream.spec.retention.clone().unwrap_or_default();
    let seconds = retention
        .max_age_seconds
        .map(|it| positive("retention.maxAgeSeconds", it));
    let bytes = retention
        .max_bytes
        .map(|it| quantity::bytes(&it).context("invalid maxBytes"));
    Ok(pb::StreamSettings {
        retention_ms: seconds.transpose()?.unwrap_or(0_u64).saturating_mul(1_000),
        retention_bytes: bytes.transpose()?.unwrap_or(0),
        ..pb::StreamSettings::default()
    })
}

fn target(object: &Subscription) -> anyhow::Result<Target> {
    let target = &object.spec.target;
    let delivery = object.spec.delivery;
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
        concurrency_max: limit("delivery.maxConcurrency", delivery.max_concurrency)?,
    };
    ensure!(
        !delivery.batch || delivery.guarantee == Guarantee::AtLeastOnce,
        "delivery.batch needs delivery.guarantee AtLeastOnce"
    );
    let parsed: Target = text.parse().ok().context("invalid target.path")?;
    let health_check = target.health_path.as_ref().map(|path| {
        HealthCheck::new(&parsed.address, path, &[]).context("invalid target.healthPath")
    });
    Ok(Target {
        batch: delivery.batch,
        health_check: health_check.transpose()?,
        limits,
        ..parsed
    })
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
        let spec = "spec: {streams: [{name: rates, namespace: bank}], \
                    streamSelector: {matchLabels: {a: b}}, \
                    onReject: {parkTo: {name: parked}}, skips: [], \
                    delivery: {maxPushRecords: 5, archivedOnly: true, \
                    mode: Exclusive, guarantee: AtLeastOnce}, \
                    target: {protocol: HTTP, port: 8081, path: /push}}";
        let plan = plan(&[
            (
                "Stream",
                "{name: orders, labels: {a: b}}",
                "spec: {retention: {maxBytes: 2Mi}}",
            ),
            (
                "Stream",
                "{name: parked, namespace: shop, labels: {a: b}}",
                "",
            ),
            (
                "Stream",
                "{name: other, namespace: bank, labels: {a: b}}",
                "spec:",
            ),
            ("Writer", "{name: ignored}", ""),
            ("Subscription", "{name: billing}", spec),
        ]);
        let Plan {
            streams,
            deliveries,
        } = plan.unwrap();
        let sizes = streams
            .iter()
            .map(|(name, it)| (name.as_str(), it.unwrap().retention_bytes));
        assert_eq!(
            Vec::from_iter(sizes),
            [("bank/other", 0), ("orders", 2 << 20), ("parked", 0)]
        );
        let Delivery {
            subscription,
            target,
            ..
        } = &deliveries[0];
        assert_eq!(subscription.streams, ["bank/rates", "orders"]);
        assert!(subscription.archived_only && subscription.at_least_once);
        assert_eq!(target.to_string(), "http://127.0.0.1:8081/push");
        assert_eq!(
            target.limits,
            PushLimits {
                push_records_max: Some(5),
                ..PushLimits::default()
            }
        );
    }

    #[test]
    fn lists_and_json_are_read_and_the_rest_is_named() {
        let object = |api_version: &str, kind: &str, name: &str| {
            let metadata = serde_json::json!({ "name": name });
            serde_json::json!({ "apiVersion": api_version, "kind": kind, "metadata": metadata })
        };
        let ours = format!("{GROUP}/{VERSION}");
        let [a, b, c] = ["a", "b", "c"].map(|name| object(&ours, "Stream", name));
        let typo = object("pyramid.io/v1", "Stream", "d");
        let writer = object(&ours, "Writer", "w");
        let mut objects = Objects::default();
        objects.parse(&format!("{a}\n{b}{typo}")).unwrap();
        let list =
            format!("apiVersion: v1\nkind: List\nitems:\n- {c}\n- {writer}\n---\nx: 1\n---\n");
        objects.parse(&list).unwrap();
        let names: Vec<_> = objects.streams.iter().map(ResourceExt::name_any).collect();
        assert_eq!(names, ["a", "b", "c"]);
        let expected = [
            "Stream of apiVersion \"pyramid.io/v1\"".to_owned(),
            format!("Writer of apiVersion {ours:?}"),
            "a document without a kind".to_owned(),
        ];
        assert_eq!(objects.ignored, BTreeSet::from(expected));
    }

    fn stream(name: &str, rest: &str) -> String {
        format!(
            "---\napiVersion: {GROUP}/{VERSION}\nkind: Stream\nmetadata: {{name: {name}}}\n{rest}\n"
        )
    }

    #[test]
    fn yaml_that_kubectl_reads_is_read() {
        let aliases = format!("a: &n c\nb: [{}c]", "*n, ".repeat(120));
        let documents = "---\nkind: Secret\n".repeat(1_100);
        let own = format!("---\napiVersion: {GROUP}/{VERSION}\nkind: StreamList");
        let list = format!("{own}\nitems: [{{metadata: {{name: b}}}}]\n");
        for other in [
            aliases.as_str(),
            documents.as_str(),
            "a: 1\na: 2",
            "a: !!binary /w==",
        ] {
            let mut objects = Objects::default();
            let first = stream("a", "status: {unknown: 1}");
            objects
                .parse(&format!("{first}{list}---\nkind: Secret\n{other}\n"))
                .unwrap();
            let names: Vec<_> = objects.streams.iter().map(ResourceExt::name_any).collect();
            assert_eq!(names, ["a", "b"]);
        }
    }

    #[test]
    fn last_object_of_a_name_replaces_earlier_ones() {
        let last = stream("a, namespace: shop", "spec: {retention: {maxBytes: 2Mi}}");
        let subscription = stream("s", "spec: {streams: [{name: a}]}");
        let subscriptions = subscription
            .replace("kind: Stream", "kind: Subscription")
            .repeat(2);
        let mut objects = Objects::default();
        objects
            .parse(&[stream("a", ""), last, subscriptions].concat())
            .unwrap();
        objects.remove_repeated("shop");
        let Plan {
            streams,
            deliveries,
        } = objects.plan("shop").unwrap();
        let sizes: Vec<_> = streams
            .values()
            .map(|it| it.unwrap().retention_bytes)
            .collect();
        assert_eq!((sizes, deliveries.len()), (vec![2 << 20], 1));
        let ignored = Vec::from_iter(objects.ignored);
        assert_eq!(
            ignored,
            ["an earlier Stream a", "an earlier Subscription s"]
        );
    }

    #[test]
    fn unknown_fields_outside_the_spec_are_refused() {
        for (metadata, rest, field) in [
            (
                "{name: a}",
                "spec:\nretention: {maxAgeSeconds: 600}",
                "retention",
            ),
            ("{name: a}", "sepc: {}", "sepc"),
            ("{name: a}", "items: []", "items"),
            ("{name: a, namspace: bank}", "", "metadata.namspace"),
        ] {
            let error = plan(&[("Stream", metadata, rest)]).unwrap_err();
            assert_eq!(error, format!("Stream a: unknown field {field}"));
        }
    }

    #[test]
    fn mistakes_name_the_object_and_the_field() {
        let guarantee =
            "delivery.guarantee AtLeastOnce needs delivery.mode Exclusive and target.protocol HTTP";
        for (fields, expected) in [
            (
                "delivery: {guarantee: AtLeastOnce, mode: Exclusive}",
                guarantee,
            ),
            (
                "delivery: {guarantee: AtLeastOnce}, target: {protocol: HTTP}",
                guarantee,
            ),
            (
                "target: {protocl: HTTP}",
                "unknown field spec.target.protocl",
            ),
            (
                "target: {protocol: http}",
                "unknown variant `http`, expected `GRPC` or `HTTP`",
            ),
            (
                "target: {path: /a}",
                "target.path needs target.protocol HTTP",
            ),
            ("target: {port: 65536}", "target.port is out of range"),
            (
                "delivery: {maxPushBytes: 0}",
                "delivery.maxPushBytes is out of range",
            ),
            ("delivery: {shards: 0}", "delivery.shards is out of range"),
            (
                "delivery: {shards: 3}",
                "the number of shards must be a power of two up to 64, not 3",
            ),
        ] {
            let spec = format!("spec: {{streams: [{{name: a}}], {fields}}}");
            let error = plan(&[("Subscription", "{name: s}", &spec)]).unwrap_err();
            assert_eq!(error, format!("Subscription s: {expected}"));
        }
    }
}
