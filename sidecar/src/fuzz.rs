//! Decoders that see foreign bytes, as functions that break if the bytes can break them.
//!
//! `make fuzz` looks for such bytes. The test here runs each function over what is kept in
//! `tests/corpus`, so that what was found stays found.

use bytes::Buf;
use pyramid_protocol::Offset;
use pyramid_protocol::pb::v1::push_response::Answer;
use pyramid_protocol::pb::v1::{Accepted, NotReady, Position, Rejected, WrongOffset};

use crate::negotiation::{Pushed, Step, next_step};

/// Takes any bytes. Panics if they break something.
pub type Target = fn(&[u8]);

/// All of this crate, by the names of their folders.
pub const TARGETS: [(&str, Target); 1] = [("answer", answer)];

/// Any answer of an application to any push: the pusher goes on where the application said that it
/// is, or has something to say about the answer.
fn answer(mut bytes: &[u8]) {
    let rest = &mut bytes;
    let (has_base, base) = (!number(rest).is_multiple_of(4), position(rest));
    let records = if has_base { number(rest) } else { 0 };
    let Ok(base) = pyramid_protocol::Position::try_from(base) else { return };
    let Some(end) = base.offset.advance(records) else { return };
    let next = pyramid_protocol::Position { offset: end, ..base };
    let pushed = Pushed { base: has_base.then_some(base), next, records };
    let named = position(rest);
    let is_there = !number(rest).is_multiple_of(4);
    let (stored, offset) = (is_there.then_some(named), named.offset);
    let answer = match number(rest) % 5 {
        0 => None,
        1 => Some(Answer::Accepted(Accepted { next: stored })),
        2 => Some(Answer::WrongOffset(WrongOffset { stored })),
        3 => Some(Answer::NotReady(NotReady { retry_after_ms: u32::from(is_there) })),
        _ => Some(Answer::Rejected(Rejected {
            offset,
            reason: String::from_utf8_lossy(rest).into_owned(),
        })),
    };
    match next_step(&pushed, answer) {
        Ok(Step::Accepted(position)) => {
            assert_eq!(Some(Position::from(position)), stored, "the application said otherwise");
            assert!(position.offset <= next.offset, "accepted what was not pushed");
            assert!(!has_base || position.offset >= base.offset, "accepted backwards");
        }
        Ok(Step::Resume(position)) => assert_eq!(Some(Position::from(position)), stored),
        Ok(Step::Halt(halt)) => {
            assert!(Offset::new(offset) < next.offset, "halted at what was not pushed");
            assert!(halt.to_string().len() < 2_000, "nobody reads that much");
        }
        Ok(Step::PushBefore(rejected)) => {
            assert!(base.offset < rejected && rejected < next.offset, "no record is before it");
        }
        Ok(Step::AcceptedNothing | Step::BeginAgain | Step::Wait(_)) => {}
        Err(nonsense) => assert!(!nonsense.to_string().is_empty()),
    }
}

/// Mostly a small one, so that two of them are often the same.
fn number(rest: &mut &[u8]) -> u64 {
    match rest.try_get_u8().unwrap_or(0) {
        255 => u64::MAX,
        254 => rest.try_get_u64_le().unwrap_or(0),
        small => small.into(),
    }
}

fn position(rest: &mut &[u8]) -> Position {
    let (stream_id, epoch) = (number(rest), u32::from(rest.try_get_u8().unwrap_or(0)));
    Position { stream_id, epoch, offset: number(rest) }
}

pyramid_protocol::fuzz_corpus_test!();
