//! Tests of reading parts of entries.

use std::time::Duration;

use bytes::Bytes;
use pyramid_protocol::LogId;
use pyramid_wal::{LogEntry, PurgeMark};

use super::workload::{WalHarness, WorkloadStep, generate, generate_purging, new_disk, open};

#[test]
fn parts_match_the_entry_after_truncations_and_restarts() {
    let mut wanted = 0;
    let mut found = 0;
    for seed in 0..100 {
        let steps = if seed % 2 == 0 {
            generate(seed, 60)
        } else {
            generate_purging(seed, 30)
        };
        let mut harness = WalHarness::new(new_disk(), seed);
        harness.start();
        for step in &steps {
            harness.step(step);
            let is_flushed = usize::from(matches!(step, WorkloadStep::Turn));
            for (index, LogEntry { payload, .. }) in &harness.model.now.entries {
                wanted += is_flushed;
                let Some(entry) = harness.wal().partial_entry(*index, 8) else {
                    continue;
                };
                found += is_flushed;
                let len = payload.len();
                assert_eq!(
                    (
                        entry.head.clone(),
                        entry.read(len / 2..len),
                        entry.read(0..len + 1)
                    ),
                    (
                        payload.slice(..len.min(8)),
                        Some(payload.slice(len / 2..)),
                        None
                    ),
                    "seed {seed}, entry {index}"
                );
            }
        }
    }
    // A few entries that replace truncated ones are only found by a read of their whole block.
    assert!(
        wanted > 1_000 && found * 10 > wanted * 9,
        "{found} of {wanted}"
    );
}

#[test]
fn nothing_is_read_from_a_purged_segment() {
    let (wal, _, mut driver) = open(&new_disk()).unwrap();
    let id = |index| LogId { term: 1, index };
    // Two such entries fill a segment.
    let payload = Bytes::from(vec![7; 10_000]);
    for index in 1..=4 {
        let entry = LogEntry {
            id: id(index),
            payload: payload.clone(),
        };
        wal.append(vec![entry], Box::new(|result| result.unwrap()))
            .unwrap();
        driver.turn(Duration::ZERO);
    }
    let entry = wal.partial_entry(1, 0).unwrap();
    assert_eq!(entry.read(0..10), Some(payload.slice(..10)));
    let mark = PurgeMark {
        upto: id(3),
        complete_at: 3,
    };
    wal.purge(mark, Box::new(|result| result.unwrap())).unwrap();
    driver.turn(Duration::ZERO);
    assert_eq!(entry.read(0..10), None);
    assert!(wal.partial_entry(3, 0).is_none() && wal.partial_entry(4, 0).is_some());
}
