//! Tests for each rule of State, each with the closest case that is refused.

mod append;
mod control;
pub(crate) mod fixture;
mod images;
mod shipping;
