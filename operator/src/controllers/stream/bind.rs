//! Selects the Writer for a Stream without `spec.writerRef`.

use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use pyramid_crds::writer::DEFAULT_NAME;
use pyramid_crds::{Writer, annotation};
use serde_json::{Map, Value};

use crate::controllers::cache::writers::{WriterName, allows_namespace};
use crate::settings::DefaultWriter;

/// The outcome of selecting a Writer.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum WriterSelection {
    /// Bind the Stream to an existing Writer.
    Existing {
        writer: WriterName,
        /// Other Writers in the same namespace that are also marked as the default.
        ignored: Vec<String>,
    },
    /// Create the default Writer with this spec.
    Create(Map<String, Value>),
    /// No default Writer exists or can be created. Holds the message for the user.
    NoDefault(String),
    /// The default Writer cannot be created without a bucket. Holds the message for the user.
    NoObjectStorage(String),
}

/// Prefers a default Writer in the Stream's namespace, then one in the operator's namespace that
/// allows the Stream, and otherwise creates one.
pub(super) fn select_writer(
    namespace: &str,
    writers: &[Arc<Writer>],
    operator_namespace: &str,
    settings: &DefaultWriter,
) -> WriterSelection {
    for place in [namespace, operator_namespace] {
        let mut candidates: Vec<&Writer> = writers
            .iter()
            .map(AsRef::as_ref)
            .filter(|writer| writer.namespace().as_deref() == Some(place))
            .filter(|writer| is_default(writer) && allows_namespace(writer, namespace))
            .collect();
        candidates.sort_by_key(|writer| (age_sort_key(writer), writer.name_any()));
        if let [first, others @ ..] = &*candidates {
            let ignored = others.iter().map(|writer| writer.name_any()).collect();
            return WriterSelection::Existing { writer: WriterName::from_writer(first), ignored };
        }
    }
    let own = |writer: &&Arc<Writer>| {
        writer.namespace().as_deref() == Some(operator_namespace)
            && writer.name_any() == DEFAULT_NAME
    };
    if let Some(default) = writers.iter().find(own) {
        return WriterSelection::NoDefault(unusable_reason(default, namespace, operator_namespace));
    }
    if !settings.create {
        return WriterSelection::NoDefault(format!(
            "spec.writerRef is not set and there is no default Writer; annotate a Writer in \
             namespace {namespace} or {operator_namespace} with {}={}, or let the operator create \
             one: helm upgrade pyramid <chart> -n {operator_namespace} --reset-then-reuse-values \
             --set defaultWriter.create=true",
            annotation::IS_DEFAULT_WRITER,
            annotation::TRUE
        ));
    }
    let Some(spec) = settings.writer_spec() else {
        return WriterSelection::NoObjectStorage(format!(
            "The default Writer needs a bucket: helm upgrade pyramid <chart> -n \
             {operator_namespace} --reset-then-reuse-values --set \
             defaultWriter.spec.objectStorage.bucket=<bucket>"
        ));
    };
    WriterSelection::Create(spec)
}

fn is_default(writer: &Writer) -> bool {
    let marked = writer.annotations().get(annotation::IS_DEFAULT_WRITER);
    marked.is_some_and(|value| value == annotation::TRUE)
        && writer.metadata.deletion_timestamp.is_none()
}

/// Returns a sort key that orders Writers from oldest to newest, and those without a timestamp
/// last.
fn age_sort_key(writer: &Writer) -> (bool, Option<&Time>) {
    let created = writer.metadata.creation_timestamp.as_ref();
    (created.is_none(), created)
}

/// Explains why the existing Writer named `default` cannot serve this Stream. The operator never
/// reverts a change to that Writer, because it is assumed to be intentional.
fn unusable_reason(default: &Writer, namespace: &str, operator_namespace: &str) -> String {
    let name = WriterName::from_writer(default);
    if default.metadata.deletion_timestamp.is_some() {
        return format!("Writer {name} is being deleted and will be recreated afterwards");
    }
    if is_default(default) {
        return format!(
            "Writer {name} does not allow Streams from namespace {namespace}; set its \
             spec.allowedStreams.from to All, or set spec.writerRef to another Writer"
        );
    }
    format!(
        "Writer {name} is no longer the default; reference it in spec.writerRef, or run: \
         kubectl annotate writers.pyramid.dev {DEFAULT_NAME} -n {operator_namespace} {}={}",
        annotation::IS_DEFAULT_WRITER,
        annotation::TRUE
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const OPERATOR_NAMESPACE: &str = "pyramid-system";

    fn writer(namespace: &str, name: &str, created: &str, more: &str, from: &str) -> Arc<Writer> {
        let yaml = format!(
            "metadata: {{name: {name}, namespace: {namespace}, creationTimestamp: '{created}' {more}}}
spec: {{objectStorage: {{bucket: abc}}, allowedStreams: {{from: {from}}}}}"
        );
        Arc::new(serde_saphyr::from_str(&yaml).unwrap())
    }

    const DEFAULT_ANNOTATION: &str = ", annotations: {pyramid.dev/is-default-writer: 'true'}";
    const EARLIER_TIME: &str = "2030-01-01T00:00:00Z";
    const LATER_TIME: &str = "2030-01-02T00:00:00Z";

    fn binding_to(namespace: &str, name: &str, ignored: &[&str]) -> WriterSelection {
        WriterSelection::Existing {
            writer: WriterName { namespace: namespace.into(), name: name.into() },
            ignored: ignored.iter().map(|name| (*name).to_owned()).collect(),
        }
    }

    fn settings(create: bool, spec: Value) -> DefaultWriter {
        DefaultWriter { create, spec: Some(spec) }
    }

    fn select_for_shop(writers: &[Arc<Writer>]) -> WriterSelection {
        select_writer("shop", writers, OPERATOR_NAMESPACE, &DefaultWriter::default())
    }

    fn is_no_default(writers: &[Arc<Writer>]) -> bool {
        matches!(select_for_shop(writers), WriterSelection::NoDefault(_))
    }

    #[test]
    fn default_in_own_namespace_is_preferred() {
        let own = writer("shop", "own", LATER_TIME, DEFAULT_ANNOTATION, "Same");
        let operator_namespace =
            writer(OPERATOR_NAMESPACE, "big", EARLIER_TIME, DEFAULT_ANNOTATION, "All");
        let elsewhere = writer("web", "x", EARLIER_TIME, DEFAULT_ANNOTATION, "All");
        assert_eq!(
            select_for_shop(&[operator_namespace.clone(), own.clone(), elsewhere.clone()]),
            binding_to("shop", "own", &[])
        );
        assert_eq!(
            select_for_shop(&[operator_namespace, elsewhere.clone()]),
            binding_to(OPERATOR_NAMESPACE, "big", &[])
        );
        assert!(is_no_default(&[elsewhere]));
    }

    #[test]
    fn default_must_be_annotated_live_and_permissive() {
        assert_eq!(
            select_for_shop(&[writer(
                OPERATOR_NAMESPACE,
                "a",
                EARLIER_TIME,
                DEFAULT_ANNOTATION,
                "All"
            )]),
            binding_to(OPERATOR_NAMESPACE, "a", &[])
        );
        assert!(is_no_default(&[writer(
            OPERATOR_NAMESPACE,
            "a",
            EARLIER_TIME,
            DEFAULT_ANNOTATION,
            "Same"
        )]));
        assert!(is_no_default(&[writer(OPERATOR_NAMESPACE, "a", EARLIER_TIME, "", "All")]));
        let marked_no = ", annotations: {pyramid.dev/is-default-writer: 'false'}";
        assert!(is_no_default(&[writer(OPERATOR_NAMESPACE, "a", EARLIER_TIME, marked_no, "All")]));
        let deleting = format!("{DEFAULT_ANNOTATION}, deletionTimestamp: '{LATER_TIME}'");
        assert!(is_no_default(&[writer(OPERATOR_NAMESPACE, "a", EARLIER_TIME, &deleting, "All")]));
    }

    #[test]
    fn oldest_default_wins_then_first_name() {
        let [a, b, c] = [("a", LATER_TIME), ("b", EARLIER_TIME), ("c", EARLIER_TIME)]
            .map(|(name, created)| writer("shop", name, created, DEFAULT_ANNOTATION, "Same"));
        assert_eq!(select_for_shop(&[a, c, b]), binding_to("shop", "b", &["c", "a"]));
    }

    #[test]
    fn default_writer_is_created_if_a_bucket_is_set() {
        let spec = json!({"replicas": 3, "objectStorage": {"bucket": "acme"}});
        let default = select_writer("shop", &[], OPERATOR_NAMESPACE, &settings(true, spec.clone()));
        let expected = json!({"replicas": 3, "objectStorage": {"bucket": "acme"},
            "allowedStreams": {"from": "All"}});
        assert_eq!(default, WriterSelection::Create(expected.as_object().unwrap().clone()));
        let off = select_writer("shop", &[], OPERATOR_NAMESPACE, &settings(false, spec));
        let advice = "--set defaultWriter.create=true";
        assert!(matches!(&off, WriterSelection::NoDefault(text) if text.contains(advice)));
        for lacking in [json!({}), json!({"objectStorage": {"bucket": ""}}), Value::Null] {
            let WriterSelection::NoObjectStorage(text) =
                select_writer("shop", &[], OPERATOR_NAMESPACE, &settings(true, lacking))
            else {
                panic!("expected NoObjectStorage");
            };
            assert_eq!(
                text,
                "The default Writer needs a bucket: helm upgrade pyramid <chart> -n \
                 pyramid-system --reset-then-reuse-values --set \
                 defaultWriter.spec.objectStorage.bucket=<bucket>"
            );
        }
    }

    #[test]
    fn default_writer_keeps_configured_allowed_streams() {
        let spec = json!({"objectStorage": {"bucket": "acme"}, "allowedStreams": {"from": "Same"}});
        let default = select_writer("shop", &[], OPERATOR_NAMESPACE, &settings(true, spec.clone()));
        assert_eq!(default, WriterSelection::Create(spec.as_object().unwrap().clone()));
    }

    #[test]
    fn existing_default_writer_is_never_recreated() {
        let settings = settings(true, json!({"objectStorage": {"bucket": "acme"}}));
        let message = |writer: Arc<Writer>| {
            let bound = select_writer("shop", &[writer], OPERATOR_NAMESPACE, &settings);
            let WriterSelection::NoDefault(text) = bound else { panic!("{bound:?}") };
            text
        };
        let text = message(writer(OPERATOR_NAMESPACE, "default", EARLIER_TIME, "", "All"));
        assert!(text.contains("kubectl annotate writers.pyramid.dev default"), "{text}");
        let text = message(writer(
            OPERATOR_NAMESPACE,
            "default",
            EARLIER_TIME,
            DEFAULT_ANNOTATION,
            "Same",
        ));
        assert!(text.contains("spec.allowedStreams.from to All"), "{text}");
        let deleting = format!("{DEFAULT_ANNOTATION}, deletionTimestamp: '{LATER_TIME}'");
        let text = message(writer(OPERATOR_NAMESPACE, "default", EARLIER_TIME, &deleting, "All"));
        assert!(text.contains("is being deleted"), "{text}");
    }
}
