//! `--round-trip`: creates a Stream, appends a record, reads it back and deletes the Stream.
//!
//! The Stream has a fixed name, so the next run removes what an interrupted one has left.

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use futures::StreamExt as _;
use kube::Api;
use kube::api::{DeleteParams, PostParams};
use pyramid_client::{AppendSession, Reader, append, read};
use pyramid_crds::Stream;
use pyramid_crds::stream::StreamSpec;
use pyramid_crds::writer::DeletionPolicy;
use pyramid_protocol::{Offset, Records, StreamName};
use tokio::time::{Instant, sleep, timeout};

use super::CheckFinding;
use crate::cluster::streams::{StreamReadiness, readiness};
use crate::cluster::{ChartRole, Cluster, explain_api_error};

pub(super) const CHECK_NAME: &str = "round-trip";
/// The name of the Stream, which is also the value of the record.
pub(super) const STREAM_NAME: &str = "pyramid-install-check";

/// The timeout of each of the three steps. That of an append is shorter, so its cause is reported.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn check(cluster: &Cluster) -> CheckFinding {
    let namespace = &cluster.namespace;
    let api = Api::<Stream>::namespaced(cluster.client.clone(), namespace);
    let tested = async {
        create(cluster, &api).await?;
        timeout(STEP_TIMEOUT, Box::pin(append_and_read(cluster)))
            .await
            .context("append and read")?
    };
    let tested = tested.await;
    let deleted = delete(cluster, &api).await;
    match tested.and(deleted) {
        Ok(()) => CheckFinding::ok(
            CHECK_NAME,
            format!("a record was appended and read in namespace {namespace}"),
        ),
        Err(error) => CheckFinding::failed(
            CHECK_NAME,
            format!("{namespace}/{STREAM_NAME}: {error:#}"),
            "kubectl get pwr --all-namespaces --output wide".to_owned(),
        ),
    }
}

/// Adds the role that is needed to the error of a request.
async fn explain<T>(cluster: &Cluster, result: kube::Result<T>) -> anyhow::Result<T> {
    let error = match result {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };
    Err(explain_api_error(cluster, &error, &ChartRole::EDIT, &cluster.namespace).await)
}

/// Creates the Stream unless it exists, and waits until it is ready.
async fn create(cluster: &Cluster, api: &Api<Stream>) -> anyhow::Result<()> {
    let start = Instant::now();
    loop {
        let cause = match explain(cluster, api.get_opt(STREAM_NAME).await).await? {
            None => {
                let spec = StreamSpec {
                    deletion_policy: DeletionPolicy::Delete,
                    ..StreamSpec::default()
                };
                let stream = Stream::new(STREAM_NAME, spec);
                explain(cluster, api.create(&PostParams::default(), &stream).await).await?;
                "it has just been created".to_owned()
            }
            Some(stream) if stream.metadata.deletion_timestamp.is_some() => {
                "that of an earlier run is still being deleted".to_owned()
            }
            Some(stream) => match readiness(&stream) {
                StreamReadiness::Ready => return Ok(()),
                StreamReadiness::NotReady(cause) => cause,
            },
        };
        ensure!(
            start.elapsed() < STEP_TIMEOUT,
            "the Stream is not ready: {cause}"
        );
        sleep(POLL_INTERVAL).await;
    }
}

async fn append_and_read(cluster: &Cluster) -> anyhow::Result<()> {
    let name: StreamName = STREAM_NAME.parse()?;
    let (target, name) = cluster.resolve_stream(&name).await?;
    let client = target.client().await?;
    let session = AppendSession::new(client.clone(), append::Options::default());
    let request = Records::from_values([STREAM_NAME])?.request(name.as_str());
    let appended = session.append(request).await.await;
    let appended = appended.map_err(|refusal| anyhow!("append: {}", refusal.message))?;
    let offset = Offset::new(
        appended
            .first_offset
            .context("append: no offset was returned")?,
    );
    let mut reader = Reader::new(
        client,
        read::Options::new(name, read::Start::Offset(offset)),
    );
    while let Some(event) = reader.next().await {
        let read::ReadEvent::Batches(found) = event.context("read")? else {
            continue;
        };
        let first = found.batches.iter().find_map(|batch| batch.iter().next());
        let (at, record) = first.context("read: no record was returned")??;
        let is_same = at == offset && record.value == STREAM_NAME.as_bytes();
        ensure!(
            is_same,
            "read: the record differs from the one that was appended"
        );
        return Ok(());
    }
    bail!("read: the record was not found")
}

/// Deletes the Stream and waits until it is gone. Its finalizer would block the deletion of the
/// namespace if the operator were uninstalled first.
async fn delete(cluster: &Cluster, api: &Api<Stream>) -> anyhow::Result<()> {
    let start = Instant::now();
    while let Some(stream) = explain(cluster, api.get_opt(STREAM_NAME).await).await? {
        if stream.metadata.deletion_timestamp.is_none() {
            explain(
                cluster,
                api.delete(STREAM_NAME, &DeleteParams::default()).await,
            )
            .await?;
        }
        ensure!(
            start.elapsed() < STEP_TIMEOUT,
            "the Stream is still being deleted"
        );
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
