//! Runs the pusher of `pyramid dev`, and applies changes of the manifests.
//!
//! A pusher has a fixed list of subscriptions, so it is replaced when that list changes. Its ports
//! stay open, and new connections wait for the next one.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use pyramid_pusher::pusher::BoundListener;
use pyramid_pusher::{Config, Environment, Ports};
use pyramid_runtime::net::{Accept, TcpAccept};
use tokio::sync::oneshot;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::manifests::Manifests;
use super::plan::{Plan, PlanArgs};
use super::subscriptions;
use crate::admin::AdminConnection;
use crate::output::{pluralize, print_notice};

/// The interval at which the manifests are read.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A listener that outlives each pusher.
pub(super) struct SharedListener {
    pub(super) address: SocketAddr,
    accept: Arc<dyn Accept>,
}

impl SharedListener {
    pub(super) async fn bind(
        address: SocketAddr,
        configure: fn(TcpAccept) -> TcpAccept,
    ) -> anyhow::Result<Self> {
        let accept = TcpAccept::bind(address)
            .await
            .with_context(|| format!("listen on {address}"))?;
        Ok(Self {
            address: accept.local_address()?,
            accept: Arc::new(configure(accept)),
        })
    }

    /// Binds the address of `--kafka`, if it is set.
    pub(super) async fn for_kafka(address: Option<SocketAddr>) -> anyhow::Result<Option<Self>> {
        let Some(address) = address else {
            return Ok(None);
        };
        if !cfg!(feature = "kafka") {
            return Err(pyramid_pusher::Error::NoKafka.into());
        }
        let bound = Self::bind(address, std::convert::identity).await;
        bound.map(Some).context("--kafka")
    }

    fn lend(&self) -> Option<BoundListener> {
        Some((self.address, Box::new(Arc::clone(&self.accept))))
    }
}

/// Follows the manifests.
pub(super) struct Reloader {
    pub(super) args: PlanArgs,
    pub(super) manifests: Manifests,
    /// The plan of the start.
    pub(super) initial_plan: Plan,
    /// The plan that was last applied.
    pub(super) plan: Plan,
    pub(super) admin: AdminConnection,
    pub(super) pusher_identity: String,
}

impl Reloader {
    /// Applies each change, and returns after one that the running pusher cannot follow.
    async fn run_until_routes_change(&mut self) {
        let routes = self.plan.routes();
        while self.plan.routes() == routes {
            // A file that is being written is read again until it has settled.
            while !self.poll().await {}
            while self.poll().await {}
            if let Err(error) = self.reload().await {
                print_notice(&format!(
                    "error: the manifests were not applied, or only in part: {error:#}"
                ));
            }
        }
    }

    async fn poll(&mut self) -> bool {
        sleep(POLL_INTERVAL).await;
        self.manifests.reread()
    }

    async fn reload(&mut self) -> anyhow::Result<()> {
        let plan = Plan::new(&self.args, self.manifests.plan()?)?;
        plan.check_no_rename(&self.initial_plan)?;
        plan.check_no_rename(&self.plan)?;
        if let Err(error) = plan.check_targets(&self.args) {
            print_notice(&format!("warning: {error}"));
        }
        let applied = subscriptions::apply(
            &mut self.admin,
            &plan,
            &self.initial_plan,
            Some(&self.plan),
            &self.pusher_identity,
        );
        for stream in applied.await? {
            let is_declared = plan.streams.get(&stream).is_some_and(Option::is_some);
            let note = if is_declared {
                ""
            } else {
                ", which no manifest declares"
            };
            print_notice(&format!("created stream {stream}{note}"));
        }
        let streams = pluralize(plan.streams.len() as u64, "stream");
        let subscriptions = pluralize(plan.deliveries.len() as u64, "subscription");
        print_notice(&format!(
            "reloaded the manifests: {streams}, {subscriptions}"
        ));
        self.plan = plan;
        Ok(())
    }
}

pub(super) struct DevPusher {
    /// The configuration, without subscriptions and ports.
    pub(super) config: Config,
    pub(super) environment: Environment,
    pub(super) local: SharedListener,
    pub(super) kafka: Option<SharedListener>,
    pub(super) ops: SharedListener,
}

impl DevPusher {
    /// Runs until `stop`, or until the pusher fails.
    pub(super) async fn run(
        self,
        mut reloader: Reloader,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let hosts: Vec<_> = reloader
            .args
            .allowed_hosts
            .iter()
            .map(|it| it.to_lowercase())
            .collect();
        while !stop.is_cancelled() {
            let config = Config {
                subscriptions: reloader.plan.routes(),
                ..self.config.clone()
            };
            let local = self.local.lend();
            let ops = self.ops.lend();
            let ports = Ports {
                local,
                kafka: self.kafka.as_ref().and_then(SharedListener::lend),
                ops,
                local_hosts: hosts.clone(),
            };
            let replace = stop.child_token();
            let (ready, _) = oneshot::channel();
            let environment = self.environment.clone();
            let pusher =
                pyramid_pusher::run_with(config, environment, ports, ready, replace.clone());
            let mut pusher = Box::pin(pusher);
            tokio::select! {
                biased;
                exited = &mut pusher => return Ok(exited?),
                () = Box::pin(reloader.run_until_routes_change()) => replace.cancel(),
            }
            pusher.await?;
        }
        Ok(())
    }
}
