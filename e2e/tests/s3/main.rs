//! A real S3 server: what the store promises, what the Writer makes of its faults, and who carries
//! the bytes of history.
//!
//! `make build tools` builds the programs and installs the server.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "all of this is test code"
)]

mod contract;
mod dev;
mod errors;
mod faults;
mod fetch;
mod kill;
mod replay;
mod world;
