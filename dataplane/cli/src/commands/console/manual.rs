//! The pages of the manual that advice names.
//!
//! Messages name a page by its path in the repository, because the manual has no fixed address. The
//! console has its own copy of these pages, so their links work offline and fit this version.

use anyhow::Context;
use serde::Deserialize;
use serde_json::{Value, json};

macro_rules! pages {
    ($($path:literal,)*) => {
        &[$(($path, include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../", $path))),)*]
    };
}

/// The path and the Markdown of each page. `.dockerignore` must include them.
const PAGES: &[(&str, &str)] = pages![
    "docs/guides/capture-a-table.md",
    "docs/guides/change-a-database.md",
    "docs/guides/fail-over-to-another-region.md",
    "docs/guides/fix-a-halted-subscription.md",
    "docs/guides/fix-the-outbox.md",
    "docs/guides/outbox.md",
    "docs/guides/scale-a-consumer.md",
    "docs/guides/something-is-lost.md",
    "docs/guides/upgrade.md",
    "docs/reference/alerts.md",
];

#[derive(Deserialize)]
pub(super) struct PageQuery {
    page: String,
}

pub(super) fn paths() -> Vec<&'static str> {
    PAGES.iter().map(|(path, _)| *path).collect()
}

pub(super) fn page(PageQuery { page }: &PageQuery) -> anyhow::Result<Value> {
    let found = PAGES.iter().find(|(path, _)| path == page);
    let (_, markdown) = found
        .with_context(|| format!("the console has no copy of {page}; see Pyramid's repository"))?;
    Ok(json!({ "markdown": markdown }))
}
