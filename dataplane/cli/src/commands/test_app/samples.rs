//! [`Samples`]: makes the records of pushes from the user's samples.
//!
//! A record has its sample's key, and goes only to the shard of that key. If the key has `{i}`, the
//! number is chosen to fit the shard.

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{KeyHash, Records, Shard};

/// The text in a key or a value that becomes a number.
const NUMBER: &str = "{i}";

/// The lowest first number. All numbers have ten digits, and fit a 32-bit column.
const FIRST_NUMBER_MIN: u32 = 1_000_000_000;

#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum MissingSample {
    #[error(
        "no sample has a key in shard {0}; pass samples with more keys, or --key with {{i}} in it"
    )]
    InShard(Shard),
    #[error("only deletion events have keys; pass records with keys too, or --key")]
    WithKey,
}

/// A record, and a deletion event with its key.
pub(super) struct DeletedRecord {
    pub(super) record: pb::Record,
    pub(super) deletion: pb::Record,
}

pub(super) struct Samples {
    /// The samples that are not deletion events. There is at least one.
    records: Vec<pb::Record>,
    deletions: Vec<pb::Record>,
    /// Whether any sample has a key.
    has_keys: bool,
    next_index: usize,
    next_number: u32,
    last: Option<pb::Record>,
    repeats_last: bool,
}

impl Samples {
    /// `random` chooses the first number, so that runs on the same database rarely share numbers.
    pub(super) fn new(samples: Vec<pb::Record>, random: u32) -> anyhow::Result<Self> {
        ensure!(!samples.is_empty(), "there is no sample record");
        for (number, sample) in (1..).zip(&samples) {
            Records::encode(&[fill(sample, FIRST_NUMBER_MIN)])
                .with_context(|| format!("sample {number} is not a valid record"))?;
        }
        let has_keys = samples.iter().any(|it| !it.key.is_empty());
        // Handlers look only at the key and the value, whereas an erasure also looks at the headers.
        let (deletions, records): (Vec<_>, Vec<_>) = samples
            .into_iter()
            .partition(|it| !it.key.is_empty() && it.value.is_empty());
        ensure!(
            !records.is_empty(),
            "all samples are deletion events; add a record with a value"
        );
        Ok(Self {
            records,
            deletions,
            has_keys,
            next_index: 0,
            next_number: FIRST_NUMBER_MIN + (random >> 2),
            last: None,
            repeats_last: false,
        })
    }

    /// Returns the next record that belongs to the shard. It is never a deletion event.
    pub(super) fn next(&mut self, shard: Shard) -> Result<pb::Record, MissingSample> {
        if std::mem::take(&mut self.repeats_last)
            && let Some(last) = &self.last
        {
            return Ok(last.clone());
        }
        let sample = if self.has_keys || shard == Shard::WHOLE {
            self.next_sample(|it| has_number(&it.key) || is_in_shard(&it.key, shard))
        } else {
            // Records without keys would all go to one shard, so their number is their key.
            let key = Bytes::from(NUMBER);
            self.next_sample(|_| true)
                .map(|it| pb::Record { key, ..it })
        };
        let record = self.fill_for(&sample.ok_or(MissingSample::InShard(shard))?, shard);
        self.last = Some(record.clone());
        Ok(record)
    }

    /// Makes the next record a copy of the last one, with the same key and the same `{i}`.
    pub(super) fn repeat(&mut self) {
        self.repeats_last = true;
    }

    /// Returns a record with this value, and with the key and the headers of the next sample.
    pub(super) fn with_value(&mut self, value: &str) -> pb::Record {
        let mut sample = self.next_sample(|_| true).unwrap_or_default();
        sample.value = value.to_owned().into();
        if value.is_empty() {
            // With a key, it would be a deletion event.
            sample.key.clear();
        }
        self.fill_for(&sample, Shard::WHOLE)
    }

    /// Returns whether a key can occur again, because a sample has one without `{i}`.
    pub(super) fn repeats_keys(&self) -> bool {
        let mut keys = self.records.iter().map(|it| &it.key);
        keys.any(|key| !key.is_empty() && !has_number(key))
    }

    pub(super) fn has_deletions(&self) -> bool {
        !self.deletions.is_empty()
    }

    /// Returns each of the user's deletion events.
    pub(super) fn deletions(&mut self) -> Vec<pb::Record> {
        let samples = self.deletions.clone();
        let deletions = samples.iter().map(|it| self.fill_for(it, Shard::WHOLE));
        deletions.collect()
    }

    /// Returns a record of the shard, and its deletion. Unless [keys repeat](Self::repeats_keys), each
    /// call uses the same sample with a new key, so that the effects of two calls can be compared.
    pub(super) fn deleted_record(&mut self, shard: Shard) -> Result<DeletedRecord, MissingSample> {
        let fits = |key: &[u8]| has_number(key) || (!key.is_empty() && is_in_shard(key, shard));
        let index = self.next_index;
        let sample = self
            .next_sample(|it| fits(&it.key))
            .ok_or(if shard == Shard::WHOLE {
                MissingSample::WithKey
            } else {
                MissingSample::InShard(shard)
            })?;
        if !self.repeats_keys() {
            self.next_index = index;
        }
        let record = self.fill_for(&sample, shard);
        let deletion = pb::Record {
            key: record.key.clone(),
            ..self.deletions.first().cloned().unwrap_or_default()
        };
        Ok(DeletedRecord { record, deletion })
    }

    /// Returns the next sample in turn that is wanted.
    fn next_sample(&mut self, is_wanted: impl Fn(&pb::Record) -> bool) -> Option<pb::Record> {
        let in_turn = self
            .records
            .iter()
            .enumerate()
            .cycle()
            .skip(self.next_index);
        let (index, sample) = in_turn
            .take(self.records.len())
            .find(|(_, it)| is_wanted(it))?;
        self.next_index = index + 1;
        Some(sample.clone())
    }

    /// Replaces `{i}` with a new number. If the key has it, the key falls into the shard.
    fn fill_for(&mut self, sample: &pb::Record, shard: Shard) -> pb::Record {
        while has_number(&sample.key)
            && !is_in_shard(&replace(&sample.key, self.next_number), shard)
        {
            self.next_number += 1;
        }
        let record = fill(sample, self.next_number);
        self.next_number += 1;
        record
    }
}

fn is_in_shard(key: &[u8], shard: Shard) -> bool {
    shard.contains(KeyHash::of(key))
}

fn has_number(bytes: &[u8]) -> bool {
    str::from_utf8(bytes).is_ok_and(|text| text.contains(NUMBER))
}

/// Replaces `{i}` in text. Other bytes stay as they are.
fn replace(bytes: &Bytes, number: u32) -> Bytes {
    match str::from_utf8(bytes) {
        Ok(text) => text.replace(NUMBER, &number.to_string()).into(),
        Err(_) => bytes.clone(),
    }
}

fn fill(sample: &pb::Record, number: u32) -> pb::Record {
    pb::Record {
        key: replace(&sample.key, number),
        value: replace(&sample.value, number),
        ..sample.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use pyramid_protocol::limits::KEY_BYTES_MAX;

    use super::*;

    fn record(key: &str, value: &str) -> pb::Record {
        pb::Record {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..pb::Record::default()
        }
    }

    fn samples(records: &[(&str, &str)]) -> anyhow::Result<Samples> {
        let records = records.iter().map(|(key, value)| record(key, value));
        Samples::new(records.collect(), u32::MAX)
    }

    fn shards() -> impl Iterator<Item = Shard> {
        (0..4).map(|index| Shard::new(index, 4).unwrap())
    }

    #[test]
    fn number_fits_the_shard_and_is_the_same_in_key_and_value() {
        for (key, prefix) in [("c-{i}", "c-"), ("", "")] {
            let mut samples = samples(&[(key, "{i}")]).unwrap();
            let mut numbers = BTreeSet::new();
            for shard in shards().flat_map(|it| [it; 10]) {
                let made = samples.next(shard).unwrap();
                let number: i32 = str::from_utf8(&made.value).unwrap().parse().unwrap();
                assert_eq!(made.key, format!("{prefix}{number}"));
                assert!(is_in_shard(&made.key, shard) && numbers.insert(number));
            }
        }
    }

    #[test]
    fn own_key_goes_only_to_its_shard() {
        let mut samples = samples(&[("42", "tea"), ("7", "")]).unwrap();
        for shard in shards() {
            let expected = is_in_shard(b"42", shard).then(|| record("42", "tea"));
            let expected = expected.ok_or(MissingSample::InShard(shard));
            assert_eq!(samples.next(shard), expected);
        }
    }

    #[test]
    fn samples_are_used_in_turn_without_the_deletion_events() {
        let mut samples = samples(&[("1", "a"), ("1", ""), ("", "b")]).unwrap();
        let mut next = || samples.next(Shard::WHOLE).unwrap();
        let expected = [record("1", "a"), record("", "b"), record("1", "a")];
        assert_eq!([next(), next(), next()], expected);
        assert_eq!(samples.deletions(), [record("1", "")]);
    }

    #[test]
    fn repeated_record_has_the_same_number() {
        let mut samples = samples(&[("{i}", "a{i}"), ("{i}", "b{i}")]).unwrap();
        let first = samples.next(Shard::WHOLE).unwrap();
        samples.repeat();
        assert_eq!(samples.next(Shard::WHOLE).unwrap(), first);
        assert_ne!(samples.next(Shard::WHOLE).unwrap().key, first.key);
    }

    #[test]
    fn unusable_samples_are_refused() {
        let key = |len| format!("{}{NUMBER}", "k".repeat(len - 10));
        assert!(samples(&[(&key(KEY_BYTES_MAX), "a")]).is_ok());
        for (records, expected) in [
            (&[][..], "there is no sample"),
            (&[("1", "")], "all samples are deletion events"),
            (&[(&key(KEY_BYTES_MAX + 1), "a")], "sample 1 is not a valid"),
        ] {
            let error = samples(records).err().unwrap().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
