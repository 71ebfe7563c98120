//! [`Erasures`]: what is erased in one stream, and how far its removal has come.
//!
//! ```text
//! Erase ─▶ waiting ─StartErasurePass─▶ scanning ─ErasureScanned─▶ scanned ─ErasureCompleted─▶ complete
//!             ▲───────────────────── a repair ───────────────────────┘
//! ```
//!
//! **Invariant:** the index leads to an erased record only at offsets that are waiting, unscanned or
//! lost. The rules outlast their pass, because a repair may bring back old data at any time.
//! See `docs/decisions/0065-erasure.md`.

use std::collections::BTreeSet;
use std::mem::take;
use std::ops::Range;
use std::sync::Arc;

use prost::Message as _;
use pyramid_protocol::Offset;
use pyramid_protocol::limits::{COMPLETED_ERASURES_MAX, ERASURE_SELECTORS_MAX};
use pyramid_protocol::pb::stored::v1::{self as stored, ErasedCount, ErasurePass, ErasureReceipt};
use sha2::{Digest as _, Sha256};

use super::erasure_rules::{ErasureRules, OffsetSet};
use super::shared_tree::{ANY_END, Item, SharedTree};
use super::size::{ERASURE_RULE_BYTES, ERASURES_BYTES, RECEIPT_BYTES};

/// The number of scanned passes that wait at a time. The older one waits, and the newer one absorbs
/// all later ones.
const SCANNED_PASSES_MAX: usize = 2;

/// The erasures of one stream. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Erasures {
    /// The rules of all requests.
    pub rules: ErasureRules,
    /// The offsets that the next pass must search.
    waiting: OffsetSet,
    /// The running time since which another pass is needed.
    pub waiting_since_ms: Option<u64>,
    /// The pass that is searching the index.
    pub scan: Option<ErasureScan>,
    /// The passes that wait for the older copies to go, oldest first.
    pub scanned: Vec<ErasurePass>,
    /// The number of passes that have started.
    pub revision: u64,
    /// The highest end of a rule that was dropped. Erased records below it are no longer known.
    pub dropped_end: u64,
    pending: SharedTree<Arc<ErasureReceipt>>,
    /// The last [`COMPLETED_ERASURES_MAX`] complete requests.
    completed: SharedTree<Arc<ErasureReceipt>>,
    /// The running count of a request up to this number may be wrong.
    uncounted_upto: u64,
    /// The total length of the receipts' requesters.
    requester_bytes: usize,
}

/// One search of a stream's chunks.
#[derive(Clone, Debug, PartialEq)]
pub struct ErasureScan {
    /// The offsets to search. They may be trimmed, or not shipped yet.
    offsets: OffsetSet,
    /// The offsets below this one have been searched.
    next_offset: u64,
    /// The running time since which the pass is needed.
    since_ms: u64,
    /// The number of the last request that it serves. After a repair, only the next pass serves any.
    request_count: Option<u64>,
}

impl ErasureScan {
    /// Returns the offset at which the search ends.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.offsets.end()
    }

    /// Returns `offsets` from the first one that remains to be searched, and at most up to the end.
    #[must_use]
    pub fn unscanned_within(&self, offsets: &Range<u64>) -> Option<Range<u64>> {
        self.offsets
            .span_within(&(offsets.start.max(self.next_offset)..offsets.end))
    }
}

/// Returns a hash of what the caller has requested.
pub(super) fn fingerprint(command: &stored::Erase) -> u64 {
    let request = stored::Erase {
        bucket_keeps_versions: false,
        ..command.clone()
    };
    let hash: [u8; 32] = Sha256::digest(request.encode_to_vec()).into();
    hash.first_chunk().map_or(0, |it| u64::from_le_bytes(*it))
}

impl Item for Arc<ErasureReceipt> {
    type Key = u64;

    fn key(&self) -> u64 {
        self.number
    }

    fn end(&self) -> u64 {
        self.rules_end_min
    }
}

impl Erasures {
    /// Returns the running time since which the oldest work is due, or `None` if there is none.
    #[must_use]
    pub fn since_ms(&self) -> Option<u64> {
        let scanned = self.scanned.iter().map(|it| it.since_ms);
        scanned
            .chain(self.scan.as_ref().map(|it| it.since_ms))
            .chain(self.waiting_since_ms)
            .min()
    }

    /// Returns the receipts of the complete requests, and then those of the pending ones.
    pub fn receipts(&self) -> impl Iterator<Item = &ErasureReceipt> {
        let receipts = self.completed.iter().chain(self.pending.iter());
        receipts.map(|it| &**it)
    }

    /// Returns the number of requests that are not complete.
    #[must_use]
    pub fn pending_count(&self) -> usize {
        self.pending.len()
    }

    /// Returns whether the rules of any request were dropped, or are about to be.
    #[must_use]
    pub fn has_forgotten_rules(&self) -> bool {
        // The rules of an erasure in an empty stream end at 0, and so leave no trace in `dropped_end`.
        self.dropped_end > 0 || self.completed.iter().any(|it| it.next_offset == 0)
    }

    /// Returns the id of the newest request, or 0 if there was none. Its receipt is always kept.
    #[must_use]
    pub fn newest_id(&self) -> u64 {
        self.newest().map_or(0, |it| it.id)
    }

    /// Returns the length of the span of offsets that the running scan has left, or else the next one.
    #[must_use]
    pub fn unscanned_count(&self) -> u64 {
        let all = 0..u64::MAX;
        let span = match &self.scan {
            Some(scan) => scan.unscanned_within(&all),
            None => self.waiting.span_within(&all),
        };
        span.map_or(0, |it| it.end - it.start)
    }

    /// Returns the id of the newest pending request if `command` repeats it. The rules are not
    /// consulted, or the result would show the caller which keys others have erased.
    #[must_use]
    pub fn repeated_by(&self, command: &stored::Erase) -> Option<u64> {
        let last = self.pending.last()?;
        (last.fingerprint == fingerprint(command)).then_some(last.id)
    }

    /// Returns the pending requests that the oldest scanned pass completes, each with its final count.
    pub fn completing(&self) -> impl Iterator<Item = (&ErasureReceipt, Option<u64>)> {
        let request_count = self.scanned.first().map_or(0, |it| it.request_count);
        let served = self.pending.iter();
        served
            .take_while(move |it| it.number <= request_count)
            .map(|it| {
                let counted = (it.number > self.uncounted_upto).then_some(it.rewritten_records);
                (&**it, it.erased_records.or(counted))
            })
    }

    /// Returns whether any of these offsets is waiting or unscanned.
    pub(super) fn must_search(&self, offsets: &Range<u64>) -> bool {
        let unscanned = |scan: &ErasureScan| scan.unscanned_within(offsets);
        self.waiting.span_within(offsets).is_some()
            || self.scan.as_ref().and_then(unscanned).is_some()
    }

    /// Returns the receipt of the newest request.
    #[must_use]
    pub fn newest(&self) -> Option<&ErasureReceipt> {
        self.pending
            .last()
            .or(self.completed.last())
            .map(|it| &**it)
    }

    /// Returns whether this history has the request with this number and id. A request whose receipt is
    /// no longer kept is taken to be its own.
    #[must_use]
    pub fn has_request(&self, number: u64, id: u64) -> bool {
        let found = self.completed.find(number, &ANY_END);
        let found = found.or_else(|| self.pending.find(number, &ANY_END));
        found.is_some_and(|it| it.number > number || it.id == id)
    }

    fn request_count(&self) -> u64 {
        self.newest().map_or(0, |it| it.number)
    }

    pub(super) fn request(
        &mut self,
        rules: &ErasureRules,
        receipts: Vec<ErasureReceipt>,
        running_ms: u64,
    ) {
        for receipt in receipts {
            self.requester_bytes += receipt.requester.len();
            self.pending.insert(Arc::new(ErasureReceipt {
                number: self.request_count().saturating_add(1),
                ..receipt
            }));
        }
        let request = self.request_count();
        self.rules.add_request(rules, request, &mut self.waiting);
        self.waiting_since_ms.get_or_insert(running_ms);
    }

    /// Requests what `other` has erased below `end`. Returns whether any of that was new.
    pub(super) fn adopt(&mut self, other: &Self, end: Offset, running_ms: u64) -> bool {
        let offsets = self.dropped_end..end.get();
        let rules = other.rules.missing_from(&self.rules, &offsets);
        let known: BTreeSet<_> = self.receipts().map(|it| (it.epoch, it.id)).collect();
        let receipts: Vec<_> = other
            .receipts()
            .filter(|it| !known.contains(&(it.epoch, it.id)))
            .map(|it| ErasureReceipt {
                completed_time_ms: None,
                rules_end_min: 0,
                ..it.clone()
            })
            .collect();
        let is_new = rules.count() > 0 || !receipts.is_empty();
        if is_new {
            self.request(&rules, receipts, running_ms);
            self.void_findings(running_ms);
        }
        is_new
    }

    pub(super) fn start_pass(&mut self, since_ms: u64) {
        self.waiting_since_ms = None;
        self.revision = self.revision.wrapping_add(1);
        self.scan = Some(ErasureScan {
            offsets: take(&mut self.waiting),
            next_offset: 0,
            since_ms,
            request_count: Some(self.request_count()),
        });
    }

    pub(super) fn advance_scan(&mut self, next_offset: u64, index: u64, running_ms: u64) {
        let Some(scan) = &mut self.scan else { return };
        scan.next_offset = scan.next_offset.max(next_offset);
        let ended = self.scan.take_if(|it| it.next_offset >= it.end());
        let Some(ErasureScan {
            mut since_ms,
            request_count: Some(request_count),
            ..
        }) = ended
        else {
            return;
        };
        if self.scanned.len() == SCANNED_PASSES_MAX {
            since_ms = self.scanned.pop().map_or(since_ms, |it| it.since_ms);
        }
        self.scanned.push(ErasurePass {
            revision: self.revision,
            request_count,
            since_ms,
            scanned_index: index,
            scanned_ms: running_ms,
        });
    }

    /// Adds the records that a rewrite has erased to their requests. Complete ones keep their counts.
    pub(super) fn count(&mut self, counts: &[ErasedCount]) {
        for &ErasedCount { request, records } in counts {
            let found = self.pending.find(request, &ANY_END);
            if let Some(receipt) = found.filter(|it| it.number == request) {
                let counted = ErasureReceipt {
                    rewritten_records: receipt.rewritten_records.saturating_add(records),
                    ..ErasureReceipt::clone(receipt)
                };
                self.pending.insert(Arc::new(counted));
            }
        }
    }

    /// Records that the index may lead to erased records at these offsets again.
    pub(super) fn scan_again(&mut self, offsets: &Range<u64>, running_ms: u64) {
        if let Some(span) = self.rules.span_within(offsets) {
            self.waiting.add(span, 0);
            self.void_findings(running_ms);
        }
    }

    /// Leaves all pending requests to the next pass. Their counts are unknown, because that pass may
    /// erase a record for the second time, or find it erased by a rewrite that was never counted.
    fn void_findings(&mut self, running_ms: u64) {
        self.waiting_since_ms = Some(self.since_ms().unwrap_or(running_ms));
        self.scanned.clear();
        if let Some(scan) = &mut self.scan {
            scan.request_count = None;
        }
        self.uncounted_upto = self.request_count();
    }

    /// Completes the oldest scanned pass, which must exist.
    pub(super) fn complete_pass(&mut self, time_ms: u64, bucket_keeps_versions: bool) {
        let complete = |(it, erased_records): (&ErasureReceipt, _)| ErasureReceipt {
            completed_time_ms: Some(time_ms),
            erased_records,
            bucket_keeps_versions: it.bucket_keeps_versions || bucket_keeps_versions,
            ..it.clone()
        };
        let receipts: Vec<_> = self.completing().map(complete).collect();
        self.scanned.remove(0);
        for receipt in receipts {
            self.pending.remove(receipt.number);
            self.completed.insert(Arc::new(receipt));
            if self.completed.len() > COMPLETED_ERASURES_MAX
                && let Some(oldest) = self.completed.find(0, &ANY_END).cloned()
            {
                self.requester_bytes -= oldest.requester.len();
                self.completed.remove(oldest.number);
            }
        }
    }

    /// Returns whether a rule selects only records below `gone`, and no pending request needs it.
    pub(super) fn has_obsolete_rules(&self, gone: Offset) -> bool {
        self.rules.end_min() < self.obsolete_limit(gone)
    }

    /// Drops as many of those rules as one request can add.
    pub(super) fn drop_obsolete_rules(&mut self, gone: Offset) {
        let limit = self.obsolete_limit(gone);
        let end = self.rules.remove_ending_below(limit, ERASURE_SELECTORS_MAX);
        self.dropped_end = self.dropped_end.max(end);
    }

    /// The completion of a request still needs its rules, to find orphans with its records.
    fn obsolete_limit(&self, gone: Offset) -> u64 {
        gone.get().saturating_add(1).min(self.pending.end_min())
    }

    pub(super) fn memory_bytes(&self) -> usize {
        ERASURES_BYTES
            + (self.pending.len() + self.completed.len()) * RECEIPT_BYTES
            + self.requester_bytes
            + self.rules.count() * ERASURE_RULE_BYTES
    }

    pub(super) fn to_image(&self) -> stored::Erasures {
        let (keys, ranges) = self.rules.to_image();
        stored::Erasures {
            keys,
            ranges,
            waiting: self.waiting.to_image(),
            waiting_since_ms: self.waiting_since_ms,
            scan: self.scan.as_ref().map(|scan| stored::ErasureScan {
                offsets: scan.offsets.to_image(),
                next_offset: scan.next_offset,
                since_ms: scan.since_ms,
                request_count: scan.request_count,
            }),
            scanned: self.scanned.clone(),
            revision: self.revision,
            receipts: self.receipts().cloned().collect(),
            uncounted_upto: self.uncounted_upto,
            dropped_end: self.dropped_end,
        }
    }

    pub(super) fn from_image(image: &stored::Erasures) -> Result<Self, &'static str> {
        let receipts = |is_complete: bool| {
            let all = image.receipts.iter();
            all.filter(move |it| it.completed_time_ms.is_some() == is_complete)
                .cloned()
                .map(Arc::new)
        };
        let erasures = Self {
            rules: ErasureRules::from_image(&image.keys, &image.ranges),
            waiting: OffsetSet::from_image(&image.waiting),
            waiting_since_ms: image.waiting_since_ms,
            scan: image.scan.as_ref().map(|scan| ErasureScan {
                offsets: OffsetSet::from_image(&scan.offsets),
                next_offset: scan.next_offset,
                since_ms: scan.since_ms,
                request_count: scan.request_count,
            }),
            scanned: image.scanned.clone(),
            revision: image.revision,
            dropped_end: image.dropped_end,
            pending: receipts(false).collect(),
            completed: receipts(true).collect(),
            uncounted_upto: image.uncounted_upto,
            requester_bytes: image.receipts.iter().map(|it| it.requester.len()).sum(),
        };
        // Parsing normalizes each part, so only a valid image is encoded in the same way again.
        let is_valid = erasures.to_image() == *image
            && image.receipts.is_sorted_by(|a, b| a.number < b.number)
            && image.scanned.len() <= SCANNED_PASSES_MAX;
        if is_valid {
            Ok(erasures)
        } else {
            Err("the erasures are malformed or not sorted")
        }
    }
}
