//! The certificates of `pyramid dev`: an authority of its own, and whom it vouches for.
//!
//! ```text
//! trust-domain     what all identities begin with; drawn once for a data directory
//! tls/ca           the authority; its key signs all others
//! tls/writer       the Writer, at all names under which this machine reaches it
//! tls/operator     the commands towards the Admin service
//! tls/user         the commands towards streams
//! tls/pusher       the pusher, and so the applications behind it
//! ```
//!
//! Everything below `tls` may be removed: the next start creates it again, for the same
//! identities, because rights that are stored with streams name the trust domain and not the
//! authority. Each step of a start may be the last one before a crash: the authority appears whole
//! or not at all, and a directory that is not good is made again.
//!
//! Identities as people give them.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use pyramid_protocol::{Clock, Entropy, SpiffeId, SystemEntropy};
use pyramid_tls::authority::{self, Authority, BEFORE_ROOT, Request, Usage};
use pyramid_tls::{Tls, bundle, write_directory};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use super::{IDENTITY, RIGHTS_DUE};
use crate::dev_dir;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// How long the authority lives: 100 years. A machine without a battery may create it in 1970, before it has
/// the right time.
const AUTHORITY_LIFE: Duration = Duration::from_secs(36_525 * 24 * 60 * 60);
/// How long everybody else's certificate lives.
const LEAF_LIFE: Duration = Duration::from_secs(90 * 24 * 60 * 60);
/// How often a running `pyramid dev` looks whether a certificate is due. The clock may be set back, and
/// until then no program can connect.
const LOOK: Duration = Duration::from_secs(60);

const TRUST_DOMAIN: &str = "trust-domain";

/// Where the certificates lie.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Directories {
    pub(crate) authority: PathBuf,
    pub(crate) writer: PathBuf,
    pub(crate) operator: PathBuf,
    pub(crate) user: PathBuf,
    pub(crate) pusher: PathBuf,
}

impl Directories {
    /// In a directory `tls`.
    pub(crate) fn below(tls: &Path) -> Self {
        Self {
            authority: tls.join("ca"),
            writer: tls.join("writer"),
            operator: tls.join("operator"),
            user: tls.join("user"),
            pusher: tls.join("pusher"),
        }
    }
}

/// The directory `tls` of a data directory.
pub(crate) fn tls(data_dir: &Path) -> PathBuf {
    data_dir.join("tls")
}

/// Who the commands are.
pub(crate) fn user(trust_domain: &str) -> anyhow::Result<SpiffeId> {
    Ok(SpiffeId::service_account(trust_domain, DEV_NAMESPACE, "user")?)
}

/// Who the pusher and its applications are.
pub(crate) fn pusher(trust_domain: &str) -> anyhow::Result<SpiffeId> {
    Ok(SpiffeId::service_account(trust_domain, DEV_NAMESPACE, "pusher")?)
}

/// The authority of a data directory, and those whom it keeps in certificates.
pub(crate) struct Certificates {
    pub(crate) directories: Directories,
    authority: Authority,
    clock: Arc<dyn Clock>,
    kept: Vec<(PathBuf, Request)>,
}

impl Certificates {
    /// Makes what is missing, and renews what is old.
    ///
    /// # Errors
    ///
    /// The authority cannot be used, or the disk refuses.
    pub(crate) fn open(
        data_dir: &Path,
        listen: &[SocketAddr],
        clock: Arc<dyn Clock>,
    ) -> anyhow::Result<Self> {
        let directories = Directories::below(&tls(data_dir));
        let trust_domain = trust_domain(data_dir, &directories.authority)?;
        let authority = authority(&directories.authority, &trust_domain, &*clock)?;
        let client = |identity| Request {
            identity,
            usage: Usage::Client,
            dns_names: Vec::new(),
            ip_addresses: Vec::new(),
            life: LEAF_LIFE,
        };
        let (dns_names, ip_addresses) = names(listen);
        let writer = Request {
            identity: SpiffeId::writer(&trust_domain, DEV_NAMESPACE, "dev")?,
            usage: Usage::ServerAndClient,
            dns_names,
            ip_addresses,
            life: LEAF_LIFE,
        };
        let operator = client(SpiffeId::operator(&trust_domain)?);
        let kept = vec![
            (directories.operator.clone(), operator),
            (directories.user.clone(), client(user(&trust_domain)?)),
            (directories.pusher.clone(), client(pusher(&trust_domain)?)),
        ];
        let mut certificates = Self { directories, authority, clock, kept };
        certificates.renew()?;
        // This machine may be reached under other names than at the last start.
        let directory = certificates.directories.writer.clone();
        certificates.issue(&directory, &writer)?;
        certificates.kept.push((directory, writer));
        Ok(certificates)
    }

    pub(crate) fn trust_domain(&self) -> &str {
        self.authority.trust_domain()
    }

    /// Renews what has little life left, until `shutdown`. Whoever uses it sees the new files.
    pub(crate) async fn keep(self, shutdown: CancellationToken) {
        let mut looks = interval(LOOK);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                _ = looks.tick() => {}
            }
            if let Err(error) = self.renew() {
                tracing::warn!("a certificate cannot be renewed yet: {error:#}");
            }
        }
    }

    /// Makes each certificate that is missing, damaged, of another authority, old or not valid yet.
    fn renew(&self) -> anyhow::Result<()> {
        for (directory, request) in &self.kept {
            if !self.is_good(directory, request) {
                self.issue(directory, request)?;
            }
        }
        Ok(())
    }

    fn is_good(&self, directory: &Path, request: &Request) -> bool {
        let Ok(tls) = Tls::open(directory, Arc::clone(&self.clock)) else { return false };
        let status = tls.status();
        let validity = status.validity();
        *tls.identity() == request.identity
            && !validity.is_due(validity.renewal_ms(), self.clock.wall_ms())
            && bundle::digest(self.authority.bundle_pem())
                .is_ok_and(|digest| bundle::hex(&digest) == status.bundle_sha256)
    }

    fn issue(&self, directory: &Path, request: &Request) -> anyhow::Result<()> {
        issue(&self.authority, directory, request, &*self.clock).map(|_not_after_ms| ())
    }
}

/// Makes a directory with a new key and certificate. Returns when it ends.
pub(crate) fn issue(
    authority: &Authority,
    directory: &Path,
    request: &Request,
    clock: &dyn Clock,
) -> anyhow::Result<u64> {
    let issued = authority.issue(request, clock)?;
    write_directory(directory, &issued, authority.bundle_pem())
        .with_context(|| format!("write {}", directory.display()))?;
    Ok(issued.not_after_ms)
}

/// What all identities of the data directory begin with.
fn trust_domain(data_dir: &Path, authority: &Path) -> anyhow::Result<String> {
    let path = data_dir.join(TRUST_DOMAIN);
    let at = || path.display().to_string();
    match fs::read_to_string(&path) {
        Ok(text) => {
            let trust_domain = text.trim();
            SpiffeId::operator(trust_domain).ok().with_context(|| {
                format!("{} holds no trust domain; put the file back, or remove it", at())
            })?;
            return Ok(trust_domain.to_owned());
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error).with_context(|| format!("read {}", at())),
    }
    let trust_domain = match Authority::load(authority) {
        Ok(authority) => authority.trust_domain().to_owned(),
        Err(_) => format!("dev-{:08x}.pyramid", SystemEntropy.u64() >> 32),
    };
    // Before the trust domain, so that a crash in between forgets neither.
    if data_dir.join(IDENTITY).exists() {
        let due = data_dir.join(RIGHTS_DUE);
        dev_dir::write(&due, b"").with_context(|| format!("write {}", due.display()))?;
    }
    dev_dir::write(&path, format!("{trust_domain}\n").as_bytes())
        .with_context(|| format!("write {}", at()))?;
    Ok(trust_domain)
}

/// The authority of the directory; a new one if there is none. One that is there and cannot be used
/// is never replaced: that would cut off all that it has vouched for.
fn authority(directory: &Path, trust_domain: &str, clock: &dyn Clock) -> anyhow::Result<Authority> {
    let remedy = format!(
        "remove {} to have all certificates created again; those of `pyramid certificate issue` must \
         then be issued again",
        directory.parent().unwrap_or(directory).display()
    );
    let authority = match Authority::load(directory) {
        Err(authority::Error::Missing { .. }) => {
            let authority = Authority::generate(trust_domain, AUTHORITY_LIFE, clock)?;
            authority.save(directory)?;
            return Ok(authority);
        }
        Err(error @ authority::Error::Damaged { .. }) => return Err(error).context(remedy),
        loaded => loaded?,
    };
    let at = directory.display();
    if authority.trust_domain() != trust_domain {
        bail!(
            "the authority in {at} is that of {}, and the data directory is one of {trust_domain}; \
             {remedy}",
            authority.trust_domain()
        );
    }
    if clock.wall_ms() >= authority.not_after_ms().saturating_sub(millis(BEFORE_ROOT)) {
        bail!("the authority in {at} has expired, or this machine's clock is wrong; {remedy}");
    }
    if let Some(valid_from) = authority.valid_from(clock) {
        tracing::warn!(
            "the authority in {at} was made while the clock was more than a year ahead: other \
             programs, such as curl, refuse its certificates until {valid_from}; {remedy}"
        );
    }
    Ok(authority)
}

/// The authority of a data directory, as it is.
///
/// # Errors
///
/// No `pyramid dev` was started there yet, or its authority cannot be used.
pub(crate) fn existing_authority(data_dir: &Path) -> anyhow::Result<Authority> {
    match Authority::load(&Directories::below(&tls(data_dir)).authority) {
        Err(authority::Error::Missing { .. }) => bail!(
            "there are no certificates in {name}; start `pyramid dev --data-dir {name}` once, it \
             makes them",
            name = data_dir.display()
        ),
        loaded => Ok(loaded?),
    }
}

/// Names and addresses under which this machine reaches a port.
fn names(listen: &[SocketAddr]) -> (Vec<String>, Vec<IpAddr>) {
    let mut dns_names = BTreeSet::from(["localhost".to_owned()]);
    let host = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
    let is_dns = |name: &str| {
        let is_label = |label: &str| {
            (1..=63).contains(&label.len())
                && label.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
                && !label.starts_with('-')
                && !label.ends_with('-')
        };
        name.len() <= 253 && name.split('.').all(is_label)
    };
    dns_names.extend(host.map(|name| name.to_ascii_lowercase()).filter(|name| is_dns(name)));
    let mut addresses =
        BTreeSet::from([IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)]);
    for ip in listen.iter().map(SocketAddr::ip) {
        if ip.is_unspecified() {
            addresses.extend(own_addresses().take(ADDRESSES_MAX));
        } else {
            addresses.insert(ip);
        }
    }
    (dns_names.into_iter().collect(), addresses.into_iter().collect())
}

/// Addresses of this machine that one certificate names, so that it stays small.
const ADDRESSES_MAX: usize = 32;

fn own_addresses() -> impl Iterator<Item = IpAddr> {
    let interfaces = nix::ifaddrs::getifaddrs().ok().into_iter().flatten();
    interfaces.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
    })
}

/// So many days as a life.
pub(crate) fn days(count: u32) -> Duration {
    DAY.saturating_mul(count)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The namespace of identities that a `pyramid dev` makes.
pub(crate) const DEV_NAMESPACE: &str = "dev";

/// A whole identity, or the name of one of a `pyramid dev`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Named(String);

impl FromStr for Named {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(Self(text.to_owned()))
    }
}

impl Named {
    /// The identity. A name alone is one of `dev`, the trust domain of a `pyramid dev`.
    ///
    /// # Errors
    ///
    /// It is neither, or a name where no `pyramid dev` is meant.
    pub(crate) fn resolve(&self, dev: Option<&str>) -> anyhow::Result<SpiffeId> {
        let Self(text) = self;
        if text.contains(':') {
            return text.parse().with_context(|| format!("identity {text:?}"));
        }
        let Some(trust_domain) = dev else {
            bail!("{text:?} is no identity; give spiffe://TRUST-DOMAIN/PATH");
        };
        let whole = SpiffeId::service_account(trust_domain, DEV_NAMESPACE, text);
        whole.ok().filter(|_| !text.contains('/')).with_context(|| {
            format!("{text:?} is no name of an identity, which has letters, digits, '.', '-', '_'")
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    fn resolve(text: &str, dev: Option<&str>) -> Option<String> {
        let named: Named = text.parse().unwrap();
        named.resolve(dev).ok().map(|id| id.as_str().to_owned())
    }

    #[test]
    fn a_name_is_an_identity_of_a_dev_and_nothing_elsewhere() {
        let whole = "spiffe://td/ns/shop/sa/web";
        for dev in [None, Some("dev-1.pyramid")] {
            assert_eq!(resolve(whole, dev).as_deref(), Some(whole));
            assert_eq!(resolve("https://td/a", dev), None);
        }
        let reports = Some("spiffe://dev-1.pyramid/ns/dev/sa/reports".to_owned());
        assert_eq!(resolve("reports", Some("dev-1.pyramid")), reports);
        assert_eq!(resolve("reports", None), None);
        for text in ["", "a/b", "a b", ".."] {
            assert_eq!(resolve(text, Some("dev-1.pyramid")), None, "{text:?}");
        }
    }

    /// Told what time it is.
    struct Told(AtomicU64);

    impl Clock for Told {
        fn wall_ms(&self) -> u64 {
            self.0.load(Ordering::Relaxed)
        }
    }

    struct Fixture {
        folder: tempfile::TempDir,
        clock: Arc<Told>,
    }

    impl Fixture {
        fn new() -> Self {
            let clock = Arc::new(Told(AtomicU64::new(1_800_000_000_000)));
            Self { folder: tempfile::tempdir().unwrap(), clock }
        }

        fn open(&self) -> anyhow::Result<Certificates> {
            let listen = ["10.1.2.3:0".parse().unwrap(), "127.0.0.1:0".parse().unwrap()];
            Certificates::open(
                self.folder.path(),
                &listen,
                Arc::clone(&self.clock) as Arc<dyn Clock>,
            )
        }

        fn pass(&self, time: Duration) {
            self.clock.0.fetch_add(millis(time), Ordering::Relaxed);
        }

        fn set_back(&self, time: Duration) {
            self.clock.0.fetch_sub(millis(time), Ordering::Relaxed);
        }

        fn tls(&self, name: &str) -> Tls {
            let directory = tls(self.folder.path()).join(name);
            Tls::open(&directory, Arc::clone(&self.clock) as Arc<dyn Clock>).unwrap()
        }

        fn read(&self, path: &str) -> Vec<u8> {
            fs::read(self.folder.path().join(path)).unwrap()
        }

        fn serials(&self) -> [String; 3] {
            ["operator", "user", "pusher"].map(|name| self.tls(name).status().serial)
        }
    }

    #[test]
    fn everybody_has_an_identity_and_only_the_owner_reads_keys() {
        let fixture = Fixture::new();
        let domain = fixture.open().unwrap().trust_domain().to_owned();
        assert_eq!(fixture.read(TRUST_DOMAIN), format!("{domain}\n").into_bytes());
        let identities = ["writer", "operator", "user", "pusher"]
            .map(|name| fixture.tls(name).identity().as_str().to_owned());
        let paths = ["ns/dev/writer/dev", "operator", "ns/dev/sa/user", "ns/dev/sa/pusher"];
        assert_eq!(identities, paths.map(|path| format!("spiffe://{domain}/{path}")));
        let mode = |path: &str| {
            let path = fixture.folder.path().join(path);
            fs::metadata(path).unwrap().permissions().mode() & 0o777
        };
        for directory in ["tls", "tls/ca", "tls/user"] {
            assert_eq!(mode(directory), 0o700, "{directory}");
        }
        for key in ["tls/ca/ca.key", "tls/user/tls.key", "tls/writer/tls.key"] {
            assert_eq!(mode(key), 0o600, "{key}");
        }
    }

    #[test]
    fn a_start_renews_what_has_used_half_of_its_life() {
        let fixture = Fixture::new();
        fixture.open().unwrap();
        let (root, first) = (fixture.read("tls/ca/ca.crt"), fixture.serials());
        fixture.pass(days(45) - Duration::from_secs(1));
        fixture.open().unwrap();
        assert_eq!(fixture.serials(), first);
        fixture.pass(Duration::from_secs(1));
        fixture.open().unwrap();
        let second = fixture.serials();
        assert!(first.iter().zip(&second).all(|(first, second)| first != second));
        // Long after all of them have expired.
        fixture.pass(days(400));
        fixture.open().unwrap();
        assert_ne!(fixture.serials(), second);
        assert_eq!(fixture.read("tls/ca/ca.crt"), root);
    }

    #[test]
    fn a_start_renews_what_was_made_while_the_clock_was_ahead() {
        let fixture = Fixture::new();
        fixture.pass(days(1));
        fixture.open().unwrap();
        let (root, ahead) = (fixture.read("tls/ca/ca.crt"), fixture.serials());
        fixture.set_back(days(1));
        fixture.open().unwrap();
        let renewed = fixture.serials();
        assert!(ahead.iter().zip(&renewed).all(|(ahead, renewed)| ahead != renewed));
        // Clients that believe the authority still do.
        assert_eq!(fixture.read("tls/ca/ca.crt"), root);
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_due_while_it_runs_is_renewed_within_a_minute() {
        let fixture = Fixture::new();
        let certificates = fixture.open().unwrap();
        let first = fixture.serials();
        let stop = CancellationToken::new();
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(certificates.keep(stop.clone()));
        tokio::time::sleep(2 * LOOK).await;
        assert_eq!(fixture.serials(), first);
        fixture.pass(days(61));
        tokio::time::sleep(LOOK + Duration::from_secs(1)).await;
        let second = fixture.serials();
        assert_ne!(second, first);
        fixture.set_back(days(1));
        tokio::time::sleep(LOOK + Duration::from_secs(1)).await;
        assert_ne!(fixture.serials(), second);
        stop.cancel();
        tasks.join_next().await.unwrap().unwrap();
    }

    #[test]
    fn what_is_lost_or_damaged_is_made_anew_for_the_same_identities() {
        let fixture = Fixture::new();
        let domain = fixture.open().unwrap().trust_domain().to_owned();
        let user = fixture.tls("user").identity().clone();
        let at = |path: &str| fixture.folder.path().join(path);
        fs::write(at("tls/user/tls.key"), "").unwrap();
        fs::remove_dir_all(at("tls/pusher")).unwrap();
        // A start that ended before it was done.
        fs::create_dir(at("tls/pusher")).unwrap();
        fixture.open().unwrap();
        assert_eq!(
            (fixture.tls("user").identity(), fixture.tls("pusher").status().reloads),
            (&user, 0)
        );

        fs::remove_dir_all(at("tls")).unwrap();
        assert_eq!(fixture.open().unwrap().trust_domain(), domain);
        assert_eq!(fixture.tls("user").identity(), &user);
        // The trust domain is with the authority, too.
        fs::remove_file(at(TRUST_DOMAIN)).unwrap();
        assert_eq!(fixture.open().unwrap().trust_domain(), domain);
    }

    #[test]
    fn an_authority_that_cannot_be_used_is_named_and_stays() {
        let refused = |break_it: &dyn Fn(&Fixture, &Path), expected: &str| {
            let fixture = Fixture::new();
            fixture.open().unwrap();
            break_it(&fixture, &tls(fixture.folder.path()).join("ca"));
            let before = fixture.read("tls/ca/ca.crt");
            let error = fixture.open().err().map(|error| format!("{error:#}")).unwrap();
            assert!(error.contains(expected) && error.contains("created again"), "{error}");
            assert_eq!(fixture.read("tls/ca/ca.crt"), before);
        };
        refused(&|_, ca| fs::write(ca.join("ca.key"), "no key").unwrap(), "damaged");
        refused(&|_, ca| fs::remove_file(ca.join("ca.key")).unwrap(), "its key is missing");
        refused(&|fixture, _| fixture.pass(AUTHORITY_LIFE), "has expired");
        let foreign = |fixture: &Fixture, _: &Path| {
            fs::write(fixture.folder.path().join(TRUST_DOMAIN), "other.pyramid\n").unwrap();
        };
        refused(&foreign, "the data directory is one of other.pyramid");
    }

    #[test]
    fn a_trust_domain_that_is_none_is_named() {
        let fixture = Fixture::new();
        fixture.open().unwrap();
        fs::write(fixture.folder.path().join(TRUST_DOMAIN), "No Domain").unwrap();
        let error = fixture.open().err().map(|error| format!("{error:#}")).unwrap();
        assert!(error.contains("holds no trust domain"), "{error}");
    }

    #[test]
    fn rights_are_due_in_a_directory_that_has_data_and_never_had_a_trust_domain() {
        let fixture = Fixture::new();
        let due = fixture.folder.path().join(RIGHTS_DUE);
        fixture.open().unwrap();
        assert!(!due.exists());
        fs::write(fixture.folder.path().join(IDENTITY), "").unwrap();
        fixture.open().unwrap();
        assert!(!due.exists());
        fs::remove_file(fixture.folder.path().join(TRUST_DOMAIN)).unwrap();
        fixture.open().unwrap();
        assert!(due.exists());
    }

    #[test]
    fn a_writer_is_reached_under_every_name_of_its_machine() {
        let (names_of, addresses) = names(&["10.1.2.3:0".parse().unwrap()]);
        assert!(names_of.contains(&"localhost".to_owned()), "{names_of:?}");
        for address in ["127.0.0.1", "::1", "10.1.2.3"] {
            assert!(addresses.contains(&address.parse().unwrap()), "{address}");
        }
        let (_, everywhere) = names(&["0.0.0.0:0".parse().unwrap()]);
        assert!(everywhere.contains(&"127.0.0.1".parse().unwrap()));
        assert!(!everywhere.contains(&"0.0.0.0".parse().unwrap()));
    }
}
