//! Everything that leaves the log: chunks, keys, checkpoints and snapshots, and recovery from them.

pub mod checkpoint;
pub mod chunks;
pub mod keks;
pub mod recover;
pub(crate) mod shared_volume;
pub mod shipper;
pub mod snapshot;
