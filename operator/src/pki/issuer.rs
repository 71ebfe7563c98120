//! Tokens for certificates: the service `Issuer`.
//!
//! The caller shows a token of its service account and a certificate request. The API server says
//! whose token it is, the cluster says whether that pod is there, and the certificate names the
//! service account and the uid of its namespace; names in the request are ignored. Who has no pod that asks for Pyramid gets one
//! too, a short one, if the access list of some Stream or Subscription names its service account:
//! that is how people get in.
//!
//! Any replica answers, no leader is needed. Tokens and requests are in no log line.

mod access;
mod holder;

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use http_body_util::{BodyExt as _, Limited};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, TokenReviewStatus};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::api::PostParams;
use kube::{Api, Client};
use pyramid_protocol::bootstrap::ISSUER_AUDIENCE;
use pyramid_protocol::fair_limit::{FairLimit, Permit};
use pyramid_protocol::net::{self, Accept, Age, Peer};
use pyramid_protocol::pb::v1::issuer_server::{self, IssuerServer};
use pyramid_protocol::pb::v1::{IssueRequest, IssueResponse, Reason, Refusal};
use pyramid_protocol::{Clock, SpiffeId};
use pyramid_tls::authority::{self, IssuedChain, Usage};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;

use self::holder::{Grant, Holder, grant};
use crate::context::{Trust, said};
use crate::metrics::{Issue, Metrics};
use crate::settings::Pki;

pub use self::access::{Access, Watch};

/// A token and a certificate request; ours have some kilobytes. Unit: bytes.
const REQUEST_BYTES_MAX: usize = 64 << 10;
/// Complete requests that are looked at at once; the API server is asked twice for each. One more is
/// refused, or ends the oldest of an address that has more of them than its own.
const REQUESTS_MAX: usize = 64;
/// Connections at once. Pushers ask once and close theirs.
const CONNECTIONS_MAX: usize = 1024;
/// Calls that one connection may have at once.
const CALLS_PER_CONNECTION_MAX: u32 = 16;
/// Received bytes of one connection that are not read yet: one request.
const WINDOW_BYTES: u32 = 64 << 10;
/// The API server must have answered by then.
const API_TIMEOUT: Duration = Duration::from_secs(5);
/// What a caller is told to wait when it was not its fault. Unit: milliseconds.
const RETRY_AFTER_MS: u32 = 2_000;

/// Why there is no certificate. Its text goes to the caller, who often is a person.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The caller gets another token.
    #[error(
        "the token is refused: {why}; use a token with the audience {ISSUER_AUDIENCE}, such as \
         `kubectl create token <service account> --audience {ISSUER_AUDIENCE}` makes"
    )]
    Token {
        /// What is wrong with it.
        why: String,
        /// As it is counted.
        flaw: Issue,
    },
    /// The pod of the token has gone.
    #[error("the pod {namespace}/{pod} of this token does not exist any more")]
    PodGone {
        /// Of the pod.
        namespace: String,
        /// Its name.
        pod: String,
        /// Another has its name.
        is_replaced: bool,
    },
    /// The pod of the token has ended.
    #[error("the pod {namespace}/{pod} of this token has finished")]
    PodFinished {
        /// Of the pod.
        namespace: String,
        /// Its name.
        pod: String,
    },
    /// Whoever decides about a Stream names the account, or the pod gets an annotation.
    #[error(
        "no Stream or Subscription names the service account {namespace}/{account}; add it to \
         spec.appenders or spec.subscribers of a Stream, or annotate the pod with \
         pyramid.dev/subscriptions or pyramid.dev/append"
    )]
    NotNamed {
        /// Of the account.
        namespace: String,
        /// Its name.
        account: String,
    },
    /// The caller makes another request.
    #[error("{0}")]
    Request(authority::Error),
    /// The caller sends the whole request.
    #[error(
        "no complete request of at most {} KiB arrived within {} s; send it again",
        REQUEST_BYTES_MAX >> 10,
        ARRIVAL_TIMEOUT.as_secs()
    )]
    Incomplete,
    /// The caller waits.
    #[error("too many requests for certificates; wait a moment")]
    Limited {
        /// For how long.
        after: Duration,
    },
    /// The caller tries again.
    #[error("the API server did not answer about {what}; try again")]
    Api {
        /// Which question.
        what: &'static str,
        /// What it said, if it said something.
        source: Option<kube::Error>,
    },
    /// Somebody looks after the authority.
    #[error("the authority cannot issue: {0}")]
    Authority(authority::Error),
    /// The operator has just started.
    #[error("the operator has not read the access lists yet; try again")]
    NotReady,
}

impl Error {
    /// Others need the place of the request.
    fn crowded() -> Self {
        Self::Limited { after: Duration::from_millis(RETRY_AFTER_MS.into()) }
    }

    fn result(&self) -> Issue {
        match self {
            Self::Token { flaw, .. } => *flaw,
            Self::PodGone { is_replaced: false, .. } => Issue::PodGone,
            Self::PodGone { is_replaced: true, .. } => Issue::PodReplaced,
            Self::PodFinished { .. } => Issue::PodFinished,
            Self::NotNamed { .. } => Issue::NotNamed,
            Self::Request(_) | Self::Incomplete => Issue::BadRequest,
            Self::Limited { .. } => Issue::Limited,
            Self::Api { .. } => Issue::ApiServer,
            Self::NotReady => Issue::NotReady,
            Self::Authority(_) => Issue::Authority,
        }
    }

    fn refusal(&self) -> Refusal {
        let text = self.to_string();
        match self {
            Self::Token { .. }
            | Self::PodGone { .. }
            | Self::PodFinished { .. }
            | Self::NotNamed { .. } => Refusal::new(Reason::Denied, text),
            Self::Request(_) | Self::Incomplete => Refusal::new(Reason::Invalid, text),
            Self::Limited { after } => {
                // Upwards: 0 would say that there is nothing to wait for.
                let after_ms = after.as_nanos().div_ceil(1_000_000);
                let after_ms = u32::try_from(after_ms).unwrap_or(u32::MAX);
                Refusal::new(Reason::ResourceExhausted, text).with_retry_after_ms(after_ms)
            }
            Self::Api { .. } | Self::Authority(_) | Self::NotReady => {
                Refusal::new(Reason::Unavailable, text).with_retry_after_ms(RETRY_AFTER_MS)
            }
        }
    }
}

/// Answers requests.
pub struct Issuer {
    /// Reviews tokens and looks at pods.
    pub client: Client,
    /// Who signs, and whom everybody believes.
    pub trust: watch::Receiver<Arc<Trust>>,
    /// Who is named.
    pub access: Access,
    /// How long certificates live.
    pub lives: Pki,
    /// The time of certificates.
    pub clock: Arc<dyn Clock>,
    /// Counts what became of requests.
    pub metrics: Metrics,
}

/// Serves until `shutdown`; then requests under way are answered.
///
/// # Errors
///
/// The listener is broken.
pub async fn serve(
    accept: impl Accept,
    issuer: Issuer,
    shutdown: CancellationToken,
) -> Result<(), tonic::transport::Error> {
    let metrics = issuer.metrics.clone();
    let (limit, requests) = (Limit::default(), FairLimit::new(REQUESTS_MAX));
    let service = IssuerServer::new(Served { issuer, limit, requests });
    let incoming = net::incoming_limited(accept, Age::default(), CONNECTIONS_MAX);
    net::server()
        .max_concurrent_streams(CALLS_PER_CONNECTION_MAX)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .add_service(Arrival::new(service, metrics))
        .serve_with_incoming_shutdown(incoming, shutdown.cancelled_owned())
        .await
}

struct Served {
    issuer: Issuer,
    limit: Limit,
    requests: FairLimit,
}

#[tonic::async_trait]
impl issuer_server::Issuer for Served {
    async fn issue(
        &self,
        request: tonic::Request<IssueRequest>,
    ) -> Result<tonic::Response<IssueResponse>, Status> {
        let source = Peer::source_of(request.extensions());
        let answer = self.answer(source, request.into_inner());
        let answer = AssertUnwindSafe(answer).catch_unwind().await;
        let metrics = &self.issuer.metrics;
        match answer {
            Ok(Ok((result, response))) => {
                metrics.issued(result);
                Ok(tonic::Response::new(response))
            }
            Ok(Err(error)) => Err(refuse(metrics, &error)),
            // The hook has logged it.
            Err(_panic) => {
                metrics.issued(Issue::Internal);
                metrics.panicked();
                let text = "a bug in the operator; its log has the details";
                Err(Refusal::new(Reason::Internal, text).into_status())
            }
        }
    }
}

/// Counts and logs why there is no certificate.
fn refuse(metrics: &Metrics, error: &Error) -> Status {
    metrics.issued(error.result());
    match error {
        Error::Authority(_) => tracing::error!("no certificate: {error}"),
        Error::Api { source, .. } => {
            let said = source.as_ref().map(said);
            tracing::warn!(said, "no certificate: {error}");
        }
        // A line at `info` for each would let anybody fill the log.
        Error::Token { .. }
        | Error::PodGone { .. }
        | Error::PodFinished { .. }
        | Error::NotNamed { .. }
        | Error::Request(_)
        | Error::Incomplete
        | Error::Limited { .. }
        | Error::NotReady => tracing::debug!("no certificate: {error}"),
    }
    error.refusal().into_status()
}

impl Served {
    async fn answer(
        &self,
        source: IpAddr,
        request: IssueRequest,
    ) -> Result<(Issue, IssueResponse), Error> {
        let namespace = holder::check(&request.token, self.issuer.clock.wall_ms())?;
        let mut permit = self.requests.try_grant(source).ok_or_else(Error::crowded)?;
        tokio::select! {
            biased;
            () = permit.revoked() => Err(Error::crowded()),
            issued = self.issue_for(request, &namespace) => issued,
        }
    }

    async fn issue_for(
        &self,
        request: IssueRequest,
        namespace: &str,
    ) -> Result<(Issue, IssueResponse), Error> {
        let IssueRequest { token, csr_pem } = request;
        // Read before the review, which proves that the account exists after that: so it is in this namespace,
        // and not in a deleted one of the same name.
        let namespace_uid = self.issuer.namespace_uid(namespace).await?;
        let holder = Holder::read(self.issuer.review(token).await?)?;
        if holder.namespace != namespace {
            let why = "it names another namespace than the API server".to_owned();
            return Err(Error::Token { why, flaw: Issue::BadToken });
        }
        self.limit.take(&holder.key()).map_err(|after| Error::Limited { after })?;
        let grant = self.issuer.look(&holder).await?;
        self.issuer.issue(&holder, &namespace_uid, grant, &csr_pem)
    }
}

impl Issuer {
    async fn namespace_uid(&self, namespace: &str) -> Result<String, Error> {
        let namespaces: Api<Namespace> = Api::all(self.client.clone());
        let found = ask("the namespace", namespaces.get_metadata_opt(namespace)).await?;
        found.and_then(|found| found.metadata.uid).ok_or_else(|| Error::Token {
            why: "its namespace does not exist".to_owned(),
            flaw: Issue::InvalidatedToken,
        })
    }

    /// Whose token it is.
    async fn review(&self, token: String) -> Result<TokenReviewStatus, Error> {
        // Without the audience any token of the API server would do.
        let audiences = Some(vec![ISSUER_AUDIENCE.to_owned()]);
        let spec = TokenReviewSpec { audiences, token: Some(token) };
        let review = TokenReview { spec, ..TokenReview::default() };
        let reviews: Api<TokenReview> = Api::all(self.client.clone());
        let reviewed = ask("the token", reviews.create(&PostParams::default(), &review)).await?;
        Ok(reviewed.status.unwrap_or_default())
    }

    /// What the holder of a token may have. The pod is read now and not from a cache: a token of a
    /// deleted pod passes the review for some seconds more.
    async fn look(&self, holder: &Holder) -> Result<Grant, Error> {
        let pod = match &holder.pod {
            None => None,
            Some(bound) => {
                let pods: Api<Pod> = Api::namespaced(self.client.clone(), &holder.namespace);
                ask("the pod", pods.get_opt(&bound.name)).await?
            }
        };
        decide(holder, pod.as_ref(), &self.access)
    }

    fn issue(
        &self,
        holder: &Holder,
        namespace_uid: &str,
        grant: Grant,
        csr_pem: &str,
    ) -> Result<(Issue, IssueResponse), Error> {
        let trust = Arc::clone(&self.trust.borrow());
        certify(&trust, self.lives, &*self.clock, holder, namespace_uid, grant, csr_pem)
    }
}

/// What a holder may have, by its pod as it is now or by the access lists.
fn decide(holder: &Holder, pod: Option<&Pod>, access: &Access) -> Result<Grant, Error> {
    if let Some(grant) = grant(holder, pod)? {
        return Ok(grant);
    }
    if !access.is_ready() {
        return Err(Error::NotReady);
    }
    let Holder { namespace, account, .. } = holder;
    if access.names(namespace, account) {
        return Ok(Grant::Unbound);
    }
    Err(Error::NotNamed { namespace: namespace.clone(), account: account.clone() })
}

/// The certificate of a holder.
fn certify(
    trust: &Trust,
    lives: Pki,
    clock: &dyn Clock,
    Holder { namespace, account, .. }: &Holder,
    namespace_uid: &str,
    grant: Grant,
    csr_pem: &str,
) -> Result<(Issue, IssueResponse), Error> {
    let identity =
        SpiffeId::service_account(&trust.trust_domain, namespace, account).map_err(|_unusual| {
            Error::Token { why: "its account is no identity".to_owned(), flaw: Issue::BadToken }
        })?;
    let (result, life_seconds) = match grant {
        Grant::Pod => (Issue::Pod, lives.pod_life_seconds),
        Grant::Unbound => (Issue::Unbound, lives.unbound_life_seconds),
    };
    let request = authority::Request {
        identity,
        usage: Usage::Client,
        dns_names: vec![authority::namespace_uid_name(namespace_uid)],
        ip_addresses: Vec::new(),
        life: Duration::from_secs(life_seconds.into()),
    };
    let issued = trust.authority.issue_csr(csr_pem, &request, clock);
    let IssuedChain { chain_pem, not_after_ms } = issued.map_err(|error| {
        let is_callers = matches!(error, authority::Error::Request { .. });
        if is_callers { Error::Request(error) } else { Error::Authority(error) }
    })?;
    tracing::debug!(identity = %request.identity, result = ?result, "certificate issued");
    let response = IssueResponse {
        certificate_pem: chain_pem,
        trust_bundle_pem: trust.bundle_pem.clone(),
        not_after_ms,
    };
    Ok((result, response))
}

async fn ask<T>(
    what: &'static str,
    answer: impl Future<Output = Result<T, kube::Error>>,
) -> Result<T, Error> {
    match timeout(API_TIMEOUT, answer).await {
        Ok(answer) => answer.map_err(|source| Error::Api { what, source: Some(source) }),
        Err(_elapsed) => Err(Error::Api { what, source: None }),
    }
}

// [`Arrival`]: the issuer's service behind limits for requests that have not arrived completely.
//
// tonic keeps a message in memory until it is complete, before any code of the service runs. So this
// layer reads the request first, and gives it to the service when it is complete.

/// Requests that arrive at once; one more ends the oldest of the address that has most. With
/// [`REQUEST_BYTES_MAX`] this bounds their memory: 16 MiB.
const ARRIVING_MAX: usize = 256;
/// A request of some kilobytes must have arrived by then.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
struct Arrival<S> {
    service: S,
    limit: FairLimit,
    metrics: Metrics,
}

impl<S> Arrival<S> {
    fn new(service: S, metrics: Metrics) -> Self {
        Self { service, limit: FairLimit::new(ARRIVING_MAX), metrics }
    }
}

impl<S: NamedService> NamedService for Arrival<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Arrival<S>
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
        // Services of tonic are always ready, so a clone may be called.
        let mut service = self.service.clone();
        Box::pin(async move {
            match arrived(request, permit).await {
                Ok(request) => service.call(request).await,
                Err(error) => Ok(refuse(&metrics, &error).into_http()),
            }
        })
    }
}

/// The same request, complete.
async fn arrived(request: Request<Body>, mut permit: Permit) -> Result<Request<Body>, Error> {
    let (head, body) = request.into_parts();
    let reading = timeout(ARRIVAL_TIMEOUT, Limited::new(body, REQUEST_BYTES_MAX).collect());
    let read = tokio::select! {
        biased;
        () = permit.revoked() => return Err(Error::crowded()),
        read = reading => read,
    };
    match read {
        Ok(Ok(body)) => Ok(Request::from_parts(head, Body::new(body))),
        Ok(Err(_)) | Err(_) => Err(Error::Incomplete),
    }
}

// How often one holder of tokens may ask.

/// One more request is free after this long.
const PERIOD: Duration = Duration::from_secs(1);
/// Requests that may come at once.
const BURST: u32 = 5;
/// Holders that are counted at once; one more is refused until others have been quiet.
const HOLDERS_MAX: usize = 1 << 16;

/// Counts requests of each holder.
#[derive(Debug, Default)]
struct Limit {
    /// When all requests of a holder are free again. Absent: they are.
    free_at: Mutex<HashMap<String, Instant>>,
}

impl Limit {
    /// Takes one request, or tells after how long there is one.
    fn take(&self, holder: &str) -> Result<(), Duration> {
        let now = Instant::now();
        let mut free_at = self.free_at.lock().unwrap_or_else(PoisonError::into_inner);
        if free_at.len() >= HOLDERS_MAX && !free_at.contains_key(holder) {
            free_at.retain(|_, free_at| *free_at > now);
            if free_at.len() >= HOLDERS_MAX {
                return Err(PERIOD);
            }
        }
        let free = free_at.get(holder).copied().unwrap_or(now).max(now);
        let wait = (free - now).saturating_sub(PERIOD * (BURST - 1));
        if !wait.is_zero() {
            return Err(wait);
        }
        free_at.insert(holder.to_owned(), free + PERIOD);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use k8s_openapi::ByteString;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use pyramid_protocol::SystemClock;
    use pyramid_tls::Authority;
    use serde_json::json;
    use tokio::task::{JoinSet, yield_now};
    use tokio::time::advance;

    use super::holder::BoundPod;
    use super::*;
    use crate::settings::Settings;

    const DAY: Duration = Duration::from_secs(86_400);

    /// Asks to be the operator.
    const CSR: &str = "-----BEGIN CERTIFICATE REQUEST-----
    MIIBAzCBqwIBADAPMQ0wCwYDVQQDDARyb290MFkwEwYHKoZIzj0CAQYIKoZIzj0D
    AQcDQgAENyJUEXm/nh9t++2QYFdQEQ3NhtjGTPzWD94aNYXxFKw60/BiNtoMZv4V
    yk8AlFhjNsBBh9o8bM+BM4BblNAmaqA6MDgGCSqGSIb3DQEJDjErMCkwJwYDVR0R
    BCAwHoYcc3BpZmZlOi8vdGVzdC5sb2NhbC9vcGVyYXRvcjAKBggqhkjOPQQDAgNH
    ADBEAiA6WguLQsM0X4YVcJ6FGJDGr8ReMIvNLdV9/j6pvvYMDgIgKuekQtr2CLCw
    4UajEdPCBJ61BkjzXfbyW6DanbljLFs=
    -----END CERTIFICATE REQUEST-----
    ";

    /// Nobody is named.
    fn closed() -> Access {
        Access::filled(Vec::new(), Vec::new())
    }

    /// All service accounts of `shop` are named.
    fn open() -> Access {
        let stream = json!({
            "apiVersion": "pyramid.dev/v1alpha1",
            "kind": "Stream",
            "metadata": {"namespace": "shop", "name": "orders"},
            "spec": {},
        });
        Access::filled(vec![serde_json::from_value(stream).unwrap()], Vec::new())
    }

    /// Whether the text is in the certificate.
    fn names(response: &IssueResponse, text: &str) -> bool {
        let lines = response.certificate_pem.lines().filter(|line| !line.starts_with("-----"));
        let base64: String = lines.collect();
        let ByteString(der) = serde_json::from_value(base64.into()).unwrap();
        der.windows(text.len()).any(|bytes| bytes == text.as_bytes())
    }

    /// How long it holds from now on, in whole hours.
    fn hours(response: &IssueResponse) -> u64 {
        let left_ms = response.not_after_ms - SystemClock.wall_ms();
        (left_ms + 1_800_000) / 3_600_000
    }

    fn trust() -> Trust {
        Trust::of(Authority::generate("test.local", 30 * DAY, &SystemClock).unwrap())
    }

    fn unbound() -> Holder {
        Holder { namespace: "shop".to_owned(), account: "web".to_owned(), pod: None }
    }

    /// Of the pod `web-0`.
    fn bound() -> Holder {
        let pod = Some(BoundPod { name: "web-0".to_owned(), uid: "uid-1".to_owned() });
        Holder { pod, ..unbound() }
    }

    fn pod(annotations: &[&str]) -> Pod {
        let annotations = annotations.iter().map(|name| ((*name).to_owned(), "*".to_owned()));
        let metadata = ObjectMeta {
            uid: Some("uid-1".to_owned()),
            annotations: Some(annotations.collect()),
            ..ObjectMeta::default()
        };
        Pod { metadata, ..Pod::default() }
    }

    fn certified(trust: &Trust, grant: Grant, csr: &str) -> Result<(Issue, IssueResponse), Error> {
        certify(trust, Settings::for_tests().pki, &SystemClock, &unbound(), "4f1c", grant, csr)
    }

    #[test]
    fn a_certificate_names_the_account_and_nothing_that_was_asked_for() {
        let trust = trust();
        for (grant, issue, life_hours) in
            [(Grant::Pod, Issue::Pod, 24), (Grant::Unbound, Issue::Unbound, 1)]
        {
            let (result, response) = certified(&trust, grant, CSR).unwrap();
            assert_eq!((result, hours(&response)), (issue, life_hours));
            assert_eq!(response.trust_bundle_pem, trust.bundle_pem);
            assert!(names(&response, "spiffe://test.local/ns/shop/sa/web"));
            assert!(names(&response, "4f1c.namespace-uid.invalid"));
            assert!(!names(&response, "spiffe://test.local/operator"));
        }
    }

    #[test]
    fn a_request_that_is_no_request_is_the_callers_fault() {
        let trust = trust();
        for csr in ["", "junk", &CSR.replace("ADBE", "ADBF")] {
            let error = certified(&trust, Grant::Unbound, csr).unwrap_err();
            assert_eq!(
                (error.result(), error.refusal().reason()),
                (Issue::BadRequest, Reason::Invalid)
            );
        }
        assert!(certified(&trust, Grant::Unbound, CSR).is_ok());
    }

    #[test]
    fn who_has_no_pod_that_asks_for_pyramid_needs_an_access_list() {
        let asks = pod(&["pyramid.dev/append"]);
        let silent = pod(&[]);
        let not_named = "no Stream or Subscription names the service account shop/web; add it to \
                         spec.appenders or spec.subscribers of a Stream, or annotate the pod with \
                         pyramid.dev/subscriptions or pyramid.dev/append";
        // Before the lists are read nobody is told that they lack him.
        let not_read = "the operator has not read the access lists yet; try again";
        let cases = [
            (open(), Ok(Grant::Unbound)),
            (closed(), Err(not_named.to_owned())),
            (Access::unread(), Err(not_read.to_owned())),
        ];
        for (access, expected) in cases {
            let decided = |holder: &Holder, pod: Option<&Pod>| {
                decide(holder, pod, &access).map_err(|error| error.to_string())
            };
            assert_eq!(decided(&bound(), Some(&asks)), Ok(Grant::Pod));
            assert_eq!(decided(&bound(), Some(&silent)), expected);
            assert_eq!(decided(&unbound(), None), expected);
        }
    }

    #[test]
    fn a_refusal_says_whether_to_come_back_and_when() {
        let (namespace, name) = ("shop".to_owned(), "web-0".to_owned());
        let errors = [
            (
                Error::Token { why: "w".to_owned(), flaw: Issue::BadToken },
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
                Error::PodFinished { namespace: namespace.clone(), pod: name.clone() },
                (Reason::Denied, false, 0),
            ),
            (Error::NotNamed { namespace, account: name }, (Reason::Denied, false, 0)),
            (
                Error::Limited { after: Duration::from_millis(300) },
                (Reason::ResourceExhausted, true, 300),
            ),
            (Error::Api { what: "the pod", source: None }, (Reason::Unavailable, true, 2_000)),
            (Error::NotReady, (Reason::Unavailable, true, 2_000)),
        ];
        for (error, expected) in errors {
            let refusal = error.refusal();
            let told = (refusal.reason(), refusal.retry, refusal.retry_after_ms);
            assert_eq!(told, expected, "{error}");
            assert_eq!(refusal.message, error.to_string());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_api_server_that_does_not_answer_is_given_up_after_five_seconds() {
        let start = Instant::now();
        let silent = std::future::pending::<Result<(), kube::Error>>();
        let error = ask("the token", silent).await.unwrap_err();
        assert_eq!(start.elapsed(), API_TIMEOUT);
        assert_eq!(error.result(), Issue::ApiServer);
        assert_eq!(error.to_string(), "the API server did not answer about the token; try again");
    }

    #[test]
    fn who_is_to_wait_for_less_than_a_millisecond_is_told_a_whole_one() {
        for (after_ns, told_ms) in [(1, 1), (1_000_000, 1), (1_000_001, 2)] {
            let error = Error::Limited { after: Duration::from_nanos(after_ns) };
            assert_eq!(error.refusal().retry_after_ms, told_ms, "{after_ns} ns");
        }
    }

    /// A request of a client with this address.
    fn from(address: &str, body: Body) -> Request<Body> {
        let peer = Peer { address: address.to_owned(), ..Peer::default() };
        Request::builder().extension(peer).body(body).unwrap()
    }

    /// Why a request was refused; `None` if it has reached the service.
    async fn refused(answer: BoxFuture<Response<Body>, Infallible>) -> Option<Reason> {
        let Ok(answer) = answer.await;
        let status = Status::from_header_map(answer.headers())?;
        Some(Refusal::from_status(&status).reason())
    }

    fn half() -> Body {
        let nothing = futures::stream::pending::<Result<Bytes, std::io::Error>>();
        Body::new(axum::body::Body::from_stream(nothing))
    }

    fn bytes(len: usize) -> Body {
        Body::new(axum::body::Body::from(vec![0; len]))
    }

    #[tokio::test(start_paused = true)]
    async fn half_sent_requests_of_one_client_hold_up_no_others() {
        let metrics = Metrics::default();
        let accepts = tower::service_fn(|_: Request<Body>| async {
            Ok::<_, Infallible>(Response::new(Body::empty()))
        });
        let mut service = Arrival::new(accepts, metrics.clone());
        let mut flood = JoinSet::new();
        for _ in 0..ARRIVING_MAX + 50 {
            flood.spawn(refused(service.call(from("10.0.0.2:1", half()))));
            yield_now().await;
        }
        let start = Instant::now();
        for address in ["10.0.0.1:1", "10.0.0.2:2"] {
            let complete = service.call(from(address, bytes(REQUEST_BYTES_MAX)));
            assert_eq!(refused(complete).await, None, "{address}");
        }
        let long = service.call(from("10.0.0.1:1", bytes(REQUEST_BYTES_MAX + 1)));
        assert_eq!(refused(long).await, Some(Reason::Invalid));
        assert_eq!(start.elapsed(), Duration::ZERO);
        let ended = flood.join_all().await;
        assert_eq!(start.elapsed(), ARRIVAL_TIMEOUT);
        let count = |reason| ended.iter().filter(|ended| **ended == Some(reason)).count();
        // One more had to end for the first complete request, and left room for the others.
        let counts = (count(Reason::ResourceExhausted), count(Reason::Invalid));
        assert_eq!(counts, (51, ARRIVING_MAX - 1));
        assert_eq!(metrics.issues(Issue::Limited), 51);
    }

    #[tokio::test(start_paused = true)]
    async fn five_come_at_once_and_then_one_a_second() {
        let limit = Limit::default();
        for _ in 0..5 {
            assert_eq!(limit.take("a"), Ok(()));
        }
        assert_eq!(limit.take("a"), Err(PERIOD));
        assert_eq!(limit.take("b"), Ok(()));
        advance(PERIOD - Duration::from_millis(1)).await;
        assert_eq!(limit.take("a"), Err(Duration::from_millis(1)));
        advance(Duration::from_millis(1)).await;
        assert_eq!(limit.take("a"), Ok(()));
        assert_eq!(limit.take("a"), Err(PERIOD));
        advance(5 * PERIOD).await;
        for _ in 0..5 {
            assert_eq!(limit.take("a"), Ok(()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn holders_that_are_quiet_make_room() {
        let limit = Limit::default();
        for number in 0..HOLDERS_MAX {
            assert_eq!(limit.take(&number.to_string()), Ok(()));
        }
        assert_eq!(limit.take("new"), Err(PERIOD));
        assert_eq!(limit.take("0"), Ok(()));
        advance(PERIOD).await;
        assert_eq!(limit.take("new"), Ok(()));
        assert_eq!(limit.free_at.lock().unwrap().len(), 2);
    }
}
