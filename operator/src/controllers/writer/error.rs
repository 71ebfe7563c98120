//! The errors of a Writer reconciliation, and how they are retried.

use super::state::ParseClusterIdError;
use crate::controllers::cache::retries::FailureClass;
use crate::pki;
use crate::writer_client::AdminError;

/// The reason why a reconciliation failed. It is retried with backoff.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{action}")]
    Kube {
        action: &'static str,
        source: Box<kube::Error>,
    },
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error("issue the certificate")]
    Certificate(#[from] pki::Error),
    /// The cluster id was edited by hand.
    #[error("invalid cluster id {text:?}; restore the previous value")]
    ClusterId {
        text: String,
        source: ParseClusterIdError,
    },
}

impl Error {
    pub(super) fn kube(action: &'static str) -> impl Fn(kube::Error) -> Self {
        move |source| Self::Kube {
            action,
            source: Box::new(source),
        }
    }

    fn api_status(&self) -> Option<&kube::core::Status> {
        let Self::Kube { source, .. } = self else {
            return None;
        };
        if let kube::Error::Api(status) = &**source {
            Some(status)
        } else {
            None
        }
    }

    /// Returns the API server's message if it rejected the request permanently.
    pub(super) fn rejection(&self) -> Option<&str> {
        let is_permanent =
            self.failure_class() == FailureClass::Permanent && !self.is_namespace_terminating();
        self.api_status()
            .filter(|_| is_permanent)
            .map(|status| &*status.message)
    }

    /// Returns the message of a refusal that is expected while replicas change: from a disruption
    /// budget, or from a replica that is not ready for the call yet.
    pub(super) fn postponement(&self) -> Option<String> {
        match self {
            Self::Admin(error) => error.is_transient().then(|| error.to_string()),
            Self::Kube { .. } | Self::Certificate(_) | Self::ClusterId { .. } => self
                .api_status()
                .filter(|status| status.code == 429 && status.message.contains("disruption budget"))
                .map(|status| status.message.clone()),
        }
    }

    /// Returns whether the object has changed since it was read.
    pub(super) fn is_conflict(&self) -> bool {
        self.api_status()
            .is_some_and(kube::core::Status::is_conflict)
    }

    pub(super) fn failure_class(&self) -> FailureClass {
        match self {
            Self::Kube { source, .. } => FailureClass::from_api_error(source),
            Self::Admin(error) => FailureClass::from_writer_error(error),
            Self::Certificate(_) | Self::ClusterId { .. } => FailureClass::Permanent,
        }
    }

    /// Returns whether the namespace is terminating, in which case nothing needs to be created.
    pub(super) fn is_namespace_terminating(&self) -> bool {
        self.api_status()
            .is_some_and(|status| status.is_forbidden() && status.message.contains("terminated"))
    }
}
