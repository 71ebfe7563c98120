//! Decides which records `pyramid stream read` prints, and where it stops.

use std::str::FromStr;

use bytes::Bytes;
use pyramid_protocol::Offset;
use pyramid_protocol::pb::v1 as pb;

/// A condition on the headers of a record: `NAME` or `NAME=VALUE`.
#[derive(Clone, Debug)]
pub(crate) struct HeaderFilter {
    name: String,
    value: Option<String>,
}

impl FromStr for HeaderFilter {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, value) = text
            .split_once('=')
            .map_or((text, None), |(a, b)| (a, Some(b)));
        if name.is_empty() {
            return Err("the header name is empty; expected NAME or NAME=VALUE");
        }
        Ok(Self {
            name: name.to_owned(),
            value: value.map(str::to_owned),
        })
    }
}

impl HeaderFilter {
    /// A name can occur more than once in a record, and one matching value is enough.
    fn matches(&self, record: &pb::Record) -> bool {
        record.headers.iter().any(|header| {
            header.name == self.name
                && self
                    .value
                    .as_ref()
                    .is_none_or(|value| header.value == value.as_bytes())
        })
    }
}

/// The conditions that a record must all meet.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecordFilter {
    /// The empty key matches the records without one, but not erased ones.
    pub(crate) key: Option<Bytes>,
    pub(crate) headers: Vec<HeaderFilter>,
}

impl RecordFilter {
    pub(crate) fn is_empty(&self) -> bool {
        self.key.is_none() && self.headers.is_empty()
    }

    fn matches(&self, record: &pb::Record) -> bool {
        self.key
            .as_ref()
            .is_none_or(|key| *key == record.key && !record.erased)
            && self.headers.iter().all(|filter| filter.matches(record))
    }
}

/// The records that a read selects, and how far it has got. The default selects all records.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    pub(crate) filter: RecordFilter,
    /// The inclusive start. If it is in the future, the read starts before it.
    pub(crate) start_time_ms: Option<u64>,
    /// The exclusive end.
    pub(crate) end_time_ms: Option<u64>,
    /// The exclusive end.
    pub(crate) end_offset: Option<Offset>,
    /// The number of matching records to leave out before the first one is selected.
    pub(crate) records_to_skip: u64,
    /// The limit on `selected`.
    pub(crate) records_max: Option<u64>,
    /// The number of records selected so far.
    pub(crate) selected: u64,
    pub(crate) first_selected: Option<Offset>,
}

impl Selection {
    /// Returns whether the last selected records can differ from the last records of the stream.
    pub(crate) fn has_filter_or_end(&self) -> bool {
        !self.filter.is_empty() || self.end_time_ms.is_some() || self.end_offset.is_some()
    }

    /// Moves the end to `offset`, unless it is already earlier.
    pub(crate) fn end_before(&mut self, offset: Offset) {
        self.end_offset = Some(self.end_offset.map_or(offset, |end| end.min(offset)));
    }

    /// Returns whether no record from `next` on can be selected.
    pub(crate) fn is_complete_at(&self, next: Offset) -> bool {
        self.records_max == Some(self.selected) || self.end_offset.is_some_and(|end| next >= end)
    }

    /// Returns how many of the records from `next` to `stream_end` may have to be read.
    pub(crate) fn records_left(&self, next: Offset, stream_end: Offset) -> u64 {
        let end = self
            .end_offset
            .map_or(stream_end, |end| end.min(stream_end));
        let left = end.get().saturating_sub(next.get());
        match self.records_max.map(|max| max - self.selected) {
            Some(wanted) if wanted == 0 || self.filter.is_empty() => left.min(wanted),
            Some(_) | None => left,
        }
    }

    /// Counts the next record of the stream, and returns whether it is selected.
    pub(crate) fn admit(&mut self, offset: Offset, time_ms: u64, record: &pb::Record) -> bool {
        // Append times never decrease, so all later records are after the end too.
        if self.end_time_ms.is_some_and(|end_ms| time_ms >= end_ms) {
            self.end_before(offset);
        }
        if self.is_complete_at(offset)
            || self
                .start_time_ms
                .is_some_and(|start_ms| time_ms < start_ms)
            || !self.filter.matches(record)
        {
            return false;
        }
        if self.records_to_skip > 0 {
            self.records_to_skip -= 1;
            return false;
        }
        self.selected += 1;
        self.first_selected.get_or_insert(offset);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The headers of the records at offsets 0 to 4, which were appended at 100 ms to 104 ms.
    const HEADERS: [&[(&str, &str)]; 5] = [
        &[],
        &[("a", "1")],
        &[("a", ""), ("b", "x=y")],
        &[("a", "2"), ("a", "1"), ("b", "1")],
        &[("A", "1"), ("a", "11")],
    ];

    /// Returns the selected offsets, and the offset at which the read stops.
    fn select(mut selection: Selection) -> (Vec<u64>, u64) {
        let mut selected = Vec::new();
        let mut next = 0;
        for headers in HEADERS {
            if selection.is_complete_at(Offset::new(next)) {
                break;
            }
            let headers = headers.iter().map(|&(name, value)| pb::Header {
                name: name.to_owned(),
                value: value.into(),
            });
            let record = pb::Record {
                headers: headers.collect(),
                ..pb::Record::default()
            };
            if selection.admit(Offset::new(next), 100 + next, &record) {
                selected.push(next);
            }
            next += 1;
        }
        (selected, next)
    }

    fn with_headers(filters: &[&str]) -> Selection {
        let headers = filters
            .iter()
            .map(|filter| filter.parse().unwrap())
            .collect();
        Selection {
            filter: RecordFilter { key: None, headers },
            ..Selection::default()
        }
    }

    #[test]
    fn all_header_filters_must_match_exactly() {
        let cases: [(&[&str], &[u64]); 8] = [
            (&[], &[0, 1, 2, 3, 4]),
            (&["a"], &[1, 2, 3, 4]),
            (&["a="], &[2]),
            (&["a=1"], &[1, 3]),
            (&["b=x=y"], &[2]),
            (&["a=1", "b"], &[3]),
            (&["a=1", "a=2"], &[3]),
            (&["B"], &[]),
        ];
        for (filters, expected) in cases {
            assert_eq!(select(with_headers(filters)).0, expected, "{filters:?}");
        }
    }

    #[test]
    fn limit_and_skip_count_matching_records() {
        let limited = || Selection {
            records_max: Some(2),
            ..with_headers(&["a"])
        };
        assert_eq!(select(limited()), (vec![1, 2], 3));
        assert_eq!(
            select(Selection {
                records_to_skip: 1,
                ..limited()
            }),
            (vec![2, 3], 4)
        );
    }

    #[test]
    fn start_is_inclusive_and_ends_are_exclusive() {
        let by_offset = Selection {
            end_offset: Some(Offset::new(2)),
            ..Selection::default()
        };
        assert_eq!(select(by_offset), (vec![0, 1], 2));
        let start_time_ms = Some(101);
        let end_time_ms = Some(103);
        let by_time = Selection {
            start_time_ms,
            end_time_ms,
            ..Selection::default()
        };
        assert_eq!(select(by_time), (vec![1, 2], 4));
        // A record ends the read even if it does not match.
        assert_eq!(
            select(Selection {
                end_time_ms,
                ..with_headers(&["c"])
            }),
            (vec![], 4)
        );
    }
}
