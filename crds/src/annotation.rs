//! The annotations that users and the operator set on Pods and on Pyramid objects.

/// Pod annotation that injects a pusher for up to 16 comma-separated Subscriptions in the Pod's
/// namespace.
pub const SUBSCRIPTIONS: &str = "pyramid.dev/subscriptions";
/// Pod annotation that injects a pusher for appending. The value is `*` or a comma-separated list
/// of Streams (`name` or `namespace/name`).
pub const APPEND: &str = "pyramid.dev/append";
/// Pod annotation that injects a pusher with a port for Kafka producers. The value is [`TRUE`].
pub const KAFKA: &str = "pyramid.dev/kafka";
/// Pod annotation that injects a pusher which sends the rows of a PostgreSQL outbox. The value is a
/// comma-separated list of Streams (`name` or `namespace/name`). It requires [`OUTBOX_SECRET`].
pub const OUTBOX: &str = "pyramid.dev/outbox";
/// Pod annotation that names the Secret of the outbox's database, as `NAME` or `NAME/KEY`. The default
/// key is `uri`, or `password` if the Pod has [`OUTBOX_URL`]. The key `ca.crt` is in the same Secret,
/// unless a second `NAME` or `NAME/KEY` follows after a comma.
pub const OUTBOX_SECRET: &str = "pyramid.dev/outbox-secret";
/// Pod annotation with the URL of the outbox's database, without a password. The password is then in
/// the Secret of [`OUTBOX_SECRET`].
pub const OUTBOX_URL: &str = "pyramid.dev/outbox-url";
/// The Pod annotations of which each requests a pusher. The chart's match conditions repeat them.
pub const PUSHER_REQUESTS: [&str; 4] = [SUBSCRIPTIONS, APPEND, KAFKA, OUTBOX];
/// Pod annotation that disables injection if it is [`FALSE`].
pub const INJECT: &str = "pyramid.dev/inject";
/// Pod annotation that selects when the pusher is ready: `Local`, `Handler`, `Connected` or
/// `CaughtUp`.
pub const READINESS: &str = "pyramid.dev/readiness";
/// Pod annotation that names a Secret in the Pod's namespace. The pusher sends each of its entries
/// as a header to the Pod's HTTP handlers.
pub const HEADERS_SECRET: &str = "pyramid.dev/headers-secret";
/// Pod annotation that sets the pusher's CPU request.
pub const PUSHER_CPU_REQUEST: &str = "pyramid.dev/pusher-cpu-request";
/// Pod annotation that sets the pusher's CPU limit.
pub const PUSHER_CPU_LIMIT: &str = "pyramid.dev/pusher-cpu-limit";
/// Pod annotation that sets the pusher's memory request.
pub const PUSHER_MEMORY_REQUEST: &str = "pyramid.dev/pusher-memory-request";
/// Pod annotation that sets the pusher's memory limit.
pub const PUSHER_MEMORY_LIMIT: &str = "pyramid.dev/pusher-memory-limit";
/// Pod annotation in which the webhook records the operator version and a hash of the injection.
pub const INJECTED_BY: &str = "pyramid.dev/injected-by";

/// Writer annotation that, if [`TRUE`], marks the default Writer for Streams without a `writerRef`.
pub const IS_DEFAULT_WRITER: &str = "pyramid.dev/is-default-writer";
/// Writer annotation that lists namespace UIDs, separated by commas or spaces. Streams in these
/// namespaces may adopt the records of a deleted namespace with the same name.
pub const APPROVED_NAMESPACES: &str = "pyramid.dev/approved-namespaces";
/// Writer annotation that lists stream ids, separated by commas or spaces. Their records are erased
/// if the Streams that declared them no longer exist.
pub const ERASE_STREAMS: &str = "pyramid.dev/erase-streams";
/// Writer annotation that approves a recovery from the bucket, which abandons the volumes and what is
/// not archived. The value is `status.outage.token`, so it works once. [`ALLOW_LOSS`],
/// [`FROM_CHUNKS`], [`TAKE_OVER`], [`DRAIN_TOKEN`] and [`EPOCH`] may follow it, each after a comma. So
/// may a cluster id, if a new Writer has found several clusters.
pub const RECOVER: &str = "pyramid.dev/recover";
/// Writer annotation that approves founding a new Writer although its prefix holds other clusters. The
/// value is the token of [`RECOVER`].
pub const START_EMPTY: &str = "pyramid.dev/start-empty";
/// The option of [`RECOVER`] that accepts missing objects and records that are left out.
pub const ALLOW_LOSS: &str = "allow-loss";
/// The option of [`RECOVER`] that rebuilds the streams from their chunks alone.
pub const FROM_CHUNKS: &str = "from-chunks";
/// The option of [`RECOVER`] that fences a running Writer, and accepts a missing owner file.
pub const TAKE_OVER: &str = "take-over";
/// The option of [`RECOVER`] that checks a planned move, as `drain=` and `status.drainToken`.
pub const DRAIN_TOKEN: &str = "drain";
/// The option of [`RECOVER`] that chooses one of several histories, as `epoch=N`.
pub const EPOCH: &str = "epoch";
/// Writer annotation that lists the fingerprints of the keys that are backed up, separated by commas
/// or spaces. A fingerprint is the first 32 hexadecimal digits of the key's SHA-256.
pub const BACKED_UP_KEYS: &str = "pyramid.dev/backed-up-keys";
/// Writer annotation that stops all appends while its value is [`TRUE`], for a planned move.
pub const DRAIN: &str = "pyramid.dev/drain";
/// Writer annotation that ends the recovery window. The value is `status.recoveryWindowToken`, so
/// it works once.
pub const END_RECOVERY_WINDOW: &str = "pyramid.dev/end-recovery-window";
/// Writer annotation that discards the abandoned records of an epoch. The value is `EPOCH@CURRENT`,
/// where `CURRENT` is `status.epoch`, so that it has no effect after another recovery. The operator
/// removes it.
pub const DISCARD_EPOCH: &str = "pyramid.dev/discard-epoch";
/// Writer annotation that approves continuing from one surviving replica after the quorum was lost.
/// The value is `POD@TOKEN`, with the token of [`RECOVER`].
pub const CONTINUE_FROM: &str = "pyramid.dev/continue-from";
/// Writer annotation that lists the UIDs of volume claims, separated by commas or spaces. Their data
/// is deleted, and their replicas get new volumes.
pub const REPLACE_VOLUMES: &str = "pyramid.dev/replace-volumes";
/// Writer annotation that names the Pod that should become the leader. The operator removes it after
/// one attempt.
pub const TRANSFER_LEADERSHIP: &str = "pyramid.dev/transfer-leadership";
/// Annotation on a terminating Stream or Writer that, if [`TRUE`], removes the finalizer and
/// retains the data.
pub const FORCE_DELETE: &str = "pyramid.dev/force-delete";
/// Writer annotation that stops its reconciliation while it is [`TRUE`].
pub const PAUSED: &str = "pyramid.dev/paused";
/// Subscription annotation. Whenever its value changes, rejected records are delivered again.
pub const RETRY: &str = "pyramid.dev/retry";
/// Volume claim annotation in which the operator records the cluster id of the data.
pub const CLUSTER_ID: &str = "pyramid.dev/cluster-id";
/// Volume claim annotation in which the operator records an epoch in which the volume was a member.
pub const MEMBER_EPOCH: &str = "pyramid.dev/member-epoch";
/// Annotation on the Secret `pyramid-ca`. Each new value starts a rotation of the root.
pub const ROTATE_ROOT: &str = "pyramid.dev/rotate-root";
/// Annotation on the Secret `pyramid-ca` in which the operator reports what a rotation waits for.
pub const ROOT_STATUS: &str = "pyramid.dev/root-status";
/// The start of a [`ROOT_STATUS`] with which the operator refuses the content of the Secret.
pub const ROOT_REFUSED: &str = "Refused: ";
/// Annotation on the Secret `pyramid-ca` in which the operator records the roots that it generated
/// and the progress of a rotation, as JSON.
pub const ROOT_STATE: &str = "pyramid.dev/root-state";
/// Annotation on the Secret `pyramid-ca` in which the operator records the trust domain. It refuses
/// roots of any other.
pub const TRUST_DOMAIN: &str = "pyramid.dev/trust-domain";

/// The value that enables a boolean annotation.
pub const TRUE: &str = "true";
/// The value that disables a boolean annotation.
pub const FALSE: &str = "false";
