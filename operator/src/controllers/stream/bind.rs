//! Selects the Writer for a Stream without `spec.writerRef`.

use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use pyramid_crds::writer::DEFAULT_NAME;
use pyramid_crds::{Writer, annotation};

use crate::controllers::cache::writers::{WriterName, allows_namespace};

/// The outcome of selecting a Writer.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum WriterSelection {
    /// Bind the Stream to an existing Writer.
    Existing {
        writer: WriterName,
        /// Other Writers in the same namespace that are also marked as the default.
        ignored: Vec<String>,
    },
    /// No default Writer can serve the Stream. Holds the message for the user.
    NoDefault(String),
}

/// Prefers a default Writer in the Stream's namespace, then one in the operator's namespace that
/// allows the Stream.
pub(super) fn select_writer(
    namespace: &str,
    writers: &[Arc<Writer>],
    operator_namespace: &str,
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
            return WriterSelection::Existing {
                writer: WriterName::from_writer(first),
                ignored,
            };
        }
    }
    let own = |writer: &&Arc<Writer>| {
        writer.namespace().as_deref() == Some(operator_namespace)
            && writer.name_any() == DEFAULT_NAME
    };
    if let Some(default) = writers.iter().find(own) {
        return WriterSelection::NoDefault(unusable_reason(default, namespace, operator_namespace));
    }
    WriterSelection::NoDefault(format!(
        "spec.writerRef is not set and there is no default Writer; annotate a Writer in namespace \
         {namespace} or {operator_namespace} with {}={}, or let the chart create one: {} --set \
         defaultWriter.spec.objectStore.bucket=<bucket>",
        annotation::IS_DEFAULT_WRITER,
        annotation::TRUE,
        create_command(operator_namespace)
    ))
}

/// Returns the message for a Stream whose Writer does not exist.
pub(super) fn missing_writer_message(name: &WriterName, operator_namespace: &str) -> String {
    let message = format!("Writer {name} not found; create it");
    if name.namespace == operator_namespace && name.name == DEFAULT_NAME {
        format!(
            "{message}, or let the chart create it: {}",
            create_command(operator_namespace)
        )
    } else {
        message
    }
}

fn create_command(operator_namespace: &str) -> String {
    format!(
        "helm upgrade pyramid <chart> -n {operator_namespace} --reset-then-reuse-values --set \
         defaultWriter.create=true"
    )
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

/// Explains why the existing Writer named `default` cannot serve this Stream.
fn unusable_reason(default: &Writer, namespace: &str, operator_namespace: &str) -> String {
    let name = WriterName::from_writer(default);
    if default.metadata.deletion_timestamp.is_some() {
        return format!("Writer {name} is being deleted");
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
    use super::*;

    const OPERATOR_NAMESPACE: &str = "pyramid-system";

    fn writer(namespace: &str, name: &str, created: &str, more: &str, from: &str) -> Arc<Writer> {
        let yaml = format!(
            "metadata: {{name: {name}, namespace: {namespace}, creationTimestamp: '{created}' {more}}}
spec: {{objectStore: {{bucket: abc}}, allowedStreams: {{from: {from}}}}}"
        );
        Arc::new(serde_saphyr::from_str(&yaml).unwrap())
    }

    const DEFAULT_ANNOTATION: &str = ", annotations: {pyramid.dev/is-default-writer: 'true'}";
    const EARLIER_TIME: &str = "2030-01-01T00:00:00Z";
    const LATER_TIME: &str = "2030-01-02T00:00:00Z";

    fn binding_to(namespace: &str, name: &str, ignored: &[&str]) -> WriterSelection {
        WriterSelection::Existing {
            writer: WriterName {
                namespace: namespace.into(),
                name: name.into(),
            },
            ignored: ignored.iter().map(|name| (*name).to_owned()).collect(),
        }
    }

    fn select_for_shop(writers: &[Arc<Writer>]) -> WriterSelection {
        select_writer("shop", writers, OPERATOR_NAMESPACE)
    }

    fn is_no_default(writers: &[Arc<Writer>]) -> bool {
        matches!(select_for_shop(writers), WriterSelection::NoDefault(_))
    }

    #[test]
    fn default_in_own_namespace_is_preferred() {
        let own = writer("shop", "own", LATER_TIME, DEFAULT_ANNOTATION, "Same");
        let operator_namespace = writer(
            OPERATOR_NAMESPACE,
            "big",
            EARLIER_TIME,
            DEFAULT_ANNOTATION,
            "All",
        );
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
        assert!(is_no_default(&[writer(
            OPERATOR_NAMESPACE,
            "a",
            EARLIER_TIME,
            "",
            "All"
        )]));
        let marked_no = ", annotations: {pyramid.dev/is-default-writer: 'false'}";
        assert!(is_no_default(&[writer(
            OPERATOR_NAMESPACE,
            "a",
            EARLIER_TIME,
            marked_no,
            "All"
        )]));
        let deleting = format!("{DEFAULT_ANNOTATION}, deletionTimestamp: '{LATER_TIME}'");
        assert!(is_no_default(&[writer(
            OPERATOR_NAMESPACE,
            "a",
            EARLIER_TIME,
            &deleting,
            "All"
        )]));
    }

    #[test]
    fn oldest_default_wins_then_first_name() {
        let [a, b, c] = [("a", LATER_TIME), ("b", EARLIER_TIME), ("c", EARLIER_TIME)]
            .map(|(name, created)| writer("shop", name, created, DEFAULT_ANNOTATION, "Same"));
        assert_eq!(
            select_for_shop(&[a, c, b]),
            binding_to("shop", "b", &["c", "a"])
        );
    }

    #[test]
    fn unusable_default_writer_is_explained() {
        let message = |writer: Arc<Writer>| {
            let bound = select_for_shop(&[writer]);
            let WriterSelection::NoDefault(text) = bound else {
                panic!("{bound:?}")
            };
            text
        };
        let text = message(writer(
            OPERATOR_NAMESPACE,
            "default",
            EARLIER_TIME,
            "",
            "All",
        ));
        assert!(
            text.contains("kubectl annotate writers.pyramid.dev default"),
            "{text}"
        );
        let text = message(writer(
            OPERATOR_NAMESPACE,
            "default",
            EARLIER_TIME,
            DEFAULT_ANNOTATION,
            "Same",
        ));
        assert!(text.contains("spec.allowedStreams.from to All"), "{text}");
        let deleting = format!("{DEFAULT_ANNOTATION}, deletionTimestamp: '{LATER_TIME}'");
        let text = message(writer(
            OPERATOR_NAMESPACE,
            "default",
            EARLIER_TIME,
            &deleting,
            "All",
        ));
        assert!(text.contains("is being deleted"), "{text}");
    }
}
