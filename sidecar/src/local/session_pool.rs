//! [`SessionPool`]: the append sessions behind HTTP appends. They are reused, because opening a call
//! to the Writer costs almost as much as a small append.
//!
//! | append | session |
//! | --- | --- |
//! | small and unconditional | the shared one of its Writer, which sends waiting appends together |
//! | small, with a condition, cursor or producer | an idle one, which it has to itself |
//! | large | a new one |
//!
//! Each append succeeds or fails alone. A session leaves the pool as soon as one of its appends is
//! refused or abandoned. The shared session never resends: an append that it has certainly not
//! written continues in a new session of its own.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_client::AppendSession;
use pyramid_client::append::{AppendResult, Options, is_unconditional};
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason, Refusal};
use pyramid_runtime::Reservation;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use super::limits::Limits;
use crate::routes::Upstream;
use crate::status::append_health::AppendHealth;

/// The time after which an idle session leaves the pool. It is short because the Writer reserves
/// memory for each session of each pod. It is also shorter than an election, so that no append is
/// sent to a leader that went silent and was replaced in that time.
const IDLE_TIMEOUT: Duration = Duration::from_millis(100);
/// The time without a success after which a session with appends in flight leaves the pool. Above a
/// rate quota, sessions take turns, so the appends of a new one would overtake those that wait here.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of sessions in the pool, for all Writers together.
const SESSIONS_MAX: usize = 64;
/// The number of appends after which a session is closed. The Writer remembers each stream of a
/// session, and refuses more than 10,000.
const SESSION_APPENDS_MAX: usize = 1_000;
/// An append whose records and cursor are larger gets a session of its own, because tonic keeps a
/// buffer of their size.
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
/// The memory that a session borrows when it enters the pool, including that buffer.
const SESSION_BYTES: usize = 64 << 10;

/// The sessions of the HTTP API that can take an append.
pub(super) struct SessionPool {
    /// The sessions and the times at which they last entered the pool, oldest first.
    sessions: Mutex<Sessions>,
    /// Is notified when a session enters the pool.
    inserted: Notify,
    limits: Arc<Limits>,
    health: AppendHealth,
}

type Sessions = VecDeque<(Instant, PooledSession)>;

struct PooledSession {
    session: Arc<AppendSession>,
    upstream: Arc<Upstream>,
    /// Whether the session stays in the pool while it has appends in flight.
    is_shared: bool,
    append_count: usize,
    /// The borrowed memory. Outside the pool, the reservations of its appends cover a session.
    reservation: Option<Reservation>,
}

impl PooledSession {
    fn new(upstream: &Arc<Upstream>, is_shared: bool) -> Self {
        let options = Options {
            coalesce: is_shared,
            resend: !is_shared,
            ..Options::default()
        };
        Self {
            session: Arc::new(AppendSession::new(upstream.client.clone(), options)),
            upstream: Arc::clone(upstream),
            is_shared,
            append_count: 0,
            reservation: None,
        }
    }

    fn timeout(&self) -> Duration {
        // Each append in flight has a `SharedSessionGuard`.
        if Arc::strong_count(&self.session) > 1 {
            STALL_TIMEOUT
        } else {
            IDLE_TIMEOUT
        }
    }
}

/// One append's use of the shared session. Dropping it renews the session after a success, and
/// otherwise removes it from the pool.
struct SharedSessionGuard<'a> {
    pool: &'a SessionPool,
    session: Arc<AppendSession>,
    has_succeeded: bool,
}

impl Drop for SharedSessionGuard<'_> {
    fn drop(&mut self) {
        let mut sessions = self.pool.sessions.lock();
        if let Some(pooled) = take(&mut sessions, |it| Arc::ptr_eq(&it.session, &self.session))
            && self.has_succeeded
        {
            self.pool.insert(&mut sessions, pooled);
        }
    }
}

impl SessionPool {
    pub(super) fn new(limits: Arc<Limits>, health: AppendHealth) -> Self {
        Self {
            sessions: Mutex::default(),
            inserted: Notify::new(),
            limits,
            health,
        }
    }

    /// Sends an append with a qualified stream name to `upstream`, and waits for its result.
    pub(super) async fn append(
        &self,
        upstream: Arc<Upstream>,
        request: pb::AppendRequest,
    ) -> AppendResult {
        if is_small(&request) {
            if is_unconditional(&request) {
                return self.append_shared(&upstream, request).await;
            }
            let is_usable =
                |it: &PooledSession| !it.is_shared && Arc::ptr_eq(&it.upstream, &upstream);
            let idle = take(&mut self.sessions.lock(), is_usable);
            if let Some(session) = idle {
                let result = self.append_alone(session, request.clone()).await;
                if !result.as_ref().is_err_and(needs_new_session) {
                    return result;
                }
            }
        }
        self.append_alone(PooledSession::new(&upstream, false), request)
            .await
    }

    async fn append_shared(
        &self,
        upstream: &Arc<Upstream>,
        request: pb::AppendRequest,
    ) -> AppendResult {
        let started_at = Instant::now();
        let observer = self.health.track(&request);
        let mut shared = self.join_shared(upstream);
        let result = shared.session.append(request.clone()).await.await;
        shared.has_succeeded = result.is_ok();
        drop(shared);
        if let Err(refusal) = &result
            && let Some(timeout) = resend_timeout(refusal, started_at.elapsed())
        {
            observer.on_retry(refusal);
            sleep(Duration::from_millis(refusal.retry_after_ms.into())).await;
            let options = Options {
                timeout,
                ..Options::default()
            };
            let session = AppendSession::new(upstream.client.clone(), options);
            return session.append_observed(request, observer).await.await;
        }
        observer.on_result(&result);
        result
    }

    /// Returns the shared session of `upstream`, which is opened if there is none.
    fn join_shared(&self, upstream: &Arc<Upstream>) -> SharedSessionGuard<'_> {
        let mut sessions = self.sessions.lock();
        let open = sessions.iter_mut().map(|(_, it)| it).rfind(|it| {
            it.is_shared
                && Arc::ptr_eq(&it.upstream, upstream)
                && it.append_count < SESSION_APPENDS_MAX
        });
        let join = |pooled: &mut PooledSession| {
            pooled.append_count += 1;
            Arc::clone(&pooled.session)
        };
        let session = if let Some(pooled) = open {
            join(pooled)
        } else {
            let mut pooled = PooledSession::new(upstream, true);
            let session = join(&mut pooled);
            self.insert(&mut sessions, pooled);
            session
        };
        SharedSessionGuard {
            pool: self,
            session,
            has_succeeded: false,
        }
    }

    async fn append_alone(
        &self,
        mut pooled: PooledSession,
        request: pb::AppendRequest,
    ) -> AppendResult {
        let observer = self.health.track(&request);
        let is_reusable = is_small(&request);
        let pending = pooled.session.append_observed(request, observer).await;
        let appended = pending.await?;
        pooled.append_count += 1;
        if is_reusable {
            self.insert(&mut self.sessions.lock(), pooled);
        }
        Ok(appended)
    }

    /// Keeps a session that can take more appends, if there is unused memory for it. Removes the
    /// oldest of too many.
    fn insert(&self, sessions: &mut Sessions, mut session: PooledSession) {
        // Borrowing again after each append returns the memory when its owners need it.
        drop(session.reservation.take());
        session.reservation = self.limits.try_reserve_spare(SESSION_BYTES);
        if session.reservation.is_none() || session.append_count == SESSION_APPENDS_MAX {
            return;
        }
        if sessions.len() == SESSIONS_MAX {
            sessions.pop_front();
        }
        sessions.push_back((Instant::now(), session));
        self.inserted.notify_one();
    }

    /// Removes sessions as they expire. It needs no timer while the pool is empty, and never returns.
    pub(super) async fn run_expiry(&self) {
        loop {
            match self.remove_expired() {
                Some(next_expiry) => sleep_until(next_expiry).await,
                None => self.inserted.notified().await,
            }
        }
    }

    /// Returns when the next session may expire, or `None` if none remains.
    fn remove_expired(&self) -> Option<Instant> {
        let mut sessions = self.sessions.lock();
        let now = Instant::now();
        sessions.retain(|(since, it)| *since + it.timeout() > now);
        let expiries = sessions.iter().map(|(since, it)| *since + it.timeout());
        // A session with appends in flight may become idle at any time.
        Some(expiries.min()?.min(now + IDLE_TIMEOUT))
    }
}

/// Removes the matching session that was used last, so that surplus ones expire.
fn take(
    sessions: &mut Sessions,
    matches: impl Fn(&PooledSession) -> bool,
) -> Option<PooledSession> {
    let index = sessions.iter().rposition(|(_, it)| matches(it))?;
    sessions.remove(index).map(|(_, session)| session)
}

fn is_small(request: &pb::AppendRequest) -> bool {
    request.payload_len() <= PAYLOAD_BYTES_MAX
}

/// Returns whether a refusal may be due to the session's earlier appends, and resending is safe. The
/// Writer resolves a name once per session, so only a new session reaches a recreated stream.
fn needs_new_session(refusal: &Refusal) -> bool {
    refusal.reason() == Reason::StreamRecreated && refusal.effect() == Effect::NoEffect
}

/// Returns the timeout with which to resend an append that the shared session has refused after
/// `elapsed`, or `None` if the refusal is final.
fn resend_timeout(refusal: &Refusal, elapsed: Duration) -> Option<Duration> {
    // Without a producer, only a refusal without effect allows a retry.
    if !refusal.retry && !needs_new_session(refusal) {
        return None;
    }
    let timeout = Options::default().timeout;
    if refusal.reason() == Reason::SessionBroken {
        // The time was spent on another append.
        return Some(timeout);
    }
    let remaining =
        timeout.checked_sub(elapsed + Duration::from_millis(refusal.retry_after_ms.into()))?;
    // A timeout while the Writer holds the append would leave its outcome unknown.
    (remaining > Duration::from_millis(refusal.resend_wait_ms.into())).then_some(remaining)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unwritten_append_is_resent_within_its_own_timeout() {
        let slowed = Refusal {
            resend_wait_ms: 20_000,
            ..Refusal::new(Reason::ResourceExhausted, "").with_retry_after_ms(1_000)
        };
        let lost = Refusal::unknown(Reason::Unavailable, "").for_append(false);
        for (refusal, elapsed_s, timeout_s) in [
            (&slowed, 8, Some(21)),
            (&slowed, 9, None),
            (&lost, 0, None),
            (&Refusal::new(Reason::Denied, ""), 0, None),
            (&Refusal::new(Reason::NotLeader, ""), 29, Some(1)),
            (&Refusal::new(Reason::NotLeader, ""), 30, None),
            (&Refusal::new(Reason::SessionBroken, ""), 30, Some(30)),
        ] {
            let timeout = resend_timeout(refusal, Duration::from_secs(elapsed_s));
            assert_eq!(timeout, timeout_s.map(Duration::from_secs), "{refusal:?}");
        }
    }
}
