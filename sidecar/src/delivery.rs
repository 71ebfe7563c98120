//! Delivers each shard of a stream to the application, one push at a time.
//!
//! The state [`machine`] makes every decision, without I/O. Its [`worker`] is a loop that asks it for
//! an [`action`], lets the [`executor`] perform that, and returns the result. The [`publisher`] passes
//! its status on.
//!
//! | Subject | Modules |
//! | --- | --- |
//! | What the Writer has assigned | [`settings`], [`lease`] |
//! | Records that cannot be delivered | [`halt`], [`halt_message`], [`skips`], [`moves`], [`parking`] |
//! | An application without a position | [`start`] |
//! | What a handler publishes | [`causes`], [`outputs`] |
//! | When to try or check again | [`retry_delays`], [`position_checks`], [`claims`], [`application_health`] |
//! | The positions of shards | [`resolver`], [`shard_group`] |

mod action;
pub(crate) mod application_health;
mod archive;
mod causes;
mod claims;
pub(crate) mod context;
mod executor;
pub(crate) mod halt;
pub(crate) mod halt_message;
pub(crate) mod lease;
mod machine;
mod moves;
pub(crate) mod outputs;
mod parking;
pub(crate) mod position_checks;
mod publisher;
mod resolver;
mod retry_delays;
pub(crate) mod settings;
pub(crate) mod shard_group;
mod skips;
mod start;
pub(crate) mod worker;
