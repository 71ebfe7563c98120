//! The state that the tasks share. It depends on no task.
//!
//! The [`handle`] and the [`chunk_memory`] last as long as the process. A leader's [`period`] ends
//! with its term, so nothing that a former leader knew is trusted again. It includes how far the
//! archive reaches ([`archive_progress`]).

pub(super) mod archive_progress;
pub(super) mod chunk_memory;
pub(super) mod erasure_status;
pub mod error;
pub mod handle;
pub(super) mod period;
pub mod snapshot_retention;
