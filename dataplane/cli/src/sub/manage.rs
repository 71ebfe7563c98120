//! `pyramid sub create` and `remove`. On Kubernetes, Subscription objects do this.

use anyhow::{Context, bail, ensure};
use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1 as pb;
use serde_json::json;

use crate::admin::{AdminConnection, CallerIdentity};
use crate::dev_dir::certificates::IdentityArg;
use crate::output::Output;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sub create billing --stream orders --allow spiffe://example.org/ns/shop/sa/billing

With that identity, `pyramid-pusher --subscriptions billing` can then push the streams.
Repeating the command replaces the settings, and keeps the applications' positions.")]
pub(super) struct CreateArgs {
    /// Name of the subscription.
    name: String,

    /// Stream to push. Repeat the flag for several streams.
    #[arg(long = "stream", required = true, value_name = "STREAM")]
    streams: Vec<StreamName>,

    /// Identity in the certificate of a pusher that may attach. Repeat the flag for several
    /// identities. Required with TLS.
    #[arg(long, value_name = "IDENTITY")]
    allow: Vec<IdentityArg>,

    /// Push each stream to one pusher at a time, instead of to all of them.
    #[arg(long)]
    exclusive: bool,

    /// Start an application that has no position at the end of each stream, instead of at its start.
    #[arg(long)]
    from_latest: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sub remove billing

Its pushers stop pushing. The streams and the applications' positions are not affected.")]
pub(super) struct RemoveArgs {
    /// Name of the subscription.
    name: String,
}

pub(super) async fn create(
    args: CreateArgs,
    mut admin: AdminConnection,
    output: &mut Output,
) -> anyhow::Result<()> {
    let CreateArgs { name, streams, allow, exclusive, from_latest } = args;
    ensure!(
        !allow.is_empty() || *admin.caller() == CallerIdentity::Anonymous,
        "no pusher could attach; pass --allow with the identity in its certificate"
    );
    let resolve = |it| Ok(admin.resolve_identity(it)?.as_str().to_owned());
    let service_accounts = allow.iter().map(resolve).collect::<anyhow::Result<_>>()?;
    let existing = find(&mut admin, &name).await?;
    let is_new = existing.is_none();
    let object = existing.unwrap_or(pb::ObjectRef { uid: name.clone(), ..Default::default() });
    let mode = if exclusive { pb::DeliveryMode::Exclusive } else { pb::DeliveryMode::Broadcast };
    let start_from = if from_latest { pb::StartFrom::Latest } else { pb::StartFrom::Earliest };
    let put = pb::PutSubscription {
        object: Some(pb::ObjectRef { generation: object.generation.saturating_add(1), ..object }),
        name: name.clone(),
        streams: streams.iter().map(StreamName::to_string).collect(),
        start_from: start_from.into(),
        mode: mode.into(),
        service_accounts,
        ..pb::PutSubscription::default()
    };
    if let Some(refusal) = admin.put_subscriptions(vec![put]).await?.pop().flatten() {
        bail!("create subscription {name}: {}", refusal.message);
    }
    let verb = if is_new { "created" } else { "updated" };
    output
        .print(&format!("{verb} subscription {name}"), &json!({ "name": name, "created": is_new }))
}

pub(super) async fn remove(
    args: RemoveArgs,
    mut admin: AdminConnection,
    output: &mut Output,
) -> anyhow::Result<()> {
    let name = args.name;
    let object = find(&mut admin, &name).await?;
    let object = object.with_context(|| {
        format!("subscription {name} not found; list subscriptions with `pyramid sub status`")
    })?;
    admin.delete_subscription(&name, object).await?;
    output.print(&format!("removed subscription {name}"), &json!({ "name": name }))
}

/// Returns the object that has declared a subscription, if it exists.
async fn find(admin: &mut AdminConnection, name: &str) -> anyhow::Result<Option<pb::ObjectRef>> {
    let mut all = admin.list_config("subscription").await?.into_iter();
    Ok(all.find(|it| it.name == name).and_then(|it| it.object))
}
