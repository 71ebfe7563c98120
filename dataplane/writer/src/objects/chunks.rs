//! Moves records from the log into chunks, and keeps the number of chunks small.
//!
//! The [`shipper`] seals streams and uploads their chunks. The [`compactor`] later merges the small
//! ones, and moves the references to old ones into index pages. Both leave the objects that are no
//! longer needed to [`cleanup`](super::cleanup).

pub(super) mod compactor;
pub(super) mod shipper;
