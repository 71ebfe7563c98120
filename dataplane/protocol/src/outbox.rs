//! What the pusher and the Writer agree on about outboxes: the names of their cursors, and the timing
//! of their reports.

use std::fmt;
use std::time::Duration;

use crate::pb::v1::{FlushTicket, OutboxBacklog, OutboxState, Reason};

/// Starts the name of each outbox's cursor, which ends with the identity of the database.
pub const CURSOR_PREFIX: &str = "outbox-";

/// Starts the name of a watermark: the cursor that records up to which input the rows of a handler are
/// in the stream. `SUBSCRIPTION:STREAM` follows, and sometimes `#` and a further word.
pub const WATERMARK_PREFIX: &str = "outbox-sent-";

/// Starts the name of the cursor that has an outbox's [`ErasureAck`].
const ERASURE_CURSOR_PREFIX: &str = "outbox-erased-";

/// The newest erasure of a stream that has none. Any other is the number of its receipt, a colon and its id.
pub const NO_ERASURE: &str = "0:0";

/// A pusher that applies an erasure within this time takes all unsent rows of its keys for older than the
/// erasure. `pyramid stream erase` waits for longer, so it never returns before that moment.
pub const ERASURE_WITNESS_TIME: Duration = Duration::from_secs(10);

/// While a stream has a cursor with this name, no pusher sends to it. Only an erasure changes its rows.
pub const PAUSE_CURSOR: &str = "outbox-paused";

/// Where the operator mounts the Secret with the database's URL in a pusher's container.
pub const POD_SECRET_DIRECTORY: &str = "/var/run/pyramid/outbox";

/// The longest time between two reports of a pusher on a stream.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The longest time for which the Writer holds a call of `WaitForFlush`.
pub const FLUSH_WAIT_TIME: Duration = Duration::from_secs(4);

/// The error of an outbox that cannot use its database.
pub const DATABASE: &str = "DATABASE";

/// The error of an outbox whose tables or functions are missing, incomplete or outdated.
pub const NOT_INSTALLED: &str = "NOT_INSTALLED";

/// The error of an outbox that cannot tell whether the stream already has its next rows.
pub const REVIEW_NEEDED: &str = "REVIEW_NEEDED";

/// The error of an outbox that would have to send rows again that it has deleted.
pub const ROWS_EXPIRED: &str = "ROWS_EXPIRED";

/// The error of a capture that cannot follow its table, or whose backfill cannot publish a row.
pub const CAPTURE_BROKEN: &str = "CAPTURE_BROKEN";

/// The error of a capture whose stream may differ from its table. New changes are still sent.
pub const REPAIR_NEEDED: &str = "REPAIR_NEEDED";

/// The page of the manual on captured tables.
pub const CAPTURE_GUIDE: &str = "docs/guides/capture-a-table.md";

/// A row that has waited this long is late. An election or a takeover by another Pod takes less.
const LATE_ROW_AGE: Duration = Duration::from_secs(10);

/// The SQL stops counting rows at this number.
pub const COUNTED_ROWS_MAX: u64 = 10_000;

/// The SQL stops counting withheld rows at this number.
pub const WITHHELD_ROWS_MAX: u64 = 1000;

/// The error in a report on a stream that has rows, but that the reporting pusher does not send.
pub const NOT_LISTED: &str = "NOT_LISTED";

impl OutboxBacklog {
    /// Returns whether the oldest unsent row has waited for 10 s.
    #[must_use]
    pub fn is_late(&self) -> bool {
        self.unsent_rows > 0 && Duration::from_millis(self.oldest_age_ms) >= LATE_ROW_AGE
    }
}

impl OutboxState {
    /// Returns a key that sorts the worst state first.
    #[must_use]
    pub fn rank(self) -> u8 {
        match self {
            Self::Unspecified => 0,
            Self::Failing => 1,
            Self::LostTransactions => 2,
            Self::RowsWaiting => 3,
            Self::Paused => 4,
            // A rebuilt database withholds rows, and its predecessor has no sender.
            Self::RowsWithheld => 5,
            Self::NoSender => 6,
            Self::RowsUnknown => 7,
            Self::Backfilling => 8,
            Self::Sending => 9,
        }
    }
}

impl FlushTicket {
    /// Returns whether a flush for this ticket has started after `other` was issued.
    #[must_use]
    pub fn covers(self, other: Self) -> bool {
        self.series == other.series && self.number >= other.number
    }
}

/// Returns whether an outbox's error with this reason normally ends by itself within seconds.
#[must_use]
pub fn is_transient(reason: &str) -> bool {
    use Reason::{NotLeader, ResourceExhausted, Unavailable, WalFull};
    matches!(
        Reason::from_str_name(reason),
        Some(NotLeader | ResourceExhausted | Unavailable | WalFull)
    )
}

/// Returns the name of the cursor of the database with this identity.
#[must_use]
pub fn cursor_name(database_id: &str) -> String {
    format!("{CURSOR_PREFIX}{database_id}")
}

/// Returns the name of the cursor with the [`ErasureAck`] of the database with this identity. It has only
/// a part of the identity, which stays secret until the outbox's own cursor exists.
#[must_use]
pub fn erasure_cursor_name(database_id: &str) -> String {
    let (part, _) = database_id.rsplit_once('-').unwrap_or_default();
    format!("{ERASURE_CURSOR_PREFIX}{part}")
}

/// Returns the number and the id of a newest erasure.
#[must_use]
pub fn parse_erasure(text: &str) -> Option<(u64, u64)> {
    let (number, id) = text.split_once(':')?;
    number.parse().ok().zip(id.parse().ok())
}

/// Up to which erasure of a stream an outbox has finished each stage. It is the value of a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErasureAck<'a> {
    /// An import copies the cursor into a stream that has other erasures.
    pub stream_id: u64,
    /// No unsent row brings an erased record back.
    pub checked: &'a str,
    /// The rows of the erased records are deleted too.
    pub swept: &'a str,
    /// No withheld row may be a copy of an erased record either.
    pub completed: &'a str,
}

impl<'a> ErasureAck<'a> {
    /// Parses the value of the cursor, and ignores further words.
    #[must_use]
    pub fn parse(value: &'a str) -> Option<Self> {
        let mut words = value.split(' ');
        Some(Self {
            stream_id: words.next()?.parse().ok()?,
            checked: words.next()?,
            swept: words.next()?,
            completed: words.next()?,
        })
    }
}

impl fmt::Display for ErasureAck<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            stream_id,
            checked,
            swept,
            completed,
        } = self;
        write!(f, "{stream_id} {checked} {swept} {completed}")
    }
}

/// Returns whether a cursor with this name belongs to outboxes, as a position, a watermark or the pause does.
#[must_use]
pub fn is_outbox_cursor(name: &str) -> bool {
    name.starts_with(CURSOR_PREFIX)
}

/// Returns whether a cursor with this name is a watermark, which belongs to no single database.
#[must_use]
pub fn is_watermark(name: &str) -> bool {
    name.starts_with(WATERMARK_PREFIX)
}

/// Returns whether the text has the length and the characters of a UUID, as PostgreSQL prints it.
#[must_use]
pub fn is_database_id(text: &str) -> bool {
    text.len() == 36 && text.bytes().all(|it| it.is_ascii_hexdigit() || it == b'-')
}
