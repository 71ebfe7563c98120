//! [`ReadLimit`] counts down the `max_records` and `max_bytes` of a read.

/// The remaining record and byte limits of a read. The first batch is sent regardless.
pub(super) struct ReadLimit {
    records: Option<u64>,
    bytes: Option<u64>,
    is_first: bool,
}

impl ReadLimit {
    pub(super) fn new(records: Option<u64>, bytes: Option<u64>) -> Self {
        Self {
            records,
            bytes,
            is_first: true,
        }
    }

    pub(super) fn allows(&self, records: u64, bytes: u64) -> bool {
        self.is_first
            || (self.records.is_none_or(|left| records <= left)
                && self.bytes.is_none_or(|left| bytes <= left))
    }

    /// Returns whether the read needs more than this many further records and bytes.
    pub(super) fn continues_after(&self, records: u64, bytes: u64) -> bool {
        self.records.is_none_or(|left| records < left) && self.bytes.is_none_or(|left| bytes < left)
    }

    pub(super) fn consume(&mut self, records: u64, bytes: u64) {
        self.is_first = false;
        self.records = self.records.map(|left| left.saturating_sub(records));
        self.bytes = self.bytes.map(|left| left.saturating_sub(bytes));
    }

    pub(super) fn exhaust(&mut self) {
        self.records = Some(0);
    }

    pub(super) fn is_exhausted(&self) -> bool {
        !self.is_first && (self.records == Some(0) || self.bytes == Some(0))
    }
}
