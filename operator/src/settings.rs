//! [`Settings`]: what the chart decides, one YAML file, read once at the start.

use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::{PodSecurityContext, ResourceRequirements};
use serde::Deserialize;

/// Everything that does not come from Kubernetes objects.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Settings {
    /// Trust domain of the cluster. Absent: the cluster domain and a random suffix, kept in the
    /// Secret of the authority. It cannot be changed later.
    #[serde(default)]
    pub trust_domain: Option<String>,
    /// DNS domain of the cluster.
    #[serde(default = "cluster_domain")]
    pub cluster_domain: String,
    /// Image of Writers that name none.
    pub writer_image: String,
    /// Pull policy of Writers' images.
    #[serde(default = "pull_policy")]
    pub writer_pull_policy: String,
    /// What the Pods of Writers have in their security context, beside what protects them: the
    /// operator sets `runAsNonRoot` and `seccompProfile` itself.
    #[serde(default = "writer_security_context")]
    pub writer_security_context: PodSecurityContext,
    /// Names of Secrets with which Writers' images are pulled.
    #[serde(default)]
    pub image_pull_secrets: Vec<String>,
    /// Namespaces in which Writers may run; `*`: all.
    pub writer_namespaces: Vec<String>,
    /// The Writer that bare Streams get.
    #[serde(default)]
    pub default_writer: DefaultWriter,
    /// Namespaces in which nothing is injected, besides those of the system.
    #[serde(default)]
    pub excluded_namespaces: Vec<String>,
    /// Whether the leader reports Pods without the pusher that they ask for. It watches all Pods of the
    /// cluster for that.
    #[serde(default = "yes")]
    pub pod_audit: bool,
    /// Whether the operator writes its trust bundle into the configuration of its webhook.
    #[serde(default = "yes")]
    pub writes_webhook_bundle: bool,
    /// What is injected.
    pub pusher: Pusher,
    /// Lives of certificates.
    #[serde(default)]
    pub pki: Pki,
    /// Periods and waits.
    #[serde(default)]
    pub waits: Waits,
}

/// The Writer `default` of the operator's namespace, made when the first bare Stream needs it.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DefaultWriter {
    /// Whether it is made.
    #[serde(default)]
    pub create: bool,
    /// Its spec. `null` or without `objectStorage`: bare Streams are told how to give one.
    #[serde(default)]
    pub spec: Option<serde_json::Value>,
}

/// The injected container.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Pusher {
    /// Its image.
    pub image: String,
    /// Its pull policy.
    #[serde(default = "pull_policy")]
    pub pull_policy: String,
    /// Its log filter.
    #[serde(default = "log_level")]
    pub log_level: String,
    /// Its resources, where a pod's annotations say nothing else.
    #[serde(default)]
    pub resources: ResourceRequirements,
    /// Secrets added to the pod's `imagePullSecrets`; empty: the pod's are left alone.
    #[serde(default)]
    pub image_pull_secrets: Vec<String>,
}

/// Shortest life of a certificate but the root's: a certificate is renewed after half of it, and the
/// other half has to outlast a restart of the operator. Unit: seconds.
pub const LIFE_SECONDS_MIN: u32 = 360;
/// Shortest life of a root: what it signs ends an hour before it. Unit: seconds.
pub const ROOT_LIFE_SECONDS_MIN: u32 = 3_600 + LIFE_SECONDS_MIN;

/// How long certificates live. All but the root's are renewed after half of their life. Unit of all:
/// seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Pki {
    /// The root.
    pub root_life_seconds: u32,
    /// Writers.
    pub writer_life_seconds: u32,
    /// The operator's own.
    pub operator_life_seconds: u32,
    /// Pods, by a token that is bound to one.
    pub pod_life_seconds: u32,
    /// People and programs, by a token that is not bound to a pod.
    pub unbound_life_seconds: u32,
}

impl Default for Pki {
    fn default() -> Self {
        Self {
            root_life_seconds: 5 * 365 * 86_400,
            writer_life_seconds: 30 * 86_400,
            operator_life_seconds: 86_400,
            pod_life_seconds: 86_400,
            unbound_life_seconds: 3_600,
        }
    }
}

impl Pki {
    /// The first of the lives that is too short.
    fn too_short(self) -> Option<Error> {
        [
            ("rootLifeSeconds", self.root_life_seconds, ROOT_LIFE_SECONDS_MIN),
            ("writerLifeSeconds", self.writer_life_seconds, LIFE_SECONDS_MIN),
            ("operatorLifeSeconds", self.operator_life_seconds, LIFE_SECONDS_MIN),
            ("podLifeSeconds", self.pod_life_seconds, LIFE_SECONDS_MIN),
            ("unboundLifeSeconds", self.unbound_life_seconds, LIFE_SECONDS_MIN),
        ]
        .into_iter()
        .find(|(_, seconds, least)| seconds < least)
        .map(|(name, seconds, least)| Error::Life { name, seconds, least })
    }
}

/// Periods and waits. Unit of all: seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Waits {
    /// A stable object is looked at again after this long.
    pub resync_seconds: u32,
    /// One that makes progress.
    pub progress_seconds: u32,
    /// Numbers in status are written at most this often for one object, and a stable Writer is asked
    /// how it is.
    pub stats_seconds: u32,
    /// What is configured in Writers is compared this often.
    pub drift_seconds: u32,
    /// The lease of the leading operator.
    pub lease_seconds: u32,
    /// How long the URL of a chunk works that a Writer gives out. It waits twice as long before it
    /// erases the chunks of a deleted Stream.
    pub chunk_url_seconds: u32,
}

impl Default for Waits {
    fn default() -> Self {
        Self {
            resync_seconds: 300,
            progress_seconds: 5,
            stats_seconds: 30,
            drift_seconds: 300,
            lease_seconds: 15,
            chunk_url_seconds: 300,
        }
    }
}

impl Waits {
    /// As a duration.
    #[must_use]
    pub fn resync(self) -> Duration {
        Duration::from_secs(self.resync_seconds.into())
    }

    /// As a duration.
    #[must_use]
    pub fn stats(self) -> Duration {
        Duration::from_secs(self.stats_seconds.into())
    }

    /// As a duration.
    #[must_use]
    pub fn progress(self) -> Duration {
        Duration::from_secs(self.progress_seconds.into())
    }
}

fn cluster_domain() -> String {
    "cluster.local".to_owned()
}

fn yes() -> bool {
    true
}

/// The group of the image may read and write the volume. Unless the mode is given, each start walks
/// all files of the log to change their group.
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

/// The file cannot be used. Mend the chart's values.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// See the text.
    #[error("read {}", .path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// What the system says.
        source: std::io::Error,
    },
    /// See the text.
    #[error("{} is not of the form of settings", .path.display())]
    Parse {
        /// The file.
        path: PathBuf,
        /// Where and why.
        source: Box<serde_saphyr::Error>,
    },
    /// See the text.
    #[error("pki.{name} is {seconds}; the shortest life is {least} seconds")]
    Life {
        /// As the chart calls it.
        name: &'static str,
        /// What it says.
        seconds: u32,
        /// What it has to say at least.
        least: u32,
    },
}

impl Settings {
    /// The least that a chart can say.
    #[cfg(test)]
    pub(crate) fn for_tests() -> Self {
        let text = "writerImage: 'writer:1'\nwriterNamespaces: ['*']\npusher: {image: 'pusher:1'}";
        serde_saphyr::from_str(text).unwrap()
    }

    /// Reads the file.
    ///
    /// # Errors
    ///
    /// As [`Error`] says.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let text = std::fs::read_to_string(path)
            .map_err(|source| Error::Read { path: path.to_owned(), source })?;
        let settings: Self = serde_saphyr::from_str(&text)
            .map_err(|source| Error::Parse { path: path.to_owned(), source: source.into() })?;
        settings.pki.too_short().map_or(Ok(settings), Err)
    }

    /// Whether Writers may run there.
    #[must_use]
    pub fn enables(&self, namespace: &str) -> bool {
        self.writer_namespaces.iter().any(|name| name == "*" || name == namespace)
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

    const LEAST: &str = "
    writerImage: writer:1
    writerNamespaces: [pyramid-system]
    pusher:
      image: pusher:1
    ";

    #[test]
    fn what_is_left_out_has_the_documented_values() {
        let expected = Settings {
            trust_domain: None,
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
            default_writer: DefaultWriter { create: false, spec: None },
            excluded_namespaces: Vec::new(),
            pod_audit: true,
            writes_webhook_bundle: true,
            pusher: Pusher {
                image: "pusher:1".to_owned(),
                pull_policy: "IfNotPresent".to_owned(),
                log_level: "info".to_owned(),
                resources: ResourceRequirements::default(),
                image_pull_secrets: Vec::new(),
            },
            pki: Pki {
                root_life_seconds: 157_680_000,
                writer_life_seconds: 2_592_000,
                operator_life_seconds: 86_400,
                pod_life_seconds: 86_400,
                unbound_life_seconds: 3_600,
            },
            waits: Waits {
                resync_seconds: 300,
                progress_seconds: 5,
                stats_seconds: 30,
                drift_seconds: 300,
                lease_seconds: 15,
                chunk_url_seconds: 300,
            },
        };
        assert_eq!(read(LEAST).unwrap(), expected);
    }

    #[test]
    fn everything_can_be_said() {
        let text = "
    trustDomain: prod.example
    clusterDomain: corp.example
    writerImage: writer:1
    writerPullPolicy: Never
    writerSecurityContext: {}
    imagePullSecrets: [registry]
    writerNamespaces: ['*']
    defaultWriter:
      create: true
      spec: {objectStorage: {bucket: b}}
    excludedNamespaces: [legacy]
    podAudit: false
    writesWebhookBundle: false
    pusher:
      image: pusher:1
      pullPolicy: Always
      logLevel: debug
      resources: {requests: {cpu: 10m}}
      imagePullSecrets: [registry]
    pki:
      {rootLifeSeconds: 3960, writerLifeSeconds: 361, operatorLifeSeconds: 362,
       podLifeSeconds: 363, unboundLifeSeconds: 360}
    waits:
      {resyncSeconds: 1, progressSeconds: 2, statsSeconds: 3, driftSeconds: 4, leaseSeconds: 5, chunkUrlSeconds: 6}
    ";
        let cpu = ("cpu".to_owned(), Quantity("10m".to_owned()));
        let expected = Settings {
            trust_domain: Some("prod.example".to_owned()),
            cluster_domain: "corp.example".to_owned(),
            writer_image: "writer:1".to_owned(),
            writer_pull_policy: "Never".to_owned(),
            writer_security_context: PodSecurityContext::default(),
            image_pull_secrets: vec!["registry".to_owned()],
            writer_namespaces: vec!["*".to_owned()],
            default_writer: DefaultWriter {
                create: true,
                spec: Some(serde_json::json!({"objectStorage": {"bucket": "b"}})),
            },
            excluded_namespaces: vec!["legacy".to_owned()],
            pod_audit: false,
            writes_webhook_bundle: false,
            pusher: Pusher {
                image: "pusher:1".to_owned(),
                pull_policy: "Always".to_owned(),
                log_level: "debug".to_owned(),
                resources: ResourceRequirements {
                    requests: Some([cpu].into()),
                    ..ResourceRequirements::default()
                },
                image_pull_secrets: vec!["registry".to_owned()],
            },
            pki: Pki {
                root_life_seconds: 3_960,
                writer_life_seconds: 361,
                operator_life_seconds: 362,
                pod_life_seconds: 363,
                unbound_life_seconds: 360,
            },
            waits: Waits {
                resync_seconds: 1,
                progress_seconds: 2,
                stats_seconds: 3,
                drift_seconds: 4,
                lease_seconds: 5,
                chunk_url_seconds: 6,
            },
        };
        assert_eq!(read(text).unwrap(), expected);
    }

    #[test]
    fn a_part_may_be_said_in_part() {
        let settings = read(&format!("{LEAST}waits: {{leaseSeconds: 3}}\npki: {{}}\n")).unwrap();
        let expected = Settings {
            waits: Waits { lease_seconds: 3, ..Waits::default() },
            ..read(LEAST).unwrap()
        };
        assert_eq!(settings, expected);
    }

    #[test]
    fn a_name_that_means_nothing_is_an_error() {
        for line in [
            "leaseSecond: 3",
            "waits: {leaseSecond: 3}",
            "pki: {life: 3}",
            "defaultWriter: {created: true}",
        ] {
            let error = read(&format!("{LEAST}{line}\n")).unwrap_err();
            assert!(matches!(error, Error::Parse { .. }), "{line}: {error}");
        }
        assert!(read(&format!("{LEAST}waits: {{leaseSeconds: 3}}\n")).is_ok());
    }

    #[test]
    fn a_certificate_that_would_be_due_at_once_is_an_error() {
        let root_alone = u64::from(ROOT_LIFE_SECONDS_MIN - LIFE_SECONDS_MIN);
        assert_eq!(root_alone, pyramid_tls::authority::BEFORE_ROOT.as_secs());
        let with = |life: &str| read(&format!("{LEAST}pki: {{{life}}}\n"));
        for (name, least) in [
            ("rootLifeSeconds", ROOT_LIFE_SECONDS_MIN),
            ("writerLifeSeconds", LIFE_SECONDS_MIN),
            ("operatorLifeSeconds", LIFE_SECONDS_MIN),
            ("podLifeSeconds", LIFE_SECONDS_MIN),
            ("unboundLifeSeconds", LIFE_SECONDS_MIN),
        ] {
            assert!(with(&format!("{name}: {least}")).is_ok(), "{name}");
            let short = least - 1;
            let error = with(&format!("{name}: {short}")).unwrap_err().to_string();
            assert_eq!(
                error,
                format!("pki.{name} is {short}; the shortest life is {least} seconds")
            );
        }
    }

    #[test]
    fn what_has_no_sensible_default_must_be_said() {
        for part in [
            "writerImage: writer:1\n",
            "writerNamespaces: [pyramid-system]\n",
            "  image: pusher:1\n",
        ] {
            let rest = LEAST.replace(part, "");
            assert_ne!(rest, LEAST, "{part}");
            assert!(matches!(read(&rest), Err(Error::Parse { .. })), "{part}");
        }
        let missing = Settings::read(Path::new("/nonexistent/settings.yaml"));
        assert!(matches!(missing, Err(Error::Read { .. })));
    }

    #[test]
    fn a_namespace_is_enabled_by_its_name_or_by_a_star() {
        let named = read(LEAST).unwrap();
        assert!(named.enables("pyramid-system"));
        assert!(!named.enables("shop"));
        let all = Settings { writer_namespaces: vec!["*".to_owned()], ..named };
        assert!(all.enables("shop"));
    }
}
