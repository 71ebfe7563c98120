//! [`Plan`]: the streams and subscriptions that the flags and manifests of `pyramid dev` ask for.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1 as pb;
use pyramid_pusher::application::{FixedHeaders, Target};
use pyramid_runtime::net::is_loopback;

use super::outboxes::OutboxArgs;
use crate::commands::sub::ParkingArgs;
use crate::files::InputFile;

/// The heading of the listen addresses in `--help`.
pub(super) const NETWORK_HEADING: &str = "Network options";
/// The position in `--help` that puts a flag after the listen addresses.
const AFTER_ADDRESSES: usize = 100;

#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(super) struct PlanArgs {
    /// Push the records of STREAM to an application. TARGET is PORT or HOST:PORT for gRPC, or
    /// `http://HOST:PORT/PATH`. Can be repeated, also for one stream. The stream is created if it
    /// does not exist, and so is that of --park-to, which applies to all other streams. The
    /// subscription is named NAME, by default dev-STREAM, so a second one of a stream needs a NAME.
    /// The application stores its position under that name, so rename the position with it. A start
    /// without the flag deletes the subscription, unless it has skips or is paused.
    #[arg(long, value_name = "[NAME:]STREAM=TARGET", value_parser = parse_subscribe)]
    subscribe: Vec<SubscribeFlag>,

    /// Push only archived records for --subscribe, like spec.delivery.archivedOnly. This adds about
    /// one archive interval of latency.
    #[arg(long, requires = "subscribe")]
    archived_only: bool,

    /// Post each record of --subscribe as a CloudEvent, which a status of 2xx acknowledges, and store
    /// the position in Pyramid, like spec.delivery.guarantee. All targets must be HTTP.
    #[arg(long, requires = "subscribe")]
    at_least_once: bool,

    /// Post many records in one request, as JSON lines, like spec.delivery.batch.
    #[arg(long, requires = "at_least_once")]
    batch: bool,

    /// Directory with one file for each header that is added to HTTP requests, such as
    /// Authorization or Host, like the annotation pyramid.dev/headers-secret.
    #[arg(long, value_name = "DIR")]
    headers_dir: Option<PathBuf>,

    #[command(flatten)]
    parking: ParkingArgs,

    /// Run the Streams and Subscriptions in this YAML or JSON file or directory, and reload them
    /// when they change. A manifest never shortens a retention, and a reload never raises shards or
    /// renames a subscription. `-` is standard input. Other kinds are listed and ignored. Can be repeated.
    #[arg(short, long = "file", value_name = "PATH", value_delimiter = ',')]
    pub(super) files: Vec<InputFile>,

    /// Namespace whose objects keep their plain names. All others are named NAMESPACE/NAME.
    /// Default: the namespace of all objects, or none if one of them has none.
    #[arg(short, long, value_name = "NAMESPACE", requires = "files")]
    pub(super) namespace: Option<String>,

    /// Push a subscription to this target instead of its spec.target, because local applications
    /// cannot share a port as Pods do. Can be repeated.
    #[arg(long = "target", value_name = "NAME=TARGET", value_parser = parse_target)]
    targets: Vec<(String, Target)>,

    #[command(flatten)]
    pub(super) outboxes: OutboxArgs,

    /// Allow addresses other than loopback for --local-listen, --kafka and targets, as containers
    /// need. Anyone who reaches the port can then append and read, without TLS. The Admin service
    /// must stay on loopback.
    #[arg(long, help_heading = NETWORK_HEADING, display_order = AFTER_ADDRESSES)]
    pub(super) expose: bool,

    /// Name or address under which HTTP clients reach --local-listen, besides localhost. Can be
    /// repeated.
    #[arg(long = "allow-host", value_name = "HOST", requires = "expose",
        help_heading = NETWORK_HEADING, display_order = AFTER_ADDRESSES)]
    pub(super) allowed_hosts: Vec<String>,
}

/// The value of one `--subscribe`.
#[derive(Clone, Debug)]
struct SubscribeFlag {
    /// The full name of the subscription.
    name: String,
    stream: StreamName,
    target: Target,
}

/// What `pyramid dev` declares and pushes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// All streams that must exist. Those of a manifest have settings.
    pub(super) streams: BTreeMap<StreamName, Option<pb::StreamSettings>>,
    pub(super) deliveries: Vec<Delivery>,
}

/// A subscription and its application.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Delivery {
    /// The declaration, without its object and identities.
    pub(super) subscription: pb::PutSubscription,
    pub(super) target: Target,
    /// Whether a manifest declares it, and thereby decides whether it starts paused.
    pub(super) has_manifest: bool,
}

fn parse_target(text: &str) -> Result<(String, Target), String> {
    let (name, target) = Target::split_name(text).ok_or("expected a name, `=` and a target")?;
    Ok((
        name.to_owned(),
        target.parse().map_err(|error| format!("{error}"))?,
    ))
}

/// A stream may have a colon in its name, and then needs a NAME before it.
fn parse_subscribe(text: &str) -> Result<SubscribeFlag, String> {
    let (names, target) = parse_target(text)?;
    let (name, stream) = match names.split_once(':') {
        Some(("", _)) => return Err("expected a name before the colon".into()),
        Some((name, stream)) => (Some(name), stream),
        None => (None, names.as_str()),
    };
    if stream.contains('*') {
        return Err(
            "there are no wildcards; use -f with a Subscription that has a streamSelector".into(),
        );
    }
    Ok(SubscribeFlag {
        name: subscription_name(name, stream),
        stream: stream.parse().map_err(|error| format!("{error}"))?,
        target,
    })
}

fn namespace(stream: &str) -> Option<&str> {
    stream.split_once('/').map(|(namespace, _)| namespace)
}

/// Returns the name of a flag's subscription. Positions are stored under it, so it depends on no
/// other flag and on no port. It is in the stream's namespace by default, as on Kubernetes.
fn subscription_name(name: Option<&str>, stream: &str) -> String {
    match (name, stream.rsplit_once('/')) {
        (Some(name), Some((namespace, _))) if !name.contains('/') => format!("{namespace}/{name}"),
        (Some(name), _) => name.to_owned(),
        (None, Some((namespace, stream))) => format!("{namespace}/dev-{stream}"),
        (None, None) => format!("dev-{stream}"),
    }
}

impl Plan {
    /// Adds the flags to the plan of the manifests, and checks both before anything is written.
    pub(super) fn new(args: &PlanArgs, from_manifests: Self) -> anyhow::Result<Self> {
        let parking = args.parking.to_request();
        let parking_of =
            |stream: &StreamName| parking.clone().filter(|it| it.stream != stream.as_str());
        ensure!(
            parking.is_none()
                || args
                    .subscribe
                    .iter()
                    .any(|it| parking_of(&it.stream).is_some()),
            "--park-to requires --subscribe for another stream"
        );
        let mode = if args.at_least_once {
            pb::DeliveryMode::Exclusive
        } else {
            pb::DeliveryMode::Broadcast
        };
        let mut plan = from_manifests;
        for SubscribeFlag {
            name,
            stream,
            target,
        } in &args.subscribe
        {
            let subscription = pb::PutSubscription {
                name: name.clone(),
                streams: vec![stream.to_string()],
                start_from: pb::StartFrom::Earliest.into(),
                mode: mode.into(),
                parking: parking_of(stream),
                archived_only: args.archived_only,
                at_least_once: args.at_least_once,
                ..pb::PutSubscription::default()
            };
            plan.deliveries.push(Delivery {
                subscription,
                target: Target {
                    batch: args.batch,
                    ..target.clone()
                },
                has_manifest: false,
            });
        }
        if let Some(directory) = &args.headers_dir {
            let headers = FixedHeaders::read(directory)?;
            for delivery in &mut plan.deliveries {
                delivery.target.headers = headers.clone();
            }
        }
        for (name, target) in &args.targets {
            let found = plan
                .deliveries
                .iter_mut()
                .find(|it| it.subscription.name == *name);
            let Some(found) = found else { continue };
            // Without a URL, the manifest still decides the protocol.
            found.target.address.clone_from(&target.address);
            found.target.http_path = target.http_path.clone().or(found.target.http_path.take());
        }
        for (index, delivery) in plan.deliveries.iter().enumerate() {
            let pb::PutSubscription {
                name,
                streams,
                parking,
                ..
            } = &delivery.subscription;
            delivery
                .check(args.expose)
                .with_context(|| format!("subscription {name}"))?;
            plan.deliveries
                .iter()
                .take(index)
                .try_for_each(|other| delivery.check_beside(other))?;
            for stream in streams.iter().chain(parking.as_ref().map(|it| &it.stream)) {
                plan.streams.entry(stream.parse()?).or_default();
            }
        }
        let outboxes = args.outboxes.to_configs()?;
        for stream in outboxes.into_iter().flat_map(|it| it.streams) {
            plan.streams.entry(stream).or_default();
        }
        Ok(plan)
    }

    /// Returns a warning if `--park-to` applies to several subscriptions.
    pub(super) fn shared_parking_warning(&self) -> Option<String> {
        let of_flags = self.deliveries.iter().filter(|it| !it.has_manifest);
        let mut targets = of_flags.filter_map(|it| it.subscription.parking.as_ref());
        let stream = &targets.nth(1)?.stream;
        Some(format!(
            "warning: --park-to applies to every --subscribe, so delivering {stream} repeats the \
             records of other subscriptions; give each subscription its own parking stream with \
             --file"
        ))
    }

    /// Returns the streams of `--outbox` that the manifests lack, if there are any manifests.
    pub(super) fn undeclared_outbox_streams(
        &self,
        args: &PlanArgs,
    ) -> anyhow::Result<Vec<StreamName>> {
        let outboxes = args.outboxes.to_configs()?.into_iter();
        let mut streams: BTreeSet<_> = outboxes.flat_map(|it| it.streams).collect();
        let is_undeclared = |stream: &_| self.streams.get(stream).is_none_or(Option::is_none);
        streams.retain(|stream| !args.files.is_empty() && is_undeclared(stream));
        Ok(streams.into_iter().collect())
    }

    /// Fails if a `--target` has no subscription. After a reload, that is only worth a warning.
    pub(super) fn check_targets(&self, args: &PlanArgs) -> anyhow::Result<()> {
        for (name, _) in &args.targets {
            let is_used = self.delivery(name).is_some();
            ensure!(is_used, "--target: no subscription is named {name}");
        }
        Ok(())
    }

    /// Fails if a subscription of an `earlier` plan has another name now, which may be half typed.
    pub(super) fn check_no_rename(&self, earlier: &Self) -> anyhow::Result<()> {
        for new in &self.deliveries {
            let name = &new.subscription.name;
            let mut others = earlier
                .deliveries
                .iter()
                .filter(|it| it.subscription.name != *name);
            if let Some(old) = others.find(|it| it.common_stream(new).is_some()) {
                bail!(
                    "a reload does not rename subscription {} to {name}, because its application \
                     would get all records again; restart if you want that",
                    old.subscription.name
                );
            }
        }
        Ok(())
    }

    pub(super) fn delivery(&self, name: &str) -> Option<&Delivery> {
        self.deliveries
            .iter()
            .find(|it| it.subscription.name == name)
    }

    /// Returns the subscriptions as the pusher needs them.
    pub(super) fn routes(&self) -> Vec<pyramid_pusher::config::Subscription> {
        let route = |Delivery {
                         subscription,
                         target,
                         ..
                     }: &Delivery| {
            let name = subscription.name.clone();
            let application = target.clone();
            pyramid_pusher::config::Subscription { name, application }
        };
        self.deliveries.iter().map(route).collect()
    }
}

impl Delivery {
    fn check(&self, is_exposed: bool) -> anyhow::Result<()> {
        let Self {
            subscription,
            target,
            ..
        } = self;
        ensure!(
            is_exposed || is_loopback(&target.address),
            "{target} is not a loopback address; pass --expose to push there without TLS"
        );
        ensure!(
            !subscription.at_least_once || target.http_path.is_some(),
            "--at-least-once needs an HTTP target, such as http://{target}/"
        );
        let Some(pb::Parking { stream: parked, .. }) = &subscription.parking else {
            return Ok(());
        };
        for stream in &subscription.streams {
            ensure!(
                stream != parked,
                "it cannot park in its own stream {stream}; choose another"
            );
            ensure!(
                namespace(stream) == namespace(parked),
                "the parking stream {parked} must be in the same namespace as stream {stream}"
            );
        }
        Ok(())
    }

    /// Returns a stream that both push to the same application.
    fn common_stream(&self, other: &Self) -> Option<&String> {
        let mut streams = self.subscription.streams.iter();
        let common = streams.find(|it| other.subscription.streams.contains(it));
        common.filter(|_| self.target.to_string() == other.target.to_string())
    }

    fn check_beside(&self, other: &Self) -> anyhow::Result<()> {
        let name = &self.subscription.name;
        let other_name = &other.subscription.name;
        ensure!(
            name != other_name,
            "two subscriptions are named {name}; give each its own name, as in --subscribe \
             NAME:STREAM=TARGET"
        );
        if let Some(stream) = self.common_stream(other) {
            bail!(
                "subscriptions {other_name} and {name} both push stream {stream} to {}; give one \
                 of them another port with --target {name}=PORT",
                self.target
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Command {
        #[command(flatten)]
        args: PlanArgs,
    }

    /// Returns the routes of these flags as `NAME=TARGET`.
    fn routes(flags: &str) -> Option<String> {
        let args = Command::try_parse_from(format!("dev {flags}").split(' '))
            .ok()?
            .args;
        let plan = Plan::new(&args, Plan::default()).ok()?;
        let routes = plan.check_targets(&args).ok().map(|()| plan.routes())?;
        let routes = routes
            .iter()
            .map(|it| format!("{}={}", it.name, it.application));
        Some(routes.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn each_subscribe_flag_gets_a_subscription() {
        for (flags, expected) in [
            ("--subscribe a=b=1", "dev-a=b=127.0.0.1:1"),
            (
                "--subscribe shop/a=1 --park-to shop/p",
                "shop/dev-a=127.0.0.1:1",
            ),
            (
                "--subscribe a=1 --subscribe b:a=http://localhost:2 --target b=3",
                "dev-a=127.0.0.1:1 b=http://127.0.0.1:3/",
            ),
            (
                "--subscribe b:a=2 --subscribe a=1",
                "b=127.0.0.1:2 dev-a=127.0.0.1:1",
            ),
            ("--subscribe b:shop/a:1=1", "shop/b=127.0.0.1:1"),
            ("--subscribe shop/b:shop/a=1", "shop/b=127.0.0.1:1"),
            ("--subscribe a=billing:1 --expose", "dev-a=billing:1"),
        ] {
            assert_eq!(routes(flags).as_deref(), Some(expected));
        }
    }

    #[test]
    fn subscription_of_the_parking_stream_does_not_park() {
        let flags = "dev --subscribe a=1 --subscribe p=1 --park-to p";
        let plan = Plan::new(&Command::parse_from(flags.split(' ')).args, Plan::default()).unwrap();
        let parks: Vec<_> = plan
            .deliveries
            .iter()
            .map(|it| it.subscription.parking.is_some())
            .collect();
        assert_eq!(parks, [true, false]);
        assert_eq!(plan.shared_parking_warning(), None);
    }

    #[test]
    fn parking_stream_of_two_flags_gets_a_warning() {
        let flags = "dev --subscribe a=1 --subscribe b=1 --park-to p";
        let plan = Plan::new(&Command::parse_from(flags.split(' ')).args, Plan::default()).unwrap();
        let warning = plan.shared_parking_warning().unwrap();
        assert!(warning.contains("delivering p repeats"), "{warning}");
    }

    #[test]
    fn outbox_streams_are_compared_with_the_manifests() {
        let undeclared = |flags: &str| {
            let args = Command::parse_from(flags.split(' ')).args;
            let declared = ("a".parse().unwrap(), Some(pb::StreamSettings::default()));
            let manifests = Plan {
                streams: [declared].into(),
                ..Plan::default()
            };
            let plan = Plan::new(&args, manifests).unwrap();
            plan.undeclared_outbox_streams(&args).unwrap()
        };
        let typo: StreamName = "b".parse().unwrap();
        assert_eq!(undeclared("dev --outbox a,b --outbox-dir db -f m"), [typo]);
        assert!(undeclared("dev --outbox a,b --outbox-dir db").is_empty());
    }

    #[test]
    fn mistakes_are_refused() {
        for flags in [
            "--subscribe a",
            "--subscribe a=0",
            "--subscribe =1",
            "--subscribe a-*=1",
            "--subscribe a=billing:1",
            "--subscribe a=1 --subscribe b:a=1",
            "--subscribe a=1 --subscribe a=2",
            "--subscribe b:a=1 --subscribe b:c=2",
            "--subscribe :a=1",
            "--subscribe b:=1",
            "--subscribe a=1 --target b=2",
            "--subscribe a=1 --park-to a",
            "--subscribe shop/a=1 --park-to p",
            "--park-to p",
            "--at-least-once",
            "--subscribe a=1 --at-least-once",
            "--allow-host a",
        ] {
            assert_eq!(routes(flags), None, "{flags}");
        }
    }
}
