//! The health probes and metrics endpoint, which run for the whole life of a replica.

mod collector;
pub(crate) mod health;
pub(crate) mod observed;

use std::fmt;
use std::sync::Arc;

use pyramid_runtime::audit::AuditLog;
use pyramid_runtime::net::{Accept, AcceptedConnection, Connection};
use pyramid_storage::ObjectStore;
use pyramid_telemetry::metrics::{
    Certificate, Collector, Gauges, Registry, Scrape, register, register_certificate,
};
use pyramid_telemetry::ops;
use pyramid_tls::{RefusalReason, Tls, TlsStatus};
use pyramid_wal::disk::Disk;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;

use self::collector::ReplicaCollector;
use self::health::HealthSampler;
use self::observed::{ObservedDisk, ObservedStore};
use crate::member::MemberPhase;
use crate::metrics::{self, Metrics, Port};

/// The monitoring of a replica.
pub(crate) struct Ops {
    /// The metrics that components update directly.
    pub(crate) metrics: Arc<Metrics>,
    /// The inputs of the health probes.
    pub(crate) health_sampler: Arc<HealthSampler>,
    /// The audit log of all ports.
    pub(crate) audit: AuditLog,
    tasks: JoinSet<()>,
    stop: CancellationToken,
}

impl Ops {
    /// Starts monitoring, and serves probes and metrics if `accept` is given.
    pub(crate) fn start(
        phase: watch::Receiver<MemberPhase>,
        accept: Option<Box<dyn Accept>>,
        access: ops::MetricsAccess,
        tls: Option<Tls>,
        audit: AuditLog,
        shutdown: &CancellationToken,
    ) -> Self {
        let metrics = Arc::new(Metrics::default());
        let health_sampler = HealthSampler::new(phase.clone(), shutdown.clone());
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        if let Some(accept) = accept {
            let collected = ReplicaCollector {
                phase,
                health_sampler: Arc::clone(&health_sampler),
            };
            let mut registry = Registry::with_prefix(metrics::PREFIX);
            metrics.register(&mut registry);
            register(&mut registry, collected);
            register(&mut registry, HandshakeCollector(tls.clone()));
            register_certificate(
                &mut registry,
                Arc::new(move || tls.as_ref().map(certificate)),
            );
            let health = Arc::clone(&health_sampler);
            tasks.spawn(Arc::clone(&health_sampler).sample_forever());
            let stop = stop.clone();
            tasks.spawn(ops::serve(accept, health, registry, access, stop));
        }
        Self {
            metrics,
            health_sampler,
            audit,
            tasks,
            stop,
        }
    }

    /// Wraps a disk to record its metrics.
    pub(crate) fn observed_disk(&self, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        let reads = self.health_sampler.reads.clone();
        let syncs = self.metrics.wal_sync.clone();
        Arc::new(ObservedDisk { disk, reads, syncs })
    }

    /// Wraps an object store to record its metrics.
    pub(crate) fn observed_store(&self, store: Arc<dyn ObjectStore>) -> Arc<dyn ObjectStore> {
        Arc::new(ObservedStore {
            store,
            metrics: Arc::clone(&self.metrics),
        })
    }

    /// Wraps a listener to count its open connections.
    pub(crate) fn count_connections(&self, port: Port, accept: Box<dyn Accept>) -> Box<dyn Accept> {
        Box::new(CountedAccept {
            accept,
            port,
            open: self.metrics.connections.clone(),
        })
    }

    /// Stops monitoring. Call this after everything else has stopped.
    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        while !self.tasks.is_empty() {
            // The server exits on its own, and the sampling loop is then aborted.
            self.tasks.join_next().await;
            self.tasks.abort_all();
        }
    }
}

fn certificate(tls: &Tls) -> Certificate {
    let TlsStatus {
        not_after_ms,
        reload_failures,
        ..
    } = tls.status();
    Certificate {
        not_after_ms,
        reload_failures,
    }
}

/// Collects the TLS handshake counts of both ports. All counts are 0 without TLS.
struct HandshakeCollector(Option<Tls>);

impl Collector for HandshakeCollector {
    fn collect(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        let status = self.0.as_ref().map(Tls::status);
        let (done, refused) = status.map_or_else(
            || (0, RefusalReason::ALL.map(|reason| (reason, 0)).to_vec()),
            |status| (status.handshakes, status.refused),
        );
        scrape.counter(
            "handshakes",
            None,
            "Number of completed TLS handshakes",
            done,
        )?;
        scrape.counters(
            "handshakes_refused",
            None,
            "Number of refused TLS handshakes, by reason",
            refused
                .into_iter()
                .map(|(reason, count)| ([("reason", reason.as_str())], count)),
        )
    }
}

struct CountedAccept {
    accept: Box<dyn Accept>,
    port: Port,
    open: Gauges<Port>,
}

#[tonic::async_trait]
impl Accept for CountedAccept {
    async fn accept(&self) -> std::io::Result<AcceptedConnection> {
        let accepted = self.accept.accept().await?;
        let peer = accepted.connect_info();
        let counted = Connection::new(Box::new(accepted), self.open.hold(self.port));
        Ok(AcceptedConnection::new(Box::new(counted), peer))
    }
}
