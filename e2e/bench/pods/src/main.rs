//! Runs many [`pod`]s in one process, for `many_pods.py`.
//!
//! It reads commands from standard input, and exits when that ends:
//!
//! | command | effect |
//! | --- | --- |
//! | `start N` | starts N Pods, which join the services in turn |
//! | `stop N` | stops the N oldest Pods |
//! | `load N` | lets each Pod append every N seconds, or not at all with 0 |
//! | `mark N` | appends the marker N to every stream and shard |
//!
//! It keeps printing its status as a line of JSON.

mod application;
mod pod;

use std::collections::VecDeque;
use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Parser as _;
use pyramid_pusher::{Config, Environment, config};
use pyramid_runtime::{open_files, threads};
use pyramid_telemetry::logs;
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use self::application::Database;
use self::pod::{Pod, Template};

/// The allocator of the published pusher.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const STATUS_INTERVAL: Duration = Duration::from_millis(100);

/// A marker for a sharded stream has this many keys, so that it reaches every shard.
const MARKER_KEYS: u16 = 128;

/// Runs many Pods. In the name of a subscription, `{}` stands for the Pod's service.
#[derive(Debug, clap::Parser)]
struct Args {
    /// Number of this process, from 1. Its Pods have the addresses 127.NODE.0.0/16.
    #[arg(long)]
    node: u8,
    /// Number of services on this node, which are named NODE-0, NODE-1 and so on.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    services: u16,
    #[command(flatten)]
    pusher: config::Args,
    #[command(flatten)]
    logs: logs::Args,
}

struct Node {
    template: Arc<Template>,
    /// The running Pods, oldest first.
    pods: VecDeque<Arc<Pod>>,
    started_count: u16,
    command_count: u64,
    marker: u16,
    tasks: JoinSet<anyhow::Result<()>>,
}

impl Node {
    fn execute(&mut self, line: &str) -> anyhow::Result<()> {
        let (command, number) = line.split_once(' ').context("expected COMMAND NUMBER")?;
        let number: u16 = number.parse()?;
        match command {
            "start" => {
                for _ in 0..number {
                    self.started_count += 1;
                    let pod = Pod::start(&self.template, self.started_count, &mut self.tasks)?;
                    self.pods.push_back(pod);
                }
            }
            "stop" => {
                for _ in 0..number {
                    let pod = self.pods.pop_front().context("no Pod is left")?;
                    pod.stop.cancel();
                }
            }
            "load" => {
                let period = Duration::from_secs(number.into());
                self.template.append_period.send_replace(period);
            }
            "mark" => self.mark(number),
            _ => bail!("unknown command {command}"),
        }
        self.command_count += 1;
        Ok(())
    }

    /// Appends a marker through the newest Pod of each service.
    fn mark(&mut self, marker: u16) {
        self.marker = marker;
        for pod in &self.pods {
            pod.has_appended.store(false, Ordering::Relaxed);
        }
        for pod in self.pods.iter().rev().take(self.template.databases.len()) {
            let mut streams = vec![
                (format!("orders-{}", pod.service), MARKER_KEYS),
                (format!("prices-{}", pod.service), 1),
            ];
            if pod.service == "1-0" {
                streams.push(("settings".to_owned(), 1));
            }
            for (stream, keys) in streams {
                let pod = Arc::clone(pod);
                self.tasks.spawn(async move {
                    pod.append(&stream, 0..keys, marker).await;
                    Ok(())
                });
            }
        }
    }

    /// Counts the cursors that have the last marker, and the Pods that have appended since.
    fn status(&self) -> Value {
        let marked = |database: &Database| database.marked_cursors(self.marker);
        let has_appended = |pod: &&Arc<Pod>| pod.has_appended.load(Ordering::Relaxed);
        json!({
            "commands": self.command_count,
            "broadcasts": self.pods.iter().map(|pod| marked(&pod.cache)).sum::<usize>(),
            "shards": self.template.databases.iter().map(marked).sum::<usize>(),
            "appenders": self.pods.iter().filter(has_appended).count(),
            "failed_appends": self.template.failed_appends.load(Ordering::Relaxed),
        })
    }
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    logs::start(&args.logs)?;
    open_files::raise_limit();
    let (sender, commands) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut lines = std::io::stdin().lines().map_while(Result::ok);
        lines.try_for_each(|line| sender.blocking_send(line))
    });
    threads::runtime(1)?.block_on(run(args, commands))
}

async fn run(args: Args, mut commands: mpsc::Receiver<String>) -> anyhow::Result<()> {
    let config = Config::try_from(args.pusher)?;
    let mut node = Node {
        template: Arc::new(Template {
            node: args.node,
            environment: Environment::open(&config)?,
            config,
            databases: (0..args.services).map(|_| Database::default()).collect(),
            append_period: watch::Sender::default(),
            failed_appends: 0.into(),
        }),
        pods: VecDeque::new(),
        started_count: 0,
        command_count: 0,
        marker: 0,
        tasks: JoinSet::new(),
    };
    let mut ticks = interval(STATUS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            command = commands.recv() => match command {
                Some(line) => node.execute(&line)?,
                None => return Ok(()),
            },
            Some(ended) = node.tasks.join_next() => ended??,
            _ = ticks.tick() => writeln!(std::io::stdout(), "{}", node.status())?,
        }
    }
}
