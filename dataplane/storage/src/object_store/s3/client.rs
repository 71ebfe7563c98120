//! Configures the S3 client: connections, timeouts, TLS, proxy, region and credentials.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use aws_config::{
    default_provider::credentials::DefaultCredentialsChain,
    environment::EnvironmentVariableRegionProvider,
    imds::{self, region::ImdsRegionProvider},
    meta::region::RegionProviderChain,
    profile::ProfileFileRegionProvider,
    provider_config::ProviderConfig,
};
use aws_sdk_s3::{
    Client, Config,
    config::{
        BehaviorVersion, IdentityCache, Region, RequestChecksumCalculation,
        ResponseChecksumValidation, SharedCredentialsProvider, SharedHttpClient,
        StalledStreamProtectionConfig, retry::RetryConfig, timeout::TimeoutConfig,
    },
};
use aws_smithy_http_client::{
    Builder, Connector,
    proxy::ProxyConfig,
    tls::{Provider, TlsContext, TrustStore, rustls_provider::CryptoMode},
};
use aws_smithy_runtime_api::client::{
    dns::{DnsFuture, ResolveDns, ResolveDnsError},
    http::{
        HttpClient, HttpConnector, HttpConnectorFuture, HttpConnectorSettings, SharedHttpConnector,
    },
    orchestrator::HttpRequest,
    runtime_components::RuntimeComponents,
};
use tokio::net::lookup_host;

use super::credentials::{CredentialSource, FileCredentials};
use crate::{
    object_store::settings::{BucketSettings, Endpoint, OpenError},
    transport::{TrustError, client_config, read_ca_file},
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for the instance metadata service. It is short because most machines do not have
/// one.
const METADATA_TIMEOUT: Duration = Duration::from_secs(1);

/// The default region for servers other than AWS. They have no regions, but the signature requires
/// one.
const DEFAULT_REGION: &str = "us-east-1";

/// A configured client and the context for its error messages.
pub(super) struct ConfiguredClient {
    pub(super) client: Client,
    /// The endpoint or AWS region, for error messages.
    pub(super) server: String,
    pub(super) credentials: CredentialSource,
}

pub(super) async fn open(settings: &BucketSettings) -> Result<ConfiguredClient, OpenError> {
    let pem = match &settings.ca_file {
        Some(file) => Some(read_ca_file(file).map_err(OpenError::Trust)?),
        None => None,
    };
    let needs_native_roots =
        pem.is_none() && settings.endpoint.as_ref().is_none_or(Endpoint::is_https);
    // Without CAs the SDK would start normally, and then every handshake would fail.
    let has_native_roots = client_config(None).is_ok();
    if needs_native_roots && !has_native_roots {
        return Err(OpenError::Trust(TrustError::NoNativeRoots));
    }
    let trusted = match &pem {
        Some(pem) => TrustStore::empty().with_pem_certificate(pem.as_slice()),
        None => TrustStore::empty().with_native_roots(has_native_roots),
    };
    let http = http_client(trusted, ProxyConfig::from_env());
    // Credential providers contact other servers, so they use the system's CAs.
    let system = || TrustStore::empty().with_native_roots(has_native_roots);
    let ambient_http = CredentialsClient {
        direct: http_client(system(), ProxyConfig::disabled()),
        proxied: http_client(system(), ProxyConfig::from_env()),
    };
    let ambient = ProviderConfig::without_region().with_http_client(ambient_http);
    let imds = imds::Client::builder()
        .configure(&ambient)
        .connect_timeout(METADATA_TIMEOUT)
        .read_timeout(METADATA_TIMEOUT)
        .max_attempts(1)
        .build();

    let ambient_region = RegionProviderChain::first_try(EnvironmentVariableRegionProvider::new())
        .or_else(ProfileFileRegionProvider::new());
    let region = region(settings, ambient_region, &imds).await?;
    let server = match &settings.endpoint {
        Some(endpoint) => endpoint.to_string(),
        None => format!("AWS in {region}"),
    };
    let config = base_config(settings, region.clone(), http);
    let (config, credentials) = match &settings.credentials_dir {
        Some(directory) => {
            let provider = FileCredentials::new(directory.clone());
            // The provider has its own cache.
            let config = config
                .identity_cache(IdentityCache::no_cache())
                .credentials_provider(SharedCredentialsProvider::new(provider));
            (
                config,
                CredentialSource::Directory(directory.display().to_string()),
            )
        }
        None => {
            let chain = DefaultCredentialsChain::builder()
                .configure(ambient)
                .imds_client(imds)
                .region(region)
                .build()
                .await;
            (
                config.credentials_provider(SharedCredentialsProvider::new(chain)),
                CredentialSource::Ambient,
            )
        }
    };
    Ok(ConfiguredClient {
        client: Client::from_conf(config.build()),
        server,
        credentials,
    })
}

/// Returns the configured region, or else the one from the environment. The instance's own AWS
/// region is ignored if a custom endpoint is set.
async fn region(
    settings: &BucketSettings,
    ambient: RegionProviderChain,
    imds: &imds::Client,
) -> Result<Region, OpenError> {
    if let Some(region) = &settings.region {
        return Ok(Region::new(region.clone()));
    }
    let chain = if settings.endpoint.is_some() {
        ambient.or_else(Region::from_static(DEFAULT_REGION))
    } else {
        ambient.or_else(
            ImdsRegionProvider::builder()
                .imds_client(imds.clone())
                .build(),
        )
    };
    let found = chain.region().await;
    found.ok_or_else(|| OpenError::NoRegion {
        bucket: settings.bucket.clone(),
    })
}

/// Builds the client configuration, except for the credentials.
fn base_config(
    settings: &BucketSettings,
    region: Region,
    http: SharedHttpClient,
) -> aws_sdk_s3::config::Builder {
    let config = Config::builder()
        .behavior_version(BehaviorVersion::latest())
        .http_client(http)
        .region(region)
        .retry_config(RetryConfig::disabled())
        .timeout_config(
            TimeoutConfig::builder()
                .connect_timeout(CONNECT_TIMEOUT)
                .build(),
        )
        // The store detects stalls itself. The SDK would use the wall clock.
        .stalled_stream_protection(StalledStreamProtectionConfig::disabled())
        .request_checksum_calculation(RequestChecksumCalculation::WhenRequired)
        .response_checksum_validation(ResponseChecksumValidation::WhenRequired)
        .disable_clock_skew_correction(true)
        .force_path_style(settings.endpoint.is_some());
    match &settings.endpoint {
        Some(endpoint) => config.endpoint_url(endpoint.as_str()),
        None => config,
    }
}

fn http_client(trusted: TrustStore, proxy: ProxyConfig) -> SharedHttpClient {
    let context = TlsContext::builder()
        .with_trust_store(trusted)
        .build()
        .expect("the certificates were already validated");
    let resolver = RotatingResolver::default();
    Builder::new().build_with_connector_fn(move |settings, components| {
        let mut builder = Connector::builder();
        builder.set_connector_settings(settings.cloned());
        builder.set_sleep_impl(components.and_then(RuntimeComponents::sleep_impl));
        builder
            .proxy_config(proxy.clone())
            .tls_provider(Provider::Rustls(CryptoMode::Ring))
            .tls_context(context.clone())
            .build_with_resolver(resolver.clone())
    })
}

/// Sends only the HTTPS requests of credential providers through the proxy. Plain HTTP goes to an
/// agent on this machine, and a proxy would see the credentials.
#[derive(Debug)]
struct CredentialsClient<T> {
    direct: T,
    proxied: T,
}

impl HttpClient for CredentialsClient<SharedHttpClient> {
    fn http_connector(
        &self,
        settings: &HttpConnectorSettings,
        components: &RuntimeComponents,
    ) -> SharedHttpConnector {
        SharedHttpConnector::new(CredentialsClient {
            direct: self.direct.http_connector(settings, components),
            proxied: self.proxied.http_connector(settings, components),
        })
    }
}

impl HttpConnector for CredentialsClient<SharedHttpConnector> {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let is_https = request.uri().starts_with("https:");
        if is_https {
            self.proxied.call(request)
        } else {
            self.direct.call(request)
        }
    }
}

/// Starts each connection at another address of the name.
///
/// The SDK tries the addresses of one family in turn under a single timeout, and its connector
/// cannot be replaced. If the first address drops packets, every retry would time out there too.
#[derive(Clone, Debug, Default)]
struct RotatingResolver {
    lookups: Arc<AtomicUsize>,
}

impl RotatingResolver {
    fn rotate(&self, mut addresses: Vec<IpAddr>) -> Vec<IpAddr> {
        let lookups = self.lookups.fetch_add(1, Ordering::Relaxed);
        let first = lookups.checked_rem(addresses.len()).unwrap_or(0);
        addresses.rotate_left(first);
        addresses
    }
}

impl ResolveDns for RotatingResolver {
    fn resolve_dns<'a>(&'a self, name: &'a str) -> DnsFuture<'a> {
        DnsFuture::new(async move {
            let resolved = lookup_host((name, 0)).await.map_err(ResolveDnsError::new)?;
            Ok(self.rotate(resolved.map(|address| address.ip()).collect()))
        })
    }
}

#[cfg(test)]
mod tests {
    use aws_config::imds::credentials::ImdsCredentialsProvider;

    use super::*;
    use crate::{
        object_store::{
            StoreOptions,
            s3::failure::{S3Failure, from_sdk_error},
        },
        test_server::{CannedResponse, TestServer},
    };

    #[test]
    fn each_connection_starts_at_another_address() {
        let [a, b, c] = [1, 2, 3].map(|host| IpAddr::from([10, 0, 0, host]));
        let resolver = RotatingResolver::default();
        let orders = [(); 4].map(|()| resolver.clone().rotate(vec![a, b, c]));
        assert_eq!(orders, [[a, b, c], [b, c, a], [c, a, b], [a, b, c]]);
        assert!(resolver.rotate(Vec::new()).is_empty());
    }

    #[tokio::test]
    async fn metadata_service_denial_is_permanent() {
        let server = TestServer::start(|_| CannedResponse::new(403, "")).await;
        let http = http_client(TrustStore::empty(), ProxyConfig::disabled());
        let ambient = ProviderConfig::without_region().with_http_client(http.clone());
        let imds = imds::Client::builder()
            .configure(&ambient)
            .endpoint(server.url())
            .expect("the endpoint is valid")
            .max_attempts(1)
            .build();
        let provider = ImdsCredentialsProvider::builder()
            .configure(&ambient)
            .imds_client(imds)
            .build();
        let options = StoreOptions {
            endpoint: Some(server.url()),
            ..StoreOptions::default()
        };
        let settings = BucketSettings::s3("chunks", options).unwrap();
        let config = base_config(&settings, Region::from_static(DEFAULT_REGION), http)
            .credentials_provider(SharedCredentialsProvider::new(provider));
        let client = Client::from_conf(config.build());
        // The SDK's futures are large, so box them.
        let list = Box::pin(client.list_objects_v2().bucket("chunks").send());
        let error = list.await.unwrap_err();
        let cause = Some("the instance metadata service returned 403".to_owned());
        assert_eq!(
            from_sdk_error(&error),
            S3Failure::Credentials {
                is_permanent: true,
                cause
            }
        );
    }

    #[tokio::test]
    async fn region_falls_back_to_environment_then_default() {
        let endpoint = || Some("http://127.0.0.1:9000".to_owned());
        let given = || Some("eu-west-1".to_owned());
        // No metadata service listens on this port.
        let http = http_client(TrustStore::empty(), ProxyConfig::disabled());
        let imds = imds::Client::builder()
            .configure(&ProviderConfig::without_region().with_http_client(http))
            .endpoint("http://127.0.0.1:1")
            .expect("the endpoint is valid")
            .connect_timeout(METADATA_TIMEOUT)
            .max_attempts(1)
            .build();
        for (region_given, ambient, at, expected) in [
            (given(), Some("eu-north-1"), endpoint(), Some("eu-west-1")),
            (given(), Some("eu-north-1"), None, Some("eu-west-1")),
            (given(), None, None, Some("eu-west-1")),
            (None, Some("eu-north-1"), endpoint(), Some("eu-north-1")),
            (None, Some("eu-north-1"), None, Some("eu-north-1")),
            (None, None, endpoint(), Some("us-east-1")),
            (None, None, None, None),
        ] {
            let options = StoreOptions {
                endpoint: at,
                region: region_given,
                ..StoreOptions::default()
            };
            let settings = BucketSettings::s3("chunks", options).unwrap();
            let ambient = RegionProviderChain::first_try(ambient.map(Region::from_static));
            let found = region(&settings, ambient, &imds).await;
            let expected = expected
                .map(Region::from_static)
                .ok_or(OpenError::NoRegion {
                    bucket: "chunks".to_owned(),
                });
            assert_eq!(found, expected, "{settings:?}");
        }
    }
}
