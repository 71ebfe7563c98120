//! The replicated log: admission, ordering, consensus, and the files that make entries durable.

pub mod admission;
pub mod appender;
pub mod data_dir;
pub mod disk;
pub mod handover;
pub mod live;
pub mod log_time;
pub mod raft;
pub mod wal;
