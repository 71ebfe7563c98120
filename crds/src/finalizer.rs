//! The operator's finalizers. Only objects whose deletion destroys data have one, so by default no
//! namespace can get stuck terminating.

/// Holds a Stream with `deletionPolicy: Delete` until its Writer has committed the deletion.
pub const DELETE_RECORDS: &str = "pyramid.dev/delete-records";
/// Holds a Writer with `storage.deletionPolicy: Delete` until no Stream is bound to it.
pub const PROTECT_VOLUMES: &str = "pyramid.dev/protect-volumes";
