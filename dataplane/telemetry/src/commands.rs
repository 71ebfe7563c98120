//! Logs commands and SQL statements that users copy and run.
//!
//! A text log puts a field in quotes, and escapes the quotes and backslashes in it, which breaks a
//! command. [`log_commands!`](crate::log_commands) therefore gives each command a line of its own. The
//! field `command` ends that line, without quotes. Control characters are escaped as in every line, so
//! a command must spell them in its own language.

use std::ops::Range;

/// Logs each of `commands`, numbered from 1, with the given level and further fields.
#[macro_export]
macro_rules! log_commands {
    ($level:expr, $commands:expr, $($fields:tt)+) => {
        for (number, command) in (1_u32..).zip($commands) {
            ::tracing::event!($level, $($fields)+, number, command = %command, "command to copy");
        }
    };
}

/// Returns where `text` has `pyramid` commands in backticks. The ranges include the backticks. The
/// text must not quote untrusted backticks outside of a command, or they could plant a command.
#[must_use]
pub fn find(text: &str) -> Vec<Range<usize>> {
    let mut found: Vec<Range<usize>> = Vec::new();
    for (start, _) in text.match_indices("`pyramid ") {
        if found.last().is_none_or(|it| it.end <= start)
            && let Some(len) = text.get(start + 1..).and_then(command_len)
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

/// Finds the first backtick that is not in an argument from [`shell_quote`](crate::terminal::shell_quote).
fn command_len(text: &str) -> Option<usize> {
    let mut is_quoted = false;
    let mut characters = text.char_indices();
    loop {
        match characters.next()? {
            (_, '\'') => is_quoted = !is_quoted,
            (_, '\\') if !is_quoted => _ = characters.next(),
            (at, '`') if !is_quoted => return Some(at),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::shell_quote;

    #[test]
    fn quoted_name_neither_ends_nor_starts_a_command() {
        let first = format!("pyramid sub retry {}", shell_quote(r"it's `pyramid x` \"));
        let text =
            format!("it's halted; run `{first}`, or `pyramid verify`, not `ls` or `pyramid a");
        let found: Vec<_> = in_backticks(&text).collect();
        assert_eq!(found, [first.as_str(), "pyramid verify"]);
    }
}
