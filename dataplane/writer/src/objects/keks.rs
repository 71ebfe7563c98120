//! [`SharedKeks`] holds the key-encryption keys (KEKs) in use.
//!
//! The key file is reloaded periodically. The last key in the file wraps new stream keys, and the
//! cleaner rewraps the keys that older KEKs have wrapped.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use pyramid_protocol::Threads;
use pyramid_protocol::text::error_chain;
use pyramid_storage::Keks;
use pyramid_storage::keys::LoadError;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::objects::retry::LogLimiter;
use crate::state::view::View;

/// How often the key file is reloaded.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The KEKs currently in use. Clones share the same keys.
#[derive(Clone, Debug)]
pub struct SharedKeks {
    keks: Arc<RwLock<Arc<Keks>>>,
    file: Option<PathBuf>,
    is_refused: Arc<AtomicBool>,
}

impl SharedKeks {
    /// Creates a fixed set of keys that is never reloaded.
    #[must_use]
    pub fn new(keks: Keks) -> Self {
        Self { keks: Arc::new(RwLock::new(Arc::new(keks))), file: None, is_refused: Arc::default() }
    }

    /// Loads the keys from a key file or a directory of keys. This call blocks.
    ///
    /// # Errors
    ///
    /// Fails if the keys cannot be read or parsed.
    pub fn load(file: &Path) -> Result<Self, LoadError> {
        Ok(Self { file: Some(file.to_owned()), ..Self::new(Keks::load(file)?) })
    }

    /// Returns the current keys. An operation that uses them several times should call this only
    /// once, because a reload can replace them.
    #[must_use]
    pub fn current(&self) -> Arc<Keks> {
        Arc::clone(&self.keks.read())
    }

    /// Returns whether the last reload was refused. The keys in use then exist only in memory.
    #[must_use]
    pub fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed)
    }

    /// Reloads the key file periodically until `shutdown`. A file is ignored if it cannot be read,
    /// or if it lacks the active KEK or a KEK that a stream still needs.
    pub(crate) async fn reload_periodically(
        self,
        view: Arc<View>,
        threads: Threads,
        shutdown: CancellationToken,
    ) {
        let Some(file) = self.file.clone() else { return };
        let mut log_limiter = LogLimiter::new();
        while timeout(RELOAD_INTERVAL, shutdown.cancelled()).await.is_err() {
            let path = file.clone();
            let loaded = threads.spawn_blocking(move || Keks::load(&path)).await;
            let rejection =
                self.try_switch(loaded.expect("reading a key file does not panic"), &view);
            self.is_refused.store(rejection.is_some(), Ordering::Relaxed);
            let Some(error) = rejection else {
                log_limiter = LogLimiter::new();
                continue;
            };
            if log_limiter.admit(error.clone()) {
                tracing::error!(
                    error,
                    file = %file.display(),
                    "key file rejected; the previous keys stay in use but would be lost on \
                     restart: restore them to the file"
                );
            }
        }
    }

    /// Switches to the loaded keys if they are usable. Otherwise returns the reason.
    fn try_switch(&self, loaded: Result<Keks, LoadError>, view: &View) -> Option<String> {
        let keks = match loaded {
            Ok(keks) if keks == *self.current() => return None,
            Ok(keks) => keks,
            Err(error) => return Some(error_chain(&error)),
        };
        // Work on an image: unwrapping many stream keys is slow, and `View::read` blocks apply.
        let state = view.image().state;
        let wrapping = state.kek_id();
        // A pending `CreateStream` entry may have been wrapped with this KEK.
        if !wrapping.is_empty() && keks.ids().all(|id| id != wrapping) {
            return Some(format!("the active KEK {wrapping:?} is missing from the key file"));
        }
        let opened = state.streams().try_for_each(|item| keks.unwrap(&item.wrapped_key).map(drop));
        if let Err(error) = opened {
            return Some(error_chain(&error));
        }
        tracing::info!(?keks, "reloaded the key file");
        *self.keks.write() = Arc::new(keks);
        None
    }
}
