//! Tests of the entry format.

use proptest::prelude::*;
use pyramid_protocol::Records;
use pyramid_protocol::limits::APPEND_BYTES_MAX;
use stored::command::Command;

use super::*;

const STAMP: Stamp = Stamp {
    term: 7,
    number: 3,
    time_ms: 1_700_000_000_123,
    running_ms: 3_600_456,
};

fn id(id: u64) -> StreamId {
    StreamId::new(id).unwrap()
}

fn records(values: &[&[u8]]) -> Records {
    Records::from_values(values).unwrap()
}

fn append(records: Records) -> Append {
    Append {
        stream_id: id(1),
        stream_revision: 1,
        expectation: None,
        producer: None,
        records: Some(records),
        cursor: None,
    }
}

fn cursors() -> [stored::CursorMove; 2] {
    let identity = "local".into();
    let name = "c".into();
    let next = "1".into();
    let first = stored::CursorMove {
        identity,
        name,
        next,
        ..Default::default()
    };
    let others = vec![stored::CursorValue {
        name: "d".into(),
        value: "1".into(),
    }];
    [
        first.clone(),
        stored::CursorMove {
            base: "1".into(),
            next: "2".into(),
            others,
            ..first
        },
    ]
}

/// Returns a batch with a cursor and records, only records, and only a cursor.
fn batch_with_cursors() -> Bytes {
    let [first, second] = cursors().map(|cursor| Some(Arc::new(cursor)));
    let plain = Append {
        stream_id: id(11),
        ..append(records(&[b"one"]))
    };
    let appends = vec![
        Append {
            cursor: first,
            ..plain.clone()
        },
        plain.clone(),
        Append {
            cursor: second,
            records: None,
            ..plain
        },
    ];
    let len = batch_len(3, appends.iter().map(Append::plain_len).sum());
    let payload = encode_appends(STAMP, appends);
    assert_eq!(payload.len(), len);
    payload
}

/// Returns the batch that the golden file contains.
fn batch() -> Bytes {
    let one = records(&[b"one"]);
    let two = records(&[b"two", b"three"]);
    let len = batch_len(2, one.bytes().len() + two.bytes().len());
    let expectation = Expectation::new(2, Offset::new(99));
    let producer = Producer::new(77, 5, 1000);
    let one = Append {
        stream_id: id(0x11_2233_4455),
        stream_revision: 4,
        ..append(one)
    };
    let two = Append {
        stream_id: id(ID_MAX),
        expectation,
        producer,
        ..append(two)
    };
    let payload = encode_appends(STAMP, vec![one, two]);
    assert_eq!(payload.len(), len);
    payload
}

/// A frame with one record of 9,000 times `x`: a raw block with its tags, and an RLE block.
const FRAME: &[u8] =
    b"\x28\xb5\x2f\xfd\x60\x2e\x22\x30\x00\x00\x2a\xab\x46\x0a\xa8\x46\x43\x19\x01x";

/// Returns a batch with a compressed append and a plain one.
fn batch_with_frame() -> Bytes {
    let compressed = Records::check_compressed(Bytes::from_static(FRAME)).unwrap();
    let appends = [compressed, records(&[b"one"])].map(|it| Append {
        stream_id: id(11),
        ..append(it)
    });
    encode_appends(STAMP, appends.into())
}

fn control() -> Entry {
    Entry::Control {
        stamp: Stamp {
            number: 4,
            time_ms: 1_700_000_000_124,
            running_ms: 3_600_457,
            ..STAMP
        },
        command: Command::SetClosed(stored::SetClosed {
            stream_id: 5,
            closed: true,
            for_good: false,
        }),
    }
}

fn membership() -> Entry {
    let disk_id = Bytes::from_iter(0..16);
    Entry::Membership(stored::Membership {
        configurations: vec![stored::Voters { node_ids: vec![1] }],
        nodes: vec![stored::Node {
            id: 1,
            raft_address: "host".into(),
            disk_id,
            ..Default::default()
        }],
    })
}

fn samples() -> [Bytes; 6] {
    let [control, blank, membership] =
        [control(), Entry::Blank, membership()].map(|it| it.encode());
    [
        batch(),
        control,
        blank,
        membership,
        batch_with_cursors(),
        batch_with_frame(),
    ]
}

/// An independent program generated the files from the layout in the module documentation.
#[test]
fn encoding_matches_golden_files() {
    let golden: [&[u8]; 6] = [
        include_bytes!("../../tests/golden/entry_batch_v1.bin"),
        include_bytes!("../../tests/golden/entry_control_v1.bin"),
        include_bytes!("../../tests/golden/entry_blank_v1.bin"),
        include_bytes!("../../tests/golden/entry_membership_v1.bin"),
        include_bytes!("../../tests/golden/entry_cursors_v1.bin"),
        include_bytes!("../../tests/golden/entry_frame_v1.bin"),
    ];
    for (entry, golden) in samples().iter().zip(golden) {
        assert_eq!(entry, golden);
    }
}

#[test]
fn entries_round_trip() {
    for payload in samples() {
        assert_eq!(Entry::decode(&payload).unwrap().encode(), payload);
    }
    assert_eq!(Entry::decode(&control().encode()), Ok(control()));
    assert_eq!(Entry::decode(&membership().encode()), Ok(membership()));
    assert_eq!(Entry::decode(&Entry::Blank.encode()), Ok(Entry::Blank));
}

#[test]
fn records_are_slices_of_the_payload() {
    let payload = batch();
    let Entry::Batch {
        stamp, ops, data, ..
    } = Entry::decode(&payload).unwrap()
    else {
        panic!("not a batch");
    };
    assert_eq!(stamp, STAMP);
    let expected = [records(&[b"one"]), records(&[b"two", b"three"])];
    for ((place, op), expected) in (0..).zip(&ops).zip(&expected) {
        assert_eq!(op.records(&data).unwrap(), expected.to_stored());
        let stored = stored_append(&payload, place).unwrap();
        assert_eq!(
            stored,
            StoredAppend {
                op: *op,
                records: expected.to_stored()
            }
        );
        assert_eq!(op.records_crc32c, crc32c(stored.records.bytes()));
        assert!(
            payload
                .as_ptr_range()
                .contains(&stored.records.bytes().as_ptr()),
            "copied"
        );
    }
    assert_eq!(stored_append(&payload, 2), Err(malformed("no such append")));
    assert_eq!(
        stored_append(&Entry::Blank.encode(), 0),
        Err(malformed("the entry is not a batch of appends"))
    );
}

#[test]
fn cursors_follow_the_records_of_all_appends() {
    let payload = batch_with_cursors();
    let [first, second] = cursors();
    let Entry::Batch {
        ops,
        cursors: decoded,
        ..
    } = Entry::decode(&payload).unwrap()
    else {
        panic!("not a batch");
    };
    let found: Vec<_> = with_cursors(&ops, &decoded)
        .map(|(op, it)| (op.record_count, it))
        .collect();
    assert_eq!(found, [(1, Some(&first)), (1, None), (0, Some(&second))]);
    assert_eq!(
        stored_append(&payload, 1).unwrap().records,
        records(&[b"one"]).to_stored()
    );
    // An append that has no records has neither their checksum nor their length.
    for field in [56, 64] {
        let mut bytes = payload.to_vec();
        bytes[BATCH_HEADER_LEN + 2 * OP_LEN + field] = 1;
        assert_eq!(
            Entry::decode(&bytes.into()),
            Err(malformed("an append has no records"))
        );
    }
}

#[test]
fn appends_are_read_in_parts() {
    let payload = batch();
    let read = |ops| {
        let header = payload.slice(..BATCH_HEADER_LEN);
        read_appends(&header, payload.len(), ops, |range| {
            Some(payload.slice(range))
        })
    };
    for ops in [0..1, 1..2, 0..2] {
        let expected = ops.clone().map(|op| stored_append(&payload, op).unwrap());
        assert_eq!(read(ops), Some(expected.collect()));
    }
    assert_eq!([1..3, 2..3].map(read), [None, None]);
}

#[test]
fn partial_read_detects_damage_to_a_frame_or_its_checksums() {
    let read = |payload: Bytes| {
        let header = payload.slice(..BATCH_HEADER_LEN);
        read_appends(&header, payload.len(), 0..2, |range| {
            Some(payload.slice(range))
        })
    };
    let appends = read(batch_with_frame()).unwrap();
    assert_eq!(
        (&**appends[0].records.bytes(), appends[0].op.records_len),
        (FRAME, 9_006)
    );
    assert_eq!(appends[1].records, records(&[b"one"]).to_stored());
    let frame_start = 2 * OP_LEN;
    for position in (56..OP_LEN).chain(frame_start..frame_start + FRAME.len()) {
        let mut bytes = batch_with_frame().to_vec();
        bytes[BATCH_HEADER_LEN + position] ^= 1;
        assert_eq!(read(bytes.into()), None, "byte {position}");
    }
}

#[test]
fn truncated_entry_never_decodes_as_the_original() {
    for payload in samples() {
        for len in 0..payload.len() {
            let decoded = Entry::decode(&payload.slice(..len));
            // A protobuf list may end early. The frame's length and checksum catch that.
            if let Ok(decoded) = decoded {
                assert_ne!(decoded, Entry::decode(&payload).unwrap(), "cut at {len}");
                assert_eq!(decoded.encode(), payload.slice(..len), "cut at {len}");
            }
        }
        for len in 0..payload.len() {
            if stored_append(&payload.slice(..len), 0).is_ok() {
                panic!("decoded an append from an entry truncated at {len}");
            }
        }
    }
}

#[test]
fn flipped_bit_never_decodes_as_the_original() {
    for payload in samples() {
        let whole = Entry::decode(&payload).unwrap();
        // The command ends with a boolean, and protobuf reads every number but 0 as true.
        for pos in 0..payload.len() - usize::from(whole == control()) {
            for bit in 0..8 {
                let mut bytes = payload.to_vec();
                bytes[pos] ^= 1 << bit;
                if let Ok(decoded) = Entry::decode(&bytes.into()) {
                    assert_ne!(decoded, whole, "bit {bit} of byte {pos}");
                }
            }
        }
    }
}

#[test]
fn unknown_kind_version_or_field_is_rejected() {
    let change = |payload: &Bytes, pos: usize, to: u8| {
        let mut bytes = payload.to_vec();
        bytes[pos] = to;
        Entry::decode(&bytes.into())
    };
    for payload in samples() {
        for kind in [0, 5, 255] {
            let found = kind.into();
            assert_eq!(
                change(&payload, 0, kind),
                Err(Error::Unknown {
                    what: "kind",
                    found,
                    known: 4
                })
            );
        }
        for version in [0, 2] {
            let found = version.into();
            assert_eq!(
                change(&payload, 2, version),
                Err(Error::Unknown {
                    what: "version",
                    found,
                    known: 1
                })
            );
        }
        assert_eq!(
            change(&payload, 4, 1),
            Err(Error::UnknownPart { what: "header" })
        );
    }
    let unknown = Err(Error::UnknownPart {
        what: "stored.v1.Command",
    });
    let encoded = control().encode();
    // Change oneof field 4 to the unassigned field 1000, then remove the field entirely.
    let mut later = encoded.to_vec();
    later.splice(40..41, [0xc2, 0x3e]);
    assert_eq!(Entry::decode(&later.into()), unknown);
    assert_eq!(Entry::decode(&encoded.slice(..40)), unknown);
    // Add field 4, which SetClosed does not have.
    assert_eq!(change(&encoded, 44, 0x20), unknown);
}

#[test]
fn unknown_feature_level_is_rejected() {
    let entries = |level| {
        let bootstrap = stored::Bootstrap {
            feature_level: level,
            ..Default::default()
        };
        let commands = [
            Command::Bootstrap(bootstrap),
            Command::SetFeatureLevel(stored::SetFeatureLevel { level }),
        ];
        commands.map(|command| Entry::Control {
            stamp: STAMP,
            command,
        })
    };
    for known in entries(FEATURE_LEVEL_MAX) {
        assert_eq!(Entry::decode(&known.encode()), Ok(known));
    }
    let next = FEATURE_LEVEL_MAX + 1;
    for unknown in entries(next) {
        assert_eq!(
            Entry::decode(&unknown.encode()),
            Err(Error::Unknown {
                what: "feature level",
                found: next,
                known: FEATURE_LEVEL_MAX
            })
        );
    }
}

#[test]
fn inconsistent_ops_are_rejected() {
    let payload = batch();
    let first = BATCH_HEADER_LEN;
    let cases: [(usize, u8, &'static str); 11] = [
        (40, 0, "number of appends"),
        (40, 1, "length"),
        (first + 8 - 1, 0xff, "stream id out of range"),
        (
            first + 12,
            1,
            "an append has an expected epoch but no expected offset",
        ),
        (first + 36, 1, "an append has a sequence but no producer id"),
        (first + 40, 1, "a cursor extends beyond the end of the data"),
        (first + 52, 0, "an append has no records"),
        (first + 68, 7, "the length of a frame"),
        (first + 72, 1, "the length of a frame"),
        (
            first + OP_LEN + 60,
            1,
            "the records of two appends are not contiguous",
        ),
        (
            first + OP_LEN + 64,
            1,
            "the appends do not cover all of the entry's record data",
        ),
    ];
    for (pos, to, what) in cases {
        let mut bytes = payload.to_vec();
        bytes[pos] = to;
        assert_eq!(
            Entry::decode(&bytes.into()),
            Err(malformed(what)),
            "byte {pos}"
        );
    }
}

#[test]
fn entry_holds_exactly_1_mib() {
    let capacity = ENTRY_BYTES_MAX - BATCH_HEADER_LEN - 2 * OP_LEN;
    assert_eq!(batch_len(2, capacity), 1 << 20);
    assert_eq!(
        [capacity, capacity + 1].map(|len| fits_one_entry(2, len)),
        [true, false]
    );
}

#[test]
fn oversized_append_gets_its_own_entry() {
    let half = vec![0; 1024 * 1024 - 64];
    let large = records(&[&half, &half]);
    let len = large.bytes().len();
    assert!(len > ENTRY_BYTES_MAX && len <= APPEND_BYTES_MAX);
    assert_eq!(
        [1, 2].map(|op_count| fits_one_entry(op_count, len)),
        [true, false]
    );
    let payload = encode_appends(STAMP, vec![append(large.clone())]);
    assert_eq!(
        stored_append(&payload, 0).unwrap().records,
        large.to_stored()
    );
}

#[test]
fn entry_holds_4096_appends() {
    let small = records(&[b"x"]);
    let fits = |op_count| fits_one_entry(op_count, op_count * small.bytes().len());
    assert_eq!([4096, 4097].map(fits), [true, false]);
    let payload = encode_appends(STAMP, vec![append(small.clone()); 4096]);
    assert_eq!(
        stored_append(&payload, 4095).unwrap().records,
        small.to_stored()
    );
    assert_eq!(Entry::decode(&payload).unwrap().encode(), payload);
}

#[test]
fn sentinel_values_are_not_constructible() {
    assert_eq!(Expectation::new(0, Offset::new(u64::MAX)), None);
    assert!(Expectation::new(u64::MAX, Offset::new(u64::MAX - 1)).is_some());
    assert_eq!(Producer::new(0, 0, 0), None);
    assert_eq!(Producer::new(ID_MAX + 1, 0, 0), None);
    assert!(Producer::new(1, 0, 0).is_some() && Producer::new(ID_MAX, 0, 0).is_some());
}

proptest! {
    #[test]
    fn appends_round_trip(
        appends in prop::collection::vec(
            (
                1..=ID_MAX,
                any::<u32>(),
                prop::option::of((any::<u64>(), 0..u64::MAX)),
                prop::option::of((1..=ID_MAX, any::<u32>(), any::<u64>())),
                prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..5),
            ),
            1..20,
        ),
    ) {
        let mut expected = Vec::new();
        for (stream_id, stream_revision, expectation, producer, values) in appends {
            let values: Vec<&[u8]> = values.iter().map(Vec::as_slice).collect();
            let records = records(&values);
            let expectation = expectation
                .and_then(|(epoch, offset)| Expectation::new(epoch, Offset::new(offset)));
            let producer = producer.and_then(|(id, instance, first)| Producer::new(id, instance, first));
            let stream_id = id(stream_id);
            expected.push(Append { stream_id, stream_revision, expectation, producer, ..append(records) });
        }
        let payload = encode_appends(STAMP, expected.clone());
        let Entry::Batch { ops, data, .. } = Entry::decode(&payload).unwrap() else {
            panic!("not a batch");
        };
        prop_assert_eq!(ops.len(), expected.len());
        for (op, append) in ops.iter().zip(expected) {
            let Append { stream_id, stream_revision, expectation, producer, records, .. } = append;
            let records = records.unwrap();
            prop_assert_eq!(op.stream_id, stream_id);
            prop_assert_eq!(op.stream_revision, stream_revision);
            prop_assert_eq!(op.expectation, expectation);
            prop_assert_eq!(op.producer, producer);
            prop_assert_eq!(op.record_count, records.count());
            prop_assert_eq!(op.records_crc32c, records.crc32c());
            prop_assert_eq!(op.records(&data).unwrap(), records.to_stored());
        }
    }

    #[test]
    fn decoder_never_panics(mut bytes: Vec<u8>, kind in 1..=4_u8) {
        if bytes.len() >= 8 {
            bytes[..8].copy_from_slice(&[kind, 0, 1, 0, 0, 0, 0, 0]);
        }
        let payload = Bytes::from(bytes);
        if let Ok(entry) = Entry::decode(&payload) {
            prop_assert_eq!(entry.encode().len(), payload.len());
        }
        if let Ok(stored) = stored_append(&payload, 0) {
            prop_assert!(stored.records.bytes().len() <= payload.len());
        }
    }
}

#[test]
fn only_appender_entries_have_a_stamp() {
    let stamp = Stamp {
        term: 3,
        number: 7,
        time_ms: 9,
        running_ms: 5,
    };
    let command = Command::SetTime(stored::SetTime::default());
    let control = Entry::Control { stamp, command }.encode();
    assert_eq!(
        (EntryKind::of(&control), stamp_of(&control)),
        (Ok(EntryKind::Control), Some(stamp))
    );
    let blank = Entry::Blank.encode();
    assert_eq!(
        (EntryKind::of(&blank), stamp_of(&blank)),
        (Ok(EntryKind::Blank), None)
    );
    assert!(EntryKind::of(&Bytes::from_static(b"short")).is_err());
}
