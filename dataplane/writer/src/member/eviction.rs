//! Evicts idle producers when a command needs their memory.
//!
//! Replicas may have different memory limits, so the leader chooses the producers and names them in
//! a command. Appends do no work for this.

use std::collections::BTreeMap;

use pyramid_protocol::pb::stored::v1::RemoveProducers;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::v1::Refusal;
use pyramid_state::{IdleProducers, State, Tenant};
use tokio::sync::Mutex;

use super::Member;
use super::refusals::control_refusal;

/// The maximum number of producers in one eviction. It lets that many new ones share one search.
const EVICTED_PRODUCERS_MAX: usize = 64;

/// Runs one eviction at a time, and prevents searches that cannot find anything.
#[derive(Debug, Default)]
pub(crate) struct Eviction {
    /// The running time at which the next producer can become idle, by tenant and for all.
    next_idle_ms: Mutex<BTreeMap<Option<Tenant>, u64>>,
}

impl Member {
    /// Evicts the longest idle producers of one tenant, or of all, until
    /// `is_needed` is false or none has been idle for long enough.
    pub(super) async fn evict_idle_producers(
        &self,
        owner: Option<&Tenant>,
        is_needed: impl Fn(&State) -> bool,
    ) -> Result<(), Refusal> {
        while self.view.read(|state, _| is_needed(state)) {
            let mut exhausted = self.eviction.next_idle_ms.lock().await;
            // The search must not hold the lock that blocks apply.
            let state = self.view.read(|state, _| state.clone());
            exhausted.retain(|_, next_idle_ms| *next_idle_ms > state.running_ms());
            if exhausted.contains_key(&owner.cloned()) || !is_needed(&state) {
                break;
            }
            let IdleProducers {
                producers,
                next_idle_ms,
            } = state.idle_producers(owner, EVICTED_PRODUCERS_MAX);
            drop(state);
            if !producers.is_empty() {
                let command = RemoveProducers {
                    producers,
                    only_idle: true,
                };
                let result = self
                    .appender
                    .command(Command::RemoveProducers(command))
                    .await;
                let (_, applied) = result.map_err(|failure| self.refusal(failure))?;
                applied
                    .command_result()
                    .map_err(|refused| control_refusal(&refused))?;
                tracing::debug!(?owner, outcome = ?applied.control, "evicted idle producers");
            }
            exhausted.insert(owner.cloned(), next_idle_ms);
        }
        Ok(())
    }
}
