//! Rules for the content of source files and chart templates.

use crate::{RepoFile, assert_no_problems, checkout};

/// Top-level directories that are specific to one machine.
const MACHINE_DIRS: [&str; 3] = ["work", "root", "home"];

/// Returns the lines that contain a machine-specific path.
fn machine_paths(files: &[RepoFile]) -> Vec<String> {
    let mut problems = Vec::new();
    for file in files.iter().filter(|file| file.path != "Cargo.lock") {
        for (number, line) in file.text().lines().enumerate() {
            if MACHINE_DIRS.iter().any(|dir| mentions_dir(line, dir)) {
                problems.push(format!(
                    "{}:{} has a machine-specific path",
                    file.path,
                    number + 1
                ));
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
fn no_file_has_a_machine_specific_path() {
    assert_no_problems(&machine_paths(&checkout()));
}

/// Returns the Rust statements that build a tuple or an array only to take it apart.
fn packed_bindings(files: &[RepoFile]) -> Vec<String> {
    let mut problems = Vec::new();
    for file in files.iter().filter(|it| it.has_extension(&["rs", "md"])) {
        let mut rest = file.text();
        for (number, line) in (1..).zip(file.text().split_inclusive('\n')) {
            if after_packed_binding(rest).is_some_and(|after| after.starts_with(';')) {
                problems.push(format!(
                    "{}:{number} needs one statement per value",
                    file.path
                ));
            }
            rest = &rest[line.len()..];
        }
    }
    problems
}

/// Skips a leading `(…) = (…)`, which may have `let` and a type.
fn after_packed_binding(code: &str) -> Option<&str> {
    let pattern = code.trim_start_matches(' ').trim_start_matches("let ");
    let mut rest = after_brackets(pattern)?;
    if let Some(annotation) = rest.strip_prefix(": ") {
        rest = after_brackets(annotation)?;
    }
    after_brackets(rest.strip_prefix(" =")?.trim_start())
}

/// Skips a leading `(…)` or `[…]`.
fn after_brackets(code: &str) -> Option<&str> {
    let inner = code.strip_prefix(['(', '['])?;
    let mut depth = 1;
    let (_, rest) = inner.split_once(|character: char| {
        match character {
            '(' | '[' => depth += 1,
            ')' | ']' => depth -= 1,
            _ => {}
        }
        depth == 0
    })?;
    Some(rest)
}

#[test]
fn each_statement_binds_one_value() {
    assert_no_problems(&packed_bindings(&checkout()));
}

#[test]
fn only_packed_bindings_are_reported() {
    for (code, count) in [
        ("\n    let (a, mut b) = (x(1), y[2]);", 1),
        ("let (a, b): (u8, u8) =\n    (1, 2);", 1),
        ("(self.a, self.b) = (\n    1,\n    2,\n);", 1),
        ("let [a, b] = [x, y];", 1),
        ("let (sender, receiver) = channel();", 0),
        ("let [a, b] = [x, y].map(parse);", 0),
        ("let (Some(a), Some(b)) = (x, y) else { return };", 0),
        ("let pair: (u8, u8) = (1, 2);", 0),
    ] {
        let problems = packed_bindings(&[RepoFile::new("a.rs", code)]);
        assert_eq!(problems.len(), count, "{code}");
    }
}

const TEMPLATES_DIR: &str = "helm/pyramid/templates/";
const LABELS_INCLUDE: &str = "include \"pyramid.labels\"";

fn templates(files: &[RepoFile]) -> impl Iterator<Item = &RepoFile> {
    files
        .iter()
        .filter(|file| file.path.starts_with(TEMPLATES_DIR))
}

/// Returns the roles that can create tokens for any service account. An API server token carries
/// all permissions of its account.
fn unrestricted_token_roles(files: &[RepoFile]) -> Vec<String> {
    let rules = templates(files).flat_map(|file| {
        let rules = file.text().split("apiGroups");
        rules.map(move |rule| (&file.path, rule))
    });
    // The test's Pod only requests tokens for the account that it already has.
    let accounts = [
        "resourceNames: [\"default\"]",
        "\"resourceNames\" (list \"pyramid-self-test\")",
    ];
    let is_open = |rule: &str| {
        rule.contains("\"serviceaccounts/token\"") && !accounts.iter().any(|it| rule.contains(it))
    };
    let open = rules.filter(|(_, rule)| is_open(rule));
    open.map(|(path, _)| format!("{path}: a role allows tokens for all service accounts"))
        .collect()
}

/// Returns labels that are written next to the common ones. A chart value could repeat the key, and
/// YAML forbids duplicate keys.
fn conflicting_labels(files: &[RepoFile]) -> Vec<String> {
    let indentation = |line: &str| line.len() - line.trim_start().len();
    let lines = templates(files).flat_map(|file| {
        let text = file.text();
        text.lines()
            .zip(text.lines().skip(1))
            .map(move |lines| (&file.path, lines))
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
