//! Tests a leader whose serving threads are overloaded or stuck. The replicas have real threads and
//! sockets, because simulated ones share one runtime with Raft.

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures::future::join_all;
use pyramid_client::{Client, connection};
use pyramid_membership::NewReplica;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_runtime::net::{TcpConnect, channel};
use pyramid_runtime::threads;
use pyramid_writer::config::Config;
use pyramid_writer::log::raft::RaftTiming;
use pyramid_writer::replica::Environment;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::Code;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::clients::{follow, produce, producer, read_to};
use super::{ALL_REPLICAS, BASE_TASKS, node_id};
use crate::harness::{CLUSTER, DEADLINE, OpsPort, Tenant, TestDir, Writer, wait_until};

/// The election timeout, which is so long that a slow machine causes no election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);

fn connect(address: &str) -> Channel {
    channel(Arc::new(TcpConnect), address).unwrap()
}

/// Starts a replica on the runtime `serving`, with its clients on the runtime `test`.
fn start(dir: &TestDir, replica: usize, serving: &Runtime, test: &Runtime) -> (Writer, NewReplica) {
    let free: SocketAddr = "127.0.0.1:0".parse().unwrap();
    let config = Config {
        data_dir: dir.path().join(format!("data-{replica}")),
        raft_listen: Some(free),
        timing: RaftTiming::new(ELECTION_TIMEOUT),
        ..dir.config(&[])
    };
    let opened = serving.block_on(Environment::open(&config, free, free, Some(free)));
    let (mut environment, addresses) = opened.unwrap();
    environment.tasks = BASE_TASKS;
    let address = addresses.writer.to_string();
    let clients = test.block_on(async {
        Tenant {
            calls: WriterClient::new(connect(&address)),
            admin: AdminClient::new(connect(&addresses.admin.to_string())),
            health: HealthClient::new(connect(&address)),
        }
    });
    let member = NewReplica {
        admin: clients.admin.clone().into(),
        raft_address: addresses.raft.unwrap().to_string(),
        writer_address: address.clone(),
    };
    let ops = OpsPort::tcp(addresses.ops.unwrap().to_string());
    let writer = serving.block_on(async {
        let (writer, served) = Writer::spawn(config, environment, address, clients, ops);
        writer.wait_until_started(served).await.unwrap()
    });
    (writer, member)
}

/// Queues short tasks that take longer together than a stuck leader may stay, and waits for them.
#[expect(clippy::disallowed_methods, reason = "the tasks imitate CPU work")]
async fn overload(serving: &Runtime) {
    let work = || async { std::thread::sleep(Duration::from_millis(5)) };
    join_all((0..1_300).map(|_| serving.spawn(work()))).await;
}

/// Blocks the only thread of a runtime until the result is dropped.
async fn block(serving: &Runtime) -> mpsc::Sender<()> {
    let (start, started) = oneshot::channel();
    let (release, released) = mpsc::channel();
    drop(serving.spawn(async move { (start.send(()), released.recv()) }));
    started.await.unwrap();
    release
}

#[test]
fn overloaded_leader_stays_and_stuck_one_hands_over() {
    let dir = TestDir::new();
    let test = threads::runtime(1).unwrap();
    let serving = ALL_REPLICAS.map(|_| threads::runtime(1).unwrap());
    let started = ALL_REPLICAS.map(|it| start(&dir, it, &serving[it], &test));
    let (mut writers, members): (Vec<_>, Vec<_>) = started.into_iter().unzip();
    test.block_on(Box::pin(async {
        pyramid_membership::bootstrap(CLUSTER, &members, |_| {})
            .await
            .unwrap();
        writers[0].put_stream("a").await;
        let term = writers[1].get_info().await.term;
        overload(&serving[0]).await;
        assert_eq!(writers[1].get_info().await.term, term);

        let addresses = writers.iter().map(|it| it.address.clone()).collect();
        let client = Client::new(connection::Options::tcp(addresses)).unwrap();
        let mut producer = producer(&client).await;
        let mut reader = follow(&client);
        assert_eq!(produce(&mut producer, "before").await, 0);
        read_to(&mut reader, 1).await;
        let blocked = block(&serving[0]).await;
        assert_eq!(produce(&mut producer, "after").await, 1);
        read_to(&mut reader, 2).await;

        // The stuck replica remains a voter, so peers must be able to connect to it.
        let mut peer = HealthClient::new(connect(&members[0].raft_address));
        let response = timeout(DEADLINE, peer.check(HealthCheckRequest::default())).await;
        assert_eq!(response.unwrap().unwrap_err().code(), Code::Unimplemented);

        let leader = &writers[1 + usize::from(writers[2].get_info().await.leader)];
        let hand_back = async || {
            let request = pb::TransferLeadershipRequest {
                cluster_id: CLUSTER.to_vec().into(),
                to: node_id(0),
            };
            leader.admin.clone().transfer_leadership(request).await
        };
        let refused = hand_back().await.unwrap_err();
        assert!(refused.message().contains("are stuck"), "{refused}");
        drop(blocked);
        wait_until("the end of the fault", async || hand_back().await.is_ok()).await;
        assert_eq!(produce(&mut producer, "again").await, 2);
    }));
}
