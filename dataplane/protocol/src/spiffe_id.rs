//! [`SpiffeId`], the identity in a certificate, and [`Grantee`], the subject of a permission.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::limits::IDENTITY_BYTES_MAX;

/// The maximum length of a trust domain.
const TRUST_DOMAIN_BYTES_MAX: usize = 255;

const SCHEME: &str = "spiffe://";
const OPERATOR: &str = "/operator";

/// An identity of the form `spiffe://<trust domain>/<path>`.
///
/// As in section 2 of the SPIFFE ID standard, both parts consist of letters, digits, `.`, `-` and
/// `_`, the trust domain is lower case, and path segments are not empty, `.` or `..`. Two
/// identities are therefore equal if and only if their bytes are.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SpiffeId(Arc<str>);

/// The text is not a valid [`SpiffeId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "an identity must have the form spiffe://<trust domain>/<path>, contain only letters, \
     digits, '.', '-' and '_', and be at most {IDENTITY_BYTES_MAX} bytes"
)]
pub struct ParseSpiffeIdError;

impl SpiffeId {
    /// Returns the identity of a trust domain's operator, which may call `Admin`.
    ///
    /// # Errors
    ///
    /// Fails if the trust domain is invalid.
    pub fn operator(trust_domain: &str) -> Result<Self, ParseSpiffeIdError> {
        Self::from_parts([trust_domain], &format!("{SCHEME}{trust_domain}{OPERATOR}"))
    }

    /// Returns the identity shared by all replicas of a Writer.
    ///
    /// # Errors
    ///
    /// Fails if a part contains invalid characters.
    pub fn writer(
        trust_domain: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Self, ParseSpiffeIdError> {
        let parts = [trust_domain, namespace, name];
        Self::from_parts(
            parts,
            &format!("{SCHEME}{trust_domain}/ns/{namespace}/writer/{name}"),
        )
    }

    /// Returns the identity of a service account.
    ///
    /// # Errors
    ///
    /// Fails if a part contains invalid characters.
    pub fn service_account(
        trust_domain: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Self, ParseSpiffeIdError> {
        let parts = [trust_domain, namespace, name];
        Self::from_parts(
            parts,
            &format!("{SCHEME}{trust_domain}/ns/{namespace}/sa/{name}"),
        )
    }

    /// Parses `text` after checking that none of the `parts` it was built from contains a slash.
    fn from_parts<const N: usize>(
        parts: [&str; N],
        text: &str,
    ) -> Result<Self, ParseSpiffeIdError> {
        let has_no_slash = parts.iter().all(|part| !part.contains('/'));
        if has_no_slash {
            text.parse()
        } else {
            Err(ParseSpiffeIdError)
        }
    }

    /// Returns the full URI.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the trust domain.
    #[must_use]
    pub fn trust_domain(&self) -> &str {
        self.parts().0
    }

    /// Returns whether this is the operator of its trust domain.
    #[must_use]
    pub fn is_operator(&self) -> bool {
        self.parts().1 == OPERATOR
    }

    /// Returns whether the path is `/ns/<namespace>/writer/<name>`.
    #[must_use]
    pub fn is_writer(&self) -> bool {
        let path: Vec<&str> = self.parts().1.split('/').collect();
        matches!(*path, ["", "ns", _, "writer", _])
    }

    /// For a service account (`/ns/<namespace>/sa/<name>`), returns the URI up to and including the
    /// last slash. All service accounts of the namespace share this prefix.
    #[must_use]
    pub fn service_accounts_prefix(&self) -> Option<&str> {
        let path: Vec<&str> = self.parts().1.split('/').collect();
        let ["", "ns", _, "sa", name] = *path else {
            return None;
        };
        self.0.strip_suffix(name)
    }

    /// Returns the namespace, if this is a service account.
    #[must_use]
    pub fn service_account_namespace(&self) -> Option<&str> {
        let path: Vec<&str> = self.parts().1.split('/').collect();
        let ["", "ns", namespace, "sa", _] = *path else {
            return None;
        };
        Some(namespace)
    }

    /// Returns the trust domain and the path, including its leading slash.
    fn parts(&self) -> (&str, &str) {
        split(&self.0).unwrap_or_default()
    }
}

fn split(text: &str) -> Option<(&str, &str)> {
    let rest = text.strip_prefix(SCHEME)?;
    rest.split_at_checked(rest.find('/')?)
}

impl FromStr for SpiffeId {
    type Err = ParseSpiffeIdError;

    fn from_str(text: &str) -> Result<Self, ParseSpiffeIdError> {
        let (domain, path) = split(text).ok_or(ParseSpiffeIdError)?;
        let in_domain = |b: u8| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-' | b'_');
        let in_path = |b: u8| in_domain(b) || b.is_ascii_uppercase();
        let is_segment =
            |segment: &str| !matches!(segment, "" | "." | "..") && segment.bytes().all(in_path);
        let is_valid = text.len() <= IDENTITY_BYTES_MAX
            && (1..=TRUST_DOMAIN_BYTES_MAX).contains(&domain.len())
            && domain.bytes().all(in_domain)
            && path.split('/').skip(1).all(is_segment);
        if is_valid {
            Ok(Self(text.into()))
        } else {
            Err(ParseSpiffeIdError)
        }
    }
}

impl fmt::Display for SpiffeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for SpiffeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The wildcard for any service account name. It is only valid as the whole last segment.
const WILDCARD: &str = "*";

/// An entry in a permission list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Grantee {
    /// A single identity.
    Identity(SpiffeId),
    /// Every service account of one namespace: `spiffe://<trust domain>/ns/<namespace>/sa/*`.
    ServiceAccounts {
        /// The entry without its `*`, which is the common prefix of the identities.
        prefix: String,
    },
}

/// The text is not a valid [`Grantee`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{}; use spiffe://<trust domain>/ns/<namespace>/sa/* for all service accounts of a \
     namespace ('*' is not allowed elsewhere)",
    ParseSpiffeIdError
)]
pub struct ParseGranteeError;

impl Grantee {
    /// Returns the wildcard entry for the identity's namespace, if it is a service account.
    #[must_use]
    pub fn service_accounts_of(identity: &SpiffeId) -> Option<String> {
        identity
            .service_accounts_prefix()
            .map(|prefix| format!("{prefix}{WILDCARD}"))
    }

    /// Returns whether an entry of a permission list matches `identity`. An invalid entry matches
    /// nothing.
    #[must_use]
    pub fn covers(text: &str, identity: &SpiffeId) -> bool {
        text == identity.as_str()
            || text
                .strip_suffix(WILDCARD)
                // A list can have 1,024 wildcards, and the exact check allocates.
                .filter(|prefix| identity.as_str().starts_with(prefix))
                .is_some_and(|prefix| identity.service_accounts_prefix() == Some(prefix))
    }
}

impl FromStr for Grantee {
    type Err = ParseGranteeError;

    fn from_str(text: &str) -> Result<Self, ParseGranteeError> {
        let Some(prefix) = text.strip_suffix(WILDCARD) else {
            return text
                .parse()
                .map(Self::Identity)
                .map_err(|_| ParseGranteeError);
        };
        // Replacing the wildcard with any name must yield a service account with the same prefix.
        let one: SpiffeId = format!("{prefix}x")
            .parse()
            .map_err(|_| ParseGranteeError)?;
        if one.service_accounts_prefix() == Some(prefix) {
            Ok(Self::ServiceAccounts {
                prefix: prefix.to_owned(),
            })
        } else {
            Err(ParseGranteeError)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_has_a_trust_domain_and_a_path() {
        let id: SpiffeId = "spiffe://dev-1.local/ns/shop/sa/Web_1".parse().unwrap();
        assert_eq!(
            (id.trust_domain(), id.is_operator()),
            ("dev-1.local", false)
        );
        assert_eq!(
            SpiffeId::service_account("dev-1.local", "shop", "Web_1"),
            Ok(id)
        );
        let operator = SpiffeId::operator("td").unwrap();
        assert_eq!(
            (operator.as_str(), operator.is_operator()),
            ("spiffe://td/operator", true)
        );
        let writer = SpiffeId::writer("td", "a", "b").unwrap();
        assert_eq!(
            (writer.as_str(), writer.is_operator()),
            ("spiffe://td/ns/a/writer/b", false)
        );
    }

    #[test]
    fn is_writer_matches_the_whole_path() {
        let is_writer = |text: &str| text.parse::<SpiffeId>().unwrap().is_writer();
        assert!(is_writer("spiffe://td/ns/a/writer/b"));
        for other in [
            "spiffe://td/ns/a/writer",
            "spiffe://td/ns/a/writer/b/c",
            "spiffe://td/ns/writer/b",
            "spiffe://td/x/ns/a/writer/b",
            "spiffe://td/ns/a/Writer/b",
            "spiffe://td/ns/a/sa/writer",
            "spiffe://td/operator",
        ] {
            assert!(!is_writer(other), "{other}");
        }
    }

    #[test]
    fn service_account_matches_the_whole_path() {
        let prefix = |text: &str| {
            let id: SpiffeId = text.parse().unwrap();
            let namespace = id.service_account_namespace();
            assert_eq!(
                namespace.is_some(),
                id.service_accounts_prefix().is_some(),
                "{text}"
            );
            id.service_accounts_prefix().map(str::to_owned)
        };
        assert_eq!(
            prefix("spiffe://td/ns/a/sa/b"),
            Some("spiffe://td/ns/a/sa/".into())
        );
        assert_eq!(
            prefix("spiffe://td/ns/sa/sa/sa"),
            Some("spiffe://td/ns/sa/sa/".into())
        );
        for other in [
            "spiffe://td/ns/a/sa",
            "spiffe://td/ns/a/sa/b/c",
            "spiffe://td/ns/sa/b",
            "spiffe://td/x/ns/a/sa/b",
            "spiffe://td/ns/a/writer/b",
            "spiffe://td/operator",
        ] {
            assert_eq!(prefix(other), None, "{other}");
        }
    }

    #[test]
    fn ambiguous_identities_are_invalid() {
        for text in [
            "",
            "spiffe://",
            "spiffe://td",
            "spiffe://td/",
            "spiffe:///a",
            "spiffe://TD/a",
            "SPIFFE://td/a",
            "https://td/a",
            "spiffe://td/a/",
            "spiffe://td//a",
            "spiffe://td/a/../b",
            "spiffe://td/./a",
            "spiffe://td/a?b",
            "spiffe://td/a#b",
            "spiffe://td/a%2fb",
            "spiffe://user@td/a",
            "spiffe://td:1/a",
            "spiffe://td/\u{e4}",
            "spiffe://td/a\0",
            "spiffe://td/a b",
        ] {
            assert_eq!(
                text.parse::<SpiffeId>(),
                Err(ParseSpiffeIdError),
                "{text:?}"
            );
        }
        assert!(SpiffeId::service_account("td", "a/../b", "c").is_err());
    }

    #[test]
    fn identity_parts_must_not_contain_slashes() {
        assert!(SpiffeId::operator("td").is_ok());
        assert!(SpiffeId::operator("td/a").is_err());
        for [domain, namespace, name] in
            [["td/a", "b", "c"], ["td", "a/b", "c"], ["td", "a", "b/c"]]
        {
            assert!(SpiffeId::writer(domain, namespace, name).is_err());
            assert!(SpiffeId::service_account(domain, namespace, name).is_err());
        }
        assert!(SpiffeId::writer("td", "a", "b").is_ok());
        assert!(SpiffeId::service_account("td", "a", "b").is_ok());
    }

    #[test]
    fn identity_and_trust_domain_lengths_are_limited() {
        let path = |len: usize| format!("spiffe://td/{}", "a".repeat(len - 12));
        assert!(path(IDENTITY_BYTES_MAX).parse::<SpiffeId>().is_ok());
        assert!(path(IDENTITY_BYTES_MAX + 1).parse::<SpiffeId>().is_err());
        let domain = |len: usize| format!("spiffe://{}/a", "a".repeat(len));
        assert!(domain(TRUST_DOMAIN_BYTES_MAX).parse::<SpiffeId>().is_ok());
        assert!(
            domain(TRUST_DOMAIN_BYTES_MAX + 1)
                .parse::<SpiffeId>()
                .is_err()
        );
    }

    const ALL_SERVICE_ACCOUNTS: &str = "spiffe://td/ns/a/sa/*";

    fn id(text: &str) -> SpiffeId {
        text.parse().unwrap()
    }

    #[test]
    fn wildcard_must_be_the_whole_service_account_name() {
        let every = Grantee::ServiceAccounts {
            prefix: "spiffe://td/ns/a/sa/".into(),
        };
        assert_eq!(ALL_SERVICE_ACCOUNTS.parse(), Ok(every));
        let one = "spiffe://td/ns/a/sa/x";
        assert_eq!(one.parse(), Ok(Grantee::Identity(id(one))));
        for invalid in [
            "",
            "*",
            "spiffe://*",
            "spiffe://td/*",
            "spiffe://td/ns/*",
            "spiffe://*/ns/a/sa/x",
            "spiffe://td/ns/*/sa/x",
            "spiffe://td/ns/*/sa/*",
            "spiffe://td/ns/a/*/x",
            "spiffe://td/ns/a/sa/x*",
            "spiffe://td/ns/a/sa/*x",
            "spiffe://td/ns/a/sa/**",
            "spiffe://td/ns/a/sa/*/*",
            "spiffe://td/ns/a/sa/x/*",
            "spiffe://td/ns/a/sa//*",
            "spiffe://td/ns/a/sa/../*",
            "spiffe://td/ns//sa/*",
            "spiffe://td/ns/a/sa*",
            "spiffe://td/ns/a/writer/*",
            "spiffe://td/ns/a/SA/*",
            "spiffe://td/x/ns/a/sa/*",
            "spiffe://td/operator*",
            "spiffe://TD/ns/a/sa/*",
            "ns/a/sa/*",
        ] {
            assert_eq!(
                invalid.parse::<Grantee>(),
                Err(ParseGranteeError),
                "{invalid:?}"
            );
        }
    }

    #[test]
    fn wildcard_counts_towards_the_length_limit() {
        let path = |len: usize| {
            let namespace = "a".repeat(len - "spiffe://td/ns//sa/*".len());
            format!("spiffe://td/ns/{namespace}/sa/*")
        };
        assert!(path(IDENTITY_BYTES_MAX).parse::<Grantee>().is_ok());
        assert_eq!(
            path(IDENTITY_BYTES_MAX + 1).parse::<Grantee>(),
            Err(ParseGranteeError)
        );
    }

    #[test]
    fn wildcard_covers_only_its_namespace() {
        for inside in ["spiffe://td/ns/a/sa/x", "spiffe://td/ns/a/sa/sa"] {
            assert!(
                Grantee::covers(ALL_SERVICE_ACCOUNTS, &id(inside)),
                "{inside}"
            );
            assert!(Grantee::covers(inside, &id(inside)), "{inside}");
            assert_eq!(
                Grantee::service_accounts_of(&id(inside)).as_deref(),
                Some(ALL_SERVICE_ACCOUNTS)
            );
        }
        for outside in [
            "spiffe://td/ns/b/sa/x",
            "spiffe://te/ns/a/sa/x",
            "spiffe://td/ns/a/sa/x/y",
            "spiffe://td/ns/a/sa",
            "spiffe://td/ns/a/writer/x",
            "spiffe://td/operator",
        ] {
            assert!(
                !Grantee::covers(ALL_SERVICE_ACCOUNTS, &id(outside)),
                "{outside}"
            );
            assert_ne!(
                Grantee::service_accounts_of(&id(outside)).as_deref(),
                Some(ALL_SERVICE_ACCOUNTS)
            );
        }
        let x = id("spiffe://td/ns/a/sa/x");
        for other in [
            "*",
            "spiffe://td/*",
            "spiffe://td/ns/a/sa/x*",
            "spiffe://td/ns/a/sa/",
        ] {
            assert!(!Grantee::covers(other, &x), "{other}");
        }
    }
}
