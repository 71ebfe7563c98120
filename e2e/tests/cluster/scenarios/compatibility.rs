//! `make upgrade-test`: upgrades an earlier revision to the checkout under load, rolls back,
//! upgrades again and raises the feature level. The applications keep their old pushers until then.
//!
//! The old images have the tag of their version, which their chart and examples expect, and the
//! checkout's get the tag of [`UPGRADE_SCRIPT`]. Both builds may have the same version, so all
//! checks compare image ids.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use pyramid_e2e::cluster::{Cluster, INSTALL_COMMAND, PREPARE_SCRIPT};
use pyramid_e2e::process::{DEADLINE, TestDir, log_line, program};
use pyramid_state::entry::FEATURE_LEVEL_MAX;
use pyramid_storage::{chunk, object_store};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::ledger::Ledger;
use super::mailer::Mailer;
use super::metrics::PodMetrics;
use super::recovery::{CHUNK_SUFFIX, KEYS_DOC, ShellUser, rotate_key, wait_for_uploads};
use super::replicas::ReplicatedWriter;
use super::shop::{Shop, TIMEOUT_FLAG};
use super::timed;
use super::upgrade::{
    UPGRADE_DOC, UPGRADE_SCRIPT, check_failed_appends, tag_next_version, wait_as_documented,
};
use crate::quickstart::shell_blocks;

/// The time after which a phase fails. The longest one replaces three replicas.
const PHASE_TIME_MAX: Duration = Duration::from_secs(300);
/// The ending of a chunk's name at feature level 1.
const LEVEL_1_CHUNK_SUFFIX: &str = ".pyc";
/// The orders per second.
const RATE: u64 = 40;

/// The chart value with which chunks are shipped in every phase.
const CHUNK_AGE_VALUE: &str = "--set defaultWriter.spec.chunks.maxAgeSeconds=5";
/// The chart value that ends the time for a rollback.
const LEVEL_DELAY_VALUE: &str = "--set writer.featureLevelDelaySeconds=0";
/// The chart values with which erasures complete soon. They are set last, so that the snapshots and
/// the archive of the revision are still there when the bucket is verified.
const SHORT_WINDOW_VALUES: &str = "--set writer.chunkURLLifetimeSeconds=5 \
                                   --set defaultWriter.spec.objectStore.recoveryWindowSeconds=5";

/// The archives of the checkout's images, from its root.
const CHECKOUT_IMAGES_DIR: &str = "target/test-images";

/// The producer, and the consumer that follows it.
const PRODUCER: &str = "orders-producer";
const CONSUMER: &str = "orders-projector";
/// A consumer with an old pusher. Its Subscription is paused until the feature level has risen.
const OLD_READER: &str = "old-reader";
/// A consumer that starts at the end, and so gets a new pusher.
const NEW_READER: &str = "new-reader";

/// Runs all phases. `revision` is the output of `e2e/tools/cluster/revision.sh`.
pub(super) async fn upgrade_from(cluster: &Cluster, revision: &Path) -> anyhow::Result<()> {
    let start = UpgradeTrial::start(cluster, revision).boxed_local();
    let trial = run_phase(cluster, "install the revision", start).await?;
    let level = trial.feature_level().await?;
    let dir = TestDir::new()?;
    let user = ShellUser {
        cluster,
        home: dir.join("home"),
    };
    let open = Ledger::open(&user).boxed_local();
    let ledger = run_phase(cluster, "start the ledger", open).await?;
    let old_cli = revision.join("pyramid");
    let open = Mailer::open(&user, &old_cli).boxed_local();
    let mailer = run_phase(cluster, "start the mailer", open).await?;
    let check_load = async |level: u32| {
        ledger.run_round().boxed_local().await?;
        mailer.run_round().boxed_local().await?;
        trial.check_load(level).await
    };
    let rotate = async {
        user.shell(&key_backup_script()?).await?;
        rotate_key(&user).await
    };
    let export_file = dir.join("export.jsonl");
    let export = async {
        let name = ledger.stream_name();
        let arguments = format!("export {name} >'{}'", export_file.display());
        run_on_bucket(cluster, &old_cli, &arguments).await.map(drop)
    };
    let phases = [
        ("load on the revision", check_load(level).boxed_local()),
        ("export with the revision's CLI", export.boxed_local()),
        ("upgrade the SQL", mailer.upgrade_sql().boxed_local()),
        ("upgrade", trial.upgrade("").boxed_local()),
        ("rotate the key", rotate.boxed_local()),
        ("load after the upgrade", check_load(level).boxed_local()),
        ("roll back", trial.roll_back().boxed_local()),
        ("load after the rollback", check_load(level).boxed_local()),
        ("upgrade again", trial.upgrade("").boxed_local()),
        (
            "load after the second upgrade",
            check_load(level).boxed_local(),
        ),
        (
            "raise the feature level",
            trial.raise_feature_level(level).boxed_local(),
        ),
        (
            "load at the newest level",
            check_load(FEATURE_LEVEL_MAX).boxed_local(),
        ),
        (
            "find a chunk of the newest version",
            check_newest_chunk(cluster).boxed_local(),
        ),
        (
            "read the history with an old and a new pusher",
            trial.read_history().boxed_local(),
        ),
        (
            "replace the mailer's pushers",
            mailer.replace_pushers().boxed_local(),
        ),
        (
            "import the revision's export",
            ledger.check_import(&export_file).boxed_local(),
        ),
        ("verify the bucket", verify_bucket(cluster).boxed_local()),
        (
            "shorten the recovery window",
            trial.upgrade(SHORT_WINDOW_VALUES).boxed_local(),
        ),
        (
            "complete the erasures",
            ledger.wait_for_erasures().boxed_local(),
        ),
    ];
    for (name, phase) in phases {
        run_phase(cluster, name, phase).await?;
    }
    Ok(())
}

/// Runs a phase and prints its duration. It fails as soon as waiting has become pointless.
async fn run_phase<T>(
    cluster: &Cluster,
    name: &str,
    phase: LocalBoxFuture<'_, anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let watched = async {
        tokio::select! {
            outcome = phase => outcome,
            failure = wait_for_failure(cluster) => Err(anyhow::Error::msg(failure?)),
        }
    };
    timed(name, watched.boxed_local())
        .await
        .with_context(|| format!("phase {name:?} failed"))
}

/// Waits until a Pod cannot start, a Subscription halts or the phase is overdue, and describes it.
async fn wait_for_failure(cluster: &Cluster) -> anyhow::Result<String> {
    let states = "jsonpath={.metadata.name} {.status.streams[*].state} \
                  {.status.streams[*].message}{'\\n'}";
    let subscriptions = [
        "subscriptions.pyramid.dev",
        "--all-namespaces",
        "-o",
        states,
    ];
    let pods = ["pods", "--all-namespaces"];
    tokio::select! {
        // This matches both a crash loop and a missing image.
        line = watch_for(cluster, &pods, "BackOff") => describe_failed_pod(cluster, &line?).await,
        line = watch_for(cluster, &subscriptions, "HALTED") => {
            line.map(|line| format!("a Subscription has halted: {line}"))
        }
        () = sleep(PHASE_TIME_MAX) => {
            let objects = cluster.kubectl(&["get", "pods,pyramid", "--all-namespaces"]).await;
            objects.map(|objects| format!("not within {PHASE_TIME_MAX:?}\n{objects}"))
        }
    }
}

/// Watches `kubectl get`, and returns the first line that contains `word`.
async fn watch_for(cluster: &Cluster, get: &[&str], word: &str) -> anyhow::Result<String> {
    let last = RefCell::new(String::new());
    let is_match = |line: &str| {
        last.replace(line.to_owned());
        line.contains(word)
    };
    cluster.wait_for_line(word, DEADLINE, get, is_match).await?;
    Ok(last.take())
}

/// Returns a line of `kubectl get pods --all-namespaces` with the end of that Pod's log.
async fn describe_failed_pod(cluster: &Cluster, line: &str) -> anyhow::Result<String> {
    let mut logs = vec!["logs", "--all-containers", "--tail=10", "--namespace"];
    logs.extend(line.split_whitespace().take(2));
    let log = cluster.try_kubectl(&logs, None).await?;
    Ok(format!(
        "a Pod cannot start: {line}\n{}{}",
        log.stdout, log.stderr
    ))
}

/// The image ids of one build, as the status of a Pod reports them.
#[derive(Debug)]
struct ImageIds {
    operator: String,
    writer: String,
    pusher: String,
}

impl ImageIds {
    /// Reads the ids from the archives in a directory.
    async fn read(cluster: &Cluster, dir: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            operator: image_id(cluster, &dir.join("pyramid-operator.tar")).await?,
            writer: image_id(cluster, &dir.join("pyramid-writer.tar")).await?,
            pusher: image_id(cluster, &dir.join("pyramid-pusher.tar")).await?,
        })
    }
}

/// Returns the id of the image in an archive, which is the digest of its configuration.
async fn image_id(cluster: &Cluster, archive: &Path) -> anyhow::Result<String> {
    let text = cluster
        .shell(&format!("tar -xOf '{}' manifest.json", archive.display()))
        .await?;
    let manifest: Value = serde_json::from_str(&text)?;
    let file = manifest.pointer("/0/Config").and_then(Value::as_str);
    let file = file.with_context(|| format!("no configuration in {text}"))?;
    // Docker and buildah name the file differently.
    Ok(format!(
        "sha256:{}",
        file.trim_start_matches("blobs/sha256/")
            .trim_end_matches(".json")
    ))
}

/// A container of a Pod. The value changes if the container restarts or the Pod is replaced.
#[derive(Debug, PartialEq, Eq)]
struct Container {
    pod_uid: String,
    image_id: String,
    restart_count: u64,
}

/// Returns the containers and sidecars of the Pods with this label.
async fn containers(shop: &Shop<'_>, label: &str) -> anyhow::Result<Vec<Container>> {
    let get = [
        "get",
        "pods",
        "--namespace",
        shop.namespace,
        "--selector",
        label,
    ];
    let pods = shop.cluster.kubectl_json(&get).await?;
    let mut found = Vec::new();
    for pod in pods["items"]
        .as_array()
        .context("kubectl printed no list")?
    {
        let uid = pod.pointer("/metadata/uid").and_then(Value::as_str);
        let uid = uid.context("a Pod has no uid")?;
        let lists = ["/status/initContainerStatuses", "/status/containerStatuses"];
        for status in lists
            .into_iter()
            .filter_map(|list| pod.pointer(list)?.as_array())
            .flatten()
        {
            found.push(Container {
                pod_uid: uid.to_owned(),
                image_id: status["imageID"]
                    .as_str()
                    .context("no image id")?
                    .to_owned(),
                restart_count: status["restartCount"]
                    .as_u64()
                    .context("no restart count")?,
            });
        }
    }
    Ok(found)
}

/// The default Writer, with three replicas, and the applications of the revision.
struct UpgradeTrial<'a> {
    cluster: &'a Cluster,
    writer: ReplicatedWriter<'a>,
    shop: Shop<'a>,
    /// The directory with the revision's manifests.
    examples: PathBuf,
    old: ImageIds,
    new: ImageIds,
    /// The applications with an old pusher, and their containers before the first upgrade.
    applications: Vec<(&'static str, Vec<Container>)>,
    /// The number of failed appends that earlier phases have checked.
    failed_appends: Cell<usize>,
}

impl<'a> UpgradeTrial<'a> {
    async fn start(cluster: &'a Cluster, revision: &Path) -> anyhow::Result<Self> {
        let old = ImageIds::read(cluster, &revision.join("images")).await?;
        let new = ImageIds::read(cluster, Path::new(CHECKOUT_IMAGES_DIR)).await?;
        ensure!(
            old.operator != new.operator && old.writer != new.writer && old.pusher != new.pusher,
            "the revision has {old:?}, and the checkout must have other images than that: {new:?}"
        );
        install_revision(cluster, revision).await?;
        let mut trial = Self {
            cluster,
            writer: ReplicatedWriter::default_in(cluster),
            shop: Shop::new(cluster, "shop").await?,
            examples: revision.join("examples"),
            old,
            new,
            applications: Vec::new(),
            failed_appends: Cell::new(0),
        };
        trial.wait_programs(&trial.old).await?;
        trial.start_applications().await?;
        for name in [PRODUCER, CONSUMER, OLD_READER] {
            let containers = trial.wait_pusher(name, &trial.old).await?;
            trial.applications.push((name, containers));
        }
        trial.shop.wait_orders(RATE).await?;
        // The producer may have started before its pusher was connected.
        trial
            .failed_appends
            .set(trial.shop.failed_appends().await?.len());
        Ok(trial)
    }

    /// Reads a manifest of the revision.
    fn example(&self, file: &str) -> anyhow::Result<String> {
        let path = self.examples.join(format!("{file}.yaml"));
        std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    }

    async fn start_applications(&self) -> anyhow::Result<()> {
        self.shop.apply(&self.example("stream")?).await?;
        self.start_consumer(CONSUMER, "Active").await?;
        self.start_consumer(OLD_READER, "Paused").await?;
        let producer = self.example("producer")?;
        let rate = r#""--rate", "10""#;
        ensure!(
            producer.contains(rate),
            "the example has changed: {producer}"
        );
        self.shop
            .apply(&producer.replace(rate, &format!(r#""--rate", "{RATE}""#)))
            .await
    }

    /// Starts a consumer with an empty database, and its own Subscription in this state.
    async fn start_consumer(&self, name: &str, state: &str) -> anyhow::Result<()> {
        let subscription = self.example("subscription")?.replace(CONSUMER, name);
        self.shop
            .apply(&format!("{subscription}  state: {state}\n"))
            .await?;
        // Only the first consumer has to wait, for the Writer and the Stream.
        self.shop.wait_subscribed().await?;
        self.shop
            .apply(&self.example("consumer")?.replace(CONSUMER, name))
            .await
    }

    /// Waits until an application runs, checks that its pusher is of this build, and returns its
    /// containers.
    async fn wait_pusher(&self, name: &str, build: &ImageIds) -> anyhow::Result<Vec<Container>> {
        let deployment = format!("deployment/{name}");
        self.shop
            .kubectl(&["rollout", "status", &deployment, TIMEOUT_FLAG])
            .await?;
        let found = containers(&self.shop, &format!("app={name}")).await?;
        let has_pusher = found
            .iter()
            .any(|container| container.image_id == build.pusher);
        ensure!(
            has_pusher,
            "{name} does not have the pusher {}: {found:?}",
            build.pusher
        );
        Ok(found)
    }

    /// Waits until both operators and all replicas are of this build, and the Writer is stable.
    async fn wait_programs(&self, build: &ImageIds) -> anyhow::Result<()> {
        for (name, image_id, count) in [
            ("pyramid-operator", &build.operator, 2),
            ("pyramid-writer", &build.writer, 3),
        ] {
            let label = format!("app.kubernetes.io/name={name}");
            let is_replaced = async || {
                let found = containers(&self.writer.home, &label).await?;
                Ok(found.len() == count && found.iter().all(|it| it.image_id == *image_id))
            };
            let what = format!("{count} Pods of {name} run {image_id}");
            self.cluster.wait_for(&what, DEADLINE, is_replaced).await?;
            log_line(&format!("  {what}"));
        }
        self.writer.wait_healthy(3).await.map(drop)
    }

    async fn upgrade(&self, values: &str) -> anyhow::Result<()> {
        let script = format!("{} {values}", UPGRADE_SCRIPT.trim_end());
        self.cluster.shell(&script).await?;
        wait_as_documented(self.cluster).await?;
        self.wait_programs(&self.new).await
    }

    async fn roll_back(&self) -> anyhow::Result<()> {
        let arguments = UPGRADE_DOC
            .lines()
            .find_map(|line| line.strip_prefix("$ helm rollback "));
        let arguments = arguments.context("the guide has no rollback")?;
        self.cluster
            .shell(&format!("helm rollback {arguments}"))
            .await?;
        self.wait_programs(&self.old).await
    }

    async fn feature_level(&self) -> anyhow::Result<u32> {
        let writer = ["writers.pyramid.dev/default"];
        let level = self
            .writer
            .home
            .get(&writer, "{.status.featureLevel}")
            .await?;
        level
            .parse()
            .with_context(|| format!("invalid feature level {level:?}"))
    }

    async fn raise_feature_level(&self, before: u32) -> anyhow::Result<()> {
        self.cluster
            .shell(&format!(
                "{} {LEVEL_DELAY_VALUE}",
                UPGRADE_SCRIPT.trim_end()
            ))
            .await?;
        let has_risen = async || Ok(self.feature_level().await? == FEATURE_LEVEL_MAX);
        self.cluster
            .wait_for("the feature level is the newest", DEADLINE, has_risen)
            .await?;
        log_line(&if before == FEATURE_LEVEL_MAX {
            format!("  the feature level stays {before}, the newest that the checkout supports")
        } else {
            format!("  the feature level rose from {before} to {FEATURE_LEVEL_MAX}")
        });
        Ok(())
    }

    /// Waits until more chunks are shipped and more orders are delivered. Then checks the feature
    /// level, and that the applications have not been disturbed since the last check.
    async fn check_load(&self, level: u32) -> anyhow::Result<()> {
        // The first chunk may have been built before this phase.
        let suffix = if level == 1 {
            LEVEL_1_CHUNK_SUFFIX
        } else {
            CHUNK_SUFFIX
        };
        wait_for_uploads(self.cluster, suffix, 2).await?;
        self.shop.wait_more_orders(RATE).await?;
        let now = self.feature_level().await?;
        ensure!(
            now == level,
            "the feature level is {now} instead of {level}"
        );
        self.check_never_restarted(&[PRODUCER, CONSUMER, OLD_READER])
            .await?;
        let failed = check_failed_appends(&self.shop, self.failed_appends.get()).await?;
        self.failed_appends.set(failed);
        Ok(())
    }

    async fn check_never_restarted(&self, names: &[&str]) -> anyhow::Result<()> {
        for (name, before) in self
            .applications
            .iter()
            .filter(|(name, _)| names.contains(name))
        {
            let now = containers(&self.shop, &format!("app={name}")).await?;
            ensure!(
                now == *before,
                "{name} has restarted: {before:?} became {now:?}"
            );
        }
        Ok(())
    }

    /// Stops the producer. All consumers must have its acknowledged orders once and in order,
    /// including the two that start only now.
    async fn read_history(&self) -> anyhow::Result<()> {
        let paused = format!("subscriptions.pyramid.dev/{OLD_READER}");
        self.shop
            .patch_spec(&paused, json!({"state": "Active"}))
            .await?;
        self.start_consumer(NEW_READER, "Active").await?;
        let count = self.writer.finish(&self.shop).await?;
        self.wait_pusher(NEW_READER, &self.new).await?;
        for name in [OLD_READER, NEW_READER] {
            self.shop
                .wait_complete(&format!("deployment/{name}"), "orders", count)
                .await?;
            let pod = self.shop.pod_name(name).await?;
            let pusher = PodMetrics::for_pusher(self.cluster, self.shop.namespace, &pod);
            let read = "pyramid_pusher_read_bytes_total";
            let from_chunks = pusher.sum(read, &[r#"source="object_store""#]).await?;
            // An old pusher gets the chunks of newer versions through the Writer.
            let from_writer = pusher.sum(read, &[r#"source="writer""#]).await?;
            log_line(&format!(
                "  {name}: {count} orders, {from_chunks} bytes from the bucket and {from_writer} \
                 from the Writer"
            ));
            ensure!(from_chunks > 0, "{name} has read nothing from the bucket");
        }
        self.check_never_restarted(&[CONSUMER, OLD_READER]).await
    }
}

/// Installs the chart of the revision with its images.
async fn install_revision(cluster: &Cluster, revision: &Path) -> anyhow::Result<()> {
    // This must be first, because the import takes over the tags if the versions are equal.
    tag_next_version(cluster).await?;
    let mut archives = Vec::new();
    for entry in std::fs::read_dir(revision.join("images"))? {
        archives.push(entry?.path());
    }
    cluster.import_images(&archives).await?;
    let chart = format!("'{}'", revision.join("chart").display());
    let install = INSTALL_COMMAND.replace("helm/pyramid", &chart);
    ensure!(
        install.contains(&chart),
        "the command has changed: {install}"
    );
    cluster
        .shell(&format!("{PREPARE_SCRIPT}{install} {CHUNK_AGE_VALUE}"))
        .await
        .map(drop)
}

/// Checks that the bucket has a chunk of the newest version that the checkout writes. Otherwise the
/// old pusher could read the whole stream without meeting that version.
async fn check_newest_chunk(cluster: &Cluster) -> anyhow::Result<()> {
    let store = cluster.s3().open().await?;
    let keys = cluster.s3().list("").await?;
    let mut versions = Vec::new();
    for key in keys
        .iter()
        .filter(|key| key.as_str().ends_with(CHUNK_SUFFIX))
    {
        let head = store.get(key, 0..chunk::HEAD_LEN_MAX as u64).await;
        // The Writer may have deleted the chunk since the listing.
        if !matches!(head, Err(object_store::Error::NotFound { .. })) {
            versions.push(chunk::outline(key.as_str(), &head?.bytes)?.header.version);
        }
    }
    let newest = chunk::VERSION;
    ensure!(
        versions.contains(&newest),
        "no chunk has version {newest}: {versions:?}"
    );
    Ok(())
}

fn key_backup_script() -> anyhow::Result<String> {
    let backup = shell_blocks(KEYS_DOC)
        .into_iter()
        .find(|it| it.heading == "Back up the key");
    Ok(backup.context("the guide has no backup of the key")?.lines)
}

/// The checkout's CLI plans a recovery from the bucket, and reads all chunks of both builds.
async fn verify_bucket(cluster: &Cluster) -> anyhow::Result<()> {
    let output = run_on_bucket(cluster, &program("pyramid")?, "verify --all").await?;
    log_line(&format!("  {}", output.lines().last().unwrap_or_default()));
    Ok(())
}

/// Runs a CLI on the bucket of the default Writer, and returns its output.
async fn run_on_bucket(cluster: &Cluster, cli: &Path, arguments: &str) -> anyhow::Result<String> {
    let dir = TestDir::new()?;
    let script = format!(
        r#"export BACKUP='{backup_dir}'
        {back_up_key}
        cd "$BACKUP"
        printf %s "$S3_ACCESS_KEY" >accessKeyId
        printf %s "$S3_SECRET_KEY" >secretAccessKey
        '{pyramid}' {arguments} --kek-file kek --object-store "s3://$S3_BUCKET" \
          --store-prefix pyramid-system/default --store-endpoint 'http://{address}' \
          --store-credentials "$BACKUP""#,
        backup_dir = dir.join("backup").display(),
        back_up_key = key_backup_script()?,
        pyramid = cli.display(),
        address = cluster.s3().address(),
    );
    cluster.shell(&script).await
}
