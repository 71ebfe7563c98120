//! [`Shop`] is the fixture of most scenarios: a namespace with a stream, a producer that numbers
//! its orders, and consumers that each store them in a table.

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::{BUCKET, Cluster, ENDPOINT};
use pyramid_e2e::process::{CommandOutput, DEADLINE};
use serde_json::Value;

use super::SYSTEM_NAMESPACE;
use super::metrics::PodMetrics;

/// The Deployment of the consumer.
pub(crate) const CONSUMER_DEPLOYMENT: &str = "deployment/orders-projector";

/// The timeout flag for `kubectl`, equal to [`DEADLINE`].
pub(crate) const TIMEOUT_FLAG: &str = "--timeout=600s";

/// The orders per second of a producer [under load](Shop::open_under_load). The Writer allows 16
/// appends in flight, and that many are pending while it is down.
pub(crate) const LOAD_RATE: u64 = 200;

/// The arguments of the example producer.
const PRODUCER_ARGS: &str =
    r#"args: ["produce", "--stream", "orders", "--producer", "orders-producer", "--rate", "10"]"#;

const PRODUCER_DEPLOYMENT: &str = "deployment/orders-producer";

/// The namespace of a scenario.
pub(crate) struct Shop<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) namespace: &'static str,
}

/// Returns a dedicated Writer that accepts Streams of all namespaces and has its own bucket prefix.
pub(crate) fn dedicated_writer(name: &str) -> String {
    format!(
        "apiVersion: pyramid.dev/v1\n\
         kind: Writer\n\
         metadata: {{name: {name}}}\n\
         spec:\n  replicas: 1\n  \
         allowedStreams: {{from: All}}\n  storage: {{size: 1Gi}}\n  objectStore:\n    \
         bucket: {BUCKET}\n    endpoint: {ENDPOINT}\n    prefix: {name}\n    \
         recoveryWindowSeconds: 5\n    \
         credentialsSecretRef: {{name: bucket}}\n"
    )
}

impl<'a> Shop<'a> {
    /// Returns the namespace of the Helm release.
    pub(crate) fn system(cluster: &'a Cluster) -> Self {
        Self {
            cluster,
            namespace: SYSTEM_NAMESPACE,
        }
    }

    /// Creates an empty namespace.
    pub(crate) async fn new(cluster: &'a Cluster, namespace: &'static str) -> anyhow::Result<Self> {
        cluster.kubectl(&["create", "namespace", namespace]).await?;
        // A controller creates this account. The API server waits only one or two seconds for it
        // before it rejects a Pod, even in a dry run.
        let get = ["get", "serviceaccount", "default", "--namespace", namespace];
        let exists = async || cluster.kubectl(&get).await.map(|_| true);
        cluster
            .wait_for("the default service account exists", DEADLINE, exists)
            .await?;
        Ok(Self { cluster, namespace })
    }

    /// Creates a namespace with the stream `orders`, its Subscription, a consumer and a producer.
    pub(crate) async fn open(
        cluster: &'a Cluster,
        namespace: &'static str,
    ) -> anyhow::Result<Self> {
        Self::open_with(
            cluster,
            namespace,
            &example("consumer")?,
            &example("producer")?,
        )
        .await
    }

    /// Works like [`Self::open`], with a producer that sends [`LOAD_RATE`] orders per second.
    pub(crate) async fn open_under_load(
        cluster: &'a Cluster,
        namespace: &'static str,
    ) -> anyhow::Result<Self> {
        Self::open_with(
            cluster,
            namespace,
            &example("consumer")?,
            &producer_with_rate(LOAD_RATE)?,
        )
        .await
    }

    /// Works like [`Self::open`], with both applications on this node and `rate` orders per second.
    pub(crate) async fn open_on_node(
        cluster: &'a Cluster,
        namespace: &'static str,
        node: &str,
        rate: u64,
    ) -> anyhow::Result<Self> {
        let place = |yaml: String| {
            yaml.replace(
                "\n    spec:\n",
                &format!("\n    spec:\n      nodeName: {node}\n"),
            )
        };
        Self::open_with(
            cluster,
            namespace,
            &place(example("consumer")?),
            &place(producer_with_rate(rate)?),
        )
        .await
    }

    async fn open_with(
        cluster: &'a Cluster,
        namespace: &'static str,
        consumer: &str,
        producer: &str,
    ) -> anyhow::Result<Self> {
        let shop = Self::new(cluster, namespace).await?;
        shop.apply_examples(&["stream", "subscription"]).await?;
        shop.wait_subscribed().await?;
        shop.apply(consumer).await?;
        shop.apply(producer).await?;
        shop.wait_orders(20).await?;
        shop.wait_producer().await?;
        Ok(shop)
    }

    /// Waits until the producer's log can be read. Records can arrive before the kubelet reports
    /// the producer as running and serves its log.
    pub(crate) async fn wait_producer(&self) -> anyhow::Result<()> {
        self.kubectl(&["rollout", "status", PRODUCER_DEPLOYMENT, TIMEOUT_FLAG])
            .await
            .map(drop)
    }

    /// Runs `kubectl` in this namespace.
    pub(crate) async fn kubectl(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.cluster
            .kubectl(&[&["--namespace", self.namespace], arguments].concat())
            .await
    }

    /// Returns the result of a `jsonpath` template on the selected objects.
    pub(crate) async fn get(&self, objects: &[&str], jsonpath: &str) -> anyhow::Result<String> {
        self.kubectl(&[&["get"], objects, &["-o", &format!("jsonpath={jsonpath}")]].concat())
            .await
    }

    /// Returns the name of the first Pod with this `app` label.
    pub(crate) async fn pod_name(&self, app: &str) -> anyhow::Result<String> {
        self.get(
            &["pods", &format!("--selector=app={app}")],
            "{.items[0].metadata.name}",
        )
        .await
    }

    /// Creates a minimal Pod with these extra flags in a server-side dry run.
    pub(crate) async fn dry_run_pod(&self, flags: &[&str]) -> anyhow::Result<CommandOutput> {
        let run = [
            "--namespace",
            self.namespace,
            "run",
            "x",
            "--image=x",
            "--dry-run=server",
        ];
        self.cluster
            .try_kubectl(&[&run[..], flags].concat(), None)
            .await
    }

    pub(crate) async fn wait_ready(&self, objects: &[&str]) -> anyhow::Result<()> {
        self.wait(&[&["--for=condition=Ready"], objects].concat())
            .await
            .map(drop)
    }

    /// Waits until the example Stream and Subscription are ready.
    pub(crate) async fn wait_subscribed(&self) -> anyhow::Result<()> {
        self.wait_ready(&[
            "streams.pyramid.dev/orders",
            "subscriptions.pyramid.dev/orders-projector",
        ])
        .await
    }

    /// Checks that a new Stream becomes ready, which requires a working operator and Writer.
    pub(crate) async fn check_new_stream(&self) -> anyhow::Result<()> {
        let stream = "apiVersion: pyramid.dev/v1\nkind: Stream\nmetadata: {name: another}\n";
        self.apply(stream).await?;
        self.wait_ready(&["streams.pyramid.dev/another"]).await
    }

    pub(crate) async fn wait(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.kubectl(&[&["wait", TIMEOUT_FLAG], arguments].concat())
            .await
    }

    /// Applies these files of `docs/examples/kubernetes` in order.
    pub(crate) async fn apply_examples(&self, files: &[&str]) -> anyhow::Result<()> {
        for file in files {
            self.apply(&example(file)?).await?;
        }
        Ok(())
    }

    /// Applies these YAML documents in this namespace.
    pub(crate) async fn apply(&self, yaml: &str) -> anyhow::Result<()> {
        let apply = ["--namespace", self.namespace, "apply", "-f", "-"];
        let result = self.cluster.try_kubectl(&apply, Some(yaml)).await?;
        ensure!(result.success, "{} of {yaml}", result.stderr);
        Ok(())
    }

    /// Returns the application's report on its own table.
    pub(crate) async fn check(&self, pod: &str) -> anyhow::Result<Value> {
        self.check_container(pod, "orders").await
    }

    /// Returns the table report of the application in this container.
    pub(crate) async fn check_container(
        &self,
        pod: &str,
        container: &str,
    ) -> anyhow::Result<Value> {
        let check = ["--", "/orders", "check", "--database", "/data/orders.db"];
        let exec = ["exec", pod, "--container", container];
        let text = self.kubectl(&[&exec[..], &check[..]].concat()).await?;
        serde_json::from_str(&text).with_context(|| format!("the application printed {text:?}"))
    }

    /// Returns the number of orders in the consumer's table.
    pub(crate) async fn orders(&self) -> anyhow::Result<u64> {
        orders(&self.check(CONSUMER_DEPLOYMENT).await?)
    }

    /// Waits until the consumer has at least `count` orders.
    pub(crate) async fn wait_orders(&self, count: u64) -> anyhow::Result<()> {
        let what = format!("{count} orders in {}", self.namespace);
        let has_arrived = async || Ok(self.orders().await? >= count);
        self.cluster.wait_for(&what, DEADLINE, has_arrived).await
    }

    /// Waits until the consumer has received `more` additional orders.
    pub(crate) async fn wait_more_orders(&self, more: u64) -> anyhow::Result<()> {
        let mut enough = None;
        let has_arrived = async || {
            let now = self.orders().await?;
            Ok(now >= *enough.get_or_insert(now + more))
        };
        let what = format!("{more} more orders in {}", self.namespace);
        self.cluster.wait_for(&what, DEADLINE, has_arrived).await
    }

    pub(crate) async fn producer_log(&self) -> anyhow::Result<String> {
        self.kubectl(&["logs", PRODUCER_DEPLOYMENT, "--container", "producer"])
            .await
    }

    /// Returns the producer's log lines about retried appends.
    pub(crate) async fn failed_appends(&self) -> anyhow::Result<Vec<String>> {
        let log = self.producer_log().await?;
        Ok(log
            .lines()
            .filter(|line| line.contains("retrying in"))
            .map(str::to_owned)
            .collect())
    }

    /// Returns the next offset of the stream `orders` on the default Writer.
    pub(crate) async fn next_offset(&self) -> anyhow::Result<u64> {
        self.next_offset_on(PodMetrics::for_default_writer(self.cluster))
            .await
    }

    /// Returns the next offset of the stream `orders` on this Writer.
    pub(crate) async fn next_offset_on(&self, writer: PodMetrics<'_>) -> anyhow::Result<u64> {
        let stream = format!("stream=\"{}/orders\"", self.namespace);
        writer
            .sum("pyramid_writer_stream_next_offset", &[&stream])
            .await
    }

    /// Stops the producer, checks that the default Writer has exactly its acknowledged orders, and
    /// returns their number.
    pub(crate) async fn stop_producer(&self) -> anyhow::Result<u64> {
        self.stop_producer_on(PodMetrics::for_default_writer(self.cluster), 0)
            .await
    }

    /// Stops the producer and returns the total, including `others` orders from other producers.
    /// The producer's count is the reference, because a Writer that lost its tail reports fewer.
    async fn stop_producer_on(&self, writer: PodMetrics<'_>, others: u64) -> anyhow::Result<u64> {
        // The log disappears with the Pod, so start following it before scaling down.
        let lines = format!(
            "kubectl --namespace {0} logs --follow {PRODUCER_DEPLOYMENT} --container producer | {{
                 read -r first
                 kubectl --namespace {0} scale {PRODUCER_DEPLOYMENT} --replicas=0 >&2
                 cat
             }}",
            self.namespace
        );
        let output = self.cluster.shell(&lines).await?;
        let end = output.lines().rfind(|line| line.starts_with('{'));
        let end = end.with_context(|| format!("the producer printed no summary: {output:?}"))?;
        let acknowledged = orders(&serde_json::from_str(end)?)?;
        let appended = self.next_offset_on(writer).await?;
        ensure!(
            acknowledged + others == appended,
            "the Writer has {appended} records, expected {others} plus those of {end}"
        );
        Ok(appended)
    }

    /// Stops the producer and waits until the consumer has every order once and in order. Returns
    /// the number of orders.
    pub(crate) async fn finish(&self) -> anyhow::Result<u64> {
        self.finish_with_others(0).await
    }

    /// Works like [`Self::finish`] when other producers have appended `others` orders.
    pub(crate) async fn finish_with_others(&self, others: u64) -> anyhow::Result<u64> {
        self.finish_on(PodMetrics::for_default_writer(self.cluster), others)
            .await
    }

    /// Works like [`Self::finish_with_others`] for a stream on this Writer.
    pub(crate) async fn finish_on(
        &self,
        writer: PodMetrics<'_>,
        others: u64,
    ) -> anyhow::Result<u64> {
        let count = self.stop_producer_on(writer, others).await?;
        self.wait_complete(CONSUMER_DEPLOYMENT, "orders", count)
            .await?;
        Ok(count)
    }

    /// Waits until the table of this container has exactly `count` orders and no anomalies.
    pub(crate) async fn wait_complete(
        &self,
        pod: &str,
        container: &str,
        count: u64,
    ) -> anyhow::Result<()> {
        let what = format!("{pod} of {} has {count} orders", self.namespace);
        let all = async || {
            let checked = self.check_container(pod, container).await?;
            is_complete(&checked, count).with_context(|| checked.to_string())
        };
        self.cluster.wait_for(&what, DEADLINE, all).await
    }

    /// Stops the producer, verifies the consumer's table and deletes the namespace.
    pub(crate) async fn finish_and_delete(self) -> anyhow::Result<()> {
        self.finish().await?;
        self.delete().await
    }

    /// Appends enough orders for two chunks, waits until these are shipped, and returns the count.
    pub(crate) async fn ship_two_chunks(&self) -> anyhow::Result<u64> {
        let count = self.append_two_chunks().await?;
        self.wait_two_chunks().await?;
        Ok(count)
    }

    /// Waits until two chunks are in the bucket.
    pub(crate) async fn wait_two_chunks(&self) -> anyhow::Result<()> {
        let shipped = async || Ok(self.objects(".chunk").await?.len() >= 2);
        self.cluster
            .wait_for("two chunks are in the bucket", DEADLINE, shipped)
            .await
    }

    /// Appends slightly more orders than two chunks hold and returns their number.
    pub(crate) async fn append_two_chunks(&self) -> anyhow::Result<u64> {
        const ORDER_COUNT: u64 = 280;
        let arguments = format!(
            r#"args: ["produce", "--producer", "filler", "--rate", "1000", "--note-bytes", "65536", "--count", "{ORDER_COUNT}"]"#
        );
        let producer = producer_with_args(&arguments)?;
        let (_, containers) = producer
            .split_once("      containers:\n")
            .context("the example has no containers")?;
        self.apply(&format!(
            "apiVersion: batch/v1\nkind: Job\nmetadata: {{name: filler}}\nspec:\n  template:\n    \
             metadata:\n      annotations: {{pyramid.dev/append: orders}}\n    spec:\n      \
             restartPolicy: OnFailure\n      automountServiceAccountToken: false\n      \
             securityContext: {{runAsNonRoot: true, runAsUser: 65532, seccompProfile: {{type: \
             RuntimeDefault}}}}\n      containers:\n{containers}"
        ))
        .await?;
        self.wait(&["--for=condition=Complete", "job/filler"])
            .await?;
        self.kubectl(&["delete", "job", "filler"]).await?;
        Ok(ORDER_COUNT)
    }

    /// Returns the object keys of the stream `orders` that have this suffix.
    pub(crate) async fn objects(&self, ending: &str) -> anyhow::Result<Vec<String>> {
        objects(self.cluster, self.stream_id().await?, ending).await
    }

    /// Returns the stream id in the status of the Stream `orders`.
    pub(crate) async fn stream_id(&self) -> anyhow::Result<u64> {
        let id = self
            .get(&["streams.pyramid.dev/orders"], "{.status.streamID}")
            .await?;
        id.parse()
            .with_context(|| format!("invalid stream id {id:?}"))
    }

    /// Deletes the namespace, and a Writer from [`dedicated_writer`] with its volume.
    pub(crate) async fn delete_with_writer(self, name: &str) -> anyhow::Result<()> {
        let cluster = self.cluster;
        self.delete().await?;
        let writer = format!("writers.pyramid.dev/{name}");
        let claim = format!("pvc/data-{name}-writer-0");
        let delete = [
            "delete",
            "--namespace",
            SYSTEM_NAMESPACE,
            &writer,
            &claim,
            "--wait=false",
        ];
        cluster.kubectl(&delete).await.map(drop)
    }

    /// Deletes the namespace without waiting.
    pub(crate) async fn delete(self) -> anyhow::Result<()> {
        self.cluster
            .kubectl(&["delete", "namespace", self.namespace, "--wait=false"])
            .await?;
        Ok(())
    }

    /// Waits until a condition of `object` (`kind/name`) is in `state` (`status/reason`) and its
    /// message contains `words`.
    pub(crate) async fn wait_condition(
        &self,
        object: &str,
        condition: &str,
        state: &str,
        words: &str,
    ) -> anyhow::Result<()> {
        let (kind, name) = object
            .split_once('/')
            .with_context(|| format!("{object} has no kind"))?;
        let selector = format!("--field-selector=metadata.name={name}");
        let field = |name: &str| format!("{{.status.conditions[?(@.type=='{condition}')].{name}}}");
        let status = field("status");
        let reason = field("reason");
        let message = field("message");
        let column = format!("jsonpath={status}/{reason} {message}{{'\\n'}}");
        let get = [
            "--namespace",
            self.namespace,
            kind,
            &selector,
            "-o",
            &column,
        ];

        let is_match = |line: &str| {
            let (is, message) = line.split_once(' ').unwrap_or((line, ""));
            is == state && message.contains(words)
        };
        let what = format!("{object} reports {condition}={state}, {words:?}");
        self.cluster
            .wait_for_line(&what, DEADLINE, &get, is_match)
            .await
    }

    /// Waits for an event about the object with this uid that has this reason and contains `words`.
    pub(crate) async fn wait_event(
        &self,
        uid: &str,
        reason: &str,
        words: &str,
    ) -> anyhow::Result<()> {
        let about = format!("--field-selector=involvedObject.uid={uid}");
        let column = "jsonpath={.reason}: {.message}{'\\n'}";
        let get = [
            "--namespace",
            self.namespace,
            "events",
            &about,
            "-o",
            column,
        ];
        let start = format!("{reason}: ");
        let is_match = |line: &str| {
            line.strip_prefix(&start)
                .is_some_and(|note| note.contains(words))
        };
        let what = format!("the event {reason}, {words:?}");
        self.cluster
            .wait_for_line(&what, DEADLINE, &get, is_match)
            .await
    }

    /// Returns the uid of an object, which finds its events even after it is deleted.
    pub(crate) async fn uid(&self, object: &str) -> anyhow::Result<String> {
        let uid = self
            .kubectl(&["get", object, "-o", "jsonpath={.metadata.uid}"])
            .await?;
        ensure!(!uid.is_empty(), "{object} has no uid");
        Ok(uid)
    }

    /// Merges these fields into the spec of an object.
    pub(crate) async fn patch_spec(&self, object: &str, spec: Value) -> anyhow::Result<()> {
        self.patch(object, &serde_json::json!({ "spec": spec }).to_string())
            .await
    }

    /// Applies a JSON merge patch to an object.
    pub(crate) async fn patch(&self, object: &str, patch: &str) -> anyhow::Result<()> {
        self.kubectl(&["patch", object, "--type=merge", "--patch", patch])
            .await
            .map(drop)
    }
}

/// Reads a manifest from `docs/examples/kubernetes`.
pub(crate) fn example(file: &str) -> anyhow::Result<String> {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples/kubernetes");
    Ok(std::fs::read_to_string(format!("{dir}/{file}.yaml"))?)
}

/// Returns the example consumer with its database on this claim, which is writable only with a group.
pub(crate) fn consumer_with_claim(claim: &str) -> anyhow::Result<String> {
    let consumer = example("consumer")?;
    ensure!(
        consumer.contains("emptyDir: {}"),
        "the example has changed: {consumer}"
    );
    Ok(consumer
        .replace(
            "emptyDir: {}",
            &format!("persistentVolumeClaim: {{claimName: {claim}}}"),
        )
        .replace(
            "runAsNonRoot: true",
            "runAsNonRoot: true\n        fsGroup: 65532",
        ))
}

/// Returns the example producer with this number of orders per second.
fn producer_with_rate(rate: u64) -> anyhow::Result<String> {
    producer_with_args(&PRODUCER_ARGS.replace(r#""10""#, &format!(r#""{rate}""#)))
}

/// Returns the example producer with different arguments.
fn producer_with_args(arguments: &str) -> anyhow::Result<String> {
    let producer = example("producer")?;
    ensure!(
        producer.contains(PRODUCER_ARGS),
        "the example has changed: {producer}"
    );
    Ok(producer.replace(PRODUCER_ARGS, arguments))
}

/// Returns the object keys of the stream with this id that have this suffix.
pub(crate) async fn objects(
    cluster: &Cluster,
    stream: u64,
    ending: &str,
) -> anyhow::Result<Vec<String>> {
    let chunks = format!("/{stream:016}/");
    let keys = format!("/k/{stream:016}-");
    let all = cluster.s3().list("").await?;
    let of_stream = |key: &&str| key.contains(&chunks) || key.contains(&keys);
    let all = all.iter().map(|key| key.as_str()).filter(of_stream);
    Ok(all
        .filter(|key| key.ends_with(ending))
        .map(str::to_owned)
        .collect())
}

/// Extracts the order count from a report of the sample application.
pub(crate) fn orders(output: &Value) -> anyhow::Result<u64> {
    output["orders"]
        .as_u64()
        .with_context(|| format!("no order count in {output}"))
}

/// Returns whether the table has `count` orders. Fails if an order is missing, duplicated or out of
/// its producer's sequence.
pub(crate) fn is_complete(checked: &Value, count: u64) -> anyhow::Result<bool> {
    let streams = checked["streams"]
        .as_array()
        .context("the report has no streams")?;
    let is_correct = checked["gapless"] == true
        && checked["in_sequence"] == true
        && checked["distinct"] == checked["orders"]
        && streams
            .iter()
            .all(|stream| stream["first_offset"] == 0 || stream["orders"] == 0);
    let orders = orders(checked)?;
    ensure!(
        is_correct && orders <= count,
        "orders are lost, duplicated, reordered or unexpected"
    );
    Ok(orders == count)
}

/// A Pod that lost its database replays the stream from offset 0. It fetches chunks from the bucket
/// and only unshipped records from the Writer.
pub(crate) async fn lost_database_is_refilled_from_bucket(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = Shop::new(cluster, "lost-database").await?;
    shop.apply_examples(&["stream", "subscription"]).await?;
    shop.wait_subscribed().await?;
    let count = shop.ship_two_chunks().await?;
    shop.apply_examples(&["consumer"]).await?;
    for _ in 0..2 {
        shop.wait_complete(CONSUMER_DEPLOYMENT, "orders", count)
            .await?;
        let pod = shop.pod_name("orders-projector").await?;
        let pusher = PodMetrics::for_pusher(cluster, shop.namespace, &pod);
        let read = "pyramid_pusher_read_bytes_total";
        let from_chunks = pusher.sum(read, &[r#"source="object_store""#]).await?;
        let from_writer = pusher.sum(read, &[r#"source="writer""#]).await?;
        // Each of the two chunks is less than a record short of full, and the rest is less than a
        // chunk.
        ensure!(
            from_chunks > 2 * (CHUNK_BYTES - RECORD_BYTES_MAX) && from_writer < CHUNK_BYTES,
            "{from_chunks} bytes from chunks, {from_writer} from the Writer"
        );
        let fallback = pusher.sum("pyramid_pusher_read_fallback", &[]).await?;
        ensure!(
            fallback == 0,
            "the pusher has read chunks through the Writer"
        );
        shop.kubectl(&["delete", "pod", &pod]).await?;
    }
    shop.delete().await
}

/// The size at which a Writer seals a chunk.
const CHUNK_BYTES: u64 = 8 << 20;
/// An upper bound on the size of the orders of [`Shop::ship_two_chunks`].
const RECORD_BYTES_MAX: u64 = 66_000;
