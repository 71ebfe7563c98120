//! `pyramid sub wait`: asks the Writer again and again, and leaves each decision to [`Wait`].

mod decision;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use pyramid_client::Client;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::local_client::LocalClient;
use pyramid_runtime::net::{self, TcpConnect};
use pyramid_runtime::{duration, millis};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::transport::Channel;

use self::decision::{Obstacle, Step, Wait};
use super::client::SubscriptionClient;
use super::model::{SubscriptionName, token};
use crate::admin::AdminConnection;
use crate::backend::BackendArgs;
use crate::commands::stream::problems::outbox_json;
use crate::dev_dir::DevInfo;
use crate::output::{Output, OutputFormat, escape_for_terminal};

/// The time between two checks is this part of the time that has passed, within limits.
const ELAPSED_DIVISOR: u32 = 20;
const INTERVAL_MIN: Duration = Duration::from_millis(4);
const INTERVAL_MAX: Duration = Duration::from_millis(200);
const DEV_PUSHER_TIMEOUT: Duration = Duration::from_millis(200);
const TIMEOUT_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sub wait dev-orders
  pyramid sub wait billing -n shop --timeout 2m --output json

The command waits for the records that the subscription's streams have now, and for the rows that are
committed in the outboxes of these streams. It does not wait for later ones. Each shard must have
applied them, and in Broadcast mode each attached Pod. A parked or skipped record counts as applied.

It exits with 1 after the timeout. It does so at once if the subscription is halted or paused, or if an
outbox fails, is paused or has no sender.

For a chain of services, wait for each subscription in the order of the chain. See
docs/guides/test-an-application.md.")]
pub(super) struct WaitArgs {
    /// The name of the subscription.
    #[arg(value_name = "NAME")]
    name: String,

    /// How long to wait at most.
    #[arg(long, value_name = "DURATION", default_value = "30s",
        value_parser = duration::within(Duration::from_millis(1)..=TIMEOUT_MAX))]
    timeout: Duration,
}

/// The service that reports the progress.
enum Source {
    /// The Admin service, and the pusher if the Writer is that of `pyramid dev`.
    Admin(Box<AdminConnection>, Option<LocalClient<Channel>>),
    /// The Writer service of a cluster, which the CLI calls as one of the subscription's consumers.
    #[cfg_attr(
        not(feature = "kubernetes"),
        expect(dead_code, reason = "only a cluster needs it")
    )]
    Writer(Client),
}

pub(super) async fn run(
    args: WaitArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let started_at = Instant::now();
    let data_dir = backend.data_dir().to_owned();
    let mut client = SubscriptionClient::open(backend).await?;
    let name = client.resolve(&args.name);
    let streams = client.streams(&name).await?;
    let mut wait = Wait::new(client.generation(&name).await?, streams.clone());
    let mut last = None;
    let following = async {
        let Some(first) = streams.first() else {
            return Ok(None);
        };
        let source = Box::pin(Source::open(client, &name, first, &data_dir)).await?;
        Box::pin(follow(source, &name, &mut wait, &mut last)).await
    };
    let (result, failure) = match timeout_at(started_at + args.timeout, following).await {
        Ok(Ok(None)) => ("APPLIED", None),
        Ok(Ok(Some(obstacle))) => {
            let message = format!(
                "cannot wait for subscription {name}: {}",
                obstacle.text(&name)
            );
            (obstacle.name(), Some((message, Some(obstacle))))
        }
        Ok(Err(error)) => return Err(error),
        Err(_) => {
            let cause = last.as_ref().map(|it| it.text(&name));
            let message = format!(
                "subscription {name} has not applied everything within {}: {}",
                duration::format(args.timeout),
                cause.as_deref().unwrap_or("the Writer has not responded")
            );
            ("TIMEOUT", Some((message, last)))
        }
    };
    let obstacle = failure.as_ref().and_then(|(_, it)| it.as_ref());
    let goal = |(stream, end): (&String, &pb::Position)| json!({ "stream": stream, "position": token(*end) });
    let json = name.to_json(&json!({
        "result": result,
        "waited_ms": millis(started_at.elapsed()),
        "streams": wait.goals().iter().map(goal).collect::<Value>(),
        "stream": obstacle.and_then(Obstacle::stream),
        "outbox": obstacle.and_then(Obstacle::outbox).map(outbox_json),
        "message": failure.as_ref().map_or("", |(message, _)| message),
    }));
    let Some((message, _)) = failure else {
        return output.print(
            &format!("subscription {name} has applied everything"),
            &json,
        );
    };
    if output.format() == OutputFormat::Json {
        output.advise(None::<&str>, [json])?;
    }
    Err(anyhow!("{}", escape_for_terminal(&message)))
}

/// Returns `None` once everything is applied, or else what has ended the wait. Keeps in `last` what the
/// wait is waiting for.
async fn follow(
    mut source: Source,
    name: &SubscriptionName,
    wait: &mut Wait,
    last: &mut Option<Obstacle>,
) -> anyhow::Result<Option<Obstacle>> {
    let started_at = Instant::now();
    let mut request = pb::CheckAppliedRequest {
        subscription: name.full_name(),
        ticket: None,
    };
    loop {
        let elapsed = started_at.elapsed();
        let response = source.check(&request).await;
        let response = response.with_context(|| format!("wait for subscription {name}"))?;
        request.ticket = response.ticket;
        match wait.step(&response, elapsed) {
            Step::Applied => return Ok(None),
            Step::Failed(obstacle) => return Ok(Some(obstacle)),
            Step::Waiting(obstacle) => *last = Some(obstacle),
        }
        sleep((elapsed / ELAPSED_DIVISOR).clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
    }
}

impl Source {
    #[cfg_attr(
        not(feature = "kubernetes"),
        expect(
            unused_variables,
            clippy::unused_async,
            reason = "only a cluster has several Writers"
        )
    )]
    async fn open(
        client: SubscriptionClient,
        name: &SubscriptionName,
        stream: &str,
        data_dir: &Path,
    ) -> anyhow::Result<Self> {
        match client {
            SubscriptionClient::Writer(_, admin) => {
                let pusher = dev_pusher(data_dir, &admin.cluster_id);
                Ok(Self::Admin(admin, pusher))
            }
            // All streams of a subscription are on the same Writer.
            #[cfg(feature = "kubernetes")]
            mut client @ SubscriptionClient::Cluster(_) => {
                let target = client.consumer_target(name, &stream.parse()?).await?;
                Ok(Self::Writer(target.client().await?))
            }
        }
    }

    async fn check(
        &mut self,
        request: &pb::CheckAppliedRequest,
    ) -> anyhow::Result<pb::CheckAppliedResponse> {
        match self {
            Self::Writer(client) => Ok(client.check_applied(request.clone()).await?),
            Self::Admin(admin, pusher) => {
                let mut response = admin.call(request.clone()).await?;
                // A pusher reports to the Writer at most every 200 ms, which would add up in a test
                // suite. Without its own response, the Writer's is only slower.
                if let Some(pusher) = pusher
                    && let Ok(Ok(status)) =
                        timeout(DEV_PUSHER_TIMEOUT, pusher.status(pb::StatusRequest {})).await
                {
                    decision::advance(&mut response, &request.subscription, status.get_ref());
                }
                Ok(response)
            }
        }
    }
}

/// Returns the pusher of the `pyramid dev` in `data_dir`, if that runs the Writer with this id.
fn dev_pusher(data_dir: &Path, cluster_id: &[u8]) -> Option<LocalClient<Channel>> {
    let dev = DevInfo::read(data_dir).ok()??;
    let address = (dev.cluster_id == hex::encode(cluster_id)).then_some(dev.local)?;
    let channel = net::channel(Arc::new(TcpConnect), &address.to_string());
    Some(LocalClient::new(channel.ok()?))
}
