//! The flags of the outbox, which a standalone pusher, a pod and `pyramid dev` share. Only
//! `pyramid dev` sends several outboxes, which then have names in its logs and metrics.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;

pub use pyramid_outbox::Config;
pub use pyramid_outbox::connection::Source;
use pyramid_outbox::{STREAMS_MAX, Status};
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

    /// Directory with that URL in the file `uri`, and optionally the database's CA in `ca.crt`. If
    /// the URL has no password, the files `password` and `username` complete it. All files are read for
    /// each connection, so the password can rotate.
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
        check_streams(&self.outbox)?;
        let streams = self.outbox.clone();
        Ok(Some(Config {
            streams,
            source,
            lets_database_be_dropped: false,
        }))
    }
}

/// Checks the streams of one outbox.
///
/// # Errors
///
/// Fails if the list is invalid.
pub fn check_streams(streams: &[StreamName]) -> Result<(), Error> {
    let given = streams.len();
    if given > STREAMS_MAX {
        return Err(Error::TooMany { given });
    }
    let mut seen = BTreeSet::new();
    for stream in streams {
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
    Ok(())
}

/// Returns a different name for each outbox. No name contains a password.
#[must_use]
pub fn names(configs: &[Config]) -> Vec<String> {
    let mut names = Vec::new();
    for (number, config) in (1..).zip(configs) {
        let mut name = config.source.name();
        // URLs can differ in a part that the name omits.
        while names.contains(&name) {
            name = format!("{name} #{number}");
        }
        names.push(name);
    }
    names
}

tokio::task_local! {
    static NAME: Option<Arc<str>>;
}

/// Returns the name of the outbox whose code is running, if its pusher sends several.
#[must_use]
pub fn current_name() -> Option<Arc<str>> {
    NAME.try_with(Clone::clone).ok().flatten()
}

/// One of the outboxes of a pusher.
#[derive(Clone, Debug)]
pub(crate) struct Outbox {
    /// The only outbox of a pusher has no name.
    pub(crate) name: Option<Arc<str>>,
    pub(crate) config: Config,
    pub(crate) status: Status,
}

impl Outbox {
    pub(crate) fn all(configs: Vec<Config>) -> Vec<Self> {
        let has_several = configs.len() > 1;
        let named = names(&configs).into_iter().zip(configs);
        let outboxes = named.map(|(name, config)| Self {
            name: has_several.then(|| name.into()),
            config,
            status: Status::default(),
        });
        outboxes.collect()
    }
}

/// Runs `work` with this [`current_name`].
pub(crate) async fn with_name(name: Option<Arc<str>>, work: impl Future<Output = ()>) {
    NAME.scope(name, work).await;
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
    fn names_differ_and_have_no_password() {
        let configs = [
            "postgresql://app:hunter2@db/shop",
            "postgresql://app@db/shop?password=hunter2",
            "postgresql://a,b:6432/shop?schema=billing&sslmode=require",
            "postgresql://app:hunter2/x@db/shop",
        ]
        .map(|url| Config {
            lets_database_be_dropped: false,
            streams: Vec::new(),
            source: Source::Url(url.to_owned()),
        });
        let expected = [
            "app@db:5432/shop",
            "app@db:5432/shop #2",
            "a:5432,b:6432/shop?schema=billing",
            "invalid URL",
        ];
        assert_eq!(names(&configs), expected);
    }

    #[test]
    fn outbox_has_at_most_256_streams() {
        let names: Vec<String> = (0..257).map(|n| n.to_string()).collect();
        assert!(config(&names[..256].join(",")).is_ok());
        assert_eq!(config(&names.join(",")), Err(Error::TooMany { given: 257 }));
    }
}
