//! Tests which calls get a line in the audit log, and what the line contains.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::mem::take;
use std::process::Stdio;
use std::sync::Arc;

use http_body_util::Full;
use parking_lot::Mutex;
use pyramid_protocol::SpiffeId;
use pyramid_protocol::bounds::METHODS;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::change_cursors_request::Change;
use pyramid_runtime::audit::{AuditLog, Event, INTERVAL, REFUSED_LINES_MAX};
use pyramid_runtime::net::{Connect, Peer, TcpConnect, channel, pipes};
use pyramid_runtime::{Clock, SystemClock};
use pyramid_tls::{Tls, connect_without_identity};
use pyramid_writer::log::raft::RaftPort;
use serde_json::{Value, json};
use tokio::time::sleep;
use tonic::body::Body;

use crate::allocations::{delimited, framed, open, receive};
use crate::authorization::{TENANT_A, TENANT_B, permissions, subscription_of};
use crate::harness::{
    CLUSTER, OPERATOR, Session, TenantConnector, TestDir, Writer, append, certificates, eventually,
    read, wait_until,
};
use crate::machine::Machine;
use crate::positions;
use crate::process::KillOnDrop;

/// The calls that need no permission. A new RPC must log its denial unless it is added here.
const PUBLIC: &[&str] = &[
    "Writer/ListStreams",
    "Writer/ReportOutbox",
    "Writer/WaitForFlush",
    "Writer/CheckLeader",
    "Writer/GetMembers",
];

/// The calls that manage nothing. A new RPC must log every call unless it is added here.
const READ_ONLY: &[&str] = &[
    "Writer/GetStream",
    "Writer/GetPosition",
    "Writer/InitProducer",
    "Writer/ListCursors",
    "Writer/CheckErasure",
    "Writer/CheckTrim",
    "Writer/CheckApplied",
    "Admin/CheckApplied",
    "Writer/ListErasures",
    "Admin/GetInfo",
    "Admin/GetStreamConfig",
    "Admin/GetSubscription",
    "Admin/ListConfig",
    "Admin/ListCursors",
    "Admin/ListSubscriptionStats",
];

/// The calls whose messages or items get the lines.
const PER_ITEM: &[&str] = &[
    "Writer/Append",
    "Writer/Read",
    "Writer/Watch",
    "Writer/Attach",
    "Admin/PutStreams",
    "Admin/PutSubscriptions",
];

/// Returns the values of a line, with a short name for its identity.
fn summary(peer: &Peer, event: &Event) -> String {
    let identity = peer.identity.as_ref().map_or("local", SpiffeId::as_str);
    let suppressed = event.suppressed.map(|count| format!("+{count}"));
    let values = [
        Some(identity),
        Some(event.action),
        Some(event.outcome.as_str()),
        event.refusal,
        event.stream.as_deref(),
        event.subscription.as_deref(),
        suppressed.as_deref(),
        Some(event.details.as_str()),
    ];
    let line = values.into_iter().flatten().collect::<Vec<_>>().join(" ");
    line.trim().replace(TENANT_A, "A").replace(TENANT_B, "B")
}

struct Fixture {
    writer: Writer,
    tenants: TenantConnector,
    lines: Arc<Mutex<Vec<String>>>,
    _machine: Machine,
}

impl Fixture {
    async fn empty(raft: Option<RaftPort>) -> Self {
        let machine = Machine::new(&[]);
        let lines = Arc::new(Mutex::new(Vec::new()));
        let sink = Arc::clone(&lines);
        let audit = AuditLog::with_sink(move |peer, event| sink.lock().push(summary(peer, event)));
        let (writer, served, tenants) = machine.spawn_with(machine.dir.config(&[]), |it| {
            it.audit = audit;
            it.raft = raft;
        });
        Self {
            writer: writer.wait_until_started(served).await.unwrap(),
            tenants,
            lines,
            _machine: machine,
        }
    }

    /// Starts a Writer with the stream `s`, on which only A has permissions.
    async fn start() -> Self {
        let mut it = Self::empty(None).await;
        it.writer.bootstrap(CLUSTER).await.unwrap();
        let mut all = permissions(&[TENANT_A], &[TENANT_A], &[TENANT_A]);
        all.erasers.push(TENANT_A.to_owned());
        it.writer.put_permissions("s", all).await;
        it.expect(&[
            "local Admin/Bootstrap ok ignore_other_clusters=false",
            "local Admin/PutStreams ok s appenders=[\"A\"] readers=[\"A\"] managers=[\"A\"] \
             erasers=[\"A\"] retention_ms=0 retention_bytes=0",
        ]);
        it
    }

    /// Removes and returns the lines so far.
    fn take(&self) -> Vec<String> {
        take(&mut *self.lines.lock())
    }

    #[track_caller]
    fn expect(&self, lines: &[&str]) {
        assert_eq!(self.take(), lines);
    }

    /// Sends an encoded request on a new connection, and waits for its responses.
    async fn call(&self, identity: &str, action: &str, request: Vec<u8>) {
        let [writer, admin] = self.tenants.ports_for(identity);
        let is_admin = action.starts_with("Admin/");
        let port = Arc::new(if is_admin { admin } else { writer });
        let channel = channel(port, "in-memory:1").unwrap();
        let body = Body::new(Full::new(framed(&[request])));
        let mut response = open(channel.clone(), &format!("/pyramid.v1.{action}"), body).await;
        receive(&mut response).await;
    }
}

/// Returns all RPCs of the Writer and Admin ports that need a permission.
fn actions() -> Vec<&'static str> {
    METHODS
        .iter()
        .filter_map(|it| it.0.strip_prefix("/pyramid.v1."))
        .filter(|it| it.starts_with("Writer/") || it.starts_with("Admin/"))
        .filter(|it| !PUBLIC.contains(it))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn every_rpc_logs_its_denial() {
    let it = Fixture::start().await;
    for action in actions() {
        let name = delimited(1, b"s");
        let (request, end) = match action {
            "Writer/Attach" => (delimited(1, &name), "NOT_FOUND message="),
            "Writer/GetPosition" | "Writer/StorePosition" | "Writer/Replay" => {
                ([name, delimited(2, b"s")].concat(), "NOT_FOUND s s")
            }
            _ if action.starts_with("Admin/") => (name, "DENIED"),
            _ => (name, "NOT_FOUND s"),
        };
        it.call(TENANT_B, action, request).await;
        let lines = it.take();
        let start = format!("B {action} denied {end}");
        assert!(
            matches!(&lines[..], [line] if line.starts_with(&start)),
            "{action}: {lines:?}"
        );
    }
    it.writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn every_rpc_that_manages_logs_each_call() {
    let it = Fixture::start().await;
    for action in actions().into_iter().filter(|it| !PER_ITEM.contains(it)) {
        it.call(OPERATOR, action, Vec::new()).await;
        let lines = it.take();
        let count = usize::from(!READ_ONLY.contains(&action));
        let start = format!("{OPERATOR} {action} failed ");
        assert!(
            lines.len() == count && lines.iter().all(|line| line.starts_with(&start)),
            "{action}: {lines:?}"
        );
    }
    it.writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn connection_logs_only_its_first_read_and_append() {
    let it = Fixture::start().await;
    for _connection in 0..2 {
        let mut a = it.tenants.tenant(TENANT_A);
        for _call in 0..2 {
            let mut session = Session::open(&mut a.calls).await;
            session.append(append("s", &["secret"])).await.unwrap();
            session.append(append("s", &["secret"])).await.unwrap();
            let mut items = a.calls.read(read("s", 1)).await.unwrap().into_inner();
            while items.message().await.unwrap().is_some() {}
        }
        it.expect(&["A Writer/Append ok s", "A Writer/Read ok s offset=1"]);
    }
    it.writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn connection_logs_its_first_stored_position() {
    let mut it = Fixture::start().await;
    let readers = permissions(&[], &[TENANT_A], &[]);
    it.writer.put_permissions("a", readers).await;
    positions::subscribe(&mut it.writer).await;
    let records = append("a", &["1", "2", "3"]);
    it.writer.session().await.append(records).await.unwrap();
    let start = it.writer.position("a", 0).await;
    let at = |offset| pb::Position { offset, ..start };
    it.take();
    let calls = it.tenants.tenant(TENANT_A).calls;
    positions::store(&calls, None, at(1)).await.unwrap();
    positions::store(&calls, Some(at(1)), at(2)).await.unwrap();
    let other = it.tenants.tenant(TENANT_A).calls;
    positions::store(&other, Some(at(2)), at(3)).await.unwrap();
    it.expect(&[
        "A Writer/StorePosition ok a s next=1",
        "A Writer/StorePosition ok a s base=2 next=3",
    ]);
    it.writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn denials_within_open_calls_are_logged() {
    let mut it = Fixture::start().await;
    let mut a = it.tenants.tenant(TENANT_A);
    let mut session = Session::open(&mut a.calls).await;
    session.append(append("s", &["x"])).await.unwrap();
    let follow = pb::ReadRequest {
        follow: true,
        ..read("s", 0)
    };
    let mut items = a.calls.read(follow).await.unwrap().into_inner();
    items.message().await.unwrap();
    let revoked = permissions(&[], &[], &[TENANT_A]);
    it.writer.put_permissions("s", revoked).await;
    while items.message().await.unwrap().is_some() {}
    session.append(append("s", &["x"])).await.unwrap_err();
    let put = subscription_of("sub", &["s"], &[TENANT_A]);
    it.writer.put_subscription(put).await.unwrap();
    let hello = delimited(1, &delimited(1, b"sub"));
    it.call(TENANT_A, "Writer/Attach", hello).await;
    it.lines.lock().retain(|line| !line.contains(" ok "));
    it.expect(&[
        "A Writer/Read denied DENIED s",
        "A Writer/Append denied DENIED s",
        "A Writer/Attach denied NOT_FOUND s",
    ]);
    drop(session);
    it.writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn changes_name_their_arguments_but_no_key_or_value() {
    let mut it = Fixture::start().await;
    let mut a = it.tenants.tenant(TENANT_A);
    it.writer.append("s", &["secret"]).await;
    let trim = pb::TrimRequest {
        stream: "s".into(),
        stream_id: None,
        first_offset: 1,
    };
    a.calls.trim(trim).await.unwrap();
    let set = pb::ChangeCursorsRequest {
        stream: "s".into(),
        change: Some(Change::Set(pb::SetCursor {
            name: "c".into(),
            value: Some("secret".into()),
            owner: None,
        })),
    };
    a.calls.change_cursors(set).await.unwrap();
    let erase = pb::EraseRequest {
        stream: "s".into(),
        includes_deletion_events: false,
        end: Some(it.writer.position("s", 1).await),
        keys: vec!["secret".into()],
        ranges: vec![pb::OffsetRange {
            base_offset: 2,
            next_offset: 9,
        }],
        reason: "request 14".into(),
    };
    let mut b = it.tenants.tenant(TENANT_B);
    let revealing = pb::EraseRequest {
        reason: "for secret".into(),
        ranges: Vec::new(),
        ..erase.clone()
    };
    b.calls.erase(erase).await.unwrap_err();
    a.calls.erase(revealing).await.unwrap_err();
    let mut put = subscription_of("sub", &[], &[TENANT_A]);
    put.skips.push(pb::Skip {
        key: "secret".into(),
        ..Default::default()
    });
    it.writer.put_subscription(put).await.unwrap_err();
    it.expect(&[
        "local Writer/Append ok s",
        "A Writer/Trim ok s first_offset=1",
        "A Writer/ChangeCursors ok s set=\"c\"",
        "B Writer/Erase denied NOT_FOUND s reason=\"request 14\" keys=1 offsets=7 end=1",
        "A Writer/Erase failed INVALID s reason=\"\" keys=1 offsets=0 end=1",
        "local Admin/PutSubscriptions failed INVALID sub streams=[] service_accounts=[\"A\"] \
         paused=false skips=1",
    ]);
    it.writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn flood_is_counted_and_hides_no_other_identity() {
    let it = Fixture::empty(None).await;
    let flood = async |excess: u32| {
        for (identity, calls) in [(TENANT_B, REFUSED_LINES_MAX + excess), (TENANT_A, 1)] {
            let mut admin = it.tenants.tenant(identity).admin;
            for _ in 0..calls {
                admin.get_info(pb::GetInfoRequest {}).await.unwrap_err();
            }
        }
        let mut lines = vec!["B Admin/GetInfo denied DENIED"; REFUSED_LINES_MAX as usize];
        lines.push("A Admin/GetInfo denied DENIED");
        it.expect(&lines);
    };
    flood(3).await;
    sleep(INTERVAL * 3 / 2).await;
    it.expect(&["B Admin/GetInfo denied +3 namespace=\"b\""]);
    flood(1).await;
    it.writer.stop().await;
    let last = ["B Admin/GetInfo denied +1 namespace=\"b\""];
    assert_eq!(*it.lines.lock(), last, "a shutdown writes the counts");
}

#[tokio::test(start_paused = true)]
async fn raft_port_logs_only_other_identities() {
    const WRITER: &str = "spiffe://td/ns/a/writer/main";
    let (mut connect, accept) = pipes();
    let it = Fixture::empty(Some(RaftPort {
        accept: Arc::new(accept),
        connect: Arc::new(connect.clone()),
        identity: WRITER.parse().ok(),
    }))
    .await;
    for identity in [WRITER, TENANT_B] {
        connect.identity = identity.parse().ok();
        drop(connect.connect("in-memory:1").await.unwrap());
    }
    wait_until("a line", async || !it.lines.lock().is_empty()).await;
    it.expect(&["B Raft denied DENIED"]);
    it.writer.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn program_logs_certificates_as_json_at_any_level() {
    let dir = TestDir::new();
    let [server, user] = certificates(&dir);
    let log = dir.path().join("log");
    let mut command = dir.command(&["--tls", server.to_str().unwrap(), "--log", "error"]);
    command
        .stdout(Stdio::piped())
        .stderr(File::create(&log).unwrap());
    let mut program = KillOnDrop(command.spawn().unwrap());
    let out = BufReader::new(program.0.stdout.take().unwrap());
    let ready = tokio::task::spawn_blocking(move || out.lines().next().unwrap().unwrap());
    let ready = ready.await.unwrap();
    let mut words = ready.split_whitespace();
    let address = words.find_map(|it| it.strip_prefix("admin=")).unwrap();

    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let tls = Tls::open(&user, Arc::clone(&clock)).unwrap();
    let bundle = user.join("ca.crt");
    let anonymous = connect_without_identity(
        &fs::read_to_string(&bundle).unwrap(),
        &bundle,
        SpiffeId::writer("td", "a", "main").unwrap(),
        &clock,
        Arc::new(TcpConnect),
    );
    let of_user = json!({
        "level": "INFO", "target": "pyramid_audit", "action": "Admin/GetInfo", "result": "denied",
        "refusal": "DENIED", "identity": "spiffe://td/ns/a/sa/user", "serial": tls.status().serial,
    });
    let of_anonymous = json!({
        "level": "INFO", "target": "pyramid_audit", "action": "Handshake", "result": "denied",
        "refusal": "no_certificate",
    });
    for (connect, expected) in [
        (tls.connect(Arc::new(TcpConnect)), of_user),
        (anonymous.unwrap(), of_anonymous),
    ] {
        let mut admin = AdminClient::new(channel(Arc::new(connect), address).unwrap());
        // The call is repeated, because its handshake can time out on a slow machine.
        let mut line = eventually("the line", async || {
            admin.get_info(pb::GetInfoRequest {}).await.unwrap_err();
            let text = fs::read_to_string(&log).unwrap();
            text.lines()
                .filter_map(|line| serde_json::from_str::<Value>(line).ok())
                .find(|line| line["action"] == expected["action"])
        })
        .await;
        let fields = line.as_object_mut().unwrap();
        assert!(fields.remove("timestamp").is_some());
        let client = fields.remove("address").unwrap();
        assert!(client.as_str().unwrap().starts_with("127.0.0.1:"));
        assert_eq!(line, expected);
    }
}
