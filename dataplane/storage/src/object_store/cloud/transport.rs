//! Sends the requests of the `object_store` crate through Pyramid's HTTP client.

use std::{fmt, sync::Arc};

use ::object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    },
};
use async_trait::async_trait;
use bytes::Bytes;
use http::{Request, Response, Uri};
use http_body_util::BodyExt;
use hyper::body::Body;

use super::{
    failure::{ErrorResponse, Failure},
    metadata::{MetadataOutage, is_metadata_request},
};
use crate::{
    object_store::{
        settings::{BucketSettings, OpenError},
        transfer::{ProgressBody, Upload, download},
    },
    transport::{FailureCause, client::Client, read_ca_file},
};

/// The maximum size in bytes of a response that is not an object. A page of an Azure listing has
/// 5,000 entries of about 1 kB.
const RESPONSE_LEN_MAX: u64 = 16 << 20;

/// The maximum size in bytes of an error response.
const ERROR_LEN_MAX: u64 = 64 << 10;

/// A request extension with the maximum size in bytes of a successful response.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResponseLimit(pub(super) u64);

/// The connections to a store and to the services that hand out credentials for it.
#[derive(Clone)]
pub(in crate::object_store) struct Transport {
    /// The scheme, host and port of the store.
    server: Arc<str>,
    store: Client<ProgressBody>,
    credentials: Client<ProgressBody>,
    metadata: Arc<MetadataOutage>,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "connections to {}", self.server)
    }
}

impl Transport {
    /// Connects to the endpoint in `settings`, or else to `default_server`.
    pub(super) fn new(settings: &BucketSettings, default_server: &str) -> Result<Self, OpenError> {
        let pem = settings.ca_file.as_deref().map(read_ca_file).transpose();
        let pem = pem.map_err(OpenError::Trust)?;
        Ok(Self {
            server: settings
                .endpoint
                .as_ref()
                .map_or(default_server, |it| it.as_str())
                .into(),
            store: Client::for_store(pem.as_deref()).map_err(OpenError::Trust)?,
            credentials: Client::for_credentials().map_err(OpenError::Trust)?,
            metadata: Arc::default(),
        })
    }

    pub(super) fn server(&self) -> &str {
        &self.server
    }

    /// Returns whether the metadata service fails, and may still become ready.
    pub(super) fn awaits_metadata(&self) -> bool {
        self.metadata.is_recent()
    }

    fn is_store(&self, uri: &Uri) -> bool {
        // The crate omits default ports.
        let origin = |uri: &Uri| {
            let port = if uri.scheme_str() == Some("https") {
                443
            } else {
                80
            };
            (
                uri.host().map(str::to_ascii_lowercase),
                uri.port_u16().unwrap_or(port),
            )
        };
        self.server
            .parse()
            .is_ok_and(|server| origin(&server) == origin(uri))
    }

    /// Sends a request and returns the whole response. Any status other than 2xx is a failure.
    pub(super) async fn send(&self, request: Request<Upload>) -> Result<Response<Bytes>, Failure> {
        if self.is_store(request.uri()) {
            return exchange(&self.store, request).await;
        }
        let host = request.uri().host().unwrap_or_default().to_owned();
        let outage = is_metadata_request(request.headers()).then_some(&self.metadata);
        let response = exchange(&self.credentials, request).await;
        if let (Some(outage), Ok(_)) = (outage, &response) {
            outage.record_success();
        }
        response.map_err(|failure| Failure::Credentials {
            host,
            metadata: outage.map(|outage| outage.record_failure(&failure)),
            failure: Box::new(failure),
        })
    }
}

async fn exchange(
    client: &Client<ProgressBody>,
    request: Request<Upload>,
) -> Result<Response<Bytes>, Failure> {
    let limit = request
        .extensions()
        .get()
        .map_or(RESPONSE_LEN_MAX, |ResponseLimit(len)| *len);
    let upload = request.body().clone();
    let sent = Box::pin(client.request(request.map(|upload| upload.body())));
    let response = upload
        .with_stall_timeout(sent)
        .await
        .unwrap_or(Err(FailureCause::Timeout));
    let (head, body) = response.map_err(Failure::Transport)?.into_parts();
    if !head.status.is_success() {
        // Without the body, the status is still reported.
        let body = download(body, 0..=ERROR_LEN_MAX).await.unwrap_or_default();
        return Err(Failure::Response(ErrorResponse::parse(&head, &body)));
    }
    let announced = body.size_hint().lower();
    if announced > limit {
        return Err(Failure::InvalidResponse(
            "more bytes than requested".to_owned(),
        ));
    }
    match download(body, announced..=limit).await {
        Ok(body) => Ok(Response::from_parts(head, body)),
        // The connection worked until now, so the failure is treated as transient.
        Err(cause) if cause.is_permanent() => Err(Failure::Transport(FailureCause::Closed)),
        Err(cause) => Err(Failure::Transport(cause)),
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> ::object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

/// The [`Failure`] stays in the source chain of the crate's error, where the store finds it.
#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let upload = Upload::new([body.collect().await?.to_bytes()]);
        match self.send(Request::from_parts(head, upload)).await {
            Ok(response) => Ok(response.map(Into::into)),
            Err(failure) => Err(HttpError::new(HttpErrorKind::Unknown, failure)),
        }
    }
}
