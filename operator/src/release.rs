//! The check with which `helm install` and `helm upgrade` end. It fails if the operator refuses
//! the chart's values, and succeeds once the default Writer has its key.
//!
//! It does not wait for the Writer to be ready, so that an upgrade also works during an outage, and
//! an installation can precede the approval of a recovery.

use std::time::Duration;

use futures::future::LocalBoxFuture;
use kube::Api;
use pyramid_crds::Writer;
use pyramid_crds::condition::{find, reasons, types};
use pyramid_runtime::text::error_chain;
use tokio::time::{Instant, sleep};

use crate::kubernetes;
use crate::run::Config;
use crate::settings::{self, Settings};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a refusal must last. It may name a Secret that is about to be created.
const REFUSAL_DELAY: Duration = Duration::from_secs(60);

/// The condition reasons that mean that the spec of a Writer cannot be applied.
const REFUSALS: [&str; 8] = [
    reasons::CREDENTIALS_MISSING,
    reasons::FOREIGN_CHILD,
    reasons::INPUT_MISSING,
    reasons::INVALID_SPEC,
    reasons::KEY_LOST,
    reasons::KEY_MISMATCH,
    reasons::REFUSED_BY_API_SERVER,
    reasons::SERVICE_ACCOUNT_NOT_ALLOWED,
];

/// The reason why a release is not accepted.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The operator would not start with these settings.
    #[error("the operator refuses the chart values")]
    Settings(#[source] settings::Error),
    /// The check needs a Pod service account or a kubeconfig.
    #[error("configure the Kubernetes client")]
    Client(#[source] kube::Error),
    /// The operator cannot apply the Writer's spec. Holds the reason and message of its condition.
    #[error("the operator refuses defaultWriter.spec: {0}")]
    Refused(String),
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Accepted,
    Pending(String),
    Refused(String),
}

/// Checks the settings, and then waits until the operator has accepted the Writer with this name in
/// its namespace. The caller limits the time.
///
/// # Errors
///
/// Fails if the settings or the Writer are refused.
pub fn check<'a>(
    config: &'a Config,
    writer: Option<&'a str>,
) -> LocalBoxFuture<'a, Result<(), Error>> {
    Box::pin(async move {
        let settings = Settings::read(&config.settings).map_err(Error::Settings)?;
        let Some(name) = writer else { return Ok(()) };
        let client = kubernetes::connect().await.map_err(Error::Client)?;
        let api = Api::<Writer>::namespaced(client, &config.namespace);
        wait(async || match api.get(name).await {
            Ok(writer) => judge(&writer, settings.checksum.as_deref()),
            Err(error) => Verdict::Pending(error_chain(&error)),
        })
        .await
    })
}

async fn wait(mut poll: impl AsyncFnMut() -> Verdict) -> Result<(), Error> {
    let mut refused_since = None;
    let mut logged = String::new();
    loop {
        let cause = match poll().await {
            Verdict::Accepted => return Ok(()),
            Verdict::Pending(cause) => {
                refused_since = None;
                cause
            }
            Verdict::Refused(cause) => {
                let since: Instant = *refused_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= REFUSAL_DELAY {
                    return Err(Error::Refused(cause));
                }
                cause
            }
        };
        if cause != logged {
            tracing::info!(cause, "waiting for the default Writer");
            logged = cause;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Only a status for the chart values of `checksum` counts. New values do not change the Writer's
/// generation, and the previous operator leads for a while.
fn judge(writer: &Writer, checksum: Option<&str>) -> Verdict {
    let status = writer.status.as_ref().filter(|status| {
        status.observed_generation == writer.metadata.generation
            && status.observed_settings.as_deref() == checksum
    });
    let Some(status) = status else {
        let cause = "no operator of this release has reconciled it; check their Pods";
        return Verdict::Pending(cause.to_owned());
    };
    let has_key = find(&status.conditions, types::KEY_BACKED_UP).is_some();
    // A stalled Writer gets no key, however long the check waits.
    let stall = find(&status.conditions, types::STALLED).filter(|_| !has_key);
    match status
        .conditions
        .iter()
        .find(|it| REFUSALS.contains(&it.reason.as_str()))
        .or(stall)
    {
        Some(refusal) => Verdict::Refused(format!("{}: {}", refusal.reason, refusal.message)),
        None if has_key => Verdict::Accepted,
        None => Verdict::Pending("its key does not exist; see its conditions".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Judges generation 2 of a Writer with conditions of these types and reasons.
    fn verdict(observed: i64, conditions: &[(&str, &str)]) -> Verdict {
        judge(&writer(observed, conditions), Some("current"))
    }

    fn writer(observed: i64, conditions: &[(&str, &str)]) -> Writer {
        let condition = |(r#type, reason): &(&str, &str)| {
            json!({"type": r#type, "status": "False", "reason": reason, "message": "why",
                "lastTransitionTime": "2030-01-01T00:00:00Z"})
        };
        let conditions: Vec<Value> = conditions.iter().map(condition).collect();
        let writer = json!({
            "metadata": {"name": "default", "generation": 2},
            "spec": {"objectStore": {"bucket": "abc"}},
            "status": {
                "observedGeneration": observed, "observedSettings": "current",
                "conditions": conditions,
            },
        });
        serde_json::from_value(writer).unwrap()
    }

    #[test]
    fn writer_needs_its_key_and_an_applied_spec() {
        let key = ("KeyBackedUp", "BackupUnconfirmed");
        let outage = ("Ready", "QuorumLost");
        let refusal = ("Ready", "RefusedByAPIServer");
        assert_eq!(verdict(2, &[key, outage]), Verdict::Accepted);
        assert_eq!(
            verdict(2, &[key, refusal]),
            Verdict::Refused("RefusedByAPIServer: why".into())
        );
        for pending in [
            verdict(2, &[outage]),
            verdict(1, &[key]),
            verdict(1, &[refusal]),
        ] {
            assert!(matches!(pending, Verdict::Pending(_)), "{pending:?}");
        }
    }

    #[test]
    fn status_of_the_previous_operator_decides_nothing() {
        for condition in [
            ("KeyBackedUp", "AsExpected"),
            ("Ready", "RefusedByAPIServer"),
        ] {
            let pending = judge(&writer(2, &[condition]), Some("next"));
            assert!(matches!(pending, Verdict::Pending(_)), "{pending:?}");
        }
    }

    #[test]
    fn stall_is_a_refusal_only_without_a_key() {
        let key = ("KeyBackedUp", "BackupUnconfirmed");
        let stall = ("Stalled", "ForeignVolume");
        assert_eq!(
            verdict(2, &[stall]),
            Verdict::Refused("ForeignVolume: why".into())
        );
        assert_eq!(verdict(2, &[key, stall]), Verdict::Accepted);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_refusal_fails() {
        // There is one poll per second, and the refusals start after a long wait.
        for (refusals, is_accepted) in [(60, true), (61, false)] {
            let pending = (0..600).map(|_| Verdict::Pending(String::new()));
            let mut verdicts =
                pending.chain((0..refusals).map(|_| Verdict::Refused(String::new())));
            let result = wait(async || verdicts.next().unwrap_or(Verdict::Accepted)).await;
            assert_eq!(result.is_ok(), is_accepted, "{refusals}");
        }
    }
}
