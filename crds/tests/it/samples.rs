//! Validates the manifests in `samples/` against the CEL rules, with defaults applied.
//!
//! Each file in `accept` and `reject` holds one new object. Files in the `-update` directories hold
//! an object and its update. The first line of a rejected sample gives the expected error and
//! whether a CEL rule or the schema produces it. Only a real API server checks the schema, so those
//! samples must pass the rules here, which shows that they have exactly one error.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use kube_cel::{CompiledSchema, Validator, compile_schema};
use pyramid_crds::{Stream, Subscription, Writer, definition};
use serde_json::Value;

const RULE_ERROR_PREFIX: &str = "# rejected by a rule: ";
const SCHEMA_ERROR_PREFIX: &str = "# rejected by the schema: ";

struct SampleManifest {
    name: String,
    text: String,
    /// One object, or an object and its update.
    objects: Vec<Value>,
}

impl SampleManifest {
    /// Returns the rest of the first line if it starts with `prefix`.
    fn header(&self, prefix: &str) -> Option<&str> {
        self.text
            .lines()
            .next()
            .and_then(|line| line.strip_prefix(prefix))
    }
}

fn load_samples(dir: &str) -> Vec<SampleManifest> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("samples")
        .join(dir);
    let mut samples: Vec<SampleManifest> = fs::read_dir(&dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .map(|path| {
            let text = fs::read_to_string(&path).unwrap();
            let objects = text
                .split("---\n")
                .map(|part| serde_saphyr::from_str(part).unwrap());
            let name = path.file_stem().unwrap().to_str().unwrap().to_owned();
            SampleManifest {
                name,
                objects: objects.collect(),
                text,
            }
        })
        .collect();
    samples.sort_by(|a, b| a.name.cmp(&b.name));
    assert!(samples.len() > 5, "{}: too few samples", dir.display());
    samples
}

/// Returns the schema of each kind.
fn schemas() -> BTreeMap<String, Value> {
    definition::all()
        .into_iter()
        .map(|definition| {
            let kind = definition.object["spec"]["names"]["kind"]
                .as_str()
                .unwrap()
                .to_owned();
            let version = &definition.object["spec"]["versions"][0];
            (kind, version["schema"]["openAPIV3Schema"].clone())
        })
        .collect()
}

/// The rules of each kind. Compiling them takes far longer than validating a sample.
static RULES: LazyLock<BTreeMap<String, CompiledSchema>> = LazyLock::new(|| {
    schemas()
        .into_iter()
        .map(|(kind, schema)| (kind, compile_schema(&schema)))
        .collect()
});

/// Returns the messages of the rules that the sample's last object violates.
fn violations(sample: &SampleManifest) -> Vec<String> {
    let (new, old) = sample.objects.split_last().unwrap();
    let rules = &RULES[new["kind"].as_str().unwrap()];
    match Validator::new().validate_compiled(rules, new, old.last()) {
        Ok(()) => Vec::new(),
        Err(errors) => errors.iter().map(|error| error.message.clone()).collect(),
    }
}

#[test]
fn rules_accept_valid_samples() {
    for dir in ["accept", "accept-update"] {
        for sample in load_samples(dir) {
            assert_eq!(
                violations(&sample),
                Vec::<String>::new(),
                "{dir}/{}",
                sample.name
            );
        }
    }
}

#[test]
fn rules_reject_invalid_samples_with_a_message() {
    for dir in ["reject", "reject-update"] {
        for sample in load_samples(dir) {
            let expected: Vec<&str> = sample.header(RULE_ERROR_PREFIX).into_iter().collect();
            let by_schema = sample.header(SCHEMA_ERROR_PREFIX).is_some();
            assert_ne!(
                by_schema,
                !expected.is_empty(),
                "{}: expected exactly one kind of header",
                sample.name
            );
            assert_eq!(violations(&sample), expected, "{dir}/{}", sample.name);
        }
    }
}

/// This shows that a rejected update fails because of the change, not because of the original.
#[test]
fn update_samples_start_from_a_valid_object() {
    for dir in ["accept-update", "reject-update"] {
        for mut sample in load_samples(dir) {
            assert_eq!(sample.objects.len(), 2, "{}", sample.name);
            sample.objects.truncate(1);
            assert_eq!(
                violations(&sample),
                Vec::<String>::new(),
                "{dir}/{}",
                sample.name
            );
        }
    }
}

#[test]
fn every_rule_has_a_rejected_sample() {
    fn collect_rule_messages(schema: &Value, into: &mut BTreeSet<String>) {
        match schema {
            Value::Array(items) => items
                .iter()
                .for_each(|item| collect_rule_messages(item, into)),
            Value::Object(fields) => {
                let rules = fields
                    .get("x-kubernetes-validations")
                    .and_then(Value::as_array);
                for rule in rules.into_iter().flatten() {
                    into.insert(rule["message"].as_str().unwrap().to_owned());
                }
                fields
                    .values()
                    .for_each(|field| collect_rule_messages(field, into));
            }
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }
    let mut rules = BTreeSet::new();
    schemas()
        .values()
        .for_each(|schema| collect_rule_messages(schema, &mut rules));
    let sampled: BTreeSet<String> = ["reject", "reject-update"]
        .into_iter()
        .flat_map(load_samples)
        .filter_map(|sample| sample.header(RULE_ERROR_PREFIX).map(ToOwned::to_owned))
        .collect();
    assert_eq!(rules.len(), 51);
    assert_eq!(sampled, rules);
}

/// The operator can decode every accepted object without losing a field.
#[test]
fn accepted_samples_round_trip_through_the_types() {
    for sample in load_samples("accept") {
        let mut object = sample.objects[0].clone();
        if object.get("spec").is_none() {
            object["spec"] = serde_json::json!({});
        }
        let read: Value = match object["kind"].as_str().unwrap() {
            "Writer" => {
                serde_json::to_value(serde_json::from_value::<Writer>(object.clone()).unwrap())
            }
            "Stream" => {
                serde_json::to_value(serde_json::from_value::<Stream>(object.clone()).unwrap())
            }
            "Subscription" => serde_json::to_value(
                serde_json::from_value::<Subscription>(object.clone()).unwrap(),
            ),
            other => panic!("unknown kind {other}"),
        }
        .unwrap();
        assert_contains(&read["spec"], &object["spec"], &sample.name);
    }
}

/// Asserts that `whole` contains all of `part`. A number may have been converted to a string.
fn assert_contains(whole: &Value, part: &Value, place: &str) {
    match part {
        Value::Object(fields) => {
            for (key, inner) in fields {
                assert_contains(&whole[key], inner, &format!("{place}.{key}"));
            }
        }
        Value::Array(items) => {
            assert_eq!(whole.as_array().unwrap().len(), items.len(), "{place}");
            for (index, inner) in items.iter().enumerate() {
                assert_contains(&whole[index], inner, &format!("{place}[{index}]"));
            }
        }
        Value::Number(_) if whole.is_string() => assert_eq!(whole, &part.to_string(), "{place}"),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            assert_eq!(whole, part, "{place}");
        }
    }
}
