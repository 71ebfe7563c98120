//! [`Origin`]: which records of another stream an import has copied into a stream, and where.
//!
//! An import stores its origin in a cursor of the copy. From the origins, a pusher knows that a position
//! in the source stands for a position in the copy.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// Starts the name of each origin's cursor.
const CURSOR_PREFIX: &str = "copy-of-";

/// One import. The fields are the cursor's value, in JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The name of the exported stream.
    pub source: String,
    /// Its id.
    pub source_id: u64,
    /// The epoch in which it was exported, unless the export names none.
    pub source_epoch: Option<u64>,
    /// The first exported offset.
    pub first_offset: u64,
    /// The offset after the last exported one.
    pub next_offset: u64,
    /// The id of the copy.
    pub copy_id: u64,
    /// The copy's next offset after the import. It is unset while the import runs, and if the export
    /// lacks some of its offsets.
    pub copy_next_offset: Option<u64>,
}

impl Origin {
    /// Returns the origin in a cursor, unless it is another kind of cursor.
    #[must_use]
    pub fn from_cursor(name: &str, value: &str) -> Option<Self> {
        let value = name.starts_with(CURSOR_PREFIX).then_some(value)?;
        serde_json::from_str(value).ok()
    }

    /// Returns the name of the cursor. A repeated import has the same one.
    #[must_use]
    pub fn cursor_name(&self) -> String {
        format!("{CURSOR_PREFIX}{}-{}", self.source_id, self.first_offset)
    }

    /// Returns the value of the cursor.
    #[must_use]
    pub fn cursor_value(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Returns the number of exported offsets.
    #[must_use]
    pub fn offset_count(&self) -> u64 {
        self.next_offset.saturating_sub(self.first_offset)
    }
}

/// What an offset in a source stands for in its copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Translation {
    /// The offset in the copy that follows the copies of all earlier records.
    pub offset: u64,
    /// The first records that the copy lacks, as offsets of the source: those that precede the translated
    /// offset if the copy ends earlier, or else the next ones after it.
    pub uncopied: Option<Range<u64>>,
}

/// Translates an offset of the stream `source_id`. Returns `None` unless the copy starts with exactly
/// the records of its imports from that stream, in their order. They must all be exports of `epoch`,
/// because a recovery gives offsets to other records.
#[must_use]
pub fn translate(
    origins: &[Origin],
    source_id: u64,
    epoch: u64,
    offset: u64,
) -> Option<Translation> {
    let of_source = origins.iter().filter(|it| it.source_id == source_id);
    let mut imports: Vec<&Origin> = of_source.collect();
    imports.sort_by_key(|it| it.first_offset);
    let mut translation = Translation {
        offset: 0,
        uncopied: None,
    };
    let mut copied: u64 = 0;
    let mut source_end = None;
    for import in imports {
        copied = copied.checked_add(import.offset_count())?;
        if import.source_epoch != Some(epoch)
            || import.copy_next_offset != Some(copied)
            || source_end > Some(import.first_offset)
        {
            return None;
        }
        let before = offset.saturating_sub(import.first_offset);
        translation.offset += before.min(import.offset_count());
        let missed = source_end.unwrap_or(0).max(offset)..import.first_offset;
        if !missed.is_empty() {
            translation.uncopied.get_or_insert(missed);
        }
        source_end = Some(import.next_offset);
    }
    let source_end = source_end?;
    if source_end < offset {
        translation.uncopied = Some(source_end..offset);
    }
    Some(translation)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(offsets: Range<u64>, copy_next_offset: Option<u64>) -> Origin {
        Origin {
            source: "orders".to_owned(),
            source_id: 7,
            source_epoch: Some(1),
            first_offset: offsets.start,
            next_offset: offsets.end,
            copy_id: 8,
            copy_next_offset,
        }
    }

    #[test]
    fn offset_counts_the_copied_records_before_it() {
        let origins = [origin(40..50, Some(30)), origin(10..30, Some(20))];
        for (source, offset, uncopied) in [
            (9, 0, Some(9..10)),
            (10, 0, Some(30..40)),
            (30, 20, Some(30..40)),
            (35, 20, Some(35..40)),
            (40, 20, None),
            (50, 30, None),
            (51, 30, Some(50..51)),
        ] {
            let expected = Translation { offset, uncopied };
            assert_eq!(
                translate(&origins, 7, 1, source),
                Some(expected),
                "{source}"
            );
        }
        assert_eq!(translate(&origins, 6, 1, 10), None);
    }

    #[test]
    fn offset_of_another_or_unknown_epoch_has_no_translation() {
        for source_epoch in [None, Some(0), Some(2)] {
            let origins = [Origin {
                source_epoch,
                ..origin(0..10, Some(10))
            }];
            assert_eq!(translate(&origins, 7, 1, 5), None, "{source_epoch:?}");
        }
    }

    #[test]
    fn copy_with_other_or_repeated_records_has_no_translation() {
        for origins in [
            vec![origin(0..10, None)],
            vec![origin(0..10, Some(11))],
            vec![origin(0..10, Some(10)), origin(9..12, Some(13))],
            vec![origin(0..10, Some(12)), origin(10..12, Some(2))],
        ] {
            assert_eq!(translate(&origins, 7, 1, 5), None, "{origins:?}");
        }
    }

    #[test]
    fn only_its_own_cursor_is_an_origin() {
        let origin = origin(3..9, Some(6));
        let name = origin.cursor_name();
        let value = origin.cursor_value();
        assert_eq!(Origin::from_cursor("relay", &value), None);
        assert_eq!(Origin::from_cursor(&name, "12"), None);
        assert_eq!(Origin::from_cursor(&name, &value), Some(origin));
    }
}
