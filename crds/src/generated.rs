//! The YAML files that are generated from the types. `crdgen` writes them, and a test checks that
//! they are up to date.

use serde_json::Value;

use crate::definition::{self, Definition};

/// The header comment of each file.
const NOTE: &str = "Generated from the Rust types by `cargo run --bin crdgen`. Do not edit.";

/// The directory of the plain manifests, relative to the repository root.
pub const PLAIN: &str = "crds/yaml";
/// The directory of the Helm templates, relative to the repository root.
pub const CHART: &str = "helm/pyramid/templates/crds";

/// One generated file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// Either [`PLAIN`] or [`CHART`].
    pub dir: &'static str,
    /// The file name.
    pub name: String,
    /// The file contents.
    pub text: String,
}

/// Returns all generated files.
///
/// # Errors
///
/// Fails if a definition cannot be serialized as YAML.
pub fn files() -> Result<Vec<File>, serde_saphyr::ser::Error> {
    let mut files = Vec::new();
    for definition in definition::all() {
        let name = format!("{}.yaml", definition.plural);
        let text = format!("# {NOTE}\n{}", serde_saphyr::to_string(&definition.object)?);
        files.push(File { dir: PLAIN, name: name.clone(), text });
        files.push(File { dir: CHART, name, text: template(&definition)? });
    }
    Ok(files)
}

/// Returns the Helm template of a definition. Chart values control whether it is installed and
/// whether it is kept on uninstall.
///
/// Only the metadata contains template actions, so it is written by hand here.
fn template(definition: &Definition) -> Result<String, serde_saphyr::ser::Error> {
    let spec = definition.object.get("spec").unwrap_or(&Value::Null);
    let spec = serde_saphyr::to_string(&serde_json::json!({"spec": spec}))?;
    let name = definition.object.pointer("/metadata/name").and_then(Value::as_str);
    let name = name.unwrap_or_default();
    Ok(format!(
        "{{{{- /* {NOTE} */}}}}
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
  {{{{- end }}}}
{spec}{{{{- end }}}}
"
    ))
}
