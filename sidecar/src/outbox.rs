//! The flags of the outbox, which a standalone pusher, a pod and `pyramid dev` share.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::PathBuf;

pub use pyramid_outbox::Config;
use pyramid_outbox::STREAMS_MAX;
use pyramid_outbox::connection::Source;
use pyramid_protocol::StreamName;

/// The heading in `--help`.
const HEADING: &str = "Outbox options";

/// The flags that enable the outbox.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// Comma-separated streams whose records are sent from a PostgreSQL database, in which the
    /// application calls `pyramid_publish`. `pyramid sql postgresql` prints that function.
    #[arg(long, env = "PYRAMID_OUTBOX", value_delimiter = ',', value_name = "STREAM",
        requires = "outbox_source", help_heading = HEADING)]
    outbox: Vec<StreamName>,

    /// URL of that database, such as `postgresql://USER:PASSWORD@HOST/DATABASE`. Other users of the
    /// machine can see a flag, so prefer the environment variable.
    #[arg(long, env = "PYRAMID_OUTBOX_URL", hide_env_values = true, value_name = "URL",
        value_parser = url_source, group = "outbox_source", requires = "outbox",
        help_heading = HEADING)]
    outbox_url: Option<Source>,

    /// Directory with that URL in the file `uri`, and optionally the database's CA in `ca.crt`. Both
    /// are read for each connection, so the password can rotate.
    #[arg(long, env = "PYRAMID_OUTBOX_DIR", value_name = "DIR", group = "outbox_source",
        requires = "outbox", help_heading = HEADING)]
    outbox_dir: Option<PathBuf>,
}

/// Accepts any text, because clap would print a refused one with its password.
fn url_source(text: &str) -> Result<Source, Infallible> {
    Ok(Source::Url(text.to_owned()))
}

/// An invalid list of streams.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Two senders would compete for the stream's cursor.
    #[error("--outbox lists stream {stream} twice")]
    Duplicate { stream: StreamName },
    /// There are too many streams.
    #[error("--outbox lists {given} streams, but the limit is {STREAMS_MAX}")]
    TooMany { given: usize },
    /// A name is padded or a pattern, so no row would ever match it.
    #[error("invalid stream {text:?} in --outbox; list each name, without spaces or wildcards")]
    Name { text: String },
}

impl Args {
    /// Returns the settings, or `None` if the outbox is disabled.
    ///
    /// # Errors
    ///
    /// Fails if the list of streams is invalid.
    pub fn to_config(&self) -> Result<Option<Config>, Error> {
        let directory = self.outbox_dir.clone().map(Source::Directory);
        let Some(source) = self.outbox_url.clone().or(directory) else {
            return Ok(None);
        };
        let given = self.outbox.len();
        if given > STREAMS_MAX {
            return Err(Error::TooMany { given });
        }
        let mut seen = BTreeSet::new();
        for stream in &self.outbox {
            let text = stream.as_str();
            if text.contains('*') || text != text.trim() {
                let text = text.to_owned();
                return Err(Error::Name { text });
            }
            if !seen.insert(stream) {
                let stream = stream.clone();
                return Err(Error::Duplicate { stream });
            }
        }
        let streams = self.outbox.clone();
        Ok(Some(Config {
            streams,
            source,
            lets_database_be_dropped: false,
        }))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use clap::error::ErrorKind;

    use super::*;

    #[derive(Debug, clap::Parser)]
    struct Command {
        #[command(flatten)]
        args: Args,
    }

    fn config(streams: &str) -> Result<Option<Config>, Error> {
        let flags = ["pusher", "--outbox", streams, "--outbox-dir=db"];
        Command::parse_from(flags).args.to_config()
    }

    #[test]
    fn streams_need_exactly_one_database() {
        let url = "--outbox-url=postgresql://app:hunter2@db/shop";
        for (flags, expected) in [
            (&["--outbox=a"][..], ErrorKind::MissingRequiredArgument),
            (&[url], ErrorKind::MissingRequiredArgument),
            (&["--outbox-dir=db"], ErrorKind::MissingRequiredArgument),
            (
                &["--outbox=a", url, "--outbox-dir=db"],
                ErrorKind::ArgumentConflict,
            ),
        ] {
            let error = Command::try_parse_from([&["pusher"], flags].concat()).unwrap_err();
            assert_eq!(error.kind(), expected, "{flags:?}");
            assert!(!error.to_string().contains("hunter2"), "{error}");
        }
        let args = Command::parse_from(["pusher", "--outbox=a", url]).args;
        assert!(!format!("{args:?}").contains("hunter2"));
        assert_eq!(Command::parse_from(["pusher"]).args.to_config(), Ok(None));
    }

    #[test]
    fn streams_are_listed_once_by_their_names() {
        let expected = Config {
            lets_database_be_dropped: false,
            streams: vec!["b".parse().unwrap(), "shop/a".parse().unwrap()],
            source: Source::Directory("db".into()),
        };
        assert_eq!(config("b,shop/a"), Ok(Some(expected)));
        let stream = "a".parse().unwrap();
        assert_eq!(config("a,b,a"), Err(Error::Duplicate { stream }));
        for text in [" b", "b-*"] {
            let listed = config(&format!("a,{text}"));
            let text = text.to_owned();
            assert_eq!(listed, Err(Error::Name { text }));
        }
    }

    #[test]
    fn outbox_has_at_most_256_streams() {
        let names: Vec<String> = (0..257).map(|n| n.to_string()).collect();
        assert!(config(&names[..256].join(",")).is_ok());
        assert_eq!(config(&names.join(",")), Err(Error::TooMany { given: 257 }));
    }
}
