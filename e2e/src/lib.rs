//! The harness of the end-to-end tests.
//!
//! A run starts the programs as processes ([`process`], [`writer`]) and records what appenders
//! ([`load`]) and [`readers`] observe, together with the injected faults, in a [`history`].
//! [`check`] then verifies that history. The checker needs no model of the Writer: a complete read
//! at the end determines the order of all appends, and each guarantee is a comparison with it.
//!
//! [`identities`] issues certificates for the programs and the tests. Object storage is a real S3
//! server ([`seaweed`]) behind a [`fault_proxy`]. A [`volume`] is a disk that can fill up or lose
//! power, a [`network`] can lose packets, and a [`counting_proxy`] measures traffic. A [`producer`]
//! appends with the client library. [`cluster`] runs a real Kubernetes cluster, and [`probe`] is
//! the client that runs inside its Pods. Tests of memory limits run as if on [`many_cores`].

#![allow(
    clippy::missing_errors_doc,
    reason = "callers handle every error by failing the test"
)]

pub mod check;
pub mod cluster;
pub mod counting_proxy;
pub mod fault_proxy;
pub mod history;
pub mod identities;
pub mod load;
pub mod many_cores;
pub mod metrics;
pub mod network;
pub mod probe;
pub mod process;
pub mod producer;
pub mod readers;
pub mod seaweed;
pub mod volume;
pub mod writer;
