//! Sets up the log of `pyramid dev`, in which the lines of several outboxes have the field `outbox`.
//!
//! A span cannot carry that field, because JSON lines omit spans.

use std::io::{self, Write};

use pyramid_pusher::outbox;
use pyramid_telemetry::logs::{self, LogFormat};

pub(super) fn init(filter: &str, format: LogFormat) -> anyhow::Result<()> {
    let subscriber = logs::subscriber(filter, format, || LogWriter)?;
    Ok(tracing::subscriber::set_global_default(subscriber)?)
}

/// Writes to standard error. Each call gets one whole line, on the task that has logged it.
struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match outbox::current_name() {
            Some(name) => {
                let line = with_outbox(&String::from_utf8_lossy(line), &name);
                io::stderr().write_all(line.as_bytes())?;
            }
            None => io::stderr().write_all(line)?,
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// Adds the field to a line. A line of text starts with its time, and one of JSON with a brace. A
/// command for copying must stay at the end of its line.
fn with_outbox(line: &str, name: &str) -> String {
    let name = serde_json::Value::from(name);
    match (line.strip_prefix('{'), line.split_once(" command=")) {
        (Some(fields), _) => format!("{{\"outbox\":{name},{fields}"),
        (None, Some((start, command))) => format!("{start} outbox={name} command={command}"),
        (None, None) => format!("{} outbox={name}\n", line.trim_end()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_stays_at_the_end_of_its_line() {
        assert_eq!(
            ["1 a\n", "1 a command=b;\n"].map(|it| with_outbox(it, "c")),
            ["1 a outbox=\"c\"\n", "1 a outbox=\"c\" command=b;\n"]
        );
    }
}
