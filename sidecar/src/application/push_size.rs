//! Adaptive push sizing: [`PushSize`] limits the records and time of a stream's next push,
//! and [`RequestLimit`] the bytes of each push to an application.
//!
//! The size starts small and doubles with each accepted push, like TCP's slow start. A failed push
//! is never repeated unchanged: the next one has half as many records, down to one. An application
//! that is too slow for large pushes therefore makes progress, and the records before a poison
//! record are accepted. `NotReady` is unrelated to the records and leaves the size unchanged.

use std::time::Duration;

use pyramid_protocol::Offset;
use tokio::time::Instant;

/// The record limit of a stream's first push. An application that needs 100 ms per record accepts
/// it within the default timeout, and a fast one gets 32,768 records with its eighth push.
const INITIAL_RECORDS_MAX: u64 = 256;

/// The maximum timeout for a single-record push, unless the subscription allows more.
const SINGLE_RECORD_TIMEOUT_MAX: Duration = Duration::from_secs(300);

/// The number of slow pushes after which a size that timed out is tried again. An application that
/// is too slow for that size pays one timeout per seventeen pushes.
const SLOW_PUSHES_MAX: u32 = 16;

/// The number of accepted pushes for which the size stays the same after a larger one has failed. It
/// grows fourfold each time that happens again.
const STEADY_PUSHES_MIN: u32 = 16;
const STEADY_PUSHES_MAX: u32 = 4096;

/// The push size of one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PushSize {
    /// The current record limit, at least 1.
    records_max: u64,
    /// The number of timeouts of single-record pushes.
    timeouts: u32,
    /// The size of the last push that timed out, or `u64::MAX` if that size may be tried again.
    timed_out_size: u64,
    /// The number of slow pushes accepted since that timeout.
    slow_pushes: u32,
    /// The last rejected record that was not the first in its push.
    rejected_offset: Option<Offset>,
    /// The most records that a push has delivered since the last failure.
    accepted_max: u64,
    /// The length of the last period without growth, in accepted pushes, and the rest of it.
    steady_pushes: u32,
    steady_pushes_left: u32,
    /// The duration of the quickest accepted push, which bounds the fixed cost of a push.
    quickest: Duration,
}

impl PushSize {
    /// Returns the size for a stream's first push.
    pub(crate) const fn new() -> Self {
        Self {
            records_max: INITIAL_RECORDS_MAX,
            timeouts: 0,
            timed_out_size: u64::MAX,
            slow_pushes: 0,
            rejected_offset: None,
            accepted_max: 0,
            steady_pushes: 0,
            steady_pushes_left: 0,
            quickest: Duration::MAX,
        }
    }

    /// Returns the record limit for a push that starts at `first`, at least 1.
    pub(crate) fn records_max(&self, first: Offset) -> u64 {
        self.records_max.min(self.offsets_max(first))
    }

    /// Returns how many offsets a push that starts at `first` may span, at least 1.
    ///
    /// A push stops before a rejected record, and that record is then pushed alone.
    pub(crate) fn offsets_max(&self, first: Offset) -> u64 {
        let before = self
            .rejected_offset
            .and_then(|at| at.get().checked_sub(first.get()));
        before.map_or(u64::MAX, |before| before.max(1))
    }

    /// Returns the timeout for a push of `records` records, given the subscription's `timeout`.
    ///
    /// A single record cannot be split, so its timeout doubles after each expiry.
    pub(crate) fn timeout(&self, records: u64, timeout: Duration) -> Duration {
        if records != 1 {
            return timeout;
        }
        let longest = timeout.max(SINGLE_RECORD_TIMEOUT_MAX);
        // The maximum is reached long before 2^20 times the initial timeout.
        timeout
            .saturating_mul(1 << self.timeouts.min(20))
            .min(longest)
    }

    /// Records that `records` records were accepted in `took`, given the subscription's `timeout`.
    ///
    /// The next push may be twice as large. After a quick push, it stays within the timeout even if
    /// its duration doubles. A slow push may be dominated by a fixed cost, so it grows the size
    /// too, unless the doubled size has timed out before.
    ///
    /// Beyond the initial size, growth ends when a push takes over a quarter of the timeout and a
    /// quicker one has shown that this is not a fixed cost. A larger push would gain little, and
    /// delay splits and handovers.
    pub(crate) fn record_accepted(&mut self, records: u64, took: Duration, timeout: Duration) {
        if took > timeout {
            // Only a single record can get this much time.
            return;
        }
        let is_quick = took <= timeout / 2;
        if is_quick {
            self.timeouts = 0;
        } else {
            self.slow_pushes += 1;
        }
        if records >= self.timed_out_size || self.slow_pushes >= SLOW_PUSHES_MAX {
            self.timed_out_size = u64::MAX;
            self.slow_pushes = 0;
        }
        let doubled = records.saturating_mul(2);
        self.accepted_max = self.accepted_max.max(records);
        self.steady_pushes_left = self.steady_pushes_left.saturating_sub(1);
        self.quickest = self.quickest.min(took);
        let is_long = took > (timeout / 4).max(self.quickest * 3 / 2);
        if is_long && records >= INITIAL_RECORDS_MAX {
            return;
        }
        if self.steady_pushes_left == 0 && (is_quick || doubled < self.timed_out_size) {
            self.records_max = self.records_max.max(doubled);
        }
    }

    /// Records a failed push. A push without records has no effect.
    ///
    /// If only smaller pushes were accepted since the last failure, the size may be the cause, so it
    /// stops growing for a while. An outage or a poison record soon fails a smaller push too, which
    /// ends that.
    pub(crate) fn record_failure(&mut self, records: u64, is_timeout: bool) {
        if records == 0 {
            return;
        }
        self.records_max = (records / 2).max(1);
        let has_grown = (1..records).contains(&std::mem::take(&mut self.accepted_max));
        self.steady_pushes = if has_grown && !is_timeout {
            (self.steady_pushes * 4).clamp(STEADY_PUSHES_MIN, STEADY_PUSHES_MAX)
        } else {
            0
        };
        self.steady_pushes_left = self.steady_pushes;
        if is_timeout {
            self.timed_out_size = records;
            self.slow_pushes = 0;
            if records == 1 {
                self.timeouts = self.timeouts.saturating_add(1);
            }
        }
    }

    /// Records that the application rejected the record at `offset`, which was not the first of a
    /// push of `records` records.
    ///
    /// The application may report any bad record, so there can be earlier ones. Halving the size
    /// finds the first one in a few pushes.
    pub(crate) fn record_rejection(&mut self, records: u64, offset: Offset) {
        self.record_failure(records, false);
        self.rejected_offset = Some(offset);
        self.steady_pushes = 0;
        self.steady_pushes_left = 0;
    }

    /// Records that a push exceeded the [`RequestLimit`], and that about `records_max` would fit.
    pub(crate) fn record_oversized(&mut self, records_max: u64) {
        self.records_max = records_max.max(1);
    }

    /// Records that the application has moved past a skipped or parked record.
    ///
    /// The failures that isolated the record say nothing about the following ones, so the size is
    /// restored. It stays below a size that timed out, unless that was the record alone.
    pub(crate) fn record_omission(&mut self) {
        if self.timed_out_size == 1 {
            self.timed_out_size = u64::MAX;
        }
        self.timeouts = 0;
        self.steady_pushes = 0;
        self.steady_pushes_left = 0;
        self.records_max = self
            .records_max
            .max(INITIAL_RECORDS_MAX.min(self.timed_out_size / 2));
    }
}

/// The size that an application is assumed to accept until it refuses it. The smallest default of
/// common frameworks is Express's 100 kB.
const ASSUMED_REQUEST_BYTES: usize = 64 << 10;
/// The time after which a larger request is tried again. It grows eightfold with each refusal.
const TRIAL_DELAY_MIN: Duration = Duration::from_secs(60);
const TRIAL_DELAY_MAX: Duration = Duration::from_secs(4 * 3600);

/// What is known about the largest request that an application accepts, in encoded bytes. All
/// streams of a subscription share it.
///
/// A request above [`RequestLimit::safe_bytes`] is a trial. Only one may be in flight, so that a
/// limit costs a few refusals however many streams there are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RequestLimit {
    /// The largest accepted request, at most `bytes_max`.
    accepted_bytes: usize,
    /// The limit for trials before `expires_at`.
    bytes_max: usize,
    expires_at: Option<Instant>,
    next_delay: Duration,
}

impl RequestLimit {
    pub(crate) const fn new() -> Self {
        Self {
            accepted_bytes: 0,
            bytes_max: usize::MAX,
            expires_at: None,
            next_delay: TRIAL_DELAY_MIN,
        }
    }

    /// Returns the size that any number of requests may have.
    pub(crate) fn safe_bytes(&self) -> usize {
        self.accepted_bytes
            .max(ASSUMED_REQUEST_BYTES.min(self.bytes_max))
    }

    /// Returns the size that a trial may have.
    pub(crate) fn trial_bytes(&self, now: Instant) -> usize {
        if self.is_expired(now) {
            usize::MAX
        } else {
            self.bytes_max
        }
    }

    pub(crate) fn record_accepted(&mut self, bytes: usize) {
        self.accepted_bytes = self.accepted_bytes.max(bytes);
        self.bytes_max = self.bytes_max.max(bytes);
    }

    /// Records that the application refused a request because of its size.
    pub(crate) fn record_refusal(&mut self, bytes: usize, now: Instant) {
        if bytes <= self.accepted_bytes {
            // The application has lowered its limit.
            *self = Self::new();
        }
        self.lower(self.accepted_bytes.max(bytes / 2), now);
    }

    /// Records an error or a lost connection, which is how some applications refuse a size. The
    /// cause may be any other, so the safe size stays.
    pub(crate) fn record_failure(&mut self, bytes: usize, now: Instant) {
        if bytes > self.safe_bytes() {
            self.lower(self.safe_bytes().max(bytes / 2), now);
        }
    }

    fn lower(&mut self, bytes_max: usize, now: Instant) {
        self.bytes_max = self.bytes_max.min(bytes_max);
        if self.is_expired(now) {
            self.expires_at = Some(now + self.next_delay);
            self.next_delay = (self.next_delay * 8).min(TRIAL_DELAY_MAX);
        }
    }

    fn is_expired(&self, now: Instant) -> bool {
        self.expires_at.is_none_or(|at| now >= at)
    }
}

/// Returns how many of `records` records, which have `bytes` together, probably fit into
/// `bytes_max`. It leaves a margin for records of different sizes, and is at least 1.
pub(crate) fn records_that_fit(records: u64, bytes: usize, bytes_max: usize) -> u64 {
    let fitting = records.saturating_mul(bytes_max.min(bytes) as u64) / bytes.max(1) as u64;
    (fitting * 7 / 8).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// Simulates a worker that delivers 20,000 records in at most `pushes` pushes. Returns the
    /// final size, the application's offset and the elapsed time.
    ///
    /// `application` receives the first offset and the record count. It returns its processing time
    /// and whether it accepts the records.
    fn simulate_delivery(
        mut size: PushSize,
        application: impl Fn(u64, u64) -> (Duration, bool),
        pushes: usize,
    ) -> (PushSize, u64, Duration) {
        let mut at = 0;
        let mut spent = Duration::ZERO;
        for _ in 0..pushes {
            let records = size.records_max(Offset::new(at)).min(20_000 - at);
            if records == 0 {
                break;
            }
            let timeout = size.timeout(records, TIMEOUT);
            let (took, accepts) = application(at, records);
            spent += took.min(timeout);
            if accepts && took <= timeout {
                size.record_accepted(records, took, TIMEOUT);
                at += records;
            } else {
                size.record_failure(records, took > timeout);
            }
        }
        (size, at, spent)
    }

    #[test]
    fn slow_application_gets_all_records_without_a_timeout() {
        let slow = |_first: u64, records: u64| (Duration::from_millis(10 * records), true);
        let (_size, at, spent) = simulate_delivery(PushSize::new(), slow, 30);
        assert_eq!(at, 20_000);
        assert_eq!(spent, Duration::from_secs(200));
    }

    #[test]
    fn growth_ends_above_a_quarter_of_the_timeout() {
        for (took, next) in [
            (TIMEOUT / 4, 1024),
            (TIMEOUT / 4 + Duration::from_nanos(1), 512),
        ] {
            let mut size = PushSize::new();
            size.record_accepted(256, took / 2, TIMEOUT);
            size.record_accepted(512, took, TIMEOUT);
            assert_eq!(size.records_max(Offset::START), next);
        }
    }

    #[test]
    fn slow_application_accepts_its_first_push() {
        let slow = |_first: u64, records: u64| (Duration::from_millis(100 * records), true);
        let (_size, at, spent) = simulate_delivery(PushSize::new(), slow, 1);
        assert_eq!((at, spent), (256, Duration::from_millis(25_600)));
    }

    #[test]
    fn fast_application_gets_large_pushes_after_a_few() {
        let fast = |_first: u64, _records: u64| (Duration::ZERO, true);
        let (_size, at, _spent) = simulate_delivery(PushSize::new(), fast, 7);
        assert_eq!(at, 20_000);
    }

    #[test]
    fn records_before_a_poison_record_are_accepted() {
        for poison in [0, 1, 12_345, 19_999] {
            let fails = |first: u64, records: u64| {
                (Duration::ZERO, !(first..first + records).contains(&poison))
            };
            let (mut size, at, _spent) = simulate_delivery(PushSize::new(), fails, 200);
            assert_eq!((at, size.records_max(Offset::new(at))), (poison, 1));
            size.record_accepted(1, Duration::ZERO, TIMEOUT);
            assert_eq!(size.records_max(Offset::new(at + 1)), 2);
        }
    }

    #[test]
    fn pushes_with_a_high_fixed_cost_grow_again_after_an_outage() {
        let costly = |_first: u64, _records: u64| (TIMEOUT * 2 / 3, true);
        for is_timeout in [false, true] {
            let took = if is_timeout {
                Duration::MAX
            } else {
                Duration::ZERO
            };
            let outage = |_first: u64, _records: u64| (took, false);
            let (size, at, _spent) = simulate_delivery(PushSize::new(), outage, 20);
            assert_eq!((at, size.records_max(Offset::START)), (0, 1));
            // Doubling from 1 needs at least 15 pushes.
            let (_size, at, _spent) = simulate_delivery(size, costly, 15);
            assert_eq!(at, 20_000, "{is_timeout}");
        }
    }

    #[test]
    fn size_that_timed_out_is_tried_again_after_16_slow_pushes() {
        let mut size = PushSize::new();
        size.record_failure(8, true);
        let mut sizes = Vec::new();
        for _ in 0..=SLOW_PUSHES_MAX {
            let records = size.records_max(Offset::START);
            sizes.push(records);
            size.record_accepted(records, TIMEOUT, TIMEOUT);
        }
        assert_eq!(sizes, [&[4; 16][..], &[8]].concat());
        // The size that timed out was accepted, so it grows further.
        assert_eq!(size.records_max(Offset::START), 16);
    }

    #[test]
    fn size_doubles_after_quick_pushes() {
        let mut size = PushSize::new();
        size.record_failure(9, true);
        let mut sizes = Vec::new();
        for took in [
            TIMEOUT / 2,
            TIMEOUT / 2 + Duration::from_nanos(1),
            Duration::ZERO,
        ] {
            let records = size.records_max(Offset::START);
            sizes.push(records);
            size.record_accepted(records, took, TIMEOUT);
        }
        assert_eq!(
            (sizes, size.records_max(Offset::START)),
            (vec![4, 8, 8], 16)
        );
        // A push may be below the limit because no more records are available.
        size.record_accepted(1, Duration::ZERO, TIMEOUT);
        assert_eq!(size.records_max(Offset::START), 16);
    }

    #[test]
    fn single_record_gets_more_time_after_each_timeout() {
        let mut size = PushSize::new();
        size.record_failure(1, false);
        let mut seconds = Vec::new();
        for _ in 0..6 {
            seconds.push(size.timeout(1, TIMEOUT).as_secs());
            size.record_failure(1, true);
        }
        assert_eq!(seconds, [30, 60, 120, 240, 300, 300]);
        let hour = Duration::from_secs(3600);
        assert_eq!(
            (size.timeout(1, hour), size.timeout(0, TIMEOUT)),
            (hour, TIMEOUT)
        );
        // The next record may take just as long.
        size.record_accepted(1, 4 * TIMEOUT, TIMEOUT);
        assert_eq!(
            (size.timeout(1, TIMEOUT), size.records_max(Offset::START)),
            (10 * TIMEOUT, 1)
        );
        size.record_accepted(1, Duration::ZERO, TIMEOUT);
        assert_eq!(
            (size.timeout(1, TIMEOUT), size.records_max(Offset::START)),
            (TIMEOUT, 2)
        );
    }

    #[test]
    fn rejected_record_is_pushed_alone_after_those_before_it() {
        let mut size = PushSize::new();
        size.record_rejection(40, Offset::new(17));
        let records_max = |first| size.records_max(Offset::new(first));
        assert_eq!([10, 16, 17, 18].map(records_max), [7, 1, 1, 20]);
    }

    #[test]
    fn first_of_many_bad_records_is_found_in_few_pushes() {
        for first_bad in [0, 1, 12_345, 19_999] {
            let mut size = PushSize::new();
            let mut at = 0;
            let mut pushes = 0;
            loop {
                pushes += 1;
                let records = size.records_max(Offset::new(at)).min(20_000 - at);
                // All records from `first_bad` on are bad, and the application reports the last
                // one.
                let last = at + records - 1;
                if last < first_bad {
                    size.record_accepted(records, Duration::ZERO, TIMEOUT);
                    at += records;
                } else if last > at {
                    size.record_rejection(records, Offset::new(last));
                } else {
                    break;
                }
            }
            assert_eq!(at, first_bad);
            assert!(pushes < 50, "{pushes} pushes");
        }
    }

    #[test]
    fn application_that_fails_above_a_record_count_fails_rarely() {
        let failures = std::cell::Cell::new(0);
        let limited = |_first: u64, records: u64| {
            failures.set(failures.get() + u32::from(records > 100));
            (Duration::ZERO, records <= 100)
        };
        let (_size, at, _spent) = simulate_delivery(PushSize::new(), limited, 400);
        // It fails at 256 and 128 records, and then after 1, 16 and 64 pushes of 64.
        assert_eq!((at, failures.get()), (20_000, 5));
    }

    /// Sends a request of up to 1 MiB every second for `hours`. Returns the number of refusals and
    /// the size of the last request.
    fn simulate_requests(
        limit: &mut RequestLimit,
        now: &mut Instant,
        hours: u32,
        application_max: usize,
        record: fn(&mut RequestLimit, usize, Instant),
    ) -> (u32, usize) {
        let mut refusals = 0;
        let mut bytes = 0;
        for _ in 0..hours * 3600 {
            *now += Duration::from_secs(1);
            bytes = limit.trial_bytes(*now).min(1 << 20);
            if bytes <= application_max {
                limit.record_accepted(bytes);
            } else {
                refusals += 1;
                record(limit, bytes, *now);
            }
        }
        (refusals, bytes)
    }

    #[test]
    fn request_limit_is_tried_rarely_and_follows_a_raise() {
        for record in [RequestLimit::record_refusal, RequestLimit::record_failure] {
            let mut limit = RequestLimit::new();
            let mut now = Instant::now();
            // Halving takes 4 refusals, and trials follow after 1, 9 and 73 minutes.
            assert_eq!(
                simulate_requests(&mut limit, &mut now, 5, 100_000, record),
                (7, 64 << 10)
            );
            assert_eq!(
                simulate_requests(&mut limit, &mut now, 24, 100_000, record),
                (6, 64 << 10)
            );
            assert_eq!(
                simulate_requests(&mut limit, &mut now, 4, 1 << 20, record),
                (0, 1 << 20)
            );
            assert_eq!(limit.safe_bytes(), 1 << 20);
        }
    }

    #[test]
    fn only_a_refusal_lowers_the_safe_size() {
        let mut limit = RequestLimit::new();
        let now = Instant::now();
        limit.record_failure(ASSUMED_REQUEST_BYTES, now);
        assert_eq!(limit, RequestLimit::new());
        limit.record_failure(ASSUMED_REQUEST_BYTES + 1, now);
        assert_eq!(
            [limit.safe_bytes(), limit.trial_bytes(now)],
            [ASSUMED_REQUEST_BYTES; 2]
        );
        limit.record_accepted(1000);
        limit.record_refusal(1000, now);
        assert_eq!([limit.safe_bytes(), limit.trial_bytes(now)], [500; 2]);
    }

    #[test]
    fn oversized_push_always_gets_fewer_records() {
        assert_eq!(records_that_fit(800, 2000, 1000), 350);
        assert_eq!(records_that_fit(2, 1001, 1000), 1);
        assert_eq!(records_that_fit(4096, 1 << 20, 0), 1);
    }

    #[test]
    fn failed_position_check_keeps_the_size() {
        let mut size = PushSize::new();
        size.record_failure(0, true);
        assert_eq!(size, PushSize::new());
    }

    #[test]
    fn size_is_restored_after_a_skipped_record() {
        let timeout = Duration::from_secs(30);
        for (failed, is_timeout, restored) in [(1, false, 256), (1, true, 256), (16, true, 8)] {
            let mut size = PushSize::new();
            size.record_failure(failed, is_timeout);
            size.record_failure(1, false);
            size.record_omission();
            assert_eq!(
                (size.records_max(Offset::START), size.timeout(1, timeout)),
                (restored, timeout)
            );
        }
    }
}
