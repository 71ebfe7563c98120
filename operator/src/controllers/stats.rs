//! The controller that writes the statistics from [`poll`](super::poll) to the status of Writers,
//! Streams and Subscriptions.
//!
//! Each kind has its own rate-limited loop, so that Writers and Subscriptions are not delayed by a
//! large number of Streams.

pub(super) mod delivery;
mod outboxes;
mod subscriptions;
mod warnings;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use kube::core::DeserializeGuard;
use kube::runtime::reflector::ObjectRef;
use kube::{Resource, ResourceExt};
use pyramid_crds::Stream;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use self::delivery::to_i64;
use self::outboxes::write_outboxes;
use self::subscriptions::write_subscriptions;
pub(super) use self::subscriptions::{WriterReport, WriterReports};
use crate::controllers::cache::Cache;
use crate::controllers::cache::declarations::{ObjectKey, scan_pause};
use crate::controllers::cache::queue::{Requeue, WorkQueue};
use crate::controllers::cache::stream_stats::StreamStats;
use crate::controllers::cache::writers::{WriterName, WriterTarget};
use crate::kubernetes::STATS_MANAGER;
use crate::status::{self, CurrentStatus, StatusUpdate, log_time};

/// Runs until `shutdown`, or until the sender of the reports is dropped.
pub(crate) async fn run(
    cache: Arc<Cache>,
    receiver: watch::Receiver<Arc<WriterReports>>,
    shutdown: CancellationToken,
) {
    tokio::select! {
        biased;
        () = shutdown.cancelled() => {}
        () = write_subscriptions(&cache, receiver.clone()) => {}
        () = write_outboxes(&cache, receiver.clone()) => {}
        () = write_writers(&cache, receiver.clone()) => {}
        () = write_streams(&cache, receiver) => {}
    }
}

fn new_throttle(cache: &Cache) -> WriteThrottle {
    WriteThrottle::new(Duration::from_secs(
        cache.context.settings.waits.stats_seconds.into(),
    ))
}

async fn write_writers(cache: &Cache, mut receiver: watch::Receiver<Arc<WriterReports>>) {
    let mut throttle = new_throttle(cache);
    while receiver.changed().await.is_ok() {
        throttle.prune();
        for bootstrapped in cache.bootstrapped_writers() {
            let Some(guarded) = cache.writer(&bootstrapped.name) else {
                continue;
            };
            let Ok(writer) = &guarded.0 else { continue };
            let Some(since_ms) = cache.declarations.recovery_point_ms(&bootstrapped) else {
                continue;
            };
            let since_ms = shown_point_ms(cache, &bootstrapped, since_ms);
            let status = json!(writer.status);
            let fields = vec![("recoveryPointTime", json!(log_time(since_ms)))];
            write_stats(cache, &mut throttle, writer, status, fields).await;
        }
    }
}

/// Writes the statistics of Streams. A backlog can last for hours, so namespaces take turns and
/// each Stream is read again when its turn comes.
///
/// Writes pause during a relist. The API server retains 75 s of events, or the last 100, so after a
/// longer list they would keep the watch from starting, and the list would be repeated forever.
async fn write_streams(cache: &Cache, mut receiver: watch::Receiver<Arc<WriterReports>>) {
    let queue = WorkQueue::<DeserializeGuard<Stream>>::default();
    let find = async {
        while receiver.changed().await.is_ok() {
            let writers = writers_by_name(cache);
            let streams = cache.stores.streams.state();
            let pause = scan_pause(streams.len());
            for guarded in streams {
                let Ok(stream) = &guarded.0 else { continue };
                if changed_stats(cache, stream, &writers).is_some() {
                    queue.push(ObjectRef::from_obj(&*guarded));
                }
                consume_budget().await;
            }
            sleep(pause).await;
        }
    };
    let write = async {
        let mut throttle = new_throttle(cache);
        let mut is_listing = cache.is_listing_streams.subscribe();
        loop {
            let name = queue.next().await;
            // This cannot fail, because the cache owns the sender.
            drop(is_listing.wait_for(|is_listing| !is_listing).await);
            if let Some(guarded) = cache.stores.streams.get(&name)
                && let Ok(stream) = &guarded.0
                && let Some(numbers) = changed_stats(cache, stream, &writers_by_name(cache))
            {
                let status = json!(stream.status);
                let fields = stream_fields(&numbers);
                throttle.prune();
                write_stats(cache, &mut throttle, stream, status, fields).await;
            }
            queue.finish(name, Requeue::OnChange);
        }
    };
    tokio::select! {
        biased;
        () = write => {}
        () = find => {}
    }
}

fn writers_by_name(cache: &Cache) -> BTreeMap<WriterName, WriterTarget> {
    cache
        .bootstrapped_writers()
        .into_iter()
        .map(|writer| (writer.name.clone(), writer))
        .collect()
}

/// Returns the statistics of a Stream if its status shows different ones.
fn changed_stats(
    cache: &Cache,
    stream: &Stream,
    writers: &BTreeMap<WriterName, WriterTarget>,
) -> Option<StreamStats> {
    let writer = writers.get(&WriterName::from_stream(stream)?)?;
    let name = ObjectKey::stream(stream.metadata.namespace.as_deref()?, &stream.name_any());
    let numbers =
        cache
            .declarations
            .stream_stats(writer, &name, stream.metadata.uid.as_deref()?)?;
    let recovery_point_ms = shown_point_ms(cache, writer, numbers.recovery_point_ms);
    let numbers = StreamStats {
        recovery_point_ms,
        ..numbers
    };
    let is_shown = stream.status.as_ref().is_some_and(|status| {
        let current = [
            numbers.first_offset,
            numbers.next_offset,
            numbers.size_bytes,
        ];
        [status.first_offset, status.next_offset, status.size_bytes]
            == current.map(to_i64).map(Some)
            && status.recovery_point_time == log_time(numbers.recovery_point_ms)
            && status.erasure.as_ref() == numbers.erasure.as_deref()
    });
    (!is_shown).then_some(numbers)
}

/// How long after the archive interval a change is late, as in the alert.
const ARCHIVE_DELAY_SECONDS_MAX: u64 = 60;
/// The Writer's default archive interval.
const ARCHIVE_INTERVAL_SECONDS: u64 = 2;

/// Returns the recovery point if the archive is late, and otherwise 0. A time in the status ages
/// until the next update, so a punctual archive would look late.
fn shown_point_ms(cache: &Cache, writer: &WriterTarget, point_ms: u64) -> u64 {
    if point_ms == 0 {
        return 0;
    }
    let object = cache.writer(&writer.name);
    let interval_seconds = object.and_then(|it| {
        it.0.as_ref()
            .ok()?
            .spec
            .object_store
            .archive_interval_seconds
    });
    // The statistics of a large Writer can be a minute old, so the current time proves nothing.
    let age_ms = cache
        .declarations
        .listed_at_ms(writer)
        .saturating_sub(point_ms);
    if is_archive_late(age_ms, interval_seconds) {
        point_ms
    } else {
        0
    }
}

fn is_archive_late(age_ms: u64, interval_seconds: Option<i32>) -> bool {
    let interval_seconds =
        interval_seconds.map_or(ARCHIVE_INTERVAL_SECONDS, |it| it.unsigned_abs().into());
    age_ms > (interval_seconds + ARCHIVE_DELAY_SECONDS_MAX) * 1_000
}

/// Writes statistics to an object's status if they have changed and the throttle allows it.
async fn write_stats<K: Resource<DynamicType = ()>>(
    cache: &Cache,
    throttle: &mut WriteThrottle,
    object: &K,
    status: Value,
    fields: Vec<(&'static str, Value)>,
) {
    let uid = object.uid().unwrap_or_default();
    if object.meta().deletion_timestamp.is_some() || !throttle.is_due(&uid) {
        return;
    }
    let current = CurrentStatus {
        object,
        status,
        conditions: &[],
    };
    let update = StatusUpdate {
        manager: STATS_MANAGER,
        fields,
        types: &[],
        desired: &[],
    };
    if status::would_change(&current, &update) {
        throttle.take(&uid).await;
        let written = status::write(&cache.context.client, &current, &update).await;
        log_failure(
            written,
            &object.namespace().unwrap_or_default(),
            &object.name_any(),
        );
    }
}

fn stream_fields(numbers: &StreamStats) -> Vec<(&'static str, Value)> {
    vec![
        ("firstOffset", json!(to_i64(numbers.first_offset))),
        ("nextOffset", json!(to_i64(numbers.next_offset))),
        ("sizeBytes", json!(to_i64(numbers.size_bytes))),
        (
            "recoveryPointTime",
            json!(log_time(numbers.recovery_point_ms)),
        ),
        ("erasure", json!(numbers.erasure)),
    ]
}

/// Logs a failed update. It needs no retry, because the next poll writes the statistics again.
fn log_failure(written: Result<bool, kube::Error>, namespace: &str, name: &str) {
    if let Err(error) = written {
        let error = &error as &dyn std::error::Error;
        tracing::warn!(
            namespace,
            name,
            error,
            "failed to update the statistics in the object's status"
        );
    }
}

/// The rate limit for status updates across all objects of one kind.
const WRITES_PER_SECOND_MAX: u32 = 10;

/// Limits the rate of status updates, both per object and overall.
#[derive(Debug)]
struct WriteThrottle {
    /// The minimum interval between two updates of one object.
    interval: Duration,
    /// The time of each object's last update, by UID.
    last_write_at: HashMap<String, Instant>,
    next: Instant,
}

impl WriteThrottle {
    fn new(interval: Duration) -> Self {
        Self {
            interval,
            last_write_at: HashMap::new(),
            next: Instant::now(),
        }
    }

    fn is_due(&self, uid: &str) -> bool {
        self.last_write_at
            .get(uid)
            .is_none_or(|at| at.elapsed() >= self.interval)
    }

    /// Waits for the next slot of the overall rate limit and records an update of the object.
    async fn take(&mut self, uid: &str) {
        sleep_until(self.next).await;
        let now = Instant::now();
        self.next = now + Duration::from_secs(1) / WRITES_PER_SECOND_MAX;
        self.last_write_at.insert(uid.to_owned(), now);
    }

    /// Forgets the objects whose interval has elapsed.
    fn prune(&mut self) {
        self.last_write_at
            .retain(|_, at| at.elapsed() < self.interval);
    }
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use kube::client::Body;
    use pyramid_protocol::pb::v1 as pb;
    use tokio::sync::mpsc;
    use tokio::time::{advance, timeout};

    use super::*;
    use crate::context::Context;
    use crate::controllers::cache::ReflectorStores;
    use crate::controllers::cache::declarations::DesiredState;
    use crate::controllers::fixture::{declare, object, store, writer_object};
    use crate::settings::Settings;

    /// Returns a cache with the Writer shop/w, the named Streams, and a Subscription to the first
    /// one.
    fn cache(client: kube::Client, names: &[String]) -> Cache {
        let bound = json!({"writerRef": {"name": "w"}});
        let streams = names.iter().map(|name| object("Stream", name, &bound));
        let spec = json!({"streams": [{"name": names[0]}]});
        let stores = ReflectorStores {
            streams: store(streams.collect()),
            subscriptions: store(vec![object("Subscription", "projector", &spec)]),
            writers: store(vec![writer_object("shop")]),
            namespaces: store(Vec::new()),
            bootstraps: store(Vec::new()),
        };
        let context = Context::for_tests(client, Settings::for_tests());
        let cache = Cache::new(Arc::new(context), stores, Arc::default());
        let bootstrapped = cache.bootstrapped_writers().remove(0);
        for name in names {
            declare(&cache, &bootstrapped, name);
        }
        cache
    }

    #[tokio::test(start_paused = true)]
    async fn subscription_stats_do_not_wait_for_streams() {
        let (sender, mut written) = mpsc::channel(4_096);
        let service = tower::service_fn(move |request: Request<Body>| {
            sender.try_send(request.uri().path().to_owned()).unwrap();
            // The fake server echoes the applied object.
            async move { Ok::<_, kube::Error>(Response::new(request.into_body())) }
        });
        let names: Vec<String> = (0..1_000).map(|index| format!("s{index}")).collect();
        let cache = cache(kube::Client::new(service, "shop"), &names);
        let writer = WriterName {
            namespace: "shop".to_owned(),
            name: "w".to_owned(),
        };
        let (sender, receiver) = watch::channel(Arc::<WriterReports>::default());
        let test = async {
            for _ in 0..2 {
                sender
                    .send(Arc::new([(writer.clone(), None)].into()))
                    .unwrap();
                let start = Instant::now();
                for kind in ["/subscriptions/", "/streams/"] {
                    while !written.recv().await.unwrap().contains(kind) {}
                }
                // Streams are updated at a rate of ten per second.
                assert!(
                    start.elapsed() < Duration::from_secs(10),
                    "{:?}",
                    start.elapsed()
                );
            }
        };
        tokio::select! {
            () = test => {}
            () = write_subscriptions(&cache, receiver.clone()) => panic!("the loop exited"),
            () = write_streams(&cache, receiver) => panic!("the loop exited"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stream_stats_are_not_written_during_a_relist() {
        let (sender, mut written) = mpsc::channel(16);
        let service = tower::service_fn(move |request: Request<Body>| {
            sender.try_send(()).unwrap();
            async move { Ok::<_, kube::Error>(Response::new(request.into_body())) }
        });
        let cache = cache(kube::Client::new(service, "shop"), &["orders".to_owned()]);
        let (sender, receiver) = watch::channel(Arc::<WriterReports>::default());
        let test = async {
            for is_listing in [true, false] {
                cache.is_listing_streams.send_replace(is_listing);
                sender.send(Arc::default()).unwrap();
                assert_eq!(
                    timeout(Duration::from_secs(600), written.recv())
                        .await
                        .is_err(),
                    is_listing
                );
            }
        };
        tokio::select! {
            () = test => {}
            () = write_streams(&cache, receiver) => panic!("the loop exited"),
        }
    }

    #[tokio::test]
    async fn erasure_is_written_only_when_it_changes() {
        let service = tower::service_fn(|request: Request<Body>| async move {
            Ok::<_, kube::Error>(Response::new(request.into_body()))
        });
        let cache = cache(kube::Client::new(service, "shop"), &["orders".to_owned()]);
        let writers = writers_by_name(&cache);
        let writer = writers.values().next().unwrap();
        let key = ObjectKey::stream("shop", "orders");
        let declared = cache.declarations.declaration(writer, &key).unwrap();
        let wanted = DesiredState {
            object: declared.object,
            content_sha256: declared.content_sha256,
        };
        let stream = object("Stream", "orders", &json!({"writerRef": {"name": "w"}}));
        let mut stream: Stream = serde_json::from_value(stream).unwrap();
        for overdue in [None, Some(false), Some(true), None] {
            let erasure = overdue.map(|overdue| pb::ErasureProgress {
                overdue,
                ..pb::ErasureProgress::default()
            });
            let info = pb::StreamInfo {
                erasure,
                ..pb::StreamInfo::default()
            };
            let declared = wanted.to_declaration(1, Some(StreamStats::from(&info)));
            cache
                .declarations
                .put(writer, &key, wanted.clone(), declared);
            let changed = changed_stats(&cache, &stream, &writers).unwrap();
            let status: Value = stream_fields(&changed).into_iter().collect();
            assert_eq!(status["erasure"]["overdue"], json!(overdue));
            stream.status = serde_json::from_value(status).unwrap();
            assert_eq!(changed_stats(&cache, &stream, &writers), None);
        }
    }

    #[test]
    fn archive_is_late_a_minute_after_its_interval() {
        for (interval, limit_ms) in [(None, 62_000), (Some(600), 660_000)] {
            let late = [limit_ms, limit_ms + 1].map(|age_ms| is_archive_late(age_ms, interval));
            assert_eq!(late, [false, true], "{interval:?}");
        }
    }

    #[test]
    fn stream_size_includes_unshipped_records() {
        let info = pb::StreamInfo {
            first_offset: 3,
            next_offset: 9,
            shipped_bytes: 100,
            unshipped_bytes: 20,
            recovery_point_ms: 1_893_456_000_000,
            ..pb::StreamInfo::default()
        };
        let expected = vec![
            ("firstOffset", json!(3)),
            ("nextOffset", json!(9)),
            ("sizeBytes", json!(120)),
            ("recoveryPointTime", json!("2030-01-01T00:00:00Z")),
            ("erasure", Value::Null),
        ];
        assert_eq!(stream_fields(&StreamStats::from(&info)), expected);
        let most = pb::StreamInfo {
            shipped_bytes: u64::MAX,
            unshipped_bytes: 1,
            ..info
        };
        let most = StreamStats::from(&most);
        assert_eq!(stream_fields(&most)[2], ("sizeBytes", json!(i64::MAX)));
    }

    #[tokio::test(start_paused = true)]
    async fn throttle_allows_ten_writes_per_second() {
        let mut throttle = WriteThrottle::new(Duration::from_secs(30));
        let start = Instant::now();
        for n in 0..11 {
            throttle.take(&n.to_string()).await;
        }
        let took = start.elapsed();
        assert!(
            took >= Duration::from_secs(1) && took < Duration::from_millis(1_050),
            "{took:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn object_is_due_again_after_the_interval() {
        let mut throttle = WriteThrottle::new(Duration::from_secs(30));
        assert!(throttle.is_due("a"));
        throttle.take("a").await;
        advance(Duration::from_millis(29_999)).await;
        throttle.prune();
        assert!(!throttle.is_due("a") && throttle.is_due("b"));
        advance(Duration::from_millis(1)).await;
        assert!(throttle.is_due("a"));
    }
}
