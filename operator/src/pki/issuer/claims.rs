//! What a token says about itself, read before the API server is asked.
//!
//! Nothing of it is proved, so it never helps a caller. It saves questions whose answer is known, and names the
//! namespace whose uid is read before the token is reviewed.
//! Who has issued the token is not compared: a cluster that changes its issuer accepts two for a while.

use std::slice;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use pyramid_protocol::bootstrap::ISSUER_AUDIENCE;
use serde::Deserialize;
use serde_json::Value;

use super::Error;
use super::holder::ACCOUNT_PREFIX;
use crate::metrics::Issue;

/// The clocks of operator and API server may differ by this much; closer to the end of a token the API
/// server decides. Unit: seconds.
const CLOCK_SKEW_SECONDS: u64 = 300;

#[derive(Deserialize)]
struct Claims {
    /// A text, or a list of them.
    #[serde(default)]
    aud: Value,
    /// Unit: seconds since 1970.
    exp: Option<u64>,
    /// `system:serviceaccount:<namespace>:<name>`.
    #[serde(default)]
    sub: String,
}

/// Refuses a token that the API server would refuse. Returns the namespace of its service account.
pub(super) fn check(token: &str, now_ms: u64) -> Result<String, Error> {
    let refused = |why: &str, flaw| Err(Error::Token { why: why.to_owned(), flaw });
    let other = "it is not a token of a service account";
    let Some(Claims { aud, exp, sub }) = read(token) else {
        return refused(other, Issue::BadToken);
    };
    let audiences = aud.as_array().map_or(slice::from_ref(&aud), Vec::as_slice);
    if !audiences.iter().any(|audience| audience == ISSUER_AUDIENCE) {
        return refused("it is for another audience", Issue::OtherAudience);
    }
    if exp.is_some_and(|exp| exp.saturating_add(CLOCK_SKEW_SECONDS) < now_ms / 1000) {
        return refused("it has expired", Issue::ExpiredToken);
    }
    let account = sub.strip_prefix(ACCOUNT_PREFIX).and_then(|rest| rest.split_once(':'));
    account.map_or_else(
        || refused(other, Issue::BadToken),
        |(namespace, _name)| Ok(namespace.to_owned()),
    )
}

/// The second of the three parts of a JSON Web Token.
fn read(token: &str) -> Option<Claims> {
    let mut parts = token.split('.');
    let (_header, claims, _signature) = (parts.next()?, parts.next()?, parts.next()?);
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(claims).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Of a token of the service account shop/web with these other claims.
    fn checked(claims: &Value, now_seconds: u64) -> Result<(), Issue> {
        let mut claims = claims.clone();
        claims["sub"] = json!("system:serviceaccount:shop:web");
        let claims = URL_SAFE_NO_PAD.encode(claims.to_string());
        let checked = check(&format!("e30.{claims}.c2ln"), now_seconds * 1000);
        checked.map(|namespace| assert_eq!(namespace, "shop")).map_err(|error| error.result())
    }

    #[test]
    fn a_token_of_another_user_is_refused() {
        let claims = json!({"aud": ISSUER_AUDIENCE, "sub": "kubernetes-admin"});
        let claims = URL_SAFE_NO_PAD.encode(claims.to_string());
        let error = check(&format!("e30.{claims}.c2ln"), 0).unwrap_err();
        assert_eq!(error.result(), Issue::BadToken);
    }

    #[test]
    fn a_token_for_others_is_refused_without_a_question() {
        for (audience, expected) in [
            (json!("pyramid-issuer"), Ok(())),
            (json!(["api", "pyramid-issuer"]), Ok(())),
            (json!("api"), Err(Issue::OtherAudience)),
            (json!([]), Err(Issue::OtherAudience)),
            (json!(null), Err(Issue::OtherAudience)),
        ] {
            assert_eq!(checked(&json!({"aud": audience}), 0), expected, "{audience}");
        }
        assert_eq!(checked(&json!({}), 0), Err(Issue::OtherAudience));
    }

    #[test]
    fn a_token_that_expired_long_ago_is_refused_without_a_question() {
        let claims = json!({"aud": [ISSUER_AUDIENCE], "exp": 1000, "iss": "any"});
        assert_eq!(checked(&claims, 1300), Ok(()));
        assert_eq!(checked(&claims, 1301), Err(Issue::ExpiredToken));
    }

    #[test]
    fn a_text_that_is_no_token_is_refused() {
        for token in ["", "junk", "a.b", "a.!.c", "a.e30", "e30.W10.c2ln", "e30.e.c2ln"] {
            assert_eq!(check(token, 0).unwrap_err().result(), Issue::BadToken, "{token}");
        }
    }
}
