//! Builds the pushes that address a cursor, and sends those that only read or replace positions.

use std::time::Duration;

use pyramid_protocol::limits::PROBE_OFFSET;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::shard::position_name;
use pyramid_protocol::{Offset, Position, PositionToken, StreamId};

use crate::application::negotiation::{ProtocolViolation, PushAction, PushSummary, next_step};
use crate::application::{self, ApplicationClient};
use crate::subscribed_stream::SubscribedStream;

/// The shard in the name of a cursor that no push stores.
const IMPOSSIBLE_SHARD: pb::Shard = pb::Shard { index: 0, count: 0 };

/// The application's response to a push without records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// It has stored the positions of the push.
    Accepted,
    /// It has changed nothing, because the cursor has this position instead of the push's base.
    Stored(Option<Position>),
}

/// The reason why a push without records got no [`Reply`]. All of these errors can be retried.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Application(#[from] application::Error),
    #[error("the application is not ready")]
    NotReady,
    #[error(transparent)]
    Violation(#[from] ProtocolViolation),
}

/// Returns a push without records that changes the cursor's position from `base` to `next`.
pub(crate) fn empty(
    key: &SubscribedStream,
    base: Option<Position>,
    next: Position,
) -> pb::PushRequest {
    pb::PushRequest {
        subscription: key.subscription.to_string(),
        stream: key.cursor.stream.to_string(),
        base: base.map(pb::Position::from),
        batches: Vec::new(),
        next: Some(next.into()),
        stream_next_offset: next.offset.get(),
        omitted: None,
        erased: None,
        cursor: key.position_name(),
        positions: [(key.position_name(), pb::Position::from(next))].into(),
        // The client sets both when it sends the push.
        timeout_ms: 0,
        ticket: String::new(),
    }
}

/// Returns a push from a position that cannot exist, which therefore changes nothing.
pub(crate) fn probe(key: &SubscribedStream, stream_id: StreamId) -> pb::PushRequest {
    let position = Position {
        stream_id,
        epoch: 0,
        offset: Offset::new(PROBE_OFFSET),
    };
    empty(key, Some(position), position)
}

/// Returns a [`probe`] of a cursor that cannot exist either.
pub(crate) fn impossible_probe(key: &SubscribedStream, stream_id: StreamId) -> pb::PushRequest {
    let probe = probe(key, stream_id);
    let cursor = position_name(&probe.subscription, &probe.stream, Some(IMPOSSIBLE_SHARD));
    with_cursor(probe, cursor)
}

/// Returns a [`probe`] of another cursor.
pub(crate) fn with_cursor(probe: pb::PushRequest, cursor: String) -> pb::PushRequest {
    let positions = probe.next.map(|next| (cursor.clone(), next));
    pb::PushRequest {
        cursor,
        positions: positions.into_iter().collect(),
        ..probe
    }
}

/// Refuses an append with which a relay passes on an [`impossible_probe`], as the Writer would. The
/// relay can then become ready while the Writer is down.
pub(crate) fn refuse_relayed_probe(append: &pb::AppendRequest) -> Result<(), Refusal> {
    let is_probe = |cursor: &pb::CursorUpdate| {
        let pb::Shard { index, count } = IMPOSSIBLE_SHARD;
        let base = cursor.base.parse::<PositionToken>();
        base.is_ok_and(|base| base.0.offset.get() == PROBE_OFFSET)
            && cursor.name.ends_with(&format!("#{index}/{count}"))
    };
    if append.cursor.as_ref().is_some_and(is_probe) {
        let refusal = Refusal::new(Reason::WrongCursor, "the cursor does not exist");
        return Err(refusal.with_detail(Detail::CursorValue(String::new())));
    }
    Ok(())
}

/// Returns the position that the application has stored for a cursor, which may be a split marker. It
/// creates none. `stream_id` is only sent, so the position may be that of another stream.
pub(crate) async fn query(
    application: &ApplicationClient,
    key: &SubscribedStream,
    stream_id: StreamId,
    timeout: Duration,
) -> Result<Option<Position>, Error> {
    send_probe(application, probe(key, stream_id), timeout).await
}

/// Sends a probe, and returns the position in the response. Accepting a probe is an error.
async fn send_probe(
    application: &ApplicationClient,
    probe: pb::PushRequest,
    timeout: Duration,
) -> Result<Option<Position>, Error> {
    match send(application, probe, timeout).await? {
        Reply::Stored(stored) => Ok(stored),
        Reply::Accepted => Err(ProtocolViolation::ProbeAccepted.into()),
    }
}

/// Checks that the application works. An at-least-once endpoint could take `probe` for an event, so it
/// gets its health check instead.
pub(crate) async fn check_handler(
    application: &ApplicationClient,
    is_at_least_once: bool,
    probe: pb::PushRequest,
    timeout: Duration,
) -> Result<(), Error> {
    match application.http().filter(|_| is_at_least_once) {
        Some(endpoint) => Ok(endpoint.probe(timeout).await?),
        None => send_probe(application, probe, timeout).await.map(drop),
    }
}

/// Sends a push that was built by [`empty`] or [`probe`].
pub(crate) async fn send(
    application: &ApplicationClient,
    request: pb::PushRequest,
    timeout: Duration,
) -> Result<Reply, Error> {
    let parse = |position: Option<pb::Position>| Position::try_from(position?).ok();
    let next = parse(request.next).ok_or(application::Error::Corrupt)?;
    let pushed = PushSummary {
        base: parse(request.base),
        next,
        runs: Vec::new(),
        is_move: true,
    };
    match next_step(&pushed, application.push(request, timeout).await?.result)? {
        PushAction::Accepted(_) => Ok(Reply::Accepted),
        PushAction::Resume(stored) => Ok(Reply::Stored(Some(stored))),
        PushAction::StartOver => Ok(Reply::Stored(None)),
        // Only the first of these can answer a push without records.
        PushAction::Wait(_)
        | PushAction::AcceptedNothing
        | PushAction::PushBefore(_)
        | PushAction::Rejected { .. } => Err(Error::NotReady),
    }
}
