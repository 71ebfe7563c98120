//! Logging, health probes and metrics for all Pyramid programs.
//!
//! [`logs`] sets up logging. [`metrics`] provides the metric types; each program defines all of its
//! metrics in its own `metrics.rs`. [`health`] provides the building blocks for probes. [`ops`]
//! serves probes and metrics over plain HTTP. [`terminal`] escapes untrusted text for logs and for
//! the CLI. [`commands`] logs commands that users copy.
//!
//! There is deliberately no global state other than the log subscriber, and metrics are never
//! pushed. The endpoint does not use TLS because kubelet probes cannot present a certificate.

pub mod commands;
pub mod health;
pub mod logs;
pub mod metrics;
pub mod ops;
pub mod terminal;
