//! The CA of `pyramid dev` and of Writers outside Kubernetes, and the certificates that it issues.
//! Its files are in the [data directory](crate::dev_dir):
//!
//! ```text
//! trust-domain     the trust domain of all identities; random, chosen once per data directory
//! tls/ca           the CA
//! tls/writer       the Writer, valid for all local names and addresses
//! tls/operator     the CLI, for the Admin service
//! tls/user         the CLI, for appends and reads
//! tls/pusher       the pusher, and therefore its applications
//! ```
//!
//! It is safe to delete `tls`: the next start recreates it with the same identities, and stored
//! permissions refer to the trust domain rather than the CA. Startup is crash-safe, because the CA
//! is written atomically and any invalid certificate directory is reissued.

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
use pyramid_protocol::{Grantee, SpiffeId};
use pyramid_runtime::{Clock, Entropy, SystemEntropy, millis};
use pyramid_tls::authority::{self, Authority, LeafUsage, ROOT_EXPIRY_MARGIN, Request};
use pyramid_tls::{Tls, bundle, write_directory};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::dev_dir::{self, GRANTS_PENDING_FILE};
use crate::git_ignore;
use crate::offer;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The CA is valid for 100 years, because a machine without a real-time clock may create it in
/// 1970, before its time is synchronized.
const CA_LIFETIME: Duration = Duration::from_secs(36_525 * 24 * 60 * 60);
const LEAF_LIFETIME: Duration = Duration::from_secs(90 * 24 * 60 * 60);
/// How often to check whether a certificate needs renewal. The interval is short because no client
/// can connect after the clock is set back, until the certificates are reissued.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(60);

const TRUST_DOMAIN: &str = "trust-domain";

/// What Git must ignore in an existing certificate directory: the links, and their hidden targets.
const OWN_PATTERNS: [&str; 4] = ["/tls.key", "/tls.crt", "/ca.crt", "/..*"];

/// The paths of the certificate directories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CertificateDirs {
    pub(crate) authority: PathBuf,
    pub(crate) writer: PathBuf,
    pub(crate) operator: PathBuf,
    pub(crate) user: PathBuf,
    pub(crate) pusher: PathBuf,
}

impl CertificateDirs {
    pub(crate) fn in_dir(tls: &Path) -> Self {
        Self {
            authority: tls.join("ca"),
            writer: tls.join("writer"),
            operator: tls.join("operator"),
            user: tls.join("user"),
            pusher: tls.join("pusher"),
        }
    }
}

/// Returns the `tls` directory of a data directory.
pub(crate) fn tls(data_dir: &Path) -> PathBuf {
    data_dir.join("tls")
}

/// Returns the identity of the CLI.
pub(crate) fn user(trust_domain: &str) -> anyhow::Result<SpiffeId> {
    Ok(SpiffeId::service_account(
        trust_domain,
        DEV_NAMESPACE,
        "user",
    )?)
}

/// Returns the identity that all replicas of the Writer share.
pub(crate) fn writer(trust_domain: &str) -> anyhow::Result<SpiffeId> {
    Ok(SpiffeId::writer(trust_domain, DEV_NAMESPACE, "dev")?)
}

/// Returns the identity of the pusher and its applications.
pub(crate) fn pusher(trust_domain: &str) -> anyhow::Result<SpiffeId> {
    Ok(SpiffeId::service_account(
        trust_domain,
        DEV_NAMESPACE,
        "pusher",
    )?)
}

/// The CA of a data directory and the certificates that it keeps renewed.
pub(crate) struct DevCertificates {
    pub(crate) directories: CertificateDirs,
    authority: Authority,
    clock: Arc<dyn Clock>,
    managed: Vec<(PathBuf, Request)>,
}

impl DevCertificates {
    /// Creates missing certificates and renews those that are due.
    pub(crate) fn open(
        data_dir: &Path,
        listen: &[SocketAddr],
        clock: Arc<dyn Clock>,
    ) -> anyhow::Result<Self> {
        let directories = CertificateDirs::in_dir(&tls(data_dir));
        let trust_domain = trust_domain(data_dir, &directories.authority)?;
        let authority = load_or_create_ca(&directories.authority, &trust_domain, &*clock)?;
        let client = |identity| Request {
            identity,
            usage: LeafUsage::Client,
            dns_names: Vec::new(),
            ip_addresses: Vec::new(),
            lifetime: LEAF_LIFETIME,
        };
        let (dns_names, ip_addresses) = subject_alt_names(listen);
        let writer = Request {
            identity: writer(&trust_domain)?,
            usage: LeafUsage::ServerAndClient,
            dns_names,
            ip_addresses,
            lifetime: LEAF_LIFETIME,
        };
        let operator = client(SpiffeId::operator(&trust_domain)?);
        let managed = vec![
            (directories.operator.clone(), operator),
            (directories.user.clone(), client(user(&trust_domain)?)),
            (directories.pusher.clone(), client(pusher(&trust_domain)?)),
        ];
        let mut certificates = Self {
            directories,
            authority,
            clock,
            managed,
        };
        certificates.renew()?;
        // Always reissue the Writer's certificate, because the host's names may have changed.
        let directory = certificates.directories.writer.clone();
        certificates.issue(&directory, &writer)?;
        certificates.managed.push((directory, writer));
        Ok(certificates)
    }

    pub(crate) fn trust_domain(&self) -> &str {
        self.authority.trust_domain()
    }

    /// Renews certificates until `shutdown`. Their users reload the files automatically.
    pub(crate) async fn run_renewal(self, shutdown: CancellationToken) {
        let mut ticks = interval(RENEWAL_CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                _ = ticks.tick() => {}
            }
            if let Err(error) = self.renew() {
                tracing::warn!("certificate renewal failed, retrying: {error:#}");
            }
        }
    }

    /// Reissues every certificate that is missing, damaged, from another CA, due, or not yet valid.
    fn renew(&self) -> anyhow::Result<()> {
        for (directory, request) in &self.managed {
            if !self.is_fresh(directory, request) {
                self.issue(directory, request)?;
            }
        }
        Ok(())
    }

    fn is_fresh(&self, directory: &Path, request: &Request) -> bool {
        let Ok(tls) = Tls::open(directory, Arc::clone(&self.clock)) else {
            return false;
        };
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

/// Writes a new key and certificate to `directory` and returns the expiry time in milliseconds.
pub(crate) fn issue(
    authority: &Authority,
    directory: &Path,
    request: &Request,
    clock: &dyn Clock,
) -> anyhow::Result<u64> {
    let issued = authority.issue(request, clock)?;
    let action = || format!("write {}", directory.display());
    git_ignore::create_directory(directory, 0o700, &OWN_PATTERNS).with_context(action)?;
    write_directory(directory, &issued, authority.bundle_pem()).with_context(action)?;
    Ok(issued.not_after_ms)
}

/// Loads the trust domain of the data directory, or creates it.
fn trust_domain(data_dir: &Path, authority: &Path) -> anyhow::Result<String> {
    let path = data_dir.join(TRUST_DOMAIN);
    let at = || path.display().to_string();
    match fs::read_to_string(&path) {
        Ok(text) => {
            let trust_domain = text.trim();
            SpiffeId::operator(trust_domain).ok().with_context(|| {
                format!(
                    "{} does not contain a valid trust domain; restore the file or remove it",
                    at()
                )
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
    // Write the marker before the trust domain, so that a crash in between loses neither.
    if dev_dir::has_log(data_dir) {
        let due = data_dir.join(GRANTS_PENDING_FILE);
        dev_dir::write(&due, b"").with_context(|| format!("write {}", due.display()))?;
    }
    dev_dir::write(&path, format!("{trust_domain}\n").as_bytes())
        .with_context(|| format!("write {}", at()))?;
    Ok(trust_domain)
}

/// Loads the CA, or creates one if there is none. An unusable CA is never replaced, because that
/// would invalidate every certificate that it has issued.
fn load_or_create_ca(
    directory: &Path,
    trust_domain: &str,
    clock: &dyn Clock,
) -> anyhow::Result<Authority> {
    let hint = format!(
        "move {} away to recreate all certificates, then rerun `pyramid certificate issue` for any \
         additional identities",
        directory.parent().unwrap_or(directory).display()
    );
    let authority = match Authority::load(directory) {
        Err(authority::Error::Missing { .. }) => {
            let authority = Authority::generate(trust_domain, CA_LIFETIME, clock)?;
            authority.save(directory)?;
            return Ok(authority);
        }
        Err(error @ authority::Error::Damaged { .. }) => bail!("{error}, or {hint}"),
        loaded => loaded?,
    };
    let at = directory.display();
    if authority.trust_domain() != trust_domain {
        bail!(
            "the CA in {at} is for trust domain {}, but the data directory uses {trust_domain}; \
             {hint}",
            authority.trust_domain()
        );
    }
    if clock.wall_ms()
        >= authority
            .not_after_ms()
            .saturating_sub(millis(ROOT_EXPIRY_MARGIN))
    {
        bail!("the CA in {at} has expired, or the system clock is wrong; {hint}");
    }
    if let Some(valid_from) = authority.valid_from(clock) {
        tracing::warn!(
            "the CA in {at} was created while the clock was more than a year ahead, so clients \
             such as curl reject its certificates until {valid_from}; {hint}"
        );
    }
    Ok(authority)
}

/// Loads the CA of a data directory without creating it.
pub(crate) fn load_ca(data_dir: &Path) -> anyhow::Result<Authority> {
    match Authority::load(&CertificateDirs::in_dir(&tls(data_dir)).authority) {
        Err(authority::Error::Missing { .. }) => bail!(
            "no CA found in {name}; check --ca-dir, or create one with `pyramid certificate \
             init --ca-dir {}`",
            offer::path_word(data_dir),
            name = data_dir.display()
        ),
        loaded => Ok(loaded?),
    }
}

/// Returns the DNS names and IP addresses for the Writer's certificate.
fn subject_alt_names(listen: &[SocketAddr]) -> (Vec<String>, Vec<IpAddr>) {
    let mut dns_names = BTreeSet::from(["localhost".to_owned()]);
    let host = nix::unistd::gethostname()
        .ok()
        .and_then(|name| name.into_string().ok());
    let is_dns = |name: &str| {
        let is_label = |label: &str| {
            (1..=63).contains(&label.len())
                && label
                    .bytes()
                    .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
                && !label.starts_with('-')
                && !label.ends_with('-')
        };
        name.len() <= 253 && name.split('.').all(is_label)
    };
    dns_names.extend(
        host.map(|name| name.to_ascii_lowercase())
            .filter(|name| is_dns(name)),
    );
    let mut addresses = BTreeSet::from([
        IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(Ipv6Addr::LOCALHOST),
    ]);
    for ip in listen.iter().map(SocketAddr::ip) {
        if ip.is_unspecified() {
            addresses.extend(interface_addresses().take(ADDRESSES_MAX));
        } else {
            addresses.insert(ip);
        }
    }
    (
        dns_names.into_iter().collect(),
        addresses.into_iter().collect(),
    )
}

/// Limits the number of interface addresses in a certificate, to keep it small.
const ADDRESSES_MAX: usize = 32;

fn interface_addresses() -> impl Iterator<Item = IpAddr> {
    let interfaces = nix::ifaddrs::getifaddrs().ok().into_iter().flatten();
    interfaces.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address
            .as_sockaddr_in()
            .map(|address| IpAddr::V4(address.ip()));
        v4.or_else(|| {
            address
                .as_sockaddr_in6()
                .map(|address| IpAddr::V6(address.ip()))
        })
    })
}

pub(crate) fn days(count: u32) -> Duration {
    DAY.saturating_mul(count)
}

/// The namespace of the identities that `pyramid dev` issues.
pub(crate) const DEV_NAMESPACE: &str = "dev";

/// An identity on the command line: a SPIFFE ID, or a short name under `pyramid dev`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IdentityArg(String);

impl FromStr for IdentityArg {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(Self(text.to_owned()))
    }
}

impl IdentityArg {
    /// Returns the text if it stands for all service accounts of a namespace.
    pub(crate) fn wildcard(&self) -> Option<&str> {
        let grantee = self.0.parse::<Grantee>();
        matches!(grantee, Ok(Grantee::ServiceAccounts { .. })).then_some(self.0.as_str())
    }

    /// Returns the SPIFFE ID. A short name requires `dev`, the trust domain of `pyramid dev`.
    pub(crate) fn resolve(&self, dev: Option<&str>) -> anyhow::Result<SpiffeId> {
        let Self(text) = self;
        if text.contains(':') {
            return text.parse().with_context(|| format!("identity {text:?}"));
        }
        let Some(trust_domain) = dev else {
            bail!("invalid identity {text:?}; expected spiffe://TRUST-DOMAIN/PATH");
        };
        let identity = SpiffeId::service_account(trust_domain, DEV_NAMESPACE, text);
        identity
            .ok()
            .filter(|_| !text.contains('/'))
            .with_context(|| {
                format!(
                    "invalid identity name {text:?}; use only letters, digits, '.', '-' and '_'"
                )
            })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;
    use crate::dev_dir::IDENTITY_FILE;

    fn resolve(text: &str, dev: Option<&str>) -> Option<String> {
        let argument: IdentityArg = text.parse().unwrap();
        argument.resolve(dev).ok().map(|id| id.as_str().to_owned())
    }

    #[test]
    fn short_names_resolve_only_under_dev() {
        let identity = "spiffe://td/ns/shop/sa/web";
        for dev in [None, Some("dev-1.pyramid")] {
            assert_eq!(resolve(identity, dev).as_deref(), Some(identity));
            assert_eq!(resolve("https://td/a", dev), None);
        }
        let reports = Some("spiffe://dev-1.pyramid/ns/dev/sa/reports".to_owned());
        assert_eq!(resolve("reports", Some("dev-1.pyramid")), reports);
        assert_eq!(resolve("reports", None), None);
        for text in ["", "a/b", "a b", ".."] {
            assert_eq!(resolve(text, Some("dev-1.pyramid")), None, "{text:?}");
        }
    }

    struct ManualClock(AtomicU64);

    impl Clock for ManualClock {
        fn wall_ms(&self) -> u64 {
            self.0.load(Ordering::Relaxed)
        }
    }

    struct Fixture {
        dir: tempfile::TempDir,
        clock: Arc<ManualClock>,
    }

    impl Fixture {
        fn new() -> Self {
            let clock = Arc::new(ManualClock(AtomicU64::new(1_800_000_000_000)));
            Self {
                dir: tempfile::tempdir().unwrap(),
                clock,
            }
        }

        fn open(&self) -> anyhow::Result<DevCertificates> {
            let listen = [
                "10.1.2.3:0".parse().unwrap(),
                "127.0.0.1:0".parse().unwrap(),
            ];
            DevCertificates::open(
                self.dir.path(),
                &listen,
                Arc::clone(&self.clock) as Arc<dyn Clock>,
            )
        }

        fn advance(&self, time: Duration) {
            self.clock.0.fetch_add(millis(time), Ordering::Relaxed);
        }

        fn rewind_clock(&self, time: Duration) {
            self.clock.0.fetch_sub(millis(time), Ordering::Relaxed);
        }

        fn tls(&self, name: &str) -> Tls {
            let directory = tls(self.dir.path()).join(name);
            Tls::open(&directory, Arc::clone(&self.clock) as Arc<dyn Clock>).unwrap()
        }

        fn read(&self, path: &str) -> Vec<u8> {
            fs::read(self.dir.path().join(path)).unwrap()
        }

        fn serials(&self) -> [String; 3] {
            ["operator", "user", "pusher"].map(|name| self.tls(name).status().serial)
        }
    }

    #[test]
    fn identities_are_issued_with_private_keys() {
        let fixture = Fixture::new();
        let domain = fixture.open().unwrap().trust_domain().to_owned();
        assert_eq!(
            fixture.read(TRUST_DOMAIN),
            format!("{domain}\n").into_bytes()
        );
        let identities = ["writer", "operator", "user", "pusher"]
            .map(|name| fixture.tls(name).identity().as_str().to_owned());
        let paths = [
            "ns/dev/writer/dev",
            "operator",
            "ns/dev/sa/user",
            "ns/dev/sa/pusher",
        ];
        assert_eq!(
            identities,
            paths.map(|path| format!("spiffe://{domain}/{path}"))
        );
        let mode = |path: &str| {
            let path = fixture.dir.path().join(path);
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
    fn startup_renews_certificates_past_half_life() {
        let fixture = Fixture::new();
        fixture.open().unwrap();
        let root = fixture.read("tls/ca/ca.crt");
        let first = fixture.serials();
        fixture.advance(days(45) - Duration::from_secs(1));
        fixture.open().unwrap();
        assert_eq!(fixture.serials(), first);
        fixture.advance(Duration::from_secs(1));
        fixture.open().unwrap();
        let second = fixture.serials();
        assert!(
            first
                .iter()
                .zip(&second)
                .all(|(first, second)| first != second)
        );
        // By now all certificates have expired.
        fixture.advance(days(400));
        fixture.open().unwrap();
        assert_ne!(fixture.serials(), second);
        assert_eq!(fixture.read("tls/ca/ca.crt"), root);
    }

    #[test]
    fn startup_renews_certificates_from_the_future() {
        let fixture = Fixture::new();
        fixture.advance(days(1));
        fixture.open().unwrap();
        let root = fixture.read("tls/ca/ca.crt");
        let ahead = fixture.serials();
        fixture.rewind_clock(days(1));
        fixture.open().unwrap();
        let renewed = fixture.serials();
        assert!(
            ahead
                .iter()
                .zip(&renewed)
                .all(|(ahead, renewed)| ahead != renewed)
        );
        // The CA is unchanged, so existing clients still trust it.
        assert_eq!(fixture.read("tls/ca/ca.crt"), root);
    }

    #[tokio::test(start_paused = true)]
    async fn due_certificates_are_renewed_within_a_minute() {
        let fixture = Fixture::new();
        let certificates = fixture.open().unwrap();
        let first = fixture.serials();
        let stop = CancellationToken::new();
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(certificates.run_renewal(stop.clone()));
        tokio::time::sleep(2 * RENEWAL_CHECK_INTERVAL).await;
        assert_eq!(fixture.serials(), first);
        fixture.advance(days(61));
        tokio::time::sleep(RENEWAL_CHECK_INTERVAL + Duration::from_secs(1)).await;
        let second = fixture.serials();
        assert_ne!(second, first);
        fixture.rewind_clock(days(1));
        tokio::time::sleep(RENEWAL_CHECK_INTERVAL + Duration::from_secs(1)).await;
        assert_ne!(fixture.serials(), second);
        stop.cancel();
        tasks.join_next().await.unwrap().unwrap();
    }

    #[test]
    fn damaged_certificates_are_reissued_with_same_identity() {
        let fixture = Fixture::new();
        let domain = fixture.open().unwrap().trust_domain().to_owned();
        let user = fixture.tls("user").identity().clone();
        let at = |path: &str| fixture.dir.path().join(path);
        fs::write(at("tls/user/tls.key"), "").unwrap();
        fs::remove_dir_all(at("tls/pusher")).unwrap();
        // Simulate a start that crashed halfway.
        fs::create_dir(at("tls/pusher")).unwrap();
        fixture.open().unwrap();
        assert_eq!(
            (
                fixture.tls("user").identity(),
                fixture.tls("pusher").status().reloads
            ),
            (&user, 0)
        );

        fs::remove_dir_all(at("tls")).unwrap();
        assert_eq!(fixture.open().unwrap().trust_domain(), domain);
        assert_eq!(fixture.tls("user").identity(), &user);
        // The trust domain can also be recovered from the CA.
        fs::remove_file(at(TRUST_DOMAIN)).unwrap();
        assert_eq!(fixture.open().unwrap().trust_domain(), domain);
    }

    #[test]
    fn unusable_ca_is_reported_and_not_replaced() {
        let assert_rejected = |break_it: &dyn Fn(&Fixture, &Path), expected: &str| {
            let fixture = Fixture::new();
            fixture.open().unwrap();
            break_it(&fixture, &tls(fixture.dir.path()).join("ca"));
            let before = fixture.read("tls/ca/ca.crt");
            let error = fixture
                .open()
                .err()
                .map(|error| format!("{error:#}"))
                .unwrap();
            assert!(
                error.contains(expected) && error.contains("recreate all certificates"),
                "{error}"
            );
            assert_eq!(fixture.read("tls/ca/ca.crt"), before);
        };
        assert_rejected(
            &|_, ca| fs::write(ca.join("ca.key"), "no key").unwrap(),
            "damaged",
        );
        assert_rejected(
            &|_, ca| fs::remove_file(ca.join("ca.key")).unwrap(),
            "its key is missing",
        );
        assert_rejected(&|fixture, _| fixture.advance(CA_LIFETIME), "has expired");
        let change_domain = |fixture: &Fixture, _: &Path| {
            fs::write(fixture.dir.path().join(TRUST_DOMAIN), "other.pyramid\n").unwrap();
        };
        assert_rejected(&change_domain, "the data directory uses other.pyramid");
    }

    #[test]
    fn invalid_trust_domain_is_reported() {
        let fixture = Fixture::new();
        fixture.open().unwrap();
        fs::write(fixture.dir.path().join(TRUST_DOMAIN), "No Domain").unwrap();
        let error = fixture
            .open()
            .err()
            .map(|error| format!("{error:#}"))
            .unwrap();
        assert!(
            error.contains("does not contain a valid trust domain"),
            "{error}"
        );
    }

    #[test]
    fn data_without_a_trust_domain_marks_grants_pending() {
        let fixture = Fixture::new();
        let due = fixture.dir.path().join(GRANTS_PENDING_FILE);
        fixture.open().unwrap();
        assert!(!due.exists());
        fs::write(fixture.dir.path().join(IDENTITY_FILE), "").unwrap();
        fixture.open().unwrap();
        assert!(!due.exists());
        fs::remove_file(fixture.dir.path().join(TRUST_DOMAIN)).unwrap();
        fixture.open().unwrap();
        assert!(due.exists());
    }

    #[test]
    fn writer_certificate_covers_all_local_names() {
        let (dns_names, addresses) = subject_alt_names(&["10.1.2.3:0".parse().unwrap()]);
        assert!(dns_names.contains(&"localhost".to_owned()), "{dns_names:?}");
        for address in ["127.0.0.1", "::1", "10.1.2.3"] {
            assert!(addresses.contains(&address.parse().unwrap()), "{address}");
        }
        let (_, wildcard) = subject_alt_names(&["0.0.0.0:0".parse().unwrap()]);
        assert!(wildcard.contains(&"127.0.0.1".parse().unwrap()));
        assert!(!wildcard.contains(&"0.0.0.0".parse().unwrap()));
    }
}
