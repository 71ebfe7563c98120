//! Downloads presigned `https:` URLs over pooled connections.
//!
//! The server cannot send the client elsewhere: redirects are refused, and so are the addresses of
//! cloud metadata services (see [`client`]). The body is streamed and never exceeds the
//! requested range. The caller is responsible for verifying it.

#[cfg(test)]
mod tests;

use std::{
    error::Error as StdError,
    fmt,
    ops::Range,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Request, StatusCode, Uri, header, response::Parts};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Incoming;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use tokio::time::{Instant, timeout};

use crate::{
    object_store::{Error, ResponseCode},
    transport::{ContentRange, FailureCause, TrustError, cause, client, read_ca_file},
};

/// The maximum size in bytes of one read from a response body.
pub(super) const PIECE_LEN_MAX: u64 = 256 << 10;

pub(super) const ACTION: &str = "fetch";

/// The timeout for connecting and receiving the response headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// A download fails if no data arrives for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum number of bytes to read from an error response.
const ERROR_BODY_LEN_MAX: usize = 16 << 10;

/// The flag that error messages suggest for the object store's CA.
const CA_SETTING: &str = "--store-ca";

/// Settings for `http:` and `https:` URLs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpSettings {
    /// A PEM file with the CA that signed the store's certificate. It is reloaded when it changes.
    /// If unset, the system's CAs are used.
    pub ca_file: Option<PathBuf>,
    /// Whether `http:` URLs are allowed. An eavesdropper can then reuse a URL until it expires, but
    /// the chunk is still encrypted and authenticated.
    pub allows_plain_http: bool,
}

/// An HTTP client whose connection pool is rebuilt when the CA file changes.
pub(super) struct Client {
    allows_plain_http: bool,
    ca_file: Option<PathBuf>,
    state: Mutex<ConnectionPool>,
}

struct ConnectionPool {
    client: HttpClient,
    ca_stamp: Option<FileStamp>,
    checked_at: Instant,
}

/// The modification time and length of a file, used to detect changes.
type FileStamp = (SystemTime, u64);

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("ca_file", &self.ca_file)
            .finish_non_exhaustive()
    }
}

impl Client {
    pub(super) fn new(settings: HttpSettings) -> Result<Self, TrustError> {
        let HttpSettings {
            ca_file,
            allows_plain_http,
        } = settings;
        let ca_stamp = ca_file.as_ref().and_then(file_stamp);
        let client = client_from_file(ca_file.as_ref())?;
        let state = ConnectionPool {
            client,
            ca_stamp,
            checked_at: Instant::now(),
        };
        Ok(Self {
            allows_plain_http,
            ca_file,
            state: Mutex::new(state),
        })
    }

    /// Trusts only the CAs in `ca_pem`, which are never reloaded.
    pub(super) fn with_ca_pem(ca_pem: &str, allows_plain_http: bool) -> Result<Self, TrustError> {
        let client = HttpClient::for_store(Some(ca_pem.as_bytes()))?;
        let state = ConnectionPool {
            client,
            ca_stamp: None,
            checked_at: Instant::now(),
        };
        Ok(Self {
            allows_plain_http,
            ca_file: None,
            state: Mutex::new(state),
        })
    }

    /// Returns the client for the next request, reloading the CA file if it has changed. An invalid
    /// file leaves the previous client in place. The file is small and local, so it is read
    /// synchronously.
    fn client(&self) -> HttpClient {
        let mut state = self.state.lock();
        let Some(file) = &self.ca_file else {
            return state.client.clone();
        };
        if state.checked_at.elapsed() < CA_CHECK_INTERVAL {
            return state.client.clone();
        }
        state.checked_at = Instant::now();
        let now = file_stamp(file);
        if now.is_some() && now != state.ca_stamp {
            match client_from_file(Some(file)) {
                Ok(client) => {
                    tracing::info!(file = %file.display(), "reloaded the object store CA file");
                    state.client = client;
                    state.ca_stamp = now;
                }
                Err(error) => {
                    tracing::warn!(
                        error = &error as &dyn StdError,
                        "failed to reload the object store CA file; keeping the previous \
                         certificates"
                    );
                }
            }
        }
        state.client.clone()
    }

    /// Requests `range` of `url`. `name` is `url` without its query and fragment.
    pub(super) async fn open(
        &self,
        url: &str,
        name: &str,
        range: Range<u64>,
    ) -> Result<HttpBody, Error> {
        // User info may contain a password, and `name` appears in errors.
        let authority = name.split('/').nth(2).unwrap_or_default();
        if authority.contains('@') {
            return Err(refused_error(
                "a URL with user info",
                "chunk URLs must not contain user info",
            ));
        }
        if name.starts_with("http:") && !self.allows_plain_http {
            return Err(refused_error(
                name,
                "this reader's settings do not allow plain HTTP",
            ));
        }
        let uri: Uri = url
            .split('#')
            .next()
            .and_then(|url| url.parse().ok())
            .ok_or_else(|| refused_error(name, "invalid URL"))?;
        let server =
            server(&uri).ok_or_else(|| refused_error(name, "the chunk URL has no valid host"))?;
        if range.start >= range.end {
            return Ok(HttpBody::new(None, 0, name, server));
        }
        let request = request(uri, &range).ok_or_else(|| refused_error(name, "invalid URL"))?;

        let client = self.client();
        let response = match timeout(HEADER_TIMEOUT, client.request(request)).await {
            Ok(Ok(response)) => response,
            Ok(Err(cause)) => return Err(transport_error(name, &server, &cause)),
            Err(_elapsed) => return Err(transport_error(name, &server, &FailureCause::Timeout)),
        };
        let (head, body) = response.into_parts();
        match classify_head(&head, &range) {
            RangeResponse::Body { len } => Ok(HttpBody::new(Some(body), len, name, server)),
            RangeResponse::EmptyBody => Ok(HttpBody::new(None, 0, name, server)),
            RangeResponse::Unusable => {
                let text = timeout(
                    STALL_TIMEOUT,
                    Limited::new(body, ERROR_BODY_LEN_MAX).collect(),
                );
                let text = match text.await {
                    Ok(Ok(text)) => text.to_bytes(),
                    // Fall back to reporting only the status.
                    Ok(Err(_)) | Err(_) => Bytes::new(),
                };
                Err(response_error(&head, &text, name, &server))
            }
        }
    }
}

/// Returns `scheme://host:port` for error messages, or `None` if the URL has user info or a host
/// name that is invalid for TLS.
fn server(uri: &Uri) -> Option<String> {
    let authority = uri
        .authority()
        .filter(|authority| !authority.as_str().contains('@'))?;
    let host = authority
        .host()
        .trim_start_matches('[')
        .trim_end_matches(']');
    let is_https = uri.scheme_str() == Some("https");
    if host.is_empty() || is_https && ServerName::try_from(host).is_err() {
        return None;
    }
    Some(format!("{}://{authority}", uri.scheme_str()?))
}

fn request(uri: Uri, range: &Range<u64>) -> Option<Request<Empty<Bytes>>> {
    let host = HeaderValue::from_str(uri.authority()?.as_str()).ok()?;
    let last = range.end.checked_sub(1)?;
    Request::get(uri)
        .header(header::HOST, host)
        .header(header::RANGE, format!("bytes={}-{last}", range.start))
        .header(header::ACCEPT_ENCODING, "identity")
        .body(Empty::new())
        .ok()
}

fn transport_error(name: &str, server: &str, cause: &FailureCause) -> Error {
    let reason = cause.text(server, CA_SETTING);
    if cause.is_permanent() {
        refused_error(name, &reason)
    } else {
        Error::unavailable(ACTION, name, reason)
    }
}

/// The streaming body of an HTTP response.
pub(super) struct HttpBody {
    /// The response body, or `None` if it is empty or has failed.
    body: Option<Incoming>,
    /// The remainder of a frame that was longer than [`PIECE_LEN_MAX`].
    remainder: Bytes,
    remaining_bytes: u64,
    name: String,
    server: String,
}

impl fmt::Debug for HttpBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} bytes of {}",
            self.remaining_bytes + length(&self.remainder),
            self.name
        )
    }
}

impl HttpBody {
    fn new(body: Option<Incoming>, len: u64, name: &str, server: String) -> Self {
        Self {
            body,
            remainder: Bytes::new(),
            remaining_bytes: len,
            name: name.to_owned(),
            server,
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        loop {
            if !self.remainder.is_empty() {
                let len = usize::try_from(PIECE_LEN_MAX).unwrap_or(usize::MAX);
                return Ok(Some(self.remainder.split_to(self.remainder.len().min(len))));
            }
            if self.remaining_bytes == 0 {
                return Ok(None);
            }
            let Some(body) = &mut self.body else {
                return Ok(None);
            };
            let cause = match timeout(STALL_TIMEOUT, body.frame()).await {
                Ok(Some(Ok(frame))) => {
                    let Ok(data) = frame.into_data() else {
                        continue;
                    };
                    if let Some(remaining_bytes) = self.remaining_bytes.checked_sub(length(&data)) {
                        self.remaining_bytes = remaining_bytes;
                        self.remainder = data;
                        continue;
                    }
                    FailureCause::Other("the response body is longer than announced".to_owned())
                }
                Ok(None) => FailureCause::Closed,
                Ok(Some(Err(error))) => cause(&error),
                Err(_elapsed) => FailureCause::Timeout,
            };
            self.body = None;
            // The connection worked until now, so the failure is treated as transient.
            return Err(Error::unavailable(
                ACTION,
                &self.name,
                cause.text(&self.server, CA_SETTING),
            ));
        }
    }
}

pub(super) fn refused_error(name: &str, reason: &str) -> Error {
    Error::refused(ACTION, name, reason)
}

pub(super) fn length(bytes: &[u8]) -> u64 {
    u64::try_from(bytes.len()).unwrap_or(u64::MAX)
}

/// The longest `Retry-After` delay that is honoured.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);

/// The kind of body that follows the headers of a range response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RangeResponse {
    /// The body is the requested range.
    Body {
        /// The body length, which is never 0.
        len: u64,
    },
    /// The range starts after the end of the object.
    EmptyBody,
    /// The response is an error or contains the wrong range.
    Unusable,
}

/// Classifies the response to a request for the non-empty range `requested`.
fn classify_head(head: &Parts, requested: &Range<u64>) -> RangeResponse {
    let body_len =
        header_text(head, &header::CONTENT_LENGTH).and_then(|text| text.parse::<u64>().ok());
    match head.status {
        StatusCode::PARTIAL_CONTENT => {
            let Some(ContentRange { range, total_len }) =
                header_text(head, &header::CONTENT_RANGE).and_then(|text| text.parse().ok())
            else {
                return RangeResponse::Unusable;
            };
            let len = range.end - range.start;
            let expected = requested.start..requested.end.min(total_len);
            if range == expected && body_len.is_none_or(|body_len| body_len == len) {
                RangeResponse::Body { len }
            } else {
                RangeResponse::Unusable
            }
        }
        // A whole object is acceptable if it fits in the requested range.
        StatusCode::OK => match body_len {
            Some(0) => RangeResponse::EmptyBody,
            Some(len) if requested.start == 0 && len <= requested.end => {
                RangeResponse::Body { len }
            }
            Some(_) | None => RangeResponse::Unusable,
        },
        StatusCode::RANGE_NOT_SATISFIABLE => RangeResponse::EmptyBody,
        _ => RangeResponse::Unusable,
    }
}

/// Converts an unusable response into an error. `body` is the start of the response body.
fn response_error(head: &Parts, body: &[u8], name: &str, server: &str) -> Error {
    let status = head.status.as_u16();
    let response = ResponseCode::new(status, xml_error_code(body));
    let reason = format!("{server} returned {}", response.explain());
    let unavailable = |reason| {
        let wait =
            header_text(head, &header::RETRY_AFTER).and_then(|text| text.trim().parse().ok());
        let wait = wait.map(|seconds| Duration::from_secs(seconds).min(RETRY_AFTER_MAX));
        Error::Unavailable {
            action: ACTION,
            key: name.to_owned(),
            reason,
            wait,
        }
    };
    let refused = |reason| Error::refused_with(ACTION, name, reason, response.clone());
    match (status, response.code()) {
        _ if response.object_advice().is_some() => refused(reason),
        // The codes with status 400 concern the token that signed the URL.
        (401 | 403, _) | (400, Some("ExpiredToken" | "InvalidToken" | "TokenRefreshRequired")) => {
            Error::Expired {
                key: name.to_owned(),
                reason,
            }
        }
        (404, None | Some("NoSuchKey" | "BlobNotFound")) => Error::NotFound {
            key: name.to_owned(),
        },
        (408 | 425 | 429 | 500..=599, _) => unavailable(reason),
        (300..=399, _) => refused(format!("{reason}, but readers do not follow redirects")),
        (200 | 206, _) => unavailable(format!(
            "{server} returned a different range than requested"
        )),
        _ => refused(reason),
    }
}

fn header_text<'a>(head: &'a Parts, name: &HeaderName) -> Option<&'a str> {
    head.headers.get(name)?.to_str().ok()
}

/// Extracts the error code, such as `AccessDenied`. The rest of the body is never reported,
/// because stores echo signatures in it.
fn xml_error_code(body: &[u8]) -> Option<&str> {
    let (_, remainder) = std::str::from_utf8(body).ok()?.split_once("<Code>")?;
    remainder.split_once("</Code>").map(|(code, _)| code)
}

/// Fuzzes response handling. The input is a status line, header lines, an empty line and the body.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn fuzz_response(bytes: &[u8]) {
    const REQUESTED_RANGE: Range<u64> = 3..9;
    let mut lines = bytes.split(|byte| *byte == b'\n');
    let status = lines
        .next()
        .and_then(|status| StatusCode::from_bytes(status).ok());
    let mut response = http::Response::new(());
    *response.status_mut() = status.unwrap_or(StatusCode::OK);
    for line in lines.by_ref().take_while(|line| !line.is_empty()) {
        let mut parts = line.splitn(2, |byte| *byte == b':');
        let name = parts.next();
        let value = parts.next().unwrap_or_default();
        let name = name.and_then(|name| HeaderName::from_bytes(name).ok());
        if let (Some(name), Ok(value)) = (name, HeaderValue::from_bytes(value)) {
            response.headers_mut().insert(name, value);
        }
    }
    let (head, ()) = response.into_parts();
    if let RangeResponse::Body { len } = classify_head(&head, &REQUESTED_RANGE) {
        assert!(
            (1..=REQUESTED_RANGE.end).contains(&len),
            "{len} bytes exceed the requested range"
        );
    }
    let body = lines.next().unwrap_or_default();
    let message = response_error(&head, body, "name", "server").to_string();
    assert!(
        message.len() < 400,
        "the error quotes the response body: {message}"
    );
}

/// How often the CA file is checked for changes.
const CA_CHECK_INTERVAL: Duration = Duration::from_secs(1);

type HttpClient = client::Client<Empty<Bytes>>;

fn file_stamp(file: &PathBuf) -> Option<FileStamp> {
    let metadata = std::fs::metadata(file).ok()?;
    Some((metadata.modified().ok()?, metadata.len()))
}

fn client_from_file(ca_file: Option<&PathBuf>) -> Result<HttpClient, TrustError> {
    let pem = ca_file.map(|file| read_ca_file(file)).transpose()?;
    HttpClient::for_store(pem.as_deref())
}
