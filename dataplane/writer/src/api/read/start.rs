//! Finds the offset at which a read starts.

use std::sync::Arc;

use pyramid_protocol::Offset;
use pyramid_protocol::pb::stored::v1::ChunkRef;
use pyramid_protocol::pb::v1::read_request::Start;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_runtime::past_time;
use pyramid_state::Stream as StreamState;
use pyramid_storage::chunk::StartPosition as ChunkStart;

use super::failures::{known_loss_refusal, read_refusal, trimmed_refusal};
use super::{open, read_page};
use crate::api::streams::existing_stream;
use crate::member::{Member, refusals};
use crate::memory::MemoryAccount;
use crate::permissions::Caller;

/// Resolves the requested start position to an offset, for a read that may send records up to `end`.
pub(super) async fn start_offset(
    member: &Member,
    caller: &Caller,
    account: &MemoryAccount,
    stream: &StreamState,
    end: Offset,
    epoch: u64,
    request: &pb::ReadRequest,
) -> Result<Offset, Refusal> {
    match request.start {
        Some(Start::Offset(offset)) => {
            let offset = Offset::new(offset);
            check_epoch(member, stream, epoch, request.epoch, offset)?;
            check_range(stream, offset)?;
            Ok(offset)
        }
        Some(Start::LastRecords(count)) => {
            let from = end.get().saturating_sub(count).max(stream.first.get());
            Ok(Offset::new(from))
        }
        Some(Start::TimeMs(time_ms)) => {
            past_time::check(time_ms, member.consensus.wall_ms(), stream.last_time_ms)
                .map_err(|error| Refusal::new(Reason::Invalid, error.to_string()))?;
            let found = offset_at_time(member, caller, account, stream, time_ms).await?;
            Ok(if request.archived_only {
                found.min(end.max(stream.first))
            } else {
                found
            })
        }
        None => Ok(stream.first),
    }
}

/// Checks that a position is from this history, and does not exceed any safe offset recorded since.
pub(in crate::api) fn check_epoch(
    member: &Member,
    stream: &StreamState,
    epoch: u64,
    position_epoch: Option<u64>,
    offset: Offset,
) -> Result<(), Refusal> {
    let Some(position_epoch) = position_epoch else {
        return Ok(());
    };
    if !member
        .view
        .read(|state, _| state.descends_from(position_epoch))
    {
        return Err(refusals::epoch_unknown(epoch, position_epoch));
    }
    match stream.safe_since(position_epoch) {
        Some(safe) if offset > safe => Err(Refusal::new(
            Reason::EpochChanged,
            format!(
                "the Writer was recovered; the records of epoch {position_epoch} are lost from \
                 offset {safe} on"
            ),
        )
        .with_detail(Detail::SafeOffset(safe.get()))),
        Some(_) | None => Ok(()),
    }
}

pub(in crate::api) fn check_range(stream: &StreamState, offset: Offset) -> Result<(), Refusal> {
    if offset < stream.first {
        return Err(trimmed_refusal(stream, offset));
    }
    if offset > stream.next {
        return Err(Refusal::new(
            Reason::AheadOfStream,
            format!(
                "offset {offset} is beyond the end of the stream at {}",
                stream.next
            ),
        )
        .with_detail(Detail::NextOffset(stream.next.get())));
    }
    Ok(())
}

/// Returns the offset of the first batch appended at or after `time_ms`, or the end of the stream.
async fn offset_at_time(
    member: &Member,
    caller: &Caller,
    account: &MemoryAccount,
    stream: &StreamState,
    time_ms: u64,
) -> Result<Offset, Refusal> {
    // Search chunks and log under one lock, or a range being shipped could be missed in both.
    let found = member.view.read(|state, live| {
        let stream = existing_stream(state, caller, stream.name.as_str(), stream.id)?;
        Ok::<_, Refusal>((Arc::clone(stream), live.batch_since(stream.id, time_ms)))
    });
    let (stream, in_log) = found?;
    let is_before = |chunk: &ChunkRef| chunk.last_time_ms < time_ms;
    let page = stream
        .pages
        .after(|page| page.last_time_ms < time_ms)
        .next();
    let in_chunk = match page {
        Some(page) => read_page(member, &stream, page)
            .await?
            .iter()
            .find(|it| !is_before(it))
            .cloned(),
        None => stream.chunks.after(is_before).next().cloned(),
    };
    // A page may still have chunks that are trimmed.
    if in_chunk
        .as_ref()
        .is_some_and(|chunk| chunk.next_offset <= stream.first.get())
    {
        return Ok(stream.first);
    }
    let base = match in_chunk {
        Some(chunk) => {
            let base = Offset::new(chunk.base_offset).max(stream.first);
            let start = ChunkStart::Time(time_ms);
            let allowance = member.allowances.of(caller);
            let mut chunk = open(member, &allowance, account, &stream, chunk, start)?;
            let batches = chunk.reader.next().await.map_err(|error| {
                if !error.is_loss() {
                    return read_refusal(member, &error);
                }
                member.chunks.pages.suspect(stream.id, base);
                known_loss_refusal(&stream, base).unwrap_or_else(|| read_refusal(member, &error))
            })?;
            batches.and_then(|batches| batches.first().map(|batch| batch.base_offset))
        }
        None => in_log.map(|batch| batch.base),
    };
    Ok(base.unwrap_or(stream.next).max(stream.first))
}
