//! `make demo`, `make demo-ha` and `make check` also run on macOS, with its bash 3.2, GNU make 3.81
//! and BSD tools. These rules find the common mistakes on Linux, before the workflow's macOS job.

use std::collections::BTreeSet;

use crate::{RepoFile, assert_no_problems, checkout};

/// The starts of the paths of the scripts that these targets run, and of the acceptance test.
const SCRIPTS: [&str; 3] = [
    "docs/examples/orders/demo",
    "e2e/tools/run-if-changed.sh",
    "docs/start/acceptance.sh",
];

const NEWER_BASH: &[&str] = &[
    "mapfile",
    "readarray",
    "coproc",
    "EPOCH",
    "BASHPID",
    "declare -A",
    "local -A",
    "local -n",
    "wait -n",
    "[[ -v",
    "[-1]",
    ",,}",
    "^^}",
    "@Q}",
    "|&",
    "&>>",
];
const LINUX_TOOLS: &[&str] = &[
    "/proc/",
    "127.0.0.2",
    "sed -i",
    "grep -P",
    "date -d",
    "%N",
    "head -n -",
    "-printf",
    "nproc",
    "timeout ",
    "setsid",
    "flock",
    "sha256sum",
];
const NEWER_MAKE: &[&str] = &[
    ".ONESHELL",
    ".SHELLFLAGS",
    "::=",
    "&:",
    "$(file ",
    "undefine ",
];

/// The Rust files that `make check` compiles may name `/proc` only if their paths start like this.
const PROC_USERS: &[&str] = &[
    // These have an alternative for other systems, or do not open the path.
    "dataplane/runtime/src/cgroup.rs",
    "dataplane/storage/src/fetcher.rs",
    "dataplane/wal/src/disk.rs",
    "dataplane/writer/src/memory.rs",
    "e2e/tests/repo/portability.rs",
    // The tests that reach it are compiled only on Linux, or `make check` skips them.
    "dataplane/writer/tests/it/hostile.rs",
    "e2e/src/cluster",
    "e2e/src/many_cores.rs",
    "e2e/src/process.rs",
    "e2e/src/volume.rs",
];

/// Returns what this file must not contain outside of comments.
fn forbidden_texts(file: &RepoFile) -> Vec<&'static str> {
    let is_among = |starts: &[&str]| starts.iter().any(|start| file.path.starts_with(start));
    let is_checked = ["/src/", "/tests/it/", "/tests/repo/"]
        .iter()
        .any(|it| file.path.contains(it));
    if is_among(&SCRIPTS) {
        [NEWER_BASH, LINUX_TOOLS].concat()
    } else if file.path == "Makefile" || file.has_extension(&["mk"]) {
        NEWER_MAKE.to_vec()
    } else if file.has_extension(&["rs"]) && is_checked && !is_among(PROC_USERS) {
        vec!["/proc/"]
    } else {
        Vec::new()
    }
}

fn unportable_lines(file: &RepoFile) -> Vec<String> {
    let forbidden = forbidden_texts(file);
    let is_comment = |line: &str| {
        ["#", "//"]
            .iter()
            .any(|it| line.trim_start().starts_with(it))
    };
    let code = file
        .text()
        .lines()
        .zip(1..)
        .filter(|(line, _)| !is_comment(line));
    let problems = code.filter_map(|(line, number)| {
        let text = forbidden.iter().find(|text| line.contains(*text))?;
        Some(format!(
            "{}:{number} uses `{text}`, which macOS lacks",
            file.path
        ))
    });
    problems.collect()
}

#[test]
fn readme_commands_use_nothing_that_macos_lacks() {
    let files = checkout();
    assert_no_problems(&files.iter().flat_map(unportable_lines).collect::<Vec<_>>());
    for start in SCRIPTS.iter().chain(PROC_USERS) {
        assert!(
            files.iter().any(|file| file.path.starts_with(start)),
            "{start} does not exist"
        );
    }
    for (path, text) in [
        (SCRIPTS[1], "mapfile"),
        ("Makefile", ".ONESHELL"),
        ("sidecar/tests/it/a.rs", "/proc/"),
    ] {
        let problems = unportable_lines(&RepoFile::new(path, &format!("# {text}\n{text}")));
        assert_eq!(
            problems,
            [format!("{path}:2 uses `{text}`, which macOS lacks")]
        );
    }
}

#[test]
fn paths_differ_in_more_than_case() {
    let mut paths = BTreeSet::new();
    for file in checkout().iter() {
        assert!(
            paths.insert(file.path.to_lowercase()),
            "{} collides on macOS",
            file.path
        );
    }
}
