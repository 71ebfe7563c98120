//! Runs the recovery that the `Admin` service has requested, and reports on it for `GetInfo`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_runtime::text::error_chain;
use pyramid_storage::{ClusterId, ObjectNames};
use pyramid_wal::WalIdentity;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::log::data_dir::DataDir;
use crate::member::Member;
use crate::recover::survivor::StoppedReplica;
use crate::recover::{
    self, HandIn, Options, Recovery, RecoveryProgress, RecoveryReport, RecoverySource,
    SkippedObject,
};
use crate::replica::error::Error;
use crate::replica::running::{self, MemberParts, OpenLog, RunningMember};

/// The delay between recovery attempts while the object store is failing. Each attempt has already
/// retried its calls for a minute.
const RECOVERY_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The maximum number of streams that the recovery summary lists by name.
const SUMMARY_STREAMS_MAX: usize = 100;

/// The maximum length of a stream's loss description. The operator rejects responses above 64 KiB.
const LOSS_TEXT_LEN_MAX: usize = 256;

/// The name under which the summary lists the losses that concern no single stream.
const ALL_STREAMS: &str = "*";

/// The source from which to continue.
pub(super) enum RecoveryRequest {
    /// The objects of this cluster, for an empty directory.
    Bucket([u8; 16], Options),
    /// This replica's own log.
    Survivor(WalIdentity),
}

/// Returns the status of a recovery that has just been requested.
pub(super) fn first_step() -> pb::Recovery {
    pb::Recovery {
        step: "starting".to_owned(),
        ..pb::Recovery::default()
    }
}

/// Checks that a replica has lost its majority, as far as it can tell by itself.
pub(super) fn check_survivor(member: &Member) -> Result<(), Refusal> {
    let consensus = &member.consensus;
    let is_own_attempt = member.shipper.parts.has_fenced_itself();
    let message = if let Some(removal) = consensus.removal() {
        removal
    } else if let Some(fence) = consensus.fence().filter(|_| !is_own_attempt) {
        fence.reason
    } else if !consensus.is_replicated() {
        "this replica is already the only member".to_owned()
    } else if let Some(leader) = consensus.leader().filter(|_| !is_own_attempt) {
        let advice = consensus.full_voter_advice();
        let advice = advice
            .as_deref()
            .unwrap_or("replace the lost replicas instead");
        format!("replica {leader} leads a majority; {advice}")
    } else {
        return Ok(());
    };
    Err(Refusal::new(Reason::Invalid, message))
}

/// Stops the `running` member, runs the recovery, and returns its summary or its error.
///
/// # Errors
///
/// Fails if the data directory is unusable.
pub(super) async fn run(
    request: RecoveryRequest,
    running: Option<RunningMember>,
    directory: &mut DataDir,
    parts: &MemberParts,
    status: &watch::Sender<pb::Recovery>,
) -> Result<pb::Recovery, Error> {
    if let Some(running) = running {
        parts.health_sampler.record_stopping();
        running.stop().await?;
    }
    match request {
        RecoveryRequest::Bucket(cluster_id, options) => {
            Ok(recover(cluster_id, options, directory, parts, status).await)
        }
        RecoveryRequest::Survivor(identity) => survive(identity, parts, status).await,
    }
}

async fn load(
    identity: WalIdentity,
    parts: &MemberParts,
) -> Result<(StoppedReplica, OpenLog), Error> {
    let data = running::load(parts, identity).await?;
    let replica = StoppedReplica {
        identity,
        wal: data.log.wal.clone(),
        view: data.view,
        chunks: running::chunks(parts, identity, &data.log.wal)?,
        entropy: Arc::clone(&parts.entropy),
        settings: parts.config.chunks,
        feature_level_max: parts.config.feature_level_max,
    };
    Ok((replica, data.log))
}

async fn survive(
    identity: WalIdentity,
    parts: &MemberParts,
    status: &watch::Sender<pb::Recovery>,
) -> Result<pb::Recovery, Error> {
    let (replica, log) = load(identity, parts).await?;
    let set_step = |step: &str| status.send_modify(|recovery| step.clone_into(&mut recovery.step));
    let outcome = Box::pin(replica.survive(set_step)).await;
    log.close().await?;
    Ok(outcome.map_or_else(
        |error| {
            let error = error_chain(&error);
            tracing::error!(error, "this replica cannot continue alone");
            pb::Recovery {
                error,
                ..pb::Recovery::default()
            }
        },
        |streams| shorten(streams.len(), streams),
    ))
}

/// Uploads what only this volume has. Its member must have stopped.
pub(super) async fn hand_in(identity: WalIdentity, parts: &MemberParts) -> Result<HandIn, Error> {
    let (replica, log) = load(identity, parts).await?;
    let outcome = replica.hand_in().await;
    // The log was only read, so a failure here does not change the outcome.
    drop(log.close().await);
    Ok(outcome)
}

/// Recovers an empty directory from the object store for `Admin.Recover`, and returns the summary.
/// If the summary contains an error, the directory is still empty.
///
/// `GetInfo` reports each step and error. Object store errors are retried. Any other error needs
/// manual intervention, because another Writer may be using the objects by now and must not lose
/// them to a forgotten replica.
async fn recover(
    cluster_id: [u8; 16],
    options: Options,
    directory: &mut DataDir,
    parts: &MemberParts,
    status: &watch::Sender<pb::Recovery>,
) -> pb::Recovery {
    loop {
        let attempt = try_recover(cluster_id, options, directory, parts, status);
        let error = match Box::pin(attempt).await {
            Ok(report) => return summary(&report),
            Err(error) => error,
        };
        if let recover::Error::Loss(report) = &error {
            log_findings(report);
        }
        let causes = error_chain(&error);
        if !error.is_store_failure() {
            tracing::error!(
                error = causes,
                "the recovery failed; fix the cause and request it again"
            );
            return pb::Recovery {
                error: causes,
                ..pb::Recovery::default()
            };
        }
        tracing::warn!(error = causes, "the recovery failed, retrying");
        status.send_modify(|recovery| recovery.error = causes);
        sleep(RECOVERY_RETRY_DELAY).await;
    }
}

async fn try_recover(
    cluster_id: [u8; 16],
    options: Options,
    directory: &mut DataDir,
    parts: &MemberParts,
    status: &watch::Sender<pb::Recovery>,
) -> Result<RecoveryReport, recover::Error> {
    let MemberParts {
        config,
        store,
        keks,
        entropy,
        threads,
        wal,
        ..
    } = parts;
    let names = ObjectNames::new(&config.store_prefix, ClusterId::new(cluster_id));
    let source = RecoverySource {
        store: Arc::clone(store),
        names: names.expect("the prefix was checked when the settings were read"),
        keks: (*keks.loaded()).clone(),
        entropy: Arc::clone(entropy),
        threads: *threads,
        buffer_bytes: config.memory.uploads,
    };
    let (progress, mut changes) = watch::channel(RecoveryProgress::default());
    let publish = |progress: &RecoveryProgress| {
        status.send_modify(|recovery| recovery.step = progress.to_string());
    };
    publish(&RecoveryProgress::default());
    let follow = async {
        while changes.changed().await.is_ok() {
            publish(&changes.borrow_and_update());
        }
    };
    let recover = async {
        Recovery::open(source, options, progress)
            .await?
            .run(directory, wal)
            .await
    };
    let ((), recovered) = tokio::join!(follow, recover);
    recovered
}

fn log_findings(report: &RecoveryReport) {
    for loss in &report.losses {
        tracing::warn!(%loss, "the recovery found a loss");
    }
    for left_out in &report.tail {
        tracing::warn!(%left_out, "the recovery ends before the newest objects");
    }
    for warning in &report.warnings {
        tracing::warn!(
            warning = warning.message.as_str(),
            "the recovery undoes a change"
        );
    }
    for stream in &report.erased_streams {
        tracing::info!(stream, "the recovery applies later erasures");
    }
    for key in &report.rebuilt_objects {
        tracing::warn!(%key, "the recovery rebuilds a missing or damaged object");
    }
    tracing::info!(
        end_ms = report.time_ms,
        ends_at_drain = report.ends_at_drain,
        unchecked_chunks = report.unchecked_chunks,
        "the recovery has chosen its end"
    );
    for SkippedObject { key, reason } in &report.ignored_objects {
        tracing::warn!(%key, reason, "the recovery ignored an object");
    }
}

fn summary(report: &RecoveryReport) -> pb::Recovery {
    log_findings(report);
    let mut losses = BTreeMap::<&str, Vec<String>>::new();
    // The newest command and the warnings come first, because a long text is cut off.
    for records in report.abandoned.iter().rev().flat_map(|it| &it.streams) {
        losses
            .entry(&records.name)
            .or_default()
            .push(records.note());
    }
    for warning in report.warnings.iter().filter(|it| it.concerns_erasures) {
        let stream = warning.stream.as_deref().unwrap_or(ALL_STREAMS);
        losses
            .entry(stream)
            .or_default()
            .push(warning.message.clone());
    }
    for loss in report
        .losses
        .iter()
        .chain(&report.tail)
        .filter(|it| !report.is_in_notes(it))
    {
        let stream = loss.stream().unwrap_or(ALL_STREAMS);
        let text = loss.to_string();
        let text = text
            .strip_prefix(&format!("{stream}: "))
            .unwrap_or(&text)
            .to_owned();
        losses.entry(stream).or_default().push(text);
    }
    for epoch in &report.abandoned {
        losses.entry(ALL_STREAMS).or_default().push(epoch.note());
    }
    let mut streams = Vec::new();
    for stream in &report.streams {
        let own = losses
            .remove(&*stream.name)
            .into_iter()
            .flatten()
            .chain(stream.notes());
        streams.push(pb::RecoveredStream {
            name: stream.name.clone(),
            first_offset: stream.first_offset.get(),
            next_offset: stream.next_offset.get(),
            newest_ms: stream.newest_ms.unwrap_or(0),
            loss: own.collect::<Vec<_>>().join("; "),
        });
    }
    let others = losses
        .into_iter()
        .map(|(name, losses)| pb::RecoveredStream {
            name: name.to_owned(),
            loss: losses.join("; "),
            ..pb::RecoveredStream::default()
        });
    pb::Recovery {
        ended_at_drain: report.ends_at_drain,
        ..shorten(report.streams.len(), others.chain(streams).collect())
    }
}

/// Logs every stream and returns a summary, with the streams that lost data first.
fn shorten(stream_count: usize, mut streams: Vec<pb::RecoveredStream>) -> pb::Recovery {
    for pb::RecoveredStream {
        name,
        first_offset,
        next_offset,
        loss,
        ..
    } in &streams
    {
        tracing::info!(
            stream = name,
            first_offset,
            next_offset,
            loss,
            "recovered a stream"
        );
    }
    streams.sort_by_key(|stream| stream.loss.is_empty());
    streams.truncate(SUMMARY_STREAMS_MAX);
    streams.shrink_to_fit();
    for pb::RecoveredStream { loss, .. } in &mut streams {
        loss.truncate(loss.floor_char_boundary(LOSS_TEXT_LEN_MAX));
        loss.shrink_to_fit();
    }
    pb::Recovery {
        stream_count: stream_count as u64,
        streams,
        ..pb::Recovery::default()
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use pyramid_protocol::{Offset, StreamId};

    use super::*;
    use crate::recover::{Loss, RecoveredStream, UndoneChange};

    #[test]
    fn losses_do_not_displace_a_warning_about_erasures() {
        let message = "a gap may undo erasures";
        let report = RecoveryReport {
            losses: vec![Loss::ArchiveEndsEarly; 20],
            warnings: vec![UndoneChange {
                concerns_erasures: true,
                stream: None,
                message: message.to_owned(),
            }],
            ..RecoveryReport::default()
        };
        assert!(summary(&report).streams[0].loss.contains(message));
    }

    #[test]
    fn recovery_summary_fits_the_operators_message_limit() {
        let missing = (0..100).map(|at| Offset::new(2 * at)..Offset::new(2 * at + 1));
        let missing: Vec<_> = missing.collect();
        let stream = |number| RecoveredStream {
            stream_id: StreamId::new(number).unwrap(),
            name: format!("{}/{number:063}", "n".repeat(63)),
            former_name: None,
            first_offset: Offset::START,
            next_offset: Offset::new(200),
            newest_ms: Some(u64::MAX),
            missing: missing.clone(),
            missing_objects: Vec::new(),
            accepted: Vec::new(),
        };
        let streams: Vec<_> = (1..=200).map(stream).collect();
        let losses = streams.iter().flat_map(RecoveredStream::losses).collect();
        let report = RecoveryReport {
            streams,
            losses,
            ..RecoveryReport::default()
        };
        let summary = summary(&report);
        assert_eq!(
            (summary.stream_count, summary.streams.len()),
            (200, SUMMARY_STREAMS_MAX)
        );
        assert!(
            summary.streams[0]
                .loss
                .starts_with("offsets 0 to 1 (exclusive) are missing")
        );
        let len = summary.encoded_len();
        assert!(len < 60 << 10, "{len}");
    }
}
