//! Writes the arguments of a call. Each names its type.

use std::borrow::Borrow;

/// Quotes text as an escape string, which has the same meaning whatever the value of
/// `standard_conforming_strings` is.
pub(super) fn literal(text: &str) -> String {
    let escaped = text.replace('\\', "\\\\").replace('\'', "''");
    format!("E'{escaped}'::pg_catalog.text")
}

pub(super) fn nullable(text: Option<&str>) -> String {
    text.map_or_else(|| "NULL::pg_catalog.text".to_owned(), literal)
}

pub(super) fn array<'a>(items: impl Iterator<Item = Option<&'a str>>) -> String {
    let items: Vec<_> = items.map(nullable).collect();
    format!("ARRAY[{}]::pg_catalog.text[]", items.join(", "))
}

pub(super) fn marks(items: impl Iterator<Item = impl Borrow<str>>) -> String {
    let items: Vec<_> = items.collect();
    let array = literal(&format!("{{{}}}", items.join(",")));
    format!("{array}::pg_catalog.uuid[]")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_backslashes_cannot_end_a_literal() {
        assert_eq!(
            array([Some(r"a\'b"), None].into_iter()),
            r"ARRAY[E'a\\''b'::pg_catalog.text, NULL::pg_catalog.text]::pg_catalog.text[]"
        );
    }
}
