//! [`Problem`]: something that needs attention, and what to do about it.
//!
//! The commands print problems, and the console only displays them, so both give the same advice.

use pyramid_telemetry::commands::{self, complete_command};
use serde::Serialize;

use crate::output::shell_quote;

/// The words that stand for a value which only the user knows.
const PLACEHOLDERS: [&str; 3] = ["OFFSET", "TIME", "VALUE"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    /// Records do not flow, or are being lost.
    Error,
    Warning,
}

/// The fields are what the console gets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Problem {
    pub(crate) severity: Severity,
    /// A sentence about a Writer, or one that follows the name of a stream or a subscription.
    pub(crate) title: String,
    /// Texts that the command prints in another place, such as the message of a row.
    pub(crate) causes: Vec<String>,
    /// What to do, unless the causes say that.
    pub(crate) advice: String,
    /// The words of each command that the texts name, quoted for a shell.
    pub(crate) commands: Vec<Vec<String>>,
    /// The stream and the position of the record at which the application fails.
    pub(crate) record: Option<(String, String)>,
}

impl Problem {
    pub(crate) fn new(
        severity: Severity,
        title: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        Self {
            severity,
            title: title.into(),
            causes: Vec::new(),
            advice: advice.into(),
            commands: Vec::new(),
            record: None,
        }
    }

    pub(crate) fn with_causes<'a>(mut self, causes: impl IntoIterator<Item = &'a String>) -> Self {
        let causes = causes.into_iter().filter(|it| !it.is_empty());
        self.causes.extend(causes.cloned());
        self
    }

    /// Offers those commands of the texts that have `name` as an argument, and run as they are. The
    /// texts must not quote a record with its backticks, or the record could plant a command.
    pub(crate) fn with_commands_about(mut self, name: &str) -> Self {
        let name = shell_quote(name);
        let texts = self.causes.iter().chain([&self.advice]);
        let is_offered = |command: &&str| {
            let words = commands::words(command);
            words.first() == Some(&"pyramid")
                && words.contains(&&*name)
                && words.iter().all(|it| *it == name || is_argument(it))
        };
        let offered = texts
            .flat_map(|it| commands::in_backticks(it))
            .filter(is_offered);
        let to_words = |it: String| {
            commands::words(&it)
                .into_iter()
                .map(str::to_owned)
                .collect()
        };
        self.commands = offered.map(complete_command).map(to_words).collect();
        self
    }
}

/// Returns whether a word is no placeholder, and is quoted as [`shell_quote`] does it, so that a
/// shell only passes it on.
fn is_argument(word: &str) -> bool {
    let mut is_quoted = false;
    let mut characters = word.chars();
    while let Some(character) = characters.next() {
        let is_plain = match character {
            // fish reads a backslash in single quotes as an escape.
            '\\' => !is_quoted && characters.next().is_some_and(|it| "'\\".contains(it)),
            '\'' => {
                is_quoted = !is_quoted;
                true
            }
            _ if is_quoted => !character.is_control(),
            _ => character.is_alphanumeric() || "_-./:@%+=,".contains(character),
        };
        if !is_plain {
            return false;
        }
    }
    !word.split(':').any(|it| PLACEHOLDERS.contains(&it))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offered(name: &str, advice: &str) -> Vec<String> {
        let problem = Problem::new(Severity::Error, "", advice).with_commands_about(name);
        problem.commands.iter().map(|it| it.join(" ")).collect()
    }

    #[test]
    fn commands_about_the_name_are_offered() {
        let advice =
            "run `pyramid sub retry a`, `pyramid sub rm b`, or `pyramid sub skip a --park`";
        assert_eq!(
            offered("a", advice),
            ["pyramid sub retry a", "pyramid sub skip a --park"]
        );
        for name in ["it's `x`", "a\\b", "$(x) y"] {
            let command = format!("pyramid sub retry {}", shell_quote(name));
            assert_eq!(offered(name, &format!("run `{command}`")), [command]);
        }
    }

    #[test]
    fn command_with_shell_syntax_is_not_offered() {
        for rest in [
            "; rm x`",
            "$(x)`",
            "| x`",
            "'\\' ; x'`",
            "\\; x`",
            "\nx`",
            "'open`",
            "--to 1:2:OFFSET`",
            "",
        ] {
            let advice = format!("`pyramid sub retry a {rest}");
            assert_eq!(offered("a", &advice), [""; 0], "{advice}");
        }
    }
}
