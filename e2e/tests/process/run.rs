//! A run: all that appends, reads and is pushed to goes on while something is broken on purpose.
//! Then the verdict.
//!
//! An application inside the test that records every push that it accepts.
//!
//! It keeps its positions in memory, and now and then it accepts a part of a push or asks for time,
//! as applications may.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use anyhow::{Context, ensure};
use pyramid_e2e::check::{Least, Report, check};
use pyramid_e2e::history::{Call, Fault, Outcome, ReadPath, Recorder, record_number};
use pyramid_e2e::load::{Appender, Kind, Load, PROGRESS_TIMEOUT, Sizes};
use pyramid_e2e::process::{tell, wait_until};
use pyramid_e2e::readers::{Source, Ways, piece};
use pyramid_protocol::net::{TcpAccept, incoming, server};
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::push_response::Answer;
use pyramid_protocol::pb::v1::{
    Accepted, NotReady, Position, PushRequest, PushResponse, WrongOffset,
};
use pyramid_protocol::{Batch, Entropy, SystemEntropy};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status};

use crate::world::{Ground, World};

/// The stream that is pushed to the application.
pub(crate) const ORDERS: &str = "orders";
/// A stream on which conditional appenders compete.
const LEDGER: &str = "ledger";
const STREAMS: [&str; 2] = [ORDERS, LEDGER];

/// Records that may be sent until the next fault, and after how many acknowledged ones it comes.
const RECORDS_PER_FAULT: usize = 1200;
const BROKEN_AFTER: Range<u64> = 50..600;

/// Acknowledged records of each round of faults, at least. They fill most of a chunk.
const RECORDS_PER_ROUND: u64 = 500;

/// Rounds that may follow the planned ones until an append has lost its answer.
const MORE_ROUNDS_MAX: u32 = 40;

/// What makes one suite of runs different from another.
pub(crate) struct Suite {
    /// For messages, such as `kill suite`.
    pub(crate) name: &'static str,
    pub(crate) ground: Ground,
    /// Lengths of records' values. Unit: bytes.
    pub(crate) value_bytes: Range<usize>,
    /// What a run must have done to count.
    pub(crate) least: Least,
}

impl Suite {
    /// One with small records, on the disk of the test.
    pub(crate) fn new(name: &'static str, least: Least) -> Self {
        Self { name, ground: Ground::default(), value_bytes: 64..800, least }
    }

    /// Breaks things under load, and judges the history.
    pub(crate) async fn judge(
        self,
        faults: impl AsyncFnOnce(&mut Run) -> anyhow::Result<()>,
    ) -> Report {
        let (name, seed) = (self.name, SystemEntropy.u64());
        tell(&format!("{name}: seed {seed} (it fixes the load, not the timing)"));
        let began = Instant::now();
        let report = match self.run(seed, faults).await {
            Ok(report) => report,
            Err(error) => panic!("{name}, seed {seed}: {error:#}"),
        };
        tell(&format!("{name}: {:.0?}\n{report}", began.elapsed()));
        report.verdict().unwrap_or_else(|report| panic!("{name}, seed {seed}:\n{report}"))
    }

    async fn run(
        self,
        seed: u64,
        faults: impl AsyncFnOnce(&mut Run) -> anyhow::Result<()>,
    ) -> anyhow::Result<Report> {
        let least = self.least;
        let mut run = Run::begin(self.ground, self.value_bytes, seed).await?;
        let through = async {
            faults(&mut run).await?;
            run.load.acknowledges_in_total(least.acknowledged_records).await?;
            run.end().await
        };
        if let Err(error) = through.await {
            // What did not come may be what was lost.
            match run.read_what_is_left().await {
                Ok(()) => tell(&check(&run.recorder.lines(), &least)?.to_string()),
                Err(error) => tell(&format!("what is left cannot be read: {error:#}")),
            }
            let kept = run.keep()?;
            return Err(error.context(format!("logs, data and history are kept in {kept}")));
        }
        let report = check(&run.recorder.lines(), &least)?;
        if report.clone().verdict().is_err() {
            tell(&format!("logs, data and history are kept in {}", run.keep()?));
        }
        Ok(report)
    }
}

/// How many faults a run has: what this variable says, else the usual number.
#[expect(clippy::disallowed_methods, reason = "`make torture` asks for more")]
pub(crate) fn count_of(variable: &str, usual: u32) -> u32 {
    let given = std::env::var(variable);
    given.map_or(usual, |count| count.parse().unwrap_or_else(|_| panic!("{variable}={count}")))
}

/// What a run must have done in so many rounds, in each of which all these faults came once.
pub(crate) fn least_of(rounds: u32, faults: impl IntoIterator<Item = Fault>) -> Least {
    let rounds = u64::from(rounds);
    Least {
        acknowledged_records: rounds * RECORDS_PER_ROUND,
        sealed_chunks: rounds / 2,
        faults: faults.into_iter().map(|fault| (fault, rounds)).collect(),
    }
}

pub(crate) struct Run {
    pub(crate) world: World,
    pub(crate) load: Arc<Load>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) rng: StdRng,
    ways: Ways,
    audit: Arc<Audit>,
    /// The appenders; they end when they are told to.
    tasks: JoinSet<anyhow::Result<()>>,
    /// Readers and the audit; they end with the run.
    readers: JoinSet<anyhow::Result<()>>,
}

impl Run {
    async fn begin(ground: Ground, value_bytes: Range<usize>, seed: u64) -> anyhow::Result<Self> {
        let mut world = World::found(ground, &STREAMS).await?;
        world.subscribe(ORDERS, &STREAMS).await?;
        let recorder = Arc::new(Recorder::begin());
        let load = Load::new(Arc::clone(&recorder), Sizes { value_bytes, ..Sizes::default() });
        let (tasks, readers) = (JoinSet::new(), JoinSet::new());
        let mut rng = StdRng::seed_from_u64(seed);
        let audit = Audit::new(&recorder, rng.random());
        let ways = world.ways()?;
        let mut run = Self { world, load, recorder, rng, ways, audit, tasks, readers };
        run.readers.spawn(Arc::clone(&run.audit).serve(run.world.ports.audit));
        run.start_appenders();
        run.start_readers();
        Ok(run)
    }

    /// Leaves the run's folder behind, with the history in it, and names it.
    fn keep(&mut self) -> anyhow::Result<String> {
        let folder = self.world.folder.keep();
        self.recorder.write(&folder.join("history.jsonl"))?;
        Ok(folder.display().to_string())
    }

    fn start_appenders(&mut self) {
        let (writer, local) = (self.world.writer_door(), self.world.local_door());
        let lasting = Kind::Producer { sessions_per_epoch: u32::MAX };
        let fencing = Kind::Producer { sessions_per_epoch: 4 };
        let appenders = [
            ("producer", ORDERS, &writer, lasting),
            ("fencing-producer", ORDERS, &writer, fencing),
            ("local-producer", ORDERS, &local, lasting),
            ("plain", ORDERS, &writer, Kind::Plain),
            ("local-plain", ORDERS, &local, Kind::Plain),
            ("conditional", ORDERS, &writer, Kind::Conditional),
            ("ledger-conditional-1", LEDGER, &writer, Kind::Conditional),
            ("ledger-conditional-2", LEDGER, &local, Kind::Conditional),
            ("ledger-producer", LEDGER, &writer, fencing),
        ];
        for (name, stream, door, kind) in appenders {
            let seed = self.rng.random();
            self.tasks
                .spawn(Appender::new(name, stream, door.clone(), kind, &self.load, seed).run());
        }
    }

    fn start_readers(&mut self) {
        for stream in STREAMS {
            let source = self.source(stream);
            self.readers.spawn(source.clone().follow());
            self.readers.spawn(source.clone().watch_end());
            self.readers.spawn(source.read_chunks(self.rng.random()));
        }
    }

    pub(crate) fn source(&self, stream: &str) -> Source {
        Source::new(stream, self.ways.clone(), &self.recorder)
    }

    /// Returns in the middle of appends that are acknowledged, after the application has gone on
    /// since the last fault.
    pub(crate) async fn under_load(&mut self) -> anyhow::Result<()> {
        let position = self.world.position(ORDERS).ok().flatten();
        self.load.allowance.add_permits(RECORDS_PER_FAULT / 2);
        let world = &self.world;
        wait_until("the application goes on", PROGRESS_TIMEOUT, async || {
            Ok(world.position(ORDERS).ok().flatten() > position)
        })
        .await?;
        // Last, so that the fault comes while as many records again are on their way.
        self.load.allowance.add_permits(RECORDS_PER_FAULT);
        let records = self.rng.random_range(BROKEN_AFTER);
        self.load.acknowledges(records).await
    }

    /// kill -9 of the Writer, and a new one. It counts as this fault.
    pub(crate) async fn kill_writer(&mut self, fault: Fault) -> anyhow::Result<()> {
        let id = self.recorder.fault_begin(fault);
        self.world.running.writer.take().context("the Writer runs")?.kill().await?;
        self.recorder.fault_confirmed(id, fault);
        self.world.start_writer().await?;
        self.recorder.fault_end(id, fault);
        Ok(())
    }

    /// Whether another round of faults must follow so many. A run in which no append lost its
    /// answer goes on: until then the faults came when nothing was on its way.
    pub(crate) fn needs_round(&self, done: u32, planned: u32) -> anyhow::Result<bool> {
        let is_enough = done >= planned && self.load.answers_lost.load(Ordering::Relaxed) > 0;
        let has_tried = done >= planned + MORE_ROUNDS_MAX;
        ensure!(is_enough || !has_tried, "no append lost its answer in {done} rounds of faults");
        Ok(!is_enough)
    }

    /// Fails with what an appender or a reader found, and if one has ended at all.
    pub(crate) fn nobody_gave_up(&mut self) -> anyhow::Result<()> {
        for tasks in [&mut self.tasks, &mut self.readers] {
            if let Some(ended) = tasks.try_join_next() {
                ended??;
                anyhow::bail!("a task ended before it was told to");
            }
        }
        Ok(())
    }

    /// The end of the load, then the reads that the verdict needs.
    async fn end(&mut self) -> anyhow::Result<()> {
        self.nobody_gave_up()?;
        self.under_load().await?;
        self.end_load().await?;
        self.wait_delivered().await?;
        self.record_effects(true)?;
        self.read_everything().await
    }

    async fn end_load(&mut self) -> anyhow::Result<()> {
        self.load.stop.cancel();
        let ended = async {
            while let Some(ended) = self.tasks.join_next().await {
                ended??;
            }
            anyhow::Ok(())
        };
        timeout(PROGRESS_TIMEOUT, ended).await.context("the appenders do not end")??;
        self.nobody_gave_up()
    }

    /// The application has everything.
    async fn wait_delivered(&self) -> anyhow::Result<()> {
        // An append that its appender has given up may still come.
        wait_until("everything is pushed", PROGRESS_TIMEOUT, async || {
            let end = self.world.stream(ORDERS).await?.next_offset;
            Ok(self.world.position(ORDERS)? == Some(end))
        })
        .await?;
        for stream in STREAMS {
            wait_until("the audit has everything", PROGRESS_TIMEOUT, async || {
                let end = self.world.stream(stream).await?.next_offset;
                Ok(self.audit.position(stream)? == Some(end))
            })
            .await?;
        }
        Ok(())
    }

    pub(crate) fn record_effects(&self, complete: bool) -> anyhow::Result<()> {
        let call = Call::Effects { application: "till".into(), stream: ORDERS.into(), complete };
        let op = self.recorder.invoke("judge", call);
        let (rows, position) = self.world.table(ORDERS)?;
        let rows = rows
            .iter()
            .map(|(offset, body)| {
                let number = record_number(body);
                Ok((*offset, number.with_context(|| format!("row {offset} was changed"))?))
            })
            .collect::<anyhow::Result<_>>()?;
        self.recorder.ok("judge", op, Outcome::Effects { rows, position });
        Ok(())
    }

    /// What the Writer still holds, of a run that came to no end.
    async fn read_what_is_left(&mut self) -> anyhow::Result<()> {
        self.tasks.shutdown().await;
        self.readers.shutdown().await;
        for stream in STREAMS {
            self.source(stream).complete(ReadPath::Writer).await?;
        }
        Ok(())
    }

    /// Every stream by every way: what is live from the Writer, then all of it from chunks.
    async fn read_everything(&mut self) -> anyhow::Result<()> {
        for stream in STREAMS {
            self.source(stream).complete(ReadPath::Writer).await?;
        }
        for stream in STREAMS {
            let info = self.world.ship(stream).await?;
            let call = Call::Chunks { stream: stream.to_owned() };
            let op = self.recorder.invoke("judge", call);
            self.recorder.ok("judge", op, Outcome::Chunks { count: info.chunk_count });
            for path in [ReadPath::Chunks, ReadPath::Writer, ReadPath::Pusher] {
                // The pusher serves the streams of its subscription.
                if path != ReadPath::Pusher || stream == ORDERS {
                    self.source(stream).complete(path).await?;
                }
            }
        }
        self.nobody_gave_up()
    }
}

/// Of so many pushes, one is accepted in part and one is put off.
const ODDITY: u32 = 20;

/// How long it asks for. Unit: milliseconds.
const PUT_OFF_MS: u32 = 5;

#[derive(Debug)]
pub(crate) struct Audit {
    recorder: Arc<Recorder>,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    /// Stored position of each stream.
    stored: HashMap<String, Position>,
    rng: StdRng,
    /// What went wrong; it fails the run.
    wrong: Option<String>,
}

impl Audit {
    pub(crate) fn new(recorder: &Arc<Recorder>, seed: u64) -> Arc<Self> {
        let rng = StdRng::seed_from_u64(seed);
        let inner = Mutex::new(Inner { stored: HashMap::new(), rng, wrong: None });
        Arc::new(Self { recorder: Arc::clone(recorder), inner })
    }

    /// Serves until dropped.
    pub(crate) async fn serve(self: Arc<Self>, port: u16) -> anyhow::Result<()> {
        let accept = TcpAccept::bind(([127, 0, 0, 1], port).into()).await?;
        let service = ConsumerServer::from_arc(self);
        server().add_service(service).serve_with_incoming(incoming(accept)).await?;
        Ok(())
    }

    /// Where it is in a stream.
    pub(crate) fn position(&self, stream: &str) -> anyhow::Result<Option<u64>> {
        let inner = self.inner.lock().unwrap();
        anyhow::ensure!(inner.wrong.is_none(), "the audit was pushed nonsense: {:?}", inner.wrong);
        Ok(inner.stored.get(stream).map(|position| position.offset))
    }

    fn answer(&self, inner: &mut Inner, push: PushRequest) -> anyhow::Result<Answer> {
        let next = push.next.context("the push does not say where it ends")?;
        let mut records = Vec::new();
        for batch in push.batches {
            records.extend(piece(&Batch::decode(batch)?)?.records);
        }
        let call = Call::Push {
            subscription: push.subscription,
            stream: push.stream.clone(),
            base: push.base.map(|base| base.offset),
            next: next.offset,
            records: records.clone(),
        };
        let op = self.recorder.invoke("audit", call);
        let stored = inner.stored.get(&push.stream).copied();
        // A push without a base is for who has no position, and only for them.
        if stored != push.base {
            self.recorder.fail("audit", op, format!("stored {stored:?}"));
            return Ok(Answer::WrongOffset(WrongOffset { stored }));
        }
        let odd = inner.rng.random_range(0..ODDITY);
        if odd == 0 {
            self.recorder.fail("audit", op, "not ready");
            return Ok(Answer::NotReady(NotReady { retry_after_ms: PUT_OFF_MS }));
        }
        let left = if odd == 1 && !records.is_empty() {
            inner.rng.random_range(0..records.len() as u64)
        } else {
            0
        };
        let accepted = Position { offset: next.offset.saturating_sub(left), ..next };
        inner.stored.insert(push.stream, accepted);
        self.recorder.ok("audit", op, Outcome::Accepted { next: accepted.offset });
        Ok(Answer::Accepted(Accepted { next: Some(accepted) }))
    }
}

#[tonic::async_trait]
impl Consumer for Audit {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        let mut inner = self.inner.lock().unwrap();
        match self.answer(&mut inner, request.into_inner()) {
            Ok(answer) => Ok(Response::new(PushResponse { answer: Some(answer) })),
            Err(error) => {
                let text = format!("{error:#}");
                inner.wrong = Some(text.clone());
                Err(Status::internal(text))
            }
        }
    }
}
