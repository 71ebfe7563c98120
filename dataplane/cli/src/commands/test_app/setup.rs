//! [`Setup`]: how the test reaches, observes and restarts the application.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use pyramid_pusher::application::Target;
use pyramid_runtime::duration;
use tokio::net::lookup_host;
use tokio::process::Command;

use crate::exit::UsageError;

/// The longest `--timeout`. It can be added to any instant.
const TIMEOUT_MAX: Duration = Duration::from_secs(u32::MAX as u64);

#[derive(Debug, clap::Args)]
pub(super) struct Setup {
    /// The application: PORT or HOST:PORT for gRPC, or `http://HOST:PORT/PATH`.
    #[arg(value_name = "TARGET")]
    pub(super) target: Target,

    /// A second process of the application, on the same database.
    #[arg(value_name = "SECOND_TARGET")]
    pub(super) second_target: Option<Target>,

    /// Value of a record that the application rejects or fails on, ideally because its database
    /// refuses it. The record gets the key and the headers of a sample.
    #[arg(long, value_name = "VALUE", requires = "count_command")]
    pub(super) bad_record: Option<String>,

    /// The application rejects no record, so there is no value for `--bad-record`.
    #[arg(long, conflicts_with = "bad_record")]
    pub(super) never_rejects: bool,

    /// Shell command that kills the application at TARGET and starts it again. It must not return
    /// before the old process has ended.
    #[arg(long, value_name = "COMMAND")]
    pub(super) restart: Option<String>,

    /// Shell command that prints how many records the application has applied in total. With it,
    /// each rule also checks the effects, and not only the responses.
    #[arg(long, value_name = "COMMAND")]
    count_command: Option<String>,

    /// How long the application may take to start, or to respond to a push.
    #[arg(long, value_name = "DURATION", default_value = "30s",
        value_parser = duration::within(Duration::from_secs(1)..=TIMEOUT_MAX))]
    pub(super) timeout: Duration,
}

/// An optional argument without which a rule can fail, but cannot pass.
#[derive(Clone, Copy)]
pub(super) enum Requirement {
    SecondTarget,
    CountCommand,
}

impl Setup {
    /// Refuses two targets with one address, because a lock in that process would pass every race.
    pub(super) async fn ensure_distinct_targets(&self) -> anyhow::Result<()> {
        let Some(second) = &self.second_target else {
            return Ok(());
        };
        let message = "both targets have the same address; start a second process on another port";
        ensure!(
            resolve(&self.target)
                .await?
                .is_disjoint(&resolve(second).await?),
            UsageError(message.to_owned())
        );
        Ok(())
    }

    /// Returns how to meet the requirements, unless all of them are met.
    pub(super) fn advice_for(&self, requirements: &[Requirement]) -> Option<String> {
        let missing: Vec<_> = requirements
            .iter()
            .filter_map(|requirement| match requirement {
                Requirement::SecondTarget => self
                    .second_target
                    .is_none()
                    .then_some("the address of a second instance on the same database"),
                Requirement::CountCommand => {
                    self.count_command.is_none().then_some("--count-command")
                }
            })
            .collect();
        (!missing.is_empty()).then(|| format!("pass {}", missing.join(" and ")))
    }

    /// Runs `--count-command`, if there is one.
    pub(super) async fn count(&self) -> anyhow::Result<Option<u64>> {
        let Some(command) = &self.count_command else {
            return Ok(None);
        };
        let child = shell(command).stdout(Stdio::piped()).spawn()?;
        let output = child.wait_with_output().await?;
        ensure!(
            output.status.success(),
            "--count-command failed with {}",
            output.status
        );
        let text = String::from_utf8_lossy(&output.stdout);
        let count = text.trim().parse::<u64>().ok();
        count
            .map(Some)
            .with_context(|| format!("--count-command printed {text:?} instead of a number"))
    }

    /// Returns the change since an earlier [`count`](Self::count).
    pub(super) async fn count_since(&self, before: Option<u64>) -> anyhow::Result<Option<i128>> {
        let counts = self.count().await?.zip(before);
        Ok(counts.map(|(after, before)| i128::from(after) - i128::from(before)))
    }
}

async fn resolve(target: &Target) -> anyhow::Result<HashSet<SocketAddr>> {
    let addresses = lookup_host(target.address.as_str()).await;
    Ok(addresses
        .with_context(|| format!("resolve {target}"))?
        .collect())
}

pub(super) fn shell(command: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).stdin(Stdio::null());
    shell
}
