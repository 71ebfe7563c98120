//! Reads streams for delivery: chunks from the object store while the application lags, and live
//! batches from the Writer after that.
//!
//! The [`shared`] reads of a [`stream`] fill the [`buffer`] of each of its shards. A whole stream is
//! shard 0 of 1.

pub(crate) mod buffer;
pub(crate) mod erasures;
pub(crate) mod shared;
pub(crate) mod stream;
