use super::*;
use crate::controllers::kinds::writers::WriterName;

fn writer() -> Founded {
    let name = WriterName { namespace: "a".into(), name: "w".into() };
    Founded { name, cluster_id: [7; 16], ordinal: 0 }
}

fn object(generation: u64) -> pb::ObjectRef {
    pb::ObjectRef { uid: "u".into(), generation, ..Default::default() }
}

fn declared(generation: u64, closed: bool) -> Declared {
    Declared {
        object: object(generation),
        content_sha256: Bytes::from_static(b"x"),
        stream_id: 5,
        info: Some(StreamNumbers { closed, ..StreamNumbers::default() }),
    }
}

fn wanted(generation: u64) -> Wanted {
    Wanted { object: object(generation), content_sha256: Bytes::from_static(b"x") }
}

fn listed(name: &str, declared: &Declared) -> pb::ConfiguredObject {
    pb::ConfiguredObject {
        kind: "stream".into(),
        name: name.into(),
        object: Some(declared.object.clone()),
        content_sha256: declared.content_sha256.clone(),
        stream_id: declared.stream_id,
        stream: declared
            .info
            .map(|info| pb::StreamInfo { closed: info.closed, ..pb::StreamInfo::default() }),
    }
}

/// Reads a listing, each object in a page of its own.
fn read(configured: &Configured, objects: Vec<pb::ConfiguredObject>) -> Vec<Name> {
    let listing = configured.begin(&writer());
    for object in objects {
        configured.take_in(&writer(), listing, vec![object]);
    }
    configured.end(&writer(), listing)
}

fn all(configured: &Configured, writer: &Founded) -> Vec<(Name, Declared)> {
    let mut names = configured.names(writer, |_, _| true);
    names.sort();
    let declared = |name: Name| {
        let declared = configured.declared(writer, &name).unwrap();
        (name, declared)
    };
    names.into_iter().map(declared).collect()
}

#[test]
fn what_differs_from_what_was_put_is_told_at_each_listing() {
    let configured = Configured::default();
    let orders = Name::stream("shop", "orders");
    configured.put(&writer(), &orders, wanted(2), declared(2, false));
    let list = |objects| read(&configured, objects);
    let none: [Name; 0] = [];
    assert_eq!(list(vec![listed("shop/orders", &declared(2, false))]), none);
    let other = Declared { content_sha256: Bytes::from_static(b"y"), ..declared(2, false) };
    for drift in [declared(1, false), declared(2, true), other] {
        assert_eq!(
            list(vec![listed("shop/orders", &drift)]),
            std::slice::from_ref(&orders),
            "{drift:?}"
        );
    }
    assert_eq!(list(Vec::new()), std::slice::from_ref(&orders));
    assert_eq!(list(Vec::new()), [orders]);
}

#[test]
fn a_change_during_a_listing_is_newer_than_the_listing() {
    let configured = Configured::default();
    let [orders, bills] = ["orders", "bills"].map(|name| Name::stream("shop", name));
    let listing = configured.begin(&writer());
    configured.put(&writer(), &orders, wanted(2), declared(2, false));
    let old = [("shop/orders", 1), ("shop/bills", 1), ("no-object", 1)];
    let old = old.map(|(name, generation)| listed(name, &declared(generation, false)));
    let none: [Name; 0] = [];
    configured.take_in(&writer(), listing, old.to_vec());
    assert_eq!(configured.end(&writer(), listing), none);
    let expected = [(bills.clone(), declared(1, false)), (orders, declared(2, false))];
    assert_eq!(all(&configured, &writer()), expected);
    assert_eq!(configured.holders(&[writer()], &bills), [&writer()]);
    configured.removed(&writer(), &bills);
    assert_eq!(configured.holders(&[writer()], &bills), [] as [&Founded; 0]);
}

#[test]
fn who_found_records_of_an_earlier_stream_is_remembered_by_its_uid() {
    let configured = Configured::default();
    let orders = Name::stream("shop", "orders");
    configured.put(&writer(), &orders, wanted(1), declared(1, false));
    assert!(!configured.is_reattached(&orders, Some("mine")));
    configured.reattached(&writer(), &orders, "mine".to_owned());
    // Neither a listing nor a later declaration changes what was found.
    read(&configured, vec![listed("shop/orders", &declared(1, false))]);
    configured.put(&writer(), &orders, wanted(2), declared(2, false));
    assert!(configured.is_reattached(&orders, Some("mine")));
    assert!(!configured.is_reattached(&orders, Some("other")));
    assert!(!configured.is_reattached(&orders, None));
}

#[test]
fn a_writer_that_was_made_anew_holds_nothing() {
    let configured = Configured::default();
    let orders = Name::stream("shop", "orders");
    configured.put(&writer(), &orders, wanted(1), declared(1, false));
    let anew = Founded { cluster_id: [8; 16], ..writer() };
    assert!(all(&configured, &anew).is_empty());
    let other_leader = Founded { ordinal: 2, ..writer() };
    assert_eq!(all(&configured, &other_leader).len(), 1);
    configured.retain(&[anew]);
    assert!(all(&configured, &writer()).is_empty());
}

#[test]
fn a_listing_that_breaks_off_removes_nothing() {
    let configured = Configured::default();
    let [orders, bills] =
        ["shop/orders", "shop/bills"].map(|name| listed(name, &declared(1, false)));
    read(&configured, vec![bills.clone(), orders]);
    let broken = configured.begin(&writer());
    configured.take_in(&writer(), broken, vec![bills.clone()]);
    assert_eq!(all(&configured, &writer()).len(), 2);
    read(&configured, vec![bills]);
    assert_eq!(all(&configured, &writer()).len(), 1);
}

#[test]
fn the_recovery_point_of_a_writer_is_that_of_its_oldest_record() {
    let configured = Configured::default();
    assert_eq!(configured.unshipped_since_ms(&writer()), None, "no listing was read");
    let stream = |name: &str, unshipped_since_ms| {
        let stream = pb::StreamInfo { unshipped_since_ms, ..pb::StreamInfo::default() };
        pb::ConfiguredObject { stream: Some(stream), ..listed(name, &declared(1, false)) }
    };
    read(&configured, vec![stream("shop/a", 0)]);
    assert_eq!(configured.unshipped_since_ms(&writer()), Some(0));
    read(&configured, vec![stream("shop/a", 0), stream("shop/b", 3), stream("shop/c", 2)]);
    assert_eq!(configured.unshipped_since_ms(&writer()), Some(2));
}
