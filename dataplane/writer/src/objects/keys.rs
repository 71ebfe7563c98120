//! Keeps the keys of streams in the object store, and replaces them.
//!
//! [`key_objects`] make the chunks of a stream readable without the log. [`rotation`] gives every
//! stream a new key after a KEK was added.

pub(crate) mod key_objects;
pub(crate) mod rotation;
