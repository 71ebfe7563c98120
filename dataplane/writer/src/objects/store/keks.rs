//! [`SharedKeks`] holds the key-encryption keys (KEKs) in use.
//!
//! The key file is reloaded periodically. The log names the active KEK, which wraps new stream keys,
//! and records its fingerprint. The leader rotates the keys that older KEKs have wrapped.
//!
//! Each replica has its own key file. The leader activates the last key of its file only once a
//! majority has the same key material, so that the loss of one machine cannot make chunks
//! unreadable. A replica that lacks a KEK still replicates and votes, but wraps nothing.
//!
//! On Kubernetes, a new key also waits until the operator confirms that it is backed up.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;
use pyramid_protocol::pb::stored::v1::UseKek;
use pyramid_protocol::pb::v1::KekFingerprint;
use pyramid_runtime::Threads;
use pyramid_runtime::text::error_chain;
use pyramid_state::State;
use pyramid_state::view::View;
use pyramid_storage::Keks;
use pyramid_storage::keys::{LoadError, UnwrapError};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::log::raft::{Consensus, Members, PeerStatus};
use crate::objects::store::retry::LogLimiter;

/// How often the key file is reloaded.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// How many of its newest keys a replica announces. Every heartbeat carries them.
const ANNOUNCED_KEKS_MAX: usize = 8;

/// The KEKs of the key file. Clones share the same keys.
#[derive(Clone, Debug)]
pub struct SharedKeks {
    keks: Arc<RwLock<Arc<Keks>>>,
    file: Option<PathBuf>,
    rejection: Arc<RwLock<Option<String>>>,
    /// The fingerprint that was confirmed last, or `None` if new keys need no confirmation.
    confirmed: Option<Arc<RwLock<Vec<u8>>>>,
}

impl SharedKeks {
    /// Creates a fixed set of keys that is never reloaded.
    #[must_use]
    pub fn new(keks: Keks) -> Self {
        let keks = Arc::new(RwLock::new(Arc::new(keks)));
        Self {
            keks,
            file: None,
            rejection: Arc::default(),
            confirmed: None,
        }
    }

    /// Loads the keys from a key file or a directory of keys. This call blocks.
    ///
    /// # Errors
    ///
    /// Fails if the keys cannot be read or parsed.
    pub fn load(file: &Path) -> Result<Self, LoadError> {
        Ok(Self {
            file: Some(file.to_owned()),
            ..Self::new(Keks::load(file)?)
        })
    }

    /// Sets whether a key replaces the active one only after the Admin call `ConfirmKek`.
    #[must_use]
    pub fn with_confirmation(self, is_required: bool) -> Self {
        Self {
            confirmed: is_required.then(Arc::default),
            ..self
        }
    }

    pub(crate) fn requires_confirmation(&self) -> bool {
        self.confirmed.is_some()
    }

    /// Allows the activation of the key with this fingerprint, until the process restarts.
    pub(crate) fn confirm(&self, fingerprint: &[u8]) {
        if let Some(confirmed) = &self.confirmed {
            *confirmed.write() = fingerprint.to_vec();
        }
    }

    /// Returns whether the newest of `keks` needs a confirmation to replace the active KEK.
    pub(crate) fn is_unconfirmed(&self, keks: &Keks, state: &State) -> bool {
        let newest = fingerprint(keks, keks.newest_id());
        !state.kek_id().is_empty()
            && state.kek_fingerprint() != newest
            && self
                .confirmed
                .as_ref()
                .is_some_and(|confirmed| newest != *confirmed.read())
    }

    /// Returns the keys in the order of the key file, for unwrapping and decrypting.
    #[must_use]
    pub fn loaded(&self) -> Arc<Keks> {
        Arc::clone(&self.keks.read())
    }

    /// Returns the keys for wrapping and encrypting, with the active KEK of `state` as the newest.
    ///
    /// # Errors
    ///
    /// Fails if the key file lacks the active KEK, or has other material under its id.
    pub fn active(&self, state: &State) -> Result<Keks, UnwrapError> {
        let keks = self.loaded();
        check_active(&keks, state).map(|()| keks.with_newest(state.kek_id()))
    }

    /// Returns why the last reload was rejected, in which case the keys in use exist only in memory.
    #[must_use]
    pub fn rejection(&self) -> Option<String> {
        self.rejection.read().clone()
    }

    /// Returns the command that activates the last key of the file, or `None` if it is active.
    ///
    /// # Errors
    ///
    /// Returns what the activation is waiting for.
    pub(crate) fn activation(
        &self,
        view: &View,
        consensus: &Consensus,
    ) -> Result<Option<UseKek>, String> {
        let keks = self.loaded();
        let members = consensus.members();
        let peers = consensus.peers();
        view.read(|state, _| {
            let command = activation(&keks, state, consensus.node_id(), &members, &peers)?;
            if self.is_unconfirmed(&keks, state) {
                return Err("its backup is not confirmed; see the condition KeyBackedUp".to_owned());
            }
            Ok(command)
        })
    }

    /// Switches to whatever keys the file has now. Only a replica without data may do that.
    pub(crate) async fn reload_unchecked(&self, threads: Threads) {
        let Some(path) = self.file.clone() else {
            return;
        };
        let loaded = threads.spawn_blocking(move || Keks::load(&path)).await;
        match loaded.expect("reading a key file does not panic") {
            Ok(keks) => *self.keks.write() = Arc::new(keks),
            Err(error) => {
                tracing::warn!(error = error_chain(&error), "reloading the key file failed");
            }
        }
    }

    /// Reloads the key file periodically until `shutdown`. A file is ignored if it cannot be read,
    /// or if it lacks the active KEK or a KEK that a stream or its objects still need.
    pub(crate) async fn reload_periodically(
        self,
        view: Arc<View>,
        threads: Threads,
        shutdown: CancellationToken,
    ) {
        let Some(file) = self.file.clone() else {
            return;
        };
        let mut log_limiter = LogLimiter::new();
        while timeout(RELOAD_INTERVAL, shutdown.cancelled())
            .await
            .is_err()
        {
            let path = file.clone();
            let loaded = threads.spawn_blocking(move || Keks::load(&path)).await;
            let rejection =
                self.try_switch(loaded.expect("reading a key file does not panic"), &view);
            self.rejection.write().clone_from(&rejection);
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
            Ok(keks) if keks == *self.loaded() => return None,
            Ok(keks) => keks,
            Err(error) => return Some(error_chain(&error)),
        };
        // Work on an image: unwrapping many stream keys is slow, and `View::read` blocks apply.
        let state = view.image().state;
        // A pending `CreateStream` entry may have been wrapped with the active KEK.
        if check_active(&keks, &state).is_err() && check_active(&self.loaded(), &state).is_ok() {
            return Some(format!(
                "the active KEK {:?} is missing from the key file",
                state.kek_id()
            ));
        }
        let opened = state
            .streams()
            .try_for_each(|item| keks.unwrap(&item.wrapped_key).map(drop));
        if let Err(error) = opened {
            return Some(error_chain(&error));
        }
        let loaded = self.loaded();
        let mut removed = loaded.ids().filter(|id| keks.ids().all(|kept| kept != *id));
        if let Some(id) = removed
            .find(|id| state.is_kek_retired(id))
            .filter(|_| state.needs_older_kek())
        {
            return Some(format!(
                "key {id:?} was removed before the rotation is complete"
            ));
        }
        tracing::info!(?keks, "reloaded the key file");
        *self.keks.write() = Arc::new(keks);
        None
    }
}

/// Returns the fingerprints that a replica announces to the others.
pub(crate) fn fingerprints(keks: &Keks) -> Vec<KekFingerprint> {
    let ids = keks
        .ids()
        .skip(keks.ids().count().saturating_sub(ANNOUNCED_KEKS_MAX));
    ids.map(|id| KekFingerprint {
        id: id.to_owned(),
        fingerprint: fingerprint(keks, id),
    })
    .collect()
}

/// Returns whether a replica with these [`fingerprints`] has the active KEK. One with more keys than
/// it announces reports a missing one as a fault.
pub(crate) fn announces_active(announced: &[KekFingerprint], state: &State) -> bool {
    announced.len() == ANNOUNCED_KEKS_MAX
        || announced
            .iter()
            .any(|kek| kek.id == state.kek_id() && kek.fingerprint == state.kek_fingerprint())
}

pub(crate) fn fingerprint(keks: &Keks, id: &str) -> Bytes {
    keks.fingerprint(id)
        .map_or_else(Bytes::new, |it| Bytes::copy_from_slice(&it))
}

/// Checks that `keks` has the active KEK, and one that unwraps the key of every stream. This visits
/// all streams.
pub(crate) fn check_keys_in_use(keks: &Keks, state: &State) -> Result<(), UnwrapError> {
    check_active(keks, state).and_then(|()| check_stream_keys(keks, state))
}

fn check_stream_keys(keks: &Keks, state: &State) -> Result<(), UnwrapError> {
    let mut ids = HashSet::new();
    let wrapped = state.streams().map(|stream| &stream.wrapped_key);
    wrapped
        .filter(|key| ids.insert(&key.kek_id))
        .try_for_each(|key| keks.unwrap(key).map(drop))
}

fn check_active(keks: &Keks, state: &State) -> Result<(), UnwrapError> {
    let kek_id = state.kek_id();
    match keks.fingerprint(kek_id) {
        _ if kek_id.is_empty() => Ok(()),
        Some(own) if own == state.kek_fingerprint() => Ok(()),
        Some(_) => Err(UnwrapError::WrongKey {
            kek_id: kek_id.to_owned(),
        }),
        None => Err(UnwrapError::UnknownKek {
            kek_id: kek_id.to_owned(),
        }),
    }
}

/// See [`SharedKeks::activation`].
fn activation(
    keks: &Keks,
    state: &State,
    own_id: u64,
    members: &Members,
    peers: &[PeerStatus],
) -> Result<Option<UseKek>, String> {
    let id = keks.newest_id();
    let command = UseKek {
        kek_id: id.to_owned(),
        fingerprint: fingerprint(keks, id),
    };
    if (state.kek_id(), state.kek_fingerprint()) == (id, &command.fingerprint[..]) {
        return Ok(None);
    }
    // Otherwise, a key file in another order would bring back a key that has leaked.
    if state.is_kek_retired(id) {
        return Err("a retired key is not used again; add a new one".to_owned());
    }
    if state.kek_fingerprint() == command.fingerprint
        || keks
            .ids()
            .any(|other| other != id && fingerprint(keks, other) == command.fingerprint)
    {
        return Err("it is an older key under a new id; replace it with a random one".to_owned());
    }
    if members.is_quorum(|voter| voter == own_id) {
        return check_stream_keys(keks, state)
            .map(|()| Some(command))
            .map_err(|it| it.to_string());
    }
    check_active(keks, state).map_err(|error| format!("replica {own_id} leads, but {error}"))?;
    let difference = |peer: &PeerStatus| match peer.report.keks.iter().find(|kek| kek.id == id) {
        Some(kek) if kek.fingerprint == command.fingerprint => None,
        Some(_) => Some(format!(
            "replica {} has a different key under this id",
            peer.node_id
        )),
        None => Some(format!("replica {} lacks it", peer.node_id)),
    };
    // A replica that is permanently lost must not block a rotation.
    let voters = || {
        peers
            .iter()
            .filter(|peer| peer.is_voter && peer.is_reachable)
    };
    let differences: Vec<String> = voters().filter_map(difference).collect();
    if !differences.is_empty() {
        return Err(format!(
            "{}; copy the same key to every replica",
            differences.join(", ")
        ));
    }
    if !members.is_quorum(|voter| voter == own_id || voters().any(|it| it.node_id == voter)) {
        return Err("no majority of the replicas is reachable".to_owned());
    }
    Ok(Some(command))
}
