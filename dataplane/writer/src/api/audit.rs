//! Turns what happens on a connection into events of the audit log.
//!
//! Denials are taken from the responses, not from the permission checks. The checks stay pure, no
//! line is written under the lock on State, and a hidden stream takes as long as an absent one.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use pyramid_protocol::SpiffeId;
use pyramid_protocol::bounds::METHODS;
use pyramid_protocol::limits::{STREAM_NAME_BYTES_MAX, SUBSCRIPTION_STREAMS_MAX};
use pyramid_protocol::pb::v1::attach_response::Message;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason, Refusal};
use pyramid_runtime::audit::{AuditLog, Event, Outcome};
use pyramid_runtime::net::{Accept, AcceptedConnection, Peer};
use pyramid_runtime::text::truncate;
use sha2::{Digest as _, Sha256};
use tonic::Request;

use crate::log::raft::RaftPort;
use crate::memory::{MemoryAccount, MemoryReservation};
use crate::pool::Pool;

const APPEND: &str = "Writer/Append";
const READ: &str = "Writer/Read";
const WATCH: &str = "Writer/Watch";
const ATTACH: &str = "Writer/Attach";

/// The number of first reads, appends and stored positions that a connection remembers, in 8 bytes
/// each. Further streams are logged for each call.
const USES_MAX: usize = 2 * SUBSCRIPTION_STREAMS_MAX;

/// The number of those that the charge of the connection itself covers.
const INCLUDED_USES_MAX: usize = 128;

/// The audit log of one connection. Requests carry it as an extension.
#[derive(Clone)]
pub(super) struct ConnectionAudit(Arc<Connection>);

struct Connection {
    log: AuditLog,
    peer: Peer,
    account: MemoryAccount,
    uses: Mutex<StreamUses>,
}

#[derive(Default)]
struct StreamUses {
    /// The sorted values of [`StreamUse::key`].
    keys: Vec<u64>,
    /// The charge for each doubling of `keys` beyond [`INCLUDED_USES_MAX`].
    reservations: Vec<MemoryReservation>,
}

/// What a connection has done with a stream.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamUse {
    Read,
    Append,
    Store,
}

impl StreamUse {
    /// Combines the use with the id of a stream, or with a [`position_id`].
    fn key(self, id: u64) -> u64 {
        (id << 2) | self as u64
    }
}

/// Identifies the subscription and the stream of an event.
fn position_id(event: &Event) -> u64 {
    let names = [&event.subscription, &event.stream].map(|it| it.as_deref().unwrap_or_default());
    let digest = Sha256::digest(names.join("\0"));
    digest.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

/// A change that is logged when this value is dropped. A client that cancels its call does not stop a
/// command that is already proposed, so the outcome is unknown until [`PendingChange::finish`].
pub(super) struct PendingChange {
    audit: ConnectionAudit,
    event: Event,
}

impl ConnectionAudit {
    pub(super) fn new(log: AuditLog, peer: Peer, account: MemoryAccount) -> Self {
        Self(Arc::new(Connection {
            log,
            peer,
            account,
            uses: Mutex::default(),
        }))
    }

    /// Returns the log of the connection that carried a request. No call is served without one.
    pub(super) fn of<T>(request: &Request<T>) -> Result<Self, Refusal> {
        let audit = request.extensions().get::<Self>().cloned();
        audit.ok_or_else(|| Refusal::new(Reason::Internal, "the call has no audit log attached"))
    }

    fn record(&self, event: &Event) {
        self.0.log.record(&self.0.peer, event);
    }

    /// Returns whether a refusal is a denial. The `Writer` service hides what an identity may not see.
    fn is_denial(&self, action: &str, reason: Reason) -> bool {
        let may_be_hidden = self.0.peer.identity.is_some() && action.starts_with("Writer/");
        matches!(reason, Reason::Denied | Reason::StaleTerm)
            || (reason == Reason::NotFound && may_be_hidden)
    }

    /// Logs a refusal if it is a denial.
    pub(super) fn refused(&self, event: Event, reason: Reason) {
        if self.is_denial(event.action, reason) {
            self.record(&event.denied(reason.as_str_name()));
        }
    }

    /// Logs a denial on the Admin port, which happens before the request is read.
    pub(super) fn admin_refused(&self, path: &str, reason: Reason) {
        let known = METHODS.iter().map(|it| it.0).find(|it| *it == path);
        let action = known.and_then(|it| it.strip_prefix("/pyramid.v1."));
        self.refused(Event::new(action.unwrap_or("Admin")), reason);
    }

    pub(super) fn start_change(&self, mut event: Event) -> PendingChange {
        event.outcome = Outcome::Unknown;
        PendingChange {
            audit: self.clone(),
            event,
        }
    }

    /// Remembers the use of a stream if the tenant has the memory, and returns whether it is new.
    fn insert_use(&self, id: u64, kind: StreamUse) -> bool {
        let key = kind.key(id);
        let mut uses = self.0.uses.lock();
        let Err(index) = uses.keys.binary_search(&key) else {
            return false;
        };
        let len = uses.keys.len();
        if len == USES_MAX {
            return true;
        }
        if len >= INCLUDED_USES_MAX && len.is_power_of_two() {
            let pool = if kind == StreamUse::Read {
                Pool::Reads
            } else {
                Pool::Calls
            };
            let Ok(reservation) = self.0.account.reserve(pool, len * size_of::<u64>()) else {
                return true;
            };
            uses.reservations.push(reservation);
            uses.keys.reserve_exact(len);
        }
        uses.keys.insert(index, key);
        true
    }

    /// Returns whether the connection has stored a position of the event's subscription and stream.
    pub(super) fn has_stored(&self, event: &Event) -> bool {
        let key = StreamUse::Store.key(position_id(event));
        self.0.uses.lock().keys.binary_search(&key).is_ok()
    }

    pub(super) fn remember_store(&self, event: &Event) {
        self.insert_use(position_id(event), StreamUse::Store);
    }

    /// Logs the connection's first append to a stream. A session calls this once for each stream.
    pub(super) fn append_allowed(&self, stream: &str, stream_id: u64) {
        if self.insert_use(stream_id, StreamUse::Append) {
            self.record(&Event::new(APPEND).stream(stream));
        }
    }

    /// Logs a denied append. `is_early` means that the session itself has refused it. The session
    /// reports the producer of another identity as unknown.
    pub(super) fn append_refused(&self, stream: &str, reason: Reason, is_early: bool) {
        if self.is_denial(APPEND, reason) || (is_early && reason == Reason::UnknownProducer) {
            let event = Event::new(APPEND).stream(stream);
            self.record(&event.denied(reason.as_str_name()));
        }
    }

    /// Returns the function that must see each response of a read before it is sent.
    pub(super) fn read_observer(self, stream: &str) -> impl Fn(&pb::ReadResponse) + use<> {
        let stream = truncate(stream, STREAM_NAME_BYTES_MAX).to_owned();
        move |response: &pb::ReadResponse| {
            let event = || Event::new(READ).stream(&stream);
            if let Some(Item::Refused(refusal)) = &response.item {
                self.refused(event(), refusal.reason());
            } else if let Some(Item::Start(start)) = &response.item
                && let Some(position) = start.position
                && self.insert_use(position.stream_id, StreamUse::Read)
            {
                self.record(&event().detail("offset", position.offset));
            }
        }
    }

    /// Logs the streams that a watch reports as nonexistent.
    pub(super) fn observe_watch(&self, response: &pb::WatchResponse) {
        for hidden in response.streams.iter().filter(|it| it.next.is_none()) {
            self.refused(Event::new(WATCH).stream(&hidden.stream), Reason::NotFound);
        }
    }

    /// Logs a denied subscription, and the streams that an assignment reports as nonexistent.
    pub(super) fn observe_attach(&self, response: &pb::AttachResponse) {
        match &response.message {
            // Only the message names the subscription, because a large hello is refused undecoded.
            Some(Message::Refused(refusal)) => {
                let event = Event::new(ATTACH).text("message", &refusal.message);
                self.refused(event, refusal.reason());
            }
            Some(Message::Assignment(assignment)) => {
                let shards = assignment.streams.chunk_by(|a, b| a.stream == b.stream);
                let streams = shards.filter_map(<[_]>::first);
                for hidden in streams.filter(|it| it.stream_id.is_none()) {
                    self.refused(Event::new(ATTACH).stream(&hidden.stream), Reason::NotFound);
                }
            }
            Some(Message::Leases(_) | Message::Erasures(_)) | None => {}
        }
    }
}

impl PendingChange {
    /// Changes the arguments that [`Self::finish`] logs.
    pub(super) fn replace(&mut self, event: Event) {
        self.event.details = event.details;
    }

    /// Logs the outcome. The message of a refusal is left out, because it can quote the request.
    pub(super) fn finish(mut self, refusal: Option<&Refusal>) {
        self.event.refusal = refusal.map(|it| it.reason().as_str_name());
        self.event.outcome = match refusal {
            None => Outcome::Ok,
            Some(it) if self.audit.is_denial(self.event.action, it.reason()) => Outcome::Denied,
            Some(it) if it.effect() == Effect::NoEffect => Outcome::Failed,
            Some(_) => Outcome::Unknown,
        };
    }
}

impl Drop for PendingChange {
    fn drop(&mut self) {
        self.audit.record(&self.event);
    }
}

/// Makes the Raft port log each connection of another identity, all of whose calls it denies.
pub(crate) fn audit_raft_port(mut port: RaftPort, log: AuditLog) -> RaftPort {
    port.accept = Arc::new(RaftAccept {
        accept: port.accept,
        identity: port.identity.clone(),
        log,
    });
    port
}

struct RaftAccept {
    accept: Arc<dyn Accept>,
    identity: Option<SpiffeId>,
    log: AuditLog,
}

#[tonic::async_trait]
impl Accept for RaftAccept {
    async fn accept(&self) -> io::Result<AcceptedConnection> {
        let accepted = self.accept.accept().await?;
        if accepted.peer().identity != self.identity {
            let event = Event::new("Raft").denied(Reason::Denied.as_str_name());
            self.log.record(accepted.peer(), &event);
        }
        Ok(accepted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::{ClientMemory, MemoryShares};

    /// Returns the log of a connection whose reads may use `reads` bytes.
    fn connect(log: AuditLog, reads: u64) -> (ConnectionAudit, Arc<ClientMemory>) {
        let shares = MemoryShares {
            reads,
            ..MemoryShares::of(0)
        };
        let memory = ClientMemory::new(&shares, 1, Arc::default());
        let account = memory.account(&Peer::default());
        (ConnectionAudit::new(log, Peer::default(), account), memory)
    }

    #[test]
    fn streams_beyond_the_limit_or_the_share_are_logged_again() {
        for (pool_bytes, count) in [(1 << 20, USES_MAX), (1_000, INCLUDED_USES_MAX)] {
            let (audit, memory) = connect(AuditLog::default(), pool_bytes);
            let last = count as u64;
            assert!((1..=last + 1).all(|id| audit.insert_use(id, StreamUse::Read)));
            assert!(!audit.insert_use(last, StreamUse::Read));
            assert!(audit.insert_use(last + 1, StreamUse::Read));
            assert_eq!(memory.used(Pool::Reads).0, 8 * (count - INCLUDED_USES_MAX));
            drop(audit);
            assert_eq!(memory.used(Pool::Reads).0, 0);
        }
    }

    #[test]
    fn cancelled_or_uncertain_change_is_logged_as_unknown() {
        let outcomes = Arc::new(Mutex::new(Vec::new()));
        let sink = Arc::clone(&outcomes);
        let log = AuditLog::with_sink(move |_, event| sink.lock().push(event.outcome));
        let (audit, _) = connect(log, 0);
        drop(audit.start_change(Event::new("a")));
        let refusal = Refusal::unknown(Reason::NotLeader, "deposed");
        audit.start_change(Event::new("a")).finish(Some(&refusal));
        assert_eq!(*outcomes.lock(), [Outcome::Unknown; 2]);
    }
}
