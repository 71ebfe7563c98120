//! Manages everything that is stored outside the log: chunks, index pages, keys, checkpoints,
//! snapshots and the archive.
//!
//! Each module depends only on those above it. The first seven are what the tasks work with:
//!
//! | module | responsibility |
//! | --- | --- |
//! | [`settings`] | sizes, ages and intervals |
//! | [`store`] | access to the object store: KEKs, index pages, timeouts and retries |
//! | [`archive`] | the content of the archive, and the recovery window |
//! | [`owners`] | the histories that the bucket holds |
//! | [`receipts`] | which replicas of replaced Writers have handed in their records |
//! | [`ownership`] | the proof that this Writer may write and delete objects |
//! | [`context`] | the state that the tasks share |
//!
//! The others are the tasks. Only the checkpointer also runs on followers.
//!
//! | module | responsibility |
//! | --- | --- |
//! | [`archiver`] | uploads the log to the archive |
//! | [`checkpoint`] | writes checkpoints, publishes them as snapshots, and purges the log |
//! | [`keys`] | stores and rotates the keys of streams |
//! | [`cleanup`] | deletes garbage, and repairs lost objects |
//! | [`chunks`] | ships and merges chunks |
//! | [`eraser`] | removes the bytes of erased records |
//! | [`leader`] | starts the leader's tasks, and cancels them when its term ends |

pub mod archive;
pub(crate) mod archiver;
pub mod checkpoint;
mod chunks;
pub(crate) mod cleanup;
pub mod context;
mod eraser;
pub(crate) mod keys;
pub(crate) mod leader;
pub(crate) mod owners;
pub mod ownership;
pub(crate) mod receipts;
pub mod settings;
pub mod store;
