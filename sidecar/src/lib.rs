//! The pusher: a sidecar that reads streams and pushes them to its application.
//!
//! The [`pusher`] attaches to each of its subscriptions and runs one `stream_worker` per stream. A
//! worker queries the application's position, reads from there (`source`: chunks from the object
//! store while it lags, live batches from the Writer after that), and sends one push at a time. The
//! `application` compares and stores its position in its own transaction, and `negotiation`
//! interprets its response. After a failed push, the next one is smaller (`push_size`). The `local`
//! service lets the application append and read through the same pusher. Both directions use gRPC
//! or HTTP. The shards of a stream get their records from `shared_reads`.
//!
//! A rejected record halts its stream, unless the `settings` of the assignment list it in `skips`
//! or enable `parking`. `halt_message` names the commands that end a halt. Idle streams take turns
//! in `position_checks`.
//!
//! With shards, a stream has one worker per shard. The `resolver` finds or splits its position, and
//! the `shard_group` lets the shards enter a new epoch together.
//!
//! In a [`pod`], the pusher is configured with names only. The namespace's bootstrap configuration
//! provides the addresses of the Writers and the issuer, a service account token is exchanged for a
//! certificate, and the `routes` are built from both. `lease` tracks which pusher may push an
//! exclusive stream, `application_health` tracks whether this one should, and [`graceful_stop`]
//! stops pushes before the pod terminates.
//!
//! The pusher deliberately stores no state. After a restart, it queries the application.

mod append_health;
pub mod application;
mod application_health;
mod attachment;
pub mod config;
mod cursor_request;
mod error;
mod fault_log;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod graceful_stop;
mod halt_message;
pub mod health;
mod in_flight;
mod lease;
mod local;
mod metrics;
mod negotiation;
mod parking;
pub mod pod;
mod position_checks;
mod push_size;
pub mod pusher;
mod resolver;
mod retry_delays;
mod routes;
mod settings;
mod shard_group;
mod shared_reads;
mod skips;
mod source;
mod status;
mod stream_read;
mod stream_worker;
mod subscription;

pub use config::Config;
pub use error::Error;
pub use pusher::{Environment, ListenAddresses, Ports, run, run_with};
