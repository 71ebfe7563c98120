//! Tests of how skips, retries and parking are declared, and how they reach the pushers.

use prost::Message;
use pyramid_protocol::limits::SKIPS_MAX;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal, attach_request, attach_response};
use sha2::{Digest, Sha256};
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::authorization::{TENANT_A, permissions};
use crate::harness::{DEADLINE, Writer, object_ref, refusal, subscription};
use crate::machine::Machine;

pub(crate) fn skip(stream: &str, at: pb::Position) -> pb::Skip {
    pb::Skip {
        stream: stream.into(),
        at: Some(at),
        reason: "malformed".into(),
        ..Default::default()
    }
}

fn parking(stream: &str) -> pb::Parking {
    pb::Parking {
        stream: stream.into(),
        max_in_a_row: 10,
        after_ms: 0,
    }
}

async fn attach(calls: &mut WriterClient<Channel>, name: &str) -> Streaming<pb::AttachResponse> {
    let hello = pb::AttachHello {
        subscription: name.into(),
        ..Default::default()
    };
    let hello = pb::AttachRequest {
        message: Some(attach_request::Message::Hello(hello)),
    };
    let requests = tokio_stream::once(hello).chain(tokio_stream::pending());
    calls.attach(requests).await.unwrap().into_inner()
}

async fn next_assignment(responses: &mut Streaming<pb::AttachResponse>) -> pb::Assignment {
    let response = timeout(DEADLINE, responses.message())
        .await
        .expect("an assignment arrives");
    match response
        .unwrap()
        .expect("the call stays open")
        .message
        .unwrap()
    {
        attach_response::Message::Assignment(assignment) => assignment,
        other @ (attach_response::Message::Leases(_) | attach_response::Message::Erasures(_)) => {
            panic!("{other:?}")
        }
        attach_response::Message::Refused(refusal) => panic!("{refusal:?}"),
    }
}

/// Returns the skipped positions that a new pusher of the subscription `s` receives.
pub(crate) async fn assigned_skips(writer: &mut Writer) -> Vec<pb::Position> {
    let assignment = next_assignment(&mut attach(&mut writer.calls, "s").await).await;
    assignment
        .streams
        .iter()
        .flat_map(|it| &it.skips)
        .map(|skip| skip.at.unwrap())
        .collect()
}

async fn get(writer: &mut Writer) -> Result<pb::PutSubscription, Refusal> {
    let request = pb::GetSubscriptionRequest { name: "s".into() };
    let response = writer
        .admin
        .get_subscription(request)
        .await
        .map_err(refusal)?;
    Ok(response.into_inner().subscription.unwrap())
}

#[tokio::test(start_paused = true)]
async fn declaration_is_returned_after_a_restart() {
    let mut machine = Machine::new(&[]);
    let mut writer = machine.bootstrap(&[]).await;
    assert_eq!(
        get(&mut writer).await.unwrap_err().reason(),
        Reason::NotFound
    );
    let skips = (0..SKIPS_MAX as u64).map(|offset| {
        skip(
            "a",
            pb::Position {
                stream_id: 7,
                epoch: 0,
                offset,
            },
        )
    });
    let sorted = pb::PutSubscription {
        start_from: pb::StartFrom::Latest.into(),
        paused: true,
        mode: pb::DeliveryMode::Exclusive.into(),
        push_timeout_ms: 7,
        service_accounts: vec![TENANT_A.into()],
        skips: skips.collect(),
        retry_token: "1".into(),
        parking: Some(parking("parked")),
        ..subscription("s", 1, &["a"])
    };
    let mut put = sorted.clone();
    put.skips.reverse();
    writer.put_subscription(put.clone()).await.unwrap();

    let mut duplicate = put.clone();
    duplicate.skips[0] = skip("b", put.skips[50].at.unwrap());
    let mut too_many = put.clone();
    too_many.skips.push(skip(
        "a",
        pb::Position {
            stream_id: 7,
            epoch: 1,
            offset: 0,
        },
    ));
    let circular = pb::PutSubscription {
        parking: Some(parking("a")),
        ..put.clone()
    };
    for (invalid, text) in [
        (duplicate, "already a skip at position 7:0:49"),
        (too_many, "no longer needed with `pyramid sub unskip`"),
        (circular, "cannot park records in its own stream"),
    ] {
        let refused = writer.put_subscription(invalid).await.unwrap_err();
        assert!(
            refused.reason() == Reason::Invalid && refused.message.contains(text),
            "{refused:?}"
        );
    }

    machine.kill(writer).await;
    let mut writer = machine.start(&[]).await;
    assert_eq!(get(&mut writer).await, Ok(sorted));
    // The operator computes this hash from its request.
    let listed = writer
        .admin
        .list_config(pb::ListConfigRequest::default())
        .await
        .unwrap();
    let hash = Sha256::digest(put.content().encode_to_vec());
    assert_eq!(listed.into_inner().objects[0].content_sha256, hash.to_vec());
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_edit_of_a_subscription_is_refused() {
    let machine = Machine::new(&[]);
    let mut writer = machine.bootstrap(&[]).await;
    let read = subscription("s", 1, &["a"]).object;
    let absent = Some(pb::ObjectRef::default());
    for (generation, expected, result) in [
        (2, read.clone(), Err(Reason::NotFound)),
        (1, absent.clone(), Ok(())),
        (2, absent, Err(Reason::AlreadyExists)),
        (
            2,
            Some(object_ref("another object", 1)),
            Err(Reason::AlreadyExists),
        ),
        (2, read.clone(), Ok(())),
        (2, read, Err(Reason::AlreadyExists)),
    ] {
        let before = get(&mut writer).await;
        let put = pb::PutSubscription {
            expected,
            ..subscription("s", generation, &["a"])
        };
        assert_eq!(
            writer.put_subscription(put).await.map_err(|it| it.reason()),
            result
        );
        assert_eq!(get(&mut writer).await == before, result.is_err());
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn skips_and_retries_reach_an_attached_pusher() {
    let (_machine, mut writer) = Machine::with_stream_a(&[], &[]).await;
    let at = pb::Position {
        stream_id: writer.info("a").await.stream_id,
        epoch: 0,
        offset: 3,
    };
    let mut put = subscription("s", 1, &["a"]);
    writer.put_subscription(put.clone()).await.unwrap();
    let mut pusher = attach(&mut writer.calls, "s").await;
    let mut expected = next_assignment(&mut pusher).await;

    put.skips = vec![skip("a", at)];
    writer.put_subscription(put.clone()).await.unwrap();
    expected.streams[0].skips = vec![pb::Skip {
        at: Some(at),
        ..Default::default()
    }];
    assert_eq!(next_assignment(&mut pusher).await, expected);

    // The generation stays the same, as it does when an annotation changes.
    put.retry_token = "again".into();
    writer.put_subscription(put).await.unwrap();
    expected.retry_token = "again".into();
    assert_eq!(next_assignment(&mut pusher).await, expected);

    writer.delete_stream("a").await;
    next_assignment(&mut pusher).await;
    let recreated = writer.put_stream("a").await.stream_id;
    let assigned = next_assignment(&mut pusher).await.streams.remove(0);
    assert_eq!(
        (assigned.stream_id, assigned.skips),
        (Some(recreated), vec![])
    );
    writer.stop().await;
}

/// This test covers attacks A8 and A11 of `docs/internals/security.md`: parking stops when the
/// target gets a reader that the source lacks, and a stream that is hidden from the pusher changes
/// nothing.
#[tokio::test(start_paused = true)]
async fn parking_follows_permissions() {
    const AUDITOR: &str = "spiffe://td/ns/b/sa/auditor";
    let machine = Machine::new(&[]);
    let (mut writer, tenants) = machine
        .bootstrap_with_tenants(machine.dir.config(&[]))
        .await;
    let parks = pb::PutSubscription {
        parking: Some(parking("a/parked")),
        service_accounts: vec![TENANT_A.into()],
        ..subscription("a/s", 1, &["a/in", "b/secret"])
    };
    writer
        .put_permissions("a/in", permissions(&[], &[TENANT_A], &[]))
        .await;
    writer.put_subscription(parks.clone()).await.unwrap();
    let mut tenant = tenants.tenant(TENANT_A);
    let mut pusher = attach(&mut tenant.calls, "a/s").await;
    let first = next_assignment(&mut pusher).await;
    assert_eq!(first.parking, parks.parking);
    assert!(
        first.streams[0]
            .parking_refusal
            .starts_with("the parking stream does not exist")
    );

    writer
        .put_permissions("a/parked", permissions(&[AUDITOR], &[AUDITOR], &[]))
        .await;
    writer
        .put_permissions("b/secret", permissions(&[AUDITOR], &[AUDITOR], &[]))
        .await;
    assert_eq!(
        next_assignment(&mut attach(&mut tenant.calls, "a/s").await).await,
        first
    );

    let mut refusal = async || {
        next_assignment(&mut pusher)
            .await
            .streams
            .remove(0)
            .parking_refusal
    };
    let extra_reader = "the parking stream has a reader that may not read";
    writer
        .put_permissions("a/parked", permissions(&[TENANT_A], &[AUDITOR], &[]))
        .await;
    assert!(refusal().await.starts_with(extra_reader));
    writer
        .put_permissions(
            "a/in",
            permissions(&[], &[TENANT_A, "spiffe://td/ns/b/sa/*"], &[]),
        )
        .await;
    assert_eq!(refusal().await, "");
    writer.set_closed("a/parked", true).await;
    assert_eq!(refusal().await, first.streams[0].parking_refusal);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn first_shard_carries_the_skips_and_the_number_only_rises() {
    let (_machine, mut writer) = Machine::bootstrapped(&[]).await;
    let stream_id = writer.put_stream("a").await.stream_id;
    let at = pb::Position {
        stream_id,
        epoch: 1,
        offset: 0,
    };
    let moved = pb::Skip {
        resume_at: Some(pb::Position { offset: 9, ..at }),
        ..skip("a", at)
    };
    let put = |shards| pb::PutSubscription {
        shards,
        skips: vec![moved.clone()],
        ..subscription("s", 1, &["a", "b"])
    };
    writer.put_subscription(put(2)).await.unwrap();
    let assigned = next_assignment(&mut attach(&mut writer.calls, "s").await)
        .await
        .streams;
    let found = assigned
        .iter()
        .map(|it| (&*it.stream, it.shard.unwrap().index, it.skips.len()));
    assert_eq!(
        found.collect::<Vec<_>>(),
        [("a", 0, 1), ("a", 1, 0), ("b", 0, 0), ("b", 1, 0)]
    );

    for (shards, text) in [(1, "cannot be lowered"), (3, "must be a power of two")] {
        let refused = writer.put_subscription(put(shards)).await.unwrap_err();
        assert!(
            refused.reason() == Reason::Invalid && refused.message.contains(text),
            "{refused:?}"
        );
    }
    assert_eq!(get(&mut writer).await.unwrap().shards, 2);
    writer.stop().await;
}
