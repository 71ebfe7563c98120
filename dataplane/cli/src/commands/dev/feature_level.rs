//! Raises the feature level of a directory that an older version has created.
//!
//! As on Kubernetes, the older version can still open the data for a day after the upgrade.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use pyramid_protocol::pb::v1 as pb;

use crate::admin::AdminConnection;
use crate::output::print_notice;

/// An empty file from the first start of a version that supports a higher level.
const UPGRADED_FILE: &str = "upgraded";

/// How long after that start the level stays the same.
const ROLLBACK_WINDOW: Duration = Duration::from_secs(86_400);

/// Raises the level if the rollback window has ended. A failure is only reported, because the
/// Writer works at its current level, and the next start tries again.
pub(super) async fn raise_if_due(
    admin: &mut AdminConnection,
    leader: &pb::GetInfoResponse,
    data_dir: &Path,
) {
    if let Err(error) = try_raise(admin, leader, &data_dir.join(UPGRADED_FILE)).await {
        print_notice(&format!("raise the feature level: {error:#}"));
    }
}

async fn try_raise(
    admin: &mut AdminConnection,
    leader: &pb::GetInfoResponse,
    marker: &Path,
) -> anyhow::Result<()> {
    let level = leader.feature_level_max;
    if leader.feature_level < level {
        let age = age_or_create(marker).with_context(|| format!("create {}", marker.display()))?;
        if age < ROLLBACK_WINDOW {
            print_notice(
                "this directory keeps the formats of the previous version for a day; the first \
                 start after that raises its feature level, and ends the chance to roll back",
            );
            return Ok(());
        }
        let cluster_id = leader.cluster_id.clone();
        admin
            .call(pb::SetFeatureLevelRequest { cluster_id, level })
            .await?;
        print_notice(&format!(
            "raised the feature level to {level}; older versions no longer open this directory"
        ));
    }
    // The next upgrade gets a window of its own.
    if marker.exists() {
        fs::remove_file(marker).with_context(|| format!("remove {}", marker.display()))?;
    }
    Ok(())
}

/// Returns the age of a file, after creating it if it is missing.
fn age_or_create(path: &Path) -> io::Result<Duration> {
    match File::create_new(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            let modified = fs::metadata(path)?.modified()?;
            Ok(modified.elapsed().unwrap_or_default())
        }
        created => created.map(|_| Duration::ZERO),
    }
}
