//! An empty replica gets the data of a cluster from the object store, as `Admin.Recover` has asked for.
//!
//! `GetInfo` reports each step and each error. While only the object store fails, the recovery is repeated.
//! After any other error a person has to act: another Writer may use the objects now, and must not lose them
//! to a replica that was forgotten.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::text::error_chain;
use pyramid_storage::{ClusterId, ObjectNames};
use tokio::sync::watch;
use tokio::time::sleep;

use super::Parts;
use crate::log::data_dir::DataDir;
use crate::objects::recover::{Error, Options, Progress, Recovery, Report, Source};

/// Between two attempts while the object store fails. Each attempt has retried its calls for a minute.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// Streams that are reported by name.
const STREAMS_MAX: usize = 100;

/// The report has so much of what one stream has lost: the operator refuses answers above 64 KiB. Unit: bytes.
const LOSS_BYTES_MAX: usize = 256;

/// The cluster, and what the operator has decided.
pub(super) type ToRecover = ([u8; 16], Options);

/// Makes the empty directory that of a member with the recovered data, and returns what came back. If it
/// returns an error, the directory is still empty. Waits forever if there is nothing to recover.
pub(super) async fn recover(
    to_recover: Option<ToRecover>,
    directory: &mut DataDir,
    parts: &Parts,
    shown: &watch::Sender<pb::Recovery>,
) -> pb::Recovery {
    let Some((cluster_id, options)) = to_recover else { return pending().await };
    loop {
        let attempt = attempt(cluster_id, options, directory, parts, shown);
        let error = match Box::pin(attempt).await {
            Ok(report) => return summary(&report),
            Err(error) => error,
        };
        let causes = error_chain(&error);
        if !error.is_of_store() {
            tracing::error!(error = causes, "the recovery failed; remove the cause and restart");
            return pb::Recovery { error: causes, ..pb::Recovery::default() };
        }
        tracing::warn!(error = causes, "the recovery failed, retrying");
        shown.send_modify(|recovery| recovery.error = causes);
        sleep(RETRY_AFTER).await;
    }
}

async fn attempt(
    cluster_id: [u8; 16],
    options: Options,
    directory: &mut DataDir,
    parts: &Parts,
    shown: &watch::Sender<pb::Recovery>,
) -> Result<Report, Error> {
    let Parts { config, store, keks, entropy, threads, wal, .. } = parts;
    let names = ObjectNames::new(&config.object_prefix, ClusterId::new(cluster_id));
    let source = Source {
        store: Arc::clone(store),
        names: names.expect("the prefix was checked when the settings were read"),
        keks: (*keks.now()).clone(),
        entropy: Arc::clone(entropy),
        threads: *threads,
    };
    let options = Options { take_over: config.take_over, ..options };
    let (progress, mut changes) = watch::channel(Progress::default());
    let show = |progress: Progress| {
        shown.send_modify(|recovery| recovery.step = progress.to_string());
    };
    show(Progress::default());
    let follow = async {
        while changes.changed().await.is_ok() {
            show(*changes.borrow_and_update());
        }
    };
    let recover =
        async { Recovery::open(source, options, progress).await?.run(directory, wal).await };
    let ((), recovered) = tokio::join!(follow, recover);
    recovered
}

/// What a person wants to know. The log has it of all streams.
fn summary(report: &Report) -> pb::Recovery {
    let lost = report.lost_streams.iter().map(|lost| pb::RecoveredStream {
        name: lost.name.clone().unwrap_or_else(|| lost.stream_id.to_string()),
        loss: "all of it: no key opens it, or it was deleted".to_owned(),
        ..pb::RecoveredStream::default()
    });
    let streams = report.streams.iter().map(|stream| pb::RecoveredStream {
        name: stream.name.clone(),
        first_offset: stream.first_offset.get(),
        next_offset: stream.next_offset.get(),
        newest_ms: stream.newest_ms.unwrap_or(0),
        loss: stream.losses().join("; "),
    });
    let mut streams: Vec<pb::RecoveredStream> = lost.chain(streams).collect();
    for pb::RecoveredStream { name, first_offset, next_offset, loss, .. } in &streams {
        tracing::info!(stream = name, first_offset, next_offset, loss, "recovered a stream");
    }
    streams.sort_by_key(|stream| stream.loss.is_empty());
    streams.truncate(STREAMS_MAX);
    for pb::RecoveredStream { loss, .. } in &mut streams {
        loss.truncate(loss.floor_char_boundary(LOSS_BYTES_MAX));
    }
    let stream_count = u64::try_from(report.streams.len()).unwrap_or(u64::MAX);
    pb::Recovery { stream_count, streams, ..pb::Recovery::default() }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use pyramid_protocol::{Offset, StreamId};

    use super::*;
    use crate::objects::recover::RecoveredStream;

    #[test]
    fn the_operator_can_read_what_many_streams_have_lost() {
        let missing = (0..100).map(|at| Offset::new(2 * at)..Offset::new(2 * at + 1));
        let missing: Vec<_> = missing.collect();
        let stream = |number| RecoveredStream {
            stream_id: StreamId::new(number).unwrap(),
            name: format!("{}/{}", "n".repeat(63), "s".repeat(63)),
            first_offset: Offset::START,
            next_offset: Offset::new(200),
            newest_ms: Some(u64::MAX),
            missing: missing.clone(),
            known_offset: Offset::new(200),
        };
        let report = Report {
            epoch: 1,
            snapshot: None,
            unreadable_snapshots: Vec::new(),
            streams: (1..=200).map(stream).collect(),
            lost_streams: Vec::new(),
        };
        let summary = summary(&report);
        assert_eq!((summary.stream_count, summary.streams.len()), (200, STREAMS_MAX));
        assert!(summary.streams[0].loss.starts_with("offsets 0 to below 1 are missing"));
        let len = summary.encoded_len();
        assert!(len < 60 << 10, "{len}");
    }
}
