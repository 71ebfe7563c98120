//! [`Original`]: recognises the parked copies of the records that an erasure selects.

use std::ops::Range;

use pyramid_protocol::PositionToken;
use pyramid_protocol::pb::v1 as pb;

/// The header with the position of a parked copy's original.
const PARKED_POSITION: &str = "parked-position";

/// What an erasure selects in a stream whose records may be parked.
#[derive(Clone, Debug)]
pub(super) struct Original {
    pub(super) stream_id: u64,
    /// Whether it selects all records with its keys.
    pub(super) has_keys: bool,
    /// These are sorted, and do not touch.
    pub(super) ranges: Vec<Range<u64>>,
}

/// How a record of a parking stream relates to an erasure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Relation {
    /// Its original is selected by its offset.
    SelectedCopy,
    /// Its original is selected if it has one of the keys.
    Copy,
    /// Its key may mean something else than in the streams of the erasure.
    Unrelated,
}

pub(super) fn has_offset(ranges: &[Range<u64>], offset: u64) -> bool {
    let index = ranges.partition_point(|it| it.end <= offset);
    ranges.get(index).is_some_and(|it| it.start <= offset)
}

/// The epoch of a copy's position does not matter, because a recovery that loses a record loses its copy too.
pub(super) fn relation(originals: &[Original], record: &pb::Record) -> Relation {
    let header = record.headers.iter().find(|it| it.name == PARKED_POSITION);
    let token = header.and_then(|it| str::from_utf8(&it.value).ok()?.parse().ok());
    let Some(PositionToken(position)) = token else {
        return Relation::Unrelated;
    };
    let stream_id = position.stream_id.get();
    match originals.iter().find(|it| it.stream_id == stream_id) {
        Some(it) if has_offset(&it.ranges, position.offset.get()) => Relation::SelectedCopy,
        Some(it) if it.has_keys => Relation::Copy,
        Some(_) | None => Relation::Unrelated,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_is_related_by_its_original() {
        let originals = [(7, true), (8, false)].map(|(stream_id, has_keys)| Original {
            stream_id,
            has_keys,
            ranges: vec![3..5, 9..10],
        });
        for (position, expected) in [
            ("7:0:4", Relation::SelectedCopy),
            ("7:0:5", Relation::Copy),
            ("8:1:9", Relation::SelectedCopy),
            ("8:1:2", Relation::Unrelated),
            ("9:0:4", Relation::Unrelated),
            ("7", Relation::Unrelated),
        ] {
            let header = pb::Header {
                name: PARKED_POSITION.to_owned(),
                value: position.into(),
            };
            let record = pb::Record {
                headers: vec![header],
                ..Default::default()
            };
            assert_eq!(relation(&originals, &record), expected, "{position}");
        }
    }
}
