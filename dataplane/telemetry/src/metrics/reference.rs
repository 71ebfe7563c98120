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
    let start = document
        .find(&heading)
        .map_or(document.len(), |start| start + heading.len());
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
            let paragraph = describe(kind, help, series_labels(text, &name, kind));
            format!("{ENTRY_START}{name}`\n\n{paragraph}\n{advice}")
        })
        .collect();
    [before, introduction, &entries.concat(), after].concat()
}

/// Returns the generated paragraph of a metric. Without a series, its help text names the `labels`.
fn describe(kind: &str, help: &str, labels: Option<String>) -> String {
    let stable = help.strip_suffix(". Stable");
    let stability = if stable.is_some() {
        "Stable"
    } else {
        "Diagnostic"
    };
    let help = stable.unwrap_or(help);
    let (help, declared) = help.split_once(". Labels: ").unwrap_or((help, ""));
    let labels = labels.unwrap_or_else(|| declared.to_owned());
    if labels.is_empty() {
        return format!("{help}. Type: {kind}. {stability}.");
    }
    format!(
        "{help}. Type: {kind}. Labels: `{}`. {stability}.",
        labels.replace(", ", "`, `")
    )
}

/// Returns the label names of a metric's first series with labels, as `a, b`.
fn series_labels(text: &str, name: &str, kind: &str) -> Option<String> {
    let suffix = if kind == "histogram" { "_count" } else { "" };
    let start = format!("{name}{suffix}{{");
    let labels = text
        .lines()
        .find_map(|line| line.strip_prefix(start.as_str()))?;
    let names = labels
        .split("\",")
        .filter_map(|label| Some(label.split_once('=')?.0));
    Some(names.collect::<Vec<_>>().join(", "))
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
    let of = |word| {
        text.lines()
            .filter_map(move |line| line.strip_prefix(word)?.split_once(' '))
    };
    of("# HELP ")
        .zip(of("# TYPE "))
        .map(|((name, help), (_, kind))| {
            let suffix = if kind == "counter" { "_total" } else { "" };
            (format!("{name}{suffix}"), kind, help.trim_end_matches('.'))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# HELP p_turns Turns taken. Stable.\n# TYPE p_turns counter\n\
                        p_turns_total{side=\"left\",reason=\"\"} 4\n\
                        # HELP p_took Time.\n# TYPE p_took histogram\np_took_count 1\n\
                        p_took_bucket{le=\"1.0\"} 1\n\
                        # HELP p_age_seconds Age. Labels: a, b. Stable.\n\
                        # TYPE p_age_seconds gauge\n# EOF\n";

    #[test]
    fn regeneration_preserves_the_advice() {
        let document = "# Metrics\n\n## Other\n\n### `p_age_seconds`\n\nAge.\n\nNo.\n\n\
                        ## P\n\nWords.\n\n\
                        ### `p_gone`\n\nGone. Type: gauge.\n\nWeep.\n\n\
                        ### `p_turns_total`\n\nOld. Type: gauge.\n\nTurn it `on`.\n\n## Last\n";
        let expected = "# Metrics\n\n## Other\n\n### `p_age_seconds`\n\nAge.\n\nNo.\n\n\
                        ## P\n\nWords.\n\n\
                        ### `p_age_seconds`\n\nAge. Type: gauge. Labels: `a`, `b`. Stable.\n\n\
                        ### `p_took`\n\nTime. Type: histogram. Diagnostic.\n\n\
                        ### `p_turns_total`\n\n\
                        Turns taken. Type: counter. Labels: `side`, `reason`. Stable.\n\n\
                        Turn it `on`.\n\n## Last\n";
        assert_eq!(update_reference(document, "P", TEXT), expected);
        assert_eq!(update_reference(expected, "P", TEXT), expected);
    }
}
