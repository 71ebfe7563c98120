//! Writes the arguments of a call. Each has the type `text`, or is an array of that type.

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
    format!("ARRAY[{}]", items.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_backslashes_cannot_end_a_literal() {
        assert_eq!(
            array([Some(r"a\'b"), None].into_iter()),
            r"ARRAY[E'a\\''b'::pg_catalog.text, NULL::pg_catalog.text]"
        );
    }
}
