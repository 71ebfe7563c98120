//! The chart's CRD files, which are generated from the types. `crdgen` writes them, and a test
//! checks that they are up to date.

use serde_json::Value;

use crate::definition::{self, CrdManifest};

/// The header comment of each file.
const HEADER_COMMENT: &str =
    "Generated from the Rust types by `cargo run --bin crdgen`. Do not edit.";

/// The directory of the chart's CRDs, relative to the repository root.
pub const CHART_CRD_DIR: &str = "helm/pyramid/crds";

/// One generated file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GeneratedFile {
    /// The file name in [`CHART_CRD_DIR`].
    pub name: String,
    /// The file contents.
    pub text: String,
}

/// Returns all generated files.
///
/// # Errors
///
/// Fails if a definition cannot be serialized as YAML.
pub fn files() -> Result<Vec<GeneratedFile>, serde_saphyr::ser::Error> {
    let mut files = Vec::new();
    // Helm creates them in the order of their names, and without `--wait` does not wait until they
    // are served. The chart contains a Writer, so that kind is first.
    for (index, definition) in definition::all().iter().enumerate() {
        let name = format!("{index}-{}.yaml", definition.plural);
        files.push(GeneratedFile {
            name,
            text: manifest(definition)?,
        });
    }
    Ok(files)
}

/// Returns the manifest of a definition, with annotations that keep Argo CD and Flux from pruning it.
/// It starts with a separator, because `helm show crds` of Helm 3 adds none.
fn manifest(definition: &CrdManifest) -> Result<String, serde_saphyr::ser::Error> {
    let spec = definition.object.get("spec").unwrap_or(&Value::Null);
    let spec = serde_saphyr::to_string(&serde_json::json!({"spec": spec}))?;
    let name = definition
        .object
        .pointer("/metadata/name")
        .and_then(Value::as_str);
    let name = name.unwrap_or_default();
    Ok(format!(
        "---
# {HEADER_COMMENT}
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: {name}
  labels:
    app.kubernetes.io/part-of: pyramid
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
{spec}"
    ))
}
