//! Reads input lines from arguments, a file or standard input.
//!
//! A blocking thread reads blocks and splits them into lines, so slow input does not stall the
//! runtime. It pauses when [`QUEUE_LEN_MAX`] blocks are queued. A regular file is read twice, so
//! that no line is returned unless all of them are valid.
//!
//! Input that is not text is rejected, unless the user asks for it. In the JSON formats, the input
//! is [decoded](pyramid_runtime::input::decode), carriage returns are stripped and blank lines are
//! skipped, because none of that changes a JSON value. In the others, a line keeps its bytes.

use std::io::{BufReader, Read};

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use prost::Message as _;
use pyramid_protocol::Records;
use pyramid_protocol::json::JsonRecord;
use pyramid_protocol::limits::RECORD_BYTES_MAX;
use pyramid_protocol::pb::v1 as pb;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::erased_keys::ErasedKeys;
use super::key;
use crate::export_file::{ExportChecker, ExportMetadata, Marker};
use crate::files::{self, InputFile};

/// The size of the read buffer in bytes.
const BLOCK_LEN: usize = 256 << 10;
const QUEUE_LEN_MAX: usize = 8;

/// Some editors write this at the start of a UTF-8 file.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The maximum length of a line with a whole record. JSON needs up to six bytes for one.
pub(crate) const RECORD_LINE_LEN_MAX: usize = 8 * RECORD_BYTES_MAX;

#[derive(Debug)]
pub(crate) enum InputSource {
    Lines(Vec<String>),
    File(InputFile),
}

/// What a line must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LineFormat {
    /// A value of any bytes. The input is still cut at each newline byte.
    Binary,
    /// A value that is UTF-8 without NUL.
    Text,
    /// A value that is JSON. Blank lines are skipped.
    #[value(name = "jsonl")]
    Json,
    /// A whole record in its JSON form, or a marker of an [export](crate::export_file).
    #[value(skip)]
    Records,
}

/// A line is not text. Cutting such input at newline bytes would give useless records.
#[derive(Debug, thiserror::Error)]
#[error(
    "the input is not text (line {0} has a NUL or invalid UTF-8); decompress it, convert it \
     from an encoding such as UTF-16 with `iconv`, or pass --format binary to append its lines as \
     they are"
)]
struct NotText(u64);

/// The requirements for each input line.
#[derive(Clone, Debug)]
pub(crate) struct LineRules {
    pub(crate) format: LineFormat,
    /// The maximum length in bytes, excluding the newline.
    pub(crate) len_max: usize,
    /// Whether to leave out a last line without a newline, which may still be being written.
    pub(crate) needs_newline: bool,
    /// The field of each JSON value that is the key of its record.
    pub(crate) key_field: Option<String>,
    /// The id of the stream into which an export is imported.
    pub(crate) target_id: Option<u64>,
    /// This is set if that stream has erased keys, or has forgotten an erasure.
    pub(crate) erased_keys: Option<ErasedKeys>,
}

/// The record that one line stands for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InputLine {
    /// The line number, starting at 1.
    pub(crate) number: u64,
    /// Empty if the line has no key of its own.
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    /// The headers, in the format [`LineFormat::Records`].
    pub(crate) headers: Vec<pb::Header>,
    /// Whether the line is the placeholder of an erased record.
    pub(crate) erased: bool,
    /// The length of the line in the input, with its newline.
    pub(crate) input_len: usize,
}

impl InputLine {
    pub(super) fn is_deletion_event(&self) -> bool {
        let record = pb::Record {
            key: self.key.clone(),
            value: self.value.clone(),
            headers: self.headers.clone(),
            erased: self.erased,
        };
        record.is_deletion_event()
    }

    /// Makes the line a placeholder.
    pub(super) fn erase(&mut self) {
        self.key.clear();
        self.value.clear();
        self.headers.clear();
        self.erased = true;
    }

    /// Describes an encoding artifact that the user probably did not want in the record.
    pub(crate) fn anomaly(&self) -> Option<&'static str> {
        if self.input_len != self.value.len() + 1 {
            // The value was decoded from JSON, so it is as intended.
            None
        } else if self.value.ends_with(b"\r") {
            Some("ends with a carriage return")
        } else if self.number == 1 && self.value.starts_with(BYTE_ORDER_MARK) {
            Some("starts with a byte order mark")
        } else {
            None
        }
    }
}

/// A stream of lines, delivered in blocks. It ends after the first error.
pub(crate) struct LineStream {
    messages: mpsc::Receiver<anyhow::Result<InputEvent>>,
    format: LineFormat,
    end: InputEnd,
}

/// A message from the reader thread.
enum InputEvent {
    Lines(Vec<InputLine>),
    End(InputEnd),
}

/// What is known once the whole input was valid.
#[derive(Default)]
struct InputEnd {
    /// The number of the last line, if it lacks a newline and was left out.
    unfinished: Option<u64>,
    export: ExportMetadata,
}

impl LineStream {
    /// Starts reading. Fails if a file is unreadable, or if a file or argument has an invalid line.
    pub(crate) async fn open(source: InputSource, rules: LineRules) -> anyhow::Result<Self> {
        let (sender, messages) = mpsc::channel(QUEUE_LEN_MAX);
        let format = rules.format;
        let mut end = InputEnd::default();
        let read: Box<dyn FnOnce() + Send> = match source {
            InputSource::Lines(lines) => {
                // Arguments are few and already in memory, so they are validated here.
                let lines = (1..)
                    .zip(lines)
                    .filter(|(_, line)| !rules.skips(line.as_bytes()));
                let lines = lines.map(|(number, line)| rules.parse_line(number, line.into()));
                let lines = lines.collect::<anyhow::Result<_>>()?;
                Box::new(move || drop(sender.blocking_send(Ok(InputEvent::Lines(lines)))))
            }
            InputSource::File(file) => {
                let name = file.to_string();
                let open = || file.open().with_context(|| format!("open {name}"));
                let input = open()?;
                // A pipe or other special file can only be read once.
                if file.is_regular() {
                    let first = open()?;
                    let rules = rules.clone();
                    let validated = tokio::task::spawn_blocking(move || validate_all(first, rules));
                    end.export = validated
                        .await?
                        .with_context(|| format!("no records were appended from {name}"))?;
                }
                Box::new(move || send(input, &name, rules, &sender))
            }
        };
        // The thread exits at the end of the input or when the receiver is dropped. `main` does not
        // wait for it.
        drop(tokio::task::spawn_blocking(read));
        Ok(Self {
            messages,
            format,
            end,
        })
    }

    /// Returns the next block of lines. This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Option<anyhow::Result<Vec<InputLine>>> {
        match self.messages.recv().await? {
            Ok(InputEvent::Lines(lines)) => Some(Ok(lines)),
            Ok(InputEvent::End(end)) => {
                self.end = end;
                None
            }
            Err(error) => Some(Err(error)),
        }
    }

    /// Returns the number of the last line if it was left out for lacking a newline. This is only
    /// known once [`Self::next`] has returned `None`.
    pub(crate) fn unterminated_line(&self) -> Option<u64> {
        self.end.unfinished
    }

    pub(crate) fn is_import(&self) -> bool {
        self.format == LineFormat::Records
    }

    /// Returns the cursors and gaps of an export. Unless it is a regular file, they are empty until
    /// all of it has been read.
    pub(crate) fn export(&self) -> &ExportMetadata {
        &self.end.export
    }
}

/// Turns the lines of a salvage whose keys are erased into placeholders.
fn erase_lines(lines: &mut [InputLine], keys: &mut ErasedKeys) -> anyhow::Result<()> {
    let records: Vec<_> = lines
        .iter()
        .map(|it| (it.key.clone(), it.is_deletion_event()))
        .collect();
    let selected = Handle::current().block_on(keys.select(&records))?;
    for (line, _) in lines.iter_mut().zip(selected).filter(|it| it.1) {
        line.erase();
    }
    Ok(())
}

fn send(
    input: impl Read,
    name: &str,
    rules: LineRules,
    to: &mpsc::Sender<anyhow::Result<InputEvent>>,
) {
    let mut lines = LineSplitter::new(input, rules);
    let mut erased_keys = lines.rules.erased_keys.take();
    loop {
        let (mut block, end) = lines.read_block();
        if let Some(keys) = erased_keys.as_mut()
            && lines.export.is_salvage()
            && let Err(error) = erase_lines(&mut block, keys)
        {
            drop(to.blocking_send(Err(error)));
            return;
        }
        if !block.is_empty() && to.blocking_send(Ok(InputEvent::Lines(block))).is_err() {
            return;
        }
        if let Some(end) = end {
            if let Some(keys) = &erased_keys {
                keys.report(lines.export.is_salvage());
            }
            let end = end.and_then(|()| lines.finish()).context(name.to_owned());
            // The receiver is gone if the command was interrupted.
            drop(to.blocking_send(end.map(InputEvent::End)));
            return;
        }
    }
}

/// Validates the whole input without keeping its records.
fn validate_all(input: impl Read, rules: LineRules) -> anyhow::Result<ExportMetadata> {
    let mut lines = LineSplitter::new(input, rules);
    loop {
        if let (_, Some(end)) = lines.read_block() {
            return end.and_then(|()| lines.finish()).map(|end| end.export);
        }
    }
}

impl LineRules {
    /// Returns the rules for values of at most `value_len_max` bytes.
    pub(crate) fn new(format: LineFormat, value_len_max: usize) -> Self {
        let len_max = if format == LineFormat::Records {
            RECORD_LINE_LEN_MAX
        } else {
            value_len_max
        };
        Self {
            format,
            len_max,
            needs_newline: false,
            key_field: None,
            target_id: None,
            erased_keys: None,
        }
    }

    fn is_json(&self) -> bool {
        matches!(self.format, LineFormat::Json | LineFormat::Records)
    }

    /// Returns whether the line is valid but does not become a record.
    fn skips(&self, line: &[u8]) -> bool {
        self.is_json() && line.len() <= self.len_max && line.iter().all(u8::is_ascii_whitespace)
    }

    /// Validates a line. The error includes the line number.
    fn parse_line(&self, number: u64, line: Bytes) -> anyhow::Result<InputLine> {
        // A line that is too long was cut, possibly within a character.
        let is_cut = line.len() > self.len_max;
        let is_utf8 =
            str::from_utf8(&line).map_or_else(|it| is_cut && it.error_len().is_none(), |_| true);
        if self.format != LineFormat::Binary && (!is_utf8 || line.contains(&0)) {
            return Err(NotText(number).into());
        }
        if is_cut {
            let max = self.len_max;
            return Err(anyhow!(
                "line {number} is too long; a record holds at most {max} bytes"
            ));
        }
        if self.is_json()
            && let Err(error) = serde_json::from_slice::<serde::de::IgnoredAny>(&line)
        {
            let reason = without_location(&error);
            let column = error.column();
            return Err(anyhow!(
                "line {number} is not JSON: {reason}, at column {column}"
            ));
        }
        let input_len = line.len() + 1;
        let pb::Record {
            key,
            value,
            headers,
            erased,
        } = match self.format {
            LineFormat::Binary | LineFormat::Text | LineFormat::Json => pb::Record {
                key: self.key_of(number, &line)?,
                value: line,
                headers: Vec::new(),
                erased: false,
            },
            LineFormat::Records => parse_record(&line).map_err(|error| {
                anyhow!(
                    "line {number} is not a record as `pyramid export` prints it: {}",
                    without_location(&error)
                )
            })?,
        };
        Ok(InputLine {
            number,
            key,
            value,
            headers,
            erased,
            input_len,
        })
    }

    /// Returns the key in the line's `key_field`, and checks that the record has room for it.
    fn key_of(&self, number: u64, line: &[u8]) -> anyhow::Result<Bytes> {
        let Some(field) = &self.key_field else {
            return Ok(Bytes::new());
        };
        let key = key::from_field(line, field)
            .with_context(|| format!("line {number} has no valid key in the field {field:?}"))?;
        let only_key = pb::Record {
            key,
            ..pb::Record::default()
        };
        let max = self.len_max.saturating_sub(only_key.encoded_len());
        ensure!(
            line.len() <= max,
            "line {number} is too long; a record holds at most {max} bytes"
        );
        Ok(only_key.key)
    }
}

fn starts_export(line: &[u8]) -> bool {
    // Serde would also accept an array of the fields.
    line.starts_with(b"{")
        && matches!(
            serde_json::from_slice::<Marker>(line),
            Ok(Marker::Start { .. })
        )
}

fn parse_record(line: &[u8]) -> anyhow::Result<pb::Record> {
    let record = JsonRecord::parse(line)?;
    Records::encode(std::slice::from_ref(&record))?;
    Ok(record)
}

/// Strips the JSON parser's line number, which is always 1 and would be confusing.
fn without_location(error: &impl ToString) -> String {
    let error = error.to_string();
    error
        .split_once(" at line ")
        .map_or(error.as_str(), |(reason, _)| reason)
        .to_owned()
}

struct LineSplitter<'a> {
    input: BufReader<Box<dyn Read + 'a>>,
    rules: LineRules,
    number: u64,
    /// The number of the last line, if it was left out.
    unfinished: Option<u64>,
    export: ExportChecker,
}

impl<'a> LineSplitter<'a> {
    fn new(input: impl Read + 'a, rules: LineRules) -> Self {
        let input: Box<dyn Read + 'a> = if rules.is_json() {
            Box::new(pyramid_runtime::input::decode(input))
        } else {
            Box::new(input)
        };
        Self {
            input: BufReader::with_capacity(BLOCK_LEN, input),
            export: ExportChecker::new(rules.target_id),
            rules,
            number: 0,
            unfinished: None,
        }
    }

    /// Waits for one line and returns it with all further buffered lines. Also returns the final
    /// result if the input ends or fails after them.
    fn read_block(&mut self) -> (Vec<InputLine>, Option<anyhow::Result<()>>) {
        let mut lines = Vec::new();
        let is_first_block = self.number == 0;
        while lines.is_empty() || self.input.buffer().contains(&b'\n') {
            match self.read_line() {
                Ok(Some(line)) if self.rules.skips(&line) => {}
                Ok(Some(line)) => match self.parse(line.into()) {
                    Ok(line) => lines.extend(line),
                    // Binary formats may start with a few lines of text.
                    Err(error) if is_first_block && error.is::<NotText>() => {
                        return (Vec::new(), Some(Err(error)));
                    }
                    Err(error) => return (lines, Some(Err(error))),
                },
                Ok(None) => return (lines, Some(Ok(()))),
                Err(error) => return (lines, Some(Err(error))),
            }
        }
        (lines, None)
    }

    /// Returns the record of a line, or `None` for a marker of an export or a record that is left out.
    fn parse(&mut self, line: Bytes) -> anyhow::Result<Option<InputLine>> {
        if self.rules.format != LineFormat::Records {
            ensure!(
                self.number > 1 || !starts_export(&line),
                "the input is an export; append it with --import and --producer NAME"
            );
            return self.rules.parse_line(self.number, line).map(Some);
        }
        let error = match self.rules.parse_line(self.number, line.clone()) {
            Ok(record) => {
                return Ok(self.export.record(&record.headers)?.then_some(record));
            }
            Err(error) => error,
        };
        match serde_json::from_slice::<Marker>(&line) {
            Ok(marker) => self.export.marker(marker).map(|()| None),
            Err(_) if self.export.is_open() => {
                Err(error.context("the export is truncated or damaged"))
            }
            Err(_) => Err(error),
        }
    }

    /// Checks that the input was complete.
    fn finish(self) -> anyhow::Result<InputEnd> {
        let export = if self.rules.format == LineFormat::Records {
            self.export.finish()?
        } else {
            ExportMetadata::default()
        };
        Ok(InputEnd {
            unfinished: self.unfinished,
            export,
        })
    }

    fn read_line(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        let LineRules {
            len_max,
            needs_newline,
            ..
        } = self.rules;
        let json = self.rules.is_json();
        // Read just enough to detect a line that is too long.
        let mut value = files::read_line(&mut self.input, len_max.saturating_add("\r\n".len()))?;
        if value.is_empty() {
            return Ok(None);
        }
        self.number += 1;
        let is_finished = value.last() == Some(&b'\n');
        if is_finished {
            value.pop();
        }
        if json && value.last() == Some(&b'\r') {
            value.pop();
        }
        if needs_newline && !is_finished && value.len() <= len_max {
            self.unfinished = Some(self.number);
            return Ok(None);
        }
        Ok(Some(value))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const LEN_MAX: usize = 24;

    fn rules(json: bool) -> LineRules {
        LineRules::new(
            if json {
                LineFormat::Json
            } else {
                LineFormat::Text
            },
            LEN_MAX,
        )
    }

    /// Returns the lines of the input and its final result.
    fn lines(input: &[u8], json: bool) -> (Vec<InputLine>, Result<(), String>) {
        let mut lines = LineSplitter::new(input, rules(json));
        lines.input = BufReader::with_capacity(8, lines.input.into_inner());
        let mut all = Vec::new();
        loop {
            let (block, end) = lines.read_block();
            all.extend(block);
            if let Some(end) = end {
                return (all, end.map_err(|error| error.to_string()));
            }
        }
    }

    fn line(number: u64, value: &[u8]) -> InputLine {
        let input_len = value.len() + 1;
        let key = Bytes::new();
        let value = Bytes::copy_from_slice(value);
        InputLine {
            number,
            key,
            value,
            headers: Vec::new(),
            erased: false,
            input_len,
        }
    }

    #[test]
    fn empty_and_unterminated_lines_are_records() {
        assert_eq!(lines(b"", false), (vec![], Ok(())));
        assert_eq!(lines(b"\n", false), (vec![line(1, b"")], Ok(())));
        let expected = vec![
            line(1, b"a"),
            line(2, b""),
            line(3, b"longer than a block\r"),
            line(4, b"last"),
        ];
        assert_eq!(
            lines(b"a\n\nlonger than a block\r\nlast", false),
            (expected, Ok(()))
        );
    }

    #[test]
    fn too_long_line_fails_after_the_preceding_lines() {
        let longest = [b'x'; LEN_MAX];
        let input = [b"y\n", &longest[..], b"\nz"].concat();
        let expected = vec![line(1, b"y"), line(2, &longest), line(3, b"z")];
        assert_eq!(lines(&input, false), (expected, Ok(())));
        let input = [b"y\n", &longest[..], b"x\nz"].concat();
        let error = "line 2 is too long; a record holds at most 24 bytes".to_owned();
        assert_eq!(lines(&input, false), (vec![line(1, b"y")], Err(error)));
    }

    #[test]
    fn invalid_json_is_reported_with_its_line_number() {
        let (good, end) = lines(b"{\"a\":[1,null]}\n3\n", true);
        assert_eq!((good.len(), end), (2, Ok(())));
        let cases = [
            ("{", "EOF while parsing an object, at column 1"),
            ("{} {}", "trailing characters, at column 4"),
            ("tea", "expected ident, at column 2"),
        ];
        for (bad, reason) in cases {
            let input = format!("{{}}\n{bad}\n{{}}");
            let error = format!("line 2 is not JSON: {reason}");
            assert_eq!(
                lines(input.as_bytes(), true),
                (vec![line(1, b"{}")], Err(error))
            );
            assert_eq!(lines(input.as_bytes(), false).1, Ok(()));
        }
    }

    #[tokio::test]
    async fn json_mode_skips_blank_lines() {
        for blank in ["", "\r", " \t"] {
            let input = format!("{blank}\n1\n{blank}\n2\n{blank}\n{blank}");
            assert_eq!(
                lines(input.as_bytes(), true),
                (vec![line(2, b"1"), line(4, b"2")], Ok(()))
            );
            let arguments = InputSource::Lines(vec![blank.to_owned(), "1".to_owned()]);
            let mut input = LineStream::open(arguments, rules(true)).await.unwrap();
            assert_eq!(input.next().await.unwrap().unwrap(), [line(2, b"1")]);
        }
        // A line is returned without waiting for more input after a blank one.
        let (block, end) = LineSplitter::new(&b"1\n\n"[..], rules(true)).read_block();
        assert_eq!((block, end.is_none()), (vec![line(1, b"1")], true));
    }

    #[test]
    fn json_mode_strips_bom_and_carriage_returns() {
        let longest = format!("\"{}\"", "x".repeat(LEN_MAX - 2));
        let input = format!("\u{feff}{longest}\r\n{longest}\r\n{{}}\r");
        let longest = longest.as_bytes();
        let expected = vec![line(1, longest), line(2, longest), line(3, b"{}")];
        assert_eq!(lines(input.as_bytes(), true), (expected, Ok(())));
        // Without JSON mode, the bytes are kept and reported as anomalies.
        let (plain, _) = lines(b"\xef\xbb\xbfa\nb\r\nc\n", false);
        let anomalies = [
            "starts with a byte order mark",
            "ends with a carriage return",
        ]
        .map(Some);
        assert_eq!(
            plain.iter().map(InputLine::anomaly).collect::<Vec<_>>(),
            [anomalies[0], anomalies[1], None]
        );
    }

    #[test]
    fn key_from_a_field_needs_room_in_the_record() {
        let rules = LineRules {
            key_field: Some("k".to_owned()),
            ..rules(true)
        };
        let parse = |len: usize| rules.parse_line(1, format!("{:len$}", r#"{"k":"ab"}"#).into());
        // The key takes 4 bytes.
        assert_eq!(parse(LEN_MAX - 4).unwrap().key, "ab");
        let error = parse(LEN_MAX - 3).unwrap_err().to_string();
        assert_eq!(error, "line 1 is too long; a record holds at most 20 bytes");
    }

    #[test]
    fn input_that_is_not_text_yields_no_line() {
        let read =
            |input, format| LineSplitter::new(input, LineRules::new(format, LEN_MAX)).read_block();
        for input in [
            &b"\x1f\x8b\x08\n"[..],
            b"a\0\n\0",
            b"%PDF-1.4\n%\xe2\xe3\n",
            b"caf\xe9\n",
        ] {
            let (taken, end) = read(input, LineFormat::Text);
            assert!(
                taken.is_empty() && end.unwrap().unwrap_err().is::<NotText>(),
                "{input:?}"
            );
            assert!(!read(input, LineFormat::Binary).0.is_empty());
        }
        let error = lines("é".repeat(LEN_MAX).as_bytes(), false).1.unwrap_err();
        assert!(error.starts_with("line 1 is too long"), "{error}");
    }

    #[tokio::test]
    async fn unterminated_last_line_can_be_deferred() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = || InputSource::File(InputFile::Path(file.path().to_owned()));
        let take_all = async |needs_newline: bool| {
            let mut input = LineStream::open(
                path(),
                LineRules {
                    needs_newline,
                    ..rules(true)
                },
            )
            .await?;
            let mut all = Vec::new();
            while let Some(lines) = input.next().await {
                all.extend(lines?);
            }
            anyhow::Ok((all, input.unterminated_line()))
        };
        file.as_file().write_all(b"{\"n\":1}\n{\"n\":").unwrap();
        let first = line(1, b"{\"n\":1}");
        assert_eq!(
            take_all(true).await.unwrap(),
            (vec![first.clone()], Some(2))
        );
        take_all(false).await.unwrap_err();
        file.as_file().write_all(b"2}\n").unwrap();
        let both = vec![first, line(2, b"{\"n\":2}")];
        assert_eq!(take_all(true).await.unwrap(), (both, None));
    }

    const EXPORT: [&str; 5] = [
        r#"{"export":"start","stream":"a"}"#,
        r#"{"export":"gap","from_offset":0,"to_offset":7}"#,
        r#"{"offset":7,"value":"thé"}"#,
        r#"{"export":"cursor","name":"c","value":"1"}"#,
        r#"{"export":"end","first_offset":0,"next_offset":8,"line_count":5}"#,
    ];

    fn validate_import(input: &[u8]) -> anyhow::Result<()> {
        validate_all(input, LineRules::new(LineFormat::Records, LEN_MAX)).map(drop)
    }

    #[test]
    fn export_that_is_cut_at_any_byte_is_refused() {
        let export = EXPORT.join("\n").into_bytes();
        validate_import(&export).unwrap();
        for len in 0..export.len() {
            assert!(validate_import(&export[..len]).is_err(), "first {len}");
            assert!(validate_import(&export[len + 1..]).is_err(), "after {len}");
        }
    }

    #[test]
    fn export_with_other_lines_is_refused() {
        let cases: [(&[usize], &str); 6] = [
            (&[0, 1, 3, 4], "has 4 lines instead of 5"),
            (&[0, 1, 2, 2, 3, 4], "has 6 lines instead of 5"),
            (&[1, 2, 3, 4], "lacks the first line"),
            (&[0, 1, 0, 3, 4], "starts within the input"),
            (&[2], "lacks the first line"),
            (&[0, 1, 2, 3, 4, 2], "continues after the end"),
        ];
        for (indices, expected) in cases {
            let lines: Vec<_> = indices.iter().map(|index| EXPORT[*index]).collect();
            let error = validate_import(lines.join("\n").as_bytes()).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[tokio::test]
    async fn file_with_an_invalid_line_yields_nothing() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let open = || {
            LineStream::open(
                InputSource::File(InputFile::Path(file.path().to_owned())),
                rules(true),
            )
        };
        file.as_file().write_all(b"{}\n").unwrap();
        let mut input = open().await.unwrap();
        assert_eq!(input.next().await.unwrap().unwrap(), [line(1, b"{}")]);
        assert!(input.next().await.is_none());
        file.as_file().write_all(b"{\n").unwrap();
        let error = open().await.err().unwrap();
        assert!(format!("{error:#}").contains(": line 2 is not JSON"));
    }
}
