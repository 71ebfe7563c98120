//! Fuzz targets for the decoders of untrusted input. Each one panics if it finds a bug.
//!
//! `make fuzz` searches for such input. The test in this module replays `tests/corpus` as a
//! regression test.

use std::sync::LazyLock;

use bytes::Bytes;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::{LogId, Offset, StreamId};

use crate::entry::{self, Entry, EntryKind, Op, Stamp};
use crate::live_index::LiveIndex;
use crate::view::StateImage;
use crate::{ControlOutcome, State};

/// A fuzz target, which accepts any bytes and panics if they expose a bug.
pub type FuzzTarget = fn(&[u8]);

/// The fuzz targets of this crate, with the names of their corpus directories.
pub const TARGETS: [(&str, FuzzTarget); 1] = [("entry", entry)];

const CLUSTER: [u8; 16] = [7; 16];
const ORDERS: u64 = 11;
/// The maximum number of batches checked per stream.
const BATCHES_MAX: usize = 1_000;

/// Fuzzes entry payloads. Decoding drops nothing, and an entry leads to a State with a valid image.
fn entry(bytes: &[u8]) {
    let payload = Bytes::copy_from_slice(bytes);
    if let Ok(append) = entry::stored_append(&payload, 0) {
        assert_eq!(
            u32::try_from(append.records.plain_len()),
            Ok(append.op.records_len)
        );
    }
    let kind = EntryKind::of(&payload);
    let Ok(entry) = Entry::decode(&payload) else {
        return;
    };
    // The fields of a protobuf part may have any order.
    let encoded = entry.encode();
    assert!(
        kind.is_ok() && encoded.len() == payload.len(),
        "a part of the entry was dropped"
    );
    assert_eq!(Entry::decode(&encoded).as_ref(), Ok(&entry));
    assert_eq!(
        entry::stamp_of(&payload).is_some(),
        matches!(kind, Ok(EntryKind::Batch | EntryKind::Control))
    );
    // Fix the stamp, because the entry would otherwise be voided.
    let entry = match entry {
        Entry::Batch {
            stamp,
            ops,
            cursors,
            data,
        } => Entry::Batch {
            stamp: next_stamp(&INITIAL_STATE, stamp),
            ops,
            cursors,
            data,
        },
        Entry::Control { stamp, command } => Entry::Control {
            stamp: next_stamp(&INITIAL_STATE, stamp),
            command,
        },
        other @ (Entry::Blank | Entry::Membership(_)) => other,
    };
    let mut state = INITIAL_STATE.clone();
    state.apply(next_id(&state), &entry);
    assert_eq!(
        State::decode(&state.encode()),
        Ok(state),
        "the entry leads to a State without a valid image"
    );
}

/// A bootstrapped cluster with a stream that has a producer, and shipped, sealed and live ranges.
static INITIAL_STATE: LazyLock<State> = LazyLock::new(|| {
    let mut state = State::default();
    let cluster_id = Bytes::from_static(&CLUSTER);
    command(
        &mut state,
        Command::Bootstrap(stored::Bootstrap {
            cluster_id,
            feature_level: 0,
        }),
    );
    let wrapped = stored::WrappedKey {
        kek_id: "k1".into(),
        wrapped: vec![9; 40].into(),
    };
    let create = stored::CreateStream {
        object: Some(stored::ObjectRef {
            uid: "uid".into(),
            generation: 1,
            ..Default::default()
        }),
        name: "orders".into(),
        stream_id: ORDERS,
        wrapped_key: Some(wrapped),
        ..stored::CreateStream::default()
    };
    command(&mut state, Command::CreateStream(create));
    let stored = stored::StreamKeyStored {
        stream_id: ORDERS,
        r: 1,
        key_generation: 1,
    };
    command(&mut state, Command::StreamKeyStored(stored));
    let init = stored::InitProducer {
        stream_id: ORDERS,
        identity: "local".into(),
        name: "p".into(),
        resume_id: None,
        new_id: 5,
        allow_restart: false,
    };
    command(&mut state, Command::InitProducer(init));
    let stamp = next_stamp(
        &state,
        Stamp {
            time_ms: 1_000,
            ..Stamp::default()
        },
    );
    let ops = vec![append(30)];
    state.apply(next_id(&state), &batch(stamp, ops));
    let intent = next_id(&state).index;
    for base_offset in [0, 10] {
        let next_offset = base_offset + 10;
        let seal = stored::Seal {
            stream_id: ORDERS,
            base_offset,
            next_offset,
        };
        command(&mut state, Command::Seal(seal));
    }
    let chunk = stored::ChunkRef {
        next_offset: 10,
        intent,
        head_sha256: vec![1; 32].into(),
        wrapped_key: vec![2; 40].into(),
        key_generation: 1,
        version: 1,
        ..stored::ChunkRef::default()
    };
    let committed = stored::ChunkCommitted {
        stream_id: ORDERS,
        intent,
        chunk: Some(chunk),
        digest_before: vec![0; 32].into(),
        digest_after: vec![1; 32].into(),
    };
    command(&mut state, Command::ChunkCommitted(committed));
    subscribe(&mut state);
    state
});

/// Adds an at-least-once subscription with positions.
fn subscribe(state: &mut State) {
    let subscription = Some(stored::Subscription {
        object: crate::fixture::object(1),
        name: "s".into(),
        streams: vec!["orders".into()],
        start_from: stored::StartFrom::Earliest.into(),
        mode: stored::DeliveryMode::Exclusive.into(),
        at_least_once: true,
        ..Default::default()
    });
    let put = stored::PutSubscription {
        archived_ends: Vec::new(),
        subscription,
        expected: None,
    };
    command(state, Command::PutSubscription(put));
    let start = stored::StorePosition {
        subscription: "s".into(),
        stream: "orders".into(),
        next: Some(stored::Position {
            stream_id: ORDERS,
            epoch: 0,
            offset: 5,
        }),
        ..Default::default()
    };
    command(state, Command::StorePosition(start));
}

fn command(state: &mut State, command: Command) {
    let stamp = next_stamp(state, Stamp::default());
    let applied = state.apply(next_id(state), &Entry::Control { stamp, command });
    let refused = matches!(applied.control, Some(ControlOutcome::Refused(_)) | None);
    assert!(!refused, "{:?}", applied.control);
}

fn next_id(state: &State) -> LogId {
    state
        .applied()
        .map_or(LogId { term: 1, index: 1 }, |last| LogId {
            index: last.index + 1,
            ..last
        })
}

fn next_stamp(state: &State, stamp: Stamp) -> Stamp {
    let term = next_id(state).term;
    Stamp {
        term,
        number: state.last_number(term) + 1,
        ..stamp
    }
}

fn batch(stamp: Stamp, ops: Vec<Op>) -> Entry {
    Entry::Batch {
        stamp,
        ops,
        cursors: Vec::new(),
        data: Bytes::new(),
    }
}

fn append(record_count: u32) -> Op {
    Op {
        stream_id: StreamId::new(ORDERS).expect("11 is a valid stream id"),
        stream_revision: 1,
        expectation: None,
        producer: None,
        cursor_len: 0,
        record_count,
        records_crc32c: 0,
        data_pos: 0,
        records_len: 0,
        frame: None,
    }
}

/// Checks an image that was decoded from fuzzed input.
///
/// # Panics
///
/// Panics if the image is inconsistent, or becomes so after an append.
pub fn check_image(
    StateImage {
        mut state,
        mut live,
        ..
    }: StateImage,
) {
    let ids: Vec<StreamId> = state.streams().map(|stream| stream.id).collect();
    for id in &ids {
        assert_contiguous(&state, &live, *id);
    }
    // Skip log indexes and entry numbers near overflow, which are never reached in practice.
    let term = state.applied().map_or(1, |last| last.term);
    if state
        .applied()
        .is_some_and(|last| last.index > u64::MAX - 9)
        || state.last_number(term) == u64::MAX
    {
        return;
    }
    let ops = ids.iter().take(entry::OPS_MAX);
    let ops = ops.filter_map(|id| {
        let stream_revision = state.stream(*id)?.revision;
        Some(Op {
            stream_id: *id,
            stream_revision,
            ..append(1)
        })
    });
    let ops = ops.collect();
    let stamp = next_stamp(&state, Stamp::default());
    let applied = state.apply(next_id(&state), &batch(stamp, ops));
    live.apply(&applied);
    for id in &ids {
        assert_contiguous(&state, &live, *id);
    }
    let again = State::from_image(state.to_image());
    assert_eq!(again.as_ref(), Ok(&state), "the next image cannot be read");
    assert!(
        LiveIndex::from_image(live.images().collect::<Vec<_>>(), &state).is_ok(),
        "the next live index image cannot be read"
    );
}

/// Asserts that the live batches are contiguous up to the end of the stream.
fn assert_contiguous(state: &State, live: &LiveIndex, id: StreamId) {
    let stream = state.stream(id).expect("the stream was listed");
    // A replica that started from a snapshot does not know the batches before it.
    let mut next = live.live_from(id).unwrap_or(stream.next);
    assert!(next >= stream.shipped, "a batch is live and shipped");
    let mut count = 0;
    for batch in live.batches(id, Offset::START).take(BATCHES_MAX) {
        assert_eq!(batch.base, next, "a gap between two batches");
        next = batch.next();
        count += 1;
    }
    assert!(
        next == stream.next || count == BATCHES_MAX,
        "live batches do not end at the next offset"
    );
    if let Some(unsealed) = live.unsealed(id) {
        assert!(unsealed.base >= stream.sealed() && unsealed.next == stream.next);
        let range = live
            .seal_range(id, 1_000)
            .expect("there is something to seal");
        assert!(
            range.base == unsealed.base && range.base < range.next && range.next <= stream.next
        );
        assert_eq!(
            live.is_boundary(id, range.next),
            Some(true),
            "a seal cuts a batch"
        );
    }
}

pyramid_protocol::fuzz_corpus_test!();
