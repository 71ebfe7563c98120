//! The Rust client for Pyramid: append sessions, producers and readers.
//!
//! A [`Client`] finds the leader among a Writer's replicas and retries unary calls until a
//! deadline. An [`AppendSession`] pipelines appends. A [`Producer`] adds sequence numbers, so that
//! appends can be resent after a reconnect and are still written exactly once. A [`Reader`] fetches
//! shipped chunks directly from the object store, continues with live batches from the Writer, and
//! verifies that no record is missing or duplicated.
//!
//! Two things are deliberately absent. An append without a producer is never silently retried if it
//! may have been written; its effect is reported as unknown. A reader never resets its position; if
//! it cannot continue, it returns an error.
//!
//! # Examples
//!
//! Append a record exactly once and read the stream back. This needs a running Writer that accepts
//! plaintext connections and has a stream named `orders`.
//!
//! ```no_run
//! use futures::StreamExt;
//! use pyramid_client::producer::ResumeState;
//! use pyramid_client::{Client, Producer, Reader, append, connection, read};
//! use pyramid_protocol::{Offset, Records, StreamName, pb::v1::Record};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::new(connection::Options::tcp(vec!["127.0.0.1:7400".to_owned()]))?;
//! let stream: StreamName = "orders".parse()?;
//!
//! let options = append::Options::default();
//! let mut producer =
//!     Producer::open(&client, stream.clone(), "shop", ResumeState::New, options).await?;
//! let record = Record { key: "customer-17".into(), value: "order 1".into(), ..Record::default() };
//! let records = Records::encode(&[record])?;
//! // The first await queues the append. The second waits until it is durable.
//! let appended = producer.append(&records).await.await.map_err(|refusal| refusal.message)?;
//! println!("appended at {:?}", appended.first_offset);
//!
//! let options = read::Options::new(stream, read::Start::Offset(Offset::START));
//! let mut reader = Reader::new(client, options);
//! while let Some(item) = reader.next().await {
//!     let read::ReadEvent::Batches(item) = item? else { continue };
//!     for batch in &item.batches {
//!         for record in batch.iter() {
//!             let (offset, record) = record?;
//!             println!("{offset}: {:?} {:?}", record.key, record.value);
//!         }
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Readers that share a [`ReadBudget`] stay within one memory limit:
//!
//! ```
//! use pyramid_client::{ReadBudget, read};
//!
//! let budget = ReadBudget::new(8 << 20);
//! let options = read::Options {
//!     follow: true,
//!     budget: budget.clone(),
//!     ..read::Options::new("orders".parse()?, read::Start::LastRecords(10))
//! };
//! assert_eq!(options.budget.free(), 8 << 20);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod append;
pub mod budget;
mod calls;
pub mod connection;
#[cfg(feature = "testing")]
pub mod fake_network;
#[cfg(feature = "testing")]
pub mod fake_writer;
pub mod history;
mod prefetch;
pub mod producer;
pub mod read;
mod redial;
mod replicas;
pub mod retry;
pub mod watch;

pub use append::AppendSession;
pub use budget::ReadBudget;
pub use connection::Client;
pub use producer::Producer;
pub use read::Reader;
