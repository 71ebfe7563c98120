//! The client of the operator's issuer, which exchanges a service account token for a certificate.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::v1::issuer_client::IssuerClient;
use pyramid_protocol::pb::v1::{IssueRequest, IssueResponse, Reason, Refusal};
use pyramid_protocol::{ParseSpiffeIdError, SpiffeId};
use pyramid_runtime::Clock;
use pyramid_runtime::net::{self, Connect};
use tokio::time::timeout;
use tonic::Status;

use crate::bundle;
use crate::connect::connect_without_identity;
use crate::directory::{self, write_checked_directory};
use crate::request::{CertificateRequest, Error as RequestError};

/// The timeout of a request, which includes the issuer's calls to the API server.
const ISSUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The address and the trust settings of the operator's issuer.
#[derive(Clone)]
pub struct Issuer {
    /// The address as `host:port`.
    pub address: String,
    /// The trust domain of the cluster.
    pub trust_domain: String,
    /// The trusted roots in PEM, for the issuer and for all other peers.
    pub bundle_pem: String,
    /// The source of the bundle, for error messages.
    pub bundle: PathBuf,
    /// The transport for connections to the issuer.
    pub connect: Arc<dyn Connect>,
    /// The clock for certificate validity.
    pub clock: Arc<dyn Clock>,
}

/// The reason why no certificate was obtained. Messages never contain the token.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The issuer refused the request. The refusal states whether and when to retry.
    #[error("the issuer at {address} refused the request: {}", .refusal.message)]
    Refused {
        /// The address of the issuer.
        address: String,
        /// The issuer's response.
        refusal: Box<Refusal>,
    },
    /// The connection failed or broke, and the request can be retried.
    #[error("cannot reach the issuer at {address}: {cause}")]
    Unreachable {
        /// The address of the issuer.
        address: String,
        /// The error of the lookup or the connection.
        cause: String,
    },
    /// The request timed out and can be retried.
    #[error("the issuer at {address} did not respond in time")]
    Timeout {
        /// The address of the issuer.
        address: String,
    },
    /// The address is not of the form `host:port`.
    #[error("invalid issuer address {address:?}; expected host:port")]
    Address {
        /// The invalid address.
        address: String,
    },
    /// The trust domain is invalid.
    #[error("build the issuer's identity")]
    TrustDomain(#[from] ParseSpiffeIdError),
    /// The trust bundle is invalid.
    #[error("load the trust bundle")]
    Bundle(#[from] bundle::Error),
    /// The key or the CSR could not be generated. No caller input causes this.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The issued certificate is unusable or could not be stored.
    #[error(transparent)]
    Directory(#[from] directory::Error),
}

impl Error {
    fn from_status(address: String, status: &Status) -> Self {
        let refusal = Box::new(Refusal::from_status(status));
        if Refusal::from_trailer(status).is_none() && refusal.reason() == Reason::Unavailable {
            let cause = status.message().to_owned();
            return Self::Unreachable { address, cause };
        }
        Self::Refused { address, refusal }
    }

    /// Returns the retry delay that the issuer advised, or zero.
    #[must_use]
    pub fn retry_after(&self) -> Duration {
        if let Self::Refused { refusal, .. } = self {
            return Duration::from_millis(refusal.retry_after_ms.into());
        }
        Duration::ZERO
    }
}

impl Issuer {
    /// Obtains a certificate for a new key and writes both, with the bundle, to `directory`.
    /// Returns the identity in the certificate.
    ///
    /// # Errors
    ///
    /// See [`Error`]. The old content stays in place.
    ///
    /// # Panics
    ///
    /// Panics only if the blocking task that writes the directory panics.
    pub async fn issue_into(&self, directory: &Path, token: String) -> Result<SpiffeId, Error> {
        let request = CertificateRequest::generate()?;
        let response = self.call(token, request.csr_pem().to_owned()).await?;
        let issued = request.into_issued(response.certificate_pem, response.not_after_ms);
        let directory = directory.to_owned();
        let bundle = self.bundle_pem.clone();
        let clock = Arc::clone(&self.clock);
        let written = tokio::task::spawn_blocking(move || {
            write_checked_directory(&directory, &issued, &bundle, &*clock)
        });
        Ok(written.await.expect("writing a directory does not panic")?)
    }

    async fn call(&self, token: String, csr_pem: String) -> Result<IssueResponse, Error> {
        let operator = SpiffeId::operator(&self.trust_domain)?;
        let connect = Arc::clone(&self.connect);
        let bundle_pem = &self.bundle_pem;
        let bundle = &self.bundle;
        let connect = connect_without_identity(bundle_pem, bundle, operator, &self.clock, connect)?;
        let address = self.address.clone();
        let Ok(channel) = net::channel(Arc::new(connect), &address) else {
            return Err(Error::Address { address });
        };
        let mut client = IssuerClient::new(channel);
        match timeout(ISSUE_TIMEOUT, client.issue(IssueRequest { token, csr_pem })).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(Error::from_status(address, &status)),
            Err(_elapsed) => Err(Error::Timeout { address }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_response_is_a_refusal() {
        let text = |status: &Status| Error::from_status("a:1".to_owned(), status).to_string();
        assert_eq!(
            text(&Status::unavailable("no such host")),
            "cannot reach the issuer at a:1: no such host"
        );
        assert_eq!(
            text(&Refusal::new(Reason::Unavailable, "not ready").into_status()),
            "the issuer at a:1 refused the request: not ready"
        );
    }
}
