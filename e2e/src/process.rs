//! Starts, kills and restarts real programs, and runs commands to completion. Child processes are
//! killed when their handles are dropped.

use std::ffi::OsStr;
use std::fmt::Display;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

/// The timeout for every wait in a test. It only ends waits that would never finish, so it is far
/// longer than anything takes, even on a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(600);

/// A temporary directory that is removed if the test passes, and kept and printed if it panics.
#[derive(Debug)]
pub struct TestDir {
    /// The guard that removes the directory, or `None` if it is kept.
    dir: Option<TempDir>,
    path: PathBuf,
}

impl TestDir {
    /// Creates an empty directory.
    pub fn new() -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("pyramid-e2e-").tempdir()?;
        Ok(Self {
            path: dir.path().to_owned(),
            dir: Some(dir),
        })
    }

    /// Returns the path of an entry in the directory.
    #[must_use]
    pub fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        self.path.join(name)
    }

    /// Keeps the directory for inspection and returns its path.
    pub fn keep(&mut self) -> &Path {
        if let Some(dir) = self.dir.take() {
            // The returned path equals `self.path`.
            drop(dir.keep());
        }
        &self.path
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let path = self.keep().display().to_string();
            log_line(&format!(
                "logs and data of the failed test are kept in {path}"
            ));
        }
    }
}

/// Writes a line to standard error, bypassing the output capture of the test harness.
pub fn log_line(text: &str) {
    // A failure to write to standard error cannot be reported.
    drop(writeln!(std::io::stderr(), "{text}"));
}

/// Returns the path of a binary that was built together with this test.
pub fn program(name: &str) -> anyhow::Result<PathBuf> {
    let program = test_binary_ancestor(PROFILE_DIR_DEPTH)?.join(name);
    ensure!(
        program.is_file(),
        "{} not found; build it with `make build`",
        program.display()
    );
    Ok(program)
}

/// Returns the path of a static, optimised release binary, as used by benchmarks.
pub fn release_program(name: &str) -> anyhow::Result<PathBuf> {
    let platform = format!("{}-unknown-linux-musl", std::env::consts::ARCH);
    let program = test_binary_ancestor(TARGET_DIR_DEPTH)?
        .join(platform)
        .join("dist")
        .join(name);
    ensure!(
        program.is_file(),
        "{} not found; build it with `make programs`",
        program.display()
    );
    Ok(program)
}

fn test_binary_ancestor(levels: usize) -> anyhow::Result<PathBuf> {
    let test = std::env::current_exe().context("locate the test executable")?;
    Ok(test
        .ancestors()
        .nth(levels)
        .context("locate the target directory")?
        .to_owned())
}

/// Returns an unused loopback port outside the kernel's ephemeral range.
///
/// An ephemeral port could be assigned to an outgoing connection while its server is down.
pub fn free_port() -> anyhow::Result<u16> {
    use std::sync::atomic::{AtomicU16, Ordering};

    const FIRST_PORT: u16 = 20_000;
    const PORT_COUNT: u16 = 10_000;
    /// The distance between the starting ports of two processes. Few run at the same time.
    const PORT_STRIDE: u32 = 97;
    static ALLOCATED_PORTS: AtomicU16 = AtomicU16::new(0);

    let start = std::process::id().wrapping_mul(PORT_STRIDE);
    for _ in 0..PORT_COUNT {
        let step = u32::from(ALLOCATED_PORTS.fetch_add(1, Ordering::Relaxed));
        let offset = start.wrapping_add(step) % u32::from(PORT_COUNT);
        let port = FIRST_PORT + u16::try_from(offset).context("port offset exceeds u16")?;
        if TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).is_ok() {
            return Ok(port);
        }
    }
    bail!("no free port at or above {FIRST_PORT}")
}

/// Describes how to start a program, so that it can be restarted.
#[derive(Clone, Debug)]
pub struct ProcessSpec {
    /// The name used in messages and logs, such as `writer`.
    pub name: String,
    pub program: PathBuf,
    pub arguments: Vec<String>,
    /// The prefix of the output line that signals readiness.
    pub ready: String,
    /// The file that collects the program's output across restarts.
    pub log: PathBuf,
}

/// Test executables are in `<target>/<profile>/deps`.
const PROFILE_DIR_DEPTH: usize = 2;
const TARGET_DIR_DEPTH: usize = 3;

/// Returns the last few kilobytes of a log file, for error messages.
pub(crate) fn log_tail(path: &Path) -> String {
    const TAIL_BYTES: usize = 4000;
    let log = std::fs::read(path).unwrap_or_default();
    let start = log.len().saturating_sub(TAIL_BYTES);
    String::from_utf8_lossy(log.get(start..).unwrap_or_default()).into_owned()
}

/// A running program. It is killed when this is dropped.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    /// The readiness line, which is empty if the start did not wait for it.
    ready: String,
    /// The task that copies further output into the log.
    _output: JoinSet<()>,
}

/// The standard output of a program, and its log.
struct OutputLog {
    lines: BufReader<ChildStdout>,
    log: File,
}

impl ProcessSpec {
    /// Describes a program without arguments, whose log is in `dir`.
    #[must_use]
    pub fn new(name: &str, program: impl Into<PathBuf>, ready: &str, dir: &TestDir) -> Self {
        let log = dir.join(format!("{name}.log"));
        let name = name.to_owned();
        Self {
            name,
            program: program.into(),
            arguments: Vec::new(),
            ready: ready.to_owned(),
            log,
        }
    }

    /// Adds arguments.
    #[must_use]
    pub fn args(mut self, arguments: impl IntoIterator<Item: Display>) -> Self {
        self.arguments
            .extend(arguments.into_iter().map(|argument| argument.to_string()));
        self
    }

    /// Calls [`Self::set`] for each flag.
    #[must_use]
    pub fn flags(mut self, flags: impl IntoIterator<Item = (&'static str, impl Display)>) -> Self {
        flags
            .into_iter()
            .for_each(|(flag, value)| self.set(flag, value));
        self
    }

    /// Adds a flag with a value, or replaces its value.
    pub fn set(&mut self, flag: &str, value: impl Display) {
        match self
            .arguments
            .iter_mut()
            .skip_while(|argument| *argument != flag)
            .nth(1)
        {
            Some(old) => *old = value.to_string(),
            None => self.arguments.extend([flag.to_owned(), value.to_string()]),
        }
    }

    /// Starts the program through a `wrapper` such as `env`, with the wrapper's `arguments`.
    #[must_use]
    pub fn through(self, wrapper: &str, arguments: impl IntoIterator<Item: Display>) -> Self {
        let wrapped = Self {
            program: wrapper.into(),
            arguments: Vec::new(),
            ..self
        };
        wrapped
            .args(arguments)
            .args([self.program.display()])
            .args(self.arguments)
    }

    /// Starts the program and waits until it is ready.
    ///
    /// # Errors
    /// Fails if the program exits or is not ready within [`DEADLINE`]. The error includes the end
    /// of its log.
    pub async fn start(&self) -> anyhow::Result<Process> {
        let (mut child, mut output) = self.launch()?;
        let ready = match timeout(DEADLINE, output.wait_for(&self.ready)).await {
            Ok(Ok(ready)) => ready,
            Ok(Err(error)) => {
                let status = child.wait().await?;
                bail!(
                    "{}: {error:#}; {status}\n{}",
                    self.name,
                    log_tail(&self.log)
                );
            }
            Err(_) => bail!(
                "{} not ready after {DEADLINE:?}\n{}",
                self.name,
                log_tail(&self.log)
            ),
        };
        Ok(Process {
            name: self.name.clone(),
            child,
            ready,
            _output: output.follow(),
        })
    }

    /// Starts the program without waiting until it is ready.
    pub fn spawn(&self) -> anyhow::Result<Process> {
        let (child, output) = self.launch()?;
        let name = self.name.clone();
        let ready = String::new();
        Ok(Process {
            name,
            child,
            ready,
            _output: output.follow(),
        })
    }

    fn launch(&self) -> anyhow::Result<(Child, OutputLog)> {
        let log = OpenOptions::new().create(true).append(true).open(&self.log);
        let mut log = log.with_context(|| format!("open {}", self.log.display()))?;
        writeln!(
            log,
            "--- {} {}",
            self.program.display(),
            self.arguments.join(" ")
        )?;
        let mut child = Command::new(&self.program)
            .args(&self.arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log.try_clone()?)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("start {}", self.program.display()))?;
        let stdout = child
            .stdout
            .take()
            .context("standard output is not piped")?;
        Ok((
            child,
            OutputLog {
                lines: BufReader::new(stdout),
                log,
            },
        ))
    }
}

impl OutputLog {
    /// Copies lines into the log until one starts with `ready`, and returns that line.
    async fn wait_for(&mut self, ready: &str) -> anyhow::Result<String> {
        loop {
            let mut line = String::new();
            ensure!(
                self.lines.read_line(&mut line).await? > 0,
                "exited before it was ready"
            );
            self.log.write_all(line.as_bytes())?;
            if line.starts_with(ready) {
                return Ok(line.trim_end().to_owned());
            }
        }
    }

    /// Copies all later lines into the log.
    fn follow(mut self) -> JoinSet<()> {
        let mut copying = JoinSet::new();
        copying.spawn(async move {
            let mut line = String::new();
            while let Ok(1..) = self.lines.read_line(&mut line).await {
                // A full disk causes visible failures elsewhere.
                drop(self.log.write_all(line.as_bytes()));
                line.clear();
            }
        });
        copying
    }
}

impl Process {
    /// Returns the value of a `key=value` pair in the readiness line.
    pub fn value(&self, key: &str) -> anyhow::Result<&str> {
        let value = self.ready.split_whitespace().find_map(|word| {
            word.strip_prefix(key)
                .and_then(|rest| rest.strip_prefix('='))
        });
        value.with_context(|| format!("{} printed {:?}, which lacks {key}=", self.name, self.ready))
    }

    /// Sends SIGKILL and waits for the process to exit. Fails if it had already exited.
    pub async fn kill(mut self) -> anyhow::Result<()> {
        self.signal(Signal::SIGKILL)?;
        let status = self.child.wait().await?;
        ensure!(
            status.signal() == Some(Signal::SIGKILL as i32),
            "{} had already exited: {status}",
            self.name
        );
        Ok(())
    }

    /// Fails if the process has exited.
    pub fn check_running(&mut self) -> anyhow::Result<()> {
        let Some(status) = self.child.try_wait()? else {
            return Ok(());
        };
        bail!("{} has exited: {status}", self.name)
    }

    /// Waits for the process to exit. On timeout, the process is killed and an error is returned.
    pub async fn wait_for_exit(mut self, within: Duration) -> anyhow::Result<ExitStatus> {
        let ended = timeout(within, self.child.wait()).await;
        Ok(ended.with_context(|| format!("{} is still running", self.name))??)
    }

    /// Sends SIGTERM and waits like [`Self::wait_for_exit`].
    pub async fn terminate(self, within: Duration) -> anyhow::Result<ExitStatus> {
        self.signal(Signal::SIGTERM)?;
        self.wait_for_exit(within)
            .await
            .context("wait for exit after SIGTERM")
    }

    /// Sends SIGSTOP and waits until all threads have stopped. Connections stay open, and the
    /// kernel still completes pending system calls such as a sync.
    pub async fn pause(&self) -> anyhow::Result<()> {
        self.signal(Signal::SIGSTOP)?;
        let id = self.id()?;
        let is_stopped = async || {
            // A thread that is waiting for the disk stops before it sees the result.
            Ok(thread_states(id)?
                .iter()
                .all(|state| matches!(state, 'T' | 'D')))
        };
        wait_until("the process has stopped", DEADLINE, is_stopped).await
    }

    /// Sends SIGCONT.
    pub fn resume(&self) -> anyhow::Result<()> {
        self.signal(Signal::SIGCONT)
    }

    /// Returns the process id.
    pub fn id(&self) -> anyhow::Result<Pid> {
        // A reaped process has no id, because it may have been reused.
        let id = self
            .child
            .id()
            .with_context(|| format!("{} has exited", self.name))?;
        Ok(Pid::from_raw(i32::try_from(id)?))
    }

    /// Returns a memory figure of `/proc/<id>/status`, such as `VmRSS`, in bytes.
    pub fn memory_bytes(&self, field: &str) -> anyhow::Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.id()?))?;
        let value = status
            .lines()
            .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        let kib = value.and_then(|value| value.split_whitespace().next());
        Ok(kib
            .with_context(|| format!("process status has no {field}"))?
            .parse::<u64>()?
            * 1024)
    }

    fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        kill(self.id()?, signal).with_context(|| format!("send {signal} to {}", self.name))
    }
}

/// Returns the state letter of each thread, as shown in `/proc`.
fn thread_states(id: Pid) -> anyhow::Result<Vec<char>> {
    let mut states = Vec::new();
    for thread in std::fs::read_dir(format!("/proc/{id}/task"))? {
        // A thread may exit during the listing.
        let Ok(stat) = std::fs::read_to_string(thread?.path().join("stat")) else {
            continue;
        };
        let state = stat
            .rsplit_once(") ")
            .and_then(|(_, rest)| rest.chars().next());
        states.push(state.context("thread has no state")?);
    }
    Ok(states)
}

/// Polls `condition` until it returns true. Fails on timeout or on the first error.
pub async fn wait_until(
    what: &str,
    within: Duration,
    mut condition: impl AsyncFnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    const POLL_INTERVAL: Duration = Duration::from_millis(50);
    let polling = async {
        let mut ticks = interval(POLL_INTERVAL);
        // A slow poll must not cause a burst of further polls.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if condition().await? {
                return Ok(());
            }
        }
    };
    timeout(within, polling)
        .await
        .with_context(|| format!("{what}: not within {within:?}"))?
}

/// Runs a program and returns its standard output.
pub(crate) async fn run<A: AsRef<OsStr>>(
    program: impl AsRef<OsStr>,
    arguments: &[A],
) -> anyhow::Result<String> {
    let mut command = Command::new(program);
    command.args(arguments);
    capture_stdout(&mut command, None).await
}

/// Runs a command with optional standard input and returns its standard output.
///
/// # Errors
/// Fails if the command cannot start or is unsuccessful. The error includes its output.
pub async fn capture_stdout(command: &mut Command, input: Option<&str>) -> anyhow::Result<String> {
    let output = run_to_completion(command, input).await?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        let line = format_command(command);
        let error = String::from_utf8_lossy(&output.stderr);
        bail!(
            "{line}: {}\n{}{}",
            output.status,
            text.trim_end(),
            error.trim_end()
        );
    }
    Ok(text)
}

/// The result of a command that is allowed to fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandOutput {
    pub success: bool,
    pub stdout: String,
    pub stderr: String,
}

/// Runs a command with optional standard input and returns its result, even if it is unsuccessful.
pub async fn capture_output(
    command: &mut Command,
    input: Option<&str>,
) -> anyhow::Result<CommandOutput> {
    let Output {
        status,
        stdout,
        stderr,
    } = run_to_completion(command, input).await?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok(CommandOutput {
        success: status.success(),
        stdout: text(&stdout),
        stderr: text(&stderr),
    })
}

async fn run_to_completion(command: &mut Command, input: Option<&str>) -> anyhow::Result<Output> {
    let start = format!("start {}", command.as_std().get_program().display());
    command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let Some(input) = input else {
        return command.stdin(Stdio::null()).output().await.context(start);
    };
    let mut child = command.stdin(Stdio::piped()).spawn().context(start)?;
    let mut pipe = child.stdin.take().context("standard input is not piped")?;
    let write = async {
        // A program that exits without reading all input reports the reason itself.
        drop(pipe.write_all(input.as_bytes()).await);
        drop(pipe);
    };
    let (output, ()) = tokio::join!(child.wait_with_output(), write);
    Ok(output?)
}

fn format_command(command: &Command) -> String {
    let command = command.as_std();
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words
        .map(|word| word.to_string_lossy())
        .collect::<Vec<_>>()
        .join(" ")
}

#[cfg(test)]
mod tests {

    use super::*;

    fn spec(dir: &TestDir, script: &str) -> ProcessSpec {
        ProcessSpec::new("sample", "/bin/sh", "ready ", dir).args(["-c", script])
    }

    const READY_SCRIPT: &str = "echo hello; echo ready port=7 admin=8; while :; do sleep 1; done";

    #[tokio::test]
    async fn ready_program_is_started_and_killed() {
        let dir = TestDir::new().unwrap();
        let process = spec(&dir, READY_SCRIPT).start().await.unwrap();
        assert_eq!(process.value("admin").unwrap(), "8");
        assert!(process.value("writer").is_err());
        process.kill().await.unwrap();
        let log = std::fs::read_to_string(dir.join("sample.log")).unwrap();
        assert!(log.contains("\nhello\nready port=7 admin=8\n"), "{log}");
    }

    #[tokio::test]
    async fn program_can_be_killed_before_it_is_ready() {
        let dir = TestDir::new().unwrap();
        let process = spec(&dir, "while :; do sleep 1; done").spawn().unwrap();
        assert!(process.value("admin").is_err());
        process.kill().await.unwrap();
    }

    #[tokio::test]
    async fn early_exit_is_reported_with_the_log() {
        let dir = TestDir::new().unwrap();
        let error = spec(&dir, "echo no disk >&2; exit 74")
            .start()
            .await
            .unwrap_err();
        let error = error.to_string();
        assert!(
            error.starts_with("sample: exited before it was ready; exit status: 74\n"),
            "{error}"
        );
        assert!(error.ends_with("no disk\n"), "{error}");
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn kill_fails_if_the_program_already_exited() {
        let dir = TestDir::new().unwrap();
        let process = spec(&dir, "echo ready x=1; exit 3").start().await.unwrap();
        // Wait for the exit first. Signalling a zombie does not change its exit status.
        let id = process.id().unwrap();
        let ended = async || Ok(thread_states(id)? == ['Z']);
        wait_until("the process has exited", DEADLINE, ended)
            .await
            .unwrap();
        let error = process.kill().await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "sample had already exited: exit status: 3"
        );
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn paused_program_stays_stopped_until_resumed() {
        let dir = TestDir::new().unwrap();
        let process = spec(&dir, READY_SCRIPT).start().await.unwrap();
        let id = process.id().unwrap();
        process.pause().await.unwrap();
        // A shell that is spawning a child first waits in state D.
        let is_stopped = async || Ok(thread_states(id)? == ['T']);
        wait_until("the process has stopped", DEADLINE, is_stopped)
            .await
            .unwrap();
        process.resume().unwrap();
        let is_running = async || Ok(thread_states(id)? != ['T']);
        wait_until("the process has resumed", DEADLINE, is_running)
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn terminate_returns_the_exit_status() {
        let dir = TestDir::new().unwrap();
        let script = "trap 'exit 0' TERM; echo ready x=1; while :; do sleep 0.1; done";
        let process = spec(&dir, script).start().await.unwrap();
        let status = process.terminate(DEADLINE).await.unwrap();
        assert!(status.success(), "{status}");
    }

    #[tokio::test]
    async fn timeout_error_names_the_condition() {
        let never = wait_until("the moon", Duration::from_millis(50), async || Ok(false)).await;
        assert_eq!(never.unwrap_err().to_string(), "the moon: not within 50ms");
    }

    #[test]
    fn missing_binary_is_reported_with_build_command() {
        let error = program("no-such-program").unwrap_err().to_string();
        assert!(error.ends_with("build it with `make build`"), "{error}");
        let error = release_program("no-such-program").unwrap_err().to_string();
        assert!(error.ends_with("build it with `make programs`"), "{error}");
    }

    #[test]
    fn ports_are_free_and_differ() {
        let one = free_port().unwrap();
        let two = free_port().unwrap();
        assert_ne!(one, two);
        assert!((20_000..30_000).contains(&one), "{one}");
    }

    #[tokio::test]
    async fn command_output_is_returned_or_reported() {
        let script = "cat; echo done; exit $0";
        let run_script = async |code: &str| {
            capture_stdout(Command::new("sh").args(["-c", script, code]), Some("word ")).await
        };
        assert_eq!(run_script("0").await.unwrap(), "word done\n");
        let error = run_script("3").await.unwrap_err().to_string();
        assert_eq!(
            error,
            format!("sh -c {script} 3: exit status: 3\nword done")
        );
    }

    #[tokio::test]
    async fn missing_program_is_named_in_the_error() {
        let error = run::<&str>("no-such-program", &[])
            .await
            .unwrap_err()
            .to_string();
        assert_eq!(error, "start no-such-program");
    }
}
