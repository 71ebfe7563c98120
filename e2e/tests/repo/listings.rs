//! The tests and events that documents list must match the code.

use std::collections::{BTreeMap, BTreeSet};

use crate::{RepoFile, assert_no_problems, checkout};

/// The document that lists attacks and the tests that attempt them.
const SECURITY_DOC: &str = "docs/internals/security.md";
/// The document that explains events.
const CONDITIONS_DOC: &str = "docs/reference/conditions.md";
/// The file that defines the condition reasons.
const CONDITION_SOURCE: &str = "crds/src/condition.rs";
/// The sources that emit events.
const OPERATOR_SOURCES: &str = "operator/src/";

fn file_text<'a>(files: &'a [RepoFile], path: &str) -> &'a str {
    files
        .iter()
        .find(|file| file.path == path)
        .map_or("", RepoFile::text)
}

/// Returns the spans between backticks in a line.
fn code_spans(line: &str) -> impl Iterator<Item = &str> {
    line.split('`').skip(1).step_by(2)
}

/// Returns the test names that a document quotes, with their line numbers.
fn quoted_tests(document: &str) -> impl Iterator<Item = (usize, &str)> {
    let is_of_path = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "_:".contains(c);
    (1..).zip(document.lines()).flat_map(move |(number, line)| {
        let names = code_spans(line)
            .filter(move |name| name.contains("::") && name.chars().all(is_of_path));
        names.map(move |name| (number, name))
    })
}

/// Maps each function name to the files that define it.
fn functions(files: &[RepoFile]) -> BTreeMap<&str, Vec<&RepoFile>> {
    let mut functions: BTreeMap<&str, Vec<&RepoFile>> = BTreeMap::new();
    for file in files.iter().filter(|file| file.has_extension(&["rs"])) {
        let found = file
            .text()
            .split("fn ")
            .skip(1)
            .filter_map(|rest| rest.split_once('('));
        for (name, _) in found {
            functions.entry(name).or_default().push(file);
        }
    }
    functions
}

/// Returns whether each of these modules is in the file's path or declared inline.
fn has_modules(file: &RepoFile, modules: &[&str]) -> bool {
    let path = file.path.trim_end_matches(".rs");
    modules.iter().all(|module| {
        path.split('/').any(|part| part == *module)
            || file.text().contains(&format!("mod {module} {{"))
    })
}

/// Returns the number of quoted tests, and those that do not exist.
fn unknown_tests(files: &[RepoFile]) -> (usize, Vec<String>) {
    let functions = functions(files);
    let mut count = 0;
    let mut problems = Vec::new();
    for (number, name) in quoted_tests(file_text(files, SECURITY_DOC)) {
        count += 1;
        let mut modules: Vec<&str> = name.split("::").collect();
        let function = modules.pop().unwrap_or_default();
        let mut files = functions.get(function).into_iter().flatten();
        if !files.any(|file| has_modules(file, &modules)) {
            problems.push(format!("{SECURITY_DOC}:{number}: unknown test {name}"));
        }
    }
    (count, problems)
}

/// Returns the names in the first column of the table below this heading.
fn first_column<'a>(document: &'a str, heading: &str) -> BTreeSet<&'a str> {
    let section = document.lines().skip_while(|line| *line != heading).skip(1);
    let section = section.take_while(|line| !line.starts_with("## "));
    let rows = section.filter_map(|line| line.strip_prefix("| `"));
    // The opening backtick is stripped, so every second span, starting with the first, is quoted.
    rows.filter_map(|row| row.split_once(" | "))
        .flat_map(|(cell, _)| cell.split('`').step_by(2))
        .filter(|name| name.chars().all(char::is_alphabetic) && !name.is_empty())
        .collect()
}

/// Returns all condition reasons.
fn reasons(files: &[RepoFile]) -> BTreeSet<&str> {
    let (_, rest) = file_text(files, CONDITION_SOURCE)
        .split_once("pub mod reasons {\n")
        .unwrap_or_default();
    let (module, _) = rest.split_once("\n}\n").unwrap_or_default();
    let constants = module
        .lines()
        .filter_map(|line| line.split_once(": &str = \""));
    constants
        .filter_map(|(_, value)| value.strip_suffix("\";"))
        .collect()
}

/// Returns undocumented events, and documented ones that the operator never emits.
fn event_mismatches(files: &[RepoFile]) -> Vec<String> {
    let sources = || {
        files
            .iter()
            .filter(|file| file.path.starts_with(OPERATOR_SOURCES))
    };
    let mut sent = BTreeSet::new();
    for source in sources() {
        for kind in ["EventType::Normal, \"", "EventType::Warning, \""] {
            let found = source.text().split(kind).skip(1);
            sent.extend(found.filter_map(|rest| Some(rest.split_once('"')?.0)));
        }
    }
    let reasons = reasons(files);
    let explained = first_column(file_text(files, CONDITIONS_DOC), "## Events");
    let is_emitted = |name: &str| {
        let literal = format!("\"{name}\"");
        reasons.contains(name) || sources().any(|source| source.text().contains(&literal))
    };
    let missing = sent
        .difference(&explained)
        .map(|name| format!("{name} is not explained"));
    let stale = explained
        .iter()
        .filter(|name| !is_emitted(name))
        .map(|name| format!("{name} is not an event"));
    missing
        .chain(stale)
        .map(|problem| format!("{CONDITIONS_DOC}: {problem}"))
        .collect()
}

#[test]
fn quoted_tests_exist() {
    let (count, problems) = unknown_tests(&checkout());
    assert_no_problems(&problems);
    assert!(count > 100, "{count} tests are quoted");
}

#[test]
fn every_event_is_documented() {
    let files = checkout();
    assert_no_problems(&event_mismatches(&files));
    let count = first_column(file_text(&files, CONDITIONS_DOC), "## Events").len();
    assert!(count > 15, "{count} events are explained");
}

/// A renamed test would return to `make check` unnoticed.
#[test]
fn slow_tests_exist() {
    let files = checkout();
    let functions = functions(&files);
    let lines = file_text(&files, "e2e/tests/slow.txt").lines();
    let names: Vec<_> = lines.filter(|it| it.contains("::")).collect();
    for name in &names {
        let (module, function) = name.rsplit_once("::").unwrap();
        let path = format!("dataplane/writer/tests/it/{}.rs", module.replace("::", "/"));
        let has_path = |file: &RepoFile| file.path == path;
        let exists = match functions.get(function) {
            Some(defining) => defining.iter().copied().any(has_path),
            None => function.is_empty() && files.iter().any(has_path),
        };
        assert!(exists, "e2e/tests/slow.txt lists {name}, which is gone");
    }
    assert!(!names.is_empty());
}
