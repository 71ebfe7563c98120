//! Regenerates the chart's CRD files. Run it after changing a type.

use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};
use pyramid_crds::generated::{CHART_CRD_DIR, files};

fn main() -> anyhow::Result<()> {
    ensure!(
        std::env::args_os().len() == 1,
        "crdgen takes no arguments; it rewrites the files in {CHART_CRD_DIR}"
    );
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("..")
        .join(CHART_CRD_DIR);
    // Start from an empty directory, so that the files of removed kinds are deleted.
    if dir.exists() {
        fs::remove_dir_all(&dir).with_context(|| format!("remove {}", dir.display()))?;
    }
    fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
    for file in files()? {
        let path = dir.join(file.name);
        fs::write(&path, file.text).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}
