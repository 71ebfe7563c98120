//! Real programs as processes: started, killed, started again, and never left behind.
//!
//! Programs that run to their end.

use std::ffi::OsStr;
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

/// The longest that a test waits for anything. It only ends a wait without hope: what a test waits for
/// takes less, also on a machine that is busy with something else.
pub const DEADLINE: Duration = Duration::from_secs(600);

/// Where programs write while a test runs: removed if it passes, kept and named if it panics.
#[derive(Debug)]
pub struct Folder {
    /// `None` once it is given up, so that it stays.
    folder: Option<TempDir>,
    path: PathBuf,
}

impl Folder {
    /// A new one.
    ///
    /// # Errors
    /// The machine's temporary folder takes none.
    pub fn new() -> anyhow::Result<Self> {
        let folder = tempfile::Builder::new().prefix("pyramid-e2e-").tempdir()?;
        Ok(Self { path: folder.path().to_owned(), folder: Some(folder) })
    }

    /// A place in it.
    #[must_use]
    pub fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        self.path.join(name)
    }

    /// Keeps it, to be looked at.
    pub fn keep(&mut self) -> &Path {
        if let Some(folder) = self.folder.take() {
            // What is given back is the path that we have.
            drop(folder.keep());
        }
        &self.path
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let path = self.keep().display().to_string();
            tell(&format!("logs and data of the failed test are kept in {path}"));
        }
    }
}

/// Writes a line to standard error, also from a test that passes.
pub fn tell(text: &str) {
    // There is nobody to tell that standard error is closed.
    drop(writeln!(std::io::stderr(), "{text}"));
}

/// The program of this name that was built together with this test.
///
/// # Errors
/// It is not there.
pub fn program(name: &str) -> anyhow::Result<PathBuf> {
    let program = above_this_test(PROFILE_ABOVE_TEST)?.join(name);
    ensure!(program.is_file(), "{} is not there; build it with `make build`", program.display());
    Ok(program)
}

/// The program of this name as it is published: static and fully optimised. Benchmarks measure it.
///
/// # Errors
/// It is not there.
pub fn published_program(name: &str) -> anyhow::Result<PathBuf> {
    let platform = format!("{}-unknown-linux-musl", std::env::consts::ARCH);
    let program = above_this_test(TARGET_ABOVE_TEST)?.join(platform).join("dist").join(name);
    ensure!(program.is_file(), "{} is not there; build it with `make programs`", program.display());
    Ok(program)
}

fn above_this_test(levels: usize) -> anyhow::Result<PathBuf> {
    let test = std::env::current_exe().context("find this test")?;
    Ok(test.ancestors().nth(levels).context("find the target folder")?.to_owned())
}

/// A loopback port on which nobody listens, outside of the range of the kernel.
///
/// A port of that range could go to some client's connection while its program is down.
///
/// # Errors
/// None of the ports is free.
pub fn free_port() -> anyhow::Result<u16> {
    use std::sync::atomic::{AtomicU16, Ordering};

    const FIRST: u16 = 20_000;
    const COUNT: u16 = 10_000;
    /// Distance between two processes' ranges. Few of them run at a time.
    const STRIDE: u32 = 97;
    static TAKEN: AtomicU16 = AtomicU16::new(0);

    let begin = std::process::id().wrapping_mul(STRIDE);
    for _ in 0..COUNT {
        let step = u32::from(TAKEN.fetch_add(1, Ordering::Relaxed));
        let place = begin.wrapping_add(step) % u32::from(COUNT);
        let port = FIRST + u16::try_from(place).context("a place below a u16")?;
        if TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).is_ok() {
            return Ok(port);
        }
    }
    bail!("no free port from {FIRST} on")
}

/// How to start a program, as often as it takes.
#[derive(Clone, Debug)]
pub struct Recipe {
    /// For messages and logs, such as `writer`.
    pub name: String,
    pub program: PathBuf,
    pub arguments: Vec<String>,
    /// The line that tells that it serves begins so.
    pub ready: String,
    /// Gets what the program says, over all its starts.
    pub log: PathBuf,
}

/// A test lies in `<target>/<profile>/deps`.
const PROFILE_ABOVE_TEST: usize = 2;
const TARGET_ABOVE_TEST: usize = 3;

/// What a failed start tells of the log. Unit: bytes.
const LOG_TAIL_BYTES: usize = 4000;

/// A running program. It is killed when this is dropped.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    /// The line that says that it serves; empty if the start did not wait for it.
    ready: String,
    /// Copies its later output into its log.
    _output: JoinSet<()>,
}

/// The standard output of a program, and its log.
struct OutputLog {
    lines: BufReader<ChildStdout>,
    log: File,
}

impl Recipe {
    /// Starts the program and waits until it serves.
    ///
    /// # Errors
    /// It ended, or does not serve within the [`DEADLINE`]; the error has the end of its log.
    pub async fn start(&self) -> anyhow::Result<Process> {
        let (mut child, mut output) = self.launch()?;
        let ready = match timeout(DEADLINE, output.wait_for(&self.ready)).await {
            Ok(Ok(ready)) => ready,
            Ok(Err(error)) => {
                let status = child.wait().await?;
                bail!("{}: {error:#}; {status}\n{}", self.name, self.log_tail());
            }
            Err(_) => bail!("{} does not serve after {DEADLINE:?}\n{}", self.name, self.log_tail()),
        };
        Ok(Process { name: self.name.clone(), child, ready, _output: output.follow() })
    }

    /// Starts the program and does not wait until it serves.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn spawn(&self) -> anyhow::Result<Process> {
        let (child, output) = self.launch()?;
        let (name, ready) = (self.name.clone(), String::new());
        Ok(Process { name, child, ready, _output: output.follow() })
    }

    fn launch(&self) -> anyhow::Result<(Child, OutputLog)> {
        let mut log = self.open_log()?;
        writeln!(log, "--- {} {}", self.program.display(), self.arguments.join(" "))?;
        let mut child = Command::new(&self.program)
            .args(&self.arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log.try_clone()?)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("start {}", self.program.display()))?;
        let stdout = child.stdout.take().context("standard output is a pipe")?;
        Ok((child, OutputLog { lines: BufReader::new(stdout), log }))
    }

    fn open_log(&self) -> anyhow::Result<File> {
        let log = OpenOptions::new().create(true).append(true).open(&self.log);
        log.with_context(|| format!("open {}", self.log.display()))
    }

    /// The end of what the program said.
    fn log_tail(&self) -> String {
        let log = std::fs::read(&self.log).unwrap_or_default();
        let begin = log.len().saturating_sub(LOG_TAIL_BYTES);
        String::from_utf8_lossy(log.get(begin..).unwrap_or(&[])).into_owned()
    }
}

impl OutputLog {
    /// Copies lines into the log up to the first one that starts with `ready`, and returns that one.
    async fn wait_for(&mut self, ready: &str) -> anyhow::Result<String> {
        loop {
            let mut line = String::new();
            ensure!(self.lines.read_line(&mut line).await? > 0, "ended before it served");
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
                // A full disk shows elsewhere.
                drop(self.log.write_all(line.as_bytes()));
                line.clear();
            }
        });
        copying
    }
}

impl Process {
    /// The value of `key=value` in the line that told that the program serves.
    ///
    /// # Errors
    /// It is not there.
    pub fn value(&self, key: &str) -> anyhow::Result<&str> {
        let value = self
            .ready
            .split_whitespace()
            .find_map(|word| word.strip_prefix(key).and_then(|rest| rest.strip_prefix('=')));
        value.with_context(|| format!("{} said {:?}, without {key}=", self.name, self.ready))
    }

    /// kill -9: returns when the process is gone, and fails if anything else had ended it.
    ///
    /// # Errors
    /// It had ended by itself.
    pub async fn kill(mut self) -> anyhow::Result<()> {
        self.signal(Signal::SIGKILL)?;
        let status = self.child.wait().await?;
        ensure!(
            status.signal() == Some(Signal::SIGKILL as i32),
            "{} had ended by itself: {status}",
            self.name
        );
        Ok(())
    }

    /// Returns how the process ended by itself.
    ///
    /// # Errors
    /// It did not end in time; it is killed then.
    pub async fn ended(mut self, within: Duration) -> anyhow::Result<ExitStatus> {
        let ended = timeout(within, self.child.wait()).await;
        Ok(ended.with_context(|| format!("{} goes on", self.name))??)
    }

    /// SIGTERM: returns how the process ended.
    ///
    /// # Errors
    /// It did not end in time; it is killed then.
    pub async fn terminate(mut self, within: Duration) -> anyhow::Result<ExitStatus> {
        self.signal(Signal::SIGTERM)?;
        let ended = timeout(within, self.child.wait()).await;
        Ok(ended.with_context(|| format!("{} goes on after SIGTERM", self.name))??)
    }

    /// SIGSTOP: returns when the process stands still. Its connections stay open, and the kernel
    /// still ends what it was asked for before, such as a sync.
    ///
    /// # Errors
    /// It has ended.
    pub async fn pause(&self) -> anyhow::Result<()> {
        self.signal(Signal::SIGSTOP)?;
        let id = self.id()?;
        let stands_still = async || {
            // A thread that waits for the disk stops before it hears of the answer.
            Ok(thread_states(id)?.iter().all(|state| matches!(state, 'T' | 'D')))
        };
        wait_until("it stands still", DEADLINE, stands_still).await
    }

    /// SIGCONT: the process goes on.
    ///
    /// # Errors
    /// It has ended.
    pub fn resume(&self) -> anyhow::Result<()> {
        self.signal(Signal::SIGCONT)
    }

    /// The id of the process.
    ///
    /// # Errors
    /// It has ended.
    pub fn id(&self) -> anyhow::Result<Pid> {
        // `None` once it was waited for: its id may be another's by now.
        let id = self.child.id().with_context(|| format!("{} has ended", self.name))?;
        Ok(Pid::from_raw(i32::try_from(id)?))
    }

    /// Resident memory, now and at most since the start. Unit: bytes.
    ///
    /// # Errors
    /// It has ended.
    pub fn memory_bytes(&self) -> anyhow::Result<(u64, u64)> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.id()?))?;
        let value = |key: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(key)).context("a line")?;
            let kib: u64 = line.split_whitespace().next().context("a value")?.parse()?;
            anyhow::Ok(kib * 1024)
        };
        Ok((value("VmRSS:")?, value("VmHWM:")?))
    }

    fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        kill(self.id()?, signal).with_context(|| format!("send {signal} to {}", self.name))
    }
}

/// The letter of each thread's state, as the kernel tells it.
fn thread_states(id: Pid) -> anyhow::Result<Vec<char>> {
    let mut states = Vec::new();
    for thread in std::fs::read_dir(format!("/proc/{id}/task"))? {
        // One that has ended meanwhile has no state.
        let Ok(stat) = std::fs::read_to_string(thread?.path().join("stat")) else { continue };
        let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
        states.push(state.context("a state behind the name")?);
    }
    Ok(states)
}

/// Asks again and again until the answer is yes.
///
/// # Errors
/// It was not within the time, or asking failed.
pub async fn wait_until(
    what: &str,
    within: Duration,
    mut condition: impl AsyncFnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    const PERIOD: Duration = Duration::from_millis(50);
    let asking = async {
        let mut ticks = interval(PERIOD);
        // After a slow answer the next question waits as well.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if condition().await? {
                return Ok(());
            }
        }
    };
    timeout(within, asking).await.with_context(|| format!("{what}: not within {within:?}"))?
}

/// Runs a program; what it wrote to standard output.
///
/// # Errors
/// It is not there, or it failed; the error has what it wrote to standard error.
pub(crate) async fn run<A: AsRef<OsStr>>(
    program: impl AsRef<OsStr>,
    arguments: &[A],
) -> anyhow::Result<String> {
    let mut command = Command::new(program);
    command.args(arguments);
    said(&mut command, None).await
}

/// Runs a command with this on its standard input; what it wrote to standard output.
///
/// # Errors
/// It is not there, or it failed; the error has what it wrote to standard error.
pub(crate) async fn said(command: &mut Command, input: Option<&str>) -> anyhow::Result<String> {
    let output = finish(command, input).await?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        let line = line(command);
        let error = String::from_utf8_lossy(&output.stderr);
        bail!("{line}: {}\n{}{}", output.status, text.trim_end(), error.trim_end());
    }
    Ok(text)
}

/// Runs a command with this on its standard input, also if it fails.
///
/// # Errors
/// It is not there.
pub(crate) async fn finish(command: &mut Command, input: Option<&str>) -> anyhow::Result<Output> {
    let start = format!("start {}", command.as_std().get_program().display());
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let Some(input) = input else {
        return command.stdin(Stdio::null()).output().await.context(start);
    };
    let mut child = command.stdin(Stdio::piped()).spawn().context(start)?;
    let mut pipe = child.stdin.take().context("standard input is a pipe")?;
    let write = async {
        // A program that ends before it has read all tells why by itself.
        drop(pipe.write_all(input.as_bytes()).await);
        drop(pipe);
    };
    let (output, ()) = tokio::join!(child.wait_with_output(), write);
    Ok(output?)
}

fn line(command: &Command) -> String {
    let command = command.as_std();
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {

    use super::*;

    fn recipe(folder: &Folder, script: &str) -> Recipe {
        Recipe {
            name: "sample".into(),
            program: "/bin/sh".into(),
            arguments: vec!["-c".into(), script.into()],
            ready: "ready ".into(),
            log: folder.join("sample.log"),
        }
    }

    const SERVES: &str = "echo hello; echo ready port=7 admin=8; while :; do sleep 1; done";

    #[tokio::test]
    async fn a_program_that_serves_is_started_and_killed() {
        let folder = Folder::new().unwrap();
        let process = recipe(&folder, SERVES).start().await.unwrap();
        assert_eq!(process.value("admin").unwrap(), "8");
        assert!(process.value("writer").is_err());
        process.kill().await.unwrap();
        let log = std::fs::read_to_string(folder.join("sample.log")).unwrap();
        assert!(log.contains("\nhello\nready port=7 admin=8\n"), "{log}");
    }

    #[tokio::test]
    async fn a_program_is_killed_before_it_serves() {
        let folder = Folder::new().unwrap();
        let process = recipe(&folder, "while :; do sleep 1; done").spawn().unwrap();
        assert!(process.value("admin").is_err());
        process.kill().await.unwrap();
    }

    #[tokio::test]
    async fn a_program_that_ends_before_it_serves_is_told_with_its_log() {
        let folder = Folder::new().unwrap();
        let error = recipe(&folder, "echo no disk >&2; exit 74").start().await.unwrap_err();
        let error = error.to_string();
        assert!(error.starts_with("sample: ended before it served; exit status: 74\n"), "{error}");
        assert!(error.ends_with("no disk\n"), "{error}");
    }

    #[tokio::test]
    async fn a_program_that_ended_by_itself_was_not_killed() {
        let folder = Folder::new().unwrap();
        let mut process = recipe(&folder, "echo ready x=1; exit 3").start().await.unwrap();
        // Its exit is there before our signal; a signal to what has ended changes nothing.
        let id = process.id().unwrap();
        let ended = async || Ok(thread_states(id)? == ['Z']);
        wait_until("it ends", DEADLINE, ended).await.unwrap();
        process.name = "sample".into();
        let error = process.kill().await.unwrap_err();
        assert_eq!(error.to_string(), "sample had ended by itself: exit status: 3");
    }

    #[tokio::test]
    async fn a_paused_program_stands_still_until_it_is_resumed() {
        let folder = Folder::new().unwrap();
        let process = recipe(&folder, SERVES).start().await.unwrap();
        let id = process.id().unwrap();
        process.pause().await.unwrap();
        // A shell that is just starting a program waits for that first, as for a disk.
        let stands_still = async || Ok(thread_states(id)? == ['T']);
        wait_until("it stands still", DEADLINE, stands_still).await.unwrap();
        process.resume().unwrap();
        let goes_on = async || Ok(thread_states(id)? != ['T']);
        wait_until("it goes on", DEADLINE, goes_on).await.unwrap();
    }

    #[tokio::test]
    async fn a_program_ends_at_sigterm() {
        let folder = Folder::new().unwrap();
        let script = "trap 'exit 0' TERM; echo ready x=1; while :; do sleep 0.1; done";
        let process = recipe(&folder, script).start().await.unwrap();
        let status = process.terminate(DEADLINE).await.unwrap();
        assert!(status.success(), "{status}");
    }

    #[tokio::test]
    async fn a_condition_that_never_comes_is_named() {
        let never = wait_until("the moon", Duration::from_millis(50), async || Ok(false)).await;
        assert_eq!(never.unwrap_err().to_string(), "the moon: not within 50ms");
    }

    #[test]
    fn a_program_that_is_not_built_is_told_with_the_command() {
        let error = program("no-such-program").unwrap_err().to_string();
        assert!(error.ends_with("build it with `make build`"), "{error}");
        let error = published_program("no-such-program").unwrap_err().to_string();
        assert!(error.ends_with("build it with `make programs`"), "{error}");
    }

    #[test]
    fn ports_are_free_and_differ() {
        let (one, two) = (free_port().unwrap(), free_port().unwrap());
        assert_ne!(one, two);
        assert!((20_000..30_000).contains(&one), "{one}");
    }

    #[tokio::test]
    async fn what_a_program_says_is_given_back_or_told() {
        let script = "cat; echo done; exit $0";
        let said = async |code: &str| {
            said(Command::new("sh").args(["-c", script, code]), Some("word ")).await
        };
        assert_eq!(said("0").await.unwrap(), "word done\n");
        let error = said("3").await.unwrap_err().to_string();
        assert_eq!(error, format!("sh -c {script} 3: exit status: 3\nword done"));
    }

    #[tokio::test]
    async fn a_program_that_is_not_there_is_named() {
        let error = run::<&str>("no-such-program", &[]).await.unwrap_err().to_string();
        assert_eq!(error, "start no-such-program");
    }
}
