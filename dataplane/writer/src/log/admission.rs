//! Admission control by bytes in flight.
//!
//! An append reserves its bytes from the Writer's budget until it completes. Long before the budget
//! is exhausted, sessions stop reading, so that their producers wait instead of failing. Only if
//! there are too many sessions even for that, appends are refused with a retryable error.
//!
//! No tenant or stream can take the whole budget. Each may hold only a multiple of what is still
//! free, which is the dynamic threshold of Choudhury and Hahne (IEEE/ACM Transactions on
//! Networking 6(2), 1998).

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;
use pyramid_protocol::StreamId;

/// How long a refused producer should wait before it retries.
pub const RETRY_AFTER_MS: u32 = 50;

/// The memory that an append needs in addition to its records.
pub(crate) const APPEND_OVERHEAD_BYTES: usize = 512;

/// The Writer is congested while more than this fraction of the budget is in flight.
const CONGESTED_DIVISOR: usize = 4;

/// The multiple of the free bytes that a tenant may hold. Alone, it gets 3/4 of the budget.
const TENANT_FACTOR: usize = 3;

/// The multiple of the free bytes that a stream may hold. Alone, it gets 2/3 of the budget.
const STREAM_FACTOR: usize = 2;

/// The clients that share the Writer as one party: the service accounts of a namespace, or one
/// identity of another kind.
pub type Tenant = Arc<str>;

/// Tracks the bytes in flight.
#[derive(Debug)]
pub struct Admission {
    bytes_max: usize,
    used: Mutex<InFlight>,
}

#[derive(Debug, Default)]
struct InFlight {
    bytes: usize,
    tenants: HashMap<Tenant, usize>,
    streams: HashMap<StreamId, usize>,
}

/// The limit that an append would exceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    /// The budget is exhausted. All producers should slow down.
    #[error("the Writer is at its limit with {used_bytes} bytes of appends in flight; retry")]
    Process { used_bytes: usize },
    /// The tenant has its share. Its producers should slow down.
    #[error("this namespace is at its limit with {used_bytes} bytes of appends in flight; retry")]
    Tenant { used_bytes: usize },
    /// The stream has its share. Its producers should slow down.
    #[error("the stream is at its limit with {used_bytes} bytes of appends in flight; retry")]
    Stream { used_bytes: usize },
}

/// A reservation of bytes in flight, which is released on drop.
#[derive(Debug)]
pub struct Permit {
    admission: Arc<Admission>,
    pub(super) tenant: Tenant,
    stream: StreamId,
    /// The bytes of the records, plus a fixed overhead.
    pub(super) bytes: usize,
}

impl Admission {
    /// Creates an admission controller with a budget of `bytes_max`, and no bytes in flight.
    #[must_use]
    pub fn new(bytes_max: u64) -> Arc<Self> {
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        Arc::new(Self { bytes_max, used: Mutex::default() })
    }

    /// Returns the bytes in flight and their limit.
    #[must_use]
    pub fn in_flight_bytes(&self) -> (usize, usize) {
        (self.used.lock().bytes, self.bytes_max)
    }

    /// Returns whether so many appends wait that sessions should not add more than they must.
    #[must_use]
    pub fn is_congested(&self) -> bool {
        self.used.lock().bytes > self.bytes_max / CONGESTED_DIVISOR
    }

    /// Reserves the bytes of one append. It is always admitted if nothing else is in flight, even if
    /// it exceeds the budget.
    ///
    /// # Errors
    ///
    /// Returns the exceeded limit. Nothing is reserved in that case.
    pub fn admit(
        self: &Arc<Self>,
        tenant: &Tenant,
        stream: StreamId,
        records_bytes: usize,
    ) -> Result<Permit, AdmissionError> {
        let bytes = records_bytes + APPEND_OVERHEAD_BYTES;
        let mut used = self.used.lock();
        if used.bytes > 0 && used.bytes + bytes > self.bytes_max {
            return Err(AdmissionError::Process { used_bytes: used.bytes });
        }
        let free_bytes = self.bytes_max.saturating_sub(used.bytes + bytes);
        let stream_bytes = used.streams.get(&stream).copied().unwrap_or(0);
        if stream_bytes > free_bytes.saturating_mul(STREAM_FACTOR) {
            return Err(AdmissionError::Stream { used_bytes: stream_bytes });
        }
        let tenant_bytes = used.tenants.get(tenant).copied().unwrap_or(0);
        if tenant_bytes > free_bytes.saturating_mul(TENANT_FACTOR) {
            return Err(AdmissionError::Tenant { used_bytes: tenant_bytes });
        }
        used.bytes += bytes;
        used.streams.insert(stream, stream_bytes + bytes);
        used.tenants.insert(Arc::clone(tenant), tenant_bytes + bytes);
        Ok(Permit { admission: Arc::clone(self), tenant: Arc::clone(tenant), stream, bytes })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut used = self.admission.used.lock();
        used.bytes -= self.bytes;
        release(&mut used.tenants, &self.tenant, self.bytes);
        release(&mut used.streams, &self.stream, self.bytes);
    }
}

fn release<K: Eq + Hash>(holders: &mut HashMap<K, usize>, holder: &K, bytes: usize) {
    if let Some(held) = holders.get_mut(holder) {
        *held -= bytes;
        if *held == 0 {
            holders.remove(holder);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: usize = 1_000 + APPEND_OVERHEAD_BYTES;

    fn admit(admission: &Arc<Admission>, tenant: u64, id: u64) -> Result<Permit, AdmissionError> {
        admission.admit(&tenant.to_string().into(), StreamId::new(id).unwrap(), 1_000)
    }

    /// Admits appends for the tenants and streams that `party` names, until one is refused.
    fn fill(
        admission: &Arc<Admission>,
        party: impl Fn(u64) -> (u64, u64),
    ) -> (Vec<Permit>, AdmissionError) {
        let mut permits = Vec::new();
        loop {
            let (tenant, stream) = party(permits.len() as u64 + 1);
            match admit(admission, tenant, stream) {
                Ok(permit) => permits.push(permit),
                Err(error) => return (permits, error),
            }
        }
    }

    #[test]
    fn stream_leaves_room_for_other_streams_of_its_tenant() {
        let admission = Admission::new(60 * ONE as u64);
        let (_permits, error) = fill(&admission, |_| (1, 1));
        assert_eq!(error, AdmissionError::Stream { used_bytes: 40 * ONE });
        assert!(admit(&admission, 1, 2).is_ok());
    }

    #[test]
    fn tenant_leaves_room_for_other_tenants() {
        let admission = Admission::new(60 * ONE as u64);
        let (_permits, error) = fill(&admission, |number| (1, number));
        assert_eq!(error, AdmissionError::Tenant { used_bytes: 45 * ONE });
        assert!(admit(&admission, 2, 100).is_ok());
    }

    #[test]
    fn budget_is_enforced_and_congestion_starts_at_a_quarter() {
        let admission = Admission::new(60 * ONE as u64);
        let (mut permits, error) = fill(&admission, |number| (number, number));
        assert_eq!(error, AdmissionError::Process { used_bytes: 60 * ONE });
        permits.truncate(16);
        assert!(admission.is_congested());
        permits.pop();
        assert!(!admission.is_congested());
    }

    #[test]
    fn lone_append_is_always_admitted() {
        let admission = Admission::new(1);
        let (permits, _) = fill(&admission, |number| (number, number));
        assert_eq!(permits.len(), 1);
        drop(permits);
        let used = admission.used.lock();
        assert!(used.bytes == 0 && used.streams.is_empty() && used.tenants.is_empty());
    }
}
