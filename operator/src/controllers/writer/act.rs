//! Executes one [`WriterAction`]. Each request identifies its object by UID or resource version, so
//! a step that was planned from stale state has no effect.

use std::fmt::Debug;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Secret};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::PartialObjectMeta;
use kube::runtime::events::EventType;
use kube::{Api, Resource, ResourceExt};
use pyramid_crds::writer::{Member, Outage, WriterStatus};
use pyramid_crds::{Writer, annotation, finalizer};
use pyramid_membership::plan::Step;
use pyramid_protocol::pb::v1 as pb;
use pyramid_runtime::{Entropy, SystemClock, SystemEntropy};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::applied::AppliedChildren;
use super::approval::parse_options;
use super::children::{self, KEK_BYTES, ParentWriter};
use super::dry_run;
use super::error::Error;
use super::observe::{LiveObjects, PassProgress, now};
use super::plan::{Eviction, WriterAction, plan};
use super::state::{ClusterId, ObservedState, REFUSED_PREFIX, Scale};
use super::status::{StatusEvent, StatusInputs, UNKNOWN_ID, new_outage_token, status_events};
use crate::context::Context;
use crate::kubernetes::FIELD_MANAGER;
use crate::pki;
use crate::status;
use crate::writer_client::{AdminError, ReplicaClient};

/// Executes steps for one Writer.
pub(crate) struct ActionExecutor<'a> {
    pub(crate) context: &'a Context,
    pub(crate) parent: ParentWriter<'a>,
    pub(crate) live: &'a LiveObjects,
    pub(crate) observed: &'a ObservedState,
    pub(crate) applied: &'a AppliedChildren,
}

impl ActionExecutor<'_> {
    /// Executes `step` and records in `pass` what does not need to be repeated.
    pub(crate) async fn execute(
        &self,
        step: &WriterAction,
        pass: &mut PassProgress,
    ) -> Result<(), Error> {
        match step {
            WriterAction::Stall(_)
            | WriterAction::Wait(_)
            | WriterAction::Stable
            | WriterAction::Deleted => Ok(()),
            WriterAction::AddFinalizer => self.set_finalizer(true).await,
            WriterAction::RemoveFinalizer => self.set_finalizer(false).await,
            WriterAction::AssignClusterId { recovered } => self.assign_cluster_id(*recovered).await,
            WriterAction::AdoptCluster {
                cluster_id,
                ordinals,
            } => self.adopt_cluster(*cluster_id, ordinals).await,
            WriterAction::CreateKek => self.create_kek().await,
            WriterAction::ApplyTls => {
                self.apply_tls().await?;
                pass.is_tls_applied = true;
                Ok(())
            }
            WriterAction::ApplyBudget { voters } => self.apply_budget(*voters).await,
            WriterAction::ApplyChildren(scale) => {
                pass.pod_refusal = self.apply_children(*scale).await?;
                pass.applied = Some(*scale);
                Ok(())
            }
            WriterAction::Bootstrap {
                cluster_id,
                ignore_other_clusters,
            } => self.bootstrap(*cluster_id, *ignore_other_clusters).await,
            WriterAction::Recover {
                cluster_id,
                ordinal,
                declared_epoch,
            } => self.recover(*cluster_id, *ordinal, *declared_epoch).await,
            WriterAction::ContinueFrom {
                cluster_id,
                ordinal,
                epoch,
            } => self.continue_from(*cluster_id, *ordinal, *epoch).await,
            WriterAction::RemoveDrainRequest => self.remove_annotation(annotation::DRAIN).await,
            WriterAction::RecordEpoch => self.update_status(step).await,
            WriterAction::AnnotateClaim {
                ordinal,
                cluster_id,
            } => {
                let stamp = json!({ annotation::CLUSTER_ID: cluster_id.to_string() });
                self.patch_claim(*ordinal, json!({"metadata": {"annotations": stamp}}))
                    .await
            }
            WriterAction::AnnotateEpoch { ordinal, epoch } => {
                let stamp = json!({ annotation::MEMBER_EPOCH: epoch.to_string() });
                self.patch_claim(*ordinal, json!({"metadata": {"annotations": stamp}}))
                    .await
            }
            WriterAction::ExpandClaim { ordinal } => self.expand_claim(*ordinal).await,
            WriterAction::ChangeMembers(step) => Ok(self.change_members(step.clone()).await?),
            WriterAction::TransferOnRequest { node_id } => self.transfer_on_request(*node_id).await,
            WriterAction::SetDrained {
                cluster_id,
                drained,
            } => {
                let Some(leader) = self.observed.leader() else {
                    return Ok(());
                };
                let request = pb::SetDrainedRequest {
                    cluster_id: cluster_id.0.to_vec().into(),
                    drained: *drained,
                };
                self.replica(leader.slot.ordinal)?.call(request).await?;
                Ok(())
            }
            WriterAction::EndWindow {
                cluster_id,
                ended_index,
            } => self.end_window(*cluster_id, *ended_index).await,
            WriterAction::DiscardEpoch { cluster_id, epoch } => {
                self.discard_epoch(*cluster_id, *epoch).await
            }
            WriterAction::ConfirmKek {
                cluster_id,
                fingerprint,
            } => self.confirm_kek(*cluster_id, fingerprint).await,
            WriterAction::SetFeatureLevel { cluster_id, level } => {
                self.set_feature_level(*cluster_id, *level).await
            }
            WriterAction::EvictPod { ordinal, purpose } => self.evict(*ordinal, *purpose).await,
            WriterAction::DeleteStatefulSet { uid } => {
                self.delete::<StatefulSet>(&self.parent.names().base(), &delete_params(uid))
                    .await
            }
            WriterAction::RecreateStatefulSet { uid } => {
                let orphan = DeleteParams::orphan().propagation_policy;
                let params = DeleteParams {
                    propagation_policy: orphan,
                    ..delete_params(uid)
                };
                self.delete::<StatefulSet>(&self.parent.names().base(), &params)
                    .await
            }
            WriterAction::DeleteClaim { ordinal } => self.delete_claim(*ordinal).await,
        }
    }

    /// Writes the status that follows from `step`, and publishes events for its changes.
    pub(crate) async fn update_status(&self, step: &WriterAction) -> Result<(), Error> {
        let Self {
            context,
            parent,
            live,
            observed,
            ..
        } = *self;
        let inputs = StatusInputs {
            parent,
            settings: &context.settings,
            live,
            observed,
            step,
        };
        let before = self.status();
        let after = inputs.status(&now());
        if after == before {
            return Ok(());
        }
        write_status(context, parent, &after).await?;
        for StatusEvent {
            type_,
            reason,
            note,
        } in status_events(&before, &after)
        {
            self.publish_event(type_, &reason, &note).await;
        }
        Ok(())
    }

    fn api<K>(&self) -> Api<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        Api::namespaced(self.context.client.clone(), self.parent.namespace)
    }

    /// Applies a child object unless `current` shows that it is up to date.
    async fn apply<K>(&self, object: &K, current: Option<&K>) -> Result<(), Error>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + Debug
            + DeserializeOwned
            + Serialize,
    {
        if self.applied.is_current(object, current) {
            return Ok(());
        }
        let params = PatchParams::apply(FIELD_MANAGER).force();
        let api = self.api::<K>();
        let applied = api
            .patch(&object.name_any(), &params, &Patch::Apply(object))
            .await;
        let applied = applied.map_err(Error::kube("apply child object"))?;
        self.applied.record(object, &applied);
        Ok(())
    }

    async fn set_finalizer(&self, is_wanted: bool) -> Result<(), Error> {
        let writer = self.parent.writer;
        let mut finalizers = writer.finalizers().to_vec();
        finalizers.retain(|name| name != finalizer::PROTECT_VOLUMES);
        if is_wanted {
            finalizers.push(finalizer::PROTECT_VOLUMES.to_owned());
        }
        self.patch_writer("finalizers", &json!(finalizers)).await
    }

    /// Patches one metadata field of the Writer, provided that it has not changed since it was
    /// read.
    async fn patch_writer(&self, part: &str, value: &Value) -> Result<(), Error> {
        let metadata = &self.parent.writer.metadata;
        let patch = json!({
            "metadata": {
                "uid": metadata.uid,
                "resourceVersion": metadata.resource_version,
                part: value,
            }
        });
        let api = self.api::<Writer>();
        let params = PatchParams::default();
        let patched = api
            .patch(self.parent.name, &params, &Patch::Merge(patch))
            .await;
        patched.map_err(Error::kube("patch Writer metadata"))?;
        Ok(())
    }

    async fn assign_cluster_id(&self, recovered: Option<ClusterId>) -> Result<(), Error> {
        let mut id = [0; 16];
        SystemEntropy.fill(&mut id);
        let cluster_id = Some(recovered.unwrap_or(ClusterId(id)).to_string());
        let status = WriterStatus {
            cluster_id,
            members: Vec::new(),
            outage: None,
            ..self.status()
        };
        write_status(self.context, self.parent, &status).await
    }

    async fn adopt_cluster(&self, cluster_id: ClusterId, ordinals: &[usize]) -> Result<(), Error> {
        let member = |ordinal: &usize| Member {
            name: self.parent.names().pod(*ordinal),
            id: UNKNOWN_ID.to_owned(),
            volume_uid: self.claim(*ordinal).and_then(ResourceExt::uid),
            ..Member::default()
        };
        let status = WriterStatus {
            cluster_id: Some(cluster_id.to_string()),
            epoch: Some(0),
            members: ordinals.iter().map(member).collect(),
            ..self.status()
        };
        write_status(self.context, self.parent, &status).await?;
        let note = "Adopting the volumes of a previous Writer with the same name";
        self.publish_event(EventType::Normal, "AdoptingVolumes", note)
            .await;
        Ok(())
    }

    fn status(&self) -> WriterStatus {
        self.parent.writer.status.clone().unwrap_or_default()
    }

    fn claim(&self, ordinal: usize) -> Option<&PersistentVolumeClaim> {
        self.live.slots.get(ordinal)?.claim.as_ref()
    }

    fn replica(&self, ordinal: usize) -> Result<ReplicaClient, AdminError> {
        self.context
            .writers
            .replica(self.parent.namespace, self.parent.name, ordinal)
    }

    async fn create_kek(&self) -> Result<(), Error> {
        let mut kek = [0; KEK_BYTES];
        SystemEntropy.fill(&mut kek);
        // Unlike an apply, a create never overwrites an existing key.
        let secret = children::kek_secret(self.parent, kek);
        let api = self.api::<Secret>();
        match api.create(&PostParams::default(), &secret).await {
            Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(()),
            created => created
                .map(drop)
                .map_err(Error::kube("create the KEK Secret")),
        }
    }

    async fn apply_tls(&self) -> Result<(), Error> {
        let trust = self.context.trust.borrow().clone();
        let key = pki::WriterKey {
            namespace: self.parent.namespace,
            name: self.parent.name,
        };
        let existing = self.live.tls.as_ref();
        let settings = &self.context.settings;
        match pki::writer_secret(&trust, settings, key, existing, &SystemClock)? {
            Some(secret) => {
                self.apply(&children::tls_secret(self.parent, secret), existing)
                    .await
            }
            None => Ok(()),
        }
    }

    /// Applies the `StatefulSet` last, because a Pod whose Secret or service account is missing is
    /// only retried after a delay. If the API server would refuse its Pods, an existing one is left
    /// unchanged, and the server's message is returned.
    async fn apply_children(&self, scale: Scale) -> Result<Option<String>, Error> {
        let Self {
            context,
            parent,
            live,
            ..
        } = *self;
        let account = live.service_account.as_ref();
        self.apply(&children::service_account(parent, uid(account)), account)
            .await?;
        self.apply_tls().await?;
        let service = live.client_service.as_ref();
        self.apply(&children::client_service(parent, uid(service)), service)
            .await?;
        let service = live.peers_service.as_ref();
        self.apply(&children::peers_service(parent, uid(service)), service)
            .await?;
        self.apply_budget(scale.voters).await?;
        self.apply_network_policy().await?;
        let Some(volume) = live.volume(parent.writer) else {
            // The planner stalls before this point. Leave a running Writer unchanged.
            return Ok(None);
        };
        let set = children::stateful_set(
            parent,
            &context.settings,
            volume,
            scale.pods,
            uid(live.stateful_set.as_ref()),
        );
        let refusal = Box::pin(self.try_pod(&set, scale)).await?;
        if refusal.is_none() {
            self.apply(&set, live.stateful_set.as_ref()).await?;
        }
        Ok(refusal)
    }

    /// Returns why the API server would refuse the next Pod of `set`. It is not asked while the
    /// Writer is stable, or has no `StatefulSet` to protect.
    async fn try_pod(&self, set: &StatefulSet, scale: Scale) -> Result<Option<String>, Error> {
        let Self {
            parent,
            live,
            observed,
            applied,
            ..
        } = *self;
        let Some(current) = &observed.set else {
            return Ok(None);
        };
        let next = plan(&ObservedState {
            applied: Some(scale),
            ..observed.clone()
        });
        if next == WriterAction::Stable && applied.is_current(set, live.stateful_set.as_ref()) {
            return Ok(None);
        }
        // A missing Pod comes first, then an outdated one.
        let slot = observed.slots.iter().take(scale.pods).min_by_key(|slot| {
            slot.pod
                .as_ref()
                .map(|pod| pod.revision == current.update_revision)
        });
        let ordinal = slot.map_or(0, |slot| slot.ordinal);
        let old = live.slots.get(ordinal).and_then(|slot| slot.pod.as_ref());
        let api = self.api::<Pod>();
        let pod = dry_run::pod(set, &parent.names(), ordinal);
        dry_run::refusal(&api, &pod, old).await
    }

    async fn apply_budget(&self, voters: usize) -> Result<(), Error> {
        let budget = self.live.disruption_budget.as_ref();
        let is_closed = self.observed.blocks_drains();
        let wanted = children::disruption_budget(self.parent, voters, is_closed, uid(budget));
        self.apply(&wanted, budget).await
    }

    async fn apply_network_policy(&self) -> Result<(), Error> {
        let policy = self.live.network_policy.as_ref();
        match (&self.context.settings.writer_network_policy, uid(policy)) {
            (Some(settings), uid) => {
                self.apply(
                    &children::network_policy(self.parent, settings, uid),
                    policy,
                )
                .await
            }
            (None, Some(uid)) => {
                self.delete::<NetworkPolicy>(&self.parent.names().base(), &delete_params(uid))
                    .await
            }
            (None, None) => Ok(()),
        }
    }

    async fn bootstrap(
        &self,
        cluster_id: ClusterId,
        ignore_other_clusters: bool,
    ) -> Result<(), Error> {
        let request = pb::BootstrapRequest {
            cluster_id: cluster_id.0.to_vec().into(),
            ignore_other_clusters,
        };
        let bootstrapped = self.replica(0)?.call(request).await;
        if !ignore_other_clusters && matches!(bootstrapped, Err(AdminError::Conflict { .. })) {
            // The next observation has the clusters that the replica has found.
            return Ok(());
        }
        bootstrapped?;
        let note = "Bootstrapped the cluster on the first replica";
        self.publish_event(EventType::Normal, "Bootstrapped", note)
            .await;
        let mut status = self.status();
        if status.outage.take().is_some() {
            // An approval that was given for another cluster must not apply to this one.
            write_status(self.context, self.parent, &status).await?;
        }
        Ok(())
    }

    /// Replaces the token of the outage. This comes before the call that the token has approved, so
    /// that a recovery is never repeated without the user, whatever crashes.
    async fn use_approval(&self, recovery_error: Option<String>) -> Result<(), Error> {
        let mut status = self.status();
        let start_time = status.outage.map_or_else(now, |outage| outage.start_time);
        let token = new_outage_token(self.parent.writer);
        status.outage = Some(Outage {
            start_time,
            token,
            recovery_error,
        });
        write_status(self.context, self.parent, &status).await?;
        Ok(())
    }

    async fn recover(
        &self,
        cluster_id: ClusterId,
        ordinal: usize,
        declared_epoch: Option<u64>,
    ) -> Result<(), Error> {
        let replica = self.replica(ordinal)?;
        let approval = self.parent.writer.annotations().get(annotation::RECOVER);
        let options = parse_options(approval.map_or("", String::as_str));
        self.use_approval(options.as_ref().err().cloned()).await?;
        let options = match options {
            Ok(options) => options,
            Err(note) => {
                self.publish_event(EventType::Warning, "RecoveryRefused", &note)
                    .await;
                return Ok(());
            }
        };
        let request = pb::RecoverRequest {
            cluster_id: cluster_id.0.to_vec().into(),
            release_streams: true,
            declared_epoch,
            ..options
        };
        let started = replica.call(request).await.map(drop);
        self.report_recovery(started, ordinal, "from the bucket")
            .await
    }

    async fn continue_from(
        &self,
        cluster_id: ClusterId,
        ordinal: usize,
        epoch: u64,
    ) -> Result<(), Error> {
        self.use_approval(None).await?;
        let request = pb::ContinueFromSurvivorRequest {
            cluster_id: cluster_id.0.to_vec().into(),
            epoch,
        };
        let started = self.replica(ordinal)?.call(request).await.map(drop);
        self.report_recovery(started, ordinal, "from its own log")
            .await
    }

    async fn report_recovery(
        &self,
        started: Result<(), AdminError>,
        ordinal: usize,
        source: &str,
    ) -> Result<(), Error> {
        let name = self.parent.names().pod(ordinal);
        match &started {
            Ok(()) => {
                let note = format!("{name} is recovering the Writer {source}");
                self.publish_event(EventType::Normal, "Recovering", &note)
                    .await;
            }
            Err(error) => {
                let note = format!("{name} did not start to recover the Writer {source}: {error}");
                self.publish_event(EventType::Warning, "RecoveryRefused", &note)
                    .await;
            }
        }
        Ok(started?)
    }

    async fn change_members(&self, step: Step) -> Result<(), AdminError> {
        let Some(leader) = self.observed.leader() else {
            return Ok(());
        };
        let ordinal = if let Step::Adopt { index, .. } = step {
            index
        } else {
            leader.slot.ordinal
        };
        let effect = self
            .replica(ordinal)?
            .change_members(leader.info, step)
            .await?;
        tracing::info!(
            namespace = self.parent.namespace,
            name = self.parent.name,
            "{effect}"
        );
        Ok(())
    }

    async fn transfer_on_request(&self, node_id: Option<u64>) -> Result<(), Error> {
        let pod = self
            .observed
            .requested_leader
            .as_deref()
            .unwrap_or_default();
        let failure = match node_id {
            Some(node_id) => self
                .change_members(Step::Transfer(node_id))
                .await
                .err()
                .map(|it| it.to_string()),
            None => Some("it is not the Pod of a voter".to_owned()),
        };
        if let Some(failure) = failure {
            let note = format!("Leadership was not transferred to {pod}: {failure}");
            self.publish_event(EventType::Warning, "TransferRefused", &note)
                .await;
        }
        self.remove_annotation(annotation::TRANSFER_LEADERSHIP)
            .await
    }

    async fn remove_annotation(&self, key: &str) -> Result<(), Error> {
        self.patch_writer("annotations", &json!({ key: null }))
            .await
    }

    async fn end_window(&self, cluster_id: ClusterId, ended_index: u64) -> Result<(), Error> {
        let Some(leader) = self.observed.leader() else {
            return Ok(());
        };
        let request = pb::EndRecoveryWindowRequest {
            cluster_id: cluster_id.0.to_vec().into(),
            expected_ended_index: Some(ended_index),
        };
        self.replica(leader.slot.ordinal)?.call(request).await?;
        let note = "Ended the recovery window; no export can read an earlier time";
        self.publish_event(EventType::Normal, "RecoveryWindowEnded", note)
            .await;
        Ok(())
    }

    async fn discard_epoch(&self, cluster_id: ClusterId, epoch: Option<u64>) -> Result<(), Error> {
        let Some(leader) = self.observed.leader() else {
            return Ok(());
        };
        if let Some(epoch) = epoch {
            let request = pb::DiscardEpochRequest {
                cluster_id: cluster_id.0.to_vec().into(),
                epoch: Some(epoch),
            };
            let discarded = self.replica(leader.slot.ordinal)?.call(request).await;
            if let Err(AdminError::Invalid { message }) = &discarded {
                // The CLI reads the reason here.
                let refusal =
                    json!({ annotation::DISCARD_EPOCH: format!("{REFUSED_PREFIX}{message}") });
                return self.patch_writer("annotations", &refusal).await;
            }
            discarded?;
            let note = format!("Discarded the abandoned records of epoch {epoch}");
            self.publish_event(EventType::Normal, "EpochDiscarded", &note)
                .await;
        } else {
            let note = "Nothing was discarded: name another epoch, followed by @ and status.epoch";
            self.publish_event(EventType::Warning, "DiscardRefused", note)
                .await;
        }
        self.remove_annotation(annotation::DISCARD_EPOCH).await
    }

    async fn confirm_kek(&self, cluster_id: ClusterId, fingerprint: &[u8]) -> Result<(), Error> {
        let Some(leader) = self.observed.leader() else {
            return Ok(());
        };
        let request = pb::ConfirmKekRequest {
            cluster_id: cluster_id.0.to_vec().into(),
            fingerprint: fingerprint.to_vec().into(),
        };
        self.replica(leader.slot.ordinal)?.call(request).await?;
        Ok(())
    }

    async fn set_feature_level(&self, cluster_id: ClusterId, level: u32) -> Result<(), Error> {
        let Some(leader) = self.observed.leader() else {
            return Ok(());
        };
        let request = pb::SetFeatureLevelRequest {
            cluster_id: cluster_id.0.to_vec().into(),
            level,
        };
        self.replica(leader.slot.ordinal)?.call(request).await?;
        let note = format!("Raised the feature level to {level}; older images no longer start");
        self.publish_event(EventType::Normal, "FeatureLevelRaised", &note)
            .await;
        Ok(())
    }

    async fn patch_claim(&self, ordinal: usize, mut patch: Value) -> Result<(), Error> {
        let Some(claim) = self.claim(ordinal) else {
            return Ok(());
        };
        if let Some(metadata) = patch
            .get_mut("metadata")
            .and_then(|value| value.as_object_mut())
        {
            metadata.insert("uid".to_owned(), json!(claim.uid()));
            metadata.insert(
                "resourceVersion".to_owned(),
                json!(claim.resource_version()),
            );
        }
        let api = self.api::<PersistentVolumeClaim>();
        let name = claim.name_any();
        let patched = api
            .patch(&name, &PatchParams::default(), &Patch::Merge(patch))
            .await;
        patched.map_err(Error::kube("patch the PersistentVolumeClaim"))?;
        Ok(())
    }

    async fn expand_claim(&self, ordinal: usize) -> Result<(), Error> {
        let size = &self.parent.writer.spec.storage.size;
        let patch = json!({"metadata": {}, "spec": {"resources": {"requests": {"storage": size}}}});
        self.patch_claim(ordinal, patch).await?;
        let note = format!(
            "Expanding the volume of {}",
            self.parent.names().pod(ordinal)
        );
        self.publish_event(EventType::Normal, "VolumeExpanding", &note)
            .await;
        Ok(())
    }

    async fn delete_claim(&self, ordinal: usize) -> Result<(), Error> {
        let Some(claim) = self.claim(ordinal) else {
            return Ok(());
        };
        let name = claim.name_any();
        let params = delete_params(&claim.uid().unwrap_or_default());
        self.delete::<PersistentVolumeClaim>(&name, &params).await?;
        let note = format!("Deleted PersistentVolumeClaim {name}");
        self.publish_event(EventType::Normal, "VolumeDeleted", &note)
            .await;
        Ok(())
    }

    async fn evict(&self, ordinal: usize, purpose: Eviction) -> Result<(), Error> {
        let api = self.api::<Pod>();
        let name = self.parent.names().pod(ordinal);
        let observed = uid(self
            .live
            .slots
            .get(ordinal)
            .and_then(|slot| slot.pod.as_ref()));
        // Evicting a newer Pod with the same name would fail, but would use up a disruption budget.
        let pod = api
            .get_opt(&name)
            .await
            .map_err(Error::kube("read the Pod"))?;
        if pod.is_none() || uid(pod.as_ref()) != observed {
            return Ok(());
        }
        let params = delete_params(observed.unwrap_or_default());
        let (params, goal) = match purpose {
            Eviction::Update => (params, "replace it with the latest template"),
            Eviction::ReleaseClaim => (params, "release its deleted volume"),
            // The old process may still run. It cannot harm the new one, which gets another id.
            Eviction::ReleaseStrandedClaim => (
                params.grace_period(0),
                "release its deleted volume, without waiting for its node",
            ),
        };
        // `Api::evict` misspells the field of the options, so the API server would ignore them.
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": name},
            "deleteOptions": params,
        });
        let post = PostParams::default();
        match api
            .create_subresource::<_, Value>("eviction", &name, &post, &eviction)
            .await
        {
            Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
            evicted => {
                evicted.map_err(Error::kube("evict the Pod"))?;
                let note = format!("Evicted Pod {name} to {goal}");
                self.publish_event(EventType::Normal, "PodEvicted", &note)
                    .await;
                Ok(())
            }
        }
    }

    async fn delete<K>(&self, name: &str, params: &DeleteParams) -> Result<(), Error>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + Debug
            + DeserializeOwned,
    {
        match self.api::<K>().delete(name, params).await {
            Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
            deleted => deleted
                .map(drop)
                .map_err(Error::kube("delete child object")),
        }
    }

    async fn publish_event(&self, type_: EventType, reason: &str, note: &str) {
        let object = self.parent.writer.object_ref(&());
        self.context
            .publish_distinct_event(&object, type_, reason, note)
            .await;
    }
}

fn uid(object: Option<&impl Resource>) -> Option<&str> {
    object?.meta().uid.as_deref()
}

/// Returns parameters that delete only the object with this UID.
fn delete_params(uid: &str) -> DeleteParams {
    let uid = Some(uid.to_owned());
    DeleteParams::background().preconditions(Preconditions {
        uid,
        ..Preconditions::default()
    })
}

/// Replaces the status except for the statistics, provided that the Writer has not changed since it
/// was read.
async fn write_status(
    context: &Context,
    parent: ParentWriter<'_>,
    status: &WriterStatus,
) -> Result<(), Error> {
    let status = WriterStatus {
        recovery_point_time: None,
        ..status.clone()
    };
    apply_status(
        context,
        parent.namespace,
        parent.name,
        &parent.writer.metadata,
        json!(status),
    )
    .await
}

/// Updates the conditions of a Writer that cannot be decoded. The rest of the status is applied
/// unchanged, because omitted fields would be removed, and a separate field manager would leave
/// conditions that the main one cannot remove.
pub(crate) async fn report_invalid(
    context: &Context,
    namespace: &str,
    name: &str,
    metadata: &ObjectMeta,
    conditions: &[Condition],
) -> Result<(), Error> {
    let current = status::read::<Writer>(&context.client, namespace, name).await;
    let (current, reported) = current.map_err(Error::kube("read Writer status"))?;
    let checksum = context.settings.checksum.as_deref();
    if current.get("observedGeneration") == Some(&json!(metadata.generation))
        && current.get("observedSettings").and_then(Value::as_str) == checksum
        && reported == conditions
    {
        return Ok(());
    }
    let mut status = if let Value::Object(status) = current {
        status
    } else {
        Map::new()
    };
    status.insert("observedGeneration".to_owned(), json!(metadata.generation));
    status.remove("observedSettings");
    status.extend(checksum.map(|it| ("observedSettings".to_owned(), json!(it))));
    status.insert("conditions".to_owned(), json!(conditions));
    apply_status(context, namespace, name, metadata, Value::Object(status)).await
}

async fn apply_status(
    context: &Context,
    namespace: &str,
    name: &str,
    metadata: &ObjectMeta,
    status: Value,
) -> Result<(), Error> {
    let patch = json!({
        "apiVersion": Writer::api_version(&()),
        "kind": Writer::kind(&()),
        "metadata": {
            "name": name,
            "namespace": namespace,
            "uid": metadata.uid,
            "resourceVersion": metadata.resource_version,
        },
        "status": status,
    });
    let api = Api::<PartialObjectMeta<Writer>>::namespaced(context.client.clone(), namespace);
    let params = PatchParams::apply(FIELD_MANAGER).force();
    let written = api.patch_status(name, &params, &Patch::Apply(patch)).await;
    written.map_err(Error::kube("update Writer status"))?;
    Ok(())
}
