//! The Writer: accepts appends, makes them durable, ships them.
//!
//! The way of one append: [`service`] reads it from its session, checks it once and takes bytes in
//! flight for it ([`admission`]); the [`appender`] packs it with others into one [`entry`]; Raft
//! ([`raft`]) orders the entry and the write-ahead log ([`wal`]) makes it durable on the [`disk`];
//! [`state`] applies it and alone decides what it becomes; the answer goes back the same way.
//!
//! What a caller may do is looked up in [`rights`]. What all of this may keep in memory is divided in
//! [`memory`].
//!
//! Readers are woken by [`view`], which holds what is applied, and are served from the log
//! ([`live`], found by the [`live_index`]) or from [`chunks`]. The [`shipper`] carries what is old
//! from the one to the other. A [`checkpoint`] saves a start from reading all of the log, and a
//! published [`snapshot`] lets the log forget. [`replica`] starts and stops all of it. [`recover`] builds the
//! directory of a new Writer from the object store alone.
//!
//! Absent on purpose: a queue of records per reader; a second copy of what the log holds; decisions
//! outside of [`state`].

pub mod api;
pub mod config;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod log;
pub mod member;
pub mod memory;
pub mod metrics;
pub mod objects;
mod ops;
pub mod replica;
pub mod state;
