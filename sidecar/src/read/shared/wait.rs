//! [`Backlog`]: decides whether a read of history waits for a slower shard, which would otherwise
//! have to read the same records again. This module performs no I/O.

use std::time::Duration;

use pyramid_protocol::{Offset, Position};
use tokio::time::Instant;

use crate::read::stream::ReadStatus;

/// No read waits for a shard that has made no progress for this long. With the default timeout,
/// pushes grow to at most 15 s, and a stall is reported after 30 s.
pub(super) const HUNG_AFTER: Duration = Duration::from_secs(20);

/// A read offers this much before it waits for shards behind it. A smaller backlog is cheap to read
/// twice.
const SMALL_BACKLOG_BYTES: usize = 1 << 20;

/// What a read needs to know about a shard.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShardProgress {
    pub(super) scanned: Position,
    pub(super) is_full: bool,
    pub(super) is_failing: bool,
    pub(super) progress_at: Instant,
}

/// The records that existed when a read started. It waits only within them, so a shard that is
/// slower than the producers cannot keep the others from catching up.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backlog {
    /// The offset after the last of them, once the Writer has reported it.
    end: Option<Offset>,
    offered_bytes: usize,
}

impl Backlog {
    /// Takes the end from the first status that has one.
    pub(super) fn observe(&mut self, status: &ReadStatus) {
        if status.is_live {
            // A read of archived records catches up before the end of the stream.
            self.end = Some(Offset::START);
        } else if status.stream_next > Offset::START {
            self.end.get_or_insert(status.stream_next);
        }
    }

    pub(super) fn record_offer(&mut self, bytes: usize) {
        self.offered_bytes = self.offered_bytes.saturating_add(bytes);
    }

    /// Takes over from another read, whose shards must not wait for longer than they would have.
    pub(super) fn merge(&mut self, other: Self) {
        self.end = self.end.into_iter().chain(other.end).min();
    }

    /// Returns until when a read at `position` waits for the shard's next progress, if it does.
    pub(super) fn wait_until(
        self,
        position: Position,
        shard: ShardProgress,
        now: Instant,
    ) -> Option<Instant> {
        let scanned = shard.scanned;
        let remaining = self.end?.get().saturating_sub(position.offset.get());
        let gap = position.offset.get().checked_sub(scanned.offset.get())?;
        let would_miss = if gap == 0 {
            shard.is_full
        } else {
            self.offered_bytes >= SMALL_BACKLOG_BYTES
        };
        // The wait takes `gap` records and saves reading `remaining` ones, so a shard near the end
        // is never held by one that rebuilds.
        let is_worthwhile = gap < remaining
            && (scanned.stream_id, scanned.epoch) == (position.stream_id, position.epoch);
        let until = shard.progress_at + HUNG_AFTER;
        (would_miss && is_worthwhile && !shard.is_failing && now < until).then_some(until)
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::StreamId;

    use super::*;

    fn at(offset: u64) -> Position {
        Position {
            stream_id: StreamId::new(7).unwrap(),
            epoch: 1,
            offset: Offset::new(offset),
        }
    }

    fn status(end: u64, is_live: bool) -> ReadStatus {
        ReadStatus {
            stream_next: Offset::new(end),
            is_live,
            ..ReadStatus::default()
        }
    }

    fn backlog(end: u64, offered_bytes: usize) -> Backlog {
        let mut backlog = Backlog::default();
        backlog.observe(&status(end, false));
        backlog.record_offer(offered_bytes);
        backlog
    }

    fn shard(offset: u64, is_full: bool) -> ShardProgress {
        ShardProgress {
            scanned: at(offset),
            is_full,
            is_failing: false,
            progress_at: Instant::now(),
        }
    }

    #[test]
    fn read_waits_for_shards_that_are_nearer_than_the_end() {
        let large = backlog(100, SMALL_BACKLOG_BYTES);
        let small = backlog(100, SMALL_BACKLOG_BYTES - 1);
        let mut failing = shard(60, true);
        failing.is_failing = true;
        let mut other_epoch = shard(60, true);
        other_epoch.scanned.epoch = 2;
        for (backlog, offset, shard, expected) in [
            (small, 60, shard(60, true), true),
            (large, 60, shard(60, false), false),
            (large, 60, shard(61, true), false),
            (large, 60, shard(21, false), true),
            (large, 60, shard(20, false), false),
            (small, 60, shard(59, false), false),
            (large, 99, shard(99, true), true),
            (large, 100, shard(100, true), false),
            (large, 60, failing, false),
            (large, 60, other_epoch, false),
        ] {
            let until = backlog.wait_until(at(offset), shard, shard.progress_at);
            assert_eq!(
                until.is_some(),
                expected,
                "{backlog:?}, {offset}, {shard:?}"
            );
        }
    }

    #[test]
    fn wait_ends_when_the_shard_counts_as_hung() {
        let full = shard(0, true);
        let end = full.progress_at + HUNG_AFTER;
        let until = |now| backlog(1, 0).wait_until(at(0), full, now);
        assert_eq!(
            [end - Duration::from_millis(1), end].map(until),
            [Some(end), None]
        );
    }

    #[test]
    fn end_of_a_backlog_never_grows() {
        let mut read = backlog(0, 0);
        read.observe(&status(100, false));
        read.observe(&status(200, false));
        for (other, expected) in [(0, 100), (300, 100), (50, 50)] {
            read.merge(backlog(other, 0));
            assert_eq!(read.end, Some(Offset::new(expected)));
        }
        read.observe(&status(200, true));
        assert_eq!(read.end, Some(Offset::START));
    }
}
