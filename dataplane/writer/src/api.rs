//! The gRPC services of a replica and the ports that serve them.

pub mod admin;
pub(crate) mod configured;
pub(crate) mod messages;
pub mod ports;
pub mod service;
