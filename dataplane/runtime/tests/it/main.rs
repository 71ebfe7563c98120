//! This test changes the process-wide open file limit, so it runs in its own process.

use std::fs::File;
use std::net::Ipv4Addr;

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use pyramid_runtime::net::{Accept, AcceptedConnection, TcpAccept};
use pyramid_runtime::open_files;
use tokio::net::TcpStream;

/// With this limit, 32 descriptors are reserved, 16 of them for probes.
const LIMIT: u64 = 128;

/// Opens both ends of a connection, which uses two descriptors of this process.
async fn connect(accept: &TcpAccept) -> std::io::Result<(TcpStream, AcceptedConnection)> {
    let client = TcpStream::connect(accept.local_address()?).await?;
    Ok((client, accept.accept().await?))
}

#[tokio::test]
async fn file_descriptors_are_reserved_for_process_and_probes() {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, LIMIT, hard).unwrap();
    let listen = || TcpAccept::bind((Ipv4Addr::LOCALHOST, 0).into());
    let clients = listen().await.unwrap();
    let probes = listen().await.unwrap().for_probes();
    let mut connections = Vec::new();
    let refusal = loop {
        match connect(&clients).await {
            Ok(connection) => connections.push(connection),
            Err(error) => break error,
        }
    };
    assert_eq!(refusal.raw_os_error(), Some(Errno::EMFILE as i32));
    connections.push(connect(&probes).await.expect("probes are still accepted"));
    let own: Result<Vec<File>, _> = (0..16).map(|_| File::open("/dev/null")).collect();
    own.expect("the process can still open files");

    open_files::raise_limit();
    let raised = if cfg!(target_os = "macos") {
        hard.min(10_240)
    } else {
        hard
    };
    assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (raised, hard));
    connect(&clients)
        .await
        .expect("the raised limit admits more clients");
}
