//! Checks that the recorded addresses of a replica lead to it.
//!
//! **The Raft address** keeps a copy of a replica's volume from leading the original's peers.
//! A copy has the original's node id and disk id, and knows the addresses of its peers. With their
//! votes it could replace entries that the original has acknowledged. Only the Raft address tells
//! the two apart, so a replica campaigns only after a call to its recorded address has reached its
//! own process. It votes and follows without that check, because those calls go to that address.
//!
//! **The Writer address** is called again and again on a new connection, because the Raft connections
//! outlive a certificate, a listener and a DNS record. A failure is a fault only if no peer gets
//! through either, and if some replica has shown that the network allows such calls at all.

use std::pin::pin;

use futures::future::join_all;
use futures::{StreamExt, stream};
use pyramid_protocol::pb::stored::v1::Node;
use pyramid_protocol::pb::v1::FaultKind;
use tokio::time::{Instant, sleep};

use crate::log::raft::{Consensus, RaftTiming};

/// The maximum number of concurrent calls. A call to a stale DNS record may hang, and must not delay
/// the next one.
const CALLS_MAX: usize = 64;

/// A replica calls its Writer address once in this many of the longest election timeout: every 2 s by
/// default.
const WRITER_CALL_TIMEOUTS: u32 = 2;

/// After this many failed calls in a row, a follower announces a fault.
const FOLLOWER_FAILURES_MAX: u32 = 2;

/// The same for the leader. It is higher, so that the leader already knows of a fault that all
/// replicas have. It then stays, and its clients keep their connections.
const LEADER_FAILURES_MAX: u32 = 5;

impl Consensus {
    /// Announces a fault while clients cannot reach this replica. Never returns.
    pub(crate) async fn watch_writer_address(self) {
        let mut failures = 0_u32;
        loop {
            sleep(self.shared.timing.election_max * WRITER_CALL_TIMEOUTS).await;
            let Some(node) = self
                .shared
                .peers
                .own_node()
                .filter(|_| self.is_replicated())
            else {
                failures = 0;
                self.set_fault(FaultKind::WriterAddress, None);
                continue;
            };
            let Err(error) = Box::pin(self.check_writer_address(&node)).await else {
                failures = 0;
                self.update_report(|report| report.writer_address_confirmed = true);
                self.set_fault(FaultKind::WriterAddress, None);
                continue;
            };
            failures = failures.saturating_add(1);
            let is_leader = self.leader_term().is_some();
            let limit = if is_leader {
                LEADER_FAILURES_MAX
            } else {
                FOLLOWER_FAILURES_MAX
            };
            let can_work = self.report().writer_address_confirmed
                || self
                    .peers()
                    .iter()
                    .any(|peer| peer.report.writer_address_confirmed);
            if failures >= limit && can_work {
                // The rest of the error is advice for a client.
                let cause = error.split(';').next().unwrap_or_default();
                let fault = format!(
                    "clients cannot reach it at {} ({cause}); check its certificate, its --listen \
                     and its DNS record",
                    node.writer_address
                );
                self.set_fault(FaultKind::WriterAddress, Some(fault));
            }
        }
    }

    /// Succeeds if this replica or any peer reaches the Writer address of `own`. Some networks do not
    /// let a host call its own address.
    async fn check_writer_address(&self, own: &Node) -> Result<(), String> {
        let clients = &self.shared.clients;
        let members = self.members();
        let Err(error) = clients.call_writer_address(own).await else {
            return Ok(());
        };
        let mut calls = Vec::new();
        for node in members.nodes.values() {
            if node.id != own.id {
                calls.push(clients.ping_with(node, true));
            }
        }
        if join_all(calls).await.iter().any(Result::is_ok) {
            Ok(())
        } else {
            Err(error)
        }
    }

    /// Calls this replica's recorded Raft address until a call reaches this process, and announces a
    /// fault if that takes longer than an election.
    pub(super) async fn confirm_address(self) {
        let peers = &self.shared.peers;
        let clients = &self.shared.clients;
        let RaftTiming {
            heartbeat,
            election_min,
            election_max,
        } = self.shared.timing;
        while !self.is_replicated() {
            sleep(election_min).await;
        }
        let retries = stream::repeat(()).then(|()| sleep(heartbeat));
        let calls = stream::iter([()]).chain(retries).map(|()| async {
            let node = peers.own_node()?;
            let started = Instant::now();
            clients.reconnect(node.id);
            Some((clients.ping(&node).await, node.raft_address, started))
        });
        let mut calls = pin!(calls.buffer_unordered(CALLS_MAX));
        let mut failing_since = None;
        while let Some(call) = calls.next().await {
            let Some((result, address, started)) = call else {
                continue;
            };
            let Err(error) = result else { break };
            if failing_since.get_or_insert(started).elapsed() >= election_max {
                let fault = format!(
                    "its Raft address {address} does not lead to it ({error}); if it has moved, \
                     run `pyramid replica set-address`; if its volume is a copy, stop it"
                );
                self.set_fault(FaultKind::Address, Some(fault));
            }
        }
        peers.set_address_confirmed();
        self.set_fault(FaultKind::Address, None);
    }
}
