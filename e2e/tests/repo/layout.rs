//! Rules for the top level of the repository and the layout of crates.

use crate::{IGNORED_DIRS, assert_no_problems, checkout, root};

/// The entries that are allowed at the root.
const TOP_LEVEL: [&str; 24] = [
    // These directories contain Pyramid itself.
    "crds",
    "dataplane",
    "docs",
    "e2e",
    "helm",
    "operator",
    "sidecar",
    // Tools expect these files and directories at the root.
    ".cargo",
    ".ci",
    ".dockerignore",
    ".gitattributes",
    ".github",
    ".gitignore",
    "CONTRIBUTING.md",
    "Cargo.lock",
    "Cargo.toml",
    "LICENSE",
    "Makefile",
    "README.md",
    "SECURITY.md",
    "clippy.toml",
    "rust-toolchain.toml",
    "rustfmt.toml",
    "Containerfile",
];

/// The files that a checkout must have.
const REQUIRED_FILES: [&str; 14] = [
    ".ci/run",
    ".gitignore",
    "CONTRIBUTING.md",
    "Cargo.lock",
    "LICENSE",
    "Makefile",
    "README.md",
    "SECURITY.md",
    "docs/architecture.md",
    "docs/changelog.md",
    "docs/formats.md",
    "docs/glossary.md",
    "docs/guarantees.md",
    "docs/testing.md",
];

fn unexpected_root_entries<'a>(names: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    names
        .into_iter()
        .filter(|name| !TOP_LEVEL.contains(name) && !IGNORED_DIRS.contains(name))
        .map(|name| format!("{name} is not allowed at the root"))
        .collect()
}

fn missing_files<'a>(paths: &[&'a str]) -> Vec<&'a str> {
    REQUIRED_FILES.iter().filter(|needed| !paths.contains(needed)).copied().collect()
}

/// Returns the crates that have neither a library nor a binary root in `src`.
fn crates_without_a_root(paths: &[&str]) -> Vec<String> {
    paths
        .iter()
        .filter_map(|path| path.strip_suffix("/Cargo.toml"))
        .filter(|dir| {
            let is_there = |root: &str| paths.contains(&format!("{dir}/src/{root}").as_str());
            !is_there("lib.rs") && !is_there("main.rs")
        })
        .map(|dir| format!("{dir} has neither src/lib.rs nor src/main.rs"))
        .collect()
}

#[test]
fn top_level_has_only_listed_entries() {
    let names: Vec<String> = std::fs::read_dir(root())
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    assert_no_problems(&unexpected_root_entries(names.iter().map(String::as_str)));
}

#[test]
fn required_files_exist() {
    let files = checkout();
    let paths: Vec<&str> = files.iter().map(|file| file.path.as_str()).collect();
    assert_eq!(missing_files(&paths), Vec::<&str>::new());
    assert_no_problems(&crates_without_a_root(&paths));
}

#[test]
fn unlisted_top_level_entry_is_detected() {
    assert_eq!(unexpected_root_entries(["docs", "target", ".git"]), Vec::<String>::new());
    assert_eq!(unexpected_root_entries(["scripts"]), ["scripts is not allowed at the root"]);
}

#[test]
fn missing_file_is_detected() {
    assert_eq!(missing_files(&REQUIRED_FILES[1..]), [".ci/run"]);
}

#[test]
fn crate_without_root_is_detected() {
    let paths = ["a/Cargo.toml", "a/src/lib.rs", "b/Cargo.toml", "b/src/b.rs"];
    assert_eq!(crates_without_a_root(&paths), ["b has neither src/lib.rs nor src/main.rs"]);
}
