//! Loads S3 credentials from the files of a mounted Secret.
//!
//! The files are reloaded on use, at most once per second, so a rotated Secret takes effect without
//! a restart.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    time::Duration,
};

use aws_credential_types::provider::{self, ProvideCredentials, error::CredentialsError, future};
use aws_sdk_s3::config::Credentials;
use pyramid_runtime::input;
use tokio::{sync::Mutex, time::Instant};

const ACCESS_KEY_ID: &str = "accessKeyId";
const SECRET_ACCESS_KEY: &str = "secretAccessKey";
const SESSION_TOKEN: &str = "sessionToken";

/// How long loaded credentials are cached.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// The maximum size of a credentials file in bytes. A session token is about 1 kB.
const FILE_LEN_MAX: u64 = 64 << 10;

/// The origin of the credentials, for error messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CredentialSource {
    /// The credentials are files in this directory.
    Directory(String),
    /// The credentials come from the SDK's default provider chain.
    Ambient,
}

/// A credentials file is missing or invalid.
#[derive(Debug, thiserror::Error)]
#[error("{file}: {reason}")]
pub(super) struct FileError {
    file: String,
    reason: String,
}

pub(super) struct FileCredentials {
    directory: PathBuf,
    cached: Mutex<Option<(Instant, Credentials)>>,
}

/// The `Debug` output omits the credentials.
impl fmt::Debug for FileCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "credentials in {}", self.directory.display())
    }
}

impl FileCredentials {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            cached: Mutex::new(None),
        }
    }

    async fn provide(&self) -> provider::Result {
        let mut cached = self.cached.lock().await;
        if let Some((at, credentials)) = &*cached
            && at.elapsed() < CACHE_TTL
        {
            return Ok(credentials.clone());
        }
        let credentials = load(&self.directory)
            .await
            .map_err(CredentialsError::provider_error)?;
        *cached = Some((Instant::now(), credentials.clone()));
        Ok(credentials)
    }
}

impl ProvideCredentials for FileCredentials {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(self.provide())
    }
}

async fn load(directory: &Path) -> Result<Credentials, FileError> {
    // Kubernetes updates a Secret atomically by swapping this symlink. Resolve it once, so that the
    // key id and the secret key come from the same version.
    let directory = match tokio::fs::canonicalize(directory.join("..data")).await {
        Ok(swapped) => swapped,
        Err(_) => directory.to_owned(),
    };
    let required = |name: &'static str| {
        let path = directory.join(name);
        async move {
            match read(&path).await? {
                Some(text) => Ok(text),
                None => Err(FileError {
                    file: path.display().to_string(),
                    reason: "file not found".to_owned(),
                }),
            }
        }
    };
    let access_key_id = required(ACCESS_KEY_ID).await?;
    let secret_access_key = required(SECRET_ACCESS_KEY).await?;
    let session_token = read(&directory.join(SESSION_TOKEN)).await?;
    Ok(Credentials::new(
        access_key_id,
        secret_access_key,
        session_token,
        None,
        "files",
    ))
}

/// Returns the trimmed content of a file, or `None` if it does not exist.
async fn read(path: &Path) -> Result<Option<String>, FileError> {
    let failed = |reason: String| FileError {
        file: path.display().to_string(),
        reason,
    };
    let text = match input::load_file(path, FILE_LEN_MAX).await {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error.to_string())),
    };
    let text = text.trim();
    // The value must be valid in an HTTP header.
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(failed(
            "the credentials file must contain printable ASCII without spaces".to_owned(),
        ));
    }
    Ok(Some(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use std::{error::Error, fs, os::unix::fs::symlink};

    use super::*;

    fn write(directory: &Path, key: &str, secret: &str) {
        fs::write(directory.join(ACCESS_KEY_ID), key).unwrap();
        fs::write(directory.join(SECRET_ACCESS_KEY), secret).unwrap();
    }

    async fn load_credentials(files: &FileCredentials) -> (String, String, Option<String>) {
        let credentials = files.provide_credentials().await.unwrap();
        (
            credentials.access_key_id().to_owned(),
            credentials.secret_access_key().to_owned(),
            credentials.session_token().map(str::to_owned),
        )
    }

    async fn load_error(files: &FileCredentials) -> String {
        let error = files.provide_credentials().await.unwrap_err();
        error.source().unwrap().to_string()
    }

    /// Advances the clock. It cannot stay paused, because file reads run on other threads.
    async fn advance(by: Duration) {
        tokio::time::pause();
        tokio::time::advance(by).await;
        tokio::time::resume();
    }

    #[tokio::test]
    async fn changed_files_are_reloaded_after_a_second() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), " key1\n", "secret1\n");
        let files = FileCredentials::new(dir.path().to_owned());
        let first = ("key1".to_owned(), "secret1".to_owned(), None);
        assert_eq!(load_credentials(&files).await, first);

        write(dir.path(), "key2", "secret2");
        fs::write(dir.path().join(SESSION_TOKEN), "token2\n").unwrap();
        advance(CACHE_TTL).await;
        let second = (
            "key2".to_owned(),
            "secret2".to_owned(),
            Some("token2".to_owned()),
        );
        assert_eq!(load_credentials(&files).await, second);
        fs::remove_file(dir.path().join(SESSION_TOKEN)).unwrap();
        advance(CACHE_TTL).await;
        assert_eq!(
            load_credentials(&files).await,
            ("key2".to_owned(), "secret2".to_owned(), None)
        );
    }

    #[tokio::test]
    async fn secret_update_is_read_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        for (version, key, secret) in [("..1", "key1", "secret1"), ("..2", "key2", "secret2")] {
            fs::create_dir(path.join(version)).unwrap();
            write(&path.join(version), key, secret);
        }
        symlink("..1", path.join("..data")).unwrap();
        for name in [ACCESS_KEY_ID, SECRET_ACCESS_KEY] {
            symlink(Path::new("..data").join(name), path.join(name)).unwrap();
        }
        let files = FileCredentials::new(path.to_owned());
        assert_eq!(load_credentials(&files).await.0, "key1");
        symlink("..2", path.join("..new")).unwrap();
        fs::rename(path.join("..new"), path.join("..data")).unwrap();
        advance(CACHE_TTL).await;
        assert_eq!(
            load_credentials(&files).await,
            ("key2".to_owned(), "secret2".to_owned(), None)
        );
    }

    #[tokio::test]
    async fn errors_name_the_file_but_not_its_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let files = FileCredentials::new(dir.path().to_owned());
        let is_missing = |name: &str| format!("{}: file not found", path(name).display());
        assert_eq!(load_error(&files).await, is_missing(ACCESS_KEY_ID));
        fs::write(path(ACCESS_KEY_ID), "key").unwrap();
        assert_eq!(load_error(&files).await, is_missing(SECRET_ACCESS_KEY));
        let invalid = format!(
            "{}: the credentials file must contain printable ASCII without spaces",
            path(SECRET_ACCESS_KEY).display()
        );
        for content in ["", " \n", "two words", "line1\nline2", "gehei\u{df}"] {
            fs::write(path(SECRET_ACCESS_KEY), content).unwrap();
            assert_eq!(load_error(&files).await, invalid, "{content:?}");
        }
        fs::write(path(SECRET_ACCESS_KEY), [0xff]).unwrap();
        assert!(load_error(&files).await.contains("UTF-8"));
        let longest = usize::try_from(FILE_LEN_MAX).unwrap();
        fs::write(path(SECRET_ACCESS_KEY), "s".repeat(longest + 1)).unwrap();
        assert!(load_error(&files).await.contains("the limit of 65536"));
        fs::write(path(SECRET_ACCESS_KEY), "s".repeat(longest)).unwrap();
        assert_eq!(load_credentials(&files).await.1.len(), longest);
        assert!(!format!("{files:?}").contains("sss"));
    }

    #[tokio::test]
    async fn byte_order_mark_is_not_part_of_a_credential() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(ACCESS_KEY_ID);
        for bytes in [&b"\xef\xbb\xbfid\r\n"[..], b"\xff\xfei\0d\0\r\0\n\0"] {
            fs::write(&path, bytes).unwrap();
            assert_eq!(read(&path).await.unwrap().as_deref(), Some("id"));
        }
    }
}
