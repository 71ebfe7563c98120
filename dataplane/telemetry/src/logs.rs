//! Sets up logging to standard error.
//!
//! Each event is one line, either as text or as a JSON object with `timestamp`, `level`, `target`,
//! `message` and the event's own fields. JSON lines omit spans, so each event must carry the fields
//! that it needs. Control characters are escaped, because events quote remote text and logs are
//! read on terminals. Lines of the [`audit`] log are JSON in both formats.

use std::{backtrace::Backtrace, io};

use pyramid_runtime::audit;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::{
    EnvFilter, Layer,
    filter::{FilterExt, ParseError, filter_fn},
    fmt::{self, FmtContext, FormatEvent, FormatFields, MakeWriter},
    layer::SubscriberExt,
    registry::LookupSpan,
};

use crate::terminal;

/// The logging flags that all programs share.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// Log filter: a level, or per-target levels such as `pyramid_writer=debug,warn`.
    #[arg(
        long,
        env = "PYRAMID_LOG",
        default_value = "info",
        value_name = "FILTER"
    )]
    pub log: String,

    /// Log output format.
    #[arg(
        long,
        env = "PYRAMID_LOG_FORMAT",
        default_value = "text",
        value_name = "FORMAT"
    )]
    pub log_format: LogFormat,
}

impl Args {
    /// Returns the filter of a server. It includes the audit log unless `--log` names its target or is
    /// `off`, so that a change of the level does not end the audit by accident.
    #[must_use]
    pub fn filter(&self) -> String {
        let log = self.log.as_str();
        // An error quotes the filter, which must then be the user's own.
        if log == "off" || log.contains(audit::TARGET) || EnvFilter::try_new(log).is_err() {
            return log.to_owned();
        }
        format!("{log},{}=info", audit::TARGET)
    }
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// An error from setting up logging.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The filter is invalid.
    #[error(
        "--log {filter:?}: expected a level such as info, or a filter such as \
         pyramid_writer=debug"
    )]
    Filter { filter: String, source: ParseError },
    /// A global subscriber is already installed.
    #[error("logging is already initialised")]
    AlreadyInitialised,
}

/// Sets up logging to standard error and calls [`abort_on_panic`].
///
/// # Errors
///
/// Fails if the filter is invalid or logging is already set up.
pub fn start(args: &Args) -> Result<(), Error> {
    init(&args.filter(), args.log_format)?;
    abort_on_panic();
    Ok(())
}

/// Sets up logging to standard error. `filter` uses the syntax of [`EnvFilter`].
///
/// # Errors
///
/// Fails if the filter is invalid or logging is already set up.
pub fn init(filter: &str, format: LogFormat) -> Result<(), Error> {
    let lines = subscriber(filter, format, io::stderr)?;
    tracing::subscriber::set_global_default(lines).map_err(|_already| Error::AlreadyInitialised)
}

/// Libraries that log whole requests below `warn`, including signatures, tokens and presigned URLs.
const REQUEST_LOGGERS: [&str; 9] = [
    "aws_config",
    "aws_runtime",
    "aws_sdk_s3",
    "aws_sigv4",
    "aws_smithy_http_client",
    "aws_smithy_runtime",
    "aws_smithy_runtime_api",
    "hyper",
    "hyper_util",
];

/// Builds the subscriber that [`init`] installs, with a custom writer so that tests can capture the
/// output.
///
/// # Errors
///
/// Returns [`Error::Filter`] if the filter is invalid.
pub fn subscriber(
    filter: &str,
    format: LogFormat,
    writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
) -> Result<Box<dyn Subscriber + Send + Sync>, Error> {
    let names_raft = filter.contains(RAFT_LIBRARY);
    let filter = EnvFilter::try_new(filter).map_err(|source| Error::Filter {
        filter: filter.to_owned(),
        source,
    })?;
    let lines = fmt::layer()
        .with_writer(EscapingWriter(writer))
        .event_format(format);
    let filter = filter.and(filter_fn(move |event| {
        is_safe_to_log(event) && (names_raft || !is_raft_noise(event))
    }));
    Ok(Box::new(
        tracing_subscriber::registry().with(lines.with_filter(filter)),
    ))
}

impl<S, N> FormatEvent<S, N> for LogFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        writer: fmt::format::Writer<'_>,
        event: &Event<'_>,
    ) -> std::fmt::Result {
        if *self == Self::Text && event.metadata().target() != audit::TARGET {
            return fmt::format().format_event(context, writer, event);
        }
        fmt::format()
            .json()
            .flatten_event(true)
            .with_current_span(false)
            .with_span_list(false)
            .format_event(context, writer, event)
    }
}

/// Escapes each event. The formatter passes a whole event to one `write` call.
struct EscapingWriter<W>(W);

impl<'a, M: MakeWriter<'a>> MakeWriter<'a> for EscapingWriter<M> {
    type Writer = EscapingWriter<M::Writer>;

    fn make_writer(&'a self) -> Self::Writer {
        EscapingWriter(self.0.make_writer())
    }
}

impl<W: io::Write> io::Write for EscapingWriter<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = terminal::escape(event.strip_suffix(b"\n").unwrap_or(event));
        self.0.write_all(format!("{line}\n").as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// The Raft library, whose events are logged only if the filter names it.
const RAFT_LIBRARY: &str = "openraft";

/// Returns whether an event is internal to the Raft library, which logs every failed heartbeat and
/// vote as a warning or an error. The Writer logs each outage once, and reports fatal errors when
/// it exits. Only the library notices that a follower has lost acknowledged entries.
fn is_raft_noise(event: &Metadata<'_>) -> bool {
    let is_log_reversion = event.target().contains("::progress") && *event.level() <= Level::WARN;
    event.target().starts_with(RAFT_LIBRARY) && !is_log_reversion
}

/// Returns whether an event is free of request dumps. This check applies regardless of the user's
/// filter.
fn is_safe_to_log(event: &Metadata<'_>) -> bool {
    let library = event.target().split("::").next().unwrap_or_default();
    *event.level() <= Level::WARN || !REQUEST_LOGGERS.contains(&library)
}

/// Installs a hook that logs panics without aborting. It is for programs that catch panics in
/// request handlers and supervise all other tasks.
pub fn log_panics() {
    set_panic_hook(false);
}

/// Installs a hook that logs a panic and aborts. A restart is safe and fast, whereas the remaining
/// tasks would keep running in a degraded state.
pub fn abort_on_panic() {
    set_panic_hook(true);
}

fn set_panic_hook(abort: bool) {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if tracing::enabled!(Level::ERROR) {
            let message = panic.payload_as_str().unwrap_or("no message");
            let location = panic.location().map(ToString::to_string);
            tracing::error!(location, backtrace = %Backtrace::capture(), "panicked: {message}");
        } else {
            print(panic);
        }
        if abort {
            std::process::abort();
        }
    }));
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct LogBuffer(Arc<Mutex<Vec<u8>>>);

    impl io::Write for LogBuffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Returns the log output of `emit`.
    fn capture(filter: &str, format: LogFormat, emit: impl FnOnce()) -> String {
        let lines = LogBuffer::default();
        let writer = lines.clone();
        let subscriber = subscriber(filter, format, move || writer.clone()).unwrap();
        tracing::subscriber::with_default(subscriber, emit);
        String::from_utf8(lines.0.lock().unwrap().clone()).unwrap()
    }

    #[test]
    fn request_dumps_are_suppressed_below_warn() {
        for filter in ["trace", "warn,aws_sigv4=trace", "info,hyper::proto=trace"] {
            let written = capture(filter, LogFormat::Text, || {
                tracing::trace!(target: "aws_sigv4::http_request", "a signature");
                tracing::info!(target: "hyper::proto::h1", "a URL");
                tracing::warn!(target: "hyper", "connection lost");
            });

            assert!(
                !written.contains("a signature") && !written.contains("a URL"),
                "{written}"
            );
            assert!(written.contains("connection lost"), "{written}");
        }
    }

    #[test]
    fn raft_library_is_quiet_unless_the_filter_names_it() {
        for (filter, expected) in [("debug", false), ("info,openraft=warn", true)] {
            let written = capture(filter, LogFormat::Text, || {
                tracing::error!(target: RAFT_LIBRARY, "a failed vote");
                tracing::warn!(target: concat!("openraft", "::progress"), "a reverted log");
            });

            assert_eq!(written.contains("a failed vote"), expected, "{written}");
            assert!(written.contains("a reverted log"), "{written}");
        }
    }

    /// Returns the output for one `info` and one `debug` event inside a span.
    fn log_output(filter: &str, format: LogFormat) -> String {
        capture(filter, format, || {
            let _span = tracing::info_span!("outer", secret = "in the span").entered();
            tracing::info!(stream = 7, text = "a \"b\"\nc", "shipped");
            tracing::debug!("a step");
        })
    }

    #[test]
    fn json_line_has_flattened_fields() {
        let text = log_output("info", LogFormat::Json);
        assert_eq!(text.lines().count(), 1);
        let mut line: serde_json::Value = serde_json::from_str(&text).unwrap();
        let time = line.as_object_mut().unwrap().remove("timestamp").unwrap();
        assert!(time.as_str().unwrap().ends_with('Z'), "{time}");
        let expected = serde_json::json!({
            "level": "INFO",
            "target": module_path!(),
            "message": "shipped",
            "stream": 7,
            "text": "a \"b\"\nc",
        });
        assert_eq!(line, expected);
    }

    #[test]
    fn text_line_has_level_target_and_fields() {
        let text = log_output("info", LogFormat::Text);
        assert_eq!(text.lines().count(), 1, "{text}");
        for part in ["INFO", module_path!(), "shipped", "stream=7"] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }

    #[test]
    fn remote_text_cannot_forge_a_log_line() {
        let remote = "\u{1b}[2J\u{9b}\u{202e}\r\nERROR forged";
        let log = |format| capture("info", format, || tracing::info!(%remote, "a\nb"));
        let text = log(LogFormat::Text);
        let expected = "a\\nb remote=\\u001b[2J\\u009b\\u202e\\r\\nERROR forged\n";
        assert!(text.ends_with(expected), "{text:?}");
        let json = log(LogFormat::Json);
        assert!(json.is_ascii(), "{json:?}");
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(&json).unwrap()["remote"],
            remote
        );
    }

    #[test]
    fn audit_log_is_json_and_ignores_the_level() {
        let line = r#""action":"Writer/Seal","result":"ok","target":"pyramid_audit"}"#;
        for (log, is_on) in [
            ("info", true),
            ("pyramid_writer=debug,warn", true),
            ("info,pyramid_audit=off", false),
            ("off", false),
        ] {
            let args = Args {
                log: log.to_owned(),
                log_format: LogFormat::Text,
            };
            let text = capture(&args.filter(), args.log_format, || {
                audit::Event::new("Writer/Seal").write(&pyramid_runtime::net::Peer::default());
            });
            assert_eq!(text.contains(line), is_on, "{log}: {text}");
        }
    }

    #[test]
    fn filter_selects_events() {
        assert_eq!(log_output("debug", LogFormat::Json).lines().count(), 2);
        assert_eq!(log_output("warn", LogFormat::Json), "");
        let other = format!("warn,{}=debug", module_path!());
        assert_eq!(log_output(&other, LogFormat::Json).lines().count(), 2);
    }

    #[test]
    fn invalid_filter_is_named_in_the_error() {
        let error = subscriber("pyramid=loud", LogFormat::Text, io::sink)
            .err()
            .unwrap();
        let expected = "--log \"pyramid=loud\": expected a level such as info, or a filter such as \
             pyramid_writer=debug";
        assert_eq!(error.to_string(), expected);
    }
}
