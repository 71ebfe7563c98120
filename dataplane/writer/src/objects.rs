//! Manages everything that is stored outside the log (chunks, index pages, keys, checkpoints,
//! snapshots and the archive), and recovers a Writer from it.

pub mod archive;
pub(crate) mod archiver;
pub mod checkpoint;
pub mod checkpointer;
pub mod chunks;
mod cleaner;
pub mod error;
mod gaps;
pub mod index;
pub mod keks;
mod key_objects;
pub mod ownership;
pub mod recover;
pub(crate) mod retry;
mod rotation;
pub(crate) mod shared_volume;
pub mod shipper;
pub mod snapshot;
