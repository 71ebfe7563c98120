//! Finds the offset up to which all shards and attached Pods of a subscription have applied a stream.

use pyramid_protocol::pb::stored::v1::Subscription;
use pyramid_protocol::pb::v1::{self as pb, PositionSource};
use pyramid_state::{State, Stream};

use super::{LagSnapshot, Progress, SubscriptionLag, count};

pub(crate) struct AppliedProgress<'a>(SubscriptionLag<'a>);

/// The progress of a subscription in one stream.
pub(crate) struct AppliedOffset {
    /// The lowest position, or `None` if one is unknown.
    pub(crate) offset: Option<u64>,
    /// Whether attached pushers have reported all positions.
    pub(crate) is_reported: bool,
    /// Whether all positions are newer than the ticket. An older one may predate a restore or a replay.
    pub(crate) is_confirmed: bool,
    pub(crate) worst: pb::StreamProgress,
}

impl LagSnapshot {
    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    pub(crate) fn applied_progress<'a>(
        &'a self,
        subscription: &'a Subscription,
    ) -> AppliedProgress<'a> {
        AppliedProgress(self.of(subscription))
    }
}

impl<'a> AppliedProgress<'a> {
    pub(crate) fn pusher_count(&self) -> u32 {
        count(self.0.pushers.len())
    }

    pub(crate) fn in_stream(&self, stream: &'a Stream, ticket: pb::FlushTicket) -> AppliedOffset {
        let lag = &self.0;
        let subscription = lag.subscription;
        let name = stream.name.as_str();
        // In Broadcast mode, the remembered position may be that of another Pod's database.
        let needs_reports = lag.reporters.is_none() && !lag.pushers.is_empty();
        let mut offset = Some(stream.next.get());
        let mut is_reported = true;
        let mut is_confirmed = true;
        let mut worst: Option<Progress<'_>> = None;
        let shards = subscription.shard_count().shards();
        let all = shards.flat_map(|shard| lag.progress(name, Some(stream), shard));
        for progress in all.filter(|it| !it.is_standby) {
            let is_own = progress.source == PositionSource::Reported;
            let known = progress.lag.filter(|_| is_own || !needs_reports);
            let reached = known.map(|it| stream.next.get().saturating_sub(it.records));
            // `None` is the lower one.
            offset = offset.min(reached);
            is_reported &= is_own;
            is_confirmed &= if is_own {
                let checked = progress.report.and_then(|it| it.checked_ticket);
                checked.is_some_and(|it| it.covers(ticket))
            } else {
                // Only then does the Writer have the real position.
                subscription.at_least_once
            };
            if worst.is_none_or(|it| progress.rank() < it.rank()) {
                worst = Some(progress);
            }
        }
        AppliedOffset {
            offset,
            is_reported,
            is_confirmed,
            worst: worst.map(|it| it.message()).unwrap_or_default(),
        }
    }
}
