//! Dependency rules: the direction between our crates, and the owners of heavy packages.
//! `deny.toml` has the rules for licences and versions.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use serde_json::{Value, json};

use crate::{RepoFile, assert_no_problems, checkout, root};

/// The end-to-end crate. Other crates may use it only as a dev-dependency.
const E2E_CRATE: &str = "pyramid-e2e";

/// Features that must be off by default, because they add planted bugs and fuzzing entry points.
const TEST_ONLY_FEATURES: [&str; 2] = ["canary", "fuzz"];

/// The workspace crates that each workspace crate may depend on.
const ALLOWED_DEPENDENCIES: [(&str, &[&str]); 14] = [
    ("pyramid-protocol", &[]),
    ("pyramid-cipher", &[]),
    ("pyramid-tls", &["pyramid-protocol"]),
    ("pyramid-telemetry", &["pyramid-protocol"]),
    ("pyramid-storage", &["pyramid-protocol", "pyramid-cipher"]),
    ("pyramid-client", &["pyramid-protocol", "pyramid-storage"]),
    (
        "pyramid-writer",
        &[
            "pyramid-protocol",
            "pyramid-storage",
            "pyramid-telemetry",
            "pyramid-tls",
            // The crate's tests append through the client library.
            "pyramid-client",
        ],
    ),
    (
        "pyramid-pusher",
        &[
            "pyramid-protocol",
            "pyramid-storage",
            "pyramid-client",
            "pyramid-telemetry",
            "pyramid-tls",
        ],
    ),
    (
        "pyramid",
        &[
            "pyramid-protocol",
            "pyramid-storage",
            "pyramid-client",
            "pyramid-telemetry",
            "pyramid-tls",
            "pyramid-writer",
            "pyramid-pusher",
            "pyramid-crds",
            // The crate's tests start an API server.
            "pyramid-e2e",
        ],
    ),
    (
        "pyramid-e2e",
        &[
            "pyramid-protocol",
            "pyramid-storage",
            "pyramid-client",
            "pyramid-telemetry",
            "pyramid-tls",
            "pyramid-writer",
            "pyramid-pusher",
            "pyramid-crds",
            "pyramid",
            "orders",
        ],
    ),
    ("orders", &["pyramid-protocol"]),
    ("pyramid-crds", &[]),
    (
        "pyramid-operator",
        &[
            "pyramid-protocol",
            "pyramid-telemetry",
            "pyramid-tls",
            "pyramid-crds",
            // The crate's tests start an API server.
            "pyramid-e2e",
        ],
    ),
    (
        "pyramid-fuzz",
        &[
            "pyramid-protocol",
            "pyramid-tls",
            "pyramid-storage",
            "pyramid-writer",
            "pyramid-pusher",
            "pyramid-operator",
        ],
    ),
];

/// The crates that may depend on each heavy package.
const PACKAGE_OWNERS: [(&str, &[&str]); 22] = [
    ("openraft", &["pyramid-writer"]),
    ("zstd", &["pyramid-storage"]),
    // The storage tests forge frames with invalid padding.
    ("aes", &["pyramid-cipher", "pyramid-storage"]),
    ("cbc", &["pyramid-cipher", "pyramid-storage"]),
    // The end-to-end tests unwrap keys in order to search for leaks.
    ("aes-kw", &["pyramid-storage", "pyramid-e2e"]),
    ("blake3", &["pyramid-storage"]),
    ("hkdf", &["pyramid-storage"]),
    // The Writer hashes declared objects, TLS hashes trust bundles, the operator hashes pod
    // templates, and the end-to-end tests search for leaked digests.
    (
        "sha2",
        &["pyramid-storage", "pyramid-writer", "pyramid-tls", "pyramid-operator", "pyramid-e2e"],
    ),
    ("aws-sdk-s3", &["pyramid-storage"]),
    ("aws-config", &["pyramid-storage"]),
    ("object_store", &["pyramid-storage"]),
    // Storage fetches presigned URLs over HTTPS.
    ("rustls", &["pyramid-tls", "pyramid-storage"]),
    ("hyper-rustls", &["pyramid-storage"]),
    // The end-to-end tests inspect issued certificates.
    ("x509-parser", &["pyramid-tls", "pyramid-e2e"]),
    // Tests forge certificates that our CA would never issue.
    ("rcgen", &["pyramid-tls", "pyramid-storage", "pyramid-e2e"]),
    ("prometheus-client", &["pyramid-telemetry"]),
    ("tracing-subscriber", &["pyramid-telemetry"]),
    ("rusqlite", &["orders", "pyramid-e2e"]),
    // The CLI reads the kubeconfig, forwards ports, requests tokens and edits Streams, so that it
    // does not need kubectl.
    ("kube", &["pyramid-crds", "pyramid-operator", "pyramid"]),
    ("k8s-openapi", &["pyramid-crds", "pyramid-operator", "pyramid"]),
    ("schemars", &["pyramid-crds"]),
    ("clap_complete", &["pyramid"]),
];

/// Packages that the CLI needs only with its default features.
const OPTIONAL_IN_CLI: [&str; 6] =
    ["aws-sdk-s3", "aws-config", "object_store", "kube", "k8s-openapi", "schemars"];

/// The only places that may name openraft's types, so that an upgrade touches few files.
const OPENRAFT_PATHS: [&str; 3] = [
    "dataplane/writer/src/log/raft.rs",
    "dataplane/writer/src/log/raft/",
    "dataplane/writer/tests/",
];

/// The dependencies of each package, of all kinds.
type DependencyMap = BTreeMap<String, BTreeSet<String>>;

fn metadata() -> Value {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--locked"])
        // Packages for other platforms have not been downloaded.
        .args(["--filter-platform", &host_triple()])
        .current_dir(root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Returns the target triple of this machine.
fn host_triple() -> String {
    let output = Command::new("rustc").arg("-vV").current_dir(root()).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().find_map(|line| line.strip_prefix("host: ")).unwrap().to_owned()
}

/// Returns the manifests of the workspace members.
fn workspace_manifests(metadata: &Value) -> DependencyMap {
    let name = |value: &Value| value["name"].as_str().unwrap().to_owned();
    metadata["packages"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|package| package["source"].is_null())
        .map(|package| {
            let dependencies = package["dependencies"].as_array().unwrap();
            (name(package), dependencies.iter().map(name).collect())
        })
        .collect()
}

/// Returns the packages that link the end-to-end crate outside of tests.
fn e2e_crate_dependents(metadata: &Value) -> Vec<String> {
    let packages = metadata["packages"].as_array().unwrap().iter();
    let links_e2e = |package: &&Value| {
        let mut dependencies = package["dependencies"].as_array().unwrap().iter();
        dependencies.any(|it| it["name"] == E2E_CRATE && it["kind"] != "dev")
    };
    packages.filter(links_e2e).map(|package| package["name"].as_str().unwrap().to_owned()).collect()
}

/// Returns the packages that enable a test-only feature by default.
fn test_feature_violations(metadata: &Value) -> Vec<&str> {
    let nodes = metadata["resolve"]["nodes"].as_array().unwrap().iter();
    let is_special = |node: &&Value| {
        let features = node["features"].as_array().unwrap();
        TEST_ONLY_FEATURES.iter().any(|special| features.contains(&(*special).into()))
    };
    nodes.filter(is_special).map(|node| node["id"].as_str().unwrap()).collect()
}

/// Returns the packages that a build of the workspace compiles.
fn resolved_packages(metadata: &Value) -> impl Iterator<Item = &Value> {
    let nodes = metadata["resolve"]["nodes"].as_array().unwrap();
    let ids: BTreeSet<&str> = nodes.iter().map(|node| node["id"].as_str().unwrap()).collect();
    let packages = metadata["packages"].as_array().unwrap();
    packages.iter().filter(move |package| ids.contains(package["id"].as_str().unwrap()))
}

fn resolved_names(metadata: &Value) -> BTreeSet<String> {
    resolved_packages(metadata).map(|package| package["name"].as_str().unwrap().into()).collect()
}

/// Returns the lines of `cargo tree` for a build without tests.
fn build_tree(arguments: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--edges", "normal,build", "--prefix", "none"])
        .args(arguments)
        .current_dir(root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
}

fn layering_violations(manifests: &DependencyMap) -> Vec<String> {
    let table: BTreeMap<&str, &[&str]> = ALLOWED_DEPENDENCIES.into();
    let mut problems = Vec::new();
    for (package, dependencies) in manifests {
        let Some(may_use) = table.get(package.as_str()) else {
            problems.push(format!("{package} is not in the table"));
            continue;
        };
        for dependency in dependencies.iter().filter(|name| manifests.contains_key(*name)) {
            // A crate depends on itself to enable its feature `testing` for its own tests.
            if dependency != package && !may_use.contains(&dependency.as_str()) {
                problems.push(format!("{package} must not use {dependency}"));
            }
        }
    }
    problems
}

fn ownership_violations(manifests: &DependencyMap) -> Vec<String> {
    let mut problems = Vec::new();
    for (heavy, owners) in PACKAGE_OWNERS {
        for (package, dependencies) in manifests {
            if dependencies.contains(heavy) && !owners.contains(&package.as_str()) {
                problems.push(format!("{package} must not use {heavy}, it belongs to {owners:?}"));
            }
        }
    }
    problems
}

fn openraft_violations(files: &[RepoFile]) -> Vec<String> {
    files
        .iter()
        .filter(|file| file.has_extension(&["rs"]))
        .filter(|file| !OPENRAFT_PATHS.iter().any(|place| file.path.starts_with(place)))
        .filter(|file| {
            let path = ["openraft", "::"].concat();
            let import = ["use ", "openraft", ";"].concat();
            file.text().contains(&path) || file.text().contains(&import)
        })
        .map(|file| format!("{} names a type of openraft", file.path))
        .collect()
}

#[test]
fn workspace_dependencies_follow_the_table() {
    assert_no_problems(&layering_violations(&workspace_manifests(&metadata())));
}

#[test]
fn e2e_crate_is_only_a_dev_dependency() {
    let metadata = metadata();
    assert_no_problems(&e2e_crate_dependents(&metadata));
    let manifests = workspace_manifests(&metadata);
    assert!(
        manifests.values().any(|dependencies| dependencies.contains(E2E_CRATE)),
        "{E2E_CRATE} is unused"
    );
}

#[test]
fn testing_features_are_off_by_default() {
    let metadata = metadata();
    assert_eq!(test_feature_violations(&metadata), Vec::<&str>::new());
    let packages = metadata["packages"].as_array().unwrap();
    for special in TEST_ONLY_FEATURES {
        let has_it = |package: &Value| !package["features"][special].is_null();
        assert!(packages.iter().any(has_it), "no package has the feature {special}");
    }
}

#[test]
fn table_lists_exactly_the_workspace_members() {
    let manifests = workspace_manifests(&metadata());
    let members: BTreeSet<&str> = manifests.keys().map(String::as_str).collect();
    assert_eq!(members, ALLOWED_DEPENDENCIES.into_iter().map(|(package, _)| package).collect());
}

#[test]
fn heavy_packages_have_one_owner() {
    let metadata = metadata();
    assert_no_problems(&ownership_violations(&workspace_manifests(&metadata)));
    // A row for an unused package would check nothing.
    let resolved = resolved_names(&metadata);
    for (heavy, _) in PACKAGE_OWNERS {
        assert!(resolved.contains(heavy), "{heavy} is not in the tree: drop its row");
    }
}

#[test]
fn cli_builds_without_s3_and_kubernetes() {
    let tree = build_tree(&["--package", "pyramid", "--no-default-features"]);
    let packages: BTreeSet<&str> = tree.iter().filter_map(|line| line.split(' ').next()).collect();
    assert!(packages.contains("pyramid-writer"), "{packages:?}");
    for name in OPTIONAL_IN_CLI {
        assert!(!packages.contains(name), "the CLI needs {name} without its default features");
    }
}

#[test]
fn programs_are_built_without_test_support() {
    let tree = build_tree(&["--workspace", "--format", "{lib} {f}"]);
    assert!(
        tree.iter()
            .any(|line| line.starts_with("pyramid_storage azure,") && line.ends_with(",gcs,s3"))
    );
    let has_support = |line: &&String| line.starts_with("pyramid") && line.contains("testing");
    assert_eq!(tree.iter().find(has_support), None);
}

#[test]
fn openraft_stays_in_its_module() {
    assert_no_problems(&openraft_violations(&checkout()));
}

fn manifests(of: &[(&str, &[&str])]) -> DependencyMap {
    of.iter()
        .map(|(package, dependencies)| {
            ((*package).to_owned(), dependencies.iter().map(|name| (*name).to_owned()).collect())
        })
        .collect()
}

#[test]
fn wrong_direction_is_detected() {
    let of = manifests(&[
        ("pyramid-protocol", &["prost"]),
        ("pyramid-storage", &["pyramid-protocol", "pyramid-client"]),
        ("pyramid-client", &["pyramid-storage"]),
        ("pyramid-writer", &["pyramid-e2e"]),
        ("pyramid-e2e", &["pyramid-writer"]),
        ("pyramid-common", &[]),
    ]);
    let expected = [
        "pyramid-common is not in the table",
        "pyramid-storage must not use pyramid-client",
        "pyramid-writer must not use pyramid-e2e",
    ];
    assert_eq!(layering_violations(&of), expected);
}

#[test]
fn regular_dependency_on_e2e_is_detected() {
    let with = |kind: Value| {
        let dependencies = json!([{"name": "pyramid-e2e", "kind": kind}]);
        json!({"packages": [{"name": "pyramid-operator", "dependencies": dependencies}]})
    };
    assert_eq!(e2e_crate_dependents(&with("dev".into())), Vec::<String>::new());
    for kind in [Value::Null, "build".into()] {
        assert_eq!(e2e_crate_dependents(&with(kind)), ["pyramid-operator"]);
    }
}

#[test]
fn enabled_test_only_feature_is_detected() {
    let with = |features: Value| {
        let node = json!({"id": "pyramid-protocol", "features": features});
        json!({"resolve": {"nodes": [node]}})
    };
    assert_eq!(test_feature_violations(&with(json!(["default"]))), Vec::<&str>::new());
    for special in TEST_ONLY_FEATURES {
        let metadata = with(json!([special, "default"]));
        assert_eq!(test_feature_violations(&metadata), ["pyramid-protocol"]);
    }
}

#[test]
fn second_owner_is_detected() {
    let of =
        manifests(&[("pyramid-writer", &["openraft", "zstd"]), ("pyramid-storage", &["zstd"])]);
    assert_eq!(
        ownership_violations(&of),
        ["pyramid-writer must not use zstd, it belongs to [\"pyramid-storage\"]"]
    );
}

#[test]
fn openraft_outside_its_module_is_detected() {
    let with = |path: &str| [RepoFile::new(path, &["use openraft", "::Raft;"].concat())];
    assert_eq!(
        openraft_violations(&with("dataplane/writer/src/state.rs")),
        ["dataplane/writer/src/state.rs names a type of openraft"]
    );
    assert_eq!(
        openraft_violations(&with("dataplane/writer/src/log/raft/wire.rs")),
        Vec::<String>::new()
    );
    let comment = RepoFile::new("dataplane/writer/src/log/wal.rs", "// openraft's first entry.");
    assert_eq!(openraft_violations(&[comment]), Vec::<String>::new());
}
