//! The rules of the recovery window. They do no I/O.
//!
//! ```text
//!                   now - window                              now
//!                        ▼                                     ▼
//! snapshots   ░      ■      ■   ░   ■   ░   ■   ░   ■      ■ ■
//! archive   ░░░░░░░░■■■■■■■■■■■■■■■■■■■■■■■■■■■■■■■■■■■■■■■■■■■■
//!                    ▲
//!                   base
//! ```
//!
//! The *base* is the newest snapshot that was published before the window, unless it is the newest
//! of all. The archive had completed it by then, so it leads to the end of every archive object in
//! the window. Everything that a recovery from the base reads is kept. Every other deletion follows
//! the upload of the base by a whole window, so a copy of the bucket may lag by that much.
//!
//! The snapshots after the base only shorten a replay, so most of them are deleted early.

use std::time::Duration;

use pyramid_protocol::pb::stored::v1::RetainedSnapshot;
use pyramid_runtime::millis;
use pyramid_state::State;

use crate::objects::settings::ShipperSettings;

/// Snapshots are thinned out until they are the window divided by this apart.
const SPACING_DIVISOR: u32 = 10;

/// The time without an archive object after which the leader logs a heartbeat.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(240);

/// Returns the snapshots from the base on, oldest first. Some of them may not be in the store.
pub(crate) fn retained(state: &State, window: Duration, running_ms: u64) -> Vec<RetainedSnapshot> {
    let mut snapshots = recovery_starts(state);
    snapshots.split_off(base(&snapshots, window, running_ms).unwrap_or(0))
}

/// Returns the published snapshots and those with which recoveries have started, oldest first.
pub(crate) fn recovery_starts(state: &State) -> Vec<RetainedSnapshot> {
    let recovered = state.epoch_starts().iter().map(|start| RetainedSnapshot {
        epoch: start.epoch,
        index: start.index.saturating_sub(1),
        running_ms: start.running_ms,
    });
    let mut snapshots = state.recovery_window().snapshots.clone();
    snapshots.extend(recovered);
    snapshots.sort_by_key(|it| (it.epoch, it.index));
    snapshots
}

/// Returns how many of the snapshots were published before the window.
pub(crate) fn expired(snapshots: &[RetainedSnapshot], window: Duration, running_ms: u64) -> usize {
    snapshots.partition_point(|it| it.running_ms.saturating_add(millis(window)) <= running_ms)
}

/// Returns the position of the base. The newest snapshot may be damaged, so one before it stays.
fn base(snapshots: &[RetainedSnapshot], window: Duration, running_ms: u64) -> Option<usize> {
    expired(snapshots.split_last()?.1, window, running_ms).checked_sub(1)
}

/// Returns the indexes of the snapshots that are no longer needed once another one is published.
pub(crate) fn released(
    snapshots: &[RetainedSnapshot],
    window: Duration,
    running_ms: u64,
) -> Vec<u64> {
    let (older, kept) = snapshots.split_at(base(snapshots, window, running_ms).unwrap_or(0));
    let mut released: Vec<u64> = older.iter().map(|it| it.index).collect();
    if let [.., before, middle, after] = kept
        && after.running_ms.saturating_sub(before.running_ms) <= millis(window / SPACING_DIVISOR)
    {
        released.push(middle.index);
    }
    released
}

/// Returns the running time of the last publication, or 0 if there was none.
pub(crate) fn published_ms(state: &State) -> u64 {
    recovery_starts(state).last().map_or(0, |it| it.running_ms)
}

/// Returns the longest time between two snapshots while trimmed or merged chunks wait for them.
pub(crate) fn garbage_interval(settings: &ShipperSettings) -> Duration {
    settings
        .chunk_age
        .max(settings.recovery_window / SPACING_DIVISOR)
}

/// Returns the longest time between two snapshots while a deleted stream, an erasure or an old key
/// waits.
pub(crate) fn erasure_interval(settings: &ShipperSettings) -> Duration {
    garbage_interval(settings).min(settings.recovery_window)
}

/// Returns how long an erasure waits before its pass starts, so that a burst of requests shares one.
pub(crate) fn pass_delay(settings: &ShipperSettings) -> Duration {
    settings.recovery_window / SPACING_DIVISOR
}

/// Returns the running time by which no snapshot and no archive object will predate the entry at
/// `index`, if the Writer erases at this pace from `running_ms` on.
pub(crate) fn erased_by_ms(
    snapshots: &[RetainedSnapshot],
    index: u64,
    settings: &ShipperSettings,
    running_ms: u64,
) -> u64 {
    let window = settings.recovery_window;
    let interval = erasure_interval(settings);
    let next_ms = snapshots.last().map_or(0, |it| it.running_ms) + millis(interval);
    let first = snapshots.iter().find(|it| it.index >= index);
    // The archive object that reaches the first snapshot may start before the entry.
    let first_ms = first.map_or(next_ms.max(running_ms), |it| it.running_ms);
    first_ms.saturating_add(millis(interval + window + window / SPACING_DIVISOR))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::settings::TEST_SETTINGS;

    const WINDOW: Duration = Duration::from_secs(1);

    /// Returns snapshots whose indexes equal their times.
    fn published(times_ms: &[u64]) -> Vec<RetainedSnapshot> {
        let snapshot = |&index: &u64| RetainedSnapshot {
            epoch: 0,
            index,
            running_ms: index,
        };
        times_ms.iter().map(snapshot).collect()
    }

    #[test]
    fn base_is_a_whole_window_old_and_never_the_newest() {
        let snapshots = published(&[100, 200, 300]);
        let bases = [1_099, 1_100, 1_199, 1_200, 9_000].map(|ms| base(&snapshots, WINDOW, ms));
        assert_eq!(bases, [None, Some(0), Some(0), Some(1), Some(1)]);
        assert_eq!(base(&published(&[100]), WINDOW, 9_000), None);
    }

    #[test]
    fn thinning_leaves_gaps_of_at_most_a_tenth_and_spares_the_base() {
        let release = |times_ms: &[u64], ms| released(&published(times_ms), WINDOW, ms);
        assert_eq!(release(&[100, 150, 200], 300), [150]);
        assert_eq!(release(&[100, 150, 201], 300), [0_u64; 0]);
        assert_eq!(release(&[100, 150, 200], 1_150), [100]);
    }

    #[test]
    fn few_snapshots_cover_the_window_at_any_rate() {
        for step_ms in [1, 7, 34, 51, 100] {
            let mut snapshots = Vec::new();
            for now_ms in (0..5_000).step_by(step_ms) {
                let released = released(&snapshots, WINDOW, now_ms);
                snapshots.retain(|it| !released.contains(&it.index));
                snapshots.extend(published(&[now_ms]));
                assert!(snapshots.len() <= 23, "{step_ms} ms: {snapshots:?}");
                let age_ms = now_ms - snapshots[0].running_ms;
                assert!(
                    (now_ms.min(1_000)..=1_100).contains(&age_ms),
                    "{step_ms} ms: {age_ms}"
                );
            }
        }
    }

    #[test]
    fn only_trimmed_chunks_wait_for_a_long_chunk_age() {
        let intervals = |age_ms| {
            let chunk_age = Duration::from_millis(age_ms);
            let settings = ShipperSettings {
                chunk_age,
                recovery_window: WINDOW,
                ..TEST_SETTINGS
            };
            [garbage_interval(&settings), erasure_interval(&settings)].map(millis)
        };
        assert_eq!(
            [99, 101, 1_001].map(intervals),
            [[100, 100], [101, 101], [1_001, 1_000]]
        );
    }
}
