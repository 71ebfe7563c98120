//! The calls that the operator and the final checks make to the Writer.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pyramid_e2e::history::{HistoryRecorder, Invocation, OperationResult, numbered_record};
use pyramid_e2e::readers::decode_run;
use pyramid_membership::plan;
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::append_response::Result as AppendResult;
use pyramid_protocol::pb::v1::put_stream_result::Result as PutOutcome;
use pyramid_protocol::pb::v1::read_request::Start;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{
    AppendRequest, BootstrapRequest, DeliveryMode, DiscardEpochRequest, GetInfoRequest,
    GetInfoResponse, GetStreamRequest, ObjectRef, PutStream, PutStreamResult, PutStreamsRequest,
    PutSubscription, PutSubscriptionsRequest, ReadRequest, Record, SealRequest, StartFrom,
    StreamInfo, StreamPermissions, StreamSettings, TransferLeadershipRequest,
};
use pyramid_protocol::{Batch, Records};
use tokio::time::sleep;
use tonic::transport::Channel;

use super::machine::{ADMIN_ADDRESS, ReplicaAddresses, WRITER_ADDRESS};
use super::network::{Host, SimNetwork};
use super::pusher::SUBSCRIPTION;

pub(super) const CLUSTER_ID: [u8; 16] = *b"simulated system";

/// A stream with appenders of all kinds.
pub(super) const ORDERS: &str = "orders";
/// A second stream for appenders.
pub(super) const LEDGER: &str = "ledger";
pub(super) const STREAMS: [&str; 2] = [ORDERS, LEDGER];

/// A stream that retains its records for [`RETENTION_MAX_AGE`] and has no subscriber.
pub(super) const RETENTION_STREAM: &str = "visits";
pub(super) const RETENTION_MAX_AGE: Duration = Duration::from_secs(5);

/// The interval at which conditions are polled.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Bootstraps the cluster and declares its streams and subscription, retrying until all exist.
pub(super) async fn bootstrap(network: &SimNetwork, mode: DeliveryMode) -> anyhow::Result<()> {
    bootstrap_with(network, mode, &STREAMS, &[]).await
}

/// Works like [`bootstrap`], with these streams in the subscription and `others` outside of it.
pub(super) async fn bootstrap_with(
    network: &SimNetwork,
    mode: DeliveryMode,
    subscribed: &[&str],
    others: &[&str],
) -> anyhow::Result<()> {
    let mut admin = admin(network)?;
    while !try_bootstrap(&mut admin, mode, subscribed, others).await? {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Makes one bootstrap attempt. Returns `false` if the Writer is unavailable or not yet elected.
async fn try_bootstrap(
    admin: &mut AdminClient<Channel>,
    mode: DeliveryMode,
    subscribed: &[&str],
    others: &[&str],
) -> anyhow::Result<bool> {
    let bootstrap = BootstrapRequest {
        cluster_id: CLUSTER_ID.to_vec().into(),
        ..Default::default()
    };
    if admin.bootstrap(bootstrap).await.is_err() {
        return Ok(false);
    }
    let put = |name: &str, settings: Option<StreamSettings>| PutStream {
        object: Some(object(name, 1)),
        name: name.to_owned(),
        settings,
        permissions: Some(StreamPermissions::default()),
        expected: None,
    };
    let retention_ms = u64::try_from(RETENTION_MAX_AGE.as_millis())?;
    let visits = StreamSettings {
        retention_ms,
        ..StreamSettings::default()
    };
    let mut streams: Vec<_> = subscribed
        .iter()
        .chain(others)
        .map(|&name| put(name, None))
        .collect();
    streams.push(put(RETENTION_STREAM, Some(visits)));
    if !try_declare_streams(admin, streams).await {
        return Ok(false);
    }
    try_declare(admin, subscription(mode, subscribed, 1)).await
}

/// Declares streams as soon as the Writer is available.
pub(super) async fn declare_streams(
    network: &SimNetwork,
    streams: Vec<PutStream>,
) -> anyhow::Result<()> {
    let mut admin = admin(network)?;
    while !try_declare_streams(&mut admin, streams.clone()).await {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn try_declare_streams(admin: &mut AdminClient<Channel>, streams: Vec<PutStream>) -> bool {
    let request = PutStreamsRequest {
        cluster_id: CLUSTER_ID.to_vec().into(),
        streams,
    };
    let is_put = |put: &PutStreamResult| matches!(put.result, Some(PutOutcome::Stream(_)));
    let response = admin.put_streams(request).await;
    response.is_ok_and(|it| it.get_ref().results.iter().all(is_put))
}

/// Returns this generation of the subscription, without shards and skips.
pub(super) fn subscription(
    mode: DeliveryMode,
    streams: &[&str],
    generation: u64,
) -> PutSubscription {
    PutSubscription {
        object: Some(object(SUBSCRIPTION, generation)),
        name: SUBSCRIPTION.to_owned(),
        streams: streams.iter().map(|&name| name.to_owned()).collect(),
        start_from: StartFrom::Earliest.into(),
        mode: mode.into(),
        ..Default::default()
    }
}

pub(super) fn object(name: &str, generation: u64) -> ObjectRef {
    ObjectRef {
        uid: format!("uid-{name}"),
        generation,
        ..Default::default()
    }
}

/// Declares a subscription as soon as the Writer is available.
pub(super) async fn declare(
    network: &SimNetwork,
    subscription: PutSubscription,
) -> anyhow::Result<()> {
    let mut admin = admin(network)?;
    while !try_declare(&mut admin, subscription.clone()).await? {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns `false` if the Writer is unavailable or not yet elected.
async fn try_declare(
    admin: &mut AdminClient<Channel>,
    subscription: PutSubscription,
) -> anyhow::Result<bool> {
    let cluster_id = CLUSTER_ID.to_vec().into();
    let subscriptions = vec![subscription];
    let request = PutSubscriptionsRequest {
        cluster_id,
        subscriptions,
    };
    let Ok(response) = admin.put_subscriptions(request).await else {
        return Ok(false);
    };
    let response = response.into_inner();
    let refused: Vec<_> = response
        .results
        .iter()
        .filter_map(|result| result.refused.as_ref())
        .collect();
    let may_retry = refused.iter().all(|refusal| refusal.retry);
    ensure!(may_retry, "the subscription was refused: {response:?}");
    Ok(refused.is_empty())
}

pub(super) fn admin(network: &SimNetwork) -> anyhow::Result<AdminClient<Channel>> {
    admin_at(network, ADMIN_ADDRESS)
}

pub(super) fn admin_at(
    network: &SimNetwork,
    address: &str,
) -> anyhow::Result<AdminClient<Channel>> {
    let connect = network.connector(Host::Clients);
    Ok(AdminClient::new(pyramid_runtime::net::channel(
        connect, address,
    )?))
}

/// Requests a leadership transfer from one replica to another. Both are given by their index.
pub(super) async fn transfer(network: &SimNetwork, from: usize, to: usize) -> anyhow::Result<()> {
    let mut admin = admin_at(network, &ReplicaAddresses::for_replica(from).admin)?;
    let members = plan::members(admin.get_info(GetInfoRequest {}).await?.get_ref());
    let address = ReplicaAddresses::for_replica(to).raft;
    let to = members
        .iter()
        .rfind(|it| it.raft_address == address)
        .context("not a member")?
        .node_id;
    let cluster_id = CLUSTER_ID.to_vec().into();
    admin
        .transfer_leadership(TransferLeadershipRequest { cluster_id, to })
        .await?;
    Ok(())
}

/// Returns the Writer's status.
pub(super) async fn writer_info(network: &SimNetwork) -> anyhow::Result<GetInfoResponse> {
    Ok(admin(network)?
        .get_info(GetInfoRequest {})
        .await?
        .into_inner())
}

/// Gives up what recoveries have left out of an epoch, as soon as the Writer is available.
pub(super) async fn discard(network: &SimNetwork, epoch: u64) -> anyhow::Result<()> {
    let request = DiscardEpochRequest {
        cluster_id: CLUSTER_ID.to_vec().into(),
        epoch: Some(epoch),
    };
    while admin(network)?
        .discard_epoch(request.clone())
        .await
        .is_err()
    {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until the Writer wraps with this key and no longer needs an older one.
pub(super) async fn wait_rotated(network: &SimNetwork, kek_id: &str) -> anyhow::Result<()> {
    loop {
        // The call fails while the Writer is starting.
        let keks = writer_info(network)
            .await
            .map(|info| info.keks)
            .unwrap_or_default();
        if let Some((newest, older)) = keks.split_last()
            && newest.id == kek_id
            && older.iter().all(|older| older.unused)
        {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Sends the numbered records as one append without retries and returns the next offset. After an
/// error, the records may still have been written.
pub(super) async fn append(
    network: &SimNetwork,
    stream: &str,
    numbers: Range<u64>,
    value_bytes: usize,
) -> anyhow::Result<u64> {
    append_through(writer(network)?, stream, numbers, value_bytes).await
}

/// Works like [`append`] with this client, which may be connected to a pusher.
pub(super) async fn append_through(
    client: WriterClient<Channel>,
    stream: &str,
    numbers: Range<u64>,
    value_bytes: usize,
) -> anyhow::Result<u64> {
    let record = |number| numbered_record(number, value_bytes);
    let records: Vec<_> = numbers.map(record).collect();
    append_records(client, stream, &records).await
}

/// Works like [`append_through`] with these records.
pub(super) async fn append_records(
    mut client: WriterClient<Channel>,
    stream: &str,
    records: &[Record],
) -> anyhow::Result<u64> {
    let records = Records::encode(records)?.bytes().clone();
    let request = AppendRequest {
        stream: stream.to_owned(),
        records,
        ..AppendRequest::default()
    };
    let responses = client.append(tokio_stream::iter([request])).await?;
    match responses
        .into_inner()
        .message()
        .await?
        .context("append has no response")?
        .result
    {
        Some(AppendResult::Appended(appended)) => {
            appended.next_offset.context("response has no next offset")
        }
        response => bail!("append failed: {response:?}"),
    }
}

pub(super) fn writer(network: &SimNetwork) -> anyhow::Result<WriterClient<Channel>> {
    let connect = network.connector(Host::Clients);
    Ok(WriterClient::new(pyramid_runtime::net::channel(
        connect,
        WRITER_ADDRESS,
    )?))
}

async fn info(writer: &mut WriterClient<Channel>, stream: &str) -> Option<StreamInfo> {
    let request = GetStreamRequest {
        stream: stream.to_owned(),
    };
    writer
        .get_stream(request)
        .await
        .ok()
        .map(tonic::Response::into_inner)
}

/// Returns the state of a stream as soon as the Writer is available.
pub(super) async fn stream_info(network: &SimNetwork, stream: &str) -> anyhow::Result<StreamInfo> {
    let mut writer = writer(network)?;
    loop {
        match info(&mut writer, stream).await {
            Some(info) => return Ok(info),
            None => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Returns the numbers of the records at these offsets, and of any that follow them.
pub(super) async fn read(
    network: &SimNetwork,
    stream: &str,
    offsets: Range<u64>,
) -> anyhow::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    loop {
        let next = offsets.start + numbers.len() as u64;
        if next >= offsets.end {
            return Ok(numbers);
        }
        let request = ReadRequest {
            stream: stream.to_owned(),
            start: Some(Start::Offset(next)),
            ..Default::default()
        };
        let mut responses = writer(network)?.read(request).await?.into_inner();
        while let Some(response) = responses.message().await? {
            if let Some(Item::Refused(refusal)) = &response.item {
                ensure!(refusal.retry, "the read was refused: {refusal:?}");
                sleep(POLL_INTERVAL).await;
            }
            let Some(Item::Batches(batches)) = response.item else {
                continue;
            };
            for batch in batches.batches {
                numbers.extend(decode_run(&Batch::decode(batch)?)?.records);
            }
        }
    }
}

/// Seals the stream and waits until all of it is in the object store.
pub(super) async fn ship(
    network: &SimNetwork,
    stream: &str,
    recorder: &HistoryRecorder,
) -> anyhow::Result<()> {
    let mut writer = writer(network)?;
    let seal = SealRequest {
        stream: stream.to_owned(),
        stream_id: None,
    };
    let sealed = loop {
        match writer.seal(seal.clone()).await {
            Ok(response) => break response.into_inner().sealed_offset,
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    };
    let op = recorder.invoke(
        "checker",
        Invocation::Chunks {
            stream: stream.to_owned(),
        },
    );
    loop {
        if let Some(info) = info(&mut writer, stream).await
            && info.shipped_offset >= sealed
        {
            recorder.ok(
                "checker",
                op,
                OperationResult::Chunks {
                    count: info.chunk_count,
                },
            );
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}
