//! Tests of Writers that were recovered from different copies of one bucket.

use std::sync::Arc;

use pyramid_protocol::epoch::{are_siblings, number};
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_storage::MemoryStore;
use pyramid_writer::recover::Options;
use pyramid_writer::task::Task::Archiver;

use super::{FLAGS, TAKE_OVER, archived, recover, replacement_machine};
use crate::conditions::conditional;
use crate::harness::{append, read};
use crate::machine::Machine;
use crate::read::expect_refusal;

/// Returns a lost machine with one record in the stream `a`, and the id of its producer `p`.
async fn lost_machine() -> (Machine, u64) {
    let (mut machine, mut writer) = Machine::with_stream_a(&[Archiver], &FLAGS).await;
    let producer = writer.init_producer("a", "p", None).await.unwrap();
    writer.append("a", &["shared"]).await;
    archived(&writer, &machine.store).await;
    machine.kill(writer).await;
    (machine, producer.id)
}

fn with_copied_bucket(lost: &Machine) -> Machine {
    let mut machine = replacement_machine(lost);
    machine.store = Arc::new(MemoryStore::new());
    for (key, bytes) in lost.store.objects() {
        machine.store.tamper(&key, bytes);
    }
    machine
}

#[tokio::test(start_paused = true)]
async fn siblings_refuse_each_others_positions_and_producers() {
    let (lost, inherited_id) = lost_machine().await;
    let machines = [with_copied_bucket(&lost), with_copied_bucket(&lost)];
    let mut writers = Vec::new();
    let mut issued = Vec::new();
    for machine in &machines {
        recover(machine, TAKE_OVER).await.unwrap();
        let mut writer = machine.start(&FLAGS).await;
        let resumed = writer.init_producer("a", "p", Some(inherited_id)).await;
        issued.push((writer.position("a", 1).await, resumed.unwrap()));
        writers.push(writer);
    }
    // One Writer gets a higher epoch than its own, and the other one a lower one.
    for (mut writer, (at, producer)) in writers.into_iter().zip(issued.into_iter().rev()) {
        assert!(are_siblings(writer.info("a").await.epoch, at.epoch));
        let request = pb::ReadRequest {
            epoch: Some(at.epoch),
            ..read("a", at.offset)
        };
        let items = writer.read(request).await;
        let refusal = expect_refusal(&items);
        assert_eq!(
            (refusal.reason(), &refusal.detail),
            (Reason::EpochUnknown, &None)
        );

        let expecting = pb::AppendRequest {
            expected_next: Some(at),
            ..append("a", &["no"])
        };
        let produced = pb::AppendRequest {
            producer: Some(pb::Producer {
                id: producer.id,
                instance: producer.instance,
                sequence: producer.next_sequence,
            }),
            ..append("a", &["no"])
        };
        for (request, reason) in [
            (expecting, Reason::EpochUnknown),
            (conditional(&["k"], at), Reason::EpochUnknown),
            (produced, Reason::UnknownProducer),
        ] {
            let appended = writer.session().await.append(request).await;
            assert_eq!(appended.unwrap_err().reason(), reason);
        }
        let resumed = writer.init_producer("a", "p", Some(producer.id)).await;
        assert_eq!(resumed.unwrap_err().reason(), Reason::UnknownProducer);
        writer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn new_epoch_is_above_one_that_only_the_operator_knows() {
    let (lost, _) = lost_machine().await;
    let options = Options {
        declared_epoch: Some(3_999_999_999_999),
        ..TAKE_OVER
    };
    let report = recover(&with_copied_bucket(&lost), options).await.unwrap();
    assert_eq!(number(report.epoch), 4);
}
