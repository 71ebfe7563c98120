//! The pusher: a sidecar that reads streams and pushes them to its application.
//!
//! The [`pusher`] runs each [`subscription`], which starts one [`delivery`] per stream or shard. A
//! delivery queries the application's position, [`read`]s from there, and sends one push at a time.
//! The [`application`] compares and stores its position in its own transaction. Reports, [`metrics`]
//! and [`health`] checks use the [`status`] of all deliveries.
//!
//! The [`local`] service lets the application append and read through the same pusher. Both
//! directions use gRPC or HTTP, and each has its own part of the [`memory`]. The [`outbox`] appends
//! from the application's database, within the budgets of that service.
//!
//! In a [`pod`], the pusher is configured with names only. The namespace's bootstrap configuration
//! provides the addresses of the Writers and the issuer, a service account token is exchanged for a
//! certificate, and the [`routes`] are built from both. [`graceful_stop`] stops pushes before the pod
//! terminates.
//!
//! The pusher deliberately stores no state. After a restart, it queries the application, or the
//! Writer if the subscription is at-least-once.

pub mod application;
mod cloudevents;
pub mod config;
mod delivery;
mod error;
mod event_attributes;
mod fault_log;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod graceful_stop;
pub mod health;
mod json_fields;
mod local;
mod memory;
mod metrics;
pub mod outbox;
mod parked_headers;
pub mod pod;
pub mod pusher;
mod read;
mod routes;
mod status;
mod subscribed_stream;
mod subscription;

pub use config::Config;
pub use error::Error;
pub use memory::DEFAULT_MEMORY_BYTES;
pub use pusher::{Environment, ListenAddresses, Ports, run, run_with};
