//! `pyramid sub`: subscriptions, and how far their applications are.
//!
//! A Writer tells what its pushers report; on a cluster the operator keeps that in the status of each
//! object ([`objects`]).

use anyhow::{Context, bail};
use clap::Subcommand;
use pyramid_protocol::pb::v1 as pb;
use serde_json::{Value, json};

use crate::admin::refused;
use crate::backend::{Place, Places};
use crate::connection::Target;
use crate::output::{Format, Output, counted, table};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    places: Places,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show how far the applications of subscriptions are.
    Status(StatusArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid sub status
  pyramid sub status dev-orders --output json | jq '.pushers[].streams[].lag'

ACCEPTED is what the application has stored, LAG how many records the stream has behind it. PUSHING
and WAITING are well. RETRYING: the application accepts no records; the line shows for how long, how
many are pushed now, and the records and error of the last push that failed. A state that begins with
HALTED needs a person: see docs/push-protocol.md. The Writer tells of at most 1000 streams.
On a cluster this is the status of the Subscriptions in the namespace. Each shows ten streams at most:
halted ones first, then those that are RETRYING, then those that are furthest behind.")]
struct StatusArgs {
    /// Only this subscription. Under `pyramid dev --subscribe STREAM=PORT` it is dev-STREAM.
    #[arg(value_name = "NAME")]
    name: Option<String>,
}

/// Does what was asked.
///
/// # Errors
///
/// There is no such subscription, or nobody tells of them.
pub(crate) async fn run(args: Args, output: &mut Output) -> anyhow::Result<()> {
    let Args { places, command: Command::Status(StatusArgs { name }) } = args;
    let mut subscriptions = match places.place()? {
        Place::Writer(target) => of_writer(&target).await?,
        Place::Cluster(cluster) => cluster.open().await?.list_subscriptions().await?,
    };
    if let Some(name) = name {
        subscriptions.retain(|one| one.name == name);
        if subscriptions.is_empty() {
            bail!("there is no subscription {name}; `pyramid sub status` shows all");
        }
    }
    match output.format() {
        Format::Json => subscriptions.iter().try_for_each(|one| output.json(&one.to_json()))?,
        Format::Text => to_text(&subscriptions).iter().try_for_each(|line| output.line(line))?,
    }
    output.flush()
}

/// Those of a Writer, with what their pushers report now.
async fn of_writer(target: &Target) -> anyhow::Result<Vec<Subscription>> {
    let mut admin = target.admin().await?;
    let declared = admin.configured("subscription").await?;
    let request = pb::WatchStatsRequest { interval_ms: 0 };
    let mut stats = admin.calls.watch_stats(request).await.map_err(refused)?.into_inner();
    let stats = stats.message().await.map_err(refused)?.context("the Writer gave no answer")?;
    let with_pushers =
        |object: pb::ConfiguredObject| Subscription::new(object.name, &stats.pushers);
    Ok(declared.into_iter().map(with_pushers).collect())
}

/// A subscription with the pushers that are attached to it.
pub(crate) struct Subscription {
    name: String,
    pushers: Vec<Pusher>,
    /// Of all of it.
    message: String,
}

struct Pusher {
    pod: String,
    /// Nobody says it of a cluster.
    version: Option<String>,
    places: Vec<Position>,
}

/// Where the application of a pusher is in a stream.
struct Position {
    stream: String,
    state: Option<String>,
    accepted: Option<u64>,
    next: Option<u64>,
    message: String,
    retry: Option<Retry>,
}

/// The application accepts no record. The status of a Subscription does not have this.
struct Retry {
    seconds: u64,
    /// Records in the newest push; 0: none was pushed yet.
    push_records: u64,
}

impl Subscription {
    fn new(name: String, attached: &[pb::AttachedPusher]) -> Self {
        let pushers = attached.iter().filter_map(|pusher| {
            let hello = pusher.hello.as_ref().filter(|hello| hello.subscription == name)?;
            Some(Pusher {
                pod: hello.pod.clone(),
                version: Some(hello.version.clone()),
                places: pusher.streams.iter().filter_map(Position::new).collect(),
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
                "streams": pusher.places.iter().map(Position::to_json).collect::<Vec<_>>(),
            })
        });
        let pushers: Vec<_> = pushers.collect();
        json!({ "name": self.name, "pushers": pushers, "message": self.message })
    }

    /// Cells of the table, each row with its message. That of the subscription has a row of its own.
    fn rows(&self) -> Vec<(Vec<String>, String)> {
        let row = |pod: &str, stream: &str, rest: [String; 4]| -> Vec<String> {
            let texts = [self.name.as_str(), pod, stream].map(ToOwned::to_owned);
            texts.into_iter().chain(rest).collect()
        };
        let nothing = || ["-"; 4].map(ToOwned::to_owned);
        let mut rows = Vec::new();
        if self.pushers.is_empty() || !self.message.is_empty() {
            rows.push((row("-", "-", nothing()), self.message.clone()));
        }
        for Pusher { pod, places, .. } in &self.pushers {
            if places.is_empty() {
                rows.push((row(pod, "-", nothing()), "has no stream yet".to_owned()));
            }
            let of_place = |place: &Position| row(pod, &place.stream, place.cells());
            rows.extend(places.iter().map(|place| (of_place(place), place.remark())));
        }
        rows
    }
}

impl Position {
    fn new(stream: &pb::AttachedStream) -> Option<Self> {
        let report = stream.report.as_ref()?;
        let retry = (report.state() == pb::PushState::Retrying).then_some(Retry {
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

    /// What follows the cells of its row.
    fn remark(&self) -> String {
        let message = &self.message;
        match &self.retry {
            None => message.clone(),
            Some(Retry { seconds, push_records: 0 }) => format!("for {seconds} s: {message}"),
            Some(Retry { seconds, push_records }) => {
                let records = counted(*push_records, "record");
                format!("for {seconds} s, now with {records}; last error: {message}")
            }
        }
    }

    /// Records that the application does not have yet. Nobody can say if it is ahead: it has records of
    /// another stream of this name.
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
    let (cells, remarks): (Vec<_>, Vec<_>) = rows.unzip();
    let remarks = std::iter::once(String::new()).chain(remarks);
    let lines = table(4, &heading, &cells).into_iter().zip(remarks);
    lines.map(|(line, remark)| format!("{line}  {remark}").trim_end().to_owned()).collect()
}

#[cfg(not(feature = "kubernetes"))]
impl crate::cluster::Cluster {
    async fn list_subscriptions(&self) -> anyhow::Result<Vec<Subscription>> {
        match *self {}
    }
}

/// Subscriptions of a namespace, as the operator knows them.
#[cfg(feature = "kubernetes")]
mod objects {
    use std::collections::BTreeMap;

    use kube::Api;
    use kube::api::ListParams;
    use pyramid_crds::condition::{find, types};
    use pyramid_crds::subscription::SubscriptionStatus;

    use super::{Position, Pusher, Subscription};
    use crate::cluster::streams::reason;
    use crate::cluster::{Cluster, Right, explain};
    use crate::output::remark;

    impl Cluster {
        /// The subscriptions of the namespace.
        ///
        /// # Errors
        ///
        /// The cluster has no Pyramid, or the caller may not see them.
        pub(crate) async fn list_subscriptions(&self) -> anyhow::Result<Vec<Subscription>> {
            let namespace = &self.namespace;
            let api = Api::<pyramid_crds::Subscription>::namespaced(self.client.clone(), namespace);
            let found = match api.list(&ListParams::default()).await {
                Ok(found) => found.items,
                Err(error) => return Err(explain(self, &error, &Right::VIEW, namespace).await),
            };
            if found.is_empty() {
                remark(&format!("namespace {namespace} has no subscriptions"));
            }
            Ok(found.iter().map(Subscription::from).collect())
        }
    }

    impl From<&pyramid_crds::Subscription> for Subscription {
        fn from(object: &pyramid_crds::Subscription) -> Self {
            let status = object.status.clone().unwrap_or_default();
            let message = message(&status);
            let mut by_pod = BTreeMap::<String, Vec<Position>>::new();
            for stream in status.streams {
                let number = |number: Option<i64>| number.and_then(|it| u64::try_from(it).ok());
                let (accepted, lag) = (number(stream.accepted_offset), number(stream.lag_records));
                let pod = stream.active_pod.unwrap_or_else(|| "-".to_owned());
                by_pod.entry(pod).or_default().push(Position {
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
                    .map(|(pod, places)| Pusher { pod, version: None, places })
                    .collect(),
                message,
            }
        }
    }

    /// What is wrong with the whole subscription. The message of a single stream is shown with the stream.
    fn message(status: &SubscriptionStatus) -> String {
        let ready = find(&status.conditions, types::READY);
        let delivering = find(&status.conditions, types::DELIVERING);
        let mut of_streams = status.streams.iter().filter_map(|stream| stream.message.as_deref());
        match [ready, delivering].into_iter().flatten().find(|one| one.status == "False") {
            Some(wrong) if of_streams.any(|message| wrong.message.ends_with(message)) => {
                String::new()
            }
            Some(wrong) => reason(wrong),
            None if ready.is_none() => "no operator has looked at it".to_owned(),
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
        fn each_stream_and_subscription_is_shown_with_what_is_wrong_with_it() {
            let place = |name: &str,
                         accepted: u64,
                         lag: u64,
                         state: &str,
                         message: Option<&str>| {
                json!({
                    "name": name, "namespace": "shop", "acceptedOffset": accepted, "lagRecords": lag,
                    "activePod": "a-0", "state": state, "message": message,
                })
            };
            let well = place("orders", 7, 3, "PUSHING", None);
            let error = "record at offset 2: no such item";
            let retrying = place("x", 2, 1, "RETRYING", Some(error));
            let of_x = format!("Stream shop/x in pod a-0: {error}");
            let ready = ("Ready", "True", "Ready", "");
            let unreachable = ("Delivering", "False", "ConsumerUnreachable", of_x.as_str());
            let not_found = ("Ready", "False", "StreamNotFound", "not there: shop/y");
            let no_pod = ("Delivering", "False", "NoConsumers", "no pod");
            let subscriptions = [
                object("a", &json!([well, retrying]), &[ready, unreachable]),
                object("b", &json!([well]), &[not_found]),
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
                "d             -       -            -                -     -    -  no operator has looked at it",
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
    fn a_stream_whose_records_are_not_accepted_is_shown_with_the_push() {
        let error = "record at offset 7: no such item";
        let mut stream = stream("orders", Some(7), Some(10), (pb::PushState::Retrying, error));
        let report = stream.report.as_mut().unwrap();
        (report.retrying_ms, report.push_records) = (61_999, 1);
        let attached = [pusher("a", "a-0", vec![stream])];
        let subscription = Subscription::new("a".to_owned(), &attached);
        let json = subscription.to_json();
        let place = &json["pushers"][0]["streams"][0];
        assert_eq!((&place["retrying_seconds"], &place["push_records"]), (&json!(61), &json!(1)));
        let expected = "a             a-0     orders  RETRYING         7    10    3  \
                        for 61 s, now with 1 record; last error: record at offset 7: no such item";
        assert_eq!(to_text(&[subscription])[1], expected);
    }

    #[test]
    fn each_stream_of_each_pusher_is_shown_with_what_is_behind_it() {
        let attached = [
            pusher(
                "a",
                "a-0",
                vec![
                    stream("orders", Some(7), Some(10), (pb::PushState::Pushing, "")),
                    stream("x", None, None, (pb::PushState::Retrying, "it does not answer")),
                ],
            ),
            pusher("b", "b-0", vec![]),
        ];
        let subscriptions =
            ["a", "b", "c"].map(|name| Subscription::new(name.to_owned(), &attached));
        let expected = [
            "SUBSCRIPTION  PUSHER  STREAM  STATE     ACCEPTED  NEXT  LAG",
            "a             a-0     orders  PUSHING          7    10    3",
            "a             a-0     x       RETRYING         -     -    -  for 0 s: it does not answer",
            "b             b-0     -       -                -     -    -  has no stream yet",
            "c             -       -       -                -     -    -  no pusher is attached",
        ];
        assert_eq!(to_text(&subscriptions), expected);
    }
}
