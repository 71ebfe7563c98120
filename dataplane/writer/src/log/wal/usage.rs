//! How much of its budget the log uses, and what follows for appends and for background work.

use pyramid_protocol::Priority;

/// Appends are refused above this share of the budget. Unit: percent.
const REFUSE_PERCENT: u64 = 90;

/// Chunks are sealed sooner above this share of the budget. Unit: percent.
const PRESSURE_PERCENT: u64 = 70;

/// Chunks and snapshots are made with the priority of appends above this share of the budget. Unit: percent.
const CATCH_UP_PERCENT: u64 = 50;

/// How much of the budget is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// Unit: bytes of log, and of the live index where it was added.
    pub used_bytes: u64,
    /// The part of the budget that appends may use. Unit: bytes.
    pub max_bytes: u64,
    /// The disk had no room for a segment made ahead.
    pub is_short_of_room: bool,
}

impl Usage {
    /// The same with what is kept in memory because of the log. It counts twice: in the budget of the
    /// log, and in one of its own, whichever is used more.
    #[must_use]
    pub fn with(self, memory_bytes: usize, memory_bytes_max: u64) -> Self {
        let memory_bytes = u64::try_from(memory_bytes).unwrap_or(u64::MAX);
        let share = u128::from(memory_bytes) * u128::from(self.max_bytes);
        let share = u64::try_from(share / u128::from(memory_bytes_max.max(1))).unwrap_or(u64::MAX);
        Self { used_bytes: self.used_bytes.saturating_add(memory_bytes).max(share), ..self }
    }

    /// Whether to seal sooner and to slow down.
    #[must_use]
    pub fn is_under_pressure(&self) -> bool {
        self.is_short_of_room || self.is_above(PRESSURE_PERCENT)
    }

    /// Whether appends must be refused, retryably. Commands that free space go
    /// on, from a reserve.
    #[must_use]
    pub fn refuses_appends(&self) -> bool {
        self.is_short_of_room || self.is_above(REFUSE_PERCENT)
    }

    /// The priority of chunks and snapshots, without which the log gets no shorter. Usually they wait for
    /// appends. A log that fills up shows that they do not keep up then.
    #[must_use]
    pub fn background_priority(&self) -> Priority {
        if self.is_short_of_room || self.is_above(CATCH_UP_PERCENT) {
            Priority::Normal
        } else {
            Priority::Low
        }
    }

    /// How much of what is usually let in should be let in, so that the log fills slower and
    /// slower between pressure and refusal. Unit: per mille.
    #[must_use]
    pub fn admitted_permille(&self) -> u32 {
        let used = u128::from(self.used_bytes) * 1000 / u128::from(self.max_bytes.max(1));
        let (pressure, refuse) =
            (u128::from(PRESSURE_PERCENT) * 10, u128::from(REFUSE_PERCENT) * 10);
        let left = refuse.saturating_sub(used).min(refuse - pressure);
        u32::try_from(left * 1000 / (refuse - pressure)).unwrap_or(0)
    }

    fn is_above(&self, percent: u64) -> bool {
        u128::from(self.used_bytes) * 100 > u128::from(self.max_bytes) * u128::from(percent)
    }
}

/// What the log may take before it needs a file that is not there yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Room {
    /// Unit: bytes.
    pub bytes: u64,
    /// The same for appends, which leave a spare file if it may be the last one. Unit: bytes.
    pub append_bytes: u64,
    /// How much of it appends leave, for what frees space and for the next start. Unit: bytes.
    pub kept_bytes: u64,
    /// There will be no other file for now: the disk is full, or the budget is used up.
    pub is_last: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_that_is_used_more_counts() {
        let log = Usage { used_bytes: 100, max_bytes: 1_000, is_short_of_room: false };
        let used = [0, 5, 45, 50].map(|memory_bytes| log.with(memory_bytes, 50).used_bytes);
        assert_eq!(used, [100, 105, 900, 1_000]);
    }

    #[test]
    fn background_work_has_the_priority_of_appends_before_they_are_slowed_down() {
        let of = |used_bytes| Usage { used_bytes, max_bytes: 1_000, is_short_of_room: false };
        assert_eq!([0, 500].map(|used| of(used).background_priority()), [Priority::Low; 2]);
        assert_eq!([501, 2_000].map(|used| of(used).background_priority()), [Priority::Normal; 2]);
        assert!(!of(501).is_under_pressure());
        let short_of_room = Usage { is_short_of_room: true, ..of(0) };
        assert_eq!(short_of_room.background_priority(), Priority::Normal);
    }

    #[test]
    fn less_and_less_is_admitted_between_pressure_and_refusal() {
        let permille = [0, 699, 700, 705, 800, 899, 900, 901, 2_000].map(|used_bytes| {
            Usage { used_bytes, max_bytes: 1_000, is_short_of_room: false }.admitted_permille()
        });
        assert_eq!(permille, [1_000, 1_000, 1_000, 975, 500, 5, 0, 0, 0]);
    }
}
