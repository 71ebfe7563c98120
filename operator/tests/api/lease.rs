//! The parts of leader election that depend on the API server: one of several concurrent writes
//! wins, and a write with a stale resource version has no effect.
//!
//! Lease expiry is tested in `src/leader.rs`, with a paused clock.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use pyramid_operator::leader::{ElectionCandidate, LEASE_NAME, Leadership};
use pyramid_runtime::{Clock as _, SystemClock};
use serde_json::{Value, json};
use tokio::sync::Barrier;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::test_env::{ClientFault, FaultyClient};
use crate::test_env::{DEADLINE, TestEnv};

/// The lease never expires during a test.
const LEASE_DURATION: Duration = Duration::from_secs(3600);

/// Makes a single attempt to acquire the lease, by cancelling the candidate in advance.
async fn try_acquire(
    env: &TestEnv,
    connection: &FaultyClient,
    identity: &str,
) -> Option<Leadership> {
    let candidate = ElectionCandidate {
        leases: kube::Api::namespaced(connection.client(), &env.namespace),
        identity: identity.to_owned(),
        duration: LEASE_DURATION,
        clock: Arc::new(SystemClock),
    };
    let shutdown = CancellationToken::new();
    shutdown.cancel();
    timeout(DEADLINE, candidate.acquire(&shutdown))
        .await
        .unwrap()
}

/// Acquires a lease that is known to be free.
async fn acquire(env: &TestEnv, identity: &str) -> Leadership {
    try_acquire(env, &env.connection(), identity).await.unwrap()
}

/// Lets all candidates read the lease before any of them writes. Returns the winners with their
/// transition counts.
async fn race(env: &TestEnv, identities: &[&'static str]) -> Vec<(&'static str, u32)> {
    let barrier = Arc::new(Barrier::new(identities.len()));
    let attempts = identities.iter().map(|identity| {
        let connection = env.connection();
        connection.set_fault(ClientFault::SyncWrites(Arc::clone(&barrier)));
        async move {
            let leadership = try_acquire(env, &connection, identity).await?;
            Some((*identity, leadership.transitions()))
        }
    });
    join_all(attempts).await.into_iter().flatten().collect()
}

async fn lease(env: &TestEnv) -> Lease {
    env.get(LEASE_NAME).await.unwrap()
}

/// Returns the holder and the transition count.
async fn holder(env: &TestEnv) -> (Option<String>, Option<i32>) {
    let spec = lease(env).await.spec.unwrap();
    (spec.holder_identity, spec.lease_transitions)
}

fn lease_held_by(identity: &str, transitions: i32) -> (Option<String>, Option<i32>) {
    (Some(identity.to_owned()), Some(transitions))
}

#[tokio::test]
async fn first_candidate_creates_the_lease() {
    let env = TestEnv::new("lease-first").await;
    let started_ms = SystemClock.wall_ms();
    let leadership = acquire(&env, "a").await;
    assert_eq!(leadership.transitions(), 1);
    let Lease { metadata, spec } = lease(&env).await;
    let spec = spec.unwrap();
    let expected = LeaseSpec {
        holder_identity: Some("a".to_owned()),
        lease_duration_seconds: Some(3600),
        lease_transitions: Some(1),
        acquire_time: spec.renew_time.clone(),
        renew_time: spec.renew_time.clone(),
        ..LeaseSpec::default()
    };
    assert_eq!(spec, expected);
    let renewed_ms = u64::try_from(spec.renew_time.unwrap().0.as_millisecond()).unwrap();
    assert!(
        (started_ms..=SystemClock.wall_ms()).contains(&renewed_ms),
        "{renewed_ms}"
    );
    let manager = metadata.managed_fields.unwrap()[0].manager.clone();
    assert_eq!(manager.as_deref(), Some("pyramid-operator"));
}

#[tokio::test]
async fn one_candidate_wins_the_race_to_create() {
    let env = TestEnv::new("lease-at-once").await;
    let leaders = race(&env, &["a", "b", "c"]).await;
    let &[(leader, 1)] = &*leaders else {
        panic!("{leaders:?}")
    };
    assert_eq!(holder(&env).await, lease_held_by(leader, 1));
}

#[tokio::test]
async fn one_candidate_wins_the_race_for_a_free_lease() {
    let env = TestEnv::new("lease-free").await;
    let free = json!({"metadata": {"name": LEASE_NAME}, "spec": {"leaseTransitions": 1}});
    env.create::<Lease>(free).await;
    let leaders = race(&env, &["a", "b", "c"]).await;
    let &[(leader, 2)] = &*leaders else {
        panic!("{leaders:?}")
    };
    assert_eq!(holder(&env).await, lease_held_by(leader, 2));
}

#[tokio::test]
async fn released_lease_is_free_immediately() {
    let env = TestEnv::new("lease-released").await;
    let first = acquire(&env, "a").await;
    assert!(
        try_acquire(&env, &env.connection(), "b").await.is_none(),
        "two leaders at the same time"
    );
    first.release().await;
    let spec: Value = serde_json::to_value(lease(&env).await.spec.unwrap()).unwrap();
    let renewed = spec["renewTime"].clone();
    let released =
        json!({"leaseDurationSeconds": 3600, "leaseTransitions": 1, "renewTime": renewed});
    assert_eq!(spec, released);
    let second = acquire(&env, "b").await;
    assert_eq!(
        (second.transitions(), holder(&env).await),
        (2, lease_held_by("b", 2))
    );
}

#[tokio::test]
async fn candidate_reacquires_lease_after_lost_response() {
    let env = TestEnv::new("lease-unheard").await;
    let connection = env.connection();
    connection.set_fault(ClientFault::LostResponse);
    assert!(try_acquire(&env, &connection, "a").await.is_none());
    assert_eq!(holder(&env).await, lease_held_by("a", 1));
    let leadership = try_acquire(&env, &connection, "a").await.unwrap();
    assert_eq!(
        (leadership.transitions(), holder(&env).await),
        (2, lease_held_by("a", 2))
    );
}

#[tokio::test]
async fn former_leader_cannot_release_successors_lease() {
    let env = TestEnv::new("lease-taken").await;
    let first = acquire(&env, "a").await;
    // Simulate the expiry of the first leader's lease.
    env.patch::<Lease>(LEASE_NAME, json!({"spec": {"holderIdentity": "b"}}))
        .await;
    let second = acquire(&env, "b").await;
    assert_eq!(second.transitions(), 2);
    let before = lease(&env).await;
    first.release().await;
    assert_eq!(lease(&env).await, before);
}

#[tokio::test]
async fn former_leader_does_not_recreate_a_deleted_lease() {
    let env = TestEnv::new("lease-deleted").await;
    let first = acquire(&env, "a").await;
    env.delete::<Lease>(LEASE_NAME).await;
    first.release().await;
    assert_eq!(env.get::<Lease>(LEASE_NAME).await, None);
    // A candidate that never saw the lease cannot know its transition count.
    let next = acquire(&env, "b").await;
    assert_eq!(
        (next.transitions(), holder(&env).await),
        (1, lease_held_by("b", 1))
    );
}
