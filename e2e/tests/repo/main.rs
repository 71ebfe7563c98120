//! Rules about the repository itself, which need only its files and cargo.
//!
//! Each rule is a function from files to a list of problems. Most rules also count what they
//! checked, so that they do not pass by finding nothing after a format has changed.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "all of this is test code"
)]

mod build_time;
mod dependencies;
mod documents;
mod files;
mod listings;
mod portability;
mod quickstart;
mod unchanged;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

/// The directories that contain source. Users and tools may add anything else to the checkout, such
/// as `.pyramid` or the settings of an editor.
const SOURCE_DIRS: [&str; 10] = [
    ".cargo",
    ".ci",
    ".github",
    "crds",
    "dataplane",
    "docs",
    "e2e",
    "helm",
    "operator",
    "sidecar",
];

/// The source files at the root.
const ROOT_FILES: [&str; 11] = [
    "CONTRIBUTING.md",
    "Cargo.lock",
    "Cargo.toml",
    "Dockerfile",
    "LICENSE",
    "Makefile",
    "README.md",
    "SECURITY.md",
    "clippy.toml",
    "deny.toml",
    "rust-toolchain.toml",
];

/// The directories that builds create inside of the source. Hidden entries are ignored too.
const BUILD_DIRS: [&str; 4] = ["target", "node_modules", "venv", "__pycache__"];

/// A file of the checkout.
struct RepoFile {
    /// The path from the root of the checkout, separated by `/`.
    path: String,
    /// The content, or `None` if it is not UTF-8.
    text: Option<String>,
}

impl RepoFile {
    fn new(path: &str, text: &str) -> Self {
        Self {
            path: path.to_owned(),
            text: Some(text.to_owned()),
        }
    }

    fn text(&self) -> &str {
        self.text.as_deref().unwrap_or("")
    }

    fn has_extension(&self, extensions: &[&str]) -> bool {
        let extension = Path::new(&self.path)
            .extension()
            .and_then(|extension| extension.to_str());
        extension.is_some_and(|extension| extensions.contains(&extension))
    }
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap()
        .to_owned()
}

/// Returns all source files, sorted by path. They are read once for all tests.
fn checkout() -> Arc<[RepoFile]> {
    static FILES: LazyLock<Arc<[RepoFile]>> = LazyLock::new(|| read_sources(&root()).into());
    Arc::clone(&FILES)
}

fn read_sources(root: &Path) -> Vec<RepoFile> {
    let mut pending: Vec<String> = SOURCE_DIRS
        .into_iter()
        .chain(ROOT_FILES)
        .map(str::to_owned)
        .collect();
    let mut files = Vec::new();
    while let Some(path) = pending.pop() {
        let file_type = fs::symlink_metadata(root.join(&path)).unwrap().file_type();
        if file_type.is_file() {
            let text = String::from_utf8(fs::read(root.join(&path)).unwrap()).ok();
            files.push(RepoFile { path, text });
        } else if file_type.is_dir() {
            for entry in fs::read_dir(root.join(&path)).unwrap() {
                let name = entry.unwrap().file_name().to_string_lossy().into_owned();
                if !name.starts_with('.') && !BUILD_DIRS.contains(&name.as_str()) {
                    pending.push(format!("{path}/{name}"));
                }
            }
        }
    }
    files.sort_by(|a, b| a.path.cmp(&b.path));
    files
}

/// Fails with one line per problem.
#[track_caller]
fn assert_no_problems(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}
