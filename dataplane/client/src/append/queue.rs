//! The ordered queue of unacknowledged appends. It decides which appends fail and which are resent
//! when a connection ends, and performs no I/O.

use std::collections::{HashMap, HashSet, VecDeque};
use std::fmt;
use std::time::Duration;

use pyramid_protocol::limits::PRODUCER_BATCHES_MAX;
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason, Refusal};
use pyramid_protocol::refusal::may_succeed_later;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use crate::append::coalesce;

/// The outcome of an append: its offsets, or a refusal with the reason and the effect.
pub type AppendResult = Result<pb::Appended, Refusal>;

/// Follows one append, whether or not its caller polls the result. It is dropped without a result
/// if the append is abandoned.
pub trait AppendObserver: fmt::Debug + Send + Sync {
    /// Called when the append has to be sent on a new call because of `cause`.
    fn on_retry(&self, cause: &Refusal);

    /// Called when the append completes.
    fn on_result(&self, result: &AppendResult);
}

/// An unacknowledged append.
#[derive(Debug)]
pub(crate) struct UnackedAppend {
    request: pb::AppendRequest,
    result: oneshot::Sender<AppendResult>,
    deadline: Instant,
    /// Whether it was in flight when an earlier connection ended, and so may have been written.
    may_be_written: bool,
    /// The number of its records, if it may be merged with other appends.
    mergeable_count: Option<u32>,
    observer: Option<Box<dyn AppendObserver>>,
    // The permits hold the session's capacity until the append completes.
    _permits: [OwnedSemaphorePermit; 2],
}

impl UnackedAppend {
    pub(crate) fn new(
        request: pb::AppendRequest,
        result: oneshot::Sender<AppendResult>,
        deadline: Instant,
        permits: [OwnedSemaphorePermit; 2],
        observer: Option<Box<dyn AppendObserver>>,
    ) -> Self {
        Self {
            request,
            result,
            deadline,
            may_be_written: false,
            mergeable_count: None,
            observer,
            _permits: permits,
        }
    }

    /// Lets the append share a request with its neighbours, if it is suitable.
    pub(crate) fn allow_merging(&mut self) {
        self.mergeable_count = coalesce::mergeable_count(&self.request);
    }

    /// Completes the append. `NO_EFFECT` only describes the last attempt, so the effect becomes
    /// `UNKNOWN_OUTCOME` if an earlier attempt may have been written.
    fn complete(self, result: AppendResult) {
        let result = result.map_err(|refusal| {
            let effect = if self.may_be_written {
                Effect::Unknown
            } else {
                refusal.effect()
            };
            let refusal = Refusal {
                effect: effect.into(),
                ..refusal
            };
            refusal.for_append(self.request.producer.is_some())
        });
        if let Some(observer) = &self.observer {
            observer.on_result(&result);
        }
        // The caller may have dropped its `PendingAppend`.
        drop(self.result.send(result));
    }
}

/// The unacknowledged appends of a session. Those in flight on the current connection come first.
#[derive(Debug, Default)]
pub(crate) struct AppendQueue {
    may_resend: bool,
    entries: VecDeque<UnackedAppend>,
    /// The number of `entries` that were handed to the current connection.
    sent: usize,
    sent_with_producer: usize,
    /// The number of appends in each request that is in flight, oldest first.
    request_lens: VecDeque<usize>,
    /// Appends that were refused on the current connection and will be resent on the next, in
    /// order.
    resend: VecDeque<UnackedAppend>,
    /// The streams in `resend`. Their appends are also resent after `SESSION_BROKEN`.
    retrying_streams: HashSet<String>,
    /// Streams with a failed append. The session sends nothing more to them.
    broken_streams: HashSet<String>,
    /// A lower bound on the deadlines of `entries`, set by the latest successful append.
    deadline_min: Option<Instant>,
    /// The value of `deadline_min` at the latest success of each stream. It also covers refused
    /// appends, so that a stream that is slowed down does not time out while it makes progress.
    stream_deadlines: HashMap<String, Instant>,
}

impl AppendQueue {
    pub(crate) fn new(may_resend: bool) -> Self {
        Self {
            may_resend,
            ..Self::default()
        }
    }

    pub(crate) fn push(&mut self, entry: UnackedAppend) {
        if self.broken_streams.contains(&entry.request.stream) {
            entry.complete(Err(session_broken()));
        } else {
            self.entries.push_back(entry);
        }
    }

    /// Returns whether all appends have completed.
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.resend.is_empty()
    }

    /// Returns the number of appends in flight.
    pub(crate) fn sent(&self) -> usize {
        self.sent
    }

    /// Returns whether a refused append must be resent on a new connection before any others.
    pub(crate) fn needs_new_connection(&self) -> bool {
        !self.resend.is_empty()
    }

    /// Returns the deadline of the first append. Refused appends are ignored: they wait for the
    /// in-flight appends, whose effect would become unknown if the connection were closed.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.entries
            .front()
            .map(|entry| effective_deadline(entry.deadline, self.deadline_min))
    }

    /// Extends the deadline of all appends that were not refused to at least `until`.
    pub(crate) fn extend_deadlines(&mut self, until: Instant) {
        self.deadline_min = Some(until);
    }

    /// Returns the next append, if it may be sent now. In-flight producer appends are limited to
    /// the number that the Writer remembers, because it refuses to acknowledge an older one again.
    pub(crate) fn next_to_send(&self) -> Option<&pb::AppendRequest> {
        let request = &self.entries.get(self.sent)?.request;
        let full = request.producer.is_some() && self.sent_with_producer >= PRODUCER_BATCHES_MAX;
        (!full && !self.needs_new_connection()).then_some(request)
    }

    /// Returns the next request, whose appends are in flight from now on.
    pub(crate) fn start_request(&mut self) -> Option<pb::AppendRequest> {
        let next = self.next_to_send()?;
        let unsent = self.entries.range(self.sent..);
        let mergeable = unsent.map_while(|it| Some((&it.request, it.mergeable_count?)));
        let (request, len) = coalesce::merge(mergeable).unwrap_or_else(|| (next.clone(), 1));
        self.sent += len;
        self.sent_with_producer += usize::from(request.producer.is_some());
        self.request_lens.push_back(len);
        Some(request)
    }

    /// Applies a response to the oldest in-flight request. Returns false if none is in flight.
    pub(crate) fn handle_response(&mut self, mut result: AppendResult) -> bool {
        let Some(len) = self.request_lens.pop_front() else {
            return false;
        };
        for _ in 1..len {
            let count = self.entries.front().and_then(|it| it.mergeable_count);
            let count = count.expect("a merged append has a count");
            self.resolve_oldest(match &mut result {
                Ok(merged) => Ok(coalesce::split_off(merged, count)),
                Err(refusal) => Err(refusal.clone()),
            });
        }
        self.resolve_oldest(result);
        true
    }

    /// Completes the oldest in-flight append, or sets it aside to be resent.
    fn resolve_oldest(&mut self, result: AppendResult) {
        let Some(mut entry) = self.entries.pop_front() else {
            return;
        };
        self.sent -= 1;
        self.sent_with_producer -= usize::from(entry.request.producer.is_some());
        match result {
            Ok(appended) => {
                if self.is_empty() {
                    self.stream_deadlines.clear();
                } else if let Some(until) = self.deadline_min {
                    self.stream_deadlines
                        .insert(std::mem::take(&mut entry.request.stream), until);
                }
                entry.complete(Ok(appended));
            }
            Err(refusal) if self.is_retryable(&entry, &refusal) => {
                self.retrying_streams.insert(entry.request.stream.clone());
                let maybe_written = refusal.effect() != Effect::NoEffect;
                let extended = self.stream_deadlines.get(&entry.request.stream).copied();
                self.resend.push_back(UnackedAppend {
                    deadline: effective_deadline(entry.deadline, extended),
                    may_be_written: entry.may_be_written || maybe_written,
                    // A Writer that is short of room may still have enough for one append.
                    mergeable_count: None,
                    ..entry
                });
            }
            Err(refusal) => {
                self.broken_streams.insert(entry.request.stream.clone());
                entry.complete(Err(refusal));
                self.drop_unsent_of_broken_streams();
            }
        }
    }

    /// Returns whether the append should be resent after this refusal.
    fn is_retryable(&self, entry: &UnackedAppend, refusal: &Refusal) -> bool {
        let is_safe = refusal.effect() == Effect::NoEffect || entry.request.producer.is_some();
        if !self.may_resend || !is_safe {
            return false;
        }
        if refusal.reason() == Reason::SessionBroken {
            return self.retrying_streams.contains(&entry.request.stream);
        }
        // Only a newer Writer knows this reason.
        if refusal.reason() == Reason::Unspecified {
            return refusal.retry;
        }
        // This includes a stale revision, because a new connection is a new session for the Writer.
        may_succeed_later(refusal.reason())
    }

    fn drop_unsent_of_broken_streams(&mut self) {
        let unsent = self.entries.split_off(self.sent);
        for entry in unsent {
            self.push(entry);
        }
    }

    /// Handles the end of a connection. The Writer may still write the first `taken` in-flight
    /// requests, but not the others. Appends that do not fail here are resent in their original
    /// order.
    pub(crate) fn handle_disconnect(&mut self, taken: usize, now: Instant, cause: &Refusal) {
        let resend = std::mem::take(&mut self.resend);
        let taken = resend.len() + self.request_lens.drain(..).take(taken).sum::<usize>();
        let refused = resend.len();
        let entries = resend.into_iter().chain(std::mem::take(&mut self.entries));
        let mut kept = VecDeque::new();
        let answered_at = now + Duration::from_millis(cause.resend_wait_ms.into());
        for (index, mut entry) in entries.enumerate() {
            let extended = self.deadline_min.filter(|_| index >= refused);
            let interrupted = (refused..taken).contains(&index);
            entry.may_be_written |= interrupted;
            let stream = &entry.request.stream;
            if self.may_resend && self.broken_streams.contains(stream) {
                entry.complete(Err(session_broken()));
            } else if interrupted && entry.request.producer.is_none() {
                self.broken_streams.insert(stream.clone());
                let cause = &cause.message;
                let message = format!(
                    "connection lost while the append was in flight ({cause}); check the end of \
                     the stream to see whether it was written"
                );
                entry.complete(Err(Refusal::unknown(Reason::Unavailable, message)));
            } else if !self.may_resend {
                self.broken_streams.insert(stream.clone());
                entry.complete(Err(Refusal {
                    effect: Effect::NoEffect.into(),
                    retry: true,
                    ..cause.clone()
                }));
            } else if effective_deadline(entry.deadline, extended) <= answered_at {
                self.broken_streams.insert(stream.clone());
                let message = format!("append timed out: {}", cause.message);
                entry.complete(Err(Refusal::new(cause.reason(), message)));
            } else {
                if let Some(observer) = &entry.observer {
                    observer.on_retry(cause);
                }
                kept.push_back(entry);
            }
        }
        self.entries = kept;
        self.sent = 0;
        self.sent_with_producer = 0;
        self.retrying_streams.clear();
    }
}

fn effective_deadline(deadline: Instant, extended: Option<Instant>) -> Instant {
    extended.map_or(deadline, |extended| deadline.max(extended))
}

fn session_broken() -> Refusal {
    Refusal::new(
        Reason::SessionBroken,
        "an earlier append to this stream failed in this session; start a new session",
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pyramid_protocol::Records;
    use tokio::sync::{Semaphore, oneshot};

    use super::*;

    type ResultReceiver = oneshot::Receiver<AppendResult>;

    /// Creates a queue of appends. Those with an upper-case stream name have a producer.
    fn queue_of(streams: &[&str]) -> (AppendQueue, Vec<ResultReceiver>) {
        let mut queue = AppendQueue::new(true);
        let callers = streams
            .iter()
            .map(|stream| push(&mut queue, stream))
            .collect();
        (queue, callers)
    }

    fn push(queue: &mut AppendQueue, stream: &str) -> ResultReceiver {
        let (result, callers) = oneshot::channel();
        let producer = stream
            .starts_with(char::is_uppercase)
            .then_some(pb::Producer {
                id: 1,
                instance: 1,
                sequence: 0,
            });
        let request = pb::AppendRequest {
            stream: stream.to_lowercase(),
            producer,
            ..Records::from_values(["x", "y"]).unwrap().request("")
        };
        let slots = Arc::new(Semaphore::new(2));
        let permit = || Arc::clone(&slots).try_acquire_owned().unwrap();
        let deadline = Instant::now() + Duration::from_secs(9);
        queue.push(UnackedAppend::new(
            request,
            result,
            deadline,
            [permit(), permit()],
            None,
        ));
        callers
    }

    fn send_all(queue: &mut AppendQueue) -> usize {
        let mut sent = 0;
        while queue.next_to_send().is_some() {
            queue.start_request();
            sent += 1;
        }
        sent
    }

    /// Returns the reason and effect of each failed append, and `None` for the others.
    fn failures(callers: &mut [ResultReceiver]) -> Vec<Option<(Reason, Effect)>> {
        callers
            .iter_mut()
            .map(|callers| {
                let refusal = callers.try_recv().ok()?.err()?;
                Some((refusal.reason(), refusal.effect()))
            })
            .collect()
    }

    fn refuse(queue: &mut AppendQueue, reason: Reason) {
        assert!(queue.handle_response(Err(Refusal::new(reason, "test"))));
    }

    const SESSION_BROKEN: Option<(Reason, Effect)> =
        Some((Reason::SessionBroken, Effect::NoEffect));
    const UNKNOWN_OUTCOME: Option<(Reason, Effect)> = Some((Reason::Unavailable, Effect::Unknown));

    fn wal_full() -> Refusal {
        Refusal::new(Reason::WalFull, "test")
    }

    fn merging_queue_of(streams: &[&str]) -> (AppendQueue, Vec<ResultReceiver>) {
        let (mut queue, callers) = queue_of(streams);
        for entry in &mut queue.entries {
            entry.allow_merging();
        }
        (queue, callers)
    }

    #[tokio::test(start_paused = true)]
    async fn merged_appends_get_their_own_offsets() {
        let (mut queue, mut callers) = merging_queue_of(&["a", "a", "a", "A", "a"]);
        assert_eq!(send_all(&mut queue), 3);
        let appended = |first, next| pb::Appended {
            first_offset: Some(first),
            next_offset: Some(next),
            epoch: 3,
            ..pb::Appended::default()
        };
        assert!(queue.handle_response(Ok(appended(10, 16))));
        let results: Vec<_> = callers
            .iter_mut()
            .flat_map(ResultReceiver::try_recv)
            .collect();
        assert_eq!(results, [10, 12, 14].map(|it| Ok(appended(it, it + 2))));
    }

    #[tokio::test(start_paused = true)]
    async fn refused_request_is_resent_as_single_appends() {
        let (mut queue, _callers) = merging_queue_of(&["a", "a", "a"]);
        assert_eq!(send_all(&mut queue), 1);
        refuse(&mut queue, Reason::WalFull);
        queue.handle_disconnect(0, Instant::now(), &wal_full());
        assert_eq!(send_all(&mut queue), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_appends_of_a_lost_request_are_unknown() {
        let (mut queue, mut callers) = merging_queue_of(&["a", "a", "b", "a"]);
        queue.may_resend = false;
        assert_eq!(send_all(&mut queue), 3);
        let lost = Refusal::unknown(Reason::Unavailable, "test");
        queue.handle_disconnect(1, Instant::now(), &lost);
        let unwritten = Some((Reason::Unavailable, Effect::NoEffect));
        assert_eq!(
            failures(&mut callers),
            [UNKNOWN_OUTCOME, UNKNOWN_OUTCOME, unwritten, unwritten]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn producer_appends_in_flight_are_limited() {
        let (mut queue, _callers) = queue_of(&["A"; PRODUCER_BATCHES_MAX + 1]);
        assert_eq!(send_all(&mut queue), PRODUCER_BATCHES_MAX);
        assert!(queue.handle_response(Ok(pb::Appended::default())));
        assert_eq!(send_all(&mut queue), 1);
        let (mut queue, _callers) = queue_of(&["a"; PRODUCER_BATCHES_MAX + 1]);
        assert_eq!(send_all(&mut queue), PRODUCER_BATCHES_MAX + 1);
    }

    #[tokio::test(start_paused = true)]
    async fn disconnect_fails_only_sent_appends_without_producer() {
        let (mut queue, mut callers) = queue_of(&["a", "B", "c", "d"]);
        send_all(&mut queue);
        queue.handle_disconnect(3, Instant::now(), &wal_full());
        assert_eq!(
            failures(&mut callers),
            [UNKNOWN_OUTCOME, None, UNKNOWN_OUTCOME, None]
        );
        assert_eq!(queue.next_to_send().unwrap().stream, "b");
        assert_eq!(send_all(&mut queue), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_reason_is_retried_if_the_refusal_allows_it() {
        for (retry, failure) in [
            (true, None),
            (false, Some((Reason::Unspecified, Effect::NoEffect))),
        ] {
            let (mut queue, mut callers) = queue_of(&["a"]);
            send_all(&mut queue);
            assert!(queue.handle_response(Err(Refusal {
                reason: 999,
                retry,
                ..wal_full()
            })));
            assert_eq!(failures(&mut callers), [failure]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lost_append_breaks_its_stream() {
        let (mut queue, mut callers) = queue_of(&["a", "a", "A", "b"]);
        queue.start_request();
        queue.handle_disconnect(1, Instant::now(), &wal_full());
        assert_eq!(
            failures(&mut callers),
            [UNKNOWN_OUTCOME, SESSION_BROKEN, SESSION_BROKEN, None]
        );
        let mut later = [push(&mut queue, "a"), push(&mut queue, "b")];
        assert_eq!(failures(&mut later), [SESSION_BROKEN, None]);
    }

    #[tokio::test(start_paused = true)]
    async fn uncertain_append_never_reports_no_effect() {
        let (mut queue, mut callers) = queue_of(&["A", "A"]);
        send_all(&mut queue);
        queue.handle_disconnect(2, Instant::now(), &wal_full());
        send_all(&mut queue);
        refuse(&mut queue, Reason::ProducerFenced);
        refuse(&mut queue, Reason::SessionBroken);
        assert_eq!(
            failures(&mut callers),
            [
                Some((Reason::ProducerFenced, Effect::Unknown)),
                Some((Reason::SessionBroken, Effect::Unknown))
            ]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn transiently_refused_appends_are_resent_first() {
        let (mut queue, mut callers) = queue_of(&["a", "b", "a", "a"]);
        for _ in 0..3 {
            queue.start_request();
        }
        refuse(&mut queue, Reason::Unavailable);
        assert!(queue.needs_new_connection() && queue.next_to_send().is_none());
        assert!(queue.handle_response(Ok(pb::Appended::default())));
        refuse(&mut queue, Reason::SessionBroken);
        assert_eq!(queue.sent(), 0);
        queue.handle_disconnect(0, Instant::now(), &wal_full());
        assert_eq!(send_all(&mut queue), 3);
        assert_eq!(failures(&mut callers), [None, None, None, None]);
    }

    #[tokio::test(start_paused = true)]
    async fn permanent_refusal_is_not_retried() {
        let (mut queue, mut callers) = queue_of(&["a", "a", "a", "b"]);
        queue.start_request();
        queue.start_request();
        refuse(&mut queue, Reason::WrongOffset);
        refuse(&mut queue, Reason::SessionBroken);
        let wrong = Some((Reason::WrongOffset, Effect::NoEffect));
        assert_eq!(
            failures(&mut callers),
            [wrong, SESSION_BROKEN, SESSION_BROKEN, None]
        );
        assert!(!queue.needs_new_connection());
        assert_eq!(queue.next_to_send().unwrap().stream, "b");
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_reports_the_last_reason_and_effect() {
        let (mut queue, mut callers) = queue_of(&["A", "b", "A"]);
        let later = queue.deadline().unwrap();
        queue.start_request();
        queue.handle_disconnect(1, later - Duration::from_millis(1), &wal_full());
        assert_eq!(failures(&mut callers), [None, None, None]);
        queue.handle_disconnect(0, later + Duration::from_millis(100), &wal_full());
        // The timeout reports the reason that kept the append from being written.
        let full = |effect| Some((Reason::WalFull, effect));
        assert_eq!(
            failures(&mut callers),
            [
                full(Effect::Unknown),
                full(Effect::NoEffect),
                SESSION_BROKEN
            ]
        );
        assert!(queue.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn unsolicited_response_is_detected() {
        let (mut queue, _callers) = queue_of(&["a"]);
        assert!(!queue.handle_response(Ok(pb::Appended::default())));
        queue.start_request();
        assert!(queue.handle_response(Ok(pb::Appended::default())));
    }

    #[tokio::test(start_paused = true)]
    async fn success_extends_deadlines_of_unrefused_appends() {
        let (mut queue, mut callers) = queue_of(&["a", "b"]);
        send_all(&mut queue);
        let first = queue.deadline().unwrap();
        let extended = first + Duration::from_secs(5);
        queue.extend_deadlines(extended);
        assert_eq!(queue.deadline(), Some(extended));
        refuse(&mut queue, Reason::WalFull);
        assert_eq!(
            queue.deadline(),
            Some(extended),
            "another append is in flight"
        );
        queue.handle_disconnect(0, first + Duration::from_secs(1), &wal_full());
        assert_eq!(
            failures(&mut callers),
            [Some((Reason::WalFull, Effect::NoEffect)), None]
        );
        assert_eq!(queue.deadline(), Some(extended));
    }

    #[tokio::test(start_paused = true)]
    async fn append_is_not_resent_without_time_for_its_response() {
        let (mut queue, mut callers) = queue_of(&["a"]);
        let slowed = |resend_wait_ms| Refusal {
            resend_wait_ms,
            ..wal_full()
        };
        queue.handle_disconnect(0, Instant::now(), &slowed(8_999));
        assert_eq!(failures(&mut callers), [None]);
        queue.handle_disconnect(0, Instant::now(), &slowed(9_000));
        assert_eq!(
            failures(&mut callers),
            [Some((Reason::WalFull, Effect::NoEffect))]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn success_extends_refused_appends_of_its_own_stream() {
        let (mut queue, mut callers) = queue_of(&["a", "a", "b"]);
        send_all(&mut queue);
        let first = queue.deadline().unwrap();
        queue.extend_deadlines(first + Duration::from_secs(5));
        assert!(queue.handle_response(Ok(pb::Appended::default())));
        refuse(&mut queue, Reason::WalFull);
        refuse(&mut queue, Reason::WalFull);
        queue.handle_disconnect(0, first, &wal_full());
        assert_eq!(
            failures(&mut callers),
            [None, None, Some((Reason::WalFull, Effect::NoEffect))]
        );
    }
}
