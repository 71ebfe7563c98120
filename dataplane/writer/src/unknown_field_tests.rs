//! Adds an unknown field to each kind of stored message, and passes it to the code that reads it.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use pyramid_protocol::checksum::crc32c;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_runtime::{SeededEntropy, Threads};
use pyramid_state::entry::{self, Entry, Stamp};
use pyramid_state::fields::{field_header, split_field};
use pyramid_state::fixture::{ORDERS, TestLog, create, id, op};
use pyramid_state::{ImageError, State};
use pyramid_storage::key_object::{KeyObject, Origin};
use pyramid_storage::object_names::ArchiveName;
use pyramid_storage::{
    ClusterId, Keks, MemoryStore, ObjectKey, ObjectNames, StreamKey, index_page, reencrypt,
};
use pyramid_wal::disk::Disk as _;
use pyramid_wal::disk::sim::SimDisk;
use sha2::{Digest as _, Sha256};

use crate::log::data_dir;
use crate::objects::archive::Archive;
use crate::objects::checkpoint;
use crate::objects::context::error::Error;
use crate::objects::keys::key_objects;
use crate::objects::store::ChunkStore;
use crate::objects::store::index;
use crate::objects::store::keks::SharedKeks;
use crate::objects::store::page_cache::PageCache;

const NO_FIELD: &[u8] = &[];

/// The field 1,000 with the value 1.
const UNKNOWN_FIELD: &[u8] = &[0xc0, 0x3e, 0x01];

const CLUSTER: ClusterId = ClusterId::new([1; 16]);

/// Bytes to append to the messages at the end of a path of field numbers.
#[derive(Clone, Copy)]
struct Change {
    path: &'static [u32],
    extra: &'static [u8],
}

impl Change {
    /// Also moves each field of the path to the end of its message.
    fn apply(self, message: &[u8]) -> Vec<u8> {
        let Some((&number, path)) = self.path.split_first() else {
            return [message, self.extra].concat();
        };
        let (values, mut bytes) = split_field(message, number).unwrap();
        assert!(!values.is_empty(), "the message has no field {number}");
        for value in values {
            let value = Self { path, ..self }.apply(value);
            bytes.extend(field_header(number, value.len()));
            bytes.extend(value);
        }
        bytes
    }
}

/// Reads a changed message, and returns whether it was refused as that of a newer version.
type Reader = fn(Change) -> bool;

#[test]
fn unknown_field_is_refused_and_is_not_damage() {
    let cases: &[(&str, Reader, &[&[u32]])] = &[
        ("command", command, &[&[], &[1], &[1, 1]]),
        ("membership", membership, &[&[], &[2]]),
        ("cursor", cursor, &[&[], &[5]]),
        ("state", state, &[&[], &[12], &[12, 10]]),
        (
            "checkpoint",
            checkpoint_file,
            &[&[], &[1], &[1, 12, 11], &[2, 2], &[4]],
        ),
        ("fence", fence_file, &[&[]]),
        ("archive", archive, &[&[], &[3]]),
        ("key object", key_object, &[&[], &[4]]),
        ("index page", page, &[&[], &[1]]),
    ];
    for &(name, read, paths) in cases {
        for &path in paths {
            let are_refused = [NO_FIELD, UNKNOWN_FIELD].map(|extra| read(Change { path, extra }));
            assert_eq!(are_refused, [false, true], "{name}, fields {path:?}");
        }
    }
}

/// Returns whether `result` is an error, which must be the expected one.
#[track_caller]
fn is_refused<T, E: Debug>(result: Result<T, E>, is_expected: impl FnOnce(&E) -> bool) -> bool {
    let Err(error) = result else { return false };
    assert!(is_expected(&error), "{error:?}");
    true
}

fn read_entry(entry: &Entry, header_len: usize, change: Change) -> bool {
    let payload = entry.encode();
    let (header, message) = payload.split_at(header_len);
    let payload = Bytes::from([header.to_vec(), change.apply(message)].concat());
    is_refused(Entry::decode(&payload), entry::Error::is_from_newer_version)
}

fn command(change: Change) -> bool {
    let entry = Entry::Control {
        stamp: Stamp::default(),
        command: create("orders", ORDERS),
    };
    read_entry(&entry, 40, change)
}

fn membership(change: Change) -> bool {
    let nodes = vec![stored::Node::default()];
    read_entry(
        &Entry::Membership(stored::Membership {
            nodes,
            ..Default::default()
        }),
        8,
        change,
    )
}

fn cursor(change: Change) -> bool {
    let others = vec![stored::CursorValue::default()];
    let bytes = change.apply(
        &stored::CursorMove {
            others,
            ..Default::default()
        }
        .encode_to_vec(),
    );
    let mut append = op(ORDERS, 1);
    append.cursor_len = u32::try_from(bytes.len()).unwrap();
    is_refused(
        append.take_cursor(&mut bytes.into()),
        entry::Error::is_from_newer_version,
    )
}

fn state(change: Change) -> bool {
    let image = change.apply(&TestLog::with_orders(1).state.encode());
    is_refused(State::decode(&image), |it| {
        matches!(it, ImageError::Unsupported { .. })
    })
}

fn checkpoint_file(change: Change) -> bool {
    let golden: &[u8] = include_bytes!("../tests/golden/checkpoint_v1.ckpt");
    let body = change.apply(&golden[72..golden.len() - 32]);
    let mut file = golden[..64].to_vec();
    file.extend((body.len() as u64).to_le_bytes());
    file.extend(body);
    let hash = Sha256::digest(&file);
    file.extend_from_slice(&hash);
    let name = data_dir::checkpoint_file_name(u64::from_le_bytes(file[40..48].try_into().unwrap()));
    let disk = SimDisk::new();
    disk.create_dir("checkpoint").unwrap();
    disk.create(&format!("checkpoint/{name}"))
        .unwrap()
        .write_at(&file, 0)
        .unwrap();
    let cluster_id: [u8; 16] = file[16..32].try_into().unwrap();
    let found = checkpoint::find(&disk, &cluster_id).map(|it| it.newest.expect("it is intact"));
    is_refused(found, |it| {
        matches!(it, checkpoint::Error::Unsupported { .. })
    })
}

fn fence_file(change: Change) -> bool {
    let message = change.apply(&stored::Fence::default().encode_to_vec());
    let file = [crc32c(&message).to_le_bytes().to_vec(), message].concat();
    let disk = SimDisk::new();
    disk.create("fence").unwrap().write_at(&file, 0).unwrap();
    is_refused(data_dir::read_fence(&disk), |it| {
        matches!(it, data_dir::Error::UnknownField { .. })
    })
}

fn archive(change: Change) -> bool {
    let head = Entry::Blank.encode();
    let entries = vec![stored::ArchivedEntry {
        term: 1,
        head,
        ..Default::default()
    }];
    let index = stored::ArchiveIndex {
        entries,
        ..Default::default()
    };
    let index = change.apply(&index.encode_to_vec());
    let content = [
        u32::try_from(index.len()).unwrap().to_le_bytes().to_vec(),
        index,
    ]
    .concat();
    let name = ArchiveName {
        epoch: 0,
        first: 4,
        last: 4,
        term: 1,
        r: 0,
    };
    is_refused(
        Archive::decode(&name, content.into()),
        entry::Error::is_from_newer_version,
    )
}

fn key_object(change: Change) -> bool {
    let entropy = SeededEntropy::new(1);
    let stream_id = id(ORDERS);
    let object = KeyObject {
        stream_id,
        name: "orders".into(),
        key: StreamKey::random(&entropy),
        settings: Some(stored::StreamSettings::default()),
        origin: Origin::default(),
    };
    let bytes = object.encrypt(CLUSTER, &keks(), &entropy);
    let bytes = reencrypt::with_keks(&bytes, &keks(), &entropy, |it| change.apply(it)).unwrap();
    let chunks = store_with(&names().key_object(stream_id, 1), bytes);
    let verified = block_on(key_objects::verify(&chunks, stream_id, 1));
    assert!(
        !matches!(verified, Ok(Some(_))),
        "the object would be replaced"
    );
    is_refused(verified, |it| matches!(it, Error::Unsupported { .. }))
}

fn page(change: Change) -> bool {
    let entropy = SeededEntropy::new(1);
    let key = StreamKey::random(&entropy);
    let log = TestLog::with_orders(0)
        .recovered(|image| image.streams[0].wrapped_key = Some(keks().wrap(&key)));
    let chunk = stored::ChunkRef {
        next_offset: 1,
        key_generation: 1,
        ..Default::default()
    };
    let (bytes, mut page) =
        index_page::encrypt(&names(), id(ORDERS), 1, &[chunk], &key, &entropy).unwrap();
    let bytes = reencrypt::with_stream_key(&bytes, &key, &entropy, |it| change.apply(it)).unwrap();
    page.size = u32::try_from(bytes.len()).unwrap();
    page.sha256 = Sha256::digest(&bytes).to_vec().into();
    let chunks = store_with(&names().page_of(id(ORDERS), &page), bytes);
    let read = block_on(chunks.cached_page(log.orders(), &page));
    is_refused(read, |it| matches!(it, index::Error::Unsupported { .. }))
}

fn keks() -> Keks {
    Keks::parse(&Keks::generate("kek", &SeededEntropy::new(2))).unwrap()
}

fn names() -> ObjectNames {
    ObjectNames::new("", CLUSTER).unwrap()
}

fn store_with(key: &ObjectKey, bytes: Bytes) -> ChunkStore {
    let store = MemoryStore::new();
    store.tamper(key, bytes);
    ChunkStore {
        store: Arc::new(store),
        names: names(),
        keks: SharedKeks::new(keks()),
        url_lifetime: Duration::ZERO,
        threads: Threads::Inline,
        pages: Arc::new(PageCache::new(0)),
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap()
        .block_on(future)
}
