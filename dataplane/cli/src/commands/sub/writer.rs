//! The subscriptions of a Writer outside Kubernetes, through its Admin service.

use std::collections::BTreeSet;

use anyhow::{Context, bail};
use pyramid_protocol::pb::v1::{self as pb, PositionSource, PushState, Reason};
use pyramid_protocol::shard::cursor_name;
use pyramid_protocol::{Grantee, SpiffeId};
use pyramid_telemetry::commands::Command;

use super::model::{
    Change, Divergence, RemovedSubscription, Settings, Skip, StoppedOutbox, StreamProgress,
    Subscription, SubscriptionName, Summary, UPDATE_ATTEMPTS_MAX, is_raise,
};
use super::outboxes;
use crate::admin::AdminConnection;
use crate::output::print_notice;

/// For more streams than this, listing all streams is faster than asking for each.
const SINGLE_LOOKUPS_MAX: usize = 16;

pub(super) fn name_of(name: &str) -> SubscriptionName {
    SubscriptionName {
        name: name.to_owned(),
        namespace: None,
    }
}

pub(super) async fn summaries(admin: &mut AdminConnection) -> anyhow::Result<Vec<Summary>> {
    let request = pb::ListSubscriptionStatsRequest {
        streams_max: 1,
        ..Default::default()
    };
    Ok(admin
        .subscription_stats(request)
        .await?
        .iter()
        .map(to_summary)
        .collect())
}

/// Returns the subscription with this name, or all subscriptions if `name` is empty.
pub(super) async fn list(
    admin: &mut AdminConnection,
    name: &str,
    streams_max: u32,
) -> anyhow::Result<Vec<Subscription>> {
    let name = name.to_owned();
    let after = String::new();
    let request = pb::ListSubscriptionStatsRequest {
        after,
        name,
        streams_max,
        per_pusher: true,
    };
    let mut found = Vec::new();
    for stats in admin.subscription_stats(request).await? {
        // The subscription may have been deleted since it was listed.
        let Some(declared) = admin.subscription(&stats.name).await? else {
            continue;
        };
        found.push(Subscription {
            summary: to_summary(&stats),
            skips: to_settings(&declared).skips,
            archived_only: declared.archived_only,
            at_least_once: declared.at_least_once,
            park_to: declared.parking.map(|parking| parking.stream),
            streams_omitted: stats.streams_omitted.into(),
            streams: stats.streams.into_iter().map(to_progress).collect(),
            divergences: stats.divergences.into_iter().map(to_divergence).collect(),
            divergences_omitted: stats.divergences_omitted.into(),
            stream_names: declared.streams,
            stopped_outboxes: Vec::new(),
        });
    }
    Ok(found)
}

/// Looks up the stopped outboxes of the subscriptions' streams.
pub(super) async fn add_outboxes(
    admin: &mut AdminConnection,
    subscriptions: &mut [Subscription],
) -> anyhow::Result<()> {
    let names = subscriptions.iter().flat_map(|it| &it.stream_names);
    let names: BTreeSet<_> = names.collect();
    let mut streams = Vec::new();
    if names.len() > SINGLE_LOOKUPS_MAX {
        let all = admin.list_config("stream").await?;
        streams.extend(all.into_iter().filter_map(|it| it.stream));
    } else {
        for name in names {
            let config = admin.stream_config(&name.parse()?).await?;
            streams.extend(config.and_then(|it| it.stream));
        }
    }
    let stopped = streams.into_iter().filter_map(|stream| {
        let worst = stream.outboxes.into_iter().next()?;
        (worst.state() != pb::OutboxState::Sending).then(|| StoppedOutbox {
            stream: stream.name,
            state: worst.state(),
            summary: worst.summary,
            message: worst.message,
        })
    });
    outboxes::assign(subscriptions, stopped.collect());
    Ok(())
}

pub(super) async fn get(
    admin: &mut AdminConnection,
    name: &SubscriptionName,
    streams_max: u32,
) -> anyhow::Result<Subscription> {
    let mut found = list(admin, &name.name, streams_max).await?.into_iter();
    found
        .find(|it| it.summary.name == *name)
        .ok_or_else(|| name.not_found())
}

pub(super) async fn declaration(
    admin: &mut AdminConnection,
    name: &SubscriptionName,
) -> anyhow::Result<pb::PutSubscription> {
    admin
        .subscription(&name.name)
        .await?
        .ok_or_else(|| name.not_found())
}

pub(super) async fn update(
    admin: &mut AdminConnection,
    name: &SubscriptionName,
    change: &Change,
) -> anyhow::Result<bool> {
    let next = |old: Option<&pb::PutSubscription>| {
        let old = old.ok_or_else(|| name.not_found())?;
        Ok(change
            .apply(name, &to_settings(old))?
            .map(|new| with_settings(old.clone(), new)))
    };
    Ok(put(admin, name, next).await?.is_some())
}

pub(crate) async fn set_paused(
    admin: &mut AdminConnection,
    name: &str,
    paused: bool,
) -> anyhow::Result<()> {
    update(admin, &name_of(name), &Change::SetPaused(paused))
        .await
        .map(drop)
}

/// Creates a subscription or replaces its declaration, but keeps its skips, its pause and, if
/// `wanted` has none, its number of shards. Returns whether the subscription is new.
pub(crate) async fn declare(
    admin: &mut AdminConnection,
    wanted: &pb::PutSubscription,
) -> anyhow::Result<bool> {
    let name = name_of(&wanted.name);
    let next = |old: Option<&pb::PutSubscription>| {
        let Some(old) = old else {
            return Ok(Some(wanted.clone()));
        };
        if old.at_least_once != wanted.at_least_once {
            let guarantee = if old.at_least_once {
                "AtLeastOnce (--at-least-once)"
            } else {
                "ExactlyOnce"
            };
            bail!(
                "subscription {name} has the guarantee {guarantee}, which cannot be changed; keep \
                 it, use another name, or first run {} while the Writer is up",
                name.command("rm")
            );
        }
        let has_start = |it: &pb::PutSubscription| {
            it.start_from() == pb::StartFrom::Latest && it.mode() == pb::DeliveryMode::Exclusive
        };
        if has_start(old) && !has_start(wanted) {
            print_notice(&format!(
                "warning: subscription {name} forgets where it has started, because it is no longer \
                 Exclusive with Latest; this affects only an application without a position"
            ));
        }
        let new = pb::PutSubscription {
            object: old.object.clone(),
            ..wanted.clone()
        };
        let mut settings = to_settings(old);
        if wanted.shards != 0 && is_raise(&name, old.shards, wanted.shards)? {
            settings.shards = wanted.shards;
        }
        let new = with_settings(new, settings);
        Ok((new != *old).then_some(new))
    };
    let replaced = put(admin, &name, next).await?;
    warn_about_missing_readers(admin, wanted)
        .await
        .context("check the readers of the subscription's streams")?;
    Ok(replaced.is_some_and(|object| object.uid.is_empty()))
}

/// Prints the grants that the subscription's pushers lack. It makes none, because that would undo a
/// revocation.
async fn warn_about_missing_readers(
    admin: &mut AdminConnection,
    subscription: &pb::PutSubscription,
) -> anyhow::Result<()> {
    for stream in &subscription.streams {
        let Some(config) = admin.stream_config(&stream.parse()?).await? else {
            continue;
        };
        let readers = config.permissions.unwrap_or_default().readers;
        for account in &subscription.service_accounts {
            let identity: SpiffeId = account.parse()?;
            if !readers.iter().any(|it| Grantee::covers(it, &identity)) {
                print_notice(&format!(
                    "warning: a pusher of subscription {} may not read stream {stream}; allow it \
                     with {}",
                    subscription.name,
                    Command::new("stream grant", stream).option("--read", &identity)
                ));
            }
        }
    }
    Ok(())
}

/// Stores the declaration that `next` derives from the current one, if it returns any, and starts
/// again after a concurrent change. Returns the replaced object, whose uid is empty if there was
/// none.
async fn put(
    admin: &mut AdminConnection,
    name: &SubscriptionName,
    next: impl Fn(Option<&pb::PutSubscription>) -> anyhow::Result<Option<pb::PutSubscription>>,
) -> anyhow::Result<Option<pb::ObjectRef>> {
    for _ in 0..UPDATE_ATTEMPTS_MAX {
        let old = admin.subscription(&name.name).await?;
        let Some(mut new) = next(old.as_ref())? else {
            return Ok(None);
        };
        let expected = old.and_then(|old| old.object).unwrap_or_default();
        new.object.get_or_insert_default().generation = expected.generation.saturating_add(1);
        new.expected = Some(expected.clone());
        match admin.put_subscriptions(vec![new]).await?.pop().flatten() {
            None => return Ok(Some(expected)),
            Some(refusal) if refusal.reason() == Reason::AlreadyExists => {}
            Some(refusal) => bail!("save subscription {name}: {}", refusal.message),
        }
    }
    Err(name.keeps_changing())
}

pub(super) async fn remove(
    admin: &mut AdminConnection,
    name: &SubscriptionName,
) -> anyhow::Result<RemovedSubscription> {
    let declared = declaration(admin, name).await?;
    admin
        .delete_subscription(&name.name, declared.object.unwrap_or_default())
        .await?;
    Ok(RemovedSubscription {
        skip_count: declared.skips.len(),
        at_least_once: declared.at_least_once,
    })
}

fn to_settings(declared: &pb::PutSubscription) -> Settings {
    let skips = declared.skips.iter().cloned().map(|skip| {
        let pb::Skip {
            stream,
            at,
            to_offset,
            key,
            park,
            resume_at,
            reason,
        } = skip;
        let to_offset = (to_offset > 0).then_some(to_offset);
        Skip {
            stream,
            at: at.unwrap_or_default(),
            to_offset,
            key,
            park,
            resume_at,
            reason,
        }
    });
    let retry_token = declared.retry_token.clone();
    Settings {
        paused: declared.paused,
        retry_token,
        shards: declared.shards,
        skips: skips.collect(),
    }
}

fn with_settings(declared: pb::PutSubscription, settings: Settings) -> pb::PutSubscription {
    let Settings {
        paused,
        retry_token,
        shards,
        skips,
    } = settings;
    let skips = skips.into_iter().map(
        |Skip {
             stream,
             at,
             to_offset,
             key,
             park,
             resume_at,
             reason,
         }| {
            pb::Skip {
                stream,
                at: Some(at),
                to_offset: to_offset.unwrap_or(0),
                key,
                park,
                resume_at,
                reason,
            }
        },
    );
    pb::PutSubscription {
        paused,
        retry_token,
        shards,
        skips: skips.collect(),
        ..declared
    }
}

/// Rounds up, so that a record that is waiting never has an age of 0.
fn to_seconds(ms: u64) -> u64 {
    ms.div_ceil(1_000)
}

fn to_summary(stats: &pb::SubscriptionStats) -> Summary {
    let message = if stats.pusher_count == 0 {
        let texts = ["no pusher is attached", &stats.warning];
        texts.join("; ").trim_end_matches("; ").to_owned()
    } else {
        let mut texts = vec![&*stats.probe_error, &*stats.append_error, &*stats.warning];
        texts.retain(|text| !text.is_empty());
        texts.join("; ")
    };
    Summary {
        name: name_of(&stats.name),
        paused: stats.paused,
        is_not_ready: false,
        has_halted_stream: stats.halted_streams > 0,
        has_retrying_stream: stats.retrying_streams > 0,
        has_stale_stream: stats.stale_streams > 0,
        stream_count: Some(stats.stream_count.into()),
        shards: stats.shards,
        pushers: Some(stats.pusher_count.into()),
        lag_records: stats.lag_records,
        lag_seconds: stats.lag_ms.map(to_seconds),
        parked_records: Some(stats.parked_records),
        parked_time_ms: (stats.parked_records > 0).then_some(stats.parked_time_ms),
        message,
    }
}

fn to_divergence(divergence: pb::Divergence) -> Divergence {
    Divergence {
        stream: divergence.stream,
        accepted: divergence.accepted.unwrap_or_default(),
        safe_offset: divergence.safe_offset,
        resume_epoch: divergence.resume_epoch,
    }
}

fn to_progress(progress: pb::StreamProgress) -> StreamProgress {
    let position_source = match progress.source() {
        PositionSource::Unspecified => None,
        PositionSource::Reported => Some("reported"),
        PositionSource::Remembered => Some("remembered"),
        PositionSource::Start => Some("start"),
    };
    let report = progress.report.unwrap_or_default();
    let state = report.state();
    let is_retrying = state == PushState::Retrying;
    let non_empty = |text: String| (!text.is_empty()).then_some(text);
    let message = match progress.next_offset {
        None if report.message.is_empty() => {
            "the stream does not exist, or the subscription may not read it".to_owned()
        }
        None | Some(_) => report.message,
    };
    StreamProgress {
        cursor: cursor_name(&report.stream, report.shard),
        stream: report.stream,
        pod: non_empty(progress.pod),
        state: (state != PushState::Unspecified).then(|| state.name().to_owned()),
        stream_id: report.accepted.map(|position| position.stream_id),
        epoch: report.accepted.map(|position| position.epoch),
        accepted_offset: report.accepted.map(|position| position.offset),
        furthest_offset: progress.furthest_offset,
        record_fails: report.record_fails,
        next_offset: progress.next_offset,
        lag_records: progress.lag_records,
        lag_seconds: progress.lag_ms.map(to_seconds),
        position_source,
        message,
        expiring_records: progress.lag_records.and(Some(progress.expiring_records)),
        retrying_seconds: is_retrying.then_some(report.retrying_ms / 1_000),
        push_records: is_retrying.then_some(report.push_records),
        version: non_empty(progress.version),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_has_the_offset_of_the_furthest_pod() {
        let progress = pb::StreamProgress {
            furthest_offset: Some(7),
            ..Default::default()
        };
        assert_eq!(to_progress(progress).furthest_offset, Some(7));
    }
}
