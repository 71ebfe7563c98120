//! Counts the dials and probes of a client, which thousands of Pods multiply.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use pyramid_client::connection::Options;
use pyramid_client::fake_network::FakeConnect;
use pyramid_client::fake_writer::{FakeWriter, refusal};
use pyramid_client::retry::Retry;
use pyramid_client::watch::watch;
use pyramid_client::{Client, Reader, read};
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_runtime::net::{BoxIo, Connect};
use tokio::time::{sleep, timeout};

use crate::{client_of, client_options, stream};

const SECOND: Duration = Duration::from_secs(1);
/// The address of a replica that drops packets.
const SILENT: &str = "silent:1";

#[derive(Default)]
struct CountingConnect {
    dials: AtomicUsize,
}

#[tonic::async_trait]
impl Connect for CountingConnect {
    async fn connect(&self, address: &str) -> io::Result<BoxIo> {
        self.dials.fetch_add(1, Ordering::Relaxed);
        if address == SILENT {
            return std::future::pending().await;
        }
        FakeConnect.connect(address).await
    }
}

fn counted_client(addresses: Vec<String>) -> (Client, Arc<CountingConnect>) {
    let connect = Arc::new(CountingConnect::default());
    let options = Options {
        connect: Arc::clone(&connect) as Arc<dyn Connect>,
        ..client_options(addresses)
    };
    (Client::new(options).unwrap(), connect)
}

#[tokio::test(start_paused = true)]
async fn calls_share_the_dials_to_a_dead_replica() {
    let address = FakeWriter::start().await.stop().await;
    let (client, connect) = counted_client(vec![address.to_string()]);
    let call = || {
        client.get_stream(pb::GetStreamRequest {
            stream: "a".to_owned(),
        })
    };
    for result in join_all((0..50).map(|_| call())).await {
        let message = result.unwrap_err().to_string();
        assert!(message.contains("connection refused"), "{message}");
    }
    // In their 10 s, the backoff doubles 7 times, and then lasts at least half a second.
    let dials = connect.dials.load(Ordering::Relaxed);
    assert!((8..=27).contains(&dials), "{dials}");
    let _writer = FakeWriter::start_at(address, &["a"]).await;
    sleep(SECOND).await;
    timeout(SECOND / 1_000, call()).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn idle_client_probes_as_often_as_the_leader_asks() {
    for (asked_ms, seconds) in [(0, 1), (2_000, 2), (5_000, 5), (u32::MAX, 5)] {
        let leader = FakeWriter::with_streams(&["a"]).await;
        leader.change(|state| state.check_interval_ms = asked_ms);
        let client = client_of(vec![leader.address.to_string(), "down:1".to_owned()]);
        let mut updates = Box::pin(watch(client, &[stream("a")]));
        updates.next().await.unwrap().unwrap();
        sleep(SECOND * seconds * 30).await;
        // With jitter, the mean interval is three quarters.
        let (checks, queries) = leader.inspect(|it| (it.leader_checks, it.member_queries));
        assert!((35..=46).contains(&checks), "{checks} at {asked_ms} ms");
        assert!((7..=10).contains(&queries), "{queries} at {asked_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn queries_about_a_slow_leader_back_off() {
    let follower = FakeWriter::start().await;
    follower.change(|state| state.leader = Some(SILENT.to_owned()));
    let (client, _) = counted_client(vec![SILENT.to_owned(), follower.address.to_string()]);
    let mut abandoned = Box::pin(client.writer().wait_until_unresponsive());
    timeout(SECOND * 8, &mut abandoned).await.unwrap_err();
    let checks = follower.inspect(|state| state.leader_checks);
    assert!((14..=31).contains(&checks), "{checks}");
    follower.change(|state| state.leader = None);
    timeout(SECOND / 2, abandoned).await.unwrap();
}

/// Returns a client that is connected to a crowded leader and to its follower.
async fn crowded_writer() -> (Client, Arc<CountingConnect>, [FakeWriter; 2]) {
    let leader = FakeWriter::with_streams(&["a"]).await;
    leader.change(|state| state.check_interval_ms = 5_000);
    let follower = FakeWriter::start().await;
    follower.change(|state| state.leader = Some(leader.address.to_string()));
    let (client, connect) = counted_client([leader.addresses(), follower.addresses()].concat());
    drop(client.writer().wait_until_unresponsive());
    sleep(SECOND).await;
    (client, connect, [leader, follower])
}

#[tokio::test(start_paused = true)]
async fn read_does_not_connect_to_a_crowded_follower() {
    let (client, connect, _replicas) = crowded_writer().await;
    assert_eq!(connect.dials.load(Ordering::Relaxed), 2);
    client
        .writer()
        .report_failure(&refusal(Reason::Unavailable));
    let mut reader = Reader::new(
        client,
        read::Options::new(stream("a"), read::Start::LastRecords(1)),
    );
    let first = reader.next().await.unwrap().unwrap();
    assert!(matches!(first, read::ReadEvent::Started { .. }));
    assert_eq!(connect.dials.load(Ordering::Relaxed), 3);
}

#[tokio::test(start_paused = true)]
async fn responses_of_a_crowded_leader_replace_its_checks() {
    let (client, _, [leader, _follower]) = crowded_writer().await;
    let before = leader.inspect(|state| state.leader_checks);
    let writer = client.writer();
    let _open = writer.wait_until_unresponsive();
    for _ in 0..20 {
        writer.report_response();
        sleep(SECOND * 2).await;
    }
    assert_eq!(leader.inspect(|state| state.leader_checks), before);
    sleep(SECOND * 6).await;
    assert!(leader.inspect(|state| state.leader_checks) > before);
}

#[tokio::test(start_paused = true)]
async fn refused_client_rarely_asks_for_the_members() {
    let writer = FakeWriter::start().await;
    writer.change(|state| state.refuse_calls = Some(refusal(Reason::ResourceExhausted)));
    let client = client_of(writer.addresses());
    client
        .get_stream(pb::GetStreamRequest::default())
        .await
        .unwrap_err();
    // It has asked the current replica, and then all replicas.
    assert_eq!(writer.inspect(|state| state.member_queries), 2);
}

#[tokio::test(start_paused = true)]
async fn advised_delay_keeps_the_jitter() {
    let writer = client_of(vec!["down:1".to_owned()]).writer();
    let refused = refusal(Reason::ResourceExhausted).with_retry_after_ms(1_000);
    let delay = |_| Retry::default().record_failure(&writer, &refused).unwrap();
    let delays: BTreeSet<_> = (0..10).map(delay).collect();
    assert!(
        delays.len() > 5 && delays.first() > Some(&SECOND),
        "{delays:?}"
    );
}
