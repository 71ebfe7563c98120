//! Checks of a running installation.

pub(crate) mod self_test;
