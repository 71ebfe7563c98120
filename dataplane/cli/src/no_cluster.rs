//! Takes the place of the module `cluster` in a build without the feature `kubernetes`: the command
//! has no flags that name a cluster, and looks for no kubeconfig.

use anyhow::bail;
use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1 as pb;

use crate::connection::Target;
use crate::output::Output;

/// No flags.
#[derive(Clone, Debug, Default, clap::Args)]
#[group(skip)]
pub(crate) struct Args {}

impl Args {
    pub(crate) fn is_named(&self) -> bool {
        false
    }

    pub(crate) fn finds_one(&self) -> bool {
        false
    }

    /// Only `kubectl pyramid` leads here.
    ///
    /// # Errors
    ///
    /// Always.
    pub(crate) async fn open(self) -> anyhow::Result<Cluster> {
        bail!(
            "this program was built without Kubernetes support: build it with the cargo feature \
             `kubernetes`"
        )
    }
}

/// Has no values, so none of its methods can be called.
pub(crate) enum Cluster {}

impl Cluster {
    pub(crate) async fn target_of(&self, _: &StreamName) -> anyhow::Result<(Target, StreamName)> {
        match *self {}
    }

    pub(crate) async fn list_streams(&self, _: &str) -> anyhow::Result<Vec<pb::StreamInfo>> {
        match *self {}
    }

    pub(crate) async fn create_stream(
        &self,
        _: &StreamName,
        _: &pb::StreamSettings,
        _if_missing: bool,
        _: &mut Output,
    ) -> anyhow::Result<()> {
        match *self {}
    }

    pub(crate) async fn set_retention(
        &self,
        _: &StreamName,
        _: &pb::StreamSettings,
    ) -> anyhow::Result<String> {
        match *self {}
    }

    pub(crate) async fn remove_stream(&self, _: &StreamName, _: &mut Output) -> anyhow::Result<()> {
        match *self {}
    }
}
