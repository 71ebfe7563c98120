//! The Kubernetes operator. It runs Writers, binds Streams to them, configures their permissions,
//! issues certificates and injects pushers.
//!
//! The operator usually runs as two replicas. Every replica serves the webhook, the issuer, health
//! probes and metrics. The replica that holds the lease also runs the controllers.
//!
//! Each module depends only on those before it: `kubernetes`, `settings`, `metrics`, `leader`,
//! `pki`, `writer_client`, `context`, `webhook`, `controllers`, `run`, `release`.
//!
//! The public API consists of the entry points and of the parts that rely on API server guarantees,
//! which integration tests check against a real API server.

mod controllers;
pub mod leader;
pub mod release;
pub mod settings;

mod context;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod kubernetes;
mod metrics;
pub mod pki;
mod request_body;
mod run;
mod status;
mod webhook;
mod writer_client;

pub use metrics::{IssueOutcome, Metrics};
pub use pki::CaSecretData;
pub use run::{Config, Error, run};
