//! [`Redial`] paces the attempts to open one connection, however many calls wait for it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_runtime::net::{BoxIo, Connect};
use pyramid_runtime::{Backoff, Entropy};
use tokio::time::Instant;

/// It is half of a call's backoff, so it does not delay the retries of a single call.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));

/// Repeats the error of a failed attempt until its backoff has passed. A channel would otherwise
/// resolve the name and dial once for each of its calls, of which a pusher has one per stream.
pub(crate) struct Redial {
    connect: Arc<dyn Connect>,
    entropy: Arc<dyn Entropy>,
    failure: Mutex<Option<DialFailure>>,
}

struct DialFailure {
    kind: io::ErrorKind,
    message: String,
    backoff: Backoff,
    retry_at: Instant,
}

impl Redial {
    pub(crate) fn new(connect: Arc<dyn Connect>, entropy: Arc<dyn Entropy>) -> Self {
        Self {
            connect,
            entropy,
            failure: Mutex::default(),
        }
    }

    fn check_backoff(&self) -> io::Result<()> {
        match &*self.failure.lock() {
            Some(it) if Instant::now() < it.retry_at => {
                Err(io::Error::new(it.kind, it.message.clone()))
            }
            Some(_) | None => Ok(()),
        }
    }
}

#[tonic::async_trait]
impl Connect for Redial {
    async fn connect(&self, address: &str) -> io::Result<BoxIo> {
        self.check_backoff()?;
        let result = self.connect.connect(address).await;
        let mut failure = self.failure.lock();
        let mut backoff = failure.take().map_or(BACKOFF, |it| it.backoff);
        if let Err(error) = &result {
            let retry_at = Instant::now() + backoff.next_jittered(&*self.entropy);
            *failure = Some(DialFailure {
                kind: error.kind(),
                message: error.to_string(),
                backoff,
                retry_at,
            });
        }
        result
    }
}
