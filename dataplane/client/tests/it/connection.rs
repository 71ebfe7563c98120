//! Tests replica selection and call timeouts.

use std::future::ready;
use std::time::Duration;

use futures::StreamExt;
use pyramid_client::connection::{Client, Error, Options};
use pyramid_client::watch::watch;
use pyramid_client::{Reader, read};
use pyramid_protocol::pb::v1::{self as pb, Reason};
use tokio::time::timeout;

use crate::{client, client_of, client_options, stream};
use pyramid_client::fake_writer::{FakeWriter, refusal};

fn get(name: &str) -> pb::GetStreamRequest {
    pb::GetStreamRequest {
        stream: name.to_owned(),
    }
}

#[tokio::test(start_paused = true)]
async fn leader_is_followed() {
    let leader = FakeWriter::start().await;
    let follower = FakeWriter::start().await;
    let id = leader.create("a");
    follower.change(|state| state.leader = Some(leader.address.to_string()));
    let client = client(&follower);
    assert_eq!(client.get_stream(get("a")).await.unwrap().stream_id, id);
    // The client keeps using the leader.
    assert_eq!(client.writer().address(), leader.address.to_string());
}

#[tokio::test(start_paused = true)]
async fn replicas_are_tried_in_turn() {
    let first = FakeWriter::start().await;
    let second = FakeWriter::start().await;
    let id = second.create("a");
    let addresses = vec![first.address.to_string(), second.address.to_string()];
    first.stop().await;
    let client = client_of(addresses);
    assert_eq!(client.get_stream(get("a")).await.unwrap().stream_id, id);
}

#[tokio::test(start_paused = true)]
async fn leader_from_a_redirect_is_remembered() {
    let leader = FakeWriter::with_streams(&["a"]).await;
    let follower = FakeWriter::start().await;
    follower.change(|state| state.leader = Some(leader.address.to_string()));
    let client = client(&follower);
    client.get_stream(get("a")).await.unwrap();
    follower.stop().await;
    client
        .writer()
        .report_failure(&refusal(Reason::Unavailable));
    assert_ne!(client.writer().address(), leader.address.to_string());
    client.get_stream(get("a")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn stale_redirects_cause_no_busy_loop() {
    let one = FakeWriter::start().await;
    let other = FakeWriter::start().await;
    one.change(|state| state.leader = Some(other.address.to_string()));
    other.change(|state| state.leader = Some(one.address.to_string()));
    let give_up_after = Some(Duration::from_millis(300));
    let options = read::Options::new(stream("a"), read::Start::LastRecords(1));
    let reader = Reader::new(
        client(&one),
        read::Options {
            give_up_after,
            ..options
        },
    );
    assert_eq!(
        reader.filter(|event| ready(event.is_err())).count().await,
        1
    );
    // A round has 3 attempts, and the first 5 rounds last at least 10 + 20 + 40 + 80 + 160 ms.
    let reads = one.inspect(|state| state.reads) + other.inspect(|state| state.reads);
    assert!((2..=18).contains(&reads), "{reads}");
}

#[tokio::test(start_paused = true)]
async fn single_replica_is_never_checked() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    let mut watch = Box::pin(watch(client(&writer), &[stream("a")]));
    watch.next().await.unwrap().unwrap();
    assert!(
        timeout(Duration::from_secs(60), watch.next())
            .await
            .is_err()
    );
    assert_eq!(writer.inspect(|state| state.leader_checks), 0);
}

#[tokio::test(start_paused = true)]
async fn call_outlives_a_broken_connection() {
    let writer = FakeWriter::start().await;
    let id = writer.create("a");
    let client = client(&writer);
    for _ in 0..3 {
        assert_eq!(client.get_stream(get("a")).await.unwrap().stream_id, id);
        writer.network.break_connections();
    }
}

#[tokio::test(start_paused = true)]
async fn permanent_refusal_is_returned() {
    let writer = FakeWriter::start().await;
    let Err(Error::Refused(refusal)) = client(&writer).get_stream(get("a")).await else {
        panic!("expected a refusal for a missing stream");
    };
    assert_eq!(refusal.reason(), Reason::NotFound);
}

#[tokio::test(start_paused = true)]
async fn call_times_out_without_a_reachable_replica() {
    let writer = FakeWriter::start().await;
    let addresses = writer.addresses();
    writer.stop().await;
    let options = Options {
        call_timeout: Duration::from_millis(100),
        ..client_options(addresses)
    };
    let client = Client::new(options).unwrap();
    assert!(matches!(
        client.get_stream(get("a")).await,
        Err(Error::NoAnswer { .. })
    ));
}

#[tokio::test(start_paused = true)]
async fn error_names_the_replica_that_has_no_leader() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    writer.change(|state| state.leader = Some(String::new()));
    // Each round of attempts ends at the replica that is down.
    let client = client_of(vec![writer.address.to_string(), "down:1".to_owned()]);
    let error = client.get_stream(get("a")).await.unwrap_err();
    let Error::NoAnswer { address, last } = error else {
        panic!("{error}")
    };
    assert_eq!(address, writer.address.to_string());
    assert_eq!(
        last.message,
        format!("injected: NOT_LEADER; tried {address}, down:1")
    );
}

#[tokio::test(start_paused = true)]
async fn addresses_can_be_changed_at_runtime() {
    let old = FakeWriter::start().await;
    let new = FakeWriter::start().await;
    old.create("a");
    new.create("a");
    new.append("a", &["only here"]);
    let client = client(&old);
    let next_offset =
        async |client: &Client| client.get_stream(get("a")).await.unwrap().next_offset;
    assert_eq!(next_offset(&client).await, 0);
    let clone = client.clone();
    client
        .set_addresses(&[old.addresses(), new.addresses()].concat())
        .unwrap();
    assert_eq!(next_offset(&clone).await, 0, "the current replica is kept");
    client.set_addresses(&new.addresses()).unwrap();
    assert_eq!(next_offset(&clone).await, 1);
    assert_eq!(client.set_addresses(&[]), Err(Error::NoAddress));
    assert!(matches!(
        client.set_addresses(&["a b".to_owned()]),
        Err(Error::Address { .. })
    ));
    assert_eq!(next_offset(&clone).await, 1);
}

#[tokio::test(start_paused = true)]
async fn invalid_addresses_are_refused() {
    let error = |addresses| Client::new(Options::tcp(addresses)).unwrap_err();
    assert_eq!(error(vec![]), Error::NoAddress);
    assert_eq!(
        error(vec!["a b".to_owned()]),
        Error::Address {
            address: "a b".to_owned()
        }
    );
}

#[tokio::test(start_paused = true)]
async fn watch_reports_the_latest_offset_across_reconnects() {
    let writer = FakeWriter::start().await;
    let stream_id = writer.create("a");
    let mut watch = Box::pin(watch(client(&writer), &[stream("a"), stream("b")]));
    for next in 0..4 {
        let expected = vec![
            pb::WatchedStream {
                stream: "a".to_owned(),
                next: Some(pb::Position {
                    stream_id,
                    epoch: 1,
                    offset: next,
                }),
            },
            pb::WatchedStream {
                stream: "b".to_owned(),
                next: None,
            },
        ];
        while watch.next().await.unwrap().unwrap() != expected {}
        if next % 2 == 0 {
            writer.network.break_connections();
        }
        writer.append("a", &["x"]);
    }
}

#[tokio::test(start_paused = true)]
async fn unpolled_watch_leaves_no_responses_unread() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    let mut watch = Box::pin(watch(client(&writer), &[stream("a")]));
    let mut next_offset = async || watch.next().await.unwrap().unwrap()[0].next.unwrap().offset;
    assert_eq!(next_offset().await, 0);
    for _ in 0..100 {
        writer.append("a", &["x"]);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // The first update was already waiting for the caller.
    next_offset().await;
    assert_eq!(next_offset().await, 100);
}
