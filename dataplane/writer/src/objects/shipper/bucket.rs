//! The objects of a cluster belong to one Writer, and none is newer than its volume.
//!
//! `cluster.json` names the incarnation of the log whose Writer may change them, and where that
//! Writer runs. Each start draws a new incarnation. So the Writer of a volume that was copied before
//! finds one that its log does not know, and refuses to start. A copy that was made since has the
//! same incarnation: its Writer writes a challenge into `cluster.json`, which a running Writer
//! removes within seconds, unless it has lost its volume. Then the copy logs an incarnation that it
//! never writes: its log does not know that of `cluster.json` any more, and refuses each later start,
//! also while the other Writer is stopped. Only if there is no answer, the next Writer takes the
//! objects over.
//!
//! A volume that was set back, as from a backup, shows in a snapshot that is newer than what its
//! log held when it was opened.

pub(crate) mod claim;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use pyramid_protocol::Entropy;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::text::error_chain;
use pyramid_storage::ObjectKey;
use pyramid_storage::cluster_file::{self, ClusterFile, Holder};
use pyramid_storage::object_store::{self, Version};
use tokio::sync::{Mutex, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::claim::{ANSWER_WITHIN, Conflict, Situation, Step, runs_elsewhere};
use crate::log::appender::{AppenderHandle, Failure};
use crate::log::wal::Wal;
use crate::objects::chunks::{Chunks, call_timeout};
use crate::state::view::View;
use crate::state::{ControlOutcome, ControlRefused, INCARNATION_LEN, Incarnation};

/// How often a running Writer reads `cluster.json`: a few times within the time for an answer.
pub(crate) const CHECK_EVERY: Duration = Duration::from_secs(5);

/// For how long a check counts during a series of DELETEs. Usually the next one comes earlier.
pub(crate) const CHECK_VALID_FOR: Duration = Duration::from_secs(10);

/// How often a Writer that waits for an answer looks for it.
pub(crate) const LOOK_FOR_ANSWER_EVERY: Duration = Duration::from_secs(1);

/// How soon the bucket is asked again while a start waits for it.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(200);

/// The longest wait for one read or write of `cluster.json`: half of the time for an answer. So a
/// call that hangs since an outage does not keep the holder from answering after it.
const FILE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a Writer waits for its log before it answers a challenge although the volume is full: half of
/// the time for an answer.
const LOG_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a stop waits for the object store.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

type Id = [u8; INCARNATION_LEN];

/// What `cluster.json` says; `None`: there is none.
type Found = Option<(ClusterFile, Version)>;

/// What lies in the object store for this cluster.
pub struct Bucket {
    view: Arc<View>,
    wal: Wal,
    appender: AppenderHandle,
    chunks: Chunks,
    entropy: Arc<dyn Entropy>,
    claimant: Claimant,
    claim: Mutex<Claim>,
    /// When the last check began that found the objects to belong to this Writer.
    checked: watch::Sender<Option<Instant>>,
    stop: watch::Sender<Option<Stop>>,
}

/// The process that claims the objects.
#[derive(Clone, Copy, Debug)]
pub struct Claimant {
    /// See [`Holder::place`].
    pub place: [u8; 32],
    /// `--take-over`.
    pub take_over: bool,
    /// See [`crate::log::wal::Opened::opened_at`].
    pub opened_at: Option<u64>,
}

/// How far the claim is. An attempt may end anywhere, and the next one continues.
#[derive(Default)]
struct Claim {
    /// The incarnation that this process has drawn.
    drawn: Option<Id>,
    /// The challenge that is open, and since when.
    challenge: Option<(Id, Instant)>,
    /// When the first read of `cluster.json` began since the last one that succeeded.
    unread_since: Option<Instant>,
    /// Whether the volume was compared with the snapshots.
    is_compared: bool,
    is_done: bool,
}

/// Why this Writer may change no object any more. Its process ends, and has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stop {
    /// Two Writers have one cluster id and one object store. An operator must choose.
    #[error(
        "another Writer uses these objects, as {key} says; copy the objects to another \
         --object-prefix, or stop that Writer for good; then start this one with --take-over: \
         without it each start is refused from now on, also while the other Writer is stopped"
    )]
    OtherWriter {
        /// `cluster.json`.
        key: ObjectKey,
    },
    /// Another Writer has used the objects and has stopped. An operator must choose.
    #[error(
        "another Writer has used these objects since this volume did, as {key} says, so the volume \
         lacks what was written since; bring back the newer volume, or copy the objects to another \
         --object-prefix if this is a copy; a start with --take-over gives up what the volume lacks"
    )]
    Superseded {
        /// `cluster.json`.
        key: ObjectKey,
    },
    /// Acknowledged records are missing on the volume. Bring back the right one.
    #[error(
        "the volume was set back: the object store holds {key}, which is newer than the log on \
         this volume was when it was opened ({held}); bring back the newer volume, or copy the \
         objects to another --object-prefix if this is a copy; a start with --take-over gives up \
         what the volume lacks"
    )]
    SetBack {
        /// The newest snapshot.
        key: ObjectKey,
        /// Where the log ended.
        held: String,
    },
    /// The volume is a new one, and the objects are those of another. Bring back that one.
    #[error(
        "the log on this volume knows nothing of {key}, which the object store holds for its \
         cluster: the volume that belongs to it is missing; bring it back, or recover what was shipped"
    )]
    OtherVolume {
        /// One of the objects.
        key: ObjectKey,
    },
    /// A recovery has given the objects to a new Writer, and has told readers where it begins.
    #[error(
        "a recovery has given these objects to a new Writer with epoch {epoch}, as {key} says, and this \
         volume never gets them back, also not with --take-over; start the new Writer instead; to read \
         what only this volume holds, start it with --take-over and a copy of the objects below another \
         --object-prefix, without cluster.json"
    )]
    Recovered {
        /// `cluster.json`.
        key: ObjectKey,
        /// That of the new Writer.
        epoch: u32,
    },
}

/// Why the objects cannot be used now. All are tried again.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// See its variants.
    #[error("read or write cluster.json")]
    ClusterFile(#[source] cluster_file::Error),
    /// See its variants.
    #[error("compare the volume with the object store")]
    Compare(#[source] object_store::Error),
    /// It passes by itself.
    #[error("cluster.json was read twice and was not the same")]
    Unsteady,
    /// It passes by itself.
    #[error("the object store did not answer in time")]
    Timeout,
    /// It passes by itself: the other Writer answers, or is dead.
    #[error("wait for an answer from the Writer that used these objects last")]
    Challenged,
    /// Somebody must mount or name the right one.
    #[error(
        "the object store has no cluster.json although chunks were shipped: it is not the one that \
         holds them; mount or restore that one, or start with --take-over if it is a copy for \
         this volume"
    )]
    OtherStore,
    /// This replica does not lead any more, or stops.
    #[error("tell the log")]
    Log(#[source] Failure),
    /// The volume may be attached to another machine.
    #[error("the write-ahead log did not write an entry in time")]
    LogTimeout,
    /// Something else has told the log meanwhile.
    #[error("the log refused the incarnation: {0:?}")]
    Refused(ControlRefused),
}

impl Error {
    fn store(&self) -> Option<&object_store::Error> {
        match self {
            Self::Compare(error) | Self::ClusterFile(cluster_file::Error::Store(error)) => {
                Some(error)
            }
            Self::ClusterFile(cluster_file::Error::Foreign { .. })
            | Self::Unsteady
            | Self::Timeout
            | Self::Challenged
            | Self::OtherStore
            | Self::Log(_)
            | Self::LogTimeout
            | Self::Refused(_) => None,
        }
    }

    /// How long the object store asks to be left alone.
    pub(super) fn wait(&self) -> Option<Duration> {
        self.store()?.wait()
    }

    /// Whether it stays until somebody mends it.
    pub(super) fn needs_somebody(&self) -> bool {
        matches!(self, Self::OtherStore | Self::ClusterFile(cluster_file::Error::Foreign { .. }))
            || matches!(self.store(), Some(object_store::Error::Refused { .. }))
    }
}

impl Bucket {
    /// The objects of a replica that has not claimed them yet.
    #[must_use]
    pub fn new(
        view: Arc<View>,
        wal: Wal,
        appender: AppenderHandle,
        chunks: Chunks,
        entropy: Arc<dyn Entropy>,
        claimant: Claimant,
    ) -> Self {
        let (claim, checked, stop) =
            (Mutex::default(), watch::Sender::new(None), watch::Sender::new(None));
        Self { view, wal, appender, chunks, entropy, claimant, claim, checked, stop }
    }

    /// Ensures, before the first upload, that the objects belong to this Writer and that its volume
    /// was not set back. Costs nothing afterwards. Uploads need no more than that: each writes under
    /// a new name, and the log is not purged without a snapshot.
    ///
    /// Does not return if the objects belong to another Writer or the volume was set back: the
    /// replica ends then, by [`Self::stopped`].
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn claim(&self) -> Result<(), Error> {
        let mut claim = self.claim.lock().await;
        if claim.is_done { Ok(()) } else { self.advance(&mut claim).await }
    }

    /// The same, and reads whether the objects still belong to this Writer: every few seconds, and
    /// before each snapshot and each sweep. Answers a challenge.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn check(&self) -> Result<(), Error> {
        self.claim().await?;
        let (own, began) = (self.own_incarnation(), Instant::now());
        let is_own = |file: &ClusterFile| Some(file.incarnation) == own;
        // An answer needs one read and one write, because the line may be slow.
        let mut found = self.read_once().await?;
        if found.as_ref().is_none_or(|(file, _)| !is_own(file)) {
            found = self.read().await?;
        }
        loop {
            let Some((file, version)) = found else { return Err(Error::OtherStore) };
            if !is_own(&file) {
                self.stop_if_recovered(&file).await;
                let is_running = runs_elsewhere(file.holder, self.claimant.place);
                return self.stop_for_other_writer(is_running).await;
            }
            if file.challenger.is_none() {
                self.checked.send_replace(Some(began));
                return Ok(());
            }
            self.ensure_volume().await?;
            tracing::warn!(
                "refuses the objects of this cluster to another Writer; is there a copy of this \
                 volume?"
            );
            found = self.write(self.own_file(file.incarnation), Some(version)).await?;
        }
    }

    /// Checks between the upload of a chunk and its commit that no other Writer has taken the objects over,
    /// because a recovery may have missed this chunk. Like [`Self::check`], but a file that cannot be read
    /// does not hold up the chunk.
    pub(super) async fn check_before_commit(&self) -> Result<(), Error> {
        match self.read_once().await {
            // Read again, twice: a bit may have changed on its way.
            Ok(Some((file, _))) if Some(file.incarnation) != self.own_incarnation() => {
                self.check().await
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Ensures that the log can still be written. Else the volume may be attached to another machine, whose
    /// Writer must get the objects. A full volume is still there.
    async fn ensure_volume(&self) -> Result<(), Error> {
        let mut flushed = self.wal.flushed();
        let entry = self.appender.command(Command::SetTime(stored::SetTime {}));
        let mut written = pin!(async {
            tokio::select! {
                biased;
                entry = entry => match entry {
                    Ok(_) | Err(Failure::LogFull) => Ok(()),
                    Err(error) => Err(Error::Log(error)),
                },
                // On a slow disk the new entry may wait too long behind others. Each of them that the log
                // writes shows the same.
                Ok(()) = flushed.changed() => Ok(()),
            }
        });
        if let Ok(written) = timeout(LOG_TIMEOUT, written.as_mut()).await {
            return written;
        }
        if self.wal.usage().is_short_of_room {
            return Ok(());
        }
        // Afterwards an answer comes too late, and the next check finds another holder.
        timeout(ANSWER_WITHIN - LOG_TIMEOUT, written).await.unwrap_or(Err(Error::LogTimeout))
    }

    /// The same before each DELETE of a series, which may take hours. A recent check counts.
    pub(super) async fn check_again(&self) -> Result<(), Error> {
        let checked = *self.checked.borrow();
        let is_recent = checked.is_some_and(|at| at.elapsed() < CHECK_VALID_FOR);
        if is_recent { Ok(()) } else { self.check().await }
    }

    /// Waits for [`Self::claim`] for as long as another Writer may answer, and for `wait` if the
    /// object store does not answer: without it a Writer serves as well, and claims the objects
    /// before it needs them.
    pub(crate) async fn claim_within(&self, wait: Duration) {
        let mut deadline = Instant::now() + wait;
        // Only the first answer has to come in time: over a slow line a whole claim takes longer.
        let has_answered = timeout_at(deadline, self.read_once()).await.is_ok();
        while has_answered && Instant::now() < deadline {
            match self.claim().await {
                Ok(()) => return,
                Err(Error::Challenged) => {
                    sleep(LOOK_FOR_ANSWER_EVERY).await;
                    deadline = Instant::now() + wait;
                }
                Err(error) if error.needs_somebody() => return,
                Err(_) => sleep(ASK_AGAIN_AFTER).await,
            }
        }
        tracing::debug!(?wait, "serves before the object store has answered");
    }

    /// Writes that this Writer has stopped, so that the next one need not wait for an answer. To be
    /// called after the last change of an object.
    pub(crate) async fn release(&self) {
        let released = timeout(RELEASE_TIMEOUT, self.write_stopped()).await;
        if let Err(error) = released.unwrap_or(Err(Error::Timeout)) {
            tracing::info!(
                error = error_chain(&error),
                "cluster.json does not say that this Writer has stopped; a start on another \
                 machine waits for {} s",
                ANSWER_WITHIN.as_secs()
            );
        }
    }

    async fn write_stopped(&self) -> Result<(), Error> {
        if !self.claim.lock().await.is_done {
            return Ok(());
        }
        match self.read_once().await? {
            Some((file, version)) if Some(file.incarnation) == self.own_incarnation() => {
                let mut stopped = self.own_file(file.incarnation);
                stopped.holder.running = false;
                // It gets no answer: this Writer may stop because it has lost its volume.
                stopped.challenger = file.challenger;
                self.write(stopped, Some(version)).await.map(drop)
            }
            // Another Writer has taken the objects over.
            Some(_) | None => Ok(()),
        }
    }

    /// Waits until this Writer may change no object any more. It never returns before.
    ///
    /// # Panics
    ///
    /// Never: the sender lives as long as the bucket.
    pub async fn stopped(&self) -> Stop {
        let mut stop = self.stop.subscribe();
        let stopped = stop.wait_for(Option::is_some).await;
        stopped.ok().and_then(|stop| stop.clone()).expect("the bucket keeps the sender")
    }

    async fn stop<T>(&self, why: Stop) -> T {
        self.stop.send_replace(Some(why));
        std::future::pending().await
    }

    async fn stop_for_other_writer<T>(&self, is_running: bool) -> T {
        let key = self.chunks.names.cluster_file();
        let why = if is_running { Stop::OtherWriter { key } } else { Stop::Superseded { key } };
        self.stop(why).await
    }

    /// Only a recovery raises the epoch. Readers know since then where this history ended, and nothing that
    /// this log has written behind that may come back under the same epoch.
    async fn stop_if_recovered(&self, file: &ClusterFile) {
        let epoch = file.epoch;
        if epoch > self.view.read(|state, _| state.epoch()) {
            let key = self.chunks.names.cluster_file();
            self.stop::<()>(Stop::Recovered { key, epoch }).await;
        }
    }

    /// Continues until `cluster.json` has an incarnation that this process has drawn.
    async fn advance(&self, claim: &mut Claim) -> Result<(), Error> {
        let Claimant { place, take_over, .. } = self.claimant;
        let began = Instant::now();
        let unread_since = *claim.unread_since.get_or_insert(began);
        let mut found = self.read().await?;
        claim.unread_since = None;
        // While this Writer could not read cluster.json, the holder may have been unable to answer, so the
        // wait for an answer starts again. After a shorter time the holder has read it at its next check.
        if began.saturating_duration_since(unread_since) > CHECK_EVERY {
            claim.challenge = None;
        }
        loop {
            if let Some((file, _)) = &found {
                self.stop_if_recovered(file).await;
            }
            let (own, has_objects) =
                self.view.read(|state, _| (state.incarnation(), state.has_objects()));
            let drawn = claim.drawn;
            let challenge =
                claim.challenge.map(|(id, since)| (id, began.saturating_duration_since(since)));
            let situation = Situation { place, take_over, own, has_objects, drawn, challenge };
            let step = match situation.next_step(found.as_ref().map(|(file, _)| file)) {
                Ok(step) => step,
                Err(Conflict::NoFile) => return Err(Error::OtherStore),
                Err(Conflict::InUse) => return self.stop_for_other_writer(true).await,
                Err(Conflict::Superseded) => return self.stop_for_other_writer(false).await,
                Err(Conflict::Answered) => {
                    // It is never written, so this log does not know cluster.json from now on.
                    let refused = Incarnation { current: self.draw(), before: None };
                    self.log(refused, true).await?;
                    return self.stop_for_other_writer(true).await;
                }
            };
            if own.is_none() {
                self.check_volume().await?;
            }
            // Another Writer may have stored snapshots: its answer comes first. With --take-over it
            // must have lost the objects before, because its snapshots are deleted.
            let is_ready = if take_over {
                step == Step::Done
            } else {
                !matches!(step, Step::Challenge | Step::Wait(_))
            };
            if is_ready && !claim.is_compared {
                self.compare().await?;
                claim.is_compared = true;
            }
            match step {
                Step::Challenge => found = self.challenge(found).await?,
                Step::Wait(open) => {
                    claim.challenge.get_or_insert_with(|| (open, Instant::now()));
                    return Err(Error::Challenged);
                }
                Step::Draw { before, take_over } => {
                    let current = self.draw();
                    claim.drawn = Some(current);
                    self.log(Incarnation { current, before }, take_over).await?;
                }
                Step::Write(incarnation) => {
                    let version = found.map(|(_, version)| version);
                    found = self.write(self.own_file(incarnation), version).await?;
                }
                Step::Confirm(incarnation) => self.log(incarnation, false).await?,
                Step::Done => {
                    claim.is_done = true;
                    return Ok(());
                }
            }
        }
    }

    /// Asks the holder whether it still runs.
    async fn challenge(&self, found: Found) -> Result<Found, Error> {
        // A file that is missing has no holder.
        let Some((file, version)) = found else { return self.read().await };
        tracing::warn!(
            "asks the Writer that used the objects of this cluster last whether it still runs; \
             waits for up to {} s",
            ANSWER_WITHIN.as_secs()
        );
        self.write(ClusterFile { challenger: Some(self.draw()), ..file }, Some(version)).await
    }

    /// Compares the volume with the snapshots, once for each process.
    async fn compare(&self) -> Result<(), Error> {
        let newer = self.newer_snapshots().await?;
        if let Some(newest) = newer.last().filter(|_| !self.claimant.take_over) {
            let (key, held) = (newest.clone(), self.held());
            return self.stop(Stop::SetBack { key, held }).await;
        }
        // They would end the next start, and a recovery from the object store would use them.
        for key in &newer {
            tracing::warn!(
                %key,
                "deletes a snapshot that is newer than the log on this volume, as --take-over says"
            );
            let deletion = self.chunks.store.delete(key);
            within(call_timeout(0), deletion).await?.map_err(Error::Compare)?;
        }
        // From the first upload on, snapshots may be newer than what the log held at this open.
        let (done, flushed) = oneshot::channel();
        let on_flushed = Box::new(move |result: std::io::Result<()>| {
            // Who asked may be gone.
            done.send(result.is_ok()).ok();
        });
        let stopped = || Error::Log(Failure::Unknown);
        self.wal.compared(on_flushed).map_err(|_| stopped())?;
        if flushed.await.unwrap_or(false) { Ok(()) } else { Err(stopped()) }
    }

    /// The snapshots that the log on this volume cannot have made, oldest first.
    async fn newer_snapshots(&self) -> Result<Vec<ObjectKey>, Error> {
        let Chunks { store, names, .. } = &self.chunks;
        let held = (self.view.read(|state, _| state.epoch()), self.claimant.opened_at);
        let is_newer = |key: &ObjectKey| {
            names.parse_snapshot(key).is_some_and(|name| (name.epoch, Some(name.index)) > held)
        };
        let (prefix, mut newer, mut after) = (names.snapshots_prefix(), Vec::new(), None);
        loop {
            let listing = store.list(&prefix, after.as_ref());
            let page = within(call_timeout(0), listing).await?.map_err(Error::Compare)?;
            after = page.objects.last().map(|object| object.key.clone());
            newer.extend(page.objects.into_iter().map(|object| object.key).filter(is_newer));
            if !page.more || after.is_none() {
                return Ok(newer);
            }
        }
    }

    /// Where the log on this volume ended when it was opened, for people.
    fn held(&self) -> String {
        let epoch = self.view.read(|state, _| state.epoch());
        self.claimant.opened_at.map_or_else(
            || "it was empty".to_owned(),
            |index| format!("it ended at entry {index} of epoch {epoch}"),
        )
    }

    fn own_incarnation(&self) -> Option<Id> {
        self.view.read(|state, _| state.incarnation()).map(|own| own.current)
    }

    fn draw(&self) -> Id {
        let mut id = [0; INCARNATION_LEN];
        self.entropy.fill(&mut id);
        id
    }

    /// What `cluster.json` says while the objects belong to this process.
    fn own_file(&self, incarnation: Id) -> ClusterFile {
        ClusterFile {
            cluster_id: self.chunks.names.cluster_id(),
            epoch: self.view.read(|state, _| state.epoch()),
            incarnation,
            holder: Holder { place: self.claimant.place, running: true },
            challenger: None,
        }
    }

    /// What `cluster.json` says, read twice: a bit that changed on its way must neither end this
    /// Writer nor count as another one's.
    async fn read(&self) -> Result<Found, Error> {
        let first = self.read_once().await?;
        if self.read_once().await? == first { Ok(first) } else { Err(Error::Unsteady) }
    }

    async fn read_once(&self) -> Result<Found, Error> {
        let Chunks { store, names, .. } = &self.chunks;
        match within(FILE_TIMEOUT, cluster_file::read(&**store, names)).await? {
            Ok(found) => Ok(Some(found)),
            Err(cluster_file::Error::Store(object_store::Error::NotFound { .. })) => Ok(None),
            Err(error) => Err(Error::ClusterFile(error)),
        }
    }

    /// A log without any object must not take over those of a volume that is missing.
    async fn check_volume(&self) -> Result<(), Error> {
        let Chunks { store, names, .. } = &self.chunks;
        let prefix = names.root_prefix();
        let listing = store.list(&prefix, None);
        let page = within(call_timeout(0), listing).await?.map_err(Error::Compare)?;
        let is_known = |key: &ObjectKey| {
            let of_stream = names.parse_chunk(key).map(|chunk| chunk.stream_id);
            // Left by an attempt that ended before it could tell the log.
            let stream_id = of_stream.or_else(|| names.parse_key_object(key));
            stream_id.is_some_and(|id| self.view.read(|state, _| state.is_id_used(id)))
        };
        let mut keys = page.objects.into_iter().map(|object| object.key);
        match keys.find(|key| *key != names.cluster_file() && !is_known(key)) {
            Some(key) => self.stop(Stop::OtherVolume { key }).await,
            None => Ok(()),
        }
    }

    /// With `force` the incarnation takes the place of any other one.
    async fn log(&self, incarnation: Incarnation, force: bool) -> Result<(), Error> {
        let (incarnation, before) = incarnation.to_bytes();
        let set = stored::SetIncarnation { incarnation, before, force };
        let command = Command::SetIncarnation(set);
        let (_, applied) = self.appender.command(command).await.map_err(Error::Log)?;
        match &applied.control {
            Some(ControlOutcome::Refused(refused)) => Err(Error::Refused(refused.clone())),
            Some(_) | None => Ok(()),
        }
    }

    /// Writes in place of what was read, and returns what is there afterwards. Of two Writers that
    /// do so at once one succeeds, and the other one reads that.
    async fn write(&self, file: ClusterFile, read: Option<Version>) -> Result<Found, Error> {
        let Chunks { store, names, .. } = &self.chunks;
        let writing = async {
            match read {
                Some(version) => cluster_file::replace(&**store, names, &file, &version).await,
                None => cluster_file::create(&**store, names, &file).await,
            }
        };
        let written = within(FILE_TIMEOUT, writing).await?;
        match written {
            Ok(version) => Ok(Some((file, version))),
            // It may be an own put whose answer was lost.
            Err(cluster_file::Error::Store(object_store::Error::ConditionFailed { .. })) => {
                self.read().await
            }
            Err(error) => Err(Error::ClusterFile(error)),
        }
    }
}

async fn within<T>(limit: Duration, call: impl Future<Output = T>) -> Result<T, Error> {
    timeout(limit, call).await.map_err(|_| Error::Timeout)
}
