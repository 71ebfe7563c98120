//! Tests of how many Pods a Writer serves, and of what happens to the next one.

use std::any::Any;
use std::time::Duration;

use pyramid_protocol::pb::v1::{self as pb, Effect, Reason, Refusal};
use pyramid_writer::memory::MemoryShares;
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, sleep};

use crate::authorization::{AttachedPusher, TENANT_A, permissions, subscription_of};
use crate::harness::{Session, Tenant, TenantConnector, Writer, append, read, refusal};
use crate::machine::Machine;
use crate::ops::scrape;

const STREAM: &str = "a/orders";
const SUBSCRIPTIONS: [&str; 3] = ["a/billing", "a/search", "a/shipping"];

async fn start(change: impl FnOnce(&mut MemoryShares)) -> (Machine, Writer, TenantConnector) {
    let machine = Machine::new(&[]);
    let mut config = machine.dir.config(&[]);
    change(&mut config.memory);
    let (mut writer, tenants) = machine.bootstrap_with_tenants(config).await;
    writer
        .put_permissions(STREAM, permissions(&[TENANT_A], &[TENANT_A], &[]))
        .await;
    for name in SUBSCRIPTIONS {
        let subscription = subscription_of(name, &[STREAM], &[TENANT_A]);
        writer.put_subscription(subscription).await.unwrap();
    }
    (machine, writer, tenants)
}

/// The three connections of a pusher, which open on first use, and its open calls.
struct Pod {
    control: Tenant,
    reads: Tenant,
    appends: Tenant,
    calls: Vec<Box<dyn Any>>,
}

impl Pod {
    fn new(tenants: &TenantConnector) -> Self {
        let [control, reads, appends] = [(); 3].map(|()| tenants.tenant(TENANT_A));
        Self {
            control,
            reads,
            appends,
            calls: Vec::new(),
        }
    }

    async fn attach(&mut self) -> Result<(), Refusal> {
        for name in SUBSCRIPTIONS {
            let mut pusher = AttachedPusher::try_open(&mut self.control, name).await?;
            pusher.receive().await?;
            self.calls.push(Box::new(pusher));
        }
        Ok(())
    }

    async fn read_and_append(&mut self) {
        for _ in SUBSCRIPTIONS {
            let request = pb::ReadRequest {
                follow: true,
                ..read(STREAM, 0)
            };
            let mut items = self.reads.calls.read(request).await.unwrap().into_inner();
            let first = items.message().await.unwrap().unwrap().item;
            assert!(matches!(first, Some(pb::read_response::Item::Start(_))));
            self.calls.push(Box::new(items));
        }
        let mut session = Session::open(&mut self.appends.calls).await;
        session.append(append(STREAM, &["x"])).await.unwrap();
        self.calls.push(Box::new(session));
    }
}

/// Returns what the tenant uses of the pools for attachments, reads and calls.
async fn used_bytes(writer: &Writer) -> [f64; 3] {
    sleep(pyramid_telemetry::ops::METRICS_AGE_MAX * 2).await;
    let series = scrape(writer).await;
    ["attachments", "reads", "calls"].map(|pool| {
        let name = format!(r#"tenant_used_bytes{{pool="{pool}",tenant="a"}}"#);
        series.get(&name).copied().unwrap_or_default()
    })
}

fn assert_names_the_limit(refused: &Refusal, pool: &str) {
    let kind = (refused.reason(), refused.effect(), refused.retry);
    assert_eq!(kind, (Reason::ResourceExhausted, Effect::NoEffect, true));
    for text in [pool, "raise the Writer's memory limit"] {
        assert!(refused.message.contains(text), "{refused:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn documented_numbers_of_pods_follow_from_the_charges() {
    /// The length of the names in one attachment that the docs assume.
    const NAMES_LEN: f64 = 340.0;
    /// These Pods have almost no names. Each of the three attachments is charged two copies.
    const NAMES_BYTES: f64 = 3.0 * 2.0 * NAMES_LEN;
    let (_machine, writer, tenants) = start(|_| {}).await;
    let mut pods = [(); 2].map(|()| Pod::new(&tenants));
    let mut used = Vec::new();
    for pod in &mut pods {
        pod.attach().await.unwrap();
        pod.read_and_append().await;
        used.push(used_bytes(&writer).await);
    }
    let [attachments, reads, calls] = [0, 1, 2].map(|pool| used[1][pool] - used[0][pool]);
    let docs = include_str!("../../../../docs/reference/limits.md");
    assert!(docs.contains(&format!("add up to at most {NAMES_LEN} bytes")));
    for (gib, planned, limit) in [(1, 1_000, 1_300), (2, 2_000, 2_700), (4, 4_000, 5_500)] {
        let row = format!("| {gib} GiB | {planned} | {limit} |");
        assert!(docs.replace(',', "").contains(&row), "{row}");
        let shares = MemoryShares::of(gib << 30);
        // A tenant gets 75% of a pool, and its new Pods 90% of that.
        let fit = |pool: u64, bytes: f64| pool as f64 * 0.75 * 0.9 / bytes;
        let attached = fit(shares.attachments, attachments + NAMES_BYTES);
        assert!(
            (1.0..1.1).contains(&(attached / f64::from(limit))),
            "{attached} Pods in {gib} GiB"
        );
        let running = fit(shares.reads, reads).min(fit(shares.calls, calls));
        assert!(running > attached * 1.1, "attachments must fill first");
    }
    drop(pods);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn pod_beyond_the_limit_is_refused_and_harms_no_other() {
    let (_machine, writer, tenants) = start(|memory| {
        let default = MemoryShares::of(1 << 30);
        memory.calls = default.calls / 100;
        memory.attachments = default.attachments / 100;
        memory.reads = default.reads / 100;
    })
    .await;
    let mut running = Vec::new();
    let mut waiting = Vec::new();
    for _ in 0..50 {
        let mut pod = Pod::new(&tenants);
        match pod.attach().await {
            Ok(()) => running.push(pod),
            Err(refused) => {
                assert_names_the_limit(&refused, "pool attachments");
                waiting.push(pod);
            }
        }
        sleep(Duration::from_millis(10)).await;
    }
    assert!((13..=15).contains(&running.len()), "{}", running.len());
    assert_eq!(used_bytes(&writer).await[1..], [0.0, 0.0]);
    for pod in &mut running {
        pod.read_and_append().await;
    }

    drop(running);
    sleep(Duration::from_secs(1)).await;
    waiting.pop().unwrap().attach().await.unwrap();
    drop(waiting);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn connection_that_does_not_fit_learns_why_and_is_closed() {
    let (_machine, writer, tenants) = start(|memory| memory.calls = 0).await;
    let mut pod = tenants.tenant(TENANT_A);
    let result = pod.calls.check_leader(pb::CheckLeaderRequest {}).await;
    assert_names_the_limit(&refusal(result.unwrap_err()), "pool calls");
    sleep(Duration::from_millis(10)).await;

    // Only 128 connections wait for a call, and only for 10 s.
    let [port, _admin] = tenants.ports_for(TENANT_A);
    let mut silent = Vec::new();
    for _ in 0..=128 {
        silent.push(port.open(1 << 10).await.unwrap());
    }
    let started = Instant::now();
    for (connection, seconds) in silent.iter_mut().zip([0, 10]) {
        connection.read_to_end(&mut Vec::new()).await.unwrap();
        assert_eq!(started.elapsed().as_secs(), seconds);
    }
    writer.stop().await;
}
