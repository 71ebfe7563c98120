//! Each rule of State, with the nearest thing that is refused.

mod append;
mod control;
pub(crate) mod fixture;
mod images;
mod shipping;
