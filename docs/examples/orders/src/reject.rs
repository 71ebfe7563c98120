//! The flag `--reject`, which treats one body as a record that can never be processed.

use std::sync::atomic::{AtomicU64, Ordering};

use pyramid_protocol::Batch;
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{PushRequest, Rejected};
use rusqlite::Connection;

use crate::database;

/// Rejects the records that have a certain body.
pub(crate) struct Rejector {
    body: String,
    /// The number of rejections so far. It is part of the reason, so that a retry is visible.
    count: AtomicU64,
}

impl Rejector {
    pub(crate) fn new(body: String) -> Self {
        Self {
            body,
            count: AtomicU64::new(0),
        }
    }

    /// Returns the rejection of the first such record. A push at another position than the stored
    /// one is not rejected, because it must get `WrongOffset`.
    pub(crate) fn check(
        &self,
        database: &Connection,
        push: &PushRequest,
    ) -> anyhow::Result<Option<PushResult>> {
        if database::position(database, &push.cursor)? != push.base {
            return Ok(None);
        }
        for batch in &push.batches {
            for record in Batch::decode(batch.clone())?.iter() {
                let (offset, record) = record?;
                if record.value == self.body {
                    let count = self.count.fetch_add(1, Ordering::Relaxed) + 1;
                    let reason = format!("not an order (rejection {count})");
                    let rejected = Rejected {
                        offset: offset.get(),
                        reason,
                    };
                    return Ok(Some(PushResult::Rejected(rejected)));
                }
            }
        }
        Ok(None)
    }
}
