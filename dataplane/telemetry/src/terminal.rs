//! Escapes untrusted text, so that it cannot control a terminal, forge a line or change a command.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Returns the bytes as one line of text that a terminal displays without interpreting it.
///
/// Control characters are written as in JSON (`\n`, `\u001b`), and bytes that are not UTF-8 as
/// `\x9b`. A line of compact JSON therefore keeps its value. Backslashes are not escaped, so that
/// JSON stays readable and escaping twice changes nothing. The result cannot be decoded again.
#[must_use]
pub fn escape(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = std::str::from_utf8(bytes)
        && !text.contains(needs_escape)
    {
        return Cow::Borrowed(text);
    }
    let mut line = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\n' | '\r' | '\t' => line.extend(character.escape_default()),
                // Writing to a `String` cannot fail.
                _ if needs_escape(character) => {
                    write!(line, "\\u{:04x}", u32::from(character)).unwrap_or_default();
                }
                _ => line.push(character),
            }
        }
        line.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    Cow::Owned(line)
}

/// Quotes an argument so that a suggested command can be pasted into a shell.
#[must_use]
pub fn shell_quote(word: &str) -> Cow<'_, str> {
    let is_plain = |c: char| c.is_alphanumeric() || "_-./:@%+=,".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return Cow::Borrowed(word);
    }
    // fish reads a backslash inside of single quotes as an escape, so it goes outside of them too.
    let parts: Vec<_> = word
        .split('\\')
        .map(|part| part.replace('\'', r"'\''"))
        .collect();
    Cow::Owned(format!("'{}'", parts.join(r"'\\'")))
}

/// Matches C0, DEL and C1, the Unicode line and paragraph separators, and the bidirectional
/// controls, which reorder the text around them. All of them fit into four hexadecimal digits.
fn needs_escape(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controls_and_invalid_bytes_are_escaped() {
        let cases: [(&[u8], &str); 7] = [
            (
                b"\x1b[2J\x1b]52;c;eA==\x07",
                r"\u001b[2J\u001b]52;c;eA==\u0007",
            ),
            (b"ok\r\nforged\t\x08\0", r"ok\r\nforged\t\u0008\u0000"),
            (b"\x1f ~\x7f", r"\u001f ~\u007f"),
            (
                "\u{80}\u{9b}\u{9f}\u{a0}".as_bytes(),
                "\\u0080\\u009b\\u009f\u{a0}",
            ),
            (b"\x9b2J\xff\xe2\x80", r"\x9b2J\xff\xe2\x80"),
            // This is an overlong encoding of ESC.
            (b"\xc0\x9b", r"\xc0\x9b"),
            (
                "a\u{202e}b\u{2066}\u{2028}\u{61c}".as_bytes(),
                r"a\u202eb\u2066\u2028\u061c",
            ),
        ];
        for (bytes, expected) in cases {
            assert_eq!(escape(bytes), expected);
            assert_eq!(escape(expected.as_bytes()), expected);
        }
    }

    #[test]
    fn printable_text_is_unchanged() {
        // The second byte of `Û` is 0x9b, and the emoji contains a zero-width joiner.
        let text = "{\"a\":\"b\\n\"} Û שלום \u{1f469}\u{200d}\u{1f4bb}";
        assert!(matches!(escape(text.as_bytes()), Cow::Borrowed(same) if same == text));
    }

    #[test]
    fn arguments_are_quoted_for_the_shell() {
        for (word, expected) in [
            (".pyramid/a-b_1", ".pyramid/a-b_1"),
            ("my data", "'my data'"),
            ("it's", "'it'\\''s'"),
            (r"a\'b", r"'a'\\''\''b'"),
            ("", "''"),
        ] {
            assert_eq!(shell_quote(word), expected);
        }
    }

    #[test]
    fn escaped_json_keeps_its_value() {
        let text: String = ('\0'..='\u{2100}')
            .flat_map(|character| ['\\', character])
            .collect();
        let json = serde_json::to_vec(&text).unwrap();
        let escaped = escape(&json);
        assert!(!escaped.contains(needs_escape));
        assert_eq!(serde_json::from_str::<String>(&escaped).unwrap(), text);
    }
}
