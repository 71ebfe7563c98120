//! The key chain: KEK → stream key → chunk key → what encrypts and authenticates one chunk.
//!
//! ```text
//! KEK          32 bytes from a file, several by id; the newest wraps, all unwrap
//!  └ stream    32 random bytes, one for the life of a stream id; stored wrapped by a KEK
//!     ├ digest     HKDF-SHA256(stream key, "pyramid digest v1")
//!     └ chunk      32 random bytes for each chunk; stored in its header, wrapped by the stream key
//!        ├ enc     HKDF-SHA256(chunk key, "pyramid chunk enc v1")
//!        └ mac     HKDF-SHA256(chunk key, "pyramid chunk mac v1")
//! ```
//!
//! HKDF has no salt, the label is its `info`. Wrapping is AES-256 key wrap (RFC 3394), 40 bytes: it
//! needs no nonce, so it has no limit on how many keys one KEK wraps, and it notices a wrong key.
//!
//! No type here shows its bytes in `Debug`, and all wipe their memory when dropped.
//!
//! The KEKs of a Writer by id: in one file, or in a directory as Kubernetes mounts a Secret.
//!
//! ```text
//! # Anything behind '#' is a comment.
//! 2026-01 = 64 lower-case hexadecimal digits
//! 2026-11 = 64 lower-case hexadecimal digits
//! ```
//!
//! The last line is the newest key: it wraps. All others only unwrap, so a key is added at the end
//! and removed when nothing is wrapped by it any more. Ids are 1 to 32 letters, digits, `.`, `_`
//! and `-`; no id is there twice.
//!
//! A directory has one file for each key, of exactly 32 bytes. Its name is the id: a whole number
//! from 1. The key with the highest number wraps. Names that begin with a dot are not looked at:
//! the kubelet keeps what the others lead to below them.

use std::{
    fmt,
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use aes_kw::{KeyInit, KwAes256};
use hkdf::Hkdf;
use pyramid_protocol::{Entropy, pb::stored::v1 as stored};
use sha2::Sha256;
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use crate::cluster_id::decode_hex;

/// Length of a key under AES key wrap. Unit: bytes.
pub const WRAPPED_KEY_LEN: usize = 40;

/// Length of every key. Unit: bytes.
pub const KEY_LEN: usize = 32;

/// Why a stream key cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnwrapError {
    /// The key file lacks this KEK: add it.
    #[error("the key file has no key {kek_id:?}; add the key that wrapped this stream's key")]
    UnknownKek {
        /// The id that was stored with the wrapped key.
        kek_id: String,
    },
    /// The KEK with this id did not wrap it: either the key file holds another key under this id,
    /// or the wrapped key is damaged.
    #[error(
        "the key {kek_id:?} of the key file does not open this stream's key; restore the right key \
         file"
    )]
    WrongKey {
        /// The id that was stored with the wrapped key.
        kek_id: String,
    },
}

/// The key under which all chunk keys of one stream are wrapped.
#[derive(Clone, Debug)]
pub struct StreamKey(Secret);

impl StreamKey {
    /// A new random key.
    #[must_use]
    pub fn random(entropy: &dyn Entropy) -> Self {
        Self(Secret::random(entropy))
    }

    /// The key in these bytes, or `None` if they are not 32.
    pub(crate) fn from_slice(bytes: &[u8]) -> Option<Self> {
        Secret::from_slice(bytes).map(Self)
    }

    /// For the one place that seals it into a key object.
    pub(crate) fn as_bytes(&self) -> &[u8; KEY_LEN] {
        self.0.as_bytes()
    }

    pub(crate) fn wrap(&self, key: &ChunkKey) -> [u8; WRAPPED_KEY_LEN] {
        wrap(&self.0, &key.0)
    }

    /// The chunk key in `wrapped`, or `None` if this key did not wrap it.
    pub(crate) fn unwrap(&self, wrapped: &[u8]) -> Option<ChunkKey> {
        unwrap(&self.0, wrapped).map(ChunkKey)
    }

    pub(crate) fn digest_key(&self) -> DigestKey {
        DigestKey(derive(&self.0, "pyramid digest v1"))
    }
}

/// The random key of one chunk, or of one sealed object.
#[derive(Debug)]
pub(crate) struct ChunkKey(Secret);

impl ChunkKey {
    pub(crate) fn random(entropy: &dyn Entropy) -> Self {
        Self(Secret::random(entropy))
    }

    /// The keys of frames, for objects of the kind `kind`: `chunk`, or that of a sealed object.
    pub(crate) fn frame_keys(&self, kind: &str) -> FrameKeys {
        FrameKeys {
            encryption: derive(&self.0, &format!("pyramid {kind} enc v1")),
            mac: derive(&self.0, &format!("pyramid {kind} mac v1")),
        }
    }
}

/// What opens the frames of one chunk and nothing else. A `ChunkLocation` carries it.
#[derive(Clone, Debug)]
pub(crate) struct FrameKeys {
    encryption: Secret,
    mac: Secret,
}

impl FrameKeys {
    pub(crate) fn from_slices(encryption: &[u8], mac: &[u8]) -> Option<Self> {
        Some(Self { encryption: Secret::from_slice(encryption)?, mac: Secret::from_slice(mac)? })
    }

    pub(crate) fn encryption(&self) -> &[u8; KEY_LEN] {
        self.encryption.as_bytes()
    }

    pub(crate) fn mac(&self) -> &[u8; KEY_LEN] {
        self.mac.as_bytes()
    }
}

/// The key of the digest chain of one stream.
#[derive(Clone, Debug)]
pub(crate) struct DigestKey(Secret);

impl DigestKey {
    pub(crate) fn as_bytes(&self) -> &[u8; KEY_LEN] {
        self.0.as_bytes()
    }
}

impl Keks {
    /// The stream key as the log and State hold it: under the newest KEK.
    #[must_use]
    pub fn wrap(&self, key: &StreamKey) -> stored::WrappedKey {
        let (kek_id, kek) = self.newest();
        stored::WrappedKey { kek_id: kek_id.to_owned(), wrapped: wrap(kek, &key.0).to_vec().into() }
    }

    /// The stream key in `wrapped`.
    ///
    /// # Errors
    ///
    /// The KEK is not in the key file, or does not open it.
    pub fn unwrap(&self, wrapped: &stored::WrappedKey) -> Result<StreamKey, UnwrapError> {
        let stored::WrappedKey { kek_id, wrapped } = wrapped;
        self.unwrap_secret(kek_id, wrapped).map(StreamKey)
    }

    /// The id of the KEK that wraps, and a key wrapped by it.
    pub(crate) fn wrap_chunk_key(&self, key: &ChunkKey) -> (&str, [u8; WRAPPED_KEY_LEN]) {
        let (kek_id, kek) = self.newest();
        (kek_id, wrap(kek, &key.0))
    }

    pub(crate) fn unwrap_chunk_key(
        &self,
        kek_id: &str,
        wrapped: &[u8],
    ) -> Result<ChunkKey, UnwrapError> {
        self.unwrap_secret(kek_id, wrapped).map(ChunkKey)
    }

    fn unwrap_secret(&self, kek_id: &str, wrapped: &[u8]) -> Result<Secret, UnwrapError> {
        let Some(kek) = self.by_id(kek_id) else {
            return Err(UnwrapError::UnknownKek { kek_id: kek_id.to_owned() });
        };
        unwrap(kek, wrapped).ok_or_else(|| UnwrapError::WrongKey { kek_id: kek_id.to_owned() })
    }
}

fn wrap(by: &Secret, key: &Secret) -> [u8; WRAPPED_KEY_LEN] {
    let mut wrapped = [0; WRAPPED_KEY_LEN];
    KwAes256::new(by.as_bytes().into())
        .wrap_key(key.as_bytes(), &mut wrapped)
        .expect("32 bytes wrap into 40");
    wrapped
}

fn unwrap(by: &Secret, wrapped: &[u8]) -> Option<Secret> {
    if wrapped.len() != WRAPPED_KEY_LEN {
        return None;
    }
    Secret::fill_with(|key| {
        KwAes256::new(by.as_bytes().into()).unwrap_key(wrapped, key).map(|_| ()).ok()
    })
}

fn derive(key: &Secret, label: &str) -> Secret {
    Secret::fill_with(|derived| {
        Hkdf::<Sha256>::new(None, key.as_bytes()).expand(label.as_bytes(), derived).ok()
    })
    .expect("HKDF-SHA256 gives up to 8,160 bytes, and 32 are asked for")
}

/// On the heap, so that moving a key moves a pointer and leaves no copy behind.
#[derive(Clone)]
pub(crate) struct Secret(Box<[u8; KEY_LEN]>);

impl Secret {
    pub(crate) fn random(entropy: &dyn Entropy) -> Self {
        let mut secret = Self::zero();
        entropy.fill(secret.0.as_mut());
        secret
    }

    pub(crate) fn from_slice(bytes: &[u8]) -> Option<Self> {
        Self::fill_with(|key| (bytes.len() == KEY_LEN).then(|| key.copy_from_slice(bytes)))
    }

    /// The key that `fill` writes, or `None` if it cannot.
    pub(crate) fn fill_with(fill: impl FnOnce(&mut [u8; KEY_LEN]) -> Option<()>) -> Option<Self> {
        let mut secret = Self::zero();
        fill(&mut secret.0)?;
        Some(secret)
    }

    pub(crate) fn as_bytes(&self) -> &[u8; KEY_LEN] {
        &self.0
    }

    fn zero() -> Self {
        Self(Box::new([0; KEY_LEN]))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[hidden]")
    }
}

impl Drop for Secret {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl ZeroizeOnDrop for Secret {}

/// Both are known to whoever compares them: how long it takes tells nobody anything.
impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl Eq for Secret {}

/// Longest id of a KEK. Unit: bytes. The header of a sealed object has this much room.
pub const KEK_ID_BYTES_MAX: usize = 32;

/// Longest key file. Unit: bytes. Some hundred keys.
const FILE_BYTES_MAX: usize = 64 << 10;

/// The KEKs of a Writer. There is at least one; without one there is no encryption, and without
/// encryption nothing is stored.
#[derive(Clone, PartialEq, Eq)]
pub struct Keks {
    /// Oldest first, not empty.
    keys: Vec<(String, Secret)>,
}

/// Why there are no KEKs. No message shows a part of a key.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// There is no key file, or it cannot be read.
    #[error(
        "read the key file {}; nothing is stored without encryption, so name a file with at least \
         one line \"id = 64 hexadecimal digits\", or a directory with a key of 32 bytes in the file \
         \"1\"", path.display()
    )]
    Unreadable {
        /// The file or directory.
        path: PathBuf,
        /// What the operating system said.
        source: io::Error,
    },
    /// The text is no key file.
    #[error("line {line} of the key file: {reason}")]
    Malformed {
        /// Counted from 1.
        line: usize,
        /// What must be changed.
        reason: &'static str,
    },
    /// A file of a directory holds no key.
    #[error("{}: {reason}", path.display())]
    NotKey {
        /// The file.
        path: PathBuf,
        /// What must be changed.
        reason: &'static str,
    },
    /// There is no key.
    #[error(
        "there is no key; nothing is stored without encryption, so add a line \"id = 64 hexadecimal \
         digits\" to the key file, or to a directory of keys the file \"1\" with 32 random bytes"
    )]
    Empty,
}

impl Keks {
    /// Reads a key file, or a directory of keys. Blocks.
    ///
    /// # Errors
    ///
    /// All of [`LoadError`].
    pub fn load(path: &Path) -> Result<Self, LoadError> {
        if path.is_dir() {
            return load_directory(path);
        }
        let mut text = Zeroizing::new(String::with_capacity(FILE_BYTES_MAX + 1));
        let len_max = u64::try_from(FILE_BYTES_MAX + 1).unwrap_or(u64::MAX);
        File::open(path)
            .and_then(|file| file.take(len_max).read_to_string(&mut text))
            .map_err(|source| LoadError::Unreadable { path: path.to_owned(), source })?;
        Self::parse(&text)
    }

    /// Reads the text of a key file.
    ///
    /// # Errors
    ///
    /// [`LoadError::Malformed`] and [`LoadError::Empty`].
    pub fn parse(text: &str) -> Result<Self, LoadError> {
        if text.len() > FILE_BYTES_MAX {
            return Err(LoadError::Malformed { line: 1, reason: "the file is above 64 KiB" });
        }
        let mut keys = Vec::new();
        for (index, line) in text.lines().enumerate() {
            let content = line.split_once('#').map_or(line, |(content, _)| content).trim();
            if content.is_empty() {
                continue;
            }
            let key = parse_line(content, &keys)
                .map_err(|reason| LoadError::Malformed { line: index + 1, reason })?;
            keys.push(key);
        }
        if keys.is_empty() { Err(LoadError::Empty) } else { Ok(Self { keys }) }
    }

    /// The text of a new key file with one random key.
    ///
    /// # Panics
    ///
    /// If `id` is no id of a KEK.
    #[must_use]
    pub fn generate(id: &str, entropy: &dyn Entropy) -> Zeroizing<String> {
        assert!(is_kek_id(id), "{id:?} is no id of a key");
        let key = Secret::random(entropy);
        let digits = Zeroizing::new(hex::encode(key.as_bytes()));
        Zeroizing::new(format!(
            "# Key file of Pyramid: one line for each key, \"id = 64 hexadecimal digits\".\n\
             # The last key wraps, all unwrap. Whoever has this file and the object store reads\n\
             # everything; without this file nobody does. Keep a copy in a safe place.\n\
             {id} = {}\n",
            *digits
        ))
    }

    /// Ids of the keys, oldest first. The last one wraps.
    pub fn ids(&self) -> impl Iterator<Item = &str> {
        self.keys.iter().map(|(id, _)| id.as_str())
    }

    /// The id of the key that wraps.
    #[must_use]
    pub fn newest_id(&self) -> &str {
        self.newest().0
    }

    fn newest(&self) -> (&str, &Secret) {
        let (id, key) = self.keys.last().expect("a key file without keys is refused");
        (id, key)
    }

    fn by_id(&self, wanted: &str) -> Option<&Secret> {
        self.keys.iter().find_map(|(id, key)| (id == wanted).then_some(key))
    }
}

impl fmt::Debug for Keks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.ids()).finish()
    }
}

fn parse_line(
    content: &str,
    before: &[(String, Secret)],
) -> Result<(String, Secret), &'static str> {
    let Some((id, digits)) = content.split_once('=') else {
        return Err("expected \"id = 64 hexadecimal digits\"");
    };
    let id = id.trim_end();
    if !is_kek_id(id) {
        return Err("an id is 1 to 32 letters, digits, '.', '_' and '-'");
    }
    if before.iter().any(|(other, _)| other == id) {
        return Err("this id is there twice");
    }
    let key = decode_hex::<KEY_LEN>(digits.trim_start()).map(Zeroizing::new);
    let key = key.ok_or("a key is 64 lower-case hexadecimal digits")?;
    let key = Secret::from_slice(key.as_slice()).ok_or("a key has 32 bytes")?;
    Ok((id.to_owned(), key))
}

pub(crate) fn is_kek_id(text: &str) -> bool {
    (1..=KEK_ID_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Most keys of a directory.
const KEYS_MAX: usize = 1_000;

/// Reads all keys of a directory.
fn load_directory(directory: &Path) -> Result<Keks, LoadError> {
    let unreadable = |path: &Path, source| LoadError::Unreadable { path: path.to_owned(), source };
    // All names lead through one link that the kubelet turns: what it led to at the first file
    // counts for all.
    let directory =
        fs::canonicalize(directory.join("..data")).unwrap_or_else(|_| directory.to_owned());
    let entries = fs::read_dir(&directory).map_err(|source| unreadable(&directory, source))?;
    let mut keys: Vec<(u32, Secret)> = Vec::new();
    for entry in entries {
        let path = entry.map_err(|source| unreadable(&directory, source))?.path();
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned());
        let name = name.unwrap_or_default();
        if name.starts_with('.') {
            continue;
        }
        let not_key = |reason| LoadError::NotKey { path: path.clone(), reason };
        let Some(number) = number(&name) else {
            return Err(not_key(
                "the name of a key's file is a whole number from 1, without leading zeros",
            ));
        };
        if keys.len() == KEYS_MAX {
            return Err(not_key("a directory holds at most 1000 keys"));
        }
        let key = read_key(&path).map_err(|source| unreadable(&path, source))?;
        let key = key.ok_or_else(|| not_key("a key's file has exactly 32 bytes"))?;
        keys.push((number, key));
    }
    keys.sort_unstable_by_key(|(number, _)| *number);
    if keys.is_empty() {
        return Err(LoadError::Empty);
    }
    Ok(Keks { keys: keys.into_iter().map(|(number, key)| (number.to_string(), key)).collect() })
}

/// The number that a name is, in its one form.
fn number(name: &str) -> Option<u32> {
    let number: u32 = name.parse().ok()?;
    (number > 0 && number.to_string() == name).then_some(number)
}

fn read_key(path: &Path) -> io::Result<Option<Secret>> {
    // One more byte than a key shows that there are too many.
    let mut bytes = Zeroizing::new([0; KEY_LEN + 1]);
    let mut file = File::open(path)?;
    let mut len = 0;
    while let Some(rest) = bytes.get_mut(len..).filter(|rest| !rest.is_empty()) {
        match file.read(rest)? {
            0 => break,
            read => len += read,
        }
    }
    Ok(bytes.get(..len).and_then(Secret::from_slice))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use bytes::Bytes;
    use pyramid_protocol::SeededEntropy;

    use super::*;

    fn directory(files: &[(&str, &[u8])]) -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        for (name, content) in files {
            fs::write(directory.path().join(name), content).unwrap();
        }
        directory
    }

    fn ids(directory: &Path) -> Result<Vec<String>, String> {
        let keks = Keks::load(directory).map_err(|error| error.to_string())?;
        Ok(keks.ids().map(str::to_owned).collect())
    }

    #[test]
    fn keys_are_ordered_as_numbers_and_the_highest_wraps() {
        let files: [(&str, &[u8]); 3] = [("10", &[10; 32]), ("9", &[9; 32]), ("1", &[1; 32])];
        let directory = directory(&files);
        assert_eq!(ids(directory.path()), Ok(["1", "9", "10"].map(str::to_owned).to_vec()));
        let keks = Keks::load(directory.path()).unwrap();
        let (id, key) = keks.newest();
        assert_eq!((id, key.as_bytes()), ("10", &[10; 32]));
        assert_eq!(keks.by_id("9").unwrap().as_bytes(), &[9; 32]);
    }

    /// As the kubelet mounts a Secret: links to a hidden directory, which it exchanges.
    #[test]
    fn a_mounted_secret_is_read_through_its_links() {
        let directory = directory(&[]);
        let path = directory.path();
        fs::create_dir(path.join("..v1")).unwrap();
        fs::write(path.join("..v1/1"), [7; 32]).unwrap();
        symlink("..v1", path.join("..data")).unwrap();
        symlink("..data/1", path.join("1")).unwrap();
        let keks = Keks::load(path).unwrap();
        assert_eq!(keks.ids().collect::<Vec<_>>(), ["1"]);
        assert_eq!(keks.newest().1.as_bytes(), &[7; 32]);
    }

    #[test]
    fn what_is_no_key_is_refused_with_its_file() {
        assert_eq!(ids(directory(&[("1", &[1; 32])]).path()), Ok(vec!["1".into()]));
        for len in [0, 31, 33, 64] {
            let directory = directory(&[("1", &vec![1; len])]);
            let refused = ids(directory.path()).unwrap_err();
            assert!(refused.ends_with("/1: a key's file has exactly 32 bytes"), "{len}: {refused}");
        }
        for name in ["0", "01", "+1", "a", "1.key", "-1", "4294967296"] {
            let directory = directory(&[(name, &[1; 32]), ("2", &[1; 32])]);
            let refused = ids(directory.path()).unwrap_err();
            assert!(refused.contains(&format!("/{name}: the name")), "{name}: {refused}");
        }
        let empty = directory(&[(".hidden", &[1; 32])]);
        assert!(matches!(Keks::load(empty.path()), Err(LoadError::Empty)));
    }

    #[test]
    fn a_directory_holds_at_most_1000_keys() {
        let many = directory(&[]);
        for number in 1..=KEYS_MAX {
            fs::write(many.path().join(number.to_string()), [1; 32]).unwrap();
        }
        assert_eq!(ids(many.path()).unwrap().len(), KEYS_MAX);
        fs::write(many.path().join("1001"), [1; 32]).unwrap();
        assert!(ids(many.path()).unwrap_err().contains("at most 1000 keys"));
    }

    fn secret(digits: &str) -> Secret {
        Secret::from_slice(&decode_hex::<32>(digits).unwrap()).unwrap()
    }

    fn kek_file(ids: &[&str]) -> String {
        let line = |(number, id): (usize, &&str)| {
            format!("{id} = {}\n", hex::encode([u8::try_from(number).unwrap(); 32]))
        };
        ids.iter().enumerate().map(line).collect()
    }

    #[test]
    fn wrapping_is_that_of_rfc_3394() {
        // Section 4.6: 256 bits of key data with a 256-bit KEK.
        let kek = secret("000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f");
        let key = secret("00112233445566778899aabbccddeeff000102030405060708090a0b0c0d0e0f");
        let wrapped =
            "28c9f404c4b810f4cbccb35cfb87f8263f5786e2d80ed326cbc7f0e71a99f43bfb988b9b7a02dd21";
        assert_eq!(hex::encode(wrap(&kek, &key)), wrapped);
        let wrapped: [u8; 40] = decode_hex(wrapped).unwrap();
        assert_eq!(unwrap(&kek, &wrapped).map(|key| *key.as_bytes()), Some(*key.as_bytes()));
        for bit in 0..320 {
            let mut changed = wrapped;
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(unwrap(&kek, &changed).is_none(), "bit {bit}");
        }
        assert!(unwrap(&kek, &wrapped[..39]).is_none());
        assert!(unwrap(&kek, &wrapped[..32]).is_none());
        assert!(unwrap(&kek, b"").is_none());
        assert!(unwrap(&key, &wrapped).is_none());
    }

    #[test]
    fn derived_keys_are_those_of_hkdf_sha256_without_salt() {
        // Computed by hand: hmac(hmac(32 zeros, key), label + "\x01").
        let key = secret("000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f");
        for (label, expected) in [
            (
                "pyramid chunk enc v1",
                "2a0ef93c8f28da8ed9dd3e258acc4b38318762d69bbf6334147e54217cb54099",
            ),
            (
                "pyramid chunk mac v1",
                "6cacf1e338a0bc4f75613e77f32b47cfacb7fecc29fcc279ef341c95637ad5f9",
            ),
            (
                "pyramid digest v1",
                "b13a36cea664c60369aaf26872018e3892a37ec8f1c41785d98ea28d4e204e18",
            ),
        ] {
            assert_eq!(hex::encode(derive(&key, label).as_bytes()), expected, "{label}");
        }
        let keys = ChunkKey(key.clone()).frame_keys("chunk");
        assert_eq!(keys.encryption(), derive(&key, "pyramid chunk enc v1").as_bytes());
        assert_eq!(keys.mac(), derive(&key, "pyramid chunk mac v1").as_bytes());
        let digest = StreamKey(key.clone()).digest_key();
        assert_eq!(digest.as_bytes(), derive(&key, "pyramid digest v1").as_bytes());
    }

    /// I6: a key that is missing, wrong or of another id, as State holds it.
    #[test]
    fn the_newest_kek_wraps_and_all_unwrap() {
        let entropy = SeededEntropy::new(1);
        let key = StreamKey::random(&entropy);
        let old = Keks::parse(&kek_file(&["a", "b"])).unwrap();
        let new = Keks::parse(&kek_file(&["a", "b", "c"])).unwrap();
        assert_eq!(new.ids().collect::<Vec<_>>(), ["a", "b", "c"]);

        let by_old = old.wrap(&key);
        assert_eq!(by_old.kek_id, "b");
        assert_eq!(new.unwrap(&by_old).unwrap().as_bytes(), key.as_bytes());
        let by_new = new.wrap(&key);
        assert_eq!(by_new.kek_id, "c");
        assert_eq!(new.unwrap(&by_new).unwrap().as_bytes(), key.as_bytes());
        let unknown = old.unwrap(&by_new).unwrap_err();
        assert_eq!(unknown, UnwrapError::UnknownKek { kek_id: "c".to_owned() });

        let wrong = |wrapped: stored::WrappedKey| {
            let kek_id = wrapped.kek_id.clone();
            assert_eq!(new.unwrap(&wrapped).unwrap_err(), UnwrapError::WrongKey { kek_id });
        };
        wrong(stored::WrappedKey { kek_id: "a".to_owned(), ..by_new.clone() });
        wrong(stored::WrappedKey { wrapped: by_new.wrapped.slice(1..), ..by_new.clone() });
        wrong(stored::WrappedKey { wrapped: Bytes::new(), ..by_new });
    }

    #[test]
    fn a_generated_key_file_is_one() {
        let text = Keks::generate("2026-11", &SeededEntropy::new(1));
        let keks = Keks::parse(&text).unwrap();
        assert_eq!(keks.ids().collect::<Vec<_>>(), ["2026-11"]);
        assert_ne!(*text, *Keks::generate("2026-11", &SeededEntropy::new(2)));
    }

    #[test]
    fn comments_blanks_and_line_ends_do_not_matter() {
        let digits = hex::encode([9; 32]);
        let text =
            format!("\r\n# a comment\r\n  first={digits}  # old\r\n\n\tsecond   =   {digits}");
        assert_eq!(Keks::parse(&text).unwrap().ids().collect::<Vec<_>>(), ["first", "second"]);
    }

    #[test]
    fn a_file_that_is_none_is_refused_without_showing_it() {
        let digits = hex::encode([0xab; 32]);
        for (line, text) in [
            (1, digits.clone()),
            (1, format!("= {digits}")),
            (1, format!("a b = {digits}")),
            (1, format!("{} = {digits}", "i".repeat(KEK_ID_BYTES_MAX + 1))),
            (1, format!("a = {}", &digits[1..])),
            (1, format!("a = {digits}0")),
            (1, format!("a = {}", digits.to_uppercase())),
            (1, format!("a = {}g", &digits[1..])),
            (3, format!("a = {digits}\n\na = {digits}")),
            (1, "#".repeat((64 << 10) + 1)),
        ] {
            let error = Keks::parse(&text).unwrap_err();
            assert!(
                matches!(error, LoadError::Malformed { line: found, .. } if found == line),
                "{text}"
            );
            assert!(!format!("{error} {error:?}").contains("abab"), "{error}");
        }
        for empty in ["", "\n\n", "# a = b"] {
            assert!(matches!(Keks::parse(empty), Err(LoadError::Empty)), "{empty:?}");
        }
        let longest = format!("{} = {digits}", "i".repeat(KEK_ID_BYTES_MAX));
        assert!(Keks::parse(&longest).is_ok());
    }

    #[test]
    fn without_a_key_file_there_are_no_keys_and_the_error_says_what_to_do() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("kek");
        let error = Keks::load(&path).unwrap_err();
        assert!(matches!(error, LoadError::Unreadable { .. }));
        assert!(error.to_string().contains("name a file with at least one line"), "{error}");
        fs::write(&path, Keks::generate("k", &SeededEntropy::new(1)).as_bytes()).unwrap();
        assert_eq!(Keks::load(&path).unwrap().ids().count(), 1);
    }

    #[test]
    fn no_key_shows_its_bytes() {
        let key = StreamKey::from_slice(&[0xab; 32]).unwrap();
        let chunk_key = ChunkKey(Secret::from_slice(&[0xab; 32]).unwrap());
        let keks = Keks::parse(&format!("k = {}", hex::encode([0xab; 32]))).unwrap();
        let frame_keys = chunk_key.frame_keys("chunk");
        let shown = format!("{key:?} {chunk_key:?} {frame_keys:?} {keks:?} {:?}", key.digest_key());
        assert_eq!(
            shown,
            "StreamKey([hidden]) ChunkKey([hidden]) FrameKeys { encryption: [hidden], mac: [hidden] } \
             [\"k\"] DigestKey([hidden])"
        );
    }
}
