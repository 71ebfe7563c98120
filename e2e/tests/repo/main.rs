//! Rules about the repository itself, which need only its files and cargo.
//!
//! Each rule is a function from files to a list of problems. One test applies it to the checkout
//! and another to files that violate it, so a rule cannot pass by detecting nothing.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "all of this is test code"
)]

mod dependencies;
mod documents;
mod files;
mod layout;
mod listings;
mod unchanged;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

/// The directories of build and run artifacts, which are not source.
const IGNORED_DIRS: [&str; 7] =
    [".git", ".tools", ".demo", ".cluster", "target", ".venv", "node_modules"];

/// A file of the checkout.
struct RepoFile {
    /// The path from the root of the checkout, separated by `/`.
    path: String,
    /// The content, or `None` if it is not UTF-8.
    text: Option<String>,
}

impl RepoFile {
    fn new(path: &str, text: &str) -> Self {
        Self { path: path.to_owned(), text: Some(text.to_owned()) }
    }

    fn text(&self) -> &str {
        self.text.as_deref().unwrap_or("")
    }

    fn has_extension(&self, extensions: &[&str]) -> bool {
        let extension = Path::new(&self.path).extension().and_then(|extension| extension.to_str());
        extension.is_some_and(|extension| extensions.contains(&extension))
    }
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

/// Returns all source files, sorted by path. They are read once for all tests.
fn checkout() -> Arc<[RepoFile]> {
    static FILES: LazyLock<Arc<[RepoFile]>> = LazyLock::new(|| {
        let mut files = Vec::new();
        walk(&root(), "", &mut files);
        files.sort_by(|a, b| a.path.cmp(&b.path));
        assert!(files.iter().any(|file| file.path == "Cargo.toml"), "Cargo.toml not found");
        files.into()
    });
    Arc::clone(&FILES)
}

fn walk(dir: &Path, prefix: &str, files: &mut Vec<RepoFile>) {
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        let path = format!("{prefix}{name}");
        if entry.file_type().unwrap().is_dir() {
            if !IGNORED_DIRS.contains(&name.as_str()) {
                walk(&entry.path(), &format!("{path}/"), files);
            }
        } else if path != ".git" {
            let text = String::from_utf8(fs::read(entry.path()).unwrap()).ok();
            files.push(RepoFile { path, text });
        }
    }
}

/// Fails with one line per problem.
#[track_caller]
fn assert_no_problems(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}
