//! Scripted sequences of faults that random seeds rarely produce. Most of them reproduce former
//! openraft bugs, and the others catch a planted bug. The [observer](super::observer) checks its
//! invariants throughout.
//!
//! All times are simulated, so the limits do not depend on the speed of the machine.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pyramid_protocol::LogId;
use pyramid_protocol::pb::stored::v1::SetTime;
use pyramid_protocol::pb::stored::v1::command::Command;
use pyramid_protocol::pb::v1::DeliveryMode;
use pyramid_writer::member::Member;
use pyramid_writer::objects::checkpoint;
use pyramid_writer::objects::settings::IndexLimits;
use tokio::time::{Instant, sleep, timeout};

use super::admin::{self, CLUSTER_ID, ORDERS, POLL_INTERVAL};
use super::machine::{CrashKind, ELECTION_TIMEOUT, ReplicaAddresses, SimMachine};
use super::network::{Host, SimNetwork};
use super::plan::WriterSizes;
use super::replicas::SimReplicaSet;
use super::run_simulated;

/// The time limit for a failover. The first candidate may have the shorter log and lose.
const FAILOVER_TIMEOUT: Duration = ELECTION_TIMEOUT.saturating_mul(10);

/// A delay that lets an entry be replicated and flushed, and is far shorter than the leader's
/// lease.
const REPLICATION_DELAY: Duration = Duration::from_millis(20);

const SEGMENT_BYTES: u64 = 64 << 10;

/// The sizes at which the Writer proposes no entries of its own.
const QUIET_SIZES: WriterSizes = WriterSizes {
    index: IndexLimits::new(1 << 20),
    segment_bytes: SEGMENT_BYTES,
    wal_bytes: 64 * SEGMENT_BYTES,
    checkpoint_bytes: 16 * SEGMENT_BYTES,
    cache_bytes: SEGMENT_BYTES,
    chunk_bytes: SEGMENT_BYTES,
    chunk_age: Duration::from_secs(600),
};

/// The sizes at which checkpoints, snapshots and purges follow each other quickly.
const BUSY_SIZES: WriterSizes = WriterSizes {
    wal_bytes: 16 * SEGMENT_BYTES,
    chunk_age: Duration::from_millis(300),
    ..QUIET_SIZES
};

/// A bootstrapped Writer without any load.
struct ScriptedCluster {
    network: SimNetwork,
    writer: SimReplicaSet,
    /// The leader at the start of the script.
    leader: usize,
    followers: Vec<usize>,
    /// The next offset after the last acknowledged record.
    acknowledged: u64,
}

/// Runs a script on a new Writer with this many replicas.
fn run_script(
    count: usize,
    sizes: &WriterSizes,
    script: impl AsyncFnOnce(&mut ScriptedCluster) -> ScriptResult,
) {
    if std::env::var_os("PYRAMID_LOG").is_some() {
        crate::search::print_logs();
    }
    let played = async {
        let network = SimNetwork::new(1, Duration::from_millis(1));
        let mut writer = SimReplicaSet::new(SimMachine::new(sizes, &network, 1)?, count, &network)?;
        writer.iter_mut().for_each(SimMachine::start);
        let leader = 0;
        let followers = Vec::new();
        let mut it = ScriptedCluster {
            network,
            writer,
            leader,
            followers,
            acknowledged: 0,
        };
        it.writer.bootstrap(DeliveryMode::Broadcast).await?;
        it.append().await?;
        it.advance(ELECTION_TIMEOUT).await?;
        it.converge().await?;
        it.leader = it.writer.leader().context("the Writer has no leader")?;
        it.followers = it.writer.others(it.leader);
        script(&mut it).await
    };
    run_simulated(1, async {
        timeout(Duration::from_secs(120), Box::pin(played)).await?
    })
    .unwrap();
}

type ScriptResult = anyhow::Result<()>;

impl ScriptedCluster {
    fn member(&self, index: usize) -> Arc<Member> {
        self.writer[index].member().expect("the replica is serving")
    }

    fn last_applied(&self, index: usize) -> Option<LogId> {
        *self.member(index).view.progress().borrow()
    }

    fn kill(&mut self, index: usize) {
        self.writer[index].crash(CrashKind::LostCache);
    }

    fn partition(&self, index: usize, others: &[usize]) {
        for other in others {
            self.network
                .partition(Host::Writer(index), Host::Writer(*other));
        }
    }

    /// Advances the simulated time. Fails if a replica exits.
    async fn advance(&mut self, time: Duration) -> ScriptResult {
        match timeout(time, self.writer.wait_for_exit()).await {
            Ok(exit) => bail!("a replica exited: {:?}", exit?),
            Err(_) => Ok(()),
        }
    }

    /// Waits for a condition, for as long as a failover may take.
    async fn wait_for(&mut self, what: &str, is_met: impl Fn(&Self) -> bool) -> ScriptResult {
        let end = Instant::now() + FAILOVER_TIMEOUT;
        while !is_met(self) {
            ensure!(
                Instant::now() < end,
                "{what}: timed out{}",
                self.writer.describe()
            );
            self.advance(REPLICATION_DELAY).await?;
        }
        Ok(())
    }

    async fn wait_for_new_leader(&mut self) -> ScriptResult {
        let is_replaced = |it: &Self| it.writer.leader().is_some_and(|now| now != it.leader);
        self.wait_for("another replica leads", is_replaced).await
    }

    async fn converge(&mut self) -> ScriptResult {
        self.wait_for("the replicas converge", |it| it.writer.has_converged())
            .await
    }

    /// Proposes an entry at the first leader, and returns its id without waiting for the commit.
    async fn propose(&self) -> Option<LogId> {
        let leader = self.member(self.leader);
        drop(
            timeout(
                REPLICATION_DELAY,
                leader.appender.command(Command::SetTime(SetTime {})),
            )
            .await,
        );
        leader.wal.log_state().last
    }

    /// Appends a record, retrying for as long as a failover may take.
    async fn append(&mut self) -> ScriptResult {
        let appending = async {
            loop {
                match admin::append(&self.network, ORDERS, 0..1, 4_000).await {
                    Ok(next_offset) => return next_offset,
                    Err(_) => sleep(POLL_INTERVAL).await,
                }
            }
        };
        let next_offset = timeout(FAILOVER_TIMEOUT, appending)
            .await
            .context("append a record")?;
        ensure!(
            next_offset > self.acknowledged,
            "an acknowledged record is lost"
        );
        self.acknowledged = next_offset;
        Ok(())
    }

    /// Ends all faults, and checks that the Writer accepts records and all replicas get them.
    async fn heal(&mut self) -> ScriptResult {
        self.network.heal();
        for index in 0..self.writer.len() {
            self.writer.route_raft(index, index);
            self.writer[index].set_paused(false);
            if !self.writer[index].is_started() {
                self.writer[index].start();
            }
        }
        self.converge().await?;
        self.append().await?;
        self.converge().await
    }
}

/// openraft #1747: reads on the old leader succeeded, and their heartbeats prevented the election.
#[test]
fn reads_do_not_prolong_a_transfer_to_a_dead_replica() {
    run_script(3, &QUIET_SIZES, async |it| {
        let old = it.member(it.leader);
        let target = it.followers[0];
        let term = old.consensus.term();
        let end = Instant::now() + FAILOVER_TIMEOUT;
        // The target accepts the transfer, and dies before it has stored its vote.
        it.writer[target].disk.set_stalled(true);
        drop(
            timeout(
                5 * REPLICATION_DELAY,
                admin::transfer(&it.network, it.leader, target),
            )
            .await,
        );
        it.kill(target);
        ensure!(
            old.consensus.leader_term().is_none(),
            "the transfer has not started"
        );
        while old.consensus.term() == term {
            let read = timeout(REPLICATION_DELAY, old.consensus.read_barrier()).await;
            ensure!(!matches!(read, Ok(Ok(()))), "the old leader served a read");
            ensure!(
                Instant::now() < end,
                "no election within {FAILOVER_TIMEOUT:?}"
            );
            it.advance(REPLICATION_DELAY).await?;
        }
        it.append().await?;
        it.heal().await
    });
}

/// openraft #2088: a transfer to a replica that lags leaves the cluster without a leader.
#[test]
fn transfer_to_a_lagging_replica_keeps_the_leader() {
    run_script(3, &QUIET_SIZES, async |it| {
        let leader = it.member(it.leader);
        let target = it.followers[0];
        let leadership = leader
            .appender
            .leadership()
            .context("the leader does not serve")?;
        it.writer[target].disk.set_stalled(true);
        it.append().await?;
        let transferred = admin::transfer(&it.network, it.leader, target).await;
        ensure!(
            transferred.is_err(),
            "a replica without the whole log became the leader"
        );
        it.append().await?;
        ensure!(
            !leadership.ended.is_cancelled(),
            "the leadership was interrupted"
        );
        it.heal().await
    });
}

/// openraft #1796: one replica had the higher term and the other the longer log, so each refused
/// the other's pre-vote forever.
#[test]
fn longer_log_with_a_lower_term_wins_the_election() {
    run_script(3, &QUIET_SIZES, async |it| {
        let longer = it.leader;
        let higher = it.followers[0];
        let third = it.followers[1];
        let term = it.member(longer).consensus.term();
        it.partition(longer, &it.followers);
        let last = it.propose().await;
        it.kill(longer);
        // The third replica cannot campaign, and it grants the pre-vote but never the vote.
        let address = ReplicaAddresses::for_replica(higher).raft;
        it.network.route(&address, "nowhere");
        it.network.disconnect(&address, Host::Writer(higher));
        it.writer[third].disk.set_stalled(true);
        it.wait_for("a campaign starts", |it| {
            it.member(higher).consensus.term() > term
        })
        .await?;
        it.kill(third);
        it.network.heal();
        it.writer.route_raft(higher, higher);
        it.writer[longer].start();
        it.wait_for("the longer log wins", |it| {
            it.writer.leader() == Some(longer)
        })
        .await?;
        ensure!(
            it.member(longer).wal.entry(last.unwrap()).is_ok(),
            "the log was not longer"
        );
        it.heal().await
    });
}

/// openraft #1802: of five voters, two that advanced past each other counted as a majority.
#[test]
fn two_copies_of_five_do_not_commit_an_entry() {
    run_script(5, &QUIET_SIZES, async |it| {
        let leader = it.leader;
        let slow = it.followers[0];
        let late = it.followers[1];
        for index in it.followers.clone().into_iter().skip(1) {
            it.kill(index);
        }
        // A follower flushes the first entry before the leader, which then overtakes it.
        it.writer[leader].disk.set_stalled(true);
        let first = it.propose().await;
        it.writer[slow].disk.set_stalled(true);
        it.writer[leader].disk.set_stalled(false);
        let second = it.propose().await;
        it.writer[late].start();
        let has_both = |it: &ScriptedCluster| {
            it.writer[late]
                .member()
                .is_some_and(|late| *late.wal.flushed().borrow() == second)
        };
        it.wait_for("a third replica has both entries", has_both)
            .await?;
        it.advance(REPLICATION_DELAY).await?;
        ensure!(
            first < second && it.last_applied(leader) == first,
            "{:?}",
            it.last_applied(leader)
        );
        it.heal().await
    });
}

/// openraft #1810: the leader froze when it stopped replicating to a follower that hung.
#[test]
fn hung_follower_does_not_block_a_change_of_leader() {
    run_script(3, &QUIET_SIZES, async |it| {
        let hung = it.followers[0];
        let healthy = it.followers[1];
        it.writer[hung].set_paused(true);
        for (from, to) in [(it.leader, healthy), (healthy, it.leader)] {
            it.append().await?;
            admin::transfer(&it.network, from, to).await?;
        }
        it.append().await?;
        it.heal().await
    });
}

/// openraft #1808: a snapshot left the effect of an old leader's uncommitted entry in place. Here
/// it is the new leader's log that replaces the entry.
#[test]
fn deposed_leader_drops_its_uncommitted_entries() {
    run_script(3, &QUIET_SIZES, async |it| {
        it.partition(it.leader, &it.followers);
        let uncommitted = it.propose().await;
        ensure!(
            uncommitted > it.last_applied(it.leader),
            "the entry was not proposed"
        );
        it.wait_for_new_leader().await?;
        it.append().await?;
        it.heal().await?;
        it.kill(it.leader);
        it.heal().await?;
        ensure!(
            it.member(it.leader)
                .wal
                .entry(uncommitted.unwrap())
                .is_err(),
            "the entry is back"
        );
        Ok(())
    });
}

/// openraft #1828: an idle leader sent nothing to a follower behind its purge.
#[test]
fn idle_leader_sends_a_snapshot_to_a_follower_behind_its_purge() {
    run_script(3, &BUSY_SIZES, async |it| {
        let leader = it.member(it.leader);
        let behind = it.followers[0];
        let needed = it
            .member(behind)
            .wal
            .log_state()
            .last
            .map(|last| last.index + 1);
        it.kill(behind);
        while leader
            .wal
            .log_state()
            .purged
            .map(|purged| purged.upto.index)
            <= needed
        {
            it.append().await?;
            it.advance(REPLICATION_DELAY).await?;
        }
        it.writer[behind].start();
        it.converge().await
    });
}

/// openraft #2080: a leader that reached one follower kept it from voting, although that follower
/// was part of the only majority.
#[test]
fn partly_connected_leader_does_not_block_the_election() {
    run_script(5, &QUIET_SIZES, async |it| {
        it.kill(it.followers[0]);
        it.partition(it.leader, &it.followers[2..]);
        it.wait_for_new_leader().await?;
        it.append().await?;
        it.heal().await
    });
}

/// Catches the planted bug `acknowledges-for-other-node`. The leader must also find the right
/// replicas once their addresses are corrected.
#[test]
fn replica_at_a_wrong_address_does_not_count_twice() {
    run_script(5, &QUIET_SIZES, async |it| {
        let survivor = it.followers[0];
        let dead = it.followers[1..].to_vec();
        for index in dead {
            it.kill(index);
            it.writer.route_raft(index, survivor);
        }
        let entry = it.propose().await;
        it.advance(2 * ELECTION_TIMEOUT).await?;
        ensure!(
            it.last_applied(it.leader) < entry,
            "two of five replicas committed an entry"
        );
        let errors = it
            .member(it.leader)
            .consensus
            .peers()
            .into_iter()
            .filter_map(|it| it.error);
        let refusals = errors
            .filter(|error| error.contains("the address belongs to"))
            .count();
        ensure!(
            refusals == 3,
            "{refusals} of 3 wrong addresses are reported"
        );
        it.heal().await
    });
}

/// Catches the planted bug `votes-before-flush`. A replica that loses its vote in a power cut could
/// vote for a second leader in the same term.
#[test]
fn vote_that_is_not_durable_elects_no_leader() {
    run_script(3, &QUIET_SIZES, async |it| {
        let stalled = it.followers[0];
        let healthy = it.followers[1];
        let term = it.member(healthy).consensus.term();
        it.writer[stalled].disk.set_stalled(true);
        it.kill(it.leader);
        it.advance(FAILOVER_TIMEOUT).await?;
        let votes = [stalled, healthy].map(|index| it.member(index).wal.log_state().vote.unwrap());
        let mut newer = votes.iter().filter(|vote| vote.term > term).peekable();
        ensure!(newer.peek().is_some(), "no campaign has started");
        ensure!(
            newer.all(|vote| !vote.committed),
            "a leader was elected: {votes:?}"
        );
        it.kill(stalled);
        it.heal().await
    });
}

/// Catches the planted bug `trusts-leader-clock`, through the observer.
#[test]
fn fast_clock_of_a_new_leader_does_not_move_log_time() {
    run_script(3, &QUIET_SIZES, async |it| {
        let fast = it.followers[0];
        it.writer[fast].clock.jump(23 * 3_600_000);
        admin::transfer(&it.network, it.leader, fast).await?;
        it.append().await?;
        ensure!(
            it.writer.leader() == Some(fast),
            "the record has another leader's time"
        );
        it.converge().await
    });
}

/// Catches the planted bug `checkpoints-before-flush`. The followers commit entries that the leader
/// has not flushed.
#[test]
fn checkpoint_is_never_ahead_of_the_local_log() {
    run_script(3, &BUSY_SIZES, async |it| {
        // Let the background work finish, so that nothing else waits for the disk.
        it.advance(4 * BUSY_SIZES.chunk_age).await?;
        let leader = it.member(it.leader);
        let disk = it.writer[it.leader].disk.clone();
        disk.set_stalled(true);
        it.append().await?;
        it.advance(3 * BUSY_SIZES.chunk_age).await?;
        let flushed = *leader.wal.flushed().borrow();
        ensure!(
            it.last_applied(it.leader) > flushed,
            "the leader has applied only flushed entries"
        );
        let covered = checkpoint::find(&disk, &CLUSTER_ID)?
            .newest
            .map(|newest| newest.base.covers);
        ensure!(
            covered <= flushed,
            "a checkpoint covers {covered:?}, the log ends at {flushed:?}"
        );
        it.kill(it.leader);
        it.heal().await
    });
}
