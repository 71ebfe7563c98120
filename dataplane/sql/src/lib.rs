//! The SQL that users install in their databases, with its revision and its ticket.
//!
//! This crate does no I/O. The CLI prints the [`migration`], and the pusher exchanges a [`ticket`] and
//! a response with the installed functions. `README.md` lists the files of the SQL.

#![warn(missing_docs)]

pub mod cause;
mod migration;
mod revision;
pub mod ticket;

pub use migration::{Database, migration};
pub use revision::{REVISION, upgrade_advice};
