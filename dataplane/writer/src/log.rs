//! The replicated log: admission, ordering, consensus, and the data directory.

pub mod admission;
pub mod appender;
pub mod data_dir;
pub mod handover;
pub mod live;
pub mod log_time;
pub mod raft;
