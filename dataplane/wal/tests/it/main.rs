//! Tests of the write-ahead log.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    reason = "tests fail loudly and print their counts"
)]

mod crash;
mod damage;
mod full;
mod partial;
mod scrub;
mod workload;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::LogId;
use pyramid_runtime::SystemEntropy;
use pyramid_wal::disk::sim::{OperationKind, SimDisk};
use pyramid_wal::disk::{Disk, RealDisk};
use pyramid_wal::{
    self as wal, Config, Error, FatalError, LogEntry, PurgeMark, TurnOutcome, Vote, Wal, WalDriver,
    WalIdentity,
};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::workload::{ExpectedLog, new_disk, open};

/// Prints a test's statistics to standard error, bypassing the output capture.
fn print_stats(text: &str) {
    use std::io::Write;

    // A closed standard error cannot be reported anywhere.
    drop(writeln!(std::io::stderr(), "{text}"));
}

/// The value of `PYRAMID_WORKLOADS` in a full run.
const WORKLOADS_FULL: u64 = 500;

/// Returns the number of cases to run: `usual` by default, and otherwise `full` scaled by the ratio
/// of `PYRAMID_WORKLOADS` to [`WORKLOADS_FULL`].
fn cases(usual: u64, full: u64) -> u64 {
    let Some(text) = std::env::var_os("PYRAMID_WORKLOADS") else {
        return usual;
    };
    let workloads = text.to_str().and_then(|text| text.parse::<u64>().ok());
    let workloads = workloads.expect("PYRAMID_WORKLOADS is a number");
    (full * workloads / WORKLOADS_FULL).max(1)
}

// The following test compares a segment with the golden file. Any changed byte is a format change.

const FIRST: &str = "wal/0000000000000000.wal";

const IDENTITY: WalIdentity = WalIdentity {
    cluster_id: *b"a cluster's name",
    node_id: 0x0102_0304_0506_0708,
    disk_id: *b"the volume's id.",
    wal_id: *b"the log's own id",
};

fn config() -> Config {
    Config {
        segment_bytes: 24 << 10,
        block_bytes_max: 8 << 10,
        entry_bytes_max: 4 << 10,
        ..Config::new(1 << 20, 1 << 16)
    }
}

fn entry(term: u64, index: u64, payload: &'static str) -> LogEntry {
    LogEntry {
        id: LogId { term, index },
        payload: Bytes::from_static(payload.as_bytes()),
    }
}

/// Writes every type of frame, in five blocks.
fn write(disk: &SimDisk) {
    wal::create(disk, &config(), &IDENTITY).unwrap();
    let (wal, _, mut driver) = open_golden(disk);
    let done = || Box::new(|result: std::io::Result<()>| result.unwrap());
    let vote = Vote {
        term: 3,
        node_id: IDENTITY.node_id,
        committed: true,
    };
    wal.save_vote(vote, done()).unwrap();
    wal.append(
        vec![
            entry(3, 0, ""),
            entry(3, 1, "one"),
            entry(3, 2, "twelve bytes"),
        ],
        done(),
    )
    .unwrap();
    driver.turn(Duration::ZERO);
    wal.truncate_after(Some(LogId { term: 3, index: 1 }), done())
        .unwrap();
    wal.append(vec![entry(4, 2, "another two")], done())
        .unwrap();
    wal.save_committed(LogId { term: 4, index: 2 }).unwrap();
    driver.turn(Duration::ZERO);
    driver.turn(config().idle_after);
    wal.purge(
        PurgeMark {
            upto: LogId { term: 3, index: 0 },
            complete_at: 9,
        },
        done(),
    )
    .unwrap();
    driver.turn(config().idle_after);
}

fn open_golden(disk: &SimDisk) -> (Wal, wal::InitialState, WalDriver) {
    Wal::open_driven(Arc::new(disk.clone()), config(), &IDENTITY, None).unwrap()
}

#[test]
fn truncation_of_an_empty_log_does_not_prevent_a_start_from_a_checkpoint() {
    let disk = SimDisk::new();
    wal::create(&disk, &config(), &IDENTITY).unwrap();
    let (wal, _, mut driver) = open_golden(&disk);
    let done = || Box::new(|result: std::io::Result<()>| result.unwrap());
    for term in 1.. {
        if wal.flushed_lsn() >= config().segment_bytes {
            break;
        }
        wal.save_vote(
            Vote {
                term,
                node_id: 1,
                committed: false,
            },
            done(),
        )
        .unwrap();
        driver.turn(Duration::ZERO);
    }
    let first = entry(9, 26, "one");
    wal.truncate_after(Some(LogId { term: 1, index: 0 }), done())
        .unwrap();
    wal.append(vec![first.clone()], done()).unwrap();
    driver.turn(Duration::ZERO);
    let base = wal.base(first.id);
    drop((wal, driver));
    let (_, opened, _) =
        Wal::open_driven(Arc::new(disk), config(), &IDENTITY, Some(&base)).unwrap();
    assert_eq!(opened.last, Some(first.id));
}

#[test]
fn segment_matches_golden_file() {
    let disk = SimDisk::new();
    write(&disk);
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/segment_v1.bin");
    if std::env::var_os("UPDATE_GENERATED").is_some() {
        std::fs::write(&path, disk.contents(FIRST).unwrap()).unwrap();
    }
    let golden = std::fs::read(&path).unwrap();
    assert!(
        disk.contents(FIRST).unwrap() == golden,
        "the bytes of a segment have changed"
    );

    let fresh = SimDisk::new();
    wal::create(&fresh, &config(), &IDENTITY).unwrap();
    fresh.damage(FIRST, |bytes| *bytes = golden).unwrap();
    let (wal, opened, _driver) = open_golden(&fresh);
    assert_eq!((opened.report.blocks, opened.report.entries), (5, 4));
    let found = ExpectedLog::read(&wal, &opened);
    let expected = ExpectedLog {
        vote: Some(Vote {
            term: 3,
            node_id: IDENTITY.node_id,
            committed: true,
        }),
        committed: Some(LogId { term: 4, index: 2 }),
        purged: Some(PurgeMark {
            upto: LogId { term: 3, index: 0 },
            complete_at: 9,
        }),
        entries: [entry(3, 1, "one"), entry(4, 2, "another two")]
            .map(|entry| (entry.id.index, entry))
            .into(),
    };
    assert_eq!(found, expected);
}

#[test]
fn checkpoint_is_usable_after_a_purge_mark_is_lost() {
    let disk = SimDisk::new();
    wal::create(&disk, &config(), &IDENTITY).unwrap();
    let (wal, _, mut driver) = open_golden(&disk);
    let ids: Vec<_> = (0..12)
        .map(|index| LogId {
            term: 1 + index / 2,
            index,
        })
        .collect();
    for id in &ids {
        let entry = LogEntry {
            id: *id,
            payload: Bytes::from(vec![1; 3 << 10]),
        };
        wal.append(vec![entry], Box::new(drop)).unwrap();
        driver.turn(Duration::ZERO);
    }
    wal.purge(
        PurgeMark {
            upto: ids[3],
            complete_at: 3,
        },
        Box::new(drop),
    )
    .unwrap();
    let base = wal.base(ids[11]);

    let killed = Arc::new(disk.after_kill());
    let (reopened, opened, _driver) =
        Wal::open_driven(killed, config(), &IDENTITY, Some(&base)).unwrap();
    assert!(
        opened.purged.is_none() && opened.report.entries < 12,
        "{opened:?}"
    );
    let found = reopened.entries(0..12, None).unwrap();
    assert_eq!(found.iter().map(|entry| entry.id).collect::<Vec<_>>(), ids);

    driver.turn(Duration::ZERO);
    assert_eq!(wal.base(ids[11]).terms, [ids[4], ids[6], ids[8], ids[10]]);
}

#[test]
fn segments_that_start_with_an_idle_block_are_freed() {
    let disk = new_disk();
    let (wal, _, mut driver) = open(&disk).unwrap();
    let mut now = Duration::ZERO;
    let mut flush_and_idle = || {
        driver.turn(now);
        now += Duration::from_millis(10);
        driver.turn(now);
    };
    // A small entry and its idle block take a third of a segment, so segments 1 to 12 start with an
    // idle block. The large entry 37 starts segment 13, where a scan from a checkpoint begins.
    let entry = |index: u64| LogEntry {
        id: LogId { term: 1, index },
        payload: Bytes::from(vec![index as u8; if index < 36 { 3000 } else { 10_000 }]),
    };
    // In segment 10, the first purge mark precedes the first entry.
    for (first, last, purged, oldest) in [(1, 30, 16, 5), (31, 37, 31, 10)] {
        for index in first..=last {
            wal.append(vec![entry(index)], Box::new(|result| result.unwrap()))
                .unwrap();
            flush_and_idle();
        }
        let mark = PurgeMark {
            upto: entry(purged).id,
            complete_at: purged,
        };
        wal.purge(mark, Box::new(|result| result.unwrap())).unwrap();
        flush_and_idle();
        let name = format!("{:016x}.wal", oldest * workload::config().segment_bytes);
        assert_eq!(disk.list("wal").unwrap().into_iter().min(), Some(name));

        let expected: Vec<_> = (purged + 1..=last).map(entry).collect();
        assert_eq!(wal.entries(0..u64::MAX, None).unwrap(), expected);
        let base = wal.base(entry(last).id);
        for base in [None, Some(&base)] {
            for crashed in [disk.after_kill(), disk.after_power_cut(|_| false)] {
                let config = workload::config();
                let identity = &workload::IDENTITY;
                let (reopened, opened, _driver) =
                    Wal::open_driven(Arc::new(crashed), config, identity, base).unwrap();
                assert_eq!(opened.purged, Some(mark));
                assert_eq!(reopened.entries(0..u64::MAX, None).unwrap(), expected);
            }
        }
    }
}

#[test]
fn append_takes_one_sync_however_slow_the_disk() {
    let config = Config {
        segment_bytes: 128 << 10,
        ..config()
    };
    for sync_time in [0, 3, 50, 500].map(Duration::from_millis) {
        let disk = SimDisk::new();
        wal::create(&disk, &config, &IDENTITY).unwrap();
        let disk = disk.after_kill();
        let (wal, _, mut driver) =
            Wal::open_driven(Arc::new(disk.clone()), config, &IDENTITY, None).unwrap();
        let before = disk.segment_syncs();
        let syncs = || (disk.segment_syncs() - before) as u32;
        // The clock advances with each sync, and with the pauses of the producer.
        let mut turn = |paused: Duration| driver.turn_with_clock(|| sync_time * syncs() + paused);
        let mut paused = Duration::ZERO;
        for index in 1..=10 {
            wal.append(vec![small_entry(index)], Box::new(|result| result.unwrap()))
                .unwrap();
            let idle_at = sync_time * index as u32 + paused + Duration::from_millis(100);
            assert_eq!(
                turn(paused),
                TurnOutcome::Idle(Some(idle_at)),
                "{sync_time:?}"
            );
            paused += Duration::from_millis(99);
            turn(paused);
        }
        assert_eq!(syncs(), 10, "{sync_time:?}");
        assert_eq!(
            turn(paused + Duration::from_millis(1)),
            TurnOutcome::Idle(None)
        );
        assert_eq!(syncs(), 11, "the idle block, with syncs of {sync_time:?}");
    }
}

// The log remembers where it ended at startup until its volume has been compared with the bucket.

fn append(wal: &Wal, driver: &mut WalDriver, indexes: std::ops::RangeInclusive<u64>) {
    for index in indexes {
        // Three such entries fill a segment.
        let payload = Bytes::from(vec![1; 7 << 10]);
        let entry = LogEntry {
            id: LogId { term: 1, index },
            payload,
        };
        wal.append(vec![entry], Box::new(|result| result.unwrap()))
            .unwrap();
        driver.turn(Duration::ZERO);
    }
}

fn opened_at(disk: &SimDisk) -> Option<u64> {
    open(disk).unwrap().1.opened_at
}

#[test]
fn opened_at_is_from_first_open_since_last_comparison() {
    let disk = new_disk();
    let mut seen = Vec::new();
    for (indexes, is_compared) in [
        (1..=2, false),
        (3..=5, false),
        (6..=9, true),
        (10..=14, false),
        (15..=15, false),
    ] {
        let (wal, opened, mut driver) = open(&disk).unwrap();
        seen.push(opened.opened_at);
        if is_compared {
            wal.mark_verified(Box::new(|result| result.unwrap()))
                .unwrap();
        }
        append(&wal, &mut driver, indexes);
    }
    assert_eq!(seen, [None, Some(2), Some(2), Some(9), Some(9)]);
}

#[test]
fn acknowledged_comparison_survives_power_cut() {
    let disk = new_disk();
    let (wal, _, mut driver) = open(&disk).unwrap();
    append(&wal, &mut driver, 1..=2);
    drop((wal, driver));

    let (wal, opened, mut driver) = open(&disk).unwrap();
    assert_eq!(opened.opened_at, Some(2));
    append(&wal, &mut driver, 3..=4);
    let is_flushed = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_flushed);
    let on_flushed = Box::new(move |result: std::io::Result<()>| {
        flag.store(result.is_ok(), Ordering::Relaxed);
    });
    wal.mark_verified(on_flushed).unwrap();
    assert!(!is_flushed.load(Ordering::Relaxed));
    assert_eq!(opened_at(&disk.after_power_cut(|_| false)), Some(2));
    driver.turn(Duration::ZERO);
    assert!(is_flushed.load(Ordering::Relaxed));
    assert_eq!(opened_at(&disk.after_power_cut(|_| false)), Some(4));

    // A repeated comparison changes nothing, so nothing is written.
    let operations = disk.operations();
    wal.mark_verified(Box::new(|result| result.unwrap()))
        .unwrap();
    driver.turn(Duration::ZERO);
    assert_eq!(disk.operations(), operations);
}

// The following tests run the driver as a single task on a paused clock, as the simulation does.

fn small_entry(index: u64) -> LogEntry {
    LogEntry {
        id: LogId { term: 1, index },
        payload: Bytes::from_static(b"payload"),
    }
}

#[tokio::test(start_paused = true)]
async fn task_flushes_then_writes_one_idle_block() {
    let disk = new_disk();
    let (wal, _, driver) = open(&disk).unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(driver.run(Duration::ZERO));
    let mut flushed = wal.flushed();
    let (notify, flush_result) = oneshot::channel();
    let started = Instant::now();
    wal.append(
        vec![small_entry(1)],
        Box::new(move |result| notify.send(result.is_ok()).unwrap()),
    )
    .unwrap();
    assert!(flush_result.await.unwrap());
    flushed
        .wait_for(|last| *last == Some(small_entry(1).id))
        .await
        .unwrap();
    assert_eq!(started.elapsed(), Duration::ZERO, "no timer delays a flush");

    let writes = || {
        let trace = disk.trace().into_iter();
        trace
            .filter(|op| op.kind == OperationKind::Write && op.path.starts_with("wal/0"))
            .count()
    };
    let before = writes();
    tokio::time::advance(Duration::from_millis(1)).await;
    assert_eq!(writes(), before);
    for _ in 0..100 {
        tokio::time::advance(Duration::from_millis(1)).await;
        tokio::task::yield_now().await;
    }
    assert_eq!(writes(), before + 1, "one idle block, then nothing");

    drop((wal, flushed));
    tasks.join_next().await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn failed_sync_is_reported_to_all_waiters() {
    let disk = new_disk();
    let (wal, _, driver) = open(&disk).unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(driver.run(Duration::ZERO));
    tokio::task::yield_now().await;
    disk.fail_at(disk.operations() + 1, std::io::ErrorKind::Other);
    let (notify, flush_result) = oneshot::channel();
    wal.append(
        vec![small_entry(1)],
        Box::new(move |result| notify.send(result.is_err()).unwrap()),
    )
    .unwrap();
    let fatal = wal.fatal().await;
    assert!(flush_result.await.unwrap());
    assert!(
        matches!(&fatal, FatalError::Io { action: "sync", .. }),
        "{fatal}"
    );
    assert_eq!(*wal.flushed().borrow(), None);
    let refused = wal.append(vec![small_entry(2)], Box::new(|_| ()));
    assert!(matches!(refused, Err(Error::Stopped)));
    tasks.join_next().await.unwrap().unwrap();
    assert!(wal.close().is_err());
}

#[test]
fn limited_reads_in_sequence_read_each_block_once() {
    let disk = SimDisk::new();
    let config = Config {
        cache_bytes_max: 0,
        ..config()
    };
    wal::create(&disk, &config, &IDENTITY).unwrap();
    let (wal, _, mut driver) =
        Wal::open_driven(Arc::new(disk.clone()), config, &IDENTITY, None).unwrap();
    let payload = Bytes::from(vec![7; 1_800]);
    let entry = |index| LogEntry {
        id: LogId { term: 1, index },
        payload: payload.clone(),
    };
    let all: Vec<LogEntry> = (0..8).map(entry).collect();
    for block in all.chunks(2) {
        wal.append(block.to_vec(), Box::new(|result| result.unwrap()))
            .unwrap();
        driver.turn(Duration::ZERO);
    }
    disk.take_reads();
    // The limit has room for three entries.
    let reads = [0, 2, 4].map(|start| wal.entries(start..6, Some(6_000)).unwrap());
    assert_eq!(reads, [&all[0..2], &all[2..4], &all[4..6]]);
    let bytes = disk.take_reads().bytes;
    assert!((6 * 1_800..8 * 1_800).contains(&bytes), "{bytes}");
}

// The following tests run the log in a real directory, with its own threads.

/// Each entry has its own write and sync.
const ENTRIES: u64 = 400;

fn real_config() -> Config {
    Config {
        segment_bytes: 1 << 20,
        block_bytes_max: 1 << 16,
        entry_bytes_max: 1 << 16,
        ..Config::new(64 << 20, 1 << 16)
    }
}

/// Creates an empty log in a real directory.
fn create_real(root: &Path) -> (Arc<dyn Disk>, WalIdentity) {
    let disk = Arc::new(RealDisk::open(root).unwrap());
    let identity = WalIdentity::generate([1; 16], 1, &SystemEntropy);
    wal::create(&*disk, &real_config(), &identity).unwrap();
    (disk, identity)
}

fn varied_entry(index: u64) -> LogEntry {
    let len = usize::try_from(index * 37 % 9000).unwrap();
    LogEntry {
        id: LogId {
            term: 1 + index / 100,
            index,
        },
        payload: Bytes::from(vec![u8::try_from(index % 251).unwrap(); len]),
    }
}

#[test]
fn flushed_entries_survive_restart() {
    let root = tempfile::tempdir().unwrap();
    let (disk, identity) = create_real(root.path());
    let (wal, opened) = Wal::open(disk, real_config(), &identity, None).unwrap();
    assert_eq!((opened.last, opened.vote), (None, None));

    let (notify, flushes) = mpsc::channel();
    let vote = Vote {
        term: 9,
        node_id: 1,
        committed: true,
    };
    wal.save_vote(vote, Box::new(|result| result.unwrap()))
        .unwrap();
    for index in 1..=ENTRIES {
        let notify = notify.clone();
        let on_flushed = Box::new(move |result: std::io::Result<()>| {
            result.unwrap();
            notify.send(index).unwrap();
        });
        // Alternate between the two append methods.
        if index % 3 == 0 {
            wal.append(vec![varied_entry(index)], on_flushed).unwrap();
        } else {
            wal.append_on(
                wal::WriteThread::Caller,
                vec![varied_entry(index)],
                on_flushed,
            )
            .unwrap();
        }
        assert_eq!(
            wal.entry(varied_entry(index).id).unwrap(),
            varied_entry(index),
            "readable immediately"
        );
    }
    let order: Vec<u64> = (1..=ENTRIES).map(|_| flushes.recv().unwrap()).collect();
    assert_eq!(order, (1..=ENTRIES).collect::<Vec<_>>());
    assert_eq!(*wal.flushed().borrow(), Some(varied_entry(ENTRIES).id));
    let committed = varied_entry(ENTRIES - 10).id;
    wal.save_committed(committed).unwrap();
    let purged = PurgeMark {
        upto: varied_entry(10).id,
        complete_at: 17,
    };
    wal.purge(purged, Box::new(|result| result.unwrap()))
        .unwrap();
    let state = wal.log_state();
    wal.close().unwrap();
    wal.close().unwrap();
    drop(wal);

    let disk = Arc::new(RealDisk::open(root.path()).unwrap());
    let (wal, opened) = Wal::open(disk, real_config(), &identity, None).unwrap();
    assert_eq!(opened.report.torn, None);
    assert_eq!(
        (
            opened.vote,
            opened.committed,
            opened.purged,
            opened.last,
            opened.first_index
        ),
        (
            Some(vote),
            Some(committed),
            Some(purged),
            Some(varied_entry(ENTRIES).id),
            Some(11)
        )
    );
    assert_eq!(wal.log_state(), state);
    let all: Vec<LogEntry> = (11..=ENTRIES).map(varied_entry).collect();
    assert_eq!(wal.entries(0..u64::MAX, None).unwrap(), all);
    let mut prefixes = Vec::new();
    while prefixes.len() < all.len() {
        let next = 11 + u64::try_from(prefixes.len()).unwrap();
        let some = wal.entries(next..5000, Some(20_000)).unwrap();
        assert!(
            !some.is_empty() && some.len() < all.len() / 2,
            "{} entries",
            some.len()
        );
        prefixes.extend(some);
    }
    assert_eq!(prefixes, all);
    assert!(
        wal.usage().used_bytes > real_config().segment_bytes,
        "the log spans several segments"
    );
    wal.close().unwrap();
}

#[test]
fn inline_append_completes_before_returning() {
    let root = tempfile::tempdir().unwrap();
    let (disk, identity) = create_real(root.path());
    let (wal, _) = Wal::open(disk, real_config(), &identity, None).unwrap();
    // The log's own thread may be busy writing, so allow several attempts.
    let is_inline = (1..=100).any(|index| {
        let (notify, flushed) = mpsc::channel();
        wal.append_on(
            wal::WriteThread::Caller,
            vec![varied_entry(index)],
            Box::new(move |done| notify.send(done).unwrap()),
        )
        .unwrap();
        let done = flushed.try_recv().ok();
        let is_done = done.is_some();
        done.unwrap_or_else(|| flushed.recv().unwrap()).unwrap();
        if !is_done {
            // The log's thread is still in the turn that ran the callback, and this thread may have
            // preempted it. An immediate attempt could fail in the same way every time.
            #[expect(clippy::disallowed_methods, reason = "this test has no runtime")]
            std::thread::sleep(Duration::from_millis(10 * index));
        }
        is_done
    });
    assert!(is_inline);
    wal.close().unwrap();
}
