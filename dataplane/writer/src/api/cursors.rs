//! Cursors in the API: their part in an append, and the calls that list and change them.
//!
//! The state machine compares and moves a cursor. A mere check never reaches the log: the leader
//! answers it from its applied State.

use std::sync::Arc;

use futures::future::BoxFuture;
use pyramid_protocol::cursor::{validate_name, validate_value};
use pyramid_protocol::limits::CURSORS_PER_PAGE_MAX;
use pyramid_protocol::outbox::{PAUSE_CURSOR, is_outbox_cursor};
use pyramid_protocol::pb::stored::v1::change_cursors::Change;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::stored::v1::{self as stored, CursorMove};
use pyramid_protocol::pb::v1::change_cursors_request::Change as RequestedChange;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_protocol::{SpiffeId, StreamId};
use pyramid_state::{
    AppendOutcome, AppendPosition, AppendRefusal, ControlOutcome, CursorRefusal, State, Stream,
    Tenant, cursor_move,
};

use crate::api::streams::{charge_command, parse_name, resolve, unexpected_outcome};
use crate::log::admission::{APPEND_OVERHEAD_BYTES, Permit};
use crate::log::appender::{AppendResult, AppenderFailure, Leadership, SessionStream};
use crate::member::{Member, refusals};
use crate::memory::{MemoryAccount, MemoryReservation};
use crate::outboxes::newest_erasure;
use crate::permissions::{Caller, Permission};
use crate::pool::Pool;

/// The maximum length of an owner that is set by hand, in bytes. The longest names of Kubernetes fit.
/// Cursors are charged for a usual owner, so much longer ones would escape the tenant's share.
const OWNER_BYTES_MAX: usize = 512;

/// The cursor of an append. Its session keeps it until the response, to explain a refusal.
pub(super) struct AppendCursor {
    pub(super) update: Arc<CursorMove>,
    /// The encoded length in the request.
    pub(super) len_bytes: usize,
    _memory: MemoryReservation,
}

impl AppendCursor {
    /// Validates the cursor of a request, if it has one.
    pub(super) fn parse(
        request: &pb::AppendRequest,
        caller: &Caller,
        account: &MemoryAccount,
    ) -> Result<Option<Self>, Refusal> {
        let Some(update) = &request.cursor else {
            return Ok(None);
        };
        if request.expected_next.is_some()
            || request.producer.is_some()
            || request.unchanged_since.is_some()
        {
            return Err(refusals::bad_request(
                "an append with a cursor must not set expected_next, producer or \
                 unchanged_since",
            ));
        }
        update.validate(request.has_records())?;
        let len_bytes = request.payload_len() - request.records_len();
        let memory = account.reserve(Pool::Calls, len_bytes + APPEND_OVERHEAD_BYTES)?;
        let update = Arc::new(cursor_move(caller.identity(), update.clone()));
        Ok(Some(Self {
            update,
            len_bytes,
            _memory: memory,
        }))
    }

    /// Refuses a move that would pause the stream's outboxes, unless the caller may do that.
    pub(super) fn check_pause(&self, caller: &Caller, stream: &Stream) -> Result<(), Refusal> {
        let others = self.update.others.iter().map(|it| &it.name);
        let mut names = others.chain([&self.update.name]);
        if names.any(|it| it == PAUSE_CURSOR) && !caller.can_pause_outboxes(stream) {
            return caller.check(Permission::Manage, stream);
        }
        Ok(())
    }

    pub(super) fn is_check(&self) -> bool {
        self.update.next == self.update.base
    }

    /// Returns a future that answers a check. The session first polls it when all earlier appends
    /// have completed, so the check sees their effects.
    pub(super) fn check(
        &self,
        member: &Arc<Member>,
        leadership: &Leadership,
        session: &SessionStream,
        stream_id: StreamId,
    ) -> BoxFuture<'static, AppendResult> {
        let member = Arc::clone(member);
        let update = Arc::clone(&self.update);
        let leadership = leadership.clone();
        let session = session.clone();
        Box::pin(async move {
            let result = if session.is_broken() {
                Err(AppenderFailure::SessionBroken)
            } else if member.confirm(&leadership).await.is_err() {
                Err(AppenderFailure::NotLeader)
            } else {
                let checked = member
                    .view
                    .read(|state, _| compare(state, stream_id, &update));
                Ok(checked.map_or_else(AppendOutcome::Refused, AppendOutcome::Appended))
            };
            if !matches!(result, Ok(AppendOutcome::Appended(_))) {
                session.mark_broken();
            }
            result
        })
    }

    /// Adds names and the stored value to a refusal. They come from the current State, because an
    /// outcome has no text. Returns `None` if that State no longer has such a conflict.
    pub(super) fn explain(&self, state: &State, stream_id: StreamId) -> Option<Refusal> {
        let stream = state.stream(stream_id)?;
        let update = &*self.update;
        if let Some((name, cursor)) = stream.cursors.first_foreign(update, state.epoch()) {
            let stream = stream.name.as_str();
            let identity = &update.identity;
            return Some(refusals::cursor_denied(
                stream,
                name,
                &cursor.owner,
                identity,
            ));
        }
        let value = stream.cursors.value(&update.name);
        if value != update.base {
            return Some(refusals::wrong_cursor(&update.name, value));
        }
        let is_lost = stream.cursors.has_lost() && value.is_empty() && !update.next.is_empty();
        is_lost.then(|| refusals::cursors_lost(stream.name.as_str(), &update.name))
    }
}

/// Reserves the memory of the cursors that an append may create, until `permit` is released.
pub(super) fn reserve_metadata(
    member: &Member,
    stream_id: StreamId,
    update: &CursorMove,
    permit: &mut Permit,
) -> Result<(), Refusal> {
    if !update.base.is_empty() && update.others.is_empty() {
        return Ok(());
    }
    // The lock on State keeps other appends from turning their reservations into cursors.
    member.view.read(|state, _| -> Result<(), Refusal> {
        let stream = state.stream(stream_id);
        let bytes = stream.map_or(0, |it| it.cursors.growth_bytes(update));
        if bytes > 0 {
            let share = member.memory.metadata_share(state, &permit.tenant);
            permit.reserve_metadata(share, bytes)?;
        }
        Ok(())
    })
}

/// Returns whether [`AppendCursor::explain`] has more to say about this result.
pub(super) fn is_conflict(result: &AppendResult) -> bool {
    use CursorRefusal::{Lost, OtherOwner, WrongValue};
    matches!(
        result,
        Ok(AppendOutcome::Refused(AppendRefusal::Cursor(
            OtherOwner | WrongValue | Lost
        )))
    )
}

/// Answers a check with the end of the stream. After a drain, another Writer may move the cursor.
fn compare(
    state: &State,
    stream_id: StreamId,
    update: &CursorMove,
) -> Result<AppendPosition, AppendRefusal> {
    let stream = state.stream(stream_id).ok_or(AppendRefusal::NoStream)?;
    let epoch = state.epoch();
    if state.drained_index().is_some() {
        return Err(AppendRefusal::Drained);
    }
    stream
        .cursors
        .check(update, epoch)
        .map_err(AppendRefusal::Cursor)?;
    Ok(AppendPosition {
        first: stream.next,
        next: stream.next,
        epoch,
        time_ms: state.time_ms(),
    })
}

/// Returns a page of a stream's cursors to a caller that has any permission on it.
pub(super) async fn list(
    member: &Member,
    caller: &Caller,
    request: &pb::ListCursorsRequest,
) -> Result<pb::ListCursorsResponse, Refusal> {
    let name = parse_name(&request.stream)?;
    member.ensure_readable().await?;
    let allowance = member.allowances.of(caller);
    let _turn = allowance.steps.take_for(CURSORS_PER_PAGE_MAX).await;
    let stored = member.view.read(|state, _| {
        let stream = state
            .stream_by_name(&name)
            .filter(|stream| caller.can_see(stream));
        stream.map(|stream| (Arc::clone(&stream.cursors), newest_erasure(stream)))
    });
    let (stored, newest_erasure) = stored.ok_or_else(|| caller.stream_not_found(name.as_str()))?;
    let mut remaining = stored
        .after(&request.after)
        .map(|(name, cursor)| pb::Cursor {
            name: name.to_owned(),
            value: cursor.value.clone(),
            owner: cursor.owner.clone(),
            time_ms: cursor.time_ms,
        });
    let cursors = remaining.by_ref().take(CURSORS_PER_PAGE_MAX).collect();
    Ok(pb::ListCursorsResponse {
        cursors,
        more: remaining.next().is_some(),
        newest_erasure,
    })
}

/// Sets or removes cursors for a manager of the stream, or for an appender that could move them.
pub(super) async fn change(
    member: &Member,
    caller: &Caller,
    request: pb::ChangeCursorsRequest,
) -> Result<pb::ChangeCursorsResponse, Refusal> {
    let name = parse_name(&request.stream)?;
    member.ensure_leader().await?;
    let mut requested = request.change;
    let stream = resolve(member, caller, Permission::Manage, &name, None).or_else(|refusal| {
        let stream = resolve(member, caller, Permission::Append, &name, None).ok();
        let epoch = member.view.read(|state, _| state.epoch());
        let stream = stream.filter(|it| appender_may_change(caller, it, requested.as_ref(), epoch));
        let stream = stream.ok_or(refusal)?;
        // Without an owner, an appender of any namespace could move the cursor. An existing owner
        // stays, because the cursor may belong to the outbox of a guest.
        if let Some(RequestedChange::Set(set)) = &mut requested
            && (stream.cursors.get(&set.name)).is_none_or(|it| it.owner.is_empty())
        {
            set.owner.get_or_insert(caller.identity().to_owned());
        }
        Ok::<_, Refusal>(stream)
    })?;
    let stream_id = stream.id.get();
    let change = parse_change(caller, requested)?;
    charge_command(member, caller)?;
    let command = stored::ChangeCursors {
        stream_id,
        change: Some(change),
    };
    let outcome = member
        .command_of(caller, Command::ChangeCursors(command))
        .await?;
    let ControlOutcome::CursorsChanged { count } = outcome else {
        return Err(unexpected_outcome(&outcome));
    };
    Ok(pb::ChangeCursorsResponse { changed: count })
}

/// An appender can give its own cursor any value, so removing it needs no further permission. The
/// remedies for an outbox also set its cursors.
fn appender_may_change(
    caller: &Caller,
    stream: &Stream,
    change: Option<&RequestedChange>,
    epoch: u64,
) -> bool {
    let is_of_own_outbox = |name: &str| match stream.cursors.get(name) {
        _ if !is_outbox_cursor(name) => false,
        Some(cursor) if name != PAUSE_CURSOR && !cursor.owner.is_empty() => {
            // A guest could otherwise take the name of a cursor before its outbox does.
            cursor.admits(name, caller.identity(), epoch) || caller.is_of_namespace(stream)
        }
        Some(_) | None => caller.can_pause_outboxes(stream),
    };
    match change {
        Some(RequestedChange::Remove(name)) => {
            stream.cursors.owns(caller.identity(), name) || is_of_own_outbox(name)
        }
        Some(RequestedChange::Set(set)) => {
            // The stream's namespace hands the cursor to its own outbox, or clears the owner for a guest.
            (set.owner.is_none() || caller.is_of_namespace(stream)) && is_of_own_outbox(&set.name)
        }
        Some(RequestedChange::AllowNew(_)) | None => false,
    }
}

fn parse_change(caller: &Caller, change: Option<RequestedChange>) -> Result<Change, Refusal> {
    match change {
        Some(RequestedChange::Set(pb::SetCursor { name, value, owner })) => {
            validate_name(&name)?;
            value.as_deref().map(validate_value).transpose()?;
            check_owner(caller, owner.as_deref().unwrap_or_default())?;
            Ok(Change::Put(stored::PutCursor { name, value, owner }))
        }
        Some(RequestedChange::Remove(name)) => {
            validate_name(&name)?;
            Ok(Change::Remove(name))
        }
        Some(RequestedChange::AllowNew(true)) => Ok(Change::AllowNew(stored::AllowNewCursors {})),
        Some(RequestedChange::AllowNew(false)) | None => Err(refusals::bad_request(
            "set one of `set`, `remove` and `allow_new`",
        )),
    }
}

/// Checks a new owner. Its tenant is charged for the cursor, so a tenant may name only its own
/// identities, or it could use up the share of another.
fn check_owner(caller: &Caller, owner: &str) -> Result<(), Refusal> {
    if owner.is_empty() || owner == caller.identity() {
        return Ok(());
    }
    if owner.len() > OWNER_BYTES_MAX {
        return Err(refusals::bad_request(format!(
            "the owner has more than {OWNER_BYTES_MAX} bytes; set an empty owner, and the next \
             identity that moves the cursor becomes the owner"
        )));
    }
    let owner: SpiffeId = owner
        .parse()
        .map_err(|error| refusals::bad_request(format!("owner: {error}")))?;
    if *caller == Caller::Local || Tenant::of_identity(Some(&owner)) == caller.tenant() {
        return Ok(());
    }
    let message = format!(
        "only the Writer's administrator may give a cursor to another tenant; set an empty owner, \
         and {owner} becomes the owner with its next move"
    );
    Err(Refusal::new(Reason::Denied, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_that_is_set_by_hand_has_a_limit() {
        let owner = |len| format!("{:a<len$}", "spiffe://pyramid/ns/shop/sa/");
        assert_eq!(check_owner(&Caller::Local, &owner(OWNER_BYTES_MAX)), Ok(()));
        assert!(check_owner(&Caller::Local, &owner(OWNER_BYTES_MAX + 1)).is_err());
    }
}
