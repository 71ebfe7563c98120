//! A complete erasure leaves no byte of its records in the bucket or on any replica's volume.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use pyramid_client::Client;
use pyramid_e2e::network::{self, Host};
use pyramid_e2e::process::{DEADLINE, TestDir, log_line, wait_until};
use pyramid_e2e::writer::CLUSTER_ID;
use pyramid_protocol::pb::v1 as pb;
use pyramid_runtime::{SystemEntropy, Threads};
use pyramid_storage::{ClusterId, DirectoryStore, Keks, ObjectKey, ObjectNames};
use pyramid_writer::recover::{Options, Recovery, RecoverySource, VerifyOptions};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::http::run_python_with;
use crate::languages::Postgresql;
use crate::markers::{
    MarkedStream, Markers, SearchResult, check_absent, found_in, marker, search_bytes,
    search_objects,
};
use crate::replicas::cluster::Cluster;
use crate::test_env::{TestEnv, TestEnvOptions};

const STREAM: &str = "orders";

/// The persons of each planted append. The first is erased by key.
const PERSONS: [u64; 3] = [0, 1, 2];

/// The number of planted chunks, of which the Writer merges the first 16.
const CHUNKS: u64 = 18;

/// The marker in a cursor. Snapshots and checkpoints hold no records, so only this one shows that
/// the search can read them.
const CURSOR_MARKER: u64 = 99_999_999;

/// The directory in which the store writes an object before it gets its name.
const UPLOADS_DIR: &str = "objects/.pyramid-store/new";

const DISK_BYTES: u64 = 256 << 20;
const APPEND_INTERVAL: Duration = Duration::from_millis(200);

#[tokio::test(flavor = "multi_thread")]
async fn complete_erasure_leaves_no_marker() {
    if network::isolate().await.unwrap() {
        let options = TestEnvOptions {
            disk_bytes: Some(DISK_BYTES),
            is_replicated: true,
            flags: vec![
                ("--recovery-window", "3s".to_owned()),
                ("--chunk-url-lifetime", "3s".to_owned()),
            ],
            ..TestEnvOptions::default()
        };
        let mut env = Box::pin(TestEnv::bootstrap(options, &[STREAM]))
            .await
            .unwrap();
        let mut cluster = env.cluster.take().unwrap();
        Box::pin(run(&env, &mut cluster)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn guide_leaves_the_person_nowhere() {
    // The markers of the customers in `test_erasure.py`.
    const ERASED: [u64; 2] = [4711, 99];
    const OTHER: u64 = 17;
    if !network::isolate().await.unwrap() {
        return;
    }
    let dir = TestDir::new().unwrap();
    let server = Postgresql::start(&dir).await.unwrap();
    let data = dir.join("data");
    std::fs::create_dir(&data).unwrap();
    let variables = [
        ("DATABASE_URL", server.url.as_str()),
        ("DATA_DIR", data.to_str().unwrap()),
    ];
    run_python_with("test_erasure", &variables).await;

    let entries = std::fs::read_dir(data.join("objects")).unwrap();
    let mut ids = entries.filter_map(|it| it.unwrap().file_name().to_str()?.parse().ok());
    let mut found = search_directory_store(&data, ids.next().unwrap()).unwrap();
    let files = read_files(&data, ".").unwrap().into_iter();
    found.extend(files.map(|(name, bytes)| (name, search_bytes(&bytes))));
    check_absent(&found, &Markers::from(ERASED)).unwrap();
    assert!(found_in(&found, ".chunk").contains(&OTHER), "{found:?}");
}

async fn run(env: &TestEnv, cluster: &mut Cluster) -> anyhow::Result<()> {
    let mut stream = MarkedStream::new(STREAM, env.api.client.clone());
    let shipped = Box::pin(plant(env, &mut stream)).await?;
    let by_key = stream.prepare_erasure(&PERSONS[..1], None).await?;
    let by_offset = stream
        .prepare_erasure(&[], Some(shipped - 1..shipped + 2))
        .await?;
    let erased = stream.erased_markers(stream.erasures.keys());

    // The control. Without a recovery, the number of a record is its offset.
    let unshipped: Markers = (shipped..stream.next_offset()).collect();
    wait_until(
        "the search finds all markers in the bucket",
        DEADLINE,
        async || {
            let found = search_bucket(env)?;
            Ok(found_in(&found, ".pya").is_superset(&unshipped)
                && found_in(&found, ".chunk").is_superset(&(&erased - &unshipped)))
        },
    )
    .await?;
    for host in Host::ALL {
        wait_until(
            "the search finds all markers in the WAL",
            DEADLINE,
            async || Ok(found_in(&search_volume(cluster, host)?, ".wal").is_superset(&erased)),
        )
        .await?;
    }

    let stop = CancellationToken::new();
    let load = async {
        while !stop.is_cancelled() {
            stream.append(&PERSONS[1..], false).await?;
            sleep(APPEND_INTERVAL).await;
        }
        anyhow::Ok(())
    };
    let erasing = async {
        erase_under_faults(env, cluster, by_key, by_offset, shipped).await?;
        stop.cancel();
        anyhow::Ok(())
    };
    tokio::try_join!(Box::pin(load), Box::pin(erasing))?;
    check_counts(env, cluster, &stream).await?;

    // Nothing may be cleaned up after the completion, or be renamed during the search.
    for host in Host::ALL {
        cluster.take(host)?.kill().await?;
    }
    let found = search_bucket(env)?;
    check_absent(&found, &erased)?;
    ensure!(
        found_in(&found, ".pys").contains(&CURSOR_MARKER),
        "no snapshot was searched"
    );
    for host in Host::ALL {
        let found = search_volume(cluster, host)?;
        check_absent(&found, &erased).context(host)?;
        ensure!(
            found_in(&found, ".ckpt").contains(&CURSOR_MARKER),
            "no checkpoint of {host} was searched"
        );
    }
    Box::pin(verify(env)).await?;
    cluster.start_stopped_replicas().await?;
    stream.check_read(None).await?;
    let has_fetched = stream
        .check_read(Some(env.reader_config()?.fetcher))
        .await?;
    ensure!(has_fetched, "the reader got no location");
    Ok(())
}

/// Puts plain and compressed appends into a merged chunk that is partly trimmed, into other chunks,
/// and into the open chunk. Returns the offset at which that one starts.
async fn plant(env: &TestEnv, stream: &mut MarkedStream) -> anyhow::Result<u64> {
    let cursor = pb::CursorUpdate {
        name: "import".to_owned(),
        next: marker(CURSOR_MARKER),
        ..Default::default()
    };
    let request = pb::AppendRequest {
        stream: STREAM.to_owned(),
        cursor: Some(cursor),
        ..Default::default()
    };
    let session = env.api.session(1)?;
    // A resend after an election is refused, although the cursor is stored.
    let result = session.append(request).await.await;
    ensure!(
        env.api.client.list_cursors(STREAM).await?.len() == 1,
        "the cursor is missing: {result:?}"
    );
    for chunk in 1..=CHUNKS {
        stream
            .append(&PERSONS, chunk.is_multiple_of(CHUNKS / 2))
            .await?;
        env.api.ship(STREAM).await?;
    }
    wait_until("chunks are merged", DEADLINE, async || {
        Ok(stream.info().await?.chunk_count < CHUNKS)
    })
    .await?;
    stream.trim(1).await?;
    let shipped = stream.next_offset();
    for is_compressed in [false, true] {
        stream.append(&PERSONS, is_compressed).await?;
    }
    Ok(shipped)
}

/// Kills the leader twice and keeps the second one away, until that alone delays the erasures.
/// Returns when both are complete. `archived` is an erased marker that the archive has.
async fn erase_under_faults(
    env: &TestEnv,
    cluster: &mut Cluster,
    first: pb::EraseRequest,
    second: pb::EraseRequest,
    archived: u64,
) -> anyhow::Result<()> {
    let client = &env.api.client;
    client.erase(first).await?;
    let leader = cluster.leader().await?;
    cluster.take(leader)?.kill().await?;
    cluster.start_stopped_replicas().await?;
    let absent = cluster.leader().await?;
    cluster.take(absent)?.kill().await?;
    client.erase(second).await?;

    let cause = format!("replica {}", absent.number());
    wait_until(
        "the status names the absent replica",
        DEADLINE,
        async || {
            let progress = env.api.stream(STREAM).await?.erasure;
            let progress = progress.context("the erasure is complete without a replica")?;
            Ok(progress.message.contains(&cause)
                && !found_in(&search_bucket(env)?, ".pya").contains(&archived))
        },
    )
    .await?;
    ensure!(
        !is_complete(client).await?,
        "the receipts are complete without a replica"
    );
    // A kill rarely hits an upload. Its partial file cannot be decrypted, so none may remain.
    std::fs::write(env.dir.join(UPLOADS_DIR).join("killed"), marker(archived))?;
    let uploads = read_files(&env.dir.join(""), UPLOADS_DIR)?;
    log_line(&format!("erasure: {cause} returns"));
    cluster.start_stopped_replicas().await?;
    wait_until("the erasures are complete", DEADLINE, async || {
        is_complete(client).await
    })
    .await?;
    for (name, _) in uploads {
        ensure!(
            !env.dir.join(&name).try_exists()?,
            "the upload {name} is left"
        );
    }
    Ok(())
}

/// Checks the count of each receipt, and that the audit log of a replica has it too.
async fn check_counts(
    env: &TestEnv,
    cluster: &Cluster,
    stream: &MarkedStream,
) -> anyhow::Result<()> {
    let mut receipts = env.api.client.list_erasures(STREAM).await?;
    // A retry may leave a second receipt, which counts nothing.
    receipts.dedup_by(|a, b| a.reason == b.reason);
    for receipt in receipts {
        let count = receipt.erased_records.context("a receipt has no count")?;
        let bounds = stream.count_bounds(&receipt.reason);
        ensure!(bounds.contains(&count), "{bounds:?} for {receipt:?}");
        let details = format!(r#""id={} erased_records={count}""#, receipt.id);
        wait_until("the completion is audited", DEADLINE, async || {
            let mut logs = String::new();
            for host in Host::ALL {
                logs += &cluster.replica(host).log()?;
            }
            Ok(logs.contains(&details))
        })
        .await?;
    }
    Ok(())
}

async fn is_complete(client: &Client) -> anyhow::Result<bool> {
    let receipts = client.list_erasures(STREAM).await?;
    ensure!(receipts.len() >= 2, "a receipt is missing: {receipts:?}");
    Ok(receipts.iter().all(|it| it.completed_time_ms.is_some()))
}

fn names() -> anyhow::Result<ObjectNames> {
    Ok(ObjectNames::new("", ClusterId::new(CLUSTER_ID))?)
}

/// Searches all objects. [`erase_under_faults`] checks the files of unfinished uploads.
fn search_bucket(env: &TestEnv) -> anyhow::Result<SearchResult> {
    search_directory_store(&env.dir.join(""), ClusterId::new(CLUSTER_ID))
}

/// Searches the store `objects` in `dir`, with the key file next to it.
fn search_directory_store(dir: &Path, cluster_id: ClusterId) -> anyhow::Result<SearchResult> {
    let mut objects = Vec::<(ObjectKey, Bytes)>::new();
    for (name, bytes) in read_files(&dir.join("objects"), &cluster_id.to_string())? {
        objects.push((name.parse()?, bytes.into()));
    }
    search_objects(
        &objects,
        &ObjectNames::new("", cluster_id)?,
        &Keks::load(&dir.join("kek"))?,
        Vec::new(),
    )
}

fn search_volume(cluster: &Cluster, host: Host) -> anyhow::Result<SearchResult> {
    let files = read_files(&cluster.replica(host).disk.join(""), ".")?;
    Ok(files
        .into_iter()
        .map(|(name, bytes)| (name, search_bytes(&bytes)))
        .collect())
}

/// Reads all files at or below `name` in `root`. A running Writer may delete some of them.
fn read_files(root: &Path, name: &str) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    let path = root.join(name);
    let mut files = Vec::new();
    if path.is_dir() {
        for entry in std::fs::read_dir(path)? {
            files.extend(read_files(
                root,
                &format!("{name}/{}", entry?.file_name().display()),
            )?);
        }
    } else {
        match std::fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            bytes => files.push((name.to_owned(), bytes?)),
        }
    }
    Ok(files)
}

/// Verifies all objects, like `pyramid verify --all`.
async fn verify(env: &TestEnv) -> anyhow::Result<()> {
    let source = RecoverySource {
        store: Arc::new(DirectoryStore::open_to_read(env.dir.join("objects")).await?),
        names: names()?,
        keks: Keks::load(&env.dir.join("kek"))?,
        entropy: Arc::new(SystemEntropy),
        threads: Threads::Inline,
        buffer_bytes: 0,
    };
    let opening = Recovery::open(source, Options::default(), watch::Sender::default());
    let recovery = Box::pin(opening).await?;
    let options = VerifyOptions {
        reads_all: true,
        end_ms_min: None,
    };
    let findings = recovery.verify(options).await?.findings;
    ensure!(
        findings.is_empty(),
        "the object store is damaged: {findings:?}"
    );
    Ok(())
}
