//! What the commands that connect to an outbox's database have in common.

use std::path::PathBuf;

use anyhow::anyhow;
use pyramid_outbox::Problem;
use pyramid_outbox::connection::Source;
use pyramid_outbox::review::Progress;
use pyramid_protocol::StreamName;

use crate::connection::WriterTarget;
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

impl DatabaseArgs {
    /// Returns the databases of a stream. The variables may be meant for another of `pyramid dev`'s databases,
    /// so a command opens the named one first, and the others only if that one lacks the stream.
    pub(super) fn sources(
        &self,
        target: &WriterTarget,
        stream: &StreamName,
    ) -> Result<[Vec<Source>; 2], UsageError> {
        let url = self.outbox_url.clone().map(Source::Url);
        let named = url.or_else(|| self.outbox_dir.clone().map(Source::Directory));
        let sources = [named.into_iter().collect(), target.dev_outboxes(stream)];
        if sources.iter().all(Vec::is_empty) {
            return Err(UsageError(format!(
                "no outbox is known for {stream}; name a stream of `pyramid dev --outbox`, or set \
                 PYRAMID_OUTBOX_URL to a URL at which this machine reaches the database"
            )));
        }
        Ok(sources)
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
    pub(super) fn clear(&self) {
        self.0.lock().take();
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
