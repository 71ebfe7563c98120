//! [`Coverage`]: the input records for which rows are withheld, and how a record's cause relates to
//! them. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::cause::{Cause, SLOT_COUNT, Span, of_shard};

/// How a record relates to the withheld rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Relation {
    /// It was published for earlier records of the same input, or for another shard.
    Older,
    /// It was published for later records, for another input, or without a cause.
    Unrelated,
    /// Its push lies within the pushes whose rows are repeats.
    Repeated,
    /// Its push lies within the pushes that the pusher is unsure of.
    Unsure,
    /// Its push overlaps those pushes only in part, or is from another stream with the same name.
    Partial,
    /// It has no cause, and precedes all records that have one. A released pusher may have sent it for
    /// the same records.
    Early,
}

/// The offsets for one slot, from the first covered one to the last.
type Hull = Option<Range<u64>>;

/// The first offset of a push, and its id.
type PushStart = (u64, u32);

/// The first name of an input, its stream's id, and one epoch or all of them.
type Scope = (String, u64, Option<u64>);

/// The covered offsets of one input in one stream id.
#[derive(Debug)]
struct Input {
    names: BTreeSet<String>,
    stream_id: u64,
    repeated: Vec<Hull>,
    unsure: Vec<Hull>,
    /// The slots for which [`Coverage::pass`] has seen no older record yet.
    unbounded: Vec<bool>,
}

#[derive(Debug, Default)]
pub(super) struct Coverage {
    /// The inputs, by their first name and their stream's id.
    inputs: BTreeMap<(String, u64), Input>,
    /// The lowest start of the later rows in each slot, with its push.
    starts: BTreeMap<Scope, Vec<Option<PushStart>>>,
}

impl Coverage {
    /// Returns whether the handler has gone back to before this row's push, and has published again
    /// from there. The rows must be passed from the last one backwards.
    ///
    /// Another epoch can have other records at the same offsets, so its rows only supersede a repeat.
    pub(super) fn is_superseded(&mut self, cause: &Cause, is_repeat: bool) -> bool {
        let in_epoch = self.pass_start(cause, Some(cause.span.lineage.epoch));
        let in_stream = self.pass_start(cause, None);
        in_epoch || in_stream && is_repeat
    }

    /// Notes where a row's push starts. Returns whether another, later push starts at or before that.
    fn pass_start(&mut self, cause: &Cause, epoch: Option<u64>) -> bool {
        let span = &cause.span;
        let scope = (first_name(cause), span.lineage.stream_id, epoch);
        let starts = self.starts.entry(scope);
        let starts = starts.or_insert_with(|| vec![None; SLOT_COUNT]);
        let mut is_superseded = span.start < span.end;
        for later in of_shard(starts.iter_mut(), span.shard) {
            is_superseded &= later.is_some_and(|(at, push)| at <= span.start && push != cause.push);
            if later.is_none_or(|(at, _)| span.start < at) {
                *later = Some((span.start, cause.push));
            }
        }
        is_superseded
    }

    pub(super) fn add(&mut self, cause: &Cause, is_unsure: bool) {
        let span = &cause.span;
        let stream_id = span.lineage.stream_id;
        let input = self.inputs.entry((first_name(cause), stream_id));
        let input = input.or_insert_with(|| Input {
            names: BTreeSet::new(),
            stream_id,
            repeated: vec![None; SLOT_COUNT],
            unsure: vec![None; SLOT_COUNT],
            unbounded: vec![false; SLOT_COUNT],
        });
        input.names.extend(cause.inputs().map(str::to_owned));
        let hulls = if is_unsure {
            &mut input.unsure
        } else {
            &mut input.repeated
        };
        for hull in of_shard(hulls.iter_mut(), span.shard) {
            let hull = hull.get_or_insert(span.start..span.end);
            *hull = hull.start.min(span.start)..hull.end.max(span.end);
        }
        of_shard(&mut input.unbounded, span.shard).for_each(|it| *it = true);
    }

    /// Notes a record of the stream, so that [`Self::is_bounded`] can tell how far back to read.
    pub(super) fn pass(&mut self, span: &Span) {
        for input in self.inputs.values_mut().filter(|it| it.is_of(span)) {
            let hulls = input.repeated.iter().zip(&input.unsure);
            for ((repeated, unsure), unbounded) in
                of_shard(hulls.zip(&mut input.unbounded), span.shard)
            {
                *unbounded &= [repeated, unsure]
                    .into_iter()
                    .flatten()
                    .any(|it| it.start < span.end);
            }
        }
    }

    /// Returns whether each covered slot has a passed record that is older than all of its rows.
    pub(super) fn is_bounded(&self) -> bool {
        self.inputs.values().all(|it| !it.unbounded.contains(&true))
    }

    /// Returns whether rows are withheld for records before those of this span.
    pub(super) fn starts_before(&self, span: &Span) -> bool {
        let inputs = self.inputs.values().filter(|it| it.is_of(span));
        let mut hulls = inputs.flat_map(|it| it.repeated.iter().chain(&it.unsure).flatten());
        hulls.any(|it| it.start < span.start)
    }

    /// Returns the relation of a record with this cause, or `None` if no row is of its input.
    pub(super) fn relation(&self, span: &Span) -> Option<Relation> {
        let mut named = self
            .inputs
            .values()
            .filter(|it| it.names.contains(&span.input))
            .peekable();
        named.peek()?;
        let Some(input) = named.find(|it| it.is_of(span)) else {
            return Some(Relation::Partial);
        };
        let overlaps = |it: &Range<u64>| it.start < span.end && span.start < it.end;
        let contains = |it: &Range<u64>| it.start <= span.start && span.end <= it.end;
        for (hulls, relation) in [
            (&input.unsure, Relation::Unsure),
            (&input.repeated, Relation::Repeated),
        ] {
            let hulls = || of_shard(hulls, span.shard);
            if hulls().all(|it| it.as_ref().is_some_and(contains)) {
                return Some(relation);
            } else if hulls().flatten().any(overlaps) {
                return Some(Relation::Partial);
            }
        }
        let hulls =
            of_shard(&input.repeated, span.shard).chain(of_shard(&input.unsure, span.shard));
        Some(match hulls.flatten().all(|it| span.end <= it.start) {
            true => Relation::Older,
            false => Relation::Unrelated,
        })
    }
}

impl Input {
    fn is_of(&self, span: &Span) -> bool {
        self.stream_id == span.lineage.stream_id && self.names.contains(&span.input)
    }
}

fn first_name(cause: &Cause) -> String {
    cause.inputs().next().unwrap_or_default().to_owned()
}
