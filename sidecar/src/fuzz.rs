//! Fuzz targets for the code that handles untrusted input.
//!
//! `make fuzz` searches for inputs that make a target panic. A regression test replays the inputs
//! saved in `tests/corpus`.

use axum::http::{HeaderMap, StatusCode};
use bytes::{Buf, Bytes};
use pyramid_protocol::json::JsonRecord;
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{Accepted, NotReady, Position, Rejected, WrongOffset};
use pyramid_protocol::{Offset, Records, records};
use pyramid_sql::ticket::parse_response;

use crate::application::http::interpret;
use crate::application::negotiation::{PushAction, PushSummary, next_step};
use crate::delivery::halt::{HaltContext, HaltReason};
use crate::delivery::halt_message::{MESSAGE_BYTES_MAX, halt_message};
use crate::local::http::{append_options, body, push};
use crate::subscribed_stream::SubscribedStream;

/// A fuzz target. It accepts any bytes and panics if they expose a bug.
pub type FuzzTarget = fn(&[u8]);

/// The targets of this crate, named after their corpus directories.
pub const TARGETS: [(&str, FuzzTarget); 4] = [
    ("http_append", http_append),
    ("http_push", http_push),
    ("http_response", http_response),
    ("push_result", push_result),
];

/// Checks that any headers and body either are refused, or become records that survive their JSON
/// form. The input is lines of `name:value`, an empty line, and the body.
fn http_append(bytes: &[u8]) {
    let split = bytes
        .windows(2)
        .position(|pair| pair == b"\n\n")
        .unwrap_or(bytes.len());
    let (head, rest) = bytes.split_at(split);
    let head = String::from_utf8_lossy(head);
    let header = |line: &str| {
        let (name, value) = line.split_once(':')?;
        Some((name.parse().ok()?, value.parse().ok()?))
    };
    let headers: HeaderMap = head.lines().take(100).filter_map(header).collect();
    drop(append_options(&headers));
    let content = Bytes::copy_from_slice(rest.get(2..).unwrap_or_default());
    let Ok(Some(records)) = body::parse(&headers, content) else {
        return;
    };
    for record in records::Iter::new(records.bytes().clone()) {
        let record = record.expect("valid records can be decoded");
        let json = serde_json::to_vec(&JsonRecord::new(None, Offset::START, 0, &record));
        assert_eq!(
            JsonRecord::parse(&json.expect("records serialize")).ok(),
            Some(record)
        );
    }
}

/// Checks that any body of a relayed push either is refused, or becomes a valid append that stores
/// the position that it acknowledges. A split stores that position for the shards.
fn http_push(bytes: &[u8]) {
    let Ok(push::RelayedAppend { request, accepted }) = push::parse(bytes) else {
        return;
    };
    let update = request.cursor.expect("a push has a cursor");
    assert!(update.validate(!request.records.is_empty()).is_ok());
    if update.others.is_empty() {
        assert_eq!(update.next, accepted.to_string());
    } else {
        assert!(request.records.is_empty() && update.base == accepted.to_string());
    }
    assert!(request.records.is_empty() || Records::check(request.records).is_ok());
}

/// Checks that only 200 with a valid position acknowledges a push. The input is three digits of
/// status, and the body.
fn http_response(bytes: &[u8]) {
    let Some((status, body)) = bytes.split_at_checked(3) else {
        return;
    };
    let Ok(status) = StatusCode::from_bytes(status) else {
        return;
    };
    let result = interpret(status, str::from_utf8(body).ok(), body);
    if let Ok(PushResult::SqlResponse(text)) = &result {
        assert!(status.is_success());
        drop(parse_response(text));
    }
    if let Ok(PushResult::Accepted(Accepted { next })) = result {
        assert_eq!(status, StatusCode::OK);
        assert!(next.is_some_and(|next| pyramid_protocol::Position::try_from(next).is_ok()));
    }
}

/// Checks that for any response to any push, the pusher either continues at the position that the
/// application reported or returns an error.
fn push_result(mut bytes: &[u8]) {
    let rest = &mut bytes;
    let has_base = !take_number(rest).is_multiple_of(4);
    let base = take_position(rest);
    let records = if has_base { take_number(rest) } else { 0 };
    let Ok(base) = pyramid_protocol::Position::try_from(base) else {
        return;
    };
    let Some(end) = base.offset.advance(records) else {
        return;
    };
    let next = pyramid_protocol::Position {
        offset: end,
        ..base
    };
    let runs = (records > 0)
        .then_some(base.offset..end)
        .into_iter()
        .collect();
    let pushed = PushSummary {
        base: has_base.then_some(base),
        next,
        runs,
        is_move: false,
    };
    let named = take_position(rest);
    let is_there = !take_number(rest).is_multiple_of(4);
    let stored = is_there.then_some(named);
    let offset = named.offset;
    let result = match take_number(rest) % 5 {
        0 => None,
        1 => Some(PushResult::Accepted(Accepted { next: stored })),
        2 => Some(PushResult::WrongOffset(WrongOffset { stored })),
        3 => Some(PushResult::NotReady(NotReady {
            retry_after_ms: u32::from(is_there),
        })),
        _ => Some(PushResult::Rejected(Rejected {
            offset,
            reason: String::from_utf8_lossy(rest).into_owned(),
        })),
    };
    match next_step(&pushed, result) {
        Ok(PushAction::Accepted(position)) => {
            assert_eq!(
                Some(Position::from(position)),
                stored,
                "the position differs from the response"
            );
            assert!(
                position.offset <= next.offset,
                "accepted beyond the end of the push"
            );
            assert!(
                !has_base || position.offset >= base.offset,
                "accepted backwards"
            );
        }
        Ok(PushAction::Resume(position)) => assert_eq!(Some(Position::from(position)), stored),
        Ok(PushAction::Rejected { offset, reason }) => {
            assert!(
                offset == base.offset && offset < next.offset,
                "not the first pushed record"
            );
            let key = SubscribedStream::whole("s", "a");
            let key_of_record = reason.clone().into();
            let halt = HaltReason::Rejected {
                offset,
                key: key_of_record,
                reason,
                not_parked: None,
            };
            let message = halt_message(&key, &halt, &HaltContext::default());
            assert!(
                message.len() <= MESSAGE_BYTES_MAX,
                "the halt message is too long"
            );
        }
        Ok(PushAction::PushBefore(rejected)) => {
            assert!(
                base.offset < rejected && rejected < next.offset,
                "no record precedes the rejected one"
            );
        }
        Ok(PushAction::AcceptedNothing | PushAction::StartOver | PushAction::Wait(_)) => {}
        Err(violation) => assert!(!violation.to_string().is_empty()),
    }
}

/// Consumes a number. Most are small, so that two of them are often equal.
fn take_number(rest: &mut &[u8]) -> u64 {
    match rest.try_get_u8().unwrap_or(0) {
        255 => u64::MAX,
        254 => rest.try_get_u64_le().unwrap_or(0),
        small => small.into(),
    }
}

fn take_position(rest: &mut &[u8]) -> Position {
    let stream_id = take_number(rest);
    let epoch = u64::from(rest.try_get_u8().unwrap_or(0));
    Position {
        stream_id,
        epoch,
        offset: take_number(rest),
    }
}

pyramid_protocol::fuzz_corpus_test!();
