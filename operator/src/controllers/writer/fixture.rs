//! Test fixtures for the Writer controller.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Secret};
use pyramid_crds::Writer;
use pyramid_crds::writer::DeletionPolicy;
use pyramid_protocol::pb::v1::{self as pb, DataState};
use serde_json::{Value, json};

use super::children::ParentWriter;
use super::observe::LiveObjects;
use super::plan::{
    ClusterId, DataStatus, KekState, ObservedClaim, ObservedMember, ObservedPod, ObservedState,
    ObservedStatefulSet, SizeState,
};
use crate::settings::Settings;

pub(crate) const CLUSTER_ID: &str = "00112233445566778899aabbccddeeff";

/// Returns the Writer shop/billing.
pub(crate) fn writer() -> Writer {
    from(json!({
        "apiVersion": "pyramid.dev/v1alpha1",
        "kind": "Writer",
        "metadata": {
            "name": "billing", "namespace": "shop", "uid": "w1", "generation": 3,
            "resourceVersion": "10",
        },
        "spec": {
            "replicas": 1,
            "storage": {"size": "10Gi"},
            "objectStorage": {"bucket": "acme-events"},
        },
        "status": {
            "clusterID": CLUSTER_ID,
            "members": [{"name": "billing-writer-0", "id": "1", "volumeUid": "c1"}],
        },
    }))
}

pub(crate) fn parent(writer: &Writer) -> ParentWriter<'_> {
    ParentWriter { writer, name: "billing", namespace: "shop" }
}

pub(crate) fn settings() -> Settings {
    from(json!({
        "writerImage": "localhost/pyramid-writer:0.1.0",
        "writerNamespaces": ["shop"],
        "pusher": {"image": "localhost/pyramid-pusher:0.1.0"},
    }))
}

/// Returns a `StatefulSet` whose controller has observed the latest generation.
pub(crate) fn stateful_set() -> StatefulSet {
    from(json!({
        "metadata": {
            "name": "billing-writer", "uid": "s1", "generation": 2,
            "ownerReferences": [owner("w1")],
        },
        "spec": {
            "selector": {}, "template": {}, "serviceName": "billing-writer-peers",
            "volumeClaimTemplates": [
                {"spec": {"resources": {"requests": {"storage": "10Gi"}}}},
            ],
        },
        "status": {
            "observedGeneration": 2, "replicas": 1, "readyReplicas": 1, "updateRevision": "r2",
        },
    }))
}

pub(crate) fn owner(uid: &str) -> Value {
    json!({
        "apiVersion": "pyramid.dev/v1alpha1", "kind": "Writer", "name": "billing", "uid": uid,
        "controller": true, "blockOwnerDeletion": true,
    })
}

/// Returns a ready Pod of the latest revision.
pub(crate) fn pod() -> Pod {
    from(json!({
        "metadata": {
            "name": "billing-writer-0", "uid": "p1",
            "labels": {"controller-revision-hash": "r2"},
            "ownerReferences": [{
                "apiVersion": "apps/v1", "kind": "StatefulSet", "name": "billing-writer",
                "uid": "s1", "controller": true,
            }],
        },
        "spec": {"containers": [{"name": "writer", "image": "running:1"}]},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    }))
}

/// Returns a bound claim that is annotated with the cluster id.
pub(crate) fn claim() -> PersistentVolumeClaim {
    from(json!({
        "metadata": {
            "name": "data-billing-writer-0", "uid": "c1",
            "annotations": {"pyramid.dev/cluster-id": CLUSTER_ID},
        },
        "spec": {
            "storageClassName": "fast", "resources": {"requests": {"storage": "10Gi"}},
        },
        "status": {"phase": "Bound", "capacity": {"storage": "10Gi"}},
    }))
}

pub(crate) fn from<T: serde::de::DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).expect("the fixture is valid")
}

pub(crate) fn info(shipping_error: &str) -> pb::GetInfoResponse {
    let id: ClusterId = CLUSTER_ID.parse().unwrap();
    pb::GetInfoResponse {
        cluster_id: id.0.to_vec().into(),
        node_id: 1,
        data_state: DataState::Member.into(),
        leader: true,
        shipping_error: shipping_error.to_owned(),
        ..Default::default()
    }
}

/// Returns the objects of a running Writer.
pub(crate) fn live_objects() -> LiveObjects {
    LiveObjects {
        is_enabled: true,
        kek: Some(Secret::default()),
        stateful_set: Some(stateful_set()),
        pod: Some(pod()),
        claim: Some(claim()),
        streams: 2,
        response: Some(Ok(info(""))),
        ..LiveObjects::default()
    }
}

/// Returns the state that the planner observes for [`live_objects`].
pub(crate) fn observed_state() -> ObservedState {
    let id = CLUSTER_ID.parse().unwrap();
    ObservedState {
        replicas: 1,
        when_deleted: DeletionPolicy::Retain,
        deletion: None,
        is_size_readable: true,
        has_finalizer: false,
        is_enabled: true,
        cluster_id: Some(id),
        member: Some(ObservedMember { node_id: 1, volume_uid: Some("c1".to_owned()) }),
        recover_from: None,
        is_recovery_approved: false,
        foreign_child: None,
        kek: KekState::Present,
        missing_inputs: vec![],
        are_children_applied: false,
        is_tls_applied: false,
        set: Some(ObservedStatefulSet {
            uid: "s1".to_owned(),
            is_owned: true,
            is_terminating: false,
            update_revision: Some("r2".to_owned()),
        }),
        pod: Some(ObservedPod {
            uid: "p1".to_owned(),
            is_owned_by_set: true,
            revision: Some("r2".to_owned()),
            is_ready: true,
            is_terminating: false,
        }),
        claim: Some(ObservedClaim {
            uid: "c1".to_owned(),
            cluster_id_annotation: Some(CLUSTER_ID.to_owned()),
            is_bound: true,
            is_terminating: false,
            size: SizeState::Sufficient,
        }),
        data: DataStatus::Member { cluster_id: id, node_id: 1, leads: true },
    }
}
