//! The faults inside a pod: a local reader that stalls, and an application that dies beside its
//! pusher.

use std::time::Duration;

use anyhow::{Context, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::{HEALED_REQUEST_TIMEOUT, SimEnv};
use crate::simulation::admin::{ORDERS, POLL_INTERVAL};
use crate::simulation::local_reader::{LocalReader, Protocol, Stall};

/// The maximum duration of one stall of the local reader.
const STALL_MAX: Duration = Duration::from_secs(5);

pub(in crate::simulation) struct PodFaults {
    /// The reader has its own random numbers, so that it does not change a seed's other faults.
    rng: StdRng,
    /// The local reader, which half of the runs have.
    reader: Option<LocalReader>,
    pub(in crate::simulation) has_dead_application: bool,
}

impl PodFaults {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            rng: StdRng::seed_from_u64(!seed),
            reader: None,
            has_dead_application: false,
        }
    }

    pub(in crate::simulation) fn reader_stalls(&self) -> usize {
        self.reader.as_ref().map_or(0, LocalReader::stall_count)
    }
}

impl SimEnv {
    /// Replaces the local reader with a new one, or with none.
    pub(super) fn start_local_reader(&mut self) {
        let PodFaults { rng, reader, .. } = &mut self.pod_faults;
        *reader = None;
        if rng.random() {
            return;
        }
        let protocol = Protocol::ALL[rng.random_range(0..2)];
        let stalls = [0..20, 20..60, 60..200].map(|records| Stall {
            records: rng.random_range(records),
            duration: STALL_MAX.mul_f64(rng.random_range(0.0..1.0)),
        });
        let reader = reader.insert(LocalReader::new(&self.network, protocol, ORDERS));
        self.readers.spawn(reader.clone().run(stalls.into()));
    }

    /// Checks that the local reader gets the application's records once and in order. The checker
    /// compares those with the log.
    pub(super) async fn check_local_reader(&mut self) -> anyhow::Result<()> {
        let Some(reader) = self.pod_faults.reader.clone() else {
            return Ok(());
        };
        let expected = self.application.database().records(ORDERS)?;
        let reading = async {
            while reader.record_count() < expected.len() {
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        self.run_until(
            HEALED_REQUEST_TIMEOUT,
            "the local reader catches up",
            reading,
        )
        .await?;
        // An abandoned append may have arrived since.
        let records = reader.records();
        let name = reader.name();
        ensure!(
            records.starts_with(&expected),
            "{name} has {records:?} instead of {expected:?}"
        );
        Ok(())
    }

    /// Checks that another pod takes over all Exclusive streams from a dead application whose pusher
    /// keeps running. That takes long, so the costly runs with several replicas leave it out.
    pub(super) async fn check_dead_application(&mut self) -> anyhow::Result<()> {
        if !self.plan.is_exclusive || self.plan.pods < 2 || self.plan.replicas > 1 {
            return Ok(());
        }
        let dead = self.application.pushes().last(ORDERS).unwrap_or(0);
        self.application.kill_pod(dead);
        self.wait_for_takeover(dead)
            .await
            .context("the holder's application is dead")?;
        self.application.start_pod(dead);
        self.pod_faults.has_dead_application = true;
        Ok(())
    }
}
