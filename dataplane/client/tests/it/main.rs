//! Tests the client against a fake Writer in memory, on the paused clock.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests"
)]

mod abandoned_call;
mod age;
mod append;
mod connection;
mod load;
mod members;
mod producer;
mod read;

use std::sync::Arc;

use pyramid_client::connection::Options;
use pyramid_client::fake_network::FakeConnect;
use pyramid_client::fake_writer::{DEADLINE, FakeWriter};
use pyramid_client::{Client, append as client_append};
use pyramid_protocol::StreamName;
use pyramid_runtime::SeededEntropy;

fn client(writer: &FakeWriter) -> Client {
    client_of(writer.addresses())
}

fn client_of(addresses: Vec<String>) -> Client {
    Client::new(client_options(addresses)).unwrap()
}

/// Returns the default options, but for the fake network and with repeatable jitter.
fn client_options(addresses: Vec<String>) -> Options {
    Options {
        connect: Arc::new(FakeConnect),
        entropy: Arc::new(SeededEntropy::new(1)),
        ..Options::tcp(addresses)
    }
}

/// Returns options that retry appends until the test deadline.
fn append_options() -> client_append::Options {
    client_append::Options {
        timeout: DEADLINE,
        ..client_append::Options::default()
    }
}

fn stream(name: &str) -> StreamName {
    name.parse().unwrap()
}
