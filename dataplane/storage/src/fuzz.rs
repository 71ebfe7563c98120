//! Fuzz targets for the decoders that handle untrusted input.
//!
//! `make fuzz` searches for inputs that make a target panic. The test in this module replays
//! `tests/corpus` to prevent regressions.

use std::{
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use pyramid_protocol::StreamId;
use pyramid_runtime::SeededEntropy;

use crate::{
    chunk,
    cluster_id::ClusterId,
    encrypted_object::{self, ObjectIdentity, ObjectKind},
    fetcher::{Fetcher, http},
    file_url,
    key_object::KeyObject,
    keys::Keks,
    object_names::ObjectNames,
    object_store::{MemoryStore, ObjectKey},
    owner_file::OwnerFile,
    snapshot_object::{self, SnapshotId},
    transport::ContentRange,
};

/// A function that accepts arbitrary bytes and panics if they expose a bug.
pub type FuzzTarget = fn(&[u8]);

/// The fuzz targets of this crate, named after their corpus directories.
pub const TARGETS: [(&str, FuzzTarget); 6] = [
    ("chunk", chunk::fuzz::chunk),
    ("location", chunk::fuzz::location),
    ("encrypted", fuzz_encrypted_objects),
    ("objects", fuzz_object_names),
    ("urls", fuzz_urls),
    ("http", http::fuzz_response),
];

const CLUSTER: ClusterId = ClusterId::new([0xc1; 16]);

fn keks() -> Keks {
    let text = Keks::generate("k1", &SeededEntropy::new(9));
    Keks::parse(&text).expect("a generated key file is valid")
}

/// Fuzzes the key object and snapshot decoders, and the plaintext of a key object.
fn fuzz_encrypted_objects(bytes: &[u8]) {
    let keks = keks();
    let entropy = SeededEntropy::new(1);
    let stream_id = StreamId::new(77).expect("77 is a valid stream id");
    let open = |object: &[u8]| KeyObject::open("k", object, CLUSTER, stream_id, &keks);
    assert!(open(bytes).is_err(), "the fuzzer cannot guess the key");
    let id = SnapshotId { index: 5, term: 2 };
    assert!(snapshot_object::open("s", bytes, CLUSTER, id, &keks).is_err());
    let name = ObjectIdentity {
        kind: ObjectKind::StreamKey,
        cluster_id: CLUSTER,
        ident: [stream_id.get(), 0],
    };
    let Some(object) = encrypted_object::encrypt(&name, bytes, &keks, &entropy) else {
        return;
    };
    assert_eq!(
        encrypted_object::peek_header(&object),
        Some((name, "k1".to_owned()))
    );
    if let Ok(key) = open(&object)
        && key.name.len() < 1_000
    {
        let again =
            open(&key.encrypt(CLUSTER, &keks, &entropy)).expect("a reencrypted key object opens");
        assert_eq!(
            (again.name, again.settings, again.origin),
            (key.name, key.settings, key.origin)
        );
        assert_eq!(again.key, key.key);
    }
}

/// Fuzzes object names and the two plaintext formats: the owner file and the key file.
fn fuzz_object_names(bytes: &[u8]) {
    if let Some(file) = OwnerFile::decode(bytes) {
        assert_eq!(OwnerFile::decode(&file.encode()), Some(file));
    }
    let Ok(text) = str::from_utf8(bytes) else {
        return;
    };
    if let Ok(keks) = Keks::parse(text) {
        assert!(
            keks.ids().count() > 0,
            "a parsed key file must contain a key"
        );
    }
    let names = ObjectNames::new("a", CLUSTER).expect("the prefix is valid");
    let Ok(key) = format!("{}{text}", names.root_prefix()).parse::<ObjectKey>() else {
        return;
    };
    let kinds = [
        names.parse_chunk(&key).is_some(),
        names.parse_page(&key).is_some(),
        names.parse_key_object(&key).is_some(),
        names.parse_snapshot(&key).is_some(),
    ];
    assert!(
        kinds.iter().filter(|is| **is).count() <= 1,
        "{key} parses as more than one kind of object"
    );
}

/// Fuzzes chunk URLs and the `Content-Range` header.
fn fuzz_urls(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else {
        return;
    };
    if let Some(path) = file_url::path(text) {
        let url = file_url::write(&path, &(0..1));
        let again = url.split('#').next().and_then(file_url::path);
        assert_eq!(again, Some(path), "{url}");
    }
    if let Ok(ContentRange { range, total_len }) = text.parse() {
        assert!(
            range.start < range.end && range.end <= total_len,
            "{range:?} of {total_len}"
        );
    }
    let fetcher = Fetcher::new().with_memory(Arc::new(MemoryStore::new()));
    let mut opening = pin!(fetcher.open(text, 3..9));
    let opened = opening
        .as_mut()
        .poll(&mut Context::from_waker(Waker::noop()));
    assert!(
        matches!(opened, Poll::Ready(_)),
        "opening {text} started I/O"
    );
}

pyramid_protocol::fuzz_corpus_test!();
