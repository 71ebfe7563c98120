//! An in-memory network for tests on the paused clock, which would jump while a real socket has
//! data in flight.
//!
//! All tests of a process share the network. A port is never handed out twice, so a client cannot
//! reach the server of another test. Host names are ignored.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use parking_lot::Mutex;
use pyramid_runtime::net::{BoxIo, Connect, PipeAccept, PipeConnect, pipes};

/// The address that selects a free port.
pub const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// The first port that is handed out. Connections to lower ports are always refused.
const FIRST_PORT: u16 = 1024;

static PORTS: Mutex<BTreeMap<u16, PipeConnect>> = Mutex::new(BTreeMap::new());

/// Opens a port, and returns its address and its listener. `address` is [`ANY_PORT`], or the
/// address of a server that restarts. Connections are refused once the listener is dropped.
#[must_use]
pub fn listen(mut address: SocketAddr) -> (SocketAddr, PipeAccept) {
    let (connect, accept) = pipes();
    let mut ports = PORTS.lock();
    if address.port() == 0 {
        address.set_port(
            ports
                .last_key_value()
                .map_or(FIRST_PORT, |(last, _)| last + 1),
        );
    }
    ports.insert(address.port(), connect);
    (address, accept)
}

/// Connects to the ports that [`listen`] has opened.
#[derive(Clone, Copy, Debug)]
pub struct FakeConnect;

#[tonic::async_trait]
impl Connect for FakeConnect {
    async fn connect(&self, address: &str) -> io::Result<BoxIo> {
        let port = address
            .rsplit_once(':')
            .and_then(|(_, port)| port.parse::<u16>().ok());
        let Some(pipe) = port.and_then(|port| PORTS.lock().get(&port).cloned()) else {
            return Err(io::ErrorKind::ConnectionRefused.into());
        };
        pipe.connect(address).await
    }
}
