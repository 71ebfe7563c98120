//! The errors of the issuer, and their mapping to refusals and metrics.

use std::time::Duration;

use pyramid_protocol::bootstrap::ISSUER_AUDIENCE;
use pyramid_protocol::pb::v1::{Reason, Refusal};
use pyramid_tls::authority;

use crate::metrics::IssueOutcome;

/// The size limit of a request. A token and a CSR normally take a few kilobytes.
pub(super) const REQUEST_BYTES_MAX: usize = 64 << 10;
/// The timeout for receiving a whole request.
pub(super) const RECEIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The retry delay returned for failures that the caller did not cause.
const RETRY_AFTER_MS: u32 = 2_000;

/// The reason why no certificate was issued. The text is returned to the caller, often a human
/// user.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    /// The token is invalid, and the caller needs a new one.
    #[error(
        "invalid token: {reason}; use a token with the audience {ISSUER_AUDIENCE}, for example \
         from `kubectl create token <service account> --audience {ISSUER_AUDIENCE}`"
    )]
    Token {
        reason: String,
        /// The outcome to record in the metrics.
        outcome: IssueOutcome,
    },
    /// The token's Pod no longer exists.
    #[error("the pod {namespace}/{pod} that this token is bound to no longer exists")]
    PodGone {
        namespace: String,
        pod: String,
        /// Whether another Pod now has the same name.
        is_replaced: bool,
    },
    /// The token's Pod has finished.
    #[error("the pod {namespace}/{pod} that this token is bound to has finished")]
    PodFinished { namespace: String, pod: String },
    /// The service account is in no access list, and its Pod does not request a pusher.
    #[error(
        "no Stream or Subscription grants access to service account {namespace}/{account}; add it \
         to spec.appenders or spec.readers of a Stream, or annotate the pod with \
         pyramid.dev/subscriptions or pyramid.dev/append. A new list replaces the default, so start it \
         with {{serviceAccount: \"*\"}} to keep the access of the Stream's own namespace"
    )]
    NotAuthorized { namespace: String, account: String },
    /// The CSR is invalid.
    #[error("{0}")]
    Request(authority::Error),
    /// The request was too large or did not arrive in time.
    #[error(
        "the certificate request exceeded {} KiB or did not arrive within {} s; send the request \
         again",
        REQUEST_BYTES_MAX >> 10,
        RECEIVE_TIMEOUT.as_secs()
    )]
    Incomplete,
    /// The caller is rate-limited.
    #[error("too many certificate requests; retry later")]
    Limited {
        /// How long the caller should wait.
        after: Duration,
    },
    /// A request to the API server failed. The caller should retry.
    #[error("the API server request for {what} failed; try again")]
    Api {
        /// The object that was requested.
        what: &'static str,
        /// The error from the API server, or `None` after a timeout.
        source: Option<kube::Error>,
    },
    /// The CA cannot issue certificates and needs an administrator's attention.
    #[error("the CA cannot issue certificates: {0}")]
    Authority(authority::Error),
    /// The access lists have not been synced since startup.
    #[error("the operator has not read the access lists yet; try again")]
    NotReady,
}

impl Error {
    /// Returns the error for a request that was shed to free capacity for others.
    pub(super) fn overloaded() -> Self {
        Self::Limited {
            after: Duration::from_millis(RETRY_AFTER_MS.into()),
        }
    }

    pub(super) fn result(&self) -> IssueOutcome {
        match self {
            Self::Token { outcome, .. } => *outcome,
            Self::PodGone {
                is_replaced: false, ..
            } => IssueOutcome::PodGone,
            Self::PodGone {
                is_replaced: true, ..
            } => IssueOutcome::PodReplaced,
            Self::PodFinished { .. } => IssueOutcome::PodFinished,
            Self::NotAuthorized { .. } => IssueOutcome::NotAuthorized,
            Self::Request(_) | Self::Incomplete => IssueOutcome::BadRequest,
            Self::Limited { .. } => IssueOutcome::Limited,
            Self::Api { .. } => IssueOutcome::ApiServer,
            Self::NotReady => IssueOutcome::NotReady,
            Self::Authority(_) => IssueOutcome::Authority,
        }
    }

    pub(super) fn refusal(&self) -> Refusal {
        let text = self.to_string();
        match self {
            Self::Token { .. }
            | Self::PodGone { .. }
            | Self::PodFinished { .. }
            | Self::NotAuthorized { .. } => Refusal::new(Reason::Denied, text),
            Self::Request(_) | Self::Incomplete => Refusal::new(Reason::Invalid, text),
            Self::Limited { after } => {
                // Round up, because 0 would mean that the client need not wait.
                let after_ms = after.as_nanos().div_ceil(1_000_000);
                let after_ms = u32::try_from(after_ms).unwrap_or(u32::MAX);
                Refusal::new(Reason::ResourceExhausted, text).with_retry_after_ms(after_ms)
            }
            Self::Api { .. } | Self::Authority(_) | Self::NotReady => {
                Refusal::new(Reason::Unavailable, text).with_retry_after_ms(RETRY_AFTER_MS)
            }
        }
    }
}
