//! What a producer is told whose append is not taken: the text says what to do.

use bytes::Bytes;
use pyramid_protocol::limits::PRODUCERS_PER_STREAM_MAX;
use pyramid_protocol::pb::v1::{self as pb, Reason};

use crate::machine::Machine;
use crate::writer::{Folder, append};

/// The record bytes of `count` records with a value of `len` bytes.
fn encoded(count: usize, len: usize) -> Bytes {
    let value = [&[0x0a][..], &varint(len), &vec![b'x'; len]].concat();
    [&[0x2a][..], &varint(value.len()), &value].concat().repeat(count).into()
}

fn varint(number: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    prost::encoding::encode_varint(number as u64, &mut bytes);
    bytes
}

#[tokio::test(flavor = "multi_thread")]
async fn each_refusal_of_an_append_says_what_to_do() {
    let folder = Folder::new();
    let mut writer = folder.found(&[]).await;
    writer.put_stream("a").await;
    writer.append("a", &["x"]).await;
    let first = writer.init_producer("a", "p", None).await.unwrap();
    let second = writer.init_producer("a", "p", None).await.unwrap();
    let good = append("a", &["x"]);
    let with_records = |records| pb::AppendRequest { records, ..good.clone() };
    let of = |id, epoch, sequence| {
        let producer = Some(pb::Producer { id, epoch, sequence });
        pb::AppendRequest { producer, ..good.clone() }
    };
    let expecting = pb::AppendRequest { expected_next_offset: Some(7), ..good.clone() };
    for (request, reason, says) in [
        (append("missing", &["x"]), Reason::NotFound, "there is no stream \"missing\""),
        (append(&"n".repeat(513), &["x"]), Reason::Invalid, "; choose a shorter one"),
        (
            expecting,
            Reason::WrongOffset,
            "the stream ends at 1, not at the expected offset; read and decide",
        ),
        (
            with_records(encoded(1, 1 << 20)),
            Reason::Invalid,
            "record 0 is 1048580 bytes, but the limit is 1048576 bytes; split it, or store",
        ),
        (
            with_records(encoded(3, 1_000_000)),
            Reason::Invalid,
            "3000024 bytes, but the limit is 2097152 bytes; split it",
        ),
        (with_records(encoded(4097, 1)), Reason::Invalid, "more than 4096 records; split it"),
        (
            with_records(Bytes::from_static(b"tea")),
            Reason::Invalid,
            "encode it with code generated",
        ),
        (of(first.id, first.epoch, 0), Reason::Fenced, "took over with epoch 2; stop"),
        (of(second.id, second.epoch, 5), Reason::OutOfOrder, "this producer is 0; send from there"),
        (of(9, 1, 0), Reason::UnknownProducer, "read the stream's end, then call InitProducer"),
    ] {
        let refusal = writer.session().await.append(request).await.unwrap_err();
        assert_eq!(refusal.reason(), reason, "{refusal:?}");
        assert!(refusal.message.contains(says), "{says:?}: {refusal:?}");
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn one_producer_too_many_is_told_how_to_do_without() {
    let machine = Machine::new();
    let mut writer = machine.found(&[]).await;
    writer.put_stream("a").await;
    for number in 0..PRODUCERS_PER_STREAM_MAX {
        writer.init_producer("a", &number.to_string(), None).await.unwrap();
    }
    let refusal = writer.init_producer("a", "one more", None).await.unwrap_err();
    assert_eq!(refusal.reason(), Reason::TooManyProducers);
    assert!(refusal.message.contains("has 1024 producers, which is the most"), "{refusal:?}");
    assert!(refusal.message.contains("; use their names again, or append without"), "{refusal:?}");
    assert!(writer.init_producer("a", "7", None).await.is_ok(), "a name that is there");
    writer.append("a", &["without a producer"]).await;
    writer.stop().await;
}
