//! Keeps the CLI of `make demo` from advising what it lacks: Kubernetes, Kafka and the cloud stores.
//!
//! The functions do not depend on the build, so that the ordinary one tests them.

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, Command};

pub(crate) const IS_DEMO_BUILD: bool = !cfg!(feature = "kubernetes");

/// Says which build has the missing parts.
pub(crate) const NOTICE: &str = "this build lacks Kubernetes, Kafka and the cloud stores, which \
    `cargo build -p pyramid` includes";

/// The end of an error that a cluster could resolve.
pub(crate) const CLUSTER_ADVICE: &str = if IS_DEMO_BUILD {
    NOTICE
} else {
    "pass --namespace or --context to use a cluster"
};

/// The starts of the words on a command line that need a missing part.
const MISSING: [&str; 13] = [
    "--all-namespaces",
    "--context",
    "--kafka",
    "--kubeconfig",
    "--namespace",
    "--service-account",
    "--store-",
    "-A",
    "-n",
    "az://",
    "gs://",
    "install-check",
    "s3://",
];

/// The flags with which `pyramid dev` runs manifests. Other commands give them other meanings.
const MISSING_IN_DEV: [&str; 3] = ["--file", "--target", "-f"];

/// The phrases that name a missing part in the help of a remaining flag.
const MISSING_PHRASES: [&str; 3] = [
    "`s3://BUCKET`, `gs://BUCKET`, `az://ACCOUNT/CONTAINER` or ",
    ", --kafka",
    ", except --store-ca, which applies to both",
];

fn is_missing(command: &str, word: &str) -> bool {
    let starts_word = |start: &&str| word.starts_with(start);
    MISSING.iter().any(starts_word) || (command == "dev" && MISSING_IN_DEV.iter().any(starts_word))
}

/// Removes the missing parts from the help of all commands, and adds the [`NOTICE`] to the first.
pub(crate) fn trim_help(root: Command) -> Command {
    let root = trim_command(root);
    let end = root.get_after_help().cloned().unwrap_or_default();
    root.after_help(format!("{end}\n\nNote: {NOTICE}."))
}

fn trim_command(command: Command) -> Command {
    let name = command.get_name().to_owned();
    let end = command.get_after_help().map(ToString::to_string);
    let command = command
        .mut_args(|flag| trim_flag(&name, flag))
        .mut_subcommands(trim_command);
    match end {
        Some(end) => command.after_help(trim_text(&name, &end)),
        None => command,
    }
}

fn trim_flag(command: &str, mut flag: Arg) -> Arg {
    let long = format!("--{}", flag.get_long().unwrap_or_default());
    let is_hidden = flag.is_hide_set() || is_missing(command, &long);
    if let Some(help) = flag.get_help().map(trim_phrases) {
        flag = flag.help(help);
    }
    if let Some(help) = flag.get_long_help().map(trim_phrases) {
        flag = flag.long_help(help);
    }
    flag.hide(is_hidden)
}

fn trim_phrases(help: &StyledStr) -> String {
    let phrases = MISSING_PHRASES.into_iter();
    phrases.fold(help.to_string(), |text, it| text.replace(it, ""))
}

/// Removes the examples and the paragraphs that name a missing part.
fn trim_text(command: &str, text: &str) -> String {
    let mut items: Vec<String> = Vec::new();
    for line in text.split_inclusive('\n') {
        let is_example = line.starts_with("  ") && !line.starts_with("   ");
        match items.last_mut() {
            Some(item) if !is_example && line != "\n" => item.push_str(line),
            Some(_) | None => items.push(line.to_owned()),
        }
    }
    items.retain(|item| !item.split_whitespace().any(|it| is_missing(command, it)));
    items.concat().trim_end().to_owned()
}

/// Adds the [`NOTICE`] to an error about a missing flag or command.
pub(crate) fn explain_error(mut error: clap::Error) -> clap::Error {
    let is_about_missing = [ContextKind::InvalidArg, ContextKind::InvalidSubcommand]
        .into_iter()
        .any(
            |it| matches!(error.get(it), Some(ContextValue::String(word)) if is_missing("", word)),
        );
    if is_about_missing {
        let tips = ContextValue::StyledStrs(vec![NOTICE.into()]);
        error.insert(ContextKind::Suggested, tips);
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn examples_and_paragraphs_are_removed_whole() {
        let text = "Examples:\n  pyramid dev -f a  # One\n    # two\n  pyramid dev\n\nWith\n-f, it \
                    runs.\n\nIt stops.";
        assert_eq!(
            trim_text("dev", text),
            "Examples:\n  pyramid dev\n\nIt stops."
        );
        assert_eq!(trim_text("tail", text), text);
    }

    #[test]
    fn help_offers_no_missing_flag() {
        let mut root = trim_help(crate::parser());
        assert!(root.render_long_help().to_string().contains("Note: this"));
        let dev = root.find_subcommand_mut("dev").unwrap();
        let help = dev.render_long_help().to_string();
        assert!(help.contains("pyramid dev --replicas 3"), "{help}");
        for usage in ["--kafka [", "--file <", "--store-region <", "dev -f"] {
            assert!(!help.contains(usage), "{usage}: {help}");
        }
    }

    #[test]
    fn no_visible_flag_describes_a_missing_part() {
        let root = trim_help(crate::parser());
        let mut commands = vec![&root];
        while let Some(command) = commands.pop() {
            let children = command.get_subcommands();
            commands.extend(children.filter(|it| !is_missing("", it.get_name())));
            for flag in command.get_arguments().filter(|it| !it.is_hide_set()) {
                for help in flag.get_help().into_iter().chain(flag.get_long_help()) {
                    let help = help.to_string();
                    let mut words = help.split([' ', '`']);
                    assert!(!words.any(|it| is_missing("", it)), "{help}");
                }
            }
        }
    }

    #[test]
    fn only_an_error_about_a_missing_part_names_the_build() {
        for (word, has_notice) in [("-n", true), ("install-check", true), ("--typo", false)] {
            let root = Command::new("pyramid").subcommand(Command::new("dev"));
            let error = root.try_get_matches_from(["pyramid", word]).unwrap_err();
            let text = explain_error(error).to_string();
            assert_eq!(text.contains(NOTICE), has_notice, "{text}");
        }
    }
}
