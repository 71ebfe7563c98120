//! A run injects faults while appenders, readers and consumers are active, and then checks the
//! history.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{Context, ensure};
use parking_lot::Mutex;
use pyramid_e2e::check::{MinActivity, Report, check};
use pyramid_e2e::history::{
    Fault, HistoryRecorder, Invocation, OperationResult, ReadPath, record_number,
};
use pyramid_e2e::load::{AppendSizes, Appender, AppenderKind, LoadGenerator, PROGRESS_TIMEOUT};
use pyramid_e2e::process::{log_line, wait_until};
use pyramid_e2e::readers::{ReaderConfig, SourceStream, decode_run};
use pyramid_protocol::Batch;
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{
    Accepted, NotReady, Position, PushRequest, PushResponse, WrongOffset,
};
use pyramid_protocol::shard::position_name;
use pyramid_runtime::net::{TcpAccept, incoming, server};
use pyramid_runtime::{Entropy, SystemEntropy};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status};

use crate::test_env::{AUDIT_NAME, TestEnv, TestEnvOptions};

/// The stream that is pushed to the application.
pub(crate) const ORDERS: &str = "orders";
/// A stream on which conditional appenders compete.
const LEDGER: &str = "ledger";
const STREAMS: [&str; 2] = [ORDERS, LEDGER];

/// The records that may be sent per fault, and the number of acknowledgements that precede it.
const RECORDS_PER_FAULT: usize = 1200;
const ACKS_BEFORE_FAULT: Range<u64> = 50..600;

/// The minimum number of acknowledged records per round, which fills most of a chunk.
const RECORDS_PER_ROUND: u64 = 500;

/// The maximum number of extra rounds spent waiting for an append to lose its response.
const EXTRA_ROUNDS_MAX: u32 = 40;

/// The configuration of a test suite.
pub(crate) struct SuiteConfig {
    /// The name used in messages, such as `kill suite`.
    pub(crate) name: &'static str,
    pub(crate) options: TestEnvOptions,
    /// The range of value lengths.
    pub(crate) value_bytes: Range<usize>,
    /// The activity that a run needs in order to count.
    pub(crate) minimum: MinActivity,
}

impl SuiteConfig {
    /// Creates a suite with small records and no private disk.
    pub(crate) fn new(name: &'static str, minimum: MinActivity) -> Self {
        Self {
            name,
            options: TestEnvOptions::default(),
            value_bytes: 64..800,
            minimum,
        }
    }

    /// Runs `faults` under load and checks the history.
    pub(crate) async fn run_and_check(
        self,
        faults: impl AsyncFnOnce(&mut TestRun) -> anyhow::Result<()>,
    ) -> Report {
        let name = self.name;
        let seed = SystemEntropy.u64();
        log_line(&format!(
            "{name}: seed {seed} (determines the load but not the timing)"
        ));
        let started = Instant::now();
        let report = match self.run(seed, faults).await {
            Ok(report) => report,
            Err(error) => panic!("{name}, seed {seed}: {error:#}"),
        };
        log_line(&format!("{name}: {:.0?}\n{report}", started.elapsed()));
        report
            .verdict()
            .unwrap_or_else(|report| panic!("{name}, seed {seed}:\n{report}"))
    }

    async fn run(
        self,
        seed: u64,
        faults: impl AsyncFnOnce(&mut TestRun) -> anyhow::Result<()>,
    ) -> anyhow::Result<Report> {
        let minimum = self.minimum;
        let mut run = TestRun::start(self.options, self.value_bytes, seed).await?;
        let through = async {
            faults(&mut run).await?;
            run.load
                .wait_acknowledged_total(minimum.acknowledged_records)
                .await?;
            run.end().await
        };
        if let Err(error) = through.await {
            // A timeout may be caused by lost records, so check the Writer's remaining contents.
            match run.read_remaining().await {
                Ok(()) => log_line(&check(&run.recorder.lines(), &minimum)?.to_string()),
                Err(error) => log_line(&format!("failed to read the remaining records: {error:#}")),
            }
            let kept = run.save_history()?;
            return Err(error.context(format!("logs, data and history are kept in {kept}")));
        }
        let report = check(&run.recorder.lines(), &minimum)?;
        if report.clone().verdict().is_err() {
            log_line(&format!(
                "logs, data and history are kept in {}",
                run.save_history()?
            ));
        }
        Ok(report)
    }
}

/// Returns the number of faults from an environment variable, or the default.
#[expect(
    clippy::disallowed_methods,
    reason = "`make torture` raises the counts"
)]
pub(crate) fn count_from_env(variable: &str, usual: u32) -> u32 {
    let given = std::env::var(variable);
    given.map_or(usual, |count| {
        count
            .parse()
            .unwrap_or_else(|_| panic!("{variable}={count}"))
    })
}

/// Returns the minimum activity for `rounds` rounds that each inject all of these faults once.
pub(crate) fn min_activity(rounds: u32, faults: impl IntoIterator<Item = Fault>) -> MinActivity {
    let rounds = u64::from(rounds);
    MinActivity {
        acknowledged_records: rounds * RECORDS_PER_ROUND,
        sealed_chunks: rounds / 2,
        faults: faults.into_iter().map(|fault| (fault, rounds)).collect(),
    }
}

pub(crate) struct TestRun {
    pub(crate) env: TestEnv,
    pub(crate) load: Arc<LoadGenerator>,
    pub(crate) recorder: Arc<HistoryRecorder>,
    pub(crate) rng: StdRng,
    reader_config: ReaderConfig,
    audit: Arc<AuditConsumer>,
    /// The appenders, which exit when the load is stopped.
    pub(crate) tasks: JoinSet<anyhow::Result<()>>,
    /// The readers and the audit, which run until the run is dropped.
    readers: JoinSet<anyhow::Result<()>>,
}

impl TestRun {
    async fn start(
        options: TestEnvOptions,
        value_bytes: Range<usize>,
        seed: u64,
    ) -> anyhow::Result<Self> {
        let mut env = TestEnv::bootstrap(options, &STREAMS).await?;
        env.subscribe(ORDERS, &STREAMS).await?;
        let recorder = Arc::new(HistoryRecorder::start());
        let load = LoadGenerator::new(
            Arc::clone(&recorder),
            AppendSizes {
                value_bytes,
                ..AppendSizes::default()
            },
        );
        let tasks = JoinSet::new();
        let readers = JoinSet::new();
        let mut rng = StdRng::seed_from_u64(seed);
        let audit = AuditConsumer::new(&recorder, rng.random());
        let reader_config = env.reader_config()?;
        let mut run = Self {
            env,
            load,
            recorder,
            rng,
            reader_config,
            audit,
            tasks,
            readers,
        };
        run.readers
            .spawn(Arc::clone(&run.audit).serve(run.env.ports.audit));
        run.start_appenders();
        run.start_readers();
        Ok(run)
    }

    /// Writes the history into the run's directory, keeps that directory and returns its path.
    fn save_history(&mut self) -> anyhow::Result<String> {
        let dir = self.env.dir.keep();
        self.recorder.write(&dir.join("history.jsonl"))?;
        Ok(dir.display().to_string())
    }

    fn start_appenders(&mut self) {
        let writer = self.env.writer_endpoint();
        let local = self.env.local_endpoint();
        let lasting = AppenderKind::Producer {
            sessions_per_instance: u32::MAX,
        };
        let fencing = AppenderKind::Producer {
            sessions_per_instance: 4,
        };
        let appenders = [
            ("producer", ORDERS, &writer, lasting),
            ("fencing-producer", ORDERS, &writer, fencing),
            ("local-producer", ORDERS, &local, lasting),
            ("plain", ORDERS, &writer, AppenderKind::Plain),
            ("local-plain", ORDERS, &local, AppenderKind::Plain),
            ("conditional", ORDERS, &writer, AppenderKind::Conditional),
            (
                "ledger-conditional-1",
                LEDGER,
                &writer,
                AppenderKind::Conditional,
            ),
            (
                "ledger-conditional-2",
                LEDGER,
                &local,
                AppenderKind::Conditional,
            ),
            ("ledger-producer", LEDGER, &writer, fencing),
        ];
        for (name, stream, endpoint, kind) in appenders {
            let seed = self.rng.random();
            self.tasks
                .spawn(Appender::new(name, stream, endpoint.clone(), kind, &self.load, seed).run());
        }
    }

    fn start_readers(&mut self) {
        for stream in STREAMS {
            let source = self.source(stream);
            self.readers.spawn(source.clone().follow());
            self.readers.spawn(source.clone().poll_tail());
            self.readers.spawn(source.read_chunks(self.rng.random()));
        }
    }

    pub(crate) fn source(&self, stream: &str) -> SourceStream {
        SourceStream::new(stream, self.reader_config.clone(), &self.recorder)
    }

    /// Waits until the application has made progress since the last fault, and returns while
    /// appends are being acknowledged.
    pub(crate) async fn wait_for_load(&mut self) -> anyhow::Result<()> {
        let position = self.env.position(ORDERS).ok().flatten();
        self.load.record_permits.add_permits(RECORDS_PER_FAULT / 2);
        let env = &self.env;
        wait_until(
            "the application makes progress",
            PROGRESS_TIMEOUT,
            async || Ok(env.position(ORDERS).ok().flatten() > position),
        )
        .await?;
        // This comes last, so that many records are still in flight when the fault is injected.
        self.load.record_permits.add_permits(RECORDS_PER_FAULT);
        let records = self.rng.random_range(ACKS_BEFORE_FAULT);
        self.load.wait_acknowledged(records).await
    }

    /// Kills and restarts the Writer, and records that as `fault`.
    pub(crate) async fn kill_writer(&mut self, fault: Fault) -> anyhow::Result<()> {
        let id = self.recorder.fault_start(fault);
        self.env
            .running
            .writer
            .take()
            .context("the Writer is not running")?
            .kill()
            .await?;
        self.recorder.fault_confirmed(id, fault);
        self.env.start_writer().await?;
        self.recorder.fault_end(id, fault);
        Ok(())
    }

    /// Returns whether another round is needed. A run continues until an append has lost its
    /// response, because otherwise no fault has hit an append in flight.
    pub(crate) fn needs_round(&self, done: u32, planned: u32) -> anyhow::Result<bool> {
        let is_enough = done >= planned && self.load.responses_lost.load(Ordering::Relaxed) > 0;
        let has_tried = done >= planned + EXTRA_ROUNDS_MAX;
        ensure!(
            is_enough || !has_tried,
            "no append lost its response in {done} rounds of faults"
        );
        Ok(!is_enough)
    }

    /// Fails if an appender or reader has exited, with its error if it had one.
    pub(crate) fn check_tasks(&mut self) -> anyhow::Result<()> {
        for tasks in [&mut self.tasks, &mut self.readers] {
            if let Some(ended) = tasks.try_join_next() {
                ended??;
                anyhow::bail!("a task exited before it was stopped");
            }
        }
        Ok(())
    }

    /// Stops the load and performs the final reads that the checker needs.
    async fn end(&mut self) -> anyhow::Result<()> {
        self.check_tasks()?;
        self.wait_for_load().await?;
        self.stop_load().await?;
        self.wait_delivered().await?;
        self.record_effects(true)?;
        self.read_all_paths().await
    }

    async fn stop_load(&mut self) -> anyhow::Result<()> {
        self.load.stop.cancel();
        let ended = async {
            while let Some(ended) = self.tasks.join_next().await {
                ended??;
            }
            anyhow::Ok(())
        };
        timeout(PROGRESS_TIMEOUT, ended)
            .await
            .context("the appenders did not stop")??;
        self.check_tasks()
    }

    /// Waits until the application and the audit have received everything.
    async fn wait_delivered(&self) -> anyhow::Result<()> {
        // An append that its appender abandoned may still be written, so the end is read again each
        // time.
        wait_until("everything is pushed", PROGRESS_TIMEOUT, async || {
            let end = self.env.api.stream(ORDERS).await?.next_offset;
            Ok(self.env.position(ORDERS)? == Some(end))
        })
        .await?;
        for stream in STREAMS {
            wait_until("the audit has everything", PROGRESS_TIMEOUT, async || {
                let end = self.env.api.stream(stream).await?.next_offset;
                Ok(self.audit.position(stream)? == Some(end))
            })
            .await?;
        }
        Ok(())
    }

    pub(crate) fn record_effects(&self, complete: bool) -> anyhow::Result<()> {
        let call = Invocation::Effects {
            application: "till".into(),
            stream: ORDERS.into(),
            complete,
        };
        let op = self.recorder.invoke("checker", call);
        let (rows, position) = self.env.table(ORDERS)?;
        let rows = rows
            .iter()
            .map(|(offset, body)| {
                let number = record_number(body);
                Ok((
                    *offset,
                    number.with_context(|| format!("row {offset} is corrupt"))?,
                ))
            })
            .collect::<anyhow::Result<_>>()?;
        self.recorder
            .ok("checker", op, OperationResult::Effects { rows, position });
        Ok(())
    }

    /// Records the Writer's remaining contents after a failed run.
    async fn read_remaining(&mut self) -> anyhow::Result<()> {
        self.tasks.shutdown().await;
        self.readers.shutdown().await;
        for stream in STREAMS {
            self.source(stream).read_final(ReadPath::Writer).await?;
        }
        Ok(())
    }

    /// Reads every stream from the Writer's WAL, ships it, and then reads it on every path.
    async fn read_all_paths(&mut self) -> anyhow::Result<()> {
        for stream in STREAMS {
            self.source(stream).read_final(ReadPath::Writer).await?;
        }
        for stream in STREAMS {
            let info = self.env.api.ship(stream).await?;
            let call = Invocation::Chunks {
                stream: stream.to_owned(),
            };
            let op = self.recorder.invoke("checker", call);
            self.recorder.ok(
                "checker",
                op,
                OperationResult::Chunks {
                    count: info.chunk_count,
                },
            );
            for path in [ReadPath::Chunks, ReadPath::Writer, ReadPath::Pusher] {
                // The pusher serves only the streams of its subscription.
                if path != ReadPath::Pusher || stream == ORDERS {
                    self.source(stream).read_final(path).await?;
                }
            }
        }
        self.check_tasks()
    }
}

/// One in this many pushes is accepted partially, and one is deferred.
const IRREGULAR_PUSH_ODDS: u32 = 20;

/// The retry delay that a deferred push requests.
const RETRY_AFTER_MS: u32 = 5;

/// An application inside the test that records every push and keeps its positions in memory. It
/// occasionally accepts part of a push or defers it, as real applications may.
#[derive(Debug)]
pub(crate) struct AuditConsumer {
    recorder: Arc<HistoryRecorder>,
    inner: Mutex<AuditState>,
}

#[derive(Debug)]
struct AuditState {
    /// The stored position of each cursor.
    positions: HashMap<String, Position>,
    rng: StdRng,
    /// The error from an invalid push, which fails the run.
    error: Option<String>,
}

impl AuditConsumer {
    pub(crate) fn new(recorder: &Arc<HistoryRecorder>, seed: u64) -> Arc<Self> {
        let rng = StdRng::seed_from_u64(seed);
        let inner = Mutex::new(AuditState {
            positions: HashMap::new(),
            rng,
            error: None,
        });
        Arc::new(Self {
            recorder: Arc::clone(recorder),
            inner,
        })
    }

    /// Serves until dropped.
    pub(crate) async fn serve(self: Arc<Self>, port: u16) -> anyhow::Result<()> {
        let accept = TcpAccept::bind(([127, 0, 0, 1], port).into()).await?;
        let service = ConsumerServer::from_arc(self);
        server()
            .add_service(service)
            .serve_with_incoming(incoming(accept))
            .await?;
        Ok(())
    }

    /// Returns the stored offset of a stream.
    pub(crate) fn position(&self, stream: &str) -> anyhow::Result<Option<u64>> {
        let inner = self.inner.lock();
        anyhow::ensure!(
            inner.error.is_none(),
            "the audit received an invalid push: {:?}",
            inner.error
        );
        let name = position_name(AUDIT_NAME, stream, None);
        Ok(inner.positions.get(&name).map(|position| position.offset))
    }

    fn handle_push(&self, inner: &mut AuditState, push: PushRequest) -> anyhow::Result<PushResult> {
        let next = push.next.context("push has no next position")?;
        let mut records = Vec::new();
        for batch in push.batches {
            records.extend(decode_run(&Batch::decode(batch)?)?.records);
        }
        let call = Invocation::Push {
            subscription: push.subscription,
            stream: push.stream,
            base: push.base.map(|base| base.offset),
            next: next.offset,
            records: records.clone(),
        };
        let op = self.recorder.invoke("audit", call);
        let stored = inner.positions.get(&push.cursor).copied();
        // A push without a base matches only while no position is stored.
        if stored != push.base {
            self.recorder
                .fail("audit", op, format!("stored {stored:?}"));
            return Ok(PushResult::WrongOffset(WrongOffset { stored }));
        }
        let odd = inner.rng.random_range(0..IRREGULAR_PUSH_ODDS);
        if odd == 0 {
            self.recorder.fail("audit", op, "not ready");
            return Ok(PushResult::NotReady(NotReady {
                retry_after_ms: RETRY_AFTER_MS,
            }));
        }
        let left = if odd == 1 && !records.is_empty() {
            inner.rng.random_range(0..records.len() as u64)
        } else {
            0
        };
        let accepted = Position {
            offset: next.offset.saturating_sub(left),
            ..next
        };
        if left == 0 {
            inner.positions.extend(push.positions);
        } else {
            inner.positions.insert(push.cursor, accepted);
        }
        self.recorder.ok(
            "audit",
            op,
            OperationResult::Accepted {
                next: accepted.offset,
            },
        );
        Ok(PushResult::Accepted(Accepted {
            next: Some(accepted),
        }))
    }
}

#[tonic::async_trait]
impl Consumer for AuditConsumer {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        let mut inner = self.inner.lock();
        match self.handle_push(&mut inner, request.into_inner()) {
            Ok(response) => Ok(Response::new(PushResponse {
                result: Some(response),
            })),
            Err(error) => {
                let text = format!("{error:#}");
                inner.error = Some(text.clone());
                Err(Status::internal(text))
            }
        }
    }
}
