//! [`Queue`]: collects the requests of the senders, so that one call answers many streams. This module
//! performs no I/O.
//!
//! A request can wait for rows. It then stays in the queue over several calls, each of which waits
//! inside the database, until its stream has rows or its time is over.

use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tokio_postgres::SimpleQueryRow;

use crate::budget::Work;
use crate::problem::Problem;

/// The longest wait of one call, which holds a snapshot and a pooler's connection.
const WAIT_MAX: Duration = Duration::from_millis(100);
/// A sender that has got its answer soon needs the connection again. While it is away, a call waits
/// only for a part of the time since that answer, and at least for `WAIT_MIN`.
const WAIT_MIN: Duration = Duration::from_millis(2);
const ABSENCE_DIVISOR: u32 = 4;

/// The time between two checks for rows is a part of the time since the last batch, within limits.
const QUIET_TIME_DIVISOR: u32 = 20;
const STEP_MIN: Duration = Duration::from_millis(1);
const STEP_MAX: Duration = Duration::from_millis(5);
/// A check takes longer with each stream, so the step is at least this long for each.
const STEP_PER_STREAM: Duration = Duration::from_micros(125);

/// Shortens a wait for rows, so that the connection is free when the eraser is expected. While the eraser
/// stays away, the waits double. Short waits cost budget, which the eraser's own calls would then lack.
pub(super) fn limit_for_eraser(wait: Duration, expected_at: Instant, now: Instant) -> Duration {
    let distance = expected_at.max(now) - expected_at.min(now);
    wait.min(distance.max(WAIT_MIN))
}

/// A request about one stream.
pub(super) trait Request: Sized + Send + Sync {
    type Answer: Send;
    /// The SQL function for a group, without `pyramid_outbox_`.
    const FUNCTION: &'static str;

    fn arguments(group: &Group<Self>) -> String;

    /// Returns the answer in a row of the result, and the useful work for which that row stands.
    fn parse(
        &self,
        stream: &str,
        row: &SimpleQueryRow,
        schema: &str,
    ) -> Result<(Self::Answer, Work), Problem>;
}

/// A request without an answer.
pub(super) struct Pending<R: Request> {
    pub(super) stream: String,
    pub(super) request: R,
    pub(super) waits_until: Option<Instant>,
    reply: oneshot::Sender<Result<Option<R::Answer>, Problem>>,
}

/// The requests of one call, sorted by stream.
pub(super) struct Group<R: Request> {
    pub(super) requests: Vec<Pending<R>>,
    /// How long the call may wait for rows, and how often it checks for them.
    pub(super) wait: Duration,
    pub(super) step: Duration,
}

impl<R: Request> Group<R> {
    /// Returns a group for each request. None of these groups waits.
    pub(super) fn split(self) -> impl Iterator<Item = Self> {
        self.requests.into_iter().map(|it| Self {
            requests: vec![it],
            wait: Duration::ZERO,
            step: STEP_MIN,
        })
    }
}

/// The result of a call for a group.
pub(super) struct Answers<R: Request> {
    pub(super) by_index: BTreeMap<usize, Result<R::Answer, Problem>>,
    /// Whether the call has left out the requests after the last answer.
    pub(super) is_cut_short: bool,
}

/// The pending requests of one kind. Each stream has at most one.
pub(super) struct Queue<R: Request> {
    state: Mutex<State<R>>,
    wake: Notify,
}

struct State<R: Request> {
    pending: BTreeMap<String, Pending<R>>,
    /// The time of the last answer, for each stream that has not asked again.
    answered_at: BTreeMap<String, Instant>,
    /// The first stream that the last call has left out. The next call starts there, so that busy
    /// streams cannot starve those with later names.
    resume_at: Option<String>,
}

impl<R: Request> Default for Queue<R> {
    fn default() -> Self {
        let state = State {
            pending: BTreeMap::new(),
            answered_at: BTreeMap::new(),
            resume_at: None,
        };
        Self {
            state: state.into(),
            wake: Notify::new(),
        }
    }
}

impl<R: Request> Queue<R> {
    /// Returns the answer to a request, or `None` if the request has waited for rows in vain.
    pub(super) async fn ask(
        &self,
        stream: &str,
        request: R,
        wait: Option<Duration>,
    ) -> Result<Option<R::Answer>, Problem> {
        let (reply, answer) = oneshot::channel();
        let pending = Pending {
            stream: stream.to_owned(),
            request,
            waits_until: wait.map(|it| Instant::now() + it),
            reply,
        };
        {
            let mut state = self.state.lock();
            state.answered_at.remove(stream);
            state.pending.insert(stream.to_owned(), pending);
        }
        self.wake.notify_one();
        let stopped = |_| Err(Problem::new("DATABASE", "the outbox is stopping"));
        answer.await.unwrap_or_else(stopped)
    }

    /// Waits until a request is pending, and until the senders that are ready have added theirs.
    pub(super) async fn wait_for_requests(&self) {
        while self.state.lock().pending.is_empty() {
            self.wake.notified().await;
        }
        tokio::task::yield_now().await;
    }

    /// Takes the requests for the next call. `quiet_time` is the time since the last batch.
    pub(super) fn take(&self, may_wait: bool, quiet_time: Duration) -> Group<R> {
        let now = Instant::now();
        let mut state = self.state.lock();
        let resume_at = state.resume_at.take();
        let pending = match &resume_at {
            Some(stream) => state.pending.split_off(stream),
            None => take(&mut state.pending),
        };
        let requests: Vec<_> = pending.into_values().collect();
        let can_wait = |it: &Pending<R>| it.waits_until.is_some_and(|it| it > now);
        let absence = state.answered_at.values().max().map(|it| now - *it);
        let wait = if may_wait && resume_at.is_none() && requests.iter().all(can_wait) {
            absence.map_or(WAIT_MAX, |it| {
                (it / ABSENCE_DIVISOR).clamp(WAIT_MIN, WAIT_MAX)
            })
        } else {
            Duration::ZERO
        };
        let stream_count = u32::try_from(requests.len()).unwrap_or(u32::MAX);
        let step = (quiet_time / QUIET_TIME_DIVISOR).clamp(STEP_MIN, STEP_MAX);
        let step = step.max(STEP_PER_STREAM * stream_count);
        Group {
            requests,
            wait,
            step,
        }
    }

    /// Passes the answers of a call to the senders. A request without an answer returns to the queue
    /// if the call has left it out, or if it may wait longer.
    pub(super) fn finish(
        &self,
        group: Group<R>,
        mut answers: Result<Answers<R>, Problem>,
        may_wait: bool,
    ) {
        let now = Instant::now();
        let mut state = self.state.lock();
        let cut_short = answers.as_ref().ok().filter(|it| it.is_cut_short);
        let last_index = cut_short.and_then(|it| it.by_index.keys().next_back().copied());
        for (index, pending) in group.requests.into_iter().enumerate() {
            let answer = match &mut answers {
                Ok(answers) => answers.by_index.remove(&index).transpose(),
                Err(problem) => Err(problem.clone()),
            };
            let is_left_out = last_index.is_some_and(|it| index > it);
            if is_left_out {
                state
                    .resume_at
                    .get_or_insert_with(|| pending.stream.clone());
            }
            let keeps_waiting = may_wait && pending.waits_until.is_some_and(|it| it > now);
            if matches!(answer, Ok(None)) && (is_left_out || keeps_waiting) {
                state.pending.insert(pending.stream.clone(), pending);
            } else {
                state.answered_at.insert(pending.stream, now);
                pending.reply.send(answer).ok();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::future::BoxFuture;
    use tokio::time::advance;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const PATIENT: Option<Duration> = Some(Duration::from_millis(500));

    struct Question;

    impl Request for Question {
        type Answer = usize;
        const FUNCTION: &'static str = "";

        fn arguments(_: &Group<Self>) -> String {
            String::new()
        }

        fn parse(&self, _: &str, _: &SimpleQueryRow, _: &str) -> Result<(usize, Work), Problem> {
            unreachable!("the tests make no call")
        }
    }

    type Asked<'a> = BoxFuture<'a, Result<Option<usize>, Problem>>;

    fn ask<'a>(queue: &'a Queue<Question>, stream: &'a str, wait: Option<Duration>) -> Asked<'a> {
        let mut asked = queue.ask(stream, Question, wait).boxed();
        assert_eq!((&mut asked).now_or_never(), None);
        asked
    }

    /// Makes a call that answers these indexes. Returns the streams of the call, and its wait.
    fn call(queue: &Queue<Question>, indexes: &[usize], is_cut_short: bool) -> (String, Duration) {
        let group = queue.take(true, Duration::ZERO);
        let streams = group.requests.iter().map(|it| it.stream.as_str()).collect();
        let wait = group.wait;
        let by_index = indexes.iter().map(|it| (*it, Ok(*it))).collect();
        queue.finish(
            group,
            Ok(Answers {
                by_index,
                is_cut_short,
            }),
            true,
        );
        (streams, wait)
    }

    #[tokio::test(start_paused = true)]
    async fn request_waits_over_several_calls() {
        let queue = Queue::default();
        let mut asked = ask(&queue, "a", PATIENT);
        for _ in 0..5 {
            assert_eq!(call(&queue, &[], false), ("a".to_owned(), WAIT_MAX));
            assert_eq!((&mut asked).now_or_never(), None);
            advance(WAIT_MAX).await;
        }
        assert_eq!(call(&queue, &[], false), ("a".to_owned(), Duration::ZERO));
        assert_eq!(asked.await, Ok(None));
    }

    #[tokio::test(start_paused = true)]
    async fn waits_are_short_while_a_sender_is_away() {
        let queue = Queue::default();
        let _waiting = ask(&queue, "b", PATIENT);
        let asked = ask(&queue, "a", None);
        assert_eq!(call(&queue, &[0], false), ("ab".to_owned(), Duration::ZERO));
        assert_eq!(asked.await, Ok(Some(0)));
        assert_eq!(call(&queue, &[], false).1, WAIT_MIN);
        advance(40 * MS).await;
        assert_eq!(call(&queue, &[], false).1, 10 * MS);
        let _back = ask(&queue, "a", PATIENT);
        assert_eq!(call(&queue, &[], false), ("ab".to_owned(), WAIT_MAX));
    }

    #[tokio::test(start_paused = true)]
    async fn streams_that_were_left_out_go_first() {
        let queue = Queue::default();
        let _first = ["a", "b", "c"].map(|it| ask(&queue, it, None));
        assert_eq!(call(&queue, &[0], true).0, "abc");
        let _again = ask(&queue, "a", None);
        assert_eq!(call(&queue, &[0], true).0, "bc");
        assert_eq!(call(&queue, &[0], true).0, "c");
        assert_eq!(call(&queue, &[0], true).0, "a");
    }

    #[test]
    fn eraser_causes_only_a_few_short_waits() {
        let millis = Duration::from_millis;
        let start = Instant::now();
        let expected_at = start + millis(130);
        let mut now = start;
        let waits = [(); 10].map(|()| {
            let wait = limit_for_eraser(WAIT_MAX, expected_at, now);
            now += wait;
            wait
        });
        assert_eq!(waits, [100, 30, 2, 2, 4, 8, 16, 32, 64, 100].map(millis));
        let no_wait = limit_for_eraser(Duration::ZERO, expected_at, start);
        assert_eq!(no_wait, Duration::ZERO);
    }
}
