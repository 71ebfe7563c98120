//! Tests of what becomes of a single replica whose volume is refused.

use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_writer::task::Task::{self, Archiver, Shipper, StoreMonitor};

use super::{DEFAULT, archived, recover, replacement_machine, values};
use crate::harness::{CLUSTER, refusal};
use crate::machine::Machine;
use crate::store::STORE_DOWN;

const TASKS: &[Task] = &[StoreMonitor, Archiver, Shipper];

#[tokio::test(start_paused = true)]
async fn single_replica_does_not_continue_as_a_survivor() {
    let (_machine, mut writer) = Machine::with_stream_a(TASKS, &[]).await;
    let request = pb::ContinueFromSurvivorRequest {
        cluster_id: CLUSTER.to_vec().into(),
        epoch: 0,
    };
    let refused = writer.admin.continue_from_survivor(request).await;
    assert_eq!(refusal(refused.unwrap_err()).reason(), Reason::Invalid);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn recovery_and_salvage_return_all_of_a_refused_volume() {
    let (mut machine, mut writer) = Machine::with_stream_a(TASKS, &[]).await;
    writer.append("a", &["archived"]).await;
    archived(&writer, &machine.store).await;
    let copy = machine.copy();
    machine.store.fail_at_random(STORE_DOWN, 1);
    writer.append("a", &["unarchived"]).await;
    machine.kill(writer).await;
    machine.store.clear_faults();
    // A copy of the volume takes the objects by mistake, and uses the same offset.
    let mut other = copy.start(&[]).await;
    other.append("a", &["of the copy"]).await;
    other.stop().await;
    let started = machine.try_start(machine.dir.config(&[])).await.map(drop);
    assert_eq!(started.expect_err("the volume is refused").exit_code(), 83);

    let next = replacement_machine(&machine);
    recover(&next, DEFAULT).await.unwrap();
    let mut old = machine.start(&["--read-only"]).await;
    let salvaged = old.values("a", 1).await;
    old.stop().await;
    let mut writer = next.start(&[]).await;
    for (_, value) in &salvaged {
        writer.append("a", &[value]).await;
    }
    assert_eq!(
        writer.values("a", 0).await,
        values(&["archived", "of the copy", "unarchived"])
    );
    writer.stop().await;
}
