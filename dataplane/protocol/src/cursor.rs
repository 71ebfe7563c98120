//! The rules for producer cursors: named values that an append compares and stores together
//! with its records.
//!
//! The Writer interprets no values, and only the names of [outboxes](crate::outbox). A relay stores
//! each of its positions under its [`position_name`](crate::shard::position_name).

use prost::Message as _;

use crate::limits::{CURSOR_NAME_BYTES_MAX, CURSOR_OTHERS_MAX, CURSOR_VALUE_BYTES_MAX};
use crate::outbox::is_watermark;
use crate::pb::v1::{AppendRequest, CursorUpdate, Reason, Refusal};

impl CursorUpdate {
    /// Returns whether the update only compares the cursor, and writes nothing.
    #[must_use]
    pub fn is_check(&self) -> bool {
        self.next == self.base
    }

    /// Checks the limits of the update, and whether its append may have records.
    ///
    /// # Errors
    ///
    /// Returns `INVALID` for the first violation.
    pub fn validate(&self, has_records: bool) -> Result<(), Refusal> {
        validate_name(&self.name)?;
        if !self.base.is_empty() {
            validate_text("the cursor's base", &self.base, CURSOR_VALUE_BYTES_MAX)?;
        }
        if self.is_check() {
            if has_records || !self.others.is_empty() {
                return Err(invalid(
                    "the cursor's next value is missing or equals its base, so a resent append would \
                     be written twice; send a new next value",
                ));
            }
            return Ok(());
        }
        validate_text(
            "the cursor's next value",
            &self.next,
            CURSOR_VALUE_BYTES_MAX,
        )?;
        if self.others.len() > CURSOR_OTHERS_MAX {
            return Err(invalid(format!(
                "an append may store at most {CURSOR_OTHERS_MAX} other cursors"
            )));
        }
        if has_records && !self.others.keys().all(|it| is_watermark(it)) {
            return Err(invalid(
                "an append that stores other cursors must have no records, unless they are the \
                 watermarks of an outbox",
            ));
        }
        if self.others.contains_key(&self.name) {
            return Err(invalid(
                "the other cursors must not include the cursor itself",
            ));
        }
        for (name, value) in &self.others {
            validate_name(name)?;
            validate_value(value)?;
        }
        Ok(())
    }
}

/// Returns the name of a cursor without its suffix `#INDEX/COUNT`, if it has one.
#[must_use]
pub fn without_shard(name: &str) -> &str {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_digit());
    let is_shard = |text: &str| {
        text.split_once('/')
            .is_some_and(|(i, n)| is_number(i) && is_number(n))
    };
    name.rsplit_once('#')
        .filter(|(_, shard)| is_shard(shard))
        .map_or(name, |(root, _)| root)
}

impl AppendRequest {
    /// Returns the bytes of the plain records and the cursor, which count against the limits on
    /// bytes in flight.
    #[must_use]
    pub fn payload_len(&self) -> usize {
        self.records_len() + self.cursor.as_ref().map_or(0, CursorUpdate::encoded_len)
    }
}

/// Checks the name of a cursor.
///
/// # Errors
///
/// Returns `INVALID` if it is empty, is too long or has a control character.
pub fn validate_name(name: &str) -> Result<(), Refusal> {
    validate_text("a cursor's name", name, CURSOR_NAME_BYTES_MAX)
}

/// Checks a value that a cursor is to store.
///
/// # Errors
///
/// Returns `INVALID` if it is empty, is too long or has a control character.
pub fn validate_value(value: &str) -> Result<(), Refusal> {
    validate_text("a cursor's value", value, CURSOR_VALUE_BYTES_MAX)
}

fn validate_text(what: &str, text: &str, bytes_max: usize) -> Result<(), Refusal> {
    let len = text.len();
    if !(1..=bytes_max).contains(&len) {
        return Err(invalid(format!(
            "{what} has {len} bytes, but must have 1 to {bytes_max}"
        )));
    }
    if text.contains(char::is_control) {
        return Err(invalid(format!(
            "{what} must not contain control characters"
        )));
    }
    Ok(())
}

fn invalid(message: impl Into<String>) -> Refusal {
    Refusal::new(Reason::Invalid, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(name: &str, base: &str, next: &str) -> CursorUpdate {
        let name = name.to_owned();
        let base = base.to_owned();
        let next = next.to_owned();
        CursorUpdate {
            name,
            base,
            next,
            ..CursorUpdate::default()
        }
    }

    fn with_other(name: &str, value: &str) -> CursorUpdate {
        CursorUpdate {
            others: [(name.into(), value.into())].into(),
            ..update("c", "1", "2")
        }
    }

    #[test]
    fn each_limit_holds_at_its_edge() {
        for excess in [0, 1] {
            let name = "n".repeat(CURSOR_NAME_BYTES_MAX + excess);
            let value = "v".repeat(CURSOR_VALUE_BYTES_MAX + excess);
            let others = (0..CURSOR_OTHERS_MAX + excess).map(|it| (it.to_string(), "1".into()));
            for update in [
                update(&name, "", "1"),
                update("c", &value, "1"),
                update("c", "", &value),
                update("c", &value, &value),
                with_other(&name, "1"),
                with_other("d", &value),
                CursorUpdate {
                    others: others.collect(),
                    ..update("c", "1", "2")
                },
            ] {
                assert_eq!(update.validate(false).is_ok(), excess == 0, "{update:?}");
            }
        }
    }

    #[test]
    fn only_a_move_with_at_most_watermarks_may_have_records() {
        for (update, expected) in [
            (update("c", "", "1"), [true, true]),
            (update("c", "1", "2"), [true, true]),
            (update("c", "", ""), [true, false]),
            (update("c", "1", "1"), [true, false]),
            (with_other("d", "1"), [true, false]),
            (with_other("outbox-sent-a:b", "1"), [true, true]),
            (with_other("outbox-sent-a:b", ""), [false, false]),
            (with_other("outbox-paused", "1"), [true, false]),
            (
                CursorUpdate {
                    others: ["outbox-sent-a:b", "d"]
                        .map(|it| (it.into(), "1".into()))
                        .into(),
                    ..update("c", "1", "2")
                },
                [true, false],
            ),
            (
                CursorUpdate {
                    next: "1".into(),
                    ..with_other("d", "1")
                },
                [false, false],
            ),
            (with_other("c", "1"), [false, false]),
            (with_other("d", ""), [false, false]),
            (update("c", "1", ""), [false, false]),
            (update("", "", "1"), [false, false]),
            (update("c\n", "", "1"), [false, false]),
            (update("c", "", "\u{9b}"), [false, false]),
        ] {
            let is_valid = [false, true].map(|has_records| update.validate(has_records).is_ok());
            assert_eq!(is_valid, expected, "{update:?}");
        }
    }
}
