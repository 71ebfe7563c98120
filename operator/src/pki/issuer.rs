//! The `Issuer` service, which exchanges service account tokens for certificates.
//!
//! The caller sends a token and a certificate signing request (CSR). The issuer has the API server
//! review the token and checks that the token's Pod still exists. The certificate names the service
//! account and the UID of its namespace; names in the CSR are ignored. A caller without a Pod that
//! requests a pusher gets a short-lived certificate if the access list of any Stream or
//! Subscription includes its service account. This is how human users authenticate.
//!
//! Every replica serves requests, so no leader is needed. Tokens and CSRs are never logged.

mod access;
mod audit;
mod error;
mod holder;
mod jobs;
mod limit;

use std::convert::Infallible;
use std::net::IpAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use http_body_util::Full;
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, TokenReviewStatus};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::api::PostParams;
use kube::{Api, Client};
use pyramid_protocol::SpiffeId;
use pyramid_protocol::bootstrap::ISSUER_AUDIENCE;
use pyramid_protocol::pb::v1::issuer_server::{self, IssuerServer};
use pyramid_protocol::pb::v1::{IssueRequest, IssueResponse, Reason, Refusal};
use pyramid_runtime::Clock;
use pyramid_runtime::audit::AuditLog;
use pyramid_runtime::fair_limit::{FairLimit, Permit};
use pyramid_runtime::net::{self, Accept, ConnectionAge, Peer};
use pyramid_tls::authority::{self, IssuedChain, LeafUsage};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;

pub use self::access::{AccessCache, AccessWatch};
use self::error::{Error, RECEIVE_TIMEOUT, REQUEST_BYTES_MAX};
use self::holder::{CertificateGrant, TokenHolder, grant};
use self::limit::RateLimiter;
use crate::kubernetes::error_message;
use crate::metrics::{IssueOutcome, Metrics};
use crate::pki::authority::CaSecretData;
use crate::settings::PkiSettings;

/// The number of complete requests that are processed concurrently; each causes two API requests. A
/// request above the limit is refused, or evicts the oldest request of an address that has more in
/// flight.
const REQUESTS_MAX: usize = 64;
/// The connection limit. Pushers send one request and then disconnect.
const CONNECTIONS_MAX: usize = 1024;
/// The limit of concurrent calls per connection.
const CALLS_PER_CONNECTION_MAX: u32 = 16;
/// The HTTP/2 flow control window of a connection, which fits one request.
const WINDOW_BYTES: u32 = 64 << 10;
/// The timeout of each request to the API server.
const API_TIMEOUT: Duration = Duration::from_secs(5);

/// The dependencies of the issuer service.
pub struct Issuer {
    /// The client for token reviews and Pod lookups.
    pub client: Client,
    /// The signing CA and the current trust bundle.
    pub trust: watch::Receiver<Arc<CaSecretData>>,
    /// The access lists of all Streams and Subscriptions.
    pub access: AccessCache,
    /// The certificate lifetimes.
    pub lifetimes: PkiSettings,
    /// The clock for certificate validity.
    pub clock: Arc<dyn Clock>,
    /// Records the outcome of each request.
    pub metrics: Metrics,
    /// Records who has received a certificate, and who was refused.
    pub audit: AuditLog,
}

/// Serves the issuer until `shutdown`, then finishes the requests in flight.
///
/// # Errors
///
/// Fails if the listener fails.
pub async fn serve(
    accept: impl Accept,
    issuer: Issuer,
    shutdown: CancellationToken,
) -> Result<(), tonic::transport::Error> {
    let metrics = issuer.metrics.clone();
    let audit = issuer.audit.clone();
    let service = IssuerServer::new(IssuerService::new(issuer))
        // tonic allocates the length that a request announces.
        .max_decoding_message_size(REQUEST_BYTES_MAX);
    let incoming = net::incoming_limited(accept, ConnectionAge::default(), CONNECTIONS_MAX);
    let serving = net::server()
        .max_concurrent_streams(CALLS_PER_CONNECTION_MAX)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .add_service(BufferingService::new(service, metrics))
        .serve_with_incoming_shutdown(incoming, shutdown.cancelled_owned());
    audit.flush_during(serving.boxed()).await
}

struct IssuerService {
    issuer: Issuer,
    holders: RateLimiter<String>,
    /// Limits the requests of each address that use the API server in vain: those with an invalid
    /// token, over their holder's limit, or cancelled.
    failures: RateLimiter<IpAddr>,
    requests: FairLimit,
}

#[tonic::async_trait]
impl issuer_server::Issuer for IssuerService {
    async fn issue(
        &self,
        request: tonic::Request<IssueRequest>,
    ) -> Result<tonic::Response<IssueResponse>, Status> {
        let peer = request.extensions().get::<Peer>().cloned();
        let result = self.respond_and_audit(peer.unwrap_or_default(), request.into_inner());
        let result = AssertUnwindSafe(result).catch_unwind().await;
        let metrics = &self.issuer.metrics;
        match result {
            Ok(Ok((result, response))) => {
                metrics.issuer_requests.inc(result);
                Ok(tonic::Response::new(response))
            }
            Ok(Err(error)) => Err(refuse(metrics, &error)),
            // The panic hook has already logged the panic.
            Err(_panic) => {
                metrics.issuer_requests.inc(IssueOutcome::Internal);
                metrics.request_panics.inc();
                let text = "internal error; see the operator's log";
                Err(Refusal::new(Reason::Internal, text).into_status())
            }
        }
    }
}

/// Counts and logs a refusal, and converts it to a gRPC status.
fn refuse(metrics: &Metrics, error: &Error) -> Status {
    metrics.issuer_requests.inc(error.result());
    match error {
        Error::Authority(_) => tracing::error!("certificate request refused: {error}"),
        Error::Api { source, .. } => {
            let cause = source.as_ref().map(error_message);
            tracing::warn!(cause, "certificate request refused: {error}");
        }
        // Logging these at `info` would let any client flood the log.
        Error::Token { .. }
        | Error::PodGone { .. }
        | Error::PodFinished { .. }
        | Error::NotAuthorized { .. }
        | Error::Request(_)
        | Error::Incomplete
        | Error::Limited { .. }
        | Error::NotReady => tracing::debug!("certificate request refused: {error}"),
    }
    error.refusal().into_status()
}

impl IssuerService {
    fn new(issuer: Issuer) -> Self {
        Self {
            issuer,
            holders: RateLimiter::for_holders(),
            failures: RateLimiter::for_failures(),
            requests: FairLimit::new(REQUESTS_MAX),
        }
    }

    async fn respond_and_audit(
        &self,
        peer: Peer,
        request: IssueRequest,
    ) -> Result<(IssueOutcome, IssueResponse), Error> {
        let mut holder = None;
        let result = self.respond(peer.source(), request, &mut holder).await;
        let trust = Arc::clone(&self.issuer.trust.borrow());
        let response = result.as_ref().map(|(_, response)| response);
        let (peer, event) = audit::describe(peer, &trust.trust_domain, holder.as_ref(), response);
        self.issuer.audit.record(&peer, &event);
        result
    }

    /// Sets `authenticated` once the API server has accepted the token.
    async fn respond(
        &self,
        source: IpAddr,
        request: IssueRequest,
        authenticated: &mut Option<TokenHolder>,
    ) -> Result<(IssueOutcome, IssueResponse), Error> {
        let namespace = holder::precheck_token(&request.token, self.issuer.clock.wall_ms())?;
        // A request is charged in advance, because its client can cancel it.
        self.failures
            .take(source)
            .map_err(|after| Error::Limited { after })?;
        let Some(mut permit) = self.requests.try_grant(source) else {
            self.failures.refund(&source);
            return Err(Error::overloaded());
        };
        let result = tokio::select! {
            biased;
            () = permit.revoked() => Err(Error::overloaded()),
            issued = self.issue_for(request, &namespace, authenticated) => issued,
        };
        if !matches!(result, Err(Error::Token { .. } | Error::Limited { .. })) {
            self.failures.refund(&source);
        }
        result
    }

    async fn issue_for(
        &self,
        request: IssueRequest,
        namespace: &str,
        authenticated: &mut Option<TokenHolder>,
    ) -> Result<(IssueOutcome, IssueResponse), Error> {
        let IssueRequest { token, csr_pem } = request;
        // Read the UID before the review. The review then proves that the account existed
        // afterwards, so it belongs to this namespace and not to a deleted one with the same name.
        let namespace_uid = self.issuer.namespace_uid(namespace).await?;
        let holder = TokenHolder::read(self.issuer.review(token).await?)?;
        if holder.namespace != namespace {
            let reason =
                "the namespace in the token differs from the one that the API server reports"
                    .to_owned();
            return Err(Error::Token {
                reason,
                outcome: IssueOutcome::BadToken,
            });
        }
        *authenticated = Some(holder.clone());
        self.holders
            .take(holder.key())
            .map_err(|after| Error::Limited { after })?;
        let grant = self.issuer.authorize(&holder).await?;
        self.issuer.issue(&holder, &namespace_uid, grant, &csr_pem)
    }
}

impl Issuer {
    async fn namespace_uid(&self, namespace: &str) -> Result<String, Error> {
        let namespaces: Api<Namespace> = Api::all(self.client.clone());
        let found = api_request("the namespace", namespaces.get_metadata_opt(namespace)).await?;
        found
            .and_then(|found| found.metadata.uid)
            .ok_or_else(|| Error::Token {
                reason: "the token's namespace does not exist".to_owned(),
                outcome: IssueOutcome::InvalidatedToken,
            })
    }

    /// Sends the token to the API server for authentication.
    async fn review(&self, token: String) -> Result<TokenReviewStatus, Error> {
        // Without an audience, any token for the API server would be accepted.
        let audiences = Some(vec![ISSUER_AUDIENCE.to_owned()]);
        let spec = TokenReviewSpec {
            audiences,
            token: Some(token),
        };
        let review = TokenReview {
            spec,
            ..TokenReview::default()
        };
        let reviews: Api<TokenReview> = Api::all(self.client.clone());
        let reviewed =
            api_request("the token", reviews.create(&PostParams::default(), &review)).await?;
        Ok(reviewed.status.unwrap_or_default())
    }

    /// Determines which certificate the token holder may get. The Pod is read directly rather than
    /// from a cache, because the token of a deleted Pod passes review for a few more seconds.
    async fn authorize(&self, holder: &TokenHolder) -> Result<CertificateGrant, Error> {
        let pod = match &holder.pod {
            None => None,
            Some(bound) => {
                let pods: Api<Pod> = Api::namespaced(self.client.clone(), &holder.namespace);
                api_request("the pod", pods.get_opt(&bound.name)).await?
            }
        };
        let grant = decide(holder, pod.as_ref(), &self.access)?;
        if let Some(pod) = &pod {
            jobs::expect_reports(&self.client, pod).await;
        }
        Ok(grant)
    }

    fn issue(
        &self,
        holder: &TokenHolder,
        namespace_uid: &str,
        grant: CertificateGrant,
        csr_pem: &str,
    ) -> Result<(IssueOutcome, IssueResponse), Error> {
        let trust = Arc::clone(&self.trust.borrow());
        issue_certificate(
            &trust,
            self.lifetimes,
            &*self.clock,
            holder,
            namespace_uid,
            grant,
            csr_pem,
        )
    }
}

/// Decides on a grant, based on the current state of the holder's Pod or on the access lists.
fn decide(
    holder: &TokenHolder,
    pod: Option<&Pod>,
    access: &AccessCache,
) -> Result<CertificateGrant, Error> {
    if let Some(grant) = grant(holder, pod)? {
        return Ok(grant);
    }
    if !access.is_ready() {
        return Err(Error::NotReady);
    }
    let TokenHolder {
        namespace, account, ..
    } = holder;
    if access.allows(namespace, account) {
        return Ok(CertificateGrant::Unbound);
    }
    Err(Error::NotAuthorized {
        namespace: namespace.clone(),
        account: account.clone(),
    })
}

/// Issues the certificate for an authorized holder.
fn issue_certificate(
    trust: &CaSecretData,
    lifetimes: PkiSettings,
    clock: &dyn Clock,
    TokenHolder {
        namespace, account, ..
    }: &TokenHolder,
    namespace_uid: &str,
    grant: CertificateGrant,
    csr_pem: &str,
) -> Result<(IssueOutcome, IssueResponse), Error> {
    let identity =
        SpiffeId::service_account(&trust.trust_domain, namespace, account).map_err(|_invalid| {
            Error::Token {
                reason: "the token's service account name is not valid in a SPIFFE ID".to_owned(),
                outcome: IssueOutcome::BadToken,
            }
        })?;
    let (result, lifetime_seconds) = match grant {
        CertificateGrant::Pod => (IssueOutcome::Pod, lifetimes.pod_lifetime_seconds),
        CertificateGrant::Unbound => (IssueOutcome::Unbound, lifetimes.user_lifetime_seconds),
    };
    let request = authority::Request {
        identity,
        usage: LeafUsage::Client,
        dns_names: vec![authority::namespace_uid_name(namespace_uid)],
        ip_addresses: Vec::new(),
        lifetime: Duration::from_secs(lifetime_seconds.into()),
    };
    let issued = trust.authority.issue_csr(csr_pem, &request, clock);
    let IssuedChain {
        chain_pem,
        not_after_ms,
    } = issued.map_err(|error| {
        let is_client_error = matches!(error, authority::Error::Request { .. });
        if is_client_error {
            Error::Request(error)
        } else {
            Error::Authority(error)
        }
    })?;
    let response = IssueResponse {
        certificate_pem: chain_pem,
        trust_bundle_pem: trust.bundle_pem.clone(),
        not_after_ms,
    };
    Ok((result, response))
}

async fn api_request<T>(
    what: &'static str,
    result: impl Future<Output = Result<T, kube::Error>>,
) -> Result<T, Error> {
    match timeout(API_TIMEOUT, result).await {
        Ok(result) => result.map_err(|source| Error::Api {
            what,
            source: Some(source),
        }),
        Err(_elapsed) => Err(Error::Api { what, source: None }),
    }
}

/// The number of requests that may be buffered concurrently. One more evicts the oldest request of
/// the address with the most. Together with [`REQUEST_BYTES_MAX`] this bounds memory to 16 MiB.
const BUFFERED_REQUESTS_MAX: usize = 256;

#[derive(Clone)]
struct BufferingService<S> {
    service: S,
    limit: FairLimit,
    metrics: Metrics,
}

impl<S> BufferingService<S> {
    fn new(service: S, metrics: Metrics) -> Self {
        Self {
            service,
            limit: FairLimit::new(BUFFERED_REQUESTS_MAX),
            metrics,
        }
    }
}

impl<S: NamedService> NamedService for BufferingService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for BufferingService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let permit = self.limit.grant(Peer::source_of(request.extensions()), 1);
        let metrics = self.metrics.clone();
        // tonic services are always ready, so it is safe to call a clone.
        let mut service = self.service.clone();
        Box::pin(async move {
            match buffer_request(request, permit).await {
                Ok(request) => service.call(request).await,
                Err(error) => Ok(refuse(&metrics, &error).into_http()),
            }
        })
    }
}

/// Reads the whole request body into memory.
async fn buffer_request(
    request: Request<Body>,
    mut permit: Permit,
) -> Result<Request<Body>, Error> {
    let (head, body) = request.into_parts();
    let reading = timeout(
        RECEIVE_TIMEOUT,
        crate::request_body::read(body, REQUEST_BYTES_MAX),
    );
    let read = tokio::select! {
        biased;
        () = permit.revoked() => return Err(Error::overloaded()),
        read = reading => read,
    };
    match read {
        Ok(Ok(body)) => Ok(Request::from_parts(head, Body::new(Full::new(body)))),
        Ok(Err(_)) | Err(_) => Err(Error::Incomplete),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use bytes::Bytes;
    use k8s_openapi::ByteString;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use pyramid_runtime::SystemClock;
    use pyramid_tls::Authority;
    use serde_json::json;
    use tokio::task::{JoinSet, yield_now};
    use tokio::time::{Instant, advance};

    use super::holder::BoundPod;
    use super::limit::{FAILURE_BURST, FAILURE_INTERVAL};
    use super::*;
    use crate::settings::Settings;

    const DAY: Duration = Duration::from_secs(86_400);

    /// A CSR that requests the operator's identity.
    const CSR: &str = "-----BEGIN CERTIFICATE REQUEST-----
    MIIBAzCBqwIBADAPMQ0wCwYDVQQDDARyb290MFkwEwYHKoZIzj0CAQYIKoZIzj0D
    AQcDQgAENyJUEXm/nh9t++2QYFdQEQ3NhtjGTPzWD94aNYXxFKw60/BiNtoMZv4V
    yk8AlFhjNsBBh9o8bM+BM4BblNAmaqA6MDgGCSqGSIb3DQEJDjErMCkwJwYDVR0R
    BCAwHoYcc3BpZmZlOi8vdGVzdC5sb2NhbC9vcGVyYXRvcjAKBggqhkjOPQQDAgNH
    ADBEAiA6WguLQsM0X4YVcJ6FGJDGr8ReMIvNLdV9/j6pvvYMDgIgKuekQtr2CLCw
    4UajEdPCBJ61BkjzXfbyW6DanbljLFs=
    -----END CERTIFICATE REQUEST-----
    ";

    /// Returns access lists that include no service account.
    fn deny_all() -> AccessCache {
        AccessCache::with_objects(Vec::new(), Vec::new())
    }

    /// Returns access lists that include every service account in `shop`.
    fn allow_shop() -> AccessCache {
        let stream = json!({
            "apiVersion": "pyramid.dev/v1",
            "kind": "Stream",
            "metadata": {"namespace": "shop", "name": "orders"},
            "spec": {},
        });
        AccessCache::with_objects(vec![serde_json::from_value(stream).unwrap()], Vec::new())
    }

    /// Returns whether the certificate contains `text`.
    fn certificate_contains(response: &IssueResponse, text: &str) -> bool {
        let lines = response
            .certificate_pem
            .lines()
            .filter(|line| !line.starts_with("-----"));
        let base64: String = lines.collect();
        let ByteString(der) = serde_json::from_value(base64.into()).unwrap();
        der.windows(text.len())
            .any(|bytes| bytes == text.as_bytes())
    }

    /// Returns the remaining lifetime, rounded to hours.
    fn remaining_hours(response: &IssueResponse) -> u64 {
        let left_ms = response.not_after_ms - SystemClock.wall_ms();
        (left_ms + 1_800_000) / 3_600_000
    }

    fn trust() -> CaSecretData {
        CaSecretData::from_authority(
            Authority::generate("test.local", 30 * DAY, &SystemClock).unwrap(),
        )
    }

    fn unbound_holder() -> TokenHolder {
        TokenHolder {
            namespace: "shop".to_owned(),
            account: "web".to_owned(),
            pod: None,
        }
    }

    /// Returns a holder that is bound to the Pod `web-0`.
    fn pod_bound_holder() -> TokenHolder {
        let pod = Some(BoundPod {
            name: "web-0".to_owned(),
            uid: "uid-1".to_owned(),
        });
        TokenHolder {
            pod,
            ..unbound_holder()
        }
    }

    fn pod(annotations: &[&str]) -> Pod {
        let annotations = annotations
            .iter()
            .map(|name| ((*name).to_owned(), "*".to_owned()));
        let metadata = ObjectMeta {
            uid: Some("uid-1".to_owned()),
            annotations: Some(annotations.collect()),
            ..ObjectMeta::default()
        };
        Pod {
            metadata,
            ..Pod::default()
        }
    }

    fn issue_with(
        trust: &CaSecretData,
        grant: CertificateGrant,
        csr: &str,
    ) -> Result<(IssueOutcome, IssueResponse), Error> {
        issue_certificate(
            trust,
            Settings::for_tests().pki,
            &SystemClock,
            &unbound_holder(),
            "4f1c",
            grant,
            csr,
        )
    }

    #[test]
    fn certificate_ignores_names_in_the_csr() {
        let trust = trust();
        for (grant, issue, lifetime_hours) in [
            (CertificateGrant::Pod, IssueOutcome::Pod, 24),
            (CertificateGrant::Unbound, IssueOutcome::Unbound, 1),
        ] {
            let (result, response) = issue_with(&trust, grant, CSR).unwrap();
            assert_eq!(
                (result, remaining_hours(&response)),
                (issue, lifetime_hours)
            );
            assert_eq!(response.trust_bundle_pem, trust.bundle_pem);
            assert!(certificate_contains(
                &response,
                "spiffe://test.local/ns/shop/sa/web"
            ));
            assert!(certificate_contains(
                &response,
                "4f1c.namespace-uid.invalid"
            ));
            assert!(!certificate_contains(
                &response,
                "spiffe://test.local/operator"
            ));
        }
    }

    #[test]
    fn invalid_csr_is_a_client_error() {
        let trust = trust();
        for csr in ["", "junk", &CSR.replace("ADBE", "ADBF")] {
            let error = issue_with(&trust, CertificateGrant::Unbound, csr).unwrap_err();
            assert_eq!(
                (error.result(), error.refusal().reason()),
                (IssueOutcome::BadRequest, Reason::Invalid)
            );
        }
        assert!(issue_with(&trust, CertificateGrant::Unbound, CSR).is_ok());
    }

    #[test]
    fn holder_without_annotated_pod_needs_an_access_list() {
        let annotated = pod(&["pyramid.dev/append"]);
        let plain = pod(&[]);
        let not_authorized = "no Stream or Subscription grants access to service account \
            shop/web; add it to spec.appenders or spec.readers of a Stream, or annotate the \
            pod with pyramid.dev/subscriptions or pyramid.dev/append. A new list replaces the default, so start it \
            with {serviceAccount: \"*\"} to keep the access of the Stream's own namespace";
        // Until the lists are synced, the issuer must not claim that an account is missing from
        // them.
        let not_read = "the operator has not read the access lists yet; try again";
        let cases = [
            (allow_shop(), Ok(CertificateGrant::Unbound)),
            (deny_all(), Err(not_authorized.to_owned())),
            (AccessCache::unsynced(), Err(not_read.to_owned())),
        ];
        for (access, expected) in cases {
            let decided = |holder: &TokenHolder, pod: Option<&Pod>| {
                decide(holder, pod, &access).map_err(|error| error.to_string())
            };
            assert_eq!(
                decided(&pod_bound_holder(), Some(&annotated)),
                Ok(CertificateGrant::Pod)
            );
            assert_eq!(decided(&pod_bound_holder(), Some(&plain)), expected);
            assert_eq!(decided(&unbound_holder(), None), expected);
        }
    }

    #[test]
    fn refusal_carries_retry_advice() {
        let namespace = "shop".to_owned();
        let name = "web-0".to_owned();
        let errors = [
            (
                Error::Token {
                    reason: "w".to_owned(),
                    outcome: IssueOutcome::BadToken,
                },
                (Reason::Denied, false, 0),
            ),
            (
                Error::PodGone {
                    namespace: namespace.clone(),
                    pod: name.clone(),
                    is_replaced: false,
                },
                (Reason::Denied, false, 0),
            ),
            (
                Error::PodFinished {
                    namespace: namespace.clone(),
                    pod: name.clone(),
                },
                (Reason::Denied, false, 0),
            ),
            (
                Error::NotAuthorized {
                    namespace,
                    account: name,
                },
                (Reason::Denied, false, 0),
            ),
            (
                Error::Limited {
                    after: Duration::from_millis(300),
                },
                (Reason::ResourceExhausted, true, 300),
            ),
            (
                Error::Api {
                    what: "the pod",
                    source: None,
                },
                (Reason::Unavailable, true, 2_000),
            ),
            (Error::NotReady, (Reason::Unavailable, true, 2_000)),
        ];
        for (error, expected) in errors {
            let refusal = error.refusal();
            let actual = (refusal.reason(), refusal.retry, refusal.retry_after_ms);
            assert_eq!(actual, expected, "{error}");
            assert_eq!(refusal.message, error.to_string());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn api_request_times_out_after_five_seconds() {
        let start = Instant::now();
        let plain = std::future::pending::<Result<(), kube::Error>>();
        let error = api_request("the token", plain).await.unwrap_err();
        assert_eq!(start.elapsed(), API_TIMEOUT);
        assert_eq!(error.result(), IssueOutcome::ApiServer);
        assert_eq!(
            error.to_string(),
            "the API server request for the token failed; try again"
        );
    }

    #[test]
    fn retry_delay_is_rounded_up_to_milliseconds() {
        for (after_ns, expected_ms) in [(1, 1), (1_000_000, 1), (1_000_001, 2)] {
            let error = Error::Limited {
                after: Duration::from_nanos(after_ns),
            };
            assert_eq!(error.refusal().retry_after_ms, expected_ms, "{after_ns} ns");
        }
    }

    fn from(address: &str, body: Body) -> Request<Body> {
        let peer = Peer {
            address: address.to_owned(),
            ..Peer::default()
        };
        Request::builder().extension(peer).body(body).unwrap()
    }

    /// Returns the reason for the refusal, or `None` if the request reached the service.
    async fn refusal_reason(result: BoxFuture<Response<Body>, Infallible>) -> Option<Reason> {
        let Ok(result) = result.await;
        let status = Status::from_header_map(result.headers())?;
        Some(Refusal::from_status(&status).reason())
    }

    fn stalled_body() -> Body {
        let nothing = futures::stream::pending::<Result<Bytes, std::io::Error>>();
        Body::new(axum::body::Body::from_stream(nothing))
    }

    fn body_of_len(len: usize) -> Body {
        Body::new(axum::body::Body::from(vec![0; len]))
    }

    #[tokio::test(start_paused = true)]
    async fn incomplete_requests_do_not_block_other_clients() {
        let metrics = Metrics::default();
        let accepts = tower::service_fn(|_: Request<Body>| async {
            Ok::<_, Infallible>(Response::new(Body::empty()))
        });
        let mut service = BufferingService::new(accepts, metrics.clone());
        let mut flood = JoinSet::new();
        for _ in 0..BUFFERED_REQUESTS_MAX + 50 {
            flood.spawn(refusal_reason(
                service.call(from("10.0.0.2:1", stalled_body())),
            ));
            yield_now().await;
        }
        let start = Instant::now();
        for address in ["10.0.0.1:1", "10.0.0.2:2"] {
            let complete = service.call(from(address, body_of_len(REQUEST_BYTES_MAX)));
            assert_eq!(refusal_reason(complete).await, None, "{address}");
        }
        let long = service.call(from("10.0.0.1:1", body_of_len(REQUEST_BYTES_MAX + 1)));
        assert_eq!(refusal_reason(long).await, Some(Reason::Invalid));
        assert_eq!(start.elapsed(), Duration::ZERO);
        let reasons = flood.join_all().await;
        assert_eq!(start.elapsed(), RECEIVE_TIMEOUT);
        let count = |reason| {
            reasons
                .iter()
                .filter(|reasons| **reasons == Some(reason))
                .count()
        };
        // The first complete request evicted one more stalled request, which freed capacity for the
        // others.
        let counts = (count(Reason::ResourceExhausted), count(Reason::Invalid));
        assert_eq!(counts, (51, BUFFERED_REQUESTS_MAX - 1));
        assert_eq!(metrics.issuer_requests.get(IssueOutcome::Limited), 51);
    }

    fn service_with(client: Client) -> Arc<IssuerService> {
        let issuer = Issuer {
            client,
            trust: watch::channel(Arc::new(trust())).1,
            access: deny_all(),
            lifetimes: PkiSettings::default(),
            clock: Arc::new(SystemClock),
            metrics: Metrics::default(),
            audit: AuditLog::default(),
        };
        Arc::new(IssuerService::new(issuer))
    }

    async fn send_forged(service: Arc<IssuerService>, source: [u8; 4]) -> IssueOutcome {
        let claims = json!({"aud": ISSUER_AUDIENCE, "sub": "system:serviceaccount:shop:web"});
        let request = IssueRequest {
            token: format!("e30.{}.c2ln", URL_SAFE_NO_PAD.encode(claims.to_string())),
            csr_pem: String::new(),
        };
        let result = service.respond(source.into(), request, &mut None).await;
        result.unwrap_err().result()
    }

    /// Returns a service whose API server responds to everything with `body`, and its request count.
    fn service_receiving(body: &'static str) -> (Arc<IssuerService>, Arc<AtomicU32>) {
        let count = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&count);
        let api = tower::service_fn(move |_: Request<kube::client::Body>| {
            counted.fetch_add(1, Ordering::Relaxed);
            let body = kube::client::Body::from(body.as_bytes().to_vec());
            std::future::ready(Ok::<_, kube::Error>(Response::new(body)))
        });
        (service_with(Client::new(api, "shop")), count)
    }

    #[tokio::test(start_paused = true)]
    async fn forged_tokens_are_limited_by_address() {
        // This is both a namespace and a review that authenticates no user.
        let (service, count) = service_receiving(r#"{"metadata": {"uid": "u"}, "spec": {}}"#);
        let send = |host| send_forged(Arc::clone(&service), [10, 0, 0, host]);
        for _ in 0..FAILURE_BURST {
            assert_eq!(send(2).await, IssueOutcome::BadToken);
        }
        assert_eq!(send(2).await, IssueOutcome::Limited);
        assert_eq!(count.load(Ordering::Relaxed), 2 * FAILURE_BURST);
        assert_eq!(send(1).await, IssueOutcome::BadToken);
        advance(FAILURE_INTERVAL).await;
        assert_eq!(send(2).await, IssueOutcome::BadToken);
        assert_eq!(send(2).await, IssueOutcome::Limited);
    }

    #[tokio::test(start_paused = true)]
    async fn address_pays_for_cancellations_but_not_for_outages() {
        let (service, _) = service_receiving("not JSON");
        let send = || send_forged(Arc::clone(&service), [10, 0, 0, 1]);
        for _ in 0..FAILURE_BURST {
            assert_eq!(send().await, IssueOutcome::ApiServer);
            assert_eq!(send().now_or_never(), None);
        }
        assert_eq!(send().await, IssueOutcome::Limited);
    }

    /// Forged tokens with plausible claims each occupy a slot while the API server is asked.
    #[tokio::test(start_paused = true)]
    async fn forged_tokens_do_not_block_other_clients() {
        let silent = tower::service_fn(|_: Request<kube::client::Body>| {
            std::future::pending::<Result<Response<kube::client::Body>, kube::Error>>()
        });
        let service = service_with(Client::new(silent, "shop"));
        let send = |source| send_forged(Arc::clone(&service), source);
        let mut flood = JoinSet::new();
        for _ in 0..REQUESTS_MAX + 50 {
            flood.spawn(send([10, 0, 0, 2]));
            yield_now().await;
        }
        // The other client is not refused. Its request reaches the API server.
        assert_eq!(send([10, 0, 0, 1]).await, IssueOutcome::ApiServer);
        let outcomes = flood.join_all().await;
        assert_eq!(
            outcomes
                .iter()
                .filter(|it| **it == IssueOutcome::Limited)
                .count(),
            51
        );
    }
}
