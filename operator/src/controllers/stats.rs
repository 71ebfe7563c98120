//! Numbers from the Writers: into status of Writers, Streams and Subscriptions; and the drift check.
//!
//! Two loops read what each Writer holds and what its pushers say: one for the Writers that answer quickly,
//! and one for the others, so that a slow Writer of one tenant holds up no other one. An object whose
//! declaration is not as it was put is looked at again. One loop settles what Writers hold of objects that
//! are gone. Each kind of object has a loop that writes its numbers, at a pace that the API server does not
//! feel: Writers and Subscriptions do not wait for Streams, which may be many.

mod delivery;
mod orphans;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use kube::runtime::reflector::ObjectRef;
use kube::{Resource, ResourceExt};
use parking_lot::Mutex;
use pyramid_crds::condition::{Truth, find, reasons, types};
use pyramid_crds::{Stream, Subscription};
use pyramid_protocol::pb::v1 as pb;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use self::delivery::{Delivery, delivery, number};
use crate::context::STATS_MANAGER;
use crate::controllers::cache::Kinds;
use crate::controllers::cache::declarations::{Kind, Name, StreamNumbers};
use crate::controllers::cache::retries::Failure;
use crate::controllers::cache::writers::{Founded, WriterName};
use crate::controllers::resolve::resolve;
use crate::controllers::status::{self, Present, Set, Verdict, log_time};
use crate::controllers::subscription::is_paused;
use crate::metrics::Controller;

/// Writers whose names are settled at the same time.
const CONCURRENCY: usize = 8;
/// A Writer that needs more time is asked apart from the others.
const QUICK: Duration = Duration::from_secs(5);
/// For how long it is.
const SLOW_FOR: Duration = Duration::from_secs(300);
/// Writers are asked at least this often. Unit: seconds.
const ASK_SECONDS_MAX: u32 = 10;

/// What the pushers of one Writer say.
type Pushers = Arc<Vec<pb::AttachedPusher>>;

/// What pushers say, by Writer; `None`: the Writer did not answer.
type Said = BTreeMap<WriterName, Option<Pushers>>;

/// The Writers that a loop asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lane {
    Quick,
    Slow,
}

impl Lane {
    /// Writers that are asked at the same time. An answer may take 50 MiB once it is decoded.
    fn concurrency(self) -> usize {
        match self {
            Self::Quick => 2,
            Self::Slow => 1,
        }
    }
}

/// How a Writer has answered.
#[derive(Clone, Copy, Debug, Default)]
struct History {
    /// When it was too slow for the others.
    slow: Option<Instant>,
    is_silent: bool,
    /// When its names were compared with the objects.
    checked: Option<Instant>,
}

impl History {
    fn lane(&self) -> Lane {
        let is_slow = self.slow.is_some_and(|at| at.elapsed() < SLOW_FOR);
        if is_slow { Lane::Slow } else { Lane::Quick }
    }
}

/// By Writer.
#[derive(Default)]
struct Histories(Mutex<HashMap<Founded, History>>);

impl Histories {
    /// The Writers of a lane, among all.
    fn of_lane(&self, lane: Lane, mut founded: Vec<Founded>) -> Vec<Founded> {
        let mut histories = self.0.lock();
        histories.retain(|writer, _| founded.contains(writer));
        founded.retain(|writer| histories.get(writer).map_or(Lane::Quick, History::lane) == lane);
        founded
    }

    /// Changes the history of a Writer.
    fn change<T>(&self, writer: &Founded, change: impl FnOnce(&mut History) -> T) -> T {
        let mut histories = self.0.lock();
        change(histories.entry(writer.clone()).or_default())
    }
}

/// Runs until `shutdown`.
pub(crate) async fn run(kinds: Arc<Kinds>, shutdown: CancellationToken) {
    let (tell, told) = watch::channel(Arc::default());
    let histories = Histories::default();
    tokio::select! {
        biased;
        () = shutdown.cancelled() => {}
        () = ask(&kinds, &histories, Lane::Quick, &tell) => {}
        () = ask(&kinds, &histories, Lane::Slow, &tell) => {}
        () = settle(&kinds) => {}
        () = write_subscriptions(&kinds, told.clone()) => {}
        () = write_writers(&kinds, told.clone()) => {}
        () = write_streams(&kinds, told) => {}
    }
}

async fn ask(kinds: &Kinds, histories: &Histories, lane: Lane, tell: &watch::Sender<Arc<Said>>) {
    let waits = kinds.context.settings.waits;
    let seconds = waits.stats_seconds.clamp(1, ASK_SECONDS_MAX);
    let mut ticks = interval(Duration::from_secs(seconds.into()));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let founded = kinds.founded();
        kinds.configured.retain(&founded);
        let writers = histories.of_lane(lane, founded.clone());
        if writers.is_empty() && lane == Lane::Slow {
            continue;
        }
        let answers: Vec<(Founded, Option<_>)> = futures::stream::iter(writers)
            .map(|writer| async move {
                let said = ask_in_time(kinds, histories, lane, &writer).await.ok()?;
                note(kinds, histories, &writer, said.is_some());
                Some((writer, said))
            })
            .buffer_unordered(lane.concurrency())
            .filter_map(std::future::ready)
            .collect()
            .await;
        tell.send_modify(|said| {
            let said = Arc::make_mut(said);
            said.retain(|name, _| founded.iter().any(|writer| writer.name == *name));
            said.extend(answers.into_iter().map(|(writer, answer)| (writer.name, answer)));
        });
    }
}

/// [`ask_one`], unless the Writer is too slow for its lane: then it is asked in the other one.
async fn ask_in_time(
    kinds: &Kinds,
    histories: &Histories,
    lane: Lane,
    writer: &Founded,
) -> Result<Option<Pushers>, Elapsed> {
    match lane {
        Lane::Slow => Ok(ask_one(kinds, writer).await),
        Lane::Quick => {
            let asked = timeout(QUICK, Box::pin(ask_one(kinds, writer))).await;
            asked.inspect_err(|_elapsed| {
                histories.change(writer, |history| history.slow = Some(Instant::now()));
            })
        }
    }
}

/// Draws the consequences of an answer, or of none.
fn note(kinds: &Kinds, histories: &Histories, writer: &Founded, has_answered: bool) {
    let drift = Duration::from_secs(kinds.context.settings.waits.drift_seconds.into());
    let (is_due, is_back) = histories.change(writer, |history| {
        let is_due = has_answered && history.checked.is_none_or(|at| at.elapsed() >= drift);
        if is_due {
            history.checked = Some(Instant::now());
        }
        (is_due, std::mem::replace(&mut history.is_silent, !has_answered) && has_answered)
    });
    if is_due {
        for name in orphans::suspects(kinds, writer) {
            kinds.gone.add(name);
        }
    }
    if has_answered {
        for name in orphans::to_purge(kinds, writer) {
            kinds.gone.add(name);
        }
    }
    if is_back {
        kinds.answers(&writer.name);
    }
}

/// One Writer: what it holds, and what its pushers say. `None`: it did not answer.
async fn ask_one(kinds: &Kinds, writer: &Founded) -> Option<Pushers> {
    let begun = Instant::now();
    let writers = &kinds.context.writers;
    let asked = async {
        let differs = kinds.configured.read(writers, writer).await?;
        let stats = writer.replica(writers)?.stats().await?;
        Ok::<_, crate::writer_client::Error>((differs, stats))
    };
    let asked = asked.await;
    kinds.context.metrics.reconciled(Controller::Stats, asked.is_ok(), begun.elapsed());
    match asked {
        Ok((differs, stats)) => {
            for name in differs {
                look_again(kinds, &name);
            }
            Some(Arc::new(stats.pushers))
        }
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(writer = %writer.name, error, "ask for numbers");
            None
        }
    }
}

fn look_again(kinds: &Kinds, name: &Name) {
    let Name { kind, namespace, name } = name;
    match kind {
        Kind::Stream => kinds.queues.streams.push(ObjectRef::new(name).within(namespace)),
        Kind::Subscription => {
            kinds.queues.subscriptions.push(ObjectRef::new(name).within(namespace));
        }
    }
}

async fn settle(kinds: &Kinds) {
    let mut late = Late::default();
    loop {
        let names = tokio::select! {
            names = kinds.gone.take() => names,
            names = late.due() => names,
            () = kinds.gone.tried_again() => {
                let names = late.all();
                for name in &names {
                    kinds.retries.reset(&gone_key(name));
                }
                names
            }
        };
        settle_all(kinds, names, &mut late).await;
    }
}

/// Writer by Writer, side by side: one that is silent holds up its own names only.
async fn settle_all(kinds: &Kinds, names: Vec<Name>, late: &mut Late) {
    let founded = kinds.founded();
    let mut by_writer: Vec<BoxFuture<'_, Vec<(Name, Duration)>>> = Vec::new();
    for writer in &founded {
        let held = names.iter().filter(|name| kinds.configured.holds(writer, name));
        let settle = move |name| settle_in(kinds, writer, name).boxed();
        by_writer.push(in_order(held.cloned().collect(), settle).boxed());
    }
    let left: Vec<_> =
        futures::stream::iter(by_writer).buffer_unordered(CONCURRENCY).collect().await;
    let mut left: BTreeMap<Name, Duration> = left.into_iter().flatten().collect();
    for name in names {
        match left.remove(&name) {
            Some(wait) => late.add(name, wait),
            None => kinds.retries.reset(&gone_key(&name)),
        }
    }
}

/// What kind of failure it was, and how long the name waits now.
async fn settle_in(kinds: &Kinds, writer: &Founded, name: Name) -> Result<(), (Failure, Duration)> {
    orphans::settle(kinds, writer, &name).await.map_err(|error| {
        let failure = error.failure();
        let wait = kinds.retries.failed(&gone_key(&name), failure);
        let error = &error as &dyn std::error::Error;
        tracing::warn!(%name, ?wait, error, "settle what is gone");
        (failure, wait)
    })
}

/// Tries one name after the other; answers with those that are left, and how long each waits. The
/// first that fails in passing is the last that is tried: whoever is silent is so for all of them.
async fn in_order<'a>(
    names: Vec<Name>,
    settle: impl Fn(Name) -> BoxFuture<'a, Result<(), (Failure, Duration)>>,
) -> Vec<(Name, Duration)> {
    let mut left = Vec::new();
    let mut names = names.into_iter();
    while let Some(name) = names.next() {
        let Err((failure, wait)) = settle(name.clone()).await else { continue };
        left.push((name, wait));
        if failure == Failure::Passing {
            left.extend(names.map(|name| (name, wait)));
            break;
        }
    }
    left
}

fn gone_key(name: &Name) -> String {
    format!("gone {:?} {name}", name.kind)
}

/// The pace of one loop that writes.
fn new_pace(kinds: &Kinds) -> Pace {
    Pace::new(Duration::from_secs(kinds.context.settings.waits.stats_seconds.into()))
}

async fn write_subscriptions(kinds: &Kinds, mut told: watch::Receiver<Arc<Said>>) {
    let mut pace = new_pace(kinds);
    while told.changed().await.is_ok() {
        let said = Arc::clone(&told.borrow_and_update());
        pace.tidy();
        for guarded in kinds.caches.subscriptions.state() {
            let Ok(subscription) = &guarded.0 else { continue };
            write_subscription(kinds, &mut pace, subscription, &said).await;
        }
    }
}

async fn write_writers(kinds: &Kinds, mut told: watch::Receiver<Arc<Said>>) {
    let mut pace = new_pace(kinds);
    while told.changed().await.is_ok() {
        pace.tidy();
        for founded in kinds.founded() {
            let Some(guarded) = kinds.writer(&founded.name) else { continue };
            let Ok(writer) = &guarded.0 else { continue };
            let Some(since_ms) = kinds.configured.unshipped_since_ms(&founded) else { continue };
            let status = json!(writer.status);
            let fields = vec![("recoveryPoint", json!(log_time(since_ms)))];
            write_numbers(kinds, &mut pace, writer, status, fields).await;
        }
    }
}

async fn write_streams(kinds: &Kinds, mut told: watch::Receiver<Arc<Said>>) {
    let mut pace = new_pace(kinds);
    while told.changed().await.is_ok() {
        told.mark_unchanged();
        pace.tidy();
        let founded = kinds.founded().into_iter().map(|writer| (writer.name.clone(), writer));
        let founded: BTreeMap<WriterName, Founded> = founded.collect();
        for guarded in kinds.caches.streams.state() {
            let Ok(stream) = &guarded.0 else { continue };
            write_stream(kinds, &mut pace, stream, &founded).await;
        }
    }
}

async fn write_stream(
    kinds: &Kinds,
    pace: &mut Pace,
    stream: &Stream,
    founded: &BTreeMap<WriterName, Founded>,
) {
    let own = stream.namespace().unwrap_or_default();
    let uid = stream.uid().unwrap_or_default();
    let Some(writer) = WriterName::bound_to(stream).and_then(|name| founded.get(&name)) else {
        return;
    };
    let name = Name::stream(&own, &stream.name_any());
    let Some(numbers) = kinds.configured.numbers(writer, &name, &uid) else { return };
    let status = json!(stream.status);
    write_numbers(kinds, pace, stream, status, stream_fields(numbers)).await;
}

/// Writes numbers into the status of an object, if they differ and it is time.
async fn write_numbers<K>(
    kinds: &Kinds,
    pace: &mut Pace,
    object: &K,
    status: Value,
    fields: Vec<(&'static str, Value)>,
) where
    K: Resource<DynamicType = ()>,
{
    let uid = object.uid().unwrap_or_default();
    if object.meta().deletion_timestamp.is_some() || !pace.is_due(&uid) {
        return;
    }
    let present = Present { object, status, conditions: &[] };
    let set = Set { manager: STATS_MANAGER, fields, types: &[], verdicts: &[] };
    if status::differs(&present, &set) {
        pace.take(&uid).await;
        let written = status::write(&kinds.context.client, &present, &set).await;
        note_failure(written, &object.namespace().unwrap_or_default(), &object.name_any());
    }
}

fn stream_fields(numbers: StreamNumbers) -> Vec<(&'static str, Value)> {
    vec![
        ("firstOffset", json!(number(numbers.first_offset))),
        ("nextOffset", json!(number(numbers.next_offset))),
        ("sizeBytes", json!(number(numbers.size_bytes))),
        ("recoveryPoint", json!(log_time(numbers.unshipped_since_ms))),
    ]
}

async fn write_subscription(
    kinds: &Kinds,
    pace: &mut Pace,
    subscription: &Subscription,
    said: &Said,
) {
    let own = subscription.namespace().unwrap_or_default();
    let uid = subscription.uid().unwrap_or_default();
    let status = subscription.status.as_ref();
    let conditions = status.map(|one| &*one.conditions).unwrap_or_default();
    let present = Present { object: subscription, status: json!(status), conditions };
    let full_name = format!("{own}/{}", subscription.name_any());
    let resolution = resolve(subscription, kinds);
    let (fields, verdict) = match resolution.writer().map(|writer| said.get(writer)) {
        Some(Some(Some(pushers))) => {
            let delivery = delivery(&full_name, is_paused(subscription), pushers);
            (delivery_fields(&delivery), delivery.delivering)
        }
        // What was known stays.
        Some(Some(None)) => {
            let text = "the Writer does not answer";
            let reason = reasons::ADMIN_UNREACHABLE;
            let verdict = Verdict::new(types::DELIVERING, Truth::Unknown, reason, text);
            (kept_fields(&present.status), verdict)
        }
        Some(None) | None => {
            let text = "nothing was heard of pushers yet";
            let verdict = Verdict::new(types::DELIVERING, Truth::Unknown, reasons::PENDING, text);
            (kept_fields(&Value::Null), verdict)
        }
    };
    let old = find(conditions, types::DELIVERING);
    let is_turn = old.is_none_or(|old| {
        old.status != verdict.truth.as_str()
            || old.reason != verdict.reason
            || old.observed_generation != subscription.metadata.generation
    });
    let verdicts = [verdict];
    let types = &[types::DELIVERING];
    let set = Set { manager: STATS_MANAGER, fields, types, verdicts: &verdicts };
    // A turn of things is told at once, numbers when it is their time.
    if (is_turn || pace.is_due(&uid)) && status::differs(&present, &set) {
        pace.take(&uid).await;
        let written = status::write(&kinds.context.client, &present, &set).await;
        note_failure(written, &own, &subscription.name_any());
    }
}

const DELIVERY_FIELDS: [&str; 3] = ["connectedPushers", "lagRecords", "streams"];

fn delivery_fields(delivery: &Delivery) -> Vec<(&'static str, Value)> {
    let streams = if delivery.streams.is_empty() { Value::Null } else { json!(delivery.streams) };
    let values = [json!(delivery.connected_pushers), json!(delivery.lag_records), streams];
    DELIVERY_FIELDS.into_iter().zip(values).collect()
}

fn kept_fields(status: &Value) -> Vec<(&'static str, Value)> {
    let value = |name| status.get(name).cloned().unwrap_or(Value::Null);
    DELIVERY_FIELDS.into_iter().map(|name| (name, value(name))).collect()
}

/// Numbers are written again anyway.
fn note_failure(written: Result<bool, kube::Error>, namespace: &str, name: &str) {
    if let Err(error) = written {
        let error = &error as &dyn std::error::Error;
        tracing::warn!(namespace, name, error, "write numbers");
    }
}

/// Names, and when they are due.
#[derive(Debug, Default)]
struct Late(BTreeMap<Name, Instant>);

impl Late {
    fn add(&mut self, name: Name, wait: Duration) {
        self.0.insert(name, Instant::now() + wait);
    }

    /// Takes what is due, as soon as there is something. Nothing is lost if it is dropped before.
    async fn due(&mut self) -> Vec<Name> {
        let Some(first) = self.0.values().min().copied() else {
            return std::future::pending().await;
        };
        sleep_until(first).await;
        let now = Instant::now();
        self.0.extract_if(.., |_, at| *at <= now).map(|(name, _)| name).collect()
    }

    /// Takes all.
    fn all(&mut self) -> Vec<Name> {
        std::mem::take(&mut self.0).into_keys().collect()
    }
}

/// Over all objects of one kind.
const WRITES_PER_SECOND_MAX: u32 = 10;

/// When which object was written last, and when the next one may be.
#[derive(Debug)]
struct Pace {
    /// Between two writes of one object.
    interval: Duration,
    /// By uid.
    written: HashMap<String, Instant>,
    next: Instant,
}

impl Pace {
    fn new(interval: Duration) -> Self {
        Self { interval, written: HashMap::new(), next: Instant::now() }
    }

    /// Whether the numbers of the object may be written again.
    fn is_due(&self, uid: &str) -> bool {
        self.written.get(uid).is_none_or(|at| at.elapsed() >= self.interval)
    }

    /// Waits for a free place among all writes, and takes it for this object.
    async fn take(&mut self, uid: &str) {
        sleep_until(self.next).await;
        let now = Instant::now();
        self.next = now + Duration::from_secs(1) / WRITES_PER_SECOND_MAX;
        self.written.insert(uid.to_owned(), now);
    }

    /// Forgets objects that may be written anyway.
    fn tidy(&mut self) {
        self.written.retain(|_, at| at.elapsed() < self.interval);
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use futures::FutureExt as _;
    use http::{Request, Response};
    use kube::client::Body;
    use kube::runtime::reflector::{self, Store};
    use kube::runtime::watcher::Event;
    use serde::de::DeserializeOwned;
    use tokio::sync::mpsc;
    use tokio::time::advance;

    use super::*;
    use crate::context::Context;
    use crate::controllers::cache::Caches;
    use crate::controllers::cache::declarations::Wanted;
    use crate::settings::Settings;

    fn store<K>(objects: Vec<Value>) -> Store<K>
    where
        K: Resource<DynamicType = ()> + Clone + DeserializeOwned + 'static,
    {
        let (store, mut writer) = reflector::store();
        for object in objects {
            writer.apply_watcher_event(&Event::Apply(serde_json::from_value(object).unwrap()));
        }
        store
    }

    fn object(kind: &str, name: &str, spec: &Value) -> Value {
        json!({
            "apiVersion": "pyramid.dev/v1alpha1",
            "kind": kind,
            "metadata": {"name": name, "namespace": "shop", "uid": name},
            "spec": spec,
        })
    }

    /// The Writer shop/w with these Streams, and a Subscription of the first one.
    fn kinds(client: kube::Client, names: &[String]) -> Kinds {
        let mut writer = object("Writer", "w", &json!({"objectStorage": {"bucket": "abc"}}));
        writer["status"] = json!({
            "clusterID": "00112233445566778899aabbccddeeff",
            "members": [{"name": "w-writer-0", "id": "1"}],
        });
        let bound = json!({"writerRef": {"name": "w"}});
        let streams = names.iter().map(|name| object("Stream", name, &bound));
        let spec = json!({"streams": [{"name": names[0]}]});
        let caches = Caches {
            streams: store(streams.collect()),
            subscriptions: store(vec![object("Subscription", "projector", &spec)]),
            writers: store(vec![writer]),
            namespaces: store(Vec::new()),
            bootstraps: store(Vec::new()),
        };
        let context = Context::for_tests(client, Settings::for_tests());
        let kinds = Kinds::new(Arc::new(context), caches, Arc::default());
        let founded = kinds.founded().remove(0);
        for name in names {
            let put = pb::PutStream {
                object: Some(pb::ObjectRef { uid: name.clone(), ..pb::ObjectRef::default() }),
                ..pb::PutStream::default()
            };
            let wanted = Wanted::stream(&put);
            let declared = wanted.declared(1, Some(StreamNumbers::default()));
            kinds.configured.put(&founded, &Name::stream("shop", name), wanted, declared);
        }
        kinds
    }

    #[tokio::test(start_paused = true)]
    async fn a_subscription_does_not_wait_for_a_thousand_streams() {
        let (sender, mut written) = mpsc::channel(4_096);
        let service = tower::service_fn(move |request: Request<Body>| {
            sender.try_send(request.uri().path().to_owned()).unwrap();
            // The answer has the form of the object that was sent.
            async move { Ok::<_, kube::Error>(Response::new(request.into_body())) }
        });
        let names: Vec<String> = (0..1_000).map(|number| format!("s{number}")).collect();
        let kinds = kinds(kube::Client::new(service, "shop"), &names);
        let writer = WriterName { namespace: "shop".to_owned(), name: "w".to_owned() };
        let (tell, told) = watch::channel(Arc::<Said>::default());
        let test = async {
            for _ in 0..2 {
                tell.send(Arc::new([(writer.clone(), Some(Arc::default()))].into())).unwrap();
                let start = Instant::now();
                for kind in ["/subscriptions/", "/streams/"] {
                    while !written.recv().await.unwrap().contains(kind) {}
                }
                // Ten Streams are written in a second.
                assert!(start.elapsed() < Duration::from_secs(10), "{:?}", start.elapsed());
            }
        };
        tokio::select! {
            () = test => {}
            () = write_subscriptions(&kinds, told.clone()) => panic!("it ends"),
            () = write_streams(&kinds, told) => panic!("it ends"),
        }
    }

    #[test]
    fn a_stream_is_as_large_as_its_chunks_and_what_is_not_shipped() {
        let info = pb::StreamInfo {
            first_offset: 3,
            next_offset: 9,
            chunk_bytes: 100,
            live_bytes: 20,
            unshipped_since_ms: 1_893_456_000_000,
            ..pb::StreamInfo::default()
        };
        let expected = vec![
            ("firstOffset", json!(3)),
            ("nextOffset", json!(9)),
            ("sizeBytes", json!(120)),
            ("recoveryPoint", json!("2030-01-01T00:00:00Z")),
        ];
        assert_eq!(stream_fields(StreamNumbers::from(&info)), expected);
        let most = pb::StreamInfo { chunk_bytes: u64::MAX, live_bytes: 1, ..info };
        let most = StreamNumbers::from(&most);
        assert_eq!(stream_fields(most)[2], ("sizeBytes", json!(i64::MAX)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_writer_is_asked_apart_from_the_others_for_a_while() {
        let writer = |name: &str| Founded {
            name: WriterName { namespace: "shop".to_owned(), name: name.to_owned() },
            cluster_id: [7; 16],
            ordinal: 0,
        };
        let histories = Histories::default();
        let all = || vec![writer("quick"), writer("slow")];
        histories.change(&writer("slow"), |history| history.slow = Some(Instant::now()));
        let lanes = || [Lane::Quick, Lane::Slow].map(|lane| histories.of_lane(lane, all()));
        assert_eq!(lanes(), [vec![writer("quick")], vec![writer("slow")]]);
        tokio::time::advance(SLOW_FOR).await;
        assert_eq!(lanes(), [all(), vec![]]);
    }

    #[tokio::test]
    async fn one_call_that_fails_in_passing_is_the_last_for_its_writer() {
        const WAIT: Duration = Duration::from_secs(7);
        let names = ["a", "b", "c"].map(|name| Name::stream("shop", name));
        let tried = async |failure: Failure| {
            let tried = Mutex::new(Vec::new());
            let left = in_order(names.to_vec(), |name| {
                let answer = if name == names[1] { Err((failure, WAIT)) } else { Ok(()) };
                tried.lock().push(name);
                ready(answer).boxed()
            })
            .await;
            (tried.into_inner(), left)
        };
        let [_, b, c] = &names;
        let waits = |names: &[&Name]| names.iter().map(|&name| (name.clone(), WAIT)).collect();
        assert_eq!(tried(Failure::Passing).await, (names[..2].to_vec(), waits(&[b, c])));
        assert_eq!(tried(Failure::Lasting).await, (names.to_vec(), waits(&[b])));
    }

    #[test]
    fn numbers_of_a_writer_that_does_not_answer_stay() {
        let status = json!({"connectedPushers": 2, "lagRecords": 7, "observedGeneration": 1});
        let expected = vec![
            ("connectedPushers", json!(2)),
            ("lagRecords", json!(7)),
            ("streams", Value::Null),
        ];
        assert_eq!(kept_fields(&status), expected);
    }

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn each_name_is_due_at_its_own_time() {
        let [a, b] = ["a", "b"].map(|name| Name::stream("shop", name));
        let mut late = Late::default();
        late.add(a.clone(), 300 * SECOND);
        late.add(b.clone(), SECOND);
        advance(SECOND - Duration::from_millis(1)).await;
        assert_eq!(late.due().now_or_never(), None);
        let begun = Instant::now();
        assert_eq!(late.due().await, [b]);
        assert_eq!(begun.elapsed(), Duration::from_millis(1));
        assert_eq!(late.due().now_or_never(), None);
        assert_eq!(late.all(), [a]);
        assert_eq!(late.due().now_or_never(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn ten_writes_a_second_are_made_and_no_more() {
        let mut pace = Pace::new(Duration::from_secs(30));
        let begun = Instant::now();
        for n in 0..11 {
            pace.take(&n.to_string()).await;
        }
        let took = begun.elapsed();
        assert!(took >= Duration::from_secs(1) && took < Duration::from_millis(1_050), "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_object_is_due_again_after_the_interval() {
        let mut pace = Pace::new(Duration::from_secs(30));
        assert!(pace.is_due("a"));
        pace.take("a").await;
        advance(Duration::from_millis(29_999)).await;
        pace.tidy();
        assert!(!pace.is_due("a") && pace.is_due("b"));
        advance(Duration::from_millis(1)).await;
        assert!(pace.is_due("a"));
    }
}
