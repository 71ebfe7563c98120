//! What the bucket shows about the work that is left after a recovery. This only reads.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use pyramid_protocol::limits::TEMPORARY_PRODUCER_PREFIX;
use pyramid_state::is_ended;

use super::report::AbandonedEpoch;
use super::types::Error;
use super::{Recovery, abandoned};
use crate::objects::receipts::{self, HandInReceipt};

/// The result of [`Recovery::aftermath`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Aftermath {
    /// The names of all subscriptions. Only a running Writer knows which of them are halted.
    pub subscriptions: Vec<String>,
    /// The stream and the name of each lasting producer that has not started again.
    pub ended_producers: Vec<(String, String)>,
    /// The Writers of the earlier epochs, oldest first.
    pub replaced_writers: Vec<ReplacedWriter>,
    pub abandoned: Vec<AbandonedEpoch>,
}

/// How far the replicas of an earlier epoch have handed in their records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplacedWriter {
    pub epoch: u64,
    pub is_discarded: bool,
    /// The number of voters that have handed in.
    pub receipt_count: u64,
    /// The number of all voters, unless none has handed in.
    pub voter_count: Option<u64>,
}

impl ReplacedWriter {
    fn new(epoch: u64, is_discarded: bool, receipts: &[HandInReceipt]) -> Self {
        let own = receipts.iter().filter(|it| it.epoch == epoch);
        let nodes: BTreeSet<_> = own.clone().map(|it| it.node_id).collect();
        Self {
            epoch,
            is_discarded,
            receipt_count: nodes.len() as u64,
            // A replica that lagged may have missed a change of the members.
            voter_count: own.max_by_key(|it| it.log_end).map(|it| it.voter_count),
        }
    }

    /// Returns whether a majority has handed in, one of which had each acknowledged record.
    #[must_use]
    pub fn has_handed_in(&self) -> bool {
        self.voter_count
            .is_some_and(|voters| 2 * self.receipt_count > voters)
    }
}

impl Recovery {
    /// Returns what the recoveries of this history have left to do. It lists all chunks.
    ///
    /// # Errors
    ///
    /// Fails if the object store does.
    pub fn aftermath(&self) -> BoxFuture<'_, Result<Aftermath, Error>> {
        Box::pin(async move {
            let state = self.state();
            // A receipt follows its records, so in this order none of those is missed.
            let listed = receipts::list(&self.scanner.chunks).await;
            let listed = listed.map_err(Error::Store)?;
            let abandoned = Box::pin(abandoned::find_all(&self.scanner, state)).await?;
            let mut ended_producers = Vec::new();
            for stream in state.streams_by_name("", None) {
                for (id, producer) in stream.producers.iter() {
                    if is_ended(id, state.epoch())
                        && !producer.name.starts_with(TEMPORARY_PRODUCER_PREFIX)
                    {
                        ended_producers.push((stream.name.to_string(), producer.name.clone()));
                    }
                }
            }
            let ancestors = state.lineage().filter(|it| *it != state.epoch());
            Ok(Aftermath {
                subscriptions: state.subscriptions("").map(|it| it.name.clone()).collect(),
                ended_producers,
                replaced_writers: ancestors
                    .map(|epoch| ReplacedWriter::new(epoch, state.is_discarded(epoch), &listed))
                    .collect(),
                abandoned,
            })
        })
    }
}
