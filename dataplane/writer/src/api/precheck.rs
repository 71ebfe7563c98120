//! Checks the permission for a large request of a session from its first bytes, so that the Writer
//! buffers nothing large for a client without one. The handlers still make the decision that counts.

use std::sync::Arc;

use prost::decode_length_delimiter;
use pyramid_protocol::limits::STREAM_NAME_BYTES_MAX;
use pyramid_protocol::pb::v1::{self as pb, Refusal};

use crate::api::attach::find_subscription;
use crate::api::limits::{Precheck, PrecheckOutcome, with_prefix};
use crate::api::streams::parse_name;
use crate::member::{Member, refusals};
use crate::permissions::{AccessDecision, Caller, Permission};

/// The tag of field 1 with a length: `stream`, `hello` and `subscription`.
const FIELD_1_TAG: u8 = 1 << 3 | 2;

/// Reduces an append without permission to its stream. The session then refuses it in its turn, and
/// stays open for other streams. If the permission exists by then, the refusal is retryable.
pub(super) fn append(member: Arc<Member>, caller: Caller) -> Precheck {
    Box::new(move |head, _is_first| {
        let name = leading_name(head).ok_or_else(|| missing_name("its stream"))?;
        let is_allowed = parse_name(name).is_ok_and(|name| {
            member.view.read(|state, _| {
                state.stream_by_name(&name).is_some_and(|stream| {
                    caller.access(Permission::Append, stream) == AccessDecision::Allowed
                })
            })
        });
        if is_allowed {
            return Ok(PrecheckOutcome::Read);
        }
        Ok(PrecheckOutcome::Replace(with_prefix(&pb::AppendRequest {
            stream: name.to_owned(),
            ..pb::AppendRequest::default()
        })))
    })
}

/// Checks the hello of an `Attach` call. Later requests are read only if it was accepted.
pub(super) fn attach(member: Arc<Member>, caller: Caller) -> Precheck {
    Box::new(move |head, is_first| {
        if is_first {
            let name = enter_field_1(head)
                .and_then(|(_, hello)| leading_name(hello))
                .ok_or_else(|| missing_name("the subscription, in a hello"))?;
            member
                .view
                .read(|state, _| find_subscription(state, &caller, name).map(drop))?;
        }
        Ok(PrecheckOutcome::Read)
    })
}

/// Returns the length of field 1 and the bytes from its content on, if `head` starts with it.
fn enter_field_1(head: &[u8]) -> Option<(usize, &[u8])> {
    let mut rest = head.strip_prefix(&[FIELD_1_TAG])?;
    let len = decode_length_delimiter(&mut rest).ok()?;
    Some((len, rest))
}

fn leading_name(head: &[u8]) -> Option<&str> {
    let (len, rest) = enter_field_1(head)?;
    str::from_utf8(rest.get(..len)?).ok()
}

fn missing_name(what: &str) -> Refusal {
    refusals::bad_request(format!(
        "a large request must start with the name of {what}; set a name of at most \
         {STREAM_NAME_BYTES_MAX} bytes, and encode the fields in the order of their numbers"
    ))
}
