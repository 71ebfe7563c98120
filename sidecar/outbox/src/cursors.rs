//! Interprets the cursors of a stream: the outbox's position, a pause, and the cursors that earlier
//! identities have left behind. This module performs no I/O.

use pyramid_protocol::limits::CURSORS_PER_STREAM_MAX;
use pyramid_protocol::outbox::{
    CURSOR_PREFIX, PAUSE_CURSOR, erasure_cursor_name, is_outbox_cursor, is_watermark,
};
use pyramid_protocol::pb::v1::Cursor;

use crate::batch;

/// If a stream has this many cursors, a new identity removes the cursor of an old identity.
const CURSORS_KEPT_MAX: usize = CURSORS_PER_STREAM_MAX / 2;

/// Returns the value of a cursor. As in the Writer's protocol, it is empty if the cursor is missing.
pub(crate) fn value_of(cursors: &[Cursor], name: &str) -> String {
    let cursor = cursors.iter().find(|it| it.name == name);
    cursor.map(|it| it.value.clone()).unwrap_or_default()
}

/// Whether a stream is paused. Only an administrator ends a pause. If a recovery of the Writer
/// loses the pause, the pusher restores it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Pause {
    #[default]
    Off,
    /// The pause's cursor had this value in this epoch.
    On { value: String, epoch: u64 },
    /// A recovery has lost the pause's cursor, which the pusher must set to this value again.
    Lost { value: String, epoch: u64 },
}

impl Pause {
    /// Updates the state from the cursors that were listed between two reads of the Writer's epoch.
    /// If the pause's cursor is missing in a new epoch, a recovery may have lost it, so the pause
    /// stays.
    pub(crate) fn update(&mut self, epoch_before: u64, cursors: &[Cursor], epoch_after: u64) {
        let value = value_of(cursors, PAUSE_CURSOR);
        *self = match std::mem::take(self) {
            _ if !value.is_empty() => Self::On {
                value,
                epoch: epoch_before,
            },
            Self::On { value, epoch } | Self::Lost { value, epoch } if epoch != epoch_after => {
                Self::Lost { value, epoch }
            }
            Self::Off | Self::On { .. } | Self::Lost { .. } => Self::Off,
        };
    }
}

/// Returns the candidates from which a new identity should remove one cursor, best first, with at
/// most one candidate for each owner.
///
/// Each reset of a test's database leaves a cursor behind. But an old cursor may also belong to an
/// idle database, which would stop sending without its cursor. So the candidates are the half of
/// the cursors that has not moved for the longest time, with the shortest chain first.
pub(crate) fn removable(cursors: &[Cursor]) -> Vec<&Cursor> {
    if cursors.len() < CURSORS_KEPT_MAX {
        return Vec::new();
    }
    let is_of_outbox =
        |it: &&Cursor| is_outbox_cursor(&it.name) && batch::number(&it.value).is_some();
    let mut old: Vec<_> = cursors.iter().filter(is_of_outbox).collect();
    old.sort_by_key(|it| it.time_ms);
    old.truncate(old.len() / 2);
    old.sort_by_key(|it| batch::number(&it.value));
    let mut owners = std::collections::BTreeSet::new();
    old.retain(|it| owners.insert(&it.owner));
    old
}

/// Returns the name of the cursor in which the database with this cursor acknowledges erasures.
pub(crate) fn erasure_cursor_of(cursor_name: &str) -> String {
    erasure_cursor_name(cursor_name.strip_prefix(CURSOR_PREFIX).unwrap_or_default())
}

/// Returns the other cursors that only the database with this cursor has used.
pub(crate) fn companions_of<'a>(
    cursors: &'a [Cursor],
    cursor_name: &'a str,
) -> impl Iterator<Item = &'a Cursor> {
    let identity = cursor_name.strip_prefix(CURSOR_PREFIX);
    let erasure_cursor = erasure_cursor_of(cursor_name);
    cursors.iter().filter(move |it| {
        let owner = it.name.split_once('#').filter(|_| is_watermark(&it.name));
        it.name == erasure_cursor || owner.is_some_and(|(_, it)| Some(it) == identity)
    })
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::outbox::cursor_name;

    use super::*;
    use crate::batch::tests::uuid;

    #[test]
    fn pause_ends_only_within_its_epoch() {
        let paused = [Cursor {
            name: PAUSE_CURSOR.to_owned(),
            value: "dump".to_owned(),
            ..Cursor::default()
        }];
        let value = || "dump".to_owned();
        let on = |epoch| Pause::On {
            value: value(),
            epoch,
        };
        let lost = |epoch| Pause::Lost {
            value: value(),
            epoch,
        };
        let mut pause = Pause::Off;
        for (before, cursors, after, expected) in [
            (1, &[][..], 2, Pause::Off),
            (2, &paused, 3, on(2)),
            (3, &[], 3, lost(2)),
            (3, &[], 3, lost(2)),
            (3, &paused, 3, on(3)),
            (3, &[], 3, Pause::Off),
        ] {
            pause.update(before, cursors, after);
            assert_eq!(pause, expected);
        }
    }

    #[test]
    fn old_short_chain_is_removed_only_from_a_crowded_stream() {
        let cursor = |index: usize| Cursor {
            name: cursor_name(&uuid(index)),
            value: format!("5:{}", uuid(index)),
            owner: "shop".to_owned(),
            time_ms: index as u64,
        };
        let mut cursors: Vec<_> = (0..CURSORS_KEPT_MAX).map(cursor).collect();
        cursors[0].name = "relay".to_owned();
        cursors[1].value = format!("9000:{}", uuid(1));
        cursors[7].owner = "billing".to_owned();
        cursors[CURSORS_KEPT_MAX - 1].value = format!("1:{}", uuid(1));
        assert_eq!(removable(&cursors), [&cursors[2], &cursors[7]]);
        assert!(removable(&cursors[1..]).is_empty());
    }
}
