//! [`ErasedKeys`]: keeps an import of salvaged records from bringing back an erased person.
//!
//! The export may be older than the erasure, or come from a volume or a bucket that does not know it.

use anyhow::Context;
use bytes::Bytes;
use pyramid_client::Client;
use pyramid_protocol::pb::v1 as pb;

use crate::output::{pluralize, print_notice};

/// So many of the longest keys fit into a request.
const KEYS_PER_CALL_MAX: usize = 400;

/// Asks the Writer which keys a stream has erased.
#[derive(Clone, Debug)]
pub(crate) struct ErasedKeys {
    client: Client,
    request: pb::CheckErasureRequest,
    has_known_keys: bool,
    has_forgotten_erasures: bool,
    erased_count: u64,
}

impl ErasedKeys {
    /// Returns `None` if the stream has no erased key, and has forgotten no erasure.
    pub(crate) fn of(client: &Client, stream: &pb::StreamInfo) -> Option<Self> {
        let request = pb::CheckErasureRequest {
            stream: stream.name.clone(),
            end: Some(pb::Position {
                stream_id: stream.stream_id,
                epoch: stream.epoch,
                offset: stream.next_offset,
            }),
            ..Default::default()
        };
        (stream.has_erased_keys || stream.has_forgotten_erasures).then(|| Self {
            client: client.clone(),
            request,
            has_known_keys: stream.has_erased_keys,
            has_forgotten_erasures: stream.has_forgotten_erasures,
            erased_count: 0,
        })
    }

    /// Returns whether each record must become a placeholder, given its key and whether it is a deletion
    /// event. Every erasure of the key counts, because the offsets of two histories do not show whether
    /// the record or the erasure came first.
    pub(super) async fn select(&mut self, records: &[(Bytes, bool)]) -> anyhow::Result<Vec<bool>> {
        if !self.has_known_keys {
            return Ok(vec![false; records.len()]);
        }
        let mut selected = Vec::new();
        for records in records.chunks(KEYS_PER_CALL_MAX) {
            let request = pb::CheckErasureRequest {
                keys: records.iter().map(|it| it.0.clone()).collect(),
                ..self.request.clone()
            };
            let response = self.client.check_erasure(request).await.context(
                "the stream has erased keys, which the import must leave out; that needs the \
                 permissions to erase and to read, so add your account to its erasers",
            )?;
            let answers = response
                .was_erased
                .into_iter()
                .zip(response.was_event_erased);
            for ((_, is_event), (was_erased, was_event_erased)) in records.iter().zip(answers) {
                let is_erased = if *is_event {
                    was_event_erased
                } else {
                    was_erased
                };
                self.erased_count += u64::from(is_erased);
                selected.push(is_erased);
            }
        }
        Ok(selected)
    }

    /// Prints what the import has left out, and what it could not check. Only a salvage, which is an
    /// export of the same stream, is checked.
    pub(super) fn report(&self, is_salvage: bool) {
        if self.erased_count > 0 {
            let records = pluralize(self.erased_count, "record");
            print_notice(&format!(
                "imported {records} of erased keys as placeholders"
            ));
        }
        let cause = match (is_salvage, self.has_forgotten_erasures) {
            (true, false) => return,
            (true, true) => "the Writer has forgotten erasures whose offsets are trimmed",
            (false, _) => "it checks only an export of the same stream for erased keys",
        };
        print_notice(&format!(
            "warning: the import may bring erased records back, because {cause}; repeat the \
             erasures of {} afterwards",
            self.request.stream
        ));
    }
}
