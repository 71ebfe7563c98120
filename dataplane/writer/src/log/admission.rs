//! Admission control by bytes in flight.
//!
//! An append reserves its bytes from a process budget and a stream budget, and releases them when
//! it completes. If a budget is exhausted, the append is refused immediately with a retryable
//! error; it never waits.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use pyramid_protocol::StreamId;

/// How long a refused producer should wait before it retries.
pub const RETRY_AFTER_MS: u32 = 50;

/// The memory that an append needs in addition to its records.
const APPEND_OVERHEAD_BYTES: usize = 512;

/// The budgets for bytes in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AdmissionLimits {
    /// The budget of the whole process.
    pub process_bytes_max: usize,
    /// The budget of each stream.
    pub stream_bytes_max: usize,
}

/// Tracks the bytes in flight.
#[derive(Debug)]
pub struct Admission {
    limits: AdmissionLimits,
    used: Mutex<InFlight>,
}

#[derive(Debug, Default)]
struct InFlight {
    process_bytes: usize,
    streams: HashMap<StreamId, usize>,
}

/// The budget that an append would exceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    /// The process budget is exhausted. All producers should slow down.
    #[error("the Writer is at its limit with {used_bytes} bytes of appends in flight; retry")]
    Process { used_bytes: usize },
    /// The process budget is reduced and exhausted: the log is filling up because records arrive
    /// faster than chunks are shipped.
    #[error(
        "appends are throttled at {used_bytes} bytes in flight because the write-ahead log is \
         filling up; retry, and check the object store"
    )]
    Throttled { used_bytes: usize },
    /// The stream's budget is exhausted. Its producers should slow down.
    #[error("the stream is at its limit with {used_bytes} bytes of appends in flight; retry")]
    Stream { used_bytes: usize },
}

/// A reservation of bytes in flight, which is released on drop.
#[derive(Debug)]
pub struct Permit {
    admission: Arc<Admission>,
    stream: StreamId,
    bytes: usize,
}

impl Admission {
    /// Creates an admission controller with no bytes in flight.
    #[must_use]
    pub fn new(limits: AdmissionLimits) -> Arc<Self> {
        Arc::new(Self { limits, used: Mutex::default() })
    }

    /// Returns the bytes in flight and their limit.
    #[must_use]
    pub fn in_flight_bytes(&self) -> (usize, usize) {
        let used = self.used.lock();
        (used.process_bytes, self.limits.process_bytes_max)
    }

    /// Reserves the bytes of one append.
    ///
    /// An append is always admitted if nothing else is in flight, even if it exceeds a budget.
    /// `permille` is the fraction of the process budget that is currently available; see
    /// `WalUsage::admitted_permille`.
    ///
    /// # Errors
    ///
    /// Returns the exhausted budget. Nothing is reserved in that case.
    pub fn admit(
        self: &Arc<Self>,
        stream: StreamId,
        records_bytes: usize,
        permille: u32,
    ) -> Result<Permit, AdmissionError> {
        let bytes = records_bytes + APPEND_OVERHEAD_BYTES;
        let mut used = self.used.lock();
        let process_bytes = used.process_bytes;
        if process_bytes > 0 && process_bytes + bytes > self.limits.process_bytes_max {
            return Err(AdmissionError::Process { used_bytes: process_bytes });
        }
        let share = usize::try_from(permille.min(1000)).unwrap_or(1000);
        let throttled_max = self.limits.process_bytes_max.saturating_mul(share) / 1000;
        if share < 1000 && process_bytes > 0 && process_bytes + bytes > throttled_max {
            return Err(AdmissionError::Throttled { used_bytes: process_bytes });
        }
        let stream_bytes = used.streams.get(&stream).copied().unwrap_or(0);
        if stream_bytes > 0 && stream_bytes + bytes > self.limits.stream_bytes_max {
            return Err(AdmissionError::Stream { used_bytes: stream_bytes });
        }
        used.process_bytes += bytes;
        used.streams.insert(stream, stream_bytes + bytes);
        Ok(Permit { admission: Arc::clone(self), stream, bytes })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut used = self.admission.used.lock();
        used.process_bytes -= self.bytes;
        if let Some(stream_bytes) = used.streams.get_mut(&self.stream) {
            *stream_bytes -= self.bytes;
            if *stream_bytes == 0 {
                used.streams.remove(&self.stream);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: usize = 1_000 + APPEND_OVERHEAD_BYTES;

    fn admission(process: usize, stream: usize) -> Arc<Admission> {
        Admission::new(AdmissionLimits {
            process_bytes_max: process * ONE,
            stream_bytes_max: stream * ONE,
        })
    }

    fn stream(id: u64) -> StreamId {
        StreamId::new(id).unwrap()
    }

    #[test]
    fn stream_budget_is_enforced() {
        let admission = admission(100, 2);
        let _first = admission.admit(stream(1), 1_000, 1_000).unwrap();
        let second = admission.admit(stream(1), 1_000, 1_000).unwrap();
        assert_eq!(
            admission.admit(stream(1), 1_000, 1_000).unwrap_err(),
            AdmissionError::Stream { used_bytes: 2 * ONE }
        );
        assert!(admission.admit(stream(2), 1_000, 1_000).is_ok());
        drop(second);
        assert!(admission.admit(stream(1), 1_000, 1_000).is_ok());
    }

    #[test]
    fn process_budget_is_enforced() {
        let admission = admission(2, 100);
        let _first = admission.admit(stream(1), 1_000, 1_000).unwrap();
        let second = admission.admit(stream(2), 1_000, 1_000).unwrap();
        assert_eq!(
            admission.admit(stream(3), 1_000, 1_000).unwrap_err(),
            AdmissionError::Process { used_bytes: 2 * ONE }
        );
        drop(second);
        assert!(admission.admit(stream(3), 1_000, 1_000).is_ok());
    }

    #[test]
    fn filling_log_shrinks_the_budget() {
        let admission = admission(4, 100);
        let first = admission.admit(stream(1), 1_000, 500).unwrap();
        let second = admission.admit(stream(2), 1_000, 500).unwrap();
        assert_eq!(
            admission.admit(stream(3), 1_000, 500).unwrap_err(),
            AdmissionError::Throttled { used_bytes: 2 * ONE }
        );
        assert!(admission.admit(stream(3), 1_000, 1_000).is_ok());
        drop((first, second));
        assert!(admission.admit(stream(3), 1_000, 0).is_ok(), "a lone append must be admitted");
    }

    #[test]
    fn lone_append_is_always_admitted() {
        let admission = admission(1, 1);
        let permit = admission.admit(stream(1), 10_000, 1_000).unwrap();
        assert!(admission.admit(stream(2), 1, 1_000).is_err());
        drop(permit);
        assert!(admission.used.lock().streams.is_empty());
    }
}
