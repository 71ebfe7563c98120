//! Declares the streams and subscriptions of a [`Plan`] in the Writer.
//!
//! No stream is ever deleted. A subscription of an earlier plan is, unless it has skips or is paused.
//! Those are decisions of the user, which one start with other flags must not discard.
//!
//! A retention is never shortened, and only a start raises a number of shards, because neither can be
//! undone. A reload may see an unfinished edit, such as 6 on the way to 604800.
//!
//! A number of shards is never lowered. That is only a warning, because the subscription can be
//! removed only while `pyramid dev` runs.

use anyhow::{Context, bail};
use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_telemetry::commands::Command;

use super::plan::{Delivery, Plan};
use crate::admin::{AdminConnection, create_request, grant_to_creator, update_request};
use crate::commands::sub::writer;
use crate::output::print_notice;
use crate::preview::{is_shorter, retention_text};

/// The start of the uid that distinguishes these subscriptions from those of `pyramid sub apply`.
const UID_PREFIX: &str = "dev:";

/// Applies `plan` for the identity `pusher`, and returns the streams that it created. `initial` is the
/// plan of the start, and a reload also has a `previous` one.
pub(super) async fn apply(
    admin: &mut AdminConnection,
    plan: &Plan,
    initial: &Plan,
    previous: Option<&Plan>,
    pusher: &str,
) -> anyhow::Result<Vec<StreamName>> {
    let mut created = Vec::new();
    for (stream, settings) in &plan.streams {
        let declared = declare_stream(admin, stream, *settings).await;
        if declared.with_context(|| format!("declare stream {stream}"))? {
            created.push(stream.clone());
        }
    }
    for Delivery {
        subscription,
        has_manifest,
        ..
    } in &plan.deliveries
    {
        let name = &subscription.name;
        let uid = format!("{UID_PREFIX}{name}");
        let wanted = pb::PutSubscription {
            object: Some(pb::ObjectRef {
                uid,
                ..pb::ObjectRef::default()
            }),
            service_accounts: vec![pusher.to_owned()],
            shards: shards_to_declare(admin, subscription, initial).await?,
            ..subscription.clone()
        };
        writer::declare(admin, &wanted).await?;
        // `pyramid sub pause` and `resume` hold until the next start, or until the manifest changes.
        let mut before = previous
            .into_iter()
            .flat_map(|it| &it.deliveries)
            .map(|it| &it.subscription);
        if *has_manifest && !before.any(|it| it.name == *name && it.paused == subscription.paused) {
            writer::set_paused(admin, name, subscription.paused).await?;
        }
        if admin.subscription(name).await?.is_some_and(|it| it.paused) {
            let resume = Command::new("sub resume", name);
            print_notice(&format!(
                "subscription {name} is paused; continue with {resume}"
            ));
        }
    }
    // This comes last, so that a refused declaration removes nothing.
    // The data must stay readable even if the Writer cannot write, for example on a full disk.
    if let Err(error) = remove_earlier(admin, plan, pusher).await {
        print_notice(&format!(
            "subscriptions of earlier runs were not removed: {error:#}"
        ));
    }
    Ok(created)
}

/// Returns the number of shards in `wanted`, but at most that of the `initial` plan, and never fewer
/// than the current one.
async fn shards_to_declare(
    admin: &mut AdminConnection,
    wanted: &pb::PutSubscription,
    initial: &Plan,
) -> anyhow::Result<u32> {
    let name = &wanted.name;
    let current = admin.subscription(name).await?.map_or(0, |it| it.shards);
    // A subscription from a flag has no number.
    if (1..current).contains(&wanted.shards) {
        let remedy = if wanted.at_least_once {
            "give it another name".to_owned()
        } else {
            format!(
                "empty the application's database (follow docs/guides/change-a-database.md), run {}",
                Command::new("sub rm", name)
            )
        };
        print_notice(&format!(
            "warning: subscription {name} keeps its {current} shards, because the number is never \
             lowered; to start over, {remedy} and restart"
        ));
    }
    let at_start = initial
        .delivery(name)
        .map_or(1, |it| it.subscription.shards);
    let shards = wanted.shards.min(at_start).max(current);
    if shards < wanted.shards {
        print_notice(&format!(
            "warning: a reload does not raise the shards of subscription {name}, because that cannot \
             be undone; restart, or run {}",
            Command::new("sub scale", name).option("--shards", wanted.shards)
        ));
    }
    Ok(shards)
}

/// Returns whether the stream was created. An existing stream keeps its permissions, and without
/// `settings` also its retention.
async fn declare_stream(
    admin: &mut AdminConnection,
    stream: &StreamName,
    settings: Option<pb::StreamSettings>,
) -> anyhow::Result<bool> {
    let put = match (admin.stream_config(stream).await?, settings) {
        (Some(_), None) => return Ok(false),
        (
            Some(config),
            Some(pb::StreamSettings {
                retention_ms,
                retention_bytes,
                ..
            }),
        ) => {
            let old = config.stream.and_then(|it| it.settings).unwrap_or_default();
            let new = pb::StreamSettings {
                retention_ms,
                retention_bytes,
                ..old
            };
            // Applying only the other limit could leave the stream without any.
            if is_shorter(&new, &old) {
                print_notice(&format!(
                    "warning: stream {stream} keeps its retention of [{}], because the manifest's [{}] \
                     could discard records; shorten it with `pyramid stream set-retention`",
                    retention_text(&old),
                    retention_text(&new)
                ));
                return Ok(false);
            }
            if new == old {
                return Ok(false);
            }
            let object = config.object;
            let permissions = config.permissions;
            update_request(
                stream,
                Some(new),
                object.unwrap_or_default(),
                permissions.unwrap_or_default(),
            )
        }
        (None, settings) => {
            let mut permissions = pb::StreamPermissions::default();
            grant_to_creator(&mut permissions, admin.caller())?;
            create_request(
                format!("dev-{stream}"),
                stream,
                settings.unwrap_or_default(),
                permissions,
            )
        }
    };
    match admin.put_stream(put).await? {
        Ok(declared) => Ok(declared.created),
        Err(refusal) if refusal.reason() == Reason::AlreadyExists => Ok(false),
        Err(refusal) => bail!("{}", refusal.message),
    }
}

async fn remove_earlier(
    admin: &mut AdminConnection,
    plan: &Plan,
    pusher: &str,
) -> anyhow::Result<()> {
    let request = pb::ListSubscriptionStatsRequest {
        streams_max: 1,
        ..Default::default()
    };
    for pb::SubscriptionStats { name, object, .. } in admin.subscription_stats(request).await? {
        let is_planned = plan.delivery(&name).is_some();
        if is_planned || !object.is_some_and(|it| it.uid.starts_with(UID_PREFIX)) {
            continue;
        }
        let declared = admin.subscription(&name).await?;
        let Some(declared) = declared.filter(|it| it.service_accounts == [pusher]) else {
            continue;
        };
        if declared.paused || !declared.skips.is_empty() {
            print_notice(&format!(
                "subscription {name} of an earlier run is kept, because it has skips or is paused; \
                 delete it with {}",
                Command::new("sub rm", &name)
            ));
        } else {
            admin
                .delete_subscription(&name, declared.object.unwrap_or_default())
                .await?;
            print_notice(&format!(
                "removed subscription {name}, which is no longer declared"
            ));
        }
    }
    Ok(())
}
