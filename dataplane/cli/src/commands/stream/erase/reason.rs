//! The reason that the receipts of one command get.
//!
//! The Writer matches the receipts of a stream and of its parking streams by their reason and time. A
//! command that leaves out a parking stream therefore names that stream in its reason. Otherwise, another
//! command with the same reason would make the stream look erased.

use std::collections::BTreeSet;

use pyramid_protocol::checksum::crc32c;
use pyramid_protocol::limits::ERASURE_REASON_BYTES_MAX;
use pyramid_protocol::pb::v1 as pb;
use pyramid_runtime::text::truncate;

use super::target::KeyCounts;

/// Returns the reason of a command that does not erase from the parking streams `left_out`.
pub(super) fn stored(reason: &str, left_out: &BTreeSet<&str>, keys: &KeyCounts) -> String {
    // The Writer refuses a reason that is too long, and shortening it would hide that.
    if left_out.is_empty() || reason.len() > ERASURE_REASON_BYTES_MAX {
        return reason.to_owned();
    }
    let names = left_out.iter().copied().collect::<Vec<_>>().join(", ");
    let request = pb::EraseRequest {
        keys: keys.keys().cloned().collect(),
        reason: format!("{reason} (without {names})"),
        ..Default::default()
    };
    if request.reason.len() <= ERASURE_REASON_BYTES_MAX && !request.has_key_in_reason() {
        return request.reason;
    }
    // The Writer would refuse these names, and no parking stream may keep its source from being erased.
    let suffix = format!(" #{:08x}", crc32c(names.as_bytes()));
    let kept = truncate(reason, ERASURE_REASON_BYTES_MAX - suffix.len());
    format!("{kept}{suffix}")
}

#[cfg(test)]
mod tests {
    use super::super::target::KeyCount;
    use super::*;

    #[test]
    fn reason_names_what_is_left_out_and_stays_valid() {
        let keys = KeyCounts::from([("anna".into(), KeyCount::default())]);
        let reason = |given: &str, name| stored(given, &BTreeSet::from([name]), &keys);
        assert_eq!(stored("r", &BTreeSet::new(), &keys), "r");
        assert_eq!(reason("r", "parked"), "r (without parked)");
        let checksum = crc32c(b"anna-parked");
        assert_eq!(reason("r", "anna-parked"), format!("r #{checksum:08x}"));

        let longest = "r".repeat(ERASURE_REASON_BYTES_MAX);
        let [one, other] = ["a", "b"].map(|name| reason(&longest, name));
        assert_eq!(one.len(), ERASURE_REASON_BYTES_MAX);
        assert!(one != other && one != longest, "{one}");
    }
}
