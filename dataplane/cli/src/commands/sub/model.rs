//! A subscription as the commands see it on any backend, and the changes that they make to it.

use anyhow::{anyhow, bail, ensure};
use bytes::Bytes;
use pyramid_protocol::key;
use pyramid_protocol::limits::SKIPS_MAX;
use pyramid_protocol::pb::v1::{self as pb, PushState};
use pyramid_telemetry::commands::Command;
use serde::Serialize;
use serde_json::{Value, json};

use crate::output::{escape_for_terminal, shell_quote};

/// How often a change is attempted if other clients keep changing the subscription.
pub(super) const UPDATE_ATTEMPTS_MAX: usize = 10;

/// The name of a subscription. It is displayed as an argument that can be pasted into a shell.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SubscriptionName {
    pub(super) name: String,
    /// The namespace of the Subscription object. On a Writer, a namespace is part of `name`.
    pub(super) namespace: Option<String>,
}

impl std::fmt::Display for SubscriptionName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&argument(&self.full_name()))
    }
}

impl SubscriptionName {
    /// Returns the name that the subscription has on its Writer.
    pub(super) fn full_name(&self) -> String {
        match &self.namespace {
            Some(namespace) => format!("{namespace}/{}", self.name),
            None => self.name.clone(),
        }
    }

    /// Returns a `pyramid sub` command about this subscription.
    pub(super) fn command(&self, verb: &str) -> Command {
        Command::new(&format!("sub {verb}"), &self.full_name())
    }

    /// Returns the full name of a stream. On a cluster, it defaults to this namespace.
    pub(super) fn qualify(&self, stream: &str) -> String {
        match &self.namespace {
            Some(namespace) if !stream.contains('/') => format!("{namespace}/{stream}"),
            Some(_) | None => stream.to_owned(),
        }
    }

    /// Returns the JSON output of a command: this name, followed by the fields of `result`.
    pub(super) fn to_json(&self, result: &Value) -> Value {
        let mut object = json!({ "name": self.full_name() });
        if let (Some(object), Some(result)) = (object.as_object_mut(), result.as_object()) {
            object.extend(result.clone());
        }
        object
    }

    pub(super) fn not_found(&self) -> anyhow::Error {
        let flag = self.namespace.as_ref();
        let flag = flag.map(|it| format!(" --namespace {}", argument(it)));
        let flag = flag.unwrap_or_default();
        anyhow!("subscription {self} not found; list subscriptions with `pyramid sub ls{flag}`")
    }

    pub(super) fn lacks_stream(&self, stream: &str) -> anyhow::Error {
        anyhow!(
            "subscription {self} does not deliver stream {stream}; see its streams with {}",
            self.command("status")
        )
    }

    pub(super) fn keeps_changing(&self) -> anyhow::Error {
        anyhow!("another client keeps changing subscription {self}; run the command again")
    }
}

/// Formats a name for a message or a suggested command.
pub(super) fn argument(name: &str) -> String {
    shell_quote(&escape_for_terminal(name)).into_owned()
}

/// Formats a position as `STREAM_ID:EPOCH:OFFSET`.
pub(super) fn token(position: pb::Position) -> String {
    let pb::Position {
        stream_id,
        epoch,
        offset,
    } = position;
    format!("{stream_id}:{epoch}:{offset}")
}

/// The totals of a subscription. `None` means that a value is unknown.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Summary {
    pub(super) name: SubscriptionName,
    pub(super) paused: bool,
    /// Whether the operator has not applied the Subscription. Always `false` on a Writer.
    pub(super) is_not_ready: bool,
    pub(super) has_halted_stream: bool,
    pub(super) has_retrying_stream: bool,
    /// Whether the position in some stream has not been reported recently.
    pub(super) has_stale_stream: bool,
    pub(super) stream_count: Option<u64>,
    /// The number of shards of each stream. 0 is the same as 1.
    pub(super) shards: u32,
    pub(super) pushers: Option<u64>,
    pub(super) lag_records: Option<u64>,
    pub(super) lag_seconds: Option<u64>,
    /// The number of parked records, and when the last one was parked.
    pub(super) parked_records: Option<u64>,
    pub(super) parked_time_ms: Option<u64>,
    /// A problem of the subscription as a whole.
    pub(super) message: String,
}

impl Summary {
    /// Returns whether a pusher is attached and may deliver.
    pub(super) fn is_active(&self) -> bool {
        !self.paused && self.pushers.is_some_and(|count| count > 0)
    }

    /// Returns the most urgent state that applies.
    pub(super) fn state(&self) -> &'static str {
        let states = [
            (self.has_halted_stream, "HALTED"),
            (self.is_not_ready, "NOT_READY"),
            (self.paused, "PAUSED"),
            (self.has_retrying_stream, "RETRYING"),
            (self.pushers == Some(0), "NO_PUSHER"),
            (
                self.has_stale_stream || self.lag_records.is_none(),
                "UNKNOWN",
            ),
            (self.lag_records == Some(0), "CAUGHT_UP"),
        ];
        states
            .into_iter()
            .find(|(applies, _)| *applies)
            .map_or("DELIVERING", |(_, state)| state)
    }
}

/// A subscription with its skips and its worst streams.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Subscription {
    pub(super) summary: Summary,
    pub(super) archived_only: bool,
    pub(super) at_least_once: bool,
    pub(super) park_to: Option<String>,
    pub(super) skips: Vec<Skip>,
    pub(super) streams: Vec<StreamProgress>,
    pub(super) streams_omitted: u64,
    /// Ordered by stream and epoch.
    pub(super) divergences: Vec<Divergence>,
    pub(super) divergences_omitted: u64,
    /// The full names of all streams. On a cluster, those of a selector are known only to the status.
    pub(super) stream_names: Vec<String>,
    /// The worst first. Only the status looks them up.
    pub(super) stopped_outboxes: Vec<StoppedOutbox>,
}

/// The worst outbox of a stream, in any state other than sending.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct StoppedOutbox {
    pub(super) stream: String,
    pub(super) state: pb::OutboxState,
    pub(super) summary: String,
    pub(super) message: String,
}

impl Subscription {
    /// Returns whether an omitted row may be halted. Halted rows come first.
    pub(super) fn may_omit_halts(&self) -> bool {
        self.streams_omitted > 0 && self.streams.last().is_none_or(StreamProgress::is_halted)
    }

    /// Returns whether an application may have diverged in the epoch from which `skip` moves it.
    fn may_diverge_at(&self, skip: &Skip) -> bool {
        let origin = (&skip.stream, skip.at.epoch);
        let mut listed = self
            .divergences
            .iter()
            .map(|it| (&it.stream, it.accepted.epoch));
        listed
            .find(|it| *it >= origin)
            .map_or(self.divergences_omitted > 0, |it| it == origin)
    }

    /// Returns whether current reports show that the move of a [`Divergence`] was made. Other streams
    /// may still be halted, and fill all rows.
    pub(super) fn is_move_confirmed(&self, skip: &Skip) -> bool {
        let is_current = self.summary.is_active() && !self.summary.has_stale_stream;
        self.has_finished_move(skip) || (is_current && !self.may_diverge_at(skip))
    }

    /// Returns whether `skip` is a move that no application is known or suspected to need.
    pub(super) fn is_left_over(&self, skip: &Skip) -> bool {
        let may_need = |it: &StreamProgress| {
            it.needs_move()
                || it
                    .accepted()
                    .map_or(!it.is(PushState::Standby), |at| skip.contains(at))
        };
        skip.resume_at.is_some()
            && !self.may_omit_halts()
            && !self.may_diverge_at(skip)
            && !self
                .streams
                .iter()
                .any(|it| it.stream == skip.stream && may_need(it))
    }

    /// Returns whether a move is left over and its stream is known to be delivered again.
    pub(super) fn has_finished_move(&self, skip: &Skip) -> bool {
        let Self {
            summary,
            streams,
            streams_omitted,
            ..
        } = self;
        let mut rows = streams
            .iter()
            .filter(|it| it.stream == skip.stream && !it.is(PushState::Standby));
        let is_complete = if *streams_omitted == 0 {
            rows.clone().next().is_some()
        } else {
            // Only the totals cover the omitted rows.
            !summary.has_stale_stream
                && !summary.has_retrying_stream
                && summary.lag_records.is_some()
        };
        summary.is_active()
            && is_complete
            && self.is_left_over(skip)
            && rows.all(|it| it.state.is_some() && !it.is(PushState::Asking) && !it.is_halted())
    }
}

/// What a subscription had when it was deleted.
pub(super) struct RemovedSubscription {
    pub(super) skip_count: usize,
    pub(super) at_least_once: bool,
}

/// The positions of one epoch that a stream does not contain, of all shards and Pods together.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Divergence {
    pub(super) stream: String,
    /// The furthest of the positions.
    pub(super) accepted: pb::Position,
    /// The offset of the first lost record, if the fork point is known.
    pub(super) safe_offset: Option<u64>,
    /// The current epoch, if the stream still contains the safe offset.
    pub(super) resume_epoch: Option<u64>,
}

impl Divergence {
    /// Returns the move to the safe offset. It covers no position beyond those that the user has seen.
    pub(super) fn to_move(&self, reason: &str) -> Option<Skip> {
        let safe = self.safe_offset?;
        Some(Skip {
            stream: self.stream.clone(),
            at: pb::Position {
                offset: safe.saturating_add(1),
                ..self.accepted
            },
            to_offset: Some(self.accepted.offset.saturating_add(1)),
            key: Bytes::new(),
            park: false,
            resume_at: Some(pb::Position {
                epoch: self.resume_epoch?,
                offset: safe,
                ..self.accepted
            }),
            reason: reason.to_owned(),
        })
    }
}

/// The progress of one application in one stream or shard. The fields are the JSON output.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(super) struct StreamProgress {
    pub(super) stream: String,
    /// The name of the stream, or of its shard: `orders#5/32`.
    pub(super) cursor: String,
    pub(super) pod: Option<String>,
    pub(super) state: Option<String>,
    pub(super) stream_id: Option<u64>,
    pub(super) epoch: Option<u64>,
    pub(super) accepted_offset: Option<u64>,
    /// The offset of the Pod that has come furthest, if that is another one.
    pub(super) furthest_offset: Option<u64>,
    /// Whether the application returns an error for its next record, or times out on it.
    pub(super) record_fails: bool,
    pub(super) next_offset: Option<u64>,
    pub(super) lag_records: Option<u64>,
    pub(super) lag_seconds: Option<u64>,
    pub(super) position_source: Option<&'static str>,
    pub(super) message: String,
    // The status of a Subscription object lacks the remaining fields.
    pub(super) expiring_records: Option<u64>,
    pub(super) retrying_seconds: Option<u64>,
    /// The number of records in the latest failed push, or 0 if none has been pushed yet.
    pub(super) push_records: Option<u64>,
    pub(super) version: Option<String>,
}

impl StreamProgress {
    /// Returns the position that the application has stored.
    pub(super) fn accepted(&self) -> Option<pb::Position> {
        let offset = self.accepted_offset?;
        Some(pb::Position {
            stream_id: self.stream_id?,
            epoch: self.epoch?,
            offset,
        })
    }

    pub(super) fn is(&self, state: PushState) -> bool {
        self.state.as_deref() == Some(state.name())
    }

    pub(super) fn is_halted(&self) -> bool {
        self.state
            .as_ref()
            .is_some_and(|state| state.starts_with("HALTED"))
    }

    /// Returns whether delivery is halted because the stream lacks the application's position.
    pub(super) fn needs_move(&self) -> bool {
        self.is_halted()
            && !self.is(PushState::HaltedRejected)
            && !self.is(PushState::HaltedShardMismatch)
            && !self.is(PushState::HaltedAmbiguousStart)
            && !self.is(PushState::HaltedMixedConnections)
    }
}

/// Records that are left out or, with `resume_at`, positions that a halted application leaves.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Skip {
    pub(super) stream: String,
    pub(super) at: pb::Position,
    /// The offset after the last record or position, unless there is only one.
    pub(super) to_offset: Option<u64>,
    /// If not empty, only the records with this key are left out.
    pub(super) key: Bytes,
    /// Whether each record is first copied to the parking stream.
    pub(super) park: bool,
    pub(super) resume_at: Option<pb::Position>,
    pub(super) reason: String,
}

impl Skip {
    /// Returns the offset after the last record.
    pub(super) fn end(&self) -> u64 {
        self.to_offset.unwrap_or(self.at.offset.saturating_add(1))
    }

    /// Returns whether `other` adds nothing to this skip or move.
    pub(super) fn covers(&self, other: &Self) -> bool {
        self.resume_at == other.resume_at
            && self.park == other.park
            && (self.key.is_empty() || self.key == other.key)
            && self.contains(other.at)
            && other.end() <= self.end()
    }

    /// Returns whether this skip leaves out all the records that `other` would park.
    fn overrides(&self, other: &Self) -> bool {
        other.park
            && self.covers(&Self {
                park: false,
                ..other.clone()
            })
    }

    /// Returns whether the position is in the range.
    pub(super) fn contains(&self, position: pb::Position) -> bool {
        (self.at.stream_id, self.at.epoch) == (position.stream_id, position.epoch)
            && (self.at.offset..self.end()).contains(&position.offset)
    }

    /// Returns whether both have the same position and key, which identify an entry.
    pub(super) fn is_same_entry(&self, other: &Self) -> bool {
        self.at == other.at && self.key == other.key
    }

    /// Returns whether both would move one position to different targets.
    pub(super) fn contradicts(&self, other: &Self) -> bool {
        self.resume_at
            .zip(other.resume_at)
            .is_some_and(|(one, other)| one != other)
            && (self.contains(other.at) || other.contains(self.at))
    }

    /// Returns `prefix` and the key as an argument of a command, or nothing without a key.
    pub(super) fn key_argument(&self, prefix: &str) -> String {
        let key = self
            .key_text()
            .map(|key| format!("{prefix}{}", argument(&key)));
        key.unwrap_or_default()
    }

    /// Returns the command that removes this entry.
    pub(super) fn unskip_command(&self, name: &SubscriptionName) -> Command {
        let unskip = name.command("unskip").option("--stream", &self.stream);
        let unskip = unskip.option("--offset", token(self.at));
        match self.key_text() {
            Some(key) => unskip.option("--key", key),
            None => unskip,
        }
    }

    pub(super) fn key_text(&self) -> Option<String> {
        (!self.key.is_empty()).then(|| key::format(&self.key))
    }

    /// Returns `from 7:1:5`, or `from 7:1:5 through 9` for a range.
    pub(super) fn origin(&self) -> String {
        match self.to_offset {
            Some(end) => format!("from {} through {}", token(self.at), end.saturating_sub(1)),
            None => format!("from {}", token(self.at)),
        }
    }

    /// Returns whether this skip is removed to make room for `new` in the list `all`. That is the
    /// last resort, because removing `new` does not bring it back. A move always gives way to a
    /// wider one with the same target, so that the command in a halt's message is never refused.
    /// For the same reason, a skip that parks gives way to a plain one, which overrides it.
    pub(super) fn is_replaced_by(&self, new: &Self, all: &[Self]) -> bool {
        ((all.len() >= SKIPS_MAX || self.resume_at.is_some()) && new.covers(self))
            || new.overrides(self)
    }

    /// Returns `offset 5` or `offsets 5 to 9`, which includes both.
    pub(super) fn offsets(&self) -> String {
        match (self.at.offset, self.end().saturating_sub(1)) {
            (first, last) if first < last => format!("offsets {first} to {last}"),
            (first, _) => format!("offset {first}"),
        }
    }

    pub(super) fn to_json(&self) -> Value {
        let Self {
            stream,
            at,
            to_offset,
            resume_at,
            reason,
            ..
        } = self;
        let resume_at = resume_at.map(token);
        json!({
            "stream": stream, "stream_id": at.stream_id, "epoch": at.epoch, "offset": at.offset,
            "to_offset": to_offset, "key": self.key_text(), "park": self.park,
            "resume_at": resume_at, "reason": reason,
        })
    }
}

/// The part of a subscription that commands change.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Settings {
    pub(super) paused: bool,
    pub(super) retry_token: String,
    /// 0 is the same as 1.
    pub(super) shards: u32,
    pub(super) skips: Vec<Skip>,
}

/// A change of [`Settings`]. Applying it twice has no further effect, so it may be repeated after a
/// conflict or a lost response.
#[derive(Debug)]
pub(super) enum Change {
    SetPaused(bool),
    Retry { token: String },
    RaiseShards(u32),
    AddSkip(Skip),
    RemoveSkip(Skip),
    All(Vec<Self>),
}

impl Change {
    /// Returns the new settings, or `None` if the change has already been made.
    pub(super) fn apply(
        &self,
        name: &SubscriptionName,
        old: &Settings,
    ) -> anyhow::Result<Option<Settings>> {
        let mut new = old.clone();
        match self {
            Self::SetPaused(paused) => new.paused = *paused,
            Self::Retry { token } => new.retry_token.clone_from(token),
            Self::RaiseShards(shards) if is_raise(name, old.shards, *shards)? => {
                new.shards = *shards;
            }
            Self::AddSkip(skip) if is_new_skip(name, &old.skips, skip)? => {
                new.skips
                    .retain(|existing| !existing.is_replaced_by(skip, &old.skips));
                new.skips.push(skip.clone());
            }
            Self::RaiseShards(_) | Self::AddSkip(_) => {}
            Self::RemoveSkip(skip) => new.skips.retain(|it| !it.is_same_entry(skip)),
            Self::All(changes) => {
                for change in changes {
                    new = change.apply(name, &new)?.unwrap_or(new);
                }
            }
        }
        Ok((new != *old).then_some(new))
    }
}

/// Returns whether `wanted` is more than the `current` number of shards. Fails if it is less.
pub(super) fn is_raise(name: &SubscriptionName, current: u32, wanted: u32) -> anyhow::Result<bool> {
    ensure!(
        wanted >= current,
        "subscription {name} has {current} shards, and the number of shards cannot be lowered; \
         run fewer Pods"
    );
    Ok(wanted > current.max(1))
}

/// Returns whether no entry of the list covers `skip`. Fails if it is new, but cannot be added even
/// in place of the entries that it covers.
pub(super) fn is_new_skip(
    name: &SubscriptionName,
    skips: &[Skip],
    skip: &Skip,
) -> anyhow::Result<bool> {
    if skips.iter().any(|existing| existing.covers(skip)) {
        return Ok(false);
    }
    let kept: Vec<_> = skips
        .iter()
        .filter(|it| !it.is_replaced_by(skip, skips))
        .collect();
    if let Some(existing) = kept
        .iter()
        .find(|it| it.is_same_entry(skip) || it.contradicts(skip) || it.overrides(skip))
    {
        bail!(
            "subscription {name} already has another skip or move at this position; start after it, \
             or remove it with {}",
            existing.unskip_command(name)
        );
    }
    ensure!(
        kept.len() < SKIPS_MAX,
        "subscription {name} has the maximum of {SKIPS_MAX} skips; list them with {}, and remove one \
         that no replay needs with `pyramid sub unskip`, or replace several with one range",
        name.command("status")
    );
    Ok(true)
}

#[cfg(test)]
pub(super) mod tests {
    use std::slice;

    use super::*;

    pub(in crate::commands::sub) fn name() -> SubscriptionName {
        SubscriptionName {
            name: "billing".to_owned(),
            namespace: None,
        }
    }

    pub(in crate::commands::sub) fn at(offset: u64) -> pb::Position {
        pb::Position {
            stream_id: 7,
            epoch: 1,
            offset,
        }
    }

    #[test]
    fn plain_skip_overrides_one_that_parks() {
        let parks = Skip {
            park: true,
            ..skip(5)
        };
        let range = Skip {
            to_offset: Some(9),
            ..skip(4)
        };
        assert!(parks.is_replaced_by(&skip(5), &[]));
        assert!(is_new_skip(&name(), slice::from_ref(&parks), &skip(5)).unwrap());
        let error = is_new_skip(&name(), &[range], &parks).unwrap_err();
        assert!(error.to_string().contains("pyramid sub unskip"), "{error}");
    }

    pub(in crate::commands::sub) fn skip(offset: u64) -> Skip {
        let stream = "orders".to_owned();
        let reason = "bad".to_owned();
        Skip {
            stream,
            at: at(offset),
            to_offset: None,
            key: Bytes::new(),
            park: false,
            resume_at: None,
            reason,
        }
    }

    pub(in crate::commands::sub) fn progress(state: PushState, accepted: u64) -> StreamProgress {
        StreamProgress {
            stream: "orders".to_owned(),
            cursor: "orders".to_owned(),
            pod: Some("web-0".to_owned()),
            state: Some(state.name().to_owned()),
            stream_id: Some(7),
            epoch: Some(1),
            accepted_offset: Some(accepted),
            ..StreamProgress::default()
        }
    }

    fn with_skips(count: usize) -> Settings {
        Settings {
            skips: (0..).take(count).map(skip).collect(),
            ..Settings::default()
        }
    }

    #[test]
    fn every_change_is_idempotent() {
        for change in [
            Change::SetPaused(true),
            Change::Retry {
                token: "1".to_owned(),
            },
            Change::AddSkip(skip(5)),
            Change::RemoveSkip(skip(0)),
            Change::RaiseShards(4),
        ] {
            let once = change.apply(&name(), &with_skips(1)).unwrap().unwrap();
            assert_eq!(change.apply(&name(), &once).unwrap(), None, "{change:?}");
        }
    }

    #[test]
    fn full_list_refuses_only_new_skips() {
        let add = |count, offset| Change::AddSkip(skip(offset)).apply(&name(), &with_skips(count));
        assert_eq!(
            add(SKIPS_MAX - 1, 500).unwrap().unwrap().skips.len(),
            SKIPS_MAX
        );
        assert_eq!(add(SKIPS_MAX, 0).unwrap(), None);
        let error = add(SKIPS_MAX, 500).unwrap_err().to_string();
        assert!(
            error.contains("`pyramid sub status billing`, and remove one"),
            "{error}"
        );
    }

    #[test]
    fn range_replaces_the_skips_in_it_in_a_full_list() {
        let range = Skip {
            to_offset: Some(99),
            ..skip(1)
        };
        let add = |skip, old: &Settings| Change::AddSkip(skip).apply(&name(), old).unwrap();
        let new = add(range.clone(), &with_skips(SKIPS_MAX)).unwrap();
        assert_eq!(new.skips, [skip(0), skip(99), range]);
        assert_eq!(add(skip(98), &new), None);
        let later = Skip {
            at: pb::Position { epoch: 2, ..at(5) },
            ..skip(5)
        };
        assert_eq!(add(later, &new).unwrap().skips.len(), 4);
    }

    #[test]
    fn removing_a_range_leaves_the_earlier_skips() {
        let old = Settings {
            skips: (1..).take(SKIPS_MAX - 1).map(skip).collect(),
            ..Settings::default()
        };
        let add = |first| {
            Change::AddSkip(Skip {
                to_offset: Some(70),
                ..skip(first)
            })
            .apply(&name(), &old)
        };
        let new = add(0).unwrap().unwrap();
        let undone = Change::RemoveSkip(skip(0)).apply(&name(), &new).unwrap();
        assert_eq!(undone.as_ref(), Some(&old));
        assert!(add(1).unwrap_err().to_string().contains("start after it"));
    }

    #[test]
    fn move_does_not_replace_a_skip() {
        let change = Change::AddSkip(Skip {
            resume_at: Some(at(9)),
            ..skip(0)
        });
        let error = change
            .apply(&name(), &with_skips(1))
            .unwrap_err()
            .to_string();
        assert!(
            error.ends_with("unskip billing --stream orders --offset 7:1:0`"),
            "{error}"
        );
    }

    fn added(skips: &[Skip], skip: &Skip) -> anyhow::Result<Option<Vec<Skip>>> {
        let old = Settings {
            skips: skips.to_vec(),
            ..Settings::default()
        };
        Ok(Change::AddSkip(skip.clone())
            .apply(&name(), &old)?
            .map(|new| new.skips))
    }

    #[test]
    fn skip_of_a_key_covers_only_that_key() {
        let range = |key: &'static str| Skip {
            to_offset: Some(9),
            key: key.into(),
            ..skip(1)
        };
        let all = range("");
        let a = range("a");
        let b = range("b");
        let skips = [a.clone(), skip(5)];
        assert_eq!(
            added(&skips, &b).unwrap(),
            Some(vec![a.clone(), skip(5), b.clone()])
        );
        assert_eq!(
            added(&skips, &all).unwrap(),
            Some(vec![a.clone(), skip(5), all.clone()])
        );
        let full: Vec<_> = skips
            .into_iter()
            .chain((9..).map(skip))
            .take(SKIPS_MAX)
            .collect();
        let replaced = [&full[2..], slice::from_ref(&all)].concat();
        assert_eq!(added(&full, &all).unwrap(), Some(replaced));
        assert!(added(&full, &b).is_err());
        assert_eq!(added(&[all], &a).unwrap(), None);
        let old = Settings {
            skips: vec![a.clone(), b.clone()],
            ..Settings::default()
        };
        assert_eq!(
            Change::RemoveSkip(a)
                .apply(&name(), &old)
                .unwrap()
                .unwrap()
                .skips,
            [b]
        );
    }

    #[test]
    fn moves_overlap_only_with_the_same_target() {
        let moved = |from, end, to| Skip {
            to_offset: Some(end),
            resume_at: Some(at(to)),
            ..skip(from)
        };
        let existing = [moved(3, 6, 50)];
        assert_eq!(added(&existing, &moved(4, 6, 50)).unwrap(), None);
        assert_eq!(
            added(&existing, &moved(2, 9, 50)).unwrap(),
            Some(vec![moved(2, 9, 50)])
        );
        let is_refused = |(from, end)| added(&existing, &moved(from, end, 60)).is_err();
        assert_eq!(
            [(0, 3), (0, 4), (5, 9), (6, 9)].map(is_refused),
            [false, true, true, false]
        );
    }

    #[test]
    fn move_is_left_over_once_no_application_needs_it() {
        let moved = Skip {
            to_offset: Some(6),
            resume_at: Some(at(9)),
            ..skip(4)
        };
        let with = |row, streams_omitted| Subscription {
            streams: vec![progress(PushState::Waiting, 9), row],
            streams_omitted,
            ..Subscription::default()
        };
        let is_left_over = |row| with(row, 0).is_left_over(&moved);
        let paused = [5, 6].map(|offset| progress(PushState::Paused, offset));
        assert_eq!(paused.map(is_left_over), [false, true]);
        let unknown = |state| StreamProgress {
            accepted_offset: None,
            ..progress(state, 0)
        };
        let unknown = [PushState::Asking, PushState::Standby].map(unknown);
        assert_eq!(unknown.map(is_left_over), [false, true]);
        let halted = progress(PushState::HaltedEpochChanged, 2);
        assert!(!is_left_over(halted.clone()));
        let other = StreamProgress {
            stream: "other".to_owned(),
            ..halted
        };
        assert!(!with(other.clone(), 1).is_left_over(&moved));
        assert!(!with(other.clone(), 0).is_left_over(&skip(4)));
        assert!(is_left_over(other));
    }

    #[test]
    fn move_is_finished_only_if_delivery_is_known_to_continue() {
        let moved = Skip {
            resume_at: Some(at(9)),
            ..skip(4)
        };
        let is_finished = |change: fn(&mut Subscription), streams_omitted| {
            let mut subscription = Subscription {
                summary: Summary {
                    pushers: Some(1),
                    lag_records: Some(0),
                    ..Summary::default()
                },
                streams: vec![progress(PushState::Waiting, 9)],
                streams_omitted,
                ..Subscription::default()
            };
            change(&mut subscription);
            subscription.has_finished_move(&moved)
        };
        assert!(is_finished(|_| {}, 0) && is_finished(|_| {}, 1));
        assert!(!is_finished(|it| it.summary.paused = true, 0));
        assert!(!is_finished(|it| it.summary.pushers = Some(0), 0));
        assert!(!is_finished(|it| it.streams.clear(), 0));
        assert!(!is_finished(|it| it.streams[0].state = None, 0));
        assert!(!is_finished(
            |it| it.streams.push(progress(PushState::Asking, 9)),
            0
        ));
        assert!(!is_finished(
            |it| it.streams.push(progress(PushState::Pushing, 4)),
            0
        ));
        assert!(!is_finished(
            |it| it.streams.push(progress(PushState::HaltedRejected, 9)),
            0
        ));
        assert!(is_finished(|it| it.summary.has_stale_stream = true, 0));
        assert!(!is_finished(|it| it.summary.has_stale_stream = true, 1));
        assert!(!is_finished(|it| it.summary.has_retrying_stream = true, 1));
        assert!(!is_finished(|it| it.summary.lag_records = None, 1));
    }

    #[test]
    fn shards_are_never_lowered() {
        let raised =
            [(0, 1), (0, 2), (4, 4), (4, 2)].map(|(old, new)| is_raise(&name(), old, new).ok());
        assert_eq!(raised, [Some(false), Some(true), Some(false), None]);
    }

    #[test]
    fn only_a_missing_position_needs_a_move() {
        let states = [
            PushState::HaltedTrimmed,
            PushState::HaltedRejected,
            PushState::HaltedShardMismatch,
        ];
        assert_eq!(
            states.map(|state| progress(state, 0).needs_move()),
            [true, false, false]
        );
    }

    #[test]
    fn only_a_fresh_lag_of_zero_is_caught_up() {
        let state = |change: fn(&mut Summary)| {
            let mut summary = Summary {
                pushers: Some(1),
                lag_records: Some(0),
                ..Summary::default()
            };
            change(&mut summary);
            summary.state()
        };
        assert_eq!(state(|_| {}), "CAUGHT_UP");
        assert_eq!(state(|it| it.lag_records = Some(1)), "DELIVERING");
        assert_eq!(state(|it| it.lag_records = None), "UNKNOWN");
        assert_eq!(state(|it| it.has_stale_stream = true), "UNKNOWN");
        assert_eq!(state(|it| it.pushers = Some(0)), "NO_PUSHER");
        assert_eq!(state(|it| it.has_retrying_stream = true), "RETRYING");
        assert_eq!(state(|it| it.paused = true), "PAUSED");
        assert_eq!(state(|it| it.is_not_ready = true), "NOT_READY");
        assert_eq!(
            state(|it| {
                it.paused = true;
                it.has_halted_stream = true;
            }),
            "HALTED"
        );
    }
}
