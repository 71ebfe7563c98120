//! Tests a Writer with several replicas under load. The consumer must get every order once and in
//! order. In a [`Trial`], the producer must also see no error, and each event logs how long
//! acknowledgements paused.

use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::select_ok;
use pyramid_crds::Writer;
use pyramid_crds::condition::find;
use pyramid_crds::writer::{Member, WriterStatus, pod_name};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::{DEADLINE, log_line, program};
use serde_json::json;
use tokio::time::Instant;

use super::metrics::PodMetrics;
use super::shop::{Shop, TIMEOUT_FLAG, dedicated_writer, example};
use super::upgrade::{UPGRADE_SCRIPT, scale_operator, tag_next_version};

/// The node of the producer and the consumer, which no scenario disrupts.
const APPLICATION_NODE: u8 = 1;
/// The orders per second. Five replicas with debug checks must keep up on two cores.
const RATE: u64 = 40;
/// How long the leader's node is cut off. It becomes not ready after at most 55 s.
const PARTITION_TIME: Duration = Duration::from_secs(60);
/// The number of handovers in [`measure_handovers`], its orders per second, and its goal.
const HANDOVERS: usize = 20;
const HANDOVER_RATE: u64 = 100;
const HANDOVER_PAUSE_MS_MAX: u64 = 500;

/// A Writer, as its user sees it.
pub(crate) struct ReplicatedWriter<'a> {
    pub(crate) home: Shop<'a>,
    pub(crate) name: &'static str,
}

impl<'a> ReplicatedWriter<'a> {
    pub(crate) fn default_in(cluster: &'a Cluster) -> Self {
        Self {
            home: Shop::system(cluster),
            name: "default",
        }
    }

    fn object(&self) -> String {
        format!("writers.pyramid.dev/{}", self.name)
    }

    fn claim(&self, ordinal: usize) -> String {
        format!("pvc/data-{}", pod_name(self.name, ordinal))
    }

    fn selector(&self) -> String {
        format!("--selector=app.kubernetes.io/instance={}", self.name)
    }

    /// Returns the status. Fails if it does not describe the current spec.
    async fn status(&self) -> anyhow::Result<WriterStatus> {
        let text = self
            .home
            .kubectl(&["get", &self.object(), "-o", "json"])
            .await?;
        let writer: Writer = serde_json::from_str(&text)?;
        let status = writer
            .status
            .filter(|it| it.observed_generation == writer.metadata.generation);
        status.context("the operator has not seen the spec")
    }

    /// Waits until the Writer is stable with this many replicas, of which each satisfies `holds`.
    async fn wait_members(
        &self,
        count: usize,
        holds: impl Fn(&Member) -> bool,
    ) -> anyhow::Result<Vec<Member>> {
        let mut members = Vec::new();
        let is_reached = async || {
            let status = self.status().await?;
            let is_stable =
                find(&status.conditions, "Progressing").is_some_and(|it| it.reason == "Stable");
            let are_healthy = status
                .members
                .iter()
                .all(|it| it.message.is_none() && holds(it));
            ensure!(
                is_stable && are_healthy && status.members.len() == count,
                "{}",
                json!(status)
            );
            // The status may be older than the last fault.
            let ready = "{.items[*].status.conditions[?(@.type=='Ready')].status}{.items[*].metadata.deletionTimestamp}";
            let ready = self.home.get(&["pods", &self.selector()], ready).await?;
            let claims = self
                .home
                .get(&["pvc", &self.selector()], "{.items[*].metadata.uid}")
                .await?;
            let volumes: Vec<_> = status
                .members
                .iter()
                .filter_map(|it| it.volume_uid.as_deref())
                .collect();
            ensure!(
                ready == vec!["True"; count].join(" ") && claims == volumes.join(" "),
                "Pods {ready}, claims {claims}"
            );
            members = status.members;
            Ok(true)
        };
        let what = format!("Writer {} has {count} healthy replicas", self.name);
        self.home
            .cluster
            .wait_for(&what, DEADLINE, is_reached)
            .await?;
        Ok(members)
    }

    pub(crate) async fn wait_healthy(&self, count: usize) -> anyhow::Result<Vec<Member>> {
        self.wait_members(count, |_| true).await
    }

    /// Waits until the status names a leader, and returns its Pod.
    async fn wait_leader(&self) -> anyhow::Result<String> {
        let mut leader = String::new();
        let is_known = async || {
            leader = self
                .status()
                .await?
                .leader
                .context("the Writer has no leader")?;
            Ok(true)
        };
        let what = format!("Writer {} has a leader", self.name);
        self.home
            .cluster
            .wait_for(&what, DEADLINE, is_known)
            .await?;
        Ok(leader)
    }

    /// Kills the leader's Pod, and waits until the kubelet has restarted it.
    pub(crate) async fn kill_leader(&self) -> anyhow::Result<()> {
        let leader = self.wait_leader().await?;
        let cluster = self.home.cluster;
        let restarts = async || {
            self.home
                .get(
                    &["pod", &leader],
                    "{.status.containerStatuses[*].restartCount}",
                )
                .await
        };
        let before = restarts().await?;
        cluster.kill_pod(self.home.namespace, &leader).await?;
        // The Pod counts as ready until the kubelet notices the kill.
        let has_restarted = async || Ok(restarts().await? != before);
        cluster
            .wait_for("the killed replica restarts", DEADLINE, has_restarted)
            .await
    }

    async fn scale(&self, count: usize) -> anyhow::Result<()> {
        self.home
            .kubectl(&["scale", &self.object(), &format!("--replicas={count}")])
            .await?;
        self.wait_healthy(count).await.map(drop)
    }

    /// Deletes the claims of these ordinals, and waits until all three members are healthy again.
    async fn replace_claims(&self, ordinals: &[usize]) -> anyhow::Result<()> {
        let before = self.wait_healthy(3).await?;
        let claims: Vec<_> = ordinals
            .iter()
            .map(|ordinal| self.claim(*ordinal))
            .collect();
        let claims: Vec<_> = claims.iter().map(String::as_str).collect();
        self.home
            .kubectl(&[&["delete", "--wait=false"], &claims[..]].concat())
            .await?;
        self.wait_members(3, |now| ordinals.iter().all(|at| before[*at].id != now.id))
            .await
            .map(drop)
    }

    /// Deletes the claims of these ordinals together with their Pods.
    pub(crate) async fn destroy_volumes(&self, ordinals: &[usize]) -> anyhow::Result<()> {
        let pods = ordinals
            .iter()
            .map(|at| format!("pod/{}", pod_name(self.name, *at)));
        let objects: Vec<_> = ordinals
            .iter()
            .map(|at| self.claim(*at))
            .chain(pods)
            .collect();
        let objects: Vec<_> = objects.iter().map(String::as_str).collect();
        self.home
            .kubectl(&[&["delete", "--wait=false"], &objects[..]].concat())
            .await
            .map(drop)
    }

    /// Waits for a condition that suggests a command with this annotation, and runs the command.
    pub(crate) async fn follow_advice(
        &self,
        condition: &str,
        state: &str,
        annotation: &str,
    ) -> anyhow::Result<()> {
        self.home
            .wait_condition(&self.object(), condition, state, annotation)
            .await?;
        let status = self.status().await?;
        let message = &find(&status.conditions, condition)
            .context("the condition is gone")?
            .message;
        log_line(&format!("  {condition}: {message}"));
        let command = message
            .split('`')
            .find(|quoted| quoted.contains(annotation));
        self.home
            .cluster
            .shell(command.context("the advice is gone")?)
            .await
            .map(drop)
    }

    async fn pyramid(&self, arguments: &str) -> anyhow::Result<String> {
        let program = program("pyramid")?;
        let namespace = self.home.namespace;
        self.home
            .cluster
            .shell(&format!(
                "{} {arguments} --namespace {namespace}",
                program.display()
            ))
            .await
    }

    /// Makes a replica the leader that does not share the node of the applications, and returns it.
    async fn lead_elsewhere(&self) -> anyhow::Result<Member> {
        let spared = self.home.cluster.node(APPLICATION_NODE)?.name();
        let members = self.wait_healthy(3).await?;
        let member = members
            .into_iter()
            .find(|member| member.node_name.as_ref() != Some(&spared));
        let member = member.context("all replicas share one node")?;
        // The status can be older than a kill, and the replica still in its restart backoff.
        let transfer = format!("replica transfer {} --to {}", self.name, member.id);
        let leads = async || self.pyramid(&transfer).await.map(|_| true);
        self.home
            .cluster
            .wait_for("the replica leads", DEADLINE, leads)
            .await?;
        Ok(member)
    }

    /// Stops the producer, and checks that the leader and the consumer have exactly its orders.
    /// Returns their number.
    pub(crate) async fn finish(&self, shop: &Shop<'_>) -> anyhow::Result<u64> {
        let count = self
            .home
            .get(&[&self.object()], "{.spec.replicas}")
            .await?
            .parse()?;
        self.wait_healthy(count).await?;
        let leader = self.wait_leader().await?;
        shop.finish_on(PodMetrics::for_writer_pod(self.home.cluster, &leader), 0)
            .await
    }
}

/// The default Writer under the load of one shop.
struct Trial<'a> {
    writer: ReplicatedWriter<'a>,
    shop: Shop<'a>,
}

impl<'a> Trial<'a> {
    async fn start(cluster: &'a Cluster, namespace: &'static str) -> anyhow::Result<Self> {
        Self::start_at(cluster, namespace, RATE).await
    }

    async fn start_at(
        cluster: &'a Cluster,
        namespace: &'static str,
        rate: u64,
    ) -> anyhow::Result<Self> {
        let shop = Shop::open_on_node(
            cluster,
            namespace,
            &cluster.node(APPLICATION_NODE)?.name(),
            rate,
        )
        .await?;
        let writer = ReplicatedWriter::default_in(cluster);
        writer.wait_healthy(3).await?;
        Ok(Self { writer, shop })
    }

    /// Runs `event`, checks that orders flow afterwards and that no append has failed, and logs the
    /// longest pause.
    async fn survive<T>(
        &self,
        name: &str,
        event: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        Ok(Box::pin(self.measure(name, event)).await?.0)
    }

    /// Works like [`Self::survive`], and also returns the longest pause in milliseconds. The producer
    /// reports none below 100.
    async fn measure<T>(
        &self,
        name: &str,
        event: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<(T, Option<u64>)> {
        let before = self.shop.producer_log().await?;
        let start = Instant::now();
        let outcome = event.await.with_context(|| name.to_owned())?;
        let took = start.elapsed();
        self.shop.wait_more_orders(2 * RATE).await?;
        let log = self.shop.producer_log().await?;
        let log = log
            .strip_prefix(&before)
            .context("the producer has restarted")?;
        ensure!(
            !log.contains("retrying in"),
            "{name}: appends failed: {log}"
        );
        let pauses = log.lines().filter_map(|line| {
            line.strip_prefix("no acknowledgement for ")?
                .strip_suffix(" ms")?
                .parse::<u64>()
                .ok()
        });
        let pause_ms = pauses.max();
        let pause = pause_ms.map_or("below 100".to_owned(), |ms| ms.to_string());
        log_line(&format!(
            "  {name}: took {took:.0?}; the longest pause was {pause} ms"
        ));
        Ok((outcome, pause_ms))
    }

    async fn finish(self) -> anyhow::Result<()> {
        self.writer.finish(&self.shop).await?;
        self.shop.delete().await
    }
}

/// The steps that all other scenarios of this module build on, on a Writer of its own.
pub(crate) async fn writer_grows_heals_and_shrinks(cluster: &Cluster) -> anyhow::Result<()> {
    let writer = ReplicatedWriter {
        home: Shop::system(cluster),
        name: "elastic",
    };
    let shop = Shop::new(cluster, "elastic").await?;
    writer.home.apply(&dedicated_writer(writer.name)).await?;
    let bound = "spec: {writerRef: {name: elastic, namespace: pyramid-system}}\n";
    shop.apply(&format!("{}{bound}", example("stream")?))
        .await?;
    shop.apply_examples(&["subscription"]).await?;
    shop.wait_subscribed().await?;
    shop.apply_examples(&["consumer", "producer"]).await?;
    shop.wait_orders(20).await?;
    writer.scale(3).await?;
    // This is the leader's claim, so the operator and the pushers have to follow another replica.
    writer.replace_claims(&[0]).await?;
    shop.wait_more_orders(20).await?;
    let listed = writer.pyramid("replica list elastic").await?;
    ensure!(
        listed.matches(" follower ").count() == 2 && listed.contains(" leader "),
        "{listed}"
    );
    shop.apply(&format!(
        "apiVersion: pyramid.dev/v1\nkind: Stream\nmetadata: {{name: more}}\n{bound}"
    ))
    .await?;
    shop.wait_ready(&["streams.pyramid.dev/more"]).await?;
    writer.scale(1).await?;
    writer.finish(&shop).await?;
    shop.delete_with_writer(writer.name).await
}

/// Deletes the leader's Pod again and again, each time as soon as the previous one is back.
pub(crate) async fn measure_handovers(cluster: &Cluster) -> anyhow::Result<()> {
    let trial = Trial::start_at(cluster, "handovers", HANDOVER_RATE).await?;
    let writer = &trial.writer;
    let mut slow_ms = Vec::new();
    for number in 1..=HANDOVERS {
        let leader = writer.wait_leader().await?;
        let name = format!("handover {number}, from {leader}");
        let deleted = Box::pin(async {
            writer.home.kubectl(&["delete", "pod", &leader]).await?;
            writer.wait_healthy(3).await
        });
        let (_, pause_ms) = trial.measure(&name, deleted).await?;
        slow_ms.extend(pause_ms.filter(|ms| *ms > HANDOVER_PAUSE_MS_MAX));
    }
    trial.finish().await?;
    ensure!(
        slow_ms.is_empty(),
        "pauses over {HANDOVER_PAUSE_MS_MAX} ms: {slow_ms:?}"
    );
    Ok(())
}

/// A failover needs no operator.
pub(crate) async fn leader_is_deleted_killed_and_cut_off(cluster: &Cluster) -> anyhow::Result<()> {
    let trial = Trial::start(cluster, "leader-lost").await?;
    let writer = &trial.writer;
    trial
        .survive("nothing happens", trial.shop.wait_more_orders(10 * RATE))
        .await?;
    trial
        .survive(
            "leadership is transferred",
            writer.pyramid("replica transfer"),
        )
        .await?;
    let leader = writer.lead_elsewhere().await?;
    trial
        .survive(
            "the leader's Pod is deleted",
            writer.home.kubectl(&["delete", "pod", &leader.name]),
        )
        .await?;

    let leader = writer.lead_elsewhere().await?;
    scale_operator(cluster, 0).await?;
    let killed = cluster.kill_pod(writer.home.namespace, &leader.name);
    let killed = trial
        .survive("the leader is killed without an operator", killed)
        .await;
    scale_operator(cluster, 2).await?;
    killed?;

    let leader = writer.lead_elsewhere().await?;
    let node = cluster.node_by_name(&leader.node_name.unwrap_or_default())?;
    // An operator on that node exits, because it cannot renew its lease.
    let _exits = cluster.expect_crashes(writer.home.namespace, "pyramid-operator");
    let cut_off = async {
        node.partition().await?;
        let flows = trial
            .shop
            .wait_more_orders(PARTITION_TIME.as_secs() * RATE)
            .await;
        node.reconnect().await?;
        flows.and(writer.wait_healthy(3).await)
    };
    trial
        .survive("the leader is cut off for a minute", cut_off)
        .await?;
    trial.shop.check_new_stream().await?;
    let passes = async || writer.pyramid("install-check").await.map(|_| true);
    cluster
        .wait_for("install-check passes", DEADLINE, passes)
        .await?;
    trial.finish().await
}

/// The first replica cannot return while its node is cordoned, because its volume is local.
pub(crate) async fn second_drain_waits(cluster: &Cluster) -> anyhow::Result<()> {
    let trial = Trial::start(cluster, "drained").await?;
    let writer = &trial.writer;
    writer.lead_elsewhere().await?;
    writer
        .home
        .wait_condition(&writer.object(), "ReplicasSpread", "True/AsExpected", "")
        .await?;
    let drain = async |number: u8| {
        let node = cluster.node(number)?.name();
        let pods = writer.selector().replace("--", "--pod-");
        cluster
            .kubectl(&["drain", &node, &pods, TIMEOUT_FLAG])
            .await?;
        anyhow::Ok(node)
    };
    let drains = async {
        let (first, mut others) = select_ok([Box::pin(drain(2)), Box::pin(drain(3))]).await?;
        let mut second = others.pop().context("both drains have ended")?;
        // `kubectl` retries every five seconds.
        tokio::select! {
            ended = &mut second => anyhow::bail!("the second drain did not wait: {ended:?}"),
            flows = trial.shop.wait_more_orders(12 * RATE) => flows?,
        }
        cluster.kubectl(&["uncordon", &first]).await?;
        cluster.kubectl(&["uncordon", &second.await?]).await?;
        writer.wait_healthy(3).await
    };
    trial
        .survive("two nodes are drained at once", drains)
        .await?;
    trial.finish().await
}

pub(crate) async fn deleted_claims_are_replaced(cluster: &Cluster) -> anyhow::Result<()> {
    let trial = Trial::start(cluster, "claims-deleted").await?;
    trial
        .survive("one claim is deleted", trial.writer.replace_claims(&[1]))
        .await?;
    trial
        .survive(
            "all three claims are deleted",
            trial.writer.replace_claims(&[0, 1, 2]),
        )
        .await?;
    trial.finish().await
}

pub(crate) async fn damaged_volume_is_replaced(cluster: &Cluster) -> anyhow::Result<()> {
    let trial = Trial::start(cluster, "volume-damaged").await?;
    let writer = &trial.writer;
    let member = writer.wait_healthy(3).await?.swap_remove(1);
    let volume = writer
        .home
        .get(&[&writer.claim(1)], "{.spec.volumeName}")
        .await?;
    let path = writer
        .home
        .get(&["pv", &volume], "{.spec.local.path}")
        .await?;
    let _crashes = cluster.expect_crashes(writer.home.namespace, &member.name);
    let damage = async {
        for file in std::fs::read_dir(format!("{path}/wal"))? {
            std::fs::File::options()
                .write(true)
                .open(file?.path())?
                .write_all_at(&[0xAA; 8192], 0)?;
        }
        writer
            .home
            .kubectl(&["delete", "pod", &member.name])
            .await?;
        writer
            .follow_advice(
                "Stalled",
                "True/VolumeUnusable",
                "pyramid.dev/replace-volumes=",
            )
            .await?;
        writer.wait_members(3, |now| now.id != member.id).await
    };
    trial
        .survive("a damaged volume is replaced", damage)
        .await?;
    trial.finish().await
}

pub(crate) async fn bad_image_stops_at_one_pod(cluster: &Cluster) -> anyhow::Result<()> {
    tag_next_version(cluster).await?;
    let trial = Trial::start(cluster, "updated").await?;
    let writer = &trial.writer;
    let has_tag =
        |member: &Member, tag: &str| member.image.as_ref().is_some_and(|it| it.ends_with(tag));
    let upgrade = async |tag: &str| {
        let script =
            UPGRADE_SCRIPT.replace("writer.image.tag=next", &format!("writer.image.tag={tag}"));
        cluster.shell(&script).await
    };
    let upgrade_all = async |tag: &str| {
        upgrade(tag).await?;
        writer.wait_members(3, |member| has_tag(member, tag)).await
    };
    trial.survive("helm upgrade", upgrade_all("next")).await?;
    let bad_image = async {
        upgrade("missing").await?;
        writer
            .home
            .wait_condition(
                &writer.object(),
                "Degraded",
                "True/ReplicasUnhealthy",
                "ImagePull",
            )
            .await?;
        // This takes longer than the operator waits between two Pods.
        trial.shop.wait_more_orders(20 * RATE).await?;
        let members = writer.status().await?.members;
        let broken = members.iter().filter(|member| has_tag(member, "missing"));
        ensure!(broken.count() == 1, "{members:?}");
        upgrade_all("0.1.0").await
    };
    trial
        .survive("a bad image and its correction", bad_image)
        .await?;
    trial.finish().await
}

pub(crate) async fn every_size_is_reached(cluster: &Cluster) -> anyhow::Result<()> {
    let trial = Trial::start(cluster, "scaled").await?;
    let writer = &trial.writer;
    for (from, to) in [(3, 5), (5, 3), (3, 1), (1, 3)] {
        trial
            .survive(&format!("scaling from {from} to {to}"), writer.scale(to))
            .await?;
    }
    let delete_all = async {
        writer
            .home
            .kubectl(&["delete", "pods", &writer.selector()])
            .await?;
        writer.wait_healthy(3).await
    };
    trial
        .survive("all Pods are deleted at once", delete_all)
        .await?;
    trial.finish().await
}

/// The replacement shares a node. It moves once there is a third node again.
pub(crate) async fn leader_dies_with_its_node(cluster: &Cluster) -> anyhow::Result<()> {
    let trial = Trial::start(cluster, "node-dead").await?;
    let writer = &trial.writer;
    let leader = writer.lead_elsewhere().await?;
    let node = cluster.node_by_name(leader.node_name.as_deref().unwrap_or_default())?;
    let die = async {
        node.kill().await?;
        writer
            .follow_advice(
                "Degraded",
                "True/ReplicasUnhealthy",
                "pyramid.dev/replace-volumes=",
            )
            .await?;
        writer.wait_members(3, |now| now.id != leader.id).await
    };
    let members = trial.survive("the leader's node dies for good", die).await;
    node.start().await?;
    let moved = members?
        .iter()
        .position(|member| member.name == leader.name);
    writer
        .home
        .wait_condition(
            &writer.object(),
            "ReplicasSpread",
            "False/MajorityColocated",
            "2 of 3 replicas, so appends stop if it fails; once another node",
        )
        .await?;
    cluster
        .kubectl(&[
            "wait",
            TIMEOUT_FLAG,
            "--for=condition=Ready",
            "node",
            &node.name(),
        ])
        .await?;
    writer.replace_claims(moved.as_slice()).await?;
    writer
        .home
        .wait_condition(&writer.object(), "ReplicasSpread", "True/AsExpected", "")
        .await?;
    trial.finish().await
}

/// The approval stays on the Writer, as it would in Git, and does not cover the next loss.
pub(crate) async fn last_survivor_continues(cluster: &Cluster) -> anyhow::Result<()> {
    let trial = Trial::start(cluster, "survivor").await?;
    let writer = &trial.writer;
    let shop = &trial.shop;
    let delivered = shop.orders().await?;
    for (lost, survivor) in [([0, 1], 2), ([1, 2], 0)] {
        let epoch = writer.status().await?.epoch;
        writer.destroy_volumes(&lost).await?;
        let annotation = format!(
            "pyramid.dev/continue-from={}@",
            pod_name(writer.name, survivor)
        );
        writer
            .follow_advice("Stalled", "True/QuorumLost", &annotation)
            .await?;
        writer.wait_healthy(3).await?;
        let now = writer.status().await?.epoch;
        let number = |epoch: i64| pyramid_protocol::epoch::number(epoch.unsigned_abs());
        ensure!(
            now.map(number) == epoch.map(|epoch| number(epoch) + 1),
            "epoch {now:?} after {epoch:?}"
        );
    }
    // The consumer halts if it has applied an order that the survivor did not know to be committed.
    // With an empty database, it reads all orders again.
    shop.kubectl(&["delete", "pod", &shop.pod_name("orders-projector").await?])
        .await?;
    shop.wait_orders(delivered + 2 * RATE).await?;
    trial.finish().await
}
