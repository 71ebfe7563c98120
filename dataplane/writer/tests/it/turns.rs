//! Tests that a call does not wait for all expensive calls of another tenant. They count calls, and
//! measure no time.

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use tonic::transport::Channel;

use crate::authorization::{TENANT_A, TENANT_B, permissions};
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
