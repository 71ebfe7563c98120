//! Entries and checkpoints: what is taken can be applied, and what was applied can be read again.

use std::sync::LazyLock;

use bytes::{BufMut, Bytes};
use prost::Message;
use pyramid_protocol::pb::stored::v1::{self as stored, command::Command};
use pyramid_protocol::{Offset, StreamId};
use sha2::{Digest, Sha256};

use crate::log::disk::{Disk, SimDisk};
use crate::objects::checkpoint::{self, Checkpoint};
use crate::state::entry::{self, Entry, Kind, LogId, Op, Stamp};
use crate::state::live_index::LiveIndex;
use crate::state::{ControlOutcome, State};

const CLUSTER: [u8; 16] = [7; 16];
const ORDERS: u64 = 11;
/// Batches of a stream that are looked at.
const BATCHES_MAX: usize = 1_000;

/// Any payload. What is an entry has one form, and leaves a State of which an image can be read.
pub(super) fn entry(bytes: &[u8]) {
    let payload = Bytes::copy_from_slice(bytes);
    if let Ok(append) = entry::stored_append(&payload, 0) {
        assert_eq!(u32::try_from(append.records.len()), Ok(append.op.data_len));
    }
    let kind = Kind::of(&payload);
    let Ok(entry) = Entry::decode(&payload) else { return };
    assert!(kind.is_ok() && entry.encode() == payload, "an entry has two forms");
    assert_eq!(
        entry::stamp_of(&payload).is_some(),
        matches!(kind, Ok(Kind::Batch | Kind::Control))
    );
    // Without an order that fits it would have no effect.
    let entry = match entry {
        Entry::Batch { stamp, ops, data } => {
            Entry::Batch { stamp: next_stamp(&BEFORE, stamp), ops, data }
        }
        Entry::Control { stamp, command } => {
            Entry::Control { stamp: next_stamp(&BEFORE, stamp), command }
        }
        other @ (Entry::Blank | Entry::Membership(_)) => other,
    };
    let mut state = BEFORE.clone();
    state.apply(next_id(&state), &entry);
    assert_eq!(
        State::decode(&state.encode()),
        Ok(state),
        "an entry leaves a State without an image"
    );
}

/// A founded cluster with a stream that has a producer, a shipped, a sealed and a live range.
static BEFORE: LazyLock<State> = LazyLock::new(|| {
    let mut state = State::default();
    let cluster_id = Bytes::from_static(&CLUSTER);
    command(&mut state, Command::Bootstrap(stored::Bootstrap { cluster_id }));
    let wrapped = stored::WrappedKey { kek_id: "k1".into(), wrapped: vec![9; 40].into() };
    let create = stored::CreateStream {
        object: Some(stored::ObjectRef { uid: "uid".into(), generation: 1, ..Default::default() }),
        name: "orders".into(),
        stream_id: ORDERS,
        wrapped_key: Some(wrapped),
        ..stored::CreateStream::default()
    };
    command(&mut state, Command::CreateStream(create));
    let stored = stored::StreamKeyStored { stream_id: ORDERS, r: 1, ..Default::default() };
    command(&mut state, Command::StreamKeyStored(stored));
    let init = stored::InitProducer {
        stream_id: ORDERS,
        identity: "local".into(),
        name: "p".into(),
        resume_sequence: None,
        new_id: 5,
    };
    command(&mut state, Command::InitProducer(init));
    let stamp = next_stamp(&state, Stamp { time_ms: 1_000, ..Stamp::default() });
    let ops = vec![append(30)];
    state.apply(next_id(&state), &Entry::Batch { stamp, ops, data: Bytes::new() });
    let intent = next_id(&state).index;
    for base_offset in [0, 10] {
        let next_offset = base_offset + 10;
        let seal = stored::Seal { stream_id: ORDERS, base_offset, next_offset, uploader: 1 };
        command(&mut state, Command::Seal(seal));
    }
    let chunk = stored::ChunkRef {
        next_offset: 10,
        intent,
        head_sha256: vec![1; 32].into(),
        wrapped_key: vec![2; 40].into(),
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
    state
});

fn command(state: &mut State, command: Command) {
    let stamp = next_stamp(state, Stamp::default());
    let applied = state.apply(next_id(state), &Entry::Control { stamp, command });
    let refused = matches!(applied.control, Some(ControlOutcome::Refused(_)) | None);
    assert!(!refused, "{:?}", applied.control);
}

fn next_id(state: &State) -> LogId {
    state
        .applied()
        .map_or(LogId { term: 1, index: 1 }, |last| LogId { index: last.index + 1, ..last })
}

fn next_stamp(state: &State, stamp: Stamp) -> Stamp {
    let term = next_id(state).term;
    Stamp { term, number: state.last_number(term) + 1, ..stamp }
}

fn append(record_count: u32) -> Op {
    Op {
        stream_id: StreamId::new(ORDERS).expect("11 is an id"),
        stream_revision: 1,
        expectation: None,
        producer: None,
        record_count,
        records_crc32c: 0,
        data_pos: 0,
        data_len: 0,
    }
}

/// Any body under a right header and hash. What a start takes can be read, and goes on.
pub(super) fn checkpoint(bytes: &[u8]) {
    let applied = stored::Checkpoint::decode(bytes).ok().and_then(|body| body.state);
    let (term, index) = applied.map_or((1, 1), |state| (state.applied_term, state.applied_index));
    let mut file = Vec::new();
    file.put_slice(b"PYRCKPT1");
    file.put_u64_le(1);
    file.put_slice(&CLUSTER);
    file.put_u64_le(term);
    file.put_u64_le(index);
    file.put_u64_le(4096);
    file.put_u64_le(u64::MAX);
    file.put_u64_le(u64::try_from(bytes.len()).expect("an input is short"));
    file.put_slice(bytes);
    let hash = Sha256::digest(&file);
    file.put_slice(&hash);
    let disk = SimDisk::new();
    disk.create_dir("checkpoint").expect("the disk is empty");
    let created = disk.create(&format!("checkpoint/{index:016x}.ckpt"));
    created.and_then(|created| created.write_at(&file, 0)).expect("the disk has room");
    let found = checkpoint::find(&disk, &CLUSTER).expect("it is of this version");
    if let Some(found) = found.newest {
        goes_on(found);
    }
}

fn goes_on(found: Checkpoint) {
    let (mut state, mut live) = (found.image.state, found.image.live);
    let ids: Vec<StreamId> = state.streams().map(|stream| stream.id).collect();
    for id in &ids {
        batches_follow(&state, &live, *id);
    }
    // The last places are never reached, and the last numbers neither.
    let term = state.applied().map_or(1, |last| last.term);
    if state.applied().is_some_and(|last| last.index > u64::MAX - 9)
        || state.last_number(term) == u64::MAX
    {
        return;
    }
    let ops = ids.iter().take(entry::OPS_MAX);
    let ops = ops.filter_map(|id| {
        let stream_revision = state.stream(*id)?.revision;
        Some(Op { stream_id: *id, stream_revision, ..append(1) })
    });
    let (ops, stamp) = (ops.collect(), next_stamp(&state, Stamp::default()));
    let applied = state.apply(next_id(&state), &Entry::Batch { stamp, ops, data: Bytes::new() });
    live.apply(&applied);
    for id in &ids {
        batches_follow(&state, &live, *id);
    }
    let again = State::from_image(state.to_image());
    assert_eq!(again.as_ref(), Ok(&state), "the next image cannot be read");
    assert!(LiveIndex::from_image(live.to_image(), &state).is_ok(), "nor its live batches");
}

/// Live batches follow each other up to the end of the stream.
fn batches_follow(state: &State, live: &LiveIndex, id: StreamId) {
    let stream = state.stream(id).expect("it was listed");
    // A replica that began with a snapshot does not know the batches before it.
    let mut next = live.live_from(id).unwrap_or(stream.next);
    assert!(next >= stream.shipped, "a batch is live and shipped");
    let mut count = 0;
    for batch in live.batches(id, Offset::START).take(BATCHES_MAX) {
        assert_eq!(batch.base, next, "a gap between two batches");
        next = batch.next();
        count += 1;
    }
    assert!(next == stream.next || count == BATCHES_MAX, "live batches end elsewhere");
    if let Some(unsealed) = live.unsealed(id) {
        assert!(unsealed.base >= stream.sealed() && unsealed.next == stream.next);
        let range = live.seal_range(id, 1_000).expect("there is something to seal");
        assert!(
            range.base == unsealed.base && range.base < range.next && range.next <= stream.next
        );
        assert_eq!(live.is_border(id, range.next), Some(true), "a seal cuts a batch");
    }
}
