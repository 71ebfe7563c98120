//! Generates the lists of metrics in `docs/reference/metrics.md`.

use std::collections::{BTreeMap, BTreeSet};

/// The start of a metric's entry, up to its name.
const ENTRY_START: &str = "\n### `";

/// Returns `document` with the section of `program` regenerated from its metrics
/// [`text`](super::text()).
///
/// The text after the first paragraph of an entry is written by hand, and is preserved for as long
/// as the metric exists.
#[must_use]
pub fn update_reference(document: &str, program: &str, text: &str) -> String {
    let heading = format!("\n## {program}\n");
    let start = document.find(&heading).map_or(document.len(), |start| start + heading.len());
    let (before, rest) = document.split_at(start);
    let (section, after) = rest.split_at(rest.find("\n## ").unwrap_or(rest.len()));
    let mut parts = section.split(ENTRY_START);
    let introduction = parts.next().unwrap_or_default();
    let advice: BTreeMap<&str, &str> = parts.filter_map(name_and_advice).collect();
    let metrics: BTreeSet<_> = descriptors(text).collect();
    let entries: Vec<String> = metrics
        .into_iter()
        .map(|(name, kind, help)| {
            let advice = advice.get(name.as_str()).copied().unwrap_or_default();
            format!("{ENTRY_START}{name}`\n\n{help}. Type: {kind}.\n{advice}")
        })
        .collect();
    [before, introduction, &entries.concat(), after].concat()
}

/// Returns the metric name of an entry, and the lines after its generated paragraph.
fn name_and_advice(entry: &str) -> Option<(&str, &str)> {
    let (name, paragraphs) = entry.split_once("`\n\n")?;
    let (_generated, advice) = paragraphs.split_once('\n')?;
    Some((name, advice))
}

/// Returns the queryable name, the type and the help text of each metric.
fn descriptors(text: &str) -> impl Iterator<Item = (String, &str, &str)> {
    // Every metric has one HELP line and one TYPE line, in the same order.
    let of = |word| text.lines().filter_map(move |line| line.strip_prefix(word)?.split_once(' '));
    of("# HELP ").zip(of("# TYPE ")).map(|((name, help), (_, kind))| {
        let suffix = match kind {
            "counter" => "_total",
            "info" => "_info",
            _ => "",
        };
        (format!("{name}{suffix}"), kind, help.trim_end_matches('.'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# HELP p_turns Turns taken.\n# TYPE p_turns counter\np_turns_total 4\n\
                        # HELP p_build The version.\n# TYPE p_build info\n\
                        # HELP p_age_seconds Age of the oldest.\n# TYPE p_age_seconds gauge\n# EOF\n";

    #[test]
    fn regeneration_preserves_the_advice() {
        let document = "# Metrics\n\n## Other\n\n### `p_age_seconds`\n\nAge.\n\nNo.\n\n\
                        ## P\n\nWords.\n\n\
                        ### `p_gone`\n\nGone. Type: gauge.\n\nWeep.\n\n\
                        ### `p_turns_total`\n\nOld. Type: gauge.\n\nTurn it `on`.\n\n## Last\n";
        let expected = "# Metrics\n\n## Other\n\n### `p_age_seconds`\n\nAge.\n\nNo.\n\n\
                        ## P\n\nWords.\n\n\
                        ### `p_age_seconds`\n\nAge of the oldest. Type: gauge.\n\n\
                        ### `p_build_info`\n\nThe version. Type: info.\n\n\
                        ### `p_turns_total`\n\nTurns taken. Type: counter.\n\nTurn it `on`.\n\n\
                        ## Last\n";
        assert_eq!(update_reference(document, "P", TEXT), expected);
        assert_eq!(update_reference(expected, "P", TEXT), expected);
    }
}
