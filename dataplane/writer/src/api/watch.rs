//! `Writer.Watch`: the newest next offset of some streams, lossy.
//!
//! A stream that the caller has no right to is told like one that does not exist; from the moment
//! that a right is given or taken, like one that is created or deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::{Stream, stream};
use pyramid_protocol::limits::WATCH_STREAMS_MAX;
use pyramid_protocol::pb::v1::{self as pb, Refusal};
use pyramid_protocol::{Position, StreamId, StreamName};
use tokio::sync::watch;
use tonic::Status;

use crate::api::streams::parse_name;
use crate::member::rights::Caller;
use crate::member::{Member, refusals};
use crate::memory::Account;
use crate::state::view::Subscription;

struct Watcher {
    member: Arc<Member>,
    caller: Caller,
    account: Account,
    /// What the call names, in order and each once. Everything else keeps places in it.
    names: Box<[StreamName]>,
    configuration: watch::Receiver<u64>,
    /// The value of `configuration` at the last look.
    configured: u64,
    /// `None` until the first answer.
    following: Option<Following>,
    /// Places in `names` that the next answer looks at.
    untold: BTreeSet<usize>,
    /// What was told last, of every name that was told.
    told: BTreeMap<usize, Option<Position>>,
}

struct Following {
    /// Where the names of the streams are in [`Watcher::names`].
    places: BTreeMap<StreamId, usize>,
    subscription: Subscription,
}

pub(super) fn answers(
    member: Arc<Member>,
    caller: Caller,
    account: Account,
    request: &pb::WatchRequest,
) -> Result<impl Stream<Item = Result<pb::WatchResponse, Status>> + use<>, Refusal> {
    if request.streams.len() > WATCH_STREAMS_MAX {
        return Err(refusals::invalid(format!(
            "a call watches at most {WATCH_STREAMS_MAX} streams"
        )));
    }
    let names: BTreeSet<StreamName> =
        request.streams.iter().map(|name| parse_name(name)).collect::<Result<_, _>>()?;
    let names: Box<[StreamName]> = names.into_iter().collect();
    let mut configuration = member.view.configuration();
    let configured = *configuration.borrow_and_update();
    let watcher = Watcher {
        member,
        caller,
        account,
        untold: (0..names.len()).collect(),
        names,
        configuration,
        configured,
        following: None,
        told: BTreeMap::new(),
    };
    Ok(stream::unfold(watcher, |mut watcher| async move {
        let streams = watcher.next().await?;
        Some((Ok(pb::WatchResponse { streams }), watcher))
    }))
}

impl Watcher {
    /// The next answer: all streams at first, then those that differ from what was told last.
    /// `None` when the process ends.
    async fn next(&mut self) -> Option<Vec<pb::WatchedStream>> {
        loop {
            if self.following.is_none() {
                self.following = Some(self.follow());
            }
            let news = self.news();
            if !news.is_empty() {
                return Some(news);
            }
            let Some(following) = &self.following else { continue };
            tokio::select! {
                changed = self.configuration.changed() => {
                    changed.ok()?;
                    let configured = *self.configuration.borrow_and_update();
                    let before = std::mem::replace(&mut self.configured, configured);
                    match self.member.view.configured_since(before) {
                        Some(changed) => self.look_at(&changed),
                        None => self.look_at_all(),
                    }
                }
                grown = following.subscription.changed() => {
                    let grown = grown.iter().filter_map(|id| following.places.get(id));
                    self.untold.extend(grown);
                }
            }
        }
    }

    /// Looks again at streams that were created, deleted or changed, as far as the call names them.
    fn look_at(&mut self, changed: &[(StreamId, StreamName)]) {
        let Some(following) = &mut self.following else { return };
        for (stream_id, name) in changed {
            let Ok(at) = self.names.binary_search(name) else { continue };
            let is_seen = self.member.view.read(|state, _| {
                let stream = state.stream(*stream_id);
                stream.is_some_and(|stream| self.caller.sees(stream, state))
            });
            if is_seen {
                following.places.insert(*stream_id, at);
                following.subscription.add(*stream_id);
            } else {
                following.places.remove(stream_id);
                following.subscription.remove(*stream_id);
            }
            self.untold.insert(at);
        }
    }

    /// Looks again at all names. Other rights to read are mostly those of other callers: then nothing is
    /// left to do.
    fn look_at_all(&mut self) {
        let places = self.places();
        if self.following.as_ref().is_none_or(|following| following.places != places) {
            self.following = Some(self.follow());
            self.untold.extend(0..self.names.len());
        }
    }

    /// The streams that the names mean now, as far as the caller sees them.
    fn places(&self) -> BTreeMap<StreamId, usize> {
        self.member.view.read(|state, _| {
            let named = self.names.iter().enumerate();
            let found = named.filter_map(|(at, name)| Some((state.stream_by_name(name)?, at)));
            let found = found.filter(|(stream, _)| self.caller.sees(stream, state));
            found.map(|(stream, at)| (stream.id, at)).collect()
        })
    }

    /// Waits for growth of the streams that the names mean now. Look at the state after this call.
    fn follow(&self) -> Following {
        let places = self.places();
        if !places.is_empty() {
            self.account.confirm_rights();
        }
        let ids: BTreeSet<StreamId> = places.keys().copied().collect();
        Following { places, subscription: self.member.view.subscribe(ids) }
    }

    /// What is untold and differs from what was told. One answer has room for all names of a call.
    fn news(&mut self) -> Vec<pb::WatchedStream> {
        let mut news = Vec::new();
        while let Some(at) = self.untold.pop_first() {
            let Some(name) = self.names.get(at) else { continue };
            let next = self.member.view.read(|state, _| {
                let stream = state.stream_by_name(name);
                stream.filter(|stream| self.caller.sees(stream, state)).map(|stream| Position {
                    stream_id: stream.id,
                    epoch: state.epoch(),
                    offset: stream.next,
                })
            });
            if self.told.get(&at) != Some(&next) {
                let stream = name.to_string();
                self.told.insert(at, next);
                news.push(pb::WatchedStream { stream, next: next.map(Into::into) });
            }
        }
        news
    }
}
