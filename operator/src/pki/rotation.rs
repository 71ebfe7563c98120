//! The rotation of the root, as a function of the CA Secret, the [`Blocker`]s and the time.
//!
//! | step | keys besides `tls.crt` and `tls.key` | what must have happened before the next one |
//! | --- | --- | --- |
//! | 1 | `next.crt`, `next.key` | every program trusts the new root |
//! | 2 | `previous.crt` | every program has a certificate from the new root |
//! | 3 | none | |
//!
//! A step is complete when it has no blockers, and the clients, which cannot be observed, have then
//! had time to follow. All state is in the Secret, and each [`Update`] applies only to the version
//! that it was planned from. A restart or a second operator therefore repeats and skips nothing.
//!
//! If the Secret has a root that the operator did not generate, the user takes the steps, and the
//! status says when.

use std::fmt;
use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt as _};
use pyramid_crds::annotation::{ROOT_REFUSED, ROOT_STATE, ROOT_STATUS, ROTATE_ROOT, TRUST_DOMAIN};
use pyramid_runtime::text::error_chain;
use pyramid_runtime::{Clock, millis};
use pyramid_tls::authority::{ROOT_BACKDATE, ROOT_EXPIRY_MARGIN};
use pyramid_tls::{Authority, Timestamp};
use serde_json::{Value, json};

use crate::kubernetes::FIELD_MANAGER;
use crate::pki::authority::{
    CA_SECRET_NAME, CERTIFICATE_FILE, CaSecretData, Error, NEXT_KEY_FILE, NEXT_ROOT_FILE,
    PREVIOUS_ROOT_FILE, PRIVATE_KEY_FILE,
};
use crate::pki::root_state::{RotationState, StepProgress, digest};
use crate::pki::secret_text;
use crate::settings::Settings;

const DAY_MS: u64 = 86_400_000;
/// The status warns this long before the root expires, as the alert does.
const EXPIRY_WARNING_MS: u64 = 60 * DAY_MS;
/// The number of blockers that the status names.
const BLOCKERS_NAMED_MAX: usize = 3;

/// Something that is not known to have the current roots.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Blocker {
    /// The `caBundle` of the webhook configuration.
    Webhook,
    /// A Writer's TLS Secret, as `namespace/name`.
    Secret(String),
    /// The Pod of a Writer's replica, as `namespace/name`.
    Replica(String),
    /// The bootstrap ConfigMap in this namespace.
    ConfigMap(String),
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Webhook => f.write_str("the webhook's caBundle"),
            Self::Secret(name) => write!(f, "Secret {name}"),
            Self::Replica(name) => write!(f, "Pod {name}"),
            Self::ConfigMap(namespace) => write!(f, "ConfigMap {namespace}/pyramid-bootstrap"),
        }
    }
}

/// The roots that the Secret has besides the one that signs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Single,
    Next,
    Previous,
}

impl Phase {
    fn of(secret: &Secret) -> Self {
        if secret_text(secret, PREVIOUS_ROOT_FILE).is_some() {
            Self::Previous
        } else if secret_text(secret, NEXT_ROOT_FILE).is_some() {
            Self::Next
        } else {
            Self::Single
        }
    }

    fn title(self) -> &'static str {
        match self {
            Self::Next => "Step 1 of 3, both roots are trusted",
            Self::Previous => "Step 2 of 3, the new root signs",
            Self::Single => "Step 3 of 3, the old root is removed",
        }
    }
}

/// Returns whether [`plan`] needs the blockers.
#[must_use]
pub fn is_rotating(secret: &Secret) -> bool {
    Phase::of(secret) != Phase::Single || RotationState::read(secret).step.is_some()
}

/// A change of the CA Secret. It may hold a private key, and so does not implement `Debug`.
pub struct Update {
    /// A merge patch that includes the resource version.
    patch: Value,
    /// The status, unless it stays the same.
    pub status: Option<RootStatus>,
}

/// What the rotation does or waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RootStatus {
    /// The text of the annotation [`ROOT_STATUS`].
    pub message: String,
    /// Whether a user should look at it.
    pub is_warning: bool,
}

impl RootStatus {
    fn normal(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            is_warning: false,
        }
    }

    fn warning(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            is_warning: true,
        }
    }
}

impl Update {
    /// Returns `None` if the Secret already has this content.
    fn new(
        secret: &Secret,
        trust_domain: &str,
        state: &RotationState,
        status: RootStatus,
        data: Option<Value>,
    ) -> Option<Self> {
        let has = |name: &str, value: &str| {
            secret
                .annotations()
                .get(name)
                .is_some_and(|stored| stored == value)
        };
        let is_same_status = data.is_none() && has(ROOT_STATUS, &status.message);
        if is_same_status
            && has(TRUST_DOMAIN, trust_domain)
            && *state == RotationState::read(secret)
        {
            return None;
        }
        let annotations = json!({
            TRUST_DOMAIN: trust_domain,
            ROOT_STATE: json!(state).to_string(),
            ROOT_STATUS: status.message,
        });
        let patch = json!({
            "metadata": {"resourceVersion": secret.resource_version(), "annotations": annotations},
            "data": data.unwrap_or_else(|| json!({})),
        });
        Some(Self {
            patch,
            status: (!is_same_status).then_some(status),
        })
    }

    /// Writes the update.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Api`], also if the Secret has changed since it was read.
    pub async fn write(&self, secrets: &Api<Secret>) -> Result<(), Error> {
        let params = PatchParams {
            field_manager: Some(FIELD_MANAGER.to_owned()),
            ..PatchParams::default()
        };
        let written = secrets
            .patch(CA_SECRET_NAME, &params, &Patch::Merge(&self.patch))
            .await;
        written
            .map(drop)
            .map_err(Error::api("update the Secret pyramid-ca"))
    }
}

/// Returns the update that reports why the Secret is refused. If the Secret was replaced, it also
/// records the trust domain `in_use` again, so that a restarted operator refuses it too.
pub(crate) fn plan_refusal(secret: &Secret, in_use: &str, error: &Error) -> Option<Update> {
    let recorded = secret
        .annotations()
        .get(TRUST_DOMAIN)
        .map_or(in_use, String::as_str);
    let status = RootStatus::warning(format!(
        "{ROOT_REFUSED}{}. Running operators keep the previous roots, and new ones cannot start.",
        error_chain(error)
    ));
    Update::new(secret, recorded, &RotationState::read(secret), status, None)
}

/// Returns the next update of `secret`, or `None` if there is nothing to change. `trust` is the
/// content of `secret`, and `blockers` were observed for it.
///
/// # Errors
///
/// Returns [`Error::Generate`].
pub fn plan(
    secret: &Secret,
    trust: &CaSecretData,
    blockers: &[Blocker],
    settings: &Settings,
    clock: &dyn Clock,
) -> Result<Option<Update>, Error> {
    let mut state = RotationState::read(secret);
    let planner = Planner::new(secret, trust, &state, settings, clock);
    let bytes = |pem: &str| ByteString(pem.as_bytes().to_vec());
    let stored = |key: &str| secret_text(secret, key).map(bytes);
    let current = digest(trust.authority.bundle_pem());
    let (status, data) = match planner.decide(&mut state, blockers) {
        Decision::Wait(status) => (planner.warn_of_expiry(status), None),
        Decision::AddNext => {
            let lifetime = Duration::from_secs(settings.pki.root_lifetime_seconds.into());
            let next = Authority::generate(&trust.trust_domain, lifetime, clock)
                .map_err(Error::Generate)?;
            state.generated = vec![current, digest(next.bundle_pem())];
            if let Some(request) = planner.new_request {
                state.request = Some(request.to_owned());
                state.is_requested = true;
            }
            let data = json!({
                NEXT_ROOT_FILE: bytes(next.bundle_pem()),
                NEXT_KEY_FILE: bytes(&next.to_key_pem()),
            });
            (
                RootStatus::normal(format!("{}.", Phase::Next.title())),
                Some(data),
            )
        }
        Decision::Switch => {
            let data = json!({
                CERTIFICATE_FILE: stored(NEXT_ROOT_FILE),
                PRIVATE_KEY_FILE: stored(NEXT_KEY_FILE),
                PREVIOUS_ROOT_FILE: stored(CERTIFICATE_FILE),
                NEXT_ROOT_FILE: null,
                NEXT_KEY_FILE: null,
            });
            (
                RootStatus::normal(format!("{}.", Phase::Previous.title())),
                Some(data),
            )
        }
        Decision::RemovePrevious => {
            state.generated = vec![current];
            state.is_requested = false;
            let message = format!("{}. Back up this Secret again.", Phase::Single.title());
            (
                RootStatus::normal(message),
                Some(json!({PREVIOUS_ROOT_FILE: null})),
            )
        }
    };
    Ok(Update::new(
        secret,
        &trust.trust_domain,
        &state,
        status,
        data,
    ))
}

enum Decision {
    /// Generate a root and trust it, in place of any earlier `next.crt`.
    AddNext,
    /// Sign with the next root, and discard the key of the current one.
    Switch,
    RemovePrevious,
    Wait(RootStatus),
}

/// The inputs of a [`Decision`].
struct Planner<'a> {
    trust: &'a CaSecretData,
    settings: &'a Settings,
    now_ms: u64,
    phase: Phase,
    /// Whether the operator generated all roots in the Secret.
    is_generated: bool,
    /// The value of [`ROTATE_ROOT`], unless it has already started a rotation.
    new_request: Option<&'a str>,
    /// Whether the next root has its key and is fit to sign. A wrong clock can generate one that is
    /// not.
    is_next_usable: bool,
}

/// Returns when a root stops signing. All of its certificates expire by then.
fn signing_end_ms(root: &Authority) -> u64 {
    root.not_after_ms()
        .saturating_sub(millis(ROOT_EXPIRY_MARGIN))
}

/// Returns when a generated root has signed for two thirds of the time that it can.
fn due_ms(root: &Authority) -> u64 {
    let created_ms = root.not_before_ms().saturating_add(millis(ROOT_BACKDATE));
    let end_ms = signing_end_ms(root);
    end_ms - end_ms.saturating_sub(created_ms) / 3
}

impl<'a> Planner<'a> {
    fn new(
        secret: &'a Secret,
        trust: &'a CaSecretData,
        state: &RotationState,
        settings: &'a Settings,
        clock: &dyn Clock,
    ) -> Self {
        let now_ms = clock.wall_ms();
        let is_generated = [CERTIFICATE_FILE, NEXT_ROOT_FILE, PREVIOUS_ROOT_FILE]
            .into_iter()
            .filter_map(|key| secret_text(secret, key))
            .all(|root| state.generated.contains(&digest(root)));
        let request = secret.annotations().get(ROTATE_ROOT).map(String::as_str);
        let next = secret_text(secret, NEXT_ROOT_FILE).zip(secret_text(secret, NEXT_KEY_FILE));
        let next = next.and_then(|(root, key)| Authority::from_pem(root, key).ok());
        Self {
            trust,
            settings,
            now_ms,
            phase: Phase::of(secret),
            is_generated,
            new_request: request.filter(|_| request != state.request.as_deref()),
            is_next_usable: next
                .is_some_and(|next| (next.not_before_ms()..due_ms(&next)).contains(&now_ms)),
        }
    }

    /// Decides what to do, and records the progress of the current step in `state`.
    fn decide(&self, state: &mut RotationState, blockers: &[Blocker]) -> Decision {
        // A request distrusts every key in the Secret, including that of the next root.
        let needs_next = match self.phase {
            Phase::Single => {
                self.new_request.is_some() || self.now_ms >= due_ms(&self.trust.authority)
            }
            Phase::Next => self.new_request.is_some() || !self.is_next_usable,
            Phase::Previous => false,
        };
        if self.is_generated && needs_next {
            return Decision::AddNext;
        }
        if self.phase == Phase::Single && state.step.is_none() {
            return Decision::Wait(self.idle_status());
        }
        let is_urgent = state.is_requested || self.new_request.is_some();
        let bundle = digest(&self.trust.bundle_pem);
        // A time in the future was recorded by a wrong clock.
        let recorded = state.step.take().filter(|step| {
            step.bundle == bundle && step.published_ms.unwrap_or(step.started_ms) <= self.now_ms
        });
        let first = StepProgress {
            bundle,
            started_ms: self.now_ms,
            published_ms: None,
        };
        let step = state.step.insert(recorded.unwrap_or(first));
        if let Some(status) = self.wait_status(step, blockers, is_urgent) {
            return Decision::Wait(status);
        }
        let ask = |action: &str| {
            let title = self.phase.title();
            Decision::Wait(RootStatus::warning(format!(
                "{title}. It is now safe to {action}."
            )))
        };
        match self.phase {
            Phase::Next if self.is_generated => Decision::Switch,
            Phase::Next => ask("sign with the root in next.crt"),
            Phase::Previous if self.is_generated => Decision::RemovePrevious,
            Phase::Previous => ask("remove previous.crt"),
            Phase::Single => {
                state.step = None;
                state.is_requested = false;
                Decision::Wait(self.idle_status())
            }
        }
    }

    /// Returns what the step waits for, or `None` if it is complete.
    fn wait_status(
        &self,
        step: &mut StepProgress,
        blockers: &[Blocker],
        is_urgent: bool,
    ) -> Option<RootStatus> {
        let pki = self.settings.pki;
        let title = self.phase.title();
        let to_ms = |seconds: u32| u64::from(seconds) * 1000;
        // After a certificate's lifetime, its holder has either renewed it or lost access anyway. A
        // request waits only for token holders, because all others follow the trust bundle.
        let (client_ms, replica_ms) = if is_urgent {
            (
                to_ms(pki.user_lifetime_seconds),
                to_ms(pki.user_lifetime_seconds),
            )
        } else {
            (
                to_ms(pki.client_lifetime_seconds_max()),
                to_ms(pki.writer_lifetime_seconds),
            )
        };
        // Waiting beyond the end of the signing root would cut off everything.
        let end_ms = signing_end_ms(&self.trust.authority);
        let latest_ms = end_ms.saturating_sub(2 * client_ms);
        let deadline_ms = |blocker: &Blocker| match (blocker, self.phase) {
            // The last step delays nothing, so it reports its blockers for as long as they last.
            (_, Phase::Single) => u64::MAX,
            // The API server already trusts the new root.
            (Blocker::Webhook, Phase::Previous) => 0,
            (Blocker::Webhook, Phase::Next) => latest_ms,
            // Tenants control these, and must not be able to keep a root in use.
            (Blocker::Secret(_) | Blocker::Replica(_) | Blocker::ConfigMap(_), _) => {
                step.started_ms.saturating_add(replica_ms).min(latest_ms)
            }
        };
        let mut waiting: Vec<&Blocker> = blockers
            .iter()
            .filter(|blocker| self.now_ms < deadline_ms(blocker))
            .collect();
        waiting.sort_unstable();
        if let Some(&first) = waiting.first() {
            let names = describe(&waiting);
            let is_pinned = *first == Blocker::Webhook && !self.settings.writes_webhook_bundle;
            let end = if is_pinned {
                "; update the chart value injector.caBundle".to_owned()
            } else if self.phase == Phase::Single {
                String::new()
            } else {
                format!(
                    ", until {} at the latest",
                    Timestamp {
                        ms: deadline_ms(first)
                    }
                )
            };
            let message = format!("{title}. Waiting for {names}{end}.");
            return Some(RootStatus {
                message,
                is_warning: is_pinned,
            });
        }
        let published_ms = *step.published_ms.get_or_insert(self.now_ms);
        let wait_ms = client_ms.min(end_ms.saturating_sub(published_ms) / 2);
        let until = Timestamp {
            ms: published_ms.saturating_add(wait_ms),
        };
        if self.phase == Phase::Single || self.now_ms >= until.ms {
            return None;
        }
        let next = if self.phase == Phase::Next {
            "Next, step 2 signs with the new root. The old root stays trusted until step 3."
        } else {
            "Next, step 3 removes the old root, which stays trusted until then."
        };
        let message = format!("{title}. Waiting for clients until {until}. {next}");
        let mut overdue: Vec<&Blocker> = blockers.iter().collect();
        overdue.retain(|blocker| **blocker != Blocker::Webhook || self.phase == Phase::Next);
        overdue.sort_unstable();
        Some(if overdue.is_empty() {
            RootStatus::normal(message)
        } else {
            RootStatus::warning(format!(
                "{message} No longer waiting for {}.",
                describe(&overdue)
            ))
        })
    }

    fn idle_status(&self) -> RootStatus {
        let root = &self.trust.authority;
        if self.is_generated {
            let due = Timestamp { ms: due_ms(root) };
            return RootStatus::normal(format!("Idle. The next rotation starts at {due}."));
        }
        let expiry = Timestamp {
            ms: root.not_after_ms(),
        };
        let message = format!(
            "Idle. The operator did not generate this root, and never replaces it; rotate it \
             manually before {expiry}."
        );
        match self.new_request {
            Some(_) => RootStatus::warning(format!("{message} {ROTATE_ROOT} starts nothing.")),
            None => RootStatus::normal(message),
        }
    }

    /// The number of days changes the status, and so repeats the warning daily.
    fn warn_of_expiry(&self, status: RootStatus) -> RootStatus {
        let left_ms = self
            .trust
            .authority
            .not_after_ms()
            .saturating_sub(self.now_ms);
        if self.is_generated || left_ms >= EXPIRY_WARNING_MS {
            return status;
        }
        let days = left_ms / DAY_MS;
        RootStatus::warning(format!(
            "{} The root expires in {days} days.",
            status.message
        ))
    }
}

fn describe(blockers: &[&Blocker]) -> String {
    let names: Vec<_> = blockers
        .iter()
        .take(BLOCKERS_NAMED_MAX)
        .map(ToString::to_string)
        .collect();
    match blockers.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

#[cfg(test)]
mod tests;
