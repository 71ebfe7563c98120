//! The line that a certificate request gets in the audit log.

use pyramid_protocol::SpiffeId;
use pyramid_protocol::pb::v1::{IssueResponse, Reason};
use pyramid_runtime::audit::{Event, Outcome};
use pyramid_runtime::net::Peer;
use pyramid_telemetry::metrics::SeriesKey as _;
use pyramid_tls::authority::leaf_serial;

use super::error::Error;
use super::holder::TokenHolder;

/// Describes a request. It has an identity only if the API server has confirmed its `holder`, so a
/// forged token neither blames an account nor uses up its lines.
pub(super) fn describe(
    mut peer: Peer,
    trust_domain: &str,
    holder: Option<&TokenHolder>,
    result: Result<&IssueResponse, &Error>,
) -> (Peer, Event) {
    peer.identity = holder
        .and_then(|it| SpiffeId::service_account(trust_domain, &it.namespace, &it.account).ok());
    let pod = holder.and_then(|it| it.pod.as_ref());
    let mut event = Event::new("IssueCertificate").optional("pod", pod.map(|it| &it.name));
    match result {
        Ok(response) => {
            peer.serial = leaf_serial(response.certificate_pem.as_bytes()).map(Into::into);
            event = event.detail("not_after_ms", response.not_after_ms);
        }
        Err(error) => {
            let mut labels = error.result().labels().into_iter();
            event.refusal = labels.find_map(|(name, value)| (name == "reason").then_some(value));
            event.outcome = if error.refusal().reason() == Reason::Denied {
                Outcome::Denied
            } else {
                Outcome::Failed
            };
        }
    }
    (peer, event)
}
