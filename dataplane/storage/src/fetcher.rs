//! Reading what a URL names, as a reader without any rights of its own.
//!
//! URLs come from a Writer, and a pusher does not trust it with the machine: `file:` is opened only
//! below a directory that the pusher's own settings name, `https:` only where no machine keeps its
//! own secrets (see `http`), `mem:` only through a store that a test hands in, and everything else
//! is refused.

pub(crate) mod http;

use std::{
    fmt,
    io::{self, ErrorKind, SeekFrom},
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::{Bytes, BytesMut};
use pyramid_protocol::Threads;
use tokio::{
    fs::File,
    io::{AsyncReadExt, AsyncSeekExt},
};

pub use self::http::HttpSettings;
use self::http::{ACTION, HttpBody, PIECE_LEN_MAX, length, refused};
use crate::{
    file_url,
    object_store::{Error, ObjectKey, ObjectStore},
    transport::TrustError,
};

/// Longest piece of an object that is read through a store: each is a call of its own, and a distant
/// store takes its time for each. Unit: bytes.
const STORED_PIECE_LEN_MAX: u64 = 2 << 20;

/// Opens URLs of objects. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Fetcher {
    directory: Option<Arc<Path>>,
    memory: Option<Arc<dyn ObjectStore>>,
    http: Option<Arc<http::Client>>,
    threads: Threads,
}

impl Fetcher {
    /// A fetcher that refuses every URL.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Lets it open `file:` URLs of files below `directory`.
    #[must_use]
    pub fn with_directory(self, directory: impl Into<PathBuf>) -> Self {
        Self { directory: Some(directory.into().into()), ..self }
    }

    /// Lets it open `mem:` URLs of `store`, which is usually a [`crate::MemoryStore`].
    #[must_use]
    pub fn with_memory(self, store: Arc<dyn ObjectStore>) -> Self {
        Self { memory: Some(store), ..self }
    }

    /// Opens chunks on these threads.
    #[must_use]
    pub fn with_threads(self, threads: Threads) -> Self {
        Self { threads, ..self }
    }

    /// Where what it fetches is decrypted.
    pub(crate) fn threads(&self) -> Threads {
        self.threads
    }

    /// Lets it open `https:` URLs, and `http:` ones if the settings say so.
    ///
    /// # Errors
    ///
    /// The file with certificate authorities cannot be used.
    pub fn with_http(self, settings: HttpSettings) -> Result<Self, TrustError> {
        Ok(Self { http: Some(Arc::new(http::Client::new(settings)?)), ..self })
    }

    /// The same with the text of a file of certificate authorities in place of its path.
    ///
    /// # Errors
    ///
    /// The text cannot be used.
    pub fn with_http_believing(
        self,
        ca_pem: &str,
        allows_plain_http: bool,
    ) -> Result<Self, TrustError> {
        let client = http::Client::believing(ca_pem, allows_plain_http)?;
        Ok(Self { http: Some(Arc::new(client)), ..self })
    }

    /// Opens the part `range` of what `url` names. Unit: bytes from the front of the URL's own
    /// range. The body may end before the range does.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] for a URL that is not for this fetcher, [`Error::Expired`] for one whose
    /// time is over; else what the store says. No error shows the query of a URL.
    pub async fn open(&self, url: &str, range: Range<u64>) -> Result<Body, Error> {
        let name = url.split(['?', '#']).next().unwrap_or(url);
        let Some(range) = within_url(url, range) else {
            return Err(refused(name, "its range is malformed"));
        };
        if let Some(key) = name.strip_prefix("mem:") {
            let Some(store) = &self.memory else {
                return Err(refused(name, "this reader has no store in memory"));
            };
            let key = key.parse().map_err(|_| refused(name, "it names no object"))?;
            Ok(Body::stored(Arc::clone(store), key, range))
        } else if name.starts_with("file:") {
            let Some(directory) = &self.directory else {
                return Err(refused(
                    name,
                    "this reader has no directory; name one in its settings",
                ));
            };
            Ok(Body(Kind::File(open_file(directory, name, range).await?)))
        } else if name.starts_with("https:") || name.starts_with("http:") {
            let Some(http) = &self.http else {
                return Err(refused(name, "this reader reads nothing from the network"));
            };
            Ok(Body(Kind::Http(Box::new(http.open(url, name, range).await?))))
        } else {
            Err(refused(name, "only https:, http:, file: and mem: URLs are read"))
        }
    }
}

/// `range` of what the URL's fragment names.
fn within_url(url: &str, range: Range<u64>) -> Option<Range<u64>> {
    let Some((_, fragment)) = url.split_once('#') else { return Some(range) };
    let (start, end) = fragment.strip_prefix("range=")?.split_once("..")?;
    let (start, end): (u64, u64) = (start.parse().ok()?, end.parse().ok()?);
    let at = |position: u64| Some(start.checked_add(position)?.min(end));
    Some(at(range.start)?..at(range.end)?)
}

/// The bytes of one answer, piece by piece, as fast as they are taken.
pub struct Body(Kind);

enum Kind {
    File(FileBody),
    Http(Box<HttpBody>),
    Stored { store: Arc<dyn ObjectStore>, key: ObjectKey, range: Range<u64> },
}

impl Body {
    /// A range of an object of a store that the caller may use directly.
    #[must_use]
    pub fn stored(store: Arc<dyn ObjectStore>, key: ObjectKey, range: Range<u64>) -> Self {
        Self(Kind::Stored { store, key, range })
    }

    /// The next bytes, or `None` at the end of the range or of the object. Not safe to drop while
    /// it waits: bytes may be lost, so the body must then be dropped too.
    ///
    /// # Errors
    ///
    /// What the store says. The body is of no use after it.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        match &mut self.0 {
            Kind::File(body) => body.next().await,
            Kind::Http(body) => body.next().await,
            Kind::Stored { store, key, range } => {
                if range.start >= range.end {
                    return Ok(None);
                }
                let end = range.start.saturating_add(STORED_PIECE_LEN_MAX).min(range.end);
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
            Kind::File(body) => write!(f, "{} bytes of {}", body.left(), body.name()),
            Kind::Http(body) => write!(f, "{} bytes of {}", body.left(), body.name()),
            Kind::Stored { key, range, .. } => write!(f, "bytes {range:?} of {key}"),
        }
    }
}

/// A part of an opened file.
struct FileBody {
    file: File,
    left: u64,
    name: String,
}

/// Opens a file below `directory`.
async fn open_file(directory: &Path, name: &str, range: Range<u64>) -> Result<FileBody, Error> {
    let outside = || refused(name, "it is not below the directory in this reader's settings");
    let path = file_url::path(name).ok_or_else(outside)?;
    let failed = |source: &io::Error| {
        if source.kind() == ErrorKind::NotFound {
            Error::NotFound { key: name.to_owned() }
        } else if source.kind() == ErrorKind::PermissionDenied {
            refused(name, "this process may not read it")
        } else {
            unavailable(name, source)
        }
    };
    // The directory itself may be a symbolic link, and one below it may lead out of it, so both
    // are compared as what they really are.
    let directory = tokio::fs::canonicalize(directory).await.map_err(|source| {
        refused(name, &format!("the directory in this reader's settings: {source}"))
    })?;
    let real = match tokio::fs::canonicalize(&path).await {
        Ok(real) => real,
        // What lies outside is refused, whether it exists or not.
        Err(_) if !path.starts_with(&directory) => return Err(outside()),
        Err(source) => return Err(failed(&source)),
    };
    if !real.starts_with(&directory) {
        return Err(outside());
    }
    // A FIFO would block for ever, and a device is no object.
    let is_file = tokio::fs::metadata(&real).await.map_err(|source| failed(&source))?.is_file();
    if !is_file {
        return Err(refused(name, "it is not a file"));
    }
    let mut file = File::open(&real).await.map_err(|source| failed(&source))?;
    file.seek(SeekFrom::Start(range.start)).await.map_err(|source| failed(&source))?;
    let left = range.end.saturating_sub(range.start);
    Ok(FileBody { file, left, name: name.to_owned() })
}

impl FileBody {
    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let len = self.left.min(PIECE_LEN_MAX);
        let mut piece = BytesMut::with_capacity(usize::try_from(len).unwrap_or(0));
        (&mut self.file)
            .take(len)
            .read_buf(&mut piece)
            .await
            .map_err(|source| unavailable(&self.name, &source))?;
        self.left -= length(&piece);
        Ok((!piece.is_empty()).then(|| piece.freeze()))
    }

    fn left(&self) -> u64 {
        self.left
    }

    fn name(&self) -> &str {
        &self.name
    }
}

fn unavailable(name: &str, source: &io::Error) -> Error {
    Error::Unavailable {
        action: ACTION,
        key: name.to_owned(),
        reason: source.to_string(),
        wait: None,
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;
    use crate::object_store::{Call, Condition, Fault, MemoryStore};

    async fn read(fetcher: &Fetcher, url: &str, range: Range<u64>) -> Result<Bytes, Error> {
        let piece_len_max =
            if url.starts_with("mem:") { STORED_PIECE_LEN_MAX } else { PIECE_LEN_MAX };
        let mut body = fetcher.open(url, range).await?;
        let mut bytes = Vec::new();
        while let Some(piece) = body.next().await? {
            assert!(!piece.is_empty() && u64::try_from(piece.len()).unwrap() <= piece_len_max);
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes.into())
    }

    /// `shared/` with an object, and a secret beside it.
    fn folders() -> (tempfile::TempDir, PathBuf) {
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
    async fn ranges_of_a_file_and_of_its_url_are_read() {
        let (_root, path) = folders();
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
            assert_eq!(read, Ok(Bytes::from_static(expected.as_bytes())), "{fragment} {range:?}");
        }
        for fragment in
            ["#", "#range=", "#range=1", "#range=1..", "#range=a..b", "#range=-1..2", "#x"]
        {
            let read = read(&fetcher, &format!("{object}{fragment}"), 0..10).await;
            assert!(matches!(read, Err(Error::Refused { .. })), "{fragment}");
        }
        let far =
            read(&fetcher, &format!("{object}#range=9..18446744073709551615"), 0..u64::MAX).await;
        assert!(matches!(far, Err(Error::Refused { .. })), "9 and 2^64 - 1 more overflow");
    }

    #[tokio::test]
    async fn a_file_longer_than_a_piece_comes_in_pieces() {
        let (_root, path) = folders();
        let content: Vec<u8> = (0..1_000_000_u32).map(|at| at.to_le_bytes()[1]).collect();
        fs::write(path.join("shared/long"), &content).unwrap();
        let fetcher = Fetcher::new().with_directory(path.join("shared"));
        let read = read(&fetcher, &url(&path.join("shared/long")), 1..999_999).await;
        assert_eq!(read, Ok(Bytes::copy_from_slice(&content[1..999_999])));
    }

    #[tokio::test]
    async fn nothing_outside_of_the_directory_is_opened() {
        let (_root, path) = folders();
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
            assert!(matches!(read, Err(Error::Refused { .. })), "{escape}: {read:?}");
        }
        // The other side of the border.
        for inside in
            ["shared/c/object", "shared/c/inside", "shared/up/shared/c/object", "alias/c/object"]
        {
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
    async fn only_files_are_opened() {
        let (_root, path) = folders();
        let fifo = path.join("shared/fifo");
        let made = std::process::Command::new("mkfifo").arg(&fifo).status().unwrap();
        assert!(made.success(), "mkfifo is part of coreutils");
        let fetcher = Fetcher::new().with_directory(path.join("shared"));
        for other in ["shared/c", "shared", "shared/fifo"] {
            let read = read(&fetcher, &url(&path.join(other)), 0..3).await;
            assert!(matches!(read, Err(Error::Refused { .. })), "{other}");
        }
    }

    #[tokio::test]
    async fn what_the_settings_do_not_name_is_refused() {
        let (_root, path) = folders();
        let file = url(&path.join("shared/c/object"));
        for url in
            [&file, "mem:a", "https://host/a?secret", "http://host/a", "ftp://a", "/etc/passwd", ""]
        {
            let error = read(&Fetcher::new(), url, 0..3).await.unwrap_err();
            assert!(matches!(error, Error::Refused { .. }), "{url}");
            assert!(!error.to_string().contains("secret"), "the query of a URL is a secret");
        }
        let gone = Fetcher::new().with_directory(path.join("gone"));
        assert!(matches!(read(&gone, &file, 0..3).await, Err(Error::Refused { .. })));
    }

    #[tokio::test]
    async fn memory_is_read_through_the_store_that_was_handed_in() {
        let store = Arc::new(MemoryStore::new());
        let key = "a/b".parse().unwrap();
        let content = Bytes::from(vec![7; 5_000_000]);
        store.put(&key, content.clone(), Condition::Absent).await.unwrap();
        let url = store.locate(&key, 0..5_000_000, std::time::Duration::ZERO).await.unwrap();
        let fetcher = Fetcher::new().with_memory(store.clone());
        assert_eq!(read(&fetcher, &url, 0..5_000_000).await, Ok(content.clone()));
        assert_eq!(read(&fetcher, &url, 4_999_999..u64::MAX / 2).await, Ok(content.slice(..1)));
        assert!(matches!(read(&fetcher, "mem:../x", 0..1).await, Err(Error::Refused { .. })));
        assert!(matches!(read(&fetcher, "mem:absent", 0..1).await, Err(Error::NotFound { .. })));
        store.fail_next(Call::Get, Fault::FailBefore);
        assert!(matches!(read(&fetcher, &url, 0..1).await, Err(Error::Unavailable { .. })));
    }
}
