//! What the log held when it was opened, until its volume was compared with the bucket.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use std::time::Duration;

use bytes::Bytes;
use pyramid_writer::log::{
    disk::SimDisk,
    wal::{Driver, LogEntry, LogId, Wal},
};

use super::workload::{new_disk, open};

fn append(wal: &Wal, driver: &mut Driver, indexes: std::ops::RangeInclusive<u64>) {
    for index in indexes {
        // Three of them fill a segment.
        let payload = Bytes::from(vec![1; 7 << 10]);
        let entry = LogEntry { id: LogId { term: 1, index }, payload };
        wal.append(vec![entry], Box::new(|result| result.unwrap())).unwrap();
        driver.turn(Duration::ZERO);
    }
}

fn opened_at(disk: &SimDisk) -> Option<u64> {
    open(disk).unwrap().1.opened_at
}

#[test]
fn the_first_open_since_the_last_comparison_counts() {
    let disk = new_disk();
    let mut seen = Vec::new();
    for (indexes, is_compared) in
        [(1..=2, false), (3..=5, false), (6..=9, true), (10..=14, false), (15..=15, false)]
    {
        let (wal, opened, mut driver) = open(&disk).unwrap();
        seen.push(opened.opened_at);
        if is_compared {
            wal.compared(Box::new(|result| result.unwrap())).unwrap();
        }
        append(&wal, &mut driver, indexes);
    }
    assert_eq!(seen, [None, Some(2), Some(2), Some(9), Some(9)]);
}

#[test]
fn whoever_is_told_that_a_comparison_counts_finds_it_so_after_a_power_cut() {
    let disk = new_disk();
    let (wal, _, mut driver) = open(&disk).unwrap();
    append(&wal, &mut driver, 1..=2);
    drop((wal, driver));

    let (wal, opened, mut driver) = open(&disk).unwrap();
    assert_eq!(opened.opened_at, Some(2));
    append(&wal, &mut driver, 3..=4);
    let told = Arc::new(AtomicBool::new(false));
    let tell = Arc::clone(&told);
    let on_flushed = Box::new(move |result: std::io::Result<()>| {
        tell.store(result.is_ok(), Ordering::Relaxed);
    });
    wal.compared(on_flushed).unwrap();
    assert!(!told.load(Ordering::Relaxed));
    assert_eq!(opened_at(&disk.after_power_cut(|_| false)), Some(2));
    driver.turn(Duration::ZERO);
    assert!(told.load(Ordering::Relaxed));
    assert_eq!(opened_at(&disk.after_power_cut(|_| false)), Some(4));

    // Nothing is left to be forgotten, so nothing is written.
    let operations = disk.operations();
    wal.compared(Box::new(|result| result.unwrap())).unwrap();
    driver.turn(Duration::ZERO);
    assert_eq!(disk.operations(), operations);
}
