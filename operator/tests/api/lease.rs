//! The election, as far as it depends on the API server: of several writers at once one wins, and a
//! write that is based on an old version changes nothing.
//!
//! No test here waits for a lease to end: `src/leader/tests.rs` does that on a paused clock.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use pyramid_operator::leader::{Candidate, LEASE, Leadership};
use pyramid_protocol::{Clock as _, SystemClock};
use serde_json::{Value, json};
use tokio::sync::Barrier;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::world::{SOON, World};
use crate::world::{Way, Wire};

/// Longer than any test.
const DURATION: Duration = Duration::from_secs(3600);

/// Looks at the lease once and takes it if it is free: a candidate that is to stop does not look
/// again.
async fn try_once(world: &World, wire: &Wire, identity: &str) -> Option<Leadership> {
    let candidate = Candidate {
        leases: kube::Api::namespaced(wire.client(), &world.namespace),
        identity: identity.to_owned(),
        duration: DURATION,
        clock: Arc::new(SystemClock),
    };
    let shutdown = CancellationToken::new();
    shutdown.cancel();
    timeout(SOON, candidate.acquire(&shutdown)).await.unwrap()
}

/// The leader, which finds the lease free.
async fn acquire(world: &World, identity: &str) -> Leadership {
    try_once(world, &world.wire(), identity).await.unwrap()
}

/// Each candidate writes as soon as all of them have read the lease. Returns those that lead, with
/// their numbers of transitions.
async fn race(world: &World, identities: &[&'static str]) -> Vec<(&'static str, u32)> {
    let barrier = Arc::new(Barrier::new(identities.len()));
    let attempts = identities.iter().map(|identity| {
        let wire = world.wire();
        wire.be(Way::Together(Arc::clone(&barrier)));
        async move {
            let leadership = try_once(world, &wire, identity).await?;
            Some((*identity, leadership.transitions()))
        }
    });
    join_all(attempts).await.into_iter().flatten().collect()
}

async fn lease(world: &World) -> Lease {
    world.get(LEASE).await.unwrap()
}

/// The holder and the number of transitions.
async fn holder(world: &World) -> (Option<String>, Option<i32>) {
    let spec = lease(world).await.spec.unwrap();
    (spec.holder_identity, spec.lease_transitions)
}

fn held_by(identity: &str, transitions: i32) -> (Option<String>, Option<i32>) {
    (Some(identity.to_owned()), Some(transitions))
}

#[tokio::test]
async fn the_first_candidate_creates_the_lease() {
    let world = World::new("lease-first").await;
    let began_ms = SystemClock.wall_ms();
    let leadership = acquire(&world, "a").await;
    assert_eq!(leadership.transitions(), 1);
    let Lease { metadata, spec } = lease(&world).await;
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
    assert!((began_ms..=SystemClock.wall_ms()).contains(&renewed_ms), "{renewed_ms}");
    let manager = metadata.managed_fields.unwrap()[0].manager.clone();
    assert_eq!(manager.as_deref(), Some("pyramid-operator"));
}

#[tokio::test]
async fn of_several_candidates_that_create_the_lease_one_leads() {
    let world = World::new("lease-at-once").await;
    let leaders = race(&world, &["a", "b", "c"]).await;
    let &[(leader, 1)] = &*leaders else { panic!("{leaders:?}") };
    assert_eq!(holder(&world).await, held_by(leader, 1));
}

#[tokio::test]
async fn of_several_candidates_that_take_a_free_lease_one_leads() {
    let world = World::new("lease-free").await;
    let free = json!({"metadata": {"name": LEASE}, "spec": {"leaseTransitions": 1}});
    world.create::<Lease>(free).await;
    let leaders = race(&world, &["a", "b", "c"]).await;
    let &[(leader, 2)] = &*leaders else { panic!("{leaders:?}") };
    assert_eq!(holder(&world).await, held_by(leader, 2));
}

#[tokio::test]
async fn a_lease_is_free_as_soon_as_it_is_released() {
    let world = World::new("lease-released").await;
    let first = acquire(&world, "a").await;
    assert!(try_once(&world, &world.wire(), "b").await.is_none(), "two lead");
    first.release().await;
    let spec: Value = serde_json::to_value(lease(&world).await.spec.unwrap()).unwrap();
    let renewed = spec["renewTime"].clone();
    let released =
        json!({"leaseDurationSeconds": 3600, "leaseTransitions": 1, "renewTime": renewed});
    assert_eq!(spec, released);
    let second = acquire(&world, "b").await;
    assert_eq!((second.transitions(), holder(&world).await), (2, held_by("b", 2)));
}

#[tokio::test]
async fn a_candidate_that_missed_the_answer_takes_its_lease_again() {
    let world = World::new("lease-unheard").await;
    let wire = world.wire();
    wire.be(Way::DeafOnce);
    assert!(try_once(&world, &wire, "a").await.is_none());
    assert_eq!(holder(&world).await, held_by("a", 1));
    let leadership = try_once(&world, &wire, "a").await.unwrap();
    assert_eq!((leadership.transitions(), holder(&world).await), (2, held_by("a", 2)));
}

#[tokio::test]
async fn a_former_leader_takes_nothing_from_the_next_one() {
    let world = World::new("lease-taken").await;
    let first = acquire(&world, "a").await;
    // As if the lease of the first had ended.
    world.change::<Lease>(LEASE, json!({"spec": {"holderIdentity": "b"}})).await;
    let second = acquire(&world, "b").await;
    assert_eq!(second.transitions(), 2);
    let before = lease(&world).await;
    first.release().await;
    assert_eq!(lease(&world).await, before);
}

#[tokio::test]
async fn a_deleted_lease_is_not_created_by_its_former_leader() {
    let world = World::new("lease-deleted").await;
    let first = acquire(&world, "a").await;
    world.delete::<Lease>(LEASE).await;
    first.release().await;
    assert_eq!(world.get::<Lease>(LEASE).await, None);
    // A candidate that never saw the lease cannot know its number.
    let next = acquire(&world, "b").await;
    assert_eq!((next.transitions(), holder(&world).await), (1, held_by("b", 1)));
}
