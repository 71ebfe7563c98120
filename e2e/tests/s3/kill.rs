//! Kills the Writer at every request of an upload, both before and after the store executes it.

use std::collections::BTreeSet;

use anyhow::Context;
use pyramid_e2e::fault_proxy::{HoldPoint, S3Operation};
use pyramid_e2e::process::log_line;
use pyramid_e2e::writer::CLUSTER_ID;
use pyramid_protocol::pb::v1::ChunkLocation;
use pyramid_storage::{ClusterId, ObjectNames, owner_file};
use tokio::time::timeout;

use crate::test_env::{Bucket, DEADLINE, TestEnv, values};

/// The requests of an upload: put the stream key, put the chunk, and read the chunk's header back.
/// The first request of each process reads the owner file.
const UPLOAD_CALLS: [(S3Operation, PathFilter); 3] = [
    (S3Operation::Put, is_key),
    (S3Operation::Put, is_chunk),
    (S3Operation::Get, is_chunk),
];

type PathFilter = fn(&str) -> bool;

fn is_key(path: &str) -> bool {
    path.contains(".pyk")
}

fn is_chunk(path: &str) -> bool {
    path.contains(".chunk")
}

/// Returns the keys of the chunks that the Writer references for a stream.
async fn referenced_chunks(env: &TestEnv, stream: &str) -> anyhow::Result<Vec<String>> {
    let bucket = format!("/{}/", env.bucket.name);
    let key = |location: &ChunkLocation| {
        let (path, _) = location
            .url
            .split_once('?')
            .context("the URL is not signed")?;
        Ok(path
            .split_once(&bucket)
            .context("the URL names another bucket")?
            .1
            .to_owned())
    };
    env.api.locations(stream).await?.iter().map(key).collect()
}

async fn kill_at_every_call(side: HoldPoint) {
    let mut env = TestEnv::prepare(Bucket::http().await, 21).await.unwrap();
    let store = env.bucket.open().await;
    let names = ObjectNames::new("some/where", ClusterId::new(CLUSTER_ID)).unwrap();
    // After the probe of the store, the first object of a new cluster is the owner file.
    env.proxy
        .hold_next(S3Operation::Put, |path| path.contains("/o/"), side);
    env.start().await.unwrap();
    timeout(DEADLINE, env.proxy.wait_until_held())
        .await
        .expect("the Writer puts the owner file");
    let is_there = owner_file::read(&*store, &names, 0).await.is_ok();
    assert_eq!(is_there, side == HoldPoint::After);
    env.kill_writer().await.unwrap();
    env.proxy.release();
    env.start_writer().await.unwrap();

    let mut streams = Vec::new();
    for (round, (call, path)) in (0..).zip(UPLOAD_CALLS) {
        let stream = format!("stream-{round}");
        env.put_stream(&stream, 1 << 20).await.unwrap();
        env.append(&stream, &values(round)).await.unwrap();
        env.proxy.hold_next(call, path, side);
        env.api.seal(&stream).await.unwrap();
        timeout(DEADLINE, env.proxy.wait_until_held())
            .await
            .expect("the upload reaches this request");
        let info = env.api.stream(&stream).await.unwrap();
        assert_eq!(
            (info.shipped_offset, info.chunk_count),
            (0, 0),
            "round {round}"
        );
        env.kill_writer().await.unwrap();
        // Drop the dead process's connections, so its requests are not attributed to the next one.
        env.proxy.refuse_connections().await;
        env.proxy.accept_connections().await.unwrap();
        // The next process is killed during its first request, which blocks its startup.
        env.proxy.hold_at(1, side);
        env.spawn_writer().unwrap();
        timeout(DEADLINE, env.proxy.wait_until_held())
            .await
            .expect("the next process calls the store");
        env.kill_writer().await.unwrap();
        env.proxy.release();
        env.start_writer().await.unwrap();
        env.api.wait_until_shipped(&stream).await.unwrap();
        env.assert_values(&stream, &values(round), false)
            .await
            .unwrap();
        streams.push((round, stream));
    }

    let listing = store.list("", None).await.unwrap();
    let mut chunks = BTreeSet::new();
    let mut keys_stored = 0;
    for object in listing.objects {
        if names.parse_chunk(&object.key).is_some() {
            chunks.insert(object.key.to_string());
        } else if names.parse_key_object(&object.key).is_some() {
            keys_stored += 1;
        } else if names.parse_snapshot(&object.key).is_none()
            && names.parse_archive(&object.key).is_none()
        {
            assert_eq!(object.key, names.owner_file(0));
        }
    }
    let mut live = BTreeSet::new();
    for (round, stream) in &streams {
        env.assert_values(stream, &values(*round), true)
            .await
            .unwrap();
        let keys = referenced_chunks(&env, stream).await.unwrap();
        assert_eq!(keys.len(), 1, "{stream}");
        live.extend(keys);
    }
    assert!(live.is_subset(&chunks), "{live:?} {chunks:?}");
    let orphans = chunks.len() - live.len();
    log_line(&format!(
        "killed {side:?} each call: {} chunks, {orphans} orphans",
        live.len()
    ));
    // The store has unreferenced objects: chunks from the put and the header read, and a key. There
    // are more if a request times out on a busy machine and is retried.
    let (orphans_min, keys_twice) = match side {
        HoldPoint::Before => (1, 0),
        HoldPoint::After => (2, 1),
    };
    assert!(orphans >= orphans_min, "{orphans} orphans");
    assert!(
        keys_stored >= streams.len() + keys_twice,
        "{keys_stored} keys"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn kill_before_any_request_loses_nothing() {
    kill_at_every_call(HoldPoint::Before).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kill_after_any_request_loses_nothing() {
    kill_at_every_call(HoldPoint::After).await;
}
