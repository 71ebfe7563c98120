//! An application with an in-memory transactional database, served on the fake network.
//!
//! It follows `docs/reference/push-protocol.md` unless a test injects an [`ApplicationFault`]. It
//! also validates the pusher: [`FakeApplication::check`] fails if the pusher violated the protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use pyramid_client::fake_network::{ANY_PORT, listen};
use pyramid_client::fake_writer::{KillableAccept, SharedState, value};
use pyramid_protocol::limits::{MESSAGE_BYTES_MAX, PROBE_OFFSET, PUSH_BYTES_MAX};
use pyramid_protocol::pb::v1::consumer_server::{Consumer, ConsumerServer};
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{self as pb};
use pyramid_protocol::{Batch, Offset};
use pyramid_runtime::net::{self, Accept};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

/// The time that a push takes to arrive. It lets a test act between any two pushes, and keeps
/// position checks from always coinciding with the pusher's reports.
const LATENCY: Duration = Duration::from_millis(1);

pub(crate) struct FakeApplication {
    pub(crate) address: SocketAddr,
    shared: Arc<SharedState<ApplicationState>>,
    server: JoinSet<()>,
}

struct FakeConsumerService(Arc<SharedState<ApplicationState>>);

#[derive(Default)]
pub(crate) struct ApplicationState {
    /// Whether the pushes of a whole stream may have gaps too.
    pub(crate) expects_erasures: bool,
    pub(crate) database: FakeDatabase,
    /// The mistake with which the handler stores positions, if it makes one.
    pub(crate) mistake: Option<HandlerMistake>,
    /// The injected fault for each cursor. Cursors without one behave correctly.
    pub(crate) faults: BTreeMap<String, ApplicationFault>,
    /// The time that the handler needs for each record.
    pub(crate) time_per_record: Duration,
    /// The delay of every push, also of one without records.
    pub(crate) extra_latency: Duration,
    /// The number of records in all pushes, including repeated ones.
    pub(crate) pushed_records: u32,
    /// The number of empty pushes per cursor.
    pub(crate) position_checks: BTreeMap<String, usize>,
    /// The number of probes, which are not counted as position checks.
    pub(crate) probes: usize,
    /// The number of non-empty pushes per cursor.
    pub(crate) pushes: BTreeMap<String, usize>,
    /// The offsets of the pushes that moved the position without records, without repetitions.
    moves: Vec<(u64, u64)>,
    /// What each of those pushes has named as omitted.
    pub(crate) omitted: Vec<pb::Omitted>,
    /// The ranges that the pushes of each cursor have named as erased.
    pub(crate) erased: BTreeMap<String, BTreeSet<(u64, u64)>>,
    /// The number of splits that were accepted.
    pub(crate) splits: usize,
    /// The timeouts that the pushes have carried.
    pub(crate) timeouts_ms: BTreeSet<u32>,
    in_flight: BTreeMap<String, usize>,
    violations: Vec<String>,
}

/// The positions and effects, which a real application stores in one database.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct FakeDatabase {
    /// The position of each cursor.
    pub(crate) positions: BTreeMap<String, pb::Position>,
    /// The records of each stream, in the order in which they were applied.
    pub(crate) tables: BTreeMap<String, Vec<(u64, String)>>,
}

/// A way in which a handler works without shards, but not with them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HandlerMistake {
    /// It stores `next` under `stream`.
    IgnoresCursor,
    /// It stores `next` under `cursor`.
    IgnoresPositions,
    /// It stores only the entry of `positions` under `cursor`.
    NeverInserts,
}

#[derive(Clone, Debug)]
pub(crate) enum ApplicationFault {
    /// Accepts only this many records of each push.
    Partial(u64),
    NotReady(u32),
    /// Hangs on every push with records, without applying it.
    Hang,
    /// Hangs on every push, even on a probe.
    HangAlways,
    /// Hangs on pushes with more than this many records, without applying them.
    HangAboveSize(u32),
    /// Blocks pushes with records until the token is cancelled.
    Gate(CancellationToken),
    /// Blocks everything but queries until the token is cancelled, as a locked row does.
    Locked(CancellationToken),
    /// Applies pushes with records, but never responds.
    HangAfterApply,
    /// Rejects the record at this offset in every push that contains it.
    RejectAt(u64),
    /// Blocks pushes with records until the token is cancelled, and then rejects their first record.
    RejectAfter(CancellationToken),
    /// Rejects the first of these offsets that a push contains.
    RejectEach(Vec<u64>),
    /// Returns an error status for every push that contains this offset.
    FailAt(u64),
    /// Returns this response to every push.
    RespondWith(Box<Option<PushResult>>),
    /// Returns an error status for every push.
    FailAlways,
}

impl FakeApplication {
    pub(crate) async fn start() -> Self {
        let (address, accept) = listen(ANY_PORT);
        Self::start_on(accept, address)
    }

    /// Starts an application on `accept`, which is reachable at `address`.
    pub(crate) fn start_on(accept: impl Accept, address: SocketAddr) -> Self {
        let mut application = Self {
            address,
            shared: Arc::default(),
            server: JoinSet::new(),
        };
        application.serve(accept);
        application
    }

    fn serve(&mut self, accept: impl Accept) {
        let accept = KillableAccept {
            inner: accept,
            network: self.shared.network.clone(),
        };
        // Use the default server limits, as an unconfigured application would.
        let service = ConsumerServer::new(FakeConsumerService(Arc::clone(&self.shared)));
        self.server.spawn(async move {
            let serving = tonic::transport::Server::builder().add_service(service);
            serving
                .serve_with_incoming(net::incoming(accept))
                .await
                .unwrap();
        });
    }

    /// Simulates a crash: connections break, but the database survives.
    pub(crate) async fn stop(&mut self) {
        self.shared.network.break_connections();
        self.server.shutdown().await;
        self.change(|state| state.in_flight.clear());
    }

    /// Restarts at the same address.
    pub(crate) async fn restart(&mut self) {
        self.serve(listen(self.address).1);
    }

    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut ApplicationState) -> T) -> T {
        self.shared.change(change)
    }

    pub(crate) fn inspect<T>(&self, inspect: impl FnOnce(&ApplicationState) -> T) -> T {
        inspect(&self.shared.lock())
    }

    pub(crate) fn set_fault(&self, stream: &str, fault: Option<ApplicationFault>) {
        self.change(|state| match fault {
            Some(fault) => state.faults.insert(stream.to_owned(), fault),
            None => state.faults.remove(stream),
        });
    }

    /// Returns the values in the order in which they were applied.
    pub(crate) fn values(&self, stream: &str) -> Vec<String> {
        self.inspect(|state| state.values(stream))
    }

    pub(crate) async fn wait_for(&self, what: &str, predicate: impl Fn(&ApplicationState) -> bool) {
        self.shared.wait_for(what, predicate).await;
    }

    /// Waits until exactly these values have been applied, in order.
    pub(crate) async fn wait_for_values(&self, stream: &str, values: &[String]) {
        let what = format!("{} records of {stream}", values.len());
        self.wait_for(&what, |state| state.values(stream).len() >= values.len())
            .await;
        assert_eq!(self.values(stream), values);
    }

    /// Asserts that the pusher never violated the protocol, and left out no record.
    pub(crate) fn check(&self) {
        self.check_moves(&[]);
    }

    /// Asserts that the pusher never violated the protocol, and moved the position without records
    /// only between these pairs of offsets.
    pub(crate) fn check_moves(&self, moves: &[(u64, u64)]) {
        self.inspect(|state| {
            assert_eq!(state.violations, Vec::<String>::new());
            assert_eq!(state.moves, moves);
        });
    }
}

impl ApplicationState {
    pub(crate) fn values(&self, stream: &str) -> Vec<String> {
        let table = self
            .database
            .tables
            .get(stream)
            .cloned()
            .unwrap_or_default();
        table.into_iter().map(|(_, value)| value).collect()
    }

    pub(crate) fn offset(&self, stream: &str) -> Option<u64> {
        self.database
            .positions
            .get(stream)
            .map(|position| position.offset)
    }

    /// Checks that each cursor starts with the subscription, and returns the push without that prefix.
    /// The application has one subscription, so tests name a cursor `a#1/2`, as reports do.
    fn receive(&mut self, mut request: pb::PushRequest) -> pb::PushRequest {
        let prefix = format!("{}:", request.subscription);
        let shorten = |cursor: &str| cursor.strip_prefix(&prefix).unwrap().to_owned();
        let positions = request.positions.iter();
        request.positions = positions.map(|(name, at)| (shorten(name), *at)).collect();
        request.cursor = shorten(&request.cursor);
        self.timeouts_ms.insert(request.timeout_ms);
        if let Some(it) = request.erased {
            let ranges = self.erased.entry(request.cursor.clone()).or_default();
            ranges.insert((it.base_offset, it.next_offset));
        }
        request
    }

    fn fault_for(&self, request: &pb::PushRequest) -> Option<ApplicationFault> {
        let fault = self.faults.get(&request.cursor)?;
        let is_spared = matches!(fault, ApplicationFault::Locked(_)) && is_probe(request);
        (!is_spared).then(|| fault.clone())
    }

    /// Applies the position and the effects atomically, or not at all.
    fn transact(&mut self, request: &pb::PushRequest, batches: &[Batch], up_to: u64) -> PushResult {
        let ignores_cursor = self.mistake == Some(HandlerMistake::IgnoresCursor);
        let cursor = if ignores_cursor {
            &request.stream
        } else {
            &request.cursor
        };
        let stored = self.database.positions.get(cursor).copied();
        if stored != request.base {
            return PushResult::WrongOffset(pb::WrongOffset { stored });
        }
        for record in batches.iter().flat_map(Batch::iter) {
            let (offset, record) = record.unwrap();
            if offset.get() < up_to {
                let table = self
                    .database
                    .tables
                    .entry(request.stream.clone())
                    .or_default();
                table.push((offset.get(), value(&record)));
            }
        }
        let next = request.next.map(|next| pb::Position {
            offset: next.offset.min(up_to),
            ..next
        });
        if next == request.next && self.mistake.is_none() {
            self.database.positions.extend(request.positions.clone());
            self.splits += usize::from(request.positions.len() > 1);
        } else if self.mistake == Some(HandlerMistake::NeverInserts) {
            self.database
                .positions
                .insert(cursor.clone(), request.positions[cursor]);
        } else {
            self.database
                .positions
                .insert(cursor.clone(), next.unwrap());
        }
        PushResult::Accepted(pb::Accepted { next })
    }

    fn check_rules(&mut self, request: &pb::PushRequest, batches: &[Batch]) {
        if is_probe(request) {
            self.probes += 1;
            return;
        }
        let mut broken = Vec::new();
        let is_shard = request.cursor != request.stream;
        let may_have_gaps = is_shard || self.expects_erasures;
        let is_split = request.positions.len() > 1;
        let only_next = BTreeMap::from([(request.cursor.clone(), request.next.unwrap())]);
        if is_split && (request.next != request.base || !batches.is_empty()) {
            broken.push("a split that moves its position".to_owned());
        }
        if !is_split && request.positions != only_next {
            broken.push(format!("a push that stores {:?}", request.positions));
        }
        if is_exclusive(request) {
            let in_flight = self.in_flight.entry(request.cursor.clone()).or_default();
            *in_flight += 1;
            if *in_flight > 1 {
                broken.push("concurrent pushes of one cursor".to_owned());
            }
        }
        let bytes: usize = batches.iter().map(Batch::encoded_len).sum();
        if bytes > PUSH_BYTES_MAX && batches.len() > 1 {
            broken.push(format!("a push of {bytes} bytes"));
        }
        let next = request.next.unwrap().offset;
        let mut at = request.base.map_or(next, |base| base.offset);
        for batch in batches {
            let has_gap = batch.base_offset > Offset::new(at) && !may_have_gaps;
            if has_gap || batch.base_offset < Offset::new(at) || batch.verify().is_err() {
                broken.push(format!("a batch at {} after {at}", batch.base_offset));
            }
            at = batch.next_offset().get();
        }
        if may_have_gaps && request.omitted.is_none() {
            // The rest belongs to other shards, or is erased.
            at = at.max(next);
        }
        if (at != next && request.omitted.is_none())
            || (!batches.is_empty() && request.omitted.is_some())
        {
            broken.push(format!("a push to {next} that omits {:?}", request.omitted));
        }
        if batches.is_empty() && at != next {
            if !self.moves.contains(&(at, next)) {
                self.moves.push((at, next));
                self.omitted.extend(request.omitted);
            }
            at = next;
        }
        if at != next || request.stream_next_offset < next {
            broken.push(format!("a push that ends at {at} but has next = {next}"));
        }
        if request.base.is_none() && (is_shard || !batches.is_empty()) {
            broken.push("a first push with records, or for a shard".to_owned());
        }
        self.violations.extend(broken);
        let counts = if batches.is_empty() {
            &mut self.position_checks
        } else {
            &mut self.pushes
        };
        *counts.entry(request.cursor.clone()).or_default() += 1;
    }
}

fn offsets_of(batches: &[Batch]) -> Vec<u64> {
    batches
        .iter()
        .flat_map(Batch::iter)
        .map(|record| record.unwrap().0.get())
        .collect()
}

fn is_probe(request: &pb::PushRequest) -> bool {
    request.base.is_some_and(|base| base.offset == PROBE_OFFSET)
        && request.next == request.base
        && request.batches.is_empty()
}

/// Returns whether no other such push of the cursor may be in flight. Any worker may split a
/// position or take it into a new epoch.
fn is_exclusive(request: &pb::PushRequest) -> bool {
    let concerns_shards = request.cursor != request.stream || request.positions.len() > 1;
    let keeps_offset = request.base.map(|it| it.offset) == request.next.map(|it| it.offset);
    !(is_probe(request) || (concerns_shards && keeps_offset))
}

/// Counts a push as finished when dropped, even if the caller disconnected.
struct InFlightGuard(Arc<SharedState<ApplicationState>>, String);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.change(|state| {
            if let Some(in_flight) = state.in_flight.get_mut(&self.1) {
                *in_flight = in_flight.saturating_sub(1);
            }
        });
    }
}

impl FakeConsumerService {
    async fn work_on(&self, batches: &[Batch]) {
        let records: u32 = batches.iter().map(|batch| batch.record_count).sum();
        let time = self.0.change(|state| {
            state.pushed_records += records;
            state.time_per_record * records
        });
        if !time.is_zero() {
            sleep(time).await;
        }
    }
}

#[tonic::async_trait]
impl Consumer for FakeConsumerService {
    async fn push(
        &self,
        request: Request<pb::PushRequest>,
    ) -> Result<Response<pb::PushResponse>, Status> {
        let latency = LATENCY + self.0.lock().extra_latency;
        sleep(latency).await;
        let request = self.0.change(|state| state.receive(request.into_inner()));
        let batches: Vec<_> = request
            .batches
            .iter()
            .map(|bytes| Batch::decode(bytes.clone()).unwrap())
            .collect();
        let cursor = request.cursor.clone();
        let _in_flight =
            is_exclusive(&request).then(|| InFlightGuard(Arc::clone(&self.0), cursor.clone()));
        let fault = self.0.change(|state| {
            state.check_rules(&request, &batches);
            state.fault_for(&request)
        });
        self.work_on(&batches).await;
        let all = |state: &mut ApplicationState| state.transact(&request, &batches, u64::MAX);
        let offsets = offsets_of(&batches);
        let contains = |offset: &u64| offsets.binary_search(offset).is_ok();
        let reject = |offsets: &[u64]| match offsets.iter().copied().find(contains) {
            Some(offset) => PushResult::Rejected(pb::Rejected {
                offset,
                reason: "poison".to_owned(),
            }),
            None => self.0.change(all),
        };
        let result = match fault {
            Some(
                ApplicationFault::Hang
                | ApplicationFault::Gate(_)
                | ApplicationFault::RejectAfter(_)
                | ApplicationFault::HangAfterApply,
            ) if batches.is_empty() => Some(self.0.change(all)),
            Some(ApplicationFault::Partial(records)) => Some(self.0.change(|state| {
                let last = offsets.get(usize::try_from(records).unwrap() - 1);
                let up_to = last.map_or(u64::MAX, |last| last + 1);
                state.transact(&request, &batches, up_to)
            })),
            Some(ApplicationFault::NotReady(retry_after_ms)) => {
                Some(PushResult::NotReady(pb::NotReady { retry_after_ms }))
            }
            Some(ApplicationFault::Hang | ApplicationFault::HangAlways) => {
                std::future::pending().await
            }
            Some(ApplicationFault::HangAboveSize(records)) => {
                let pushed: u32 = batches.iter().map(|batch| batch.record_count).sum();
                if pushed > records {
                    std::future::pending::<()>().await;
                }
                Some(self.0.change(all))
            }
            Some(ApplicationFault::Gate(opened) | ApplicationFault::Locked(opened)) => {
                opened.cancelled().await;
                Some(self.0.change(all))
            }
            Some(ApplicationFault::HangAfterApply) => {
                self.0.change(all);
                std::future::pending().await
            }
            Some(ApplicationFault::RejectAfter(opened)) => {
                opened.cancelled().await;
                Some(reject(&offsets))
            }
            Some(ApplicationFault::RejectAt(offset)) => Some(reject(&[offset])),
            Some(ApplicationFault::RejectEach(offsets)) => Some(reject(&offsets)),
            Some(ApplicationFault::FailAt(offset)) if contains(&offset) => {
                return Err(Status::internal("injected"));
            }
            None | Some(ApplicationFault::FailAt(_)) => Some(self.0.change(all)),
            Some(ApplicationFault::RespondWith(result)) => *result,
            Some(ApplicationFault::FailAlways) => return Err(Status::internal("injected")),
        };
        Ok(Response::new(pb::PushResponse { result }))
    }
}

/// Asserts at compile time that the largest push fits a gRPC server with default settings.
const _: () = assert!(PUSH_BYTES_MAX < MESSAGE_BYTES_MAX);
