//! Checks that every command has examples in its help, and runs each example as printed. Benchmarks
//! run with less data.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Stdio;
use std::sync::Mutex;
use std::thread;

use nix::sys::signal::Signal;

use crate::harness::{ChildGuard, CommandOutput, DevProcess, OutputLines, command, run, shell};
use crate::replicas::wait_until_caught_up;

/// The files that the examples expect in the working directory.
const EXAMPLE_FILES: [(&str, &str); 8] = [
    ("orders.txt", "tea\ncoffee\n"),
    ("orders.jsonl", "{\"item\":\"tea\"}\n"),
    ("day-7.jsonl", "{}\n{}\n"),
    ("keys/accessKeyId", "a"),
    ("keys/secretAccessKey", "b"),
    // Only the parent directories of these files are needed.
    (".local/share/bash-completion/completions/other", ""),
    (".config/fish/completions/other", ""),
    (".zfunc/other", ""),
];

const MANIFEST: &str = include_str!("../../../../docs/examples/kubernetes/subscription.yaml");

/// The examples whose arguments are valid, but that need a cluster, other machines, another version or
/// an older Writer, and a part of their errors. The tests of the guides run most of them.
const EXPECTED_ERRORS: [(&str, &str); 23] = [
    ("verify --after-recovery", "shows no finished recovery"),
    ("discard 1830571946205", "no object of epoch"),
    ("--unchanged-since 4711", "recreated"),
    ("keys end-window\n", "no key is retiring"),
    ("export orders --until 15m", "before the recovery window"),
    (
        "dev --object-store s3://",
        "a new cluster is founded only once the object store has shown",
    ),
    ("test-app", "cannot be reached"),
    ("outbox review", "no outbox is known for invoices"),
    ("outbox check-export", "no outbox is known for invoices"),
    ("outbox repair", "no outbox is known for payments"),
    ("sub status billing -n", "no kubeconfig found: "),
    ("sub wait billing -n", "no kubeconfig found: "),
    ("sub wait dev-orders", "has not applied everything within"),
    ("--reason 'unknown item'", "pass --yes to confirm"),
    (
        "sub move",
        "the stream does not contain position 4711:1:500",
    ),
    ("install-check", "no kubeconfig found: "),
    ("replica bootstrap", "error: "),
    ("replica add", "b.example.org"),
    ("replica remove", "replica 4"),
    ("replica replace", "there is no replica 3"),
    ("replica set-address", "there is no replica 3"),
    ("replica continue-from 2", "replica 2 does not respond"),
    ("replica continue-from", "leads a majority"),
];

struct HelpPage {
    /// The arguments between `pyramid` and `--help`.
    subcommands: Vec<String>,
    text: String,
}

impl HelpPage {
    /// Returns the help of a command and of all its subcommands.
    fn all(words: Vec<String>) -> Vec<Self> {
        let help = Self {
            text: run(command().args(&words).arg("--help")).ok(),
            subcommands: words,
        };
        let subcommands = help.section("Commands:").into_iter().filter_map(|line| {
            let name = line.strip_prefix("  ")?.split(' ').next()?;
            (!name.is_empty() && name != "help")
                .then(|| [&help.subcommands[..], &[name.into()]].concat())
        });
        let subcommands: Vec<_> = subcommands.flat_map(Self::all).collect();
        [help].into_iter().chain(subcommands).collect()
    }

    /// Returns the lines between a heading and the next empty line.
    fn section(&self, heading: &str) -> Vec<&str> {
        let lines = self
            .text
            .lines()
            .skip_while(|line| !line.starts_with(heading))
            .skip(1);
        lines.take_while(|line| !line.is_empty()).collect()
    }

    /// Returns the example commands, without comments. A comment follows two spaces or has its own
    /// line.
    fn examples(&self) -> Vec<String> {
        let mut examples: Vec<String> = Vec::new();
        let headings = ["Example", "Quick start:"];
        for line in headings
            .into_iter()
            .flat_map(|heading| self.section(heading))
        {
            let typed = line.trim_start().split("  ").next().unwrap();
            let is_first = !line.starts_with("   ");
            match examples
                .last()
                .and_then(|last| last.strip_suffix('\\').map(str::to_owned))
            {
                Some(head) => *examples.last_mut().unwrap() = head + typed,
                None if is_first => examples.push(typed.to_owned()),
                None => {}
            }
        }
        examples
    }
}

/// A working directory with a `pyramid dev`, as the examples assume. Each help page has its own,
/// because examples change files, streams, subscriptions and keys.
struct ExampleSandbox {
    dev: DevProcess,
}

impl ExampleSandbox {
    /// Creates everything that the examples of `help` expect.
    fn new(help: &HelpPage) -> Self {
        let name = help.subcommands.join(" ");
        let replicas = if name == "replica transfer" { "3" } else { "1" };
        let dev = DevProcess::start_with(&["--subscribe", "orders=1", "--replicas", replicas]);
        let mut sandbox = Self { dev };
        for (file, content) in EXAMPLE_FILES {
            std::fs::create_dir_all(sandbox.path(file).parent().unwrap()).unwrap();
            std::fs::write(sandbox.path(file), content).unwrap();
        }
        symlink("data", sandbox.path(".pyramid")).unwrap();
        std::fs::copy(sandbox.path("data/kek"), sandbox.path("kek")).unwrap();
        // The subscription has created the stream.
        if help
            .examples()
            .iter()
            .any(|line| line == "pyramid stream create orders")
        {
            sandbox.shell("pyramid stream rm orders --yes").ok();
        } else {
            sandbox
                .shell("seq 1200 | pyramid stream append orders")
                .ok();
        }
        sandbox.prepare(&name);
        sandbox
    }

    /// Adds what only the examples of one command expect.
    fn prepare(&mut self, name: &str) {
        match name {
            "stream append" => {
                self.shell("pyramid stream create kept && pyramid stream append kept tea")
                    .ok();
            }
            "stream erase" => {
                self.shell("pyramid stream append orders tea --key customer-4711")
                    .ok();
                // Nothing listens on its port, so it never catches up.
                let outcome = self.shell("pyramid sub rm dev-orders --yes");
                assert_eq!(outcome.code, Some(0), "{outcome:?}");
            }
            "outbox review" | "outbox check-export" => {
                self.shell("pyramid stream create invoices").ok();
            }
            "outbox repair" => {
                self.shell("pyramid stream create payments").ok();
            }
            "sub skip" => {
                self.shell("seq 50 | pyramid stream append orders --key a")
                    .ok();
            }
            "stream producer remove" => {
                self.shell("pyramid stream append orders tea --producer day-7")
                    .ok();
            }
            "stream cursor list" | "stream cursor remove" => {
                self.shell("pyramid stream cursor set orders import 1").ok();
            }
            "sub remove" => {
                self.shell("pyramid sub apply billing --stream orders --attach pusher")
                    .ok();
            }
            "sub replay" => {
                self.shell(
                    "pyramid sub apply mailer --stream orders --attach pusher --at-least-once",
                )
                .ok();
            }
            "sub unskip" => {
                let skip = "pyramid sub skip dev-orders --stream orders --offset 9 --reason test";
                let outcome = self.shell(&format!("{skip} --yes"));
                assert_eq!(outcome.code, Some(0), "{outcome:?}");
            }
            "chunk inspect" => {
                self.store_orders();
                symlink(&self.dev.objects("chunk")[0], self.path("CHUNK")).unwrap();
            }
            "recover" | "export" => self.store_orders(),
            "verify" => {
                self.store_orders();
                // `cp` fails if a temporary file of a running Writer disappears.
                assert_eq!(self.dev.signal(Signal::SIGTERM), Some(0));
                self.shell("mkdir backup && cp -r .pyramid/objects backup")
                    .ok();
            }
            _ => {}
        }
    }

    /// Waits until the object store has a chunk of `orders` and the whole archive.
    fn store_orders(&self) {
        self.shell("pyramid stream seal orders --wait && pyramid drain")
            .ok();
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.dev.dir.path().join(name)
    }

    fn shell(&self, line: &str) -> CommandOutput {
        run(&mut shell(line, self.dev.dir.path()))
    }

    /// Runs a long-running command, and interrupts it after its first line of output.
    fn run_and_interrupt(&self, line: &str) -> Option<i32> {
        // A second `pyramid dev` needs its own directory and ports.
        let other_dir = tempfile::tempdir().unwrap();
        symlink(self.path("keys"), other_dir.path().join("keys")).unwrap();
        std::fs::write(other_dir.path().join("manifests.yaml"), MANIFEST).unwrap();
        let is_dev = line.starts_with("pyramid dev");
        let root = if is_dev {
            other_dir.path()
        } else {
            self.dev.dir.path()
        };
        let mut command = shell(&format!("exec {line}"), root);
        for port in ["LISTEN", "ADMIN_LISTEN", "LOCAL_LISTEN"] {
            command.env(format!("PYRAMID_{port}"), "127.0.0.1:0");
        }
        let child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut child = ChildGuard(child);
        OutputLines::new(child.0.stdout.take().unwrap()).next();
        child.interrupt().0
    }

    fn try_example(&self, line: &str) {
        if line.starts_with("pyramid console") {
            let line = line.replace("--no-open --port 7420", "") + " --no-open";
            assert_eq!(self.run_and_interrupt(&line), Some(0), "{line}");
            return;
        }
        let is_dev = line.starts_with("pyramid dev");
        if (is_dev && !line.contains(" s3://")) || line.ends_with(" -f") {
            assert_eq!(self.run_and_interrupt(line), Some(0), "{line}");
            return;
        }
        // A leader hands over only to a replica that has responded to it and has its whole log.
        if line.starts_with("pyramid replica transfer") {
            wait_until_caught_up(&self.dev, 3);
        }
        // jq may not be installed, so only check that the fields in the filter exist.
        let (typed, filter) = line.split_once(" | jq ").unwrap_or((line, ""));
        let elsewhere = " --data-dir new --listen 127.0.0.1:0 --admin-listen 127.0.0.1:0";
        let mut outcome = self.shell(&(shorten(typed) + if is_dev { elsewhere } else { "" }));
        let whole = format!("{line}\n");
        let expected_error = EXPECTED_ERRORS
            .iter()
            .find(|(text, _)| whole.contains(text));
        // There is no terminal on which to answer the question.
        let asks = |text: &str| text.contains("pass --yes to confirm");
        if asks(&outcome.stderr) && !expected_error.is_some_and(|(_, error)| asks(error)) {
            outcome = self.shell(&format!("{typed} --yes"));
        }
        if let Some((_, error)) = expected_error {
            let is_usage_error = line.contains("pyramid outbox ");
            let printed = outcome.expect_failure(if is_usage_error { 2 } else { 1 });
            assert!(printed.contains(error), "{line}: {printed}");
            return;
        }
        // The S3 examples are valid, but their bucket does not exist.
        let expected = if line.contains(" s3://") { 74 } else { 0 };
        assert_eq!(outcome.code, Some(expected), "{line}: {outcome:?}");
        for path in filter.split('.').skip(1) {
            let name = path
                .split(|c: char| !c.is_alphanumeric() && c != '_')
                .next()
                .unwrap();
            assert!(
                outcome.stdout.contains(&format!("\"{name}\":")),
                "{line}: {outcome:?}"
            );
        }
    }
}

/// Reduces the duration of an example to the minimum.
fn shorten(line: &str) -> String {
    // No application can listen on port 1.
    if line.starts_with("pyramid test-app") {
        return line.replace("50051", "1").replace("8081", "1") + " --timeout 1s";
    }
    line.replace("--seconds 2", "--seconds 1")
        .replace("wait dev-orders", "wait dev-orders --timeout 1s")
}

fn try_examples(help: &HelpPage) {
    let name_words = ["pyramid".to_owned()]
        .into_iter()
        .chain(help.subcommands.clone())
        .collect::<Vec<_>>();
    let examples = help.examples();
    let has_commands = !help.section("Commands:").is_empty();
    let has_example = examples
        .iter()
        .any(|example| example.contains(&name_words.join(" ")));
    assert!(
        has_example || has_commands,
        "the help of {name_words:?} has no example"
    );
    let Some(first) = examples.first() else {
        return;
    };
    assert!(
        !first.contains(" --yes"),
        "users copy the first example, so it must not skip the question: {first}"
    );
    let sandbox = ExampleSandbox::new(help);
    examples
        .iter()
        .for_each(|example| sandbox.try_example(example));
}

#[test]
fn every_help_example_runs() {
    let helps = HelpPage::all(Vec::new());
    assert!(helps.len() > 20, "found only {} commands", helps.len());
    let helps = Mutex::new(helps);
    // Run the examples in parallel, because they mostly wait.
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                loop {
                    let Some(help) = helps.lock().unwrap().pop() else {
                        return;
                    };
                    try_examples(&help);
                }
            });
        }
    });
}

#[test]
fn dev_help_groups_its_flags() {
    let expected = [
        "Options: --data-dir --replicas --output --help --version",
        "Subscription options: --subscribe --archived-only --at-least-once --batch --headers-dir \
         --park-to --park-max-in-a-row --park-after --file --namespace --target",
        "Outbox options: --outbox --outbox-url --outbox-dir",
        "Network options: --listen --admin-listen --local-listen --kafka --ops-listen \
         --allow-host --expose",
        "Object store options: --object-store --store-prefix --store-endpoint --store-region \
         --store-ca --store-credentials",
        "Chunk, disk and memory options: --chunk-bytes --max-memory-bytes",
        "Deletion options: --recovery-window",
        "Log options: --log",
    ];
    for help_flag in ["-h", "--help"] {
        let help = run(command().args(["dev", help_flag])).ok();
        let mut groups: Vec<String> = Vec::new();
        for line in help.lines().take_while(|line| *line != "Examples:") {
            if !line.starts_with(' ') && line.ends_with(':') {
                groups.push(line.to_owned());
            } else if line.starts_with("  -") || line.starts_with("      --") {
                let flag = line.split(' ').find(|word| word.starts_with("--")).unwrap();
                groups.last_mut().unwrap().extend([" ", flag]);
            }
        }
        assert_eq!(groups, expected, "{help_flag}");
    }
}

#[test]
fn bash_completes_subcommands() {
    let script = "eval \"$(pyramid completion bash)\"; COMP_WORDS=(pyramid stre) COMP_CWORD=1; \
                  _pyramid pyramid stre pyramid; echo \"${COMPREPLY[@]}\"";
    let mut command = shell(&format!("bash -c '{script}'"), Path::new("/"));
    assert_eq!(run(&mut command).ok(), "stream\n");
}

#[test]
fn completion_offers_only_visible_flags() {
    let output = |line: &str| run(&mut shell(line, Path::new("/"))).ok();
    for name in ["bash", "elvish", "fish", "powershell", "zsh"] {
        let script = output(&format!("pyramid completion {name}"));
        assert!(script.contains("allow-loss"), "{name}");
        assert!(!script.contains("restore-owner-file"), "{name}");
    }
    for (command, offered) in [("create", "--admin\n"), ("ls", "\n")] {
        let script = format!(
            "eval \"$(pyramid completion bash)\"; COMP_WORDS=(pyramid stream {command} --adm) \
             COMP_CWORD=3; _pyramid pyramid --adm {command}; echo \"${{COMPREPLY[@]}}\""
        );
        assert_eq!(output(&format!("bash -c '{script}'")), offered);
    }
}
