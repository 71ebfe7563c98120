//! Rotates the keys of all streams after a KEK was added.
//!
//! 1. The log records the new active KEK.
//! 2. The log gives each stream key a new generation, which only that KEK wraps. This protects every
//!    record that is appended afterwards.
//! 3. The cleaner stores a key object with all generations, unless an upload needs it first.
//! 4. After the recovery window, the older snapshots, archive objects and key objects are deleted.
//!
//! This task takes the first two steps. It never waits for the object store.

use std::time::Duration;

use futures::future::try_join_all;
use pyramid_protocol::pb::stored::v1::RotateStreamKey;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_runtime::text::error_chain;
use pyramid_state::{State, Stream};
use pyramid_storage::keys::KEY_GENERATIONS_MAX;
use tokio::time::sleep;

use crate::objects::error::Error;
use crate::objects::handle::ShipperHandle;
use crate::objects::ownership::BucketParts;
use crate::objects::retry::LogLimiter;

/// How often the leader checks for a new KEK.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of rotations that are in flight.
const BATCH_LEN_MAX: usize = 256;

/// Rotates keys during one term. Never returns.
pub(super) async fn run(handle: ShipperHandle) {
    let (mut failures, mut exhausted) = (LogLimiter::new(), LogLimiter::new());
    loop {
        sleep(CHECK_INTERVAL).await;
        if let Err(error) = rotate_all(&handle).await
            && failures.admit(())
        {
            tracing::warn!(
                error = error_chain(&error),
                "rotating keys failed; retrying (logged once a minute)"
            );
        }
        let stuck = handle.view.read(|state, _| {
            let mut due = state.streams().filter(|stream| is_due(state, stream));
            due.find(|stream| is_exhausted(stream)).map(|stream| stream.name.to_string())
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

async fn rotate_all(handle: &ShipperHandle) -> Result<(), Error> {
    let BucketParts { chunks, view, consensus, wal, entropy, .. } = &*handle.parts;
    // A rotation uses log space and frees none.
    while !handle.usage(wal).refuses_appends() {
        // A new single replica with one KEK has nothing to record before its first stream.
        let is_new = view.read(|state, _| state.kek_id().is_empty() && state.stream_count() == 0)
            && chunks.keks.loaded().ids().count() == 1
            && !consensus.is_replicated();
        if !is_new && let Ok(Some(activation)) = chunks.keks.activation(view, consensus) {
            propose(handle, Command::UseKek(activation)).await?;
        }
        let due: Vec<_> = view.read(|state, _| {
            let due = state.streams().filter(|stream| is_pending(state, stream));
            due.take(BATCH_LEN_MAX).cloned().collect()
        });
        if due.is_empty() {
            break;
        }
        let keks = handle.active_keks().map_err(Error::Key)?;
        let rotations = due.iter().map(async |stream| {
            let key = keks.unwrap(&stream.wrapped_key).map_err(Error::Key)?;
            let wrapped_key = key.rotate(&**entropy).map(|key| keks.wrap(&key));
            let rotate = RotateStreamKey { stream_id: stream.id.get(), wrapped_key };
            propose(handle, Command::RotateStreamKey(rotate)).await
        });
        try_join_all(rotations).await?;
    }
    Ok(())
}

/// Returns whether the stream is about to get a new key generation, unless the log is full.
pub(super) fn is_pending(state: &State, stream: &Stream) -> bool {
    is_due(state, stream) && !is_exhausted(stream)
}

fn is_due(state: &State, stream: &Stream) -> bool {
    !state.kek_id().is_empty() && stream.wrapped_key.kek_id != state.kek_id()
}

fn is_exhausted(stream: &Stream) -> bool {
    stream.key_generation() as usize >= KEY_GENERATIONS_MAX
}

/// Commits a command. If State refuses it, the stream was deleted, or the next batch has it again.
async fn propose(handle: &ShipperHandle, command: Command) -> Result<(), Error> {
    handle.appender.command_within_term(command).await.map(drop).map_err(Error::Log)
}
