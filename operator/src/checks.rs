//! Checks of a running installation: the self-test and the pod audit.

pub(crate) mod audit;
pub(crate) mod self_test;
