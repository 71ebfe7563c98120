//! The core types and wire protocol of Pyramid.
//!
//! A [`StreamName`] names a stream, an [`Offset`] is a location in it, and a [`Position`] ties an
//! offset to a stream id and epoch. A producer appends [`Records`]. The Writer turns them into a
//! [`Batch`], which reaches the application without being decoded. External input is validated
//! once, when it is parsed into these types. [`limits`] lists the limits that clients and servers
//! share, and [`json`] is the form of a record outside of gRPC. Between Pyramid's programs, large
//! appends are [compressed](compression).
//!
//! ```
//! use pyramid_protocol::{Batch, Offset, Records, pb::v1::Record};
//!
//! let record = |value: &'static str| Record { value: value.into(), ..Record::default() };
//! let records = Records::encode(&[record("created"), record("paid")])?;
//!
//! // The Writer assigns the offset and the time.
//! let encoded = Batch::new(Offset::new(7), 1_700_000_000_000, &records).encode();
//!
//! // A reader verifies the checksum and decodes the records.
//! let batch = Batch::decode(encoded)?;
//! batch.verify()?;
//! let decoded = batch.iter().collect::<Result<Vec<_>, _>>()?;
//! assert_eq!(decoded, [(Offset::new(7), record("created")), (Offset::new(8), record("paid"))]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! [`pb`] contains the generated messages and services, and [`refusal`] the error model.
//! [`stored`] decodes what a Writer has stored.
//!
//! This crate does no I/O. Connections, threads and clocks are in `pyramid-runtime`.

#![warn(missing_docs)]

pub mod assignment;
pub mod batch;
pub mod bootstrap;
pub mod bounds;
pub mod checksum;
mod codec;
pub mod compression;
pub mod cursor;
mod drain_token;
pub mod epoch;
pub mod erasure;
mod exit_code;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod history;
pub mod json;
pub mod key;
pub mod limits;
mod log_id;
pub mod offset;
mod operator_term;
pub mod origin;
pub mod outbox;
pub mod pb;
pub mod records;
pub mod refusal;
pub mod shard;
mod spiffe_id;
pub mod stored;
pub mod stream_name;

pub use batch::{Batch, StoredBatch};
pub use compression::StoredRecords;
pub use drain_token::{DrainToken, ParseDrainTokenError};
pub use exit_code::ExitCode;
pub use log_id::LogId;
pub use offset::{Offset, Position, PositionToken, StreamId};
pub use operator_term::{OperatorTerm, ParseOperatorTermError};
pub use records::Records;
pub use shard::{Cursor, KeyHash, Shard, ShardCount};
pub use spiffe_id::{Grantee, ParseGranteeError, ParseSpiffeIdError, SpiffeId};
pub use stream_name::StreamName;

/// Defines a test that replays the calling crate's `tests/corpus/<name>` directories through the
/// `TARGETS` of the calling module, a list of `(name, fn(&[u8]))` pairs.
#[doc(hidden)]
#[macro_export]
macro_rules! fuzz_corpus_test {
    () => {
        #[cfg(test)]
        #[test]
        fn corpus_does_not_break_any_decoder() {
            let corpus = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/corpus");
            for (name, target) in TARGETS {
                for file in std::fs::read_dir(corpus.join(name)).unwrap() {
                    let path = file.unwrap().path();
                    let bytes = std::fs::read(&path).unwrap();
                    let outcome = std::panic::catch_unwind(|| target(&bytes));
                    assert!(outcome.is_ok(), "{}", path.display());
                }
            }
        }
    };
}
