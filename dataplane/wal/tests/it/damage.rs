//! Tests of corruption at rest. Damage to each class of bytes must lead to a specific outcome.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use OpenOutcome::{Quarantines, RefusesNewer, RefusesOtherReplica, ServesAll, Truncates};
use bytes::Bytes;
use pyramid_protocol::LogId;
use pyramid_wal::disk::Disk as _;
use pyramid_wal::disk::sim::SimDisk;
use pyramid_wal::{self as wal, LogEntry, OpenError, Vote, Wal, WalIdentity};

use super::cases;
use super::workload::{IDENTITY, config, new_disk, open};
use crate::print_stats;

/// The result of opening a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OpenOutcome {
    /// Every entry is present, and nothing was truncated.
    ServesAll,
    /// This many entries are truncated at this LSN.
    Truncates { at_lsn: u64, entries: usize },
    /// Acknowledged data is damaged at this LSN. Nothing was written.
    Quarantines(u64),
    /// The log belongs to another replica. Nothing was written.
    RefusesOtherReplica,
    /// A newer version wrote the log. Nothing was written.
    RefusesNewer(u64),
}

const FIRST_SEGMENT: &str = "wal/0000000000000000.wal";
const SECOND_SEGMENT: &str = "wal/0000000000006000.wal";
const ENTRIES: u64 = 5;

fn entry(index: u64) -> LogEntry {
    let len = [0, 100, 203, 5000, 9000, 300, 40, 50][usize::try_from(index).unwrap()];
    let byte = u8::try_from(index).unwrap();
    LogEntry {
        id: LogId { term: 2, index },
        payload: Bytes::from(vec![0xa0 | byte; len]),
    }
}

/// ```text
///     0  bootstrap     head 64..232
///  4096  A             head 4160, vote 4328, entry 1 at 4384, entry 2 at 4520..4760
///  8192  B             entry 3, two pages
/// 16384  the gap: C does not fit
/// 24576  C             head, entry 4, three pages
/// 36864  D             entry 5
/// 40960  idle block
/// 45056  free
/// ```
fn whole_log() -> SimDisk {
    let disk = new_disk();
    let (wal, _, mut driver) = open(&disk).unwrap();
    let vote = Vote {
        term: 2,
        node_id: 5,
        committed: true,
    };
    wal.save_vote(vote, Box::new(|result| result.unwrap()))
        .unwrap();
    for block in [1..=2, 3..=3, 4..=4, 5..=5] {
        let entries = block.map(entry).collect();
        wal.append(entries, Box::new(|result| result.unwrap()))
            .unwrap();
        driver.turn(Duration::ZERO);
    }
    driver.turn(Duration::from_millis(2));
    assert_eq!(wal.usage().used_bytes, 45056);
    assert_eq!(wal.flushed().borrow().unwrap(), entry(ENTRIES).id);
    disk.after_power_cut(|_| false)
}

fn open_outcome(disk: &SimDisk) -> OpenOutcome {
    open_outcome_for(disk, &IDENTITY, ENTRIES)
}

fn open_outcome_for(disk: &SimDisk, identity: &WalIdentity, written: u64) -> OpenOutcome {
    let disk = disk.after_kill();
    let opened = Wal::open_driven(Arc::new(disk.clone()), config(), identity, None);
    if opened.is_err() {
        assert_eq!(disk.operations(), 0, "a refusal writes nothing");
    }
    match opened {
        Ok((wal, opened, _)) => {
            let found = wal.entries(0..u64::MAX, None).unwrap();
            let kept = found.len();
            let all: Vec<LogEntry> = (1..=written).map(entry).collect();
            assert_eq!(
                found,
                all[..kept],
                "the entries read must equal those written"
            );
            let entries = all.len() - kept;
            match opened.report.torn {
                Some(torn) => Truncates {
                    at_lsn: torn.at_lsn,
                    entries,
                },
                None => {
                    assert_eq!(entries, 0, "entries were lost silently");
                    ServesAll
                }
            }
        }
        Err(OpenError::Quarantined { at_lsn, .. }) => Quarantines(at_lsn),
        Err(OpenError::OtherReplica { .. }) => RefusesOtherReplica,
        Err(OpenError::Unsupported { at_lsn }) => RefusesNewer(at_lsn),
        Err(error @ (OpenError::Io { .. } | OpenError::SegmentBytes { .. })) => panic!("{error}"),
    }
}

#[test]
#[expect(clippy::too_many_lines, reason = "one row for each part of the log")]
fn every_flipped_bit_gets_its_verdict() {
    let disk = whole_log();
    let idle_is_cut = Truncates {
        at_lsn: 40960,
        entries: 0,
    };
    let table: &[(&str, &str, Range<usize>, OpenOutcome)] = &[
        ("bootstrap: header", FIRST_SEGMENT, 0..64, Quarantines(0)),
        (
            "bootstrap: frame header",
            FIRST_SEGMENT,
            64..96,
            Quarantines(0),
        ),
        ("bootstrap: WAL id", FIRST_SEGMENT, 96..112, Quarantines(0)),
        (
            "bootstrap: cluster id, node id, disk id",
            FIRST_SEGMENT,
            112..152,
            Quarantines(0),
        ),
        ("bootstrap: marks", FIRST_SEGMENT, 152..232, Quarantines(0)),
        ("bootstrap: zeros", FIRST_SEGMENT, 232..260, ServesAll),
        ("A: header", FIRST_SEGMENT, 4096..4160, Quarantines(4096)),
        ("A: head", FIRST_SEGMENT, 4160..4328, Quarantines(4096)),
        ("A: vote", FIRST_SEGMENT, 4328..4384, Quarantines(4096)),
        (
            "A: frame header of an entry",
            FIRST_SEGMENT,
            4384..4416,
            Quarantines(4096),
        ),
        ("A: payload", FIRST_SEGMENT, 4416..4516, Quarantines(4096)),
        (
            "A: zeros between frames",
            FIRST_SEGMENT,
            4516..4520,
            ServesAll,
        ),
        (
            "A: the next frame header",
            FIRST_SEGMENT,
            4520..4552,
            Quarantines(4096),
        ),
        (
            "A: the next payload",
            FIRST_SEGMENT,
            4552..4755,
            Quarantines(4096),
        ),
        (
            "A: zeros after the frames",
            FIRST_SEGMENT,
            4755..4800,
            ServesAll,
        ),
        ("A: the last zeros", FIRST_SEGMENT, 8180..8192, ServesAll),
        ("B: header", FIRST_SEGMENT, 8192..8256, Quarantines(8192)),
        (
            "B: the second page",
            FIRST_SEGMENT,
            12288..12300,
            Quarantines(8192),
        ),
        (
            "the gap: where a header would be",
            FIRST_SEGMENT,
            16384..16448,
            ServesAll,
        ),
        ("the gap: its end", FIRST_SEGMENT, 24570..24576, ServesAll),
        ("C: header", SECOND_SEGMENT, 0..64, Quarantines(16384)),
        ("C: head", SECOND_SEGMENT, 64..232, Quarantines(24576)),
        (
            "C: frame header",
            SECOND_SEGMENT,
            232..264,
            Quarantines(24576),
        ),
        (
            "C: the last payload",
            SECOND_SEGMENT,
            9250..9264,
            Quarantines(24576),
        ),
        (
            "D: header",
            SECOND_SEGMENT,
            12288..12352,
            Quarantines(36864),
        ),
        ("D: frame", SECOND_SEGMENT, 12352..12684, Quarantines(36864)),
        ("D: zeros", SECOND_SEGMENT, 12684..12700, ServesAll),
        ("idle: header", SECOND_SEGMENT, 16384..16448, idle_is_cut),
        ("idle: frame", SECOND_SEGMENT, 16448..16480, idle_is_cut),
        ("idle: zeros", SECOND_SEGMENT, 16480..16500, ServesAll),
        (
            "free: first page",
            SECOND_SEGMENT,
            20480..20544,
            Truncates {
                at_lsn: 45056,
                entries: 0,
            },
        ),
        (
            "free: last byte",
            SECOND_SEGMENT,
            24575..24576,
            Truncates {
                at_lsn: 45056,
                entries: 0,
            },
        ),
        ("a spare", "wal/spare-1.wal", 0..64, ServesAll),
    ];
    assert_eq!(open_outcome(&disk), ServesAll);
    // A default run flips one bit per byte, and varies the bit from byte to byte.
    let bits_per_byte = usize::try_from(cases(1, 8)).unwrap();
    let mut flips = 0;
    for (class, path, range, expected) in table {
        for byte in range.clone() {
            for bit in (byte..byte + bits_per_byte).map(|bit| bit % 8) {
                let disk = disk.after_kill();
                disk.damage(path, |bytes| bytes[byte] ^= 1 << bit).unwrap();
                assert_eq!(
                    open_outcome(&disk),
                    *expected,
                    "{class}: byte {byte}, bit {bit}"
                );
                flips += 1;
            }
        }
    }
    print_stats(&format!(
        "damage to the log: {flips} flipped bits in {} classes",
        table.len()
    ));
    assert!(
        flips > 1_250 * bits_per_byte,
        "too little coverage: {flips}"
    );
}

#[test]
fn entry_is_read_without_earlier_blocks() {
    let disk = whole_log();
    let (wal, _, _driver) = open(&disk).unwrap();
    // This range is the payload of entry 1, in block A.
    disk.damage(FIRST_SEGMENT, |bytes| bytes[4416] ^= 1)
        .unwrap();
    assert!(wal.entry(entry(1).id).is_err());
    assert_eq!(wal.entry(entry(3).id).unwrap(), entry(3));
}

#[test]
fn damaged_unacknowledged_block_is_truncated() {
    let disk = whole_log();
    let (wal, _, mut driver) = open(&disk).unwrap();
    // Crash between the write and the sync.
    disk.crash_at(disk.operations() + 1);
    wal.append(
        vec![entry(6), entry(7)],
        Box::new(|result| assert!(result.is_err())),
    )
    .unwrap();
    driver.turn(Duration::ZERO);
    assert!(disk.crashed());
    let disk = disk.after_kill();
    assert_eq!(open_outcome_for(&disk, &IDENTITY, 7), ServesAll);
    for byte in (20480..20544).chain(20544 + 168..20544 + 168 + 72) {
        let disk = disk.after_kill();
        disk.damage(SECOND_SEGMENT, |bytes| bytes[byte] ^= 1)
            .unwrap();
        let expected = Truncates {
            at_lsn: 45056,
            entries: 2,
        };
        assert_eq!(
            open_outcome_for(&disk, &IDENTITY, 7),
            expected,
            "byte {byte}"
        );
        let after = disk.after_kill();
        drop(open(&after).unwrap());
        assert_eq!(
            open_outcome(&after),
            ServesAll,
            "the log is truncated only once"
        );
    }
}

#[test]
fn segment_of_wrong_length_is_damaged() {
    let disk = whole_log();
    for (path, start) in [(FIRST_SEGMENT, 0), (SECOND_SEGMENT, 24576)] {
        for len in [0, 1, 4096, 20480, 24575, 24577] {
            let disk = disk.after_kill();
            disk.damage(path, |bytes| bytes.resize(len, 0)).unwrap();
            assert_eq!(
                open_outcome(&disk),
                Quarantines(start),
                "{path} with {len} bytes"
            );
        }
    }
}

#[test]
fn zeroed_range_before_flushed_data_is_damage() {
    let disk = whole_log();
    for (path, range, expected) in [
        (FIRST_SEGMENT, 0..512, Quarantines(0)),
        (FIRST_SEGMENT, 0..24576, Quarantines(0)),
        (FIRST_SEGMENT, 4096..8192, Quarantines(4096)),
        (FIRST_SEGMENT, 4608..5120, Quarantines(4096)),
        (FIRST_SEGMENT, 8192..24576, Quarantines(8192)),
        (SECOND_SEGMENT, 0..512, Quarantines(16384)),
        (SECOND_SEGMENT, 512..1024, Quarantines(24576)),
        (SECOND_SEGMENT, 0..16384, Quarantines(16384)),
        (SECOND_SEGMENT, 12288..16384, Quarantines(36864)),
        (SECOND_SEGMENT, 16384..20480, ServesAll),
    ] {
        let disk = disk.after_kill();
        disk.damage(path, |bytes| bytes[range.clone()].fill(0))
            .unwrap();
        assert_eq!(open_outcome(&disk), expected, "{path} {range:?}");
    }
}

#[test]
fn misplaced_blocks_are_never_accepted() {
    let disk = whole_log();
    let first = disk.contents(FIRST_SEGMENT).unwrap();
    let second = disk.contents(SECOND_SEGMENT).unwrap();
    let copy = |from: &[u8], path: &str, at: usize| {
        let disk = disk.after_kill();
        disk.damage(path, |bytes| {
            bytes[at..at + from.len()].copy_from_slice(from);
        })
        .unwrap();
        open_outcome(&disk)
    };
    let a = &first[4096..8192];
    let d = &second[12288..16384];
    assert_eq!(copy(a, FIRST_SEGMENT, 8192), Quarantines(8192), "A twice");
    assert_eq!(
        copy(d, FIRST_SEGMENT, 8192),
        Quarantines(8192),
        "D where B was"
    );
    assert_eq!(
        copy(d, SECOND_SEGMENT, 0),
        Quarantines(16384),
        "D where C was"
    );
    assert_eq!(copy(a, FIRST_SEGMENT, 16384), ServesAll, "A in the gap");
    let cut = Truncates {
        at_lsn: 45056,
        entries: 0,
    };
    assert_eq!(copy(d, SECOND_SEGMENT, 20480), cut, "D again after the end");
}

#[test]
fn stale_segment_before_a_newer_one_is_damage() {
    let disk = whole_log();
    for older in [4096, 8192] {
        let disk = disk.after_kill();
        disk.damage(FIRST_SEGMENT, |bytes| bytes[older..].fill(0))
            .unwrap();
        assert_eq!(open_outcome(&disk), Quarantines(older as u64));
    }
}

#[test]
fn missing_segment_before_a_newer_one_is_damage() {
    let disk = whole_log();
    disk.lose(FIRST_SEGMENT).unwrap();
    assert_eq!(open_outcome(&disk), Quarantines(0));
    disk.lose(SECOND_SEGMENT).unwrap();
    assert_eq!(open_outcome(&disk), Quarantines(0), "no segment at all");

    let disk = whole_log();
    let (wal, _, mut driver) = open(&disk).unwrap();
    let large = LogEntry {
        payload: Bytes::from(vec![1; 9000]),
        ..entry(6)
    };
    wal.append(vec![large], Box::new(|result| result.unwrap()))
        .unwrap();
    driver.turn(Duration::ZERO);
    disk.lose(SECOND_SEGMENT).unwrap();
    assert_eq!(open_outcome(&disk), Quarantines(16384));
}

/// With no later block and no checkpoint, a scan has nothing to compare with.
#[test]
fn lost_tail_looks_like_a_clean_end() {
    let disk = whole_log();
    disk.damage(SECOND_SEGMENT, |bytes| bytes[12288..].fill(0))
        .unwrap();
    let (_wal, opened, _driver) = open(&disk).unwrap();
    assert_eq!((opened.last, opened.report.torn), (Some(entry(4).id), None));

    // A recycled segment also holds old blocks, so these prove nothing.
    let disk = whole_log();
    let first = disk.contents(FIRST_SEGMENT).unwrap();
    disk.damage(SECOND_SEGMENT, |bytes| *bytes = first).unwrap();
    let (_wal, opened, _driver) = open(&disk).unwrap();
    assert_eq!((opened.last, opened.report.torn), (Some(entry(3).id), None));
}

#[test]
fn renamed_but_unwritten_segment_is_not_a_torn_tail() {
    let disk = whole_log();
    let older = disk.contents(FIRST_SEGMENT).unwrap();
    let file = disk.create("wal/000000000000c000.wal").unwrap();
    file.write_at(&older, 0).unwrap();
    file.sync().unwrap();
    disk.sync_dir("wal").unwrap();
    assert_eq!(open_outcome(&disk), ServesAll);
}

#[test]
fn segment_size_mismatch_is_distinguished_from_damage() {
    let opens = |disk: SimDisk, segment_bytes| {
        let config = wal::Config {
            segment_bytes,
            ..config()
        };
        Wal::open_driven(Arc::new(disk.after_kill()), config, &IDENTITY, None).map(drop)
    };
    let whole = config().segment_bytes;
    assert!(opens(whole_log(), whole).is_ok());
    for disk in [whole_log(), new_disk()] {
        let error = opens(disk, 2 * whole).unwrap_err();
        let OpenError::SegmentBytes { found, configured } = error else {
            panic!("{error}")
        };
        assert_eq!((found, configured), (whole, 2 * whole));
    }

    // A single file is damaged if it has a second block, or if it is too short to tell.
    for len in [4096, 8192] {
        let cut = new_disk();
        cut.damage(FIRST_SEGMENT, |bytes| bytes[4096] = 1).unwrap();
        cut.damage(FIRST_SEGMENT, |bytes| bytes.truncate(len))
            .unwrap();
        let error = opens(cut, whole).unwrap_err();
        assert!(
            matches!(error, OpenError::Quarantined { .. }),
            "{len}: {error}"
        );
    }

    let cut = whole_log();
    cut.damage(SECOND_SEGMENT, |bytes| bytes.truncate(bytes.len() / 2))
        .unwrap();
    let error = opens(cut, whole).unwrap_err();
    assert!(matches!(error, OpenError::Quarantined { .. }), "{error}");
}

#[test]
fn checkpoint_reveals_a_lost_tail() {
    let disk = whole_log();
    let (wal, _, driver) = open(&disk).unwrap();
    let base = wal.base(entry(4).id);
    drop((wal, driver));
    let from_checkpoint = |disk: &SimDisk| {
        let disk = Arc::new(disk.after_kill());
        Wal::open_driven(disk, config(), &IDENTITY, Some(&base)).map(|(_, opened, _)| opened.last)
    };
    assert_eq!(from_checkpoint(&disk).unwrap(), Some(entry(5).id));
    // Without the checkpoint this looks like a clean end.
    disk.damage(SECOND_SEGMENT, |bytes| bytes[12288..].fill(0))
        .unwrap();
    assert_eq!(open(&disk).unwrap().1.last, Some(entry(4).id));
    let lost = from_checkpoint(&disk).unwrap_err();
    assert!(
        matches!(lost, OpenError::Quarantined { at_lsn: 36864, .. }),
        "{lost}"
    );
}

#[test]
fn torn_block_right_after_checkpoint_is_truncated() {
    let disk = new_disk();
    let (wal, _, mut driver) = open(&disk).unwrap();
    let mut append = |index| {
        wal.append(vec![entry(index)], Box::new(|result| result.unwrap()))
            .unwrap();
        driver.turn(Duration::ZERO);
    };
    (1..=3).for_each(&mut append);
    let base = wal.base(entry(3).id);
    append(4);
    // Only the first page of the second segment's first block reached the disk.
    disk.damage(SECOND_SEGMENT, |bytes| bytes[4096..].fill(0))
        .unwrap();
    let disk = Arc::new(disk.after_kill());
    let (wal, opened, driver) =
        Wal::open_driven(Arc::clone(&disk) as _, config(), &IDENTITY, Some(&base)).unwrap();
    let torn = opened
        .report
        .torn
        .map(|torn| (torn.at_lsn, torn.truncated_bytes));
    assert_eq!(
        (opened.last, torn),
        (Some(entry(3).id), Some((0x6000, 4096)))
    );

    // A checkpoint that is taken before the next block is written must not cover that block.
    let base = wal.base(entry(3).id);
    drop((wal, driver));
    let disk = Arc::new(disk.after_kill());
    let opened = Wal::open_driven(disk, config(), &IDENTITY, Some(&base))
        .unwrap()
        .1;
    assert_eq!(opened.last, Some(entry(3).id));
}

#[test]
fn log_of_another_replica_is_refused() {
    let disk = whole_log();
    for other in [
        WalIdentity {
            wal_id: [9; 16],
            ..IDENTITY
        },
        WalIdentity {
            disk_id: [9; 16],
            ..IDENTITY
        },
        WalIdentity {
            cluster_id: [9; 16],
            ..IDENTITY
        },
        WalIdentity {
            node_id: 9,
            ..IDENTITY
        },
    ] {
        assert_eq!(
            open_outcome_for(&disk, &other, ENTRIES),
            RefusesOtherReplica,
            "{other:?}"
        );
        let other_disk = SimDisk::new();
        wal::create(&other_disk, &config(), &other).unwrap();
        let other_segment = other_disk.contents(FIRST_SEGMENT).unwrap();
        let mixed = disk.after_kill();
        mixed
            .damage(FIRST_SEGMENT, |bytes| *bytes = other_segment)
            .unwrap();
        assert_eq!(open_outcome(&mixed), RefusesOtherReplica, "{other:?}");
    }
}

#[test]
fn newer_format_is_refused_not_truncated() {
    let disk = whole_log();
    // Replace the idle frame with a frame of type 8, or set an unknown flag.
    let newer_frame = |block: &mut [u8]| {
        block[64] = 8;
        block[88..92].fill(0);
        let frame_crc = crc32c::crc32c(&block[64..96]);
        block[88..92].copy_from_slice(&frame_crc.to_le_bytes());
        let frames_crc = crc32c::crc32c(&block[64..96]);
        block[60..64].copy_from_slice(&frames_crc.to_le_bytes());
    };
    let newer_flag = |block: &mut [u8]| block[56] |= 8;
    for is_flag in [false, true] {
        let disk = disk.after_kill();
        disk.damage(SECOND_SEGMENT, |bytes| {
            let block = &mut bytes[16384..20480];
            if is_flag {
                newer_flag(block);
            } else {
                newer_frame(block);
            }
            let seed = crc32c::crc32c(&IDENTITY.wal_id);
            let header_crc = crc32c::crc32c_append(seed, &block[8..64]);
            block[4..8].copy_from_slice(&header_crc.to_le_bytes());
        })
        .unwrap();
        assert_eq!(open_outcome(&disk), RefusesNewer(40960));
    }
}

#[test]
fn live_read_detects_damage() {
    let disk = whole_log();
    // The live cache holds only the last 4 KiB, so this entry is read from disk.
    let (wal, _, _driver) = open(&disk).unwrap();
    assert_eq!(wal.entry(entry(3).id).unwrap(), entry(3));
    disk.damage(FIRST_SEGMENT, |bytes| bytes[9000] ^= 1)
        .unwrap();
    let damaged = wal.entry(entry(3).id);
    assert!(
        matches!(damaged, Err(wal::ReadError::Damaged { lsn: 8192 })),
        "{damaged:?}"
    );
    assert_eq!(wal.entry(entry(5).id).unwrap(), entry(5));
    let moved = wal.entry(LogId { term: 1, index: 5 });
    assert!(
        matches!(moved, Err(wal::ReadError::Moved { index: 5 })),
        "{moved:?}"
    );
    let moved = wal.entry(LogId { term: 2, index: 6 });
    assert!(
        matches!(moved, Err(wal::ReadError::Moved { index: 6 })),
        "{moved:?}"
    );
}
