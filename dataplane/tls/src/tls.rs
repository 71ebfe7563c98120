//! A program's certificate and trusted roots, reloaded at runtime.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use pyramid_protocol::SpiffeId;
use pyramid_runtime::Clock;
use pyramid_runtime::text::error_chain;
use rustls::client::{Resumption, WantsClientCert};
use rustls::server::{NoServerSessionStorage, WantsServerCert};
use rustls::sign::SingleCertAndKey;
use rustls::version::TLS13;
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, ServerConfig};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::directory::{Error, PemFiles, TlsMaterial, TlsRole};
use crate::leaf::{Timestamp, Validity};
use crate::verifier::{self, ClockAdapter, RefusalCounters, RefusalReason, ServerVerifier};

/// The default interval at which programs poll their TLS directory.
pub const WATCH_INTERVAL: Duration = Duration::from_secs(5);
/// A certificate counts as expiring soon during the last `1 / N` of its lifetime.
const EXPIRY_WARNING_DIVISOR: u64 = 5;

/// The ALPN identifier of HTTP/2, which all Pyramid ports speak.
pub(crate) const ALPN: &[u8] = b"h2";
/// Ports that third-party clients call also speak HTTP/1.1.
const ALPN_HTTP1: &[u8] = b"http/1.1";

/// The application protocols that a server offers to anonymous clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocols {
    /// The server offers only HTTP/2.
    Grpc,
    /// The server offers HTTP/2, and HTTP/1.1 if the client requests it or does not use ALPN.
    Http,
}

/// The clients that a server accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientPolicy {
    /// The server accepts clients with a certificate from its trust domain.
    Authenticated,
    /// The server accepts any client. No certificate is requested, and `Peer::identity` stays
    /// empty.
    Anonymous(Protocols),
}

/// A loaded TLS directory. Clones share the same state.
#[derive(Clone)]
pub struct Tls {
    shared: Arc<TlsInner>,
}

struct TlsInner {
    directory: PathBuf,
    purpose: TlsRole,
    clock: Arc<dyn Clock>,
    identity: SpiffeId,
    current: ArcSwap<ActiveConfig>,
    reloads: AtomicU64,
    reload_failures: AtomicU64,
    handshakes: AtomicU64,
    refusals: RefusalCounters,
}

/// The configuration for new connections.
struct ActiveConfig {
    content_sha256: [u8; 32],
    material: TlsMaterial,
    mutual: Arc<ServerConfig>,
    /// The server configuration for [`Protocols::Grpc`].
    grpc: Arc<ServerConfig>,
    /// The server configuration for [`Protocols::Http`].
    http: Arc<ServerConfig>,
}

/// A snapshot of the TLS state, for metrics and status reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsStatus {
    /// The identity in the current certificate.
    pub identity: SpiffeId,
    /// The start of the certificate's validity, in milliseconds since the Unix epoch.
    pub not_before_ms: u64,
    /// The certificate's expiry, in milliseconds since the Unix epoch.
    pub not_after_ms: u64,
    /// The certificate's serial number in lowercase hexadecimal.
    pub serial: String,
    /// The [`digest`](crate::bundle::digest) of the current bundle, in hexadecimal.
    pub bundle_sha256: String,
    /// The number of successful reloads since startup.
    pub reloads: u64,
    /// The number of failed reloads. A repeated failure is counted once.
    pub reload_failures: u64,
    /// The number of completed server handshakes.
    pub handshakes: u64,
    /// The number of refused server handshakes, by reason.
    pub refused: Vec<(RefusalReason, u64)>,
}

impl TlsStatus {
    /// Returns the validity period of the current certificate.
    #[must_use]
    pub fn validity(&self) -> Validity {
        Validity {
            not_before_ms: self.not_before_ms,
            not_after_ms: self.not_after_ms,
        }
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("directory", &self.shared.directory)
            .field("identity", &self.shared.identity)
            .finish_non_exhaustive()
    }
}

impl Tls {
    /// Loads a TLS directory. Blocks while reading three small files.
    ///
    /// # Errors
    ///
    /// Fails if a file is missing or invalid, or if the key does not match the certificate.
    pub fn open(directory: &Path, clock: Arc<dyn Clock>) -> Result<Self, Error> {
        Self::open_for(TlsRole::Client, directory, clock)
    }

    /// Loads the TLS directory of a Writer, which also needs a valid server certificate.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotWriter`] or any error of [`Tls::open`].
    pub fn open_writer(directory: &Path, clock: Arc<dyn Clock>) -> Result<Self, Error> {
        Self::open_for(TlsRole::Writer, directory, clock)
    }

    fn open_for(purpose: TlsRole, directory: &Path, clock: Arc<dyn Clock>) -> Result<Self, Error> {
        let content = PemFiles::read(directory)?;
        let material = TlsMaterial::check(&content, purpose, directory, &*clock)?;
        let identity = material.leaf.identity.clone();
        let current = ActiveConfig::new(&content, material, &clock);
        let shared = TlsInner {
            directory: directory.to_owned(),
            purpose,
            clock,
            identity,
            current: ArcSwap::from_pointee(current),
            reloads: AtomicU64::new(0),
            reload_failures: AtomicU64::new(0),
            handshakes: AtomicU64::new(0),
            refusals: RefusalCounters::default(),
        };
        Ok(Self {
            shared: Arc::new(shared),
        })
    }

    /// Returns the identity in this program's certificate.
    #[must_use]
    pub fn identity(&self) -> &SpiffeId {
        &self.shared.identity
    }

    /// Returns the path of the TLS directory.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.shared.directory
    }

    /// Returns the details of the current certificate and the counters.
    #[must_use]
    pub fn status(&self) -> TlsStatus {
        let shared = &*self.shared;
        let current = shared.current.load();
        let TlsMaterial {
            leaf,
            bundle_sha256,
            ..
        } = &current.material;
        TlsStatus {
            identity: leaf.identity.clone(),
            not_before_ms: leaf.validity.not_before_ms,
            not_after_ms: leaf.validity.not_after_ms,
            serial: leaf.serial.clone(),
            bundle_sha256: hex::encode(bundle_sha256),
            reloads: shared.reloads.load(Ordering::Relaxed),
            reload_failures: shared.reload_failures.load(Ordering::Relaxed),
            handshakes: shared.handshakes.load(Ordering::Relaxed),
            refused: shared.refusals.counts(),
        }
    }

    /// Reloads the directory immediately for new connections. Returns whether its content changed.
    ///
    /// # Errors
    ///
    /// Fails if the new content is unusable. The current certificate stays in use.
    ///
    /// # Panics
    ///
    /// Panics only if the blocking task that reads the directory panics.
    pub async fn reload(&self) -> Result<bool, Error> {
        let tls = self.clone();
        tokio::task::spawn_blocking(move || tls.reload_blocking())
            .await
            .expect("reading a directory does not panic")
    }

    /// Polls the directory until `shutdown` and uses new files for new connections. Invalid files
    /// are ignored, and each failure is counted and logged once.
    pub async fn watch(&self, interval: Duration, shutdown: CancellationToken) {
        let mut watch = WatchState::default();
        loop {
            self.log_expiry(&mut watch);
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                () = sleep(interval) => {}
            }
            self.poll(&mut watch).await;
        }
    }

    async fn poll(&self, watch: &mut WatchState) {
        let mut result = self.reload().await;
        if result.is_err() {
            // The read may have raced with a non-atomic update of plain files, so try once more.
            result = self.reload().await;
        }
        match result {
            Ok(true) => {
                watch.failure = None;
                let status = self.status();
                let not_after = Timestamp {
                    ms: status.not_after_ms,
                };
                let bundle = status.bundle_sha256;
                tracing::info!(%not_after, serial = status.serial, bundle, "certificate reloaded");
            }
            Ok(false) => watch.failure = None,
            Err(error) => {
                let failure = error_chain(&error);
                if watch.failure.as_deref() == Some(&*failure) {
                    return;
                }
                self.shared.reload_failures.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(
                    "certificate reload failed, keeping the current certificate: {failure}"
                );
                watch.failure = Some(failure);
            }
        }
    }

    fn reload_blocking(&self) -> Result<bool, Error> {
        let shared = &*self.shared;
        let content = PemFiles::read(&shared.directory)?;
        if content.digest() == shared.current.load().content_sha256 {
            return Ok(false);
        }
        let material =
            TlsMaterial::check(&content, shared.purpose, &shared.directory, &*shared.clock)?;
        if material.leaf.identity != shared.identity {
            return Err(Error::IdentityChanged {
                directory: shared.directory.clone(),
                found: material.leaf.identity,
                expected: shared.identity.clone(),
            });
        }
        let current = ActiveConfig::new(&content, material, &shared.clock);
        shared.current.store(Arc::new(current));
        shared.reloads.fetch_add(1, Ordering::Relaxed);
        Ok(true)
    }

    fn log_expiry(&self, watch: &mut WatchState) {
        let leaf = &self.shared.current.load().material.leaf;
        let expiry = ExpiryState::of(leaf.validity, self.shared.clock.wall_ms());
        let warned = (leaf.serial.clone(), expiry);
        if watch.warned.as_ref() == Some(&warned) {
            return;
        }
        let not_after = Timestamp {
            ms: leaf.validity.not_after_ms,
        };
        let directory = self.shared.directory.display();
        match expiry {
            ExpiryState::Valid => {}
            ExpiryState::Soon => {
                tracing::warn!(%not_after, "the certificate in {directory} expires soon; renew it");
            }
            ExpiryState::Expired => {
                tracing::error!(
                    %not_after,
                    "the certificate in {directory} has expired and peers will refuse it; renew it"
                );
            }
            ExpiryState::NotYetValid => {
                let not_before = Timestamp {
                    ms: leaf.validity.not_before_ms,
                };
                tracing::error!(
                    %not_before,
                    "the certificate in {directory} is not valid yet; renew it or check this \
                     machine's clock"
                );
            }
        }
        watch.warned = Some(warned);
    }

    pub(crate) fn server_config(&self, clients: ClientPolicy) -> Arc<ServerConfig> {
        let current = self.shared.current.load();
        Arc::clone(match clients {
            ClientPolicy::Authenticated => &current.mutual,
            ClientPolicy::Anonymous(Protocols::Grpc) => &current.grpc,
            ClientPolicy::Anonymous(Protocols::Http) => &current.http,
        })
    }

    pub(crate) fn client_config(&self, expected: Option<SpiffeId>) -> Arc<ClientConfig> {
        let shared = &*self.shared;
        Arc::new(shared.current.load().client_config(&shared.clock, expected))
    }

    pub(crate) fn count_handshake(&self) {
        self.shared.handshakes.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_refusal(&self, reason: RefusalReason) {
        self.shared.refusals.count(reason);
    }
}

/// The state that lets the watch task log each event only once.
#[derive(Default)]
struct WatchState {
    /// The error of the last reload, if it failed.
    failure: Option<String>,
    /// The serial number and the expiry state that were last logged.
    warned: Option<(String, ExpiryState)>,
}

/// How close a certificate is to its expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpiryState {
    Valid,
    Soon,
    Expired,
    /// The issuer's clock was ahead, or the local clock is slow.
    NotYetValid,
}

impl ExpiryState {
    fn of(
        Validity {
            not_before_ms,
            not_after_ms,
        }: Validity,
        now_ms: u64,
    ) -> Self {
        if now_ms < not_before_ms {
            return Self::NotYetValid;
        }
        let lifetime_ms = not_after_ms.saturating_sub(not_before_ms);
        match not_after_ms.checked_sub(now_ms) {
            None => Self::Expired,
            Some(left_ms) if left_ms < lifetime_ms / EXPIRY_WARNING_DIVISOR => Self::Soon,
            Some(_) => Self::Valid,
        }
    }
}

impl ActiveConfig {
    fn new(content: &PemFiles, material: TlsMaterial, clock: &Arc<dyn Clock>) -> Self {
        let clients = verifier::ClientVerifier {
            chain: Arc::clone(&material.clients),
            trust_domain: material.leaf.identity.trust_domain().to_owned(),
        };
        let builder = || {
            let provider = Arc::new(verifier::provider());
            only_tls13(ServerConfig::builder_with_details(
                provider,
                time_provider(clock),
            ))
        };
        let mutual = builder().with_client_cert_verifier(Arc::new(clients));
        let complete = |builder: ConfigBuilder<ServerConfig, WantsServerCert>,
                        protocols: &[&[u8]]| {
            let certified_key = SingleCertAndKey::from((*material.certified_key).clone());
            let mut server = builder.with_cert_resolver(Arc::new(certified_key));
            server.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
            // A resumed session would skip the check of a certificate that has since expired.
            server.session_storage = Arc::new(NoServerSessionStorage {});
            server.send_tls13_tickets = 0;
            Arc::new(server)
        };
        let mutual = complete(mutual, &[ALPN]);
        let grpc = complete(builder().with_no_client_auth(), &[ALPN]);
        let http = complete(builder().with_no_client_auth(), &[ALPN, ALPN_HTTP1]);
        Self {
            content_sha256: content.digest(),
            material,
            mutual,
            grpc,
            http,
        }
    }

    fn client_config(&self, clock: &Arc<dyn Clock>, expected: Option<SpiffeId>) -> ClientConfig {
        let TlsMaterial {
            leaf,
            certified_key,
            server_verifier,
            ..
        } = &self.material;
        let server_verifier = ServerVerifier {
            chain: Arc::clone(server_verifier),
            trust_domain: leaf.identity.trust_domain().to_owned(),
            expected,
        };
        let client = client_builder(server_verifier, clock)
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from((**certified_key).clone())));
        with_client_defaults(client)
    }
}

/// Returns the configuration of a client without a certificate that only accepts `server`.
pub(crate) fn anonymous_config(
    roots: Arc<RootCertStore>,
    server: SpiffeId,
    clock: &Arc<dyn Clock>,
) -> ClientConfig {
    let (_clients, chain) = verifier::of(roots);
    let trust_domain = server.trust_domain().to_owned();
    let server_verifier = ServerVerifier {
        chain,
        trust_domain,
        expected: Some(server),
    };
    with_client_defaults(client_builder(server_verifier, clock).with_no_client_auth())
}

fn client_builder(
    server_verifier: ServerVerifier,
    clock: &Arc<dyn Clock>,
) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let builder =
        ClientConfig::builder_with_details(Arc::new(verifier::provider()), time_provider(clock));
    only_tls13(builder)
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(server_verifier))
}

/// Applies the settings that all Pyramid clients share.
fn with_client_defaults(mut client: ClientConfig) -> ClientConfig {
    client.alpn_protocols = vec![ALPN.to_vec()];
    client.resumption = Resumption::disabled();
    client
}

fn time_provider(clock: &Arc<dyn Clock>) -> Arc<ClockAdapter> {
    Arc::new(ClockAdapter(Arc::clone(clock)))
}

fn only_tls13<S: rustls::ConfigSide>(
    builder: ConfigBuilder<S, rustls::WantsVersions>,
) -> ConfigBuilder<S, rustls::WantsVerifier> {
    builder
        .with_protocol_versions(&[&TLS13])
        .expect("ring has the cipher suites of TLS 1.3")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_expires_soon_in_last_fifth_of_lifetime() {
        let validity = Validity {
            not_before_ms: 1000,
            not_after_ms: 2000,
        };
        for (now_ms, expiry) in [
            (999, ExpiryState::NotYetValid),
            (1000, ExpiryState::Valid),
            (1800, ExpiryState::Valid),
            (1801, ExpiryState::Soon),
            (2000, ExpiryState::Soon),
            (2001, ExpiryState::Expired),
        ] {
            assert_eq!(ExpiryState::of(validity, now_ms), expiry, "{now_ms}");
        }
    }
}
