//! The console of `pyramid dev`, which keeps its address across restarts.

use std::fs;
use std::path::Path;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::Args;
use crate::commands::console::{Console, Source, Token};
use crate::connection::WriterTarget;
use crate::dev_dir::{self, CONSOLE_FILE, DevInfo};
use crate::output::print_notice;

/// The contents of [`CONSOLE_FILE`].
#[derive(Serialize, Deserialize)]
struct SavedAddress {
    port: u16,
    token: Token,
}

/// Starts the console, and returns its address.
pub(super) async fn serve_console(
    args: &Args,
    running: &DevInfo,
    tasks: &mut JoinSet<anyhow::Result<()>>,
    stop: &CancellationToken,
) -> anyhow::Result<String> {
    let console = bind(&args.data_dir).await.context("start the console")?;
    let url = console.url();
    let stop = stop.clone();
    let source = Source::OwnDev(Box::new(WriterTarget::for_dev(running.clone())));
    let serving = Box::pin(console.serve_on_demand(source));
    tasks.spawn(async move { stop.run_until_cancelled(serving).await.unwrap_or(Ok(())) });
    Ok(url)
}

/// Listens on the saved address. If that is missing, damaged or taken, saves a new one.
async fn bind(data_dir: &Path) -> anyhow::Result<Console> {
    let path = data_dir.join(CONSOLE_FILE);
    let saved = fs::read(&path).ok();
    if let Some(SavedAddress { port, token }) =
        saved.and_then(|it| serde_json::from_slice(&it).ok())
    {
        match Console::bind(port, token).await {
            Ok(console) => return Ok(console),
            Err(error) => print_notice(&format!(
                "warning: the console has a new address, and its old links no longer work: {error:#}"
            )),
        }
    }
    // A program that has taken the port gets the old token from each link that is opened.
    let token = Token::random();
    let console = Console::bind(0, token.clone()).await?;
    let port = console.port();
    let saved = serde_json::to_vec(&SavedAddress { port, token })?;
    if let Err(error) = dev_dir::write(&path, &saved) {
        // Keep running, because the data must stay readable even if the disk is full.
        print_notice(&format!(
            "warning: the console's address will change at the next start: write {}: {error}",
            path.display()
        ));
    }
    Ok(console)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn damaged_file_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(CONSOLE_FILE);
        let route = format!(r#"{{"port":0,"token":"{{*{}}}"}}"#, "a".repeat(29));
        for text in ["", r#"{"port":0,"token":""}"#, &route] {
            fs::write(&path, text).unwrap();
            let console = bind(directory.path()).await.unwrap();
            let saved: SavedAddress = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
            let url = format!("http://127.0.0.1:{}/{}/", saved.port, saved.token);
            assert_eq!(console.url(), url);
        }
    }
}
