//! `pyramid-figures` measures the memory, latency and API calls of Pyramid on a cluster.

mod figures;

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use pyramid_e2e::cluster::{Cluster, INSTALL_COMMAND, PREPARE_SCRIPT};
use pyramid_e2e::process::{TestDir, log_line};

use self::figures::MeasurementSettings;

/// The chart values of a temporary cluster. The idle measurement waits until the last chunk is
/// sealed, which would take an hour with the default age.
const CHART_VALUES: &str =
    "--set defaultWriter.spec.replicas=1 --set defaultWriter.spec.chunks.maxAgeSeconds=600";

/// Measure the resource usage and latency of Pyramid on a cluster.
#[derive(Debug, Parser)]
struct Args {
    /// State directory of a running cluster with the chart installed. By default, a temporary
    /// cluster is started.
    #[arg(long, env = "PYRAMID_CLUSTER")]
    cluster: Option<PathBuf>,
    /// Number of Streams to apply in one call.
    #[arg(long, default_value_t = 1000)]
    streams: usize,
    /// Seconds to count API calls while the cluster is idle.
    #[arg(long, default_value_t = 300)]
    idle: u64,
    /// Number of Pods to create with a server-side dry run.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    trials: u32,
    /// Seconds to append records, at 1,000 per second.
    #[arg(long, default_value_t = 30)]
    seconds: usize,
    /// Container image of the probe.
    #[arg(long, default_value = "localhost/pyramid-probe:0.1.0")]
    probe: String,
    /// Output format.
    #[arg(long, value_enum, default_value_t = OutputFormat::Text)]
    output: OutputFormat,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OutputFormat {
    Text,
    Json,
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Args::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log_line(&format!("pyramid-figures: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

async fn run(args: Args) -> anyhow::Result<()> {
    let dir = TestDir::new()?;
    let cluster = match &args.cluster {
        Some(state) => Cluster::open(state)?,
        None => {
            let cluster = Cluster::start(&dir.join("cluster")).await?;
            cluster.shell(&format!("{PREPARE_SCRIPT}{INSTALL_COMMAND} {CHART_VALUES}")).await?;
            cluster
        }
    };
    let settings = MeasurementSettings {
        streams: args.streams,
        idle: Duration::from_secs(args.idle),
        trials: args.trials,
        seconds: args.seconds,
        probe: args.probe,
    };
    let figures = figures::measure_all(&cluster, &settings).await?;
    let mut out = std::io::stdout().lock();
    match args.output {
        OutputFormat::Text => {
            for figure in &figures {
                writeln!(out, "{figure}")?;
            }
        }
        OutputFormat::Json => writeln!(out, "{}", serde_json::to_string_pretty(&figures)?)?,
    }
    let above = figures.iter().filter(|figure| figure.exceeds_limit()).count();
    anyhow::ensure!(above == 0, "{above} figures exceed their limits");
    Ok(())
}
