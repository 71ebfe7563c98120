//! Tests how a client learns the members, and which addresses its errors name.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use pyramid_client::connection::Options;
use pyramid_client::fake_network::FakeConnect;
use pyramid_client::fake_writer::{FakeWriter, refusal, request};
use pyramid_client::{AppendSession, Client, Reader, append, read};
use pyramid_protocol::limits::MEMBERS_MAX;
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_runtime::net::{BoxIo, Connect};
use tokio::time::{Instant, sleep};

use crate::{client, client_of, client_options, stream};

/// The time in which a client notices a change and probes the new members.
const REFRESH: Duration = Duration::from_secs(15);

/// A search that takes this long has waited for an address that does not respond.
const HUNG_ATTEMPT: Duration = Duration::from_millis(500);

/// Connects like [`FakeConnect`], but hangs where that fails, as if the host were gone.
struct HangingConnect;

#[tonic::async_trait]
impl Connect for HangingConnect {
    async fn connect(&self, address: &str) -> io::Result<BoxIo> {
        match FakeConnect.connect(address).await {
            Err(_) if address.starts_with("gone") => std::future::pending().await,
            result => result,
        }
    }
}

fn hanging_client(addresses: Vec<String>) -> Client {
    Client::new(Options {
        connect: Arc::new(HangingConnect),
        ..client_options(addresses)
    })
    .unwrap()
}

async fn start() -> FakeWriter {
    FakeWriter::with_streams(&["a"]).await
}

/// Makes these the members, with the first as their leader.
fn form_cluster(members: &[&FakeWriter]) {
    let addresses: Vec<_> = members.iter().map(|it| it.address.to_string()).collect();
    for (index, member) in members.iter().enumerate() {
        member.change(|state| {
            state.leader = (index > 0).then(|| addresses[0].clone());
            state.members.clone_from(&addresses);
        });
    }
}

fn get() -> pb::GetStreamRequest {
    pb::GetStreamRequest {
        stream: "a".to_owned(),
    }
}

fn gone(count: usize, group: usize) -> Vec<String> {
    (0..count)
        .map(|number| format!("gone-{group}-{number}:1"))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn idle_client_follows_many_replacements() {
    let mut old = start().await;
    let client = client(&old);
    client.get_stream(get()).await.unwrap();
    for _ in 0..3 {
        let new = start().await;
        form_cluster(&[&old, &new]);
        sleep(REFRESH).await;
        old.stop().await;
        form_cluster(&[&new]);
        sleep(REFRESH).await;
        assert_eq!(client.writer().address(), new.address.to_string());
        assert_eq!(
            client.replica_count(),
            2,
            "the configured address and the only member"
        );
        old = new;
    }
    client.get_stream(get()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn stale_lists_are_bounded_and_displace_no_member() {
    let stale = start().await;
    let leader = start().await;
    let follower = start().await;
    form_cluster(&[&leader, &follower]);
    stale.change(|state| state.leader = Some(leader.address.to_string()));
    let client = client(&stale);
    client.get_stream(get()).await.unwrap();
    sleep(REFRESH).await;
    leader.stop().await;
    follower.change(|state| {
        state.leader = Some(String::new());
        state.members = Vec::new();
    });
    for group in 0..3 {
        stale.change(|state| {
            state.leader = Some(String::new());
            state.members = gone(MEMBERS_MAX, group);
        });
        sleep(REFRESH).await;
    }
    assert_eq!(client.replica_count(), 1 + 2 * MEMBERS_MAX);
    form_cluster(&[&follower]);
    client.get_stream(get()).await.unwrap();
    sleep(REFRESH).await;
    assert_eq!(client.replica_count(), 2);
}

#[tokio::test(start_paused = true)]
async fn removed_addresses_do_not_delay_a_failover() {
    let first = start().await;
    let second = start().await;
    form_cluster(&[&first, &second]);
    let client = hanging_client([first.addresses(), gone(3, 0)].concat());
    client.get_stream(get()).await.unwrap();
    sleep(REFRESH).await;
    first.stop().await;
    form_cluster(&[&second]);
    let started = Instant::now();
    client.get_stream(get()).await.unwrap();
    assert!(started.elapsed() < HUNG_ATTEMPT, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn unreachable_members_do_not_displace_a_proxy() {
    let proxy = start().await;
    proxy.change(|state| state.members = gone(3, 0));
    let client = hanging_client(proxy.addresses());
    client.get_stream(get()).await.unwrap();
    sleep(REFRESH).await;
    assert_eq!(client.replica_count(), 4);
    client
        .writer()
        .report_failure(&refusal(Reason::Unavailable));
    assert_eq!(client.writer().address(), proxy.address.to_string());
}

#[tokio::test(start_paused = true)]
async fn leader_is_found_behind_its_proxy() {
    let follower = start().await;
    let leader = start().await;
    follower.change(|state| state.leader = Some("advertised:1".to_owned()));
    leader.change(|state| state.members = vec!["advertised:1".to_owned()]);
    let client = client_of([follower.addresses(), leader.addresses()].concat());
    client.get_stream(get()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn new_addresses_keep_the_members_of_the_same_writer() {
    let leader = start().await;
    let follower = start().await;
    let other = start().await;
    form_cluster(&[&leader, &follower]);
    let client = client(&leader);
    client.get_stream(get()).await.unwrap();
    sleep(REFRESH).await;
    for (configured, count, target) in [
        (&leader, 2, &leader),
        (&follower, 2, &leader),
        (&other, 1, &other),
    ] {
        client.set_addresses(&configured.addresses()).unwrap();
        assert_eq!(client.replica_count(), count);
        assert_eq!(client.writer().address(), target.address.to_string());
    }
}

#[tokio::test(start_paused = true)]
async fn connection_errors_name_all_addresses() {
    let client = client_of(vec!["b:1".to_owned(), "a:1".to_owned()]);
    let call = client.get_stream(get()).await.unwrap_err().to_string();
    let session = AppendSession::new(client.clone(), append::Options::default());
    let append = session
        .append(request("a", "x"))
        .await
        .await
        .unwrap_err()
        .message;
    let options = read::Options::new(stream("a"), read::Start::LastRecords(1));
    let event = Reader::new(client, options).next().await;
    let Some(Ok(read::ReadEvent::Interrupted(read))) = event else {
        panic!("{event:?}")
    };
    for message in [call, append, read] {
        assert!(message.contains("; tried a:1, b:1"), "{message}");
    }
}
