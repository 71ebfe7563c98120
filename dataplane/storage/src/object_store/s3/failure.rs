//! Converts S3 failures into object store errors. An error shows the server's status and code, and
//! gives advice only if they identify the cause.

use std::{error::Error as StdError, iter::successors, time::Duration};

use aws_config::imds::client::error::{ImdsError, TokenError};
use aws_credential_types::provider::error::CredentialsError;
use aws_sdk_s3::{
    config::http::HttpResponse,
    error::{ProvideErrorMetadata, SdkError},
    primitives::{DateTime, DateTimeFormat},
};

use super::credentials::{CredentialSource, FileError};
use crate::{
    object_store::{api::Error, response::ResponseCode},
    transport::{FailureCause, cause, sanitize},
};

/// The flag that error messages suggest for the object store's CA.
pub(super) const CA_SETTING: &str = "--store-ca";

/// The longest `Retry-After` delay that is honoured, so that a bad header cannot stop uploads for a
/// day.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);

/// The smallest clock skew that is reported. S3 rejects requests at 15 minutes.
const REPORTED_SKEW_MIN: Duration = Duration::from_secs(60);

/// The reason why an S3 call failed, independent of the SDK's types.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum S3Failure {
    /// The server returned an error response.
    Response(ErrorResponse),
    /// No response was received.
    Transport(FailureCause),
    /// A credentials file is missing or invalid.
    CredentialFiles(String),
    /// The default provider chain returned no credentials.
    Credentials {
        /// Whether retries will fail until the configuration changes.
        is_permanent: bool,
        /// The provider's error, or `None` if no provider is configured.
        cause: Option<String>,
    },
    /// The server reported success, but its response is not valid S3.
    InvalidResponse(&'static str),
    /// A listing is not sorted bytewise by key.
    UnsortedListing,
    /// The requested URL lifetime exceeds the limit for presigned URLs.
    UrlTtlTooLong,
}

/// An error response from the server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ErrorResponse {
    pub(super) status: u16,
    /// The S3 error code, such as `NoSuchKey`.
    pub(super) code: Option<String>,
    pub(super) message: Option<String>,
    /// The bucket's region, if the server reported it.
    pub(super) region: Option<String>,
    /// The server's time in milliseconds since the Unix epoch.
    pub(super) server_ms: Option<u64>,
    /// The retry delay that the server requested.
    pub(super) retry_after: Option<Duration>,
}

impl ErrorResponse {
    fn response_code(&self) -> ResponseCode {
        ResponseCode::new(self.status, self.code.as_deref())
    }
}

/// The call that failed, and the configuration that its error message refers to.
#[derive(Debug)]
pub(super) struct FailureContext<'a> {
    pub(super) action: &'static str,
    /// The key or prefix.
    pub(super) key: &'a str,
    pub(super) bucket: &'a str,
    /// The endpoint or AWS region, for error messages.
    pub(super) server: &'a str,
    /// Whether a custom endpoint is configured instead of AWS.
    pub(super) has_endpoint: bool,
    pub(super) credentials: &'a CredentialSource,
    /// The local time in milliseconds since the Unix epoch.
    pub(super) now_ms: u64,
}

/// Converts a failure into an error with advice. The error never includes a signature that the
/// server echoed.
pub(super) fn classify(failure: &S3Failure, context: &FailureContext<'_>) -> Error {
    let FailureContext {
        action,
        key,
        bucket,
        server,
        ..
    } = *context;
    let (is_permanent, reason) = match failure {
        S3Failure::Response(response) => {
            return classify_code(response, context)
                .unwrap_or_else(|| classify_status(response, context));
        }
        S3Failure::Transport(cause) => (cause.is_permanent(), cause.text(server, CA_SETTING)),
        S3Failure::CredentialFiles(reason) => (
            true,
            format!("cannot read the S3 credentials: {reason}; check --store-credentials"),
        ),
        S3Failure::Credentials {
            is_permanent,
            cause,
        } => {
            let cause = cause
                .as_ref()
                .map_or_else(String::new, |cause| format!(" ({cause})"));
            let advice = "set --store-credentials, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, \
                          or assign a role to this machine or pod";
            (
                *is_permanent,
                format!("no credentials were found{cause}; {advice}"),
            )
        }
        S3Failure::InvalidResponse(what) => (
            false,
            format!("{server} sent {what}; check that it is an S3 server"),
        ),
        S3Failure::UnsortedListing => {
            let advice = "so objects could be missed; use a server with ordered listings";
            (
                true,
                format!("{server} does not list the keys of {bucket} in order, {advice}"),
            )
        }
        S3Failure::UrlTtlTooLong => (
            true,
            "presigned URLs last at most 7 days; reduce the URL lifetime".to_owned(),
        ),
    };
    let error = if is_permanent {
        Error::refused
    } else {
        Error::unavailable
    };
    error(action, key, reason)
}

/// Classifies a response by its HTTP status, if its error code is missing or unknown.
fn classify_status(response: &ErrorResponse, context: &FailureContext<'_>) -> Error {
    let server = context.server;
    let summary = format!("{server} returned {}", describe(response));
    let reason = match response.status {
        408 | 409 | 425 | 429 | 500 | 502..=599 => {
            return retryable_error(context, response, summary);
        }
        412 => {
            return Error::ConditionFailed {
                key: context.key.to_owned(),
            };
        }
        301 | 302 | 307 | 308 => match other_region(response, context) {
            Some(advice) => format!("{summary}: {advice}"),
            None => summary,
        },
        400 if mentions_https(response) => FailureCause::NotHttp.text(server, CA_SETTING),
        // A bare 404 does not mean `NotFound`, because any web server could have sent it.
        404 if response.code.is_none() => {
            format!("{summary} without an S3 error code; check that the endpoint is an S3 server")
        }
        501 => format!("{summary}: a required operation is not supported; use another server"),
        _ => summary,
    };
    Error::refused_with(
        context.action,
        context.key,
        reason,
        response.response_code(),
    )
}

/// Classifies the error codes that S3 servers agree on. The status is ignored because it varies
/// between servers.
fn classify_code(response: &ErrorResponse, context: &FailureContext<'_>) -> Option<Error> {
    let FailureContext {
        action,
        key,
        bucket,
        server,
        ..
    } = *context;
    let credentials = credentials(context);
    let code = response.response_code();
    let transient =
        |why: String| Some(retryable_error(context, response, format!("{code}: {why}")));
    let reason = match response.code.as_deref()? {
        "NoSuchKey" => {
            return Some(Error::NotFound {
                key: key.to_owned(),
            });
        }
        "PreconditionFailed" => {
            return Some(Error::ConditionFailed {
                key: key.to_owned(),
            });
        }
        // It is possible that none of the concurrent puts succeeded.
        "ConditionalRequestConflict" | "OperationAborted" => {
            return transient("a concurrent write was in progress".to_owned());
        }
        "BadDigest"
        | "InvalidDigest"
        | "XAmzContentSHA256Mismatch"
        | "XAmzContentChecksumMismatch"
        | "IncompleteBody"
        | "ChecksumMismatch" => return transient(format!("data sent to {server} was corrupted")),
        "RequestTimeout" => return transient(format!("the upload to {server} was too slow")),
        "SlowDown"
        | "Throttling"
        | "ThrottlingException"
        | "RequestLimitExceeded"
        | "TooManyRequests" => return transient(format!("{server} is throttling")),
        "QuotaExceeded" | "XMinioStorageFull" | "InsufficientStorage" | "ServiceQuotaExceeded" => {
            return transient(format!(
                "{server} is full; free up space or raise the quota"
            ));
        }
        "NoSuchBucket" => format!(
            "the bucket {bucket} does not exist at {server}; create it or change --object-store"
        ),
        "InvalidBucketName" => {
            format!("{server} rejects the name {bucket}; change --object-store")
        }
        "EntityTooLarge" => {
            format!("the object is too large for {server}; reduce the chunk size")
        }
        "AccessDenied" => format!(
            "{credentials} are not allowed to {action} in bucket {bucket}; grant {}, or remove the \
             policy that denies it",
            denied_action(response).unwrap_or_else(|| required_permissions(action))
        ),
        "InvalidAccessKeyId" => {
            format!("{server} does not recognise the access key; check {credentials}")
        }
        "SignatureDoesNotMatch" => {
            // Some servers report clock skew only as a signature mismatch.
            let skew = describe_clock_skew(response, context)
                .map_or(String::new(), |skew| format!("; also, {skew}"));
            format!("the secret key does not match the access key; check {credentials}{skew}")
        }
        "ExpiredToken" | "TokenRefreshRequired" | "InvalidToken" | "InvalidClientTokenId" => {
            format!("the session token is no longer valid; renew {credentials}")
        }
        "RequestTimeTooSkewed" | "RequestExpired" | "RequestInTheFuture" => {
            let unknown = || format!("the local clock differs too much from the clock of {server}");
            describe_clock_skew(response, context).unwrap_or_else(unknown)
                + "; correct the local clock"
        }
        "PermanentRedirect" | "IllegalLocationConstraintException" | "InvalidRegion" => {
            other_region(response, context).unwrap_or_else(|| unknown_region(context))
        }
        // This code has other causes too.
        "AuthorizationHeaderMalformed" => other_region(response, context)?,
        _ => code.object_advice()?.to_owned(),
    };
    Some(Error::refused_with(
        action,
        key,
        format!("{code}: {reason}"),
        code,
    ))
}

/// Names the bucket's region, if the server reported it.
fn other_region(response: &ErrorResponse, context: &FailureContext<'_>) -> Option<String> {
    let reported = response
        .region
        .as_deref()
        .or_else(|| expected_region(response.message.as_deref()?));
    let region = reported.filter(|region| {
        region.len() <= 64
            && region
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    })?;
    Some(format!(
        "the bucket {} is in region {region}; set --store-region {region}",
        context.bucket
    ))
}

fn unknown_region(context: &FailureContext<'_>) -> String {
    let FailureContext {
        bucket,
        server,
        has_endpoint,
        ..
    } = *context;
    if has_endpoint {
        format!(
            "the bucket {bucket} is not served at {server}; check --store-endpoint and \
             --store-region"
        )
    } else {
        format!("the bucket {bucket} is not in this region; change --store-region")
    }
}

/// Extracts the region from "…; the region 'us-east-1' is wrong; expecting 'eu-west-1'".
fn expected_region(message: &str) -> Option<&str> {
    let (_, remainder) = message.split_once("expecting '")?;
    remainder.split_once('\'').map(|(region, _)| region)
}

/// Describes the clock skew, if the server reported its time and the skew is significant.
fn describe_clock_skew(response: &ErrorResponse, context: &FailureContext<'_>) -> Option<String> {
    let server_ms = response.server_ms?;
    let apart = Duration::from_millis(server_ms.abs_diff(context.now_ms));
    if apart < REPORTED_SKEW_MIN {
        return None;
    }
    let direction = if server_ms > context.now_ms {
        "behind"
    } else {
        "ahead of"
    };
    let seconds = apart.as_secs();
    let apart = match seconds {
        0..120 => "1 minute".to_owned(),
        120..3_600 => format!("{} minutes", seconds / 60),
        3_600..7_200 => "1 hour".to_owned(),
        7_200..172_800 => format!("{} hours", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    };
    Some(format!(
        "the local clock is {apart} {direction} the clock of {}",
        context.server
    ))
}

fn credentials(context: &FailureContext<'_>) -> String {
    match context.credentials {
        CredentialSource::Directory(directory) => format!("the credentials in {directory}"),
        CredentialSource::Ambient => "the credentials from the environment".to_owned(),
    }
}

/// Extracts the action from "… is not authorized to perform: kms:Decrypt on resource: …". It can
/// differ from the request's own action, because S3 calls KMS with the caller's permissions.
fn denied_action(response: &ErrorResponse) -> Option<&str> {
    let message = response.message.as_deref()?;
    // For a key that it may not describe, KMS names no action.
    if message.starts_with("The ciphertext refers to a customer master key") {
        return Some("kms:Decrypt");
    }
    let (_, remainder) = message.split_once("not authorized to perform: ")?;
    let action = remainder.split_whitespace().next()?;
    // Nothing else of the message is shown, because servers echo signatures in it.
    let (service, name) = action.split_once(':')?;
    let is_name = (1..=64).contains(&name.len()) && name.bytes().all(|it| it.is_ascii_alphabetic());
    (matches!(service, "s3" | "s3express" | "kms") && is_name).then_some(action)
}

fn required_permissions(action: &str) -> &'static str {
    match action {
        "put" => "s3:PutObject",
        "get" => "s3:GetObject and s3:ListBucket",
        "list" => "s3:ListBucket",
        "delete" => "s3:DeleteObject",
        _ => "s3:GetObject",
    }
}

/// Returns whether a non-S3 response complains about plain HTTP on a TLS port.
fn mentions_https(response: &ErrorResponse) -> bool {
    response.code.is_none()
        && response.message.as_deref().is_some_and(|message| {
            message.contains("HTTPS") || message.contains("TLS") || message.contains("SSL")
        })
}

/// Formats the status, code and message of a response. The message is omitted if it could quote a
/// key or signature.
fn describe(response: &ErrorResponse) -> String {
    let mut text = response.response_code().to_string();
    let quotes_secrets = |text: &str| {
        let text = text.to_ascii_lowercase();
        ["signature", "credential", "token", "secret", "x-amz-"]
            .iter()
            .any(|word| text.contains(word))
    };
    if let Some(message) = response.message.as_deref()
        && !quotes_secrets(message)
    {
        text = format!("{text} ({})", sanitize(message));
    }
    text
}

fn retryable_error(
    context: &FailureContext<'_>,
    response: &ErrorResponse,
    reason: String,
) -> Error {
    let FailureContext { action, key, .. } = context;
    let wait = response.retry_after.map(|wait| wait.min(RETRY_AFTER_MAX));
    Error::Unavailable {
        action,
        key: (*key).to_owned(),
        reason,
        wait,
    }
}

/// The maximum number of bytes of an error response that are inspected.
const BODY_LEN_MAX: usize = 64 << 10;

pub(super) fn from_sdk_error<E>(error: &SdkError<E, HttpResponse>) -> S3Failure
where
    E: ProvideErrorMetadata + StdError + Send + Sync + 'static,
{
    if let Some(failure) = credentials_failure(error) {
        return failure;
    }
    match error {
        SdkError::ServiceError(context) => {
            let code = context.err().code();
            let message = context.err().message();
            if code.is_none() && context.raw().status().is_success() {
                return S3Failure::InvalidResponse("a response that cannot be parsed");
            }
            S3Failure::Response(parse_error_response(context.raw(), code, message))
        }
        SdkError::ResponseError(context) => {
            let response = parse_error_response(context.raw(), None, None);
            if response.status < 300 {
                S3Failure::Transport(as_transient(cause(error)))
            } else {
                S3Failure::Response(response)
            }
        }
        SdkError::TimeoutError(_) => S3Failure::Transport(FailureCause::Timeout),
        SdkError::DispatchFailure(dispatch) if dispatch.is_timeout() => {
            S3Failure::Transport(FailureCause::Timeout)
        }
        SdkError::DispatchFailure(_) | SdkError::ConstructionFailure(_) | _ => {
            S3Failure::Transport(cause(error))
        }
    }
}

/// A response that started successfully and then broke off does not indicate a configuration error.
fn as_transient(cause: FailureCause) -> FailureCause {
    if cause.is_permanent() {
        FailureCause::Closed
    } else {
        cause
    }
}

fn parse_error_response(
    raw: &HttpResponse,
    code: Option<&str>,
    message: Option<&str>,
) -> ErrorResponse {
    let header = |name| raw.headers().get(name);
    let body = raw.body().bytes().unwrap_or_default();
    let body = String::from_utf8_lossy(body.get(..BODY_LEN_MAX).unwrap_or(body));
    let time = |text: &str, format| {
        DateTime::from_str(text, format)
            .ok()?
            .to_millis()
            .ok()?
            .try_into()
            .ok()
    };
    let server_ms = header("date")
        .and_then(|text| time(text, DateTimeFormat::HttpDate))
        .or_else(|| time(xml_element(&body, "ServerTime")?, DateTimeFormat::DateTime));
    let region = header("x-amz-bucket-region").or_else(|| xml_element(&body, "Region"));
    let retry_after = header("retry-after").and_then(|text| text.trim().parse().ok());
    ErrorResponse {
        status: raw.status().as_u16(),
        code: code.map(str::to_owned),
        message: message.map(str::to_owned).or_else(|| plain_text(&body)),
        region: region.map(str::to_owned),
        server_ms,
        retry_after: retry_after.map(Duration::from_secs),
    }
}

/// Returns the start of a plain-text error body, as sent by servers that are not S3.
fn plain_text(body: &str) -> Option<String> {
    let text = body.trim();
    (!text.is_empty() && !text.starts_with('<')).then(|| sanitize(text))
}

/// Returns the text of an XML element that has no children.
fn xml_element<'a>(body: &'a str, name: &str) -> Option<&'a str> {
    let (_, remainder) = body.split_once(&format!("<{name}>"))?;
    let (text, _) = remainder.split_once("</")?;
    Some(text.trim())
}

fn credentials_failure(error: &(dyn StdError + 'static)) -> Option<S3Failure> {
    successors(Some(error), |&error| error.source()).find_map(|error| {
        if let Some(error) = error.downcast_ref::<FileError>() {
            return Some(S3Failure::CredentialFiles(error.to_string()));
        }
        let error = error.downcast_ref::<CredentialsError>()?;
        let wraps_file_error = error
            .source()
            .is_some_and(|source| source.is::<FileError>());
        (!wraps_file_error).then(|| provider_failure(error))
    })
}

/// Classifies a failure of the SDK's default credentials chain.
fn provider_failure(error: &CredentialsError) -> S3Failure {
    if matches!(error, CredentialsError::CredentialsNotLoaded(_)) {
        return S3Failure::Credentials {
            is_permanent: true,
            cause: None,
        };
    }
    if let Some(status) = metadata_status(error) {
        // A 4xx status means another cloud provider, or a metadata service that denies access.
        let is_permanent = (400..500).contains(&status) && status != 429;
        let cause = format!("the instance metadata service returned {status}");
        return S3Failure::Credentials {
            is_permanent,
            cause: Some(cause),
        };
    }
    // Omit the source errors, which could quote the response that held the credentials.
    let cause = Some(sanitize(&error.to_string()));
    let is_permanent = matches!(error, CredentialsError::InvalidConfiguration(_));
    S3Failure::Credentials {
        is_permanent,
        cause,
    }
}

/// Returns the HTTP status with which the instance metadata service rejected the request.
fn metadata_status(error: &CredentialsError) -> Option<u16> {
    for error in successors(error.source(), |&error| error.source()) {
        if let Some(ImdsError::ErrorResponse(refused)) = error.downcast_ref::<ImdsError>() {
            return Some(refused.response().status().as_u16());
        }
        // The SDK requests an IMDSv2 token first.
        if let Some(refused) = error.downcast_ref::<SdkError<TokenError, HttpResponse>>() {
            return refused.raw_response().map(|raw| raw.status().as_u16());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: &str = "https://s3";

    fn context<'a>(action: &'static str, credentials: &'a CredentialSource) -> FailureContext<'a> {
        FailureContext {
            action,
            key: "dev/a",
            bucket: "chunks",
            server: SERVER,
            has_endpoint: true,
            credentials,
            now_ms: 1_000_000_000,
        }
    }

    fn response(status: u16, code: &str) -> S3Failure {
        let code = (!code.is_empty()).then(|| code.to_owned());
        S3Failure::Response(ErrorResponse {
            status,
            code,
            ..ErrorResponse::default()
        })
    }

    /// Classifies a failure of a put.
    fn classify_put(failure: &S3Failure) -> Error {
        let source = CredentialSource::Directory("/keys".to_owned());
        classify(failure, &context("put", &source))
    }

    /// Returns the reason of an [`Error::Refused`].
    fn reason(error: Error) -> String {
        let Error::Refused { reason, .. } = error else {
            panic!("{error:?}")
        };
        reason
    }

    fn unavailable_put(reason: &str) -> Error {
        Error::unavailable("put", "dev/a", reason)
    }

    /// Classifies each response, which is written as a status and an optional code.
    fn classify_each(responses: &str) -> impl Iterator<Item = (&str, Error)> {
        responses.split(", ").map(|text| {
            let (status, code) = text.split_once(' ').unwrap_or((text, ""));
            (text, classify_put(&response(status.parse().unwrap(), code)))
        })
    }

    #[test]
    fn missing_key_and_failed_condition_have_their_own_errors() {
        let key = || "dev/a".to_owned();
        assert_eq!(
            classify_put(&response(404, "NoSuchKey")),
            Error::NotFound { key: key() }
        );
        for (text, error) in classify_each("412 PreconditionFailed, 412") {
            assert_eq!(error, Error::ConditionFailed { key: key() }, "{text}");
        }
    }

    #[test]
    fn known_codes_are_shown_with_advice() {
        for (responses, advice) in [
            (
                "400 InvalidBucketName",
                "https://s3 rejects the name chunks; change --object-store",
            ),
            (
                "403 AccessDenied",
                "the credentials in /keys are not allowed to put in bucket chunks; grant \
                 s3:PutObject, or remove the policy that denies it",
            ),
            (
                "403 InvalidObjectState",
                "the object is archived; restore it, and exclude the prefix from the lifecycle rule",
            ),
            (
                "403 InvalidAccessKeyId",
                "https://s3 does not recognise the access key; check the credentials in /keys",
            ),
            (
                "403 SignatureDoesNotMatch",
                "the secret key does not match the access key; check the credentials in /keys",
            ),
            (
                "403 RequestTimeTooSkewed, 403 RequestExpired, 400 RequestInTheFuture",
                "the local clock differs too much from the clock of https://s3; correct the local \
                 clock",
            ),
            (
                "400 ExpiredToken, 403 ExpiredToken, 400 InvalidToken, 400 TokenRefreshRequired, \
                 403 InvalidClientTokenId",
                "the session token is no longer valid; renew the credentials in /keys",
            ),
            (
                "301 PermanentRedirect, 400 IllegalLocationConstraintException, 400 InvalidRegion",
                "the bucket chunks is not served at https://s3; check --store-endpoint and \
                 --store-region",
            ),
            (
                "400 EntityTooLarge",
                "the object is too large for https://s3; reduce the chunk size",
            ),
        ] {
            for (text, error) in classify_each(responses) {
                assert_eq!(reason(error), format!("{text}: {advice}"));
            }
        }
        assert_eq!(
            reason(classify_put(&response(404, ""))),
            "https://s3 returned 404 without an S3 error code; check that the endpoint is an S3 \
             server"
        );
        assert_eq!(
            reason(classify_put(&response(501, "NotImplemented"))),
            "https://s3 returned 501 NotImplemented: a required operation is not supported; use \
             another server"
        );
    }

    #[test]
    fn unknown_codes_are_shown_without_advice() {
        let responses = "302, 307 Redirect, 400, 400 InvalidRequest, \
                         400 AuthorizationHeaderMalformed, 401 Denied, 403, 403 AccountProblem, \
                         403 AllAccessDisabled, 404 NoSuchThing, 405 MethodNotAllowed, 600";
        for (text, error) in classify_each(responses) {
            assert_eq!(reason(error), format!("{SERVER} returned {text}"));
        }
    }

    #[test]
    fn refusal_keeps_the_code_for_clients() {
        for (text, error) in classify_each("403 AccessDenied, 403 Unknown, 403") {
            let Error::Refused {
                response: Some(response),
                ..
            } = error
            else {
                panic!("{text}")
            };
            assert_eq!(response.explain(), text);
        }
    }

    #[test]
    fn transient_error_responses_are_retryable() {
        for (responses, reason) in [
            (
                "409 ConditionalRequestConflict, 409 OperationAborted",
                "a concurrent write was in progress",
            ),
            (
                "400 BadDigest, 400 InvalidDigest, 400 XAmzContentSHA256Mismatch, \
                 400 XAmzContentChecksumMismatch, 400 ChecksumMismatch, 400 IncompleteBody",
                "data sent to https://s3 was corrupted",
            ),
            (
                "400 RequestTimeout",
                "the upload to https://s3 was too slow",
            ),
            (
                "429 TooManyRequests, 503 SlowDown, 503 Throttling, 400 ThrottlingException, \
                 503 RequestLimitExceeded",
                "https://s3 is throttling",
            ),
            (
                "507 XMinioStorageFull, 507 InsufficientStorage, 403 QuotaExceeded, \
                 400 ServiceQuotaExceeded",
                "https://s3 is full; free up space or raise the quota",
            ),
        ] {
            for (text, error) in classify_each(responses) {
                assert_eq!(error, unavailable_put(&format!("{text}: {reason}")));
            }
        }
        let responses = "408, 409, 425, 429, 500, 500 InternalError, 502, 503 ServiceUnavailable, \
                         503 XMinioServerNotInitialized, 504, 599";
        for (text, error) in classify_each(responses) {
            assert_eq!(error, unavailable_put(&format!("{SERVER} returned {text}")));
        }
    }

    #[test]
    fn other_failures_are_classified_with_advice() {
        use S3Failure::{CredentialFiles, Credentials, Transport};

        let detail = || "detail".to_owned();
        for (failure, is_permanent, advice) in [
            (
                Transport(FailureCause::UntrustedIssuer),
                true,
                "set the correct CA with --store-ca",
            ),
            (
                Transport(FailureCause::HostnameMismatch),
                true,
                "use a name that the certificate lists",
            ),
            (
                Transport(FailureCause::OutsideValidity),
                true,
                "renew it or correct the local clock",
            ),
            (
                Transport(FailureCause::NotTls),
                true,
                "use http:// or another port",
            ),
            (
                Transport(FailureCause::NotHttp),
                true,
                "use https:// if the server has TLS",
            ),
            (
                Transport(FailureCause::Tls(detail())),
                true,
                "handshake with https://s3 failed: detail",
            ),
            (
                Transport(FailureCause::DnsFailure),
                false,
                "resolve https://s3; check the host name",
            ),
            (
                Transport(FailureCause::ConnectRefused),
                false,
                "check the address and that the server",
            ),
            (
                Transport(FailureCause::Unreachable),
                false,
                "no route to https://s3",
            ),
            (
                Transport(FailureCause::Timeout),
                false,
                "https://s3 did not respond in time",
            ),
            (
                Transport(FailureCause::Closed),
                false,
                "https://s3 closed the connection",
            ),
            (
                Transport(FailureCause::Other(detail())),
                false,
                "https://s3: detail",
            ),
            (
                CredentialFiles(detail()),
                true,
                "detail; check --store-credentials",
            ),
            (
                Credentials {
                    is_permanent: true,
                    cause: None,
                },
                true,
                "found; set --store-credentials",
            ),
            (
                Credentials {
                    is_permanent: false,
                    cause: Some(detail()),
                },
                false,
                "(detail); set",
            ),
            (
                S3Failure::InvalidResponse("detail"),
                false,
                "https://s3 sent detail; check that it is an S3 server",
            ),
            (
                S3Failure::UnsortedListing,
                true,
                "does not list the keys of chunks in order",
            ),
            (
                S3Failure::UrlTtlTooLong,
                true,
                "at most 7 days; reduce the URL lifetime",
            ),
        ] {
            let error = classify_put(&failure);
            assert_eq!(
                matches!(error, Error::Refused { .. }),
                is_permanent,
                "{error:?}"
            );
            assert_eq!(
                matches!(error, Error::Unavailable { .. }),
                !is_permanent,
                "{error:?}"
            );
            assert!(error.to_string().contains(advice), "{error}");
        }
    }

    #[test]
    fn missing_bucket_is_reported_for_every_call() {
        for action in ["put", "get", "list", "delete", "locate"] {
            let error = classify(
                &response(404, "NoSuchBucket"),
                &context(action, &CredentialSource::Ambient),
            );
            let expected = format!(
                "{action} dev/a was refused: 404 NoSuchBucket: the bucket chunks does not exist at \
                 {SERVER}; create it or change --object-store"
            );
            assert_eq!(error.to_string(), expected);
        }
    }

    #[test]
    fn access_denied_names_the_missing_permission() {
        for (action, permission) in [
            ("put", "s3:PutObject"),
            ("get", "s3:GetObject and s3:ListBucket"),
            ("list", "s3:ListBucket"),
            ("delete", "s3:DeleteObject"),
        ] {
            let error = classify(
                &response(403, "AccessDenied"),
                &context(action, &CredentialSource::Ambient),
            );
            let expected = format!(
                "{action} dev/a was refused: 403 AccessDenied: the credentials from the \
                 environment are not allowed to {action} in bucket chunks; grant {permission}, or \
                 remove the policy that denies it"
            );
            assert_eq!(error.to_string(), expected);
        }
    }

    #[test]
    fn access_denied_names_the_action_in_the_message() {
        let denied = |action| format!("User: w is not authorized to perform: {action} on resource");
        for (message, permission) in [
            (denied("kms:GenerateDataKey"), "kms:GenerateDataKey"),
            (denied("s3:ListBucket"), "s3:ListBucket"),
            (
                "The ciphertext refers to a customer master key that does not exist".to_owned(),
                "kms:Decrypt",
            ),
            (denied("kms:Signature=abc"), "s3:PutObject"),
            (denied("token:abc"), "s3:PutObject"),
            (denied("kms:"), "s3:PutObject"),
            ("Access Denied".to_owned(), "s3:PutObject"),
        ] {
            let failure = S3Failure::Response(ErrorResponse {
                status: 403,
                code: Some("AccessDenied".to_owned()),
                message: Some(message),
                ..ErrorResponse::default()
            });
            let expected = format!(
                "403 AccessDenied: the credentials in /keys are not allowed to put in bucket \
                 chunks; grant {permission}, or remove the policy that denies it"
            );
            assert_eq!(reason(classify_put(&failure)), expected);
        }
    }

    #[test]
    fn wrong_region_error_names_the_correct_region() {
        let reported = |region: Option<&str>, message: Option<&str>, has_endpoint| {
            let failure = S3Failure::Response(ErrorResponse {
                status: 400,
                code: Some("InvalidRegion".to_owned()),
                region: region.map(str::to_owned),
                message: message.map(str::to_owned),
                ..ErrorResponse::default()
            });
            let source = CredentialSource::Ambient;
            reason(classify(
                &failure,
                &FailureContext {
                    has_endpoint,
                    ..context("get", &source)
                },
            ))
        };
        let expected_text = "400 InvalidRegion: the bucket chunks is in region eu-west-1; set --store-region eu-west-1";
        assert_eq!(reported(Some("eu-west-1"), None, false), expected_text);
        let message = "the region 'us-east-1' is wrong; expecting 'eu-west-1'";
        assert_eq!(reported(None, Some(message), false), expected_text);
        let unknown =
            "400 InvalidRegion: the bucket chunks is not in this region; change --store-region";
        assert_eq!(reported(None, Some("the region is wrong"), false), unknown);
        assert_eq!(reported(Some("eu west; rm -r"), None, false), unknown);
        assert_eq!(reported(None, None, false), unknown);
    }

    #[test]
    fn clock_skew_error_includes_the_difference() {
        let minutes = |minutes: i64, code: &str| {
            let server_ms = 1_000_000_000 + minutes * 60_000;
            let failure = S3Failure::Response(ErrorResponse {
                status: 403,
                code: Some(code.to_owned()),
                server_ms: Some(u64::try_from(server_ms).unwrap()),
                ..ErrorResponse::default()
            });
            reason(classify_put(&failure))
        };
        for (difference, expected) in [
            (16, "16 minutes behind"),
            (-16, "16 minutes ahead of"),
            (59, "59 minutes behind"),
            (60, "1 hour behind"),
            (119, "1 hour behind"),
            (120, "2 hours behind"),
            (24 * 60, "24 hours behind"),
            (-48 * 60 + 1, "47 hours ahead of"),
            (-48 * 60, "2 days ahead of"),
        ] {
            assert_eq!(
                minutes(difference, "RequestTimeTooSkewed"),
                format!(
                    "403 RequestTimeTooSkewed: the local clock is {expected} the clock of \
                     {SERVER}; correct the local clock"
                )
            );
        }
        let key = "403 SignatureDoesNotMatch: the secret key does not match the access key; check \
                   the credentials in /keys";
        assert_eq!(minutes(0, "SignatureDoesNotMatch"), key);
        assert_eq!(
            minutes(24 * 60, "SignatureDoesNotMatch"),
            format!("{key}; also, the local clock is 24 hours behind the clock of {SERVER}")
        );
    }

    #[test]
    fn retry_after_is_capped() {
        let wait = |status, seconds| {
            let failure = S3Failure::Response(ErrorResponse {
                status,
                retry_after: Some(Duration::from_secs(seconds)),
                ..ErrorResponse::default()
            });
            classify_put(&failure).wait()
        };
        for status in [429, 503, 500] {
            assert_eq!(wait(status, 0), Some(Duration::ZERO));
            assert_eq!(wait(status, 300), Some(Duration::from_secs(300)));
            assert_eq!(wait(status, 301), Some(Duration::from_secs(300)));
        }
        assert_eq!(wait(403, 5), None, "a permanent error has no retry delay");
    }

    #[test]
    fn server_messages_are_quoted_unless_sensitive() {
        let describe = |message: &str| {
            let failure = S3Failure::Response(ErrorResponse {
                status: 500,
                code: Some("InternalError".to_owned()),
                message: Some(message.to_owned()),
                ..ErrorResponse::default()
            });
            classify_put(&failure).to_string()
        };
        assert!(
            describe("no free volumes left").contains("500 InternalError (no free volumes left)")
        );
        for secret in [
            "StringToSign AWS4-HMAC-SHA256, Signature=abc",
            "X-Amz-Credential=AKIA/2026",
            "the token abc is bad",
            "secret abc",
        ] {
            assert!(
                describe(secret).ends_with("returned 500 InternalError"),
                "{}",
                describe(secret)
            );
        }
        let long = describe(&"a".repeat(10_000));
        assert!(long.len() < 400, "{} bytes", long.len());
        assert!(!describe("two\nlines").contains('\n'));
        let invalid_code = response(500, "<script>");
        assert_eq!(
            classify_put(&invalid_code),
            unavailable_put("https://s3 returned 500")
        );
    }

    #[test]
    fn plain_http_to_tls_port_is_diagnosed() {
        let failure = |message: &str| {
            let message = Some(message.to_owned());
            reason(classify_put(&S3Failure::Response(ErrorResponse {
                status: 400,
                message,
                ..ErrorResponse::default()
            })))
        };
        assert_eq!(
            failure("Client sent an HTTP request to an HTTPS server."),
            "https://s3 does not speak plain HTTP; use https:// if the server has TLS"
        );
        assert_eq!(
            failure("bad request"),
            "https://s3 returned 400 (bad request)"
        );
    }
}
