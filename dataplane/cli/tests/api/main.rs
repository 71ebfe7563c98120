//! The command against a real API server.
#![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, reason = "tests")]

mod cluster;
#[path = "../command/harness.rs"]
#[allow(dead_code, reason = "the other suite uses all of it")]
mod harness;
