//! Runs `pyramid dev` on free ports in a temporary directory, and runs commands against it.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pyramid_e2e::many_cores;
use serde_json::Value;
use tempfile::TempDir;

/// The timeout for anything that a test waits for. It is long enough for a busy machine.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// An address that refuses connections. A port that was free a moment ago might be given to the
/// server of another test.
pub(crate) const CLOSED_ADDRESS: &str = "127.0.0.1:1";

/// The starts of the notices that a command prints only because it has waited for a while.
const DELAY_NOTICES: [&str; 2] = [
    "still waiting for the Writer",
    "waiting for 1 record to be acknowledged;",
];

const LISTEN_VARIABLES: [&str; 3] = [
    "PYRAMID_LISTEN",
    "PYRAMID_ADMIN_LISTEN",
    "PYRAMID_LOCAL_LISTEN",
];

/// Returns the `pyramid` command, isolated from the test's environment.
pub(crate) fn command() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pyramid"));
    // Offered commands name the program as it was started.
    command.arg0("pyramid");
    for (name, _) in std::env::vars_os() {
        // The tests themselves may be running in a pod.
        let name_text = name.to_string_lossy();
        if name_text.starts_with("PYRAMID_") || name_text == "KUBERNETES_SERVICE_HOST" {
            command.env_remove(name);
        }
    }
    // Point to a missing file, so that ~/.kube/config is not used.
    command
        .env("KUBECONFIG", "no-kubeconfig")
        .stdin(Stdio::null());
    command
}

/// Returns `pyramid dev` on this data directory and free ports. Flags can override the ports.
pub(crate) fn dev_command(data_dir: &Path) -> Command {
    let mut command = command();
    command.args(["dev", "--data-dir"]).arg(data_dir);
    command.envs(LISTEN_VARIABLES.map(|name| (name, "127.0.0.1:0")));
    command
}

/// Returns a shell that runs `script` in `directory`, with `pyramid` on its path.
pub(crate) fn shell(script: &str, directory: &Path) -> Command {
    let pyramid = command();
    let programs = Path::new(pyramid.get_program()).parent().unwrap();
    let mut shell = Command::new("sh");
    shell
        .arg("-c")
        .arg(format!("PATH={}:$PATH; {script}", path_str(programs)));
    for (name, _) in pyramid.get_envs() {
        shell.env_remove(name);
    }
    shell
        .current_dir(directory)
        .env("HOME", directory)
        .stdin(Stdio::null());
    shell
}

/// The exit code and output of a command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CommandOutput {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl CommandOutput {
    /// Asserts success and returns standard output.
    #[track_caller]
    pub(crate) fn ok(self) -> String {
        let stderr = without_delay_notices(&self.stderr);
        assert_eq!((self.code, stderr.as_str()), (Some(0), ""), "{self:?}");
        self.stdout
    }

    /// Asserts success and parses standard output as JSON lines.
    #[track_caller]
    pub(crate) fn json(self) -> Vec<Value> {
        self.ok()
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    /// Asserts the exit code and that standard output is empty, and returns standard error.
    #[track_caller]
    pub(crate) fn expect_failure(self, code: i32) -> String {
        assert_eq!(
            (self.code, self.stdout.as_str()),
            (Some(code), ""),
            "{self:?}"
        );
        self.stderr
    }
}

impl From<Output> for CommandOutput {
    fn from(output: Output) -> Self {
        let text = |bytes| String::from_utf8(bytes).unwrap();
        Self {
            code: output.status.code(),
            stdout: text(output.stdout),
            stderr: text(output.stderr),
        }
    }
}

/// Removes the lines of standard error that depend on the speed of the machine.
pub(crate) fn without_delay_notices(stderr: &str) -> String {
    let is_notice = |line: &str| DELAY_NOTICES.iter().any(|start| line.starts_with(start));
    stderr
        .split_inclusive('\n')
        .filter(|line| !is_notice(line))
        .collect()
}

/// Polls until `poll` returns a value. Fails after [`DEADLINE`].
#[expect(
    clippy::disallowed_methods,
    reason = "these tests have no async runtime"
)]
#[track_caller]
pub(crate) fn wait_until<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = std::time::Instant::now() + DEADLINE;
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(
            std::time::Instant::now() < deadline,
            "timed out waiting for {what}"
        );
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Runs a command to completion.
pub(crate) fn run(command: &mut Command) -> CommandOutput {
    command.output().unwrap().into()
}

/// The output lines of a child process. Reading one fails after [`DEADLINE`].
pub(crate) struct OutputLines(mpsc::Receiver<String>);

impl OutputLines {
    pub(crate) fn new(output: impl Read + Send + 'static) -> Self {
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Self(lines)
    }

    #[track_caller]
    pub(crate) fn next(&self) -> String {
        self.0
            .recv_timeout(DEADLINE)
            .expect("no output before the deadline")
    }
}

/// A child process that is killed on drop.
pub(crate) struct ChildGuard(pub(crate) Child);

impl ChildGuard {
    pub(crate) fn send(&self, signal: Signal) {
        kill(Pid::from_raw(self.0.id().try_into().unwrap()), signal).unwrap();
    }

    /// Sends SIGINT. Returns the exit code, and standard error if it is piped.
    pub(crate) fn interrupt(mut self) -> (Option<i32>, String) {
        self.send(Signal::SIGINT);
        let mut output = String::new();
        if let Some(mut stderr) = self.0.stderr.take() {
            stderr.read_to_string(&mut output).unwrap();
        }
        (self.0.wait().unwrap().code(), output)
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // The process may have exited already.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// A `pyramid dev` process and its temporary directory.
pub(crate) struct DevProcess {
    pub(crate) dir: TempDir,
    flags: Vec<String>,
    process: Option<ChildGuard>,
    /// The JSON that the process printed when it became ready.
    pub(crate) startup_info: Value,
}

impl DevProcess {
    pub(crate) fn start() -> Self {
        Self::start_with(&[])
    }

    pub(crate) fn start_with(flags: &[&str]) -> Self {
        let mut dev = Self::new(flags);
        dev.restart();
        dev
    }

    /// Starts the process as if on [`many_cores`], and checks the number of its threads.
    pub(crate) async fn start_on_many_cores(flags: &[&str]) -> Self {
        let mut dev = Self::new(flags);
        let library = many_cores::build_library(dev.dir.path()).await.unwrap();
        let mut command = dev.dev();
        dev.launch(command.env("LD_PRELOAD", library));
        many_cores::check_threads(&dev.startup_info["pid"]).unwrap();
        dev
    }

    fn new(flags: &[&str]) -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
            flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
            process: None,
            startup_info: Value::Null,
        }
    }

    /// Creates the stream `orders` with these records.
    pub(crate) fn with_orders(self, records: &[&str]) -> Self {
        self.run(["stream", "create", "orders"]).ok();
        if !records.is_empty() {
            run(self.command(["stream", "append", "orders"]).args(records)).ok();
        }
        self
    }

    /// Replaces the flags for the next start.
    pub(crate) fn with_flags(mut self, flags: &[&str]) -> Self {
        self.flags = flags.iter().map(|&flag| flag.to_owned()).collect();
        self
    }

    /// Returns how a message offers these arguments for this instance.
    pub(crate) fn offer(&self, arguments: &str) -> String {
        let data_dir = self.data_dir();
        format!("`pyramid {arguments} --data-dir {}`", data_dir.display())
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Starts the process and waits until it is ready.
    pub(crate) fn restart(&mut self) {
        self.launch(&mut self.dev());
    }

    fn launch(&mut self, command: &mut Command) {
        let mut running = command
            .stdout(Stdio::piped())
            .spawn()
            .map(ChildGuard)
            .unwrap();
        let ready = OutputLines::new(running.0.stdout.take().unwrap()).next();
        self.startup_info = serde_json::from_str(&ready).unwrap();
        self.process = Some(running);
    }

    /// Returns the `pyramid dev` command for this directory.
    pub(crate) fn dev(&self) -> Command {
        let mut command = dev_command(&self.data_dir());
        command.args(["--output", "json"]);
        // Make glibc return free memory to the OS, like the allocator of the release build.
        command.envs([
            ("MALLOC_ARENA_MAX", "2"),
            ("MALLOC_MMAP_THRESHOLD_", "131072"),
        ]);
        command.args(&self.flags);
        command
    }

    /// Stops the process with a signal and returns its exit code.
    pub(crate) fn signal(&mut self, signal: Signal) -> Option<i32> {
        let mut running = self.process.take().unwrap();
        running.send(signal);
        running.0.wait().unwrap().code()
    }

    /// Sends a signal without waiting for the process to exit.
    pub(crate) fn send(&self, signal: Signal) {
        self.process.as_ref().unwrap().send(signal);
    }

    /// Returns a command that targets this Writer.
    pub(crate) fn command(
        &self,
        arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
    ) -> Command {
        let mut command = command();
        command
            .args(arguments)
            .env("PYRAMID_DATA_DIR", self.data_dir());
        command
    }

    /// Runs a command to completion.
    pub(crate) fn run<const N: usize>(&self, arguments: [&str; N]) -> CommandOutput {
        run(&mut self.command(arguments))
    }

    /// Runs a command with `input` on standard input.
    pub(crate) fn run_with_input<const N: usize>(
        &self,
        arguments: [&str; N],
        input: &[u8],
    ) -> CommandOutput {
        let mut command = self.command(arguments);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        // A command that fails early does not read all of its input.
        drop(child.stdin.take().unwrap().write_all(input));
        child.wait_with_output().unwrap().into()
    }

    /// Returns the sorted paths of all objects with this extension.
    pub(crate) fn objects(&self, suffix: &str) -> Vec<PathBuf> {
        let mut found = Vec::new();
        let mut dirs = vec![self.data_dir().join("objects")];
        while let Some(dir) = dirs.pop() {
            for entry in std::fs::read_dir(&dir).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    dirs.push(path);
                } else if path.extension() == Some(OsStr::new(suffix)) {
                    found.push(path);
                }
            }
        }
        found.sort();
        found
    }
}

/// Converts a path to a command-line argument.
pub(crate) fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}
