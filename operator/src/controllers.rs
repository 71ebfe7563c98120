//! The controllers that the leading operator runs, and the caches that they share.

pub(crate) mod bootstrap;
pub(crate) mod kinds;
pub(crate) mod stats;
pub(crate) mod stream;
pub(crate) mod subscription;
pub(crate) mod writer;
