//! The CA Secret, `pyramid-ca` in the operator's namespace.
//!
//! | key | content |
//! | --- | --- |
//! | `tls.crt` | the signing root in PEM, which names the trust domain |
//! | `tls.key` | its key in PKCS#8 PEM |
//! | `next.crt`, `previous.crt` | additional trusted roots during a [rotation](super::rotation) |
//! | `next.key` | the key of `next.crt`, if the operator generated it |
//!
//! The first replica to start creates the Secret. It has no owner, and the operator never deletes
//! it. A failed read is never treated as a missing Secret. A missing Secret is not recreated while
//! traces of an earlier CA remain, because a new root would lock out every certificate holder.
//!
//! Every identity and permission contains the trust domain, so it never changes. An annotation
//! records it, and a Secret with a root of another domain is refused.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use k8s_openapi::ByteString;
use k8s_openapi::api::admissionregistration::v1::{MutatingWebhook, MutatingWebhookConfiguration};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{ListParams, PostParams};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, Client, ResourceExt as _};
use pyramid_crds::{Writer, annotation, label};
use pyramid_runtime::text::error_chain;
use pyramid_runtime::{Clock, Entropy};
use pyramid_tls::authority::{self, InvalidCaError};
use pyramid_tls::{Authority, bundle};
use serde_json::json;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::kubernetes::{FIELD_MANAGER, PAGE_LEN, error_message, watch_backoff, watch_config};
use crate::pki::root_state;
use crate::settings::Settings;

/// The name of the webhook configuration.
pub(crate) const WEBHOOK_CONFIGURATION: &str = "pyramid-sidecar-injector";
/// The suffix that turns a Writer's name into the name of its TLS Secret.
pub(crate) const WRITER_SECRET_SUFFIX: &str = "-writer-tls";
pub(crate) const PRIVATE_KEY_FILE: &str = "tls.key";
pub(crate) const CERTIFICATE_FILE: &str = "tls.crt";
pub(crate) const BUNDLE_FILE: &str = "ca.crt";
/// The type of Secrets that hold a key and a certificate.
pub(crate) const TLS_TYPE: &str = "kubernetes.io/tls";

/// The name of the CA Secret.
pub const CA_SECRET_NAME: &str = "pyramid-ca";
pub(super) const NEXT_ROOT_FILE: &str = "next.crt";
pub(super) const NEXT_KEY_FILE: &str = "next.key";
pub(super) const PREVIOUS_ROOT_FILE: &str = "previous.crt";
/// The length of the random suffix that distinguishes clusters with the same DNS domain.
const SUFFIX_BYTES: usize = 4;

/// An error while loading or creating the CA.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An API request failed. This is transient unless the operator lacks a permission.
    #[error("{action}: {message}")]
    Api {
        /// The operation that failed.
        action: &'static str,
        /// The message from the API server.
        message: String,
    },
    /// The Secret was deleted and must be restored.
    #[error(
        "the Secret {CA_SECRET_NAME} is missing, but {evidence} still holds a certificate from its CA; \
         restore {CA_SECRET_NAME} from a backup. To start over with a new CA, which no running program \
         will trust, remove {evidence} first: {removal}"
    )]
    Gone {
        /// The object that shows that a CA existed.
        evidence: String,
        /// The commands that remove that object.
        removal: String,
    },
    /// The key or certificate is invalid, and the Secret must be restored.
    #[error("load the Secret {CA_SECRET_NAME}")]
    Damaged(#[source] InvalidCaError),
    /// A key is missing, and the Secret must be restored.
    #[error("the Secret {CA_SECRET_NAME} has no {key}; restore it from a backup")]
    Incomplete {
        /// The key that is missing or is not UTF-8.
        key: &'static str,
    },
    /// One of the additional roots is invalid and must be fixed.
    #[error("invalid trust bundle in the Secret {CA_SECRET_NAME}")]
    Bundle(#[source] bundle::Error),
    /// The trust domain in the settings was changed and must be reverted.
    #[error(
        "trustDomain is set to {configured:?} but the Secret {CA_SECRET_NAME} has {found:?}; the trust \
         domain cannot be changed, revert the setting"
    )]
    TrustDomain {
        /// The trust domain in the settings.
        configured: String,
        /// The trust domain in the root certificate.
        found: String,
    },
    /// A root names another trust domain, or none, and must be replaced.
    #[error(
        "{key} in the Secret {CA_SECRET_NAME} is not a root of the trust domain {expected}, which \
         cannot be changed; use a root with the subject alternative name URI:spiffe://{expected}"
    )]
    ForeignRoot {
        /// The key that holds the root.
        key: &'static str,
        /// The trust domain of the installation.
        expected: String,
    },
    /// The CA could not be generated from the settings.
    #[error("generate the CA")]
    Generate(#[source] authority::Error),
}

impl Error {
    pub(crate) fn api(action: &'static str) -> impl FnOnce(kube::Error) -> Self {
        move |error| Self::Api {
            action,
            message: error_message(&error),
        }
    }
}

/// The contents of the CA Secret.
#[derive(Debug)]
pub struct CaSecretData {
    /// The CA that signs certificates.
    pub authority: Authority,
    /// The PEM trust bundle. It holds the signing root, followed by another during a rotation.
    pub bundle_pem: String,
    /// The trust domain of the root certificate.
    pub trust_domain: String,
}

impl CaSecretData {
    /// Creates a `CaSecretData` in which `authority` is the only root.
    #[must_use]
    pub fn from_authority(authority: Authority) -> Self {
        let bundle_pem = authority.bundle_pem().to_owned();
        let trust_domain = authority.trust_domain().to_owned();
        Self {
            authority,
            bundle_pem,
            trust_domain,
        }
    }

    /// Parses the CA Secret at startup. Its roots must have the trust domain that it records.
    pub(super) fn read(secret: &Secret, settings: &Settings) -> Result<Self, Error> {
        let recorded = secret.annotations().get(annotation::TRUST_DOMAIN);
        Self::parse(secret, settings, recorded.map(String::as_str))
    }

    /// Parses a changed CA Secret. Its roots must have the trust domain that is `in_use`.
    pub(crate) fn reload(
        secret: &Secret,
        settings: &Settings,
        in_use: &str,
    ) -> Result<Self, Error> {
        Self::parse(secret, settings, Some(in_use))
    }

    fn parse(secret: &Secret, settings: &Settings, domain: Option<&str>) -> Result<Self, Error> {
        let text = |key: &'static str| {
            let value = secret.data.as_ref().and_then(|data| data.get(key));
            let value = value.map(|ByteString(bytes)| std::str::from_utf8(bytes));
            value
                .transpose()
                .map_err(|_binary| Error::Incomplete { key })
        };
        let certificate = text(CERTIFICATE_FILE)?.ok_or(Error::Incomplete {
            key: CERTIFICATE_FILE,
        })?;
        let key = text(PRIVATE_KEY_FILE)?.ok_or(Error::Incomplete {
            key: PRIVATE_KEY_FILE,
        })?;
        let authority = Authority::from_pem(certificate, key).map_err(Error::Damaged)?;
        let expected = domain.unwrap_or(authority.trust_domain());
        let mut roots = Vec::new();
        for key in [CERTIFICATE_FILE, NEXT_ROOT_FILE, PREVIOUS_ROOT_FILE] {
            let Some(root) = text(key)? else { continue };
            if authority::root_trust_domain(root).as_deref() != Some(expected) {
                return Err(Error::ForeignRoot {
                    key,
                    expected: expected.to_owned(),
                });
            }
            roots.push(root);
        }
        let bundle_pem = bundle::join(&roots).map_err(Error::Bundle)?;
        if let Some(configured) = &settings.trust_domain
            && configured != expected
        {
            return Err(Error::TrustDomain {
                configured: configured.clone(),
                found: expected.to_owned(),
            });
        }
        Ok(Self {
            bundle_pem,
            ..Self::from_authority(authority)
        })
    }

    /// Returns whether both have the same signing root and the same trust bundle.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.authority.bundle_pem() == other.authority.bundle_pem()
            && self.bundle_pem == other.bundle_pem
    }
}

/// Loads the CA from its Secret, or creates it in a new installation.
///
/// # Errors
///
/// See [`Error`].
pub async fn load_or_create(
    client: &Client,
    namespace: &str,
    settings: &Settings,
    clock: &dyn Clock,
    entropy: &dyn Entropy,
) -> Result<CaSecretData, Error> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let action = "read the Secret pyramid-ca";
    let read_secret = async || {
        secrets
            .get_opt(CA_SECRET_NAME)
            .await
            .map_err(Error::api(action))
    };
    let mut found = read_secret().await?;
    if found.is_none()
        && let Some(PriorCaEvidence {
            description,
            removal,
        }) = find_prior_ca(client, namespace, settings).await?
    {
        // Another replica may have created the CA and then the evidence since the first read. Only
        // a Secret that is missing after the evidence was seen is lost.
        found = Some(read_secret().await?.ok_or(Error::Gone {
            evidence: description,
            removal,
        })?);
    }
    if let Some(secret) = found {
        let trust = CaSecretData::read(&secret, settings)?;
        if let Some(valid_from) = trust.authority.valid_from(clock) {
            tracing::warn!(
                "the CA in the Secret {CA_SECRET_NAME} was created while the clock was more than a year \
                 ahead, so the API server will reject the webhook until {valid_from}; rotate to a \
                 new root"
            );
        }
        return Ok(trust);
    }
    let trust_domain = new_trust_domain(settings, entropy);
    let lifetime = Duration::from_secs(settings.pki.root_lifetime_seconds.into());
    let authority = Authority::generate(&trust_domain, lifetime, clock).map_err(Error::Generate)?;
    let params = PostParams {
        field_manager: Some(FIELD_MANAGER.to_owned()),
        ..PostParams::default()
    };
    match secrets.create(&params, &build_secret(&authority)).await {
        Ok(_) => {
            tracing::info!(
                trust_domain,
                "created a new CA in the Secret {CA_SECRET_NAME}; back it up"
            );
            Ok(CaSecretData::from_authority(authority))
        }
        // Another replica won the race, so use its CA.
        Err(kube::Error::Api(status)) if status.is_already_exists() => {
            let secret = secrets
                .get(CA_SECRET_NAME)
                .await
                .map_err(Error::api(action))?;
            CaSecretData::read(&secret, settings)
        }
        Err(error) => Err(Error::api("create the Secret pyramid-ca")(error)),
    }
}

fn new_trust_domain(settings: &Settings, entropy: &dyn Entropy) -> String {
    settings.trust_domain.clone().unwrap_or_else(|| {
        let mut suffix = [0; SUFFIX_BYTES];
        entropy.fill(&mut suffix);
        format!("{}-{}", settings.cluster_domain, hex::encode(suffix))
    })
}

pub(super) fn build_secret(authority: &Authority) -> Secret {
    let annotations = [
        (
            annotation::TRUST_DOMAIN.to_owned(),
            authority.trust_domain().to_owned(),
        ),
        (
            annotation::ROOT_STATE.to_owned(),
            root_state::initial_state(authority),
        ),
    ];
    let metadata = ObjectMeta {
        name: Some(CA_SECRET_NAME.to_owned()),
        annotations: Some(annotations.into()),
        labels: Some(
            [
                (label::MANAGED_BY, label::OPERATOR),
                (label::PART_OF, label::PYRAMID),
            ]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
        ),
        ..ObjectMeta::default()
    };
    let pems = [
        (CERTIFICATE_FILE, authority.bundle_pem().to_owned()),
        (PRIVATE_KEY_FILE, authority.to_key_pem()),
    ];
    let data = pems.map(|(name, pem)| (name.to_owned(), ByteString(pem.into_bytes())));
    let type_ = Some(TLS_TYPE.to_owned());
    Secret {
        metadata,
        type_,
        data: Some(data.into()),
        ..Secret::default()
    }
}

/// An object left over from an earlier CA.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PriorCaEvidence {
    /// A description of the object.
    description: String,
    /// Instructions for removing the object.
    removal: String,
}

/// Searches for traces of an earlier CA: a Writer's TLS Secret, or a root in the webhook
/// configuration.
async fn find_prior_ca(
    client: &Client,
    namespace: &str,
    settings: &Settings,
) -> Result<Option<PriorCaEvidence>, Error> {
    if let Some(evidence) = find_writer_secret(client, namespace, settings).await? {
        return Ok(Some(evidence));
    }
    let webhooks: Api<MutatingWebhookConfiguration> = Api::all(client.clone());
    let configuration = webhooks
        .get_opt(WEBHOOK_CONFIGURATION)
        .await
        .map_err(Error::api("check the webhook for an existing CA bundle"))?;
    Ok(webhook_ca_evidence(configuration.as_ref()))
}

/// Finds a Secret with a Writer's certificate. Secrets are read by name because the operator has no
/// permission to list them.
async fn find_writer_secret(
    client: &Client,
    namespace: &str,
    settings: &Settings,
) -> Result<Option<PriorCaEvidence>, Error> {
    let action = "check for existing Writer certificates";
    let mut writers = Vec::new();
    let mut page = ListParams::default().limit(PAGE_LEN);
    loop {
        let list = match Api::<Writer>::all(client.clone())
            .list_metadata(&page)
            .await
        {
            Ok(list) => list,
            // The CRDs are not installed yet.
            Err(kube::Error::Api(status)) if status.code == 404 => break,
            Err(error) => return Err(Error::api(action)(error)),
        };
        // Only the names are kept, because tenants control the size of the metadata.
        writers.extend(
            list.items
                .into_iter()
                .map(|it| (it.metadata.namespace, it.metadata.name)),
        );
        match list.metadata.continue_.filter(|token| !token.is_empty()) {
            Some(token) => page = page.continue_token(&token),
            None => break,
        }
    }
    for (place, writer) in writers {
        let place = place.unwrap_or_default();
        if place != namespace && !settings.allows_writers_in(&place) {
            continue;
        }
        let name = format!("{}{WRITER_SECRET_SUFFIX}", writer.unwrap_or_default());
        let secrets: Api<Secret> = Api::namespaced(client.clone(), &place);
        if secrets
            .get_opt(&name)
            .await
            .map_err(Error::api(action))?
            .is_some()
        {
            return Ok(Some(PriorCaEvidence {
                description: format!("the Secret {place}/{name}"),
                removal: format!("`kubectl delete secret --namespace {place} {name}`"),
            }));
        }
    }
    Ok(None)
}

/// Returns whether the webhook has a non-empty CA bundle.
pub(crate) fn has_root(webhook: &MutatingWebhook) -> bool {
    webhook
        .client_config
        .ca_bundle
        .as_ref()
        .is_some_and(|ByteString(pem)| !pem.is_empty())
}

/// Returns evidence if the webhook configuration already has a CA bundle.
fn webhook_ca_evidence(
    configuration: Option<&MutatingWebhookConfiguration>,
) -> Option<PriorCaEvidence> {
    let webhooks = configuration
        .and_then(|it| it.webhooks.as_deref())
        .unwrap_or_default();
    let at = webhooks.iter().position(has_root)?;
    let patch = json!([{"op": "remove", "path": format!("/webhooks/{at}/clientConfig/caBundle")}]);
    Some(PriorCaEvidence {
        description: format!(
            "the caBundle of MutatingWebhookConfiguration {WEBHOOK_CONFIGURATION}"
        ),
        removal: format!(
            "`helm uninstall` of this release and `helm install` again, or `kubectl patch \
             mutatingwebhookconfiguration {WEBHOOK_CONFIGURATION} --type=json --patch='{patch}'`"
        ),
    })
}

/// Publishes every change of the Secret to `trust` until `shutdown`. Invalid content is ignored.
pub async fn watch(
    client: Client,
    namespace: String,
    settings: Settings,
    trust: watch::Sender<Arc<CaSecretData>>,
    shutdown: CancellationToken,
) {
    let secrets: Api<Secret> = Api::namespaced(client, &namespace);
    let by_name = watch_config().fields(&format!("metadata.name={CA_SECRET_NAME}"));
    let events = watcher(secrets, by_name).backoff(watch_backoff());
    let mut events = std::pin::pin!(events);
    loop {
        let event = tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            event = events.try_next() => event,
        };
        match event {
            Ok(Some(watcher::Event::Apply(secret) | watcher::Event::InitApply(secret))) => {
                apply_update(&secret, &settings, &trust);
            }
            Ok(Some(watcher::Event::Delete(_))) => tracing::error!(
                "the Secret {CA_SECRET_NAME} was deleted; this replica continues with the CA in memory, \
                 but new replicas cannot start; restore it from a backup"
            ),
            Ok(Some(watcher::Event::Init | watcher::Event::InitDone)) => {}
            Ok(None) => return,
            Err(error) => {
                tracing::debug!(%error, "watching the Secret {CA_SECRET_NAME} failed, retrying");
            }
        }
    }
}

fn apply_update(secret: &Secret, settings: &Settings, trust: &watch::Sender<Arc<CaSecretData>>) {
    let in_use = trust.borrow().trust_domain.clone();
    match CaSecretData::reload(secret, settings, &in_use) {
        Ok(new) => {
            let is_new = trust.send_if_modified(|current| {
                let is_new = !current.is_same(&new);
                if is_new {
                    *current = Arc::new(new);
                }
                is_new
            });
            if is_new {
                tracing::info!("reloaded the CA from the Secret {CA_SECRET_NAME}");
            }
        }
        Err(error) => {
            tracing::error!(
                "CA reload failed, keeping the current CA: {}",
                error_chain(&error)
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::admissionregistration::v1::{MutatingWebhook, WebhookClientConfig};
    use pyramid_runtime::{SeededEntropy, SystemClock};

    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    fn authority() -> Authority {
        Authority::generate("test.local", 100 * DAY, &SystemClock).unwrap()
    }

    /// Returns settings with the given trust domain, or with none if it is empty.
    fn settings(trust_domain: &str) -> Settings {
        let trust_domain = Some(trust_domain.to_owned()).filter(|name| !name.is_empty());
        Settings {
            trust_domain,
            ..Settings::for_tests()
        }
    }

    fn read(secret: &Secret, settings: &Settings) -> Result<String, String> {
        let trust = CaSecretData::read(secret, settings).map_err(|error| error_chain(&error))?;
        Ok(trust.trust_domain)
    }

    fn data(secret: &mut Secret) -> &mut std::collections::BTreeMap<String, ByteString> {
        secret.data.as_mut().unwrap()
    }

    #[test]
    fn secret_round_trips() {
        let generated = CaSecretData::from_authority(authority());
        let secret = build_secret(&generated.authority);
        assert!(
            CaSecretData::read(&secret, &settings(""))
                .unwrap()
                .is_same(&generated)
        );
        // The Secret has no owner, so garbage collection never deletes it.
        let labels = [
            ("app.kubernetes.io/managed-by", "pyramid-operator"),
            ("app.kubernetes.io/part-of", "pyramid"),
        ];
        let annotations = [
            (
                "pyramid.dev/trust-domain".to_owned(),
                "test.local".to_owned(),
            ),
            (
                "pyramid.dev/root-state".to_owned(),
                root_state::initial_state(&generated.authority),
            ),
        ];
        let metadata = ObjectMeta {
            name: Some("pyramid-ca".to_owned()),
            annotations: Some(annotations.into()),
            labels: Some(
                labels
                    .map(|(name, value)| (name.to_owned(), value.to_owned()))
                    .into(),
            ),
            ..ObjectMeta::default()
        };
        assert_eq!(secret.metadata, metadata);
        assert_eq!(secret.type_.as_deref(), Some("kubernetes.io/tls"));
    }

    #[test]
    fn default_trust_domain_is_cluster_domain_with_suffix() {
        let entropy = || SeededEntropy::new(7);
        let mut suffix = [0; 4];
        entropy().fill(&mut suffix);
        let expected = format!("cluster.local-{}", hex::encode(suffix));
        assert_eq!(new_trust_domain(&settings(""), &entropy()), expected);
        assert_eq!(
            new_trust_domain(&settings("prod.example"), &entropy()),
            "prod.example"
        );
    }

    #[test]
    fn configured_trust_domain_must_match_the_root() {
        let secret = build_secret(&authority());
        for same in ["", "test.local"] {
            assert_eq!(read(&secret, &settings(same)), Ok("test.local".to_owned()));
        }
        let other = "trustDomain is set to \"other.example\" but the Secret pyramid-ca has \
             \"test.local\"; the trust domain cannot be changed, revert the setting";
        assert_eq!(
            read(&secret, &settings("other.example")),
            Err(other.to_owned())
        );
    }

    #[test]
    fn incomplete_secret_error_names_the_missing_key() {
        let good = build_secret(&authority());
        assert!(read(&good, &settings("")).is_ok());
        for key in ["tls.crt", "tls.key"] {
            let mut without = good.clone();
            data(&mut without).remove(key);
            let mut binary = good.clone();
            data(&mut binary).insert(key.to_owned(), ByteString(vec![0xff]));
            let text = format!("the Secret pyramid-ca has no {key}; restore it from a backup");
            for secret in [without, binary] {
                assert_eq!(read(&secret, &settings("")), Err(text.clone()));
            }
            let mut junk = good.clone();
            data(&mut junk).insert(key.to_owned(), ByteString(b"junk".to_vec()));
            let error = read(&junk, &settings("")).unwrap_err();
            assert!(error.contains("restore it from a backup"), "{key}: {error}");
        }
    }

    #[test]
    fn webhook_ca_bundle_is_evidence_of_an_earlier_ca() {
        let configuration = |bundles: &[Option<&str>]| {
            let webhook = |pem: &Option<&str>| {
                let ca_bundle = pem.map(|pem| ByteString(pem.as_bytes().to_vec()));
                let client_config = WebhookClientConfig {
                    ca_bundle,
                    ..WebhookClientConfig::default()
                };
                MutatingWebhook {
                    client_config,
                    ..MutatingWebhook::default()
                }
            };
            let webhooks = Some(bundles.iter().map(webhook).collect());
            MutatingWebhookConfiguration {
                webhooks,
                ..MutatingWebhookConfiguration::default()
            }
        };
        // The chart creates the configuration before the operator starts.
        let none = [
            MutatingWebhookConfiguration::default(),
            configuration(&[None, Some("")]),
        ];
        assert_eq!(webhook_ca_evidence(None), None);
        assert_eq!(
            none.iter().find_map(|it| webhook_ca_evidence(Some(it))),
            None
        );
        let PriorCaEvidence {
            description: place,
            removal,
        } = webhook_ca_evidence(Some(&configuration(&[None, Some("root")]))).unwrap();
        assert_eq!(
            place,
            "the caBundle of MutatingWebhookConfiguration pyramid-sidecar-injector"
        );
        let expected = "`helm uninstall` of this release and `helm install` again, or `kubectl \
            patch mutatingwebhookconfiguration pyramid-sidecar-injector --type=json \
            --patch='[{\"op\":\"remove\",\"path\":\"/webhooks/1/clientConfig/caBundle\"}]'`";
        assert_eq!(removal, expected);
    }

    #[test]
    fn deleted_ca_error_explains_recovery() {
        let error = Error::Gone {
            evidence: "X".to_owned(),
            removal: "`remove X`".to_owned(),
        };
        let expected = "the Secret pyramid-ca is missing, but X still holds a certificate from \
            its CA; restore pyramid-ca from a backup. To start over with a new CA, which no \
            running program will trust, remove X first: `remove X`";
        assert_eq!(error.to_string(), expected);
    }

    #[test]
    fn rotation_roots_are_trusted() {
        let old = authority();
        let new = authority();
        let mut secret = build_secret(&new);
        let settings = Settings::for_tests();
        let alone = CaSecretData::read(&secret, &settings).unwrap();
        assert_eq!(bundle::fingerprints(&alone.bundle_pem).unwrap().len(), 1);
        let previous = ByteString(old.bundle_pem().as_bytes().to_vec());
        secret
            .data
            .as_mut()
            .unwrap()
            .insert("previous.crt".to_owned(), previous);
        let both = CaSecretData::read(&secret, &settings).unwrap();
        let expected = bundle::join(&[new.bundle_pem(), old.bundle_pem()]).unwrap();
        assert_eq!(both.bundle_pem, expected);
        assert!(!both.is_same(&alone));
        assert_eq!(both.authority.bundle_pem(), new.bundle_pem());
        let junk = ByteString(b"junk".to_vec());
        secret
            .data
            .as_mut()
            .unwrap()
            .insert("next.crt".to_owned(), junk);
        let refused = CaSecretData::read(&secret, &settings);
        assert!(matches!(
            refused,
            Err(Error::ForeignRoot {
                key: "next.crt",
                ..
            })
        ));
    }

    #[test]
    fn root_of_another_trust_domain_is_refused() {
        let own = authority();
        let settings = settings("");
        let foreign = Authority::generate("cluster.local", DAY, &SystemClock).unwrap();
        let secret = build_secret(&own);
        let (sender, trust) = watch::channel(Arc::new(CaSecretData::from_authority(own)));
        for key in ["tls.crt", "next.crt", "previous.crt"] {
            let mut changed = secret.clone();
            let root = ByteString(foreign.bundle_pem().into());
            data(&mut changed).insert(key.to_owned(), root);
            if key == "tls.crt" {
                let private = ByteString(foreign.to_key_pem().into());
                data(&mut changed).insert("tls.key".to_owned(), private);
            }
            let expected = format!(
                "{key} in the Secret pyramid-ca is not a root of the trust domain test.local, which \
                 cannot be changed; use a root with the subject alternative name \
                 URI:spiffe://test.local"
            );
            assert_eq!(read(&changed, &settings), Err(expected));
            apply_update(&changed, &settings, &sender);
        }
        // A running operator also refuses a Secret that records the other domain.
        apply_update(&build_secret(&foreign), &settings, &sender);
        assert!(!trust.has_changed().unwrap());
    }

    #[test]
    fn invalid_secret_update_is_ignored() {
        let old = authority();
        let new = authority();
        let settings = Settings::for_tests();
        let (sender, mut trust) = watch::channel(Arc::new(CaSecretData::from_authority(old)));
        apply_update(&build_secret(&new), &settings, &sender);
        assert!(trust.has_changed().unwrap());
        assert_eq!(
            trust.borrow_and_update().authority.bundle_pem(),
            new.bundle_pem()
        );
        apply_update(&build_secret(&new), &settings, &sender);
        apply_update(&Secret::default(), &settings, &sender);
        assert!(!trust.has_changed().unwrap());
    }
}
