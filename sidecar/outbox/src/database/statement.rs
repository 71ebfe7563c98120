//! SQL statements that the pusher logs for users to copy. Each fits on one line, has no character that
//! a log escapes, and ends with a semicolon.

use std::ops::Range;

use pyramid_telemetry::terminal::escape;

/// The first words of the statements that the errors of Pyramid's SQL advise.
const KEYWORDS: [&str; 9] = [
    "ALTER ", "DELETE ", "DROP ", "GRANT ", "INSERT ", "REVOKE ", "SELECT ", "SET ", "UPDATE ",
];

fn is_printable(text: &str) -> bool {
    escape(text.as_bytes()) == text
}

/// Quotes a text, whatever the value of `standard_conforming_strings` is.
pub(super) fn literal(text: &str) -> String {
    let text = text.replace('\'', "''");
    if is_printable(&text) && !text.contains('\\') {
        return format!("'{text}'");
    }
    // An escape string understands the escapes of a log.
    format!("E'{}'", escape(text.replace('\\', r"\\").as_bytes()))
}

/// Respells a name that PostgreSQL has quoted, if the name has unprintable characters.
pub(super) fn identifier(quoted: &str) -> String {
    if is_printable(quoted) {
        return quoted.to_owned();
    }
    let spell = |character: char| match character.to_string() {
        text if character != '\\' && is_printable(&text) => text,
        _ => format!("\\{:04x}", u32::from(character)),
    };
    format!("U&{}", quoted.chars().map(spell).collect::<String>())
}

/// Returns the statements in an error of Pyramid's SQL, each with its place in the message. A
/// statement follows the word "run", and ends at a semicolon or with the message.
pub(super) fn find(message: &str) -> Vec<(Range<usize>, String)> {
    let mut found = Vec::new();
    let mut start = 0;
    while let Some(rest) = message.get(start..).filter(|it| !it.is_empty()) {
        let is_advised = message.get(..start).is_some_and(|it| it.ends_with("run "));
        if is_advised && KEYWORDS.iter().any(|it| rest.starts_with(it)) {
            let (len, statement) = take_statement(rest);
            found.push((start..start + len, statement));
            start += len;
        } else {
            // An apostrophe outside of a statement is not a quote.
            start += first_token(rest, &['"']).len();
        }
    }
    found
}

/// Returns the length of the statement at the start of `text`, and the statement for copying.
fn take_statement(text: &str) -> (usize, String) {
    let mut len = 0;
    let mut statement = String::new();
    loop {
        let token = first_token(text.get(len..).unwrap_or_default(), &['"', '\'']);
        match token {
            "" | ";" => return (len, statement + ";"),
            _ if token.starts_with('"') => statement += &identifier(token),
            _ => statement += token,
        }
        len += token.len();
    }
}

/// Returns the first character, or the whole quoted part if that character is one of `quotes`.
fn first_token<'a>(text: &'a str, quotes: &[char]) -> &'a str {
    let Some(first) = text.chars().next() else {
        return "";
    };
    let mut rest = text;
    while quotes.contains(&first)
        && let Some((_, after)) = rest.strip_prefix(first).and_then(|it| it.split_once(first))
    {
        rest = after;
    }
    let len = (text.len() - rest.len()).max(first.len_utf8());
    text.split_at(len).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_spelled_without_unprintable_characters() {
        assert_eq!(literal("it's \"é\""), "'it''s \"é\"'");
        assert_eq!(literal("a\\'\u{202e}"), r"E'a\\''\u202e'");
        assert_eq!(identifier(r#""a\""b""#), r#""a\""b""#);
        assert_eq!(identifier("\"a\\\n\""), r#"U&"a\005c\000a""#);
    }

    #[test]
    fn statements_end_only_outside_of_quotes() {
        let message = "the schema \"run DROP a\" isn't right; run it again, or run SELECT \
                       \"a;\"\"\n\".f('b;'); otherwise run DELETE FROM é";
        let found = find(message);
        let found: Vec<_> = (found.iter())
            .map(|(place, statement)| (&message[place.clone()], statement.as_str()))
            .collect();
        assert_eq!(
            found,
            [
                (
                    "SELECT \"a;\"\"\n\".f('b;')",
                    r#"SELECT U&"a;""\000a".f('b;');"#
                ),
                ("DELETE FROM é", "DELETE FROM é;"),
            ]
        );
    }
}
