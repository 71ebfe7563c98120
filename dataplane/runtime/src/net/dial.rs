//! Connects to a name that has several addresses, with the staggered attempts of RFC 8305.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The timeout of the TCP handshake with one address. It is short because the peer's kernel
/// completes the handshake even if the peer is busy.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// The head start of each attempt over the next one (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The time within which all attempts start, so that a caller's timeout does not cut off the end of
/// a long list.
const START_WINDOW: Duration = Duration::from_secs(1);

/// Returns the first connection that succeeds, or the last error. The next attempt starts when one
/// fails or after a delay, and earlier attempts continue.
pub(super) async fn connect_any<T, F>(
    addresses: Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T>
where
    T: Send + 'static,
    F: Future<Output = io::Result<T>> + Send + 'static,
{
    let count = u32::try_from(addresses.len()).unwrap_or(u32::MAX);
    let delay = ATTEMPT_DELAY.min(START_WINDOW / count.max(1));
    let mut waiting = interleave_families(addresses).into_iter();
    let mut attempts = JoinSet::new();
    let mut last_error = io::Error::new(io::ErrorKind::InvalidInput, "the name has no addresses");
    loop {
        if let Some(address) = waiting.next() {
            attempts.spawn(timeout(ATTEMPT_TIMEOUT, connect(address)));
        }
        let finished = tokio::select! {
            biased;
            finished = attempts.join_next() => finished,
            () = sleep(delay), if waiting.len() > 0 => continue,
        };
        let Some(finished) = finished else { return Err(last_error) };
        last_error = match finished? {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) => error,
            Err(_elapsed) => io::Error::new(
                io::ErrorKind::HostUnreachable,
                format!("connection timed out after {ATTEMPT_TIMEOUT:?}; check the address"),
            ),
        };
    }
}

/// Alternates between IPv6 and IPv4, and otherwise keeps the resolver's order (RFC 8305,
/// section 4).
fn interleave_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let prefers_ipv6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (preferred, other): (Vec<_>, Vec<_>) =
        addresses.into_iter().partition(|address| address.is_ipv6() == prefers_ipv6);
    let mut other = other.into_iter();
    let pairs = preferred.into_iter().flat_map(|address| [Some(address), other.next()]);
    let mut ordered: Vec<_> = pairs.flatten().collect();
    ordered.extend(other);
    ordered
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::time::Instant;

    use super::*;

    /// The behaviour of an address.
    #[derive(Clone, Copy)]
    enum Host {
        AcceptsAfterMs(u64),
        Refuses,
        DropsPackets,
    }
    use Host::{AcceptsAfterMs, DropsPackets, Refuses};

    /// Returns the index of the connected host, and the elapsed milliseconds.
    async fn dial(hosts: &[Host]) -> (Result<u16, io::ErrorKind>, u128) {
        let addresses = (0..).zip(hosts).map(|(port, _)| (Ipv4Addr::LOCALHOST, port).into());
        let connect = |address: SocketAddr| {
            let host = hosts[usize::from(address.port())];
            async move {
                match host {
                    AcceptsAfterMs(ms) => sleep(Duration::from_millis(ms)).await,
                    Refuses => return Err(io::ErrorKind::ConnectionRefused.into()),
                    DropsPackets => std::future::pending().await,
                }
                Ok(address.port())
            }
        };
        let started = Instant::now();
        let result = connect_any(addresses.collect(), connect).await;
        (result.map_err(|error| error.kind()), started.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn first_address_that_responds_is_used() {
        assert_eq!(dial(&[AcceptsAfterMs(200), AcceptsAfterMs(0)]).await, (Ok(0), 200));
        assert_eq!(dial(&[DropsPackets, AcceptsAfterMs(0)]).await, (Ok(1), 250));
        assert_eq!(dial(&[Refuses, AcceptsAfterMs(0)]).await, (Ok(1), 0));
        assert_eq!(dial(&[AcceptsAfterMs(2_000), Refuses, DropsPackets]).await, (Ok(0), 2_000));
        assert_eq!(dial(&[DropsPackets, AcceptsAfterMs(2_900)]).await, (Ok(1), 3_150));
    }

    #[tokio::test(start_paused = true)]
    async fn last_of_many_addresses_is_tried_within_a_second() {
        let mut hosts = vec![DropsPackets; 19];
        hosts.push(AcceptsAfterMs(0));
        assert_eq!(dial(&hosts).await, (Ok(19), 950));
    }

    #[tokio::test(start_paused = true)]
    async fn dial_fails_once_every_address_has_failed() {
        use io::ErrorKind::{ConnectionRefused, HostUnreachable, InvalidInput};
        assert_eq!(dial(&[]).await, (Err(InvalidInput), 0));
        assert_eq!(dial(&[Refuses, Refuses]).await, (Err(ConnectionRefused), 0));
        assert_eq!(dial(&[DropsPackets, Refuses]).await, (Err(HostUnreachable), 3_000));
        assert_eq!(dial(&[DropsPackets, DropsPackets]).await, (Err(HostUnreachable), 3_250));
    }

    #[test]
    fn address_families_alternate() {
        let parse = |text: &str| text.split(' ').map(|it| it.parse().unwrap()).collect::<Vec<_>>();
        assert_eq!(
            interleave_families(parse("[::1]:1 [::1]:2 1.1.1.1:3 1.1.1.1:4 1.1.1.1:5")),
            parse("[::1]:1 1.1.1.1:3 [::1]:2 1.1.1.1:4 1.1.1.1:5")
        );
    }
}
