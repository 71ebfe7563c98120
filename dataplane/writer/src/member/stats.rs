//! `Admin.WatchStats`: periodic totals of streams and unshipped data.

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, stream};
use pyramid_protocol::pb::v1 as pb;
use tokio::time::{Interval, MissedTickBehavior, interval};
use tonic::Status;

use crate::member::Member;

/// The default interval between messages. The next two constants bound the requested interval.
const INTERVAL_MS: u32 = 10_000;
const INTERVAL_MS_MIN: u32 = 100;
const INTERVAL_MS_MAX: u32 = 3_600_000;

/// Returns a stream that yields one message immediately, and then one per interval.
pub(crate) fn watch(
    member: Arc<Member>,
    request: pb::WatchStatsRequest,
) -> impl Stream<Item = Result<pb::WatchStatsResponse, Status>> {
    let interval_ms = match request.interval_ms {
        0 => INTERVAL_MS,
        ms => ms.clamp(INTERVAL_MS_MIN, INTERVAL_MS_MAX),
    };
    let mut ticks = interval(Duration::from_millis(interval_ms.into()));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    stream::unfold((member, ticks), |(member, mut ticks): (Arc<Member>, Interval)| async move {
        ticks.tick().await;
        let stats = stats(&member);
        Some((Ok(stats), (member, ticks)))
    })
}

fn stats(member: &Member) -> pb::WatchStatsResponse {
    let count = |count: usize| u64::try_from(count).unwrap_or(u64::MAX);
    let wal_bytes = member.usage().used_bytes;
    member.view.read(|state, live| pb::WatchStatsResponse {
        stream_count: count(state.stream_count()),
        live_bytes: live.len_bytes(),
        open_seals: count(state.open_seal_count()),
        wal_bytes,
    })
}
