//! The real programs as processes, and what is left of their promises when they are killed.
//!
//! `make build` builds the programs that these tests start.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "all of this is test code"
)]

mod chunk_reader;
mod crash_points;
mod disk;
mod kill;
mod languages;
mod overload;
mod run;
mod scan;
mod world;
