//! [`Dialer`] connects to a name that may have several addresses, may move to another address, or
//! may not resolve because DNS is down.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::backoff::Backoff;
use crate::environment::Entropy;
use crate::net::{BoxIo, Connect};

/// How long a connection waits for a lookup before it uses the name's last addresses.
const LOOKUP_WAIT: Duration = Duration::from_millis(100);
/// How often a name is resolved again while its addresses do not respond.
const RESOLVE_INTERVAL: Duration = Duration::from_millis(250);
/// The same intervals for [`Dialer::with_backoff`].
const RESOLVE_BACKOFF: Backoff = Backoff::new(RESOLVE_INTERVAL, Duration::from_secs(2));
/// The maximum number of names whose addresses are remembered.
const NAMES_MAX: usize = 4096;
/// The timeout of the TCP handshake with one address. It is short because the peer's kernel
/// completes the handshake even if the peer is busy.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// The head start of each attempt over the next one (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The time within which all attempts start, so that a caller's timeout does not cut off the end of
/// a long list.
const START_WINDOW: Duration = Duration::from_secs(1);

/// The operations below a [`Dialer`], which tests replace.
#[tonic::async_trait]
pub trait Network: Send + Sync + 'static {
    /// Looks up `name`, given as `host:port`.
    ///
    /// # Errors
    ///
    /// Returns the resolver's error.
    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>>;

    /// Connects to one address.
    ///
    /// # Errors
    ///
    /// Returns the network error.
    async fn open(&self, address: SocketAddr) -> io::Result<BoxIo>;
}

/// Connects to the first address of a name that responds.
///
/// Every connection looks the name up. Its last addresses are used only while DNS is slow or down,
/// and are forgotten once DNS responds that the name does not exist.
#[derive(Clone)]
pub struct Dialer {
    network: Arc<dyn Network>,
    names: Arc<Mutex<BTreeMap<String, ResolvedName>>>,
    /// The source of jitter, if lookups back off.
    entropy: Option<Arc<dyn Entropy>>,
}

#[derive(Clone, Default)]
struct ResolvedName {
    addresses: Vec<SocketAddr>,
    /// Allows one lookup at a time, because each blocks a thread for as long as DNS is silent.
    lookup: Arc<tokio::sync::Mutex<()>>,
    /// Paces the lookups of all connections to the name, until one of them succeeds.
    backoff: Option<Backoff>,
}

impl Dialer {
    /// Creates a dialer that knows no names yet.
    #[must_use]
    pub fn new(network: Arc<dyn Network>) -> Self {
        Self {
            network,
            names: Arc::default(),
            entropy: None,
        }
    }

    /// Resolves a silent name less and less often. Clients need this, because thousands of them lose
    /// their leader at once. Replicas are few, and must find a restarted peer before a handover.
    #[must_use]
    pub fn with_backoff(self, entropy: Arc<dyn Entropy>) -> Self {
        Self {
            entropy: Some(entropy),
            ..self
        }
    }

    /// Returns the time until `name` is resolved again, and advances its backoff.
    fn next_resolve_delay(&self, name: &str) -> Duration {
        let Some(entropy) = &self.entropy else {
            return RESOLVE_INTERVAL;
        };
        match self.names.lock().get_mut(name) {
            Some(known) => known
                .backoff
                .get_or_insert(RESOLVE_BACKOFF)
                .next_jittered(&**entropy),
            // The name no longer exists, so the next connection looks for it.
            None => ATTEMPT_TIMEOUT,
        }
    }

    /// Returns the current addresses of `name`, or its last ones if DNS does not respond in time.
    #[expect(
        clippy::disallowed_methods,
        reason = "a late response serves the next connection"
    )]
    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = name.parse::<SocketAddr>() {
            return Ok(vec![address]);
        }
        let known = self.names.lock().get(name).cloned();
        let Some(ResolvedName {
            addresses, lookup, ..
        }) = known
        else {
            return self.look_up(name).await;
        };
        let dialer = self.clone();
        let owned_name = name.to_owned();
        let task = tokio::spawn(async move {
            let _turn = timeout(LOOKUP_WAIT, lookup.lock()).await.ok()?;
            Some(dialer.look_up(&owned_name).await)
        });
        match timeout(LOOKUP_WAIT, task).await {
            Ok(Ok(Some(result))) if !result.as_ref().is_err_and(is_dns_down) => result,
            // An earlier lookup may have completed during the wait.
            Ok(_) | Err(_) => Ok(self
                .names
                .lock()
                .get(name)
                .map_or(addresses, |it| it.addresses.clone())),
        }
    }

    /// Queries DNS, and remembers its response.
    async fn look_up(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let result = self.network.resolve(name).await;
        let mut names = self.names.lock();
        match &result {
            Ok(addresses) => {
                if names.len() >= NAMES_MAX && !names.contains_key(name) {
                    names.pop_first();
                }
                names
                    .entry(name.to_owned())
                    .or_default()
                    .addresses
                    .clone_from(addresses);
            }
            Err(error) if is_dns_down(error) => {}
            Err(_) => drop(names.remove(name)),
        }
        result
    }

    async fn open_any(&self, addresses: Vec<SocketAddr>) -> io::Result<BoxIo> {
        let open = |address: SocketAddr| {
            let network = Arc::clone(&self.network);
            async move { network.open(address).await }
        };
        connect_any(addresses, open).await
    }

    /// Waits until `name` has an address besides the `tried` ones that accepts a connection.
    async fn open_moved(&self, name: &str, tried: &[SocketAddr]) -> BoxIo {
        loop {
            sleep(self.next_resolve_delay(name)).await;
            let mut addresses = self.resolve(name).await.unwrap_or_default();
            addresses.retain(|address| !tried.contains(address));
            if let Ok(io) = self.open_any(addresses).await {
                return io;
            }
        }
    }
}

#[tonic::async_trait]
impl Connect for Dialer {
    async fn connect(&self, address: &str) -> io::Result<BoxIo> {
        let resolved = self.resolve(address).await?;
        // The address of a deleted Pod drops packets, and its replacement gets another one.
        let io = tokio::select! {
            biased;
            result = self.open_any(resolved.clone()) => result?,
            io = self.open_moved(address, &resolved) => io,
        };
        if let Some(known) = self.names.lock().get_mut(address) {
            known.backoff = None;
        }
        Ok(io)
    }
}

/// Returns whether a lookup has failed with `EAI_AGAIN`. The standard library keeps only the text of
/// that code, which differs between glibc and musl.
fn is_dns_down(error: &io::Error) -> bool {
    let text = error.to_string();
    text.ends_with("Temporary failure in name resolution") || text.ends_with("Try again")
}

/// Returns the first connection that succeeds, or the last error. The next attempt starts when one
/// fails or after a delay, and earlier attempts continue (RFC 8305).
async fn connect_any<T, F>(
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
        let Some(finished) = finished else {
            return Err(last_error);
        };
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
    let (preferred, other): (Vec<_>, Vec<_>) = addresses
        .into_iter()
        .partition(|address| address.is_ipv6() == prefers_ipv6);
    let mut other = other.into_iter();
    let pairs = preferred
        .into_iter()
        .flat_map(|address| [Some(address), other.next()]);
    let mut ordered: Vec<_> = pairs.flatten().collect();
    ordered.extend(other);
    ordered
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::time::Instant;

    use super::*;
    use crate::SeededEntropy;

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
        let addresses = (0..)
            .zip(hosts)
            .map(|(port, _)| (Ipv4Addr::LOCALHOST, port).into());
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
        (
            result.map_err(|error| error.kind()),
            started.elapsed().as_millis(),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn first_address_that_responds_is_used() {
        assert_eq!(
            dial(&[AcceptsAfterMs(200), AcceptsAfterMs(0)]).await,
            (Ok(0), 200)
        );
        assert_eq!(dial(&[DropsPackets, AcceptsAfterMs(0)]).await, (Ok(1), 250));
        assert_eq!(dial(&[Refuses, AcceptsAfterMs(0)]).await, (Ok(1), 0));
        assert_eq!(
            dial(&[AcceptsAfterMs(2_000), Refuses, DropsPackets]).await,
            (Ok(0), 2_000)
        );
        assert_eq!(
            dial(&[DropsPackets, AcceptsAfterMs(2_900)]).await,
            (Ok(1), 3_150)
        );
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
        assert_eq!(
            dial(&[DropsPackets, Refuses]).await,
            (Err(HostUnreachable), 3_000)
        );
        assert_eq!(
            dial(&[DropsPackets, DropsPackets]).await,
            (Err(HostUnreachable), 3_250)
        );
    }

    /// The response of DNS to every lookup.
    #[derive(Clone, Copy)]
    enum Dns {
        /// An address with this port, after this many milliseconds.
        Resolves(u16, u64),
        Fails(&'static str),
    }
    use Dns::{Fails, Resolves};

    /// The port that accepts connections, and one that drops packets. All others refuse.
    const LIVE: u16 = 1;
    const GONE: u16 = 2;

    struct FakeNetwork {
        dns: Mutex<Dns>,
        lookups: Mutex<usize>,
    }

    #[tonic::async_trait]
    impl Network for FakeNetwork {
        async fn resolve(&self, _name: &str) -> io::Result<Vec<SocketAddr>> {
            *self.lookups.lock() += 1;
            let dns = *self.dns.lock();
            match dns {
                Resolves(port, delay_ms) => {
                    sleep(Duration::from_millis(delay_ms)).await;
                    Ok(vec![SocketAddr::from((Ipv4Addr::LOCALHOST, port))])
                }
                Fails(text) => Err(io::Error::other(format!(
                    "failed to lookup address information: {text}"
                ))),
            }
        }

        async fn open(&self, address: SocketAddr) -> io::Result<BoxIo> {
            match address.port() {
                LIVE => Ok(Box::new(tokio::io::duplex(1).0)),
                GONE => std::future::pending().await,
                _ => Err(io::ErrorKind::ConnectionRefused.into()),
            }
        }
    }

    fn new_dialer() -> (Dialer, Arc<FakeNetwork>) {
        let dns = Mutex::new(Resolves(LIVE, 0));
        let lookups = Mutex::new(0);
        let network = Arc::new(FakeNetwork { dns, lookups });
        (
            Dialer::new(Arc::clone(&network) as Arc<dyn Network>),
            network,
        )
    }

    /// Returns whether a connection succeeds with this response, and the elapsed milliseconds.
    async fn connect_with(dialer: &Dialer, network: &FakeNetwork, dns: Dns) -> (bool, u128) {
        *network.dns.lock() = dns;
        let started = Instant::now();
        let is_connected = dialer.connect("pod:1").await.is_ok();
        (is_connected, started.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn last_address_is_used_only_while_dns_is_down() {
        let (dialer, network) = new_dialer();
        for (dns, expected) in [
            (Fails("Try again"), (false, 0)),
            (Resolves(LIVE, 5_000), (true, 5_000)),
            (Fails("Try again"), (true, 0)),
            (Fails("Temporary failure in name resolution"), (true, 0)),
            (Fails("Name does not resolve"), (false, 0)),
            (Fails("Try again"), (false, 0)),
        ] {
            assert_eq!(connect_with(&dialer, &network, dns).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn late_lookup_serves_the_next_connection() {
        let (dialer, network) = new_dialer();
        for (dns, expected) in [
            (Resolves(LIVE, 0), (true, 0)),
            (Resolves(3, 99), (false, 99)),
            (Resolves(LIVE, 101), (false, 100)),
            (Resolves(3, 5_000), (true, 100)),
        ] {
            assert_eq!(connect_with(&dialer, &network, dns).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_dns_blocks_one_lookup_per_name() {
        let (dialer, network) = new_dialer();
        connect_with(&dialer, &network, Resolves(LIVE, 0)).await;
        for _ in 0..10 {
            assert_eq!(
                connect_with(&dialer, &network, Resolves(LIVE, 5_000)).await,
                (true, 100)
            );
        }
        assert_eq!(*network.lookups.lock(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_connection_follows_its_name() {
        let (dialer, network) = new_dialer();
        assert_eq!(
            connect_with(&dialer, &network, Resolves(GONE, 0)).await,
            (false, 3_000)
        );
        // The new address refuses connections until its process listens.
        let moves = async {
            for port in [3, LIVE] {
                sleep(Duration::from_millis(300)).await;
                *network.dns.lock() = Resolves(port, 0);
            }
        };
        let (outcome, ()) = tokio::join!(connect_with(&dialer, &network, Resolves(GONE, 0)), moves);
        assert_eq!(outcome, (true, 750));
    }

    #[tokio::test(start_paused = true)]
    async fn lookups_of_a_silent_name_back_off_until_it_responds() {
        let (dialer, network) = new_dialer();
        let dialer = dialer.with_backoff(Arc::new(SeededEntropy::new(1)));
        let lookups_with = async |port| {
            connect_with(&dialer, &network, Resolves(port, 0)).await;
            std::mem::take(&mut *network.lookups.lock())
        };
        for _ in 0..2 {
            // Without a backoff, each connection makes 12 lookups.
            assert!((4..=6).contains(&lookups_with(GONE).await));
            for _ in 0..5 {
                assert!((2..=3).contains(&lookups_with(GONE).await));
            }
            assert_eq!(lookups_with(LIVE).await, 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn remembered_names_are_bounded() {
        let (dialer, _) = new_dialer();
        for number in 0..=NAMES_MAX {
            dialer.resolve(&format!("pod-{number}:1")).await.unwrap();
            assert_eq!(dialer.names.lock().len(), NAMES_MAX.min(number + 1));
        }
    }

    #[test]
    fn address_families_alternate() {
        let parse = |text: &str| {
            text.split(' ')
                .map(|it| it.parse().unwrap())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            interleave_families(parse("[::1]:1 [::1]:2 1.1.1.1:3 1.1.1.1:4 1.1.1.1:5")),
            parse("[::1]:1 1.1.1.1:3 [::1]:2 1.1.1.1:4 1.1.1.1:5")
        );
    }
}
