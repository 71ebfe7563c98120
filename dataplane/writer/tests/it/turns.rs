//! Tests that a call does not wait for all expensive calls of another tenant. They count calls, and
//! measure no time.

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::attach_request::Message as ToWriter;
use pyramid_protocol::pb::v1::attach_response::Message as FromWriter;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::authorization::{TENANT_A, TENANT_B, permissions, subscription_of};
use crate::compression::{compressed, plain, texts};
use crate::harness::{read, values};
use crate::machine::Machine;

/// Makes `count` calls as one tenant, and one as another once the first has completed. Asserts that
/// this call overtakes most of the others.
async fn assert_overtakes(count: usize, call: impl AsyncFn(WriterClient<Channel>)) {
    let machine = Machine::new(&[]);
    let config = machine.dir.config(&[]);
    let (mut writer, tenants) = machine.bootstrap_with_tenants(config).await;
    let granted = permissions(&[], &[TENANT_A, TENANT_B], &[]);
    writer.put_permissions("a", granted).await;
    let request = compressed(plain(&texts("a")));
    writer.session().await.append(request).await.unwrap();
    let [loud, quiet] = [TENANT_A, TENANT_B].map(|it| tenants.tenant(it).calls);
    call(loud.clone()).await;
    call(quiet.clone()).await;

    let mut flood: FuturesUnordered<_> = (0..count).map(|_| call(loud.clone())).collect();
    flood.next().await;
    let earlier = flood.by_ref().take_until(call(quiet)).count().await;
    assert!(earlier < count / 2, "{earlier} of {count} calls came first");
    assert_eq!(1 + earlier + flood.count().await, count);
}

#[tokio::test(start_paused = true)]
async fn read_overtakes_the_reads_of_another_tenant() {
    Box::pin(assert_overtakes(300, async |mut calls| {
        let responses = calls.read(read("a", 19)).await.unwrap().into_inner();
        let records = responses.map(|it| values(&it.unwrap().item.unwrap()));
        assert_eq!(records.concat().await, [(19, texts("a").remove(19))]);
    }))
    .await;
}

#[tokio::test(start_paused = true)]
async fn list_overtakes_the_lists_of_another_tenant() {
    Box::pin(assert_overtakes(100, async |mut calls| {
        let page = calls.list_streams(pb::ListStreamsRequest::default()).await;
        assert_eq!(page.unwrap().into_inner().streams.len(), 1);
    }))
    .await;
}

/// The most streams in an `Attach` message that takes no turn.
const SMALL_ENTRIES: usize = 128;

/// Returns a hello for the subscription that has this many streams.
fn hello(streams: usize) -> ToWriter {
    ToWriter::Hello(pb::AttachHello {
        subscription: format!("a/app{streams}"),
        ..Default::default()
    })
}

/// Sends large `messages` on many `Attach` calls. Asserts that small ones of the same tenant, and
/// large ones of another, overtake most of them.
async fn assert_attach_overtakes(messages: impl Fn(usize) -> Vec<ToWriter>) {
    const COUNT: usize = 100;
    let machine = Machine::new(&[]);
    let config = machine.dir.config(&[]);
    let (mut writer, tenants) = machine.bootstrap_with_tenants(config).await;
    let names: Vec<_> = (0..=SMALL_ENTRIES).map(|it| format!("s{it:03}")).collect();
    let streams: Vec<_> = names.iter().map(String::as_str).collect();
    for len in [1, SMALL_ENTRIES, SMALL_ENTRIES + 1] {
        let name = format!("a/app{len}");
        let declared = subscription_of(&name, &streams[..len], &[TENANT_A, TENANT_B]);
        writer.put_subscription(declared).await.unwrap();
    }
    let [loud, quiet] = [TENANT_A, TENANT_B].map(|it| tenants.tenant(it).calls);
    let flood = std::iter::repeat_n((&loud, SMALL_ENTRIES + 1), COUNT);
    let mut calls = Vec::new();
    for (client, entries) in flood.chain([(&loud, SMALL_ENTRIES), (&quiet, SMALL_ENTRIES + 1)]) {
        let mut client = client.clone();
        let (sender, requests) = mpsc::channel(4);
        let responses = client.attach(ReceiverStream::new(requests)).await.unwrap();
        calls.push((entries, sender, responses.into_inner()));
    }
    let finished = FuturesUnordered::new();
    for (number, (entries, sender, mut responses)) in calls.into_iter().enumerate() {
        for message in messages(entries) {
            let message = Some(message);
            sender.try_send(pb::AttachRequest { message }).unwrap();
        }
        // The Writer ends the call when it has handled all messages.
        drop(sender);
        finished.push(async move {
            let first = responses.message().await.unwrap().unwrap().message;
            assert!(matches!(first, Some(FromWriter::Assignment(_))));
            assert_eq!(responses.message().await.unwrap(), None);
            number
        });
    }
    let order: Vec<_> = finished.collect().await;
    for number in [COUNT, COUNT + 1] {
        assert!(order[..COUNT * 3 / 4].contains(&number), "{order:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_large_assignments_wait_for_their_tenant() {
    Box::pin(assert_attach_overtakes(|entries| vec![hello(entries)])).await;
}

#[tokio::test(start_paused = true)]
async fn only_large_reports_wait_for_their_tenant() {
    Box::pin(assert_attach_overtakes(|entries| {
        let report = pb::AttachReport {
            streams: vec![pb::StreamReport::default(); entries],
            ..Default::default()
        };
        vec![hello(1), ToWriter::Report(report)]
    }))
    .await;
}
