//! One module for each subcommand of `pyramid`.

pub(crate) mod bench;
pub(crate) mod certificate;
pub(crate) mod chunk;
pub(crate) mod console;
pub(crate) mod dev;
pub(crate) mod discard;
pub(crate) mod drain;
pub(crate) mod export;
#[cfg(feature = "kubernetes")]
pub(crate) mod install_check;
pub(crate) mod keys;
pub(crate) mod outbox;
pub(crate) mod recover;
pub(crate) mod replica;
pub(crate) mod sql;
pub(crate) mod stream;
pub(crate) mod sub;
pub(crate) mod test_app;
pub(crate) mod verify;
