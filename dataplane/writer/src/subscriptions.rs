//! What the leader knows and decides about the pushers of each subscription.
//!
//! [`attachments`] tracks the pushers and their reports. From those, [`leases`] assigns each stream
//! to one pusher, and `lag` computes how far behind the subscription is. `parking` decides whether a
//! pusher may copy a rejected record to the parking stream.

pub mod attachments;
pub(crate) mod lag;
pub mod leases;
pub(crate) mod parking;
