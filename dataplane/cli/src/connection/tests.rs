//! Tests how the CLI finds a Writer and explains failed connections.

use tokio::io::{DuplexStream, duplex};

use super::*;

/// A server that responds with fixed bytes.
struct CannedServer(&'static [u8]);

#[tonic::async_trait]
impl Connect for CannedServer {
    async fn connect(&self, _address: &str) -> io::Result<BoxIo> {
        let (mut server, client): (DuplexStream, DuplexStream) = duplex(1024);
        server.write_all(self.0).await?;
        let mut preface = [0; CLIENT_PREFACE.len()];
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(async move { server.read_exact(&mut preface).await.map(|_| ()) });
        Ok(Box::new(net::Connection::new(Box::new(client), tasks)))
    }
}

async fn probe_result(response: &'static [u8]) -> String {
    match probe(&CannedServer(response), "h:1", false).await {
        Ok(()) => "accepted".to_owned(),
        Err(error) => error.to_string(),
    }
}

#[tokio::test(start_paused = true)]
async fn plaintext_probe_classifies_the_first_bytes() {
    assert_eq!(
        probe_result(b"\0\0\x06\x04\0\0\0\0\0more").await,
        "accepted"
    );
    for response in [&b"\x15\x03\x03\0\x02\x02\x28"[..], b"", b"\0\0\x06"] {
        let error = probe_result(response).await;
        assert!(error.starts_with("h:1 requires TLS; pass --tls"), "{error}");
    }
    let error = probe_result(b"HTTP/1.1 400 Bad Request\r\n").await;
    assert!(
        error.starts_with("the server at h:1 is not a Writer"),
        "{error}"
    );
}

#[test]
fn plaintext_is_allowed_only_on_localhost() {
    for address in [
        "127.0.0.1:7400",
        "127.9.9.9:1",
        "[::1]:7400",
        "localhost:7400",
    ] {
        assert!(plain_connector(&[address.to_owned()]).is_ok(), "{address}");
    }
    for address in [
        "10.0.0.1:7400",
        "[::]:7400",
        "0.0.0.0:1",
        "writer:7400",
        "localhost.a:1",
    ] {
        let here = "127.0.0.1:7400".to_owned();
        let error = plain_connector(&[here, address.to_owned()])
            .err()
            .unwrap()
            .to_string();
        assert!(
            error.starts_with(address) && error.contains("pass --tls"),
            "{error}"
        );
    }
}

#[test]
fn chunk_flags_override_the_dev_settings() {
    let address = "127.0.0.1:1".parse().unwrap();
    let dev = |ca: Option<&str>, http| DevInfo {
        pid: 1,
        cluster_id: String::new(),
        writer: address,
        admin: address,
        replicas: Vec::new(),
        local: address,
        kafka: None,
        ops: None,
        pusher_ops: None,
        tls: PathBuf::new(),
        object_store: "s3://orders".to_owned(),
        objects: None,
        object_store_ca: ca.map(PathBuf::from),
        object_store_http: http,
        outboxes: Vec::new(),
        kek_file: PathBuf::new(),
    };
    let flags = |ca: Option<&str>, http| ChunkArgs {
        store_ca: ca.map(PathBuf::from),
        store_http: http,
    };
    let dev_with_ca = Some(dev(Some("dev.pem"), false));
    for (flags, dev, ca, http) in [
        (flags(None, false), None, None, false),
        (flags(Some("a.pem"), false), None, Some("a.pem"), false),
        (flags(None, true), None, None, true),
        (
            flags(None, false),
            dev_with_ca.clone(),
            Some("dev.pem"),
            false,
        ),
        (flags(Some("a.pem"), true), dev_with_ca, Some("a.pem"), true),
        (flags(None, false), Some(dev(None, true)), None, true),
    ] {
        let expected = HttpSettings {
            ca_file: ca.map(PathBuf::from),
            allows_plain_http: http,
        };
        assert_eq!(flags.settings(dev.as_ref()), expected);
    }
}

#[test]
fn missing_ca_file_is_an_error() {
    let target = WriterTarget::plain(Vec::new());
    assert!(target.fetcher(ChunkArgs::default()).is_ok());
    let dir = tempfile::tempdir().unwrap();
    let missing = ChunkArgs {
        store_ca: Some(dir.path().join("ca.pem")),
        store_http: false,
    };
    let error = format!("{:#}", target.fetcher(missing).unwrap_err());
    assert!(error.starts_with("--store-ca: "), "{error}");
}

#[test]
fn dev_tls_directory_has_user_and_operator_certificates() {
    let dev = tempfile::tempdir().unwrap();
    let one = CredentialDirs {
        user: dev.path().to_owned(),
        operator: dev.path().to_owned(),
    };
    assert_eq!(CredentialDirs::find(dev.path()), one);
    let user = dev.path().join("user");
    let operator = dev.path().join("operator");
    std::fs::create_dir(&user).unwrap();
    assert_eq!(
        CredentialDirs::find(dev.path()),
        CredentialDirs { user, operator }
    );
    std::fs::write(dev.path().join("tls.crt"), "").unwrap();
    assert_eq!(CredentialDirs::find(dev.path()), one);
}

#[test]
fn pusher_is_used_unless_a_flag_overrides_it() {
    let args = |writer: &[&str], data_dir: Option<&str>, local: Option<&str>| Args {
        writer: writer.iter().map(|address| (*address).to_owned()).collect(),
        admin: None,
        tls: None,
        data_dir: data_dir.map(PathBuf::from),
        pusher: local.map(str::to_owned),
        kubernetes: None,
    };
    let url = Some("http://127.0.0.1:7410");
    for (args, uses_pusher) in [
        (args(&[], None, url), true),
        (args(&[], None, None), false),
        (args(&["127.0.0.1:1"], None, url), false),
        (args(&[], Some("data"), url), false),
    ] {
        assert_eq!(args.pusher().is_some(), uses_pusher, "{args:?}");
    }
    let target = args(&[], None, Some("http://127.0.0.1:7410/"))
        .target()
        .unwrap();
    assert_eq!(
        (target.writers, target.access),
        (vec!["127.0.0.1:7410".to_owned()], AccessMethod::Pusher)
    );
    for url in [
        "127.0.0.1:7410",
        "https://127.0.0.1:7410",
        "http://10.0.0.1:7410",
        "http://",
        "",
    ] {
        let error = args(&[], None, Some(url))
            .target()
            .err()
            .unwrap()
            .to_string();
        let expected = format!(
            "PYRAMID_PUSHER={url} must be an HTTP URL on localhost, such as \
                 http://127.0.0.1:7410"
        );
        assert_eq!(error, expected);
    }
}

#[test]
fn pod_defaults_to_its_pusher() {
    let args = |kubernetes: bool| Args {
        writer: Vec::new(),
        admin: None,
        tls: None,
        data_dir: None,
        pusher: None,
        kubernetes: kubernetes.then(|| "10.96.0.1".to_owned()),
    };
    let target = |args: Args| {
        let target = args.target().unwrap();
        (target.writers, target.access)
    };
    let pusher = (vec!["127.0.0.1:7410".to_owned()], AccessMethod::Pusher);
    let writer = (vec!["127.0.0.1:7400".to_owned()], AccessMethod::Direct);
    assert_eq!(target(args(true)), pusher);
    assert_eq!(target(args(false)), writer);
    for named in [
        Args {
            admin: Some(vec!["127.0.0.1:1".to_owned()]),
            ..args(true)
        },
        Args {
            tls: Some(PathBuf::from("tls")),
            ..args(true)
        },
        Args {
            writer: vec![DEFAULT_WRITER_ADDRESS.to_owned()],
            ..args(true)
        },
    ] {
        assert_eq!(target(named), writer);
    }
}
