//! Bounds the counts and lengths in a request before it is decoded.
//!
//! The size of a message does not bound its memory: an empty entry of a list has two bytes, and can
//! decode to hundreds. `build.rs` therefore derives a [`Schema`] for every request from the `.proto`
//! files and the tables below. Every generated server checks it in its codec, and a call that bypasses
//! tonic calls [`Schema::check`] itself. A list without a bound does not compile, and neither does a
//! recursive message.
//!
//! The bounds are twice the [limits] of the API, or more. A request that is just over
//! a limit thus reaches its handler, which gives advice and keeps the session open.

use std::any::Any;

use bytes::Bytes;
use prost::encoding::{WireType, decode_key, decode_varint};
use tonic::Status;

use crate::codec::Bounded;
use crate::limits;
use crate::pb::v1::{self as pb, Reason, Refusal};

/// The maximum number of entries of each list and map.
#[rustfmt::skip]
macro_rules! count_max {
    (AttachHello.leases) => { 2 * limits::SUBSCRIPTION_STREAMS_MAX };
    (AttachReport.streams) => { 2 * limits::SUBSCRIPTION_STREAMS_MAX };
    (CheckErasureRequest.keys) => { 2 * limits::ERASURE_SELECTORS_MAX };
    (CursorUpdate.others) => { 2 * limits::CURSOR_OTHERS_MAX };
    (EraseRequest.$list:ident) => { 2 * limits::ERASURE_SELECTORS_MAX };
    (ReadRequest.chunk_versions) => { 2 * limits::CHUNK_VERSIONS_MAX };
    (WaitForFlushRequest.streams) => { 2 * limits::WATCH_STREAMS_MAX };
    (WatchRequest.streams) => { 2 * limits::WATCH_STREAMS_MAX };
    (ChangeMembershipRequest.voters) => { 2 * limits::MEMBERS_MAX };
    (PutStreamsRequest.streams) => { TRUSTED_ENTRIES_MAX };
    (PutSubscriptionsRequest.subscriptions) => { TRUSTED_ENTRIES_MAX };
    (PutSubscription.service_accounts) => { 2 * limits::IDENTITIES_MAX };
    (PutSubscription.skips) => { 2 * limits::SKIPS_MAX };
    (PutSubscription.streams) => { 2 * limits::SUBSCRIPTION_STREAMS_MAX };
    (StreamPermissions.$list:ident) => { 2 * limits::IDENTITIES_MAX };
    (AppendEntriesRequest.entries) => { TRUSTED_ENTRIES_MAX };
    (RaftHeader.ancestor_epochs) => { TRUSTED_ENTRIES_MAX };
    ($($field:tt)*) => { compile_error!(concat!("add ", stringify!($($field)*), " to count_max")) };
}

/// The maximum length of each `string` and `bytes` field, in bytes.
#[rustfmt::skip]
macro_rules! len_max {
    (AppendRequest.records) => { WHOLE_MESSAGE };
    (AppendRequest.compressed_records) => { WHOLE_MESSAGE };
    (IssueRequest.$field:ident) => { 64 << 10 };
    (InstallSnapshotRequest.descriptor) => { WHOLE_MESSAGE };
    (RaftEntry.payload) => { WHOLE_MESSAGE };
    (RaftHeader.report) => { 256 << 10 };
    (VoteRequest.padding) => { WHOLE_MESSAGE };
    ($($field:tt)*) => { FIELD_BYTES_MAX };
}

/// The default maximum length of a field: twice the longest key, identity or cursor value.
pub const FIELD_BYTES_MAX: usize = 4 << 10;

/// Only the server's message size limits the field. Decoding does not copy it.
pub const WHOLE_MESSAGE: usize = usize::MAX;

/// The maximum length of a list that has no limit in the API, and that only administrators or
/// replicas can send.
const TRUSTED_ENTRIES_MAX: usize = 1 << 15;

/// The maximum memory of a decoded request. It limits lists within lists, whose bounds multiply.
const DECODED_BYTES_MAX: usize = 32 << 20;

/// The maximum number of fields in one message that only a later version knows.
const UNKNOWN_FIELDS_MAX: usize = 64;

/// The maximum number of fields that a message declares.
const FIELDS_MAX: usize = 24;

/// The maximum length of a field's tag together with its length or its number.
const FIELD_OVERHEAD_BYTES_MAX: usize = 15;

/// The size that stands for an entry of a map. Four of them cover a node of a `BTreeMap`.
const MAP_ENTRY_BYTES: usize = 160;

/// The smallest allocation of a `String`.
const TEXT_BYTES_MIN: usize = 8;

include!(concat!(env!("OUT_DIR"), "/bounds.rs"));

/// The request of both methods of `grpc.health.v1.Health`.
const HEALTH_CHECK_REQUEST: Schema = Schema::new(
    "HealthCheckRequest",
    size_of::<String>(),
    &[Field::new("service", 1, 1, Kind::Text(FIELD_BYTES_MAX))],
);

/// The fields of a message, with their bounds.
#[derive(Debug)]
pub struct Schema {
    /// The name of the message.
    pub name: &'static str,
    /// The size of the decoded struct.
    struct_bytes: usize,
    /// The fields that this version knows.
    pub fields: &'static [Field],
}

/// One field of a [`Schema`].
#[derive(Debug)]
pub struct Field {
    /// The name in the `.proto` file.
    pub name: &'static str,
    /// The field number.
    pub number: u32,
    /// How often the field may occur, which is 1 unless it is a list or a map.
    pub count_max: usize,
    /// The type of its values.
    pub kind: Kind,
}

/// The type of a [`Field`].
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// A number, enum or `bool` with this encoding.
    Number(WireType),
    /// A `string` of at most this many bytes, which decoding copies.
    Text(usize),
    /// At most this many `bytes`. They share the buffer of the request, and keep all of it alive.
    Bytes(usize),
    /// A message or an entry of a map.
    Message(&'static Schema),
}

/// Returns the schema of a method's requests, or `None` if no Pyramid program serves `path`.
#[must_use]
pub fn of_method(path: &str) -> Option<&'static Schema> {
    if path.starts_with("/grpc.health.v1.Health/") {
        return Some(&HEALTH_CHECK_REQUEST);
    }
    let found = METHODS.iter().find(|(known, _)| *known == path);
    found.map(|(_, schema)| *schema)
}

impl Schema {
    const fn new(name: &'static str, struct_bytes: usize, fields: &'static [Field]) -> Self {
        assert!(fields.len() <= FIELDS_MAX, "raise FIELDS_MAX");
        Self {
            name,
            struct_bytes,
            fields,
        }
    }

    /// Checks an encoded request, and returns the most bytes that the decoded one occupies besides
    /// `request` itself. Records are skipped without being read.
    ///
    /// # Errors
    ///
    /// Returns `INVALID` for the first violation. A request that passes can still fail to decode.
    pub fn check(&self, request: &[u8]) -> Result<usize, Refusal> {
        // Prost drops unknown fields. If a later release adds a condition, this one would write the
        // append without it, and report success.
        let is_append = self.name == APPEND_REQUEST.name;
        self.walk(request, if is_append { 0 } else { UNKNOWN_FIELDS_MAX })
    }

    /// Returns the length of the longest message within the bounds, with room for an unknown field.
    #[must_use]
    pub fn encoded_len_max(&self) -> usize {
        let lens = self.fields.iter().map(|field| {
            let len = match field.kind {
                Kind::Number(_) => 0,
                Kind::Text(len_max) | Kind::Bytes(len_max) => len_max,
                Kind::Message(schema) => schema.encoded_len_max(),
            };
            len.saturating_add(FIELD_OVERHEAD_BYTES_MAX)
                .saturating_mul(field.count_max)
        });
        lens.fold(FIELD_BYTES_MAX, usize::saturating_add)
    }

    fn walk(&self, mut rest: &[u8], unknown_max: usize) -> Result<usize, Refusal> {
        let message = self.name;
        let malformed = || {
            invalid(format!(
                "{message} is malformed; encode it with code generated from the .proto files"
            ))
        };
        let mut counts = [0_usize; FIELDS_MAX];
        let mut unknown_count = 0;
        let mut decoded_bytes = 0;
        while !rest.is_empty() {
            let (number, wire_type, content) = take_field(&mut rest).ok_or_else(malformed)?;
            let mut known = self.fields.iter().zip(&mut counts);
            let Some((field, count)) = known.find(|(field, _)| field.number == number) else {
                unknown_count += 1;
                if unknown_count > unknown_max {
                    return Err(invalid(format!(
                        "this version does not know field {number} of {message}; leave it unset, or \
                         upgrade the Writer and the pusher"
                    )));
                }
                continue;
            };
            let Field {
                name, count_max, ..
            } = *field;
            let list_bytes_before = field.list_bytes(*count);
            *count += field
                .count_values(wire_type, content)
                .ok_or_else(malformed)?;
            if *count > count_max {
                return Err(invalid(format!(
                    "{message}.{name} has too many values; send fewer"
                )));
            }
            let len = content.len();
            decoded_bytes += field.list_bytes(*count) - list_bytes_before;
            decoded_bytes += match field.kind {
                Kind::Text(len_max) | Kind::Bytes(len_max) if len > len_max => {
                    return Err(invalid(format!(
                        "{message}.{name} is too long, with {len} bytes; shorten it"
                    )));
                }
                Kind::Number(_) | Kind::Bytes(_) => 0,
                Kind::Text(_) => len.max(TEXT_BYTES_MIN),
                Kind::Message(schema) => schema.walk(content, unknown_max)?,
            };
            if decoded_bytes > DECODED_BYTES_MAX {
                return Err(invalid(format!(
                    "{message} needs more than {DECODED_BYTES_MAX} bytes of memory; split it"
                )));
            }
        }
        Ok(decoded_bytes)
    }
}

impl Field {
    const fn new(name: &'static str, number: u32, count_max: usize, kind: Kind) -> Self {
        Self {
            name,
            number,
            count_max,
            kind,
        }
    }

    /// Returns the number of values in one occurrence, or `None` if it has the wrong wire type.
    fn count_values(&self, wire_type: WireType, content: &[u8]) -> Option<usize> {
        let is_delimited = wire_type == WireType::LengthDelimited;
        match self.kind {
            Kind::Number(encoding) if is_delimited && self.count_max > 1 => {
                let packed = match fixed_len(encoding) {
                    Some(len) => content.len() / len,
                    None => content.iter().filter(|byte| **byte < 0x80).count(),
                };
                // An empty run counts too, so that it cannot be repeated without end.
                Some(packed.max(1))
            }
            Kind::Number(encoding) => (wire_type == encoding).then_some(1),
            Kind::Text(_) | Kind::Bytes(_) | Kind::Message(_) => is_delimited.then_some(1),
        }
    }

    /// Returns the size of the `Vec` for `count` values, which starts with four and then doubles.
    fn list_bytes(&self, count: usize) -> usize {
        if self.count_max == 1 || count == 0 {
            return 0;
        }
        let value_bytes = match self.kind {
            Kind::Number(_) => size_of::<u64>(),
            Kind::Text(_) => size_of::<String>(),
            Kind::Bytes(_) => size_of::<Bytes>(),
            Kind::Message(schema) => schema.struct_bytes,
        };
        count.next_power_of_two().max(4) * value_bytes
    }
}

/// Consumes one field, and returns its number, its wire type and its content, which is empty for a
/// varint. Groups count as malformed, because proto3 has none.
fn take_field<'a>(rest: &mut &'a [u8]) -> Option<(u32, WireType, &'a [u8])> {
    let (number, wire_type) = decode_key(rest).ok()?;
    let len = match wire_type {
        WireType::Varint => decode_varint(rest).ok().map(|_| 0)?,
        WireType::LengthDelimited => usize::try_from(decode_varint(rest).ok()?).ok()?,
        WireType::ThirtyTwoBit | WireType::SixtyFourBit => fixed_len(wire_type)?,
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    Some((number, wire_type, rest.split_off(..len)?))
}

fn fixed_len(wire_type: WireType) -> Option<usize> {
    match wire_type {
        WireType::ThirtyTwoBit => Some(4),
        WireType::SixtyFourBit => Some(8),
        WireType::Varint
        | WireType::LengthDelimited
        | WireType::StartGroup
        | WireType::EndGroup => None,
    }
}

type AnyDecoder = fn(Bytes) -> Option<Box<dyn Any>>;

fn decode_any<T: prost::Message + Default + 'static>(request: Bytes) -> Option<Box<dyn Any>> {
    Some(Box::new(T::decode(request).ok()?))
}

fn invalid(message: String) -> Refusal {
    Refusal::new(Reason::Invalid, message)
}

/// The Writer's `tests/it/allocations.rs` tests the edge and the memory of every field.
#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[track_caller]
    fn assert_refused(schema: &Schema, request: &[u8], expected: &str) {
        let refusal = schema.check(request).unwrap_err();
        assert_eq!(refusal.reason(), Reason::Invalid);
        assert!(refusal.message.contains(expected), "{}", refusal.message);
    }

    #[test]
    fn unknown_field_of_an_append_is_refused_at_any_depth() {
        let cases: [(&[u8], &str); 5] = [
            (&[0x50, 0], "field 10 of AppendRequest"),
            (&[0x22, 2, 0x20, 0], "field 4 of Position"),
            (&[0x2a, 2, 0x20, 0], "field 4 of Producer"),
            (&[0x3a, 2, 0x20, 0], "field 4 of Position"),
            (&[0x42, 2, 0x28, 0], "field 5 of CursorUpdate"),
        ];
        for (request, expected) in cases {
            assert!(pb::AppendRequest::decode(request).is_ok(), "{expected}");
            assert_refused(&APPEND_REQUEST, request, expected);
        }
    }

    #[test]
    fn other_requests_may_have_some_unknown_fields() {
        let unknown = |count| [0x78, 1].repeat(count);
        assert_eq!(WATCH_REQUEST.check(&unknown(UNKNOWN_FIELDS_MAX)), Ok(0));
        assert_refused(&WATCH_REQUEST, &unknown(UNKNOWN_FIELDS_MAX + 1), "field 15");
    }

    #[test]
    fn groups_wrong_types_and_cut_fields_are_malformed() {
        for request in [[0x7b, 0x7c], [0x08, 0], [0x12, 0], [0x0a, 1], [0x10, 0x80]] {
            assert_refused(&READ_REQUEST, &request, "malformed");
        }
    }

    #[test]
    fn packed_and_single_values_are_counted_together() {
        let packed = pb::ReadRequest {
            chunk_versions: vec![u32::MAX; limits::CHUNK_VERSIONS_MAX],
            ..Default::default()
        };
        let full = packed.encode_to_vec().repeat(2);
        assert!(READ_REQUEST.check(&full).is_ok());
        for more in [&[0x40, 1][..], &[0x42, 1, 1], &[0x42, 0]] {
            assert_refused(&READ_REQUEST, &[&full[..], more].concat(), "too many");
        }
    }

    #[test]
    fn lists_within_lists_are_bounded_together() {
        let put = pb::PutSubscription {
            skips: vec![pb::Skip::default(); limits::SKIPS_MAX],
            ..Default::default()
        };
        let put_bytes = PUT_SUBSCRIPTION.check(&put.encode_to_vec()).unwrap();
        let list = &PUT_SUBSCRIPTIONS_REQUEST.fields[1];
        let fits = |count: &usize| count * put_bytes + list.list_bytes(*count) <= DECODED_BYTES_MAX;
        let count = (1..list.count_max).take_while(fits).count();
        let mut one = Vec::new();
        prost::encoding::message::encode(list.number, &put, &mut one);
        assert!(PUT_SUBSCRIPTIONS_REQUEST.check(&one.repeat(count)).is_ok());
        assert_refused(
            &PUT_SUBSCRIPTIONS_REQUEST,
            &one.repeat(count + 1),
            "split it",
        );
    }
}
