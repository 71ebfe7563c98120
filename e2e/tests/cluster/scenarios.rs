//! Failure and usage scenarios that share one cluster.
//!
//! A typical scenario creates its own namespace, appends numbered records, injects a fault, and
//! then checks the application's table for lost, duplicated or reordered records.
//!
//! `make cluster-test SCENARIOS="mesh:: broadcast"` selects scenarios by parts of their names. With
//! `PYRAMID_CLUSTER`, they run on the cluster that has this state directory.

mod admission;
mod authorization;
mod certificates;
mod cli;
mod deletion;
mod delivery;
mod display;
mod fake_webhooks;
mod faults;
mod http;
mod mesh;
mod metrics;
mod on_call;
mod pods;
mod rbac;
mod recovery;
mod remote;
pub(crate) mod replicas;
pub(crate) mod shop;
mod upgrade;
mod validation;
mod volumes;
mod webhook;
mod wiring;

use std::path::Path;
use std::time::Instant;

use anyhow::ensure;
use futures::future::LocalBoxFuture;
use futures::stream;
use futures::{FutureExt, StreamExt};
use pyramid_e2e::cluster::{Cluster, INSTALL_COMMAND, PREPARE_SCRIPT};
use pyramid_e2e::process::{TestDir, log_line};

/// The namespace of the Helm release.
const SYSTEM_NAMESPACE: &str = "pyramid-system";

/// A second namespace for Writers. It must exist before the chart creates roles in it.
const REMOTE_NAMESPACE: &str = "elsewhere";

/// The chart values that differ from the quickstart: chunks of deleted Streams are removed soon,
/// statistics are frequent, and certificates expire within minutes. The shortest lifetime still
/// covers the scenarios without operators, because a Pod's certificate is renewed at least two
/// minutes before it expires.
const CHART_VALUES: &str = "--set waits.chunkUrlSeconds=5 --set waits.statsSeconds=5 \
                      --set pki.writerLifetimeSeconds=420 --set pki.operatorLifetimeSeconds=360 \
                      --set pki.podLifetimeSeconds=360";

/// The scenarios that share the default Writer need only one replica, which saves CPU time.
const ONE_REPLICA: &str = "--set defaultWriter.spec.replicas=1";

/// Returns [`CHART_VALUES`] with [`REMOTE_NAMESPACE`] enabled as a Writer namespace.
fn values() -> String {
    format!("{CHART_VALUES} --set 'writerNamespaces[0]={REMOTE_NAMESPACE}'")
}

/// Returns the commands that install the chart with [`values`].
pub(crate) fn install() -> String {
    format!(
        "kubectl create namespace {REMOTE_NAMESPACE} --dry-run=client -o yaml | kubectl apply -f -\n\
         {INSTALL_COMMAND} {ONE_REPLICA} {}\n",
        values()
    )
}

/// The number of scenarios that run concurrently. More would only compete for the CPU. The first
/// scenario spends most of its time waiting for certificates to expire.
const CONCURRENCY: usize = 5;

type Scenario = (&'static str, fn(&Cluster) -> LocalBoxFuture<'_, anyhow::Result<()>>);

/// Builds a list of named scenarios.
macro_rules! scenarios {
    ($($module:ident :: $scenario:ident),+ $(,)?) => {
        vec![$((
            concat!(stringify!($module), "::", stringify!($scenario)),
            |cluster| $module::$scenario(cluster).boxed_local(),
        )),+]
    };
}

/// Runs the selected scenarios, `concurrency` at a time, and continues after failures.
///
/// # Errors
/// Lists the failed scenarios. Each one's error has already been printed.
async fn run(
    cluster: &Cluster,
    scenarios: Vec<Scenario>,
    concurrency: usize,
) -> anyhow::Result<()> {
    let selected = scenarios.into_iter().filter(|(name, _)| is_selected(name));
    let timed = selected.map(|(name, scenario)| async move {
        let start = Instant::now();
        let outcome = scenario(cluster).await;
        let took = start.elapsed();
        match &outcome {
            Ok(()) => log_line(&format!("{name}: {took:.1?}")),
            Err(error) => log_line(&format!("{name} failed after {took:.1?}: {error:#}")),
        }
        outcome.is_err().then_some(name)
    });
    let failed: Vec<_> = stream::iter(timed).buffer_unordered(concurrency).collect().await;
    let failed: Vec<_> = failed.into_iter().flatten().collect();
    ensure!(failed.is_empty(), "failed: {failed:?}");
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "tests are configured through the environment")]
fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn is_selected(name: &str) -> bool {
    let parts = selection();
    parts.is_empty() || parts.iter().any(|part| name.contains(part))
}

/// Returns the parts of names that select scenarios.
fn selection() -> Vec<String> {
    let parts = env_var("PYRAMID_SCENARIOS").unwrap_or_default();
    parts.split_whitespace().map(str::to_owned).collect()
}

/// Returns the scenarios that can run concurrently.
fn concurrent_scenarios() -> Vec<Scenario> {
    scenarios!(
        certificates::renewal_needs_no_restart,
        replicas::writer_grows_heals_and_shrinks,
        wiring::subscription_reports_delivery_state,
        admission::injection_changes_nothing_else,
        admission::invalid_and_reserved_names_are_rejected,
        admission::only_new_pods_in_enabled_namespaces_are_injected,
        admission::policy_rejects_pods_that_the_webhook_skipped,
        deletion::deleted_stream_loses_its_records,
        deletion::retention_deletes_old_chunks,
        deletion::replaced_stream_halts_its_consumer,
        deletion::recreated_retained_stream_is_the_same,
        deletion::recreated_namespace_needs_approval,
        deletion::recreated_writer_adopts_its_volume,
        deletion::deleted_writer_loses_its_volume,
        delivery::broadcast_reaches_every_pod,
        delivery::subscriptions_use_their_own_ports,
        delivery::exclusive_subscription_fails_over,
        delivery::label_selector_follows_new_streams,
        remote::writer_serves_two_namespaces,
        authorization::unauthorized_pods_cannot_append_read_or_attach,
        authorization::issuer_trusts_only_valid_tokens,
        authorization::revoked_access_stops_traffic_until_restored,
        volumes::lost_volume_is_never_reinitialized,
        mesh::earlier_proxy_starts_first,
        mesh::prepended_proxy_starts_first,
        mesh::appended_proxy_starts_last,
        http::curl_appends_and_a_handler_receives,
        cli::cli_needs_only_a_kubeconfig,
        shop::lost_database_is_refilled_from_bucket,
        validation::server_validates_samples,
        validation::server_validates_update_samples,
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
    )
}

/// Returns the scenarios that disrupt shared components or observe the whole cluster.
fn exclusive_scenarios() -> Vec<Scenario> {
    scenarios!(
        webhook::ca_bundle_is_restored,
        // This scenario measures the latency of Pod creation.
        webhook::request_flood_delays_no_other_pod,
        upgrade::outage_blocks_only_annotated_pods,
        deletion::namespace_deletion_waits_for_the_operator,
        faults::appends_survive_writer_restarts,
        on_call::poison_is_retried_skipped_and_parked,
        faults::operators_and_writer_restart_together,
        faults::delivery_survives_a_bucket_outage,
        faults::consumer_survives_a_node_crash,
        faults::consumer_survives_a_node_partition,
        upgrade::upgrade_fails_no_append,
        upgrade::reinstall_keeps_data_and_delivery,
        // This scenario reads a cluster-wide metric.
        wiring::missing_sidecar_is_reported,
        // This scenario blocks all Writer Pods of a namespace with a quota.
        remote::force_delete_unblocks_a_dead_writer,
        wiring::missing_bucket_suggests_a_working_fix,
        rbac::only_one_operator_can_be_evicted,
        rbac::permissions_are_minimal,
        rbac::pods_are_hardened,
        // This scenario must be last, because it audits the API calls that all others caused.
        rbac::grants_match_the_audit_log,
    )
}

/// Returns the scenarios that disrupt the three replicas of the default Writer.
fn availability_scenarios() -> Vec<Scenario> {
    scenarios!(
        replicas::leader_is_deleted_killed_and_cut_off,
        replicas::second_drain_waits,
        replicas::deleted_claims_are_replaced,
        replicas::damaged_volume_is_replaced,
        replicas::bad_image_stops_at_one_pod,
        replicas::every_size_is_reached,
        replicas::leader_dies_with_its_node,
        replicas::last_survivor_continues,
    )
}

/// Returns the cluster in `PYRAMID_CLUSTER` or a new one, on which `install` has run. Panics if a
/// part of the selection matches none of `scenarios`.
async fn prepare_cluster(dir: &TestDir, install: &str, scenarios: &[Scenario]) -> Cluster {
    let names: Vec<&str> = scenarios.iter().map(|(name, _)| *name).collect();
    for part in selection() {
        let is_known = names.iter().any(|name| name.contains(&part));
        assert!(is_known, "no scenario matches {part:?}; choose from:\n{}", names.join("\n"));
    }
    let cluster = match env_var("PYRAMID_CLUSTER") {
        Some(state) => Cluster::open(Path::new(&state)).unwrap(),
        None => Cluster::start(&dir.join("cluster")).await.unwrap(),
    };
    if cluster.shell(&format!("helm status pyramid --namespace {SYSTEM_NAMESPACE}")).await.is_err()
    {
        cluster.shell(&format!("{PREPARE_SCRIPT}{install}")).await.unwrap();
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_lost_duplicated_or_reordered() {
    let dir = TestDir::new().unwrap();
    let all = [concurrent_scenarios(), exclusive_scenarios()].concat();
    let cluster = prepare_cluster(&dir, &install(), &all).await;
    let concurrent = run(&cluster, concurrent_scenarios(), CONCURRENCY).await;
    // Both groups run even if the first one failed.
    let exclusive = run(&cluster, exclusive_scenarios(), 1).await;
    concurrent.unwrap();
    exclusive.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a quarter of an hour; run it with `make ha-test`"]
async fn three_replicas_stay_available() {
    let dir = TestDir::new().unwrap();
    let cluster = prepare_cluster(&dir, INSTALL_COMMAND, &availability_scenarios()).await;
    run(&cluster, availability_scenarios(), 1).await.unwrap();
}
