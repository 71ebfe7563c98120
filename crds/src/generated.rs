//! The chart's CRD templates, which are generated from the types. `crdgen` writes them, and a test
//! checks that they are up to date.

use serde_json::Value;

use crate::definition::{self, CrdManifest};

/// The header comment of each file.
const HEADER_COMMENT: &str =
    "Generated from the Rust types by `cargo run --bin crdgen`. Do not edit.";

/// The directory of the Helm templates, relative to the repository root.
pub const CHART_TEMPLATE_DIR: &str = "helm/pyramid/templates/crds";

/// One generated file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GeneratedFile {
    /// The file name in [`CHART_TEMPLATE_DIR`].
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
    for definition in definition::all() {
        let name = format!("{}.yaml", definition.plural);
        files.push(GeneratedFile { name, text: helm_template(&definition)? });
    }
    Ok(files)
}

/// Returns the Helm template of a definition. Chart values control whether it is installed and
/// whether it is kept on uninstall.
///
/// Only the metadata contains template actions, so it is written by hand here.
fn helm_template(definition: &CrdManifest) -> Result<String, serde_saphyr::ser::Error> {
    let spec = definition.object.get("spec").unwrap_or(&Value::Null);
    let spec = serde_saphyr::to_string(&serde_json::json!({"spec": spec}))?;
    let name = definition.object.pointer("/metadata/name").and_then(Value::as_str);
    let name = name.unwrap_or_default();
    Ok(format!(
        "{{{{- /* {HEADER_COMMENT} */}}}}
{{{{- if .Values.crds.install }}}}
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: {name}
  labels:
    {{{{- include \"pyramid.labels\" . | nindent 4 }}}}
  {{{{- if .Values.crds.keep }}}}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  {{{{- end }}}}
{spec}{{{{- end }}}}
"
    ))
}
