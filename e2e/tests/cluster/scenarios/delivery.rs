//! Tests delivery modes and stream selection.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::{DEADLINE, log_line};
use tokio::time::Instant;

use super::metrics::PodMetrics;
use super::shop::{
    CONSUMER_DEPLOYMENT, Shop, TIMEOUT_FLAG, consumer_with_claim, is_complete, orders,
};

/// The example consumer, which names the example Subscription.
const CONSUMER_MANIFEST: &str = include_str!("../../../../docs/examples/kubernetes/consumer.yaml");
const SUBSCRIPTION_MANIFEST: &str =
    include_str!("../../../../docs/examples/kubernetes/subscription.yaml");
/// The name of both the consumer and the Subscription.
const CONSUMER_NAME: &str = "orders-projector";

/// A Pod without a pusher that reads the consumers' shared database, whichever of them are running.
const OBSERVER_DEPLOYMENT: &str = "deployment/observer";
/// The number of streams that are spread, which is divisible by each number of Pods.
const SPREAD_STREAMS: u8 = 6;

/// Returns the names of a Deployment's Pods.
async fn pods(shop: &Shop<'_>, app: &str) -> anyhow::Result<Vec<String>> {
    let pods = shop
        .get(
            &["pods", &format!("--selector=app={app}")],
            "{.items[*].metadata.name}",
        )
        .await?;
    Ok(pods.split_whitespace().map(str::to_owned).collect())
}

/// Waits until a Pod other than `gone` is the only one whose table grows, and returns its name.
///
/// The standby may have orders too, because a pusher that is silent for 3 s loses its lease, which
/// happens on a busy machine.
async fn wait_for_active_pod(shop: &Shop<'_>, app: &str, gone: &str) -> anyhow::Result<String> {
    let mut active = String::new();
    let found = async || {
        let pods = pods(shop, app).await?;
        let [one, other] = &pods[..] else {
            anyhow::bail!("expected two pods: {pods:?}")
        };
        let counts = async || {
            anyhow::Ok([
                orders(&shop.check(one).await?)?,
                orders(&shop.check(other).await?)?,
            ])
        };
        let before = counts().await?;
        shop.wait_more_orders(20).await?;
        let after = counts().await?;
        active = match [after[0] > before[0], after[1] > before[1]] {
            [true, false] => one.clone(),
            [false, true] => other.clone(),
            _ => anyhow::bail!("{pods:?} had {before:?} orders and have {after:?}"),
        };
        Ok(active != gone)
    };
    let what = format!("exactly one pod of {app} receives orders");
    shop.cluster.wait_for(&what, DEADLINE, found).await?;
    Ok(active)
}

/// When the active Pod is killed or stopped, another one receives everything from its own position,
/// here offset 0. The simulation tests how quickly this happens.
pub(crate) async fn exclusive_subscription_fails_over(cluster: &Cluster) -> anyhow::Result<()> {
    const NAMESPACE: &str = "exclusive";
    let shop = Shop::open(cluster, "takeover").await?;
    let subscription = SUBSCRIPTION_MANIFEST.replace(CONSUMER_NAME, NAMESPACE);
    shop.apply(&format!("{subscription}  delivery: {{mode: Exclusive}}\n"))
        .await?;
    shop.wait_ready(&["subscriptions.pyramid.dev/exclusive"])
        .await?;
    shop.apply(
        &CONSUMER_MANIFEST
            .replace(CONSUMER_NAME, NAMESPACE)
            .replace("replicas: 1", "replicas: 2"),
    )
    .await?;

    let first = wait_for_active_pod(&shop, NAMESPACE, "").await?;
    cluster.kill_pod(shop.namespace, &first).await?;
    // Without the deletion, the kubelet would restart the Pod.
    shop.kubectl(&["delete", "pod", &first, "--grace-period=0", "--force"])
        .await?;
    let second = wait_for_active_pod(&shop, NAMESPACE, &first).await?;
    shop.kubectl(&["delete", "pod", &second, "--wait=false"])
        .await?;
    wait_for_active_pod(&shop, NAMESPACE, &second).await?;

    let count = shop.finish().await?;
    let one_has_all = async || {
        for pod in pods(&shop, NAMESPACE).await? {
            if is_complete(&shop.check(&pod).await?, count)? {
                return Ok(true);
            }
        }
        Ok(false)
    };
    cluster
        .wait_for("one of the pods has all orders", DEADLINE, one_has_all)
        .await?;
    shop.delete().await
}

/// The streams of an Exclusive Subscription spread over the Pods as they are scaled from 1 to 3 to 2,
/// and leave a Pod whose application is in `CrashLoopBackOff`. All Pods share one database.
pub(crate) async fn leases_follow_health_and_load(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "leases").await?;
    let streams: String = (0..SPREAD_STREAMS).map(labelled_stream).collect();
    shop.apply(&streams).await?;
    shop.apply(&format!(
        "{}  delivery: {{mode: Exclusive}}\n",
        labelled_subscription()?
    ))
    .await?;
    shop.wait_ready(&["subscriptions.pyramid.dev/orders-projector"])
        .await?;
    start_with_shared_database(&shop).await?;
    // The producers run until their Job is deleted.
    shop.apply(&multi_stream_job(0..SPREAD_STREAMS, 30, 1_000_000)?)
        .await?;
    let all_receive = async || {
        let counts = orders_by_stream(&shop).await?;
        Ok(counts.values().filter(|count| **count > 20).count() == usize::from(SPREAD_STREAMS))
    };
    cluster
        .wait_for("every stream is delivered", DEADLINE, all_receive)
        .await?;

    for replicas in [3, 2] {
        let scale = async {
            shop.kubectl(&[
                "scale",
                CONSUMER_DEPLOYMENT,
                &format!("--replicas={replicas}"),
            ])
            .await?;
            let is_spread = async || {
                let pods = pods(&shop, CONSUMER_NAME).await?;
                Ok(pods.len() == replicas && is_spread_over(&shop, &pods).await?)
            };
            cluster
                .wait_for("the streams are spread evenly", DEADLINE, is_spread)
                .await
        };
        measure_pause(&shop, &format!("scaling to {replicas} Pods"), scale).await?;
    }
    measure_pause(&shop, "CrashLoopBackOff", crash_one_application(&shop)).await?;

    shop.kubectl(&["delete", "job", "appends-till-0", "--cascade=foreground"])
        .await?;
    let streams = format!("stream=\"{}/till-", shop.namespace);
    let writer = PodMetrics::for_default_writer(cluster);
    let count = writer
        .sum("pyramid_writer_stream_next_offset", &[&streams])
        .await?;
    shop.wait_complete(OBSERVER_DEPLOYMENT, "orders", count)
        .await?;
    shop.delete().await
}

/// Starts the observer and the consumer on one volume, which also keeps all their Pods on one node.
async fn start_with_shared_database(shop: &Shop<'_>) -> anyhow::Result<()> {
    let annotation = "      annotations:\n        pyramid.dev/subscriptions: orders-projector\n";
    let consumer = consumer_with_claim("database")?;
    ensure!(consumer.contains(annotation), "the example has changed");
    shop.apply(
        "apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {name: database}\n\
         spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}\n",
    )
    .await?;
    shop.apply(
        &consumer
            .replace(annotation, "")
            .replace(CONSUMER_NAME, "observer"),
    )
    .await?;
    shop.kubectl(&["rollout", "status", OBSERVER_DEPLOYMENT, TIMEOUT_FLAG])
        .await?;
    shop.apply(&consumer).await
}

/// Makes the application in one of two Pods exit at every start, and waits until the other Pod has
/// all streams.
async fn crash_one_application(shop: &Shop<'_>) -> anyhow::Result<()> {
    let pods = pods(shop, CONSUMER_NAME).await?;
    let (crashing, others) = pods.split_first().context("the consumer has no Pod")?;
    let pod = format!("pod/{crashing}");
    let _crashes = shop.cluster.expect_crashes(shop.namespace, crashing);
    // The image of a running Pod can change, and the pusher's program refuses these arguments.
    let image = shop.get(&[&pod], "{.spec.initContainers[0].image}").await?;
    shop.kubectl(&["set", "image", &pod, &format!("orders={image}")])
        .await?;
    let reason = "{.status.containerStatuses[0].state.waiting.reason}";
    let is_looping = async || Ok(shop.get(&[&pod], reason).await? == "CrashLoopBackOff");
    shop.cluster
        .wait_for(
            "the application is in CrashLoopBackOff",
            DEADLINE,
            is_looping,
        )
        .await?;
    let has_moved = async || is_spread_over(shop, others).await;
    shop.cluster
        .wait_for("the healthy Pod has all streams", DEADLINE, has_moved)
        .await?;
    let restarts = shop
        .get(&[&pod], "{.status.initContainerStatuses[0].restartCount}")
        .await?;
    ensure!(
        restarts == "0",
        "the pusher of {pod} has restarted {restarts} times"
    );
    Ok(())
}

/// Returns whether these Pods hold equal shares of all streams.
async fn is_spread_over(shop: &Shop<'_>, pods: &[String]) -> anyhow::Result<bool> {
    let streams = u64::from(SPREAD_STREAMS);
    for pod in pods {
        let pusher = PodMetrics::for_pusher(shop.cluster, shop.namespace, pod);
        let assigned = pusher.sum("pyramid_pusher_streams", &[]).await?;
        let standby = pusher
            .sum("pyramid_pusher_streams", &[r#"state="STANDBY""#])
            .await?;
        if assigned != streams || standby != streams - streams / u64::try_from(pods.len())? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the number of orders of each stream in the shared database.
async fn orders_by_stream(shop: &Shop<'_>) -> anyhow::Result<BTreeMap<String, u64>> {
    let checked = shop.check(OBSERVER_DEPLOYMENT).await?;
    let streams = checked["streams"]
        .as_array()
        .context("the report has no streams")?;
    streams
        .iter()
        .map(|stream| Ok((stream["stream"].to_string(), orders(stream)?)))
        .collect()
}

/// Runs `step`, waits until every stream has been delivered after it, and prints the longest time
/// without delivery in any stream. That includes the time between two polls, about a second.
async fn measure_pause(
    shop: &Shop<'_>,
    what: &str,
    step: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let counts = orders_by_stream(shop).await?;
    let started = Instant::now();
    let mut deliveries: BTreeMap<_, _> = counts
        .into_iter()
        .map(|(stream, count)| (stream, (count, started)))
        .collect();
    let ended = Cell::new(None);
    let mut longest = Duration::ZERO;
    let step = async {
        step.await?;
        ended.set(Some(Instant::now()));
        anyhow::Ok(())
    };
    let is_delivered = async || {
        let now = Instant::now();
        for (stream, count) in orders_by_stream(shop).await? {
            let (before, at) = deliveries
                .get_mut(&stream)
                .context("a new stream has appeared")?;
            if count > *before {
                longest = longest.max(now.duration_since(*at));
                *before = count;
                *at = now;
            }
        }
        Ok(ended
            .get()
            .is_some_and(|ended: Instant| deliveries.values().all(|(_, at)| *at > ended)))
    };
    let polling = shop
        .cluster
        .wait_for("every stream is delivered again", DEADLINE, is_delivered);
    tokio::try_join!(step, polling).with_context(|| what.to_owned())?;
    let took = started.elapsed();
    log_line(&format!(
        "{what}: at most {longest:.1?} without delivery, settled after {took:.1?}"
    ));
    Ok(())
}

/// Each Pod receives the whole stream into its own table, however late it starts.
pub(crate) async fn broadcast_reaches_every_pod(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::open(cluster, "broadcast").await?;
    shop.kubectl(&["scale", "deployment/orders-projector", "--replicas=2"])
        .await?;
    shop.kubectl(&[
        "rollout",
        "status",
        "deployment/orders-projector",
        TIMEOUT_FLAG,
    ])
    .await?;
    shop.wait_more_orders(20).await?;
    let count = shop.stop_producer().await?;
    let pods = pods(&shop, CONSUMER_NAME).await?;
    ensure!(pods.len() == 2, "{pods:?}");
    for pod in pods {
        shop.wait_complete(&pod, "orders", count).await?;
    }
    shop.delete().await
}

/// One pusher serves two applications in its Pod, each on the port of its Subscription.
pub(crate) async fn subscriptions_use_their_own_ports(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::open(cluster, "two-in-one-pod").await?;
    let first = SUBSCRIPTION_MANIFEST.replace(CONSUMER_NAME, "first");
    let second = "  target: {port: 50052}\n";
    shop.apply(&first).await?;
    shop.apply(&format!(
        "{}{second}",
        SUBSCRIPTION_MANIFEST.replace(CONSUMER_NAME, "second")
    ))
    .await?;
    shop.wait_ready(&[
        "subscriptions.pyramid.dev/first",
        "subscriptions.pyramid.dev/second",
    ])
    .await?;

    let consumer = CONSUMER_MANIFEST
        .replace(
            "dev/subscriptions: orders-projector",
            "dev/subscriptions: first,second",
        )
        .replace(CONSUMER_NAME, "both");
    let (head, rest) = consumer
        .split_once("      containers:\n")
        .context("the example has no containers")?;
    let (container, volumes) = rest
        .split_once("      volumes:\n")
        .context("the example has no volumes")?;
    let another = container
        .replace("name: orders\n", "name: second\n")
        .replace("args: [", r#"args: ["--listen", "127.0.0.1:50052", "#)
        .replace("name: data,", "name: second,");
    shop.apply(&format!(
        "{head}      containers:\n{container}{another}      volumes:\n{volumes}        \
         - name: second\n          emptyDir: {{}}\n"
    ))
    .await?;
    let receives = async || {
        let both = [
            shop.check_container("deployment/both", "orders").await?,
            shop.check_container("deployment/both", "second").await?,
        ];
        Ok(both
            .iter()
            .all(|checked| checked["orders"].as_u64() > Some(20)))
    };
    cluster
        .wait_for("both containers receive", DEADLINE, receives)
        .await?;
    let count = shop.finish().await?;
    for container in ["orders", "second"] {
        shop.wait_complete("deployment/both", container, count)
            .await?;
    }
    shop.delete().await
}

/// A running Pod also receives a matching stream that is created later.
pub(crate) async fn label_selector_follows_new_streams(cluster: &Cluster) -> anyhow::Result<()> {
    const ORDERS_PER_STREAM: u64 = 50;
    let shop = Shop::new(cluster, "by-labels").await?;
    let create = async |numbers: Range<u8>| {
        let streams: String = numbers.clone().map(labelled_stream).collect();
        shop.apply(&streams).await?;
        shop.apply(&multi_stream_job(numbers, 50, ORDERS_PER_STREAM)?)
            .await
    };
    create(0..10).await?;
    shop.apply(&labelled_subscription()?).await?;
    // This Stream does not match the selector.
    shop.apply("apiVersion: pyramid.dev/v1\nkind: Stream\nmetadata: {name: another}\n")
        .await?;
    shop.apply(CONSUMER_MANIFEST).await?;
    let complete = async |streams: usize| {
        let count = ORDERS_PER_STREAM * u64::try_from(streams)?;
        shop.wait_complete("deployment/orders-projector", "orders", count)
            .await?;
        let checked = shop.check("deployment/orders-projector").await?;
        let reported = checked["streams"]
            .as_array()
            .context("the report has no streams")?;
        let full = reported
            .iter()
            .filter(|stream| stream["orders"] == ORDERS_PER_STREAM)
            .count();
        ensure!(full == streams && reported.len() == streams, "{checked}");
        anyhow::Ok(())
    };
    complete(10).await?;
    create(10..11).await?;
    complete(11).await?;
    shop.delete().await
}

/// Returns the example Subscription with a selector for every [`labelled_stream`].
fn labelled_subscription() -> anyhow::Result<String> {
    let head = SUBSCRIPTION_MANIFEST
        .split_once("spec:")
        .context("the example has no spec")?
        .0;
    Ok(format!(
        "{head}spec:\n  streamSelector: {{matchLabels: {{kind: till}}}}\n"
    ))
}

fn labelled_stream(number: u8) -> String {
    format!(
        "apiVersion: pyramid.dev/v1\nkind: Stream\n\
         metadata: {{name: till-{number}, labels: {{kind: till}}}}\n---\n"
    )
}

/// Returns a Job whose single Pod runs one producer per stream, each with `rate` orders per second.
fn multi_stream_job(numbers: Range<u8>, rate: u64, count: u64) -> anyhow::Result<String> {
    let names: Vec<String> = numbers.map(|number| format!("till-{number}")).collect();
    let first = names.first().context("no streams were given")?;
    let containers: String = names
        .iter()
        .map(|name| {
            format!(
                "        - name: {name}\n          image: localhost/pyramid-orders:0.1.0\n          \
                 args: [produce, --stream, {name}, --producer, {name}, --rate, '{rate}', --count, \
                 '{count}']\n"
            )
        })
        .collect();
    Ok(format!(
        "apiVersion: batch/v1\nkind: Job\nmetadata: {{name: appends-{first}}}\nspec:\n  template:\n    \
         metadata:\n      annotations: {{pyramid.dev/append: '{}'}}\n    spec:\n      \
         restartPolicy: OnFailure\n      containers:\n{containers}",
        names.join(",")
    ))
}
