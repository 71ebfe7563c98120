//! [`GapFinder`]: finds where a stream lacks records of an outbox. This module performs no I/O.
//!
//! A placeholder has no mark. But the stream has the outbox's records in the order of the chain, so the
//! rows between the marks of two neighbouring records are exactly those whose records are gone.

use std::ops::Range;

use pyramid_protocol::pb::v1::Record;

use crate::batch::{self, OwnHeaders};

/// A record of the outbox that the stream still has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Anchor {
    /// The number of its batch.
    pub(super) number: i64,
    pub(super) mark: u128,
}

/// Records that cannot be read, between two records of the outbox. `None` is an end of the read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Gap {
    pub(super) after: Option<Anchor>,
    pub(super) before: Option<Anchor>,
    /// The span of its placeholders. It is empty if the records are only trimmed or lost.
    pub(super) erased: Range<u64>,
}

#[derive(Debug)]
pub(super) struct GapFinder<'a> {
    cursor_name: &'a str,
    /// The name of any batch of the chain. A relay can copy the headers of another chain into the stream.
    chain_name: &'a str,
    pub(super) first: Option<Anchor>,
    last: Option<Anchor>,
    /// The placeholders since `last`, if any record since then is missing.
    open: Option<Range<u64>>,
    pub(super) found: Vec<Gap>,
}

impl<'a> GapFinder<'a> {
    pub(super) fn new(cursor_name: &'a str, chain_name: &'a str) -> Self {
        Self {
            cursor_name,
            chain_name,
            first: None,
            last: None,
            open: None,
            found: Vec::new(),
        }
    }

    pub(super) fn add_placeholder(&mut self, offset: u64) {
        let earlier = self.open.take().filter(|it| !it.is_empty());
        self.open = Some(earlier.map_or(offset, |it| it.start)..offset + 1);
    }

    /// Notes that records are trimmed or lost.
    pub(super) fn add_skip(&mut self) {
        self.open.get_or_insert(0..0);
    }

    pub(super) fn add_record(&mut self, record: &Record) {
        if let Some(anchor) = self.anchor_of(record) {
            self.close(Some(anchor));
            self.first.get_or_insert(anchor);
        }
    }

    /// Ends the open gap before a record, or at the end of the stream.
    pub(super) fn close(&mut self, before: Option<Anchor>) {
        let after = std::mem::replace(&mut self.last, before);
        self.found.extend(self.open.take().map(|erased| Gap {
            after,
            before,
            erased,
        }));
    }

    fn anchor_of(&self, record: &Record) -> Option<Anchor> {
        let name = OwnHeaders::of(record).batch_of(self.cursor_name);
        let name = name.filter(|it| batch::is_same_chain(it, self.chain_name))?;
        Some(Anchor {
            number: batch::number(name)?.try_into().ok()?,
            mark: batch::mark_of(record)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::v1::Header;

    use super::*;
    use crate::batch::format_mark;

    fn name(chain: u128, number: i64) -> String {
        format!("{number}:{}", format_mark(chain << 96))
    }

    fn record(chain: u128, number: i64, mark: u128) -> Record {
        let [own, base] = [number, number - 1].map(|it| name(chain, it));
        let headers = [
            ("outbox-mark", format_mark(mark)),
            ("outbox-batch", format!("{own} {base} 2 outbox-a")),
        ];
        let header = |(name, value): (&str, String)| Header {
            name: name.to_owned(),
            value: value.into(),
        };
        Record {
            headers: headers.map(header).into(),
            ..Record::default()
        }
    }

    #[test]
    fn gaps_lie_between_records_of_the_own_chain() {
        let chain_name = name(1, 0);
        let mut finder = GapFinder::new("outbox-a", &chain_name);
        finder.add_skip();
        finder.add_record(&record(1, 1, 10));
        finder.add_record(&record(1, 1, 11));
        finder.add_placeholder(7);
        finder.add_record(&record(2, 2, 99));
        finder.add_record(&Record::default());
        finder.add_placeholder(10);
        finder.add_record(&record(1, 3, 14));
        finder.add_skip();
        finder.add_placeholder(20);
        finder.close(None);

        let anchor = |number, mark| Some(Anchor { number, mark });
        let gap = |after, before, erased| Gap {
            after,
            before,
            erased,
        };
        let expected = [
            gap(None, anchor(1, 10), 0..0),
            gap(anchor(1, 11), anchor(3, 14), 7..11),
            gap(anchor(3, 14), None, 20..21),
        ];
        assert_eq!(finder.found, expected);
        assert_eq!(finder.first, anchor(1, 10));
    }
}
