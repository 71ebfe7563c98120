//! `Writer.Watch`: reports the latest next offset of a set of streams. Updates are coalesced.
//!
//! A stream on which the caller has no permission is reported as nonexistent. Granting or revoking
//! a permission therefore appears as the creation or deletion of the stream.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::{Stream, stream};
use pyramid_protocol::limits::WATCH_STREAMS_MAX;
use pyramid_protocol::pb::v1::{self as pb, Refusal};
use pyramid_protocol::{Position, StreamId, StreamName};
use pyramid_state::view::Subscription;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tonic::Status;

use crate::api::streams::parse_name;
use crate::member::allowance::Allowance;
use crate::member::{Member, refusals};
use crate::memory::MemoryAccount;
use crate::permissions::Caller;

struct WatchCall {
    member: Arc<Member>,
    caller: Caller,
    allowance: Arc<Allowance>,
    account: MemoryAccount,
    /// The watched names, sorted and deduplicated. The other fields hold indexes into this slice.
    names: Box<[StreamName]>,
    configuration: watch::Receiver<u64>,
    /// The last value seen in `configuration`.
    config_version: u64,
    /// The streams that are being watched. This is `None` until the first response.
    watched_streams: Option<WatchedStreams>,
    /// The names to check for the next response.
    dirty: BTreeSet<usize>,
    /// The position that was last sent for each name.
    last_sent: BTreeMap<usize, Option<Position>>,
}

struct WatchedStreams {
    /// Maps each stream to its index in [`WatchCall::names`].
    indexes: BTreeMap<StreamId, usize>,
    subscription: Subscription,
}

pub(super) fn responses(
    member: Arc<Member>,
    caller: Caller,
    account: MemoryAccount,
    request: &pb::WatchRequest,
) -> Result<impl Stream<Item = Result<pb::WatchResponse, Status>> + use<>, Refusal> {
    if request.streams.len() > WATCH_STREAMS_MAX {
        return Err(refusals::bad_request(format!(
            "a call may watch at most {WATCH_STREAMS_MAX} streams"
        )));
    }
    let names: BTreeSet<StreamName> = request
        .streams
        .iter()
        .map(|name| parse_name(name))
        .collect::<Result<_, _>>()?;
    let names: Box<[StreamName]> = names.into_iter().collect();
    let mut configuration = member.view.configuration();
    let config_version = *configuration.borrow_and_update();
    let watcher = WatchCall {
        allowance: member.allowances.of(&caller),
        member,
        caller,
        account,
        dirty: (0..names.len()).collect(),
        names,
        configuration,
        config_version,
        watched_streams: None,
        last_sent: BTreeMap::new(),
    };
    Ok(stream::unfold(watcher, |mut watcher| async move {
        let streams = watcher.next().await?;
        Some((Ok(pb::WatchResponse { streams }), watcher))
    }))
}

impl WatchCall {
    /// Returns the next response: all streams at first, and after that only those that changed.
    /// Returns `None` when the process shuts down.
    async fn next(&mut self) -> Option<Vec<pb::WatchedStream>> {
        loop {
            let _turn = self.wait_for_update().await?;
            let changes = self.changes();
            if !changes.is_empty() {
                return Some(changes);
            }
        }
    }

    /// Waits until streams may have changed, and marks them as dirty. Returns the turn in which to
    /// check them.
    async fn wait_for_update(&mut self) -> Option<OwnedSemaphorePermit> {
        let Some(watched_streams) = &self.watched_streams else {
            let turn = self.allowance.steps.take_for(self.names.len()).await;
            self.watched_streams = Some(self.follow());
            return Some(turn);
        };
        tokio::select! {
            changed = self.configuration.changed() => changed.ok()?,
            grown = watched_streams.subscription.changed() => {
                let turn = self.allowance.steps.take_for(grown.len()).await;
                let grown = grown.iter().filter_map(|id| watched_streams.indexes.get(id));
                self.dirty.extend(grown);
                return Some(turn);
            }
        }
        let turn = self.allowance.steps.take_for(self.names.len()).await;
        let config_version = *self.configuration.borrow_and_update();
        let before = std::mem::replace(&mut self.config_version, config_version);
        match self.member.view.configured_since(before) {
            Some(changed) => self.refresh(&changed),
            None => self.refresh_all(),
        }
        Some(turn)
    }

    /// Refreshes the watched streams that were created, deleted or reconfigured.
    fn refresh(&mut self, changed: &[(StreamId, StreamName)]) {
        let Some(watched_streams) = &mut self.watched_streams else {
            return;
        };
        for (stream_id, name) in changed {
            let Ok(index) = self.names.binary_search(name) else {
                continue;
            };
            let is_visible = self.member.view.read(|state, _| {
                let stream = state.stream(*stream_id);
                stream.is_some_and(|stream| self.caller.can_see(stream))
            });
            if is_visible {
                watched_streams.indexes.insert(*stream_id, index);
                watched_streams.subscription.add(*stream_id);
            } else {
                watched_streams.indexes.remove(stream_id);
                watched_streams.subscription.remove(*stream_id);
            }
            self.dirty.insert(index);
        }
    }

    /// Resolves all names again. Permission changes usually affect other callers, in which case
    /// nothing needs to be sent.
    fn refresh_all(&mut self) {
        let indexes = self.indexes();
        if self
            .watched_streams
            .as_ref()
            .is_none_or(|watched_streams| watched_streams.indexes != indexes)
        {
            self.watched_streams = Some(self.follow());
            self.dirty.extend(0..self.names.len());
        }
    }

    /// Resolves the names to the streams that are currently visible to the caller.
    fn indexes(&self) -> BTreeMap<StreamId, usize> {
        // Each name takes the lock separately, because long permission lists would delay appends.
        let found = self.names.iter().enumerate().filter_map(|(index, name)| {
            self.member.view.read(|state, _| {
                let stream = state.stream_by_name(name)?;
                self.caller.can_see(stream).then_some((stream.id, index))
            })
        });
        found.collect()
    }

    /// Subscribes to the streams that the names currently refer to. Read the state after this call
    /// to avoid missing an update.
    fn follow(&self) -> WatchedStreams {
        let indexes = self.indexes();
        if !indexes.is_empty() {
            self.account.mark_authorized();
        }
        let ids: BTreeSet<StreamId> = indexes.keys().copied().collect();
        WatchedStreams {
            indexes,
            subscription: self.member.view.subscribe(ids),
        }
    }

    /// Returns the dirty streams whose position differs from the one last sent. One response can
    /// hold all names of a call.
    fn changes(&mut self) -> Vec<pb::WatchedStream> {
        let mut changes = Vec::new();
        while let Some(index) = self.dirty.pop_first() {
            let Some(name) = self.names.get(index) else {
                continue;
            };
            let next = self.member.view.read(|state, _| {
                let stream = state.stream_by_name(name);
                stream
                    .filter(|stream| self.caller.can_see(stream))
                    .map(|stream| Position {
                        stream_id: stream.id,
                        epoch: state.epoch(),
                        offset: stream.next,
                    })
            });
            if self.last_sent.get(&index) != Some(&next) {
                let stream = name.to_string();
                self.last_sent.insert(index, next);
                changes.push(pb::WatchedStream {
                    stream,
                    next: next.map(Into::into),
                });
            }
        }
        changes
    }
}
