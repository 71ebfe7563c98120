//! Completes the commands that this program offers, so that they work as copied: in a new shell, in
//! another directory, and only on the instance that this run uses.
//!
//! The code that selects a Writer, a cluster or a bucket [remembers](remember) its choice. An offered
//! command then gets those of the flags that it has.

use std::path::{self, Path};
use std::sync::LazyLock;

use clap::Command;
use parking_lot::Mutex;
use pyramid_telemetry::commands::{self, add_option};
use pyramid_telemetry::terminal::shell_quote;
use serde_json::Value;

use crate::demo_build::IS_DEMO_BUILD;

/// The commands that start or create an instance, and so do not reach the current one.
const CREATING: [&str; 3] = ["dev", "recover", "certificate"];

/// The flags of a command that chooses its namespaces itself.
const NAMESPACE_FLAGS: [&str; 3] = ["-n", "-A", "--all-namespaces"];

const ROLE_KINDS: [&str; 3] = ["role", "rolebinding", "clusterrolebinding"];

/// The fields of the JSON output that hold messages, or lists of them.
const MESSAGE_FIELDS: [&str; 8] = [
    "advice",
    "causes",
    "details",
    "message",
    "next_step",
    "notes",
    "problems",
    "warnings",
];

static OPTIONS: Mutex<Vec<(&str, String)>> = Mutex::new(Vec::new());

/// A program that was started by its path, or that `make demo` has built, is not on the `PATH` of a
/// new shell.
static PROGRAM: LazyLock<String> = LazyLock::new(|| {
    let name = std::env::args_os().next().unwrap_or_default();
    let has_path = Path::new(&name).components().count() > 1 || IS_DEMO_BUILD;
    let program = std::env::current_exe().ok().filter(|_| has_path);
    program.map_or("pyramid".to_owned(), |it| path_word(&it))
});

/// Makes this process complete the commands of `parser`.
pub(crate) fn install(parser: Command) {
    let parser = Mutex::new(parser);
    commands::set_completer(move |words| {
        complete(words, &mut parser.lock(), &PROGRAM, &OPTIONS.lock());
    });
}

/// Remembers the values of flags that select the instance. The first value of a flag counts.
pub(crate) fn remember(options: impl IntoIterator<Item = (&'static str, Option<String>)>) {
    let mut all = OPTIONS.lock();
    for (flag, value) in options {
        if all.iter().all(|(known, _)| *known != flag) {
            all.extend(value.map(|value| (flag, value)));
        }
    }
}

pub(crate) fn remember_data_dir(data_dir: &Path) {
    remember([("--data-dir", Some(absolute(data_dir)))]);
}

/// Returns the path as it is spelt in any directory.
pub(crate) fn absolute(path: &Path) -> String {
    let absolute = path::absolute(path);
    absolute.as_deref().unwrap_or(path).display().to_string()
}

/// Returns the path as a word of an offered command.
pub(crate) fn path_word(path: &Path) -> String {
    shell_quote(&absolute(path)).into_owned()
}

/// Completes the commands in the messages of a JSON value, and leaves names and records alone. `field`
/// is the name under which the value stands.
pub(crate) fn complete_json(value: &mut Value, field: &str) {
    match value {
        Value::String(text) if field == "command" => *text = commands::complete_command(text),
        Value::String(text) if MESSAGE_FIELDS.contains(&field) => *text = commands::complete(text),
        Value::Array(items) => items.iter_mut().for_each(|it| complete_json(it, field)),
        Value::Object(fields) => fields
            .iter_mut()
            .for_each(|(name, it)| complete_json(it, name)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

fn complete(words: &mut Vec<String>, parser: &mut Command, program: &str, all: &[(&str, String)]) {
    // An administrator grants a role, and has another kubeconfig than the user who lacks the role.
    if matches!(&words[..], [_, verb, kind, ..] if verb == "create" && ROLE_KINDS.contains(&&**kind))
    {
        return;
    }
    // `kubectl config` helps to choose a context, so the given one may be wrong.
    if matches!(&words[..], [_, verb, ..] if verb == "config") {
        return;
    }
    let has_namespace = words.iter().any(|it| NAMESPACE_FLAGS.contains(&&**it));
    let has = |wanted| all.iter().any(|(flag, _)| *flag == wanted);
    let name = words.first().cloned().unwrap_or_default();
    let subcommand = find_subcommand(parser, words);
    let takes = |flag| subcommand.as_ref().is_some_and(|it| it.takes(flag));
    let options = all.iter().filter(|(flag, _)| match *flag {
        "--namespace" => !has_namespace,
        // The parser refuses the two together.
        "--data-dir" => !has("--namespace"),
        // Only the certificate in the directory of `pyramid dev` may call its Admin service.
        "--tls" => has("--writer") || !has("--data-dir") || !takes("--admin"),
        _ => true,
    });
    for (flag, value) in options {
        let flag = match (name.as_str(), *flag) {
            ("kubectl" | "helm", "--kubeconfig" | "--namespace") | ("kubectl", "--context") => flag,
            ("helm", "--context") => "--kube-context",
            ("pyramid", _) if takes(flag) => flag,
            _ => continue,
        };
        add_option(words, flag, value);
    }
    if let (Some(_), Some(first)) = (subcommand, words.first_mut()) {
        program.clone_into(first);
    }
}

/// The flags with which a subcommand selects an existing instance.
struct Subcommand(Vec<String>);

impl Subcommand {
    fn takes(&self, flag: &str) -> bool {
        self.0
            .iter()
            .any(|it| Some(&**it) == flag.strip_prefix("--"))
    }
}

/// Returns `None` if the words only mention a command, as in "see `pyramid sub move`".
fn find_subcommand(parser: &mut Command, words: &[String]) -> Option<Subcommand> {
    let mut rest = words.strip_prefix(&["pyramid".to_owned()])?;
    let is_creating = CREATING.contains(&rest.first()?.as_str());
    let is_whole = parser.try_get_matches_from_mut(words).is_ok();
    parser.build();
    let mut command = &*parser;
    while let Some(below) = rest.first().and_then(|it| command.find_subcommand(it)) {
        command = below;
        rest = rest.get(1..)?;
    }
    let has_value = rest.iter().any(|it| !it.starts_with('-'));
    if !has_value && (is_creating || !is_whole) {
        return None;
    }
    let shown = command.get_arguments().filter(|it| !it.is_hide_set());
    let flags = shown.filter_map(|it| it.get_long().filter(|_| !is_creating));
    Some(Subcommand(flags.map(str::to_owned).collect()))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    fn completed(command: &str, options: &[(&'static str, &str)]) -> String {
        let options: Vec<_> = options.iter().map(|it| (it.0, it.1.to_owned())).collect();
        let parser = RefCell::new(crate::parser());
        let add = |words: &mut _| complete(words, &mut parser.borrow_mut(), "/bin/p", &options);
        commands::complete_with(&format!("`{command}`"), add).replace('`', "")
    }

    #[test]
    fn command_gets_the_flags_that_it_has() {
        let options = [("--data-dir", "/a b"), ("--kek-file", "/k")];
        for (command, expected) in [
            ("pyramid sub ls", "/bin/p sub ls --data-dir '/a b'"),
            (
                "pyramid sub retry -- -s",
                "/bin/p sub retry --data-dir '/a b' -- -s",
            ),
            (
                "pyramid verify --all",
                "/bin/p verify --all --data-dir '/a b' --kek-file /k",
            ),
            (
                "pyramid sql postgresql | psql",
                "/bin/p sql postgresql | psql",
            ),
            ("pyramid dev --replicas 3", "/bin/p dev --replicas 3"),
            ("kubectl get psub", "kubectl get psub"),
        ] {
            assert_eq!(completed(command, &options), expected);
        }
    }

    #[test]
    fn mention_of_a_command_stays_as_it_is() {
        for rest in ["dev", "recover", "sub", "sub move", "export --until"] {
            let mention = format!("pyramid {rest}");
            assert_eq!(completed(&mention, &[("--data-dir", "/a")]), mention);
        }
    }

    #[cfg(feature = "kubernetes")]
    #[test]
    fn every_program_gets_the_cluster() {
        let options = [
            ("--data-dir", "/a"),
            ("--context", "c"),
            ("--namespace", "n"),
        ];
        for (command, expected) in [
            ("pyramid sub ls", "/bin/p sub ls --context c --namespace n"),
            ("kubectl create role a", "kubectl create role a"),
            ("kubectl get pwr -A", "kubectl get pwr -A --context c"),
            (
                "helm upgrade --namespace s",
                "helm upgrade --namespace s --kube-context c",
            ),
        ] {
            assert_eq!(completed(command, &options), expected);
        }
    }
}
