//! Counts the deletions that are later than `docs/reference/limits.md` promises.
//!
//! No count depends on a task reporting its failure, so they also rise if one is stuck, or if no
//! snapshot can be published.

use std::sync::atomic::Ordering;
use std::time::Duration;

use pyramid_runtime::millis;
use pyramid_state::{State, Stream};

use crate::objects::archive::window::{HEARTBEAT_INTERVAL, pass_delay};
use crate::objects::context::handle::{ShipperHandle, has_elapsed};
use crate::objects::settings::ShipperSettings;

/// The time for uploads, and for the cleaner's visit to all streams.
const GRACE: Duration = Duration::from_secs(30 * 60);

/// The bound of an erasure allows a second for each chunk, and another one for this many stored bytes.
const SCAN_BYTES_PER_SECOND: u64 = 10_000_000;

/// The number of overdue deletions of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OverdueDeletions {
    /// The streams with a chunk that is older than their retention age.
    pub(crate) retention: u64,
    /// The streams with trimmed or replaced objects.
    pub(crate) garbage: u64,
    /// The deleted streams that may still have objects.
    pub(crate) streams: u64,
    /// The streams with an erasure that is not complete.
    pub(crate) erasures: u64,
    /// The objects of trimmed records and deleted streams that the sweep has found, although the log
    /// no longer knows them.
    pub(crate) orphans: u64,
    /// Whether old snapshots and archive objects are not being deleted.
    pub(crate) archive: bool,
    /// Whether a retired KEK is still needed.
    pub(crate) key: bool,
    /// Whether an abandoned history is kept, which neither retention nor a rotation reaches.
    pub(crate) abandoned: bool,
}

impl OverdueDeletions {
    /// Returns `None` unless this replica leads. This visits every stream, without blocking apply.
    pub(crate) fn sample(handle: &ShipperHandle) -> Option<Self> {
        let period = handle.period()?;
        let running_ms = handle.appender.running_ms()?;
        if handle.is_on_hold() {
            return Some(Self::default());
        }
        let state = handle.view.read(|state, _| state.clone());
        let orphans = period.expired_orphans.load(Ordering::Relaxed);
        let archive = period
            .pruning_since
            .lock()
            .is_some_and(|since| since.elapsed() >= GRACE);
        let overdue = Self::of(
            &state,
            &handle.defaults,
            period.snapshots.barrier(),
            running_ms,
        );
        let abandoned = period.abandoned.lock().are_found();
        Some(Self {
            orphans,
            abandoned,
            archive,
            ..overdue
        })
    }

    /// `barrier` is the newest index that no snapshot predates, if it is known.
    fn of(
        state: &State,
        settings: &ShipperSettings,
        barrier: Option<u64>,
        running_ms: u64,
    ) -> Self {
        let ShipperSettings {
            chunk_age,
            recovery_window: window,
            delete_wait,
            ..
        } = *settings;
        let released_ms = hold_end_ms(state, settings);
        let is_late = |since_ms: u64, bound: Duration| {
            has_elapsed(since_ms.max(released_ms), running_ms, bound + GRACE)
        };
        let stream_bound = deletion_bound(settings);
        let garbage_bound = chunk_age.max(window / 10) * 4 + window.max(chunk_age) * 22 / 10;
        let garbage_bound = garbage_bound.max(delete_wait);
        let expiries = state.streams().filter_map(|stream| expiry_ms(stream));
        let garbage = state
            .streams()
            .filter_map(|it| Some(it.garbage.first()?.marked_ms));
        let deletions = state.all_deleting().map(|(_, it)| it.deleted_ms);
        let recorded = state.recovery_window();
        let rotated_index = state
            .keys_changed_index()
            .max(recorded.key_object_replaced_index);
        Self {
            retention: expiries.filter(|ms| is_late(*ms, Duration::ZERO)).count() as u64,
            garbage: garbage.filter(|ms| is_late(*ms, garbage_bound)).count() as u64,
            streams: deletions.filter(|ms| is_late(*ms, stream_bound)).count() as u64,
            erasures: state
                .erasing_streams()
                .filter(|it| is_erasure_overdue(it, settings, released_ms, running_ms))
                .count() as u64,
            key: state.has_retired_keks()
                && is_late(recorded.rotated_ms, stream_bound)
                && (barrier.is_some_and(|it| it < rotated_index) || state.needs_older_kek()),
            ..Self::default()
        }
    }
}

/// Returns the running time at which the hold after the last recovery ends. Every wait starts again
/// then.
pub(crate) fn hold_end_ms(state: &State, settings: &ShipperSettings) -> u64 {
    let start = state.epoch_starts().last();
    start.map_or(0, |it| it.running_ms + millis(settings.orphan_age))
}

/// Returns how long snapshots, the archive and readers may need what an entry has deleted.
fn deletion_bound(settings: &ShipperSettings) -> Duration {
    (settings.recovery_window * 31 / 10).max(settings.delete_wait)
}

/// Returns whether a stream's oldest erasure has taken longer than its pass and the one before may.
pub(crate) fn is_erasure_overdue(
    stream: &Stream,
    settings: &ShipperSettings,
    hold_end_ms: u64,
    running_ms: u64,
) -> bool {
    let scan =
        Duration::from_secs(stream.chunk_count() + stream.chunk_bytes() / SCAN_BYTES_PER_SECOND);
    // A follower purges only after another entry. The next snapshot or a heartbeat brings one.
    let idle_wait = settings.recovery_window.min(HEARTBEAT_INTERVAL);
    let pass = pass_delay(settings) + scan + deletion_bound(settings) + idle_wait;
    let since_ms = stream.erasures.as_ref().and_then(|it| it.since_ms());
    since_ms.is_some_and(|ms| has_elapsed(ms.max(hold_end_ms), running_ms, pass * 2 + GRACE))
}

/// Returns the running time at which the oldest chunk reaches the retention age, if it ever does.
fn expiry_ms(stream: &Stream) -> Option<u64> {
    let paged = stream
        .pages
        .first()
        .map(|page| page.oldest_sealed_running_ms);
    let sealed_ms = paged.or(stream.chunks.first().map(|chunk| chunk.sealed_running_ms))?;
    let age_ms = stream.settings.retention_ms;
    (age_ms > 0 && !stream.closed).then_some(sealed_ms.saturating_add(age_ms))
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1::command::Command;
    use pyramid_protocol::pb::stored::v1::{EpochStart, Erase, UseKek};
    use pyramid_state::fixture::{
        ORDERS, TestLog, commit, create, delete, key_stored, op, seal, trim,
    };

    use super::*;
    use crate::objects::settings::TEST_SETTINGS;

    const SETTINGS: ShipperSettings = ShipperSettings {
        chunk_age: Duration::from_secs(3_600),
        recovery_window: Duration::from_secs(3_600),
        ..TEST_SETTINGS
    };

    /// Returns a log in which, at the running time 0, one chunk was trimmed, another one was sealed
    /// with a retention age of a minute, and a stream was deleted.
    fn log_with_deletions() -> TestLog {
        let mut log = TestLog::with_orders(1);
        log.appended(op(ORDERS, 1));
        log.command(key_stored(ORDERS, 1));
        for (base, digests) in [(0, (0, 1)), (1, (1, 2))] {
            let intent = log.next_id().index;
            log.command(seal(ORDERS, base, base + 1));
            log.command(Command::ChunkCommitted(commit(
                intent,
                base,
                base + 1,
                digests,
            )));
        }
        for command in [trim(ORDERS, 1), create("second", 12), delete(12)] {
            log.command(command);
        }
        log.recovered(|image| {
            image.streams[0]
                .settings
                .get_or_insert_default()
                .retention_ms = 60_000;
        })
    }

    fn counts(log: &TestLog, running_ms: u64) -> [u64; 3] {
        let overdue = OverdueDeletions::of(&log.state, &SETTINGS, None, running_ms);
        [overdue.retention, overdue.streams, overdue.garbage]
    }

    #[test]
    fn deletion_is_overdue_half_an_hour_after_its_bound() {
        let log = log_with_deletions();
        for (minutes, before, after) in [
            (1 + 30, [0, 0, 0], [1, 0, 0]),
            (186 + 30, [1, 0, 0], [1, 1, 0]),
            (372 + 30, [1, 1, 0], [1, 1, 1]),
        ] {
            let ms = minutes * 60_000;
            assert_eq!([counts(&log, ms - 1), counts(&log, ms)], [before, after]);
        }
    }

    #[test]
    fn erasure_is_overdue_after_two_passes() {
        let mut log = log_with_deletions();
        log.command(Command::Erase(Erase {
            stream_id: ORDERS,
            next_offset: 2,
            key_digests: vec![vec![1_u8; 16].into()],
            ..Default::default()
        }));
        // Each pass has a second for the only chunk.
        let ms = (2 * (6 + 186 + 4) + 30) * 60_000 + 2_000;
        let count = |ms| OverdueDeletions::of(&log.state, &SETTINGS, None, ms).erasures;
        assert_eq!([ms - 1, ms].map(count), [0, 1]);
        assert!(!is_erasure_overdue(log.orders(), &SETTINGS, 1, ms));
    }

    #[test]
    fn key_is_overdue_while_a_stream_or_a_snapshot_needs_it() {
        let rotated = |mut log: TestLog| {
            log.running_ms = 1_000;
            for kek_id in ["second", "third"].map(str::to_owned) {
                log.command(Command::UseKek(UseKek {
                    kek_id,
                    ..Default::default()
                }));
            }
            log.state
        };
        let empty = rotated(TestLog::bootstrapped());
        let with_stream = rotated(TestLog::with_orders(2));
        for (state, lag, is_needed) in [
            (&empty, 0, false),
            (&empty, 1, true),
            (&with_stream, 0, true),
        ] {
            let barrier = Some(state.keys_changed_index() - lag);
            let is_overdue = |ms| OverdueDeletions::of(state, &SETTINGS, barrier, ms).key;
            let ms = state.running_ms() + (186 + 30) * 60_000;
            assert_eq!([ms - 1, ms].map(is_overdue), [false, is_needed]);
        }
    }

    #[test]
    fn waits_start_again_after_the_hold() {
        let start = EpochStart {
            epoch: 1,
            running_ms: 100_000_000,
            ..Default::default()
        };
        let log = log_with_deletions().recovered(|image| image.epoch_starts = vec![start]);
        let ms = 100_000_000 + millis(SETTINGS.orphan_age + GRACE);
        assert_eq!(
            [counts(&log, ms - 1), counts(&log, ms)],
            [[0, 0, 0], [1, 0, 0]]
        );
    }
}
