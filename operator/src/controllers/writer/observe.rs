//! Reads the current state of a Writer from the API server and from its replicas.
//!
//! No decision is based on a cache. A Writer has few objects and is reconciled rarely, and
//! destructive steps must not rely on stale data. The only exception is the Stream count of a
//! Writer that is not being deleted, which comes from the watch and is only displayed.

mod slot;
mod zones;

use std::fmt::Debug;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{
    ConfigMap, Namespace, PersistentVolumeClaim, Secret, Service, ServiceAccount,
};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::core::DeserializeGuard;
use kube::{Api, Resource, ResourceExt};
use pyramid_crds::quantity;
use pyramid_crds::writer::{CA_KEY, Role, pod_ordinal};
use pyramid_crds::{Stream, Writer, annotation, finalizer, label};
use pyramid_runtime::{Clock as _, SystemClock};
use serde::de::DeserializeOwned;

pub(crate) use self::slot::LiveSlot;
pub(crate) use self::zones::Zones;
use super::children::{self, ParentWriter, VolumeSize};
use super::error::Error;
use super::keys;
use super::state::{
    Approval, ClusterId, DeletionState, ForeignChild, KekState, ObservedState, ObservedStatefulSet,
    PrefixApproval, SLOTS, Scale,
};
use crate::context::Context;
use crate::controllers::bootstrap::{CA_BUNDLE_BYTES_MAX, ca_bundle};
use crate::controllers::cache::writers::{StreamBindings, WriterName, allows_namespace};
use crate::controllers::pause;
use crate::kubernetes::PAGE_LEN;
use crate::writer_client::AdminError;

/// After this time without a leader, a missing majority is reported as lost.
const QUORUM_LOSS_DELAY: Duration = Duration::from_secs(30);

/// What the current reconciliation has done, and does not need to repeat.
#[derive(Clone, Debug, Default)]
pub(crate) struct PassProgress {
    /// The UID and generation of the Writer for which the other fields hold.
    spec_version: (Option<String>, Option<i64>),
    pub(crate) applied: Option<Scale>,
    pub(crate) is_tls_applied: bool,
    /// Why the API server would refuse a Pod of the wanted template.
    pub(crate) pod_refusal: Option<String>,
    /// The error of each replica that was unreachable. Asking again would delay every step.
    pub(crate) unreachable: [Option<AdminError>; SLOTS],
    /// The zones, which are only displayed, and therefore read once.
    pub(crate) zones: Option<Zones>,
}

impl PassProgress {
    /// Discards the progress if it was made for another spec. Each step reads the Writer again, and
    /// the status must not call a spec stable whose children were never applied.
    pub(crate) fn reset_if_changed(&mut self, writer: &Writer) {
        let spec_version = (writer.uid(), writer.metadata.generation);
        if self.spec_version != spec_version {
            *self = Self {
                spec_version,
                ..Self::default()
            };
        }
    }
}

/// The current objects of one Writer.
#[derive(Clone, Debug, Default)]
pub(crate) struct LiveObjects {
    pub(crate) read_at: Timestamp,
    pub(crate) is_enabled: bool,
    pub(crate) is_namespace_terminating: bool,
    pub(crate) service_account: Option<ServiceAccount>,
    pub(crate) client_service: Option<Service>,
    pub(crate) peers_service: Option<Service>,
    pub(crate) tls: Option<Secret>,
    /// The Secret that holds the keys according to the spec.
    pub(crate) kek: Option<Secret>,
    /// The Secret with the keys that the `StatefulSet` mounts, if the spec names another one.
    pub(crate) old_kek: Option<Secret>,
    pub(crate) missing_inputs: Vec<MissingInput>,
    pub(crate) stateful_set: Option<StatefulSet>,
    /// Whether the spec names a `StorageClass` that does not exist. No volume is replaced for it.
    pub(crate) is_class_missing: bool,
    pub(crate) disruption_budget: Option<PodDisruptionBudget>,
    pub(crate) network_policy: Option<NetworkPolicy>,
    /// [`SLOTS`] slots in the order of their ordinals, or none if the namespace is not enabled.
    pub(crate) slots: Vec<LiveSlot>,
    pub(crate) zones: Zones,
    pub(crate) streams: usize,
    /// Why the Writer may not use the service account that its spec names.
    pub(crate) account_refusal: Option<String>,
}

/// A Secret or ConfigMap that the spec references but that is missing or incomplete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MissingInput {
    pub(crate) input: InputKind,
    /// A description of the object that the user has to create.
    pub(crate) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InputKind {
    Key,
    Credentials,
    CaBundle,
    Variable,
}

/// Reads all objects of a Writer and queries its replicas.
pub(crate) async fn read(
    context: &Context,
    bound: &StreamBindings,
    parent: ParentWriter<'_>,
    pass: &mut PassProgress,
) -> Result<LiveObjects, Error> {
    let reader = InputReader {
        context,
        namespace: parent.namespace,
    };
    let is_deleting = parent.writer.metadata.deletion_timestamp.is_some();
    let is_namespace_terminating = is_deleting && reader.is_namespace_terminating().await?;
    if !context.settings.allows_writers_in(parent.namespace) {
        // The operator has no permission to read objects in this namespace.
        return Ok(LiveObjects {
            is_namespace_terminating,
            ..LiveObjects::default()
        });
    }
    let names = parent.names();
    let main = names.base();
    let peers = names.peers();
    let tls = names.tls();
    let kek = parent.kek_secret_name();
    let (service_account, client_service, peers_service, tls, kek) = tokio::try_join!(
        reader.get(&main),
        reader.get(&main),
        reader.get(&peers),
        reader.get(&tls),
        reader.get(&kek),
    )?;
    let (set, disruption_budget, network_policy, missing) = tokio::try_join!(
        reader.get(&main),
        reader.get(&main),
        reader.get(&main),
        reader.find_missing_inputs(parent.writer),
    )?;
    let slots = try_join_all((0..SLOTS).map(|ordinal| reader.read_slot(parent, ordinal))).await?;
    if pass.zones.is_none() {
        pass.zones = Some(zones::read(&context.client, &slots).await);
    }
    let mut live = LiveObjects {
        read_at: now().0,
        is_enabled: true,
        is_namespace_terminating,
        service_account,
        client_service,
        peers_service,
        tls,
        kek,
        old_kek: None,
        missing_inputs: missing,
        stateful_set: set,
        is_class_missing: reader.is_class_missing(parent.writer).await?,
        disruption_budget,
        network_policy,
        slots,
        zones: pass.zones.clone().unwrap_or_default(),
        streams: 0,
        account_refusal: reader.check_service_account(parent.writer).await?,
    };
    if let Some(name) = live.old_kek_name(parent) {
        live.old_kek = reader.get(&name).await?;
    }
    live.streams = if is_deleting {
        // This count decides whether volumes are deleted, so it must not come from the cache.
        reader.count_bound_streams(parent.writer).await?
    } else {
        displayed_stream_count(bound, parent)
    };
    let slots = live.slots.iter_mut().zip(&mut pass.unreachable);
    join_all(slots.map(|(slot, unreachable)| query(context, parent, slot, unreachable))).await;
    Ok(live)
}

/// Returns the Writer's Stream count. Until the watch has synced, the previous count is kept.
fn displayed_stream_count(bound: &StreamBindings, parent: ParentWriter<'_>) -> usize {
    let writer = WriterName {
        namespace: parent.namespace.into(),
        name: parent.name.into(),
    };
    bound.count(&writer).unwrap_or_else(|| {
        let shown = parent
            .writer
            .status
            .as_ref()
            .and_then(|status| status.stream_count);
        shown
            .and_then(|shown| usize::try_from(shown).ok())
            .unwrap_or_default()
    })
}

/// Asks a running replica for its state, unless it was `unreachable` earlier in this reconciliation.
async fn query(
    context: &Context,
    parent: ParentWriter<'_>,
    slot: &mut LiveSlot,
    unreachable: &mut Option<AdminError>,
) {
    let Some(uid) = slot.running_pod().and_then(ResourceExt::uid) else {
        return;
    };
    let call = async {
        let replica = context
            .writers
            .replica(parent.namespace, parent.name, slot.ordinal)?;
        replica.get_info(&uid).await
    };
    let response = match unreachable.clone() {
        Some(error) => Err(error),
        None => call.await,
    };
    *unreachable = response.as_ref().err().cloned();
    slot.response = Some(response);
}

struct InputReader<'a> {
    context: &'a Context,
    namespace: &'a str,
}

impl InputReader<'_> {
    async fn get<K>(&self, name: &str) -> Result<Option<K>, Error>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + Debug
            + DeserializeOwned,
    {
        let api = Api::<K>::namespaced(self.context.client.clone(), self.namespace);
        api.get_opt(name)
            .await
            .map_err(Error::kube("read child object"))
    }

    async fn read_slot(&self, parent: ParentWriter<'_>, ordinal: usize) -> Result<LiveSlot, Error> {
        let names = parent.names();
        let pod = names.pod(ordinal);
        let claim = names.claim(ordinal);
        let (pod, claim) = tokio::try_join!(self.get(&pod), self.get(&claim))?;
        let host = self
            .context
            .writers
            .replica_host(parent.namespace, parent.name, ordinal);
        let mut slot = LiveSlot {
            ordinal,
            host,
            pod,
            claim,
            ..LiveSlot::default()
        };
        if slot.is_too_small(parent.writer) {
            slot.is_expandable = self.is_expandable(slot.claim.as_ref()).await?;
        }
        Ok(slot)
    }

    async fn check_service_account(&self, writer: &Writer) -> Result<Option<String>, Error> {
        let named = writer
            .spec
            .pod
            .as_ref()
            .and_then(|pod| pod.service_account_name.as_deref());
        let Some(name) = named else { return Ok(None) };
        let account = self.get::<ServiceAccount>(name).await?;
        Ok(account_refusal(
            self.namespace,
            name,
            account.as_ref(),
            &self.context.namespace,
        ))
    }

    async fn is_namespace_terminating(&self) -> Result<bool, Error> {
        let api = Api::<Namespace>::all(self.context.client.clone());
        let read = api.get_opt(self.namespace).await;
        let namespace = read.map_err(Error::kube("read the namespace"))?;
        Ok(namespace.is_none_or(|namespace| namespace.metadata.deletion_timestamp.is_some()))
    }

    /// Counts the Streams in all namespaces that block the deletion of this Writer's volume.
    async fn count_bound_streams(&self, writer: &Writer) -> Result<usize, Error> {
        let api = Api::<DeserializeGuard<Stream>>::all(self.context.client.clone());
        let selector = format!("spec.writerRef.name={}", writer.name_any());
        let mut page = ListParams::default().fields(&selector).limit(PAGE_LEN);
        let mut count = 0;
        loop {
            let list = api.list(&page).await.map_err(Error::kube("list Streams"))?;
            count += list
                .items
                .iter()
                .filter(|stream| blocks_volume_deletion(stream, writer))
                .count();
            match list.metadata.continue_.filter(|token| !token.is_empty()) {
                Some(token) => page = page.continue_token(&token),
                None => return Ok(count),
            }
        }
    }

    async fn find_missing_inputs(&self, writer: &Writer) -> Result<Vec<MissingInput>, Error> {
        let mut missing = Vec::new();
        let mut miss = |input, text| missing.push(MissingInput { input, text });
        let namespace = self.namespace;
        if let Some(encryption) = &writer.spec.encryption {
            let name = &encryption.key_secret_ref.name;
            let secret: Option<Secret> = self.get(name).await?;
            if keys::in_secret(secret.as_ref()).is_empty() {
                let text = format!(
                    "Secret {namespace}/{name} with the key \"{}\" of 32 bytes",
                    children::FIRST_KEK_ID
                );
                miss(InputKind::Key, text);
            }
        }
        if let Some(reference) = &writer.spec.object_store.credentials_secret_ref {
            let name = &reference.name;
            let secret: Option<Secret> = self.get(name).await?;
            let keys = writer.spec.object_store.provider.credential_keys();
            if !secret.is_some_and(|secret| has_keys(&secret, keys)) {
                miss(
                    InputKind::Credentials,
                    describe_secret(namespace, name, keys),
                );
            }
        }
        let variables = writer
            .spec
            .pod
            .as_ref()
            .map(|pod| &*pod.env)
            .unwrap_or_default();
        for variable in variables {
            let Some(source) = &variable.value_from else {
                continue;
            };
            let name = &source.secret_key_ref.name;
            let keys = [&*source.secret_key_ref.key];
            let secret: Option<Secret> = self.get(name).await?;
            if !secret.is_some_and(|secret| has_keys(&secret, &keys)) {
                miss(InputKind::Variable, describe_secret(namespace, name, &keys));
            }
        }
        if let Some(reference) = &writer.spec.object_store.ca_config_map_ref {
            let name = &reference.name;
            let map: Option<ConfigMap> = self.get(name).await?;
            if map.and_then(ca_bundle).is_none() {
                let text = format!(
                    "ConfigMap {namespace}/{name} with the key \"{CA_KEY}\" of at most {} KiB",
                    CA_BUNDLE_BYTES_MAX >> 10
                );
                miss(InputKind::CaBundle, text);
            }
        }
        Ok(missing)
    }

    async fn is_class_missing(&self, writer: &Writer) -> Result<bool, Error> {
        let Some(class) = &writer.spec.storage.storage_class_name else {
            return Ok(false);
        };
        let api = Api::<StorageClass>::all(self.context.client.clone());
        Ok(api
            .get_opt(class)
            .await
            .map_err(Error::kube("read the StorageClass"))?
            .is_none())
    }

    async fn is_expandable(&self, claim: Option<&PersistentVolumeClaim>) -> Result<bool, Error> {
        let class = claim.and_then(|claim| claim.spec.as_ref()?.storage_class_name.clone());
        let Some(class) = class.filter(|class| !class.is_empty()) else {
            return Ok(false);
        };
        let api = Api::<StorageClass>::all(self.context.client.clone());
        let class = api
            .get_opt(&class)
            .await
            .map_err(Error::kube("read the StorageClass"))?;
        Ok(class.is_some_and(|class| class.allow_volume_expansion == Some(true)))
    }
}

/// Returns whether a Stream that references this Writer's name blocks the deletion of its volume.
/// Any tenant can create such a Stream, so a disallowed one counts only if it has records from a
/// time when it was allowed.
fn blocks_volume_deletion(stream: &DeserializeGuard<Stream>, writer: &Writer) -> bool {
    let Ok(stream) = &stream.0 else {
        // An undecodable Stream may reference this Writer and have records in it.
        return true;
    };
    let own = stream.namespace().unwrap_or_default();
    let named = stream
        .spec
        .writer_ref
        .as_ref()
        .and_then(|writer| writer.namespace.as_deref());
    let has_records = stream
        .status
        .as_ref()
        .is_some_and(|status| status.stream_id.is_some());
    writer.namespace().as_deref() == Some(named.unwrap_or(&own))
        && (allows_namespace(writer, &own) || has_records)
}

/// Returns why a Writer may not run as the service account `name`, if that is so. The owner of a
/// Writer chooses its image, and would otherwise get the cloud identity of any account.
fn account_refusal(
    namespace: &str,
    name: &str,
    account: Option<&ServiceAccount>,
    operator_namespace: &str,
) -> Option<String> {
    let key = label::ALLOW_WRITERS;
    let value = annotation::TRUE;
    let problem = match account {
        // The chart gives the operator's account this name.
        _ if namespace == operator_namespace && name == label::OPERATOR => {
            "belongs to the operator; name another one in pod.serviceAccountName".to_owned()
        }
        None => format!("does not exist; create it with the label {key}={value}"),
        Some(account) if account.labels().get(key).is_some_and(|it| it == value) => return None,
        Some(_) => format!(
            "does not allow Writers; its owner can run: `kubectl label serviceaccount {name} -n \
             {namespace} --overwrite {key}={value}`"
        ),
    };
    Some(format!("ServiceAccount {namespace}/{name} {problem}"))
}

fn describe_secret(namespace: &str, name: &str, keys: &[&str]) -> String {
    let noun = if keys.len() == 1 { "key" } else { "keys" };
    format!(
        "Secret {namespace}/{name} with the {noun} \"{}\"",
        keys.join("\" and \"")
    )
}

fn has_keys(secret: &Secret, keys: &[&str]) -> bool {
    let data = secret.data.as_ref();
    keys.iter()
        .all(|key| data.is_some_and(|data| data.contains_key(*key)))
}

impl LiveObjects {
    /// Returns the desired volume of the `StatefulSet`, or `None` if `storage.size` cannot be
    /// parsed. A WAL limit of zero would crash the Writer.
    pub(crate) fn volume<'a>(&'a self, writer: &'a Writer) -> Option<VolumeSize<'a>> {
        let size = &writer.spec.storage.size;
        let claim_size = self
            .stateful_set
            .as_ref()
            .and_then(claim_template_size)
            .unwrap_or(size);
        let wanted = quantity::bytes(size).filter(|bytes| *bytes > 0)?;
        let slots = self.slots.iter().take(wanted_replicas(writer));
        let smallest = slots.filter_map(LiveSlot::capacity).min();
        let current = smallest
            .or_else(|| quantity::bytes(claim_size))
            .unwrap_or(wanted);
        let class = writer.spec.storage.storage_class_name.as_deref();
        let claim_class = self
            .stateful_set
            .as_ref()
            .map_or(class, claim_template_class);
        // A local volume reports the size of the whole disk, which is shared.
        Some(VolumeSize {
            claim_size,
            claim_class,
            bytes: current.min(wanted),
        })
    }

    /// Reduces the objects to the inputs of the planner.
    pub(crate) fn observe(
        &self,
        parent: ParentWriter<'_>,
        pass: &PassProgress,
    ) -> Result<ObservedState, Error> {
        let writer = parent.writer;
        let status = writer.status.as_ref();
        let annotated = |key: &str| writer.annotations().get(key).map(String::as_str);
        let cluster_id = status.and_then(|status| status.cluster_id.as_deref());
        let deletion = writer
            .metadata
            .deletion_timestamp
            .is_some()
            .then(|| DeletionState {
                is_namespace_terminating: self.is_namespace_terminating,
                is_forced: annotated(annotation::FORCE_DELETE) == Some(annotation::TRUE),
                streams: self.streams,
            });
        let outage = status.and_then(|status| status.outage.as_ref());
        let raise_time = status.and_then(|status| status.feature_level_raise_time.as_ref());
        let set = self.stateful_set.as_ref();
        let observe_slot =
            |it: &LiveSlot| it.observe(parent, set, self.is_class_missing, self.read_at);
        let state = ObservedState {
            uid: writer.uid().unwrap_or_default(),
            replicas: wanted_replicas(writer),
            deletion_policy: writer.spec.storage.deletion_policy,
            deletion,
            is_size_readable: self.volume(writer).is_some(),
            has_finalizer: writer
                .finalizers()
                .iter()
                .any(|name| name == finalizer::PROTECT_VOLUMES),
            is_enabled: self.is_enabled,
            is_paused: pause::is_paused(writer),
            account_refusal: self.account_refusal.clone(),
            cluster_id: cluster_id.map(parse_cluster_id).transpose()?,
            epoch: status.and_then(|status| u64::try_from(status.epoch?).ok()),
            recorded_voters: recorded_voters(writer),
            prefix_approval: outage.and_then(|outage| prefix_approval(writer, &outage.token)),
            wants_drain: annotated(annotation::DRAIN) == Some(annotation::TRUE),
            window_request: annotated(annotation::END_RECOVERY_WINDOW).map(str::to_owned),
            discard_request: annotated(annotation::DISCARD_EPOCH).map(str::to_owned),
            is_outage_long: outage
                .is_some_and(|it| elapsed(&it.start_time, self.read_at) >= QUORUM_LOSS_DELAY),
            approval: outage.and_then(|outage| approval(writer, &outage.token)),
            requested_leader: annotated(annotation::TRANSFER_LEADERSHIP).map(str::to_owned),
            is_feature_level_due: raise_time.is_some_and(|time| time.0 <= self.read_at),
            foreign_child: self.find_foreign_child(parent),
            kek: self.kek_state(writer),
            backed_up_keys: keys::backed_up(writer),
            mismatched_keys: Vec::new(),
            stored_keys: Vec::new(),
            key_defect: None,
            missing_inputs: self
                .missing_inputs
                .iter()
                .map(|missing| missing.text.clone())
                .collect(),
            is_budget_closed: self
                .disruption_budget
                .as_ref()
                .is_some_and(children::is_closed),
            applied: pass.applied,
            pod_refusal: pass.pod_refusal.clone(),
            is_tls_applied: pass.is_tls_applied || pass.applied.is_some(),
            set: set.map(|set| observe_stateful_set(set, parent, self.is_class_missing)),
            slots: self.slots.iter().map(observe_slot).collect(),
        };
        Ok(self.with_keys(parent, state))
    }

    fn kek_state(&self, writer: &Writer) -> KekState {
        let is_missing = self
            .missing_inputs
            .iter()
            .any(|missing| missing.input == InputKind::Key);
        match (&writer.spec.encryption, &self.kek) {
            (Some(_), _) if is_missing => KekState::UserProvidedMissing,
            (Some(_), _) => KekState::UserProvided,
            (None, Some(_)) => KekState::Present,
            (None, None) => KekState::Absent,
        }
    }

    /// Returns the Secret with the keys that the `StatefulSet` mounts, if the spec names another one.
    fn old_kek_name(&self, parent: ParentWriter<'_>) -> Option<String> {
        let mounted = children::mounted_kek_secret(self.stateful_set.as_ref()?)?;
        (mounted != parent.kek_secret_name()).then(|| mounted.to_owned())
    }

    /// Adds the keys that a new Pod would get, and those that the Writer would lose by switching to
    /// another Secret.
    fn with_keys(&self, parent: ParentWriter<'_>, state: ObservedState) -> ObservedState {
        let old = self.old_kek.as_ref();
        let new = self.kek.as_ref();
        let mismatched_keys = if state.is_bootstrapped() && self.old_kek_name(parent).is_some() {
            keys::lost_by_switch(state.leader().map(|leader| leader.info), old, new)
        } else {
            Vec::new()
        };
        // After a mismatch, the Pods keep their Secret.
        let mounted = if mismatched_keys.is_empty() { new } else { old };
        let stored_keys = keys::in_secret(mounted);
        let key_defect = keys::defect(mounted);
        ObservedState {
            mismatched_keys,
            stored_keys,
            key_defect,
            ..state
        }
    }

    fn find_foreign_child(&self, parent: ParentWriter<'_>) -> Option<ForeignChild> {
        let children = [
            (
                "StatefulSet",
                self.stateful_set.as_ref().map(|child| &child.metadata),
            ),
            (
                "Service",
                self.client_service.as_ref().map(|child| &child.metadata),
            ),
            (
                "Service",
                self.peers_service.as_ref().map(|child| &child.metadata),
            ),
            (
                "ServiceAccount",
                self.service_account.as_ref().map(|child| &child.metadata),
            ),
            (
                "PodDisruptionBudget",
                self.disruption_budget.as_ref().map(|child| &child.metadata),
            ),
            (
                "NetworkPolicy",
                self.network_policy.as_ref().map(|child| &child.metadata),
            ),
            ("Secret", self.tls.as_ref().map(|child| &child.metadata)),
        ];
        children
            .into_iter()
            .find_map(|(kind, metadata)| foreign_child(kind, metadata?, parent))
    }
}

fn wanted_replicas(writer: &Writer) -> usize {
    usize::try_from(writer.spec.replicas).unwrap_or(1)
}

/// Returns the time since `earlier`, which is zero if clock skew has put it in the future.
fn elapsed(earlier: &Time, now: Timestamp) -> Duration {
    Duration::try_from(now.duration_since(earlier.0)).unwrap_or_default()
}

fn parse_cluster_id(text: &str) -> Result<ClusterId, Error> {
    text.parse().map_err(|source| Error::ClusterId {
        text: text.to_owned(),
        source,
    })
}

fn recorded_voters(writer: &Writer) -> Vec<usize> {
    let members = writer.status.iter().flat_map(|status| &status.members);
    let voters = members.filter(|member| member.role != Role::Learner);
    let ordinals: Vec<_> = voters
        .filter_map(|voter| pod_ordinal(&voter.name))
        .collect();
    if ordinals.is_empty() {
        vec![0]
    } else {
        ordinals
    }
}

/// Returns the way out that an annotation approves with this token. A survivor is preferred, because
/// it loses less.
fn approval(writer: &Writer, token: &str) -> Option<Approval> {
    let annotated = |key: &str| writer.annotations().get(key);
    let survivor = annotated(annotation::CONTINUE_FROM).and_then(|value| value.split_once('@'));
    match survivor.filter(|(_, used)| *used == token) {
        Some((pod, _)) => Some(Approval::ContinueFrom {
            ordinal: pod_ordinal(pod)?,
        }),
        None => {
            let used = annotated(annotation::RECOVER)?.split(',').next();
            (used == Some(token)).then_some(Approval::Recover)
        }
    }
}

/// Returns how an annotation with this token lets a new Writer start. A recovery is preferred.
fn prefix_approval(writer: &Writer, token: &str) -> Option<PrefixApproval> {
    let options_of = |key: &str| {
        let mut parts = writer.annotations().get(key)?.split(',');
        (parts.next() == Some(token)).then(|| parts.collect::<Vec<_>>())
    };
    match options_of(annotation::RECOVER) {
        Some(options) => Some(PrefixApproval::Recover {
            cluster_id: options.iter().find_map(|option| option.parse().ok()),
            allows_loss: options.contains(&annotation::ALLOW_LOSS),
        }),
        None => options_of(annotation::START_EMPTY).map(|_| PrefixApproval::StartEmpty),
    }
}

/// Returns `None` if this Writer owns the object, or if it is an orphan with this Writer's labels.
fn foreign_child(
    kind: &str,
    metadata: &ObjectMeta,
    parent: ParentWriter<'_>,
) -> Option<ForeignChild> {
    let child = format!("{kind} {}", metadata.name.as_deref().unwrap_or_default());
    let controller = controller_owner(metadata);
    let Some(owner) = controller else {
        let labels = metadata.labels.as_ref();
        let is = |key: &str, value: &str| {
            labels
                .and_then(|labels| labels.get(key))
                .is_some_and(|found| found == value)
        };
        let is_owned = is(label::MANAGED_BY, label::OPERATOR) && is(label::INSTANCE, parent.name);
        let owner = "an unknown owner".to_owned();
        return (!is_owned).then_some(ForeignChild {
            child,
            owner,
            is_from_previous_writer: false,
        });
    };
    if Some(&owner.uid) == parent.writer.metadata.uid.as_ref() {
        return None;
    }
    let ours = parent.owner();
    Some(ForeignChild {
        child,
        owner: format!("{} {}", owner.kind, owner.name),
        is_from_previous_writer: owner.kind == ours.kind
            && owner.api_version == ours.api_version
            && owner.name == ours.name,
    })
}

fn controller_owner(
    metadata: &ObjectMeta,
) -> Option<&k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference> {
    metadata
        .owner_references
        .iter()
        .flatten()
        .find(|owner| owner.controller == Some(true))
}

fn observe_stateful_set(
    set: &StatefulSet,
    parent: ParentWriter<'_>,
    is_class_missing: bool,
) -> ObservedStatefulSet {
    let storage = &parent.writer.spec.storage;
    let wanted_bytes = quantity::bytes(&storage.size);
    let bytes = claim_template_size(set).and_then(quantity::bytes);
    let has_other_class = claim_template_class(set) != storage.storage_class_name.as_deref();
    let status = set.status.as_ref();
    let is_current = status
        .and_then(|status| status.observed_generation)
        .is_some_and(|observed| Some(observed) == set.metadata.generation);
    let replicas = set.spec.as_ref().and_then(|spec| spec.replicas);
    ObservedStatefulSet {
        uid: set.uid().unwrap_or_default(),
        is_owned: foreign_child("StatefulSet", &set.metadata, parent).is_none(),
        is_terminating: set.metadata.deletion_timestamp.is_some(),
        replicas: replicas
            .and_then(|count| usize::try_from(count).ok())
            .unwrap_or_default(),
        is_claim_template_too_small: bytes.is_some() && bytes < wanted_bytes,
        is_claim_template_wrong: (has_other_class || bytes > wanted_bytes) && !is_class_missing,
        // Immediately after an apply, the status still has the revision of the old template.
        update_revision: status
            .filter(|_| is_current)
            .and_then(|status| status.update_revision.clone())
            .filter(|revision| !revision.is_empty()),
    }
}

fn claim_template_class(set: &StatefulSet) -> Option<&str> {
    let template = set
        .spec
        .as_ref()?
        .volume_claim_templates
        .as_ref()?
        .first()?;
    template.spec.as_ref()?.storage_class_name.as_deref()
}

fn claim_template_size(set: &StatefulSet) -> Option<&str> {
    let template = set
        .spec
        .as_ref()?
        .volume_claim_templates
        .as_ref()?
        .first()?;
    let requests = template
        .spec
        .as_ref()?
        .resources
        .as_ref()?
        .requests
        .as_ref()?;
    Some(&requests.get("storage")?.0)
}

/// Returns the wall-clock time as a Kubernetes timestamp.
pub(super) fn now() -> Time {
    let ms = i64::try_from(SystemClock.wall_ms()).unwrap_or_default();
    Time(Timestamp::from_millisecond(ms).unwrap_or(Timestamp::UNIX_EPOCH))
}

#[cfg(test)]
mod tests;
