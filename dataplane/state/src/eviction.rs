//! Finds the idle producers of all streams, and removes producers.

use std::collections::BinaryHeap;
use std::sync::Arc;

use pyramid_protocol::StreamId;
use pyramid_protocol::limits::TEMPORARY_PRODUCER_IDLE_MS;
use pyramid_protocol::pb::stored::v1::{ProducerRef, RemoveProducers};

use super::data::State;
use super::outcome::ControlOutcome;
use super::producers::{Producer, is_temporary};
use super::tenant::Tenant;

/// The result of a search for producers to evict.
#[derive(Debug, PartialEq, Eq)]
pub struct IdleProducers {
    /// The producers that may be evicted, the longest idle first. If any of them is temporary, the
    /// others are left for a later search.
    pub producers: Vec<ProducerRef>,
    /// The running time before which the same search finds no others, including future producers.
    pub next_idle_ms: u64,
}

impl State {
    /// Returns up to `len_max` producers to evict, of one tenant, or of all.
    /// This visits all producers, so call it on a clone of State.
    #[must_use]
    pub fn idle_producers(&self, owner: Option<&Tenant>, len_max: usize) -> IdleProducers {
        let mut next_idle_ms = self.running_ms.saturating_add(TEMPORARY_PRODUCER_IDLE_MS);
        // The root is the last one to evict, which is the first to leave a full heap.
        let mut oldest = BinaryHeap::new();
        let is_owned =
            |it: &Producer| owner.is_none_or(|own| *own == Tenant::of_producer(&it.identity));
        for stream in self.streams() {
            for (id, producer) in stream.producers.iter().filter(|&(_, it)| is_owned(it)) {
                let idle_from_ms = producer.idle_from_ms();
                let is_second_choice =
                    !is_temporary(&producer.name) || idle_from_ms > self.running_ms;
                oldest.push((is_second_choice, idle_from_ms, stream.id.get(), id));
                if oldest.len() > len_max
                    && let Some((_, idle_from_ms, ..)) = oldest.pop()
                {
                    next_idle_ms = next_idle_ms.min(idle_from_ms);
                }
            }
        }
        let mut producers = Vec::new();
        let has_first_choice = oldest
            .iter()
            .any(|&(is_second_choice, ..)| !is_second_choice);
        for (is_second_choice, idle_from_ms, stream_id, id) in oldest.into_sorted_vec() {
            let is_spared = is_second_choice && has_first_choice;
            if idle_from_ms <= self.running_ms && !is_spared {
                producers.push(ProducerRef { stream_id, id });
            } else {
                next_idle_ms = next_idle_ms.min(idle_from_ms);
            }
        }
        IdleProducers {
            producers,
            next_idle_ms,
        }
    }

    /// Idleness is checked again here, because an append may have overtaken the command.
    pub(super) fn remove_producers(&mut self, command: &RemoveProducers) -> ControlOutcome {
        let running_ms = self.running_ms;
        let mut count = 0;
        // Each resize visits all owners of the stream's producers, so there is one for each stream.
        let by_stream = command
            .producers
            .chunk_by(|a, b| a.stream_id == b.stream_id);
        for named in by_stream {
            let Some(stream_id) = named.first().and_then(|it| StreamId::new(it.stream_id)) else {
                continue;
            };
            let is_due = |it: &Producer| !command.only_idle || it.idle_from_ms() <= running_ms;
            self.streams.resize(stream_id, |stream| {
                for &ProducerRef { id, .. } in named {
                    if stream.producers.by_id(id).is_some_and(is_due) {
                        Arc::make_mut(&mut stream.producers).remove(id);
                        count += 1;
                    }
                }
            });
        }
        ControlOutcome::ProducersRemoved { count }
    }
}
