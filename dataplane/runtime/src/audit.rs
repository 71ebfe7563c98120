//! The audit log, which records who did what.
//!
//! Each [`Event`] becomes one line with the log target [`TARGET`]. An [`AuditLog`] counts the events
//! of a flood instead, and writes the counts once per [`INTERVAL`]. `docs/reference/audit-log.md`
//! describes the lines.

mod event;
mod limiter;

use std::mem::take;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;

pub use self::event::{Event, Outcome, TARGET};
use self::limiter::Limiter;
pub use self::limiter::{OK_LINES_MAX, REFUSED_LINES_MAX};
use crate::net::Peer;

/// The period to which all limits on lines apply.
pub const INTERVAL: Duration = Duration::from_secs(60);

type Sink = dyn Fn(&Peer, &Event) + Send + Sync;

/// The audit log of one server. Clones share the limits.
#[derive(Clone)]
pub struct AuditLog {
    limiter: Arc<Mutex<Limiter>>,
    sink: Arc<Sink>,
}

impl Default for AuditLog {
    fn default() -> Self {
        Self::with_sink(|peer, event| event.write(peer))
    }
}

impl AuditLog {
    /// Creates a log that passes its lines to `sink` instead of writing them.
    pub fn with_sink(sink: impl Fn(&Peer, &Event) + Send + Sync + 'static) -> Self {
        Self {
            limiter: Arc::default(),
            sink: Arc::new(sink),
        }
    }

    /// Writes or counts an event of `peer`. Writing can block, so the caller must hold no lock.
    pub fn record(&self, peer: &Peer, event: &Event) {
        let is_admitted = self.limiter.lock().admit(peer, event);
        if is_admitted {
            (self.sink)(peer, event);
        }
    }

    /// Runs `server`. Writes the counts and resets the limits after each [`INTERVAL`], and at its end.
    pub async fn flush_during<T>(self, server: impl Future<Output = T>) -> T {
        let mut server = pin!(server);
        loop {
            let result = timeout(INTERVAL, &mut server).await;
            self.flush();
            if let Ok(output) = result {
                return output;
            }
        }
    }

    fn flush(&self) {
        let limiter = take(&mut *self.limiter.lock());
        for (peer, event) in limiter.into_counts() {
            (self.sink)(&peer, &event);
        }
    }
}
