//! S3 requests signed with Signature Version 4. Tests use them to create buckets and to send
//! requests without a checksum, which the production client cannot do.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use aws_sigv4::http_request::{
    PayloadChecksumKind, SignableBody, SignableRequest, SigningSettings, sign,
};
use aws_sigv4::sign::v4::SigningParams;
use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use pyramid_runtime::{Clock, SystemClock};

/// The region that clients name. The server ignores it.
pub const REGION: &str = "us-east-1";

/// The access key and secret key of an S3 user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    pub access_key: String,
    pub secret_key: String,
}

impl Credentials {
    pub(super) fn new(access_key: &str, secret_key: &str) -> Self {
        Self {
            access_key: access_key.to_owned(),
            secret_key: secret_key.to_owned(),
        }
    }

    /// Returns a user with all permissions.
    #[must_use]
    pub fn admin() -> Self {
        Self::new("pyramid-admin", "the-admin-is-trusted")
    }

    /// Returns a user with the permissions that a Writer needs.
    #[must_use]
    pub fn writer() -> Self {
        Self::new("pyramid-writer", "the-writer-stores-chunks")
    }

    /// Returns a user that can read and list but not write.
    #[must_use]
    pub fn reader() -> Self {
        Self::new("pyramid-reader", "the-reader-looks-only")
    }

    /// Returns a known user without permissions on the test buckets.
    #[must_use]
    pub fn unprivileged() -> Self {
        Self::new("pyramid-stranger", "the-stranger-stays-out")
    }

    /// Writes the files `accessKeyId` and `secretAccessKey`, in the layout that the Writer reads.
    pub fn write_files(&self, dir: &Path) -> anyhow::Result<()> {
        std::fs::create_dir_all(dir)?;
        // Each file is replaced atomically, because the Writer may read it concurrently.
        for (name, text) in [
            ("accessKeyId", &self.access_key),
            ("secretAccessKey", &self.secret_key),
        ] {
            let mut file = tempfile::NamedTempFile::new_in(dir)?;
            file.write_all(text.as_bytes())?;
            file.persist(dir.join(name))?;
        }
        Ok(())
    }
}

/// A request that is not signed yet.
#[derive(Clone, Debug)]
pub struct Request {
    method: Method,
    /// The path with at most one query parameter, such as `?versioning=`. Neither is escaped.
    path: String,
    headers: Vec<(&'static str, String)>,
    body: Bytes,
}

impl Request {
    /// Creates a request without a body.
    #[must_use]
    pub fn new(method: Method, path: String) -> Self {
        Self {
            method,
            path,
            headers: Vec::new(),
            body: Bytes::new(),
        }
    }

    /// Adds a header. The name must be lowercase.
    #[must_use]
    pub fn header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    /// Sets the body.
    #[must_use]
    pub fn body(self, body: Bytes) -> Self {
        Self { body, ..self }
    }

    /// Signs and sends the request, and returns the response status and body.
    pub async fn send(
        self,
        to: SocketAddr,
        credentials: &Credentials,
    ) -> anyhow::Result<(StatusCode, Bytes)> {
        let request = self.sign(to, credentials)?;
        let client = Client::builder(TokioExecutor::new()).build_http();
        let (head, body) = client.request(request).await?.into_parts();
        Ok((head.status, body.collect().await?.to_bytes()))
    }

    pub(crate) fn sign(
        self,
        to: SocketAddr,
        credentials: &Credentials,
    ) -> anyhow::Result<http::Request<Full<Bytes>>> {
        let mut request = http::Request::builder()
            .method(self.method)
            .uri(format!("http://{to}{}", self.path));
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let mut request = request.body(Full::new(self.body.clone()))?;

        let Credentials {
            access_key,
            secret_key,
        } = credentials;
        let identity =
            aws_credential_types::Credentials::new(access_key, secret_key, None, None, "");
        let identity = identity.into();
        let mut settings = SigningSettings::default();
        settings.payload_checksum_kind = PayloadChecksumKind::XAmzSha256;
        let params = SigningParams::builder()
            .identity(&identity)
            .region(REGION)
            .name("s3")
            .time(UNIX_EPOCH + Duration::from_millis(SystemClock.wall_ms()))
            .settings(settings)
            .build()?;
        let signable = SignableRequest::new(
            request.method().as_str(),
            request.uri().to_string(),
            self.headers
                .iter()
                .map(|(name, value)| (*name, value.as_str())),
            SignableBody::Bytes(&self.body),
        )?;
        let (instructions, _signature) = sign(signable, &params.into())?.into_parts();
        instructions.apply_to_request_http1x(&mut request);
        Ok(request)
    }
}
