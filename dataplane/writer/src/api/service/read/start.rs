//! Where a read begins.

use std::sync::Arc;

use pyramid_protocol::Offset;
use pyramid_protocol::pb::v1::read_request::Start;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_storage::chunk::Start as ChunkStart;

use super::{chunk_refusal, open, present, trimmed};
use crate::member::Member;
use crate::member::rights::Caller;
use crate::memory::Account;
use crate::state::Stream as StreamState;

/// The offset of the first record that is asked for.
pub(super) async fn find(
    member: &Member,
    caller: &Caller,
    account: &Account,
    stream: &StreamState,
    epoch: u32,
    request: &pb::ReadRequest,
) -> Result<Offset, Refusal> {
    match request.start {
        Some(Start::Offset(offset)) => {
            let offset = Offset::new(offset);
            check_epoch(stream, epoch, request.epoch, offset)?;
            check_range(stream, offset)?;
            Ok(offset)
        }
        Some(Start::LastRecords(count)) => {
            let from = stream.next.get().saturating_sub(count).max(stream.first.get());
            Ok(Offset::new(from))
        }
        Some(Start::TimeMs(time_ms)) => since(member, caller, account, stream, time_ms).await,
        None => Ok(stream.first),
    }
}

/// A position of an older epoch is good up to the smallest safe offset recorded since.
fn check_epoch(
    stream: &StreamState,
    epoch: u32,
    of_position: Option<u32>,
    offset: Offset,
) -> Result<(), Refusal> {
    let Some(of_position) = of_position else { return Ok(()) };
    if of_position > epoch {
        return Err(Refusal::new(
            Reason::Unavailable,
            format!("this replica is at epoch {epoch} and has not seen {of_position} yet; retry"),
        ));
    }
    match stream.safe_since(of_position) {
        Some(safe) if offset > safe => Err(Refusal::new(
            Reason::EpochChanged,
            format!(
                "the Writer was recovered; offsets of epoch {of_position} are good up to {safe}"
            ),
        )
        .with_detail(Detail::SafeOffset(safe.get()))),
        Some(_) | None => Ok(()),
    }
}

fn check_range(stream: &StreamState, offset: Offset) -> Result<(), Refusal> {
    if offset < stream.first {
        return Err(trimmed(stream, offset));
    }
    if offset > stream.next {
        return Err(Refusal::new(
            Reason::BeyondNext,
            format!("the stream ends at {}, below offset {offset}", stream.next),
        )
        .with_detail(Detail::NextOffset(stream.next.get())));
    }
    Ok(())
}

/// The first batch appended at or after a log time; the end if there is none.
async fn since(
    member: &Member,
    caller: &Caller,
    account: &Account,
    stream: &StreamState,
    time_ms: u64,
) -> Result<Offset, Refusal> {
    // Both places in one look: in between, a range could go from the one to the other unseen.
    let found = member.view.read(|state, live| {
        let stream = present(state, caller, stream.name.as_str(), stream.id)?;
        let in_chunk = stream.chunks.from(stream.first).find(|c| c.last_time_ms >= time_ms);
        let in_chunk = in_chunk.cloned();
        Ok::<_, Refusal>((Arc::clone(stream), in_chunk, live.batch_since(stream.id, time_ms)))
    });
    let (stream, in_chunk, in_log) = found?;
    let base = match in_chunk {
        Some(chunk) => {
            let start = ChunkStart::Time(time_ms);
            let mut chunk = open(member, account, &stream, chunk, start)?;
            let batches = chunk.reader.next().await.map_err(|error| chunk_refusal(&error))?;
            batches.and_then(|batches| batches.first().map(|batch| batch.base_offset))
        }
        None => in_log.map(|batch| batch.base),
    };
    Ok(base.unwrap_or(stream.next).max(stream.first))
}
