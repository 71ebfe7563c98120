//! The mistakes of a first installation can be corrected as their messages say.

use anyhow::{Context, ensure};
use pyramid_e2e::cluster::Cluster;
use pyramid_e2e::process::DEADLINE;

use super::SYSTEM_NAMESPACE;
use super::shop::{Shop, dedicated_writer};

const NAME: &str = "mistyped";
const WRITER: &str = "writers.pyramid.dev/mistyped";

/// The new Writer is founded with the volume and the key that the mistyped one has left.
pub(crate) async fn mistyped_bucket_is_corrected(cluster: &Cluster) -> anyhow::Result<()> {
    let system = Shop::system(cluster);
    let _refusals = cluster.expect_crashes(SYSTEM_NAMESPACE, NAME);
    // The new Streams of other scenarios would wait for a Writer that allows them.
    let correct = dedicated_writer(NAME).replace("from: All", "from: Same");
    system
        .apply(&correct.replace("bucket: ", "bucket: typo-"))
        .await?;
    let is_reported = async || {
        let messages = system
            .get(&[WRITER], "{.status.conditions[*].message}")
            .await?;
        Ok(messages.contains("the bucket typo-"))
    };
    cluster
        .wait_for("the Writer names the missing bucket", DEADLINE, is_reported)
        .await?;

    let error = system
        .apply(&correct)
        .await
        .err()
        .context("the bucket was changed")?
        .to_string();
    let advice = error.split('`').nth(1).unwrap_or_default();
    ensure!(advice.starts_with("kubectl "), "no advice in {error}");
    cluster
        .shell(
            &advice
                .replace("NAMESPACE", SYSTEM_NAMESPACE)
                .replace("NAME", NAME),
        )
        .await?;
    system.apply(&correct).await?;
    system.wait_ready(&[WRITER]).await?;
    let claim = format!("pvc/data-{NAME}-writer-0");
    system
        .kubectl(&["delete", WRITER, &claim, "--wait=false"])
        .await
        .map(drop)
}
