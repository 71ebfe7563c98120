//! Tests of the automatic TLS setup of `pyramid dev`, and of the errors that rejected clients get.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nix::sys::signal::Signal;

use crate::harness::{DevProcess, command, path_str, run};

fn restart(dev: &mut DevProcess) {
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    dev.restart();
}

/// Reads the stream `orders` from the Writer at `address`.
fn read(address: &str, tls: Option<&str>) -> crate::harness::CommandOutput {
    let mut command = command();
    command.args(["stream", "read", "orders", "--writer", address]);
    run(command.args(tls.map(|tls| ["--tls", tls]).into_iter().flatten()))
}

#[test]
fn certificates_are_created_once() {
    let mut dev = DevProcess::start().with_orders(&["tea"]);
    let tls = dev.data_dir().join("tls");
    let mode = |path: &str| {
        std::fs::metadata(tls.join(path))
            .unwrap()
            .permissions()
            .mode()
            & 0o777
    };
    assert_eq!(["", "ca", "user"].map(mode), [0o700; 3]);
    assert_eq!(
        ["ca/ca.key", "user/tls.key", "pusher/tls.key"].map(mode),
        [0o600; 3]
    );
    let content = |path: &str| std::fs::read(tls.join(path)).unwrap();
    let root = content("ca/ca.crt");
    let user = content("user/tls.crt");
    restart(&mut dev);
    assert_eq!(
        (content("ca/ca.crt"), content("user/tls.crt")),
        (root, user)
    );
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "tea\n");
}

#[test]
fn lost_certificates_are_reissued_with_same_access() {
    let mut dev = DevProcess::start().with_orders(&["tea"]);
    let permissions = dev.run(["stream", "permissions", "orders"]).ok();
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    std::fs::remove_dir_all(dev.data_dir().join("tls")).unwrap();
    dev.restart();
    assert_eq!(
        dev.run(["stream", "permissions", "orders"]).ok(),
        permissions
    );
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "tea\n");
}

#[test]
fn damaged_ca_fails_startup_with_a_hint() {
    let mut dev = DevProcess::start().with_orders(&["tea"]);
    assert_eq!(dev.signal(Signal::SIGTERM), Some(0));
    std::fs::write(dev.data_dir().join("tls/ca/ca.key"), "no key").unwrap();
    let error = run(&mut dev.dev()).expect_failure(1);
    let hint = format!(
        "move {} away to recreate",
        dev.data_dir().canonicalize().unwrap().join("tls").display()
    );
    assert!(
        error.contains(&hint) && error.contains("damaged"),
        "{error}"
    );
}

#[test]
fn writer_accepts_only_certificates_from_its_ca() {
    let dev = DevProcess::start().with_orders(&["tea"]);
    let other = DevProcess::start();
    let writer = dev.startup_info["writer"].as_str().unwrap();
    let tls =
        |dev: &DevProcess, name: &str| path_str(&dev.data_dir().join("tls").join(name)).to_owned();
    // Both the `tls` directory and the directory of a single identity work.
    for directory in [tls(&dev, ""), tls(&dev, "user")] {
        assert_eq!(read(writer, Some(&directory)).ok(), "tea\n");
    }
    let error = read(writer, None).expect_failure(1);
    let expected = format!("error: {writer} requires TLS; pass --tls");
    assert!(error.starts_with(&expected), "{error}");
    let error = read(writer, Some(&tls(&other, ""))).expect_failure(1);
    assert!(
        error.contains(writer) && error.contains("is not signed by a CA in"),
        "{error}"
    );
    let missing = path_str(&dev.dir.path().join("missing")).to_owned();
    let error = read(writer, Some(&missing)).expect_failure(1);
    assert!(
        error.contains("a TLS directory must contain tls.key, tls.crt and ca.crt"),
        "{error}"
    );
}

#[test]
fn writer_hostname_is_verified() {
    let dev = DevProcess::start_with(&["--listen", "0.0.0.0:0"]).with_orders(&["tea"]);
    let port = dev.startup_info["writer"]
        .as_str()
        .unwrap()
        .rsplit_once(':')
        .unwrap()
        .1;
    let tls = dev.data_dir().join("tls");
    for name in ["127.0.0.1", "localhost"] {
        assert_eq!(
            read(&format!("{name}:{port}"), Some(path_str(&tls))).ok(),
            "tea\n"
        );
    }
    let error = read(&format!("127.0.0.2:{port}"), Some(path_str(&tls))).expect_failure(1);
    assert!(
        error.contains("is not valid for 127.0.0.2, only for"),
        "{error}"
    );
}

#[test]
fn server_without_tls_is_reported() {
    let dev = DevProcess::start();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            drop(stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n"));
            // Closing a connection with unread data would reset it.
            drop(stream.shutdown(Shutdown::Write));
            drop(stream.read_to_end(&mut Vec::new()));
        }
    });
    let tls = dev.data_dir().join("tls");
    let error = read(&address, Some(path_str(&tls))).expect_failure(1);
    assert!(error.contains("does not speak TLS"), "{error}");
    let error = read(&address, None).expect_failure(1);
    assert!(error.contains("is not a Writer"), "{error}");
}

#[test]
fn remote_address_requires_tls() {
    let error = read("192.0.2.1:7400", None).expect_failure(1);
    let expected = "error: 192.0.2.1:7400 is a remote address and requires TLS; pass --tls";
    assert!(error.starts_with(expected), "{error}");
}

#[test]
fn certificate_issue_validates_identity_and_directory() {
    let dev = DevProcess::start().with_orders(&["tea"]);
    let issue_command = |ca_dir: &Path, identity: &str, out: &Path| {
        let mut issue = command();
        issue.args([
            "certificate",
            "issue",
            "--identity",
            identity,
            "--out-dir",
            path_str(out),
        ]);
        issue.arg("--ca-dir").arg(ca_dir);
        issue
    };
    let ca_dir = dev.data_dir();
    let issue = |identity: &str, out: &Path| run(&mut issue_command(&ca_dir, identity, out));
    let out = dev.dir.path().join("reports");
    let issued = run(issue_command(&ca_dir, "reports", &out).args(["--output", "json"]));
    let issued = issued.json().remove(0);
    let identity = issued["identity"].as_str().unwrap();
    assert!(identity.starts_with("spiffe://dev-"), "{identity}");
    assert!(
        identity.ends_with(".pyramid/ns/dev/sa/reports"),
        "{identity}"
    );
    // Issuing again renews the certificate.
    issue("reports", &out).ok();

    for taken in [&out, &ca_dir.join("tls/user")] {
        let error = issue("audit", taken).expect_failure(1);
        assert!(error.contains("choose a new directory for"), "{error}");
    }
    std::fs::remove_file(out.join("ca.crt")).unwrap();
    std::os::unix::fs::symlink("../shared.crt", out.join("ca.crt")).unwrap();
    let error = issue("reports", &out).expect_failure(1);
    assert!(
        error.contains("is a link to ../shared.crt, which would not be updated"),
        "{error}"
    );
    let error = issue("spiffe://td/a", &dev.dir.path().join("new")).expect_failure(1);
    assert!(
        error.contains("does not belong to trust domain dev-"),
        "{error}"
    );
    let full = dev.dir.path();
    let error = issue("reports", full).expect_failure(1);
    assert!(error.contains("is not empty and has no tls.crt"), "{error}");
    let error = run(&mut issue_command(&full.join("nowhere"), "reports", &out)).expect_failure(1);
    assert!(
        error.contains("`pyramid certificate init --ca-dir"),
        "{error}"
    );
}
