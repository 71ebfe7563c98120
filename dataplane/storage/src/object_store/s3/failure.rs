//! Converts S3 failures into object store errors that explain how to fix the problem.

use std::{error::Error as StdError, time::Duration};

use aws_config::imds::client::error::{ImdsError, TokenError};
use aws_credential_types::provider::error::CredentialsError;
use aws_sdk_s3::{
    config::http::HttpResponse,
    error::{ProvideErrorMetadata, SdkError},
    primitives::{DateTime, DateTimeFormat},
};

use super::credentials::{FileError, Source};
use crate::{
    object_store::api::Error,
    transport::{Cause, cause, shortened},
};

/// The flag that error messages suggest for the object store's CA.
pub(super) const CA_SETTING: &str = "--s3-ca";

/// The longest `Retry-After` delay that is honoured, so that a bad header cannot stop uploads for a
/// day.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);

/// The smallest clock skew that is reported. S3 rejects requests at 15 minutes.
const SKEW_TOLD_MIN: Duration = Duration::from_secs(60);

/// The reason why an S3 call failed, independent of the SDK's types.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The server returned an error response.
    Answer(Answer),
    /// No response was received.
    Transport(Cause),
    /// A credentials file is missing or invalid.
    CredentialFiles(String),
    /// The default provider chain returned no credentials.
    Credentials {
        /// Whether retries will fail until the configuration changes.
        is_lasting: bool,
        /// The provider's error, or `None` if no provider is configured.
        cause: Option<String>,
    },
    /// The server reported success, but its response is not valid S3.
    Unusable(&'static str),
    /// A listing is not sorted bytewise by key.
    Unordered,
    /// The requested URL lifetime exceeds the limit for presigned URLs.
    LifeTooLong,
}

/// An error response from the server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Answer {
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

/// The call that failed, and the configuration that its error message refers to.
#[derive(Debug)]
pub(super) struct Context<'a> {
    pub(super) action: &'static str,
    /// The key or prefix.
    pub(super) key: &'a str,
    pub(super) bucket: &'a str,
    /// The endpoint or AWS region, for error messages.
    pub(super) place: &'a str,
    /// Whether a custom endpoint is configured instead of AWS.
    pub(super) has_endpoint: bool,
    pub(super) credentials: &'a Source,
    /// The local time in milliseconds since the Unix epoch.
    pub(super) now_ms: u64,
}

/// Converts a failure into an error with advice. The error never includes a signature that the
/// server echoed.
pub(super) fn classify(failure: &Failure, context: &Context<'_>) -> Error {
    let Context { bucket, place, .. } = context;
    match failure {
        Failure::Answer(answer) => of_answer(answer, context),
        Failure::Transport(cause) => {
            let text = cause.text(place, CA_SETTING);
            if cause.is_lasting() { refused(context, text) } else { unavailable(context, text) }
        }
        Failure::CredentialFiles(reason) => refused(
            context,
            format!("the credentials cannot be read: {reason}; see --s3-credentials"),
        ),
        Failure::Credentials { is_lasting, cause } => {
            let cause = cause.as_ref().map_or_else(String::new, |cause| format!(", {cause}"));
            let text = format!(
                "no credentials were found{cause}: give --s3-credentials, set AWS_ACCESS_KEY_ID and \
                 AWS_SECRET_ACCESS_KEY, or give this machine or pod a role"
            );
            if *is_lasting { refused(context, text) } else { unavailable(context, text) }
        }
        Failure::Unusable(what) => {
            unavailable(context, format!("{place} sent {what}; is it an S3 server?"))
        }
        Failure::Unordered => refused(
            context,
            format!(
                "{place} does not list the keys of {bucket} in order, so objects could be missed; \
                 use a server that does"
            ),
        ),
        Failure::LifeTooLong => {
            refused(context, "a URL lives at most 7 days; shorten the life of URLs".to_owned())
        }
    }
}

fn of_answer(answer: &Answer, context: &Context<'_>) -> Error {
    let code = answer.code.as_deref().unwrap_or_default();
    if let Some(error) = of_code(code, answer, context) {
        return error;
    }
    let place = context.place;
    let said = said(answer);
    match answer.status {
        301 | 302 | 307 | 308 => refused(context, wrong_region(answer, context)),
        // A bare 404 does not mean `NotFound`, because any web server could have sent it.
        404 => refused(
            context,
            format!("{place} answered {said}, which says nothing of a bucket; is it an S3 server?"),
        ),
        // S3 servers include an error code. A TLS port that receives plain HTTP does not.
        400 if speaks_of_https(answer)
            || (answer.code.is_none() && place.starts_with("http://")) =>
        {
            refused(context, Cause::NotHttp.text(place, CA_SETTING))
        }
        401 | 403 => {
            refused(context, format!("{place} answered {said}; check {}", credentials(context)))
        }
        408 | 409 | 425 | 429 => waiting(context, answer, format!("{place} answered {said}")),
        412 => Error::ConditionFailed { key: context.key.to_owned() },
        501 => refused(
            context,
            format!("{place} answered {said}: it lacks a call that is needed; use another server"),
        ),
        500..=599 => waiting(context, answer, format!("{place} answered {said}")),
        _ => refused(context, format!("{place} answered {said}")),
    }
}

/// Classifies the error codes that S3 servers agree on. The status is ignored because it varies
/// between servers.
#[expect(clippy::too_many_lines, reason = "one table, read from top to bottom")]
fn of_code(code: &str, answer: &Answer, context: &Context<'_>) -> Option<Error> {
    let Context { bucket, place, action, .. } = context;
    Some(match code {
        "NoSuchKey" => Error::NotFound { key: context.key.to_owned() },
        "NoSuchBucket" => refused(
            context,
            format!(
                "the bucket {bucket} does not exist at {place}; create it or change --object-store"
            ),
        ),
        "InvalidBucketName" => refused(
            context,
            format!("{place} takes no bucket of the name {bucket}; change --object-store"),
        ),
        "PreconditionFailed" => Error::ConditionFailed { key: context.key.to_owned() },
        // It is possible that none of the concurrent puts succeeded.
        "ConditionalRequestConflict" | "OperationAborted" => {
            waiting(context, answer, "another write to it was under way".to_owned())
        }
        "AccessDenied" | "AccountProblem" | "AllAccessDisabled" => refused(
            context,
            format!(
                "{} may not {action} in bucket {bucket}; grant {}",
                credentials(context),
                rights(action)
            ),
        ),
        "InvalidAccessKeyId" => refused(
            context,
            format!("{place} does not recognise the access key; check {}", credentials(context)),
        ),
        "SignatureDoesNotMatch" => {
            let text = format!(
                "the secret key does not match the access key; check {}",
                credentials(context)
            );
            // Some servers report clock skew only as a signature mismatch.
            refused(
                context,
                skew(answer, context).map_or(text.clone(), |skew| format!("{text}; and {skew}")),
            )
        }
        "ExpiredToken" | "TokenRefreshRequired" | "InvalidToken" | "InvalidClientTokenId" => {
            refused(
                context,
                format!("the session token is not valid any more; renew {}", credentials(context)),
            )
        }
        "RequestTimeTooSkewed" | "RequestExpired" | "RequestInTheFuture" => refused(
            context,
            skew(answer, context).unwrap_or_else(|| {
                format!("the clock of this machine and that of {place} are too far apart")
            }) + "; correct the local clock",
        ),
        "PermanentRedirect"
        | "TemporaryRedirect"
        | "Redirect"
        | "AuthorizationHeaderMalformed"
        | "IllegalLocationConstraintException"
        | "InvalidRegion" => refused(context, wrong_region(answer, context)),
        // The body was corrupted in transit, so a retry may succeed.
        "BadDigest"
        | "InvalidDigest"
        | "XAmzContentSHA256Mismatch"
        | "XAmzContentChecksumMismatch"
        | "IncompleteBody"
        | "ChecksumMismatch" => {
            waiting(context, answer, format!("the bytes were changed on their way to {place}"))
        }
        "RequestTimeout" => {
            waiting(context, answer, format!("the bytes came to {place} too slowly"))
        }
        "SlowDown"
        | "Throttling"
        | "ThrottlingException"
        | "RequestLimitExceeded"
        | "TooManyRequests"
        | "ServiceUnavailable"
        | "XMinioServerNotInitialized" => {
            waiting(context, answer, format!("{place} asks for fewer requests"))
        }
        "EntityTooLarge" => {
            refused(context, format!("{place} takes no object so large; make chunks smaller"))
        }
        "QuotaExceeded" | "XMinioStorageFull" | "InsufficientStorage" | "ServiceQuotaExceeded" => {
            waiting(context, answer, format!("{place} is full; give it room"))
        }
        _ => return None,
    })
}

fn wrong_region(answer: &Answer, context: &Context<'_>) -> String {
    let Context { bucket, place, has_endpoint, .. } = context;
    let told = answer.region.as_deref().or_else(|| expected_region(answer.message.as_deref()?));
    let told = told.filter(|region| {
        region.len() <= 64
            && region.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    });
    match told {
        Some(region) => {
            format!("the bucket {bucket} is in region {region}; give --s3-region {region}")
        }
        None if *has_endpoint => format!(
            "the bucket {bucket} is not served at {place}; check --s3-endpoint and --s3-region"
        ),
        None => format!("the bucket {bucket} is not in this region; change --s3-region"),
    }
}

/// Extracts the region from "…; the region 'us-east-1' is wrong; expecting 'eu-west-1'".
fn expected_region(message: &str) -> Option<&str> {
    let (_, rest) = message.split_once("expecting '")?;
    rest.split_once('\'').map(|(region, _)| region)
}

/// Describes the clock skew, if the server reported its time and the skew is significant.
fn skew(answer: &Answer, context: &Context<'_>) -> Option<String> {
    let server_ms = answer.server_ms?;
    let apart = Duration::from_millis(server_ms.abs_diff(context.now_ms));
    if apart < SKEW_TOLD_MIN {
        return None;
    }
    let direction = if server_ms > context.now_ms { "behind" } else { "ahead of" };
    let seconds = apart.as_secs();
    let apart = match seconds {
        0..3_600 => format!("{} minutes", seconds / 60),
        3_600..172_800 => format!("{} hours", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    };
    Some(format!("the clock of this machine is {apart} {direction} that of {}", context.place))
}

fn credentials(context: &Context<'_>) -> String {
    match context.credentials {
        Source::Directory(directory) => format!("the credentials in {directory}"),
        Source::Ambient => "the credentials of this machine's environment".to_owned(),
    }
}

fn rights(action: &str) -> &'static str {
    match action {
        "put" => "s3:PutObject",
        "get" => "s3:GetObject and s3:ListBucket",
        "list" => "s3:ListBucket",
        "delete" => "s3:DeleteObject",
        _ => "s3:GetObject",
    }
}

/// Returns whether a non-S3 response complains about plain HTTP on a TLS port.
fn speaks_of_https(answer: &Answer) -> bool {
    answer.code.is_none()
        && answer.message.as_deref().is_some_and(|message| {
            message.contains("HTTPS") || message.contains("TLS") || message.contains("SSL")
        })
}

/// Formats the status, code and message of a response. The message is omitted if it could quote a
/// key or signature.
fn said(answer: &Answer) -> String {
    let mut said = format!("{}", answer.status);
    if let Some(code) = answer.code.as_deref()
        && code.len() <= 64
        && code.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
    {
        said = format!("{said} {code}");
    }
    let quotes_secrets = |text: &str| {
        let text = text.to_ascii_lowercase();
        ["signature", "credential", "token", "secret", "x-amz-"]
            .iter()
            .any(|word| text.contains(word))
    };
    if let Some(message) = answer.message.as_deref()
        && !quotes_secrets(message)
    {
        said = format!("{said} ({})", shortened(message));
    }
    said
}

fn waiting(context: &Context<'_>, answer: &Answer, reason: String) -> Error {
    let Context { action, key, .. } = context;
    let wait = answer.retry_after.map(|wait| wait.min(RETRY_AFTER_MAX));
    Error::Unavailable { action, key: (*key).to_owned(), reason, wait }
}

fn unavailable(context: &Context<'_>, reason: String) -> Error {
    waiting(context, &Answer::default(), reason)
}

fn refused(context: &Context<'_>, reason: String) -> Error {
    Error::Refused { action: context.action, key: context.key.to_owned(), reason }
}

/// The maximum number of bytes of an error response that are inspected.
const BODY_LEN_MAX: usize = 64 << 10;

pub(super) fn from_sdk_error<E>(error: &SdkError<E, HttpResponse>) -> Failure
where
    E: ProvideErrorMetadata + StdError + Send + Sync + 'static,
{
    if let Some(failure) = of_credentials(error) {
        return failure;
    }
    match error {
        SdkError::ServiceError(context) => {
            let (code, message) = (context.err().code(), context.err().message());
            if code.is_none() && context.raw().status().is_success() {
                return Failure::Unusable("a response that cannot be parsed");
            }
            Failure::Answer(parse_error_response(context.raw(), code, message))
        }
        SdkError::ResponseError(context) => {
            let answer = parse_error_response(context.raw(), None, None);
            if answer.status < 300 {
                Failure::Transport(lasting_is_passing(cause(error)))
            } else {
                Failure::Answer(answer)
            }
        }
        SdkError::TimeoutError(_) => Failure::Transport(Cause::Timeout),
        SdkError::DispatchFailure(dispatch) if dispatch.is_timeout() => {
            Failure::Transport(Cause::Timeout)
        }
        SdkError::DispatchFailure(_) | SdkError::ConstructionFailure(_) | _ => {
            Failure::Transport(cause(error))
        }
    }
}

/// A response that started successfully and then broke off does not indicate a configuration error.
fn lasting_is_passing(cause: Cause) -> Cause {
    if cause.is_lasting() { Cause::Closed } else { cause }
}

fn parse_error_response(raw: &HttpResponse, code: Option<&str>, message: Option<&str>) -> Answer {
    let header = |name| raw.headers().get(name);
    let body = raw.body().bytes().unwrap_or_default();
    let body = String::from_utf8_lossy(body.get(..BODY_LEN_MAX).unwrap_or(body));
    let time = |text: &str, format| {
        DateTime::from_str(text, format).ok()?.to_millis().ok()?.try_into().ok()
    };
    let server_ms = header("date")
        .and_then(|text| time(text, DateTimeFormat::HttpDate))
        .or_else(|| time(element(&body, "ServerTime")?, DateTimeFormat::DateTime));
    let region = header("x-amz-bucket-region").or_else(|| element(&body, "Region"));
    let retry_after = header("retry-after").and_then(|text| text.trim().parse().ok());
    Answer {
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
    (!text.is_empty() && !text.starts_with('<')).then(|| shortened(text))
}

/// Returns the text of an XML element that has no children.
fn element<'a>(body: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = body.split_once(&format!("<{name}>"))?;
    let (text, _) = rest.split_once("</")?;
    Some(text.trim())
}

fn of_credentials(error: &(dyn StdError + 'static)) -> Option<Failure> {
    let mut current = Some(error);
    while let Some(error) = current {
        if let Some(error) = error.downcast_ref::<FileError>() {
            return Some(Failure::CredentialFiles(error.to_string()));
        }
        if let Some(found) = error.downcast_ref::<CredentialsError>() {
            if found.source().is_some_and(|source| source.is::<FileError>()) {
                current = found.source();
                continue;
            }
            return Some(of_provider(found));
        }
        current = error.source();
    }
    None
}

/// Classifies a failure of the SDK's default credentials chain.
fn of_provider(error: &CredentialsError) -> Failure {
    if matches!(error, CredentialsError::CredentialsNotLoaded(_)) {
        return Failure::Credentials { is_lasting: true, cause: None };
    }
    if let Some(status) = metadata_status(error) {
        // A 4xx status means another cloud provider, or a metadata service that denies access.
        let is_lasting = (400..500).contains(&status) && status != 429;
        let cause = format!("the instance metadata service returned {status}");
        return Failure::Credentials { is_lasting, cause: Some(cause) };
    }
    // Omit the source errors, which could quote the response that held the credentials.
    let cause = Some(shortened(&error.to_string()));
    let is_lasting = matches!(error, CredentialsError::InvalidConfiguration(_));
    Failure::Credentials { is_lasting, cause }
}

/// Returns the HTTP status with which the instance metadata service rejected the request.
fn metadata_status(error: &CredentialsError) -> Option<u16> {
    let mut current = error.source();
    while let Some(error) = current {
        if let Some(ImdsError::ErrorResponse(refused)) = error.downcast_ref::<ImdsError>() {
            return Some(refused.response().status().as_u16());
        }
        // The SDK requests an IMDSv2 token first.
        if let Some(refused) = error.downcast_ref::<SdkError<TokenError, HttpResponse>>() {
            return refused.raw_response().map(|raw| raw.status().as_u16());
        }
        current = error.source();
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLACE: &str = "https://s3.example:9000";

    fn context<'a>(action: &'static str, credentials: &'a Source) -> Context<'a> {
        Context {
            action,
            key: "dev/a",
            bucket: "chunks",
            place: PLACE,
            has_endpoint: true,
            credentials,
            now_ms: 1_000_000_000,
        }
    }

    fn answer(status: u16, code: &str) -> Failure {
        let code = (!code.is_empty()).then(|| code.to_owned());
        Failure::Answer(Answer { status, code, ..Answer::default() })
    }

    /// Classifies a failure of a put.
    fn of_put(failure: &Failure) -> Error {
        let source = Source::Directory("/keys".to_owned());
        classify(failure, &context("put", &source))
    }

    /// Returns the reason of an [`Error::Refused`].
    fn reason(error: Error) -> String {
        let Error::Refused { reason, .. } = error else { panic!("{error:?}") };
        reason
    }

    fn refused_put(reason: &str) -> Error {
        Error::Refused { action: "put", key: "dev/a".to_owned(), reason: reason.to_owned() }
    }

    fn unavailable_put(reason: &str) -> Error {
        let (action, key, reason) = ("put", "dev/a".to_owned(), reason.to_owned());
        Error::Unavailable { action, key, reason, wait: None }
    }

    #[test]
    #[expect(clippy::too_many_lines, reason = "one table, read from top to bottom")]
    fn error_responses_are_classified_with_advice() {
        let changed = "the bytes were changed on their way to https://s3.example:9000";
        let slow = "https://s3.example:9000 asks for fewer requests";
        let full = "https://s3.example:9000 is full; give it room";
        let token = "the session token is not valid any more; renew the credentials in /keys";
        let region = "the bucket chunks is not served at https://s3.example:9000; check --s3-endpoint \
                      and --s3-region";
        let clock = "the clock of this machine and that of https://s3.example:9000 are too far apart; \
             correct the local clock";
        let denied = "the credentials in /keys may not put in bucket chunks; grant s3:PutObject";
        let conflict = "another write to it was under way";
        for (status, code, expected) in [
            (404, "NoSuchKey", Error::NotFound { key: "dev/a".to_owned() }),
            (
                404,
                "NoSuchBucket",
                refused_put(
                    "the bucket chunks does not exist at https://s3.example:9000; create it or change \
                     --object-store",
                ),
            ),
            (
                400,
                "InvalidBucketName",
                refused_put(
                    "https://s3.example:9000 takes no bucket of the name chunks; change --object-store",
                ),
            ),
            (
                404,
                "",
                refused_put(
                    "https://s3.example:9000 returned 404, which says nothing of a bucket; is it \
                     an S3 server?",
                ),
            ),
            (412, "PreconditionFailed", Error::ConditionFailed { key: "dev/a".to_owned() }),
            (412, "", Error::ConditionFailed { key: "dev/a".to_owned() }),
            (409, "ConditionalRequestConflict", unavailable_put(conflict)),
            (409, "OperationAborted", unavailable_put(conflict)),
            (409, "", unavailable_put("https://s3.example:9000 returned 409")),
            (403, "AccessDenied", refused_put(denied)),
            (403, "AllAccessDisabled", refused_put(denied)),
            (403, "AccountProblem", refused_put(denied)),
            (
                403,
                "InvalidAccessKeyId",
                refused_put(
                    "https://s3.example:9000 does not recognise the access key; check the \
                     credentials in /keys",
                ),
            ),
            (
                403,
                "SignatureDoesNotMatch",
                refused_put(
                    "the secret key does not match the access key; check the credentials in /keys",
                ),
            ),
            (403, "RequestTimeTooSkewed", refused_put(clock)),
            (403, "RequestExpired", refused_put(clock)),
            (400, "RequestInTheFuture", refused_put(clock)),
            (400, "ExpiredToken", refused_put(token)),
            (403, "ExpiredToken", refused_put(token)),
            (400, "InvalidToken", refused_put(token)),
            (400, "TokenRefreshRequired", refused_put(token)),
            (403, "InvalidClientTokenId", refused_put(token)),
            (
                403,
                "",
                refused_put("https://s3.example:9000 returned 403; check the credentials in /keys"),
            ),
            (
                401,
                "Unauthorized",
                refused_put(
                    "https://s3.example:9000 returned 401 Unauthorized; check the credentials in \
                     /keys",
                ),
            ),
            (301, "PermanentRedirect", refused_put(region)),
            (307, "TemporaryRedirect", refused_put(region)),
            (307, "Redirect", refused_put(region)),
            (308, "", refused_put(region)),
            (302, "", refused_put(region)),
            (301, "", refused_put(region)),
            (307, "", refused_put(region)),
            (400, "AuthorizationHeaderMalformed", refused_put(region)),
            (400, "IllegalLocationConstraintException", refused_put(region)),
            (400, "InvalidRegion", refused_put(region)),
            (400, "BadDigest", unavailable_put(changed)),
            (400, "InvalidDigest", unavailable_put(changed)),
            (400, "XAmzContentSHA256Mismatch", unavailable_put(changed)),
            (400, "XAmzContentChecksumMismatch", unavailable_put(changed)),
            (400, "ChecksumMismatch", unavailable_put(changed)),
            (400, "IncompleteBody", unavailable_put(changed)),
            (
                400,
                "RequestTimeout",
                unavailable_put("the bytes came to https://s3.example:9000 too slowly"),
            ),
            (
                400,
                "EntityTooLarge",
                refused_put(
                    "https://s3.example:9000 takes no object so large; make chunks smaller",
                ),
            ),
            (
                400,
                "InvalidRequest",
                refused_put("https://s3.example:9000 returned 400 InvalidRequest"),
            ),
            (400, "", refused_put("https://s3.example:9000 returned 400")),
            (
                405,
                "MethodNotAllowed",
                refused_put("https://s3.example:9000 returned 405 MethodNotAllowed"),
            ),
            (408, "", unavailable_put("https://s3.example:9000 returned 408")),
            (425, "", unavailable_put("https://s3.example:9000 returned 425")),
            (429, "", unavailable_put("https://s3.example:9000 returned 429")),
            (429, "TooManyRequests", unavailable_put(slow)),
            (503, "SlowDown", unavailable_put(slow)),
            (503, "ServiceUnavailable", unavailable_put(slow)),
            (503, "Throttling", unavailable_put(slow)),
            (400, "ThrottlingException", unavailable_put(slow)),
            (503, "RequestLimitExceeded", unavailable_put(slow)),
            (503, "XMinioServerNotInitialized", unavailable_put(slow)),
            (507, "XMinioStorageFull", unavailable_put(full)),
            (507, "InsufficientStorage", unavailable_put(full)),
            (403, "QuotaExceeded", unavailable_put(full)),
            (400, "ServiceQuotaExceeded", unavailable_put(full)),
            (
                500,
                "InternalError",
                unavailable_put("https://s3.example:9000 returned 500 InternalError"),
            ),
            (500, "", unavailable_put("https://s3.example:9000 returned 500")),
            (502, "", unavailable_put("https://s3.example:9000 returned 502")),
            (504, "", unavailable_put("https://s3.example:9000 returned 504")),
            (599, "", unavailable_put("https://s3.example:9000 returned 599")),
            (600, "", refused_put("https://s3.example:9000 answered 600")),
            (
                501,
                "NotImplemented",
                refused_put(
                    "https://s3.example:9000 returned 501 NotImplemented: it lacks a call that \
                     is needed; use another server",
                ),
            ),
        ] {
            assert_eq!(of_put(&answer(status, code)), expected, "{status} {code}");
        }
    }

    #[test]
    #[expect(clippy::too_many_lines, reason = "one table, read from top to bottom")]
    fn other_failures_are_classified_with_advice() {
        for (failure, expected) in [
            (
                Failure::Transport(Cause::UntrustedIssuer),
                refused_put(
                    "the certificate of https://s3.example:9000 is signed by an untrusted CA; \
                     set the correct CA with --s3-ca",
                ),
            ),
            (
                Failure::Transport(Cause::WrongName),
                refused_put(
                    "the certificate of https://s3.example:9000 does not match the host name; \
                     use a name that the certificate lists, or reissue it for this one",
                ),
            ),
            (
                Failure::Transport(Cause::NotValidNow),
                refused_put(
                    "the certificate of https://s3.example:9000 has expired or is not yet valid; \
                     renew it or correct the local clock",
                ),
            ),
            (
                Failure::Transport(Cause::NotTls),
                refused_put(
                    "https://s3.example:9000 does not speak TLS; use http:// or another port",
                ),
            ),
            (
                Failure::Transport(Cause::NotHttp),
                refused_put(
                    "https://s3.example:9000 does not speak plain HTTP; use https:// if it has TLS",
                ),
            ),
            (
                Failure::Transport(Cause::Tls("odd".to_owned())),
                refused_put("the TLS handshake with https://s3.example:9000 failed: odd"),
            ),
            (
                Failure::Transport(Cause::NameUnknown),
                unavailable_put("the name of https://s3.example:9000 check the host name"),
            ),
            (
                Failure::Transport(Cause::ConnectRefused),
                unavailable_put(
                    "connection refused by https://s3.example:9000; is the address right and the \
                     server running?",
                ),
            ),
            (
                Failure::Transport(Cause::Unreachable),
                unavailable_put("no route to https://s3.example:9000"),
            ),
            (
                Failure::Transport(Cause::Timeout),
                unavailable_put("https://s3.example:9000 did not respond in time"),
            ),
            (
                Failure::Transport(Cause::Closed),
                unavailable_put(
                    "https://s3.example:9000 closed the connection before the response was \
                     complete",
                ),
            ),
            (
                Failure::Transport(Cause::Other("odd".to_owned())),
                unavailable_put("https://s3.example:9000: odd"),
            ),
            (
                Failure::CredentialFiles("/keys/accessKeyId: file not found".to_owned()),
                refused_put(
                    "the credentials cannot be read: /keys/accessKeyId: file not found; see \
                     --s3-credentials",
                ),
            ),
            (
                Failure::Credentials { is_lasting: true, cause: None },
                refused_put(
                    "no credentials were found: give --s3-credentials, set AWS_ACCESS_KEY_ID and \
                     AWS_SECRET_ACCESS_KEY, or give this machine or pod a role",
                ),
            ),
            (
                Failure::Credentials { is_lasting: false, cause: Some("it is odd".to_owned()) },
                unavailable_put(
                    "no credentials were found, it is odd: give --s3-credentials, set \
                     AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give this machine or pod a role",
                ),
            ),
            (
                Failure::Unusable("a truncated listing without a continuation token"),
                unavailable_put(
                    "https://s3.example:9000 sent a truncated listing without a continuation \
                     token; is it an S3 server?",
                ),
            ),
            (
                Failure::Unordered,
                refused_put(
                    "https://s3.example:9000 does not list the keys of chunks in order, so objects \
                     could be missed; use a server that does",
                ),
            ),
            (
                Failure::LifeTooLong,
                refused_put("a URL lives at most 7 days; shorten the life of URLs"),
            ),
        ] {
            assert_eq!(of_put(&failure), expected, "{failure:?}");
        }
    }

    #[test]
    fn missing_bucket_is_reported_for_every_call() {
        for action in ["put", "get", "list", "delete", "locate"] {
            let error = classify(&answer(404, "NoSuchBucket"), &context(action, &Source::Ambient));
            let expected = format!(
                "{action} dev/a was refused: the bucket chunks does not exist at {PLACE}; create \
                 it or change --object-store"
            );
            assert_eq!(error.to_string(), expected);
        }
    }

    #[test]
    fn access_denied_names_the_missing_permission() {
        for (action, right) in [
            ("put", "s3:PutObject"),
            ("get", "s3:GetObject and s3:ListBucket"),
            ("list", "s3:ListBucket"),
            ("delete", "s3:DeleteObject"),
        ] {
            let error = classify(&answer(403, "AccessDenied"), &context(action, &Source::Ambient));
            let expected = format!(
                "{action} dev/a was refused: the credentials from the environment are not \
                 allowed to {action} in bucket chunks; grant {right}"
            );
            assert_eq!(error.to_string(), expected);
        }
    }

    #[test]
    fn wrong_region_error_names_the_correct_region() {
        let told = |region: Option<&str>, message: Option<&str>, has_endpoint| {
            let failure = Failure::Answer(Answer {
                status: 400,
                code: Some("AuthorizationHeaderMalformed".to_owned()),
                region: region.map(str::to_owned),
                message: message.map(str::to_owned),
                ..Answer::default()
            });
            let source = Source::Ambient;
            reason(classify(&failure, &Context { has_endpoint, ..context("get", &source) }))
        };
        let right = "the bucket chunks is in region eu-west-1; set --s3-region eu-west-1";
        assert_eq!(told(Some("eu-west-1"), None, false), right);
        let message = "the region 'us-east-1' is wrong; expecting 'eu-west-1'";
        assert_eq!(told(None, Some(message), false), right);
        let unknown = "the bucket chunks is not in this region; change --s3-region";
        assert_eq!(told(None, Some("the region is wrong"), false), unknown);
        assert_eq!(told(Some("eu west; rm -r"), None, false), unknown);
        assert_eq!(told(None, None, false), unknown);
    }

    #[test]
    fn clock_skew_error_includes_the_difference() {
        let minutes = |minutes: i64, code: &str| {
            let server_ms = 1_000_000_000 + minutes * 60_000;
            let failure = Failure::Answer(Answer {
                status: 403,
                code: Some(code.to_owned()),
                server_ms: Some(u64::try_from(server_ms).unwrap()),
                ..Answer::default()
            });
            reason(of_put(&failure))
        };
        for (difference, expected) in [
            (16, "16 minutes behind"),
            (-16, "16 minutes ahead of"),
            (59, "59 minutes behind"),
            (60, "1 hours behind"),
            (24 * 60, "24 hours behind"),
            (-48 * 60 + 1, "47 hours ahead of"),
            (-48 * 60, "2 days ahead of"),
        ] {
            assert_eq!(
                minutes(difference, "RequestTimeTooSkewed"),
                format!(
                    "the local clock is {expected} the clock of {PLACE}; correct the local clock"
                )
            );
        }
        let key = "the secret key does not match the access key; check the credentials in /keys";
        assert_eq!(minutes(0, "SignatureDoesNotMatch"), key);
        assert_eq!(
            minutes(24 * 60, "SignatureDoesNotMatch"),
            format!("{key}; also, the local clock is 24 hours behind the clock of {PLACE}")
        );
    }

    #[test]
    fn retry_after_is_capped() {
        let wait = |status, seconds| {
            let failure = Failure::Answer(Answer {
                status,
                retry_after: Some(Duration::from_secs(seconds)),
                ..Answer::default()
            });
            of_put(&failure).wait()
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
        let said = |message: &str| {
            let failure = Failure::Answer(Answer {
                status: 500,
                code: Some("InternalError".to_owned()),
                message: Some(message.to_owned()),
                ..Answer::default()
            });
            of_put(&failure).to_string()
        };
        assert!(said("no free volumes left").contains("500 InternalError (no free volumes left)"));
        for secret in [
            "StringToSign AWS4-HMAC-SHA256, Signature=abc",
            "X-Amz-Credential=AKIA/2026",
            "the token abc is bad",
            "secret abc",
        ] {
            assert!(said(secret).contains("returned 500 InternalError;"), "{}", said(secret));
        }
        let long = said(&"a".repeat(10_000));
        assert!(long.len() < 400, "{} bytes", long.len());
        assert!(!said("two\nlines").contains('\n'));
        let odd_code = answer(500, "<script>");
        assert_eq!(of_put(&odd_code), unavailable_put("https://s3.example:9000 returned 500"));
    }

    #[test]
    fn plain_http_to_tls_port_is_diagnosed() {
        let failure = |message: &str| {
            let message = Some(message.to_owned());
            of_put(&Failure::Answer(Answer { status: 400, message, ..Answer::default() }))
        };
        assert_eq!(
            failure("Client sent an HTTP request to an HTTPS server."),
            refused_put(
                "https://s3.example:9000 does not speak plain HTTP; use https:// if it has TLS"
            )
        );
        assert_eq!(
            failure("bad request"),
            refused_put("https://s3.example:9000 returned 400 (bad request)")
        );
    }
}
