//! Handles SIGINT and SIGTERM.

use anyhow::Context;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// The exit code of a command that was interrupted by a signal.
pub(crate) const EXIT_INTERRUPTED: u8 = 130;

/// A signal arrived before the command completed.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("interrupted")]
pub(crate) struct InterruptedError;

/// A listener for SIGINT and SIGTERM.
pub(crate) struct SignalListener {
    interrupt: Signal,
    terminate: Signal,
    /// Whether a signal has already arrived.
    pub(crate) received: bool,
}

impl SignalListener {
    pub(crate) fn listen() -> anyhow::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt()).context("install the SIGINT handler")?,
            terminate: signal(SignalKind::terminate()).context("install the SIGTERM handler")?,
            received: false,
        })
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
        self.received = true;
    }
}

/// A graceful shutdown request, for commands that need to clean up. A second signal exits the
/// process immediately.
pub(crate) struct ShutdownSignal {
    requested: CancellationToken,
    _listener: JoinSet<()>,
}

impl ShutdownSignal {
    pub(crate) fn listen() -> anyhow::Result<Self> {
        let mut signals = SignalListener::listen()?;
        let requested = CancellationToken::new();
        let mut listener = JoinSet::new();
        let request = requested.clone();
        listener.spawn(async move {
            signals.next().await;
            request.cancel();
            signals.next().await;
            std::process::exit(EXIT_INTERRUPTED.into());
        });
        Ok(Self {
            requested,
            _listener: listener,
        })
    }

    /// Waits for the first signal, or returns immediately if it has already arrived.
    pub(crate) async fn wait(&self) {
        self.requested.cancelled().await;
    }
}
