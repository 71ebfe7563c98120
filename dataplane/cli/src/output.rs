//! What commands print: text for people, JSON lines for programs.
//!
//! How far long work is, and how long it still takes: on standard error, if that is a terminal.
//!
//! Log times for people: RFC 3339 ↔ milliseconds since 1970 UTC.

use std::borrow::Cow;
use std::fmt;
use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, Stdout, Write};
use std::ops::RangeInclusive;
use std::os::fd::AsFd;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use clap::ValueEnum;
use indicatif::{HumanDuration, ProgressBar, ProgressState, ProgressStyle};
use serde::Serialize;
use serde_json::{Map, Value};
use tokio::io::Interest;
use tokio::net::unix::pipe::Sender;

/// How results look.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// For people.
    Text,
    /// One JSON object a line.
    Json,
}

/// Nobody reads standard output any more. The command has nothing left to do.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("standard output is closed")]
pub(crate) struct Closed;

/// Standard output, buffered until [`Output::flush`].
pub(crate) struct Output {
    to: BufWriter<Stdout>,
    format: Format,
}

impl Output {
    pub(crate) fn new(format: Format) -> Self {
        Self { to: BufWriter::new(io::stdout()), format }
    }

    pub(crate) fn format(&self) -> Format {
        self.format
    }

    /// Whether results go into a file.
    pub(crate) fn is_file(&self) -> bool {
        let file = self.to.get_ref().as_fd().try_clone_to_owned().map(File::from);
        file.and_then(|file| file.metadata()).is_ok_and(|metadata| metadata.is_file())
    }

    /// Ends when nobody reads standard output any more: what is at the other end of the pipe has gone.
    pub(crate) fn closed(&self) -> impl Future<Output = ()> + use<> {
        let pipe = self.to.get_ref().as_fd().try_clone_to_owned();
        async move {
            // What cannot be waited for is a file, which nobody closes.
            let Ok(pipe) = pipe.and_then(Sender::from_owned_fd_unchecked) else {
                return std::future::pending().await;
            };
            drop(pipe.ready(Interest::ERROR).await);
        }
    }

    /// Bytes and the end of the line.
    pub(crate) fn line(&mut self, line: impl AsRef<[u8]>) -> anyhow::Result<()> {
        let written = self.to.write_all(line.as_ref()).and_then(|()| self.to.write_all(b"\n"));
        written.map_err(closed)
    }

    /// One JSON object.
    pub(crate) fn json(&mut self, value: &impl Serialize) -> anyhow::Result<()> {
        self.line(serde_json::to_vec(value)?)
    }

    /// What this command has to say, in the format that was asked for.
    pub(crate) fn say(&mut self, text: &str, json: &impl Serialize) -> anyhow::Result<()> {
        match self.format {
            Format::Text => self.line(text)?,
            Format::Json => self.json(json)?,
        }
        self.flush()
    }

    pub(crate) fn flush(&mut self) -> anyhow::Result<()> {
        self.to.flush().map_err(closed)
    }
}

fn closed(error: io::Error) -> anyhow::Error {
    if error.kind() == ErrorKind::BrokenPipe { Closed.into() } else { error.into() }
}

/// For a command that does more than print: that nobody reads any more what it prints is no reason to
/// stop, nor to end as if all were well.
pub(crate) fn unless_closed(printed: anyhow::Result<()>) -> anyhow::Result<()> {
    printed.or_else(|error| if error.is::<Closed>() { Ok(()) } else { Err(error) })
}

/// A remark for people, on standard error, so that it never mixes with results.
pub(crate) fn remark(text: &str) {
    // There is nobody to tell that standard error is closed.
    drop(writeln!(io::stderr(), "{text}"));
}

/// A word of a command that people copy into a shell.
pub(crate) fn shell_word(word: &str) -> Cow<'_, str> {
    let is_plain = |c: char| c.is_alphanumeric() || "_-./:@%+=,".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return Cow::Borrowed(word);
    }
    Cow::Owned(format!("'{}'", word.replace('\'', "'\\''")))
}

/// Bytes as JSON: under `name` if they are UTF-8, else under `name_base64`.
pub(crate) fn put_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), text.into()),
        Err(_) => object.insert(format!("{name}_base64"), BASE64.encode(bytes).into()),
    };
}

/// Rows with a heading, columns as wide as needed; the first `texts` columns are text, the others
/// numbers.
pub(crate) fn table(texts: usize, heading: &[&str], rows: &[Vec<String>]) -> Vec<String> {
    let heading: Vec<String> = heading.iter().map(|&title| title.to_owned()).collect();
    let lines = || std::iter::once(&heading).chain(rows);
    let width = |column: usize| {
        lines().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max()
    };
    let widths: Vec<usize> = (0..heading.len()).map(|column| width(column).unwrap_or(0)).collect();
    lines()
        .map(|row| {
            let cells = row.iter().zip(&widths).enumerate();
            let cells = cells.map(|(column, (cell, &width))| {
                if column < texts { format!("{cell:<width$}") } else { format!("{cell:>width$}") }
            });
            cells.collect::<Vec<_>>().join("  ")
        })
        .collect()
}

/// So many of something: `1 record`, `2 records`.
pub(crate) fn counted(count: u64, one: &str) -> String {
    // Enough for the words that are counted here: record, chunk, batch, frame.
    let plural = if one.ends_with("ch") { "es" } else { "s" };
    format!("{count} {one}{}", if count == 1 { "" } else { plural })
}

/// At most so many characters; what was cut off is shown by `…`.
pub(crate) fn shortened(text: &str, chars_max: usize) -> String {
    if text.chars().count() <= chars_max {
        return text.to_owned();
    }
    text.chars().take(chars_max.saturating_sub(1)).chain(['…']).collect()
}

/// A length for people: `1.5 MiB`.
pub(crate) fn bytes(len: u64) -> String {
    const UNITS: [(&str, u32); 3] = [("GiB", 30), ("MiB", 20), ("KiB", 10)];
    for (unit, shift) in UNITS {
        if len >> shift > 0 {
            // Tenths, rounded down, without a float.
            let tenths = (u128::from(len) * 10) >> shift;
            return format!("{}.{} {unit}", tenths / 10, tenths % 10);
        }
    }
    format!("{len} B")
}

const OF_BYTES: &str = "{bar:30} {binary_bytes} of {binary_total_bytes}, {binary_bytes_per_sec}, \
                        {eta} left";
const BYTES: &str = "{spinner} {binary_bytes}, {binary_bytes_per_sec}";
const OF_RECORDS: &str = "{bar:30} {human_pos} of {human_len} records, {rate}, {eta} left";
const RECORDS_FOR: &str = "{spinner} {human_pos} records, {rate}, {time_left} left";
const STEP: &str = "{spinner} {msg}";
const STEP_OF: &str = "{bar:30} {msg}, {human_pos} of {human_len}, {eta} left";

const FITS: &str = "a String takes all that is written";

/// A line that is gone when this is dropped.
#[derive(Clone)]
pub(crate) struct Progress(ProgressBar);

impl Progress {
    /// Nothing is shown.
    pub(crate) fn hidden() -> Self {
        Self(ProgressBar::hidden())
    }

    /// Of bytes whose number may be told later.
    pub(crate) fn bytes() -> Self {
        Self::show(ProgressBar::no_length().with_style(style(BYTES)))
    }

    /// So many bytes it will be.
    pub(crate) fn bytes_total(&self, total: u64) {
        self.0.set_style(style(OF_BYTES));
        self.0.set_length(total);
    }

    /// Of so many records.
    pub(crate) fn records(total: u64) -> Self {
        Self::show(ProgressBar::new(total).with_style(style(OF_RECORDS)))
    }

    /// Of as many records as there are in this time.
    pub(crate) fn records_for(time: Duration) -> Self {
        let left = move |state: &ProgressState, text: &mut dyn fmt::Write| {
            write!(text, "{:#}", HumanDuration(time.saturating_sub(state.elapsed()))).expect(FITS);
        };
        let style = style(RECORDS_FOR).with_key("time_left", left);
        Self::show(ProgressBar::no_length().with_style(style))
    }

    /// Of steps that follow each other.
    pub(crate) fn steps() -> Self {
        Self::show(ProgressBar::no_length().with_style(style(STEP)))
    }

    /// Begins a step, of so many objects if their number is known.
    pub(crate) fn step(&self, what: &'static str, total: Option<u64>) {
        self.0.reset();
        self.0.set_message(what);
        if let Some(total) = total {
            self.0.set_style(style(STEP_OF));
            self.0.set_length(total);
        } else {
            self.0.set_style(style(STEP));
        }
        self.0.tick();
    }

    fn show(bar: ProgressBar) -> Self {
        bar.tick();
        Self(bar)
    }

    /// Whether nobody sees it.
    pub(crate) fn is_hidden(&self) -> bool {
        self.0.is_hidden()
    }

    /// So much more is done.
    pub(crate) fn add(&self, count: u64) {
        self.0.inc(count);
    }

    /// So much is done.
    pub(crate) fn set(&self, count: u64) {
        self.0.set_position(count);
    }
}

fn style(template: &str) -> ProgressStyle {
    let style = ProgressStyle::with_template(template);
    let style = style.expect("the template is one of those above");
    style.with_key("rate", |state: &ProgressState, text: &mut dyn fmt::Write| {
        write!(text, "{:.0}/s", state.per_sec()).expect(FITS);
    })
}

/// Unit: days. From 0000-03-01 to 1970-01-01 in the Gregorian calendar.
const DAYS_TO_1970: i64 = 719_468;
/// Days of 400 years, after which the calendar repeats.
const ERA_DAYS: i64 = 146_097;
const DAY_MS: i64 = 86_400_000;
/// Numbers of these are times of today if they count seconds, and of 1970 if they count milliseconds.
const SECONDS: RangeInclusive<u64> = 1_000_000_000..=9_999_999_999;

/// Times from here on lie thousands of years ahead, and are of today if they count a smaller unit.
const TOO_FINE_FROM: u64 = 100_000_000_000_000;

/// `2026-11-24T18:30:00.250Z`.
pub(crate) fn format_time(time_ms: u64) -> String {
    // Times above this are no times of records; they are shown as the last one.
    let time_ms = i64::try_from(time_ms).unwrap_or(i64::MAX);
    let (days, ms) = (time_ms.div_euclid(DAY_MS), time_ms.rem_euclid(DAY_MS));
    let (year, month, day) = date(days);
    let (hour, minute, second) = (ms / 3_600_000, ms / 60_000 % 60, ms / 1000 % 60);
    let ms = ms % 1000;
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z")
}

/// A time in RFC 3339, or a number of milliseconds since 1970.
pub(crate) fn parse_time(text: &str) -> Result<u64, String> {
    if let Ok(time_ms) = text.parse() {
        return if SECONDS.contains(&time_ms) {
            Err(format!("that counts seconds; in milliseconds it is {text}000"))
        } else if time_ms >= TOO_FINE_FROM {
            Err("that counts microseconds or nanoseconds; give milliseconds".to_owned())
        } else {
            Ok(time_ms)
        };
    }
    parse_rfc3339(text).ok_or_else(|| {
        // Local time would mean something else on each machine.
        if parse_rfc3339(&format!("{text}Z")).is_some() {
            return format!("that has no time zone; give {text}Z for UTC, or {text}+02:00");
        }
        "give a time such as 2026-11-24T18:30:00Z, or milliseconds since 1970".to_owned()
    })
}

fn parse_rfc3339(text: &str) -> Option<u64> {
    let (date, time) = text.split_once(['T', 't', ' '])?;
    let mut date = date.split('-');
    let (year, month, day) =
        (number(date.next()?, 4)?, number(date.next()?, 2)?, number(date.next()?, 2)?);
    let zone = time.find(['Z', 'z', '+', '-'])?;
    let (time, zone) = time.split_at_checked(zone)?;
    let zone_minutes = zone_minutes(zone)?;
    let (time, fraction) = time.split_once('.').map_or((time, None), |(t, f)| (t, Some(f)));
    let mut time = time.split(':');
    let (hour, minute, second) =
        (number(time.next()?, 2)?, number(time.next()?, 2)?, number(time.next()?, 2)?);
    let ms = match fraction {
        None => 0,
        Some(digits) if digits.bytes().all(|byte| byte.is_ascii_digit()) && !digits.is_empty() => {
            // Milliseconds; what is finer is cut off.
            format!("{digits:0<3}").get(..3)?.parse().ok()?
        }
        Some(_) => return None,
    };
    let is_over = date.next().is_some() || time.next().is_some();
    let days = days(year, month, day);
    // The date exists if it comes out again; a leap second counts as the next second.
    if is_over || self::date(days) != (year, month, day) || hour > 23 || minute > 59 || second > 60
    {
        return None;
    }
    let seconds = (hour * 60 + minute - zone_minutes) * 60 + second;
    u64::try_from(days * DAY_MS + seconds * 1000 + ms).ok()
}

/// Minutes that the zone is ahead of UTC.
fn zone_minutes(zone: &str) -> Option<i64> {
    if zone.eq_ignore_ascii_case("z") {
        return Some(0);
    }
    let sign = if zone.starts_with('-') { -1 } else { 1 };
    let (hours, minutes) = zone.get(1..)?.split_once(':')?;
    let (hours, minutes) = (number(hours, 2)?, number(minutes, 2)?);
    (hours < 24 && minutes < 60).then_some(sign * (hours * 60 + minutes))
}

/// Exactly so many digits.
fn number(text: &str, digits: usize) -> Option<i64> {
    let is_number = text.len() == digits && text.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| text.parse().ok())?
}

/// Days since 1970. Years are counted from March, so that a leap day is the last of its year.
fn days(year: i64, month: i64, day: i64) -> i64 {
    let year = if month <= 2 { year - 1 } else { year };
    let (era, year_of_era) = (year.div_euclid(400), year.rem_euclid(400));
    let month_from_march = (month + 9) % 12;
    let day_of_year = (153 * month_from_march + 2) / 5 + day - 1;
    let day_of_era = year_of_era * 365 + year_of_era / 4 - year_of_era / 100 + day_of_year;
    era * ERA_DAYS + day_of_era - DAYS_TO_1970
}

/// Year, month and day.
fn date(days: i64) -> (i64, i64, i64) {
    let days = days + DAYS_TO_1970;
    let (era, day_of_era) = (days.div_euclid(ERA_DAYS), days.rem_euclid(ERA_DAYS));
    let leap_days = day_of_era / 1460 - day_of_era / 36_524 + day_of_era / 146_096;
    let year_of_era = (day_of_era - leap_days) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = (month_from_march + 2) % 12 + 1;
    let year = era * 400 + year_of_era + i64::from(month <= 2);
    (year, month, day)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_command_can_be_copied_into_a_shell() {
        for (word, expected) in [
            (".pyramid/a-b_1", ".pyramid/a-b_1"),
            ("my data", "'my data'"),
            ("it's", "'it'\\''s'"),
            ("", "''"),
        ] {
            assert_eq!(shell_word(word), expected);
        }
    }

    #[test]
    fn lengths_have_the_largest_unit_that_fits() {
        let cases = [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.0 KiB"),
            (1536, "1.5 KiB"),
            ((1 << 20) - 1, "1023.9 KiB"),
            (8 << 20, "8.0 MiB"),
            (u64::MAX, "17179869183.9 GiB"),
        ];
        for (len, text) in cases {
            assert_eq!(bytes(len), text, "{len}");
        }
    }

    #[test]
    fn one_is_singular() {
        assert_eq!([0, 1, 2].map(|n| counted(n, "record")), ["0 records", "1 record", "2 records"]);
        assert_eq!([1, 2].map(|n| counted(n, "batch")), ["1 batch", "2 batches"]);
    }

    #[test]
    fn only_what_is_too_long_is_shortened() {
        assert_eq!(shortened("tée☕", 4), "tée☕");
        assert_eq!(shortened("tée☕s", 4), "tée…");
    }

    #[test]
    fn columns_are_as_wide_as_their_longest_cell() {
        let rows =
            [vec!["a".to_owned(), "1000".to_owned()], vec!["long".to_owned(), "2".to_owned()]];
        assert_eq!(table(1, &["NAME", "N"], &rows), ["NAME     N", "a     1000", "long     2"]);
    }

    #[test]
    fn only_text_is_printed_as_text() {
        let mut object = Map::new();
        put_bytes(&mut object, "value", "tea ☕".as_bytes());
        put_bytes(&mut object, "other", b"\xff\x00");
        let expected = serde_json::json!({"value": "tea ☕", "other_base64": "/wA="});
        assert_eq!(Value::Object(object), expected);
    }

    #[test]
    fn times_are_written_and_read_alike() {
        // From `date -u -d @seconds`.
        let cases = [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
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
    fn every_day_comes_back() {
        for day in 0..366 * 200 {
            let (year, month, day_of_month) = date(day);
            assert_eq!(days(year, month, day_of_month), day);
        }
    }

    #[test]
    fn zones_and_fractions_are_understood() {
        let noon = parse_time("2026-11-24T12:00:00Z").unwrap();
        assert_eq!(parse_time("2026-11-24t13:30:00+01:30"), Ok(noon));
        assert_eq!(parse_time("2026-11-24 07:00:00-05:00"), Ok(noon));
        assert_eq!(parse_time("2026-11-24T12:00:00.5z"), Ok(noon + 500));
        assert_eq!(parse_time("2026-11-24T12:00:00.123456Z"), Ok(noon + 123));
    }

    #[test]
    fn a_time_without_a_zone_is_refused_by_that_name() {
        let error = parse_time("2026-11-24T12:00:00").unwrap_err();
        assert!(error.starts_with("that has no time zone; give 2026-11-24T12:00:00Z"), "{error}");
        assert!(parse_time("2026-11-24").unwrap_err().starts_with("give a time such as"));
    }

    #[test]
    fn what_is_no_time_is_refused() {
        for text in [
            "",
            "yesterday",
            "2026-11-24",
            "2026-11-24T12:00:00",
            "2026-11-24T12:00Z",
            "2026-02-29T12:00:00Z",
            "2026-13-01T12:00:00Z",
            "2026-11-24T24:00:00Z",
            "2026-11-24T12:60:00Z",
            "2026-11-24T12:00:00.Z",
            "2026-11-24T12:00:00+1:00",
            "1969-12-31T23:59:59Z",
            "-1",
            "1764000000",
            "1764000000000000",
            "1764000000000000000",
        ] {
            assert!(parse_time(text).is_err(), "{text}");
        }
    }
}
