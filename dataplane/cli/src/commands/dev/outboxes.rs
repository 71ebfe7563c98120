//! [`OutboxArgs`]: the pusher's flags for an outbox, which `pyramid dev` accepts for several databases.
//!
//! With one database, the order of the flags does not matter. With several, each database follows its
//! own streams, and any other order is refused.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::parser::ValueSource;
use clap::{ArgAction, ArgGroup, ArgMatches, Command};
use pyramid_protocol::StreamName;
use pyramid_pusher::outbox::{self, Config, Source};

use crate::exit::UsageError;

/// The ids of the flags in [`outbox::Args`].
const STREAMS: &str = "outbox";
const URL: &str = "outbox_url";
const DIRECTORY: &str = "outbox_dir";

const STREAMS_HELP: &str = "Comma-separated streams whose records are sent from a PostgreSQL \
    database, in which the application calls `pyramid_publish`. `pyramid sql postgresql` prints that \
    function. For several databases or schemas, repeat this flag, and put the --outbox-url or \
    --outbox-dir of each one after its streams";

const PAIRING_ADVICE: &str = "put each database after its own streams, as in `--outbox orders \
    --outbox-url URL1 --outbox invoices --outbox-url URL2`";

/// One value of a flag.
#[derive(Clone, Debug)]
enum Value {
    Stream(StreamName),
    Database(Source),
}

#[derive(Clone, Debug)]
pub(super) struct OutboxArgs {
    /// The values in the order of the command line.
    values: Vec<Value>,
    /// Whether an environment variable has supplied one of the values.
    uses_variable: bool,
}

impl clap::Args for OutboxArgs {
    fn augment_args(command: Command) -> Command {
        let command = command.group(ArgGroup::new("outbox_source").multiple(true));
        outbox::Args::augment_args(command)
            .mut_arg(STREAMS, |it| it.help(STREAMS_HELP))
            .mut_arg(URL, |it| it.action(ArgAction::Append))
            .mut_arg(DIRECTORY, |it| it.action(ArgAction::Append))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for OutboxArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let directory = |path: PathBuf| Value::Database(Source::Directory(path));
        let mut values = indexed_values(matches, STREAMS, Value::Stream);
        values.extend(indexed_values(matches, URL, Value::Database));
        values.extend(indexed_values(matches, DIRECTORY, directory));
        values.sort_by_key(|(index, _)| *index);
        let is_variable = |id| matches.value_source(id) == Some(ValueSource::EnvVariable);
        Ok(Self {
            values: values.into_iter().map(|(_, value)| value).collect(),
            uses_variable: [STREAMS, URL, DIRECTORY].into_iter().any(is_variable),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Returns the values of a flag, each with its place on the command line.
fn indexed_values<T: Clone + Send + Sync + 'static>(
    matches: &ArgMatches,
    id: &str,
    wrap: impl Fn(T) -> Value,
) -> Vec<(usize, Value)> {
    let indices = matches.indices_of(id).into_iter().flatten();
    let values = matches.get_many::<T>(id).into_iter().flatten();
    indices.zip(values.cloned().map(wrap)).collect()
}

/// Returns the streams and the database of an outbox, so that they mean the same in any directory.
pub(super) fn describe(config: &Config) -> (Vec<String>, Source) {
    let source = match &config.source {
        Source::Directory(path) => {
            Source::Directory(std::path::absolute(path).unwrap_or_else(|_| path.clone()))
        }
        url @ Source::Url(_) => url.clone(),
    };
    (
        config.streams.iter().map(ToString::to_string).collect(),
        source,
    )
}

impl OutboxArgs {
    /// Returns one outbox for each database. A database that is given twice gets both lists of streams.
    pub(super) fn to_configs(&self) -> anyhow::Result<Vec<Config>> {
        let mut merged: Vec<(Vec<StreamName>, Source)> = Vec::new();
        for (streams, source) in self.pairs()? {
            match merged.iter_mut().find(|(_, earlier)| *earlier == source) {
                Some((earlier_streams, _)) => earlier_streams.extend(streams),
                None => merged.push((streams, source)),
            }
        }
        let to_config = |(streams, source): (Vec<StreamName>, Source)| {
            outbox::check_streams(&streams)
                .with_context(|| format!("the outbox of {}", source.name()))?;
            Ok(Config {
                streams,
                source,
                lets_database_be_dropped: true,
            })
        };
        merged.into_iter().map(to_config).collect()
    }

    fn pairs(&self) -> Result<Vec<(Vec<StreamName>, Source)>, UsageError> {
        let mut pairs = Vec::new();
        let mut streams = Vec::new();
        for value in self.values.iter().cloned() {
            match value {
                Value::Stream(stream) => streams.push(stream),
                Value::Database(source) => pairs.push((std::mem::take(&mut streams), source)),
            }
        }
        if let [(own_streams, _)] = pairs.as_mut_slice() {
            own_streams.append(&mut streams);
            return Ok(pairs);
        }
        let mistake = if self.uses_variable {
            "PYRAMID_OUTBOX, PYRAMID_OUTBOX_URL and PYRAMID_OUTBOX_DIR describe one database, but \
             several are given; unset them, and"
                .to_owned()
        } else if let Some((_, source)) = pairs.iter().find(|(streams, _)| streams.is_empty()) {
            format!("the database {} has no --outbox before it;", source.name())
        } else if let Some(stream) = streams.first() {
            format!("--outbox {stream} has no database after it;")
        } else {
            return Ok(pairs);
        };
        Err(UsageError(format!("{mistake} {PAIRING_ADVICE}")))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Dev {
        #[command(flatten)]
        args: OutboxArgs,
    }

    /// Takes `--outbox` as a lower-case word, `--outbox-url` as an upper-case one, and `--outbox-dir`
    /// as a path. Returns the outboxes as `NAME=STREAMS`.
    fn outboxes(words: &str) -> Result<String, String> {
        let flags = words.split_whitespace().map(|word| match word {
            _ if word.starts_with('/') => format!("--outbox-dir={word}"),
            _ if word.starts_with(char::is_lowercase) => format!("--outbox={word}"),
            _ => format!("--outbox-url=postgresql://u:hunter2@h/{word}"),
        });
        let dev = Dev::parse_from(["dev".to_owned()].into_iter().chain(flags));
        let configs = dev.args.to_configs().map_err(|it| format!("{it:#}"))?;
        let texts = configs.iter().map(|it| {
            let streams: Vec<_> = it.streams.iter().map(StreamName::as_str).collect();
            format!("{}={}", it.source.name(), streams.join(","))
        });
        Ok(texts.collect::<Vec<_>>().join(" ").replace("u@h:5432/", ""))
    }

    #[test]
    fn streams_belong_to_the_database_after_them() {
        for (words, expected) in [
            ("", ""),
            ("a,b X", "X=a,b"),
            ("X a", "X=a"),
            ("a X b", "X=a,b"),
            ("a,b X c Y", "X=a,b Y=c"),
            ("a b /d c,d X e /e", "/d=a,b X=c,d /e=e"),
            ("a X a Y", "X=a Y=a"),
            ("a X?schema=s a X?schema=t", "X?schema=s=a X?schema=t=a"),
            ("a X b Y c X", "X=a,c Y=b"),
        ] {
            assert_eq!(outboxes(words).as_deref(), Ok(expected), "{words}");
        }
    }

    #[test]
    fn ambiguous_order_is_refused() {
        for (words, expected) in [
            ("a b X Y", "the database u@h:5432/Y has no --outbox before"),
            ("a X /d", "the database /d has no --outbox before"),
            ("X a Y b", "the database u@h:5432/X has no --outbox before"),
            ("a X b Y c", "--outbox c has no database after it"),
            (
                "a X a X",
                "the outbox of u@h:5432/X: --outbox lists stream a twice",
            ),
        ] {
            let error = outboxes(words).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
