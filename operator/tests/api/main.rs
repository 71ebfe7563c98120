//! Tests of behavior that depends on API server guarantees. Most tests share one real API server and
//! etcd on loopback; no other cluster components run.
//!
//! `make api-tools` installs both binaries and helm.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "test code"
)]

mod authority;
mod chart;
mod clouds;
mod examples;
mod install_check;
mod issuer;
mod lease;
mod program;
mod renewal;
mod scale;
mod silence;
mod test_env;
mod writers;
