//! These tests cover each rule of State, together with the closest case that is refused.

mod acknowledged;
mod append;
mod control;
mod cursors;
mod erasure;
mod images;
mod removal;
mod shipping;
