//! The receipts with which the replicas of a replaced Writer record that the object store has all
//! their records.
//!
//! Without them, a replica that had nothing to hand in would look like one that has never returned.
//! A receipt is only a name, and is never deleted.

use bytes::Bytes;
pub(crate) use pyramid_storage::object_names::HandInReceipt;
use pyramid_storage::object_store::{Condition, Error};

use crate::objects::store::ChunkStore;
use crate::objects::store::retry::ListPaginator;

pub(crate) async fn list(chunks: &ChunkStore) -> Result<Vec<HandInReceipt>, Error> {
    let prefix = chunks.names.receipts_prefix();
    let mut pages = ListPaginator::new(&*chunks.store, &prefix);
    let mut receipts = Vec::new();
    while let Some(page) = pages.next().await? {
        let keys = page.iter().map(|it| &it.key);
        receipts.extend(keys.filter_map(|key| chunks.names.parse_receipt(key)));
    }
    Ok(receipts)
}

pub(crate) async fn store(chunks: &ChunkStore, receipt: HandInReceipt) -> Result<(), Error> {
    let key = chunks.names.receipt(&receipt);
    // Some stores and copy tools skip empty objects.
    let content = Bytes::from_static(b"\n");
    let stored = chunks.store.put(&key, content, Condition::None).await;
    stored.map(drop)
}
