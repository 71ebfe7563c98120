//! Tests of which frames are accepted.

use super::*;
use crate::fuzz::fuzz_frame;
use crate::pb::v1 as pb;
use crate::records::{self, Records};
use crate::{Batch, Offset, StoredBatch};

const RAW: u32 = 0;
const RLE: u32 = 1;
const COMPRESSED: u32 = 2;
const BLOCK_BYTES_MAX: u32 = 128 << 10;

/// Returns JSON records that compress to about a quarter.
fn orders(count: u32) -> Records {
    let order = |n: u32| {
        format!(
            r#"{{"order":{n},"cents":{}}}"#,
            n.wrapping_mul(2_654_435_761)
        )
    };
    Records::from_values((0..count).map(order)).unwrap()
}

/// Returns bytes that do not compress.
fn noise(len: usize) -> Vec<u8> {
    use sha2::{Digest, Sha256};
    (0_u32..)
        .flat_map(|n| Sha256::digest(n.to_le_bytes()))
        .take(len)
        .collect()
}

/// Builds a frame by hand, from blocks with a type, a size and a body.
fn forge(content_len: u32, blocks: &[(u32, u32, &[u8])]) -> Vec<u8> {
    let mut frame = [
        &MAGIC.to_le_bytes()[..],
        &[0b1010_0000],
        &content_len.to_le_bytes(),
    ]
    .concat();
    for (number, (kind, size, body)) in (1..).zip(blocks) {
        let header = size << 3 | kind << 1 | u32::from(number == blocks.len());
        frame.extend_from_slice(&header.to_le_bytes()[..3]);
        frame.extend_from_slice(body);
    }
    frame
}

/// Returns a frame of `count` blocks, each of `size` equal bytes.
fn runs(count: u32, size: u32) -> Vec<u8> {
    forge(count * size, &vec![(RLE, size, &b"x"[..]); count as usize])
}

fn content_len(frame: Vec<u8>) -> Result<usize, Error> {
    Ok(Frame::parse(frame.into())?.decompress_untrusted()?.len())
}

#[test]
fn compressed_request_has_the_same_records_and_size() {
    let plain = orders(1_000);
    let mut request = plain.request("a");
    request.compress();
    assert_eq!(
        (request.records.len(), request.records_crc32c),
        (0, Some(plain.crc32c()))
    );
    assert!(request.compressed_records.len() < plain.bytes().len() / 2);
    assert_eq!(request.payload_len(), plain.bytes().len());
    let checked = request.check_records().unwrap();
    assert_eq!((checked.bytes(), checked.count()), (plain.bytes(), 1_000));
    assert_eq!(checked.to_stored().bytes(), &request.compressed_records);
    let both = pb::AppendRequest {
        records: plain.bytes().clone(),
        ..request
    };
    assert_eq!(both.check_records(), Err(records::Error::BothForms));
    let mut invalid = pb::AppendRequest {
        records: vec![0; 9_000].into(),
        ..Default::default()
    };
    invalid.compress();
    assert_eq!(
        (invalid.records.len(), invalid.compressed_records.len()),
        (9_000, 0)
    );
}

#[test]
fn appends_from_8_kib_to_2_mib_are_compressed() {
    let lens = [(8 << 10) - 1, 8 << 10, 2 << 20, (2 << 20) + 1];
    let is_compressed = lens.map(|len| Frame::compress(&vec![0; len]).is_some());
    assert_eq!(is_compressed, [false, true, true, false]);
    assert_eq!(Frame::compress(&noise(100_000)), None);
}

#[test]
fn frame_is_kept_if_it_saves_an_eighth() {
    // The header and the two blocks add 16 bytes.
    let is_kept = |len: u32| {
        let raw = len - 16;
        let body = vec![0; len as usize - 16];
        let frame = forge(16_000, &[(RAW, raw, &body), (RLE, 16_000 - raw, b"x")]);
        Frame::parse(frame.into()).unwrap().is_worth_keeping()
    };
    assert_eq!([14_000, 14_001].map(is_kept), [true, false]);
    let small = orders(100);
    let frame = zstd::bulk::compress(small.bytes(), 3).unwrap();
    assert_eq!(Records::check_compressed(frame.into()), Ok(small));
}

#[test]
fn frame_has_at_most_2_mib_and_one_block_per_kib() {
    assert_eq!(content_len(runs(16, BLOCK_BYTES_MAX)), Ok(2 << 20));
    let len_bytes = (2 << 20) + 1;
    assert_eq!(
        content_len(runs(387, 5_419)),
        Err(Error::TooLong { len_bytes })
    );
    let blocks = [(RLE, 1_000, &b"x"[..]), (RLE, 24, b"x"), (RLE, 1, b"x")];
    assert_eq!(
        content_len(forge(1_025, &[blocks[0], (RLE, 25, b"x")])),
        Ok(1_025)
    );
    assert_eq!(
        content_len(forge(1_024, &blocks[..2])),
        Err(Error::TooManyBlocks)
    );
    assert_eq!(
        content_len(forge(1_025, &blocks)),
        Err(Error::TooManyBlocks)
    );
    assert_eq!(
        [13, 14].map(|len| content_len(runs(1, len))),
        [Err(Error::NotSmaller), Ok(14)]
    );
}

#[test]
fn hostile_frames_are_refused() {
    let good = runs(2, 5_000);
    let with_descriptor = |bits: u8| {
        let mut frame = good.clone();
        frame[4] ^= bits;
        frame
    };
    let skippable = [0x184D_2A50_u32.to_le_bytes(), [0; 4]].concat();
    let full = (RLE, BLOCK_BYTES_MAX, &b"x"[..]);
    for (what, frame, error) in [
        ("nothing", Vec::new(), Error::Header),
        (
            "a window of its own",
            with_descriptor(SINGLE_SEGMENT),
            Error::Header,
        ),
        ("a dictionary", with_descriptor(1), Error::Header),
        ("the reserved bit", with_descriptor(8), Error::Header),
        ("the unused bit", with_descriptor(16), Error::Header),
        (
            "a missing checksum",
            with_descriptor(HAS_CHECKSUM),
            Error::Damaged,
        ),
        (
            "a wrong checksum",
            [with_descriptor(HAS_CHECKSUM), vec![0; 4]].concat(),
            Error::Damaged,
        ),
        (
            "a leading skippable frame",
            [&skippable[..], &good].concat(),
            Error::Header,
        ),
        (
            "a trailing skippable frame",
            [&good[..], &skippable].concat(),
            Error::TrailingBytes,
        ),
        ("two frames", good.repeat(2), Error::TrailingBytes),
        (
            "a trailing byte",
            [&good[..], &[0]].concat(),
            Error::TrailingBytes,
        ),
        (
            "truncation",
            good[..good.len() - 1].to_vec(),
            Error::Damaged,
        ),
        ("a bomb", forge(2 << 20, &[full; 2_000]), Error::Damaged),
        (
            "less content than declared",
            forge(9_000, &[(RLE, 8_999, b"x")]),
            Error::Damaged,
        ),
        (
            "a reserved block type",
            forge(9_000, &[(3, 0, b""), (RLE, 9_000, b"x")]),
            Error::Damaged,
        ),
    ] {
        assert_eq!(content_len(frame), Err(error), "{what}");
    }
    assert_eq!(content_len(good), Ok(10_000));
}

#[test]
fn frames_that_only_some_decoders_read_are_refused() {
    let at_once = |frame: &[u8]| zstd::bulk::decompress(frame, 1 << 20).is_ok();
    let oversized = runs(1, BLOCK_BYTES_MAX + 1);
    assert!(at_once(&oversized));
    assert_eq!(content_len(oversized), Err(Error::Damaged));
    let empty_block = forge(9_000, &[(COMPRESSED, 0, b""), (RLE, 9_000, b"x")]);
    assert!(!at_once(&empty_block));
    assert_eq!(content_len(empty_block), Err(Error::Damaged));
    // Only older versions of libzstd refuse these blocks, which have no content.
    for body in [&b"\0\0"[..], b"\0\x80\0"] {
        let size = u32::try_from(body.len()).unwrap();
        let frame = forge(9_000, &[(COMPRESSED, size, body), (RLE, 9_000, b"x")]);
        assert!(at_once(&frame));
        assert_eq!(content_len(frame), Err(Error::Damaged));
    }
    let code_of_12_bits = b"\x82\x40\x02\x8b\xcb\xa9\x87\x65\x43\x21\xff\x01\x00";
    let long_code = forge(
        9_000,
        &[(COMPRESSED, 13, code_of_12_bits), (RLE, 8_992, b"x")],
    );
    assert!(at_once(&long_code));
    assert_eq!(content_len(long_code), Err(Error::Damaged));
}

/// Returns a block of 256 literals whose codes have one bit each. Its streams end in `last_bytes`.
fn huffman_block(has_table: bool, last_bytes: &[&[u8]]) -> Vec<u8> {
    let full_len = 32 / last_bytes.len() - 1;
    let mut literals = if has_table { vec![0x80, 0x10] } else { vec![] };
    let streams: Vec<_> = last_bytes
        .iter()
        .map(|last| [&vec![0; full_len], *last].concat())
        .collect();
    for stream in &streams[..streams.len() - 1] {
        literals.extend(u16::try_from(stream.len()).unwrap().to_le_bytes());
    }
    literals.extend(streams.concat());
    let header = if has_table { 2 } else { 3 }
        | usize::from(streams.len() > 1) << 2
        | 256 << 4
        | literals.len() << 14;
    [&header.to_le_bytes()[..3], &literals, &[0]].concat()
}

#[test]
fn huffman_stream_must_end_with_its_last_code() {
    // The highest bit of a stream's last byte marks its end.
    let exact: &[u8] = &[0, 0b1];
    let wrong: [&[u8]; 4] = [&[0, 0b10], &[0, 0, 0b1], &[0b1000_0000], &[0, 0]];
    let read = |first: &[&[u8]], second: &[&[u8]]| {
        let blocks = [huffman_block(true, first), huffman_block(false, second)];
        let [first, second] = blocks
            .each_ref()
            .map(|it| (COMPRESSED, u32::try_from(it.len()).unwrap(), &it[..]));
        content_len(forge(9_000, &[first, second, (RLE, 9_000 - 512, b"x")]))
    };
    for count in [1, 4] {
        let good = vec![exact; count];
        assert_eq!(read(&good, &good), Ok(9_000));
        for (index, end) in (0..count).flat_map(|index| wrong.map(|end| (index, end))) {
            let mut bad = good.clone();
            bad[index] = end;
            assert_eq!(read(&bad, &good), Err(Error::Damaged), "{bad:?}");
            assert_eq!(read(&good, &bad), Err(Error::Damaged), "{bad:?}");
        }
    }
}

#[test]
fn frames_of_libzstd_are_accepted_at_every_level() {
    let bytes = noise(300_000);
    for (alphabet, len) in [(2, 90), (3, 255), (16, 1_023), (64, 20_001), (200, 300_000)] {
        // The product makes some symbols rare, and so their codes long.
        let symbol = |it: &u8| (it % alphabet).saturating_mul(u8::from(*it > 40));
        let content: Vec<u8> = bytes[..len].iter().map(symbol).collect();
        for level in [-3, 1, 3, 9, 16] {
            let frame = zstd::bulk::compress(&content, level).unwrap();
            let expected = (frame.len() < len).then_some(len).ok_or(Error::NotSmaller);
            assert_eq!(content_len(frame), expected, "{alphabet} at {level}");
        }
    }
}

#[test]
fn changed_frame_is_refused_or_read_alike_by_all_decoders() {
    let letters: Vec<u8> = noise(3_000)
        .iter()
        .map(|it| b'a' + it.leading_zeros().to_le_bytes()[0] + it % 8)
        .collect();
    let good = zstd::bulk::compress(&letters, LEVEL).unwrap();
    for position in (0..good.len()).step_by(3) {
        let mut changed = good.clone();
        changed[position] ^= 1 << (position % 8);
        fuzz_frame(&changed);
    }
}

#[test]
fn content_is_validated_like_plain_records() {
    let check = |content: &[u8]| {
        Records::check_compressed(Frame::compress(content).unwrap().bytes().clone())
    };
    assert_eq!(
        check(&[0; 9_000]),
        Err(records::Error::Malformed { record: 0 })
    );
    assert_eq!(
        check(&b"\x2a\x00".repeat(4_097)),
        Err(records::Error::TooMany)
    );
}

#[test]
fn stored_batch_round_trips_in_both_forms() {
    let plain = Batch::new(Offset::new(7), 1_234, &orders(1_000));
    let records = StoredRecords::Compressed(Frame::compress(&plain.records).unwrap());
    let compressed = StoredBatch {
        records,
        ..StoredBatch::from(&plain)
    };
    assert_eq!(StoredBatch::from(&plain).encode(), plain.encode());
    for stored in [StoredBatch::from(&plain), compressed.clone()] {
        assert_eq!(StoredBatch::decode(stored.encode()).as_ref(), Ok(&stored));
        assert_eq!(
            (stored.to_plain().as_ref(), stored.plain_len()),
            (Ok(&plain), plain.encoded_len())
        );
    }
    let both = [&compressed.encode()[..], &plain.records].concat();
    assert_eq!(
        StoredBatch::decode(both.into()),
        Err(crate::batch::Error::Malformed)
    );
}
