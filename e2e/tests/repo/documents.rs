//! File names, code blocks, error messages and metric names in the documentation and comments must
//! match the repository. `make docs` checks links, and the names of Markdown files.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::{RepoFile, assert_no_problems, checkout, root};

/// The extensions of source files. Files that programs write at runtime, such as JSON, are
/// excluded.
const SOURCE_EXTENSIONS: [&str; 8] = ["go", "java", "proto", "py", "rs", "sh", "toml", "ts"];

/// The marker that declares the following code block to be a copy of a file.
const EMBED_MARKER: (&str, &str) = ("<!-- file: ", " -->");

/// Returns the number of file names in comments, and those that do not exist.
fn unknown_files(files: &[RepoFile]) -> (usize, Vec<String>) {
    let exists = |name: &str| {
        files.iter().any(|file| {
            let dir = file.path.strip_suffix(name);
            dir.is_some_and(|dir| dir.is_empty() || dir.ends_with('/'))
        })
    };
    let mut named = 0;
    let mut problems = Vec::new();
    for file in files.iter().filter(|file| !file.has_extension(&["md"])) {
        for (number, line) in (1..).zip(file.text().lines()) {
            for name in file_references(line) {
                named += 1;
                if !exists(name) {
                    problems.push(format!("{}:{number} names {name}", file.path));
                }
            }
        }
    }
    (named, problems)
}

/// Returns the source file names in a comment line. A path may start at any directory.
fn file_references(line: &str) -> impl Iterator<Item = &str> {
    let line = line.trim_start();
    let is_comment = line.starts_with("//") || line.starts_with("# ");
    let comment = if is_comment { line } else { "" };
    let words = comment.split(|c: char| !c.is_ascii_alphanumeric() && !"_-./".contains(c));
    // The rest of a URL starts with two slashes.
    words
        .filter(|word| !word.starts_with("//"))
        .filter_map(|word| {
            let name = word
                .rsplit("./")
                .next()?
                .trim_matches('/')
                .trim_end_matches('.');
            let extension = Path::new(name).extension()?.to_str()?;
            SOURCE_EXTENSIONS.contains(&extension).then_some(name)
        })
}

/// Returns the number of embedded files, and those that differ from their source.
fn stale_embedded_files(files: &[RepoFile]) -> (usize, Vec<String>) {
    let mut printed = 0;
    let mut problems = Vec::new();
    for file in files.iter().filter(|file| file.has_extension(&["md"])) {
        let mut lines = file.text().lines();
        while let Some(line) = lines.next() {
            let marked = line
                .strip_prefix(EMBED_MARKER.0)
                .and_then(|rest| rest.strip_suffix(EMBED_MARKER.1));
            let Some(source) = marked else { continue };
            printed += 1;
            let block: Vec<&str> = lines
                .by_ref()
                .skip_while(|line| line.is_empty())
                .skip(1)
                .take_while(|line| *line != "```")
                .collect();
            let code = files
                .iter()
                .find(|file| file.path == source)
                .map(RepoFile::text);
            if code.map(|code| code.lines().collect()) != Some(block) {
                problems.push(format!("{}: the block is not {source}", file.path));
            }
        }
    }
    (printed, problems)
}

#[test]
fn files_named_in_comments_exist() {
    let (named, problems) = unknown_files(&checkout());
    assert_no_problems(&problems);
    assert!(named > 20, "{named} files are named");
}

#[test]
fn embedded_code_matches_its_source() {
    let files = checkout();
    let (printed, problems) = stale_embedded_files(&files);
    assert_no_problems(&problems);
    assert_eq!(
        printed, 6,
        "the number of files that documents print after {EMBED_MARKER:?}"
    );
}

/// Returns the lines of a text without the indentation of the first one.
fn unindented<'a>(lines: &[&'a str]) -> Vec<&'a str> {
    let first = lines[0];
    let indentation = &first[..first.len() - first.trim_start().len()];
    lines
        .iter()
        .map(|&line| line.strip_prefix(indentation).unwrap_or(line))
        .collect()
}

/// A block after `<!-- excerpt: PATH -->` must be consecutive lines of that file.
#[test]
fn readme_excerpts_match_their_source() {
    let read = |path: &str| fs::read_to_string(root().join(path)).unwrap();
    let readme = read("README.md");
    let excerpts: Vec<&str> = readme.split("<!-- excerpt: ").skip(1).collect();
    assert_eq!(excerpts.len(), 1);
    for excerpt in excerpts {
        let (path, rest) = excerpt.split_once(" -->").unwrap();
        let block: Vec<&str> = rest.split("```").nth(1).unwrap().lines().skip(1).collect();
        let source = read(path);
        let lines: Vec<&str> = source.lines().collect();
        assert!(
            lines.windows(block.len()).any(|it| unindented(it) == block),
            "README.md: the block is not a part of {path}"
        );
    }
}

/// The pages and directories whose steps a user follows.
const PROCEDURES: [&str; 8] = [
    "docs/examples/",
    "docs/guides/",
    "docs/reference/alerts.md",
    "docs/reference/conditions.md",
    "docs/reference/errors.md",
    "docs/reference/recovery.md",
    "docs/start/",
    "helm/",
];

/// The storage formats are the subject of this example.
const CHUNK_READER: &str = "docs/examples/chunk-reader/";

#[test]
fn procedures_do_not_link_to_internals() {
    let files = checkout();
    let mut problems = Vec::new();
    for prefix in PROCEDURES {
        let pages: Vec<_> = files
            .iter()
            .filter(|file| file.path.starts_with(prefix) && !file.path.starts_with(CHUNK_READER))
            .collect();
        assert!(!pages.is_empty(), "{prefix} does not exist");
        for page in pages {
            for (number, line) in (1..).zip(page.text().lines()) {
                if line.contains("/internals/") || line.contains("/decisions/") {
                    problems.push(format!(
                        "{}:{number} links to Internals; move what it needs to Guides or Reference",
                        page.path
                    ));
                }
            }
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn rotation_installs_no_key_if_its_file_is_missing() {
    let guide = include_str!("../../../docs/guides/rotate-keys.md");
    let mut blocks = guide.split("```").filter_map(|it| it.strip_prefix("sh\n"));
    let block = blocks.find(|it| it.contains("patch secret")).unwrap();
    let script = format!("kubectl() {{ echo \"$1\"; }}\n{block}");
    let output = Command::new("bash")
        .args(["-c", &script])
        .env("BACKUP", "/nonexistent")
        .output()
        .unwrap();
    assert!(!String::from_utf8_lossy(&output.stdout).contains("patch"));
    assert!(String::from_utf8_lossy(&output.stderr).contains("/nonexistent/kek/2"));
}

const ERRORS_PAGE: &str = "docs/reference/errors.md";
/// The file that defines the refusal reasons.
const REASONS_PROTO: &str = "dataplane/protocol/proto/pyramid/v1/types.proto";
/// The placeholder for a name or number in a quoted message.
const PLACEHOLDER: char = '…';
/// Shorter fragments of a message would match almost anywhere.
const FRAGMENT_LEN_MIN: usize = 6;

/// Returns the quoted messages with their line numbers.
fn quoted_messages(document: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(document.lines()).filter_map(|(number, line)| {
        let (message, _) = line.strip_prefix("- `")?.split_once("`: ")?;
        Some((number, message))
    })
}

/// Returns the source lines that contain string literals, with continuation lines joined.
fn string_literal_lines(files: &[RepoFile]) -> String {
    let sources = files
        .iter()
        .filter(|file| file.has_extension(&["rs"]) && file.path.contains("/src/"))
        .filter(|file| !file.path.contains("/tests"));
    let mut texts = String::new();
    for file in sources {
        let mut text = String::new();
        let mut joined = false;
        let is_comment = |line: &&str| line.trim_start().starts_with("//");
        for line in strip_tests(file.text())
            .lines()
            .filter(|line| !is_comment(line))
        {
            let line = if joined { line.trim_start() } else { line };
            joined = line.ends_with('\\');
            text.push_str(line.strip_suffix('\\').unwrap_or(line));
            if !joined {
                // Keeping only lines with literals makes the searches much faster.
                if text.contains('"') {
                    texts.push_str(&text);
                    texts.push('\n');
                }
                text.clear();
            }
        }
    }
    texts
}

/// Strips the test module from the end of a source file.
fn strip_tests(source: &str) -> &str {
    source
        .split_once("#[cfg(test)]\nmod tests {")
        .map_or(source, |(program, _tests)| program)
}

/// Returns the number of quoted messages, and those that no program prints.
fn unknown_messages(files: &[RepoFile]) -> (usize, Vec<String>) {
    let texts = string_literal_lines(files);
    let document = files
        .iter()
        .find(|file| file.path == ERRORS_PAGE)
        .map_or("", RepoFile::text);
    let mut count = 0;
    let mut problems = Vec::new();
    for (number, message) in quoted_messages(document) {
        count += 1;
        let mut parts: Vec<&str> = message.split(PLACEHOLDER).map(str::trim).collect();
        parts.retain(|part| part.len() >= FRAGMENT_LEN_MIN);
        if parts.is_empty() || parts.iter().any(|part| !texts.contains(part)) {
            problems.push(format!(
                "{ERRORS_PAGE}:{number}: nothing prints `{message}`"
            ));
        }
    }
    (count, problems)
}

/// Returns the number of refusal reasons, and those that the document does not mention.
fn undocumented_reasons(files: &[RepoFile]) -> (usize, Vec<String>) {
    let text = |path| {
        files
            .iter()
            .find(|file| file.path == path)
            .map_or("", RepoFile::text)
    };
    let (_, reasons) = text(REASONS_PROTO)
        .split_once("\nenum Reason {\n")
        .unwrap_or_default();
    let (reasons, _) = reasons.split_once("\n}\n").unwrap_or_default();
    let names = reasons
        .lines()
        .filter_map(|line| line.trim().split_once(" = "));
    let names = names
        .map(|(name, _)| name)
        .filter(|name| *name != "REASON_UNSPECIFIED");
    let is_explained = |name: &str| text(ERRORS_PAGE).contains(&format!("`{name}`"));
    let count = names.clone().count();
    (
        count,
        names
            .filter(|name| !is_explained(name))
            .map(ToOwned::to_owned)
            .collect(),
    )
}

#[test]
fn every_refusal_reason_is_documented() {
    let (count, problems) = undocumented_reasons(&checkout());
    assert_no_problems(&problems);
    assert!(count > 20, "{count} reasons were found");
}

#[test]
fn documented_messages_exist() {
    let (count, problems) = unknown_messages(&checkout());
    assert_no_problems(&problems);
    assert!(count > 40, "{count} messages are documented");
}

/// The metrics reference, which is generated from the code and verified by each program's tests.
const METRICS_PAGE: &str = "docs/reference/metrics.md";

/// The suffixes of a histogram's series.
const HISTOGRAM_SUFFIXES: [&str; 3] = ["_bucket", "_sum", "_count"];

/// The starts of names in Pyramid's SQL that look like metrics.
const SQL_NAMES: [&str; 4] = [
    "pyramid_captured_",
    "pyramid_create_table",
    "pyramid_outbox_",
    "pyramid_test_ticket",
];

/// Returns the words that look like metric names. Crate names have two parts, and metrics more.
fn metric_names(text: &str) -> impl Iterator<Item = &str> {
    let is_of_name = |c: char| c.is_ascii_alphanumeric() || "_-./".contains(c);
    let words = text.split(move |c| !is_of_name(c));
    let names = words.filter(|word| word.starts_with("pyramid_") && word.matches('_').count() > 1);
    let names = names.filter(|name| !SQL_NAMES.iter().any(|it| name.starts_with(it)));
    names.map(|name| name.trim_end_matches(['.', '_']))
}

/// Returns the number of metric names that are mentioned, and those that do not exist.
fn unknown_metrics(files: &[RepoFile]) -> (usize, Vec<String>) {
    let document = files
        .iter()
        .find(|file| file.path == METRICS_PAGE)
        .map_or("", RepoFile::text);
    let names = document
        .lines()
        .filter_map(|line| line.strip_prefix("### `")?.strip_suffix('`'));
    let known: BTreeSet<&str> = names.collect();
    let is_known = |name: &str| {
        let of_histogram = HISTOGRAM_SUFFIXES
            .iter()
            .find_map(|end| name.strip_suffix(end));
        known.contains(name) || of_histogram.is_some_and(|name| known.contains(name))
    };
    let mentions_metrics = |file: &&RepoFile| {
        file.path.starts_with("helm/")
            || file.path.starts_with("docs/") && file.has_extension(&["md"])
    };
    let mut count = 0;
    let mut problems = Vec::new();
    for file in files.iter().filter(mentions_metrics) {
        for name in metric_names(file.text()) {
            count += 1;
            if !is_known(name) {
                problems.push(format!("{}: unknown metric {name}", file.path));
            }
        }
    }
    (count, problems)
}

#[test]
fn mentioned_metrics_exist() {
    let (count, problems) = unknown_metrics(&checkout());
    assert_no_problems(&problems);
    assert!(count > 100, "only {count} names were checked");
}

#[test]
fn chart_and_keda_example_use_only_stable_metrics() {
    let files = checkout();
    let page = files
        .iter()
        .find(|file| file.path == METRICS_PAGE)
        .unwrap()
        .text();
    let entries = page
        .split("\n### `")
        .filter_map(|entry| entry.split_once("`\n\n"));
    let stable: BTreeSet<&str> = entries
        .filter(|(_, text)| text.contains(". Stable.\n"))
        .map(|(name, _)| name)
        .collect();
    let is_user = |file: &&RepoFile| {
        file.path.starts_with("helm/") || file.path.starts_with("docs/examples/keda/")
    };
    let used = files
        .iter()
        .filter(is_user)
        .flat_map(|file| metric_names(file.text()));
    let used: BTreeSet<&str> = used
        .map(|it| it.strip_suffix("_bucket").unwrap_or(it))
        .collect();
    let diagnostic: Vec<_> = used.difference(&stable).collect();
    assert!(
        diagnostic.is_empty(),
        "end the help texts of {diagnostic:?} with `. Stable`"
    );
}
