//! [`RunningPods`] distinguishes the Pods that a Writer already serves from new ones.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use pyramid_state::Tenant;
use tokio::time::Instant;

use crate::pool::Pool;

/// A Pod counts as running for this long after its last connection has closed.
pub(super) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// The Pods that have, or recently had, an authorized connection in a pool. A Pod is identified by
/// its tenant and its IP address, so Pods behind one proxy count as one.
#[derive(Debug, Default)]
pub(super) struct RunningPods {
    pods: BTreeMap<(IpAddr, Pool, Tenant), PodConnections>,
    /// The size at which expired entries are removed. It doubles, so the work per entry is constant.
    sweep_len: usize,
}

#[derive(Debug, Default)]
struct PodConnections {
    open: usize,
    closed_at: Option<Instant>,
}

impl PodConnections {
    fn is_running(&self) -> bool {
        self.open > 0
            || self
                .closed_at
                .is_some_and(|at| at.elapsed() < RECONNECT_TIMEOUT)
    }
}

impl RunningPods {
    /// Records an authorized connection.
    pub(super) fn add(&mut self, tenant: &Tenant, source: IpAddr, pool: Pool) {
        if self.pods.len() >= self.sweep_len {
            self.pods.retain(|_, pod| pod.is_running());
            self.sweep_len = 2 * self.pods.len();
        }
        self.pods
            .entry((source, pool, tenant.clone()))
            .or_default()
            .open += 1;
    }

    /// Records that a connection which was added has closed.
    pub(super) fn remove(&mut self, tenant: &Tenant, source: IpAddr, pool: Pool) {
        if let Some(pod) = self.pods.get_mut(&(source, pool, tenant.clone())) {
            pod.open -= 1;
            pod.closed_at = Some(Instant::now());
        }
    }

    /// Returns whether a connection for `pool` belongs to a running Pod. An attached Pod may also
    /// read and append, but appending gives a Pod no place among the consumers.
    pub(super) fn contains(&self, tenant: &Tenant, source: IpAddr, pool: Pool) -> bool {
        let runs_in = |pool| {
            let pod = self.pods.get(&(source, pool, tenant.clone()));
            pod.is_some_and(PodConnections::is_running)
        };
        // Every connection starts in the pool for calls.
        runs_in(pool) || runs_in(Pool::Attachments) || (pool == Pool::Calls && runs_in(Pool::Reads))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn departed_pods_are_forgotten() {
        let mut running = RunningPods::default();
        for last in 0..100_u8 {
            let source = IpAddr::from([10, 0, 0, last]);
            running.add(&Tenant::local(), source, Pool::Calls);
            running.remove(&Tenant::local(), source, Pool::Calls);
            tokio::time::advance(RECONNECT_TIMEOUT).await;
        }
        assert_eq!(running.pods.len(), 1);
    }
}
