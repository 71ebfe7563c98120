//! [`CauseTracker`]: gives each push the cause of the rows that its handler publishes, and ends a push
//! where the outbox's watermarks are.
//!
//! After a restore or a replay, a push could have both records that were handled before and new ones.
//! The outbox could not tell which rows belong to which, and would stop for a review. Nothing here is
//! needed to prevent a repeat, so a failed lookup does not hold up the push.

use std::collections::BTreeSet;

use futures::StreamExt as _;
use pyramid_client::read;
use pyramid_outbox::{Lineage, Watermark, Watermarks};
use pyramid_protocol::limits::PROBE_OFFSET;
use pyramid_protocol::origin::Origin;
use pyramid_protocol::pb::v1::refusal::Detail;
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_protocol::shard::position_name;
use pyramid_protocol::{Offset, Position, StreamName};
use pyramid_sql::cause::{Link, PushCause};
use tokio::time::timeout;

use super::context::WorkerContext;
use super::outputs::LOOKUP_TIMEOUT;
use crate::application::Oversized;
use crate::application::negotiation::{PushSummary, records_before};
use crate::subscribed_stream::SubscribedStream;

/// The most links in a ticket, whose size is limited.
const LINKS_MAX: usize = 4;

/// What one worker knows about the rows that its handler has published.
#[derive(Debug, Default)]
pub(super) struct CauseTracker {
    /// The base and the end of the last push that continued the pushes before it.
    last_push: Option<(Position, Position)>,
    /// The end of the last accepted records. Their rows may not be sent yet.
    accepted: Option<Position>,
    cuts: BTreeSet<u64>,
    links: Vec<Link>,
}

impl CauseTracker {
    /// Returns the cause of a push that has records.
    ///
    /// # Errors
    ///
    /// Fails if the push must be shorter.
    pub(super) async fn prepare(
        &mut self,
        shared: &WorkerContext,
        key: &SubscribedStream,
        push: &PushSummary,
        is_broadcast: bool,
    ) -> Result<Option<PushCause>, Oversized> {
        let is_continuation = self.is_continuation(push);
        let Some((first, last)) = push.runs.first().zip(push.runs.last()) else {
            if is_continuation && push.base != Some(push.next) {
                self.last_push = push.base.zip(Some(push.next));
            }
            return Ok(None);
        };
        let start = first.start.get();
        let end = last.end.get();
        // A watermark can have risen since the last lookup, so look again before passing one.
        let reaches_cut = self.cuts.range(start..end).next().is_some();
        if !shared.outputs.streams.is_empty() && (!is_continuation || reaches_cut) {
            Box::pin(self.look_up(shared, key, push.next)).await;
        }
        self.last_push = push.base.zip(Some(push.next));
        match self.cuts.range(start + 1..end.max(start + 1)).next() {
            Some(cut) => Err(Oversized {
                records_max: records_before(&push.runs, Offset::new(*cut)),
            }),
            None => Ok(Some(PushCause {
                start,
                end,
                is_broadcast: is_broadcast && !shared.outputs.is_only_pusher,
                links: self.links.clone(),
            })),
        }
    }

    /// Notes how far the handler has accepted the push with this cause.
    pub(super) fn record_accepted(&mut self, cause: &PushCause, accepted: &pb::Accepted) {
        let next = accepted.next.and_then(|it| Position::try_from(it).ok());
        let end = Offset::new(cause.end);
        let next = next.map(|it| Position {
            offset: it.offset.min(end),
            ..it
        });
        let is_further = |it: &Position| {
            self.accepted
                .is_none_or(|old| Lineage::from(old) != (*it).into() || old.offset < it.offset)
        };
        self.accepted = next.filter(is_further).or(self.accepted);
    }

    fn is_continuation(&self, push: &PushSummary) -> bool {
        self.last_push
            .zip(push.base)
            .is_some_and(|((last_base, last_next), base)| {
                Lineage::from(last_next) == push.next.into()
                    && last_base.offset < base.offset
                    && base.offset <= last_next.offset
            })
    }

    async fn look_up(&mut self, shared: &WorkerContext, key: &SubscribedStream, at: Position) {
        let lineage = Lineage::from(at);
        let stream = &key.cursor.stream;
        let listed = shared.outputs.watermarks().await;
        let all: Vec<_> = listed.iter().flat_map(Watermarks::iter).collect();
        let watermarks = select(shared, key, lineage, all).await;
        let mut others: BTreeSet<_> = watermarks.iter().map(Watermark::lineage).collect();
        others.extend(self.accepted.map(Lineage::from));
        others.remove(&lineage);
        // The links that are known stay, because a later lookup can fail.
        let is_same_lineage = self.last_push.is_some_and(|(_, it)| lineage == it.into());
        let mut links = std::mem::take(&mut self.links);
        links.retain(|_| is_same_lineage);
        for other in others.into_iter().rev() {
            if other.link_in(&links).is_none() && links.len() < LINKS_MAX {
                let link = timeout(LOOKUP_TIMEOUT, find_link(shared, stream, other, at)).await;
                links.extend(link.ok().flatten());
            }
        }
        self.cuts.clear();
        for watermark in watermarks {
            self.cuts
                .extend(watermark.translate(lineage, &links).cuts(key.cursor.shard));
        }
        let accepted = self.accepted.filter(|it| lineage == (*it).into());
        self.cuts.extend(accepted.map(|it| it.offset.get()));
        self.links = links;
    }
}

/// Returns the watermarks of this input. Without any, it may have been renamed, which only the database
/// knows. The result then has all watermarks for the records of this stream, also under its sources' ids.
async fn select(
    shared: &WorkerContext,
    key: &SubscribedStream,
    lineage: Lineage,
    mut all: Vec<(&str, Watermark)>,
) -> Vec<Watermark> {
    let stream = &key.cursor.stream;
    let input = position_name(&key.subscription, stream.as_str(), None);
    if all.iter().any(|(name, _)| *name == input) {
        all.retain(|(name, _)| *name == input);
    } else if !all.is_empty() {
        let found = timeout(LOOKUP_TIMEOUT, shared.stream_with_origins(stream)).await;
        let origins = found
            .ok()
            .and_then(Result::ok)
            .map(|(_, it)| it)
            .unwrap_or_default();
        let sources = origins.iter().map(|it| it.source_id);
        let stream_ids: Vec<_> = sources.chain([lineage.stream_id]).collect();
        all.retain(|(_, it)| stream_ids.contains(&it.lineage().stream_id));
    }
    all.into_iter().map(|(_, it)| it).collect()
}

/// Asks the Writer which records of another lineage the stream at `at` has.
async fn find_link(
    shared: &WorkerContext,
    stream: &StreamName,
    other: Lineage,
    at: Position,
) -> Option<Link> {
    let link = |first_offset, count| Link {
        stream_id: other.stream_id,
        epoch: other.epoch,
        first_offset,
        count,
    };
    if other.stream_id != Lineage::from(at).stream_id {
        let (_, mut origins) = shared.stream_with_origins(stream).await.ok()?;
        let is_copy = !origins.is_empty();
        origins.retain(|it| it.source_id == other.stream_id);
        let is_exact = |it: &Origin| {
            it.copy_next_offset == Some(it.offset_count()) && it.source_epoch == Some(other.epoch)
        };
        return match origins.as_slice() {
            [] if !is_copy => Some(link(0, 0)),
            [origin] if is_exact(origin) => Some(link(origin.first_offset, origin.offset_count())),
            _ => None,
        };
    }
    let beyond = Position {
        epoch: other.epoch,
        offset: Offset::new(PROBE_OFFSET),
        ..at
    };
    let mut reader = shared.reads.context().read_one(stream, beyond);
    while let Some(item) = reader.next().await {
        if let Err(read::Error::Refused(refusal)) = item {
            return match (refusal.reason(), refusal.detail) {
                (Reason::EpochChanged, Some(Detail::SafeOffset(safe))) => Some(link(0, safe)),
                (Reason::AheadOfStream, _) => Some(link(0, PROBE_OFFSET)),
                _ => None,
            };
        }
    }
    None
}
