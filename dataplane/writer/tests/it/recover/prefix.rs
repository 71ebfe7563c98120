//! Tests of an empty replica whose prefix holds the objects of a lost Writer.

use bytes::Bytes;
use pyramid_protocol::limits::FOUND_CLUSTERS_MAX;
use pyramid_protocol::pb::v1::{self as pb, DataState, Reason, Refusal};
use pyramid_runtime::SystemEntropy;
use pyramid_storage::{ClusterId, Keks, ObjectKey, ObjectNames};

use super::{
    ARCHIVED, DEFAULT, FLAGS, TASKS, killed_after_snapshot, recover, recover_via_admin,
    replacement_machine, values,
};
use crate::harness::{CLUSTER, Writer, eventually};
use crate::machine::Machine;

const NEW_CLUSTER: [u8; 16] = [0xee; 16];

/// Starts an empty replica with a newly generated key, and returns the lost Writer's key file.
async fn start_with_new_key(machine: &Machine) -> (Writer, Vec<u8>) {
    let path = machine.dir.path().join("kek");
    let original = std::fs::read(&path).unwrap();
    std::fs::write(&path, Keks::generate("kek-1", &SystemEntropy).as_bytes()).unwrap();
    (machine.start(&FLAGS).await, original)
}

/// Requests a bootstrap that is refused, and returns the clusters that the replica then reports.
async fn found_clusters(writer: &mut Writer) -> Vec<pb::FoundCluster> {
    let refusal = writer.bootstrap(NEW_CLUSTER).await.unwrap_err();
    assert_eq!(refusal.reason(), Reason::AlreadyExists);
    writer.get_info().await.found_clusters
}

#[tokio::test(start_paused = true)]
async fn found_cluster_shows_when_its_key_is_restored() {
    let machine = replacement_machine(&killed_after_snapshot().await);
    let (mut writer, original) = start_with_new_key(&machine).await;
    let locked = pb::FoundCluster {
        cluster_id: CLUSTER.to_vec().into(),
        epoch: Some(0),
        archived_ms: 0,
        missing_kek_id: "kek-1".to_owned(),
    };
    assert_eq!(
        found_clusters(&mut writer).await,
        std::slice::from_ref(&locked)
    );

    std::fs::write(machine.dir.path().join("kek"), original).unwrap();
    let found = eventually("the reload of the key", async || {
        writer
            .get_info()
            .await
            .found_clusters
            .pop()
            .filter(|it| it.missing_kek_id.is_empty())
    })
    .await;
    writer.stop().await;
    let archived_ms = recover(&machine, DEFAULT).await.unwrap().time_ms;
    assert_eq!(
        found,
        pb::FoundCluster {
            archived_ms,
            missing_kek_id: String::new(),
            ..locked
        }
    );
}

#[tokio::test(start_paused = true)]
async fn recovery_uses_a_key_that_was_restored_after_the_start() {
    let machine = replacement_machine(&killed_after_snapshot().await);
    let (mut writer, original) = start_with_new_key(&machine).await;
    assert_eq!(found_clusters(&mut writer).await.len(), 1);
    std::fs::write(machine.dir.path().join("kek"), original).unwrap();
    assert_eq!(
        recover_via_admin(&writer, CLUSTER, DataState::Member)
            .await
            .error,
        ""
    );
    assert_eq!(writer.values("a", 0).await, values(&ARCHIVED));
    assert_eq!(writer.get_info().await.found_clusters, []);
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn cluster_is_founded_beside_another_only_on_request() {
    let machine = replacement_machine(&killed_after_snapshot().await);
    let lost = machine.store.objects();
    let writer = machine.start(&FLAGS).await;
    let start_empty = async |cluster_id: [u8; 16]| {
        let cluster_id = cluster_id.to_vec().into();
        let request = pb::BootstrapRequest {
            cluster_id,
            ignore_other_clusters: true,
        };
        let response = writer.admin.clone().bootstrap(request).await;
        response
            .map(drop)
            .map_err(|status| Refusal::from_status(&status).reason())
    };
    assert_eq!(start_empty(CLUSTER).await, Err(Reason::AlreadyExists));
    assert_eq!(start_empty(NEW_CLUSTER).await, Ok(()));
    writer.stop().await;
    let now = machine.store.objects();
    assert!(lost.iter().all(|object| now.contains(object)));
}

#[tokio::test(start_paused = true)]
async fn found_clusters_are_limited_and_follow_the_store() {
    let machine = Machine::new(TASKS);
    let ids: Vec<_> = (0_u8..)
        .take(FOUND_CLUSTERS_MAX + 1)
        .map(|byte| [byte; 16])
        .collect();
    let file = |id: &[u8; 16]| {
        ObjectNames::new("", ClusterId::new(*id))
            .unwrap()
            .owner_file(0)
    };
    let keys: Vec<ObjectKey> = ids.iter().map(file).collect();
    for key in &keys {
        machine.store.tamper(key, Bytes::from_static(b"damaged"));
    }
    let mut writer = machine.start(&FLAGS).await;
    let unreadable = |id: &[u8; 16]| pb::FoundCluster {
        cluster_id: id.to_vec().into(),
        ..Default::default()
    };
    let expected: Vec<_> = ids[..FOUND_CLUSTERS_MAX].iter().map(unreadable).collect();
    assert_eq!(found_clusters(&mut writer).await, expected);

    for key in &keys {
        machine.store.lose(key);
    }
    eventually("an unused prefix", async || {
        writer
            .get_info()
            .await
            .found_clusters
            .is_empty()
            .then_some(())
    })
    .await;
    assert_eq!(writer.bootstrap(NEW_CLUSTER).await, Ok(1));
    writer.stop().await;
}
