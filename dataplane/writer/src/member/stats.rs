//! `Admin.WatchStats`: periodic totals of streams and unshipped data, and the pushers' reports.

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, stream};
use prost::Message as _;
use pyramid_protocol::StreamName;
use pyramid_protocol::limits::STATS_BYTES_MAX;
use pyramid_protocol::pb::v1 as pb;
use tokio::time::{Interval, MissedTickBehavior, interval};
use tonic::Status;

use crate::member::Member;
use crate::member::permissions::{AccessDecision, Caller, Permission};
use crate::state::State;

/// The default interval between messages. The next two constants bound the requested interval.
const INTERVAL_MS: u32 = 10_000;
const INTERVAL_MS_MIN: u32 = 100;
const INTERVAL_MS_MAX: u32 = 3_600_000;

/// The maximum number of stream reports in one message.
const STREAMS_MAX: usize = 1_000;
/// An upper bound on the size of a message without its pushers.
const TOTALS_BYTES: usize = 64;
/// An upper bound on the size of the tag and length of a nested message.
const FIELD_OVERHEAD_BYTES: usize = 8;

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
    let attached = member.attachments.pushers();
    let wal_bytes = member.usage().used_bytes;
    member.view.read(|state, live| {
        let pushers = attached.into_iter().map(|pusher| {
            let reports = pusher.reports.into_values().take(STREAMS_MAX);
            let caller = &pusher.caller;
            let streams = reports.map(|report| with_next_offset(state, caller, report)).collect();
            // Omit the hash, which is the largest field and is not used by clients of this call.
            let hello = pb::AttachHello { trust_bundle_sha256: String::new(), ..pusher.hello };
            pb::AttachedPusher { hello: Some(hello), streams }
        });
        pb::WatchStatsResponse {
            stream_count: count(state.stream_count()),
            live_bytes: live.len_bytes(),
            open_seals: count(state.open_seal_count()),
            wal_bytes,
            pushers: fit_to_message(pushers),
        }
    })
}

/// Truncates the pushers and their streams to fit in one message.
fn fit_to_message(pushers: impl Iterator<Item = pb::AttachedPusher>) -> Vec<pb::AttachedPusher> {
    let mut streams_left = STREAMS_MAX;
    let mut bytes_left = STATS_BYTES_MAX - TOTALS_BYTES;
    let pushers = pushers.map_while(|pb::AttachedPusher { hello, streams }| {
        let hello_len = hello.as_ref().map_or(0, pb::AttachHello::encoded_len);
        bytes_left = bytes_left.checked_sub(hello_len + 2 * FIELD_OVERHEAD_BYTES)?;
        let streams = streams.into_iter().take(streams_left).map_while(|stream| {
            bytes_left = bytes_left.checked_sub(stream.encoded_len() + FIELD_OVERHEAD_BYTES)?;
            Some(stream)
        });
        let streams: Vec<_> = streams.collect();
        streams_left -= streams.len();
        Some(pb::AttachedPusher { hello, streams })
    });
    pushers.collect()
}

/// Adds the stream's next offset to a report, unless the pusher may not read the stream. The
/// operator shows the result to the owner of the subscription.
fn with_next_offset(
    state: &State,
    caller: &Caller,
    report: pb::StreamReport,
) -> pb::AttachedStream {
    let name: Option<StreamName> = report.stream.parse().ok();
    let stream = name.and_then(|name| state.stream_by_name(&name));
    let stream =
        stream.filter(|one| caller.access(Permission::Read, one, state) == AccessDecision::Allowed);
    pb::AttachedStream { next_offset: stream.map(|stream| stream.next.get()), report: Some(report) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a pusher with `streams` reports, each with a message of `text_len` bytes.
    fn pusher(streams: usize, text_len: usize) -> pb::AttachedPusher {
        let message = "x".repeat(text_len);
        let report = pb::StreamReport { message, ..pb::StreamReport::default() };
        let stream = pb::AttachedStream { report: Some(report), next_offset: Some(u64::MAX) };
        let hello = pb::AttachHello { pod: "orders-0".into(), ..pb::AttachHello::default() };
        pb::AttachedPusher { hello: Some(hello), streams: vec![stream; streams] }
    }

    #[test]
    fn pushers_with_few_streams_are_all_reported() {
        let all = vec![pusher(1, 400); 900];
        assert_eq!(fit_to_message(all.clone().into_iter()), all);
    }

    #[test]
    fn message_is_limited_in_streams_and_bytes() {
        for (streams, text_len, count_max) in [(700, 10, 1_000), (700, 1_100, 470), (0, 0, 0)] {
            let pushers =
                fit_to_message(vec![pusher(streams, text_len); 60_000 / (streams + 1)].into_iter());
            let count: usize = pushers.iter().map(|pusher| pusher.streams.len()).sum();
            assert!(count <= count_max && count + 20 > count_max, "{count}");
            let message = pb::WatchStatsResponse {
                stream_count: u64::MAX,
                live_bytes: u64::MAX,
                open_seals: u64::MAX,
                wal_bytes: u64::MAX,
                pushers,
            };
            assert!(message.encoded_len() <= STATS_BYTES_MAX);
        }
    }
}
