use std::sync::Arc;

use pyramid_protocol::SeededEntropy;
use pyramid_protocol::pb::stored::v1 as stored;

use super::*;
use crate::log::disk::{OperationKind, SimDisk};
use crate::state::State;
use crate::state::view::Image;

const CLUSTER: [u8; 16] = [7; 16];

fn config() -> wal::Config {
    wal::Config {
        segment_bytes: 16384,
        block_bytes_max: 4096,
        entry_bytes_max: 4096,
        ..wal::Config::new(1 << 20, 1 << 16)
    }
}

fn open(disk: &SimDisk) -> Result<DataDir, Error> {
    DataDir::open(Arc::new(disk.clone()))
}

fn found(disk: &SimDisk) -> Result<Identity, Error> {
    open(disk)?.found(CLUSTER, 3, &SeededEntropy::new(1), &config())
}

#[test]
fn an_empty_directory_becomes_a_members_and_stays_it() {
    let disk = SimDisk::new();
    assert_eq!(open(&disk).unwrap().contents(), Contents::Empty);
    let identity = found(&disk).unwrap();
    assert_eq!((identity.cluster_id, identity.node_id), (CLUSTER, 3));
    assert_ne!(identity.disk_id, identity.wal_id);
    let disk = disk.after_power_cut(|_| false);
    assert_eq!(open(&disk).unwrap().contents(), Contents::Member(identity));
    assert_eq!(found(&disk).unwrap(), identity, "founding it again changes nothing");
    wal::Wal::open_driven(Arc::new(disk), config(), &identity, None).unwrap();
}

#[test]
fn a_member_is_not_founded_for_another_cluster_or_node() {
    let disk = SimDisk::new();
    let identity = found(&disk).unwrap();
    let before = disk.contents("identity").unwrap();
    for (cluster_id, node_id) in [([8; 16], 3), (CLUSTER, 4)] {
        let mut dir = open(&disk).unwrap();
        let refused = dir.found(cluster_id, node_id, &SeededEntropy::new(2), &config());
        assert!(matches!(refused, Err(Error::Foreign { node_id: 3 })), "{refused:?}");
    }
    assert_eq!(disk.contents("identity").unwrap(), before);
    assert_eq!(open(&disk).unwrap().contents(), Contents::Member(identity));
}

#[test]
fn a_second_process_is_told_that_the_directory_is_in_use() {
    let disk = SimDisk::new();
    let first = open(&disk).unwrap();
    assert!(matches!(open(&disk), Err(Error::Locked)));
    drop(first);
    open(&disk).unwrap();
}

#[test]
fn a_crash_at_any_operation_of_founding_is_mended_by_founding_again() {
    let whole = SimDisk::new();
    found(&whole).unwrap();
    let mut states = 0;
    for crash_at in 0..=whole.operations() {
        let disk = SimDisk::new();
        disk.crash_at(crash_at);
        let founded = found(&disk);
        assert_eq!(founded.is_ok(), crash_at == whole.operations(), "crash at {crash_at}");
        let pending = disk.pending();
        for mask in 0..1u32 << pending {
            let disk = disk.after_power_cut(|piece| mask >> piece & 1 == 1);
            let contents = open(&disk).unwrap().contents();
            let identity = found(&disk).unwrap();
            if let Contents::Member(member) = contents {
                assert_eq!(identity, member);
            }
            if let Ok(founded) = &founded {
                assert_eq!(identity, *founded);
            }
            let disk = disk.after_power_cut(|_| false);
            wal::Wal::open_driven(Arc::new(disk), config(), &identity, None).unwrap();
            states += 1;
        }
    }
    assert!(states > 30, "only {states} crash states");
}

/// What a recovery brings back, as far as a directory is concerned.
fn checkpoint(covers: wal::LogId) -> Checkpoint {
    let state = State::from_image(stored::State {
        feature_level: 1,
        applied_term: covers.term,
        applied_index: covers.index,
        membership_index: u64::MAX,
        ..stored::State::default()
    });
    let image = Image { state: state.unwrap(), ..Image::default() };
    Checkpoint { image, base: wal::Base { covers, flushed_lsn: 0, terms: Vec::new() } }
}

#[test]
fn a_log_behind_a_checkpoint_continues_where_that_ends() {
    let (disk, covers) = (SimDisk::new(), wal::LogId { term: 7, index: 1 << 40 });
    let mut dir = open(&disk).unwrap();
    let identity = Identity::draw(CLUSTER, 3, &SeededEntropy::new(1));
    // A call that was interrupted has left another one.
    for covers in [wal::LogId { term: 6, index: 9 }, covers] {
        dir.begin_with(&identity, &checkpoint(covers), &config()).unwrap();
    }
    dir.write_identity(identity).unwrap();
    drop(dir);
    let disk = disk.after_power_cut(|_| false);
    assert_eq!(open(&disk).unwrap().contents(), Contents::Member(identity));
    let found = checkpoint::find(&disk, &CLUSTER).unwrap();
    assert_eq!(found.kept.iter().map(|kept| kept.index).collect::<Vec<_>>(), [covers.index]);
    let base = found.newest.unwrap().base;
    let (wal, opened, _driver) =
        wal::Wal::open_driven(Arc::new(disk), config(), &identity, Some(&base)).unwrap();
    assert_eq!(
        (opened.last, opened.committed, opened.first_index),
        (Some(covers), Some(covers), None)
    );
    assert_eq!(opened.opened_at, Some(covers.index));
    assert_eq!(opened.vote.map(|vote| (vote.term, vote.committed)), Some((covers.term, false)));
    let next = wal::LogId { term: 8, index: covers.index + 1 };
    let entry = wal::LogEntry { id: next, payload: bytes::Bytes::from_static(b"next") };
    wal.append(vec![entry], Box::new(|_| ())).unwrap();
}

#[test]
fn a_new_log_does_not_begin_with_the_checkpoint_of_an_interrupted_recovery() {
    let disk = SimDisk::new();
    let dir = open(&disk).unwrap();
    let identity = Identity::draw(CLUSTER, 3, &SeededEntropy::new(1));
    dir.begin_with(&identity, &checkpoint(wal::LogId { term: 7, index: 9 }), &config()).unwrap();
    drop(dir);
    assert_eq!(open(&disk).unwrap().contents(), Contents::Empty);
    found(&disk).unwrap();
    assert!(checkpoint::find(&disk, &CLUSTER).unwrap().newest.is_none());
}

#[test]
fn a_volume_without_room_for_the_log_is_reported_and_left_as_it_was() {
    let disk = SimDisk::new();
    disk.set_capacity(Some(12 << 10));
    let refused = found(&disk);
    let expected: Result<Identity, _> =
        Err(Error::NoRoom { needed_bytes: 48 << 10, free_bytes: 12 << 10 });
    assert_eq!(format!("{refused:?}"), format!("{expected:?}"), "{expected:?}");
    assert_eq!(disk.list("wal").unwrap(), Vec::<String>::new());
    let error = Error::NoRoom { needed_bytes: 64 << 20, free_bytes: 60 << 20 }.to_string();
    assert!(error.starts_with("no room: the log needs 64 MiB, 60 are free;"), "{error}");
    disk.set_capacity(Some(32 << 10));
    found(&disk).unwrap();
}

#[test]
fn a_new_log_needs_room_for_its_spare_files() {
    let needed = |total_bytes: u64, free_bytes: u64| {
        let volume = Some(Volume { total_bytes, free_bytes });
        match check_room(volume, &wal::Config::new(wal::default_bytes_max(volume), 0)) {
            Ok(()) => None,
            Err(Error::NoRoom { needed_bytes, .. }) => Some(needed_bytes >> 20),
            Err(error) => panic!("{error}"),
        }
    };
    assert_eq!(needed(400 << 20, 100 << 20), Some(192));
    assert_eq!(needed(400 << 20, 192 << 20), None);
    assert_eq!(needed(100 << 20, 100 << 20), Some(128), "the budget allows two files");
}

#[test]
fn every_flipped_bit_of_the_identity_is_noticed() {
    let disk = SimDisk::new();
    found(&disk).unwrap();
    for bit in 0..IDENTITY_LEN * 8 {
        let disk = disk.after_kill();
        disk.damage("identity", |bytes| bytes[bit / 8] ^= 1 << (bit % 8)).unwrap();
        let refused = open(&disk).map(|dir| dir.contents());
        let is_seen = matches!(refused, Err(Error::Quarantined { what: "damaged" }));
        assert!(is_seen, "bit {bit}: {refused:?}");
    }
    for len in [0, IDENTITY_LEN - 1, IDENTITY_LEN + 1] {
        let disk = disk.after_kill();
        disk.damage("identity", |bytes| bytes.resize(len, 0)).unwrap();
        assert!(matches!(open(&disk), Err(Error::Quarantined { .. })), "{len} bytes");
    }
}

#[test]
fn a_directory_of_an_older_or_newer_format_is_refused() {
    let disk = SimDisk::new();
    found(&disk).unwrap();
    for other in [2, 4] {
        disk.damage("identity", |bytes| {
            bytes[8] = other;
            let crc = crc32c::crc32c(&bytes[..CHECKED_LEN]);
            bytes[CHECKED_LEN..].copy_from_slice(&crc.to_le_bytes());
        })
        .unwrap();
        let refused = open(&disk);
        assert!(
            matches!(refused, Err(Error::Unsupported { version }) if version == u32::from(other)),
            "{refused:?}"
        );
    }
}

#[test]
fn a_used_log_without_identity_is_not_taken_for_an_empty_directory() {
    let disk = SimDisk::new();
    let identity = found(&disk).unwrap();
    let lost = disk.after_kill();
    lost.lose("identity").unwrap();
    assert_eq!(open(&lost).unwrap().contents(), Contents::Empty, "the log was never used");

    let (wal, _, mut driver) =
        wal::Wal::open_driven(Arc::new(disk.clone()), config(), &identity, None).unwrap();
    let vote = wal::Vote { term: 1, node_id: 3, committed: false };
    wal.save_vote(vote, Box::new(|_| ())).unwrap();
    driver.turn(std::time::Duration::ZERO);
    disk.lose("identity").unwrap();
    assert!(matches!(open(&disk), Err(Error::Quarantined { what: "missing" })));
}

#[test]
fn a_failed_sync_while_founding_is_reported_and_founded_again() {
    let whole = SimDisk::new();
    found(&whole).unwrap();
    let syncs = whole.trace().into_iter().enumerate();
    let syncs = syncs.filter(|(_, operation)| {
        matches!(operation.kind, OperationKind::Sync | OperationKind::SyncDir)
    });
    for (at, operation) in syncs {
        let disk = SimDisk::new();
        disk.fail_at(at, io::ErrorKind::Other);
        let failed = found(&disk);
        assert!(matches!(failed, Err(Error::Io { .. })), "{operation:?}: {failed:?}");
        let disk = disk.after_kill();
        let identity = found(&disk).unwrap();
        let disk = disk.after_power_cut(|_| false);
        assert_eq!(open(&disk).unwrap().contents(), Contents::Member(identity));
        wal::Wal::open_driven(Arc::new(disk), config(), &identity, None).unwrap();
    }
}
