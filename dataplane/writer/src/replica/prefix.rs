//! Finds the clusters that a prefix already holds, before an empty replica founds a new one.
//!
//! An empty volume does not prove that the Writer is new, because its volumes may have been lost.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use pyramid_protocol::limits::FOUND_CLUSTERS_MAX;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_runtime::text::error_chain;
use pyramid_state::entry::stamp_of;
use pyramid_storage::key_object::OpenError;
use pyramid_storage::object_store::RetryingStore;
use pyramid_storage::probe::check_access;
use pyramid_storage::{ClusterId, ObjectNames, ObjectStore, archive_object, clusters};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::objects::archive;
use crate::objects::archive::log_listing::{self, Directory};
use crate::objects::owners::Owners;
use crate::objects::store::ChunkStore;
use crate::objects::store::index::READS_MAX;
use crate::objects::store::page_cache::PageCache;
use crate::replica::running::MemberParts;

/// How long a bootstrap waits for the object store's first responses. The operator waits 5 s for
/// the call, and must get the refusal to show it.
const STORE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);

/// How often the key file and the prefix are read again after a refused bootstrap.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The number of attempts for each request that describes a cluster.
const TRIES_MAX: u32 = 3;

/// Checks that no cluster has objects below `prefix`.
///
/// # Errors
///
/// Refuses with `ALREADY_EXISTS` if there is a cluster, and with `UNAVAILABLE` if the store cannot
/// be listed.
pub fn check_prefix_is_unused<'a>(
    store: &'a Arc<dyn ObjectStore>,
    prefix: &'a str,
) -> BoxFuture<'a, Result<(), Refusal>> {
    Box::pin(async move {
        let ids = find_clusters(store, prefix).await?;
        ids.first().map_or(Ok(()), |id| Err(prefix_in_use(*id)))
    })
}

/// Checks that the cluster `new` may be founded. If not, `found` describes the existing ones.
pub(super) async fn check_bootstrap(
    parts: &MemberParts,
    new: ClusterId,
    ignore_other_clusters: bool,
    found: &watch::Sender<Vec<pb::FoundCluster>>,
) -> Result<(), Refusal> {
    let ids = find_clusters(&parts.store, &parts.config.store_prefix).await?;
    let obstacle = ids
        .iter()
        .copied()
        .find(|id| *id == new || !ignore_other_clusters);
    let Some(obstacle) = obstacle else {
        return Ok(());
    };
    let described = describe_all(parts, &ids).await;
    found.send_replace(described);
    Err(prefix_in_use(obstacle))
}

/// Keeps `found` up to date until it is empty, so that it shows when a key has been restored or the
/// objects have been deleted. Never completes.
pub(super) async fn refresh(parts: &MemberParts, found: &watch::Sender<Vec<pb::FoundCluster>>) {
    let is_empty = || found.borrow().is_empty();
    while !is_empty() {
        sleep(REFRESH_INTERVAL).await;
        parts.keks.reload_unchecked(parts.threads).await;
        if let Ok(ids) = find_clusters(&parts.store, &parts.config.store_prefix).await {
            let described = describe_all(parts, &ids).await;
            found.send_replace(described);
        }
    }
    pending::<()>().await;
}

async fn find_clusters(
    store: &Arc<dyn ObjectStore>,
    prefix: &str,
) -> Result<Vec<ClusterId>, Refusal> {
    let unknown = |cause: &str| {
        let message = format!(
            "a new cluster is founded only once the object store has shown that it holds none: \
             {cause}"
        );
        Refusal::new(Reason::Unavailable, message)
    };
    let access = timeout(STORE_RESPONSE_TIMEOUT, check_access(&**store, prefix)).await;
    let access = access.map_err(|_| unknown("the object store did not respond in time"))?;
    let is_empty = access.map_err(|error| unknown(&error_chain(&error)))?;
    if is_empty {
        return Ok(Vec::new());
    }
    let clusters = clusters::find(Arc::clone(store), prefix).await;
    let clusters = clusters.map_err(|error| unknown(&error_chain(&error)))?;
    Ok(clusters.iter().map(|cluster| cluster.id).collect())
}

fn prefix_in_use(id: ClusterId) -> Refusal {
    let message = format!(
        "the object store already holds cluster {id} below this prefix; to keep its records, \
         restore its volumes, or run `pyramid recover` with its key; to start afresh, use another \
         --store-prefix"
    );
    Refusal::new(Reason::AlreadyExists, message)
}

async fn describe_all(parts: &MemberParts, ids: &[ClusterId]) -> Vec<pb::FoundCluster> {
    let mut found = Vec::new();
    for id in ids.iter().take(FOUND_CLUSTERS_MAX) {
        found.push(Box::pin(describe(parts, *id)).await);
    }
    found
}

/// Leaves out what cannot be read. The result only informs a choice, and a recovery checks it all.
async fn describe(parts: &MemberParts, id: ClusterId) -> pb::FoundCluster {
    let names = ObjectNames::new(&parts.config.store_prefix, id);
    let chunks = ChunkStore {
        store: Arc::new(RetryingStore::new(Arc::clone(&parts.store), TRIES_MAX)),
        names: names.expect("the prefix was checked when the settings were read"),
        keks: parts.keks.clone(),
        url_lifetime: Duration::ZERO,
        pages: Arc::new(PageCache::new(0)),
        threads: parts.threads,
    };
    let owners = Owners::read(&chunks).await.ok();
    let heads = owners.as_ref().map(Owners::heads).unwrap_or_default();
    let head = owners
        .as_ref()
        .zip(heads.first().copied())
        .filter(|_| heads.len() == 1);
    let line = head.map(|(owners, epoch)| owners.line(epoch));
    let (archived_ms, missing_kek_id) = match read_archive_end(&chunks, line).await {
        Some(Ok(time_ms)) => (time_ms, String::new()),
        Some(Err(OpenError::UnknownKek { kek_id, .. } | OpenError::WrongKek { kek_id, .. })) => {
            (0, kek_id)
        }
        Some(Err(OpenError::Damaged(_) | OpenError::Unsupported { .. })) | None => {
            (0, String::new())
        }
    };
    pb::FoundCluster {
        cluster_id: id.as_bytes().to_vec().into(),
        epoch: head
            .filter(|(owners, epoch)| !owners.is_file_lost(*epoch))
            .map(|(_, epoch)| epoch),
        archived_ms,
        missing_kek_id,
    }
}

/// Returns the log time at which the newest archive object of `line` ends, or why it cannot be
/// decrypted. Without a line, the highest epoch counts.
async fn read_archive_end(
    chunks: &ChunkStore,
    line: Option<BTreeSet<u64>>,
) -> Option<Result<u64, OpenError>> {
    let epochs = log_listing::unchecked_epochs(chunks, Directory::Archive)
        .await
        .ok()?;
    let epoch = epochs
        .into_iter()
        .rfind(|epoch| line.as_ref().is_none_or(|line| line.contains(epoch)))?;
    let listed = log_listing::last_page(chunks, Directory::Archive, (epoch, 0))
        .await
        .ok()?;
    let (name, len) = listed
        .iter()
        .rev()
        .find_map(|it| Some((chunks.names.parse_archive(&it.key)?, it.len)))?;
    let key = chunks.names.archive(&name);
    let len = len.clamp(1, archive_object::OBJECT_BYTES_MAX);
    let end_ms = |archive: archive::Archive| {
        let mut entries = archive.entries.iter().rev();
        entries.find_map(|entry| Some(stamp_of(&entry.head)?.time_ms))
    };
    // If a wrong read hid a missing key, the operator would use up the approval of a recovery.
    for _ in 0..READS_MAX {
        let Some(object) = chunks.get(&key, len).await.ok()? else {
            continue;
        };
        match archive::open(chunks, name, object.bytes).await {
            Err(OpenError::Damaged(_) | OpenError::Unsupported { .. }) => {}
            opened => return opened.map(end_ms).transpose(),
        }
    }
    None
}
