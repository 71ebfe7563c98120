//! [`Watermark`]: how far the rows that a handler has published for one input are sent. This module
//! performs no I/O.
//!
//! The output stream has each watermark in a cursor, which the append of the rows sets. The watermark
//! thus outlives the database, and a recovery of the Writer takes it back together with the records.
//! See `docs/decisions/0072-repeated-outputs.md`.
//!
//! ```text
//! outbox-sent-SUBSCRIPTION:STREAM           the watermark of an Exclusive subscription
//! outbox-sent-SUBSCRIPTION:STREAM#IDENTITY  that of one database of a Broadcast subscription
//! outbox-sent-SUBSCRIPTION#several          says that a new database is one of several
//! ```
//!
//! A value is `STREAM_ID:EPOCH:SENDER`, and then `NEXT[.PUSH[.GAP]]` for each shard. `done` is `NEXT` minus
//! `GAP`, or 0 if `GAP` is `*`.

mod verdict;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use pyramid_protocol::limits::{CURSOR_VALUE_BYTES_MAX, PROBE_OFFSET};
use pyramid_protocol::outbox::{WATERMARK_PREFIX, is_watermark};
use pyramid_protocol::pb::v1::Cursor;
use pyramid_protocol::shard::Shard;
use pyramid_sql::cause::Link;

pub(crate) use self::verdict::{Judgement, Verdict, Withholding};
use crate::cause::{Lineage, SLOT_COUNT, of_shard};

/// How far the rows for the records of one slot are sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Slot {
    /// All rows for records before this offset are sent.
    done: u64,
    /// No row for a record from this offset on is sent.
    next: u64,
    /// The last push that has sent a row.
    push: Option<u32>,
}

impl Slot {
    /// A slot for whose records any row may have been sent.
    const UNKNOWN: Self = Self {
        done: 0,
        next: PROBE_OFFSET,
        push: None,
    };

    fn parse(text: &str) -> Option<Self> {
        let mut fields = text.splitn(3, '.');
        let next: u64 = fields.next()?.parse().ok()?;
        let push = fields.next().filter(|it| !it.is_empty());
        let push = push.map(|it| u32::from_str_radix(it, 16));
        let done = match fields.next() {
            None => next,
            Some("*") => 0,
            Some(gap) => next.checked_sub(gap.parse().ok()?)?,
        };
        let push = push.transpose().ok()?;
        Some(Self { done, next, push })
    }

    /// Without `has_gap`, the text is shorter, and forgets `done` if that differs from `next`.
    fn format(self, has_gap: bool) -> String {
        let push = self.push.map(|it| format!("{it:x}")).unwrap_or_default();
        let gap = match self.next - self.done {
            0 => String::new(),
            gap if has_gap && self.done > 0 => gap.to_string(),
            _ => "*".to_owned(),
        };
        let text = format!("{}.{push}.{gap}", self.next);
        text.trim_end_matches('.').to_owned()
    }

    fn merge(self, other: Self) -> Self {
        let further = if other.next > self.next { other } else { self };
        let done = self.done.max(other.done);
        Self { done, ..further }
    }
}

/// How far the rows for one input are sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watermark {
    lineage: Lineage,
    /// The start of the identity of the database that has sent the last row.
    sender: String,
    slots: [Slot; SLOT_COUNT],
}

impl Watermark {
    fn filled(lineage: Lineage, slot: Slot) -> Self {
        Self {
            lineage,
            sender: String::new(),
            slots: [slot; SLOT_COUNT],
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let (lineage, shards) = text.split_once(' ')?;
        let (stream_id, rest) = lineage.split_once(':')?;
        let (epoch, sender) = rest.split_once(':')?;
        let lineage = Lineage {
            stream_id: stream_id.parse().ok()?,
            epoch: epoch.parse().ok()?,
        };
        let shards: Vec<_> = shards.split(' ').map(Slot::parse).collect::<Option<_>>()?;
        let slots: Vec<_> = shards.iter().copied().cycle().take(SLOT_COUNT).collect();
        let slots = slots.try_into().ok()?;
        (SLOT_COUNT.is_multiple_of(shards.len())).then(|| Self {
            lineage,
            sender: sender.to_owned(),
            slots,
        })
    }

    fn format(&self) -> String {
        let repeats = |count: &usize| {
            self.slots
                .iter()
                .skip(*count)
                .eq(self.slots.iter().take(SLOT_COUNT - count))
        };
        let counts = (0..SLOT_COUNT.ilog2()).map(|it| 1 << it);
        let shard_count = { counts }.find(repeats).unwrap_or(SLOT_COUNT);
        let format = |has_gaps| {
            let mut text = format!(
                "{}:{}:{}",
                self.lineage.stream_id, self.lineage.epoch, self.sender
            );
            for slot in self.slots.iter().take(shard_count) {
                write!(text, " {}", slot.format(has_gaps)).ok();
            }
            text
        };
        let exact = Some(format(true)).filter(|it| it.len() <= CURSOR_VALUE_BYTES_MAX);
        exact.unwrap_or_else(|| format(false))
    }

    /// Returns the stream and the epoch to which the offsets refer.
    #[must_use]
    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// Returns the watermark in the offsets of another lineage. What no link explains becomes unknown.
    #[must_use]
    pub fn translate(&self, lineage: Lineage, links: &[Link]) -> Self {
        let link = self.lineage.link_in(links);
        let slots = self.slots.map(|slot| match link {
            _ if self.lineage == lineage => slot,
            Some(link) => Slot {
                done: link.translate(slot.done),
                next: link.translate(slot.next),
                push: None,
            },
            // A recovery reuses offsets, but moves no record to a higher one.
            None if self.lineage.stream_id == lineage.stream_id => Slot { done: 0, ..slot },
            None => Slot::UNKNOWN,
        });
        Self {
            lineage,
            sender: self.sender.clone(),
            slots,
        }
    }

    /// Returns the offsets at which a push of this shard should end, so that its rows are either all
    /// repeats or all new.
    pub fn cuts(&self, shard: Shard) -> impl Iterator<Item = u64> {
        of_shard(&self.slots, shard).flat_map(|it| [it.done, it.next])
    }

    fn merge(mut self, other: &Self) -> Self {
        for (slot, other) in self.slots.iter_mut().zip(other.slots) {
            *slot = slot.merge(other);
        }
        self
    }
}

/// The values of a stream's cursors for watermarks, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Watermarks(BTreeMap<String, String>);

impl Watermarks {
    /// Selects the watermarks among the cursors of a stream.
    #[must_use]
    pub fn new(cursors: &[Cursor]) -> Self {
        let own = cursors.iter().filter(|it| is_watermark(&it.name));
        Self(own.map(|it| (it.name.clone(), it.value.clone())).collect())
    }

    /// Returns each watermark with its input, which is `SUBSCRIPTION:STREAM`.
    pub fn iter(&self) -> impl Iterator<Item = (&str, Watermark)> {
        let parsed = self.0.iter().map(|(name, it)| (name, Watermark::parse(it)));
        parsed.filter_map(|(name, watermark)| Some((input_of(name), watermark?)))
    }

    /// Returns the names of the cursors, each with its input and its value.
    pub(crate) fn cursors(&self) -> impl Iterator<Item = (&str, &str, &str)> {
        let cursors = self.0.iter();
        cursors.map(|(name, value)| (name.as_str(), input_of(name), value.as_str()))
    }

    /// Takes over the values that an append has stored.
    pub(crate) fn extend(&mut self, values: impl IntoIterator<Item = (String, String)>) {
        self.0.extend(values);
    }
}

/// Returns the name of the cursor for an input, or for a subscription.
pub(crate) fn cursor_name(input: &str, suffix: Option<&str>) -> String {
    match suffix {
        Some(suffix) => format!("{WATERMARK_PREFIX}{input}#{suffix}"),
        None => format!("{WATERMARK_PREFIX}{input}"),
    }
}

/// Returns the name of the cursor which says that a subscription has several databases.
pub(crate) fn several_cursor_name(subscription: &str) -> String {
    cursor_name(subscription, Some("several"))
}

fn input_of(cursor_name: &str) -> &str {
    let name = cursor_name.strip_prefix(WATERMARK_PREFIX);
    name.and_then(|it| it.split('#').next()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_has_one_entry_for_each_shard() {
        for text in [
            "7:0:a 100.1a",
            "7:3:a 0 100.1a.10",
            "7:3:a 5..* 6.b.* 5..* 9",
        ] {
            assert_eq!(Watermark::parse(text).unwrap().format(), text);
        }
        assert_eq!(Watermark::parse("7:0:a 4 4").unwrap().format(), "7:0:a 4");
        for text in [
            "",
            "7:0:a",
            "7:0:a ",
            "7 1",
            "7:0:a 1 2 3",
            "7:0:a 1.a.2",
            "7:0:a 1.x",
        ] {
            assert_eq!(Watermark::parse(text), None, "{text}");
        }
    }

    #[test]
    fn largest_value_fits_into_a_cursor() {
        let lineage = Lineage {
            stream_id: PROBE_OFFSET,
            epoch: PROBE_OFFSET,
        };
        let mut watermark = Watermark::filled(lineage, Slot::UNKNOWN);
        watermark.sender = "0123abcd".to_owned();
        for (slot, done) in watermark.slots.iter_mut().zip(1..) {
            slot.done = done;
            slot.push = Some(u32::MAX);
        }
        assert!(watermark.format().len() <= CURSOR_VALUE_BYTES_MAX);
    }
}
