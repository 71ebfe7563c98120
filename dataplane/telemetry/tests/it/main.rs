//! Tests the probe and metrics endpoints in memory, on the paused clock.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

mod hostile;
mod probes;
mod server;
