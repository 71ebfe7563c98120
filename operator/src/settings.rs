//! The operator's settings: a YAML file that the chart renders and the operator reads at startup.

use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::{EnvVar, PodSecurityContext, ResourceRequirements};
use k8s_openapi::api::networking::v1::NetworkPolicyPeer;
use pyramid_runtime::input;
use serde::Deserialize;

/// A ConfigMap cannot hold more.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// All configuration that does not come from Kubernetes objects.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Settings {
    /// The trust domain of the cluster, which cannot be changed later. Defaults to the cluster
    /// domain with a random suffix, and is stored in the CA Secret.
    #[serde(default)]
    pub trust_domain: Option<String>,
    /// The chart's checksum of the other settings and of the operator's image. Writers report it in
    /// their status, so that a status from before an upgrade can be recognized.
    #[serde(default)]
    pub checksum: Option<String>,
    /// The DNS domain of the cluster.
    #[serde(default = "cluster_domain")]
    pub cluster_domain: String,
    /// The image for Writers that do not specify one.
    pub writer_image: String,
    /// The pull policy for Writer images.
    #[serde(default = "pull_policy")]
    pub writer_pull_policy: String,
    /// The security context of Writer Pods. The operator always sets `runAsNonRoot` and
    /// `seccompProfile` in addition.
    #[serde(default = "writer_security_context")]
    pub writer_security_context: PodSecurityContext,
    /// The names of the pull Secrets for Writer images.
    #[serde(default)]
    pub image_pull_secrets: Vec<String>,
    /// The namespaces in which Writers may run. `*` allows all.
    pub writer_namespaces: Vec<String>,
    /// The peers in the `NetworkPolicy` of each Writer. Without this, Writers get no policy.
    #[serde(default)]
    pub writer_network_policy: Option<NetworkPolicySettings>,
    /// Whether the operator writes its trust bundle to the webhook configuration.
    #[serde(default = "default_true")]
    pub writes_webhook_bundle: bool,
    /// The injected pusher container.
    pub pusher: PusherSettings,
    /// Certificate lifetimes.
    #[serde(default)]
    pub pki: PkiSettings,
    /// Intervals and timeouts.
    #[serde(default)]
    pub waits: TimingSettings,
}

/// The sources that may reach the ports of a Writer. An empty list allows all.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct NetworkPolicySettings {
    /// The sources for the admin port.
    pub admin_from: Vec<NetworkPolicyPeer>,
    /// The sources for health checks and metrics.
    pub metrics_from: Vec<NetworkPolicyPeer>,
}

/// The settings of the injected pusher container.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PusherSettings {
    /// The container image.
    pub image: String,
    /// The image pull policy.
    #[serde(default = "pull_policy")]
    pub pull_policy: String,
    /// The log filter.
    #[serde(default = "log_level")]
    pub log_level: String,
    /// The default resources, which Pod annotations can override.
    #[serde(default)]
    pub resources: ResourceRequirements,
    /// Additional environment variables, such as `HTTPS_PROXY`.
    #[serde(default)]
    pub extra_env: Vec<EnvVar>,
    /// The Secrets to add to the Pod's `imagePullSecrets`.
    #[serde(default)]
    pub image_pull_secrets: Vec<String>,
}

/// The minimum lifetime of a leaf certificate. Renewal starts after half of the lifetime, and the
/// other half has to outlast an operator restart.
pub const LIFETIME_SECONDS_MIN: u32 = 360;
/// A root stops signing this long before it expires.
const ROOT_MARGIN_SECONDS: u32 = 3_600;
/// A root signs for at least this many client lifetimes, so that a rotation, which waits for two,
/// fits into the last third.
const ROOT_CLIENT_LIFETIMES_MIN: u32 = 10;

/// Certificate lifetimes. Leaf certificates are renewed after half of their lifetime.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct PkiSettings {
    /// The lifetime of the root certificate.
    pub root_lifetime_seconds: u32,
    /// The lifetime of Writer certificates.
    pub writer_lifetime_seconds: u32,
    /// The lifetime of certificates issued for a Pod-bound token, and of the operator's own.
    pub pod_lifetime_seconds: u32,
    /// The lifetime of certificates issued to users and programs whose token is not bound to a Pod.
    pub user_lifetime_seconds: u32,
}

impl Default for PkiSettings {
    fn default() -> Self {
        Self {
            root_lifetime_seconds: 5 * 365 * 86_400,
            writer_lifetime_seconds: 30 * 86_400,
            pod_lifetime_seconds: 86_400,
            user_lifetime_seconds: 3_600,
        }
    }
}

impl PkiSettings {
    /// Returns the longest lifetime of the certificates whose holders a rotation cannot observe.
    pub(crate) fn client_lifetime_seconds_max(self) -> u32 {
        self.pod_lifetime_seconds.max(self.user_lifetime_seconds)
    }

    /// Returns an error for the first lifetime that is below its minimum.
    fn check_lifetimes(self) -> Option<Error> {
        let signing = self
            .client_lifetime_seconds_max()
            .saturating_mul(ROOT_CLIENT_LIFETIMES_MIN);
        let root_min = signing.saturating_add(ROOT_MARGIN_SECONDS);
        [
            ("rootLifetimeSeconds", self.root_lifetime_seconds, root_min),
            (
                "writerLifetimeSeconds",
                self.writer_lifetime_seconds,
                LIFETIME_SECONDS_MIN,
            ),
            (
                "podLifetimeSeconds",
                self.pod_lifetime_seconds,
                LIFETIME_SECONDS_MIN,
            ),
            (
                "userLifetimeSeconds",
                self.user_lifetime_seconds,
                LIFETIME_SECONDS_MIN,
            ),
        ]
        .into_iter()
        .find(|(_, seconds, min)| seconds < min)
        .map(|(name, seconds, min)| Error::Lifetime { name, seconds, min })
    }
}

/// The operator's intervals and timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct TimingSettings {
    /// The interval at which a stable object is reconciled again.
    pub resync_seconds: u32,
    /// The interval at which an object that is making progress is reconciled again.
    pub progress_seconds: u32,
    /// The minimum interval between updates of the statistics in an object's status, and the
    /// interval at which a stable Writer is polled.
    pub stats_seconds: u32,
    /// The interval at which the configuration of Writers is checked for drift.
    pub drift_seconds: u32,
    /// The duration of the leader lease.
    pub lease_seconds: u32,
    /// How long a chunk URL from a Writer is valid. The Writer waits twice this long before it
    /// deletes the chunks of a deleted Stream.
    pub chunk_url_seconds: u32,
    /// How long all replicas of a Writer must support a higher feature level before it is raised.
    pub feature_level_seconds: u32,
}

impl Default for TimingSettings {
    fn default() -> Self {
        Self {
            resync_seconds: 300,
            progress_seconds: 5,
            stats_seconds: 30,
            drift_seconds: 300,
            lease_seconds: 15,
            chunk_url_seconds: 300,
            feature_level_seconds: 86_400,
        }
    }
}

impl TimingSettings {
    /// Returns `resync_seconds` as a duration.
    #[must_use]
    pub fn resync(self) -> Duration {
        Duration::from_secs(self.resync_seconds.into())
    }

    /// Returns `stats_seconds` as a duration.
    #[must_use]
    pub fn stats(self) -> Duration {
        Duration::from_secs(self.stats_seconds.into())
    }

    /// Returns `progress_seconds` as a duration.
    #[must_use]
    pub fn progress(self) -> Duration {
        Duration::from_secs(self.progress_seconds.into())
    }
}

fn cluster_domain() -> String {
    "cluster.local".to_owned()
}

fn default_true() -> bool {
    true
}

/// Gives the image's group access to the volume. Without `OnRootMismatch`, the kubelet would change
/// the group of every WAL file on each start.
fn writer_security_context() -> PodSecurityContext {
    PodSecurityContext {
        fs_group: Some(65_532),
        fs_group_change_policy: Some("OnRootMismatch".to_owned()),
        ..PodSecurityContext::default()
    }
}

fn pull_policy() -> String {
    "IfNotPresent".to_owned()
}

fn log_level() -> String {
    "info".to_owned()
}

/// The settings file is unusable. Fix the chart's values.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file could not be read.
    #[error("read {}", .path.display())]
    Read {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The file does not match the settings schema.
    #[error("parse {}", .path.display())]
    Parse {
        /// The path of the file.
        path: PathBuf,
        /// The parse error, with its location.
        source: Box<serde_saphyr::Error>,
    },
    /// A certificate lifetime is too short.
    #[error("pki.{name} is {seconds}, but must be at least {min} seconds")]
    Lifetime {
        /// The name of the chart value.
        name: &'static str,
        /// The configured lifetime.
        seconds: u32,
        /// The minimum lifetime.
        min: u32,
    },
}

impl Settings {
    /// Returns settings with only the required fields set.
    #[cfg(test)]
    pub(crate) fn for_tests() -> Self {
        let text = "writerImage: 'writer:1'\nwriterNamespaces: ['*']\npusher: {image: 'pusher:1'}";
        serde_saphyr::from_str(text).unwrap()
    }

    /// Reads and validates the settings file.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub fn read(path: &Path) -> Result<Self, Error> {
        let text = input::read_file(path, FILE_BYTES_MAX).map_err(|source| Error::Read {
            path: path.to_owned(),
            source,
        })?;
        let settings: Self = serde_saphyr::from_str(&text).map_err(|source| Error::Parse {
            path: path.to_owned(),
            source: source.into(),
        })?;
        settings.pki.check_lifetimes().map_or(Ok(settings), Err)
    }

    /// Returns whether Writers may run in `namespace`.
    #[must_use]
    pub fn allows_writers_in(&self, namespace: &str) -> bool {
        self.writer_namespaces
            .iter()
            .any(|name| name == "*" || name == namespace)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
    use tempfile::NamedTempFile;

    use super::*;

    fn read(text: &str) -> Result<Settings, Error> {
        let mut file = NamedTempFile::new().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        Settings::read(file.path())
    }

    const MINIMAL_YAML: &str = "
writerImage: writer:1
writerNamespaces: [pyramid-system]
pusher:
  image: pusher:1
";

    #[test]
    fn omitted_fields_have_documented_defaults() {
        let expected = Settings {
            trust_domain: None,
            checksum: None,
            cluster_domain: "cluster.local".to_owned(),
            writer_image: "writer:1".to_owned(),
            writer_pull_policy: "IfNotPresent".to_owned(),
            writer_security_context: PodSecurityContext {
                fs_group: Some(65_532),
                fs_group_change_policy: Some("OnRootMismatch".to_owned()),
                ..PodSecurityContext::default()
            },
            image_pull_secrets: Vec::new(),
            writer_namespaces: vec!["pyramid-system".to_owned()],
            writer_network_policy: None,
            writes_webhook_bundle: true,
            pusher: PusherSettings {
                image: "pusher:1".to_owned(),
                pull_policy: "IfNotPresent".to_owned(),
                log_level: "info".to_owned(),
                extra_env: Vec::new(),
                resources: ResourceRequirements::default(),
                image_pull_secrets: Vec::new(),
            },
            pki: PkiSettings {
                root_lifetime_seconds: 157_680_000,
                writer_lifetime_seconds: 2_592_000,
                pod_lifetime_seconds: 86_400,
                user_lifetime_seconds: 3_600,
            },
            waits: TimingSettings {
                resync_seconds: 300,
                progress_seconds: 5,
                stats_seconds: 30,
                drift_seconds: 300,
                lease_seconds: 15,
                chunk_url_seconds: 300,
                feature_level_seconds: 86_400,
            },
        };
        assert_eq!(read(MINIMAL_YAML).unwrap(), expected);
    }

    const FULL_YAML: &str = "
trustDomain: prod.example
checksum: c0ffee
clusterDomain: corp.example
writerImage: writer:1
writerPullPolicy: Never
writerSecurityContext: {}
imagePullSecrets: [registry]
writerNamespaces: ['*']
writerNetworkPolicy: {adminFrom: [{}], metricsFrom: []}
writesWebhookBundle: false
pusher:
  image: pusher:1
  pullPolicy: Always
  logLevel: debug
  resources: {requests: {cpu: 10m}}
  imagePullSecrets: [registry]
pki:
  {rootLifetimeSeconds: 7230, writerLifetimeSeconds: 361,
   podLifetimeSeconds: 363, userLifetimeSeconds: 360}
waits:
  {resyncSeconds: 1, progressSeconds: 2, statsSeconds: 3, driftSeconds: 4, leaseSeconds: 5, chunkUrlSeconds: 6,
   featureLevelSeconds: 7}
";

    #[test]
    fn every_field_can_be_set() {
        let cpu = ("cpu".to_owned(), Quantity("10m".to_owned()));
        let expected = Settings {
            trust_domain: Some("prod.example".to_owned()),
            checksum: Some("c0ffee".to_owned()),
            cluster_domain: "corp.example".to_owned(),
            writer_image: "writer:1".to_owned(),
            writer_pull_policy: "Never".to_owned(),
            writer_security_context: PodSecurityContext::default(),
            image_pull_secrets: vec!["registry".to_owned()],
            writer_namespaces: vec!["*".to_owned()],
            writer_network_policy: Some(NetworkPolicySettings {
                admin_from: vec![NetworkPolicyPeer::default()],
                metrics_from: Vec::new(),
            }),
            writes_webhook_bundle: false,
            pusher: PusherSettings {
                image: "pusher:1".to_owned(),
                pull_policy: "Always".to_owned(),
                log_level: "debug".to_owned(),
                extra_env: Vec::new(),
                resources: ResourceRequirements {
                    requests: Some([cpu].into()),
                    ..ResourceRequirements::default()
                },
                image_pull_secrets: vec!["registry".to_owned()],
            },
            pki: PkiSettings {
                root_lifetime_seconds: 7_230,
                writer_lifetime_seconds: 361,
                pod_lifetime_seconds: 363,
                user_lifetime_seconds: 360,
            },
            waits: TimingSettings {
                resync_seconds: 1,
                progress_seconds: 2,
                stats_seconds: 3,
                drift_seconds: 4,
                lease_seconds: 5,
                chunk_url_seconds: 6,
                feature_level_seconds: 7,
            },
        };
        assert_eq!(read(FULL_YAML).unwrap(), expected);
    }

    #[test]
    fn sections_can_be_set_partially() {
        let settings = read(&format!(
            "{MINIMAL_YAML}waits: {{leaseSeconds: 3}}\npki: {{}}\n"
        ))
        .unwrap();
        let expected = Settings {
            waits: TimingSettings {
                lease_seconds: 3,
                ..TimingSettings::default()
            },
            ..read(MINIMAL_YAML).unwrap()
        };
        assert_eq!(settings, expected);
    }

    #[test]
    fn unknown_field_is_an_error() {
        for line in [
            "leaseSecond: 3",
            "waits: {leaseSecond: 3}",
            "pki: {lifetime: 3}",
            "writerNetworkPolicy: {admin: []}",
        ] {
            let error = read(&format!("{MINIMAL_YAML}{line}\n")).unwrap_err();
            assert!(matches!(error, Error::Parse { .. }), "{line}: {error}");
        }
        assert!(read(&format!("{MINIMAL_YAML}waits: {{leaseSeconds: 3}}\n")).is_ok());
    }

    #[test]
    fn too_short_lifetime_is_an_error() {
        let root_margin = u64::from(ROOT_MARGIN_SECONDS);
        assert_eq!(
            root_margin,
            pyramid_tls::authority::ROOT_EXPIRY_MARGIN.as_secs()
        );
        let with = |lifetime: &str| read(&format!("{MINIMAL_YAML}pki: {{{lifetime}}}\n"));
        for (name, min) in [
            ("rootLifetimeSeconds", 10 * 86_400 + 3_600),
            ("writerLifetimeSeconds", LIFETIME_SECONDS_MIN),
            ("podLifetimeSeconds", LIFETIME_SECONDS_MIN),
            ("userLifetimeSeconds", LIFETIME_SECONDS_MIN),
        ] {
            assert!(with(&format!("{name}: {min}")).is_ok(), "{name}");
            let short = min - 1;
            let error = with(&format!("{name}: {short}")).unwrap_err().to_string();
            assert_eq!(
                error,
                format!("pki.{name} is {short}, but must be at least {min} seconds")
            );
        }
    }

    #[test]
    fn required_fields_must_be_set() {
        for part in [
            "writerImage: writer:1\n",
            "writerNamespaces: [pyramid-system]\n",
            "  image: pusher:1\n",
        ] {
            let rest = MINIMAL_YAML.replace(part, "");
            assert_ne!(rest, MINIMAL_YAML, "{part}");
            assert!(matches!(read(&rest), Err(Error::Parse { .. })), "{part}");
        }
        let missing = Settings::read(Path::new("/nonexistent/settings.yaml"));
        assert!(matches!(missing, Err(Error::Read { .. })));
    }

    #[test]
    fn namespace_is_enabled_by_name_or_wildcard() {
        let named = read(MINIMAL_YAML).unwrap();
        assert!(named.allows_writers_in("pyramid-system"));
        assert!(!named.allows_writers_in("shop"));
        let all = Settings {
            writer_namespaces: vec!["*".to_owned()],
            ..named
        };
        assert!(all.allows_writers_in("shop"));
    }
}
