//! Tests on a real Kubernetes cluster, driven through kubectl and helm.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "all of this is test code"
)]

mod quickstart;
mod scenarios;
mod up;
