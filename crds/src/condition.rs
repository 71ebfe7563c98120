//! The condition types and reasons in the status of Pyramid objects.
//!
//! Each controller sets all of its conditions in the first reconciliation, using `Unknown` where
//! necessary. The schema defaults [`types::READY`] to [`reasons::PENDING`], so that an object is
//! not considered ready before the operator has seen it.
//!
//! `make reference` generates the tables of `docs/reference/conditions.md` from the comments on the
//! constants, so write those for users. Their links start at the root of the repository.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

/// A longer message is truncated. Messages quote text that tenants control, and the operator caches
/// them.
pub const MESSAGE_BYTES_MAX: usize = 4 << 10;

/// Condition types. Each description starts with the resources that have the condition.
pub mod types {
    /// Writer, Stream, Subscription: The Writer accepts appends, or the Writer has the current spec
    /// of the Stream or Subscription. Otherwise the condition has the reason of the first condition
    /// that blocks it.
    pub const READY: &str = "Ready";
    /// Writer, Stream, Subscription: The resource cannot progress until you act. The condition is
    /// absent otherwise.
    pub const STALLED: &str = "Stalled";
    /// Writer: Fewer replicas of the Writer are healthy than its spec requests.
    pub const DEGRADED: &str = "Degraded";
    /// Writer: No node or zone runs a majority of the Writer's replicas. The condition is absent
    /// with one replica.
    pub const REPLICAS_SPREAD: &str = "ReplicasSpread";
    /// Writer: A namespace has almost as many Pods as the Writer can serve. The condition is absent
    /// otherwise.
    pub const NEAR_POD_LIMIT: &str = "NearPodLimit";
    /// Writer: The Writer refuses appends, and all acknowledged appends are archived. The condition
    /// is absent unless the Writer is asked to drain.
    pub const DRAINED: &str = "Drained";
    /// Writer: The annotation `pyramid.dev/paused` stops reconciliation. The condition is absent
    /// otherwise.
    pub const PAUSED: &str = "Paused";
    /// Writer: The annotation `pyramid.dev/backed-up-keys` names every key in the Writer's Secret.
    /// The condition is absent while there is no key.
    pub const KEY_BACKED_UP: &str = "KeyBackedUp";
    /// Writer: The Writer is converging to its spec.
    pub const PROGRESSING: &str = "Progressing";
    /// Writer: Every replica of the Writer has a usable volume.
    pub const STORAGE_READY: &str = "StorageReady";
    /// Writer: The Writer can ship chunks to its bucket.
    pub const OBJECT_STORE_READY: &str = "ObjectStoreReady";
    /// Stream: The Stream is bound to a Writer that allows it.
    pub const ACCEPTED: &str = "Accepted";
    /// Stream, Subscription: The Writer has the Stream or Subscription as its spec describes it.
    pub const PROGRAMMED: &str = "Programmed";
    /// Stream: The Stream is programmed, and its Writer accepts appends.
    pub const AVAILABLE: &str = "Available";
    /// Stream: Current reports show that all outboxes of the Stream send their rows. The condition
    /// is absent without an outbox.
    pub const OUTBOX_SENDING: &str = "OutboxSending";
    /// Writer, Stream: The Stream's records or the Writer's volumes are being deleted, because
    /// `deletionPolicy` is `Delete`.
    pub const DELETING: &str = "Deleting";
    /// Subscription: The Subscription's Streams exist and permit it to read them.
    pub const RESOLVED_REFS: &str = "ResolvedRefs";
    /// Subscription: The Subscription's records are reaching the application.
    pub const DELIVERING: &str = "Delivering";
    /// Subscription: Current reports show that the application has accepted the Subscription's
    /// records.
    pub const CAUGHT_UP: &str = "CaughtUp";
    /// Subscription: The Subscription's parking target is usable. The condition is absent without
    /// `spec.onReject`, and never affects `Ready`.
    pub const PARKING_READY: &str = "ParkingReady";
}

/// Condition reasons. Each description starts with the resources and the conditions that use the
/// reason. If a user may have to act, a second paragraph says how.
///
/// Causes with the same remedy share a reason, and the message names the cause.
pub mod reasons {
    /// Writer, Stream, Subscription (any condition): The operator has not reconciled the resource
    /// yet, or the Writer does not have the current spec.
    ///
    /// Action: Check the operator's Pods and log.
    pub const PENDING: &str = "Pending";
    /// Writer, Stream, Subscription (any condition): The spec has an error that validation cannot
    /// detect, such as a Subscription with Streams on several Writers. Running workloads continue,
    /// with the [previous permissions](docs/reference/permissions.md#revoking-access).
    ///
    /// Action: See the message.
    pub const INVALID_SPEC: &str = "InvalidSpec";
    /// Writer, Stream, Subscription (any condition): The operator cannot call the Writer's admin
    /// port. `Available`, `OutboxSending` and `Delivering` become `Unknown`. A Stream's records
    /// cannot be deleted.
    ///
    /// Action: Check the Writer, network policies, the operator's certificate and the
    /// [message](docs/reference/errors.md#kubernetes). A deletion [can be
    /// forced](docs/guides/manage-streams.md#delete-a-stream).
    pub const ADMIN_UNREACHABLE: &str = "AdminUnreachable";
    /// Stream, Subscription (`Programmed`): The Writer refused the resource, for example because
    /// the namespace has used up its [share of the
    /// metadata](docs/reference/limits.md#pools-of-a-shared-writer). The operator retries.
    ///
    /// Action: See the message.
    pub const REFUSED_BY_WRITER: &str = "RefusedByWriter";
    /// Writer, Stream, Subscription (any condition): The condition is `True`, and there is nothing
    /// to add.
    pub const AS_EXPECTED: &str = "AsExpected";

    /// Writer, Stream, Subscription (`Ready`): The resource is ready.
    pub const READY: &str = "Ready";
    /// Stream, Subscription (`Ready`): The resource does not fit into the ConfigMap
    /// `pyramid-bootstrap`, so pushers cannot find it.
    ///
    /// Action: Move Subscriptions to other namespaces, or use one Writer per namespace.
    pub const CONFIG_MAP_FULL: &str = "ConfigMapFull";
    /// Writer (`Ready`): No replica leads, possibly because of an election or a replay of the WAL.
    /// `Drained` is then `Unknown`.
    ///
    /// Action: If it persists, check the Writer's Pods and their logs.
    pub const NO_LEADER: &str = "NoLeader";
    /// Writer (`Ready`): Writers may not run in this namespace.
    ///
    /// Action: Add the namespace to the chart value `writerNamespaces`, or move the Writer.
    pub const NAMESPACE_NOT_ENABLED: &str = "NamespaceNotEnabled";
    /// Writer (`Ready`): The Writer is recovering from the bucket, or continuing from a survivor.
    ///
    /// Action: Wait. The message shows the step. To give up waiting for a drain, delete the
    /// recovering Pod.
    pub const RECOVERING: &str = "Recovering";
    /// Writer (`Ready`): Recovery failed, for example because the key is wrong, objects are missing
    /// or the old Writer is running.
    ///
    /// Action: [Fix the cause](docs/reference/errors.md), then approve another attempt with the
    /// command in the message.
    pub const RECOVERY_FAILED: &str = "RecoveryFailed";
    /// Writer (`Ready`, `Stalled`): The Writer is new, but its prefix holds the objects of another
    /// Writer, which may have been lost.
    ///
    /// Action: See [Something is lost](docs/guides/something-is-lost.md).
    pub const PREFIX_IN_USE: &str = "PrefixInUse";
    /// Writer (`Drained`): Appends are being stopped, or the last appends are being archived.
    ///
    /// Action: Wait. If it persists, see the message and `ObjectStoreReady`.
    pub const DRAINING: &str = "Draining";
    /// Writer (`Drained`): Appends are refused, but the Writer has a known loss.
    ///
    /// Action: [Restore the objects or accept the
    /// loss](docs/reference/alerts.md#pyramidchunkslost).
    pub const RECORDS_LOST: &str = "RecordsLost";
    /// Writer (`Ready`, `Stalled`): Too few replicas are left to elect a leader.
    ///
    /// Action: See [Something is lost](docs/guides/something-is-lost.md).
    pub const QUORUM_LOST: &str = "QuorumLost";
    /// Writer (`Ready`): The leader stores no appends, for example after a drain or with a [full
    /// WAL](docs/reference/alerts.md#pyramidwriterrefusesappends). Reads continue.
    ///
    /// Action: See the message, which has the leader's reason.
    pub const APPENDS_REFUSED: &str = "AppendsRefused";
    /// Writer (`Ready`): An object with the name of one of the Writer's children has another owner.
    ///
    /// Action: Rename the Writer, or remove the object if it holds no data or key that you need.
    pub const FOREIGN_CHILD: &str = "ForeignChild";
    /// Writer (`Ready`, `Stalled`): The account in `pod.serviceAccountName` is missing, has not
    /// [opted in](docs/guides/connect-an-object-store.md#use-workload-identity), or is the
    /// operator's.
    ///
    /// Action: Label the account, or name another account.
    pub const SERVICE_ACCOUNT_NOT_ALLOWED: &str = "ServiceAccountNotAllowed";
    /// Writer (`Stalled`): The API server rejects a child object or a new Pod, for example because
    /// of a quota. The operator retries, and evicts no Pod.
    ///
    /// Action: Fix the spec, quota or policy.
    pub const REFUSED_BY_API_SERVER: &str = "RefusedByAPIServer";
    /// Writer (`Ready`): The Secret with the Writer's encryption key is missing.
    ///
    /// Action: **Do not restart the Pods**, which still have the key. A new key cannot decrypt the
    /// bucket. See [Something is lost](docs/guides/something-is-lost.md).
    pub const KEY_LOST: &str = "KeyLost";
    /// Writer (`Stalled`): The Secret lacks a key that a replica has in memory, or is malformed.
    /// Updates and node drains wait.
    ///
    /// Action: [Restore the keys](docs/reference/alerts.md#pyramidkeyfilerefused). **Do not restart
    /// the Pods.**
    pub const RESTART_UNSAFE: &str = "RestartUnsafe";
    /// Writer (`Stalled`): `encryption` was changed to a Secret that does not exist, is malformed
    /// or lacks one of the Writer's keys. The Writer keeps serving with the old Secret.
    ///
    /// Action: [Copy the keys](docs/guides/rotate-keys.md#move-the-key-to-your-own-secret), or undo
    /// the change.
    pub const KEY_MISMATCH: &str = "KeyMismatch";
    /// Writer (`KeyBackedUp`): `pyramid.dev/backed-up-keys` does not name every key. A new key is
    /// not used yet.
    ///
    /// Action: [Back up the keys](docs/guides/rotate-keys.md#back-up-the-key), and run the command
    /// in the message.
    pub const BACKUP_UNCONFIRMED: &str = "BackupUnconfirmed";
    /// Writer (`Ready`, `ObjectStoreReady`): A referenced Secret, ConfigMap, key or StorageClass is
    /// missing.
    ///
    /// Action: Create what the message names.
    pub const INPUT_MISSING: &str = "InputMissing";

    /// Writer (`Progressing`): The Writer matches its spec.
    pub const STABLE: &str = "Stable";
    /// Writer (`Progressing`): A serving Pod is being replaced with the latest template.
    ///
    /// Action: Wait. After a few minutes, check the Writer's Pods and the message of `Degraded`.
    pub const ROLLING_UPDATE: &str = "RollingUpdate";
    /// Writer (`Ready`, `Progressing`): The Writer is being initialized or started, or adopts the
    /// volumes of an earlier Writer with its name.
    ///
    /// Action: Wait. After a few minutes, check its Pods and the message of `Degraded`. A new
    /// Writer needs a reachable bucket, and the message of `Ready` says if it has none.
    pub const STARTING: &str = "Starting";
    /// Writer (`Progressing`): Replicas are being added, removed or replaced, or volumes are
    /// growing, one at a time. If a volume needs a restart to grow, the operator replaces the Pod
    /// after ten minutes.
    ///
    /// Action: Wait. The message shows what the operator waits for. For a volume, run
    /// `kubectl describe pvc`.
    pub const RECONFIGURING: &str = "Reconfiguring";
    /// Writer (`Progressing`): The Writer cannot progress.
    ///
    /// Action: See the `Stalled` condition.
    pub const STALLED: &str = "Stalled";

    /// Writer (`Degraded`): All requested replicas are healthy.
    pub const REPLICAS_HEALTHY: &str = "ReplicasHealthy";
    /// Writer (`Degraded`): Fewer replicas are healthy than the spec requests.
    ///
    /// Action: See the message, which names each such replica and the cause.
    pub const REPLICAS_UNHEALTHY: &str = "ReplicasUnhealthy";
    /// Writer (`ReplicasSpread`): One node, or one of several zones, runs a majority of the
    /// replicas.
    ///
    /// Action: [Move a replica](docs/guides/size-a-writer.md#spread-the-replicas).
    pub const MAJORITY_COLOCATED: &str = "MajorityColocated";
    /// Writer (`NearPodLimit`): A namespace has almost used up a share that [limits its
    /// Pods](docs/reference/limits.md#pods), so new Pods will soon be refused.
    ///
    /// Action: Raise `spec.resources.limits.memory`, or the quota of that namespace.
    pub const SHARE_FILLING: &str = "ShareFilling";

    /// Writer (`StorageReady`): A claim is not bound.
    ///
    /// Action: Run `kubectl describe pvc`. Without a default StorageClass, set
    /// `spec.storage.storageClassName`.
    pub const VOLUMES_PENDING: &str = "VolumesPending";
    /// Writer (`StorageReady`): The volume cannot grow and keeps its size.
    ///
    /// Action: Set `storage.size` back, or [name another
    /// StorageClass](docs/guides/size-a-writer.md#grow-or-move-the-volumes).
    pub const EXPANSION_UNSUPPORTED: &str = "ExpansionUnsupported";
    /// Writer (`StorageReady`): A replica exits because its files are damaged, or the volume of the
    /// only replica is unexpectedly empty.
    ///
    /// Action: See [Something is lost](docs/guides/something-is-lost.md).
    pub const VOLUME_UNUSABLE: &str = "VolumeUnusable";
    /// Writer (`Stalled`): After a recovery, an old volume may have records that its replica could
    /// not hand in. That includes a volume that is damaged or on a dead node. The Writer serves,
    /// but replaces no member and updates no Pod.
    ///
    /// Action: [Copy the records](docs/guides/restore-records.md#read-an-old-volume) or give them
    /// up, and run the command in the message.
    pub const VOLUME_HAS_RECORDS: &str = "VolumeHasRecords";
    /// Writer (`StorageReady`): A replica's node does not respond, or no node can run it with its
    /// volume.
    ///
    /// Action: Check the message of `Degraded`, and [replace the
    /// replica](docs/guides/something-is-lost.md#one-volume-of-several-is-lost). **Do not
    /// force-delete the Pod** while its machine may be running.
    pub const VOLUME_STRANDED: &str = "VolumeStranded";
    /// Writer (`StorageReady`): A claim was deleted or approved for replacement, or has another
    /// StorageClass than the spec.
    ///
    /// Action: **Do not delete the Pod**, which keeps the data. Wait, or scale a single replica to
    /// three.
    pub const VOLUME_REPLACEMENT_PENDING: &str = "VolumeReplacementPending";
    /// Writer (`StorageReady`): A volume holds another cluster's data.
    ///
    /// Action: Attach the correct volume.
    pub const FOREIGN_VOLUME: &str = "ForeignVolume";

    /// Writer (`ObjectStoreReady`): The Secret with the bucket's credentials, or one of its keys,
    /// is missing.
    ///
    /// Action: Create what the message names.
    pub const CREDENTIALS_MISSING: &str = "CredentialsMissing";
    /// Writer (`ObjectStoreReady`): The bucket is unreachable or rejects requests. Appends continue
    /// until the WAL is full.
    ///
    /// Action: Look up the [message](docs/reference/errors.md).
    pub const UPLOADS_FAILING: &str = "UploadsFailing";

    /// Stream (`Accepted`): The Stream has no `writerRef`, and there is no default Writer.
    ///
    /// Action: Set `defaultWriter.create`, or annotate a Writer with
    /// `pyramid.dev/is-default-writer: "true"`.
    pub const NO_DEFAULT_WRITER: &str = "NoDefaultWriter";
    /// Stream (`Accepted`): The Writer in the immutable `writerRef` does not exist.
    ///
    /// Action: Create the Writer. `helm upgrade` recreates `default`.
    pub const WRITER_NOT_FOUND: &str = "WriterNotFound";
    /// Stream (`Accepted`): The Writer allows only its own namespace. A previously allowed Stream
    /// is closed and keeps its records.
    ///
    /// Action: Set `allowedStreams.from: All` on the Writer.
    pub const NOT_ALLOWED_BY_WRITER: &str = "NotAllowedByWriter";
    /// Stream (`Accepted`): The Writer has records with the Stream's name from a deleted namespace,
    /// or has rebuilt them [from chunks](docs/guides/recover-a-writer.md), which do not show their
    /// owner.
    ///
    /// Action: [Approve the
    /// namespace](docs/guides/manage-streams.md#reattach-records-in-a-recreated-namespace).
    pub const NAMESPACE_NOT_APPROVED: &str = "NamespaceNotApproved";
    /// Stream (`Accepted`): An earlier Stream with the same name has left records on the Writers in
    /// the message.
    ///
    /// Action: [Name that Writer, or erase the
    /// records](docs/guides/use-several-writers.md#recreate-a-stream).
    pub const RECORDS_ON_OTHER_WRITER: &str = "RecordsOnOtherWriter";

    /// Stream (`Programmed`): The Stream has the records of an earlier Stream with the same name.
    pub const REATTACHED: &str = "Reattached";
    /// Stream (`Programmed`): The Writer does not have the stream in `status.streamID`, because the
    /// Writer started empty or a recovery ended before the stream was created.
    ///
    /// Action: See [Something is lost](docs/guides/something-is-lost.md).
    pub const STREAM_LOST: &str = "StreamLost";
    /// Stream, Subscription (`Programmed`, `Available`, `Accepted`): The Writer is not serving yet.
    /// For `Available`, the Writer has been down or has refused appends for 30 s. A Stream without
    /// `writerRef` also [waits for other
    /// Writers](docs/guides/use-several-writers.md#recreate-a-stream).
    ///
    /// Action: Run `kubectl describe` on the Writer.
    pub const WRITER_NOT_READY: &str = "WriterNotReady";
    /// Subscription (`Programmed`): One of the Subscription's Streams, or their Writer, is not
    /// ready.
    ///
    /// Action: Check that resource.
    pub const STREAM_NOT_READY: &str = "StreamNotReady";

    /// Stream (`OutboxSending`): The pusher of an outbox reports an error, or has reported an error
    /// before its Pod went away.
    ///
    /// Action: Look up [the reason in the message](docs/guides/fix-the-outbox.md).
    pub const OUTBOX_FAILING: &str = "OutboxFailing";
    /// Stream (`OutboxSending`): The Stream has records whose transactions the database of an
    /// outbox has lost.
    ///
    /// Action: [Deal with those
    /// records](docs/guides/fix-the-outbox.md#deal-with-lost-transactions).
    pub const LOST_TRANSACTIONS: &str = "LostTransactions";
    /// Stream (`OutboxSending`): Rows of an outbox have waited for 10 s, or their sender has gone.
    /// They can be rows for another stream.
    ///
    /// Action: See the message.
    pub const ROWS_WAITING: &str = "RowsWaiting";
    /// Stream (`OutboxSending`): The database of an outbox withholds rows that the stream may
    /// already have. Its other rows are sent.
    ///
    /// Action: [Review those rows](docs/guides/fix-the-outbox.md#review-withheld-rows).
    pub const ROWS_WITHHELD: &str = "RowsWithheld";
    /// Stream (`OutboxSending`): No row of an outbox is late, but the Stream still lacks old rows
    /// of a captured table. The condition is `True`.
    ///
    /// Action: Wait, or [change the backfill's pace](docs/guides/capture-a-table.md#the-backfill).
    pub const BACKFILLING: &str = "Backfilling";
    /// Stream (`OutboxSending`): A Job of the Stream's namespace has started with an outbox, but no
    /// pusher has reported to the Writer, for example because the Writer was down. Rows may be
    /// waiting.
    ///
    /// Action: Run a [lasting sender](docs/examples/outbox-sender/README.md), or run the Job again.
    pub const NEVER_REPORTED: &str = "NeverReported";
    /// Stream (`OutboxSending`): A Job has started with an outbox, and its pusher has reported only
    /// errors or waiting rows. The reason stays until an outbox of the Stream works.
    ///
    /// Action: Follow the message, and then run a lasting sender or the Job again.
    pub const NEVER_SENT: &str = "NeverSent";
    /// Stream (`OutboxSending`): The pusher of an outbox cannot count all rows of its database.
    ///
    /// Action: See the message.
    pub const ROWS_UNKNOWN: &str = "RowsUnknown";

    /// Writer, Stream (`Progressing`, `Deleting`): The Writer's replicas and volumes, or the
    /// Stream's records, are being deleted.
    ///
    /// Action: Wait.
    pub const DELETING: &str = "Deleting";
    /// Writer (`Deleting`): The Writer's deletion waits for bound Streams.
    ///
    /// Action: Delete the Streams, or set `storage.deletionPolicy: Retain`.
    pub const STREAMS_BOUND: &str = "StreamsBound";

    /// Subscription (`ResolvedRefs`, `Delivering`): A referenced Stream of the Subscription's
    /// namespace does not exist, or the selector matches no Stream.
    ///
    /// Action: Create the Stream, or fix the name or the labels.
    pub const STREAM_NOT_FOUND: &str = "StreamNotFound";
    /// Subscription (`ResolvedRefs`, `Delivering`): A Stream does not let all of the Subscription's
    /// `serviceAccounts` read, or is in another namespace and does not exist.
    ///
    /// Action: [Add the entries in the message to that Stream's
    /// `readers`](docs/guides/manage-streams.md#share-a-stream), or narrow `serviceAccounts`.
    pub const REF_NOT_PERMITTED: &str = "RefNotPermitted";

    /// Subscription (`ParkingReady`): The Stream in `onReject.parkTo` is missing or hidden from
    /// this namespace, is a source, or is in another namespace or Writer than a source. Delivery
    /// continues, but a rejected record halts its Stream.
    ///
    /// Action: Create that Stream, or choose another Stream.
    pub const PARKING_TARGET_INVALID: &str = "ParkingTargetInvalid";

    /// Subscription (`CaughtUp`): The application has not accepted records that are older than 5 s.
    ///
    /// Action: Wait, or see the [runbook](docs/reference/alerts.md#pyramidsubscriptionlagging).
    pub const LAGGING: &str = "Lagging";
    /// Subscription (`Delivering`, `CaughtUp`): A pusher is connected, but has not reported a
    /// current position for every Stream.
    ///
    /// Action: If it persists, check the pushers' logs.
    pub const REPORTS_STALE: &str = "ReportsStale";

    /// Subscription (`Delivering`): Records are being pushed.
    pub const DELIVERING: &str = "Delivering";
    /// Subscription (`Delivering`): Pushers are connected, and there are no new records.
    pub const IDLE: &str = "Idle";
    /// Writer, Stream, Subscription (`Delivering`, `Paused`, `Progressing`, `OutboxSending`): A
    /// Subscription's delivery is paused, a Stream's [outbox is
    /// paused](docs/guides/maintain-the-outbox.md#pause-sending), or a [Writer is
    /// paused](docs/guides/upgrade.md#pause-a-writer). The Writer's `Progressing` is then
    /// `Unknown`.
    ///
    /// Action: Set `spec.state` to `Active`, resume the outbox, or remove the annotation
    /// `pyramid.dev/paused`.
    pub const PAUSED: &str = "Paused";
    /// Stream, Subscription (`Delivering`, `OutboxSending`): No pusher is connected, or no pusher
    /// reports on one of a Stream's outboxes.
    ///
    /// Action: Check that the Pods run, and that `pyramid.dev/subscriptions` or
    /// `pyramid.dev/outbox` has the name. The annotation belongs on the Pod template, not on the
    /// Deployment.
    pub const NO_PUSHERS: &str = "NoPushers";
    /// Subscription (`Delivering`): The application is not accepting records, the pusher cannot
    /// read the records, or the records wait for a late archive.
    ///
    /// Action: See the message and the
    /// [runbook](docs/reference/alerts.md#pyramidapplicationnotaccepting).
    pub const RETRYING: &str = "Retrying";
    /// Subscription (`Delivering`, `CaughtUp`): A pusher has halted a Stream. The message has the
    /// cause, such as `HALTED_REJECTED`.
    ///
    /// Action: Run `pyramid sub status`, and [end the
    /// halt](docs/guides/fix-a-halted-subscription.md).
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
