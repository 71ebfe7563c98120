//! The subscriptions that `pyramid dev --subscribe` declares at each start.
//!
//! A subscription of an earlier run is deleted unless it has skips or is paused. Those are decisions
//! of the user, which one start without `--subscribe` must not discard.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context, ensure};
use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1 as pb;

use crate::admin::{AdminConnection, subscription_request};
use crate::output::{print_notice, shell_quote};
use crate::sub::{ParkingArgs, writer};

/// A parsed `--subscribe STREAM=PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SubscribeArg {
    pub(super) stream: StreamName,
    port: u16,
}

impl SubscribeArg {
    pub(super) fn name(&self) -> String {
        subscription_name(self.stream.as_str())
    }

    pub(super) fn application(&self) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::LOCALHOST, self.port))
    }
}

/// Returns the name of a stream's subscription. It is in the stream's namespace, because a
/// subscription grants no access to streams in other namespaces.
fn subscription_name(stream: &str) -> String {
    match stream.rsplit_once('/') {
        Some((namespace, name)) => format!("{namespace}/dev-{name}"),
        None => format!("dev-{stream}"),
    }
}

fn namespace(stream: &StreamName) -> Option<&str> {
    stream.as_str().split_once('/').map(|(namespace, _)| namespace)
}

pub(super) fn parse_subscribe(text: &str) -> Result<SubscribeArg, String> {
    let expected = "expected STREAM=PORT, where PORT is the port of the application";
    let (stream, port) = text.rsplit_once('=').ok_or(expected)?;
    let port = port.parse().ok().filter(|&port| port != 0).ok_or(expected)?;
    let stream = stream.parse().map_err(|error| format!("{error}"))?;
    Ok(SubscribeArg { stream, port })
}

/// Checks the flags before anything is written.
pub(super) fn check_flags(
    subscribe: &[SubscribeArg],
    park_to: Option<&StreamName>,
) -> anyhow::Result<()> {
    let mut streams = BTreeSet::new();
    for SubscribeArg { stream, .. } in subscribe {
        ensure!(streams.insert(stream.as_str()), "--subscribe lists stream {stream} twice");
        let Some(target) = park_to else { continue };
        ensure!(target != stream, "--park-to {target} is also subscribed; choose another stream");
        ensure!(
            namespace(target) == namespace(stream),
            "--park-to {target} must be in the same namespace as stream {stream}"
        );
    }
    ensure!(park_to.is_none() || !subscribe.is_empty(), "--park-to requires --subscribe");
    Ok(())
}

/// Declares the subscriptions of this run for the identity `pusher`, and removes earlier ones.
pub(super) async fn declare(
    admin: &mut AdminConnection,
    subscribe: &[SubscribeArg],
    parking: &ParkingArgs,
    pusher: &str,
) -> anyhow::Result<()> {
    // The data must stay readable even if the Writer cannot write, for example on a full disk.
    if let Err(error) = remove_earlier(admin, subscribe, pusher).await {
        print_notice(&format!("subscriptions of earlier runs were not removed: {error:#}"));
    }
    for arg in subscribe {
        let request = subscription_request(arg.name(), &arg.stream, vec![pusher.to_owned()]);
        let wanted = pb::PutSubscription { parking: parking.to_request(), ..request };
        let declared = writer::declare(admin, &wanted).await;
        declared.with_context(|| format!("--subscribe {}", arg.stream))?;
    }
    Ok(())
}

/// Removes the subscriptions of earlier runs. Those that stay paused or unused are reported.
async fn remove_earlier(
    admin: &mut AdminConnection,
    subscribe: &[SubscribeArg],
    pusher: &str,
) -> anyhow::Result<()> {
    let current: BTreeSet<_> = subscribe.iter().map(SubscribeArg::name).collect();
    let request = pb::ListSubscriptionStatsRequest { streams_max: 1, ..Default::default() };
    for pb::SubscriptionStats { name, paused, .. } in admin.subscription_stats(request).await? {
        let quoted = shell_quote(&name);
        if current.contains(&name) {
            if paused {
                print_notice(&format!(
                    "subscription {name} is paused; continue with `pyramid sub resume {quoted}`"
                ));
            }
            continue;
        }
        let declared = admin.subscription(&name).await?;
        let Some(declared) = declared.filter(|it| is_declared_by_dev(it, pusher)) else { continue };
        if declared.paused || !declared.skips.is_empty() {
            print_notice(&format!(
                "subscription {name} of an earlier run is kept, because it has skips or is paused; \
                 delete it with `pyramid sub rm {quoted}`"
            ));
        } else {
            admin.delete_subscription(&name, declared.object.unwrap_or_default()).await?;
        }
    }
    Ok(())
}

/// Distinguishes the subscriptions of `--subscribe` from those of `pyramid sub create`.
fn is_declared_by_dev(declared: &pb::PutSubscription, pusher: &str) -> bool {
    matches!(&declared.streams[..], [stream] if declared.name == subscription_name(stream))
        && declared.service_accounts == [pusher]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscribe_flag_needs_a_stream_and_a_port() {
        let subscribed =
            |stream: &str, port| SubscribeArg { stream: stream.parse().unwrap(), port };
        assert_eq!(parse_subscribe("orders=50051"), Ok(subscribed("orders", 50051)));
        assert_eq!(parse_subscribe("a=b=1"), Ok(subscribed("a=b", 1)));
        for text in ["orders", "orders=", "orders=0", "orders=65536", "=1", "a\n=1"] {
            assert!(parse_subscribe(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn subscription_is_in_the_namespace_of_its_stream() {
        let names = ["orders=1", "shop/orders=1"].map(|text| parse_subscribe(text).unwrap().name());
        assert_eq!(names, ["dev-orders", "shop/dev-orders"]);
    }

    #[test]
    fn parking_needs_another_stream_of_the_namespace() {
        let is_valid = |subscribe: &[&str], target: &str| {
            let subscribe = subscribe.iter().map(|text| parse_subscribe(text).unwrap());
            check_flags(&subscribe.collect::<Vec<_>>(), Some(&target.parse().unwrap())).is_ok()
        };
        assert!(is_valid(&["a=1", "b=1"], "parked") && is_valid(&["shop/a=1"], "shop/parked"));
        assert!(!is_valid(&["a=1", "b=1"], "b"));
        assert!(!is_valid(&["shop/a=1"], "parked"));
        assert!(!is_valid(&[], "parked"));
    }
}
