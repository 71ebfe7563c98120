//! Tests of the Writer as a process: startup failures, exit codes, signals, mounted Secrets and
//! logging.

use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, Read};
use std::net::Ipv4Addr;
use std::os::unix::fs::{FileExt, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pyramid_protocol::SpiffeId;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::admin_client::AdminClient;
use pyramid_protocol::pb::v1::append_response::Result as AppendResult;
use pyramid_protocol::pb::v1::attach_request::Message as ToWriter;
use pyramid_protocol::pb::v1::attach_response::Message as FromWriter;
use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::writer_client::WriterClient;
use pyramid_protocol::pb::v1::{DataState, Reason};
use pyramid_runtime::net::{TcpConnect, channel};
use pyramid_runtime::{SystemClock, SystemEntropy};
use pyramid_storage::Keks;
use pyramid_storage::chunk::READABLE_VERSIONS;
use pyramid_tls::authority::{IssuedCertificate, LeafUsage, Request};
use pyramid_tls::{Authority, Tls, write_directory};
use pyramid_writer::task::Task::{self, Checkpointer};
use tokio::io::AsyncBufReadExt as _;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic_health::pb::health_client::HealthClient;

use crate::harness::{
    BINARY_SEGMENT_FLAGS, CLUSTER, DEADLINE, OpsPort, POLL_INTERVAL, Session, TestDir, Writer,
    append, certificates, declaration, offsets, read, subscription, values, wait_until,
};
use crate::machine::Machine;
use crate::ops::get;

/// Returns a command that runs the Writer binary without logging, and captures its output.
fn program(dir: &TestDir, flags: &[&str]) -> Command {
    let mut command = dir.command(flags);
    command
        .args(["--log", "off"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Runs a process that fails at startup, and returns its exit code and standard error.
async fn run_to_exit(mut command: Command) -> (Option<i32>, String) {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = KillOnDrop(command.spawn().unwrap());
    let stdout = child.0.stdout.take().unwrap();
    let stderr = child.0.stderr.take().unwrap();
    let printed = tokio::task::spawn_blocking(move || io::read_to_string(stderr).unwrap());
    // A Writer that has become ready would never exit.
    let ready = tokio::task::spawn_blocking(move || BufReader::new(stdout).lines().next())
        .await
        .unwrap();
    assert!(
        ready.is_none(),
        "the Writer must not become ready: {ready:?}"
    );
    let printed = printed.await.unwrap();
    (child.0.wait().unwrap().code(), printed)
}

fn error_line(text: impl std::fmt::Display) -> String {
    format!("pyramid-writer: {text}\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_key_file_prevents_startup() {
    let dir = TestDir::new();
    let kek = dir.path().join("kek");
    fs::remove_file(&kek).unwrap();
    let (code, printed) = run_to_exit(program(&dir, &[])).await;
    let expected = error_line(format_args!(
        "--kek-file {0}: read the key file {0}; encryption is mandatory, so specify a \
         file with at least one line \"id = 64 hexadecimal digits\", or a directory with a 32-byte \
         key in a file named \"1\": No such file or directory (os error 2)",
        kek.display()
    ));
    assert_eq!((code, printed), (Some(78), expected));
    assert!(!dir.path().join("data").join("identity").exists());
}

#[tokio::test(start_paused = true)]
async fn keys_of_another_cluster_prevent_startup() {
    let machine = Machine::new(&[]);
    let kek = machine.dir.path().join("kek");
    let right = fs::read(&kek).unwrap();
    let mut writer = machine.bootstrap(&[]).await;
    writer.put_stream("a").await;
    writer.append("a", &["x"]).await;
    writer.stop().await;
    for id in ["kek-1", "another"] {
        fs::write(&kek, Keks::generate(id, &SystemEntropy).as_bytes()).unwrap();
        let error = machine
            .try_start(machine.dir.config(&[]))
            .await
            .map(|_| ())
            .unwrap_err();
        assert_eq!(error.exit_code(), 78);
        assert_eq!(error.to_string(), format!("--kek-file {}", kek.display()));
    }
    // Keys are rotated by adding a newer one next to the old one.
    let newer = Keks::generate("kek-2", &SystemEntropy);
    fs::write(&kek, [&right[..], newer.as_bytes()].concat()).unwrap();
    let mut writer = machine.start(&[]).await;
    assert_eq!(writer.values("a", 0).await, [(0, "x".to_owned())]);
    writer.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_directory_is_locked_to_one_process() {
    let dir = TestDir::new();
    let writer = dir.bootstrap(&[], &[]).await;
    let error = dir.try_start(&[], &[]).await.map(|_| ()).unwrap_err();
    assert_eq!(error.exit_code(), 80);
    let (code, printed) = run_to_exit(program(&dir, &[])).await;
    let expected = error_line(
        "open the data directory: the data directory is in use by another process; stop that \
         process, or use a different directory",
    );
    assert_eq!((code, printed), (Some(80), expected));
    writer.stop().await;
    dir.start(&[], &[]).await.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_object_store_url_is_reported() {
    let dir = TestDir::new();
    for url in ["ftp://bucket", "file:"] {
        let (code, printed) = run_to_exit(program(&dir, &["--object-store", url])).await;
        let forms = "s3://BUCKET, gs://BUCKET, az://ACCOUNT/CONTAINER or file:DIR";
        let expected = error_line(format_args!("--object-store {url}: expected {forms}"));
        assert_eq!((code, printed), (Some(78), expected));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_certificate_is_rejected_for_serving() {
    let dir = TestDir::new();
    let [writer, user] = certificates(&dir);
    let (code, printed) = run_to_exit(program(&dir, &["--tls", user.to_str().unwrap()])).await;
    let expected = error_line(format_args!(
        "--tls {0}: {0}: tls.crt of spiffe://td/ns/a/sa/user is not a Writer's server \
         certificate; use the Writer's own TLS directory",
        user.display()
    ));
    assert_eq!((code, printed), (Some(78), expected));
    dir.start(&[], &["--tls", writer.to_str().unwrap()])
        .await
        .stop()
        .await;
}

/// Returns a stopped replica whose log ends with ten appends, each in its own 4 KiB block.
async fn stopped_replica() -> TestDir {
    let dir = TestDir::new();
    let mut writer = dir.bootstrap(&[Checkpointer], &BINARY_SEGMENT_FLAGS).await;
    writer.put_stream("a").await;
    for _ in 0..10 {
        writer.append("a", &[&"x".repeat(3_000)]).await;
    }
    writer.stop().await;
    dir
}

fn segment(dir: &TestDir) -> File {
    let path = dir.path().join("data/wal/0000000000000000.wal");
    File::options().read(true).write(true).open(path).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_acknowledged_data_prevents_startup() {
    let dir = stopped_replica().await;
    let segment = segment(&dir);
    // Corrupt a byte in the middle of one append's records.
    let mut bytes = vec![0; 1 << 20];
    segment.read_exact_at(&mut bytes, 0).unwrap();
    let at = bytes
        .windows(1_000)
        .position(|run| run == [b'x'; 1_000])
        .unwrap()
        + 500;
    segment.write_all_at(b"y", at as u64).unwrap();
    let (code, printed) = run_to_exit(program(&dir, &[])).await;
    assert_eq!(code, Some(81));
    let prefix = "pyramid-writer: open the write-ahead log: acknowledged data is damaged at byte ";
    let end = "the files were left untouched; if the Writer has other replicas, move this \
               directory away and run `pyramid replica replace`; otherwise restore the volume, or run \
               `pyramid recover` with a new data directory\n";
    assert!(
        printed.starts_with(prefix) && printed.ends_with(end),
        "{printed}"
    );
    assert_eq!(printed.lines().count(), 1, "{printed}");
    let mut after = vec![0; 1 << 20];
    segment.read_exact_at(&mut after, 0).unwrap();
    bytes[at] = b'y';
    assert!(bytes == after, "the files must not be modified");
}

#[tokio::test(flavor = "multi_thread")]
async fn log_of_another_replica_is_refused() {
    let dir = stopped_replica().await;
    let other = stopped_replica().await;
    let wal = |dir: &TestDir| dir.path().join("data/wal/0000000000000000.wal");
    fs::copy(wal(&other), wal(&dir)).unwrap();
    let (code, printed) = run_to_exit(program(&dir, &[])).await;
    let expected = error_line(
        "open the write-ahead log: wal/0000000000000000.wal belongs to another replica; mount this \
         replica's volume",
    );
    assert_eq!((code, printed), (Some(82), expected));
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_with_newer_format_is_refused() {
    let dir = stopped_replica().await;
    let path = dir.path().join("data/identity");
    let mut identity = fs::read(&path).unwrap();
    identity[8] = 2;
    let checksum = crc32c::crc32c(&identity[..72]);
    identity[72..76].copy_from_slice(&checksum.to_le_bytes());
    fs::write(&path, &identity).unwrap();
    let (code, printed) = run_to_exit(program(&dir, &[])).await;
    let expected = error_line(
        "open the data directory: the data directory has format 2, but this version reads format \
         1; run the version that wrote it, or start a new cluster with an empty directory",
    );
    assert_eq!((code, printed), (Some(84), expected));
}

#[tokio::test(start_paused = true)]
async fn disk_failure_stops_replica_and_loses_no_acked_record() {
    // No task may keep the replica from exiting.
    let (mut machine, mut writer) = Machine::with_stream_a(Task::ALL, &[]).await;
    let disk = machine.disk.clone();
    let mut session = writer.session().await;
    assert_eq!(
        offsets(session.append(append("a", &["kept"])).await),
        (0, 1)
    );
    // Fail a range of operations, because an idle block may be written before the faults are set.
    let next = disk.operations();
    for operation in next..next + 100 {
        disk.fail_at(operation, io::ErrorKind::Other);
    }
    // The next block fails, whether it holds an append or is an idle block.
    for _ in 0..10 {
        session.send(append("a", &["x"])).await;
    }
    let mut acknowledged = 1;
    let responses = async {
        while let Ok(Some(response)) = session.responses.message().await {
            match response.result.unwrap() {
                AppendResult::Appended(_) => acknowledged += 1,
                AppendResult::Refused(refusal) => assert_ne!(refusal.reason(), Reason::Invalid),
            }
        }
    };
    timeout(DEADLINE, responses)
        .await
        .expect("the session ends");
    let error = writer.wait_for_exit().await.unwrap_err();
    assert_eq!(error.exit_code(), 74, "{error:?}");
    assert!(disk.failures_hit() >= 1);

    machine.disk = disk.after_power_cut(|_| false);
    let mut writer = machine.start(&[]).await;
    let kept = writer.values("a", 0).await;
    assert!(
        kept.len() >= acknowledged,
        "{acknowledged} were acknowledged, {} kept",
        kept.len()
    );
    assert_eq!(kept[0], (0, "kept".to_owned()));
    writer.stop().await;
}

fn send_sigterm(process_id: u32) {
    let pid = Pid::from_raw(process_id.try_into().unwrap());
    kill(pid, Signal::SIGTERM).unwrap();
}

/// Kills the process when the test ends, even if the test fails.
pub(crate) struct KillOnDrop(pub(crate) Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // The process may have exited already.
        self.0.kill().unwrap_or_default();
        self.0.wait().map(|_| ()).unwrap_or_default();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_shuts_down_cleanly() {
    let dir = stopped_replica().await;
    let mut running = KillOnDrop(program(&dir, &[]).spawn().unwrap());
    let mut out = BufReader::new(running.0.stdout.take().unwrap());
    let mut err = running.0.stderr.take().unwrap();
    let id = running.0.id();
    let ended = tokio::task::spawn_blocking(move || {
        let mut ready = String::new();
        out.read_line(&mut ready).unwrap();
        send_sigterm(id);
        let code = running.0.wait().unwrap().code();
        let mut rest = String::new();
        let mut errors = String::new();
        out.read_to_string(&mut rest).unwrap();
        err.read_to_string(&mut errors).unwrap();
        (ready, code, rest + &errors)
    });
    let (ready, code, printed) = ended.await.unwrap();
    assert!(ready.starts_with("ready writer=127.0.0.1:"), "{ready}");
    assert!(ready.contains(" admin=127.0.0.1:"), "{ready}");
    assert_eq!((code, printed.as_str()), (Some(0), ""));
    let writer = dir.start(&[], &BINARY_SEGMENT_FLAGS).await;
    assert_eq!(writer.info("a").await.next_offset, 10);
    let info = writer.get_info().await;
    assert_eq!(info.data_state(), DataState::Member);
    writer.stop().await;
}

// The following tests run the binary as in a pod: keys and certificates are mounted as Secrets,
// both ports use TLS, the operator bootstraps it, and a signal stops it.

/// A mounted Secret, with the symlink layout that the kubelet uses for atomic updates.
struct MountedSecret {
    path: PathBuf,
    version: u32,
}

impl MountedSecret {
    fn mount(path: PathBuf, files: &[(&str, &[u8])]) -> Self {
        fs::create_dir(&path).unwrap();
        let mut secret = Self { path, version: 0 };
        secret.change(files);
        secret
    }

    fn change(&mut self, files: &[(&str, &[u8])]) {
        self.version += 1;
        let version = format!("..2026_11_25.{}", self.version);
        let target = self.path.join(&version);
        fs::create_dir(&target).unwrap();
        for (name, content) in files {
            let file = target.join(name);
            fs::write(&file, content).unwrap();
            fs::set_permissions(&file, Permissions::from_mode(0o440)).unwrap();
        }
        let next = self.path.join("..data_tmp");
        symlink(&version, &next).unwrap();
        fs::rename(&next, self.path.join("..data")).unwrap();
        for (name, _) in files {
            let shown = self.path.join(name);
            if !shown.exists() {
                symlink(Path::new("..data").join(name), shown).unwrap();
            }
        }
    }
}

struct WriterPod {
    child: tokio::process::Child,
    authority: Authority,
    tls: MountedSecret,
    admin: AdminClient<Channel>,
    user: WriterClient<Channel>,
    /// Uses a separate connection, because responses in flight are lost if a connection closes
    /// while its client is still sending.
    appender: WriterClient<Channel>,
    ops: OpsPort,
}

fn issue(authority: &Authority, identity: SpiffeId, usage: LeafUsage) -> IssuedCertificate {
    let ip_addresses = vec![Ipv4Addr::LOCALHOST.into()];
    let lifetime = Duration::from_secs(3600);
    let request = Request {
        identity,
        usage,
        dns_names: vec![],
        ip_addresses,
        lifetime,
    };
    authority.issue(&request, &SystemClock).unwrap()
}

fn writer_certificate(authority: &Authority) -> IssuedCertificate {
    let identity = SpiffeId::writer("td", "a", "main").unwrap();
    issue(authority, identity, LeafUsage::ServerAndClient)
}

fn files<'a>(
    issued: &'a IssuedCertificate,
    authority: &'a Authority,
) -> [(&'static str, &'a [u8]); 3] {
    [
        ("tls.key", issued.key_pem.as_bytes()),
        ("tls.crt", issued.chain_pem.as_bytes()),
        ("ca.crt", authority.bundle_pem().as_bytes()),
    ]
}

/// Connects with a certificate for this identity.
fn connect(dir: &TestDir, authority: &Authority, identity: SpiffeId, address: &str) -> Channel {
    let name = identity.as_str().replace('/', "-");
    let directory = dir.path().join(name);
    let issued = issue(authority, identity, LeafUsage::Client);
    write_directory(&directory, &issued, authority.bundle_pem()).unwrap();
    let tls = Tls::open(&directory, Arc::new(SystemClock)).unwrap();
    channel(Arc::new(tls.connect(Arc::new(TcpConnect))), address).unwrap()
}

impl WriterPod {
    async fn start(dir: &TestDir) -> Self {
        let lifetime = Duration::from_secs(7200);
        let authority = Authority::generate("td", lifetime, &SystemClock).unwrap();
        let path = |name: &str| dir.path().join(name);
        let tls = MountedSecret::mount(
            path("tls"),
            &files(&writer_certificate(&authority), &authority),
        );
        let keks = MountedSecret::mount(path("keks"), &[("1", &[1; 32]), ("2", &[2; 32])]);
        let flag = |name: &str, value: &Path| format!("--{name}={}", value.display());
        let mut child = tokio::process::Command::new(env!("CARGO_BIN_EXE_pyramid-writer"))
            .arg(flag("data-dir", &path("data")))
            .arg(flag("kek-file", &keks.path))
            .arg(flag("tls", &tls.path))
            .arg(format!("--object-store=file:{}", path("objects").display()))
            .args(["--listen=127.0.0.1:0", "--admin-listen=127.0.0.1:0"])
            .args([
                "--ops-listen=127.0.0.1:0",
                "--segment-bytes=16777216",
                "--log=off",
            ])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let mut lines = tokio::io::BufReader::new(child.stdout.take().unwrap()).lines();
        let ready = timeout(DEADLINE, lines.next_line())
            .await
            .expect("the Writer is ready in time");
        let ready = ready.unwrap().expect("the Writer prints its addresses");
        let address = |key: &str| -> String {
            let found = ready.split(' ').find_map(|word| word.strip_prefix(key));
            found
                .unwrap_or_else(|| panic!("{key} in {ready}"))
                .to_owned()
        };
        let operator = SpiffeId::operator("td").unwrap();
        let user = SpiffeId::service_account("td", "a", "user").unwrap();
        let admin = connect(dir, &authority, operator, &address("admin="));
        let user = connect(dir, &authority, user, &address("writer="));
        let appender = SpiffeId::service_account("td", "a", "appender").unwrap();
        let appender = connect(dir, &authority, appender, &address("writer="));
        Self {
            child,
            tls,
            admin: AdminClient::new(admin),
            user: WriterClient::new(user),
            appender: WriterClient::new(appender),
            ops: OpsPort::tcp(address("ops=")),
            authority,
        }
    }

    async fn info(&mut self) -> pb::GetInfoResponse {
        self.admin
            .get_info(pb::GetInfoRequest {})
            .await
            .unwrap()
            .into_inner()
    }

    /// Returns the statuses of the startup, liveness and readiness probes.
    async fn probes(&self) -> [u16; 3] {
        let mut statuses = [0; 3];
        for (status, path) in statuses
            .iter_mut()
            .zip(["/startupz", "/healthz", "/readyz"])
        {
            *status = get(&self.ops, path).await.unwrap().0;
        }
        statuses
    }

    /// Bootstraps the cluster, with a stream and a subscription that a whole namespace may use.
    async fn bootstrap(&mut self) {
        let cluster_id = bytes::Bytes::from(CLUSTER.to_vec());
        let request = pb::BootstrapRequest {
            cluster_id: cluster_id.clone(),
            ..Default::default()
        };
        self.admin.bootstrap(request).await.unwrap();
        let every = || vec!["spiffe://td/ns/a/sa/*".to_owned()];
        let permissions = pb::StreamPermissions {
            appenders: every(),
            readers: every(),
            ..Default::default()
        };
        let stream = pb::PutStream {
            permissions: Some(permissions),
            ..declaration("orders")
        };
        let put = pb::PutStreamsRequest {
            cluster_id: cluster_id.clone(),
            streams: vec![stream],
        };
        self.admin.put_streams(put).await.unwrap();
        let subscription = pb::PutSubscription {
            service_accounts: every(),
            ..subscription("s", 1, &["orders"])
        };
        let put = pb::PutSubscriptionsRequest {
            cluster_id,
            subscriptions: vec![subscription],
        };
        let put = self
            .admin
            .put_subscriptions(put)
            .await
            .unwrap()
            .into_inner();
        assert_eq!(put.results[0].refused, None);
    }

    /// Sends SIGTERM, as Kubernetes does, and returns the exit code.
    async fn terminate(&mut self) -> Option<i32> {
        send_sigterm(self.child.id().expect("the process is running"));
        let ended: io::Result<_> = timeout(DEADLINE, self.child.wait())
            .await
            .expect("the process exits in time");
        ended.unwrap().code()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_waits_for_bootstrap_and_reloads_certificates() {
    let dir = TestDir::new();
    let mut pod = WriterPod::start(&dir).await;
    let empty = pod.info().await;
    assert_eq!(
        (empty.data_state(), empty.cluster_id.len()),
        (DataState::Empty, 0)
    );
    assert_eq!(
        pod.probes().await,
        [200, 200, 503],
        "the pod is alive but not ready"
    );
    assert_eq!(empty.trust_bundle_sha256.len(), 64);
    let stranger = pb::GetStreamRequest {
        stream: "orders".into(),
    };
    let early = pod.user.get_stream(stranger).await.unwrap_err();
    assert_eq!(
        pb::Refusal::from_status(&early).reason(),
        Reason::Unavailable
    );

    pod.bootstrap().await;
    let member = pod.info().await;
    assert_eq!(
        (member.data_state(), member.leader),
        (DataState::Member, true)
    );
    wait_until("readiness", async || pod.probes().await == [200; 3]).await;
    let mut session = Session::open(&mut pod.user).await;
    assert_eq!(
        offsets(session.append(append("orders", &["x"])).await),
        (0, 1)
    );

    let renewed = writer_certificate(&pod.authority);
    pod.tls.change(&files(&renewed, &pod.authority));
    let before = member.serving_certificate_serial;
    let renewing = async {
        loop {
            let info = pod.info().await;
            if info.serving_certificate_serial != before {
                return info.trust_bundle_sha256;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let bundle = timeout(DEADLINE, renewing)
        .await
        .expect("the new certificate is loaded");
    assert_eq!(bundle, member.trust_bundle_sha256);
    assert_eq!(
        offsets(session.append(append("orders", &["y"])).await),
        (1, 2),
        "no restart"
    );
    assert_eq!(pod.terminate().await, Some(0));
}

/// Appends until the Writer closes the session. Returns the number of acknowledged appends,
/// including the one that the caller made before.
async fn append_until_closed(session: &mut Session) -> u64 {
    let mut responded = 1;
    let Session {
        requests,
        responses,
    } = session;
    let appending = async { while requests.send(append("orders", &["y"])).await.is_ok() {} };
    let receiving = async {
        while let Ok(Some(response)) = responses.message().await {
            match response.result.unwrap() {
                AppendResult::Appended(appended) => {
                    assert_eq!(appended.first_offset, Some(responded));
                    responded += 1;
                }
                AppendResult::Refused(refusal) => {
                    // Without a producer id, an append that may have been written is not retried.
                    let has_no_effect = refusal.effect() == pb::Effect::NoEffect;
                    assert_eq!(refusal.retry, has_no_effect, "{refusal:?}");
                }
            }
        }
    };
    tokio::select! {
        () = receiving => {}
        () = async { appending.await; std::future::pending().await } => {}
    }
    responded
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_completes_open_calls() {
    let dir = TestDir::new();
    let mut pod = WriterPod::start(&dir).await;
    pod.bootstrap().await;
    let mut session = Session::open(&mut pod.appender).await;
    assert_eq!(
        offsets(session.append(append("orders", &["x"])).await),
        (0, 1)
    );
    let watched = pb::WatchRequest {
        streams: vec!["orders".into()],
    };
    let mut watch = pod.user.watch(watched).await.unwrap().into_inner();
    assert!(watch.message().await.unwrap().is_some());
    let follow = pb::ReadRequest {
        follow: true,
        ..read("orders", 0)
    };
    let mut items = pod.user.read(follow).await.unwrap().into_inner();
    assert!(items.message().await.unwrap().is_some());
    let (to, requests) = mpsc::channel(1);
    let hello = pb::AttachHello {
        subscription: "s".into(),
        ..Default::default()
    };
    to.send(pb::AttachRequest {
        message: Some(ToWriter::Hello(hello)),
    })
    .await
    .unwrap();
    let attached = pod
        .user
        .attach(ReceiverStream::new(requests))
        .await
        .unwrap();
    let mut attached = attached.into_inner();
    assert!(attached.message().await.unwrap().is_some());

    // No client closes its call, so each final message comes from the Writer. The calls are read
    // concurrently, because the Writer does not wait for clients that do not read.
    let followed = async {
        let mut refused = None;
        while let Some(item) = items.message().await.unwrap() {
            if let Item::Refused(refusal) = item.item.unwrap() {
                refused = Some((refusal.reason(), refusal.retry));
            }
        }
        refused
    };
    let assigned = async {
        let mut refused = None;
        while let Some(response) = attached.message().await.unwrap() {
            if let FromWriter::Refused(refusal) = response.message.unwrap() {
                refused = Some((refusal.reason(), refusal.retry));
            }
        }
        refused
    };
    let watched = async { while watch.message().await.unwrap().is_some() {} };
    let (code, responded, followed, assigned, ()) = tokio::join!(
        pod.terminate(),
        append_until_closed(&mut session),
        followed,
        assigned,
        watched
    );
    assert_eq!([followed, assigned], [Some((Reason::Unavailable, true)); 2]);
    assert_eq!(code, Some(0));
    crate::print_stats(&format!(
        "{responded} appends were acknowledged before the shutdown"
    ));
    drop(to);

    // Every acknowledged record must have survived.
    let keks = format!("1 = {}\n2 = {}\n", "01".repeat(32), "02".repeat(32));
    fs::write(dir.path().join("kek"), keks).unwrap();
    let writer = dir.start(&[], &BINARY_SEGMENT_FLAGS).await;
    assert!(writer.info("orders").await.next_offset >= responded);
    writer.stop().await;
}

// Even at trace level, the binary never logs a secret.

const MARKER: &str = "the secret of this record";

/// Starts the binary with trace logging into a file.
async fn start(dir: &TestDir, format: &str) -> (KillOnDrop, Writer) {
    let mut command = dir.command(&["--log", "trace", "--log-format", format]);
    let log = File::create(dir.path().join("log")).unwrap();
    let mut program = command.stdout(Stdio::piped()).stderr(log).spawn().unwrap();
    let out = program.stdout.take().unwrap();
    let program = KillOnDrop(program);
    let ready = tokio::task::spawn_blocking(move || {
        let mut ready = String::new();
        BufReader::new(out).read_line(&mut ready).unwrap();
        ready
    });
    let ready = ready.await.unwrap();
    let address = |name: &str| {
        let named = ready
            .split_whitespace()
            .find_map(|word| word.strip_prefix(name));
        named
            .unwrap_or_else(|| panic!("{name} in {ready:?}"))
            .to_owned()
    };
    let connect = |name: &str| channel(Arc::new(TcpConnect), &address(name)).unwrap();
    let writer = Writer {
        address: address("writer="),
        calls: WriterClient::new(connect("writer=")),
        admin: AdminClient::new(connect("admin=")),
        health: HealthClient::new(connect("writer=")),
        ops: OpsPort::tcp(address("ops=")),
        #[expect(
            clippy::disallowed_methods,
            reason = "a placeholder task that finishes immediately"
        )]
        running: tokio::spawn(async { Ok(()) }),
        shutdown: CancellationToken::new(),
    };
    (program, writer)
}

/// Returns the text forms in which bytes might appear in a log.
fn text_encodings(secret: &[u8]) -> [String; 5] {
    let hex: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
    let listed = format!("{secret:?}");
    // Drop the brackets, so that the bytes also match inside a longer list.
    let listed = listed.trim_matches(['[', ']']).to_owned();
    let escaped = format!("{:?}", bytes::Bytes::copy_from_slice(secret));
    let escaped = escaped
        .trim_start_matches("b\"")
        .trim_end_matches('"')
        .to_owned();
    [
        hex.clone(),
        hex.to_uppercase(),
        listed,
        escaped,
        base64(secret),
    ]
}

fn base64(secret: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let whole = secret.chunks_exact(3).flat_map(|three| {
        let bits = three
            .iter()
            .fold(0, |bits, byte| bits << 8 | usize::from(*byte));
        [18, 12, 6, 0].map(|shift| char::from(DIGITS[bits >> shift & 63]))
    });
    whole.collect()
}

#[test]
fn secret_is_rendered_in_every_form() {
    let forms = text_encodings(b"\x00\xffAB");
    assert_eq!(
        forms,
        [
            "00ff4142",
            "00FF4142",
            "0, 255, 65, 66",
            "\\0\\xffAB",
            "AP9B"
        ]
    );
}

/// Runs a Writer that bootstraps, ships, serves locations and records, and hits a store failure.
/// Returns its log and the secrets that it handled.
async fn run(format: &str) -> (String, Vec<(&'static str, String)>) {
    let dir = TestDir::new();
    let (program, mut writer) = start(&dir, format).await;
    writer.bootstrap(CLUSTER).await.unwrap();
    writer.put_stream("a").await;
    writer.append("a", &[MARKER, "x"]).await;
    writer.seal("a").await;
    let items = writer
        .read(pb::ReadRequest {
            chunk_versions: READABLE_VERSIONS.to_vec(),
            ..read("a", 0)
        })
        .await;
    let location = items.iter().find_map(|item| match item {
        Item::Chunk(location) => Some(location.clone()),
        Item::Start(_)
        | Item::Batches(_)
        | Item::CaughtUp(_)
        | Item::ContinueAt(_)
        | Item::Refused(_) => None,
    });
    let location = location.expect("the read returns a chunk location");
    let items = writer.read(read("a", 0)).await;
    assert_eq!(items.iter().flat_map(values).count(), 2);
    writer
        .session()
        .await
        .append(append("missing", &[MARKER]))
        .await
        .unwrap_err();

    // Break the store by replacing its directory with a file.
    let objects = dir.path().join("objects");
    fs::rename(&objects, dir.path().join("elsewhere")).unwrap();
    fs::write(&objects, "").unwrap();
    writer.append("a", &[MARKER]).await;
    writer.seal_only("a").await;
    let log = || fs::read_to_string(dir.path().join("log")).unwrap();
    wait_until("a failed upload is logged", async || {
        log().contains("chunk upload failed")
    })
    .await;
    drop(program);

    let kek = fs::read_to_string(dir.path().join("kek")).unwrap();
    let kek = kek.rsplit('=').next().unwrap().trim();
    let kek: Vec<u8> = (0..kek.len() / 2)
        .map(|place| u8::from_str_radix(&kek[2 * place..2 * place + 2], 16).unwrap())
        .collect();
    let mut secrets = Vec::new();
    let held: [(&str, &[u8]); 4] = [
        ("a record", MARKER.as_bytes()),
        ("a chunk's encryption key", &location.encryption_key),
        ("a chunk's tag key", &location.mac_key),
        ("the KEK", &kek),
    ];
    for (name, secret) in held {
        assert!(secret.len() >= 25, "{name}");
        secrets.extend(text_encodings(secret).map(|form| (name, form)));
    }
    (log(), secrets)
}

#[tokio::test(flavor = "multi_thread")]
async fn trace_log_contains_no_record_or_key() {
    for format in ["text", "json"] {
        let (log, secrets) = run(format).await;
        for (name, secret) in &secrets {
            assert!(!log.contains(secret), "{name} is logged as {secret}");
        }
        // Check that the log is detailed enough for the search to be meaningful.
        assert!(log.lines().count() > 200, "{}", log.lines().count());
        for shown in ["shipped a chunk", "opened the write-ahead log", "TRACE"] {
            assert!(log.contains(shown), "{shown} is not logged");
        }
    }
}
