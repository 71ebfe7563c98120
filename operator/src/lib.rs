//! The operator: brings up Writers, binds Streams to them, tells them who may do what, gives out
//! certificates and injects pushers.
//!
//! One program, two replicas. Every replica serves the webhook, the issuer, health and metrics; the
//! one that holds the lease runs the controllers.
//!
//! Public is what runs the operator, and those parts of it that hold only if the API server keeps
//! its promises: they are tried against a real one from outside.

mod checks;
mod controllers;
pub mod leader;
pub mod settings;

mod context;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod kubernetes;
mod metrics;
pub mod pki;
mod run;
mod webhook;
mod writer_client;

pub use checks::self_test::{SelfTest, SelfTestError};
pub use context::Trust;
pub use metrics::{Issue, Metrics};
pub use run::{Config, Error, run};
