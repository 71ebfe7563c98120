//! Finds the clusters that have objects under a prefix, without listing all their objects.

use std::sync::Arc;

use crate::{
    cluster_id::ClusterId,
    object_names::ObjectNames,
    object_store::{Error, ObjectKey, ObjectStore, RetryingStore},
    owner_file,
};

/// The number of attempts per request, which rides out a few seconds of downtime or throttling.
const TRIES_MAX: u32 = 6;

/// The maximum number of clusters that [`find`] returns.
pub const CLUSTERS_MAX: usize = 1000;

/// A cluster that has objects in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cluster {
    pub id: ClusterId,
    /// Whether any epoch has an owner file. A cluster without one may be abandoned or damaged.
    pub has_owner_file: bool,
}

/// Lists up to [`CLUSTERS_MAX`] clusters that have objects under `prefix`, sorted by id.
///
/// # Errors
///
/// Fails if a request does.
pub async fn find(store: Arc<dyn ObjectStore>, prefix: &str) -> Result<Vec<Cluster>, Error> {
    let store = RetryingStore::new(store, TRIES_MAX);
    let dir = if prefix.is_empty() {
        String::new()
    } else {
        format!("{prefix}/")
    };
    let mut found = Vec::<Cluster>::new();
    let mut after: Option<ObjectKey> = None;
    while found.len() < CLUSTERS_MAX {
        let listing = store.list(&dir, after.as_ref()).await?;
        let Some(last) = listing.objects.last() else {
            break;
        };
        for object in &listing.objects {
            let (segment, is_dir) = first_segment(&dir, &object.key);
            if is_dir
                && let Ok(id) = segment.parse::<ClusterId>()
                && found.last().is_none_or(|previous| previous.id != id)
            {
                let has_owner_file = has_owner_file(&store, prefix, id).await?;
                found.push(Cluster { id, has_owner_file });
            }
        }
        // Skip the rest of the last directory: '0' sorts right after '/'.
        let (segment, is_dir) = first_segment(&dir, &last.key);
        let skip_to = if is_dir {
            format!("{dir}{segment}0").parse().ok()
        } else {
            None
        };
        after = Some(skip_to.unwrap_or_else(|| last.key.clone()));
    }
    found.truncate(CLUSTERS_MAX);
    Ok(found)
}

/// Returns the first segment after the prefix, and whether more segments follow.
fn first_segment<'k>(dir: &str, key: &'k ObjectKey) -> (&'k str, bool) {
    let rest = key.as_str().strip_prefix(dir).unwrap_or_default();
    rest.split_once('/')
        .map_or((rest, false), |(segment, _)| (segment, true))
}

async fn has_owner_file(store: &RetryingStore, prefix: &str, id: ClusterId) -> Result<bool, Error> {
    let Ok(names) = ObjectNames::new(prefix, id) else {
        return Ok(false);
    };
    Ok(!owner_file::list(store, &names).await?.is_empty())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::object_store::MemoryStore;

    const CLUSTER: ClusterId = ClusterId::new([0xc1; 16]);

    #[tokio::test]
    async fn clusters_are_found_under_their_prefix() {
        let memory = Arc::new(MemoryStore::new());
        let second = ClusterId::new([0x0a; 16]);
        let lost = ClusterId::new([0xff; 16]);
        let put = |key: String| memory.tamper(&key.parse().unwrap(), Bytes::new());
        put(format!("dev/a/{CLUSTER}/o/0000000000000000.json"));
        put(ObjectNames::new("dev/a", second)
            .unwrap()
            .owner_file(7)
            .to_string());
        put(format!("dev/a/{lost}/k/1.pyk"));
        // Add unrelated objects before, between and after the clusters.
        for name in ["0", "cc/deep/file", "zz", "c1-x/file", "c1c1/file"] {
            put(format!("dev/a/{name}"));
        }
        put(format!("dev/a/{}", ClusterId::new([0xdd; 16])));
        put(format!("dev/ab/{second}/o/0000000000000000.json"));
        let found = async |prefix| {
            let store = Arc::clone(&memory) as Arc<dyn ObjectStore>;
            find(store, prefix).await.unwrap()
        };
        let expected = [
            Cluster {
                id: second,
                has_owner_file: true,
            },
            Cluster {
                id: CLUSTER,
                has_owner_file: true,
            },
            Cluster {
                id: lost,
                has_owner_file: false,
            },
        ];
        assert_eq!(found("dev/a").await, expected);
        assert_eq!(found("dev").await, []);
        assert_eq!(found("").await, []);
        put(format!("{second}/o/0000000000000000.json"));
        assert_eq!(
            found("").await,
            [Cluster {
                id: second,
                has_owner_file: true
            }]
        );
    }
}
