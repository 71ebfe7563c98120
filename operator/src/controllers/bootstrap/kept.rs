//! What a namespace was told and is told on, though an object is in doubt: a slip in a spec, or an
//! object of a later version, must not cut off pushers that run.

use std::collections::BTreeSet;

use pyramid_protocol::bootstrap::Bootstrap;

/// Objects that are there, and of which the operator cannot say anew where they lie.
#[derive(Debug, Default)]
pub(super) struct Doubts {
    /// `namespace/name`.
    pub(super) streams: BTreeSet<String>,
    /// Names in the namespace.
    pub(super) subscriptions: BTreeSet<String>,
}

/// Adds what was said of them `before`, unless something is said of them now.
pub(super) fn keep(now: &mut Bootstrap, before: &Bootstrap, doubts: &Doubts) {
    let mut writers = BTreeSet::new();
    for name in &doubts.streams {
        let writer = before.writer_of(name).filter(|_| !now.streams.contains_key(name));
        if let Some(writer) = writer {
            now.streams.insert(name.clone(), writer.to_owned());
            writers.insert(writer);
        }
    }
    for (name, place) in &before.subscriptions {
        if doubts.subscriptions.contains(name) && !now.subscriptions.contains_key(name) {
            now.subscriptions.insert(name.clone(), place.clone());
            writers.insert(place.writer.as_str());
        }
    }
    for writer in writers {
        if let Some(address) = before.writers.get(writer) {
            now.writers.entry(writer.to_owned()).or_insert_with(|| address.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::bootstrap::{SubscriptionRoute, WriterAddress};

    use super::*;

    fn address(replica: &str) -> WriterAddress {
        WriterAddress {
            replicas: vec![replica.to_owned()],
            object_store_ca: None,
            object_store_http: false,
        }
    }

    fn place(port: u16) -> SubscriptionRoute {
        SubscriptionRoute { writer: "a/w".to_owned(), port }
    }

    #[test]
    fn what_is_in_doubt_is_told_as_before_and_what_is_gone_is_not() {
        let named = |names: [&str; 2]| names.map(str::to_owned).into();
        let before = Bootstrap {
            writers: [("a/v".to_owned(), address("v:1")), ("a/w".to_owned(), address("w:1"))]
                .into(),
            // What is kept had no entry of its own.
            streams: [("s/*", "a/v"), ("s/known", "a/w")]
                .map(|(stream, writer)| (stream.to_owned(), writer.to_owned()))
                .into(),
            subscriptions: ["gone", "kept", "known"].map(|s| (s.to_owned(), place(1))).into(),
            ..Bootstrap::default()
        };
        let mut now = Bootstrap {
            writers: [("a/w".to_owned(), address("w:2"))].into(),
            streams: [("s/known".to_owned(), "a/w".to_owned())].into(),
            subscriptions: [("known".to_owned(), place(2))].into(),
            ..Bootstrap::default()
        };
        let doubts = Doubts {
            streams: named(["s/kept", "s/known"]),
            subscriptions: named(["kept", "known"]),
        };
        keep(&mut now, &before, &doubts);
        let expected = Bootstrap {
            writers: [("a/v".to_owned(), address("v:1")), ("a/w".to_owned(), address("w:2"))]
                .into(),
            streams: [("s/kept", "a/v"), ("s/known", "a/w")]
                .map(|(stream, writer)| (stream.to_owned(), writer.to_owned()))
                .into(),
            subscriptions: [("kept".to_owned(), place(1)), ("known".to_owned(), place(2))].into(),
            ..Bootstrap::default()
        };
        assert_eq!(now, expected);
    }
}
