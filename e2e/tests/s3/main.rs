//! Tests against a real S3 server: the object store contract, the Writer under store faults, and
//! replay from the bucket.
//!
//! `make build tools` builds the programs and installs the server. The tests in `stores` need other
//! servers, and only `make stores-test` runs them. With `STORE=URL`, it runs `account` instead.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "all of this is test code"
)]

mod account;
mod conditions;
mod contract;
mod dev;
mod errors;
mod faults;
mod fetch;
mod kill;
mod life_cycle;
mod proxy;
mod replay;
mod servers;
mod stores;
mod test_env;
