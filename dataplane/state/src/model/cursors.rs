//! The model of a stream's cursors. The unit tests cover their limits.

use std::collections::BTreeMap;

use pyramid_protocol::pb::stored::v1 as stored;
use stored::change_cursors::Change;

use crate::{ControlOutcome, ControlRefusal, CursorRefusal, ProducerCursor};

#[derive(Clone, Default)]
pub(crate) struct ModelCursors {
    pub(super) by_name: BTreeMap<String, ProducerCursor>,
    pub(super) has_lost: bool,
}

impl ModelCursors {
    pub(super) fn value(&self, name: &str) -> String {
        self.by_name
            .get(name)
            .map(|cursor| cursor.value.clone())
            .unwrap_or_default()
    }

    pub(super) fn apply_move(
        &mut self,
        update: &stored::CursorMove,
        time_ms: u64,
        epoch: u64,
    ) -> Result<(), CursorRefusal> {
        if update.next == update.base {
            return Err(CursorRefusal::Invalid);
        }
        let mut values = vec![(&update.name, &update.next)];
        values.extend(
            update
                .others
                .iter()
                .map(|other| (&other.name, &other.value)),
        );
        for cursor in values
            .iter()
            .filter_map(|(name, _)| self.by_name.get(*name))
        {
            // After a recovery, the scheme and the trust domain do not count.
            let skipped = if cursor.epoch == epoch { 0 } else { 3 };
            let [owner, caller] =
                [&cursor.owner, &update.identity].map(|it| it.split('/').skip(skipped));
            if !cursor.owner.is_empty() && !owner.eq(caller) {
                return Err(CursorRefusal::OtherOwner);
            }
        }
        if self.value(&update.name) != update.base {
            return Err(CursorRefusal::WrongValue);
        }
        if self.has_lost && !self.by_name.contains_key(&update.name) {
            return Err(CursorRefusal::Lost);
        }
        for (name, value) in values {
            let value = value.clone();
            let owner = update.identity.clone();
            self.by_name.insert(
                name.clone(),
                ProducerCursor {
                    value,
                    owner,
                    time_ms,
                    epoch,
                },
            );
        }
        Ok(())
    }

    pub(super) fn change(
        &mut self,
        change: &Change,
        time_ms: u64,
        epoch: u64,
    ) -> Result<ControlOutcome, ControlRefusal> {
        let count = match change {
            Change::Put(put) if put.value.is_none() && !self.by_name.contains_key(&put.name) => {
                return Err(ControlRefusal::NoCursor);
            }
            Change::Put(put) => {
                let new = ProducerCursor {
                    value: String::new(),
                    owner: String::new(),
                    time_ms,
                    epoch,
                };
                let cursor = self.by_name.entry(put.name.clone()).or_insert(new);
                cursor.time_ms = time_ms;
                if let Some(value) = &put.value {
                    cursor.value.clone_from(value);
                }
                if let Some(owner) = &put.owner {
                    cursor.owner = owner.clone();
                    cursor.epoch = epoch;
                }
                1
            }
            Change::Remove(parent) => {
                let before = self.by_name.len();
                let shards = format!("{parent}#");
                self.by_name
                    .retain(|name, _| name != parent && !name.starts_with(&shards));
                (before - self.by_name.len()) as u64
            }
            Change::AllowNew(_) => {
                self.has_lost = false;
                0
            }
        };
        Ok(ControlOutcome::CursorsChanged { count })
    }
}
