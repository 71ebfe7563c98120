//! Command output as text or JSON lines, value formatting, and progress bars.
//!
//! Everything that a command prints passes through [`Output::line`] or [`print_notice`]. On a
//! terminal, both escape control characters, including newlines, so callers need not know which
//! text is remote. Text with several lines must be printed line by line. Pipes and files get the
//! exact bytes.

use std::borrow::Cow;
use std::fmt;
use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, IsTerminal, Stdout, Write};
use std::os::fd::AsFd;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use indicatif::{HumanDuration, ProgressBar, ProgressState, ProgressStyle};
use jiff::Timestamp;
use pyramid_protocol::json::{self, JsonRecord};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Offset, Position};
use pyramid_runtime::{Clock, SystemClock, duration, millis, past_time};
use pyramid_telemetry::commands::{Command, complete};
use pyramid_telemetry::terminal;
pub(crate) use pyramid_telemetry::terminal::shell_quote;
use serde::Serialize;
use tokio::io::Interest;
use tokio::net::unix::pipe::Sender;

use crate::offer;

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// The reader of standard output has exited, so the command can stop.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("standard output is closed")]
pub(crate) struct OutputClosed;

/// Standard output, buffered until [`Output::flush`].
pub(crate) struct Output {
    stdout: BufWriter<Stdout>,
    format: OutputFormat,
    is_terminal: bool,
    /// Whether text output has left out an erased record.
    has_omitted_record: bool,
}

impl Output {
    pub(crate) fn new(format: OutputFormat) -> Self {
        let stdout = io::stdout();
        Self {
            is_terminal: stdout.is_terminal(),
            stdout: BufWriter::new(stdout),
            format,
            has_omitted_record: false,
        }
    }

    pub(crate) fn format(&self) -> OutputFormat {
        self.format
    }

    /// Returns whether standard output is redirected to a regular file.
    pub(crate) fn is_file(&self) -> bool {
        let file = self
            .stdout
            .get_ref()
            .as_fd()
            .try_clone_to_owned()
            .map(File::from);
        file.and_then(|file| file.metadata())
            .is_ok_and(|metadata| metadata.is_file())
    }

    /// Returns whether a value that is printed as text takes several lines.
    pub(crate) fn splits(&self, value: &[u8]) -> bool {
        self.format == OutputFormat::Text && !self.is_terminal && value.contains(&b'\n')
    }

    /// Completes when the reader closes the output pipe.
    pub(crate) fn wait_until_closed(&self) -> impl Future<Output = ()> + use<> {
        let pipe = self.stdout.get_ref().as_fd().try_clone_to_owned();
        async move {
            // Regular files cannot be polled, but they are never closed by a reader either.
            let Ok(pipe) = pipe.and_then(Sender::from_owned_fd_unchecked) else {
                return std::future::pending().await;
            };
            drop(pipe.ready(Interest::ERROR).await);
        }
    }

    /// Writes the bytes as one line. They are escaped on a terminal.
    pub(crate) fn line(&mut self, line: impl AsRef<[u8]>) -> anyhow::Result<()> {
        write_line(&mut self.stdout, line.as_ref(), self.is_terminal).map_err(map_write_error)
    }

    /// Writes one JSON object on its own line.
    pub(crate) fn json(&mut self, value: &impl Serialize) -> anyhow::Result<()> {
        let mut line = Vec::new();
        json::write_line(&mut line, value)?;
        self.line(line)
    }

    /// Prints a result of one line in the selected format, and flushes.
    pub(crate) fn print(&mut self, text: &str, json: &impl Serialize) -> anyhow::Result<()> {
        self.print_all([text], [json])
    }

    /// Prints either the text lines or the JSON objects, depending on the format, and flushes.
    pub(crate) fn print_all(
        &mut self,
        lines: impl IntoIterator<Item = impl AsRef<[u8]>>,
        objects: impl IntoIterator<Item = impl Serialize>,
    ) -> anyhow::Result<()> {
        match self.format {
            OutputFormat::Text => lines.into_iter().try_for_each(|line| self.line(line))?,
            OutputFormat::Json => objects
                .into_iter()
                .try_for_each(|object| self.json(&object))?,
        }
        self.flush()
    }

    /// Works like [`Self::print_all`] for a result that offers commands and quotes no record.
    pub(crate) fn advise(
        &mut self,
        lines: impl IntoIterator<Item = impl AsRef<str>>,
        objects: impl IntoIterator<Item = impl Serialize>,
    ) -> anyhow::Result<()> {
        let lines = lines.into_iter().map(|it| complete(it.as_ref()));
        let objects = objects.into_iter().map(serde_json::to_value);
        let mut objects = objects.collect::<Result<Vec<_>, _>>()?;
        for object in &mut objects {
            offer::complete_json(object, "");
        }
        self.print_all(lines, objects)
    }

    pub(crate) fn flush(&mut self) -> anyhow::Result<()> {
        self.stdout.flush().map_err(map_write_error)
    }
}

fn write_line(writer: &mut impl Write, line: &[u8], is_terminal: bool) -> io::Result<()> {
    if is_terminal {
        writer.write_all(terminal::escape(line).as_bytes())?;
    } else {
        writer.write_all(line)?;
    }
    writer.write_all(b"\n")
}

fn map_write_error(error: io::Error) -> anyhow::Error {
    if error.kind() == ErrorKind::BrokenPipe {
        OutputClosed.into()
    } else {
        error.into()
    }
}

/// Ignores a closed output pipe, for commands that must finish their work and report its exit code.
pub(crate) fn ignore_closed(printed: anyhow::Result<()>) -> anyhow::Result<()> {
    printed.or_else(|error| {
        if error.is::<OutputClosed>() {
            Ok(())
        } else {
            Err(error)
        }
    })
}

/// Prints one line to standard error, where it cannot mix with results. It is escaped on a
/// terminal, and its commands are [completed](crate::offer).
pub(crate) fn print_notice(text: &str) {
    print_quotation(&complete(text));
}

/// Works like [`print_notice`] for a line of a record, which offers no commands.
pub(crate) fn print_quotation(text: &str) {
    let mut stderr = io::stderr().lock();
    let is_terminal = stderr.is_terminal();
    // A failure to write to standard error cannot be reported.
    drop(write_line(&mut stderr, text.as_bytes(), is_terminal));
}

/// Prints the value of a record as text, or the whole record as JSON. `stream` is any position in
/// the record's epoch, if one is known.
pub(crate) fn print_record(
    stream: Option<Position>,
    offset: Offset,
    time_ms: u64,
    record: &pb::Record,
    output: &mut Output,
) -> anyhow::Result<()> {
    match output.format() {
        // Any line in its place could be taken for a value.
        OutputFormat::Text if record.erased => {
            if !output.has_omitted_record {
                output.has_omitted_record = true;
                output.flush()?;
                print_notice(&format!(
                    "the record at offset {offset} is erased; it and any later erased records are \
                     left out, and --output json shows their placeholders"
                ));
            }
            Ok(())
        }
        OutputFormat::Text => output.line(&record.value),
        OutputFormat::Json => output.json(&JsonRecord::new(stream, offset, time_ms, record)),
    }
}

/// Fails unless the user answers yes on a terminal.
pub(crate) async fn confirm(question: &str) -> anyhow::Result<()> {
    ensure!(
        io::stdin().is_terminal(),
        "nothing was changed; pass --yes to confirm, because standard input is not a terminal"
    );
    let answer = ask(&format!("{} [y/N]", complete(question))).await?;
    let is_yes = ["y", "yes"]
        .iter()
        .any(|yes| answer.trim().eq_ignore_ascii_case(yes));
    ensure!(is_yes, "not confirmed; nothing was changed");
    Ok(())
}

/// Asks on the terminal, and returns the line that the user types.
pub(crate) async fn ask(question: &str) -> anyhow::Result<String> {
    let question = escape_for_terminal(question);
    write!(io::stderr(), "{question} ").context("ask a question")?;
    let answer = tokio::task::spawn_blocking(|| io::stdin().lines().next().transpose()).await?;
    Ok(answer.context("read the answer")?.unwrap_or_default())
}

/// Warns that removing `stream` drops its pending erasure. Fails with `--yes`, because a script
/// would not see the warning.
pub(crate) fn guard_pending_erasure(stream: &str, yes: bool) -> anyhow::Result<()> {
    let risk = format!(
        "an erasure in {stream} is pending, and a removal can leave the erased records on the \
         Writer's volumes"
    );
    ensure!(
        !yes,
        "nothing was changed: {risk}; wait until {} shows that it is complete, or confirm on a \
         terminal without --yes",
        Command::new("stream erasures", stream)
    );
    print_notice(&format!("warning: {risk}"));
    Ok(())
}

/// Explains how to get back the records of a trim or a removal. `stream` is the full name.
pub(crate) fn undo_hint(stream: &str) -> String {
    let export = Command::new("export", stream).option("--until", "TIME");
    complete(&format!(
        "Within the recovery window, {export} gets the records back"
    ))
}

/// Escapes remote text wherever it is printed, for text that is measured or laid out first.
pub(crate) fn escape_for_terminal(text: &str) -> Cow<'_, str> {
    terminal::escape(text.as_bytes())
}

/// Formats a table. The first `text_columns` columns are left-aligned, and the rest right-aligned.
pub(crate) fn format_table(
    text_columns: usize,
    heading: &[&str],
    rows: &[Vec<String>],
) -> Vec<String> {
    let heading: Vec<String> = heading.iter().map(|&title| title.to_owned()).collect();
    let lines = || std::iter::once(&heading).chain(rows);
    let width = |column: usize| {
        lines()
            .filter_map(|row| row.get(column))
            .map(|cell| cell.chars().count())
            .max()
    };
    let widths: Vec<usize> = (0..heading.len())
        .map(|column| width(column).unwrap_or(0))
        .collect();
    lines()
        .map(|row| {
            let cells = row.iter().zip(&widths).enumerate();
            let cells = cells.map(|(column, (cell, &width))| {
                if column < text_columns {
                    format!("{cell:<width$}")
                } else {
                    format!("{cell:>width$}")
                }
            });
            cells.collect::<Vec<_>>().join("  ")
        })
        .collect()
}

/// Formats a count with its noun: `1 record`, `2 records`.
pub(crate) fn pluralize(count: u64, noun: &str) -> String {
    // This rule covers the nouns in use, such as record, chunk, batch and frame.
    let plural = if noun.ends_with("ch") { "es" } else { "s" };
    format!("{count} {noun}{}", if count == 1 { "" } else { plural })
}

/// Truncates the text to `chars_max` characters, ending with `…` if it was longer.
pub(crate) fn truncate_with_ellipsis(text: &str, chars_max: usize) -> String {
    if text.chars().count() <= chars_max {
        return text.to_owned();
    }
    text.chars()
        .take(chars_max.saturating_sub(1))
        .chain(['…'])
        .collect()
}

/// Formats a size in binary units: `1.5 MiB`.
pub(crate) fn format_bytes(len: u64) -> String {
    bytesize::ByteSize(len).display().iec().to_string()
}

const BYTES_BAR: &str = "{bar:30} {binary_bytes} of {binary_total_bytes}, {binary_bytes_per_sec}, \
                        {eta} left";
const BYTES_SPINNER: &str = "{spinner} {binary_bytes}, {binary_bytes_per_sec}";
const RECORDS_BAR: &str = "{bar:30} {human_pos} of {human_len} records, {rate}, {eta} left";
const RECORDS_SPINNER: &str = "{spinner} {human_pos} records, {rate}, {time_left} left";
const STEP_SPINNER: &str = "{spinner} {msg}";
const STEP_BAR: &str = "{bar:30} {msg}, {human_pos} of {human_len}, {eta} left";

const INFALLIBLE_WRITE: &str = "writing to a String cannot fail";

/// A progress bar on standard error. It is shown only on a terminal, and is cleared when dropped.
#[derive(Clone)]
pub(crate) struct ProgressIndicator(ProgressBar);

impl ProgressIndicator {
    pub(crate) fn hidden() -> Self {
        Self(ProgressBar::hidden())
    }

    /// Starts counting bytes. The total can be set later.
    pub(crate) fn bytes() -> Self {
        Self::show(ProgressBar::no_length().with_style(style(BYTES_SPINNER)))
    }

    /// Sets the total number of bytes.
    pub(crate) fn bytes_total(&self, total: u64) {
        self.0.set_style(style(BYTES_BAR));
        self.0.set_length(total);
    }

    /// Starts counting records towards a known total.
    pub(crate) fn records(total: u64) -> Self {
        Self::show(ProgressBar::new(total).with_style(style(RECORDS_BAR)))
    }

    /// Starts counting records for a fixed duration.
    pub(crate) fn records_for(time: Duration) -> Self {
        let left = move |state: &ProgressState, text: &mut dyn fmt::Write| {
            write!(
                text,
                "{:#}",
                HumanDuration(time.saturating_sub(state.elapsed()))
            )
            .expect(INFALLIBLE_WRITE);
        };
        let style = style(RECORDS_SPINNER).with_key("time_left", left);
        Self::show(ProgressBar::no_length().with_style(style))
    }

    /// Starts showing a sequence of steps.
    pub(crate) fn steps() -> Self {
        Self::show(ProgressBar::no_length().with_style(style(STEP_SPINNER)))
    }

    /// Starts the next step, with its number of objects if known.
    pub(crate) fn step(&self, name: &'static str, total: Option<u64>) {
        self.0.reset();
        self.0.set_message(name);
        if let Some(total) = total {
            self.0.set_style(style(STEP_BAR));
            self.0.set_length(total);
        } else {
            self.0.set_style(style(STEP_SPINNER));
        }
        self.0.tick();
    }

    fn show(bar: ProgressBar) -> Self {
        bar.tick();
        Self(bar)
    }

    /// Advances the position by `count`.
    pub(crate) fn add(&self, count: u64) {
        self.0.inc(count);
    }

    /// Sets the position to `count`.
    pub(crate) fn set(&self, count: u64) {
        self.0.set_position(count);
    }
}

fn style(template: &str) -> ProgressStyle {
    let style = ProgressStyle::with_template(template);
    let style = style.expect("the templates above are valid");
    style.with_key(
        "rate",
        |state: &ProgressState, text: &mut dyn fmt::Write| {
            write!(text, "{:.0}/s", state.per_sec()).expect(INFALLIBLE_WRITE);
        },
    )
}

/// Formats milliseconds since the Unix epoch as RFC 3339: `2026-11-24T18:30:00.250Z`.
pub(crate) fn format_time(time_ms: u64) -> String {
    // Out-of-range values are not real record times and are clamped.
    let time = i64::try_from(time_ms)
        .ok()
        .and_then(|ms| Timestamp::from_millisecond(ms).ok());
    format!("{:.3}", time.unwrap_or(Timestamp::MAX))
}

/// Returns a time for JSON output, in which an unknown time is `null` instead of 0.
pub(crate) fn known_time(time_ms: u64) -> Option<u64> {
    (time_ms > 0).then_some(time_ms)
}

/// Parses an RFC 3339 time, a number of milliseconds since the Unix epoch, or a time relative to
/// this machine's clock.
pub(crate) fn parse_time(text: &str) -> Result<u64, String> {
    let time_ms = parse_relative_time(text, SystemClock.wall_ms())
        .map_or_else(|| parse_absolute_time(text), Ok)?;
    past_time::check_range(time_ms).map_err(|error| error.to_string())?;
    Ok(time_ms)
}

/// Parses a time in the past, such as `15m`, `1h30m` or `2d`, or one in the future, such as `+15m`.
fn parse_relative_time(text: &str, now_ms: u64) -> Option<u64> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let distance_ms = millis(duration::parse(unsigned)?);
    Some(if text.starts_with('+') {
        now_ms.saturating_add(distance_ms)
    } else {
        now_ms.saturating_sub(distance_ms)
    })
}

fn parse_absolute_time(text: &str) -> Result<u64, String> {
    if let Ok(time_ms) = text.parse() {
        if (1..100_000).contains(&time_ms) {
            return Err(format!("an age needs a unit, such as {text}m or {text}s"));
        }
        return Ok(time_ms);
    }
    parse_rfc3339(text).ok_or_else(|| {
        // Local time is not assumed, because it differs between machines.
        if parse_rfc3339(&format!("{text}Z")).is_some() {
            return format!(
                "missing time zone; for a local time, add the offset that `date +%z` prints, as in \
                 {text}+0200; add Z only if the time is in UTC"
            );
        }
        "expected a time such as 2026-11-24T18:30:00Z, an age such as 15m or 2d, or milliseconds \
         since the Unix epoch"
            .to_owned()
    })
}

fn parse_rfc3339(text: &str) -> Option<u64> {
    u64::try_from(text.parse::<Timestamp>().ok()?.as_millisecond()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_use_the_largest_unit_that_fits() {
        let cases = [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.0 KiB"),
            (1536, "1.5 KiB"),
            ((1 << 20) - 1, "1.0 MiB"),
            (8 << 20, "8.0 MiB"),
            (u64::MAX, "16.0 EiB"),
        ];
        for (len, text) in cases {
            assert_eq!(format_bytes(len), text, "{len}");
        }
    }

    #[test]
    fn one_is_singular() {
        assert_eq!(
            [0, 1, 2].map(|n| pluralize(n, "record")),
            ["0 records", "1 record", "2 records"]
        );
        assert_eq!(
            [1, 2].map(|n| pluralize(n, "batch")),
            ["1 batch", "2 batches"]
        );
    }

    #[test]
    fn only_long_text_is_shortened() {
        assert_eq!(truncate_with_ellipsis("tée☕", 4), "tée☕");
        assert_eq!(truncate_with_ellipsis("tée☕s", 4), "tée…");
    }

    #[test]
    fn columns_are_as_wide_as_their_longest_cell() {
        let rows = [
            vec!["a".to_owned(), "1000".to_owned()],
            vec!["long".to_owned(), "2".to_owned()],
        ];
        assert_eq!(
            format_table(1, &["NAME", "N"], &rows),
            ["NAME     N", "a     1000", "long     2"]
        );
    }

    #[test]
    fn times_round_trip() {
        // The expected values are from `date -u -d @seconds`.
        let cases = [
            (978_307_200_000, "2001-01-01T00:00:00.000Z"),
            (1_709_251_199_999, "2024-02-29T23:59:59.999Z"),
            (1_764_000_000_000, "2025-11-24T16:00:00.000Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
        ];
        for (time_ms, text) in cases {
            assert_eq!(format_time(time_ms), text);
            assert_eq!(parse_time(text), Ok(time_ms));
            assert_eq!(parse_time(&time_ms.to_string()), Ok(time_ms));
        }
    }

    #[test]
    fn time_zones_and_fractions_are_parsed() {
        let noon = parse_time("2026-11-24T12:00:00Z").unwrap();
        assert_eq!(parse_time("2026-11-24t13:30:00+01:30"), Ok(noon));
        assert_eq!(parse_time("2026-11-24T14:00:00+0200"), Ok(noon));
        assert_eq!(parse_time("2026-11-24 07:00:00-05:00"), Ok(noon));
        assert_eq!(parse_time("2026-11-24T12:00:00.5z"), Ok(noon + 500));
        assert_eq!(parse_time("2026-11-24T12:00:00.123456Z"), Ok(noon + 123));
    }

    #[test]
    fn relative_times_are_in_the_past_without_a_plus() {
        const NOW_MS: u64 = 1_764_000_000_000;
        for (text, expected) in [
            ("0s", NOW_MS),
            ("250ms", NOW_MS - 250),
            ("15m", NOW_MS - 900_000),
            ("-15m", NOW_MS - 900_000),
            ("1h30m", NOW_MS - 5_400_000),
            ("2d", NOW_MS - 172_800_000),
            ("1w", NOW_MS - 604_800_000),
            ("+15m", NOW_MS + 900_000),
            ("9999w", 0),
        ] {
            assert_eq!(parse_relative_time(text, NOW_MS), Some(expected), "{text}");
        }
        // Months and years have no fixed length.
        for text in [
            "15",
            "m",
            "18:30:00",
            "1mo",
            "1y",
            "+-15m",
            "99999999999999999999d",
        ] {
            assert_eq!(parse_relative_time(text, NOW_MS), None, "{text}");
        }
    }

    #[test]
    fn missing_time_zone_is_reported() {
        let error = parse_time("2026-11-24T12:00:00").unwrap_err();
        assert!(
            error.starts_with("missing time zone; for a local time, add the offset"),
            "{error}"
        );
        assert!(
            parse_time("2026-11-24")
                .unwrap_err()
                .starts_with("expected a time such as")
        );
    }

    #[test]
    fn invalid_times_are_rejected() {
        for text in [
            "",
            "yesterday",
            "2026-11-24",
            "2026-11-24T12:00:00",
            "2026-02-29T12:00:00Z",
            "2026-13-01T12:00:00Z",
            "2026-11-24T24:00:00Z",
            "2026-11-24T12:60:00Z",
            "2026-11-24T12:00:00.Z",
            "2026-11-24T12:00:00+1:00",
            "1969-12-31T23:59:59Z",
            "2000-12-31T23:59:59Z",
            "9999w",
            "0",
            "20270104",
            "202701041830",
            "-1",
            "1764000000",
            "1764000000000000",
            "1764000000000000000",
        ] {
            assert!(parse_time(text).is_err(), "{text}");
        }
    }
}
