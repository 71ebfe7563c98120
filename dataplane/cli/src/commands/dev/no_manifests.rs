//! Replaces `manifests` in a build without the Kubernetes types.

use super::plan::{Plan, PlanArgs};

#[derive(Debug)]
pub(super) struct Manifests {
    has_files: bool,
}

impl Manifests {
    pub(super) fn new(args: &PlanArgs) -> Self {
        Self {
            has_files: !args.files.is_empty() || args.namespace.is_some(),
        }
    }

    pub(super) fn reread(&mut self) -> bool {
        false
    }

    pub(super) fn plan(&self) -> anyhow::Result<Plan> {
        anyhow::ensure!(
            !self.has_files,
            "-f cannot read manifests, so use --subscribe: {}",
            crate::demo_build::NOTICE
        );
        Ok(Plan::default())
    }
}
