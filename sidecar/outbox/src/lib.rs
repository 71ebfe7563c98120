//! Sends the rows of a PostgreSQL outbox to their streams, exactly once.

pub mod connection;
