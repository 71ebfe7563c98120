//! Rules for the Dockerfile, the release and the examples that the local cluster cannot check.

use std::fs;
use std::path::Path;

use crate::{checkout, root};

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

/// Returns the text after the first `start`, up to the next `end`.
fn between<'a>(text: &'a str, start: &str, end: char) -> &'a str {
    text.split_once(start).unwrap().1.split_once(end).unwrap().0
}

#[test]
fn dockerfile_compiles_with_the_pinned_toolchain() {
    assert_eq!(
        between(&read("Dockerfile"), "library/rust:", '-'),
        between(&read("rust-toolchain.toml"), "channel = \"", '"')
    );
}

/// A build without the Cargo configuration succeeds, but its Writer accepts invalid zstd frames.
#[test]
fn docker_context_has_the_crates_and_cargo_config() {
    let rules = read(".dockerignore");
    let included: Vec<&str> = rules
        .lines()
        .filter_map(|line| line.strip_prefix('!'))
        .collect();
    let manifest = read("Cargo.toml");
    let members = between(&manifest, "members = [", ']')
        .split('"')
        .skip(1)
        .step_by(2);
    for path in members.chain([".cargo/config.toml"]) {
        let is_included = included
            .iter()
            .any(|prefix| Path::new(path).starts_with(prefix));
        assert!(is_included, "add !{path} to .dockerignore");
    }
}

/// Any job of a run can upload an artifact under any name, but cannot choose its id.
#[test]
fn release_publishes_only_the_artifacts_of_its_builds() {
    let workflow = read(".github/workflows/release.yml");
    assert!(between(&workflow, "artifact-ids: ", ',').contains("needs.build.outputs"));
    assert!(!workflow.contains("pattern:"));
}

#[test]
fn every_image_disables_transparent_huge_pages() {
    let dockerfile = read("Dockerfile");
    let stages = || dockerfile.split("\nFROM ");
    let base = stages()
        .find(|stage| stage.starts_with("scratch AS base\n"))
        .unwrap();
    assert!(base.contains("\nENV MIMALLOC_ALLOW_THP=0\n"));
    let images = stages().filter(|stage| stage.contains("\nENTRYPOINT "));
    let parents: Vec<&str> = images.filter_map(|stage| stage.split(' ').next()).collect();
    assert_eq!(parents, ["base"; 5]);
}

// OpenShift refuses Pods that choose their user or group. The proxy's manifest explains its exception.
#[test]
fn examples_let_the_cluster_choose_the_user() {
    let fields = ["runAsUser:", "runAsGroup:", "fsGroup:"];
    let files = checkout();
    let with_fixed_user: Vec<&str> = files
        .iter()
        .filter(|file| file.path.starts_with("docs/examples/"))
        .filter(|file| fields.iter().any(|field| file.text().contains(field)))
        .map(|file| file.path.as_str())
        .collect();
    assert_eq!(
        with_fixed_user,
        ["docs/examples/outside-producers/proxy.yaml"]
    );
}
