//! Reads the URL and the credentials of the database, and the certificates that the pusher trusts.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use pyramid_protocol::outbox::POD_SECRET_DIRECTORY;
use pyramid_runtime::input;

use super::url::{RootCertificates, Url};

pub(super) const CA_ADVICE: &str = "put the database's CA into the key ca.crt of a Secret in pyramid.dev/outbox-secret (with CloudNativePG, add the Secret CLUSTER-ca), or outside Kubernetes set sslrootcert=FILE in the URL";

pub(super) const PASSWORD_ADVICE: &str = "put the password into the URL, or into the key password of the Secret if the Pod has pyramid.dev/outbox-url; check that pyramid.dev/outbox-secret names an existing Secret and key";

/// The limit of a file with a URL, a credential or certificates.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Where the URL of the database comes from.
#[derive(Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Source {
    /// The URL itself.
    Url(String),
    /// A directory with the file `uri`, and optionally `ca.crt`. If the URL has no password, the files
    /// `password` and `username` complete it. All files may change at any time.
    Directory(PathBuf),
}

impl Source {
    /// Returns whether this is the volume that the operator has added to a Pod.
    pub(crate) fn is_in_pod(&self) -> bool {
        matches!(self, Self::Directory(it) if it == Path::new(POD_SECRET_DIRECTORY))
    }
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Url(_) => f.write_str("Url(..)"),
            Self::Directory(path) => f.debug_tuple("Directory").field(path).finish(),
        }
    }
}

/// What a [`Source`] contains at one time.
#[derive(PartialEq)]
pub(super) struct Settings {
    pub(super) url: Url,
    pub(super) ca: Option<CaFile>,
}

/// The certificates that the user trusts.
#[derive(Debug, PartialEq)]
pub(super) struct CaFile {
    pub(super) pem: Vec<u8>,
    /// Whether the file must have the root of the server's chain, as libpq demands of `sslrootcert`.
    /// Issuers on Kubernetes also put a lone intermediate CA into `ca.crt`.
    pub(super) needs_root: bool,
}

impl Settings {
    /// Reads the source. An error never contains the password.
    pub(super) async fn read(source: &Source) -> Result<Self, String> {
        let invalid = |cause: String| format!("invalid database URL: {cause}");
        let mut secret_ca = None;
        let url = match source {
            Source::Url(text) => Url::parse(text).map_err(invalid)?,
            Source::Directory(directory) => {
                let Some(text) = read_file(&directory.join("uri")).await? else {
                    return Err(format!(
                        "the database URL is missing from {}: pyramid.dev/outbox-secret must name an existing Secret with the key uri, or another key as NAME/KEY; if the Secret has only a password, add pyramid.dev/outbox-url",
                        directory.display()
                    ));
                };
                secret_ca = read_file(&directory.join("ca.crt")).await?;
                let mut url = Url::parse(&text).map_err(invalid)?;
                add_credentials(&mut url, directory).await?;
                url
            }
        };
        // The driver would use the name of the system's user, which a Pod does not have.
        if source.is_in_pod() && url.login.get_user().is_none() {
            return Err("the database's user is missing: name it in the URL, or check that pyramid.dev/outbox-secret names an existing Secret with the keys username and password".to_owned());
        }
        let ca = match (secret_ca, &url.roots) {
            _ if !url.may_use_tls() => None,
            // ca.crt wins over sslrootcert. If the application shares this URL, sslrootcert names a
            // file that exists only in the application's container.
            (Some(pem), _) => Some(CaFile {
                pem: pem.into_bytes(),
                needs_root: false,
            }),
            (None, Some(RootCertificates::File(path))) => Some(CaFile {
                pem: read_file(path)
                    .await?
                    .ok_or_else(|| {
                        let path = path.display();
                        format!("the file {path} of sslrootcert does not exist here: {CA_ADVICE}")
                    })?
                    .into_bytes(),
                needs_root: true,
            }),
            (None, Some(RootCertificates::System) | None) => None,
        };
        Ok(Self { url, ca })
    }
}

/// Completes a URL that has no password. The file `username` wins over the URL's user, because the
/// password belongs to that name, and some rotations change both.
async fn add_credentials(url: &mut Url, directory: &Path) -> Result<(), String> {
    if url.login.get_password().is_none()
        && let Some(password) = read_credential(&directory.join("password")).await?
    {
        url.login.password(password);
        if let Some(user) = read_credential(&directory.join("username")).await? {
            url.login.user(user);
        }
    }
    Ok(())
}

/// Returns the content of a file that is not empty, without the line end that `echo` and editors add.
/// All other characters count, also spaces.
async fn read_credential(path: &Path) -> Result<Option<String>, String> {
    let text = read_file(path).await?.unwrap_or_default();
    let line = text
        .strip_suffix("\r\n")
        .or_else(|| text.strip_suffix('\n'));
    let value = line.unwrap_or(&text);
    Ok((!value.is_empty()).then(|| value.to_owned()))
}

/// Returns the content of a file, if it exists.
async fn read_file(path: &Path) -> Result<Option<String>, String> {
    match input::load_file(path, FILE_BYTES_MAX).await {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(format!("read {}: {error}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_hides_the_url() {
        let source = Source::Url("postgresql://app:hunter2@db/shop".to_owned());
        assert_eq!(format!("{source:?}"), "Url(..)");
    }

    #[tokio::test]
    async fn files_are_read_again_and_missing_ones_explained() {
        let directory = tempfile::tempdir().unwrap();
        let source = Source::Directory(directory.path().to_owned());
        let write = |name, text| std::fs::write(directory.path().join(name), text).unwrap();

        let error = Settings::read(&source).await.err().unwrap();
        assert!(error.contains("Secret with the key uri"), "{error}");

        write("uri", "postgresql://app:old@db?sslrootcert=/missing.pem\n");
        let error = Settings::read(&source).await.err().unwrap();
        assert!(error.starts_with("the file /missing.pem of"), "{error}");

        write("ca.crt", "first");
        let first = Settings::read(&source).await.unwrap();
        assert_eq!(first.ca.as_ref().unwrap().pem, b"first");
        assert!(Settings::read(&source).await.unwrap() == first);

        write(
            "uri",
            "\u{feff}postgresql://app:old@db?sslrootcert=/missing.pem\r\n",
        );
        assert!(Settings::read(&source).await.unwrap() == first);

        write("uri", "postgresql://app:new@db?sslrootcert=/missing.pem\n");
        assert!(Settings::read(&source).await.unwrap() != first);
    }

    /// Returns the user and the password of a directory with these files.
    async fn login(uri: &str, username: Option<&str>, password: Option<&str>) -> String {
        let directory = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("uri", Some(uri)),
            ("username", username),
            ("password", password),
        ] {
            if let Some(text) = text {
                std::fs::write(directory.path().join(name), text).unwrap();
            }
        }
        let source = Source::Directory(directory.path().to_owned());
        let login = Settings::read(&source).await.unwrap().url.login;
        let password = String::from_utf8_lossy(login.get_password().unwrap_or(b"-"));
        format!("{}|{password}", login.get_user().unwrap_or("-"))
    }

    #[tokio::test]
    async fn files_complete_only_a_url_without_a_password() {
        for (uri, username, password, expected) in [
            ("postgres://db", Some("b"), Some("new"), "b|new"),
            ("postgres://a@db", Some("b\n"), Some("new"), "b|new"),
            ("postgres://a@db", None, Some("new"), "a|new"),
            ("postgres://a@db", Some(""), Some("new"), "a|new"),
            ("postgres://a@db", Some("b"), None, "a|-"),
            ("postgres://a:old@db", Some("b"), Some("new"), "a|old"),
        ] {
            assert_eq!(login(uri, username, password).await, expected, "{uri}");
        }
    }

    #[tokio::test]
    async fn password_loses_only_its_last_line_end() {
        for (text, expected) in [
            (" %40@:/?\u{e9}\t \n", " %40@:/?\u{e9}\t "),
            ("a\r\n", "a"),
            ("a\nb\n\n", "a\nb\n"),
            ("a\r", "a\r"),
            ("\n", "-"),
        ] {
            let found = login("postgres://a@db", None, Some(text)).await;
            assert_eq!(found, format!("a|{expected}"));
        }
    }

    #[tokio::test]
    async fn ca_is_not_read_without_tls() {
        for query in ["sslmode=disable", "host=/run"] {
            let url = format!("postgresql://db?sslrootcert=/missing.pem&{query}");
            assert_eq!(Settings::read(&Source::Url(url)).await.unwrap().ca, None);
        }
    }
}
