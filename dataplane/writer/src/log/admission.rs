//! Decides whether an append may enter the log, by its tenant's [share](crate::pool) of the bytes in
//! flight and of a filling WAL, and when, by its tenant's rate.
//!
//! An append reserves its bytes until it completes. Long before a tenant has used up its share, its
//! sessions stop reading, so that its producers wait instead of failing. Only if it has too many
//! sessions even for that, its appends are refused with a retryable error.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::StoredRecords;
use pyramid_state::{Ledger, Tenant};
use pyramid_wal::WalUsage;
use tokio::time::Instant;

use crate::pool::{Pool, Quota, Quotas, RATE_WAIT_MAX, Share, ShareExhausted, amount};

/// The memory that an append needs in addition to its records.
pub(crate) const APPEND_OVERHEAD_BYTES: usize = 512;

/// The bytes in flight at which a session stops reading.
const WINDOW_BYTES: usize = 16 << 20;

/// The same limit while the tenant is congested. The rest waits in the producers, so that its share
/// suffices for many sessions.
const CONGESTED_WINDOW_BYTES: usize = 128 << 10;

/// Records count against the WAL with at least their plain size, divided by this. Shipping takes time
/// for each plain byte, so records that compress a thousandfold must also cause backpressure.
pub(crate) const WAL_COMPRESSION_RATIO_MAX: u64 = 8;

/// A tenant with a rate may save up this much of it, and then send it at once.
const RATE_BURST: Duration = Duration::from_secs(1);

/// A tenant owns at most this multiple of its charged bytes of the WAL's growth. That covers the live
/// index and the entries that ship its records. The rest has other causes, such as a change of the
/// replicas that form the majority.
const WAL_COST_FACTOR_MAX: usize = 64;

/// The period over which the appended bytes of each tenant are averaged.
const THROUGHPUT_SECONDS: u64 = 10;

/// Tracks the appends and commands of all tenants.
#[derive(Debug)]
pub struct Admission {
    bytes_max: usize,
    quotas: Arc<Quotas>,
    state: Mutex<AdmissionState>,
}

#[derive(Debug, Default)]
struct AdmissionState {
    in_flight: Ledger,
    /// The memory of the cursors that appends in flight may create.
    new_metadata: Ledger,
    /// When each tenant with a rate may send its next append.
    rate_clocks: BTreeMap<Tenant, Instant>,
    throughput: Throughput,
    /// This is `None` while the WAL is not under pressure.
    wal: Option<WalGrowth>,
}

/// The bytes that each tenant has appended in the current period, and in the one before.
#[derive(Debug, Default)]
struct Throughput {
    ends_at: Option<Instant>,
    current: Ledger,
    previous: Ledger,
}

impl Throughput {
    fn advance(&mut self) {
        let now = Instant::now();
        let period = Duration::from_secs(THROUGHPUT_SECONDS);
        match self.ends_at {
            Some(end) if now < end => {}
            Some(end) if now < end + period => {
                self.previous = std::mem::take(&mut self.current);
                self.ends_at = Some(end + period);
            }
            Some(_) | None => {
                *self = Self {
                    ends_at: Some(now + period),
                    ..Self::default()
                }
            }
        }
    }
}

/// The growth of the WAL since it came under pressure, and the tenants that caused it.
///
/// The growth is divided in proportion to the bytes that the tenants wrote, because padding and the
/// live index make the true cost of an append unknown.
#[derive(Debug)]
struct WalGrowth {
    /// The lowest usage under pressure. What is below it has no owner.
    base_bytes: usize,
    grown_bytes: usize,
    free_bytes: usize,
    written: Ledger,
}

/// A reservation of bytes in flight, which is released on drop.
#[derive(Debug)]
pub struct Permit {
    pub(super) admission: Arc<Admission>,
    pub(crate) tenant: Tenant,
    /// The bytes of the records, plus a fixed overhead.
    pub(super) bytes: usize,
    /// The part of `bytes` that counts against the WAL.
    pub(super) wal_bytes: usize,
    /// When the tenant's rate lets the append enter the log. It never falls for a tenant.
    pub(super) not_before: Option<Instant>,
    /// Whether the append exceeds the share, and was admitted because it is the tenant's only one.
    pub(crate) exceeds_share: bool,
    /// The part of the tenant's share of the metadata that is reserved for new cursors.
    metadata_bytes: usize,
}

impl Admission {
    /// Creates an admission controller with a budget of `bytes_max`, and no bytes in flight.
    #[must_use]
    pub fn new(bytes_max: u64, quotas: Arc<Quotas>) -> Arc<Self> {
        Arc::new(Self {
            bytes_max: amount(bytes_max),
            quotas,
            state: Mutex::default(),
        })
    }

    /// Returns the bytes in flight and their limit.
    #[must_use]
    pub fn in_flight_bytes(&self) -> (usize, usize) {
        (self.state.lock().in_flight.total(), self.bytes_max)
    }

    /// Returns the bytes in flight at which a session of this tenant stops reading. Above the
    /// tenant's rate, that leaves room for one append at a time.
    pub(crate) fn window_bytes(&self, tenant: &Tenant) -> usize {
        let state = self.state.lock();
        let ready_at = state.rate_clocks.get(tenant);
        if ready_at.is_some_and(|at| *at > Instant::now()) {
            APPEND_OVERHEAD_BYTES
        } else if self.in_flight_share(&state, tenant).is_congested() {
            CONGESTED_WINDOW_BYTES
        } else {
            WINDOW_BYTES
        }
    }

    /// Reserves the bytes of one append. A tenant that has nothing in flight always has room for it.
    ///
    /// # Errors
    ///
    /// Returns the share that is used up. Nothing is reserved in that case.
    pub fn admit(
        self: &Arc<Self>,
        tenant: &Tenant,
        records_bytes: usize,
        usage: WalUsage,
    ) -> Result<Permit, ShareExhausted> {
        let bytes = records_bytes + APPEND_OVERHEAD_BYTES;
        let quota = self.quotas.of(tenant);
        let mut state = self.state.lock();
        state.check_wal(tenant, quota, usage)?;
        let share = self.in_flight_share(&state, tenant);
        if share.used > 0 {
            share.check(Pool::InFlight, tenant, bytes)?;
        }
        let not_before = quota
            .rate
            .map(|rate| state.schedule(tenant, rate, records_bytes));
        let not_before = not_before.transpose()?;
        state.in_flight.add(tenant, bytes);
        state.throughput.advance();
        state.throughput.current.add(tenant, records_bytes);
        Ok(Permit {
            admission: Arc::clone(self),
            tenant: tenant.clone(),
            bytes,
            wal_bytes: bytes,
            not_before,
            exceeds_share: !share.fits(bytes),
            metadata_bytes: 0,
        })
    }

    /// Charges a tenant for `bytes` that enter the WAL now, and returns how many more it may add
    /// before it is refused.
    ///
    /// # Errors
    ///
    /// Fails if the tenant has used up its share of a filling WAL.
    pub(crate) fn charge_wal(
        &self,
        tenant: &Tenant,
        bytes: usize,
        usage: WalUsage,
    ) -> Result<u64, ShareExhausted> {
        let mut state = self.state.lock();
        let share = state.check_wal(tenant, self.quotas.of(tenant), usage)?;
        if let Some(wal) = &mut state.wal {
            wal.written.add(tenant, bytes);
        }
        Ok(share.map_or(usage.free_bytes(), |share| {
            (share.limit - share.used) as u64
        }))
    }

    /// Returns the bytes per second that each tenant has appended recently, the highest first.
    pub(crate) fn throughput(&self) -> Vec<(Tenant, u64)> {
        let mut state = self.state.lock();
        state.throughput.advance();
        let bytes = state.throughput.previous.iter();
        let mut rates: Vec<_> = bytes
            .map(|(tenant, it)| (tenant.clone(), it as u64 / THROUGHPUT_SECONDS))
            .collect();
        rates.sort_by_key(|(_, rate)| Reverse(*rate));
        rates
    }

    /// Returns the tenants that have used up their shares of a filling WAL.
    pub(crate) fn refused_by_wal(&self, usage: WalUsage) -> BTreeSet<Tenant> {
        let shares = self.shares(usage).into_iter();
        let full = shares.filter(|(pool, _, share)| *pool == Pool::Wal && !share.fits(0));
        full.map(|(_, tenant, _)| tenant).collect()
    }

    /// Returns the shares of all tenants that use one of these pools.
    pub(crate) fn shares(&self, usage: WalUsage) -> Vec<(Pool, Tenant, Share)> {
        let mut state = self.state.lock();
        state.observe_wal(usage);
        let mut shares = Vec::new();
        let now = Instant::now();
        for (tenant, _) in state.in_flight.iter() {
            let share = self.in_flight_share(&state, tenant);
            shares.push((Pool::InFlight, tenant.clone(), share));
        }
        if let Some(wal) = &state.wal {
            for (tenant, _) in wal.written.iter() {
                let share = wal.share(tenant, self.quotas.of(tenant));
                shares.push((Pool::Wal, tenant.clone(), share));
            }
        }
        for (tenant, ready) in state.rate_clocks.iter().filter(|(_, ready)| **ready > now) {
            if let Some(rate) = self.quotas.of(tenant).rate {
                shares.push((Pool::Rate, tenant.clone(), rate_share(rate, *ready - now)));
            }
        }
        shares
    }

    fn in_flight_share(&self, state: &AdmissionState, tenant: &Tenant) -> Share {
        let in_flight = &state.in_flight;
        self.quotas
            .of(tenant)
            .share(self.bytes_max, in_flight.get(tenant), in_flight.total())
    }
}

impl AdmissionState {
    /// Returns when the tenant's rate allows its next append, and charges it for that append.
    fn schedule(
        &mut self,
        tenant: &Tenant,
        rate: NonZeroU64,
        bytes: usize,
    ) -> Result<Instant, ShareExhausted> {
        let now = Instant::now();
        let earliest = now.checked_sub(RATE_BURST).unwrap_or(now);
        if !self.rate_clocks.contains_key(tenant) {
            self.rate_clocks.retain(|_, ready| *ready > earliest);
        }
        let ready = self.rate_clocks.entry(tenant.clone()).or_insert(earliest);
        let start = earliest.max(*ready);
        if !rate_share(rate, start.saturating_duration_since(now)).fits(0) {
            let tenant = tenant.clone();
            let amount = amount(rate.get());
            return Err(ShareExhausted {
                pool: Pool::Rate,
                tenant,
                amount,
            });
        }
        *ready = start + duration_at(rate.get(), bytes);
        Ok(start)
    }

    /// Returns the tenant's share of the WAL, or `None` while the WAL is not under pressure.
    fn check_wal(
        &mut self,
        tenant: &Tenant,
        quota: Quota,
        usage: WalUsage,
    ) -> Result<Option<Share>, ShareExhausted> {
        self.observe_wal(usage);
        let Some(wal) = &self.wal else {
            return Ok(None);
        };
        let share = wal.share(tenant, quota);
        share.check(Pool::Wal, tenant, 0).map(|()| Some(share))
    }

    fn observe_wal(&mut self, usage: WalUsage) {
        // A lowered budget refuses nothing, and a full disk everything.
        if !usage.is_under_pressure() || usage.is_lowered || usage.is_disk_full {
            self.wal = None;
            return;
        }
        let used_bytes = amount(usage.used_bytes);
        let wal = self.wal.get_or_insert_with(|| WalGrowth {
            base_bytes: used_bytes,
            grown_bytes: 0,
            free_bytes: 0,
            written: Ledger::default(),
        });
        wal.base_bytes = wal.base_bytes.min(used_bytes);
        let grown_bytes = used_bytes - wal.base_bytes;
        if grown_bytes < wal.grown_bytes {
            // What was freed must not count against its tenant forever.
            let mut written = Ledger::default();
            for (tenant, bytes) in wal.written.iter() {
                written.add(tenant, scale(bytes, grown_bytes, wal.grown_bytes));
            }
            wal.written = written;
        }
        wal.grown_bytes = grown_bytes;
        wal.free_bytes = amount(usage.free_bytes());
    }
}

impl WalGrowth {
    fn share(&self, tenant: &Tenant, quota: Quota) -> Share {
        let written = self.written.get(tenant);
        let used = scale(self.grown_bytes, written, self.written.total());
        let used = used.min(written.saturating_mul(WAL_COST_FACTOR_MAX));
        quota.share(self.grown_bytes + self.free_bytes, used, self.grown_bytes)
    }
}

/// Returns the share of a tenant whose next append would have to wait for `wait`.
fn rate_share(rate: NonZeroU64, wait: Duration) -> Share {
    let bytes = |time: Duration| {
        let bytes = time.as_millis().saturating_mul(rate.get().into()) / 1_000;
        usize::try_from(bytes).unwrap_or(usize::MAX)
    };
    Share {
        used: bytes(wait),
        limit: bytes(RATE_WAIT_MAX),
    }
}

/// Returns how long `bytes` take at a positive rate in bytes per second.
pub(super) fn duration_at(rate: u64, bytes: usize) -> Duration {
    Duration::from_nanos(bytes as u64 * 1_000_000_000 / rate)
}

/// Returns the fraction `part / whole` of `value`.
fn scale(value: usize, part: usize, whole: usize) -> usize {
    let scaled = value as u128 * part as u128 / whole.max(1) as u128;
    usize::try_from(scaled).unwrap_or(usize::MAX)
}

impl Permit {
    /// Charges the WAL only for what the append's `records` use of its budget. Otherwise a tenant
    /// that compresses would be refused for the growth that others cause.
    pub(crate) fn discount_compression(&mut self, records: &StoredRecords) {
        let plain_len = records.plain_len();
        let used = records
            .bytes()
            .len()
            .max(plain_len / amount(WAL_COMPRESSION_RATIO_MAX));
        self.wal_bytes = self.bytes.saturating_sub(plain_len - used);
    }

    /// Reserves `bytes` of the tenant's `share` of the metadata, so that concurrent appends cannot
    /// exceed it together.
    pub(crate) fn reserve_metadata(
        &mut self,
        share: Share,
        bytes: usize,
    ) -> Result<(), ShareExhausted> {
        let mut state = self.admission.state.lock();
        share.check(
            Pool::Metadata,
            &self.tenant,
            state.new_metadata.get(&self.tenant) + bytes,
        )?;
        state.new_metadata.add(&self.tenant, bytes);
        self.metadata_bytes += bytes;
        Ok(())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.admission.state.lock();
        state.in_flight.remove(&self.tenant, self.bytes);
        state.new_metadata.remove(&self.tenant, self.metadata_bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use pyramid_protocol::compression::Frame;

    use super::*;

    const ONE: usize = 1_000 + APPEND_OVERHEAD_BYTES;

    /// Returns the usage of a WAL of 1,000 bytes.
    fn usage(used_bytes: u64) -> WalUsage {
        WalUsage {
            used_bytes,
            max_bytes: 1_000,
            is_disk_full: false,
            is_lowered: false,
        }
    }

    fn admit(admission: &Arc<Admission>, tenant: &str) -> Result<Permit, Pool> {
        admission
            .admit(&Tenant::named(tenant), 1_000, usage(0))
            .map_err(|error| error.pool)
    }

    fn fill(admission: &Arc<Admission>, tenant: &str) -> Vec<Permit> {
        iter::from_fn(|| admit(admission, tenant).ok()).collect()
    }

    #[test]
    fn tenant_leaves_room_and_is_congested_alone() {
        let admission = Admission::new(64 * ONE as u64, Arc::default());
        let loud = fill(&admission, "loud");
        let _quiet = admit(&admission, "quiet").unwrap();
        assert_eq!(loud.len(), 48);
        assert_eq!(admit(&admission, "loud").unwrap_err(), Pool::InFlight);
        let windows = ["loud", "quiet"].map(|name| admission.window_bytes(&Tenant::named(name)));
        assert_eq!(windows, [CONGESTED_WINDOW_BYTES, WINDOW_BYTES]);
        assert_eq!(fill(&admission, "quiet").len(), 11);
    }

    #[test]
    fn only_append_of_a_tenant_is_always_admitted() {
        let admission = Admission::new(1, Arc::default());
        let permits = ["a", "b"].map(|tenant| fill(&admission, tenant));
        assert!(
            permits
                .iter()
                .all(|own| own.len() == 1 && own[0].exceeds_share)
        );
        drop(permits);
        assert_eq!(admission.state.lock().in_flight, Ledger::default());
    }

    #[tokio::test(start_paused = true)]
    async fn rate_delays_appends_and_refuses_those_that_would_time_out() {
        let quota = Quota {
            rate: NonZeroU64::new(1_000),
            share_percent: None,
        };
        let quotas = Quotas::from_iter([(Some(Tenant::named("slow")), quota)]);
        let admission = Admission::new(1 << 20, Arc::new(quotas));
        let now = Instant::now();
        let permits = fill(&admission, "slow");
        let wait = |it: &Permit| {
            it.not_before
                .unwrap()
                .saturating_duration_since(now)
                .as_secs()
        };
        let expected: Vec<u64> = iter::once(0).chain(0..=RATE_WAIT_MAX.as_secs()).collect();
        assert_eq!(permits.iter().map(wait).collect::<Vec<_>>(), expected);
        assert_eq!(admit(&admission, "slow").unwrap_err(), Pool::Rate);
        assert_eq!(admit(&admission, "other").unwrap().not_before, None);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(
            fill(&admission, "slow").len(),
            1,
            "a refused append must cost nothing"
        );
    }

    #[test]
    fn quiet_tenant_is_not_refused_for_growth_that_it_did_not_cause() {
        let admission = Admission::new(0, Arc::default());
        let quiet = Tenant::named("quiet");
        admission.charge_wal(&quiet, 1, usage(701)).unwrap();
        // It owns 64 bytes, which is three quarters of 86.
        let is_admitted = [878, 879].map(|used| admission.admit(&quiet, 0, usage(used)).is_ok());
        assert_eq!(is_admitted, [true, false]);
    }

    #[test]
    fn filling_wal_refuses_the_tenant_that_filled_it() {
        let admission = Admission::new(0, Arc::default());
        let charge = |tenant: &str, bytes, used| {
            admission
                .charge_wal(&Tenant::named(tenant), bytes, usage(used))
                .ok()
        };
        assert_eq!(charge("loud", 1_000, 740), Some(120));
        assert_eq!(
            [860, 861].map(|used| charge("loud", 1_000, used)),
            [Some(0), None]
        );
        assert_eq!(charge("quiet", 1, 861), Some(29));
        assert_eq!(
            admission.refused_by_wal(usage(861)),
            BTreeSet::from([Tenant::named("loud")])
        );
        assert!(
            charge("loud", 0, 800).is_some(),
            "a purge must free the share"
        );
        assert_eq!(charge("loud", 0, 700), Some(200));
        assert_eq!(admission.shares(usage(700)), []);
    }

    #[test]
    fn wal_is_charged_for_stored_bytes_but_at_least_an_eighth() {
        let admission = Admission::new(0, Arc::default());
        let charged = |records: StoredRecords| {
            let permit = admission.admit(&Tenant::named("a"), records.plain_len(), usage(0));
            let mut permit = permit.unwrap();
            permit.discount_compression(&records);
            permit.wal_bytes - APPEND_OVERHEAD_BYTES
        };
        let frame = |content: &[u8]| StoredRecords::Compressed(Frame::compress(content).unwrap());
        let numbers: String = (0..10_000).map(|it: u32| it.to_string()).collect();
        let stored_len = frame(numbers.as_bytes()).bytes().len();
        assert_eq!(charged(frame(numbers.as_bytes())), stored_len);
        assert_eq!(charged(frame(&[0; 16_000])), 2_000);
        assert_eq!(
            charged(StoredRecords::Plain(vec![0; 16_000].into())),
            16_000
        );
    }

    #[tokio::test(start_paused = true)]
    async fn throughput_covers_the_last_full_period() {
        let admission = Admission::new(0, Arc::default());
        for tenant in ["a", "b", "b"] {
            admit(&admission, tenant).unwrap();
        }
        let rates = vec![(Tenant::named("b"), 200), (Tenant::named("a"), 100)];
        for (seconds, expected) in [(9, vec![]), (1, rates.clone()), (9, rates), (1, vec![])] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            assert_eq!(admission.throughput(), expected);
        }
    }
}
