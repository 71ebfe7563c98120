//! Builds certificates that Pyramid's CA would never issue, and raw rustls clients.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use pyramid_runtime::Clock as _;
use pyramid_tls::Tls;
use pyramid_tls::bundle;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use rustls::client::WebPkiServerVerifier;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use time::OffsetDateTime;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::test_pki::{
    EchoServer, NOW_MS, TestClock, TestPki, read_greeting, user_id, with_paused_clock,
    writer_request,
};

/// A CA certificate and its key.
pub(crate) struct TestCa {
    issuer: Issuer<'static, KeyPair>,
    /// This certificate and its issuers, without the root.
    issuer_chain: Vec<CertificateDer<'static>>,
    root_pem: String,
}

/// The chain and the key that a client presents.
pub(crate) struct ClientCert {
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) key: PrivateKeyDer<'static>,
}

impl ClientCert {
    pub(crate) fn key_pem(&self) -> String {
        KeyPair::try_from(&self.key).unwrap().serialize_pem()
    }

    pub(crate) fn chain_pem(&self) -> String {
        self.chain
            .iter()
            .map(|certificate| pem(certificate))
            .collect()
    }
}

fn pem(certificate: &CertificateDer<'_>) -> String {
    use base64::Engine as _;
    let text = base64::engine::general_purpose::STANDARD.encode(certificate);
    format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")
}

impl TestCa {
    /// Creates a root without constraints.
    pub(crate) fn root() -> Self {
        Self::root_named("forged root")
    }

    pub(crate) fn root_named(name: &str) -> Self {
        let params = authority_params(name, BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let root_pem = params.self_signed(&key).unwrap().pem();
        Self {
            issuer: Issuer::new(params, key),
            issuer_chain: Vec::new(),
            root_pem,
        }
    }

    pub(crate) fn root_pem(&self) -> &str {
        &self.root_pem
    }

    /// Issues an intermediate. `change` can make it invalid.
    pub(crate) fn intermediate(
        &self,
        name: &str,
        change: impl FnOnce(&mut CertificateParams),
    ) -> Self {
        let mut params = authority_params(name, BasicConstraints::Unconstrained);
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let mut issuer_chain = vec![certificate.der().clone()];
        issuer_chain.extend(self.issuer_chain.iter().cloned());
        Self {
            issuer: Issuer::new(params, key),
            issuer_chain,
            root_pem: self.root_pem.clone(),
        }
    }

    /// Issues a client leaf. `change` can alter its parameters.
    pub(crate) fn leaf(&self, change: impl FnOnce(&mut CertificateParams)) -> ClientCert {
        let mut params = leaf_params();
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let mut chain = vec![params.signed_by(&key, &self.issuer).unwrap().der().clone()];
        chain.extend(self.issuer_chain.iter().cloned());
        ClientCert {
            chain,
            key: PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
        }
    }
}

/// Creates a self-signed leaf.
pub(crate) fn self_signed() -> ClientCert {
    let key = KeyPair::generate().unwrap();
    let chain = vec![leaf_params().self_signed(&key).unwrap().der().clone()];
    ClientCert {
        chain,
        key: PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
    }
}

fn leaf_params() -> CertificateParams {
    let mut params = set_validity_around_now();
    params.is_ca = IsCa::ExplicitNoCa;
    params.subject_alt_names = vec![uri(user_id().as_str())];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params
}

fn authority_params(name: &str, constraints: BasicConstraints) -> CertificateParams {
    let mut params = set_validity_around_now();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(constraints);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

fn set_validity_around_now() -> CertificateParams {
    let mut params = CertificateParams::default();
    let now = OffsetDateTime::from_unix_timestamp(i64::try_from(NOW_MS / 1000).unwrap()).unwrap();
    params.not_before = now - Duration::from_secs(3600);
    params.not_after = now + Duration::from_secs(3600);
    params
}

pub(crate) fn uri(text: &str) -> SanType {
    SanType::URI(text.try_into().unwrap())
}

pub(crate) fn dns(text: &str) -> SanType {
    SanType::DnsName(text.try_into().unwrap())
}

/// Returns an unknown extension of the given size.
pub(crate) fn padding(bytes: usize) -> CustomExtension {
    // Encode it as a well-formed octet string: the tag, three length bytes and the content.
    let mut content = vec![0x04, 0x83];
    content.extend_from_slice(&u32::try_from(bytes).unwrap().to_be_bytes()[1..]);
    content.resize(content.len() + bytes, 0);
    CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 99_999, 1], content)
}

impl TestPki {
    /// Starts a server that also trusts the root of `forge`.
    pub(crate) async fn server_trusting(&self, forge: &TestCa) -> EchoServer {
        let bundle = bundle::join(&[self.authority.bundle_pem(), forge.root_pem()]).unwrap();
        let path = self.write_with("writer", &writer_request(), &bundle);
        EchoServer::start(&Tls::open(&path, self.clock.clone()).unwrap()).await
    }

    /// Returns a valid client certificate.
    pub(crate) fn client_cert(&self) -> ClientCert {
        let issued = self
            .authority
            .issue(&crate::test_pki::user_request(), &*self.clock)
            .unwrap();
        ClientCert {
            chain: vec![CertificateDer::from_pem_slice(issued.chain_pem.as_bytes()).unwrap()],
            key: PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).unwrap(),
        }
    }

    /// Returns a plain rustls client, without Pyramid's checks and error handling.
    pub(crate) fn raw_client(&self, client_cert: Option<ClientCert>) -> ClientConfig {
        self.raw_client_of(&[&TLS13], client_cert)
    }

    pub(crate) fn raw_client_of(
        &self,
        versions: &[&'static SupportedProtocolVersion],
        client_cert: Option<ClientCert>,
    ) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        let root = CertificateDer::from_pem_slice(self.authority.bundle_pem().as_bytes()).unwrap();
        roots.add(root).unwrap();
        let provider = Arc::new(ring::default_provider());
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
                .build()
                .unwrap();
        let time = Arc::new(TestTime(Arc::clone(&self.clock)));
        let builder = ClientConfig::builder_with_details(Arc::clone(&provider), time)
            .with_protocol_versions(versions)
            .unwrap()
            .with_webpki_verifier(verifier);
        let mut config = match client_cert {
            None => builder.with_no_client_auth(),
            Some(ClientCert { chain, key }) => {
                let key = provider.key_provider.load_private_key(key).unwrap();
                let pair = CertifiedKey::new(chain, key);
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair)))
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        config
    }

    /// Connects with `client_cert` and returns the server's greeting.
    pub(crate) async fn raw_handshake(
        &self,
        server: &EchoServer,
        client_cert: ClientCert,
    ) -> io::Result<String> {
        raw_handshake(server, self.raw_client(Some(client_cert))).await
    }
}

#[derive(Debug)]
struct TestTime(Arc<TestClock>);

impl TimeProvider for TestTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_millis(
            self.0.wall_ms(),
        )))
    }
}

/// Connects with `config` and returns the server's greeting.
pub(crate) async fn raw_handshake(server: &EchoServer, config: ClientConfig) -> io::Result<String> {
    let tcp = TcpStream::connect(server.address).await.unwrap();
    let name = ServerName::try_from("localhost").unwrap();
    let connector = TlsConnector::from(Arc::new(config));
    let greeted = Box::pin(async { read_greeting(connector.connect(name, tcp).await?).await });
    with_paused_clock(greeted).await
}
