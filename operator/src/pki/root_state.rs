//! What the CA Secret records about its roots: which of them the operator generated, and how far
//! their [rotation](super::rotation) has come.

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use pyramid_crds::annotation::ROOT_STATE;
use pyramid_tls::Authority;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest as _, Sha256};

/// The content of the annotation [`ROOT_STATE`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct RotationState {
    /// The digests of the roots that the operator generated. It replaces no others.
    pub(super) generated: Vec<String>,
    /// The last value of the annotation `ROTATE_ROOT` that started a rotation.
    pub(super) request: Option<String>,
    /// Whether a user requested the rotation that is under way.
    pub(super) is_requested: bool,
    pub(super) step: Option<StepProgress>,
}

/// The progress of the current step. Times are in milliseconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StepProgress {
    /// The digest of the trust bundle that the times refer to, including the order of its roots.
    pub(super) bundle: String,
    pub(super) started_ms: u64,
    /// When the step first had no blockers. A later one delays the step, but does not reset this.
    pub(super) published_ms: Option<u64>,
}

impl RotationState {
    /// A missing or invalid annotation marks no root as generated, so none is replaced.
    pub(super) fn read(secret: &Secret) -> Self {
        let text = secret.annotations().get(ROOT_STATE);
        text.and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default()
    }
}

/// Returns the value of [`ROOT_STATE`] for a new Secret with this generated root.
pub(super) fn initial_state(root: &Authority) -> String {
    let generated = vec![digest(root.bundle_pem())];
    json!(RotationState {
        generated,
        ..RotationState::default()
    })
    .to_string()
}

pub(super) fn digest(pem: &str) -> String {
    hex::encode(Sha256::digest(pem.trim()))
}
