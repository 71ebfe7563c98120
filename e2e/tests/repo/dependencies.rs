//! Test code stays out of the programs, and heavy packages stay optional or in their module.
//! `deny.toml` has the rules for licences and versions, and for which crate may use a package.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::Value;

use crate::{RepoFile, assert_no_problems, checkout, root};

/// The end-to-end crate. Other crates may use it only as a dev-dependency.
const E2E_CRATE: &str = "pyramid-e2e";

/// The feature that adds the entry points for fuzzing. It must be off by default.
const FUZZ_FEATURE: &str = "fuzz";

/// Packages that the CLI needs only with its default features.
const OPTIONAL_IN_CLI: [&str; 9] = [
    "pyramid-kafka",
    "lz4_flex",
    "snap",
    "aws-sdk-s3",
    "aws-config",
    "object_store",
    "kube",
    "k8s-openapi",
    "schemars",
];

/// The only places that may name openraft's types, so that an upgrade touches few files.
const OPENRAFT_PATHS: [&str; 3] = [
    "dataplane/writer/src/log/raft.rs",
    "dataplane/writer/src/log/raft/",
    "dataplane/writer/tests/",
];

pub(crate) fn metadata() -> Value {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--locked"])
        // Packages for other platforms have not been downloaded.
        .args(["--filter-platform", &host_triple()])
        .current_dir(root())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Returns the target triple of this machine.
fn host_triple() -> String {
    let output = Command::new("rustc")
        .arg("-vV")
        .current_dir(root())
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines()
        .find_map(|line| line.strip_prefix("host: "))
        .unwrap()
        .to_owned()
}

/// Returns the packages that link the end-to-end crate outside of tests.
fn e2e_crate_dependents(metadata: &Value) -> Vec<String> {
    let packages = metadata["packages"].as_array().unwrap().iter();
    let links_e2e = |package: &&Value| {
        let mut dependencies = package["dependencies"].as_array().unwrap().iter();
        dependencies.any(|it| it["name"] == E2E_CRATE && it["kind"] != "dev")
    };
    packages
        .filter(links_e2e)
        .map(|package| package["name"].as_str().unwrap().to_owned())
        .collect()
}

/// Returns the packages that enable the fuzz feature by default.
fn packages_with_fuzzing(metadata: &Value) -> Vec<&str> {
    let nodes = metadata["resolve"]["nodes"].as_array().unwrap().iter();
    let has_feature = |node: &&Value| {
        let features = node["features"].as_array().unwrap();
        features.contains(&FUZZ_FEATURE.into())
    };
    nodes
        .filter(has_feature)
        .map(|node| node["id"].as_str().unwrap())
        .collect()
}

/// Returns the lines of `cargo tree` for a build without tests.
fn build_tree(arguments: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args([
            "tree",
            "--locked",
            "--edges",
            "normal,build",
            "--prefix",
            "none",
        ])
        .args(arguments)
        .current_dir(root())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .map(str::to_owned)
        .collect()
}

fn openraft_violations(files: &[RepoFile]) -> Vec<String> {
    files
        .iter()
        .filter(|file| file.has_extension(&["rs"]))
        .filter(|file| {
            !OPENRAFT_PATHS
                .iter()
                .any(|place| file.path.starts_with(place))
        })
        .filter(|file| {
            let path = ["openraft", "::"].concat();
            let import = ["use ", "openraft", ";"].concat();
            file.text().contains(&path) || file.text().contains(&import)
        })
        .map(|file| format!("{} names a type of openraft", file.path))
        .collect()
}

#[test]
fn e2e_crate_is_only_a_dev_dependency() {
    let metadata = metadata();
    assert_no_problems(&e2e_crate_dependents(&metadata));
    let packages = metadata["packages"].as_array().unwrap();
    let mut dependencies = packages
        .iter()
        .flat_map(|it| it["dependencies"].as_array().unwrap());
    assert!(
        dependencies.any(|it| it["name"] == E2E_CRATE),
        "{E2E_CRATE} is unused"
    );
}

#[test]
fn fuzz_feature_is_off_by_default() {
    let metadata = metadata();
    assert_eq!(packages_with_fuzzing(&metadata), Vec::<&str>::new());
    let packages = metadata["packages"].as_array().unwrap();
    let has_feature = |package: &Value| !package["features"][FUZZ_FEATURE].is_null();
    assert!(
        packages.iter().any(has_feature),
        "no package has the feature {FUZZ_FEATURE}"
    );
}

#[test]
fn cli_builds_without_s3_and_kubernetes() {
    let tree = build_tree(&["--package", "pyramid", "--no-default-features"]);
    let packages: BTreeSet<&str> = tree
        .iter()
        .filter_map(|line| line.split(' ').next())
        .collect();
    assert!(packages.contains("pyramid-writer"), "{packages:?}");
    for name in OPTIONAL_IN_CLI {
        assert!(
            !packages.contains(name),
            "the CLI needs {name} without its default features"
        );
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
    let tokio = tree.iter().find(|line| line.starts_with("tokio ")).unwrap();
    assert!(!tokio.contains("test-util"), "{tokio}");
}

#[test]
fn openraft_stays_in_its_module() {
    assert_no_problems(&openraft_violations(&checkout()));
}
