//! Tests of the generated `CustomResourceDefinition`s.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests report failures by panicking"
)]

mod condition;
mod generated;
mod samples;
mod schema;
