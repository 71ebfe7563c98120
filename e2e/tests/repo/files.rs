//! Rules for the length, names and content of source files and chart templates.

use std::collections::{BTreeMap, BTreeSet};

use crate::{RepoFile, assert_no_problems, checkout};

/// The maximum length of a source file.
const LINES_MAX: usize = 1_000;

const LENGTH_CHECKED_EXTENSIONS: [&str; 5] = ["rs", "proto", "md", "sh", "toml"];

/// File and directory names that do not describe their content.
const VAGUE_NAMES: [&str; 6] = ["util", "utils", "common", "helper", "helpers", "misc"];

/// Top-level directories that are specific to one machine.
const MACHINE_DIRS: [&str; 3] = ["work", "root", "home"];

fn oversized_files(files: &[RepoFile]) -> Vec<String> {
    files
        .iter()
        .filter(|file| file.has_extension(&LENGTH_CHECKED_EXTENSIONS))
        .map(|file| (file, file.text().lines().count()))
        .filter(|(_, lines)| *lines > LINES_MAX)
        .map(|(file, lines)| format!("{} has {lines} lines, at most {LINES_MAX}", file.path))
        .collect()
}

fn vague_names(files: &[RepoFile]) -> Vec<String> {
    let is_meaningless = |part: &str| {
        let stem = part.split('.').next().unwrap_or(part);
        VAGUE_NAMES.contains(&stem)
    };
    files
        .iter()
        .filter(|file| file.path.split('/').any(is_meaningless))
        .map(|file| format!("{} has a meaningless name", file.path))
        .collect()
}

/// Returns the `.rs` files that no `mod` declaration includes.
fn orphaned_sources(files: &[RepoFile]) -> Vec<String> {
    let sources: BTreeMap<&str, &RepoFile> = files
        .iter()
        .filter(|file| file.has_extension(&["rs"]))
        .map(|file| (file.path.as_str(), file))
        .collect();
    let mut reached = BTreeSet::new();
    let mut to_visit: Vec<String> =
        sources.keys().filter(|path| is_crate_root(path)).map(|path| (*path).to_owned()).collect();
    while let Some(path) = to_visit.pop() {
        let Some(file) = sources.get(path.as_str()) else { continue };
        if reached.insert(path.clone()) {
            to_visit.extend(modules(&path, file.text()));
        }
    }
    sources
        .keys()
        .filter(|path| !reached.contains(**path))
        .map(|path| format!("{path} is not included by any mod"))
        .collect()
}

/// Returns whether cargo compiles this file as a crate root.
fn is_crate_root(path: &str) -> bool {
    let parts: Vec<&str> = path.split('/').collect();
    let in_source = parts.contains(&"src");
    match parts.as_slice() {
        [.., "src", "lib.rs" | "main.rs"] | [.., "src", "bin", _] => true,
        [.., "build.rs"] | [.., "benches" | "tests", _] | [.., "tests", _, "main.rs"] => !in_source,
        _ => false,
    }
}

/// Returns the files that the `mod` declarations of a file refer to.
fn modules(path: &str, text: &str) -> Vec<String> {
    let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
    let stem = name.trim_end_matches(".rs");
    let children = if is_crate_root(path) { dir.to_owned() } else { format!("{dir}/{stem}") };
    let mut explicit = None;
    let mut found = Vec::new();
    for line in text.lines().map(str::trim) {
        if let Some(path) = line.strip_prefix("#[path = \"") {
            explicit = path.strip_suffix("\"]");
            continue;
        }
        let declaration = ["pub mod ", "pub(crate) mod ", "pub(super) mod ", "mod "]
            .iter()
            .find_map(|start| line.strip_prefix(start))
            .and_then(|rest| rest.strip_suffix(';'));
        if let Some(module) = declaration {
            found.push(match explicit.take() {
                Some(path) => format!("{dir}/{path}"),
                None => format!("{children}/{module}.rs"),
            });
        } else if !line.starts_with("#[") && !line.starts_with("//") {
            explicit = None;
        }
    }
    found
}

/// Returns the lines that contain a machine-specific path.
fn machine_paths(files: &[RepoFile]) -> Vec<String> {
    let mut problems = Vec::new();
    for file in files.iter().filter(|file| file.path != "Cargo.lock") {
        for (number, line) in file.text().lines().enumerate() {
            if MACHINE_DIRS.iter().any(|dir| mentions_dir(line, dir)) {
                problems.push(format!("{}:{} has a machine-specific path", file.path, number + 1));
            }
        }
    }
    problems
}

/// Returns whether a path in the line starts with this top-level directory.
fn mentions_dir(line: &str, dir: &str) -> bool {
    let path = format!("/{dir}/");
    line.match_indices(&path).any(|(index, _)| {
        // Ignore matches that continue a longer path, a URL or a variable.
        let before = line[..index].chars().next_back();
        before.is_none_or(|before| !before.is_alphanumeric() && !"/.-_})*".contains(before))
    })
}

#[test]
fn files_are_short() {
    assert_no_problems(&oversized_files(&checkout()));
}

#[test]
fn long_file_is_detected() {
    let long = |lines: usize| vec![RepoFile::new("a/b.rs", &"x\n".repeat(lines))];
    assert_eq!(oversized_files(&long(1_000)), Vec::<String>::new());
    assert_eq!(oversized_files(&long(1_001)), ["a/b.rs has 1001 lines, at most 1000"]);
}

#[test]
fn names_are_meaningful() {
    assert_no_problems(&vague_names(&checkout()));
}

#[test]
fn meaningless_name_is_detected() {
    let names = ["a/utils.rs", "common/src/lib.rs", "a/src/helper/x.rs", "misc.md"];
    for name in names {
        assert_eq!(vague_names(&[RepoFile::new(name, "")]).len(), 1, "{name}");
    }
    let names = ["a/utility.rs", "a/commonly.rs", "a/miscible/x.rs"];
    for name in names {
        assert_eq!(vague_names(&[RepoFile::new(name, "")]), Vec::<String>::new(), "{name}");
    }
}

#[test]
fn every_source_file_is_compiled() {
    assert_no_problems(&orphaned_sources(&checkout()));
}

#[test]
fn uncompiled_source_file_is_detected() {
    let files = [
        RepoFile::new(
            "a/src/lib.rs",
            "pub mod b;\n#[cfg(test)]\n#[path = \"odd/place.rs\"]\nmod tests;",
        ),
        RepoFile::new("a/src/b.rs", "mod c;\n// mod d;"),
        RepoFile::new("a/src/b/c.rs", ""),
        RepoFile::new("a/src/b/d.rs", ""),
        RepoFile::new("a/src/odd/place.rs", ""),
        RepoFile::new("a/src/tests.rs", ""),
        RepoFile::new("a/tests/it/main.rs", "mod append;"),
        RepoFile::new("a/tests/it/append.rs", ""),
        RepoFile::new("a/tests/it/read.rs", ""),
        RepoFile::new("a/build.rs", ""),
        RepoFile::new("a/src/b/tests/append.rs", ""),
    ];
    let expected =
        ["a/src/b/d.rs", "a/src/b/tests/append.rs", "a/src/tests.rs", "a/tests/it/read.rs"]
            .map(|path| format!("{path} is not included by any mod"));
    assert_eq!(orphaned_sources(&files), expected);
}

#[test]
fn no_file_has_a_machine_specific_path() {
    assert_no_problems(&machine_paths(&checkout()));
}

#[test]
fn machine_specific_path_is_detected() {
    for dir in MACHINE_DIRS {
        for line in [format!("cd /{dir}/x"), format!("/{dir}/x"), format!("\"/{dir}/x\"")] {
            let found = machine_paths(&[RepoFile::new("a.sh", &format!("\n{line}\n"))]);
            assert_eq!(found, ["a.sh:2 has a machine-specific path"], "{line}");
        }
        for line in [format!("https://example.org/{dir}/x"), format!("$HOME/{dir}/x")] {
            assert_eq!(
                machine_paths(&[RepoFile::new("a.sh", &line)]),
                Vec::<String>::new(),
                "{line}"
            );
        }
    }
}

const TEMPLATES_DIR: &str = "helm/pyramid/templates/";
const LABELS_INCLUDE: &str = "include \"pyramid.labels\"";

fn templates(files: &[RepoFile]) -> impl Iterator<Item = &RepoFile> {
    files.iter().filter(|file| file.path.starts_with(TEMPLATES_DIR))
}

/// Returns the roles that can create tokens for any service account. An API server token carries
/// all permissions of its account.
fn unrestricted_token_roles(files: &[RepoFile]) -> Vec<String> {
    let rules = templates(files).flat_map(|file| {
        let rules = file.text().split("\n  - apiGroups:");
        rules.map(move |rule| (&file.path, rule))
    });
    let is_open = |rule: &str| {
        rule.contains("\"serviceaccounts/token\"") && !rule.contains("resourceNames: [\"default\"]")
    };
    let open = rules.filter(|(_, rule)| is_open(rule));
    open.map(|(path, _)| format!("{path}: a role allows tokens for all service accounts")).collect()
}

/// Returns labels that are written next to the common ones. A chart value could repeat the key, and
/// YAML forbids duplicate keys.
fn conflicting_labels(files: &[RepoFile]) -> Vec<String> {
    let indentation = |line: &str| line.len() - line.trim_start().len();
    let lines = templates(files).flat_map(|file| {
        let text = file.text();
        text.lines().zip(text.lines().skip(1)).map(move |lines| (&file.path, lines))
    });
    let beside = lines.filter(|(_, (line, next))| {
        line.contains(LABELS_INCLUDE) && indentation(line) == indentation(next)
    });
    beside
        .map(|(path, (_, next))| format!("{path}: pass {} to pyramid.labelsWith", next.trim()))
        .collect()
}

#[test]
fn roles_allow_tokens_for_one_service_account() {
    assert_no_problems(&unrestricted_token_roles(&checkout()));
    let role = |names: &str| {
        let text = format!(
            "rules:\n  - apiGroups: [\"\"]\n    resources: [\"serviceaccounts/token\"]{names}\n"
        );
        [RepoFile::new("helm/pyramid/templates/roles.yaml", &text)]
    };
    assert_eq!(unrestricted_token_roles(&role("")).len(), 1);
    assert!(unrestricted_token_roles(&role("\n    resourceNames: [\"default\"]")).is_empty());
    // The rule must cover the role that the documentation names.
    let files = checkout();
    let use_role = templates(&files).find(|file| file.text().contains("name: pyramid-use\n"));
    assert!(use_role.is_some_and(|file| file.text().contains("\"serviceaccounts/token\"")));
}

#[test]
fn no_label_is_written_twice() {
    assert_no_problems(&conflicting_labels(&checkout()));
    let text = "  labels:\n    {{- include \"pyramid.labels\" . }}\n    team: shop\nspec:\n";
    let files = [RepoFile::new("helm/pyramid/templates/a.yaml", text)];
    let expected = "helm/pyramid/templates/a.yaml: pass team: shop to pyramid.labelsWith";
    assert_eq!(conflicting_labels(&files), [expected]);
}
