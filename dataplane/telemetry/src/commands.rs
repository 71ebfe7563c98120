//! Commands and SQL statements that users copy and run.
//!
//! A message marks each command with backticks. Its author rarely knows how the reader reaches this
//! instance, so the program that shows the message [completes](complete) its commands.
//!
//! A text log puts a field in quotes, and escapes the quotes and backslashes in it, which breaks a
//! command. [`log_commands!`](crate::log_commands) therefore gives each command a line of its own. The
//! field `command` ends that line, without quotes. Control characters are escaped as in every line, so
//! a command must spell them in its own language.

use std::fmt;
use std::ops::Range;
use std::sync::OnceLock;

use crate::terminal::{escape, shell_quote};

/// The programs whose commands reach an instance.
const PROGRAMS: [&str; 3] = ["pyramid", "kubectl", "helm"];

/// The words after which a shell starts another program.
const OPERATORS: [&str; 2] = ["|", "&&"];

/// Changes the words of one command, which are quoted for a shell and start with the program.
type Completer = dyn Fn(&mut Vec<String>) + Send + Sync;

static COMPLETER: OnceLock<Box<Completer>> = OnceLock::new();

/// Logs each of `commands`, numbered from 1, with the given level and further fields.
#[macro_export]
macro_rules! log_commands {
    ($level:expr, $commands:expr, $($fields:tt)+) => {
        for (number, command) in (1_u32..).zip($commands) {
            let command = $crate::commands::complete_command(&command);
            ::tracing::event!($level, $($fields)+, number, command = %command, "command to copy");
        }
    };
}

/// A `pyramid` command with names in it. It is displayed in backticks.
#[derive(Clone, Debug)]
#[must_use]
pub struct Command {
    subcommand: String,
    operands: Vec<String>,
    flags: Vec<String>,
}

impl Command {
    /// Starts a command such as `sub retry`, with its first operand.
    pub fn new(subcommand: &str, operand: &str) -> Self {
        Self {
            subcommand: subcommand.to_owned(),
            operands: vec![quote(operand)],
            flags: Vec::new(),
        }
    }

    /// Adds an operand.
    pub fn operand(mut self, operand: &str) -> Self {
        self.operands.push(quote(operand));
        self
    }

    /// Adds a flag without a value, such as `--park`.
    pub fn flag(mut self, flag: &str) -> Self {
        self.flags.push(flag.to_owned());
        self
    }

    /// Adds a flag with a value.
    pub fn option(mut self, flag: &str, value: impl fmt::Display) -> Self {
        self.flags.extend(option(flag, &value.to_string()));
        self
    }

    /// Returns the command without backticks.
    #[must_use]
    pub fn line(&self) -> String {
        let words = if self.operands.iter().any(|it| looks_like_flag(it)) {
            [&self.flags[..], &["--".to_owned()], &self.operands].concat()
        } else {
            [&self.operands[..], &self.flags].concat()
        };
        format!("pyramid {} {}", self.subcommand, words.join(" "))
    }
}

impl fmt::Display for Command {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "`{}`", self.line())
    }
}

fn quote(text: &str) -> String {
    shell_quote(&escape(text.as_bytes())).into_owned()
}

fn looks_like_flag(word: &str) -> bool {
    word.trim_start_matches('\'').starts_with('-')
}

/// Returns the words of a flag and its value.
#[must_use]
pub fn option(flag: &str, value: &str) -> Vec<String> {
    match quote(value) {
        value if looks_like_flag(&value) => vec![format!("{flag}={value}")],
        value => vec![flag.to_owned(), value],
    }
}

/// Adds a flag and its value to the words of a command, unless the command has that flag.
pub fn add_option(words: &mut Vec<String>, flag: &str, value: &str) {
    let end = words.iter().position(|it| it == "--");
    let end = end.unwrap_or(words.len());
    let is_flag = |word: &String| word.split('=').next() == Some(flag);
    if !words.iter().take(end).any(is_flag) {
        words.splice(end..end, option(flag, value));
    }
}

/// The [`Completer`] of the servers on Kubernetes, where an operand is `NAMESPACE/NAME`. Without a
/// flag for a cluster, the CLI would prefer a `pyramid dev` in the reader's directory.
pub fn add_namespace(words: &mut Vec<String>) {
    let rest = words.get(2..).filter(|_| reaches_writer(words));
    let namespace = rest.and_then(|it| it.iter().find_map(|it| Some(it.split_once('/')?.0)));
    if let Some(namespace) = namespace.map(str::to_owned) {
        add_option(words, "--namespace", &namespace);
    }
}

/// Makes a command of a server outside Kubernetes select the Writer at `addresses`. The CLI then asks
/// for the user's certificate, instead of using the `pyramid dev` in the reader's directory.
pub fn add_writer(words: &mut Vec<String>, addresses: &str) {
    if reaches_writer(words) {
        add_option(words, "--writer", addresses);
    }
}

/// Returns whether a server's command is about a stream, its outbox or a subscription, and is not only
/// mentioned.
fn reaches_writer(words: &[String]) -> bool {
    matches!(words, [program, group, _, _, ..] if program == "pyramid" && ["outbox", "stream", "sub"].contains(&group.as_str()))
}

/// Sets the [`Completer`] of this process. Only the first call has an effect.
pub fn set_completer(completer: impl Fn(&mut Vec<String>) + Send + Sync + 'static) {
    COMPLETER.get_or_init(|| Box::new(completer));
}

/// Completes the commands of a message, so that they reach this instance from any shell.
#[must_use]
pub fn complete(text: &str) -> String {
    complete_with(text, completer())
}

/// Completes a command without backticks.
#[must_use]
pub fn complete_command(command: &str) -> String {
    edit(command, completer())
}

fn completer() -> &'static Completer {
    COMPLETER.get().map_or(&|_| {}, Box::as_ref)
}

/// Works like [`complete`], with another completer than that of the process.
#[must_use]
pub fn complete_with(text: &str, completer: impl Fn(&mut Vec<String>)) -> String {
    let mut completed = text.to_owned();
    for range in find(text).into_iter().rev() {
        let inside = range.start + 1..range.end - 1;
        let command = text.get(inside.clone()).unwrap_or_default();
        completed.replace_range(inside, &edit(command, &completer));
    }
    completed
}

fn edit(command: &str, completer: impl Fn(&mut Vec<String>)) -> String {
    let mut edited = Vec::new();
    for part in words(command).split_inclusive(|it| OPERATORS.contains(it)) {
        let operator = part.last().filter(|it| OPERATORS.contains(it));
        let own = part.iter().filter(|it| !OPERATORS.contains(it));
        let mut own: Vec<_> = own.map(ToString::to_string).collect();
        if part.first().is_some_and(|it| PROGRAMS.contains(it)) {
            completer(&mut own);
        }
        edited.extend(own.into_iter().chain(operator.map(ToString::to_string)));
    }
    edited.join(" ")
}

/// Returns where `text` has commands in backticks. The ranges include the backticks. The text must
/// not quote untrusted backticks outside of a command, or they could plant a command.
#[must_use]
pub fn find(text: &str) -> Vec<Range<usize>> {
    let mut found: Vec<Range<usize>> = Vec::new();
    for (start, _) in text.match_indices('`') {
        let rest = text.get(start + 1..).unwrap_or_default();
        let has_program = |it: &&str| rest.strip_prefix(it).is_some_and(|it| it.starts_with(' '));
        if found.last().is_none_or(|it| it.end <= start)
            && PROGRAMS.iter().any(has_program)
            && let Some(len) = find_unquoted(rest, '`')
        {
            found.push(start..start + len + 2);
        }
    }
    found
}

/// Returns the commands that [`find`] finds, without their backticks.
pub fn in_backticks(text: &str) -> impl Iterator<Item = &str> {
    let ranges = find(text).into_iter();
    ranges.filter_map(|it| text.get(it.start + 1..it.end - 1))
}

/// Splits a command into words, which keep their quotes.
#[must_use]
pub fn words(mut command: &str) -> Vec<&str> {
    let mut words = Vec::new();
    while let Some(end) = find_unquoted(command, ' ') {
        words.extend(command.get(..end));
        command = command.get(end + 1..).unwrap_or_default();
    }
    words.push(command);
    words
}

/// Finds the first `wanted` that is not in an argument from [`shell_quote`].
fn find_unquoted(text: &str, wanted: char) -> Option<usize> {
    let mut is_quoted = false;
    let mut characters = text.char_indices();
    loop {
        match characters.next()? {
            (_, '\'') => is_quoted = !is_quoted,
            (_, '\\') if !is_quoted => _ = characters.next(),
            (at, character) if character == wanted && !is_quoted => return Some(at),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_name_neither_ends_nor_starts_a_command() {
        let first = format!("pyramid sub retry {}", shell_quote(r"it's `pyramid x` \"));
        let text =
            format!("it's halted; run `{first}`, or `pyramid verify`, not `ls` or `pyramid a");
        let found: Vec<_> = in_backticks(&text).collect();
        assert_eq!(found, [first.as_str(), "pyramid verify"]);
    }

    #[test]
    fn name_is_never_taken_for_a_flag() {
        let skip = |name, stream| Command::new("sub skip", name).option("--stream", stream);
        assert_eq!(
            [skip("a b", "c"), skip("-a", "-c d")].map(|it| it.flag("--park").to_string()),
            [
                "`pyramid sub skip 'a b' --stream c --park`",
                "`pyramid sub skip --stream='-c d' --park -- -a`"
            ]
        );
    }

    #[test]
    fn each_command_gets_an_option_once_and_before_its_operands() {
        let add = |words: &mut Vec<String>| add_option(words, "--x", "1 2");
        for (text, expected) in [
            ("`pyramid a`, `ls`", "`pyramid a --x '1 2'`, `ls`"),
            ("`pyramid a -- --x`", "`pyramid a --x '1 2' -- --x`"),
            ("`pyramid a --x=3`", "`pyramid a --x=3`"),
            ("`pyramid ' | ' | b`", "`pyramid ' | ' --x '1 2' | b`"),
            ("`helm && kubectl`", "`helm --x '1 2' && kubectl --x '1 2'`"),
        ] {
            assert_eq!(complete_with(text, add), expected);
            assert_eq!(complete_with(expected, add), expected);
        }
    }

    #[test]
    fn server_on_kubernetes_adds_the_namespace_of_the_name() {
        assert_eq!(
            complete_with(
                "`pyramid sub skip shop/a --stream b/c` or `pyramid sub move`",
                add_namespace
            ),
            "`pyramid sub skip shop/a --stream b/c --namespace shop` or `pyramid sub move`"
        );
        assert_eq!(
            complete_with("`pyramid outbox review shop/a`", add_namespace),
            "`pyramid outbox review shop/a --namespace shop`"
        );
    }
}
