//! Resolves the Streams of a Subscription and the Writer that holds them.

mod condition;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kube::ResourceExt;
use kube::core::{DeserializeGuard, Selector, SelectorExt};
use pyramid_crds::condition::{is_true, types};
use pyramid_crds::stream::ANY_ACCOUNT;
use pyramid_crds::{Stream, Subscription};

pub(crate) use self::condition::{resolved_refs, size_error};
use crate::controllers::cache::Cache;
use crate::controllers::cache::declarations::ObjectKey;
use crate::controllers::cache::writers::{WriterName, WriterTarget};

/// A source of Streams. They are shared instead of cloned because there may be thousands.
pub(crate) trait StreamLookup {
    fn find(&self, namespace: &str, name: &str) -> Option<Arc<DeserializeGuard<Stream>>>;
    fn list_in_namespace(&self, namespace: &str) -> Vec<Arc<DeserializeGuard<Stream>>>;
    /// Returns the Writer that a Stream had before it became undecodable.
    fn last_writer(&self, namespace: &str, name: &str) -> Option<WriterName>;
}

/// The state of one resolved Stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ResolvedStream {
    /// The Stream's Writer, or `None` if it is not bound yet.
    pub(crate) writer: Option<WriterName>,
    /// Whether the Stream is declared in its Writer.
    pub(crate) is_programmed: bool,
}

/// The result of resolving a Subscription's references and selector.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StreamResolution {
    /// The resolved Streams by namespace and name.
    pub(crate) streams: BTreeMap<(String, String), ResolvedStream>,
    /// Referenced Streams of the Subscription's namespace that do not exist, as `namespace/name`.
    pub(crate) missing: BTreeSet<String>,
    /// Streams that not all of the Subscription's accounts may read. Those of its own namespace are
    /// also in `streams`, so that delivery to the permitted accounts continues. In another namespace,
    /// an absent Stream looks the same.
    pub(crate) forbidden: BTreeSet<String>,
    /// The error if the selector is invalid.
    pub(crate) bad_selector: Option<String>,
    /// The Stream in `onReject.parkTo`, if it exists and the Subscription's namespace may know that.
    pub(crate) parking_target: Option<ResolvedStream>,
}

impl StreamResolution {
    fn add(
        &mut self,
        stream: &DeserializeGuard<Stream>,
        subscription: &Subscription,
        streams: &impl StreamLookup,
    ) {
        let namespace = stream.namespace().unwrap_or_default();
        let name = stream.name_any();
        let is_permitted = permits_subscription(stream, subscription);
        if !is_permitted {
            self.forbidden.insert(format!("{namespace}/{name}"));
        }
        if is_permitted || stream.namespace() == subscription.namespace() {
            self.streams
                .insert((namespace, name), resolve_stream(stream, streams));
        }
    }

    /// Returns the Writers that hold the Streams.
    pub(crate) fn writers(&self) -> BTreeSet<&WriterName> {
        self.streams
            .values()
            .filter_map(|stream| stream.writer.as_ref())
            .collect()
    }

    /// Returns whether the set of Streams or their Writer cannot be determined. The existing
    /// declaration is then left unchanged, so that a mistake in the spec does not stop delivery.
    pub(crate) fn is_ambiguous(&self) -> bool {
        self.bad_selector.is_some() || self.writers().len() > 1
    }

    /// Returns the Writer of the bound Streams, or `None` unless there is exactly one.
    pub(crate) fn writer(&self) -> Option<&WriterName> {
        let mut writers = self.writers().into_iter();
        writers.next().filter(|_| writers.next().is_none())
    }

    /// Returns the wanted Streams whose Writer is unknown, as `namespace/name`. They are missing,
    /// hidden or not bound yet.
    ///
    /// A Writer that lists such a Stream in the subscription keeps it there. Otherwise the Writer would
    /// forget the consumer's position, and leave the consumer out of its lag and of erasures. That
    /// grants nothing, because the Writer checks the readers itself.
    pub(crate) fn unlocated(&self) -> BTreeSet<String> {
        let mut names: BTreeSet<_> = self.missing.union(&self.forbidden).cloned().collect();
        for ((namespace, name), stream) in &self.streams {
            if stream.writer.is_none() {
                names.insert(format!("{namespace}/{name}"));
            } else if !names.is_empty() {
                names.remove(&format!("{namespace}/{name}"));
            }
        }
        names
    }

    /// Returns the Writer that serves the Subscription's pushers. Without a bound Stream, that is the
    /// first of the `holders` of its declaration, which may list an [unlocated](Self::unlocated) one.
    pub(crate) fn serving_writer<'a>(
        &'a self,
        holders: &[&'a WriterTarget],
    ) -> Option<&'a WriterName> {
        let holder = || holders.first().filter(|_| !self.unlocated().is_empty());
        self.writer().or_else(|| Some(&holder()?.name))
    }
}

impl Cache {
    /// Returns [`StreamResolution::serving_writer`] according to the cached declarations.
    pub(crate) fn serving_writer(
        &self,
        subscription: &Subscription,
        resolution: &StreamResolution,
    ) -> Option<WriterName> {
        if let Some(writer) = resolution.writer() {
            return Some(writer.clone());
        }
        let namespace = subscription.namespace().unwrap_or_default();
        let name = ObjectKey::subscription(&namespace, &subscription.name_any());
        let writers = self.bootstrapped_writers();
        let holders = self.declarations.writers_declaring(&writers, &name);
        resolution.serving_writer(&holders).cloned()
    }
}

/// Returns the union of the referenced and the selected Streams. A Stream that is referenced both
/// with and without its namespace counts once.
pub(crate) fn resolve(
    subscription: &Subscription,
    streams: &impl StreamLookup,
) -> StreamResolution {
    let own = subscription.namespace().unwrap_or_default();
    let mut resolution = StreamResolution::default();
    let named = subscription.spec.streams.iter().flatten();
    let named: BTreeSet<(String, String)> = named
        .map(|reference| {
            (
                reference.namespace_or(&own).to_owned(),
                reference.name.clone(),
            )
        })
        .collect();
    for (namespace, name) in named {
        match streams.find(&namespace, &name) {
            Some(stream) => resolution.add(&stream, subscription, streams),
            None if namespace == own => {
                resolution.missing.insert(format!("{namespace}/{name}"));
            }
            None => {
                resolution.forbidden.insert(format!("{namespace}/{name}"));
            }
        }
    }
    let target = parking_target(subscription);
    let found = target
        .as_ref()
        .and_then(|(namespace, name)| streams.find(namespace, name))
        .filter(|stream| is_visible_target(stream, &own));
    resolution.parking_target = found.map(|stream| resolve_stream(&stream, streams));
    let Some(selector) = subscription.spec.stream_selector.clone() else {
        return resolution;
    };
    match Selector::try_from(selector) {
        Ok(selector) => {
            for stream in streams.list_in_namespace(&own) {
                if selector.matches(stream.labels())
                    && target != Some((own.clone(), stream.name_any()))
                {
                    resolution.add(&stream, subscription, streams);
                }
            }
        }
        Err(error) => resolution.bad_selector = Some(error.to_string()),
    }
    resolution
}

/// Returns the namespace and name in `onReject.parkTo`.
pub(crate) fn parking_target(subscription: &Subscription) -> Option<(String, String)> {
    let target = &subscription.spec.on_reject.as_ref()?.park_to;
    let own = subscription
        .metadata
        .namespace
        .as_deref()
        .unwrap_or_default();
    Some((target.namespace_or(own).to_owned(), target.name.clone()))
}

/// An undecodable Stream stays in the Subscription, so that its delivery continues.
fn resolve_stream(
    guarded: &DeserializeGuard<Stream>,
    streams: &impl StreamLookup,
) -> ResolvedStream {
    let Ok(stream) = &guarded.0 else {
        let namespace = guarded.namespace().unwrap_or_default();
        let writer = streams.last_writer(&namespace, &guarded.name_any());
        return ResolvedStream {
            writer,
            is_programmed: false,
        };
    };
    let writer = WriterName::from_stream(stream);
    let conditions = stream
        .status
        .as_ref()
        .map(|status| &*status.conditions)
        .unwrap_or_default();
    ResolvedStream {
        writer,
        is_programmed: is_true(conditions, types::PROGRAMMED),
    }
}

/// Returns whether `namespace` owns a parking Stream, or has one of its appenders.
fn is_visible_target(stream: &DeserializeGuard<Stream>, namespace: &str) -> bool {
    let own = stream.namespace().unwrap_or_default();
    let lists = stream.0.iter().filter_map(|it| it.spec.appenders.as_ref());
    own == namespace || lists.flatten().any(|it| it.namespace_or(&own) == namespace)
}

/// Returns whether the Stream permits all of the Subscription's service accounts to read it. A
/// Subscription that is open to a whole namespace needs a wildcard entry.
fn permits_subscription(stream: &DeserializeGuard<Stream>, subscription: &Subscription) -> bool {
    let namespace = subscription.namespace().unwrap_or_default();
    let own = stream.namespace().unwrap_or_default();
    // An undecodable Stream counts as one without a list, because the change that made it so may
    // also have revoked the permission of another namespace.
    let decoded = stream.0.as_ref().ok();
    let Some(readers) = decoded.and_then(|it| it.spec.readers.as_ref()) else {
        return own == namespace;
    };
    let accounts: BTreeSet<&str> = readers
        .iter()
        .filter(|entry| entry.namespace_or(&own) == namespace)
        .map(|entry| entry.service_account.as_str())
        .collect();
    let is_listed = |name: &String| accounts.contains(name.as_str());
    let names = subscription.spec.service_accounts.as_ref();
    accounts.contains(ANY_ACCOUNT) || names.is_some_and(|names| names.iter().all(is_listed))
}

impl StreamLookup for Cache {
    fn find(&self, namespace: &str, name: &str) -> Option<Arc<DeserializeGuard<Stream>>> {
        self.stream(namespace, name)
    }

    fn list_in_namespace(&self, namespace: &str) -> Vec<Arc<DeserializeGuard<Stream>>> {
        self.stream_index.owned_by(namespace)
    }

    /// Reads `pyramid-bootstrap`, which keeps that route even if the operator restarts.
    fn last_writer(&self, namespace: &str, name: &str) -> Option<WriterName> {
        let bootstrap = self.bootstrap_config(namespace)?;
        let full_name = format!("{namespace}/{name}");
        let (namespace, name) = bootstrap.writer_of(&full_name)?.split_once('/')?;
        let writer = WriterName {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        // Tenants can edit the ConfigMap.
        self.writer(&writer).is_some().then_some(writer)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) struct StreamList(pub(crate) Vec<Stream>);

    impl StreamLookup for StreamList {
        fn find(&self, namespace: &str, name: &str) -> Option<Arc<DeserializeGuard<Stream>>> {
            self.list_in_namespace(namespace)
                .into_iter()
                .find(|stream| stream.name_any() == name)
        }

        fn list_in_namespace(&self, namespace: &str) -> Vec<Arc<DeserializeGuard<Stream>>> {
            let is_in = |stream: &&Stream| stream.namespace().as_deref() == Some(namespace);
            let found = self.0.iter().filter(is_in).cloned();
            found
                .map(|stream| Arc::new(DeserializeGuard(Ok(stream))))
                .collect()
        }

        fn last_writer(&self, _namespace: &str, _name: &str) -> Option<WriterName> {
            None
        }
    }

    pub(crate) fn stream(namespace: &str, name: &str, spec: &str) -> Stream {
        let yaml = format!(
            "metadata: {{name: {name}, namespace: {namespace}, labels: {{kind: {name}}}}}\nspec: {spec}"
        );
        serde_saphyr::from_str(&yaml).unwrap()
    }

    pub(crate) fn subscription(spec: &str) -> Subscription {
        let yaml =
            format!("metadata: {{name: s, namespace: shop, uid: u, generation: 4}}\nspec: {spec}");
        serde_saphyr::from_str(&yaml).unwrap()
    }

    const BOUND_SPEC: &str = "{writerRef: {name: w, namespace: a}}";

    fn resolved_names(resolution: &StreamResolution) -> Vec<String> {
        resolution
            .streams
            .keys()
            .map(|(namespace, name)| format!("{namespace}/{name}"))
            .collect()
    }

    #[test]
    fn named_and_selected_streams_are_merged() {
        let streams = StreamList(vec![
            stream("shop", "orders", BOUND_SPEC),
            stream("shop", "bills", BOUND_SPEC),
            stream("shop", "other", BOUND_SPEC),
            stream("web", "bills", BOUND_SPEC),
        ]);
        let subscription = subscription(
            "{streams: [{name: orders}, {name: orders, namespace: ''}, {name: orders, namespace: shop}],
              streamSelector: {matchExpressions: [{key: kind, operator: In, values: [orders, bills]}]}}",
        );
        let resolution = resolve(&subscription, &streams);
        assert_eq!(resolved_names(&resolution), ["shop/bills", "shop/orders"]);
        let writer = WriterName {
            namespace: "a".into(),
            name: "w".into(),
        };
        assert_eq!(resolution.writer(), Some(&writer));
    }

    /// Every namespace has an undecodable Stream `orders`, which was on the Writer a/w.
    struct UndecodableStreams;

    impl StreamLookup for UndecodableStreams {
        fn find(&self, namespace: &str, name: &str) -> Option<Arc<DeserializeGuard<Stream>>> {
            let stream = serde_json::json!({
                "metadata": {"namespace": namespace, "name": name},
                "spec": {"deletionPolicy": "Later"},
            });
            Some(Arc::new(serde_json::from_value(stream).unwrap()))
        }

        fn list_in_namespace(&self, namespace: &str) -> Vec<Arc<DeserializeGuard<Stream>>> {
            self.find(namespace, "orders").into_iter().collect()
        }

        fn last_writer(&self, _namespace: &str, _name: &str) -> Option<WriterName> {
            Some(WriterName {
                namespace: "a".into(),
                name: "w".into(),
            })
        }
    }

    #[test]
    fn undecodable_stream_does_not_count_as_deleted() {
        for spec in ["{streams: [{name: orders}]}", "{streamSelector: {}}"] {
            let resolution = resolve(&subscription(spec), &UndecodableStreams);
            assert_eq!(resolved_names(&resolution), ["shop/orders"]);
            assert_eq!(resolution.writer().unwrap().to_string(), "a/w");
        }
        let foreign = subscription("{streams: [{name: orders, namespace: web}]}");
        assert_eq!(
            resolve(&foreign, &UndecodableStreams).forbidden,
            ["web/orders".to_owned()].into()
        );
    }

    #[test]
    fn selector_never_selects_the_parking_target() {
        let streams = StreamList(
            ["a", "b"]
                .map(|name| stream("shop", name, BOUND_SPEC))
                .into(),
        );
        let selected = |target: &str| {
            let spec = format!("{{streamSelector: {{}}, onReject: {{parkTo: {target}}}}}");
            resolved_names(&resolve(&subscription(&spec), &streams))
        };
        assert_eq!(selected("{name: b}"), ["shop/a"]);
        assert_eq!(selected("{name: b, namespace: shop}"), ["shop/a"]);
        assert_eq!(selected("{name: b, namespace: web}"), ["shop/a", "shop/b"]);
    }

    #[test]
    fn cross_namespace_stream_must_permit_all_accounts() {
        let resolve_with = |readers: &str, accounts: &str| {
            let streams = StreamList(vec![stream("web", "clicks", readers)]);
            let subscription = subscription(&format!(
                "{{streams: [{{name: clicks, namespace: web}}] {accounts}}}"
            ));
            let resolution = resolve(&subscription, &streams);
            assert_eq!(resolution.streams.len() + resolution.forbidden.len(), 1);
            resolution.forbidden.is_empty()
        };
        let all = "{readers: [{namespace: shop, serviceAccount: '*'}]}";
        let one = "{readers: [{namespace: shop, serviceAccount: x}]}";
        let elsewhere = "{readers: [{namespace: bank, serviceAccount: '*'}]}";
        assert!(resolve_with(all, ""));
        assert!(resolve_with(all, ", serviceAccounts: [x, y]"));
        assert!(resolve_with(one, ", serviceAccounts: [x]"));
        assert!(!resolve_with(one, ", serviceAccounts: [x, y]"));
        assert!(!resolve_with(one, ""));
        assert!(!resolve_with(elsewhere, ""));
        assert!(!resolve_with("{}", ""));
    }

    #[test]
    fn reports_missing_streams_and_multiple_writers() {
        let elsewhere = "{writerRef: {name: v, namespace: a}}";
        let streams = StreamList(vec![
            stream("shop", "a", BOUND_SPEC),
            stream("shop", "b", elsewhere),
            stream("shop", "c", "{}"),
        ]);
        let resolution = resolve(
            &subscription("{streams: [{name: a}, {name: b}, {name: c}, {name: d}]}"),
            &streams,
        );
        assert_eq!(resolved_names(&resolution), ["shop/a", "shop/b", "shop/c"]);
        assert_eq!(resolution.missing, ["shop/d".to_owned()].into());
        assert_eq!((resolution.writers().len(), resolution.writer()), (2, None));
    }

    #[test]
    fn own_stream_without_the_readers_is_reported_and_kept() {
        let only_x = "{readers: [{serviceAccount: x}]}";
        for (readers, accounts, is_permitted) in [
            ("{}", "", true),
            ("{readers: [{serviceAccount: '*'}]}", "", true),
            (only_x, ", serviceAccounts: [x]", true),
            (only_x, ", serviceAccounts: [x, z]", false),
            (only_x, "", false),
            ("{readers: []}", "", false),
        ] {
            let streams = StreamList(vec![stream("shop", "orders", readers)]);
            for reference in ["streams: [{name: orders}]", "streamSelector: {}"] {
                let spec = format!("{{{reference}{accounts}}}");
                let resolution = resolve(&subscription(&spec), &streams);
                assert_eq!(resolved_names(&resolution), ["shop/orders"]);
                assert_eq!(
                    resolution.forbidden.is_empty(),
                    is_permitted,
                    "{readers} {spec}"
                );
            }
        }
    }

    #[test]
    fn hidden_stream_of_another_namespace_looks_absent() {
        let clicks = "{name: clicks, namespace: web}";
        let probe = subscription(&format!(
            "{{streams: [{clicks}], onReject: {{parkTo: {clicks}}}}}"
        ));
        let with = |spec| resolve(&probe, &StreamList(vec![stream("web", "clicks", spec)]));
        assert_eq!(with(BOUND_SPEC), resolve(&probe, &StreamList(Vec::new())));
        let shared = with("{appenders: [{namespace: shop, serviceAccount: x}]}");
        assert!(shared.parking_target.is_some());
    }
}
