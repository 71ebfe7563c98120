//! The key hierarchy: a KEK wraps stream keys, and a stream key wraps chunk keys.
//!
//! ```text
//! KEK          32 bytes from a file, several by id; the newest wraps, all unwrap
//!  ├ name      HKDF-SHA256(KEK, "pyramid name v1"); authenticates names and owner files
//!  └ stream    generations of 32 random bytes; a rotation adds one; stored wrapped by a KEK
//!     ├ digest     HKDF-SHA256(first generation, "pyramid digest v1")
//!     ├ erasure    HKDF-SHA256(first generation, "pyramid erasure v1")
//!     ├ writer     HKDF-SHA256(generation, "pyramid chunk writer v1")
//!     ├ index      HKDF-SHA256(generation, "pyramid index v1"); wraps the key of each index page
//!     └ chunk      32 random bytes for each chunk; stored in its header, wrapped by a generation
//!        ├ enc     HKDF-SHA256(chunk key, "pyramid chunk enc v1")
//!        ├ mac     HKDF-SHA256(chunk key, "pyramid chunk mac v1")
//!        └ pads    HKDF-SHA256(chunk key, "pyramid chunk digest before v1" or "… after v1")
//! ```
//!
//! Readers get only `enc` and `mac`.
//!
//! HKDF uses no salt and takes the label as `info`. Keys are wrapped with AES-256 key wrap
//! (RFC 3394), which adds 8 bytes. Key wrap detects a wrong key and needs no nonce, so one KEK can
//! wrap any number of keys.
//!
//! All key types hide their bytes in `Debug` output and zero their memory on drop.

use std::{
    fmt,
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use aes_kw::{KeyInit, KwAes256};
use hkdf::Hkdf;
use pyramid_protocol::pb::stored::v1 as stored;
use pyramid_runtime::{Entropy, input};
use sha2::{Digest as _, Sha256};
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use crate::cluster_id::decode_hex;

/// The number of bytes that key wrap adds.
const WRAP_OVERHEAD: usize = 8;

/// The length of a single wrapped key in bytes.
pub const WRAPPED_KEY_LEN: usize = KEY_LEN + WRAP_OVERHEAD;

/// The maximum number of generations of a stream key. They take half of a key object.
pub const KEY_GENERATIONS_MAX: usize = 1_024;

/// The length of every key in bytes.
pub const KEY_LEN: usize = 32;

/// The length of the fingerprint of a KEK in bytes.
pub const FINGERPRINT_LEN: usize = 16;

/// An error from unwrapping a stream key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnwrapError {
    /// The required KEK must be added to the key file.
    #[error("the key file has no key {kek_id:?}; add the key that wrapped this stream's key")]
    UnknownKek { kek_id: String },
    /// The key file has a different key under this id, or the wrapped key is damaged.
    #[error(
        "key {kek_id:?} in the key file cannot unwrap this stream's key; restore the original \
         key file"
    )]
    WrongKey { kek_id: String },
}

/// The key of one stream, with all its generations. They are numbered from 1. The newest one
/// protects new chunks, and the others keep older chunks readable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamKey(Vec<Secret>);

impl StreamKey {
    /// Creates a key with one generation.
    #[must_use]
    pub fn random(entropy: &dyn Entropy) -> Self {
        Self(vec![Secret::random(entropy)])
    }

    /// Adds a random generation. Returns `None` if the key has [`KEY_GENERATIONS_MAX`].
    #[must_use]
    pub fn rotate(mut self, entropy: &dyn Entropy) -> Option<Self> {
        self.0.push(Secret::random(entropy));
        (self.0.len() <= KEY_GENERATIONS_MAX).then_some(self)
    }

    /// Returns the number of the newest generation.
    #[must_use]
    pub fn generation(&self) -> u32 {
        u32::try_from(self.0.len()).unwrap_or(u32::MAX)
    }

    /// Returns whether this key has all generations of `older`.
    #[must_use]
    pub fn extends(&self, older: &Self) -> bool {
        self.0.starts_with(&older.0)
    }

    /// Returns the key as it was when `generation` was the newest, or `None` if there is no such
    /// generation.
    #[must_use]
    pub fn at_generation(&self, generation: u32) -> Option<Self> {
        let older = self.0.get(..usize::try_from(generation).ok()?)?;
        (!older.is_empty()).then(|| Self(older.to_vec()))
    }

    /// Returns the keys that encrypt index pages. The id of each is the number of its generation.
    pub(crate) fn index_keys(&self) -> Keks {
        let keys = (1_u32..).zip(&self.0);
        Keks {
            keys: keys
                .map(|(id, key)| (id.to_string(), derive(key, "pyramid index v1")))
                .collect(),
        }
    }

    /// Returns `None` unless `bytes` has 32 bytes for each of 1 to [`KEY_GENERATIONS_MAX`]
    /// generations.
    pub(crate) fn from_slice(bytes: &[u8]) -> Option<Self> {
        if !(1..=KEY_GENERATIONS_MAX * KEY_LEN).contains(&bytes.len()) {
            return None;
        }
        bytes
            .chunks(KEY_LEN)
            .map(Secret::from_slice)
            .collect::<Option<_>>()
            .map(Self)
    }

    /// Exposes the raw generations, oldest first, so that they can be wrapped or encrypted.
    pub(crate) fn to_bytes(&self) -> Zeroizing<Vec<u8>> {
        let mut bytes = Zeroizing::new(Vec::with_capacity(self.0.len() * KEY_LEN));
        self.0
            .iter()
            .for_each(|key| bytes.extend_from_slice(key.as_bytes()));
        bytes
    }

    /// Wraps a chunk key with the newest generation.
    pub(crate) fn wrap(&self, key: &ChunkKey) -> [u8; WRAPPED_KEY_LEN] {
        wrap(self.0.last().expect("there is always a generation"), &key.0)
    }

    /// Unwraps a chunk key. Returns `None` if it was not wrapped by this generation.
    pub(crate) fn unwrap(&self, generation: u32, wrapped: &[u8]) -> Option<ChunkKey> {
        unwrap(self.by_generation(generation)?, wrapped).map(ChunkKey)
    }

    /// Returns whether any generation has wrapped this chunk key.
    pub(crate) fn has_wrapped(&self, wrapped: &[u8]) -> bool {
        self.0.iter().any(|key| unwrap(key, wrapped).is_some())
    }

    /// Derives the key with which a Writer authenticates the heads of chunks.
    pub(crate) fn writer_key(&self, generation: u32) -> Option<Secret> {
        Some(derive(
            self.by_generation(generation)?,
            "pyramid chunk writer v1",
        ))
    }

    /// Derives the key of the stream's digest chain, which no rotation changes.
    pub(crate) fn digest_key(&self) -> Secret {
        derive(
            self.0.first().expect("there is always a generation"),
            "pyramid digest v1",
        )
    }

    /// Derives the key under which erasures hash the keys of records. No rotation changes it.
    pub(crate) fn erasure_key(&self) -> Secret {
        let first = self.0.first().expect("there is always a generation");
        derive(first, "pyramid erasure v1")
    }

    fn by_generation(&self, generation: u32) -> Option<&Secret> {
        self.0
            .get(usize::try_from(generation.checked_sub(1)?).ok()?)
    }
}

/// The random key of one chunk or encrypted object.
#[derive(Debug)]
pub(crate) struct ChunkKey(Secret);

impl ChunkKey {
    pub(crate) fn random(entropy: &dyn Entropy) -> Self {
        Self(Secret::random(entropy))
    }

    /// Encrypts or decrypts a digest with a one-time pad. `position` is `before` or `after`.
    pub(crate) fn mask_digest(&self, position: &str, mut digest: [u8; KEY_LEN]) -> [u8; KEY_LEN] {
        let pad = derive(&self.0, &format!("pyramid chunk digest {position} v1"));
        digest
            .iter_mut()
            .zip(pad.as_bytes())
            .for_each(|(byte, pad)| *byte ^= pad);
        digest
    }

    /// Derives the frame keys. `kind` is `chunk` or the kind of an encrypted object.
    pub(crate) fn frame_keys(&self, kind: &str) -> FrameKeys {
        FrameKeys {
            encryption: derive(&self.0, &format!("pyramid {kind} enc v1")),
            mac: derive(&self.0, &format!("pyramid {kind} mac v1")),
        }
    }
}

/// The keys that open the frames of a single chunk. Readers receive them in a `ChunkLocation`.
#[derive(Clone, Debug)]
pub(crate) struct FrameKeys {
    encryption: Secret,
    mac: Secret,
}

impl FrameKeys {
    pub(crate) fn from_slices(encryption: &[u8], mac: &[u8]) -> Option<Self> {
        Some(Self {
            encryption: Secret::from_slice(encryption)?,
            mac: Secret::from_slice(mac)?,
        })
    }

    pub(crate) fn encryption(&self) -> &[u8; KEY_LEN] {
        self.encryption.as_bytes()
    }

    pub(crate) fn mac(&self) -> &[u8; KEY_LEN] {
        self.mac.as_bytes()
    }
}

impl Keks {
    /// Wraps a stream key with the newest KEK, for storage in the log and the state.
    #[must_use]
    pub fn wrap(&self, key: &StreamKey) -> stored::WrappedKey {
        let (kek_id, kek) = self.newest();
        let bytes = key.to_bytes();
        let mut wrapped = vec![0; bytes.len() + WRAP_OVERHEAD];
        wrap_into(kek, &bytes, &mut wrapped);
        stored::WrappedKey {
            kek_id: kek_id.to_owned(),
            wrapped: wrapped.into(),
        }
    }

    /// Unwraps a stream key.
    ///
    /// # Errors
    ///
    /// Fails if the KEK is missing from the key file or does not match.
    pub fn unwrap(&self, wrapped: &stored::WrappedKey) -> Result<StreamKey, UnwrapError> {
        let stored::WrappedKey { kek_id, wrapped } = wrapped;
        self.unwrap_with(kek_id, |kek| {
            let mut bytes = Zeroizing::new(vec![0; wrapped.len().checked_sub(WRAP_OVERHEAD)?]);
            unwrap_into(kek, wrapped, &mut bytes)?;
            StreamKey::from_slice(&bytes)
        })
    }

    /// Derives the keys that authenticate names, newest first.
    pub(crate) fn name_keys(&self) -> Vec<Secret> {
        let keks = self.keys.iter().rev();
        keks.map(|(_, kek)| derive(kek, "pyramid name v1"))
            .collect()
    }

    /// Wraps a key with the newest KEK, and also returns the id of that KEK.
    pub(crate) fn wrap_chunk_key(&self, key: &ChunkKey) -> (&str, [u8; WRAPPED_KEY_LEN]) {
        let (kek_id, kek) = self.newest();
        (kek_id, wrap(kek, &key.0))
    }

    pub(crate) fn unwrap_chunk_key(
        &self,
        kek_id: &str,
        wrapped: &[u8],
    ) -> Result<ChunkKey, UnwrapError> {
        self.unwrap_with(kek_id, |kek| unwrap(kek, wrapped).map(ChunkKey))
    }

    fn unwrap_with<T>(
        &self,
        kek_id: &str,
        unwrap: impl FnOnce(&Secret) -> Option<T>,
    ) -> Result<T, UnwrapError> {
        let Some(kek) = self.by_id(kek_id) else {
            return Err(UnwrapError::UnknownKek {
                kek_id: kek_id.to_owned(),
            });
        };
        unwrap(kek).ok_or_else(|| UnwrapError::WrongKey {
            kek_id: kek_id.to_owned(),
        })
    }
}

fn wrap(by: &Secret, key: &Secret) -> [u8; WRAPPED_KEY_LEN] {
    let mut wrapped = [0; WRAPPED_KEY_LEN];
    wrap_into(by, key.as_bytes(), &mut wrapped);
    wrapped
}

fn wrap_into(by: &Secret, keys: &[u8], wrapped: &mut [u8]) {
    KwAes256::new(by.as_bytes().into())
        .wrap_key(keys, wrapped)
        .expect("the output is 8 bytes longer than the keys");
}

fn unwrap(by: &Secret, wrapped: &[u8]) -> Option<Secret> {
    Secret::fill_with(|key| unwrap_into(by, wrapped, key))
}

fn unwrap_into(by: &Secret, wrapped: &[u8], keys: &mut [u8]) -> Option<()> {
    if keys.is_empty() || wrapped.len() != keys.len() + WRAP_OVERHEAD {
        return None;
    }
    KwAes256::new(by.as_bytes().into())
        .unwrap_key(wrapped, keys)
        .map(|_| ())
        .ok()
}

fn derive(key: &Secret, label: &str) -> Secret {
    Secret::fill_with(|derived| {
        Hkdf::<Sha256>::new(None, key.as_bytes())
            .expand(label.as_bytes(), derived)
            .ok()
    })
    .expect("32 bytes are within the HKDF output limit")
}

/// A 32-byte key that is zeroed on drop. It is boxed so that moves do not leave copies in memory.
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

    /// Creates a key that `fill` writes in place. Returns `None` if `fill` fails.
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

/// The comparison need not be constant-time, because neither side comes from an attacker.
impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl Eq for Secret {}

/// The maximum length of a KEK id in bytes. It is the size of the field in an encrypted object's
/// header.
pub const KEK_ID_BYTES_MAX: usize = 32;

/// The maximum size of a key file in bytes, which is enough for several hundred keys.
pub const KEY_FILE_BYTES_MAX: u64 = 64 << 10;

/// The key encryption keys of a Writer. There is always at least one, because nothing is stored
/// unencrypted.
///
/// KEKs are loaded from a key file, or from a directory such as a mounted Secret:
///
/// ```text
/// # '#' starts a comment.
/// 2026-01 = 64 lower-case hexadecimal digits
/// 2026-11 = 64 lower-case hexadecimal digits
/// ```
///
/// The last line holds the newest key, which is used for wrapping. The others only unwrap. To
/// rotate, append a key, and remove the old one once it wraps nothing. Ids are unique and consist
/// of 1 to 32 letters, digits, `.`, `_` or `-`.
///
/// A directory has one file of exactly 32 bytes per key. The file name is the id, a positive
/// integer, and the highest id is used for wrapping. Names that start with a dot are ignored,
/// because the kubelet stores its symlink targets there.
#[derive(Clone, PartialEq, Eq)]
pub struct Keks {
    /// The ids and keys, oldest first. The list is never empty.
    keys: Vec<(String, Secret)>,
}

/// An error from loading KEKs. Messages never contain key material.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The key file is missing or unreadable.
    #[error(
        "read the key file {}; encryption is mandatory, so specify a file with at least one line \
         \"id = 64 hexadecimal digits\", or a directory with a 32-byte key in a file named \"1\"",
        path.display()
    )]
    Unreadable { path: PathBuf, source: io::Error },
    /// The key file has a syntax error.
    #[error("line {line} of the key file: {reason}")]
    Malformed {
        /// The line number, starting at 1.
        line: usize,
        reason: &'static str,
    },
    /// A file in the key directory is not a valid key.
    #[error("{}: {reason}", path.display())]
    NotKey { path: PathBuf, reason: &'static str },
    /// The file or directory contains no keys.
    #[error(
        "no encryption key found; add a line \"id = 64 hexadecimal digits\" to the key file, or \
         a file named \"1\" with 32 random bytes to the key directory"
    )]
    Empty,
}

impl Keks {
    /// Loads a key file or a key directory. This function blocks.
    ///
    /// # Errors
    ///
    /// Fails if the path is unreadable, is malformed or contains no keys.
    pub fn load(path: &Path) -> Result<Self, LoadError> {
        if path.is_dir() {
            return load_directory(path);
        }
        let text = input::read_file(path, KEY_FILE_BYTES_MAX);
        let text = text.map_err(|source| LoadError::Unreadable {
            path: path.to_owned(),
            source,
        })?;
        Self::parse(&Zeroizing::new(text))
    }

    /// Parses the text of a key file.
    ///
    /// # Errors
    ///
    /// Returns [`LoadError::Malformed`] or [`LoadError::Empty`].
    pub fn parse(text: &str) -> Result<Self, LoadError> {
        if text.len() as u64 > KEY_FILE_BYTES_MAX {
            return Err(LoadError::Malformed {
                line: 1,
                reason: "the key file exceeds 64 KiB",
            });
        }
        let mut keys = Vec::new();
        for (index, line) in text.lines().enumerate() {
            let content = line
                .split_once('#')
                .map_or(line, |(content, _)| content)
                .trim();
            if content.is_empty() {
                continue;
            }
            let key = parse_line(content, &keys).map_err(|reason| LoadError::Malformed {
                line: index + 1,
                reason,
            })?;
            keys.push(key);
        }
        if keys.is_empty() {
            Err(LoadError::Empty)
        } else {
            Ok(Self { keys })
        }
    }

    /// Generates the text of a new key file with one random key.
    ///
    /// # Panics
    ///
    /// Panics if `id` is not a valid KEK id.
    #[must_use]
    pub fn generate(id: &str, entropy: &dyn Entropy) -> Zeroizing<String> {
        assert!(is_kek_id(id), "invalid key id {id:?}");
        let key = Secret::random(entropy);
        let digits = Zeroizing::new(hex::encode(key.as_bytes()));
        Zeroizing::new(format!(
            "# Pyramid key file. Each line has the form \"id = 64 hexadecimal digits\".\n\
             # The last key wraps new keys. This file gives access to all data in the object\n\
             # store, and the data is lost without it. Keep a copy in a safe place.\n\
             {id} = {}\n",
            *digits
        ))
    }

    /// Returns the key ids, oldest first.
    pub fn ids(&self) -> impl Iterator<Item = &str> {
        self.keys.iter().map(|(id, _)| id.as_str())
    }

    /// Returns the id of the key that is used for wrapping.
    #[must_use]
    pub fn newest_id(&self) -> &str {
        self.newest().0
    }

    /// Returns a value that identifies the material of a key and reveals nothing about it, or `None`
    /// for an unknown id. It is the start of the key's SHA-256, so users can compute it from a backup.
    #[must_use]
    pub fn fingerprint(&self, id: &str) -> Option<[u8; FINGERPRINT_LEN]> {
        Sha256::digest(self.by_id(id)?.as_bytes())
            .first_chunk()
            .copied()
    }

    /// Returns the same keys, with the key `id` as the one that is used for wrapping. An unknown id
    /// changes nothing.
    #[must_use]
    pub fn with_newest(&self, id: &str) -> Self {
        let mut keks = self.clone();
        keks.keys.sort_by_key(|(other, _)| other == id);
        keks
    }

    fn newest(&self) -> (&str, &Secret) {
        let (id, key) = self.keys.last().expect("there is always at least one key");
        (id, key)
    }

    fn by_id(&self, wanted: &str) -> Option<&Secret> {
        self.keys
            .iter()
            .find_map(|(id, key)| (id == wanted).then_some(key))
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
        return Err("a key id must be 1 to 32 letters, digits, '.', '_' or '-'");
    }
    if before.iter().any(|(other, _)| other == id) {
        return Err("duplicate key id");
    }
    let key = decode_hex::<KEY_LEN>(digits.trim_start()).map(Zeroizing::new);
    let key = key.ok_or("a key must be 64 lowercase hexadecimal digits")?;
    let key = Secret::from_slice(key.as_slice()).ok_or("a key must be 32 bytes long")?;
    Ok((id.to_owned(), key))
}

pub(crate) fn is_kek_id(text: &str) -> bool {
    (1..=KEK_ID_BYTES_MAX).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// The maximum number of keys in a directory.
const KEYS_MAX: usize = 1_000;

/// Loads a directory that has one file per key.
fn load_directory(directory: &Path) -> Result<Keks, LoadError> {
    let unreadable = |path: &Path, source| LoadError::Unreadable {
        path: path.to_owned(),
        source,
    };
    // The kubelet updates a Secret by swapping the `..data` symlink. Resolve it once, so that all
    // files come from the same version.
    let directory =
        fs::canonicalize(directory.join("..data")).unwrap_or_else(|_| directory.to_owned());
    let entries = fs::read_dir(&directory).map_err(|source| unreadable(&directory, source))?;
    let mut keys: Vec<(u32, Secret)> = Vec::new();
    for entry in entries {
        let path = entry
            .map_err(|source| unreadable(&directory, source))?
            .path();
        let name = path
            .file_name()
            .map(|name| name.to_string_lossy().into_owned());
        let name = name.unwrap_or_default();
        if name.starts_with('.') {
            continue;
        }
        let not_key = |reason| LoadError::NotKey {
            path: path.clone(),
            reason,
        };
        let Some(number) = parse_kek_number(&name) else {
            return Err(not_key(
                "the name of a key file must be a positive integer without leading zeros",
            ));
        };
        if keys.len() == KEYS_MAX {
            return Err(not_key("a key directory may contain at most 1000 keys"));
        }
        let key = read_key(&path).map_err(|source| unreadable(&path, source))?;
        let key = key.ok_or_else(|| not_key("a key file must be exactly 32 bytes long"))?;
        keys.push((number, key));
    }
    keys.sort_unstable_by_key(|(number, _)| *number);
    if keys.is_empty() {
        return Err(LoadError::Empty);
    }
    Ok(Keks {
        keys: keys
            .into_iter()
            .map(|(number, key)| (number.to_string(), key))
            .collect(),
    })
}

/// Parses a file name as a positive integer in canonical form.
fn parse_kek_number(name: &str) -> Option<u32> {
    let number: u32 = name.parse().ok()?;
    (number > 0 && number.to_string() == name).then_some(number)
}

fn read_key(path: &Path) -> io::Result<Option<Secret>> {
    // Read one extra byte to detect an oversized file.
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
    use pyramid_runtime::SeededEntropy;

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
    fn highest_numbered_key_is_newest() {
        let files: [(&str, &[u8]); 3] = [("10", &[10; 32]), ("9", &[9; 32]), ("1", &[1; 32])];
        let directory = directory(&files);
        assert_eq!(
            ids(directory.path()),
            Ok(["1", "9", "10"].map(str::to_owned).to_vec())
        );
        let keks = Keks::load(directory.path()).unwrap();
        let (id, key) = keks.newest();
        assert_eq!((id, key.as_bytes()), ("10", &[10; 32]));
        assert_eq!(keks.by_id("9").unwrap().as_bytes(), &[9; 32]);
    }

    /// The kubelet mounts a Secret as symlinks into a hidden directory.
    #[test]
    fn mounted_secret_is_read_through_symlinks() {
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
    fn invalid_key_file_is_named_in_the_error() {
        assert_eq!(
            ids(directory(&[("1", &[1; 32])]).path()),
            Ok(vec!["1".into()])
        );
        for len in [0, 31, 33, 64] {
            let directory = directory(&[("1", &vec![1; len])]);
            let refused = ids(directory.path()).unwrap_err();
            assert!(
                refused.ends_with("/1: a key file must be exactly 32 bytes long"),
                "{len}: {refused}"
            );
        }
        for name in ["0", "01", "+1", "a", "1.key", "-1", "4294967296"] {
            let directory = directory(&[(name, &[1; 32]), ("2", &[1; 32])]);
            let refused = ids(directory.path()).unwrap_err();
            assert!(
                refused.contains(&format!("/{name}: the name")),
                "{name}: {refused}"
            );
        }
        let empty = directory(&[(".hidden", &[1; 32])]);
        assert!(matches!(Keks::load(empty.path()), Err(LoadError::Empty)));
    }

    #[test]
    fn directory_is_limited_to_1000_keys() {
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
            format!(
                "{id} = {}\n",
                hex::encode([u8::try_from(number).unwrap(); 32])
            )
        };
        ids.iter().enumerate().map(line).collect()
    }

    #[test]
    fn wrap_matches_rfc_3394_test_vector() {
        // The vector is from section 4.6: 256 bits of key data with a 256-bit KEK.
        let kek = secret("000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f");
        let key = secret("00112233445566778899aabbccddeeff000102030405060708090a0b0c0d0e0f");
        let wrapped =
            "28c9f404c4b810f4cbccb35cfb87f8263f5786e2d80ed326cbc7f0e71a99f43bfb988b9b7a02dd21";
        assert_eq!(hex::encode(wrap(&kek, &key)), wrapped);
        let wrapped: [u8; 40] = decode_hex(wrapped).unwrap();
        assert_eq!(
            unwrap(&kek, &wrapped).map(|key| *key.as_bytes()),
            Some(*key.as_bytes())
        );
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
    fn derivation_is_unsalted_hkdf_sha256() {
        // The expected values were computed as hmac(hmac(32 zeros, key), label + "\x01").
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
            assert_eq!(
                hex::encode(derive(&key, label).as_bytes()),
                expected,
                "{label}"
            );
        }
        let keys = ChunkKey(key.clone()).frame_keys("chunk");
        assert_eq!(
            keys.encryption(),
            derive(&key, "pyramid chunk enc v1").as_bytes()
        );
        assert_eq!(keys.mac(), derive(&key, "pyramid chunk mac v1").as_bytes());
        let digest = StreamKey(vec![key.clone()]).digest_key();
        assert_eq!(
            digest.as_bytes(),
            derive(&key, "pyramid digest v1").as_bytes()
        );
    }

    /// This test covers invariant I6 of `docs/internals/security.md` for wrapped keys in the
    /// Writer's state.
    #[test]
    fn newest_kek_wraps_and_all_keks_unwrap() {
        let entropy = SeededEntropy::new(1);
        let key = StreamKey::random(&entropy);
        let old = Keks::parse(&kek_file(&["a", "b"])).unwrap();
        let new = Keks::parse(&kek_file(&["a", "b", "c"])).unwrap();
        assert_eq!(new.ids().collect::<Vec<_>>(), ["a", "b", "c"]);

        let by_old = old.wrap(&key);
        assert_eq!(by_old.kek_id, "b");
        assert_eq!(new.unwrap(&by_old).unwrap(), key);
        let by_new = new.wrap(&key);
        assert_eq!(by_new.kek_id, "c");
        assert_eq!(new.unwrap(&by_new).unwrap(), key);
        let unknown = old.unwrap(&by_new).unwrap_err();
        assert_eq!(
            unknown,
            UnwrapError::UnknownKek {
                kek_id: "c".to_owned()
            }
        );

        let wrong = |wrapped: stored::WrappedKey| {
            let kek_id = wrapped.kek_id.clone();
            assert_eq!(
                new.unwrap(&wrapped).unwrap_err(),
                UnwrapError::WrongKey { kek_id }
            );
        };
        wrong(stored::WrappedKey {
            kek_id: "a".to_owned(),
            ..by_new.clone()
        });
        wrong(stored::WrappedKey {
            wrapped: by_new.wrapped.slice(1..),
            ..by_new.clone()
        });
        wrong(stored::WrappedKey {
            wrapped: Bytes::new(),
            ..by_new
        });
    }

    #[test]
    fn generated_key_file_parses() {
        let text = Keks::generate("2026-11", &SeededEntropy::new(1));
        let keks = Keks::parse(&text).unwrap();
        assert_eq!(keks.ids().collect::<Vec<_>>(), ["2026-11"]);
        assert_ne!(*text, *Keks::generate("2026-11", &SeededEntropy::new(2)));
    }

    #[test]
    fn comments_and_whitespace_are_ignored() {
        let digits = hex::encode([9; 32]);
        let text =
            format!("\r\n# a comment\r\n  first={digits}  # old\r\n\n\tsecond   =   {digits}");
        assert_eq!(
            Keks::parse(&text).unwrap().ids().collect::<Vec<_>>(),
            ["first", "second"]
        );
    }

    #[test]
    fn parse_errors_do_not_leak_key_material() {
        let digits = hex::encode([0xab; 32]);
        for (line, text) in [
            (1, digits.clone()),
            (1, format!("= {digits}")),
            (1, format!("a b = {digits}")),
            (
                1,
                format!("{} = {digits}", "i".repeat(KEK_ID_BYTES_MAX + 1)),
            ),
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
            assert!(
                matches!(Keks::parse(empty), Err(LoadError::Empty)),
                "{empty:?}"
            );
        }
        let longest = format!("{} = {digits}", "i".repeat(KEK_ID_BYTES_MAX));
        assert!(Keks::parse(&longest).is_ok());
    }

    #[test]
    fn missing_key_file_error_suggests_a_fix() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kek");
        let error = Keks::load(&path).unwrap_err();
        assert!(matches!(error, LoadError::Unreadable { .. }));
        assert!(
            error
                .to_string()
                .contains("specify a file with at least one line"),
            "{error}"
        );
        fs::write(
            &path,
            Keks::generate("k", &SeededEntropy::new(1)).as_bytes(),
        )
        .unwrap();
        assert_eq!(Keks::load(&path).unwrap().ids().count(), 1);
    }

    #[test]
    fn debug_output_hides_key_bytes() {
        let key = StreamKey::from_slice(&[0xab; 32]).unwrap();
        let chunk_key = ChunkKey(Secret::from_slice(&[0xab; 32]).unwrap());
        let keks = Keks::parse(&format!("k = {}", hex::encode([0xab; 32]))).unwrap();
        let frame_keys = chunk_key.frame_keys("chunk");
        let shown = format!(
            "{key:?} {chunk_key:?} {frame_keys:?} {keks:?} {:?}",
            key.digest_key()
        );
        assert_eq!(
            shown,
            "StreamKey([[hidden]]) ChunkKey([hidden]) FrameKeys { encryption: [hidden], mac: [hidden] \
             } [\"k\"] [hidden]"
        );
    }

    #[test]
    fn stream_key_has_at_most_1024_generations() {
        let entropy = SeededEntropy::new(1);
        let keks = Keks::parse(&kek_file(&["a"])).unwrap();
        let first = StreamKey::random(&entropy);
        let key = (1..1_024)
            .try_fold(first.clone(), |key, _| key.rotate(&entropy))
            .unwrap();
        assert_eq!(key.generation(), 1_024);
        assert!(key.extends(&first) && !first.extends(&key));
        assert_eq!(keks.unwrap(&keks.wrap(&key)).as_ref(), Ok(&key));
        assert_eq!(
            StreamKey::from_slice(&[&key.to_bytes()[..], &[0; 32]].concat()),
            None
        );
        assert_eq!(key.rotate(&entropy), None);
    }
}
