//! Tests that a tenant that exhausts a shared pool, or is slowed down, affects no other tenant.

use std::any::Any;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use pyramid_protocol::limits::PRODUCER_IDLE_MS;
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason, Refusal};
use pyramid_writer::memory::MemoryShares;
use pyramid_writer::pool::Pool;
use tokio::time::{Instant, advance, sleep, timeout};

use crate::authorization::{AttachedPusher, TENANT_A, TENANT_B, permissions, subscription_of};
use crate::harness::{
    BINARY_SEGMENT_FLAGS, OPERATOR, Session, TenantConnector, Writer, append, eventually, offsets,
    read, refusal, values,
};
use crate::machine::Machine;
use crate::ops::{scrape, wait_for_metric};

/// The stream of the loud tenant, to which the quiet one may append too.
const LOUD_STREAM: &str = "a/loud";

const CALLS_OF_LOUD: &str = r#"tenant_used_bytes{pool="calls",tenant="a"}"#;

/// A Writer with the loud tenant A and the quiet tenant B.
struct SharedWriter {
    machine: Machine,
    writer: Writer,
    tenants: TenantConnector,
}

impl SharedWriter {
    async fn start(flags: &[&str], change: impl FnOnce(&mut MemoryShares)) -> Self {
        let machine = Machine::new(&[]);
        let mut config = machine
            .dir
            .config(&[&BINARY_SEGMENT_FLAGS[..], flags].concat());
        change(&mut config.memory);
        let (mut writer, tenants) = machine.bootstrap_with_tenants(config).await;
        let granted = permissions(&[TENANT_A, TENANT_B], &[TENANT_A], &[]);
        writer.put_permissions(LOUD_STREAM, granted).await;
        Self {
            machine,
            writer,
            tenants,
        }
    }

    /// Starts a Writer whose `pool` is small enough to exhaust.
    async fn with_small(pool: Pool) -> Self {
        match pool {
            Pool::Connections => Self::start(&[], |memory| memory.connections = 200).await,
            Pool::Calls => Self::start(&[], |memory| memory.calls = 2 << 20).await,
            Pool::Attachments => Self::start(&[], |memory| memory.attachments = 2 << 20).await,
            Pool::Reads => Self::start(&[], |memory| memory.reads = 1 << 20).await,
            Pool::Responses => Self::start(&[], |memory| memory.responses = 2 << 20).await,
            // The rate keeps the appends in flight for seconds.
            Pool::InFlight => {
                Self::start(&["--quota=tenant=a,rate=100KiB"], |it| {
                    it.in_flight = 2_000_000;
                })
                .await
            }
            Pool::Metadata => Self::start(&[], |memory| memory.state = 100_000).await,
            Pool::Wal => Self::start(&["--max-wal-bytes=30000000"], |_| {}).await,
            Pool::Rate => Self::start(&["--quota=tenant=a,rate=10KiB"], |_| {}).await,
        }
    }

    async fn session(&self, identity: &str) -> Session {
        Session::open(&mut self.tenants.tenant(identity).calls).await
    }

    /// Lets A take all that it can get of `pool`. Returns what A holds, and its refusal if the pool
    /// has one.
    async fn exhaust(&self, pool: Pool) -> (Box<dyn Any>, Option<Refusal>) {
        let mut calls = self.tenants.tenant(TENANT_A).calls;
        match pool {
            Pool::Connections => (Box::new(self.open_connections().await), None),
            Pool::Calls => {
                let mut sessions = Vec::new();
                loop {
                    let mut session = Session::open(&mut calls).await;
                    match session.append(of_len(1)).await {
                        Ok(_) => sessions.push(session),
                        Err(refused) => return (Box::new(sessions), Some(refused)),
                    }
                }
            }
            Pool::Attachments => {
                let (pushers, refused) = self.attach_until_refused(&[LOUD_STREAM]).await;
                (Box::new(pushers), Some(refused))
            }
            Pool::Reads => {
                let mut reads = Vec::new();
                loop {
                    let request = pb::ReadRequest {
                        follow: true,
                        ..read(LOUD_STREAM, 0)
                    };
                    match calls.read(request).await {
                        Ok(items) => reads.push(items),
                        Err(status) => return (Box::new(reads), Some(refusal(status))),
                    }
                }
            }
            Pool::Responses => (Box::new(self.stall_reads().await), None),
            Pool::InFlight => self.flood(100_000).await,
            Pool::Metadata => {
                let mut number = 0;
                loop {
                    number += 1;
                    if let Err(status) = calls.init_producer(producer(LOUD_STREAM, number)).await {
                        return (Box::new(()), Some(refusal(status)));
                    }
                }
            }
            Pool::Wal => {
                let mut session = Session::open(&mut calls).await;
                loop {
                    if let Err(refused) = session.append(of_len(100_000)).await {
                        return (Box::new(()), Some(refused));
                    }
                }
            }
            Pool::Rate => self.flood(10_000).await,
        }
    }

    /// Attaches pushers of A to `a/app`, which has these streams.
    async fn attach_until_refused(&self, streams: &[&str]) -> (Vec<AttachedPusher>, Refusal) {
        let mut loud = self.tenants.tenant(TENANT_A);
        let mut pushers = Vec::new();
        loop {
            let attached = async {
                let mut pusher = AttachedPusher::try_open(&mut loud, "a/app").await?;
                assert_eq!(pusher.receive().await?, streams);
                Ok::<_, Refusal>(pusher)
            };
            match attached.await {
                Ok(pusher) => pushers.push(pusher),
                Err(refused) => return (pushers, refused),
            }
        }
    }

    /// Opens more connections than the Writer takes, half of them to the Admin port.
    async fn open_connections(&self) -> impl Any + use<> {
        let mut open = Vec::new();
        for port in self.tenants.ports_for(TENANT_A) {
            for _ in 0..200 {
                open.push(port.open(64).await.unwrap());
            }
        }
        sleep(Duration::from_millis(100)).await;
        open
    }

    /// Starts reads that exceed the client's window, until the Writer has closed their connection.
    /// Then fills half of the pool on a new one.
    async fn stall_reads(&self) -> impl Any + use<> {
        let mut session = self.session(TENANT_A).await;
        for _ in 0..24 {
            session.append(of_len(250_000)).await.unwrap();
        }
        let mut calls = self.tenants.tenant(TENANT_A).calls;
        let mut reads = Vec::new();
        for _ in 0..10 {
            reads.extend(
                calls
                    .read(read(LOUD_STREAM, 0))
                    .await
                    .map(tonic::Response::into_inner),
            );
            sleep(Duration::from_millis(100)).await;
        }
        while let Ok(item) = reads[0].message().await {
            assert!(item.is_some(), "the connection must be closed");
        }
        let mut calls = self.tenants.tenant(TENANT_A).calls;
        let unsent = r#"tenant_used_bytes{pool="responses",tenant="a"}"#;
        while scrape(&self.writer)
            .await
            .get(unsent)
            .is_none_or(|bytes| *bytes < 1_000_000.0)
        {
            assert!(reads.len() < 30, "the responses must stay unsent");
            reads.push(calls.read(read(LOUD_STREAM, 0)).await.unwrap().into_inner());
            sleep(Duration::from_millis(100)).await;
        }
        reads
    }

    /// B has three appends in flight at once. Only the first is admitted regardless of its share.
    async fn append_concurrently_as_quiet_tenant(&self) {
        let append = async || {
            self.session(TENANT_B)
                .await
                .append(of_len(100_000))
                .await
                .unwrap()
        };
        join_all([append(), append(), append()]).await;
    }

    /// Sends one append in each of many sessions to a slow disk, and waits for the first refusal.
    async fn flood(&self, len: usize) -> (Box<dyn Any>, Option<Refusal>) {
        self.machine.disk.set_sync_time(Duration::from_millis(100));
        let mut sessions = Vec::new();
        for _ in 0..30 {
            sessions.push(self.session(TENANT_A).await);
        }
        for session in &mut sessions {
            session.send(of_len(len)).await;
        }
        let mut responses: FuturesUnordered<_> =
            sessions.iter_mut().map(Session::response).collect();
        let refused = loop {
            if let Err(refused) = responses.next().await.expect("an append is refused") {
                break refused;
            }
        };
        drop(responses);
        (Box::new(sessions), Some(refused))
    }

    /// The operator declares a stream and a subscription, and B produces and consumes. All use new
    /// connections, and none retries.
    async fn use_as_quiet_tenant(&mut self, value: &str) {
        self.writer.admin = self.tenants.tenant(OPERATOR).admin;
        self.writer
            .put_permissions("b/quiet", permissions(&[TENANT_B], &[TENANT_B], &[]))
            .await;
        let subscription = subscription_of("b/app", &["b/quiet"], &[TENANT_B]);
        self.writer.put_subscription(subscription).await.unwrap();

        let mut quiet = self.tenants.tenant(TENANT_B);
        let started = quiet
            .calls
            .init_producer(producer("b/quiet", 1))
            .await
            .unwrap()
            .into_inner();
        let producer = Some(pb::Producer {
            id: started.id,
            instance: started.instance,
            sequence: 0,
        });
        let request = pb::AppendRequest {
            producer,
            ..append("b/quiet", &[value])
        };
        let mut session = Session::open(&mut quiet.calls).await;
        assert_eq!(offsets(session.append(request).await), (0, 1));

        let mut pusher = AttachedPusher::open(&mut quiet, "b/app").await;
        assert_eq!(pusher.receive().await, Ok(vec!["b/quiet".to_owned()]));
        let mut items = quiet
            .calls
            .read(read("b/quiet", 0))
            .await
            .unwrap()
            .into_inner();
        let mut records = Vec::new();
        while let Some(response) = items.message().await.unwrap() {
            records.extend(values(&response.item.unwrap()));
        }
        assert_eq!(records, [(0, value.to_owned())]);
    }
}

fn of_len(len: usize) -> pb::AppendRequest {
    append(LOUD_STREAM, &[&"x".repeat(len)])
}

fn producer(stream: &str, number: u32) -> pb::InitProducerRequest {
    let name = format!("pod-{number}");
    pb::InitProducerRequest {
        stream: stream.to_owned(),
        name,
        ..Default::default()
    }
}

#[tokio::test(start_paused = true)]
async fn tenant_that_exhausts_a_pool_stops_no_other() {
    for pool in Pool::ALL {
        let mut shared = SharedWriter::with_small(pool).await;
        if pool == Pool::Attachments {
            let subscription = subscription_of("a/app", &[LOUD_STREAM], &[TENANT_A]);
            shared.writer.put_subscription(subscription).await.unwrap();
        }
        let (held, refused) = shared.exhaust(pool).await;
        if let Some(refused) = refused {
            let text = if pool == Pool::Rate {
                "tenant a is over its quota of 10 KiB/s".to_owned()
            } else {
                format!("tenant a has used up its share of the Writer's pool {pool} (it holds")
            };
            assert!(refused.message.starts_with(&text), "{pool}: {refused:?}");
            assert_eq!(
                (refused.effect(), refused.retry),
                (Effect::NoEffect, true),
                "{pool}"
            );
        }
        // Unsent responses are freed instead of refused.
        if pool != Pool::Responses {
            let fullest = shared.writer.get_info().await.tenant_shares.remove(0);
            assert_eq!((&*fullest.tenant, &*fullest.pool), ("a", pool.name()));
            assert!(fullest.used_percent >= 90, "{fullest:?}");
        }
        if pool == Pool::Connections {
            let all = scrape(&shared.writer).await;
            let value = |name: &str| all[&format!(r#"tenant_{name}{{tenant="a"}}"#)];
            assert!(value("connections") >= 0.9 * value("max_connections"));
        }
        if pool == Pool::Reads {
            let limit = r#"tenant_max_bytes{pool="reads",tenant="a"}"#;
            wait_for_metric(&shared.writer, limit, f64::from(768 << 10)).await;
        }
        if pool == Pool::Wal {
            // This is the condition of the alert PyramidWriterRefusesAppends.
            let all = scrape(&shared.writer).await;
            let value =
                |name: &str| all[&format!(r#"tenant_{name}_bytes{{pool="wal",tenant="a"}}"#)];
            assert!(value("used") > value("max"));
        }
        let started = Instant::now();
        if pool == Pool::InFlight {
            shared.append_concurrently_as_quiet_tenant().await;
        }
        // This response exceeds what A has left to B.
        let len = if pool == Pool::Responses { 900_000 } else { 3 };
        shared.use_as_quiet_tenant(&"x".repeat(len)).await;
        assert!(
            started.elapsed() < Duration::from_secs(3),
            "{pool}: {:?}",
            started.elapsed()
        );
        drop(held);
        shared.writer.stop().await;
    }
}

/// A new share of the memory does not compile here, and a new limit in the metrics fails, until it is
/// either a [`Pool`] or known to be the Writer's own. The test above then needs a way to exhaust it.
#[tokio::test(start_paused = true)]
async fn every_limit_of_the_writer_has_an_owner() {
    // Clients cannot hold these: caches evict, and background tasks wait for their own memory.
    let MemoryShares {
        cache: _,
        pages: _,
        uploads: _,
        archive: _,
        // These are pools. The live index counts as part of the WAL.
        connections: _,
        calls: _,
        attachments: _,
        reads: _,
        responses: _,
        in_flight: _,
        state: _,
        live_index: _,
    } = MemoryShares::of(0);
    let owned = [
        ("call_memory_max_bytes", Pool::Calls),
        ("in_flight_max_bytes", Pool::InFlight),
        ("metadata_memory_max_bytes", Pool::Metadata),
        ("read_memory_max_bytes", Pool::Reads),
        ("unshipped_index_max_bytes", Pool::Wal),
        ("wal_max_bytes", Pool::Wal),
    ];
    let (_machine, writer) = Machine::bootstrapped(&[]).await;
    let series = scrape(&writer).await;
    let limits: Vec<_> = series
        .keys()
        .filter(|name| name.ends_with("_max_bytes"))
        .collect();
    assert_eq!(limits, owned.map(|(name, _)| name));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn revocation_frees_idle_sessions() {
    let mut shared = SharedWriter::with_small(Pool::Calls).await;
    let mut calls = shared.tenants.tenant(TENANT_A).calls;
    let mut revoked = Session::open(&mut calls).await;
    let mut kept = shared.session(TENANT_B).await;
    for session in [&mut revoked, &mut kept] {
        session.append(of_len(1)).await.unwrap();
    }
    let mut never_allowed = Session::open(&mut calls).await;
    never_allowed
        .append(append("missing", &["x"]))
        .await
        .unwrap_err();
    wait_for_metric(
        &shared.writer,
        CALLS_OF_LOUD,
        f64::from((40 + 2 * 10) << 10),
    )
    .await;

    shared
        .writer
        .put_permissions(LOUD_STREAM, permissions(&[TENANT_B], &[], &[]))
        .await;
    // Only the connection is left.
    wait_for_metric(&shared.writer, CALLS_OF_LOUD, f64::from(40 << 10)).await;
    for session in [&mut revoked, &mut never_allowed] {
        let closed = refusal(session.responses.message().await.unwrap_err());
        assert_eq!(
            (closed.reason(), closed.effect()),
            (Reason::SessionBroken, Effect::NoEffect)
        );
    }
    kept.append(of_len(1)).await.unwrap();
    shared.writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn revocation_frees_watches_and_stalled_reads() {
    let mut shared = SharedWriter::start(&[], |_| {}).await;
    let mut kept = shared.session(TENANT_B).await;
    for _ in 0..24 {
        kept.append(of_len(250_000)).await.unwrap();
    }
    let mut calls = shared.tenants.tenant(TENANT_A).calls;
    let request = pb::WatchRequest {
        streams: vec![LOUD_STREAM.to_owned()],
    };
    let mut watch = calls.watch(request).await.unwrap().into_inner();
    watch.message().await.unwrap();
    let _stalled = calls.read(read(LOUD_STREAM, 0)).await.unwrap();
    sleep(Duration::from_secs(30)).await;

    shared
        .writer
        .put_permissions(
            LOUD_STREAM,
            permissions(&["spiffe://td/ns/b/sa/*"], &[], &[]),
        )
        .await;
    for (seconds, expected) in [(9, [2.0, 1.0]), (2, [0.0, 1.0])] {
        sleep(Duration::from_secs(seconds)).await;
        let series = scrape(&shared.writer).await;
        let open = |method: &str| series[&format!(r#"open_calls{{method="{method}"}}"#)];
        assert_eq!(
            [open("Watch") + open("Read"), open("Append")],
            expected,
            "{seconds}"
        );
    }
    kept.append(of_len(1)).await.unwrap();
    shared.writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn writer_is_ready_while_any_tenant_can_append() {
    let mut shared = SharedWriter::with_small(Pool::Wal).await;
    assert_eq!(
        shared.exhaust(Pool::Wal).await.1.unwrap().reason(),
        Reason::WalFull
    );
    // B has sent nothing so far.
    assert_eq!(shared.writer.get_info().await.append_refusal, "");
    wait_for_metric(&shared.writer, "wal_full", 0.0).await;

    let only_a = permissions(&["spiffe://td/ns/a/sa/*"], &[], &[]);
    shared.writer.put_permissions(LOUD_STREAM, only_a).await;
    let reason = shared.writer.get_info().await.append_refusal;
    assert!(
        reason.starts_with("the write-ahead log is full"),
        "{reason}"
    );
    wait_for_metric(&shared.writer, "wal_full", 1.0).await;
    shared.writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn repeated_trims_cannot_fill_the_wal() {
    let mut shared = SharedWriter::with_small(Pool::Wal).await;
    shared
        .writer
        .put_permissions(LOUD_STREAM, permissions(&[TENANT_A], &[], &[TENANT_A]))
        .await;
    assert!(shared.exhaust(Pool::Wal).await.1.is_some());
    let request = pb::TrimRequest {
        stream: LOUD_STREAM.to_owned(),
        ..Default::default()
    };
    let mut calls = shared.tenants.tenant(TENANT_A).calls;
    let refused = refusal(calls.trim(request).await.unwrap_err());
    assert_eq!((refused.reason(), refused.retry), (Reason::WalFull, true));
    shared.writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn full_tenant_evicts_only_its_own_idle_producers() {
    let shared = SharedWriter::start(&["--quota=share=20"], |memory| memory.state = 100_000).await;
    let init = async |identity: &str, number: u32| {
        let mut calls = shared.tenants.tenant(identity).calls;
        calls
            .init_producer(producer(LOUD_STREAM, number))
            .await
            .map(|it| it.into_inner().existed)
            .ok()
    };
    assert_eq!(init(TENANT_B, 1).await, Some(false));
    assert!(shared.exhaust(Pool::Metadata).await.1.is_some());
    advance(Duration::from_millis(PRODUCER_IDLE_MS)).await;
    // This entry records that the day has passed.
    eventually("a takeover", async || init(TENANT_A, 1).await).await;
    assert_eq!(init(TENANT_A, 100).await, Some(false));
    assert_eq!(
        (init(TENANT_A, 2).await, init(TENANT_B, 1).await),
        (None, Some(true))
    );
    shared.writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn small_append_waits_for_one_foreign_block() {
    let shared = SharedWriter::start(&[], |_| {}).await;
    let mut loud = shared.session(TENANT_A).await;
    let mut quiet = shared.session(TENANT_B).await;
    for session in [&mut loud, &mut quiet] {
        session.append(of_len(1)).await.unwrap();
    }
    shared.machine.disk.set_stalled(true);
    for _ in 0..8 {
        loud.send(of_len(600_000)).await;
    }
    sleep(Duration::from_millis(100)).await;
    quiet.send(of_len(1)).await;
    sleep(Duration::from_millis(100)).await;
    shared.machine.disk.set_stalled(false);
    assert_eq!(offsets(quiet.response().await), (3, 4));
    for offset in [2, 4, 5, 6, 7, 8, 9, 10] {
        assert_eq!(offsets(loud.response().await).0, offset);
    }
    shared.writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn throttled_tenant_waits_alone() {
    let shared = SharedWriter::start(&["--max-wal-bytes=117440512"], |_| {}).await;
    let mut loud = shared.session(TENANT_A).await;
    let mut quiet = shared.session(TENANT_B).await;
    loop {
        loud.append(of_len(1_000_000)).await.unwrap();
        let info = shared.writer.get_info().await;
        if info.wal_bytes * 100 > info.wal_bytes_max * 70 {
            break;
        }
    }
    let started = Instant::now();
    for _ in 0..10 {
        loud.send(of_len(1_000_000)).await;
    }
    // One append of the loud tenant takes 240 ms.
    for _ in 0..20 {
        sleep(Duration::from_millis(50)).await;
        let sent = Instant::now();
        quiet.append(of_len(1_000)).await.unwrap();
        assert!(
            sent.elapsed() < Duration::from_millis(20),
            "{:?}",
            sent.elapsed()
        );
    }
    for _ in 0..10 {
        loud.response().await.unwrap();
    }
    assert!(
        started.elapsed() > Duration::from_secs(2),
        "{:?}",
        started.elapsed()
    );
    shared.writer.stop().await;
}

/// The session sends what takes a minute at the rate, far more than an append may wait.
#[tokio::test(start_paused = true)]
async fn rate_slows_a_session_down_and_keeps_its_order() {
    let shared = SharedWriter::start(&["--quota=rate=10kB"], |_| {}).await;
    let mut session = shared.session(TENANT_A).await;
    let started = Instant::now();
    for _ in 0..62 {
        session.send(of_len(10_000)).await;
    }
    for offset in 0..62 {
        assert_eq!(offsets(session.response().await).0, offset);
    }
    assert_eq!(started.elapsed().as_secs(), 60);
    shared.writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn metrics_name_only_the_ten_fullest_tenants() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    let names = (0..11).flat_map(|n| (0..=n).map(move |stream| format!("t{n:02}/s{stream}")));
    writer.put_streams(&names.collect::<Vec<_>>()).await;
    let series = scrape(&writer).await;
    let prefix = r#"tenant_used_bytes{pool="metadata",tenant=""#;
    let named: Vec<_> = series
        .keys()
        .filter_map(|it| it.strip_prefix(prefix)?.get(..3))
        .collect();
    assert_eq!(
        named,
        (1..11).map(|n| format!("t{n:02}")).collect::<Vec<_>>()
    );
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn tenant_queues_at_most_64_commands_even_if_it_cancels() {
    let shared = SharedWriter::start(&[], |_| {}).await;
    let calls = shared.tenants.tenant(TENANT_A).calls;
    let init = |number: u32| {
        let mut calls = calls.clone();
        let request = producer(LOUD_STREAM, number);
        async move {
            calls
                .init_producer(request)
                .await
                .unwrap()
                .into_inner()
                .existed
        }
    };
    shared.machine.disk.set_stalled(true);
    for numbers in [0..70, 70..140] {
        timeout(Duration::from_millis(100), join_all(numbers.map(init)))
            .await
            .unwrap_err();
        sleep(Duration::from_millis(10)).await;
    }
    shared.machine.disk.set_stalled(false);
    let known = join_all((0..140).map(init)).await;
    assert_eq!(known.into_iter().filter(|known| *known).count(), 64);
    shared.writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn full_metadata_share_does_not_prevent_a_revocation() {
    let mut shared = SharedWriter::with_small(Pool::Metadata).await;
    assert!(shared.exhaust(Pool::Metadata).await.1.is_some());
    // The list grows by more than a producer, which did not fit.
    let accounts: Vec<_> = (10..40)
        .map(|n| format!("spiffe://td/ns/a/sa/other-{n}"))
        .collect();
    let accounts: Vec<_> = accounts.iter().map(String::as_str).collect();
    shared
        .writer
        .put_permissions(LOUD_STREAM, permissions(&accounts, &[TENANT_A], &[]))
        .await;
    let refused = shared
        .session(TENANT_A)
        .await
        .append(of_len(1))
        .await
        .unwrap_err();
    assert_eq!(refused.reason(), Reason::Denied);
    shared.writer.stop().await;
}

/// The connection has twice as many sessions as may stall, and their appends take 9 s.
#[tokio::test(start_paused = true)]
async fn rate_refuses_no_session_of_a_busy_connection() {
    let shared = SharedWriter::start(&["--quota=rate=1MiB"], |_| {}).await;
    let mut calls = shared.tenants.tenant(TENANT_A).calls;
    let mut sessions = Vec::new();
    for _ in 0..24 {
        sessions.push(Session::open(&mut calls).await);
    }
    for session in &mut sessions {
        for _ in 0..4 {
            session.send(of_len(100_000)).await;
        }
    }
    for session in &mut sessions {
        for _ in 0..4 {
            session.response().await.unwrap();
        }
    }
    shared.writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn pushers_and_their_leases_use_the_share_of_their_tenant() {
    let mut shared = SharedWriter::with_small(Pool::Attachments).await;
    let names: Vec<_> = (0..100).map(|number| format!("a/s{number:02}")).collect();
    shared.writer.put_streams(&names).await;
    let streams: Vec<_> = names.iter().map(String::as_str).collect();
    shared
        .writer
        .put_subscription(subscription_of("a/app", &streams, &[TENANT_A]))
        .await
        .unwrap();

    let (pushers, refused) = shared.attach_until_refused(&streams).await;
    // Calls open below 95% of 1,536 KiB. The connection takes 40 KiB and the leases 215 KiB. Each
    // pusher needs 14 KiB for its call, and 47 KiB for its reports.
    assert_eq!(pushers.len(), 21);
    let text = "tenant a has used up its share of the Writer's pool attachments";
    assert!(refused.message.starts_with(text), "{refused:?}");
    shared.use_as_quiet_tenant("tea").await;
    drop(pushers);
    shared.writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn small_append_stays_behind_large_ones_of_its_session() {
    let shared = SharedWriter::start(&[], |_| {}).await;
    let mut loud = shared.session(TENANT_A).await;
    let mut quiet = shared.session(TENANT_B).await;
    for session in [&mut loud, &mut quiet] {
        session.append(of_len(1)).await.unwrap();
    }
    shared.machine.disk.set_stalled(true);
    for len in [600_000, 600_000, 1, 600_000, 600_000, 1] {
        loud.send(of_len(len)).await;
    }
    sleep(Duration::from_millis(100)).await;
    quiet.send(of_len(1)).await;
    sleep(Duration::from_millis(100)).await;
    shared.machine.disk.set_stalled(false);
    assert_eq!(
        offsets(quiet.response().await),
        (3, 4),
        "small appends must be able to pass"
    );
    for offset in [2, 4, 5, 6, 7, 8] {
        assert_eq!(offsets(loud.response().await).0, offset);
    }
    shared.writer.stop().await;
}

/// The frames have wrong checksums, so they never reach the fair queue of the log.
#[tokio::test(start_paused = true)]
async fn frames_of_many_sessions_take_turns_with_another_tenant() {
    let shared = SharedWriter::start(&[], |_| {}).await;
    let mut frame = of_len(20_000);
    frame.compress();
    frame.records_crc32c = Some(1);
    let mut sessions = Vec::new();
    for identity in [TENANT_A; 100].into_iter().chain([TENANT_B]) {
        let mut session = shared.session(identity).await;
        session.append(of_len(1)).await.unwrap();
        sessions.push((identity, session));
    }
    let responses = FuturesUnordered::new();
    for (identity, mut session) in sessions {
        session.send(frame.clone()).await;
        responses.push(async move {
            let refused = session.response().await.unwrap_err();
            assert_eq!(refused.reason(), Reason::Invalid);
            identity
        });
    }
    let order: Vec<_> = responses.collect().await;
    let place = order.iter().position(|it| *it == TENANT_B).unwrap();
    assert!(place < 25, "{place} frames came first");
    shared.writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn invalid_records_count_against_the_rate() {
    for is_compressed in [false, true] {
        let shared = SharedWriter::start(&["--quota=rate=10kB"], |_| {}).await;
        let mut request = of_len(300_000);
        if is_compressed {
            request.compress();
        }
        request.records_crc32c = Some(1);
        for reason in [Reason::Invalid, Reason::ResourceExhausted] {
            let result = shared.session(TENANT_A).await.append(request.clone()).await;
            assert_eq!(result.unwrap_err().reason(), reason);
        }
        shared.writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn session_pays_for_each_stream_after_the_fourth() {
    let mut shared = SharedWriter::start(&[], |_| {}).await;
    let mut session = shared.session(TENANT_A).await;
    let mut used = Vec::new();
    for number in 0..6 {
        let name = format!("a/s{number}");
        let granted = permissions(&[TENANT_A], &[], &[]);
        shared.writer.put_permissions(&name, granted).await;
        session.append(append(&name, &["x"])).await.unwrap();
        // The metrics are cached briefly.
        sleep(Duration::from_secs(1)).await;
        used.push(scrape(&shared.writer).await[CALLS_OF_LOUD]);
    }
    let grown: Vec<_> = used.iter().map(|bytes| bytes - used[0]).collect();
    assert_eq!(grown, [0.0, 0.0, 0.0, 0.0, 512.0, 1024.0]);
    shared.writer.stop().await;
}
