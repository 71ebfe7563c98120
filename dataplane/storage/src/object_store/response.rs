//! [`ResponseCode`] is the part of a store's error response that anyone may see.

use std::fmt;

/// The maximum length of an error code in bytes.
const CODE_LEN_MAX: usize = 64;

/// The HTTP status and the error code of a response, such as `403 InvalidObjectState`. It names no
/// bucket, credentials or signature, so the Writer can pass it on to its clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResponseCode {
    status: u16,
    code: Option<String>,
}

impl ResponseCode {
    /// Ignores a `code` that is not a single word, because stores echo signatures in their text.
    #[must_use]
    pub fn new(status: u16, code: Option<&str>) -> Self {
        Self {
            status,
            code: code.filter(|code| is_error_code(code)).map(str::to_owned),
        }
    }

    pub(crate) fn code(&self) -> Option<&str> {
        self.code.as_deref()
    }

    /// Returns the cause and its fix if the code says that the state of the object forbids the
    /// request. Such a code means the same with any credentials and with a signed URL.
    pub(crate) fn object_advice(&self) -> Option<&'static str> {
        Some(match self.code()? {
            "InvalidObjectState" | "BlobArchived" => {
                "the object is archived; restore it, and exclude the prefix from the lifecycle rule"
            }
            "BlobBeingRehydrated" => "the object is being restored; wait until that has finished",
            "BlobImmutableDueToPolicy"
            | "BlobImmutableDueToLegalHold"
            | "RetentionPolicyNotMet"
            | "retentionPolicyNotMet"
            | "ObjectUnderActiveHold"
            | "objectUnderActiveHold" => {
                "a retention policy or hold forbids replacing and deleting objects; remove it, or \
                 move to a bucket without one"
            }
            "LeaseIdMissing" => "the object has a lease; break the lease",
            _ => return None,
        })
    }

    /// Returns the status and the code, followed by the cause and its fix if the code alone tells
    /// them.
    #[must_use]
    pub fn explain(&self) -> String {
        self.object_advice()
            .map_or_else(|| self.to_string(), |advice| format!("{self}: {advice}"))
    }
}

impl fmt::Display for ResponseCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.code {
            Some(code) => write!(f, "{} {code}", self.status),
            None => write!(f, "{}", self.status),
        }
    }
}

/// Returns whether `text` has the form of an error code.
pub(super) fn is_error_code(text: &str) -> bool {
    (1..=CODE_LEN_MAX).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_word_is_shown_as_a_code() {
        let explain = |code: &str| ResponseCode::new(403, Some(code)).explain();
        let longest = "a".repeat(CODE_LEN_MAX);
        assert_eq!(explain(&longest), format!("403 {longest}"));
        assert_eq!(
            explain("KMS.DisabledException"),
            "403 KMS.DisabledException"
        );
        for text in [
            format!("{longest}a").as_str(),
            "",
            "two words",
            "Signature=a",
            "<b>",
        ] {
            assert_eq!(explain(text), "403", "{text}");
        }
    }
}
