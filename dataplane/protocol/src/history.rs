//! Carries a [`History`] in the headers of a call, so that no client returns to a replaced Writer.

use prost::Message as _;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::pb::v1::History;

const HEADER: &str = "pyramid-history-bin";

/// Epochs are sent with every call, so the oldest are left out.
const REPLACED_EPOCHS_MAX: usize = 32;

impl History {
    /// Returns the history of `epoch`, which has ended those in `replaced`.
    #[must_use]
    pub fn new(cluster_id: &[u8], epoch: u64, replaced: impl Iterator<Item = u64>) -> Self {
        let mut replaced_epochs: Vec<u64> = replaced.filter(|it| *it != epoch).collect();
        replaced_epochs.sort_unstable_by(|a, b| b.cmp(a));
        replaced_epochs.dedup();
        replaced_epochs.truncate(REPLACED_EPOCHS_MAX);
        Self {
            cluster_id: cluster_id.to_vec().into(),
            epoch,
            replaced_epochs,
        }
    }

    /// Returns whether this history has ended the epoch of `other`.
    #[must_use]
    pub fn replaces(&self, other: &Self) -> bool {
        self.cluster_id == other.cluster_id && self.replaced_epochs.contains(&other.epoch)
    }

    /// Adds this history to the headers of a request or a response.
    pub fn put(&self, headers: &mut HeaderMap) {
        let mut metadata = MetadataMap::from_headers(std::mem::take(headers));
        metadata.append_bin(HEADER, MetadataValue::from_bytes(&self.encode_to_vec()));
        *headers = metadata.into_headers();
    }

    /// Removes all histories from the headers, and returns the well-formed ones.
    pub fn take_all(headers: &mut HeaderMap) -> Vec<Self> {
        let metadata = MetadataMap::from_headers(std::mem::take(headers));
        let values = metadata.get_all_bin(HEADER);
        let found = values
            .iter()
            .filter_map(|value| Self::decode(value.to_bytes().ok()?).ok())
            .collect();
        *headers = metadata.into_headers();
        headers.remove(HEADER);
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_epochs_of_the_same_cluster_are_replaced() {
        let history = History::new(b"a", 40, 0..=40);
        let others = [(b"a", 7), (b"a", 8), (b"a", 39), (b"a", 40), (b"b", 39)];
        let found = others.map(|(id, epoch)| history.replaces(&History::new(id, epoch, 0..0)));
        assert_eq!(found, [false, true, true, false, false]);
    }

    #[test]
    fn headers_carry_several_histories() {
        let histories = [History::new(b"a", 2, 0..2), History::new(b"b", 1, 0..1)];
        let mut headers = HeaderMap::new();
        for history in &histories {
            history.put(&mut headers);
        }
        assert_eq!(History::take_all(&mut headers), histories);
        assert!(headers.is_empty());
    }
}
