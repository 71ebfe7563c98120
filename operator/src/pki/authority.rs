//! The Secret of the authority: `pyramid-ca` in the operator's namespace.
//!
//! | key | holds |
//! | --- | --- |
//! | `tls.crt` | the root that signs, PEM; it names the trust domain |
//! | `tls.key` | its key, PKCS#8 PEM |
//! | `next.crt`, `previous.crt` | roots that are believed as well, while one is exchanged for another; may be absent |
//!
//! It is made once, by whichever replica comes first, and never deleted or overwritten by the
//! operator; it has no owner. A read that fails is never taken for a Secret that is not there, and a
//! Secret that is not there is not made anew while anything of an earlier one is left: a new root
//! would cut off every holder of a certificate.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use k8s_openapi::ByteString;
use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{ListParams, PostParams};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, Client};
use pyramid_crds::{Writer, label};
use pyramid_protocol::text::error_chain;
use pyramid_protocol::{Clock, Entropy};
use pyramid_tls::authority::{self, Damaged};
use pyramid_tls::{Authority, bundle};
use serde_json::json;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::context::{MANAGER, Trust, said};
use crate::kubernetes::pages;
use crate::pki::{CERTIFICATE, KEY, TLS_TYPE, WRITER_SECRET_SUFFIX};
use crate::settings::Settings;
use crate::webhook::ca_bundle::{WEBHOOK, has_root};

/// Name of the Secret.
pub const SECRET: &str = "pyramid-ca";
/// Roots that are believed beside the signing one.
const OTHER_ROOTS: [&str; 2] = ["next.crt", "previous.crt"];
/// Tells trust domains of clusters with the same domain apart. Unit: bytes, two digits each.
const SUFFIX_BYTES: usize = 4;

/// Why there is no authority.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Goes away by itself, or the operator's rights are wrong.
    #[error("{action}: {said}")]
    Api {
        /// What was tried.
        action: &'static str,
        /// What the API server said.
        said: String,
    },
    /// Somebody has to restore the Secret.
    #[error(
        "the Secret {SECRET} is gone, but {evidence} holds what its authority made; restore \
         {SECRET} from a copy. To begin with a new authority that no running program believes, \
         remove {evidence} first: {removal}"
    )]
    Gone {
        /// What is left of it.
        evidence: String,
        /// The commands that remove it.
        removal: String,
    },
    /// Somebody has to restore the Secret.
    #[error("the Secret {SECRET}")]
    Damaged(#[source] Damaged),
    /// Somebody has to restore the Secret.
    #[error("the Secret {SECRET} has no {key}; restore it from a copy")]
    Incomplete {
        /// What is missing, or is no text.
        key: &'static str,
    },
    /// Somebody has to mend the Secret.
    #[error("a root in the Secret {SECRET}")]
    Bundle(#[source] bundle::Error),
    /// Somebody has to change the settings back.
    #[error(
        "the settings say trustDomain {wanted:?} and the Secret {SECRET} is of {found:?}; it cannot \
         be changed, set it back"
    )]
    TrustDomain {
        /// In the settings.
        wanted: String,
        /// In the root.
        found: String,
    },
    /// The settings are not good.
    #[error("make an authority")]
    Make(#[source] authority::Error),
}

impl Error {
    fn api(action: &'static str) -> impl FnOnce(kube::Error) -> Self {
        move |error| Self::Api { action, said: said(&error) }
    }
}

impl Trust {
    /// An authority that is the only one believed.
    #[must_use]
    pub fn of(authority: Authority) -> Self {
        let bundle_pem = authority.bundle_pem().to_owned();
        let trust_domain = authority.trust_domain().to_owned();
        Self { authority, bundle_pem, trust_domain }
    }

    /// What the Secret says.
    fn read(secret: &Secret, settings: &Settings) -> Result<Self, Error> {
        let text = |key: &'static str| {
            let value = secret.data.as_ref().and_then(|data| data.get(key));
            let value = value.map(|ByteString(bytes)| std::str::from_utf8(bytes));
            value.transpose().map_err(|_binary| Error::Incomplete { key })
        };
        let certificate = text(CERTIFICATE)?.ok_or(Error::Incomplete { key: CERTIFICATE })?;
        let key = text(KEY)?.ok_or(Error::Incomplete { key: KEY })?;
        let authority = Authority::from_pem(certificate, key).map_err(Error::Damaged)?;
        let mut roots = vec![authority.bundle_pem()];
        for key in OTHER_ROOTS {
            roots.extend(text(key)?);
        }
        let bundle_pem = bundle::join(&roots).map_err(Error::Bundle)?;
        let found = authority.trust_domain();
        if let Some(wanted) = &settings.trust_domain
            && wanted != found
        {
            return Err(Error::TrustDomain { wanted: wanted.clone(), found: found.to_owned() });
        }
        Ok(Self { bundle_pem, ..Self::of(authority) })
    }

    /// Whether both sign with the same root and believe the same ones.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.authority.bundle_pem() == other.authority.bundle_pem()
            && self.bundle_pem == other.bundle_pem
    }
}

/// Reads the authority, or makes the first one.
///
/// # Errors
///
/// As [`Error`] says.
pub async fn load_or_create(
    client: &Client,
    namespace: &str,
    settings: &Settings,
    clock: &dyn Clock,
    entropy: &dyn Entropy,
) -> Result<Trust, Error> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let action = "read the Secret pyramid-ca";
    let found = secrets.get_opt(SECRET).await.map_err(Error::api(action))?;
    if let Some(secret) = found {
        let trust = Trust::read(&secret, settings)?;
        if let Some(valid_from) = trust.authority.valid_from(clock) {
            tracing::warn!(
                "the authority in the Secret {SECRET} was made while the clock was more than a year \
                 ahead: the API server refuses the webhook until {valid_from}; rotate to a new root"
            );
        }
        return Ok(trust);
    }
    if let Some(Evidence { place, removal }) = evidence(client, namespace, settings).await? {
        return Err(Error::Gone { evidence: place, removal });
    }
    let trust_domain = new_trust_domain(settings, entropy);
    let life = Duration::from_secs(settings.pki.root_life_seconds.into());
    let authority = Authority::generate(&trust_domain, life, clock).map_err(Error::Make)?;
    let params = PostParams { field_manager: Some(MANAGER.to_owned()), ..PostParams::default() };
    match secrets.create(&params, &secret_of(&authority)).await {
        Ok(_) => {
            tracing::info!(trust_domain, "a new authority is in the Secret {SECRET}; keep a copy");
            Ok(Trust::of(authority))
        }
        // Another replica was faster: its authority counts.
        Err(kube::Error::Api(status)) if status.is_already_exists() => {
            let secret = secrets.get(SECRET).await.map_err(Error::api(action))?;
            Trust::read(&secret, settings)
        }
        Err(error) => Err(Error::api("create the Secret pyramid-ca")(error)),
    }
}

fn new_trust_domain(settings: &Settings, entropy: &dyn Entropy) -> String {
    settings.trust_domain.clone().unwrap_or_else(|| {
        let mut suffix = [0; SUFFIX_BYTES];
        entropy.fill(&mut suffix);
        format!("{}-{}", settings.cluster_domain, bundle::hex(&suffix))
    })
}

fn secret_of(authority: &Authority) -> Secret {
    let metadata = ObjectMeta {
        name: Some(SECRET.to_owned()),
        labels: Some(
            [(label::MANAGED_BY, label::OPERATOR), (label::PART_OF, label::PYRAMID)]
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
        ),
        ..ObjectMeta::default()
    };
    let pems = [(CERTIFICATE, authority.bundle_pem().to_owned()), (KEY, authority.to_key_pem())];
    let data = pems.map(|(name, pem)| (name.to_owned(), ByteString(pem.into_bytes())));
    let type_ = Some(TLS_TYPE.to_owned());
    Secret { metadata, type_, data: Some(data.into()), ..Secret::default() }
}

/// What is left of an authority before.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Evidence {
    /// Where it is.
    place: String,
    /// How a person removes it.
    removal: String,
}

/// Something that an authority before made: its certificates in Writers' Secrets, or its root in the
/// webhook's configuration.
async fn evidence(
    client: &Client,
    namespace: &str,
    settings: &Settings,
) -> Result<Option<Evidence>, Error> {
    if let Some(evidence) = writers_certificate(client, namespace, settings).await? {
        return Ok(Some(evidence));
    }
    let webhooks: Api<MutatingWebhookConfiguration> = Api::all(client.clone());
    let configuration = webhooks
        .get_opt(WEBHOOK)
        .await
        .map_err(Error::api("look whether the webhook has a root already"))?;
    Ok(root_in(configuration.as_ref()))
}

/// The first Secret with a Writer's certificate. Each is read by its name: the operator has no right to
/// list Secrets.
async fn writers_certificate(
    client: &Client,
    namespace: &str,
    settings: &Settings,
) -> Result<Option<Evidence>, Error> {
    let action = "look whether Writers have certificates already";
    let writers = Api::<Writer>::all(client.clone()).list_metadata(&ListParams::default()).await;
    let writers = match writers {
        Ok(writers) => writers.items,
        // The kinds are not installed yet.
        Err(kube::Error::Api(status)) if status.code == 404 => Vec::new(),
        Err(error) => return Err(Error::api(action)(error)),
    };
    for writer in writers {
        let place = writer.metadata.namespace.unwrap_or_default();
        if place != namespace && !settings.enables(&place) {
            continue;
        }
        let name = format!("{}{WRITER_SECRET_SUFFIX}", writer.metadata.name.unwrap_or_default());
        let secrets: Api<Secret> = Api::namespaced(client.clone(), &place);
        if secrets.get_opt(&name).await.map_err(Error::api(action))?.is_some() {
            return Ok(Some(Evidence {
                place: format!("the Secret {place}/{name}"),
                removal: format!("`kubectl delete secret --namespace {place} {name}`"),
            }));
        }
    }
    Ok(None)
}

/// Tells whether the webhook's configuration has a root.
fn root_in(configuration: Option<&MutatingWebhookConfiguration>) -> Option<Evidence> {
    let webhooks = configuration.and_then(|it| it.webhooks.as_deref()).unwrap_or_default();
    let at = webhooks.iter().position(has_root)?;
    let patch = json!([{"op": "remove", "path": format!("/webhooks/{at}/clientConfig/caBundle")}]);
    Some(Evidence {
        place: format!("the caBundle of MutatingWebhookConfiguration {WEBHOOK}"),
        removal: format!(
            "`helm uninstall` of this release and `helm install` again, or `kubectl patch \
             mutatingwebhookconfiguration {WEBHOOK} --type=json --patch='{patch}'`"
        ),
    })
}

/// Tells every change of the Secret, until `shutdown`. What cannot be used changes nothing.
pub async fn watch(
    client: Client,
    namespace: String,
    settings: Settings,
    trust: watch::Sender<Arc<Trust>>,
    shutdown: CancellationToken,
) {
    let secrets: Api<Secret> = Api::namespaced(client, &namespace);
    let only_it = pages().fields(&format!("metadata.name={SECRET}"));
    let events = watcher(secrets, only_it).default_backoff();
    let mut events = std::pin::pin!(events);
    loop {
        let event = tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            event = events.try_next() => event,
        };
        match event {
            Ok(Some(watcher::Event::Apply(secret) | watcher::Event::InitApply(secret))) => {
                take(&secret, &settings, &trust);
            }
            Ok(Some(watcher::Event::Delete(_))) => tracing::error!(
                "the Secret {SECRET} was deleted; this operator goes on with what it has in memory \
                 and a new one cannot start, restore it from a copy"
            ),
            Ok(Some(watcher::Event::Init | watcher::Event::InitDone)) => {}
            Ok(None) => return,
            Err(error) => tracing::debug!(%error, "the watch of {SECRET} begins again"),
        }
    }
}

fn take(secret: &Secret, settings: &Settings, trust: &watch::Sender<Arc<Trust>>) {
    match Trust::read(secret, settings) {
        Ok(new) => {
            let is_new = trust.send_if_modified(|current| {
                let is_new = !current.is_same(&new);
                if is_new {
                    *current = Arc::new(new);
                }
                is_new
            });
            if is_new {
                tracing::info!("the Secret {SECRET} has changed and is in use");
            }
        }
        Err(error) => tracing::error!("the authority in use is kept: {}", error_chain(&error)),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::admissionregistration::v1::{MutatingWebhook, WebhookClientConfig};
    use pyramid_protocol::{SeededEntropy, SystemClock};

    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    fn authority() -> Authority {
        Authority::generate("test.local", 100 * DAY, &SystemClock).unwrap()
    }

    /// With a trust domain, if it has a name.
    fn settings(trust_domain: &str) -> Settings {
        let trust_domain = Some(trust_domain.to_owned()).filter(|name| !name.is_empty());
        Settings { trust_domain, ..Settings::for_tests() }
    }

    fn read(secret: &Secret, settings: &Settings) -> Result<String, String> {
        let trust = Trust::read(secret, settings).map_err(|error| error_chain(&error))?;
        Ok(trust.trust_domain)
    }

    fn data(secret: &mut Secret) -> &mut std::collections::BTreeMap<String, ByteString> {
        secret.data.as_mut().unwrap()
    }

    #[test]
    fn what_was_made_is_what_is_read() {
        let made = Trust::of(authority());
        let secret = secret_of(&made.authority);
        assert!(Trust::read(&secret, &settings("")).unwrap().is_same(&made));
        // A root is no part of any object that may go: nothing owns it.
        let labels = [
            ("app.kubernetes.io/managed-by", "pyramid-operator"),
            ("app.kubernetes.io/part-of", "pyramid"),
        ];
        let metadata = ObjectMeta {
            name: Some("pyramid-ca".to_owned()),
            labels: Some(labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into()),
            ..ObjectMeta::default()
        };
        assert_eq!(secret.metadata, metadata);
        assert_eq!(secret.type_.as_deref(), Some("kubernetes.io/tls"));
    }

    #[test]
    fn a_new_trust_domain_is_the_clusters_with_a_suffix_unless_the_settings_name_one() {
        let entropy = || SeededEntropy::new(7);
        let mut suffix = [0; 4];
        entropy().fill(&mut suffix);
        let expected = format!("cluster.local-{}", bundle::hex(&suffix));
        assert_eq!(new_trust_domain(&settings(""), &entropy()), expected);
        assert_eq!(new_trust_domain(&settings("prod.example"), &entropy()), "prod.example");
    }

    #[test]
    fn the_trust_domain_of_the_settings_must_be_the_roots() {
        let secret = secret_of(&authority());
        for same in ["", "test.local"] {
            assert_eq!(read(&secret, &settings(same)), Ok("test.local".to_owned()));
        }
        let other = "the settings say trustDomain \"other.example\" and the Secret pyramid-ca is of \
                     \"test.local\"; it cannot be changed, set it back";
        assert_eq!(read(&secret, &settings("other.example")), Err(other.to_owned()));
    }

    #[test]
    fn a_secret_that_is_not_whole_says_what_to_restore() {
        let good = secret_of(&authority());
        assert!(read(&good, &settings("")).is_ok());
        for key in ["tls.crt", "tls.key"] {
            let mut without = good.clone();
            data(&mut without).remove(key);
            let mut binary = good.clone();
            data(&mut binary).insert(key.to_owned(), ByteString(vec![0xff]));
            let text = format!("the Secret pyramid-ca has no {key}; restore it from a copy");
            for secret in [without, binary] {
                assert_eq!(read(&secret, &settings("")), Err(text.clone()));
            }
            let mut junk = good.clone();
            data(&mut junk).insert(key.to_owned(), ByteString(b"junk".to_vec()));
            let error = read(&junk, &settings("")).unwrap_err();
            assert!(error.contains("restore it from a copy"), "{key}: {error}");
        }
    }

    #[test]
    fn a_webhooks_root_tells_that_there_was_an_authority() {
        let configuration = |bundles: &[Option<&str>]| {
            let webhook = |pem: &Option<&str>| {
                let ca_bundle = pem.map(|pem| ByteString(pem.as_bytes().to_vec()));
                let client_config =
                    WebhookClientConfig { ca_bundle, ..WebhookClientConfig::default() };
                MutatingWebhook { client_config, ..MutatingWebhook::default() }
            };
            let webhooks = Some(bundles.iter().map(webhook).collect());
            MutatingWebhookConfiguration { webhooks, ..MutatingWebhookConfiguration::default() }
        };
        // The chart's configuration is there before the operator.
        let none = [MutatingWebhookConfiguration::default(), configuration(&[None, Some("")])];
        assert_eq!(root_in(None), None);
        assert_eq!(none.iter().find_map(|it| root_in(Some(it))), None);
        let Evidence { place, removal } =
            root_in(Some(&configuration(&[None, Some("root")]))).unwrap();
        assert_eq!(place, "the caBundle of MutatingWebhookConfiguration pyramid-sidecar-injector");
        let expected = "`helm uninstall` of this release and `helm install` again, or `kubectl patch \
                        mutatingwebhookconfiguration pyramid-sidecar-injector --type=json --patch='\
                        [{\"op\":\"remove\",\"path\":\"/webhooks/1/clientConfig/caBundle\"}]'`";
        assert_eq!(removal, expected);
    }

    #[test]
    fn an_authority_that_is_gone_says_what_to_restore_or_which_command_to_run() {
        let error = Error::Gone { evidence: "X".to_owned(), removal: "`remove X`".to_owned() };
        let expected = "the Secret pyramid-ca is gone, but X holds what its authority made; restore \
                        pyramid-ca from a copy. To begin with a new authority that no running program \
                        believes, remove X first: `remove X`";
        assert_eq!(error.to_string(), expected);
    }

    #[test]
    fn roots_that_are_exchanged_are_believed_as_well() {
        let (old, new) = (authority(), authority());
        let mut secret = secret_of(&new);
        let settings = Settings::for_tests();
        let alone = Trust::read(&secret, &settings).unwrap();
        assert_eq!(bundle::fingerprints(&alone.bundle_pem).unwrap().len(), 1);
        let previous = ByteString(old.bundle_pem().as_bytes().to_vec());
        secret.data.as_mut().unwrap().insert("previous.crt".to_owned(), previous);
        let both = Trust::read(&secret, &settings).unwrap();
        let expected = bundle::join(&[new.bundle_pem(), old.bundle_pem()]).unwrap();
        assert_eq!(both.bundle_pem, expected);
        assert!(!both.is_same(&alone));
        assert_eq!(both.authority.bundle_pem(), new.bundle_pem());
        let junk = ByteString(b"junk".to_vec());
        secret.data.as_mut().unwrap().insert("next.crt".to_owned(), junk);
        assert!(matches!(Trust::read(&secret, &settings), Ok(_) | Err(Error::Bundle(_))));
    }

    #[test]
    fn what_cannot_be_used_changes_nothing() {
        let (old, new) = (authority(), authority());
        let settings = Settings::for_tests();
        let (sender, mut trust) = watch::channel(Arc::new(Trust::of(old)));
        take(&secret_of(&new), &settings, &sender);
        assert!(trust.has_changed().unwrap());
        assert_eq!(trust.borrow_and_update().authority.bundle_pem(), new.bundle_pem());
        take(&secret_of(&new), &settings, &sender);
        take(&Secret::default(), &settings, &sender);
        assert!(!trust.has_changed().unwrap());
    }
}
