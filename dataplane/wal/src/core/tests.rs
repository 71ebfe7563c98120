//! Tests of the log's state machine.

use bytes::Bytes;

use super::*;
use crate::LogEntry;
use crate::block::BlockHeader;
use crate::files::{FileOperationKind, Segment};

const IDENTITY: WalIdentity = WalIdentity {
    cluster_id: [1; 16],
    node_id: 5,
    disk_id: [2; 16],
    wal_id: [3; 16],
};

const MS: Duration = Duration::from_millis(1);

fn config() -> Config {
    Config {
        segment_bytes: 64 << 10,
        block_bytes_max: 8 << 10,
        entry_bytes_max: 30 << 10,
        ..Config::new(1 << 20, 1 << 20)
    }
}

/// Returns a core with two spares, whose log ends with an idle block before `position`.
fn core_at(position: u64) -> WalCore {
    let header = BlockHeader {
        lsn: position - 4096,
        durable_lsn: position - 4096,
        body_len: 32,
        frame_count: 1,
        prev_header_crc: 0,
        open_count: 1,
        first_index: None,
        term: 0,
        flags: block::FLAG_IDLE,
        frames_crc: 0,
    };
    let start = LogTail {
        position,
        end: position.next_multiple_of(64 << 10),
        last_block: CheckedHeader {
            header,
            header_crc: 99,
        },
        open_count: 2,
        vote: None,
        committed: None,
        purged: None,
        last: None,
        opened_at: None,
    };
    let segment = Segment {
        start_lsn: start.end - (64 << 10),
        first_index: None,
    };
    WalCore::new(
        config(),
        IDENTITY,
        start,
        SegmentFiles::new([segment], &[4, 5]),
    )
}

fn entry(index: u64, len: usize) -> Frame {
    let id = LogId { term: 1, index };
    Frame::Entry(LogEntry {
        id,
        payload: Bytes::from(vec![1; len]),
    })
}

fn committed(index: u64) -> QueuedFrame {
    QueuedFrame {
        frame: Some(Frame::Committed(LogId { term: 1, index })),
        completes: None,
    }
}

/// Returns a request that consists of one frame.
fn item(frame: Frame, sequence: u64) -> QueuedFrame {
    QueuedFrame {
        frame: Some(frame),
        completes: Some(sequence),
    }
}

fn frames(write: &BlockWrite) -> Vec<Frame> {
    let seed = block::seed(&IDENTITY.wal_id);
    let lsn = write.start_lsn + write.at;
    let header = BlockHeader::decode(&write.block, seed, lsn)
        .expect("the header must be valid")
        .header;
    let end = block::HEADER_LEN + usize::try_from(header.body_len).unwrap();
    let body = Bytes::copy_from_slice(&write.block[block::HEADER_LEN..end]);
    block::decode_body(&header, body).unwrap()
}

/// Returns the frames of the pending write, without any segment head.
fn data(output: &CoreOutput) -> Vec<Frame> {
    let mut frames = frames(output.write.as_ref().expect("there must be a write"));
    frames.retain(|frame| !matches!(frame, Frame::SegmentHead(_)));
    frames
}

/// Queues one entry as a request whose sequence number equals its index.
fn append(core: &mut WalCore, index: u64, len: usize) -> CoreOutput {
    core.step(CoreInput::Queue(vec![item(entry(index, len), index)]), MS)
}

fn write_completed() -> CoreInput {
    CoreInput::Written {
        result: Ok(()),
        buffer: Vec::new(),
    }
}

#[test]
fn requests_during_a_flush_form_the_next_block() {
    let mut core = core_at(8192);
    let first = append(&mut core, 1, 10);
    assert_eq!(data(&first), [entry(1, 10)]);
    for sequence in 2..=4 {
        let output = append(&mut core, sequence, 10);
        assert!(
            output.write.is_none() && output.flushed.is_none(),
            "only one block may be in flight"
        );
    }
    let second = core.step(write_completed(), MS);
    let flushed = FlushResult {
        sequence: Some(1),
        last: Some(LogId { term: 1, index: 1 }),
        first_entry: Some((1, 8192)),
        purged: None,
        end_lsn: 12288,
    };
    assert_eq!(second.flushed, Some(flushed));
    assert_eq!(data(&second), [entry(2, 10), entry(3, 10), entry(4, 10)]);
    let after = core.step(write_completed(), MS);
    assert_eq!(after.flushed.and_then(|flushed| flushed.sequence), Some(4));
}

#[test]
fn first_block_after_open_repeats_the_head() {
    let mut core = core_at(8192);
    let first = append(&mut core, 1, 10);
    assert!(
        matches!(frames(&first.write.unwrap())[0], Frame::SegmentHead(head)
    if head.open_count == 2 && head.identity == IDENTITY)
    );
    core.step(write_completed(), MS);
    let second = append(&mut core, 2, 10);
    assert_eq!(frames(&second.write.unwrap()), [entry(2, 10)]);
}

#[test]
fn oversized_frame_gets_its_own_block() {
    let mut core = core_at(8192);
    // Each frame takes 4,096 bytes, so two fill a block exactly.
    let full = [entry(1, 4064), entry(2, 4064)];
    let larger = entry(4, 20_000);
    let queue = [
        full[0].clone(),
        full[1].clone(),
        entry(3, 1),
        larger.clone(),
        entry(5, 1),
    ];
    let queue = queue
        .into_iter()
        .zip(1..)
        .map(|(frame, sequence)| item(frame, sequence));
    let output = core.step(CoreInput::Queue(queue.collect()), MS);
    assert_eq!(data(&output), full);
    for expected in [entry(3, 1), larger, entry(5, 1)] {
        assert_eq!(data(&core.step(write_completed(), MS)), [expected]);
    }
}

#[test]
fn request_is_durable_with_its_last_frame() {
    let mut core = core_at(8192);
    let request = vec![
        QueuedFrame {
            frame: Some(entry(1, 7000)),
            completes: None,
        },
        item(entry(2, 7000), 1),
    ];
    core.step(CoreInput::Queue(request), MS);
    let half = core.step(write_completed(), MS);
    assert_eq!(half.flushed.unwrap().sequence, None);
    assert_eq!(
        half.flushed.unwrap().last,
        Some(LogId { term: 1, index: 1 })
    );
    assert_eq!(
        core.step(write_completed(), MS).flushed.unwrap().sequence,
        Some(1)
    );
}

#[test]
fn commit_marks_keep_order_and_trigger_no_write() {
    let mut core = core_at(8192);
    let output = core.step(CoreInput::Queue(vec![committed(1), committed(2)]), 100 * MS);
    assert!(output.write.is_none() && output.wake_at.is_none());
    let queue = vec![
        item(entry(3, 1), 1),
        committed(3),
        item(entry(4, 1), 2),
        committed(4),
    ];
    let output = core.step(CoreInput::Queue(queue), 100 * MS);
    let mark = |index| Frame::Committed(LogId { term: 1, index });
    assert_eq!(
        data(&output),
        [mark(2), entry(3, 1), mark(3), entry(4, 1), mark(4)]
    );
}

#[test]
fn commit_mark_joins_an_oversized_frame() {
    let mut core = core_at(8192);
    let larger = entry(1, 20_000);
    let queue = vec![
        committed(0),
        item(larger.clone(), 1),
        committed(1),
        item(entry(2, 1), 2),
    ];
    let output = core.step(CoreInput::Queue(queue), MS);
    let mark = |index| Frame::Committed(LogId { term: 1, index });
    assert_eq!(data(&output), [mark(0), larger]);
    assert_eq!(
        data(&core.step(write_completed(), MS)),
        [mark(1), entry(2, 1)]
    );
}

#[test]
fn idle_block_follows_data_and_carries_the_commit_mark() {
    let mut core = core_at(8192);
    core.step(CoreInput::Queue(vec![item(entry(1, 1), 1)]), 10 * MS);
    assert_eq!(
        core.step(write_completed(), 11 * MS).wake_at,
        Some(111 * MS)
    );
    let output = core.step(CoreInput::Queue(vec![committed(1)]), 110 * MS);
    assert!(output.write.is_none());
    let output = core.step(CoreInput::Queue(Vec::new()), 111 * MS);
    assert_eq!(
        data(&output),
        [Frame::Idle, Frame::Committed(LogId { term: 1, index: 1 })]
    );
    assert_eq!(core.step(write_completed(), 112 * MS).wake_at, None);
    assert!(
        core.step(CoreInput::Queue(Vec::new()), 1000 * MS)
            .write
            .is_none()
    );
}

#[test]
fn empty_request_is_a_barrier_and_writes_nothing() {
    let mut core = core_at(8192);
    let empty = |sequence| QueuedFrame {
        frame: None,
        completes: Some(sequence),
    };
    let output = core.step(CoreInput::Queue(vec![empty(1)]), MS);
    assert!(output.write.is_none());
    assert_eq!(output.flushed.unwrap().sequence, Some(1));
    core.step(CoreInput::Queue(vec![item(entry(1, 1), 2)]), MS);
    assert!(
        core.step(CoreInput::Queue(vec![empty(3)]), MS)
            .flushed
            .is_none()
    );
    let output = core.step(write_completed(), MS);
    assert!(output.write.is_none());
    assert_eq!(output.flushed.unwrap().sequence, Some(3));
    assert_eq!(
        output.flushed.unwrap().first_entry,
        Some((1, 8192)),
        "the block must be reported too"
    );
}

#[test]
fn block_that_does_not_fit_starts_the_next_segment() {
    // 8 KiB remain. The first entry fits exactly, including the segment head and headers.
    for (len, spare, lsn) in [(7928, None, 57344), (7929, Some(4), 65536)] {
        let mut core = core_at(57344);
        let output = append(&mut core, 1, len);
        let write = output.write.unwrap();
        assert_eq!(
            (write.spare, write.start_lsn + write.at),
            (spare, lsn),
            "{len} bytes"
        );
        assert!(matches!(frames(&write)[0], Frame::SegmentHead(_)));
    }
}

#[test]
fn queue_waits_for_a_spare() {
    let mut core = core_at(65536);
    append(&mut core, 1, 30_000);
    core.step(write_completed(), MS);
    append(&mut core, 2, 30_000);
    core.step(write_completed(), MS);
    let output = append(&mut core, 3, 30_000);
    assert_eq!(output.write.unwrap().spare, Some(5));
    core.step(write_completed(), MS);
    append(&mut core, 4, 30_000);
    core.step(write_completed(), MS);
    let output = append(&mut core, 5, 30_000);
    assert!(output.write.is_none() && output.fatal.is_none());
    let output = core.step(
        CoreInput::FileOperationDone {
            number: 6,
            result: FileOperationResult::Ready,
        },
        MS,
    );
    assert_eq!(output.write.unwrap().spare, Some(6));
}

#[test]
fn nothing_is_written_after_a_fatal_error() {
    let mut core = core_at(8192);
    core.step(
        CoreInput::Queue(vec![item(entry(1, 1), 1), item(entry(2, 9000), 2)]),
        MS,
    );
    let fatal = FatalError::BudgetExhausted { wal_bytes_max: 1 };
    let result = Err(fatal);
    let output = core.step(
        CoreInput::Written {
            result,
            buffer: Vec::new(),
        },
        MS,
    );
    assert!(output.fatal.is_some() && output.flushed.is_none() && output.write.is_none());
    for input in [
        CoreInput::Queue(vec![item(entry(3, 1), 3)]),
        write_completed(),
        CoreInput::Stop,
    ] {
        let output = core.step(input, 100 * MS);
        assert!(output.fatal.is_some() && output.flushed.is_none() && output.write.is_none());
    }
}

#[test]
fn stop_drains_the_queue_and_writes_an_idle_block() {
    let mut core = core_at(8192);
    append(&mut core, 1, 1);
    append(&mut core, 2, 1);
    assert!(!core.step(CoreInput::Stop, MS).stopped);
    assert_eq!(data(&core.step(write_completed(), MS)), [entry(2, 1)]);
    assert_eq!(data(&core.step(write_completed(), MS)), [Frame::Idle]);
    assert!(core.step(write_completed(), MS).stopped);
}

/// Returns a core without spares, with segments of 4 MiB, whose blocks are large above 8 KiB.
fn core_without_spares() -> WalCore {
    let config = Config {
        segment_bytes: 4 << 20,
        wal_bytes_max: 1 << 30,
        ..config()
    };
    let config = Config {
        block_bytes_max: 64 << 10,
        ..config
    };
    let mut core = WalCore {
        config,
        ..core_at(8192)
    };
    core.tail.end = config.segment_bytes;
    core.files = SegmentFiles::new(
        [Segment {
            start_lsn: 0,
            first_index: None,
        }],
        &[],
    );
    core
}

#[test]
fn small_blocks_fill_an_allocated_segment_ahead() {
    let mut core = core_without_spares();
    let mut padded = Vec::new();
    for index in 1.. {
        let write = append(&mut core, index, if index <= 100 { 12_000 } else { 10 }).write;
        let BlockWrite {
            start_lsn,
            at,
            block,
            ..
        } = write.unwrap();
        let start = start_lsn + at;
        let end = start_lsn + at + block.len() as u64;
        if end > core.end_lsn() {
            assert!(block[4096..].iter().all(|byte| *byte == 0));
            padded.push(start..end);
        }
        core.step(write_completed(), MS);
        if index == 100 {
            assert_eq!(core.fill_mode(), FillMode::Allocate);
            let segment = Segment {
                start_lsn: 0,
                first_index: None,
            };
            core.files = SegmentFiles::new([segment], &[1, 2]);
        }
        if start > 9 << 20 {
            break;
        }
    }
    // Each write has a block of 4 KiB and 64 KiB of zeros, and together they cover the spare.
    let starts = (4 << 20..8 << 20).step_by(68 << 10);
    let expected = starts.map(|start: u64| start..(start + (68 << 10)).min(8 << 20));
    assert_eq!(padded, expected.collect::<Vec<_>>());
}

#[test]
fn spare_is_allocated_only_while_large_blocks_need_it() {
    let mut core = core_without_spares();
    let mut indexes = 1..;
    let mut mode_after = |core: &mut WalCore, blocks, len| {
        for index in indexes.by_ref().take(blocks) {
            assert!(append(core, index, len).write.is_some());
            core.step(write_completed(), MS);
        }
        core.fill_mode()
    };
    assert_eq!(mode_after(&mut core, 50, 12_000), FillMode::Throttled);
    assert_eq!(mode_after(&mut core, 50, 12_000), FillMode::Allocate);
    assert_eq!(mode_after(&mut core, 1, 10), FillMode::Allocate);
    assert_eq!(mode_after(&mut core, 150, 8_000), FillMode::Urgent);
    assert_eq!(mode_after(&mut core, 50, 12_000), FillMode::Allocate);
    core.files.on_disk_full(MS);
    assert_eq!(core.fill_mode(), FillMode::Urgent);
}

#[test]
fn failed_recycle_is_retried_before_later_segments() {
    let segments = [(0, 1), (64 << 10, 5), (128 << 10, 9)].map(|(start_lsn, first)| Segment {
        start_lsn,
        first_index: Some(first),
    });
    let mut files = SegmentFiles::new(segments, &[4, 5]);
    files.free(10);
    let mut retired = Vec::new();
    for (now, result) in [
        (MS, FileOperationResult::DiskFull),
        (2 * MS, FileOperationResult::Ready),
        (101 * MS, FileOperationResult::Ready),
        (101 * MS, FileOperationResult::Ready),
    ] {
        let work = files.next_work(0, &config(), now);
        retired.push(work.and_then(|work| work.kind.segment()));
        if let Some(work) = work {
            files.complete_work(work.number, result, now).unwrap();
        }
    }
    assert_eq!(retired, [Some(0), None, Some(0), Some(64 << 10)]);
}

#[test]
fn space_is_lacking_after_recycling_until_a_file_is_created() {
    let segments = [(0, 1), (64 << 10, 5), (128 << 10, 9)].map(|(start_lsn, first)| Segment {
        start_lsn,
        first_index: Some(first),
    });
    let mut core = core_at(136 << 10);
    core.files = SegmentFiles::new(segments, &[]);
    let nothing = || CoreInput::Queue(Vec::new());
    let FileOperation { number, kind } = core.step(nothing(), MS).file_operation.unwrap();
    assert_eq!(kind, FileOperationKind::Fill);
    let output = core.step(
        CoreInput::FileOperationDone {
            number,
            result: FileOperationResult::DiskFull,
        },
        MS,
    );
    assert_eq!(output.wake_at, Some(101 * MS));
    core.files.free(10);
    let mut output = core.step(nothing(), 2 * MS);
    while let Some(FileOperation { number, .. }) = output.file_operation {
        output = core.step(
            CoreInput::FileOperationDone {
                number,
                result: FileOperationResult::Ready,
            },
            2 * MS,
        );
    }
    // The retry timer is gone, and only the probe is left.
    assert_eq!(core.step(nothing(), 200 * MS).wake_at, Some(10_001 * MS));
    for (now, result, wake_at) in [
        (
            10_001 * MS,
            FileOperationResult::DiskFull,
            Some(20_001 * MS),
        ),
        (20_001 * MS, FileOperationResult::Ready, None),
    ] {
        assert_eq!((core.is_disk_full(), core.lacks_space()), (false, true));
        let FileOperation { number, kind } = core.step(nothing(), now).file_operation.unwrap();
        let output = core.step(CoreInput::FileOperationDone { number, result }, now);
        assert_eq!((kind, output.wake_at), (FileOperationKind::Fill, wake_at));
    }
    assert!(!core.lacks_space());
}
