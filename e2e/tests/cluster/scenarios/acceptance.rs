//! Runs the acceptance test that users run on their own clusters.

use anyhow::Context;
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::log_line;

use super::replicas::ReplicatedWriter;

/// Runs one case, and checks the report and what is left in the cluster.
const CASES: &str = "e2e/tests/cluster/scenarios/acceptance.sh";

/// The script passes although it evicts the leader. It fails for a record that is skipped from
/// outside, and does not pass if it is interrupted.
pub(crate) async fn script_passes_only_without_a_loss(cluster: &Cluster) -> anyhow::Result<()> {
    let writer = ReplicatedWriter::default_in(cluster);
    for case in ["eviction", "loss", "interrupt"] {
        writer.wait_healthy(3).await?;
        let report = cluster.shell(&format!("{CASES} {case}")).await;
        log_line(&report.with_context(|| format!("the case {case:?}"))?);
    }
    Ok(())
}
