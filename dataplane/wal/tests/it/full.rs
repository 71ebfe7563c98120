//! Tests of the WAL on a full disk and with an exhausted budget.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::LogId;
use pyramid_wal::disk::sim::{OperationKind, SimDisk};
use pyramid_wal::disk::{Disk as _, Volume};
use pyramid_wal::{Config, FatalError, LogEntry, PurgeMark, TurnOutcome, Wal, WalDriver};

use super::workload::{IDENTITY, config, new_disk};

/// Returns one entry that fills half a segment.
fn half_segment_entry(index: u64) -> Vec<LogEntry> {
    let id = LogId { term: 1, index };
    vec![LogEntry {
        id,
        payload: Bytes::from(vec![7; 10_000]),
    }]
}

struct TestWal {
    wal: Wal,
    driver: WalDriver,
    flushed: Arc<AtomicU64>,
    failed: Arc<AtomicU64>,
    next: u64,
}

impl TestWal {
    fn open(disk: &SimDisk, config: Config) -> Self {
        let (wal, opened, driver) =
            Wal::open_driven(Arc::new(disk.clone()), config, &IDENTITY, None).unwrap();
        let next = opened.last.map_or(1, |last| last.index + 1);
        Self {
            wal,
            driver,
            flushed: Arc::default(),
            failed: Arc::default(),
            next,
        }
    }

    fn append(&mut self) {
        let flushed = Arc::clone(&self.flushed);
        let failed = Arc::clone(&self.failed);
        let notify = move |result: io::Result<()>| {
            let count = if result.is_ok() { &flushed } else { &failed };
            count.fetch_add(1, Ordering::Relaxed);
        };
        self.wal
            .append(half_segment_entry(self.next), Box::new(notify))
            .unwrap();
        self.next += 1;
    }

    /// Appends one entry and runs the driver.
    fn write(&mut self) {
        self.append();
        self.turn_at(0);
    }

    fn purge(&self, index: u64) {
        let upto = LogId { term: 1, index };
        self.wal.save_committed(upto).unwrap();
        let purged = PurgeMark {
            upto,
            complete_at: index,
        };
        self.wal
            .purge(purged, Box::new(|result| result.unwrap()))
            .unwrap();
    }

    fn turn_at(&mut self, ms: u64) -> TurnOutcome {
        self.driver.turn(Duration::from_millis(ms))
    }

    fn release_space(&mut self) -> bool {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let turn = async { self.driver.turn(Duration::from_millis(1)) };
        runtime.block_on(async { tokio::join!(self.wal.release_space(), turn).0 })
    }

    fn counts(&self) -> (u64, u64) {
        (
            self.flushed.load(Ordering::Relaxed),
            self.failed.load(Ordering::Relaxed),
        )
    }
}

#[test]
fn full_disk_refuses_appends_and_is_retried() {
    let disk = new_disk();
    disk.set_capacity(Some(24 << 10));
    let mut log = TestWal::open(&disk, config());
    assert!(!log.wal.usage().refuses_appends());
    log.write();
    assert_eq!(
        log.counts(),
        (1, 0),
        "the existing segment is still written"
    );
    assert!(log.wal.usage().refuses_appends() && log.wal.usage().is_under_pressure());
    assert_eq!(
        disk.list("wal").unwrap(),
        ["0000000000000000.wal"],
        "no partial files"
    );

    // An entry that needs the next segment waits instead of failing.
    log.append();
    assert_eq!(
        log.turn_at(50),
        TurnOutcome::Idle(Some(Duration::from_millis(100)))
    );
    let attempts = |disk: &SimDisk| {
        let creates = disk
            .trace()
            .into_iter()
            .filter(|op| op.kind == OperationKind::Create);
        creates.count()
    };
    assert_eq!(attempts(&disk), 1);
    assert_eq!(
        log.turn_at(100),
        TurnOutcome::Idle(Some(Duration::from_millis(300)))
    );
    assert_eq!(attempts(&disk), 2, "the retry delay doubles");
    assert_eq!(log.counts(), (1, 0));

    disk.set_capacity(None);
    log.turn_at(299);
    assert_eq!(log.counts(), (1, 0));
    log.turn_at(300);
    assert_eq!(log.counts(), (2, 0));
    assert!(!log.wal.usage().refuses_appends());
    let reopened = TestWal::open(&disk.after_power_cut(|_| false), config());
    assert_eq!(reopened.next, 3);
}

#[test]
fn enospc_while_creating_a_spare_is_not_fatal() {
    let whole = new_disk();
    TestWal::open(&whole, config()).turn_at(0);
    // Skip the startup operations. The last step of creating a spare makes its name durable.
    let steps = whole.trace().into_iter().enumerate();
    let steps = steps.skip_while(|(_, operation)| !operation.path.contains("spare"));
    let mut tried = 0;
    for (at, operation) in steps {
        let disk = new_disk();
        disk.fail_at(at, io::ErrorKind::StorageFull);
        let mut log = TestWal::open(&disk, config());
        log.append();
        log.write();
        assert_eq!(disk.failures_hit(), 1, "{operation:?}");
        assert_eq!(log.counts(), (1, 0), "{operation:?}");
        assert!(log.wal.usage().refuses_appends(), "{operation:?}");
        log.turn_at(100);
        assert_eq!(log.counts(), (2, 0), "{operation:?}");
        assert!(!log.wal.usage().refuses_appends(), "{operation:?}");
        assert_eq!(
            disk.list("wal").unwrap().len(),
            3,
            "two segments and a spare: {operation:?}"
        );
        tried += 1;
    }
    assert!(tried >= 5, "{tried} steps");
}

/// Fills three segments and starts a fourth, then purges the three.
fn purge_three_segments(disk: &SimDisk, config: Config) -> (TestWal, usize) {
    let mut log = TestWal::open(disk, config);
    for _ in 1..=6 {
        log.write();
    }
    log.purge(5);
    let operations = disk.operations();
    log.turn_at(0);
    (log, operations)
}

#[test]
fn enospc_while_releasing_a_segment_is_not_fatal() {
    // A budget of eight segments keeps one spare, so the purged ones are removed.
    for (wal_bytes_max, kind) in [
        (1 << 20, OperationKind::Rename),
        (8 * (24 << 10), OperationKind::Remove),
    ] {
        let config = Config {
            wal_bytes_max,
            ..config()
        };
        let whole = new_disk();
        let (_log, from) = purge_three_segments(&whole, config);
        let files = whole.list("wal").unwrap().len();
        let steps = whole.trace().into_iter().enumerate().skip(from);
        let steps = steps.filter(|(_, step)| [kind, OperationKind::SyncDir].contains(&step.kind));
        let steps: Vec<_> = steps.collect();
        assert_eq!(steps.len(), 6, "{steps:?}");
        for (at, step) in steps {
            let disk = new_disk();
            disk.fail_at(at, io::ErrorKind::StorageFull);
            let (mut log, _) = purge_three_segments(&disk, config);
            assert_eq!(disk.failures_hit(), 1, "{step:?}");
            assert_ne!(log.turn_at(100), TurnOutcome::Stopped, "{step:?}");
            assert_eq!(disk.list("wal").unwrap().len(), files, "{step:?}");
            log.append();
            log.turn_at(100);
            assert_eq!(log.counts(), (7, 0), "{step:?}");
            let reopened = TestWal::open(&disk.after_power_cut(|_| false), config);
            assert_eq!(reopened.next, 8, "{step:?}");
        }
    }
}

#[test]
fn startup_needs_no_free_space() {
    let disk = new_disk();
    let mut log = TestWal::open(&disk, config());
    for _ in 0..3 {
        log.write();
    }
    // Leave a torn block at the start of a new segment.
    disk.crash_at(disk.operations() + 3);
    log.write();
    assert!(disk.crashed());
    for kept in [false, true] {
        let disk = disk.after_power_cut(|_| kept);
        disk.set_capacity(Some(0));
        let mut log = TestWal::open(&disk, config());
        log.turn_at(0);
        assert_eq!(
            log.wal.entry(half_segment_entry(3)[0].id).unwrap(),
            half_segment_entry(3)[0]
        );
        log.write();
        assert_eq!(log.counts(), (1, 0), "kept {kept}");
    }
}

#[test]
fn exhausted_budget_refuses_then_uses_reserve_then_stops() {
    let four_segments = Config {
        wal_bytes_max: 4 * (24 << 10),
        ..config()
    };
    let disk = new_disk();
    let mut log = TestWal::open(&disk, four_segments);
    let mut refused_at = None;
    let mut pressed_at = None;
    // An entry with its header needs half a segment, and so does the bootstrap block. So 4 + 4
    // segments hold 15 entries.
    for count in 1..=15 {
        log.write();
        assert_eq!(log.counts(), (count, 0));
        let usage = log.wal.usage();
        if usage.is_under_pressure() {
            pressed_at.get_or_insert(usage.used_bytes);
        }
        if usage.refuses_appends() {
            refused_at.get_or_insert(usage.used_bytes);
        }
    }
    // The usage includes the part of the last segment that is reserved for commands.
    assert_eq!(pressed_at, Some((72 << 10) + 1536), "above 70%");
    assert_eq!(refused_at, Some(96 << 10), "above 90%");
    let usage = log.wal.usage();
    assert!(usage.used_bytes * 10 > usage.max_bytes * 19, "{usage:?}");
    log.append();
    assert_eq!(log.turn_at(0), TurnOutcome::Stopped);
    assert_eq!(log.counts(), (15, 1));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    let fatal = runtime.block_on(log.wal.fatal());
    assert!(
        matches!(
            fatal,
            FatalError::BudgetExhausted {
                wal_bytes_max: 98304
            }
        ),
        "{fatal}"
    );

    // A restart with a larger budget is enough to recover.
    let mut log = TestWal::open(&disk.after_kill(), config());
    assert_eq!(log.next, 16);
    log.write();
    assert_eq!(log.counts(), (1, 0));
}

#[test]
fn log_that_is_opened_beyond_its_budget_keeps_its_reserve() {
    let disk = new_disk();
    let mut log = TestWal::open(
        &disk,
        Config {
            wal_bytes_max: 20 * (24 << 10),
            ..config()
        },
    );
    // The bootstrap block and these entries fill ten segments.
    (0..19).for_each(|_| log.write());
    let mut log = TestWal::open(
        &disk.after_kill(),
        Config {
            wal_bytes_max: 2 * (24 << 10),
            ..config()
        },
    );
    assert!(log.wal.usage().refuses_appends());
    (0..8).for_each(|_| log.write());
    assert_eq!(log.counts(), (8, 0));
    log.append();
    assert_eq!(log.turn_at(0), TurnOutcome::Stopped);
}

/// Shrinks the disk to the space that is in use.
fn fill_disk(disk: &SimDisk) {
    let Volume {
        total_bytes,
        free_bytes,
    } = disk.volume().unwrap();
    disk.set_capacity(Some(total_bytes - free_bytes));
}

#[test]
fn write_without_space_releases_a_spare() {
    let config = Config {
        spares_min: 2,
        ..config()
    };
    let disk = new_disk();
    disk.copy_on_write();
    let mut log = TestWal::open(&disk, config);
    log.write();
    assert!(!log.wal.usage().refuses_appends());
    fill_disk(&disk);
    log.write();
    assert_eq!(log.counts(), (2, 0));
    assert!(log.wal.usage().refuses_appends());

    // A purged segment is deleted to free space, not kept as a spare.
    log.purge(1);
    log.turn_at(0);
    assert_eq!(disk.list("wal").unwrap(), ["0000000000006000.wal"]);
    assert!(!log.wal.usage().refuses_appends());
    log.append();
    log.turn_at(1000);
    assert_eq!(log.counts(), (3, 0));
    disk.set_capacity(None);
    let reopened = TestWal::open(&disk.after_power_cut(|_| false), config);
    assert_eq!(reopened.next, 4);
}

#[test]
fn write_without_space_blocks_neither_start_nor_stop() {
    let refused = || {
        let disk = new_disk();
        disk.copy_on_write();
        let mut log = TestWal::open(&disk, config());
        log.write();
        fill_disk(&disk);
        log.append();
        assert!(matches!(log.turn_at(0), TurnOutcome::Idle(Some(_))));
        assert_eq!(log.counts(), (1, 0));
        assert!(log.wal.usage().refuses_appends());
        (disk, log)
    };
    let (disk, mut log) = refused();
    for disk in [disk.after_kill(), disk.after_power_cut(|_| false)] {
        assert_eq!(
            TestWal::open(&disk, config()).next,
            2,
            "nothing of the second entry is written"
        );
    }
    disk.set_capacity(None);
    log.turn_at(1000);
    assert_eq!(log.counts(), (2, 0));
    assert!(!log.wal.usage().refuses_appends());
    assert_eq!(
        TestWal::open(&disk.after_power_cut(|_| false), config()).next,
        3
    );

    let (_disk, mut log) = refused();
    log.wal.stop();
    assert_eq!(log.turn_at(0), TurnOutcome::Stopped);
    drop(log.driver);
    assert_eq!(log.failed.load(Ordering::Relaxed), 1);
}

#[test]
fn enospc_during_append_loses_nothing() {
    let append_four = |log: &mut TestWal| {
        for _ in 1..=4 {
            log.write();
        }
    };
    let whole = new_disk();
    let mut log = TestWal::open(&whole, config());
    let from = whole.operations();
    append_four(&mut log);
    for (at, step) in whole.trace().into_iter().enumerate().skip(from) {
        let disk = new_disk();
        disk.fail_at(at, io::ErrorKind::StorageFull);
        let mut log = TestWal::open(&disk, config());
        append_four(&mut log);
        assert_eq!(disk.failures_hit(), 1, "{step:?}");
        for seconds in 1..=4 {
            log.turn_at(seconds * 1000);
        }
        assert_eq!(log.counts(), (4, 0), "{step:?}");
        let reopened = TestWal::open(&disk.after_power_cut(|_| false), config());
        for index in 1..=4 {
            let entry = half_segment_entry(index).remove(0);
            assert_eq!(reopened.wal.entry(entry.id).unwrap(), entry, "{step:?}");
        }
    }
}

#[test]
fn log_files_stay_within_budget() {
    let config = Config {
        wal_bytes_max: 4 * (24 << 10),
        spares_min: 2,
        ..config()
    };
    let disk = new_disk();
    let mut log = TestWal::open(&disk, config);
    let files = |disk: &SimDisk| disk.list("wal").unwrap().len();
    // An entry needs half a segment, and so does the bootstrap block. These fill three segments.
    for count in 1..=5 {
        log.write();
        assert_eq!(log.counts(), (count, 0));
        assert!(files(&disk) <= 4, "{:?}", disk.list("wal"));
    }
    let room = *log.wal.space().borrow();
    assert!(
        room.is_exhausted && room.append_bytes < 10_000,
        "the last spare is reserved: {room:?}"
    );
    assert!(
        log.wal.usage().refuses_appends(),
        "only commands that free space are accepted"
    );
    assert_eq!(room.bytes, 24 << 10);

    log.purge(4);
    log.turn_at(0);
    assert!(files(&disk) <= 4, "{:?}", disk.list("wal"));
    assert!(
        log.wal.space().borrow().append_bytes >= 24 << 10,
        "there is space again"
    );
    assert!(!log.wal.usage().refuses_appends());
}

fn spares(disk: &SimDisk) -> usize {
    disk.list("wal")
        .unwrap()
        .iter()
        .filter(|name| name.starts_with("spare"))
        .count()
}

#[test]
fn last_spare_is_kept_for_the_next_startup() {
    // A startup needs 16 KiB of this segment, and each small entry takes a block of 4 KiB.
    let config = Config {
        segment_bytes: 1 << 20,
        spares_min: 2,
        ..Config::new(8 << 20, 4 << 10)
    };
    let config = Config {
        block_bytes_max: 6 << 10,
        entry_bytes_max: 10 << 10,
        ..config
    };
    for (left_bytes, spares_kept) in [(16 << 10, 0), (12 << 10, 1), (0, 1)] {
        let disk = SimDisk::new();
        pyramid_wal::create(&disk, &config, &IDENTITY).unwrap();
        let mut log = TestWal::open(&disk, config);
        for index in 1.. {
            let entry = LogEntry {
                id: LogId { term: 1, index },
                payload: Bytes::new(),
            };
            log.wal
                .append(vec![entry], Box::new(|result| result.unwrap()))
                .unwrap();
            log.turn_at(0);
            if log.wal.flushed_lsn() == config.segment_bytes - left_bytes {
                break;
            }
        }
        while log.release_space() {}
        assert_eq!(spares(&disk), spares_kept, "{left_bytes} bytes left");
    }
}

#[test]
fn released_spare_is_recreated_later() {
    let config = Config {
        spares_min: 2,
        ..config()
    };
    let disk = new_disk();
    let mut log = TestWal::open(&disk, config);
    log.turn_at(0);
    assert_eq!(spares(&disk), 2);
    for (left, has_given) in [(1, true), (0, true), (0, false)] {
        let given = log.release_space();
        assert_eq!((spares(&disk), given), (left, has_given));
        assert!(log.wal.usage().refuses_appends());
    }
    log.turn_at(10_000);
    assert_eq!(
        spares(&disk),
        0,
        "the other file gets time to use the space"
    );
    log.turn_at(10_001);
    assert_eq!(spares(&disk), 2);
    assert!(!log.wal.usage().refuses_appends());
}
