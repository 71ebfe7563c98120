//! Tests that a scrub removes old entries from the raw bytes of all files.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::LogId;
use pyramid_wal::disk::Disk as _;
use pyramid_wal::disk::sim::SimDisk;
use pyramid_wal::{Config, LogEntry, PurgeMark, Wal, WalDriver};

use super::workload::{IDENTITY, config, new_disk, open_with};

const MARKER: &[u8] = b"a secret";

/// The number of small blocks that fill a segment.
const SEGMENT_BLOCKS: u64 = 6;

struct TestWal {
    disk: SimDisk,
    wal: Wal,
    driver: WalDriver,
    last: LogId,
    now: Duration,
}

impl TestWal {
    /// Opens a log that writes no idle blocks.
    fn open(disk: SimDisk, budget_segments: u64) -> Self {
        let config = Config {
            wal_bytes_max: budget_segments * config().segment_bytes,
            spares_min: 2,
            idle_after: Duration::from_secs(1 << 20),
            ..config()
        };
        let (wal, opened, driver) = open_with(&disk, config).unwrap();
        let last = opened.last.unwrap_or(LogId { term: 1, index: 0 });
        let mut log = Self {
            disk,
            wal,
            driver,
            last,
            now: Duration::ZERO,
        };
        log.turn();
        log
    }

    /// Returns a log that has the marker only in spares and in the tail of its recycled segment.
    fn with_recycled_markers() -> Self {
        let mut log = Self::open(new_disk(), 40);
        (1..3 * SEGMENT_BLOCKS).for_each(|_| log.commit(MARKER));
        for _ in 0..=3 * SEGMENT_BLOCKS / 2 {
            log.commit(b"");
            log.purge();
        }
        let marked = log.marked_files();
        assert!(marked.iter().any(|name| name.starts_with("spare")));
        assert!(marked.iter().any(|name| name.starts_with('0')));
        log
    }

    /// Runs the driver, late enough for any retry.
    fn turn(&mut self) {
        self.now += Duration::from_secs(10);
        self.driver.turn(self.now);
    }

    fn append(&mut self, payload: &'static [u8]) {
        self.last.index += 1;
        let entry = LogEntry {
            id: self.last,
            payload: payload.into(),
        };
        self.wal.append(vec![entry], Box::new(drop)).unwrap();
    }

    /// Writes a block with one entry and its commit mark.
    fn commit(&mut self, payload: &'static [u8]) {
        self.append(payload);
        self.wal.save_committed(self.last).unwrap();
        self.turn();
    }

    fn purge(&mut self) {
        let mark = PurgeMark {
            upto: self.last,
            complete_at: self.last.index,
        };
        self.wal.purge(mark, Box::new(drop)).unwrap();
        self.turn();
    }

    /// Starts to scrub all entries, and returns the target.
    fn scrub(&mut self) -> u64 {
        self.wal.scrub(Some(self.last.index));
        self.turn();
        self.last.index
    }

    fn segments(&self) -> usize {
        let names = self.disk.list("wal").unwrap();
        names.iter().filter(|name| name.starts_with('0')).count()
    }

    /// Returns the files that would hold the marker after a power cut.
    fn marked_files(&self) -> Vec<String> {
        let disk = self.disk.after_power_cut(|_| false);
        let mut names = disk.list("wal").unwrap();
        names.retain(|name| {
            let bytes = disk.contents(&format!("wal/{name}")).unwrap();
            bytes.windows(MARKER.len()).any(|it| it == MARKER)
        });
        names
    }

    /// Returns whether the log reports the scrub as complete, and checks that claim.
    fn is_scrubbed(&self, target: u64) -> bool {
        let is_scrubbed = self.wal.oldest_stored_index() > target;
        assert!(!is_scrubbed || self.marked_files().is_empty());
        is_scrubbed
    }

    /// Appends and purges, and returns whether that has completed the scrub.
    fn advance(&mut self, target: u64) -> bool {
        self.commit(b"");
        self.purge();
        self.is_scrubbed(target)
    }
}

#[test]
fn scrub_removes_spares_and_recycled_tails() {
    for restarts in [false, true] {
        let mut log = TestWal::with_recycled_markers();
        if restarts {
            log = TestWal::open(log.disk.after_kill(), 40);
        }
        // The newest segment started long after this entry, but its file is older.
        let target = 3 * SEGMENT_BLOCKS;
        log.wal.scrub(Some(target));
        log.turn();
        assert!(!log.is_scrubbed(target));
        assert!(log.advance(target));
    }
}

#[test]
fn restart_repeats_only_the_replacement_of_spares() {
    let mut log = TestWal::with_recycled_markers();
    let target = log.scrub();
    assert!(log.advance(target));
    let mut log = TestWal::open(log.disk.after_kill(), 40);
    assert_eq!(log.wal.oldest_stored_index(), 0);
    log.wal.scrub(Some(target));
    log.turn();
    assert!(log.is_scrubbed(target));
    log.commit(b"");
    assert_eq!(log.segments(), 1);
}

#[test]
fn scrub_removes_truncated_entries_above_the_target() {
    let mut log = TestWal::open(new_disk(), 40);
    log.commit(b"");
    let committed = log.last;
    for _ in 0..2 * SEGMENT_BLOCKS {
        log.append(MARKER);
        log.turn();
    }
    log.wal
        .truncate_after(Some(committed), Box::new(drop))
        .unwrap();
    log.last = LogId {
        term: 2,
        ..committed
    };
    log.commit(b"");
    let target = log.scrub();
    assert!(log.advance(target));
}

#[test]
fn rising_target_closes_one_segment_per_purge() {
    let mut log = TestWal::open(new_disk(), 40);
    log.commit(MARKER);
    let first = log.last.index;
    for _ in 0..4 {
        log.scrub();
        log.commit(b"");
    }
    assert_eq!(log.segments(), 2);
    assert_eq!(log.wal.usage().used_bytes, 6 * 4096, "only blocks count");
    let last = log.scrub();
    log.purge();
    assert_eq!([first, last].map(|it| log.is_scrubbed(it)), [true, false]);
    assert!(log.advance(last));
}

#[test]
fn smallest_budgets_are_scrubbed_without_pressure() {
    for budget_segments in 1..=4 {
        let mut log = TestWal::open(new_disk(), budget_segments);
        log.commit(MARKER);
        let mut log = TestWal::open(log.disk.after_kill(), budget_segments);
        let target = log.scrub();
        log.commit(b"");
        assert!(!log.wal.usage().is_under_pressure(), "{budget_segments}");
        log.purge();
        assert!(log.is_scrubbed(target), "{budget_segments}");
    }
}

#[test]
fn closed_segment_uses_no_more_budget_after_a_restart() {
    let mut log = TestWal::open(new_disk(), 40);
    log.commit(MARKER);
    log.scrub();
    log.commit(b"");
    assert_eq!((log.segments(), log.wal.usage().used_bytes), (2, 3 * 4096));
    // With the checkpoint, the closed segment is not replayed.
    for base in [None, Some(log.wal.base(log.last))] {
        let disk = Arc::new(log.disk.after_power_cut(|_| false));
        let (wal, _, _driver) = Wal::open_driven(disk, config(), &IDENTITY, base.as_ref()).unwrap();
        assert_eq!(wal.usage().used_bytes, 3 * 4096);
    }
}

#[test]
fn no_segment_is_closed_beyond_half_of_the_budget() {
    // One segment of the budget is reserved.
    for (budget_segments, segments) in [(4, 2), (5, 3)] {
        let mut log = TestWal::open(new_disk(), budget_segments);
        (0..SEGMENT_BLOCKS).for_each(|_| log.commit(MARKER));
        log.scrub();
        log.commit(b"");
        assert_eq!(log.segments(), segments);
    }
}

#[test]
fn scrub_survives_a_full_disk_at_any_step() {
    for step in 0.. {
        let mut log = TestWal::with_recycled_markers();
        log.disk
            .fail_at(log.disk.operations() + step, io::ErrorKind::StorageFull);
        let target = log.scrub();
        assert!((0..5).any(|_| log.advance(target)), "step {step}");
        if log.disk.failures_hit() == 0 {
            assert!(step > 10, "{step} steps");
            return;
        }
    }
}
