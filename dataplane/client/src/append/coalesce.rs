//! Merges small appends into one request, and divides its result among them.
//!
//! Only valid appends without a condition are merged, so a refusal is never caused by one of them.
//! The request is not compressed, because its size would reveal what different appends have in
//! common.

use pyramid_protocol::Records;
use pyramid_protocol::checksum::crc32c;
use pyramid_protocol::limits::APPEND_RECORDS_MAX;
use pyramid_protocol::pb::v1 as pb;

/// The maximum size of the merged records. With the stream's name, a request stays within the 16 KiB
/// that a Writer validates on the thread that received it.
const MERGED_BYTES_MAX: usize = 15 << 10;

/// Returns whether an append has no condition, cursor or producer.
#[must_use]
pub fn is_unconditional(request: &pb::AppendRequest) -> bool {
    // The pattern names every field, so that a new one must be considered here.
    matches!(
        request,
        pb::AppendRequest {
            stream_id: None,
            expected_next: None,
            producer: None,
            unchanged_since: None,
            cursor: None,
            stream: _,
            records: _,
            records_crc32c: _,
            compressed_records: _,
        }
    )
}

/// Returns the number of records of an append, if it may be merged with others.
pub(super) fn mergeable_count(request: &pb::AppendRequest) -> Option<u32> {
    if !is_unconditional(request)
        || !request.compressed_records.is_empty()
        || request.records.len() >= MERGED_BYTES_MAX
    {
        return None;
    }
    let records = Records::check(request.records.clone()).ok()?;
    let is_intact = request
        .records_crc32c
        .is_none_or(|expected| expected == records.crc32c());
    is_intact.then_some(records.count())
}

/// Merges the longest prefix of `appends` that has one stream and fits into a request. Each comes
/// with its [`mergeable_count`]. Returns the request and the length of the prefix, if that exceeds 1.
pub(super) fn merge<'a>(
    appends: impl Iterator<Item = (&'a pb::AppendRequest, u32)>,
) -> Option<(pb::AppendRequest, usize)> {
    let mut appends = appends.peekable();
    let (first, _) = *appends.peek()?;
    let mut bytes = 0;
    let mut count = 0;
    let parts: Vec<&[u8]> = appends
        .map_while(|(append, record_count)| {
            bytes += append.records.len();
            count += record_count;
            let fits = bytes <= MERGED_BYTES_MAX && count <= APPEND_RECORDS_MAX;
            (fits && append.stream == first.stream).then_some(&*append.records)
        })
        .collect();
    if parts.len() < 2 {
        return None;
    }
    let records = parts.concat();
    let request = pb::AppendRequest {
        stream: first.stream.clone(),
        records_crc32c: Some(crc32c(&records)),
        records: records.into(),
        ..pb::AppendRequest::default()
    };
    Some((request, parts.len()))
}

/// Removes the first `record_count` records from `merged`, and returns their result.
pub(super) fn split_off(merged: &mut pb::Appended, record_count: u32) -> pb::Appended {
    let first = pb::Appended {
        next_offset: merged.first_offset.map(|it| it + u64::from(record_count)),
        ..*merged
    };
    merged.first_offset = first.next_offset;
    first
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(stream: &str, values: &[&str]) -> pb::AppendRequest {
        let records = Records::from_values(values).unwrap();
        pb::AppendRequest {
            records_crc32c: Some(records.crc32c()),
            ..records.request(stream)
        }
    }

    fn merged(appends: &[pb::AppendRequest]) -> Option<(pb::AppendRequest, usize)> {
        merge(appends.iter().map(|it| (it, mergeable_count(it).unwrap())))
    }

    #[test]
    fn merging_stops_at_another_stream() {
        let appends = [("a", "1"), ("a", "2"), ("b", "3"), ("a", "4")];
        let appends = appends.map(|(stream, value)| append(stream, &[value]));
        assert_eq!(merged(&appends), Some((append("a", &["1", "2"]), 2)));
        assert_eq!(merged(&appends[1..]), None);
    }

    #[test]
    fn merged_request_is_limited_in_bytes_and_records() {
        // A record of this size has 6 bytes of tags and lengths.
        let of_bytes = |len| append("a", &[&"x".repeat(len - 6)]);
        let of_records = |count| append("a", &vec![""; count]);
        for (excess, fits) in [(0, true), (1, false)] {
            let by_bytes = [of_bytes(7 << 10), of_bytes((8 << 10) + excess)];
            let by_records = [of_records(4_000), of_records(96 + excess)];
            assert_eq!(merged(&by_bytes).is_some(), fits);
            assert_eq!(merged(&by_records).is_some(), fits);
        }
    }

    #[test]
    fn append_that_can_fail_alone_is_not_merged() {
        let changes: [fn(&mut pb::AppendRequest); 9] = [
            |it| it.stream_id = Some(1),
            |it| it.expected_next = Some(pb::Position::default()),
            |it| it.unchanged_since = Some(pb::Position::default()),
            |it| it.producer = Some(pb::Producer::default()),
            |it| it.cursor = Some(pb::CursorUpdate::default()),
            |it| it.compressed_records = "frame".into(),
            |it| it.records_crc32c = Some(0),
            |it| it.records.truncate(3),
            |it| it.records.clear(),
        ];
        for change in changes {
            let mut request = append("a", &["1", "2"]);
            request.records_crc32c = None;
            assert_eq!(mergeable_count(&request), Some(2));
            change(&mut request);
            assert_eq!(mergeable_count(&request), None, "{request:?}");
        }
    }
}
