//! [`HeldKeks`]: the key-encryption keys in use.
//!
//! Their file is read again and again. A key that is added behind the others wraps from then on, and
//! what older ones wrap is wrapped anew (`shipper::rewrap`).

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use pyramid_protocol::Threads;
use pyramid_protocol::text::error_chain;
use pyramid_storage::Keks;
use pyramid_storage::keys::LoadError;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::state::view::View;

/// How soon a changed file is noticed.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// How often it is told that a file is not taken: a restart would not find the keys.
const TELL_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// The keys that count now. Clones are the same.
#[derive(Clone, Debug)]
pub struct HeldKeks {
    keks: Arc<RwLock<Arc<Keks>>>,
    file: Option<PathBuf>,
    is_refused: Arc<AtomicBool>,
}

impl HeldKeks {
    /// These, for ever.
    #[must_use]
    pub fn new(keks: Keks) -> Self {
        Self { keks: Arc::new(RwLock::new(Arc::new(keks))), file: None, is_refused: Arc::default() }
    }

    /// Those of a key file, or of a directory of keys. Blocks.
    ///
    /// # Errors
    ///
    /// All of [`LoadError`].
    pub fn load(file: &Path) -> Result<Self, LoadError> {
        Ok(Self { file: Some(file.to_owned()), ..Self::new(Keks::load(file)?) })
    }

    /// Those of now. Whoever uses several of them for one thing asks once.
    #[must_use]
    pub fn now(&self) -> Arc<Keks> {
        Arc::clone(&self.keks.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Whether the file is not what is in use: these keys are then only in memory.
    #[must_use]
    pub fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed)
    }

    /// Takes what the file holds, again and again. A file that cannot be read, or lacks the key that
    /// wraps or one that a stream still needs, changes nothing.
    pub(crate) async fn follow(
        self,
        view: Arc<View>,
        threads: Threads,
        shutdown: CancellationToken,
    ) {
        let Some(file) = self.file.clone() else { return };
        let mut told = None::<(String, Instant)>;
        while timeout(LOOK_EVERY, shutdown.cancelled()).await.is_err() {
            let path = file.clone();
            let loaded = threads.spawn_blocking(move || Keks::load(&path)).await;
            // A blocking task is lost only by a panic, which ends the process.
            let trouble = self.take(loaded.expect("reading a key file does not panic"), &view);
            self.is_refused.store(trouble.is_some(), Ordering::Relaxed);
            let Some(error) = trouble else {
                told = None;
                continue;
            };
            if told.as_ref().is_none_or(|(of, at)| *of != error || at.elapsed() >= TELL_AGAIN_AFTER)
            {
                tracing::error!(
                    error,
                    file = %file.display(),
                    "the key file is not taken into use; the keys from before are, and would be lost \
                     with a restart: put them back into the file"
                );
                told = Some((error, Instant::now()));
            }
        }
    }

    /// Says what is wrong, if it is.
    fn take(&self, loaded: Result<Keks, LoadError>, view: &View) -> Option<String> {
        let keks = match loaded {
            Ok(keks) if keks == *self.now() => return None,
            Ok(keks) => keks,
            Err(error) => return Some(error_chain(&error)),
        };
        // Unwrapping the keys of many streams takes long, and entries are not applied during `View::read`.
        let state = view.image().state;
        let wrapping = state.kek_id();
        // A stream that waits in the log to be created may be under it.
        if !wrapping.is_empty() && keks.ids().all(|id| id != wrapping) {
            return Some(format!("the key {wrapping:?} is missing, which wraps new keys"));
        }
        let opened = state.streams().try_for_each(|one| keks.unwrap(&one.wrapped_key).map(drop));
        if let Err(error) = opened {
            return Some(error_chain(&error));
        }
        tracing::info!(?keks, "took the changed key file into use");
        *self.keks.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(keks);
        None
    }
}
