//! Tokens for certificates: what an API server says about tokens that it gave out itself.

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
use pyramid_crds::{Stream, Subscription};
use pyramid_e2e::process::wait_until;
use pyramid_operator::pki::issuer::{self, Access, Issuer};
use pyramid_operator::settings::Pki;
use pyramid_operator::{Issue, Metrics, Trust};
use pyramid_protocol::net::{self, TcpAccept, TcpConnect};
use pyramid_protocol::pb::v1::issuer_client::IssuerClient;
use pyramid_protocol::pb::v1::{IssueRequest, IssueResponse, Reason, Refusal};
use pyramid_protocol::{Clock as _, SpiffeId, SystemClock};
use pyramid_tls::authority::{Recognized, namespace_uid_name};
use pyramid_tls::{Authority, CertificateRequest};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Response;
use tonic::transport::Channel;

use crate::world::{SOON, World, install_kinds};
use crate::world::{Way, Wire};

const DAY: Duration = Duration::from_secs(86_400);
/// Asks for a pusher.
const APPEND: &str = "pyramid.dev/append";

/// An issuer on a port of its own, without TLS.
struct Desk {
    wire: Wire,
    trust: watch::Sender<Arc<Trust>>,
    metrics: Metrics,
    calls: IssuerClient<Channel>,
    tasks: JoinSet<()>,
}

/// What became of a request: how it was counted, and the text of its refusal.
type Outcome = (Issue, Option<(Reason, String)>);

impl Desk {
    /// Nobody is named.
    async fn open(world: &World) -> Self {
        let (subscriptions, mut writer) = reflector::store();
        let (access, _streams) = Access::new(subscriptions);
        writer.apply_watcher_event(&watcher::Event::InitDone);
        Self::with(world, access).await
    }

    async fn with(world: &World, access: Access) -> Self {
        let wire = world.wire();
        let authority = Authority::generate("test.local", 30 * DAY, &SystemClock).unwrap();
        let (sender, trust) = watch::channel(Arc::new(Trust::of(authority)));
        let metrics = Metrics::default();
        let issuer = Issuer {
            client: wire.client(),
            trust,
            access,
            lives: Pki::default(),
            clock: Arc::new(SystemClock),
            metrics: metrics.clone(),
        };
        let tcp = TcpAccept::bind((Ipv4Addr::LOCALHOST, 0).into()).await.unwrap();
        let address = tcp.local_address().unwrap().to_string();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            issuer::serve(tcp, issuer, CancellationToken::new()).await.unwrap();
        });
        let channel = net::channel(Arc::new(TcpConnect), &address).unwrap();
        Self { wire, trust: sender, metrics, calls: IssuerClient::new(channel), tasks }
    }

    async fn ask(&self, token: &str) -> Result<(CertificateRequest, IssueResponse), Refusal> {
        let request = CertificateRequest::generate().unwrap();
        let csr_pem = request.csr_pem().to_owned();
        let asked = IssueRequest { token: token.to_owned(), csr_pem };
        match self.calls.clone().issue(asked).await.map(Response::into_inner) {
            Ok(response) => Ok((request, response)),
            Err(status) => Err(Refusal::from_status(&status)),
        }
    }

    async fn outcome(&self, token: &str) -> Outcome {
        let counts = || ALL.map(|issue| self.metrics.issues(issue));
        let before = counts();
        let answer = self.ask(token).await;
        let changed = before.into_iter().zip(counts()).zip(ALL).filter(|((a, b), _)| a != b);
        let counted: Vec<Issue> = changed.map(|(_, issue)| issue).collect();
        assert_eq!(counted.len(), 1, "{counted:?}");
        let refused = answer.err().map(|refusal| {
            assert!(token.is_empty() || !refusal.message.contains(token), "the token is told");
            // Only what is no fault of the caller is worth another try.
            let reason = refusal.reason();
            let later = [Reason::Unavailable, Reason::ResourceExhausted].contains(&reason);
            assert_eq!((refusal.retry, refusal.retry_after_ms > 0), (later, later), "{refusal:?}");
            (reason, refusal.message)
        });
        (counted[0], refused)
    }

    /// The first outcome that is none of these: the API server learns of changes a moment later.
    async fn outcome_after(&self, token: &str, passing: &[Issue]) -> Outcome {
        let mut last = None;
        wait_until("the API server has seen the change", SOON, async || {
            let outcome = last.insert(self.outcome(token).await);
            Ok(!passing.contains(&outcome.0))
        })
        .await
        .unwrap();
        last.unwrap()
    }
}

/// How requests may end in these tests.
const ALL: [Issue; 13] = [
    Issue::Pod,
    Issue::Unbound,
    Issue::OtherAudience,
    Issue::ExpiredToken,
    Issue::InvalidatedToken,
    Issue::BadToken,
    Issue::PodGone,
    Issue::PodReplaced,
    Issue::PodFinished,
    Issue::NotNamed,
    Issue::Limited,
    Issue::ApiServer,
    Issue::NotReady,
];

fn denied(issue: Issue, text: impl Into<String>) -> Outcome {
    (issue, Some((Reason::Denied, text.into())))
}

/// The text of a refused token, for what the API server said.
fn refused(issue: Issue, said: &str) -> Outcome {
    denied(
        issue,
        format!(
            "the token is refused: {said}; use a token with the audience pyramid-issuer, such as \
             `kubectl create token <service account> --audience pyramid-issuer` makes"
        ),
    )
}

#[tokio::test]
async fn a_pod_gets_the_certificate_of_its_account_for_its_token() {
    let world = World::new("issuer-pod").await;
    world.account().await;
    let pod = world.pod("web-0", &[APPEND]).await;
    let desk = Desk::open(&world).await;
    let token = world.token(AUDIENCE, Some(&pod)).await;
    let began_ms = SystemClock.wall_ms();
    let (request, response) = desk.ask(&token).await.unwrap();
    assert_eq!(desk.metrics.issues(Issue::Pod), 1);
    let trust = Arc::clone(&desk.trust.borrow());
    assert_eq!(response.trust_bundle_pem, trust.bundle_pem);
    let issued = request.into_issued(response.certificate_pem, response.not_after_ms);
    let (key, chain) = (issued.key_pem.as_bytes(), issued.chain_pem.as_bytes());
    let found = trust.authority.recognize(key, chain, &SystemClock).unwrap();
    let namespaces: Api<Namespace> = Api::all(world.client.clone());
    let namespace_uid = namespaces.get("issuer-pod").await.unwrap().uid().unwrap();
    let expected = Recognized {
        identity: SpiffeId::service_account("test.local", "issuer-pod", "web").unwrap(),
        dns_names: vec![namespace_uid_name(&namespace_uid)],
        ..found.clone()
    };
    assert_eq!(found, expected);
    let life_ms = found.not_after_ms - began_ms;
    assert!((86_300_000..=86_500_000).contains(&life_ms), "{life_ms}");
}

#[tokio::test]
async fn a_token_for_another_audience_is_refused() {
    let world = World::new("issuer-audience").await;
    world.account().await;
    let pod = world.pod("web-0", &[APPEND]).await;
    let desk = Desk::open(&world).await;
    let api_server = "https://kubernetes.default.svc.cluster.local";
    for audience in ["other", api_server] {
        let token = world.token(audience, Some(&pod)).await;
        let expected = refused(Issue::OtherAudience, "it is for another audience");
        assert_eq!(desk.outcome(&token).await, expected);
    }
    let token = world.token(AUDIENCE, Some(&pod)).await;
    assert_eq!(desk.outcome(&token).await, (Issue::Pod, None));
}

#[tokio::test]
async fn a_token_is_good_only_between_its_times_and_with_its_signature() {
    let world = World::new("issuer-times").await;
    let account = world.account().await;
    let desk = Desk::open(&world).await;
    let signed = |from, to| world.signed_token(&account, from, to);
    let good = signed(-60, 3600);
    // Known, but not named by anybody: the claims are as the API server makes them.
    assert_eq!(desk.outcome(&good).await.0, Issue::NotReady);
    let (claims, signature) = good.rsplit_once('.').unwrap();
    let reversed: String = signature.chars().rev().collect();
    let expired = "[invalid bearer token, service account token has expired]";
    let early = "[invalid bearer token, service account token is not valid yet]";
    let forged = "[invalid bearer token, go-jose/go-jose: error in cryptographic primitive]";
    let cases = [
        (signed(-120, -60), Issue::ExpiredToken, expired),
        // So old that the API server is not asked.
        (signed(-720, -660), Issue::ExpiredToken, "it has expired"),
        // A minute is forgiven.
        (signed(300, 600), Issue::BadToken, early),
        (format!("{claims}.{reversed}"), Issue::BadToken, forged),
        ("junk".to_owned(), Issue::BadToken, "it is not a token of a service account"),
        (String::new(), Issue::BadToken, "it is not a token of a service account"),
    ];
    for (token, issue, said) in cases {
        assert_eq!(desk.outcome(&token).await, refused(issue, said));
    }
}

#[tokio::test]
async fn a_token_of_a_pod_that_is_gone_is_refused() {
    let world = World::new("issuer-gone").await;
    world.account().await;
    let desk = Desk::open(&world).await;
    let replaced = world.pod("web-0", &[APPEND]).await;
    let deleted = world.pod("web-1", &[APPEND]).await;
    let of_replaced = world.token(AUDIENCE, Some(&replaced)).await;
    let of_deleted = world.token(AUDIENCE, Some(&deleted)).await;
    for token in [&of_replaced, &of_deleted] {
        assert_eq!(desk.outcome(token).await, (Issue::Pod, None));
    }
    // For ten seconds the API server remembers that these tokens were good. A busy machine may take
    // longer, and then the token itself is refused.
    let check_remembered = async |issue| {
        let outcome = desk.outcome(&of_replaced).await;
        let gone = "the pod issuer-gone/web-0 of this token does not exist any more";
        if outcome.0 != Issue::InvalidatedToken {
            assert_eq!(outcome, denied(issue, gone));
        }
    };
    world.delete::<Pod>("web-0").await;
    check_remembered(Issue::PodGone).await;
    let pod = world.pod("web-0", &[APPEND]).await;
    check_remembered(Issue::PodReplaced).await;
    let token = world.token(AUDIENCE, Some(&pod)).await;
    assert_eq!(desk.outcome(&token).await, (Issue::Pod, None));
    world.delete::<Pod>("web-1").await;

    // Once it has forgotten, it sees that another pod has the name, or none.
    let last = desk.outcome_after(&of_replaced, &[Issue::PodReplaced, Issue::Limited]).await;
    let said = format!(
        "[invalid bearer token, pod UID ({}) does not match service account pod ref claim ({})]",
        pod.uid().unwrap(),
        replaced.uid().unwrap()
    );
    assert_eq!(last, refused(Issue::InvalidatedToken, &said));
    let last = desk.outcome_after(&of_deleted, &[Issue::PodGone, Issue::Limited]).await;
    let said = "[invalid bearer token, service account token has been invalidated]";
    assert_eq!(last, refused(Issue::InvalidatedToken, said));
}

#[tokio::test]
async fn a_token_of_an_account_that_is_gone_is_refused() {
    let world = World::new("issuer-account").await;
    let first = world.account().await;
    let desk = Desk::open(&world).await;
    let pod = world.pod("web-0", &[APPEND]).await;
    let (old, other) =
        (world.token(AUDIENCE, Some(&pod)).await, world.token(AUDIENCE, Some(&pod)).await);
    assert_eq!(desk.outcome(&old).await, (Issue::Pod, None));
    world.delete::<ServiceAccount>("web").await;
    let said = "[invalid bearer token, serviceaccounts \"web\" not found]";
    let passing = [Issue::Pod, Issue::Limited];
    assert_eq!(desk.outcome_after(&other, &passing).await, refused(Issue::InvalidatedToken, said));
    let second = world.account().await;
    let said = format!(
        "[invalid bearer token, service account UID ({}) does not match claim ({})]",
        second.uid().unwrap(),
        first.uid().unwrap()
    );
    assert_eq!(desk.outcome(&other).await, refused(Issue::InvalidatedToken, &said));
    let token = world.token(AUDIENCE, Some(&pod)).await;
    assert_eq!(desk.outcome(&token).await, (Issue::Pod, None));
}

#[tokio::test]
async fn a_pod_that_has_finished_gets_no_more() {
    let world = World::new("issuer-finished").await;
    world.account().await;
    let desk = Desk::open(&world).await;
    let pod = world.pod("web-0", &[APPEND]).await;
    let token = world.token(AUDIENCE, Some(&pod)).await;
    world.set_phase("web-0", "Running").await;
    assert_eq!(desk.outcome(&token).await, (Issue::Pod, None));
    world.set_phase("web-0", "Succeeded").await;
    let text = "the pod issuer-finished/web-0 of this token has finished";
    assert_eq!(desk.outcome(&token).await, denied(Issue::PodFinished, text));
}

#[tokio::test]
async fn who_is_no_pod_that_asks_for_pyramid_is_told_who_can_name_his_account() {
    let world = World::new("issuer-named").await;
    install_kinds(&world.client).await;
    world.account().await;
    let (subscriptions, mut writer): (_, Writer<DeserializeGuard<Subscription>>) =
        reflector::store();
    writer.apply_watcher_event(&watcher::Event::InitDone);
    let (access, streams) = Access::new(subscriptions);
    let mut desk = Desk::with(&world, access.clone()).await;
    let silent = world.pod("web-0", &[]).await;
    let tokens = [world.token(AUDIENCE, None).await, world.token(AUDIENCE, Some(&silent)).await];
    for token in &tokens {
        let text = "the operator has not read the access lists yet; try again".to_owned();
        let expected = (Issue::NotReady, Some((Reason::Unavailable, text)));
        assert_eq!(desk.outcome(token).await, expected);
    }
    desk.tasks.spawn(streams.run(world.client.clone(), CancellationToken::new()));
    wait_until("Streams are read", SOON, async || Ok(access.is_ready())).await.unwrap();
    for token in &tokens {
        let text = "no Stream or Subscription names the service account issuer-named/web; add it \
                    to spec.appenders or spec.subscribers of a Stream, or annotate the pod with \
                    pyramid.dev/subscriptions or pyramid.dev/append";
        assert_eq!(desk.outcome(token).await, denied(Issue::NotNamed, text));
    }
    let spec = json!({"appenders": [{"serviceAccount": "web"}], "subscribers": []});
    let stream = json!({
        "apiVersion": "pyramid.dev/v1alpha1",
        "kind": "Stream",
        "metadata": {"name": "orders"},
        "spec": spec,
    });
    world.create::<Stream>(stream).await;
    let [unbound, bound] = tokens;
    wait_until("the Stream is read", SOON, async || {
        Ok(desk.outcome(&bound).await == (Issue::Unbound, None))
    })
    .await
    .unwrap();
    assert_eq!(desk.outcome(&unbound).await, (Issue::Unbound, None));
    let (_, response) = desk.ask(&unbound).await.unwrap();
    let life_ms = response.not_after_ms - SystemClock.wall_ms();
    assert!((3_500_000..=3_600_000).contains(&life_ms), "{life_ms}");
}

#[tokio::test]
async fn a_holder_may_ask_five_times_at_once() {
    let world = World::new("issuer-often").await;
    world.account().await;
    let desk = Desk::open(&world).await;
    let pods = [world.pod("web-0", &[APPEND]).await, world.pod("web-1", &[APPEND]).await];
    let token = world.token(AUDIENCE, Some(&pods[0])).await;
    // Another token of the same pod is the same holder.
    let other_token = world.token(AUDIENCE, Some(&pods[0])).await;
    let desk = Arc::new(desk);
    let refused = async {
        loop {
            let mut requests = JoinSet::new();
            for token in [&token, &other_token].into_iter().cycle().take(12) {
                let (desk, token) = (Arc::clone(&desk), token.clone());
                requests.spawn(async move { desk.ask(&token).await.map(drop) });
            }
            // A busy machine may take so long for twelve requests that all of them are allowed.
            if let Some(refusal) = requests.join_all().await.into_iter().find_map(Result::err) {
                return refusal;
            }
        }
    };
    let refusal = timeout(SOON, refused).await.expect("no request was refused");
    assert_eq!((refusal.reason(), refusal.retry), (Reason::ResourceExhausted, true));
    assert_eq!(refusal.message, "too many requests for certificates; wait a moment");
    assert!((1..=1000).contains(&refusal.retry_after_ms), "{refusal:?}");
    assert!(desk.metrics.issues(Issue::Pod) >= 5);
    let other_pod = world.token(AUDIENCE, Some(&pods[1])).await;
    assert!(desk.ask(&other_pod).await.is_ok());
}

#[tokio::test]
async fn an_api_server_that_refuses_is_a_reason_to_try_again() {
    let world = World::new("issuer-forbidden").await;
    world.account().await;
    let pod = world.pod("web-0", &[APPEND]).await;
    let desk = Desk::open(&world).await;
    let token = world.token(AUDIENCE, Some(&pod)).await;
    desk.wire.be(Way::Stranger);
    let text = "the API server did not answer about the namespace; try again".to_owned();
    let expected = (Issue::ApiServer, Some((Reason::Unavailable, text)));
    assert_eq!(desk.outcome(&token).await, expected);
    desk.wire.be(Way::Open);
    assert_eq!(desk.outcome(&token).await, (Issue::Pod, None));
}

// Service accounts, pods and the tokens of both.

/// The audience that the issuer asks for.
pub(crate) const AUDIENCE: &str = "pyramid-issuer";

impl World {
    /// Makes the service account `web`.
    pub(crate) async fn account(&self) -> ServiceAccount {
        self.create(json!({"metadata": {"name": "web"}})).await
    }

    /// Makes a pod of that account. There is no kubelet: it stays Pending.
    pub(crate) async fn pod(&self, name: &str, annotations: &[&str]) -> Pod {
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

    /// Tells that the pod is in this phase, as its kubelet would.
    pub(crate) async fn set_phase(&self, name: &str, phase: &str) {
        let pods: Api<Pod> = self.api();
        let change = Patch::Merge(json!({"status": {"phase": phase}}));
        pods.patch_status(name, &PatchParams::default(), &change).await.unwrap();
    }

    /// A token of the account, as the API server gives it out; of a pod if one is named.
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
        let answer = accounts.create_token_request("web", &PostParams::default(), &request).await;
        answer.unwrap().status.unwrap().token
    }

    /// A token of the account as it would be if it had been given out at another time. Unit: seconds
    /// from now on.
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
