//! Deletes the objects that are no longer needed, and repairs the lost ones.
//!
//! The [`pruner`] deletes the snapshots and archive objects before the recovery window. Only then
//! may the [`cleaner`] delete the objects to which they referred. [`overdue`] counts the deletions
//! that are late. Both spare what an [`abandoned`] history needs.
//!
//! The cleaner also compares each stream's index with the object store. It fills [`gaps`] with
//! other objects, or [`rebuild`]s the [`lost_chunks`] from the log.

pub(crate) mod abandoned;
pub(super) mod cleaner;
pub(crate) mod gaps;
pub(crate) mod lost_chunks;
pub(crate) mod overdue;
pub(super) mod pruner;
mod rebuild;
