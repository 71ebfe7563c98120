//! The gRPC services of a replica and the ports that serve them.

pub mod admin;
mod append;
mod applied;
mod attach;
pub(crate) mod audit;
mod audited;
mod condition;
mod connections;
mod cursors;
mod erase;
mod frames;
mod history;
mod limits;
pub mod ports;
mod positions;
mod precheck;
mod read;
pub mod service;
mod stalls;
mod streams;
mod watch;
