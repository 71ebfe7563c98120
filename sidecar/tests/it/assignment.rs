//! Tests assignments and exclusive leases that change while the pusher runs.

use std::time::Duration;

use pyramid_protocol::pb::v1::{
    self as pb, ApplicationHealth, DeliveryMode, PushState, Reason, Refusal,
};
use pyramid_pusher::Config;
use pyramid_pusher::health::Readiness;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::fake_application::{ApplicationFault, FakeApplication};
use crate::local::{local_client, status};
use crate::ops::wait_for_response;
use crate::{
    LONG_TIMEOUT, TestPusher, config, eventually, start_all, wait_for_state, writer_with_stream,
};
use pyramid_client::fake_writer::FakeWriter;

#[tokio::test(start_paused = true)]
async fn streams_are_added_and_removed_without_a_restart() {
    let (writer, application, _pusher) = start_all().await;
    application.wait_for_values("a", &writer.values("a")).await;
    writer.create("b");
    writer.append("b", &["1", "2"]);
    writer.assign("s", &["a", "b"]);
    application.wait_for_values("b", &writer.values("b")).await;

    let before = application.values("a");
    writer.assign("s", &["b"]);
    // A push after the removal proves that the pusher has received it.
    wait_for_state(&writer, "b", PushState::Waiting).await;
    let checks = application.inspect(|state| state.position_checks["a"]);
    writer.append("b", &["3"]);
    application.wait_for_values("b", &writer.values("b")).await;
    application
        .wait_for("position checks of b", |state| {
            state.position_checks["b"] > checks + 1
        })
        .await;
    writer.append("a", &["while it is not assigned"]);
    application
        .wait_for("position checks of b", |state| {
            state.position_checks["b"] > checks + 3
        })
        .await;
    assert_eq!(application.values("a"), before);

    writer.assign("s", &["a"]);
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn missing_stream_is_pushed_once_it_exists() {
    let writer = FakeWriter::start().await;
    let application = FakeApplication::start().await;
    writer.assign("s", &["a"]);
    let _pusher = TestPusher::start(&writer, &application).await;
    let message = wait_for_state(&writer, "a", PushState::Retrying).await;
    assert_eq!(
        message,
        "the stream does not exist, or this pod may not read it; check its name, and add the \
         pod's identity to its readers. On Kubernetes, a new list \
         replaces the default, so start it with {serviceAccount: \"*\"}"
    );
    writer.create("a");
    writer.append("a", &["1"]);
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn unknown_mode_or_start_position_pushes_nothing() {
    for (mode, start_from, setting) in [(99, 1, "delivery mode"), (1, 99, "start position")] {
        let writer = writer_with_stream().await;
        let application = FakeApplication::start().await;
        writer.change_assignment("s", |it| {
            it.mode = mode;
            it.start_from = start_from;
        });
        let pusher = TestPusher::start(&writer, &application).await;
        assert_eq!(
            wait_for_state(&writer, "a", PushState::Retrying).await,
            format!("this pusher does not support the subscription's {setting}; upgrade it")
        );
        assert_eq!(application.inspect(|state| state.pushes.len()), 0);
        pusher.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn unassigned_missing_stream_loses_its_status() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    writer.assign("s", &["a", "missing"]);
    let pusher = TestPusher::start(&writer, &application).await;
    wait_for_state(&writer, "missing", PushState::Retrying).await;
    writer.assign("s", &["a"]);
    let mut local = local_client(&pusher);
    eventually("the status to be removed", async || {
        status(&mut local).await.streams.len() <= 1
    })
    .await;
    application.check();
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn paused_subscription_pushes_nothing() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    writer.change_assignment("s", |assignment| assignment.paused = true);
    let _pusher = TestPusher::start(&writer, &application).await;
    wait_for_state(&writer, "a", PushState::Paused).await;
    assert_eq!(
        application.inspect(|state| (state.pushes.len(), state.position_checks.len())),
        (0, 0)
    );
    writer.change_assignment("s", |assignment| assignment.paused = false);
    application.wait_for_values("a", &writer.values("a")).await;
    writer.change_assignment("s", |assignment| assignment.paused = true);
    wait_for_state(&writer, "a", PushState::Paused).await;
    writer.append("a", &["later"]);
    writer.change_assignment("s", |assignment| assignment.paused = false);
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn each_subscription_has_its_own_application() {
    let writer = writer_with_stream().await;
    let first = FakeApplication::start().await;
    let second = FakeApplication::start().await;
    writer.assign("t", &["a"]);
    let config = config(&writer, &[("s", &first), ("t", &second)]);
    let pusher = TestPusher::start_with(&writer, config).await;
    first.wait_for_values("a", &writer.values("a")).await;
    second.wait_for_values("a", &writer.values("a")).await;
    pusher.stop().await;
    first.check();
    second.check();
}

#[tokio::test(start_paused = true)]
async fn unknown_subscription_is_retried() {
    let writer = FakeWriter::start().await;
    let application = FakeApplication::start().await;
    writer.create("a");
    writer.append("a", &["1"]);
    let _pusher = TestPusher::start(&writer, &application).await;
    writer
        .wait_for("no report", |state| state.reports.is_empty())
        .await;
    writer.assign("s", &["a"]);
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn leader_is_followed() {
    let leader = writer_with_stream().await;
    let application = FakeApplication::start().await;
    let follower = FakeWriter::start().await;
    follower.change(|state| state.leader = Some(leader.address.to_string()));
    let mut config = config(&leader, &[("s", &application)]);
    config.writers = follower.addresses();
    let _pusher = TestPusher::start_with(&leader, config).await;
    application.wait_for_values("a", &leader.values("a")).await;
    application.check();
}

#[tokio::test(start_paused = true)]
async fn revoked_subscription_stops_until_it_is_restored() {
    let (writer, application, pusher) = start_all().await;
    let mut local = local_client(&pusher);
    application.wait_for_values("a", &writer.values("a")).await;
    assert!(status(&mut local).await.connected);
    let before = application.values("a");
    writer.change(|state| state.assignments.remove("s"));
    eventually("the pusher to detach", async || {
        let status = status(&mut local).await;
        !status.connected && status.streams.is_empty()
    })
    .await;
    writer.append("a", &["without permission"]);
    let refused = writer.inspect(|state| state.refused_attachments);
    writer
        .wait_for("further attach attempts", |state| {
            state.refused_attachments > refused + 1
        })
        .await;
    assert_eq!(application.values("a"), before);
    writer.assign("s", &["a"]);
    application.wait_for_values("a", &writer.values("a")).await;
    assert!(status(&mut local).await.connected);
    application.check();
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn denied_read_is_reported_and_retried() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    for reason in [Reason::NotFound, Reason::Denied] {
        let refusal = Refusal::new(reason, "missing read permission");
        writer.change(|state| state.refuse_reads.extend(vec![refusal; 2]));
    }
    let pusher = TestPusher::start(&writer, &application).await;
    let message = wait_for_state(&writer, "a", PushState::Retrying).await;
    assert!(message.contains("missing read permission"), "{message}");
    application.wait_for_values("a", &writer.values("a")).await;
    assert_eq!(writer.inspect(|state| state.refuse_reads.len()), 0);
    application.check();
    pusher.stop().await;
}

/// A lease duration that outlasts any test.
const LONG_LEASE_MS: u32 = 600_000;

/// Changes the assignment of `s`, and makes it exclusive.
fn change_exclusive(writer: &FakeWriter, change: impl FnOnce(&mut pb::Assignment)) {
    writer.change_assignment("s", |assignment| {
        assignment.set_mode(DeliveryMode::Exclusive);
        change(assignment);
    });
}

/// Grants or revokes the leases for all pushers of `s`.
fn set_leased(writer: &FakeWriter, lease_ms: Option<u32>) {
    change_exclusive(writer, |assignment| {
        for stream in &mut assignment.streams {
            stream.leased = lease_ms.is_some();
            stream.lease_ms = lease_ms.unwrap_or(0);
        }
    });
}

#[tokio::test(start_paused = true)]
async fn pusher_without_a_lease_stands_by() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    set_leased(&writer, None);
    let readiness = Readiness::CaughtUp;
    let config = Config {
        readiness,
        ..config(&writer, &[("s", &application)])
    };
    let pusher = TestPusher::start_with(&writer, config).await;
    assert_eq!(wait_for_state(&writer, "a", PushState::Standby).await, "");
    assert_eq!(
        application.inspect(|state| (state.pushes.len(), state.position_checks.len())),
        (0, 0)
    );
    // Standby is a healthy state and must not block a rollout.
    wait_for_response(&pusher, "/readyz", (200, "ok\n")).await;
    set_leased(&writer, Some(LONG_LEASE_MS));
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
    pusher.stop().await;
}

/// A Writer only grants leases to pushers that reported within the last three seconds.
#[tokio::test(start_paused = true)]
async fn every_exclusive_assignment_triggers_a_report() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    set_leased(&writer, None);
    let pusher = TestPusher::start(&writer, &application).await;
    wait_for_state(&writer, "a", PushState::Standby).await;
    let reports = async {
        for lease_ms in 1..=20 {
            let before = writer.inspect(|state| state.report_messages);
            // The fake Writer only sends assignments that have changed.
            writer.change_assignment("s", |assignment| {
                assignment
                    .streams
                    .iter_mut()
                    .for_each(|stream| stream.lease_ms = lease_ms);
            });
            writer
                .wait_for("a report", |state| state.report_messages > before)
                .await;
        }
    };
    // Full reports are sent every ten seconds anyway, but 20 of those would exceed this timeout.
    timeout(Duration::from_secs(150), reports)
        .await
        .expect("every assignment triggers a report");
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn revoked_lease_only_finishes_the_push_in_flight() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    set_leased(&writer, Some(LONG_LEASE_MS));
    let pusher = TestPusher::start(&writer, &application).await;
    application.wait_for_values("a", &writer.values("a")).await;

    let opened = CancellationToken::new();
    application.set_fault("a", Some(ApplicationFault::Gate(opened.clone())));
    let pushes = application.inspect(|state| state.pushes["a"]);
    writer.append("a", &["in flight"]);
    application
        .wait_for("a push", |state| state.pushes["a"] > pushes)
        .await;
    let expected = writer.values("a");
    writer.append("a", &["for another pusher"]);
    // Adding a stream in the same assignment reveals when the pusher has received it.
    writer.create("b");
    writer.change_assignment("s", |assignment| {
        assignment.set_mode(DeliveryMode::Exclusive);
        let unleased = |stream: &str| pb::AssignedStream {
            stream: stream.to_owned(),
            ..pb::AssignedStream::default()
        };
        assignment.streams = vec![unleased("a"), unleased("b")];
    });
    wait_for_state(&writer, "b", PushState::Standby).await;
    opened.cancel();
    application.wait_for_values("a", &expected).await;
    wait_for_state(&writer, "a", PushState::Standby).await;
    let key = ("s".to_owned(), "a".to_owned());
    let report = pb::StreamReport {
        stream: "a".to_owned(),
        accepted: None,
        state: PushState::Standby.into(),
        ..pb::StreamReport::default()
    };
    assert_eq!(writer.inspect(|state| state.reports[&key].clone()), report);
    assert_eq!(application.values("a"), expected);

    application.set_fault("a", None);
    set_leased(&writer, Some(LONG_LEASE_MS));
    application.wait_for_values("a", &writer.values("a")).await;
    application.check();
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unrenewed_lease_expires() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    set_leased(&writer, Some(LONG_LEASE_MS));
    let pusher = TestPusher::start(&writer, &application).await;
    application.wait_for_values("a", &writer.values("a")).await;
    set_leased(&writer, Some(1_000));
    wait_for_state(&writer, "a", PushState::Standby).await;
    let before = writer.values("a");
    writer.append("a", &["without a lease"]);
    // The fake Writer does not resend an identical assignment, so use a longer lease.
    set_leased(&writer, Some(LONG_LEASE_MS));
    application.wait_for_values("a", &writer.values("a")).await;
    assert_eq!(before.len() + 1, writer.values("a").len());
    application.check();
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lease_renewal_needs_no_position_check() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    set_leased(&writer, Some(LONG_LEASE_MS));
    let mut config = config(&writer, &[("s", &application)]);
    config.timing.idle_check = LONG_TIMEOUT;
    let pusher = TestPusher::start_with(&writer, config).await;
    application.wait_for_values("a", &writer.values("a")).await;
    let position_checks = application.inspect(|state| state.position_checks["a"]);
    for renewal in 1..=20 {
        let responses = writer.inspect(|state| state.report_messages);
        set_leased(&writer, Some(LONG_LEASE_MS + renewal));
        writer
            .wait_for("a report", |state| state.report_messages > responses)
            .await;
        writer.append("a", &[renewal.to_string()]);
        application.wait_for_values("a", &writer.values("a")).await;
    }
    assert_eq!(
        application.inspect(|state| state.position_checks["a"]),
        position_checks
    );
    application.check();
    pusher.stop().await;
}

/// Waits until the pusher reports this health, and returns how many seconds that took.
async fn wait_for_health(writer: &FakeWriter, health: ApplicationHealth) -> u64 {
    let start = Instant::now();
    // A real Writer resends the assignment, and each one triggers a report.
    eventually(health.as_str_name(), async || {
        change_exclusive(writer, |assignment| assignment.streams[0].lease_ms += 1);
        sleep(Duration::from_millis(100)).await;
        writer.inspect(|state| state.application_health == health)
    })
    .await;
    start.elapsed().as_secs()
}

#[tokio::test(start_paused = true)]
async fn standby_and_idle_holder_report_their_health() {
    for lease_ms in [None, Some(LONG_LEASE_MS)] {
        let writer = writer_with_stream().await;
        let mut application = FakeApplication::start().await;
        set_leased(&writer, lease_ms);
        let mut config = config(&writer, &[("s", &application)]);
        config.timing.idle_check = LONG_TIMEOUT;
        let pusher = TestPusher::start_with(&writer, config).await;
        wait_for_health(&writer, ApplicationHealth::Healthy).await;
        let database = application.inspect(|state| state.database.clone());
        assert_eq!(database.positions.len(), usize::from(lease_ms.is_some()));

        application.stop().await;
        let seconds = wait_for_health(&writer, ApplicationHealth::Down).await;
        assert!((15..=21).contains(&seconds), "{seconds}");
        application.restart().await;
        let seconds = wait_for_health(&writer, ApplicationHealth::Healthy).await;
        assert!((10..=13).contains(&seconds), "{seconds}");
        assert_eq!(
            application.inspect(|state| state.database.clone()),
            database
        );
        application.check();
        pusher.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn pod_that_can_read_no_stream_counts_as_down() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    set_leased(&writer, None);
    let pusher = TestPusher::start(&writer, &application).await;
    wait_for_health(&writer, ApplicationHealth::Healthy).await;
    writer.assign("s", &["hidden"]);
    wait_for_health(&writer, ApplicationHealth::Down).await;
    writer.assign("s", &["a", "hidden"]);
    wait_for_health(&writer, ApplicationHealth::Healthy).await;
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_a_fault_that_also_fails_probes_is_an_outage() {
    for (fault, expected) in [
        (ApplicationFault::HangAlways, ApplicationHealth::Down),
        (ApplicationFault::FailAlways, ApplicationHealth::Down),
        (ApplicationFault::NotReady(0), ApplicationHealth::Down),
        (ApplicationFault::Hang, ApplicationHealth::Healthy),
        (ApplicationFault::FailAt(0), ApplicationHealth::Healthy),
        (ApplicationFault::RejectAt(0), ApplicationHealth::Healthy),
    ] {
        let writer = writer_with_stream().await;
        let application = FakeApplication::start().await;
        application.set_fault("a", Some(fault.clone()));
        set_leased(&writer, Some(LONG_LEASE_MS));
        change_exclusive(&writer, |assignment| assignment.push_timeout_ms = 20_000);
        let _pusher = TestPusher::start(&writer, &application).await;
        sleep(Duration::from_secs(45)).await;
        assert_eq!(
            writer.inspect(|state| state.application_health),
            expected,
            "{fault:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn lock_of_a_lost_node_delays_only_until_it_expires() {
    // The new holder's first push either outlasts the lock, or times out just before it expires.
    for locked_for in [27_000, 30_010].map(Duration::from_millis) {
        let writer = writer_with_stream().await;
        let application = FakeApplication::start().await;
        let expired = CancellationToken::new();
        application.set_fault("a", Some(ApplicationFault::Locked(expired.clone())));
        set_leased(&writer, Some(LONG_LEASE_MS));
        change_exclusive(&writer, |assignment| assignment.push_timeout_ms = 30_000);
        let _pusher = TestPusher::start(&writer, &application).await;
        sleep(locked_for).await;
        let health = writer.inspect(|state| state.application_health);
        assert_eq!(health, ApplicationHealth::Healthy);
        expired.cancel();
        sleep(Duration::from_millis(500)).await;
        assert_eq!(application.values("a"), writer.values("a"));
        // No push waits beside another, so a shard occupies one connection.
        application.check();
    }
}

#[tokio::test(start_paused = true)]
async fn pushes_splits_and_probes_carry_the_timeout() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    writer.assign_shards("s", &["a"], 2);
    writer.lease("s", &["a#0/2", "a#1/2"], LONG_LEASE_MS);
    change_exclusive(&writer, |assignment| assignment.push_timeout_ms = 7_000);
    let _pusher = TestPusher::start(&writer, &application).await;
    application.wait_for_values("a", &writer.values("a")).await;
    let timeouts_ms = application.inspect(|state| state.timeouts_ms.clone());
    assert_eq!(timeouts_ms, [7_000].into());
}

#[tokio::test(start_paused = true)]
async fn broadcast_and_paused_subscriptions_are_not_probed() {
    let (writer, application, pusher) = start_all().await;
    sleep(Duration::from_secs(10)).await;
    change_exclusive(&writer, |assignment| assignment.paused = true);
    sleep(Duration::from_secs(10)).await;
    // One is for readiness, and the others verify the first position and the first records.
    assert_eq!(application.inspect(|state| state.probes), 3);
    change_exclusive(&writer, |assignment| assignment.paused = false);
    application
        .wait_for("a probe", |state| state.probes > 3)
        .await;
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn revoked_stream_is_released_at_once() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    set_leased(&writer, Some(LONG_LEASE_MS));
    let pusher = TestPusher::start(&writer, &application).await;
    wait_for_state(&writer, "a", PushState::Waiting).await;
    let revoked = Instant::now();
    set_leased(&writer, None);
    wait_for_state(&writer, "a", PushState::Standby).await;
    assert!(
        revoked.elapsed() < Duration::from_millis(100),
        "{:?}",
        revoked.elapsed()
    );
    pusher.stop().await;
}

#[tokio::test(start_paused = true)]
async fn leases_are_claimed_after_a_reconnect() {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    let failovers = Some(pb::Failovers {
        outages: 1,
        count: 1,
        failed_next_offset: 7,
    });
    set_leased(&writer, Some(LONG_LEASE_MS));
    change_exclusive(&writer, |assignment| {
        assignment.streams[0].failovers = failovers;
    });
    let pusher = TestPusher::start(&writer, &application).await;
    wait_for_state(&writer, "a", PushState::Waiting).await;
    writer.network.break_connections();
    let claims = [pb::LeaseClaim {
        stream: "a".to_owned(),
        failovers,
        shard: None,
    }];
    writer
        .wait_for("the claims", |state| state.hellos["s"].leases == claims)
        .await;
    pusher.stop().await;
}
