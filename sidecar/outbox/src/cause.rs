//! [`Cause`]: the push whose handler has published a row. This module performs no I/O.
//!
//! A handler publishes for a whole push, so a cause is a range of offsets, and a replay divides the
//! same records into other ranges. The record of such a row shows its cause in a header:
//!
//! ```text
//! outbox-cause: STREAM_ID:EPOCH:START END SUBSCRIPTION:STREAM[#SHARD/COUNT]
//! ```

use std::fmt;
use std::iter::once;

use pyramid_protocol::limits::SHARDS_MAX;
use pyramid_protocol::shard::{Shard, split_cursor_name};
use pyramid_protocol::{Position, PositionToken};
use pyramid_sql::cause::{Link, PushCause};
use serde::Deserialize;

/// The number of slots. Every shard consists of whole slots, however often its stream is split.
pub(crate) const SLOT_COUNT: usize = SHARDS_MAX as usize;

/// A stream and an epoch, within which an offset names one record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lineage {
    /// The id of the stream.
    pub stream_id: u64,
    /// The Writer's epoch.
    pub epoch: u64,
}

impl From<Position> for Lineage {
    fn from(position: Position) -> Self {
        let position = pyramid_protocol::pb::v1::Position::from(position);
        Self {
            stream_id: position.stream_id,
            epoch: position.epoch,
        }
    }
}

impl Lineage {
    /// Returns the link that leads from this lineage to that of a push.
    #[must_use]
    pub fn link_in(self, links: &[Link]) -> Option<Link> {
        let is_own = |it: &&Link| (it.stream_id, it.epoch) == (self.stream_id, self.epoch);
        links.iter().find(is_own).copied()
    }
}

/// The records of one push.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    /// `SUBSCRIPTION:STREAM`.
    pub(crate) input: String,
    pub(crate) shard: Shard,
    pub(crate) lineage: Lineage,
    pub(crate) start: u64,
    pub(crate) end: u64,
}

impl Span {
    /// Parses the header `outbox-cause`.
    pub(crate) fn from_header(text: &str) -> Option<Self> {
        let mut words = text.splitn(3, ' ');
        let PositionToken(start) = words.next()?.parse().ok()?;
        let end = words.next()?.parse().ok()?;
        let (input, shard) = split_cursor_name(words.next()?)?;
        Some(Self {
            input: input.to_owned(),
            shard,
            lineage: start.into(),
            start: start.offset.get(),
            end,
        })
    }

    pub(crate) fn subscription(&self) -> &str {
        subscription_of(&self.input)
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Lineage { stream_id, epoch } = self.lineage;
        let start = self.start;
        let end = self.end;
        let input = &self.input;
        write!(f, "{stream_id}:{epoch}:{start} {end} {input}")?;
        match self.shard {
            Shard::WHOLE => Ok(()),
            shard => write!(f, "#{shard}"),
        }
    }
}

/// Returns the first part of `SUBSCRIPTION:STREAM`.
pub(crate) fn subscription_of(input: &str) -> &str {
    input.split_once(':').map_or(input, |(it, _)| it)
}

/// Returns the items of an array of slots that belong to a shard.
pub(crate) fn of_shard<T>(
    slots: impl IntoIterator<Item = T>,
    shard: Shard,
) -> impl Iterator<Item = T> {
    let slots = slots.into_iter().skip(shard.index() as usize);
    slots.step_by(shard.count().get() as usize)
}

/// Which databases count when a row is judged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The subscription has one database at a time, so a new identity is a rebuilt database.
    Exclusive,
    /// A new identity is either rebuilt or one of several, which only a person knows.
    Broadcast,
    /// Other databases publish for the same records, so only this one counts.
    OneOfSeveral,
}

/// Why a row is withheld. `withhold.sql` describes the reasons.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reason {
    Copy,
    Doubtful,
    Erased,
    Repeat,
    Unsure,
}

/// The cause of a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cause {
    /// The records of the push. Only the last row knows whether the handler has accepted fewer.
    pub(crate) span: Span,
    /// A random number that all rows of the push share.
    pub(crate) push: u32,
    /// Whether the push has no later row for the same stream.
    pub(crate) is_last: bool,
    /// The earlier names of the input, oldest first.
    pub(crate) former_inputs: Vec<String>,
    /// Whether the database is a detached copy, whose original may still use those names.
    pub(crate) is_detached: bool,
    pub(crate) scope: Scope,
    pub(crate) links: Vec<Link>,
    /// The reason for which the row was withheld, if a review has released it.
    pub(crate) released: Option<Reason>,
}

/// The column `cause`.
#[derive(Deserialize)]
struct Column {
    #[serde(flatten)]
    ticket: PushCause,
    push: String,
    cursor: String,
    position: String,
    #[serde(default)]
    former_names: Vec<String>,
    #[serde(default)]
    is_one_of_several: bool,
    #[serde(default)]
    is_detached: bool,
    accepted: Option<u64>,
    released: Option<Reason>,
}

impl Cause {
    pub(crate) fn from_column(text: &str) -> Option<Self> {
        let column: Column = serde_json::from_str(text).ok()?;
        let PushCause { start, end, .. } = column.ticket;
        let (input, shard) = split_cursor_name(&column.cursor)?;
        let PositionToken(position) = column.position.parse().ok()?;
        Some(Self {
            span: Span {
                input: input.to_owned(),
                shard,
                lineage: position.into(),
                start,
                end: column.accepted.map_or(end, |it| it.min(end)).max(start),
            },
            push: u32::from_str_radix(&column.push, 16).ok()?,
            is_last: column.accepted.is_some(),
            former_inputs: column.former_names,
            is_detached: column.is_detached,
            scope: match (column.is_one_of_several, column.ticket.is_broadcast) {
                (true, _) => Scope::OneOfSeveral,
                (false, true) => Scope::Broadcast,
                (false, false) => Scope::Exclusive,
            },
            links: column.ticket.links,
            released: column.released,
        })
    }

    /// Returns the input's first name, and then its later names.
    pub(crate) fn inputs(&self) -> impl Iterator<Item = &str> {
        let names = self.former_inputs.iter().chain(once(&self.span.input));
        names.map(String::as_str)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns the cause of the only row of a push to an Exclusive subscription without shards.
    pub(crate) fn cause(push: u32, start: u64, end: u64) -> Cause {
        Cause {
            span: Span {
                input: "billing:orders".to_owned(),
                shard: Shard::WHOLE,
                lineage: Lineage {
                    stream_id: 7,
                    epoch: 0,
                },
                start,
                end,
            },
            push,
            is_last: true,
            former_inputs: Vec::new(),
            is_detached: false,
            scope: Scope::Exclusive,
            links: Vec::new(),
            released: None,
        }
    }

    #[test]
    fn last_row_has_the_accepted_offset() {
        let column = |more: &str| {
            let known = r#""start":40,"end":50,"push":"0000001a","cursor":"billing:orders""#;
            Cause::from_column(&format!(r#"{{{known},"position":"7:0:53"{more}}}"#))
        };
        let earlier = Cause {
            is_last: false,
            ..cause(26, 40, 50)
        };
        assert_eq!(column(""), Some(earlier));
        for (accepted, end) in [(53, 50), (44, 44), (38, 40)] {
            let found = column(&format!(r#","accepted":{accepted}"#));
            assert_eq!(found, Some(cause(26, 40, end)));
        }
        assert_eq!(Cause::from_column("{}"), None);
    }

    #[test]
    fn header_has_the_whole_span() {
        for text in ["7:2:40 50 shop/billing:my orders#3/8", "7:0:0 1 a:b"] {
            assert_eq!(Span::from_header(text).unwrap().to_string(), text);
        }
        for text in ["", "7:2:40 50", "7:2 50 a:b", "7:2:40 50 a:b#8/8"] {
            assert_eq!(Span::from_header(text), None, "{text}");
        }
    }
}
