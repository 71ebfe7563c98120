//! Each command's help has examples, and each example is run as it is printed; benchmarks with less
//! data.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::thread;

use crate::harness::{Dev, Ended, Lines, Running, command, run, text};

/// What the examples find in their directory, besides a `pyramid dev`.
const FILES: [(&str, &str); 8] = [
    ("orders.txt", "tea\ncoffee\n"),
    ("orders.jsonl", "{\"item\":\"tea\"}\n"),
    ("day-7.jsonl", "{}\n{}\n"),
    ("keys/accessKeyId", "a"),
    ("keys/secretAccessKey", "b"),
    // Only their directories matter.
    (".local/share/bash-completion/completions/other", ""),
    (".config/fish/completions/other", ""),
    (".zfunc/other", ""),
];

/// The help of a command.
struct Help {
    /// Between `pyramid` and `--help`.
    words: Vec<String>,
    text: String,
}

impl Help {
    /// Of a command and of all below it.
    fn all(words: Vec<String>) -> Vec<Self> {
        let help = Self { text: run(command().args(&words).arg("--help")).ok(), words };
        let below = help.section("Commands:").into_iter().filter_map(|line| {
            let name = line.strip_prefix("  ")?.split(' ').next()?;
            (!name.is_empty() && name != "help").then(|| [&help.words[..], &[name.into()]].concat())
        });
        let below: Vec<_> = below.flat_map(Self::all).collect();
        [help].into_iter().chain(below).collect()
    }

    /// Lines from behind a heading to the next empty one.
    fn section(&self, heading: &str) -> Vec<&str> {
        let lines = self.text.lines().skip_while(|line| !line.starts_with(heading)).skip(1);
        lines.take_while(|line| !line.is_empty()).collect()
    }

    /// What a person would type; remarks stand behind two spaces or in lines of their own.
    fn examples(&self) -> Vec<String> {
        let mut examples: Vec<String> = Vec::new();
        let headings = ["Example", "Begin with:"];
        for line in headings.into_iter().flat_map(|heading| self.section(heading)) {
            let typed = line.trim_start().split("  ").next().unwrap();
            let is_first = !line.starts_with("   ");
            match examples.last().and_then(|last| last.strip_suffix('\\').map(str::to_owned)) {
                Some(begin) => *examples.last_mut().unwrap() = begin + typed,
                None if is_first => examples.push(typed.to_owned()),
                None => {}
            }
        }
        examples
    }
}

/// A directory with a `pyramid dev` in it, as the examples suppose.
struct Place {
    dev: Dev,
}

impl Place {
    fn new() -> Self {
        let dev = Dev::start_with(&["--subscribe", "orders=1"]);
        let here = dev.folder.path();
        for (name, content) in FILES {
            std::fs::create_dir_all(here.join(name).parent().unwrap()).unwrap();
            std::fs::write(here.join(name), content).unwrap();
        }
        let place = Self { dev };
        std::os::unix::fs::symlink("data", place.path(".pyramid")).unwrap();
        place.shell("pyramid stream create kept; pyramid stream append kept tea").ok();
        place.shell("pyramid stream seal kept --wait").ok();
        std::os::unix::fs::symlink(&place.dev.objects("pyc")[0], place.path("CHUNK.pyc")).unwrap();
        place.shell("mkdir backup; cp -r .pyramid/objects backup; cp .pyramid/kek .").ok();
        place
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.dev.folder.path().join(name)
    }

    /// A stream `orders` with enough in it, or none.
    fn begin_anew(&self, has_orders: bool) {
        self.dev.run(["stream", "rm", "orders", "--yes"]);
        if has_orders {
            self.shell("pyramid stream create orders; seq 1200 | pyramid stream append orders")
                .ok();
        }
    }

    /// A line for the shell, with `pyramid` to be found.
    fn command(line: &str, directory: &Path) -> Command {
        let pyramid = command();
        let programs = Path::new(pyramid.get_program()).parent().unwrap();
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("PATH={}:$PATH; {line}", text(programs)));
        // Nothing of the surroundings of the test.
        for (name, _) in pyramid.get_envs() {
            shell.env_remove(name);
        }
        shell.current_dir(directory).env("HOME", directory).stdin(Stdio::null());
        shell
    }

    fn shell(&self, line: &str) -> Ended {
        run(&mut Self::command(line, self.dev.folder.path()))
    }

    /// Runs what goes on until Ctrl-C, and presses that when it has said something.
    fn until_interrupted(&self, line: &str) -> Option<i32> {
        // A second `pyramid dev` needs a place and ports of its own.
        let elsewhere = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(self.path("keys"), elsewhere.path().join("keys")).unwrap();
        let is_dev = line.starts_with("pyramid dev");
        let here = if is_dev { elsewhere.path() } else { self.dev.folder.path() };
        let mut command = Self::command(&format!("exec {line}"), here);
        for port in ["LISTEN", "ADMIN_LISTEN", "LOCAL_LISTEN"] {
            command.env(format!("PYRAMID_{port}"), "127.0.0.1:0");
        }
        let child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut child = Running(child);
        Lines::new(child.0.stdout.take().unwrap()).next();
        child.interrupt().0
    }

    fn try_example(&self, line: &str) {
        if line.starts_with("pyramid dev") || line.ends_with(" -f") {
            assert_eq!(self.until_interrupted(line), Some(0), "{line}");
            return;
        }
        // Not every machine has jq; what it is asked for must be there.
        let (typed, filter) = line.split_once(" | jq ").unwrap_or((line, ""));
        let ended = self.shell(&shortened(typed));
        if line.starts_with("pyramid install-check") {
            // There is no cluster, but the command line is right.
            assert!(ended.failed(1).starts_with("error: there is no kubeconfig: "), "{line}");
            return;
        }
        // There is no such bucket, but the command line is right.
        let expected = if line.contains(" s3://") { 74 } else { 0 };
        assert_eq!(ended.code, Some(expected), "{line}: {ended:?}");
        for path in filter.split('.').skip(1) {
            let name = path.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap();
            assert!(ended.stdout.contains(&format!("\"{name}\":")), "{line}: {ended:?}");
        }
    }
}

/// A benchmark measures for seconds, or megabytes: here with the least that it accepts.
fn shortened(line: &str) -> String {
    let read = "pyramid bench read";
    let line =
        line.replace("--seconds 2", "--seconds 1").replace("--megabytes 10", "--megabytes 1");
    if line == read { format!("{read} --megabytes 1") } else { line }
}

fn try_examples(help: &Help, place: &Place) {
    let own = ["pyramid".to_owned()].into_iter().chain(help.words.clone()).collect::<Vec<_>>();
    let examples = help.examples();
    let has_commands = !help.section("Commands:").is_empty();
    let has_own = examples.iter().any(|example| example.contains(&own.join(" ")));
    assert!(has_own || has_commands, "the help of {own:?} has no example");
    // What is left of the streams that were removed here needs the older keys for minutes.
    let other = (help.words == ["keys", "rotate"]).then(Place::new);
    let place = other.as_ref().unwrap_or(place);
    place.begin_anew(!examples.iter().any(|line| line == "pyramid stream create orders"));
    examples.iter().for_each(|example| place.try_example(example));
}

#[test]
fn every_example_of_every_help_does_what_it_says() {
    let helps = Help::all(Vec::new());
    assert!(helps.len() > 20, "only {} commands are found", helps.len());
    let helps = Mutex::new(helps);
    // Most of the time is spent waiting.
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let place = Place::new();
                loop {
                    let Some(help) = helps.lock().unwrap().pop() else { return };
                    try_examples(&help, &place);
                }
            });
        }
    });
}

#[test]
fn a_shell_completes_commands() {
    let script = "eval \"$(pyramid completion bash)\"; COMP_WORDS=(pyramid stre) COMP_CWORD=1; \
                  _pyramid pyramid stre pyramid; echo \"${COMPREPLY[@]}\"";
    let mut command = Place::command(&format!("bash -c '{script}'"), Path::new("/"));
    assert_eq!(run(&mut command).ok(), "stream\n");
}
