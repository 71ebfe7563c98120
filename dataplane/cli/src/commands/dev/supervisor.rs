//! Runs the replicas of `pyramid dev --replicas N` as child processes.
//!
//! A child is this program with the parent's arguments plus `--as-replica`. It prints one line once
//! it is listening. Any byte on its standard input makes it shut down. It exits immediately when
//! that input closes, so it never outlives the parent.

use std::convert::Infallible;
use std::ffi::OsString;
use std::io::Read;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use futures::future::join_all;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pyramid_protocol::ExitCode;
use pyramid_protocol::pb::v1::{DataState, GetInfoResponse};
use pyramid_telemetry::logs::LogFormat;
use pyramid_writer::config::Config;
use pyramid_writer::replica::{self, Environment};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStderr, Command};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::admin::replicas::{ReplicaAddresses, ReplicaClients};
use crate::dev_dir;
use crate::dev_dir::layout::{self, ReplicaInfo};
use crate::output::{Output, print_notice};
use crate::signals::{EXIT_INTERRUPTED, SignalListener};

const RESTART_DELAY: Duration = Duration::from_secs(1);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the followers keep running at shutdown while the leader stops.
const LEADER_STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The settings that a child needs in addition to the parent's flags. They are passed as
/// `--as-replica`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ChildSpec {
    pub(super) replica: ReplicaInfo,
    /// The number of replicas that share the machine.
    pub(super) count: u8,
    /// The URL of the object store.
    pub(super) object_store: String,
}

/// Runs one replica in a child process, until the parent stops it or exits. After a signal, a
/// leader first transfers its leadership.
pub(super) async fn run_child(
    replica: &ReplicaInfo,
    config: Config,
    output: &mut Output,
) -> anyhow::Result<()> {
    let hand_over = CancellationToken::new();
    let stop = CancellationToken::new();
    let stop_requested = stop.clone();
    std::thread::spawn(move || {
        while std::io::stdin().read_exact(&mut [0]).is_ok() {
            stop_requested.cancel();
        }
        // The parent was killed, so exit immediately too. No acknowledged record is lost.
        std::process::exit(EXIT_INTERRUPTED.into());
    });
    let mut signals = SignalListener::listen()?;
    // This waits for a child of a killed parent to release its directory and ports.
    let _lock = dev_dir::lock(&replica.data_dir).await?;
    replica.write_pid();
    let (environment, _) =
        Environment::open(&config, replica.writer, replica.admin, Some(replica.ops)).await?;
    // Writing fails only if the parent has exited.
    let ready = Box::new(|| drop(output.line("ready").and_then(|()| output.flush())));
    let mut running = replica::run_until(config, environment, ready, hand_over.clone(), stop);
    tokio::select! {
        outcome = &mut running => return Ok(outcome?),
        () = signals.next() => hand_over.cancel(),
    }
    Ok(running.await?)
}

/// Starts and restarts the children, bootstraps their cluster, and reports leader changes.
pub(super) struct Supervisor {
    pub(super) data_dir: PathBuf,
    pub(super) replicas: Vec<ReplicaInfo>,
    pub(super) clients: ReplicaClients,
    pub(super) object_store: String,
    pub(super) log_format: LogFormat,
}

impl Supervisor {
    /// Runs until `stop`, and signals `ready` once there is a leader. Fails if permanent failures
    /// leave too few replicas for a quorum.
    pub(super) async fn run(
        self,
        ready: oneshot::Sender<()>,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let program = std::env::current_exe().context("find the path of this program")?;
        let count = u8::try_from(self.replicas.len())?;
        let mut children = JoinSet::new();
        let mut starts = Vec::new();
        let mut turns = Vec::new();
        for replica in self.replicas.iter().cloned() {
            let spec = ChildSpec {
                replica,
                count,
                object_store: self.object_store.clone(),
            };
            let mut arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
            arguments.extend(["--as-replica".into(), serde_json::to_string(&spec)?.into()]);
            let (started, start) = oneshot::channel();
            let child = ReplicaProcess {
                id: spec.replica.id,
                program: program.clone(),
                arguments,
                log_format: self.log_format,
                stop: stop.clone(),
                turn: CancellationToken::new(),
            };
            turns.push(child.turn.clone());
            children.spawn(child.supervise(started));
            starts.push(start);
        }
        let mut outcome = tokio::select! {
            biased;
            () = stop.cancelled() => Ok(()),
            error = wait_for_majority_failure(&mut children) => Err(error),
            Err(error) = self.manage(starts, ready) => Err(error),
        };
        stop.cancel();
        // The leader stops first, because it needs a majority to record the pushers' positions.
        let leader_stops = async {
            let infos = self.clients.fetch_statuses().await;
            let leader = infos
                .iter()
                .position(|info| info.as_ref().is_ok_and(|it| it.leader))?;
            turns.get(leader)?.cancel();
            children.join_next().await
        };
        if let Ok(Some(exited)) = timeout(LEADER_STOP_TIMEOUT, leader_stops).await {
            outcome = outcome.and(exited.context("stop a replica").flatten());
        }
        turns.iter().for_each(CancellationToken::cancel);
        while let Some(exited) = children.join_next().await {
            outcome = outcome.and(exited.context("stop a replica").flatten());
        }
        outcome
    }

    /// Bootstraps the cluster if needed, and then watches it.
    async fn manage(
        &self,
        starts: Vec<oneshot::Receiver<()>>,
        ready: oneshot::Sender<()>,
    ) -> anyhow::Result<Infallible> {
        let have_all_started = join_all(starts).await.iter().all(Result::is_ok);
        self.ensure_bootstrapped(have_all_started).await?;
        tokio::select! {
            never = self.report_leaders(ready) => Ok(never),
            never = self.replace_empty_replicas() => Ok(never),
        }
    }

    async fn report_leaders(&self, ready: oneshot::Sender<()>) -> Infallible {
        let mut ready = Some(ready);
        let mut term = 0;
        let mut is_leaderless = false;
        loop {
            match self.clients.leader().await {
                Ok((_, leader)) if leader.term > term || is_leaderless => {
                    term = leader.term;
                    is_leaderless = false;
                    match ready.take() {
                        // The receiver is gone if startup was interrupted.
                        Some(ready) => ready.send(()).unwrap_or_default(),
                        None => print_notice(&format!(
                            "replica {} is the leader in term {term}",
                            leader.node_id
                        )),
                    }
                }
                Err(error) if !is_leaderless => {
                    is_leaderless = true;
                    print_notice(&format!("{error:#}"));
                }
                Ok(_) | Err(_) => {}
            }
            sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    async fn ensure_bootstrapped(&self, have_all_started: bool) -> anyhow::Result<()> {
        let infos = self.clients.fetch_statuses().await;
        if infos.iter().flatten().any(|info| info.voters.len() > 1) {
            return Ok(());
        }
        ensure!(
            have_all_started,
            "a replica failed to start; see its error above"
        );
        layout::write_membership(&self.data_dir, &self.replicas)?;
        let voters: Vec<_> = self.replicas.iter().map(addresses).collect();
        self.clients.bootstrap(&voters, |_| {}).await.map(drop)
    }

    /// Lets each replica that has lost its data directory join again, under a new id.
    async fn replace_empty_replicas(&self) -> Infallible {
        let needs_joining = |info: &GetInfoResponse| {
            info.data_state() != DataState::Removed
                && !info.starting
                && !info.voters.contains(&info.node_id)
        };
        loop {
            sleep(RESTART_DELAY).await;
            let infos = self.clients.fetch_statuses().await;
            let has_leader = infos.iter().flatten().any(|info| info.leader);
            let mut replicas = self.replicas.iter().zip(infos);
            let found =
                replicas.find(|(_, info)| has_leader && info.as_ref().is_ok_and(needs_joining));
            let Some((replica, _)) = found else { continue };
            print_notice(&format!(
                "{} has lost its log; replacing that replica",
                replica.data_dir.display()
            ));
            if let Err(error) = self
                .clients
                .change(&[addresses(replica)], Vec::new(), print_notice)
                .await
            {
                print_notice(&format!("{error:#}; retrying"));
            }
        }
    }
}

fn addresses(replica: &ReplicaInfo) -> ReplicaAddresses {
    let [writer, raft, admin] =
        [replica.writer, replica.raft, replica.admin].map(|it| it.to_string());
    ReplicaAddresses {
        writer,
        raft,
        admin,
    }
}

/// Reports replicas that fail permanently, and completes once they are the majority.
async fn wait_for_majority_failure(children: &mut JoinSet<anyhow::Result<()>>) -> anyhow::Error {
    let count = children.len();
    while children.len() > count / 2 {
        if let Some(exited) = children.join_next().await
            && let Err(error) = exited.context("supervise a replica").flatten()
        {
            print_notice(&format!("{error:#}"));
        }
    }
    anyhow!(
        "{} of {count} replicas have failed, so there is no majority",
        count - children.len()
    )
}

/// Runs and restarts the process of one replica.
struct ReplicaProcess {
    id: u8,
    program: PathBuf,
    arguments: Vec<OsString>,
    log_format: LogFormat,
    stop: CancellationToken,
    /// Cancelled after `stop`, once it is this replica's turn to shut down.
    turn: CancellationToken,
}

impl ReplicaProcess {
    /// Restarts the process until `stop`, unless it fails with an error that a restart cannot fix.
    async fn supervise(self, started: oneshot::Sender<()>) -> anyhow::Result<()> {
        let id = self.id;
        let mut started = Some(started);
        loop {
            let status = self.run_once(&mut started).await;
            let status = status.with_context(|| format!("run replica {id}"))?;
            let reason = status.code().and_then(ExitCode::from_code);
            // After any other failure, a restart would fail in the same way.
            let is_restartable =
                matches!(status.code(), None | Some(0)) || reason == Some(ExitCode::Internal);
            ensure!(
                reason != Some(ExitCode::Damaged),
                "replica {id} has damaged data and stays stopped; if a majority of the replicas is \
                 intact, move its directory away and restart `pyramid dev` to replace it"
            );
            ensure!(
                is_restartable,
                "replica {id} failed ({status}); fix the cause above, then restart `pyramid dev`"
            );
            if self.stop.is_cancelled() {
                return Ok(());
            }
            print_notice(&format!("replica {id} exited ({status}); restarting it"));
            if self
                .stop
                .run_until_cancelled(sleep(RESTART_DELAY))
                .await
                .is_none()
            {
                return Ok(());
            }
        }
    }

    async fn run_once(
        &self,
        started: &mut Option<oneshot::Sender<()>>,
    ) -> anyhow::Result<ExitStatus> {
        let mut command = Command::new(&self.program);
        command.args(&self.arguments).stdin(Stdio::piped());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        // The children get their own process group so that Ctrl-C does not stop them before the
        // pusher.
        let mut child = command.process_group(0).spawn()?;
        let stdout = child
            .stdout
            .take()
            .context("standard output is not piped")?;
        let stderr = child.stderr.take().context("standard error is not piped")?;
        let pid = child.id().context("the process has no id")?;
        let report_start = async {
            if let Ok(Some(_ready)) = BufReader::new(stdout).lines().next_line().await {
                match started.take() {
                    // The receiver is gone if startup was interrupted.
                    Some(started) => started.send(()).unwrap_or_default(),
                    None => print_notice(&format!("replica {} restarted, pid {pid}", self.id)),
                }
            }
        };
        let (status, (), ()) = tokio::join!(
            self.wait(&mut child, pid),
            report_start,
            self.forward_log(stderr)
        );
        status
    }

    /// Waits for the process to exit, and requests its shutdown on `stop`.
    async fn wait(&self, child: &mut Child, pid: u32) -> anyhow::Result<ExitStatus> {
        // `Child::wait` would close standard input, which ends the child.
        let mut stdin = child.stdin.take().context("standard input is not piped")?;
        if let Some(status) = self.stop.run_until_cancelled(child.wait()).await {
            return Ok(status?);
        }
        self.turn.cancelled().await;
        // Writing fails only if the process has just exited.
        drop(stdin.write_all(b"\n").await);
        // The process may be paused. It has not been reaped, so its pid cannot have been reused.
        kill(Pid::from_raw(pid.try_into()?), Signal::SIGCONT)?;
        Ok(child.wait().await?)
    }

    /// Copies the child's log to standard error, and adds the replica's id to each line.
    async fn forward_log(&self, stderr: ChildStderr) {
        let id = self.id;
        let mut lines = BufReader::new(stderr).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            // During a shutdown, replicas are expected to warn that their peers are unreachable.
            if self.stop.is_cancelled() && line.contains("pyramid_writer::log::raft::") {
                continue;
            }
            match line
                .strip_prefix('{')
                .filter(|_| self.log_format == LogFormat::Json)
            {
                Some(fields) => print_notice(&format!("{{\"dev_replica\":{id},{fields}")),
                None => print_notice(&format!("replica {id}: {line}")),
            }
        }
    }
}
