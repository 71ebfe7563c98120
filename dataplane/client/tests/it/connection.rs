//! Tests replica selection and call timeouts.

use std::time::Duration;

use futures::StreamExt;
use pyramid_client::connection::{Client, Error, Options};
use pyramid_client::watch::watch;
use pyramid_protocol::pb::v1::{self as pb, Reason};

use crate::fake_writer::FakeWriter;
use crate::{client, client_of, stream};

fn get(name: &str) -> pb::GetStreamRequest {
    pb::GetStreamRequest { stream: name.to_owned(), min_next_offset: None }
}

#[tokio::test]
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

#[tokio::test]
async fn replicas_are_tried_in_turn() {
    let first = FakeWriter::start().await;
    let second = FakeWriter::start().await;
    let id = second.create("a");
    let addresses = vec![first.address.to_string(), second.address.to_string()];
    first.stop().await;
    let client = client_of(addresses);
    assert_eq!(client.get_stream(get("a")).await.unwrap().stream_id, id);
}

#[tokio::test]
async fn call_outlives_a_broken_connection() {
    let writer = FakeWriter::start().await;
    let id = writer.create("a");
    let client = client(&writer);
    for _ in 0..3 {
        assert_eq!(client.get_stream(get("a")).await.unwrap().stream_id, id);
        writer.network.break_connections();
    }
}

#[tokio::test]
async fn permanent_refusal_is_returned() {
    let writer = FakeWriter::start().await;
    let Err(Error::Refused(refusal)) = client(&writer).get_stream(get("a")).await else {
        panic!("expected a refusal for a missing stream");
    };
    assert_eq!(refusal.reason(), Reason::NotFound);
}

#[tokio::test]
async fn call_times_out_without_a_reachable_replica() {
    let writer = FakeWriter::start().await;
    let addresses = writer.addresses();
    writer.stop().await;
    let options = Options { call_timeout: Duration::from_millis(100), ..Options::tcp(addresses) };
    let client = Client::new(options).unwrap();
    assert!(matches!(client.get_stream(get("a")).await, Err(Error::NoAnswer { .. })));
}

#[tokio::test]
async fn addresses_can_be_changed_at_runtime() {
    let (old, new) = (FakeWriter::start().await, FakeWriter::start().await);
    old.create("a");
    new.create("a");
    new.append("a", &["only here"]);
    let client = client(&old);
    let next_offset =
        async |client: &Client| client.get_stream(get("a")).await.unwrap().next_offset;
    assert_eq!(next_offset(&client).await, 0);
    let clone = client.clone();
    client.set_addresses([old.addresses(), new.addresses()].concat()).unwrap();
    assert_eq!(next_offset(&clone).await, 0, "the current replica is kept");
    client.set_addresses(new.addresses()).unwrap();
    assert_eq!(next_offset(&clone).await, 1);
    for addresses in [vec![], vec!["a b".to_owned()]] {
        assert!(matches!(client.set_addresses(addresses), Err(Error::Address { .. })));
    }
    assert_eq!(next_offset(&clone).await, 1);
}

#[tokio::test]
async fn invalid_addresses_are_refused() {
    for addresses in [vec![], vec!["a b".to_owned()]] {
        let address = addresses.first().cloned().unwrap_or_default();
        let error = Client::new(Options::tcp(addresses)).unwrap_err();
        assert_eq!(error, Error::Address { address });
    }
}

#[tokio::test]
async fn watch_reports_the_latest_offset_across_reconnects() {
    let writer = FakeWriter::start().await;
    let stream_id = writer.create("a");
    let mut watch = Box::pin(watch(client(&writer), &[stream("a"), stream("b")]));
    for next in 0..4 {
        let expected = vec![
            pb::WatchedStream {
                stream: "a".to_owned(),
                next: Some(pb::Position { stream_id, epoch: 1, offset: next }),
            },
            pb::WatchedStream { stream: "b".to_owned(), next: None },
        ];
        while watch.next().await.unwrap().unwrap() != expected {}
        if next % 2 == 0 {
            writer.network.break_connections();
        }
        writer.append("a", &["x"]);
    }
}
