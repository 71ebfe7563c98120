//! The two texts that a handler on PostgreSQL passes between the pusher and Pyramid's SQL without
//! reading them: the ticket for `pyramid_begin`, and the response of `pyramid_finish`.
//!
//! `docs/internals/formats.md` describes both. Each starts with a revision of the SQL, which both sides
//! can read whatever a later revision puts after it.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::{Position, PositionToken};
use serde::Serialize;

use crate::REVISION;
use crate::cause::PushCause;

/// The start of each response.
const RESPONSE_PREFIX: &str = "pyramid ";

/// The position that a rename leaves under the old name.
pub const RENAMED_POSITION: &str = "renamed";

/// The advice for [`RENAMED_POSITION`].
pub const USE_NEW_NAME: &str = "this subscription's positions were renamed, so use its new \
    name, or rename them back with pyramid_rename; see \
    docs/guides/change-a-database.md#rename-a-subscription";

const RETURN_UNCHANGED: &str = "return the text of pyramid_finish() unchanged";

const CORRECT_POSITION: &str = "pyramid_positions has an invalid position for this cursor; see \
    docs/guides/change-a-database.md";

/// The contents of a ticket. A split has 65 cursors of up to 775 bytes, so their common start and each
/// position occur only once.
#[derive(Serialize)]
struct Ticket<'a> {
    prefix: &'a str,
    cursor: &'a str,
    base: Option<PositionToken>,
    next: PositionToken,
    /// The cursors that get each position.
    positions: BTreeMap<String, Vec<&'a str>>,
    timeout_ms: u32,
    nonce: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    checks: Option<&'a Checks>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cause: Option<&'a PushCause>,
}

/// What a ticket asks of the SQL beyond the push itself. Most tickets have none, because it costs
/// the database more statements.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Checks {
    /// Identifies the handler, and is stored with the position.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub handler: Option<String>,
    /// The other subscriptions of the same Pod. Their positions are never those of a former name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub siblings: Vec<String>,
    /// The first copied offset of each stream of which this stream is a copy, by that stream's id.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sources: BTreeMap<u64, u64>,
    /// The other streams that the pusher still delivers. Only the advice for a refusal needs them.
    #[serde(skip)]
    pub listed_sources: Vec<u64>,
    /// The stream's first offset, if the subscription starts at the earliest record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_offset: Option<u64>,
    /// How long `pyramid_begin` keeps its connection busy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pause_ms: Option<u32>,
}

/// Returns the ticket of a push, or `None` if a position is invalid. The response repeats `nonce`.
#[must_use]
pub fn encode(
    push: &pb::PushRequest,
    nonce: u32,
    checks: Option<&Checks>,
    cause: Option<&PushCause>,
) -> Option<String> {
    let token = |at: pb::Position| Position::try_from(at).ok().map(PositionToken);
    let cursors = push.positions.keys();
    let prefix = cursors.fold(push.cursor.as_str(), |it, other| common_prefix(it, other));
    let mut positions: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (cursor, at) in &push.positions {
        let suffixes = positions.entry(token(*at)?.to_string()).or_default();
        suffixes.push(cursor.strip_prefix(prefix)?);
    }
    let ticket = Ticket {
        prefix,
        cursor: push.cursor.strip_prefix(prefix)?,
        base: match push.base {
            Some(base) => Some(token(base)?),
            None => None,
        },
        next: token(push.next?)?,
        positions,
        timeout_ms: push.timeout_ms,
        nonce: format!("{nonce:08x}"),
        checks,
        cause,
    };
    let encoded = BASE64_STANDARD.encode(serde_json::to_vec(&ticket).ok()?);
    Some(format!("{REVISION}.{encoded}"))
}

fn common_prefix<'a>(text: &'a str, other: &str) -> &'a str {
    let pairs = text.bytes().zip(other.bytes());
    let len = pairs.take_while(|(a, b)| a == b).count();
    text.split_at(text.floor_char_boundary(len)).0
}

/// A response of `pyramid_finish`.
#[derive(Debug, PartialEq)]
pub struct SqlResponse {
    /// The revision that is installed in the database.
    pub revision: u32,
    /// What `pyramid_begin` has decided.
    pub outcome: Outcome,
    /// The nonce of the ticket that `pyramid_begin` has read in the same transaction.
    pub nonce: Option<u32>,
}

/// What `pyramid_begin` has decided about a push.
#[derive(Debug, PartialEq)]
pub enum Outcome {
    /// `Accepted` or `WrongOffset`.
    Result(PushResult),
    /// The ticket needs a newer revision.
    Outdated,
    /// A first push was refused, because its records were applied under another name.
    Elsewhere {
        /// The id of the stream in the other position.
        stream_id: u64,
        /// The name of that position, without a shard. It ends in `#start` if the refusal is for a replay
        /// whose first start is unknown.
        name: String,
    },
}

/// Returns the response in an HTTP body, if it has one. Frameworks send a text either as it is or as a
/// JSON string.
#[must_use]
pub fn response_in_body(body: &[u8]) -> Option<String> {
    let text = serde_json::from_slice(body).ok();
    let text = text.or_else(|| Some(str::from_utf8(body).ok()?.trim().to_owned()));
    text.filter(|it| it.starts_with(RESPONSE_PREFIX))
}

/// Parses a response.
///
/// # Errors
///
/// Returns advice for the application's developer if the text is not a valid response.
pub fn parse_response(text: &str) -> Result<SqlResponse, &'static str> {
    let position = |text: &str| {
        let token = text.parse::<PositionToken>();
        token.map(|token| Some(pb::Position::from(token.0)))
    };
    let fields = text.strip_prefix(RESPONSE_PREFIX);
    let (revision, outcome) = fields
        .and_then(|it| it.split_once(' '))
        .ok_or(RETURN_UNCHANGED)?;
    let nonce = outcome.rsplit_once(" #");
    let nonce = nonce.and_then(|(rest, it)| Some((rest, u32::from_str_radix(it, 16).ok()?)));
    let outcome = nonce.map_or(outcome, |(rest, _)| rest);
    let wrong_offset =
        |stored| Outcome::Result(PushResult::WrongOffset(pb::WrongOffset { stored }));
    let outcome = match outcome.split_once(' ') {
        None if outcome == "outdated" => Outcome::Outdated,
        None if outcome == "stored" => wrong_offset(None),
        Some(("stored", RENAMED_POSITION)) => return Err(USE_NEW_NAME),
        Some(("stored", stored)) => wrong_offset(position(stored).map_err(|_| CORRECT_POSITION)?),
        Some(("accepted", next)) => Outcome::Result(PushResult::Accepted(pb::Accepted {
            next: position(next).map_err(|_| RETURN_UNCHANGED)?,
        })),
        Some(("elsewhere", other)) => {
            let (stream_id, name) = other.split_once(' ').ok_or(RETURN_UNCHANGED)?;
            Outcome::Elsewhere {
                stream_id: stream_id.parse().map_err(|_| RETURN_UNCHANGED)?,
                name: name.to_owned(),
            }
        }
        Some(_) | None => return Err(RETURN_UNCHANGED),
    };
    Ok(SqlResponse {
        revision: revision.parse().map_err(|_| RETURN_UNCHANGED)?,
        outcome,
        nonce: nonce.map(|(_, nonce)| nonce),
    })
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::limits::{CURSOR_NAME_BYTES_MAX, PROBE_OFFSET, SHARDS_MAX};
    use serde_json::{Value, json};

    use super::*;

    /// The documented limit. Common servers allow 8 KiB for one header, or for all together.
    const TICKET_BYTES_MAX: usize = 4 << 10;

    fn at(offset: u64) -> pb::Position {
        pb::Position {
            stream_id: 7,
            epoch: 1,
            offset,
        }
    }

    #[test]
    fn ticket_has_the_revision_and_all_positions() {
        let positions = [("s:é", at(9)), ("s:è#0/2", at(3)), ("s:è#1/2", at(4))];
        let push = pb::PushRequest {
            cursor: "s:é".to_owned(),
            next: Some(at(3)),
            positions: positions.map(|(name, at)| (name.to_owned(), at)).into(),
            timeout_ms: 30_000,
            ..pb::PushRequest::default()
        };
        let checks = Checks {
            sources: [(6, 60)].into(),
            listed_sources: vec![6],
            first_offset: Some(2),
            ..Checks::default()
        };
        let ticket = encode(&push, 26, Some(&checks), None).unwrap();
        let json = BASE64_STANDARD.decode(ticket.strip_prefix(&format!("{REVISION}.")).unwrap());
        assert_eq!(
            serde_json::from_slice::<Value>(&json.unwrap()).unwrap(),
            json!({
                "prefix": "s:", "cursor": "é", "base": null, "next": "7:1:3", "timeout_ms": 30_000,
                "positions": {"7:1:3": ["è#0/2"], "7:1:4": ["è#1/2"], "7:1:9": ["é"]},
                "nonce": "0000001a", "checks": {"sources": {"6": 60}, "first_offset": 2},
            })
        );
    }

    #[test]
    fn ticket_of_the_largest_split_fits_a_header() {
        // JSON doubles a quote.
        let cursor = "\"".repeat(CURSOR_NAME_BYTES_MAX);
        let longest = |offset| pb::Position {
            stream_id: PROBE_OFFSET,
            epoch: PROBE_OFFSET,
            offset,
        };
        let next = longest(PROBE_OFFSET - 1_000);
        let shards = (0..SHARDS_MAX).map(|index| (format!("{cursor}#{index}/{SHARDS_MAX}"), next));
        let marker = (cursor.clone(), longest(PROBE_OFFSET - 1));
        let push = pb::PushRequest {
            cursor: cursor.clone(),
            base: Some(next),
            next: Some(next),
            positions: shards.chain([marker]).collect(),
            timeout_ms: u32::MAX,
            ..pb::PushRequest::default()
        };
        let ticket = encode(&push, u32::MAX, None, None).unwrap();
        assert!(ticket.len() <= TICKET_BYTES_MAX, "{}", ticket.len());
        assert!(ticket.bytes().all(|it| it.is_ascii_graphic()));
    }

    #[test]
    fn response_has_a_revision_and_an_outcome() {
        let accepted = PushResult::Accepted(pb::Accepted { next: Some(at(3)) });
        let wrong = |stored| Outcome::Result(PushResult::WrongOffset(pb::WrongOffset { stored }));
        let elsewhere = Outcome::Elsewhere {
            stream_id: 7,
            name: "a #b:c".to_owned(),
        };
        for (text, outcome, nonce) in [
            ("accepted 7:1:3 #1a", Outcome::Result(accepted), Some(26)),
            ("stored 7:1:3", wrong(Some(at(3))), None),
            ("stored #1a", wrong(None), Some(26)),
            ("outdated", Outcome::Outdated, None),
            ("elsewhere 7 a #b:c #1a", elsewhere, Some(26)),
        ] {
            let expected = SqlResponse {
                revision: 12,
                outcome,
                nonce,
            };
            assert_eq!(parse_response(&format!("pyramid 12 {text}")), Ok(expected));
        }
    }

    #[test]
    fn invalid_response_gets_advice() {
        for (text, advice) in [
            ("", RETURN_UNCHANGED),
            ("pyramid x stored", RETURN_UNCHANGED),
            ("pyramid 1 accepted", RETURN_UNCHANGED),
            ("pyramid 1 accepted 7:1:3,", RETURN_UNCHANGED),
            ("pyramid 1 stored ", CORRECT_POSITION),
            ("pyramid 1 stored 42", CORRECT_POSITION),
            ("pyramid 1 stored renamed", USE_NEW_NAME),
        ] {
            assert_eq!(parse_response(text), Err(advice), "{text}");
        }
    }

    #[test]
    fn body_is_the_text_or_a_json_string() {
        for body in ["pyramid 1 stored\n", " \"pyramid 1 stored\"\n"] {
            let text = response_in_body(body.as_bytes());
            assert_eq!(text.as_deref(), Some("pyramid 1 stored"));
        }
        for body in ["", "OK", "\"OK\"", "[\"pyramid 1 stored\"]"] {
            assert_eq!(response_in_body(body.as_bytes()), None, "{body}");
        }
    }
}
