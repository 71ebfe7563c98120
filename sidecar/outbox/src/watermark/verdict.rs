//! Decides whether a row is new or a repeat, and raises the watermarks for the rows that are sent.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use pyramid_protocol::limits::CURSOR_OTHERS_MAX;

use super::{Slot, Watermark, Watermarks, cursor_name, several_cursor_name};
use crate::cause::{Cause, Lineage, Reason, Scope, of_shard, subscription_of};

/// What the watermarks say about a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// No row was sent for the records of its push, other than by that push.
    New,
    /// All records of its push were handled before.
    Repeat,
    /// Some records of its push may have been handled before.
    Unsure,
    /// Another database of a Broadcast subscription has handled some of the records.
    OtherDatabase,
}

/// What to do with a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Judgement {
    /// Append all rows, and store these cursors in the same append.
    Send(BTreeMap<String, String>),
    Withhold(Withholding),
}

/// The rows that must leave a batch, by their index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Withholding {
    pub(crate) repeats: Vec<usize>,
    /// This row leaves with all later rows.
    pub(crate) first_left: Option<usize>,
    /// Whether the stream stops at that row. Otherwise, the append has no room for its watermark.
    pub(crate) is_unsure: bool,
}

/// The watermarks as one database sees them, with the changes of the rows that were judged so far.
struct View<'a> {
    stored: &'a Watermarks,
    identity: &'a str,
    raised: BTreeMap<String, String>,
}

impl Watermarks {
    /// Judges one row of the database with this identity.
    pub(crate) fn verdict(&self, identity: &str, cause: &Cause) -> Verdict {
        self.view(identity).verdict(cause)
    }

    /// Judges the rows of a batch in their order. A row without a cause is always new.
    pub(crate) fn judge(&self, identity: &str, causes: &[Option<Cause>]) -> Judgement {
        let mut view = self.view(identity);
        let mut withholding = Withholding::default();
        let mut previous: Option<(&Cause, Verdict)> = None;
        for (index, cause) in causes.iter().enumerate() {
            let Some(cause) = cause else { continue };
            let known = previous.filter(|(it, _)| *it == cause);
            let verdict = known.map_or_else(|| view.verdict(cause), |(_, it)| it);
            previous = Some((cause, verdict));
            match verdict {
                Verdict::Repeat => withholding.repeats.push(index),
                Verdict::New if known.is_none() => view.raise(cause),
                Verdict::New => {}
                Verdict::Unsure | Verdict::OtherDatabase => withholding.is_unsure = true,
            }
            if withholding.is_unsure || view.raised.len() > CURSOR_OTHERS_MAX {
                withholding.first_left = Some(index);
                break;
            }
        }
        if withholding == Withholding::default() {
            Judgement::Send(view.raised)
        } else {
            Judgement::Withhold(withholding)
        }
    }

    /// Returns the cursor with which a rebuilt database continues where the other databases are.
    pub(crate) fn inherit(&self, identity: &str, cause: &Cause) -> (String, String) {
        let view = self.view(identity);
        let name = view.name(&cause.span.input, cause);
        let mut watermark = merge(cause, view.of_other_databases(cause));
        view.sender().clone_into(&mut watermark.sender);
        (name, watermark.format())
    }

    fn view<'a>(&'a self, identity: &'a str) -> View<'a> {
        View {
            stored: self,
            identity,
            raised: BTreeMap::new(),
        }
    }
}

impl View<'_> {
    fn name(&self, input: &str, cause: &Cause) -> String {
        let is_shared = cause.scope == Scope::Exclusive;
        cursor_name(input, (!is_shared).then_some(self.identity))
    }

    fn sender(&self) -> &str {
        self.identity.split('-').next().unwrap_or_default()
    }

    /// Returns the watermarks under the names of the input, with those names. In a detached copy, a former
    /// name counts only if that copy has sent under it, because the original goes on using its name.
    fn own<'c>(&self, cause: &'c Cause) -> (Vec<&'c str>, Vec<Watermark>) {
        let find = |input: &'c str| {
            let name = self.name(input, cause);
            let watermark = parse(
                self.raised
                    .get(&name)
                    .or_else(|| self.stored.0.get(&name))?,
            );
            (input == cause.span.input || !cause.is_detached || watermark.sender == self.sender())
                .then_some((input, watermark))
        };
        cause.inputs().filter_map(find).unzip()
    }

    fn of_other_databases(&self, cause: &Cause) -> Vec<Watermark> {
        let cursors = self.stored.cursors();
        let counts = |name: &str| name == cause.span.input || !cause.is_detached;
        let others =
            cursors.filter(|(_, input, _)| counts(input) && cause.inputs().any(|it| it == *input));
        others.map(|(.., value)| parse(value)).collect()
    }

    fn verdict(&self, cause: &Cause) -> Verdict {
        if cause.released.is_some() {
            return Verdict::New;
        }
        let (_, own) = self.own(cause);
        let has_several = |input| {
            let name = several_cursor_name(subscription_of(input));
            self.stored.0.contains_key(&name)
        };
        let own = merge(cause, own);
        let has_sent = of_shard(&own.slots, cause.span.shard).any(|it| it.next > 0);
        if cause.scope != Scope::Broadcast || has_sent || cause.inputs().any(has_several) {
            return compare(&own, cause);
        }
        match compare(&merge(cause, self.of_other_databases(cause)), cause) {
            Verdict::New => Verdict::New,
            Verdict::Repeat | Verdict::Unsure | Verdict::OtherDatabase => Verdict::OtherDatabase,
        }
    }

    /// Counts a row as sent.
    fn raise(&mut self, cause: &Cause) {
        let span = &cause.span;
        let (inputs, own) = self.own(cause);
        // A row that was released long after its push must not take the watermark back to its epoch.
        let is_late = cause.released.is_some_and(|it| it != Reason::Unsure);
        if is_late && own.iter().any(|it| it.lineage != span.lineage) {
            return;
        }
        let mut watermark = merge(cause, own);
        // Only a person can have let this row pass a watermark of an unrelated stream.
        let unknown = watermark
            .slots
            .iter_mut()
            .filter(|it| it.next == Slot::UNKNOWN.next);
        unknown.for_each(|it| *it = Slot::default());
        for slot in of_shard(&mut watermark.slots, span.shard) {
            // The slot was unknown after a recovery, and a person has said that this push is new.
            if cause.released == Some(Reason::Unsure) && slot.done == 0 {
                slot.next = 0;
            }
            let done = if cause.is_last { span.end } else { span.start };
            slot.done = slot.done.max(done);
            if span.end >= slot.next || (slot.push == Some(cause.push) && cause.is_last) {
                slot.next = span.end.max(slot.done);
                slot.push = Some(cause.push);
            }
        }
        // A restore can bring a former name back, so those names get the watermark too.
        let stream_of = |input: &str| input.split_once(':').map(|(_, it)| it.to_owned());
        self.sender().clone_into(&mut watermark.sender);
        let value = watermark.format();
        let inputs = inputs
            .into_iter()
            .filter(|it| stream_of(it) == stream_of(&span.input));
        for input in inputs.rev().take(NAMES_MAX).chain([span.input.as_str()]) {
            self.raised.insert(self.name(input, cause), value.clone());
        }
    }
}

/// The number of an input's latest names under which its watermark is stored.
const NAMES_MAX: usize = 4;

/// A value that a person has damaged could have meant anything.
fn parse(value: &str) -> Watermark {
    Watermark::parse(value).unwrap_or_else(|| Watermark::filled(Lineage::default(), Slot::UNKNOWN))
}

/// Returns the highest of the watermarks, in the offsets of the cause.
fn merge(cause: &Cause, watermarks: Vec<Watermark>) -> Watermark {
    let lineage = cause.span.lineage;
    let empty = Watermark::filled(lineage, Slot::default());
    // One of an input's names may still have a watermark from before the stream was replaced.
    let has_current = watermarks.iter().any(|it| it.lineage == lineage);
    let is_outdated = |it: &Watermark| has_current && it.lineage.stream_id != lineage.stream_id;
    let watermarks = watermarks.into_iter().filter(|it| !is_outdated(it));
    watermarks.fold(empty, |merged, it| {
        merged.merge(&it.translate(lineage, &cause.links))
    })
}

fn compare(watermark: &Watermark, cause: &Cause) -> Verdict {
    let span = &cause.span;
    let slots = || of_shard(&watermark.slots, span.shard);
    if slots().all(|it| span.start >= it.next || it.push == Some(cause.push)) {
        Verdict::New
    } else if slots().all(|it| span.end <= it.done) {
        Verdict::Repeat
    } else {
        Verdict::Unsure
    }
}
