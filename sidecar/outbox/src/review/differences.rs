//! [`Differences`]: the keys whose last record is not the captured table's row. Keys and hashes are kept
//! in temporary files, so a table of any size needs the same memory.

use std::fs::File;
use std::io::{self, BufWriter, Read as _, Seek as _, SeekFrom, Write as _};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::sort::Sorter;
use crate::withheld::Hash;

/// Makes the row of a table newer than all records of its key.
const ROW_OFFSET: u64 = u64::MAX;

/// How a key differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Difference {
    /// The table has a row that the stream lacks, or has in another state.
    Changed,
    /// The stream has a row that the table lacks.
    Deleted,
    /// Like `Changed`, but the row's content may have been erased from the stream.
    MaybeErased,
}

/// What the stream may lack.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Gaps {
    pub(super) has_erased_records: bool,
    pub(super) is_trimmed: bool,
    /// Whether it has records that this outbox has not sent, which the comparison leaves out.
    pub(super) has_other_records: bool,
}

/// The place of a key in the file of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct KeyPlace(u64, usize);

/// A record or a row: the hash of its key, its age, and the hash of its value unless it is a deletion event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Version(u128, u64, Option<u128>, KeyPlace);

/// Collects the rows of the table and the records of the stream, in any order.
pub(super) struct Comparison {
    keys: BufWriter<File>,
    keys_len: u64,
    versions: Sorter<Version>,
    /// The first failure to write a key, which [`Self::finish`] returns.
    error: Option<io::Error>,
}

/// The result of a comparison of a table with its stream.
#[derive(Debug)]
pub struct Differences {
    keys: File,
    found: Sorter<(KeyPlace, Difference)>,
    counts: [u64; 3],
    /// Whether consumers may have keys that the comparison has not seen.
    pub may_lack_keys: bool,
    /// The result of `pyramid_outbox_capture_version` before the comparison.
    pub(super) version: String,
}

/// What is known about one key, from its newest version backwards.
struct KeyHistory {
    id: u128,
    place: KeyPlace,
    row: Option<u128>,
    last_record: Option<Version>,
    has_record_of_row: bool,
    /// Whether the key has got a record during the comparison, which is then its current state.
    is_live: bool,
}

impl KeyHistory {
    fn difference(&self, gaps: Gaps) -> Option<Difference> {
        let last_value = self.last_record.and_then(|it| it.2);
        let is_deleted = self.last_record.is_some() && last_value.is_none();
        // An erasure leaves the deletion event, and a trim can remove every other trace of it.
        let may_be_erased = gaps.has_erased_records || (gaps.is_trimmed && is_deleted);
        match self.row {
            row if row == last_value || self.is_live => None,
            None => Some(Difference::Deleted),
            // Content that the stream still has is not erased.
            Some(_) if may_be_erased && !self.has_record_of_row => Some(Difference::MaybeErased),
            Some(_) => Some(Difference::Changed),
        }
    }
}

fn shorten(hash: Hash) -> u128 {
    u128::from_le_bytes(hash.first_chunk().copied().unwrap_or_default())
}

fn id_of(bytes: &[u8]) -> u128 {
    shorten(Sha256::digest(bytes).into())
}

impl Comparison {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            keys: BufWriter::new(tempfile::tempfile()?),
            keys_len: 0,
            versions: Sorter::default(),
            error: None,
        })
    }

    pub(super) fn add_row(&mut self, key: &[u8], value_hash: Hash) {
        self.add(key, ROW_OFFSET, Some(shorten(value_hash)));
    }

    pub(super) fn add_record(&mut self, offset: u64, key: &[u8], value: &[u8]) {
        self.add(key, offset, (!value.is_empty()).then(|| id_of(value)));
    }

    fn add(&mut self, key: &[u8], offset: u64, value_id: Option<u128>) {
        let place = KeyPlace(self.keys_len, key.len());
        self.keys_len += key.len() as u64;
        let written = self.keys.write_all(key);
        self.error = self.error.take().or(written.err());
        // The newest version of each key comes first.
        let age = ROW_OFFSET - offset;
        self.versions
            .push(Version(id_of(key), age, value_id, place));
    }

    /// The records from `live_offset` on were published during the comparison.
    pub(super) fn finish(
        mut self,
        gaps: Gaps,
        live_offset: u64,
        version: String,
    ) -> io::Result<Differences> {
        if let Some(error) = self.error {
            return Err(error);
        }
        let mut differences = Differences {
            keys: self.keys.into_inner()?,
            found: Sorter::default(),
            counts: [0; 3],
            may_lack_keys: gaps.is_trimmed || gaps.has_other_records,
            version,
        };
        let mut current: Option<KeyHistory> = None;
        for version in self.versions.sorted()? {
            let version @ Version(id, age, value_id, place) = version?;
            differences.add(current.take_if(|it| it.id != id), gaps);
            let history = current.get_or_insert(KeyHistory {
                id,
                place,
                row: None,
                last_record: None,
                has_record_of_row: false,
                is_live: false,
            });
            if age == 0 {
                history.row = value_id;
            } else {
                history.last_record.get_or_insert(version);
                history.is_live |= ROW_OFFSET - age >= live_offset;
                history.has_record_of_row |= value_id == history.row;
            }
        }
        differences.add(current, gaps);
        Ok(differences)
    }
}

impl Differences {
    fn add(&mut self, history: Option<KeyHistory>, gaps: Gaps) {
        let found = history.and_then(|it| Some((it.place, it.difference(gaps)?)));
        if let Some((place, difference)) = found
            && let Some(count) = self.counts.get_mut(difference as usize)
        {
            *count += 1;
            self.found.push((place, difference));
        }
    }

    /// Returns the number of keys that differ in this way.
    #[must_use]
    pub fn count(&self, difference: Difference) -> u64 {
        self.counts.get(difference as usize).copied().unwrap_or(0)
    }

    /// Returns the keys whose difference `is_wanted`.
    ///
    /// # Errors
    ///
    /// Fails if a temporary file does.
    pub fn keys(
        &mut self,
        is_wanted: impl Fn(Difference) -> bool + Send,
    ) -> io::Result<impl Iterator<Item = io::Result<Vec<u8>>> + Send> {
        let file = &mut self.keys;
        let found = self.found.sorted()?;
        let wanted = found.filter(move |it| it.as_ref().map_or(true, |it| is_wanted(it.1)));
        Ok(wanted.map(move |found| {
            let (KeyPlace(start, len), _) = found?;
            let mut key = vec![0; len];
            file.seek(SeekFrom::Start(start))?;
            file.read_exact(&mut key)?;
            Ok(key)
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::Difference::{Changed, Deleted, MaybeErased};
    use super::*;

    #[test]
    fn only_content_that_the_stream_lacks_may_be_erased() {
        // The table's row, the key's records, and the result in a whole, a trimmed and an erased stream.
        let cases: [(Option<&str>, &[&str], _); 9] = [
            // The third record is from during the comparison.
            (Some("b"), &["a", "b", "c"], [None; 3]),
            (Some("a"), &["b", "a"], [None; 3]),
            (None, &["a", ""], [None; 3]),
            (None, &["", "a"], [Some(Deleted); 3]),
            (Some("a"), &["a", "b"], [Some(Changed); 3]),
            (Some("a"), &["a", ""], [Some(Changed); 3]),
            (Some("a"), &["b"], [Changed, Changed, MaybeErased].map(Some)),
            (Some("a"), &[], [Changed, Changed, MaybeErased].map(Some)),
            (
                Some("a"),
                &[""],
                [Changed, MaybeErased, MaybeErased].map(Some),
            ),
        ];
        for stream in 0..3 {
            let mut comparison = Comparison::new().unwrap();
            for (index, (row, records, _)) in cases.iter().enumerate() {
                let key = format!("key {index}");
                for (offset, value) in (0..).zip(*records) {
                    comparison.add_record(offset, key.as_bytes(), value.as_bytes());
                }
                if let Some(row) = row {
                    comparison.add_row(key.as_bytes(), Sha256::digest(row).into());
                }
            }
            let gaps = Gaps {
                is_trimmed: stream == 1,
                has_erased_records: stream == 2,
                has_other_records: false,
            };
            let mut differences = comparison.finish(gaps, 2, String::new()).unwrap();
            for difference in [Changed, Deleted, MaybeErased] {
                let expected: Vec<_> = (0..cases.len())
                    .filter(|it| cases[*it].2[stream] == Some(difference))
                    .map(|it| format!("key {it}").into_bytes())
                    .collect();
                assert_eq!(differences.count(difference), expected.len() as u64);
                let keys = differences.keys(|it| it == difference).unwrap();
                assert_eq!(keys.map(Result::unwrap).collect::<Vec<_>>(), expected);
            }
        }
    }
}
