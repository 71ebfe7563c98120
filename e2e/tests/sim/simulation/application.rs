//! The application: a table and its positions in a database with transactions, in memory.
//!
//! A push is one transaction. Between its begin and its commit, and between the commit and the
//! answer, time passes, so that the application can die in both places.
//!
//! It may run in several pods, which use one database and die together.
//!
//! Who pushes what, as the application sees it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, ensure};
use pyramid_e2e::history::{Call, Outcome, Recorder};
use pyramid_e2e::readers::piece;
use pyramid_protocol::Batch;
use pyramid_protocol::net::{incoming, server};
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::push_response::Answer;
use pyramid_protocol::pb::v1::{
    Accepted, NotReady, Position, PushRequest, PushResponse, WrongOffset,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::network::{Host, Network};
use super::pusher::PODS_MAX;

/// Where it serves in a pod.
pub(super) fn address(pod: usize) -> String {
    format!("application-{pod}:50051")
}

/// Its name in the history.
const NAME: &str = "application";

/// Of so many pushes, one is accepted in part and one is put off.
const ODDITY: u32 = 20;

/// How long it asks for. Unit: milliseconds.
const PUT_OFF_MS: u32 = 5;

/// A step of a transaction takes up to this long. Unit: milliseconds.
const STEP_MS_MAX: u64 = 3;

/// What the application cannot do. A new process has the same defect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Defect {
    #[default]
    None,
    /// It needs this long for each record, and rolls back when the pusher gives up.
    Slow(Duration),
    /// It fails at the record with this offset, in each stream.
    PoisonRecord(u64),
}

impl Defect {
    fn time_for(self, records: usize) -> Duration {
        match self {
            Self::Slow(per_record) => {
                per_record.saturating_mul(u32::try_from(records).unwrap_or(u32::MAX))
            }
            Self::None | Self::PoisonRecord(_) => Duration::ZERO,
        }
    }

    fn fails_at(self, push: &PushRequest) -> bool {
        let (Some(base), Some(next)) = (&push.base, &push.next) else { return false };
        let is_pushed = |offset| (base.offset..next.offset).contains(&offset);
        matches!(self, Self::PoisonRecord(offset) if is_pushed(offset))
    }
}

/// What a stream left in the database.
#[derive(Clone, Debug, Default)]
struct Table {
    /// Numbers of the records by their offsets.
    rows: BTreeMap<u64, u64>,
    position: Option<Position>,
}

/// The application and its database. The database outlives the process.
pub(super) struct Application {
    defect: watch::Sender<Defect>,
    database: Database,
    pushes: Pushes,
    recorder: Arc<Recorder>,
    network: Network,
    rng: StdRng,
    /// The processes.
    running: JoinSet<()>,
    life: CancellationToken,
}

/// Clones are the same database.
#[derive(Clone, Default)]
pub(super) struct Database(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    tables: BTreeMap<String, Table>,
    /// A push made no sense; it fails the run.
    wrong: Option<String>,
}

impl Database {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn table(&self, stream: &str) -> anyhow::Result<Table> {
        let inner = self.inner();
        ensure!(inner.wrong.is_none(), "the application was pushed nonsense: {:?}", inner.wrong);
        Ok(inner.tables.get(stream).cloned().unwrap_or_default())
    }

    /// Undoes all from this offset on, as a person does when records are gone that it has applied.
    pub(super) fn set_back(&self, stream: &str, offset: u64) {
        if let Some(Table { rows, position: Some(position) }) = self.inner().tables.get_mut(stream)
        {
            rows.retain(|row, _| *row < offset);
            position.offset = position.offset.min(offset);
        }
    }

    /// Where the application is in a stream.
    pub(super) fn position(&self, stream: &str) -> anyhow::Result<Option<u64>> {
        Ok(self.table(stream)?.position.map(|position| position.offset))
    }
}

impl Application {
    pub(super) fn new(recorder: &Arc<Recorder>, network: &Network, seed: u64) -> Self {
        Self {
            defect: watch::Sender::default(),
            database: Database::default(),
            pushes: Pushes::default(),
            recorder: Arc::clone(recorder),
            network: network.clone(),
            rng: StdRng::seed_from_u64(seed),
            running: JoinSet::new(),
            life: CancellationToken::new(),
        }
    }

    pub(super) fn start(&mut self) {
        self.life = CancellationToken::new();
        for pod in 0..PODS_MAX {
            let service = Service {
                pod,
                life: self.life.clone(),
                defect: self.defect.subscribe(),
                database: self.database.clone(),
                pushes: self.pushes.clone(),
                recorder: Arc::clone(&self.recorder),
                rng: Mutex::new(StdRng::seed_from_u64(self.rng.random())),
            };
            let accept = self.network.listen(Host::Application, &address(pod));
            self.running.spawn(async move {
                let serving = server().add_service(ConsumerServer::new(service));
                // It ends when it is killed.
                drop(serving.serve_with_incoming(incoming(accept)).await);
            });
        }
    }

    pub(super) fn set_defect(&self, defect: Defect) {
        self.defect.send_replace(defect);
    }

    /// How far the application can come in a stream that ends at `end`.
    pub(super) fn processable(&self, end: u64) -> u64 {
        match *self.defect.borrow() {
            Defect::PoisonRecord(offset) => end.min(offset),
            Defect::None | Defect::Slow(_) => end,
        }
    }

    /// Ends the processes. What they had not committed is rolled back.
    pub(super) fn kill(&mut self) {
        self.life.cancel();
        self.running.abort_all();
        self.network.cut_off(Host::Application);
    }

    /// Loses all that it has ever stored. It must be down.
    pub(super) fn lose_database(&mut self) {
        self.database = Database::default();
    }

    pub(super) fn database(&self) -> Database {
        self.database.clone()
    }

    pub(super) fn pushes(&self) -> &Pushes {
        &self.pushes
    }

    pub(super) fn record_effects(&self, stream: &str, complete: bool) -> anyhow::Result<()> {
        let application = NAME.to_owned();
        let call = Call::Effects { application, stream: stream.to_owned(), complete };
        let op = self.recorder.invoke("judge", call);
        let Table { rows, position } = self.database.table(stream)?;
        let position = position.map(|position| position.offset);
        let rows = rows.into_iter().collect();
        self.recorder.ok("judge", op, Outcome::Effects { rows, position });
        Ok(())
    }
}

/// The process of one pod.
struct Service {
    pod: usize,
    /// A call of a dead process must not go on, wherever its task is.
    life: CancellationToken,
    defect: watch::Receiver<Defect>,
    database: Database,
    pushes: Pushes,
    recorder: Arc<Recorder>,
    rng: Mutex<StdRng>,
}

/// What is decided about a push before its transaction begins.
enum Mood {
    Accepts,
    AcceptsAPart,
    IsBusy,
}

impl Service {
    async fn answer(&self, push: PushRequest, under_way: UnderWay) -> anyhow::Result<Answer> {
        let next = push.next.context("the push does not say where it ends")?;
        let base = push.base.map(|base| base.offset);
        let mut records = Vec::new();
        for batch in push.batches {
            records.extend(piece(&Batch::decode(batch)?)?.records);
        }
        let stream = push.stream;
        let op = self.recorder.invoke(
            NAME,
            Call::Push {
                subscription: push.subscription,
                stream: stream.clone(),
                base,
                next: next.offset,
                records: records.clone(),
            },
        );
        let (mood, left, before, after) = self.draw(records.len());
        if let Mood::IsBusy = mood {
            self.recorder.fail(NAME, op, "not ready");
            return Ok(Answer::NotReady(NotReady { retry_after_ms: PUT_OFF_MS }));
        }
        let work = self.defect.borrow().time_for(records.len());
        sleep(before + work).await;
        let accepted = Position { offset: next.offset.saturating_sub(left), ..next };
        let stored = self.commit(&stream, push.base, accepted, &records);
        match stored {
            Ok(()) => {
                under_way.is_accepted();
                self.recorder.ok(NAME, op, Outcome::Accepted { next: accepted.offset });
                sleep(after).await;
                Ok(Answer::Accepted(Accepted { next: Some(accepted) }))
            }
            Err(stored) => {
                self.recorder.fail(NAME, op, format!("stored {stored:?}"));
                Ok(Answer::WrongOffset(WrongOffset { stored }))
            }
        }
    }

    /// One conditional update, with its effects.
    ///
    /// # Errors
    ///
    /// Where the application is instead.
    fn commit(
        &self,
        stream: &str,
        base: Option<Position>,
        accepted: Position,
        records: &[u64],
    ) -> Result<(), Option<Position>> {
        let mut inner = self.database.inner();
        let table = inner.tables.entry(stream.to_owned()).or_default();
        if table.position != base {
            return Err(table.position);
        }
        let begin = base.map_or(accepted.offset, |base| base.offset);
        let rows = (begin..accepted.offset).zip(records.iter().copied());
        table.rows.extend(rows);
        table.position = Some(accepted);
        Ok(())
    }

    /// How a push goes: how many of its records are left out, and how long both steps take.
    fn draw(&self, records: usize) -> (Mood, u64, Duration, Duration) {
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        let mut step = || Duration::from_millis(rng.random_range(0..=STEP_MS_MAX));
        let (before, after) = (step(), step());
        let mood = match rng.random_range(0..ODDITY) {
            0 => Mood::IsBusy,
            1 if records > 0 => Mood::AcceptsAPart,
            _ => Mood::Accepts,
        };
        let left = match mood {
            Mood::AcceptsAPart => rng.random_range(0..records as u64),
            Mood::Accepts | Mood::IsBusy => 0,
        };
        (mood, left, before, after)
    }
}

#[tonic::async_trait]
impl Consumer for Service {
    async fn push(&self, request: Request<PushRequest>) -> Result<Response<PushResponse>, Status> {
        let push = request.into_inner();
        if self.defect.borrow().fails_at(&push) {
            return Err(Status::unknown("a record cannot be processed"));
        }
        let under_way = self.pushes.begin(&push.stream, self.pod);
        let answer = tokio::select! {
            biased;
            () = self.life.cancelled() => return Err(Status::unavailable("the process is dead")),
            answer = self.answer(push, under_way) => answer,
        };
        match answer {
            Ok(answer) => Ok(Response::new(PushResponse { answer: Some(answer) })),
            Err(error) => {
                let text = format!("{error:#}");
                self.database.inner().wrong = Some(text.clone());
                Err(Status::internal(text))
            }
        }
    }
}

/// The pushes to an application, by streams and pods. Clones are the same.
#[derive(Clone, Default)]
pub(super) struct Pushes(Arc<Mutex<PushesState>>);

#[derive(Default)]
struct PushesState {
    /// The pods of those that are on their way.
    under_way: BTreeMap<String, Vec<usize>>,
    /// How many were accepted.
    accepted: BTreeMap<(String, usize), u64>,
    /// The pod of the last one that was accepted.
    last: BTreeMap<String, usize>,
    takeovers: u64,
    disputed: Option<String>,
}

/// A push that is on its way until this is dropped.
pub(super) struct UnderWay {
    pushes: Pushes,
    stream: String,
    pod: usize,
}

impl Pushes {
    pub(super) fn begin(&self, stream: &str, pod: usize) -> UnderWay {
        let mut inner = self.inner();
        let pods = inner.under_way.entry(stream.to_owned()).or_default();
        let is_disputed = pods.iter().any(|other| *other != pod);
        pods.push(pod);
        if is_disputed {
            inner.disputed = Some(stream.to_owned());
        }
        UnderWay { pushes: self.clone(), stream: stream.to_owned(), pod }
    }

    /// A stream that several pods have pushed at the same time.
    pub(super) fn disputed(&self) -> Option<String> {
        self.inner().disputed.clone()
    }

    /// How many pushes of a stream were accepted from a pod.
    pub(super) fn accepted(&self, stream: &str, pod: usize) -> u64 {
        self.inner().accepted.get(&(stream.to_owned(), pod)).copied().unwrap_or(0)
    }

    /// Whose push of a stream was accepted last.
    pub(super) fn last(&self, stream: &str) -> Option<usize> {
        self.inner().last.get(stream).copied()
    }

    /// How often a push was accepted of another pod than the one before.
    pub(super) fn takeovers(&self) -> u64 {
        self.inner().takeovers
    }

    fn inner(&self) -> MutexGuard<'_, PushesState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl UnderWay {
    pub(super) fn is_accepted(&self) {
        let (stream, pod) = (self.stream.clone(), self.pod);
        let mut inner = self.pushes.inner();
        let before = inner.last.insert(stream.clone(), pod);
        inner.takeovers += u64::from(before.is_some_and(|before| before != pod));
        *inner.accepted.entry((stream, pod)).or_default() += 1;
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        let mut inner = self.pushes.inner();
        let pods = inner.under_way.entry(self.stream.clone()).or_default();
        if let Some(place) = pods.iter().position(|pod| *pod == self.pod) {
            pods.remove(place);
        }
    }
}
