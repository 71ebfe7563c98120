//! Fuzz targets for the decoders that handle untrusted input.
//!
//! `make fuzz` searches for inputs that make a target panic. A regression test replays the inputs
//! saved in `tests/corpus`.

use std::io::Read as _;

use bytes::Bytes;
use ruzstd::decoding::StreamingDecoder;
use tonic::codegen::http::{HeaderMap, HeaderValue};

use crate::bootstrap::Bootstrap;
use crate::checksum::crc32c;
use crate::compression::Frame;
use crate::limits::APPEND_BYTES_MAX;
use crate::offset::Offset;
use crate::pb::v1::Refusal;
use crate::{Batch, Grantee, Records, SpiffeId, StreamName, records, refusal};

/// A fuzz target. It accepts any bytes and panics if they expose a bug.
pub type FuzzTarget = fn(&[u8]);

/// The targets of this crate, named after their corpus directories.
pub const TARGETS: [(&str, FuzzTarget); 5] = [
    ("frame", fuzz_frame),
    ("records", fuzz_records),
    ("batch", fuzz_batch),
    ("names", fuzz_names),
    ("refusal", fuzz_refusal),
];

/// Checks that all decoders read the same content from an accepted frame: libzstd as a chunk reader
/// uses it, on several frames at once, and an independent implementation.
pub(crate) fn fuzz_frame(bytes: &[u8]) {
    let Ok(frame) = Frame::parse(Bytes::copy_from_slice(bytes)) else {
        return;
    };
    let Ok(content) = frame.decompress_untrusted() else {
        return;
    };
    assert!(
        (bytes.len() + 1..=APPEND_BYTES_MAX).contains(&content.len()),
        "the size is invalid"
    );
    let in_chunk = zstd::bulk::decompress(&bytes.repeat(2), 2 * content.len());
    assert!(
        in_chunk.is_ok_and(|it| it == content.repeat(2)),
        "a chunk reader disagrees"
    );
    let mut other = Vec::new();
    let mut decoder = StreamingDecoder::new(bytes).expect("ruzstd must accept the header");
    decoder
        .read_to_end(&mut other)
        .expect("ruzstd must accept the blocks");
    assert!(other == content, "ruzstd reads other content");
    fuzz_records(&content);
}

/// Checks that validated records decode to the same count and keys, and pass validation again.
fn fuzz_records(bytes: &[u8]) {
    let Ok(checked) = Records::check(Bytes::copy_from_slice(bytes)) else {
        return;
    };
    let decoded: Result<Vec<_>, _> = records::Iter::new(checked.bytes().clone()).collect();
    let decoded = decoded.expect("validated records must decode");
    assert_eq!(
        u32::try_from(decoded.len()),
        Ok(checked.count()),
        "records were miscounted"
    );
    let batch = Batch::new(Offset::START, 0, &checked);
    let keys = batch.keys().map(|found| found.ok().map(|(_, key)| key));
    assert!(
        keys.eq(decoded.iter().map(|record| Some(&*record.key))),
        "the keys differ"
    );
    let again = Records::encode(&decoded).expect("validated records must stay within the limits");
    assert_eq!(again.count(), checked.count(), "a record was lost");
    assert!(
        again.bytes().len() <= checked.bytes().len(),
        "re-encoding grew the records"
    );
}

/// Checks that a batch with a valid checksum and arbitrary records splits cleanly at any offset.
fn fuzz_batch(bytes: &[u8]) {
    let Ok(batch) = Batch::decode(Bytes::copy_from_slice(bytes)) else {
        return;
    };
    assert_eq!(batch.encode(), bytes, "a batch has two encodings");
    let batch = Batch {
        records_crc32c: crc32c(&batch.records),
        ..batch
    };
    let base = batch.base_offset.get();
    let next = batch.next_offset().get();
    for offset in [base, base + 1, base + (next - base) / 2, next - 1, next] {
        let Ok(rest) = batch.skip_to(Offset::new(offset)) else {
            continue;
        };
        assert_eq!(
            (rest.base_offset.get(), rest.next_offset().get()),
            (offset, next)
        );
        rest.verify()
            .expect("a partial batch must have a valid checksum");
        let skipped = usize::try_from(offset - base).expect("the record count fits in usize");
        assert!(
            rest.iter().eq(batch.iter().skip(skipped)),
            "skip_to changed the records"
        );
        let Ok(kept) = batch.keep_before(Offset::new(offset)) else {
            continue;
        };
        assert_eq!(
            (kept.base_offset.get(), kept.next_offset().get()),
            (base, offset)
        );
        kept.verify()
            .expect("a partial batch must have a valid checksum");
        assert_eq!(
            [&kept.records[..], &rest.records[..]].concat(),
            batch.records,
            "splitting lost bytes"
        );
    }
}

/// Checks that stream names, identities and the bootstrap configuration round-trip.
fn fuzz_names(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else {
        return;
    };
    if let Ok(name) = text.parse::<StreamName>() {
        assert_eq!(name.as_str(), text);
    }
    if let Ok(id) = text.parse::<SpiffeId>() {
        assert_eq!(id.as_str(), text);
        assert!(!id.trust_domain().is_empty(), "{text} has no trust domain");
        assert!(Grantee::covers(text, &id), "{text} does not cover itself");
        let every = Grantee::service_accounts_of(&id);
        assert_eq!(every.is_some(), id.service_accounts_prefix().is_some());
        assert!(
            every.is_none_or(|every| Grantee::covers(&every, &id)),
            "{text}"
        );
        assert!(
            !(id.is_operator() && id.is_writer()),
            "{text} has two roles"
        );
    }
    if let Ok(Grantee::ServiceAccounts { prefix }) = text.parse() {
        let one: SpiffeId = format!("{prefix}x")
            .parse()
            .expect("any name can replace the wildcard");
        assert!(Grantee::covers(text, &one), "{text} does not cover {one}");
    }
    if let Ok(bootstrap) = Bootstrap::from_json(text) {
        let again = Bootstrap::from_json(&bootstrap.to_json());
        assert_eq!(again.ok(), Some(bootstrap));
    }
}

/// Checks that a refusal round-trips through a gRPC status. The input is one byte for the code, a
/// line with the message, and then the trailer value.
fn fuzz_refusal(bytes: &[u8]) {
    let Some((code, rest)) = bytes.split_first() else {
        return;
    };
    let line = rest
        .iter()
        .position(|byte| *byte == b'\n')
        .unwrap_or(rest.len());
    let (message, trailer) = rest.split_at(line);
    let mut headers = HeaderMap::new();
    let code = HeaderValue::from(u16::from(*code));
    let texts = [
        ("grpc-message", message),
        (refusal::TRAILER, trailer.get(1..).unwrap_or_default()),
    ];
    headers.insert("grpc-status", code);
    for (name, text) in texts {
        let Ok(value) = HeaderValue::from_bytes(text) else {
            return;
        };
        headers.insert(name, value);
    }
    let Some(status) = tonic::Status::from_header_map(&headers) else {
        return;
    };
    let refusal = Refusal::from_status(&status);
    assert_eq!(
        Refusal::from_status(&refusal.clone().into_status()),
        refusal
    );
}

crate::fuzz_corpus_test!();
