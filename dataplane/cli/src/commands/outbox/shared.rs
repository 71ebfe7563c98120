//! What the commands have in common that connect to an outbox's database.

use std::path::PathBuf;

use anyhow::anyhow;
use pyramid_outbox::connection::Source;
use pyramid_outbox::review::Progress;
use pyramid_outbox::{Problem, Route};
use pyramid_protocol::StreamName;
use pyramid_storage::Fetcher;

use crate::backend::Backend;
use crate::connection::{ChunkArgs, WriterTarget, get_stream};
use crate::exit::UsageError;
use crate::output::ProgressIndicator;

#[derive(Debug, clap::Args)]
pub(super) struct DatabaseArgs {
    /// URL of the outbox's database, for a role that may `send`. Other users of the machine can see a
    /// flag, so prefer the environment variable.
    #[arg(
        long,
        env = "PYRAMID_OUTBOX_URL",
        hide_env_values = true,
        value_name = "URL"
    )]
    outbox_url: Option<String>,

    /// Directory with that URL in the file `uri`, and optionally the database's CA in `ca.crt`.
    #[arg(long, env = "PYRAMID_OUTBOX_DIR", value_name = "DIR")]
    outbox_dir: Option<PathBuf>,
}

/// A stream, and the databases that may have its outbox.
pub(super) struct Connected {
    pub(super) target: WriterTarget,
    pub(super) stream: StreamName,
    pub(super) route: Route,
    pub(super) fetcher: Fetcher,
    /// The named database, and those of `pyramid dev`. The variables may be meant for another of
    /// `pyramid dev`'s databases, so a command opens the others if the named one lacks the stream.
    pub(super) sources: [Vec<Source>; 2],
}

impl Connected {
    pub(super) async fn new(
        backend: Backend,
        name: &StreamName,
        database: &DatabaseArgs,
        chunks: &ChunkArgs,
    ) -> anyhow::Result<Self> {
        let (target, stream) = backend.resolve_stream(name.clone()).await?;
        let client = target.client().await?;
        get_stream(&client, &stream, target.access()).await?;
        let url = database.outbox_url.clone().map(Source::Url);
        let named = url.or_else(|| database.outbox_dir.clone().map(Source::Directory));
        let sources = [named.into_iter().collect(), target.dev_outboxes(name)];
        if sources.iter().all(Vec::is_empty) {
            let message = format!(
                "no outbox is known for {stream}; name a stream of `pyramid dev --outbox`, or set \
                 PYRAMID_OUTBOX_URL to a URL at which this machine reaches the database"
            );
            return Err(UsageError(message).into());
        }
        Ok(Self {
            fetcher: target.fetcher(chunks.clone())?,
            route: Route {
                stream: stream.to_string(),
                client,
            },
            target,
            stream,
            sources,
        })
    }
}

pub(super) fn explain(problem: Problem) -> anyhow::Error {
    let commands = (1..)
        .zip(problem.commands)
        .map(|(number, it)| format!("; command {number}: {it}"));
    anyhow!(
        "{}{}",
        problem.message,
        commands.collect::<Vec<_>>().concat()
    )
}

/// Shows the current step, if there is one.
#[derive(Default)]
pub(super) struct Steps(parking_lot::Mutex<Option<ProgressIndicator>>);

impl Steps {
    /// Clears the progress indicator, so that the next line can be printed.
    pub(super) fn end<T>(&self, result: Result<T, Problem>) -> anyhow::Result<T> {
        self.0.lock().take();
        result.map_err(explain)
    }
}

impl Progress for Steps {
    fn start(&self, step: &'static str, total: Option<u64>) {
        self.0
            .lock()
            .get_or_insert_with(ProgressIndicator::steps)
            .step(step, total);
    }

    fn advance(&self, count: u64) {
        self.0.lock().iter().for_each(|it| it.add(count));
    }
}
