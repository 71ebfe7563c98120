//! [`SessionPool`]: append sessions that HTTP appends reuse, because opening a call to the Writer
//! costs almost as much as a small append.
//!
//! A session serves one append at a time, and returns to the pool only after a success. A refused or
//! abandoned append closes its session, so it cannot affect another one. If the call behind a
//! session ends, the [`AppendSession`] opens another, with its usual rules for resending.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_client::AppendSession;
use pyramid_client::append::{AppendResult, Options};
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason, Refusal};
use pyramid_runtime::Reservation;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::limits::Limits;
use crate::routes::Upstream;
use crate::status::append_health::AppendHealth;

/// The time after which an idle session is closed. It is short because the Writer reserves memory
/// for each session of each pod. It is also shorter than an election, so that no append is sent to a
/// leader that went silent and was replaced while the session was idle.
const IDLE_TIMEOUT: Duration = Duration::from_millis(100);
/// The maximum number of idle sessions, for all Writers together.
const IDLE_SESSIONS_MAX: usize = 64;
/// The number of appends after which a session is closed. The Writer remembers each stream of a
/// session, and refuses more than 10,000.
const SESSION_APPENDS_MAX: usize = 1_000;
/// An append whose records and cursor are larger gets a session of its own, because tonic keeps a
/// buffer of their size.
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
/// The memory that a session borrows when it enters the pool, including that buffer.
const SESSION_BYTES: usize = 64 << 10;

/// The idle sessions of the HTTP API.
pub(super) struct SessionPool {
    /// The sessions and the times at which they expire, oldest first.
    idle: Mutex<VecDeque<(Instant, PooledSession)>>,
    /// Is notified when a session becomes idle.
    released: Notify,
    limits: Arc<Limits>,
    health: AppendHealth,
}

struct PooledSession {
    session: AppendSession,
    upstream: Arc<Upstream>,
    append_count: usize,
    /// The borrowed memory. The reservation of its first append covers a new session.
    reservation: Option<Reservation>,
}

impl PooledSession {
    fn new(upstream: Arc<Upstream>) -> Self {
        let session = AppendSession::new(upstream.client.clone(), Options::default());
        Self {
            session,
            upstream,
            append_count: 0,
            reservation: None,
        }
    }
}

impl SessionPool {
    pub(super) fn new(limits: Arc<Limits>, health: AppendHealth) -> Self {
        Self {
            idle: Mutex::default(),
            released: Notify::new(),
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
        if is_small(&request)
            && let Some(session) = self.take(&upstream)
        {
            let result = self.append_in(session, request.clone()).await;
            if !result.as_ref().is_err_and(needs_new_session) {
                return result;
            }
        }
        self.append_in(PooledSession::new(upstream), request).await
    }

    async fn append_in(
        &self,
        mut pooled: PooledSession,
        request: pb::AppendRequest,
    ) -> AppendResult {
        let observer = self.health.track(&request);
        let is_reusable = is_small(&request);
        let pending = pooled.session.append_observed(request, observer).await;
        let appended = pending.await?;
        pooled.append_count += 1;
        if is_reusable && pooled.append_count < SESSION_APPENDS_MAX {
            self.release(pooled);
        }
        Ok(appended)
    }

    /// Takes the session that was used last, so that surplus ones expire.
    fn take(&self, upstream: &Arc<Upstream>) -> Option<PooledSession> {
        let mut idle = self.idle.lock();
        let index = idle
            .iter()
            .rposition(|(_, it)| Arc::ptr_eq(&it.upstream, upstream))?;
        idle.remove(index).map(|(_, session)| session)
    }

    /// Keeps the session if there is unused memory for it, and closes the oldest of too many.
    fn release(&self, mut session: PooledSession) {
        // Borrowing again after each append returns the memory when its owners need it.
        drop(session.reservation.take());
        let Some(reservation) = self.limits.try_reserve_spare(SESSION_BYTES) else {
            return;
        };
        session.reservation = Some(reservation);
        let mut idle = self.idle.lock();
        if idle.len() == IDLE_SESSIONS_MAX {
            idle.pop_front();
        }
        idle.push_back((Instant::now() + IDLE_TIMEOUT, session));
        self.released.notify_one();
    }

    /// Closes sessions as they expire. It needs no timer while the pool is empty, and never returns.
    pub(super) async fn run_expiry(&self) {
        loop {
            match self.close_expired() {
                Some(next_expiry) => sleep_until(next_expiry).await,
                None => self.released.notified().await,
            }
        }
    }

    /// Returns when the next of the remaining sessions expires.
    fn close_expired(&self) -> Option<Instant> {
        let mut idle = self.idle.lock();
        let now = Instant::now();
        idle.retain(|(expires_at, _)| *expires_at > now);
        idle.front().map(|(expires_at, _)| *expires_at)
    }
}

fn is_small(request: &pb::AppendRequest) -> bool {
    request.payload_len() <= PAYLOAD_BYTES_MAX
}

/// Returns whether a refusal may be due to the session's earlier appends, and resending is safe. The
/// Writer resolves a name once per session, so only a new session reaches a recreated stream.
fn needs_new_session(refusal: &Refusal) -> bool {
    refusal.reason() == Reason::StreamRecreated && refusal.effect() == Effect::NoEffect
}
