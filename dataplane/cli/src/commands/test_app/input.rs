//! [`SampleArgs`]: reads the user's sample records from arguments or a file.

use std::io::BufReader;

use anyhow::{Context as _, anyhow, ensure};
use clap::builder::NonEmptyStringValueParser;
use prost::Message as _;
use pyramid_protocol::json::JsonRecord;
use pyramid_protocol::limits::RECORD_BYTES_MAX;
use pyramid_protocol::pb::v1 as pb;
use pyramid_runtime::input::decode;

use crate::export_file::{ExportChecker, Marker};
use crate::files::{InputFile, read_line};
use crate::output::print_notice;
use crate::records::input::{InputSource, LineFormat, LineRules, LineStream, RECORD_LINE_LEN_MAX};

/// The number of samples that are read. A run applies fewer records than this.
const SAMPLES_MAX: usize = 10_000;
/// No further samples are read once they have this size.
const SAMPLES_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, clap::Args)]
#[group(skip)]
pub(super) struct SampleArgs {
    /// Value of a record that the application accepts. Can be repeated. With --key, an empty value
    /// is a deletion event.
    #[arg(
        long = "record",
        value_name = "VALUE",
        required_unless_present = "file"
    )]
    records: Vec<String>,

    /// File with the value of one such record per line. `-` is standard input.
    #[arg(long, value_name = "FILE", conflicts_with = "records")]
    file: Option<InputFile>,

    /// The lines are whole records with their keys and headers, as `pyramid stream read --output
    /// json` or `pyramid export` prints them.
    #[arg(long)]
    import: bool,

    /// Key of every record, such as `{i}` or `customer-{i}`. It replaces the keys of --import.
    #[arg(long, value_name = "KEY", value_parser = NonEmptyStringValueParser::new())]
    key: Option<String>,
}

/// The samples that have been read so far.
#[derive(Default)]
struct Collected {
    records: Vec<pb::Record>,
    bytes: usize,
}

impl Collected {
    fn is_full(&self) -> bool {
        self.records.len() >= SAMPLES_MAX || self.bytes >= SAMPLES_BYTES_MAX
    }

    fn add(&mut self, record: pb::Record) {
        // A handler never gets the placeholder of an erased record.
        if !record.erased && !self.is_full() {
            self.bytes += record.encoded_len();
            self.records.push(record);
        }
    }
}

impl SampleArgs {
    pub(super) async fn read(&self) -> anyhow::Result<Vec<pb::Record>> {
        let Collected { mut records, .. } = match (self.import, self.file.clone()) {
            (false, _) => self.read_values().await?,
            (true, Some(file)) => {
                let read = move || file.read_with(|it| read_records(BufReader::new(decode(it))));
                tokio::task::spawn_blocking(read).await??
            }
            (true, None) => {
                // In JSON, a line break can only be white space.
                let lines = self.records.iter().map(|it| it.replace('\n', " ") + "\n");
                read_records(lines.collect::<String>().as_bytes()).context("--record")?
            }
        };
        if let Some(key) = &self.key {
            let key = bytes::Bytes::from(key.clone());
            for record in &mut records {
                record.key = key.clone();
            }
        }
        Ok(records)
    }

    async fn read_values(&self) -> anyhow::Result<Collected> {
        let rules = LineRules::new(LineFormat::Text, RECORD_BYTES_MAX);
        let source = self.file.clone().map(InputSource::File);
        let source = source.unwrap_or_else(|| InputSource::Lines(self.records.clone()));
        let mut input = LineStream::open(source, rules).await?;
        let mut samples = Collected::default();
        let mut anomaly = None;
        while !samples.is_full()
            && let Some(lines) = input.next().await
        {
            let lines = lines?.into_iter();
            for line in lines.filter(|it| self.file.is_none() || !it.value.is_empty()) {
                anomaly = anomaly.or_else(|| Some((line.number, line.anomaly()?)));
                samples.add(pb::Record {
                    value: line.value,
                    ..pb::Record::default()
                });
            }
        }
        if let Some((number, anomaly)) = anomaly {
            print_notice(&format!(
                "line {number} {anomaly}, which is part of the sample; use `dos2unix` to remove it \
                 from a file"
            ));
        }
        Ok(samples)
    }
}

/// Reads records in their JSON form. If they are between the markers of an export, a truncated export
/// is refused.
fn read_records(mut input: impl std::io::BufRead) -> anyhow::Result<Collected> {
    let mut samples = Collected::default();
    let mut export: Option<ExportChecker> = None;
    for number in 1_u64.. {
        if samples.is_full() {
            return Ok(samples);
        }
        let line = read_line(&mut input, RECORD_LINE_LEN_MAX + "\r\n".len())?;
        if line.is_empty() {
            break;
        }
        ensure!(
            line.ends_with(b"\n") || line.len() <= RECORD_LINE_LEN_MAX,
            "line {number} is too long; a line holds at most {RECORD_LINE_LEN_MAX} bytes"
        );
        let line = line.trim_ascii();
        if line.is_empty() {
            continue;
        }
        if let Ok(marker) = serde_json::from_slice::<Marker>(line) {
            export.get_or_insert_default().marker(marker)?;
            continue;
        }
        let record = JsonRecord::parse(line).map_err(|error| {
            // The error's source repeats its text, and the parser sees only this line.
            let reason = error.to_string().replace(" at line 1 column", " at column");
            anyhow!(
                "line {number} is not a record as `pyramid stream read --output json` prints it: \
                 {reason}"
            )
        })?;
        if let Some(export) = &mut export {
            export.record(&record.headers)?;
        }
        samples.add(record);
    }
    export.map(ExportChecker::finish).transpose()?;
    Ok(samples)
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: &str = r#"{"export":"start","stream":"orders"}"#;
    const END: &str = r#"{"export":"end","first_offset":0,"next_offset":3,"line_count":5}"#;
    const RECORDS: &str = r#"{"offset":0,"time_ms":1,"next":"7:1:1","key":"4","value":"tea","headers":[]}
        {"offset":1,"value":"","erased":true}
        {"key":"4","value":""}"#;

    fn read(lines: &[&str]) -> Result<Vec<pb::Record>, String> {
        let samples = read_records(lines.join("\r\n\r\n").as_bytes());
        samples.map(|it| it.records).map_err(|it| format!("{it:#}"))
    }

    #[test]
    fn export_and_plain_records_give_the_same_samples() {
        let expected = ["tea", ""].map(|value| pb::Record {
            key: "4".into(),
            value: value.into(),
            ..pb::Record::default()
        });
        assert_eq!(read(&[RECORDS]).unwrap(), expected);
        assert_eq!(read(&[START, RECORDS, END]).unwrap(), expected);
    }

    #[test]
    fn damaged_input_is_refused() {
        let long = " ".repeat(RECORD_LINE_LEN_MAX + 1);
        for (lines, expected) in [
            (&[START, RECORDS][..], "the export is truncated"),
            (&[RECORDS, END], "the input lacks the first line"),
            (&[RECORDS, r#"{"cents":1}"#], "line 5 is not a record"),
            (&[&long], "line 1 is too long"),
        ] {
            let error = read(lines).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn syntax_error_is_reported_once() {
        let expected = "line 5 is not a record as `pyramid stream read --output json` prints it: \
                        expected value at column 1";
        assert_eq!(read(&[RECORDS, "coffee"]).unwrap_err(), expected);
    }

    #[test]
    fn samples_after_the_limit_are_left_out() {
        let lines = [r#"{"value":"tea"}"#; SAMPLES_MAX + 1];
        assert_eq!(read(&lines).unwrap().len(), SAMPLES_MAX);
    }
}
