//! Pure decisions of the shipper: when and where to seal a stream, and which chunk to build next.

use std::time::Duration;

use pyramid_protocol::Offset;
use pyramid_protocol::pb::stored::v1::{OpenSeal, StreamSettings};
use pyramid_runtime::millis;
use pyramid_state::Stream;
use pyramid_state::live_index::UnsealedTail;

use crate::objects::settings::{ShipperSettings, chunk_bytes};

/// How often the shipper checks for ranges to seal. A size-based seal is at most this late.
pub(super) const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// While the log is under pressure, the size and age thresholds are divided by this factor.
const PRESSURE_DIVISOR: u64 = 8;

/// A chunk with at most this many record bytes is built in about a millisecond, which is less than
/// a thread with low priority may wait for its turn.
const SMALL_CHUNK_BYTES_MAX: u64 = 256 << 10;

/// The thresholds at which one stream is sealed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SealThresholds {
    /// The maximum record bytes of a chunk with more than one batch.
    pub(super) chunk_bytes: u64,
    seal_bytes: u64,
    seal_age_ms: u64,
}

fn chunk_age_ms(settings: &StreamSettings, defaults: ShipperSettings) -> u64 {
    if settings.chunk_age_ms == 0 {
        millis(defaults.chunk_age)
    } else {
        settings.chunk_age_ms
    }
}

impl SealThresholds {
    pub(super) fn new(
        settings: &StreamSettings,
        defaults: ShipperSettings,
        is_under_pressure: bool,
    ) -> Self {
        let chunk_bytes = chunk_bytes(settings, defaults);
        let age_ms = chunk_age_ms(settings, defaults);
        let part = if is_under_pressure {
            PRESSURE_DIVISOR
        } else {
            1
        };
        Self {
            chunk_bytes,
            seal_bytes: chunk_bytes / part,
            seal_age_ms: age_ms / part,
        }
    }

    /// Returns the log time from which a seal is due, unless the stream changes. A full chunk counts
    /// as due since its first record.
    pub(super) fn due_ms(&self, unsealed: &UnsealedTail) -> u64 {
        let wait_ms = if unsealed.len_bytes >= self.seal_bytes {
            0
        } else {
            self.seal_age_ms
        };
        unsealed.oldest_ms.saturating_add(wait_ms)
    }

    /// Returns how much to seal now, if anything.
    /// Ages use log time: after a wall clock jump a chunk may be smaller than usual, or up to twice
    /// as old.
    pub(super) fn due(&self, unsealed: &UnsealedTail, now_ms: u64) -> Option<SealExtent> {
        if now_ms.saturating_sub(unsealed.oldest_ms) >= self.seal_age_ms {
            return Some(SealExtent::All);
        }
        (unsealed.len_bytes >= self.seal_bytes).then_some(SealExtent::OneChunk)
    }
}

/// How much of a stream to seal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SealExtent {
    /// Seal everything, because the oldest record has reached the age limit.
    All,
    /// Seal one chunk and leave the rest unsealed.
    OneChunk,
}

/// Returns whether a chunk is built with the priority of appends even if the WAL has room, because
/// it is small or overdue. `unshipped_ms` is the age of the stream's oldest unshipped record.
pub(super) fn is_urgent(
    settings: &StreamSettings,
    defaults: ShipperSettings,
    record_bytes: u64,
    unshipped_ms: u64,
) -> bool {
    record_bytes <= SMALL_CHUNK_BYTES_MAX || unshipped_ms >= chunk_age_ms(settings, defaults)
}

/// The next step in building the chunks of one stream.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum NextBuild {
    /// Build this chunk. The stream has no other chunk that is built but not committed.
    First(OpenSeal),
    /// Build this chunk while earlier ones are uploaded, if memory allows.
    Ahead(OpenSeal),
    /// Wait for a new key generation, or for more seals before the built chunks are committed.
    Wait,
    /// Stop. All built chunks are committed, by this uploader or another.
    Done,
}

/// Returns the next step for a stream whose chunks are built up to `built`, if any are.
pub(super) fn next_build(stream: &Stream, built: Option<Offset>) -> NextBuild {
    let built = built.unwrap_or(stream.shipped);
    match stream
        .open_seals
        .iter()
        .find(|seal| seal.base_offset == built.get())
    {
        Some(seal) if built == stream.shipped => NextBuild::First(*seal),
        Some(seal) => NextBuild::Ahead(*seal),
        None if built > stream.shipped && built == stream.sealed() => NextBuild::Wait,
        None => NextBuild::Done,
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1::command::Command;
    use pyramid_state::fixture::{ORDERS, TestLog, commit, id, key_stored, op, seal};

    use super::*;
    use crate::objects::settings::{CHUNK_BYTES_MAX, TEST_SETTINGS};

    fn unsealed_tail(len_bytes: u64) -> UnsealedTail {
        UnsealedTail {
            base: Offset::new(5),
            next: Offset::new(25),
            len_bytes,
            oldest_ms: 1_000,
        }
    }

    fn due(
        settings: StreamSettings,
        is_under_pressure: bool,
        len_bytes: u64,
        now_ms: u64,
    ) -> Option<SealExtent> {
        SealThresholds::new(&settings, TEST_SETTINGS, is_under_pressure)
            .due(&unsealed_tail(len_bytes), now_ms)
    }

    #[test]
    fn small_and_overdue_chunks_are_urgent() {
        let usual = StreamSettings::default();
        let large = SMALL_CHUNK_BYTES_MAX + 1;
        assert!(is_urgent(&usual, TEST_SETTINGS, SMALL_CHUNK_BYTES_MAX, 0));
        assert!(!is_urgent(&usual, TEST_SETTINGS, large, 599));
        assert!(is_urgent(&usual, TEST_SETTINGS, large, 600));
        let own_age = StreamSettings {
            chunk_age_ms: 50,
            ..usual
        };
        assert_eq!(
            [49, 50].map(|ms| is_urgent(&own_age, TEST_SETTINGS, large, ms)),
            [false, true]
        );
    }

    #[test]
    fn full_chunk_is_sealed_and_rest_stays_live() {
        assert_eq!(
            due(StreamSettings::default(), false, 8_000, 1_000),
            Some(SealExtent::OneChunk)
        );
        assert_eq!(due(StreamSettings::default(), false, 7_999, 1_000), None);
    }

    #[test]
    fn old_record_seals_everything() {
        assert_eq!(
            due(StreamSettings::default(), false, 1, 1_600),
            Some(SealExtent::All)
        );
        assert_eq!(due(StreamSettings::default(), false, 1, 1_599), None);
    }

    #[test]
    fn stream_settings_override_defaults() {
        let settings = StreamSettings {
            chunk_bytes: 100,
            chunk_age_ms: 50,
            ..StreamSettings::default()
        };
        assert_eq!(due(settings, false, 100, 1_000), Some(SealExtent::OneChunk));
        assert_eq!(due(settings, false, 99, 1_049), None);
        assert_eq!(due(settings, false, 99, 1_050), Some(SealExtent::All));
    }

    #[test]
    fn pressure_lowers_size_and_age_thresholds() {
        assert_eq!(
            due(StreamSettings::default(), true, 1_000, 1_000),
            Some(SealExtent::OneChunk)
        );
        assert_eq!(due(StreamSettings::default(), true, 999, 1_074), None);
        assert_eq!(
            due(StreamSettings::default(), true, 999, 1_075),
            Some(SealExtent::All)
        );
    }

    #[test]
    fn chunk_size_is_capped_by_memory() {
        let chunk_of = |bytes| {
            chunk_bytes(
                &StreamSettings {
                    chunk_bytes: bytes,
                    ..Default::default()
                },
                TEST_SETTINGS,
            )
        };
        let sizes = [0, 1, 1 << 20, (1 << 20) + 1, CHUNK_BYTES_MAX].map(chunk_of);
        assert_eq!(sizes, [8_000, 1, 1 << 20, 1 << 20, 1 << 20]);
    }

    #[test]
    fn chunks_are_built_in_order_ahead_of_commits() {
        let mut log = TestLog::with_orders(1);
        for _ in 1..5 {
            log.appended(op(ORDERS, 1));
        }
        log.command(key_stored(ORDERS, 3));
        let next = |log: &TestLog, built: Option<u64>| {
            next_build(
                log.state.stream(id(ORDERS)).unwrap(),
                built.map(Offset::new),
            )
        };
        assert_eq!(next(&log, None), NextBuild::Done);
        log.command(seal(ORDERS, 0, 2));
        log.command(seal(ORDERS, 2, 4));
        let seals = log.state.stream(id(ORDERS)).unwrap().open_seals.clone();
        assert_eq!(next(&log, None), NextBuild::First(seals[0]));
        assert_eq!(next(&log, Some(2)), NextBuild::Ahead(seals[1]));
        assert_eq!(next(&log, Some(4)), NextBuild::Wait);

        log.command(Command::ChunkCommitted(commit(
            seals[0].intent,
            0,
            2,
            (0, 1),
        )));
        assert_eq!(next(&log, None), NextBuild::First(seals[1]));
        assert_eq!(next(&log, Some(2)), NextBuild::First(seals[1]));
        assert_eq!(next(&log, Some(4)), NextBuild::Wait);
        log.command(Command::ChunkCommitted(commit(
            seals[1].intent,
            2,
            4,
            (1, 2),
        )));
        assert_eq!(next(&log, Some(4)), NextBuild::Done);
        assert_eq!(
            next(&log, Some(2)),
            NextBuild::Done,
            "another uploader has committed more"
        );
    }
}
