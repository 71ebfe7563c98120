//! The metrics that are computed at scrape time.

use std::fmt;
use std::sync::Arc;

use pyramid_protocol::pb::v1::{self as pb, FaultKind};
use pyramid_protocol::{Offset, StreamName};
use pyramid_state::State;
use pyramid_state::live_index::LiveIndex;
use pyramid_telemetry::metrics::{Collector, Scrape, Unit};
use tokio::sync::watch;

use crate::log::raft::{Consensus, PeerStatus, Role};
use crate::member::{Member, MemberPhase, REPORTED_TENANTS_MAX};
use crate::objects::cleanup::overdue::OverdueDeletions;
use crate::objects::keys::rotation::rotations_left;
use crate::ops::health::HealthSampler;
use crate::pool::Pool;

/// The maximum number of series per metric of streams. Beyond it, offsets are omitted and only the
/// largest closed streams are reported.
const SERIES_MAX: usize = 1_000;

/// The label of each kind of fault.
const FAULT_KINDS: [(&str, FaultKind); 10] = [
    ("disk", FaultKind::Disk),
    ("memory", FaultKind::Memory),
    ("replication", FaultKind::Replication),
    ("keys", FaultKind::Keys),
    ("other_store", FaultKind::OtherStore),
    ("store_unreachable", FaultKind::StoreUnreachable),
    ("upload", FaultKind::Upload),
    ("address", FaultKind::Address),
    ("writer_address", FaultKind::WriterAddress),
    ("stuck", FaultKind::Stuck),
];

/// Collects the gauges of a replica.
pub(crate) struct ReplicaCollector {
    pub(crate) phase: watch::Receiver<MemberPhase>,
    pub(crate) health_sampler: Arc<HealthSampler>,
}

/// The values that are read under the state lock.
#[derive(Default)]
struct StateSample {
    streams: u64,
    subscriptions: u64,
    live_bytes: u64,
    /// The log time of the oldest unshipped record.
    live_since_ms: Option<u64>,
    memory_bytes: u64,
    open_seals: u64,
    losses: u64,
    streams_deleting: u64,
    /// The running time of the oldest seal that is waiting to be uploaded.
    oldest_sealed_ms: Option<u64>,
    /// The next offset of each stream. The list is empty if there are more than [`SERIES_MAX`]
    /// streams.
    next_offsets: Vec<(StreamName, Offset)>,
    /// The [`SERIES_MAX`] largest closed streams, in descending order.
    closed_streams: Vec<ClosedStream>,
}

/// A stream whose Kubernetes object is gone but whose records are retained.
struct ClosedStream {
    name: StreamName,
    id: String,
    size_bytes: u64,
}

/// Writes gauges from a table of name, unit, value and help text. A value of `None` has no series.
macro_rules! gauges {
    ($scrape:ident; $($name:literal $(in $unit:ident)? = $value:expr, $help:literal;)*) => {
        $($scrape.gauge_if($name, None$(.or(Some(Unit::$unit)))?, $help, $value)?;)*
    };
}

impl Collector for ReplicaCollector {
    fn collect(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        let member = self.phase.borrow().member().ok();
        let member = member.as_deref();
        let consensus = self.health_sampler.consensus();
        let consensus = consensus.as_ref();
        scrape.build_info(env!("CARGO_PKG_VERSION"))?;
        gauges! { scrape;
            "leader" = Some(u64::from(consensus.and_then(Consensus::leader_term).is_some())),
                "1 if this replica is the leader. Stable";
            "leader_known" = Some(u64::from(consensus.and_then(Consensus::leader).is_some())),
                "1 if this replica knows the leader. Stable";
            "term" = consensus.map(Consensus::term), "Current Raft term";
            "committed_index" = consensus.and_then(Consensus::committed),
                "Highest log index that this replica knows to be committed";
            "applied_index" = self.health_sampler.applied(), "Highest log index applied on this replica";
        }
        write_replication(scrape, member)?;
        write_storage(scrape, member)?;
        write_deletions(scrape, member)?;
        write_memory(scrape, member)?;
        write_tenants(scrape, member)?;
        write_subscriptions(scrape, member)?;
        let contents = member.map(|member| member.view.read(StateSample::read));
        contents.unwrap_or_default().write(scrape, member)
    }
}

fn write_replication(scrape: &mut Scrape<'_>, member: Option<&Member>) -> fmt::Result {
    let consensus = member.map(|member| &member.consensus);
    let status = consensus.map(Consensus::status).unwrap_or_default();
    let roles = [
        ("leader", Role::Leader),
        ("follower", Role::Follower),
        ("leaderless", Role::Leaderless),
    ];
    scrape.gauges(
        "role",
        None,
        "1 for the current role of this replica: leader, follower or leaderless. Stable",
        roles.map(|(name, role)| ([("role", name)], u64::from(role == status.role))),
    )?;
    let help = "Number of times that this replica has seen a new leader after the first one. \
                Stable";
    scrape.counter("leader_changes", None, help, status.leader_changes)?;
    let peers = consensus.map(Consensus::peers).unwrap_or_default();
    // A follower hears only from the leader, so it cannot judge its peers.
    let is_judging = consensus.is_some() && status.role != Role::Follower;
    let members = consensus.map(Consensus::members);
    // Only a leader knows whether a peer stores entries, and a candidate only whether it responds.
    let others = peers
        .iter()
        .filter(|peer| peer.is_voter && peer.can_acknowledge())
        .count();
    let own =
        member.is_some_and(|it| it.check_fence().is_ok() && !it.wal.usage().refuses_appends());
    let fence = consensus.map(Consensus::out_of_service);
    gauges! { scrape;
        "voters" = members.as_ref().map(|it| count(it.voters.len())),
            "Number of voters of the Writer. Stable";
        "voters_acknowledging" = is_judging.then(|| count(others + usize::from(own))),
            "Number of voters that can acknowledge appends, including this one; absent on \
             followers. Stable";
        "replicas_diverged" = consensus.map(|_| count(peers.iter().filter(|it| it.is_diverged).count())),
            "Number of other members whose state differed from this replica's at the same log \
             index. Stable";
        "fenced" = fence.map(|fence| u64::from(fence.is_some())),
            "1 if this replica serves nothing because it is fenced or was removed. Stable";
        "feature_level" = member.map(|it| u64::from(it.view.read(|state, _| state.feature_level()))),
            "Feature level of the Writer's data. Stable";
    }
    let faults = consensus.map(|consensus| consensus.report().faults);
    let has_fault = |kind| {
        Some(u64::from(
            faults.as_ref()?.iter().any(|it| it.kind() == kind),
        ))
    };
    scrape.gauges(
        "fault",
        None,
        "1 if this replica should not lead, by kind: disk, memory, replication, keys, other_store, \
         store_unreachable, upload, address, writer_address or stuck. Labels: kind. Stable",
        FAULT_KINDS
            .into_iter()
            .filter_map(|(name, kind)| Some(([("kind", name)], has_fault(kind)?))),
    )?;
    let last_index = member
        .and_then(|member| member.wal.log_state().last)
        .map(|last| last.index);
    let followers = if status.role == Role::Leader {
        &*peers
    } else {
        &[]
    };
    write_followers(scrape, followers, last_index.unwrap_or(0))
}

/// Writes the leader's view of each follower.
fn write_followers(scrape: &mut Scrape<'_>, peers: &[PeerStatus], last_index: u64) -> fmt::Result {
    let ids: Vec<String> = peers.iter().map(|peer| peer.node_id.to_string()).collect();
    let labeled = || ids.iter().map(|id| [("peer", id.as_str())]).zip(peers);
    let matched = |peer: &PeerStatus| peer.matched_index.unwrap_or(0);
    scrape.gauges(
        "peer_acknowledging",
        None,
        "1 if the follower responds, has space and stores new entries; reported by the leader \
         only. Labels: peer",
        labeled().map(|(labels, peer)| (labels, u64::from(peer.can_acknowledge()))),
    )?;
    scrape.gauges(
        "peer_matched_index",
        None,
        "Highest log index that each follower has flushed; 0 until it has responded; reported by \
         the leader only. Labels: peer. Stable",
        labeled().map(|(labels, peer)| (labels, matched(peer))),
    )?;
    scrape.gauges(
        "peer_lag_entries",
        None,
        "Number of log entries that each follower has not flushed; reported by the leader only. \
         Labels: peer. Stable",
        labeled().map(|(labels, peer)| (labels, last_index.saturating_sub(matched(peer)))),
    )?;
    scrape.gauges(
        "peer_contact_age",
        Some(Unit::Seconds),
        "Age of the last message from each follower; absent if there was none; reported by the \
         leader only. Labels: peer. Stable",
        labeled().filter_map(|(labels, peer)| Some((labels, peer.last_contact?.as_secs_f64()))),
    )
}

fn write_storage(scrape: &mut Scrape<'_>, member: Option<&Member>) -> fmt::Result {
    let usage = member.map(Member::usage);
    let snapshot = member.and_then(|member| member.view.snapshot());
    let purged = member.and_then(|member| member.wal.log_state().purged);
    let log_time_ms = member.and_then(|member| member.appender.log_time_ms());
    let recovery_point_age = member.zip(log_time_ms).map(|(member, now_ms)| {
        seconds(now_ms.saturating_sub(member.shipper.cached_recovery_point_ms().unwrap_or(now_ms)))
    });
    gauges! { scrape;
        "wal_used" in Bytes = usage.map(|usage| usage.used_bytes),
            "Size of the write-ahead log, plus its live index and the space needed to ship its \
             records. Stable";
        "wal_max" in Bytes = usage.map(|usage| usage.max_bytes),
            "Budget of the write-ahead log, excluding one spare segment; the smallest among the \
             voters. Stable";
        "wal_full" = member.map(|member| u64::from(member.is_wal_full())),
            "1 if appends are refused because the write-ahead log or its disk is full. Stable";
        "recovery_point_age" in Seconds = recovery_point_age,
            "Age of the oldest change that is not archived; 0 if there is none; reported by the \
             leader only. Stable";
        "archive_interval" in Seconds = member.map(|it| it.shipper.archive_interval().as_secs_f64()),
            "Configured time between two uploads to the archive. Stable";
        "snapshot_index" = snapshot.map(|snapshot| snapshot.index),
            "Highest log index in a published snapshot; absent if there is none";
        "purged_index" = purged.map(|purged| purged.upto.index),
            "Highest log index purged from the write-ahead log";
        "disk_free" in Bytes = member.map(Member::free_disk_bytes),
            "Free space on the volume of the data directory. Stable";
        "log_timestamp" in Seconds = log_time_ms.map(seconds),
            "Current log time as a Unix timestamp; reported by the leader only";
        "key_file_refused" = member.map(|member| u64::from(member.chunks.keks.rejection().is_some())),
            "1 if the key file is unreadable or lacks a key that is in use. Stable";
        "unauthentic_owner_files" = member.map(|it| it.shipper.parts.unauthentic_owner_files()),
            "Number of owner files of later epochs that no key in the key file has signed. Stable";
        "keks_in_use" = member.map(keks_in_use),
            "Number of keys in the key file that stored objects depend on";
        "key_rotations_left" = member.map(|it| rotations_left(&it.view.read(|state, _| state.clone()))),
            "Number of key rotations after which a stream has no key generation left. Stable";
    }
    Ok(())
}

fn write_deletions(scrape: &mut Scrape<'_>, member: Option<&Member>) -> fmt::Result {
    let overdue = member.and_then(|member| OverdueDeletions::sample(&member.shipper));
    let kinds = overdue.into_iter().flat_map(|it| {
        [
            ("retention", it.retention),
            ("garbage", it.garbage),
            ("stream", it.streams),
            ("erasure", it.erasures),
            ("orphan", it.orphans),
            ("archive", u64::from(it.archive)),
            ("key", u64::from(it.key)),
            ("abandoned", u64::from(it.abandoned)),
        ]
    });
    scrape.gauges(
        "deletions_overdue",
        None,
        "Number of deletions that are later than promised, by kind: retention, garbage, stream, \
         erasure, orphan, archive, key or abandoned; reported by the leader only. Labels: kind. \
         Stable",
        kinds.map(|(kind, count)| ([("kind", kind)], count)),
    )
}

fn write_memory(scrape: &mut Scrape<'_>, member: Option<&Member>) -> fmt::Result {
    let in_flight = member.map(|member| member.admission.in_flight_bytes());
    let share = |pool| member.map(|member| member.memory.clients.used(pool));
    let calls = share(Pool::Calls);
    let reads = [Pool::Attachments, Pool::Reads, Pool::Responses]
        .into_iter()
        .try_fold((0, 0), |(used, max), pool| {
            share(pool).map(|it| (used + it.0, max + it.1))
        });
    gauges! { scrape;
        "in_flight" in Bytes = in_flight.map(|(used, _)| count(used)),
            "Size of the appends that are waiting for a response";
        "in_flight_max" in Bytes = in_flight.map(|(_, max)| count(max)),
            "Limit on the size of in-flight appends of all tenants";
        "call_memory" in Bytes = calls.map(|(used, _)| count(used)),
            "Memory used by producers: their connections, sessions and partial requests";
        "call_memory_max" in Bytes = calls.map(|(_, max)| count(max)),
            "Limit on call memory; further calls are refused";
        "read_memory" in Bytes = reads.map(|(used, _)| count(used)),
            "Memory used by consumers: their connections, attachments, reads and unconsumed responses";
        "read_memory_max" in Bytes = reads.map(|(_, max)| count(max)),
            "Limit on read memory; further reads are refused";
    }
    Ok(())
}

fn write_tenants(scrape: &mut Scrape<'_>, member: Option<&Member>) -> fmt::Result {
    let shares = member.map(Member::fullest_shares).unwrap_or_default();
    let (connections, bytes): (Vec<_>, Vec<_>) = shares
        .into_iter()
        .partition(|(pool, _, _)| *pool == Pool::Connections);
    let by_tenant = || {
        connections
            .iter()
            .map(|(_, tenant, it)| ([("tenant", tenant.as_str())], it))
    };
    let by_pool = || {
        let shares = bytes.iter();
        shares.map(|(pool, tenant, it)| ([("pool", pool.name()), ("tenant", tenant.as_str())], it))
    };
    let rates = member
        .map(|member| member.admission.throughput())
        .unwrap_or_default();
    let fastest = rates.iter().take(REPORTED_TENANTS_MAX);
    scrape.gauges(
        "tenant_append_bytes_per_second",
        None,
        "Bytes per second that a tenant appended over 10 s; limited to the 10 fastest tenants. \
         Labels: tenant",
        fastest.map(|(tenant, rate)| ([("tenant", tenant.as_str())], *rate)),
    )?;
    scrape.gauges(
        "tenant_used",
        Some(Unit::Bytes),
        "Size of what a tenant uses of a pool; limited to the 10 tenants of each pool that are \
         closest to their limits. Labels: pool, tenant. Stable",
        by_pool().map(|(labels, share)| (labels, count(share.used))),
    )?;
    scrape.gauges(
        "tenant_max",
        Some(Unit::Bytes),
        "Size of what a tenant may use of a pool now. Labels: pool, tenant. Stable",
        by_pool().map(|(labels, share)| (labels, count(share.limit))),
    )?;
    scrape.gauges(
        "tenant_connections",
        None,
        "Number of connections of a tenant; limited to the 10 tenants that are closest to their \
         limits. Labels: tenant. Stable",
        by_tenant().map(|(labels, share)| (labels, count(share.used))),
    )?;
    scrape.gauges(
        "tenant_max_connections",
        None,
        "Number of connections that a tenant may have now. Labels: tenant. Stable",
        by_tenant().map(|(labels, share)| (labels, count(share.limit))),
    )
}

/// Writes the lag of every subscription. There is no limit, because an alert or an autoscaler must
/// find its subscription however many others exist.
fn write_subscriptions(scrape: &mut Scrape<'_>, member: Option<&Member>) -> fmt::Result {
    let all = member
        .and_then(Member::lag_snapshot)
        .map(|it| it.totals())
        .unwrap_or_default();
    let labeled = || {
        all.iter()
            .map(|it| ([("subscription", it.name.as_str())], it))
    };
    scrape.gauges(
        "subscription_lag",
        Some(Unit::Seconds),
        "Age of the oldest record that the application has not accepted; absent if it is unknown. \
         Labels: subscription. Stable",
        labeled().filter_map(|(labels, it)| Some((labels, seconds(it.lag_ms?)))),
    )?;
    scrape.gauges(
        "subscription_last_parked_timestamp",
        Some(Unit::Seconds),
        "Unix time at which a record was last parked, or 0. Labels: subscription. Stable",
        labeled().map(|(labels, it)| (labels, seconds(it.parked_time_ms))),
    )?;
    let mut write = |name, help, value: fn(&pb::SubscriptionStats) -> Option<u64>| {
        let series = labeled().filter_map(|(labels, it)| Some((labels, value(it)?)));
        scrape.gauges(name, None, help, series)
    };
    write(
        "subscription_lag_records",
        "Number of records that the application has not accepted; absent if it is unknown. Labels: \
         subscription. Stable",
        |it| it.lag_records,
    )?;
    write(
        "subscription_lag_unknown",
        "1 if the lag of any stream is unknown. Labels: subscription. Stable",
        |it| Some((it.lag_records.is_none() || it.lag_ms.is_none()).into()),
    )?;
    write(
        "subscription_expiring_records",
        "Number of unaccepted records that are in the last fifth of their retention or were \
         removed. Labels: subscription. Stable",
        |it| Some(it.expiring_records),
    )?;
    write(
        "subscription_halted_streams",
        "Number of streams that an attached pusher has halted. Labels: subscription. Stable",
        |it| Some(it.halted_streams.into()),
    )?;
    write(
        "subscription_paused",
        "1 if the subscription is paused. Labels: subscription. Stable",
        |it| Some(it.paused.into()),
    )?;
    write(
        "subscription_pushers",
        "Number of attached Pods. Labels: subscription. Stable",
        |it| Some(it.pusher_count.into()),
    )
}

/// Returns the number of KEKs in use. The newest one always counts.
fn keks_in_use(member: &Member) -> u64 {
    let keks = member.chunks.keks.loaded();
    count(
        keks.ids()
            .filter(|id| !member.shipper.is_unused(id))
            .count(),
    )
}

impl StateSample {
    fn read(state: &State, live: &LiveIndex) -> Self {
        let oldest_seals = state
            .streams_with_open_seals()
            .filter_map(|it| it.open_seals.first());
        let next_offsets = if state.stream_count() > SERIES_MAX {
            Vec::new()
        } else {
            state
                .streams()
                .map(|stream| (stream.name.clone(), stream.next))
                .collect()
        };
        Self {
            streams: count(state.stream_count()),
            subscriptions: count(state.subscriptions("").count()),
            live_bytes: live.len_bytes(),
            live_since_ms: state
                .streams()
                .filter_map(|one| live.live_since_ms(one.id))
                .min(),
            memory_bytes: count(state.memory_bytes() + state.index_bytes()),
            open_seals: count(state.open_seal_count()),
            losses: count(
                state
                    .streams()
                    .map(|one| one.unaccepted_losses().count())
                    .sum(),
            ),
            streams_deleting: count(state.all_deleting().count()),
            oldest_sealed_ms: oldest_seals.map(|seal| seal.sealed_running_ms).min(),
            next_offsets,
            closed_streams: closed_streams(state, live),
        }
    }

    fn write(&self, scrape: &mut Scrape<'_>, member: Option<&Member>) -> fmt::Result {
        // Only the leader knows the current time.
        let age = |at: Option<u64>, now: Option<u64>| {
            now.map(|now| at.map_or(0.0, |at| seconds(now.saturating_sub(at))))
        };
        let running_ms = member.and_then(|member| member.appender.running_ms());
        let log_time_ms = member.and_then(|member| member.appender.log_time_ms());
        gauges! { scrape;
            "streams" = Some(self.streams), "Number of streams. Stable";
            "subscriptions" = Some(self.subscriptions), "Number of subscriptions. Stable";
            "unshipped" in Bytes = Some(self.live_bytes),
                "Size of the records that are not in a committed chunk yet. Stable";
            "unshipped_index" in Bytes = Some(member.map_or(0, |it| count(it.view.log_memory_bytes()))),
                "Memory used by the index of unshipped records, and of the refusals since the last \
                 snapshot";
            "unshipped_index_max" in Bytes = member.map(|member| member.shipper.live_index_bytes_max()),
                "Limit on the memory of the index of unshipped records; appends are refused \
                 shortly before it is reached";
            "metadata_memory" in Bytes = Some(self.memory_bytes),
                "Estimated memory used by the metadata of streams, chunks, producers and \
                 subscriptions. Stable";
            "metadata_memory_max" in Bytes = member.map(|member| member.memory.shares.state),
                "Limit on metadata memory; streams, producers and subscriptions may use 90% of it. \
                 Stable";
            "known_losses" = Some(self.losses),
                "Number of ranges of records whose chunks are known to be missing or damaged, \
                 without accepted losses. Stable";
            "sealed_chunks" = Some(self.open_seals),
                "Number of sealed chunks that are waiting to be shipped";
            "streams_deleting" = Some(self.streams_deleting),
                "Number of deleted streams that may still be in the object store or on a volume";
            "oldest_sealed_chunk_age" in Seconds = age(self.oldest_sealed_ms, running_ms),
                "Age of the oldest sealed chunk that is waiting to be shipped; 0 if there is none; \
                 reported by the leader only. Stable";
            "oldest_unshipped_record_age" in Seconds = age(self.live_since_ms, log_time_ms),
                "Age of the oldest record that is not in a committed chunk; 0 if there is none; \
                 reported by the leader only";
        }
        scrape.gauges(
            "stream_next_offset",
            None,
            "Next offset of each stream; absent if there are more than 1000 streams. Labels: \
             stream. Stable",
            self.next_offsets
                .iter()
                .map(|(name, next)| ([("stream", name.as_str())], next.get())),
        )?;

        scrape.gauges(
            "closed_stream",
            Some(Unit::Bytes),
            "Size of each closed stream; limited to the 1000 largest streams. Labels: stream, \
             stream_id",
            self.closed_streams.iter().map(|closed| {
                let labels = [
                    ("stream", closed.name.as_str()),
                    ("stream_id", closed.id.as_str()),
                ];
                (labels, closed.size_bytes)
            }),
        )
    }
}

fn closed_streams(state: &State, live: &LiveIndex) -> Vec<ClosedStream> {
    let closed = state
        .streams()
        .filter(|stream| stream.closed)
        .map(|stream| ClosedStream {
            name: stream.name.clone(),
            id: stream.id.get().to_string(),
            size_bytes: stream
                .chunks
                .total_len()
                .saturating_add(live.live_bytes(stream.id)),
        });
    let mut closed: Vec<_> = closed.collect();
    closed.sort_unstable_by(|a, b| (b.size_bytes, &a.name).cmp(&(a.size_bytes, &b.name)));
    closed.truncate(SERIES_MAX);
    closed
}

fn count(count: usize) -> u64 {
    count as u64
}

fn seconds(ms: u64) -> f64 {
    std::time::Duration::from_millis(ms).as_secs_f64()
}
