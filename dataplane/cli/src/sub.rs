//! `pyramid sub`: shows subscriptions and the progress of their applications, and manages those of
//! a Writer outside Kubernetes.
//!
//! A Writer returns what its pushers report. On a cluster, the operator copies these reports into
//! the status of each Subscription.

mod manage;

use anyhow::bail;
use clap::Subcommand;
use pyramid_protocol::pb::v1 as pb;
use serde_json::{Value, json};

use crate::backend::{Backend, BackendArgs};
use crate::connection::WriterTarget;
use crate::output::{Output, format_table, pluralize};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    backend: BackendArgs,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the state and lag of each subscription.
    Status(StatusArgs),
    /// Create or update a subscription of a Writer outside Kubernetes.
    Create(manage::CreateArgs),
    /// Delete a subscription of a Writer outside Kubernetes.
    #[command(visible_alias = "rm")]
    Remove(manage::RemoveArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sub status
  pyramid sub status dev-orders --output json | jq '.pushers[].streams[].lag'

ACCEPTED is the offset that the application has stored. LAG is the number of records that it has
not accepted yet.

States:
  ASKING     The pusher is querying the application for its position
  PUSHING    Records are being delivered
  WAITING    The application has accepted all records
  STANDBY    Another Pod holds the stream
  RETRYING   Pushes are failing; the row shows the last error
  HALTED_*   Delivery has stopped and needs manual intervention; the row shows the cause

At most 1000 streams are shown. On a Kubernetes cluster, at most 10 are shown per Subscription:
halted streams first, then retrying streams, then those with the highest lag.")]
struct StatusArgs {
    /// Show only this subscription. Subscriptions created by `pyramid dev --subscribe` are named
    /// dev-STREAM.
    #[arg(value_name = "NAME")]
    name: Option<String>,
}

pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    match args.command {
        Command::Status(StatusArgs { name }) => status(args.backend, name, output).await,
        Command::Create(create) => {
            manage::create(create, args.backend.admin().await?, output).await
        }
        Command::Remove(remove) => {
            manage::remove(remove, args.backend.admin().await?, output).await
        }
    }
}

async fn status(
    backend: BackendArgs,
    name: Option<String>,
    output: &mut Output,
) -> anyhow::Result<()> {
    let mut subscriptions = match backend.resolve()? {
        Backend::Writer(target) => list_from_writer(&target).await?,
        Backend::Cluster(cluster) => cluster.open().await?.list_subscriptions().await?,
    };
    if let Some(name) = name {
        subscriptions.retain(|one| one.name == name);
        if subscriptions.is_empty() {
            bail!("subscription {name} not found; list subscriptions with `pyramid sub status`");
        }
    }
    output.print_all(to_text(&subscriptions), subscriptions.iter().map(Subscription::to_json))
}

/// Returns the subscriptions of a Writer with the current reports of their pushers.
async fn list_from_writer(target: &WriterTarget) -> anyhow::Result<Vec<Subscription>> {
    let mut admin = target.admin().await?;
    let configured = admin.list_config("subscription").await?;
    let stats = admin.stats().await?;
    let to_subscription =
        |object: pb::ConfiguredObject| Subscription::new(object.name, &stats.pushers);
    Ok(configured.into_iter().map(to_subscription).collect())
}

/// A subscription and its attached pushers.
pub(crate) struct Subscription {
    name: String,
    pushers: Vec<PusherStatus>,
    /// A message about the subscription as a whole.
    message: String,
}

struct PusherStatus {
    pod: String,
    /// The pusher's version. It is `None` on a cluster, where the status does not include it.
    version: Option<String>,
    positions: Vec<StreamProgress>,
}

/// The progress of one application in one stream.
struct StreamProgress {
    stream: String,
    state: Option<String>,
    accepted: Option<u64>,
    next: Option<u64>,
    message: String,
    retry: Option<PushRetryInfo>,
}

/// Details about failing pushes. These are not available on a cluster.
struct PushRetryInfo {
    seconds: u64,
    /// The number of records in the latest push, or 0 if none has been pushed yet.
    push_records: u64,
}

impl Subscription {
    fn new(name: String, attached: &[pb::AttachedPusher]) -> Self {
        let pushers = attached.iter().filter_map(|pusher| {
            let hello = pusher.hello.as_ref().filter(|hello| hello.subscription == name)?;
            Some(PusherStatus {
                pod: hello.pod.clone(),
                version: Some(hello.version.clone()),
                positions: pusher.streams.iter().filter_map(StreamProgress::new).collect(),
            })
        });
        let pushers: Vec<_> = pushers.collect();
        let message = if pushers.is_empty() { "no pusher is attached" } else { "" };
        Self { name, pushers, message: message.to_owned() }
    }

    fn to_json(&self) -> Value {
        let pushers = self.pushers.iter().map(|pusher| {
            json!({
                "pod": pusher.pod,
                "version": pusher.version,
                "streams": pusher.positions.iter().map(StreamProgress::to_json).collect::<Vec<_>>(),
            })
        });
        let pushers: Vec<_> = pushers.collect();
        json!({ "name": self.name, "pushers": pushers, "message": self.message })
    }

    /// Returns the table rows with their messages. The subscription's message gets its own row.
    fn rows(&self) -> Vec<(Vec<String>, String)> {
        let row = |pod: &str, stream: &str, rest: [String; 4]| -> Vec<String> {
            let texts = [self.name.as_str(), pod, stream].map(ToOwned::to_owned);
            texts.into_iter().chain(rest).collect()
        };
        let dashes = || ["-"; 4].map(ToOwned::to_owned);
        let mut rows = Vec::new();
        if self.pushers.is_empty() || !self.message.is_empty() {
            rows.push((row("-", "-", dashes()), self.message.clone()));
        }
        for PusherStatus { pod, positions, .. } in &self.pushers {
            if positions.is_empty() {
                rows.push((row(pod, "-", dashes()), "no streams yet".to_owned()));
            }
            let position_row =
                |position: &StreamProgress| row(pod, &position.stream, position.cells());
            rows.extend(
                positions.iter().map(|position| (position_row(position), position.details())),
            );
        }
        rows
    }
}

impl StreamProgress {
    fn new(stream: &pb::AttachedStream) -> Option<Self> {
        let report = stream.report.as_ref()?;
        let retry = (report.state() == pb::PushState::Retrying).then_some(PushRetryInfo {
            seconds: report.retrying_ms / 1_000,
            push_records: report.push_records,
        });
        Some(Self {
            stream: report.stream.clone(),
            state: Some(report.state().as_str_name().to_owned()),
            accepted: report.accepted.map(|position| position.offset),
            next: stream.next_offset,
            message: report.message.clone(),
            retry,
        })
    }

    /// Returns the text that is printed after the last column.
    fn details(&self) -> String {
        let message = &self.message;
        match &self.retry {
            None => message.clone(),
            Some(PushRetryInfo { seconds, push_records: 0 }) => {
                format!("for {seconds} s: {message}")
            }
            Some(PushRetryInfo { seconds, push_records }) => {
                let records = pluralize(*push_records, "record");
                format!("for {seconds} s, pushing {records}; last error: {message}")
            }
        }
    }

    /// Returns the number of records that the application has not accepted. The lag is unknown if
    /// the application is ahead, which means that its position is in an earlier stream of this
    /// name.
    fn lag(&self) -> Option<u64> {
        self.next?.checked_sub(self.accepted?)
    }

    fn cells(&self) -> [String; 4] {
        let number = |number: Option<u64>| number.map_or("-".to_owned(), |it| it.to_string());
        let state = self.state.clone().unwrap_or_else(|| "-".to_owned());
        let [accepted, next, lag] = [self.accepted, self.next, self.lag()].map(number);
        [state, accepted, next, lag]
    }

    fn to_json(&self) -> Value {
        json!({
            "stream": self.stream,
            "state": self.state,
            "accepted_offset": self.accepted,
            "next_offset": self.next,
            "lag": self.lag(),
            "message": self.message,
            "retrying_seconds": self.retry.as_ref().map(|retry| retry.seconds),
            "push_records": self.retry.as_ref().map(|retry| retry.push_records),
        })
    }
}

fn to_text(subscriptions: &[Subscription]) -> Vec<String> {
    let heading = ["SUBSCRIPTION", "PUSHER", "STREAM", "STATE", "ACCEPTED", "NEXT", "LAG"];
    let rows = subscriptions.iter().flat_map(Subscription::rows);
    let (cells, details_column): (Vec<_>, Vec<_>) = rows.unzip();
    let details_column = std::iter::once(String::new()).chain(details_column);
    let lines = format_table(4, &heading, &cells).into_iter().zip(details_column);
    lines.map(|(line, details)| format!("{line}  {details}").trim_end().to_owned()).collect()
}

#[cfg(not(feature = "kubernetes"))]
impl crate::cluster::Cluster {
    async fn list_subscriptions(&self) -> anyhow::Result<Vec<Subscription>> {
        match *self {}
    }
}

/// Reads subscriptions from the status of Subscription objects.
#[cfg(feature = "kubernetes")]
mod objects {
    use std::collections::BTreeMap;

    use kube::Api;
    use kube::api::ListParams;
    use pyramid_crds::condition::{find, types};
    use pyramid_crds::subscription::SubscriptionStatus;

    use super::{PusherStatus, StreamProgress, Subscription};
    use crate::cluster::streams::format_condition;
    use crate::cluster::{ChartRole, Cluster, explain_api_error};
    use crate::output::print_notice;

    impl Cluster {
        /// Returns the subscriptions of the namespace.
        pub(super) async fn list_subscriptions(&self) -> anyhow::Result<Vec<Subscription>> {
            let namespace = &self.namespace;
            let api = Api::<pyramid_crds::Subscription>::namespaced(self.client.clone(), namespace);
            let found = match api.list(&ListParams::default()).await {
                Ok(found) => found.items,
                Err(error) => {
                    return Err(explain_api_error(self, &error, &ChartRole::VIEW, namespace).await);
                }
            };
            if found.is_empty() {
                print_notice(&format!("no subscriptions found in namespace {namespace}"));
            }
            Ok(found.iter().map(Subscription::from).collect())
        }
    }

    impl From<&pyramid_crds::Subscription> for Subscription {
        fn from(object: &pyramid_crds::Subscription) -> Self {
            let status = object.status.clone().unwrap_or_default();
            let message = message(&status);
            let mut by_pod = BTreeMap::<String, Vec<StreamProgress>>::new();
            for stream in status.streams {
                let number = |number: Option<i64>| number.and_then(|it| u64::try_from(it).ok());
                let (accepted, lag) = (number(stream.accepted_offset), number(stream.lag_records));
                let pod = stream.active_pod.unwrap_or_else(|| "-".to_owned());
                by_pod.entry(pod).or_default().push(StreamProgress {
                    stream: format!("{}/{}", stream.namespace, stream.name),
                    state: stream.state,
                    accepted,
                    next: accepted.zip(lag).map(|(accepted, lag)| accepted.saturating_add(lag)),
                    message: stream.message.unwrap_or_default(),
                    retry: None,
                });
            }
            let pushers = by_pod.into_iter();
            Self {
                name: object.metadata.name.clone().unwrap_or_default(),
                pushers: pushers
                    .map(|(pod, positions)| PusherStatus { pod, version: None, positions })
                    .collect(),
                message,
            }
        }
    }

    /// Returns the problem of the subscription as a whole, unless a stream's row already shows it.
    fn message(status: &SubscriptionStatus) -> String {
        let ready = find(&status.conditions, types::READY);
        let delivering = find(&status.conditions, types::DELIVERING);
        let mut stream_messages =
            status.streams.iter().filter_map(|stream| stream.message.as_deref());
        match [ready, delivering].into_iter().flatten().find(|one| one.status == "False") {
            Some(failing) if stream_messages.any(|message| failing.message.ends_with(message)) => {
                String::new()
            }
            Some(failing) => format_condition(failing),
            None if ready.is_none() => {
                "the operator has not reconciled the Subscription yet".to_owned()
            }
            None => String::new(),
        }
    }

    #[cfg(test)]
    mod tests {
        use serde_json::{Value, json};

        use super::*;
        use crate::sub::to_text;

        fn object(
            name: &str,
            streams: &Value,
            conditions: &[(&str, &str, &str, &str)],
        ) -> Subscription {
            let conditions = conditions.iter().map(|(kind, status, reason, message)| {
                json!({
                    "type": kind, "status": status, "reason": reason, "message": message,
                    "lastTransitionTime": "2030-01-01T00:00:00Z",
                })
            });
            let object: pyramid_crds::Subscription = serde_json::from_value(json!({
                "apiVersion": "pyramid.dev/v1alpha1",
                "kind": "Subscription",
                "metadata": {"namespace": "shop", "name": name},
                "spec": {"streams": [{"name": "orders"}]},
                "status": {"streams": streams, "conditions": conditions.collect::<Vec<_>>()},
            }))
            .unwrap();
            Subscription::from(&object)
        }

        #[test]
        fn problems_are_shown_per_stream_and_subscription() {
            let position = |name: &str,
                            accepted: u64,
                            lag: u64,
                            state: &str,
                            message: Option<&str>| {
                json!({
                    "name": name, "namespace": "shop", "acceptedOffset": accepted, "lagRecords": lag,
                    "activePod": "a-0", "state": state, "message": message,
                })
            };
            let healthy = position("orders", 7, 3, "PUSHING", None);
            let error = "record at offset 2: no such item";
            let retrying = position("x", 2, 1, "RETRYING", Some(error));
            let x_message = format!("Stream shop/x in pod a-0: {error}");
            let ready = ("Ready", "True", "Ready", "");
            let unreachable = ("Delivering", "False", "ConsumerUnreachable", x_message.as_str());
            let not_found = ("Ready", "False", "StreamNotFound", "not there: shop/y");
            let no_pod = ("Delivering", "False", "NoConsumers", "no pod");
            let subscriptions = [
                object("a", &json!([healthy, retrying]), &[ready, unreachable]),
                object("b", &json!([healthy]), &[not_found]),
                object("c", &json!([]), &[ready, no_pod]),
                object("d", &json!([]), &[]),
            ];
            let expected = [
                "SUBSCRIPTION  PUSHER  STREAM       STATE     ACCEPTED  NEXT  LAG",
                "a             a-0     shop/orders  PUSHING          7    10    3",
                "a             a-0     shop/x       RETRYING         2     3    1  record at offset 2: no such \
                 item",
                "b             -       -            -                -     -    -  StreamNotFound: not there: \
                 shop/y",
                "b             a-0     shop/orders  PUSHING          7    10    3",
                "c             -       -            -                -     -    -  NoConsumers: no pod",
                "d             -       -            -                -     -    -  the operator \
                 has not reconciled the Subscription yet",
            ];
            assert_eq!(to_text(&subscriptions), expected);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pusher(
        subscription: &str,
        pod: &str,
        streams: Vec<pb::AttachedStream>,
    ) -> pb::AttachedPusher {
        let hello = pb::AttachHello {
            subscription: subscription.to_owned(),
            pod: pod.to_owned(),
            ..pb::AttachHello::default()
        };
        pb::AttachedPusher { hello: Some(hello), streams }
    }

    fn stream(
        name: &str,
        accepted: Option<u64>,
        next_offset: Option<u64>,
        (state, message): (pb::PushState, &str),
    ) -> pb::AttachedStream {
        let position = |offset| pb::Position { stream_id: 7, epoch: 1, offset };
        let report = pb::StreamReport {
            stream: name.to_owned(),
            accepted: accepted.map(position),
            state: state.into(),
            message: message.to_owned(),
            ..pb::StreamReport::default()
        };
        pb::AttachedStream { report: Some(report), next_offset }
    }

    #[test]
    fn retrying_stream_shows_duration_and_push_size() {
        let error = "record at offset 7: no such item";
        let mut stream = stream("orders", Some(7), Some(10), (pb::PushState::Retrying, error));
        let report = stream.report.as_mut().unwrap();
        (report.retrying_ms, report.push_records) = (61_999, 1);
        let attached = [pusher("a", "a-0", vec![stream])];
        let subscription = Subscription::new("a".to_owned(), &attached);
        let json = subscription.to_json();
        let position = &json["pushers"][0]["streams"][0];
        assert_eq!(
            (&position["retrying_seconds"], &position["push_records"]),
            (&json!(61), &json!(1))
        );
        let expected = "a             a-0     orders  RETRYING         7    10    3  \
                        for 61 s, pushing 1 record; last error: record at offset 7: no such item";
        assert_eq!(to_text(&[subscription])[1], expected);
    }

    #[test]
    fn table_has_a_row_per_pusher_and_stream() {
        let attached = [
            pusher(
                "a",
                "a-0",
                vec![
                    stream("orders", Some(7), Some(10), (pb::PushState::Pushing, "")),
                    stream("x", None, None, (pb::PushState::Retrying, "connection refused")),
                ],
            ),
            pusher("b", "b-0", vec![]),
        ];
        let subscriptions =
            ["a", "b", "c"].map(|name| Subscription::new(name.to_owned(), &attached));
        let expected = [
            "SUBSCRIPTION  PUSHER  STREAM  STATE     ACCEPTED  NEXT  LAG",
            "a             a-0     orders  PUSHING          7    10    3",
            "a             a-0     x       RETRYING         -     -    -  for 0 s: connection refused",
            "b             b-0     -       -                -     -    -  no streams yet",
            "c             -       -       -                -     -    -  no pusher is attached",
        ];
        assert_eq!(to_text(&subscriptions), expected);
    }
}
