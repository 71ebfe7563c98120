//! [`Erasures`]: what is erased in one stream, and how far its removal has come.
//!
//! ```text
//! Erase ─▶ waiting ─StartErasurePass─▶ scanning ─ErasureScanned─▶ scanned ─ErasureCompleted─▶ complete
//!                                         ▲──────── a repair ────────┘
//! ```
//!
//! **Invariant:** the index leads to an erased record only at offsets that are waiting, unscanned or
//! lost. The rules outlast their pass, because a repair may bring back old data at any time.
//! See `docs/decisions/0065-erasure.md`.

use std::collections::BTreeSet;
use std::mem::take;
use std::ops::Range;
use std::sync::Arc;

use pyramid_protocol::erasure::KeyDigest;
use pyramid_protocol::limits::COMPLETED_ERASURES_MAX;
use pyramid_protocol::pb::stored::v1::{self as stored, ErasureReceipt};
use pyramid_protocol::{Batch, Offset, batch};

use super::erasure_rules::{ErasureRules, OffsetSet};
use super::size::{ERASURE_RULE_BYTES, ERASURES_BYTES, RECEIPT_BYTES};

/// The erasures of one stream.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Erasures {
    /// The rules of the current pass and of all earlier ones.
    pub enforced: ErasureRules,
    /// The rules that wait for the next pass.
    pub requested: ErasureRules,
    /// The offsets that the next pass must search.
    pub waiting: OffsetSet,
    /// The running time since which another pass is needed.
    pub waiting_since_ms: Option<u64>,
    /// The current pass.
    pub pass: Option<ErasurePass>,
    /// A counter that rises when a pass starts or gets more offsets, which voids earlier findings.
    pub revision: u64,
    /// The requests that are not complete, oldest first.
    pub pending: Vec<Arc<ErasureReceipt>>,
    /// The last [`COMPLETED_ERASURES_MAX`] complete requests, oldest first.
    pub completed: Vec<Arc<ErasureReceipt>>,
}

/// One search of a stream's chunks, and the removal of all older copies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErasurePass {
    /// The offsets that remain to be searched. They may be trimmed, or not shipped yet.
    pub unscanned: OffsetSet,
    /// The log index at which the search ended. Every older copy of the log must go.
    pub scanned_index: Option<u64>,
    /// The running time of that entry.
    pub scanned_ms: u64,
    /// The running time since which the pass is needed.
    pub since_ms: u64,
    /// The number of pending requests that the pass completes.
    pub request_count: usize,
    /// Where the index started when the pass did. By its end, no recovery reaches below that.
    base_offset: u64,
}

impl Erasures {
    /// Returns whether a record at these offsets may be erased.
    #[must_use]
    pub fn may_select(&self, offsets: &Range<u64>) -> bool {
        self.enforced.may_select(offsets) || self.requested.may_select(offsets)
    }

    /// Returns whether an erasure has named the key with this digest.
    #[must_use]
    pub fn has_key(&self, digest: &KeyDigest) -> bool {
        self.enforced.end_of(digest) > 0 || self.requested.end_of(digest) > 0
    }

    /// Works like [`ErasureRules::erase`], with all rules.
    ///
    /// # Errors
    ///
    /// Fails if the batch is damaged.
    pub fn erase(
        &self,
        batch: &Batch,
        mut digest: impl FnMut(&[u8]) -> KeyDigest,
    ) -> Result<Option<Batch>, batch::Error> {
        let first = self.enforced.erase(batch, &mut digest)?;
        let second = self
            .requested
            .erase(first.as_ref().unwrap_or(batch), digest)?;
        Ok(second.or(first))
    }

    /// Returns the running time since which the oldest work is due, or `None` if there is none.
    #[must_use]
    pub fn since_ms(&self) -> Option<u64> {
        self.pass
            .as_ref()
            .map(|pass| pass.since_ms)
            .or(self.waiting_since_ms)
    }

    /// Returns the receipts of the complete requests, and then those of the pending ones.
    pub fn receipts(&self) -> impl Iterator<Item = &ErasureReceipt> {
        self.completed.iter().chain(&self.pending).map(|it| &**it)
    }

    /// Returns the rules of all requests together.
    #[must_use]
    pub fn all_rules(&self) -> ErasureRules {
        let mut rules = self.enforced.clone();
        rules.add(&self.requested);
        rules
    }

    /// Returns the id of the newest pending request if `command` only repeats it.
    #[must_use]
    pub fn repeated_by(&self, command: &stored::Erase) -> Option<u64> {
        let last = self.pending.last().filter(|it| {
            (it.epoch, it.next_offset) == (command.epoch, command.next_offset)
                && it.reason == command.reason
        })?;
        let end = Offset::new(command.next_offset);
        let missing = ErasureRules::of(command)?
            .missing_from(&self.enforced, end)
            .missing_from(&self.requested, end);
        (missing.count() == 0).then_some(last.id)
    }

    pub(super) fn request(
        &mut self,
        rules: &ErasureRules,
        receipts: Vec<ErasureReceipt>,
        running_ms: u64,
    ) {
        self.requested.add(rules);
        self.waiting.add(&rules.offsets_within(&(0..u64::MAX)));
        self.waiting_since_ms.get_or_insert(running_ms);
        self.pending.extend(receipts.into_iter().map(Arc::new));
    }

    /// Requests what `other` has erased below `end`. Returns whether any of that was new.
    pub(super) fn adopt(&mut self, other: &Self, end: Offset, running_ms: u64) -> bool {
        let rules = other.all_rules().missing_from(&self.all_rules(), end);
        let known: BTreeSet<_> = self.receipts().map(|it| (it.epoch, it.id)).collect();
        let receipts: Vec<_> = other
            .receipts()
            .filter(|it| !known.contains(&(it.epoch, it.id)))
            .map(|it| ErasureReceipt {
                completed_time_ms: None,
                ..it.clone()
            })
            .collect();
        let is_new = rules.count() > 0 || !receipts.is_empty();
        if is_new {
            self.request(&rules, receipts, running_ms);
        }
        is_new
    }

    pub(super) fn start_pass(&mut self, since_ms: u64, base_offset: u64) {
        self.enforced.add(&take(&mut self.requested));
        self.waiting_since_ms = None;
        self.revision = self.revision.wrapping_add(1);
        self.pass = Some(ErasurePass {
            unscanned: take(&mut self.waiting),
            scanned_index: None,
            scanned_ms: 0,
            since_ms,
            request_count: self.pending.len(),
            base_offset,
        });
    }

    pub(super) fn advance_scan(&mut self, next_offset: u64, index: u64, running_ms: u64) {
        if let Some(pass) = self.pass.as_mut().filter(|it| it.scanned_index.is_none()) {
            pass.unscanned.remove_below(next_offset);
            if pass.unscanned.end() == 0 {
                pass.scanned_index = Some(index);
                pass.scanned_ms = running_ms;
            }
        }
    }

    /// Records that the index may lead to erased records at these offsets again. Those of the
    /// requested rules are still waiting.
    pub(super) fn scan_again(&mut self, offsets: &Range<u64>, running_ms: u64) {
        if !self.enforced.may_select(offsets) {
            return;
        }
        let offsets = self.enforced.offsets_within(offsets);
        if let Some(pass) = &mut self.pass {
            pass.unscanned.add(&offsets);
            pass.scanned_index = None;
            self.revision = self.revision.wrapping_add(1);
        } else {
            self.waiting.add(&offsets);
            self.waiting_since_ms.get_or_insert(running_ms);
        }
    }

    pub(super) fn complete_pass(&mut self, time_ms: u64) {
        let Some(pass) = self.pass.take() else { return };
        for mut receipt in self.pending.drain(..pass.request_count) {
            Arc::make_mut(&mut receipt).completed_time_ms = Some(time_ms);
            self.completed.push(receipt);
        }
        let surplus = self.completed.len().saturating_sub(COMPLETED_ERASURES_MAX);
        self.completed.drain(..surplus);
        self.completed.shrink_to_fit();
        self.pending.shrink_to_fit();
        self.enforced.remove_below(pass.base_offset);
    }

    pub(super) fn memory_bytes(&self) -> usize {
        ERASURES_BYTES
            + (self.pending.len() + self.completed.len()) * RECEIPT_BYTES
            + (self.enforced.count() + self.requested.count()) * ERASURE_RULE_BYTES
    }

    pub(super) fn to_image(&self) -> stored::Erasures {
        stored::Erasures {
            enforced: Some(self.enforced.to_image()),
            requested: Some(self.requested.to_image()),
            waiting: self.waiting.to_image(),
            waiting_since_ms: self.waiting_since_ms,
            pass: self.pass.as_ref().map(|pass| stored::ErasurePass {
                unscanned: pass.unscanned.to_image(),
                scanned_index: pass.scanned_index,
                scanned_ms: pass.scanned_ms,
                since_ms: pass.since_ms,
                request_count: pass.request_count as u64,
                base_offset: pass.base_offset,
            }),
            revision: self.revision,
            pending: self.pending.iter().map(|it| (**it).clone()).collect(),
            completed: self.completed.iter().map(|it| (**it).clone()).collect(),
        }
    }

    pub(super) fn from_image(image: &stored::Erasures) -> Result<Self, &'static str> {
        const INVALID: &str = "the erasures are malformed or not sorted";
        let rules = |it: Option<&stored::ErasureRules>| {
            it.and_then(ErasureRules::from_image).ok_or(INVALID)
        };
        let erasures = Self {
            enforced: rules(image.enforced.as_ref())?,
            requested: rules(image.requested.as_ref())?,
            waiting: OffsetSet::from_image(&image.waiting),
            waiting_since_ms: image.waiting_since_ms,
            pass: image.pass.as_ref().map(|pass| ErasurePass {
                unscanned: OffsetSet::from_image(&pass.unscanned),
                scanned_index: pass.scanned_index,
                scanned_ms: pass.scanned_ms,
                since_ms: pass.since_ms,
                request_count: usize::try_from(pass.request_count)
                    .map_or(0, |count| count.min(image.pending.len())),
                base_offset: pass.base_offset,
            }),
            revision: image.revision,
            pending: image.pending.iter().cloned().map(Arc::new).collect(),
            completed: image.completed.iter().cloned().map(Arc::new).collect(),
        };
        // Parsing normalizes each part, so only a valid image is encoded in the same way again.
        if erasures.to_image() == *image {
            Ok(erasures)
        } else {
            Err(INVALID)
        }
    }
}
