//! Tests of the commands that read a bucket with a token from a metadata service. The service and the
//! bucket are mocks on loopback.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::{fs, thread};

use crate::harness::{command, path_str, run};

/// A token in the formats of both providers.
const TOKEN: &str = r#"{"access_token": "mock", "expires_in": 3600, "expires_on": "4000000000"}"#;

/// Answers one request with each status and body in turn, and then stops.
fn serve(responses: Vec<(u16, &'static str)>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for (status, body) in responses {
            let (mut connection, _) = listener.accept().unwrap();
            let mut lines = BufReader::new(&connection).lines();
            while !lines.next().unwrap().unwrap().is_empty() {}
            let head = format!("connection: close\r\ncontent-length: {}", body.len());
            write!(connection, "HTTP/1.1 {status} Mock\r\n{head}\r\n\r\n{body}").unwrap();
        }
    });
    address
}

/// Runs `verb` on an empty bucket, while the metadata service first returns `failures`.
fn check_bucket_is_listed(verb: &str, url: &str, listing: &'static str, failures: &[u16]) {
    let failures = failures.iter().map(|status| (*status, ""));
    let metadata = serve(failures.chain([(200, TOKEN)]).collect()).to_string();
    let bucket = format!("http://{}", serve(vec![(200, listing)]));
    let dir = tempfile::tempdir().unwrap();
    let kek = dir.path().join("kek");
    fs::write(&kek, format!("k = {}\n", "0f".repeat(32))).unwrap();
    let outcome = run(command()
        .current_dir(dir.path())
        .env_clear()
        .env("HOME", dir.path())
        .env("GCE_METADATA_HOST", &metadata)
        .env("GCE_METADATA_IP", &metadata)
        .env("IDENTITY_ENDPOINT", format!("http://{metadata}/token"))
        .args([verb, "--kek-file", path_str(&kek)])
        .args(["--object-store", url, "--store-endpoint", &bucket]));
    assert!(
        outcome.stderr.contains("contains no Pyramid objects"),
        "{verb} {url}: {outcome:?}"
    );
}

#[test]
fn verify_and_recover_wait_for_the_metadata_service() {
    let google = "<ListBucketResult></ListBucketResult>";
    let azure = "<EnumerationResults><Blobs></Blobs></EnumerationResults>";
    // Six failed attempts are as many as the commands allow the bucket itself. For Google, each
    // attempt asks the service by its name and by its address.
    let cases: [(_, _, &[u16]); 2] = [
        ("gs://chunks", google, &[503; 12]),
        ("az://acme/chunks", azure, &[404, 404, 404, 410, 410, 410]),
    ];
    thread::scope(|scope| {
        for verb in ["verify", "recover"] {
            for (url, listing, failures) in cases {
                scope.spawn(move || check_bucket_is_listed(verb, url, listing, failures));
            }
        }
    });
}
