//! The encoding of a batch as records. The records' headers give the stream a copy of the
//! database's chain, from which a sender can restore batches that the database has lost.
//!
//! Each record ends with three headers, which follow the header of its [cause](crate::cause) if it has
//! one. The records of a batch are one append, so they are adjacent.
//!
//! ```text
//! outbox-mark:    MARK
//! outbox-time-ms: TIME_OF_PUBLISHING
//! outbox-batch:   NAME BASE RECORD_COUNT CURSOR
//! ```

use std::fmt::Display;
use std::mem::take;

use bytes::Bytes;
use pyramid_protocol::Records;
use pyramid_protocol::limits::HEADERS_MAX;
use pyramid_protocol::pb::v1::{Header, Record};

use crate::cause::{Cause, Span};
use crate::problem::Problem;

const TIME_HEADER: &str = "outbox-time-ms";
const MARK_HEADER: &str = "outbox-mark";
const BATCH_HEADER: &str = "outbox-batch";
const CAUSE_HEADER: &str = "outbox-cause";

/// The maximum number of rows in a batch.
pub(crate) const ROWS_MAX: usize = 1000;
/// An upper bound for what the encoding and the three headers add to a row.
const ROW_OVERHEAD_BYTES: usize = 432;

/// A batch that the database has formed, and that the stream lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PendingBatch {
    pub(crate) name: String,
    /// The name of the previous batch in the chain.
    pub(crate) base: String,
    pub(crate) row_count: usize,
    /// The size of the rows' keys, values and headers.
    pub(crate) bytes: usize,
    /// The mark of the first row, for error messages. An oversized row is always alone in its
    /// batch.
    pub(crate) first_mark: String,
    /// Whether the sender should ask for the next batch without waiting for a poll.
    pub(crate) has_more: bool,
}

/// A row of the outbox.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub(crate) mark: String,
    /// When `pyramid_publish` was called, by the database's clock, in Unix milliseconds.
    pub(crate) time_ms: i64,
    pub(crate) record: Record,
    /// The text of the column `cause`.
    pub(crate) cause: Option<String>,
}

impl Row {
    /// Returns the row's cause, and adds its header to the record if the record has room for it.
    pub(crate) fn take_cause(&mut self) -> Result<Option<Cause>, Problem> {
        let Some(text) = self.cause.take() else {
            return Ok(None);
        };
        let cause = Cause::from_column(&text);
        let cause = cause.ok_or_else(|| invalid_row(&self.mark, "its column cause is damaged"))?;
        let headers = &mut self.record.headers;
        // A handler may have passed on the header of its input.
        headers.retain(|it| it.name != CAUSE_HEADER);
        if headers.len() + 3 < HEADERS_MAX {
            headers.push(Header {
                name: CAUSE_HEADER.to_owned(),
                value: cause.span.to_string().into(),
            });
        }
        Ok(Some(cause))
    }
}

/// What the outbox's headers of a record say. Any producer can write them, so malformed ones are left out.
#[derive(Debug)]
pub(crate) struct OwnHeaders<'a> {
    pub(crate) mark: Option<&'a str>,
    pub(crate) time_ms: Option<i64>,
    pub(crate) cause: Option<Span>,
    batch: Option<&'a str>,
}

impl<'a> OwnHeaders<'a> {
    pub(crate) fn of(record: &'a Record) -> Self {
        Self {
            mark: last_header(record, MARK_HEADER).filter(|it| is_uuid(it)),
            time_ms: last_header(record, TIME_HEADER).and_then(|it| it.parse().ok()),
            cause: last_header(record, CAUSE_HEADER).and_then(Span::from_header),
            batch: last_header(record, BATCH_HEADER),
        }
    }

    /// Returns the name of the record's batch, if the outbox with this cursor has sent it.
    pub(crate) fn batch_of(&self, cursor_name: &str) -> Option<&'a str> {
        Some(parse_description(self.batch?, cursor_name)?.0)
    }
}

/// Returns whether the outbox adds a header with this name.
pub(crate) fn is_own_header(name: &str) -> bool {
    [MARK_HEADER, TIME_HEADER, BATCH_HEADER, CAUSE_HEADER].contains(&name)
}

/// A batch that was read back from the stream with all of its records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SentBatch {
    pub(crate) name: String,
    pub(crate) base: String,
    /// The marks in the order of their records.
    pub(crate) marks: Vec<String>,
    pub(crate) first_offset: u64,
}

/// Returns whether an outbox has sent the record with these headers.
#[must_use]
pub fn is_own_record(headers: &[Header]) -> bool {
    headers.iter().any(|it| it.name == BATCH_HEADER)
}

/// Returns the id that stays the same if the outbox sends this record again, which is its mark.
///
/// The released pusher wrote the time before the mark. Consumers already know other ids for its records,
/// so these get `None`.
#[must_use]
pub fn stable_id(headers: &[Header]) -> Option<&str> {
    let [mark, time, batch] = headers.last_chunk()?;
    let names = [mark, time, batch].map(|it| it.name.as_str());
    let id = str::from_utf8(&mark.value).ok().filter(|it| is_uuid(it));
    id.filter(|_| names == [MARK_HEADER, TIME_HEADER, BATCH_HEADER])
}

/// Returns the number in the mark of a record that an outbox has sent.
#[must_use]
pub fn mark_of(record: &Record) -> Option<u128> {
    parse_mark(last_header(record, MARK_HEADER)?)
}

/// Returns the number in a mark, or `None` if the text is not a UUID.
#[must_use]
pub fn parse_mark(text: &str) -> Option<u128> {
    u128::from_str_radix(&text.replace('-', ""), 16)
        .ok()
        .filter(|_| is_uuid(text))
}

pub(crate) fn format_mark(mark: u128) -> String {
    let mut text = format!("{mark:032x}");
    for index in [20, 16, 12, 8] {
        text.insert(index, '-');
    }
    text
}

/// Returns the UUID in a batch's name. From the left, it has 32 bits for the chain, 6 for the generation
/// of the database, 42 for the start of its server, and 48 random bits.
fn uuid_of(name: &str) -> u128 {
    let uuid = name.split_once(':').and_then(|(_, it)| parse_mark(it));
    uuid.unwrap_or_default()
}

/// Returns a name for the successor of a batch, which names no server.
pub(crate) fn name_after(base: &str, random: u64) -> String {
    let uuid = uuid_of(base) >> 96 << 96 | u128::from(random >> 16);
    format!(
        "{}:{}",
        number(base).unwrap_or_default() + 1,
        format_mark(uuid)
    )
}

/// Returns the position of a batch in its chain, or `None` if `name` is not a valid batch name.
pub(crate) fn number(name: &str) -> Option<u64> {
    let (number, random) = name.split_once(':')?;
    number.parse().ok().filter(|_| is_uuid(random))
}

/// Returns whether two names belong to batches of the same chain.
pub(crate) fn is_same_chain(one: &str, other: &str) -> bool {
    fn chain(name: &str) -> Option<&str> {
        number(name)?;
        name.split([':', '-']).nth(1)
    }
    chain(one).is_some() && chain(one) == chain(other)
}

fn is_uuid(text: &str) -> bool {
    let is_hex = |part: &str| part.bytes().all(|it| it.is_ascii_hexdigit());
    text.split('-').map(str::len).eq([8, 4, 4, 4, 12]) && text.split('-').all(is_hex)
}

pub(crate) fn invalid_row(mark: &str, cause: impl Display) -> Problem {
    let message = format!(
        "the row with the mark {mark} cannot be sent: {cause}; update or delete it in \
         pyramid_outbox, WHERE mark = '{mark}'"
    );
    Problem::new("ROW_INVALID", message)
}

impl PendingBatch {
    /// Returns an upper bound for the size of the append.
    pub(crate) fn encoded_len_max(&self) -> usize {
        self.bytes + self.row_count * ROW_OVERHEAD_BYTES
    }

    /// Encodes the rows as the records of an append. If a Writer would refuse a row, the error
    /// names the first such row.
    pub(crate) fn encode(&self, cursor_name: &str, rows: Vec<Row>) -> Result<Bytes, Problem> {
        let description = format!("{} {} {} {cursor_name}", self.name, self.base, rows.len());
        let description = Bytes::from(description);
        let header = |name: &str, value| Header {
            name: name.to_owned(),
            value,
        };
        let mut bytes = Vec::with_capacity(self.encoded_len_max());
        for Row {
            mark,
            time_ms,
            mut record,
            ..
        } in rows
        {
            record.headers.extend([
                header(MARK_HEADER, mark.clone().into()),
                header(TIME_HEADER, time_ms.to_string().into()),
                header(BATCH_HEADER, description.clone()),
            ]);
            let start = bytes.len();
            Records::encode_into(&record, &mut bytes);
            let (_, encoded) = bytes.split_at(start);
            Records::check_one(encoded).map_err(|error| invalid_row(&mark, error))?;
        }
        Ok(bytes.into())
    }
}

/// Finds the batches of one cursor among consecutive records, in constant memory.
#[derive(Debug)]
pub(crate) struct Decoder {
    cursor_name: String,
    /// The `outbox-batch` header of the last record. `marks` has the marks of the adjacent records
    /// with that header.
    description: String,
    marks: Vec<String>,
}

impl Decoder {
    pub(crate) fn new(cursor_name: &str) -> Self {
        Self {
            cursor_name: cursor_name.to_owned(),
            description: String::new(),
            marks: Vec::new(),
        }
    }

    /// Returns the batch that the record at `offset` completes.
    ///
    /// An erased record has no mark, so its batch never counts as complete. If the database stored
    /// the batch without that mark, the erased record's row would be sent again.
    pub(crate) fn push(&mut self, offset: u64, record: &Record) -> Option<SentBatch> {
        let description = last_header(record, BATCH_HEADER).unwrap_or_default();
        let Some((name, base, record_count)) = parse_description(description, &self.cursor_name)
        else {
            self.marks.clear();
            return None;
        };
        if description != self.description {
            description.clone_into(&mut self.description);
            self.marks.clear();
        }
        let mark = last_header(record, MARK_HEADER).filter(|it| is_uuid(it))?;
        if !self.marks.iter().any(|it| it == mark) {
            self.marks.push(mark.to_owned());
        }
        (self.marks.len() == record_count).then(|| SentBatch {
            name: name.to_owned(),
            base: base.to_owned(),
            marks: take(&mut self.marks),
            first_offset: (offset + 1).saturating_sub(record_count as u64),
        })
    }
}

/// Splits an `outbox-batch` header into name, base and record count. Any producer can write
/// this header, so the checks here keep malformed values away from the database.
fn parse_description<'a>(
    description: &'a str,
    cursor_name: &str,
) -> Option<(&'a str, &'a str, usize)> {
    let mut words = description.splitn(4, ' ');
    let name = words.next()?;
    let base = words.next()?;
    let record_count: usize = words.next()?.parse().ok()?;
    let is_valid = words.next()? == cursor_name
        && number(base)?.checked_add(1)? == number(name)?
        && (1..=ROWS_MAX).contains(&record_count);
    is_valid.then_some((name, base, record_count))
}

fn last_header<'a>(record: &'a Record, name: &str) -> Option<&'a str> {
    let header = record.headers.iter().rfind(|it| it.name == name)?;
    str::from_utf8(&header.value).ok()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::LazyLock;

    use pyramid_protocol::limits::{
        APPEND_BYTES_MAX, HEADERS_MAX, KEY_BYTES_MAX, RECORD_BYTES_MAX, RESERVED_HEADER_PREFIX,
        STREAM_NAME_BYTES_MAX,
    };
    use pyramid_protocol::records;
    use pyramid_sql::{Database, migration};

    use super::*;

    static SQL: LazyLock<String> = LazyLock::new(|| migration(Database::Postgresql));

    pub(crate) fn uuid(number: usize) -> String {
        format!("00000000-0000-0000-0000-{number:012}")
    }

    /// Returns the lowest value of the constants with this name in the migration.
    fn sql_constant(name: &str) -> usize {
        SQL.split(&format!("\n{name} CONSTANT integer := "))
            .skip(1)
            .map(|rest| rest.split(';').next().unwrap().parse::<usize>().unwrap())
            .min()
            .unwrap()
    }

    fn pending(number: u64) -> PendingBatch {
        PendingBatch {
            name: format!("{number}:{}", uuid(1)),
            base: format!("{}:{}", number - 1, uuid(0)),
            row_count: 1,
            bytes: 0,
            first_mark: uuid(0),
            has_more: false,
        }
    }

    fn row(mark: usize, record: Record) -> Row {
        let mark = uuid(mark);
        Row {
            mark,
            time_ms: i64::MIN,
            record,
            cause: None,
        }
    }

    #[test]
    fn largest_row_that_the_database_accepts_can_be_appended() {
        assert_eq!(sql_constant("stream_bytes_max"), STREAM_NAME_BYTES_MAX);
        assert_eq!(sql_constant("key_bytes_max"), KEY_BYTES_MAX);
        assert_eq!(sql_constant("headers_max"), HEADERS_MAX - 3);
        assert_eq!(sql_constant("rows_max"), ROWS_MAX);
        assert!(SQL.contains(&format!("starts_with(name, '{RESERVED_HEADER_PREFIX}')")));
        assert!(SQL.contains(&format!(
            "IN ('', '{TIME_HEADER}', '{MARK_HEADER}', '{BATCH_HEADER}')"
        )));
        assert!(sql_constant("bytes_max") + ROWS_MAX * ROW_OVERHEAD_BYTES <= APPEND_BYTES_MAX);

        let count = sql_constant("headers_max");
        let names_bytes = sql_constant("header_names_bytes_max");
        let content_bytes = sql_constant("content_bytes_max");
        let header = |index| Header {
            name: "n".repeat((names_bytes + index) / count),
            value: vec![0; 1000].into(),
        };
        let record = Record {
            key: vec![0; KEY_BYTES_MAX].into(),
            value: vec![0; content_bytes - names_bytes - count * 1000].into(),
            headers: (0..count).map(header).collect(),
            erased: false,
        };
        let batch = PendingBatch {
            bytes: KEY_BYTES_MAX + content_bytes + 12 * count,
            ..pending(u64::MAX)
        };
        assert!(batch.bytes <= RECORD_BYTES_MAX);
        let encoded = batch
            .encode(&"c".repeat(128), vec![row(0, record)])
            .unwrap();
        assert!(encoded.len() <= batch.encoded_len_max());
        Records::check(encoded).unwrap();
    }

    #[test]
    fn only_the_new_order_of_headers_gives_a_stable_id() {
        let encoded = pending(1).encode("outbox", vec![row(5, Record::default())]);
        let mut record = records::Iter::new(encoded.unwrap())
            .next()
            .unwrap()
            .unwrap();
        assert_eq!(stable_id(&record.headers), Some(uuid(5).as_str()));
        record.headers.swap(0, 1);
        assert_eq!(stable_id(&record.headers), None);
    }

    #[test]
    fn name_of_a_successor_keeps_only_the_chain() {
        let name = "7:1a2b3c4d-0d90-0000-0001-0123456789ab";
        assert_eq!(
            name_after(name, u64::MAX),
            "8:1a2b3c4d-0000-0000-0000-ffffffffffff"
        );
    }

    #[test]
    fn invalid_row_is_named() {
        let long_key = Record {
            key: vec![0; KEY_BYTES_MAX + 1].into(),
            ..Record::default()
        };
        let rows = vec![row(1, Record::default()), row(2, long_key)];
        let problem = pending(1).encode("outbox", rows).unwrap_err();
        assert_eq!(problem.reason, "ROW_INVALID");
        assert!(problem.message.contains(&uuid(2)), "{problem:?}");
    }

    #[test]
    fn only_complete_batches_of_the_own_cursor_are_decoded() {
        let encode = |batch: &PendingBatch, cursor_name: &str| -> Vec<Record> {
            let rows = vec![row(1, Record::default()), row(2, Record::default())];
            let encoded = batch.encode(cursor_name, rows).unwrap();
            records::Iter::new(encoded).map(Result::unwrap).collect()
        };
        let decode = |records: &[Record]| -> Vec<SentBatch> {
            let mut decoder = Decoder::new("outbox");
            let numbered = (40..).zip(records);
            numbered
                .filter_map(|(offset, it)| decoder.push(offset, it))
                .collect()
        };
        let batch = pending(7);
        let records = encode(&batch, "outbox");
        let expected = SentBatch {
            name: batch.name.clone(),
            base: batch.base.clone(),
            marks: [uuid(1), uuid(2)].into(),
            first_offset: 40,
        };
        assert_eq!(decode(&records), [expected]);

        let first = || records[0].clone();
        let mut bad_mark = records[1].clone();
        bad_mark.headers[0].value = "'".into();
        let with_gap = PendingBatch {
            base: pending(5).name,
            ..pending(7)
        };
        for records in [
            vec![first(), first()],
            vec![first(), Record::placeholder(), records[1].clone()],
            vec![first(), bad_mark],
            encode(&batch, "outbox-eu"),
            encode(&with_gap, "outbox"),
        ] {
            assert!(decode(&records).is_empty(), "{records:?}");
        }
    }
}
