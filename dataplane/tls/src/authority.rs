//! The certificate authority (CA) of one trust domain, which issues the certificates of Writers and
//! their clients.
//!
//! All keys are ECDSA P-256. The root signs leaves directly (path length 0), and its only name is
//! `spiffe://<trust domain>`. A leaf has exactly one URI, which is its identity, plus the host
//! names of its server. It never outlives its root, and its validity starts [`BACKDATED`] in the
//! past to tolerate clock skew. Only the public key of a certificate signing request (CSR) is used.
//!
//! The clock may be ahead when a root is created and correct when it signs. A root is therefore
//! backdated by [`ROOT_BACKDATE`], and a leaf may become valid before its root: Pyramid's own
//! programs do not check a root's `notBefore`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, fs, io};

use pyramid_protocol::SpiffeId;
use pyramid_runtime::audit::Event;
use pyramid_runtime::net::Peer;
use pyramid_runtime::{Clock, Entropy, SystemEntropy, create_directory, millis, sync_directory};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SerialNumber,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use time::OffsetDateTime;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

pub use crate::directory::IssuedCertificate;
use crate::directory::{PemFiles, TlsMaterial, TlsRole};
use crate::files::{self, DIRECTORY_MODE, FileMode};
use crate::leaf::{self, NAMES_MAX, Timestamp};
pub use crate::leaf::{BACKDATED, namespace_uid_name};

/// How far a root is backdated. Other programs, such as the API server when it calls the webhook,
/// reject a root that is not valid yet, and a root cannot be renewed like a leaf. Backdating is
/// harmless because the key did not exist earlier.
pub const ROOT_BACKDATE: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// The minimum time between the expiry of a leaf and the expiry of its root.
pub const ROOT_EXPIRY_MARGIN: Duration = Duration::from_secs(3600);
/// The size limit of a CSR in PEM.
pub const CSR_BYTES_MAX: usize = 16 << 10;

const KEY_FILE: &str = "ca.key";
const CERTIFICATE_FILE: &str = "ca.crt";
/// Serial numbers are random so that they cannot be predicted.
const SERIAL_BYTES: usize = 16;
/// The length of an uncompressed P-256 point.
const P256_POINT_BYTES: usize = 65;
const SCHEME: &str = "spiffe://";

/// An error from a CA operation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The directory holds no CA. Generate one only if none existed before.
    #[error("no CA found in {}", .directory.display())]
    Missing {
        /// The directory that was searched.
        directory: PathBuf,
    },
    /// The directory already holds a CA. Load it, or choose another directory.
    #[error("a CA already exists in {}; refusing to overwrite it", .directory.display())]
    Exists {
        /// The directory of the existing CA.
        directory: PathBuf,
    },
    /// A file could not be read or written. Callers must not treat this like [`Error::Missing`],
    /// because a new CA would lock out every certificate holder.
    #[error("{}", .path.display())]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// The files are invalid or do not match. Restore them from a backup.
    #[error("the CA in {} is damaged: {reason}; restore it from a backup", .directory.display())]
    Damaged {
        /// The directory of the CA.
        directory: PathBuf,
        /// A description of the damage.
        reason: &'static str,
    },
    /// The trust domain is invalid.
    #[error(
        "invalid trust domain {trust_domain:?}; use lower-case letters, digits, '.', '-' and '_'"
    )]
    TrustDomain {
        /// The invalid trust domain.
        trust_domain: String,
    },
    /// The identity belongs to another trust domain and needs that domain's CA.
    #[error("{identity} does not belong to trust domain {trust_domain}")]
    WrongTrustDomain {
        /// The requested identity.
        identity: SpiffeId,
        /// The trust domain of this CA.
        trust_domain: String,
    },
    /// The root has expired or expires too soon to issue a leaf. Rotate to a new root.
    #[error(
        "the CA expires at {not_after} and can no longer issue certificates; rotate to a new CA"
    )]
    Expired {
        /// The expiry of the root.
        not_after: Timestamp,
    },
    /// The request has more names than peers accept.
    #[error(
        "the certificate would have {names} names; the limit is {NAMES_MAX}, including the \
         identity"
    )]
    Names {
        /// The number of names, including the identity.
        names: usize,
    },
    /// A DNS name is invalid.
    #[error("invalid DNS name {name:?}")]
    DnsName {
        /// The invalid name.
        name: String,
    },
    /// The CSR is unusable, and the client has to send a new one.
    #[error("the certificate request {reason}")]
    Request {
        /// A description of the problem.
        reason: &'static str,
    },
    /// `rcgen` failed. No caller input should cause this.
    #[error("generate a certificate")]
    Generate(#[source] rcgen::Error),
}

/// The extended key usage of a leaf.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeafUsage {
    /// The leaf is for a Writer, which serves clients and connects to other replicas.
    ServerAndClient,
    /// The leaf is for a program that only connects to servers.
    Client,
}

/// The content of a leaf certificate to issue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The identity of the holder.
    pub identity: SpiffeId,
    /// The purposes that the certificate is valid for.
    pub usage: LeafUsage,
    /// The DNS names of the server, empty for clients. The first label may be the wildcard `*`.
    pub dns_names: Vec<String>,
    /// The IP addresses of the server, empty for clients.
    pub ip_addresses: Vec<IpAddr>,
    /// The lifetime, which is shortened if the root expires sooner.
    pub lifetime: Duration,
}

/// A leaf certificate for a private key that stays with its holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuedChain {
    /// The leaf in PEM.
    pub chain_pem: String,
    /// The expiry in milliseconds since the Unix epoch.
    pub not_after_ms: u64,
}

/// The PEM strings do not form a valid CA. Restore them from a backup, because a new CA would lock
/// out every certificate holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the CA is damaged: {reason}; restore it from a backup")]
pub struct InvalidCaError {
    /// A description of the damage.
    pub reason: &'static str,
}

/// A currently valid leaf that this CA has signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecognizedLeaf {
    /// The identity of the holder.
    pub identity: SpiffeId,
    /// The DNS names, in certificate order.
    pub dns_names: Vec<String>,
    /// The start of validity in milliseconds since the Unix epoch.
    pub not_before_ms: u64,
    /// The expiry in milliseconds since the Unix epoch.
    pub not_after_ms: u64,
}

/// A certificate authority: a root certificate and its private key.
pub struct Authority {
    trust_domain: String,
    issuer: Issuer<'static, KeyPair>,
    certificate_pem: String,
    not_before_ms: u64,
    not_after_ms: u64,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority")
            .field("trust_domain", &self.trust_domain)
            .field("not_after_ms", &self.not_after_ms)
            .finish_non_exhaustive()
    }
}

impl Authority {
    /// Generates a new root in memory, and writes that to the audit log.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TrustDomain`] or [`Error::Generate`].
    ///
    /// # Panics
    ///
    /// Panics only if the generated certificate cannot be parsed, which would be a bug.
    pub fn generate(
        trust_domain: &str,
        lifetime: Duration,
        clock: &dyn Clock,
    ) -> Result<Self, Error> {
        if SpiffeId::operator(trust_domain).is_err() {
            return Err(Error::TrustDomain {
                trust_domain: trust_domain.to_owned(),
            });
        }
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(Error::Generate)?;
        let now_ms = clock.wall_ms();
        let serial = serial();
        let root = Peer {
            serial: Some(hex::encode(&serial).into()),
            ..Peer::default()
        };
        let mut name = DistinguishedName::new();
        // Roots get distinct names so that a chain leads to exactly one of them.
        let short = hex::encode(serial.get(..4).unwrap_or_default());
        name.push(DnType::CommonName, format!("pyramid-ca {short}"));
        let uri = format!("{SCHEME}{trust_domain}");
        let mut params = CertificateParams::default();
        params.not_before = date_time(now_ms.saturating_sub(millis(ROOT_BACKDATE)))?;
        params.not_after = date_time(now_ms.saturating_add(millis(lifetime)))?;
        params.serial_number = Some(SerialNumber::from(serial));
        params.subject_alt_names = vec![SanType::URI(uri.try_into().map_err(Error::Generate)?)];
        params.distinguished_name = name;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.use_authority_key_identifier_extension = true;
        let certificate = params.self_signed(&key).map_err(Error::Generate)?;
        Event::new("GenerateRoot")
            .detail("trust_domain", trust_domain)
            .write(&root);
        Ok(Self::new(&certificate.pem(), key).expect("a freshly generated root parses"))
    }

    fn new(certificate_pem: &str, key: KeyPair) -> Result<Self, &'static str> {
        let der = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|_damaged| "its certificate is not PEM")?;
        let (_rest, root) = X509Certificate::from_der(&der)
            .map_err(|_damaged| "its certificate is not valid X.509")?;
        if !root.is_ca() {
            return Err("its certificate is not a CA certificate");
        }
        if root.public_key().subject_public_key.data.as_ref() != key.public_key_raw() {
            return Err("its key does not match its certificate");
        }
        let trust_domain = trust_domain_of(&root).ok_or("its certificate names no trust domain")?;
        let not_before_ms = leaf::milliseconds(root.validity().not_before.timestamp());
        let not_after_ms = leaf::milliseconds(root.validity().not_after.timestamp());
        let issuer = Issuer::from_ca_cert_der(&der, key)
            .map_err(|_unusual| "its certificate has unsupported fields")?;
        let certificate_pem = certificate_pem.to_owned();
        Ok(Self {
            trust_domain,
            issuer,
            certificate_pem,
            not_before_ms,
            not_after_ms,
        })
    }

    /// Parses a root certificate and its key from PEM.
    ///
    /// # Errors
    ///
    /// Fails if either is invalid or if they do not match.
    pub fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<Self, InvalidCaError> {
        let key = KeyPair::from_pem(key_pem).map_err(|_damaged| InvalidCaError {
            reason: "its key is not PKCS#8 PEM",
        })?;
        Self::new(certificate_pem, key).map_err(|reason| InvalidCaError { reason })
    }

    /// Returns the root's private key in PKCS#8 PEM; [`Authority::bundle_pem`] returns the
    /// certificate. The key can impersonate any identity, so it must only be stored with the CA.
    #[must_use]
    pub fn to_key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Verifies a leaf and its key. Returns `None` unless they match, this root signed the leaf,
    /// and the leaf is currently valid.
    #[must_use]
    pub fn recognize(
        &self,
        key_pem: &[u8],
        chain_pem: &[u8],
        clock: &dyn Clock,
    ) -> Option<RecognizedLeaf> {
        let content = PemFiles::new(key_pem, chain_pem, self.certificate_pem.as_bytes());
        // The error is dropped because the caller reissues the leaf in every case.
        let checked = TlsMaterial::check(&content, TlsRole::Client, Path::new(""), clock).ok()?;
        let leaf = checked.leaf;
        Some(RecognizedLeaf {
            identity: leaf.identity,
            dns_names: leaf.dns_names,
            not_before_ms: leaf.validity.not_before_ms,
            not_after_ms: leaf.validity.not_after_ms,
        })
    }

    /// Loads a CA that [`Authority::save`] wrote.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Missing`] only if both files are known not to exist, and otherwise
    /// [`Error::File`] or [`Error::Damaged`].
    pub fn load(directory: &Path) -> Result<Self, Error> {
        let read = |name: &str| -> Result<Option<String>, Error> {
            let path = directory.join(name);
            match files::read_text(&path) {
                Ok(text) => Ok(Some(text)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(source) => Err(Error::File { path, source }),
            }
        };
        let damaged = |reason| Error::Damaged {
            directory: directory.to_owned(),
            reason,
        };
        let (key, certificate) = match (read(KEY_FILE)?, read(CERTIFICATE_FILE)?) {
            (Some(key), Some(certificate)) => (key, certificate),
            (None, None) => {
                return Err(Error::Missing {
                    directory: directory.to_owned(),
                });
            }
            (None, Some(_)) => return Err(damaged("its key is missing")),
            (Some(_), None) => return Err(damaged("its certificate is missing")),
        };
        let key =
            KeyPair::from_pem(&key).map_err(|_damaged| damaged("its key is not PKCS#8 PEM"))?;
        Self::new(&certificate, key).map_err(damaged)
    }

    /// Atomically writes the key (mode 0600) and the certificate. Blocks on file I/O.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Exists`] rather than overwriting a CA, or [`Error::File`].
    pub fn save(&self, directory: &Path) -> Result<(), Error> {
        let in_directory = |source| Error::File {
            path: directory.to_owned(),
            source,
        };
        let mut temporary = directory.as_os_str().to_owned();
        temporary.push(".new");
        let temporary = PathBuf::from(temporary);
        // Remove the leftovers of a crash before the rename.
        match fs::remove_dir_all(&temporary) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(source) => return Err(in_directory(source)),
        }
        create_directory(&temporary, DIRECTORY_MODE).map_err(in_directory)?;
        let key = self.issuer.key().serialize_pem();
        for (name, text, mode) in [
            (KEY_FILE, key.as_str(), FileMode::Private),
            (
                CERTIFICATE_FILE,
                self.certificate_pem.as_str(),
                FileMode::Public,
            ),
        ] {
            let path = temporary.join(name);
            files::write_new(&path, text.as_bytes(), mode)
                .map_err(|source| Error::File { path, source })?;
        }
        sync_directory(&temporary).map_err(in_directory)?;
        // The rename fails if the directory exists and is not empty.
        fs::rename(&temporary, directory).map_err(|source| {
            let is_there = [
                io::ErrorKind::DirectoryNotEmpty,
                io::ErrorKind::AlreadyExists,
            ];
            if is_there.contains(&source.kind()) {
                Error::Exists {
                    directory: directory.to_owned(),
                }
            } else {
                in_directory(source)
            }
        })?;
        directory
            .parent()
            .map_or(Ok(()), sync_directory)
            .map_err(in_directory)
    }

    /// Returns the trust domain that this CA issues certificates for.
    #[must_use]
    pub fn trust_domain(&self) -> &str {
        &self.trust_domain
    }

    /// Returns the root as a trust bundle with one certificate.
    #[must_use]
    pub fn bundle_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Returns the start of the root's validity in milliseconds since the Unix epoch.
    #[must_use]
    pub fn not_before_ms(&self) -> u64 {
        self.not_before_ms
    }

    /// Returns the expiry of the root in milliseconds since the Unix epoch.
    #[must_use]
    pub fn not_after_ms(&self) -> u64 {
        self.not_after_ms
    }

    /// Returns when the root becomes valid, or `None` if it already is. A root is not valid yet if
    /// the clock was more than [`ROOT_BACKDATE`] ahead at its creation. Pyramid's programs accept
    /// such a root, but others reject it.
    #[must_use]
    pub fn valid_from(&self, clock: &dyn Clock) -> Option<Timestamp> {
        (clock.wall_ms() < self.not_before_ms).then_some(Timestamp {
            ms: self.not_before_ms,
        })
    }

    /// Generates a key, issues a leaf for it, and writes that to the audit log.
    ///
    /// # Errors
    ///
    /// Fails if the identity or the names are not acceptable, or if the root is about to expire.
    pub fn issue(&self, request: &Request, clock: &dyn Clock) -> Result<IssuedCertificate, Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(Error::Generate)?;
        let IssuedChain {
            chain_pem,
            not_after_ms,
        } = self.sign(&key, request, clock)?;
        let holder = Peer {
            identity: Some(request.identity.clone()),
            serial: leaf_serial(chain_pem.as_bytes()).map(Into::into),
            ..Peer::default()
        };
        Event::new("IssueCertificate")
            .detail("not_after_ms", not_after_ms)
            .write(&holder);
        Ok(IssuedCertificate {
            key_pem: key.serialize_pem(),
            chain_pem,
            not_after_ms,
        })
    }

    /// Issues a leaf for the key in a CSR, after verifying the CSR's signature. The rest of the CSR
    /// is ignored, and the leaf's content comes from `request`. The caller writes the audit log,
    /// because it knows the client.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Request`] for an unusable CSR, or any error of [`Authority::issue`].
    pub fn issue_csr(
        &self,
        csr_pem: &str,
        request: &Request,
        clock: &dyn Clock,
    ) -> Result<IssuedChain, Error> {
        if csr_pem.len() > CSR_BYTES_MAX {
            return Err(Error::Request {
                reason: "is too long",
            });
        }
        let csr = CertificateSigningRequestParams::from_pem(csr_pem).map_err(|error| {
            let reason = if matches!(error, rcgen::Error::InvalidCertificationRequestSignature) {
                "has an invalid signature"
            } else {
                "cannot be read; send PEM with a P-256 key and no special extensions"
            };
            Error::Request { reason }
        })?;
        // The signature algorithm does not identify the curve, so check the length of the point.
        let is_p256 = csr.public_key.algorithm() == &PKCS_ECDSA_P256_SHA256
            && csr.public_key.der_bytes().len() == P256_POINT_BYTES;
        if !is_p256 {
            return Err(Error::Request {
                reason: "has a key that is not ECDSA P-256",
            });
        }
        self.sign(&csr.public_key, request, clock)
    }

    fn sign(
        &self,
        key: &impl PublicKeyData,
        request: &Request,
        clock: &dyn Clock,
    ) -> Result<IssuedChain, Error> {
        let Request {
            identity,
            usage,
            dns_names,
            ip_addresses,
            lifetime,
        } = request;
        if identity.trust_domain() != self.trust_domain {
            let identity = identity.clone();
            let trust_domain = self.trust_domain.clone();
            return Err(Error::WrongTrustDomain {
                identity,
                trust_domain,
            });
        }
        let names = 1 + dns_names.len() + ip_addresses.len();
        if names > NAMES_MAX {
            return Err(Error::Names { names });
        }
        let now_ms = clock.wall_ms();
        let last_ms = self.not_after_ms.saturating_sub(millis(ROOT_EXPIRY_MARGIN));
        if now_ms >= last_ms {
            return Err(Error::Expired {
                not_after: Timestamp {
                    ms: self.not_after_ms,
                },
            });
        }
        let not_after_ms = now_ms.saturating_add(millis(*lifetime)).min(last_ms);
        let mut params = CertificateParams::default();
        params.not_before = date_time(now_ms.saturating_sub(millis(BACKDATED)))?;
        params.not_after = date_time(not_after_ms)?;
        params.serial_number = Some(SerialNumber::from(serial()));
        params.subject_alt_names = alternative_names(identity, dns_names, ip_addresses)?;
        params.distinguished_name = DistinguishedName::new();
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match usage {
            LeafUsage::ServerAndClient => {
                vec![
                    ExtendedKeyUsagePurpose::ServerAuth,
                    ExtendedKeyUsagePurpose::ClientAuth,
                ]
            }
            LeafUsage::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
        };
        params.use_authority_key_identifier_extension = true;
        let certificate = params
            .signed_by(key, &self.issuer)
            .map_err(Error::Generate)?;
        // Certificate times have a resolution of one second.
        let not_after_ms = not_after_ms / 1000 * 1000;
        Ok(IssuedChain {
            chain_pem: certificate.pem(),
            not_after_ms,
        })
    }
}

fn alternative_names(
    identity: &SpiffeId,
    dns_names: &[String],
    ip_addresses: &[IpAddr],
) -> Result<Vec<SanType>, Error> {
    let mut names = vec![SanType::URI(
        identity.as_str().try_into().map_err(Error::Generate)?,
    )];
    for name in dns_names {
        let dns = || Error::DnsName { name: name.clone() };
        let host = name.strip_prefix("*.").unwrap_or(name);
        let is_dns = rustls::pki_types::DnsName::try_from(host).is_ok();
        if !is_dns {
            return Err(dns());
        }
        names.push(SanType::DnsName(
            name.as_str().try_into().map_err(|_invalid| dns())?,
        ));
    }
    names.extend(ip_addresses.iter().copied().map(SanType::IpAddress));
    Ok(names)
}

/// Returns the trust domain that the first certificate in `root_pem` names, if it names one.
#[must_use]
pub fn root_trust_domain(root_pem: &str) -> Option<String> {
    let der = CertificateDer::from_pem_slice(root_pem.as_bytes()).ok()?;
    let (_rest, root) = X509Certificate::from_der(&der).ok()?;
    trust_domain_of(&root)
}

/// Returns the serial number of the leaf in `chain_pem` in the format of
/// [`TlsStatus::serial`](crate::TlsStatus::serial), or `None` if the leaf is invalid.
#[must_use]
pub fn leaf_serial(chain_pem: &[u8]) -> Option<String> {
    let der = CertificateDer::from_pem_slice(chain_pem).ok()?;
    leaf::read(&der).ok().map(|leaf| leaf.serial)
}

fn trust_domain_of(root: &X509Certificate<'_>) -> Option<String> {
    let names = &root.subject_alternative_name().ok()??.value.general_names;
    let domain = names.iter().find_map(|name| {
        if let GeneralName::URI(uri) = name {
            uri.strip_prefix(SCHEME)
        } else {
            None
        }
    })?;
    SpiffeId::operator(domain)
        .ok()
        .map(|_valid| domain.to_owned())
}

/// Returns a random serial number that is positive and has no leading zero, as DER requires.
fn serial() -> Vec<u8> {
    let mut serial = [0; SERIAL_BYTES];
    SystemEntropy.fill(&mut serial);
    serial[0] = serial[0] & 0x3f | 0x40;
    serial.to_vec()
}

fn date_time(ms: u64) -> Result<OffsetDateTime, Error> {
    let seconds = i64::try_from(ms / 1000).unwrap_or(i64::MAX);
    OffsetDateTime::from_unix_timestamp(seconds)
        .map_err(|_range| Error::Generate(rcgen::Error::Time))
}

#[cfg(test)]
mod tests;
