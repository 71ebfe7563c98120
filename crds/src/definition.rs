//! Builds the `CustomResourceDefinition`s by post-processing the derived schemas. See [`all`].

use std::collections::BTreeMap;

use kube::CustomResourceExt;
use serde_json::{Map, Number, Value, json};

use crate::condition::{ConditionStatus, reasons, types};
use crate::{Stream, Subscription, Writer, stream, subscription, writer};

/// The message of a new object's default condition.
const PENDING_MESSAGE: &str = "Waiting for the operator";

/// The JSON pointer to the schema of `spec`.
const SPEC_POINTER: &str = "/spec/versions/0/schema/openAPIV3Schema/properties/spec";

/// The default length limit for strings and map keys in a spec. It equals the limit for label keys.
const TEXT_LEN_MAX: usize = 317;
/// The maximum length of a label value.
const LABEL_VALUE_LEN_MAX: usize = 63;
/// The maximum number of `matchExpressions`, and of `matchLabels`, in a selector.
const SELECTOR_LEN_MAX: usize = 16;
/// The maximum number of values in one selector expression.
const SELECTOR_VALUES_MAX: usize = 64;
/// The maximum number of entries in each list and map of an affinity or of spread constraints.
const PLACEMENT_ENTRIES_MAX: usize = 4;
/// The maximum number of values in one of their expressions.
const PLACEMENT_VALUES_MAX: usize = 16;

/// The definition of one kind.
#[derive(Clone, Debug, PartialEq)]
pub struct CrdManifest {
    /// The lowercase plural name, such as `writers`.
    pub plural: String,
    /// The complete object for the API server.
    pub object: Value,
}

/// Returns the definitions of Writer, Stream and Subscription.
///
/// The derived schemas are changed as follows:
///
/// * `nullable` is removed, so that an explicit `null` counts as absent.
/// * A new object has the condition `Ready=Unknown` until the operator reconciles it.
/// * The `spec` of a Stream is optional.
/// * Names are restricted so that the names derived from them are valid.
/// * The selector of a Subscription accepts only valid operators.
/// * The affinity and spread constraints of a Writer have limits and short descriptions.
/// * Every string and map in a spec has a size limit, including those in Kubernetes types. The
///   operator caches all objects, and one tenant must not exhaust its memory.
/// * Integers have no fraction, descriptions are unwrapped, and keys are sorted.
///
/// # Panics
///
/// Panics if a derived schema lacks an expected field, which the tests rule out.
#[must_use]
pub fn all() -> Vec<CrdManifest> {
    let writer_name = json!({
        "type": "string",
        "maxLength": writer::NAME_LEN_MAX,
        "pattern": writer::NAME_PATTERN,
    });
    let stream_name = json!({"type": "string", "maxLength": stream::NAME_LEN_MAX});
    let subscription_name = json!({"type": "string", "maxLength": subscription::NAME_LEN_MAX});
    let mut subscriptions = build_manifest::<Subscription>(&subscription_name, false);
    limit_selector(&mut subscriptions.object);
    let mut writers = build_manifest::<Writer>(&writer_name, false);
    for field in ["affinity", "topologySpreadConstraints"] {
        let place = format!("{SPEC_POINTER}/properties/pod/properties/{field}");
        let schema = writers
            .object
            .pointer_mut(&place)
            .expect("a Writer has this field");
        let description = schema.get("description").cloned().unwrap_or_default();
        limit_placement(schema);
        insert_at_pointer(schema, "/description", &description);
    }
    let mut definitions = vec![
        writers,
        build_manifest::<Stream>(&stream_name, true),
        subscriptions,
    ];
    for CrdManifest { object, .. } in &mut definitions {
        limit_strings(
            object
                .pointer_mut(SPEC_POINTER)
                .expect("every kind has a spec"),
        );
        *object = canonicalize(std::mem::take(object));
    }
    definitions
}

/// Adds the limits that the Kubernetes `LabelSelector` schema lacks.
fn limit_selector(subscriptions: &mut Value) {
    for (place, value) in [
        ("matchExpressions/maxItems", json!(SELECTOR_LEN_MAX)),
        (
            "matchExpressions/items/properties/operator/enum",
            json!(["In", "NotIn", "Exists", "DoesNotExist"]),
        ),
        (
            "matchExpressions/items/properties/values/maxItems",
            json!(SELECTOR_VALUES_MAX),
        ),
        (
            "matchExpressions/items/properties/values/items/maxLength",
            json!(LABEL_VALUE_LEN_MAX),
        ),
        ("matchLabels/maxProperties", json!(SELECTOR_LEN_MAX)),
        (
            "matchLabels/additionalProperties/maxLength",
            json!(LABEL_VALUE_LEN_MAX),
        ),
    ] {
        let place = format!("{SPEC_POINTER}/properties/streamSelector/properties/{place}");
        insert_at_pointer(subscriptions, &place, &value);
    }
}

/// Recursively adds limits to the schema of a Kubernetes scheduling type, and cuts its descriptions
/// to one sentence. The full ones would double the size of the CRD.
fn limit_placement(schema: &mut Value) {
    let Some(schema) = schema.as_object_mut() else {
        return;
    };
    if let Some(Value::String(text)) = schema.get_mut("description")
        && let Some(end) = text.find(". ").into_iter().chain(text.find(".\n")).min()
    {
        text.truncate(end + 1);
    }
    if schema.contains_key("items") {
        schema
            .entry("maxItems")
            .or_insert_with(|| json!(PLACEMENT_ENTRIES_MAX));
        schema.insert("x-kubernetes-list-type".to_owned(), json!("atomic"));
    }
    if let Some(Value::Object(values)) = schema.get_mut("additionalProperties") {
        values.insert("maxLength".to_owned(), json!(LABEL_VALUE_LEN_MAX));
        schema.insert("maxProperties".to_owned(), json!(PLACEMENT_ENTRIES_MAX));
    }
    if let Some(Value::Object(properties)) = schema.get_mut("properties") {
        // Anti-affinity across namespaces could keep the Pods of other tenants off a whole zone.
        properties.remove("namespaces");
        properties.remove("namespaceSelector");
        if let Some(values) = properties.get_mut("values") {
            insert_at_pointer(values, "/maxItems", &json!(PLACEMENT_VALUES_MAX));
            insert_at_pointer(values, "/items/maxLength", &json!(LABEL_VALUE_LEN_MAX));
        }
    }
    for_each_child(schema, limit_placement);
}

fn build_manifest<K: CustomResourceExt>(name: &Value, spec_may_be_absent: bool) -> CrdManifest {
    let definition = K::crd();
    let plural = definition.spec.names.plural.clone();
    let mut object = serde_json::to_value(definition).expect("a CRD serializes to JSON");
    let schema = object
        .pointer_mut("/spec/versions/0/schema/openAPIV3Schema")
        .expect("a derived definition has one version with a schema");
    simplify_schema(schema);
    insert_at_pointer(
        schema,
        "/properties/metadata",
        &json!({"type": "object", "properties": {"name": name}}),
    );
    insert_at_pointer(
        schema,
        "/properties/status/default",
        &json!({"conditions": [pending_condition()]}),
    );
    if spec_may_be_absent {
        insert_at_pointer(schema, "/properties/spec/default", &json!({}));
        if let Some(root) = schema.as_object_mut() {
            root.remove("required");
        }
    }
    if let Some(root) = object.as_object_mut() {
        root.remove("status");
    }
    CrdManifest { plural, object }
}

/// Returns the condition of an object that has not been reconciled yet.
fn pending_condition() -> Value {
    json!({
        "type": types::READY,
        "status": ConditionStatus::Unknown.as_str(),
        "reason": reasons::PENDING,
        "message": PENDING_MESSAGE,
        "lastTransitionTime": "1970-01-01T00:00:00Z",
    })
}

/// Inserts `value` at the JSON pointer `place`, whose parent must exist.
fn insert_at_pointer(schema: &mut Value, place: &str, value: &Value) {
    let (parent, key) = place
        .rsplit_once('/')
        .expect("a JSON pointer starts with a slash");
    let parent = schema.pointer_mut(parent).and_then(Value::as_object_mut);
    parent
        .expect("the parent exists in the schema")
        .insert(key.to_owned(), value.clone());
}

/// Recursively removes `nullable` and titles, and unwraps descriptions.
fn simplify_schema(schema: &mut Value) {
    let Some(schema) = schema.as_object_mut() else {
        return;
    };
    schema.remove("nullable");
    schema.remove("title");
    if let Some(Value::String(text)) = schema.get_mut("description") {
        *text = unwrap_paragraphs(text);
    }
    for_each_child(schema, simplify_schema);
}

/// Recursively adds a length limit to map keys and to strings that have none.
fn limit_strings(schema: &mut Value) {
    let Some(schema) = schema.as_object_mut() else {
        return;
    };
    let is_text = schema.get("type").is_some_and(|kind| kind == "string");
    if is_text && !schema.contains_key("enum") {
        schema
            .entry("maxLength")
            .or_insert_with(|| json!(TEXT_LEN_MAX));
    }
    if schema.contains_key("additionalProperties") {
        // OpenAPI cannot limit the length of keys, so this needs a CEL rule.
        let rule = json!({
            "rule": format!("self.all(key, key.size() <= {TEXT_LEN_MAX})"),
            "message": format!("a key must have at most {TEXT_LEN_MAX} characters"),
        });
        let rules = schema
            .entry("x-kubernetes-validations")
            .or_insert_with(|| json!([]));
        rules
            .as_array_mut()
            .expect("validation rules are a list")
            .push(rule);
    }
    for_each_child(schema, limit_strings);
}

/// Applies `change` to the direct subschemas.
fn for_each_child(schema: &mut Map<String, Value>, change: fn(&mut Value)) {
    for keyword in ["items", "additionalProperties"] {
        if let Some(inner) = schema.get_mut(keyword) {
            change(inner);
        }
    }
    if let Some(Value::Object(properties)) = schema.get_mut("properties") {
        properties.values_mut().for_each(change);
    }
}

/// Joins the lines of each paragraph, so that `kubectl explain` can wrap them for the terminal.
fn unwrap_paragraphs(text: &str) -> String {
    let paragraphs = text.split("\n\n").map(|paragraph| {
        paragraph
            .lines()
            .map(str::trim)
            .collect::<Vec<_>>()
            .join(" ")
    });
    paragraphs.collect::<Vec<_>>().join("\n\n")
}

/// Sorts keys, regardless of the features of `serde_json`, and writes `1.0` as `1`. The derived
/// schema has floating-point bounds.
fn canonicalize(value: Value) -> Value {
    match value {
        Value::Number(number) => as_integer(&number).map_or(Value::Number(number), Value::from),
        Value::Array(items) => Value::Array(items.into_iter().map(canonicalize).collect()),
        Value::Object(fields) => {
            let sorted: BTreeMap<String, Value> = fields
                .into_iter()
                .map(|(key, inner)| (key, canonicalize(inner)))
                .collect();
            Value::Object(sorted.into_iter().collect())
        }
        Value::Null | Value::Bool(_) | Value::String(_) => value,
    }
}

/// Returns `number` as an integer if it has no fraction.
fn as_integer(number: &Number) -> Option<i64> {
    let float = number.as_f64()?;
    let integer: i64 = format!("{float:.0}").parse().ok()?;
    (number.as_i64() == Some(integer) || integer.to_string().parse() == Ok(float))
        .then_some(integer)
}
