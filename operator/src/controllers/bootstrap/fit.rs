//! What the ConfigMap of a namespace has room for.
//!
//! The streams of a namespace share one entry, so that its length does not follow their number. Other
//! namespaces decide with the access lists of their streams what is in the ConfigMap, and none of
//! them may fill it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use pyramid_protocol::bootstrap::{Bootstrap, WriterAddress, other_streams};
use serde::Serialize;

/// Most that the streams of one other namespace take. Unit: bytes.
const SHARE_BYTES_MAX: usize = 64 << 10;
/// More than the three maps take while they are empty, and the number of omitted entries.
const MAPS_BYTES: usize = 64;
/// Spaces before each line of an entry.
const INDENTATION: usize = 4;
/// Quotes, punctuation and line break of an entry.
const PUNCTUATION: usize = 6;

/// The part of `all` that fits into `room` bytes of JSON.
///
/// What belongs to `own`, the namespace of the ConfigMap, comes first. The other namespaces follow
/// by their length, the shortest first: a namespace that lists many streams displaces no other one.
pub(super) fn fit(all: Bootstrap, own: &str, room: usize) -> Bootstrap {
    let Bootstrap { trust_domain, issuer, writers, subscriptions, streams, omitted: _ } = all;
    let bootstrap = Bootstrap { trust_domain, issuer, ..Bootstrap::default() };
    let left = room.saturating_sub(bootstrap.to_json().len() + MAPS_BYTES);
    let mut fitted = Fitted { bootstrap, addresses: writers, left };
    for (name, place) in subscriptions {
        if fitted.admit(&place.writer, entry_len(&name, &place)) {
            fitted.bootstrap.subscriptions.insert(name, place);
        }
    }
    let mut namespaces: Vec<_> = by_namespace(streams).into_iter().collect();
    namespaces.sort_by_cached_key(|(name, streams)| (name != own, fitted.len_of(streams)));
    for (name, streams) in namespaces {
        let mut share = if name == own { room } else { SHARE_BYTES_MAX };
        for (stream, writer) in streams {
            let len = entry_len(&stream, &writer);
            if len > share {
                fitted.bootstrap.omitted += 1;
            } else if fitted.admit(&writer, len) {
                share -= len;
                fitted.bootstrap.streams.insert(stream, writer);
            }
        }
    }
    fitted.bootstrap
}

struct Fitted {
    bootstrap: Bootstrap,
    /// Of all Writers.
    addresses: BTreeMap<String, WriterAddress>,
    /// Unit: bytes.
    left: usize,
}

impl Fitted {
    /// Takes `len` bytes for an entry, and more for the address of its Writer if that is not there
    /// yet. Returns false if there is too little room.
    fn admit(&mut self, writer: &str, len: usize) -> bool {
        let writers = &mut self.bootstrap.writers;
        let address = self.addresses.get(writer).filter(|_| !writers.contains_key(writer));
        let len = len + address.map_or(0, |address| entry_len(writer, address));
        let Some(left) = self.left.checked_sub(len) else {
            self.bootstrap.omitted += 1;
            return false;
        };
        self.left = left;
        if let Some(address) = address {
            writers.insert(writer.to_owned(), address.clone());
        }
        true
    }

    /// Length of the streams of one namespace, with the addresses of their Writers.
    fn len_of(&self, streams: &BTreeMap<String, String>) -> usize {
        let writers: BTreeSet<&String> = streams.values().collect();
        let addresses = writers.into_iter().filter_map(|name| self.addresses.get_key_value(name));
        let addresses: usize = addresses.map(|(name, address)| entry_len(name, address)).sum();
        addresses + streams.iter().map(|(name, writer)| entry_len(name, writer)).sum::<usize>()
    }
}

/// The streams of each namespace. Those of the Writer that has most of them share one entry.
fn by_namespace(streams: BTreeMap<String, String>) -> BTreeMap<String, BTreeMap<String, String>> {
    let mut namespaces: BTreeMap<String, BTreeMap<String, String>> = BTreeMap::new();
    for (stream, writer) in streams {
        let Some((namespace, _)) = stream.split_once('/') else { continue };
        namespaces.entry(namespace.to_owned()).or_default().insert(stream, writer);
    }
    for (namespace, streams) in &mut namespaces {
        let mut counts: BTreeMap<&String, usize> = BTreeMap::new();
        for writer in streams.values() {
            *counts.entry(writer).or_default() += 1;
        }
        // Of several Writers with the same number it is always the same one.
        let most = counts.into_iter().max_by_key(|(name, count)| (*count, Reverse(*name)));
        let Some(writer) = most.map(|(name, _)| name.clone()) else { continue };
        streams.retain(|_, other| *other != writer);
        streams.insert(other_streams(namespace), writer);
    }
    namespaces
}

/// Not less than the entry takes in the JSON of a [`Bootstrap`]. Unit: bytes.
fn entry_len(name: &str, value: &impl Serialize) -> usize {
    let value = serde_json::to_string_pretty(value).unwrap_or_default();
    name.len() + value.len() + value.lines().count() * INDENTATION + PUNCTUATION
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::bootstrap::SubscriptionRoute;

    use super::*;

    const ROOM: usize = 1_000_000;

    fn address(ca_len: usize) -> WriterAddress {
        WriterAddress {
            replicas: vec!["w-writer-0.w-writer-peers.a.svc:7400".to_owned()],
            object_store_ca: Some("\n".repeat(ca_len)),
            object_store_http: false,
        }
    }

    /// With the Writers `a/v` and `a/w`.
    fn bootstrap(streams: impl IntoIterator<Item = (String, &'static str)>) -> Bootstrap {
        Bootstrap {
            writers: ["a/v", "a/w"].map(|name| (name.to_owned(), address(10))).into(),
            streams: streams.into_iter().map(|(name, to)| (name, to.to_owned())).collect(),
            ..Bootstrap::default()
        }
    }

    /// Every second one is in another Writer, so that half of them need an entry.
    fn many(namespace: &str, count: usize) -> Vec<(String, &'static str)> {
        let writer = |number| if number % 2 == 0 { "a/v" } else { "a/w" };
        let stream = |number| (format!("{namespace}/orders-{number:05}"), writer(number));
        (0..count).map(stream).collect()
    }

    fn one(name: &str) -> (String, &'static str) {
        (name.to_owned(), "a/w")
    }

    #[test]
    fn a_hundred_thousand_streams_of_one_writer_take_one_entry() {
        let streams = (0..100_000).map(|number| one(&format!("shop/{number}")));
        let fitted = fit(bootstrap(streams.chain([("shop/x".to_owned(), "a/v")])), "shop", ROOM);
        let expected = bootstrap([one("shop/*"), ("shop/x".to_owned(), "a/v")]);
        assert_eq!(fitted, expected);
    }

    #[test]
    fn another_namespace_cannot_fill_the_config_map() {
        let mut all = many("evil", 50_000);
        all.extend([one("bank/bills"), one("shop/orders")]);
        let fitted = fit(bootstrap(all), "shop", ROOM);
        assert_eq!(fitted.writer_of("shop/orders"), Some("a/w"));
        assert_eq!(fitted.writer_of("bank/bills"), Some("a/w"));
        assert!(fitted.omitted > 20_000, "{}", fitted.omitted);
        let len = fitted.to_json().len();
        assert!(len < 2 * SHARE_BYTES_MAX, "{len}");
    }

    #[test]
    fn many_namespaces_displace_neither_the_own_streams_nor_those_with_few() {
        let room = 4 * SHARE_BYTES_MAX;
        let others = (0..20).flat_map(|number| many(&format!("evil-{number}"), 5_000));
        let mut all = bootstrap(others.chain([one("zoo/bills"), one("shop/orders")]));
        let place = SubscriptionRoute { writer: "a/w".to_owned(), port: 1 };
        all.subscriptions.insert("projector".to_owned(), place.clone());
        let fitted = fit(all, "shop", room);
        assert_eq!(fitted.subscriptions, [("projector".to_owned(), place)].into());
        for stream in ["shop/orders", "zoo/bills"] {
            assert_eq!(fitted.writer_of(stream), Some("a/w"), "{stream}");
        }
        let len = fitted.to_json().len();
        assert!(len <= room && len > room / 2, "{len}");
    }

    #[test]
    fn a_writer_whose_address_is_too_long_is_left_out_with_its_streams() {
        let mut all = bootstrap([("evil/a".to_owned(), "a/v"), one("shop/orders")]);
        all.writers.insert("a/v".to_owned(), address(ROOM));
        let mut expected = Bootstrap { omitted: 1, ..bootstrap([one("shop/*")]) };
        expected.writers.remove("a/v");
        assert_eq!(fit(all, "shop", ROOM), expected);
    }

    #[test]
    fn the_own_namespace_may_fill_the_config_map_and_no_more() {
        let fitted = fit(bootstrap(many("shop", 100_000)), "shop", ROOM);
        let len = fitted.to_json().len();
        assert!(len <= ROOM && len > ROOM - 10_000, "{len}");
        assert_eq!(fitted.streams.len() + fitted.omitted, 50_001);
    }
}
