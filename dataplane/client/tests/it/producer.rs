//! Tests exactly-once appends with producers.

use futures::future::join_all;
use pyramid_client::Producer;
use pyramid_client::connection::Error;
use pyramid_client::producer::ResumeState;
use pyramid_protocol::pb::v1::{Effect, Reason};

use crate::{append_options, client, stream};
use pyramid_client::fake_writer::{FakeWriter, records};

async fn open(writer: &FakeWriter, resume: ResumeState) -> Result<Producer, Error> {
    Producer::open(&client(writer), stream("a"), "p", resume, append_options()).await
}

#[tokio::test(start_paused = true)]
async fn each_append_is_written_once_while_connections_break() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    let mut producer = open(&writer, ResumeState::New).await.unwrap();
    let mut pending = Vec::new();
    let mut expected = Vec::new();
    for n in 0..300_usize {
        if n % 20 == 0 {
            writer.change(|state| state.lose_response_after = Some(1 + n % 7));
        }
        let values: Vec<_> = (0..=n % 3).map(|part| format!("{n}.{part}")).collect();
        pending.push(producer.append(&records(&values)).await);
        expected.extend(values);
    }
    let mut next = 0;
    for answer in join_all(pending).await {
        let appended = answer.unwrap();
        assert_eq!(appended.first_offset, Some(next));
        next = appended.next_offset.unwrap();
    }
    assert_eq!(writer.values("a"), expected);
    assert!(
        writer.inspect(|state| state.sessions) > 10,
        "connections must have broken"
    );
    assert_eq!(producer.next_sequence(), next);
}

#[tokio::test(start_paused = true)]
async fn producer_that_was_taken_over_is_fenced() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    let mut old = open(&writer, ResumeState::New).await.unwrap();
    old.append(&records(&["1"])).await.await.unwrap();
    let mut new = open(&writer, ResumeState::Id(old.id())).await.unwrap();
    assert_eq!(new.next_sequence(), 1);
    new.append(&records(&["2"])).await.await.unwrap();
    let refused = old.append(&records(&["3", "4"])).await.await.unwrap_err();
    assert_eq!(
        (refused.reason(), refused.effect()),
        (Reason::ProducerFenced, Effect::NoEffect)
    );
    assert_eq!(writer.values("a"), ["1", "2"]);
}

#[tokio::test(start_paused = true)]
async fn unknown_producer_cannot_be_resumed() {
    let writer = FakeWriter::with_streams(&["a"]).await;
    let Err(Error::Refused(refusal)) = open(&writer, ResumeState::Id(7)).await else {
        panic!("an unknown producer was resumed");
    };
    assert_eq!(refusal.reason(), Reason::UnknownProducer);
    assert!(open(&writer, ResumeState::New).await.is_ok());
}
