//! Manages everything that is stored outside the log (chunks, keys, checkpoints and snapshots), and
//! recovers a Writer from it.

pub mod checkpoint;
pub mod checkpointer;
pub mod chunks;
mod cleaner;
mod error;
pub mod keks;
mod key_objects;
pub mod ownership;
pub mod recover;
pub(crate) mod retry;
mod rotation;
pub(crate) mod shared_volume;
pub mod shipper;
pub mod snapshot;
