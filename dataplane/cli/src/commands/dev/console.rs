//! The console of `pyramid dev`.

use std::path::Path;

use anyhow::Context;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::Args;
use crate::commands::console::{Console, Source};
use crate::connection::WriterTarget;
use crate::dev_dir::{DATA_DIR, DevInfo};

/// Starts the console, and returns its address.
pub(super) async fn serve_console(
    args: &Args,
    running: &DevInfo,
    tasks: &mut JoinSet<anyhow::Result<()>>,
    stop: &CancellationToken,
) -> anyhow::Result<String> {
    let console = Console::bind(0).await.context("start the console")?;
    let url = console.url();
    let stop = stop.clone();
    let source = Source::Writer(Box::new(WriterTarget::for_dev(running.clone())));
    let data_dir = Some(&args.data_dir).filter(|it| *it != Path::new(DATA_DIR));
    let flags = Vec::from_iter(data_dir.map(|it| format!("--data-dir={}", it.display())));
    let serving = Box::pin(console.serve_on_demand(source, flags));
    tasks.spawn(async move { stop.run_until_cancelled(serving).await.unwrap_or(Ok(())) });
    Ok(url)
}
