//! How fast files are filled ahead of their use.
//!
//! Filling takes all that the disk gives, and each flush of the log would wait for it: appends took
//! ten times as long meanwhile.

use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

/// Between two pieces the disk is left to the log for so many times what the last piece took.
const REST: u32 = 16;

#[derive(Debug, Default)]
pub(super) struct Pace {
    hurries: Mutex<bool>,
    changed: Condvar,
}

impl Pace {
    /// Whether somebody waits for the file that is filled.
    pub(super) fn hurry(&self, hurries: bool) {
        let mut now = self.hurries.lock().unwrap_or_else(PoisonError::into_inner);
        if *now != hurries {
            *now = hurries;
            self.changed.notify_all();
        }
    }

    /// Waits behind a piece that took so long, unless somebody waits for the file. Returns whether
    /// somebody does.
    pub(super) fn rest(&self, took: Duration) -> bool {
        let now = self.hurries.lock().unwrap_or_else(PoisonError::into_inner);
        let rest = self.changed.wait_timeout_while(now, took * REST, |hurries| !*hurries);
        *rest.unwrap_or_else(PoisonError::into_inner).0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rest_ends_when_somebody_waits_for_the_file() {
        let pace = Pace::default();
        std::thread::scope(|scope| {
            let resting = scope.spawn(|| pace.rest(Duration::from_secs(3600)));
            pace.hurry(true);
            assert!(resting.join().unwrap());
        });
        assert!(pace.rest(Duration::from_secs(3600)));
        pace.hurry(false);
        assert!(!pace.rest(Duration::ZERO));
    }
}
