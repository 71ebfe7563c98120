//! [`HealthCheck`]: the request with which an at-least-once endpoint is probed.

use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri};

/// A `GET` request that succeeds with a status from 200 to 399, as a probe of the kubelet does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheck {
    /// The `host:port` to connect to.
    pub(super) address: String,
    pub(super) uri: Uri,
    pub(super) headers: HeaderMap,
}

impl HealthCheck {
    /// Returns the request for `path` at `address`, which is `host:port`. Returns `None` if the path
    /// does not start with a slash, or if it or a header is not valid in HTTP.
    #[must_use]
    pub fn new(address: &str, path: &str, headers: &[(String, String)]) -> Option<Self> {
        let header = |(name, value): &(String, String)| {
            let name = HeaderName::try_from(name).ok()?;
            Some((name, HeaderValue::try_from(value).ok()?))
        };
        let path = path.strip_prefix('/')?;
        Some(Self {
            address: address.to_owned(),
            uri: format!("http://{address}/{path}").parse().ok()?,
            headers: headers.iter().map(header).collect::<Option<_>>()?,
        })
    }
}
