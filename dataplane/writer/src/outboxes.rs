//! [`Outboxes`]: the last report on each outbox of each stream, in the leader's memory.
//!
//! All Pods of a database report, and the most telling report is kept. A new leader has no reports, but
//! the stream's cursors still name its outboxes, so a missing report never passes for good news.
//!
//! A copy of a database has a report of its own, which never speaks for the original.

mod advice;
mod copies;
mod erasures;
mod flush;
mod status;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use pyramid_protocol::StreamId;
use pyramid_protocol::limits::{CURSORS_PER_STREAM_MAX, NAME_BYTES_MAX};
use pyramid_protocol::outbox::{
    CURSOR_PREFIX, NOT_LISTED, PAUSE_CURSOR, REPORT_INTERVAL, cursor_name, is_database_id,
};
use pyramid_protocol::pb::v1::{self as pb, FlushState, OutboxHost, Refusal};
use pyramid_runtime::text::truncate;
use pyramid_state::{Cursors, ProducerCursor, State, Stream, Tenant};
use tokio::time::Instant;

pub(crate) use self::copies::PUSHER_BYTES;
use self::copies::RunningPushers;
pub(crate) use self::erasures::{OutboxErasures, newest_erasure, request_number};
use self::flush::{FlushRequests, TicketReceiver};
use self::status::Outbox;
use crate::memory::MemoryReservation;
use crate::permissions::Caller;

/// A pusher that has been silent for this long has gone.
const SILENCE_MAX: Duration = REPORT_INTERVAL.saturating_mul(3);
/// After a pusher's last report, another Pod of the database gets this long to report. So do all Pods
/// after a change of leader.
pub(crate) const HANDOVER_TIME: Duration = REPORT_INTERVAL.saturating_add(Duration::from_secs(2));
/// The last report of an outbox that has never had a cursor is kept for this long.
const UNSENT_REPORT_TTL: Duration = Duration::from_secs(24 * 3600);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// The number of reports that one tenant may have on one stream. Further ones are ignored.
const REPORTS_MAX: usize = CURSORS_PER_STREAM_MAX;
const ERROR_BYTES_MAX: usize = 32;
/// The limit for the name of another stream, or of a schema.
const OTHER_NAME_BYTES_MAX: usize = 128;
/// The memory of a report without its names.
const REPORT_BYTES: usize = 688;

/// The reports of all outboxes.
#[derive(Default)]
pub(crate) struct Outboxes(Mutex<Reports>);

#[derive(Default)]
struct Reports {
    /// The term in which the reports arrived. In between two terms, another leader got newer ones.
    term: Option<u64>,
    by_stream: BTreeMap<StreamId, Vec<Entry>>,
    pushers: RunningPushers,
    flushes: FlushRequests,
    expired_at: Option<Instant>,
}

impl Reports {
    /// Forgets what has arrived in another term.
    fn enter(&mut self, term: u64) {
        if self.term.replace(term) != Some(term) {
            self.by_stream.clear();
            self.pushers = RunningPushers::default();
            self.flushes = FlushRequests::default();
        }
    }

    fn entries(&self, term: Option<u64>, stream: &Stream) -> &[Entry] {
        let entries = self.by_stream.get(&stream.id);
        entries.filter(|_| self.term == term).map_or(&[], |it| it)
    }
}

/// The report on one database. All Pods of a tenant that fail to identify their database share one.
pub(crate) struct Entry {
    reporter: Caller,
    tenant: Tenant,
    report: pb::ReportOutboxRequest,
    received_at: Instant,
    cursor_name: String,
    had_cursor: bool,
    /// Whether the database had an original when the report arrived.
    is_copy: bool,
    /// The last flush that any Pod of the database has completed.
    flushed: Option<pb::FlushTicket>,
    _memory: MemoryReservation,
}

impl Entry {
    /// Takes a validated report that has just arrived, and the cursors of its stream.
    pub(crate) fn new(
        reporter: &Caller,
        report: pb::ReportOutboxRequest,
        is_copy: bool,
        cursors: &Cursors,
        memory: MemoryReservation,
    ) -> Self {
        let cursor_name = cursor_name(&report.database_id);
        let flush = report.flush.as_ref().filter(|it| it.error.is_empty());
        Self {
            flushed: flush.and_then(|it| it.ticket),
            reporter: reporter.clone(),
            tenant: reporter.tenant(),
            report,
            received_at: Instant::now(),
            had_cursor: cursors.get(&cursor_name).is_some(),
            is_copy,
            cursor_name,
            _memory: memory,
        }
    }

    fn has_gone(&self) -> bool {
        let limit = if self.report.has_stopped {
            HANDOVER_TIME
        } else {
            SILENCE_MAX
        };
        self.received_at.elapsed() >= limit
    }

    /// Orders the reports of one database. Errors of other Pods do not matter while its sender works.
    /// But a Pod that sees late rows beside a working sender has a copy of the database.
    fn rank(&self) -> u8 {
        let has_late_rows = self.report.backlog.is_some_and(|it| it.is_late());
        match self.report.error.as_str() {
            NOT_LISTED => 0,
            _ if self.report.has_stopped => 1,
            "" if self.report.is_sender => 4,
            "" => 2,
            _ if has_late_rows => 5,
            _ => 3,
        }
    }

    fn is_same_outbox(&self, other: &Self) -> bool {
        let has_own_entry =
            |it: &Self| it.report.database_id.is_empty() && it.report.error.is_empty();
        // Two databases of `pyramid dev` have one identity if a test has copied a template.
        let is_other_database = [self, other]
            .iter()
            .all(|it| it.report.host() == OutboxHost::Dev)
            && self.report.database_name != other.report.database_name;
        self.tenant == other.tenant
            && self.cursor_name == other.cursor_name
            && self.report.copy_id == other.report.copy_id
            && !is_other_database
            && (self.report.instance == other.report.instance
                || !(has_own_entry(self) || has_own_entry(other)))
    }

    fn gives_way_to(&self, new: &Self) -> bool {
        let is_equal_and_stopped = self.report.has_stopped && new.report.has_stopped;
        self.report.instance == new.report.instance
            || self.has_gone()
            || new.rank() > self.rank()
            || is_equal_and_stopped
    }

    fn uptime(&self) -> Duration {
        Duration::from_millis(self.report.uptime_ms).saturating_add(self.received_at.elapsed())
    }

    /// Returns whether `new`, which is about another database, ends this report. A Pod that has never
    /// sent anything may have had a wrong URL, which a newer Pod corrects. And one copy of a
    /// database takes the place of another that has no pusher.
    fn is_ended_by(&self, new: &Self) -> bool {
        let has_rows = self.report.backlog.is_some_and(|it| it.unsent_rows > 0)
            || self.report.unserved_backlog.is_some();
        let is_successor = new.report.error != NOT_LISTED && new.uptime() < self.uptime();
        let is_replaced = !self.had_cursor && !has_rows && self.has_gone() && is_successor;
        let is_taken_over = self.cursor_name == new.cursor_name
            && self.report.copy_id != new.report.copy_id
            && (self.report.has_stopped || self.has_gone())
            && !new.is_copy;
        self.report.instance == new.report.instance || is_replaced || is_taken_over
    }

    /// Removing the cursor is how a user declares that the database is gone for good. Revoking
    /// a guest's permission ends the guest's report, which the guest can no longer replace.
    fn has_expired(&self, stream: &Stream) -> bool {
        let is_obsolete = match stream.cursors.get(&self.cursor_name) {
            // The stream is not waiting for the rows of a copy.
            _ if self.is_copy => true,
            // A running pusher repeats this report for as long as the rows wait.
            _ if self.report.error == NOT_LISTED && !self.report.has_stopped => true,
            // The pusher has neither found an outbox nor failed to.
            _ if self.report.database_id.is_empty() && self.report.error.is_empty() => true,
            Some(cursor) => !cursor.is_of_tenant(&self.tenant),
            None => self.had_cursor || self.received_at.elapsed() >= UNSENT_REPORT_TTL,
        };
        self.has_gone() && (is_obsolete || !self.reporter.can_report_outbox(stream))
    }
}

impl Outboxes {
    /// Returns whether the database of a report is a copy whose original has a running pusher. Returns
    /// `None` if no such pusher is known, but the leader `may_lack_reports`.
    pub(crate) fn has_original(
        &self,
        term: u64,
        reporter: &Caller,
        report: &pb::ReportOutboxRequest,
        may_lack_reports: bool,
    ) -> Option<bool> {
        let mut reports = self.0.lock();
        reports.enter(term);
        (reports.pushers).has_original(&reporter.tenant(), report, may_lack_reports)
    }

    /// Stores a report that this replica has received as the leader of `term`. `pusher_memory` has
    /// [`PUSHER_BYTES`].
    pub(crate) fn insert(
        &self,
        term: u64,
        stream_id: StreamId,
        new: Entry,
        pusher_memory: MemoryReservation,
    ) {
        let mut reports = self.0.lock();
        reports.enter(term);
        (reports.pushers).update(&new.tenant, &new.report, pusher_memory);
        let flushed = new.flushed.filter(|it| reports.flushes.has_issued(*it));
        let entries = reports.by_stream.entry(stream_id).or_default();
        let is_same = |it: &Entry| it.is_same_outbox(&new);
        entries.retain(|it| it.tenant != new.tenant || is_same(it) || !it.is_ended_by(&new));
        let count = entries.iter().filter(|it| it.tenant == new.tenant).count();
        match entries.iter_mut().find(|it| is_same(it)) {
            Some(old) => {
                let tickets = old.flushed.into_iter().chain(flushed);
                let flushed = tickets.max_by_key(|it| it.number);
                if old.gives_way_to(&new) {
                    *old = new;
                }
                old.flushed = flushed;
            }
            None if count < REPORTS_MAX => entries.push(Entry { flushed, ..new }),
            None => {}
        }
    }

    /// Frees the reports that no status shows any more. Most calls return at once.
    pub(crate) fn remove_expired(&self, state: &State) {
        let mut reports = self.0.lock();
        if reports
            .expired_at
            .is_some_and(|it| it.elapsed() < EXPIRY_INTERVAL)
        {
            return;
        }
        reports.expired_at = Some(Instant::now());
        reports.pushers.remove_silent();
        reports.flushes.retain(|id| state.stream(id).is_some());
        reports.by_stream.retain(|id, entries| {
            let stream = state.stream(*id);
            entries.retain(|entry| stream.is_some_and(|it| !entry.has_expired(it)));
            !entries.is_empty()
        });
    }

    /// Returns the `len_max` worst outboxes of a stream, and the number of the others. `term` is the
    /// term that this replica leads, if any.
    pub(crate) fn statuses(
        &self,
        term: Option<u64>,
        stream: &Stream,
        len_max: usize,
    ) -> (Vec<pb::OutboxStatus>, u32) {
        let reports = self.0.lock();
        let Listing {
            mut outboxes,
            mut silent,
        } = Listing::new(reports.entries(term, stream), stream);
        // A pusher that has yet to learn its database's identity is most likely the sender of the
        // cursor that has moved last, and is shown instead of that cursor. Otherwise a starting Pod
        // is left out, so that a rollout does not change the status.
        silent.sort_by_key(|(cursor, _)| Reverse(cursor.time_ms));
        outboxes.retain(|(entry, _)| {
            let is_candidate = entry.report.database_id.is_empty() && !entry.has_gone();
            let is_own = |(cursor, _): &(&ProducerCursor, _)| cursor.is_of_tenant(&entry.tenant);
            let place = silent.iter().position(is_own).filter(|_| is_candidate);
            place.map(|it| silent.remove(it)).is_some()
                || !entry.report.is_starting
                || entry.report.host() == OutboxHost::Dev
        });
        let outboxes = outboxes.into_iter().map(|(_, it)| it);
        let mut outboxes: Vec<_> = outboxes.chain(silent.into_iter().map(|it| it.1)).collect();
        // Most callers show only the first outbox, so a copy would hide its original.
        outboxes.sort_by_key(|it| (it.is_copy, it.state().rank()));
        let omitted = outboxes.len().saturating_sub(len_max);
        let shown = outboxes.iter().take(len_max).map(Outbox::to_status);
        (shown.collect(), u32::try_from(omitted).unwrap_or(u32::MAX))
    }

    /// Asks the outboxes of the streams for a flush. Returns `known` if this leader has issued it, and
    /// otherwise a new ticket.
    pub(crate) fn request_flush(
        &self,
        term: u64,
        known: Option<pb::FlushTicket>,
        streams: impl Iterator<Item = StreamId>,
    ) -> pb::FlushTicket {
        let mut reports = self.0.lock();
        reports.enter(term);
        reports.flushes.request(known, streams)
    }

    /// Returns a channel with the last ticket of a stream.
    pub(crate) fn tickets(&self, term: u64, stream: StreamId) -> TicketReceiver {
        let mut reports = self.0.lock();
        reports.enter(term);
        reports.flushes.subscribe(stream)
    }

    /// Returns the state of the stream's outbox that is furthest from a complete flush, and that outbox
    /// unless all are done. If the leader `may_lack_reports`, a cursor without a report is no failure.
    pub(crate) fn flush_state(
        &self,
        term: u64,
        stream: &Stream,
        ticket: pb::FlushTicket,
        may_lack_reports: bool,
    ) -> (FlushState, Option<pb::OutboxStatus>) {
        let reports = self.0.lock();
        let Listing { outboxes, silent } =
            Listing::new(reports.entries(Some(term), stream), stream);
        // While a pusher is starting, it may turn out to be the sender of any outbox.
        let is_starting = |(it, _): &(&Entry, _)| it.report.is_starting && !it.has_gone();
        let expects_sender = may_lack_reports || outboxes.iter().any(is_starting);
        let reported = outboxes
            .into_iter()
            .filter(|(it, _)| !it.is_copy)
            .map(|(it, outbox)| (it.flushed, outbox));
        let all = reported.chain(silent.into_iter().map(|(_, outbox)| (None, outbox)));
        let judged = all.map(|(flushed, it)| flush::judge(it, flushed, ticket, expects_sender));
        match judged.min_by_key(|(state, _)| *state) {
            None | Some((FlushState::Done, _)) => (FlushState::Done, None),
            Some((state, outbox)) => (state, Some(outbox.to_status())),
        }
    }
}

/// The outboxes of one stream.
struct Listing<'a> {
    outboxes: Vec<(&'a Entry, Outbox<'a>)>,
    /// The outboxes that only their cursors name.
    silent: Vec<(&'a ProducerCursor, Outbox<'a>)>,
}

impl<'a> Listing<'a> {
    /// Lists the outboxes from which the stream expects rows.
    fn new(entries: &'a [Entry], stream: &'a Stream) -> Self {
        Self::list(entries, stream, true)
    }

    /// Also lists the databases that `pyramid dev` no longer sends, because they may still have rows.
    fn with_replaced(entries: &'a [Entry], stream: &'a Stream) -> Self {
        Self::list(entries, stream, false)
    }

    fn list(entries: &'a [Entry], stream: &'a Stream, hides_replaced: bool) -> Self {
        let cursors = &*stream.cursors;
        let is_paused = cursors.get(PAUSE_CURSOR).is_some();
        let entries = entries.iter().filter(|it| !it.has_expired(stream));
        // `pyramid dev` runs all of its outboxes itself. Any other cursor that it owns is that of a database
        // that was recreated, as tests do, or that is no longer among the flags.
        let is_running = |it: &Entry| !it.has_gone() && !it.report.has_stopped;
        let dev = entries.clone().find(|it| {
            it.report.host() == OutboxHost::Dev && it.report.error != NOT_LISTED && is_running(it)
        });
        let dev = dev.filter(|_| hides_replaced);
        let mut outboxes = Vec::new();
        let mut reported = BTreeSet::new();
        for entry in entries {
            let name = entry.cursor_name.as_str();
            // Neither a copy's report nor another tenant's speaks for the owner of the cursor.
            let cursor = cursors
                .get(name)
                .filter(|it| !entry.is_copy && it.is_of_tenant(&entry.tenant));
            if cursor.is_some() {
                reported.insert(name);
            }
            let is_of_dev = |dev: &Entry| dev.tenant == entry.tenant;
            if entry.report.host() == OutboxHost::Dev
                && !is_running(entry)
                && dev.is_some_and(is_of_dev)
            {
                continue;
            }
            let outbox = Outbox {
                stream: stream.name.as_str(),
                // The name of a missing cursor stays secret, or another appender could take it.
                cursor: cursor.map_or("", |_| name),
                report: Some((&entry.report, entry.received_at.elapsed())),
                error: (&entry.report.error, entry.report.cause()),
                has_gone: entry.has_gone(),
                is_copy: entry.is_copy,
                is_paused,
            };
            outboxes.push((entry, outbox));
        }
        let silent = (cursors.after(CURSOR_PREFIX))
            .map_while(|(name, cursor)| Some((name, name.strip_prefix(CURSOR_PREFIX)?, cursor)))
            .filter(|(name, id, _)| is_database_id(id) && !reported.contains(name))
            .filter(|(.., cursor)| dev.is_none_or(|it| cursor.owner != it.reporter.identity()))
            .map(|(name, _, cursor)| {
                let outbox = Outbox {
                    stream: stream.name.as_str(),
                    cursor: name,
                    report: None,
                    error: ("", pb::OutboxCause::Unspecified),
                    has_gone: true,
                    is_copy: false,
                    is_paused,
                };
                (cursor, outbox)
            });
        let silent = silent.collect();
        Self { outboxes, silent }
    }
}

/// Checks a report, and returns a copy whose names are short and printable.
pub(crate) fn validate(
    report: pb::ReportOutboxRequest,
) -> Result<pb::ReportOutboxRequest, Refusal> {
    let is_reason = |text: &str| {
        text.len() <= ERROR_BYTES_MAX
            && text.bytes().all(|it| it.is_ascii_uppercase() || it == b'_')
    };
    let has_reasons =
        is_reason(&report.error) && report.flush.iter().all(|it| is_reason(&it.error));
    if !has_reasons || !(report.database_id.is_empty() || is_database_id(&report.database_id)) {
        let message = "the report has an invalid error or database id";
        return Err(Refusal::new(pb::Reason::Invalid, message));
    }
    // A backtick would make a name look like a command.
    let clean = |text: &str, bytes_max| {
        truncate(text, bytes_max).replace(|it: char| it.is_control() || it == '`', "?")
    };
    Ok(pb::ReportOutboxRequest {
        stream: String::new(),
        pod: clean(&report.pod, NAME_BYTES_MAX),
        unserved_stream: clean(&report.unserved_stream, OTHER_NAME_BYTES_MAX),
        uncounted_place: clean(&report.uncounted_place, OTHER_NAME_BYTES_MAX),
        database_name: clean(&report.database_name, OTHER_NAME_BYTES_MAX),
        ..report
    })
}

/// Returns the memory that a validated report takes while it is stored.
pub(crate) fn memory_bytes(report: &pb::ReportOutboxRequest) -> usize {
    let names = [
        &report.pod,
        &report.unserved_stream,
        &report.uncounted_place,
        &report.database_name,
    ];
    REPORT_BYTES + names.map(String::len).iter().sum::<usize>()
}
