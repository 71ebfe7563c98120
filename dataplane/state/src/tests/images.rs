use bytes::Bytes;
use prost::Message as _;
use pyramid_protocol::LogId;
use pyramid_protocol::pb::stored::v1 as stored;
use stored::command::Command;

use crate::entry::Entry;
use crate::fixture::*;
use crate::{ControlOutcome, ImageError, State};

/// Returns a log whose State has every part populated.
fn populated_log() -> TestLog {
    let mut log = TestLog::with_orders(1);
    log.running_ms = 5_000;
    log.appended(op(ORDERS, 1));
    log.appended(op(ORDERS, 1));
    log.command(key_stored(ORDERS, 3));
    let intent = log.next_id().index;
    log.command(seal(ORDERS, 0, 1));
    log.command(Command::ChunkCommitted(commit(intent, 0, 1, (0, 1))));
    log.command(seal(ORDERS, 1, 2));
    log.producer("p", 70);
    log.producer("q", 71);
    log.appended(from_producer(op(ORDERS, 2), 70, 1, 0));
    log.appended(from_producer(op(ORDERS, 1), 70, 1, 2));
    for number in 100..110 {
        log.command(create(&format!("s{number}"), number));
    }
    for (current, before) in [(1, None), (2, Some(1))] {
        let set = log.command(set_incarnation(current, before));
        assert_eq!(set, ControlOutcome::IncarnationSet);
    }
    log.command(delete(105));
    log.command(delete(101));
    let skip = |offset| stored::Skip {
        stream: "a".into(),
        at: Some(stored::Position {
            stream_id: ORDERS,
            epoch: 0,
            offset,
        }),
        ..stored::Skip::default()
    };
    for name in ["t", "s"] {
        let subscription = stored::Subscription {
            object: object(1),
            name: name.into(),
            streams: vec!["a".into()],
            start_from: 1,
            mode: 1,
            skips: vec![skip(0), skip(1)],
            retry_token: "1".into(),
            parking: Some(stored::Parking {
                stream: "p".into(),
                in_a_row_max: 1,
                after_ms: 0,
            }),
            ..stored::Subscription::default()
        };
        let put = stored::PutSubscription {
            archived_ends: Vec::new(),
            subscription: Some(subscription),
            expected: None,
        };
        log.command(Command::PutSubscription(put));
    }
    for nodes in [&[1, 2][..], &[2], &[]] {
        log.apply(&Entry::Membership(stored::Membership {
            configurations: vec![stored::Voters { node_ids: vec![2] }],
            nodes: nodes
                .iter()
                .map(|id| stored::Node {
                    id: *id,
                    ..Default::default()
                })
                .collect(),
        }));
    }
    log
}

#[test]
fn image_round_trips() {
    for state in [State::default(), populated_log().state] {
        let image = state.encode();
        let restored = State::decode(&image).unwrap();
        assert_eq!(restored, state);
        assert_eq!(restored.encode(), image);
        assert_eq!(restored.hash(), state.hash());
    }
    assert_ne!(State::default().hash(), populated_log().state.hash());
}

#[test]
fn absent_log_id_is_encoded_as_all_ones() {
    let image = State::default().to_image();
    assert_eq!(
        (image.applied_index, image.membership_index),
        (u64::MAX, u64::MAX)
    );
    let mut state = State::default();
    state.apply(
        LogId { term: 0, index: 0 },
        &Entry::Membership(stored::Membership::default()),
    );
    let image = state.to_image();
    assert_eq!((image.applied_index, image.membership_index), (0, 0));
    assert_eq!(State::from_image(image).unwrap(), state);
}

#[test]
fn encoding_is_independent_of_insertion_order() {
    let mut ascending = TestLog::bootstrapped();
    let mut descending = TestLog::bootstrapped();
    for number in 1..=300 {
        ascending.command(create(&format!("s{number}"), number));
        descending.command(create(&format!("s{}", 301 - number), 301 - number));
    }
    let [ascending, descending] = [ascending, descending].map(|log| {
        let mut image = log.state.to_image();
        for stream in &mut image.streams {
            stream.created_index = 0;
        }
        image
    });
    assert_eq!(ascending, descending);
}

#[test]
fn feature_level_is_checked_before_the_other_fields() {
    let mut image = populated_log().state.to_image();
    image.feature_level = 3;
    // Append field 1,000, which State does not have.
    let bytes = [image.encode_to_vec(), vec![0xc0, 0x3e, 0x01]].concat();
    let what = "feature level 3 is not in the supported range of 1 to 2".to_owned();
    assert_eq!(State::decode(&bytes), Err(ImageError::Unsupported { what }));
    assert!(State::from_image(image).is_err());
}

#[test]
fn value_that_would_be_dropped_or_defaulted_is_refused() {
    let changes: &[fn(&mut stored::State)] = &[
        |image| image.applied_index = u64::MAX,
        |image| {
            image.membership = None;
            image.membership_index = u64::MAX;
        },
        |image| image.recovery_window = Some(stored::RecoveryWindow::default()),
        |image| image.retired_kek_ids = vec!["a".into(), "a".into()],
        |image| image.positions = vec![stored::SubscriptionPositions::default()],
        |image| image.streams[0].settings = None,
        |image| image.streams[0].permissions = None,
    ];
    for (number, change) in changes.iter().enumerate() {
        let mut image = populated_log().state.to_image();
        change(&mut image);
        let decoded = State::decode(&image.encode_to_vec());
        assert!(
            matches!(decoded, Err(ImageError::Invalid { .. })),
            "change {number}"
        );
    }
}

#[test]
fn image_that_violates_an_invariant_is_refused() {
    let full = populated_log().state.to_image();
    State::from_image(full.clone()).unwrap();
    let breaks: &[fn(&mut stored::State)] = &[
        |image| image.cluster_id = vec![1; 15].into(),
        |image| image.feature_level = 0,
        |image| image.membership = None,
        |image| image.membership_index = u64::MAX,
        |image| image.streams.swap(0, 1),
        |image| image.streams[1].name = image.streams[0].name.clone(),
        |image| image.streams[0].name = String::new(),
        |image| image.streams[0].id = 0,
        |image| image.streams[0].object = None,
        |image| image.streams[0].wrapped_key = None,
        |image| image.streams[0].wrapped_key = wrapped_key(39),
        |image| image.streams[0].first_offset = image.streams[0].next_offset + 1,
        |image| image.streams[1].shipped_offset = 1,
        |image| image.streams[0].shipped_offset = 2,
        |image| image.streams[0].last_digest = vec![0; 31].into(),
        |image| image.streams[0].chunks[0].next_offset = 2,
        |image| image.streams[0].chunks[0].base_offset = 1,
        |image| image.streams[0].open_seals[0].base_offset = 2,
        |image| image.streams[0].open_seals[0].next_offset = 1,
        |image| image.streams[0].open_seals[0].next_offset = 100,
        |image| image.streams[0].producers.swap(0, 1),
        |image| image.streams[0].producers[0].id = 0,
        |image| image.streams[0].producers[1].name = "p".into(),
        |image| image.streams[0].producers[0].next_sequence = 4,
        |image| image.streams[0].producers[1].next_sequence = 1,
        |image| image.streams[0].producers[0].batches[1].first_sequence = 3,
        |image| {
            image.streams[0].safe_offsets = vec![stored::SafeOffset {
                epoch: 1,
                offset: 0,
            }];
        },
        |image| image.deleted_stream_ids.swap(0, 1),
        |image| image.deleted_stream_ids[0].first = ORDERS,
        |image| image.deleted_stream_ids[0].first = 0,
        |image| image.deleting_streams.swap(0, 1),
        |image| image.deleting_streams[0].stream_id = 0,
        |image| image.deleting_streams[0].stream_id = ORDERS,
        |image| image.deleting_streams[0].stream_id = 99,
        |image| image.subscriptions.swap(0, 1),
        |image| image.subscriptions[0].mode = 9,
        |image| image.subscriptions[0].skips.swap(0, 1),
        |image| image.subscriptions[0].streams = vec!["p".into()],
        |image| image.removed_node_ids.swap(0, 1),
        |image| image.incarnation = vec![2; 15].into(),
        |image| image.incarnation = Bytes::new(),
        |image| image.incarnation_before = vec![1; 17].into(),
        |image| image.incarnation_before = image.incarnation.clone(),
    ];
    for (number, breaks) in breaks.iter().enumerate() {
        let mut image = full.clone();
        breaks(&mut image);
        assert!(
            State::from_image(image).is_err(),
            "violation {number} was not detected"
        );
    }
    let mut image = full;
    image.epoch = 1;
    image.streams[0].safe_offsets = vec![stored::SafeOffset {
        epoch: 1,
        offset: 0,
    }];
    State::from_image(image).unwrap();
}
