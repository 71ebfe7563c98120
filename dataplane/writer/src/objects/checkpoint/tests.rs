use std::path::Path;

use super::*;
use crate::log::disk::SimDisk;
use crate::state::tests::fixture::*;

const CLUSTER: [u8; 16] = *b"a cluster's name";

/// The checkpoint of a log with `appends` appends to one stream.
fn checkpoint(appends: u32) -> Checkpoint {
    let mut log = Log::with_orders(0);
    for _ in 0..appends {
        log.appended(op(ORDERS, 2));
    }
    log.command(key_stored(ORDERS, 3));
    let intent = log.next_id().index;
    log.command(seal(ORDERS, 0, 4));
    log.command(commit_of(intent, 4));
    log.command(seal(ORDERS, 4, 6));
    let covers = log.state.applied().unwrap();
    let snapshot = stored::SnapshotDescriptor {
        term: 1,
        index: covers.index - 1,
        sha256: vec![4; 32].into(),
        ..stored::SnapshotDescriptor::default()
    };
    let (snapshot, changed_index) = (Some(Arc::new(snapshot)), Some(covers.index));
    let terms = vec![LogId { term: 0, index: 0 }, LogId { term: 1, index: 1 }];
    Checkpoint {
        image: Image { state: log.state, live: log.live, snapshot, changed_index },
        base: wal::Base { covers, flushed_lsn: 4096 * covers.index, terms },
    }
}

fn commit_of(intent: u64, next: u64) -> stored::command::Command {
    stored::command::Command::ChunkCommitted(commit(intent, 0, next, (0, 1)))
}

fn found(disk: &SimDisk) -> Option<Checkpoint> {
    find(disk, &CLUSTER).unwrap().newest
}

#[track_caller]
fn assert_same(found: Option<&Checkpoint>, expected: &Checkpoint) {
    let found = found.expect("a checkpoint");
    assert_eq!((&found.image.state, &found.base), (&expected.image.state, &expected.base));
    assert_eq!(found.image.live.to_image(), expected.image.live.to_image());
    assert_eq!(found.encode(&CLUSTER), expected.encode(&CLUSTER));
}

#[test]
fn what_is_written_is_found_after_a_power_cut() {
    let disk = SimDisk::new();
    assert!(found(&disk).is_none());
    let (first, second) = (checkpoint(400), checkpoint(500));
    first.write(&disk, &CLUSTER).unwrap();
    second.write(&disk, &CLUSTER).unwrap();
    let disk = disk.after_power_cut(|_| false);
    assert_same(found(&disk).as_ref(), &second);
    let found = find(&disk, &CLUSTER).unwrap();
    assert_eq!(found.kept, [first.kept(), second.kept()]);
    assert_same(open(&disk, &CLUSTER, first.base.covers.index).unwrap().as_ref(), &first);
}

#[test]
fn a_damaged_one_counts_as_none_and_the_older_one_is_used() {
    let disk = SimDisk::new();
    let (first, second) = (checkpoint(3), checkpoint(4));
    first.write(&disk, &CLUSTER).unwrap();
    second.write(&disk, &CLUSTER).unwrap();
    let path = path(second.base.covers.index);
    let len = disk.contents(&path).unwrap().len();
    for byte in 0..len {
        let disk = disk.after_kill();
        disk.damage(&path, |bytes| bytes[byte] ^= 1).unwrap();
        assert_same(found(&disk).as_ref(), &first);
    }
    for cut in [0, 1, HEADER_LEN, len - 1] {
        let disk = disk.after_kill();
        disk.damage(&path, |bytes| bytes.truncate(cut)).unwrap();
        assert_same(found(&disk).as_ref(), &first);
    }
    assert!(find(&disk, &[9; 16]).unwrap().newest.is_none(), "of another cluster");
}

#[test]
fn a_crash_while_one_is_written_leaves_the_older_one_or_the_new_one() {
    let (first, second) = (checkpoint(3), checkpoint(4));
    let before = SimDisk::new();
    first.write(&before, &CLUSTER).unwrap();
    let whole = before.after_kill();
    second.write(&whole, &CLUSTER).unwrap();
    let (mut older, mut newer) = (0, 0);
    for at in 0..whole.operations() {
        let disk = before.after_power_cut(|_| false);
        disk.crash_at(at);
        second.write(&disk, &CLUSTER).unwrap_err();
        for kept in 0..1 << disk.pending().min(8) {
            let disk = disk.after_power_cut(|piece| kept >> (piece % 8) & 1 == 1);
            let found = found(&disk);
            let is_new = found.as_ref().is_some_and(|one| one.base == second.base);
            assert_same(found.as_ref(), if is_new { &second } else { &first });
            *if is_new { &mut newer } else { &mut older } += 1;
            keep_only(&disk, &[first.base.covers.index]).unwrap();
            assert_eq!(disk.list(DIR).unwrap(), [file_name(first.base.covers.index)]);
        }
    }
    assert!(older > 10 && newer > 0, "too quiet: {older} {newer}");
}

#[test]
fn a_full_disk_leaves_no_remains() {
    let disk = SimDisk::new();
    let first = checkpoint(3);
    let len = first.write(&disk, &CLUSTER).unwrap();
    disk.set_capacity(Some(len + 10));
    let error = checkpoint(4).write(&disk, &CLUSTER).unwrap_err();
    assert!(crate::log::disk::is_full(&error), "{error}");
    assert_eq!(disk.list(DIR).unwrap(), [file_name(first.base.covers.index)]);
}

#[test]
fn what_a_newer_program_wrote_is_refused_and_not_passed_over() {
    let disk = SimDisk::new();
    let first = checkpoint(3);
    first.write(&disk, &CLUSTER).unwrap();
    let path = path(first.base.covers.index);
    disk.damage(&path, |bytes| {
        bytes[8] = 2;
        let checked = bytes.len() - HASH_LEN;
        let hash = Sha256::digest(&bytes[..checked]);
        bytes[checked..].copy_from_slice(&hash);
    })
    .unwrap();
    let refused = find(&disk, &CLUSTER).unwrap_err();
    assert!(matches!(refused, Error::Unsupported { .. }), "{refused}");
}

#[test]
fn a_checkpoint_is_the_golden_file() {
    let expected = checkpoint(3);
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/checkpoint_v1.ckpt");
    if std::env::var_os("UPDATE_GENERATED").is_some() {
        std::fs::write(&path, expected.encode(&CLUSTER)).unwrap();
    }
    let golden = std::fs::read(&path).unwrap();
    assert!(expected.encode(&CLUSTER) == golden, "the bytes of a checkpoint have changed");
    assert_same(Checkpoint::decode(&golden, &CLUSTER).as_ref(), &expected);
}
