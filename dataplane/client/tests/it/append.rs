//! Tests the ordering, refusals and reconnects of append sessions.

use std::time::Duration;

use futures::future::join_all;
use pyramid_client::append::{AppendResult, AppendSession, Options};
use pyramid_client::fake_network::{ANY_PORT, listen};
use pyramid_protocol::pb::v1::{Effect, Reason};

use crate::{append_options, client, client_of};
use pyramid_client::fake_writer::{FakeWriter, refusal, request};

fn session(writer: &FakeWriter) -> AppendSession {
    AppendSession::new(client(writer), append_options())
}

/// Sends all appends and then collects their results.
async fn append_all(session: &AppendSession, appends: &[(&str, &str)]) -> Vec<AppendResult> {
    let mut pending = Vec::new();
    for (stream, value) in appends {
        pending.push(session.append(request(stream, value)).await);
    }
    join_all(pending).await
}

fn offsets(results: &[AppendResult]) -> Vec<u64> {
    results
        .iter()
        .map(|result| result.as_ref().unwrap().first_offset.unwrap())
        .collect()
}

fn reason_and_effect(result: &AppendResult) -> (Reason, Effect) {
    let refusal = result.as_ref().unwrap_err();
    (refusal.reason(), refusal.effect())
}

#[tokio::test(start_paused = true)]
async fn pipelined_appends_are_written_in_order() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    let values: Vec<_> = (0..500).map(|n| n.to_string()).collect();
    let appends: Vec<_> = values.iter().map(|value| ("a", value.as_str())).collect();
    let session = session(&writer);
    let sent = appends.len();
    let results = append_all(&session, &appends[..200]).await;
    assert_eq!(offsets(&results), (0..200).collect::<Vec<_>>());
    append_all(&session, &appends[200..]).await;
    assert_eq!(
        (writer.values("a").len(), writer.values("a")),
        (sent, values)
    );
    assert_eq!(writer.inspect(|state| state.sessions), 1);
}

#[tokio::test(start_paused = true)]
async fn interrupted_append_without_producer_is_not_resent() {
    let writer = FakeWriter::with_streams(&["a", "b"]).await;
    writer.change(|state| state.lose_response_after = Some(1));
    let session = session(&writer);
    let results = append_all(&session, &[("a", "lost response")]).await;
    assert_eq!(
        reason_and_effect(&results[0]),
        (Reason::Unavailable, Effect::Unknown)
    );
    assert!(!results[0].as_ref().unwrap_err().retry);
    // Sessions have no gaps, so later appends to this stream are refused.
    let results = append_all(&session, &[("a", "after"), ("b", "other stream")]).await;
    assert_eq!(
        reason_and_effect(&results[0]),
        (Reason::SessionBroken, Effect::NoEffect)
    );
    assert_eq!(offsets(&results[1..]), [0]);
    assert_eq!(writer.values("a"), ["lost response"]);
    assert_eq!(writer.values("b"), ["other stream"]);
}

#[tokio::test(start_paused = true)]
async fn unsent_appends_survive_a_writer_restart() {
    let writer = FakeWriter::start().await;
    let session = session(&writer);
    let address = writer.stop().await;
    let pending = session.append(request("a", "patient")).await;
    let writer = FakeWriter::start_at(address, &["a"]).await;
    assert_eq!(pending.await.unwrap().first_offset, Some(0));
    assert_eq!(writer.values("a"), ["patient"]);
}

#[tokio::test(start_paused = true)]
async fn smallest_and_largest_limits_work() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    let smallest = Options {
        in_flight_max: 1,
        in_flight_bytes_max: 1,
        ..append_options()
    };
    let largest = Options {
        in_flight_max: usize::MAX,
        in_flight_bytes_max: u32::MAX,
        timeout: Duration::MAX,
        call_age: Duration::MAX,
        ..Options::default()
    };
    for (options, expected) in [(smallest, [0, 1]), (largest, [2, 3])] {
        let session = AppendSession::new(client(&writer), options);
        assert_eq!(
            offsets(&append_all(&session, &[("a", "1"), ("a", "2")]).await),
            expected
        );
    }
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "in_flight_bytes_max must be at least 1")]
async fn zero_bytes_in_flight_are_refused() {
    let options = Options {
        in_flight_bytes_max: 0,
        ..Options::default()
    };
    drop(AppendSession::new(
        client(&FakeWriter::start().await),
        options,
    ));
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "call_age must be at least 1 ms")]
async fn zero_call_age_is_refused() {
    let options = Options {
        call_age: Duration::ZERO,
        ..Options::default()
    };
    drop(AppendSession::new(
        client(&FakeWriter::start().await),
        options,
    ));
}

#[tokio::test(start_paused = true)]
async fn unsent_append_times_out_without_effect() {
    let writer = FakeWriter::start().await;
    let options = Options {
        timeout: Duration::from_millis(200),
        ..Options::default()
    };
    let session = AppendSession::new(client(&writer), options);
    writer.stop().await;
    let results = append_all(&session, &[("a", "1"), ("a", "2")]).await;
    assert_eq!(
        reason_and_effect(&results[0]),
        (Reason::Unavailable, Effect::NoEffect)
    );
    assert_eq!(reason_and_effect(&results[1]).1, Effect::NoEffect);
}

#[tokio::test(start_paused = true)]
async fn transient_refusals_are_retried_in_order() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    for reason in [Reason::ResourceExhausted, Reason::Dropped] {
        writer.change(|state| state.refuse_appends.push_back(refusal(reason)));
    }
    let session = session(&writer);
    let results = append_all(
        &session,
        &[("a", "1"), ("a", "2"), ("a", "3"), ("a", "4"), ("a", "5")],
    )
    .await;
    assert_eq!(offsets(&results), [0, 1, 2, 3, 4]);
    assert_eq!(writer.values("a"), ["1", "2", "3", "4", "5"]);
}

#[tokio::test(start_paused = true)]
async fn appends_of_a_refused_session_are_sent_again() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    writer.change(|state| {
        state
            .refuse_sessions
            .push_back(refusal(Reason::ResourceExhausted));
    });
    let session = session(&writer);
    let results = append_all(&session, &[("a", "1"), ("a", "2")]).await;
    assert_eq!(offsets(&results), [0, 1]);
    assert_eq!(
        (
            writer.values("a").len(),
            writer.inspect(|state| state.sessions)
        ),
        (2, 2)
    );
}

#[tokio::test(start_paused = true)]
async fn refusal_blocks_later_appends_to_the_stream() {
    let writer = FakeWriter::with_streams(&["a", "b"]).await;
    writer.change(|state| state.refuse_appends.push_back(refusal(Reason::Closed)));
    let session = session(&writer);
    let results = append_all(&session, &[("a", "1"), ("a", "2"), ("b", "3")]).await;
    assert_eq!(
        reason_and_effect(&results[0]),
        (Reason::Closed, Effect::NoEffect)
    );
    assert_eq!(
        reason_and_effect(&results[1]),
        (Reason::SessionBroken, Effect::NoEffect)
    );
    assert_eq!(offsets(&results[2..]), [0]);
    // The stream stays broken after a reconnect.
    writer.network.break_connections();
    let results = append_all(&session, &[("a", "4")]).await;
    assert_eq!(
        reason_and_effect(&results[0]),
        (Reason::SessionBroken, Effect::NoEffect)
    );
    assert_eq!(writer.values("a"), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn session_finds_the_leader() {
    let leader = FakeWriter::start().await;
    let follower = FakeWriter::start().await;
    leader.create("a");
    follower.change(|state| state.leader = Some(leader.address.to_string()));
    let session = session(&follower);
    let results = append_all(&session, &[("a", "1"), ("a", "2")]).await;
    assert_eq!(offsets(&results), [0, 1]);
    assert_eq!(leader.values("a"), ["1", "2"]);
}

#[tokio::test(start_paused = true)]
async fn slow_link_does_not_time_out_queued_appends() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    writer.change(|state| state.append_delay = Duration::from_secs(20));
    let session = AppendSession::new(client(&writer), Options::default());
    let results = append_all(&session, &[("a", "1"), ("a", "2"), ("a", "3"), ("a", "4")]).await;
    assert_eq!(offsets(&results), [0, 1, 2, 3]);
    assert_eq!(writer.inspect(|state| state.sessions), 1);
}

#[tokio::test(start_paused = true)]
async fn late_refusal_does_not_abort_later_appends() {
    let writer = FakeWriter::with_streams(&["a", "b", "c"]).await;
    writer.change(|state| state.append_delay = Duration::from_secs(14));
    let session = AppendSession::new(client(&writer), Options::default());
    let mut first = Vec::new();
    for (stream, value) in [("a", "1"), ("a", "2"), ("c", "3"), ("b", "4")] {
        first.push(session.append(request(stream, value)).await);
    }
    let last = first.split_off(2);
    assert_eq!(offsets(&join_all(first).await), [0, 1]);
    // The next response arrives after 42 s, but the append timeout is 30 s, and its stream has made
    // no progress.
    writer.change(|state| {
        state
            .refuse_appends
            .push_back(refusal(Reason::ResourceExhausted));
    });
    let results = join_all(last).await;
    assert_eq!(
        reason_and_effect(&results[0]),
        (Reason::ResourceExhausted, Effect::NoEffect)
    );
    assert_eq!(offsets(&results[1..]), [0]);
}

#[tokio::test(start_paused = true)]
async fn hung_follower_leaves_no_outcome_unknown() {
    let leader = FakeWriter::with_streams(&["a"]).await;
    // It can be connected to, but never responds.
    let (hung, _listener) = listen(ANY_PORT);
    let addresses = vec![hung.to_string(), leader.address.to_string()];
    let down = vec!["down:1".to_owned()];

    let new = client_of(addresses.clone());
    let failing_over = client_of([down.clone(), addresses.clone()].concat());
    let reconfigured = client_of(down);
    reconfigured.set_addresses(&addresses).unwrap();
    for client in [new, failing_over, reconfigured] {
        let session = AppendSession::new(client, append_options());
        session.append(request("a", "x")).await.await.unwrap();
    }
    assert_eq!(leader.values("a"), ["x"; 3]);
}

#[tokio::test(start_paused = true)]
async fn append_has_no_effect_if_no_replica_has_ever_responded() {
    let (hung, _listener) = listen(ANY_PORT);
    let client = client_of(vec![hung.to_string(), "down:1".to_owned()]);
    let session = AppendSession::new(client, append_options());
    let result = session.append(request("a", "x")).await.await;
    assert_eq!(
        reason_and_effect(&result),
        (Reason::Unavailable, Effect::NoEffect)
    );
}

#[tokio::test(start_paused = true)]
async fn refused_check_opens_no_session() {
    let full = FakeWriter::with_streams(&["a"]).await;
    full.change(|state| state.refuse_calls = Some(refusal(Reason::ResourceExhausted)));
    let client = client_of(vec![full.address.to_string(), "down:1".to_owned()]);
    let session = AppendSession::new(client, append_options());
    let result = session.append(request("a", "x")).await.await;
    assert_eq!(
        reason_and_effect(&result),
        (Reason::ResourceExhausted, Effect::NoEffect)
    );
    assert_eq!(full.inspect(|state| state.sessions), 0);
}

#[tokio::test(start_paused = true)]
async fn known_leader_is_not_checked_for_each_session() {
    let leader = FakeWriter::with_streams(&["a"]).await;
    let client = client_of(vec![leader.address.to_string(), "down:1".to_owned()]);
    for _ in 0..20 {
        let session = AppendSession::new(client.clone(), append_options());
        session.append(request("a", "x")).await.await.unwrap();
    }
    // The first session has checked it, and so has the monitor.
    assert_eq!(leader.inspect(|state| state.leader_checks), 2);
}
