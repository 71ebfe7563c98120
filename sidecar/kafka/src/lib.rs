//! The pusher's port for Kafka producers. It is a way in only: a topic is a stream with one
//! partition, and consumers, transactions and administrative changes are refused.
//!
//! A [`connection`] reads requests from the [`wire`] one field at a time. [`produce`] turns each
//! [`batch`] into appends, and the [`responder`] waits for their results while the next requests are
//! read. All other [`calls`] are answered directly. The [`memory`] comes from the pusher's budgets.
//!
//! The port stores nothing. The Writer detects duplicates, so a restart of the pusher is harmless.
//! See `docs/decisions/0069-a-port-for-kafka-producers.md`, and <https://kafka.apache.org/protocol>
//! for the messages.

mod batch;
mod calls;
mod compression;
mod connection;
mod failure;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod memory;
mod port;
mod produce;
mod responder;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod topics;
mod wire;

pub use connection::serve;
pub use port::{Host, Port, Route};
