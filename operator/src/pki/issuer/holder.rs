//! Identifies the holder of a token, from its claims and from the API server's token review.

use std::collections::BTreeMap;
use std::slice;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use k8s_openapi::api::authentication::v1::{TokenReviewStatus, UserInfo};
use k8s_openapi::api::core::v1::Pod;
use pyramid_crds::annotation;
use pyramid_protocol::bootstrap::ISSUER_AUDIENCE;
use serde::Deserialize;
use serde_json::Value;

use super::error::Error;
use crate::kubernetes::is_namespace_name;
use crate::metrics::IssueOutcome;

/// The prefix of service account user names.
pub(super) const ACCOUNT_PREFIX: &str = "system:serviceaccount:";
const POD_NAME: &str = "authentication.kubernetes.io/pod-name";
const POD_UID: &str = "authentication.kubernetes.io/pod-uid";

/// A service account and the Pod that its token is bound to, if any.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TokenHolder {
    pub(super) namespace: String,
    pub(super) account: String,
    pub(super) pod: Option<BoundPod>,
}

/// The Pod that a token is bound to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BoundPod {
    pub(super) name: String,
    pub(super) uid: String,
}

/// The kind of certificate to issue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CertificateGrant {
    /// The certificate for a Pod that requests a pusher.
    Pod,
    /// The short-lived certificate for any other authorized holder.
    Unbound,
}

impl TokenHolder {
    /// Extracts the holder from the result of a token review.
    pub(super) fn read(status: TokenReviewStatus) -> Result<Self, Error> {
        let TokenReviewStatus {
            audiences,
            authenticated,
            error,
            user,
        } = status;
        let refused = |reason: &str| Error::Token {
            reason: reason.to_owned(),
            outcome: classify_token_error(reason),
        };
        // `authenticated` is omitted when the review fails.
        if authenticated != Some(true) {
            return Err(refused(
                error
                    .as_deref()
                    .unwrap_or("the API server does not recognize the token"),
            ));
        }
        // An API server without audience support omits the field and has not checked the audience.
        if !audiences.is_some_and(|audiences| audiences.iter().any(|it| it == ISSUER_AUDIENCE)) {
            return Err(refused("it is for another audience"));
        }
        let UserInfo {
            username, extra, ..
        } = user.unwrap_or_default();
        let username = username.unwrap_or_default();
        let (namespace, account) = username
            .strip_prefix(ACCOUNT_PREFIX)
            .and_then(|rest| rest.split_once(':'))
            .ok_or_else(|| refused("the token does not belong to a service account"))?;
        let extra = extra.unwrap_or_default();
        let pod = match (
            single_value(&extra, POD_NAME),
            single_value(&extra, POD_UID),
        ) {
            (Some(name), Some(uid)) => Some(BoundPod { name, uid }),
            (None, None) => None,
            (Some(_), None) | (None, Some(_)) => {
                return Err(refused("the token's pod binding is incomplete"));
            }
        };
        Ok(Self {
            namespace: namespace.to_owned(),
            account: account.to_owned(),
            pod,
        })
    }

    /// Returns the key for rate limiting.
    pub(super) fn key(&self) -> String {
        match &self.pod {
            Some(pod) => pod.uid.clone(),
            None => format!("{}/{}", self.namespace, self.account),
        }
    }
}

/// Classifies a token error by its message, because the API server has no error codes for this.
fn classify_token_error(reason: &str) -> IssueOutcome {
    let words = [
        ("audience", IssueOutcome::OtherAudience),
        ("expired", IssueOutcome::ExpiredToken),
        // The Pod was deleted.
        ("invalidated", IssueOutcome::InvalidatedToken),
        // The service account was deleted.
        ("not found", IssueOutcome::InvalidatedToken),
        // The Pod or the service account was recreated under the same name.
        ("does not match", IssueOutcome::InvalidatedToken),
    ];
    let found = words.into_iter().find(|(word, _)| reason.contains(word));
    found.map_or(IssueOutcome::BadToken, |(_, issue)| issue)
}

/// Returns the value of a single-element list.
fn single_value(extra: &BTreeMap<String, Vec<String>>, key: &str) -> Option<String> {
    extra.get(key)?.first().cloned()
}

/// Returns the grant that the holder's Pod justifies, or `None` if an access list has to decide.
pub(super) fn grant(
    holder: &TokenHolder,
    found: Option<&Pod>,
) -> Result<Option<CertificateGrant>, Error> {
    let Some(bound) = &holder.pod else {
        return Ok(None);
    };
    let names = || (holder.namespace.clone(), bound.name.clone());
    // A Pod with the same name may be a different one, for example in a StatefulSet.
    let is_replaced = found.is_some_and(|pod| pod.metadata.uid.as_ref() != Some(&bound.uid));
    let found = found.filter(|pod| pod.metadata.uid.as_ref() == Some(&bound.uid));
    let Some(pod) = found else {
        let (namespace, pod) = names();
        return Err(Error::PodGone {
            namespace,
            pod,
            is_replaced,
        });
    };
    // A terminating Pod is still running and may need to renew, unlike a finished Pod.
    let phase = pod
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    if matches!(phase, Some("Succeeded" | "Failed")) {
        let (namespace, pod) = names();
        return Err(Error::PodFinished { namespace, pod });
    }
    let annotations = pod.metadata.annotations.as_ref();
    let is_annotated = annotation::PUSHER_REQUESTS
        .iter()
        .any(|name| annotations.is_some_and(|annotations| annotations.contains_key(*name)));
    Ok(is_annotated.then_some(CertificateGrant::Pod))
}

/// The tolerated clock skew between the operator and the API server. Within this margin, the API
/// server decides whether a token has expired.
const CLOCK_SKEW_SECONDS: u64 = 300;

#[derive(Deserialize)]
struct TokenClaims {
    /// A string or a list of strings.
    #[serde(default)]
    aud: Value,
    /// The expiry in seconds since the Unix epoch.
    exp: Option<u64>,
    /// The subject, in the form `system:serviceaccount:<namespace>:<name>`.
    #[serde(default)]
    sub: String,
}

/// Refuses a token that the API server would certainly refuse, and returns the token's namespace.
///
/// The claims are unverified, so they never grant anything. They only avoid pointless reviews and
/// identify the namespace whose UID is read before the review. The token's issuer is not checked,
/// because a cluster that changes its issuer accepts two for a while.
pub(super) fn precheck_token(token: &str, now_ms: u64) -> Result<String, Error> {
    let refused = |reason: &str, outcome| {
        Err(Error::Token {
            reason: reason.to_owned(),
            outcome,
        })
    };
    let other = "it is not a service account token";
    let Some(TokenClaims { aud, exp, sub }) = decode_claims(token) else {
        return refused(other, IssueOutcome::BadToken);
    };
    let audiences = aud.as_array().map_or(slice::from_ref(&aud), Vec::as_slice);
    if !audiences.iter().any(|audience| audience == ISSUER_AUDIENCE) {
        return refused("it is for another audience", IssueOutcome::OtherAudience);
    }
    if exp.is_some_and(|exp| exp.saturating_add(CLOCK_SKEW_SECONDS) < now_ms / 1000) {
        return refused("it has expired", IssueOutcome::ExpiredToken);
    }
    let account = sub
        .strip_prefix(ACCOUNT_PREFIX)
        .and_then(|rest| rest.split_once(':'));
    match account {
        // The namespace becomes part of a request path.
        Some((namespace, _name)) if is_namespace_name(namespace) => Ok(namespace.to_owned()),
        Some(_) | None => refused(other, IssueOutcome::BadToken),
    }
}

/// Decodes the payload of a JSON Web Token.
fn decode_claims(token: &str) -> Option<TokenClaims> {
    let mut parts = token.split('.');
    let _header = parts.next()?;
    let claims = parts.next()?;
    let _signature = parts.next()?;
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(claims).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PodStatus;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
    use serde_json::json;

    use super::*;

    fn status() -> TokenReviewStatus {
        let extra = [(POD_NAME, "web-0"), (POD_UID, "uid-1")];
        TokenReviewStatus {
            audiences: Some(vec![ISSUER_AUDIENCE.to_owned()]),
            authenticated: Some(true),
            error: None,
            user: Some(UserInfo {
                username: Some("system:serviceaccount:shop:web".to_owned()),
                extra: Some(
                    extra
                        .map(|(key, value)| (key.to_owned(), vec![value.to_owned()]))
                        .into(),
                ),
                ..UserInfo::default()
            }),
        }
    }

    fn holder() -> TokenHolder {
        TokenHolder {
            namespace: "shop".to_owned(),
            account: "web".to_owned(),
            pod: Some(BoundPod {
                name: "web-0".to_owned(),
                uid: "uid-1".to_owned(),
            }),
        }
    }

    fn read_with(change: impl FnOnce(&mut TokenReviewStatus)) -> Result<TokenHolder, String> {
        let mut status = status();
        change(&mut status);
        TokenHolder::read(status).map_err(|error| error.to_string())
    }

    fn user_extra(status: &mut TokenReviewStatus) -> &mut BTreeMap<String, Vec<String>> {
        status.user.as_mut().unwrap().extra.as_mut().unwrap()
    }

    #[test]
    fn bound_token_identifies_account_and_pod() {
        assert_eq!(read_with(|_| {}), Ok(holder()));
        assert_eq!(holder().key(), "uid-1");
    }

    #[test]
    fn unbound_token_identifies_the_account() {
        let unbound = TokenHolder {
            pod: None,
            ..holder()
        };
        assert_eq!(unbound.key(), "shop/web");
        assert_eq!(read_with(|status| user_extra(status).clear()), Ok(unbound));
    }

    #[test]
    fn failed_review_is_refused_with_its_reason() {
        type StatusMutation = fn(&mut TokenReviewStatus);
        let changes: [(StatusMutation, &str); 7] = [
            (
                |it| it.authenticated = None,
                "the API server does not recognize the token",
            ),
            (
                |it| it.authenticated = Some(false),
                "the API server does not recognize the token",
            ),
            (
                |it| {
                    it.authenticated = None;
                    it.error = Some("token audiences [a] is invalid".to_owned());
                },
                "token audiences [a] is invalid",
            ),
            (|it| it.audiences = None, "it is for another audience"),
            (
                |it| it.audiences = Some(vec!["api".to_owned()]),
                "it is for another audience",
            ),
            (
                |it| it.user.as_mut().unwrap().username = Some("kubernetes-admin".to_owned()),
                "the token does not belong to a service account",
            ),
            (
                |it| {
                    user_extra(it).remove(POD_UID);
                },
                "the token's pod binding is incomplete",
            ),
        ];
        for (change, reason) in changes {
            let text = read_with(change).unwrap_err();
            assert!(
                text.starts_with(&format!("invalid token: {reason}; use")),
                "{text}"
            );
        }
    }

    #[test]
    fn token_and_pod_errors_have_distinct_outcomes() {
        for (message, issue) in [
            (
                "token audiences [\"a\"] is invalid for the target audiences [\"b\"]",
                IssueOutcome::OtherAudience,
            ),
            (
                "service account token has expired",
                IssueOutcome::ExpiredToken,
            ),
            (
                "service account token has been invalidated",
                IssueOutcome::InvalidatedToken,
            ),
            (
                "serviceaccounts \"web\" not found",
                IssueOutcome::InvalidatedToken,
            ),
            (
                "service account UID (u-2) does not match claim (u-1)",
                IssueOutcome::InvalidatedToken,
            ),
            (
                "pod UID (u-2) does not match service account pod ref claim (u-1)",
                IssueOutcome::InvalidatedToken,
            ),
            (
                "service account token is not valid yet",
                IssueOutcome::BadToken,
            ),
            (
                "go-jose/go-jose: error in cryptographic primitive",
                IssueOutcome::BadToken,
            ),
            ("invalid bearer token", IssueOutcome::BadToken),
        ] {
            let mut status = status();
            status.authenticated = None;
            status.error = Some(format!("[invalid bearer token, {message}]"));
            assert_eq!(
                TokenHolder::read(status).unwrap_err().result(),
                issue,
                "{message}"
            );
        }
        let gone = |found: Option<&Pod>| grant(&holder(), found).unwrap_err().result();
        let mut replaced = pod(&[annotation::APPEND]);
        replaced.metadata.uid = Some("uid-2".to_owned());
        assert_eq!(
            (gone(None), gone(Some(&replaced))),
            (IssueOutcome::PodGone, IssueOutcome::PodReplaced)
        );
    }

    fn pod(annotations: &[&str]) -> Pod {
        let annotations = annotations
            .iter()
            .map(|name| ((*name).to_owned(), "a".to_owned()));
        let metadata = ObjectMeta {
            uid: Some("uid-1".to_owned()),
            annotations: Some(annotations.collect()),
            ..ObjectMeta::default()
        };
        let status = Some(PodStatus {
            phase: Some("Running".to_owned()),
            ..PodStatus::default()
        });
        Pod {
            metadata,
            status,
            ..Pod::default()
        }
    }

    fn grant_for(pod: Option<&Pod>) -> Result<Option<CertificateGrant>, String> {
        grant(&holder(), pod).map_err(|error| error.to_string())
    }

    #[test]
    fn annotated_pod_is_granted_a_certificate() {
        for name in [
            "pyramid.dev/subscriptions",
            "pyramid.dev/append",
            "pyramid.dev/kafka",
            "pyramid.dev/outbox",
        ] {
            assert_eq!(
                grant_for(Some(&pod(&[name]))),
                Ok(Some(CertificateGrant::Pod)),
                "{name}"
            );
        }
        for names in [&[][..], &["pyramid.dev/readiness"]] {
            assert_eq!(grant_for(Some(&pod(names))), Ok(None), "{names:?}");
        }
        let unbound = TokenHolder {
            pod: None,
            ..holder()
        };
        assert!(matches!(grant(&unbound, None), Ok(None)));
    }

    #[test]
    fn deleted_pod_is_refused() {
        let gone =
            Err("the pod shop/web-0 that this token is bound to no longer exists".to_owned());
        let mut replaced = pod(&[annotation::APPEND]);
        assert_eq!(grant_for(Some(&replaced)), Ok(Some(CertificateGrant::Pod)));
        replaced.metadata.uid = Some("uid-2".to_owned());
        assert_eq!(grant_for(Some(&replaced)), gone);
        assert_eq!(grant_for(None), gone);
    }

    #[test]
    fn finished_pod_is_refused_but_terminating_pod_is_not() {
        let in_phase = |phase: &str| {
            let mut pod = pod(&[annotation::APPEND]);
            pod.status.as_mut().unwrap().phase = Some(phase.to_owned());
            grant_for(Some(&pod))
        };
        let finished =
            Err("the pod shop/web-0 that this token is bound to has finished".to_owned());
        assert_eq!(in_phase("Succeeded"), finished);
        assert_eq!(in_phase("Failed"), finished);
        assert_eq!(in_phase("Pending"), Ok(Some(CertificateGrant::Pod)));
        let mut terminating = pod(&[annotation::APPEND]);
        terminating.metadata.deletion_timestamp = Some(Time(jiff::Timestamp::UNIX_EPOCH));
        assert_eq!(
            grant_for(Some(&terminating)),
            Ok(Some(CertificateGrant::Pod))
        );
    }

    /// Checks a token for the service account `shop/web` with these additional claims.
    fn check_claims(claims: &Value, now_seconds: u64) -> Result<(), IssueOutcome> {
        let mut claims = claims.clone();
        claims["sub"] = json!("system:serviceaccount:shop:web");
        let claims = URL_SAFE_NO_PAD.encode(claims.to_string());
        let checked = precheck_token(&format!("e30.{claims}.c2ln"), now_seconds * 1000);
        checked
            .map(|namespace| assert_eq!(namespace, "shop"))
            .map_err(|error| error.result())
    }

    #[test]
    fn token_of_a_regular_user_is_refused() {
        let claims = json!({"aud": ISSUER_AUDIENCE, "sub": "kubernetes-admin"});
        let claims = URL_SAFE_NO_PAD.encode(claims.to_string());
        let error = precheck_token(&format!("e30.{claims}.c2ln"), 0).unwrap_err();
        assert_eq!(error.result(), IssueOutcome::BadToken);
    }

    #[test]
    fn wrong_audience_is_refused_without_review() {
        for (audience, expected) in [
            (json!("pyramid-issuer"), Ok(())),
            (json!(["api", "pyramid-issuer"]), Ok(())),
            (json!("api"), Err(IssueOutcome::OtherAudience)),
            (json!([]), Err(IssueOutcome::OtherAudience)),
            (json!(null), Err(IssueOutcome::OtherAudience)),
        ] {
            assert_eq!(
                check_claims(&json!({"aud": audience}), 0),
                expected,
                "{audience}"
            );
        }
        assert_eq!(
            check_claims(&json!({}), 0),
            Err(IssueOutcome::OtherAudience)
        );
    }

    #[test]
    fn long_expired_token_is_refused_without_review() {
        let claims = json!({"aud": [ISSUER_AUDIENCE], "exp": 1000, "iss": "any"});
        assert_eq!(check_claims(&claims, 1300), Ok(()));
        assert_eq!(check_claims(&claims, 1301), Err(IssueOutcome::ExpiredToken));
    }

    #[test]
    fn malformed_token_is_refused() {
        for token in [
            "",
            "junk",
            "a.b",
            "a.!.c",
            "a.e30",
            "e30.W10.c2ln",
            "e30.e.c2ln",
        ] {
            assert_eq!(
                precheck_token(token, 0).unwrap_err().result(),
                IssueOutcome::BadToken,
                "{token}"
            );
        }
    }

    #[test]
    fn namespace_that_is_a_path_is_refused() {
        for namespace in [
            "pyramid-system/secrets/pyramid-ca",
            "shop/pods?watch=true",
            "..",
            "",
        ] {
            let claims =
                json!({"aud": ISSUER_AUDIENCE, "sub": format!("{ACCOUNT_PREFIX}{namespace}:a")});
            let token = format!("e30.{}.c2ln", URL_SAFE_NO_PAD.encode(claims.to_string()));
            let error = precheck_token(&token, 0).unwrap_err();
            assert_eq!(error.result(), IssueOutcome::BadToken, "{namespace}");
        }
    }
}
