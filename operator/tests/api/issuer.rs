//! Tests the issuer with tokens that a real API server has signed.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::{Namespace, Pod, ServiceAccount};
use kube::api::{Patch, PatchParams, PostParams};
use kube::core::DeserializeGuard;
use kube::runtime::reflector;
use kube::runtime::reflector::store::Writer;
use kube::runtime::watcher;
use kube::{Api, ResourceExt as _};
use parking_lot::Mutex;
use pyramid_crds::{Stream, Subscription, sanitize};
use pyramid_e2e::process::wait_until;
use pyramid_operator::pki::issuer::{self, AccessCache, Issuer};
use pyramid_operator::settings::PkiSettings;
use pyramid_operator::{CaSecretData, IssueOutcome, Metrics};
use pyramid_protocol::SpiffeId;
use pyramid_protocol::pb::v1::issuer_client::IssuerClient;
use pyramid_protocol::pb::v1::{IssueRequest, IssueResponse, Reason, Refusal};
use pyramid_runtime::audit::{AuditLog, Event};
use pyramid_runtime::net::{self, Peer, TcpAccept, TcpConnect};
use pyramid_runtime::{Clock as _, SystemClock};
use pyramid_tls::authority::{RecognizedLeaf, leaf_serial, namespace_uid_name};
use pyramid_tls::{Authority, CertificateRequest};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Response;
use tonic::transport::Channel;

use crate::test_env::{ClientFault, FaultyClient};
use crate::test_env::{DEADLINE, TestEnv, install_crds};

const DAY: Duration = Duration::from_secs(86_400);
/// An annotation that requests a pusher.
const APPEND_ANNOTATION: &str = "pyramid.dev/append";

/// An issuer that listens on its own port, without TLS.
struct TestIssuer {
    connection: FaultyClient,
    trust: watch::Sender<Arc<CaSecretData>>,
    metrics: Metrics,
    audit_lines: Arc<Mutex<Vec<(Peer, Event)>>>,
    client: IssuerClient<Channel>,
    tasks: JoinSet<()>,
}

/// The recorded outcome of a request, and its refusal if there was one.
type RecordedOutcome = (IssueOutcome, Option<(Reason, String)>);

impl TestIssuer {
    /// Starts an issuer with empty access lists.
    async fn open(env: &TestEnv) -> Self {
        let (subscriptions, mut writer) = reflector::store();
        let (access, _streams) = AccessCache::new(subscriptions);
        writer.apply_watcher_event(&watcher::Event::InitDone);
        Self::with_access(env, access).await
    }

    async fn with_access(env: &TestEnv, access: AccessCache) -> Self {
        let connection = env.connection();
        let authority = Authority::generate("test.local", 30 * DAY, &SystemClock).unwrap();
        let (sender, trust) = watch::channel(Arc::new(CaSecretData::from_authority(authority)));
        let metrics = Metrics::default();
        let audit_lines = Arc::new(Mutex::new(Vec::new()));
        let sink = Arc::clone(&audit_lines);
        let issuer = Issuer {
            client: connection.client(),
            trust,
            access,
            lifetimes: PkiSettings::default(),
            clock: Arc::new(SystemClock),
            metrics: metrics.clone(),
            audit: AuditLog::with_sink(move |peer, event| {
                sink.lock().push((peer.clone(), event.clone()));
            }),
        };
        let tcp = TcpAccept::bind((Ipv4Addr::LOCALHOST, 0).into())
            .await
            .unwrap();
        let address = tcp.local_address().unwrap().to_string();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            issuer::serve(tcp, issuer, CancellationToken::new())
                .await
                .unwrap();
        });
        let channel = net::channel(Arc::new(TcpConnect), &address).unwrap();
        Self {
            connection,
            trust: sender,
            metrics,
            audit_lines,
            client: IssuerClient::new(channel),
            tasks,
        }
    }

    async fn request_certificate(
        &self,
        token: &str,
    ) -> Result<(CertificateRequest, IssueResponse), Refusal> {
        let request = CertificateRequest::generate().unwrap();
        let csr_pem = request.csr_pem().to_owned();
        let message = IssueRequest {
            token: token.to_owned(),
            csr_pem,
        };
        match self
            .client
            .clone()
            .issue(message)
            .await
            .map(Response::into_inner)
        {
            Ok(response) => Ok((request, response)),
            Err(status) => Err(Refusal::from_status(&status)),
        }
    }

    async fn outcome(&self, token: &str) -> RecordedOutcome {
        let counts = || ALL_OUTCOMES.map(|issue| self.metrics.issuer_requests.get(issue));
        let before = counts();
        let response = self.request_certificate(token).await;
        let changed = before
            .into_iter()
            .zip(counts())
            .zip(ALL_OUTCOMES)
            .filter(|((a, b), _)| a != b);
        let counted: Vec<IssueOutcome> = changed.map(|(_, issue)| issue).collect();
        assert_eq!(counted.len(), 1, "{counted:?}");
        let refused = response.err().map(|refusal| {
            assert!(
                token.is_empty() || !refusal.message.contains(token),
                "the message leaks the token"
            );
            // Only failures that the caller did not cause are retryable.
            let reason = refusal.reason();
            let is_retryable = [Reason::Unavailable, Reason::ResourceExhausted].contains(&reason);
            assert_eq!(
                (refusal.retry, refusal.retry_after_ms > 0),
                (is_retryable, is_retryable),
                "{refusal:?}"
            );
            (reason, refusal.message)
        });
        (counted[0], refused)
    }

    /// Returns the first outcome that is not in `passing`. The API server observes changes with a
    /// delay.
    async fn outcome_after(&self, token: &str, passing: &[IssueOutcome]) -> RecordedOutcome {
        let mut last = None;
        wait_until("the API server has seen the change", DEADLINE, async || {
            let outcome = last.insert(self.outcome(token).await);
            Ok(!passing.contains(&outcome.0))
        })
        .await
        .unwrap();
        last.unwrap()
    }
}

/// The outcomes that can occur in these tests.
const ALL_OUTCOMES: [IssueOutcome; 13] = [
    IssueOutcome::Pod,
    IssueOutcome::Unbound,
    IssueOutcome::OtherAudience,
    IssueOutcome::ExpiredToken,
    IssueOutcome::InvalidatedToken,
    IssueOutcome::BadToken,
    IssueOutcome::PodGone,
    IssueOutcome::PodReplaced,
    IssueOutcome::PodFinished,
    IssueOutcome::NotAuthorized,
    IssueOutcome::Limited,
    IssueOutcome::ApiServer,
    IssueOutcome::NotReady,
];

fn denied_outcome(issue: IssueOutcome, text: impl Into<String>) -> RecordedOutcome {
    (issue, Some((Reason::Denied, text.into())))
}

/// Returns the expected outcome for a token that is refused with `message`.
fn token_refusal(issue: IssueOutcome, message: &str) -> RecordedOutcome {
    denied_outcome(
        issue,
        format!(
            "invalid token: {message}; use a token with the audience pyramid-issuer, for example \
             from `kubectl create token <service account> --audience pyramid-issuer`"
        ),
    )
}

#[tokio::test]
async fn pod_token_yields_service_account_certificate() {
    let env = TestEnv::new("issuer-pod").await;
    env.create_account().await;
    let pod = env.create_pod("web-0", &[APPEND_ANNOTATION]).await;
    let service = TestIssuer::open(&env).await;
    let token = env.token(AUDIENCE, Some(&pod)).await;
    let started_ms = SystemClock.wall_ms();
    let (request, response) = service.request_certificate(&token).await.unwrap();
    assert_eq!(service.metrics.issuer_requests.get(IssueOutcome::Pod), 1);
    let trust = Arc::clone(&service.trust.borrow());
    assert_eq!(response.trust_bundle_pem, trust.bundle_pem);
    let issued = request.into_issued(response.certificate_pem, response.not_after_ms);
    let key = issued.key_pem.as_bytes();
    let chain = issued.chain_pem.as_bytes();
    let found = trust.authority.recognize(key, chain, &SystemClock).unwrap();
    let namespaces: Api<Namespace> = Api::all(env.client.clone());
    let namespace_uid = namespaces.get("issuer-pod").await.unwrap().uid().unwrap();
    let expected = RecognizedLeaf {
        identity: SpiffeId::service_account("test.local", "issuer-pod", "web").unwrap(),
        dns_names: vec![namespace_uid_name(&namespace_uid)],
        ..found.clone()
    };
    assert_eq!(found, expected);
    let lifetime_ms = found.not_after_ms - started_ms;
    assert!(
        (86_300_000..=86_500_000).contains(&lifetime_ms),
        "{lifetime_ms}"
    );
}

#[tokio::test]
async fn certificates_and_forged_tokens_are_audited() {
    let env = TestEnv::new("issuer-audit").await;
    env.create_account().await;
    let pod = env.create_pod("web-0", &[APPEND_ANNOTATION]).await;
    let service = TestIssuer::open(&env).await;
    let token = env.token(AUDIENCE, Some(&pod)).await;
    let (_, response) = service.request_certificate(&token).await.unwrap();
    let forged = format!("{}.c2ln", token.rsplit_once('.').unwrap().0);
    assert_eq!(service.outcome(&forged).await.0, IssueOutcome::BadToken);

    let mut lines = service.audit_lines.lock().clone();
    for (peer, _) in &mut lines {
        assert!(std::mem::take(&mut peer.address).starts_with("127.0.0.1:"));
    }
    let serial = leaf_serial(response.certificate_pem.as_bytes()).unwrap();
    let holder = Peer {
        identity: Some(SpiffeId::service_account("test.local", "issuer-audit", "web").unwrap()),
        serial: Some(serial.into()),
        ..Peer::default()
    };
    let issued = Event::new("IssueCertificate")
        .detail("pod", "web-0")
        .detail("not_after_ms", response.not_after_ms);
    let denied = Event::new("IssueCertificate").denied("bad_token");
    assert_eq!(lines, [(holder, issued), (Peer::default(), denied)]);
}

#[tokio::test]
async fn token_for_another_audience_is_refused() {
    let env = TestEnv::new("issuer-audience").await;
    env.create_account().await;
    let pod = env.create_pod("web-0", &[APPEND_ANNOTATION]).await;
    let service = TestIssuer::open(&env).await;
    let api_server = "https://kubernetes.default.svc.cluster.local";
    for audience in ["other", api_server] {
        let token = env.token(audience, Some(&pod)).await;
        let expected = token_refusal(IssueOutcome::OtherAudience, "it is for another audience");
        assert_eq!(service.outcome(&token).await, expected);
    }
    let token = env.token(AUDIENCE, Some(&pod)).await;
    assert_eq!(service.outcome(&token).await, (IssueOutcome::Pod, None));
}

#[tokio::test]
async fn token_needs_valid_times_and_signature() {
    let env = TestEnv::new("issuer-times").await;
    let account = env.create_account().await;
    let service = TestIssuer::open(&env).await;
    let signed = |from, to| env.signed_token(&account, from, to);
    let good = signed(-60, 3600);
    // The token passes review, which shows that the hand-made claims are valid.
    assert_eq!(service.outcome(&good).await.0, IssueOutcome::NotReady);
    let (claims, signature) = good.rsplit_once('.').unwrap();
    let reversed: String = signature.chars().rev().collect();
    let expired = "[invalid bearer token, service account token has expired]";
    let early = "[invalid bearer token, service account token is not valid yet]";
    let forged = "[invalid bearer token, go-jose/go-jose: error in cryptographic primitive]";
    let cases = [
        (signed(-120, -60), IssueOutcome::ExpiredToken, expired),
        // This token is so old that the issuer refuses it without a review.
        (
            signed(-720, -660),
            IssueOutcome::ExpiredToken,
            "it has expired",
        ),
        // The API server tolerates one minute of clock skew.
        (signed(300, 600), IssueOutcome::BadToken, early),
        (
            format!("{claims}.{reversed}"),
            IssueOutcome::BadToken,
            forged,
        ),
        (
            "junk".to_owned(),
            IssueOutcome::BadToken,
            "it is not a service account token",
        ),
        (
            String::new(),
            IssueOutcome::BadToken,
            "it is not a service account token",
        ),
    ];
    for (token, issue, message) in cases {
        assert_eq!(service.outcome(&token).await, token_refusal(issue, message));
    }
}

#[tokio::test]
async fn token_of_a_deleted_pod_is_refused() {
    let env = TestEnv::new("issuer-gone").await;
    env.create_account().await;
    let service = TestIssuer::open(&env).await;
    let replaced = env.create_pod("web-0", &[APPEND_ANNOTATION]).await;
    let deleted = env.create_pod("web-1", &[APPEND_ANNOTATION]).await;
    let of_replaced = env.token(AUDIENCE, Some(&replaced)).await;
    let of_deleted = env.token(AUDIENCE, Some(&deleted)).await;
    for token in [&of_replaced, &of_deleted] {
        assert_eq!(service.outcome(token).await, (IssueOutcome::Pod, None));
    }
    // The API server caches successful reviews for ten seconds. On a busy machine the cache may
    // already have expired, and then the token itself is refused.
    let check_cached = async |issue| {
        let outcome = service.outcome(&of_replaced).await;
        let gone = "the pod issuer-gone/web-0 that this token is bound to no longer exists";
        if outcome.0 != IssueOutcome::InvalidatedToken {
            assert_eq!(outcome, denied_outcome(issue, gone));
        }
    };
    env.delete::<Pod>("web-0").await;
    check_cached(IssueOutcome::PodGone).await;
    let pod = env.create_pod("web-0", &[APPEND_ANNOTATION]).await;
    check_cached(IssueOutcome::PodReplaced).await;
    let token = env.token(AUDIENCE, Some(&pod)).await;
    assert_eq!(service.outcome(&token).await, (IssueOutcome::Pod, None));
    env.delete::<Pod>("web-1").await;

    // Once its cache expires, the API server detects that the Pod was replaced or deleted.
    let last = service
        .outcome_after(
            &of_replaced,
            &[IssueOutcome::PodReplaced, IssueOutcome::Limited],
        )
        .await;
    let message = format!(
        "[invalid bearer token, pod UID ({}) does not match service account pod ref claim ({})]",
        pod.uid().unwrap(),
        replaced.uid().unwrap()
    );
    assert_eq!(
        last,
        token_refusal(IssueOutcome::InvalidatedToken, &message)
    );
    let last = service
        .outcome_after(&of_deleted, &[IssueOutcome::PodGone, IssueOutcome::Limited])
        .await;
    let message = "[invalid bearer token, service account token has been invalidated]";
    assert_eq!(last, token_refusal(IssueOutcome::InvalidatedToken, message));
}

#[tokio::test]
async fn token_of_a_deleted_account_is_refused() {
    let env = TestEnv::new("issuer-account").await;
    let first = env.create_account().await;
    let service = TestIssuer::open(&env).await;
    let pod = env.create_pod("web-0", &[APPEND_ANNOTATION]).await;
    let old = env.token(AUDIENCE, Some(&pod)).await;
    let other = env.token(AUDIENCE, Some(&pod)).await;
    assert_eq!(service.outcome(&old).await, (IssueOutcome::Pod, None));
    env.delete::<ServiceAccount>("web").await;
    let message = "[invalid bearer token, serviceaccounts \"web\" not found]";
    let passing = [IssueOutcome::Pod, IssueOutcome::Limited];
    assert_eq!(
        service.outcome_after(&other, &passing).await,
        token_refusal(IssueOutcome::InvalidatedToken, message)
    );
    let second = env.create_account().await;
    let message = format!(
        "[invalid bearer token, service account UID ({}) does not match claim ({})]",
        second.uid().unwrap(),
        first.uid().unwrap()
    );
    // The polling above may have used up the failures of this address.
    let limited = [IssueOutcome::Limited];
    assert_eq!(
        service.outcome_after(&other, &limited).await,
        token_refusal(IssueOutcome::InvalidatedToken, &message)
    );
    let token = env.token(AUDIENCE, Some(&pod)).await;
    assert_eq!(
        service.outcome_after(&token, &limited).await,
        (IssueOutcome::Pod, None)
    );
}

#[tokio::test]
async fn outbox_of_a_job_is_noted_in_streams_that_show_none() {
    let env = TestEnv::new("issuer-job").await;
    install_crds(&env.client).await;
    env.create_account().await;
    for name in ["new", "known", "unlisted"] {
        let _: Stream = env
            .create(json!({"metadata": {"name": name}, "spec": {}}))
            .await;
    }
    let sending = json!({"type": "OutboxSending", "status": "True", "reason": "AsExpected",
        "message": "", "lastTransitionTime": "2030-01-01T00:00:00Z"});
    let status = Patch::Merge(json!({"status": {"conditions": [sending]}}));
    let streams: Api<Stream> = env.api();
    streams
        .patch_status("known", &PatchParams::default(), &status)
        .await
        .unwrap();
    let annotations = json!({"pyramid.dev/outbox": "new,known,absent"});
    let containers = json!([{"name": "import", "image": "import:1"}]);
    let pod: Pod = env
        .create(json!({
            "metadata": {"name": "import", "annotations": annotations},
            "spec": {"serviceAccountName": "web", "restartPolicy": "Never", "containers": containers},
        }))
        .await;
    let token = env.token(AUDIENCE, Some(&pod)).await;
    let service = TestIssuer::open(&env).await;
    assert_eq!(service.outcome(&token).await, (IssueOutcome::Pod, None));
    for (name, expected) in [
        ("new", Some("NeverReported")),
        ("known", Some("AsExpected")),
        ("unlisted", None),
    ] {
        let status = streams.get(name).await.unwrap().status.unwrap_or_default();
        let found = pyramid_crds::condition::find(&status.conditions, "OutboxSending");
        assert_eq!(found.map(|it| it.reason.as_str()), expected, "{name}");
    }
}

#[tokio::test]
async fn finished_pod_is_refused() {
    let env = TestEnv::new("issuer-finished").await;
    env.create_account().await;
    let service = TestIssuer::open(&env).await;
    let pod = env.create_pod("web-0", &[APPEND_ANNOTATION]).await;
    let token = env.token(AUDIENCE, Some(&pod)).await;
    env.set_phase("web-0", "Running").await;
    assert_eq!(service.outcome(&token).await, (IssueOutcome::Pod, None));
    env.set_phase("web-0", "Succeeded").await;
    let text = "the pod issuer-finished/web-0 that this token is bound to has finished";
    assert_eq!(
        service.outcome(&token).await,
        denied_outcome(IssueOutcome::PodFinished, text)
    );
}

#[tokio::test]
async fn unannotated_holder_needs_an_access_list() {
    let env = TestEnv::new("issuer-named").await;
    install_crds(&env.client).await;
    env.create_account().await;
    let (subscriptions, mut writer): (_, Writer<DeserializeGuard<Subscription>>) =
        reflector::store();
    writer.apply_watcher_event(&watcher::Event::InitDone);
    let (access, streams) = AccessCache::new(subscriptions);
    let mut service = TestIssuer::with_access(&env, access.clone()).await;
    let unannotated = env.create_pod("web-0", &[]).await;
    let tokens = [
        env.token(AUDIENCE, None).await,
        env.token(AUDIENCE, Some(&unannotated)).await,
    ];
    for token in &tokens {
        let text = "the operator has not read the access lists yet; try again".to_owned();
        let expected = (IssueOutcome::NotReady, Some((Reason::Unavailable, text)));
        assert_eq!(service.outcome(token).await, expected);
    }
    let client = sanitize::responses(env.client.clone());
    service
        .tasks
        .spawn(streams.run(client, CancellationToken::new()));
    wait_until("Streams are read", DEADLINE, async || Ok(access.is_ready()))
        .await
        .unwrap();
    for token in &tokens {
        let text = "no Stream or Subscription grants access to service account issuer-named/web; \
            add it to spec.appenders or spec.readers of a Stream, or annotate the pod with \
            pyramid.dev/subscriptions or pyramid.dev/append. A new list replaces the default, so start it \
            with {serviceAccount: \"*\"} to keep the access of the Stream's own namespace";
        assert_eq!(
            service.outcome(token).await,
            denied_outcome(IssueOutcome::NotAuthorized, text)
        );
    }
    let spec = json!({"appenders": [{"serviceAccount": "web"}], "readers": []});
    let stream = json!({
        "apiVersion": "pyramid.dev/v1",
        "kind": "Stream",
        "metadata": {"name": "orders"},
        "spec": spec,
    });
    env.create::<Stream>(stream).await;
    let [unbound, bound] = tokens;
    wait_until("the Stream is read", DEADLINE, async || {
        Ok(service.outcome(&bound).await == (IssueOutcome::Unbound, None))
    })
    .await
    .unwrap();
    assert_eq!(
        service.outcome(&unbound).await,
        (IssueOutcome::Unbound, None)
    );
    let (_, response) = service.request_certificate(&unbound).await.unwrap();
    let lifetime_ms = response.not_after_ms - SystemClock.wall_ms();
    assert!(
        (3_500_000..=3_600_000).contains(&lifetime_ms),
        "{lifetime_ms}"
    );
}

#[tokio::test]
async fn holder_is_rate_limited_after_five_requests() {
    let env = TestEnv::new("issuer-often").await;
    env.create_account().await;
    let service = TestIssuer::open(&env).await;
    let pods = [
        env.create_pod("web-0", &[APPEND_ANNOTATION]).await,
        env.create_pod("web-1", &[APPEND_ANNOTATION]).await,
    ];
    let token = env.token(AUDIENCE, Some(&pods[0])).await;
    // A second token for the same Pod shares the rate limit.
    let other_token = env.token(AUDIENCE, Some(&pods[0])).await;
    let service = Arc::new(service);
    let refused = async {
        loop {
            let mut requests = JoinSet::new();
            for token in [&token, &other_token].into_iter().cycle().take(12) {
                let service = Arc::clone(&service);
                let token = token.clone();
                requests.spawn(async move { service.request_certificate(&token).await.map(drop) });
            }
            // On a busy machine, twelve requests may take so long that all are allowed.
            if let Some(refusal) = requests.join_all().await.into_iter().find_map(Result::err) {
                return refusal;
            }
        }
    };
    let refusal = timeout(DEADLINE, refused)
        .await
        .expect("no request was refused");
    assert_eq!(
        (refusal.reason(), refusal.retry),
        (Reason::ResourceExhausted, true)
    );
    assert_eq!(
        refusal.message,
        "too many certificate requests; retry later"
    );
    assert!((1..=1000).contains(&refusal.retry_after_ms), "{refusal:?}");
    assert!(service.metrics.issuer_requests.get(IssueOutcome::Pod) >= 5);
    let other_pod = env.token(AUDIENCE, Some(&pods[1])).await;
    assert!(service.request_certificate(&other_pod).await.is_ok());
}

#[tokio::test]
async fn api_server_error_is_retryable() {
    let env = TestEnv::new("issuer-forbidden").await;
    env.create_account().await;
    let pod = env.create_pod("web-0", &[APPEND_ANNOTATION]).await;
    let service = TestIssuer::open(&env).await;
    let token = env.token(AUDIENCE, Some(&pod)).await;
    service.connection.set_fault(ClientFault::Forbidden);
    let text = "the API server request for the namespace failed; try again".to_owned();
    let expected = (IssueOutcome::ApiServer, Some((Reason::Unavailable, text)));
    assert_eq!(service.outcome(&token).await, expected);
    service.connection.set_fault(ClientFault::None);
    assert_eq!(service.outcome(&token).await, (IssueOutcome::Pod, None));
}

/// The audience that the issuer requires.
pub(crate) const AUDIENCE: &str = "pyramid-issuer";

impl TestEnv {
    /// Creates the service account `web`.
    pub(crate) async fn create_account(&self) -> ServiceAccount {
        self.create(json!({"metadata": {"name": "web"}})).await
    }

    /// Creates a Pod with that service account. It stays `Pending` because no kubelet runs.
    pub(crate) async fn create_pod(&self, name: &str, annotations: &[&str]) -> Pod {
        let annotations: Value = annotations.iter().map(|name| (*name, "*")).collect();
        self.create(json!({
            "metadata": {"name": name, "annotations": annotations},
            "spec": {
                "serviceAccountName": "web",
                "containers": [{"name": "web", "image": "web:1"}],
            },
        }))
        .await
    }

    /// Sets the phase of a Pod, as its kubelet would.
    pub(crate) async fn set_phase(&self, name: &str, phase: &str) {
        let pods: Api<Pod> = self.api();
        let change = Patch::Merge(json!({"status": {"phase": phase}}));
        pods.patch_status(name, &PatchParams::default(), &change)
            .await
            .unwrap();
    }

    /// Requests a token for the service account, optionally bound to a Pod.
    pub(crate) async fn token(&self, audience: &str, pod: Option<&Pod>) -> String {
        let bound = pod.map(|pod| {
            let Pod { metadata, .. } = pod;
            json!({"kind": "Pod", "apiVersion": "v1", "name": metadata.name, "uid": metadata.uid})
        });
        let request = json!({
            "metadata": {},
            "spec": {"audiences": [audience], "boundObjectRef": bound, "expirationSeconds": 600},
        });
        let request: TokenRequest = serde_json::from_value(request).unwrap();
        let accounts: Api<ServiceAccount> = self.api();
        let response = accounts
            .create_token_request("web", &PostParams::default(), &request)
            .await;
        response.unwrap().status.unwrap().token
    }

    /// Signs a token that is valid between `from` and `to`, in seconds relative to now.
    pub(crate) fn signed_token(&self, account: &ServiceAccount, from: i64, to: i64) -> String {
        let now = i64::try_from(SystemClock.wall_ms() / 1000).unwrap();
        let claims = json!({
            "sub": format!("system:serviceaccount:{}:web", self.namespace),
            "aud": [AUDIENCE],
            "iat": now + from,
            "nbf": now + from,
            "exp": now + to,
            "kubernetes.io": {
                "namespace": self.namespace,
                "serviceaccount": {"name": "web", "uid": account.metadata.uid},
            },
        });
        self.server.sign_token(&claims).unwrap()
    }
}
