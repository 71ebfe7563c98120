//! Three tenants that use the Writer during all faults, beside the clients without an identity.
//!
//! The greedy one leaks watches until its share is used up, and appends faster than its quota. The
//! modest ones keep connecting, appending and watching. Three rules must hold:
//!
//! 1. A modest tenant is never refused because a pool of memory or connections is full.
//! 2. After the faults, it is served promptly while the greedy one is at both of its limits.
//! 3. When the tenants have left, no replica charges them for anything but what they have stored.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use parking_lot::Mutex;
use pyramid_protocol::Records;
use pyramid_protocol::pb::v1::append_response::Result as AppendResult;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{
    PutStream, Reason, Refusal, StreamPermissions, WatchRequest, WatchResponse,
};
use pyramid_runtime::net::{self, Connect};
use pyramid_state::Tenant;
use pyramid_writer::pool::{Pool, Share};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::{BOOTSTRAP_TIMEOUT, SHIPPING_TIMEOUT, SimEnv};
use crate::simulation::admin::{self, POLL_INTERVAL};
use crate::simulation::machine::{SimMachine, WRITER_ADDRESS};
use crate::simulation::network::{Host, SimNetwork};

const GREEDY: &str = "greedy";
const MODEST: [&str; 2] = ["shop", "bank"];

/// The value of `--quota`. One modest tenant has the defaults.
pub(super) const QUOTAS: &str = "tenant=greedy,rate=1KiB;tenant=bank,rate=64KiB,share=25";

/// Each append of the greedy tenant takes 4 s of its rate, so it adds few entries to a run.
const GREEDY_VALUE_BYTES: usize = 4 << 10;

/// A watch is charged for each name, so a few dozen of this size fill a share.
const WATCH_NAMES: usize = 256;

/// So many watches exceed the whole pool.
const WATCHES_MAX: usize = 128;

/// The pause between two visits of a modest tenant.
const VISIT_INTERVAL: Duration = Duration::from_secs(2);

/// A request is prompt if it takes less. The greedy tenant waits far longer for its rate.
const PROMPT_TIME: Duration = Duration::from_millis(500);

/// The number of prompt visits in a row that each modest tenant needs.
const PROMPT_VISITS_MIN: u32 = 2;

#[derive(Default)]
pub(super) struct Tenants {
    clients: JoinSet<()>,
    progress: Arc<Mutex<Progress>>,
}

#[derive(Debug, Default)]
struct Progress {
    /// Whether the greedy tenant has used up its share, and its last append has waited.
    is_greedy_limited: bool,
    /// How many visits in a row of each modest tenant were prompt in that state.
    prompt_visits: [u32; MODEST.len()],
    /// The last refusal of a modest tenant because of a full pool.
    refusal: Option<Refusal>,
}

/// The client of one tenant, which has its own stream.
struct TenantClient {
    stream: String,
    identity: String,
    connect: Arc<dyn Connect>,
}

impl TenantClient {
    fn new(network: &SimNetwork, namespace: &str) -> Self {
        let identity = format!("spiffe://cluster.local/ns/{namespace}/sa/app");
        Self {
            stream: format!("{namespace}/events"),
            connect: network.connector_as(Host::Clients, Some(identity.parse().unwrap())),
            identity,
        }
    }

    fn declaration(&self) -> PutStream {
        PutStream {
            object: Some(admin::object(&self.stream, 1)),
            name: self.stream.clone(),
            permissions: Some(StreamPermissions {
                appenders: vec![self.identity.clone()],
                readers: vec![self.identity.clone()],
                managers: Vec::new(),
                erasers: Vec::new(),
            }),
            ..PutStream::default()
        }
    }

    fn connect(&self) -> WriterClient<Channel> {
        WriterClient::new(net::channel(Arc::clone(&self.connect), WRITER_ADDRESS).unwrap())
    }

    async fn append(&self, writer: &mut WriterClient<Channel>, bytes: usize) -> Result<(), Status> {
        let records = Records::from_values([vec![0_u8; bytes]]).unwrap();
        let requests = tokio_stream::iter([records.request(&self.stream)]);
        let mut responses = writer.append(requests).await?.into_inner();
        match responses.message().await?.and_then(|it| it.result) {
            Some(AppendResult::Appended(_)) => Ok(()),
            Some(AppendResult::Refused(refusal)) => Err(refusal.into()),
            None => Err(Status::unavailable("the append has no response")),
        }
    }

    async fn watch(
        &self,
        writer: &mut WriterClient<Channel>,
    ) -> Result<Streaming<WatchResponse>, Status> {
        let streams = vec![self.stream.clone(); WATCH_NAMES];
        let mut responses = writer.watch(WatchRequest { streams }).await?.into_inner();
        responses.message().await?;
        Ok(responses)
    }

    async fn visit(&self) -> Result<(), Status> {
        let mut writer = self.connect();
        self.append(&mut writer, 8).await?;
        self.watch(&mut writer).await.map(drop)
    }

    async fn run_modest(self, index: usize, progress: Arc<Mutex<Progress>>) {
        loop {
            sleep(VISIT_INTERVAL).await;
            let start = Instant::now();
            let visit = self.visit().await;
            tracing::info!(self.stream, ?visit, time = ?start.elapsed(), "a tenant has visited");
            let is_prompt = visit.is_ok() && start.elapsed() < PROMPT_TIME;
            let mut progress = progress.lock();
            if is_prompt && progress.is_greedy_limited {
                progress.prompt_visits[index] += 1;
            } else {
                progress.prompt_visits[index] = 0;
            }
            if let Some(refusal) = visit.as_ref().err().and_then(exhaustion) {
                progress.refusal = Some(refusal);
            }
        }
    }

    /// Takes all that one connection can get, until a request fails.
    async fn exhaust(&self, progress: &Mutex<Progress>) -> Result<(), Status> {
        let mut writer = self.connect();
        self.append(&mut writer, GREEDY_VALUE_BYTES).await?;
        let mut leaked = Vec::new();
        loop {
            match self.watch(&mut writer).await {
                Ok(watch) => leaked.push(watch),
                Err(status) if exhaustion(&status).is_some() => break,
                Err(status) => return Err(status),
            }
            assert!(leaked.len() < WATCHES_MAX, "no share limits the watches");
        }
        loop {
            let start = Instant::now();
            self.append(&mut writer, GREEDY_VALUE_BYTES).await?;
            progress.lock().is_greedy_limited = start.elapsed() > PROMPT_TIME;
            // Without a pause, a Writer that ignores the rate would stop the simulated clock.
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn run_greedy(self, progress: Arc<Mutex<Progress>>) {
        loop {
            let ended = self.exhaust(&progress).await;
            tracing::info!(?ended, "the greedy tenant reconnects");
            progress.lock().is_greedy_limited = false;
            sleep(PROMPT_TIME).await;
        }
    }
}

/// Returns the refusal if it is due to a full pool. A full WAL, which faults cause, has another reason.
fn exhaustion(status: &Status) -> Option<Refusal> {
    Refusal::from_trailer(status).filter(|it| it.reason() == Reason::ResourceExhausted)
}

impl SimEnv {
    /// Declares the streams of the tenants, and starts their clients.
    pub(super) async fn start_tenants(&mut self) -> anyhow::Result<()> {
        let network = self.network.clone();
        let greedy = TenantClient::new(&network, GREEDY);
        let modest = MODEST.map(|namespace| TenantClient::new(&network, namespace));
        let streams = modest
            .iter()
            .chain([&greedy])
            .map(TenantClient::declaration);
        let declaring = admin::declare_streams(&network, streams.collect());
        self.run_until(BOOTSTRAP_TIMEOUT, "the tenants have streams", declaring)
            .await?;
        let Tenants { clients, progress } = &mut self.tenants;
        clients.spawn(greedy.run_greedy(Arc::clone(progress)));
        for (index, client) in modest.into_iter().enumerate() {
            clients.spawn(client.run_modest(index, Arc::clone(progress)));
        }
        Ok(())
    }

    /// Checks the first two rules, and then drops the clients in the middle of their calls.
    pub(super) async fn stop_tenants(&mut self) -> anyhow::Result<()> {
        let progress = Arc::clone(&self.tenants.progress);
        // At least one visit must follow the last fault.
        for visits in &mut progress.lock().prompt_visits {
            *visits = (*visits).min(PROMPT_VISITS_MIN - 1);
        }
        let serving = async {
            loop {
                sleep(POLL_INTERVAL).await;
                let progress = progress.lock();
                ensure!(progress.refusal.is_none(), "a modest tenant was refused");
                if progress
                    .prompt_visits
                    .iter()
                    .all(|it| *it >= PROMPT_VISITS_MIN)
                {
                    return Ok(());
                }
            }
        };
        // An upload that still hangs can keep the WAL full for all tenants.
        let what = "the modest tenants are served beside the greedy one";
        self.run_until(SHIPPING_TIMEOUT, what, serving)
            .await
            .with_context(|| format!("{:?}", *progress.lock()))?;
        self.tenants.clients.shutdown().await;
        Ok(())
    }

    /// Checks the third rule.
    pub(super) async fn check_tenant_accounts(&mut self) -> anyhow::Result<()> {
        let what = "the accounts of the tenants return to zero";
        self.wait_for(what, |env| env.tenant_charges().is_empty())
            .await
            .map_err(|error| anyhow!("{:?}: {error:#}", self.tenant_charges()))
    }

    fn tenant_charges(&self) -> Vec<(Pool, Tenant, Share)> {
        let members = self.writer.iter().filter_map(SimMachine::member);
        let mut shares: Vec<_> = members.flat_map(|it| it.fullest_shares()).collect();
        shares.retain(|(pool, tenant, share)| {
            let is_stored = matches!(pool, Pool::Metadata | Pool::Wal | Pool::Rate);
            share.used > 0 && !is_stored && !tenant.is_local()
        });
        shares
    }
}
