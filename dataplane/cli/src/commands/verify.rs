//! `pyramid verify`: checks that a backup can be recovered.
//!
//! It needs only the objects and the key file, so it runs on any machine. The check itself is in
//! `pyramid_writer::recover`.

mod after_recovery;

use std::time::Duration;

use pyramid_runtime::{Clock, SystemClock, duration, millis};
use pyramid_storage::ClusterId;
use pyramid_writer::recover::{Finding, Options, RecoveryReport, Verification, VerifyOptions};
use serde_json::{Value, json};

use crate::backend::BackendArgs;
use crate::bucket::{self, BucketArgs};
use crate::exit::EXIT_PROBLEMS;
use crate::output::{Output, format_bytes, format_time, ignore_closed, known_time, pluralize};
use crate::recovery_report::{
    abandoned_json, abandoned_lines, drain_line, end_line, stream_table, streams_json,
};

/// The maximum number of findings, and of notes, in text output.
const PRINTED_FINDINGS_MAX: usize = 100;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid verify                               # Verify ./.pyramid, running or stopped
  pyramid verify --after-recovery              # What is left to do?
  pyramid verify --all --object-store file:backup/objects --kek-file kek
  pyramid verify --max-staleness 30m --object-store s3://records-copy \\
    --store-region eu-central-1 --kek-file kek

Plans a recovery, and then reads and decrypts the objects of the recovery window and a sample of the
older chunks. It changes nothing, and is safe while the Writer is running. It does not yet see the
chunks that were shipped within the last archive interval, which is 2 s by default.

It also lists the records that recoveries have left out, until they are discarded and deleted.

--after-recovery shows four things as OPEN, UNKNOWN or DONE, each with its next step: the consumers,
the producers, the volumes of the old Writer, and the abandoned records. An old Writer whose epoch
was discarded before it had handed in its records is DISCARDED.

Exit codes:
  0   No problems were found
  1   The check could not run, for example with the wrong key file
  2   Invalid usage
  3   Objects are damaged, missing or too old, the bucket has several histories, or a step is OPEN
  4   With --after-recovery, no step is OPEN, but one is UNKNOWN
  74  The object store could not be read")]
pub(crate) struct Args {
    #[command(flatten)]
    bucket: BucketArgs,

    /// Check the history that ends in this epoch, if the object store holds several.
    #[arg(long, value_name = "EPOCH")]
    epoch: Option<u64>,

    /// Read every chunk, and not only a sample of those before the recovery window.
    #[arg(long)]
    all: bool,

    /// Fail if a recovery would end longer ago than this, such as 30m. Objects that a lagging copy
    /// can do without are then only notes.
    #[arg(long, value_name = "DURATION",
        value_parser = duration::within(Duration::ZERO..=Duration::MAX))]
    max_staleness: Option<Duration>,

    /// List what is still open after a recovery, instead of checking the objects. The connection
    /// options select the new Writer, which knows the halted subscriptions.
    #[arg(long, conflicts_with_all = ["all", "max_staleness"])]
    after_recovery: bool,

    #[command(flatten)]
    backend: BackendArgs,
}

/// Verifies the objects, prints the report and returns the exit code.
pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<u8> {
    let end_ms_min = args
        .max_staleness
        .map(|it| SystemClock.wall_ms().saturating_sub(millis(it)));
    args.backend.remember();
    let data_dir = args.backend.data_dir();
    let bucket = args.bucket.with_recorded_flags(data_dir)?;
    let bucket = bucket.open(data_dir).await?;
    // A missing owner file is then a finding, and does not end the check.
    let planning = Options {
        take_over: true,
        epoch: args.epoch,
        ..Options::default()
    };
    if args.after_recovery {
        return Box::pin(after_recovery::run(&bucket, planning, args.backend, output)).await;
    }
    let options = VerifyOptions {
        reads_all: args.all,
        end_ms_min,
    };
    let cluster_id = bucket.names.cluster_id();
    let bucket = &bucket;
    let (report, verified) = bucket::with_progress(|progress| async move {
        let recovery = bucket.plan(planning, progress).await?;
        let mut verified = recovery
            .verify(options)
            .await
            .map_err(bucket::explain_error)?;
        let replaced = recovery.replaced_writers().await;
        for writer in replaced.map_err(bucket::explain_error)? {
            verified.notes.extend(writer.is_pending().then(|| Finding {
                object: None,
                message: format!(
                    "the volumes of epoch {} may have acknowledged records that the object store \
                     lacks; see --after-recovery",
                    writer.epoch
                ),
            }));
        }
        Ok((recovery.report().clone(), verified))
    })
    .await?;
    let json = to_json(&report, &verified, cluster_id);
    ignore_closed(output.advise(to_text(&report, &verified, cluster_id), [json]))?;
    Ok(if verified.findings.is_empty() {
        0
    } else {
        EXIT_PROBLEMS
    })
}

fn to_text(report: &RecoveryReport, verified: &Verification, cluster_id: ClusterId) -> Vec<String> {
    let mut lines = stream_table(report);
    for (kind, list) in [("finding", &verified.findings), ("note", &verified.notes)] {
        let printed = list.iter().take(PRINTED_FINDINGS_MAX);
        lines.extend(printed.map(|it| format!("{kind}: {}", it.message)));
        if list.len() > PRINTED_FINDINGS_MAX {
            let rest = list.len() - PRINTED_FINDINGS_MAX;
            lines.push(format!("{rest} more; --output json lists all"));
        }
    }
    lines.extend(abandoned_lines(&verified.abandoned));
    lines.push(end_line(report));
    lines.push(drain_line(report).to_owned());
    let earliest = format_time(verified.earliest_ms);
    lines.push(format!(
        "`pyramid export --until` reaches back to {earliest}. Earlier times were not checked."
    ));
    let chunks = pluralize(verified.chunks_read, "chunk");
    let bytes = verified.bytes_read;
    lines.push(format!(
        "read {chunks}, {}, of cluster {cluster_id}",
        format_bytes(bytes)
    ));
    let accepted = report.streams.iter().flat_map(|stream| &stream.accepted);
    let except = match accepted
        .map(|it| it.end.get() - it.start.get())
        .sum::<u64>()
    {
        0 => String::new(),
        count => format!(
            ", except for an accepted loss of {}",
            pluralize(count, "record")
        ),
    };
    lines.push(match (verified.findings.len(), verified.chunks_skipped) {
        (0, 0) => format!("clean: all chunks were read{except}"),
        (0, skipped) => format!(
            "clean in the recovery window and in a sample of older chunks{except}; --all also \
             reads the other {skipped}"
        ),
        (count, _) => format!("not clean: {}", pluralize(count as u64, "finding")),
    });
    lines
}

fn to_json(report: &RecoveryReport, verified: &Verification, cluster_id: ClusterId) -> Value {
    let list = |list: &[Finding]| -> Vec<Value> {
        let object = |it: &Finding| it.object.as_ref().map(ToString::to_string);
        list.iter()
            .map(|it| json!({"object": object(it), "message": it.message}))
            .collect()
    };
    json!({
        "clean": verified.findings.is_empty(),
        "ended_at_drain": report.ends_at_drain,
        "cluster_id": cluster_id.to_string(),
        "log_time_ms": known_time(report.time_ms),
        "earliest_time_ms": known_time(verified.earliest_ms),
        "read_chunk_count": verified.chunks_read,
        "read_bytes": verified.bytes_read,
        "skipped_chunk_count": verified.chunks_skipped,
        "streams": streams_json(report),
        "findings": list(&verified.findings),
        "notes": list(&verified.notes),
        "abandoned": abandoned_json(&verified.abandoned),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_line_mentions_the_sample() {
        let verified = Verification {
            chunks_skipped: 3,
            ..Verification::default()
        };
        let lines = to_text(
            &RecoveryReport::default(),
            &verified,
            ClusterId::new([7; 16]),
        );
        let expected = "clean in the recovery window and in a sample of older chunks; --all also \
                        reads the other 3";
        assert_eq!(lines.last().unwrap(), expected);
    }
}
