//! The table of all scenarios, and the tests that run them on seven clusters.
//!
//! A typical scenario creates its own namespace, appends numbered records, injects a fault, and
//! then checks the application's table for lost, duplicated or reordered records.
//!
//! `make cluster-test SCENARIOS="mesh:: broadcast"` selects scenarios by parts of their names.
//! A cluster starts only if one of its scenarios is selected. With
//! `PYRAMID_CLUSTER`, all but the quickstart and the recovery run on the cluster that has this
//! state directory.
//!
//! Every scenario also fails if a Pod is evicted, restarts or runs out of memory without its doing.

mod acceptance;
mod admission;
mod at_least_once;
mod authorization;
mod certificates;
mod cli;
mod compatibility;
mod database_secrets;
mod deletion;
mod delivery;
mod display;
mod erasure;
mod fake_webhooks;
mod faults;
mod first_day;
mod grants;
mod guides;
mod host_programs;
mod http;
mod kafka;
mod ledger;
mod mailer;
mod mesh;
mod metrics;
mod on_call;
mod outbox;
mod pods;
mod rbac;
mod recovery;
mod regions;
mod remote;
mod repeats;
pub(crate) mod replicas;
mod rollouts;
mod shards;
pub(crate) mod shop;
mod tenants;
mod upgrade;
mod validation;
mod volumes;
mod webhook;
mod wiring;

use std::panic::AssertUnwindSafe;
use std::path::Path;

use anyhow::ensure;
use futures::future::LocalBoxFuture;
use futures::stream;
use futures::{FutureExt, StreamExt};
use pyramid_e2e::cluster::{Cluster, INSTALL_COMMAND, PREPARE_SCRIPT};
use pyramid_e2e::process::{TestDir, log_line};
use tokio::time::Instant;

use crate::quickstart;

/// The namespace of the Helm release.
const SYSTEM_NAMESPACE: &str = "pyramid-system";

/// A second namespace for Writers. It must exist before the chart creates roles in it.
const REMOTE_NAMESPACE: &str = "elsewhere";

/// The chart values that differ from the quickstart: chunks of deleted Streams are removed soon,
/// statistics are frequent, and certificates expire within minutes. The shortest lifetime still
/// covers the scenarios without operators, because a Pod's certificate is renewed at least two
/// minutes before it expires.
const CHART_VALUES: &str = "--set writer.chunkURLLifetimeSeconds=5 \
                      --set operator.statusIntervalSeconds=5 \
                      --set pki.writerLifetimeSeconds=420 \
                      --set pki.podLifetimeSeconds=360";

/// The scenarios that share the default Writer need only one replica, which saves CPU time. They
/// wait for the erasure of deleted Streams, so its recovery window is short.
const WRITER_VALUES: &str = "--set defaultWriter.spec.replicas=1 \
                             --set defaultWriter.spec.objectStore.recoveryWindowSeconds=5";

/// Returns [`CHART_VALUES`] with [`REMOTE_NAMESPACE`] enabled as a Writer namespace.
fn values() -> String {
    format!("{CHART_VALUES} --set 'writerNamespaces[0]={REMOTE_NAMESPACE}'")
}

/// Returns the commands that install the chart with [`values`].
pub(crate) fn install() -> String {
    format!(
        "kubectl create namespace {REMOTE_NAMESPACE} --dry-run=client -o yaml | kubectl apply -f -\n\
         {INSTALL_COMMAND} {WRITER_VALUES} {}\n",
        values()
    )
}

/// The number of scenarios that run concurrently. More would only compete for the CPU.
const CONCURRENCY: usize = 5;

/// The state of the cluster that a scenario needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Pyramid is not installed. The cluster runs beside that of the next stage.
    Quickstart,
    /// The chart is installed by [`install`], and other scenarios run at the same time.
    Concurrent,
    /// The same installation, for a scenario that disrupts shared components or observes the whole
    /// cluster.
    Exclusive,
    /// The chart has its default values, and the scenario disrupts the default Writer's replicas.
    Replicas,
    /// Pyramid is not installed, and no other scenario can use the cluster afterwards.
    Recovery,
}

struct Scenario {
    stage: Stage,
    name: &'static str,
    run: fn(&Cluster) -> LocalBoxFuture<'_, anyhow::Result<()>>,
}

impl Scenario {
    async fn run_on(&self, cluster: &Cluster) -> anyhow::Result<()> {
        timed(self.name, undisrupted(cluster, (self.run)(cluster))).await
    }
}

/// Builds the table of scenarios.
macro_rules! scenarios {
    ($($stage:ident { $($module:ident :: $scenario:ident,)+ })+) => {
        &[$($(Scenario {
            stage: Stage::$stage,
            name: concat!(stringify!($module), "::", stringify!($scenario)),
            run: |cluster| $module::$scenario(cluster).boxed_local(),
        },)+)+]
    };
}

/// All scenarios, in the order in which each stage starts them.
const SCENARIOS: &[Scenario] = scenarios! {
    Quickstart {
        quickstart::commands_work_as_documented,
    }
    Concurrent {
        replicas::writer_grows_heals_and_shrinks,
        wiring::subscription_reports_delivery_state,
        wiring::missing_sidecar_is_reported,
        wiring::latest_outlasts_a_gap_in_the_selection,
        admission::injection_changes_nothing_else,
        admission::invalid_and_reserved_names_are_rejected,
        admission::only_new_pods_in_enabled_namespaces_are_injected,
        admission::policy_rejects_pods_that_the_webhook_skipped,
        deletion::deleted_stream_loses_its_records,
        deletion::retention_deletes_old_chunks,
        deletion::replaced_stream_halts_its_consumer,
        deletion::recreated_retained_stream_is_the_same,
        deletion::stream_stays_on_its_writer_and_can_be_copied,
        deletion::recreated_namespace_needs_approval,
        deletion::recreated_writer_adopts_its_volume,
        deletion::deleted_writer_loses_its_volume,
        delivery::broadcast_reaches_every_pod,
        delivery::subscriptions_use_their_own_ports,
        delivery::exclusive_subscription_fails_over,
        delivery::label_selector_follows_new_streams,
        remote::writer_serves_two_namespaces,
        grants::lost_grant_fails_no_release_and_repeats_nothing,
        authorization::unauthorized_pods_cannot_append_read_or_attach,
        authorization::issuer_trusts_only_valid_tokens,
        authorization::revoked_access_stops_traffic_until_restored,
        volumes::lost_volume_is_never_reinitialized,
        first_day::mistyped_bucket_is_corrected,
        mesh::earlier_proxy_starts_first,
        mesh::prepended_proxy_starts_first,
        mesh::appended_proxy_starts_last,
        http::curl_appends_and_a_handler_receives,
        kafka::annotated_pod_produces_with_a_kafka_client,
        cli::cli_needs_only_a_kubeconfig,
        tenants::metrics_need_the_uid_of_their_pod,
        tenants::install_check_finds_a_quota_and_a_lone_job,
        erasure::only_an_eraser_erases_a_customer,
        database_secrets::own_secrets_rotate_and_jobs_lose_no_row,
        repeats::review_drops_repeats_and_sets_a_cursor,
        shop::lost_database_is_refilled_from_bucket,
        validation::server_validates_samples,
        validation::server_validates_update_samples,
        validation::new_object_cannot_have_a_deletion_time,
        validation::helm_rejects_invalid_values,
        validation::server_accepts_rendered_charts,
        validation::incompatible_pods_are_rejected,
        validation::only_listed_appenders_can_append,
        pods::restricted_pods_run_and_jobs_complete,
        pods::pod_waits_for_its_subscription,
        pods::readiness_follows_the_annotation,
        pods::programs_serve_ipv6_clients,
        display::columns_show_offsets_and_lag,
        display::kubectl_explains_kinds_and_fields,
        display::helm_waits_for_ready_objects,
        volumes::writer_keeps_running_during_expansion,
        webhook::direct_calls_have_no_side_effects,
        webhook::broken_webhook_blocks_only_annotated_pods,
        wiring::misconfiguration_is_reported_until_fixed,
    }
    Exclusive {
        // This scenario shortens the waits of a rotation, which only its own clients can follow.
        certificates::renewal_and_rotation_fail_no_append,
        webhook::ca_bundle_is_restored,
        // This scenario measures the latency of Pod creation.
        webhook::request_flood_delays_no_other_pod,
        // This scenario measures the time without delivery.
        delivery::leases_follow_health_and_load,
        // A lease that expires on a busy machine would repeat records.
        at_least_once::only_a_replay_repeats_records,
        // This scenario measures the time without delivery.
        rollouts::old_pod_delivers_until_the_new_one_works,
        // A liveness probe that times out on a busy machine would restart its container.
        guides::deployments_work_as_documented,
        upgrade::outage_blocks_only_annotated_pods,
        deletion::namespace_deletion_waits_for_the_operator,
        faults::appends_survive_writer_restarts,
        on_call::poison_is_retried_skipped_and_parked,
        faults::operators_and_writer_restart_together,
        faults::delivery_survives_a_bucket_outage,
        faults::consumer_survives_a_node_crash,
        faults::consumer_survives_a_node_partition,
        // This scenario stops the default Writer.
        outbox::faults_are_visible_and_undo_no_deploy,
        upgrade::wrong_pusher_image_is_noticed,
        upgrade::upgrade_fails_no_append,
        upgrade::reinstall_keeps_data_and_delivery,
        // This scenario blocks all Writer Pods of a namespace with a quota.
        remote::force_delete_unblocks_a_dead_writer,
        wiring::default_writer_follows_the_chart,
        rbac::only_one_operator_can_be_evicted,
        rbac::permissions_are_minimal,
        rbac::pods_are_hardened,
        // This scenario must be last, because it audits the API calls that all others caused.
        rbac::grants_match_the_audit_log,
    }
    Replicas {
        shards::slow_consumer_scales_under_a_backlog,
        acceptance::script_passes_only_without_a_loss,
        replicas::leader_is_deleted_killed_and_cut_off,
        replicas::second_drain_waits,
        replicas::deleted_claims_are_replaced,
        replicas::damaged_volume_is_replaced,
        replicas::bad_image_stops_at_one_pod,
        replicas::every_size_is_reached,
        replicas::leader_dies_with_its_node,
        replicas::last_survivor_continues,
    }
    Recovery {
        recovery::writer_is_recovered_from_its_bucket,
        recovery::writer_fails_over_to_a_lagging_bucket,
        regions::fifty_subscriptions_fail_over_and_back,
    }
};

#[expect(
    clippy::disallowed_methods,
    reason = "tests are configured through the environment"
)]
pub(crate) fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// Returns the selected scenarios of a stage. Panics if a word of the selection matches no scenario
/// of any stage.
fn selected(stage: Stage) -> Vec<&'static Scenario> {
    let selection = env_var("PYRAMID_SCENARIOS").unwrap_or_default();
    let words: Vec<&str> = selection.split_whitespace().collect();
    let names: Vec<&str> = SCENARIOS.iter().map(|scenario| scenario.name).collect();
    for word in &words {
        let is_known = SCENARIOS
            .iter()
            .any(|scenario| scenario.name.contains(word));
        assert!(
            is_known,
            "no scenario matches {word:?}; choose from:\n{}",
            names.join("\n")
        );
    }
    SCENARIOS
        .iter()
        .filter(|scenario| scenario.stage == stage)
        .filter(|scenario| {
            words.is_empty() || words.iter().any(|word| scenario.name.contains(word))
        })
        .collect()
}

fn has_selected(stages: &[Stage]) -> bool {
    stages.iter().any(|stage| !selected(*stage).is_empty())
}

/// Runs one step of a test, and prints its duration and its error.
async fn timed<T>(name: &str, step: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let start = Instant::now();
    let outcome = step.await;
    let took = start.elapsed();
    match &outcome {
        Ok(_) => log_line(&format!("{name}: {took:.1?}")),
        Err(error) => log_line(&format!("{name} failed after {took:.1?}: {error:#}")),
    }
    outcome
}

/// Runs a scenario and then checks all Pods. Of concurrent scenarios, the next one to end fails.
async fn undisrupted(
    cluster: &Cluster,
    scenario: LocalBoxFuture<'_, anyhow::Result<()>>,
) -> anyhow::Result<()> {
    match (scenario.await, cluster.ensure_undisrupted().await) {
        (Err(error), Err(disruptions)) => Err(error.context(disruptions)),
        (outcome, pods) => outcome.and(pods),
    }
}

/// Runs the selected scenarios of a stage, and continues after failures.
///
/// # Errors
/// Lists the failed scenarios. Each one's error has already been printed.
async fn run(cluster: &Cluster, stage: Stage) -> anyhow::Result<()> {
    let concurrency = if stage == Stage::Concurrent {
        CONCURRENCY
    } else {
        1
    };
    let runs = selected(stage).into_iter().map(|scenario| async move {
        scenario
            .run_on(cluster)
            .await
            .is_err()
            .then_some(scenario.name)
    });
    let failed: Vec<_> = stream::iter(runs)
        .buffer_unordered(concurrency)
        .collect()
        .await;
    let failed: Vec<_> = failed.into_iter().flatten().collect();
    ensure!(failed.is_empty(), "failed: {failed:?}");
    Ok(())
}

pub(crate) async fn start_cluster(dir: &TestDir) -> Cluster {
    let mut states = (0..100).map(|number| dir.join(format!("cluster-{number}")));
    let state = states
        .find(|state| Cluster::has_free_addresses(state).unwrap())
        .unwrap();
    timed("start the cluster", Cluster::start(&state))
        .await
        .unwrap()
}

/// Returns the cluster in `PYRAMID_CLUSTER`, or a new one.
async fn open_or_start_cluster(dir: &TestDir) -> Cluster {
    match env_var("PYRAMID_CLUSTER") {
        Some(state) => {
            let cluster = Cluster::open(Path::new(&state)).unwrap();
            // The Pods still show the restarts that earlier runs have caused.
            drop(cluster.ensure_undisrupted().await);
            cluster
        }
        None => start_cluster(dir).await,
    }
}

/// Installs the chart with these commands, unless an earlier run has installed it.
async fn ensure_installed(cluster: &Cluster, install: &str) {
    if cluster
        .shell(&format!(
            "helm status pyramid --namespace {SYSTEM_NAMESPACE}"
        ))
        .await
        .is_err()
    {
        let script = format!("{PREPARE_SCRIPT}{install}");
        timed("install the chart", cluster.shell(&script))
            .await
            .unwrap();
    }
}

/// Runs each selected scenario of a stage on a new cluster, and panics if one fails.
async fn run_on_own_clusters(stage: Stage) {
    for scenario in selected(stage) {
        let dir = TestDir::new().unwrap();
        let cluster = start_cluster(&dir).await;
        scenario.run_on(&cluster).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_lost_duplicated_or_reordered() {
    let quickstart = run_on_own_clusters(Stage::Quickstart);
    if !has_selected(&[Stage::Concurrent, Stage::Exclusive]) {
        return quickstart.await;
    }
    // This cluster starts first and ends last, so it restores the host's sysctls.
    let dir = TestDir::new().unwrap();
    let cluster = open_or_start_cluster(&dir).await;
    // Each stage runs even if another one fails.
    let quickstart = AssertUnwindSafe(quickstart)
        .catch_unwind()
        .inspect(|_| quickstart::IDLE.notify_one());
    let (quickstart, concurrent) = tokio::join!(quickstart, async {
        quickstart::IDLE.notified().await;
        ensure_installed(&cluster, &install()).await;
        run(&cluster, Stage::Concurrent).await
    });
    let exclusive = run(&cluster, Stage::Exclusive).await;
    concurrent.unwrap();
    exclusive.unwrap();
    assert!(quickstart.is_ok(), "the quickstart failed");
}

/// These scenarios need their own cluster, because they use up most of its volumes.
#[tokio::test(flavor = "multi_thread")]
async fn three_replicas_stay_available() {
    if has_selected(&[Stage::Replicas]) {
        let dir = TestDir::new().unwrap();
        let cluster = open_or_start_cluster(&dir).await;
        ensure_installed(&cluster, INSTALL_COMMAND).await;
        run(&cluster, Stage::Replicas).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs optimised images and an idle machine; run `make bench-handover`"]
async fn planned_handovers_are_short() {
    let dir = TestDir::new().unwrap();
    let cluster = open_or_start_cluster(&dir).await;
    ensure_installed(&cluster, INSTALL_COMMAND).await;
    let handovers = replicas::measure_handovers(&cluster).boxed_local();
    timed("planned handovers", undisrupted(&cluster, handovers))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the images of an earlier revision; run `make upgrade-test FROM=REVISION`"]
async fn earlier_revision_is_upgraded() {
    let Some(revision) = env_var("PYRAMID_REVISION") else {
        panic!("PYRAMID_REVISION is not set; run `make upgrade-test FROM=REVISION`");
    };
    let dir = TestDir::new().unwrap();
    let cluster = start_cluster(&dir).await;
    let phases = compatibility::upgrade_from(&cluster, Path::new(&revision)).boxed_local();
    timed("the upgrade test", undisrupted(&cluster, phases))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_cluster_is_recovered() {
    run_on_own_clusters(Stage::Recovery).await;
}
