use std::iter;

use super::*;
use crate::memory::running_pods::RECONNECT_TIMEOUT;

/// Returns a client memory with this many bytes per pool, and four connections.
fn memory(bytes: u64, quotas: Quotas) -> Arc<ClientMemory> {
    let shares = MemoryShares {
        calls: bytes,
        reads: bytes,
        responses: bytes,
        ..MemoryShares::of(0)
    };
    ClientMemory::new(&shares, 4, Arc::new(quotas))
}

fn peer(namespace: &str, port: u16) -> Peer {
    let identity = Some(
        format!("spiffe://td/ns/{namespace}/sa/app")
            .parse()
            .unwrap(),
    );
    Peer {
        address: format!("10.0.0.1:{port}"),
        identity,
        ..Peer::default()
    }
}

fn accept(memory: &Arc<ClientMemory>, peer: &Peer) -> Result<ConnectionPermit, Pool> {
    memory
        .account(peer)
        .open_connection()
        .map_err(|error| error.pool)
}

fn used(memory: &ClientMemory) -> [usize; 3] {
    [Pool::Calls, Pool::Reads, Pool::Responses].map(|pool| memory.used(pool).0)
}

fn closed<const N: usize>(accounts: &[MemoryAccount; N]) -> [bool; N] {
    accounts.each_ref().map(MemoryAccount::is_evicted)
}

#[test]
fn tenant_evicts_its_own_unauthorized_connections() {
    let memory = memory(1_000, Quotas::default());
    let accounts = [("a", 1), ("a", 2), ("a", 3), ("b", 4)];
    let accounts = accounts.map(|(namespace, port)| memory.account(&peer(namespace, port)));
    let reservations: Vec<_> = iter::zip(&accounts, [100, 200, 300, 200])
        .map(|(account, bytes)| account.reserve(Pool::Calls, bytes).unwrap())
        .collect();
    let refused = accounts[0].reserve(Pool::Calls, 50).unwrap_err();
    let tenant = Tenant::named("a");
    assert_eq!(
        refused,
        ShareExhausted {
            pool: Pool::Calls,
            tenant,
            amount: 600
        }
    );
    let _more = accounts[0].reserve(Pool::Calls, 49).unwrap();
    assert_eq!(closed(&accounts), [false, false, true, false]);
    assert!(
        accounts[2].reserve(Pool::Reads, 1).is_err(),
        "it is evicted"
    );
    accounts[0].mark_authorized();
    accounts[1].mark_authorized();
    accounts[3].mark_authorized();
    assert!(accounts[0].reserve(Pool::Calls, 252).is_err());
    assert_eq!(closed(&accounts), [false, false, true, false]);
    drop(reservations);
    assert_eq!(
        used(&memory),
        [49, 0, 0],
        "evicted memory must be released only once"
    );
}

/// Reserves memory for a read that is then authorized.
fn authorized_read(account: &MemoryAccount, bytes: usize) -> MemoryReservation {
    let reservation = account.reserve(Pool::Reads, bytes).unwrap();
    account.mark_authorized();
    reservation
}

#[test]
fn many_full_tenants_leave_room_for_a_first_call() {
    let memory = memory(6_400, Quotas::default());
    let accounts = ["a", "b", "c", "d"].map(|namespace| memory.account(&peer(namespace, 1)));
    let _full: Vec<_> = iter::zip(&accounts, [4_800, 1_200, 300])
        .map(|(account, bytes)| authorized_read(account, bytes))
        .collect();
    assert!(accounts[3].reserve(Pool::Reads, 101).is_err());
    assert_eq!(closed(&accounts), [false; 4]);
    let _reclaimed = accounts[3].reserve(Pool::Reads, 100).unwrap();
    assert_eq!(closed(&accounts), [true, false, false, false]);
}

#[test]
fn lasting_leak_leaves_thirty_percent_to_another_tenant() {
    let memory = memory(1_000, Quotas::default());
    let shop = memory.account(&peer("shop", 1));
    let mut leaked = Vec::new();
    let mut leak = |ports: std::ops::Range<u16>| {
        for account in ports.map(|port| memory.account(&peer("leaky", port))) {
            leaked.extend(account.reserve(Pool::Reads, 10));
            account.mark_authorized();
        }
    };
    leak(0..100);
    let mut held = authorized_read(&shop, 1);
    held.grow(300).unwrap();
    leak(100..200);
    assert!(held.grow(301).is_err());
    assert_eq!(used(&memory), [0, 900, 0]);
}

#[test]
fn tenant_without_permissions_keeps_a_sixteenth() {
    let memory = memory(1_600, Quotas::default());
    let accounts = [("nobody", 1), ("nobody", 2), ("shop", 3)];
    let accounts = accounts.map(|(namespace, port)| memory.account(&peer(namespace, port)));
    let _held = [(0, 101), (1, 100)].map(|(it, bytes)| accounts[it].reserve(Pool::Reads, bytes));
    let mut held = authorized_read(&accounts[2], 1);
    held.grow(1_125).unwrap();
    assert!(held.grow(1_126).is_err());
    assert_eq!(closed(&accounts), [true, false, false]);
}

#[test]
fn tenants_without_permissions_evict_each_other() {
    let memory = memory(6_400, Quotas::default());
    let accounts = ["big", "b", "c", "d"].map(|namespace| memory.account(&peer(namespace, 1)));
    let _big = authorized_read(&accounts[0], 4_800);
    let _held = [(1, 1_200), (2, 300), (3, 100)]
        .map(|(it, bytes)| accounts[it].reserve(Pool::Reads, bytes).unwrap());
    assert_eq!(closed(&accounts), [false, true, false, false]);
}

#[test]
fn tenant_at_its_quota_evicts_no_other() {
    let quota = Quota {
        rate: None,
        share_percent: Some(1),
    };
    let memory = memory(
        1_000 << 20,
        Quotas::from_iter([(Some(Tenant::named("b")), quota)]),
    );
    let accounts = ["a", "b"].map(|namespace| memory.account(&peer(namespace, 1)));
    let large = 500 << 20;
    let limit = 10 << 20;
    let _large = (
        accounts[0].reserve(Pool::Reads, large),
        accounts[0].track_response(large),
    );
    let fits = [limit, limit + 1].map(|it| accounts[1].reserve(Pool::Reads, it).is_ok());
    assert_eq!(fits, [true, false]);
    drop(accounts[1].track_response(limit + 1));
    assert_eq!(closed(&accounts), [false, true]);
}

#[test]
fn smallest_quota_holds_the_largest_message() {
    let quota = Quota {
        rate: None,
        share_percent: Some(1),
    };
    let memory = memory(
        10 * SHARE_BYTES_MIN as u64,
        Quotas::from_iter([(None, quota)]),
    );
    let account = memory.account(&peer("a", 1));
    let _response = account.track_response(SHARE_BYTES_MIN);
    let _request = account.reserve(Pool::Calls, SHARE_BYTES_MIN).unwrap();
    assert!(account.reserve(Pool::Calls, 1).is_err());
}

#[test]
fn unsent_responses_close_the_largest_tenants_connection() {
    let memory = memory(100, Quotas::default());
    let accounts = [("a", 1), ("a", 2), ("b", 3)];
    let accounts = accounts.map(|(namespace, port)| memory.account(&peer(namespace, port)));
    let _slow = [
        accounts[0].track_response(35),
        accounts[1].track_response(25),
    ];
    drop(accounts[2].track_response(30));
    assert_eq!(
        accounts.each_ref().map(MemoryAccount::unsent_bytes),
        [35, 25, 0]
    );
    let _response = accounts[2].track_response(36);
    assert_eq!(closed(&accounts), [true, false, false]);
    assert_eq!(used(&memory), [0, 0, 61]);
}

#[test]
fn reservation_is_released_on_drop() {
    let memory = memory(100, Quotas::default());
    let account = memory.account(&peer("a", 1));
    let mut reservation = account.reserve(Pool::Calls, 10).unwrap();
    reservation.grow(75).unwrap();
    assert!(reservation.grow(76).is_err());
    let kept = account.track(Pool::Calls, 1);
    assert_eq!(used(&memory), [76, 0, 0]);
    drop(reservation);
    assert!(
        account.reserve(Pool::Calls, 75).is_err(),
        "tracked memory must count"
    );
    drop(kept);
    assert_eq!(used(&memory), [0; 3]);
    let state = memory.state.lock();
    assert!(state.connections.is_empty() && state.ranking.is_empty());
}

#[tokio::test(start_paused = true)]
async fn connections_are_counted_while_they_are_open() {
    let memory = memory(1 << 20, Quotas::default());
    let open = [1, 2, 3].map(|port| accept(&memory, &peer("a", port)).unwrap());
    assert_eq!(
        accept(&memory, &peer("a", 4)).unwrap_err(),
        Pool::Connections
    );
    drop(open);
    assert_eq!(
        (memory.used(Pool::Connections), used(&memory)),
        ((0, 4), [0; 3])
    );
}

#[test]
fn reservation_of_a_tenant_outlives_an_eviction() {
    let memory = memory(100, Quotas::default());
    let peer = peer("a", 1);
    let account = memory.account(&peer);
    let _call = authorized_read(&account, 10);
    let mut kept = account.for_tenant(Pool::Reads);
    kept.grow(20).unwrap();
    memory.close_all(&peer.identity.unwrap());
    assert_eq!(used(&memory), [0, 20, 0]);
    kept.grow(75).unwrap();
    assert!(kept.grow(76).is_err());
    kept.shrink(5);
    assert_eq!(used(&memory), [0, 5, 0]);
}

/// Returns a client memory in which a tenant's share of each pool of memory is 300 connections.
fn memory_for_pods() -> Arc<ClientMemory> {
    let bytes = 400 * CONNECTION_BYTES as u64;
    let shares = MemoryShares {
        calls: bytes,
        attachments: bytes,
        reads: bytes,
        ..MemoryShares::of(0)
    };
    ClientMemory::new(&shares, 10_000, Arc::default())
}

/// Opens a connection of the Pod with this number, and makes an authorized call in `pool`.
fn connect(memory: &Arc<ClientMemory>, pod: u32, pool: Pool) -> Result<ConnectionPermit, Pool> {
    let address = format!("{}:1", std::net::Ipv4Addr::from(pod));
    let permit = accept(
        memory,
        &Peer {
            address,
            ..peer("a", 1)
        },
    )?;
    let call = permit.0.open_call(pool, 1);
    assert_eq!(permit.0.retired().is_cancelled(), call.is_err());
    call.map_err(|error| error.pool)?;
    permit.0.mark_authorized();
    Ok(permit)
}

/// Connects new Pods until one is refused.
fn fill(memory: &Arc<ClientMemory>, pool: Pool) -> Vec<ConnectionPermit> {
    (0..1_000)
        .map_while(|pod| connect(memory, pod, pool).ok())
        .collect()
}

#[test]
fn end_of_a_share_is_kept_for_running_pods_and_calls() {
    for pool in [Pool::Calls, Pool::Attachments, Pool::Reads] {
        let memory = memory_for_pods();
        let new = fill(&memory, pool);
        let running = fill(&memory, pool);
        assert_eq!((new.len(), running.len()), (270, 15), "{pool}");
        let fits = [0, 1].map(|more| new[0].0.reserve(pool, 15 * CONNECTION_BYTES + more).is_ok());
        assert_eq!(fits, [true, false], "{pool}");
        let call = new[0].0.open_call(pool, 1);
        assert_eq!(call.is_err(), pool == Pool::Attachments, "{pool}");
    }
}

#[test]
fn consumers_take_nothing_from_producers() {
    let memory = memory_for_pods();
    let _consumers = [Pool::Attachments, Pool::Reads].map(|pool| fill(&memory, pool));
    assert_eq!(memory.used(Pool::Calls).0, 0);
    assert_eq!(fill(&memory, Pool::Calls).len(), 270);
}

#[test]
fn new_pod_cannot_attach_without_room_for_its_reads() {
    let memory = memory_for_pods();
    let _attached = connect(&memory, 0, Pool::Attachments).unwrap();
    let _reading = fill(&memory, Pool::Reads);
    let refused = [0, 1].map(|pod| connect(&memory, pod, Pool::Attachments).err());
    assert_eq!(refused, [None, Some(Pool::Reads)]);
}

#[tokio::test(start_paused = true)]
async fn pod_that_reconnects_in_time_keeps_its_place() {
    let pool = Pool::Attachments;
    let memory = memory_for_pods();
    let mut pods = fill(&memory, pool);
    // Two waiting Pods take the places of two that have lost their connections.
    pods.drain(..2);
    pods.extend([500, 501].map(|pod| connect(&memory, pod, pool).unwrap()));
    let tick = Duration::from_millis(1);
    tokio::time::advance(RECONNECT_TIMEOUT - tick).await;
    assert_eq!(connect(&memory, 0, pool).err(), None);
    tokio::time::advance(tick).await;
    assert_eq!(connect(&memory, 1, pool).err(), Some(pool));
}

#[test]
fn connection_that_watches_and_attaches_counts_as_attached() {
    for [first, second] in [
        [Pool::Reads, Pool::Attachments],
        [Pool::Attachments, Pool::Reads],
    ] {
        let memory = memory_for_pods();
        let connection = connect(&memory, 0, first).unwrap();
        connection.0.open_call(second, 1).unwrap();
        assert_eq!(
            (used(&memory), memory.used(Pool::Attachments).0),
            ([0; 3], CONNECTION_BYTES)
        );
    }
}
