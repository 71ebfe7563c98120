//! An object store backed by an S3 bucket.
//!
//! Only this module and its children use the AWS SDK. The store keeps one client for its lifetime,
//! because the client owns the connection pool.
//!
//! - **SDK retries are disabled.** The caller retries with backoff and checks what has already
//!   taken effect; a second retry layer would multiply the attempts. Every failure is returned as a
//!   classified [`Error`] (see `failure`).
//! - **Uploads are checksummed.** A put sends a checksum of its body in a signed header, so the
//!   server can detect corruption. AWS gets the cheap CRC-32C. Other servers get the MD5, because
//!   some silently ignore the newer headers. Without TLS, the signature also covers the SHA-256 of
//!   the body to prevent tampering. The SDK's trailing checksums are disabled because several
//!   servers reject them. Downloads are authenticated by the chunk reader.
//! - **No minimum transfer speed applies.** A transfer fails only if it stalls (see `transfer`).
//! - **Clock skew is reported, not corrected.** The SDK would silently sign requests with the
//!   server's time, but presigned URLs always use the local clock.

mod client;
mod credentials;
mod failure;
mod interceptors;
#[cfg(test)]
mod tests;

use std::{
    fmt,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use aws_sdk_s3::{
    Client,
    config::http::HttpResponse,
    error::{ProvideErrorMetadata, SdkError},
    operation::get_object::GetObjectOutput,
    presigning::PresigningConfig,
    primitives::ByteStream,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use pyramid_protocol::checksum::crc32c;
use pyramid_runtime::{Clock, SystemClock};
use tokio::time::timeout;

use self::{
    failure::{FailureContext, S3Failure, from_sdk_error},
    interceptors::BodySignature,
};
use super::{
    api::{
        Condition, Error, LISTING_LEN_MAX, ListedObject, Listing, Object, ObjectKey, ObjectStore,
        POSITION_MAX, Version,
    },
    settings::{BucketSettings, Endpoint, OpenError},
    transfer::{self, CALL_TIMEOUT, Upload},
};
use crate::{
    file_url::range_fragment,
    transport::{ContentRange, FailureCause},
};

/// An object store in an S3 bucket.
pub struct S3Store {
    client: Client,
    bucket: String,
    /// The endpoint or AWS region, for error messages.
    server: String,
    has_endpoint: bool,
    has_tls: bool,
    credentials: credentials::CredentialSource,
    clock: Arc<dyn Clock>,
    /// Whether a put has returned a version id.
    is_versioned: AtomicBool,
    /// Whether the error about a lifecycle rule has been logged.
    has_logged_expiration: AtomicBool,
}

impl fmt::Debug for S3Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "bucket {} at {}", self.bucket, self.server)
    }
}

impl S3Store {
    /// Creates a store for the bucket in `settings` without contacting it.
    ///
    /// # Errors
    ///
    /// Fails if the CA file is invalid or no region can be determined.
    pub async fn open(settings: &BucketSettings) -> Result<Self, OpenError> {
        let client::ConfiguredClient {
            client,
            server,
            credentials,
        } = client::open(settings).await?;
        Ok(Self {
            client,
            bucket: settings.bucket.clone(),
            server,
            has_endpoint: settings.endpoint.is_some(),
            has_tls: settings.endpoint.as_ref().is_none_or(Endpoint::is_https),
            credentials,
            clock: Arc::new(SystemClock),
            is_versioned: AtomicBool::new(false),
            has_logged_expiration: AtomicBool::new(false),
        })
    }

    /// Overrides the clock that clock skew errors are computed from.
    #[cfg(test)]
    fn with_clock(self, clock: Arc<dyn Clock>) -> Self {
        Self { clock, ..self }
    }

    /// Runs an SDK call that transfers no object, applies [`CALL_TIMEOUT`] and classifies any
    /// failure.
    async fn call<T, E>(
        &self,
        action: &'static str,
        key: &str,
        call: impl Future<Output = Result<T, SdkError<E, HttpResponse>>> + Send,
    ) -> Result<T, Error>
    where
        E: ProvideErrorMetadata + std::error::Error + Send + Sync + 'static,
    {
        // The SDK's futures are large, so box them.
        let response = timeout(CALL_TIMEOUT, Box::pin(call)).await;
        self.result(action, key, response.ok())
    }

    /// Classifies the result of an SDK call. `None` means that the call timed out.
    fn result<T, E>(
        &self,
        action: &'static str,
        key: &str,
        response: Option<Result<T, SdkError<E, HttpResponse>>>,
    ) -> Result<T, Error>
    where
        E: ProvideErrorMetadata + std::error::Error + Send + Sync + 'static,
    {
        let failure = match response {
            Some(Ok(done)) => return Ok(done),
            Some(Err(error)) => from_sdk_error(&error),
            None => S3Failure::Transport(FailureCause::Timeout),
        };
        Err(self.error(action, key, &failure))
    }

    fn error(&self, action: &'static str, key: &str, failure: &S3Failure) -> Error {
        failure::classify(
            failure,
            &FailureContext {
                action,
                key,
                bucket: &self.bucket,
                server: &self.server,
                has_endpoint: self.has_endpoint,
                credentials: &self.credentials,
                now_ms: self.clock.wall_ms(),
            },
        )
    }

    /// Fetches an object's length and version with HEAD, because a 416 response includes neither.
    async fn head(&self, key: &ObjectKey) -> Result<Object, Error> {
        let call = self
            .client
            .head_object()
            .bucket(&self.bucket)
            .key(key.as_str())
            .send();
        let response = timeout(CALL_TIMEOUT, Box::pin(call)).await.ok();
        // A HEAD response has no body with an error code. The bucket existed a moment ago,
        // so a 404 means that the object was deleted.
        if error_status(response.as_ref()) == Some(404) {
            return Err(Error::NotFound {
                key: key.to_string(),
            });
        }
        let head = self.result("get", key.as_str(), response)?;
        let Some(total_len) = head
            .content_length()
            .and_then(|len| u64::try_from(len).ok())
        else {
            return Err(self.invalid_response_error(
                "get",
                key,
                "a response without the object's length",
            ));
        };
        Ok(Object {
            bytes: Bytes::new(),
            total_len,
            version: head.e_tag().map(Version::new),
        })
    }

    /// Checks that a GET response matches the range `wanted`, and downloads its body.
    async fn part(
        &self,
        key: &ObjectKey,
        wanted: &Range<u64>,
        got: GetObjectOutput,
    ) -> Result<Object, Error> {
        let version = got.e_tag().map(Version::new);
        // A proxy's own page would pass for a short object, and so for damage. No object is HTML.
        let is_html = got
            .content_type()
            .is_some_and(|it| it.starts_with("text/html"));
        if is_html || (version.is_none() && got.content_range().is_none()) {
            let what = "a web page or a response without an ETag instead of the object";
            return Err(self.invalid_response_error("get", key, what));
        }
        let body_len = got.content_length().and_then(|len| u64::try_from(len).ok());
        let total_len = match got.content_range() {
            Some(text) => text
                .parse::<ContentRange>()
                .ok()
                .filter(|found| found.range == (wanted.start..wanted.end.min(found.total_len)))
                .map(|found| found.total_len),
            // The server sent the whole object, either because the range covers it or because the
            // server ignores ranges.
            None => body_len.filter(|len| wanted.start == 0 && *len <= wanted.end),
        };
        let (Some(total_len), Some(body_len)) = (total_len, body_len) else {
            return Err(self.invalid_response_error(
                "get",
                key,
                "a different range than requested",
            ));
        };
        if body_len > wanted.end - wanted.start {
            return Err(self.invalid_response_error("get", key, "more bytes than requested"));
        }
        match transfer::download(got.body.into_inner(), body_len..=body_len).await {
            Ok(bytes) => Ok(Object {
                bytes,
                total_len,
                version,
            }),
            // The connection worked until now, so the failure is treated as transient.
            Err(cause) => Err(Error::unavailable(
                "get",
                key.as_str(),
                cause.text(&self.server, failure::CA_SETTING),
            )),
        }
    }

    /// Logs one warning if the bucket seems versioned, because deletes then neither free space nor
    /// erase data. The put response hints at this, so no extra permission is needed. Some servers
    /// return version ids for every bucket.
    fn warn_if_versioned(&self, version_id: Option<&str>) {
        // Objects have the version "null" if versioning is suspended.
        let is_versioned = version_id.is_some_and(|id| id != "null");
        if is_versioned && !self.is_versioned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                bucket = %self.bucket,
                "the bucket may be versioned, because an upload returned a version id; if it is, \
                 deleted objects remain as old versions until a lifecycle rule removes them"
            );
        }
    }

    /// Logs one error if a put response announces that the object will expire. The put still
    /// succeeds, because an object that expires later is safer than none.
    fn report_expiration(&self, expiration: Option<&str>) {
        // Directory buckets can return "NotImplemented" instead of a date.
        let will_expire = expiration.is_some_and(|text| text.contains("expiry-date="));
        if will_expire && !self.has_logged_expiration.swap(true, Ordering::Relaxed) {
            tracing::error!(
                bucket = %self.bucket,
                expiration,
                "a lifecycle rule of the bucket will delete the Writer's objects, which destroys \
                 records; exclude the prefix from the rule, and set a retention on streams instead"
            );
        }
    }

    fn invalid_response_error(
        &self,
        action: &'static str,
        key: &ObjectKey,
        what: &'static str,
    ) -> Error {
        self.error(action, key.as_str(), &S3Failure::InvalidResponse(what))
    }
}

/// Returns the HTTP status of a call that failed with an error response.
fn error_status<T, E>(result: Option<&Result<T, SdkError<E, HttpResponse>>>) -> Option<u16> {
    Some(result?.as_ref().err()?.raw_response()?.status().as_u16())
}

#[async_trait]
impl ObjectStore for S3Store {
    fn keeps_versions(&self) -> bool {
        self.is_versioned.load(Ordering::Relaxed)
    }

    async fn put(
        &self,
        key: &ObjectKey,
        bytes: Bytes,
        condition: Condition,
    ) -> Result<Version, Error> {
        let signature = BodySignature::of(bytes.clone(), self.has_tls).await;
        let put = self
            .client
            .put_object()
            .bucket(&self.bucket)
            .key(key.as_str())
            .content_type("application/octet-stream")
            .body(ByteStream::from(bytes.clone()));
        let put = if self.has_endpoint {
            put.content_md5(transfer::content_md5(bytes.clone()).await)
        } else {
            put.checksum_crc32_c(BASE64_STANDARD.encode(crc32c(&bytes).to_be_bytes()))
        };
        let put = match &condition {
            Condition::None => put,
            Condition::Absent => put.if_none_match("*"),
            Condition::Unchanged(version) => put.if_match(version.as_str()),
        };
        let upload = Upload::new([bytes]);
        let put = put
            .customize()
            .interceptor(signature)
            .interceptor(upload.clone());
        // The SDK's futures are large, so box them.
        let sent = Box::pin(put.send());
        let response = upload.with_stall_timeout(sent).await;
        let done = match self.result("put", key.as_str(), response) {
            // S3 returns `NoSuchKey` for `If-Match` on a missing object.
            Err(Error::NotFound { key }) => Err(Error::ConditionFailed { key }),
            other => other,
        }?;
        self.warn_if_versioned(done.version_id());
        self.report_expiration(done.expiration());
        done.e_tag().map(Version::new).ok_or_else(|| {
            self.invalid_response_error("put", key, "a response without the object's ETag")
        })
    }

    async fn get(&self, key: &ObjectKey, range: Range<u64>) -> Result<Object, Error> {
        let start = range.start.min(POSITION_MAX);
        let end = range.end.min(POSITION_MAX + 1);
        // S3 does not support empty ranges, so request one byte to learn whether the object exists.
        let requested = start..end.max(start + 1);
        let len = end.saturating_sub(start);
        let header = format!("bytes={}-{}", requested.start, requested.end - 1);
        let get = self
            .client
            .get_object()
            .bucket(&self.bucket)
            .key(key.as_str())
            .range(header)
            .send();
        let response = timeout(CALL_TIMEOUT, Box::pin(get)).await.ok();
        if error_status(response.as_ref()) == Some(416) {
            let head = self.head(key).await?;
            if head.total_len > start {
                return Err(self.invalid_response_error(
                    "get",
                    key,
                    "inconsistent lengths for the object",
                ));
            }
            return Ok(head);
        }
        let got = self.result("get", key.as_str(), response)?;
        let mut object = self.part(key, &requested, got).await?;
        object
            .bytes
            .truncate(usize::try_from(len).unwrap_or(usize::MAX));
        Ok(object)
    }

    async fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> Result<Listing, Error> {
        // Servers differ in how they treat a start key outside the prefix.
        let after = match after {
            Some(after) if after.as_str() < prefix => None,
            Some(after) if !after.as_str().starts_with(prefix) => return Ok(Listing::default()),
            after => after,
        };
        let mut objects: Vec<ListedObject> = Vec::new();
        let mut token = None;
        loop {
            let remaining = LISTING_LEN_MAX - objects.len();
            let list = self
                .client
                .list_objects_v2()
                .bucket(&self.bucket)
                .prefix(prefix)
                .max_keys(i32::try_from(remaining).unwrap_or(1))
                .set_start_after(after.map(|key| key.as_str().to_owned()))
                .set_continuation_token(token.take());
            let named = if prefix.is_empty() {
                "all objects"
            } else {
                prefix
            };
            let page = self.call("list", named, list.send()).await?;
            for found in page.contents() {
                // Skip keys that Pyramid cannot have written, for example in a shared bucket.
                let Some(key) = found.key().and_then(|key| key.parse::<ObjectKey>().ok()) else {
                    continue;
                };
                let is_in_order = objects.last().map(|last| &last.key).or(after) < Some(&key);
                if !is_in_order || !key.as_str().starts_with(prefix) {
                    return Err(self.error("list", prefix, &S3Failure::UnsortedListing));
                }
                let len = found.size().and_then(|len| u64::try_from(len).ok());
                let Some(len) = len else {
                    return Err(self.invalid_response_error(
                        "list",
                        &key,
                        "a listing entry without a size",
                    ));
                };
                objects.push(ListedObject { key, len });
            }
            if !page.is_truncated().unwrap_or(false) {
                return Ok(Listing {
                    objects,
                    more: false,
                });
            }
            if objects.len() >= LISTING_LEN_MAX {
                return Ok(Listing {
                    objects,
                    more: true,
                });
            }
            token = page.next_continuation_token().map(str::to_owned);
            if token.is_none() {
                return Err(self.error(
                    "list",
                    prefix,
                    &S3Failure::InvalidResponse("a truncated listing without a continuation token"),
                ));
            }
        }
    }

    async fn delete(&self, key: &ObjectKey) -> Result<(), Error> {
        let delete = self
            .client
            .delete_object()
            .bucket(&self.bucket)
            .key(key.as_str());
        match self.call("delete", key.as_str(), delete.send()).await {
            Ok(_) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn locate(
        &self,
        key: &ObjectKey,
        range: Range<u64>,
        lifetime: Duration,
    ) -> Result<String, Error> {
        let presigning = PresigningConfig::expires_in(lifetime)
            .map_err(|_| self.error("locate", key.as_str(), &S3Failure::UrlTtlTooLong))?;
        // The reader chooses its own range, so the signature must not cover the `Range` header.
        let get = self
            .client
            .get_object()
            .bucket(&self.bucket)
            .key(key.as_str());
        let signed = self
            .call("locate", key.as_str(), get.presigned(presigning))
            .await?;
        if signed.headers().next().is_some() {
            return Err(self.invalid_response_error(
                "locate",
                key,
                "a presigned URL that requires headers",
            ));
        }
        Ok(format!("{}{}", signed.uri(), range_fragment(&range)))
    }
}
