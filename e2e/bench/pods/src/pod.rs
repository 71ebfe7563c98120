//! A Pod: the real pusher, and an application that consumes over gRPC and appends over HTTP.
//!
//! Each Pod has its own IP address, and its own TLS connections to the Writer. Connections within
//! the Pod are pipes in memory, which need neither ports nor file descriptors.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use pyramid_protocol::pb::v1::consumer_server::ConsumerServer;
use pyramid_pusher::{Config, DEFAULT_MEMORY_BYTES, Environment, Ports};
use pyramid_runtime::net::{self, BoxIo, Connect, PipeConnect};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;

use crate::application::{Application, Database};

/// The size of a record's value, which is its marker and padding.
const VALUE_BYTES: usize = 100;

/// The time after which the application repeats a failed append.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// An append that succeeds after this long is logged, to show how close it came to its timeout.
const SLOW_APPEND: Duration = Duration::from_secs(5);

/// The interval of the timer that runs while an append waits.
const TIMER_INTERVAL: Duration = Duration::from_millis(500);

/// What the Pods of a process have in common.
pub(crate) struct Template {
    pub(crate) node: u8,
    pub(crate) config: Config,
    pub(crate) environment: Environment,
    /// The database of each service.
    pub(crate) databases: Vec<Database>,
    /// The time between two appends of a Pod. With zero, a Pod only appends when it starts.
    pub(crate) append_period: watch::Sender<Duration>,
    pub(crate) failed_appends: AtomicU64,
}

pub(crate) struct Pod {
    template: Arc<Template>,
    number: u16,
    /// The pusher's port for the application.
    local: PipeConnect,
    pub(crate) service: String,
    pub(crate) cache: Database,
    pub(crate) has_appended: AtomicBool,
    pub(crate) stop: CancellationToken,
}

impl Pod {
    pub(crate) fn start(
        template: &Arc<Template>,
        number: u16,
        tasks: &mut JoinSet<anyhow::Result<()>>,
    ) -> anyhow::Result<Arc<Self>> {
        let (local, local_port) = net::pipes();
        let (handler, handler_port) = net::pipes();
        let service = usize::from(number) % template.databases.len();
        let orders = template.databases.get(service).context("no database")?;
        let pod = Arc::new(Self {
            template: Arc::clone(template),
            number,
            local,
            service: format!("{}-{service}", template.node),
            cache: Database::default(),
            has_appended: AtomicBool::new(false),
            stop: CancellationToken::new(),
        });
        let server = Server::builder().add_service(ConsumerServer::new(Application {
            cache: pod.cache.clone(),
            orders: orders.clone(),
        }));
        let ports = Ports {
            local: Some(((Ipv4Addr::LOCALHOST, 0).into(), Box::new(local_port))),
            ..Ports::default()
        };
        let shutdown = CancellationToken::new();
        let pusher = pyramid_pusher::run_with(
            pod.config(),
            pod.environment(handler)?,
            ports,
            oneshot::channel().0,
            shutdown.clone(),
        );
        tasks.spawn(async move {
            tokio::select! {
                ended = pusher => ended?,
                ended = server.serve_with_incoming(net::incoming(handler_port)) => ended?,
            }
            Ok(())
        });
        let producer = Arc::clone(&pod);
        tasks.spawn(async move {
            // As in Kubernetes, the sidecar stops after the application.
            producer.stop.run_until_cancelled(producer.produce()).await;
            shutdown.cancel();
            Ok(())
        });
        Ok(pod)
    }

    fn config(&self) -> Config {
        let mut config = self.template.config.clone();
        config.pod = format!("service-{}-{}", self.service, self.number);
        config.memory_bytes = DEFAULT_MEMORY_BYTES;
        for subscription in &mut config.subscriptions {
            subscription.name = subscription.name.replace("{}", &self.service);
        }
        config
    }

    fn environment(&self, handler: PipeConnect) -> anyhow::Result<Environment> {
        let mut environment = self.template.environment.clone();
        // The certificate never changes, so the pushers need not watch its files.
        let tls = environment.tls.take().context("--tls is required")?;
        let [high, low] = self.number.to_be_bytes();
        let address = SocketAddr::from(([127, self.template.node, high, low], 0));
        environment.connect = Arc::new(tls.connect(Arc::new(ConnectFrom(address))));
        environment.connect_application = Arc::new(handler);
        Ok(environment)
    }

    async fn produce(&self) {
        let stream = format!("orders-{}", self.service);
        let append = || self.append(&stream, self.number..self.number + 1, 0);
        append().await;
        let mut periods = self.template.append_period.subscribe();
        // Multiples of the golden ratio spread any number of Pods evenly over the period.
        let phase = (f64::from(self.number) * 0.618_034).fract();
        let mut part = phase;
        loop {
            let period = *periods.borrow_and_update();
            tokio::select! {
                _ = periods.changed() => part = phase,
                () = sleep(period.mul_f64(part)), if !period.is_zero() => {
                    append().await;
                    part = 1.0;
                }
            }
        }
    }

    /// Appends one record for each key, and retries until that succeeds.
    pub(crate) async fn append(&self, stream: &str, keys: Range<u16>, marker: u16) {
        let record = |key| format!(r#"{{"key":"{key}","value":"{marker:VALUE_BYTES$}"}}"#);
        let body = keys.map(record).collect::<Vec<_>>().join("\n");
        while !self.try_append(stream, &body).await {
            self.template.failed_appends.fetch_add(1, Ordering::Relaxed);
            sleep(RETRY_DELAY).await;
        }
        self.has_appended.store(true, Ordering::Relaxed);
    }

    /// Returns whether the append has succeeded. A failed or slow one is logged with the longest
    /// delay of a timer, which is how long the Pod's tasks had to wait for their thread.
    async fn try_append(&self, stream: &str, body: &str) -> bool {
        let started_at = Instant::now();
        let mut response = pin!(self.post(stream, body));
        let mut timer_delay = Duration::ZERO;
        let result = loop {
            let due_at = Instant::now() + TIMER_INTERVAL;
            let waited = timeout_at(due_at, &mut response).await;
            timer_delay = timer_delay.max(due_at.elapsed());
            if let Ok(result) = waited {
                break result;
            }
        };
        let error = result.err().map(|error| format!("{error:#}"));
        if error.is_some() || started_at.elapsed() >= SLOW_APPEND {
            tracing::warn!(
                pod = self.number,
                stream,
                seconds = started_at.elapsed().as_secs_f64(),
                timer_delay_seconds = timer_delay.as_secs_f64(),
                error = error.as_deref(),
                "append failed or was slow"
            );
        }
        error.is_none()
    }

    async fn post(&self, stream: &str, body: &str) -> anyhow::Result<()> {
        let request = format!(
            "POST /v1/streams/{stream}/records HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
             Pyramid-Version: 1\r\nContent-Type: application/vnd.pyramid.records+jsonl\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut connection = self.local.connect("localhost").await?;
        connection.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        connection.read_to_string(&mut response).await?;
        let (head, problem) = response.split_once("\r\n\r\n").context("no response")?;
        ensure!(head.starts_with("HTTP/1.1 200"), "{problem}");
        Ok(())
    }
}

/// Opens TCP connections from this address.
struct ConnectFrom(SocketAddr);

#[tonic::async_trait]
impl Connect for ConnectFrom {
    async fn connect(&self, address: &str) -> io::Result<BoxIo> {
        let address: SocketAddr = address.parse().map_err(io::Error::other)?;
        let socket = TcpSocket::new_v4()?;
        socket.bind(self.0)?;
        let stream = socket.connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }
}
