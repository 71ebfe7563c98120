//! The checker of the at-least-once endpoint, to which the pushers of both regions post.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, ensure};
use http::request::Parts;
use pyramid_e2e::history::{record_key, record_number};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::erasures::Erasures;
use super::histories::{Histories, history_of};
use crate::simulation::webhook::{Reply, WebhookHandler, header};

/// One in this many requests fails, so that later records of its key have to wait.
const FAILURE_ODDS: u32 = 12;

/// What the endpoint has received of one record.
struct ReceivedEvent {
    id: String,
    /// How many records had a 2xx before the first request for this one.
    requested_after: usize,
    /// How many records had a 2xx before this one.
    acknowledged_after: Option<usize>,
}

pub(super) struct RegionEndpoint {
    /// The events by record number, including those that a recovery has lost.
    events: BTreeMap<u64, ReceivedEvent>,
    ids: BTreeSet<String>,
    /// The number of records with a 2xx.
    pub(super) acknowledged: usize,
    /// Whether a record was posted again after its 2xx.
    pub(super) has_repeats: bool,
    rng: StdRng,
}

impl RegionEndpoint {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            events: BTreeMap::new(),
            ids: BTreeSet::new(),
            acknowledged: 0,
            has_repeats: false,
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Checks that each record of `log` has a 2xx, unless it was erased, and that it was first posted
    /// after the 2xx of the previous record of its key.
    pub(super) fn check(
        &self,
        log: &[u64],
        histories: &Histories,
        erasures: &Erasures,
    ) -> anyhow::Result<()> {
        let mut previous = BTreeMap::new();
        for (offset, &number) in (0_u64..).zip(log) {
            let key = record_key(number);
            let event = self.events.get(&number);
            if let Some(event) = event {
                let id = &event.id;
                let epoch = histories.epoch(history_of(number));
                ensure!(
                    id.ends_with(&format!("-{epoch}-{offset}")),
                    "offset {offset} of epoch {epoch} has the id {id}"
                );
                ensure!(
                    previous.get(key) < Some(&event.requested_after),
                    "{id} was posted before the previous record of its key had a 2xx"
                );
            }
            if !erasures.selects(number) {
                let rank = event.and_then(|it| it.acknowledged_after);
                let rank = rank.with_context(|| format!("offset {offset} has no 2xx"))?;
                previous.insert(key, rank);
            }
        }
        Ok(())
    }

    /// Returns whether two records were posted from the same offset.
    pub(super) fn has_reused_offset(&self) -> bool {
        let offsets: BTreeSet<_> = self.ids.iter().map(|id| id.rsplit('-').next()).collect();
        offsets.len() < self.ids.len()
    }
}

impl WebhookHandler for RegionEndpoint {
    fn receive(&mut self, _pod: usize, head: &Parts, body: &[u8]) -> anyhow::Result<usize> {
        let number = record_number(body).context("the body is not a record")?;
        let id = header(head, "ce-id").context("the event has no id")?;
        ensure!(header(head, "ce-partitionkey").unwrap_or_default() == record_key(number));
        if let Some(event) = self.events.get(&number) {
            ensure!(event.id == id, "the record had the id {}", event.id);
            self.has_repeats |= event.acknowledged_after.is_some();
        } else {
            ensure!(self.ids.insert(id.to_owned()), "the id names two records");
            let event = ReceivedEvent {
                id: id.to_owned(),
                requested_after: self.acknowledged,
                acknowledged_after: None,
            };
            self.events.insert(number, event);
        }
        Ok(usize::try_from(number)?)
    }

    fn reply(&mut self, _pod: usize, number: usize) -> Reply {
        if self.rng.random_ratio(1, FAILURE_ODDS) {
            return Reply::Status(500);
        }
        let event = self.events.get_mut(&(number as u64)).unwrap();
        if event.acknowledged_after.is_none() {
            event.acknowledged_after = Some(self.acknowledged);
            self.acknowledged += 1;
        }
        Reply::Status(200)
    }
}
