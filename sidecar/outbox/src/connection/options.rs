//! The URL's parameter `options`, which holds command-line arguments for the server.
//!
//! A pooler refuses this parameter or drops it. The pusher therefore takes `search_path` out of it,
//! and looks for the outbox in these schemas itself.

use std::mem::take;

/// The letters of the server's options that take a value. `--NAME=VALUE` is the option `-`.
const LETTERS_WITH_VALUE: &str = "BCcDdfhkNprStvW-";

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Options {
    /// The schemas of the last `search_path`, without quotes.
    pub(super) search_path: Vec<String>,
    /// The other arguments, as the server expects them.
    pub(super) rest: String,
}

impl Options {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        // The URLs of SQLAlchemy, Go and Node.js can have + for a space.
        let words = if ["-c+", "+-c", "+--"].iter().any(|it| text.contains(it)) {
            split_words(&text.replace('+', " "))
        } else {
            split_words(text)
        };
        let mut search_path = String::new();
        let mut rest = Vec::new();
        let mut words = words.iter().map(String::as_str);
        while let Some(word) = words.next() {
            let (flags, letter, attached) = split_option(word);
            let detached = attached
                .is_empty()
                .then(|| letter.and_then(|_| words.next()));
            let detached = detached.flatten();
            let setting = match letter {
                Some('c' | '-') => detached.unwrap_or(attached),
                Some(_) => "",
                // Some poolers accept a setting without an option.
                None => word,
            };
            match setting.split_once('=') {
                Some((name, value)) if is_search_path(name) => {
                    value.clone_into(&mut search_path);
                    rest.extend((flags.len() > 1).then_some(flags));
                }
                Some(_) | None => rest.extend([word].into_iter().chain(detached)),
            }
        }
        let rest: Vec<_> = rest.into_iter().map(escape).collect();
        Ok(Self {
            search_path: split_names(&search_path)
                .ok_or("search_path in options must be a list of schemas, separated by commas")?,
            rest: rest.join(" "),
        })
    }
}

fn is_search_path(name: &str) -> bool {
    name.replace('-', "_").eq_ignore_ascii_case("search_path")
}

fn is_space(character: char) -> bool {
    character.is_ascii_whitespace() || character == '\u{b}'
}

/// Splits the text at spaces, unless a backslash precedes them.
fn split_words(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => word.extend(characters.next()),
            _ if is_space(character) => words.push(take(&mut word)),
            _ => word.push(character),
        }
    }
    words.push(word);
    words.retain(|it| !it.is_empty());
    words
}

fn escape(word: &str) -> String {
    let mut escaped = String::new();
    for character in word.chars() {
        escaped.extend((character == '\\' || is_space(character)).then_some('\\'));
        escaped.push(character);
    }
    escaped
}

/// Splits a word such as `-ecNAME=VALUE` into the leading flags, the option that takes a value, and
/// the text after that option.
fn split_option(word: &str) -> (&str, Option<char>, &str) {
    let letters = word.strip_prefix('-').unwrap_or_default();
    let Some(at) = letters.find(|it| LETTERS_WITH_VALUE.contains(it)) else {
        return ("", None, "");
    };
    let (flags, option) = word.split_at(at + 1);
    let mut characters = option.chars();
    (flags, characters.next(), characters.as_str())
}

/// Parses a list of names as the server does: a name keeps its case only in double quotes.
fn split_names(text: &str) -> Option<Vec<String>> {
    let mut names = Vec::new();
    let mut rest = text.trim_matches(is_space);
    while !rest.is_empty() {
        if !names.is_empty() {
            rest = rest.strip_prefix(',')?.trim_start_matches(is_space);
        }
        let mut parts = Vec::new();
        while let Some(quoted) = rest.strip_prefix('"') {
            let (part, after) = quoted.split_once('"')?;
            parts.push(part);
            rest = after;
        }
        if parts.is_empty() {
            let len = rest.find(|it| it == ',' || is_space(it));
            let (name, after) = rest.split_at(len.unwrap_or(rest.len()));
            if name.is_empty() {
                return None;
            }
            names.push(name.to_ascii_lowercase());
            rest = after;
        } else {
            names.push(parts.join("\""));
        }
        rest = rest.trim_start_matches(is_space);
    }
    names.retain(|it| !it.is_empty());
    Some(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_path_is_found_in_every_spelling() {
        for (text, rest) in [
            ("-csearch_path=billing", ""),
            ("  -c \t search_path=Billing ", ""),
            ("--search_path=billing", ""),
            ("--search-path=\"billing\"", ""),
            ("-c SEARCH-Path=bil\\ling", ""),
            ("-c+search_path=billing+-c+jit=off", "-c jit=off"),
            ("search_path=billing", ""),
            ("-ecsearch_path=billing", "-e"),
            ("-csearch_path=shop -e --search_path=billing", "-e"),
            (
                "-S 64 -c search_path=billing endpoint=a",
                "-S 64 endpoint=a",
            ),
            (r"-c a.b=c\ d\\ -c search_path=billing", r"-c a.b=c\ d\\"),
        ] {
            let expected = Options {
                search_path: vec!["billing".to_owned()],
                rest: rest.to_owned(),
            };
            assert_eq!(Options::parse(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn other_arguments_are_passed_on_unchanged() {
        for text in [
            "",
            "-c",
            "endpoint=ep-1",
            "-c TimeZone=UTC+3",
            "-c my.search_path=a",
            r"-c a.b=\ -csearch_path=a",
            "-r search_path=a",
        ] {
            let expected = Options {
                search_path: Vec::new(),
                rest: text.to_owned(),
            };
            assert_eq!(Options::parse(text), Ok(expected));
        }
    }

    #[test]
    fn names_are_split_as_by_the_server() {
        for (text, expected) in [
            ("", Some(&[][..])),
            ("\"\"", Some(&[])),
            ("$user , Shop,É", Some(&["$user", "shop", "É"])),
            (r#""My, ""A""",b"#, Some(&["My, \"A\"", "b"])),
            ("a,", None),
            (",a", None),
            ("a b", None),
            ("\"a", None),
        ] {
            let expected = expected.map(|it| it.iter().map(|&it| it.to_owned()).collect());
            assert_eq!(split_names(text), expected, "{text}");
        }
    }
}
