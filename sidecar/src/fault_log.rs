//! [`FaultLog`]: logs a fault once per subscription, however many streams it affects.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The time for which a fault is not logged again.
const QUIET_TIME: Duration = Duration::from_secs(60);
/// The number of different faults that are logged within [`QUIET_TIME`].
const FAULTS_MAX: usize = 256;

/// The faults that the streams of a subscription have logged recently. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct FaultLog(Arc<Mutex<BTreeMap<String, Instant>>>);

impl FaultLog {
    /// Records an occurrence of `fault`, and returns whether it should be logged.
    pub(crate) fn admit(&self, fault: &str, now: Instant) -> bool {
        let mut logged = self.0.lock();
        logged.retain(|_, at| now < *at + QUIET_TIME);
        let is_admitted = logged.len() < FAULTS_MAX && !logged.contains_key(fault);
        if is_admitted {
            logged.insert(fault.to_owned(), now);
        }
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fault_is_logged_once_a_minute() {
        let log = FaultLog::default();
        let start = Instant::now();
        let almost = start + QUIET_TIME - Duration::from_millis(1);
        assert!(log.admit("0", start) && !log.admit("0", almost));
        assert!((1..FAULTS_MAX).all(|fault| log.admit(&fault.to_string(), almost)));
        assert!(!log.admit("one too many", almost));
        assert!(log.admit("0", start + QUIET_TIME));
    }
}
