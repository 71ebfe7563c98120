//! Tests through the public API that the stored format is stable and leaks no plaintext.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod golden;
mod secrecy;
