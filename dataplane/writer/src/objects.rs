//! Manages everything that is stored outside the log (chunks, keys, checkpoints and snapshots), and
//! recovers a Writer from it.

pub mod bucket;
pub mod checkpoint;
pub mod checkpointer;
pub mod chunks;
mod error;
mod handle;
pub mod keks;
mod key_objects;
mod plan;
pub mod recover;
mod retry;
pub(crate) mod shared_volume;
pub mod shipper;
pub mod snapshot;
mod upkeep;
mod upload;
