//! S3 requests signed with Signature Version 4. Tests use them to create buckets and to send
//! requests without a checksum, which the production client cannot do.

use std::fmt::Write;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context;
use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use pyramid_protocol::{Clock, SystemClock};
use sha2::{Digest, Sha256};
use time::OffsetDateTime;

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
        Self { access_key: access_key.to_owned(), secret_key: secret_key.to_owned() }
    }

    /// Returns a user with all permissions.
    #[must_use]
    pub fn admin() -> Self {
        Self::new("pyramid-admin", "the-admin-is-trusted")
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
        for (name, text) in
            [("accessKeyId", &self.access_key), ("secretAccessKey", &self.secret_key)]
        {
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
        Self { method, path, headers: Vec::new(), body: Bytes::new() }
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

    fn sign(
        self,
        to: SocketAddr,
        credentials: &Credentials,
    ) -> anyhow::Result<http::Request<Full<Bytes>>> {
        let (day, instant) = now()?;
        let digest = hex::encode(Sha256::digest(&self.body));
        let mut headers = self.headers;
        headers.push(("host", to.to_string()));
        headers.push(("x-amz-content-sha256", digest.clone()));
        headers.push(("x-amz-date", instant.clone()));
        headers.sort_unstable();

        let names: Vec<&str> = headers.iter().map(|(name, _)| *name).collect();
        let names = names.join(";");
        let (path, query) = self.path.split_once('?').unwrap_or((&self.path, ""));
        let mut canonical = format!("{}\n{path}\n{query}\n", self.method);
        for (name, value) in &headers {
            writeln!(canonical, "{name}:{value}")?;
        }
        write!(canonical, "\n{names}\n{digest}")?;
        let scope = format!("{day}/{REGION}/s3/aws4_request");
        let canonical = hex::encode(Sha256::digest(canonical));
        let to_sign = format!("AWS4-HMAC-SHA256\n{instant}\n{scope}\n{canonical}");
        let mut key = format!("AWS4{}", credentials.secret_key).into_bytes();
        for part in scope.split('/') {
            key = hmac(&key, part.as_bytes());
        }
        let signature = hex::encode(hmac(&key, to_sign.as_bytes()));
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={signature}",
            credentials.access_key
        );

        let mut request = http::Request::builder()
            .method(self.method)
            .uri(format!("http://{to}{}", self.path))
            .header("authorization", authorization);
        for (name, value) in headers {
            request = request.header(name, value);
        }
        Ok(request.body(Full::new(self.body))?)
    }
}

/// Returns the current date and timestamp in the formats of the signature.
fn now() -> anyhow::Result<(String, String)> {
    let seconds = i64::try_from(SystemClock.wall_ms() / 1000)?;
    let now =
        OffsetDateTime::from_unix_timestamp(seconds).context("system time is out of range")?;
    let day = format!("{:04}{:02}{:02}", now.year(), u8::from(now.month()), now.day());
    let instant = format!("{day}T{:02}{:02}{:02}Z", now.hour(), now.minute(), now.second());
    Ok((day, instant))
}

fn hmac(key: &[u8], message: &[u8]) -> Vec<u8> {
    /// The SHA-256 block size in bytes.
    const BLOCK_BYTES: usize = 64;

    let mut block =
        if key.len() > BLOCK_BYTES { Sha256::digest(key).to_vec() } else { key.to_vec() };
    block.resize(BLOCK_BYTES, 0);
    let padded = |byte: u8| block.iter().map(|of_key| of_key ^ byte).collect::<Vec<u8>>();
    let inner = Sha256::new().chain_update(padded(0x36)).chain_update(message).finalize();
    Sha256::new().chain_update(padded(0x5c)).chain_update(inner).finalize().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hmac_matches_rfc_4231() {
        // Test cases 2 and 6 cover a short key and one that is longer than a block.
        assert_eq!(
            hex::encode(hmac(b"Jefe", b"what do ya want for nothing?")),
            "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843"
        );
        let message = b"Test Using Larger Than Block-Size Key - Hash Key First";
        assert_eq!(
            hex::encode(hmac(&[0xaa; 131], message)),
            "60e431591ee0b67f0d8a26aacbf5b77f8e0bc6213728c5140546040f0ee37f54"
        );
    }
}
