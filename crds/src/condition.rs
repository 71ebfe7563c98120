//! The condition types and reasons in the status of Pyramid objects.
//!
//! Each controller sets all of its conditions in the first reconciliation, using `Unknown` where
//! necessary. The schema defaults [`types::READY`] to [`reasons::PENDING`], so that an object is
//! not considered ready before the operator has seen it.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

/// A longer message is truncated. Messages quote text that tenants control, and the operator caches
/// them.
pub const MESSAGE_BYTES_MAX: usize = 4 << 10;

/// Condition types.
pub mod types {
    /// The Writer accepts appends, or this generation of the Stream or Subscription is programmed.
    /// Otherwise it has the reason of the first blocking condition. A Subscription stays ready if it
    /// later loses a Stream or its grant.
    pub const READY: &str = "Ready";
    /// The object cannot progress without user action. The condition is absent otherwise.
    pub const STALLED: &str = "Stalled";
    /// Fewer replicas of the Writer are healthy than its spec requests.
    pub const DEGRADED: &str = "Degraded";
    /// No node or zone runs a majority of the Writer's replicas. The condition is absent with one
    /// replica.
    pub const REPLICAS_SPREAD: &str = "ReplicasSpread";
    /// A namespace has almost as many Pods as the Writer can serve. The condition is absent otherwise.
    pub const NEAR_POD_LIMIT: &str = "NearPodLimit";
    /// The Writer refuses appends, and all acknowledged ones are archived. The condition is absent
    /// unless the Writer is asked to drain.
    pub const DRAINED: &str = "Drained";
    /// The annotation `pyramid.dev/paused` stops reconciliation. The condition is absent otherwise.
    pub const PAUSED: &str = "Paused";
    /// The annotation `pyramid.dev/backed-up-keys` names every key in the Writer's Secret. The
    /// condition is absent while there is no key.
    pub const KEY_BACKED_UP: &str = "KeyBackedUp";
    /// The Writer is converging to its spec.
    pub const PROGRESSING: &str = "Progressing";
    /// Every replica of the Writer has a usable volume.
    pub const STORAGE_READY: &str = "StorageReady";
    /// The Writer can ship chunks to its bucket.
    pub const OBJECT_STORE_READY: &str = "ObjectStoreReady";
    /// The Stream is bound to a Writer that allows it.
    pub const ACCEPTED: &str = "Accepted";
    /// The Stream or Subscription is configured in its Writer according to the spec.
    pub const PROGRAMMED: &str = "Programmed";
    /// The Stream is programmed, and its Writer accepts appends.
    pub const AVAILABLE: &str = "Available";
    /// Current reports show that all outboxes of the Stream send their rows. The condition is absent
    /// without an outbox.
    pub const OUTBOX_SENDING: &str = "OutboxSending";
    /// The deletion progress of a Stream with `deletionPolicy: Delete` or a Writer with
    /// `storage.deletionPolicy: Delete`.
    pub const DELETING: &str = "Deleting";
    /// The Subscription's Streams exist and permit it to read them.
    pub const RESOLVED_REFS: &str = "ResolvedRefs";
    /// The Subscription's records are reaching the application.
    pub const DELIVERING: &str = "Delivering";
    /// Current reports show that the application has accepted the Subscription's records.
    pub const CAUGHT_UP: &str = "CaughtUp";
    /// The Subscription's parking target is usable. The condition is absent without `onReject`.
    pub const PARKING_READY: &str = "ParkingReady";
}

/// Condition reasons. Each description starts with the conditions that use the reason.
///
/// Causes with the same remedy share a reason, and the message names the cause.
pub mod reasons {
    /// Any condition: the operator has not reconciled the object, or the Writer has not responded
    /// yet.
    pub const PENDING: &str = "Pending";
    /// Any condition: the spec has an error that validation could not detect.
    pub const INVALID_SPEC: &str = "InvalidSpec";
    /// Any condition: the operator cannot reach the Writer's admin API.
    pub const ADMIN_UNREACHABLE: &str = "AdminUnreachable";
    /// `Programmed`: the Writer refused the declaration for the reason given in the message.
    pub const REFUSED_BY_WRITER: &str = "RefusedByWriter";
    /// Any condition: it is `True`, and there is nothing to add to its type.
    pub const AS_EXPECTED: &str = "AsExpected";

    /// `Ready`: the object is ready.
    pub const READY: &str = "Ready";
    /// `Ready`: the ConfigMap `pyramid-bootstrap` has no space for the Stream or Subscription.
    pub const CONFIG_MAP_FULL: &str = "ConfigMapFull";
    /// `Ready`: the Writer has no leader.
    pub const NO_LEADER: &str = "NoLeader";
    /// `Ready`: the Writer's namespace is not listed in the chart value `writerNamespaces`.
    pub const NAMESPACE_NOT_ENABLED: &str = "NamespaceNotEnabled";
    /// `Ready`: the Writer is recovering its data from the bucket.
    pub const RECOVERING: &str = "Recovering";
    /// `Ready`: the Writer's recovery failed and needs user action.
    pub const RECOVERY_FAILED: &str = "RecoveryFailed";
    /// `Ready`, `Stalled`: a new Writer has found the objects of another one below its prefix.
    pub const PREFIX_IN_USE: &str = "PrefixInUse";
    /// `Drained`: appends are being stopped, or the last ones are being archived.
    pub const DRAINING: &str = "Draining";
    /// `Drained`: the Writer knows of lost records.
    pub const RECORDS_LOST: &str = "RecordsLost";
    /// `Ready`, `Stalled`: a majority of the Writer's replicas is lost or has been down for long.
    pub const QUORUM_LOST: &str = "QuorumLost";
    /// `Ready`: the Writer's leader reports that it stores no appends.
    pub const APPENDS_REFUSED: &str = "AppendsRefused";
    /// `Ready`: an object with the name of one of the Writer's children has a different owner.
    pub const FOREIGN_CHILD: &str = "ForeignChild";
    /// `Ready`, `Stalled`: the Writer may not use the service account that its spec names.
    pub const SERVICE_ACCOUNT_NOT_ALLOWED: &str = "ServiceAccountNotAllowed";
    /// `Stalled`: the API server rejects one of the Writer's child objects.
    pub const REFUSED_BY_API_SERVER: &str = "RefusedByAPIServer";
    /// `Ready`: the Secret with the Writer's key-encryption key is missing.
    pub const KEY_LOST: &str = "KeyLost";
    /// `Stalled`: a replica has a key that it would lose in a restart.
    pub const RESTART_UNSAFE: &str = "RestartUnsafe";
    /// `Stalled`: `encryption` was changed to a Secret that lacks a key of the Writer.
    pub const KEY_MISMATCH: &str = "KeyMismatch";
    /// `KeyBackedUp`: the user has not confirmed the backup of a key.
    pub const BACKUP_UNCONFIRMED: &str = "BackupUnconfirmed";
    /// `Ready`, `ObjectStoreReady`: a Secret or ConfigMap that the spec references is missing.
    pub const INPUT_MISSING: &str = "InputMissing";

    /// `Progressing`: the Writer matches its spec.
    pub const STABLE: &str = "Stable";
    /// `Progressing`: a serving Pod is being replaced with the latest template.
    pub const ROLLING_UPDATE: &str = "RollingUpdate";
    /// `Ready`, `Progressing`: replicas are starting, on new, existing or adopted volumes.
    pub const STARTING: &str = "Starting";
    /// `Progressing`: replicas are being added, removed or replaced, or their volumes expanded.
    pub const RECONFIGURING: &str = "Reconfiguring";
    /// `Progressing`: the Writer is waiting for user action.
    pub const STALLED: &str = "Stalled";

    /// `Degraded`: all requested replicas are healthy.
    pub const REPLICAS_HEALTHY: &str = "ReplicasHealthy";
    /// `Degraded`: the message names the replicas that are missing or not healthy.
    pub const REPLICAS_UNHEALTHY: &str = "ReplicasUnhealthy";
    /// `ReplicasSpread`: one node, or one of several zones, runs a majority of the replicas.
    pub const MAJORITY_COLOCATED: &str = "MajorityColocated";
    /// `NearPodLimit`: a namespace has reached 75% of its share. New Pods are refused at 90%.
    pub const SHARE_FILLING: &str = "ShareFilling";

    /// `StorageReady`: a volume claim is not bound yet.
    pub const VOLUMES_PENDING: &str = "VolumesPending";
    /// `StorageReady`: the `StorageClass` does not allow volume expansion.
    pub const EXPANSION_UNSUPPORTED: &str = "ExpansionUnsupported";
    /// `StorageReady`: a replica's volume is damaged, or that of the only replica is empty.
    pub const VOLUME_UNUSABLE: &str = "VolumeUnusable";
    /// `Stalled`: a volume of a replaced Writer may have records that its replica has not handed in.
    pub const VOLUME_HAS_RECORDS: &str = "VolumeHasRecords";
    /// `StorageReady`: a replica cannot run, because the node with its volume is unavailable.
    pub const VOLUME_STRANDED: &str = "VolumeStranded";
    /// `StorageReady`: a volume is to be replaced, and its data may last only as long as its Pod.
    pub const VOLUME_REPLACEMENT_PENDING: &str = "VolumeReplacementPending";
    /// `StorageReady`: a volume holds another cluster's data.
    pub const FOREIGN_VOLUME: &str = "ForeignVolume";

    /// `ObjectStoreReady`: the credentials Secret or one of its keys is missing.
    pub const CREDENTIALS_MISSING: &str = "CredentialsMissing";
    /// `ObjectStoreReady`: the object store is unreachable or rejects requests.
    pub const UPLOADS_FAILING: &str = "UploadsFailing";

    /// `Accepted`: the Stream has no `writerRef`, and no default Writer exists.
    pub const NO_DEFAULT_WRITER: &str = "NoDefaultWriter";
    /// `Accepted`: the referenced Writer does not exist.
    pub const WRITER_NOT_FOUND: &str = "WriterNotFound";
    /// `Accepted`: the Writer's `allowedStreams` excludes the Stream's namespace.
    pub const NOT_ALLOWED_BY_WRITER: &str = "NotAllowedByWriter";
    /// `Accepted`: the Writer holds records with this name from a deleted or unknown namespace, and
    /// its owner has not approved their adoption.
    pub const NAMESPACE_NOT_APPROVED: &str = "NamespaceNotApproved";
    /// `Accepted`: a previous Stream with this name has left its records in a Writer that the Stream
    /// does not reference, and to which the operator cannot bind it.
    pub const RECORDS_ON_OTHER_WRITER: &str = "RecordsOnOtherWriter";

    /// `Programmed`: the Stream has adopted the records of a previous Stream with the same name.
    pub const REATTACHED: &str = "Reattached";
    /// `Programmed`: the Writer no longer has the stream in the Stream's `status.streamID`.
    pub const STREAM_LOST: &str = "StreamLost";
    /// `Programmed`: the Stream's Writer is not serving yet. `Available`: the Writer is down.
    /// `Accepted`: a Writer that may have the Stream's records cannot be searched yet.
    pub const WRITER_NOT_READY: &str = "WriterNotReady";
    /// `Programmed`: one of the Subscription's Streams is not programmed yet.
    pub const STREAM_NOT_READY: &str = "StreamNotReady";

    /// `OutboxSending`: a pusher reports an error.
    pub const OUTBOX_FAILING: &str = "OutboxFailing";
    /// `OutboxSending`: the Stream has records whose transactions a database has lost.
    pub const LOST_TRANSACTIONS: &str = "LostTransactions";
    /// `OutboxSending`: rows have waited for 10 s, or their sender has gone.
    pub const ROWS_WAITING: &str = "RowsWaiting";
    /// `OutboxSending`: a database withholds rows until a person reviews them.
    pub const ROWS_WITHHELD: &str = "RowsWithheld";
    /// `OutboxSending`: no row is late, but the Stream still lacks old rows of a captured table.
    pub const BACKFILLING: &str = "Backfilling";
    /// `OutboxSending`: a Job has started with an outbox, but no pusher has reported to the Writer.
    pub const NEVER_REPORTED: &str = "NeverReported";
    /// `OutboxSending`: a Job has started with an outbox, and its pusher has reported only problems.
    pub const NEVER_SENT: &str = "NeverSent";
    /// `OutboxSending`: a pusher cannot count all rows of its database.
    pub const ROWS_UNKNOWN: &str = "RowsUnknown";

    /// `Progressing`, `Deleting`: the Writer's replicas and volumes, or the Stream's records, are
    /// being deleted.
    pub const DELETING: &str = "Deleting";
    /// `Deleting`: Streams are still bound to the Writer.
    pub const STREAMS_BOUND: &str = "StreamsBound";

    /// `ResolvedRefs`, `Delivering`: a referenced Stream of the Subscription's namespace does not
    /// exist, or its selector matches no Stream.
    pub const STREAM_NOT_FOUND: &str = "StreamNotFound";
    /// `ResolvedRefs`, `Delivering`: a Stream does not let all of the Subscription's service accounts
    /// read, or is in another namespace and does not exist.
    pub const REF_NOT_PERMITTED: &str = "RefNotPermitted";

    /// `ParkingReady`: the Stream in `onReject.parkTo` is missing, is a source, or is in another
    /// namespace or Writer than a source.
    pub const PARKING_TARGET_INVALID: &str = "ParkingTargetInvalid";

    /// `CaughtUp`: the application has not accepted older records.
    pub const LAGGING: &str = "Lagging";
    /// `Delivering`, `CaughtUp`: a Stream has no current position from a pusher.
    pub const REPORTS_STALE: &str = "ReportsStale";

    /// `Delivering`: records are being pushed.
    pub const DELIVERING: &str = "Delivering";
    /// `Delivering`: pushers are connected, and there are no new records.
    pub const IDLE: &str = "Idle";
    /// `Delivering`: `spec.state` is `Paused`. `Paused`, `Progressing`: the Writer has the annotation
    /// `pyramid.dev/paused`. `OutboxSending`: the Stream has the cursor `outbox-paused`.
    pub const PAUSED: &str = "Paused";
    /// `Delivering`: no pusher is connected. `OutboxSending`: no pusher reports on an outbox.
    pub const NO_PUSHERS: &str = "NoPushers";
    /// `Delivering`: a push or a read has failed, and the pusher is retrying it.
    pub const RETRYING: &str = "Retrying";
    /// `Delivering`, `CaughtUp`: delivery of a stream is halted until the user intervenes.
    pub const HALTED: &str = "Halted";
}

/// The `status` field of a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConditionStatus {
    /// The condition holds.
    True,
    /// The condition does not hold.
    False,
    /// The controller cannot determine whether the condition holds.
    Unknown,
}

impl ConditionStatus {
    /// Returns the Kubernetes spelling.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::True => "True",
            Self::False => "False",
            Self::Unknown => "Unknown",
        }
    }
}

impl From<bool> for ConditionStatus {
    fn from(holds: bool) -> Self {
        if holds { Self::True } else { Self::False }
    }
}

/// The values that all conditions of one reconciliation share.
#[derive(Clone, Debug)]
pub struct ConditionContext<'a> {
    /// The object's current conditions.
    pub previous: &'a [Condition],
    /// The `metadata.generation` of the reconciled object.
    pub generation: i64,
    /// The time of the reconciliation.
    pub now: Time,
}

impl ConditionContext<'_> {
    /// Builds a condition. Its `lastTransitionTime` changes only with the status, not with the
    /// reason or message.
    #[must_use]
    pub fn condition(
        &self,
        r#type: &str,
        status: ConditionStatus,
        reason: &str,
        message: impl Into<String>,
    ) -> Condition {
        let unchanged = find(self.previous, r#type).filter(|old| old.status == status.as_str());
        let since = unchanged.map_or(&self.now, |old| &old.last_transition_time);
        let mut message: String = message.into();
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        message.shrink_to_fit();
        Condition {
            type_: r#type.to_owned(),
            status: status.as_str().to_owned(),
            reason: reason.to_owned(),
            message,
            observed_generation: Some(self.generation),
            last_transition_time: since.clone(),
        }
    }
}

/// Returns the condition of the given type.
#[must_use]
pub fn find<'a>(conditions: &'a [Condition], r#type: &str) -> Option<&'a Condition> {
    conditions
        .iter()
        .find(|condition| condition.type_ == r#type)
}

/// Returns whether the condition of the given type is `True`, regardless of its generation.
#[must_use]
pub fn is_true(conditions: &[Condition], r#type: &str) -> bool {
    find(conditions, r#type)
        .is_some_and(|condition| condition.status == ConditionStatus::True.as_str())
}
