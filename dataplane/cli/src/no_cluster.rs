//! Replaces the `cluster` module in builds without the `kubernetes` feature. Such a build has no
//! cluster flags and never reads a kubeconfig.

use anyhow::bail;
use pyramid_protocol::StreamName;
use pyramid_protocol::pb::v1 as pb;

use crate::connection::WriterTarget;
use crate::output::Output;
use crate::preview::Discard;

/// An empty set of flags.
#[derive(Clone, Debug, Default, clap::Args)]
#[group(skip)]
pub(crate) struct Args {}

impl Args {
    pub(crate) fn has_flags(&self) -> bool {
        false
    }

    pub(crate) fn remember(&self) {}

    pub(crate) fn namespace_flag(&self) -> Option<&str> {
        None
    }

    pub(crate) fn has_kubeconfig(&self) -> bool {
        false
    }

    /// Always fails. This is only reachable when invoked as `kubectl pyramid`.
    pub(crate) async fn open(self) -> anyhow::Result<Cluster> {
        bail!(crate::demo_build::NOTICE)
    }
}

/// An uninhabited type, so none of its methods can be called.
pub(crate) enum Cluster {}

impl Cluster {
    pub(crate) fn label(&self) -> String {
        match *self {}
    }

    pub(crate) async fn visible_streams(
        &self,
    ) -> anyhow::Result<(Vec<pb::StreamInfo>, Vec<String>)> {
        match *self {}
    }

    pub(crate) async fn resolve_stream(
        &self,
        _: &StreamName,
    ) -> anyhow::Result<(WriterTarget, StreamName)> {
        match *self {}
    }

    pub(crate) async fn list_streams(&self, _: &str) -> anyhow::Result<Vec<pb::StreamInfo>> {
        match *self {}
    }

    pub(crate) async fn list_all_streams(
        &self,
        _: &str,
    ) -> anyhow::Result<(Vec<pb::StreamInfo>, Vec<String>)> {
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

    pub(crate) async fn confirm_discard(
        &self,
        _: &StreamName,
        _: Discard,
        _: &str,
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

    pub(crate) async fn list_replicas(
        &self,
        _: Option<&str>,
        _: &mut Output,
    ) -> anyhow::Result<()> {
        match *self {}
    }

    pub(crate) async fn transfer(
        &self,
        _: Option<&str>,
        _to: Option<u64>,
        _: &mut Output,
    ) -> anyhow::Result<()> {
        match *self {}
    }

    pub(crate) async fn set_drained(
        &self,
        _: Option<&str>,
        _drained: bool,
    ) -> anyhow::Result<Option<String>> {
        match *self {}
    }

    pub(crate) async fn keys(&self, _: Option<&str>) -> anyhow::Result<Vec<pb::KekInfo>> {
        match *self {}
    }

    pub(crate) async fn discard_epoch(&self, _: Option<&str>, _: u64) -> anyhow::Result<()> {
        match *self {}
    }

    pub(crate) async fn end_window(&self, _: Option<&str>) -> anyhow::Result<()> {
        match *self {}
    }

    pub(crate) async fn remove_stream(
        &self,
        _: &StreamName,
        _: bool,
        _: &mut Output,
    ) -> anyhow::Result<()> {
        match *self {}
    }
}
