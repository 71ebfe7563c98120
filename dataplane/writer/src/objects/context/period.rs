//! [`LeaderPeriod`] is what the leader knows about the objects. Its tasks share it, and it is dropped
//! when the term ends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::StreamId;
use pyramid_state::DeletingStream;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::log::appender::Leadership;
use crate::objects::context::archive_progress::ArchiveProgress;
use crate::objects::context::erasure_status::ErasureStatus;
use crate::objects::context::snapshot_retention::SnapshotRetention;
use crate::objects::ownership::{BucketParts, Ownership};

/// How long uploads must fail before another replica should try.
const UPLOAD_FAULT_AFTER: Duration = Duration::from_secs(10);

/// How long a failed upload counts without another one. Its stream may have been deleted.
const UPLOAD_FAULT_TTL: Duration = Duration::from_secs(300);

/// The state of the leader of one term, or of the rest of the term after a fence.
///
/// It survives a lapsed lease: a leader that commits again in its term has had no successor, so no
/// other replica has changed the objects. Nothing carries over to the next term.
pub(crate) struct LeaderPeriod {
    pub(crate) ownership: Ownership,
    pub(crate) snapshots: SnapshotRetention,
    pub(crate) archive: ArchiveProgress,
    pub(crate) errors: Mutex<ShipErrors>,
    pub(crate) remaining: RemainingObjects,
    /// The number of orphans of trimmed records and deleted streams in the sweep's latest pass.
    pub(crate) expired_orphans: AtomicU64,
    pub(crate) abandoned: Mutex<AbandonedObjects>,
    /// The epochs of which this leader has kept an object.
    pub(crate) abandoned_epochs: Mutex<BTreeSet<u64>>,
    /// Since when the pruner has been trying to complete a round.
    pub(crate) pruning_since: Mutex<Option<Instant>>,
    /// The status of each erasing stream that the eraser has visited.
    pub(crate) erasures: Mutex<BTreeMap<StreamId, ErasureStatus>>,
    /// The running time at which the hold after a recovery ends, for callers that cannot read State.
    pub(crate) hold_end_ms: OnceLock<u64>,
}

/// Whether objects of abandoned histories are being kept. `None` means that the first search for
/// that kind has not ended.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AbandonedObjects {
    /// Snapshots and archive objects.
    pub(crate) log: Option<bool>,
    pub(crate) key_objects: Option<bool>,
    pub(crate) chunks: Option<bool>,
}

impl AbandonedObjects {
    pub(crate) fn are_found(self) -> bool {
        [self.log, self.key_objects, self.chunks].contains(&Some(true))
    }

    pub(crate) fn may_exist(self) -> bool {
        self.may_need_a_kek() || self.chunks != Some(false)
    }

    /// Returns whether some may exist that a KEK has encrypted.
    pub(crate) fn may_need_a_kek(self) -> bool {
        [self.log, self.key_objects] != [Some(false); 2]
    }
}

impl LeaderPeriod {
    pub(crate) fn new(parts: Arc<BucketParts>, leadership: Leadership) -> Self {
        Self {
            ownership: Ownership::new(parts, leadership),
            snapshots: SnapshotRetention::default(),
            archive: ArchiveProgress::default(),
            errors: Mutex::default(),
            remaining: RemainingObjects::default(),
            expired_orphans: AtomicU64::new(0),
            abandoned: Mutex::default(),
            abandoned_epochs: Mutex::default(),
            pruning_since: Mutex::default(),
            erasures: Mutex::default(),
            hold_end_ms: OnceLock::new(),
        }
    }

    /// Returns the token that is cancelled when the period ends.
    pub(crate) fn ended(&self) -> &CancellationToken {
        &self.ownership.leadership.ended
    }
}

/// The number of objects that may remain for each deleted stream, as reported to the operator.
#[derive(Clone, Default)]
pub(crate) struct RemainingObjects(Arc<Mutex<BTreeMap<StreamId, u64>>>);

impl RemainingObjects {
    /// Returns at least 1 if the stream had records: only the log can confirm that all are gone.
    pub(crate) fn get(&self, stream_id: StreamId, deleting: &DeletingStream) -> u64 {
        if !deleting.had_records() {
            return 0;
        }
        self.0
            .lock()
            .get(&stream_id)
            .copied()
            .unwrap_or(deleting.object_count)
            .max(1)
    }

    pub(crate) fn decrement(&self, stream_id: StreamId, deleting: &DeletingStream) {
        let remaining = self.get(stream_id, deleting).saturating_sub(1);
        self.0.lock().insert(stream_id, remaining);
    }

    pub(crate) fn remove(&self, stream_id: StreamId) {
        self.0.lock().remove(&stream_id);
    }
}

/// The errors that currently block shipping.
#[derive(Default)]
pub(crate) struct ShipErrors {
    upload: Option<String>,
    /// When the first and the latest upload failed since the last one succeeded.
    failing: Option<(Instant, Instant)>,
    /// The error of the archiver's last round, and since when its rounds have failed.
    archive: Option<(String, Instant)>,
    store: Option<String>,
}

impl ShipErrors {
    /// Records a successful upload. It does not clear the store error, because a store without
    /// the owner file also accepts chunks.
    pub(crate) fn record_upload(&mut self) {
        self.upload = None;
        self.failing = None;
    }

    /// Records a failed upload. It counts as a fault of its own only while the store is available.
    pub(crate) fn record_upload_failure(&mut self, error: String, is_fault: bool) {
        let now = Instant::now();
        let first = self.failing.map_or(now, |(first, _)| first);
        self.failing = (is_fault && self.store.is_none()).then_some((first, now));
        self.upload = Some(error);
    }

    /// Records the result of a round of the archiver.
    pub(crate) fn record_archive(&mut self, error: Option<String>) {
        let failing = self.archive.take().filter(|_| self.store.is_none());
        self.archive = error.map(|error| (error, failing.map_or_else(Instant::now, |it| it.1)));
    }

    /// Returns the upload error if uploads have failed for a while and still do.
    pub(crate) fn lasting_upload_error(&self) -> Option<String> {
        if let Some((error, since)) = &self.archive
            && self.store.is_none()
            && since.elapsed() >= UPLOAD_FAULT_AFTER
        {
            return Some(error.clone());
        }
        let (first, latest) = self.failing?;
        let is_lasting =
            latest - first >= UPLOAD_FAULT_AFTER && latest.elapsed() < UPLOAD_FAULT_TTL;
        self.upload.clone().filter(|_| is_lasting)
    }

    /// Returns whether the last check of the store has failed, or uploads have for a while.
    pub(crate) fn is_store_failing(&self) -> bool {
        self.store.is_some() || self.lasting_upload_error().is_some()
    }

    /// Records the result of an object store check. Returns whether the availability has changed.
    pub(crate) fn set_store_error(&mut self, error: Option<String>) -> bool {
        self.failing.take_if(|_| error.is_some());
        self.archive.take_if(|_| error.is_some());
        std::mem::replace(&mut self.store, error).is_some() != self.store.is_some()
    }

    /// Prefers the upload error, which is more specific than a failed check.
    pub(crate) fn message(&self) -> String {
        let archive = self.archive.as_ref().map(|(error, _)| error);
        self.upload
            .as_ref()
            .or(self.store.as_ref())
            .or(archive)
            .cloned()
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_count_stays_positive_until_log_confirms() {
        let remaining = RemainingObjects::default();
        let id = StreamId::new(7).unwrap();
        let object_count = 2;
        let had_uploads = true;
        let deleting = DeletingStream {
            index: 5,
            deleted_ms: 1_000,
            object_count,
            had_uploads,
            next_offset: 1,
        };
        assert_eq!(remaining.get(id, &deleting), 2);
        remaining.decrement(id, &deleting);
        assert_eq!(remaining.get(id, &deleting), 1);
        remaining.decrement(id, &deleting);
        assert_eq!(remaining.get(id, &deleting), 1);
        remaining.remove(id);
        assert_eq!(remaining.get(id, &deleting), 2);
        let deleting = DeletingStream {
            object_count: 0,
            ..deleting
        };
        assert_eq!(
            remaining.get(id, &deleting),
            1,
            "an abandoned upload may have left an object"
        );
        assert_eq!(
            remaining.get(
                id,
                &DeletingStream {
                    next_offset: 0,
                    ..deleting
                }
            ),
            0
        );
    }

    #[test]
    fn upload_error_takes_precedence_over_store_error() {
        let mut errors = ShipErrors::default();
        let error = |text: &str| Some(text.to_owned());
        let changes =
            [None, error("refused"), error("timed out")].map(|e| errors.set_store_error(e));
        assert_eq!(
            (changes, errors.message().as_str()),
            ([false, true, false], "timed out")
        );
        errors.record_upload_failure("denied".to_owned(), true);
        assert_eq!(errors.message(), "denied");
        assert!(errors.set_store_error(None));
        assert_eq!(
            errors.message(),
            "denied",
            "a reachable store may still refuse chunks"
        );
        assert!(errors.set_store_error(error("no owner file")));
        errors.record_upload();
        assert_eq!(
            errors.message(),
            "no owner file",
            "uploads do not need the owner file"
        );
        assert!(errors.set_store_error(None));
        assert_eq!(errors.message(), "");
    }
}
