//! What every Pyramid program needs from its machine: connections, threads, clocks and limits.
//!
//! Components never use these resources directly. They receive a [`Clock`], an [`Entropy`], a
//! [`net::Connect`], a [`net::Accept`] and [`Threads`], which simulations replace in order to be
//! deterministic.
//!
//! [`open_files`] and [`fair_limit`] protect servers from their clients, and [`Backoff`] paces
//! retries. [`duration`] and [`size`] parse the values of flags, and [`past_time`] checks times.
//! [`cgroup`] reads the memory limit, and a [`Budget`] enforces a part of it.
//! [`audit`] records what the peers of a server do. [`input`] reads the files of users.

#![warn(missing_docs)]

pub mod audit;
mod backoff;
mod budget;
pub mod cgroup;
mod directory;
pub mod duration;
mod environment;
pub mod fair_limit;
pub mod input;
pub mod net;
pub mod open_files;
pub mod past_time;
pub mod size;
pub mod text;
pub mod threads;

pub use backoff::Backoff;
pub use budget::{Budget, Reservation};
pub use directory::{create_directory, sync_directory};
pub use environment::{Clock, Entropy, SeededEntropy, SystemClock, SystemEntropy, millis};
pub use threads::{Priority, Threads};
