//! Tests that the chart's CRDs match the types.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use pyramid_crds::definition;
use pyramid_crds::generated::{CHART_CRD_DIR, files};
use serde_json::Value;

/// The maximum size of a manifest. Client-side apply copies an object into an annotation, which
/// must stay far below 256 KiB.
const FILE_LEN_MAX: usize = 100_000;

/// Returns the contents of each file in a directory of the repository, by name.
fn read_files(dir: &str) -> BTreeMap<String, String> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(dir);
    fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_file())
        .map(|path| {
            let name = path.file_name().unwrap().to_str().unwrap().to_owned();
            (name, fs::read_to_string(path).unwrap())
        })
        .collect()
}

#[test]
fn files_match_the_types() {
    let expected: BTreeMap<String, String> = files()
        .unwrap()
        .into_iter()
        .map(|file| (file.name, file.text))
        .collect();
    assert_eq!(expected.len(), 3);
    assert!(
        read_files(CHART_CRD_DIR) == expected,
        "{CHART_CRD_DIR} is out of date: cargo run --bin crdgen"
    );
}

#[test]
fn files_parse_back_to_the_definitions() {
    let definitions = definition::all();
    assert_eq!(definitions[0].plural, "writers");
    for (text, definition) in read_files(CHART_CRD_DIR).values().zip(definitions) {
        let parsed: Value = serde_saphyr::from_str(text).unwrap();
        assert_eq!(
            parsed["spec"], definition.object["spec"],
            "{}",
            definition.plural
        );
    }
}

#[test]
fn files_are_small() {
    for file in files().unwrap() {
        assert!(
            file.text.len() < FILE_LEN_MAX,
            "{}: {} bytes",
            file.name,
            file.text.len()
        );
    }
}

/// The values schema lets Helm reject unknown fields, which the API server would silently drop.
#[test]
fn values_schema_covers_the_writer_spec() {
    let values = read_files("helm/pyramid")
        .remove("values.schema.json")
        .unwrap();
    let values: Value = serde_json::from_str(&values).unwrap();
    let values = &values["properties"]["defaultWriter"]["properties"]["spec"]["then"];
    let writer = definition::all()
        .into_iter()
        .find(|one| one.plural == "writers")
        .unwrap()
        .object;
    let schema = &writer["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    let spec = &schema["properties"]["spec"];
    let names = |schema: &Value| -> Vec<String> {
        schema["properties"]
            .as_object()
            .unwrap()
            .keys()
            .cloned()
            .collect()
    };
    assert_eq!(names(values), names(spec));
    for part in ["chunks", "objectStore", "pod", "quotas", "storage"] {
        assert_eq!(
            names(&values["properties"][part]),
            names(&spec["properties"][part]),
            "{part}"
        );
    }
}
