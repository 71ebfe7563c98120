//! Tests of the generated `CustomResourceDefinition`s.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

mod condition;
mod generated;
mod samples;
mod schema;
