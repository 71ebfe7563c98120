//! Everything that is stored outside the log: chunks, keys, checkpoints and snapshots. Also
//! recovery from them.

pub mod checkpoint;
pub mod chunks;
pub mod keks;
pub mod recover;
pub(crate) mod shared_volume;
pub mod shipper;
pub mod snapshot;
