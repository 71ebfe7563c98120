//! The labels that Pyramid sets and selects on.

/// The application name on objects that the operator creates, such as [`WRITER`].
pub const NAME: &str = "app.kubernetes.io/name";
/// The name of the Writer that an object belongs to.
pub const INSTANCE: &str = "app.kubernetes.io/instance";
/// The role of an object within Pyramid.
pub const COMPONENT: &str = "app.kubernetes.io/component";
/// Set to [`PYRAMID`] on every object that the operator creates.
pub const PART_OF: &str = "app.kubernetes.io/part-of";
/// Set to [`OPERATOR`] on every object that the operator creates.
pub const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
/// The Pyramid version. Pod templates omit it, or every release would restart every Pod.
pub const APP_VERSION: &str = "app.kubernetes.io/version";

/// The name of the Writer that an object belongs to.
pub const WRITER_NAME: &str = "pyramid.dev/writer";
/// Set to `true` on Pods with an injected pusher.
pub const INJECTED: &str = "pyramid.dev/injected";
/// Service account label that, if `true`, lets the Writers in its namespace run as the account.
pub const ALLOW_WRITERS: &str = "pyramid.dev/allow-writers";

/// The value of [`PART_OF`].
pub const PYRAMID: &str = "pyramid";
/// The value of [`MANAGED_BY`], and the operator's own [`NAME`].
pub const OPERATOR: &str = "pyramid-operator";
/// The [`NAME`] of a Writer's Pods.
pub const WRITER: &str = "pyramid-writer";
