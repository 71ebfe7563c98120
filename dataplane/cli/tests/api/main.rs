//! Tests of the CLI against a real API server.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests"
)]

mod cluster;
#[path = "../command/harness.rs"]
#[allow(dead_code, reason = "the command suite uses all of it")]
mod harness;
