//! Converts failures of Google Cloud Storage and Azure Blob Storage into object store errors. An
//! error shows the server's status and code, and gives advice only if they identify the cause.

use std::{path::Path, time::Duration};

use http::{header, response::Parts};

use crate::{
    object_store::{
        api::Error,
        response::{ResponseCode, is_error_code},
    },
    transport::{FailureCause, sanitize, sources},
};

/// What is known about the metadata service after a request has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::object_store) enum MetadataState {
    /// The service may still become ready.
    Unready,
    /// The service has denied the request, or has failed for too long.
    Failed,
}

/// The longest `Retry-After` delay that is honoured.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);

/// The reason why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{self:?}")]
pub(in crate::object_store) enum Failure {
    /// The server returned an error response.
    Response(ErrorResponse),
    /// No response was received.
    Transport(FailureCause),
    /// A request to the service at `host`, which hands out tokens or signatures, failed.
    Credentials {
        host: String,
        /// Set if the service is the metadata service.
        metadata: Option<MetadataState>,
        failure: Box<Failure>,
    },
    /// The key file, or the credentials in the environment, cannot be used.
    InvalidKey(String),
    /// The server reported success, but its response makes no sense.
    InvalidResponse(String),
    /// A listing is not sorted bytewise by key.
    UnsortedListing,
}

impl Failure {
    pub(super) fn is_bare_not_found(&self) -> bool {
        matches!(
            self,
            Self::Response(ErrorResponse {
                status: 404,
                code: None,
                ..
            })
        )
    }

    /// Returns whether a server may respond like this to a range after the end of an object.
    pub(super) fn may_be_past_the_end(&self) -> bool {
        matches!(
            self,
            Self::Response(ErrorResponse { status: 416, .. }) | Self::InvalidResponse(_)
        )
    }
}

impl From<::object_store::Error> for Failure {
    fn from(error: ::object_store::Error) -> Self {
        let own = sources(&error).find_map(|error| error.downcast_ref::<Self>());
        own.cloned()
            .unwrap_or_else(|| Self::InvalidResponse(sanitize(&error.to_string())))
    }
}

/// An error response. Its message is never kept, because servers echo signatures in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::object_store) struct ErrorResponse {
    pub(super) status: u16,
    /// The error code, such as `BlobNotFound`.
    pub(super) code: Option<String>,
    /// The retry delay that the server requested.
    pub(super) retry_after: Option<Duration>,
    /// Whether the message reports that the checksum of an upload did not match.
    pub(super) is_corrupted: bool,
    /// Whether the message reports that Google may not use the bucket's encryption key.
    pub(super) is_kms_denial: bool,
    /// Whether Google's JSON API has sent it, which has no code for a missing bucket.
    pub(super) is_json_api: bool,
}

impl ErrorResponse {
    /// Reads the code from Azure's header, from XML, from Google's JSON or from an OAuth error.
    pub(super) fn parse(head: &Parts, body: &[u8]) -> Self {
        let header = |name| head.headers.get(name)?.to_str().ok();
        let text = String::from_utf8_lossy(body);
        let json: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
        let code = header("x-ms-error-code")
            .or_else(|| Some(text.split_once("<Code>")?.1.split_once("</Code>")?.0))
            .or_else(|| json.pointer("/error/errors/0/reason")?.as_str())
            .or_else(|| json.get("error")?.as_str())
            .filter(|code| is_error_code(code))
            .filter(|code| *code != head.status.as_str())
            // Google's JSON API uses this reason for buckets and objects alike.
            .filter(|code| *code != "notFound");
        let retry_after = header(header::RETRY_AFTER.as_str()).and_then(|it| it.parse().ok());
        let text = text.to_ascii_lowercase();
        Self {
            status: head.status.as_u16(),
            code: code.map(str::to_owned),
            retry_after: retry_after.map(Duration::from_secs),
            is_corrupted: head.status == 400 && (text.contains("crc32c") || text.contains("md5")),
            is_kms_denial: text.contains("permission denied on cloud kms key"),
            is_json_api: json
                .pointer("/error/code")
                .is_some_and(serde_json::Value::is_u64),
        }
    }

    pub(super) fn is_transient(&self) -> bool {
        matches!(self.status, 408 | 409 | 425 | 429 | 500 | 502..=599)
    }

    fn response_code(&self) -> ResponseCode {
        ResponseCode::new(self.status, self.code.as_deref())
    }

    fn summary(&self, server: &str) -> String {
        format!("{server} returned {}", self.response_code().explain())
    }
}

/// The words in which a provider's users fix a problem.
#[derive(Debug)]
pub(in crate::object_store) struct ProviderTerms {
    /// The provider's word for a bucket.
    pub(super) bucket: &'static str,
    /// The roles that Pyramid needs.
    pub(super) roles: &'static str,
    /// The environment variables that may hold credentials.
    pub(super) variables: &'static str,
    /// How to give a Pod an identity.
    pub(super) identity: &'static str,
}

/// The call that failed, and the configuration that its error message refers to.
#[derive(Debug)]
pub(super) struct FailureContext<'a> {
    pub(super) action: &'static str,
    /// The key or prefix.
    pub(super) key: &'a str,
    pub(super) bucket: &'a str,
    pub(super) server: &'a str,
    /// The file with the credentials, unless they come from the environment.
    pub(super) key_file: Option<&'a Path>,
    pub(super) advice: &'a ProviderTerms,
}

impl FailureContext<'_> {
    fn credentials(&self) -> String {
        match self.key_file {
            Some(file) => format!("the credentials in {}", file.display()),
            None => "the credentials from the environment".to_owned(),
        }
    }
}

pub(super) fn classify(failure: &Failure, context: &FailureContext<'_>) -> Error {
    let FailureContext {
        action,
        key,
        bucket,
        server,
        advice,
        ..
    } = *context;
    let (is_permanent, reason) = match failure {
        Failure::Response(response) => return classify_response(response, context),
        Failure::Transport(FailureCause::DnsFailure) if server.ends_with(".core.windows.net") => (
            false,
            format!("cannot resolve {server}; check the account in --object-store"),
        ),
        Failure::Transport(cause) => (cause.is_permanent(), cause.text(server, "--store-ca")),
        Failure::Credentials {
            host,
            metadata,
            failure,
        } => {
            let (is_permanent, cause) = match &**failure {
                Failure::Response(response) => (!response.is_transient(), response.summary(host)),
                // A machine outside of the cloud has no metadata service, so it has no identity.
                Failure::Transport(cause) => (
                    metadata.is_some() || cause.is_permanent(),
                    cause.text(host, "SSL_CERT_FILE"),
                ),
                Failure::Credentials { .. }
                | Failure::InvalidKey(_)
                | Failure::InvalidResponse(_)
                | Failure::UnsortedListing => (false, format!("{host} sent an invalid response")),
            };
            let ProviderTerms {
                identity, roles, ..
            } = advice;
            let fix = format!("set --store-credentials, or {identity} and grant it {roles}");
            (
                is_permanent && *metadata != Some(MetadataState::Unready),
                format!("no credentials were obtained ({cause}); {fix}"),
            )
        }
        Failure::InvalidKey(reason) => {
            let setting = context
                .key_file
                .map_or(advice.variables, |_| "--store-credentials");
            (
                true,
                format!(
                    "cannot use {}: {reason}; check {setting}",
                    context.credentials()
                ),
            )
        }
        Failure::InvalidResponse(what) => {
            (false, format!("the request to {server} failed: {what}"))
        }
        Failure::UnsortedListing => (
            true,
            format!(
                "{server} does not list the keys of {bucket} in order, so objects could be missed; \
                 use a {} without a hierarchical namespace",
                advice.bucket
            ),
        ),
    };
    let error = if is_permanent {
        Error::refused
    } else {
        Error::unavailable
    };
    error(action, key, reason)
}

fn classify_response(response: &ErrorResponse, context: &FailureContext<'_>) -> Error {
    let FailureContext {
        action,
        key,
        bucket,
        server,
        advice,
        ..
    } = *context;
    let summary = response.summary(server);
    let credentials = context.credentials();
    let transient = |reason| {
        let wait = response.retry_after.map(|wait| wait.min(RETRY_AFTER_MAX));
        Error::Unavailable {
            action,
            key: key.to_owned(),
            reason,
            wait,
        }
    };
    let missing_bucket = || {
        format!(
            "{}: the {} {bucket} does not exist at {server}; create it or change --object-store",
            response.summary(server),
            advice.bucket
        )
    };
    let reason = match (response.status, response.code.as_deref()) {
        (404, Some("NoSuchKey" | "BlobNotFound")) => {
            return Error::NotFound {
                key: key.to_owned(),
            };
        }
        (412, None | Some("ConditionNotMet" | "conditionNotMet" | "PreconditionFailed"))
        | (409, Some("BlobAlreadyExists")) => {
            return Error::ConditionFailed {
                key: key.to_owned(),
            };
        }
        // The object has changed between two requests.
        (416, _) => return transient(summary),
        _ if response.is_corrupted => {
            return transient(format!("{summary}: data sent to {server} was corrupted"));
        }
        _ if response.response_code().object_advice().is_some() => summary,
        _ if response.is_transient() => return transient(summary),
        (404, Some("NoSuchBucket" | "ContainerNotFound")) => missing_bucket(),
        // Only an upload or a listing gets here, and neither needs an object to exist.
        (404, None) if response.is_json_api => missing_bucket(),
        (401, _) | (403, Some("AuthenticationFailed" | "SignatureDoesNotMatch")) => {
            format!("{summary}: {credentials} were rejected; check them and the local clock")
        }
        // Google uses the key in its own name, so no role of the caller helps.
        (403, _) if response.is_kms_denial => format!(
            "{summary}: Cloud Storage is not allowed to use the Cloud KMS key of {bucket}; grant \
             roles/cloudkms.cryptoKeyEncrypterDecrypter on that key to the project's Cloud Storage \
             service agent"
        ),
        (403, Some("AuthorizationFailure")) => format!(
            "{summary}; check {credentials}, and that the storage account's firewall admits this \
             network"
        ),
        (403, Some("KeyBasedAuthenticationNotPermitted")) => format!(
            "{summary}; allow shared key access to the storage account, or use a workload identity"
        ),
        (403, Some("insufficientPermissions")) => format!(
            "{summary}: the OAuth scope of {credentials} is too narrow; {}",
            advice.identity
        ),
        (403, Some("AccessDenied" | "forbidden" | "AuthorizationPermissionMismatch")) => format!(
            "{summary}: {credentials} are not allowed to {action} in {bucket}; grant {}",
            advice.roles
        ),
        (407, _) => format!("{summary}; put the proxy's user and password into HTTP_PROXY"),
        _ => summary,
    };
    Error::refused_with(action, key, reason, response.response_code())
}
