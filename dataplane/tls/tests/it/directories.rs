//! Tests of reading and writing TLS directories.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use pyramid_tls::authority::{LeafUsage, Request};
use pyramid_tls::{Error, Tls, bundle, replace_bundle, write_directory};

use crate::forge::TestCa;
use crate::test_pki::{TestPki, user_id, user_request, writer_id, writer_request};

/// Writes three regular files, as other tools would.
pub(crate) fn write_plain(directory: &Path, key: &str, chain: &str, bundle: &str) {
    fs::create_dir_all(directory).unwrap();
    for (name, text) in [("tls.key", key), ("tls.crt", chain), ("ca.crt", bundle)] {
        fs::write(directory.join(name), text).unwrap();
    }
}

#[test]
fn each_directory_problem_has_its_own_error() {
    let pki = TestPki::new();
    let issued = pki.authority.issue(&user_request(), &*pki.clock).unwrap();
    let other = pki.authority.issue(&user_request(), &*pki.clock).unwrap();
    let stranger = TestPki::new();
    let key = &*issued.key_pem;
    let chain = &*issued.chain_pem;
    let bundle = pki.authority.bundle_pem();
    let long = format!("{}{key}", "#\n".repeat(1 << 19));
    let leaf_as_root = format!("{bundle}{chain}");
    let many: String = (0..17)
        .map(|_| TestCa::root().root_pem().to_owned())
        .collect();
    let check = |key: &str, chain: &str, bundle: &str| {
        let path = pki.path("plain");
        write_plain(&path, key, chain, bundle);
        let error = Tls::open(&path, pki.clock.clone()).err();
        error.map(|error| error.to_string().replace(path.to_str().unwrap(), "DIR"))
    };
    assert_eq!(check(key, chain, bundle), None);
    let bad_key = "DIR/tls.key is not a PKCS#8 PEM private key; reissue it together with tls.crt";
    let unreadable = "DIR/tls.key cannot be read; check its permissions";
    let bad_chain = "DIR/tls.crt is not a PEM certificate; reissue it together with tls.key";
    let not_ca =
        "DIR/ca.crt contains a certificate that is not a CA; use the root certificate, not a leaf";
    let too_many = "DIR/ca.crt contains more than 16 certificates; remove old ones";
    let untrusted = "DIR: tls.crt does not chain to a root in ca.crt; get both from the same CA";
    for (key, chain, bundle, text) in [
        ("no key", chain, bundle, bad_key),
        (&long, chain, bundle, unreadable),
        (key, "", bundle, bad_chain),
        (key, &chain[..chain.len() / 2], bundle, bad_chain),
        (
            &other.key_pem,
            chain,
            bundle,
            "DIR: tls.key does not match tls.crt; reissue both",
        ),
        (key, chain, "", "DIR/ca.crt contains no certificate"),
        (key, chain, &leaf_as_root, not_ca),
        (key, chain, &many, too_many),
        (key, chain, stranger.authority.bundle_pem(), untrusted),
    ] {
        assert_eq!(check(key, chain, bundle).as_deref(), Some(text));
    }
    for name in ["tls.key", "tls.crt", "ca.crt"] {
        write_plain(&pki.path("plain"), key, chain, bundle);
        fs::remove_file(pki.path("plain").join(name)).unwrap();
        let error = Tls::open(&pki.path("plain"), pki.clock.clone()).unwrap_err();
        assert!(
            matches!(&error, Error::Missing { path } if path.ends_with(name)),
            "{error}"
        );
    }
}

#[test]
fn chain_with_intermediate_is_loaded() {
    let pki = TestPki::new();
    let root = TestCa::root();
    let client_cert = root.intermediate("intermediate", |_| {}).leaf(|_| {});
    let path = pki.path("chain");
    write_plain(
        &path,
        &client_cert.key_pem(),
        &client_cert.chain_pem(),
        root.root_pem(),
    );
    Tls::open(&path, pki.clock.clone()).unwrap();
    let leaf_only = client_cert.chain_pem();
    let end = leaf_only.find("-----END").unwrap() + "-----END CERTIFICATE-----\n".len();
    write_plain(
        &path,
        &client_cert.key_pem(),
        &leaf_only[..end],
        root.root_pem(),
    );
    let error = Tls::open(&path, pki.clock.clone()).unwrap_err();
    assert!(matches!(error, Error::Untrusted { .. }), "{error}");
}

#[test]
fn write_keeps_key_private_and_removes_old_versions() {
    let pki = TestPki::new();
    let request = writer_request();
    for _ in 0..3 {
        pki.open("writer", &request);
    }
    let path = pki.path("writer");
    let mode = fs::metadata(path.join("tls.key"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
    let mut names: Vec<String> = fs::read_dir(&path)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    let (hidden, plain) = names.split_at(2);
    assert_eq!(plain, ["ca.crt", "tls.crt", "tls.key"]);
    assert_eq!(
        hidden.iter().filter(|name| *name == "..data").count(),
        1,
        "{hidden:?}"
    );
}

#[test]
fn write_replaces_plain_files() {
    let pki = TestPki::new();
    write_plain(&pki.path("user"), "old", "old", "old");
    let issued = pki.authority.issue(&user_request(), &*pki.clock).unwrap();
    write_directory(&pki.path("user"), &issued, pki.authority.bundle_pem()).unwrap();
    Tls::open(&pki.path("user"), pki.clock.clone()).unwrap();
}

#[test]
fn writer_requires_a_writer_server_certificate() {
    let pki = TestPki::new();
    let open = |name: &str, request: &Request| {
        Tls::open_writer(&pki.write(name, request), pki.clock.clone())
    };
    assert_eq!(
        open("writer", &writer_request()).unwrap().identity(),
        &writer_id()
    );
    let no_server = Request {
        usage: LeafUsage::Client,
        ..writer_request()
    };
    let no_writer = Request {
        identity: user_id(),
        ..writer_request()
    };
    for (name, request) in [("no-server", no_server), ("no-writer", no_writer)] {
        let refused = open(name, &request).unwrap_err();
        let found =
            matches!(&refused, Error::NotWriter { identity, .. } if *identity == request.identity);
        assert!(found, "{name}: {refused}");
        // The same directory is valid for a client.
        Tls::open(&pki.path(name), pki.clock.clone()).unwrap();
    }
}

#[test]
fn status_describes_the_current_certificate() {
    let pki = TestPki::new();
    let tls = pki.user();
    let status = tls.status();
    assert_eq!(&status.identity, tls.identity());
    let digest = bundle::digest(pki.authority.bundle_pem()).unwrap();
    assert_eq!(status.bundle_sha256, bundle::hex(&digest));
    assert_eq!(status.serial.len(), 32);
    assert_eq!(
        status.not_after_ms - status.not_before_ms,
        (12 * 3600 + 300) * 1000
    );
    assert!(status.refused.iter().all(|(_, count)| *count == 0));
    let counts = (status.reloads, status.reload_failures, status.handshakes);
    assert_eq!(counts, (0, 0, 0));
}

#[test]
fn replacement_bundle_must_trust_the_certificate() {
    let pki = TestPki::new();
    let stranger = TestPki::new();
    let directory = pki.write("user", &user_request());
    let ours = pki.authority.bundle_pem();
    let theirs = stranger.authority.bundle_pem();
    let read = |name: &str| fs::read_to_string(directory.join(name)).unwrap();
    let pair = (read("tls.key"), read("tls.crt"));
    let both = bundle::join(&[ours, theirs]).unwrap();
    for (bundle, is_accepted) in [(&*both, true), (theirs, false), ("", false), (ours, true)] {
        let before = read("ca.crt");
        let replaced = replace_bundle(&directory, bundle, &*pki.clock);
        assert_eq!(replaced.is_ok(), is_accepted, "{replaced:?}");
        assert_eq!(read("ca.crt"), if is_accepted { bundle } else { &before });
        assert_eq!((read("tls.key"), read("tls.crt")), pair);
    }
    let replaced = replace_bundle(&directory, theirs, &*pki.clock);
    assert!(
        matches!(replaced, Err(Error::Untrusted { .. })),
        "{replaced:?}"
    );
    let mode = fs::metadata(directory.join("tls.key"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
}
