//! [`PositionStore`]: one position of an at-least-once subscription, which the Writer keeps.

use pyramid_client::{Client, connection};
use pyramid_protocol::pb::v1::push_response::Result as PushResult;
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_protocol::shard::{position_name, split_cursor_name};

use super::Error;
use crate::application::negotiation::truncate_reason;
use crate::subscribed_stream::SubscribedStream;

/// A change of a position. It applies only if `base` and `replay_index` are still current.
#[derive(Clone, Copy, Debug)]
pub(super) struct Advance {
    pub(super) base: Option<pb::Position>,
    pub(super) next: Option<pb::Position>,
    pub(super) replay_index: u64,
}

/// Reads and stores the position of one cursor.
pub(super) struct PositionStore {
    writer: Client,
    cursor: pb::GetPositionRequest,
}

impl PositionStore {
    pub(super) fn new(writer: Client, key: &SubscribedStream) -> Self {
        let cursor = pb::GetPositionRequest {
            subscription: key.subscription.to_string(),
            stream: key.cursor.stream.to_string(),
            shard: key.cursor.shard.to_field(),
        };
        Self { writer, cursor }
    }

    pub(super) async fn get(&self) -> Result<pb::GetPositionResponse, Error> {
        let result = self.writer.get_position(self.cursor.clone()).await;
        result.map_err(|error| writer_error("read", &error))
    }

    /// Returns whether the comparison has succeeded. After an error, the change may have been made.
    pub(super) async fn store(&self, advance: Advance) -> Result<bool, Error> {
        let request = pb::StorePositionRequest {
            subscription: self.cursor.subscription.clone(),
            stream: self.cursor.stream.clone(),
            shard: self.cursor.shard,
            base: advance.base,
            next: advance.next,
            replay_index: advance.replay_index,
        };
        match self.writer.store_position(request).await {
            Ok(_) => Ok(true),
            Err(connection::Error::Refused(it)) if it.reason() == Reason::WrongCursor => Ok(false),
            Err(error) => Err(writer_error("store", &error)),
        }
    }

    /// Returns the response to a push, given the result of its [`Self::store`].
    pub(super) async fn respond(
        &self,
        advance: Advance,
        is_stored: bool,
    ) -> Result<PushResult, Error> {
        let Advance { base, next, .. } = advance;
        // A store that was sent twice fails its second comparison.
        let stored = if is_stored {
            next
        } else {
            self.get().await?.position
        };
        if stored == next {
            Ok(PushResult::Accepted(pb::Accepted { next }))
        } else if stored == base {
            Err(outdated())
        } else {
            Ok(PushResult::WrongOffset(pb::WrongOffset { stored }))
        }
    }
}

/// Handles a push without records, for any cursor.
pub(super) async fn handle(writer: &Client, push: pb::PushRequest) -> Result<PushResult, Error> {
    // The Writer splits positions before it assigns more shards.
    if push.positions.len() > 1 {
        return Err(outdated());
    }
    let Some(cursor) = cursor_of(&push) else {
        return Ok(PushResult::WrongOffset(pb::WrongOffset { stored: None }));
    };
    let writer = writer.clone();
    let store = PositionStore { writer, cursor };
    let current = store.get().await?;
    if let Some(result) = compare(&push, current.position) {
        return Ok(result);
    }
    let advance = Advance {
        base: push.base,
        next: push.next,
        replay_index: current.replay_index,
    };
    let is_stored = store.store(advance).await?;
    store.respond(advance, is_stored).await
}

/// Returns the response to a push that changes nothing.
pub(super) fn compare(push: &pb::PushRequest, stored: Option<pb::Position>) -> Option<PushResult> {
    if stored != push.base {
        return Some(PushResult::WrongOffset(pb::WrongOffset { stored }));
    }
    (stored == push.next).then_some(PushResult::Accepted(pb::Accepted { next: stored }))
}

/// Returns the epoch in which the record at `offset` was written, given the `epochs` that the Writer
/// has returned with a position at or before it.
pub(super) fn written_epoch(epochs: &[pb::WrittenEpoch], offset: u64) -> Option<u64> {
    let written = epochs.iter().rfind(|it| it.base_offset <= offset);
    written.map(|it| it.epoch)
}

/// Returns the error for a push that was built before a replay, a recovery or a new stream.
pub(super) fn outdated() -> Error {
    Error::Writer("the stream or the subscription has changed, reading again".to_owned())
}

/// Returns the cursor of a push, unless it is one that cannot exist.
fn cursor_of(push: &pb::PushRequest) -> Option<pb::GetPositionRequest> {
    let (subscription, cursor) = push.cursor.split_once(':')?;
    let (stream, shard) = split_cursor_name(cursor)?;
    let shard = shard.to_field();
    (position_name(subscription, stream, shard) == push.cursor).then(|| pb::GetPositionRequest {
        subscription: subscription.to_owned(),
        stream: stream.to_owned(),
        shard,
    })
}

fn writer_error(verb: &str, error: &connection::Error) -> Error {
    if matches!(error, connection::Error::Refused(it) if it.reason() == Reason::CursorsLost) {
        return Error::PositionsLost;
    }
    Error::Writer(truncate_reason(format!(
        "waiting for the Writer to {verb} the position: {error}"
    )))
}
