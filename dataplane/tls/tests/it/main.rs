//! Tests of mutual TLS over real sockets: which peers are accepted, and which errors the others
//! get.
//!
//! A1 to A7 refer to the attacks in `docs/internals/security.md`. Each test of a refusal also
//! checks that a connection which differs in one detail is accepted.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests"
)]

mod certificates;
mod channel;
mod directories;
mod forge;
mod handshake;
mod reload;
mod test_pki;
