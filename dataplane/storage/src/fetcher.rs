//! Downloads objects by URL, for readers that have no object store credentials.
//!
//! URLs come from a Writer, which must not gain access to the reader's machine through them. A
//! `file:` URL is opened only inside the configured directory, an `https:` URL only if it does not
//! point to a metadata service (see `http`), and a `mem:` URL only through a store that a test
//! provides. All other URLs are refused.

pub(crate) mod http;

use std::{
    fmt,
    io::{self, ErrorKind, SeekFrom},
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use pyramid_runtime::Threads;
use tokio::{
    fs::File,
    io::{AsyncReadExt, AsyncSeekExt},
    time::Instant,
};

pub use self::http::HttpSettings;
use self::http::{ACTION, HttpBody, PIECE_LEN_MAX, length, refused_error};
use crate::{
    file_url,
    object_store::{Error, ObjectKey, ObjectStore},
    transport::TrustError,
};

/// The maximum size in bytes of one piece that is read through a store. It is larger because each
/// piece costs a round trip.
const STORED_PIECE_LEN_MAX: u64 = 2 << 20;

/// Opens object URLs. It is cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Fetcher {
    directory: Option<Arc<Path>>,
    memory: Option<Arc<dyn ObjectStore>>,
    http: Option<Arc<http::Client>>,
    threads: Threads,
    /// Clones share this, so that one reader's timeout spares the others theirs.
    suspended_until: Arc<Mutex<Option<Instant>>>,
}

impl Fetcher {
    /// Creates a fetcher that refuses every URL.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Allows `file:` URLs inside `directory`.
    #[must_use]
    pub fn with_directory(self, directory: impl Into<PathBuf>) -> Self {
        Self {
            directory: Some(directory.into().into()),
            ..self
        }
    }

    /// Allows `mem:` URLs and reads them from `store`, which is usually a `MemoryStore`.
    #[must_use]
    pub fn with_memory(self, store: Arc<dyn ObjectStore>) -> Self {
        Self {
            memory: Some(store),
            ..self
        }
    }

    /// Sets the threads on which chunks are decrypted.
    #[must_use]
    pub fn with_threads(self, threads: Threads) -> Self {
        Self { threads, ..self }
    }

    pub(crate) fn threads(&self) -> Threads {
        self.threads
    }

    /// Allows `https:` URLs, and `http:` URLs if the settings permit them.
    ///
    /// # Errors
    ///
    /// Fails if the CA file is unreadable or invalid.
    pub fn with_http(self, settings: HttpSettings) -> Result<Self, TrustError> {
        Ok(Self {
            http: Some(Arc::new(http::Client::new(settings)?)),
            ..self
        })
    }

    /// Works like [`Self::with_http`], but takes the CA certificates as PEM text instead of a path.
    ///
    /// # Errors
    ///
    /// Fails if the PEM text is invalid.
    pub fn with_http_ca_pem(
        self,
        ca_pem: &str,
        allows_plain_http: bool,
    ) -> Result<Self, TrustError> {
        let client = http::Client::with_ca_pem(ca_pem, allows_plain_http)?;
        Ok(Self {
            http: Some(Arc::new(client)),
            ..self
        })
    }

    /// Asks all readers with a clone of this fetcher to read through the Writer for `duration`, and
    /// logs the cause. A suspension that is in effect is not extended.
    pub fn suspend(&self, duration: Duration, cause: &str) {
        let now = Instant::now();
        let mut until = self.suspended_until.lock();
        if until.is_none_or(|until| until <= now) {
            *until = Some(now + duration);
            tracing::warn!(
                cause,
                retry_in = ?duration,
                "cannot read from the object store, reading through the Writer"
            );
        }
    }

    /// Returns whether a [suspension](Self::suspend) is in effect.
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        self.suspended_until
            .lock()
            .is_some_and(|until| Instant::now() < until)
    }

    /// Opens a byte range of the object at `url`. `range` is relative to the range in the URL's
    /// fragment. The body is shorter if the object ends first.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Refused`] for a URL that this fetcher does not allow, [`Error::Expired`]
    /// for an expired URL, and otherwise the store's error. Errors never include the URL's query.
    pub async fn open(&self, url: &str, range: Range<u64>) -> Result<Body, Error> {
        let name = url.split(['?', '#']).next().unwrap_or(url);
        let Some(range) = absolute_range(url, range) else {
            return Err(refused_error(
                name,
                "the chunk URL has a malformed byte range",
            ));
        };
        if let Some(key) = name.strip_prefix("mem:") {
            let Some(store) = &self.memory else {
                return Err(refused_error(
                    name,
                    "this reader has no in-memory store, so it cannot read mem: URLs",
                ));
            };
            let key = key
                .parse()
                .map_err(|_| refused_error(name, "the chunk URL has an invalid object key"))?;
            Ok(Body::stored(Arc::clone(store), key, range))
        } else if name.starts_with("file:") {
            let Some(directory) = &self.directory else {
                return Err(refused_error(
                    name,
                    "this reader has no object directory; configure one to read file: URLs",
                ));
            };
            Ok(Body(BodyKind::File(
                open_file(directory, name, range).await?,
            )))
        } else if name.starts_with("https:") || name.starts_with("http:") {
            let Some(http) = &self.http else {
                return Err(refused_error(
                    name,
                    "this reader is not configured for HTTP or HTTPS",
                ));
            };
            Ok(Body(BodyKind::Http(Box::new(
                http.open(url, name, range).await?,
            ))))
        } else {
            Err(refused_error(
                name,
                "only https:, http:, file: and mem: URLs are supported",
            ))
        }
    }
}

/// Translates `range`, which is relative to the URL's fragment, into a range of the object.
fn absolute_range(url: &str, range: Range<u64>) -> Option<Range<u64>> {
    let Some((_, fragment)) = url.split_once('#') else {
        return Some(range);
    };
    let (start, end) = fragment.strip_prefix("range=")?.split_once("..")?;
    let start: u64 = start.parse().ok()?;
    let end: u64 = end.parse().ok()?;
    let at = |position: u64| Some(start.checked_add(position)?.min(end));
    Some(at(range.start)?..at(range.end)?)
}

/// A streaming response body. Data is downloaded only as fast as it is consumed.
pub struct Body(BodyKind);

enum BodyKind {
    File(FileBody),
    Http(Box<HttpBody>),
    Stored {
        store: Arc<dyn ObjectStore>,
        key: ObjectKey,
        range: Range<u64>,
    },
}

impl Body {
    /// Creates a body that reads a range of an object directly from `store`.
    #[must_use]
    pub fn stored(store: Arc<dyn ObjectStore>, key: ObjectKey, range: Range<u64>) -> Self {
        Self(BodyKind::Stored { store, key, range })
    }

    /// Returns the next piece, or `None` at the end of the range or object.
    ///
    /// This method is not cancel safe. If the future is dropped, the body must be dropped too.
    ///
    /// # Errors
    ///
    /// Returns the store's error. The body must not be used afterwards.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        match &mut self.0 {
            BodyKind::File(body) => body.next().await,
            BodyKind::Http(body) => body.next().await,
            BodyKind::Stored { store, key, range } => {
                if range.start >= range.end {
                    return Ok(None);
                }
                let end = range
                    .start
                    .saturating_add(STORED_PIECE_LEN_MAX)
                    .min(range.end);
                let object = store.get(key, range.start..end).await?;
                range.start = range.start.saturating_add(length(&object.bytes));
                Ok((!object.bytes.is_empty()).then_some(object.bytes))
            }
        }
    }
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            BodyKind::File(body) => write!(f, "{} bytes of {}", body.remaining_bytes, body.name),
            BodyKind::Http(body) => fmt::Debug::fmt(body, f),
            BodyKind::Stored { key, range, .. } => write!(f, "bytes {range:?} of {key}"),
        }
    }
}

struct FileBody {
    file: File,
    remaining_bytes: u64,
    name: String,
}

/// Opens a `file:` URL if it resolves to a regular file inside `directory`.
async fn open_file(directory: &Path, name: &str, range: Range<u64>) -> Result<FileBody, Error> {
    let outside = || {
        refused_error(
            name,
            "the chunk path is outside this reader's object directory",
        )
    };
    let path = file_url::path(name).ok_or_else(outside)?;
    let failed = |source: &io::Error| {
        if source.kind() == ErrorKind::NotFound {
            Error::NotFound {
                key: name.to_owned(),
            }
        } else if source.kind() == ErrorKind::PermissionDenied {
            refused_error(name, "permission denied")
        } else {
            Error::unavailable(ACTION, name, source)
        }
    };
    // The directory may be a symlink, and a symlink inside it may point outside, so compare
    // canonical paths.
    let directory = tokio::fs::canonicalize(directory).await.map_err(|source| {
        refused_error(
            name,
            &format!("cannot open this reader's object directory: {source}"),
        )
    })?;
    let real = match tokio::fs::canonicalize(&path).await {
        Ok(real) => real,
        // Paths outside the directory are refused whether they exist or not.
        Err(_) if !path.starts_with(&directory) => return Err(outside()),
        Err(source) => return Err(failed(&source)),
    };
    if !real.starts_with(&directory) {
        return Err(outside());
    }
    // Opening a FIFO would block forever, and a device is not an object.
    let is_file = tokio::fs::metadata(&real)
        .await
        .map_err(|source| failed(&source))?
        .is_file();
    if !is_file {
        return Err(refused_error(name, "the chunk path is not a regular file"));
    }
    let mut file = File::open(&real).await.map_err(|source| failed(&source))?;
    file.seek(SeekFrom::Start(range.start))
        .await
        .map_err(|source| failed(&source))?;
    let remaining_bytes = range.end.saturating_sub(range.start);
    Ok(FileBody {
        file,
        remaining_bytes,
        name: name.to_owned(),
    })
}

impl FileBody {
    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let len = self.remaining_bytes.min(PIECE_LEN_MAX);
        let mut piece = BytesMut::with_capacity(usize::try_from(len).unwrap_or(0));
        (&mut self.file)
            .take(len)
            .read_buf(&mut piece)
            .await
            .map_err(|source| Error::unavailable(ACTION, &self.name, source))?;
        self.remaining_bytes -= length(&piece);
        Ok((!piece.is_empty()).then(|| piece.freeze()))
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;
    use crate::object_store::{Condition, Fault, MemoryStore, StoreOperation};

    async fn read(fetcher: &Fetcher, url: &str, range: Range<u64>) -> Result<Bytes, Error> {
        let piece_len_max = if url.starts_with("mem:") {
            STORED_PIECE_LEN_MAX
        } else {
            PIECE_LEN_MAX
        };
        let mut body = fetcher.open(url, range).await?;
        let mut bytes = Vec::new();
        while let Some(piece) = body.next().await? {
            assert!(!piece.is_empty() && u64::try_from(piece.len()).unwrap() <= piece_len_max);
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes.into())
    }

    /// Creates `shared/` with one object, and secret files next to it.
    fn create_test_dirs() -> (tempfile::TempDir, PathBuf) {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().canonicalize().unwrap();
        fs::create_dir_all(path.join("shared/c")).unwrap();
        fs::create_dir(path.join("shared-too")).unwrap();
        fs::write(path.join("shared/c/object"), b"0123456789").unwrap();
        fs::write(path.join("secret"), b"secret").unwrap();
        fs::write(path.join("shared-too/secret"), b"secret").unwrap();
        (root, path)
    }

    fn url(path: &Path) -> String {
        file_url::write(path, &(0..100)).replace("#range=0..100", "")
    }

    #[tokio::test]
    async fn file_ranges_are_relative_to_the_url_fragment() {
        let (_root, path) = create_test_dirs();
        let object = url(&path.join("shared/c/object"));
        let fetcher = Fetcher::new().with_directory(path.join("shared"));
        for (fragment, range, expected) in [
            ("", 0..10, "0123456789"),
            ("", 0..100, "0123456789"),
            ("", 3..5, "34"),
            ("", 10..20, ""),
            ("", 5..5, ""),
            ("#range=2..8", 0..6, "234567"),
            ("#range=2..8", 0..100, "234567"),
            ("#range=2..8", 4..100, "67"),
            ("#range=2..8", 6..100, ""),
            ("#range=8..2", 0..100, ""),
        ] {
            let read = read(&fetcher, &format!("{object}{fragment}"), range.clone()).await;
            assert_eq!(
                read,
                Ok(Bytes::from_static(expected.as_bytes())),
                "{fragment} {range:?}"
            );
        }
        for fragment in [
            "#",
            "#range=",
            "#range=1",
            "#range=1..",
            "#range=a..b",
            "#range=-1..2",
            "#x",
        ] {
            let read = read(&fetcher, &format!("{object}{fragment}"), 0..10).await;
            assert!(matches!(read, Err(Error::Refused { .. })), "{fragment}");
        }
        let far = read(
            &fetcher,
            &format!("{object}#range=9..18446744073709551615"),
            0..u64::MAX,
        )
        .await;
        assert!(
            matches!(far, Err(Error::Refused { .. })),
            "the end of the range overflows"
        );
    }

    #[tokio::test]
    async fn large_file_is_streamed_in_pieces() {
        let (_root, path) = create_test_dirs();
        let content: Vec<u8> = (0..1_000_000_u32).map(|at| at.to_le_bytes()[1]).collect();
        fs::write(path.join("shared/long"), &content).unwrap();
        let fetcher = Fetcher::new().with_directory(path.join("shared"));
        let read = read(&fetcher, &url(&path.join("shared/long")), 1..999_999).await;
        assert_eq!(read, Ok(Bytes::copy_from_slice(&content[1..999_999])));
    }

    #[tokio::test]
    async fn paths_outside_the_directory_are_refused() {
        let (_root, path) = create_test_dirs();
        let shared = path.join("shared");
        symlink(path.join("secret"), shared.join("link")).unwrap();
        symlink(&path, shared.join("up")).unwrap();
        symlink("../../secret", shared.join("c/relative")).unwrap();
        symlink("object", shared.join("c/inside")).unwrap();
        symlink(&shared, path.join("alias")).unwrap();
        let fetcher = Fetcher::new().with_directory(&shared);
        let parent = url(&path);
        for escape in [
            format!("{parent}/secret"),
            format!("{parent}/absent"),
            format!("{parent}/shared-too/secret"),
            format!("{parent}/shared/../secret"),
            format!("{parent}/shared/%2e%2e/secret"),
            format!("{parent}/shared/c/..%2f..%2fsecret"),
            format!("{parent}/shared/link"),
            format!("{parent}/shared/up/secret"),
            format!("{parent}/shared/c/relative"),
            parent.clone(),
            "file:///etc/hostname".to_owned(),
            "file:///proc/self/environ".to_owned(),
            "file://localhost/etc/hostname".to_owned(),
            "file:secret".to_owned(),
            "file:".to_owned(),
        ] {
            let read = read(&fetcher, &escape, 0..10).await;
            assert!(
                matches!(read, Err(Error::Refused { .. })),
                "{escape}: {read:?}"
            );
        }
        // These paths resolve to a file inside the directory.
        for inside in [
            "shared/c/object",
            "shared/c/inside",
            "shared/up/shared/c/object",
            "alias/c/object",
        ] {
            let read = read(&fetcher, &format!("{parent}/{inside}"), 0..3).await;
            assert_eq!(read, Ok(Bytes::from_static(b"012")), "{inside}");
        }
        let alias = Fetcher::new().with_directory(path.join("alias"));
        let by_alias = read(&alias, &format!("{parent}/shared/c/object"), 0..3).await;
        assert_eq!(by_alias, Ok(Bytes::from_static(b"012")));
        let absent = read(&fetcher, &format!("{parent}/shared/c/absent"), 0..3).await;
        assert!(matches!(absent, Err(Error::NotFound { .. })));
    }

    #[tokio::test]
    async fn only_regular_files_are_opened() {
        let (_root, path) = create_test_dirs();
        let fifo = path.join("shared/fifo");
        let made = std::process::Command::new("mkfifo")
            .arg(&fifo)
            .status()
            .unwrap();
        assert!(made.success(), "mkfifo failed");
        let fetcher = Fetcher::new().with_directory(path.join("shared"));
        for other in ["shared/c", "shared", "shared/fifo"] {
            let read = read(&fetcher, &url(&path.join(other)), 0..3).await;
            assert!(matches!(read, Err(Error::Refused { .. })), "{other}");
        }
    }

    #[tokio::test]
    async fn unconfigured_schemes_are_refused() {
        let (_root, path) = create_test_dirs();
        let file = url(&path.join("shared/c/object"));
        for url in [
            &file,
            "mem:a",
            "https://host/a?secret",
            "http://host/a",
            "ftp://a",
            "/etc/passwd",
            "",
        ] {
            let error = read(&Fetcher::new(), url, 0..3).await.unwrap_err();
            assert!(matches!(error, Error::Refused { .. }), "{url}");
            assert!(
                !error.to_string().contains("secret"),
                "the error must not include the query"
            );
        }
        let gone = Fetcher::new().with_directory(path.join("gone"));
        assert!(matches!(
            read(&gone, &file, 0..3).await,
            Err(Error::Refused { .. })
        ));
    }

    #[tokio::test]
    async fn memory_urls_are_read_from_the_given_store() {
        let store = Arc::new(MemoryStore::new());
        let key = "a/b".parse().unwrap();
        let content = Bytes::from(vec![7; 5_000_000]);
        store
            .put(&key, content.clone(), Condition::Absent)
            .await
            .unwrap();
        let url = store
            .locate(&key, 0..5_000_000, Duration::ZERO)
            .await
            .unwrap();
        let fetcher = Fetcher::new().with_memory(store.clone());
        assert_eq!(
            read(&fetcher, &url, 0..5_000_000).await,
            Ok(content.clone())
        );
        assert_eq!(
            read(&fetcher, &url, 4_999_999..u64::MAX / 2).await,
            Ok(content.slice(..1))
        );
        assert!(matches!(
            read(&fetcher, "mem:../x", 0..1).await,
            Err(Error::Refused { .. })
        ));
        assert!(matches!(
            read(&fetcher, "mem:absent", 0..1).await,
            Err(Error::NotFound { .. })
        ));
        store.fail_next(StoreOperation::Get, Fault::FailBefore);
        assert!(matches!(
            read(&fetcher, &url, 0..1).await,
            Err(Error::Unavailable { .. })
        ));
    }
}
