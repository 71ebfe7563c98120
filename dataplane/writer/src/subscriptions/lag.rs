//! Computes the lag of subscriptions from the pushers' reports and the remembered positions.
//!
//! Everything here is a pure function of a [`LagSnapshot`], which holds no lock.

mod applied;
mod backlog;
mod divergence;
pub(crate) mod round;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message as _;
use pyramid_protocol::limits::STATS_BYTES_MAX;
use pyramid_protocol::pb::stored::v1::{DeliveryMode, RememberedPosition, StartFrom, Subscription};
use pyramid_protocol::pb::v1::{self as pb, PositionSource, PushState};
use pyramid_protocol::shard::cursor_name;
use pyramid_protocol::{Shard, ShardCount};
use pyramid_runtime::millis;
use pyramid_state::bookmark::Bookmark;
use pyramid_state::live_index::LiveIndex;
use pyramid_state::view::View;
use pyramid_state::{State, Stream};
use tokio::time::Instant;

use self::backlog::{Backlog, Lag};
use crate::log::appender::AppenderHandle;
use crate::objects::context::handle::ShipperHandle;
use crate::permissions::{Caller, subscription_may_see};
use crate::subscriptions::attachments::Attachments;
use crate::subscriptions::attachments::reports::{
    DepartedPositions, FinalReports, Pusher, VANISHED_FOR, VanishedPod, is_failure,
};
use crate::subscriptions::parking;

/// The number of listed streams per subscription, by default and at most.
const LISTED_STREAMS: usize = 10;
const LISTED_STREAMS_MAX: usize = 1_000;

/// An upper bound on the size of the tag and length of a nested message, or of a small field.
const FIELD_OVERHEAD_BYTES: usize = 8;

/// A preview of a retention looks this far ahead, because the user needs some time to confirm it.
const PREVIEW_MS: u64 = 60_000;

/// A report of `WAITING` is wrong if an unaccepted record is older than this.
const WAITING_LAG_MS_MAX: u64 = 30_000;

/// A wait for the archive is a failure once it has exceeded the archive interval by more than this.
const ARCHIVE_DELAY_MS_MAX: u64 = 10_000;

/// This names no error of the store, because tenants must not learn about the bucket.
const ARCHIVE_IS_LATE: &str = "waiting for the archive, because the object store is down or slow; \
                               see the Writer's status and log";

/// The reports and the State at one point in time.
pub(crate) struct LagSnapshot {
    state: State,
    live: LiveIndex,
    archived_ends: Option<Arc<Bookmark>>,
    archive_interval_ms: u64,
    /// The attached pushers by subscription, in the order in which they attached.
    pushers: BTreeMap<String, Vec<Pusher>>,
    final_reports: BTreeMap<String, Arc<FinalReports>>,
    vanished: BTreeMap<String, VanishedPod>,
    departed: BTreeMap<String, Arc<DepartedPositions>>,
    now: Instant,
    time_ms: u64,
    running_ms: u64,
}

/// One subscription with its pushers.
struct SubscriptionLag<'a> {
    snapshot: &'a LagSnapshot,
    subscription: &'a Subscription,
    /// The newest attachment of each Pod. A Pod that reconnects is briefly attached twice.
    pushers: Vec<&'a Pusher>,
    /// The pushers that have a report on each cursor, if the subscription is Exclusive.
    reporters: Option<BTreeMap<&'a str, Vec<&'a Pusher>>>,
    /// The distinct callers among the pushers.
    callers: BTreeSet<&'a Caller>,
    final_reports: Option<&'a FinalReports>,
    /// Whether the lag includes streams whose grant is lost. The subscription's owner must not see that.
    counts_lost_grants: bool,
}

/// The progress of one pusher, or of none, in one stream or shard.
#[derive(Clone, Copy)]
struct Progress<'a> {
    stream: &'a str,
    shard: Shard,
    pusher: Option<&'a Pusher>,
    report: Option<&'a pb::StreamReport>,
    accepted: Option<pb::Position>,
    source: PositionSource,
    next_offset: Option<u64>,
    lag: Option<Lag>,
    /// Whether another pusher is responsible for the stream, so that this one does not count.
    is_standby: bool,
    /// The reason why the state in `report` cannot be trusted.
    outdated_because: Option<&'static str>,
    /// By how much the archive is late, if the pusher has nothing else to wait for.
    archive_delay_ms: Option<u64>,
    /// The name of the Pod, if the entry stands for one that has vanished.
    vanished_pod: Option<&'a str>,
    /// The highest offset of any pusher in the stream or shard, including those that have just
    /// gone.
    furthest_offset: Option<u64>,
}

impl LagSnapshot {
    /// Returns `None` unless this replica leads.
    pub(crate) fn take(
        attachments: &Attachments,
        view: &View,
        shipper: &ShipperHandle,
        appender: &AppenderHandle,
    ) -> Option<Self> {
        // The reports are read first, so that no position is ahead of the State, and a final report
        // that is missing here has been applied.
        let attachments = attachments.snapshot();
        let image = view.image();
        Some(Self {
            state: image.state,
            live: image.live,
            archived_ends: shipper.archived_ends(),
            archive_interval_ms: millis(shipper.archive_interval()),
            pushers: attachments.pushers,
            final_reports: attachments.final_reports,
            vanished: attachments.vanished,
            departed: attachments.departed,
            now: Instant::now(),
            time_ms: appender.log_time_ms()?,
            running_ms: appender.running_ms()?,
        })
    }

    /// Returns the final reports of the subscriptions that exist, and those of deleted ones.
    pub(crate) fn into_final_reports(self) -> [BTreeMap<String, Arc<FinalReports>>; 2] {
        let (existing, deleted) = self
            .final_reports
            .into_iter()
            .partition(|(name, _)| self.state.subscription(name).is_some());
        [existing, deleted]
    }

    /// Returns the totals of all subscriptions, without their streams. They are for the metrics, so they
    /// include the streams that a subscription may no longer read.
    pub(crate) fn totals(&self) -> Vec<pb::SubscriptionStats> {
        self.state
            .subscriptions("")
            .map(|it| SubscriptionLag {
                counts_lost_grants: true,
                ..self.of(it)
            })
            .map(|it| it.stats(0, false))
            .collect()
    }

    /// Returns one page of `Admin.ListSubscriptionStats`. It lets other tasks run in between.
    pub(crate) async fn page(
        &self,
        request: &pb::ListSubscriptionStatsRequest,
    ) -> pb::ListSubscriptionStatsResponse {
        let streams_max = match usize::try_from(request.streams_max) {
            Ok(0) => LISTED_STREAMS,
            requested => requested.unwrap_or(usize::MAX).min(LISTED_STREAMS_MAX),
        };
        let listed = self.state.subscriptions(&request.after);
        let listed = listed.filter(|it| request.name.is_empty() || it.name == request.name);
        let mut page = pb::ListSubscriptionStatsResponse::default();
        let mut bytes = FIELD_OVERHEAD_BYTES;
        for subscription in listed {
            let stats = self.of(subscription).stats(streams_max, request.per_pusher);
            bytes += stats.encoded_len() + FIELD_OVERHEAD_BYTES;
            if bytes > STATS_BYTES_MAX && !page.subscriptions.is_empty() {
                page.more = true;
                break;
            }
            page.subscriptions.push(stats);
            tokio::task::yield_now().await;
        }
        page
    }

    /// Returns the subscriptions that list a stream, and may read it.
    pub(crate) fn readers(&self, stream: &Stream) -> Vec<&Subscription> {
        let name = stream.name.as_str();
        let all = self.state.subscriptions("");
        all.filter(|it| it.stream_index(name).is_some() && self.of(it).stream(name).is_some())
            .map(|it| &**it)
            .collect()
    }

    /// Returns whether a subscription is known to start before the offset `end` of a stream. The Writer
    /// does not know where a Broadcast subscription with `Latest` starts.
    pub(crate) fn starts_before(
        &self,
        subscription: &Subscription,
        stream: &Stream,
        end: u64,
    ) -> bool {
        let start = self.state.start_of(subscription, stream);
        subscription.start_from() != StartFrom::Latest || start.is_some_and(|it| it.offset < end)
    }

    /// Estimates the first offset that a stream would have after a minute with these retention limits,
    /// where 0 means unlimited.
    pub(crate) fn expiring_with(&self, stream: &Stream, age_ms: u64, bytes: u64) -> u64 {
        let due_by = |now_ms: u64| {
            (now_ms + PREVIEW_MS)
                .checked_sub(age_ms)
                .filter(|_| age_ms > 0)
        };
        let bytes_max = Some(bytes).filter(|it| *it > 0);
        let end = backlog::expired_chunks_end(stream, due_by(self.running_ms), bytes_max);
        if end < stream.shipped.get() {
            return end;
        }
        let appended_by = due_by(self.time_ms);
        let batches = self.live.batches(stream.id, stream.shipped);
        let last = batches
            .take_while(|it| Some(it.time_ms) <= appended_by)
            .last();
        last.map_or(end, |it| {
            end.max(it.base.get() + u64::from(it.record_count))
        })
    }

    /// Returns the subscriptions that are not known to have reached the offset `end` of a stream. It
    /// lets other tasks run in between.
    pub(crate) async fn behind(&self, stream: &Stream, end: u64) -> Vec<pb::LaggingSubscription> {
        let name = stream.name.to_string();
        let mut found = Vec::new();
        for subscription in self.state.subscriptions("") {
            if subscription.streams.binary_search(&name).is_ok() {
                found.extend(self.of(subscription).behind(stream, end));
                tokio::task::yield_now().await;
            }
        }
        found
    }

    fn of<'a>(&'a self, subscription: &'a Subscription) -> SubscriptionLag<'a> {
        let uid = uid(subscription);
        let mut pods = BTreeSet::new();
        let pushers = self
            .pushers
            .get(&subscription.name)
            .into_iter()
            .flatten()
            .rev();
        let pushers = pushers.filter(|it| it.uid == uid).filter(|it| {
            it.hello.pod.is_empty() || pods.insert((it.caller.identity(), it.hello.pod.as_str()))
        });
        let final_reports = self
            .final_reports
            .get(&subscription.name)
            .filter(|it| it.uid == uid);
        let pushers: Vec<_> = pushers.collect();
        let is_exclusive = subscription.mode() == DeliveryMode::Exclusive;
        let final_reports = final_reports.map(Arc::as_ref);
        SubscriptionLag {
            snapshot: self,
            subscription,
            reporters: is_exclusive.then(|| by_cursor(&pushers)),
            callers: pushers.iter().map(|it| &it.caller).collect(),
            pushers,
            final_reports,
            counts_lost_grants: false,
        }
    }
}

fn by_cursor<'a>(pushers: &[&'a Pusher]) -> BTreeMap<&'a str, Vec<&'a Pusher>> {
    let mut reporters: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for &pusher in pushers {
        for cursor in pusher.reports.keys() {
            reporters.entry(cursor.as_str()).or_default().push(pusher);
        }
    }
    reporters
}

impl<'a> SubscriptionLag<'a> {
    /// Returns the pushers that matter to a cursor, so that no shard visits all standbys.
    fn pushers_of(&self, cursor: &str) -> &[&'a Pusher] {
        match &self.reporters {
            Some(reporters) => reporters.get(cursor).map(Vec::as_slice).unwrap_or_default(),
            None => &self.pushers,
        }
    }

    /// Sums up all streams and pushers, and then lists the worst `streams_max` entries.
    fn stats(&self, streams_max: usize, per_pusher: bool) -> pb::SubscriptionStats {
        let Subscription {
            name,
            object,
            paused,
            streams,
            shards,
            ..
        } = self.subscription;
        let mut stats = pb::SubscriptionStats {
            name: name.clone(),
            object: object.clone().map(|it| pb::ObjectRef {
                uid: it.uid,
                generation: it.generation,
                namespace_uid: it.namespace_uid,
            }),
            paused: *paused,
            stream_count: count(streams.len()),
            shards: *shards,
            archive_interval_ms: self.archive_interval_ms(),
            pusher_count: count(self.pushers.len()),
            lag_records: Some(0),
            lag_ms: Some(0),
            append_error: self.first_pod_message(|it| &it.append_error),
            unready_pod: (self.pushers.iter().find(|it| !it.probe_error.is_empty()))
                .map(|it| it.hello.pod.clone())
                .unwrap_or_default(),
            probe_error: self.first_pod_message(|it| &it.probe_error),
            warning: self.warning(),
            ..Default::default()
        };
        let mut worst = Vec::new();
        let mut entries = 0;
        let mut divergences = Vec::new();
        let mut divergence_count = 0;
        for name in streams {
            let stream = self.stream(name);
            let mut totals = StreamTotals::CAUGHT_UP;
            let mut positions = Vec::new();
            for shard in self.subscription.shard_count().shards() {
                let mut all = self.progress(name, stream, shard);
                positions.extend(all.iter().filter_map(|it| it.accepted));
                all.iter()
                    .filter(|it| !it.is_standby)
                    .for_each(|it| totals.include(it));
                let (records, time_ms) = stream.map_or((0, 0), |it| self.parked(it, shard));
                stats.parked_records = stats.parked_records.saturating_add(records);
                stats.parked_time_ms = stats.parked_time_ms.max(time_ms);
                if !per_pusher {
                    all = all
                        .into_iter()
                        .min_by_key(Progress::rank)
                        .into_iter()
                        .collect();
                }
                entries += all.len();
                worst.append(&mut all);
                // There may be a million entries, so they are never all kept.
                if worst.len() > 2 * streams_max {
                    keep_worst(&mut worst, streams_max);
                }
            }
            totals.add_to(&mut stats);
            if let Some(stream) = stream {
                let found = divergence::find(&self.snapshot.state, stream, &positions);
                divergence_count += found.len();
                divergences.extend(found);
                divergences.truncate(streams_max);
            }
        }
        keep_worst(&mut worst, streams_max);
        stats.divergences_omitted = count(divergence_count - divergences.len());
        stats.divergences = divergences;
        let mut bytes = stats.encoded_len() + 3 * FIELD_OVERHEAD_BYTES;
        let listed = worst.iter().map(Progress::message).take_while(|message| {
            bytes += message.encoded_len() + FIELD_OVERHEAD_BYTES;
            bytes <= STATS_BYTES_MAX
        });
        stats.streams = listed.collect();
        stats.streams_omitted = count(entries - stats.streams.len());
        stats
    }

    /// Describes the subscription, unless all its shards and Pods have reached `end`.
    fn behind(&self, stream: &'a Stream, end: u64) -> Option<pb::LaggingSubscription> {
        let name = stream.name.as_str();
        let visible = self.stream(name);
        let shards = || self.subscription.shard_count().shards();
        // Any tenant can list a stream in a subscription, but only a reader has its records.
        if visible.is_none() && !self.has_read(stream) {
            return None;
        }
        let is_pod_absent = self.vanished_pod().is_some();
        // In Broadcast mode, the remembered position may be that of another Pod's database.
        let needs_reports = self.reporters.is_none() && !self.pushers.is_empty();
        let mut remaining_records = (!is_pod_absent).then_some(0);
        let mut has_active_shard = false;
        let mut totals = StreamTotals::CAUGHT_UP;
        for progress in shards().flat_map(|shard| self.progress(name, visible, shard)) {
            if !progress.is_standby {
                let is_own = !needs_reports || progress.source == PositionSource::Reported;
                let known = progress.next_offset.zip(progress.lag).filter(|_| is_own);
                let offset = known.map(|(next, lag)| next.saturating_sub(lag.records));
                let remaining = offset.map(|offset| end.saturating_sub(offset));
                remaining_records = max_if_known(remaining_records, remaining);
                totals.include(&progress);
                let mut own = StreamTotals::CAUGHT_UP;
                own.include(&progress);
                has_active_shard |= remaining != Some(0) && !own.is_halted;
            }
        }
        let is_stopped = visible.is_none() || self.subscription.paused || self.pushers.is_empty();
        let causes = [
            (visible.is_none(), "may no longer read the stream"),
            (totals.is_halted, "halted"),
            (self.subscription.paused, "paused"),
            (totals.is_retrying, "retrying"),
            (
                is_pod_absent,
                "a Pod has gone in the last 3 minutes, and may come back",
            ),
            (self.pushers.is_empty(), "no pusher"),
        ];
        let cause = causes.into_iter().find(|(applies, _)| *applies);
        (remaining_records != Some(0)).then(|| pb::LaggingSubscription {
            name: self.subscription.name.clone(),
            remaining_records,
            cause: cause.map_or("", |(_, text)| text).to_owned(),
            is_delivering: has_active_shard && !is_stopped,
        })
    }

    /// Returns the normal wait of a record, if only archived ones are delivered.
    fn archive_interval_ms(&self) -> Option<u64> {
        let interval_ms = self.snapshot.archive_interval_ms;
        self.subscription.archived_only.then_some(interval_ms)
    }

    /// Returns whether a pusher gets no further record of the stream until the archive advances.
    fn awaits_archive(&self, stream: Option<&Stream>, accepted: Option<pb::Position>) -> bool {
        let ends = self.snapshot.archived_ends.as_ref();
        self.subscription.archived_only
            && stream.zip(accepted).is_some_and(|(stream, accepted)| {
                let end = ends.and_then(|ends| ends.end_of(stream));
                end.is_none_or(|end| end.get() <= accepted.offset)
            })
    }

    fn warning(&self) -> String {
        parking::warning(&self.snapshot.state, &self.subscription.name).unwrap_or_default()
    }

    /// Returns the first message that is not empty, with the name of its Pod.
    fn first_pod_message(&self, message: fn(&Pusher) -> &str) -> String {
        let pusher = self.pushers.iter().find(|it| !message(it).is_empty());
        let with_pod = pusher.map(|it| format!("Pod {}: {}", it.hello.pod, message(it)));
        with_pod.unwrap_or_default()
    }

    /// Returns the progress of each pusher in a shard. At least one entry is not on standby.
    fn progress(
        &self,
        name: &'a str,
        stream: Option<&'a Stream>,
        shard: Shard,
    ) -> Vec<Progress<'a>> {
        let cursor = cursor_name(name, shard.to_field());
        let backlog = stream.map(|stream| self.backlog(stream, shard));
        let unknown = Progress {
            stream: name,
            shard,
            pusher: None,
            report: None,
            accepted: None,
            source: PositionSource::Unspecified,
            next_offset: stream.map(|stream| stream.next.get()),
            lag: None,
            is_standby: false,
            outdated_because: None,
            archive_delay_ms: None,
            vanished_pod: None,
            furthest_offset: None,
        };
        let at = |position: RememberedPosition, source| Progress {
            accepted: position.accepted.map(Into::into),
            source,
            lag: backlog.as_ref().and_then(|backlog| backlog.lag(&position)),
            ..unknown
        };
        let fallback = match (
            stream.and_then(|it| self.current(it, shard, self.last_position(it, shard))),
            &backlog,
        ) {
            (Some(position), _) => at(position, PositionSource::Remembered),
            (None, Some(backlog)) => match self.lag_from_start(backlog) {
                Some(lag) => Progress {
                    source: PositionSource::Start,
                    lag: Some(lag),
                    ..unknown
                },
                None => unknown,
            },
            (None, None) => unknown,
        };
        let of_pusher = |pusher: &&'a Pusher| {
            let report = pusher.reports.get(&cursor);
            let is_standby = self.is_standby(report);
            let reported = stream.and_then(|stream| {
                let position = self.reported(pusher, stream, &cursor)?;
                // A shard passes the records of other shards without storing its position.
                let is_valid = backlog
                    .as_ref()
                    .is_some_and(|it| it.offset(&position).is_some());
                if shard != Shard::WHOLE && is_valid && !pusher.is_silent(self.snapshot.now) {
                    return Some(position);
                }
                self.current(stream, shard, Some(position))
            });
            let progress = match reported {
                _ if is_standby => unknown,
                Some(position) => at(position, PositionSource::Reported),
                None => fallback,
            };
            Progress {
                pusher: report.and(Some(*pusher)),
                report,
                is_standby,
                ..progress
            }
            .check_report(self, pusher, stream)
        };
        let mut all: Vec<_> = self.pushers_of(&cursor).iter().map(of_pusher).collect();
        if all.iter().all(|it| it.is_standby) {
            all.push(fallback);
        }
        let in_stream = all.iter().filter(|it| it.lag.is_some());
        let furthest_offset = in_stream.filter_map(|it| Some(it.accepted?.offset)).max();
        let furthest_offset =
            furthest_offset.max(stream.and_then(|it| self.departed_offset(it, shard)));
        for progress in &mut all {
            progress.furthest_offset = furthest_offset;
        }
        let vanished = self.vanished_pod().filter(|pod| !pod.has_left);
        all.extend(vanished.map(|pod| Progress {
            vanished_pod: Some(pod.name.as_str()),
            outdated_because: Some("the Pod has vanished without detaching, and may be behind"),
            ..unknown
        }));
        all
    }

    /// Returns the furthest offset of the Broadcast Pods that have just gone. They may have reported
    /// it for an ancestor of the shard, before a raise.
    fn departed_offset(&self, stream: &Stream, shard: Shard) -> Option<u64> {
        let all = self.snapshot.departed.get(&self.subscription.name)?;
        let counts = (0..=shard.count().get().ilog2()).flat_map(|bits| ShardCount::new(1 << bits));
        let cursors =
            counts.map(|it| cursor_name(stream.name.as_str(), shard.ancestor(it).to_field()));
        let current = cursors
            .filter_map(|cursor| all.get(&cursor))
            .filter(|(position, at)| {
                self.subscription.mode() != DeliveryMode::Exclusive
                    && position.stream_id == stream.id.get()
                    && self.snapshot.now.saturating_duration_since(*at) <= VANISHED_FOR
            });
        current.map(|(position, _)| position.offset).max()
    }

    /// Returns a Pod whose lag the other ones would otherwise hide. In an Exclusive subscription,
    /// they take over its streams.
    fn vanished_pod(&self) -> Option<&'a VanishedPod> {
        let pod = self.snapshot.vanished.get(&self.subscription.name)?;
        let is_hidden = pod.is_outlived
            && self.subscription.mode() != DeliveryMode::Exclusive
            && pod.uid == uid(self.subscription);
        is_hidden.then_some(pod)
    }

    /// Returns the number of parked records of a shard, and the time of the last one. Pods with
    /// their own databases park the same records, so the highest count is taken instead of the sum.
    fn parked(&self, stream: &Stream, shard: Shard) -> (u64, u64) {
        let last = self.last_position(stream, shard).unwrap_or_default();
        let cursor = cursor_name(stream.name.as_str(), shard.to_field());
        let reports = self
            .pushers_of(&cursor)
            .iter()
            .filter_map(|it| it.reports.get(&cursor));
        reports.fold(
            (last.parked_records, last.parked_time_ms),
            |(records, time_ms), report| {
                (
                    records.max(report.parked_records),
                    time_ms.max(report.parked_time_ms),
                )
            },
        )
    }

    /// Returns the positions that differ from the remembered ones.
    fn changed_positions(&self) -> Vec<RememberedPosition> {
        let changed = |(name, shard): (&str, Shard)| {
            let stream = self.stream(name)?;
            let cursor = cursor_name(name, shard.to_field());
            let backlog = self.backlog(stream, shard);
            let current = self.pushers_of(&cursor).iter().filter(|it| {
                !it.is_silent(self.snapshot.now) && !self.is_standby(it.reports.get(&cursor))
            });
            // A position that the stream does not contain counts as the furthest behind.
            let furthest_behind = current
                .filter_map(|pusher| self.reported(pusher, stream, &cursor))
                .min_by_key(|it| (backlog.offset(it), Reverse(it.parked_in_a_row)));
            let mut position = furthest_behind.or_else(|| self.last_position(stream, shard))?;
            (position.parked_records, position.parked_time_ms) = self.parked(stream, shard);
            position.unaccepted_time_ms = backlog.exact_time_ms(&position).unwrap_or(0);
            (backlog.remembered != Some(&position)).then_some(position)
        };
        self.subscription.cursors().filter_map(changed).collect()
    }

    /// Returns the stream if the subscription's owner may learn about it.
    fn stream(&self, name: &str) -> Option<&'a Stream> {
        let stream = self.snapshot.state.stream_by_name(&name.parse().ok()?)?;
        let is_visible = subscription_may_see(self.subscription, stream)
            || self.callers.iter().any(|it| it.can_read(stream))
            || (self.counts_lost_grants && !stream.closed && self.has_read(stream));
        is_visible.then_some(&**stream)
    }

    /// Returns whether the subscription has a position in the stream, which only a reader can store.
    fn has_read(&self, stream: &Stream) -> bool {
        let state = &self.snapshot.state;
        self.subscription.shard_count().shards().any(|shard| {
            let stored = state.acknowledged(&self.subscription.name, stream.name.as_str(), shard);
            self.last_position(stream, shard).is_some()
                || stored.is_some_and(|it| pb::Position::from(it).stream_id == stream.id.get())
        })
    }

    fn backlog(&self, stream: &'a Stream, shard: Shard) -> Backlog<'a> {
        let remembered = self
            .snapshot
            .state
            .position(&self.subscription.name, stream.id, shard);
        Backlog::new(self.snapshot, stream, remembered)
    }

    fn reported(
        &self,
        pusher: &Pusher,
        stream: &Stream,
        cursor: &str,
    ) -> Option<RememberedPosition> {
        let position = position_in(pusher.reports.get(cursor)?, stream)?;
        pusher.caller.can_read(stream).then_some(position)
    }

    fn last_position(&self, stream: &Stream, shard: Shard) -> Option<RememberedPosition> {
        last_position(
            &self.snapshot.state,
            self.subscription,
            self.final_reports,
            stream,
            shard,
        )
    }

    /// Returns the `reported` position, unless State has the real one. A report may be from before a
    /// replay or a recovery.
    fn current(
        &self,
        stream: &Stream,
        shard: Shard,
        reported: Option<RememberedPosition>,
    ) -> Option<RememberedPosition> {
        if !self.subscription.at_least_once {
            return reported;
        }
        let state = &self.snapshot.state;
        let stored = state.acknowledged(&self.subscription.name, stream.name.as_str(), shard)?;
        // The position is unknown if the subscription was recreated with fewer shards.
        let is_split = ShardCount::of_split_marker(stored).is_some();
        let stored = RememberedPosition {
            accepted: (!is_split).then(|| pb::Position::from(stored).into()),
            ..Default::default()
        };
        reported
            .filter(|it| it.accepted == stored.accepted)
            .or(Some(stored))
    }

    /// In an Exclusive subscription, only the holder of the lease reports on a stream's progress.
    /// While it is paused, the others are those without a position.
    fn is_standby(&self, report: Option<&pb::StreamReport>) -> bool {
        self.subscription.mode() == DeliveryMode::Exclusive
            && report.is_none_or(|it| {
                it.state() == PushState::Standby
                    || (it.state() == PushState::Paused && it.accepted.is_none())
            })
    }

    /// Returns the lag of a new application. In Broadcast mode, `Latest` means the end of the stream
    /// when a pusher first asks, which the Writer does not know without a report.
    fn lag_from_start(&self, backlog: &Backlog<'_>) -> Option<Lag> {
        let stream = backlog.stream;
        if self.subscription.at_least_once && stream.has_lost_positions {
            return None;
        }
        if let Some(start) = self.snapshot.state.start_of(self.subscription, stream) {
            return backlog.lag(&RememberedPosition {
                accepted: Some(start),
                ..Default::default()
            });
        }
        let is_latest = self.subscription.start_from() == StartFrom::Latest;
        (!is_latest || stream.first == stream.next).then(|| backlog.lag_from_first())
    }
}

/// Returns the last position of a shard apart from attached pushers: the final report of one that
/// has left, or else the one in the log.
pub(crate) fn last_position(
    state: &State,
    subscription: &Subscription,
    final_reports: Option<&FinalReports>,
    stream: &Stream,
    shard: Shard,
) -> Option<RememberedPosition> {
    let logged = state
        .position(&subscription.name, stream.id, shard)
        .copied();
    let last = final_reports
        .filter(|it| it.uid == uid(subscription))
        .and_then(|it| {
            it.streams
                .get(&cursor_name(stream.name.as_str(), shard.to_field()))
        })
        .filter(|(caller, _)| caller.can_read(stream))
        .and_then(|(_, report)| position_in(report, stream))
        .or(logged)?;
    let logged = logged.unwrap_or_default();
    Some(RememberedPosition {
        parked_records: last.parked_records.max(logged.parked_records),
        parked_time_ms: last.parked_time_ms.max(logged.parked_time_ms),
        ..last
    })
}

/// Returns the uid of the object that declares the subscription.
pub(crate) fn uid(subscription: &Subscription) -> &str {
    subscription
        .object
        .as_ref()
        .map_or("", |object| &object.uid)
}

fn position_in(report: &pb::StreamReport, stream: &Stream) -> Option<RememberedPosition> {
    Some(RememberedPosition {
        stream_id: stream.id.get(),
        shard: report.shard.map(Into::into),
        accepted: Some(report.accepted?.into()),
        unaccepted_time_ms: report.unaccepted_time_ms,
        parked_in_a_row: report.parked_in_a_row,
        retry_hash: report.retry_hash,
        parked_records: report.parked_records,
        parked_time_ms: report.parked_time_ms,
    })
}

/// The totals of one stream. Each takes the pusher and the shard that are worst in that respect. The
/// lags of shards overlap, so their sum would count a record many times.
struct StreamTotals {
    lag_records: Option<u64>,
    lag_ms: Option<u64>,
    expiring_records: u64,
    is_halted: bool,
    is_retrying: bool,
    is_stale: bool,
}

impl StreamTotals {
    const CAUGHT_UP: Self = Self {
        lag_records: Some(0),
        lag_ms: Some(0),
        expiring_records: 0,
        is_halted: false,
        is_retrying: false,
        is_stale: false,
    };

    fn include(&mut self, progress: &Progress<'_>) {
        let lag = progress.lag;
        self.lag_records = max_if_known(self.lag_records, lag.map(|it| it.records));
        self.lag_ms = max_if_known(self.lag_ms, lag.and_then(|it| it.age_ms));
        self.expiring_records = self
            .expiring_records
            .max(lag.map_or(0, |it| it.expiring_records));
        self.is_halted |= progress.is_halted();
        self.is_retrying |= progress.is_retrying();
        self.is_stale |= progress.source != PositionSource::Reported;
    }

    fn add_to(&self, stats: &mut pb::SubscriptionStats) {
        let records = stats.lag_records.zip(self.lag_records);
        stats.lag_records = records.map(|(sum, it)| sum.saturating_add(it));
        stats.lag_ms = max_if_known(stats.lag_ms, self.lag_ms);
        stats.expiring_records = stats.expiring_records.saturating_add(self.expiring_records);
        stats.halted_streams += u32::from(self.is_halted);
        stats.retrying_streams += u32::from(!self.is_halted && self.is_retrying);
        stats.stale_streams += u32::from(self.is_stale);
    }
}

/// Returns the larger value, or `None` if one is unknown.
fn max_if_known(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    Some(one?.max(other?))
}

/// The sort is stable, so equal entries stay in the order of their streams' names.
fn keep_worst(all: &mut Vec<Progress<'_>>, len: usize) {
    all.sort_by_key(Progress::rank);
    all.truncate(len);
}

impl Progress<'_> {
    /// Marks the report as outdated if its pusher is silent, or if the stream contradicts it. A pusher
    /// cannot see records that are not archived, so this also detects that it waits for a late archive.
    fn check_report(
        mut self,
        of: &SubscriptionLag<'_>,
        pusher: &Pusher,
        stream: Option<&Stream>,
    ) -> Self {
        let is_waiting = self
            .report
            .is_some_and(|it| it.state() == PushState::Waiting);
        let age_ms = self.lag.and_then(|lag| lag.age_ms);
        let delay_ms = age_ms.map(|ms| ms.saturating_sub(of.archive_interval_ms().unwrap_or(0)));
        if pusher.is_silent(of.snapshot.now) {
            self.outdated_because = Some("the pusher has stopped reporting; see its log");
        } else if is_waiting && of.awaits_archive(stream, self.accepted) {
            self.archive_delay_ms = delay_ms.filter(|ms| *ms > ARCHIVE_DELAY_MS_MAX);
        } else if is_waiting && delay_ms > Some(WAITING_LAG_MS_MAX) {
            self.outdated_because =
                Some("the pusher is not receiving the stream's records; see its log");
        }
        if self.outdated_because.is_some() && self.source == PositionSource::Reported {
            self.source = PositionSource::Remembered;
        }
        self
    }

    fn is_retrying(&self) -> bool {
        self.archive_delay_ms.is_some()
            || self
                .report
                .is_some_and(|it| it.state() == PushState::Retrying)
    }

    fn is_halted(&self) -> bool {
        self.report.is_some_and(is_failure) && !self.is_retrying()
    }

    /// Returns a key that sorts the worst first.
    fn rank(&self) -> ([bool; 3], Option<Reverse<u64>>, bool) {
        (
            [self.is_standby, !self.is_halted(), !self.is_retrying()],
            self.lag.map(|lag| Reverse(lag.records)),
            self.source == PositionSource::Reported,
        )
    }

    fn message(&self) -> pb::StreamProgress {
        let mut report = self.report.cloned().unwrap_or_default();
        // The last known failure is more useful than no state.
        if let Some(cause) = self.outdated_because.filter(|_| !is_failure(&report)) {
            report.set_state(PushState::Unspecified);
            cause.clone_into(&mut report.message);
        }
        if let Some(delay_ms) = self.archive_delay_ms {
            report.set_state(PushState::Retrying);
            report.retrying_ms = delay_ms;
            ARCHIVE_IS_LATE.clone_into(&mut report.message);
        }
        if report.state() == PushState::Standby
            && self
                .pusher
                .is_some_and(|pusher| pusher.health == pb::ApplicationHealth::Down)
        {
            "the application is down, so it cannot take over; see the pusher's log"
                .clone_into(&mut report.message);
        }
        let stream = self.stream.to_owned();
        let shard = self.shard.to_field();
        let accepted = self.accepted;
        let hello = self.pusher.map(|pusher| &pusher.hello);
        pb::StreamProgress {
            report: Some(pb::StreamReport {
                stream,
                shard,
                accepted,
                ..report
            }),
            pod: hello
                .map(|it| it.pod.as_str())
                .or(self.vanished_pod)
                .unwrap_or_default()
                .into(),
            version: hello.map(|it| it.version.clone()).unwrap_or_default(),
            source: self.source.into(),
            next_offset: self.next_offset,
            lag_records: self.lag.map(|lag| lag.records),
            lag_ms: self.lag.and_then(|lag| lag.age_ms),
            expiring_records: self.lag.map_or(0, |lag| lag.expiring_records),
            furthest_offset: self
                .furthest_offset
                .filter(|furthest| accepted.is_some_and(|own| own.offset < *furthest)),
        }
    }
}

fn count(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
