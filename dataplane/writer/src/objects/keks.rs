//! [`SharedKeks`] holds the key-encryption keys (KEKs) in use.
//!
//! The key file is reloaded periodically. The last key in the file wraps new stream keys, and the
//! cleaner rewraps the keys that older KEKs have wrapped.
//!
//! Each replica has its own key file. The leader switches to a new KEK only once a majority has it,
//! so that the loss of one machine cannot make chunks unreadable. A replica that lacks a KEK still
//! replicates and votes, and reports the missing key.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use pyramid_protocol::Threads;
use pyramid_protocol::text::error_chain;
use pyramid_storage::Keks;
use pyramid_storage::keys::{LoadError, UnwrapError};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::log::raft::{Consensus, PeerStatus};
use crate::objects::retry::LogLimiter;
use crate::state::State;
use crate::state::view::View;

/// How often the key file is reloaded.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// How often a replica of a replicated Writer announces its KEKs and chooses the active one.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// The KEKs currently in use. Clones share the same keys.
#[derive(Clone, Debug)]
pub struct SharedKeks {
    keks: Arc<RwLock<KeyRing>>,
    file: Option<PathBuf>,
    is_refused: Arc<AtomicBool>,
    is_incomplete: Arc<AtomicBool>,
}

/// The keys of the file, and the same keys in the order in which they are used.
#[derive(Debug)]
struct KeyRing {
    loaded: Arc<Keks>,
    /// The KEK that the replicas have agreed to wrap with, or `None` for a single replica.
    agreed: Option<String>,
    current: Arc<Keks>,
}

impl KeyRing {
    fn new(loaded: Arc<Keks>, agreed: Option<String>) -> Self {
        let reordered = agreed.as_ref().map(|id| Arc::new(loaded.with_newest(id)));
        Self { current: reordered.unwrap_or_else(|| Arc::clone(&loaded)), loaded, agreed }
    }
}

impl SharedKeks {
    /// Creates a fixed set of keys that is never reloaded.
    #[must_use]
    pub fn new(keks: Keks) -> Self {
        let keks = Arc::new(RwLock::new(KeyRing::new(Arc::new(keks), None)));
        Self { keks, file: None, is_refused: Arc::default(), is_incomplete: Arc::default() }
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
        Arc::clone(&self.keks.read().current)
    }

    /// Returns the keys in the order of the key file, including one that is still held back.
    #[must_use]
    pub fn loaded(&self) -> Arc<Keks> {
        Arc::clone(&self.keks.read().loaded)
    }

    /// Announces this replica's KEKs to the others, and holds back the newest one until they have
    /// it too. Never returns.
    pub(crate) async fn agree_with_peers(self, view: Arc<View>, consensus: Consensus) {
        loop {
            let loaded = self.loaded();
            consensus.set_kek_ids(loaded.ids());
            let in_use = view.read(|state, _| state.kek_id().to_owned());
            let is_shared = is_shared(loaded.newest_id(), &consensus.peers());
            let agreed = match loaded.ids().next() {
                _ if is_shared => loaded.newest_id(),
                Some(oldest) if in_use.is_empty() => oldest,
                Some(_) | None => &in_use,
            };
            self.set_agreed(agreed);
            sleep(ANNOUNCE_INTERVAL).await;
        }
    }

    fn set_agreed(&self, id: &str) {
        let mut ring = self.keks.write();
        if ring.agreed.as_deref() != Some(id) {
            *ring = KeyRing::new(Arc::clone(&ring.loaded), Some(id.to_owned()));
        }
    }

    /// Returns whether the last reload was refused, so that the keys in use exist only in memory,
    /// or whether this replica lacks a KEK that another one has used.
    #[must_use]
    pub fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed) || self.is_incomplete.load(Ordering::Relaxed)
    }

    /// Reports an error for as long as the keys in use cannot unwrap the stream keys that other
    /// replicas have wrapped. Never returns.
    pub(crate) async fn watch_stream_keys(self, view: Arc<View>) {
        let (mut log_limiter, mut has_failed) = (LogLimiter::new(), false);
        loop {
            sleep(RELOAD_INTERVAL).await;
            let state = view.read(|state, _| state.clone());
            let error = check_each_kek(&self.current(), &state).err();
            // The leader may have reloaded the same file a moment earlier than this replica.
            let is_repeated = std::mem::replace(&mut has_failed, error.is_some());
            let error = error.filter(|_| is_repeated);
            self.is_incomplete.store(error.is_some(), Ordering::Relaxed);
            if let Some(error) = error.filter(|error| log_limiter.admit(error.clone())) {
                tracing::error!(
                    %error,
                    "this replica lacks a key that another replica has used; as the leader it \
                     cannot ship or read the chunks of those streams; give all replicas the same \
                     key file"
                );
            }
        }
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
            Ok(keks) if keks == *self.keks.read().loaded => return None,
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
        let mut ring = self.keks.write();
        *ring = KeyRing::new(Arc::new(keks), ring.agreed.take());
        None
    }
}

/// Returns whether a majority of the replicas is reachable and all reachable replicas have the KEK.
/// A replica that is permanently lost must not block a rotation.
fn is_shared(id: &str, peers: &[PeerStatus]) -> bool {
    let reachable: Vec<_> = peers.iter().filter(|peer| peer.is_reachable).collect();
    !reachable.is_empty()
        && 2 * reachable.len() >= peers.len()
        && reachable.iter().all(|peer| peer.kek_ids.iter().any(|other| other == id))
}

/// Unwraps one stream key for each KEK that State refers to.
fn check_each_kek(keks: &Keks, state: &State) -> Result<(), UnwrapError> {
    let mut ids = HashSet::new();
    let wrapped = state.streams().map(|stream| &stream.wrapped_key);
    wrapped.filter(|key| ids.insert(&key.kek_id)).try_for_each(|key| keks.unwrap(key).map(drop))
}
