//! Tests of the calls for the positions of at-least-once subscriptions.

use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_writer::task::Task;
use tonic::Response;
use tonic::transport::Channel;

use crate::authorization::{TENANT_A, TENANT_B, permissions, subscription_of};
use crate::harness::{CLUSTER, Writer, refusal};
use crate::machine::Machine;

/// Declares the subscription `s` of the stream `a`, to which A may attach.
pub(crate) async fn subscribe(writer: &mut Writer) {
    let put = pb::PutSubscription {
        mode: pb::DeliveryMode::Exclusive.into(),
        at_least_once: true,
        ..subscription_of("s", &["a"], &[TENANT_A])
    };
    writer.put_subscription(put).await.unwrap();
}

pub(crate) async fn get(calls: &WriterClient<Channel>) -> Result<pb::GetPositionResponse, Refusal> {
    let request = pb::GetPositionRequest {
        subscription: "s".into(),
        stream: "a".into(),
        shard: None,
    };
    let response = calls.clone().get_position(request).await;
    response.map(Response::into_inner).map_err(refusal)
}

pub(crate) async fn store(
    calls: &WriterClient<Channel>,
    base: Option<pb::Position>,
    next: pb::Position,
) -> Result<(), Refusal> {
    let request = pb::StorePositionRequest {
        subscription: "s".into(),
        stream: "a".into(),
        base,
        next: Some(next),
        ..Default::default()
    };
    let response = calls.clone().store_position(request).await;
    response.map(drop).map_err(refusal)
}

pub(crate) async fn replay(
    calls: &WriterClient<Channel>,
    from: pb::Position,
) -> Result<u32, Refusal> {
    let request = pb::ReplayRequest {
        subscription: "s".into(),
        stream: "a".into(),
        from: Some(from),
    };
    let response = calls.clone().replay(request).await;
    response
        .map(|it| it.get_ref().moved_shards)
        .map_err(refusal)
}

async fn refusals(calls: &WriterClient<Channel>, at: pb::Position) -> [Refusal; 3] {
    [
        get(calls).await.unwrap_err(),
        store(calls, None, at).await.unwrap_err(),
        replay(calls, at).await.unwrap_err(),
    ]
}

#[tokio::test(start_paused = true)]
async fn positions_need_the_permissions_to_attach_and_read() {
    let machine = Machine::new(&[]);
    let (mut writer, tenants) = machine
        .bootstrap_with_tenants(machine.dir.config(&[]))
        .await;
    let a = tenants.tenant(TENANT_A).calls;
    let b = tenants.tenant(TENANT_B).calls;
    let no_subscription = refusals(&b, pb::Position::default()).await;
    subscribe(&mut writer).await;
    let no_stream = refusals(&a, pb::Position::default()).await;
    writer
        .put_permissions("a", permissions(&[TENANT_B], &[TENANT_B], &[TENANT_B]))
        .await;
    let at = writer.position("a", 0).await;
    assert_eq!(refusals(&b, at).await, no_subscription);
    assert_eq!(refusals(&a, at).await, no_stream);
    writer
        .put_permissions("a", permissions(&[TENANT_A], &[], &[]))
        .await;
    assert_eq!(
        refusals(&a, at).await.map(|it| it.reason()),
        [Reason::Denied; 3]
    );
    writer
        .put_permissions("a", permissions(&[], &[TENANT_A], &[]))
        .await;
    store(&a, None, at).await.unwrap();
    assert_eq!(get(&a).await.unwrap().position, Some(at));
    assert_eq!(replay(&a, at).await, Ok(0));
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn queries_and_refused_calls_add_nothing_to_the_log() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    subscribe(&mut writer).await;
    writer.append("a", &["0", "1", "2"]).await;
    writer.trim("a", 1).await.unwrap();
    let at = writer.position("a", 1).await;
    let calls = &writer.calls;
    assert_eq!(replay(calls, at).await, Ok(0));
    let index = get(calls).await.unwrap().replay_index;
    for (from, expected) in [
        (pb::Position { offset: 0, ..at }, Reason::Trimmed),
        (pb::Position { offset: 4, ..at }, Reason::AheadOfStream),
        (pb::Position { epoch: 9, ..at }, Reason::EpochUnknown),
        (pb::Position { stream_id: 0, ..at }, Reason::StreamRecreated),
    ] {
        assert_eq!(replay(calls, from).await.unwrap_err().reason(), expected);
    }
    let late = store(calls, Some(at), pb::Position { offset: 2, ..at }).await;
    assert_eq!(late.unwrap_err().reason(), Reason::WrongCursor);
    assert_eq!(replay(calls, at).await, Ok(0));
    assert_eq!(get(calls).await.unwrap().replay_index, index + 1);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn drained_writer_serves_no_positions() {
    let (_machine, mut writer) = Machine::with_stream_a(Task::ALL, &[]).await;
    subscribe(&mut writer).await;
    let at = writer.position("a", 0).await;
    let drain = pb::SetDrainedRequest {
        cluster_id: CLUSTER.to_vec().into(),
        drained: true,
    };
    writer.admin.set_drained(drain).await.unwrap();
    let reasons = refusals(&writer.calls, at).await.map(|it| it.reason());
    assert_eq!(reasons, [Reason::Unavailable; 3]);
    writer.stop().await;
}
