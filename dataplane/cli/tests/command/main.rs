//! Tests that run the `pyramid` binary as users and scripts do.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests"
)]

mod bench;
mod cursors;
mod dev;
mod erase;
mod errors;
mod export;
mod files;
mod harness;
mod help;
#[cfg(feature = "kafka")]
mod kafka;
mod metadata;
mod permissions;
mod pusher;
mod recover;
mod replicas;
mod streams;
mod subscriptions;
mod terminal;
mod tls;
mod verify;
mod wait;
