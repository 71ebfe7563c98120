//! [`BatchForm`] converts stored batches to what a reader has asked for.

use pyramid_protocol::{Offset, StoredBatch, batch};

use crate::turns::INLINE_BYTES_MAX;

/// The form in which a reader needs its next batches.
#[derive(Clone, Copy)]
pub(super) struct BatchForm {
    /// The offset of the first record to send.
    pub(super) from: Offset,
    pub(super) accept_compressed: bool,
}

impl BatchForm {
    /// Returns the verified batch in this form. A frame was verified when it was read from the log.
    pub(super) fn prepare(self, batch: StoredBatch) -> Result<StoredBatch, batch::Error> {
        if batch.base_offset < self.from {
            return batch.to_plain()?.skip_to(self.from).map(Into::into);
        }
        if self.accept_compressed && batch.is_compressed() {
            return Ok(batch);
        }
        let plain = batch.to_plain()?;
        plain.verify().map(|()| plain.into())
    }

    /// Returns whether there is too much to decompress or cut for a serving thread.
    pub(super) fn is_expensive(self, batches: &[StoredBatch]) -> bool {
        let converted = batches.iter().filter(|it| self.must_convert(it));
        converted.map(|it| it.records.plain_len()).sum::<usize>() > INLINE_BYTES_MAX
    }

    /// Does the expensive part of [`Self::prepare`] in advance. A damaged batch stays as it is, and
    /// is reported only if the read reaches it.
    pub(super) fn convert_all(self, mut batches: Vec<StoredBatch>) -> Vec<StoredBatch> {
        for batch in batches.iter_mut().filter(|it| self.must_convert(it)) {
            if let Ok(converted) = self.prepare(batch.clone()) {
                *batch = converted;
            }
        }
        batches
    }

    fn must_convert(self, batch: &StoredBatch) -> bool {
        batch.base_offset < self.from || (batch.is_compressed() && !self.accept_compressed)
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::Batch;

    use super::*;

    #[test]
    fn only_cutting_a_large_plain_batch_is_expensive() {
        let is_expensive = |from, len| {
            let batch = Batch {
                base_offset: Offset::START,
                append_time_ms: 0,
                record_count: 2,
                records_crc32c: 0,
                records: vec![0_u8; len].into(),
            };
            let form = BatchForm {
                from: Offset::new(from),
                accept_compressed: false,
            };
            form.is_expensive(&[batch.into()])
        };
        assert!(!is_expensive(1, INLINE_BYTES_MAX));
        assert!(is_expensive(1, INLINE_BYTES_MAX + 1));
        assert!(!is_expensive(0, INLINE_BYTES_MAX + 1));
    }
}
