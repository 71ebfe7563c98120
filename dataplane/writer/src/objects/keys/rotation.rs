//! Rotates the keys of all streams after a KEK was added.
//!
//! 1. The log records the new active KEK.
//! 2. The log gives each stream key a new generation, which only that KEK wraps. This protects every
//!    record that is appended afterwards.
//! 3. The cleaner stores a key object with all generations, unless an upload needs it first.
//! 4. After the recovery window, the older snapshots, archive objects and key objects are deleted.
//!
//! This task takes the first two steps. It never waits for the object store.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use pyramid_protocol::StreamId;
use pyramid_protocol::pb::stored::v1::RotateStreamKey;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_runtime::text::error_chain;
use pyramid_state::{State, Stream};
use pyramid_storage::keys::KEY_GENERATIONS_MAX;
use tokio::time::sleep;

use crate::objects::context::error::Error;
use crate::objects::context::handle::ShipperHandle;
use crate::objects::ownership::BucketParts;
use crate::objects::store::retry::LogLimiter;

/// How often the leader checks for a new KEK.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of rotations that are in flight.
const BATCH_LEN_MAX: usize = 256;

/// The streams that lack a key generation under the active KEK. State refuses every key under
/// another KEK, so one scan for each KEK finds all of them.
#[derive(Debug, Default)]
struct DueStreams {
    /// The KEK for which the streams were scanned.
    kek_id: String,
    /// The streams to rotate, from the last to the first.
    pending: Vec<StreamId>,
    /// The streams that have no generation left.
    exhausted: Vec<StreamId>,
}

impl DueStreams {
    /// Returns the next streams to rotate. They are returned again until they are rotated.
    fn next_batch(&mut self, state: &State) -> Vec<Arc<Stream>> {
        if self.kek_id != state.kek_id() {
            let due = state.streams().filter(|stream| is_due(state, stream));
            let (exhausted, pending): (Vec<_>, Vec<_>) = due.partition(|it| is_exhausted(it));
            *self = Self {
                kek_id: state.kek_id().to_owned(),
                pending: pending.into_iter().map(|stream| stream.id).collect(),
                exhausted: exhausted.into_iter().map(|stream| stream.id).collect(),
            };
        }
        let mut batch: Vec<Arc<Stream>> = Vec::new();
        while batch.len() < BATCH_LEN_MAX
            && let Some(id) = self.pending.pop()
        {
            batch.extend(
                state
                    .stream(id)
                    .filter(|stream| is_pending(state, stream))
                    .cloned(),
            );
        }
        self.pending.extend(batch.iter().map(|stream| stream.id));
        batch
    }
}

/// Rotates keys during one term. Never returns.
pub(crate) async fn run(handle: ShipperHandle) {
    let mut failures = LogLimiter::new();
    let mut exhausted = LogLimiter::new();
    let mut due = DueStreams::default();
    loop {
        sleep(CHECK_INTERVAL).await;
        if let Err(error) = rotate_all(&handle, &mut due).await
            && failures.admit(())
        {
            tracing::warn!(
                error = error_chain(&error),
                "rotating keys failed; retrying (logged once a minute)"
            );
        }
        let stuck = handle.view.read(|state, _| {
            due.exhausted
                .iter()
                .find_map(|id| state.stream(*id))
                .map(|stream| stream.name.to_string())
        });
        if let Some(stream) = stuck.filter(|_| exhausted.admit(())) {
            tracing::error!(
                stream,
                "the stream's key has reached its limit of {KEY_GENERATIONS_MAX} generations, so the \
                 older KEK stays in use; copy the records to a new stream, and delete this one"
            );
        }
    }
}

async fn rotate_all(handle: &ShipperHandle, due: &mut DueStreams) -> Result<(), Error> {
    let BucketParts {
        chunks,
        view,
        consensus,
        wal,
        entropy,
        ..
    } = &*handle.parts;
    // A rotation uses log space and frees none.
    while !handle.usage(wal).refuses_appends() {
        // A new single replica with one KEK has nothing to record before its first stream, unless
        // a second KEK would then become the first one, which needs no confirmation.
        let is_new = view.read(|state, _| state.kek_id().is_empty() && state.stream_count() == 0)
            && chunks.keks.loaded().ids().count() == 1
            && !consensus.is_replicated()
            && !chunks.keks.requires_confirmation();
        if !is_new && let Ok(Some(activation)) = chunks.keks.activation(view, consensus) {
            propose(handle, Command::UseKek(activation)).await?;
        }
        // Work on a copy, because `View::read` blocks apply.
        let batch = due.next_batch(&view.read(|state, _| state.clone()));
        if batch.is_empty() {
            break;
        }
        let keks = handle.active_keks().map_err(Error::Key)?;
        let rotations = batch.iter().map(async |stream| {
            let key = keks.unwrap(&stream.wrapped_key).map_err(Error::Key)?;
            let wrapped_key = key.rotate(&**entropy).map(|key| keks.wrap(&key));
            let rotate = RotateStreamKey {
                stream_id: stream.id.get(),
                wrapped_key,
            };
            propose(handle, Command::RotateStreamKey(rotate)).await
        });
        try_join_all(rotations).await?;
    }
    Ok(())
}

/// Returns whether the stream is about to get a new key generation, unless the log is full.
pub(crate) fn is_pending(state: &State, stream: &Stream) -> bool {
    is_due(state, stream) && !is_exhausted(stream)
}

/// Returns the number of rotations until a stream has no generation left. It visits all streams.
pub(crate) fn rotations_left(state: &State) -> u64 {
    let used = state.streams().map(|it| it.key_generation()).max();
    (KEY_GENERATIONS_MAX as u64).saturating_sub(used.unwrap_or(1).into())
}

fn is_due(state: &State, stream: &Stream) -> bool {
    !state.kek_id().is_empty() && stream.wrapped_key.kek_id != state.kek_id()
}

fn is_exhausted(stream: &Stream) -> bool {
    stream.key_generation() as usize >= KEY_GENERATIONS_MAX
}

/// Commits a command. If State refuses it, the stream was deleted, or the next batch has it again.
async fn propose(handle: &ShipperHandle, command: Command) -> Result<(), Error> {
    handle
        .appender
        .command_within_term(command)
        .await
        .map(drop)
        .map_err(Error::Log)
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1::{UseKek, WrappedKey};
    use pyramid_state::ControlOutcome;
    use pyramid_state::fixture::{TestLog, create, delete};

    use super::*;

    fn use_kek(log: &mut TestLog, kek_id: &str) {
        log.command(Command::UseKek(UseKek {
            kek_id: kek_id.to_owned(),
            ..Default::default()
        }));
    }

    fn rotate(log: &mut TestLog, batch: &[Arc<Stream>]) {
        for stream in batch {
            let kek_id = log.state.kek_id().to_owned();
            let wrapped = vec![9; stream.wrapped_key.wrapped.len() + 32].into();
            let wrapped_key = Some(WrappedKey { kek_id, wrapped });
            let rotate = RotateStreamKey {
                stream_id: stream.id.get(),
                wrapped_key,
            };
            assert_eq!(
                log.command(Command::RotateStreamKey(rotate)),
                ControlOutcome::KeyRotated
            );
        }
    }

    #[test]
    fn streams_are_scanned_once_for_each_kek() {
        let mut log = TestLog::bootstrapped();
        let mut due = DueStreams::default();
        for id in 1..=BATCH_LEN_MAX as u64 + 2 {
            log.command(create(&format!("s{id}"), id));
        }
        for (kek_id, deleted, rest) in [("second", 1, 1), ("third", 2, 0)] {
            use_kek(&mut log, kek_id);
            let before = log.state.clone();
            assert_eq!(due.next_batch(&log.state).len(), BATCH_LEN_MAX);
            log.command(delete(deleted));
            for len in [BATCH_LEN_MAX, rest, 0] {
                let batch = due.next_batch(&log.state);
                assert_eq!(batch.len(), len, "{kek_id}");
                rotate(&mut log, &batch);
            }
            assert!(
                due.next_batch(&before).is_empty(),
                "another scan would find these streams"
            );
        }
    }
}
