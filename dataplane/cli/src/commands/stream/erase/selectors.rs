//! Parses the keys, offsets and positions that select the records of an erasure.

use std::io::{BufReader, Read};
use std::ops::Range;
use std::str::FromStr;

use anyhow::{Context, ensure};
use bytes::Bytes;
use pyramid_client::Client;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Offset, Position, PositionToken, StreamName};
use pyramid_runtime::input;
use serde::Deserialize;

use crate::files;
use crate::records::input::RECORD_LINE_LEN_MAX;
use crate::records::key;
use crate::records::offset::OffsetArg;

/// The maximum number of lines in a file of keys or positions, because all are held in memory.
const LINES_MAX: usize = 1_000_000;

/// A range of at least one offset.
#[derive(Clone, Copy, Debug)]
pub(super) struct RangeArg {
    start: OffsetArg,
    /// The exclusive end.
    end: OffsetArg,
}

impl FromStr for RangeArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let expected =
            "expected an offset, a position such as 4711:1:20, or a range such as 20..30";
        let parse = |text: &str| text.parse::<OffsetArg>().ok().ok_or(expected);
        let bounds = text.split_once("..");
        let start = parse(bounds.map_or(text, |(start, _)| start))?;
        let end = match bounds {
            Some((_, end)) => parse(end)?,
            None => OffsetArg::Offset(start.get().checked_add(1).ok_or(expected)?),
        };
        if end.get() <= start.get() {
            return Err("the range is empty; its end is exclusive, so 20..21 is one record");
        }
        Ok(Self { start, end })
    }
}

impl RangeArg {
    /// Returns the id of the stream, if the range starts with a position.
    pub(super) fn stream_id(self) -> Option<u64> {
        match self.start {
            OffsetArg::Offset(_) => None,
            OffsetArg::Position(position) => Some(position.stream_id.get()),
        }
    }

    /// Returns the offsets. Fails unless the stream's current history has reached all of them.
    pub(super) async fn resolve(
        self,
        client: &Client,
        name: &StreamName,
        info: &pb::StreamInfo,
    ) -> anyhow::Result<Range<u64>> {
        let Self { start, end } = self;
        ensure!(
            end.get() <= info.next_offset,
            "{name} has no record at offset {}; its next offset is {}",
            end.get() - 1,
            info.next_offset
        );
        let records = end.get() - start.get();
        let start = start.in_epoch(client, name, info.epoch, records).await;
        let end = end.in_epoch(client, name, info.epoch, 0).await;
        let start = start.resolve(info.stream_id, info.epoch)?;
        Ok(start..end.resolve(info.stream_id, info.epoch)?)
    }
}

fn check_line_count(count: usize) -> anyhow::Result<()> {
    ensure!(
        count <= LINES_MAX,
        "the input has more than the limit of {LINES_MAX} lines; split it, and erase each part"
    );
    Ok(())
}

/// Parses one key per line. A key with a stray character would silently erase nothing.
pub(super) fn parse_keys(text: &str) -> anyhow::Result<Vec<Bytes>> {
    check_line_count(text.lines().take(LINES_MAX + 1).count())?;
    let mut keys = Vec::new();
    for (number, line) in (1_u64..).zip(text.lines()).filter(|it| !it.1.is_empty()) {
        ensure!(
            !line.contains('\u{feff}'),
            "line {number} has a byte order mark, as where files were joined; pass each file with \
             its own --file"
        );
        ensure!(
            line == line.trim() && !line.contains(char::is_control),
            "line {number} has a control character, or a space at one end; remove it, or \
             percent-encode it"
        );
        ensure!(
            !line.starts_with('"'),
            "line {number} is quoted, as in JSON or CSV; remove the quotes, or write %22 if the \
             key has them"
        );
        ensure!(
            parse_found(line).is_none(),
            "line {number} is a record, and not a key; use --positions"
        );
        keys.push(key::parse_flag(line).with_context(|| format!("line {number}"))?);
    }
    ensure!(!keys.is_empty(), "the file has no keys");
    Ok(keys)
}

/// Parses the JSON lines that a search has printed. No error quotes a line, which may be a secret.
///
/// The lines have whole records, so the input may be far larger than the memory.
pub(super) fn parse_positions(file: impl Read) -> anyhow::Result<Vec<RangeArg>> {
    let mut lines = BufReader::new(input::decode(file));
    let mut ranges = Vec::new();
    for number in 1.. {
        let line = files::read_line(&mut lines, RECORD_LINE_LEN_MAX + 1)?;
        if line.is_empty() {
            break;
        }
        check_line_count(number)?;
        ensure!(
            line.len() <= RECORD_LINE_LEN_MAX,
            "line {number} is longer than the limit of {RECORD_LINE_LEN_MAX} bytes"
        );
        let line = input::into_text(line).with_context(|| format!("line {number}"))?;
        if line.trim().is_empty() {
            continue;
        }
        ranges.push(parse_found(&line).with_context(|| {
            format!(
                "line {number} is not a JSON record with `next`, as `pyramid stream read --output \
                 json` prints it"
            )
        })?);
    }
    ensure!(
        !ranges.is_empty(),
        "the file has no records; a search finds no erased ones, so repeat an erasure with the \
         file of the first search"
    );
    Ok(ranges)
}

/// Returns the record before the line's `next`.
fn parse_found(line: &str) -> Option<RangeArg> {
    #[derive(Deserialize)]
    struct FoundRecord {
        next: PositionToken,
        offset: Option<u64>,
    }

    let found: FoundRecord = serde_json::from_str(line).ok()?;
    let end = found.next.0;
    let offset = end.offset.get().checked_sub(1)?;
    let start = Position {
        offset: Offset::new(offset),
        ..end
    };
    found
        .offset
        .is_none_or(|it| it == offset)
        .then_some(RangeArg {
            start: OffsetArg::Position(start),
            end: OffsetArg::Position(end),
        })
}

/// Sorts the ranges, and joins those that are at most `gap` apart.
pub(super) fn join(mut ranges: Vec<Range<u64>>, gap: u64) -> Vec<Range<u64>> {
    ranges.sort_by_key(|it| it.start);
    ranges.dedup_by(|next, kept| {
        let is_near = next.start <= kept.end.saturating_add(gap);
        if is_near {
            kept.end = kept.end.max(next.end);
        }
        is_near
    });
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_has_an_exclusive_end_and_is_never_open() {
        let parse = |text: &str| {
            let range = text.parse::<RangeArg>().ok()?;
            Some(range.start.get()..range.end.get())
        };
        for text in ["7", "7..8", "4711:1:7", "4711:1:7..4711:1:8"] {
            assert_eq!(parse(text), Some(7..8), "{text}");
        }
        for text in ["", "7..7", "8..7", "7..", "..7", "7..=8", "7-8"] {
            assert_eq!(parse(text), None, "{text}");
        }
        assert_eq!(parse(&u64::MAX.to_string()), None);
    }

    #[test]
    fn stray_characters_never_become_part_of_a_key() {
        let keys = parse_keys("ann\r\n\nb b%20\neve").unwrap();
        assert_eq!(keys, ["ann", "b b ", "eve"]);
        for text in [
            "",
            "\n",
            "ann \n",
            "ann\t17",
            "ann\rbob",
            "ann%",
            "\"ann\"",
            "bob\n\u{feff}ann",
        ] {
            let error = format!("{:#}", parse_keys(text).unwrap_err());
            assert!(!error.contains("ann"), "{error}");
        }
    }

    #[test]
    fn found_record_lies_before_its_next() {
        let line = r#"{"offset":7,"next":"4711:1:8","value":"tea"}"#;
        let range = parse_positions(line.as_bytes()).unwrap()[0];
        assert_eq!(
            (range.stream_id(), range.start.get(), range.end.get()),
            (Some(4711), 7, 8)
        );
        parse_keys(line).unwrap_err();
        for text in ["", "4711:1:8", r#"{"offset":7}"#, &line.replace(":7", ":8")] {
            parse_positions(text.as_bytes()).unwrap_err();
        }
    }

    #[test]
    fn number_of_lines_is_limited() {
        let position = r#"{"next":"4711:1:8"}"#;
        let longest = "\n".repeat(LINES_MAX - 1);
        parse_keys(&format!("{longest}ann\n")).unwrap();
        parse_positions(format!("{longest}{position}\n").as_bytes()).unwrap();
        for error in [
            parse_keys(&format!("\n{longest}ann")).unwrap_err(),
            parse_positions(format!("\n{longest}{position}").as_bytes()).unwrap_err(),
        ] {
            assert!(error.to_string().contains("1000000 lines"), "{error}");
        }
    }

    #[test]
    fn only_near_ranges_are_joined() {
        let ranges = || vec![7..9, 0..5, 1..2, 5..6];
        assert_eq!(join(ranges(), 0), [0..6, 7..9]);
        assert_eq!(join(ranges(), 1).pop(), Some(0..9));
    }
}
