//! Manages everything that is stored outside the log: chunks, index pages, keys, checkpoints,
//! snapshots and the archive.
//!
//! [`leader`] starts the tasks that write and delete objects, and [`checkpointer`] runs on every
//! replica. What they share is in [`handle`] and [`period`], which depend on no task.

pub mod archive;
mod archive_progress;
pub(crate) mod archiver;
pub mod checkpoint;
pub mod checkpointer;
mod chunk_memory;
pub mod chunks;
mod cleaner;
mod compactor;
pub mod error;
pub(crate) mod gaps;
pub mod handle;
pub mod index;
pub mod keks;
pub(crate) mod key_objects;
pub(crate) mod leader;
pub(crate) mod log_listing;
pub(crate) mod outcomes;
pub(crate) mod overdue;
pub mod ownership;
pub mod page_cache;
mod period;
mod pruner;
mod rebuild;
pub(crate) mod retry;
mod rotation;
pub mod settings;
pub(crate) mod shared_volume;
mod shipper;
pub mod snapshot;
mod store_monitor;
mod window;
