//! The life cycle of a stream with the real programs: append, ship, replay, and recovery.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use pyramid_e2e::counting_proxy::CountingProxy;
use pyramid_e2e::process::{
    Process, ProcessSpec, TestDir, capture_stdout, free_port, program, wait_until,
};
use pyramid_e2e::writer::{self, SMALL_SEGMENTS, WriterApi};
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{Accepted, Position, PushRequest, PushResponse, WrongOffset};
use pyramid_protocol::{Batch, Records};
use pyramid_runtime::net::{TcpAccept, incoming, server};
use rand::RngExt;
use tokio::process::Command;
use tokio::task::JoinSet;
use tonic::{Request, Response, Status};

use crate::test_env::{DEADLINE, StoreConfig};

const STREAM: &str = "orders";
const SUBSCRIPTION: &str = "replay";

const RECORD_BYTES: usize = 16 << 10;
const RECORDS_PER_APPEND: usize = 16;

/// Prevents the machine's own proxy settings from reaching the programs.
const UNSET_PROXY_VARIABLES: &str = "-uHTTP_PROXY -uHTTPS_PROXY -uALL_PROXY -uNO_PROXY \
    -uhttp_proxy -uhttps_proxy -uall_proxy -uno_proxy";

/// A Writer with one stream, and the values that it has acknowledged.
pub(crate) struct Installation {
    writer: Option<(Process, WriterApi)>,
    pub(crate) store: StoreConfig,
    /// The value of `--store-prefix`.
    prefix: Option<String>,
    /// The arguments of `env`, through which the programs are started.
    environment: Vec<String>,
    values: Vec<Vec<u8>>,
    pub(crate) dir: TestDir,
}

impl Installation {
    /// Prepares an installation without starting its Writer. Each variable is `NAME=VALUE`.
    pub(crate) fn new(store: StoreConfig, variables: Vec<String>) -> Self {
        let unset = UNSET_PROXY_VARIABLES.split(' ').map(str::to_owned);
        let environment = unset.chain(variables).collect();
        let dir = TestDir::new().unwrap();
        Self {
            writer: None,
            store,
            prefix: None,
            environment,
            values: Vec::new(),
            dir,
        }
    }

    /// Prepares an installation below a prefix of a user's bucket. It uses the machine's proxy.
    pub(crate) fn below(store: StoreConfig, prefix: String) -> Self {
        Self {
            prefix: Some(prefix),
            environment: Vec::new(),
            ..Self::new(store, Vec::new())
        }
    }

    fn with_environment(&self, spec: ProcessSpec) -> ProcessSpec {
        spec.through("env", &self.environment)
    }

    fn store_flags(&self) -> impl Iterator<Item = (&'static str, String)> + use<> {
        self.store
            .flags()
            .chain(self.prefix.clone().map(|prefix| ("--store-prefix", prefix)))
    }

    pub(crate) fn writer_spec(&self) -> ProcessSpec {
        let spec = writer::spec(program("pyramid-writer").unwrap(), &self.dir).unwrap();
        self.with_environment(spec.flags([SMALL_SEGMENTS]).flags(self.store_flags()))
    }

    fn api(&self) -> &WriterApi {
        &self.writer.as_ref().unwrap().1
    }

    async fn start(&mut self) {
        let process = self.writer_spec().start().await.unwrap();
        let api = WriterApi::of(&process).unwrap();
        self.writer = Some((process, api));
    }

    /// Starts the Writer for the first time, and declares the stream and its subscription.
    pub(crate) async fn bootstrap(&mut self) {
        self.start().await;
        self.api().bootstrap().await.unwrap();
        self.api().put_streams([STREAM]).await.unwrap();
        self.api()
            .put_subscription(SUBSCRIPTION, &[STREAM])
            .await
            .unwrap();
    }

    /// Appends incompressible records.
    async fn append(&mut self) {
        let mut values = vec![vec![0_u8; RECORD_BYTES]; RECORDS_PER_APPEND];
        for value in &mut values {
            rand::rng().fill(&mut value[..]);
        }
        self.api()
            .append(STREAM, &Records::from_values(&values).unwrap())
            .await
            .unwrap();
        self.values.extend(values);
    }

    /// Appends records and waits until they are in the object store.
    pub(crate) async fn ship_chunk(&mut self) {
        self.append().await;
        self.api().ship(STREAM).await.unwrap();
    }

    /// Checks that a new pusher, which has no credentials, delivers every record, and that it reads
    /// them from the object store. The stream must be completely shipped.
    pub(crate) async fn check_replay(&self) {
        let application = Arc::new(CollectingConsumer::default());
        let accept = TcpAccept::bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let port = accept.local_address().unwrap().port();
        let service =
            ConsumerServer::from_arc(Arc::clone(&application)).max_decoding_message_size(8 << 20);
        let mut serving = JoinSet::new();
        serving.spawn(
            server()
                .add_service(service)
                .serve_with_incoming(incoming(accept)),
        );

        let writer = CountingProxy::start(self.api().addresses[0].parse().unwrap())
            .await
            .unwrap();
        let spec = ProcessSpec::new(
            "pusher",
            program("pyramid-pusher").unwrap(),
            "ready ",
            &self.dir,
        )
        .args([
            "--writer",
            &writer.address().to_string(),
            "--subscriptions",
            &format!("{SUBSCRIPTION}={port}"),
        ])
        .args(["--ops-listen", "127.0.0.1:0"])
        .flags([(
            "--local-listen",
            format!("127.0.0.1:{}", free_port().unwrap()),
        )]);
        let spec = match &self.store.options.ca_file {
            Some(ca) => spec.flags([("--store-ca", ca.display())]),
            None => spec.args(["--store-http"]),
        };
        let pusher = self.with_environment(spec).start().await.unwrap();
        let has_all = async || Ok(application.stored.lock().1.len() >= self.values.len());
        wait_until("the application has every record", DEADLINE, has_all)
            .await
            .unwrap();
        pusher.kill().await.unwrap();
        assert!(
            application.stored.lock().1 == self.values,
            "the replayed records differ"
        );
        let sent = usize::try_from(writer.sent_by_server()).unwrap();
        assert!(
            sent < RECORD_BYTES,
            "the Writer sent {sent} bytes, and not only locations"
        );
    }

    /// Stops the Writer and removes its data directory.
    pub(crate) async fn lose_data_directory(&mut self) {
        let ended = self
            .writer
            .take()
            .unwrap()
            .0
            .terminate(DEADLINE)
            .await
            .unwrap();
        assert!(ended.success(), "{ended}");
        std::fs::remove_dir_all(self.dir.join("data")).unwrap();
    }

    /// Runs `pyramid recover`. An error contains its output.
    pub(crate) async fn recover(&self) -> anyhow::Result<String> {
        let paths = [("--data-dir", "data"), ("--kek-file", "kek")];
        let spec = ProcessSpec::new("recover", program("pyramid")?, "", &self.dir)
            .args(["recover"])
            .flags(paths.map(|(flag, name)| (flag, self.dir.join(name).display().to_string())))
            .flags([SMALL_SEGMENTS])
            .flags(self.store_flags());
        let spec = self.with_environment(spec);
        capture_stdout(Command::new(spec.program).args(spec.arguments), None).await
    }
}

/// Runs the whole life cycle of a new installation.
pub(crate) async fn check_life_cycle(installation: &mut Installation) {
    installation.bootstrap().await;
    for _ in 0..3 {
        installation.ship_chunk().await;
    }
    installation.check_replay().await;

    // These records are in no chunk, so the recovery needs the archive.
    installation.append().await;
    installation.lose_data_directory().await;
    installation.recover().await.unwrap();
    installation.start().await;
    // This call waits for a leader, which an append does not.
    installation.api().stream(STREAM).await.unwrap();
    installation.ship_chunk().await;
    installation.check_replay().await;
}

/// The stored positions, by cursor.
type Positions = BTreeMap<String, Position>;

#[derive(Default)]
struct CollectingConsumer {
    stored: Mutex<(Positions, Vec<Vec<u8>>)>,
}

#[tonic::async_trait]
impl Consumer for CollectingConsumer {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        let push = request.into_inner();
        let mut stored = self.stored.lock();
        let (positions, values) = &mut *stored;
        let position = positions.get(&push.cursor).copied();
        let result = if position == push.base {
            for batch in push.batches {
                let batch = Batch::decode(batch).unwrap();
                values.extend(batch.iter().map(|record| record.unwrap().1.value.to_vec()));
            }
            positions.extend(push.positions);
            PushResult::Accepted(Accepted { next: push.next })
        } else {
            PushResult::WrongOffset(WrongOffset { stored: position })
        };
        Ok(Response::new(PushResponse {
            result: Some(result),
        }))
    }
}
