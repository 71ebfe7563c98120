//! Validates the object store settings.
//!
//! Error messages name the Writer's flags, so that the user knows what to change.

use std::{fmt, net::IpAddr, path::PathBuf};

use http::Uri;
use pyramid_runtime::net;

use super::api::Error;
use crate::transport::{TrustError, is_allowed_address};

/// The length limits of a bucket name in bytes.
const BUCKET_LEN_MIN: usize = 3;
const BUCKET_LEN_MAX: usize = 63;

/// The length limits of the name of an Azure storage account in bytes.
const ACCOUNT_LEN_MIN: usize = 3;
const ACCOUNT_LEN_MAX: usize = 24;

/// The maximum length of a region name in bytes.
const REGION_LEN_MAX: usize = 64;

/// A placeholder port for checks that only depend on the host.
const ANY_PORT: u16 = 0;

/// The unvalidated flags of a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreOptions {
    /// `--store-endpoint`: the server's URL. Leave it unset for the provider's own service.
    pub endpoint: Option<String>,
    /// `--store-region`: the region of an S3 bucket.
    pub region: Option<String>,
    /// `--store-ca`: a PEM file with the CA that signed the endpoint's certificate. It is read when
    /// the store is opened. If unset, the system's CAs are used.
    pub ca_file: Option<PathBuf>,
    /// `--store-credentials`: a directory with the files that the [`Provider`] names, which are
    /// reloaded when they change. If unset, the identity of the workload is used.
    pub credentials_dir: Option<PathBuf>,
}

/// The validated location of the object store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreSettings {
    /// Objects are stored in a local directory.
    Directory(PathBuf),
    /// Objects are stored in a bucket.
    Bucket(BucketSettings),
}

/// The API through which a bucket is accessed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Provider {
    /// AWS S3 or a compatible server. The credential files are `accessKeyId`, `secretAccessKey` and
    /// optionally `sessionToken`.
    S3,
    /// Google Cloud Storage. The credential file is `serviceAccountKey`.
    Gcs,
    /// Azure Blob Storage, where a bucket is called a container. The credential file is
    /// `accountKey`.
    Azure {
        /// The name of the storage account.
        account: String,
    },
}

impl Provider {
    /// Returns the value of `--object-store` for a bucket.
    fn url(&self, bucket: &str) -> String {
        match self {
            Self::S3 => format!("s3://{bucket}"),
            Self::Gcs => format!("gs://{bucket}"),
            Self::Azure { account } => format!("az://{account}/{bucket}"),
        }
    }
}

/// A bucket and its connection settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketSettings {
    pub(super) provider: Provider,
    pub(super) bucket: String,
    pub(super) endpoint: Option<Endpoint>,
    pub(super) region: Option<String>,
    pub(crate) ca_file: Option<PathBuf>,
    pub(super) credentials_dir: Option<PathBuf>,
}

/// The scheme, host and port of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    url: String,
    is_https: bool,
    /// Whether the host is known to be the local machine.
    is_loopback: bool,
}

/// An invalid object store setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// The URL is neither a directory nor a bucket.
    #[error(
        "--object-store {given}: expected s3://BUCKET, gs://BUCKET, az://ACCOUNT/CONTAINER or \
         file:DIR"
    )]
    Url { given: String },
    /// The bucket name violates the provider's naming rules.
    #[error("--object-store {url}: {reason}")]
    Bucket { url: String, reason: &'static str },
    /// The endpoint is not a bare `http` or `https` URL.
    #[error(
        "--store-endpoint {given}: expected https://HOST:PORT or http://HOST:PORT, without user \
         info, path or query"
    )]
    Endpoint { given: String },
    /// The endpoint may be a metadata service, which must never receive signed requests.
    #[error(
        "--store-endpoint {given}: this address may be a cloud metadata service; use the address of \
         an object store"
    )]
    Metadata { given: String },
    /// The region name is malformed.
    #[error("--store-region {given}: expected lowercase letters, digits and '-', as in us-east-1")]
    Region { given: String },
    /// The CA would be ignored, although the user evidently expects TLS.
    #[error(
        "--store-ca is set, but --store-endpoint {endpoint} has no TLS; use an https:// endpoint or \
         remove --store-ca"
    )]
    CaWithoutTls { endpoint: String },
    /// A flag for buckets was set for a directory store.
    #[error("{flag} applies only to a bucket, but --object-store is a directory; remove the flag")]
    OnlyForBuckets { flag: &'static str },
    /// A region was set for a store that has none.
    #[error("--store-region applies only to s3://BUCKET; remove the flag")]
    RegionWithoutS3,
}

/// An error from opening an object store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The directory cannot be created or used.
    #[error("open the object store's directory")]
    Directory(#[source] Error),
    /// The `--store-ca` file or the system's CA bundle is unusable.
    #[error("--store-ca: {0}")]
    Trust(#[source] TrustError),
    /// The bucket is on AWS, but no region is configured.
    #[error("cannot determine the region of bucket {bucket}; set --store-region or AWS_REGION")]
    NoRegion { bucket: String },
    /// A proxy variable is malformed. Its value may contain a password, so it is not shown.
    #[error(
        "{variable} is not a valid URL; use http://USER:PASSWORD@HOST:PORT without a line break, \
         and percent-encode the password"
    )]
    Proxy { variable: &'static str },
    /// The cargo feature for the provider is disabled in this build.
    #[error(
        "this program was built without support for this object store: build it with the cargo \
         feature `{feature}`"
    )]
    NotBuilt { feature: &'static str },
}

impl StoreSettings {
    /// Validates `--object-store` together with the other flags.
    ///
    /// # Errors
    ///
    /// The error names the flag to change.
    pub fn parse(url: &str, options: StoreOptions) -> Result<Self, SettingsError> {
        if let Some(bucket) = url.strip_prefix("s3://") {
            return BucketSettings::s3(bucket, options).map(Self::Bucket);
        }
        if options.region.is_some() {
            return Err(SettingsError::RegionWithoutS3);
        }
        if let Some(directory) = url.strip_prefix("file:")
            && !directory.is_empty()
        {
            let StoreOptions {
                endpoint,
                ca_file,
                credentials_dir,
                ..
            } = options;
            let given = [
                ("--store-endpoint", endpoint.is_some()),
                ("--store-ca", ca_file.is_some()),
                ("--store-credentials", credentials_dir.is_some()),
            ];
            return match given.into_iter().find(|(_, is_given)| *is_given) {
                Some((flag, _)) => Err(SettingsError::OnlyForBuckets { flag }),
                None => Ok(Self::Directory(directory.into())),
            };
        }
        let (provider, bucket) = match url.split_once("://") {
            Some(("gs", bucket)) => (Provider::Gcs, bucket),
            Some(("az", path)) => {
                let Some((account, container)) = path.split_once('/') else {
                    let reason =
                        "name the storage account and the container: az://ACCOUNT/CONTAINER";
                    return Err(SettingsError::Bucket {
                        url: redact(url),
                        reason,
                    });
                };
                (
                    Provider::Azure {
                        account: account.to_owned(),
                    },
                    container,
                )
            }
            Some(_) | None => return Err(SettingsError::Url { given: redact(url) }),
        };
        BucketSettings::new(provider, bucket, options).map(Self::Bucket)
    }

    /// Returns a warning to show at startup if the store is reached over a network without TLS.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let Self::Bucket(BucketSettings {
            endpoint: Some(endpoint),
            ..
        }) = self
        else {
            return None;
        };
        let is_plaintext = !endpoint.is_https && !endpoint.is_loopback;
        is_plaintext.then(|| {
            format!(
                "--store-endpoint {endpoint} has no TLS: presigned chunk URLs and request \
                 signatures are sent unencrypted; use https://"
            )
        })
    }
}

impl fmt::Display for StoreSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(directory) => write!(f, "file:{}", directory.display()),
            Self::Bucket(settings) => {
                f.write_str(&settings.provider.url(&settings.bucket))?;
                settings
                    .endpoint
                    .as_ref()
                    .map_or(Ok(()), |endpoint| write!(f, " at {endpoint}"))
            }
        }
    }
}

impl BucketSettings {
    /// Validates the name of an S3 bucket and its flags.
    ///
    /// # Errors
    ///
    /// The error names the flag to change.
    pub fn s3(bucket: &str, options: StoreOptions) -> Result<Self, SettingsError> {
        Self::new(Provider::S3, bucket, options)
    }

    fn new(provider: Provider, bucket: &str, options: StoreOptions) -> Result<Self, SettingsError> {
        let StoreOptions {
            endpoint,
            region,
            ca_file,
            credentials_dir,
        } = options;
        if let Some(reason) = bucket_name_error(&provider, bucket) {
            return Err(SettingsError::Bucket {
                url: redact(&provider.url(bucket)),
                reason,
            });
        }
        let endpoint = endpoint.as_deref().map(Endpoint::parse).transpose()?;
        if let Some(endpoint) = &endpoint
            && ca_file.is_some()
            && !endpoint.is_https
        {
            return Err(SettingsError::CaWithoutTls {
                endpoint: endpoint.url.clone(),
            });
        }
        if let Some(region) = &region
            && !is_region(region)
        {
            return Err(SettingsError::Region {
                given: region.clone(),
            });
        }
        Ok(Self {
            provider,
            bucket: bucket.to_owned(),
            endpoint,
            region,
            ca_file,
            credentials_dir,
        })
    }
}

impl Endpoint {
    /// Parses `http://HOST[:PORT]` or `https://HOST[:PORT]`.
    ///
    /// # Errors
    ///
    /// Fails for any other form, and for the address of a metadata service.
    pub fn parse(text: &str) -> Result<Self, SettingsError> {
        let bad = || SettingsError::Endpoint {
            given: redact(text),
        };
        let uri: Uri = text.parse().map_err(|_| bad())?;
        let is_https = match uri.scheme_str() {
            Some("https") => true,
            Some("http") => false,
            Some(_) | None => return Err(bad()),
        };
        let authority = uri.authority().ok_or_else(bad)?;
        let names_a_path = uri.path() != "/" || uri.query().is_some() || text.contains('#');
        let has_port = authority.as_str().len() > authority.host().len();
        let port_is_bad = has_port && authority.port_u16().is_none_or(|port| port == 0);
        if authority.as_str().contains('@')
            || authority.host().is_empty()
            || names_a_path
            || port_is_bad
        {
            return Err(bad());
        }
        if !is_allowed_host(authority.host()) {
            return Err(SettingsError::Metadata {
                given: text.to_owned(),
            });
        }
        let scheme = if is_https { "https" } else { "http" };
        let is_loopback = net::is_loopback(&format!("{}:{ANY_PORT}", authority.host()));
        Ok(Self {
            url: format!("{scheme}://{authority}"),
            is_https,
            is_loopback,
        })
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.url
    }

    /// Returns whether the host is an IP address or `localhost`, and so has no subdomains.
    #[cfg(feature = "azure")]
    pub(super) fn is_address(&self) -> bool {
        let uri = self.url.parse::<Uri>().unwrap_or_default();
        let host = uri.host().unwrap_or_default();
        self.is_loopback || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
    }

    #[must_use]
    pub fn is_https(&self) -> bool {
        self.is_https
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

/// Rejects blocked IP addresses and non-standard numeric hosts. DNS names are not resolved here.
fn is_allowed_host(host: &str) -> bool {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    if let Ok(address) = bare.parse::<IpAddr>() {
        return is_allowed_address(address);
    }
    // Resolvers also accept forms such as 2852039166 and 0xa9.254.169.254.
    let name = bare.trim_end_matches('.');
    let last = name.rsplit('.').next().unwrap_or(name);
    let is_hex_number = last.starts_with("0x") || last.starts_with("0X");
    !is_hex_number && !last.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns the provider's naming rule that a bucket name violates, if any.
fn bucket_name_error(provider: &Provider, bucket: &str) -> Option<&'static str> {
    let (punctuation, characters): (&[u8], _) = match provider {
        Provider::S3 => (
            b".-",
            "a bucket name may contain only lowercase letters, digits, '.' and '-'",
        ),
        Provider::Gcs => (
            b"._-",
            "a bucket name may contain only lowercase letters, digits, '.', '_' and '-'",
        ),
        Provider::Azure { account } if !is_account(account) => {
            return Some("the name of a storage account has 3 to 24 lowercase letters and digits");
        }
        Provider::Azure { .. } if bucket.contains("--") => {
            return Some("a container name must not contain '--'");
        }
        Provider::Azure { .. } => (
            b"-",
            "a container name may contain only lowercase letters, digits and '-'",
        ),
    };
    let is_end = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
    let bytes = bucket.as_bytes();
    if bucket.contains('/') {
        Some("specify only the bucket name, and put the path in --store-prefix")
    } else if !(BUCKET_LEN_MIN..=BUCKET_LEN_MAX).contains(&bytes.len()) {
        Some("a bucket name must have 3 to 63 characters")
    } else if !bytes.iter().all(|byte| {
        byte.is_ascii_lowercase() || byte.is_ascii_digit() || punctuation.contains(byte)
    }) {
        Some(characters)
    } else if !is_end(bytes.first()) || !is_end(bytes.last()) || bucket.contains("..") {
        Some("a bucket name must start and end with a letter or digit and must not contain '..'")
    } else if bucket.parse::<IpAddr>().is_ok() {
        Some("a bucket name must not be an IP address")
    } else if bucket.ends_with("--x-s3") {
        Some("directory buckets do not list keys in order; use a general purpose bucket")
    } else {
        None
    }
}

fn is_account(text: &str) -> bool {
    (ACCOUNT_LEN_MIN..=ACCOUNT_LEN_MAX).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
}

fn is_region(text: &str) -> bool {
    (1..=REGION_LEN_MAX).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
}

/// Redacts text that may contain a password.
fn redact(text: &str) -> String {
    if text.contains(['@', '?', '=']) {
        "(not shown)".to_owned()
    } else {
        text.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options() -> StoreOptions {
        StoreOptions::default()
    }

    fn options_with_endpoint(endpoint: &str) -> StoreOptions {
        StoreOptions {
            endpoint: Some(endpoint.to_owned()),
            ..options()
        }
    }

    fn parse_to_string(url: &str, options: StoreOptions) -> Result<String, SettingsError> {
        StoreSettings::parse(url, options).map(|settings| settings.to_string())
    }

    #[test]
    fn url_selects_directory_or_bucket() {
        for (url, options, expected) in [
            ("file:/var/chunks", options(), "file:/var/chunks"),
            ("file:chunks", options(), "file:chunks"),
            ("s3://chunks", options(), "s3://chunks"),
            (
                "s3://chunks",
                options_with_endpoint("https://s3.example"),
                "s3://chunks at https://s3.example",
            ),
            (
                "s3://chunks",
                options_with_endpoint("http://10.0.0.1:9000/"),
                "s3://chunks at http://10.0.0.1:9000",
            ),
        ] {
            assert_eq!(parse_to_string(url, options), Ok(expected.to_owned()));
        }
        for url in [
            "",
            "file:",
            "/var/chunks",
            "s3:chunks",
            "S3://chunks",
            "https://chunks",
        ] {
            assert_eq!(
                parse_to_string(url, options()),
                Err(SettingsError::Url {
                    given: url.to_owned()
                })
            );
        }
        let secret = parse_to_string("https://user:password@host", options()).unwrap_err();
        assert!(!secret.to_string().contains("password"), "{secret}");
    }

    #[test]
    fn remote_endpoint_without_tls_produces_a_warning() {
        let warning = |endpoint: &str| {
            StoreSettings::parse("s3://chunks", options_with_endpoint(endpoint))
                .unwrap()
                .warning()
        };
        for endpoint in [
            "http://s3.example",
            "http://10.0.0.1:9000",
            "http://localhost.example:1",
        ] {
            let warning = warning(endpoint).unwrap();
            assert!(
                warning.starts_with(&format!("--store-endpoint {endpoint} has no TLS")),
                "{warning}"
            );
        }
        for endpoint in [
            "https://s3.example",
            "https://10.0.0.1:9000",
            "http://127.0.0.1:9000",
            "http://[::1]:9000",
            "http://[::1]",
            "http://localhost",
        ] {
            assert_eq!(warning(endpoint), None, "{endpoint}");
        }
        for url in ["s3://chunks", "file:/chunks"] {
            assert_eq!(
                StoreSettings::parse(url, options()).unwrap().warning(),
                None,
                "{url}"
            );
        }
    }

    #[test]
    fn bucket_name_must_follow_s3_rules() {
        let longest = "a".repeat(BUCKET_LEN_MAX);
        for bucket in ["abc", "a-b.c", "0a1", "chunks-2026", &longest] {
            assert!(
                parse_to_string(&format!("s3://{bucket}"), options()).is_ok(),
                "{bucket}"
            );
        }
        let too_long = format!("{longest}a");
        for bucket in [
            "",
            "ab",
            &too_long,
            "Chunks",
            "chun_ks",
            "chun ks",
            "-chunks",
            "chunks-",
            ".chunks",
            "chunks.",
            "chun..ks",
            "10.0.0.1",
            "chunks/",
            "chunks/dev",
            "chunks--x-s3",
        ] {
            let error = parse_to_string(&format!("s3://{bucket}"), options()).unwrap_err();
            assert!(
                matches!(&error, SettingsError::Bucket { .. }),
                "{bucket}: {error}"
            );
            assert!(
                error
                    .to_string()
                    .starts_with(&format!("--object-store s3://{bucket}: "))
            );
        }
    }

    #[test]
    fn endpoint_must_be_scheme_host_and_port() {
        for (given, expected) in [
            ("https://s3.example", "https://s3.example"),
            ("http://localhost:8333", "http://localhost:8333"),
            ("http://localhost:8333/", "http://localhost:8333"),
            ("https://[::1]:9000", "https://[::1]:9000"),
            ("HTTPS://s3.example:1", "https://s3.example:1"),
        ] {
            assert_eq!(
                Endpoint::parse(given).map(|endpoint| endpoint.to_string()),
                Ok(expected.into())
            );
        }
        assert!(Endpoint::parse("https://a").unwrap().is_https());
        assert!(!Endpoint::parse("http://a").unwrap().is_https());
        for given in [
            "",
            "s3.example",
            "s3.example:9000",
            "ftp://s3.example",
            "https://",
            "https://s3.example/path",
            "https://s3.example?a=b",
            "https://s3.example#a",
            "https://s3.example:",
            "https://s3.example:0",
            "https://s3.example:65536",
            "https://:9000",
            "https://user@s3.example",
            "https://a b",
        ] {
            assert!(
                matches!(Endpoint::parse(given), Err(SettingsError::Endpoint { .. })),
                "{given}"
            );
        }
        let secret = Endpoint::parse("https://user:password@s3.example").unwrap_err();
        assert!(!secret.to_string().contains("password"), "{secret}");
    }

    #[test]
    fn metadata_endpoint_is_rejected_in_any_notation() {
        for given in [
            "http://169.254.169.254",
            "https://169.254.170.2:443",
            "http://[fd00:ec2:0:0:0:0:0:254]",
            "http://[::ffff:169.254.169.254]:80",
            "http://[fe80::1]",
            "http://0.0.0.0:9000",
            "http://2852039166",
            "http://0xA9.0xfe.0xa9.0xfe",
            "http://169.254.43518.",
        ] {
            assert_eq!(
                Endpoint::parse(given),
                Err(SettingsError::Metadata {
                    given: given.to_owned()
                })
            );
        }
        for given in [
            "http://169.253.255.255",
            "http://[fd00::10]:9000",
            "http://1.s3",
            "http://s3.0a",
        ] {
            assert!(Endpoint::parse(given).is_ok(), "{given}");
        }
    }

    #[test]
    fn conflicting_flags_are_rejected() {
        let ca = || StoreOptions {
            ca_file: Some("/ca.crt".into()),
            ..options()
        };
        assert!(
            parse_to_string("s3://chunks", ca()).is_ok(),
            "a custom CA is allowed for AWS, to support proxies"
        );
        let with = |endpoint: &str| StoreOptions {
            ca_file: Some("/ca.crt".into()),
            ..options_with_endpoint(endpoint)
        };
        assert!(parse_to_string("s3://chunks", with("https://a")).is_ok());
        assert_eq!(
            parse_to_string("s3://chunks", with("http://a")),
            Err(SettingsError::CaWithoutTls {
                endpoint: "http://a".to_owned()
            })
        );
        let region = |region: &str| StoreOptions {
            region: Some(region.to_owned()),
            ..options()
        };
        assert!(parse_to_string("s3://chunks", region("eu-west-1")).is_ok());
        for invalid in [
            "",
            "EU",
            "eu west",
            "eu/west",
            &"a".repeat(REGION_LEN_MAX + 1),
        ] {
            let expected = SettingsError::Region {
                given: invalid.to_owned(),
            };
            assert_eq!(
                parse_to_string("s3://chunks", region(invalid)),
                Err(expected)
            );
        }
        assert_eq!(
            parse_to_string("file:/a", region("eu")),
            Err(SettingsError::RegionWithoutS3)
        );
        for (options, flag) in [
            (options_with_endpoint("https://a"), "--store-endpoint"),
            (ca(), "--store-ca"),
            (
                StoreOptions {
                    credentials_dir: Some("/keys".into()),
                    ..options()
                },
                "--store-credentials",
            ),
        ] {
            assert_eq!(
                parse_to_string("file:/a", options),
                Err(SettingsError::OnlyForBuckets { flag })
            );
        }
    }

    #[tokio::test]
    async fn open_creates_directory_and_rejects_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let open = |name: &str| {
            let url = format!("file:{}", dir.path().join(name).display());
            let settings = StoreSettings::parse(&url, options()).unwrap();
            async move { settings.open().await }
        };
        open("new/store")
            .await
            .unwrap()
            .list("", None)
            .await
            .unwrap();
        std::fs::write(dir.path().join("file"), "").unwrap();
        assert!(matches!(
            open("file").await,
            Err(OpenError::Directory(Error::Refused { .. }))
        ));
    }

    #[cfg(not(feature = "s3"))]
    #[tokio::test]
    async fn bucket_requires_the_s3_feature() {
        let settings = StoreSettings::parse("s3://chunks", options()).unwrap();
        let error = settings.open().await.unwrap_err();
        assert_eq!(error, OpenError::NotBuilt { feature: "s3" });
        assert!(
            error
                .to_string()
                .ends_with("build it with the cargo feature `s3`"),
            "{error}"
        );
    }

    #[test]
    fn url_selects_the_provider() {
        let longest = format!("az://{}/abc", "a".repeat(ACCOUNT_LEN_MAX));
        for url in [
            "gs://my_chunks",
            "az://acme01/my-chunks",
            "az://abc/abc",
            &longest,
        ] {
            assert_eq!(parse_to_string(url, options()), Ok(url.to_owned()));
            let region = StoreOptions {
                region: Some("eu".to_owned()),
                ..options()
            };
            assert_eq!(
                parse_to_string(url, region),
                Err(SettingsError::RegionWithoutS3)
            );
        }
        let too_long = format!("az://{}/abc", "a".repeat(ACCOUNT_LEN_MAX + 1));
        for url in [
            "gs://Chunks",
            "gs://chunks/dev",
            "az://chunks",
            "az://ab/chunks",
            "az://ac.me/chunks",
            "az://acme/my.chunks",
            "az://acme/my--chunks",
            "az://acme/chunks/dev",
            &too_long,
        ] {
            let error = parse_to_string(url, options()).unwrap_err().to_string();
            assert!(
                error.starts_with(&format!("--object-store {url}: ")),
                "{error}"
            );
        }
    }
}
