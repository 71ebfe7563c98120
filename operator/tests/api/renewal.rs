//! All Pods of one service account renew their certificates in the same instant, with the pusher's
//! client, TLS and a real API server. `PYRAMID_PODS` sets their number.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use kube::runtime::reflector;
use pyramid_operator::pki::issuer::{self, AccessCache};
use pyramid_operator::settings::PkiSettings;
use pyramid_operator::{CaSecretData, Metrics};
use pyramid_protocol::SpiffeId;
use pyramid_runtime::audit::AuditLog;
use pyramid_runtime::net::{TcpAccept, TcpConnect};
use pyramid_runtime::{Backoff, SystemClock, SystemEntropy, open_files};
use pyramid_tls::authority::{LeafUsage, Request};
use pyramid_tls::{Authority, Issuer, Protocols, Tls, write_directory};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::issuer::AUDIENCE;
use crate::scale::variable;
use crate::test_env::TestEnv;

const DAY: Duration = Duration::from_secs(86_400);
const TRUST_DOMAIN: &str = "test.local";
/// The default is three times what the issuer processes at once.
const PODS: u32 = 192;
/// The pusher's backoff.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// These attempts take one to three minutes, which a limit per service account would exceed.
const ATTEMPTS_MAX: u32 = 10;
/// This many Pods allow one more attempt, because all clients share the CPU with the issuer.
const PODS_PER_EXTRA_ATTEMPT: u32 = 200;

/// Starts the issuer, and returns a client for it.
async fn start_issuer(env: &TestEnv, directory: &Path, tasks: &mut JoinSet<()>) -> Issuer {
    let authority = Authority::generate(TRUST_DOMAIN, 30 * DAY, &SystemClock).unwrap();
    let request = Request {
        identity: SpiffeId::operator(TRUST_DOMAIN).unwrap(),
        usage: LeafUsage::ServerAndClient,
        dns_names: Vec::new(),
        ip_addresses: vec![Ipv4Addr::LOCALHOST.into()],
        lifetime: DAY,
    };
    let issued = authority.issue(&request, &SystemClock).unwrap();
    write_directory(directory, &issued, authority.bundle_pem()).unwrap();
    let tls = Tls::open(directory, Arc::new(SystemClock)).unwrap();
    let tcp = TcpAccept::bind((Ipv4Addr::LOCALHOST, 0).into())
        .await
        .unwrap();
    let client = Issuer {
        address: tcp.local_address().unwrap().to_string(),
        trust_domain: TRUST_DOMAIN.to_owned(),
        bundle_pem: authority.bundle_pem().to_owned(),
        bundle: "ca.crt".into(),
        connect: Arc::new(TcpConnect),
        clock: Arc::new(SystemClock),
    };
    let service = issuer::Issuer {
        client: env.client.clone(),
        trust: watch::channel(Arc::new(CaSecretData::from_authority(authority))).1,
        access: AccessCache::new(reflector::store().0).0,
        lifetimes: PkiSettings::default(),
        clock: Arc::new(SystemClock),
        metrics: Metrics::default(),
        audit: AuditLog::default(),
    };
    let accept = tls.accept_anonymous(tcp, Protocols::Grpc);
    tasks.spawn(async move {
        issuer::serve(accept, service, CancellationToken::new())
            .await
            .unwrap();
    });
    client
}

/// Obtains a certificate as a pusher does, and returns the number of attempts.
async fn renew(issuer: Issuer, token: String, attempts_max: u32) -> u32 {
    let directory = TempDir::new().unwrap();
    let path = directory.path().join("tls");
    let mut backoff = BACKOFF;
    while let Err(error) = issuer.issue_into(&path, token.clone()).await {
        let delay = error.retry_after() + backoff.next_jittered(&SystemEntropy);
        assert!(backoff.failures() < attempts_max, "{error}");
        sleep(delay).await;
    }
    backoff.failures() + 1
}

#[tokio::test(flavor = "multi_thread")]
#[expect(clippy::print_stdout, reason = "the benchmark reports its result")]
async fn all_pods_of_an_account_renew_at_once() {
    open_files::raise_limit();
    let pods = variable("PYRAMID_PODS").map_or(PODS, |it| it.parse().unwrap());
    let env = &TestEnv::new("renewal").await;
    env.create_account().await;
    let tokens = stream::iter(0..pods).map(|number| {
        Box::pin(async move {
            let pod = env
                .create_pod(&format!("web-{number}"), &["pyramid.dev/append"])
                .await;
            env.token(AUDIENCE, Some(&pod)).await
        })
    });
    let tokens: Vec<_> = tokens.buffer_unordered(16).collect().await;
    let directory = TempDir::new().unwrap();
    let mut tasks = JoinSet::new();
    let issuer = start_issuer(env, &directory.path().join("tls"), &mut tasks).await;

    let attempts_max = ATTEMPTS_MAX + pods / PODS_PER_EXTRA_ATTEMPT;
    let started = Instant::now();
    let renewals: JoinSet<_> = tokens
        .into_iter()
        .map(|it| renew(issuer.clone(), it, attempts_max))
        .collect();
    let attempts: u32 = renewals.join_all().await.into_iter().sum();
    println!(
        "{pods} Pods renewed with {attempts} attempts in {:?}",
        started.elapsed()
    );
}
