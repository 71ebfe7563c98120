//! A Pod for checking pusher injection with a dry run, which exercises the API server, the webhook
//! and the admission policy together.

use serde_json::{Value, json};

use crate::annotation;

/// Returns a Pod that requests a pusher for appending to `stream`. It satisfies the `restricted`
/// Pod Security Standard, so only the pusher can cause a rejection.
#[must_use]
pub fn pod(name: &str, stream: &str) -> Value {
    let security = json!({
        "runAsNonRoot": true,
        "allowPrivilegeEscalation": false,
        "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    });
    let amounts = json!({"cpu": "10m", "memory": "16Mi"});
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "annotations": {annotation::APPEND: stream}},
        "spec": {"containers": [{
            "name": "application",
            "image": "none",
            "securityContext": security,
            "resources": {"requests": amounts, "limits": amounts},
        }]},
    })
}
