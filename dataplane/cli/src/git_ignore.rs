//! Keeps the keys and data that Pyramid writes out of Git, and never hides a file of the user.
//!
//! A failure here is only a warning, because a Writer must also start on a full or read-only volume.

use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use pyramid_runtime::input;

use crate::files::TEXT_BYTES_MAX;
use crate::output::print_notice;

pub(crate) const FILE_NAME: &str = ".gitignore";

/// The pattern for a directory that belongs to Pyramid alone. It also covers the `.gitignore`.
pub(crate) const EVERYTHING: &str = "*";

/// Creates a directory that ignores itself. An existing directory may have files of the user, or get
/// some later, so it ignores only `own_patterns`.
pub(crate) fn create_directory(path: &Path, mode: u32, own_patterns: &[&str]) -> io::Result<()> {
    let patterns = if path.exists() {
        own_patterns
    } else {
        &[EVERYTHING]
    };
    pyramid_runtime::create_directory(path, mode)?;
    let file = path.join(FILE_NAME);
    if let Err(error) = add_patterns(&file, patterns) {
        print_notice(&format!(
            "warning: write {}: {error}; do not add the keys and data in that directory to Git",
            file.display()
        ));
    }
    Ok(())
}

/// Makes Git ignore a new key file in a directory of the user. This uses the repository's local
/// `info/exclude`, so that no file in the work tree changes.
pub(crate) fn exclude_file(path: &Path) {
    let name = path.display();
    match add_to_excludes(path) {
        Ok(None) => {}
        Ok(Some(excludes)) => print_notice(&format!(
            "added {name} to {}, so that Git ignores it",
            excludes.display()
        )),
        Err(error) => print_notice(&format!(
            "warning: {name} is in a Git repository, so take care not to commit it: {error:#}"
        )),
    }
}

/// Returns the file with the new pattern, or `None` if `git add` would not take `path` anyway.
fn add_to_excludes(path: &Path) -> anyhow::Result<Option<PathBuf>> {
    let path = path.canonicalize()?;
    let directory = path.parent().context("it has no directory")?;
    let name = path.file_name().context("it has no name")?;
    let git = |arguments: &[&str]| {
        let mut git = Command::new("git");
        git.current_dir(directory).args(arguments);
        git
    };
    // On a Mac without Git, running it would open a dialog.
    if !directory.ancestors().any(|it| it.join(".git").exists()) {
        return Ok(None);
    }
    let is_ignored = || {
        let check = git(&["check-ignore"])
            .arg(Path::new(".").join(name))
            .output();
        check.map(|it| it.status.success()).context("run git")
    };
    if is_ignored()? {
        return Ok(None);
    }
    let found = git(&["rev-parse", "--git-path", "info/exclude", "--show-prefix"]).output()?;
    let found = String::from_utf8(found.stdout)?;
    let (excludes, prefix) = found.split_once('\n').context("`git rev-parse` failed")?;
    let excludes = directory.join(excludes);
    let name = name.to_str().context("its name is not UTF-8")?;
    let pattern = literal_pattern(&format!("{}{name}", prefix.trim_end_matches('\n')));
    let written = excludes.parent().map_or(Ok(()), fs::create_dir_all);
    let written = written.and_then(|()| add_patterns(&excludes, &[pattern.as_str()]));
    written.with_context(|| format!("write {}", excludes.display()))?;
    // A `!` pattern in a `.gitignore` takes precedence.
    ensure!(is_ignored()?, "a .gitignore includes it");
    Ok(Some(excludes.canonicalize()?))
}

/// Returns the pattern that matches exactly this relative path.
pub(crate) fn literal_pattern(path: &str) -> String {
    let mut pattern = String::from("/");
    for character in path.chars() {
        match character {
            '\\' | '*' | '?' | '[' | ' ' => pattern.extend(['\\', character]),
            // A pattern cannot contain a line end.
            '\n' | '\r' => pattern.push('?'),
            _ => pattern.push(character),
        }
    }
    pattern
}

/// Appends the patterns that an ignore file lacks, unless it ignores everything.
fn add_patterns(path: &Path, patterns: &[&str]) -> io::Result<()> {
    let read = fs::File::open(path).and_then(|it| input::read_bytes(it, TEXT_BYTES_MAX));
    let bytes = match read {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    // Git reads the file as bytes, so it is not decoded.
    let text = String::from_utf8_lossy(&bytes);
    let has = |pattern: &str| text.lines().any(|it| it == pattern);
    let missing: Vec<_> = patterns.iter().copied().filter(|it| !has(it)).collect();
    if missing.is_empty() || has(EVERYTHING) {
        return Ok(());
    }
    let separator = if text.is_empty() { "" } else { "\n" };
    let added = format!(
        "{separator}# Keys and data of Pyramid.\n{}\n",
        missing.join("\n")
    );
    let mut file = OpenOptions::new().create(true).append(true).open(path)?;
    file.write_all(added.as_bytes())
}
